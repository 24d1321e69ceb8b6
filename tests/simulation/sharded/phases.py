"""The phases of a sharded run: faults beside writes, healing, and the checks at rest."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from antientropy import RepairOptions, ShardedNode
from antientropy.cluster.ring import PARTITION_RANGES
from gossiper.core.application_states import GONE_STATUSES
from tests.simulation.faults import inject_faults
from tests.simulation.network import Links
from tests.simulation.sharded.clients import run_clients
from tests.simulation.sharded.faults import SHARDED_FAULTS
from tests.simulation.sharded.machine import PROPAGATION_DELAY_SECONDS, ShardedMachine
from tests.simulation.sharded.world import ShardedWorld
from tests.simulation.violation import Violation

#: The time for which clients write before the first fault, in most seeds.
_WARM_UP_SECONDS: Final = 8.0
#: The fraction of seeds in which a node finally stays down for so long that gossip may forget it.
_OUTAGE_FRACTION: Final = 0.06
_OUTAGE_SECONDS: Final = 90.0
#: The time in which a healed cluster must come to rest. A handoff that failed is retried after a minute at the latest.
_REST_TIMEOUT_SECONDS: Final = 240.0
_POLL_SECONDS: Final = 3.0
#: The time for which a removed node that still runs is left alone after healing, to see whether it does any harm.
_REMOVED_GRACE_SECONDS: Final = 9.0
#: The number of rounds of repairs after which all tombstones must be gone. Two permit the purge, and one waits for it.
_PURGE_ROUNDS_MAX: Final = 6


async def run_sharded_phases(world: ShardedWorld) -> None:
    """Run the fault phase, heal everything, and check the cluster at rest."""
    warm_up_seconds = _WARM_UP_SECONDS if world.create_rng("warm-up").random() < 0.85 else 0.0
    async with asyncio.TaskGroup() as group:
        group.create_task(run_clients(world, warm_up_seconds + world.options.seconds), name="clients")
        await asyncio.sleep(warm_up_seconds)
        faults = group.create_task(inject_faults(world, world.options.seconds, SHARDED_FAULTS), name="faults")
        await asyncio.sleep(world.options.seconds + 0.001)
        # Actions that are in progress, such as the start of a node, finish sooner in a healthy cluster.
        _heal(world)
        await faults
    _heal(world)
    rng = world.create_rng("outage")
    if rng.random() < _OUTAGE_FRACTION:
        machine = rng.choice(world.hosts)
        world.log(f"long outage of {machine.endpoint}")
        world.counts["long outage"] += 1
        await machine.crash()
        await asyncio.sleep(_OUTAGE_SECONDS)
    loop = asyncio.get_running_loop()
    healed_at = loop.time()
    await _come_to_rest(world, healed_at)
    while not await _purge_tombstones(world):
        await _come_to_rest(world, healed_at)
    world.measure("seconds until rest", loop.time() - healed_at)
    _check_placement(world)


def _heal(world: ShardedWorld) -> None:
    world.log("healing")
    world.network.heal_all()
    world.network.links = Links()
    world.network.slow_seconds.clear()
    for machine in world.hosts:
        machine.slow_disk_seconds, machine.crash_countdown = 0.0, None
        machine.resume()


async def _come_to_rest(world: ShardedWorld, healed_at: float) -> None:
    """Do what the documentation asks of an operator until all handoffs are idle.

    Raises:
        Violation: The handoffs do not finish.
    """
    clock = asyncio.get_running_loop().time
    while reason := _find_unrest(world):
        if clock() - healed_at > _REST_TIMEOUT_SECONDS:
            raise Violation("handoff_stuck", reason)
        await _tend_nodes(world, is_grace_over=clock() - healed_at >= _REMOVED_GRACE_SECONDS)
        await asyncio.sleep(_POLL_SECONDS)
        await _tend_roster(world)


async def _tend_nodes(world: ShardedWorld, *, is_grace_over: bool) -> None:
    """Start the nodes that are down, wipe stale ones, retire removed ones, and add nodes if too few remain."""
    for machine in world.hosts:
        if machine.disk.is_lost and is_grace_over:
            world.retired.add(machine)
            await machine.stop()
        elif machine.disk.is_stale and not machine.disk.is_lost:
            await machine.stop()
            machine.wipe_store()
    staying = [machine for machine in world.members if not (machine.disk.entry and machine.disk.entry.is_leaving)]
    is_created = any(machine.disk.roster.created_at for machine in world.members)
    for _ in range((1 if is_created else 3) - len(staying)):
        world.add_machine()
    revivals = [asyncio.create_task(world.revive(machine)) for machine in world.hosts if machine not in world.retired]
    if (await asyncio.wait(revivals, timeout=_REST_TIMEOUT_SECONDS))[1]:
        raise Violation("core_not_running", "a node cannot start")


async def _tend_roster(world: ShardedWorld) -> None:
    """Remove the members whose stores are gone, and recreate the partitions that have lost all holders."""
    machine = next((machine for machine in world.members if machine.running is not None), None)
    if machine is None or machine.running is None:
        return
    roster, host_ids = machine.running.roster, {other.host_id for other in world.members}
    gone = roster.members.keys() - host_ids
    if not roster.created_at:  # The creation also waits for nodes that only gossip knows.
        views = machine.running.gossiper.members()
        gone |= {view.host_id for view in views if view.host_id and view.status not in GONE_STATUSES} - host_ids
    for host_id in sorted(gone):
        await world.operate(machine, f"remove {host_id[:4]}", partial(_remove, host_id))
    if roster.find_lost_partitions() and roster.members.keys() == host_ids:
        await world.operate(machine, "recreate", lambda node: node.recreate_lost_partitions())


async def _remove(host_id: str, node: ShardedNode) -> None:
    if host_id in node.roster.members:
        await node.remove(host_id, force=True)
    else:
        node.gossiper.remove(host_id)


def _find_unrest(world: ShardedWorld) -> str:
    """Return the reason why the cluster is not at rest, or an empty string."""
    members = world.members
    for machine in world.hosts:
        if machine not in members and (machine.node is not None or machine not in world.retired):
            return f"{machine.disk.name} was removed, but has not been retired"
    nodes = [machine.running for machine in members if machine.running is not None]
    if not nodes or len(nodes) < len(members):
        return "a node is not running"
    reasons = []
    for machine, node in zip(members, nodes, strict=True):
        status, name = node.status(), machine.disk.name
        if machine.disk.is_stale:
            reasons.append(f"{name} is stale")
        elif node.roster != nodes[0].roster or node.roster.members.keys() != {other.host_id for other in members}:
            reasons.append(f"{name} has another roster: {sorted(host_id[:4] for host_id in node.roster.members)}")
        elif not (status.is_idle and node.roster.created_at) or node.roster.members[machine.host_id].is_leaving:
            reasons.append(f"{name}: {status.incoming} incoming, {status.outgoing} outgoing, {status.blocker[:300]}")
        elif not all(node.is_member_alive(other.host_id) for other in members):
            reasons.append(f"{name} considers a member down")
    return "; ".join(reasons)


async def _purge_tombstones(world: ShardedWorld) -> bool:
    """Repair until the tombstones are gone. Return False if that reveals a stale replica, which needs an operator.

    Raises:
        Violation: Tombstones remain, or repairs do not complete.
    """
    ranges = [PARTITION_RANGES[index] for index in sorted(set(world.oracle.partitions.values()))]
    are_completed = True
    for _ in range(_PURGE_ROUNDS_MAX):
        are_completed = True
        for machine in world.members:
            if primary_ranges := tuple(part for part in ranges if _is_primary(machine, PARTITION_RANGES.index(part))):
                are_completed &= await world.repair(machine, RepairOptions(token_ranges=primary_ranges))
        if _find_unrest(world):
            return False
        if are_completed and not any(machine.disk.store.tombstone_count for machine in world.members):
            return True
        await asyncio.sleep(PROPAGATION_DELAY_SECONDS + 3 * world.swarm.clock_error_seconds_max)
    if not are_completed:
        raise Violation("repair_never_completed", "a repair of the healthy cluster failed")
    counts = {machine.disk.name: machine.disk.store.tombstone_count for machine in world.members}
    raise Violation("tombstones_remain", f"the numbers of tombstones are {counts}")


def _is_primary(machine: ShardedMachine, partition: int) -> bool:
    return machine.running is not None and machine.running.roster.owners[partition][0] == machine.host_id


def _check_placement(world: ShardedWorld) -> None:
    """Check that all nodes name the same owners, in as many racks as possible, and that only those have the rows."""
    members = {machine.endpoint: machine for machine in world.members}
    nodes = [machine.running for machine in members.values() if machine.running is not None]
    factor = min(len(members), max(node.roster.members[node.gossiper.host_id].replication_factor for node in nodes))
    rack_count = min(factor, len({machine.settings["rack"] for machine in members.values()}))
    for key in world.oracle.partitions:
        answers = {select(key) for node in nodes for select in (node.replicas, node.write_replicas, node.read_replicas)}
        owners = [members[endpoint] for endpoint in min(answers)]
        if (len(answers), len(set(owners)), len({owner.settings["rack"] for owner in owners})) != (
            1,
            factor,
            rack_count,
        ):
            raise Violation(
                "wrong_owners", f"{key.decode()} needs {factor} owners in {rack_count} racks: {sorted(answers)}"
            )
        world.oracle.check_final_row(key, [owner.disk for owner in owners], [other.disk for other in members.values()])
