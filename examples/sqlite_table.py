"""Repairs the table `kv (key PRIMARY KEY, version, value)` of an existing database: python sqlite_table.py FILE"""

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing

from antientropy import Replicator
from gossiper import Gossiper

Row = tuple[str, int, str | None]
UPSERT = """
    INSERT INTO kv (key, version, value) VALUES (?, ?, ?)
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, value = excluded.value
    WHERE excluded.version > kv.version
"""
path = sys.argv[1]


def scan() -> Iterator[Row]:
    with closing(sqlite3.connect(path)) as db:
        yield from db.execute("SELECT key, version, value FROM kv")


def merge(rows: list[Row]) -> None:
    with closing(sqlite3.connect(path)) as db, db:
        db.executemany(UPSERT, rows)


g = Gossiper("tables")
Replicator(g, "kv", scan, merge)
g.start()
print("serving", path, "at", g.endpoint, flush=True)
g.run_until_signal()
