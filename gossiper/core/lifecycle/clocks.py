"""Compares the local clock with those of the nodes that reply during the search for the cluster."""

from collections.abc import Iterable
from typing import Final

from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX
from peerkit.text import format_count

#: The clock offset from most peers above which a warning is logged. NTP keeps clocks within a second.
CLOCK_SKEW_WARNING_SECONDS: Final = 60
#: The maximum number of peers that a message about clock skew lists.
_LISTED_PEERS_MAX: Final = 5


class PeerClocks(dict[str, float]):
    """The number of seconds by which the local clock is ahead of each peer that has replied."""

    @property
    def ahead_seconds(self) -> float | None:
        """The median offset, or None if no peer has replied."""
        offsets = sorted(self.values())
        return (offsets[(len(offsets) - 1) // 2] + offsets[len(offsets) // 2]) / 2 if offsets else None

    def format_error(self) -> str:
        """Return an error if most peers would reject a generation from the local clock (CASSANDRA-8113)."""
        lagging_peers = [peer for peer, seconds in self.items() if seconds > GENERATION_AHEAD_SECONDS_MAX]
        if 2 * len(lagging_peers) <= len(self):
            return ""
        return (
            f"the clock of this node is {_format_duration(self.ahead_seconds or 0.0)} ahead of "
            f"{len(lagging_peers)} of {format_count(len(self), 'node')} that replied "
            f"({_format_peers(lagging_peers)}); they reject generations more than a day ahead, so no peer would see "
            "this node. Correct its clock"
        )

    def format_warning(self) -> str:
        """Return a warning for the operator, or an empty string if the clock agrees with the others."""
        ahead_seconds = self.ahead_seconds
        if ahead_seconds is None or abs(ahead_seconds) <= CLOCK_SKEW_WARNING_SECONDS:
            return ""
        offset = f"{_format_duration(abs(ahead_seconds))} {'ahead of' if ahead_seconds > 0 else 'behind'}"
        if ahead_seconds > 0:
            consequence = "if it ever gets more than a day ahead, they will reject this node"
        elif -ahead_seconds <= GENERATION_AHEAD_SECONDS_MAX:
            consequence = "if its data directory is lost, they may ignore this node"
        else:
            consequence = "this node rejects their generations as more than a day ahead, and sees no peers"
        peers_text = f"{format_count(len(self), 'node')} that replied ({_format_peers(self)})"
        return f"the clock of this node is {offset} {peers_text}: {consequence}; correct its clock"


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" + (f" ({seconds / 86_400:.1f} days)" if seconds >= 86_400 else "")


def _format_peers(peers: Iterable[str]) -> str:
    sorted_peers = sorted(peers)
    omitted_count = len(sorted_peers) - _LISTED_PEERS_MAX
    return ", ".join(sorted_peers[:_LISTED_PEERS_MAX]) + (f" and {omitted_count} more" if omitted_count > 0 else "")
