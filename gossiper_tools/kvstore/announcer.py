"""Publishes a running node's health, load and checkpoint time through gossip."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from antientropy.errors import StoreError
from gossiper import AsyncGossiper, GossipError
from gossiper.core.application_states import ABSENT_MEMBERS_KEY, ApplicationState
from gossiper_tools.kvstore.bootstrap import Bootstrap, NodeStore
from gossiper_tools.kvstore.config import ROWS_COMPLETE_UNTIL_KEY
from gossiper_tools.kvstore.limits import (
    ABSENT_REPLICAS_SHOWN_MAX,
    ANNOUNCE_INTERVAL_SECONDS,
    CHECKPOINT_INTERVAL_SECONDS,
)
from gossiper_tools.kvstore.membership import LIST_DIGEST_KEY, ClusterMembership
from gossiper_tools.kvstore.replica import LocalReplica


class Announcer:
    """Keeps the gossip state of one running node up to date."""

    def __init__(
        self,
        gossiper: AsyncGossiper,
        store: NodeStore,
        replica: LocalReplica,
        bootstrap: Bootstrap,
        membership: ClusterMembership,
    ) -> None:
        self._membership = membership
        self._gossiper = gossiper
        self._store = store
        self._replica = replica
        self._bootstrap = bootstrap
        self._published_reason = ""
        self._published_values: Mapping[str, str | None] = {}

    async def run(self) -> None:
        """Publish health changes and periodic checkpoints until the task is canceled."""
        now = asyncio.get_running_loop().time
        last_checkpoint_at = now()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(ANNOUNCE_INTERVAL_SECONDS):
                    await self._bootstrap.changed.wait()
            self._bootstrap.changed.clear()
            await self.publish_health()
            await self._bootstrap.save_replicas()
            if self._gossiper.generation > self._bootstrap.generation:
                # Gossip was disabled and enabled again, so the checkpoint must cover its new generation.
                with suppress(StoreError):
                    await self._bootstrap.write_checkpoint(self._gossiper.generation)
            if now() - last_checkpoint_at >= CHECKPOINT_INTERVAL_SECONDS:
                last_checkpoint_at = now()
                await self.publish_checkpoint()

    async def publish_health(self) -> None:
        """Publish this node's health if it has changed. If gossip is disabled, the next call retries."""
        with suppress(GossipError):
            absent_replicas = self._membership.list_absent_replicas()[:ABSENT_REPLICAS_SHOWN_MAX]
            reason = self._replica.disk_error or self._bootstrap.reason
            values = {
                **self._bootstrap.gossip_values,
                LIST_DIGEST_KEY: self._bootstrap.replicas.digest,
                ABSENT_MEMBERS_KEY: " ".join(entry.host_id for entry in absent_replicas) or None,
            }
            if reason != self._published_reason:
                self._gossiper.set_health(serving=not reason, reason=reason)
                self._published_reason = reason
            if values != self._published_values:
                await self._gossiper.publish(values)
                self._published_values = values

    async def publish_checkpoint(self) -> None:
        """Write a checkpoint, and then publish its time together with the node's load.

        The checkpoint is written first, so that no peer ever knows a later time than the one on disk.
        """
        with suppress(StoreError):
            await self._bootstrap.write_checkpoint()
        with suppress(GossipError, StoreError):
            load = str(float(self._store.stored_bytes))  # Cassandra formats the load as a float.
            complete_until = str(self._bootstrap.complete_until)
            await self._gossiper.publish({ApplicationState.LOAD: load, ROWS_COMPLETE_UNTIL_KEY: complete_until})
