"""Elects the worker that fills a store. Several would scan the same databases at once.

These rules hold:

1. The oldest worker copies first. If it ends, the youngest takes over, because the next oldest is recycled next.
2. The worker that copies gossips a claim, so that the others leave the copy to it.
3. Without a claim, each worker claims after its own delay. The one that is due may be paused, and never claim.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final, cast

from antientropy.gossip import build_gossip_key, publish_changes
from antientropy.replicator.replicas import get_identity, get_scan_preference
from gossiper import AsyncGossiper, EndpointView, GossipError

#: The number of gossip intervals for which each worker, and each store, goes before the next.
SLOT_INTERVALS: Final = 3


class Election:
    """One worker's view of the election.

    Attributes:
        claim_key: The gossip key of the claim. Remove it once the store is filled.
        followed: The other worker that this one has last seen filling the store, if there was one.
    """

    def __init__(self, member: AsyncGossiper, keyspace: str) -> None:
        self.claim_key: Final = build_gossip_key("FILLED_BY_", keyspace)
        self.followed: EndpointView | None = None
        self._member = member
        self._clock = asyncio.get_running_loop().time
        self._unclaimed_since = math.inf

    async def try_to_claim(self, others: list[EndpointView]) -> bool:
        """Publish a claim and return True if this worker copies, and not one of the ``others`` that are filling."""
        if not self._is_elected(others):
            return False
        with suppress(GossipError):  # Without the claim, another worker copies too.
            await publish_changes(self._member, {self.claim_key: "1"})
        return True

    def _is_elected(self, others: list[EndpointView]) -> bool:
        local = cast("EndpointView", self._member.member(self._member.endpoint))
        workers = sorted([local, *others], key=get_identity)
        claimant = next((view for view in workers if view.get(self.claim_key)), None)
        copier = claimant or self.followed or workers[0]
        if copier is local:
            return True
        self.followed = copier
        self._unclaimed_since = math.inf if claimant else min(self._unclaimed_since, self._clock())
        rank = sorted(workers, key=lambda view: get_scan_preference(view, [copier])).index(local)
        return (
            self._clock() >= self._unclaimed_since + (rank + 1) * SLOT_INTERVALS * self._member.config.interval_seconds
        )
