"""Adds disks that are shared, moved and lost to the simulation of a ring, and nodes that leave their cluster.

These seeds have one more invariant:

====================  ==============================================================================================
``early_leave``       When ``leave()`` returns, another machine has each row that the node had, or a newer version.
====================  ==============================================================================================
"""

import asyncio
import math
from typing import Final

from gossiper import GossipError
from tests.simulation.ring.nodes import Nodes
from tests.simulation.ring.records import PARTITIONS, Node, Row
from tests.simulation.ring.repairs import Repairs
from tests.simulation.ring.world import Action, World, get_time

#: This limits the CPU time of a seed.
_MACHINES_MAX: Final = 8


class Disks:
    """The faults of disks in one seed."""

    def __init__(self, world: World, repairs: Repairs, nodes: Nodes) -> None:
        self._world, self._repairs, self._nodes = world, repairs, nodes
        self._wipe_share = self._world.random.choice([0, 0.3])
        """The probability that an owner restarts empty in the next call of ``drop``."""

    def list_actions(self) -> list[Action]:
        return [*[self._decommission, self._share_disk] * 2, self._change_address]

    async def heal(self) -> None:
        """End the faults, and leave only one node on each disk."""
        self._wipe_share, machines = 0, list(self._world.machines.values())
        for position, node in enumerate(machines):
            # The second node has changed its address.
            if any(other.rows is node.rows for other in machines[:position]):
                await self._nodes.end(node, "stop")
                node.unmount(get_time())

    def wipe_owner(self, node: Node, rows: list[Row]) -> None:
        """Sometimes restart an owner of ``rows`` empty, just when ``node`` drops them."""
        world = self._world
        if world.random.random() < self._wipe_share:
            self._wipe_share /= 2
            owner = world.random.choice(world.list_owners(node.views[-1][1], PARTITIONS[rows[0][0]]))
            world.tasks.create_task(self._restart_empty(world.machines[owner]))

    async def _restart_empty(self, node: Node) -> None:
        if await self._nodes.end(node, "crash"):
            self._world.record("empty restart", node.endpoint)
            node.unmount(get_time())
            await self._nodes.start(node)

    async def _share_disk(self) -> None:
        """Run a second node on the database of another for a while, as two workers would."""
        world = self._world
        if len(world.machines) >= _MACHINES_MAX:
            return
        world.record("shared disk", (first := world.choose()).endpoint)
        position = len(world.machines)
        await self._nodes.add(1, disk_of=first)
        second = list(world.machines.values())[position]
        await asyncio.sleep(3)
        self._repairs.start(world.random.choice([first, second]))
        await asyncio.sleep(world.random.choice([2, 10]))
        await self._nodes.end(second, "stop")
        second.unmount(get_time())

    async def _change_address(self) -> None:
        """Start a database at a new address, which takes the place of the old one in the ring."""
        world = self._world
        old = world.choose()
        if not await self._nodes.end(old, world.random.choice(["stop", "crash"])):
            return
        if len(world.machines) >= _MACHINES_MAX:
            await self._nodes.start(old)
            return
        world.record("new address", old.endpoint)
        (disk := Node("", [])).mount(old)
        old.unmount(get_time())
        await self._nodes.add(1, disk_of=disk)
        if len(ring := world.omit(old)) >= world.copy_count:
            world.publish(ring)

    async def _decommission(self) -> None:
        """Let a node leave its cluster, and discard its disk. The operator may forget to change the ring."""
        world = self._world
        node, since = world.choose(), get_time()
        ring = world.omit(node)
        if (process := node.process) is None or not node.accepts_writes or len(ring) < world.copy_count:
            return
        if world.random.random() < 0.8:
            world.publish(ring)
        world.record("decommission", node.endpoint)
        node.accepts_writes, rows = False, list(node.rows.values())
        node.leaves_until = math.inf
        try:
            await process[0].leave()
        except GossipError as error:
            world.record("refused decommission", f"{node.endpoint} {error}")
            return
        finally:
            node.accepts_writes, node.leaves_until = True, get_time()
        world.record("left", node.endpoint)
        others = [other for other in world.machines.values() if other is not node]
        for row in rows:
            is_lost = any(other.has_lost(row, since) for other in world.machines.values())
            if not (is_lost or any(other.has(row) for other in others)):
                world.report("early_leave", f"{node.endpoint} has left with the last copy of {row}")
        if node.process is process and await self._nodes.end(node, "stop"):
            node.unmount(get_time())
