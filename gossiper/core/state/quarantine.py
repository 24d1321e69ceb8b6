"""Records kept outside the endpoint table: quarantined endpoints and the saved peers of an earlier run.

``Quarantine`` prevents a removed or forgotten node from being reintroduced by a peer with stale state
(CASSANDRA-2371, CASSANDRA-8260). A higher generation is a real restart and is accepted.

``SavedPeers`` covers a member that stays dead across a full cluster restart. No node has gossip state for it, so it
could not be removed (CASSANDRA-16213). However, its peers still have its host id and generation on disk. These are
never gossiped, and never cause an endpoint to be marked alive.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from gossiper.core.model.application_states import GONE_EXPIRE_SECONDS
from gossiper.core.model.messages import EndpointState
from gossiper.core.model.recency import store_latest

#: The maximum number of endpoints per kind of quarantine, at 100 bytes each. The oldest entries are evicted first.
QUARANTINE_ENTRIES_MAX: Final = 10_000
FOREVER: Final = math.inf

#: The granularity of ``SavedPeer.seen_seconds``. Whole hours avoid rewriting the file in every round.
SEEN_GRANULARITY_SECONDS: Final = 3600
#: The heartbeat of a state that was not published by its owner. Real heartbeats start at 1.
PLACEHOLDER_HEARTBEAT: Final = 0


class Quarantine:
    """A record of dropped endpoints, with the highest rejected generation of each."""

    def __init__(self) -> None:
        self._permanent_entries: dict[str, int] = {}
        self._temporary_entries: dict[str, tuple[int, float]] = {}
        """The rejected generation of each endpoint, and the monotonic time at which the entry expires."""

    def add(self, endpoint: str, generation: int, until: float) -> None:
        """Quarantine all generations of ``endpoint`` up to and including ``generation``.

        The entry expires at the monotonic time ``until``. Pass ``FOREVER`` to make it permanent.
        """
        if until == FOREVER:
            generation = max(generation, self._permanent_entries.get(endpoint, 0))
            store_latest(self._permanent_entries, endpoint, generation, QUARANTINE_ENTRIES_MAX)
        else:
            store_latest(self._temporary_entries, endpoint, (generation, until), QUARANTINE_ENTRIES_MAX)

    def is_rejected(self, endpoint: str, generation: int, now: float) -> bool:
        """Return True if gossip about this generation of ``endpoint`` must be ignored."""
        rejected_generation = self.last_rejected_generation(endpoint, now)
        return rejected_generation is not None and generation <= rejected_generation

    def is_permanent(self, endpoint: str, generation: int) -> bool:
        """Return True if this generation of ``endpoint`` will never be accepted again."""
        return generation <= self._permanent_entries.get(endpoint, -1)

    def last_rejected_generation(self, endpoint: str, now: float) -> int | None:
        """Return the highest rejected generation of ``endpoint``, or None if it is not quarantined."""
        generation, until = self._temporary_entries.get(endpoint, (-1, now))
        rejected_generation = max(self._permanent_entries.get(endpoint, -1), generation if now < until else -1)
        return None if rejected_generation < 0 else rejected_generation

    def drop_expired(self, now: float) -> None:
        """Remove the temporary entries that have expired."""
        self._temporary_entries = {
            endpoint: entry for endpoint, entry in self._temporary_entries.items() if entry[1] > now
        }


@dataclass(frozen=True, slots=True)
class SavedPeer:
    """The last known details of a peer. Fields that the peer never published are empty strings."""

    endpoint: str
    host_id: str
    datacenter: str
    rack: str
    generation: int
    seen_seconds: int = 0
    """The Unix time at which the peer was last seen as a member, rounded down to the hour, or 0 if unknown."""
    is_stopped: bool = False
    """Whether the peer had announced its stop."""


def round_seen_time(wall_seconds: float) -> int:
    """Round a wall-clock time down to the granularity of ``SavedPeer.seen_seconds``."""
    return int(wall_seconds) // SEEN_GRANULARITY_SECONDS * SEEN_GRANULARITY_SECONDS


class SavedPeers(dict[str, SavedPeer]):
    """The peers saved by an earlier run that have not appeared in gossip during this run, by endpoint.

    Each peer is kept for three days after it was last seen, which matches how long the cluster remembers a removal.
    """

    def add(self, peers: Iterable[SavedPeer], wall_seconds: float) -> None:
        """Add the unexpired peers that have a host id and a generation."""
        for peer in peers:
            if not (peer.host_id and peer.generation):
                continue
            # Clamp the time, because one in the future must come from a wrong clock.
            self[peer.endpoint] = replace(peer, seen_seconds=min(peer.seen_seconds, int(wall_seconds)))
        self.drop_expired(wall_seconds)

    def drop_expired(self, wall_seconds: float) -> None:
        """Remove the peers that were last seen more than three days ago."""
        for peer in list(self.values()):
            if wall_seconds >= peer.seen_seconds + GONE_EXPIRE_SECONDS:
                del self[peer.endpoint]


def build_rejection_state(endpoint: str, generation: int, interval_ms: int) -> EndpointState:
    """Build the state that notifies a node that its generations up to ``generation`` are rejected."""
    return EndpointState(endpoint, generation, interval_ms, PLACEHOLDER_HEARTBEAT, 0, 0)
