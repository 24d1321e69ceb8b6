"""The phases of a run with ``--leaders``, and the properties of leadership that involve time.

A run first changes its members on a healthy network: members join, and the leader is stopped or killed. Then it either
recycles one of seven members every two seconds, or injects faults. In the end, everything is healed. The properties of
tokens are checked throughout, in ``tenures``.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Final

from gossiper.core.model.messages import Liveness
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX
from gossiper.testing import VirtualClock
from tests.simulation.faults import heal, inject_faults, inject_long_pauses
from tests.simulation.tenures import ROLE, LeaderMachine
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: The longest time without a leader after a clean stop, and after a crash has been detected.
HANDOVER_SECONDS_MAX: Final = 0.3
FAILOVER_SECONDS_MAX: Final = 1.0
#: The time by which each rank delays a claim, and the time in which a claim reaches all members.
_RANK_DELAY_SECONDS: Final = 2.0
_RUMOUR_SECONDS: Final = 0.05
#: The longest time before a candidate asks a voter again.
_POLL_REPEAT_SECONDS_MAX: Final = 2.0
#: The time between two replacements of a member during churn, and the share of it in which work must have an owner.
CHURN_PERIOD_SECONDS: Final = 2.0
AVAILABILITY_MIN: Final = 0.95
#: The time within which a healthy cluster must agree on a leader. It includes the detection of a crash.
_AGREEMENT_SECONDS_MAX: Final = 40.0
#: The same after faults. It includes the longest delay before an outbid leader claims again, which is 64 intervals.
_RECOVERY_SECONDS_MAX: Final = 120.0
#: How long the agreement must last after faults, and after any other change.
_RECOVERED_SECONDS: Final = 10.0
_CALM_SECONDS: Final = 3.0
#: How long a leader may count on a member that is down or separated from it.
_DETECTION_SECONDS_MAX: Final = 40.0
#: The time between two samples. It does not divide the period of the churn, so the samples cover all of its phases.
_SAMPLE_SECONDS: Final = 0.23
_KEYS: Final = tuple(f"job{number}" for number in range(20))


async def run_leadership_phases(world: World) -> None:
    """Run all phases on a world whose machines have been started."""
    async with asyncio.TaskGroup() as group:
        watcher = group.create_task(_watch_min_members(world), name="min_members")
        await _wait_for_agreement(world, "no_first_leader", _AGREEMENT_SECONDS_MAX, _CALM_SECONDS)
        if world.swarm.has_churn:
            await _measure_churn(world)
        else:
            await _check_join(world)
            await _check_handover(world)
            await inject_long_pauses(world)
            await inject_faults(world, world.options.seconds)
            _correct_clocks(world)
            await _replace_nodes_from_the_future(world)
            await heal(world, world.machines)
        await _wait_for_agreement(world, "no_recovery", _RECOVERY_SECONDS_MAX, _RECOVERED_SECONDS)
        watcher.cancel()


def _get_machines(world: World) -> list[LeaderMachine]:
    return [machine for machine in world.machines if isinstance(machine, LeaderMachine)]


def _get_time() -> float:
    return asyncio.get_running_loop().time()


# -- agreement ---------------------------------------------------------------------------------------------------------


def _find_disagreement(world: World) -> str | None:
    """Describe the problem, unless exactly one member leads, all name it, and the store accepts it."""
    members = [machine.member for machine in world.machines if machine.member is not None]
    leaders = {member.endpoint: member.leader(ROLE) for member in members}
    named = {name: None if leader is None else (leader.endpoint, leader.token) for name, leader in leaders.items()}
    claim = next(iter(named.values()))
    if claim is None or len(set(named.values())) > 1 or claim[0] not in named:
        return f"the members name {named}"
    if claim[1] != world.tenures.highest_token:
        return f"all name {claim}, but the store holds {world.tenures.highest_token}"
    return None


async def _wait_for_agreement(world: World, invariant: str, timeout_seconds: float, stable_seconds: float) -> None:
    deadline = _get_time() + timeout_seconds
    since, tenure_count = _get_time(), len(world.tenures.history)
    while _get_time() < since + stable_seconds:
        await asyncio.sleep(_SAMPLE_SECONDS)
        problem = _find_disagreement(world)
        if problem is not None or tenure_count != len(world.tenures.history):
            since, tenure_count = _get_time(), len(world.tenures.history)
            if since > deadline:
                raise Violation(invariant, f"after {timeout_seconds:g} s, {problem or 'the leader still changes'}")


# -- changes on a healthy network --------------------------------------------------------------------------------------


async def _check_leader_stays(world: World, machine: LeaderMachine) -> None:
    """Start ``machine``, which must not end the current tenure or begin another."""
    tenure_count = len(world.tenures.history)
    await world.revive(machine)
    await _wait_for_agreement(world, "newcomer_disagrees", _AGREEMENT_SECONDS_MAX, _CALM_SECONDS)
    if len(world.tenures.history) != tenure_count:
        raise Violation("leader_displaced", f"a tenure began because {machine.endpoint} joined")


async def _check_join(world: World) -> None:
    world.add_machine()
    await _check_leader_stays(world, _get_machines(world)[-1])


async def _check_handover(world: World) -> None:
    """Stop or kill the leader, measure the time until it has a successor, and start it again."""
    tenures, kind = world.tenures, world.create_rng("handover").choice(["stop", "stop", "kill", "power failure"])
    (leader,) = (machine for machine in _get_machines(world) if machine.is_leading)
    tenure_count, since = len(tenures.history), _get_time()
    world.log(f"{kind} of the leader {leader.endpoint}")
    await (leader.stop() if kind == "stop" else leader.crash(lose_writes=kind == "power failure"))
    await _wait_for_agreement(world, "no_successor", _AGREEMENT_SECONDS_MAX, _CALM_SECONDS)
    successor, *others = tenures.history[tenure_count:]
    if kind == "stop":
        name, seconds_max = "handover", HANDOVER_SECONDS_MAX
    else:
        name, seconds_max = "failover", FAILOVER_SECONDS_MAX
        detections = [at for (_, endpoint), at in tenures.marked_down_at.items() if endpoint == leader.endpoint]
        since = min(detections)
        if world.swarm.detection != "monitors":
            # With heartbeats, every member detects the crash by itself, and the next in rank may be the last to do so.
            spread_seconds = max(detections) - since
            # If it is the first, it repeats its poll after as long as that has lasted, up to a limit.
            seconds_max += spread_seconds + min(spread_seconds, _POLL_REPEAT_SECONDS_MAX)
            # The successor waits for the turn of each member before it that has not detected the crash yet.
            seconds_max += _RANK_DELAY_SECONDS * (len(world.machines) - 1 - len(detections))
    seconds = successor.began_at - since
    world.measure(f"{name} seconds", seconds)
    if seconds < 0:
        raise Violation(f"early_{name}", f"{successor.endpoint} took over {-seconds:.3f} s too early")
    if seconds > seconds_max:
        raise Violation(f"slow_{name}", f"{successor.endpoint} took over after {seconds:.3f} s")
    # Members that detect a crash independently may claim at the same instant. Their tokens then decide.
    if kind != "stop" and world.swarm.detection != "monitors":
        others = [other for other in others if other.began_at - successor.began_at > _RUMOUR_SECONDS]
    if others:
        raise Violation("contested_succession", f"{others[0].endpoint} claimed too, after {successor.endpoint}")
    await _check_leader_stays(world, leader)


async def _measure_churn(world: World) -> None:
    """Replace one member after the other, and measure how often there is a leader and keys have an owner."""
    machines, rng = _get_machines(world), world.create_rng("churn")
    keeps_address, keeps_disk = rng.choice([(True, True), (True, False), (False, False)])
    world.log(f"churn: keeps_address={keeps_address} keeps_disk={keeps_disk}")

    async def replace(machine: LeaderMachine) -> None:
        await machine.stop()
        if not keeps_disk:
            machine.reset_as_new_node()
        if not (keeps_address or world.is_seed(machine)):
            machine.move()
        await world.revive(machine)

    async def recycle() -> None:
        async with asyncio.TaskGroup() as replacements:
            order = itertools.cycle(rng.sample(machines, len(machines)))
            for machine in itertools.islice(order, int(world.options.seconds / CHURN_PERIOD_SECONDS) + 1):
                world.counts["replaced"] += 1
                replacements.create_task(replace(machine))
                await asyncio.sleep(CHURN_PERIOD_SECONDS)

    def has_owner(key: str) -> bool:
        owners = (machine.member.owner(key) for machine in machines if machine.member is not None)
        return any(owner is not None and owner.is_local for owner in owners)

    recycling, samples = asyncio.create_task(recycle(), name="churn"), []
    while not recycling.done():
        await asyncio.sleep(_SAMPLE_SECONDS)
        samples.append((any(machine.is_leading for machine in machines), sum(map(has_owner, _KEYS)) / len(_KEYS)))
    recycling.result()
    for name, values in zip(("leader", "owner"), zip(*samples, strict=True), strict=True):
        share = sum(values) / len(values)
        world.measure(f"share with {name}", share)
        if share < AVAILABILITY_MIN:
            raise Violation(f"no_{name}_during_churn", f"there was one for only {share:.1%} of the time")


# -- faults ------------------------------------------------------------------------------------------------------------


async def _watch_min_members(world: World) -> None:
    """Check that a leader sees ``min_members`` live members, and that this many were recently connected to it.

    Raises:
        Violation: A member leads with too few members.
    """
    min_members = world.swarm.min_members
    connected_at: dict[tuple[int, int], float] = {}
    while min_members > 1:
        await asyncio.sleep(_SAMPLE_SECONDS)
        machines, now = _get_machines(world), _get_time()
        for machine in machines:
            # A paused member cannot notice anything, so its time starts again when it resumes.
            reached = machines if machine.paused else _find_connected(machine, machines, world.network.is_cut)
            for other in reached:
                connected_at[machine.number, other.number] = now
            if machine.member is None or machine.paused or not machine.is_leading:
                continue
            seen = sum(view.liveness in (Liveness.ALIVE, Liveness.SUSPECT) for view in machine.member.members())
            since = now - _DETECTION_SECONDS_MAX
            connected = sum(connected_at.get((machine.number, other.number), since) > since for other in machines)
            if min(seen, connected) < min_members:
                detail = f"{machine.endpoint} leads, but sees {seen} and is connected to {connected} of {min_members}"
                raise Violation("too_few_members", detail)


def _find_connected(
    machine: LeaderMachine, machines: list[LeaderMachine], is_cut: Callable[[str, str], bool]
) -> list[LeaderMachine]:
    """Return the running machines from which messages can reach ``machine``, directly or through others."""
    found = [machine]
    for target in found:
        found.extend(
            other
            for other in machines
            if other not in found and not (other.is_idle or other.paused or is_cut(other.endpoint, target.endpoint))
        )
    return found


def _correct_clocks(world: World) -> None:
    """Correct the clocks that are wrong by over a day. Smaller errors remain."""
    for machine in world.machines:
        if abs(machine.clock.offset_seconds) > GENERATION_AHEAD_SECONDS_MAX:
            machine.clock.offset_seconds = 0.0


async def _replace_nodes_from_the_future(world: World) -> None:
    """Replace the nodes that started with a clock that was years ahead, because their generation stays invalid."""
    for machine in _get_machines(world):
        if machine.highest_generation > VirtualClock().now().wall + GENERATION_AHEAD_SECONDS_MAX:
            world.log(f"replacing {machine.endpoint}, whose generation is in the future")
            await machine.crash()
            machine.reset_as_new_node()
            machine.move()
            for other in world.machines:
                other.settings["seeds"] = (*other.settings["seeds"], *(peer.endpoint for peer in world.machines))
                # A node without a live peer calls only its old seeds, so the operator restarts it with the new ones.
                views = [] if other.member is None else other.member.members()
                if not other.is_idle and not any(view.alive and view.endpoint != other.endpoint for view in views):
                    await other.crash()
