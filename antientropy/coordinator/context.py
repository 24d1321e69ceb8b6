"""One repair under way: the means that all its steps share, its numbers, and what people are told of it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, TypeVar, TypeVarTuple

from antientropy.config import RepairConfig
from antientropy.core.rows import RowSums
from antientropy.core.tokens import TokenRange
from antientropy.limits import DETAIL_LINES_MAX, UPDATES_QUEUED_MAX
from antientropy.membership import ChosenRange, Membership
from antientropy.models import FlowPreview, RepairInfo, RepairOptions, RepairState, RepairStatistics, RepairUpdate
from antientropy.participant.handlers import PeerService
from antientropy.replica.indexed import Replica
from antientropy.replica.watermarks import ReplicaMarks
from antientropy.rpc.client import PeerClient, Spend
from antientropy.rpc.codec import CallTrace
from antientropy.rpc.transport import PeerTransport
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: While all rows are read, people are told so often how far that is.
TELL_SECONDS: Final = 5.0
_BUILDING: Final = "Building the index: {}% of the rows are in it"

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


@dataclass(slots=True, eq=False, kw_only=True)
class RepairContext:
    """See the module."""

    repair_id: str
    keyspace: str
    options: RepairOptions
    ranges: Sequence[ChosenRange]
    config: RepairConfig
    replica: Replica
    marks: ReplicaMarks
    """Fence, repaired versions and floors of the own store."""
    membership: Membership
    transport: PeerTransport
    leases: PeerService
    """Those that this node needs as a coordinator stand in the same table as those of its peers."""
    executor: Executor
    spend: Spend
    random: Random
    clock: Callable[[], float] = time.time
    """Seconds since the epoch."""

    started_at: float = field(init=False)
    ended_at: float | None = None
    state: RepairState = RepairState.PREPARING
    detail: str = ""
    """Why it is not complete."""
    statistics: RepairStatistics = field(default_factory=RepairStatistics)
    rows_to_move: int = 0
    """Rows that have moved, and those that are to move in the pass under way."""
    previews: dict[tuple[str, str], RowSums] = field(default_factory=dict)
    """By source and target."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Replicas that may still differ, and why."""
    broken_links: set[tuple[str, str]] = field(default_factory=set)
    """Replicas that cannot reach each other, (source, target): their rows go another way."""

    _begun: float = field(default_factory=time.monotonic)
    _progress: tuple[float, float] = (0.0, 0.0)
    """Before the pass under way, and after it."""
    _moved_before: int = 0
    _details: int = 0
    _updates: deque[RepairUpdate] = field(default_factory=lambda: deque(maxlen=UPDATES_QUEUED_MAX))
    _news: asyncio.Event = field(default_factory=asyncio.Event)
    _closed: bool = False

    def __post_init__(self) -> None:
        self.started_at = self.clock()

    @property
    def local(self) -> str:
        """This node."""
        return self.membership.local_endpoint

    @property
    def row_bytes(self) -> int:
        """Average size of a row of the own store, 1 at least."""
        store = self.replica.store
        return max(1, store.stored_bytes // max(1, store.row_count))

    # --- what people are told ---

    def say(self, message: str, *, trace: bool = False) -> None:
        """Tell people something. ``trace``: only who has asked for every step is shown it."""
        logger.log(logging.DEBUG if trace else logging.INFO, "repair %s: %s", self.repair_id, message)
        self._publish(message, trace=trace)

    def say_detail(self, message: str) -> None:
        """Tell one step of many: of a long repair only the first ones are told, then numbers."""
        self._details += 1
        if self.options.trace or self._details <= DETAIL_LINES_MAX:
            self.say(message)
        elif self._details == DETAIL_LINES_MAX + 1:
            self.say("There is much to do: from here on only numbers are shown; --trace shows every step")

    def entered(self, state: RepairState) -> None:
        """The repair does something else now."""
        self.state = state

    def reached(self, progress: float) -> None:
        """So much of the work is done, 0 to 1."""
        self._progress = progress, progress
        self._publish("")

    def moving(self, rows: int, progress: float) -> None:
        """So many rows are to move now; when they have, the repair will be at ``progress``."""
        self._progress = self.progress, progress
        self._moved_before = self.statistics.rows_moved
        self.rows_to_move = self._moved_before + rows
        self._publish("")

    def rows_moved(self, rows: int) -> None:
        """So many more rows have moved; less than 0: they are not sure to have arrived."""
        self.statistics.rows_moved += rows
        self._publish("")

    @property
    def progress(self) -> float:
        """Share of the work that is done, 0 to 1."""
        before, after = self._progress
        planned = self.rows_to_move - self._moved_before
        moved = (self.statistics.rows_moved - self._moved_before) / planned if planned else 0.0
        return before + (after - before) * min(max(moved, 0.0), 1.0)

    def end(self, state: RepairState, message: str) -> None:
        """The repair has ended; there will be no more updates."""
        self.state, self.ended_at = state, self.clock()
        # 100 % is only shown where nothing is missing.
        progress = 1.0 if state is RepairState.COMPLETED else min(self.progress, 0.99)
        self._progress = progress, progress
        self.detail = "" if state is RepairState.COMPLETED else message
        self.say(message)
        self.close()

    def close(self) -> None:
        """Nothing more will be told."""
        if not self.state.is_final:
            self.end(RepairState.CANCELLED, "Repair cancelled before it began")
        self._closed = True
        self._news.set()

    @property
    def info(self) -> RepairInfo:
        """As it stands now."""
        return RepairInfo(
            repair_id=self.repair_id,
            keyspace=self.keyspace,
            state=self.state,
            coordinator=self.local,
            replicas=tuple(sorted({self.local}.union(*(chosen.peers for chosen in self.ranges)))),
            token_ranges=tuple(chosen.token_range for chosen in self.ranges),
            started_at=self.started_at,
            updated_at=self.clock(),
            ended_at=self.ended_at,
            progress=self.progress,
            statistics=self._statistics(),
            detail=self.detail,
            mode=self.options.mode,
            restricted=self.options.restricted
            or any(not set(chosen.replicas) <= {self.local, *chosen.peers} for chosen in self.ranges),
        )

    def _statistics(self) -> RepairStatistics:
        elapsed_seconds = time.monotonic() - self._begun
        return replace(self.statistics, elapsed_seconds=elapsed_seconds, strategies=dict(self.statistics.strategies))

    def _publish(self, message: str, *, trace: bool = False) -> None:
        if self._updates and not self._updates[-1].message and not message:
            # Only the latest numbers count.
            self._updates.pop()
        self._updates.append(
            RepairUpdate(
                repair_id=self.repair_id,
                message=message,
                state=self.state,
                progress=self.progress,
                statistics=self._statistics(),
                rows_to_move=self.rows_to_move,
                previews=self._flows() if self.state.is_final else (),
                skipped=dict(sorted(self.left_out.items())) if self.state.is_final else {},
                trace=trace,
            )
        )
        self._news.set()

    def _flows(self) -> tuple[FlowPreview, ...]:
        return tuple(
            FlowPreview(source, target, sums.rows, sums.row_bytes, sums.tombstones, sums.first_keys)
            for (source, target), sums in sorted(self.previews.items(), key=lambda flow: flow[0])
        )

    async def next_update(self) -> RepairUpdate | None:
        """The next update; None: there will be no more. Who is slow misses the oldest ones, never the last."""
        while not self._updates:
            if self._closed:
                return None
            self._news.clear()
            await self._news.wait()
        return self._updates.popleft()

    # --- means ---

    def client(self, endpoint: str, token_range: TokenRange, session: int) -> PeerClient:
        """Calls to a peer about a range."""
        return PeerClient(
            endpoint,
            self.transport.calls(endpoint),
            keyspace=self.keyspace,
            token_range=token_range,
            session=session,
            owner=self.local,
            config=self.config,
            statistics=self.statistics,
            random=self.random,
            alive=lambda: self.membership.is_alive(endpoint),
            spend=self.spend,
            trace=self._say_call,
            executor=self.executor,
        )

    def _say_call(self, call: CallTrace) -> None:
        if self.options.trace:
            self.say(
                f"{call.method} to {call.endpoint}: {call.find_bytes} bytes, {call.row_bytes} bytes of rows, "
                f"{call.seconds * 1000:.1f} ms, {call.attempts} attempt{'s' if call.attempts > 1 else ''}",
                trace=True,
            )

    async def in_thread(self, function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Run what blocks for the store or the processor."""
        return await asyncio.get_running_loop().run_in_executor(self.executor, function, *arguments)

    # --- looking at all rows ---

    async def rebuild(self, epoch: int) -> None:
        """Make the own hashes anew in an epoch: all rows are read.

        Raises:
            StoreError: the store cannot be read.
        """
        await self._tell_while(self.replica.rebuild(epoch))

    async def wait_for_index(self) -> None:
        """Wait until the local index is built, and report progress in the meantime.

        Raises:
            StoreError: The store cannot be read.
        """
        if not self.replica.is_ready:
            await self._tell_while(self.replica.open_in_background())

    async def _tell_while(self, looking: Future[None]) -> None:
        waiting = asyncio.wrap_future(looking)
        try:
            while not (await asyncio.wait({waiting}, timeout=TELL_SECONDS))[0]:
                self.say(_BUILDING.format(int(self.replica.scanned_share * 100)))
            waiting.result()
        finally:
            waiting.cancel()
