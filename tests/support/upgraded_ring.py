"""A node of a ring with a placement: ``python -m upgraded_ring DIRECTORY ENDPOINT SEED ...``.

The seeds are the first ring. Like ``upgraded_app``, it runs on the last release too.
"""

import json
import threading
from pathlib import Path

from upgraded_app import Row, main

from antientropy import ApplicationStore, RepairService
from gossiper import Gossiper


def place(ring: list[str], partition: int) -> list[str]:
    """Return two neighbours as the owners. If the ring shrinks, every node loses partitions."""
    return [ring[(partition + step) % len(ring)] for step in range(2)]


class RingNode:
    """A member with the version of each key in a dict, and without automatic repairs."""

    def __init__(self, _directory: Path, endpoint: str, seeds: list[str]) -> None:
        self.member = Gossiper("upgrade", listen=endpoint, seeds=tuple(seeds))
        self._ring, self._lock, self._versions = seeds, threading.Lock(), dict[str, int]()
        store = ApplicationStore(self._scan, self._merge, drop=self._drop, system_table={})
        self._service = RepairService(
            {"kv": store}, placement=lambda partition: place(self._ring, partition), gossiper=self.member
        )

    def _scan(self) -> list[Row]:
        return [(key, version, f"value{version}") for key, version in self.read().items()]

    def _merge(self, rows: list[Row]) -> None:
        self.write({key: version for key, version, _ in rows})

    def _drop(self, rows: list[Row]) -> None:
        with self._lock:
            for key, version, _ in rows:
                if self._versions.get(key) == version:
                    del self._versions[key]

    def write(self, versions: dict[str, int]) -> None:
        with self._lock:
            self._versions |= {key: max(version, self._versions.get(key, 0)) for key, version in versions.items()}

    def read(self) -> dict[str, int]:
        with self._lock:
            return self._versions.copy()

    def write_json(self, text: str) -> None:
        """Do the same as ``write`` for many rows, which take XML-RPC seconds to encode."""
        self.write(json.loads(text))

    def read_json(self) -> str:
        return json.dumps(self.read())

    def set_ring(self, ring: list[str]) -> None:
        self._ring = ring

    def count_serving(self) -> int:
        return len(self.member.members(serving=True))


if __name__ == "__main__":
    main(RingNode)
