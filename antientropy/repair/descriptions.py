"""Describes the replicas of a keyspace for operators."""

from collections.abc import Sequence
from dataclasses import replace

from antientropy.core.merkle import Root
from antientropy.core.tokens import ALL_TOKENS, TokenRange, compute_token_ratio
from antientropy.repair.history import RepairedRange, fetch_peer_histories, summarize_ranges
from antientropy.repair.local import LocalNode
from antientropy.repair.membership import Membership, ReplicatedRange, is_covered
from antientropy.repair.models import RangeSummary, ReplicaDescription
from antientropy.stores.threads import in_thread


async def describe_replica(node: LocalNode, keyspace: str) -> ReplicaDescription:
    """Describe the local replica, waiting for its index if necessary, or raise ``StoreError``."""
    description = _describe_placement(node.membership, keyspace)
    node.get_replica(keyspace)
    if (replica := node.store_replicas.get(keyspace)) is None:  # Only a repair reads any other store.
        return description
    await in_thread(node.maintenance_executor, replica.open)
    root = await in_thread(node.executor, replica.root, ALL_TOKENS)
    tombstone_count, stored_bytes, tree_depth = await in_thread(
        node.executor, lambda: (replica.store.tombstone_count, replica.store.stored_bytes, replica.tree_depth)
    )
    return replace(
        description, root=root, tombstone_count=tombstone_count, stored_bytes=stored_bytes, tree_depth=tree_depth
    )


def _describe_placement(membership: Membership, keyspace: str) -> ReplicaDescription:
    """Describe the replicas of a keyspace, as if the local one had no rows."""
    ranges = membership.list_known_ranges(keyspace)
    ratios = {
        endpoint: compute_token_ratio([part.token_range for part in ranges if endpoint in part.replicas])
        for endpoint in sorted({endpoint for part in ranges for endpoint in part.replicas})
    }
    replica_counts = {len(local_range.replicas) for local_range in ranges}
    return ReplicaDescription(
        keyspace=keyspace,
        root=Root(b"", 0),
        tombstone_count=0,
        stored_bytes=0,
        tree_depth=0,
        replicas=tuple(ratios),
        replication_factor=replica_counts.pop() if len(replica_counts) == 1 else 0,
        held_ratio=ratios.get(membership.local_endpoint, 0.0),
        held_ratios={membership.local_endpoint: 0.0} | ratios if is_covered(TokenRange.full(), ranges) else {},
    )


async def summarize(
    node: LocalNode, keyspace: str, ranges: Sequence[ReplicatedRange], *, ask_peers: bool
) -> list[RangeSummary]:
    """Report when each of ``ranges`` was last repaired with all of its replicas, or raise ``StoreError``."""
    entries, unreachable_peers, store_ids = list[RepairedRange](), frozenset[str](), dict[str, int]()
    if ask_peers:
        entries, unreachable_peers, store_ids = await fetch_peer_histories(
            node.transport, node.membership, keyspace, ranges, cluster=node.cluster
        )
    store_ids[node.membership.local_endpoint] = node.hash_store_id(keyspace)
    entries = [entry for entry in (*node.history.ranges(keyspace), *entries) if entry.is_valid_for(store_ids)]
    watermarks = await in_thread(node.executor, node.watermarks[keyspace].read)
    return summarize_ranges(keyspace, ranges, entries, watermarks.purge_watermarks, unreachable_peers)
