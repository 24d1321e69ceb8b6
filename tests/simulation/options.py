"""The options of a run, and the settings that are drawn from its seed.

Not only the faults, also their probabilities are drawn from the seed, and each kind is left out of many seeds
altogether: a fault that is always there hides what happens only without it (swarm testing, Groce and others, 2012).
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple

NODES_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """One run. Everything else follows from ``seed``."""

    seed: int
    store: bool = False
    """Whole nodes of the key-value store instead of gossipers alone."""
    lmdb: bool = False
    """Rows in LMDB instead of memory: slower."""
    tls: bool = False
    """Members have certificates, and sign what they publish; without a store only."""
    nodes: int | None = None
    """None: drawn."""
    seconds: float = 45.0
    """Virtual time with faults; healing follows."""

    def command(self) -> str:
        """The command that runs exactly this again."""
        words = ["python", "-m", "tests.simulation", "--seed", str(self.seed)]
        words += ["--store"] * self.store + ["--lmdb"] * self.lmdb + ["--tls"] * self.tls
        words += [] if self.nodes is None else ["--nodes", str(self.nodes)]
        return shlex.join([*words, "--seconds", f"{self.seconds:.17g}"])


class Rate(NamedTuple):
    """How often a fault happens: in this share of all seeds, between so many times per second."""

    share: float
    least: float
    most: float


GOSSIP_RATES: Final[Mapping[str, Rate]] = {
    "publish": Rate(0.9, 0.1, 5.0),
    "purge": Rate(0.7, 0.05, 0.5),
    "join": Rate(0.7, 0.01, 0.3),
    "crash": Rate(0.6, 0.02, 0.2),
    "stop": Rate(0.6, 0.02, 0.2),
    "pause": Rate(0.5, 0.005, 0.1),
    "disable": Rate(0.3, 0.005, 0.05),
    "leave": Rate(0.5, 0.02, 0.1),
    "remove": Rate(0.3, 0.005, 0.1),
    "replace": Rate(0.4, 0.01, 0.3),
    "clock": Rate(0.5, 0.01, 0.1),
    "full_disk": Rate(0.3, 0.01, 0.1),
    "partition": Rate(0.6, 0.005, 0.1),
    "slow": Rate(0.4, 0.005, 0.05),
    "links": Rate(0.8, 0.05, 0.3),
}
STORE_RATES: Final[Mapping[str, Rate]] = {
    "publish": Rate(0.3, 0.1, 1.0),
    "crash": Rate(0.7, 0.02, 0.1),
    "stop": Rate(0.4, 0.01, 0.05),
    "pause": Rate(0.4, 0.01, 0.05),
    "clock": Rate(0.3, 0.02, 0.1),
    "partition": Rate(0.7, 0.02, 0.1),
    "slow": Rate(0.4, 0.02, 0.1),
    "links": Rate(0.5, 0.02, 0.1),
    "lose_rows": Rate(0.6, 0.05, 0.2),
    "replace": Rate(0.4, 0.02, 0.1),
    "replace_alive": Rate(0.3, 0.02, 0.1),
    "half_writes": Rate(0.4, 0.03, 0.15),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Swarm:
    """The settings that a seed draws."""

    nodes: int
    seeds: int
    rates: Mapping[str, float]
    """Of each kind of fault, per second; 0: not in this seed."""
    clock_seconds_max: float
    """How wrong a wall clock may be."""
    fault_seconds_max: float
    """How long a fault lasts at most."""
    stay_down: float
    """Share of those that crash or stop and do not come back before the faults end."""
    damage: float
    """Share of those whose files are lost or damaged meanwhile, or whose address changes."""
    plain: float
    """Share of members that know nothing of compact digests: of an older version."""
    detection: str
    """How members notice that others are gone; see ``GossipConfig.failure_detection``."""
    keys: int
    operations_per_second: float
    """Of clients of the store."""
    deletes: float
    repairs_per_second: float
    repair_period_seconds: float
    clocks_apart_seconds: float
    """From the right time, at the start. What clocks decide wrongly shows when they differ by about as much as a call
    takes."""


def draw(options: Options, rng: Random) -> Swarm:
    """Expand a seed. The order of the draws is part of what a seed means."""

    def rate(share: float, least: float, most: float) -> float:
        chosen, exponent = rng.random(), rng.random()
        return least * math.exp(exponent * math.log(most / least)) if chosen < share else 0.0

    nodes = rng.choice([3, 3, 3, 4, 5] if options.store else [3, 4, 5, 6])
    return Swarm(
        nodes=options.nodes or nodes,
        seeds=rng.choice([1, 2, 3]),
        rates={name: rate(*each) for name, each in (STORE_RATES if options.store else GOSSIP_RATES).items()},
        clock_seconds_max=1.0 if options.store else rng.choice([2.0, 3_600.0]),
        fault_seconds_max=rng.choice([5.0, 25.0, 60.0]),
        stay_down=0.0 if options.store else rng.uniform(0.0, 0.3),
        damage=0.0 if options.store else rng.choice([0.0, 0.2, 0.6]),
        plain=rng.choice([0.0, 0.0, 0.2, 0.6]),
        detection=rng.choice(["monitors", "monitors", "heartbeats"]),
        keys=rng.choice([3, 8, 40, 200]),
        operations_per_second=rng.uniform(2.0, 20.0),
        deletes=rng.uniform(0.05, 0.5),
        repairs_per_second=rate(0.8, 0.05, 0.3),
        repair_period_seconds=rate(0.7, 5.0, 30.0),
        clocks_apart_seconds=rng.choice([0.02, 0.4]) if options.store else 0.4,
    )
