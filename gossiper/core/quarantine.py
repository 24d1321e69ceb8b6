"""Two memories beside the table: endpoints that are gone for good, and peers of an earlier run.

``Quarantine``: who was removed, replaced or forgotten must not come back through a peer that has not heard of it
(CASSANDRA-2371, CASSANDRA-8260). A greater generation is a real restart and is let in.

``SavedPeers``: when the whole cluster restarts and one member stays dead, no node has state of it any more, so nobody
could replace or remove it (CASSANDRA-16213). Its host id and generation are still in the files of its peers. They are
told to nodes that ask before they start, and to the operator's ``remove``. They are never gossiped, and make nobody
alive.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from gossiper.core.application_states import GONE_EXPIRE_SECONDS, ApplicationState
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.core.versions import version_of

#: Endpoints in quarantine, at 100 bytes each; the oldest are dropped first.
QUARANTINE_MAX: Final = 10_000
FOR_EVER: Final = math.inf

#: ``SavedPeer.seen_seconds`` is in whole hours, so that the file is not written in every round.
SEEN_GRANULARITY_SECONDS: Final = 3600
#: The heartbeat in a state that no owner published; owners begin with 1.
REMEMBERED_HEARTBEAT: Final = 0


class Quarantine:
    """Endpoints that are gone, with the last generation that is refused."""

    def __init__(self) -> None:
        self._for_ever: dict[str, int] = {}
        self._for_a_while: dict[str, tuple[int, float]] = {}
        """Generation, and the monotonic time until which it is refused."""

    def __len__(self) -> int:
        """The number of endpoints."""
        return len(self._for_ever) + len(self._for_a_while)

    def add(self, endpoint: str, generation: int, until: float) -> None:
        """Refuse ``endpoint`` up to ``generation``, until a monotonic time or ``FOR_EVER``."""
        if until == FOR_EVER:
            self._for_ever[endpoint] = max(generation, self._for_ever.pop(endpoint, 0))
        else:
            self._for_a_while[endpoint] = (generation, until)
        for endpoints in (self._for_ever, self._for_a_while):
            if len(endpoints) > QUARANTINE_MAX:
                endpoints.pop(next(iter(endpoints)))

    def refuses(self, endpoint: str, generation: int, now: float) -> bool:
        """Whether what peers say of this generation must be ignored."""
        refused = self.last_refused(endpoint, now)
        return refused is not None and generation <= refused

    def refuses_for_ever(self, endpoint: str, generation: int) -> bool:
        """Whether this generation can never come back."""
        return generation <= self._for_ever.get(endpoint, -1)

    def last_refused(self, endpoint: str, now: float) -> int | None:
        """The last generation that is refused; None when none is."""
        generation, until = self._for_a_while.get(endpoint, (-1, now))
        refused = max(self._for_ever.get(endpoint, -1), generation if now < until else -1)
        return None if refused < 0 else refused

    def drop_past(self, now: float) -> None:
        """Let in again whose time is over."""
        self._for_a_while = {name: entry for name, entry in self._for_a_while.items() if entry[1] > now}


@dataclass(frozen=True, slots=True)
class SavedPeer:
    """A peer as it was last known; values that it never published are empty."""

    endpoint: str
    host_id: str
    datacenter: str
    rack: str
    generation: int
    seen_seconds: int = 0
    """When this node last saw it as a member, by the wall clock, in whole hours; 0: not known."""


def seen_now(wall_seconds: float) -> int:
    """``SavedPeer.seen_seconds`` of a peer that is a member now."""
    return int(wall_seconds) // SEEN_GRANULARITY_SECONDS * SEEN_GRANULARITY_SECONDS


class SavedPeers:
    """Peers of an earlier run of which nobody has told anything in this run.

    They are kept for three days after this node last saw them: as long as others remember a removal.
    """

    def __init__(self) -> None:
        self._peers: dict[str, SavedPeer] = {}
        self._endpoints: dict[str, str] = {}
        """By host id."""

    def __len__(self) -> int:
        """The number of peers."""
        return len(self._peers)

    def add(self, peers: Iterable[SavedPeer], wall_seconds: float) -> None:
        """Take those that have a host id and a generation; of two with one host id the newer one."""
        for peer in peers:
            known = self.with_host_id(peer.host_id)
            if not peer.host_id or not peer.generation or (known and known.generation >= peer.generation):
                continue
            if known:
                self.drop(known.endpoint)
            # A time in the future comes from a wrong clock.
            self.drop(peer.endpoint)
            self._endpoints[peer.host_id] = peer.endpoint
            self._peers[peer.endpoint] = replace(peer, seen_seconds=min(peer.seen_seconds, int(wall_seconds)))
        self.drop_past(wall_seconds)

    def drop(self, endpoint: str) -> None:
        """Forget a peer, if it is saved."""
        peer = self._peers.pop(endpoint, None)
        if peer is not None:
            del self._endpoints[peer.host_id]

    def drop_past(self, wall_seconds: float) -> None:
        """Forget those that were seen too long ago."""
        past = [peer for peer in self._peers.values() if wall_seconds >= peer.seen_seconds + GONE_EXPIRE_SECONDS]
        for peer in past:
            self.drop(peer.endpoint)

    def at(self, endpoint: str) -> SavedPeer | None:
        """The peer that was at ``endpoint``."""
        return self._peers.get(endpoint)

    def with_host_id(self, host_id: str) -> SavedPeer | None:
        """The peer that had ``host_id``."""
        return self._peers.get(self._endpoints.get(host_id, ""))

    def all(self) -> list[SavedPeer]:
        """All, ordered by endpoint."""
        return [peer for _, peer in sorted(self._peers.items())]


def refused_state(endpoint: str, generation: int, interval_ms: int) -> EndpointState:
    """Tells the node at ``endpoint`` that it is refused up to ``generation``."""
    return EndpointState(endpoint, generation, interval_ms, REMEMBERED_HEARTBEAT, 0, 0)


def saved_state(peer: SavedPeer, interval_ms: int) -> EndpointState:
    """Tells a node that is about to start of a saved peer."""
    host_id = VersionedValue(version_of(REMEMBERED_HEARTBEAT, 1), peer.host_id)
    values = ((str(ApplicationState.HOST_ID), host_id),)
    return EndpointState(peer.endpoint, peer.generation, interval_ms, REMEMBERED_HEARTBEAT, 0, 0, values)
