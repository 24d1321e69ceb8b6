"""The simulation of a replicator: durable and volatile stores, whose workers write, fail and are replaced.

Eight consecutive seeds run a healthy rollout, one that is held, a rolling restart with a single seed, a scale-up with
scans of up to five minutes, and twice each one fault in a quiet cluster and a mix of all faults. A single fault needs
its own seeds, because in a mix, the repair that one fault causes conceals a missing one. Depending on the seed, stores
start with a default row, rows expire, and some durable stores have ``serve_stale``.

The oracle reads the stores directly. These are its invariants:

==================  ================================================================================================
``invented_row``    ``merge`` gets only rows that somebody has written.
``false_receipt``   When ``deliver`` returns, that many other stores have the rows.
``ready_too_soon``  A new store is not filled, nor ready without ``serve_stale``, unless it has every unexpired row that
                    all filled stores had at its start. This holds while one of those has kept its rows, and is
                    reachable or has only just ended.
``lost_write``      A rollout that waits for readiness loses no write.
``blocked_repair``  Concurrent repairs of healthy stores complete, however long their scans take.
``no_convergence``  Five minutes after the faults, plus any backoff, every store that accepts all rows is filled and
                    ready, and has the newest version that any has. Exempt are expiring and conflicting rows, and the
                    writes of a worker that ended while it was cut off. Slow scans extend this time.
==================  ================================================================================================

``ready_too_soon`` exempts the losses that docs/own-store.md lists. A store need not wait for one that no member shows
as filled, and its clock offset shortens the wait. A store that is filled by such an exemption is a source for the
others. A partition exempts all stores after two minutes, or immediately if a worker starts near or during it.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final

from antientropy import AsyncReplicator, RepairError, RepairState
from antientropy.gossip import build_gossip_key
from antientropy.replicator.core.repair_status import RepairStatus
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
_CLOCK_OFFSET_SECONDS_MAX: Final = 40
#: How long a new store must wait for a filled one, by how that has ended.
_WAIT_SECONDS: Final = {"stop": 15.0, "crash": 120.0}
#: The time in which gossip shows a start or a mark to all members.
_SPREAD_SECONDS: Final = 3.0


def _get_time() -> float:
    return asyncio.get_running_loop().time()


def _has_expired(row: Row, offset_seconds: float) -> bool:
    return row[0].startswith("expiring") and float(row[2] or 0) <= _get_time() + offset_seconds


@dataclass(eq=False)
class Store:
    """A database. A volatile one ends with its last worker."""

    name: str | None
    is_durable: bool
    clock_offset_seconds: float
    rows: dict[str, Row] = field(default_factory=dict)
    call_seconds: float = 0.0
    failing_functions: tuple[str, ...] = ()
    rejected_prefixes: tuple[str, ...] = ()
    serve_stale: bool = False
    required: dict[str, int] = field(default_factory=dict)
    """The version of each key without which this store must not be filled."""
    witnesses: list[Store] = field(default_factory=list)
    """The stores that had those rows at the start of this one, as long as it must be able to copy from them."""
    filled_until: float = -math.inf
    """The last time at which the mark of a worker showed that this store is filled."""
    ended_at: float = -math.inf
    wait_seconds: float = 0.0
    """The wait that the end of its last worker, at ``ended_at``, requires of a new store."""

    def rejects(self, row: Row) -> bool:
        return row[0].startswith(self.rejected_prefixes)

    def require_at_most(self, source: Store) -> None:
        rows = source.rows
        self.required = {key: min(version, rows[key][1]) for key, version in self.required.items() if key in rows}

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
    joined_at: float = math.inf
    is_checked: bool = False

    @property
    def is_filled(self) -> bool:
        view = self.member.member(self.member.endpoint)
        return view is not None and view.get(build_gossip_key("FILLED_", "kv")) == "filled"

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
        self._default_values = self._random.choice(["", "a", "abcdef"])
        """The values from which each store chooses that of its default row."""
        self._stale_share = self._random.choice([0, 0.5])
        self._only_seed = ""
        self._cut_at = math.inf
        """The time since which links have been cut, or members have yet to recover from that."""

    @property
    def message_count(self) -> int:
        """The number of messages that have crossed the network."""
        return sum(self._cluster.network.messages.values())

    async def run(self, seconds: float) -> None:
        """Run the scenario of the seed. A mix of faults lasts for ``seconds``."""
        mix = partial(self._inject_faults, seconds)
        scenarios: list[Callable[[], Awaitable[None]]] = [
            *(self._roll_out, self._inject_one_fault, mix, self._hold_rollout),
            *(self._restart_with_one_seed, self._inject_one_fault, mix, self._scale_up_with_slow_scans),
        ]
        scenario, expiring_count = scenarios[self._seed % len(scenarios)], self._random.choice([0, 8])
        if scenario == self._scale_up_with_slow_scans:  # Its repairs must complete.
            self._default_values, expiring_count = self._default_values[:1], 0
        elif scenario == self._restart_with_one_seed:
            self._only_seed = self._random.choice(["127.0.0.1:7000", "127.0.0.2:7000"])
        ends = [_get_time() + self._random.uniform(0, 200) for _ in range(expiring_count)]
        expiring_rows: list[Row] = [(f"expiring {end}", 1, str(end)) for end in ends]
        self._written.update(expiring_rows)
        self._exempt.update(expiring_rows)
        latency_seconds = self._random.choice([0.001, 0.02, 0.1])
        self._cluster.network.faults = lambda _: Fault(FaultKind.DELAY, latency_seconds * self._random.random() ** 3)
        try:
            async with self._cluster, self._tasks:
                for _ in range(self._random.randint(2, 3)):
                    await self._add_store(_OLD_ROWS + expiring_rows)
                await self._converge()
                await scenario()
        except* Violation as group:
            await asyncio.sleep(_QUIET_SECONDS)  # A member whose start or stop was interrupted must close its files.
            raise group.exceptions[0] from None

    def _record(self, action: str, detail: object = "") -> None:
        self.counts[action] += 1
        self.trace.append(f"{asyncio.get_running_loop().time():.3f} {action} {detail}")

    # --- scenarios ---

    async def _roll_out(self) -> None:
        """Replace every store twice. An old one may stop at any moment at which another store is ready."""
        self._stale_share = 0  # The rollout deletes the databases.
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
        self._check_kept(self._written - self._exempt)

    def _check_kept(self, rows: Iterable[Row]) -> None:
        if lost := sorted(row for row in rows if not self._workers[0].store.has([row])):
            raise Violation("lost_write", f"no store has {lost}")

    def _has_other_ready_store(self, store: Store) -> bool:
        return any(worker.is_ready for worker in self._workers if worker.store is not store)

    async def _hold_rollout(self) -> None:
        """Deploy a version that rejects rows, and restart the old stores meanwhile. Their disks outlive a restart."""
        random, self._stale_share = self._random, 0
        old_stores, writer = self._list_stores(), self._tasks.create_task(self._keep_writing(2))
        await self._add_rejecting_store()
        await asyncio.sleep(random.choice([0, 5, 130]))
        for store in old_stores:
            store.is_durable = True
        for _ in range(random.randint(1, 3)):
            ending = random.choice(["stop", "crash"])
            seconds = random.choice([0, 0.1, 0.6]) * _WAIT_SECONDS[ending]
            restarts = [self._tasks.create_task(self._restart(store, ending, seconds)) for store in old_stores]
            if len(self._list_stores()) < _STORES_MAX and random.random() < 0.4:
                await asyncio.sleep(seconds * random.random())
                await self._add_store()
            await asyncio.gather(*restarts)
            await asyncio.sleep(random.choice([0, 4, 30]))
        writer.cancel()
        await self._converge()
        for store in self.machines:
            store.rejected_prefixes = ()
        await self._converge()

    async def _restart_with_one_seed(self) -> None:
        """Restart each store without its rows, and wait only for its readiness."""
        writer = self._tasks.create_task(self._keep_writing(0.5))
        for store in self._list_stores():
            store.is_durable = False
            await self._restart(store, self._random.choice(["stop", "crash"]), self._random.choice([0, 1, 20]))
            await self._wait_until(lambda: all(worker.is_ready for worker in self._workers), _SETTLE_SECONDS, 0.05)
        writer.cancel()
        await self._converge()
        self._check_kept(_OLD_ROWS)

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
        if _get_time() >= self._cut_at + _WAIT_SECONDS["crash"]:
            self._dismiss_witnesses()
        for worker in self._workers:
            if worker.member.has_joined:
                worker.joined_at = min(worker.joined_at, _get_time())
            if not worker.is_checked and (worker.is_filled or (worker.is_ready and not worker.store.serve_stale)):
                worker.is_checked = True
                self._check_required_rows(worker)
                for store in self.machines:  # They may now copy from this store.
                    store.require_at_most(worker.store)
            if worker.is_checked:
                worker.store.filled_until = _get_time()

    def _check_required_rows(self, worker: Worker) -> None:
        store = worker.store
        for witness in filter(partial(self._must_wait_for, worker), store.witnesses):
            keys = [key for key, version in store.required.items() if not store.has([(key, version, None)])]
            if missing := [key for key in keys if not _has_expired(witness.rows[key], _CLOCK_OFFSET_SECONDS_MAX)]:
                raise Violation("ready_too_soon", f"{worker.member.endpoint} lacks {missing}")

    def _must_wait_for(self, worker: Worker, witness: Store) -> bool:
        workers, now = self._list_workers(witness), _get_time()
        if any(other.is_checked or other.joined_at + _SPREAD_SECONDS < now for other in workers):
            return True
        seconds = witness.wait_seconds if witness.is_durable else 0
        if witness.filled_until < worker.joined_at + _SPREAD_SECONDS:
            # The worker may know of this store only through older members, and of its end only by their clocks.
            has_informant = any(other.joined_at + _SPREAD_SECONDS < witness.ended_at for other in self._workers)
            if witness.filled_until < witness.ended_at or not has_informant:
                return False
            seconds -= worker.store.clock_offset_seconds - min(store.clock_offset_seconds for store in self.machines)
        return now < witness.ended_at + seconds

    def _dismiss_witnesses(self) -> None:
        for store in self.machines:
            store.witnesses = []

    def _list_problems(self) -> list[str]:
        rows = {row for store in self._list_stores() for row in store.rows.values()} - self._exempt
        problems = []
        for worker in self._workers:
            if not worker.store.rejected_prefixes and not (worker.is_ready and worker.is_filled):
                problems.append(f"{worker.member.endpoint} is not filled: {worker.member.not_ready_reason()}")
            missing = sorted(row for row in rows if not worker.store.has([row]) and not worker.store.rejects(row))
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
        try:
            self._check_readiness()  # A source must be checked before the store that copies from it.
        except Violation as violation:
            self._tasks.create_task(self._report(violation))
        await asyncio.sleep(store.call_seconds / 2)
        rows = [row for row in store.rows.values() if not _has_expired(row, store.clock_offset_seconds)]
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
        if "merge" in store.failing_functions or any(map(store.rejects, rows)):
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
        random = self._random
        offset_seconds = random.choice([0, 0, -_CLOCK_OFFSET_SECONDS_MAX, 3, _CLOCK_OFFSET_SECONDS_MAX])
        store = Store(name, is_durable, offset_seconds, call_seconds=random.random() / 50)
        store.serve_stale = is_durable and random.random() < self._stale_share
        if self._default_values:
            self._written.add(row := ("default", 1, random.choice(self._default_values)))
            store.save([row])
        self._check_readiness()
        awaited = [old for old in self.machines if old.is_durable and _get_time() < old.ended_at + old.wait_seconds]
        witnesses = [old for old in self._list_stores() + awaited if old.filled_until > 0]
        if witnesses and not any(map(self._is_cut_off, self._workers)):
            store.witnesses, store.required = witnesses, {key: row[1] for key, row in witnesses[0].rows.items()}
            for witness in witnesses:
                store.require_at_most(witness)
        self.machines.append(store)
        return store

    async def _add_store(self, rows: Iterable[Row] = (), rejected_prefixes: tuple[str, ...] = ()) -> None:
        worker_count = self._random.choice([1, 1, 2, 2, 3])
        name = f"db{len(self.machines)}" if worker_count > 1 else None
        endpoints = ["" if self.machines else self._only_seed] + [""] * (worker_count - 1)
        store = self._create_store(name, is_durable=self._random.random() < 0.5)
        store.save(rows)
        store.rejected_prefixes = rejected_prefixes
        await asyncio.gather(*(self._start(store, endpoint) for endpoint in endpoints))

    async def _start(self, store: Store, endpoint: str = "") -> None:
        endpoint = endpoint or f"127.0.0.1:{7000 + next(self._numbers)}"
        self._record("start", f"{endpoint} of {store.name} with {len(store.rows)} rows")
        created = []
        if self._cut_at < math.inf:  # Some members may not learn of this worker.
            self._dismiss_witnesses()

        def attach(member: AsyncGossiper) -> None:
            scan, merge = partial(self._scan, store), partial(self._merge, store)
            replicator = AsyncReplicator(member, "kv", scan, merge, store=store.name, serve_stale=store.serve_stale)
            created.append(Worker(store, member, replicator))

        # As with DNS, the seeds are the members that are running. Only if there is none may a new cluster be founded.
        joined = [worker.member.endpoint for worker in self._workers if worker.member.has_joined]
        seeds = {"seeds": tuple(joined or [endpoint])} if self._workers else {}
        if self._only_seed:
            seeds = {"seeds": (self._only_seed,)}
        clock = VirtualClock(offset_seconds=store.clock_offset_seconds).now
        await self._cluster.start_node(endpoint, setup=attach, clock=clock, wait=False, **seeds)
        self._workers += created

    def _is_cut_off(self, worker: Worker) -> bool:
        return worker.member.endpoint in self._cut_off_endpoints

    async def _end(self, worker: Worker, ending: str) -> None:
        self._record(ending, worker.member.endpoint)
        self._check_readiness()
        self._workers.remove(worker)
        if self._is_cut_off(worker):
            self._exempt.update(worker.writes)
        worker.store.ended_at, worker.store.wait_seconds = _get_time(), _WAIT_SECONDS[ending]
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

    async def _restart(self, store: Store, ending: str, seconds: float) -> None:
        """End all workers of a store, and start them again at their endpoints after ``seconds``."""
        workers = self._list_workers(store)
        await asyncio.gather(*(self._end(worker, ending) for worker in workers))
        await asyncio.sleep(seconds)
        if not store.is_durable:
            store = self._create_store(store.name, is_durable=False)
        await asyncio.gather(*(self._start(store, worker.member.endpoint) for worker in workers))

    # --- faults ---

    def _list_faults(self) -> list[Callable[[], Awaitable[None]]]:
        return [
            *(self._crash, self._crash_and_respawn, self._recycle, self._replace_store, self._add_store_in_outage),
            *(self._partition, self._cut_link, self._pause, self._add_rejecting_store),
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

    async def _add_rejecting_store(self) -> None:
        if len(self._list_stores()) < _STORES_MAX:
            self._record("version that rejects rows")
            await self._add_store(rejected_prefixes=(self._random.choice(["old 0", "old", ""]),))

    def _disconnect(self, action: str, side: list[Worker], others: list[Worker]) -> None:
        self._record(action, [worker.member.endpoint for worker in side])
        self._cut_off_endpoints.update(worker.member.endpoint for worker in side + others)
        self._cut_at = min(self._cut_at, _get_time())
        self._check_readiness()
        if any(worker.joined_at + _SPREAD_SECONDS > _get_time() for worker in self._workers):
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
        self._choose().store.rejected_prefixes += (_REJECTED_KEY,)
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
            self._cut_at = math.inf
