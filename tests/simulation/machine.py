"""A simulated machine with a clock and a disk, which runs at most one node."""

import asyncio
import shutil
import uuid
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol

from antientropy.errors import AntiEntropyError
from gossiper import AsyncGossiper, DeliveryError, GossipConfig, GossipError
from gossiper.testing import VirtualClock
from gossiper.transport.memory import MemoryTransport
from gossiper_tools.kvstore.errors import KvStoreError
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import KilledError, Process

#: The minimum and maximum duration of a job in a worker thread, which is usually an fsync.
_THREAD_JOB_SECONDS: Final = (0.0002, 0.004)


class Node(Protocol):
    """The interface of a gossiper or store node that runs on a machine."""

    async def start(self) -> Any:
        """Start the node, or raise an error that explains why it cannot start."""

    async def stop(self) -> None:
        """Stop the node gracefully."""


class Machine:
    """A machine that runs a standalone gossiper. Subclasses run other kinds of nodes.

    Args:
        number: The machine's number, starting at 1.
        network: The network that all machines share.
        directory: The directory that holds the machine's files.
        rng: The machine's private random number generator.
        settings: Additional keyword arguments for the node's configuration.
    """

    def __init__(
        self,
        number: int,
        network: SimulatedNetwork,
        directory: Path,
        rng: Random,
        settings: dict[str, Any],
    ) -> None:
        self.number = number
        self.endpoint = f"10.0.0.{number}:7000"
        self.clock = VirtualClock()
        self.directory = directory
        self.slow_disk_seconds = 0.0
        self.node: Node | None = None
        """The running node, or None if the machine is idle or the node is still starting."""
        self.process: Process | None = None
        self.paused = False
        self.network = network
        self.rng = rng
        self.settings = settings
        self.host_id = self._make_host_id()
        self._run_count = 0
        self._move_count = 0
        self._lifecycle_lock = asyncio.Lock()

    @property
    def gossip_directory(self) -> Path:
        """The gossiper's data directory."""
        return self.directory / "gossip"

    @property
    def is_idle(self) -> bool:
        """Whether no node is running, starting or stopping on this machine."""
        return self.node is None and not self._lifecycle_lock.locked()

    @property
    def member(self) -> AsyncGossiper | None:
        """The gossiper that runs on this machine, standalone or inside a store node."""
        return self.node if isinstance(self.node, AsyncGossiper) else None

    @property
    def is_leading(self) -> bool:
        """Whether the node on this machine names itself as the leader of the simulated role, if there is one."""
        return False

    @property
    def may_give_up_role(self) -> bool:
        """Whether the job has failed on this machine in a way that makes a leader pass its role on."""
        return False

    def create_node(self, process: Process) -> Node:
        """Create a node without starting it. This is called from within the node's process."""
        config = GossipConfig(
            listen=self.endpoint,
            data_dir=self.gossip_directory,
            host_id=self.host_id,
            random_seed=self.rng.getrandbits(63),
            **self.settings,
        )
        return AsyncGossiper(config, transport=MemoryTransport(self.network, self.endpoint), clock=self.clock.now)

    def _make_host_id(self) -> str:
        return str(uuid.UUID(int=self.rng.getrandbits(128), version=4))

    async def discard_node(self, node: Any) -> None:
        """Release the resources of a killed node."""
        await node.abort()

    async def start(self) -> Exception | None:
        """Start a node unless one is running. Return the error that prevented it from starting, if any."""
        async with self._lifecycle_lock:
            if self.node is not None:
                return None
            self._run_count += 1
            process = self.process = Process(f"{self.endpoint} run {self._run_count}", self._draw_thread_seconds)

            async def start() -> Node:
                node = self.create_node(process)
                await node.start()
                return node

            try:
                self.node = await process.run(start())
            except (AntiEntropyError, GossipError, KvStoreError, KilledError) as error:
                self.network.kill(self.endpoint)
                await process.cancel_tasks()
                return error
            return None

    async def stop(self) -> None:
        """Stop the node gracefully."""
        async with self._lifecycle_lock:
            node, process, self.node = self.node, self.process, None
            if node is None or process is None:
                return
            self._resume_if_paused(process)
            with suppress(DeliveryError):
                await process.run(node.stop())
            self.network.kill(self.endpoint)
            process.alive = False  # A fault whose task is cancelled here must take that for the exit.
            await process.cancel_tasks()

    async def crash(self, *, lose_writes: bool = False) -> None:
        """Kill the process. With ``lose_writes``, simulate a power failure that also discards pending disk writes."""
        async with self._lifecycle_lock:
            node, process, self.node = self.node, self.process, None
            if node is None or process is None:
                return
            self._resume_if_paused(process)
            process.kill(self.rng, lose_writes=lose_writes)
            self.network.kill(self.endpoint, host=lose_writes)
            disk_snapshot = self.directory.with_suffix(".kept")
            shutil.copytree(self.directory, disk_snapshot)
            await self.discard_node(node)
            self.network.kill(self.endpoint, host=lose_writes)  # Stopping the transport has marked the host as up.
            await process.cancel_tasks()
            shutil.rmtree(self.directory)
            disk_snapshot.rename(self.directory)

    def reset_as_new_node(self) -> None:
        """Assign a new host id and delete the gossip directory, so that the next start creates a new node."""
        self.host_id = self._make_host_id()
        shutil.rmtree(self.gossip_directory, ignore_errors=True)

    def move(self) -> None:
        """Assign a new address to the machine. The old address becomes unreachable."""
        self._move_count += 1
        self.endpoint = f"10.0.{self._move_count}.{self.number}:7000"

    def pause(self) -> None:
        """Suspend the process, as SIGSTOP does."""
        if self.process is not None and self.node is not None:
            self.paused = True
            self.process.pause()
            self.network.hang(self.endpoint)

    def resume(self) -> None:
        """Resume the process if it is paused."""
        if self.process is not None:
            self._resume_if_paused(self.process)

    def _resume_if_paused(self, process: Process) -> None:
        if self.paused:
            self.paused = False
            self.network.resume(self.endpoint)
            process.resume()

    def _draw_thread_seconds(self) -> float:
        return self.rng.uniform(*_THREAD_JOB_SECONDS) + self.slow_disk_seconds
