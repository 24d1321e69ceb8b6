"""Bootstrap: a node that has lost rows fetches them from its peers before it serves reads.

A replica can lose rows that it has acknowledged, for example when its disk is replaced or an old backup is restored. A
new node that replaces a dead one lacks those rows too. If such a replica were the only one that a read quorum shares
with a write quorum, the read would miss the write. The replica therefore rejects reads until a repair has restored
every acknowledged row. It accepts writes throughout.

A node detects missing rows as follows:

* The store's metadata contains a checkpoint: the host ID that owns the rows, and the time up to which they are
  complete. The checkpoint is written at every start, at every clean shutdown, and once a minute.
* Once the checkpoint is on disk, its time is published through gossip. If the cluster remembers a later time than the
  one in the store, the rows come from an old backup.
* While the node is waiting for rows, the checkpoint has no owner, so the bootstrap resumes after a restart.

A newly added node has not acknowledged any writes, so it serves reads immediately. It still fetches its peers' rows.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Final

from antientropy.errors import AntiEntropyError, StoreError
from antientropy.models import RepairState
from antientropy.service import RepairService
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.errors import BootstrappingError, StartError
from gossiper_tools.kvstore.limits import BOOTSTRAP_RETRY_SECONDS_MAX, BOOTSTRAP_TIMEOUT_SECONDS, REASON_LENGTH_MAX
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)

#: The row store of a node. Tests may use an in-memory store.
NodeStore = LmdbRowStore | MemoryRowStore
#: The key of the checkpoint in the store's metadata.
CHECKPOINT_KEY: Final = "kvstore.bootstrap"
#: The owner that the checkpoint records while the node is waiting for rows.
NO_OWNER: Final = "awaited"
_INITIAL_BACKOFF_SECONDS: Final = 0.2
#: The longest absence after which a node may rejoin with its rows. Repair never purges a tombstone younger than this.
_OFFLINE_SECONDS_MAX: Final = 3_600.0


class Bootstrap:
    """Tracks whether a node's rows are complete, and fetches the missing ones. Each start creates a new instance.

    Args:
        store: The node's row store.
        wall_clock: Returns the current time in seconds since the epoch.
    """

    def __init__(self, store: NodeStore, wall_clock: Callable[[], float] = time.time) -> None:
        self._store = store
        self._wall_clock = wall_clock
        self.reason = ""
        """The reason why this replica rejects reads, or an empty string if it serves them."""
        self.complete_until = 0
        """The time of the last checkpoint in seconds since the epoch. It is never less than the gossip generation."""
        self.generation = 0
        """The gossip generation that the checkpoint covers."""
        self._host_id = ""
        self._is_new_node = False
        self._has_left = False
        self._checkpoint_lock = threading.Lock()
        self._initialized = asyncio.Event()
        self._log_limiter = LogLimiter()

    # --- Checkpoints ---

    async def initialize(self, *, host_id: str, generation: int, last_known: int, is_replacement: bool = False) -> None:
        """Determine whether rows are missing, and write the first checkpoint.

        Args:
            host_id: The host ID of this node.
            generation: The gossip generation of this start.
            last_known: The latest checkpoint time or generation recorded outside the store, or 0 if there is none.
            is_replacement: Whether this node is replacing another one.

        Raises:
            StoreError: The checkpoint cannot be written.
        """
        self._host_id = host_id
        owner, complete_until = self._read_checkpoint()
        if owner:
            is_missing_rows = owner != host_id or complete_until < last_known
        else:
            is_missing_rows = last_known > 0
            self._is_new_node = not is_missing_rows
        self.complete_until = max(complete_until, last_known)
        if is_missing_rows or is_replacement:
            self.reason = "this node is missing rows and is fetching them from its peers"
        await self.write_checkpoint(generation)
        self._initialized.set()

    def _read_checkpoint(self) -> tuple[str, int]:
        """Return the checkpoint's owner and time, or ``("", 0)`` if no node has used this store."""
        owner, _, complete_until = (self._store.read_metadata(CHECKPOINT_KEY) or b"").decode().partition(" ")
        return owner, int(complete_until or 0)

    def check_rejoin(self) -> None:
        """Check that the node can safely rejoin the cluster with its existing rows.

        Peers purge tombstones without waiting for a node that has left, so this node could resurrect rows that were
        deleted in its absence.

        Raises:
            StartError: The node has been offline for longer than the minimum lifetime of a tombstone.
        """
        offline_seconds = self._wall_clock() - self._read_checkpoint()[1]
        if self._store.row_count and offline_seconds > _OFFLINE_SECONDS_MAX:
            raise StartError(
                f"cannot rejoin: this node was last alive {offline_seconds / 3_600:.1f} hours ago and could resurrect "
                "rows that were deleted since then. If it left the cluster, move its 'rows' directory away and start "
                "it again, and it will fetch the rows from its peers. Otherwise, start it without rejoin"
            )

    async def check_writable(self) -> None:
        """Check that the store is writable by rewriting the checkpoint unchanged.

        A full disk must abort the start before gossip allocates a generation. Otherwise the next start would mistake
        that generation for a run that acknowledged writes.
        """
        checkpoint = self._store.read_metadata(CHECKPOINT_KEY)
        if checkpoint is not None:
            await asyncio.to_thread(self._store.write_metadata, CHECKPOINT_KEY, checkpoint)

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
            owner = NO_OWNER if self.reason or self._has_left else self._host_id
            self._store.write_metadata(CHECKPOINT_KEY, f"{owner} {complete_until}".encode())
            self.generation, self.complete_until = max(self.generation, generation), complete_until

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
        *,
        fill_new_node: bool = True,
    ) -> None:
        """Fetch the missing rows from peers, and return when they have arrived.

        The rows are complete after a repair with a set of complete replicas that intersects every majority. A node
        that is down may hold the only copy of a row, so this waits up to ``BOOTSTRAP_TIMEOUT_SECONDS`` for it.

        Args:
            repair_service: The repair service of this node.
            get_placement: Returns the current placement.
            local_endpoint: The endpoint of this node.
            fill_new_node: Whether to fetch rows for a newly added node too, although it has not lost any.
        """
        if not self.reason and not (self._is_new_node and fill_new_node):
            return
        waited_seconds, backoff_seconds = 0.0, _INITIAL_BACKOFF_SECONDS
        highest_peer_count = 0
        """The highest peer count so far. A peer that is removed later still counts as discovered."""
        while True:
            placement = get_placement()
            peers = frozenset(placement.endpoints) - {local_endpoint}
            highest_peer_count = max(highest_peer_count, len(peers))
            required, total = placement.majority
            synced_peers = (
                await self._repair_with_peers(repair_service, peers) if peers & placement.alive else frozenset()
            )
            complete_peers = synced_peers - get_placement().awaiting_rows
            is_synced_with_all = bool(synced_peers) and synced_peers >= peers and highest_peer_count >= total - 1
            if total == 1 or len(complete_peers) >= min(required, total - 1) or is_synced_with_all:
                _log.info("startup repair finished; the store has %d rows", self._store.row_count)
                break
            if waited_seconds >= BOOTSTRAP_TIMEOUT_SECONDS and (synced_peers or not self.reason):
                if self.reason:
                    missing_peers = (
                        ", ".join(sorted(peers - complete_peers)) or "nodes that have not been discovered yet"
                    )
                    _log.warning(
                        "bootstrap timed out; serving reads, but %s may hold the only copy of some rows", missing_peers
                    )
                break
            if not peers & placement.alive - synced_peers and waited_seconds >= BOOTSTRAP_RETRY_SECONDS_MAX / 3:
                self._report_blocker(f"waiting for {', '.join(sorted(peers - complete_peers)) or 'the other nodes'}")
            await asyncio.sleep(backoff_seconds)
            waited_seconds += backoff_seconds
            backoff_seconds = min(2 * backoff_seconds, BOOTSTRAP_RETRY_SECONDS_MAX)
        self.reason = ""
        try:
            await self.write_checkpoint()
        except StoreError as error:
            _log.warning("cannot write the checkpoint, so the next start will fetch the rows again: %s", error)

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
            self.reason = f"this node is missing rows: {reason}"[:REASON_LENGTH_MAX]
            self._log_limiter.log(_log, logging.WARNING, reason, "%s", self.reason)
