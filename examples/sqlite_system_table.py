"""A `system_table` on SQLite, in which the library keeps the ID of a file and the name of its cluster."""

import sqlite3
from contextlib import closing
from pathlib import Path


class SystemTable:
    def __init__(self, path: Path | str) -> None:
        self._path = path
        with closing(sqlite3.connect(path, timeout=30)) as db, db:
            db.execute("BEGIN IMMEDIATE")  # Workers that start together take turns.
            tables = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
            db.execute("CREATE TABLE IF NOT EXISTS system_table (key TEXT PRIMARY KEY, value TEXT NOT NULL)")
            if "store_id" in tables and "system_table" not in tables:  # An older file keeps its ID and its name.
                db.execute("INSERT INTO system_table SELECT 'id', id FROM store_id")

    def setdefault(self, key: str, value: str) -> str:
        select = "SELECT value FROM system_table WHERE key = ?"
        with closing(sqlite3.connect(self._path, timeout=30)) as db, db:
            if not db.execute(select, [key]).fetchall():  # Only a new entry waits for the write lock.
                db.execute("INSERT OR IGNORE INTO system_table VALUES (?, ?)", [key, value])
            return str(db.execute(select, [key]).fetchone()[0])

    def get(self, key: str) -> str | None:  # Only an ApplicationRowStore needs this method and the next.
        with closing(sqlite3.connect(self._path, timeout=30)) as db:
            return next((value for (value,) in db.execute("SELECT value FROM system_table WHERE key = ?", [key])), None)

    def __setitem__(self, key: str, value: str) -> None:
        with closing(sqlite3.connect(self._path, timeout=30)) as db, db:
            db.execute("REPLACE INTO system_table VALUES (?, ?)", [key, value])
