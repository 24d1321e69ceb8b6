"""Persists a replica's tombstone watermarks in its store, following the rules in :mod:`antientropy.core.tombstones`."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from antientropy.config import RepairConfig, make_version_formatter
from antientropy.core import tombstones
from antientropy.core.tokens import (
    BUCKET_BITS,
    BUCKET_LEVEL,
    BUCKETS,
    TokenRange,
    bucket_of,
    ranges_for_nodes,
    subtract,
)
from antientropy.errors import StaleReplicaError, StoreCorruptError
from antientropy.limits import CLOCK_AHEAD_SECONDS_MAX
from antientropy.replica.indexed import ReplicaSnapshot
from antientropy.stores.base import RowStore


class WatermarkStore:
    """The write fence, the repaired watermark and the purge watermark of one row store.

    This class is thread-safe, and its methods may block. They raise :class:`~antientropy.StoreError` if the store
    cannot read or write its metadata, in which case the caller must not rely on the update.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._ledger = tombstones.SessionLedger()

    def read(self) -> tombstones.Watermarks:
        """Return the watermarks that are currently stored.

        Raises:
            StoreCorruptError: A stored watermark cannot be decoded.
        """
        try:
            return tombstones.Watermarks.decode(*map(self._store.read_metadata, tombstones.WATERMARK_KEYS))
        except ValueError as error:
            raise StoreCorruptError(
                f"a stored watermark is corrupt: {error}; move the store's files aside and run a repair to refill it"
            ) from error

    def initialize(self, version: int, version_max: int) -> None:
        """Set the initial watermarks of a new, empty store. A store that already has rows is left unchanged.

        Args:
            version: The initial write fence and repaired watermark. Writes still in flight must not be older than this.
            version_max: The highest version that a correct clock could have produced by now. Existing watermarks are
                replaced only if every repaired watermark exceeds this version.
        """
        with self._lock:
            if not version or self._store.row_count:
                return
            before, after = self.read(), tombstones.Watermarks.for_new_store(version)
            if before.fence.any() and not (before.repaired > version_max).all():
                return
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
            self._write(tombstones.REPAIRED_WATERMARK_KEY, before.repaired, after.repaired)

    def lower_future_fences(self, version_max: int) -> bool:
        """Lower the write fences that were set by a clock that ran ahead.

        Args:
            version_max: The highest version that a correct clock could have produced by now.

        Returns:
            True if any fence was lowered.
        """
        with self._lock:
            before = self.read()
            after = before.without_future_fence(version_max)
            if np.array_equal(before.fence, after.fence):
                return False
            # Sessions in progress relied on the old fence, so they must not be confirmed.
            self._ledger = tombstones.SessionLedger()
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
            return True

    def raise_fence(
        self, session: int, token_range: TokenRange, as_of: int, purge_watermarks: NDArray[np.uint64] | None = None
    ) -> None:
        """Raise the write fence of a range and join a session. Call this before reading the rows of the range.

        Args:
            session: The session ID.
            token_range: The token range of the session.
            as_of: The version up to which the session repairs the range. The fence is raised to this version.
            purge_watermarks: The peer's purge watermarks. The fence is also raised to these.
        """
        with self._lock:
            before = self.read()
            fence = before.with_fence(as_of, tombstones.overlapping_buckets(token_range)).fence
            self._write(
                tombstones.WRITE_FENCE_KEY,
                before.fence,
                fence if purge_watermarks is None else tombstones.merge_versions(fence, purge_watermarks),
            )
            self._ledger.record_participation(session, token_range, as_of)

    def record_failure(self, session: int) -> None:
        """Prevent ``session`` from being confirmed, because this replica failed to store rows that it received."""
        with self._lock:
            self._ledger.discard(session)

    def confirm(
        self, session: int, local_ranges: Sequence[TokenRange], purge_watermarks: NDArray[np.uint64] | None = None
    ) -> None:
        """Raise the repaired watermarks for a completed session, if this replica joined it since its last restart.

        Args:
            session: The session ID.
            local_ranges: The token ranges that this node currently replicates.
            purge_watermarks: The highest purge watermarks of all participants, or None to keep the local ones.
        """
        with self._lock:
            fully_repaired_buckets = self._ledger.covered_buckets(session, local_ranges)
            versions = self._ledger.confirm(session, local_ranges)
            if versions is None:
                return
            versions[self._find_buckets_with_unowned_rows(versions, local_ranges)] = 0
            before = self.read()
            # Adopt purge watermarks only for fully repaired buckets. Replicas of a bucket's other tokens may not have
            # been repaired, and must not be rejected as stale because of this session.
            adopted_watermarks = (
                before.purge_watermarks
                if purge_watermarks is None
                else np.where(fully_repaired_buckets, purge_watermarks, np.uint64(0))
            )
            after = before.with_confirmed_repair(versions, adopted_watermarks)
            self._write(tombstones.REPAIRED_WATERMARK_KEY, before.repaired, after.repaired)
            if not np.array_equal(before.purge_watermarks, after.purge_watermarks):
                self._store.purge(after.purge_watermarks, 0)

    def _find_buckets_with_unowned_rows(
        self, versions: NDArray[np.uint64], local_ranges: Sequence[TokenRange]
    ) -> NDArray[np.int64]:
        """Return the buckets with a nonzero entry in ``versions`` that still have rows outside ``local_ranges``.

        Those rows are not repaired, so they could resurrect deleted data if the node held their range again.
        """
        buckets = np.flatnonzero(versions)
        gaps = [
            part
            for gap in subtract(TokenRange.full(), sorted(local_ranges, key=lambda part: part.first))
            for part in ranges_for_nodes(BUCKET_BITS, buckets, gap)
        ]
        if not gaps:
            return np.empty(0, np.int64)
        reader = self._store.read()
        try:
            return np.concatenate([np.empty(0, np.int64), *(bucket_of(rows.tokens) for rows in reader.digests(gaps))])
        finally:
            reader.close()

    def read_repaired_version(self, token_range: TokenRange) -> int:
        """Return the lowest repaired watermark of the buckets that overlap ``token_range``."""
        return int(self.read().repaired[tombstones.overlapping_buckets(token_range)].min())

    def _write(self, name: str, before: NDArray[np.uint64], after: NDArray[np.uint64]) -> None:
        if not np.array_equal(before, after):
            self._store.write_metadata(name, tombstones.encode_versions(after))


