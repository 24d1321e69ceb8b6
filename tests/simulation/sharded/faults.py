"""The faults and the operator's actions of a sharded run. Each is named by its key in ``options.SHARDED_RATES``."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final, cast

from antientropy import RepairOptions
from antientropy.cluster.ring import PARTITION_RANGES
from antientropy.core.roster import PartitionState
from tests.simulation.faults import Fault, links, one_way_link, partition, pause, slow
from tests.simulation.sharded.machine import ShardedMachine
from tests.simulation.sharded.world import ShardedWorld

MEMBERS_MAX: Final = 6
#: The number of attempts at a removal, which is rejected until the member has been down for a while.
_REMOVE_ATTEMPTS: Final = 8
_REPAIR_INTERVAL_SECONDS: Final = 5.0


async def crash(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Kill or stop the node, and restart it later, sometimes at a new address."""
    await (machine.stop() if rng.random() < 0.3 else machine.crash(lose_writes=rng.random() < 0.5))
    await world.hold_fault(seconds)
    if rng.random() < 0.2 and machine.is_idle and machine not in world.retired:
        world.free_endpoints.append(machine.endpoint)
        machine.move()
    await world.revive(machine)


async def crash_at_write(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Kill the node between two writes to its store, and restart it soon."""
    machine.crash_countdown = rng.randrange(12)
    while machine.crash_countdown is not None:
        await world.hold_fault(1.0)
    await world.hold_fault(min(seconds, 4.0))
    await world.revive(machine)


async def restart_all(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Kill all nodes, so that gossip forgets everything, and restart all except one, which stays down for long."""
    machines = world.members
    await asyncio.gather(*(other.crash(lose_writes=rng.random() < 0.5) for other in machines))
    await asyncio.gather(*(world.revive(other) for other in machines if other is not machine))
    await world.hold_fault(3 * seconds)
    await world.revive(machine)


async def clock(world: ShardedWorld, machine: ShardedMachine, rng: Random, _seconds: float) -> None:
    """Make the machine's wall clock jump, by less than the propagation delay."""
    machine.clock.offset_seconds = rng.uniform(-1.0, 1.0) * world.swarm.clock_error_seconds_max


async def join(world: ShardedWorld, _machine: ShardedMachine, rng: Random, _seconds: float) -> None:
    """Add up to three nodes concurrently, some at addresses that other nodes have had."""
    machines = [world.add_machine() for _ in range(min(rng.choice([1, 1, 2, 3]), MEMBERS_MAX - len(world.members)))]
    for machine in machines:
        if world.free_endpoints and rng.random() < 0.7:
            machine.endpoint = world.free_endpoints.pop()
    await asyncio.gather(*map(world.revive, machines))


async def decommission(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Decommission the node, and sometimes cancel that while partitions are draining."""
    force = rng.random() < 0.5
    timeout_seconds = rng.choice([rng.uniform(0.1, 2.0), seconds])
    if (
        not await world.operate(
            machine, "decommission", lambda node: node.decommission(force=force, timeout_seconds=timeout_seconds)
        )
        and rng.random() < 0.7
    ):
        await world.operate(machine, "cancel decommission", lambda node: node.cancel_decommission())


async def change_factor(world: ShardedWorld, _machine: ShardedMachine, rng: Random, _seconds: float) -> None:
    """Restart the nodes one by one with another replication factor."""
    world.replication_factor = rng.choice([factor for factor in (1, 2, 3) if factor != world.replication_factor])
    for machine in world.members:
        machine.replication_factor = world.replication_factor
        if machine.running is not None:
            await machine.stop()
            await world.revive(machine)
            await world.hold_fault(rng.uniform(0.0, 2.0))


async def repair(world: ShardedWorld, machine: ShardedMachine, rng: Random, _seconds: float) -> None:
    """Repair the partitions that have keys, on one node or on each in turn, often twice so that a purge can follow."""
    ranges = tuple(PARTITION_RANGES[index] for index in sorted(set(world.oracle.partitions.values())))
    for coordinator in [machine] if rng.random() < 0.5 else world.hosts.copy():
        for _ in range(rng.choice([1, 2, 2])):
            await world.repair(coordinator, RepairOptions(token_ranges=ranges))


# -- faults that cost the cluster a store ------------------------------------------------------------------------------


def _claim_loss(world: ShardedWorld, machine: ShardedMachine) -> bool:
    """Return True if the cluster may lose the store of ``machine``, and count that loss."""
    members = [other for other in world.members if other.disk.entry is not None]
    if not world.losses_left or machine not in members or len(members) < 3:
        return False
    world.losses_left -= 1
    return True


async def remove(
    world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float, bystanders: Sequence[ShardedMachine] = ()
) -> None:
    """Remove a node that is dead or only cut off, and later let it try to come back with its store.

    The operator runs the removal on any member except ``bystanders``.
    """
    if not _claim_loss(world, machine):
        return
    host_id, endpoints = machine.host_id, [other.endpoint for other in world.hosts if other is not machine]
    if rng.random() < 0.3:
        world.network.cut_off([machine.endpoint], endpoints, "both")
    else:
        await machine.crash()
    force = rng.random() < 0.5
    for _ in range(_REMOVE_ATTEMPTS):
        await world.hold_fault(2.0)
        operators = [other for other in world.members if other not in (machine, *bystanders) and other.disk.is_trusted]
        world.oracle.removable.add(host_id)
        if not operators:
            continue
        host = rng.choice(operators)
        if await world.operate(host, f"remove {host_id[:4]}", lambda node: node.remove(host_id, force=force)):
            break
    await world.hold_fault(seconds)
    world.network.cut_off([machine.endpoint], endpoints, "both", heal=True)
    # With this setting gossip lets the node in, so only the roster can keep its rows out.
    machine.settings["rejoin"] = machine.disk.is_lost and any(machine.disk.states) and rng.random() < 0.5
    await world.revive(machine)


async def replace(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Kill the node, and start a new one on its machine or on another, with or without naming its predecessor."""
    if not _claim_loss(world, machine):
        return
    await machine.crash()
    if not machine.is_idle or machine in world.retired:
        return
    host_id = machine.host_id
    world.oracle.removable.add(host_id)
    if rng.random() < 0.5:
        machine.reset_as_new_node()
    else:
        world.oracle.lose(machine.disk)
        world.retired.add(machine)
        machine = world.add_machine()
    machine.replaces = host_id if rng.random() < 0.8 else None
    await world.hold_fault(min(seconds, 6.0))
    await world.revive(machine)


async def wipe(world: ShardedWorld, machine: ShardedMachine, _rng: Random, seconds: float) -> None:
    """Kill the node, and restart it with its identity but an empty store."""
    if _claim_loss(world, machine):
        await machine.crash()
        if machine.is_idle and not machine.disk.is_lost:
            machine.wipe_store()
        await world.hold_fault(min(seconds, 3.0))
        await world.revive(machine)


async def restore(world: ShardedWorld, machine: ShardedMachine, _rng: Random, seconds: float) -> None:
    """Back the store up, and later restart the node from that backup."""
    machine.take_backup()
    await world.hold_fault(seconds)
    if machine.backup is not None and _claim_loss(world, machine):
        await machine.crash()
        if machine.is_idle and not machine.disk.is_lost:
            machine.restore_backup()
        await world.revive(machine)


# -- faults that aim at a handoff in progress --------------------------------------------------------------------------


async def ambush(world: ShardedWorld, other: ShardedMachine, rng: Random, seconds: float) -> None:
    """Wait for a partition to change its state, and immediately inject another fault."""
    state = rng.choice([PartitionState.ENROLLING, PartitionState.FILLING, PartitionState.DRAINING])
    disk = await world.wait_for_transition(state)
    machine = next((machine for machine in world.hosts if machine.disk is disk), other)
    fault = rng.choice([isolate, isolate, slow, crash_at_write, crash, decommission, remove, wipe, join])
    victim = rng.choice([machine, machine, other])
    world.log(f"ambush: {fault.__name__} {victim.endpoint}")
    await fault(world, victim, rng, seconds)


async def isolate(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Cut the node off, while the others repair and purge as much as they are allowed to."""
    await _split(world, [machine], rng, seconds)


async def join_minority(world: ShardedWorld, machine: ShardedMachine, rng: Random, seconds: float) -> None:
    """Add a node that reaches only one member, which the others then remove."""
    if len(world.members) >= MEMBERS_MAX:
        return
    newcomer = world.add_machine()

    async def join_and_remove() -> None:
        await world.revive(newcomer)
        await world.hold_fault(rng.uniform(2.0, 6.0))
        await remove(world, machine, rng, seconds, bystanders=[newcomer])

    await asyncio.gather(_split(world, [machine, newcomer], rng, 20.0 + seconds), join_and_remove())


async def _split(world: ShardedWorld, minority: list[ShardedMachine], rng: Random, seconds: float) -> None:
    majority = [machine for machine in world.hosts if machine not in minority]
    sides = [machine.endpoint for machine in minority], [machine.endpoint for machine in majority]
    world.network.cut_off(*sides, "both")
    for _ in range(math.ceil(seconds / _REPAIR_INTERVAL_SECONDS)):
        await world.hold_fault(min(seconds, _REPAIR_INTERVAL_SECONDS))
        await repair(world, rng.choice(majority), rng, seconds)
    world.network.cut_off(*sides, "both", heal=True)


SHARDED_FAULTS: Final[Mapping[str, Fault]] = {
    fault.__name__: cast("Fault", fault)
    for fault in (
        *(partition, one_way_link, links, slow, pause, clock, crash, crash_at_write, restart_all),
        *(join, decommission, change_factor, repair, remove, replace, wipe, restore, ambush, join_minority),
    )
}
