"""Clients that write and delete rows, with the weakest guarantee: one replica's acceptance acknowledges a write."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from antientropy import Row
from antientropy.core.roster import PartitionState
from antientropy.errors import StoreError
from tests.simulation.sharded.machine import PROPAGATION_DELAY_SECONDS, ShardedMachine, version_at
from tests.simulation.sharded.oracle import Disk
from tests.simulation.sharded.world import ShardedWorld

#: The fraction of copies that are delayed, and the longest delay, which is well beyond the propagation delay.
_LATE_FRACTION: Final = 0.1
_LATE_SECONDS_MAX: Final = 6 * PROPAGATION_DELAY_SECONDS
#: The fraction of seeds in which clients aim at partitions that have just changed their state, and how many writes they
#: send. Those to a draining partition must last until its repair has finished.
_CHASING_FRACTION: Final = 0.5
_CHASING_WRITES: Final = {PartitionState.FILLING: 2, PartitionState.DRAINING: 15}


async def run_clients(world: ShardedWorld, seconds: float) -> None:
    """Write through random nodes for the given number of ``seconds``, and wait for the late copies."""
    rng, loop = world.create_rng("clients"), asyncio.get_running_loop()
    deadline, keys = loop.time() + seconds, list(world.oracle.partitions)
    # A key that is written often hides the loss of its older rows, so some keys are written rarely.
    weights = [rng.choice([1, 1, 5]) for _ in keys]
    skipped_fraction = rng.choice([0.0, 0.3, 0.6])

    def chase(disk: Disk, partition: int, state: PartitionState) -> None:
        if state in _CHASING_WRITES and loop.time() < deadline:
            loop.create_task(_chase(world, disk, partition, state, Random(rng.random())), name="chase")

    if rng.random() < _CHASING_FRACTION:
        world.oracle.listeners.append(chase)
    async with asyncio.TaskGroup() as group:
        while loop.time() < deadline:
            await asyncio.sleep(rng.expovariate(world.swarm.operations_per_second))
            machine, (key,) = rng.choice(world.hosts), rng.choices(keys, weights)
            if machine.running is None or machine.paused:
                continue
            version = version_at(machine.clock.now().wall)
            row = world.oracle.issue(key, version, deleted=rng.random() < world.swarm.delete_fraction)
            for endpoint in machine.running.write_replicas(key):
                if rng.random() >= skipped_fraction and not world.network.is_cut(machine.endpoint, endpoint):
                    group.create_task(_deliver(world, endpoint, row, _draw_delay(rng, deadline - loop.time())))


async def _chase(world: ShardedWorld, disk: Disk, partition: int, state: PartitionState, rng: Random) -> None:
    """Write to a partition that has just entered ``state``, as a slow client with an outdated roster would."""
    keys = [key for key, index in world.oracle.partitions.items() if index == partition]
    for _ in range(_CHASING_WRITES[state]):
        for machine in world.hosts:
            if machine.disk is disk:
                age_seconds = rng.uniform(0.0, _LATE_SECONDS_MAX) if rng.random() < 0.4 else 0.0
                version = version_at(machine.clock.now().wall - age_seconds)
                send_row(world, machine, world.oracle.issue(rng.choice(keys), version, deleted=False))
        await asyncio.sleep(rng.uniform(0.0, 0.08))


def _draw_delay(rng: Random, seconds_left: float) -> float:
    seconds_max = min(_LATE_SECONDS_MAX, max(0.0, seconds_left)) if rng.random() < _LATE_FRACTION else 0.01
    return rng.uniform(0.0, seconds_max)


async def _deliver(world: ShardedWorld, endpoint: str, row: Row, delay_seconds: float) -> None:
    await asyncio.sleep(delay_seconds)
    for machine in world.hosts:
        if machine.endpoint == endpoint:
            send_row(world, machine, row)


def send_row(world: ShardedWorld, machine: ShardedMachine, row: Row) -> None:
    """Have the node on ``machine``, if there is one, apply ``row``, and record the acknowledgement."""
    node, process, disk = machine.running, machine.process, machine.disk
    if node is None or process is None:
        return

    async def apply() -> None:
        outcome = "rejected"
        with suppress(StoreError):
            await node.apply([row])
            world.oracle.acknowledge(disk, row)
            outcome = "accepted"
        world.counts[f"{'deletes' if row.deleted else 'writes'} {outcome}"] += 1

    process.spawn(apply(), "write")
