"""The rules for purging tombstones without ever resurrecting a deleted row, and a proof of their safety.

A deleted row is resurrected if its tombstone is purged while an older row with the same key still exists somewhere: on
a replica that was offline, in a delayed write, in a repeated push, or in a backup. This module maintains one invariant:

    (*) If a tombstone with version t may be purged, then no replica of its range has a row with the same key that is
    older than t, and no replica will ever accept one.

Watermarks
----------

Each replica durably stores three versions per bucket (1/256 of the token space), in the same store as its rows:

write fence
    The store accepts no row below this version, except from a repair. It rejects and counts such rows whether or not
    their key is stored. A row that would lose to the stored row anyway does not count as rejected. The fence is only a
    promise about future writes, so it may be raised at any time, and a session that later fails does no harm.
repaired watermark
    A complete session as of this version has been confirmed (step 5 below). For every row below this version that any
    replica had, this replica has that row or a newer one.
purge watermark
    Tombstones below this version may have been purged. It is recorded before the first of them is removed. Replicas
    also adopt it from each other, so that it survives the replacement of replicas.

Watermarks only increase, except in :meth:`Watermarks.without_future_fence`. They satisfy purge watermark <= repaired
watermark <= write fence. Because they are stored with the rows, a replica that is restored from a backup has the
watermarks of that backup.

Protocol
--------

A repair with *all* replicas of a range runs as of F, the version of its start time minus the propagation delay:

1. Every replica checks that it sees the same replica set as the coordinator, durably raises its write fence to F, and
   reports its repaired watermark. Only then does it compare its rows. It reads its purge watermarks after opening a
   snapshot, so they cover everything that has been purged from the snapshot.
2. A replica is *stale* if it has a row below another replica's purge watermark, in a bucket where its own repaired
   watermark is below that purge watermark too. The tombstone for such a row may be gone, so the replica is rejected.
   A replica that has no such row raises its write fence, so that it can only receive one from a replica that is not
   stale. It records the result of this check with its rows, so that the rows that it then receives do not count.
3. Tombstones below the highest purge watermark of all participants are *expired*, and are excluded from all snapshots.
   Otherwise, replicas that have purged would differ from those that have not, and would get the tombstones back.
4. The differences are located, and each winner is applied wherever it is missing. The range is *settled* when, for each
   key that still differs, every replica has either the newest row below F or a row at or above F
   (:meth:`~antientropy.core.sync_plan.RepairPlan.is_settled`). A recent winner alone is not enough, because it does not
   show which older rows the other replicas lack. Current rows are sent, never those of a snapshot, which may have had
   an old row that was overwritten before step 2 could find it.
5. Once the range is settled with every peer, the coordinator confirms it to all replicas. A replica that has joined
   *that* repair since it last started raises its repaired watermark to F, and adopts the highest purge watermarks of
   all participants.
6. The confirmation permits purging below the lowest repaired watermark that was reported in step 1, which an earlier
   repair has therefore confirmed on every replica. Each replica records it as its purge watermark, and then purges in
   the background.

Proof of (*)
------------

After step 1, the rows below F in the replica set form a closed set. They can only be copied among the same replicas by
repair, or be replaced by newer rows. After step 4, every replica has, for each key, the winner among the rows below F
in all snapshots, or a newer row. In particular, it has every tombstone below F that exists anywhere, or a newer row for
that key. No older row with such a key remains, and the write fence prevents one from being accepted. Step 6 purges only
below such an F, so (*) holds for every tombstone that it purges.

Step 5 is necessary because, with three replicas, being equal to the coordinator is not enough: B may equal A while C
has a tombstone that A receives afterward. Step 6 ensures that a current replica is never rejected as stale, because
every replica has recorded its repaired watermark before any replica purges. Step 3 is safe because of (*): an expired
tombstone has no row left to shadow.

Failure scenarios
-----------------

* A write or hint arrives late and is older than a purged tombstone. The write fence rejects it. A read repair bypasses
  the fence, so the store checks it against the purge watermark, under the lock that a purge takes too.
* A *tombstone* with an old version arrives late at one replica, which has a row for its key. If it were accepted, it
  would be purged immediately, and the row would return from the other replicas. The write fence rejects it like any
  other late write. The writer is notified, so the delete is never acknowledged. Writers must not acknowledge a write
  that the store rejected.
* A replica is down or partitioned. No session is complete, so purging stops until it returns or is removed.
* A replica is restored from a backup. Its watermarks are as old as its rows, so it is stale if it has a row below
  a purge that it has missed.
* A replica gives up a range, keeps its rows, and later replicates the range again. A bucket never counts as repaired
  while it has rows that the node does not replicate, so the replica is stale if they are below a later purge.
* An existing store has rows but no watermarks. It counts as never repaired, so its rows below any purge make it stale.
* A store is created empty. It records its creation time as its write fence, so that old rows cannot arrive late. It
  counts as never repaired, so it becomes stale itself if a stale replica fills it.
* A node crashes during a purge. The purge watermark was recorded before any tombstone was removed.
* Any node crashes before step 5 or 6. That step is not recorded, and the next session starts over.
* Two coordinators repair the same range. Watermarks only increase, and each confirmed session is valid on its own,
  regardless of the coordinators' clocks.
* A repair covers only some replicas, one data center or one direction, or skips dead replicas.
  :func:`counts_as_repaired` prevents its confirmation.
* A push from an old session is delayed or repeated. It is rejected, because a push requires its session to be open, and
  leases prevent a second session from running concurrently.
* The replica set changes. A session counts only for the set that both sides agree on, which step 1 checks. A replica
  that leaves and returns with its data has missed sessions, so its repaired watermark stays below the purge watermarks
  of the others. :mod:`antientropy.core.roster` extends this proof to partitions that change hands.
* A repair of a stale replica is forced. This may resurrect deleted rows, which is its documented risk. No tombstone is
  expired in such a repair, so every tombstone that remains still wins.

Limitations
-----------

The protocol does not protect against:

* a store that loses acknowledged writes;
* a stale replica that fills a new one after that one has passed the check of step 2 and before its first complete
  session, in a repair without any replica that remembers the purge;
* all replicas of a range losing their watermarks at the same time;
* the loss of a row or tombstone below the purge watermark that only one replica has, because it was away or was
  restored with an old write fence. Such a tombstone is expired like any other;
* rejecting current replicas as stale when a node takes over a range that shares a bucket with one that it has purged
  more recently. The range must be repaired before it moves, unless its ends are the ends of buckets;
* an application that uses one store with two different replica sets;
* a clock that is ahead of the others by more than the propagation delay. The writes of the other nodes are then
  rejected and counted, so they are not lost silently.

Sources: Cassandra's only_purge_repaired_tombstones (CASSANDRA-6434), ScyllaDB's tombstone_gc=repair, and the rule of
two consecutive repairs within gc_grace (M. Sun, 2025).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import Row, RowDigests
from antientropy.core.tokens import (
    BUCKET_BITS,
    BUCKET_FIRST_TOKENS,
    BUCKET_LEVEL,
    BUCKETS,
    TOKEN_BITS,
    TOKEN_MAX,
    TokenRange,
    bucket_of,
    node_span,
)
from antientropy.limits import RANGES_PER_REPAIR_MAX, VERSION_MAX

Versions = NDArray[np.uint64]
"""An array with one version per bucket. Shape (256,)."""
Buckets = NDArray[np.bool_]
"""A mask that selects some of the buckets. Shape (256,)."""

#: The metadata names of the watermarks. A store itself enforces the write fence and the purge watermarks.
WRITE_FENCE_KEY: Final = "fence"
REPAIRED_WATERMARK_KEY: Final = "repaired"
PURGE_WATERMARK_KEY: Final = "purged"
WATERMARK_KEYS: Final = (WRITE_FENCE_KEY, REPAIRED_WATERMARK_KEY, PURGE_WATERMARK_KEY)

#: The maximum number of joined repairs that a replica remembers. Each node coordinates one or two at a time. Beyond the
#: limit, the oldest repair can no longer be confirmed.
JOINED_REPAIRS_MAX: Final = 512
#: The number of steps of the repaired watermark per propagation delay. A step is a minute by default, and keeps a
#: tombstone only that much longer.
_STEPS_PER_DELAY: Final = 60
_STEP_SECONDS_MIN: Final = 1.0
_BUCKET_SHIFT: Final = TOKEN_BITS - BUCKET_BITS


# --- arrays of versions ---


def zero_versions() -> Versions:
    """Return version 0 for every bucket, which is the initial value of each watermark."""
    return np.zeros(BUCKETS, np.uint64)


def uniform_versions(version: int) -> Versions:
    """Return the same version for every bucket."""
    return np.full(BUCKETS, version, np.uint64)


def overlapping_buckets(token_range: TokenRange) -> Buckets:
    """Return a mask of the buckets that overlap the range."""
    first, last = node_span(token_range, BUCKET_LEVEL)
    overlaps = np.zeros(BUCKETS, np.bool_)
    overlaps[first : last + 1] = True
    return overlaps


def versions_in_buckets(version: int, buckets: Buckets) -> Versions:
    """Return `version` for the selected buckets and 0 for the others, ready to be merged into a watermark."""
    return np.where(buckets, np.uint64(version), np.uint64(0))


def merge_versions(*columns: Versions) -> Versions:
    """Return the highest version of each bucket across all `columns`."""
    highest_versions: Versions = np.maximum.reduce([zero_versions(), *columns])
    return highest_versions


def encode_versions(versions: Versions) -> bytes:
    """Return a watermark encoded for storage, as 8 big-endian bytes per bucket.

    Raises:
        ValueError: `versions` does not have shape (256,) and dtype uint64.
    """
    if versions.shape != (BUCKETS,) or versions.dtype != np.uint64:
        raise ValueError(f"expected {BUCKETS} uint64 versions, got dtype {versions.dtype} and shape {versions.shape}")
    return versions.astype(">u8").tobytes()


def decode_versions(data: bytes | None) -> Versions:
    """Return the versions of a stored watermark, or all zeros if it has never been written.

    Raises:
        ValueError: `data` has the wrong length.
    """
    if data is None:
        return zero_versions()
    if len(data) != BUCKETS * 8:
        raise ValueError(f"invalid watermark: expected {BUCKETS * 8} bytes for {BUCKETS} buckets, got {len(data)}")
    return np.frombuffer(data, ">u8").astype(np.uint64)


# --- rules for a store ---


def find_rows_below(
    tokens: NDArray[np.uint64], versions: NDArray[np.uint64], watermarks: Versions
) -> NDArray[np.bool_]:
    """Return a mask of the rows that are older than the watermark of their bucket. Shape (n,).

    If `watermarks` is the write fence, a store accepts these rows only from a repair. If it holds the purge watermarks,
    the tombstones among these rows are expired.
    """
    is_older: NDArray[np.bool_] = versions < watermarks[bucket_of(tokens)]
    return is_older


def get_watermark(token: int, watermarks: Sequence[int]) -> int:
    """Return the watermark of the bucket that contains `token`, given one watermark per bucket."""
    return watermarks[token >> _BUCKET_SHIFT]


def is_below(token: int, version: int, watermarks: Sequence[int]) -> bool:
    """Return True if `version` is below the watermark of the bucket that contains `token`."""
    return version < get_watermark(token, watermarks)


def find_expired(rows: RowDigests, purge_watermarks: Versions) -> NDArray[np.bool_]:
    """Return a mask of the tombstones that are older than their bucket's purge watermark. Sessions exclude them."""
    return rows.tombstones & find_rows_below(rows.tokens, rows.versions, purge_watermarks)


