"""Describes the partitions, quorums and handoffs of a sharded store, for the commands that show them."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Final

from gossiper_tools.nodetool.render import (
    address_sort_key,
    format_endpoints,
    format_fields,
    format_table,
    get_enum_name,
    message_to_dict,
    to_single_line,
)
from gossiper_tools.nodetool.repair_report import SHORT_ID_LENGTH, format_rough_duration
from gossiper_tools.progress import format_percent
from peerkit.logs import escape_unprintable
from peerkit.text import format_count
lazy from antientropy.sharding.v1.admin_pb2 import (
    DescribeRingResponse,
    Handoff,
    Partition,
    PartitionReplica,
    RingMember,
)

#: The number of runs of consecutive partitions that a message lists.
_LISTED_RUNS_MAX: Final = 8
_LABEL_WIDTH: Final = 14


def format_partition_numbers(partitions: Sequence[int]) -> str:
    """Format the first few of the ascending ``partitions``, as in ``0-3, 7, ...``."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(partitions), lambda pair: pair[1] - pair[0])]
    names = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]
    if len(names) > _LISTED_RUNS_MAX:
        names[_LISTED_RUNS_MAX:] = ["..."]
    return ", ".join(names)


def format_partition_counts(counts: RingMember | Handoff) -> str:
    """Format the numbers of owned, incoming and outgoing partitions."""
    return f"{counts.owned_count} owned, {counts.incoming_count} incoming, {counts.outgoing_count} outgoing"


def partition_counts_to_json(member: RingMember | None) -> dict[str, int]:
    """Return the partition counts of a member. They are 0 for a node that only gossips."""
    names = ("owned_count", "incoming_count", "outgoing_count")
    return {name: 0 if member is None else getattr(member, name) for name in names}


def is_complete(replica: PartitionReplica) -> bool:
    """Return True if the replica has all rows of its partition."""
    return get_enum_name(replica, "state") == "complete"


def count_readable_copies(partition: Partition) -> int:
    """Return the number of live replicas that have all rows of ``partition``."""
    return sum(replica.alive and is_complete(replica) for replica in partition.replicas)


def count_unadopted_members(view: DescribeRingResponse) -> int:
    """Return the number of members that have yet to adopt the replication factor, which is then changing."""
    return sum(member.replication_factor != view.replication_factor for member in view.members)


def format_adoption(view: DescribeRingResponse) -> str:
    """Format the number of members that have adopted the replication factor."""
    adopted_count = len(view.members) - count_unadopted_members(view)
    return f"adopted by {adopted_count} of {format_count(len(view.members), 'member')}"


def format_replication_factor(view: DescribeRingResponse) -> str:
    """Format the replication factor, with the progress of its change if there is one."""
    if count_unadopted_members(view):
        return f"changing to {view.replication_factor} ({format_adoption(view)})"
    return str(view.replication_factor)


def _list_staying_members(view: DescribeRingResponse) -> list[RingMember]:
    return [member for member in view.members if get_enum_name(member, "state") != "leaving"]


def _describe_missing_quorum(view: DescribeRingResponse, partitions: Sequence[Partition]) -> str:
    """Describe ``partitions``, which have no quorum, and the first step that restores it."""
    if down := {replica.endpoint for entry in partitions for replica in entry.replicas if not replica.alive}:
        remedy = f"start the nodes that are down: {format_endpoints(sorted(down, key=address_sort_key))}"
    elif 2 * len(_list_staying_members(view)) <= view.replication_factor:
        remedy = "add nodes"
    elif any(entry.lost for entry in partitions):
        remedy = "restore or recreate the lost partitions"
    else:
        remedy = "wait for the handoff, which 'nodetool netstats' shows"
    numbers = format_partition_numbers([entry.partition for entry in partitions])
    return (
        f"no quorum for {format_count(len(partitions), 'partition')} ({numbers}), where writes cannot succeed and "
        f"reads may fail; {remedy}"
    )


def list_dependent_partitions(view: DescribeRingResponse, unusable_endpoints: set[str]) -> list[Partition]:
    """Return the partitions that would lose a quorum without the queried node.

    This repeats the rules of ``sharding.core.quorum``, which nodetool must not import. A test compares the two.
    """
    local = {member.endpoint for member in view.members if member.host_id == view.host_id}
    factors = {view.replication_factor, *(member.replication_factor for member in view.members)}
    # During a change of the factor, reads follow the old one, and writes the lower one.
    read_factor = max(factors) if view.replication_factor == min(factors) else min(factors)
    majority, missing_max = read_factor // 2 + 1, (min(factors) - 1) // 2
    partitions = []
    for entry in view.partitions:
        alive = {replica.endpoint for replica in entry.replicas if replica.alive}
        owners = {replica.endpoint for replica in entry.replicas if replica.owner}
        complete = {replica.endpoint for replica in entry.replicas if is_complete(replica)}
        filling = {replica.endpoint for replica in entry.replicas if get_enum_name(replica, "state") == "filling"}
        remaining = alive - local - unusable_endpoints
        # The owners need a majority too, because former owners are about to give up their copies.
        keeps_majority = len(complete & remaining) >= majority and len(owners & remaining) >= majority
        for holders in complete, complete | filling:  # Reads can still have a quorum when writes have none.
            has_quorum = len(complete & alive) >= majority and len(holders - alive) <= missing_max
            keeps_quorum = keeps_majority and len(holders - remaining) <= missing_max
            if local & holders and has_quorum and not keeps_quorum:
                partitions.append(entry)
                break
    return partitions


