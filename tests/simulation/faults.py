"""Fault injection, and the application and operator actions that run alongside it. The seed drives every choice.

Each kind of fault is a function whose name is its key in the rate tables of ``options``. Most inject the fault, wait,
and then undo it. When the fault phase ends, ``heal`` undoes the active faults on a subset of the machines, called the
core. Faults on the other machines stay in place.
"""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Final

from gossiper import DeliveryError, GossipError
from tests.simulation.machine import Machine
from tests.simulation.network import Links
from tests.simulation.process import KilledError
from tests.simulation.violation import Violation
from tests.simulation.world import FaultPhaseEndedError, World

Fault = Callable[[World, Machine, Random, float], Awaitable[None]]

#: The time allowed for actions, such as a node start, that are in progress when the fault phase ends.
_FAULT_DRAIN_SECONDS: Final = 30.0
#: The time allowed for all core nodes to start. A start may take 10 s and may be rejected a few times.
_HEAL_TIMEOUT_SECONDS: Final = 90.0
#: The keys that the application publishes. There are few, so that they are often overwritten and deleted.
KEYS: Final = tuple(f"key{number}" for number in range(8))
#: The number of publish calls in a burst, which exceeds the number of versions in one tick.
BURST_SIZE: Final = 20
#: The fraction of seeds with long pauses. Those precede the fault phase, which is too short for several.
_LONG_PAUSES_FRACTION: Final = 0.2


async def inject_faults(world: World, seconds: float, kinds: Mapping[str, Fault] | None = None) -> None:
    """Inject each of ``kinds``, by default ``FAULTS``, at its configured rate for the given number of ``seconds``."""
    rng = world.create_rng("faults")
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    rates = world.swarm.rates
    faults: list[asyncio.Task[None]] = []
    while total := sum(rates.values()):
        wait_seconds = rng.expovariate(total)
        if loop.time() + wait_seconds >= deadline:
            break
        await asyncio.sleep(wait_seconds)
        (kind,) = rng.choices(list(rates), list(rates.values()))
        duration_seconds = rng.uniform(1.0, world.swarm.fault_seconds_max)
        run = _run_fault(world, (kinds or FAULTS)[kind], _choose_victim(world, rng), rng, duration_seconds)
        faults.append(loop.create_task(run, name=kind))
    await asyncio.sleep(deadline - loop.time())
    world.end_faults()
    if faults:
        # Some faults may be waiting for a process that is never resumed.
        finished_faults, _ = await asyncio.wait(faults, timeout=_FAULT_DRAIN_SECONDS)
        for fault in finished_faults:
            fault.result()


async def inject_long_pauses(world: World) -> None:
    """In some seeds, pause a member of a healthy cluster repeatedly, for longer than its watcher can learn.

    Raises:
        Violation: A peer still considers the member down soon after a pause, or the member has taken a role back.
    """
    rng = world.create_rng("long pauses")
    machine = _choose_victim(world, rng)
    if rng.random() >= _LONG_PAUSES_FRACTION or machine.member is None:
        return
    others = [other for other in world.machines if other is not machine]
    for _ in range(rng.randint(3, 4)):
        world.counts["long pause"] += 1
        world.log(f"long pause {machine.endpoint}")
        machine.pause()
        await asyncio.sleep(rng.uniform(19.0, 30.0))
        leaders = [other for other in others if other.is_leading]
        machine.resume()
        await asyncio.sleep(rng.uniform(7.0, 15.0))
        for other in others:
            if other.member is not None and not other.member.is_alive(machine.endpoint):
                raise Violation("down_after_pause", f"{other.endpoint} still considers {machine.endpoint} down")
        if leaders and machine.is_leading:
            # A leader whose job keeps failing is not healthy. It must pass the role on, even to a member that pauses.
            if not all(leader.may_give_up_role for leader in leaders):
                raise Violation("role_taken_back", f"{machine.endpoint} has displaced a healthy leader")
            world.counts["role passed on after a pause"] += 1


