"""The application of a simulated ring: its writes, its three functions, and their faults."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from functools import partial

from antientropy import ApplicationStore, RepairOptions
from tests.simulation.ring.oracle import Oracle
from tests.simulation.ring.records import PARTITIONS, Node, Repair, Row
from tests.simulation.ring.repairs import Repairs
from tests.simulation.ring.steps import Steps, cause
from tests.simulation.ring.world import World, get_time


class Application:
    """Writes to the stores of all nodes, and serves the calls of their repair services."""

    def __init__(self, world: World, oracle: Oracle, steps: Steps, repairs: Repairs) -> None:
        self._world, self._oracle, self._steps, self._repairs = world, oracle, steps, repairs
        self.before_drop: Callable[[Node, list[Row]], None] = lambda _node, _rows: None
        self.call_count = 0
        """The number of calls of the three functions that are in progress."""
        self._versions = itertools.count(1)

    def build_store(self, node: Node) -> ApplicationStore:
        """Return the store for one process of ``node``."""
        scan, merge, drop = self._scan, self._merge, self._drop
        run = node, node.crash_count
        return ApplicationStore(
            partial(scan, *run), partial(merge, *run), drop=partial(drop, *run), system_table=node.system_table
        )

    async def _stay_in_call(self, seconds: float) -> None:
        self.call_count += 1
        try:
            await asyncio.sleep(seconds)
        finally:
            self.call_count -= 1

    async def _wait_in(self, function: str, node: Node, crash_count: int) -> None:
        world = self._world
        if world.random.random() < world.odds.flip_share:
            await world.flip_back()
        await self._stay_in_call(node.delay_seconds.get(function, 0.01))
        if node.failing_function == function or node.crash_count != crash_count:  # A crashed process changes nothing.
            raise ConnectionError

    async def _scan(self, node: Node, crash_count: int) -> AsyncIterator[Row]:
        self._steps.find_causes(node)
        node.scanned_at, rows = get_time(), list(node.rows.values())
        node.scan_count += 1
        if (repair := cause.get(None)) is not None:  # The initiator sends no request to itself.
            repair.scans.setdefault(node, (node.scanned_at, rows))
        await self._wait_in("scan", node, crash_count)
        for row in rows:
            yield row

    async def _merge(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        world = self._world
        self._oracle.check_merge(node, rows, self._steps.find_causes(node))
        await self._wait_in("merge", node, crash_count)
        if world.random.random() < world.odds.omission_share:
            world.record("omission", f"{node.endpoint} {rows[0]}")
            rows = rows[1:]
        world.counts["merged row"] += len(rows)
        node.rows |= {row[0]: row for row in rows if not node.has(row)}

    async def _drop(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        world = self._world
        self.before_drop(node, rows)
        if (repair := cause.get(node.finisher)) is None:
            world.report("forbidden_change", f"no repair may drop {rows} from {node.endpoint}")
            return
        self._steps.reach_step(repair, "drop", node)
        self._oracle.check_drop(node, rows, repair)
        if world.random.random() < world.odds.ambush_share:
            await self._ambush(node, repair, PARTITIONS[rows[0][0]])
        await self._wait_in("drop", node, crash_count)
        for row in rows:
            if node.rows.get(row[0]) == row:
                world.counts["dropped row"] += 1
                node.drops.append((get_time(), node.rows.pop(row[0]), repair))
                self._oracle.check_dropped_row(node, row, repair)
        repair.dropped_at[node] = get_time()

    def write(self, key: str) -> None:
        """Write or delete a key on some of the owners that a random node names."""
        world = self._world
        random, view = world.random, world.choose().views[-1][1]
        row = (key, next(self._versions), random.choice([None, "a", "b"]))
        owners = [world.machines[endpoint] for endpoint in world.list_owners(view, PARTITIONS[key])]
        for node in random.sample(owners, random.randint(1, len(owners))):
            if node.process is not None and node.accepts_writes:
                node.rows[key] = row
                world.written.add(row)
        world.counts["write"] += 1

    async def keep_writing(self, end: float) -> None:
        while get_time() < end:
            self.write(self._world.random.choice(list(PARTITIONS)))
            await asyncio.sleep(self._world.random.expovariate(1))

    async def _ambush(self, node: Node, repair: Repair, partition: int) -> None:
        """Delay a ``drop`` while its node owns the rows again, and while their other holders try to drop theirs."""
        world = self._world
        world.odds.ambush_share /= 2
        if rings := [ring for ring in world.rings if node.endpoint in world.list_owners(ring, partition)]:
            world.record("ambush", node.endpoint)
            holders = world.list_owners(node.views[-1][1], partition)
            world.publish(rings[-1])
            if world.random.random() < 0.7:
                world.tasks.create_task(self._repairs.interrupt(repair))
            for endpoint in holders:
                self._repairs.spawn(world.machines[endpoint], RepairOptions())
            await self._stay_in_call(world.random.choice([3, 3, 20, 20, 130]))

    async def slow_store(self) -> None:
        world = self._world
        node, function = world.choose(), world.random.choice(["scan", "merge", "drop"])
        node.delay_seconds[function] = world.random.choice([0.5, 4, 20])
        world.record("slow store", f"{node.endpoint} {node.delay_seconds}")

    async def break_store(self) -> None:
        world = self._world
        node = world.choose()
        node.failing_function = world.random.choice(["scan", "merge", "drop"])
        world.record("outage", f"{node.endpoint} {node.failing_function}")
        await asyncio.sleep(world.random.choice([3, 15]))
        node.failing_function = ""
