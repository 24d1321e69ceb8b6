"""Fills a store when its replicator starts, and keeps the member from being ready until then.

A rollout stops the old stores once the new ones are ready, so a store that is ready too soon loses the rows for good.
Each member gossips a :class:`~antientropy.replicator.replicas.Mark`. A *copy* is a repair with another store, the
*source*. These rules hold:

1. The sources are the filled stores. If there is none, any store may have rows, and is a source.
2. A store that had no rows keeps trying, with backoff, while a filled store is up or has been down only briefly. It
   also waits for a source that may only be restarting, because a reload stops all workers of a store for a moment.
3. In any other case, a store gives up after a few sources, so that a broken peer cannot keep it out of service.
4. A copy counts only if its source has not restarted meanwhile, because the source may have lost its rows.
5. A copy may skip single rows. An outage of the local database also skips rows, so ``merge`` must accept another row
   afterward, and a second copy must do no better. The same limit holds for rows that ``merge`` drops silently.
6. One worker of a store copies, and the others adopt its state. If any of them has found no rows, it had none. The
   peers remember that for a worker that starts after all others have ended.
7. Workers merge no push until they know whether their store had rows, or each could take the other's for old ones.
8. A copy starts once the other members push to this store. One that stopped before it knew of the store could
   otherwise send its last rows only to the source, after the scan.
9. After a fault, the source may lack writes that only other stores have. A new store then also repairs with those.
10. The oldest worker copies first. If it ends, the youngest takes over, because the next oldest is recycled next. The
    worker that copies gossips a claim, so that the others leave the copy to it.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final, cast

from antientropy.errors import RepairError, StoreError
from antientropy.gossip import build_gossip_key, publish_changes
from antientropy.repair.coordinator.scans import TURN_WAIT_PREFIX
from antientropy.repair.models import RepairOptions, RepairState, RepairUpdate, RowFault
from antientropy.replicator.calls import Description, fetch_description
from antientropy.replicator.replicas import Mark, Stores, get_identity, get_preference, get_scan_preference, is_up
from antientropy.replicator.service import ReplicatorService
from antientropy.replicator.triggers import finish_repair
from gossiper import CallError, EndpointView, GossipError
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: How long a new store waits for a filled one that is down, which is enough for a restart.
DOWN_SECONDS_MAX: Final = 120.0
#: How long it waits for the next member of a source whose last member has ended.
RESTART_SECONDS_MAX: Final = 15.0
#: The number of sources after which rule 3 gives up.
_SOURCES_MAX: Final = 3
#: The bounds of the delay before a source is tried again. Each attempt scans both stores.
_BACKOFF_SECONDS_MIN: Final = 2.0
_BACKOFF_SECONDS_MAX: Final = 60.0
#: Rejected rows count as single ones up to this number, or up to this share of the stored rows.
_REJECTED_ROWS_MAX: Final = 10
_REJECTED_SHARE_MAX: Final = 0.1
#: The time for which a peer that does not reply may delay a start.
_SURVEY_SECONDS: Final = 1.0
#: The number of gossip intervals in which a source must be found alive.
_PROBE_INTERVALS_MAX: Final = 3
#: The number of gossip intervals that each worker gets to publish its claim, by rule 10.
_CLAIM_INTERVALS: Final = 3
#: The deadline for the reply by rule 4, without which the whole copy is repeated.
_CONFIRM_SECONDS: Final = 10.0
#: The bounds of the time between two checks of the peers. Most waits are over within milliseconds.
_POLL_SECONDS_MIN: Final = 0.05
_POLL_SECONDS_MAX: Final = 1.0

_Members = dict[str, list[EndpointView]]
"""Members by the name of their store."""


@dataclass(slots=True)
class _Backoff:
    """The next delay for a source that has failed, and the end of the current one."""

    seconds: float = _BACKOFF_SECONDS_MIN
    ends_at: float = 0.0


class Filler:
    """Fills the local store of one keyspace. The member is not ready from the creation of this object to :meth:`close`.

    Args:
        service: The repair service, which must have the status of the keyspace.
        keyspace: The name of the keyspace.
    """

    def __init__(self, service: ReplicatorService, keyspace: str) -> None:
        self._service, self._keyspace = service, keyspace
        self._application, self._shared = service.applications[keyspace], service.statuses[keyspace]
        self._member, self._prior_rows = self._shared.member, self._application.prior_rows
        self._stores = Stores(self._member, keyspace)
        self._clock = asyncio.get_running_loop().time
        self._is_filled = False
        self._claim_key = build_gossip_key("FILLED_BY_", keyspace)
        self._followed: EndpointView | None = None
        """The other worker that this one has last seen filling the store, if there was one."""
        self._has_followed = False
        """Whether such a worker has replied, and so may have merged rows since this one started."""
        self._unclaimed_since = math.inf
        self._backoffs: dict[str, _Backoff] = {}
        self._source_seen_at: dict[str, float] = {}
        """The last time at which each filled store was seen up, or catching up after a restart."""
        self._down_since: dict[tuple[int, str], float | None] = {}
        """The time since which each filled member has been down, or None while it is up."""
        self._withheld, self._wait_reason, self._progress = ExitStack(), "", 0
        self._set_wait_reason(f"repairing the keyspace {keyspace}")

    def describe(self) -> Description:
        """Return the state of the store for a peer."""
        generation, had_rows = self._member.generation, self._prior_rows.answer_for_workers
        return Description(generation, self._is_filled, had_rows, self._wait_reason, self._progress)

    async def run(self) -> None:
        """Return once the store is filled. The member must have joined."""
        announcement, poll_seconds = asyncio.create_task(self._announce_if_empty()), _POLL_SECONDS_MIN
        try:
            while not await self._try_to_fill():
                await asyncio.sleep(poll_seconds)
                poll_seconds = min(1.2 * poll_seconds, _POLL_SECONDS_MAX)
        finally:
            announcement.cancel()
        self._is_filled = True
        await self._publish({self._stores.mark_key: Mark.FILLED.value, self._claim_key: None})

    async def _announce_if_empty(self) -> None:
        while self._prior_rows.exist is not False:  # noqa: ASYNC110 - a scan, a push or a peer can decide this
            await asyncio.sleep(_POLL_SECONDS_MIN)
        await self._publish({self._stores.mark_key: Mark.EMPTY.value})

    async def _publish(self, values: dict[str, str | None]) -> None:
        with suppress(GossipError):  # Peers also ask a member whose mark says that it is filling.
            await self._member.publish(values)

    def close(self) -> None:
        """Stop withholding readiness and pushes."""
        self._conclude(had_rows=bool(self._prior_rows.exist))
        self._withheld.close()

    def _conclude(self, *, had_rows: bool) -> None:
        self._prior_rows.conclude(exist=had_rows)
        self._application.may_merge_pushes.set()

    def _set_wait_reason(self, reason: str) -> None:
        if reason != self._wait_reason:
            with self._withheld.pop_all():  # The old reason ends last, so that the member is not ready in between.
                self._report_progress = self._withheld.enter_context(self._member.withhold_readiness(reason))
            self._wait_reason = reason

    def _set_progress(self, progress: int) -> None:
        if progress != self._progress:
            self._progress = progress
            self._report_progress()

    # --- the other workers of the store ---

    async def _try_to_fill(self) -> bool:
        """Take one step by rule 6, and return True if the store is filled."""
        workers = self._stores.list_other_workers()
        # The mark of a worker is not enough, because the worker may have crashed and taken the rows with it.
        replies = await self._describe_all(workers, _SURVEY_SECONDS)
        if any(reply.is_filled for reply in replies.values()):
            return True
        if answers := [reply.had_rows for reply in replies.values() if reply.had_rows is not None]:
            self._conclude(had_rows=all(answers) and self._prior_rows.answer_for_workers is not False)
        if self._elect_copier(list(filter(self._stores.is_filling, workers))):
            with suppress(GossipError):  # Without the claim, another worker copies too.
                await publish_changes(self._member, {self._claim_key: "1"})
            if self._has_followed and self._prior_rows.exist is None:
                self._conclude(had_rows=False)  # Any rows may come from the worker that has ended.
            return await self._try_next_source()
        if self._followed and (reply := replies.get(self._followed.endpoint)):
            self._has_followed = True
            self._set_wait_reason(reply.wait_reason)
            self._set_progress(reply.progress)
        return False

    def _elect_copier(self, others: list[EndpointView]) -> bool:
        """Apply rule 10 to the filling workers. Return True if this one copies, and record which other it follows."""
        local = cast("EndpointView", self._member.member(self._member.endpoint))
        workers = sorted([local, *others], key=get_identity)
        claimant = next((view for view in workers if view.get(self._claim_key)), None)
        copier = claimant or self._followed or workers[0]
        if copier is local:
            return True
        self._followed = copier
        self._unclaimed_since = math.inf if claimant else min(self._unclaimed_since, self._clock())
        # Each worker claims after a delay, instead of waiting for a particular one that may run 0.2.0 and never claim.
        rank = sorted(workers, key=lambda view: get_scan_preference(view, [copier])).index(local)
        delay_seconds = (rank + 1) * _CLAIM_INTERVALS * self._member.config.interval_seconds
        return self._clock() >= self._unclaimed_since + delay_seconds

    # --- choosing a source ---

    async def _try_next_source(self) -> bool:
        """Take one step by rules 1 to 3, and return True if the store is filled."""
        peers = self._stores.list_peers()
        filled = await self._find_filled(peers)
        awaited = self._add_restarting(filled, peers)
        sources = {name: views for name, views in (awaited or peers).items() if any(map(is_up, views))}
        untried = sources.keys() - self._backoffs.keys()
        has_tried_enough = not untried or len(self._backoffs) >= _SOURCES_MAX
        if has_tried_enough and (not awaited or await self._has_prior_rows()):
            has_seen_filled_store = bool(self._down_since)
            if has_seen_filled_store or self._backoffs:  # Otherwise this is the first store of a new cluster.
                logger.warning(
                    "keyspace %s may be behind or incomplete: no other store could be copied", self._keyspace
                )
            return True
        if not sources:
            self._set_wait_reason(
                f"waiting for the rows of keyspace {self._keyspace} from the store {min(awaited)}, which is down or "
                "restarting; the wait ends without the rows if it stays away, or after `nodetool removenode`"
            )
            return False
        ends_at = {name: self._backoffs.get(name, _Backoff()).ends_at for name in sources}
        due = [name for name in sources if ends_at[name] <= self._clock()]
        if not due:
            return False
        name = min(due, key=lambda name: (ends_at[name], get_preference(sources[name][0])))
        if await self._try_source(name, sources[name]):
            await self._repair_misses(name)
            return True
        if name in filled:  # The copy may have taken long.
            self._source_seen_at[name] = self._clock()
        return False

    def _add_restarting(self, filled: _Members, peers: _Members) -> _Members:
        """Return ``filled`` and the stores that may be restarting. Those have no member to copy from yet."""
        now, seen_at = self._clock(), self._source_seen_at
        for name, views in peers.items():
            # A source that has returned empty is not worth waiting for, and may be waiting for this store.
            is_catching_up = any(is_up(view) and self._stores.get_mark(view) is Mark.FILLING for view in views)
            if any(map(is_up, filled.get(name, ()))) or (name in seen_at and is_catching_up):
                seen_at[name] = now
        return {name: [] for name in seen_at if now - seen_at[name] < RESTART_SECONDS_MAX} | filled

    async def _find_filled(self, peers: _Members) -> _Members:
        """Return the filled members of each other store that are up, or have been down only briefly."""
        # The mark of a new store may arrive later than the stop of the store that it has replaced.
        filling = [view for views in peers.values() for view in views if self._stores.is_filling(view)]
        replies = await self._describe_all(filling, _SURVEY_SECONDS)
        filled = defaultdict(list)
        for name, views in peers.items():
            for view in views:
                reply = replies.get(view.endpoint)
                is_filled = reply.is_filled if reply else self._stores.get_mark(view) is Mark.FILLED
                if is_filled and self._measure_down_seconds(view) < DOWN_SECONDS_MAX:
                    filled[name].append(view)
        return filled

    def _measure_down_seconds(self, view: EndpointView) -> float:
        identity, now = get_identity(view), self._clock()
        if is_up(view):
            self._down_since[identity] = None
            return 0.0
        # Clocks may differ, so the time of the conviction counts only for a member that this one has never seen up.
        if identity not in self._down_since and view.convicted_at:
            self._down_since[identity] = now - max(0.0, self._member.environment.wall_clock() - view.convicted_at)
        down_since = self._down_since[identity] = self._down_since.get(identity) or now
        return now - down_since

    async def _has_prior_rows(self) -> bool:
        if self._prior_rows.exist is None:  # No copy has asked the peers, or scanned the store.
            await self._survey_peers()
            try:
                await self._application.scan(lambda _: None, lambda _: None)
            except StoreError:
                self._conclude(had_rows=False)
        return bool(self._prior_rows.exist)

    # --- copying ---

    async def _try_source(self, name: str, views: list[EndpointView]) -> bool:
        self._set_wait_reason(
            f"repairing the keyspace {self._keyspace} from the store {name}; if the log shows that it is broken, "
            "stopping it ends the wait, but gives up the rows that only it has"
        )
        await self._survey_peers()
        problem = await self._copy([min(views, key=get_scan_preference).endpoint], is_retry=name in self._backoffs)
        if not problem and not await self._is_any_running(views):
            problem = "it has stopped or restarted"
        if not problem or not self._backoffs:  # A request for each retry would end the backoff of the repairs.
            self._shared.request_repair()
        if problem:
            logger.warning("keyspace %s: cannot copy the rows of the store %s: %s", self._keyspace, name, problem)
            backoff = self._backoffs.setdefault(name, _Backoff())
            backoff.ends_at = self._clock() + backoff.seconds
            backoff.seconds = min(2 * backoff.seconds, _BACKOFF_SECONDS_MAX)
        return not problem

    async def _copy(self, endpoints: list[str], *, is_retry: bool) -> str:
        """Copy by rule 5, and return the reason why that has not filled the store, or an empty string."""
        reason = self._wait_reason

        def report_progress(update: RepairUpdate) -> None:
            if update.message.startswith(TURN_WAIT_PREFIX):
                obstacle = update.message.removeprefix(TURN_WAIT_PREFIX)
                self._set_wait_reason(f"waiting for a turn to repair the keyspace {self._keyspace}: {obstacle}")
            elif update.message:
                self._set_wait_reason(reason)
            # Failing again must not prolong start(), but waiting for a turn is not a failure.
            if not is_retry or update.statistics.rows_optimal or self._wait_reason != reason:
                self._set_progress(self._progress + 1)

        with suppress(TimeoutError):  # A repair skips a member that has not replied to a probe yet.
            async with asyncio.timeout(_PROBE_INTERVALS_MAX * self._member.config.interval_seconds):
                while not all(map(self._member.is_alive, endpoints)):  # noqa: ASYNC110 - polls the member
                    await asyncio.sleep(_POLL_SECONDS_MIN)
        store, previous_count = self._service.scanned_stores[self._keyspace], math.inf
        store.on_merged = lambda: self._set_progress(self._progress + 1)  # start() must keep waiting for a slow store.
        while True:  # The number of rejected rows falls with each pass.
            rejected_before, absent_before = store.rejection_count, store.absence_count
            updates = self._service.repair(self._keyspace, RepairOptions(peers=tuple(endpoints)))
            try:
                result = await finish_repair(updates, report_progress)
            except RepairError as error:
                return str(error)
            count_max = max(min(_REJECTED_ROWS_MAX, store.row_count), _REJECTED_SHARE_MAX * store.row_count)
            if store.absence_count - absent_before > count_max:
                return "scan() lacks many of the rows that merge() has accepted"
            if result.state is RepairState.COMPLETED:
                return ""
            has_only_skipped_rows = all(isinstance(fault, RowFault) for fault in result.faults)
            if result.state is not RepairState.PARTIAL or not has_only_skipped_rows:
                return result.message
            rejected_count = store.rejection_count - rejected_before
            if rejected_count and (rejected_count > count_max or not await self._application.is_merge_working()):
                return result.message
            if rejected_count >= previous_count:
                logger.warning("keyspace %s is filled, except for single rows: %s", self._keyspace, result.message)
                return ""
            previous_count = rejected_count

    async def _repair_misses(self, source: str) -> None:
        """Apply rule 9. One attempt must do, or a single broken store would stop every rollout."""
        if self._prior_rows.exist or not self._shared.has_unrepaired_miss:
            return
        filled = await self._find_filled(self._stores.list_peers())
        endpoints = {
            name: min(views, key=get_scan_preference).endpoint for name, views in filled.items() if is_up(views[0])
        }
        if endpoints.keys() - {source} and (problem := await self._copy(list(endpoints.values()), is_retry=False)):
            logger.warning("keyspace %s may lack writes that its source has missed: %s", self._keyspace, problem)

    # --- requests to peers ---

    async def _survey_peers(self) -> None:
        """Apply rule 8, and ask whether this store was empty (rule 6), as far as the peers reply in time."""
        views = [view for views in self._stores.list_peers().values() for view in views]
        deadline = self._clock() + _SURVEY_SECONDS
        while (seconds := deadline - self._clock()) > 0:
            replies = await self._describe_all(views, seconds)
            if any(reply.caller_was_empty for reply in replies.values()):
                self._conclude(had_rows=False)
            views = [view for view in views if view.endpoint in replies and not replies[view.endpoint].knows_caller]
            if not views:
                return
            await asyncio.sleep(_POLL_SECONDS_MIN)

    async def _is_any_running(self, views: list[EndpointView]) -> bool:
        """Apply rule 4."""
        for view in views:
            if await self._describe(view, _CONFIRM_SECONDS):
                return True
        return False

    async def _describe_all(self, views: Iterable[EndpointView], seconds: float) -> dict[str, Description]:
        up_views = list(filter(is_up, views))
        replies = await asyncio.gather(*(self._describe(view, seconds) for view in up_views))
        return {view.endpoint: reply for view, reply in zip(up_views, replies, strict=True) if reply}

    async def _describe(self, view: EndpointView, seconds: float) -> Description | None:
        """Return the state of a member, or None if that generation of it does not reply."""
        try:
            reply = await fetch_description(self._member, self._keyspace, view.endpoint, seconds)
        except CallError:
            return None
        return reply if reply.generation == view.generation else None
