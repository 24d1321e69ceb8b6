"""Limits the cost of searching a large range of ports on the local machine for members.

If each of n workers that start together called all the others, startup would open n * n connections, and their replies
would come too late. Instead, a worker calls a few ports at a time, from the lowest. When it finds a worker with a lower
endpoint that is also starting, it waits for that one, which either finds the cluster or starts it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from gossiper.core.identity.shadow import ShadowRound
from gossiper.errors import TransportError
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The number of seeds on the local machine up to which all of them are called at once.
SEEDS_WITHOUT_SCAN_MAX: Final = 8
#: The maximum number of ports that are called at a time, not counting those that are slow to reply.
CALLS_IN_FLIGHT_MAX: Final = 2
#: The time after which a call stops delaying the next one, in gossip intervals.
SLOW_CALL_INTERVALS: Final = 1


class PortScan:
    """Schedules the calls of a shadow round to the seeds that are on the node's own host."""

    def __init__(self, shadow: ShadowRound) -> None:
        self._shadow = shadow
        prefix = shadow.config.endpoint.rpartition(":")[0] + ":"
        seeds = frozenset(seed for seed in shadow.config.seeds if seed.startswith(prefix))
        self._seeds = seeds if shadow.config.is_seed and len(seeds) > SEEDS_WITHOUT_SCAN_MAX else frozenset()
        shadow.config = replace(shadow.config, waits_for_first_seed=bool(self._seeds))
        self._slots = asyncio.Semaphore(CALLS_IN_FLIGHT_MAX)
        self._pending_peers: set[str] = set()
        self.skipped_seeds: list[str] = []
        """The seeds that accepted a connection but did not reply."""

    async def call(self, peer: str, query: Callable[[], Awaitable[None]]) -> None:
        """Run ``query``, which calls ``peer``, when it is its turn, unless the call has become unnecessary."""
        if peer not in self._seeds or peer == self._shadow.source:  # The round waits for each call to its source.
            await query()
        elif peer not in self._pending_peers:
            self._pending_peers.add(peer)
            try:
                await self._call_in_turn(peer, query)
            finally:
                self._pending_peers.remove(peer)

    async def _call_in_turn(self, peer: str, query: Callable[[], Awaitable[None]]) -> None:
        async with asyncio.TaskGroup() as tasks, self._slots:
            if self._shadow.first_starting_seed in (None, peer):
                call = tasks.create_task(self._query(peer, query))
                await asyncio.wait([call], timeout=SLOW_CALL_INTERVALS * self._shadow.config.interval_seconds)

    async def _query(self, peer: str, query: Callable[[], Awaitable[None]]) -> None:
        await query()
        # No network lies between the two, so a port that does not reply in this protocol belongs to another program, or
        # to a member that is stalled. The start waits for neither, and the engine keeps calling them.
        error = self._shadow.get_failure(peer)
        if error is not None and error.retriable and error.reason in ("deadline", "unavailable"):
            logger.warning("starting without seed %s, which is stalled or belongs to another program: %s", peer, error)
            self.skipped_seeds.append(peer)
            self._shadow.handle_failure(peer, TransportError(str(error), reason=error.reason, retriable=False))
