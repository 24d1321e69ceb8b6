"""Tests that an index scan stays correct under concurrent writes and does not pin old LMDB pages."""

import math
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import pytest

from antientropy import LmdbRowStore, MemoryRowStore, Row, TokenRange
from antientropy.core.index import Index
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import ALL_TOKENS
from antientropy.index import build
from antientropy.index.replica import Replica
from antientropy.stores.base import RowStore
from antientropy.stores.source import StoreReader

FULL = TokenRange.full()
ROW_COUNT = 500
CHUNK_ROWS = 20


class InterleavingStore:
    """A store wrapper that reads in small chunks, and calls `write` before each read view and after each chunk."""

    def __init__(self, store: RowStore, write: Callable[[], object]) -> None:
        self._store = store
        self.write = write
        self.chunks_per_view: list[int] = []
        """The number of chunks read from each view."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def stop_writes(self) -> None:
        """Stop injecting writes."""
        self.write = lambda: None

    def read(self, on_open: Callable[[], None] = lambda: None) -> StoreReader:
        self.write()
        self.chunks_per_view.append(0)
        return cast("StoreReader", InterleavingReader(self._store.read(on_open), self))


class InterleavingReader:
    def __init__(self, reader: StoreReader, store: InterleavingStore) -> None:
        self._reader = reader
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        for part in self._reader.digests(ranges):
            for start in range(0, len(part), CHUNK_ROWS):
                self._store.chunks_per_view[-1] += 1
                yield part.take(slice(start, start + CHUNK_ROWS))
                self._store.write()


@pytest.fixture(params=["memory", "lmdb"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[RowStore, RowStore]]:
    """Yield the store to index and the store that the application writes to."""
    if request.param == "memory":
        memory = MemoryRowStore()
        yield memory, memory
    else:
        with LmdbRowStore(tmp_path / "rows", durable=False) as store:
            yield store, store


def assert_index_matches_rows(replica: Replica) -> None:
    """Assert that the replica's index equals one built from scratch from its rows."""
    snapshot = replica.snapshot(ALL_TOKENS)
    expected = Index.empty(snapshot.tree.depth, snapshot.epoch)
    for part in snapshot.digests([FULL]):
        expected.add_rows(part)
    assert snapshot.root.count >= ROW_COUNT
    assert snapshot.index.equals(expected)
    snapshot.close()


def check_scan_with_concurrent_writes(store: RowStore, application_store: RowStore) -> None:
    """Check the index after scans with random inserts, updates and deletes between all chunks."""
    application_store.apply([Row(b"%d" % number, 1, b"") for number in range(ROW_COUNT)])
    rng, versions = random.Random(1), iter(range(2, 10**6))

    def write() -> None:
        keys = {b"%d" % rng.randrange(2 * ROW_COUNT) for _ in range(5)}
        application_store.apply([Row(key, next(versions), b"", deleted=rng.random() < 0.3) for key in keys])

    interleaving_store = InterleavingStore(store, write)
    with Replica(cast("RowStore", interleaving_store)) as replica:
        interleaving_store.stop_writes()
        assert_index_matches_rows(replica)
        interleaving_store.write = write
        replica.rebuild(epoch=3).result()
        interleaving_store.stop_writes()
        assert replica.epoch == 3
        assert_index_matches_rows(replica)


def test_writes_during_the_scan_are_counted_once(
    stores: tuple[RowStore, RowStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "_ROWS_PER_READER", 3 * CHUNK_ROWS)
    check_scan_with_concurrent_writes(*stores)


def test_rows_that_share_a_token_are_read_in_one_view(monkeypatch: pytest.MonkeyPatch) -> None:
    """The index stays correct when the rows of one token exceed the chunk size."""
    monkeypatch.setattr(build, "_ROWS_PER_READER", 1)
    monkeypatch.setattr("antientropy.core.hashing.token_of", lambda key: int(key) % 20)
    store = MemoryRowStore()
    check_scan_with_concurrent_writes(store, store)


@pytest.mark.slow
def test_writes_during_the_scan_do_not_bloat_the_data_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "_ROWS_PER_READER", 2 * CHUNK_ROWS)
    # On a busy machine, a stall before the first chunk would pass for a sort, which prolongs the view.
    monkeypatch.setattr(build, "_READER_SECONDS_MAX", math.inf)
    with LmdbRowStore(tmp_path, durable=False) as store:
        store.apply([Row(b"%d" % number, 1, bytes(100)) for number in range(10 * ROW_COUNT)])
        versions = iter(range(2, 10**6))

        def write(rows: Iterable[int] = range(10)) -> None:
            for number in rows:
                store.apply([Row(b"%d" % number, next(versions), bytes(100))])

        write()
        before = store.stored_bytes
        interleaving_store = InterleavingStore(store, write)
        with Replica(cast("RowStore", interleaving_store)):
            assert sum(interleaving_store.chunks_per_view) >= 10 * ROW_COUNT / CHUNK_ROWS
            # A single long-lived view would pin three pages for each of the 2,500 transactions.
            assert store.stored_bytes - before < 1_000_000
