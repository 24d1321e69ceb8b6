"""Takes the protocol of a node through its life: it opens the port, joins, gossips and announces the shutdown.

One task runs these steps in order, and owns the tasks of all timers and calls. Cancelling it therefore ends them all.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from gossiper.coordination.jobs.effects import GuardExpired
from gossiper.core.model.effects import RoundDue
from gossiper.core.model.messages import EndpointState
from gossiper.engine import GossipEngine
from gossiper.errors import JoinError, NotRunningError
from gossiper.member.protocol.persistence import HostIdentity, select_gone_states
from gossiper.member.protocol.progress import STALL_SECONDS_MAX, START_SECONDS_MAX, StartupProgress
from gossiper.member.protocol.runner import ProtocolRunner, State
from gossiper.member.protocol.startup import choose_endpoint, prepare_start, supply_seeds
from gossiper.member.threads.watchdog import ApplicationWatchdog
from peerkit.caches import PEER_CACHES
from peerkit.logs import get_logger
lazy from gossiper.transport.loopback_names import reject_loopback_name

logger = get_logger("gossiper.member.protocol.runner")

#: How often the peers file is checked for changes and saved, in gossip intervals.
PEERS_SAVE_PERIOD_INTERVALS: Final = 2
#: How often a member that has not joined repeats the reason in its log.
SEARCH_WARNING_SECONDS: Final = 60.0


class RootTask:
    """Starts and stops a ``ProtocolRunner``, once."""

    def __init__(self, runner: ProtocolRunner) -> None:
        self._runner = runner
        self._task: asyncio.Task[None] | None = None
        self._released_count = 0

    @property
    def holds_resources(self) -> bool:
        """Whether the port or the files may be open."""
        return self._task is not None and not self._task.done()

    async def start(self) -> None:
        """Open the port, and wait for the join while it makes progress."""
        runner = self._runner
        runner.access.loop = asyncio.get_running_loop()
        runner.progress = StartupProgress()
        task = self._task = asyncio.create_task(self._run(), name=f"gossiper {runner.config.listen}")
        task.add_done_callback(self._handle_end)

        def is_decided() -> bool:
            # The application may stop the member through which this one joined as soon as this call returns.
            return task.done() or runner.state >= State.INTRODUCED or runner.engine.search.is_rejected

        try:
            await runner.progress.wait(lambda: runner.running or task.done())
            await runner.progress.wait_while_progressing(is_decided, STALL_SECONDS_MAX, START_SECONDS_MAX)
        except asyncio.CancelledError:
            if not runner.has_joined:
                task.cancel()
                await asyncio.wait([task])
            raise
        await self._raise_if_stopped()
        if not runner.engine.search.is_finished:
            self._warn_of_search()

    def _handle_end(self, task: asyncio.Task[None]) -> None:
        if not (task.cancelled() or self._runner.has_joined):
            task.exception()  # It has been raised or logged, so asyncio need not report it again.
        self._runner.progress.notify()

    async def wait_joined(self) -> None:
        """Wait until this member has joined or founded a cluster.

        Raises:
            JoinError: The search has been rejected, or has failed for the join timeout.
            NotRunningError: Gossip has ended.
        """
        runner = self._runner
        search, clock = runner.engine.search, asyncio.get_running_loop().time
        deadline = clock() + runner.config.search_timeout_seconds

        def has_failed() -> bool:
            return search.is_rejected or (search.is_overdue and clock() >= deadline)

        await runner.progress.wait(lambda: runner.state >= State.INTRODUCED or has_failed())
        await self._raise_if_stopped()
        runner.check_gossiping()
        if not runner.has_joined:
            raise JoinError(search.describe())

    async def _raise_if_stopped(self) -> None:
        if self._runner.running or self._task is None:
            return
        await self.wait_stopped()
        if not self._task.cancelled():
            self._task.result()
        raise NotRunningError(self._runner.failure or "the gossiper was stopped while it was starting")

    async def stop(self) -> None:
        """Announce the shutdown to peers and wait for the runner to stop."""
        runner = self._runner
        if self._task is None:
            return
        if not runner.has_joined and not runner.stop_requested.is_set():
            self._task.cancel()
        runner.stop_requested.set()
        # Unlike awaiting the task, this lets the shutdown continue if the call is canceled. The grace period bounds it.
        await self.wait_stopped()
        if runner.has_joined and not self._task.cancelled():
            self._task.result()
        runner.raise_undelivered()

    async def abort(self) -> None:
        """Stop immediately without notifying peers, to simulate a crash."""
        if self._task is None or self._task.done():
            return
        # Stop the transport first, so that no peer observes the shutdown.
        await self._runner.transport.stop(0.0)
        self._task.cancel()
        await asyncio.wait([self._task])

    async def wait_stopped(self) -> None:
        """Wait until the runner has stopped. Return immediately if it was never started."""
        if self._task is not None and not self._task.done():  # Its event loop may have been closed.
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        """Run the node from startup to shutdown. Cancellation acts like a crash: nothing more is sent or written."""
        runner = self._runner
        try:
            identity, saved_states = await self._listen()
            await self._join(identity, saved_states)
            await self._gossip()
            await runner.record_file.flush(runner.config.shutdown_grace_seconds)
            await runner.store_peers()
        except Exception as error:
            if runner.has_joined:
                runner.failure = f"stopped by an internal error: {error!r}"
            elif runner.running:
                runner.failure = f"cannot join: {error}"
                logger.error("%s", runner.failure)  # noqa: TRY400 - start() may have returned, and the text has the cause
            raise
        finally:
            await runner.close()
        logger.info("stopped endpoint=%s", runner.engine.config.endpoint)

    async def _listen(self) -> tuple[HostIdentity, Sequence[EndpointState]]:
        """Open the data directory and the port, and create the engine.

        Returns:
            The identity and the peers that an earlier run has saved.

        Raises:
            LocalStateError: The data directory, the port or the credentials cannot be used.
        """
        runner, config = self._runner, self._runner.config
        if runner.has_real_network and config.advertise is None:
            await reject_loopback_name(config.listen, runner.seeds)
        identity = await asyncio.to_thread(runner.files.load_for_start, config.host_id)
        saved_states = await asyncio.to_thread(runner.files.load_peers)
        endpoint = choose_endpoint(config, await runner.transport.start(runner.handle_request), runner.tls)
        await runner.create_engine(endpoint, identity.host_id, saved_states)
        return identity, saved_states

    async def _join(self, identity: HostIdentity, saved_states: Sequence[EndpointState]) -> None:
        """Search for the cluster for as long as it takes, and start the first generation.

        Raises:
            LocalStateError: The generation cannot be written, or peers would reject it.
        """
        runner = self._runner
        engine, endpoint = runner.engine, runner.engine.config.endpoint
        await self._search(engine)
        request = await prepare_start(engine, identity, runner.files, has_seed_sources=runner.seeds.has_sources)
        runner.join(replace(request, gone_states=select_gone_states(saved_states)))
        if engine.catch_up.is_introduced:
            logger.info("alone endpoint=%s: reached no other member", endpoint)
        logger.info("started endpoint=%s generation=%d host_id=%s", endpoint, engine.generation, identity.host_id)

    async def _search(self, engine: GossipEngine) -> None:
        runner = self._runner
        async with asyncio.TaskGroup() as tasks:
            runner.outbound.task_group = tasks
            timers = [
                tasks.create_task(self._run_rounds(), name="gossip rounds"),
                tasks.create_task(supply_seeds(runner.seeds, runner.dispatch, runner.clock)),
                tasks.create_task(self._repeat_search_warning()),
            ]
            await runner.progress.wait(lambda: engine.search.is_finished)
            # Do not let an unresponsive peer delay the start.
            for timer in timers:
                timer.cancel()
            runner.outbound.cancel()

    async def _gossip(self) -> None:
        """Gossip until a stop is requested, then announce the shutdown."""
        runner = self._runner
        async with asyncio.TaskGroup() as tasks:
            runner.outbound.task_group = tasks
            timers = [
                tasks.create_task(self._run_rounds(), name="gossip rounds"),
                tasks.create_task(runner.seeds.run(lambda: not runner.engine.state.peers.live), name="gossip seeds"),
            ]
            if runner.config.data_dir is not None:
                timers.append(tasks.create_task(self._store_peers_periodically(), name="gossip peers"))
            if runner.watchdog is not None:
                timers.append(tasks.create_task(self._run_watchdog(runner.watchdog), name="gossip application"))
            try:
                await runner.stop_requested.wait()
                for timer in timers:
                    timer.cancel()
                await runner.announce_shutdown()
            finally:
                # Reject requests from now on, because the task group that would run their effects is closing.
                runner.advance(State.STOPPED)
            runner.outbound.cancel()

    async def _run_rounds(self) -> None:
        runner = self._runner
        interval_seconds = runner.config.interval_seconds
        due_at = runner.clock().monotonic
        while True:
            await asyncio.sleep(max(0.0, due_at - runner.clock().monotonic))
            # After a pause, run a single round instead of catching up on all missed rounds.
            now = runner.clock().monotonic
            late_seconds = now - due_at
            due_at = due_at + interval_seconds if due_at + interval_seconds > now else now + interval_seconds
            runner.dispatch(RoundDue(late_seconds))
            runner.outbound.close_idle_connections(now)
            self._release_former_members()

    def _release_former_members(self) -> None:
        """Free what is kept about members that were forgotten. Otherwise every pod would leave some."""
        runner = self._runner
        table, recorder, replays = runner.engine.state.table, runner.recorder, runner.engine.user_events.replays
        # The cost, including the refill of the caches, grows with the table. A large one waits until a tenth has gone.
        if table.removal_count - self._released_count <= len(table) // 10:
            return
        self._released_count = table.removal_count
        for cache in PEER_CACHES:
            cache.cache_clear()
        for records in recorder.changes.records, recorder.probe_history.records, replays.windows:
            table.trim_former_members(records)

    async def _run_watchdog(self, watchdog: ApplicationWatchdog) -> None:
        """Publish a health change whenever the application stalls or recovers, and time out the jobs that stall."""
        runner = self._runner
        due_at = runner.clock().monotonic
        while True:
            # On a fixed schedule, a poll shares its wakeup with a round. Missed polls are not repeated.
            now, interval_seconds = runner.clock().monotonic, watchdog.poll_interval_seconds
            due_at += interval_seconds * max(1, math.ceil((now - due_at) / interval_seconds + 0.5))
            await asyncio.sleep(due_at - now)
            for role, queue in runner.job_queues.items():
                if queue.poll_guard():
                    runner.dispatch(GuardExpired(role))
            runner.health.set_stall(watchdog.poll())

    async def _store_peers_periodically(self) -> None:
        while True:
            await asyncio.sleep(PEERS_SAVE_PERIOD_INTERVALS * self._runner.config.interval_seconds)
            await self._runner.store_peers()

    async def _repeat_search_warning(self) -> None:
        while True:
            await asyncio.sleep(SEARCH_WARNING_SECONDS)
            self._warn_of_search()

    def _warn_of_search(self) -> None:
        logger.warning("this member is not ready, and keeps trying to join: %s", self._runner.engine.search.describe())
