"""Starts the automatic repairs of one keyspace.

These rules hold:

1. A repair is due an interval after the last one, and when a replica joins or returns. One that did not complete is
   repeated with growing delays.
2. A replica announces its repair through gossip. No other starts one within the minimum distance of an announcement
   or of its own start, so a rollout does not cause a scan per worker.
3. Every replica may start a repair, because one that was paused does not see its own return. They take turns, and one
   whose last attempt failed goes last, because its own store may be the cause.
4. Only the end of a repair with the same replicas settles a due one. The coordinator may crash, or be on the other side
   of a partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from antientropy.core.hashing import token_of
from antientropy.errors import RepairError
from antientropy.repair.models import RepairState, RepairUpdate
from antientropy.replicator.replicas import GossipMembership, build_replica_key
from gossiper import (
    AsyncGossiper,
    EndpointAlive,
    EventsMissed,
    GossipError,
    StateChanged,
)
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The minimum distance between automatic repairs, unless their interval is shorter.
DISTANCE_SECONDS_MIN: Final = 30.0


class RepairTriggers:
    """Decides when this replica calls ``repair``. Run :meth:`watch` and :meth:`run` until they are cancelled."""

    def __init__(
        self,
        member: AsyncGossiper,
        keyspace: str,
        interval_seconds: float,
        repair: Callable[[], Coroutine[Any, Any, RepairUpdate]],
    ) -> None:
        self._member, self._keyspace, self._repair = member, keyspace, repair
        self._key = build_replica_key(keyspace)
        self._clock = asyncio.get_running_loop().time
        self._interval_seconds = interval_seconds
        self._distance_seconds = self._retry_seconds = min(DISTANCE_SECONDS_MIN, interval_seconds)
        self._due_at = self._last_repair_at = self._clock()
        self._has_failed = False

    async def watch(self) -> None:
        """Follow the other replicas."""
        async for event in self._member.events():
            match event:
                case EventsMissed():
                    self._due_at = self._clock()
                case EndpointAlive(new=view) if self._key in view.metadata:
                    self._due_at = self._clock()
                case StateChanged(endpoint, old, new, keys) if self._key in keys and endpoint != self._member.endpoint:
                    if self._key not in old.metadata:  # It was alive before its values arrived.
                        self._due_at = self._clock()
                        continue
                    self._last_repair_at = self._clock()
                    if new.metadata.get(self._key) == self._describe_replicas():
                        self._due_at = self._clock() + self._interval_seconds

    async def run(self) -> None:
        """Start each repair that is due, unless another replica is faster."""
        turn_seconds = self._member.config.interval_seconds
        while True:
            await asyncio.sleep(turn_seconds)
            if not self._is_due():
                continue
            replicas = self._list_live_replicas()
            rank = sum(endpoint < self._member.endpoint for endpoint in replicas)
            if self._has_failed:
                rank += len(replicas)
            await asyncio.sleep(2 * rank * turn_seconds)
            if self._is_due():
                await self._start_repair()

    def _is_due(self) -> bool:
        return self._clock() >= max(self._due_at, self._last_repair_at + self._distance_seconds)

    def _list_live_replicas(self) -> dict[str, int]:
        views = GossipMembership(self._member).list_replicas(self._keyspace)
        return {view.endpoint: view.generation for view in views if view.alive}

    def _describe_replicas(self) -> str:
        replicas = repr(sorted(self._list_live_replicas().items()))
        return f"{self._keyspace},{token_of(replicas.encode()):016x}"

    async def _start_repair(self) -> None:
        self._due_at = self._clock() + self._interval_seconds
        if len(self._list_live_replicas()) < 2 or not self._member.info().gossip_active:
            return
        replicas = self._describe_replicas()
        announcer = asyncio.create_task(self._keep_announcing())
        try:
            result = await self._repair()
            state, message = result.state, result.message
        except RepairError as error:
            state, message = RepairState.FAILED, str(error)
        finally:
            announcer.cancel()
        self._last_repair_at, self._has_failed = self._clock(), state is RepairState.FAILED
        if not self._has_failed:
            await self._announce(replicas)
        if state is not RepairState.COMPLETED:
            logger.warning("the automatic repair of keyspace %s did not complete: %s", self._keyspace, message)
            self._due_at = min(self._due_at, self._clock() + self._retry_seconds)
            self._retry_seconds = min(2 * self._retry_seconds, self._interval_seconds)
        else:
            self._retry_seconds = self._distance_seconds

    async def _keep_announcing(self) -> None:
        """Publish the key again and again, so that nobody starts a second repair during a long one."""
        while True:
            await self._announce(self._keyspace)
            await asyncio.sleep(self._distance_seconds / 2)

    async def _announce(self, value: str) -> None:
        with suppress(GossipError):  # That only costs the others another repair.
            await self._member.publish({self._key: value})
