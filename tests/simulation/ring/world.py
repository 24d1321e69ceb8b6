"""The state that all parts of a simulated ring share: the machines, the ring, the random numbers and the trace."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from random import Random

from gossiper.testing import MemoryCluster
from tests.simulation.ring.records import Node, Repair, Ring, Row
from tests.simulation.violation import Violation

Action = Callable[[], Coroutine[None, None, None]]


def get_time() -> float:
    return asyncio.get_running_loop().time()


@dataclass
class Odds:
    """The kinds of faults that a seed has chosen, and how often they occur."""

    lag_seconds: float
    """The longest time for which a node keeps an old view."""
    ambush_share: float
    """The probability of an ambush in the next call of ``drop``."""
    omission_share: float
    """The share of the calls of ``merge`` that silently skip a row."""
    flip_share: float
    """The share of the calls of all three functions at whose start the ring flips back."""
    rotates_in_check: bool
    """Whether the ring may rotate when a repair starts its check, which only its initiator can still notice."""
    scheduler_share: float
    """The share of the nodes that run a scheduler."""
    has_strikes: bool
    latency_seconds: float


class World:
    """One seed. ``counts`` has the number of actions of each kind, and ``trace`` lists them."""

    def __init__(self, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self.machines: dict[str, Node] = {}
        random = self.random = Random(f"{seed}/ring")
        self.cluster = MemoryCluster(seed=seed, data_dir=None)
        self.copy_count = 1 + seed % 3
        self.rings: list[Ring] = [()]
        self.odds = Odds(
            lag_seconds=random.choice([0, 0, 2, 15]),
            ambush_share=random.choice([0, 1.0, 1.0]),
            omission_share=random.choice([0, 0.3]),
            flip_share=random.choice([0, 0.08]),
            rotates_in_check=seed % 8 == 5,
            scheduler_share=(0, 0, 1.0, 0, 0, 0, 0.4, 0)[seed % 8],
            has_strikes=random.random() < 0.5,
            latency_seconds=random.choice([0.001, 0.02, 0.1]),
        )
        self.written: set[Row] = set()
        self.history: list[Repair] = []
        self.tasks = asyncio.TaskGroup()

    def record(self, action: str, detail: object = "") -> None:
        self.counts[action] += 1
        self.trace.append(f"{get_time():.3f} {action} {detail}")

    def report(self, invariant: str, detail: str) -> None:
        """Fail the run from a task of its own, because the service catches the exceptions of the functions."""

        async def fail() -> None:
            raise Violation(invariant, detail)

        self.record("violation", detail)
        if self.counts["violation"] == 1:
            self.tasks.create_task(fail())

    def choose(self) -> Node:
        return self.random.choice(list(self.machines.values()))

    def list_running(self) -> list[Repair]:
        return [repair for repair in self.history if repair.ended_at > get_time()]

    def list_owners(self, ring: Ring, partition: int) -> list[str]:
        first = partition * len(ring) // 256
        return list((ring + ring)[first : first + self.copy_count])

    def omit(self, node: Node) -> Ring:
        return tuple(endpoint for endpoint in self.rings[-1] if endpoint != node.endpoint)

    def publish(self, ring: Ring) -> None:
        def adopt(node: Node) -> None:
            node.views.append((get_time(), self.rings[-1]))

        self.record("ring", ring)
        self.rings.append(ring)
        for node in self.machines.values():
            if self.odds.lag_seconds and self.random.random() < 0.5:
                asyncio.get_running_loop().call_later(self.odds.lag_seconds * self.random.random(), adopt, node)
            else:
                adopt(node)

    async def flip_back(self) -> None:
        self.publish(self.rings[-2] or self.rings[-1])
