"""What a node tells the cluster about itself while it runs: health, load, and until when its rows are whole."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from antientropy.errors import StoreError
from gossiper import ApplicationState, AsyncGossiper, GossipError
from gossiper_tools.kvstore.bootstrap import Bootstrap, NodeStore
from gossiper_tools.kvstore.config import ROWS_WHOLE_UNTIL
from gossiper_tools.kvstore.limits import ANNOUNCE_SECONDS, SIGN_OF_LIFE_SECONDS
from gossiper_tools.kvstore.membership import AWAITING_ROWS
from gossiper_tools.kvstore.replica import LocalReplica


class Announcer:
    """Of one running node."""

    def __init__(self, gossiper: AsyncGossiper, store: NodeStore, replica: LocalReplica, bootstrap: Bootstrap) -> None:
        self._gossiper = gossiper
        self._store = store
        self._replica = replica
        self._bootstrap = bootstrap
        self._told = ("", "")
        """Why it does not serve, and why it lacks rows."""

    async def run(self) -> None:
        """Until cancelled."""
        now = asyncio.get_running_loop().time
        told_whole_at = now()
        while True:
            await asyncio.sleep(ANNOUNCE_SECONDS)
            await self.tell_health()
            if self._gossiper.generation > self._bootstrap.generation:
                # Gossip was switched off and on: the rows here are those of its new generation.
                with suppress(StoreError):
                    await self._bootstrap.renew(self._gossiper.generation)
            if now() - told_whole_at >= SIGN_OF_LIFE_SECONDS:
                told_whole_at = now()
                await self.tell_whole()

    async def tell_health(self) -> None:
        """Whether this node serves, if that has changed. While gossip is off, the next look tries again."""
        missing = self._bootstrap.reason
        reason = self._replica.fault or missing
        if (reason, missing) != self._told:
            with suppress(GossipError):
                self._gossiper.set_health(serving=not reason, reason=reason)
                if missing != self._told[1]:
                    await self._gossiper.publish({AWAITING_ROWS: "true" if missing else None})
                self._told = (reason, missing)

    async def tell_whole(self) -> None:
        """Until when the rows are whole: first to the store, then to the others. So nobody knows of a later time."""
        with suppress(StoreError):
            await self._bootstrap.renew()
        with suppress(GossipError, StoreError):
            load = str(float(self._store.stored_bytes))  # as Cassandra writes it
            whole_until = str(self._bootstrap.whole_until)
            await self._gossiper.publish({ApplicationState.LOAD: load, ROWS_WHOLE_UNTIL: whole_until})
