"""A repair service that keeps the contract of the real one towards the administration, and moves nothing.

What a repair does is scripted: updates, then perhaps a wait until it is cancelled or told to go on.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, cast

from commands import serving

from antientropy.admin import RepairAdmin
from antientropy.core.merkle import Root
from antientropy.core.tokens import TokenRange
from antientropy.errors import UnknownKeyspaceError
from antientropy.models import (
    FlowPreview,
    RangeSummary,
    RepairInfo,
    RepairOptions,
    RepairState,
    RepairStatistics,
    RepairUpdate,
    ReplicaDescription,
    ScheduledRange,
    ScheduleStatus,
)
from antientropy.rpc.throttle import Throttle, ThrottleStatus

if TYPE_CHECKING:
    from antientropy.scheduler import RepairScheduler
    from antientropy.service import RepairService

NOW = 1_767_323_045.0
LOCAL = "127.0.0.1:7000"
REPLICAS = ("127.0.0.1:7000", "127.0.0.1:7001", "127.0.0.1:7002")
REPAIR_ID = "47249135-2703-46f2-be4d-a003cef020fa"
OTHER_REPAIR_ID = "47251111-2703-46f2-be4d-a003cef020fa"
FULL = TokenRange.full()


def statistics(**changes: float) -> RepairStatistics:
    found = RepairStatistics(
        rows_differing=600,
        rows_moved=1200,
        rows_optimal=1200,
        find_bytes=12_345,
        move_bytes=98_765,
        round_trips=14,
        requests=20,
        pairs_compared=3,
        pairs_equal=1,
        strategies={"sketch": 2, "descent": 1},
        elapsed_seconds=1.2345,
    )
    for name, value in changes.items():
        setattr(found, name, value)
    return found


def update(
    message: str,
    state: RepairState = RepairState.COMPARING,
    progress: float = 0.0,
    *,
    sums: RepairStatistics | None = None,
    rows_to_move: int = 0,
    previews: tuple[FlowPreview, ...] = (),
    trace: bool = False,
) -> RepairUpdate:
    return RepairUpdate(
        repair_id=REPAIR_ID,
        message=message,
        state=state,
        progress=progress,
        statistics=RepairStatistics() if sums is None else sums,
        rows_to_move=rows_to_move,
        previews=previews,
        trace=trace,
    )


BEGUN = update("Starting repair\nof kv", RepairState.PREPARING)
STREAMING = update("Streaming 1200 rows", RepairState.STREAMING, 0.5, sums=statistics(), rows_to_move=2400)
COMPLETED = update("Repair completed successfully", RepairState.COMPLETED, 1.0, sums=statistics(), rows_to_move=1200)


def repair_info(
    repair_id: str = REPAIR_ID, state: RepairState = RepairState.STREAMING, **changes: object
) -> RepairInfo:
    info = RepairInfo(
        repair_id=repair_id,
        keyspace="kv",
        state=state,
        coordinator=LOCAL,
        replicas=REPLICAS,
        token_ranges=(FULL,),
        started_at=NOW - 245.0,
        updated_at=NOW - 0.5,
        ended_at=NOW if state.is_final else None,
        progress=0.43,
        statistics=statistics(),
    )
    return replace(info, **changes)  # type: ignore[arg-type]  # names of its fields


@dataclass
class FakeThrottle:
    limits: ThrottleStatus = field(default_factory=lambda: ThrottleStatus(None))

    def status(self) -> ThrottleStatus:
        return self.limits

    def set_limit(self, bytes_per_second: float | None) -> None:
        Throttle(bytes_per_second)  # as the real one, it refuses what is no limit
        self.limits = replace(self.limits, bytes_per_second=bytes_per_second)


@dataclass
class FakeScheduler:
    ranges: tuple[ScheduledRange, ...] = ()
    windows: tuple[str, ...] = ()
    paused: bool = False
    stopped: bool = False
    repaired_meanwhile: tuple[ScheduledRange, ...] = ()
    """``ranges`` as the next look finds them."""

    async def refresh(self) -> None:
        self.ranges = self.repaired_meanwhile or self.ranges

    def status(self) -> ScheduleStatus:
        return ScheduleStatus(self.paused, 86_400.0, self.windows, True, self.ranges, self.stopped)

    def annotate(self, summaries: Sequence[RangeSummary]) -> list[RangeSummary]:
        due = {one.token_range: one for one in self.ranges}
        return [
            replace(one, due_at=due[one.token_range].due_at, stalled=due[one.token_range].stalled)
            if one.token_range in due
            else one
            for one in summaries
        ]

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False


@dataclass
class FakeRepairService:
    updates: Sequence[RepairUpdate] = (BEGUN, STREAMING, STREAMING, COMPLETED)
    error: Exception | None = None
    """Raised after the updates."""
    endless: bool = False
    """After the updates nothing more happens until ``go_on`` is set; then it completes."""
    keyspaces: tuple[str, ...] = ("kv",)
    throttle: FakeThrottle = field(default_factory=FakeThrottle)
    known: dict[str, RepairInfo] = field(default_factory=dict)
    summaries: tuple[RangeSummary, ...] = ()
    calls: list[tuple[object, ...]] = field(default_factory=list)
    go_on: asyncio.Event = field(default_factory=asyncio.Event)
    closed: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, *repairs: RepairInfo) -> None:
        self.known.update({one.repair_id: one for one in repairs})

    def _check(self, keyspace: str) -> None:
        if keyspace not in self.keyspaces:
            raise UnknownKeyspaceError(f"keyspace {keyspace!r} is not known here")

    def _set(self, repair_id: str, state: RepairState) -> None:
        self.known[repair_id] = replace(self.known[repair_id], state=state)

    async def describe(self, keyspace: str) -> ReplicaDescription:
        self._check(keyspace)
        return ReplicaDescription(keyspace, Root(bytes(16), 10), 1, 4096, 3, REPLICAS)

    async def repair(self, keyspace: str, options: RepairOptions) -> AsyncGenerator[RepairUpdate, None]:
        self.calls.append(("repair", keyspace, options))
        self._check(keyspace)
        self.add(repair_info())
        try:
            for one in self.updates:
                yield one
            if self.error is not None:
                raise self.error
            if self.endless:
                await self.go_on.wait()
                yield COMPLETED
        except (asyncio.CancelledError, GeneratorExit):
            self._set(REPAIR_ID, RepairState.CANCELLED)
            self.closed.set()
            raise

    async def active_repairs(self) -> list[RepairInfo]:
        return [one for one in self.known.values() if not one.state.is_final]

    async def history(self, limit: int = 1_000) -> list[RepairInfo]:
        self.calls.append(("history", limit))
        ended = [one for one in self.known.values() if one.state.is_final]
        return sorted(ended, key=lambda one: -one.started_at)[:limit]

    async def cancel(self, repair_id: str) -> None:
        self.calls.append(("cancel", repair_id))
        self._set(repair_id, RepairState.CANCELLED)

    async def summarize(self, keyspace: str, *, ask_peers: bool = False) -> list[RangeSummary]:
        assert ask_peers
        self._check(keyspace)
        return [one for one in self.summaries if one.keyspace == keyspace]


@asynccontextmanager
async def served(
    service: FakeRepairService, scheduler: FakeScheduler | None = None, *beside: object
) -> AsyncIterator[int]:
    """The port of an administration listener; ``beside``: functions that register more on the server."""
    admin = RepairAdmin(cast("RepairService", service), cast("RepairScheduler | None", scheduler), clock=lambda: NOW)
    async with serving(None, admin.register, *beside) as port:
        yield port
