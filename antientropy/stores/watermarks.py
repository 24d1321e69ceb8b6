"""Persists a replica's tombstone watermarks in its store, following the rules in :mod:`antientropy.core.tombstones`."""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing

import numpy as np

from antientropy.config import RepairConfig
from antientropy.core import tombstones
from antientropy.core.tokens import PARTITION_RANGES, PartitionMask, TokenRange, overlapping_partitions
from antientropy.core.tombstones import Versions, Watermarks
from antientropy.errors import PeerMessageError, StaleReplicaError, StoreCorruptError
from antientropy.stores.base import RowStore


class WatermarkStore:
    """The write fence, the repaired watermark and the purge watermark of one row store.

    This class is thread-safe, and its methods may block. They raise :class:`~antientropy.StoreError` if the store
    cannot read or write its metadata, in which case the caller must not rely on the update.
    """

    def __init__(self, store: RowStore, clock: Callable[[], float] = time.time) -> None:
        self._store = store
        self._clock = clock
        self._lock = threading.RLock()
        self.is_initialized = False
        """True once :meth:`initialize` has run."""
        self.is_purge_held: Callable[[], bool] = lambda: False
        """Returns True while repairs must not start a purge. It is called in any thread."""
        self._ledger = tombstones.RepairLedger()
        self._stale_partitions: set[int] = set()

    def read(self) -> Watermarks:
        """Return the watermarks that are currently stored.

        Raises:
            StoreCorruptError: A stored watermark cannot be decoded.
        """
        names = (*tombstones.WATERMARK_KEYS, tombstones.CONFIRMED_KEY)
        try:
            return Watermarks.decode(*map(self._store.read_metadata, names))
        except ValueError as error:
            raise StoreCorruptError(
                f"a stored watermark is corrupt: {error}; move the store's files aside and run a repair to refill it"
            ) from error

    def get_synced_at(self, partitions: Sequence[int]) -> float:
        """Return the time before which none of ``partitions`` has missed a write, or 0. This method does not block."""
        return float(self._ledger.synced_at[list(partitions)].min())

    def initialize(self, as_of: int) -> None:
        """Renew a new store, or the partitions that have never been confirmed. Only the first call has an effect.

        Call this before the first session. A store that has rows but no watermarks is left unchanged, so that old rows
        can still be imported.

        Args:
            as_of: The current cutoff version. Writes that are still in flight must not be older than this.
        """
        with self._lock:
            if as_of and not self.is_initialized:
                before = self.read()
                partitions = ~before.is_confirmed
                if self._store.row_count:
                    partitions &= before.fence > 0
                self.renew(as_of, partitions)
            self.is_initialized = True

    def renew(self, as_of: int, partitions: PartitionMask) -> None:
        """Raise the fence of ``partitions``, which no session may be using, and reset the empty ones.

        Other replicas purge while this one does not hold a partition. It would otherwise be stale when it takes it
        over.
        """
        if not partitions.any():
            return
        with self._lock:
            before = self.read()
            # The fence comes first, so that no old row can arrive after a partition has been found empty.
            fenced = before.with_fence(as_of, partitions)
            self._save(before, fenced)
            is_empty = partitions & (fenced.is_confirmed | (fenced.repaired < fenced.fence))
            if self._store.row_count and is_empty.any():
                with closing(self._store.read()) as reader:
                    for partition in np.flatnonzero(is_empty).tolist():
                        is_empty[partition] = not any(map(len, reader.digests([PARTITION_RANGES[partition]])))
            self._ledger.withdraw(partitions)
            self._save(fenced, fenced.with_empty(is_empty))

    def inherit(self, sponsors: Sequence[Watermarks], partitions: PartitionMask) -> None:
        """Reset the empty, closed ``partitions`` to the fences and purges of the replicas that hold them."""
        with self._lock:
            # Nothing that is known about an earlier tenure applies to the rows that will arrive now.
            self._ledger.withdraw(partitions)
            self._stale_partitions.difference_update(np.flatnonzero(partitions).tolist())
            before = self.read()
            self._save(before, before.with_inherited(sponsors, partitions))
            self._ledger.synced_at[partitions] = self._clock()  # The handoff brings all earlier rows.

    def pardon(self, purged: Versions, partitions: PartitionMask) -> None:
        """End the staleness of ``partitions``, which no session may be using, toward the watermarks ``purged``."""
        with self._lock:
            self._ledger.withdraw(partitions)
            self._stale_partitions.difference_update(np.flatnonzero(partitions).tolist())
            before = self.read()
            self._save(before, before.with_pardon(purged, partitions).with_purge(purged, partitions))

    def lower_future_fences(self, version_max: int, as_of: int) -> bool:
        """Lower the write fences that were set by a clock that ran ahead.

        Args:
            version_max: The highest version that a correct clock could have produced by now.
            as_of: The current cutoff version.

        Returns:
            True if any fence was lowered.
        """
        with self._lock:
            before = self.read()
            after = before.without_future_fence(version_max, as_of)
            is_lowered = after.fence < before.fence
            if not is_lowered.any():
                return False
            # Repairs in progress relied on the old fence, so they must not be confirmed.
            self._ledger.withdraw(is_lowered)
            self._write(tombstones.REPAIRED_WATERMARK_KEY, before.repaired, after.repaired)
            self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
            return True

    def join(self, repair: int, ranges: Sequence[TokenRange], as_of: int) -> Watermarks:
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
            after = before.with_fence(as_of, overlapping_partitions(*ranges))
            self._save(before, after)
            partitions = np.any([tombstones.whole_partitions(part) for part in ranges], axis=0)
            self._ledger.join(repair, partitions, as_of, self._clock())
            return after

    def confirm(self, repair: int, confirmations: Sequence[tombstones.Confirmation]) -> None:
        """Record repaired ranges and the purge that they permit, if this replica joined since its last restart.

        Args:
            repair: The ID of the repair.
            confirmations: The ranges that were repaired with all of their replicas.
        """
        with self._lock:
            before = after = self.read()
            # Without tombstones there is nothing to purge, and no reason to make old backups stale.
            should_purge = self._store.tombstone_count > 0 and not self.is_purge_held()
            for confirmation in confirmations:
                after = self._ledger.confirm(after, repair, confirmation, purge=should_purge)
            self._save(before, after)

    def admit(self, peer: Watermarks, partitions: PartitionMask, *, local: str, remote: str) -> None:
        """Check that this replica may exchange rows with another one, and durably adopt that replica's watermarks.

        Both sides call this under their lease on ``partitions`` and before the first row, each with the result of the
        other's :meth:`read`. A side whose check fails still sends its watermarks, so that the stale side learns of it.

        Args:
            peer: The watermarks of the other replica.
            partitions: The partitions whose rows will be exchanged.
            local: The endpoint of this replica.
            remote: The endpoint of the other replica.

        Raises:
            StaleReplicaError: One side is stale. If it is this one, :meth:`take_stale_partitions` returns the
                partitions.
        """
        with self._lock:
            before = self.read()
            self._check_local(before, {remote: peer}, partitions, local)
            if error := find_stale_error(remote, peer, {local: before}, partitions):
                raise error
            self._save(before, before.with_admitted(tombstones.combine([before, peer], partitions), partitions))

    def admit_session(
        self, peers: Mapping[str, Watermarks], partitions: PartitionMask, *, local: str, preview: bool
    ) -> Watermarks:
        """Do what :meth:`admit` does, with all peers of a session that are not stale. The caller rejects the others.

        Args:
            peers: The watermarks of the other replicas, by endpoint.
            partitions: The partitions of the session.
            local: The endpoint of this replica.
            preview: Whether no rows will be exchanged, in which case nothing is saved.

        Returns:
            The combined watermarks of this replica and ``peers``.

        Raises:
            StaleReplicaError: This replica is stale.
        """
        with self._lock:
            before = self.read()
            shared = tombstones.combine([before, *peers.values()], partitions)
            self._check_local(before, peers, partitions, local)
            if not preview:
                self._save(before, before.with_admitted(shared, partitions))
            return shared

    def _check_local(
        self, own: Watermarks, peers: Mapping[str, Watermarks], partitions: PartitionMask, local: str
    ) -> None:
        if error := find_stale_error(local, own, peers, partitions):
            for peer in peers.values():
                self._stale_partitions.update(np.flatnonzero(own.find_stale_partitions(peer, partitions)).tolist())
            raise error

    def take_stale_partitions(self) -> set[int]:
        """Return the partitions that have been found stale since the last call. This method does not block."""
        # The set must stay the same object, because a worker thread may be about to add to it.
        partitions = self._stale_partitions.copy()
        self._stale_partitions -= partitions
        return partitions

    def _save(self, before: Watermarks, after: Watermarks) -> None:
        """Store the changes in an order in which a crash leaves no watermark that promises too much."""
        still_confirmed = before.is_confirmed & after.is_confirmed
        self._write_confirmed(before.is_confirmed, still_confirmed)
        self._write(tombstones.WRITE_FENCE_KEY, before.fence, after.fence)
        self._write(tombstones.REPAIRED_WATERMARK_KEY, before.repaired, after.repaired)
        if not np.array_equal(before.purge_watermarks, after.purge_watermarks):
            self._store.purge(after.purge_watermarks, 0)
        self._write_confirmed(still_confirmed, after.is_confirmed)

    def _write(self, name: str, before: Versions, after: Versions) -> None:
        if not np.array_equal(before, after):
            self._store.write_metadata(name, tombstones.encode_versions(after))

    def _write_confirmed(self, before: PartitionMask, after: PartitionMask) -> None:
        if not np.array_equal(before, after):
            self._store.write_metadata(tombstones.CONFIRMED_KEY, after.tobytes())


