"""Repairs one range with all its peers at once: carries out what :mod:`antientropy.core.repair` decides.

A range has a session on every replica, with the same name everywhere: a lease, and a snapshot where rows differ.
Heartbeats keep it while something takes long. All of it is given back before :meth:`RepairSession.run` returns, whatever the
outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.index_build import rebuild_index
from antientropy.coordinator.progress import REPORT_INTERVAL_SECONDS, RepairProgress
from antientropy.coordinator.streaming import SyncTask, together
from antientropy.core import tombstones
from antientropy.core.diff.locator import Locator
from antientropy.core.merkle import EMPTY_ROOT
from antientropy.core.modes import RepairMode
from antientropy.core.repair import (
    Compare,
    End,
    Locate,
    Located,
    Move,
    PassLimits,
    Rebuild,
    SessionStateMachine,
    Step,
    Wait,
)
from antientropy.core.rows import RowSums
from antientropy.core.sync_plan import RepairPlan
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import PeerError, PeerMessageError, RangeHeldError, SessionLostError
from antientropy.limits import DIFFERENCE_ROWS_MAX, ROWS_PER_MEASURE_MAX
from antientropy.models import RepairState
from antientropy.participant.sessions import new_session
from antientropy.replica.indexed import ReplicaSnapshot, close_in_thread, open_in_thread
from antientropy.replica.watermarks import check_not_stale
from antientropy.rpc.client import PeerClient
from antientropy.rpc.codec import OpenSession, RefusalKind, RootsAnswer

#: A peer that does not take its session back in this time closes it itself when its lease expires.
CLOSE_TIMEOUT_SECONDS: Final = 2.0
#: Between two looks at a replica that is building its index.
_NOT_READY_PAUSE_SECONDS: Final = 0.2
#: Of the progress of a range, when its rows have moved and are to be compared again.
_MOVED_SHARE: Final = 0.95
_SALT_BITS: Final = 32


@dataclass(frozen=True, slots=True)
class DeletesTold:
    """Versions that the peers are told about deletes, see core/deletes.py. All 0: not every replica takes part."""

    as_of: int = 0
    """The version that this session counts for if it is complete."""
    confirmed_session: int = 0
    """An earlier session of this range that was complete."""
    purge_version: int = 0
    """Every replica has recorded that it is repaired up to here."""
    replicas: tuple[str, ...] = ()
    """All of the range, ordered: a peer that sees others refuses."""


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The outcome of a range."""

    end: End
    peers: tuple[str, ...]
    """Those that were there to the end."""
    failures: Mapping[str, str]
    session: int
    """Its name on the replicas."""
    differences: int
    """Rows that were found different."""
    acknowledged_version: int
    """Every replica has recorded that it is repaired up to here."""
    floors: NDArray[np.uint64] | None
    """The greatest floors of all; None: the repair was forced, so none counted."""


@dataclass(slots=True)
class _Patience:
    """Peers that are not ready, and since when they have not got on."""

    told_at: float = 0.0
    since: float = 0.0
    waiting: dict[str, str] = field(default_factory=dict)


