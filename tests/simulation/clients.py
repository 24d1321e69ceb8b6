"""Clients and operators of the store during a run, and the last look at all rows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from random import Random
from typing import Final

from antientropy.core.modes import RepairMode, Strategy
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import AntiEntropyError
from antientropy.models import RepairOptions, RepairState, RepairUpdate
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Consistency
from gossiper_tools.kvstore.errors import KvStoreError, StoppingError
from gossiper_tools.kvstore.node import KvStoreNode
from tests.simulation.process import KilledError, Process
from tests.simulation.rows import Rows
from tests.simulation.store import PROPAGATION_DELAY_SECONDS, StoreMachine
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: The last repair may meet one of the schedule, or a replica that still starts: it is asked for again.
_REPAIR_TRIES: Final = 20
_REPAIR_PAUSE_SECONDS: Final = 5.0
#: Repairs of everything after the last write, until no deletion may be left: one to record what all have, one for each
#: other node that coordinates, so that it learns what may go; and the pause for the purge itself.
_PURGE_TRIES: Final = 8
_PURGE_SECONDS: Final = 5.0


Act = Callable[[StoreMachine, Random], Coroutine[None, None, None]]


def _running(machine: StoreMachine) -> tuple[KvStoreNode, Process]:
    """The node on a machine, and its process.

    Raises:
        StoppingError: nothing runs there.
    """
    if machine.running is None or machine.process is None:
        raise StoppingError(f"nothing runs at {machine.endpoint}")
    return machine.running, machine.process


class Clients:
    """All clients of one run."""

    def __init__(self, world: World, rows: Rows) -> None:
        self._world = world
        self._rows = rows

    @property
    def _machines(self) -> list[StoreMachine]:
        machines = [machine for machine in self._world.machines if machine not in self._world.retired]
        return [machine for machine in machines if isinstance(machine, StoreMachine)]

    async def run(self, seconds: float) -> None:
        """Read, write and repair for so long."""
        swarm = self._world.swarm
        async with asyncio.TaskGroup() as group:
            group.create_task(self._often(self._operate, swarm.operations_per_second, seconds), name="clients")
            group.create_task(self._often(self._repair, swarm.repairs_per_second, seconds), name="repairs")

    async def _often(self, act: Act, rate: float, seconds: float) -> None:
        rng = self._world.stream(act.__name__)
        until = asyncio.get_running_loop().time() + seconds
        async with asyncio.TaskGroup() as group:
            while rate:
                await asyncio.sleep(rng.expovariate(rate))
                if asyncio.get_running_loop().time() >= until:
                    return
                group.create_task(act(rng.choice(self._machines), Random(rng.random())), name=act.__name__)

    # -- reads and writes --------------------------------------------------------------------------------------------

    async def _operate(self, machine: StoreMachine, rng: Random) -> None:
        """Some requests for one key, each at any node as soon as the one before it was answered."""
        key = b"key%d" % rng.randrange(self._world.swarm.keys)
        await self._request(machine, key, rng)
        while rng.random() < 0.7:
            await self._request(rng.choice(self._machines), key, rng)

    async def _request(self, machine: StoreMachine, key: bytes, rng: Random) -> None:
        kind = "read"
        try:
            if rng.random() < 0.3:
                await self.read(machine, key)
            else:
                kind = await self._write(machine, key, rng)
        except (KvStoreError, KilledError) as error:
            self._world.counts["client failed"] += 1
            self._world.tell(f"{key!r} at {machine.endpoint}: {type(error).__name__}")
        else:
            self._world.counts[kind] += 1

    async def read(self, machine: StoreMachine, key: bytes) -> None:
        """Read a key with a quorum, and check what comes."""
        node, process = _running(machine)
        expected = self._rows.expected(key)
        row = await process.run(node.coordinator.read(key, Consistency.QUORUM))
        self._rows.check_read(key, row, expected, f"read at {machine.endpoint}")
        self._rows.was_read(row)

    async def _write(self, machine: StoreMachine, key: bytes, rng: Random) -> str:
        node, process = _running(machine)
        mutation = self._rows.next_mutation(key, rng, self._world.swarm.deletes)
        expected = self._rows.expected(key)
        version = await process.run(node.coordinator.write([mutation]))
        self._rows.acknowledged(mutation, version, expected)
        kind = "delete" if mutation.deleted else "put"
        self._world.tell(f"{kind} {key!r} at {machine.endpoint}: version {version}")
        return kind

    # -- repairs -----------------------------------------------------------------------------------------------------

    async def _repair(self, machine: StoreMachine, rng: Random) -> None:
        others = [other.endpoint for other in self._machines if other is not machine]
        ranges: tuple[TokenRange, ...] = ()
        if rng.random() < 0.2:
            first, last = sorted((rng.randint(0, TOKEN_MAX), rng.randint(0, TOKEN_MAX)))
            ranges = (TokenRange(first, last),)
        options = RepairOptions(
            token_ranges=ranges,
            primary_only=not ranges and rng.random() < 0.3,
            peers=tuple(sorted(rng.sample(others, rng.randint(1, len(others))))) if rng.random() < 0.2 else (),
            mode=rng.choice([*[RepairMode.REPAIR] * 6, *RepairMode]),
            full=rng.random() < 0.1,
            force=rng.random() < 0.1,
            strategy=rng.choice([Strategy.AUTO, Strategy.AUTO, *Strategy]),
        )
        # Every fourth one is cancelled on its way, as Ctrl-C does it.
        updates_max = rng.randint(1, 12) if rng.random() < 0.25 else None
        try:
            last_update = await self._follow(machine, options, updates_max)
        except (AntiEntropyError, KvStoreError, KilledError) as error:
            outcome = type(error).__name__
        else:
            outcome = "nothing" if last_update is None else last_update.state.value
        self._world.counts[f"repair: {outcome}"] += 1
        self._world.tell(f"repair at {machine.endpoint}: {outcome}")

    async def _follow(
        self, machine: StoreMachine, options: RepairOptions, updates_max: int | None = None
    ) -> RepairUpdate | None:
        node, process = _running(machine)

        async def follow() -> RepairUpdate | None:
            last: RepairUpdate | None = None
            async with aclosing(node.repair.repair(KEYSPACE, options)) as updates:
                count = 0
                async for update in updates:
                    last, count = update, count + 1
                    if count == updates_max:
                        break
            return last

        return await process.run(follow())

    # -- the end -----------------------------------------------------------------------------------------------------

    async def check_end(self) -> None:
        """After the last fault: nothing is lost, repairs succeed and leave nothing to do, deletions are purged.

        Raises:
            Violation: something is not so.
        """
        rng = self._world.stream("end")
        for key in self._rows.keys:
            await self.read(self._machines[0], key)
        # A repair vouches for writes that are older than this.
        await asyncio.sleep(2 * PROPAGATION_DELAY_SECONDS)
        await self._repair_everything(rng.choice(self._machines))
        for _ in range(_PURGE_TRIES):
            differing = (await self._repair_everything(rng.choice(self._machines))).statistics.rows_differing
            if differing:
                raise Violation("replicas_differ", f"{differing} rows right after a repair of everything")
            await asyncio.sleep(_PURGE_SECONDS)
            deletions = [_running(machine)[0].store.tombstone_count for machine in self._machines]
            if not any(deletions):
                break
        else:
            raise Violation(
                "never_purged", f"after {_PURGE_TRIES} repairs of everything {deletions} deletions are left"
            )
        contents = [{row.key: row for row in _running(machine)[0].store.scan()} for machine in self._machines]
        for machine, content in zip(self._machines, contents, strict=True):
            if content != contents[0]:
                raise Violation("replicas_differ", f"{machine.endpoint} and {self._machines[0].endpoint}")
            for key in self._rows.keys:
                self._rows.check_read(key, content.get(key), self._rows.expected(key), f"end at {machine.endpoint}")
        self._world.tell(f"end: {sorted((key, row.version) for key, row in contents[0].items())}")

    async def _repair_everything(self, machine: StoreMachine) -> RepairUpdate:
        outcome = "never began"
        for _ in range(_REPAIR_TRIES):
            try:
                last = await self._follow(machine, RepairOptions())
            except AntiEntropyError as error:
                outcome = f"{type(error).__name__}: {error}"
            else:
                if last is not None and last.state is RepairState.COMPLETED:
                    return last
                outcome = "nothing" if last is None else f"{last.state.value}: {last.message}"
            await asyncio.sleep(_REPAIR_PAUSE_SECONDS)
        raise Violation("never_repaired", f"{machine.endpoint}, after the last fault: {outcome}")
