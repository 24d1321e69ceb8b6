"""Carts in SQLite files, with three copies of each. Run it in several terminals, as docs/sharded-store.md shows."""

import signal
import sqlite3
import sys
from contextlib import suppress

from antientropy import ShardedStore, ShardedStoreError, SqlRowStore
from gossiper import Gossiper, GossipError

path, port = sys.argv[1:] if len(sys.argv) == 3 else sys.exit("usage: python sharded_store.py FILE PORT")
g = Gossiper("shop", listen=f"127.0.0.1:{port}", seeds=["127.0.0.1:7000", "127.0.0.1:7001"])
carts = ShardedStore(g, "carts", SqlRowStore(lambda: sqlite3.connect(path), "carts"), updates=True)


def add(name: str, item: str) -> None:
    carts.update(name, lambda items: f"{items}, {item}" if items else item)  # This loses no concurrent item.


signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop as after Ctrl-C.
with suppress(KeyboardInterrupt), g:
    print(f"serving {path} at {g.endpoint}", flush=True)
    for line in sys.stdin:
        try:
            match line.strip().split(maxsplit=2):
                case ["put", name, items]:
                    carts.put(name, items)
                case ["add", name, item]:
                    add(name, item)
                case ["get", name]:
                    print(carts.get(name), flush=True)
                case ["delete", name]:
                    carts.delete(name)
                case ["leave"]:
                    g.leave()
                    break
                case _:
                    print("commands: add NAME ITEM, put NAME ITEMS, get NAME, delete NAME, leave", flush=True)
        except (ShardedStoreError, GossipError) as error:
            print(f"error: {error}", flush=True)
