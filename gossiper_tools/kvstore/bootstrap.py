"""Bootstrap: a node fetches the rows from its peers before it serves reads.

A replica can lose rows that it has acknowledged, for example when its disk is replaced or an old backup is restored. If
such a replica were the only one that a read quorum shares with a write quorum, the read would miss the write. A node
with an empty disk cannot tell whether it is new or has lost everything, so one rule covers both: **a replica rejects
reads unless its store proves that it is complete.** It accepts writes throughout.

The proof is a checkpoint in the store's metadata: the host ID that owns the rows, and the time up to which they are
complete. It is written at every start, at every clean shutdown, and once a minute. A store is not complete if:

* it has no checkpoint, or that of another host ID;
* the checkpoint has no owner, because the node left the cluster or was stopped while it was waiting for rows;
* the identity file or the cluster remembers a later time, or the commit marker a later transaction. Either shows that
  the rows come from a backup;
* the list of replicas shows that the node was retired since it last fetched the rows. The list is part of the
  checkpoint, so that both are written atomically (see ``replica_list``).

A store becomes complete through a repair with enough complete peers, or with every node that any of them knows. The
second case includes the founding of a cluster by a majority of empty nodes. There is no timeout, because a node that is
down may hold the only copy of a row. An operator can remove that node.

Two events leave complete replicas with writes that are not on a majority: the removal of nodes, and the merging of
clusters that were founded separately. The checkpoint therefore also holds the *peak total*, which is the highest number
of replicas so far, and the *origin*, which identifies the founding. Both are published. While they show such an event,
coordinators read from more replicas (see ``Placement.overlap``), and each node runs a repair and then resets its own.
The total never drops below the replication factor, so the checkpoint also holds a digest of the retired nodes, and any
change of that digest causes such a repair too.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from antientropy.core.tombstones import PURGE_WATERMARK_KEY, decode_versions, merge_versions
from antientropy.errors import AntiEntropyError, StoreError
from antientropy.repair.models import RepairState
from antientropy.repair.service import RepairService
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX
from gossiper_tools.kvstore.commit_marker import CommitMarker
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.errors import BootstrappingError, KvStoreError, StartError
from gossiper_tools.kvstore.limits import (
    BOOTSTRAP_RETRY_SECONDS_MAX,
    FOUNDING_WAIT_SECONDS,
    ORIGIN_LENGTH_MAX,
    REASON_LENGTH_MAX,
)
from gossiper_tools.kvstore.membership import AWAITING_ROWS_KEY, COPIED_RETIREMENTS_KEY, ORIGIN_KEY, PEAK_TOTAL_KEY
from gossiper_tools.kvstore.replica_list import ReplicaEntry, ReplicaList, Seat
from gossiper_tools.kvstore.versions import version_at
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)

#: The row store of a node. Tests may use an in-memory store.
NodeStore = LmdbRowStore | MemoryRowStore
#: The key of the checkpoint in the store's metadata.
CHECKPOINT_KEY: Final = "kvstore.bootstrap"
#: The owner that the checkpoint records while the node is waiting for rows.
NO_OWNER: Final = "awaited"
_INITIAL_BACKOFF_SECONDS: Final = 0.1
#: The interval at which a complete replica checks the placement for removals and merges.
_POLL_SECONDS: Final = 1.0
_MISSING_ROWS_REASON: Final = "this node is missing rows and is fetching them from its peers"
_STALE_REPLICA: Final = re.compile(r"(\S+) is stale and may resurrect")
#: The longest absence after which a node may rejoin with its rows. Repair never purges a tombstone younger than this.
_OFFLINE_SECONDS_MAX: Final = 3_600.0


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """The state of a replica, as it reports it itself. Gossip may be out of date."""

    generation: int
    is_complete: bool
    is_empty: bool
    origin: str
    members: frozenset[str]
    """The endpoints of all nodes that may hold rows, as far as the replica knows."""
    purge_watermarks: bytes = b""
    """The encoded purge watermarks, or nothing if the replica has never purged."""


DescribePeer = Callable[[str], Awaitable[ReplicaStatus]]


def is_valid_origin(text: str) -> bool:
    """Return True if ``text`` can be stored in a checkpoint and published as an origin."""
    return len(text) <= ORIGIN_LENGTH_MAX and re.fullmatch(r"[!-~]+", text) is not None


def is_sync_sufficient(placement: Placement, local_endpoint: str, statuses: Mapping[str, ReplicaStatus]) -> bool:
    """Return True if the nodes in ``statuses``, which include the local one, together hold every acknowledged write."""
    members = placement.members.union(*(status.members for status in statuses.values()))
    complete = [status for status in statuses.values() if status.is_complete]
    placement = replace(
        placement,
        replication_factor=max(placement.replication_factor, len(members)),
        unknown_endpoints=members.difference(placement.endpoints),
        is_split=placement.is_split or len({status.origin for status in complete}) > 1,
    )
    majority, total = placement.majority
    required = max(majority, placement.overlap)
    if len(complete) >= (required if statuses[local_endpoint].is_complete else min(required, total - 1)):
        return True
    # Nodes that have lost data may have lost their peers too, so they need a complete one to vouch for the list.
    # Retirements that explain the missing nodes serve the same purpose.
    is_list_reliable = (
        bool(complete)
        or all(status.is_empty for status in statuses.values())
        or len(statuses) + placement.retired_count >= total
    )
    return members <= statuses.keys() and len(statuses) >= (majority if is_list_reliable else total)


class Bootstrap:
    """Tracks whether a node's rows are complete, and fetches the missing ones. Each start creates a new instance.

    Args:
        store: The node's row store.
        wall_clock: Returns the current time in seconds since the epoch.
        marker_path: The file of the commit marker, or None to keep none.
    """

    def __init__(
        self, store: NodeStore, wall_clock: Callable[[], float] = time.time, marker_path: Path | None = None
    ) -> None:
        self._store = store
        self._wall_clock = wall_clock
        self._marker = None if marker_path is None else CommitMarker(marker_path)
        checkpoint, _, replicas = (store.read_metadata(CHECKPOINT_KEY) or b"").decode().partition("\n")
        seat, *entries = json.loads(replicas or "[[]]")
        self._seat = Seat(*seat)
        self.replicas = self._saved_replicas = ReplicaList().merge(ReplicaEntry(*entry) for entry in entries)
        """The list of replicas. Change it with :meth:`merge_replicas`."""
        self._local_run = Seat()
        """The host ID, first generation and endpoint of this run, once they are known."""
        self._save_lock = asyncio.Lock()
        fields = [*checkpoint.split(" "), "", "", "", ""][:5]
        self._owner, complete_until, peak_total, self._origin, self._copied_retirements = fields
        self._peak_total = int(peak_total or 0)
        self.reason = _MISSING_ROWS_REASON if self._owner in {"", NO_OWNER} else ""
        """The reason why this replica rejects reads, or an empty string if it serves them."""
        self.complete_until = int(complete_until or 0)
        """The time of the last checkpoint in seconds since the epoch. It is never less than the gossip generation."""
        self.generation = 0
        """The gossip generation that the checkpoint covers."""
        self.changed = asyncio.Event()
        """An event that is set when ``gossip_values`` changes."""
        self._is_new_node = False
        self._absent_members: frozenset[str] = frozenset()
        """The nodes that this one or a peer knows, and that did not reply in the last attempt to fetch rows."""
        self._has_left = False
        self._checkpoint_lock = threading.Lock()
        self._initialized = asyncio.Event()
        self._completed = asyncio.Event()
        self._log_limiter = LogLimiter()

    @property
    def gossip_values(self) -> Mapping[str, str | None]:
        """The values that coordinators need in order to choose replicas. None deletes a value."""
        return {
            AWAITING_ROWS_KEY: "true" if self.reason else None,
            PEAK_TOTAL_KEY: str(self._peak_total),
            COPIED_RETIREMENTS_KEY: self._copied_retirements or None,
            ORIGIN_KEY: None if self.reason else self._origin or None,
        }

    def describe(self, members: frozenset[str]) -> ReplicaStatus:
        """Return the status of this replica, which knows the nodes in ``members``."""
        is_empty, purge_watermarks = not self._store.row_count, self._store.read_metadata(PURGE_WATERMARK_KEY) or b""
        return ReplicaStatus(self.generation, not self.reason, is_empty, self._origin, members, purge_watermarks)

    # --- The list of replicas ---

    def merge_replicas(self, updates: Iterable[ReplicaEntry]) -> ReplicaList:
        """Merge ``updates`` into the list of replicas, and return it. Stop serving reads if they retire this node."""
        host_id = self._local_run.host_id
        if not host_id:
            return self.replicas
        # A generation far in the future would retire or pin a host ID for good. Gossip rejects it too.
        generation_max = max(self._wall_clock(), self.complete_until) + 2 * GENERATION_AHEAD_SECONDS_MAX
        replicas = self.replicas.merge(
            entry for entry in updates if max(entry.generation, entry.retired_generation) <= generation_max
        )
        if replicas is not self.replicas:
            if replicas.get(host_id).retired_generation > self.replicas.get(host_id).retired_generation:
                # This precedes the assignment below, so that no checkpoint has the new list and an owner.
                self.reason = self.reason or _MISSING_ROWS_REASON
                self._seat = self._local_run
            self.replicas = replicas.take_endpoint(self._seat, self._local_run)
            self.changed.set()
        return self.replicas

    async def save_replicas(self) -> None:
        """Write the list of replicas if it has changed. If the disk fails, the next checkpoint tries again."""
        if self._saved_replicas is not self.replicas:
            async with self._save_lock:
                if self._saved_replicas is not (replicas := self.replicas):
                    await self._save_change()
                    self._saved_replicas = replicas

    # --- Checkpoints ---

    async def initialize(
        self,
        *,
        host_id: str,
        generation: int,
        last_known: int,
        is_outdated: bool = False,
        is_sole_replica: bool = False,
        endpoint: str = "",
        has_run_before: bool = False,
        replaces: Iterable[tuple[str, int]] = (),
    ) -> None:
        """Determine whether rows are missing, and write the first checkpoint.

        Args:
            host_id: The host ID of this node.
            generation: The gossip generation of this start.
            last_known: The latest checkpoint time or generation recorded outside the store, or 0 if there is none.
            is_outdated: Whether this node is replacing another one, or is rejoining the cluster.
            is_sole_replica: Whether the cluster consists of this node, so that there is nothing to fetch.
            endpoint: The endpoint of this node.
            has_run_before: Whether the host ID is not new. Such a node does not replace the last one at its endpoint.
            replaces: The host ID and generation of each node that this one has displaced in gossip. They are retired
                only if this node is not a replica yet. A replica that moves to their address does not replace them.

        Raises:
            StoreError: The checkpoint cannot be written.
        """
        self._is_new_node = not self._owner and not last_known
        is_missing_rows = is_outdated or self._owner != host_id or self.complete_until < last_known
        self.reason = _MISSING_ROWS_REASON if is_missing_rows and not is_sole_replica else ""
        self._owner = host_id
        self._local_run = Seat(host_id, generation, endpoint)
        updates = [ReplicaEntry(*self._local_run)]
        if self._seat.host_id != host_id or not self.replicas.get(host_id).is_active:
            self._seat = Seat(host_id, generation, "" if has_run_before else endpoint)
            # The earlier runs of this host ID are retired too, in case their directory is used again.
            retired = {**dict(replaces), host_id: generation - 1}
            updates += [ReplicaEntry(name, retired_generation=last) for name, last in retired.items()]
        self.replicas = self.replicas.merge(updates).take_endpoint(self._seat, self._local_run)
        self._origin = self._origin or f"{generation}-{host_id}"
        self.complete_until = max(self.complete_until, last_known)
        await self.write_checkpoint(generation)
        self._initialized.set()

    def check_rejoin(self) -> None:
        """Check that the node can safely rejoin the cluster with its existing rows.

        Peers purge tombstones without waiting for a node that has left, so this node could resurrect rows that were
        deleted in its absence. This check only rejects the obvious case early. A node that was running but cut off
        passes it, and then serves no reads until a repair has compared its last repair with the purges of its peers.

        Raises:
            StartError: The node has been offline for longer than the minimum lifetime of a tombstone.
        """
        offline_seconds = self._wall_clock() - self.complete_until
        if self._store.row_count and offline_seconds > _OFFLINE_SECONDS_MAX:
            raise StartError(
                f"cannot rejoin: this node was last alive {offline_seconds / 3_600:.1f} hours ago and could resurrect "
                "rows that were deleted since then. If it left the cluster, move its 'rows' directory away and start "
                "it again, and it will fetch the rows from its peers. Otherwise, start it without rejoin"
            )

    async def check_store(self) -> None:
        """Check whether the store is a backup, and that it is writable. Call this before anything else writes to it.

        A full disk must abort the start before gossip allocates a generation. Otherwise the next start would mistake
        that generation for a run that acknowledged writes.

        Raises:
            StoreError: The checkpoint or the commit marker cannot be written.
        """
        await asyncio.to_thread(self._check_store)

    def _check_store(self) -> None:
        if self._owner:
            if self._marker is not None and self._marker.is_ahead_of(self._transaction_id):
                self._owner, self.reason = NO_OWNER, _MISSING_ROWS_REASON
            self._store_checkpoint(self._owner, self.complete_until, self.replicas)
        if self._marker is not None:
            self._marker.reset(self._transaction_id)
        self._store.set_commit_hook(self._record_commit)

    def _record_commit(self) -> None:
        if self._marker is not None:
            self._marker.advance(self._transaction_id)

    @property
    def _transaction_id(self) -> int:
        return getattr(self._store, "transaction_id", 0)  # A store in memory has no backups.

    async def write_checkpoint(self, generation: int = 0) -> None:
        """Write a checkpoint for the current time. It has no owner if rows are missing or the node has left.

        Args:
            generation: The current gossip generation, which changes when gossip is disabled and enabled again.

        Raises:
            StoreError: The checkpoint cannot be written. The caller must not publish a later time.
        """
        await asyncio.to_thread(self._write_checkpoint, generation)

    def _write_checkpoint(self, generation: int) -> None:
        with self._checkpoint_lock:
            # The time always increases, even if the clock has been set back.
            complete_until = max(self.complete_until + 1, generation, int(self._wall_clock()))
            replicas = self.replicas  # This is read first: see merge_replicas.
            owner = NO_OWNER if self.reason or self._has_left else self._owner
            self._store_checkpoint(owner, complete_until, replicas)
            self.generation, self.complete_until = max(self.generation, generation), complete_until

    def _store_checkpoint(self, owner: str, complete_until: int, replicas: ReplicaList) -> None:
        entries = json.dumps([self._seat, *replicas.entries.values()], separators=(",", ":"))
        checkpoint = f"{owner} {complete_until} {self._peak_total} {self._origin} {self._copied_retirements}\n{entries}"
        self._store.write_metadata(CHECKPOINT_KEY, checkpoint.encode())

    async def wait_initialized(self) -> None:
        """Wait until :meth:`initialize` has finished. An earlier write could hide the fact that rows are missing."""
        if not self._initialized.is_set():
            await self._initialized.wait()

    async def check_readable(self) -> None:
        """Check that this replica may serve reads.

        Raises:
            BootstrappingError: Some rows have not been fetched yet.
        """
        await self.wait_initialized()
        if self.reason and self._is_new_node:
            with suppress(TimeoutError):
                async with asyncio.timeout(FOUNDING_WAIT_SECONDS):
                    await self._completed.wait()
        if self.reason:
            raise BootstrappingError(self.reason)

    async def record_departure(self) -> None:
        """Record that this node has left the cluster and will therefore miss all subsequent writes."""
        self._has_left = True
        with suppress(StoreError):
            await self.write_checkpoint()

    # --- Fetching missing rows ---

    async def run(
        self,
        repair_service: RepairService,
        get_placement: Callable[[], Placement],
        local_endpoint: str,
        describe_peer: DescribePeer,
    ) -> None:
        """Fetch the missing rows, and copy rows again after each removal or merge, until the task is canceled.

        Args:
            repair_service: The repair service of this node.
            get_placement: Returns the current placement.
            local_endpoint: The endpoint of this node.
            describe_peer: Fetches the status of the replica at an endpoint.
        """
        now = asyncio.get_running_loop().time
        last_placement, retry_at, backoff_seconds = None, 0.0, _INITIAL_BACKOFF_SECONDS
        while True:
            placement = get_placement()
            total = placement.majority[1]
            if total > self._peak_total:
                self._peak_total = total
                await self._save_change()
            if placement != last_placement:
                last_placement, retry_at, backoff_seconds = placement, 0.0, _INITIAL_BACKOFF_SECONDS
                self.reason = self.reason and _MISSING_ROWS_REASON  # The reported blocker may be gone.
            has_lost_replicas = total < self._peak_total or self._copied_retirements != self.replicas.retirement_digest
            if not self.replicas.get(self._local_run.host_id).is_active:
                self._report_blocker("it was removed or replaced; stop it, or restart it with --rejoin")
            elif (self.reason or has_lost_replicas or placement.is_split) and now() >= retry_at:
                placement = replace(placement, peak_total=max(placement.peak_total, self._peak_total))
                statuses = await self._sync(repair_service, placement, local_endpoint, describe_peer)
                if get_placement().list_digest != placement.list_digest:
                    continue  # The attempt counted the wrong replicas, or this node was retired during it.
                is_sufficient = is_sync_sufficient(placement, local_endpoint, statuses)
                if is_sufficient and await self._adopt_purges(repair_service, statuses.values()):
                    if get_placement().list_digest != placement.list_digest:
                        continue
                    await self._finish_sync(total, list(statuses.values()))
                elif backoff_seconds >= BOOTSTRAP_RETRY_SECONDS_MAX / 3 and self._absent_members:
                    self._report_blocker(
                        f"waiting for {', '.join(sorted(self._absent_members))}, which may hold the "
                        "only copy of some; start it, or run `nodetool removenode`"
                    )
                elif backoff_seconds >= BOOTSTRAP_RETRY_SECONDS_MAX / 3 and len(placement.members) < total:
                    self._report_blocker(
                        f"only {len(placement.members)} nodes are known, and replication_factor is {total}; "
                        "start the others, or lower the setting"
                    )
                retry_at = now() + backoff_seconds
                backoff_seconds = min(2 * backoff_seconds, BOOTSTRAP_RETRY_SECONDS_MAX)
            await asyncio.sleep(_INITIAL_BACKOFF_SECONDS if self.reason else _POLL_SECONDS)

    async def _sync(
        self, repair_service: RepairService, placement: Placement, local_endpoint: str, describe_peer: DescribePeer
    ) -> dict[str, ReplicaStatus]:
        """Exchange rows with the live peers. Return the earlier status of each node that is now in sync."""
        local, digest = {local_endpoint: self.describe(placement.members)}, self.replicas.digest
        peers = frozenset(placement.endpoints) - {local_endpoint}
        before = await _describe_peers(peers & placement.alive, local_endpoint, describe_peer)
        members = placement.members.union(*(status.members for status in before.values()))
        self._absent_members = members.difference(local, before)
        if all(status.is_empty for status in (local | before).values()):
            return local | before
        if (
            self.replicas.digest != digest
            or not before
            or not is_sync_sufficient(placement, local_endpoint, local | before)
        ):
            return local
        synced_peers = await self._repair_with_peers(repair_service, peers)
        # A peer that has restarted in the meantime may have taken part with other rows than it had described.
        after = await _describe_peers(synced_peers & before.keys(), local_endpoint, describe_peer)
        return local | {peer: before[peer] for peer in after if after[peer].generation == before[peer].generation}

    async def _adopt_purges(self, repair_service: RepairService, statuses: Iterable[ReplicaStatus]) -> bool:
        """Return True once the purge watermarks of the sources have been saved.

        Otherwise nobody could recognize a stale backup once every node that saw a purge has been refilled.
        """
        encoded = [status.purge_watermarks for status in statuses if status.is_complete and status.purge_watermarks]
        if not (self.reason and encoded):
            return True
        try:
            watermarks = merge_versions(*map(decode_versions, encoded))
            if int(watermarks.max()) > version_at(self._wall_clock()):  # It would block current writes.
                self._report_blocker("a peer reports a purge in the future; check the clocks")
                return False
            await asyncio.to_thread(repair_service.peer_service.watermarks[KEYSPACE].adopt_purge, watermarks)
        except (StoreError, ValueError) as error:
            self._report_blocker(f"cannot save the purge watermarks of its peers: {error}")
            return False
        return True

    async def _finish_sync(self, total: int, statuses: list[ReplicaStatus]) -> None:
        if self.reason:
            _log.info("startup repair finished; the store has %d rows", self._store.row_count)
        sources = [status for status in statuses if status.is_complete] or statuses
        self.reason, self._peak_total, self._origin = "", total, min(status.origin for status in sources)
        self._copied_retirements = self.replicas.retirement_digest
        self._completed.set()
        await self._save_change()

    async def _save_change(self) -> None:
        self.changed.set()
        try:
            await self.write_checkpoint()
        except StoreError as error:
            _log.warning("cannot write the checkpoint, so the next start may fetch the rows again: %s", error)

    async def _repair_with_peers(self, repair_service: RepairService, peers: frozenset[str]) -> frozenset[str]:
        """Run a repair of the whole keyspace, and return the peers that are now in sync with this node."""
        last_update = None
        try:
            async with aclosing(repair_service.repair(KEYSPACE)) as updates:
                async for update in updates:
                    last_update = update
        except AntiEntropyError as error:
            self._report_blocker(f"the repair failed: {error}")
            return frozenset()
        if last_update is None or last_update.state not in (RepairState.COMPLETED, RepairState.PARTIAL):
            self._report_blocker(f"the repair failed: {'no result' if last_update is None else last_update.message}")
            return frozenset()
        if last_update.skipped:
            self._report_blocker("; ".join(f"{endpoint} {reason}" for endpoint, reason in last_update.skipped.items()))
        return frozenset() if last_update.skipped.keys() - peers else peers - last_update.skipped.keys()

    def _report_blocker(self, reason: str) -> None:
        """Log why the bootstrap is blocked, and include ``reason`` in the node's health status for operators."""
        if self.reason:
            self._log_limiter.log(_log, logging.WARNING, reason, "this node is missing rows: %s", reason)
            if match := _STALE_REPLICA.search(reason):  # The advice of the repair is too long for a health status.
                reason = (
                    f"{match[1]} is stale and may resurrect deleted rows; if another node is complete, stop the stale "
                    "one, move its rows/ away and start it again"
                )
            self.reason = f"this node is missing rows: {reason}"[:REASON_LENGTH_MAX]


async def _describe_peers(
    peers: Iterable[str], local_endpoint: str, describe_peer: DescribePeer
) -> dict[str, ReplicaStatus]:
    """Return the status of each peer that replies and knows this node. The others do not send it their writes yet."""
    statuses: dict[str, ReplicaStatus] = {}

    async def describe(peer: str) -> None:
        with suppress(KvStoreError):
            status = await describe_peer(peer)
            if local_endpoint in status.members:
                statuses[peer] = status

    await asyncio.gather(*map(describe, sorted(peers)))
    return statuses
