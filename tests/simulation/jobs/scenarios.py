"""The scenarios of a run with ``--schedules``. Each family adds its own invariants to those of ``oracle``."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from tests.simulation.faults import FAULTS, heal, inject_faults, inject_long_pauses
from tests.simulation.jobs.machine import JobMachine
from tests.simulation.jobs.oracle import RETRY_SECONDS, ROLE, Runs
from tests.simulation.jobs.plan import LONG_SECONDS, Failure, Family
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: How long a silent member keeps its vote. A minority has no leader for this long.
GRACE_SECONDS: Final = 60.0
#: The time within which a silent member is marked down and replaced.
_DETECTION_SECONDS_MAX: Final = 30.0
#: The same with gossiped heartbeats. Phi reaches 8 after 18.4 mean intervals, and a new peer's mean starts at 2 s.
_GOSSIPED_DETECTION_SECONDS_MAX: Final = 45.0
#: The same for a member that receives no reply at all. It suspects itself first, and extends its timeouts.
_LONE_DETECTION_SECONDS_MAX: Final = 60.0
#: The time within which a healed cluster completes a run. It includes the longest probation and retry delay.
_RECOVERY_SECONDS_MAX: Final = 200.0
#: The time within which a period has had all of its attempts.
_ATTEMPTS_SECONDS_MAX: Final = sum(RETRY_SECONDS) + 3 * _DETECTION_SECONDS_MAX
#: How long the members of a new cluster have known each other before the first fault.
_SETTLE_SECONDS: Final = 3.0
#: How long followers are disturbed. The last outage may last longer.
_DISTURBANCE_SECONDS: Final = 15.0
#: The largest offset of a wall clock during deployments.
_CLOCK_STEP_SECONDS_MAX: Final = 6.0
#: How long old and new members overlap in a reload. New members that have not been introduced to each other are
#: partitioned until they try the right seed. Only a shared disk prevents a repetition then, and it is not simulated.
_OVERLAP_SECONDS: Final = 0.2
_NEWCOMERS_MAX: Final = 2
_SAMPLE_SECONDS: Final = 0.1


async def run_job_phases(world: World) -> None:
    """Run the scenario of the seed on a world whose machines have been started."""
    runs = world.runs
    world.log(str(runs.plan))
    world.counts[f"seeds of {runs.plan.family.name.lower()}"] += 1
    await _wait_until(lambda: bool(runs.history), _DETECTION_SECONDS_MAX, "no_first_run")
    await _SCENARIOS[runs.plan.family](world, runs, world.create_rng("scenario"))


def _get_time() -> float:
    return asyncio.get_running_loop().time()


def _get_detection_seconds(world: World) -> float:
    return _DETECTION_SECONDS_MAX if world.swarm.detection == "monitors" else _GOSSIPED_DETECTION_SECONDS_MAX


def _list_machines(world: World) -> list[JobMachine]:
    return [each for each in world.machines if isinstance(each, JobMachine) and each not in world.retired]


def _find_leader(world: World) -> JobMachine | None:
    """Return the leader if all running members name it."""
    machines = [machine for machine in _list_machines(world) if machine.member is not None]
    if len({machine.token for machine in machines}) > 1:
        return None
    return next((machine for machine in machines if machine.is_leading), None)


async def _wait_until(condition: Callable[[], object], seconds: float, invariant: str) -> None:
    deadline = _get_time() + seconds
    while not condition():
        if _get_time() > deadline:
            raise Violation(invariant, f"still the case after {seconds:g} s")
        await asyncio.sleep(_SAMPLE_SECONDS)


async def _wait_for_leader(world: World) -> JobMachine:
    await _wait_until(lambda: _find_leader(world), _RECOVERY_SECONDS_MAX, "no_agreement")
    leader = _find_leader(world)
    assert leader is not None
    return leader


async def _wait_for_recovery(world: World, runs: Runs) -> None:
    """Wait until the members agree on a leader, and the job has completed a run that was still due."""
    since = 0.0 if runs.plan.period_seconds == LONG_SECONDS else _get_time()
    await _wait_for_leader(world)
    await _wait_until(lambda: runs.list_successes(since), _RECOVERY_SECONDS_MAX, "no_recovery")


def _announce(world: World, kind: str, machines: list[JobMachine]) -> None:
    world.counts[kind] += 1
    world.log(f"{kind}: {', '.join(machine.endpoint for machine in machines)}")


async def _disturb(world: World, kind: str, machines: list[JobMachine], seconds: float) -> None:
    async with _hold_outage(world, kind, machines):
        await asyncio.sleep(seconds)


@asynccontextmanager
async def _hold_outage(world: World, kind: str, machines: list[JobMachine]) -> AsyncIterator[None]:
    """Take ``machines`` away from the others, and bring them back afterward."""
    _announce(world, kind, machines)
    inside = [machine.endpoint for machine in machines]
    # Members that join during the outage are on the other side.
    endpoints = (f"10.0.0.{number}:7000" for number in range(1, world.swarm.nodes + _NEWCOMERS_MAX + 1))
    outside = [endpoint for endpoint in endpoints if endpoint not in inside]
    network = world.network
    if kind in ("isolate", "firewall", "deafen", "mute"):
        direction = {"deafen": "in", "mute": "out"}.get(kind, "both")
        network.cut_off(inside, outside, direction)
        network.rejects_cut_links = kind == "firewall"
        yield
        network.cut_off(inside, outside, direction, heal=True)
    elif kind == "pause":
        for machine in machines:
            machine.pause()
        yield
        for machine in machines:
            machine.resume()
    else:
        for machine in machines:
            await (machine.stop() if kind == "stop" else machine.crash(lose_writes=kind == "power failure"))
        yield
        await asyncio.gather(*map(world.revive, machines))
    world.log(f"end of {kind}")


# -- followers ---------------------------------------------------------------------------------------------------------


async def _disturb_followers(world: World, runs: Runs, rng: Random) -> None:
    """Disturb a minority of followers, or the only one. The leader must remain, and complete each period once."""
    await asyncio.sleep(_SETTLE_SECONDS)
    leader, since = await _wait_for_leader(world), _get_time()
    token, bystanders = leader.token, {machine.endpoint for machine in world.machines}
    may_lead: set[str] = set()
    while _get_time() < since + _DISTURBANCE_SECONDS:
        if rng.random() < 0.1 and len(world.machines) < world.swarm.nodes + _NEWCOMERS_MAX:
            world.counts["join"] += 1
            await world.revive(world.add_machine())
            await asyncio.sleep(_SETTLE_SECONDS)  # Victims that do not know the newcomer yet may count as half.
        followers = [machine for machine in _list_machines(world) if machine is not leader]
        victims = rng.sample(followers, rng.randint(1, max(1, len(followers) // 2)))
        kind = rng.choice([*["isolate"] * 4, "firewall", "deafen", "mute", "pause", "kill", "power failure", "stop"])
        seconds = rng.uniform(GRACE_SECONDS, GRACE_SECONDS + 20) if rng.random() < 0.1 else rng.uniform(1.0, 18.0)
        bystanders -= {victim.endpoint for victim in victims}
        # These members cannot distinguish their situation from the loss of all others.
        if (
            kind == "firewall"
            or len(followers) == 1
            or (seconds >= GRACE_SECONDS and kind in ("isolate", "deafen", "mute"))
        ):
            may_lead |= {victim.endpoint for victim in victims}
        if kind in ("kill", "stop"):
            # Members that exit do not count, so earlier victims that still suspect the leader could count as half.
            await asyncio.sleep(_SETTLE_SECONDS)
            await _wait_for_leader(world)
        await _disturb(world, kind, victims, seconds)
        await asyncio.sleep(rng.choice([0.5, 2.0, 5.0]))
        # The next fault could change the sides of two leaders before they have met.
        if any(victim.endpoint in may_lead for victim in victims):
            await asyncio.sleep(_SETTLE_SECONDS)
    await _wait_for_recovery(world, runs)
    for at, observer, new_token in runs.leader_changes:
        if at > since and observer in bystanders:
            raise Violation("leader_changed", f"{observer} changed from token {token} to {new_token}")
    for attempt in runs.history:
        if attempt.token != token and attempt.endpoint not in may_lead:
            raise Violation("follower_ran", f"{attempt} started beside the leader {leader.endpoint}")
        if attempt.token == token and attempt.ended_at <= _get_time() and not attempt.has_succeeded:
            raise Violation("run_interrupted", str(attempt))
    if runs.plan.nodes == 2:  # A leader starts no run while its only peer is silent and not yet marked down.
        runs.check_missed_periods_are_counted()
    elif missed := runs.list_missed_periods():
        raise Violation("period_missed", f"no run has succeeded for {missed}")


# -- deployments -------------------------------------------------------------------------------------------------------


async def _deploy(world: World, runs: Runs, rng: Random) -> None:
    """Operate a healthy cluster. No finished period may start again, and none may be missed silently."""
    for _ in range(rng.randint(2, 4)):
        await _wait_for_critical_moment(runs, rng)
        operation = rng.choice([_reload, _roll, _drain, _restart_all, _step_clock])
        world.counts[operation.__name__.strip("_")] += 1
        world.log(operation.__name__.strip("_"))
        await operation(world, rng)
    await _wait_for_recovery(world, runs)
    if runs.plan.period_seconds == LONG_SECONDS:
        await asyncio.sleep(RETRY_SECONDS[0] + _SETTLE_SECONDS)  # A repetition would be a retry.
        await _lose_all_records(world)
    runs.check_missed_periods_are_counted()


async def _lose_all_records(world: World) -> None:
    """Replace the cluster by a member with an empty disk, once the period is over a minute old."""
    machines = _list_machines(world)
    _announce(world, "lose all records", machines)
    await asyncio.gather(*(machine.stop() for machine in machines))
    world.retired.update(machines)
    await asyncio.sleep(60.0)
    successor = world.add_machine()
    successor.settings["seeds"] = (successor.endpoint,)
    await world.revive(successor)
    await _wait_for_leader(world)
    await asyncio.sleep(_SETTLE_SECONDS)


async def _wait_for_critical_moment(runs: Runs, rng: Random) -> None:
    """Wait for a random time, or until just before or after the start or the end of a run."""
    plan, last = runs.plan, runs.history[-1]
    moments = [last.started_at + plan.work_seconds, last.started_at + plan.period_seconds]
    moments = [at for at in moments if 0 < at - _get_time() < 5.0]
    if moments and rng.random() < 0.7:
        await asyncio.sleep(rng.choice(moments) - _get_time() + rng.uniform(-0.04, 0.04))
    else:
        await asyncio.sleep(rng.uniform(0.0, 4.0))


async def _replace(world: World, machines: list[JobMachine]) -> None:
    """Start as many members with new addresses and empty disks, and then stop ``machines``."""
    successors = [world.add_machine() for _ in machines]
    for machine in _list_machines(world):
        machine.settings["seeds"] = tuple(other.endpoint for other in _list_machines(world))
    await asyncio.gather(*map(world.revive, successors))
    if len(successors) > 1:
        await asyncio.sleep(_OVERLAP_SECONDS)
    await asyncio.gather(*(machine.stop() for machine in machines))
    world.retired.update(machines)


async def _reload(world: World, _rng: Random) -> None:
    await _replace(world, _list_machines(world))


async def _roll(world: World, rng: Random) -> None:
    machines, is_in_place = _list_machines(world), rng.random() < 0.5
    for machine in rng.sample(machines, len(machines)):
        await (_disturb(world, "stop", [machine], rng.random()) if is_in_place else _replace(world, [machine]))
        await asyncio.sleep(rng.choice([0.0, 1.0]))


async def _drain(world: World, rng: Random) -> None:
    member = (await _wait_for_leader(world)).member
    assert member is not None
    member.set_health(serving=False, reason="drained")
    await asyncio.sleep(rng.uniform(0.5, 6.0))
    member.set_health(serving=True)


async def _restart_all(world: World, rng: Random) -> None:
    machines = _list_machines(world)
    await asyncio.gather(*(machine.stop() for machine in machines))
    await asyncio.sleep(rng.choice([0.1, 2.0, 20.0]))
    await asyncio.gather(*map(world.revive, machines))


async def _step_clock(world: World, rng: Random) -> None:
    machine = await _wait_for_leader(world)
    machine.clock.offset_seconds = rng.uniform(-_CLOCK_STEP_SECONDS_MAX, _CLOCK_STEP_SECONDS_MAX)
    world.log(f"the clock of {machine.endpoint} is off by {machine.clock.offset_seconds:.3f} s")


# -- failing jobs ------------------------------------------------------------------------------------------------------


async def _fail(world: World, runs: Runs, rng: Random) -> None:
    """Let the job fail. A healthy candidate must get the third attempt, or else the period is abandoned."""

    async def supervise() -> None:
        while True:
            endpoint = await runs.crash_requests.get()
            machines = [machine for machine in _list_machines(world) if machine.endpoint == endpoint]
            await _disturb(world, "kill", machines, rng.choice([0.1, 1.0, 8.0]))

    def is_abandoned() -> bool:
        members = [machine.member for machine in _list_machines(world)]
        return all(
            each and [(job.role, job.outcome) for job in each.jobs()] == [(ROLE, "abandoned")] for each in members
        )

    async with asyncio.TaskGroup() as group:
        supervisor = group.create_task(supervise(), name="supervisor")
        if runs.plan.fails_everywhere:
            await _wait_for_all_attempts(world, runs, rng)
            await _wait_until(is_abandoned, _DETECTION_SECONDS_MAX, "not_abandoned")
            await asyncio.sleep(_SETTLE_SECONDS)
            if (count := runs.count_periods("abandoned")) != 1:
                raise Violation("abandonment_miscounted", f"one period was counted {count} times")
        else:
            await _wait_until(runs.list_successes, _ATTEMPTS_SECONDS_MAX, "role_not_passed_on")
            if len(runs.history) > 3:
                raise Violation("role_not_passed_on", f"the first success was start number {len(runs.history)}")
            runs.check_missed_periods_are_counted()
        supervisor.cancel()


async def _wait_for_all_attempts(world: World, runs: Runs, rng: Random) -> None:
    count = 1 + runs.plan.retries
    if runs.plan.failure is Failure.CRASH:
        count = min(count, 3)
    elif count > 2:
        # A deployment during the second delay must neither move the retry nor change the number of attempts.
        await _wait_until(lambda: len(runs.history) == 2, _ATTEMPTS_SECONDS_MAX, "too_few_attempts")
        await asyncio.sleep(20.0)
        world.counts["deployments during a delay"] += 1
        await rng.choice([_reload, _roll])(world, rng)
    await _wait_until(lambda: len(runs.history) == count, _ATTEMPTS_SECONDS_MAX, "too_few_attempts")


# -- loss of the leader ------------------------------------------------------------------------------------------------


async def _lose_leader(world: World, runs: Runs, rng: Random) -> None:
    """Pause or isolate the leader, or lose most hosts. No tenure may start a run after a later one has."""
    await asyncio.sleep(_SETTLE_SECONDS + rng.uniform(0.0, runs.plan.period_seconds))
    if rng.random() < 0.15:
        await _lose_most_hosts(world, runs, rng)
    else:
        leader = await _wait_for_leader(world)
        await _wait_for_critical_moment(runs, rng)
        kind = rng.choice(["pause", "pause", "pause", "isolate", "isolate", "deafen", "mute"])
        token = leader.token
        async with _hold_outage(world, kind, [leader]):
            if rng.random() < 0.6:
                # A leader that can still send is not marked down, and must first notice its outage by itself.
                seconds = _LONE_DETECTION_SECONDS_MAX if kind == "deafen" else _get_detection_seconds(world)
                await _wait_until(lambda: runs.history[-1].token != token, seconds, "no_successor")
            await asyncio.sleep(rng.uniform(0.0, 8.0))
        await _wait_for_recovery(world, runs)
    tokens: list[int] = []
    for attempt in runs.history:
        if attempt.token in tokens and attempt.token != tokens[-1]:
            raise Violation("stale_leader_ran", f"{attempt} started after a run of its successor")
        tokens.append(attempt.token)
    runs.check_missed_periods_are_counted()


async def _lose_most_hosts(world: World, runs: Runs, rng: Random) -> None:
    machines, since = _list_machines(world), _get_time()
    token, victims = (await _wait_for_leader(world)).token, rng.sample(machines, len(machines) // 2 + 1)
    _announce(world, "lose hosts", victims)
    for victim in victims:
        await victim.crash(lose_writes=True)
    world.retired.update(victims)
    await asyncio.sleep(GRACE_SECONDS - 1.0)
    if (last := runs.history[-1]).token != token or last.started_at > since + _get_detection_seconds(world):
        raise Violation("minority_ran", f"{last} started before the end of the grace period")
    await _wait_until(lambda: runs.history[-1] is not last, _LONE_DETECTION_SECONDS_MAX, "no_successor")
    world.measure("seconds until survivors run", runs.history[-1].started_at - since)


# -- all faults --------------------------------------------------------------------------------------------------------


async def _mix_faults(world: World, runs: Runs, _rng: Random) -> None:
    """Inject faults of all kinds. The job must recover when they are healed."""
    await inject_long_pauses(world)
    await inject_faults(world, world.options.seconds)
    await heal(world, world.machines)
    # A fault that was waiting for a node to start would otherwise stop that node after the recovery.
    if faults := [task for task in asyncio.all_tasks() if task.get_name() in FAULTS]:
        await asyncio.wait(faults, timeout=_RECOVERY_SECONDS_MAX)
    runs.is_repaired = True
    await _wait_for_recovery(world, runs)


_SCENARIOS: Final[Mapping[Family, Callable[[World, Runs, Random], Awaitable[None]]]] = {
    Family.FOLLOWERS: _disturb_followers,
    Family.DEPLOYMENTS: _deploy,
    Family.FAILURES: _fail,
    Family.LEADER_LOSS: _lose_leader,
    Family.MIXED: _mix_faults,
}