def find_stale_error(
    endpoint: str, watermarks: Watermarks, others: Mapping[str, Watermarks], partitions: PartitionMask
) -> StaleReplicaError | None:
    """Return the error for the replica at ``endpoint`` if one of ``others`` makes it stale in ``partitions``."""
    for other_endpoint, other in others.items():
        if watermarks.find_stale_partitions(other, partitions).any():
            return StaleReplicaError(endpoint, other_endpoint)
    return None


def check_not_in_future(version: int, config: RepairConfig, now: float) -> None:
    """Check a watermark from a peer. One in the future would block new writes, or make healthy replicas stale.

    Raises:
        PeerMessageError: The version is ahead of the local clock, or versions are not timestamps on this node.
    """
    if not version:
        return
    if config.version_at is None:
        raise PeerMessageError("cannot record watermarks because version_at is not set; set it on every node")
    if version > config.version_at(now):
        raise PeerMessageError(f"version {version} is in the future on this node; check the clocks of both nodes")


def compute_repair_version(config: RepairConfig, started_at: float) -> int:
    """Return the cutoff version of a repair that starts at ``started_at``, or 0 if versions are not timestamps."""
    if config.version_at is None:
        return 0
    return tombstones.session_version(
        started_at,
        config.version_at,
        propagation_delay_seconds=config.propagation_delay_seconds,
    )
