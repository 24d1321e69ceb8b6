"""Adds disks that are shared, moved and lost to the simulation of a ring, and nodes that leave their cluster.

A key whose newest version has been lost with a disk must converge on the newest version that is left. The oracle has
one more invariant:

====================  ==============================================================================================
``early_leave``       When ``leave()`` returns, another machine has each row that the node had, or a newer version.
====================  ==============================================================================================
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from gossiper import GossipError
from tests.simulation.ring import Action, RingSimulation
from tests.simulation.ring_records import PARTITIONS, Node, Ring, Row

#: This limits the CPU time of a seed.
_MACHINES_MAX: Final = 8


def _get_time() -> float:
    return asyncio.get_running_loop().time()


class DiskSimulation(RingSimulation):
    """One seed."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._wipe_share = self._random.choice([0, 0.3])
        """The probability that an owner restarts empty in the next call of ``drop``."""

    def _choose_actions(self) -> list[Action]:
        return [*super()._choose_actions(), *[self._decommission, self._share_disk] * 2, self._change_address]

    def _list_expected_rows(self) -> dict[str, Row]:
        machines = self.machines.values()
        left = {row[0]: row for row in sorted(row for node in machines for row in node.rows.values())}
        kept = {
            key: row
            for key, row in super()._list_expected_rows().items()
            if not any(node.has_lost(row, 0) for node in machines)
        }
        return left | kept

    async def _converge(self) -> None:
        self._wipe_share, machines = 0, list(self.machines.values())
        for position, node in enumerate(machines):
            if any(
                other.rows is node.rows for other in machines[:position]
            ):  # The second node has changed its address.
                await self._end(node, "stop")
                node.unmount(_get_time())
        await super()._converge()

    async def _drop(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        if self._random.random() < self._wipe_share:
            self._wipe_share /= 2
            owner = self._random.choice(self._list_owners(node.views[-1][1], PARTITIONS[rows[0][0]]))
            self._tasks.create_task(self._restart_empty(self.machines[owner]))
        await super()._drop(node, crash_count, rows)

    async def _restart_empty(self, node: Node) -> None:
        if await self._end(node, "crash"):
            self._record("empty restart", node.endpoint)
            node.unmount(_get_time())
            await self._start(node)

    async def _share_disk(self) -> None:
        """Run a second node on the database of another for a while, as two workers would."""
        if len(self.machines) >= _MACHINES_MAX:
            return
        self._record("shared disk", (first := self._choose()).endpoint)
        position = len(self.machines)
        await self._add_nodes(1, disk_of=first)
        second = list(self.machines.values())[position]
        await asyncio.sleep(3)
        self._start_repair(self._random.choice([first, second]))
        await asyncio.sleep(self._random.choice([2, 10]))
        await self._end(second, "stop")
        second.unmount(_get_time())

    async def _change_address(self) -> None:
        """Start a database at a new address, which takes the place of the old one in the ring."""
        old = self._choose()
        if not await self._end(old, self._random.choice(["stop", "crash"])):
            return
        if len(self.machines) >= _MACHINES_MAX:
            await self._start(old)
            return
        self._record("new address", old.endpoint)
        (disk := Node("", [])).mount(old)
        old.unmount(_get_time())
        await self._add_nodes(1, disk_of=disk)
        if len(ring := self._omit(old)) >= self._copy_count:
            self._publish(ring)

    def _omit(self, node: Node) -> Ring:
        return tuple(endpoint for endpoint in self._rings[-1] if endpoint != node.endpoint)

    async def _decommission(self) -> None:
        """Let a node leave its cluster, and discard its disk. The operator may forget to change the ring."""
        node, since = self._choose(), _get_time()
        ring = self._omit(node)
        if (process := node.process) is None or not node.accepts_writes or len(ring) < self._copy_count:
            return
        if self._random.random() < 0.8:
            self._publish(ring)
        self._record("decommission", node.endpoint)
        node.accepts_writes, rows = False, list(node.rows.values())
        node.leaves_until = math.inf
        try:
            await process[0].leave()
        except GossipError as error:
            self._record("refused decommission", f"{node.endpoint} {error}")
            return
        finally:
            node.accepts_writes, node.leaves_until = True, _get_time()
        self._record("left", node.endpoint)
        others = [other for other in self.machines.values() if other is not node]
        for row in rows:
            is_lost = any(other.has_lost(row, since) for other in self.machines.values())
            if not (is_lost or any(other.has(row) for other in others)):
                self._report("early_leave", f"{node.endpoint} has left with the last copy of {row}")
        if node.process is process and await self._end(node, "stop"):
            node.unmount(_get_time())