def _choose_victim(world: World, rng: Random) -> Machine:
    """Choose a machine. Every second fault hits a leader if there is one, because few of the others change anything."""
    leaders = [machine for machine in world.machines if machine.is_leading]
    return rng.choice(leaders if leaders and rng.random() < 0.5 else world.machines)


async def _run_fault(world: World, fault: Fault, machine: Machine, rng: Random, seconds: float) -> None:
    kind = fault.__name__
    world.counts[kind] += 1
    world.log(f"{kind} {machine.endpoint} for {seconds:.3f} s")
    with suppress(FaultPhaseEndedError):
        await fault(world, machine, Random(rng.random()), seconds)


async def heal(world: World, core: list[Machine]) -> None:
    """Undo all faults among the ``core`` machines, and leave the other machines as they are."""
    world.core = core
    endpoints = [machine.endpoint for machine in core]
    world.log(f"healing {', '.join(endpoints)}")
    network = world.network
    network.reliable_endpoints = frozenset(endpoints)
    network.cut_off(endpoints, endpoints, "both", heal=True)
    for machine in core:
        network.slow_seconds.pop(machine.endpoint, None)
        machine.slow_disk_seconds = 0.0
        machine.resume()
    try:
        async with asyncio.timeout(_HEAL_TIMEOUT_SECONDS):
            await asyncio.gather(*(_revive(world, machine) for machine in core))
    except TimeoutError:
        raise Violation(
            "core_not_running",
            "timed out healing the core; nodes not running: "
            + ", ".join(candidate.endpoint for candidate in core if candidate.node is None),
        ) from None


async def _revive(world: World, machine: Machine) -> None:
    clear_disk_full_fault(machine)
    await world.revive(machine)
    gossiper = machine.member
    if gossiper is not None and not gossiper.info().gossip_active:
        await machine.stop()  # It was drained.
        await world.revive(machine)


# -- network faults ----------------------------------------------------------------------------------------------------


