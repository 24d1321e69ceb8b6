"""The in-memory network with faults that are drawn from the seed."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass
from random import Random
from typing import Final

from gossiper.errors import PeerProtocolError
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind, MemoryNetwork
from tests.simulation.process import current_process
from tests.simulation.violation import Report, Violation

#: A message may be late by so much: less than any delay of propagation that repair is told.
LAG_SECONDS_MAX: Final = 3.0
#: Reasons for which an honest node may refuse an honest message.
REFUSALS_EXPECTED: Final = frozenset({"not_running", "wrong_receiver"})


@dataclass(slots=True)
class Links:
    """Probabilities per message, and the ordinary latency."""

    loss: float = 0.0
    lag: float = 0.0
    """Of being late."""
    repeat: float = 0.0
    """Of arriving twice."""
    repeat_seconds_max: float = LAG_SECONDS_MAX
    """When the copy comes at the latest; whoever listens there then gets it."""
    latency_seconds: tuple[float, float] = (0.001, 0.01)


class SimulatedNetwork(MemoryNetwork):
    """All links of one run."""

    def __init__(self, rng: Random, report: Report) -> None:
        super().__init__(self._draw)
        self._report = report
        self._rng = rng
        self.links = Links()
        self.slow_seconds: dict[str, float] = {}
        """Added to the latency of all that an endpoint sends and gets."""
        self.calm: frozenset[str] = frozenset()
        """Links among these endpoints are sound, whatever ``links`` says."""
        self.counts: Counter[str] = Counter()
        """Faults that messages met."""

    def cut_off(self, inside: Iterable[str], outside: Iterable[str], ways: str, *, heal: bool = False) -> None:
        """Cut or heal the links between two groups: ``both`` ways, ``out`` (of the first) or ``in``."""
        outside = list(outside)
        change = self.heal if heal else self.cut
        for endpoint in inside:
            for other in outside:
                if ways != "in":
                    change(endpoint, other, both=False)
                if ways != "out":
                    change(other, endpoint, both=False)

    def _draw(self, crossing: Crossing) -> Fault:
        rng, links = self._rng, self.links
        seconds = rng.uniform(*links.latency_seconds)
        if crossing.origin in self.calm and crossing.destination in self.calm:
            return Fault(FaultKind.DELAY, seconds)
        draw = rng.random()
        if draw < links.loss:
            self.counts["lost"] += 1
            return Fault(FaultKind.DROP)
        if draw < links.loss + links.repeat:
            self.counts["repeated"] += 1
            return Fault(FaultKind.REPEAT, rng.choice([0.0, 1.0]) * rng.uniform(0.0, links.repeat_seconds_max))
        if draw > 1.0 - links.lag:
            self.counts["late"] += 1
            seconds += rng.uniform(0.0, LAG_SECONDS_MAX)
        seconds += self.slow_seconds.get(crossing.origin, 0.0) + self.slow_seconds.get(crossing.destination, 0.0)
        return Fault(FaultKind.DELAY, seconds)

    async def call(self, source: str, target: str, service: str, method: str, data: bytes) -> bytes:
        """As every network does it; a killed process reaches nobody."""
        _check_alive()
        try:
            return await super().call(source, target, service, method, data)
        except PeerProtocolError as error:
            if error.reason not in REFUSALS_EXPECTED:
                self._report(Violation("honest_message_refused", f"{target} refuses a {method} of {source}: {error}"))
            raise

    def stream(
        self, source: str, target: str, service: str, method: str, requests: AsyncGenerator[bytes, None]
    ) -> AsyncGenerator[bytes, None]:
        """The same."""
        _check_alive()
        return super().stream(source, target, service, method, requests)


def _check_alive() -> None:
    process = current_process()
    if process is not None and not process.alive:
        raise ConnectionResetError("this process was killed")
