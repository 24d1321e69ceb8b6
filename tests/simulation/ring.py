"""The simulation of a repair service under a placement: stores on a ring that changes while they repair.

Each node reads its own view of the ring, which may be old. A seed chooses one to three copies and some of the faults.
Disks are durable. The application writes to some of the owners and moves no row, so only repairs do.

The oracle reads the stores directly. These are its invariants:

====================  ==============================================================================================
``lost_row``          After each ``drop``, some store still has each of its rows, or a newer version.
``early_drop``        ``drop`` gets only rows that its node did not own, and that all owners had during that repair.
``unowned_merge``     ``merge`` gets only written rows that its node owned, in its own view, during that repair.
``forbidden_change``  A preview changes no store, and a pull only merges into that of its coordinator.
``false_completion``  If a repair with all peers completes, the participants agreed on the owners of each partition
                      that it had to cover, the coordinator still named them after the last ``scan`` or ``merge``
                      had started, and those owners got the rows that the participants had at its start.
``no_convergence``    After the faults, a few rounds of repairs leave the newest version of each row, tombstones
                      included, on exactly its owners.
====================  ==============================================================================================
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Final

from antientropy import (
    ApplicationStore,
    RepairError,
    RepairMode,
    RepairOptions,
    RepairService,
    RepairState,
    RepairUpdate,
    StoreError,
    TokenRange,
)
from gossiper import AsyncGossiper, DeliveryError
from gossiper.testing import MemoryCluster
from peerkit.rpc.fake_network import Fault, FaultKind
from tests.simulation.violation import Violation

Row = tuple[str, int, str | None]
Ring = tuple[str, ...]

_PARTITIONS: Final = {key: ApplicationStore.partition_of(key) for key in (f"key {number}" for number in range(24))}
#: These limit the CPU time of a seed.
_NODES_MAX: Final = 7
_CONCURRENT_REPAIRS_MAX: Final = 3
_ROUNDS_MAX: Final = 3
#: The time in which gossip recovers, and in which the turns of crashed coordinators expire.
_SETTLE_SECONDS: Final = 20.0


def _get_time() -> float:
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class Node:
    """A machine with its disk. It has a member and a service while its process runs."""

    endpoint: str
    views: list[tuple[float, Ring]]
    """Each view of the ring that this node has had, with the time at which it began."""
    rows: dict[str, Row] = field(default_factory=dict)
    drops: list[tuple[float, Row, Repair]] = field(default_factory=list)
    delay_seconds: dict[str, float] = field(default_factory=dict)
    """The duration of ``scan``, ``merge`` and ``drop``."""
    failing_function: str = ""
    process: tuple[AsyncGossiper, RepairService] | None = None
    crash_count: int = 0
    scanned_at: float = 0.0

    def has(self, row: Row) -> bool:
        return row[0] in self.rows and self.rows[row[0]][1] >= row[1]

    def has_had(self, row: Row, since: float) -> bool:
        return self.has(row) or any(at >= since and old[0] == row[0] and old[1] >= row[1] for at, old, _ in self.drops)

    def list_views(self, since: float) -> list[Ring]:
        ends = [at for at, _ in self.views[1:]] + [math.inf]
        return [ring for (_, ring), end in zip(self.views, ends, strict=True) if end >= since]


@dataclass(eq=False)
class Repair:
    """One call of ``repair``."""

    coordinator: Node
    options: RepairOptions
    started_at: float
    rows: dict[Node, list[Row]]
    """The rows of every store at the start."""
    id: str = ""
    worked_at: float = 0.0
    """The time of the last call of ``scan`` or ``merge`` that can only have come from this repair."""
    ended_at: float = math.inf

    def may_merge_into(self, node: Node) -> bool:
        mode = self.options.mode
        return mode is RepairMode.REPAIR or (mode is RepairMode.PULL and node is self.coordinator)

    def list_due_rows(self, node: Node, partition: int) -> list[Row]:
        """Return the rows that a node had at the start, except for those that another repair has dropped since."""
        gone = {row[0] for at, row, repair in node.drops if at >= self.started_at and repair is not self}
        return [row for row in self.rows.get(node, ()) if _PARTITIONS[row[0]] == partition and row[0] not in gone]


#: The repair that has caused a call. Only the tasks of its coordinator inherit it.
_cause: Final = ContextVar[Repair]("cause")


class RingSimulation:
    """One seed. ``counts`` has the number of actions of each kind, and ``trace`` lists them."""

    def __init__(self, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self.machines: dict[str, Node] = {}
        self._random = Random(f"{seed}/ring")
        self._cluster = MemoryCluster(seed=seed, data_dir=None)
        self._copy_count = 1 + seed % 3
        self._rings: list[Ring] = [()]
        self._lag_seconds = self._random.choice([0, 0, 2, 15])
        """The longest time for which a node keeps an old view."""
        self._ambush_share = self._random.choice([0, 1.0, 1.0])
        """The probability of :meth:`_ambush` in the next call of ``drop``."""
        self._omission_share = self._random.choice([0, 0.3])
        """The share of the calls of ``merge`` that silently skip a row."""
        self._flip_share = self._random.choice([0, 0.08])
        """The share of the calls of all three functions at whose start the ring flips back."""
        self._written: set[Row] = set()
        self._versions = itertools.count(1)
        self._repairs: dict[Repair, asyncio.Task[None]] = {}
        self._history: list[Repair] = []
        self._tasks = asyncio.TaskGroup()

    @property
    def message_count(self) -> int:
        """The number of messages that have crossed the network."""
        return sum(self._cluster.network.messages.values())

    async def run(self, seconds: float) -> None:
        """Inject faults for ``seconds``, and then require convergence."""
        random = self._random
        latency_seconds = random.choice([0.001, 0.02, 0.1])
        self._cluster.network.faults = lambda _: Fault(FaultKind.DELAY, latency_seconds * random.random() ** 3)
        faults = [self._restart, self._cut, self._cancel, self._slow, self._break]
        actions = [self._join, self._leave, self._flip_back, *random.sample(faults, random.randint(1, 4))]
        try:
            async with self._cluster, self._tasks:
                await self._add_nodes(random.randint(3, 4))
                await self._cluster.converged()
                for key in _PARTITIONS:
                    self._write(key)
                end = _get_time() + seconds
                self._tasks.create_task(self._keep_writing(end))
                async with asyncio.TaskGroup() as running:
                    while _get_time() < end:
                        running.create_task(random.choice(actions)())
                        for _ in range(2):
                            await asyncio.sleep(random.choice([0.1, 2, 6]) * random.random())
                            self._start_repair(self._choose())
                        await asyncio.sleep(random.choice([0.02, 1]) * random.random())
                await self._converge()
        except* Violation as group:
            await asyncio.sleep(_SETTLE_SECONDS)  # A member whose start or stop was interrupted must close its files.
            raise group.exceptions[0] from None

    def _record(self, action: str, detail: object = "") -> None:
        self.counts[action] += 1
        self.trace.append(f"{_get_time():.3f} {action} {detail}")

    def _choose(self) -> Node:
        return self._random.choice(list(self.machines.values()))

    def _list_owners(self, ring: Ring, partition: int) -> list[str]:
        first = partition * len(ring) // 256
        return list((ring + ring)[first : first + self._copy_count])

    # --- the oracle ---

    def _report(self, invariant: str, detail: str) -> None:
        """Fail the run from a task of its own, because the service catches the exceptions of the functions."""

        async def fail() -> None:
            raise Violation(invariant, detail)

        self._record("violation", detail)
        if self.counts["violation"] == 1:
            self._tasks.create_task(fail())

    def _list_owner_sets(self, node: Node, partition: int, since: float) -> list[set[str]]:
        return [set(self._list_owners(ring, partition)) for ring in node.list_views(since)]

    def _find_causes(self, node: Node) -> list[Repair]:
        """Return the repairs from which the current call of ``scan`` or ``merge`` may have come."""
        known = _cause.get(None)
        causes = [known] if known else [repair for repair in self._history if repair.ended_at >= node.scanned_at]
        if len(causes) == 1:
            causes[0].worked_at = _get_time()
        return causes

    def _have_had(self, endpoints: set[str], rows: list[Row], since: float) -> bool:
        return all(self.machines[endpoint].has_had(row, since) for endpoint in endpoints for row in rows)

    def _check_completed(self, repair: Repair, result: RepairUpdate) -> None:
        node, options, since = repair.coordinator, repair.options, repair.started_at
        if options.is_restricted or options.peers or options.primary_only:
            return

        def is_repaired(partition: int, owners: set[str]) -> bool:
            participants = [self.machines[endpoint] for endpoint in owners.union(result.compared_endpoints)]
            rows = [row for other in participants for row in repair.list_due_rows(other, partition)]
            is_agreed = all(owners in self._list_owner_sets(other, partition, since) for other in participants)
            return is_agreed and self._have_had(owners, rows, since)

        for partition in sorted(set(_PARTITIONS.values())):
            candidates = self._list_owner_sets(node, partition, max(since, repair.worked_at))
            if options.token_ranges:
                is_covered = all(map(options.token_ranges[0].contains, (partition << 56, (partition + 1 << 56) - 1)))
            else:
                is_owned = all(node.endpoint in owners for owners in candidates)
                is_covered = is_owned or bool(repair.list_due_rows(node, partition))
            if is_covered and not any(is_repaired(partition, owners) for owners in candidates):
                self._report("false_completion", f"{node.endpoint} has not repaired partition {partition}")
                return

    def _list_problems(self) -> list[str]:
        problems = []
        for key, row in {row[0]: row for row in sorted(self._written)}.items():
            expected = dict.fromkeys(self._list_owners(self._rings[-1], _PARTITIONS[key]), row)
            actual = {endpoint: node.rows[key] for endpoint, node in self.machines.items() if key in node.rows}
            if actual != expected:
                problems.append(f"expected {expected}, found {actual}")
        return problems

    async def _converge(self) -> None:
        self._record("heal")
        self._lag_seconds = self._ambush_share = self._omission_share = self._flip_share = 0
        for node in self.machines.values():
            node.delay_seconds.clear()
        self._publish(self._rings[-1])
        await asyncio.sleep(_SETTLE_SECONDS)
        while self._repairs:
            await asyncio.wait(self._repairs.values())
        nodes = [node for node in self.machines.values() if node.rows or node.endpoint in self._rings[-1]]
        for node in nodes:
            await self._start(node)
        await self._cluster.converged()
        for node in nodes * _ROUNDS_MAX:
            if self._list_problems():
                await self._spawn_repair(node, RepairOptions())
        if problems := self._list_problems():
            raise Violation("no_convergence", "; ".join(problems[:3]))

    # --- the application ---

    async def _wait_in(self, function: str, node: Node, crash_count: int) -> None:
        if self._random.random() < self._flip_share:
            await self._flip_back()
        await asyncio.sleep(node.delay_seconds.get(function, 0.01))
        if node.failing_function == function or node.crash_count != crash_count:  # A crashed process changes nothing.
            raise ConnectionError

    async def _scan(self, node: Node, crash_count: int) -> AsyncIterator[Row]:
        self._find_causes(node)
        node.scanned_at, rows = _get_time(), list(node.rows.values())
        await self._wait_in("scan", node, crash_count)
        for row in rows:
            yield row

    async def _merge(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        starts = [repair.started_at for repair in self._find_causes(node) if repair.may_merge_into(node)]
        if not starts:
            self._report("forbidden_change", f"no repair may merge {rows} into {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, _PARTITIONS[row[0]], min(starts, default=0))
            if row not in self._written or not any(node.endpoint in owners for owners in owner_sets):
                self._report("unowned_merge", f"{node.endpoint} got {row}")
        await self._wait_in("merge", node, crash_count)
        if self._random.random() < self._omission_share:
            self._record("omission", f"{node.endpoint} {rows[0]}")
            rows = rows[1:]
        self.counts["merged row"] += len(rows)
        node.rows |= {row[0]: row for row in rows if not node.has(row)}

    async def _drop(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        repair = _cause.get()
        since = repair.started_at
        if repair.options.mode is not RepairMode.REPAIR:
            self._report("forbidden_change", f"a {repair.options.mode.name} drops {rows} from {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, _PARTITIONS[row[0]], since)
            if not any(node.endpoint not in owners and self._have_had(owners, [row], since) for owners in owner_sets):
                self._report("early_drop", f"{node.endpoint} may drop {row}")
        if self._random.random() < self._ambush_share:
            await self._ambush(repair, _PARTITIONS[rows[0][0]])
        await self._wait_in("drop", node, crash_count)
        for row in rows:
            if node.rows.get(row[0]) == row:
                self.counts["dropped row"] += 1
                node.drops.append((_get_time(), node.rows.pop(row[0]), repair))
                if not any(other.has(row) for other in self.machines.values()):
                    self._report("lost_row", f"{node.endpoint} has dropped the last copy of {row}")

    def _write(self, key: str) -> None:
        """Write or delete a key on some of the owners that a random node names."""
        random, view = self._random, self._choose().views[-1][1]
        row = (key, next(self._versions), random.choice([None, "a", "b"]))
        owners = [self.machines[endpoint] for endpoint in self._list_owners(view, _PARTITIONS[key])]
        for node in random.sample(owners, random.randint(1, len(owners))):
            if node.process is not None:
                node.rows[key] = row
                self._written.add(row)
        self.counts["write"] += 1

    async def _keep_writing(self, end: float) -> None:
        while _get_time() < end:
            self._write(self._random.choice(list(_PARTITIONS)))
            await asyncio.sleep(self._random.expovariate(1))

    async def _start(self, node: Node) -> None:
        def attach(member: AsyncGossiper) -> None:
            scan, merge, drop = self._scan, self._merge, self._drop
            run = node, node.crash_count
            store = ApplicationStore(partial(scan, *run), partial(merge, *run), drop=partial(drop, *run))
            services.append(RepairService({"kv": store}, placement=list_owners, gossiper=member))

        def list_owners(partition: int) -> list[str]:
            return self._list_owners(node.views[-1][1], partition)

        if node.process is None:
            self._record("start", node.endpoint)
            services: list[RepairService] = []
            member = await self._cluster.start_node(node.endpoint, setup=attach, wait=False, seeds=tuple(self.machines))
            node.process = member, services[0]

    # --- repairs ---

    def _start_repair(self, node: Node) -> None:
        random = self._random
        first, last = sorted(random.getrandbits(64) for _ in range(2))
        restricted = [
            *(RepairOptions(primary_only=True), RepairOptions(token_ranges=(TokenRange(first, last),))),
            *(RepairOptions(mode=RepairMode.PREVIEW), RepairOptions(mode=RepairMode.PULL)),
            *(RepairOptions(peers=(self._choose().endpoint,)), RepairOptions(force=True)),
        ]
        if len(self._repairs) < _CONCURRENT_REPAIRS_MAX:
            self._spawn_repair(node, random.choice(restricted) if random.random() < 0.4 else RepairOptions())

    def _spawn_repair(self, node: Node, options: RepairOptions) -> asyncio.Task[None]:
        rows = {other: list(other.rows.values()) for other in self.machines.values()}
        # The strategies alternate, so that no random choice depends on them.
        options = replace(options, strategy="tree" if len(self._history) % 2 else "sketch")
        repair = Repair(node, options, _get_time(), rows)

        def finish(_: object) -> None:
            repair.ended_at = _get_time()
            del self._repairs[repair]

        self._history.append(repair)
        task = self._repairs[repair] = self._tasks.create_task(self._follow(repair))
        task.add_done_callback(finish)
        return task

    async def _follow(self, repair: Repair) -> None:
        node = repair.coordinator
        if node.process is None:
            return
        _cause.set(repair)
        self._record("repair", f"{node.endpoint} {repair.options if repair.options != RepairOptions() else ''}")
        try:
            async with aclosing(node.process[1].repair("kv", repair.options)) as updates:
                async for update in updates:
                    repair.id = update.repair_id
        except (RepairError, StoreError) as error:
            self._record("repair error", f"{node.endpoint} {error}")
            return
        self._record(f"repair {update.state.value}", f"{node.endpoint} {update.message}")
        if update.state is RepairState.COMPLETED:
            self._check_completed(repair, update)

    # --- the ring ---

    def _publish(self, ring: Ring) -> None:
        def adopt(node: Node) -> None:
            node.views.append((_get_time(), self._rings[-1]))

        self._record("ring", ring)
        self._rings.append(ring)
        for node in self.machines.values():
            if self._lag_seconds and self._random.random() < 0.5:
                asyncio.get_running_loop().call_later(self._lag_seconds * self._random.random(), adopt, node)
            else:
                adopt(node)

    async def _add_nodes(self, count: int) -> None:
        """Put nodes next to each other on the ring, so that three of them take over some partitions."""
        endpoints = tuple(f"127.0.0.{len(self.machines) + number + 1}:7000" for number in range(count))
        position = self._random.randint(0, len(self._rings[-1]))
        ring = self._rings[-1][:position] + endpoints + self._rings[-1][position:]
        self.machines |= {endpoint: Node(endpoint, [(_get_time(), ring)]) for endpoint in endpoints}
        self._publish(ring)
        for endpoint in endpoints:
            await self._start(self.machines[endpoint])

    async def _join(self) -> None:
        if count := min(self._random.choice([1, 3]), _NODES_MAX - len(self.machines)):
            await self._add_nodes(count)
            await asyncio.sleep(3)
            self._start_repair(list(self.machines.values())[-1])

    async def _leave(self) -> None:
        node = self._choose()
        if len(ring := tuple(other for other in self._rings[-1] if other != node.endpoint)) >= self._copy_count:
            self._publish(ring)
            await asyncio.wait([self._spawn_repair(node, RepairOptions())])
            if not node.rows and node.endpoint not in self._rings[-1]:
                await self._end(node, "stop")

    async def _flip_back(self) -> None:
        self._publish(self._rings[-2] or self._rings[-1])

    # --- faults ---

    async def _end(self, node: Node, ending: str) -> bool:
        if node.process is None:
            return False
        self._record(ending, node.endpoint)
        member, node.process = node.process[0], None
        node.crash_count += ending == "crash"
        with suppress(DeliveryError):
            await (self._cluster.stop if ending == "stop" else self._cluster.kill)(member)
        return True

    async def _restart(self) -> None:
        node = self._choose()
        if await self._end(node, self._random.choice(["stop", "crash"])):
            await asyncio.sleep(self._random.choice([0, 1, 10]))
            await self._start(node)

    async def _cut(self) -> None:
        one, *others = self._random.sample(list(self.machines), self._random.choice([2, len(self.machines)]))
        self._record("cut", f"{one} from {others}")
        self._cluster.partition(one, others)
        await asyncio.sleep(self._random.choice([1, 5, 20]))
        self._record("reconnect")
        self._cluster.heal()

    async def _cancel(self) -> None:
        if self._repairs:
            await self._interrupt(self._random.choice(list(self._repairs)))

    async def _interrupt(self, repair: Repair) -> None:
        self._record("cancel", repair.coordinator.endpoint)
        if repair.id and (process := repair.coordinator.process) and self._random.random() < 0.5:
            with suppress(RepairError):
                await process[1].cancel(repair.id)
        elif task := self._repairs.get(repair):
            task.cancel()  # This closes the generator.

    async def _ambush(self, repair: Repair, partition: int) -> None:
        """Delay a ``drop`` while its node owns the rows again, and while their other holders try to drop theirs."""
        node, self._ambush_share = repair.coordinator, self._ambush_share / 2
        if rings := [ring for ring in self._rings if node.endpoint in self._list_owners(ring, partition)]:
            self._record("ambush", node.endpoint)
            holders = self._list_owners(node.views[-1][1], partition)
            self._publish(rings[-1])
            if self._random.random() < 0.7:
                self._tasks.create_task(self._interrupt(repair))
            for endpoint in holders:
                self._spawn_repair(self.machines[endpoint], RepairOptions())
            await asyncio.sleep(self._random.choice([3, 3, 20, 20, 130]))

    async def _slow(self) -> None:
        node, function = self._choose(), self._random.choice(["scan", "merge", "drop"])
        node.delay_seconds[function] = self._random.choice([0.5, 4, 20])
        self._record("slow store", f"{node.endpoint} {node.delay_seconds}")

    async def _break(self) -> None:
        node = self._choose()
        node.failing_function = self._random.choice(["scan", "merge", "drop"])
        self._record("outage", f"{node.endpoint} {node.failing_function}")
        await asyncio.sleep(self._random.choice([3, 15]))
        node.failing_function = ""
