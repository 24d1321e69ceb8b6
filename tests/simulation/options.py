"""The options of a run, and the settings that are derived from its seed.

The seed determines not only the faults but also their rates. Many seeds omit a kind of fault entirely, because a fault
that is always present hides bugs that only occur without it (swarm testing, Groce et al., 2012).
"""

import math
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Final, NamedTuple

from tests.simulation.jobs.plan import Family, Plan, draw_plan

NODES_MAX: Final = 100
#: The default durations of the fault phase. A virtual second of a store takes far more CPU time.
SECONDS: Final = 45.0
STORE_SECONDS: Final = 12.0
JOB_SECONDS: Final = 20.0
#: With ``leaders``, one in this many seeds recycles the members of a cluster of this size instead of injecting faults.
SEEDS_PER_CHURN: Final = 8
CHURN_NODES: Final = 7
#: The fraction of seeds whose cluster is too large for the overlay to be a full mesh, and the range of its size.
LARGE_FRACTION: Final = 0.15
LARGE_NODES: Final = (10, 16)
OVERLOAD_NODES: Final = (15, 40)
#: The fraction of the store's seeds that have actions but no faults.
FAULTLESS_FRACTION: Final = 0.15


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of one run. All other settings are derived from ``seed``."""

    seed: int
    store: bool = False
    """Whether to run sharded nodes and their clients instead of standalone gossipers."""
    database: bool = False
    """Whether the sharded nodes keep their rows in an ``ApplicationRowStore``."""
    updates: bool | None = None
    """Whether the clients of the store also update keys, or None to derive that from the seed."""
    leaders: bool = False
    """Whether to check leadership instead of the convergence of states."""
    schedules: bool = False
    """Whether to check the runs of a periodic job."""
    map: bool = False
    """Whether to check a shared map."""
    replicator: bool = False
    """Whether to check the stores of a replicator."""
    ring: bool = False
    """Whether to check a repair service under a placement."""
    overload: bool = False
    """Whether to starve the members of CPU instead of injecting faults."""
    nodes: int | None = None
    """The initial number of nodes, or None to derive it from the seed."""
    seconds: float = SECONDS
    """The virtual duration of the fault phase, which is followed by healing."""

    def command(self) -> str:
        """Return the shell command that reproduces this run."""
        arguments = ["python", "-m", "tests.simulation", "--seed", str(self.seed)]
        arguments += ["--store"] * self.store + ["--schedules"] * self.schedules + ["--replicator"] * self.replicator
        arguments += ["--leaders"] * self.leaders + ["--overload"] * self.overload + ["--map"] * self.map
        arguments += ["--database"] * self.database
        if self.updates is not None:
            arguments.append("--updates" if self.updates else "--no-updates")
        arguments += ["--ring"] * self.ring + ([] if self.nodes is None else ["--nodes", str(self.nodes)])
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
    "drain": Rate(0.3, 0.005, 0.05),
    "leave": Rate(0.5, 0.02, 0.1),
    "remove": Rate(0.3, 0.005, 0.1),
    "replace": Rate(0.4, 0.01, 0.3),
    "clock": Rate(0.5, 0.01, 0.1),
    "full_disk": Rate(0.3, 0.01, 0.1),
    "partition": Rate(0.6, 0.005, 0.1),
    "slow": Rate(0.4, 0.005, 0.05),
    "links": Rate(0.8, 0.05, 0.3),
}
#: These rates are drawn last, so that they do not change the other settings of a seed.
LATE_GOSSIP_RATES: Final[Mapping[str, Rate]] = {"recurring_pauses": Rate(0.35, 0.03, 0.15)}
LEADER_RATES: Final[Mapping[str, Rate]] = {
    "join": Rate(0.4, 0.01, 0.1),
    "crash": Rate(0.6, 0.02, 0.2),
    "stop": Rate(0.6, 0.02, 0.2),
    "recycle": Rate(0.5, 0.05, 0.5),
    "pause": Rate(0.5, 0.02, 0.2),
    "drain": Rate(0.2, 0.01, 0.1),
    "clock": Rate(0.5, 0.02, 0.2),
    "wrong_year": Rate(0.4, 0.02, 0.2),
    "partition": Rate(0.8, 0.03, 0.2),
    "one_way_link": Rate(0.5, 0.03, 0.5),
    "slow": Rate(0.3, 0.005, 0.05),
    "links": Rate(0.5, 0.02, 0.2),
}
#: The actions during which every request to the store must succeed.
STORE_ACTION_RATES: Final[Mapping[str, Rate]] = {
    "join": Rate(0.5, 0.05, 0.12),
    "decommission": Rate(0.4, 0.05, 0.15),
    "change_factor": Rate(0.45, 0.08, 0.25),
    "join_with_wrong_factor": Rate(0.12, 0.08, 0.2),
    "clock": Rate(0.3, 0.1, 0.5),
}
STORE_FAULT_RATES: Final[Mapping[str, Rate]] = {
    "remove": Rate(0.3, 0.08, 0.2),
    "replace": Rate(0.25, 0.05, 0.15),
    "wipe": Rate(0.3, 0.05, 0.2),
    "restore": Rate(0.3, 0.08, 0.2),
    "ambush": Rate(0.6, 0.1, 0.3),
    "crash": Rate(0.4, 0.05, 0.15),
    "crash_at_write": Rate(0.3, 0.05, 0.15),
    "restart_all": Rate(0.08, 0.04, 0.08),
    "restart_with_wrong_factor": Rate(0.08, 0.05, 0.1),
    "pause": Rate(0.25, 0.05, 0.15),
    "clock_step": Rate(0.15, 0.05, 0.15),
    "full_disk": Rate(0.2, 0.05, 0.15),
    "partition": Rate(0.4, 0.05, 0.2),
    "one_way_link": Rate(0.4, 0.1, 0.5),
    "refuse_calls": Rate(0.6, 0.1, 0.4),
    "slow": Rate(0.3, 0.05, 0.2),
    "links": Rate(0.3, 0.05, 0.15),
}
#: The further faults of a store in an application's database, and higher rates for those that end in a scan.
DATABASE_FAULT_RATES: Final[Mapping[str, Rate]] = {
    "failing_functions": Rate(0.9, 0.2, 0.6),
    "slow_functions": Rate(0.4, 0.05, 0.2),
    "crash_at_write": Rate(0.6, 0.1, 0.3),
    "restore": Rate(0.6, 0.15, 0.4),
    "broken_table": Rate(0.4, 0.1, 0.3),
    "outside_edit": Rate(0.7, 0.15, 0.5),
    "lost_commits": Rate(0.5, 0.15, 0.5),
}
DATABASE_ACTION_RATES: Final[Mapping[str, Rate]] = {"bad_row": Rate(0.6, 0.2, 1.0)}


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
    """The rate at which clients of the store start a series of requests."""
    delete_fraction: float
    repairs_per_second: float
    repair_period_seconds: float
    clock_skew_seconds: float
    """The maximum initial clock offset. Clock bugs tend to appear when the skew is close to the latency of a call."""
    min_members: int = 1
    replication_factor: int = 0
    """The replication factor with which a store is created."""
    has_churn: bool = False
    """Whether members are recycled on a healthy network, instead of the fault phase."""
    plan: Plan | None = None
    """The scenario and the job of a run with ``schedules``."""


def draw_swarm(options: Options, rng: Random) -> Swarm:
    """Derive the settings of a run. Changing the order of the random draws changes the run of every seed."""

    def draw_rate(share: float, rate_min: float, rate_max: float) -> float:
        selector, exponent = rng.random(), rng.random()
        return rate_min * math.exp(exponent * math.log(rate_max / rate_min)) if selector < share else 0.0

    nodes = rng.choice([3, 4, 5, 6])
    rates = LEADER_RATES if options.leaders else GOSSIP_RATES
    swarm = Swarm(
        nodes=options.nodes or nodes,
        seeds=rng.choice([1, 2, 3]),
        rates={name: draw_rate(*bounds) for name, bounds in rates.items()},
        clock_error_seconds_max=rng.choice([2.0, 3_600.0]),
        fault_seconds_max=rng.choice([5.0, 25.0, 60.0]),
        stay_down_fraction=rng.uniform(0.0, 0.3),
        damage=rng.choice([0.0, 0.2, 0.6]),
        detection=rng.choice(["monitors", "monitors", "heartbeats"]),
        keys=rng.choice([2, 4, 6, 10]),
        operations_per_second=rng.uniform(0.7, 2.0),
        delete_fraction=rng.uniform(0.1, 0.5),
        repairs_per_second=draw_rate(0.6, 0.1, 0.4),
        repair_period_seconds=draw_rate(0.1, 15.0, 30.0) or 3_600.0,
        clock_skew_seconds=0.4,
    )
    if options.store:
        factor = rng.choices([1, 2, 3, 5], [4, 4, 11, 1])[0]
        fault_rates = {**STORE_FAULT_RATES, **(DATABASE_FAULT_RATES if options.database else {})}
        rates = STORE_ACTION_RATES if rng.random() < FAULTLESS_FRACTION else {**STORE_ACTION_RATES, **fault_rates}
        if options.database:  # A table is damaged only while no disk is being lost, so odd seeds lose none.
            losses = ("remove", "replace", "wipe", "restore") if options.seed % 2 else ()
            rates = {name: rate for name, rate in {**rates, **DATABASE_ACTION_RATES}.items() if name not in losses}
        return replace(
            swarm,
            nodes=options.nodes or max(2, factor + rng.choice([0, 0, 1])),
            replication_factor=min(factor, options.nodes or factor),
            rates={name: draw_rate(*bounds) for name, bounds in rates.items()},
            clock_error_seconds_max=1.0,
            fault_seconds_max=rng.choice([3.0, 6.0, 12.0]),
            clock_skew_seconds=rng.choice([0.02, 1.0]),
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
    if rng.random() < LARGE_FRACTION:
        swarm = replace(swarm, nodes=options.nodes or rng.randint(*LARGE_NODES))
    if not options.leaders:
        late_rates = {name: draw_rate(*bounds) for name, bounds in LATE_GOSSIP_RATES.items()}
        return replace(swarm, rates={**swarm.rates, **late_rates})
    if options.seed % SEEDS_PER_CHURN == 0:
        # A sole seed that restarts without its disk knows nobody, and is a cluster of its own until it is found.
        swarm = replace(swarm, has_churn=True, nodes=options.nodes or CHURN_NODES, seeds=max(2, swarm.seeds))
    return replace(swarm, min_members=rng.choice([1, 1, 2, swarm.nodes // 2 + 1]))