class RepairSession:
    """One range with those of its peers that are there.

    Args:
        repair: The repair that it is a part of.
        token_range: The range.
        peers: Endpoints.
        told: For the peers.
        fraction_span: Of the repair, when the range begins and when it has ended.
    """

    def __init__(
        self,
        context: RepairContext,
        progress: RepairProgress,
        token_range: TokenRange,
        peers: Iterable[str],
        *,
        told: DeletesTold,
        fraction_span: tuple[float, float],
    ) -> None:
        config = context.config
        self._context = context
        self._progress = progress
        self._range = token_range
        self._told = told
        self._fraction_span = fraction_span
        self._session = new_session(context.clock(), context.random)
        self._clients = {endpoint: self._create_client(endpoint) for endpoint in peers}
        self._decider = SessionStateMachine(
            token_range,
            tuple(self._clients),
            context.options.mode,
            PassLimits(
                passes_max=config.passes_max,
                in_flight_seconds=config.in_flight_seconds,
                version_at=config.version_at,
            ),
            progress.broken_links,
        )
        self._floors: NDArray[np.uint64] | None = None
        self._fenced = False
        self._acknowledged: dict[str, int] = {}
        self._root = EMPTY_ROOT
        self._epoch = 0
        self._answers: dict[str, RootsAnswer] = {}
        self._snapshot: ReplicaSnapshot | None = None
        self._reading = asyncio.Lock()
        """The snapshot is used by one thread at a time."""
        self._patience = _Patience()

    def _create_client(self, endpoint: str) -> PeerClient:
        context = self._context
        return PeerClient(
            endpoint,
            context.transport.calls(endpoint),
            keyspace=context.keyspace,
            token_range=self._range,
            session=self._session,
            owner=context.local_endpoint,
            config=context.config,
            statistics=self._progress.traffic,
            random=context.random,
            alive=lambda: context.membership.is_alive(endpoint),
            spend=context.spend,
            trace=self._progress.report_call,
            executor=context.executor,
        )

    async def run(self) -> RangeResult:
        """Repair the range.

        Raises:
            RangeHeldError: another repair holds an overlapping range; nothing has happened.
            TooLongAwayError: this replica must not take part.
            StoreError: the own store failed; rows that were applied before stay.
        """
        in_the_way = self._context.leases.hold(self._context.keyspace, self._range, self._session)
        if in_the_way is not None:
            raise RangeHeldError(
                f"this node takes part in a repair of {in_the_way.owner} that holds an overlapping range"
            )
        keeping = asyncio.create_task(self._keep_leases(), name="antientropy heartbeats")
        try:
            return await self._steps()
        finally:
            # Who cancels now waits for it, too: else the peers would hold the range until their leases expire.
            await _finished(self._leave(keeping))

    async def _leave(self, keeping: asyncio.Task[None]) -> None:
        """Give back all that is held, here and on the peers."""
        keeping.cancel()
        await asyncio.gather(keeping, return_exceptions=True)
        try:
            await self._close_snapshot()
        finally:
            self._context.leases.release(self._session)
            await self._close_sessions()

    async def _steps(self) -> RangeResult:
        counted_differing = counted_conflicting = 0
        while True:
            step = self._decider.next(self._context.clock())
            differing, conflicting = self._decider.rows_differing, self._decider.rows_conflicting
            self._progress.add_differences(
                rows_differing=differing - counted_differing, rows_conflicting=conflicting - counted_conflicting
            )
            counted_differing, counted_conflicting = differing, conflicting
            if not isinstance(step, End):
                await self._do(step)
            elif self._context.options.mode is not RepairMode.PREVIEW or await self._measure(step.left):
                return await self._result(step)

    async def _do(self, step: Step) -> None:
        if not isinstance(step, Locate):
            await self._close_snapshot()
        match step:
            case Compare(peers):
                await self._compare(peers)
            case Locate(peers, with_digests):
                await self._locate(peers, with_digests=with_digests)
            case Move(plan, complete_to):
                await self._move(plan, complete_to)
            case Wait(seconds):
                await asyncio.sleep(seconds)
            case Rebuild(reason):
                self._progress.report(f"{reason}: building the index anew, with other hashes")
                await rebuild_index(self._context.replica, self._context.replica.epoch + 1, self._progress)

    async def _result(self, end: End) -> RangeResult:
        decider = self._decider
        self._progress.add_session_totals(
            pairs_compared=len(decider.live),
            pairs_equal=decider.pairs_equal,
            # Requests to different peers run concurrently, so only the longest chain counts.
            round_trips=max((client.requests for client in self._clients.values()), default=0),
        )
        return RangeResult(
            end=end,
            peers=tuple(decider.live),
            failures=decider.failures,
            session=self._session,
            differences=decider.rows_differing,
            acknowledged_version=await self._acknowledged_version(),
            floors=self._floors,
        )

    async def _acknowledged_version(self) -> int:
        """The version that all replicas have recorded, this one included; 0: one of them has not answered."""
        if not self._told.as_of or set(self._acknowledged) < set(self._clients):
            return 0
        own = await self._context.run_in_thread(self._context.marks.read_repaired_version, self._range)
        return min([own, *self._acknowledged.values()])

    # --- comparing ---

    async def _compare(self, peers: tuple[str, ...]) -> None:
        context = self._context
        self._progress.set_state(RepairState.COMPARING)
        if not self._fenced:
            await context.run_in_thread(self._fence)
            self._fenced = True
        self._root = await context.run_in_thread(context.replica.root, self._range, self._floors)
        self._epoch = context.replica.epoch
        self._answers.clear()
        await self._each(peers, self._compare_with)
        ahead = {endpoint: answer.epoch for endpoint, answer in self._answers.items() if answer.epoch > self._epoch}
        if ahead:
            for endpoint in ahead:
                self._decider.compare_anew(endpoint, "wants other hashes again and again")
            self._progress.report(f"building the index anew for hashes of epoch {max(ahead.values())}")
            await rebuild_index(context.replica, max(ahead.values()), self._progress)
        elif not (await self._wait_for_the_unready() or await self._raised_floors()):
            for endpoint, answer in self._answers.items():
                self._decider.compared(endpoint, equal=answer.equal)
                if answer.equal:
                    self._progress.report_detail(
                        f"Endpoints {context.local_endpoint} and {endpoint} are consistent for {context.keyspace}"
                    )

    async def _compare_with(self, client: PeerClient) -> None:
        answer = await client.compare(
            self._root,
            self._floors,
            epoch=self._epoch,
            open_session=OpenSession.IF_UNEQUAL,
            repaired_version=self._told.as_of,
            confirmed_session=self._told.confirmed_session,
            purge_version=self._told.purge_version,
            replicas=self._told.replicas,
            forced=self._context.options.force,
        )
        refusal = answer.refusal
        if refusal is not None and refusal.kind is RefusalKind.LEASED:
            raise RangeHeldError(
                f"Endpoint {client.endpoint} takes part in a repair of {refusal.holder or 'another node'} that holds "
                "an overlapping range",
                client.endpoint,
            )
        if refusal is not None and refusal.kind not in (RefusalKind.BUSY, RefusalKind.NOT_READY):
            raise PeerError(client.endpoint, f"takes no part: {refusal.detail}")
        if answer.repaired_version:
            self._acknowledged[client.endpoint] = answer.repaired_version
        self._answers[client.endpoint] = answer

    def _fence(self) -> None:
        """Close the own past before the own rows are looked at, then take the own floors, in this order."""
        marks = self._context.marks
        if self._told.as_of:
            marks.raise_fence(self._session, self._range, self._told.as_of)
        if not self._context.options.force:
            self._floors = np.where(tombstones.buckets_touched(self._range), marks.read().floors, np.uint64(0))

    async def _wait_for_the_unready(self) -> bool:
        """Wait a moment if some peers cannot be compared yet. Those that do not get on for too long have failed."""
        waiting = {
            endpoint: why for endpoint, answer in self._answers.items() if (why := self._not_ready(endpoint, answer))
        }
        if not waiting:
            self._patience.waiting = {}
            return False
        now = asyncio.get_running_loop().time()
        patience = self._patience
        if waiting != patience.waiting:
            patience.waiting, patience.since = waiting, now
            if now - patience.told_at >= REPORT_INTERVAL_SECONDS:
                patience.told_at = now
                self._progress.report(f"Waiting: {'; '.join(waiting.values())}")
        if now - patience.since > self._context.config.not_ready_wait_seconds:
            for endpoint, why in waiting.items():
                self._decider.failed(endpoint, f"takes no part: {why}")
        await asyncio.sleep(_NOT_READY_PAUSE_SECONDS)
        return True

    def _not_ready(self, endpoint: str, answer: RootsAnswer) -> str:
        if answer.refusal is not None:
            return answer.refusal.detail
        behind = answer.epoch < self._epoch
        return f"{endpoint} has not rebuilt its hashes yet" if behind else ""

    async def _raised_floors(self) -> bool:
        """Take the greatest purge floors of all; whether they have changed: then all is compared again.

        Replicas purge what all have repaired. A few that say otherwise would shut out the many.
        """
        own, answers = self._floors, self._answers.items()
        if own is None:
            return False
        raised = {endpoint: answer.floors for endpoint, answer in answers if bool((answer.floors > own).any())}
        if not raised:
            return False
        repaired = (await self._context.run_in_thread(self._context.marks.read)).repaired
        strange = [endpoint for endpoint, floors in raised.items() if bool((floors > repaired).any())]
        if 2 * len(strange) <= len(self._decider.live):
            for endpoint in strange:
                del raised[endpoint]
                self._decider.failed(endpoint, "says that it has purged deletes that the others have not repaired yet")
        for endpoint in raised:
            self._decider.compare_anew(endpoint, "purges again and again")
        self._floors = tombstones.merged(own, *raised.values())
        return bool(raised)

    # --- locating ---

    async def _locate(self, peers: tuple[str, ...], *, with_digests: bool) -> None:
        context = self._context
        if self._snapshot is None:
            opening = partial(context.replica.snapshot, self._range, self._floors)
            self._snapshot = await open_in_thread(context.executor, opening)
            if self._snapshot.epoch != self._epoch:
                # The hashes were made anew meanwhile: those of the peers' snapshots cannot be compared with them.
                self._decider.restart()
                return
            if self._floors is not None:
                await context.run_in_thread(
                    check_not_stale, context.marks, self._snapshot, self._floors, context.local_endpoint, context.config
                )
        snapshot = self._snapshot

        async def locate(client: PeerClient) -> None:
            try:
                located = await self._locate_with(client, snapshot, with_digests=with_digests)
            except PeerMessageError as error:
                raise PeerError(client.endpoint, f"broke the protocol: {error}") from error
            self._decider.located(client.endpoint, located)
            self._progress.report_detail(
                f"Endpoints {context.local_endpoint} and {client.endpoint} have {len(located.difference)} rows out of sync "
                f"for {context.keyspace}"
            )

        await self._each(peers, locate)

    async def _locate_with(self, client: PeerClient, snapshot: ReplicaSnapshot, *, with_digests: bool) -> Located:
        context, answer = self._context, self._answers[client.endpoint]
        salt = context.random.getrandbits(_SALT_BITS)

        def begin() -> Locator:
            return Locator(
                snapshot,
                remote_count=answer.root_count,
                strategy=context.options.strategy,
                with_digests=with_digests,
                salt=salt,
                rows_max=self._rows_max,
            )

        async with self._reading:
            locator = await context.run_in_thread(begin)
        while True:
            async with self._reading:
                request = await context.run_in_thread(locator.next_request)
            if request is None:
                break
            with_digests |= any(part is not None and part.with_digests for part in (request.hashes, request.rows))
            located = await client.locate(request)
            async with self._reading:
                await context.run_in_thread(locator.feed, located)
        async with self._reading:
            difference = await context.run_in_thread(lambda: locator.difference)
        self._progress.add_strategies(locator.found_by)
        is_whole = locator.complete_to == TOKEN_MAX
        # A write that came between both looks may have made them equal.
        same_rows = snapshot.root == self._root
        return Located(
            difference,
            complete_to=locator.complete_to,
            with_digests=with_digests,
            hashes_lie=is_whole and same_rows and not len(difference),
        )

    @property
    def _rows_max(self) -> int:
        """Differing rows of one pass, bounded in bytes too. What is not moved is found by no later pass."""
        config = self._context.config
        if self._context.options.mode is not RepairMode.REPAIR:
            return DIFFERENCE_ROWS_MAX
        return max(1, min(config.pass_rows_max, config.pass_bytes_max // self._context.average_row_bytes))

    async def _measure(self, plan: RepairPlan | None) -> bool:
        """Count what would move. False: a peer has failed, and the others are to be looked at once more."""
        context = self._context
        if plan is None or self._snapshot is None:
            return True
        snapshot = self._snapshot
        live = self._decider.live
        flows: dict[tuple[str, str], RowSums] = {}
        try:
            for transfer in plan.transfers:
                sums = RowSums()
                for start in range(0, len(transfer.tokens), ROWS_PER_MEASURE_MAX):
                    page = transfer.tokens[start : start + ROWS_PER_MEASURE_MAX]
                    if transfer.source:
                        sums = sums.plus(await self._clients[live[transfer.source - 1]].measure(page))
                    else:
                        sums = sums.plus(await context.run_in_thread(_own_sums, snapshot, page))
                names = [context.local_endpoint, *live]
                flows[names[transfer.source], names[transfer.target]] = sums
        except PeerError as error:
            self._decider.failed(error.endpoint, error.detail)
            self._decider.restart()
            return False
        for (source, target), sums in flows.items():
            self._progress.add_preview(source, target, sums)
        return True

    # --- moving ---

    async def _move(self, plan: RepairPlan, complete_to: int) -> None:
        self._progress.set_state(RepairState.STREAMING)
        begins, ends = self._fraction_span
        share = (min(complete_to, self._range.last) - self._range.first) / (self._range.last - self._range.first + 1)
        self._progress.start_streaming_pass(plan.copies, begins + (ends - begins) * _MOVED_SHARE * share)
        clients = [self._clients[endpoint] for endpoint in self._decider.live]
        mover = SyncTask(self._context, self._progress, self._decider, clients, self._open_session)
        self._decider.moved(all_arrived=await mover.move(plan))

    async def _open_session(self, client: PeerClient) -> None:
        """A peer that is equal is to get rows of others: they are only taken in a session."""
        answer = await client.compare(
            self._root,
            self._floors,
            epoch=self._context.replica.epoch,
            open_session=OpenSession.ALWAYS,
            forced=self._context.options.force,
        )
        if answer.refusal is not None:
            raise PeerError(client.endpoint, f"takes no part: {answer.refusal.detail}")

    # --- helpers ---

    async def _each(self, peers: Iterable[str], step: Callable[[PeerClient], Coroutine[Any, Any, None]]) -> None:
        """Do a step with some peers at once. A peer's fault ends its part; any other ends the range."""

        async def guarded(client: PeerClient) -> None:
            try:
                await step(client)
            except SessionLostError as error:
                self._decider.compare_anew(client.endpoint, error.detail)
            except PeerError as error:
                self._decider.failed(client.endpoint, error.detail)

        await together(guarded(self._clients[endpoint]) for endpoint in peers)

    async def _keep_leases(self) -> None:
        """Heartbeats, to each peer by itself: one that hangs must not cost others their session."""
        await together([self._keep_own_lease(), *(self._keep_session(client) for client in self._clients.values())])

    async def _keep_session(self, client: PeerClient) -> None:
        while True:
            await asyncio.sleep(self._context.config.heartbeat_seconds)
            # That it is lost shows at the next call.
            with suppress(PeerError):
                await client.heartbeat()

    async def _keep_own_lease(self) -> None:
        while True:
            await asyncio.sleep(self._context.config.heartbeat_seconds)
            if not self._context.leases.keep(self._session):
                # This process stood still for too long. If somebody else has taken it, the peers will tell.
                self._context.leases.hold(self._context.keyspace, self._range, self._session)

    async def _close_snapshot(self) -> None:
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is not None:
            await close_in_thread(self._context.executor, snapshot.close)

    async def _close_sessions(self) -> None:
        """Give the peers' sessions back. Those that do not answer close them when their leases expire."""

        async def close(client: PeerClient) -> None:
            with suppress(PeerError, TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                    await client.close_session()

        await together(close(client) for client in self._clients.values())


def _own_sums(snapshot: ReplicaSnapshot, tokens: NDArray[np.uint64]) -> RowSums:
    return RowSums.of(snapshot.rows_at(tokens.tolist()))


async def _finished(work: Coroutine[Any, Any, None]) -> None:
    """Await what has to be done, and soon is: a cancellation comes after it."""
    task = asyncio.create_task(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
