"""The scrub: goal - damaged rows are found, moved aside and brought back by repair; a drifted index is made anew."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import lmdb
import numpy as np
import pytest
from repair_cluster import cluster, repaired, until

from antientropy import (
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairState,
    Replica,
    Row,
    StoreCorruptError,
    StoreError,
    TokenRange,
)
from antientropy.core.rows import Changes
from antientropy.core.tokens import BUCKETS
from antientropy.maintenance import BucketScrubReport, scrub_bucket, scrub_next_bucket
from antientropy.stores.memory import MemoryReader

FULL = TokenRange.full()
ROWS = [
    Row(b"key%d" % number, 1 + number, b"" if number % 7 == 0 else b"value", number % 7 == 0) for number in range(900)
]


def overwrite(path: Path, change: Callable[[bytes], bytes], keys: list[bytes]) -> None:
    """As the disk would: behind the store's back."""
    with lmdb.open(str(path), max_dbs=5) as environment:
        database = environment.open_db(b"rows")
        with environment.begin(write=True, db=database) as transaction:
            for key in keys:
                place = Row(key, 0, b"").token.to_bytes(8, "big") + key
                stored = transaction.get(place)
                assert stored is not None
                transaction.put(place, change(bytes(stored)))


def scrub_all(replica: Replica) -> list[BucketScrubReport]:
    reports = [scrub_bucket(replica, bucket) for bucket in range(BUCKETS)]
    return [report for report in reports if report.rows_damaged or report.has_drifted]


@pytest.mark.parametrize(
    "change",
    [
        lambda stored: stored[:-1] + bytes([stored[-1] ^ 1]),
        lambda stored: stored + b"longer",
        lambda stored: bytes([stored[0] ^ 1]) + stored[1:],
        lambda stored: stored[:8] + bytes([stored[8] ^ 1]) + stored[9:],
        lambda stored: stored[:20] + bytes([stored[20] ^ 1]) + stored[21:],
    ],
    ids=["value", "length", "version", "flag", "digest"],
)
def test_damaged_rows_are_moved_aside_and_brought_back(tmp_path: Path, change: Callable[[bytes], bytes]) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply(ROWS)
    rotten = [b"key1", b"key500", b"key7"]
    overwrite(tmp_path, change, rotten)
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        with pytest.raises(StoreCorruptError, match="scrub this replica"):
            list(store.read().rows_at(sorted(row.token for row in ROWS)))
        assert sum(report.rows_damaged for report in scrub_all(replica)) == 3
        assert set(store.read_quarantined()) == set(rotten)
        assert store.get(b"key1") is None
        assert store.row_count == replica.root(FULL).count == 897
        assert scrub_all(replica) == []
        assert store.apply([row for row in ROWS if row.key in rotten], from_repair=True) == 3
        with Replica(MemoryRowStore()) as sound:
            sound.store.apply(ROWS)
            assert sound.root(FULL) == replica.root(FULL)
        assert store.tombstone_count == sum(row.deleted for row in ROWS)
        assert sum(map(len, store.read().tombstones(2**63))) == store.tombstone_count


