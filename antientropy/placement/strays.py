"""The steps of a repair that only a placement needs: finding the nodes that have stray rows, and ending on each node.

:mod:`antientropy.placement.membership` defines stray rows, and :mod:`antientropy.placement.drops` drops them.
"""

from collections.abc import Collection, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Final, cast

import grpc

from antientropy import limits
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import ALL_TOKENS, PARTITION_RANGES, PARTITIONS, clip_ranges, subtract
from antientropy.errors import PeerError
from antientropy.placement import drops
from antientropy.placement.membership import Placement
from antientropy.repair.coordinator.batches import OBJECTIONS, check_outcomes
from antientropy.repair.coordinator.comparison import Comparison
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.parts import delegate_part, run_parts
from antientropy.repair.coordinator.replica_steps import ReplicaSteps
from antientropy.repair.coordinator.streaming import run_concurrently
from antientropy.repair.history import FETCH_TIMEOUT_SECONDS, build_history_response, recall
from antientropy.repair.local import LocalNode
from antientropy.repair.membership import filter_peers, hash_primaries
from antientropy.repair.models import SelectedRange
from antientropy.repair.outcome import Outcome
from antientropy.repair.participant import batches
from antientropy.repair.rpc import codec
from antientropy.repair.rpc.client import translate_errors
from antientropy.repair.rpc.transport import ADMIN_SERVICE, CallError
from antientropy.v1 import admin_pb2
from antientropy.v1 import repair_pb2 as pb

_GAINED_REASON: Final = "this node has become an owner during the repair; run the repair again"


class StraySteps:
    """The ``MembershipSteps`` of a placement, under which any node may have rows of any range."""

    def __init__(self, context: RepairContext, placement: Placement, replica: ReplicaSteps) -> None:
        self._context, self._placement, self._replica = context, placement, replica
        self.required: Collection[str] = [context.local_endpoint] if context.options.mode is RepairMode.PULL else []
        self._able: set[str] = set()
        """The nodes that can coordinate a part, and finish the repair."""
        self._has_all_strays = True
        """False if a node that is not down has failed before it could report its stray rows."""

    async def find_members(self) -> set[str]:
        """Return the members that may have stray rows. With ``primary_only``, each node sends its own instead."""
        if not self._context.options.primary_only:
            return await find_members(self._context)
        self._context.record(Outcome(scope_faults=await check_primaries(self._context)))
        return set()

    async def compare_all(self) -> None:
        """Add the ranges and the senders of stray rows, and run the parts. If no owner takes one, this node does."""
        context, options, local_endpoint = self._context, self._context.options, self._context.local_endpoint
        if options.primary_only and options.mode is not RepairMode.PULL and local_endpoint in context.nodes:
            await self._add_own_strays()
        self._record_gained_ranges()  # The rows of these were not selected as stray, even if the ring flips back.
        context.ranges, self._able = await find_senders(context)
        self._has_all_strays = context.outcome.failed_peers.keys() <= context.outcome.down_peers
        # A placement may have no failure detector, so the counters of a part serve as heartbeats.
        silence_seconds = limits.CALL_ATTEMPTS_MAX * max(1.0, context.node.config.rpc_timeout_seconds)
        delegate = partial(delegate_part, context, turn=self._replica.turn, silence_seconds=silence_seconds)
        await run_parts(context, self._able, self.compare, delegate, required=self.required, stand_ins=[local_endpoint])

    async def compare(self, ranges: Sequence[SelectedRange]) -> None:
        """Run one comparison, and check that no node has learned of other owners during its sessions."""
        if await (comparison := Comparison(self._context, ranges)).run():
            await comparison.compare_roots()
            for selection in ranges:
                self._context.check_owners(selection)

    async def finish(self) -> None:
        """Record a fault for each change of the owners, and have the nodes drop stray rows in the other ranges."""
        for selection in self._context.ranges:
            self._context.check_owners(selection)
        self._record_gained_ranges()
        await finish_nodes(self._context, self._able, self._replica.turn, has_all_strays=self._has_all_strays)

    async def _add_own_strays(self) -> None:
        """Add the ranges in which this node has stray rows, and scan again if that adds nodes or tokens."""
        context = self._context
        nodes, scope = context.nodes, context.scope
        counts = await context.run_in_thread(context.replica.count_partition_rows)
        others = [n for n, count in enumerate(counts) if count and not clip_ranges(scope, PARTITION_RANGES[n])]
        strays = self._placement.select_strays(context.keyspace, context.options, others)
        context.select(sorted([*context.ranges, *strays], key=lambda selection: selection.token_range))
        if context.outcome.copy.is_scanned and (context.nodes - nodes or context.scope != scope):
            await self._replica.aclose()  # Taking further turns out of their order could deadlock.
            await self._replica.prepare(self.required)

    def _record_gained_ranges(self) -> None:
        """Record a fault for the requested tokens that this node has come to own since the ranges were selected."""
        context, options = self._context, self._context.options
        if not (options.primary_only or options.mode is RepairMode.PULL):
            return  # It has selected all of them.
        selected = [selection.token_range for selection in context.ranges]
        scope = replace(
            options, token_ranges=(), peers=(), datacenters=options.datacenters if options.primary_only else ()
        )
        for owned in context.node.membership.select(context.keyspace, scope):
            for gained in subtract(owned.token_range, selected):
                for part in filter(None, map(gained.intersection, options.token_ranges or [gained])):
                    context.add_fault(replace(owned, token_range=part, peers=()), _GAINED_REASON)


