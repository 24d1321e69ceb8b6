"""Persists a replica's tombstone watermarks in its store, following the rules in :mod:`antientropy.core.tombstones`."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.config import RepairConfig
from antientropy.core import tombstones
from antientropy.core.tokens import (
    BUCKET_BITS,
    BUCKET_LEVEL,
    BUCKETS,
    TokenRange,
    bucket_of,
    clip_ranges,
    node_range,
    ranges_for_nodes,
    subtract,
)
from antientropy.errors import StaleReplicaError, StoreCorruptError
from antientropy.limits import RANGES_PER_REPAIR_MAX
from antientropy.stores.base import RowStore
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The metadata name of the verified ranges. Each lies within one bucket, and has no live rows below its version except
#: those that repair delivered after the check.
_VERIFIED_KEY: Final = "verified"
#: The maximum number of verified ranges (192 KiB), which is twice the number of ranges in the largest repair.
_VERIFIED_RANGES_MAX: Final = 2 * RANGES_PER_REPAIR_MAX


class WatermarkStore:
    """The write fence, the repaired watermark and the purge watermark of one row store.

    This class is thread-safe, and its methods may block. They raise :class:`~antientropy.StoreError` if the store
    cannot read or write its metadata, in which case the caller must not rely on the update.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._ledger = tombstones.RepairLedger()
        self._has_logged_unowned_rows = False
        self._stale_buckets: set[int] = set()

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

    def initialize(self, version: int) -> None:
        """Set the write fence of a new, empty store. A store that has rows or a fence is left unchanged.

        Args:
            version: The initial write fence. Writes that are still in flight must not be older than this.
        """
        with self._lock:
            if not self._store.row_count and not (fence := self.read().fence).any():
                self._write(tombstones.WRITE_FENCE_KEY, fence, tombstones.Watermarks.for_new_store(version).fence)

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
            # Repairs in progress relied on the old fence, so they must not be confirmed.
            self._ledger = tombstones.RepairLedger()
            self._clear_verified(np.ones(BUCKETS, np.bool_))
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
            return True

    def join(self, repair: int, ranges: Sequence[TokenRange], as_of: int) -> tombstones.Watermarks:
        """Raise the write fence of ``ranges`` and join a repair. Call this before reading the rows of the ranges.

        Args:
            repair: The ID under which the ranges will be confirmed.
            ranges: The ranges that the repair covers with all of their replicas.
            as_of: The version up to which the repair covers the ranges, or 0 if versions are not timestamps.

        Returns:
            The watermarks after the change.
        """
        with self._lock:
            before = self.read()
            if not (ranges and as_of):
                return before
            after = before.with_fence(as_of, np.any([tombstones.overlapping_buckets(part) for part in ranges], axis=0))
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
            self._ledger.join(repair, ranges, as_of)
            return after

    def confirm(
        self, repair: int, confirmations: Sequence[tombstones.Confirmation], local_ranges: Sequence[TokenRange]
    ) -> None:
        """Raise the repaired watermarks of ranges, if this replica joined their repair since its last restart.

        Args:
            repair: The ID of the repair.
            confirmations: The ranges that were repaired with all of their replicas.
            local_ranges: The token ranges that this node currently replicates.
        """
        with self._lock:
            accepted = self._ledger.confirm(repair, confirmations)
            if not accepted:
                return
            versions = self._ledger.repaired.by_bucket(local_ranges)
            versions[self._find_buckets_with_unowned_rows(versions, local_ranges)] = 0
            # Adopt purge watermarks only for fully repaired buckets. Replicas of a bucket's other tokens may not have
            # been repaired, and must not be rejected as stale because of this repair.
            is_covered = tombstones.bucket_versions([(entry.token_range, 1) for entry in accepted], local_ranges) > 0
            reported = tombstones.merge_versions(*(entry.purge_watermarks for entry in accepted))
            before = self.read()
            after = before.with_confirmed_repair(versions, np.where(is_covered, reported, np.uint64(0)))
            self._write_all(before, after)

    def get_purge_limits(self, local_ranges: Sequence[TokenRange]) -> tombstones.Versions:
        """Return the version of each bucket below which repairs have permitted purging. Shape (256,)."""
        with self._lock:
            return self._ledger.purgeable.by_bucket(local_ranges)

    def discard_purge_limits(self) -> None:
        """Forget the permissions to purge, because the store has no tombstone to which they apply.

        Otherwise the next delete would raise the purge watermarks, possibly days later. A replica that has joined and
        been partly filled in the meantime would then look stale.
        """
        with self._lock:
            self._ledger.purgeable.clear()

    def inherit(self, sponsors: Sequence[tombstones.Watermarks], buckets: tombstones.Buckets) -> None:
        """Give the empty, closed ``buckets`` the highest watermarks of the replicas that already hold them."""
        with self._lock:
            # Nothing that is known about an earlier tenure applies to the rows that will arrive now.
            self._clear_verified(buckets)
            before = self.read()
            self._write_all(before, before.with_inherited(sponsors, buckets))

    def admit(self, peer: tombstones.Watermarks, buckets: tombstones.Buckets, *, local: str, remote: str) -> None:
        """Check that this replica may exchange rows with another one, and durably adopt that replica's watermarks.

        Both sides call this under their lease on ``buckets`` and before the first row, each with the result of the
        other's :meth:`read`. A side whose check fails still sends its watermarks, so that the stale side learns of it.

        Args:
            peer: The watermarks of the other replica.
            buckets: The buckets whose rows will be exchanged.
            local: The endpoint of this replica.
            remote: The endpoint of the other replica.

        Raises:
            StaleReplicaError: One side is stale, and nothing was saved. If it is this one, :meth:`take_stale_buckets`
                returns the affected buckets.
        """
        with self._lock:
            before = self.read()
            is_stale = buckets & (before.repaired < peer.purge_watermarks)
            if is_stale.any():
                self._stale_buckets.update(np.flatnonzero(is_stale).tolist())
                raise StaleReplicaError(local, remote)
            if (buckets & (peer.repaired < before.purge_watermarks)).any():
                raise StaleReplicaError(remote, local)
            adopted = np.where(buckets, peer.purge_watermarks, np.uint64(0))
            self._write_all(before, before.with_purge(adopted))

    def adopt_purge(self, purge_watermarks: tombstones.Versions) -> None:
        """Remember the purges of a replica with which the whole store has just been found equal.

        A node that was filled by a partial repair must be able to reject a stale backup after its sources are gone.
        """
        with self._lock:
            before = self.read()
            columns = (before.fence, before.repaired, before.purge_watermarks)
            after = tombstones.Watermarks(*(tombstones.merge_versions(column, purge_watermarks) for column in columns))
            self._write_all(before, after)

    def find_stale_buckets(
        self, token_range: TokenRange, purge_watermarks: tombstones.Versions, *, is_trial: bool = False
    ) -> tombstones.Buckets:
        """Return a mask of the buckets in which rows of ``token_range`` may have been deleted and purged elsewhere.

        Rows are read only where the repaired watermark is below ``purge_watermarks``. Shape (256,). With ``is_trial``,
        the purge is only a peer's claim so far, and the result is not passed on to :meth:`take_stale_buckets`.
        """
        with self._lock:
            before = self.read()
            is_suspect = (before.repaired < purge_watermarks) & tombstones.overlapping_buckets(token_range)
            is_stale = np.zeros(BUCKETS, np.bool_)
            if not is_suspect.any():
                return is_stale
            fence = tombstones.merge_versions(before.fence, np.where(is_suspect, purge_watermarks, np.uint64(0)))
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, fence)
            verified = self._read_verified()
            unverified = [
                (gap, int(purge_watermarks[bucket]))
                for bucket in np.flatnonzero(is_suspect).tolist()
                for part in clip_ranges([node_range(BUCKET_LEVEL, bucket)], token_range)
                for gap in _subtract_verified(part, verified, int(purge_watermarks[bucket]))
            ]
            if not unverified:
                return is_stale
            reader = self._store.read()
            try:
                for rows in reader.digests([part for part, _ in unverified]):
                    is_stale |= tombstones.find_stale_buckets(rows, before.repaired, purge_watermarks)
                    if is_stale.any():
                        # The scan stops here, but the other suspect buckets have missed the same purge.
                        if not is_trial:
                            self._stale_buckets.update(np.flatnonzero(is_suspect).tolist())
                        return is_stale
            finally:
                reader.close()
            # The old rows that repair is about to deliver must not make this replica look stale, even if it restarts
            # before the range is confirmed. Entries that a repaired watermark has overtaken are no longer needed.
            added = np.array([(part.first, part.last, version) for part, version in unverified], np.uint64)
            needed = verified[verified[:, 2] > before.repaired[bucket_of(verified[:, 0])]]
            self._write_verified(np.concatenate([needed, added])[-_VERIFIED_RANGES_MAX:])
            return is_stale

    def take_stale_buckets(self) -> set[int]:
        """Return the buckets that have been found stale since the last call. This method does not block."""
        # The set must stay the same object, because a worker thread may be about to add to it.
        buckets = self._stale_buckets.copy()
        self._stale_buckets -= buckets
        return buckets

    def read_with_pending_purge(self, local_ranges: Sequence[TokenRange]) -> tombstones.Watermarks:
        """Return the watermarks as they will be once the purges that repairs have permitted have run."""
        watermarks = self.read()
        return watermarks.with_purge(self.get_purge_limits(local_ranges))

    def _read_verified(self) -> NDArray[np.uint64]:
        """Return the first token, last token and version of each verified range. Shape (n, 3)."""
        data = self._store.read_metadata(_VERIFIED_KEY) or b""
        # Without these entries, a replica can only be rejected, so ignoring a damaged list is safe.
        entries = np.frombuffer(b"" if len(data) % 24 else data, ">u8").astype(np.uint64).reshape(-1, 3)
        return entries[entries[:, 0] <= entries[:, 1]]

    def _write_verified(self, entries: NDArray[np.uint64]) -> None:
        self._store.write_metadata(_VERIFIED_KEY, entries.astype(">u8").tobytes())

    def _clear_verified(self, buckets: tombstones.Buckets) -> None:
        entries = self._read_verified()
        is_cleared = buckets[bucket_of(entries[:, 0])]
        if is_cleared.any():
            self._write_verified(entries[~is_cleared])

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
            if versions[tombstones.overlapping_buckets(gap)].any()
            for part in ranges_for_nodes(BUCKET_BITS, buckets, gap)
        ]
        if not gaps:
            return np.empty(0, np.int64)
        reader = self._store.read()
        try:
            parts = [np.unique(bucket_of(rows.tokens)) for rows in reader.digests(gaps)]
        finally:
            reader.close()
        if parts and not self._has_logged_unowned_rows:
            logger.warning(
                "the store has rows in ranges that this node no longer replicates, which prevents purging tombstones "
                "next to them; once the new replicas have been repaired, remove the rows with drop_range()"
            )
        self._has_logged_unowned_rows |= bool(parts)
        return np.concatenate([np.empty(0, np.int64), *parts])

    def _write_all(self, before: tombstones.Watermarks, after: tombstones.Watermarks) -> None:
        """Store the watermarks in an order that keeps purge watermark <= repaired watermark <= write fence."""
        self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
        self._write(tombstones.REPAIRED_WATERMARK_KEY, before.repaired, after.repaired)
        if not np.array_equal(before.purge_watermarks, after.purge_watermarks):
            self._store.purge(after.purge_watermarks, 0)

    def _write(self, name: str, before: NDArray[np.uint64], after: NDArray[np.uint64]) -> None:
        if not np.array_equal(before, after):
            self._store.write_metadata(name, tombstones.encode_versions(after))


