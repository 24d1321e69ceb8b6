"""The shared map of one member without a file, and the pushes of a ``Replicator`` to one peer."""

import json
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count, cycle
from typing import Any, Final

from xxhash import xxh3_128_intdigest

from antientropy import Replicator, SharedMap
from benchmarks.floors.bare_server import serve_and_connect
from benchmarks.floors.members import run_pair
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper import Gossiper

_ARRIVAL_SECONDS_MAX: Final = 30.0


class _BareMap:
    """A dict that also keeps what a peer needs: each value as JSON with its version, and a hash of all entries."""

    def __init__(self) -> None:
        self.values: dict[str, object] = {}
        self._rows: dict[str, tuple[int, str, int]] = {}
        self._root = 0

    def update(self, entries: Mapping[str, object]) -> None:
        now = time.time_ns() // 1000
        for key, value in entries.items():
            old_version, _, old_digest = self._rows.get(key, (0, "", 0))
            version, text = max(now, old_version + 1), json.dumps(value)
            digest = xxh3_128_intdigest(f"{key} {version} {text}".encode())
            self._rows[key], self.values[key] = (version, text, digest), value
            self._root ^= old_digest ^ digest


def _build_entries(size: int) -> dict[str, str]:
    return {f"key{number}": f"value {number}" for number in range(size)}


@contextmanager
def _open_maps(entries: Mapping[str, str]) -> Iterator[tuple[SharedMap, _BareMap]]:
    member = Gossiper("benchmark", listen="127.0.0.1:0", plaintext=True)
    shared_map, bare_map = SharedMap(member, "map"), _BareMap()
    with member:
        member.wait_joined()
        shared_map.update(entries)
        bare_map.update(entries)
        yield shared_map, bare_map


@define_case("map-get", 2000, "keys", Growth.CONSTANT, calls=20_000)
def read_entry(size: int) -> Iterator[Workload]:
    entries = _build_entries(size)
    with _open_maps(entries) as (shared_map, bare_map):
        keys = cycle(entries)
        yield Workload(lambda: shared_map[next(keys)], lambda: bare_map.values[next(keys)])


@define_case("map-set", 2000, "keys", Growth.CONSTANT, calls=100)
def write_entry(size: int) -> Iterator[Workload]:
    entries = _build_entries(size)
    with _open_maps(entries) as (shared_map, bare_map):
        keys = cycle(entries)
        yield Workload(lambda: shared_map.__setitem__(next(keys), "new"), lambda: bare_map.update({next(keys): "new"}))


@define_case("map-update", 1000, "keys", Growth.LINEAR)
def write_entries(size: int) -> Iterator[Workload]:
    entries = _build_entries(size)
    with _open_maps(entries) as (shared_map, bare_map):
        yield Workload(lambda: shared_map.update(entries), lambda: bare_map.update(entries))


@define_case("push", 300, "rows", Growth.LINEAR, calls=3)
def push_rows(size: int) -> Iterator[Workload]:
    """Rows are pushed one by one, and are timed until the peer has merged them. The floor sends them in one call."""
    replicators: list[Replicator] = []
    store: dict[str, tuple[int, str]] = {}
    keys, versions = list(_build_entries(size)), count(1)
    has_arrived = threading.Semaphore(0)

    def merge(rows: list[Any]) -> bytes:
        for key, version, value in rows:
            store[key] = version, value
        if len(store) == size:
            store.clear()
            has_arrived.release()
        return b""

    def set_up(member: Gossiper) -> None:
        replicators.append(Replicator(member, "kv", list, merge, interval_seconds=None))

    with run_pair(set_up), serve_and_connect(lambda request: merge(json.loads(request))) as call:

        def run() -> None:
            version = next(versions)
            for key in keys:
                replicators[0].push([(key, version, "value")])
            assert has_arrived.acquire(timeout=_ARRIVAL_SECONDS_MAX), "a row has not arrived"

        def run_floor() -> None:
            version = next(versions)
            call(json.dumps([(key, version, "value") for key in keys]).encode())
            has_arrived.acquire()

        yield Workload(run, run_floor)


CASES: Final = (read_entry, write_entry, write_entries, push_rows)
