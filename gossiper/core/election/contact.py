"""Tracks this node's contact with the cluster, as its recent calls show it.

Liveness alone is not enough. A node that cannot send still receives heartbeats, a node that receives too few votes
keeps its suspects for ever, and a node that wakes from a pause considers everything unchanged.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from gossiper.core.application_states import Status
from gossiper.core.dissemination.rumours import FANOUT
from gossiper.core.member import NEVER
from gossiper.core.state import ClusterState
from gossiper.core.versions import to_wait_seconds

#: How long a silence lasts before it shows that this node is cut off, from one suspect or from all of its peers.
SILENCE_INTERVALS: Final = 10
#: How long a peer must have been alive to count for this node's side of a partition that is healing.
STEADY_INTERVALS: Final = 10
#: How long a digest exchange shows that the view is current.
CURRENT_INTERVALS: Final = 2
#: How long no exchange shows that after a pause. The peer may have been paused too, as on a host that was frozen.
AFTER_PAUSE_INTERVALS: Final = 5
#: The statuses of the members that count for a side.
MEMBER_STATUSES: Final = (Status.NORMAL, Status.LEAVING)


class MemberCounts(NamedTuple):
    """Numbers of members that have not stopped, including this node. Each is at most the one before it."""

    known: int
    running: int
    alive: int
    steady: int
    """Those that have been alive for ``STEADY_INTERVALS``."""


class Contact:
    """The last reply that this node has received from any peer, and the exchanges that keep its view current."""

    def __init__(self, state: ClusterState, min_members: int) -> None:
        self._state, self._min_members = state, min_members
        self._interval_seconds = state.table.local.interval_seconds
        self._silence_seconds = to_wait_seconds(SILENCE_INTERVALS, self._interval_seconds)
        self._replied_at = state.now.monotonic
        self._last_peer: str | None = None
        self._exchanged_at = self._recovering_until = self._outdated_until = NEVER
        self._needs_exchanges = False

    def record_reply(self, peer: str | None) -> None:
        """Record that a peer has replied, so a link works in both directions. None only restarts the silence."""
        self._replied_at, self._last_peer = self._state.now.monotonic, peer

    def record_exchange(self) -> None:
        """Record that a peer has just sent everything that this node lacked."""
        self._exchanged_at = self._state.now.monotonic

    def record_pause(self, late_seconds: float) -> None:
        """Record that a pause has made a round so late that the peers may have replaced this node."""
        self._recovering_until = self._state.now.monotonic + AFTER_PAUSE_INTERVALS * self._interval_seconds
        # After a long silence, the successor may be a new member that this node has yet to meet. If shorter pauses
        # counted, a single process that blocks often would never run a job.
        if late_seconds > self._silence_seconds:
            self._outdated_until = self._recovering_until

    def request_exchanges(self) -> None:
        """Have the engine exchange digests after this event, because a claim or a run needs a current view."""
        self._needs_exchanges = True

    def take_exchange_peers(self) -> tuple[str, ...]:
        """Return the peers for the exchanges that were requested since the last call."""
        if not self._needs_exchanges:
            return ()
        self._needs_exchanges = False
        return self._state.overlay.neighbors[:FANOUT] or self._returning_peers

    @property
    def is_view_current(self) -> bool:
        """Whether this node would know if another member had taken over one of its roles."""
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
        """The peer that has just replied although it is down, if any. It may know of a successor of this node."""
        member = self._state.table.get(self._last_peer or "")
        if member is None or member.is_alive or member.is_stopped or not member.was_alive:
            return ()
        since = max(member.down_at, self._state.now.monotonic - CURRENT_INTERVALS * self._interval_seconds)
        return (member.endpoint,) if self._replied_at > since else ()

    def count_members(self) -> MemberCounts:
        """Return the numbers of members by what this node knows of them."""
        peers = self._state.peers
        since = self._state.now.monotonic - to_wait_seconds(STEADY_INTERVALS, self._interval_seconds)
        members = [member for member in self._state.table if member.status in MEMBER_STATUSES]
        return MemberCounts(
            known=len(members),
            running=sum(map(peers.is_running, members)),
            alive=sum(member.is_alive for member in members),
            steady=sum(member.is_alive and member.alive_since < since for member in members),
        )

    # -- min_members -------------------------------------------------------------------------------------------------

    @property
    def peer_to_confirm(self) -> str | None:
        """The peer that replied last, if this node is about to count as cut off. Random choices can miss that peer."""
        is_late = self._state.now.monotonic - self._replied_at > self._silence_seconds / 2
        return self._last_peer if self._min_members > 1 and is_late and not self.is_cut_off else None

    @property
    def is_cut_off(self) -> bool:
        """Whether this node needs peers, but none has replied for long. Messages may still pass in one direction."""
        return self._min_members > 1 and self._state.now.monotonic - self._replied_at > self._silence_seconds

    def describe_missing_members(self) -> str:
        """Return a message if this node is in contact with fewer than ``min_members``, or else an empty string."""
        if self._min_members == 1 or (count := self._count_contacts()) >= self._min_members:
            return ""
        return f"in contact with {count} member(s), but min_members is {self._min_members}"

    def _count_contacts(self) -> int:
        if self.is_cut_off:
            return 1
        state = self._state
        since = state.now.monotonic - self._silence_seconds
        recent_suspects = (member for member in state.peers.investigations if member.running_at > since)
        members = {state.table.local, *state.peers.live, *recent_suspects}
        return sum(member.status in MEMBER_STATUSES for member in members)
