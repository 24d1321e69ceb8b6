"""Divides a repair into parts, each of which a holder of its ranges coordinates, and adds up their outcomes.

A node that does not hold a range would have to list all of its rows to compare it. These rules hold:

1. Few nodes coordinate, starting with this one, because each set of replicas in a part costs a session.
2. The parts run one after another, so they do not compete for leases, and a cancellation has only one to stop.
3. A part neither scans, checks nor drops. It works under the turns of the whole repair, and has no history entry.
4. The ranges of a coordinator that fails go to their other holders.
5. A range that cannot be compared because nodes are down is a fault, even with ``force``.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Final, cast

import grpc
import numpy as np

from antientropy import limits
from antientropy.core.rows import RowSums
from antientropy.core.tokens import PARTITIONS, TokenRange, compute_token_ratio, merge_ranges, overlapping_partitions
from antientropy.errors import PeerError, PeerMessageError, StoreError
from antientropy.repair.coordinator.batches import OBJECTIONS, RING_CHANGE_ADVICE
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.progress import RepairProgress
from antientropy.repair.coordinator.streaming import supervise
from antientropy.repair.membership import Membership, filter_peers, get_aliases, select_ranges
from antientropy.repair.models import RepairOptions, RepairState, RepairUpdate, SelectedRange, UpdateKind
from antientropy.repair.outcome import Outcome, SyncedRange
from antientropy.repair.rpc.client import translate_errors
from antientropy.repair.rpc.codec import hash_replicas
from antientropy.repair.rpc.reports import ENUM_NUMBERS, encode_report
from antientropy.repair.rpc.transport import ADMIN_SERVICE, CallError
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1.repair_pb2 import ValidateResponse
from peerkit.text import format_count

#: The interval at which a part sends its counters.
_REPORT_INTERVAL_SECONDS: Final = 0.4
_STATES: Final = {ENUM_NUMBERS[state]: state for state in RepairState}


def list_nodes(selection: SelectedRange, local_endpoint: str, failed: Collection[str] = ()) -> set[str]:
    """Return the selected nodes that own a range or send its rows, or none if that leaves nothing to compare."""
    nodes = {local_endpoint, *selection.peers}.intersection([*selection.replicas, *selection.send_only])
    nodes.difference_update(failed)
    is_enough = len(nodes) >= min(2, len(selection.replicas)) and not nodes.isdisjoint(selection.replicas)
    return nodes if is_enough else set()


async def run_parts(
    context: RepairContext,
    able: Collection[str],
    compare: Callable[[Sequence[SelectedRange]], Awaitable[None]],
    delegate: Callable[[str, Sequence[SelectedRange]], Awaitable[Outcome]],
    *,
    required: Collection[str] = (),
    stand_ins: Collection[str] = (),
) -> None:
    """Run each part on one of ``able``, or else of ``stand_ins``."""
    pending = list(context.ranges)
    if context.options.peers and pending and not any(list_nodes(part, context.local_endpoint) for part in pending):
        context.record(Outcome(scope_faults=["the selected hosts share no range; select more of them"]))
    while pending:
        coordinator, ranges, pending = _choose_part(context, pending, able, stand_ins)
        if not ranges:
            break
        context.progress.start_part(len(ranges) / (len(ranges) + len(pending)))
        try:
            if coordinator == context.local_endpoint:
                await compare(ranges)
            else:
                context.claimed_ranges = ()  # Two nodes that delegate to each other must not wait for each other.
                context.record(await delegate(coordinator, ranges))
        except (PeerError, StoreError) as error:
            if coordinator in required:
                raise
            context.exclude_peers({coordinator: error.detail if isinstance(error, PeerError) else f"failed: {error}"})
            pending = sorted([*ranges, *pending], key=lambda selection: selection.token_range)
        else:
            context.progress.set_fraction_done(1.0)


def _choose_part(
    context: RepairContext, pending: list[SelectedRange], able: Collection[str], stand_ins: Collection[str]
) -> tuple[str, list[SelectedRange], list[SelectedRange]]:
    """Return the next coordinator, its ranges and the other ranges. A range that none can take gets a fault."""
    local_endpoint, outcome = context.local_endpoint, context.outcome
    candidates: dict[SelectedRange, set[str]] = {}
    for selection in pending:
        nodes = list_nodes(selection, local_endpoint, outcome.failed_peers)
        if coordinators := nodes.intersection(selection.holders or selection.replicas, able):
            candidates[selection] = coordinators
        elif nodes and (coordinators := set(stand_ins).difference(outcome.failed_peers)):
            senders = tuple(sorted({*selection.send_only, *coordinators}))  # They are not owners.
            candidates[replace(selection, send_only=senders)] = coordinators
        elif missing := sorted({*outcome.down_peers, *outcome.failed_peers}.intersection(selection.replicas)):
            reason = f"not compared, because too few replicas are left without {', '.join(missing)}"
            context.add_fault(replace(selection, peers=()), reason)
        elif nodes:
            context.add_fault(replace(selection, peers=()), "not compared, because no selected replica can coordinate")
    counts = Counter(endpoint for endpoints in candidates.values() for endpoint in sorted(endpoints))
    coordinator = local_endpoint if local_endpoint in counts or not counts else counts.most_common(1)[0][0]
    ranges = [selection for selection, endpoints in candidates.items() if coordinator in endpoints]
    others = [selection for selection, endpoints in candidates.items() if coordinator not in endpoints]
    return coordinator, ranges, others


# --- the node that has started the repair ---


async def delegate_part(
    context: RepairContext, coordinator: str, ranges: Sequence[SelectedRange], turn: int, silence_seconds: float
) -> Outcome:
    """Have another node coordinate ``ranges``.

    Returns:
        The findings of that node.

    Raises:
        PeerError: The coordinator has failed.
        asyncio.CancelledError: An operator has cancelled the part on its coordinator.
    """

    def check_alive() -> None:  # A node that hangs keeps its connection open.
        if not context.node.membership.is_alive(coordinator):
            raise PeerError(coordinator, "has gone down; start it unless it has left, and run the repair again")

    with translate_errors(coordinator):
        request = _build_request(context, coordinator, ranges, turn)
        count = math.ceil(compute_token_ratio([selection.token_range for selection in ranges]) * PARTITIONS)
        context.progress.report(f"{coordinator} coordinates {format_count(count, 'partition')}")
        result = await supervise(_follow_part(context, coordinator, request, silence_seconds), check_alive)
        if result.state == pb.REPAIR_STATE_CANCELLED:
            raise asyncio.CancelledError
        if result.state not in {pb.REPAIR_STATE_COMPLETED, pb.REPAIR_STATE_PARTIAL} and not result.faults:
            raise PeerError(coordinator, f"could not coordinate its part: {result.message or 'it has no outcome'}")
        findings = _decode_faults(context, coordinator, ranges, result)
        findings += _decode_synced(context, coordinator, ranges, result)
        _add_counts(context.progress, result)
        return findings


def _build_request(
    context: RepairContext, coordinator: str, ranges: Sequence[SelectedRange], turn: int
) -> pb.RepairRequest:
    # A coordinator rejects hosts and data centers that have no replica of its part.
    options, replicas = context.options, {endpoint for selection in ranges for endpoint in selection.replicas}
    aliases = {alias for endpoint in replicas - {context.local_endpoint} for alias in get_aliases(endpoint)}
    options = replace(
        options,
        parent_id=context.repair_id,
        primary_only=False,
        token_ranges=merge_ranges(selection.token_range for selection in ranges),
        peers=tuple(sorted(aliases.intersection(options.peers))) if replicas != {coordinator} else (),
        datacenters=tuple(sorted(set(map(context.node.membership.datacenter, replicas)) & set(options.datacenters))),
    )
    part = pb.RepairPart(turn=turn, failed=context.outcome.failed_peers, cluster=context.node.cluster)
    if options.full and not turn:
        part.epoch = context.replica.epoch
    for selection in ranges:
        for sender in selection.send_only:
            part.senders[sender] += bytes(np.flatnonzero(overlapping_partitions(selection.token_range)).tolist())
    return encode_report(pb.RepairRequest(keyspace=context.keyspace, held_only=True, part=part), options)


async def _follow_part(
    context: RepairContext, coordinator: str, request: pb.RepairRequest, silence_seconds: float
) -> pb.RepairUpdate:
    """Pass the progress of a part on, and return its last update."""
    progress, previous, update = context.progress, pb.RepairStatistics(), pb.RepairUpdate()
    connection = context.node.transport.connect(coordinator, ADMIN_SERVICE)
    stream = connection.response_stream("Repair", request, limits.REPAIR_SECONDS_MAX, silence_seconds)
    progress.add_call(request)
    try:
        async with aclosing(stream):
            async for message in stream:
                update = cast("pb.RepairUpdate", message)
                progress.counters.find_bytes += update.ByteSize()
                if update.HasField("statistics"):
                    progress.add_statistics(update.statistics, previous, update.rows_to_move)
                    previous = update.statistics
                    progress.set_fraction_done(min(1.0, update.progress))
                # The first and the last message of a part would read as those of the whole repair.
                if (state := _STATES.get(update.state, progress.state)).is_final or update.kind == pb.UPDATE_KIND_START:
                    continue
                progress.state = state
                if update.message and (update.kind == pb.UPDATE_KIND_WAIT or update.trace):
                    progress.report(
                        update.message, trace=update.trace, kind=UpdateKind.STEP if update.trace else UpdateKind.WAIT
                    )
                elif update.message:
                    progress.report_detail(update.message)
    except CallError as error:
        if error.code is grpc.StatusCode.ABORTED:  # Its store has failed. No session is lost.
            raise PeerError(coordinator, f"failed: {error.detail}") from error
        if error.code is grpc.StatusCode.INVALID_ARGUMENT:
            raise PeerError(coordinator, f"rejected its part ({error.detail}): {RING_CHANGE_ADVICE}") from error
        raise
    return update


def _decode_faults(
    context: RepairContext, coordinator: str, ranges: Sequence[SelectedRange], result: pb.RepairUpdate
) -> Outcome:
    findings = Outcome(skipped=dict(result.skipped))
    for fault in result.faults:
        if fault.token_ranges:
            findings += Outcome(faults={fault.reason: _decode_ranges(fault.token_ranges)})
        else:
            endpoint, _, reason = fault.reason.partition(" ")
            findings += Outcome(failed_peers={endpoint: reason})
        if fault.stale_endpoint:
            findings += Outcome(stale_replicas={fault.reason: (fault.stale_endpoint, fault.purged_endpoint)})
    uncompared, cause = _decode_ranges(result.unheld_ranges), f"does not hold them: {RING_CHANGE_ADVICE}"
    if context.options.force and not uncompared:  # Its failure detector may know more than that of this node.
        known = context.outcome + findings
        absent = {peer for part in ranges for peer in part.peers}.difference(
            result.compared_endpoints, known.skipped, known.failed_peers
        )
        findings += Outcome(down_peers=absent)
        uncompared = [part.token_range for part in ranges if not list_nodes(part, context.local_endpoint, absent)]
        cause = "has no live peer"
    return findings + Outcome(faults={f"not compared, because {coordinator} {cause}": uncompared} if uncompared else {})


def _decode_synced(
    context: RepairContext, coordinator: str, ranges: Sequence[SelectedRange], result: pb.RepairUpdate
) -> Outcome:
    nodes, synced = list(result.compared_endpoints), []
    if any(position >= len(nodes) for entry in result.synced for position in entry.nodes):
        raise PeerMessageError("a synced range names an unknown node")
    for entry, reported in zip(result.synced, _decode_ranges(each.token_range for each in result.synced), strict=True):
        for selection in ranges:
            if (token_range := selection.token_range.intersection(reported)) is None:
                continue
            if entry.replicas_hash == hash_replicas(selection.replicas):
                synced_nodes = frozenset(nodes[position] for position in entry.nodes)
                synced.append(SyncedRange(token_range, selection.replicas, synced_nodes, entry.differences))
            else:
                context.add_fault(selection, OBJECTIONS[ValidateResponse.OUTCOME_DISPUTED], endpoint=coordinator)
    return Outcome(participants=set(nodes) - {context.local_endpoint}, synced=synced)


def _add_counts(progress: RepairProgress, result: pb.RepairUpdate) -> None:
    for flow in result.previews:
        sums = RowSums(flow.rows, flow.row_bytes, flow.tombstones, tuple(flow.first_keys), tuple(flow.further_keys))
        progress.add_preview(flow.source, flow.target, sums)
    levels = zip(result.tree_nodes_compared, result.tree_nodes_differing, strict=False)
    for level, (compared, differing) in enumerate(levels, start=1):
        progress.node_counts.update({(level, True): differing, (level, False): compared - differing})


def _decode_ranges(ranges: Iterable[pb.TokenRange]) -> list[TokenRange]:
    return [TokenRange(*sorted((part.first, part.last))) for part in ranges]


# --- the coordinator of a part ---


def select_part(
    membership: Membership, keyspace: str, options: RepairOptions, part: pb.RepairPart
) -> list[SelectedRange]:
    """Return the ranges of a part that this node holds, with their senders, or raise ``RepairRequestError``."""
    ranges = []
    for selection in select_ranges(keyspace, RepairOptions(token_ranges=options.token_ranges), membership):
        mask = overlapping_partitions(selection.token_range)
        senders = {sender for sender, partitions in part.senders.items() if mask[list(partitions)].any()}
        senders.difference_update(selection.replicas)
        peers = tuple(sorted(senders.union(filter_peers(selection.peers, options, membership))))
        ranges.append(replace(selection, peers=peers, send_only=tuple(sorted(senders))))
    return ranges


def create_part_encoder(*, lists_synced: bool) -> Callable[[RepairUpdate], pb.RepairUpdate | None]:
    """Return a function that encodes the updates of one part. It omits most counters, which would outweigh the rows."""
    clock, reported_at = asyncio.get_running_loop().time, -math.inf

    def encode(update: RepairUpdate) -> pb.RepairUpdate | None:
        nonlocal reported_at
        if not update.is_last and clock() - reported_at < _REPORT_INTERVAL_SECONDS:
            kind, state = ENUM_NUMBERS[update.kind], ENUM_NUMBERS[update.state]
            brief = pb.RepairUpdate(message=update.message, kind=kind, state=state, trace=update.trace)  # type: ignore[arg-type] # numbers
            return brief if update.message else None
        message, reported_at = encode_report(pb.RepairUpdate(), update), clock()
        if not (update.is_last and lists_synced):
            return message
        for entry in update.outcome.synced:
            message.synced.add(
                token_range=encode_report(pb.TokenRange(), entry.token_range),
                replicas_hash=hash_replicas(entry.replicas),
                nodes=sorted(map(update.compared_endpoints.index, entry.nodes)),
                differences=entry.differences,
            )
        return message

    return encode
