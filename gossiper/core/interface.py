"""Everything that the layer above membership may read from the core, or ask of it.

The layer runs between ``MembershipEngine.apply`` and ``MembershipEngine.spread``. It calls the core, and the core never
calls it. It must not modify the members that it receives.
"""

from collections.abc import Collection, Iterable, Mapping

from gossiper.core.engine import MembershipEngine
from gossiper.core.lifecycle.phases import Phase
from gossiper.core.model.effects import Effect, Send
from gossiper.core.model.member import Member
from gossiper.core.model.messages import ViewRequest
from gossiper.core.model.versions import Now


class CoreInterface:
    """The membership of one node, as ``gossiper.coordination`` sees it. The collections are always current.

    Attributes:
        members: All known members, including this node.
        live_peers: The peers that are alive and not suspected.
        doubted_peers: The peers that are alive, but are being probed or are suspected.
        absent_peers: The peers that are not alive.
    """

    def __init__(self, engine: MembershipEngine) -> None:
        self._engine, self._table, self._peers = engine, engine.state.table, engine.state.peers
        self.members: Iterable[Member] = self._table
        self.live_peers: Collection[Member] = self._peers.live
        self.doubted_peers: Collection[Member] = self._peers.investigations
        self.absent_peers: Collection[Member] = self._peers.absent

    # -- this node -----------------------------------------------------------------------------------------------------

    @property
    def now(self) -> Now:
        """The time of the event being handled."""
        return self._table.now

    @property
    def local(self) -> Member:
        """The current generation of this node."""
        return self._table.local

    @property
    def is_reachable(self) -> bool:
        """Whether the live peers, if there are any, count on this node. One that has not joined counts as alone."""
        return self._engine.lifecycle.is_reachable or self._engine.lifecycle.is_starting

    @property
    def is_member(self) -> bool:
        """Whether this node is reachable, and also has the states of its peers or has searched for peers in vain."""
        return self._engine.lifecycle.phase is Phase.MEMBER

    @property
    def is_stopped(self) -> bool:
        """Whether this node has stopped participating in gossip."""
        return self._engine.stopped

    @property
    def has_paused(self) -> bool:
        """Whether this process has just resumed from a pause in which the peers may have convicted it."""
        return self._engine.freshness.has_paused

    @property
    def paused_until(self) -> float:
        """The monotonic time at which this process last resumed from a pause (see ``has_paused``), or ``NEVER``."""
        return self._engine.freshness.paused_until

    # -- other members -------------------------------------------------------------------------------------------------

    def get_member(self, endpoint: str) -> Member | None:
        """Return the member at ``endpoint``. While this node is starting, its own address has its predecessor."""
        return self._table.get(endpoint)

    def is_known(self, member: Member) -> bool:
        """Return False if a member has restarted or was forgotten."""
        return self._table.get(member.endpoint) is member

    def is_running(self, member: Member) -> bool:
        """Return True if the process of a member is probably running, whether or not it can be reached."""
        return self._peers.is_running(member)

    def get_running_until(self, member: Member) -> float:
        """Return the monotonic time until which a member that is not alive counts as running."""
        return self._peers.get_running_until(member)

    def get_unjudged_until(self, member: Member) -> float:
        """Return the monotonic time until which a new member that nobody has reached gets the benefit of the doubt."""
        return self._peers.get_unjudged_until(member)

    def build_view_request(self, peer: str, subject: str) -> Effect:
        """Return the effect that asks ``peer`` whether the member at the endpoint ``subject`` is alive."""
        return Send(peer, ViewRequest(self._engine.state.sender, subject))

    def waive_probation(self, members: Iterable[Member]) -> None:
        """Readmit ``members`` at their first reply, however often they were convicted. Earlier waivers end."""
        self._peers.probation_waivers = frozenset(members)

    # -- publishing ----------------------------------------------------------------------------------------------------

    @property
    def has_free_version(self) -> bool:
        """Whether :meth:`publish` can do without advancing the heartbeat ahead of the clock."""
        return self._engine.local.next_version() is not None

    def publish(self, values: Mapping[str, str | None]) -> int:
        """Publish those of ``values`` that have changed, unless this node has stopped or left. None deletes a key.

        Returns:
            The latest local version.

        Raises:
            PublishError: If a value is invalid, or exceeds a limit. Nothing is published.
        """
        changed_values = {key: value for key, value in values.items() if value != self.local.get(key)}
        if changed_values and self._engine.local.can_publish:
            self._engine.local.publish_managed(changed_values)
        return self.local.states_version

    def is_acknowledged(self, version: int) -> bool:
        """Return True if a live peer is known to have the local values up to ``version``."""
        return any(0 < version <= peer.acked_local_version for peer in self.live_peers)

    # -- contact with the cluster --------------------------------------------------------------------------------------

    @property
    def last_peer(self) -> str | None:
        """The peer that replied last, if any has."""
        return self._engine.freshness.last_peer

    @property
    def replied_at(self) -> float:
        """The monotonic time of that reply, which shows that a link works in both directions, or else of the start."""
        return self._engine.freshness.replied_at

    @property
    def is_view_current(self) -> bool:
        """Whether this node would know of a value that another member has recently published."""
        return self._engine.freshness.is_view_current

    def refresh_view(self) -> None:
        """Exchange digests with a few peers at the end of this event."""
        self._engine.freshness.request_exchanges()

    def extend_round(self, peer: str | None, *, pushes_state: bool) -> list[Effect]:
        """Add to the gossip round that this event has started.

        Args:
            peer: A peer with which the round must exchange digests, if any.
            pushes_state: Whether to push the local state to all peers of the round. Unlike an exchange, a push arrives
                even if every reply is lost.

        Returns:
            The additional messages.
        """
        return self._engine.extend_round(peer, pushes_state=pushes_state)