async def find_members(context: RepairContext) -> set[str]:
    """Return the selected live members that serve the keyspace, although they own none of the repair's ranges."""
    membership, request = context.node.membership, admin_pb2.SummarizeRepairsRequest(names_only=True)
    members = membership.list_members()

    async def serves(endpoint: str) -> bool:
        connection = context.node.transport.connect(endpoint, ADMIN_SERVICE)
        try:
            response = await connection.unary("SummarizeRepairs", request, FETCH_TIMEOUT_SECONDS)
        except CallError as error:  # A silent member may have stray rows, so the repair fails on it and names it.
            return error.code is not grpc.StatusCode.UNIMPLEMENTED
        context.progress.add_call(request, response)
        return context.keyspace in (
            each.keyspace for each in cast("admin_pb2.SummarizeRepairsResponse", response).ranges
        )

    endpoints = filter_peers(sorted(members - context.participants), context.options, membership)
    return set(compress(endpoints, await run_concurrently(map(serves, endpoints))))


async def check_primaries(context: RepairContext) -> list[str]:
    """Return a fault for each node that shares a partition with this one, and names other primaries."""
    node, datacenters = context.node, context.options.datacenters
    peers = {peer for part in node.membership.ranges(context.keyspace) for peer in part.replicas}
    peers.discard(context.local_endpoint)
    endpoints = filter_peers(filter(node.membership.is_alive, sorted(peers)), context.options, node.membership)
    expected = hash_primaries(node.membership, context.keyspace, datacenters)
    request = pb.RecallRequest(
        keyspace=context.keyspace,
        omits_ranges=True,
        hashes_primaries=True,
        datacenters=datacenters,
        cluster=node.cluster,
    )
    responses = await run_concurrently(recall(node.transport, endpoint, request) for endpoint in endpoints)
    faults = []
    for endpoint, response in zip(endpoints, responses, strict=True):
        if response is None:
            continue
        context.progress.add_call(request, response)
        if response.primaries_hash != expected:
            faults.append(f"{endpoint} names other primaries, so -pr may miss partitions; repair without -pr")
    return faults


