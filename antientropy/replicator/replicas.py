"""Takes the replicas of a keyspace from gossip. That is safe only because their tombstones are never purged."""

from __future__ import annotations

from antientropy.core.tokens import TokenRange
from antientropy.gossip import GONE_STATUSES, build_gossip_key
from antientropy.repair.membership import ReplicatedRange
from gossiper import AsyncGossiper, EndpointView, Gossiper, Status


def build_replica_key(keyspace: str) -> str:
    """Return the key by which a member offers ``keyspace``."""
    return build_gossip_key("REPLICA_", keyspace)


class GossipMembership:
    """The ``Membership`` in which every member that offers a keyspace holds all of its rows."""

    def __init__(self, gossiper: AsyncGossiper | Gossiper) -> None:
        self._gossiper = gossiper

    @property
    def local_endpoint(self) -> str:
        """The endpoint of this member."""
        return self._gossiper.endpoint

    def list_replicas(self, keyspace: str) -> list[EndpointView]:
        """Return the members that offer ``keyspace``, including those that have stopped or failed.

        A member that is known only from an earlier run has generation 0 and no metadata. It counts too, or a restart of
        the others would let a repair complete without a crashed replica.
        """
        key = build_replica_key(keyspace)
        views = [view for view in self._gossiper.members() if view.status not in GONE_STATUSES]
        return [view for view in views if key in view.metadata or not view.generation]

    def ranges(self, keyspace: str) -> list[ReplicatedRange]:
        """Return the full range. A stopped replica does not count, or repairs would be partial after scaling down."""
        endpoints = {view.endpoint for view in self.list_replicas(keyspace) if view.status != Status.SHUTDOWN}
        replicas = tuple(sorted({self.local_endpoint, *endpoints}))
        return [ReplicatedRange(TokenRange.full(), replicas, primary=replicas[0])]

    def is_alive(self, endpoint: str) -> bool:
        """Return True if the failure detector considers a member alive."""
        return self._gossiper.is_alive(endpoint)

    def datacenter(self, endpoint: str) -> str:
        """Return the data center of a member, or an empty string if it is unknown."""
        view = self._gossiper.member(endpoint)
        return "" if view is None else view.metadata.get("DC", "")
