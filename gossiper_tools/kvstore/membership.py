"""Derives the set of replicas from gossip membership, for use by the coordinator and the repair service.

A member is a replica from the time it publishes SCHEMA, which every key-value node does before it first gossips, until
it permanently leaves the cluster. A member that is down or stopped is still a replica.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from antientropy.core.hashing import token_of
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.membership import ReplicatedRange
from gossiper import ApplicationState, AsyncGossiper, EndpointView, Status
from gossiper.core.application_states import parse_replaces
from gossiper_tools.kvstore.config import ROWS_COMPLETE_UNTIL_KEY
from gossiper_tools.kvstore.coordinator import Placement

#: The statuses of members that have left or were removed by an operator. A node that is hibernating or has shut down
#: is expected to return, and keeps its rows in the meantime.
_DEPARTED_STATUSES: Final = frozenset({Status.REMOVING, Status.REMOVED, Status.LEFT})
#: A description of the row format. Nodes with different formats cannot replicate to each other.
_ROW_FORMAT: Final = "kv(key bytes primary key, value bytes) version=hlc:48+16 digest=xxh3_128 format=1"
AWAITING_ROWS_KEY: Final = "kvstore.awaiting-rows"
"""The gossip key that a node publishes while it is missing rows (see :mod:`gossiper_tools.kvstore.bootstrap`)."""
PEAK_TOTAL_KEY: Final = "kvstore.peak-total"
"""The gossip key for the highest number of replicas that a node has seen since it last copied the rows."""
ORIGIN_KEY: Final = "kvstore.origin"
"""The gossip key that identifies the founding of the cluster from which a node's rows descend."""
#: The maximum number of digits in a published timestamp, which is enough until the year 33658.
_TIMESTAMP_DIGITS_MAX: Final = 12
SCHEMA_VERSION: Final = str(uuid.uuid5(uuid.UUID("8f6b2f0e-9c6e-5d1b-9a55-0f6d1b0c7a31"), _ROW_FORMAT))
"""The value published as SCHEMA. It is the same on all nodes that use the same row format."""


def list_replica_endpoints(members: Iterable[EndpointView]) -> tuple[str, ...]:
    """Return the sorted endpoints of all replicas, including those that are down.

    Unconfirmed endpoints are excluded, because they may not exist. A node that restarted at a new address counts once:
    among endpoints with the same host ID, a live one is preferred, and then the one with the newest generation.
    """
    members_by_identity: dict[str, EndpointView] = {}
    for member in members:
        if member.get(ApplicationState.SCHEMA) is None or member.status in _DEPARTED_STATUSES or not member.confirmed:
            continue
        identity = member.host_id or member.endpoint
        current = members_by_identity.get(identity)
        if current is None or (member.alive, member.generation) > (current.alive, current.generation):
            members_by_identity[identity] = member
    return tuple(sorted(member.endpoint for member in members_by_identity.values()))


def _find_unknown_endpoints(members: Sequence[EndpointView]) -> frozenset[str]:
    """Return the members that are known only from a previous run or from the join, and whose state has not arrived.

    The state of a member that has moved or was replaced never arrives, so such a member is not included.
    """
    unknown = [member for member in members if member.confirmed and not member.states_version]
    if not unknown:
        return frozenset()
    known = [member for member in members if member.confirmed and member.states_version]
    host_ids = {member.host_id for member in known if member.host_id}
    host_ids.update(node.host_id for member in known for node in parse_replaces(member.get(ApplicationState.REPLACES)))
    return frozenset(
        member.endpoint
        for member in unknown
        if member.status not in _DEPARTED_STATUSES and member.host_id not in host_ids
    )


def token_for_host(host_id: str) -> int:
    """Return a node's token. Every node holds every row, so tokens only serve to divide the repair work."""
    return token_of(host_id.encode())


def parse_complete_until(values: Mapping[str, str]) -> int:
    """Return the checkpoint time in a node's gossip values, or 0 if it is missing or invalid."""
    return _parse_number(values.get(ROWS_COMPLETE_UNTIL_KEY, ""))


def _parse_number(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) <= _TIMESTAMP_DIGITS_MAX else 0