def check_not_stale(
    watermark_store: WatermarkStore,
    snapshot: ReplicaSnapshot,
    purge_watermarks: NDArray[np.uint64],
    local: str,
    config: RepairConfig,
) -> None:
    """Check that this replica cannot resurrect rows whose tombstones were purged on other replicas.

    Args:
        watermark_store: The watermarks of this replica.
        snapshot: This replica's snapshot of the range that is being repaired.
        purge_watermarks: The highest purge watermarks of all participants.
        local: This node's endpoint, for the error message.
        config: The repair configuration, which is used to format versions as times.

    Raises:
        StaleReplicaError: This replica is stale and may hold such rows.
    """
    repaired = watermark_store.read().repaired
    level = snapshot.tree.levels[min(BUCKET_LEVEL, snapshot.tree.depth)]
    is_empty = np.repeat(level.counts == 0, BUCKETS // len(level.counts))
    stale_buckets = tombstones.find_stale_buckets(
        repaired, is_empty, purge_watermarks
    ) & tombstones.overlapping_buckets(snapshot.token_range)
    if stale_buckets.any():
        raise StaleReplicaError(
            tombstones.describe_stale_replica(
                local, stale_buckets, repaired, purge_watermarks, make_version_formatter(config.version_time)
            )
        )


def initialize_watermarks(watermark_store: WatermarkStore, config: RepairConfig, now: float) -> None:
    """Set the initial watermarks of a new store, if versions are timestamps.

    Call this before the first row is written. A store that has rows but no watermarks counts as never repaired.

    Args:
        watermark_store: The watermarks of the store.
        config: The configuration of the repair service that uses the store.
        now: The current time in seconds since the epoch.
    """
    if config.version_at is None:
        return
    watermark_store.initialize(compute_repair_version(config, now), config.version_at(now + CLOCK_AHEAD_SECONDS_MAX))


def compute_repair_version(config: RepairConfig, started_at: float) -> int:
    """Return the cutoff version of a repair that starts at ``started_at``, or 0 if versions are not timestamps."""
    if config.version_at is None:
        return 0
    return tombstones.session_version(
        started_at,
        config.version_at,
        propagation_delay_seconds=config.propagation_delay_seconds,
        step_seconds=config.vouch_step_seconds,
    )
