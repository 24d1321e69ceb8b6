"""The simulation of a shared map: workers that write, crash, pause and lose messages, on machines with wrong clocks.

The oracle uses only the public API, and knows nothing of versions. Every write has a unique value, and *supersedes*
all writes to its key that its worker has read or made before. A worker that knows a write must never again show one
that it supersedes, and in the end, neither must anybody if that write was saved. A worker that
starts in a healthy cluster must know, once it is ready, all that the running workers knew.
"""

import asyncio
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Final

from antientropy import AsyncSharedMap, MapError
from gossiper import AsyncGossiper, DeliveryError
from gossiper.testing import MemoryCluster
from tests.simulation.violation import Violation

#: A key that is written once, and reaches every directory before the first fault.
_ANCHOR: Final = "anchor"
_WITNESS: Final = "127.0.0.8:7000"
_SETTLE_SECONDS: Final = 120.0


@dataclass(frozen=True, eq=False)
class Write:
    """One write that has returned. Its value is its index in the history."""

    key: str
    is_deletion: bool
    superseded: frozenset[Write]


@dataclass(eq=False)
class Machine:
    """The directory and the clock that some workers share."""

    path: Path | None
    clock_offset_seconds: float = 0.0
    saved: set[Write] = field(default_factory=set)
    """The writes that have returned on this machine, if it has a directory."""


@dataclass(eq=False)
class Worker:
    """One run of a process."""

    machine: Machine
    member: AsyncGossiper
    map: AsyncSharedMap
    known: set[Write]


