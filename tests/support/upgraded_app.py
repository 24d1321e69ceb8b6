"""The application of the rolling upgrade test: ``python -m upgraded_app DIRECTORY ENDPOINT SEED ...``.

It runs on the last release too, so it may use only the public interface of that release. The test calls the methods of
``Application`` through XML-RPC, which does not depend on the code under test.
"""

import json
import logging
import sqlite3
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xmlrpc.server import SimpleXMLRPCServer

from antientropy import Replicator, SharedMap
from gossiper import Gossiper, Run

Row = tuple[str, int, str]


class Table:
    """Rows in SQLite. The test writes each key only once."""

    def __init__(self, path: Path | str) -> None:
        self._lock = threading.Lock()
        self._database = sqlite3.connect(path, check_same_thread=False)
        self._database.execute("CREATE TABLE IF NOT EXISTS rows (key PRIMARY KEY, version, value)")

    def scan(self) -> list[Row]:
        with self._lock:
            return self._database.execute("SELECT * FROM rows").fetchall()

    def merge(self, rows: list[Row]) -> None:
        with self._lock, self._database:
            self._database.executemany("INSERT OR IGNORE INTO rows VALUES (?, ?, ?)", rows)


class Application:
    """A member with a map, two jobs and two keyspaces.

    The keyspace ``durable`` has no automatic repairs, which would conceal a broken push. The keyspace ``volatile`` is
    empty at each start, and must be copied from a peer.
    """

    def __init__(self, directory: Path, endpoint: str, seeds: list[str]) -> None:
        self._directory = directory
        g = self.member = Gossiper("upgrade", listen=endpoint, seeds=tuple(seeds), data_dir=directory / "data")
        self._map = SharedMap(g, "settings", path=directory / "data")
        durable, volatile = Table(directory / "rows.db"), Table(":memory:")
        self._tables = {"durable": durable, "volatile": volatile}
        self._replicators = {
            "durable": Replicator(g, "durable", durable.scan, durable.merge, interval_seconds=None),
            "volatile": Replicator(g, "volatile", volatile.scan, volatile.merge),
        }
        g.run_periodically("shared", self._record_run, interval_seconds=2)
        # With a job of its own on each member, both releases write job records, whichever leads the shared job.
        g.run_periodically(directory.name, lambda _: None, interval_seconds=2)

    def _record_run(self, run: Run) -> None:
        with (self._directory.parent / "periods").open("a") as file:
            file.write(f"{run.period.isoformat()}\n")

    def write(self, key: str, value: str) -> None:
        self._map[key] = value
        for keyspace, table in self._tables.items():
            table.merge([(key, 1, value)])
            self._replicators[keyspace].push([(key, 1, value)])

    def write_without_push(self, key: str, value: str) -> None:
        self._tables["durable"].merge([(key, 1, value)])

    def read(self) -> dict[str, dict[str, str]]:
        tables = {name: {key: value for key, _, value in table.scan()} for name, table in self._tables.items()}
        return {"map": self._map.copy(), **tables}

    def count_serving(self) -> int:
        return len(self.member.members(serving=True))

    def find_owners(self, keys: list[str]) -> list[list[str]]:
        return [[owner.endpoint for owner in self.member.owners(key, 2)] for key in keys]


def main(create_application: Callable[[Path, str, list[str]], Any]) -> None:
    logging.basicConfig(level=logging.INFO)
    directory = Path(sys.argv[1])
    application = create_application(directory, sys.argv[2], sys.argv[3:])
    with application.member, SimpleXMLRPCServer(("127.0.0.1", 0), logRequests=False, allow_none=True) as server:
        server.register_instance(application)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (directory / "ready.new").write_text(json.dumps({"port": server.server_address[1]}))
        (directory / "ready.new").rename(directory / "ready.json")
        sys.stdin.readline()  # The test sends a line to stop the process. The end of the test closes the pipe.
        server.shutdown()


if __name__ == "__main__":
    main(Application)