async def partition(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Isolate a machine or a group of machines, sometimes in one direction only."""
    others = [other for other in world.machines if other is not machine]
    inside = [machine, *rng.sample(others, rng.choice([0, 0, 1, len(others) // 2]) if others else 0)]
    groups = (
        [candidate.endpoint for candidate in inside],
        [candidate.endpoint for candidate in others if candidate not in inside],
    )
    direction = rng.choice(["both", "both", "in", "out"])
    world.network.cut_off(*groups, direction)
    await world.hold_fault(seconds)
    world.network.cut_off(*groups, direction, heal=True)


async def one_way_link(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Drop the messages from the machine to one other machine."""
    link = [machine.endpoint], [rng.choice([other for other in world.machines if other is not machine]).endpoint]
    world.network.cut_off(*link, "out")
    await world.hold_fault(seconds)
    world.network.cut_off(*link, "out", heal=True)


async def links(world: World, _machine: Machine, rng: Random, seconds: float) -> None:
    """Make all links drop, delay and duplicate messages, with randomly chosen probabilities."""
    world.network.links = Links(
        loss=rng.choice([0.0, 0.02, 0.3]),
        lag=rng.choice([0.0, 0.05, 0.3]),
        repeat=rng.choice([0.0, 0.05, 0.3]),
        repeat_seconds_max=rng.choice([3.0, 60.0]),
    )
    await world.hold_fault(seconds)
    world.network.links = Links()


async def slow(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Slow down the machine's disk or network."""
    if rng.random() < 0.5:
        machine.slow_disk_seconds = rng.uniform(0.05, 1.5)
    else:
        world.network.slow_seconds[machine.endpoint] = rng.uniform(0.05, 1.5)
    await world.hold_fault(seconds)
    machine.slow_disk_seconds = 0.0
    world.network.slow_seconds.pop(machine.endpoint, None)


# -- machine faults ----------------------------------------------------------------------------------------------------


async def crash(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Kill the process or cut the power, and restart the node later."""
    await machine.crash(lose_writes=rng.random() < 0.5)
    await _restart_later(world, machine, rng, seconds)


async def stop(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Stop the node gracefully, and restart it later."""
    await machine.stop()
    await _restart_later(world, machine, rng, seconds)


async def recycle(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Stop or kill the node, and replace it at once with one that has no disk, and possibly a new address."""
    await (machine.stop() if rng.random() < 0.5 else machine.crash(lose_writes=rng.random() < 0.5))
    if machine.is_idle:
        machine.reset_as_new_node()
        if rng.random() < 0.5 and not world.is_seed(machine):
            machine.move()
        await world.revive(machine)


async def _restart_later(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Restart the node, possibly with damaged files, at a new address, or with a clock that is behind."""
    stays_down, is_damaged = rng.random() < world.swarm.stay_down_fraction, rng.random() < world.swarm.damage
    await world.hold_fault(1e9 if stays_down else seconds)
    identity = machine.gossip_directory / "gossip.identity"
    others: list[str] = []
    if is_damaged and machine.is_idle:
        damage = rng.choice(["lost", "corrupt", "moved", "none"])
        if rng.random() < 0.5:
            machine.clock.offset_seconds = -rng.uniform(0.0, world.swarm.clock_error_seconds_max)
        world.log(f"{machine.endpoint}: damage before restart: {damage}")
        if damage == "lost":
            shutil.rmtree(machine.gossip_directory, ignore_errors=True)
            if world.is_seed(machine):  # only a seed can start alone, with no peer to report its earlier generation
                others = [other.endpoint for other in world.machines if other is not machine]
        elif damage == "corrupt" and identity.exists():
            identity.write_bytes(identity.read_bytes()[:-9])
        elif damage == "moved" and not world.is_seed(machine):
            machine.move()
    world.network.cut_off([machine.endpoint], others, "both")
    await world.revive(machine)
    world.network.cut_off([machine.endpoint], others, "both", heal=True)


async def pause(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """Suspend the process, and resume it later."""
    process = machine.process
    machine.pause()
    await world.hold_fault(seconds)
    if machine.process is process:
        machine.resume()


async def recurring_pauses(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Suspend the process several times for about the same time, from which its watcher learns."""
    seconds = rng.choice([3.0, 5.0, 8.0, 14.0])
    for _ in range(rng.randint(3, 6)):
        await pause(world, machine, rng, seconds * rng.uniform(0.9, 1.1))
        await world.hold_fault(rng.uniform(1.0, 12.0))


async def clock(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Make the machine's wall clock jump, and possibly also drift."""
    seconds_max = world.swarm.clock_error_seconds_max
    machine.clock.offset_seconds = rng.uniform(-seconds_max, seconds_max)
    machine.clock.drift = rng.choice([0.0, -1e-4, 1e-4, 0.01])


async def wrong_year(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Set the machine's wall clock years ahead or back, and correct it later."""
    machine.clock.offset_seconds = rng.choice([-1, 1]) * rng.uniform(1.0, 20.0) * 365 * 86_400
    world.log(f"the clock of {machine.endpoint} is off by {machine.clock.offset_seconds:.0f} s")
    await world.hold_fault(seconds)
    machine.clock.offset_seconds = 0.0


async def full_disk(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """Simulate a full disk by making writes of the identity file fail."""
    if machine.gossip_directory.is_dir():
        (machine.gossip_directory / "gossip.identity.tmp").mkdir(exist_ok=True)
    await world.hold_fault(seconds)
    clear_disk_full_fault(machine)


def clear_disk_full_fault(machine: Machine) -> None:
    """Clear the simulated disk-full fault, so that writes of the identity file succeed again."""
    blocker_path = machine.gossip_directory / "gossip.identity.tmp"
    if blocker_path.is_dir():
        blocker_path.rmdir()


# -- application and operator actions ----------------------------------------------------------------------------------


async def publish(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Publish or delete one to three keys, either once or in a burst that exhausts the versions of a tick."""
    for _ in range(BURST_SIZE if rng.random() < 0.1 else 1):
        _publish(world, machine, rng)


def _publish(world: World, machine: Machine, rng: Random) -> None:
    """Publish random values, even if the node is stopping or leaving, as a real application might."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None:
        return
    is_deletion = rng.random() < 0.4
    keys = rng.sample(KEYS, rng.randint(1, 3))
    values = {key: None if is_deletion else rng.randbytes(rng.choice([0, 6, 90])).hex() for key in keys}

    async def set_values() -> None:
        try:
            await gossiper.publish(values)
        except GossipError as error:
            if machine.member is gossiper and gossiper.info().gossip_active and machine not in world.retired:
                world.report(Violation("publish_rejected", f"{machine.endpoint}: {error}"))

    process.spawn(set_values(), "publish")


async def purge(world: World, machine: Machine, _rng: Random, _seconds: float) -> None:
    """Make the node purge all of its own tombstones now, instead of after the usual one-day retention period."""
    observer = world.observers.get(machine.endpoint)
    if machine.node is None or machine.paused or observer is None or observer.engine.stopped:
        return
    state = observer.engine.state
    state.purge_tombstones(state.table.local.states_version)
    observer.record_local()


async def drain(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """End gossip while the process keeps running, and restart the node later."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None:
        return
    try:
        with suppress(DeliveryError):
            await process.run(gossiper._runner.end_gossip())
        await world.hold_fault(seconds)
        if machine.process is process:
            await machine.stop()
            await world.revive(machine)
    except (GossipError, KilledError) as error:
        world.log(f"{machine.endpoint}: {error}")


async def join(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Add a machine, often with the host id of another, unless the cluster has grown to 1.5 times its initial size."""
    if len(world.machines) < world.swarm.nodes * 3 // 2:
        newcomer = world.add_machine()
        if rng.random() < 0.5:
            newcomer.host_id = machine.host_id
        await world.revive(newcomer)


async def leave(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Make the node leave permanently. Seeds never leave, because other nodes need them in order to start."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None or world.is_seed(machine) or not world.can_retire_machine():
        return
    world.retired.add(machine)
    leave_task = asyncio.create_task(process.run(gossiper.leave()))
    await asyncio.sleep(0.1)
    _publish(world, machine, rng)
    try:
        await leave_task
    except (GossipError, KilledError) as error:
        world.log(f"{machine.endpoint} cannot leave: {error}")
    await machine.stop()


async def remove(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Remove or assassinate a member that this node considers down, whether or not it really is."""
    if machine.member is not None and machine.process is not None and not machine.paused:
        # Timers that are set from outside the process would keep firing while it is paused.
        with suppress(KilledError):
            await machine.process.run(_remove_member(world, machine, rng))


async def _remove_member(world: World, machine: Machine, rng: Random) -> None:
    gossiper = machine.member
    if gossiper is None:
        return
    victims = [
        view for view in gossiper.members() if not view.alive and view.host_id and view.endpoint != machine.endpoint
    ]
    if victims:
        victim = rng.choice(victims)
        try:
            if rng.random() < 0.3:
                gossiper.assassinate(victim.endpoint, force=rng.random() < 0.5)
            else:
                gossiper.remove(victim.host_id or "")
        except GossipError as error:
            world.log(f"{victim.endpoint} cannot be removed: {error}")


async def replace(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Kill the node permanently, and start a replacement on the same machine with an empty disk, or on a new one."""
    if world.is_seed(machine) or machine in world.retired:
        return
    await machine.crash()
    if rng.random() < 0.5:
        machine.reset_as_new_node()
    else:
        world.retired.add(machine)
        machine = world.add_machine()
    await world.hold_fault(seconds)
    await world.revive(machine)


FAULTS: Final[Mapping[str, Fault]] = {
    fault.__name__: fault
    for fault in (
        *(partition, one_way_link, links, slow, crash, stop, recycle, pause, clock, wrong_year, full_disk),
        *(recurring_pauses, publish, purge, drain, join, leave, remove, replace),
    )
}
