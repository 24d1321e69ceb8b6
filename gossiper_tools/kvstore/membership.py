"""Derives the set of replicas from gossip membership, for use by the coordinator and the repair service.

A member is a replica from the time it publishes SCHEMA, which every key-value node does before it first gossips, until
it permanently leaves the cluster. A member that is down or stopped is still a replica. Gossip feeds the durable list of
replicas (see ``replica_list``), which adds the nodes that gossip has forgotten and excludes the retired ones.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from antientropy.core.hashing import token_of
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.repair.membership import ReplicatedRange
from gossiper import AsyncGossiper, EndpointView
from gossiper.core.application_states import GONE_STATUSES, ApplicationState
from gossiper_tools.kvstore.config import ROWS_COMPLETE_UNTIL_KEY
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.replica_list import ReplicaEntry, ReplicaList

#: A description of the row format. Nodes with different formats cannot replicate to each other.
_ROW_FORMAT: Final = "kv(key bytes primary key, value bytes) version=hlc:48+16 digest=xxh3_128 format=1"
AWAITING_ROWS_KEY: Final = "kvstore.awaiting-rows"
"""The gossip key that a node publishes while it is missing rows (see :mod:`gossiper_tools.kvstore.bootstrap`)."""
PEAK_TOTAL_KEY: Final = "kvstore.peak-total"
"""The gossip key for the highest number of replicas that a node has seen since it last copied the rows."""
COPIED_RETIREMENTS_KEY: Final = "kvstore.copied-retirements"
"""The gossip key for the digest of the retired nodes that a node knew when it last copied the rows."""
ORIGIN_KEY: Final = "kvstore.origin"
"""The gossip key that identifies the founding of the cluster from which a node's rows descend."""
LIST_DIGEST_KEY: Final = "kvstore.replica-list"
"""The gossip key for the digest of a node's list of replicas."""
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
        if member.get(ApplicationState.SCHEMA) is None or member.status in GONE_STATUSES or not member.confirmed:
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
    host_ids.update(node.host_id for member in known for node in member.replaces)
    return frozenset(
        member.endpoint for member in unknown if member.status not in GONE_STATUSES and member.host_id not in host_ids
    )


def _observe_replicas(members: Iterable[EndpointView]) -> list[ReplicaEntry]:
    """Return an entry for each replica and each departure that gossip shows."""
    entries = []
    for member in members:
        if member.status in GONE_STATUSES:
            entries.append(ReplicaEntry(member.host_id or "", retired_generation=member.generation))
        elif member.confirmed and member.get(ApplicationState.SCHEMA) is not None:
            entries.append(ReplicaEntry(member.host_id or "", member.generation, member.endpoint))
    return [entry for entry in entries if entry.is_valid]


def _find_absent_replicas(members: Sequence[EndpointView], replica_list: ReplicaList) -> list[ReplicaEntry]:
    """Return the listed replicas that gossip does not know at all."""
    host_ids = {member.host_id for member in members if member.confirmed and member.status not in GONE_STATUSES}
    return sorted(entry for entry in replica_list.active if entry.host_id not in host_ids)


def _name_missing_members(members: Sequence[EndpointView], replica_list: ReplicaList) -> frozenset[str]:
    """Return the endpoint of each possible replica whose state is unknown, or its host ID if the endpoint is taken."""
    names = set(_find_unknown_endpoints(members))
    counted = [
        member
        for member in members
        if member.endpoint in names or (member.confirmed and member.get(ApplicationState.SCHEMA) is not None)
    ]
    taken = {member.endpoint for member in counted if member.host_id}
    for entry in _find_absent_replicas(counted, replica_list):
        names.add(entry.host_id if entry.last_endpoint in taken else entry.last_endpoint)
        taken.add(entry.last_endpoint)
    return frozenset(names)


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
        self.merge_replicas: Callable[[Iterable[ReplicaEntry]], ReplicaList] = ReplicaList().merge
        """Merges entries into the durable list of replicas and returns it. By default nothing is remembered."""
        self.cut_off = False
        """Whether to treat all peers as down. The local cluster uses this to simulate a network partition."""

    def _refresh(self) -> tuple[list[EndpointView], ReplicaList]:
        """Update the list of replicas from gossip. Return the members that are not retired, and the list."""
        members = self._get_gossiper().members()
        replica_list = self.merge_replicas(_observe_replicas(members))
        retired = replica_list.entries.keys() - {entry.host_id for entry in replica_list.active}
        return [member for member in members if member.host_id not in retired], replica_list

    def list_absent_replicas(self) -> list[ReplicaEntry]:
        """Return the replicas that count toward majorities although gossip does not know them."""
        return _find_absent_replicas(*self._refresh())

    def list_divergent_peers(self) -> list[str]:
        """Return the live peers that have published another list of replicas than this node has."""
        members, replica_list = self._refresh()
        return [
            member.endpoint
            for member in members
            if member.endpoint != self.local_endpoint
            and self.is_alive(member.endpoint)
            and member.get(LIST_DIGEST_KEY) not in {None, replica_list.digest}
        ]

    @property
    def local_endpoint(self) -> str:
        """The endpoint of this node."""
        return self._get_gossiper().endpoint

    def replicas(self, keyspace: str) -> tuple[str, ...]:  # noqa: ARG002 - every node holds the only keyspace
        """Return the endpoints of all replicas, including this node."""
        return list_replica_endpoints(self._refresh()[0])

    def ranges(self, keyspace: str) -> tuple[ReplicatedRange, ...]:  # noqa: ARG002 - every node holds the only keyspace
        """Return the primary ranges of all replicas, whether up or down, or an empty tuple if this node has left.

        The ranges are marked incomplete while fewer replicas are known than the replication factor, or while a
        member's state has not been received after a full cluster restart. An unknown replica may still hold rows that
        have been deleted.
        """
        members, replica_list = self._refresh()
        replicas = list_replica_endpoints(members)
        if self.local_endpoint not in replicas:
            return ()
        complete = len(replicas) >= self._replication_factor and not _name_missing_members(members, replica_list)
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
        members, replica_list = self._refresh()
        alive = {member.endpoint for member in members if member.alive and not self.cut_off} | {gossiper.endpoint}
        replicas = list_replica_endpoints(members)
        # After a full cluster restart, members whose state is still unknown count toward the size of the majority.
        unknown_endpoints = _name_missing_members(members, replica_list)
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
            list_digest=replica_list.digest,
            retired_count=len(replica_list.entries) - len(replica_list.active),
            is_copying=any(
                (view.get(COPIED_RETIREMENTS_KEY) or "") != replica_list.retirement_digest
                for view in views
                if view.endpoint in alive
            ),
        )
