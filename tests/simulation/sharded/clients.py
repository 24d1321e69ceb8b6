"""Clients that write and delete rows, with the weakest guarantee: one replica's acceptance acknowledges a write."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from antientropy import Row, ShardedNode
from antientropy.errors import StoreError
from tests.simulation.sharded.machine import PROPAGATION_DELAY_SECONDS, version_at
from tests.simulation.sharded.world import ShardedWorld

#: The fraction of copies that are delayed, and the longest delay, which is well beyond the propagation delay.
_LATE_FRACTION: Final = 0.1
_LATE_SECONDS_MAX: Final = 6 * PROPAGATION_DELAY_SECONDS


async def run_clients(world: ShardedWorld, seconds: float) -> None:
    """Write through random nodes for the given number of ``seconds``, and wait for the late copies."""
    rng, loop = world.create_rng("clients"), asyncio.get_running_loop()
    deadline, keys = loop.time() + seconds, list(world.oracle.partitions)
    # A key that is written often hides the loss of its older rows, so some keys are written rarely.
    weights = [rng.choice([1, 1, 5]) for _ in keys]
    skipped_fraction = rng.choice([0.0, 0.3, 0.6])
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


def _draw_delay(rng: Random, seconds_left: float) -> float:
    seconds_max = min(_LATE_SECONDS_MAX, max(0.0, seconds_left)) if rng.random() < _LATE_FRACTION else 0.01
    return rng.uniform(0.0, seconds_max)


async def _deliver(world: ShardedWorld, endpoint: str, row: Row, delay_seconds: float) -> None:
    await asyncio.sleep(delay_seconds)
    for machine in world.hosts:
        if machine.endpoint == endpoint and machine.running is not None and machine.process is not None:
            disk = machine.disk

            async def apply(node: ShardedNode) -> None:
                outcome = "rejected"
                with suppress(StoreError):
                    await node.apply([row])
                    world.oracle.acknowledge(disk, row)  # noqa: B023 - the loop ends after this iteration
                    outcome = "accepted"
                world.counts[f"{'deletes' if row.deleted else 'writes'} {outcome}"] += 1

            machine.process.spawn(apply(machine.running), "write")
            return
