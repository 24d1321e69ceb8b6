"""Starts, lists and cancels the repairs and copies that one node runs."""

import asyncio
import logging
import math
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Final

from antientropy import limits
from antientropy.core.tokens import TokenRange
from antientropy.errors import RepairRequestError, RepairRunningError, ServiceStoppedError, StoreError
from antientropy.repair.coordinator.context import RepairContext, list_local_ranges
from antientropy.repair.coordinator.coordinator import RepairCoordinator
from antientropy.repair.coordinator.progress import RepairProgress
from antientropy.repair.coordinator.report import add_findings
from antientropy.repair.local import LocalNode
from antientropy.repair.models import (
    RepairInfo,
    RepairOptions,
    RepairState,
    RepairStatistics,
    RepairUpdate,
    SelectedRange,
    UpdateKind,
)
from antientropy.repair.outcome import Outcome
from antientropy.v1.admin_pb2 import RepairPart
from peerkit.rpc.channels import is_cancelling
from peerkit.tasks import cancel_all
from peerkit.tracing import span

_OVERLAP_POLL_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class Role:
    """Selects the steps of a repair that this node runs. By default, it runs all of them."""

    run: Callable[[RepairCoordinator], Awaitable[None]] = RepairCoordinator.run
    earlier_findings: Outcome = field(default_factory=Outcome)
    log_level: int = logging.INFO
    wait_report_seconds: float = math.inf
    """The interval between updates while an overlapping repair runs."""

    @classmethod
    def for_part(cls, part: RepairPart) -> Role:
        """Return the role for a part, which logs quietly, and sends updates while it waits to show that it is alive."""
        failed = Outcome(failed_peers=dict.fromkeys(part.failed, "has failed earlier in the repair"))
        return cls(partial(RepairCoordinator.run_part, part=part), failed, logging.DEBUG, wait_report_seconds=0.0)


WHOLE: Final = Role()


