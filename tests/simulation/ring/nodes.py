"""Starts the nodes of a simulated ring, and lets them join, leave, crash and lose their connections."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from antientropy import RepairOptions, RepairScheduler, RepairService, SchedulerSettings
from gossiper import AsyncGossiper, DeliveryError
from tests.simulation.ring.application import Application
from tests.simulation.ring.records import STEPS, Node
from tests.simulation.ring.repairs import Repairs, observe_repairs
from tests.simulation.ring.steps import Steps, Strike
from tests.simulation.ring.world import World, get_time

#: This limits the CPU time of a seed.
_NODES_MAX: Final = 7
#: The period of the schedulers. It is short enough for several repairs during the faults.
PERIOD_SECONDS: Final = 30.0
#: How long a strike waits for a repair to reach its step.
_STRIKE_WAIT_SECONDS: Final = 10.0


class Nodes:
    """The processes that run on the machines of the world."""

    def __init__(self, world: World, steps: Steps, repairs: Repairs, application: Application) -> None:
        self._world, self._steps, self._repairs, self._application = world, steps, repairs, application

    async def start(self, node: Node) -> None:
        world = self._world

        def attach(member: AsyncGossiper) -> None:
            store = self._application.build_store(node)
            services.append(service := RepairService({"kv": store}, placement=list_owners, gossiper=member))
            observe_repairs(service, partial(self._repairs.observe, node))

        def list_owners(partition: int) -> list[str]:
            return world.list_owners(node.views[-1][1], partition)

        if node.process is None:
            world.record("start", node.endpoint)
            services: list[RepairService] = []
            member = await world.cluster.start_node(
                node.endpoint, setup=attach, wait=False, seeds=tuple(world.machines)
            )
            node.process = member, services[0]
            if node.has_scheduler:
                await RepairScheduler(services[0], SchedulerSettings(period_seconds=PERIOD_SECONDS)).start()

    async def add(self, count: int, disk_of: Node | None = None) -> None:
        """Put nodes next to each other on the ring, so that three of them take over some partitions."""
        world = self._world
        endpoints = tuple(f"127.0.0.{len(world.machines) + number + 1}:7000" for number in range(count))
        position = world.random.randint(0, len(world.rings[-1]))
        ring = world.rings[-1][:position] + endpoints + world.rings[-1][position:]
        world.machines |= {endpoint: Node(endpoint, [(get_time(), ring)]) for endpoint in endpoints}
        world.publish(ring)
        for endpoint in endpoints:
            if disk_of is not None:
                world.machines[endpoint].mount(disk_of)
            world.machines[endpoint].has_scheduler = world.random.random() < world.odds.scheduler_share
        if world.odds.scheduler_share and not any(node.has_scheduler for node in world.machines.values()):
            world.machines[world.random.choice(endpoints)].has_scheduler = True
        for endpoint in endpoints:
            await self.start(world.machines[endpoint])

    async def join(self) -> None:
        world = self._world
        if count := min(world.random.choice([1, 3]), _NODES_MAX - len(world.machines)):
            await self.add(count)
            await asyncio.sleep(3)
            self._repairs.start(list(world.machines.values())[-1])

    async def leave(self) -> None:
        world = self._world
        node = world.choose()
        if len(ring := world.omit(node)) >= world.copy_count:
            world.publish(ring)
            await asyncio.wait([self._repairs.spawn(node, RepairOptions())])
            if not node.rows and node.endpoint not in world.rings[-1]:
                await self.end(node, "stop")

    async def end(self, node: Node, ending: str) -> bool:
        world = self._world
        if node.process is None:
            return False
        world.record(ending, node.endpoint)
        member, node.process = node.process[0], None
        node.is_crashing = ending == "crash"
        node.crash_count += node.is_crashing
        with suppress(DeliveryError):
            await (world.cluster.stop if ending == "stop" else world.cluster.kill)(member)
        node.is_crashing = False
        return True

    async def restart(self) -> None:
        await self._end_and_start(self._world.choose(), self._world.random.choice(["stop", "crash"]))

    async def _end_and_start(self, node: Node, ending: str) -> None:
        if await self.end(node, ending):
            await asyncio.sleep(self._world.random.choice([0, 1, 10]))
            await self.start(node)

    async def keep_striking(self, end: float) -> None:
        """Crash or stop one node after another, each at a random step of a repair."""
        world = self._world
        while (seconds := end - get_time()) > 0:
            step = world.random.choice(STEPS)
            # The coordinators of the parts are chosen after the survey. Until then, any peer may become one.
            other_role = "peer" if step in STEPS[:3] else "part coordinator"
            role, ending = (
                world.random.choice(["initiator", other_role]),
                world.random.choice(["crash", "crash", "stop"]),
            )
            strike = self._steps.strike = Strike(step, role, asyncio.get_running_loop().create_future())
            await asyncio.wait([strike.victim], timeout=min(seconds + 0.001, _STRIKE_WAIT_SECONDS))
            self._steps.strike = None
            if strike.victim.done() and (node := strike.victim.result()).process is not None:
                world.record(f"{role} ended in {step}", node.endpoint)
                await self._end_and_start(node, ending)

    async def cut(self) -> None:
        world = self._world
        one, *others = world.random.sample(list(world.machines), world.random.choice([2, len(world.machines)]))
        world.record("cut", f"{one} from {others}")
        world.cluster.partition(one, others)
        await asyncio.sleep(world.random.choice([1, 5, 20]))
        world.record("reconnect")
        world.cluster.heal()
