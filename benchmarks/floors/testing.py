"""The ``MemoryCluster`` on which applications run their tests."""

import asyncio
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.floors.timing import Growth, Workload, define_case
from benchmarks.support.states import build_values
from gossiper.testing import MemoryCluster, run


@define_case("memory-cluster", 4, "members", Growth.QUADRATIC)
def form_cluster(size: int) -> Iterator[Workload]:
    """A cluster starts, converges and stops.

    In the floor, each member is a task that saves its identity, and decodes the state and the farewell of every other.
    """
    states = [json.dumps(build_values(number, f"node{number}", Random(number))) for number in range(size)]

    async def form() -> None:
        async with MemoryCluster() as cluster:
            for number in range(size):
                await cluster.start_node(f"127.1.0.{number + 1}:7000")
            await cluster.converged()

    async def run_bare_member(number: int, inboxes: list[asyncio.Queue[str]], directory: Path) -> object:
        (directory / str(number)).write_text(states[number])
        received = []
        for message in states[number], json.dumps({"stopped": number}):
            for inbox in inboxes:
                inbox.put_nowait(message)
            received += [json.loads(await inboxes[number].get()) for _ in inboxes]
        return received

    async def form_floor() -> None:
        inboxes = [asyncio.Queue[str]() for _ in range(size)]
        with tempfile.TemporaryDirectory() as root:
            await asyncio.gather(*(run_bare_member(number, inboxes, Path(root)) for number in range(size)))

    yield Workload(lambda: run(form()), lambda: asyncio.run(form_floor()))


CASES: Final = (form_cluster,)
