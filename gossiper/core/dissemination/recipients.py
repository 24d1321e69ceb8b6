"""The peers that may be running, and should therefore receive what this node broadcasts.

Rumours go to neighbors, which are marked alive. Marking takes a few round trips, during which a member that has just
started would neither reach anybody nor be reached. Two more groups close that gap:

* Reported peers: the members that this node learned of in its own shadow round, until their states arrive.
* Newcomers: the nodes whose shadow round this node has answered recently.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from random import Random
from typing import Final

from gossiper.core.events import EndpointDead, Event
from gossiper.core.messages import Liveness
from gossiper.core.overlay import Overlay
from gossiper.core.state import ClusterState

#: The number of gossip intervals for which a node is a newcomer after its last shadow request.
NEWCOMER_INTERVALS: Final = 5
#: The maximum number of newcomers. The oldest is dropped first, because the cluster probably knows it by then.
NEWCOMERS_MAX: Final = 16


class Recipients:
    """Tracks the peers that may be running.

    Args:
        state: The local view of the cluster.
        overlay: The neighbors of this node.
        reported_peers: The members that the shadow round reported as running, and whether each of them replied itself.
        interval_seconds: The gossip interval.
        rng: The source of randomness for :meth:`rank`.
    """

    def __init__(
        self,
        state: ClusterState,
        overlay: Overlay,
        reported_peers: Mapping[str, bool],
        interval_seconds: float,
        rng: Random,
    ) -> None:
        self._state, self._overlay = state, overlay
        self._reported_peers = reported_peers
        self._newcomer_seconds = NEWCOMER_INTERVALS * interval_seconds
        self._rng = rng
        self._newcomers: dict[str, float] = {}
        """The monotonic time until which each endpoint is a newcomer, oldest first."""

    def record_newcomer(self, endpoint: str) -> None:
        """Record that ``endpoint`` is starting and has asked this node about the cluster."""
        self._newcomers.pop(endpoint, None)
        self._newcomers[endpoint] = self._state.now.monotonic + self._newcomer_seconds
        if len(self._newcomers) > NEWCOMERS_MAX:
            del self._newcomers[next(iter(self._newcomers))]

    def handle_events(self, events: Iterable[Event]) -> None:
        """Forget the newcomers that have stopped. The conviction of an earlier run at that address does not count."""
        for event in events:
            if isinstance(event, EndpointDead) and event.reason != "convicted":
                self._newcomers.pop(event.endpoint, None)

    @property
    def newcomers(self) -> list[str]:
        """The nodes that have started recently, and that other members may not know yet."""
        return [endpoint for endpoint, until in self._newcomers.items() if self._state.now.monotonic < until]

    @property
    def neighbors(self) -> tuple[str, ...]:
        """The peers to which rumours are pushed first."""
        return self._overlay.neighbors

    def list_all(self) -> list[str]:
        """Return all peers that may be running."""
        table = self._state.table
        known_peers = (
            peer.endpoint for peer in table if peer.liveness is not Liveness.DOWN and peer is not table.local
        )
        reported_peers = (peer for peer in self._reported_peers if table.get(peer, 0) is not None)
        return list(dict.fromkeys((*known_peers, *reported_peers, *self.newcomers)))

    def rank(self) -> list[str]:
        """Return all peers that may be running in random order, but with the neighbors and other live peers first."""
        peers = self.list_all()
        live_peers = {peer.endpoint for peer in self._state.peers.live}
        ranked_peers = sorted(
            self._rng.sample(peers, len(peers)),
            key=lambda peer: (peer not in live_peers, not live_peers and not self._reported_peers.get(peer)),
        )
        return list(dict.fromkeys((*self.neighbors, *ranked_peers)))
