"""The options of a run, and the settings that are derived from its seed.

The seed determines not only the faults but also their rates. Many seeds omit a kind of fault entirely, because a fault
that is always present hides bugs that only occur without it (swarm testing, Groce et al., 2012).
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Final, NamedTuple

from tests.simulation.jobs.plan import Family, Plan, draw_plan

NODES_MAX: Final = 100
#: The default durations of the fault phase. A virtual second of a sharded cluster takes far more CPU time.
SECONDS: Final = 45.0
SHARDED_SECONDS: Final = 25.0
JOB_SECONDS: Final = 20.0
#: With ``leaders``, one in this many seeds recycles the members of a cluster of this size instead of injecting faults.
SEEDS_PER_CHURN: Final = 8
CHURN_NODES: Final = 7
#: The fraction of seeds whose cluster is too large for the overlay to be a full mesh, and the range of its size.
LARGE_FRACTION: Final = 0.15
LARGE_NODES: Final = (10, 16)
OVERLOAD_NODES: Final = (15, 40)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of one run. All other settings are derived from ``seed``."""

    seed: int
    store: bool = False
    """Whether to run key-value store nodes instead of standalone gossipers."""
    leaders: bool = False
    """Whether to check leadership instead of the convergence of states."""
    schedules: bool = False
    """Whether to check the runs of a periodic job."""
    overload: bool = False
    """Whether to starve the members of CPU instead of injecting faults."""
    sharded: bool = False
    """If True, the simulation runs sharded nodes through changes of topology."""
    lmdb: bool = False
    """Whether to store rows in LMDB, which is slower, instead of in memory."""
    nodes: int | None = None
    """The initial number of nodes, or None to derive it from the seed."""
    seconds: float = SECONDS
    """The virtual duration of the fault phase, which is followed by healing."""

    def command(self) -> str:
        """Return the shell command that reproduces this run."""
        arguments = ["python", "-m", "tests.simulation", "--seed", str(self.seed)]
        arguments += ["--store"] * self.store + ["--lmdb"] * self.lmdb + ["--schedules"] * self.schedules
        arguments += ["--leaders"] * self.leaders + ["--overload"] * self.overload + ["--sharded"] * self.sharded
        arguments += [] if self.nodes is None else ["--nodes", str(self.nodes)]
        return shlex.join([*arguments, "--seconds", f"{self.seconds:.17g}"])