async def find_senders(context: RepairContext) -> tuple[list[SelectedRange], set[str]]:
    """Return the ranges, each with the nodes that have stray rows in it, and the nodes that take parts."""
    local_endpoint, able = context.local_endpoint, set[str]()
    senders: dict[SelectedRange, list[str]] = {selection: [] for selection in context.ranges}
    hashes = {selection: codec.hash_replicas(selection.replicas) for selection in context.ranges}

    async def survey(endpoint: str) -> None:
        foreign = [selection for selection in context.ranges if endpoint not in selection.replicas]
        if endpoint == local_endpoint:
            _, roots = await context.run_in_thread(context.replica.roots, [part.token_range for part in foreign])
            for selection in compress(foreign, (root.count for root in roots)):
                senders[selection].append(endpoint)
            able.add(endpoint)
            return
        # A comparison with no rows shows whether the node has any, and whether it names the same owners.
        request = pb.ValidateRequest(keyspace=context.keyspace, coordinator=local_endpoint)
        for selection in foreign:
            codec.write_range(request.ranges.add(replicas_hash=hashes[selection]), selection.token_range)
        try:
            with translate_errors(endpoint):
                response = await context.create_client(endpoint, ALL_TOKENS, 0).validate(request)
                check_outcomes(response, len(foreign))
        except PeerError as error:
            context.exclude_peers({endpoint: error.detail})
            return
        context.record(Outcome(participants={endpoint}, store_ids={endpoint: response.store_id}))
        if response.takes_parts:
            able.add(endpoint)
        for selection, entry in zip(foreign, response.ranges, strict=True):
            if entry.outcome in OBJECTIONS:
                context.add_fault(selection, OBJECTIONS[entry.outcome], endpoint=endpoint)
            elif entry.outcome == pb.ValidateResponse.OUTCOME_UNEQUAL:
                senders[selection].append(endpoint)

    await run_concurrently(map(survey, sorted(context.nodes)))
    return [
        replace(part, peers=tuple(sorted({*part.peers, *found} - {local_endpoint})), send_only=tuple(sorted(found)))
        for part, found in senders.items()
    ], able


async def validate(node: LocalNode, request: pb.ValidateRequest) -> pb.ValidateResponse:
    """Handle a Validate request on a node that takes parts. An empty range must not pass for one with stray rows."""
    response = await batches.validate(node, request, compares_empty_ranges=True)
    response.takes_parts = True
    return response


async def finish_nodes(context: RepairContext, able: Collection[str], turn: int, *, has_all_strays: bool) -> None:
    """Have each of ``able`` record the settled ranges, drop its stray rows in them, and count the others."""
    outcome, options, local_endpoint = context.outcome, context.options, context.local_endpoint
    settled = outcome.list_settled() if options.mode is RepairMode.REPAIR else []
    recorded = settled if has_all_strays and not options.is_restricted else []
    repaired = [context.record_repaired(part.token_range, part.replicas, part.differences) for part in recorded]

    async def finish(endpoint: str) -> None:
        strays = [selection for selection in context.ranges if endpoint in selection.send_only]
        request, response = pb.FinishRequest(keyspace=context.keyspace, turn=turn), pb.FinishResponse()
        request.store_ids.update(outcome.store_ids if strays else {})
        sent = [part.token_range for part in settled if endpoint in part.nodes]
        for selection in strays:
            replicas_hash = 0 if subtract(selection.token_range, sent) else codec.hash_replicas(selection.replicas)
            codec.write_range(request.strays.add(replicas_hash=replicas_hash), selection.token_range)
        if endpoint == local_endpoint:
            responses = drops.finish(context.node, request)
        else:
            request.repaired.extend(build_history_response(e for e in repaired if endpoint in e.replicas).ranges)
            responses = context.create_client(endpoint, ALL_TOKENS, 0).finish(request)
        try:
            async with aclosing(responses):
                async for message in responses:
                    response = message
        except PeerError as error:
            reason = f"may still have stray rows, because it {error.detail}"
            for selection in strays:
                context.add_fault(selection, reason, endpoint=endpoint)
        context.progress.counters.requests += response.call_count
        context.progress.counters.find_bytes += response.call_bytes
        context.record(_decode_finish(endpoint, response, is_local=endpoint == local_endpoint))

    await run_concurrently(map(finish, sorted(set(able).difference(outcome.failed_peers))))


def _decode_finish(endpoint: str, response: pb.FinishResponse, *, is_local: bool) -> Outcome:
    findings = Outcome(
        stray_rows={endpoint: response.stray_count} if response.stray_count else {},
        handed_off=response.handed_off if is_local else (),
        dropped_count=response.dropped_count,
    )
    for partition, fault in sorted(response.faults.items()):
        findings += Outcome(faults={f"{endpoint} {fault}": [PARTITION_RANGES[partition % PARTITIONS]]})
    return findings
