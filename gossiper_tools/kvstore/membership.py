"""From members of the cluster to replicas: the adapter between gossip, replication and repair.

A member of the cluster is a replica once it has published SCHEMA, as every key-value node does before anybody hears of
it, until it leaves for good. Being DOWN, or stopped, does not end that.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from antientropy.core.hashing import token_of
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.membership import ReplicatedRange
from gossiper import ApplicationState, AsyncGossiper, EndpointView, Status
from gossiper_tools.kvstore.config import ROWS_WHOLE_UNTIL
from gossiper_tools.kvstore.coordinator import Placement

#: Whoever says so of itself, or is said to by an operator, does not come back. A node that hibernates or has shut down
#: does, and keeps its rows meanwhile.
_GONE: Final = frozenset({Status.REMOVING, Status.REMOVED, Status.LEFT})
#: What defines how rows look; nodes that differ in it cannot replicate to each other.
_LAYOUT: Final = "kv(key bytes primary key, value bytes) version=hlc:48+16 digest=xxh3_128 format=1"
AWAITING_ROWS: Final = "kvstore.awaiting-rows"
"""Published by a node that has lost rows, until it has them again: see :mod:`gossiper_tools.kvstore.bootstrap`."""
#: Until the year 33658.
_SECONDS_DIGITS_MAX: Final = 12
SCHEMA_VERSION: Final = str(uuid.uuid5(uuid.UUID("8f6b2f0e-9c6e-5d1b-9a55-0f6d1b0c7a31"), _LAYOUT))
"""Published as SCHEMA: the same on all nodes that store rows in the same way."""


def replica_endpoints(members: Iterable[EndpointView]) -> tuple[str, ...]:
    """The endpoints that hold rows, dead ones included, ordered. Who was only heard of may be invented.

    A node that came back at another address is one replica: of several endpoints with the same host id, the one with
    the newest generation counts.
    """
    newest: dict[str, EndpointView] = {}
    for member in members:
        if member.get(ApplicationState.SCHEMA) is None or member.status in _GONE or not member.confirmed:
            continue
        identity = member.host_id or member.endpoint
        known = newest.get(identity)
        if known is None or (member.alive, member.generation) > (known.alive, known.generation):
            newest[identity] = member
    return tuple(sorted(member.endpoint for member in newest.values()))


def _is_rumoured(member: EndpointView) -> bool:
    """Whether nothing is known yet of a member of an earlier run."""
    return member.confirmed and not member.states_version and member.status not in _GONE


def own_token(host_id: str) -> int:
    """Where the token line is cut for a node. Every node holds every row; the tokens divide the work of repairs."""
    return token_of(host_id.encode())


def whole_until_of(values: Mapping[str, str]) -> int:
    """The time that a node has published as :data:`ROWS_WHOLE_UNTIL`; 0 if there is none."""
    said = values.get(ROWS_WHOLE_UNTIL, "")
    return int(said) if said.isdecimal() and len(said) <= _SECONDS_DIGITS_MAX else 0


def primary_ranges(
    tokens: Iterable[tuple[int, str]], replicas: tuple[str, ...], *, complete: bool = True
) -> tuple[ReplicatedRange, ...]:
    """The token line, cut at the tokens of the nodes: each holds what lies behind the token before its own.

    As Cassandra's primary ranges ``(previous token, own token]``; the one that wraps around is two here. All of them
    together are every token once, each is held by all replicas, and all nodes that know the same tokens cut alike.

    Args:
        tokens: (token, endpoint). Of equal tokens that of the least endpoint counts.
        replicas: All endpoints, ordered.
        complete: Whether there are no others.
    """
    owners: dict[int, str] = {}
    for token, endpoint in tokens:
        owners[token] = min(endpoint, owners.get(token, endpoint))
    ranges = []
    begin = 0
    for token in sorted(owners):
        ranges.append(ReplicatedRange(TokenRange(begin, token), replicas, owners[token], complete))
        begin = token + 1
    if owners and begin <= TOKEN_MAX:
        ranges.append(ReplicatedRange(TokenRange(begin, TOKEN_MAX), replicas, owners[min(owners)], complete))
    return tuple(ranges)


class ClusterMembership:
    """The adapter between a gossiper and those who ask it; made before the gossiper runs.

    Args:
        gossiper: Gives the gossiper once it runs; raises NotRunningError before.
        replication_factor: As configured.
    """

    def __init__(self, gossiper: Callable[[], AsyncGossiper], replication_factor: int) -> None:
        self._gossiper = gossiper
        self._replication_factor = replication_factor
        self.cut_off = False
        """For demonstrations: this node reaches no other."""

    @property
    def local_endpoint(self) -> str:
        """This node."""
        return self._gossiper().endpoint

    def replicas(self, keyspace: str) -> tuple[str, ...]:  # noqa: ARG002 - there is one keyspace, and it is everywhere
        """All endpoints that hold rows, this node included."""
        return replica_endpoints(self._gossiper().members())

    def ranges(self, keyspace: str) -> tuple[ReplicatedRange, ...]:  # noqa: ARG002 - as above
        """The token line in parts, one for each token of a node, all held by all; DOWN nodes keep their part.

        Empty once this node has left.

        While fewer replicas are known than the cluster is meant to have, or somebody has been heard of and nothing is
        known of it yet (after a restart of everybody), the ranges are not complete: whoever is still unknown may hold
        what was deleted.
        """
        members = self._gossiper().members()
        replicas = replica_endpoints(members)
        if self.local_endpoint not in replicas:
            return ()
        rumoured = any(map(_is_rumoured, members))
        complete = len(replicas) >= self._replication_factor and not rumoured
        tokens = (
            (own_token(member.host_id or member.endpoint), member.endpoint)
            for member in members
            if member.endpoint in replicas
        )
        return primary_ranges(tokens, replicas, complete=complete)

    def datacenter(self, endpoint: str) -> str:
        """Where an endpoint says that it is; empty when it is unknown."""
        member = self._gossiper().member(endpoint)
        return "" if member is None else member.get(ApplicationState.DC) or ""

    def identity(self, endpoint: str) -> str:
        """The host id of whoever is there: a node that moves stays one node."""
        member = self._gossiper().member(endpoint)
        return endpoint if member is None else member.host_id or endpoint

    def is_alive(self, endpoint: str) -> bool:
        """True if gossip holds an endpoint to be alive, and for this node."""
        return endpoint == self.local_endpoint or (not self.cut_off and self._gossiper().is_alive(endpoint))

    def placement(self) -> Placement:
        """Where rows live now, for the coordinator."""
        gossiper = self._gossiper()
        members = gossiper.members()
        alive = {member.endpoint for member in members if member.alive and not self.cut_off} | {gossiper.endpoint}
        replicas = replica_endpoints(members)
        # After a restart of everybody: who has only been heard of counts for the majority all the same.
        rumoured = sum(map(_is_rumoured, members))
        awaiting_rows = frozenset(member.endpoint for member in members if member.get(AWAITING_ROWS) is not None)
        return Placement(
            replicas, frozenset(alive), max(self._replication_factor, len(replicas) + rumoured), awaiting_rows
        )
