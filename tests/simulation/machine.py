"""A machine with a clock and a disk, on which a node runs, or not."""

from __future__ import annotations

import asyncio
import shutil
import uuid
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

from gossiper import AsyncGossiper, GossipConfig, GossipError
from gossiper.testing import MemoryTransport, VirtualClock
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.tls.ca import issue
from peerkit.tls.credentials import NODE, OPERATOR, Tls
from peerkit.tls.signatures import sign_order
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import KilledError, Process

#: Work in threads, mostly fsync.
_THREAD_SECONDS: Final = (0.0002, 0.004)


class Node(Protocol):
    """A program that runs on a machine."""

    async def start(self) -> Any:
        """Start, or raise why that is not possible."""

    async def stop(self) -> None:
        """Stop as an operator does."""


class Machine:
    """One machine, for a gossiper alone; :class:`~tests.simulation.store.StoreMachine` has a whole node.

    Args:
        number: 1, 2, ...
        network: Of all.
        directory: Its files.
        rng: Of this machine alone.
        settings: Of the node.
        authority: Directory of what makes its certificates, and that of an operator; None: no TLS.
    """

    def __init__(
        self,
        number: int,
        network: SimulatedNetwork,
        directory: Path,
        rng: Random,
        settings: dict[str, Any],
        *,
        authority: Path | None = None,
    ) -> None:
        self.number = number
        self.endpoint = f"10.0.0.{number}:7000"
        self.host_id = str(uuid.UUID(int=rng.getrandbits(128), version=4))
        self.clock = VirtualClock()
        self.directory = directory
        self.slow_disk_seconds = 0.0
        self.node: Node | None = None
        """None: nothing runs, or not yet."""
        self.process: Process | None = None
        self.replaces: str | None = None
        """Whose place the next node takes."""
        self.paused = False
        self.network = network
        self.rng = rng
        self.settings = settings
        self.authority = authority
        self._runs = 0
        self._moves = 0
        self._busy = asyncio.Lock()

    @property
    def gossip_directory(self) -> Path:
        """Where the files of the gossiper are."""
        return self.directory / "gossip"

    @property
    def idle(self) -> bool:
        """True when nothing runs here, nor starts or ends."""
        return self.node is None and not self._busy.locked()

    @property
    def member(self) -> AsyncGossiper | None:
        """The gossiper that runs here, alone or in a node."""
        return self.node if isinstance(self.node, AsyncGossiper) else None

    def make_node(self, process: Process) -> Node:
        """A node that has not started. Called in its process."""
        config = GossipConfig(
            listen=self.endpoint,
            data_dir=self.gossip_directory,
            host_id=self.host_id,
            replace=self.replaces,
            random_seed=self.rng.getrandbits(63),
            tls=self._certificate(),
            **self.settings,
        )
        return AsyncGossiper(config, transport=MemoryTransport(self.network, self.endpoint), clock=self.clock.now)

    def _certificate(self) -> Path | None:
        if self.authority is None:
            return None
        host = self.endpoint.partition(":")[0]
        target = self.authority / f"{self.host_id} {host}"
        if not target.exists():
            issue(self.authority, target, NODE, name=self.host_id, hosts=[host])
        return target

    def signed(self, order: str) -> str:
        """An order as an operator gives it here."""
        if self.authority is None:
            return ""
        return sign_order(Tls(self.authority / OPERATOR), order, int(self.clock.now().wall) + 60)

    async def end_node(self, node: Any) -> None:
        """Give back what a killed node has open."""
        await node.abort()

    async def start(self) -> Exception | None:
        """Start a node unless one runs; why that was not possible, or None."""
        async with self._busy:
            if self.node is not None:
                return None
            self._runs += 1
            process = self.process = Process(f"{self.endpoint} run {self._runs}", self._thread_seconds)

            async def start() -> Node:
                node = self.make_node(process)
                await node.start()
                return node

            try:
                self.node = await process.run(start())
            except (KvStoreError, GossipError, KilledError) as error:
                self.network.kill(self.endpoint)
                await process.end_tasks()
                self.close_disk()
                return error
            self.replaces = None
            return None

    async def stop(self) -> None:
        """Stop the node as an operator does."""
        async with self._busy:
            node, process, self.node = self.node, self.process, None
            if node is None or process is None:
                return
            self._go_on(process)
            await process.run(node.stop())
            self.network.kill(self.endpoint)
            await process.end_tasks()
            process.alive = False
            self.close_disk()

    async def crash(self, *, lose: bool = False) -> None:
        """The process is killed. ``lose``: the power fails, and what was being written has not reached the disk."""
        async with self._busy:
            node, process, self.node = self.node, self.process, None
            if node is None or process is None:
                return
            self._go_on(process)
            process.kill(self.rng, lose=lose)
            self.network.kill(self.endpoint, host=lose)
            kept = self.directory.with_suffix(".kept")
            shutil.copytree(self.directory, kept)
            await self.end_node(node)
            await process.end_tasks()
            self.close_disk()
            shutil.rmtree(self.directory)
            kept.rename(self.directory)

    def renew(self) -> None:
        """Make what starts next a new node, with an empty directory."""
        self.host_id = str(uuid.UUID(int=self.rng.getrandbits(128), version=4))
        shutil.rmtree(self.gossip_directory, ignore_errors=True)

    def move(self) -> None:
        """Give it a new address; the old one leads nowhere from now on."""
        self._moves += 1
        self.endpoint = f"10.0.{self._moves}.{self.number}:7000"

    def close_disk(self) -> None:
        """Nobody uses the disk any more."""

    def pause(self) -> None:
        """The process stands still, as after SIGSTOP."""
        if self.process is not None and self.node is not None:
            self.paused = True
            self.process.pause()
            self.network.hang(self.endpoint)

    def resume(self) -> None:
        """It goes on."""
        if self.process is not None:
            self._go_on(self.process)

    def _go_on(self, process: Process) -> None:
        if self.paused:
            self.paused = False
            self.network.resume(self.endpoint)
            process.resume()

    def _thread_seconds(self) -> float:
        return self.rng.uniform(*_THREAD_SECONDS) + self.slow_disk_seconds
