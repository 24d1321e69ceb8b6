"""Tests that a replica's index always matches its rows, across writes, rebuilds, failures and restarts."""

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from effort import scale_for_soak
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from antientropy import LmdbRowStore, MemoryRowStore, Row, StoreError, TokenRange
from antientropy.core.index import Index
from antientropy.core.merkle import EMPTY_ROOT
from antientropy.core.rows import RowBatch, RowDigests
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tokens import ALL_TOKENS, TOKEN_MAX, TokenSet, node_range
from antientropy.core.tombstones import find_expired
from antientropy.errors import StoreClosedError
from antientropy.index.replica import EPOCH_KEY, Replica
from antientropy.index.snapshot import ReplicaSnapshot
from antientropy.limits import PENDING_CHANGES_MAX
from antientropy.stores.memory import MemoryReader
from antientropy.stores.row_io import read_rows
from antientropy.stores.source import StoreReader

FULL = TokenRange.full()
Store = MemoryRowStore | LmdbRowStore


@pytest.fixture(params=["memory", "lmdb"])
def make_store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[], Store]]:
    stores: list[Store] = []

    def make() -> Store:
        path = tmp_path / f"store{len(stores)}"
        stores.append(MemoryRowStore() if request.param == "memory" else LmdbRowStore(path, durable=False))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


@pytest.fixture
def store(make_store: Callable[[], Store]) -> Store:
    return make_store()


def wait_until(condition: Callable[[], bool], seconds: float = 20.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.002)


def make_rows(count: int, version: int = 1, first: int = 0) -> list[Row]:
    return [Row(b"key%d" % number, version, b"v%d" % version) for number in range(first, first + count)]


def build_index(digests: RowDigests, template: Index | ReplicaSnapshot) -> Index:
    tree = template.tree
    index = Index.empty(tree.depth, tree.epoch)
    index.add_rows(digests)
    return index


def read_digests(source: StoreReader | ReplicaSnapshot, token_range: TokenRange = FULL) -> RowDigests:
    return RowDigests.concatenate([*source.digests([token_range])])


def scan_digests(store: Store, token_range: TokenRange, purge_watermarks: NDArray[np.uint64] | None) -> RowDigests:
    reader = store.read()
    rows = read_digests(reader, token_range)
    reader.close()
    return rows if purge_watermarks is None else rows.take(~find_expired(rows, purge_watermarks))


def assert_index_matches_rows(
    replica: Replica, token_range: TokenRange = FULL, purge_watermarks: NDArray[np.uint64] | None = None
) -> None:
    """Assert that the snapshot and root of an idle store match its rows."""
    assert isinstance(replica.store, MemoryRowStore | LmdbRowStore)
    rows = scan_digests(replica.store, token_range, purge_watermarks)
    snapshot = replica.snapshot(TokenSet.of(token_range), purge_watermarks)
    try:
        expected = build_index(rows, snapshot)
        assert snapshot.tree.equals(expected.tree)
        assert snapshot.sketch.equals(expected.bank)
        actual = read_digests(snapshot)
        assert actual.tokens.tolist() == rows.tokens.tolist()
        assert actual.digests.tolist() == rows.digests.tolist()
        assert snapshot.root == replica.root(TokenSet.of(token_range), purge_watermarks) == expected.tree.root
        streamed_rows = list(
            RowBatch.concatenate(
                [*read_rows(replica.store, np.unique(rows.tokens).tolist(), SkippedRows(), purge_watermarks)]
            ).to_rows()
        )
        assert sorted(row.digest for row in streamed_rows) == sorted(
            high.to_bytes(8, "big") + low.to_bytes(8, "big") for high, low in rows.digests.tolist()
        )
    finally:
        snapshot.close()


row_batches = st.lists(
    st.builds(
        lambda key, version, value, deleted: Row(key, version, b"" if deleted else value, deleted),
        st.binary(min_size=1, max_size=2),
        st.integers(0, 9),
        st.binary(max_size=2),
        st.booleans(),
    ),
    max_size=40,
)
tokens = st.integers(0, TOKEN_MAX)
nodes = st.integers(1, 3).flatmap(lambda level: st.tuples(st.just(level), *2 * [st.integers(0, 16**level - 1)]))
#: Generates arbitrary ranges, and ranges aligned to tree nodes like those of repair sessions.
ranges = st.tuples(tokens, tokens).map(lambda bounds: TokenRange(min(bounds), max(bounds))) | nodes.map(
    lambda node: TokenRange(node_range(node[0], min(node[1:])).first, node_range(node[0], max(node[1:])).last)
)


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=scale_for_soak(20))
@given(
    batches=st.lists(row_batches, min_size=1, max_size=4),
    part=ranges,
    depth=st.integers(1, 3),
    epoch=st.integers(0, 3),
    watermark_max=st.integers(0, 10),
    seed=st.integers(0, 99),
)
def test_index_matches_rows(
    make_store: Callable[[], Store],
    batches: list[list[Row]],
    part: TokenRange,
    depth: int,
    epoch: int,
    watermark_max: int,
    seed: int,
) -> None:
    store = make_store()
    store.apply(batches[0])
    purge_watermarks = np.random.default_rng(seed).integers(0, watermark_max + 1, 256).astype(np.uint64)
    store.write_metadata(EPOCH_KEY, epoch.to_bytes(4, "big"))
    with Replica(store, tree_depth=depth) as replica:
        for batch in batches[1:]:
            store.apply(batch)
            assert_index_matches_rows(replica, part)
        assert_index_matches_rows(replica)
        assert_index_matches_rows(replica, FULL, purge_watermarks)
        assert_index_matches_rows(replica, part, purge_watermarks)
        store.purge(purge_watermarks, 5)
        assert_index_matches_rows(replica, part, purge_watermarks)
        store.purge(purge_watermarks, 1_000)
        assert_index_matches_rows(replica)
        assert replica.root(ALL_TOKENS, purge_watermarks) == replica.root(ALL_TOKENS)
        assert replica.epoch == epoch
    store.close()


