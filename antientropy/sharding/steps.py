"""Repeats the steps of a node's start while its store fails, and those of its background work until it stops."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from antientropy.errors import AntiEntropyError, StoreClosedError, StoreCorruptError, StoreError, StoreInUseError
from antientropy.sharding.commands import Commands
from antientropy.sharding.context import NodeContext
from antientropy.sharding.reporter import Reporter
from gossiper import GossipError
from peerkit.logs import LogLimiter, get_logger
from peerkit.tasks import cancel_all

logger = get_logger(__name__)

#: The pause after each step of a background task, in gossip intervals. It lets a burst of changes be handled together.
_PAUSE_INTERVALS: Final = 0.1
#: The longest pause before a step of the start is repeated. A step that has taken long may have read all peers' rows.
_START_RETRY_SECONDS_MAX: Final = 60.0

type Step = Callable[[], Awaitable[None]]


class Steps:
    """Runs the steps of one node. Unless ``outlasts_outages`` is set, a failure of the store ends its start."""

    def __init__(self, context: NodeContext, commands: Commands, reporter: Reporter, *, outlasts_outages: bool) -> None:
        self._ring, self._commands, self._reporter = context.ring, commands, reporter
        self._interval_seconds, self._outlasts_outages = context.gossiper.config.interval_seconds, outlasts_outages
        self._log_limiter = LogLimiter()
        self._tasks: list[asyncio.Task[None]] = []

    async def run_at_start(self, step: Step) -> None:
        """Repeat ``step`` while the store fails. The process of an application keeps running, so nothing else would."""
        now = asyncio.get_running_loop().time
        while True:
            started_at = now()
            try:
                return await step()
            except StoreError as error:
                is_final = isinstance(error, StoreClosedError | StoreCorruptError | StoreInUseError)
                if is_final or not self._outlasts_outages:
                    raise
                self._log_limiter.log(logger, logging.ERROR, "start", "the store cannot start yet: %s", error)
                self._reporter.report_start(str(error))
            await asyncio.sleep(self._interval_seconds + min(3 * (now() - started_at), _START_RETRY_SECONDS_MAX))

    def start(self, steps: Iterable[Step]) -> None:
        """Repeat each of ``steps``, and the report of the node's state, in a task of its own."""
        self._tasks = [asyncio.create_task(self._repeat(step), name="kvstore handoff") for step in steps]
        self._tasks.append(asyncio.create_task(self._keep_reporting(), name="kvstore reporter"))

    async def stop(self) -> None:
        """Cancel those tasks."""
        await cancel_all(*self._tasks)

    async def _repeat(self, step: Step) -> None:
        while not self._commands.stop_reason:
            await self._run_and_pause(step)
        self._ring.notify()

    async def _keep_reporting(self) -> None:
        """Report even after a failure, which the node's health must show."""
        while not self._commands.has_left:
            await self._run_and_pause(self.report)

    async def report(self) -> None:
        """Publish the state of the node."""
        await self._reporter.report(self._commands.failure)

    async def _run_and_pause(self, step: Step) -> None:
        """Run ``step``, and then wait until the roster has changed or a gossip interval has passed."""
        ring, interval_seconds = self._ring, self._interval_seconds
        digest = ring.digest
        try:
            await step()
        except (AntiEntropyError, GossipError) as error:
            self._log_limiter.log(logger, logging.WARNING, step, "a background task failed; retrying: %s", error)
        except Exception:  # A bug must not stop the handoff for good.
            logger.exception("unexpected error in a background task; retrying")
        if ring.digest == digest and not self._commands.has_left:
            await ring.wait_for_change(interval_seconds)
        await asyncio.sleep(_PAUSE_INTERVALS * interval_seconds)
