"""Dicts with a replicator each, in a cluster in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

from antientropy import AsyncReplicator, RepairState, RepairUpdate
from antientropy.replicator.core.readiness import Copy, Situation, decide
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster, run

Rows = dict[Any, tuple[int, Any]]
Scenario = Callable[[MemoryCluster], Awaitable[None]]
HOUR = 3600.0


class Store:
    """A dict, and the member that serves it last. Several members can serve it if it has a ``name``."""

    replicator_type: Callable[..., AsyncReplicator] = AsyncReplicator

    def __init__(
        self, rows: Rows, interval_seconds: float | None = None, keyspace: str = "kv", name: str | None = None
    ) -> None:
        self.name = name
        self.replicators: dict[AsyncGossiper, AsyncReplicator] = {}
        self.rows, self.interval_seconds, self.keyspace = dict(rows), interval_seconds, keyspace
        self.scan: Callable[[], Any] = self.list_rows
        self.merge: Callable[[Any], object] = self.store_rows
        self.received: list[Any] = []
        self.scanned_at: list[float] = []
        self._clock = asyncio.get_running_loop().time

    def attach(self, member: AsyncGossiper) -> None:
        self.member = member
        self.replicator = self.replicators[member] = self.replicator_type(
            member, self.keyspace, self._scan, self._merge, store=self.name, interval_seconds=self.interval_seconds
        )

    def _scan(self) -> Any:
        self.scanned_at.append(self._clock())
        return self.scan()

    def _merge(self, rows: list[Any]) -> Any:
        self.merge(rows)

    def list_rows(self) -> list[Any]:
        return [(key, *row) for key, row in self.rows.items()]

    def store_rows(self, rows: Iterable[Any]) -> None:
        for key, version, value in rows:
            self.received.append(key)
            if key not in self.rows or version > self.rows[key][0]:
                self.rows[key] = version, value

    def reject(self, is_invalid: Callable[[Any], bool]) -> None:
        """Let ``merge`` fail as a whole if it gets an invalid key, as a transaction does."""
        self.merge = lambda rows: fail() if any(is_invalid(row[0]) for row in rows) else self.store_rows(rows)

    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()

    def put(self, key: Any, version: int = 1, value: Any = "v", *, member: AsyncGossiper | None = None) -> None:
        self.rows[key] = version, value
        self.replicators[member or self.member].push([(key, version, value)])

    async def repair(self, expected: RepairState = RepairState.COMPLETED) -> RepairUpdate:
        result = await self.replicator.repair()
        assert result.state is expected, result.message
        return result


async def start(cluster: MemoryCluster, *contents: Rows, interval_seconds: float | None = None) -> list[Store]:
    stores = [Store(rows, interval_seconds) for rows in contents]
    for store in stores:
        await cluster.start_node(setup=store.attach)
    await cluster.converged()
    return stores


class SlowStore(Store):
    """A store whose ``scan`` takes ``scan_seconds`` after it has read the rows, and whose ``merge`` can be slow too."""

    scan_seconds = merge_seconds = 0.0

    async def _scan(self) -> Any:
        rows = super()._scan()
        await asyncio.sleep(self.scan_seconds)
        return rows

    async def _merge(self, rows: list[Any]) -> None:
        await asyncio.sleep(self.merge_seconds)
        self.merge(rows)


def in_cluster(scenario: Scenario) -> None:
    """Run the decorated function immediately."""

    async def main() -> None:
        async with MemoryCluster() as cluster:
            await scenario(cluster)

    run(main(), limit_seconds=10 * HOUR)


def number_rows(count: int) -> Rows:
    return {f"key{number}": (1, f"value{number}") for number in range(count)}


def break_off() -> Iterator[Any]:
    yield "early", 1, "v"
    raise OSError("cursor lost")


def fail(*_: object) -> None:
    raise ConnectionError("outage")


async def start_settled(cluster: MemoryCluster, count: int, *, workers: int = 1) -> list[Store]:
    """Start empty stores with hourly repairs, and wait until the repairs of their start are over."""
    stores = [Store({}, HOUR, name=f"db{number}" if workers > 1 else None) for number in range(count)]
    for store in stores * workers:
        await cluster.start_node(setup=store.attach)
    await asyncio.sleep(70)
    for store in stores:
        store.scanned_at.clear()
    return stores


def count_scans(stores: Iterable[Store]) -> int:
    return sum(len(store.scanned_at) for store in stores)


def list_workers(cluster: MemoryCluster, store: Store) -> list[AsyncGossiper]:
    """Return the running members of a store, oldest first."""
    return [member for member in store.replicators if member in cluster.nodes]


def sort_sources[S: "Store"](cluster: MemoryCluster, stores: Iterable[S]) -> list[S]:
    """Return filled stores in the order in which the next member tries them, if its store has no name."""
    untried, ordered = {store.name or store.member.endpoint: store for store in stores}, []
    while isinstance(step := decide(Situation(f"10.0.0.{len(cluster.nodes) + 1}:7000", list(untried)), 0), Copy):
        ordered.append(untried.pop(step.sources[0]))
    return ordered


def attach_all(stores: list[SlowStore], member: AsyncGossiper) -> None:
    for store in stores:
        store.attach(member)
