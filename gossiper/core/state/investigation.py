"""The record of probing a live member that may have failed. ``detection.investigator`` fills it in."""

import math
from dataclasses import dataclass, field


@dataclass(slots=True, eq=False)
class Investigation:
    """The progress of probing one member. Times are on the monotonic clock, and infinite until they are known."""

    silent_since: float
    probe_at: float = math.inf
    probing_since: float = math.inf
    reconnected_at: float = math.inf
    """The time of the first probe over a new connection."""
    refused_since: float = math.inf
    has_exited: bool = False
    """Whether connections were still refused after the grace period."""
    lacks_voters: bool = False
    """Whether a peer has dropped the member or keeps rejecting it, and therefore cannot vote."""
    is_coordinator: bool = False
    """Whether this node asks others and collects their votes, and does not only probe for others."""
    ask_at: float = -math.inf
    relays: dict[str, bool] = field(default_factory=dict)
    """The peers that this node has asked to probe, and whether each has acknowledged that."""
    scouts: frozenset[str] = frozenset()
    """The peers that this node has asked in a search for a bridge. They do not vote."""
    votes: dict[str, float] = field(default_factory=dict)
    """The time of each relay's last vote."""
    requesters: dict[str, float] = field(default_factory=dict)
    """The time of each peer's last request to probe."""
    unanswered: set[str] = field(default_factory=set)
    """The requesters that have not been sent a vote since their last request."""

    @property
    def is_refused(self) -> bool:
        """Whether the member's host has refused a connection."""
        return self.refused_since < math.inf

    @property
    def has_probed(self) -> bool:
        """Whether the first probe has been sent."""
        return self.probing_since < math.inf

    @property
    def has_reconnected(self) -> bool:
        """Whether a probe has been sent over a new connection."""
        return self.reconnected_at < math.inf
