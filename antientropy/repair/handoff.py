"""Ends a repair under a placement on one node, which records the repaired ranges and drops its stray rows.

A row that is dropped too soon is lost for good. These rules hold:

1. Rows are dropped only in a range that the repair has settled (:mod:`antientropy.repair.outcome`) with this node.
2. This node must name the same owners, and none may be down, because its rows may have ended with it.
3. ``drop`` gets only the scanned rows, with their scanned versions. A later write must stay.
4. ``drop`` is called only while the repair has this node's turn. If the ring flips back, another repair would otherwise
   find the rows here while they vanish, and drop the last other copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from antientropy.core.tokens import PARTITION_RANGES, PARTITION_SHIFT, TokenRange, clip_ranges
from antientropy.errors import StoreError
from antientropy.repair.history import hash_replica_sets, parse_repaired_ranges
from antientropy.repair.local import LocalNode
from antientropy.repair.rpc import codec
from antientropy.v1 import repair_pb2 as pb

#: The interval between the reports of a slow drop, which show the caller that this node is alive.
_REPORT_INTERVAL_SECONDS: Final = 1.0


async def finish(node: LocalNode, request: pb.FinishRequest) -> AsyncGenerator[pb.FinishResponse, None]:
    """Handle a Finish request of this node or of another one, and yield the totals."""
    keyspace, response = node.resolve_keyspace(request.keyspace), pb.FinishResponse()
    ranges = zip(codec.read_ranges(request.strays), request.strays, strict=True)
    hashes = {piece: entry.replicas_hash for part, entry in ranges for piece in clip_ranges(PARTITION_RANGES, part)}
    owned = node.membership.ranges(keyspace)
    for entry in parse_repaired_ranges(request.repaired, hash_replica_sets(owned)):
        node.history.add_range(keyspace, entry)
    _, roots = await node.run_in_thread(node.replicas[keyspace].roots, PARTITION_RANGES)
    owned_ranges = {part.token_range for part in owned}
    total = sum(root.count for part, root in zip(PARTITION_RANGES, roots, strict=True) if part not in owned_ranges)
    task = asyncio.create_task(_drop(node, keyspace, request.turn, hashes, response), name="antientropy drop")
    try:
        interval_seconds = min(_REPORT_INTERVAL_SECONDS, node.config.rpc_timeout_seconds / 4)
        while not (await asyncio.wait({task}, timeout=interval_seconds))[0]:
            yield pb.FinishResponse(dropped_count=response.dropped_count)
        task.result()
        yield response
    finally:
        node.metrics.set("antientropy_stray_rows", max(0, total - response.dropped_count), keyspace=keyspace)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _drop(
    node: LocalNode, keyspace: str, turn: int, hashes: dict[TokenRange, int], response: pb.FinishResponse
) -> None:
    """Apply the rules to ranges of at most one partition, and fill ``response``."""
    replica, error = node.replicas[keyspace], ""
    _, roots = await node.run_in_thread(replica.roots, list(hashes))
    response.stray_count = sum(root.count for root in roots)
    for (token_range, replicas_hash), root in zip(hashes.items(), roots, strict=True):
        if not (root.count and replicas_hash):
            continue
        partition = token_range.first >> PARTITION_SHIFT
        if fault := error or _describe_change(node, keyspace, token_range, replicas_hash):
            response.faults[partition] = fault
            continue
        if token_range == PARTITION_RANGES[partition]:
            response.handed_off += bytes([partition])
        try:
            count = await replica.drop(token_range, partial(node.turns.check_turn, keyspace, turn))
        except StoreError as failure:
            response.faults[partition] = error = f"could not drop its rows: {failure}"
        else:
            response.dropped_count += count
            response.stray_count -= count


def _describe_change(node: LocalNode, keyspace: str, token_range: TokenRange, replicas_hash: int) -> str:
    """Return the reason if rule 2 does not hold."""
    owners = node.membership.find_replicas(keyspace, token_range.first)
    if codec.hash_replicas(owners) != replicas_hash or node.membership.local_endpoint in owners:
        return "keeps its rows, because the owners have changed during the repair; run the repair again"
    if down := [owner for owner in owners if not node.membership.is_alive(owner)]:
        return f"keeps its rows, because {down[0]} has gone down; start it and run the repair again"
    return ""
