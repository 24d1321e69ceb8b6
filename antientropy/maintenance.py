"""The background tasks of a repair service: building indexes, expiring idle sessions, purging tombstones and scrubbing.

The scrub slowly rereads a store to find two kinds of corruption that comparing replicas cannot detect:

- A row that no longer matches its digest. Replicas compare stored digests, so they would appear to be in sync forever.
  The row is quarantined, and the next repair restores it.
- An index that does not match the rows. The index is rebuilt.

The scrub reads one bucket (1/256 of the token space) at a time. The next bucket is saved in the store's metadata, so
the scrub resumes after a restart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Final

from antientropy.config import RepairConfig
from antientropy.core import tombstones
from antientropy.core.tokens import BUCKET_LEVEL, BUCKETS, node_range
from antientropy.errors import StoreError
from antientropy.history import RepairedRange
from antientropy.limits import CLOCK_AHEAD_SECONDS_MAX, PURGE_ROWS_PER_SLICE_MAX
from antientropy.membership import Membership
from antientropy.metrics import RepairMetrics
from antientropy.participant.handlers import PeerService
from antientropy.replica.indexed import Replica, in_thread
from antientropy.replica.watermarks import initialize_watermarks
from antientropy.stores.base import quarantining, rereading
from peerkit.logs import get_logger

logger = get_logger(__name__)


#: The number of checks for expired sessions per lease period.
_SWEEPS_PER_LEASE: Final = 5


class Maintenance:
    """Runs the background tasks of one repair service between ``start`` and ``stop``.

    Args:
        replicas: The local replicas, by keyspace.
        peer_service: The service that holds the sessions to expire and the watermarks of each replica.
        membership: The source of the local ranges and their replicas.
        config: The purge and scrub settings.
        clock: A function that returns the current time in seconds since the epoch.
        executor: The executor for blocking store operations.
        metrics: The metrics that count the results of the scrub.
        get_purgeable_ranges: A function that returns the repaired ranges of a keyspace. It returns None while this node
            or a peer is comparing replicas, because purging changes root hashes.
    """

    def __init__(
        self,
        replicas: Mapping[str, Replica],
        peers: PeerService,
        membership: Membership,
        config: RepairConfig,
        *,
        clock: Callable[[], float],
        executor: Executor,
        metrics: RepairMetrics,
        purgeable: Callable[[str], Sequence[RepairedRange] | None],
    ) -> None:
        self._replicas = replicas
        self._peers = peers
        self._membership = membership
        self._config = config
        self._clock = clock
        self._executor = executor
        self._metrics = metrics
        self._purgeable = purgeable
        self._told_until = 0
        """The highest watermark that has been logged as being ahead of the clock."""
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Reconcile the watermarks of each store with the local clock, and start the background tasks."""
        for keyspace in self._replicas:
            await self._guarded("failed to initialize the watermarks", keyspace, self._date_marks)
            self._begin("open", self._guarded("failed to build the index", keyspace, self._make_index))
            if self._config.scrub_period_seconds:
                every = self._config.scrub_period_seconds / BUCKETS
                self._begin("scrub", self._repeat(every, "scrub failed", keyspace, self._scrub))
            every = self._config.purge_interval_seconds
            self._begin("purge", self._repeat(every, "failed to purge tombstones", keyspace, self.purge))
        self._begin("sweep", self._sweep())

    def _begin(self, name: str, work: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(work, name=f"antientropy {name}"))

    async def stop(self) -> None:
        """Cancel the background tasks and wait for them to exit. This is idempotent."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _repeat(self, every: float, fault: str, keyspace: str, step: Callable[[str], Awaitable[object]]) -> None:
        while True:
            await asyncio.sleep(every)
            await self._guarded(fault, keyspace, step)

    async def _guarded(self, fault: str, keyspace: str, step: Callable[[str], Awaitable[object]]) -> None:
        """Run ``step`` and log any error instead of raising it, so that the step can be retried later."""
        try:
            await step(keyspace)
        except StoreError as error:
            logger.warning("keyspace %s: %s: %s", keyspace, fault, error)
        except Exception:  # An error in an application callback, for example, must not stop the other tasks.
            logger.exception("keyspace %s: %s", keyspace, fault)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(self._config.lease_seconds / _SWEEPS_PER_LEASE)
            await self._peers.sweep()

    async def _make_index(self, keyspace: str) -> None:
        await in_thread(self._executor, self._replicas[keyspace].open)

    # --- watermarks and tombstones ---

    async def _date_marks(self, keyspace: str) -> None:
        """Initialize the watermarks of an empty store, and roll back a write fence set while the clock was ahead."""
        marks, config, now = self._peers.marks[keyspace], self._config, self._clock()
        if config.version_at is None:
            return
        version_max = config.version_at(now + CLOCK_AHEAD_SECONDS_MAX)
        if await in_thread(self._executor, marks.lower_future_fences, version_max):
            logger.warning("keyspace %s: rolled back a write fence that was set while the clock was ahead", keyspace)
        await in_thread(self._executor, initialize_watermarks, marks, config, now)
        read = await in_thread(self._executor, marks.read)
        until = max(int(read.repaired.max()), int(read.floors.max()))
        if config.version_time is not None and until > max(self._told_until, version_max):
            self._told_until = until
            logger.error(
                "keyspace %s was repaired or purged up to %.0f s ahead of the local clock and rejects writes until then. "
                "If the clock is behind, correct it. If it was ahead, move the local rows aside, restart and repair",
                keyspace,
                config.version_time(until) - now,
            )

    async def purge(self, keyspace: str) -> int:
        """Remove all purgeable tombstones of a keyspace.

        Returns:
            The number of tombstones removed.

        Raises:
            StoreError: The store failed. Tombstones removed before the failure stay removed.
        """
        await self._date_marks(keyspace)
        removed, last = 0, PURGE_ROWS_PER_SLICE_MAX
        while last >= PURGE_ROWS_PER_SLICE_MAX and (repaired := self._purgeable(keyspace)) is not None:
            last = await in_thread(self._executor, self._purge_some, keyspace, self._permitted(keyspace, repaired))
            removed += last
        return removed

    def _purge_some(self, keyspace: str, permitted: tombstones.Versions) -> int:
        store = self._replicas[keyspace].store
        floors = self._peers.marks[keyspace].read().purged(permitted, self._config.purge).floors
        removed = store.purge(floors, PURGE_ROWS_PER_SLICE_MAX) if floors.any() and store.tombstone_count else 0
        if removed:
            logger.info("purged %d tombstones of keyspace %s", removed, keyspace)
        return removed

    def _permitted(self, keyspace: str, repaired: Sequence[RepairedRange]) -> tombstones.Versions:
        """Return, for each bucket, the version below which tombstones may be purged."""
        config = self._config
        if config.purge is tombstones.PurgeMode.TIME and config.version_at is not None:
            return tombstones.purge_by_time(self._clock(), config.version_at, gc_grace_seconds=config.gc_grace_seconds)
        held = self._membership.ranges(keyspace)
        completed = [
            (inside, part.acknowledged_version)
            for part in repaired
            for current in held
            if part.replicas == tuple(sorted(current.replicas))
            and (inside := part.token_range.intersection(current.token_range)) is not None
        ]
        completed += self._peers.purges_permitted(keyspace)
        return tombstones.bucket_versions(completed, [current.token_range for current in held])

    # --- scrub ---

    async def _scrub(self, keyspace: str) -> None:
        replica = self._replicas[keyspace]
        try:
            report = await in_thread(self._executor, scrub_next, replica)
        except StoreError:
            self._metrics.increment("antientropy_scrub_failures_total", keyspace=keyspace)
            raise
        self._metrics.increment("antientropy_scrub_rows_read_total", report.rows_read, keyspace=keyspace)
        self._metrics.increment("antientropy_scrub_rows_damaged_total", report.rows_damaged, keyspace=keyspace)
        self._metrics.increment("antientropy_scrub_drifts_total", int(report.drifted), keyspace=keyspace)
        if report.bucket == BUCKETS - 1:
            await self._rotate_epoch(keyspace)

    async def _rotate_epoch(self, keyspace: str) -> None:
        """Rebuild the index with a new hash seed, so that a hash collision cannot hide a difference forever.

        Only the live replica with the lowest endpoint does this. The others adopt its epoch in the next comparison.
        """
        replicas = {endpoint for current in self._membership.ranges(keyspace) for endpoint in current.replicas}
        here = self._membership.local_endpoint
        alive = [endpoint for endpoint in replicas if endpoint == here or self._membership.is_alive(endpoint)]
        if len(replicas) > 1 and min(alive, default="") == here:
            logger.info("finished scrubbing keyspace %s; rebuilding its index with a new hash seed", keyspace)
            replica = self._replicas[keyspace]
            await asyncio.wrap_future(replica.rebuild(replica.epoch + 1))


#: The name of the metadata entry that holds the next bucket to scrub.
_MARK: Final = "scrub"


@dataclass(frozen=True, slots=True)
class BucketReport:
    """The result of scrubbing one bucket."""

    bucket: int
    rows_read: int
    rows_damaged: int
    drifted: bool
    """Whether the index did not match the rows. If so, a rebuild has been started."""


def scrub_next(replica: Replica) -> BucketReport:
    """Scrub the next bucket and advance the saved position. This function blocks.

    Returns:
        The result for the bucket.

    Raises:
        StoreError: The bucket could not be read. The next call continues with the following bucket.
    """
    mark = replica.store.read_mark(_MARK)
    bucket = 0 if mark is None else int.from_bytes(mark, "big") % BUCKETS
    try:
        return scrub_bucket(replica, bucket)
    finally:
        replica.store.write_mark(_MARK, ((bucket + 1) % BUCKETS).to_bytes(2, "big"))


def scrub_bucket(replica: Replica, bucket: int) -> BucketReport:
    """Reread the rows of a bucket, quarantine corrupt ones, and verify the index against them. This function blocks.

    Returns:
        The result for the bucket.

    Raises:
        StoreError: The bucket could not be read.
    """
    rows, damaged = 0, list[bytes]()
    reader = replica.store.read()
    try:
        again = rereading(reader)
        for turn in () if again is None else again.reread(node_range(BUCKET_LEVEL, bucket)):
            rows += turn.rows
            damaged += turn.damaged
    finally:
        reader.close()
    store = quarantining(replica.store)
    if damaged and store is not None:
        moved = store.quarantine(damaged)
        logger.warning("scrub: quarantined %d corrupt rows; the next repair will restore them", moved)
    elif damaged:
        logger.warning(
            "scrub: found %d corrupt rows, such as %r, but the store cannot quarantine them; "
            "repairs that read them will fail",
            len(damaged),
            damaged[0],
        )
    drifted = not replica.verify_bucket(bucket)
    if drifted:
        logger.warning("scrub: the index does not match the rows; rebuilding it")
        replica.rebuild()
    return BucketReport(bucket, rows, len(damaged), drifted)
