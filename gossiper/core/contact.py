"""Counts the members that this node is in contact with, which the setting ``min_members`` requires of a leader.

Liveness alone is not enough. A node that cannot send still receives heartbeats, and a node that receives too few votes
keeps its suspects for ever.
"""

from __future__ import annotations

from typing import Final

from gossiper.core.application_states import Status
from gossiper.core.state import ClusterState
from gossiper.core.versions import to_wait_seconds

#: How long a silence lasts before it shows that this node is cut off, from one suspect or from all of its peers.
SILENCE_INTERVALS: Final = 10


class Contact:
    """The last reply that this node has received from any peer."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._silence_seconds = to_wait_seconds(SILENCE_INTERVALS, state.table.local.interval_seconds)
        self._replied_at = state.now.monotonic
        self._last_peer: str | None = None

    def record_reply(self, peer: str | None) -> None:
        """Record that a peer has replied, so a link works in both directions. None only restarts the silence."""
        self._replied_at, self._last_peer = self._state.now.monotonic, peer

    @property
    def peer_to_confirm(self) -> str | None:
        """The peer that replied last, if this node is about to count as cut off. Random choices can miss that peer."""
        is_late = self._state.now.monotonic - self._replied_at > self._silence_seconds / 2
        return self._last_peer if is_late and not self.is_cut_off else None

    @property
    def is_cut_off(self) -> bool:
        """Whether no peer has replied for a long time. Messages may still pass in one direction."""
        return self._state.now.monotonic - self._replied_at > self._silence_seconds

    def count_members(self) -> int:
        """Return the number of members that this node is in contact with, directly or not, including itself."""
        if self.is_cut_off:
            return 1
        state = self._state
        since = state.now.monotonic - self._silence_seconds
        recent_suspects = (member for member in state.peers.investigations if member.running_at > since)
        members = {state.table.local, *state.peers.live, *recent_suspects}
        return sum(member.status in (Status.NORMAL, Status.LEAVING) for member in members)
