"""What a repair service does without being asked: it makes indexes, ends idle sessions, purges, and scrubs.

The scrub reads a store again, slowly, to find what no comparison of replicas can see:

- A row that no longer matches its digest. Replicas compare stored digests, so they would agree for ever. It is moved
  aside, and the next repair brings it back.
- An index that is not that of its rows. It is made anew.

A bucket (1/256 of the token line) is read at a time. Which one is next is a mark of the store, so a restart goes on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Final

from antientropy.config import RepairConfig
from antientropy.core import tombstones as deletes
from antientropy.core.tokens import BUCKET_LEVEL, BUCKETS, node_range
from antientropy.errors import StoreError
from antientropy.history import RepairedRange
from antientropy.limits import CLOCK_AHEAD_SECONDS_MAX, PURGE_ROWS_PER_SLICE_MAX
from antientropy.membership import Membership
from antientropy.metrics import RepairMetrics
from antientropy.participant.handlers import PeerService
from antientropy.replica.indexed import Replica, in_thread
from antientropy.replica.watermarks import record_birth
from antientropy.stores.base import quarantining, rereading
from peerkit.logs import get_logger

logger = get_logger(__name__)


#: Looks at idle sessions of peers in one lease.
_SWEEPS_PER_LEASE: Final = 5


class Maintenance:
    """Tasks in the background of one service, from ``start`` to ``stop``.

    Args:
        replicas: By keyspace.
        peers: Whose sessions end when they are idle, and whose marks are kept.
        purgeable: Gives the recorded repairs of a keyspace; None while it is compared, here or by peers: purging
            changes roots.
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
        """The last version of which people were told that it lies ahead of the clock."""
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Bring the stores' marks up to the clock here, and begin with the rest."""
        for keyspace in self._replicas:
            await self._guarded("its birth is not recorded", keyspace, self._date_marks)
            self._begin("open", self._guarded("its index cannot be made", keyspace, self._make_index))
            if self._config.scrub_period_seconds:
                every = self._config.scrub_period_seconds / BUCKETS
                self._begin("scrub", self._repeat(every, "scrub failed", keyspace, self._scrub))
            every = self._config.purge_interval_seconds
            self._begin("purge", self._repeat(every, "its tombstones cannot be purged", keyspace, self.purge))
        self._begin("sweep", self._sweep())

    def _begin(self, name: str, work: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(work, name=f"antientropy {name}"))

    async def stop(self) -> None:
        """End all of it. Idempotent."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _repeat(self, every: float, fault: str, keyspace: str, step: Callable[[str], Awaitable[object]]) -> None:
        while True:
            await asyncio.sleep(every)
            await self._guarded(fault, keyspace, step)

    async def _guarded(self, fault: str, keyspace: str, step: Callable[[str], Awaitable[object]]) -> None:
        """Whatever fails is told, and tried again another time."""
        try:
            await step(keyspace)
        except StoreError as error:
            logger.warning("keyspace %s: %s: %s", keyspace, fault, error)
        except Exception:  # as of a function of the application: the others must go on
            logger.exception("keyspace %s: %s", keyspace, fault)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(self._config.lease_seconds / _SWEEPS_PER_LEASE)
            await self._peers.sweep()

    async def _make_index(self, keyspace: str) -> None:
        await in_thread(self._executor, self._replicas[keyspace].open)

    # --- marks and tombstones ---

    async def _date_marks(self, keyspace: str) -> None:
        """Record the birth of an empty store, and take back what was promised while the clock here was ahead."""
        marks, config, now = self._peers.marks[keyspace], self._config, self._clock()
        if config.version_at is None:
            return
        version_max = config.version_at(now + CLOCK_AHEAD_SECONDS_MAX)
        if await in_thread(self._executor, marks.date, version_max):
            logger.warning("keyspace %s was to be repaired while the clock here was ahead: that is undone", keyspace)
        await in_thread(self._executor, record_birth, marks, config, now)
        read = await in_thread(self._executor, marks.read)
        until = max(int(read.repaired.max()), int(read.floors.max()))
        if config.version_time is not None and until > max(self._told_until, version_max):
            self._told_until = until
            logger.error(
                "keyspace %s was repaired or purged %.0f s ahead of the clock here, and refuses writes until then: the "
                "clock is behind, or was ahead; then move the rows here aside, start again and repair",
                keyspace,
                config.version_time(until) - now,
            )

    async def purge(self, keyspace: str) -> int:
        """Remove the tombstones that may go now; returns how many went.

        Raises:
            StoreError: the store failed; what is gone is gone.
        """
        await self._date_marks(keyspace)
        removed, last = 0, PURGE_ROWS_PER_SLICE_MAX
        while last >= PURGE_ROWS_PER_SLICE_MAX and (repaired := self._purgeable(keyspace)) is not None:
            last = await in_thread(self._executor, self._purge_some, keyspace, self._permitted(keyspace, repaired))
            removed += last
        return removed

    def _purge_some(self, keyspace: str, permitted: deletes.Versions) -> int:
        store = self._replicas[keyspace].store
        floors = self._peers.marks[keyspace].read().purged(permitted, self._config.purge).floors
        removed = store.purge(floors, PURGE_ROWS_PER_SLICE_MAX) if floors.any() and store.tombstone_count else 0
        if removed:
            logger.info("purged %d tombstones of keyspace %s", removed, keyspace)
        return removed

    def _permitted(self, keyspace: str, repaired: Sequence[RepairedRange]) -> deletes.Versions:
        """Below which versions tombstones may go."""
        config = self._config
        if config.purge is deletes.PurgeMode.TIME and config.version_at is not None:
            return deletes.purge_by_time(self._clock(), config.version_at, gc_grace_seconds=config.gc_grace_seconds)
        held = self._membership.ranges(keyspace)
        completed = [
            (inside, part.acknowledged_version)
            for part in repaired
            for current in held
            if part.replicas == tuple(sorted(current.replicas))
            and (inside := part.token_range.intersection(current.token_range)) is not None
        ]
        completed += self._peers.purges_permitted(keyspace)
        return deletes.bucket_versions(completed, [current.token_range for current in held])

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
        """Have all hashes made anew with another seed, so that no collision stays hidden.

        The first replica that is alive begins; the others follow when they are compared with it.
        """
        replicas = {endpoint for current in self._membership.ranges(keyspace) for endpoint in current.replicas}
        here = self._membership.local_endpoint
        alive = [endpoint for endpoint in replicas if endpoint == here or self._membership.is_alive(endpoint)]
        if len(replicas) > 1 and min(alive, default="") == here:
            logger.info("all rows of keyspace %s were scrubbed; their hashes are made anew", keyspace)
            replica = self._replicas[keyspace]
            await asyncio.wrap_future(replica.rebuild(replica.epoch + 1))


#: The mark that tells the next bucket.
_MARK: Final = "scrub"


@dataclass(frozen=True, slots=True)
class BucketReport:
    """The result of reading a bucket again."""

    bucket: int
    rows_read: int
    rows_damaged: int
    drifted: bool
    """The index was not that of the rows; it is being made anew."""


def scrub_next(replica: Replica) -> BucketReport:
    """Scrub the next bucket, and note that it was done. Blocks.

    Raises:
        StoreError: it could not be read; the next call goes on behind it.
    """
    mark = replica.store.read_mark(_MARK)
    bucket = 0 if mark is None else int.from_bytes(mark, "big") % BUCKETS
    try:
        return scrub_bucket(replica, bucket)
    finally:
        replica.store.write_mark(_MARK, ((bucket + 1) % BUCKETS).to_bytes(2, "big"))


def scrub_bucket(replica: Replica, bucket: int) -> BucketReport:
    """Read all rows of a bucket again, move damaged ones aside, and compare the index with them. Blocks.

    Raises:
        StoreError: it could not be read.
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
        logger.warning("scrub: %d damaged rows were moved aside; the next repair brings them back", moved)
    elif damaged:
        logger.warning(
            "scrub: %d rows are damaged, one is %r; a repair that needs them fails", len(damaged), damaged[0]
        )
    drifted = not replica.is_sound(bucket)
    if drifted:
        logger.warning("scrub: the index was not that of the rows, and is made anew")
        replica.rebuild()
    return BucketReport(bucket, rows, len(damaged), drifted)
