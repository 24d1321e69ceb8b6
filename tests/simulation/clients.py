"""The client and operator workload of a store simulation, and the final check of all rows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from random import Random
from typing import Final

from antientropy.core.modes import RepairMode
from antientropy.core.rows import Row
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import AntiEntropyError
from antientropy.repair.models import RepairOptions, RepairState, RepairUpdate
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Consistency
from gossiper_tools.kvstore.errors import KvStoreError, StoppingError
from gossiper_tools.kvstore.node import KvStoreNode
from tests.simulation.process import KilledError, Process
from tests.simulation.rows import Rows
from tests.simulation.store import PROPAGATION_DELAY_SECONDS, StoreMachine
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: The final repair is retried, because it may collide with a scheduled repair or find a replica still starting.
_REPAIR_ATTEMPTS_MAX: Final = 20
_REPAIR_PAUSE_SECONDS: Final = 5.0
#: The number of full-range repairs after which no tombstone may remain. The first records what all replicas hold, and
#: the other nodes learn from later ones what they may purge.
_PURGE_ATTEMPTS_MAX: Final = 8
#: The time allowed after each of those repairs for the nodes to purge their tombstones.
_PURGE_WAIT_SECONDS: Final = 5.0
#: The rate of deletions that reach one replica only, in the seeds that have them.
_FAILED_DELETIONS_PER_SECOND: Final = 0.5
#: The time after the fault phase within which every node must have fetched its missing rows.
_BOOTSTRAP_SECONDS_MAX: Final = 180


Action = Callable[[StoreMachine, Random], Coroutine[None, None, None]]


def _get_running_node(machine: StoreMachine) -> tuple[KvStoreNode, Process]:
    """Return the node that runs on ``machine``, and its process.

    Raises:
        StoppingError: If no node is running there.
    """
    if machine.running is None or machine.process is None:
        raise StoppingError(f"no node is running at {machine.endpoint}")
    return machine.running, machine.process


class Clients:
    """The simulated clients of one run."""

    def __init__(self, world: World, rows: Rows) -> None:
        self._world = world
        self._rows = rows

    @property
    def _machines(self) -> list[StoreMachine]:
        machines = [machine for machine in self._world.machines if machine not in self._world.retired]
        return [machine for machine in machines if isinstance(machine, StoreMachine)]

    async def run(self, seconds: float) -> None:
        """Issue reads, writes and repairs at random times for the given number of ``seconds``."""
        swarm = self._world.swarm
        # Their scans repair all rows, which would hide other bugs if every seed had them.
        deletion_rate = self._world.create_rng("failed deletions").choice([0.0, _FAILED_DELETIONS_PER_SECOND])
        async with asyncio.TaskGroup() as group:
            group.create_task(
                self._run_at_rate(self._run_operations, swarm.operations_per_second, seconds), name="clients"
            )
            group.create_task(self._run_at_rate(self._repair, swarm.repairs_per_second, seconds), name="repairs")
            group.create_task(self._run_at_rate(self._delete_on_one_replica, deletion_rate, seconds), name="deletions")

    async def _run_at_rate(self, action: Action, rate: float, seconds: float) -> None:
        rng = self._world.create_rng(action.__name__)  # renaming an action changes the run that every seed produces
        deadline = asyncio.get_running_loop().time() + seconds
        async with asyncio.TaskGroup() as group:
            while rate:
                await asyncio.sleep(rng.expovariate(rate))
                if asyncio.get_running_loop().time() >= deadline:
                    return
                group.create_task(action(rng.choice(self._machines), Random(rng.random())), name=action.__name__)

    # -- reads and writes --------------------------------------------------------------------------------------------

    async def _run_operations(self, machine: StoreMachine, rng: Random) -> None:
        """Send a few sequential requests for one key: the first to ``machine``, and the rest to random nodes."""
        key = b"key%d" % rng.randrange(self._world.swarm.keys)
        await self._request(machine, key, rng)
        while rng.random() < 0.7:
            await self._request(rng.choice(self._machines), key, rng)

    async def put_on_bare_majority(self, machine: StoreMachine, rng: Random) -> tuple[bytes, list[StoreMachine]]:
        """Put a new key on ``machine`` and on as few others as possible. Return it, and the machines that lack it."""
        key = b"uneven%d" % rng.getrandbits(32)
        others = [other for other in self._machines if other is not machine]
        lagging = rng.sample(others, len(others) // 2)
        machine.withheld_keys[key] = {other.endpoint for other in lagging}
        await self._request(machine, key, rng, "put")
        del machine.withheld_keys[key]
        return key, lagging

    async def read_through(self, machines: list[StoreMachine], key: bytes, rng: Random) -> None:
        """Read ``key`` through each of ``machines`` in turn, alone or as a part of a scan."""
        for machine in machines:
            await self._request(machine, key, rng, rng.choice(["read", "read", "scan"]))

    async def _delete_on_one_replica(self, machine: StoreMachine, rng: Random) -> None:
        """Let the deletion of a key that some replicas lack fail, and read it, starting with those replicas."""
        key, lagging = await self.put_on_bare_majority(machine, rng)
        machine.withheld_keys[key] = {other.endpoint for other in self._machines}
        await self._request(machine, key, rng, "delete")
        del machine.withheld_keys[key]
        await self.read_through([*lagging, *rng.sample(self._machines, len(self._machines))], key, rng)

    async def _request(self, machine: StoreMachine, key: bytes, rng: Random, kind: str = "") -> None:
        swarm = self._world.swarm
        (kind,) = [kind] if kind else rng.choices(["read", "batch", "write"], [30, 5, 65])
        try:
            if kind == "read":
                await self.read(machine, key)
            elif kind == "scan":
                await self._scan(machine)
            elif kind == "batch":
                keys = [key, *(b"key%d" % rng.randrange(swarm.keys) for _ in range(2))]
                await self._write(machine, keys, rng, swarm.delete_fraction)
            else:
                delete_fraction = {"put": 0.0, "delete": 1.0}.get(kind, swarm.delete_fraction)
                kind = await self._write(machine, [key], rng, delete_fraction)
        except (KvStoreError, KilledError) as error:
            self._world.counts["client failed"] += 1
            self._world.log(f"{key!r} at {machine.endpoint}: {type(error).__name__}")
        else:
            self._world.counts[kind] += 1

    async def read(self, machine: StoreMachine, key: bytes) -> None:
        """Read ``key`` at quorum and check the result."""
        node, process = _get_running_node(machine)
        expected = self._rows.get_expected_ranks(key)
        row = await process.run(node.coordinator.read(key, Consistency.QUORUM))
        self._rows.check_read(key, row, expected, f"read at {machine.endpoint}")
        self._rows.record_read(key, row, expected)

    async def _scan(self, machine: StoreMachine) -> None:
        """Scan all rows at quorum, and check the result like a read of every key."""
        node, process = _get_running_node(machine)
        expected_ranks = {key: self._rows.get_expected_ranks(key) for key in self._rows.keys}

        async def scan() -> dict[bytes, Row]:
            return {row.key: row async for rows in node.coordinator.scan() for row in rows}

        rows = await process.run(scan())
        for key, expected in expected_ranks.items():
            self._rows.check_read(key, rows.get(key), expected, f"scan at {machine.endpoint}")
            self._rows.record_read(key, rows.get(key), expected)

    async def _write(self, machine: StoreMachine, keys: list[bytes], rng: Random, delete_fraction: float) -> str:
        node, process = _get_running_node(machine)
        mutations = [self._rows.generate_mutation(key, rng, delete_fraction) for key in keys]
        expected = {key: self._rows.get_expected_ranks(key) for key in keys}
        first_version = await process.run(node.coordinator.write(mutations))
        for version, mutation in enumerate(mutations, first_version):
            self._rows.record_acknowledged(mutation, version, expected[mutation.key])
            kind = "delete" if mutation.deleted else "put"
            self._world.log(f"{kind} {mutation.key!r} at {machine.endpoint}: version {version}")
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
        )
        # One repair in four is cancelled partway through, as if by Ctrl-C.
        updates_max = rng.randint(1, 12) if rng.random() < 0.25 else None
        try:
            last_update = await self._run_repair(machine, options, updates_max)
        except (AntiEntropyError, KvStoreError, KilledError) as error:
            outcome = type(error).__name__
        else:
            outcome = "no updates" if last_update is None else last_update.state.value
        self._world.counts[f"repair: {outcome}"] += 1
        self._world.log(f"repair at {machine.endpoint}: {outcome}")

    async def _run_repair(
        self, machine: StoreMachine, options: RepairOptions, updates_max: int | None = None
    ) -> RepairUpdate | None:
        node, process = _get_running_node(machine)

        async def consume_updates() -> RepairUpdate | None:
            last_update: RepairUpdate | None = None
            async with aclosing(node.repair.repair(KEYSPACE, options)) as updates:
                count = 0
                async for update in updates:
                    last_update, count = update, count + 1
                    if count == updates_max:
                        break
            return last_update

        return await process.run(consume_updates())

    # -- final checks ------------------------------------------------------------------------------------------------

    async def check_final_state(self) -> None:
        """Check the store after the fault phase.

        No write may be lost, repair must make the replicas equal, and tombstones must be purged.

        Raises:
            Violation: If any of these checks fails.
        """
        rng = self._world.create_rng("end")
        await self._wait_for_bootstraps()
        for key in self._rows.keys:
            await self.read(self._machines[0], key)
        # A repair only covers writes that are older than the propagation delay.
        await asyncio.sleep(2 * PROPAGATION_DELAY_SECONDS)
        await self._repair_all_ranges(rng.choice(self._machines))
        for _ in range(_PURGE_ATTEMPTS_MAX):
            differing_count = (await self._repair_all_ranges(rng.choice(self._machines))).statistics.rows_differing
            if differing_count:
                raise Violation("replicas_differ", f"{differing_count} rows differ right after a repair of all ranges")
            await asyncio.sleep(_PURGE_WAIT_SECONDS)
            tombstone_counts = [_get_running_node(machine)[0].store.tombstone_count for machine in self._machines]
            if not any(tombstone_counts):
                break
        else:
            raise Violation(
                "tombstones_not_purged",
                f"tombstones remain after {_PURGE_ATTEMPTS_MAX} repairs of all ranges (per node: {tombstone_counts})",
            )
        contents = [{row.key: row for row in _get_running_node(machine)[0].store.scan()} for machine in self._machines]
        for machine, content in zip(self._machines, contents, strict=True):
            if content != contents[0]:
                raise Violation(
                    "replicas_differ", f"{machine.endpoint} and {self._machines[0].endpoint} hold different rows"
                )
            for key in self._rows.keys:
                self._rows.check_read(
                    key, content.get(key), self._rows.get_expected_ranks(key), f"final state of {machine.endpoint}"
                )
        self._world.log(f"end: {sorted((key, row.version) for key, row in contents[0].items())}")

    async def _wait_for_bootstraps(self) -> None:
        for _ in range(_BOOTSTRAP_SECONDS_MAX):
            waiting = [machine.endpoint for machine in self._machines if not machine.has_all_rows]
            if not waiting:
                return
            await asyncio.sleep(1.0)
        raise Violation("bootstrap_stuck", f"{', '.join(waiting)} still rejects reads although all nodes are alive")

    async def _repair_all_ranges(self, machine: StoreMachine) -> RepairUpdate:
        outcome = "not started"
        for _ in range(_REPAIR_ATTEMPTS_MAX):
            try:
                last_update = await self._run_repair(machine, RepairOptions())
            except AntiEntropyError as error:
                outcome = f"{type(error).__name__}: {error}"
            else:
                if last_update is not None and last_update.state is RepairState.COMPLETED:
                    return last_update
                outcome = "no updates" if last_update is None else f"{last_update.state.value}: {last_update.message}"
            await asyncio.sleep(_REPAIR_PAUSE_SECONDS)
        raise Violation(
            "repair_never_completed", f"repair on {machine.endpoint} keeps failing after the fault phase ({outcome})"
        )
