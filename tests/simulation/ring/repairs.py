"""Starts and cancels the repairs of a simulated ring, and passes their results to the oracle."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final

from antientropy import RepairError, RepairMode, RepairOptions, RepairService, RepairState, RepairUpdate, TokenRange
from antientropy.repair.running import finish_repair
from tests.simulation.ring.oracle import Oracle
from tests.simulation.ring.records import Node, Repair
from tests.simulation.ring.steps import cause
from tests.simulation.ring.world import World, get_time

#: This limits the CPU time of a seed.
_CONCURRENT_REPAIRS_MAX: Final = 3

_Updates = AsyncGenerator[RepairUpdate]


def observe_repairs(service: RepairService, observe: Callable[[RepairOptions, _Updates], _Updates]) -> None:
    """Pass the updates of each repair through ``observe``, because a scheduler shows them to no caller."""
    synchronize = service._engine.synchronize

    def synchronize_and_observe(keyspace, ranges, options=None, **settings):
        return observe(options or RepairOptions(), synchronize(keyspace, ranges, options, **settings))

    service._engine.synchronize = synchronize_and_observe


class Repairs:
    """The repairs that the simulation has started, and those of the schedulers."""

    def __init__(self, world: World, oracle: Oracle) -> None:
        self._world, self._oracle = world, oracle
        self._running: dict[Repair, asyncio.Task[None]] = {}

    def start(self, node: Node) -> None:
        random = self._world.random
        first, last = sorted(random.getrandbits(64) for _ in range(2))
        restricted = [
            *(RepairOptions(primary_only=True), RepairOptions(token_ranges=(TokenRange(first, last),))),
            *(RepairOptions(mode=RepairMode.PREVIEW), RepairOptions(mode=RepairMode.PULL)),
            *(RepairOptions(peers=(self._world.choose().endpoint,)), RepairOptions(force=True)),
        ]
        if len(self._running) < _CONCURRENT_REPAIRS_MAX:
            self.spawn(node, random.choice(restricted) if random.random() < 0.4 else RepairOptions())

    def _add_repair(self, node: Node, options: RepairOptions) -> Repair:
        world = self._world
        rows = {other: list(other.rows.values()) for other in world.machines.values()}
        running = [other for other in world.machines.values() if other.process is not None]
        members = [other for other in running if node.process and node.process[0].is_alive(other.endpoint)]
        world.history.append(repair := Repair(node, options, get_time(), rows, members))
        return repair

    def spawn(self, node: Node, options: RepairOptions) -> asyncio.Task[None]:
        # The strategies alternate, so that no random choice depends on them.
        repair = self._add_repair(node, replace(options, strategy="tree" if len(self._world.history) % 2 else "sketch"))

        def finish(_: object) -> None:
            repair.ended_at = get_time()
            del self._running[repair]

        task = self._running[repair] = self._world.tasks.create_task(self._request_repair(repair))
        task.add_done_callback(finish)
        return task

    async def _request_repair(self, repair: Repair) -> None:
        node = repair.initiator
        if node.process is None:
            return
        try:
            await finish_repair(self._follow(repair, node.process[1].repair("kv", repair.options)))
        except RepairError as error:
            self._world.record("repair error", f"{node.endpoint} {error}")

    def observe(self, node: Node, options: RepairOptions, updates: _Updates) -> _Updates:
        if asyncio.current_task() in self._running.values():
            return updates
        repair = self._add_repair(node, options)
        repair.is_scheduled = True
        return self._follow(repair, updates)

    async def _follow(self, repair: Repair, updates: _Updates) -> _Updates:
        """Pass the updates of a repair on, and check its result."""
        endpoint, name = repair.initiator.endpoint, "scheduled repair" if repair.is_scheduled else "repair"
        cause.set(repair)
        self._world.record(name, f"{endpoint} {repair.options if repair.options != RepairOptions() else ''}")
        try:
            async with aclosing(updates):
                async for update in updates:
                    repair.id = update.repair_id
                    if update.is_last:
                        self._world.record(f"{name} {update.state.value}", f"{endpoint} {update.message}")
                    if update.state is RepairState.COMPLETED:
                        repair.is_completed = True
                        self._oracle.check_completed(repair, update)
                    yield update
        finally:
            repair.ended_at = get_time()

    async def cancel(self) -> None:
        if self._running:
            await self.interrupt(self._world.random.choice(list(self._running)))

    async def interrupt(self, repair: Repair) -> None:
        self._world.record("cancel", repair.initiator.endpoint)
        if repair.id and (process := repair.initiator.process) and self._world.random.random() < 0.5:
            with suppress(RepairError):
                await process[1]._engine.cancel(repair.id)
        elif task := self._running.get(repair):
            task.cancel()  # This closes the generator.