def _subtract_verified(token_range: TokenRange, verified: NDArray[np.uint64], version: int) -> list[TokenRange]:
    """Return the parts of ``token_range`` that have not been verified up to ``version``."""
    firsts, lasts, versions = verified.T
    matching = verified[(firsts <= token_range.last) & (lasts >= token_range.first) & (versions >= version)]
    return list(subtract(token_range, sorted(TokenRange(first, last) for first, last, _ in matching.tolist())))


def check_not_stale(
    watermark_store: WatermarkStore,
    token_range: TokenRange,
    purge_watermarks: NDArray[np.uint64],
    local: str,
    config: RepairConfig,  # noqa: ARG001
) -> None:
    """Check that this replica cannot resurrect rows whose tombstones were purged on other replicas.

    Args:
        watermark_store: The watermarks of this replica.
        token_range: The range that is being repaired.
        purge_watermarks: The highest purge watermarks of all participants.
        local: This node's endpoint, for the error message.
        config: The repair configuration, which is used to format versions as times.

    Raises:
        StaleReplicaError: This replica is stale and may hold such rows.
    """
    stale_buckets = watermark_store.find_stale_buckets(token_range, purge_watermarks)
    if stale_buckets.any():
        raise StaleReplicaError(local, "another replica")


def initialize_watermarks(watermark_store: WatermarkStore, config: RepairConfig, now: float) -> None:
    """Set the initial watermarks of a new store, if versions are timestamps.

    Call this before the first row is written. A store that has rows but no watermarks counts as never repaired.

    Args:
        watermark_store: The watermarks of the store.
        config: The configuration of the repair service that uses the store.
        now: The current time in seconds since the epoch.
    """
    watermark_store.initialize(compute_repair_version(config, now))


def compute_repair_version(config: RepairConfig, started_at: float) -> int:
    """Return the cutoff version of a repair that starts at ``started_at``, or 0 if versions are not timestamps."""
    if config.version_at is None:
        return 0
    return tombstones.session_version(
        started_at,
        config.version_at,
        propagation_delay_seconds=config.propagation_delay_seconds,
    )