def compute_primary_ranges(
    tokens: Iterable[tuple[int, str]], replicas: tuple[str, ...], *, complete: bool = True
) -> tuple[ReplicatedRange, ...]:
    """Split the token space at the nodes' tokens into primary ranges.

    As in Cassandra, a node's primary range is ``(previous token, own token]``, except that the range that wraps around
    is split in two. The ranges cover every token exactly once, and all replicas hold all of them. Nodes that know the
    same tokens compute the same ranges.

    Args:
        tokens: Pairs of (token, endpoint). If endpoints share a token, the lowest endpoint owns it.
        replicas: The sorted endpoints of all replicas.
        complete: Whether ``replicas`` is known to include every replica.

    Returns:
        The ranges in token order.
    """
    owners: dict[int, str] = {}
    for token, endpoint in tokens:
        owners[token] = min(endpoint, owners.get(token, endpoint))
    ranges = []
    start = 0
    for token in sorted(owners):
        ranges.append(ReplicatedRange(TokenRange(start, token), replicas, owners[token], complete))
        start = token + 1
    if owners and start <= TOKEN_MAX:
        ranges.append(ReplicatedRange(TokenRange(start, TOKEN_MAX), replicas, owners[min(owners)], complete))
    return tuple(ranges)


class ClusterMembership:
    """Presents a gossiper's members as replicas. It can be created before the gossiper has started.

    Args:
        get_gossiper: Returns the running gossiper, or raises NotRunningError if it has not started.
        replication_factor: The configured replication factor.
    """

    def __init__(self, get_gossiper: Callable[[], AsyncGossiper], replication_factor: int) -> None:
        self._get_gossiper = get_gossiper
        self._replication_factor = replication_factor
        self.cut_off = False
        """Whether to treat all peers as down. The local cluster uses this to simulate a network partition."""

    @property
    def local_endpoint(self) -> str:
        """The endpoint of this node."""
        return self._get_gossiper().endpoint

    def replicas(self, keyspace: str) -> tuple[str, ...]:  # noqa: ARG002 - every node holds the only keyspace
        """Return the endpoints of all replicas, including this node."""
        return list_replica_endpoints(self._get_gossiper().members())

    def ranges(self, keyspace: str) -> tuple[ReplicatedRange, ...]:  # noqa: ARG002 - every node holds the only keyspace
        """Return the primary ranges of all replicas, whether up or down, or an empty tuple if this node has left.

        The ranges are marked incomplete while fewer replicas are known than the replication factor, or while a
        member's state has not been received after a full cluster restart. An unknown replica may still hold rows that
        have been deleted.
        """
        members = self._get_gossiper().members()
        replicas = list_replica_endpoints(members)
        if self.local_endpoint not in replicas:
            return ()
        complete = len(replicas) >= self._replication_factor and not _find_unknown_endpoints(members)
        tokens = (
            (token_for_host(member.host_id or member.endpoint), member.endpoint)
            for member in members
            if member.endpoint in replicas
        )
        return compute_primary_ranges(tokens, replicas, complete=complete)

    def datacenter(self, endpoint: str) -> str:
        """Return the data center that an endpoint has published, or an empty string if it is unknown."""
        member = self._get_gossiper().member(endpoint)
        return "" if member is None else member.get(ApplicationState.DC) or ""

    def identity(self, endpoint: str) -> str:
        """Return the host ID of the node at ``endpoint``. Host IDs are stable across address changes."""
        member = self._get_gossiper().member(endpoint)
        return endpoint if member is None else member.host_id or endpoint

    def is_alive(self, endpoint: str) -> bool:
        """Return True if an endpoint is this node, or if gossip considers it alive."""
        return endpoint == self.local_endpoint or (not self.cut_off and self._get_gossiper().is_alive(endpoint))

    def placement(self) -> Placement:
        """Return a snapshot of the replicas and their liveness, for the coordinator."""
        gossiper = self._get_gossiper()
        members = gossiper.members()
        alive = {member.endpoint for member in members if member.alive and not self.cut_off} | {gossiper.endpoint}
        replicas = list_replica_endpoints(members)
        # After a full cluster restart, members whose state is still unknown count toward the size of the majority.
        unknown_endpoints = _find_unknown_endpoints(members)
        views = [member for member in members if member.endpoint in replicas]
        awaiting_rows = frozenset(view.endpoint for view in views if view.get(AWAITING_ROWS_KEY) is not None)
        origins = {view.get(ORIGIN_KEY) for view in views if view.endpoint not in awaiting_rows} - {None}
        return Placement(
            replicas,
            frozenset(alive),
            max(self._replication_factor, len(replicas) + len(unknown_endpoints)),
            awaiting_rows,
            unknown_endpoints,
            # A node that is down cannot lower its value, and every majority has a live node that saw the same peak.
            peak_total=max(
                (_parse_number(view.get(PEAK_TOTAL_KEY) or "") for view in views if view.endpoint in alive), default=0
            ),
            is_split=len(origins) > 1,
        )
