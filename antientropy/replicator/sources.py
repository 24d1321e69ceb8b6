"""Tracks the other stores for one that is not filled, as the sources from which it could copy.

Each member gossips a :class:`~antientropy.replicator.replicas.Mark`. These rules hold:

1. A store that was seen filled is remembered, because a restart resets its mark, and its rows may still return.
2. A reply counts like a mark. The mark of a new store may arrive later than the stop of the store that it has replaced.
3. The end of a store is timed by the local clock. A gossiped time counts only for a member that was never seen up,
   because clocks may differ.
"""

import asyncio
import math

from antientropy.gossip import GONE_STATUSES
from antientropy.replicator.calls import Description
from antientropy.replicator.core.readiness import EndedStore, Situation
from antientropy.replicator.election import SLOT_INTERVALS
from antientropy.replicator.replicas import Mark, Members, Stores, get_identity, has_stopped, is_up, select_members
from gossiper import AsyncGossiper, EndpointView


class Sources:
    """Remembers which other stores of a keyspace one member has seen since its start."""

    def __init__(self, member: AsyncGossiper, keyspace: str) -> None:
        self._member, self._stores = member, Stores(member, keyspace)
        self._clock = asyncio.get_running_loop().time
        self._searched_at = math.inf
        self._once_filled: Members = {}
        """The last known members of each store that was seen filled. A restart resets its mark."""
        self._ended_at: dict[tuple[int, str], float] = {}
        """The time at which each of those members has crashed or stopped, or infinity while it is up."""

    def observe(self, replies: dict[str, Description]) -> tuple[Situation, Members]:
        """Return the situation of the other stores, and the members from which each running one can be copied."""
        if not self._member.environment.is_searching():
            self._searched_at = min(self._searched_at, self._clock())
        confirmed = {(reply.generation, endpoint) for endpoint, reply in replies.items() if reply.is_filled}

        def is_filled(view: EndpointView) -> bool:
            return self._stores.get_mark(view) is Mark.FILLED or get_identity(view) in confirmed

        # A member that is known only from an earlier run has generation 0. The search finds it if it runs.
        peers = self._stores.list_others(lambda view: view.generation > 0)
        running = select_members(peers, is_up)
        filled = select_members(running, is_filled)
        for name, views in peers.items():
            if name in self._once_filled or any(map(is_filled, views)):
                self._once_filled[name] = views
        identity = self._member.generation, self._member.endpoint
        older = select_members(running, lambda view: self._stores.is_filling(view) and get_identity(view) < identity)
        situation = Situation(
            name=self._stores.get_name_at(self._member.endpoint),
            filled=list(filled),
            unfilled=[name for name in running if name not in filled],
            ended=self._track_ends(peers),
            searched_at=self._searched_at,
            delay_seconds=len(older) * SLOT_INTERVALS * self._member.config.interval_seconds,
        )
        return situation, running | filled

    def _track_ends(self, peers: Members) -> list[EndedStore]:
        """Record the ends of the members of the stores that were seen filled, and return the stores that have ended."""
        known, self._ended_at, ended = self._ended_at, {}, []
        for name, views in list(self._once_filled.items()):
            # A store is no longer listed if it was removed, but also if another has taken its endpoint.
            if name not in peers and not any(map(self._is_superseded, views)):
                del self._once_filled[name]
                continue
            for view in views:
                identity = get_identity(view)
                if name in peers and is_up(view):
                    self._ended_at[identity] = math.inf
                else:
                    self._ended_at[identity] = min(self._clock(), known.get(identity, self._estimate_end(view)))
            ended_at, has_crashed = max((self._ended_at[get_identity(view)], not has_stopped(view)) for view in views)
            if ended_at < math.inf:
                ended.append(EndedStore(name, ended_at, has_crashed))
        return ended

    def _is_superseded(self, view: EndpointView) -> bool:
        current = self._member.member(view.endpoint) or view
        return current.generation != view.generation and current.status not in GONE_STATUSES

    def _estimate_end(self, view: EndpointView) -> float:
        """Return the time of a crash or a stop from gossip, or the current time if that does not have it."""
        # The generation is the time of the start, rounded down, and the heartbeat counts the intervals since.
        stopped_at = view.generation + 1 + view.heartbeat * view.interval_ms / 1000
        wall_time = stopped_at if has_stopped(view) else view.convicted_at
        return self._clock() - (self._member.environment.wall_clock() - wall_time if wall_time else 0)