def test_snapshot_is_isolated_from_later_writes(store: Store) -> None:
    store.apply(make_rows(500))
    with Replica(store) as replica:
        before = replica.root(ALL_TOKENS)
        snapshot = replica.snapshot(ALL_TOKENS)
        store.apply(make_rows(100, version=2))
        assert snapshot.root == before != replica.root(ALL_TOKENS)
        assert build_index(read_digests(snapshot), snapshot).equals(snapshot.index)
        snapshot.close()
        with pytest.raises(StoreClosedError):
            list(snapshot.digests([FULL]))


def test_snapshot_excludes_rows_outside_its_range(store: Store) -> None:
    rows = sorted(make_rows(200), key=lambda row: row.token)
    store.apply(rows)
    part = TokenRange(rows[50].token, rows[99].token)
    with Replica(store) as replica:
        snapshot = replica.snapshot(TokenSet.of(part))
        assert snapshot.tokens.span == part
        assert len(read_digests(snapshot, FULL)) == 50
        snapshot.close()


def test_tree_deepens_as_rows_are_added(store: Store) -> None:
    with Replica(store) as replica:
        assert replica.tree_depth == 1
        for start in range(0, 5_000, 500):
            store.apply(make_rows(500, first=start))
            replica.root(ALL_TOKENS)
        wait_until(lambda: replica.tree_depth == 2)
        assert_index_matches_rows(replica)


def test_writer_applies_pending_changes_above_the_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.index.replica.PENDING_CHANGES_MAX", 10)
    with Replica(store) as replica:
        store.apply(make_rows(9))
        assert replica._pending_count == 9
        with replica._index_lock:
            store.apply(make_rows(3, version=2))
            assert replica._pending_count == 15, "a writer must not wait for the index lock"
        store.apply([Row(b"one", 1, b"")])
        assert replica._pending_count == 0
        assert_index_matches_rows(replica)


def test_epoch_of_a_rebuild_is_persisted(store: Store) -> None:
    store.apply(make_rows(300))
    with Replica(store) as replica:
        before = replica.root(ALL_TOKENS)
        replica.rebuild(epoch=7).result()
        assert replica.epoch == 7
        after = replica.root(ALL_TOKENS)
        assert after.count == before.count
        assert after.digest != before.digest
        assert_index_matches_rows(replica)
        for invalid_epoch in (-1, 2**32):
            with pytest.raises(ValueError, match="epoch"):
                replica.rebuild(epoch=invalid_epoch)
    with Replica(store) as reopened:
        assert reopened.epoch == 7
        assert reopened.root(ALL_TOKENS) == after


