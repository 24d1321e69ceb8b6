"""A ``ShardedStore`` on two members, each of which has all rows in a ``SqlRowStore`` on SQLite."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import batched, count, cycle
from tempfile import TemporaryDirectory
from typing import Any, Final

from antientropy import ShardedStore, SqlRowStore
from benchmarks.floors.bare_server import Handler, serve_and_connect
from benchmarks.floors.members import run_pair
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper import Gossiper

_VALUE: Final = "v" * 100
_READY_SECONDS_MAX: Final = 60.0
_PAGE_ROWS: Final = 1_000
_SAVE: Final = "REPLACE INTO rows VALUES (?, ?, ?)"


class _BareStore:
    """Runs each statement on a local database, and through gRPC on that of a peer."""

    def __init__(self, directory: str, stack: ExitStack) -> None:
        self._local, remote = (self._open(f"{directory}/bare{number}.db", stack) for number in range(2))
        self._call: Handler = stack.enter_context(
            serve_and_connect(lambda request: json.dumps(self._run(remote, *json.loads(request))).encode())
        )
        self._versions = count(1)

    @staticmethod
    def _open(path: str, stack: ExitStack) -> sqlite3.Connection:
        database = stack.enter_context(closing(sqlite3.connect(path, check_same_thread=False)))
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE rows (key PRIMARY KEY, value, version)")
        return database

    @staticmethod
    def _run(database: sqlite3.Connection, statement: str, arguments: list[Any]) -> list[Any]:
        with database:
            return (database.executemany if statement == _SAVE else database.execute)(statement, arguments).fetchall()

    def _run_on_both(self, statement: str, *arguments: Any) -> list[Any]:
        json.loads(self._call(json.dumps([statement, arguments]).encode()))
        return self._run(self._local, statement, [*arguments])

    def get(self, key: str) -> list[Any]:
        return self._run_on_both("SELECT * FROM rows WHERE key = ?", key)

    def save(self, *keys: str) -> None:
        self._run_on_both(_SAVE, *((key, _VALUE, next(self._versions)) for key in keys))

    def put(self, key: str) -> None:
        self.get(key)
        self.save(key)

    def update(self, key: str) -> None:
        self.save(f"~{key}")
        self.put(key)
        self.get(f"~{key}")

    def scan(self) -> None:
        after = ""
        while page := self._run_on_both("SELECT * FROM rows WHERE key > ? ORDER BY key LIMIT ?", after, _PAGE_ROWS):
            after = page[-1][0]


@contextmanager
def _open_stores(size: int, *, has_rows: bool = True) -> Iterator[tuple[ShardedStore, _BareStore, Iterator[str]]]:
    """Yield a store with ``size`` rows, its floor, and its keys in a cycle."""
    stores: list[ShardedStore] = []
    keys = [f"key{number}" for number in range(size)]
    with TemporaryDirectory() as directory, ExitStack() as stack:

        def set_up(member: Gossiper) -> None:
            rows = SqlRowStore(partial(sqlite3.connect, f"{directory}/{len(stores)}.db"), "rows")
            stores.append(ShardedStore(member, "rows", rows, replication_factor=2, updates=True))

        first, _ = stack.enter_context(run_pair(set_up))
        if not has_rows:
            worker = Gossiper("benchmark", listen="127.0.0.1:0", plaintext=True, seeds=[first.endpoint])
            stores.append(ShardedStore(worker, "rows", None))
            stack.enter_context(worker)
        for store in stores:
            store.wait_ready(timeout_seconds=_READY_SECONDS_MAX)
        bare_store = _BareStore(directory, stack)
        for page in batched(keys, _PAGE_ROWS, strict=False):
            stores[0].write(dict.fromkeys(page, _VALUE))
            bare_store.save(*page)
        yield stores[-1], bare_store, cycle(keys)


@define_case("store-get", 2000, "rows", Growth.CONSTANT, calls=50)
def read_row(size: int) -> Iterator[Workload]:
    with _open_stores(size) as (store, bare_store, keys):
        yield Workload(lambda: store.get(next(keys)), lambda: bare_store.get(next(keys)))


@define_case("store-get-no-rows", 2000, "rows", Growth.CONSTANT, calls=50)
def read_row_without_rows(size: int) -> Iterator[Workload]:
    with _open_stores(size, has_rows=False) as (store, bare_store, keys):
        yield Workload(lambda: store.get(next(keys)), lambda: bare_store.get(next(keys)))


@define_case("store-put", 2000, "rows", Growth.CONSTANT, calls=20)
def write_row(size: int) -> Iterator[Workload]:
    with _open_stores(size) as (store, bare_store, keys):
        yield Workload(lambda: store.put(next(keys), _VALUE), lambda: bare_store.put(next(keys)))


@define_case("store-update", 2000, "rows", Growth.CONSTANT, calls=10)
def update_row(size: int) -> Iterator[Workload]:
    with _open_stores(size) as (store, bare_store, keys):
        yield Workload(lambda: store.update(next(keys), str.upper), lambda: bare_store.update(next(keys)))


@define_case("store-scan", 2000, "rows", Growth.LINEAR)
def scan_rows(size: int) -> Iterator[Workload]:
    """The store has had an update, so each page is also checked for promises."""
    with _open_stores(size) as (store, bare_store, keys):
        store.update(next(keys), str.upper)
        yield Workload(lambda: sum(1 for _ in store.scan()), bare_store.scan)


CASES: Final = (read_row, read_row_without_rows, write_row, update_row, scan_rows)