def is_row_expired(row: Row, purge_watermarks: Sequence[int]) -> bool:
    """Return True if `row` is a tombstone that is older than its bucket's purge watermark."""
    return row.deleted and is_below(row.token, row.version, purge_watermarks)


# --- rules for a replica ---


@dataclass(frozen=True, slots=True, eq=False)
class Watermarks:
    """The write fence, repaired watermark and purge watermark of each bucket of one replica."""

    fence: Versions = field(default_factory=zero_versions)
    repaired: Versions = field(default_factory=zero_versions)
    purge_watermarks: Versions = field(default_factory=zero_versions)

    @classmethod
    def for_new_store(cls, version: int) -> Watermarks:
        """Return the watermarks of a new, empty store, with the write fence set to `version`."""
        return cls(fence=uniform_versions(version))

    @classmethod
    def decode(cls, fence: bytes | None, repaired: bytes | None, purge_watermarks: bytes | None) -> Watermarks:
        """Return the watermarks decoded from a store's metadata. A missing entry is decoded as all zeros.

        Raises:
            ValueError: A stored watermark is corrupt.
        """
        columns = [decode_versions(data) for data in (fence, repaired, purge_watermarks)]
        return cls(merge_versions(*columns), columns[1], columns[2])

    def with_fence(self, as_of: int, buckets: Buckets) -> Watermarks:
        """Return a copy with the write fence raised to `as_of` in `buckets`. Persist it before opening a snapshot."""
        return replace(self, fence=merge_versions(self.fence, versions_in_buckets(as_of, buckets)))

    def with_confirmed_repair(self, versions: Versions, purge_watermarks: Versions) -> Watermarks:
        """Return a copy with the repaired watermarks raised to `versions`, capped at the write fence (step 5).

        `purge_watermarks` are the highest of all participants, and are adopted where they do not exceed the new
        repaired watermark. A purge must be remembered as long as the rows exist, even after every replica that
        performed it has been replaced.
        """
        repaired = merge_versions(self.repaired, np.minimum(versions, self.fence))
        adopted_watermarks = np.where(purge_watermarks <= repaired, purge_watermarks, np.uint64(0))
        return replace(
            self, repaired=repaired, purge_watermarks=merge_versions(self.purge_watermarks, adopted_watermarks)
        )

    def with_inherited(self, sponsors: Sequence[Watermarks], buckets: Buckets) -> Watermarks:
        """Return a copy in which the empty `buckets` have the highest watermarks of the replicas in `sponsors`.

        The local repaired watermark is replaced, because it describes the rows of an earlier tenure.
        """
        purge_watermarks = merge_versions(self.purge_watermarks, *(other.purge_watermarks for other in sponsors))
        repaired = merge_versions(purge_watermarks, *(other.repaired for other in sponsors))
        fence = merge_versions(repaired, *(other.fence for other in sponsors))
        return Watermarks(
            np.where(buckets, fence, self.fence),
            np.where(buckets, repaired, self.repaired),
            np.where(buckets, purge_watermarks, self.purge_watermarks),
        )

    def with_purge(self, permitted: Versions) -> Watermarks:
        """Return a copy with the purge watermarks raised to `permitted`. Store it *before* purging (step 6).

        `permitted` is capped at this replica's own repaired watermark.
        """
        purge_watermarks = merge_versions(self.purge_watermarks, np.minimum(permitted, self.repaired))
        return replace(self, purge_watermarks=purge_watermarks)

    def without_future_fence(self, version_max: int) -> Watermarks:
        """Return a copy in which write fences above `version_max` (roughly the current time) are lowered.

        Such a fence was set by a clock that ran ahead, and would block all writes until real time catches up. It is
        lowered to the repaired watermark. This is safe regardless of the current clock, because only confirmed sessions
        rely on the fence, provided that no pending session is confirmed afterward (see :class:`RepairLedger`). The
        repaired watermark is kept, because a replica that loses it must be wiped once the others have purged.
        """
        fence = np.where(self.fence > np.uint64(version_max), self.repaired, self.fence)
        return replace(self, fence=fence)


