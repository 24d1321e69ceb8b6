"""Checks in the view of a starting node that it may join, and collects what it inherits from earlier nodes.

The view is the ordinary one. Until the node starts its generation, a former node at its address is a member like any
other. Each check raises a ``JoinError`` that tells the operator what to do, or waits while it is too early to tell.

Source: Cassandra's ``checkForEndpointCollision`` and ``prepareForReplacement``. Unlike those, it does not accept a view
that lists this node without a host id (CASSANDRA-16588).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from gossiper.core.model.application_states import (
    JOINED_STATUSES,
    ApplicationState,
    ReplacedNode,
    format_replaces,
    parse_replaces,
)
from gossiper.core.model.member import Member
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.departures import parse_rejoined
from gossiper.core.state.liveness import RUNNING_INTERVALS
from gossiper.errors import JoinError


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """The identity with which a node wants to join. See ``GossipConfig`` for the fields that both classes share."""

    host_id: str = ""
    has_run_before: bool = False
    replace: str | None = None
    replace_needs_majority: bool = False
    rejoin: bool = False
    rejoined_generation: int = 0
    """The generation in which this node last rejoined according to its disk, or 0."""
    timeout_seconds: float = 30.0


@dataclass(frozen=True, slots=True)
class Inheritance:
    """What the cluster remembers of the nodes that a starting node supersedes."""

    endpoint_generation: int
    """The highest generation that the cluster knows for this endpoint, or 0 if it knows none."""
    host_id_generation: int
    """The highest generation that the cluster knows for this host id at any endpoint, or 0 if it knows none."""
    replaces: str | None
    """The value of REPLACES to publish."""
    rejoined_generation: int
    """The generation in which this node last rejoined, or 0 if it never has."""
    is_replacement: bool
    """Whether this start replaces another node. A replacement made during an earlier run does not count."""


class IdentityCheck:
    """One evaluation of a starting node's view.

    Args:
        state: The view.
        request: The identity of the node.
        saved_members: The members that peers know only from disk. They count as dead, and reserve no address.
        reported_at: The monotonic time of the last complete report from a member.
        was_called: Whether a member has called this node at its advertised endpoint.
    """

    def __init__(
        self,
        state: ClusterState,
        request: JoinRequest,
        saved_members: Iterable[Member],
        *,
        reported_at: float,
        was_called: bool,
    ) -> None:
        self._state, self._request = state, request
        self._reported_at, self._was_called = reported_at, was_called
        self._members = [member for member in state.table if member.generation]
        self._all_members = [*self._members, *saved_members]
        self._observation_seconds = RUNNING_INTERVALS * state.table.local.interval_seconds
        runs = [member for member in self._all_members if member.host_id == request.host_id]
        self._last_run = _find_latest(runs)

    def run(self) -> Inheritance | None:
        """Return what this node inherits if it may join, or None if it is too early to tell.

        Raises:
            JoinError: If this node may not join.
        """
        old = self._find_replaced_member()
        if old is not None and not self._may_replace(old):
            return None
        self.check_departure()
        return self.build_inheritance(old) if self._are_address_and_host_id_free() else None

    # -- is another node running? ------------------------------------------------------------------------------------

    def _may_be_running(self, member: Member) -> bool:
        if member.endpoint == self._state.endpoint and self._was_called:
            return False  # Only one process can hold the local address, and peers reach this one there.
        # To take over from a running node is so harmful that any recent heartbeat counts, whatever the clocks say.
        has_recent_heartbeat = self._state.now.monotonic - member.heartbeat_at < self._observation_seconds
        return has_recent_heartbeat or self._state.peers.is_running(member)

    def _is_surely_running(self, member: Member) -> bool:
        """Return True if a member was reported as running over a longer period than gossip delays can explain."""
        seen_at = self._reported_at if member.is_alive else member.heartbeat_at
        return self._may_be_running(member) and seen_at - member.known_since >= self._observation_seconds

    # -- the address and the host id ---------------------------------------------------------------------------------

    def _are_address_and_host_id_free(self) -> bool:
        """Return False while a node that shares only the address or only the host id may be running.

        That is an earlier run of this node or a different node. For example, a container that restarts without a volume
        is a new node at a known address.

        Raises:
            JoinError: If such a node is running.
        """
        endpoint, host_id = self._state.endpoint, self._request.host_id
        rivals = [member for member in self._members if (member.endpoint == endpoint) != (member.host_id == host_id)]
        rivals = [member for member in rivals if not member.is_stopped]
        for rival in filter(self._is_surely_running, rivals):
            if rival.endpoint == endpoint:
                raise JoinError(
                    f"another node (host id {rival.host_id}) is alive at {endpoint}; choose a different address for "
                    "this node, or stop the other node"
                )
            raise JoinError(
                f"host id {host_id} is used by {rival.endpoint}, which is still sending heartbeats; two nodes cannot "
                "share a host id. If a data directory was copied, delete the identity file in the copy"
            )
        return not any(map(self._may_be_running, rivals))

    def check_departure(self) -> None:
        """Raise ``JoinError`` if this node has departed according to the view or its disk, and may not rejoin."""
        departure = self._state.departures.find(self._request.host_id, self._get_rejoined_generation())
        if departure is not None and not self._request.rejoin:
            raise JoinError(departure.format_error())

    def _get_rejoined_generation(self) -> int:
        published_value = None if self._last_run is None else self._last_run.get(ApplicationState.REJOINED)
        return max(self._request.rejoined_generation, parse_rejoined(published_value))

    # -- replacing ---------------------------------------------------------------------------------------------------

    def _list_distinct_members(self) -> list[Member]:
        """Return all members, except the saved ones whose address or host id has been gossiped since."""
        known = {name for member in self._members for name in (member.endpoint, member.host_id)}
        saved_members = self._all_members[len(self._members) :]
        return [*self._members, *(m for m in saved_members if known.isdisjoint((m.endpoint, m.host_id)))]

    def _find_replaced_member(self) -> Member | None:
        """Return the member that the setting ``replace`` names, or None if nothing is to be replaced."""
        request, target = self._request, self._request.replace
        if target is None:
            return None
        old = _find_latest(m for m in self._list_distinct_members() if target in (m.endpoint, m.host_id))
        if request.has_run_before and (old is None or old.is_gone or old.host_id == request.host_id):
            return None  # The replacement happened in an earlier start, and the setting was left in place.
        if old is None:
            raise JoinError(f"cannot replace {target}: the cluster does not know it")
        return old

    def _may_replace(self, old: Member) -> bool:
        target = self._request.replace
        if old.is_gone:
            raise JoinError(f"cannot replace {target}: it is already gone (status {old.status}); join as a new node")
        if self._is_surely_running(old):
            raise JoinError(f"cannot replace {target}: {old.endpoint} is alive and sending heartbeats; stop it first")
        if old.host_id is None:
            raise JoinError(f"cannot replace {target}: no peer knows the host id of {old.endpoint}")
        if self._may_be_running(old):
            return False
        return not self._request.replace_needs_majority or self._has_live_majority()

    def _has_live_majority(self) -> bool:
        """Return True if most members are alive, or False if it is too early to tell."""
        host_id = self._request.host_id
        members = [m for m in self._list_distinct_members() if not m.is_gone and m.host_id != host_id]
        # That a member has merely been reported is no evidence.
        live_count = sum((m.is_alive or m.heartbeat_at > m.known_since) and self._may_be_running(m) for m in members)
        if 2 * live_count > len(members):
            return True
        first_report_at = min(member.known_since for member in self._all_members)
        if self._state.now.monotonic - first_report_at < self._observation_seconds:
            return False
        raise JoinError(
            f"cannot replace {self._request.replace}: only {live_count} of {len(members)} members are alive as seen "
            "from here. The others may be running on the other side of a partition; try again when a majority is "
            "reachable"
        )

    # -- the result --------------------------------------------------------------------------------------------------

    def build_inheritance(self, replaced: Member | None = None) -> Inheritance:
        """Return what this node inherits from the nodes with its address or host id, and from the ``replaced`` one."""
        state, last_run, host_id = self._state, self._last_run, self._request.host_id
        superseded = [m for m in self._all_members if m.endpoint == state.endpoint or m.host_id == host_id]
        superseded.sort(key=lambda member: member.generation, reverse=True)
        generations = [member.generation for member in superseded if member.endpoint == state.endpoint]
        generations.append(state.quarantine.last_rejected_generation(state.endpoint, state.now.monotonic) or 0)
        return Inheritance(
            endpoint_generation=max(generations),
            host_id_generation=0 if last_run is None else last_run.generation,
            replaces=self._build_replaces(replaced, superseded),
            rejoined_generation=self._get_rejoined_generation(),
            is_replacement=replaced is not None,
        )

    def _build_replaces(self, replaced: Member | None, superseded: list[Member]) -> str | None:
        """Return the REPLACES value. It repeats those of the former nodes, for peers that have missed them."""
        nodes: list[ReplacedNode] = []
        if replaced is not None:
            nodes += [ReplacedNode(replaced.host_id or "", replaced.generation), *_list_replaced_nodes(replaced)]
        for member in superseded:
            # This node overwrites the only gossiped record of that departure, so later members learn it from here.
            if member.is_gone and member.host_id is not None:
                nodes.append(ReplacedNode(member.host_id, member.generation))
            nodes += _list_replaced_nodes(member)
        return format_replaces(node for node in nodes if node.host_id != self._request.host_id)


def _find_latest(members: Iterable[Member]) -> Member | None:
    return max(members, key=lambda member: member.generation, default=None)


def _list_replaced_nodes(member: Member) -> tuple[ReplacedNode, ...]:
    return parse_replaces(member.get(ApplicationState.REPLACES)) if member.status in JOINED_STATUSES else ()
