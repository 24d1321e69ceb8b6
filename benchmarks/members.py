"""A settled cluster of whole members in virtual time, for measuring how news spreads and how crashes are noticed.

The members are those of ``gossiper.testing``. 1,000 of them would need a million messages to find out that all are
alive; here each is told so. They have run for an hour to 30 days, so that digests are as small as they usually are.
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
    """The clocks of a member, which is young for as long as ``behind_seconds`` is not set to 0."""

    def __init__(self, behind_seconds: float) -> None:
        self.behind_seconds = behind_seconds
        self._clock = VirtualClock()

    def now(self) -> Now:
        now = self._clock.now()
        return Now(now.monotonic + AGE_SECONDS[1] - self.behind_seconds, now.wall - self.behind_seconds)


class SettledCluster(MemoryCluster):
    """Members that have known each other for long; ``config`` is that of all members.

    Messages take 1 to 5 ms. ``lost`` is the share that does not arrive; members in ``dead`` are cut off.
    """

    def __init__(self, *, seed: int = 1, **config: Any) -> None:
        super().__init__(seed=seed, seeds=(), data_dir=None, **config)
        self.lost = 0.0
        self.dead: set[str] = set()
        self._watching: list[asyncio.Task[None]] = []
        self.rng: Final = Random(seed)
        self.network.faults = self._fault

    def _fault(self, message: Crossing) -> Fault:
        if message.destination in self.dead or message.origin in self.dead:
            return Fault(FaultKind.DROP)
        if message.is_request and self.lost and self.rng.random() < self.lost:
            return Fault(FaultKind.DROP)
        return Fault(FaultKind.DELAY, self.rng.uniform(*LATENCY_SECONDS))

    async def start(self, nodes: int, on_event: Callable[[str, Event], None]) -> list[AsyncGossiper]:
        """Start all members within one gossip interval, each alone, then tell each of all others.

        ``on_event`` is called with the endpoint of a member and with what changed for it, from then on.
        """
        members = []
        for _ in range(nodes):
            clock = _Clock(self.rng.uniform(*AGE_SECONDS))
            members.append(await self.start_node(clock=clock.now))
            clock.behind_seconds = 0.0
            self._watching.append(asyncio.create_task(_watch(members[-1], on_event)))
            await asyncio.sleep(1.0 / nodes)
        runners = [member._runner for member in members]  # noqa: SLF001 - nothing public makes members friends
        states = [runner.engine.state.table.build_state(runner.engine.state.local_slot, 0) for runner in runners]
        for runner, own in zip(runners, states, strict=True):
            state = runner.engine.state
            state.now = runner.clock()
            state.apply((other for other in states if other is not own), own.endpoint)
            slots = state.table.used_slots()
            for slot in slots.tolist():
                state.table.set_liveness(slot, LivenessCode.ALIVE)
            state.table.needs_probe[slots] = False
            state.drain_events()
        return members

    def now(self) -> float:
        """Virtual seconds."""
        return asyncio.get_running_loop().time()

    async def close(self) -> None:
        """End all members without a word: 1,000 farewells to 1,000 members would take minutes."""
        for member in self.nodes:
            await self.kill(member)
        await super().close()


async def _watch(member: AsyncGossiper, on_event: Callable[[str, Event], None]) -> None:
    async for event in member.events():
        on_event(member.endpoint, event)