def find_stale_buckets(rows: RowDigests, repaired: Versions, purge_watermarks: Versions) -> Buckets:
    """Return a mask of the buckets in which `rows` include one whose tombstone may have been purged elsewhere.

    Args:
        rows: Rows of the replica, which must have been read after raising its write fence to `purge_watermarks`.
        repaired: The replica's repaired watermarks.
        purge_watermarks: The highest purge watermarks of all participants.
    """
    has_old_rows = np.zeros(BUCKETS, np.bool_)
    is_old = find_rows_below(rows.tokens, rows.versions, purge_watermarks) & ~rows.tombstones
    has_old_rows[bucket_of(rows.tokens[is_old])] = True
    return has_old_rows & (repaired < purge_watermarks)


def describe_stale_replica(
    endpoint: str,
    buckets: Buckets,
    repaired: Versions,
    purge_watermarks: Versions,
    format_version: Callable[[int], str] = str,
) -> str:
    """Return the error message for a stale replica. The remedy comes first, because the message may be truncated.

    Args:
        endpoint: The endpoint of the stale replica.
        buckets: The result of :func:`find_stale_buckets`, with at least one bucket set.
        repaired: The replica's repaired watermarks.
        purge_watermarks: The highest purge watermarks of all participants.
        format_version: A function that formats a version as a human-readable time.
    """
    oldest_bucket = int(np.flatnonzero(buckets)[np.argmin(repaired[buckets])])
    repair_status = (
        f"not been repaired since {format_version(int(repaired[oldest_bucket]))}"
        if repaired[oldest_bucket]
        else "never been repaired"
    )
    return (
        f"{endpoint} is stale and may resurrect deleted rows. Move its store aside and let repair fill a new one, or"
        f" repair with --force and accept that risk. It has {repair_status},"
        f" but tombstones older than {format_version(int(purge_watermarks[oldest_bucket]))} were purged"
    )


