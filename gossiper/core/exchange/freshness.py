"""Tracks whether the local view is current, as this node's recent calls show it.

Liveness alone is not enough. A node that cannot send still receives heartbeats, and a node that wakes from a pause
considers everything unchanged.
"""

from typing import Final

from gossiper.core.model.member import NEVER
from gossiper.core.model.versions import to_wait_seconds
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.overlay import RUMOUR_NEIGHBORS

#: How long a digest exchange shows that the view is current.
CURRENT_INTERVALS: Final = 2
#: How long no exchange shows that after a pause. The peer may have been paused too, as on a host that was frozen.
AFTER_PAUSE_INTERVALS: Final = 5
#: After a longer pause, the view is outdated even if this node knows no peer.
LONG_PAUSE_INTERVALS: Final = 10


class Freshness:
    """The last reply that this node has received from any peer, and the exchanges that keep its view current.

    Attributes:
        last_peer: The peer that replied last, if any has.
        replied_at: The monotonic time of that reply, or of this node's start.
        paused_until: The monotonic time at the end of the last pause in which the peers may have convicted this node.
    """

    def __init__(self, state: ClusterState) -> None:
        self.last_peer: str | None = None
        self.replied_at = state.now.monotonic
        self._state = state
        self._interval_seconds = state.table.local.interval_seconds
        self.paused_until = self._exchanged_at = self._outdated_until = NEVER
        self._needs_exchanges = False

    def record_reply(self, peer: str | None) -> None:
        """Record that a peer has replied, so a link works in both directions. None only restarts the silence."""
        self.replied_at, self.last_peer = self._state.now.monotonic, peer

    def record_exchange(self) -> None:
        """Record that a peer has just sent everything that this node lacked."""
        self._exchanged_at = self._state.now.monotonic

    def record_pause(self, late_seconds: float) -> None:
        """Record that a pause has made a round so late that the peers may have convicted this node."""
        self.paused_until = self._state.now.monotonic
        # After a long silence, there may be a new member that this node has yet to meet. If shorter pauses counted, a
        # single process that blocks often would never have a current view.
        if late_seconds > to_wait_seconds(LONG_PAUSE_INTERVALS, self._interval_seconds):
            self._outdated_until = self._recovering_until

    @property
    def _recovering_until(self) -> float:
        return self.paused_until + AFTER_PAUSE_INTERVALS * self._interval_seconds

    @property
    def has_paused(self) -> bool:
        """Whether this process has just resumed from a pause in which the peers may have convicted it."""
        return self._state.now.monotonic < self._recovering_until

    def request_exchanges(self) -> None:
        """Have the engine exchange digests after this event, when everything has been published."""
        self._needs_exchanges = True

    def take_exchange_peers(self) -> tuple[str, ...]:
        """Return the peers for the exchanges that were requested since the last call."""
        if not self._needs_exchanges:
            return ()
        self._needs_exchanges = False
        return self._state.overlay.neighbors[:RUMOUR_NEIGHBORS] or self._returning_peers

    @property
    def is_view_current(self) -> bool:
        """Whether this node would know of a value that another member has recently published."""
        peers, now = self._state.peers, self._state.now.monotonic
        if now < self._outdated_until:
            return False
        if not (peers.live or peers.investigations or self._returning_peers):
            # In a reload, two new members may discover each other just as they learn that the old ones have stopped.
            return all(peers.get_unjudged_until(member) <= now for member in peers.absent)
        return (
            self._exchanged_at >= self._recovering_until
            and now - self._exchanged_at < CURRENT_INTERVALS * self._interval_seconds
        )

    @property
    def _returning_peers(self) -> tuple[str, ...]:
        """The peer that has just replied although it is down, if any. It may know what this node has missed."""
        member = self._state.table.get(self.last_peer or "")
        if member is None or member.is_alive or member.is_stopped or not member.was_alive:
            return ()
        since = max(member.down_at, self._state.now.monotonic - CURRENT_INTERVALS * self._interval_seconds)
        return (member.endpoint,) if self.replied_at > since else ()
