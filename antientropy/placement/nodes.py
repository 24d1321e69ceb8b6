"""The two sources from which a service learns whether a node is alive: a gossiper, or none."""

from dataclasses import dataclass
from typing import Final

from antientropy.gossip import GONE_STATUSES
from gossiper import AsyncGossiper, EndpointView, Gossiper, Status

#: The gossip key of a member whose service has a placement.
PLACEMENT_KEY: Final = "PLACEMENT"


def _may_be_running(view: EndpointView) -> bool:
    # One that has not replied to its first probe may have rows too.
    return view.liveness != "down" and view.status != Status.SHUTDOWN and view.status not in GONE_STATUSES


class GossipNodes:
    """The nodes as a gossiper sees them."""

    def __init__(self, gossiper: AsyncGossiper | Gossiper) -> None:
        self._gossiper = gossiper

    @property
    def local_endpoint(self) -> str:
        """The endpoint of this member."""
        return self._gossiper.endpoint

    def is_alive(self, endpoint: str) -> bool:
        """Return True if the failure detector considers a member alive."""
        return self._gossiper.is_alive(endpoint)

    def datacenter(self, endpoint: str) -> str:
        """Return the data center of a member, or an empty string if it is unknown."""
        view = self._gossiper.member(endpoint)
        return "" if view is None else view.metadata.get("DC", "")

    def is_up(self, endpoint: str) -> bool:
        """Return True if a node is a member that may be running."""
        view = self._gossiper.member(endpoint)
        return view is not None and _may_be_running(view)

    def is_down(self, endpoint: str) -> bool:
        """Return True if a node is known to have crashed, stopped or left."""
        view = self._gossiper.member(endpoint)
        return view is not None and not _may_be_running(view)

    def list_placed_members(self) -> set[str]:
        """Return the live members that have a placement."""
        views = filter(_may_be_running, self._gossiper.members())
        return {view.endpoint for view in views if PLACEMENT_KEY in view.metadata}


@dataclass(frozen=True)
class UnmonitoredNodes:
    """The nodes without gossip. A repair notices one that is down after a few timeouts."""

    local_endpoint: str

    def is_alive(self, _endpoint: str, /) -> bool:
        """Return True."""
        return True

    def datacenter(self, _endpoint: str, /) -> str:
        """Return an empty string."""
        return ""
