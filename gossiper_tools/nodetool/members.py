"""The endpoints of a cluster in nodetool's terms: one line each of ``status``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from gossiper_tools.nodetool.render import LIVENESS, address_order

if TYPE_CHECKING:
    from antientropy.v1.admin_pb2 import DescribeReplicaResponse
    from gossiper.v1.admin_pb2 import EndpointView, GetClusterViewResponse

_STATE_LETTERS: Final = {
    "NORMAL": ("N", "normal"),
    "shutdown": ("N", "normal"),
    "hibernate": ("N", "normal"),
    "LEAVING": ("L", "leaving"),
    "removing": ("L", "leaving"),
    "BOOT": ("J", "joining"),
    "BOOT_REPLACE": ("J", "joining"),
    "MOVING": ("M", "moving"),
}
#: Said by endpoints that have stopped, whatever was last heard of them.
_STOPPED: Final = frozenset({"shutdown", "hibernate", "removing"})
#: No longer members, only remembered for a while.
_GONE: Final = frozenset({"LEFT", "removed"})


@dataclass(frozen=True, slots=True)
class Member:
    """One endpoint of a cluster view in nodetool's terms."""

    view: EndpointView
    values: Mapping[str, str]

    @classmethod
    def of(cls, view: EndpointView) -> Member:
        """The member that ``view`` describes."""
        return cls(view, {state.key: state.value for state in view.states})

    @property
    def endpoint(self) -> str:
        """``host:port``, canonical."""
        return self.view.endpoint

    @property
    def status(self) -> str:
        """First piece of STATUS; "" while it is not known."""
        return self.values.get("STATUS", "").partition(",")[0]

    @property
    def liveness(self) -> tuple[str, str]:
        """Letter and word: up, down, or unknown (heard of, not confirmed)."""
        if self.status in _STOPPED:
            return "D", "down"
        return LIVENESS.get(self.view.liveness, ("?", "unknown"))

    @property
    def state(self) -> tuple[str, str]:
        """Letter and word: normal, leaving, joining, moving; unknown while no STATUS has come."""
        return _STATE_LETTERS.get(self.status, ("?", "unknown"))

    @property
    def alive(self) -> bool:
        """True for UP, and for a node that is only suspected."""
        return self.liveness[1] in {"up", "suspect"}

    @property
    def load_bytes(self) -> float | None:
        """LOAD as a number; None if it is missing or no number."""
        try:
            load = float(self.values["LOAD"])
        except (KeyError, ValueError):
            return None
        return load if 0 <= load < float("inf") else None

    @property
    def tokens(self) -> list[str]:
        """TOKENS, which are separated by commas."""
        return [token for token in self.values.get("TOKENS", "").split(",") if token]

    @property
    def datacenter(self) -> str:
        """DC; Cassandra's word for a node that has not said."""
        return self.values.get("DC", "UNKNOWN_DC")

    @property
    def rack(self) -> str:
        """RACK; Cassandra's word for a node that has not said."""
        return self.values.get("RACK", "UNKNOWN_RACK")

    @property
    def host_id(self) -> str | None:
        """HOST_ID."""
        return self.values.get("HOST_ID")

    @property
    def serving(self) -> bool:
        """False if the node says that it cannot serve."""
        return self.values.get("HEALTH", "serving").partition(",")[0] == "serving"

    @property
    def health_reason(self) -> str | None:
        """Why it cannot serve; None if it can, or does not say."""
        return None if self.serving else self.values["HEALTH"].partition(",")[2] or None


def members_of(view: GetClusterViewResponse) -> list[Member]:
    """The endpoints that belong to the cluster, by address; those that have left are not among them."""
    members = [Member.of(endpoint) for endpoint in view.endpoints]
    return sorted(
        (member for member in members if member.status not in _GONE), key=lambda member: address_order(member.endpoint)
    )


def owned_shares(replica: DescribeReplicaResponse | None, members: Sequence[Member]) -> dict[str, float] | None:
    """The share of all rows that each endpoint holds, 0 to 1; None if the node that answered holds no replica.

    Endpoints with tokens hold rows; those without (a bare gossiper that has joined) hold none.
    """
    if replica is None or replica.replication_factor == 0:
        return None
    holders = {member.endpoint for member in members if member.tokens} or {member.endpoint for member in members}
    share = min(1.0, replica.replication_factor / max(1, len(holders)))
    return {member.endpoint: share if member.endpoint in holders else 0.0 for member in members}
