"""The simulation of a repair service under a placement: stores on a ring that changes while they repair.

Each node reads its own view of the ring, which may be old. A seed chooses one to three copies and some of the faults.
Disks are durable, except in :mod:`tests.simulation.ring_disks`. The application writes to some of the owners and moves
no row, so only repairs do. In some seeds, all or some nodes run a scheduler. In some, nodes crash or stop at a chosen
step of a repair.

The oracle reads the stores directly. These are its invariants:

====================  ==============================================================================================
``lost_row``          After each ``drop``, some store still has each of its rows, or a newer version.
``early_drop``        ``drop`` gets only rows that its node did not own, and that all owners had during that repair.
``unowned_merge``     ``merge`` gets only written rows that its node owned, in its own view, during that repair.
``forbidden_change``  A preview changes no store, and a pull only merges into that of its initiator.
``false_completion``  If a repair with all peers completes, this holds for every partition, or for those that it
                      names. The participants agreed on the owners, the initiator still named them when the drops
                      started, and those owners got the rows that the participants had at the start or for their
                      scan. Each running member that the initiator saw alive is a participant.
``stray_left``        After such a repair, no other participant still has one of those rows, unless it is
                      leaving and the result counts them.
``no_convergence``    After the faults, the first completed repair from a random node leaves the newest version of
                      each row, tombstones included, on exactly its owners. If there are schedulers, they start it.
``scan_rate``         After the faults, the schedulers scan each node in every period, and only as often as one
                      scheduler would.
====================  ==============================================================================================
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Final

from antientropy import (
    ApplicationStore,
    RepairError,
    RepairMode,
    RepairOptions,
    RepairScheduler,
    RepairService,
    RepairState,
    RepairUpdate,
    SchedulerSettings,
    TokenRange,
)
from antientropy.core.repair_schedule import DUE_FRACTION_MIN, RETRY_SECONDS
from antientropy.repair.models import SelectedRange
from antientropy.repair.running import finish_repair
from gossiper import AsyncGossiper, DeliveryError
from gossiper.testing import MemoryCluster
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind
from tests.simulation.ring_records import PARTITIONS, STEPS, Node, Repair, Ring, Row, identify_step
from tests.simulation.violation import Violation

#: These limit the CPU time of a seed.
_NODES_MAX: Final = 7
_CONCURRENT_REPAIRS_MAX: Final = 3
#: The number of repairs after the faults, of which only the last may have completed.
_ATTEMPTS_MAX: Final = 2
#: The period of the schedulers. It is short enough for several repairs during the faults.
_PERIOD_SECONDS: Final = 30.0
#: How long a strike waits for a repair to reach its step.
_STRIKE_WAIT_SECONDS: Final = 10.0
#: The time in which gossip recovers, and in which the turns of crashed coordinators expire.
_SETTLE_SECONDS: Final = 20.0


def _get_time() -> float:
    return asyncio.get_running_loop().time()


#: The repair that has caused a call. The tasks of its initiator inherit it, but those of other nodes may not.
_cause: Final = ContextVar[Repair]("cause")

Action = Callable[[], Coroutine[None, None, None]]
_Updates = AsyncGenerator[RepairUpdate, None]


class _ObservedService(RepairService):
    """Passes the updates of each repair through ``observe``, because a scheduler shows them to no caller."""

    observe: Callable[[RepairOptions, _Updates], _Updates]

    def synchronize(
        self,
        keyspace: str,
        ranges: Sequence[SelectedRange],
        options: RepairOptions | None = None,
        *,
        wait_seconds: float | None = None,
    ) -> _Updates:
        updates = super().synchronize(keyspace, ranges, options, wait_seconds=wait_seconds)
        return self.observe(options or RepairOptions(), updates)


@dataclass(frozen=True)
class _Strike:
    """A fault that waits for a step of any repair, and then ends one of its nodes."""

    step: str
    role: str
    victim: asyncio.Future[Node]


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
        self._rotates_in_check = seed % 8 == 5
        """Whether the ring may rotate when a repair starts its check, which only its initiator can still notice."""
        self._scheduler_share = (0, 0, 1.0, 0, 0, 0, 0.4, 0)[seed % 8]
        """The share of the nodes that run a scheduler."""
        self._has_strikes = self._random.random() < 0.5
        self._strike: _Strike | None = None
        self._latency_seconds = self._random.choice([0.001, 0.02, 0.1])
        self._call_count = 0
        """The number of calls of the three functions that are in progress."""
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
        self._cluster.network.faults = self._observe_message
        actions = self._choose_actions()
        try:
            async with self._cluster, self._tasks:
                await self._add_nodes(random.randint(3, 4))
                await self._cluster.converged()
                for key in PARTITIONS:
                    self._write(key)
                end = _get_time() + seconds
                self._tasks.create_task(self._keep_writing(end))
                async with asyncio.TaskGroup() as running:
                    if self._has_strikes:
                        running.create_task(self._keep_striking(end))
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

    def _choose_actions(self) -> list[Action]:
        faults = [self._restart, self._cut, self._cancel, self._slow, self._break]
        return [self._join, self._leave, self._flip_back, *self._random.sample(faults, self._random.randint(1, 4))]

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

    def _observe_message(self, message: Crossing) -> Fault:
        """Follow the steps of the repairs, and return the fate of a message."""
        if self.machines[message.origin].is_crashing:
            return Fault(FaultKind.DROP)
        if message.is_request and (repair := self._find_sender(message)) is not None:
            target, step = self.machines[message.destination], identify_step(message, repair.step)
            if step == "scan":
                repair.scans.setdefault(target, (_get_time(), list(target.rows.values())))
            elif step == "drop":
                if message.method == "Finish":
                    self._record_finisher(target, repair)
                if repair.step != "drop":
                    repair.worked_at = _get_time()
            elif message.method == "Repair":
                repair.delegates.append(target)
            if step:
                self._reach_step(repair, step, target)
        return Fault(FaultKind.DELAY, self._latency_seconds * self._random.random() ** 3)

    def _find_sender(self, request: Crossing) -> Repair | None:
        """Return the repair whose initiator, or whose coordinator of a part, has sent a request."""
        if (known := _cause.get(None)) is not None:
            return known
        for repair in self._list_running():
            if repair.step == "sessions" and repair.delegates[-1:] == [self.machines[request.origin]]:
                return repair
        return None

    def _record_finisher(self, node: Node, repair: Repair) -> None:
        if node.finisher is None or repair.scans[node][0] >= node.finisher.scans[node][0]:
            node.finisher = repair

    def _list_running(self) -> list[Repair]:
        return [repair for repair in self._history if repair.ended_at > _get_time()]

    def _find_causes(self, node: Node) -> list[Repair]:
        """Return the repairs from which the current call of ``scan`` or ``merge`` may have come."""
        known = _cause.get(None)
        recent = (repair for repair in self._history if node in repair.scans and repair.ended_at >= node.scanned_at)
        causes = [known] if known else list(recent)
        if len(causes) == 1 and causes[0].step != "drop":
            causes[0].worked_at = _get_time()
        return causes

    def _have_had(self, endpoints: set[str], rows: list[Row], since: float) -> bool:
        return all(self.machines[endpoint].has_had(row, since) for endpoint in endpoints for row in rows)

    def _check_completed(self, repair: Repair, result: RepairUpdate) -> None:
        node, options, since = repair.initiator, repair.options, repair.started_at
        if options.is_restricted or options.peers or options.primary_only:
            return

        participants = {*repair.members, *(self.machines[endpoint] for endpoint in result.compared_endpoints)}

        def is_repaired(partition: int, owners: set[str]) -> bool:
            nodes = participants.union(self.machines[endpoint] for endpoint in owners)
            rows = [row for other in nodes for row in repair.list_due_rows(other, partition)]
            is_agreed = all(owners in self._list_owner_sets(other, partition, since) for other in nodes)
            return is_agreed and self._have_had(owners, rows, since)

        self.counts["checked completion"] += 1
        for partition in filter(repair.covers, sorted(set(PARTITIONS.values()))):
            candidates = self._list_owner_sets(node, partition, max(since, repair.worked_at))
            if not (repaired := [owners for owners in candidates if is_repaired(partition, owners)]):
                self._report("false_completion", f"{node.endpoint} has not repaired partition {partition}")
                return
            holders = {other.endpoint for other in participants if repair.list_kept_rows(other, partition)}
            holders -= {endpoint for endpoint in result.stray_rows if self.machines[endpoint].leaves_until >= since}
            if not any(holders <= owners for owners in repaired):
                strays = sorted(holders - repaired[-1])
                self._report("stray_left", f"{node.endpoint} has left rows of partition {partition} on {strays}")
                return

    def _list_expected_rows(self) -> dict[str, Row]:
        return {row[0]: row for row in sorted(self._written)}

    def _list_problems(self) -> list[str]:
        problems = []
        for key, row in self._list_expected_rows().items():
            expected = dict.fromkeys(self._list_owners(self._rings[-1], PARTITIONS[key]), row)
            actual = {endpoint: node.rows[key] for endpoint, node in self.machines.items() if key in node.rows}
            if actual != expected:
                problems.append(f"expected {expected}, found {actual}")
        return problems

    async def _converge(self) -> None:
        self._record("heal")
        self._lag_seconds = self._ambush_share = self._omission_share = self._flip_share = 0
        for node in self.machines.values():
            node.delay_seconds.clear()
        self._rotates_in_check = False
        self._publish(self._rings[-1])
        await asyncio.sleep(_SETTLE_SECONDS)
        await self._wait_until_idle()
        for node in self.machines.values():
            if node.rows or node.has_scheduler or node.endpoint in self._rings[-1]:
                await self._start(node)
        await self._cluster.converged()
        await (self._await_schedulers() if self._scheduler_share else self._repair_once())

    async def _wait_until_idle(self) -> None:
        """Wait for all repairs and calls. The limit on the virtual time of a seed is the deadline."""
        while self._call_count or self._list_running():
            await asyncio.sleep(1)

    def _check_converged(self) -> None:
        if problems := self._list_problems():
            raise Violation("no_convergence", "; ".join(problems[:3]))

    async def _repair_once(self) -> None:
        for _ in range(_ATTEMPTS_MAX):
            nodes = [node for node in self.machines.values() if node.process is not None]
            await self._spawn_repair(self._random.choice(nodes), RepairOptions())
            if self._history[-1].is_completed:
                self._check_converged()
                return
            self._record("retry after the faults")
        raise Violation("no_convergence", f"none of {_ATTEMPTS_MAX} repairs has completed")

    async def _await_schedulers(self) -> None:
        """Require that the schedulers alone converge the ring, and then count their scans for two periods."""
        failures = Counter(old.initiator for old in self._history if old.is_scheduled and not old.is_completed)
        backoff_seconds = RETRY_SECONDS * 2 ** (max(failures.values()) - 1) if failures else 0
        await self._wait_until_idle()
        first, started_at = len(self._history), _get_time()
        scan_counts = {node: node.scan_count for node in self.machines.values() if node.process is not None}
        while not any(repair.is_completed for repair in self._history[first:]):
            if _get_time() > started_at + backoff_seconds + 2 * _PERIOD_SECONDS:
                raise Violation("no_convergence", "no scheduled repair has completed")
            await asyncio.sleep(1)
        self._check_converged()
        self._record("scheduled convergence")
        converged_counts = {node: node.scan_count for node in scan_counts}
        await asyncio.sleep(2 * _PERIOD_SECONDS)
        for node, count in converged_counts.items():
            # A repair scans a node twice only if it has merged rows.
            converging_count, later_count = count - scan_counts[node], node.scan_count - count
            if converging_count > 2 * _ATTEMPTS_MAX or not 2 <= later_count <= 2 / DUE_FRACTION_MIN + 1:
                detail = f"{converging_count} times to converge, and {later_count} times in the next two periods"
                raise Violation("scan_rate", f"{node.endpoint} has scanned {detail}")
        self._check_converged()

    # --- the application ---

    async def _stay_in_call(self, seconds: float) -> None:
        self._call_count += 1
        try:
            await asyncio.sleep(seconds)
        finally:
            self._call_count -= 1

    async def _wait_in(self, function: str, node: Node, crash_count: int) -> None:
        if self._random.random() < self._flip_share:
            await self._flip_back()
        await self._stay_in_call(node.delay_seconds.get(function, 0.01))
        if node.failing_function == function or node.crash_count != crash_count:  # A crashed process changes nothing.
            raise ConnectionError

    async def _scan(self, node: Node, crash_count: int) -> AsyncIterator[Row]:
        self._find_causes(node)
        node.scanned_at, rows = _get_time(), list(node.rows.values())
        node.scan_count += 1
        if (repair := _cause.get(None)) is not None:  # The initiator sends no request to itself.
            repair.scans.setdefault(node, (node.scanned_at, rows))
        await self._wait_in("scan", node, crash_count)
        for row in rows:
            yield row

    async def _merge(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        starts = [repair.started_at for repair in self._find_causes(node) if repair.may_merge_into(node)]
        if not starts:
            self._report("forbidden_change", f"no repair may merge {rows} into {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, PARTITIONS[row[0]], min(starts, default=0))
            if row not in self._written or not any(node.endpoint in owners for owners in owner_sets):
                self._report("unowned_merge", f"{node.endpoint} got {row}")
        await self._wait_in("merge", node, crash_count)
        if self._random.random() < self._omission_share:
            self._record("omission", f"{node.endpoint} {rows[0]}")
            rows = rows[1:]
        self.counts["merged row"] += len(rows)
        node.rows |= {row[0]: row for row in rows if not node.has(row)}

    async def _drop(self, node: Node, crash_count: int, rows: list[Row]) -> None:
        if (repair := _cause.get(node.finisher)) is None:
            self._report("forbidden_change", f"no repair may drop {rows} from {node.endpoint}")
            return
        since = repair.started_at
        self._reach_step(repair, "drop", node)
        if repair.options.mode is not RepairMode.REPAIR:
            self._report("forbidden_change", f"a {repair.options.mode.name} drops {rows} from {node.endpoint}")
        for row in rows:
            owner_sets = self._list_owner_sets(node, PARTITIONS[row[0]], since)
            if not any(node.endpoint not in owners and self._have_had(owners, [row], since) for owners in owner_sets):
                self._report("early_drop", f"{node.endpoint} may drop {row}")
        if self._random.random() < self._ambush_share:
            await self._ambush(node, repair, PARTITIONS[rows[0][0]])
        await self._wait_in("drop", node, crash_count)
        for row in rows:
            if node.rows.get(row[0]) == row:
                self.counts["dropped row"] += 1
                node.drops.append((_get_time(), node.rows.pop(row[0]), repair))
                # No check can notice a disk that is lost just before a call, or during it.
                checked_at = repair.dropped_at.get(node, since)
                if not any(other.has(row) or other.has_lost(row, checked_at) for other in self.machines.values()):
                    self._report("lost_row", f"{node.endpoint} has dropped the last copy of {row}")
        repair.dropped_at[node] = _get_time()

    def _write(self, key: str) -> None:
        """Write or delete a key on some of the owners that a random node names."""
        random, view = self._random, self._choose().views[-1][1]
        row = (key, next(self._versions), random.choice([None, "a", "b"]))
        owners = [self.machines[endpoint] for endpoint in self._list_owners(view, PARTITIONS[key])]
        for node in random.sample(owners, random.randint(1, len(owners))):
            if node.process is not None and node.accepts_writes:
                node.rows[key] = row
                self._written.add(row)
        self.counts["write"] += 1

    async def _keep_writing(self, end: float) -> None:
        while _get_time() < end:
            self._write(self._random.choice(list(PARTITIONS)))
            await asyncio.sleep(self._random.expovariate(1))

    async def _start(self, node: Node) -> None:
        def attach(member: AsyncGossiper) -> None:
            scan, merge, drop = self._scan, self._merge, self._drop
            run = node, node.crash_count
            store = ApplicationStore(
                partial(scan, *run), partial(merge, *run), drop=partial(drop, *run), system_table=node.system_table
            )
            services.append(service := _ObservedService({"kv": store}, placement=list_owners, gossiper=member))
            service.observe = partial(self._observe_repair, node)

        def list_owners(partition: int) -> list[str]:
            return self._list_owners(node.views[-1][1], partition)

        if node.process is None:
            self._record("start", node.endpoint)
            services: list[RepairService] = []
            member = await self._cluster.start_node(node.endpoint, setup=attach, wait=False, seeds=tuple(self.machines))
            node.process = member, services[0]
            if node.has_scheduler:
                await RepairScheduler(services[0], SchedulerSettings(period_seconds=_PERIOD_SECONDS)).start()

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

    def _add_repair(self, node: Node, options: RepairOptions) -> Repair:
        rows = {other: list(other.rows.values()) for other in self.machines.values()}
        running = [other for other in self.machines.values() if other.process is not None]
        members = [other for other in running if node.process and node.process[0].is_alive(other.endpoint)]
        self._history.append(repair := Repair(node, options, _get_time(), rows, members))
        return repair

    def _spawn_repair(self, node: Node, options: RepairOptions) -> asyncio.Task[None]:
        # The strategies alternate, so that no random choice depends on them.
        repair = self._add_repair(node, replace(options, strategy="tree" if len(self._history) % 2 else "sketch"))

        def finish(_: object) -> None:
            repair.ended_at = _get_time()
            del self._repairs[repair]

        task = self._repairs[repair] = self._tasks.create_task(self._request_repair(repair))
        task.add_done_callback(finish)
        return task

    async def _request_repair(self, repair: Repair) -> None:
        node = repair.initiator
        if node.process is None:
            return
        try:
            await finish_repair(self._follow(repair, node.process[1].repair("kv", repair.options)))
        except RepairError as error:
            self._record("repair error", f"{node.endpoint} {error}")

    def _observe_repair(self, node: Node, options: RepairOptions, updates: _Updates) -> _Updates:
        if asyncio.current_task() in self._repairs.values():
            return updates
        repair = self._add_repair(node, options)
        repair.is_scheduled = True
        return self._follow(repair, updates)

    async def _follow(self, repair: Repair, updates: _Updates) -> _Updates:
        """Pass the updates of a repair on, and check its result."""
        endpoint, name = repair.initiator.endpoint, "scheduled repair" if repair.is_scheduled else "repair"
        _cause.set(repair)
        self._record(name, f"{endpoint} {repair.options if repair.options != RepairOptions() else ''}")
        try:
            async with aclosing(updates):
                async for update in updates:
                    repair.id = update.repair_id
                    if update.is_last:
                        self._record(f"{name} {update.state.value}", f"{endpoint} {update.message}")
                    if update.state is RepairState.COMPLETED:
                        repair.is_completed = True
                        self._check_completed(repair, update)
                    yield update
        finally:
            repair.ended_at = _get_time()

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

    async def _add_nodes(self, count: int, disk_of: Node | None = None) -> None:
        """Put nodes next to each other on the ring, so that three of them take over some partitions."""
        endpoints = tuple(f"127.0.0.{len(self.machines) + number + 1}:7000" for number in range(count))
        position = self._random.randint(0, len(self._rings[-1]))
        ring = self._rings[-1][:position] + endpoints + self._rings[-1][position:]
        self.machines |= {endpoint: Node(endpoint, [(_get_time(), ring)]) for endpoint in endpoints}
        self._publish(ring)
        for endpoint in endpoints:
            if disk_of is not None:
                self.machines[endpoint].mount(disk_of)
            self.machines[endpoint].has_scheduler = self._random.random() < self._scheduler_share
        if self._scheduler_share and not any(node.has_scheduler for node in self.machines.values()):
            self.machines[self._random.choice(endpoints)].has_scheduler = True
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
        node.is_crashing = ending == "crash"
        node.crash_count += node.is_crashing
        with suppress(DeliveryError):
            await (self._cluster.stop if ending == "stop" else self._cluster.kill)(member)
        node.is_crashing = False
        return True

    async def _restart(self) -> None:
        await self._end_and_start(self._choose(), self._random.choice(["stop", "crash"]))

    async def _end_and_start(self, node: Node, ending: str) -> None:
        if await self._end(node, ending):
            await asyncio.sleep(self._random.choice([0, 1, 10]))
            await self._start(node)

    async def _keep_striking(self, end: float) -> None:
        """Crash or stop one node after another, each at a random step of a repair."""
        while (seconds := end - _get_time()) > 0:
            step = self._random.choice(STEPS)
            # The coordinators of the parts are chosen after the survey. Until then, any peer may become one.
            other_role = "peer" if step in STEPS[:3] else "part coordinator"
            role, ending = (
                self._random.choice(["initiator", other_role]),
                self._random.choice(["crash", "crash", "stop"]),
            )
            strike = self._strike = _Strike(step, role, asyncio.get_running_loop().create_future())
            await asyncio.wait([strike.victim], timeout=min(seconds + 0.001, _STRIKE_WAIT_SECONDS))
            self._strike = None
            if strike.victim.done() and (node := strike.victim.result()).process is not None:
                self._record(f"{role} ended in {step}", node.endpoint)
                await self._end_and_start(node, ending)

    def _reach_step(self, repair: Repair, step: str, target: Node) -> None:
        """Record that a repair is working on ``target``, and release a strike that waits for this step."""
        if self._rotates_in_check and step == "check" and repair.step != step and self._random.random() < 0.5:
            self._publish(self._rings[-1][1:] + self._rings[-1][:1])
        repair.step, strike = step, self._strike
        if strike is None or strike.step != step or strike.victim.done() or repair.ended_at <= _get_time():
            return
        victims = {"initiator": [repair.initiator], "peer": [target], "part coordinator": repair.delegates[-1:]}
        # Some requests pass, so that a strike may come at any point of the step.
        if victims[strike.role] and self._random.random() < (0.2 if step == "sessions" else 0.5):
            strike.victim.set_result(victims[strike.role][0])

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
        self._record("cancel", repair.initiator.endpoint)
        if repair.id and (process := repair.initiator.process) and self._random.random() < 0.5:
            with suppress(RepairError):
                await process[1].cancel(repair.id)
        elif task := self._repairs.get(repair):
            task.cancel()  # This closes the generator.

    async def _ambush(self, node: Node, repair: Repair, partition: int) -> None:
        """Delay a ``drop`` while its node owns the rows again, and while their other holders try to drop theirs."""
        self._ambush_share /= 2
        if rings := [ring for ring in self._rings if node.endpoint in self._list_owners(ring, partition)]:
            self._record("ambush", node.endpoint)
            holders = self._list_owners(node.views[-1][1], partition)
            self._publish(rings[-1])
            if self._random.random() < 0.7:
                self._tasks.create_task(self._interrupt(repair))
            for endpoint in holders:
                self._spawn_repair(self.machines[endpoint], RepairOptions())
            await self._stay_in_call(self._random.choice([3, 3, 20, 20, 130]))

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
