"""Clusters of complete members in virtual time, for measuring dissemination and failure detection.

The members come from ``gossiper.testing``. Progress is followed through their events, because reading the views of
1,000 members would take longer than simulating them.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import Any, Final
from unittest import mock

from benchmarks.support.engines import add_members
from gossiper import AsyncGossiper, EndpointAlive, EndpointDead, EventsMissed, StateChanged
from gossiper.core.dissemination.rumours import RumourQueue
from gossiper.core.model.versions import Now
from gossiper.testing import MemoryCluster, MemoryNetwork, VirtualClock
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

AGE_SECONDS: Final = (3_600.0, 30 * 86_400.0)
LATENCY_SECONDS: Final = (0.001, 0.005)
#: The time between changes. It avoids the rate limit on pushes, and puts each change at a different phase of a round.
CHANGE_INTERVAL_SECONDS: Final = 0.77
WAIT_SECONDS_MAX: Final = 150.0


def _ignore_changes(*_: object, **__: object) -> None:
    """Queue no rumour. Unlike a mock, this does not keep the arguments of every call."""


def imitate_cassandra(variant: str) -> AbstractContextManager[object]:
    """Return a context in which the members of the variant ``Cassandra-style`` push no changes, as in Cassandra."""
    if variant != "Cassandra-style":
        return nullcontext()
    return mock.patch.object(RumourQueue, "add_changes", _ignore_changes)


class PowerOffNetwork(MemoryNetwork):
    """A network on which a member always fails together with its host."""

    def kill(self, endpoint: str, *, host: bool = False) -> None:  # noqa: ARG002 - overrides the method
        """Power off the host of a member that stops, so that no connection is refused or reset."""
        super().kill(endpoint, host=True)


class ObservedCluster(MemoryCluster):
    """A cluster that records what its members report. ``config`` applies to every member, and must contain ``seeds``.

    Messages take 1 to 5 ms. ``loss_rate`` is the fraction of requests that are dropped. The hosts of the members in
    ``dead_endpoints`` have failed.
    """

    def __init__(self, *, seed: int = 1, **config: Any) -> None:
        super().__init__(seed=seed, data_dir=None, **config)
        self.network = self._network = PowerOffNetwork()
        self.members: list[AsyncGossiper] = []
        self.loss_rate = 0.0
        self.dead_endpoints: set[str] = set()
        self.alive_peers: dict[str, set[str]] = defaultdict(set)
        """The peers that each member has reported as alive, and not as dead since."""
        self.falsely_convicted: set[str] = set()
        self._conviction_times: dict[str, dict[str, float]] = defaultdict(dict)
        self._receive_times: dict[str, list[float]] = {}
        self._event_tasks: list[asyncio.Task[None]] = []
        self.rng: Final = Random(seed)
        self.network.faults = self._choose_fault

    def _choose_seeds(self, endpoint: str) -> tuple[str, ...]:  # noqa: ARG002 - overrides the method
        """Skip the search for default seeds, which inspects every running member."""
        return ()

    def _choose_fault(self, message: Crossing) -> Fault:
        if message.is_request and self.loss_rate and self.rng.random() < self.loss_rate:
            return Fault(FaultKind.DROP)
        return Fault(FaultKind.DELAY, self.rng.uniform(*LATENCY_SECONDS))

    def observe(self, member: AsyncGossiper) -> None:
        """Add a running member to ``members``, and record its events."""
        self.members.append(member)
        self._event_tasks.append(asyncio.create_task(self._record_events(member)))

    async def _record_events(self, member: AsyncGossiper) -> None:
        observer = member.endpoint
        async for event in member.events():
            assert not isinstance(event, EventsMissed), f"{observer} has dropped events"
            if observer in self.dead_endpoints:
                continue
            if isinstance(event, EndpointAlive) and event.endpoint != observer:
                self.alive_peers[observer].add(event.endpoint)
            elif isinstance(event, EndpointDead):
                self.alive_peers[observer].discard(event.endpoint)
                if event.endpoint in self.dead_endpoints:
                    self._conviction_times[event.endpoint].setdefault(observer, self.now())
                else:
                    self.falsely_convicted.add(event.endpoint)
            elif isinstance(event, StateChanged) and event.endpoint != observer:
                self._record_change(observer, event)

    def _record_change(self, observer: str, event: StateChanged) -> None:  # noqa: ARG002 - for subclasses
        for key in self._receive_times.keys() & event.keys:
            self._receive_times[key].append(self.now())

    async def measure_changes(self, count: int) -> list[float]:
        """Let random members publish ``count`` changes. Return the seconds until all members knew each of them."""
        publish_times = {}
        for publisher in self.rng.sample(self.members, count):
            key = f"change{len(self._receive_times)}"
            publish_times[key], self._receive_times[key] = self.now(), []
            await publisher.publish({key: "new"})
            await asyncio.sleep(CHANGE_INTERVAL_SECONDS)
        await self.wait_until(
            lambda: all(len(times) >= len(self.members) - 1 for times in self._receive_times.values()), WAIT_SECONDS_MAX
        )
        return [self._receive_times[key][-1] - publish_time for key, publish_time in publish_times.items()]

    async def measure_crashes(self, count: int, interval_seconds: float) -> list[float]:
        """Power off ``count`` random hosts. Return the seconds until all other members had convicted each of them."""
        crash_times = {}
        for member in self.rng.sample(self.members, count):
            self.dead_endpoints.add(member.endpoint)
            crash_times[member.endpoint] = self.now()
            await self.kill(member)
            await asyncio.sleep(interval_seconds)
        observers = set(self.list_live_endpoints())
        await self.wait_until(
            lambda: all(self._conviction_times[endpoint].keys() >= observers for endpoint in crash_times),
            WAIT_SECONDS_MAX,
        )
        return [
            max(self._conviction_times[endpoint][observer] for observer in observers) - crash_time
            for endpoint, crash_time in crash_times.items()
        ]

    def list_live_endpoints(self) -> Sequence[str]:
        """Return the endpoints of the members whose hosts have not failed."""
        return [member.endpoint for member in self.members if member.endpoint not in self.dead_endpoints]

    def now(self) -> float:
        """Return the current virtual time in seconds."""
        return asyncio.get_running_loop().time()

    async def close(self) -> None:
        """Kill all members. A clean shutdown of 1,000 members would take minutes."""
        for member in self.nodes:
            await self.kill(member)
        await super().close()
        await asyncio.gather(*self._event_tasks)


class _Clock:
    """A clock that lags by ``behind_seconds``. Resetting the lag to 0 after startup simulates a long uptime."""

    def __init__(self, behind_seconds: float) -> None:
        self.behind_seconds = behind_seconds
        self._clock = VirtualClock()

    def now(self) -> Now:
        now = self._clock.now()
        return Now(now.monotonic + AGE_SECONDS[1] - self.behind_seconds, now.wall - self.behind_seconds)


class ConvergedCluster(ObservedCluster):
    """A cluster of long-running members whose tables are filled in directly.

    Uptimes range from an hour to 30 days, which gives digests their typical size. ``cold_start`` measures a
    cluster that starts by itself.
    """

    def __init__(self, *, seed: int = 1, **config: Any) -> None:
        super().__init__(seed=seed, seeds=(), **config)

    async def start(self, nodes: int) -> None:
        """Start all members in isolation within one gossip interval, then give each the states of all the others."""
        for _ in range(nodes):
            clock = _Clock(self.rng.uniform(*AGE_SECONDS))
            self.observe(await self.start_node(clock=clock.now))
            clock.behind_seconds = 0.0
            await asyncio.sleep(1.0 / nodes)
        runners = [member._runner for member in self.members]  # noqa: SLF001 - there is no public API for injecting state
        states = [runner.engine.state.table.local.build_state() for runner in runners]
        for runner, local_state in zip(runners, states, strict=True):
            runner.engine.state.table.now = runner.clock()
            add_members(runner.engine.state, [other for other in states if other is not local_state])
