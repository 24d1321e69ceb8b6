"""Tests that an exception from a signal handler leaves a row store without a false tree or a held lock."""

import errno
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from effort import scale_for_soak
from interleaving import interleave
from interrupts import call_in_thread, send_signals
from repair_cluster import Store, make_rows, memory_cluster, run_repair
from row_stores import KINDS, open_store

from antientropy import LmdbRowStore, MemoryRowStore, RepairState, Row, StoreError, TokenRange
from antientropy.core.rows import RowBatch
from antientropy.core.tokens import ALL_TOKENS, PARTITIONS
from antientropy.core.tombstones import WRITE_FENCE_KEY, decode_versions, encode_versions
from antientropy.index import replica as indexed
from antientropy.index.replica import Replica
from antientropy.stores.lmdb import LmdbTransaction
from antientropy.stores.table.state import Table

FULL = TokenRange.full()


@pytest.fixture(params=KINDS)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    store = open_store(request.param, tmp_path)
    yield store
    call_in_thread(store.close)


def make_row(version: int) -> Row:
    return Row(b"key%d" % (version % 23), version, b"" if version % 3 else b"value", deleted=version % 3 > 0)


def read_snapshot(store: Store, _: int) -> None:
    with closing(store.read()) as reader:
        reader.scrub(FULL)
        list(reader.rows_at([row.token for row in store.scan(limit=2)]))


WRITES: list[Callable[[Store, int], object]] = [
    lambda store, version: store.put(make_row(version).key, b"put", version_min=version),
    lambda store, version: store.apply([make_row(version), make_row(version + 1)]),
    lambda store, version: store.write([make_row(version)], [make_row(version + 1)]),
    lambda store, version: store.apply_batch(RowBatch.from_winners([make_row(version)])),
    lambda store, version: store.purge(np.full(PARTITIONS, version - 10, np.uint64), 5),
    lambda store, version: store.drop_range(TokenRange(version % 8 << 61, (version % 8 << 61) + 2**60)),
    lambda store, version: store.write_metadata(
        WRITE_FENCE_KEY, encode_versions(np.full(PARTITIONS, version, np.uint64))
    ),
]
READS: list[Callable[[Store, int], object]] = [
    lambda store, version: store.get(make_row(version).key),
    lambda store, version: store.versions_to_exceed([make_row(version).key]),
    lambda store, _: store.scan(limit=3),
    lambda store, _: store.read_batch(FULL, None, 3, 1_000),
    lambda store, _: (store.read_metadata(WRITE_FENCE_KEY), store.stored_bytes),
    read_snapshot,
]


def check_store(store: Store, replica: Replica) -> None:
    """Compare all that is derived from the rows with a new store that has the same rows."""
    root, rows, copy = replica.root(ALL_TOKENS), store.scan(), MemoryRowStore()
    copy.apply(rows)
    with Replica(copy, tree_depth=1) as expected:
        assert root == expected.root(ALL_TOKENS)
    assert rows == [row for row in store.get_many([row.key for row in copy.scan()]) if row]
    assert (store.row_count, store.tombstone_count) == (copy.row_count, copy.tombstone_count)
    assert store.versions_to_exceed([b"absent"])[0] >= decode_versions(store.read_metadata(WRITE_FENCE_KEY))[0]
    store.write_metadata("writable", b"")


@pytest.mark.slow
def test_tree_matches_the_rows_after_each_interrupted_call(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexed, "PENDING_CHANGES_MAX", 8)  # The writer then also updates the tree.
    versions, calls = count(100, 2), [*WRITES, *READS]

    def call(number: int) -> None:
        version = next(versions)
        if version % 5 == 0:
            store.apply([make_row(version)])
        calls[number % len(calls)](store, version)

    with send_signals() as interrupter:
        replica = Replica(store, tree_depth=1)
        replica.open()
        for number in range(scale_for_soak(400, factor=20)):
            interrupter.interrupt(partial(call, number), within_seconds=0.001)
            call_in_thread(partial(check_store, store, replica))
    replica.close()
    assert store.interrupted_write_count > 0


