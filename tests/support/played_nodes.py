"""Real nodes of the key-value store on simulated machines, for scripted histories in virtual time."""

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
from tests.simulation.rows import Place, Rows
from tests.simulation.store import StoreMachine
from tests.simulation.violation import Violation

T = TypeVar("T")


def _fail(violation: Violation) -> None:
    raise violation


class _AnyRows(Rows):
    """Whatever is written is right."""

    def sent(self, row: Row, *, by_repair: bool = False) -> None: ...

    def stored(self, row: Row, greatest: Place) -> None: ...


class PlayedNodes:
    """By number, from 1; the first two are seeds."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._network = SimulatedNetwork(Random(1), _fail)
        self.machines: dict[int, StoreMachine] = {}

    def __getitem__(self, number: int) -> KvStoreNode:
        node = self.machines[number].running
        assert node is not None
        return node

    async def start(self, *numbers: int, **settings: object) -> None:
        """Returns when they see each other."""
        for number in numbers:
            if number not in self.machines:
                self._add(number)
            self.machines[number].settings.update(settings)
        assert not any(await asyncio.gather(*(self.machines[number].start() for number in numbers)))
        await self.see(*numbers)

    async def refusal(self, number: int, **settings: object) -> str:
        """Why a node does not start."""
        self._add(number)
        self.machines[number].settings.update(settings)
        return str(await self.machines[number].start())

    def cut_off(self, some: Iterable[int], others: Iterable[int]) -> None:
        """No message crosses between these groups any more."""
        inside, outside = ([f"10.0.0.{number}:7000" for number in side] for side in (some, others))
        self._network.cut_off(inside, outside, "both")

    def _add(self, number: int) -> None:
        directory = self._directory / str(number)
        directory.mkdir()
        settings = {
            "cluster_name": "simulation",
            "seeds": ("10.0.0.1:7000", "10.0.0.2:7000"),
            "replication_factor": 3,
            "interval_seconds": 1.0,
            "gossip": {"shadow_timeout_seconds": 10.0},
            "repair_period_seconds": 0.0,
        }
        self.machines[number] = StoreMachine(
            number, self._network, directory, Random(number), settings, rows=_AnyRows(1, _fail), lmdb=True
        )

    async def see(self, *numbers: int) -> None:
        """Returns when each of them holds the others to be alive."""
        wanted = {self.machines[number].endpoint for number in numbers}
        async with asyncio.timeout(90):
            while not all(
                wanted <= {member.endpoint for member in self[number].gossiper.members() if member.alive}
                for number in numbers
            ):
                await asyncio.sleep(0.5)

    async def stop(self, *numbers: int) -> None:
        """As a signal does it."""
        for number in numbers:
            await self.machines[number].stop()

    async def run(self, number: int, work: Coroutine[None, None, T]) -> T:
        """As a part of that node."""
        process = self.machines[number].process
        assert process is not None
        return await process.run(work)

    async def put(self, number: int, key: bytes, value: bytes) -> None:
        """A write that node ``number`` coordinates."""
        await self.run(number, self[number].coordinator.write([Mutation(key, value)]))

    async def get(self, number: int, key: bytes, consistency: Consistency = Consistency.QUORUM) -> bytes | str | None:
        """What a client reads there; the name of the error where it is one."""
        try:
            row = await self.run(number, self[number].coordinator.read(key, consistency))
        except KvStoreError as error:
            return type(error).__name__
        return None if row is None or row.deleted else row.value

    def awaits_rows(self, number: int) -> bool:
        """Whether it answers no reads, as rows are missing."""
        bootstrap = self[number]._bootstrap
        return bootstrap is not None and bool(bootstrap.reason)


def play(history: Callable[[PlayedNodes], Awaitable[None]]) -> None:
    """Run it in virtual time."""
    with tempfile.TemporaryDirectory(prefix="played-") as directory, ProcessRunner(limit_seconds=20_000) as runner:

        async def run() -> None:
            nodes = PlayedNodes(Path(directory))
            try:
                await history(nodes)
            finally:
                await nodes.stop(*nodes.machines)

        runner.run(run())