def list_ring_warnings(view: DescribeRingResponse) -> list[str]:
    """Return the conditions of a sharded cluster that need an operator's attention."""
    warnings = [f"the queried node has stopped working: {to_single_line(view.failure)}"] if view.failure else []
    if not view.created:
        return [*warnings, to_single_line(view.handoff.blocker)]
    if lost := [entry.partition for entry in view.partitions if entry.lost]:
        warnings.append(
            f"LOST: no complete replica is left of {format_count(len(lost), 'partition')} "
            f"({format_partition_numbers(lost)}); restore a store that has them, or accept the loss with "
            "'nodetool recreate'"
        )
    if unavailable := [entry for entry in view.partitions if not entry.has_quorum]:
        warnings.append(_describe_missing_quorum(view, unavailable))
    if unreadable_count := sum(not entry.lost and not count_readable_copies(entry) for entry in view.partitions):
        warnings.append(f"no live node has a complete copy of {format_count(unreadable_count, 'partition')}")
    staying = _list_staying_members(view)
    if len(staying) < view.replication_factor:
        warnings.append(
            f"the replication factor is {view.replication_factor}, but each partition has only "
            f"{format_count(len(staying), 'owner')}"
        )
    if view.handoff.blocker:
        warnings.append(f"the handoff of the queried node is blocked: {to_single_line(view.handoff.blocker)}")
    return warnings


def ring_state_to_json(view: DescribeRingResponse) -> dict[str, Any]:
    """Return the JSON fields that describe the health of a sharded cluster."""
    return {
        "created": view.created,
        "replication_factor": view.replication_factor,
        "changing_replication_factor": bool(count_unadopted_members(view)),
        "lost_partitions": [entry.partition for entry in view.partitions if entry.lost],
        "warnings": list_ring_warnings(view),
    }


def describe_wait(handoff: Handoff) -> str:
    """Describe what the handoff of a node is doing or waiting for. Return an empty string if that is not known."""
    if handoff.blocker:
        return to_single_line(handoff.blocker)
    parts = []
    if handoff.rows_per_second:
        parts.append(f"{math.ceil(handoff.rows_per_second):,} rows/s")
    if handoff.HasField("remaining_seconds"):
        parts.append(f"about {format_rough_duration(max(1.0, handoff.remaining_seconds))} left")
    if handoff.repair_id:
        repair_id = escape_unprintable(handoff.repair_id[:SHORT_ID_LENGTH])
        parts.append(f"repair {repair_id} is at {format_percent(handoff.repair_ratio)}")
    elif handoff.waits_for:
        parts.append(f"waiting for {format_endpoints(handoff.waits_for)} to receive partitions")
    return ", ".join(parts)


def _describe_handoff_state(view: DescribeRingResponse) -> str:
    handoff = view.handoff
    if view.failure:
        return f"stopped: {to_single_line(view.failure)}"
    if handoff.blocker:
        return f"blocked: {describe_wait(handoff)}"
    # The source of a copy need not have any partition that is moving.
    is_moving = handoff.incoming_count or handoff.outgoing_count or handoff.HasField("remaining_seconds")
    if not (is_moving or count_unadopted_members(view)):
        return "idle"
    return f"running: {wait}" if (wait := describe_wait(handoff)) else "running"


def _list_moving_members(view: DescribeRingResponse) -> list[RingMember]:
    members = (member for member in view.members if view.created and (member.incoming_count or member.outgoing_count))
    return sorted(members, key=lambda member: address_sort_key(member.endpoint))


def format_handoff(view: DescribeRingResponse) -> list[str]:
    """Format the handoff of the queried node, followed by a table of all members whose partitions are moving."""
    handoff = view.handoff
    fields = {
        "Handoff": _describe_handoff_state(view),
        "Replication": format_replication_factor(view),
        "Partitions": format_partition_counts(handoff),
        "Rows streamed": f"{handoff.rows_streamed:,} (sent or received by this node, in handoffs and repairs)",
        "Rows dropped": f"{handoff.rows_dropped:,}",
    }
    lines = format_fields(fields, _LABEL_WIDTH)
    rows = [
        (
            member.endpoint,
            f"{get_enum_name(member, 'state')}{'' if member.alive else ', down'}",
            *map(str, partition_counts_to_json(member).values()),
        )
        for member in _list_moving_members(view)
    ]
    return [*lines, "", *format_table([("Member", "State", "Owned", "Incoming", "Outgoing"), *rows])] if rows else lines


def handoff_to_json(view: DescribeRingResponse) -> dict[str, Any]:
    """Return the JSON output for the handoff of the queried node."""
    members = [message_to_dict(member) for member in _list_moving_members(view)]
    return {
        **message_to_dict(view.handoff),
        "failure": view.failure or None,
        "moving_members": members,
        "replication_factor": view.replication_factor,
        "changing_replication_factor": bool(count_unadopted_members(view)),
    }
