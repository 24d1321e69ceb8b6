"""Ends a repair under a placement on one node, which records the repaired ranges and drops its stray rows.

A row that is dropped too soon is lost for good. These rules hold:

1. Rows are dropped only in a range that the repair has settled (:mod:`antientropy.repair.outcome`) with this node.
2. This node must name the same owners, and none may be down, because its rows may have ended with it.
3. ``drop`` gets only the scanned rows, with their scanned versions. A later write must stay.
4. ``drop`` is called only while the repair has this node's turn. If the ring flips back, another repair would otherwise
   find the rows here while they vanish, and drop the last other copies.
5. A copy counts only in another store. This node and each owner must have an ID that no other node in the repair has.
6. Just before each call of ``drop``, each owner shows that it still has the repair's turn, which a restart ends, and
   the store that it has scanned. It also writes the rows that only its scan has shown, because a scan may lag.
   A dict as the system table cannot reveal a shared database, so the owners then write them again after the call.
7. A node that leaves gives up its rows even without ``drop``. Rule 6 then applies to each owner that has an ID.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, cast

import numpy as np

from antientropy import limits
from antientropy.core.tokens import ALL_TOKENS, PARTITION_RANGES, PARTITION_SHIFT, TokenRange, clip_ranges
from antientropy.errors import PeerError, StoreError
from antientropy.placement.membership import Placement
from antientropy.repair.history import hash_replica_sets, parse_repaired_ranges
from antientropy.repair.local import LocalNode
from antientropy.repair.rpc import codec
from antientropy.repair.rpc.client import translate_errors
from antientropy.scanned.replica import ScannedReplica
from antientropy.v1 import repair_pb2 as pb
from peerkit.tasks import cancel_all

#: The interval between the reports of slow work, which show the caller that this node is alive.
_REPORT_INTERVAL_SECONDS: Final = 1.0
_NO_ID_REASON: Final = "has no ID for its store; give it a system_table"


async def finish(node: LocalNode, request: pb.FinishRequest) -> AsyncGenerator[pb.FinishResponse]:
    """Handle a Finish request of this node or of another one, and yield the totals."""
    keyspace = node.resolve_keyspace(request.keyspace)
    ranges = zip(codec.read_ranges(request.strays), request.strays, strict=True)
    hashes = {piece: entry.replicas_hash for part, entry in ranges for piece in clip_ranges(PARTITION_RANGES, part)}
    owned = node.membership.ranges(keyspace)
    for entry in parse_repaired_ranges(request.repaired, hash_replica_sets(owned)):
        node.history.add_range(keyspace, entry)
    counts = await node.run_in_thread(node.replicas[keyspace].count_partition_rows)
    owned_ranges = {part.token_range for part in owned}
    total = sum(count for part, count in zip(PARTITION_RANGES, counts, strict=True) if part not in owned_ranges)
    response = (drops := _Drops(node, request)).response
    reports = _report_during(node, drops.run(hashes), lambda: pb.FinishResponse(dropped_count=response.dropped_count))
    try:
        async with aclosing(reports):
            async for report in reports:
                yield report
        yield response
    finally:
        node.metrics.set("antientropy_stray_rows", max(0, total - response.dropped_count), keyspace=keyspace)


async def keep(node: LocalNode, request: pb.KeepRequest) -> AsyncGenerator[pb.KeepResponse]:
    """Handle a Keep request. As an owner, write the rows that another node drops, and show that the turn lasts."""
    keyspace = node.resolve_keyspace(request.keyspace)
    tokens = codec.decode_tokens(request.tokens, ALL_TOKENS).tolist() if request.tokens else []
    node.turns.check_turn(keyspace, request.turn)
    response = pb.KeepResponse(is_kept=True)

    async def write_rows() -> None:
        if isinstance(replica := node.replicas[keyspace], ScannedReplica):  # The index of a row store does not lag.
            response.has_system_table = await replica.keep(tokens, writes_all=request.is_after_drop)

    async with aclosing(_report_during(node, write_rows(), pb.KeepResponse)) as reports:
        async for report in reports:
            yield report
    node.turns.check_turn(keyspace, request.turn)
    yield response


async def _report_during[Report](
    node: LocalNode, work: Coroutine[None, None, None], build_report: Callable[[], Report]
) -> AsyncGenerator[Report]:
    """Run ``work``, and yield a report at intervals until it has finished. Closing the generator cancels it."""
    task = asyncio.create_task(work, name="antientropy drops")
    try:
        interval_seconds = min(_REPORT_INTERVAL_SECONDS, node.config.rpc_timeout_seconds / 4)
        while not (await asyncio.wait({task}, timeout=interval_seconds))[0]:
            yield build_report()
        task.result()
    finally:
        await cancel_all(task)


class _Drops:
    """Drops the stray rows of one Finish request that their owners have, and fills ``response``."""

    def __init__(self, node: LocalNode, request: pb.FinishRequest) -> None:
        self.response: Final = pb.FinishResponse()
        self._node, self._request, self._replica = node, request, node.replicas[request.keyspace]
        self._can_drop = isinstance(self._replica, ScannedReplica) and self._replica.application.can_drop
        self._failed_owners: dict[str, PeerError] = {}
        """The owners that have failed rule 6. They are not called again, because each call may take a timeout."""

    async def run(self, hashes: dict[TokenRange, int]) -> None:
        """Drop ranges of at most one partition, each of which has the hash of its owners if it is settled."""
        response, store_fault = self.response, ""
        _, roots = await self._node.run_in_thread(self._replica.roots, list(hashes))
        response.stray_count = sum(root.count for root in roots)
        for (token_range, replicas_hash), root in zip(hashes.items(), roots, strict=True):
            if not (root.count and replicas_hash):
                continue
            partition = token_range.first >> PARTITION_SHIFT
            try:
                if fault := store_fault or await self._give_up(token_range, replicas_hash):
                    response.faults[partition] = fault
                    continue
            except StoreError as error:
                response.faults[partition] = store_fault = f"could not drop its rows: {error}"
            if token_range == PARTITION_RANGES[partition]:
                response.handed_off += bytes([partition])

    async def _give_up(self, token_range: TokenRange, replicas_hash: int) -> str:
        """Drop the rows of a settled range, or return the reason why they must stay."""
        node, keyspace, local_endpoint = self._node, self._request.keyspace, self._node.membership.local_endpoint
        owners = (placement := cast("Placement", node.membership)).find_replicas(keyspace, token_range.first)
        if codec.hash_replicas(owners) != replicas_hash or local_endpoint in owners:
            return "keeps its rows, because the owners have changed during the repair; run the repair again"
        if down := [owner for owner in owners if not node.membership.is_alive(owner)]:
            return f"keeps its rows, because {down[0]} has gone down; start it and run the repair again"
        if self._can_drop and (doubt := _describe_doubt(self._request.store_ids, [local_endpoint, *owners])):
            return f"keeps its rows, because {doubt}"
        if not isinstance(replica := self._replica, ScannedReplica):  # A row store keeps its rows.
            return ""
        try:
            if placement.keeps_stray_rows:
                await self._check_range(replica, token_range, owners)
            elif self._can_drop:
                check_turn = partial(node.turns.check_turn, keyspace, self._request.turn)
                count = await replica.drop(token_range, check_turn, partial(self._check_owners, owners))
                self.response.dropped_count += count
                self.response.stray_count -= count
        except PeerError as error:
            return f"keeps its rows, because {error.endpoint} {error.detail}"
        return ""

    async def _check_range(self, replica: ScannedReplica, token_range: TokenRange, owners: Sequence[str]) -> None:
        """Check the owners for a node that is leaving. Raise ``PeerError`` if one of them fails."""
        if self._can_drop:  # The drops of a later repair have the owners write the rows.
            await self._check_owners(owners, ())
            return
        tokens, size = replica.list_scanned_tokens(token_range), limits.TOKENS_PER_REQUEST_MAX
        for start in range(0, len(tokens), size):
            await self._check_owners(list(filter(self._request.store_ids.get, owners)), tokens[start : start + size])

    async def _check_owners(self, owners: Sequence[str], tokens: Sequence[int], *, is_after_drop: bool = False) -> None:
        """Have each owner write the rows and show that it has the turn and the same store, or raise ``PeerError``."""
        request = pb.KeepRequest(keyspace=self._request.keyspace, turn=self._request.turn, is_after_drop=is_after_drop)
        request.tokens = codec.encode_tokens(np.array(tokens, np.uint64))
        if self._failed_owners.keys().isdisjoint(owners):
            await asyncio.gather(*(self._call_keep(owner, request) for owner in owners))
        for owner in owners:
            if owner in self._failed_owners:
                raise self._failed_owners[owner]

    async def _call_keep(self, owner: str, request: pb.KeepRequest) -> None:
        connection, reply = self._node.transport.connect(owner), pb.KeepResponse()
        replies = connection.response_stream(
            "Keep", request, limits.REPAIR_SECONDS_MAX, self._node.config.rpc_timeout_seconds
        )
        self.response.call_count += 1
        try:
            with translate_errors(owner):
                async with aclosing(replies):
                    async for message in replies:
                        reply = cast("pb.KeepResponse", message)
        except PeerError as error:
            self._failed_owners[owner] = error
        self.response.call_bytes += request.ByteSize() + reply.ByteSize()
        if not reply.is_kept:
            self._failed_owners.setdefault(owner, PeerError(owner, "has not confirmed that it has them"))
        elif self._can_drop and not reply.has_system_table:  # Its ID is that of its host.
            self._failed_owners[owner] = PeerError(owner, _NO_ID_REASON)


def _describe_doubt(store_ids: Mapping[str, int], endpoints: Sequence[str]) -> str:
    """Return the reason if one of ``endpoints`` has no store ID, or the same one as another node."""
    for endpoint in endpoints:
        if not (store_id := store_ids.get(endpoint)):
            return f"{endpoint} {_NO_ID_REASON}"
        if len(sharing := sorted(other for other, other_id in store_ids.items() if other_id == store_id)) > 1:
            return (
                f"{sharing[0]} and {sharing[1]} have the same store ID; run only one node on each database, and if one "
                "database is a copy of the other, delete the entry 'id' from its system table"
            )
    return ""
