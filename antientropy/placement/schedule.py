"""Decides which node starts the scheduled repairs of a ring. Each scans every node, so one node starts them all."""

from collections.abc import Sequence

from antientropy.repair.history import recall
from antientropy.repair.local import LocalNode
from antientropy.repair.membership import ReplicatedRange
from antientropy.repair.rpc.codec import hash_replicas
from antientropy.v1.repair_pb2 import RecallRequest


async def list_scheduled_ring(node: LocalNode, keyspace: str, *, is_candidate: bool) -> Sequence[ReplicatedRange]:
    """Return all ranges if this node starts their repairs, and otherwise none. Later nodes defer to a candidate."""
    membership, local_endpoint = node.membership, node.membership.local_endpoint
    node.scheduled_rings.pop(keyspace, None)  # If the placement raises an error, the next node takes over.
    ring = membership.list_known_ranges(keyspace)
    nodes = membership.list_members().union(*(part.replicas for part in ring))
    if local_endpoint not in nodes:
        return ()
    # A node that has left, and still has the old ring, must not keep the others from repairing the new one.
    ring_hash = hash_replicas([str([part.replicas for part in ring])])
    if is_candidate:
        node.scheduled_rings[keyspace] = ring_hash
    request = RecallRequest(keyspace=keyspace, omits_ranges=True, cluster=node.cluster)
    for endpoint in filter(membership.is_alive, sorted(other for other in nodes if other < local_endpoint)):
        response = await recall(node.transport, endpoint, request)
        if response is not None and response.scheduled_ring == ring_hash:
            return ()
    return ring
