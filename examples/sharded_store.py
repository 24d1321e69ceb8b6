"""Carts in SQLite files, with three copies of each. Run it in several terminals, as docs/sharded-store.md shows."""

import signal
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any

from sqlite_system_table import SystemTable

from antientropy import ApplicationRowStore, ShardedStore, ShardedStoreError
from gossiper import Gossiper, GossipError

path, port = sys.argv[1:] if len(sys.argv) == 3 else sys.exit("usage: python sharded_store.py FILE PORT")


def query(statement: str, parameters: Sequence[Any] = ()) -> Iterator[Any]:
    with closing(sqlite3.connect(path, timeout=30)) as db:
        yield from db.execute(statement, parameters)


def execute(statement: str, rows: Sequence[Sequence[Any]] = ((),)) -> None:
    with closing(sqlite3.connect(path, timeout=30)) as db, db:
        db.executemany(statement, rows)


list(query("PRAGMA journal_mode = WAL"))  # Readers then do not block the writer.
list(query("CREATE TABLE IF NOT EXISTS carts (name TEXT PRIMARY KEY, version INTEGER NOT NULL, items TEXT)"))
rows = ApplicationRowStore(
    scan=lambda: query("SELECT name, version, items FROM carts"),
    get=lambda keys: query(f"SELECT name, version, items FROM carts WHERE name IN ({','.join('?' * len(keys))})", keys),
    save=lambda rows: execute("REPLACE INTO carts VALUES (?, ?, ?)", rows),
    drop=lambda rows: execute("DELETE FROM carts WHERE name = ?", [row[:1] for row in rows]),
    system_table=SystemTable(path),
)
g = Gossiper("shop", listen=f"127.0.0.1:{port}", seeds=["127.0.0.1:7000", "127.0.0.1:7001"])
carts = ShardedStore(g, "carts", rows)

signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop as after Ctrl-C.
with suppress(KeyboardInterrupt), g:
    print(f"serving {path} at {g.endpoint}", flush=True)
    for line in sys.stdin:
        try:
            match line.split(maxsplit=2):
                case ["put", name, items]:
                    carts.put(name, items.strip())
                case ["get", name]:
                    print(carts.get(name), flush=True)
                case ["delete", name]:
                    carts.delete(name)
                case ["leave"]:
                    g.leave()
                    break
                case _:
                    print("commands: put NAME ITEMS, get NAME, delete NAME, leave", flush=True)
        except (ShardedStoreError, GossipError) as error:
            print(f"error: {error}", flush=True)
