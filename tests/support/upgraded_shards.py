"""A member of a sharded store on SQLite: ``python -m upgraded_shards DIRECTORY ENDPOINT SEED ...``.

Like ``upgraded_app``, it runs on the last release too.
"""

import runpy
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from upgraded_app import main

import antientropy
from antientropy import ApplicationRowStore, ShardedStore
from gossiper import Gossiper


def open_system_table(path: Path) -> Any:
    """Return the system table that the guides of the running release recommend."""
    if hasattr(antientropy, "SqlSystemTable"):
        return antientropy.SqlSystemTable(lambda: sqlite3.connect(path, timeout=30))
    example = Path(antientropy.__file__).parents[1] / "examples" / "sqlite_system_table.py"
    return runpy.run_path(str(example))["SystemTable"](path)


class Shard:
    """A member whose rows and system table are in one file."""

    def __init__(self, directory: Path, endpoint: str, seeds: list[str]) -> None:
        self._path = directory / "rows.db"
        self._query("PRAGMA journal_mode = WAL")
        self._query("CREATE TABLE IF NOT EXISTS rows (key TEXT PRIMARY KEY, version INTEGER NOT NULL, value TEXT)")
        rows = ApplicationRowStore(
            scan=lambda: self._query("SELECT * FROM rows"),
            get=lambda keys: self._query(f"SELECT * FROM rows WHERE key IN ({','.join('?' * len(keys))})", keys),
            save=lambda rows: self._execute("REPLACE INTO rows VALUES (?, ?, ?)", rows),
            drop=lambda rows: self._execute("DELETE FROM rows WHERE key = ?", [row[:1] for row in rows]),
            system_table=open_system_table(self._path),
        )
        self.member = Gossiper("upgrade", listen=endpoint, seeds=tuple(seeds), data_dir=directory / "data")
        options = {"updates": True} if hasattr(ShardedStore, "update") else {}
        self._store = ShardedStore(self.member, "kv", rows, **options)

    def _query(self, statement: str, parameters: Sequence[Any] = ()) -> list[Any]:
        with closing(sqlite3.connect(self._path, timeout=30)) as database:
            return database.execute(statement, parameters).fetchall()

    def _execute(self, statement: str, rows: Sequence[Sequence[Any]]) -> None:
        with closing(sqlite3.connect(self._path, timeout=30)) as database, database:
            database.executemany(statement, rows)

    def write(self, values: dict[str, str], deleted_keys: list[str]) -> None:
        self._store.write(values | dict.fromkeys(deleted_keys))

    def append(self, key: str, text: str) -> str:
        """Return the new value, or the error."""
        try:
            return str(self._store.update(key, lambda value: (value or "") + text))
        except antientropy.ShardedStoreError as error:
            return str(error)

    def read(self, keys: list[str]) -> dict[str, str]:
        return self._store.get_many(keys)

    def read_table(self) -> list[tuple[str, str]]:
        return self._query("SELECT key, value FROM rows WHERE value IS NOT NULL")

    def count_serving(self) -> int:
        return len(self.member.members(serving=True))


if __name__ == "__main__":
    main(Shard)
