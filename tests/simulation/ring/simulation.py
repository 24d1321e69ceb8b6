"""Runs one seed of a simulated ring: first the faults, and then the convergence."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Final

from antientropy import RepairOptions
from antientropy.core.repair_schedule import DUE_FRACTION_MIN, RETRY_SECONDS
from tests.simulation.ring.application import Application
from tests.simulation.ring.disks import Disks
from tests.simulation.ring.nodes import PERIOD_SECONDS, Nodes
from tests.simulation.ring.oracle import Oracle
from tests.simulation.ring.records import PARTITIONS
from tests.simulation.ring.repairs import Repairs
from tests.simulation.ring.steps import Steps
from tests.simulation.ring.world import Action, World, get_time
from tests.simulation.violation import Violation

#: The number of repairs after the faults, of which only the last may have completed.
_ATTEMPTS_MAX: Final = 2
#: The time in which gossip recovers, and in which the turns of crashed coordinators expire.
_SETTLE_SECONDS: Final = 20.0


class RingSimulation:
    """One seed. Those with an odd number have faults of disks."""

    def __init__(self, seed: int) -> None:
        world = self._world = World(seed)
        self.counts, self.trace, self.machines = world.counts, world.trace, world.machines
        self._oracle, self._steps = Oracle(world), Steps(world)
        self._repairs = Repairs(world, self._oracle)
        self._application = Application(world, self._oracle, self._steps, self._repairs)
        self._nodes = Nodes(world, self._steps, self._repairs, self._application)
        self._disks = Disks(world, self._repairs, self._nodes) if seed % 2 else None
        if self._disks is not None:
            self._application.before_drop = self._disks.wipe_owner

    @property
    def message_count(self) -> int:
        """The number of messages that have crossed the network."""
        return sum(self._world.cluster.network.messages.values())

    async def run(self, seconds: float) -> None:
        """Inject faults for ``seconds``, and then require convergence."""
        world, random = self._world, self._world.random
        world.cluster.network.faults = self._steps.observe_message
        actions = self._choose_actions()
        try:
            async with world.cluster, world.tasks:
                await self._nodes.add(random.randint(3, 4))
                await world.cluster.converged()
                for key in PARTITIONS:
                    self._application.write(key)
                end = get_time() + seconds
                world.tasks.create_task(self._application.keep_writing(end))
                async with asyncio.TaskGroup() as running:
                    if world.odds.has_strikes:
                        running.create_task(self._nodes.keep_striking(end))
                    while get_time() < end:
                        running.create_task(random.choice(actions)())
                        for _ in range(2):
                            await asyncio.sleep(random.choice([0.1, 2, 6]) * random.random())
                            self._repairs.start(world.choose())
                        await asyncio.sleep(random.choice([0.02, 1]) * random.random())
                await self._converge()
        except* Violation as group:
            await asyncio.sleep(_SETTLE_SECONDS)  # A member whose start or stop was interrupted must close its files.
            raise group.exceptions[0] from None

    def _choose_actions(self) -> list[Action]:
        world = self._world
        faults = [
            self._nodes.restart,
            self._nodes.cut,
            self._repairs.cancel,
            self._application.slow_store,
            self._application.break_store,
        ]
        chosen = world.random.sample(faults, world.random.randint(1, 4))
        disk_faults = [] if self._disks is None else self._disks.list_actions()
        return [self._nodes.join, self._nodes.leave, world.flip_back, *chosen, *disk_faults]

    async def _converge(self) -> None:
        world = self._world
        if self._disks is not None:
            await self._disks.heal()
        world.record("heal")
        world.odds = replace(
            world.odds, lag_seconds=0, ambush_share=0, omission_share=0, flip_share=0, rotates_in_check=False
        )
        for node in world.machines.values():
            node.delay_seconds.clear()
        world.publish(world.rings[-1])
        await asyncio.sleep(_SETTLE_SECONDS)
        await self._wait_until_idle()
        for node in world.machines.values():
            if node.rows or node.has_scheduler or node.endpoint in world.rings[-1]:
                await self._nodes.start(node)
        await world.cluster.converged()
        await (self._await_schedulers() if world.odds.scheduler_share else self._repair_once())

    async def _wait_until_idle(self) -> None:
        """Wait for all repairs and calls. The limit on the virtual time of a seed is the deadline."""
        while self._application.call_count or self._world.list_running():
            await asyncio.sleep(1)

    async def _repair_once(self) -> None:
        world = self._world
        for _ in range(_ATTEMPTS_MAX):
            nodes = [node for node in world.machines.values() if node.process is not None]
            await self._repairs.spawn(world.random.choice(nodes), RepairOptions())
            if world.history[-1].is_completed:
                self._oracle.check_converged()
                return
            world.record("retry after the faults")
        raise Violation("no_convergence", f"none of {_ATTEMPTS_MAX} repairs has completed")

    async def _await_schedulers(self) -> None:
        """Require that the schedulers alone converge the ring, and then count their scans for two periods."""
        world = self._world
        failures = Counter(old.initiator for old in world.history if old.is_scheduled and not old.is_completed)
        backoff_seconds = RETRY_SECONDS * 2 ** (max(failures.values()) - 1) if failures else 0
        await self._wait_until_idle()
        first, started_at = len(world.history), get_time()
        scan_counts = {node: node.scan_count for node in world.machines.values() if node.process is not None}
        while not any(repair.is_completed for repair in world.history[first:]):
            if get_time() > started_at + backoff_seconds + 2 * PERIOD_SECONDS:
                raise Violation("no_convergence", "no scheduled repair has completed")
            await asyncio.sleep(1)
        self._oracle.check_converged()
        world.record("scheduled convergence")
        converged_counts = {node: node.scan_count for node in scan_counts}
        await asyncio.sleep(2 * PERIOD_SECONDS)
        for node, count in converged_counts.items():
            # A repair scans a node twice only if it has merged rows.
            converging_count, later_count = count - scan_counts[node], node.scan_count - count
            if converging_count > 2 * _ATTEMPTS_MAX or not 2 <= later_count <= 2 / DUE_FRACTION_MIN + 1:
                detail = f"{converging_count} times to converge, and {later_count} times in the next two periods"
                raise Violation("scan_rate", f"{node.endpoint} has scanned {detail}")
        self._oracle.check_converged()
