"""Dicts with a repair service under a placement, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from antientropy import (
    ApplicationStore,
    RepairOptions,
    RepairService,
    RepairUpdate,
)
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster, run

KEYS = [f"key{number}" for number in range(40)]
PARTITIONS = sorted(set(map(ApplicationStore.partition_of, KEYS)))
Rows = list[tuple[str, int, str]]
#: The endpoint of each node, by its letter.
ENDPOINTS = {name: f"127.0.0.{number}:7000" for number, name in enumerate("abcdefghijkl", start=11)}


@cache
def place(ring: str, copies: int, partition: int) -> list[str]:
    """Give each node one arc of the partitions, and the following nodes a copy."""
    first = partition * len(ring) // 256
    return [ENDPOINTS[ring[(first + step) % len(ring)]] for step in range(min(copies, len(ring)))]


@dataclass
class Node:
    """A dict with its own view of the ring. A hook runs before the function of the same name."""

    ring: str
    copies: int
    rows: dict[str, tuple[int, str]] = field(default_factory=dict)
    system_table: dict[str, str] = field(default_factory=dict)
    hooks: dict[str, Callable[[Rows], Any]] = field(default_factory=dict)
    dropped: Rows = field(default_factory=list)
    scan_count: int = 0
    member: AsyncGossiper = field(init=False)
    store: ApplicationStore = field(init=False)
    service: RepairService = field(init=False)

    def owners(self, partition: int) -> list[str]:
        return place(self.ring, self.copies, partition)

    def owns(self, key: str) -> bool:
        return self.member.endpoint in self.owners(ApplicationStore.partition_of(key))

    async def call_hook(self, name: str, rows: Rows) -> None:
        if asyncio.iscoroutine(result := self.hooks.get(name, len)(rows)):
            await result

    async def scan(self) -> Rows:
        self.scan_count += 1
        await self.call_hook("scan", [])
        return [(key, *row) for key, row in self.rows.items()]

    async def merge(self, rows: Rows) -> None:
        await self.call_hook("merge", rows)
        self.rows |= {key: (version, value) for key, version, value in rows if version > self.rows.get(key, (0,))[0]}

    async def drop(self, rows: Rows) -> None:
        await self.call_hook("drop", rows)
        self.dropped += rows
        for key, version, _ in rows:
            if self.rows.get(key, (0,))[0] == version:
                del self.rows[key]

    def attach(self, member: AsyncGossiper) -> None:
        self.store = store = ApplicationStore(self.scan, self.merge, drop=self.drop, system_table=self.system_table)
        self.member = member
        self.service = RepairService(
            {"kv": store},
            placement=lambda partition: self.owners(partition),  # noqa: PLW0108 - tests replace the method
            gossiper=member,
        )

    async def repair(self, **options: Any) -> RepairUpdate:
        return await self.service.run("kv", RepairOptions(**options))


async def start(cluster: MemoryCluster, count: int, ring: str, copies: int = 2) -> list[Node]:
    """Start nodes, and put every key on its owners."""
    nodes = [Node(ring, copies) for _ in range(count)]
    for node, endpoint in zip(nodes, ENDPOINTS.values(), strict=False):
        await cluster.start_node(endpoint, setup=node.attach)
        node.rows = {key: (1, "v") for key in KEYS if node.owns(key)}
    await cluster.converged()
    return nodes


def set_ring(nodes: list[Node], ring: str) -> None:
    for node in nodes:
        node.ring = ring


def in_cluster(scenario: Callable[[MemoryCluster], Awaitable[None]]) -> None:
    async def main() -> None:
        async with MemoryCluster() as cluster:
            await scenario(cluster)

    run(main(), limit_seconds=3600)


def are_placed(nodes: list[Node]) -> bool:
    return all(set(node.rows) == set(filter(node.owns, KEYS)) for node in nodes)


def fail(*_: object) -> Any:
    raise ConnectionError("outage")
