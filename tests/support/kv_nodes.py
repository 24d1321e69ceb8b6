"""Nodes of the key-value store in the test's own process, on loopback, and ``nodetool`` against them.

A node costs a twentieth of what a process of its own does, but it cannot be killed: it stops.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest
from commands import Ran, run_nodetool

from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreConfig, KvStoreNode
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.kvstore.environment import Machine

LISTENERS = ("peers", "clients", "admin")


class Nodes:
    """By name; a node that is started again has the directory and the ports that it had."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str] | None = None) -> None:
        self.directory = directory
        self._capsys = capsys
        self._ports: dict[str, list[socket.socket]] = {}
        self._running: dict[str, KvStoreNode] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await asyncio.gather(*(node.stop() for node in self._running.values()))
        for ports in self._ports.values():
            for port in ports:
                port.close()

    def address(self, name: str, listener: str = "peers") -> str:
        if name not in self._ports:
            self._ports[name] = [reserve_port() for _ in LISTENERS]
        return f"127.0.0.1:{self._ports[name][LISTENERS.index(listener)].getsockname()[1]}"

    def config(self, name: str, **settings: object) -> KvStoreConfig:
        options: dict[str, Any] = {
            "data_dir": self.directory / name,
            "cluster_name": "test",
            "replication_factor": 1,
            "interval_seconds": 0.1,
            "gossip": {"rpc_timeout_seconds": 5.0},
            **{f"listen_{listener}": self.address(name, listener) for listener in LISTENERS},
            **settings,
        }
        return KvStoreConfig(**options)

    async def start(self, name: str, *, wall: Callable[[], float] = time.time, **settings: Any) -> KvStoreNode:
        node = KvStoreNode(self.config(name, **settings), machine=Machine(wall=wall))
        await node.start()
        self._running[name] = node
        return node

    async def stop(self, name: str) -> None:
        await self._running.pop(name).stop()

    async def cluster(self, *names: str, **settings: Any) -> list[KvStoreNode]:
        """Nodes that see each other; the first is the seed."""
        settings = {"seeds": (self.address(names[0]),), "replication_factor": len(names), **settings}
        nodes = await asyncio.gather(*(self.start(name, **settings) for name in names))
        await self.see_each_other(*nodes)
        return nodes

    async def see_each_other(self, *nodes: KvStoreNode) -> None:
        wanted = {node.gossiper.endpoint for node in nodes}
        await until(lambda: all(alive(node) == wanted for node in nodes))

    async def nodetool(self, node: KvStoreNode, *arguments: str) -> Ran:
        assert self._capsys is not None
        return await run_nodetool(self._capsys, *arguments, port=node.addresses.admin.rpartition(":")[2])


def client_of(node: KvStoreNode) -> AsyncKeyValueClient:
    return AsyncKeyValueClient(node.addresses.clients)


def alive(node: KvStoreNode) -> set[str]:
    """The endpoints that a node holds to be alive."""
    return {member.endpoint for member in node.gossiper.members() if member.alive}


async def until(condition: Callable[[], object], seconds: float = 60.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.02)
