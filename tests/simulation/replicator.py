"""The simulation of a replicator: durable and volatile stores, whose workers write, fail and are replaced.

Consecutive seeds run a rollout without other faults, one fault in a quiet cluster, and twice a mix of all faults. A
single fault needs its own seeds, because in a mix, the repair that one fault causes conceals a missing one. Every
eighth seed starts several stores together instead, with scans of up to five minutes.

The oracle reads the stores directly. These are its invariants:

==================  ================================================================================================
``invented_row``    ``merge`` gets only rows that somebody has written.
``false_receipt``   When ``deliver`` returns, that many other stores have the rows.
``ready_too_soon``  A new store is not ready without the old rows, while a store that has them is running.
``lost_write``      A rollout that waits for readiness loses no write.
``blocked_repair``  Concurrent repairs of healthy stores complete, however long their scans take.
``no_convergence``  Five minutes after the faults, plus any backoff, all workers are ready, and every store has the
                    newest version that any has. Exempt are rejected and conflicting rows, and the writes of a worker
                    that ended while it was cut off. Slow scans extend this time.
==================  ================================================================================================
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final

from antientropy import AsyncReplicator, RepairError, RepairState
from antientropy.core.repair_status import RepairStatus
from antientropy.gossip import build_gossip_key
from gossiper import AsyncGossiper, DeliveryError
from gossiper.testing import MemoryCluster, VirtualClock
from peerkit.rpc.fake_network import Fault, FaultKind
from tests.simulation.violation import Violation

Row = tuple[str, int, str | None]

#: The rows that every store has before the first fault. Nobody pushes them, so only a copy brings them to a new store.
_OLD_ROWS: Final[list[Row]] = [(f"old {number}", 1, "v") for number in range(12)]
_REJECTED_KEY: Final = "rejected"
_CONFLICTING_KEY: Final = "conflicting"
_SETTLE_SECONDS: Final = 300.0
_REPAIR_INTERVAL_SECONDS: Final = 3600.0
#: The time after which the repairs of the start are over.
_QUIET_SECONDS: Final = 45.0
_STORES_MAX: Final = 4


@dataclass(eq=False)
class Store:
    """A database. A volatile one ends with its last worker."""

    name: str | None
    is_durable: bool
    clock_offset_seconds: float
    rows: dict[str, Row] = field(default_factory=dict)
    call_seconds: float = 0.0
    failing_functions: tuple[str, ...] = ()
    rejects_a_row: bool = False
    witnesses: list[Worker] = field(default_factory=list)
    """The workers that were ready when this store started empty, as long as it must be able to copy from them."""

    def has(self, rows: Iterable[Row]) -> bool:
        return all(key in self.rows and self.rows[key][1] >= version for key, version, _ in rows)

    def save(self, rows: Iterable[Row]) -> None:
        for row in rows:
            if not self.has([row]):
                self.rows[row[0]] = row


@dataclass(eq=False)
class Worker:
    """One run of a process."""

    store: Store
    member: AsyncGossiper
    replicator: AsyncReplicator
    writes: list[Row] = field(default_factory=list)

    @property
    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()


class ReplicatorSimulation:
    """One seed. ``counts`` has the number of actions of each kind, and ``trace`` lists them."""

    def __init__(self, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self.machines: list[Store] = []
        """All stores, including those that have ended."""
        self._seed, self._random = seed, Random(f"{seed}/replicator")
        self._cluster = MemoryCluster(seed=seed, data_dir=None)
        self._workers: list[Worker] = []
        self._written, self._exempt = set(_OLD_ROWS), set[Row]()
        self._numbers = itertools.count(2)
        self._cut_off_endpoints: set[str] = set()
        self._tasks = asyncio.TaskGroup()
        self._scan_seconds = 0.0
        """The time over which the scan of a store that has rows yields them."""

    @property
    def message_count(self) -> int:
        """The number of messages that have crossed the network."""
        return sum(self._cluster.network.messages.values())

    async def run(self, seconds: float) -> None:
        """Run the scenario of the seed. A mix of faults lasts for ``seconds``."""
        mix = partial(self._inject_faults, seconds)
        scenarios: list[Callable[[], Awaitable[None]]] = [self._roll_out, self._inject_one_fault, mix, mix] * 2
        scenarios[-1] = self._scale_up_with_slow_scans
        latency_seconds = self._random.choice([0.001, 0.02, 0.1])
        self._cluster.network.faults = lambda _: Fault(FaultKind.DELAY, latency_seconds * self._random.random() ** 3)
        try:
            async with self._cluster, self._tasks:
                for _ in range(self._random.randint(2, 3)):
                    await self._add_store(_OLD_ROWS)
                await self._converge()
                await scenarios[self._seed % len(scenarios)]()
        except* Violation as group:
            raise group.exceptions[0] from None

    def _record(self, action: str, detail: object = "") -> None:
        self.counts[action] += 1
        self.trace.append(f"{asyncio.get_running_loop().time():.3f} {action} {detail}")

    # --- scenarios ---

    async def _roll_out(self) -> None:
        """Replace every store twice. An old one may stop at any moment at which another store is ready."""
        writer = self._tasks.create_task(self._keep_writing(0.05))
        for _ in range(2):
            for old in self._list_stores():
                start = self._tasks.create_task(self._add_store())
                await asyncio.sleep(self._random.choice([0.01, 0.1, 1.0]) * self._random.random())
                await self._wait_until(partial(self._has_other_ready_store, old), _SETTLE_SECONDS, 0.02)
                for worker in self._list_workers(old):
                    self._write(worker)
                    await self._end(worker, "stop")
                await start
        writer.cancel()
        await self._converge()
        if lost := sorted(row for row in self._written if not self._workers[0].store.has([row])):
            raise Violation("lost_write", f"no store has {lost}")

    def _has_other_ready_store(self, store: Store) -> bool:
        return any(worker.is_ready for worker in self._workers if worker.store is not store)

    async def _inject_one_fault(self) -> None:
        await asyncio.sleep(_QUIET_SECONDS)
        await self._random.choice([self._crash_and_respawn] * 3 + self._list_faults())()
        writer = self._tasks.create_task(self._keep_writing(0.5))
        await asyncio.sleep(self._random.choice([1, 8, 20]))
        writer.cancel()
        await self._heal()
        await self._converge()

    async def _inject_faults(self, seconds: float) -> None:
        random, clock = self._random, asyncio.get_running_loop().time
        actions = [self._heal, *random.sample(self._list_faults(), random.randint(2, 7))]
        writer, end = self._tasks.create_task(self._keep_writing(0.5)), clock() + seconds
        while clock() < end:
            await random.choice(actions)()
            await asyncio.sleep(random.choice([0.0, 0.3, 3.0, 10.0]))
        writer.cancel()
        await self._heal()
        await self._converge()

    async def _scale_up_with_slow_scans(self) -> None:
        """Start stores together, beside either one fault or two repairs that must complete."""
        random, old_workers = self._random, list(self._workers)
        self._scan_seconds = random.choice([20, 70, 70, 130, 300])
        self._record("slow scans", self._scan_seconds)
        writer = self._tasks.create_task(self._keep_writing(self._scan_seconds / 4))
        await asyncio.gather(*(self._add_store() for _ in range(random.randint(2, 3))))
        await asyncio.sleep(10 + self._scan_seconds * random.random())
        if random.random() < 0.5:
            await random.choice([self._crash, self._recycle, self._pause])()
        else:
            repairs = [self._tasks.create_task(self._repair(worker)) for worker in random.choices(old_workers, k=2)]
            await self._wait_until(lambda: all(task.done() for task in repairs), self._compute_settle_seconds(), 1)
        writer.cancel()
        await self._converge()

    # --- the oracle ---

    async def _repair(self, worker: Worker) -> None:
        try:
            result = await worker.replicator.repair()
        except RepairError as error:
            raise Violation("blocked_repair", str(error)) from None
        if result.state is not RepairState.COMPLETED:
            raise Violation("blocked_repair", result.message)

    def _compute_settle_seconds(self) -> float:
        """Allow two repairs for each store, one after another, each with a scan and a check."""
        return _SETTLE_SECONDS + 4 * len(self._list_stores()) * self._scan_seconds

    def _check_readiness(self) -> None:
        for worker in self._workers:
            if not worker.store.has(_OLD_ROWS) and worker.is_ready:
                if any(witness in self._workers for witness in worker.store.witnesses):
                    raise Violation("ready_too_soon", f"{worker.member.endpoint} has {sorted(worker.store.rows)}")
                self._dismiss_witnesses()  # The others may now copy from this store.

    def _dismiss_witnesses(self) -> None:
        for store in self.machines:
            store.witnesses = []

    def _list_problems(self) -> list[str]:
        rows = {row for store in self._list_stores() for row in store.rows.values()} - self._exempt
        problems = [worker.member.not_ready_reason() for worker in self._workers if not worker.is_ready]
        for worker in self._workers:
            missing = sorted(row for row in rows if not worker.store.has([row]))
            if missing:
                problems.append(f"{worker.member.endpoint} lacks {missing}")
        return problems

    def _read_backoff_seconds(self, worker: Worker) -> float:
        view = worker.member.member(worker.member.endpoint)
        assert view is not None
        status = RepairStatus.decode(view.metadata.get(build_gossip_key("REPAIRS_", "kv"), "").rpartition(":")[2])
        return status.compute_delay_seconds(_REPAIR_INTERVAL_SECONDS) if status.is_owed else 0.0

    async def _converge(self) -> None:
        seconds = self._compute_settle_seconds() + max(map(self._read_backoff_seconds, self._workers))
        await self._wait_until(lambda: not self._list_problems(), seconds, 0.5)

    async def _wait_until(self, condition: Callable[[], bool], seconds: float, poll_seconds: float) -> None:
        for _ in range(int(seconds / poll_seconds)):
            self._check_readiness()
            if condition():
                return
            await asyncio.sleep(poll_seconds)
        raise Violation("no_convergence", "; ".join(self._list_problems()))

    async def _report(self, violation: Violation) -> None:
        raise violation

    # --- the application ---

    async def _scan(self, store: Store) -> AsyncIterator[Row]:
        await asyncio.sleep(store.call_seconds / 2)
        rows = list(store.rows.values())
        await asyncio.sleep(store.call_seconds / 2)
        if "scan" in store.failing_functions:
            raise ConnectionError
        for row in rows:
            yield row
            if self._scan_seconds:
                await asyncio.sleep(self._scan_seconds / max(len(rows), len(_OLD_ROWS)))

    async def _merge(self, store: Store, rows: list[Row]) -> None:
        if invented := set(rows) - self._written:  # The replicator would catch an exception from this task.
            self._tasks.create_task(self._report(Violation("invented_row", str(invented))))
        await asyncio.sleep(store.call_seconds)
        if "merge" in store.failing_functions or (store.rejects_a_row and any(row[0] == _REJECTED_KEY for row in rows)):
            raise ConnectionError
        store.save(rows)

    async def _keep_writing(self, mean_seconds: float) -> None:
        while True:
            self._check_readiness()
            if ready := [worker for worker in self._workers if worker.is_ready]:
                self._write(self._random.choice(ready))
            await asyncio.sleep(self._random.expovariate(1 / mean_seconds))

    def _write(self, worker: Worker, *extra_rows: Row) -> None:
        random, rows = self._random, list(extra_rows)
        for version in itertools.islice(self._numbers, random.randint(1, 3)):
            key = f"key {random.choice([version, version, version % 5])}"
            rows.append((key, version, random.choice([None, "a", "b"])))
        self._written.update(rows)
        worker.writes += rows
        worker.store.save(rows)
        self.counts["write"] += 1
        if random.random() < 0.3:
            self._tasks.create_task(self._deliver(worker, rows, random.randint(1, 2)))
        else:
            worker.replicator.push(rows)

    async def _deliver(self, worker: Worker, rows: list[Row], store_count: int) -> None:
        with suppress(TimeoutError, RepairError):
            await worker.replicator.deliver(rows, stores=store_count)
            self.counts["acknowledged write"] += 1
            if sum(store.has(rows) for store in self.machines if store is not worker.store) < store_count:
                raise Violation("false_receipt", f"fewer than {store_count} other stores have {rows}")

    # --- stores and workers ---

    def _list_stores(self) -> list[Store]:
        return list(dict.fromkeys(worker.store for worker in self._workers))

    def _list_workers(self, store: Store) -> list[Worker]:
        return [worker for worker in self._workers if worker.store is store]

    def _choose(self) -> Worker:
        return self._random.choice(self._workers)

    def _create_store(self, name: str | None, *, is_durable: bool) -> Store:
        store = Store(
            name, is_durable, self._random.choice([0, 0, -40, 3, 40]), call_seconds=self._random.random() / 50
        )
        if not any(map(self._is_cut_off, self._workers)):
            store.witnesses = [worker for worker in self._workers if worker.is_ready]
        self.machines.append(store)
        self._check_readiness()
        return store

    async def _add_store(self, rows: Iterable[Row] = ()) -> None:
        worker_count = self._random.choice([1, 1, 2, 2, 3])
        name = f"db{len(self.machines)}" if worker_count > 1 else None
        store = self._create_store(name, is_durable=self._random.random() < 0.5)
        store.save(rows)
        await asyncio.gather(*(self._start(store) for _ in range(worker_count)))

    async def _start(self, store: Store, endpoint: str = "") -> None:
        endpoint = endpoint or f"127.0.0.1:{7000 + next(self._numbers)}"
        self._record("start", f"{endpoint} of {store.name} with {len(store.rows)} rows")
        created = []

        def attach(member: AsyncGossiper) -> None:
            scan, merge = partial(self._scan, store), partial(self._merge, store)
            created.append(Worker(store, member, AsyncReplicator(member, "kv", scan, merge, store=store.name)))

        # As with DNS, the seeds are the members that are running. Only if there is none may a new cluster be founded.
        joined = [worker.member.endpoint for worker in self._workers if worker.member.has_joined]
        seeds = {"seeds": tuple(joined or [endpoint])} if self._workers else {}
        clock = VirtualClock(offset_seconds=store.clock_offset_seconds).now
        await self._cluster.start_node(endpoint, setup=attach, clock=clock, wait=False, **seeds)
        self._workers += created

    def _is_cut_off(self, worker: Worker) -> bool:
        return worker.member.endpoint in self._cut_off_endpoints

    async def _end(self, worker: Worker, ending: str) -> None:
        self._record(ending, worker.member.endpoint)
        self._workers.remove(worker)
        if self._is_cut_off(worker):
            self._exempt.update(worker.writes)
        if not self._list_workers(worker.store):
            worker.store.witnesses = []  # The peers may not have learned yet that it was empty.
        with suppress(DeliveryError):
            await (self._cluster.stop if ending == "stop" else self._cluster.kill)(worker.member)

    async def _replace(self, worker: Worker, ending: str, seconds: float, *, keeps_endpoint: bool) -> None:
        store = worker.store
        self._write(worker)
        await self._end(worker, ending)
        await asyncio.sleep(seconds)
        if not store.is_durable and not self._list_workers(store):
            store = self._create_store(store.name, is_durable=False)
        # Without a name, another endpoint would be another store. In a partition, the others would never find it.
        keeps_endpoint |= store.name is None or self._is_cut_off(worker)
        await self._start(store, worker.member.endpoint if keeps_endpoint else "")

    # --- faults ---

    def _list_faults(self) -> list[Callable[[], Awaitable[None]]]:
        return [
            *(self._crash, self._crash_and_respawn, self._recycle, self._replace_store, self._add_store_in_outage),
            *(self._partition, self._cut_link, self._pause),
            *(self._break_store, self._slow_store, self._write_rejected_row, self._write_conflict),
        ]

    async def _crash(self) -> None:
        seconds = self._random.choice([0.5, 8])
        await self._replace(self._choose(), "crash", seconds, keeps_endpoint=self._random.random() < 0.5)

    async def _crash_and_respawn(self) -> None:
        await self._replace(self._choose(), "crash", 0, keeps_endpoint=True)

    async def _recycle(self) -> None:
        await self._replace(self._choose(), "stop", 0, keeps_endpoint=self._random.random() < 0.5)

    async def _replace_store(self) -> None:
        old = self._choose().store
        await self._add_store()
        # A member that has not joined would lose its seeds.
        if not self._cut_off_endpoints and all(worker.member.has_joined for worker in self._workers):
            for worker in self._list_workers(old):
                await self._end(worker, self._random.choice(["stop", "crash"]))

    async def _add_store_in_outage(self) -> None:
        if len(self._list_stores()) < _STORES_MAX:
            self._record("outage of all stores")
            for store in self._list_stores():
                store.failing_functions = ("scan",)
            await self._add_store()

    def _disconnect(self, action: str, side: list[Worker], others: list[Worker]) -> None:
        self._record(action, [worker.member.endpoint for worker in side])
        self._cut_off_endpoints.update(worker.member.endpoint for worker in side + others)
        self._dismiss_witnesses()
        self._cluster.partition([worker.member for worker in side], [worker.member for worker in others])

    async def _partition(self) -> None:
        side = self._random.choice([[self._choose()], self._list_workers(self._choose().store)])
        self._disconnect("partition", side, [worker for worker in self._workers if worker not in side])

    async def _cut_link(self) -> None:
        one, other = self._random.sample(self._workers, 2)
        self._disconnect("cut link", [one], [other])

    async def _pause(self) -> None:
        endpoint = self._choose().member.endpoint
        self._record("pause", endpoint)
        self._cluster.network.hang(endpoint)
        await asyncio.sleep(self._random.choice([1, 8, 15]))
        self._cluster.network.resume(endpoint)
        self._cut_off_endpoints.add(endpoint)  # It may stay convicted for a while.

    async def _break_store(self) -> None:
        worker = self._choose()
        worker.store.failing_functions = self._random.choice([("scan",), ("merge",), ("scan", "merge")])
        self._record("outage", f"{worker.member.endpoint} {worker.store.failing_functions}")

    async def _slow_store(self) -> None:
        worker = self._choose()
        worker.store.call_seconds = self._random.choice([0.5, 4, 12])
        self._record("slow store", f"{worker.member.endpoint} {worker.store.call_seconds}")

    async def _write_rejected_row(self) -> None:
        self._record("rejected row")
        self._choose().store.rejects_a_row = True
        self._exempt.add(row := (_REJECTED_KEY, next(self._numbers), "v"))
        self._write(self._choose(), row)

    async def _write_conflict(self) -> None:
        self._record("conflict")
        version = next(self._numbers)
        for value in "ab":
            self._exempt.add(row := (_CONFLICTING_KEY, version, value))
            self._write(self._choose(), row)

    async def _heal(self) -> None:
        self._record("heal")
        self._cluster.heal()
        for store in self.machines:
            store.failing_functions, store.call_seconds = (), 0.0
        members = [worker.member for worker in self._workers]
        if all(member.is_alive(other.endpoint) for member in members for other in members):
            self._cut_off_endpoints.clear()
