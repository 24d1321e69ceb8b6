"""The index made by a scan: goal - it is that of the rows whatever is written meanwhile, and holds no old pages up."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import pytest

from antientropy import LmdbRowStore, MemoryRowStore, Replica, Row, RowDigests, TokenRange
from antientropy.core.index import Index
from antientropy.replica import indexed as replica_module
from antientropy.stores.base import RowReader, RowStore

FULL = TokenRange.full()
ROWS = 500
CHUNK_ROWS = 20


class Disturbed:
    """A store that gives few rows at a time; somebody writes before each view, and after each of its chunks."""

    def __init__(self, store: RowStore, write: Callable[[], object]) -> None:
        self._store = store
        self.write = write
        self.chunks: list[int] = []
        """Of each view."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def rest(self) -> None:
        """Nobody writes any more."""
        self.write = lambda: None

    def read(self, on_open: Callable[[], None] = lambda: None) -> RowReader:
        self.write()
        self.chunks.append(0)
        return cast("RowReader", DisturbedReader(self._store.read(on_open), self))


class DisturbedReader:
    def __init__(self, reader: RowReader, store: Disturbed) -> None:
        self._reader = reader
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        for part in self._reader.digests(ranges):
            for start in range(0, len(part), CHUNK_ROWS):
                self._store.chunks[-1] += 1
                yield part.take(slice(start, start + CHUNK_ROWS))
                self._store.write()


@pytest.fixture(params=["memory", "lmdb"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[RowStore, RowStore]]:
    """A store to repair, and where the application writes."""
    if request.param == "memory":
        memory = MemoryRowStore()
        yield memory, memory
    else:
        with LmdbRowStore(tmp_path / "rows", durable=False) as store:
            yield store, store


def check(replica: Replica) -> None:
    """The index is that of the rows, made anew."""
    snapshot = replica.snapshot(FULL)
    expected = Index.empty(snapshot.tree.depth, snapshot.epoch)
    for part in snapshot.digests([FULL]):
        expected.add_rows(part)
    assert snapshot.root.count >= ROWS
    assert snapshot.index.equals(expected)
    snapshot.close()


def check_beside_writes(store: RowStore, written: RowStore) -> None:
    """Between all chunks of a scan rows are put, replaced and deleted, wherever they lie."""
    written.apply([Row(b"%d" % number, 1, b"") for number in range(ROWS)])
    chance, versions = random.Random(1), iter(range(2, 10**6))

    def write() -> None:
        keys = {b"%d" % chance.randrange(2 * ROWS) for _ in range(5)}
        written.apply([Row(key, next(versions), b"", deleted=chance.random() < 0.3) for key in keys])

    disturbed = Disturbed(store, write)
    with Replica(cast("RowStore", disturbed)) as replica:
        disturbed.rest()
        check(replica)
        disturbed.write = write
        replica.rebuild(epoch=3).result()
        disturbed.rest()
        assert replica.epoch == 3
        check(replica)


def test_what_is_written_during_the_scan_counts_once(
    stores: tuple[RowStore, RowStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_module, "_ROWS_PER_VIEW", 3 * CHUNK_ROWS)
    check_beside_writes(*stores)


def test_rows_that_share_a_token_are_read_in_one_view(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some 25 rows have each token, more than a chunk, and the next token has rows too."""
    monkeypatch.setattr(replica_module, "_ROWS_PER_VIEW", 1)
    monkeypatch.setattr("antientropy.core.hashing.token_of", lambda key: int(key) % 20)
    store = MemoryRowStore()
    check_beside_writes(store, store)


def test_a_file_does_not_grow_by_all_that_is_written_during_the_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_module, "_ROWS_PER_VIEW", 2 * CHUNK_ROWS)
    with LmdbRowStore(tmp_path, durable=False) as store:
        store.apply([Row(b"%d" % number, 1, bytes(100)) for number in range(10 * ROWS)])
        versions = iter(range(2, 10**6))

        def write(rows: Iterable[int] = range(10)) -> None:
            for number in rows:
                store.apply([Row(b"%d" % number, next(versions), bytes(100))])

        write()
        before = store.stored_bytes
        disturbed = Disturbed(store, write)
        with Replica(cast("RowStore", disturbed)):
            assert sum(disturbed.chunks) >= 10 * ROWS / CHUNK_ROWS
            # One view for all would keep three pages of each of 2,500 transactions.
            assert store.stored_bytes - before < 1_000_000
