"""The steps of a repair that only a placement needs: finding the nodes that have stray rows, and ending on each node.

:mod:`antientropy.placement.membership` defines stray rows, and :mod:`antientropy.placement.drops` drops them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import aclosing
from dataclasses import replace
from itertools import compress
from typing import cast

import grpc

from antientropy.core.modes import RepairMode
from antientropy.core.tokens import ALL_TOKENS, PARTITION_RANGES, PARTITIONS, clip_ranges, merge_ranges, subtract
from antientropy.errors import PeerError, StoreError
from antientropy.placement import drops as handoff
from antientropy.repair.coordinator.batches import OBJECTIONS, check_outcomes
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.streaming import run_concurrently
from antientropy.repair.history import FETCH_TIMEOUT_SECONDS, RepairedRange, build_history_response, recall
from antientropy.repair.membership import filter_peers, hash_primaries
from antientropy.repair.models import SelectedRange
from antientropy.repair.rpc import codec
from antientropy.repair.rpc.client import translate_errors
from antientropy.repair.rpc.transport import ADMIN_SERVICE, CallError
from antientropy.v1 import admin_pb2
from antientropy.v1 import repair_pb2 as pb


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


async def check_primaries(context: RepairContext) -> None:
    """Record a fault for each node that shares a partition with this one, and names other primaries."""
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
    for endpoint, response in zip(endpoints, responses, strict=True):
        if response is None:
            continue
        context.progress.add_call(request, response)
        if response.primaries_hash != expected:
            context.outcome.scope_faults.append(
                f"{endpoint} names other primaries, so -pr may miss partitions; repair without -pr"
            )


def check_key_types(key_types: Mapping[str, str]) -> None:
    """Raise ``StoreError`` unless all nodes have keys of one type, because each type has other partitions."""
    examples = {name: endpoint for endpoint, name in sorted(key_types.items(), reverse=True)}
    if len(examples) > 1:
        found = " and ".join(f"{name} on {endpoint}" for name, endpoint in sorted(examples.items()))
        raise StoreError(
            f"no row was moved, because the keys are {found}; pass partition_of() the type that scan() returns"
        )


async def select_own_strays(context: RepairContext) -> list[SelectedRange]:
    """Return the ranges of the repair together with those in which the scan has found stray rows on this node."""
    counts = await context.run_in_thread(context.replica.count_partition_rows)
    selected = merge_ranges(selection.token_range for selection in context.outcome.ranges)
    others = [n for n, count in enumerate(counts) if count and not clip_ranges(selected, PARTITION_RANGES[n])]
    strays = context.node.membership.select_strays(context.keyspace, context.options, others)
    return sorted([*context.outcome.ranges, *strays], key=lambda selection: selection.token_range)


async def add_senders(context: RepairContext, endpoints: Collection[str]) -> set[str]:
    """Add each of ``endpoints`` to the ranges in which it has stray rows. Return those that take parts."""
    outcome, local_endpoint, able = context.outcome, context.local_endpoint, set[str]()
    senders: dict[SelectedRange, list[str]] = {selection: [] for selection in outcome.ranges}
    hashes = {selection: codec.hash_replicas(selection.replicas) for selection in outcome.ranges}

    async def survey(endpoint: str) -> None:
        foreign = [selection for selection in outcome.ranges if endpoint not in selection.replicas]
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
        outcome.participants.add(endpoint)
        outcome.store_ids[endpoint] = response.store_id
        if response.takes_parts:
            able.add(endpoint)
        for selection, entry in zip(foreign, response.ranges, strict=True):
            if entry.outcome in OBJECTIONS:
                context.add_fault(selection, OBJECTIONS[entry.outcome], endpoint=endpoint)
            elif entry.outcome == pb.ValidateResponse.OUTCOME_UNEQUAL:
                senders[selection].append(endpoint)

    await run_concurrently(map(survey, sorted(endpoints)))
    outcome.has_all_strays = outcome.down_peers.issuperset(outcome.failed_peers)
    outcome.ranges = [
        replace(part, peers=tuple(sorted({*part.peers, *found} - {local_endpoint})), send_only=tuple(sorted(found)))
        for part, found in senders.items()
    ]
    return able


async def finish_nodes(context: RepairContext, able: Collection[str], turn: int) -> None:
    """Have each of ``able`` record the settled ranges, drop its stray rows in them, and count the others."""
    outcome, options, local_endpoint = context.outcome, context.options, context.local_endpoint
    settled = outcome.list_settled() if options.mode is RepairMode.REPAIR else []
    repaired = [
        RepairedRange(
            token_range=part.token_range,
            replicas=part.replicas,
            store_ids=outcome.list_store_ids(part.replicas),
            repaired_at=context.progress.started_at,
            differences=part.differences,
        )
        for part in (settled if outcome.has_all_strays and not options.is_restricted else [])
    ]
    for entry in repaired:
        context.node.history.add_range(context.keyspace, entry)

    async def finish(endpoint: str) -> None:
        strays = [selection for selection in outcome.ranges if endpoint in selection.send_only]
        request, response = pb.FinishRequest(keyspace=context.keyspace, turn=turn), pb.FinishResponse()
        request.store_ids.update(outcome.store_ids if strays else {})
        sent = [part.token_range for part in settled if endpoint in part.nodes]
        for selection in strays:
            replicas_hash = 0 if subtract(selection.token_range, sent) else codec.hash_replicas(selection.replicas)
            codec.write_range(request.strays.add(replicas_hash=replicas_hash), selection.token_range)
        if endpoint == local_endpoint:
            responses = handoff.finish(context.node, request)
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
        for partition, fault in sorted(response.faults.items()):
            outcome.add_fault(PARTITION_RANGES[partition % PARTITIONS], f"{endpoint} {fault}")
        context.progress.traffic.requests += response.call_count
        context.progress.traffic.find_bytes += response.call_bytes
        outcome.dropped_count += response.dropped_count
        if response.stray_count:
            outcome.stray_rows[endpoint] = response.stray_count
        if endpoint == local_endpoint:
            outcome.handed_off = tuple(response.handed_off)

    await run_concurrently(map(finish, sorted(set(able).difference(outcome.failed_peers))))
