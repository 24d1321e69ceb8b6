"""The ground truth for leadership: every tenure, a store that keeps the highest token, and the leaders' job.

Everything is observed through the public API, as an application would see it.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from gossiper import AsyncGossiper, EndpointDead, Event, LeaderChanged, NotRunningError, Tenure
from tests.simulation.machine import Machine
from tests.simulation.process import Process
from tests.simulation.violation import Report, Violation

ROLE: Final = "cron"
#: The time between two writes of a leader.
_WRITE_PERIOD_SECONDS: Final = 0.25
#: The fraction of writes that are delayed on their way to the store, and their maximum delay.
_LATE_WRITE_FRACTION: Final = 0.05
_WRITE_DELAY_SECONDS_MAX: Final = 3.0


@dataclass(eq=False, slots=True)
class Reign:
    """One tenure, identified by the event that began it rather than by its token."""

    endpoint: str
    token: int
    began_at: float
    accepted_at: float = -1.0
    """The time at which the store last accepted one of its writes."""


class Tenures:
    """The history of all tenures, and the store to which they write."""

    def __init__(self, report: Report, log: Callable[[str], None], counts: Counter[str]) -> None:
        self._report, self._log, self._counts = report, log, counts
        self.history: list[Reign] = []
        self.marked_down_at: dict[tuple[str, str], float] = {}
        """The time at which each (observer, endpoint) was last marked down."""
        self.highest_token = 0
        self._writers: list[Reign] = []
        """The tenures whose writes the store has accepted, in order."""

    def begin(self, endpoint: str, token: int, previous: Reign | None) -> Reign:
        """Check and record a new tenure. ``previous`` is the member's own tenure that it directly follows."""
        self._log(f"{endpoint} leads with token {token}")
        self._counts["tenures"] += 1
        for other in self.history:
            if other.token == token:
                self._report(Violation("token_shared", f"{endpoint} and earlier {other.endpoint} have token {token}"))
        if previous is not None and all(other.token <= previous.token for other in self.history):
            detail = f"{endpoint} changed its token from {previous.token} to {token}, although nobody had outbid it"
            self._report(Violation("token_changed", detail))
        self.history.append(Reign(endpoint, token, asyncio.get_running_loop().time()))
        return self.history[-1]

    def write(self, reign: Reign, token: int) -> bool:
        """Return True if the store accepts a write with ``token``, which it does unless it has seen a higher one."""
        if token < self.highest_token:
            self._counts["writes rejected"] += 1
            return False
        self._counts["writes accepted"] += 1
        if reign not in self._writers[-1:]:
            if reign in self._writers:
                detail = f"the store accepted {reign.endpoint} again after {self._writers[-1].endpoint}"
                self._report(Violation("tenure_accepted_again", detail))
            self._writers.append(reign)
        self.highest_token, reign.accepted_at = token, asyncio.get_running_loop().time()
        return True


class LeaderMachine(Machine):
    """A machine whose gossiper is a candidate for ``ROLE``, and writes to the store while it leads."""

    def __init__(self, *args: Any, tenures: Tenures, report: Report, log: Callable[[str], None]) -> None:
        super().__init__(*args)
        self._tenures, self._report, self._log = tenures, report, log
        self._nodes_at_address: list[AsyncGossiper] = []

    @property
    def highest_generation(self) -> int:
        """The highest generation of any node that has run at the current address."""
        highest = 0
        for node in self._nodes_at_address:
            with suppress(NotRunningError):  # A node that failed to start has no generation.
                highest = max(highest, node.generation)
        return highest

    @property
    def is_leading(self) -> bool:
        """Whether the node on this machine names itself as the leader."""
        leader = None if self.member is None else self.member.leader(ROLE)
        return leader is not None and leader.is_local

    def move(self) -> None:
        """Assign a new address, at which no node has run."""
        super().move()
        self._nodes_at_address.clear()

    def create_node(self, process: Process) -> AsyncGossiper:
        """Create a gossiper with the job and an observer of its events."""
        gossiper, tenures, endpoint = super().create_node(process), self._tenures, self.endpoint
        assert isinstance(gossiper, AsyncGossiper)
        self._nodes_at_address.append(gossiper)
        loop = asyncio.get_running_loop()
        current: Reign | None = None
        reigns: dict[int, Reign] = {}

        def observe(event: Event) -> None:
            nonlocal current
            if isinstance(event, EndpointDead):
                tenures.marked_down_at[endpoint, event.endpoint] = loop.time()
            if not isinstance(event, LeaderChanged):
                return
            if event.leader is not None and event.leader.is_local:
                current = reigns[event.leader.token] = tenures.begin(endpoint, event.leader.token, current)
            elif current is not None:
                self._log(f"{endpoint} steps down for {event.leader and event.leader.endpoint}")
                current = None

        async def lead(tenure: Tenure) -> None:
            while True:
                await asyncio.sleep(self.rng.uniform(0.5, 1.5) * _WRITE_PERIOD_SECONDS)
                leader = gossiper.leader(ROLE)
                if not tenure.is_active or leader is None or not process.alive:
                    continue
                if (leader.endpoint, leader.token) != (endpoint, tenure.token):
                    self._report(Violation("token_changed", f"{endpoint} names {leader} during {tenure}"))
                if self.rng.random() < _LATE_WRITE_FRACTION:
                    # This write arrives even if its tenure or process has ended, and its reply is lost.
                    seconds = self.rng.uniform(0.0, _WRITE_DELAY_SECONDS_MAX)
                    loop.call_later(seconds, tenures.write, reigns[tenure.token], leader.token)
                elif not tenures.write(reigns[tenure.token], leader.token):
                    with suppress(NotRunningError):
                        gossiper.report_higher_token(ROLE, tenures.highest_token)

        gossiper.on_event(observe)
        gossiper.run_while_leader(ROLE, lead)
        return gossiper
