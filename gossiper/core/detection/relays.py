"""Batches the requests for indirect probes, and remembers which peers have reached a member that this node cannot."""

from collections.abc import Callable, Iterable
from typing import Final

from gossiper.core.model.effects import Effect, Send
from gossiper.core.model.member import NEVER, Member
from gossiper.core.model.messages import IndirectEchoRequest, SilentMember
from gossiper.core.state.cluster import ClusterState
from gossiper.limits import SUSPICIONS_PER_MESSAGE_MAX

#: The maximum number of requests for indirect probes in flight. Further ones wait.
REQUESTS_IN_FLIGHT_MAX: Final = 32
#: The number of the latest successful relays that are asked about every silent member.
BRIDGES_MAX: Final = 4
#: The most peers that a search for a bridge calls. A larger cluster does not search, because all of its members would
#: call each other after a mass failure.
SCOUTS_MAX: Final = 64


class Relays:
    """The peers that this node asks to probe for it.

    Args:
        state: The local view of the cluster.
        memory_seconds: How long the success of a relay is remembered.
    """

    def __init__(self, state: ClusterState, memory_seconds: float) -> None:
        self._state = state
        self._memory_seconds = memory_seconds
        self._asked_peers: set[str] = set()
        """The peers to which a request is in flight."""
        self._queue: dict[str, dict[Member, None]] = {}
        """The members that each peer has yet to be asked to probe."""
        self._successes: dict[Member, tuple[float, str]] = {}
        """The time at which a relay last reached each member for this node, and that relay, oldest first."""
        self._searched_at = NEVER

    def ask(self, member: Member, peers: Iterable[str]) -> None:
        """Queue requests to probe a member that is under investigation, for those of ``peers`` that reply."""
        state = self._state
        for endpoint in peers:
            peer = state.table.get(endpoint)
            if peer not in (None, member, state.table.local) and peer not in state.overlay.silent:
                state.peers.investigations[member].relays.setdefault(endpoint, False)
                self._queue.setdefault(endpoint, {})[member] = None

    def send(self, describe: Callable[[Member], SilentMember]) -> list[Effect]:
        """Return the requests that may be sent now. ``describe`` builds the entry for a member."""
        effects: list[Effect] = []
        for peer in list(self._queue):
            if self._may_send(peer) and (members := self._take_members(peer)):
                self._asked_peers.add(peer)
                effects.append(Send(peer, IndirectEchoRequest(self._state.sender, tuple(map(describe, members)))))
        return effects

    def search_bridge(self, member: Member, target: SilentMember) -> list[Effect]:
        """Return requests that ask all peers to probe a member, unless this node has done that recently."""
        state, now = self._state, self._state.now.monotonic
        if now - self._searched_at < self._memory_seconds:
            return []
        self._searched_at = now
        recent_losses = [other for other in state.peers.absent if now - other.down_at < self._memory_seconds]
        if len(state.table) - len(state.peers.absent) - 1 + len(recent_losses) > SCOUTS_MAX:
            return []
        scouts = [peer.endpoint for peer in state.peers.live if peer not in state.overlay.silent]
        state.peers.investigations[member].scouts = frozenset(scouts)
        return [Send(peer, IndirectEchoRequest(state.sender, (target,))) for peer in scouts]

    def _may_send(self, peer: str) -> bool:
        # Requests to dead hosts last until their deadlines, and must not hold back those to the neighbors.
        limit = REQUESTS_IN_FLIGHT_MAX if peer in self._state.overlay.neighbors else REQUESTS_IN_FLIGHT_MAX // 2
        return peer not in self._asked_peers and len(self._asked_peers) < limit

    def _take_members(self, peer: str) -> list[Member]:
        investigations = self._state.peers.investigations
        members = [member for member in self._queue.pop(peer) if member in investigations]
        return [member for member in members if peer in investigations[member].relays][:SUSPICIONS_PER_MESSAGE_MAX]

    def record_result(self, peer: str, request: IndirectEchoRequest, *, is_acknowledged: bool) -> None:
        """Record whether ``peer`` has received a request."""
        self._asked_peers.discard(peer)
        for target in request.targets:
            member = self._state.table.get(target.endpoint)
            investigation = None if member is None else self._state.peers.investigations.get(member)
            if investigation is not None and peer in investigation.relays:
                investigation.relays[peer] = is_acknowledged

    def record_success(self, member: Member, relay: str) -> None:
        """Record that ``relay`` has reached a member for this node."""
        now = self._state.now.monotonic
        self._successes = {
            other: success
            for other, success in self._successes.items()
            if other is not member and now - success[0] < self._memory_seconds
        }
        self._successes[member] = (now, relay)

    def get_reached_at(self, member: Member) -> float:
        """Return the monotonic time at which this node or a relay last reached a member."""
        return max(member.replied_at, self._successes.get(member, (NEVER, ""))[0])

    def list_bridges(self) -> list[str]:
        """Return the relays that have succeeded recently. They may reach other silent members too."""
        since = self._state.now.monotonic - self._memory_seconds
        relays = [relay for time, relay in reversed(self._successes.values()) if time > since]
        return list(dict.fromkeys(relays))[:BRIDGES_MAX]
