"""Tests that scrubbing quarantines corrupt rows so that repair can restore them, and rebuilds an incorrect index."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import lmdb
import numpy as np
import pytest
from repair_cluster import memory_cluster, run_repair, wait_until

from antientropy import LmdbRowStore, MemoryRowStore, RepairConfig, RepairState, Row, RowReader, StoreError, TokenRange
from antientropy.core.rows import Changes
from antientropy.core.tokens import BUCKETS
from antientropy.errors import StoreCorruptError
from antientropy.repair.maintenance import BucketScrubReport, scrub_bucket, scrub_next_bucket
from antientropy.replica.indexed import Replica

FULL = TokenRange.full()
ROWS = [
    Row(b"key%d" % number, 1 + number, b"" if number % 7 == 0 else b"value", number % 7 == 0) for number in range(900)
]


def corrupt_rows(path: Path, change: Callable[[bytes], bytes], keys: list[bytes]) -> None:
    """Simulate disk corruption by modifying the stored bytes of `keys` directly in LMDB."""
    with lmdb.open(str(path), max_dbs=5) as environment:
        database = environment.open_db(b"rows")
        with environment.begin(write=True, db=database) as transaction:
            for key in keys:
                storage_key = Row(key, 0, b"").token.to_bytes(8, "big") + key
                stored = transaction.get(storage_key)
                assert stored is not None
                transaction.put(storage_key, change(bytes(stored)))


def scrub_all(replica: Replica) -> list[BucketScrubReport]:
    reports = [scrub_bucket(replica, bucket) for bucket in range(BUCKETS)]
    return [report for report in reports if report.rows_damaged or report.has_drifted]


@pytest.mark.slow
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
def test_corrupt_rows_are_quarantined_and_restored(tmp_path: Path, change: Callable[[bytes], bytes]) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply(ROWS)
    corrupt_keys = [b"key1", b"key500", b"key7"]
    corrupt_rows(tmp_path, change, corrupt_keys)
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        with pytest.raises(StoreCorruptError, match="scrub"):
            list(store.read().rows_at(sorted(row.token for row in ROWS)))
        assert sum(report.rows_damaged for report in scrub_all(replica)) == 3
        assert set(store.read_quarantined()) == set(corrupt_keys)
        assert store.get(b"key1") is None
        assert store.row_count == replica.root(FULL).count == 897
        assert scrub_all(replica) == []
        assert store.apply([row for row in ROWS if row.key in corrupt_keys], from_repair=True) == 3
        with Replica(MemoryRowStore()) as healthy:
            healthy.store.apply(ROWS)
            assert healthy.root(FULL) == replica.root(FULL)
        assert store.tombstone_count == sum(row.deleted for row in ROWS)
        assert sum(map(len, store.read().tombstones(2**63))) == store.tombstone_count


def test_quarantine_skips_rows_that_are_intact_or_missing(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply(ROWS)
        storage_key = ROWS[1].token.to_bytes(8, "big") + ROWS[1].key
        assert store.quarantine([storage_key, b"\0" * 8 + b"never"]) == 0
        assert store.row_count == 900


def corrupt_leaf(replica: Replica) -> None:
    replica._record_changes(Changes.from_lists([ROWS[5].token], [1], [b"\1" * 16], [1]))


def corrupt_sketch(replica: Replica) -> None:
    index = replica._get_index()
    index.bank.apply_changes(np.array([ROWS[5].token], np.uint64), np.array([1], np.uint64), np.array([1], np.int8))


def corrupt_root(replica: Replica) -> None:
    replica._get_index().tree.levels[0].counts[0] += 1


@pytest.mark.parametrize("drift", [corrupt_leaf, corrupt_sketch, corrupt_root])
@pytest.mark.parametrize("depth", [1, 2, 4])
def test_index_drift_is_reported_and_fixed_by_rebuild(drift: Callable[[Replica], None], depth: int) -> None:
    store, bucket = MemoryRowStore(), ROWS[5].token >> 56
    with Replica(store, tree_depth=depth) as replica:
        store.apply(ROWS)
        expected_root = replica.root(FULL)
        drift(replica)
        report = scrub_bucket(replica, bucket)
        assert (report.has_drifted, report.rows_damaged) == (True, 0)
        replica.rebuild().result(20)
        assert replica.root(FULL) == expected_root
        assert not scrub_bucket(replica, bucket).has_drifted


def test_scrub_resumes_from_saved_position(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        store.apply(ROWS[:50])
        assert [scrub_next_bucket(replica).bucket for _ in range(3)] == [0, 1, 2]
        store.write_metadata("scrub", b"\0\xff")
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        assert [scrub_next_bucket(replica).bucket for _ in range(2)] == [255, 0]


class UnreadableStore(MemoryRowStore):
    is_broken = False

    def read(self, on_open: Callable[[], None] = lambda: None) -> RowReader:
        if self.is_broken:
            raise StoreError("disk unavailable")
        return super().read(on_open)


@pytest.mark.slow
async def test_scrub_continues_after_store_errors(caplog: pytest.LogCaptureFixture) -> None:
    store = UnreadableStore()
    store.apply(ROWS)
    async with memory_cluster(store, config=RepairConfig(scrub_period_seconds=0.256)) as cluster:
        await wait_until(lambda: cluster[0].service._replicas["kv"].is_ready)
        store.is_broken = True
        await wait_until(
            lambda: cluster[0].service.metrics.value("antientropy_scrub_failures_total", keyspace="kv") > 1, 20
        )
        store.is_broken = False
        await wait_until(
            lambda: cluster[0].service.metrics.value("antientropy_scrub_rows_read_total", keyspace="kv") > 900, 20
        )
    assert "disk unavailable" in caplog.text


# --- background scrubbing ---


@pytest.mark.slow
async def test_service_scrubs_in_background_and_repair_restores_corrupt_rows(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path / "a", durable=False) as original, LmdbRowStore(tmp_path / "b", durable=False) as other:
        for store in (original, other):
            store.apply(ROWS)
        original.close()
        corrupt_rows(tmp_path / "a", lambda stored: stored[:-1] + bytes([stored[-1] ^ 1]), [b"key1", b"key2"])
        with LmdbRowStore(tmp_path / "a", durable=False) as corrupt_store:
            async with memory_cluster(corrupt_store, other, config=RepairConfig(scrub_period_seconds=0.5)) as cluster:
                metrics = cluster[0].service.metrics

                def read_counter(name: str) -> float:
                    return metrics.value(f"antientropy_scrub_{name}_total", keyspace="kv")

                await wait_until(lambda: read_counter("rows_read") >= len(ROWS), 30)
                assert (read_counter("rows_damaged"), read_counter("drifts")) == (2, 0)
                assert corrupt_store.row_count == len(ROWS) - 2
                last = (await run_repair(cluster[0]))[-1]
                assert (last.state, last.statistics.rows_moved) == (RepairState.COMPLETED, 2)
                assert cluster.is_converged()


@pytest.mark.slow
@pytest.mark.parametrize("coordinator", [0, 1, 2])
async def test_corrupt_rows_found_during_repair_do_not_block_other_rows(tmp_path: Path, coordinator: int) -> None:
    """An empty replica receives every row even if one of its two sources has corrupt rows."""
    corrupt_keys = [b"key%d" % number for number in range(0, 900, 90)]
    with LmdbRowStore(tmp_path, durable=False) as store:
        store.apply(ROWS)
    corrupt_rows(tmp_path, lambda stored: stored[:20] + bytes([stored[20] ^ 1]) + stored[21:], corrupt_keys[:5])
    corrupt_rows(tmp_path, lambda stored: stored + b"x", corrupt_keys[5:])
    healthy = MemoryRowStore()
    healthy.apply(ROWS)
    with LmdbRowStore(tmp_path, durable=False) as corrupt_store:
        async with memory_cluster(corrupt_store, MemoryRowStore(), healthy) as cluster:
            last = (await run_repair(cluster[coordinator]))[-1]
            assert last.state is RepairState.COMPLETED
            assert cluster[1].rows() == cluster[2].rows() == {row.key: row for row in ROWS}
            assert corrupt_store.row_count == len(ROWS), "quarantined rows must be restored"
            assert (
                0
                < len(set(corrupt_store.read_quarantined()) & set(corrupt_keys))
                == len(corrupt_store.read_quarantined())
            )


@pytest.mark.slow
async def test_one_replica_starts_new_epoch_after_full_scrub_and_others_follow() -> None:
    stores = [MemoryRowStore() for _ in range(3)]
    for store in stores:
        store.apply(ROWS)
    # Only the first live replica starts a new epoch when its scrub completes.
    configs = [RepairConfig(scrub_period_seconds=seconds) for seconds in (0.3, 0.3, 0)]
    async with memory_cluster(*stores, config=lambda number: configs[number]) as cluster:
        cluster.ring.dead = {cluster.ring.endpoints[0]}
        replicas = [node.service._replicas["kv"] for node in cluster.nodes]
        await wait_until(lambda: replicas[1].epoch > 0, 30)
        assert replicas[2].epoch == 0
        cluster.ring.dead = set()
        stores[2].apply([Row(b"another", 1, b"value")])
        assert (await run_repair(cluster[2]))[-1].state is RepairState.COMPLETED
        assert replicas[2].epoch > 0
        assert cluster.is_converged()
