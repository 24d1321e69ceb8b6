"""Faults, and the actions of applications and operators meanwhile; every choice is drawn from the seed.

One function for each kind, named as its rate in ``options``. It begins the fault, lets it last, and undoes it. When the
time of faults ends before, it stays as it is, and only the core is put right (see ``heal``).
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Final

from gossiper import GossipError
from gossiper.core.application_states import GONE_STATUSES
from tests.simulation.machine import Machine
from tests.simulation.network import Links
from tests.simulation.process import KilledError
from tests.simulation.store import StoreMachine
from tests.simulation.violation import Violation
from tests.simulation.world import FaultsOverError, World

Fault = Callable[[World, Machine, Random, float], Awaitable[None]]

#: For what is being done when the faults end, such as a start.
_END_SECONDS: Final = 30.0
#: For all of the core to run; a start may take 10 s and be refused a few times.
_JOIN_SECONDS: Final = 90.0
#: The application's keys; few, so that they are overwritten and deleted often.
KEYS: Final = tuple(f"key{number}" for number in range(8))
#: More than a tick has versions for.
BURST: Final = 20


async def make_faults(world: World, seconds: float) -> None:
    """Let every kind of fault happen at its rate, for so long."""
    rng = world.stream("faults")
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    rates = world.swarm.rates
    faults: list[asyncio.Task[None]] = []
    while total := sum(rates.values()):
        wait_seconds = rng.expovariate(total)
        if loop.time() + wait_seconds >= until:
            break
        await asyncio.sleep(wait_seconds)
        (kind,) = rng.choices(list(rates), list(rates.values()))
        lasts = rng.uniform(1.0, world.swarm.fault_seconds_max)
        faults.append(loop.create_task(_happen(world, kind, rng.choice(world.machines), rng, lasts), name=kind))
    await asyncio.sleep(until - loop.time())
    world.end_faults()
    if faults:
        # Some may wait for a process that is paused for good.
        ended, _ = await asyncio.wait(faults, timeout=_END_SECONDS)
        for fault in ended:
            fault.result()


async def _happen(world: World, kind: str, machine: Machine, rng: Random, seconds: float) -> None:
    world.counts[kind] += 1
    world.tell(f"{kind} {machine.endpoint} for {seconds:.3f} s")
    with suppress(FaultsOverError):
        await FAULTS[kind](world, machine, Random(rng.random()), seconds)


async def heal(world: World, core: list[Machine]) -> None:
    """Put everything right among some machines; the others stay as they are."""
    world.core = core
    endpoints = [machine.endpoint for machine in core]
    world.tell(f"faults end among {', '.join(endpoints)}")
    network = world.network
    network.calm = frozenset(endpoints)
    network.cut_off(endpoints, endpoints, "both", heal=True)
    for machine in core:
        network.slow_seconds.pop(machine.endpoint, None)
        machine.slow_disk_seconds = 0.0
        machine.resume()
    try:
        async with asyncio.timeout(_JOIN_SECONDS):
            await asyncio.gather(*(_revive(world, machine) for machine in core), _remove_retired(world, core))
    except TimeoutError:
        raise Violation("core_not_running", ", ".join(each.endpoint for each in core if each.node is None)) from None


async def _remove_retired(world: World, core: list[Machine]) -> None:
    """Whoever has died for good and was not replaced after all is removed: else it would count among the members."""
    if not world.options.store:
        return
    for machine in sorted(world.retired, key=lambda each: each.number):
        while True:
            gossiper = next((each.member for each in core if each.member is not None), None)
            if gossiper is not None:
                known = gossiper.member(machine.endpoint)
                if known is None or known.host_id != machine.host_id or known.status in GONE_STATUSES:
                    break
                with suppress(GossipError):
                    gossiper.remove(machine.host_id)
            await asyncio.sleep(1.0)


async def _revive(world: World, machine: Machine) -> None:
    _works(machine)
    await world.revive(machine)
    gossiper = machine.member
    if gossiper is not None and not gossiper.info().gossip_active:
        try:
            await gossiper.enable_gossip()
        except GossipError as error:
            world.tell(f"{machine.endpoint} cannot enable gossip: {error}")


# -- of the network ----------------------------------------------------------------------------------------------------


async def partition(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Cut one machine, or some of them together, off; sometimes in one direction only."""
    others = [other for other in world.machines if other is not machine]
    inside = [machine, *rng.sample(others, rng.choice([0, 0, 1, len(others) // 2]) if others else 0)]
    groups = [each.endpoint for each in inside], [each.endpoint for each in others if each not in inside]
    ways = rng.choice(["both", "both", "in", "out"])
    world.network.cut_off(*groups, ways)
    await world.last(seconds)
    world.network.cut_off(*groups, ways, heal=True)


async def links(world: World, _machine: Machine, rng: Random, seconds: float) -> None:
    """All links lose, delay and repeat messages."""
    world.network.links = Links(
        loss=rng.choice([0.0, 0.02, 0.3]),
        lag=rng.choice([0.0, 0.05, 0.3]),
        repeat=rng.choice([0.0, 0.05, 0.3]),
        repeat_seconds_max=3.0 if world.options.store else rng.choice([3.0, 60.0]),
    )
    await world.last(seconds)
    world.network.links = Links()


async def slow(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Its disk or its network is slow."""
    if rng.random() < 0.5:
        machine.slow_disk_seconds = rng.uniform(0.05, 1.5)
    else:
        world.network.slow_seconds[machine.endpoint] = rng.uniform(0.05, 1.5)
    await world.last(seconds)
    machine.slow_disk_seconds = 0.0
    world.network.slow_seconds.pop(machine.endpoint, None)


# -- of a machine ------------------------------------------------------------------------------------------------------


async def crash(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """The process is killed, or the power fails."""
    await machine.crash(lose=rng.random() < 0.5)
    await _come_back(world, machine, rng, seconds)


async def stop(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """It is stopped in good order."""
    await machine.stop()
    await _come_back(world, machine, rng, seconds)


async def _come_back(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """Start again, perhaps with damaged files, at another address, or with a clock that is behind."""
    stays_down, damaged = rng.random() < world.swarm.stay_down, rng.random() < world.swarm.damage
    await world.last(1e9 if stays_down else seconds)
    identity = machine.gossip_directory / "gossip.identity"
    others: list[str] = []
    if damaged and machine.idle:
        damage = rng.choice(["lost", "corrupt", "moved", "none"])
        if rng.random() < 0.5:
            machine.clock.offset_seconds = -rng.uniform(0.0, world.swarm.clock_seconds_max)
        world.tell(f"{machine.endpoint}: files or address {damage}")
        if damage == "lost":
            shutil.rmtree(machine.gossip_directory, ignore_errors=True)
            if world.is_seed(machine):  # only a seed node may begin alone, and then nobody reminds it of its past
                others = [other.endpoint for other in world.machines if other is not machine]
        elif damage == "corrupt" and identity.exists():
            identity.write_bytes(identity.read_bytes()[:-9])
        elif damage == "moved" and not world.is_seed(machine):
            machine.move()
    world.network.cut_off([machine.endpoint], others, "both")
    await world.revive(machine)
    world.network.cut_off([machine.endpoint], others, "both", heal=True)


async def pause(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """It stands still."""
    process = machine.process
    machine.pause()
    if world.options.store:
        # Clients wait for it, and no write may come later than repair is told.
        await asyncio.sleep(min(seconds, 5.0))
    else:
        await world.last(seconds)
    if machine.process is process:
        machine.resume()


async def clock(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Its wall clock jumps, or begins to drift."""
    seconds_max = world.swarm.clock_seconds_max
    machine.clock.offset_seconds = rng.uniform(-seconds_max, seconds_max)
    if not world.options.store:
        machine.clock.drift = rng.choice([0.0, -1e-4, 1e-4, 0.01])


async def full_disk(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """Nothing can be written."""
    if machine.gossip_directory.is_dir():
        (machine.gossip_directory / "gossip.identity.tmp").mkdir(exist_ok=True)
    await world.last(seconds)
    _works(machine)


def _works(machine: Machine) -> None:
    """The disk has room again."""
    blocking = machine.gossip_directory / "gossip.identity.tmp"
    if blocking.is_dir():
        blocking.rmdir()


# -- what applications and operators do --------------------------------------------------------------------------------


async def publish(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """Publish or delete one to three keys, once or more often than one gossip interval has versions for."""
    for _ in range(BURST if rng.random() < 0.1 else 1):
        _publish(world, machine, rng)


def _publish(world: World, machine: Machine, rng: Random) -> None:
    """As an application does, which need not have noticed that its node stops or leaves."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None:
        return
    deletes = rng.random() < 0.4
    keys = rng.sample(KEYS, rng.randint(1, 3))
    values = {key: None if deletes else rng.randbytes(rng.choice([0, 6, 90])).hex() for key in keys}
    ttl_seconds = None if deletes or rng.random() < 0.9 else rng.uniform(1.0, 60.0)

    async def set_values() -> None:
        try:
            await gossiper.publish(values, ttl_seconds=ttl_seconds)
        except GossipError as error:
            if machine.member is gossiper and gossiper.info().gossip_active and machine not in world.retired:
                world.report(Violation("publish_refused", f"{machine.endpoint}: {error}"))

    process.spawn(set_values(), "publish")


async def purge(world: World, machine: Machine, _rng: Random, _seconds: float) -> None:
    """The owner drops all of its deletions now: the engine itself waits a day before it does."""
    observer = world.observers.get(machine.endpoint)
    if machine.node is None or machine.paused or observer is None or observer.engine.stopped:
        return
    state = observer.engine.state
    state.purge_tombstones(int(state.table.states_version[state.local_slot]))
    observer.own_slot_changed()


async def disable(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """Gossip is switched off in a process that goes on."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None:
        return
    try:
        await process.run(gossiper.disable_gossip())
        await world.last(seconds)
        await process.run(gossiper.enable_gossip())
    except (GossipError, KilledError) as error:
        world.tell(f"{machine.endpoint}: {error}")


async def join(world: World, _machine: Machine, _rng: Random, _seconds: float) -> None:
    """One more machine, up to half as many again."""
    if len(world.machines) < world.swarm.nodes * 3 // 2:
        await world.revive(world.add_machine())


async def leave(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """It leaves for good. A seed stays: others are told of its address at their start."""
    gossiper, process = machine.member, machine.process
    if gossiper is None or process is None or world.is_seed(machine) or not world.may_lose_one():
        return
    world.retired.add(machine)
    leaving = process.spawn(gossiper.leave())
    await asyncio.sleep(0.1)
    _publish(world, machine, rng)
    try:
        await leaving
    except (GossipError, KilledError) as error:
        world.tell(f"{machine.endpoint} cannot leave: {error}")
    await machine.stop()


async def remove(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """An operator removes somebody that this node holds dead, rightly or not."""
    gossiper = machine.member
    if gossiper is None or machine.paused:
        return
    victims = [
        view for view in gossiper.members() if not view.alive and view.host_id and view.endpoint != machine.endpoint
    ]
    if victims:
        victim = rng.choice(victims)
        try:
            if rng.random() < 0.3:
                order = machine.signed(f"assassinate {victim.endpoint}")
                gossiper.assassinate(victim.endpoint, force=rng.random() < 0.5, order=order)
            else:
                gossiper.remove(victim.host_id or "", order=machine.signed(f"remove {victim.host_id}"))
        except GossipError as error:
            world.tell(f"{victim.endpoint} cannot be removed: {error}")


async def replace(world: World, machine: Machine, rng: Random, seconds: float) -> None:
    """It dies for good. A new node takes its place, at its address with an empty disk or on another machine."""
    if world.is_seed(machine) or machine in world.retired or not _others_are_whole(world, machine):
        return
    await machine.crash()
    host_id = machine.host_id
    if rng.random() < 0.5:
        machine.renew()
        machine.replaces = machine.endpoint
    else:
        world.retired.add(machine)
        machine = world.add_machine()
        machine.replaces = host_id
    await world.last(seconds)
    await world.revive(machine)


async def replace_alive(world: World, machine: Machine, rng: Random, _seconds: float) -> None:
    """On the smaller side of a broken network somebody replaces a node that lives on the other side."""
    machine, *others = sorted(world.machines, key=lambda each: (not world.is_seed(each), rng.random()))
    if world.retired:
        return
    added = world.add_machine()
    world.retired.add(added)  # until it runs
    added.replaces = rng.choice(others).host_id
    sides = [machine.endpoint, added.endpoint], [other.endpoint for other in others]
    world.network.cut_off(*sides, "both")
    try:
        error = await added.start()
        world.tell(f"{added.endpoint} replaces {added.replaces}: {error or 'done'}")
        if error is None:
            world.retired.remove(added)
        await world.last(10.0)
    finally:
        world.network.cut_off(*sides, "both", heal=True)


async def half_writes(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """The rows that it sends are lost, as long packets may be: its writes reach its own replica, and fail."""
    assert isinstance(machine, StoreMachine)
    machine.sends_rows = False
    try:
        await world.last(seconds)
    finally:
        machine.sends_rows = True


async def lose_rows(world: World, machine: Machine, _rng: Random, seconds: float) -> None:
    """The disk with its rows is lost; one at a time, as two may have had the only copies of a row."""
    await machine.crash()
    if isinstance(machine, StoreMachine) and machine.idle and _others_are_whole(world, machine):
        machine.lose_rows()
    await world.last(min(seconds, 3.0))
    await world.revive(machine)


def _others_are_whole(world: World, machine: Machine) -> bool:
    """Whether no other machine lacks rows of its own."""
    others = (other for other in world.machines if other is not machine and other not in world.retired)
    return all(not isinstance(other, StoreMachine) or other.is_whole for other in others)


FAULTS: Final[Mapping[str, Fault]] = {
    fault.__name__: fault
    for fault in (
        *(partition, links, slow, crash, stop, pause, clock, full_disk),
        *(publish, purge, disable, join, leave, remove, replace, replace_alive, half_writes, lose_rows),
    )
}