class MapSimulation:
    """One seed. ``counts`` has the number of actions of each kind, and ``trace`` lists them."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self._directory = directory
        self._random = random = Random(f"{seed}/map")
        machines = [Machine(directory / str(number) if random.random() < 0.8 else None) for number in range(1, 4)]
        self.machines = {
            f"127.0.0.{number}:{7000 + port}": machine
            for number, machine in enumerate(machines, 1)
            for port in range(random.randint(1, 2))
        }
        """The machine of each endpoint."""
        self._keys = [f"key {number}" for number in range(random.choice([1, 3, 8]))]
        self._workers: dict[str, Worker] = {}
        self._history: list[Write] = []
        self._has_witness = random.random() < 0.5
        """Whether a seed without the map keeps running."""
        seeds = (*self.machines, _WITNESS) if self._has_witness else tuple(self.machines)
        self._cluster = MemoryCluster(seed=seed, seeds=seeds)

    @property
    def message_count(self) -> int:
        """The number of messages that have crossed the network."""
        return sum(self._cluster.network.messages.values())

    async def run(self, seconds: float) -> None:
        """Inject faults for ``seconds``, heal everything, and check the result."""
        random, clock = self._random, asyncio.get_running_loop().time
        faults = [self._crash, self._crash_all, self._stop, self._partition, self._cut_link, self._pause]
        faults += [self._step_clock, self._crash_before_push]
        actions = [self._write] * 8 + [self._start_some] * 3 + [self._heal, self._join_healthy_cluster]
        actions += random.sample(faults, random.randint(2, 8))
        async with self._cluster:
            if self._has_witness:
                await self._cluster.start_node(_WITNESS)
            await self._start_all()
            await self._write(_ANCHOR)
            await self._converge()
            old_machine = self._copy_directory()
            end = clock() + seconds
            while clock() < end:
                action = random.choice(actions) if self._workers else self._start_some
                self.counts[action.__name__.strip("_")] += 1
                self.trace.append(f"{clock():.3f} {action.__name__}")
                await action()
                await asyncio.sleep(random.choice([0.0, 0.001, 0.3, 3.0]))
                for worker in self._workers.values():
                    self._read(worker)
            await self._heal()
            self.machines["127.0.0.9:7000"] = old_machine
            await self._start_all()
            await self._converge()
            for worker in self._workers.values():
                worker.known.update(*(machine.saved for machine in self.machines.values()))
                self._read(worker)

    # --- the oracle ---

    def _read(self, worker: Worker) -> None:
        entries = worker.map.copy()
        for key in {_ANCHOR, *self._keys, *entries}:
            known = {write for write in worker.known if write.key == key}
            superseded = set().union(*(write.superseded for write in known))
            if key not in entries:
                deletions = {write for write in self._history if write.key == key and write.is_deletion}
                if known and not deletions - superseded:
                    raise Violation("lost_write", f"{worker.member.endpoint} lacks {key}")
                # If only one deletion can explain the absence, the worker has seen that one.
                if known and len(deletions - superseded) == 1:
                    worker.known |= deletions - superseded
                continue
            write = self._history[entries[key]]
            if write.key != key or write.is_deletion:
                raise Violation("invented_value", f"{worker.member.endpoint} has {key}={entries[key]}")
            if write in superseded:
                raise Violation("stale_value", f"{worker.member.endpoint} has the superseded {key}={entries[key]}")
            worker.known.add(write)

    async def _converge(self) -> None:
        # Equal entries can hide different tombstones, so the members must also have stopped repairing.
        def count_calls() -> float:
            members = [worker.member for worker in self._workers.values()]
            return sum(member.metrics.value("gossiper_calls_total", outcome="succeeded") for member in members)

        with suppress(TimeoutError):
            await self._cluster.converged(timeout_seconds=_SETTLE_SECONDS)
        for _ in range(int(_SETTLE_SECONDS / 6)):
            call_count = count_calls()
            await asyncio.sleep(6)
            copies = [worker.map.copy() for worker in self._workers.values()]
            if call_count == count_calls() and all(entries == copies[0] for entries in copies):
                return
        raise Violation("no_convergence", f"the copies are {copies}")

    # --- actions ---

    def _choose(self) -> Worker:
        return self._random.choice(list(self._workers.values()))

    async def _write(self, key: str = "", worker: Worker | None = None) -> None:
        worker = worker or self._choose()
        is_deletion = not key and self._random.random() < 0.3
        key = key or self._random.choice(self._keys)
        self._read(worker)
        known = {write for write in worker.known if write.key == key}
        write = Write(key, is_deletion, frozenset(known.union(*(write.superseded for write in known))))
        self._history.append(write)
        path = worker.machine.path
        may_reject = not worker.member.has_joined and (path is None or not (path / "flags.sqlite3").exists())
        try:
            await (worker.map.delete(key) if is_deletion else worker.map.set(key, len(self._history) - 1))
        except MapError as error:
            if not may_reject:
                raise Violation("rejected_write", f"{worker.member.endpoint}: {error}") from error
            self._history.pop()
            self.counts["write before the join"] += 1
            return
        worker.known.add(write)
        if worker.machine.path is not None:
            worker.machine.saved.add(write)

    async def _start(self, endpoint: str) -> None:
        machine, clock = self.machines[endpoint], asyncio.get_running_loop().time
        maps: list[AsyncSharedMap] = []

        def read_clock() -> float:
            return 1.8e9 + clock() + machine.clock_offset_seconds

        def create_map(member: AsyncGossiper) -> None:
            maps.append(AsyncSharedMap(member, "flags", path=machine.path, clock=read_clock))

        member = await self._cluster.start_node(endpoint, setup=create_map, wait=False)
        self._workers[endpoint] = Worker(machine, member, maps[0], set(machine.saved))

    async def _wait_until_ready(self) -> None:
        def list_reasons() -> list[str]:
            return [worker.member.not_ready_reason() for worker in self._workers.values()]

        try:
            await self._cluster.wait_until(lambda: not any(list_reasons()), 2 * _SETTLE_SECONDS)
        except TimeoutError:
            raise Violation("no_start", f"workers are not ready on a healthy network: {list_reasons()}") from None

    async def _join_healthy_cluster(self) -> None:
        idle = sorted(self.machines.keys() - self._workers.keys())
        if not idle:
            return
        await self._heal()
        await self._wait_until_ready()
        await self._cluster.converged(timeout_seconds=2 * _SETTLE_SECONDS)
        known = set().union(*(worker.known for worker in self._workers.values()))
        endpoint = self._random.choice(idle)
        await self._start(endpoint)
        await self._wait_until_ready()
        self._workers[endpoint].known |= known
        self._read(self._workers[endpoint])

    async def _start_some(self) -> None:
        idle = sorted(self.machines.keys() - self._workers.keys())
        await asyncio.gather(*map(self._start, self._random.sample(idle, self._random.randint(0, len(idle)))))

    async def _start_all(self) -> None:
        """Start one worker on each machine that has none, so that their number may have shrunk."""
        for endpoint, machine in self.machines.items():
            if all(worker.machine is not machine for worker in self._workers.values()):
                await self._start(endpoint)
        await self._wait_until_ready()

    def _copy_directory(self) -> Machine:
        """Return a machine that stays off with a copy of a directory, and returns at the end."""
        if (path := self._choose().machine.path) is None:
            return Machine(None)
        return Machine(shutil.copytree(path, self._directory / "old"))

    async def _crash(self, worker: Worker | None = None) -> None:
        worker = worker or self._choose()
        del self._workers[worker.member.endpoint]
        await self._cluster.kill(worker.member)

    async def _crash_all(self) -> None:
        for worker in list(self._workers.values()):
            await self._crash(worker)

    async def _crash_before_push(self) -> None:
        worker = self._choose()
        self._cluster.partition(worker.member, self.machines.keys() - {worker.member.endpoint})
        await self._write(worker=worker)
        await self._crash(worker)
        await self._heal()

    async def _stop(self) -> None:
        worker = self._choose()
        del self._workers[worker.member.endpoint]
        with suppress(DeliveryError):
            await self._cluster.stop(worker.member)

    async def _partition(self) -> None:
        side = self._random.sample(sorted(self.machines), self._random.randint(1, 2))
        self._cluster.partition(side, self.machines.keys() - set(side))

    async def _cut_link(self) -> None:
        self._cluster.network.cut(*self._random.sample(sorted(self.machines), 2), both=False)

    async def _pause(self) -> None:
        paused = self._choose()
        self._cluster.network.hang(paused.member.endpoint)
        for worker in self._workers.values():
            if worker is not paused:
                await self._write(worker=worker)
        await asyncio.sleep(self._random.choice([1.0, 8.0]))
        self._cluster.network.resume(paused.member.endpoint)

    async def _step_clock(self) -> None:
        self._choose().machine.clock_offset_seconds = self._random.choice([-1e8, -60.0, -0.5, 0.5, 60.0, 1e8])

    async def _heal(self) -> None:
        self._cluster.heal()
