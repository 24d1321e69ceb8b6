"""Decides whether the local node takes part in its cluster well enough to own keys and to lead.

A node that has just started does not know the other members' states yet. A node behind a firewall can call its peers,
although they cannot reach it. A node that finds nobody may be alone, or may just have started before its seeds.
"""

from __future__ import annotations

import math
from typing import Final

from gossiper.core.application_states import Status
from gossiper.core.state import ClusterState
from gossiper.core.versions import to_wait_seconds

#: How long a node that has other seeds searches for members before it leads alone.
ALONE_INTERVALS: Final = 10
#: The same if all of its seeds are ports of its own host, where no name can be stale and no link can be down.
LOCAL_ALONE_INTERVALS: Final = 3
#: How long a node waits for the states of the peers that it knows only by address, after its first exchange.
SYNC_INTERVALS: Final = 5
#: How long a joining node waits for more of the deferred states, in intervals or seconds, whichever is longer.
CATCH_UP_INTERVALS: Final = 10
CATCH_UP_SECONDS: Final = 10.0
#: The number of such waits after which a node joins anyway, because the states change faster than they arrive.
CATCH_UP_WAITS_MAX: Final = 60
#: How long a node that led alone keeps leading after it finds peers, although none of them has reached it.
UNREACHED_INTERVALS: Final = 5
#: How long a silence lasts before it shows that this node is cut off, from one suspect or from all of its peers.
SILENCE_INTERVALS: Final = 10
#: How long this node waits for a peer to refute its conviction, before it accepts that the others do not count on it.
REFUTATION_INTERVALS: Final = 3


