"""The replica: goal - its index is at every moment that of the rows, whatever is written, rebuilt, killed or kept."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from antientropy import (
    LmdbRowStore,
    MemoryRowStore,
    Replica,
    ReplicaSnapshot,
    Row,
    RowDigests,
    RowReader,
    StoreClosedError,
    StoreError,
    TokenRange,
)
from antientropy.core.index import Index
from antientropy.core.merkle import EMPTY_ROOT
from antientropy.core.tokens import TOKEN_MAX, node_range
from antientropy.core.tombstones import find_expired
from antientropy.stores.memory import MemoryReader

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


def until(condition: Callable[[], bool], seconds: float = 20.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.002)


def numbered(count: int, version: int = 1, first: int = 0) -> list[Row]:
    return [Row(b"key%d" % number, version, b"v%d" % version) for number in range(first, first + count)]


def made_of(digests: RowDigests, like: Index | ReplicaSnapshot) -> Index:
    tree = like.tree
    index = Index.empty(tree.depth, tree.epoch)
    index.add_rows(digests)
    return index


def digests_of(source: RowReader | ReplicaSnapshot, token_range: TokenRange = FULL) -> RowDigests:
    return RowDigests.concatenate([*source.digests([token_range])])


def brute_force(store: Store, token_range: TokenRange, floors: NDArray[np.uint64] | None) -> RowDigests:
    reader = store.read()
    rows = digests_of(reader, token_range)
    reader.close()
    return rows if floors is None else rows.take(~find_expired(rows, floors))


def check(replica: Replica, token_range: TokenRange = FULL, floors: NDArray[np.uint64] | None = None) -> None:
    """Snapshot and root of a quiet store are those of its rows."""
    assert isinstance(replica.store, MemoryRowStore | LmdbRowStore)
    rows = brute_force(replica.store, token_range, floors)
    snapshot = replica.snapshot(token_range, floors)
    try:
        expected = made_of(rows, snapshot)
        assert snapshot.tree.equals(expected.tree)
        assert snapshot.sketch.equals(expected.bank)
        found = digests_of(snapshot)
        assert found.tokens.tolist() == rows.tokens.tolist()
        assert found.digests.tolist() == rows.digests.tolist()
        assert snapshot.root == replica.root(token_range, floors) == expected.tree.root
        moved = list(snapshot.rows_at(np.unique(rows.tokens).tolist()))
        assert sorted(row.digest for row in moved) == sorted(
            high.to_bytes(8, "big") + low.to_bytes(8, "big") for high, low in rows.digests.tolist()
        )
    finally:
        snapshot.close()


some_rows = st.lists(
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
#: Any range, and ranges of whole nodes, as parts of a repair are.
ranges = st.tuples(tokens, tokens).map(lambda ends: TokenRange(min(ends), max(ends))) | nodes.map(
    lambda node: TokenRange(node_range(node[0], min(node[1:])).first, node_range(node[0], max(node[1:])).last)
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=40)
@given(
    batches=st.lists(some_rows, min_size=1, max_size=4),
    part=ranges,
    depth=st.integers(1, 3),
    epoch=st.integers(0, 3),
    floor=st.integers(0, 10),
    seed=st.integers(0, 99),
)
def test_the_index_is_that_of_the_rows(
    make_store: Callable[[], Store],
    batches: list[list[Row]],
    part: TokenRange,
    depth: int,
    epoch: int,
    floor: int,
    seed: int,
) -> None:
    store = make_store()
    store.apply(batches[0])
    floors = np.random.default_rng(seed).integers(0, floor + 1, 256).astype(np.uint64)
    with Replica(store, tree_depth=depth, epoch=epoch) as replica:
        for batch in batches[1:]:
            store.apply(batch)
            check(replica, part)
        check(replica)
        check(replica, FULL, floors)
        check(replica, part, floors)
        store.purge(floors, 5)
        check(replica, part, floors)
        store.purge(floors, 1_000)
        check(replica)
        assert replica.root(FULL, floors) == replica.root(FULL)
        assert replica.epoch == epoch
    store.close()


def test_a_snapshot_is_one_point_in_time(store: Store) -> None:
    store.apply(numbered(500))
    with Replica(store) as replica:
        before = replica.root(FULL)
        snapshot = replica.snapshot(FULL)
        store.apply(numbered(100, version=2))
        assert snapshot.root == before != replica.root(FULL)
        assert made_of(digests_of(snapshot), snapshot).equals(snapshot.index)
        snapshot.close()
        with pytest.raises(StoreClosedError):
            list(snapshot.digests([FULL]))


def test_a_snapshot_tells_nothing_outside_of_its_range(store: Store) -> None:
    rows = sorted(numbered(200), key=lambda row: row.token)
    store.apply(rows)
    part = TokenRange(rows[50].token, rows[99].token)
    with Replica(store) as replica:
        snapshot = replica.snapshot(part)
        assert snapshot.token_range == part
        assert len(digests_of(snapshot, FULL)) == 50
        assert list(snapshot.rows_at([row.token for row in rows])) == rows[50:100]
        snapshot.close()


def test_a_tree_deepens_while_rows_grow(store: Store) -> None:
    with Replica(store) as replica:
        assert replica.tree_depth == 1
        for start in range(0, 5_000, 500):
            store.apply(numbered(500, first=start))
            replica.root(FULL)
        until(lambda: replica.tree_depth == 2)
        check(replica)


def test_a_writer_takes_changes_in_when_many_wait(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.replica.indexed.PENDING_CHANGES_MAX", 10)
    with Replica(store) as replica:
        store.apply(numbered(9))
        assert replica._pending_count == 9
        with replica._index_lock:
            store.apply(numbered(3, version=2))
            assert replica._pending_count == 15, "never waits"
        store.apply([Row(b"one", 1, b"")])
        assert replica._pending_count == 0
        check(replica)


def test_rebuild_under_another_epoch_lasts(store: Store) -> None:
    store.apply(numbered(300))
    with Replica(store) as replica:
        before = replica.root(FULL)
        replica.rebuild(epoch=7).result()
        assert replica.epoch == 7
        after = replica.root(FULL)
        assert after.count == before.count
        assert after.digest != before.digest
        check(replica)
        for wrong in (-1, 2**32):
            with pytest.raises(ValueError, match="epoch"):
                replica.rebuild(epoch=wrong)
    with Replica(store) as again:
        assert again.epoch == 7
        assert again.root(FULL) == after


def test_writes_go_on_while_the_index_is_rebuilt(store: Store) -> None:
    """Method: four writers, a rebuilder that changes depth and epoch, snapshots checked by brute force."""
    store.apply(numbered(2_000))
    stop = threading.Event()

    def write(worker: int) -> None:
        chance = random.Random(worker)
        version = 2
        while not stop.is_set():
            rows = [Row(b"key%d" % chance.randrange(3_000), version, b"%d" % worker) for _ in range(20)]
            rows.append(Row(b"key%d" % chance.randrange(3_000), version, b"", deleted=True))
            store.apply(rows, from_repair=chance.random() < 0.3)
            version += 1

    with Replica(store) as replica, ThreadPoolExecutor(5) as pool:
        writers = [pool.submit(write, worker) for worker in range(4)]
        try:
            for number in range(12):
                rebuilding = replica.rebuild(epoch=number, tree_depth=1 + number % 4)
                snapshot = replica.snapshot(FULL if number % 2 else TokenRange(TOKEN_MAX // 7, TOKEN_MAX // 2))
                assert made_of(digests_of(snapshot), snapshot).equals(snapshot.index)
                snapshot.close()
                rebuilding.result()
                assert (replica.epoch, replica.tree_depth) == (number, 1 + number % 4)
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        check(replica)


def test_rebuilds_take_turns_also_if_a_caller_has_gone(store: Store) -> None:
    store.apply(numbered(100))
    with Replica(store) as replica:
        futures = [replica.rebuild(epoch=epoch) for epoch in range(1, 6)]
        futures[2].cancel()
        futures[-1].result(20)
        assert replica.epoch == 5
        check(replica)


class Failing(MemoryRowStore):
    broken = False

    def read(self, on_open: Callable[[], None] = lambda: None) -> RowReader:  # type: ignore[override]  # as any store
        if self.broken:
            raise StoreError("the disk has gone")
        return super().read(on_open)


def test_a_store_that_fails_ends_a_rebuild_and_changes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    store = Failing()
    store.apply(numbered(50))
    with Replica(store) as replica:
        before = replica.root(FULL)
        store.broken = True
        with pytest.raises(StoreError, match="gone"):
            replica.rebuild(epoch=3).result()
        assert "failed to rebuild" in caplog.text
        with pytest.raises(StoreError, match="gone"):
            replica.snapshot(FULL)
        store.broken = False
        store.apply(numbered(50, version=2))
        assert replica.epoch == 0
        assert replica.root(FULL) != before
        check(replica)


def test_a_store_that_fails_at_opening_can_be_opened_later() -> None:
    store = Failing()
    store.apply(numbered(50))
    store.broken = True
    replica = Replica(store)
    with pytest.raises(StoreError, match="gone"):
        replica.open()
    store.broken = False
    check(replica)
    replica.close()


def test_a_closed_replica() -> None:
    store = MemoryRowStore()
    replica = Replica(store)
    assert replica.root(FULL) == EMPTY_ROOT, "opens by itself"
    replica.close()
    replica.close()
    store.apply(numbered(1))
    uses: tuple[Callable[[], object], ...] = (
        replica.open,
        lambda: replica.root(FULL),
        lambda: replica.snapshot(FULL),
        replica.rebuild,
        lambda: replica.epoch,
    )
    for use in uses:
        with pytest.raises(StoreClosedError):
            use()


class Busy(MemoryRowStore):
    """A write comes just after a read has opened."""

    rows: Iterator[Row] | None = None

    def read(self, on_open: Callable[[], None] = lambda: None) -> RowReader:  # type: ignore[override]  # as any store
        reader = super().read(on_open)
        if self.rows is not None:
            self.apply([next(self.rows)])
        return reader


def test_a_write_just_after_a_read_is_not_forgotten() -> None:
    store = Busy()
    store.apply(numbered(50))
    store.apply([Row(b"gone", 1, b"", deleted=True)])
    floors = np.full(256, 2, np.uint64)
    with Replica(store) as replica:
        for version, part in ((5, FULL), (6, TokenRange(0, TOKEN_MAX - 1))):
            store.rows = iter(numbered(50, version))
            snapshot = replica.snapshot(part)
            assert made_of(digests_of(snapshot), snapshot).equals(snapshot.index)
            snapshot.close()
            before = replica.root(part, floors)
            store.rows = None
            assert replica.root(part, floors) != before
            check(replica, part, floors)


def test_a_scan_ends_with_its_replica() -> None:
    store = MemoryRowStore()
    store.apply([Row(b"key%d" % number, 1, b"") for number in range(100)])
    replica = Replica(store)
    digests, opened, closing = MemoryReader.digests, threading.Event(), threading.Event()

    def held(reader: MemoryReader, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        opened.set()
        assert closing.wait(10)
        yield from digests(reader, ranges)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemoryReader, "digests", held)
        opening = replica.open_in_background()
        assert opened.wait(10)
        with ThreadPoolExecutor(1) as pool:
            closed = pool.submit(replica.close)
            until(lambda: replica._closed)
            closing.set()
            with pytest.raises(StoreClosedError):
                opening.result(10)
            closed.result(10)
