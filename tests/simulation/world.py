"""The state of one simulation run: its machines, network, ground truth and trace."""

import asyncio
import hashlib
from collections import Counter, deque
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Any, Final

from gossiper.testing.virtual_loop import START_MONOTONIC_SECONDS
from tests.simulation.jobs.machine import JobMachine
from tests.simulation.jobs.oracle import Runs
from tests.simulation.machine import Machine
from tests.simulation.network import SimulatedNetwork
from tests.simulation.observer import Observer
from tests.simulation.options import Options, draw_swarm
from tests.simulation.owners import Owners
from tests.simulation.tenures import LeaderMachine, Tenures
from tests.simulation.violation import Violation

#: The number of trace lines that are shown with a violation.
TRACE_LINES_MAX: Final = 60


class FaultPhaseEndedError(Exception):
    """Raised inside an active fault when the fault phase ends, to skip the code that would undo the fault."""


class World:
    """The state of one simulation run.

    Args:
        options: The options of the run.
        directory: The directory that holds the files of all machines.
    """

    def __init__(self, options: Options, directory: Path) -> None:
        self.options = options
        self.swarm = draw_swarm(options, self.create_rng("swarm"))
        self.owners = Owners()
        self.observers: dict[str, Observer] = {}
        self.network = SimulatedNetwork(self.create_rng("network"), self.report)
        self.machines: list[Machine] = []
        self.retired: set[Machine] = set()
        """The machines that will never run a node again."""
        self.counts: Counter[str] = Counter()
        """The number of faults and operations so far, by kind."""
        self.measurements: dict[str, float] = {}
        self.tenures = Tenures(self.report, self.log, self.counts)
        self.core: list[Machine] | None = None
        """The machines that are healed after the fault phase, or None until then."""
        self.violation: Violation | None = None
        self.violation_found = asyncio.Event()
        """An event that is set when a violation is found."""
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        self._directory = directory
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop, which is remembered because a simulated thread job logs without a running one."""
        self._hash = hashlib.sha256()
        self._faults_over = asyncio.Event()

    @cached_property
    def runs(self) -> Runs:
        """The history of the job in a run with ``schedules``."""
        assert self.swarm.plan is not None
        return Runs(self.swarm.plan, self.report, self.log, self.counts)

    def create_rng(self, name: str) -> Random:
        """Create an independent random number generator, seeded with the run's seed and ``name``."""
        return Random(f"{self.options.seed}/{name}")

    def log(self, line: str) -> None:
        """Add a line to the trace, without the temporary directory, which differs between replays."""
        self._loop = self._loop or asyncio.get_running_loop()
        line = line.replace(str(self._directory), "...")
        line = f"{self._loop.time() - START_MONOTONIC_SECONDS:9.3f} {line}"
        self._hash.update(line.encode())
        self.trace.append(line)

    def measure(self, name: str, value: float) -> None:
        """Record a measurement, whose range over all seeds is printed at the end."""
        self.log(f"{name}: {value:.3f}")
        self.measurements[name] = value

    @property
    def digest(self) -> str:
        """A hash of the full trace and the message traffic. Identical runs have the same hash."""
        messages = sorted(self.network.message_bytes.items())
        return hashlib.sha256(self._hash.digest() + repr(messages).encode()).hexdigest()[:16]

    def report(self, violation: Violation) -> None:
        """Record ``violation`` unless there is an earlier one, and end the run."""
        self.violation = self.violation or violation
        self.violation_found.set()

    # -- machines ----------------------------------------------------------------------------------------------------

    def add_machine(self) -> Machine:
        """Add a machine without starting a node on it."""
        number = len(self.machines) + 1
        directory = self._directory / str(number)
        directory.mkdir()
        rng = self.create_rng(f"machine {number}")
        settings: dict[str, Any] = {
            "cluster_name": "simulation",
            "seeds": tuple(f"10.0.0.{seed}:7000" for seed in range(1, self.swarm.seeds + 1)),
            "interval_seconds": 1.0,
            "fanout": self.create_rng(f"fanout {number}").choice([1, 1, 1, 2, 3, 4]),
            "join_timeout_seconds": 10.0,
            "failure_detection": self.swarm.detection,
        }
        if self.options.leaders:
            settings["min_members"] = self.swarm.min_members
            machine: Machine = LeaderMachine(
                number, self.network, directory, rng, settings, tenures=self.tenures, report=self.report, log=self.log
            )
        elif self.options.schedules:
            machine = JobMachine(number, self.network, directory, rng, settings, runs=self.runs)
        else:
            machine = Machine(number, self.network, directory, rng, settings)
        machine.clock.offset_seconds = rng.uniform(-1.0, 1.0) * self.swarm.clock_skew_seconds
        self.machines.append(machine)
        return machine

    def is_seed(self, machine: Machine) -> bool:
        """Return True if ``machine`` is in the seed list that nodes start with."""
        return machine.number <= self.swarm.seeds

    def can_retire_machine(self) -> bool:
        """Return True if at least three machines would remain after retiring one."""
        return len(self.machines) - len(self.retired) > 3

    async def revive(self, machine: Machine) -> None:
        """Start a node, retrying after each failure and fixing its cause as an operator would.

        Retries stop if the machine is retired, or if the fault phase has ended and the machine is not in the core.
        """
        while machine not in self.retired and (error := await self._start(machine)) is not None:
            self.log(f"{machine.endpoint} failed to start: {error}")
            self.counts["start failed"] += 1
            text = str(error)
            if "corrupt" in text:
                (machine.gossip_directory / "gossip.identity").unlink()
            await asyncio.sleep(machine.rng.uniform(1.0, 5.0))
            if self._faults_over.is_set() and (self.core is None or machine not in self.core):
                return

    async def _start(self, machine: Machine) -> Exception | None:
        error = await machine.start()
        if error is None and machine.member is not None:
            self.log(f"{machine.endpoint} started with generation {machine.member.generation}")
            asyncio.get_running_loop().create_task(self._watch(machine), name=f"watch {machine.endpoint}")
        return error

    async def _watch(self, machine: Machine) -> None:
        """Report a gossiper that stops by itself, unless its disk or its clock has kept it from joining."""
        node, gossiper = machine.node, machine.member
        if gossiper is None:  # A fault has ended the node before this task began.
            return
        await gossiper.wait_stopped()
        if machine.node is not node:
            return
        if not gossiper.has_joined and any(
            cause in str(gossiper.failure) for cause in ("cannot write", "clock was wrong")
        ):
            self.log(f"{machine.endpoint} failed to start: {gossiper.failure}")
            await machine.crash()
            await self.revive(machine)
            return
        self.report(Violation("unexpected_stop", f"{machine.endpoint} stopped by itself: {gossiper.failure}"))

    # -- faults ------------------------------------------------------------------------------------------------------

    async def hold_fault(self, seconds: float) -> None:
        """Keep the calling fault in effect by waiting for the given number of ``seconds``.

        Raises:
            FaultPhaseEndedError: If the fault phase ends first, in which case the fault is not undone.
        """
        try:
            async with asyncio.timeout(seconds):
                await self._faults_over.wait()
        except TimeoutError:
            return
        raise FaultPhaseEndedError

    def end_faults(self) -> None:
        """End the fault phase."""
        self._faults_over.set()
