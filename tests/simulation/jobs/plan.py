"""The scenario and the job of a run, which are derived from its seed."""

from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from typing import Final

#: A period that begins with the simulation, and outlasts it.
LONG_SECONDS: Final = 100_000


class Family(Enum):
    """The families of scenarios."""

    FOLLOWERS = auto()
    DEPLOYMENTS = auto()
    FAILURES = auto()
    LEADER_LOSS = auto()
    MIXED = auto()


#: The families of consecutive seeds. Deployments have the most variants, and cost the least.
FAMILIES: Final[tuple[Family, ...]] = (*Family, Family.DEPLOYMENTS)


class Failure(Enum):
    """The ways in which a job fails."""

    RAISE = auto()
    CRASH = auto()
    """It kills its process."""
    HANG = auto()
    """It runs until it is cancelled."""
    STUCK = auto()
    """It also ignores the cancellation for a while."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The size of the cluster, and the job that all of its members register."""

    family: Family
    nodes: int
    period_seconds: int
    work_seconds: float
    timeout_seconds: float | None = None
    failure: Failure | None = None
    fails_everywhere: bool = False
    """Whether the job fails on every machine, or only on the first one that runs it."""
    retries: int = 10


def draw_plan(seed: int, rng: Random) -> Plan:
    """Derive the plan of a run. Most clusters are small, because the CPU time grows with the number of messages."""
    family = FAMILIES[seed % len(FAMILIES)]
    match family:
        case Family.FOLLOWERS:
            period_seconds = rng.choice([4, 8])
            work_seconds = rng.choice([0.1, period_seconds - 1.5])
            return Plan(family, rng.choices([2, 3, 4, 5, 7], [12, 28, 4, 7, 1])[0], period_seconds, work_seconds)
        case Family.DEPLOYMENTS:
            # Nothing fails in a deployment, so it must not need a retry.
            period_seconds = rng.choice([4, 15, LONG_SECONDS])
            work_seconds = rng.choice([0.05, 1.0, 3.0, 20.0] if period_seconds == LONG_SECONDS else [0.05, 1.0, 3.0])
            return Plan(family, rng.choice([1, 2, 2, 3, 3]), period_seconds, work_seconds, retries=0)
        case Family.FAILURES:
            fails_everywhere = rng.random() < 0.5
            period_seconds = LONG_SECONDS if fails_everywhere else rng.choice([5, LONG_SECONDS])
            nodes = rng.choice([1, 2, 2, 3] if fails_everywhere else [2, 2, 3])
            retries = rng.randint(0, 3) if fails_everywhere else 2
            return Plan(family, nodes, period_seconds, 0.5, 2.0, rng.choice(list(Failure)), fails_everywhere, retries)
        case Family.LEADER_LOSS:
            return Plan(family, rng.choices([3, 4, 5], [8, 1, 1])[0], rng.choice([2, 5]), rng.choice([0.05, 1.0]))
        case Family.MIXED:
            failure = rng.choice([None, None, None, Failure.RAISE, Failure.HANG, Failure.STUCK])
            return Plan(family, rng.choice([2, 3, 3]), rng.choice([3, 8]), rng.choice([0.05, 2.0]), 2.5, failure)
