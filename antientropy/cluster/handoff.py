"""Moves the partitions of one member through the states of :mod:`antientropy.core.roster`.

Each member works only on its own partitions. It fills those that it has come to own, and drains those that it no longer
owns, both by ordinary repairs. Every step can be repeated, so a crash at any point only delays the handoff.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np

from antientropy.cluster.exchange import RosterExchange
from antientropy.cluster.ring import PARTITION_RANGES, Ring
from antientropy.core.placement import PARTITIONS
from antientropy.core.roster import (
    HOLDING_STATES,
    LISTED_STATES,
    WRITABLE_STATES,
    PartitionState,
    Roster,
    can_complete,
    can_release,
    find_pending_partitions,
    find_sponsors,
    follow_placement,
)
from antientropy.core.tokens import BUCKET_LEVEL, node_span
from antientropy.errors import RepairError
from antientropy.repair.membership import SelectedRange
from antientropy.repair.models import RepairOptions, RepairState, RepairUpdate
from antientropy.repair.service import RepairService
from antientropy.replica.indexed import in_thread
from antientropy.stores.base import RowStore
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The delay before a repair that made no progress is repeated. It doubles until the roster or a liveness changes.
_RETRY_SECONDS: Final = 0.5
_RETRY_SECONDS_MAX: Final = 60.0
#: The number of gossip intervals for which the owners must be unchanged before partitions move. Nodes that start
#: together would otherwise stream partitions that the next of them takes over.
_SETTLE_INTERVALS: Final = 2
#: The number of gossip intervals for which a partition waits for others, so that one repair drains many of them.
_DRAIN_INTERVALS: Final = 60


@dataclass(frozen=True, slots=True)
class HandoffStatus:
    """The progress of the handoff on one member.

    Attributes:
        owned: The number of partitions that the member owns.
        incoming: The number of those that are not complete yet.
        outgoing: The number of partitions that the member holds or has yet to drop, but no longer owns.
        repair: The latest update of the repair that is streaming partitions, or None if none is running.
        rows_streamed: The number of row copies that the member's handoffs have streamed since it started.
        rows_dropped: The number of rows that the member has dropped since it started.
        blocker: The reason why the handoff cannot finish at present, or an empty string if none is known.

    Example:
        >>> from antientropy import HandoffStatus
        >>> HandoffStatus(128, incoming=3, outgoing=0, repair=None, rows_streamed=0, rows_dropped=0, blocker="").is_idle
        False
    """

    owned: int
    incoming: int
    outgoing: int
    repair: RepairUpdate | None
    rows_streamed: int
    rows_dropped: int
    blocker: str

    @property
    def is_idle(self) -> bool:
        """True if the member holds exactly the partitions that it owns, and all of them are complete."""
        return not (self.incoming or self.outgoing)


class Handoff:
    """Performs the handoff of one member. Call :meth:`advance` and :meth:`repair_pending` from one task each.

    Args:
        ring: The roster of this member.
        exchange: The means to exchange rosters with peers.
        service: The repair service, which streams the rows.
        store: The store from which partitions are dropped.
        executor: The executor for dropping rows.
        interval_seconds: The gossip interval.
    """

    def __init__(
        self,
        ring: Ring,
        exchange: RosterExchange,
        service: RepairService,
        store: RowStore,
        executor: Executor,
        *,
        interval_seconds: float,
    ) -> None:
        self._ring = ring
        self._exchange = exchange
        self._service = service
        (self._keyspace,) = service.keyspaces
        self._store = store
        self._executor = executor
        self._interval_seconds = interval_seconds
        self._missed_purges: set[int] = set()
        self._asked_peers: set[str] = set()
        """The peers whose purge watermarks have been checked since they were last down."""
        self._owners: Sequence[Sequence[str]] = ()
        self._placed_at, self._drainable_since = 0.0, math.inf
        self._empty_lock = asyncio.Lock()
        """Held while rows are dropped, and while an empty partition is opened."""
        self._releasing: frozenset[int] = frozenset()
        """The partitions whose release is being saved. Waiters are woken before they are added to ``_undropped``."""
        self._undropped: set[int] = set()
        """The released partitions whose rows are still in the store."""
        self._update: RepairUpdate | None = None
        self._rows_streamed = self._rows_dropped = 0
        self._repair_failure = ""
        self._failed_in: object = None
        """The roster and the live members with which the last repair made no progress."""
        self._retry_seconds, self._retry_at = _RETRY_SECONDS, 0.0

    def status(self) -> HandoffStatus:
        """Return the progress of the handoff."""
        ring = self._ring
        states = ring.member.partitions
        owned = {partition for partition, owners in enumerate(ring.roster.owners) if ring.host_id in owners}
        incoming = [partition for partition in owned if states[partition] != PartitionState.COMPLETE]
        outgoing = {*ring.member.find_partitions(*LISTED_STATES), *self._releasing, *self._undropped} - owned
        return HandoffStatus(
            owned=len(owned),
            incoming=len(incoming),
            outgoing=len(outgoing),
            repair=self._update,
            rows_streamed=self._rows_streamed + (0 if self._update is None else self._update.statistics.rows_moved),
            rows_dropped=self._rows_dropped,
            blocker=self._describe_blocker({*incoming, *outgoing}),
        )

    def _describe_blocker(self, partitions: set[int]) -> str:
        ring, roster = self._ring, self._ring.roster
        if not roster.created_at:
            return f"the cluster has not been created: {self._exchange.creation_blocker}"
        if rivals := self._exchange.find_rivals():
            return (
                f"the cluster has split: this node and {', '.join(rivals)} have removed each other, and hold different "
                "rows; stop one side, and add its nodes again with empty stores"
            )
        if not partitions:
            return ""
        if lost := partitions.intersection(roster.find_lost_partitions()):
            return (
                f"{len(lost)} partitions have lost all of their complete replicas; restore a store that has them, "
                "or accept the loss with nodetool recreate"
            )
        involved = {*self._find_members(partitions), *(owner for part in partitions for owner in roster.owners[part])}
        if down := sorted(roster.endpoints[host_id] for host_id in involved if not ring.is_member_alive(host_id)):
            return f"waiting for members that are down: {', '.join(down)}; start them, or use nodetool removenode"
        return self._repair_failure

    def _find_members(self, partitions: Collection[int]) -> set[str]:
        return {
            host_id
            for host_id, member in self._ring.roster.members.items()
            if any(member.partitions[partition] in LISTED_STATES for partition in partitions)
        }

    # --- partitions without rows ---

    async def advance(self) -> None:
        """Make all transitions that need no repair, and drop the rows of released partitions.

        Raises:
            StoreError: The store failed.
        """
        ring = self._ring
        await self._check_for_missed_purges()
        await ring.set_states(self._find_due_transitions)
        await self._enroll()
        await self.drop_released()

    def _find_due_transitions(self, roster: Roster) -> dict[int, PartitionState]:
        """Return the transitions that placement requires, except those that are cheaper if they wait for others."""
        now, host_id = asyncio.get_running_loop().time(), self._ring.host_id
        transitions = follow_placement(roster, host_id)
        if roster.owners != self._owners:
            self._owners, self._placed_at = roster.owners, now
        drainable = [partition for partition, state in transitions.items() if state == PartitionState.DRAINING]
        self._drainable_since = min(self._drainable_since, now) if drainable else math.inf
        writable = roster.members[host_id].find_partitions(*WRITABLE_STATES)
        outgoing_count = sum(host_id not in roster.owners[partition] for partition in writable)
        deferred = set()
        if now - self._placed_at < _SETTLE_INTERVALS * self._interval_seconds:
            deferred |= {PartitionState.ENROLLING, PartitionState.DRAINING}
        if len(drainable) < outgoing_count and now - self._drainable_since < _DRAIN_INTERVALS * self._interval_seconds:
            deferred.add(PartitionState.DRAINING)
        return {partition: state for partition, state in transitions.items() if state not in deferred}

    async def _check_for_missed_purges(self) -> None:
        """Stop serving, and being a source of, the partitions that were purged without this store.

        That is the case for an old backup. It can only come about while this member is stopped or cut off, so each peer
        is asked once when it becomes alive. A repair that rejects this member as stale has the same effect.
        """
        ring, watermark_store = self._ring, self._service.peer_service.watermarks[self._keyspace]
        self._missed_purges |= watermark_store.take_stale_buckets()
        self._asked_peers = set(filter(ring.is_member_alive, self._asked_peers))
        unasked_peers = ring.roster.members.keys() - self._asked_peers
        if replies := await self._exchange.exchange_with(unasked_peers, with_watermarks=True):
            repaired = (await in_thread(self._executor, watermark_store.read)).repaired
            for reply in replies.values():
                if (remote := reply.watermarks) is not None:
                    is_missed = repaired < remote.purge_watermarks
                    self._missed_purges |= reply.member.sources.intersection(np.flatnonzero(is_missed).tolist())
            self._asked_peers.update(replies)
        if self._missed_purges:
            await ring.update_member(lambda roster: roster.members[ring.host_id].without_sources(self._missed_purges))
            self._missed_purges = set()

    async def _enroll(self) -> None:
        ring = self._ring
        counts = self._read_change_counts(ring.member.find_partitions(PartitionState.ENROLLING))
        if not counts:
            return
        replies = await self._exchange.exchange_with(self._find_members(counts), with_watermarks=True)
        entries = [reply.member for reply in replies.values()]
        async with self._empty_lock:
            groups: dict[tuple[str, ...], list[int]] = {}
            for partition in self._find_unchanged(counts):
                if sponsors := find_sponsors(ring.roster, partition, entries):
                    groups.setdefault(tuple(sponsors), []).append(partition)
                    await self._drop(partition)
            for group, partitions in groups.items():
                watermarks = [marks for host_id in group if (marks := replies[host_id].watermarks) is not None]
                watermark_store = self._service.peer_service.watermarks[self._keyspace]
                await in_thread(
                    self._executor, watermark_store.inherit, watermarks, np.isin(range(PARTITIONS), partitions)
                )
            enrolled = {partition: counts[partition] for partitions in groups.values() for partition in partitions}
            await self._set_unchanged(enrolled, PartitionState.FILLING)

    def schedule_sweep(self) -> None:
        """Have the rows of all partitions that this member does not hold dropped, such as those that a crash left."""
        self._undropped.update(self._ring.member.find_partitions(PartitionState.NONE))
        self._ring.notify()

    async def drop_released(self) -> None:
        """Drop the rows of the partitions that this member has released.

        Raises:
            StoreError: The store failed.
        """
        async with self._empty_lock:
            while self._undropped:
                await self._drop(min(self._undropped))

    async def _drop(self, partition: int) -> None:
        # No store has rows before the cluster is created. The creation opens all partitions without ``_empty_lock``,
        # so a slow drop that had started before it would remove the first writes.
        if self._ring.roster.created_at and self._ring.member.partitions[partition] not in HOLDING_STATES:
            self._rows_dropped += await in_thread(self._executor, self._store.drop_range, PARTITION_RANGES[partition])
        self._undropped.discard(partition)

    async def recreate(self, partitions: Sequence[int]) -> None:
        """Make those ``partitions`` that are lost available again, with the rows that their holders still have.

        Raises:
            StoreError: The store failed.
        """
        ring = self._ring

        def find_transitions(roster: Roster) -> dict[int, PartitionState]:
            unheld = [partition for partition in partitions if not roster.find_members(partition, HOLDING_STATES)]
            return dict.fromkeys(unheld, PartitionState.COMPLETE)

        await ring.accept_loss(partitions)
        await self._exchange.exchange_with(self._find_members(partitions), recreated=partitions)
        async with self._empty_lock:
            for partition in partitions:
                await self._drop(partition)
            await ring.set_states(find_transitions)

    # --- partitions with rows ---

    async def repair_pending(self) -> None:
        """Run one repair for the partitions that are filling or draining, unless it is too early for a retry.

        Raises:
            StoreError: The store failed.
        """
        ring, now = self._ring, asyncio.get_running_loop().time
        if not (partitions := find_pending_partitions(ring.roster, ring.host_id)):
            self._repair_failure = ""
            return
        if self._get_situation() != self._failed_in:
            self._retry_seconds = _RETRY_SECONDS
        elif now() < self._retry_at:
            return
        try:
            # The repair counts only if all replicas see the same replicas.
            await self._exchange.exchange_with(self._find_members(partitions))
            self._failed_in = self._get_situation()
            await self._repair(self._read_change_counts(find_pending_partitions(ring.roster, ring.host_id)))
        except RepairError as error:
            self._repair_failure = str(error)
        finally:
            self._retry_at = now() + self._retry_seconds
            self._retry_seconds = min(2 * self._retry_seconds, _RETRY_SECONDS_MAX)

    def _get_situation(self) -> object:
        ring = self._ring
        return ring.digest, [host_id for host_id in sorted(ring.roster.members) if ring.is_member_alive(host_id)]

    async def _repair(self, counts: Mapping[int, int]) -> None:
        if not counts:
            return
        options = RepairOptions(token_ranges=tuple(PARTITION_RANGES[partition] for partition in counts))
        updates = self._service.repair(
            self._keyspace, options, on_repaired=partial(self._finish, self._ring.roster, counts)
        )
        try:
            async with aclosing(updates):
                async for update in updates:
                    self._update = update
                    if update.is_last:
                        # If a partition has moved on, or the roster has changed, the next repair starts at once.
                        is_stuck = (
                            update.state is not RepairState.COMPLETED and self._get_situation() == self._failed_in
                        )
                        self._repair_failure = update.message if is_stuck else ""
        finally:
            self._rows_streamed += 0 if self._update is None else self._update.statistics.rows_moved
            self._update = None

    async def _finish(self, before: Roster, counts: Mapping[int, int], selections: Sequence[SelectedRange]) -> None:
        """Complete or release the partitions of ``selections``, which a full repair has just synchronized."""
        ring = self._ring
        participants: dict[int, set[str]] = {}
        for selection in selections:
            first, last = node_span(selection.token_range, BUCKET_LEVEL)
            host_ids = {ring.roster.host_ids.get(endpoint, "") for endpoint in selection.replicas}
            participants |= dict.fromkeys(range(first, last + 1), host_ids)
        states = {partition: ring.member.partitions[partition] for partition in participants}
        filled = {partition: counts[partition] for partition in states if states[partition] == PartitionState.FILLING}
        drained = {partition: counts[partition] for partition in states if states[partition] == PartitionState.DRAINING}
        if filled:
            await self._complete(before, filled, participants)
        if drained:
            await self._release(drained, participants)

    async def _complete(self, before: Roster, counts: Mapping[int, int], participants: Mapping[int, set[str]]) -> None:
        ring = self._ring
        sources = {host_id for host_id, member in before.members.items() if not member.sources.isdisjoint(counts)}
        replies = await self._exchange.exchange_with(sources)
        entries = [ring.member, *(reply.member for reply in replies.values())]
        completed = {
            partition: count
            for partition, count in counts.items()
            if can_complete(before, partition, participants[partition], entries)
        }
        await self._set_unchanged(completed, PartitionState.COMPLETE)
        logger.info("handoff: partitions that are now complete on this node: %d", len(completed))

    async def _release(self, counts: Mapping[int, int], participants: Mapping[int, set[str]]) -> None:
        ring = self._ring
        owners = {owner for partition in counts for owner in ring.roster.owners[partition]}
        entries = [reply.member for reply in (await self._exchange.exchange_with(owners)).values()]
        roster = ring.roster
        releasable = {
            partition: count
            for partition, count in counts.items()
            if can_release(roster, partition, participants[partition], entries)
            # A session that is open could store rows after the drop, or find that they have vanished.
            and not self._service.peer_service.is_leased(self._keyspace, PARTITION_RANGES[partition])
        }
        self._releasing = frozenset(releasable)
        try:
            with ring.withdraw(self._releasing):
                await self._set_unchanged(releasable, PartitionState.NONE)
                self._undropped.update(releasable)
        finally:
            self._releasing = frozenset()
        if releasable:
            logger.info("handoff: partitions that all owners have, and that will be dropped: %d", len(releasable))

    def _read_change_counts(self, partitions: Iterable[int]) -> dict[int, int]:
        return {partition: self._ring.change_counts[partition] for partition in partitions}

    def _find_unchanged(self, counts: Mapping[int, int]) -> list[int]:
        return [partition for partition, count in counts.items() if self._ring.change_counts[partition] == count]

    async def _set_unchanged(self, counts: Mapping[int, int], state: PartitionState) -> None:
        """Give ``state`` to the partitions whose state has not changed since ``counts`` was read."""
        await self._ring.set_states(lambda _roster: dict.fromkeys(self._find_unchanged(counts), state))
