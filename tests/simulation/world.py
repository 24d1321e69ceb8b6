"""Everything that one seed brings about: machines, network, truth and trace."""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter, deque
from pathlib import Path
from random import Random
from typing import Any, Final

from gossiper.testing.virtual_loop import START_MONOTONIC_SECONDS
from peerkit.tls.ca import issue, make_authority
from peerkit.tls.credentials import OPERATOR
from tests.simulation.machine import Machine
from tests.simulation.network import SimulatedNetwork
from tests.simulation.observer import Observer
from tests.simulation.options import Options, draw
from tests.simulation.owners import Owners
from tests.simulation.rows import Rows
from tests.simulation.store import StoreMachine
from tests.simulation.violation import Violation

#: Lines that a violation shows.
LINES_KEPT: Final = 60


class FaultsOverError(Exception):
    """The time of faults is over: what is broken outside of the core stays so."""


class World:
    """One run.

    Args:
        options: Of the run.
        directory: For the files of all machines.
    """

    def __init__(self, options: Options, directory: Path) -> None:
        self.options = options
        self.swarm = draw(options, self.stream("swarm"))
        self.owners = Owners()
        self.rows = Rows(options.seed, self.report)
        self.observers: dict[str, Observer] = {}
        self.network = SimulatedNetwork(self.stream("network"), self.report)
        self.machines: list[Machine] = []
        self.retired: set[Machine] = set()
        """Machines on which nothing will run any more."""
        self.counts: Counter[str] = Counter()
        """Faults and operations that happened."""
        self.core: list[Machine] | None = None
        """Once the faults are over: the machines among which all is put right."""
        self.violation: Violation | None = None
        self.broken = asyncio.Event()
        """A violation was found."""
        self.trace: deque[str] = deque(maxlen=LINES_KEPT)
        self._directory = directory
        self._authority = directory / "tls" if options.tls else None
        if self._authority is not None:
            make_authority(self._authority, "simulation")
            issue(self._authority, self._authority / OPERATOR, OPERATOR)
        self._hash = hashlib.sha256()
        self._over = asyncio.Event()

    def stream(self, name: str) -> Random:
        """Random numbers of one part: another part that draws more or less does not change them."""
        return Random(f"{self.options.seed}/{name}")

    def tell(self, line: str) -> None:
        """Add a line to the trace."""
        line = f"{asyncio.get_running_loop().time() - START_MONOTONIC_SECONDS:9.3f} {line}"
        self._hash.update(line.encode())
        self.trace.append(line)

    @property
    def digest(self) -> str:
        """Of the whole trace and of all messages: equal for equal runs."""
        messages = sorted(self.network.message_bytes.items())
        return hashlib.sha256(self._hash.digest() + repr(messages).encode()).hexdigest()[:16]

    def report(self, violation: Violation) -> None:
        """Keep the first violation; it ends the run."""
        self.violation = self.violation or violation
        self.broken.set()

    # -- machines ----------------------------------------------------------------------------------------------------

    def add_machine(self) -> Machine:
        """One more machine, on which nothing runs yet."""
        number = len(self.machines) + 1
        directory = self._directory / str(number)
        directory.mkdir()
        rng = self.stream(f"machine {number}")
        settings: dict[str, Any] = {
            "cluster_name": "simulation",
            "seeds": tuple(f"10.0.0.{seed}:7000" for seed in range(1, self.swarm.seeds + 1)),
            "interval_seconds": 1.0,
        }
        gossip = {
            "shadow_timeout_seconds": 10.0,
            "digest_form": "plain" if rng.random() < self.swarm.plain else "compact",
            "failure_detection": self.swarm.detection,
        }
        if self.options.store:
            settings |= {
                "gossip": gossip,
                "replication_factor": self.swarm.nodes,
                "repair_period_seconds": self.swarm.repair_period_seconds,
            }
            machine: Machine = StoreMachine(
                number, self.network, directory, rng, settings, rows=self.rows, lmdb=self.options.lmdb
            )
        else:
            machine = Machine(number, self.network, directory, rng, settings | gossip, authority=self._authority)
        machine.clock.offset_seconds = rng.uniform(-1.0, 1.0) * self.swarm.clocks_apart_seconds
        self.machines.append(machine)
        return machine

    def is_seed(self, machine: Machine) -> bool:
        """True when the others know its address at their start."""
        return machine.number <= self.swarm.seeds

    def may_lose_one(self) -> bool:
        """A cluster of less than three is none."""
        return len(self.machines) - len(self.retired) > 3

    async def revive(self, machine: Machine) -> None:
        """Start a node until that works, and put right what keeps it from starting, as an operator does."""
        while machine not in self.retired and (error := await self._start(machine)) is not None:
            self.tell(f"{machine.endpoint} does not start: {error}")
            self.counts["start refused"] += 1
            text = str(error)
            if "corrupt" in text:
                (machine.gossip_directory / "gossip.identity").unlink()
            elif "cannot replace" in text and "try again" not in text:
                machine.replaces = None
            elif "was removed" in text or "has left" in text:
                machine.renew()
            await asyncio.sleep(machine.rng.uniform(1.0, 5.0))
            if self._over.is_set() and (self.core is None or machine not in self.core):
                return

    async def _start(self, machine: Machine) -> Exception | None:
        error = await machine.start()
        if error is None and machine.member is not None:
            self.tell(f"{machine.endpoint} starts, generation {machine.member.generation}")
            asyncio.get_running_loop().create_task(self._watch(machine), name=f"watch {machine.endpoint}")
        return error

    async def _watch(self, machine: Machine) -> None:
        """A gossiper stops by itself only when it was removed; then its machine gets a new identity."""
        node, gossiper = machine.node, machine.member
        assert gossiper is not None
        await gossiper.wait_stopped()
        if machine.node is not node:
            return
        self.tell(f"{machine.endpoint} stopped by itself: {gossiper.failure}")
        self.counts["stopped by itself"] += 1
        if not self.owners.was_removed(machine.endpoint):
            self.report(Violation("stopped_without_reason", f"{machine.endpoint}: {gossiper.failure}"))
        await machine.crash()
        machine.renew()
        await self.revive(machine)

    # -- faults ------------------------------------------------------------------------------------------------------

    async def last(self, seconds: float) -> None:
        """Let a fault last for a while.

        Raises:
            FaultsOverError: the time of faults has ended before; what is broken stays so.
        """
        try:
            async with asyncio.timeout(seconds):
                await self._over.wait()
        except TimeoutError:
            return
        raise FaultsOverError

    def end_faults(self) -> None:
        """Nothing new happens from now on."""
        self._over.set()
