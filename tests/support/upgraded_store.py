"""A worker of a store that ends with its pod: ``python -m upgraded_store DIRECTORY ENDPOINT SEED ...``.

Workers whose directories have the same parent share a store. Like ``upgraded_app``, it runs on the last release too.
"""

import time
from pathlib import Path

from upgraded_app import Row, Table, main

from antientropy import Replicator
from gossiper import Gossiper


class Worker:
    """A member whose store starts with a default row, as after a migration."""

    def __init__(self, directory: Path, endpoint: str, seeds: list[str]) -> None:
        self.member = Gossiper("upgrade", listen=endpoint, seeds=tuple(seeds))
        self._table = Table(directory.parent / "rows.db")
        self._table.merge([("default", 1, "v")])
        self._replicator = Replicator(self.member, "kv", self._table.scan, self._merge, store=directory.parent.name)

    def _merge(self, rows: list[Row]) -> None:
        time.sleep(1)  # A worker that is ready too soon must be seen without its rows.
        self._table.merge(rows)

    def write(self, keys: list[str]) -> None:
        rows = [(key, 1, "v") for key in keys]
        self._table.merge(rows)
        self._replicator.push(rows)

    def list_keys(self) -> list[str]:
        return [key for key, _, _ in self._table.scan()]

    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()


if __name__ == "__main__":
    main(Worker)
