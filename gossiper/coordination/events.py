"""The events that subscribers receive about leaders, in addition to those about membership."""

from dataclasses import dataclass

from gossiper.core.model.events import EndpointView, MembershipEvent


@dataclass(frozen=True, slots=True)
class Leader:
    """The member that leads a role, according to the local node.

    Attributes:
        member: A snapshot of the member.
        token: The fencing token, a positive integer below 2**53 that is constant for the whole tenure. A store that
            keeps the highest token can reject the writes of earlier leaders.
        is_local: Whether the member is the local node.
    """

    member: EndpointView
    token: int
    is_local: bool

    @property
    def endpoint(self) -> str:
        """The endpoint of the leader."""
        return self.member.endpoint


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """A role has a new leader or none, or its leader has started a new tenure.

    Attributes:
        role: The name of the role.
        leader: The new leader, or None if the role has no leader.
    """

    role: str
    leader: Leader | None


Event = MembershipEvent | LeaderChanged