class RunningRepairs:
    """The repairs and bulk copies of one start of a node. Use it from the event loop."""

    def __init__(self, node: LocalNode, create_coordinator: Callable[[RepairContext], RepairCoordinator]) -> None:
        self._node, self._create_coordinator = node, create_coordinator
        self._repairs: dict[str, RepairCoordinator] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._copy_tasks: set[asyncio.Task[None]] = set()
        self._is_stopped = False

    def list_all(self) -> list[RepairInfo]:
        """Return the running repairs, most recent first."""
        return [repair.info for repair in reversed(self._repairs.values())]

    def is_repairing(self, keyspace: str) -> bool:
        """Return whether a repair or a copy of any coordinator is working on a keyspace."""
        # A lease also covers a bulk copy, whose source may still send a row that a purgeable tombstone shadows.
        return self._node.is_leased(keyspace, TokenRange.full()) or any(
            repair.context.keyspace == keyspace for repair in self._repairs.values()
        )

    async def follow(
        self,
        keyspace: str,
        ranges: Sequence[SelectedRange],
        options: RepairOptions,
        wait_seconds: float | None,
        role: Role = WHOLE,
    ) -> AsyncGenerator[RepairUpdate]:
        """Run a repair of ``ranges``, and yield its updates. Closing the generator cancels the repair."""
        node = self._node
        wait_seconds = limits.LEASE_WAIT_SECONDS if wait_seconds is None else wait_seconds
        repair_id = str(uuid.UUID(int=node.random.getrandbits(128), version=4))
        held, clock = list_local_ranges(ranges, node.membership.local_endpoint), asyncio.get_running_loop().time
        deadline, message, report_at = clock() + wait_seconds, None, -math.inf
        while obstacle := self._describe_overlap(keyspace, held):
            if message is not None and clock() >= deadline:
                raise RepairRunningError(f"{obstacle}; wait for it to finish, or cancel it")
            if clock() >= report_at:
                report_at = clock() + role.wait_report_seconds
                message = "" if message is not None else f"Waiting: {obstacle}"
                yield RepairUpdate(
                    repair_id, message, RepairState.PREPARING, 0.0, RepairStatistics(), kind=UpdateKind.WAIT
                )
            await asyncio.sleep(_OVERLAP_POLL_SECONDS)
        # There is no await until the repair is listed, so of two that start concurrently, the second sees the first.
        if self._is_stopped:
            raise ServiceStoppedError("the repair service is not running")
        progress = RepairProgress(repair_id, node.clock, trace=options.trace, log_level=role.log_level)
        context = RepairContext(repair_id, keyspace, options, wait_seconds, node, progress, role.earlier_findings)
        context.select(ranges)
        repair = self._repairs[repair_id] = self._create_coordinator(context)
        task = asyncio.create_task(self._run(repair, role), name=f"antientropy repair {keyspace}")
        # A task that is cancelled before it starts never gets to publish its own final update.
        task.add_done_callback(lambda _task: progress.close())
        self._tasks[repair.context.repair_id] = task
        try:
            while (update := await progress.next_update()) is not None:
                yield replace(add_findings(context, update) if update.is_last else update, outcome=context.outcome)
            await asyncio.wait({task})
            if not task.cancelled():
                task.result()
            elif self._is_stopped:
                raise ServiceStoppedError("the repair service was stopped during the repair; run the repair again")
        finally:
            if not task.done():
                repair.cancel_reason = repair.cancel_reason or "the client disconnected or its deadline expired"
                await cancel_all(task)
            self._unregister(repair)

    async def copy(self, copying: Coroutine[None, None, None]) -> None:
        """Run a bulk copy, or raise ``ServiceStoppedError`` if a stop interrupts it."""
        task = asyncio.create_task(copying, name="antientropy copy")
        self._copy_tasks.add(task)
        try:
            await task
        except asyncio.CancelledError:
            if is_cancelling():
                raise
            raise ServiceStoppedError("the repair service was stopped during the copy") from None
        finally:
            self._copy_tasks.discard(task)

    async def cancel(self, repair_id: str) -> None:
        """Cancel a repair and wait for it to stop, or raise ``RepairRequestError`` if it is not running."""
        task = self._tasks.get(repair_id)
        if task is None:
            raise RepairRequestError(f"repair {repair_id} is not running on this node")
        task.cancel()
        await asyncio.wait({task})

    async def stop(self) -> None:
        """Cancel all repairs and copies, and start no other."""
        self._is_stopped = True
        for repair in self._repairs.values():
            repair.cancel_reason = "this node was stopped"
        await cancel_all(*self._tasks.values(), *self._copy_tasks)

    def _describe_overlap(self, keyspace: str, ranges: Sequence[SelectedRange]) -> str:
        """Return a clause that names a running repair which overlaps ``ranges``, or an empty string."""
        for repair_id, repair in self._repairs.items():
            claims = sorted(selection.token_range for selection in (*repair.context.claimed_ranges, *ranges))
            if repair.context.keyspace == keyspace and any(low.last >= high.first for low, high in pairwise(claims)):
                parent_id = repair.context.options.parent_id
                name = f"repair {repair_id} (part of {parent_id})" if parent_id else f"repair {repair_id}"
                return f"{name} of keyspace {keyspace} is already running on this node"
        return ""

    async def _run(self, repair: RepairCoordinator, role: Role) -> None:
        with span("repair", keyspace=repair.context.keyspace, repair_id=repair.context.repair_id) as trace_span:
            try:
                await role.run(repair)
            finally:
                info = repair.info
                self._unregister(repair)
                if trace_span is not None:
                    trace_span.set_attributes(
                        {"outcome": info.state.name.lower(), "rows_moved": info.statistics.rows_moved}
                    )

    def _unregister(self, repair: RepairCoordinator) -> None:
        self._repairs.pop(repair.context.repair_id, None)
        self._tasks.pop(repair.context.repair_id, None)


async def finish_repair(
    updates: AsyncGenerator[RepairUpdate], report_progress: Callable[[RepairUpdate], None] = lambda _: None
) -> RepairUpdate:
    """Run a repair to its end, and return the last update."""
    async with aclosing(updates):
        with suppress(StoreError):  # The last update has reported it.
            async for update in updates:
                result = update
                report_progress(update)
    return result