# --- rules for a session ---


def session_version(
    started_at_seconds: float, version_at: Callable[[float], int], *, propagation_delay_seconds: float
) -> int:
    """Return the cutoff version of a session, which is its start time minus the write propagation delay.

    The time is rounded down to a whole step, so that back-to-back repairs do not rewrite watermarks.
    """
    step_seconds = max(_STEP_SECONDS_MIN, propagation_delay_seconds / _STEPS_PER_DELAY)
    return max(0, version_at(max(0.0, (started_at_seconds - propagation_delay_seconds) // step_seconds * step_seconds)))


def counts_as_repaired(replicas: Collection[str], participants: Collection[str], *, restricted: bool) -> bool:
    """Return True if a session with these participants may be confirmed.

    Args:
        replicas: All replicas of the range, including dead ones, as agreed by all participants.
        participants: The replicas that participated from start to finish, including the coordinator.
        restricted: Whether the repair was limited on purpose, for example to some replicas or to one direction.
    """
    return not restricted and set(replicas) <= set(participants)


def _join_adjacent(ranges: Sequence[TokenRange]) -> list[TokenRange]:
    """Return the same tokens as `ranges`, with each run of consecutive ranges as a single one."""
    spans: list[list[int]] = []
    for part in ranges:
        if spans and spans[-1][1] + 1 == part.first:
            spans[-1][1] = part.last
        else:
            spans.append([part.first, part.last])
    return [TokenRange(first, last) for first, last in spans]


def bucket_versions(completed: Sequence[tuple[TokenRange, int]], local_ranges: Sequence[TokenRange]) -> Versions:
    """Return the version up to which complete sessions have repaired each bucket. Shape (256,).

    The version of a bucket is the minimum over all of its tokens that this node replicates. It is 0 if no complete
    session covers one of those tokens, or if the node replicates no token in the bucket.

    Args:
        completed: The range and version of each complete session. Where ranges overlap, the highest version applies.
        local_ranges: The disjoint ranges that this node currently replicates.
    """
    if not completed:
        return zero_versions()
    local_ranges = _join_adjacent(local_ranges)
    ranges = [*local_ranges, *(token_range for token_range, _ in completed)]
    ends = [token for part in ranges for token in (part.first, part.last + 1)]
    # All tokens between two consecutive boundaries belong to the same bucket and the same ranges.
    boundaries = np.unique(
        np.append(BUCKET_FIRST_TOKENS, np.array([token for token in ends if token <= TOKEN_MAX], np.uint64))
    )
    boundary_list = boundaries.tolist()

    def find_segments(part: TokenRange) -> slice:
        return slice(bisect_right(boundary_list, part.first) - 1, bisect_right(boundary_list, part.last))

    versions = np.zeros(len(boundaries), np.uint64)
    for token_range, version in sorted(completed, key=lambda entry: entry[1]):
        versions[find_segments(token_range)] = version
    is_local = np.zeros(len(boundaries), np.bool_)
    for token_range in local_ranges:
        is_local[find_segments(token_range)] = True
    firsts = np.searchsorted(boundaries, BUCKET_FIRST_TOKENS)
    lowest_versions: Versions = np.minimum.reduceat(np.where(is_local, versions, np.uint64(VERSION_MAX)), firsts)
    return np.where(np.logical_or.reduceat(is_local, firsts), lowest_versions, np.uint64(0))


@dataclass(frozen=True, slots=True, eq=False)
class Confirmation:
    """The statement that a range was repaired with all of its replicas (steps 5 and 6)."""

    token_range: TokenRange
    purge_version: int
    """The repaired watermark that every replica had recorded before the repair. Older tombstones may be purged."""
    purge_watermarks: Versions
    """The highest purge watermarks of all replicas, with 0 outside the range. Shape (256,)."""


class RangeVersions:
    """The highest version that has been recorded for each of a bounded number of possibly overlapping ranges."""

    def __init__(self) -> None:
        self._versions: dict[TokenRange, int] = {}

    def record(self, token_range: TokenRange, version: int) -> None:
        """Record `version` for a range. Beyond the limit, the range that was recorded longest ago is forgotten."""
        self._versions[token_range] = max(version, self._versions.pop(token_range, 0))
        if len(self._versions) > RANGES_PER_REPAIR_MAX:
            del self._versions[next(iter(self._versions))]

    def clear(self) -> None:
        """Forget all ranges."""
        self._versions.clear()

    def by_bucket(self, local_ranges: Sequence[TokenRange]) -> Versions:
        """Return the version that applies to all tokens of `local_ranges` in each bucket. Shape (256,)."""
        return bucket_versions(list(self._versions.items()), local_ranges)


class RepairLedger:
    """An in-memory record of the repairs that this replica has joined, and of the ranges that they have confirmed.

    The ledger is deliberately kept in memory. Restoring a backup requires a restart, so a repair from before the
    restore can never be confirmed.
    """

    def __init__(self) -> None:
        self._joined: dict[int, tuple[frozenset[TokenRange], int]] = {}
        self.repaired: Final = RangeVersions()
        """The version up to which each range has been repaired."""
        self.purgeable: Final = RangeVersions()
        """The version below which the tombstones of each range may be purged."""

    def join(self, repair: int, ranges: Collection[TokenRange], as_of: int) -> None:
        """Record that this replica joined `repair` for `ranges`, having raised its write fence to `as_of`."""
        self._joined.pop(repair, None)
        self._joined[repair] = (frozenset(ranges), as_of)
        if len(self._joined) > JOINED_REPAIRS_MAX:
            del self._joined[next(iter(self._joined))]

    def confirm(self, repair: int, confirmations: Sequence[Confirmation]) -> list[Confirmation]:
        """Record and return those `confirmations` for whose range this replica joined `repair`."""
        joined_ranges, as_of = self._joined.get(repair, (frozenset(), 0))
        accepted = [confirmation for confirmation in confirmations if confirmation.token_range in joined_ranges]
        for confirmation in accepted:
            self.repaired.record(confirmation.token_range, as_of)
            self.purgeable.record(confirmation.token_range, min(confirmation.purge_version, as_of))
        return accepted