class Participation:
    """The local node's progress in joining the cluster. The engine calls :meth:`update` after every event.

    Attributes:
        has_joined: Whether this node knows the states of the other members, or has found no other member.
        is_visible: Whether a peer has reached this node, or there is no live peer that could.
        may_lead: Whether this node may claim leadership, or keep it.
        is_convicted: Whether the live peers consider this node down, so that it must neither own keys nor lead.
        has_changed: Whether the last update changed one of the above.
        due: The monotonic time at which one of the above may change by itself.
    """

    def __init__(
        self, state: ClusterState, interval_seconds: float, *, found_members: bool, search_intervals: int
    ) -> None:
        """Start joining.

        ``found_members`` is True if a member replied during the shadow round. Otherwise this node searches for
        ``search_intervals`` before it leads alone.
        """
        self._state = state
        self._interval_seconds = interval_seconds
        self._found_members = found_members
        self._alone_at = state.now.monotonic + to_wait_seconds(
            ALONE_INTERVALS if found_members else search_intervals, interval_seconds
        )
        """The time from which this node gives up waiting for other members."""
        self._synced_at = math.inf
        """The time from which this node gives up waiting for the remaining states."""
        self._has_peers_since = math.inf
        self._catch_up_started_at = math.inf
        self._catch_up_until = -math.inf
        """The time until which this node waits for states that are known to be on their way."""
        self._was_reached = False
        self._silence_seconds = to_wait_seconds(SILENCE_INTERVALS, interval_seconds)
        self._replied_at = state.now.monotonic
        self._last_peer: str | None = None
        self._is_complete = False
        self._convicted_at = math.inf
        self._joining_due = math.inf
        self.has_joined = self.is_visible = self.may_lead = self.is_convicted = self.has_changed = False
        self.due = math.inf

    def rejoin(self) -> None:
        """Require a new exchange before this node leads, because it has missed the claims made while it was silent."""
        search_intervals = ALONE_INTERVALS if len(self._state.table) > 1 else 0
        self._alone_at = self._state.now.monotonic + to_wait_seconds(search_intervals, self._interval_seconds)
        self._synced_at, self._is_complete, self.may_lead = math.inf, False, False
        self._catch_up_started_at, self._catch_up_until = math.inf, -math.inf

    def record_exchange(self) -> None:
        """Record that a peer has replied to a SYN with the states that this node lacked."""
        self._synced_at = min(
            self._synced_at, self._state.now.monotonic + to_wait_seconds(SYNC_INTERVALS, self._interval_seconds)
        )

    def record_deferred_states(self) -> None:
        """Record that a peer has more states for this node than fit in one message. One of them may be a claim."""
        now, wait_seconds = (
            self._state.now.monotonic,
            max(CATCH_UP_SECONDS, CATCH_UP_INTERVALS * self._interval_seconds),
        )
        self._catch_up_started_at = min(self._catch_up_started_at, now)
        if not self.may_lead:
            self._catch_up_until = min(
                now + wait_seconds, self._catch_up_started_at + CATCH_UP_WAITS_MAX * wait_seconds
            )

    def record_probe(self) -> None:
        """Record that a peer has reached this node at its advertised endpoint."""
        self._was_reached = True

    def record_reply(self, peer: str) -> None:
        """Record that a peer has replied to a request, which shows that a link works in both directions."""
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

    def count_live_members(self) -> int:
        """Return the number of members that this node is in contact with, directly or not, including itself.

        Liveness alone is not enough. A node that cannot send still receives heartbeats, and a node that receives too
        few votes keeps its suspects for ever.
        """
        if self.is_cut_off:
            return 1
        state = self._state
        since = state.now.monotonic - self._silence_seconds
        suspects = [member for member in state.peers.investigations if member not in state.peers.live]
        members = [state.table.local, *state.peers.live, *(member for member in suspects if member.running_at > since)]
        return sum(member.status in (Status.NORMAL, Status.LEAVING) for member in members)

    def update(self) -> None:
        """Recompute the attributes."""
        state, now, was_convicted = self._state, self._state.now.monotonic, self.is_convicted
        self._was_reached |= state.table.local.is_admitted
        if state.table.local.is_convicted and state.peers.live:
            wait_seconds = to_wait_seconds(REFUTATION_INTERVALS, self._interval_seconds)
            self._convicted_at = min(self._convicted_at, now + wait_seconds)
        else:
            self._convicted_at = math.inf
        self.is_convicted = now + 1e-6 >= self._convicted_at
        self.has_changed = self.is_convicted != was_convicted
        if not self._is_complete:
            self._update_joining()
        self.due = min(self._joining_due, math.inf if self.is_convicted else self._convicted_at)

    def _update_joining(self) -> None:
        state, now = self._state, self._state.now.monotonic + 1e-6
        before = (self.has_joined, self.is_visible, self.may_lead)
        has_peers = bool(state.peers.live)
        self._has_peers_since = min(self._has_peers_since, now) if has_peers else math.inf
        has_exchanged = self._synced_at < math.inf
        # Catching up counts as an exchange if it has stalled or never ends.
        gives_up_at = (
            max(self._synced_at, self._catch_up_until)
            if has_exchanged or self._catch_up_until == -math.inf
            else self._catch_up_until
        )
        is_synced = now >= gives_up_at or (
            has_exchanged and all(member.states_version for member in state.peers.absent)
        )
        is_alone = not has_peers and now >= max(self._alone_at, self._catch_up_until)
        unreached_at = self._has_peers_since + to_wait_seconds(UNREACHED_INTERVALS, self._interval_seconds)
        self.has_joined = self.has_joined or is_synced or is_alone or not self._found_members
        self.is_visible = self._was_reached or not has_peers
        is_in_grace = self.may_lead and has_peers and (self._was_reached or now < unreached_at)
        self.may_lead = is_alone or is_in_grace or (self._was_reached and (is_synced or self.may_lead))
        self._is_complete = self._was_reached and self.may_lead
        self.has_changed |= before != (self.has_joined, self.is_visible, self.may_lead)
        deadlines = () if self._is_complete else (self._alone_at, self._synced_at, self._catch_up_until, unreached_at)
        self._joining_due = min((deadline for deadline in deadlines if deadline > now), default=math.inf)