def test_a_row_that_was_overwritten_meanwhile_stays(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply(ROWS)
        place = ROWS[1].token.to_bytes(8, "big") + ROWS[1].key
        assert store.quarantine([place, b"\0" * 8 + b"never"]) == 0
        assert store.row_count == 900


def drift_of_a_leaf(replica: Replica) -> None:
    replica._record_changes(Changes.from_lists([ROWS[5].token], [1], [b"\1" * 16], [1]))


def drift_of_a_sketch(replica: Replica) -> None:
    index = replica._get_index()
    index.bank.apply_changes(np.array([ROWS[5].token], np.uint64), np.array([1], np.uint64), np.array([1], np.int8))


def drift_of_the_root(replica: Replica) -> None:
    replica._get_index().tree.levels[0].counts[0] += 1


@pytest.mark.parametrize("drift", [drift_of_a_leaf, drift_of_a_sketch, drift_of_the_root])
@pytest.mark.parametrize("depth", [1, 2, 4])
def test_drift_is_reported_and_the_index_made_anew(drift: Callable[[Replica], None], depth: int) -> None:
    store, bucket = MemoryRowStore(), ROWS[5].token >> 56
    with Replica(store, tree_depth=depth) as replica:
        store.apply(ROWS)
        sound = replica.root(FULL)
        drift(replica)
        report = scrub_bucket(replica, bucket)
        assert (report.has_drifted, report.rows_damaged) == (True, 0)
        replica.rebuild().result(20)
        assert replica.root(FULL) == sound
        assert not scrub_bucket(replica, bucket).has_drifted


def test_it_goes_on_where_it_was(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        store.apply(ROWS[:50])
        assert [scrub_next_bucket(replica).bucket for _ in range(3)] == [0, 1, 2]
        store.write_metadata("scrub", b"\0\xff")
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        assert [scrub_next_bucket(replica).bucket for _ in range(2)] == [255, 0]


class Unreadable(MemoryRowStore):
    broken = False

    def read(self, on_open: Callable[[], None] = lambda: None) -> MemoryReader:
        if self.broken:
            raise StoreError("the disk has gone")
        return super().read(on_open)


async def test_it_survives_a_failing_store(caplog: pytest.LogCaptureFixture) -> None:
    store = Unreadable()
    store.apply(ROWS)
    async with cluster(store, config=RepairConfig(scrub_period_seconds=0.256)) as made:
        await until(lambda: made[0].service._replicas["kv"].is_ready)
        store.broken = True
        await until(lambda: made[0].service.metrics.value("antientropy_scrub_failures_total", keyspace="kv") > 1, 20)
        store.broken = False
        await until(lambda: made[0].service.metrics.value("antientropy_scrub_rows_read_total", keyspace="kv") > 900, 20)
    assert "scrub failed: the disk has gone" in caplog.text


# --- run by the service ---


async def test_a_service_scrubs_by_itself_and_the_next_repair_brings_back_what_was_damaged(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path / "a", durable=False) as one, LmdbRowStore(tmp_path / "b", durable=False) as other:
        for store in (one, other):
            store.apply(ROWS)
        one.close()
        overwrite(tmp_path / "a", lambda stored: stored[:-1] + bytes([stored[-1] ^ 1]), [b"key1", b"key2"])
        with LmdbRowStore(tmp_path / "a", durable=False) as damaged:
            async with cluster(damaged, other, config=RepairConfig(scrub_period_seconds=0.5)) as made:
                metrics = made[0].service.metrics

                def counted(name: str) -> float:
                    return metrics.value(f"antientropy_scrub_{name}_total", keyspace="kv")

                await until(lambda: counted("rows_read") >= len(ROWS), 30)
                assert (counted("rows_damaged"), counted("drifts")) == (2, 0)
                assert damaged.row_count == len(ROWS) - 2
                last = (await repaired(made[0]))[-1]
                assert (last.state, last.statistics.rows_moved) == (RepairState.COMPLETED, 2)
                assert made.equal()


@pytest.mark.parametrize("coordinator", [0, 1, 2])
async def test_damaged_rows_that_a_repair_meets_do_not_keep_others_from_being_repaired(
    tmp_path: Path, coordinator: int
) -> None:
    """Method: one replica is damaged, one was wiped; what the former cannot give comes from the third."""
    rotten = [b"key%d" % number for number in range(0, 900, 90)]
    with LmdbRowStore(tmp_path, durable=False) as store:
        store.apply(ROWS)
    overwrite(tmp_path, lambda stored: stored[:20] + bytes([stored[20] ^ 1]) + stored[21:], rotten[:5])
    overwrite(tmp_path, lambda stored: stored + b"x", rotten[5:])
    sound = MemoryRowStore()
    sound.apply(ROWS)
    with LmdbRowStore(tmp_path, durable=False) as damaged:
        async with cluster(damaged, MemoryRowStore(), sound) as made:
            last = (await repaired(made[coordinator]))[-1]
            assert last.state is RepairState.COMPLETED
            assert made[1].rows() == made[2].rows() == {row.key: row for row in ROWS}
            assert damaged.row_count == len(ROWS), "those that were moved aside came back"
            assert 0 < len(set(damaged.read_quarantined()) & set(rotten)) == len(damaged.read_quarantined())


async def test_after_a_round_one_replica_begins_a_new_epoch_and_the_others_follow() -> None:
    stores = [MemoryRowStore() for _ in range(3)]
    for store in stores:
        store.apply(ROWS)
    # The first of those that are alive begins; a scrub of the others begins nothing.
    configs = [RepairConfig(scrub_period_seconds=seconds) for seconds in (0.3, 0.3, 0)]
    async with cluster(*stores, config=lambda number: configs[number]) as made:
        made.ring.dead = {made.ring.endpoints[0]}
        replicas = [node.service._replicas["kv"] for node in made.nodes]
        await until(lambda: replicas[1].epoch > 0, 30)
        assert replicas[2].epoch == 0
        made.ring.dead = set()
        stores[2].apply([Row(b"another", 1, b"value")])
        assert (await repaired(made[2]))[-1].state is RepairState.COMPLETED
        assert replicas[2].epoch > 0
        assert made.equal()
