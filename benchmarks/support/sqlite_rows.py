"""An application's database on SQLite for an ``ApplicationRowStore``, which records the time in its functions."""

import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from antientropy import ApplicationRowStore


class SqliteDatabase:
    """The rows and the system table in one file with durable commits. Each thread keeps a connection."""

    def __init__(self, path: Path) -> None:
        self._path, self._local = path, threading.local()
        self.call_seconds: list[float] = []
        """The duration of each statement with its commit, except for scans."""
        with closing(sqlite3.connect(path)) as db:
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("CREATE TABLE IF NOT EXISTS rows (key TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB)")
            db.execute("CREATE TABLE IF NOT EXISTS system_table (key TEXT PRIMARY KEY, value TEXT NOT NULL)")

    def open_store(self) -> ApplicationRowStore:
        """Return a store that has not scanned the rows yet."""
        return ApplicationRowStore(self.scan, self._find, self.save, self._drop, system_table=self)

    def _run(self, statement: str, parameters: Iterable[Any], *, is_write: bool = False) -> list[Any]:
        started_at = time.perf_counter()
        if not hasattr(self._local, "db"):
            self._local.db = sqlite3.connect(self._path, timeout=30)
        with self._local.db as db:
            rows: list[Any] = (db.executemany if is_write else db.execute)(statement, parameters).fetchall()
        self.call_seconds.append(time.perf_counter() - started_at)
        return rows

    def scan(self) -> Iterator[tuple[str, int, bytes]]:
        """Yield every row."""
        with closing(sqlite3.connect(self._path)) as db:
            yield from db.execute("SELECT key, version, value FROM rows")

    def _find(self, keys: Sequence[str]) -> list[Any]:
        return self._run(f"SELECT key, version, value FROM rows WHERE key IN ({','.join('?' * len(keys))})", keys)

    def save(self, rows: Iterable[Any]) -> None:
        """Store ``rows`` in one transaction."""
        self._run("REPLACE INTO rows VALUES (?, ?, ?)", rows, is_write=True)

    def _drop(self, rows: Sequence[Any]) -> None:
        self._run("DELETE FROM rows WHERE key = ?", [row[:1] for row in rows], is_write=True)

    def get(self, key: str) -> str | None:
        """Return an entry of the system table, or None."""
        return next((value for (value,) in self._run("SELECT value FROM system_table WHERE key = ?", [key])), None)

    def setdefault(self, key: str, value: str) -> str | None:
        """Return an entry of the system table, which becomes ``value`` if it is missing."""
        self._run("INSERT OR IGNORE INTO system_table VALUES (?, ?)", [(key, value)], is_write=True)
        return self.get(key)

    def __setitem__(self, key: str, value: str) -> None:
        self._run("REPLACE INTO system_table VALUES (?, ?)", [(key, value)], is_write=True)