@pytest.mark.slow
async def test_next_repair_sends_every_row_that_interrupted_writes_have_stored(store: Store) -> None:
    numbers = count()
    async with memory_cluster(store, MemoryRowStore()) as cluster:
        for number in range(20):
            with send_signals() as interrupter:
                for _ in range(10):
                    interrupter.interrupt(lambda: store.put(b"%d" % next(numbers), b"", version_min=1), 0.0002)
            assert (await run_repair(cluster[number % 2]))[-1].state is RepairState.COMPLETED
            assert cluster.is_converged()


@pytest.mark.slow
def test_store_can_be_reopened_after_an_interrupted_open_or_close(tmp_path: Path) -> None:
    opened: list[LmdbRowStore] = []

    def open_and_close() -> None:
        opened.append(LmdbRowStore(tmp_path, durable=False))
        opened[-1].read()
        opened[-1].close()

    with send_signals() as interrupter:
        for _ in range(scale_for_soak(500, factor=8)):
            interrupter.interrupt(open_and_close, within_seconds=0.002, signals_max=1)
            while opened:
                call_in_thread(opened.pop().close)
            call_in_thread(lambda: LmdbRowStore(tmp_path, durable=False).close())


def test_interrupted_close_unlocks_the_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = LmdbRowStore(tmp_path, durable=False)
    monkeypatch.setattr(reader := store.read(), "close", Mock(side_effect=[KeyboardInterrupt, None]))
    with pytest.raises(KeyboardInterrupt):
        store.close()
    LmdbRowStore(tmp_path, durable=False).close()
    del reader


def test_time_limit_is_not_reported_as_a_failed_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with LmdbRowStore(tmp_path, durable=False) as store:
        monkeypatch.setattr(LmdbTransaction, "put", Mock(side_effect=TimeoutError(errno.ETIMEDOUT, "time limit")))
        with pytest.raises(TimeoutError):
            store.apply([make_row(1)])


def interrupt_after_commit(store: Store, row: Row) -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(TimeoutError):  # noqa: PT012 - the patch must end too
        patch.setattr(store, "_listener", Mock(side_effect=TimeoutError))
        store.apply([row])


def test_snapshot_from_before_an_interrupted_write_fails_instead_of_showing_it(store: Store) -> None:
    with Replica(store) as replica, replica.snapshot(ALL_TOKENS) as snapshot:
        interrupt_after_commit(store, make_row(1))
        with pytest.raises(StoreError, match="interrupted"):
            list(snapshot.digests([FULL]))


def test_index_that_was_built_during_an_interrupted_write_is_built_again(store: Store) -> None:
    with Replica(store) as replica:
        with interleave(replica, "_report_progress", partial(interrupt_after_commit, store, make_row(1))):
            replica.rebuild().result()
        check_store(store, replica)


def test_failed_write_keeps_the_index(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path, durable=False, map_bytes_max=2**20) as store, Replica(store) as replica:
        with pytest.raises(StoreError):
            store.apply(make_rows(2_000, value=bytes(1_000)))
        assert replica.is_ready


def test_write_that_is_interrupted_after_its_index_is_installed_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish_write = Table.finish_write

    def finish_and_interrupt(*arguments) -> None:
        monkeypatch.undo()
        finish_write(*arguments)
        raise KeyboardInterrupt

    with open_store("application", tmp_path) as store, Replica(store, tree_depth=1) as replica:
        store.apply([make_row(3)])
        monkeypatch.setattr(Table, "finish_write", finish_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.apply([make_row(6)])
        assert store.row_count == 2
        check_store(store, replica)
        store.close()
        store.claim("cluster")  # The next use compares the table with the stored checksum.
        assert store.row_count == 2
