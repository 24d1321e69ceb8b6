"""Counts the members with which this node is in contact, for ``min_members`` and for conflicts between leaders.

Liveness alone is not enough. A node that cannot send still receives heartbeats, and a node that receives too few votes
keeps its suspects for ever.
"""

from typing import Final, NamedTuple

from gossiper.core.interface import CoreInterface
from gossiper.core.model.application_states import Status
from gossiper.core.model.versions import to_wait_seconds
from peerkit.text import format_count

#: How long a silence lasts before it shows that this node is cut off, from one suspect or from all of its peers.
SILENCE_INTERVALS: Final = 10
#: How long a peer must have been alive to count for this node's side of a partition that is healing.
STEADY_INTERVALS: Final = 10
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
    """This node's contact with the other members."""

    def __init__(self, core: CoreInterface, min_members: int) -> None:
        self._core, self._min_members = core, min_members
        self._interval_seconds = core.local.interval_seconds
        self._silence_seconds = to_wait_seconds(SILENCE_INTERVALS, self._interval_seconds)

    def count_members(self) -> MemberCounts:
        """Return the numbers of members by what this node knows of them."""
        since = self._core.now.monotonic - to_wait_seconds(STEADY_INTERVALS, self._interval_seconds)
        members = [member for member in self._core.members if member.status in MEMBER_STATUSES]
        return MemberCounts(
            known=len(members),
            running=sum(map(self._core.is_running, members)),
            alive=sum(member.is_alive for member in members),
            steady=sum(member.is_alive and member.alive_since < since for member in members),
        )

    # -- min_members -------------------------------------------------------------------------------------------------

    @property
    def peer_to_confirm(self) -> str | None:
        """The peer that replied last, if this node is about to count as cut off. Random choices can miss that peer."""
        is_late = self._core.now.monotonic - self._core.replied_at > self._silence_seconds / 2
        return self._core.last_peer if self._min_members > 1 and is_late and not self.is_cut_off else None

    @property
    def is_cut_off(self) -> bool:
        """Whether this node needs peers, but none has replied for long. Messages may still pass in one direction."""
        return self._min_members > 1 and self._core.now.monotonic - self._core.replied_at > self._silence_seconds

    def describe_missing_members(self) -> str:
        """Return a message if this node is in contact with fewer than ``min_members``, or else an empty string."""
        if self._min_members == 1 or (count := self._count_contacts()) >= self._min_members:
            return ""
        return f"in contact with {format_count(count, 'member')}, but min_members is {self._min_members}"

    def _count_contacts(self) -> int:
        if self.is_cut_off:
            return 1
        since = self._core.now.monotonic - self._silence_seconds
        recent_suspects = (member for member in self._core.doubted_peers if member.running_at > since)
        members = {self._core.local, *self._core.live_peers, *recent_suspects}
        return sum(member.status in MEMBER_STATUSES for member in members)
