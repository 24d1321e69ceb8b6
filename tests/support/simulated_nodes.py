"""Real key-value store nodes on simulated machines, for scripted scenarios in virtual time."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from pathlib import Path
from random import Random
from typing import TypeVar

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Consistency, Mutation
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.node import KvStoreNode
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import ProcessRunner
from tests.simulation.rows import Rank, Rows
from tests.simulation.store import StoreMachine
from tests.simulation.violation import Violation

T = TypeVar("T")


def _fail(violation: Violation) -> None:
    raise violation


class _UncheckedRows(Rows):
    """A row checker that accepts every write."""

    def record_sent(self, row: Row, *, by_repair: bool = False) -> None: ...

    def check_stored(self, row: Row, highest_rank: Rank) -> None: ...


class SimulatedNodes:
    """A set of nodes, numbered from 1. The first two are the seeds."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._network = SimulatedNetwork(Random(1), _fail)
        self.machines: dict[int, StoreMachine] = {}

    def __getitem__(self, number: int) -> KvStoreNode:
        node = self.machines[number].running
        assert node is not None
        return node

    async def start(self, *numbers: int, **settings: object) -> None:
        """Start the nodes and wait until they all consider each other alive."""
        is_founding = not self.machines
        for number in numbers:
            if number not in self.machines:
                self._add_machine(number)
            self.machines[number].settings.update(settings)
        assert not any(await asyncio.gather(*(self.machines[number].start() for number in numbers)))
        await self.wait_until_alive(*numbers)
        if is_founding and len(numbers) > 1:
            await self.wait_until_complete(*numbers)

    async def wait_until_complete(self, *numbers: int) -> None:
        """Wait until each of the nodes serves reads, and knows that the others do."""
        async with asyncio.timeout(120):
            while any(
                self.is_bootstrapping(number) or self[number].membership.placement().awaiting_rows for number in numbers
            ):
                await asyncio.sleep(0.5)

    async def get_start_error(self, number: int, **settings: object) -> str:
        """Try to start a new node, and return the reason why it failed to start."""
        self._add_machine(number)
        self.machines[number].settings.update(settings)
        return str(await self.machines[number].start())

    def cut_off(self, group: Iterable[int], other_group: Iterable[int], *, heal: bool = False) -> None:
        """Drop all messages between the two groups of nodes, or with ``heal``, deliver them again."""
        inside, outside = ([f"10.0.0.{number}:7000" for number in side] for side in (group, other_group))
        self._network.cut_off(inside, outside, "both", heal=heal)

    def _add_machine(self, number: int) -> None:
        directory = self._directory / str(number)
        directory.mkdir()
        settings = {
            "cluster_name": "simulation",
            "seeds": ("10.0.0.1:7000", "10.0.0.2:7000"),
            "replication_factor": 3,
            "interval_seconds": 1.0,
            "gossip": {"join_timeout_seconds": 10.0},
            "repair_period_seconds": 0.0,
        }
        self.machines[number] = StoreMachine(
            number, self._network, directory, Random(number), settings, rows=_UncheckedRows(1, _fail), lmdb=True
        )

    async def wait_until_alive(self, *numbers: int) -> None:
        """Wait until each of the nodes considers the others alive."""
        expected = {self.machines[number].endpoint for number in numbers}
        async with asyncio.timeout(90):
            while not all(
                expected <= {member.endpoint for member in self[number].gossiper.members() if member.alive}
                for number in numbers
            ):
                await asyncio.sleep(0.5)

    async def stop(self, *numbers: int) -> None:
        """Shut the nodes down cleanly, as SIGTERM would."""
        for number in numbers:
            await self.machines[number].stop()

    async def run(self, number: int, work: Coroutine[None, None, T]) -> T:
        """Run ``work`` in the simulated process of node ``number``."""
        process = self.machines[number].process
        assert process is not None
        return await process.run(work)

    async def put(self, number: int, key: bytes, value: bytes) -> None:
        """Write a row, with node ``number`` as the coordinator."""
        await self.run(number, self[number].coordinator.write([Mutation(key, value)]))

    async def get(self, number: int, key: bytes, consistency: Consistency = Consistency.QUORUM) -> bytes | str | None:
        """Read ``key`` through node ``number``. Return the value, or the name of the error class if the read fails."""
        try:
            row = await self.run(number, self[number].coordinator.read(key, consistency))
        except KvStoreError as error:
            return type(error).__name__
        return None if row is None or row.deleted else row.value

    def is_bootstrapping(self, number: int) -> bool:
        """Return True if the node rejects reads because it is missing rows."""
        bootstrap = self[number]._bootstrap
        return bootstrap is not None and bool(bootstrap.reason)


def run_scenario(scenario: Callable[[SimulatedNodes], Awaitable[None]]) -> None:
    """Run ``scenario`` in virtual time."""
    with tempfile.TemporaryDirectory(prefix="played-") as directory, ProcessRunner(limit_seconds=20_000) as runner:

        async def run() -> None:
            nodes = SimulatedNodes(Path(directory))
            try:
                await scenario(nodes)
            finally:
                await nodes.stop(*nodes.machines)

        runner.run(run())