class Rate(NamedTuple):
    """The fraction of seeds that enable a fault, and the bounds of its rate in faults per second."""

    share: float
    rate_min: float
    rate_max: float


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
    "wipe": Rate(0.5, 0.03, 0.15),
    "join": Rate(0.25, 0.03, 0.3),
}
LEADER_RATES: Final[Mapping[str, Rate]] = {
    "join": Rate(0.4, 0.01, 0.1),
    "crash": Rate(0.6, 0.02, 0.2),
    "stop": Rate(0.6, 0.02, 0.2),
    "recycle": Rate(0.5, 0.05, 0.5),
    "pause": Rate(0.5, 0.02, 0.2),
    "disable": Rate(0.2, 0.01, 0.1),
    "clock": Rate(0.5, 0.02, 0.2),
    "wrong_year": Rate(0.4, 0.02, 0.2),
    "partition": Rate(0.8, 0.03, 0.2),
    "one_way_link": Rate(0.5, 0.03, 0.5),
    "slow": Rate(0.3, 0.005, 0.05),
    "links": Rate(0.5, 0.02, 0.2),
}
SHARDED_RATES: Final[Mapping[str, Rate]] = {
    "join": Rate(0.8, 0.02, 0.08),
    "decommission": Rate(0.6, 0.02, 0.1),
    "change_factor": Rate(0.2, 0.015, 0.04),
    "remove": Rate(0.4, 0.02, 0.1),
    "replace": Rate(0.25, 0.02, 0.06),
    "wipe": Rate(0.25, 0.02, 0.06),
    "restore": Rate(0.3, 0.03, 0.1),
    "ambush": Rate(0.7, 0.05, 0.25),
    "join_minority": Rate(0.15, 0.04, 0.08),
    "repair": Rate(0.8, 0.05, 0.2),
    "crash": Rate(0.4, 0.02, 0.08),
    "crash_at_write": Rate(0.4, 0.03, 0.12),
    "restart_all": Rate(0.15, 0.015, 0.04),
    "pause": Rate(0.2, 0.02, 0.06),
    "clock": Rate(0.3, 0.02, 0.1),
    "partition": Rate(0.5, 0.02, 0.1),
    "one_way_link": Rate(0.4, 0.03, 0.2),
    "slow": Rate(0.4, 0.02, 0.1),
    "links": Rate(0.4, 0.02, 0.1),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Swarm:
    """The settings that are derived from a seed."""

    nodes: int
    seeds: int
    rates: Mapping[str, float]
    """The rate per second of each kind of fault, or 0 if it is disabled for this seed."""
    clock_error_seconds_max: float
    """The maximum offset of a wall clock after a clock fault."""
    fault_seconds_max: float
    """The maximum duration of a fault."""
    stay_down_fraction: float
    """The fraction of crashed or stopped nodes that stay down until the fault phase ends."""
    damage: float
    """The fraction of restarting nodes whose files are lost or corrupted, or whose address changes."""
    detection: str
    """The failure detection mode, as in ``GossipConfig.failure_detection``."""
    keys: int
    operations_per_second: float
    """The rate of client operations on the store."""
    delete_fraction: float
    repairs_per_second: float
    repair_period_seconds: float
    clock_skew_seconds: float
    """The maximum initial clock offset. Clock bugs tend to appear when the skew is close to the latency of a call."""
    min_members: int = 1
    has_churn: bool = False
    """Whether members are recycled on a healthy network, instead of the fault phase."""
    plan: Plan | None = None
    """The scenario and the job of a run with ``schedules``."""


def draw_swarm(options: Options, rng: Random) -> Swarm:
    """Derive the settings of a run. Changing the order of the random draws changes the run of every seed."""

    def draw_rate(share: float, rate_min: float, rate_max: float) -> float:
        selector, exponent = rng.random(), rng.random()
        return rate_min * math.exp(exponent * math.log(rate_max / rate_min)) if selector < share else 0.0

    nodes = rng.choice([3, 3, 3, 4, 5] if options.store else [3, 4, 5, 6])
    rates = LEADER_RATES if options.leaders else STORE_RATES if options.store else GOSSIP_RATES
    swarm = Swarm(
        nodes=options.nodes or nodes,
        seeds=rng.choice([1, 2, 3]),
        rates={name: draw_rate(*bounds) for name, bounds in rates.items()},
        clock_error_seconds_max=1.0 if options.store else rng.choice([2.0, 3_600.0]),
        fault_seconds_max=rng.choice([5.0, 25.0, 60.0]),
        stay_down_fraction=0.0 if options.store else rng.uniform(0.0, 0.3),
        damage=0.0 if options.store else rng.choice([0.0, 0.2, 0.6]),
        detection=rng.choice(["monitors", "monitors", "heartbeats"]),
        keys=rng.choice([3, 8, 40, 200]),
        operations_per_second=rng.uniform(2.0, 20.0),
        delete_fraction=rng.uniform(0.05, 0.5),
        repairs_per_second=draw_rate(0.8, 0.05, 0.3),
        repair_period_seconds=draw_rate(0.7, 5.0, 30.0),
        clock_skew_seconds=rng.choice([0.02, 0.4]) if options.store else 0.4,
    )
    if options.sharded:
        return replace(
            swarm,
            nodes=options.nodes or rng.choice([3, 3, 3, 4]),
            rates={name: draw_rate(*bounds) for name, bounds in SHARDED_RATES.items()},
            clock_error_seconds_max=1.0,
            fault_seconds_max=rng.choice([5.0, 25.0]),
            operations_per_second=rng.uniform(0.5, 5.0),
            repair_period_seconds=draw_rate(0.25, 20.0, 40.0),
        )
    if options.schedules:
        plan = draw_plan(options.seed, rng)
        # A record from a clock that is over a minute ahead is ignored by design, so its run may be repeated.
        job_rates = {name: 2 * draw_rate(*bounds) for name, bounds in LEADER_RATES.items() if name != "wrong_year"}
        return replace(
            swarm,
            plan=plan,
            nodes=plan.nodes,
            seeds=min(swarm.seeds, plan.nodes) if plan.family is Family.MIXED else plan.nodes,
            rates=job_rates,
            clock_error_seconds_max=rng.choice([2.0, 15.0]),
            fault_seconds_max=rng.choice([5.0, 25.0]),
        )
    if options.overload:
        return replace(swarm, nodes=options.nodes or rng.randint(*OVERLOAD_NODES), detection="monitors")
    if rng.random() < LARGE_FRACTION and not options.store:  # Every store node is a replica of every row.
        swarm = replace(swarm, nodes=options.nodes or rng.randint(*LARGE_NODES))
    if not options.leaders:
        return swarm
    if options.seed % SEEDS_PER_CHURN == 0:
        # A sole seed that restarts without its disk knows nobody, and is a cluster of its own until it is found.
        swarm = replace(swarm, has_churn=True, nodes=options.nodes or CHURN_NODES, seeds=max(2, swarm.seeds))
    return replace(swarm, min_members=rng.choice([1, 1, 2, swarm.nodes // 2 + 1]))
