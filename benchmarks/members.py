"""A converged cluster of complete members in virtual time, for measuring dissemination and failure detection.

The members come from ``gossiper.testing``. A cluster of 1,000 would need a million messages to confirm that every
member is alive, so that state is injected directly. Uptimes range from an hour to 30 days, which gives digests their
typical size.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any, Final

from gossiper import AsyncGossiper, Event
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.testing import MemoryCluster, VirtualClock
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

AGE_SECONDS: Final = (3_600.0, 30 * 86_400.0)
LATENCY_SECONDS: Final = (0.001, 0.005)


class _Clock:
    """A clock that lags by ``behind_seconds``. Resetting the lag to 0 after startup simulates a long uptime."""

    def __init__(self, behind_seconds: float) -> None:
        self.behind_seconds = behind_seconds
        self._clock = VirtualClock()

    def now(self) -> Now:
        now = self._clock.now()
        return Now(now.monotonic + AGE_SECONDS[1] - self.behind_seconds, now.wall - self.behind_seconds)


class ConvergedCluster(MemoryCluster):
    """A cluster of long-running members that have already converged. ``config`` applies to every member.

    Messages take 1 to 5 ms. ``loss_rate`` is the fraction of requests that are dropped. The members in
    ``dead_endpoints`` are disconnected from the network.
    """

    def __init__(self, *, seed: int = 1, **config: Any) -> None:
        super().__init__(seed=seed, seeds=(), data_dir=None, **config)
        self.loss_rate = 0.0
        self.dead_endpoints: set[str] = set()
        self._event_tasks: list[asyncio.Task[None]] = []
        self.rng: Final = Random(seed)
        self.network.faults = self._choose_fault

    def _choose_fault(self, message: Crossing) -> Fault:
        if message.destination in self.dead_endpoints or message.origin in self.dead_endpoints:
            return Fault(FaultKind.DROP)
        if message.is_request and self.loss_rate and self.rng.random() < self.loss_rate:
            return Fault(FaultKind.DROP)
        return Fault(FaultKind.DELAY, self.rng.uniform(*LATENCY_SECONDS))

    async def start(self, nodes: int, on_event: Callable[[str, Event], None]) -> list[AsyncGossiper]:
        """Start all members in isolation within one gossip interval, then give each the states of all the others.

        ``on_event`` is called with the endpoint of the observing member and each subsequent event.
        """
        members = []
        for _ in range(nodes):
            clock = _Clock(self.rng.uniform(*AGE_SECONDS))
            members.append(await self.start_node(clock=clock.now))
            clock.behind_seconds = 0.0
            self._event_tasks.append(asyncio.create_task(_forward_events(members[-1], on_event)))
            await asyncio.sleep(1.0 / nodes)
        runners = [member._runner for member in members]  # noqa: SLF001 - there is no public API for injecting state
        states = [runner.engine.state.table.build_state(runner.engine.state.local_slot, 0) for runner in runners]
        for runner, local_state in zip(runners, states, strict=True):
            state = runner.engine.state
            state.now = runner.clock()
            state.apply((other for other in states if other is not local_state), local_state.endpoint)
            slots = state.table.used_slots()
            for slot in slots.tolist():
                state.table.set_liveness(slot, LivenessCode.ALIVE)
            state.table.needs_probe[slots] = False
            state.drain_events()
        return members

    def now(self) -> float:
        """Return the current virtual time in seconds."""
        return asyncio.get_running_loop().time()

    async def close(self) -> None:
        """Kill all members. A clean shutdown of 1,000 members would take minutes."""
        for member in self.nodes:
            await self.kill(member)
        await super().close()


async def _forward_events(member: AsyncGossiper, on_event: Callable[[str, Event], None]) -> None:
    async for event in member.events():
        on_event(member.endpoint, event)
