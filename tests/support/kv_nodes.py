"""Key-value store nodes that run in the test process on loopback, and a way to run ``nodetool`` against them.

An in-process node costs about a twentieth as much as a separate process, but it can only be stopped, not killed.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest
from commands import CommandResult, run_nodetool

from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreConfig, KvStoreError, KvStoreNode
from gossiper_tools.kvstore.devcluster.children import reserve_port

LISTENERS = ("peers", "clients")


class InProcessNodes:
    """A set of nodes, identified by name. A restarted node reuses its directory and ports."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str] | None = None) -> None:
        self.directory = directory
        self._capsys = capsys
        self._ports: dict[str, list[int]] = {}
        self._reservations = ExitStack()
        self._running: dict[str, KvStoreNode] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await asyncio.gather(*(node.stop() for node in self._running.values()))
        self._reservations.close()

    def get_address(self, name: str, listener: str = "peers") -> str:
        if name not in self._ports:
            self._ports[name] = [self._reservations.enter_context(reserve_port()) for _ in LISTENERS]
        return f"127.0.0.1:{self._ports[name][LISTENERS.index(listener)]}"

    def build_config(self, name: str, **settings: object) -> KvStoreConfig:
        options: dict[str, Any] = {
            "data_dir": self.directory / name,
            "cluster_name": "test",
            "replication_factor": 1,
            "interval_seconds": 0.1,
            "gossip": {"rpc_timeout_seconds": 5.0},
            "listen": self.get_address(name),
            "listen_clients": self.get_address(name, "clients"),
            **settings,
        }
        return KvStoreConfig(**options)

    async def start(self, name: str, **settings: Any) -> KvStoreNode:
        node = KvStoreNode(self.build_config(name, **settings))
        await node.start()
        self._running[name] = node
        return node

    async def stop(self, name: str) -> None:
        await self._running.pop(name).stop()

    async def start_cluster(self, *names: str, **settings: Any) -> list[KvStoreNode]:
        """Start the nodes, with the first one as the seed, and wait until they all consider each other ready."""
        settings = {"seeds": (self.get_address(names[0]),), "replication_factor": min(len(names), 3), **settings}
        nodes = await asyncio.gather(*(self.start(name, **settings) for name in names))
        await self.wait_until_alive(*nodes)
        await self.wait_until_settled(*nodes)
        return nodes

    async def wait_until_settled(self, *nodes: KvStoreNode) -> None:
        """Wait until the nodes are ready and the only members, and no partition is moving."""

        def is_settled(node: KvStoreNode) -> bool:
            roster = node.sharded.roster
            is_agreed = len(roster.members) == len(nodes) and roster == nodes[0].sharded.roster
            return is_agreed and node.sharded.status().is_idle and not node.gossiper.not_ready_reason()

        await wait_until(lambda: all(map(is_settled, nodes)))

    async def wait_until_alive(self, *nodes: KvStoreNode) -> None:
        expected = {node.gossiper.endpoint for node in nodes}
        await wait_until(lambda: all(get_alive_endpoints(node) == expected for node in nodes))

    async def nodetool(self, node: KvStoreNode, *arguments: str) -> CommandResult:
        assert self._capsys is not None
        return await run_nodetool(self._capsys, *arguments, port=node.addresses.peers.rpartition(":")[2])


def create_client(node: KvStoreNode) -> AsyncKeyValueClient:
    return AsyncKeyValueClient(node.addresses.clients)


@contextmanager
def fails_with(*reasons: str, match: str | None = None) -> Iterator[None]:
    """Expect the block to raise a KvStoreError with one of the reason codes."""
    with pytest.raises(KvStoreError, match=match) as caught:
        yield
    assert caught.value.reason in reasons, caught.value


def get_alive_endpoints(node: KvStoreNode) -> set[str]:
    """Return the endpoints that ``node`` considers alive."""
    return {member.endpoint for member in node.gossiper.members() if member.alive}


async def wait_until(condition: Callable[[], object], timeout_seconds: float = 60.0) -> None:
    async with asyncio.timeout(timeout_seconds):
        while not condition():
            await asyncio.sleep(0.02)
