"""What a replica has promised about deletes, kept with its rows: the shell around the rules of ``core/deletes.py``."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from antientropy.config import RepairConfig, version_text
from antientropy.core import tombstones as deletes
from antientropy.core.tokens import BUCKET_BITS, BUCKET_LEVEL, BUCKETS, TokenRange, bucket_of, ranges_below, subtract
from antientropy.errors import StoreCorruptError, TooLongAwayError
from antientropy.limits import CLOCK_AHEAD_SECONDS_MAX
from antientropy.replica.indexed import ReplicaSnapshot
from antientropy.stores.base import RowStore


class ReplicaMarks:
    """Fence, repaired versions and floors of one store. Thread-safe; methods may block.

    All methods raise StoreError when the store cannot read or write its marks; nothing is promised then.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._ledger = deletes.Ledger()

    def read(self) -> deletes.Marks:
        """As the store has them now."""
        try:
            return deletes.Marks.of(*map(self._store.read_mark, deletes.MARKS))
        except ValueError as error:
            raise StoreCorruptError(
                f"a mark of the store is damaged: {error}; move its files aside, and repair fills a new one"
            ) from error

    def born(self, version: int, version_max: int) -> None:
        """Record the birth of a store that has neither rows nor marks; for every other one, do nothing.

        Args:
            version: That of the time when writes that are still under way began, see ``deletes.session_version``.
            version_max: The greatest that a right clock may have given by now: a birth beyond it is recorded anew.
        """
        with self._lock:
            if not version or self._store.row_count:
                return
            before, after = self.read(), deletes.Marks.born(version)
            if before.fence.any() and not (before.repaired > version_max).all():
                return
            self._write(deletes.FENCE_MARK, before.fence, after.fence)
            self._write(deletes.REPAIRED_MARK, before.repaired, after.repaired)

    def date(self, version_max: int) -> bool:
        """Take back what a clock that ran ahead has promised; returns whether there was anything.

        Args:
            version_max: The greatest that a right clock may have given by now.
        """
        with self._lock:
            before = self.read()
            after = before.dated(version_max)
            if np.array_equal(before.fence, after.fence):
                return False
            # Sessions under way relied on it.
            self._ledger = deletes.Ledger()
            self._write(deletes.FENCE_MARK, before.fence, after.fence)
            return True

    def fence(
        self, session: int, token_range: TokenRange, as_of: int, floors: NDArray[np.uint64] | None = None
    ) -> None:
        """Close the past of a range, before its rows are looked at, and take part in the session.

        Args:
            session: Its name.
            token_range: Its range.
            as_of: What it counts for; the past ends there.
            floors: Of the other side; the past does not end before them.
        """
        with self._lock:
            before = self.read()
            fence = before.fenced(as_of, deletes.buckets_touched(token_range)).fence
            self._write(deletes.FENCE_MARK, before.fence, fence if floors is None else deletes.merged(fence, floors))
            self._ledger.took_part(session, token_range, as_of)

    def failed(self, session: int) -> None:
        """The replica lost rows of the session that it was given."""
        with self._lock:
            self._ledger.failed(session)

    def confirm(self, session: int, held: Sequence[TokenRange], floors: NDArray[np.uint64] | None = None) -> None:
        """The session was complete: record it, if this replica took part since its last start.

        Args:
            session: Its name.
            held: The ranges that this node holds now.
            floors: The greatest of all participants; None: the own ones.
        """
        with self._lock:
            whole = self._ledger.whole_buckets(session, held)
            versions = self._ledger.confirm(session, held)
            if versions is None:
                return
            versions[self._buckets_of_strangers(versions, held)] = 0
            before = self.read()
            # Whoever holds other tokens of a bucket may not have been repaired, and must not be refused for that.
            adopted = before.floors if floors is None else np.where(whole, floors, np.uint64(0))
            after = before.confirmed(versions, adopted)
            self._write(deletes.REPAIRED_MARK, before.repaired, after.repaired)
            if not np.array_equal(before.floors, after.floors):
                self._store.purge(after.floors, 0)

    def _buckets_of_strangers(self, versions: NDArray[np.uint64], held: Sequence[TokenRange]) -> NDArray[np.int64]:
        """Buckets that would count as repaired, but where the store has rows of ranges that this node no longer holds.

        Those are not repaired. If it holds their range again one day, they could bring back what was deleted meanwhile.
        """
        buckets = np.flatnonzero(versions)
        gaps = [
            part
            for gap in subtract(TokenRange.full(), sorted(held, key=lambda part: part.first))
            for part in ranges_below(BUCKET_BITS, buckets, gap)
        ]
        if not gaps:
            return np.empty(0, np.int64)
        reader = self._store.read()
        try:
            return np.concatenate([np.empty(0, np.int64), *(bucket_of(rows.tokens) for rows in reader.digests(gaps))])
        finally:
            reader.close()

    def repaired_version(self, token_range: TokenRange) -> int:
        """Up to which version all buckets of a range are recorded as repaired."""
        return int(self.read().repaired[deletes.buckets_touched(token_range)].min())

    def _write(self, name: str, before: NDArray[np.uint64], after: NDArray[np.uint64]) -> None:
        if not np.array_equal(before, after):
            self._store.write_mark(name, deletes.encode_versions(after))


def check_clean(
    marks: ReplicaMarks, snapshot: ReplicaSnapshot, floors: NDArray[np.uint64], local: str, config: RepairConfig
) -> None:
    """Refuse to bring rows back whose tombstones were purged elsewhere.

    Args:
        marks: Of this replica.
        snapshot: Its rows of a range.
        floors: The greatest of all participants.
        local: The endpoint of this node.
        config: Shows versions as times.

    Raises:
        TooLongAwayError: this replica may have such rows.
    """
    repaired = marks.read().repaired
    level = snapshot.tree.levels[min(BUCKET_LEVEL, snapshot.tree.depth)]
    empty = np.repeat(level.counts == 0, BUCKETS // len(level.counts))
    unclean = deletes.unclean(repaired, empty, floors) & deletes.buckets_touched(snapshot.token_range)
    if unclean.any():
        raise TooLongAwayError(deletes.refusal(local, unclean, repaired, floors, version_text(config.version_time)))


def record_birth(marks: ReplicaMarks, config: RepairConfig, now: float) -> None:
    """See :meth:`ReplicaMarks.born`; before the first row is written, else the store counts as one that was adopted.

    Args:
        marks: Of the store.
        config: Of the repair service that it is for.
        now: Seconds since the epoch.
    """
    if config.version_at is None:
        return
    marks.born(version_vouched(config, now), config.version_at(now + CLOCK_AHEAD_SECONDS_MAX))


def version_vouched(config: RepairConfig, started_at: float) -> int:
    """Up to where a repair that starts then counts; 0 where versions have no time."""
    if config.version_at is None:
        return 0
    return deletes.session_version(
        started_at,
        config.version_at,
        propagation_delay_seconds=config.propagation_delay_seconds,
        step_seconds=config.vouch_step_seconds,
    )