@pytest.mark.slow
def test_writes_continue_while_the_index_is_rebuilt(store: Store) -> None:
    """Snapshots match their rows while four threads write and the index is rebuilt with new depths and epochs."""
    store.apply(make_rows(2_000))
    stop = threading.Event()

    def write(worker: int) -> None:
        rng = random.Random(worker)
        version = 2
        while not stop.is_set():
            rows = [Row(b"key%d" % rng.randrange(3_000), version, b"%d" % worker) for _ in range(20)]
            rows.append(Row(b"key%d" % rng.randrange(3_000), version, b"", deleted=True))
            store.apply(rows, from_repair=rng.random() < 0.3)
            version += 1

    with Replica(store) as replica, ThreadPoolExecutor(5) as pool:
        writers = [pool.submit(write, worker) for worker in range(4)]
        try:
            for number in range(12):
                replica._configured_depth = 1 + number % 4
                rebuild_future = replica.rebuild(epoch=number)
                snapshot = replica.snapshot(
                    TokenSet.of(FULL if number % 2 else TokenRange(TOKEN_MAX // 7, TOKEN_MAX // 2))
                )
                assert build_index(read_digests(snapshot), snapshot).equals(snapshot.index)
                snapshot.close()
                rebuild_future.result()
                assert (replica.epoch, replica.tree_depth) == (number, 1 + number % 4)
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        assert_index_matches_rows(replica)


def test_rebuilds_run_in_order_even_if_one_is_cancelled(store: Store) -> None:
    store.apply(make_rows(100))
    with Replica(store) as replica:
        futures = [replica.rebuild(epoch=epoch) for epoch in range(1, 6)]
        futures[2].cancel()
        futures[-1].result(20)
        assert replica.epoch == 5
        assert_index_matches_rows(replica)


class FailingStore(MemoryRowStore):
    is_broken = False

    def read(self, on_open: Callable[[], None] = lambda: None) -> StoreReader:
        if self.is_broken:
            raise StoreError("simulated disk failure")
        return super().read(on_open)


def test_store_failure_aborts_a_rebuild_and_keeps_the_old_index(caplog: pytest.LogCaptureFixture) -> None:
    store = FailingStore()
    store.apply(make_rows(50))
    with Replica(store) as replica:
        before = replica.root(ALL_TOKENS)
        store.is_broken = True
        with pytest.raises(StoreError, match="simulated"):
            replica.rebuild(epoch=3).result()
        assert "rebuild" in caplog.text
        with pytest.raises(StoreError, match="simulated"):
            replica.snapshot(ALL_TOKENS)
        store.is_broken = False
        store.apply(make_rows(50, version=2))
        assert replica.epoch == 0
        assert replica.root(ALL_TOKENS) != before
        assert_index_matches_rows(replica)


def test_open_can_be_retried_after_a_store_failure() -> None:
    store = FailingStore()
    store.apply(make_rows(50))
    store.is_broken = True
    replica = Replica(store)
    with pytest.raises(StoreError, match="simulated"):
        replica.open()
    store.is_broken = False
    assert_index_matches_rows(replica)
    replica.close()


def test_closed_replica_rejects_all_operations() -> None:
    store = MemoryRowStore()
    replica = Replica(store)
    assert replica.root(ALL_TOKENS) == EMPTY_ROOT, "the replica should open on first use"
    replica.close()
    replica.close()
    store.apply(make_rows(1))
    operations: tuple[Callable[[], object], ...] = (
        replica.open,
        lambda: replica.root(ALL_TOKENS),
        lambda: replica.snapshot(ALL_TOKENS),
        replica.rebuild,
        lambda: replica.epoch,
    )
    for operation in operations:
        with pytest.raises(StoreClosedError):
            operation()


class WriteAfterReadStore(MemoryRowStore):
    """A store that applies a write immediately after each reader is opened."""

    rows: Iterator[Row] | None = None

    def read(self, on_open: Callable[[], None] = lambda: None) -> StoreReader:
        reader = super().read(on_open)
        if self.rows is not None:
            self.apply([next(self.rows)])
        return reader


def test_write_just_after_opening_a_reader_is_not_lost() -> None:
    store = WriteAfterReadStore()
    store.apply(make_rows(50))
    store.apply([Row(b"gone", 1, b"", deleted=True)])
    purge_watermarks = np.full(256, 2, np.uint64)
    with Replica(store) as replica:
        for version, part in ((5, FULL), (6, TokenRange(0, TOKEN_MAX - 1))):
            store.rows = iter(make_rows(50, version))
            snapshot = replica.snapshot(TokenSet.of(part))
            assert build_index(read_digests(snapshot), snapshot).equals(snapshot.index)
            snapshot.close()
            before = replica.root(TokenSet.of(part), purge_watermarks)
            store.rows = None
            assert replica.root(TokenSet.of(part), purge_watermarks) != before
            assert_index_matches_rows(replica, part, purge_watermarks)


def test_closing_the_replica_aborts_its_scan() -> None:
    store = MemoryRowStore()
    store.apply([Row(b"key%d" % number, 1, b"") for number in range(100)])
    replica = Replica(store)
    digests, opened, closing = MemoryReader.digests, threading.Event(), threading.Event()

    def read_digests_slowly(reader: MemoryReader, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        opened.set()
        assert closing.wait(10)
        yield from digests(reader, ranges)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryReader, "digests", read_digests_slowly)
        open_future = replica.open_in_background()
        assert opened.wait(10)
        with ThreadPoolExecutor(1) as pool:
            close_future = pool.submit(replica.close)
            wait_until(lambda: replica._closed)
            closing.set()
            with pytest.raises(StoreClosedError):
                open_future.result(10)
            close_future.result(10)


def test_write_succeeds_while_closing_waits_for_a_rebuild(monkeypatch: pytest.MonkeyPatch) -> None:
    store, started, resume = MemoryRowStore(), threading.Event(), threading.Event()

    def read_digests_slowly(*_: object) -> list[RowDigests]:
        started.set()
        assert resume.wait(20)
        return []

    def is_closing() -> bool:
        try:
            replica.open()
        except StoreClosedError:
            return True
        return False

    with Replica(store) as replica, ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(MemoryReader, "digests", read_digests_slowly)
        replica.rebuild()
        assert started.wait(20)
        pool.submit(replica.close)
        wait_until(is_closing)
        try:
            assert store.apply(Row(b"%d" % number, 1, b"") for number in range(PENDING_CHANGES_MAX))
        finally:
            resume.set()
