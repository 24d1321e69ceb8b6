"""Commands that describe a single node: ``info``, ``failuredetector`` and ``replicas``."""

from typing import Any, Final

import click

from gossiper_tools.nodetool.errors import NodetoolError
from gossiper_tools.nodetool.members import Member, list_members
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    address_sort_key,
    format_bytes,
    format_fields,
    format_table,
    get_enum_name,
    join_with_notes,
    message_to_dict,
)
from gossiper_tools.nodetool.repair_report import format_age
from gossiper_tools.nodetool.ring import format_partition_counts, partition_counts_to_json
from peerkit.logs import escape_unprintable, format_rfc3339
from peerkit.port_ranges import collapse_port_ranges
lazy from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
lazy from antientropy.v1.admin_pb2 import DescribeReplicaResponse, SummarizeRepairsResponse
lazy from gossiper.v1.admin_pb2 import (
    EndpointView,
    GetClusterViewResponse,
    GetFailureDetectorResponse,
    GetNodeInfoResponse,
    PhiView,
)

#: The ``PhiView.detector`` of an endpoint that nobody has measured, and the fields that it lacks.
_UNMEASURED_DETECTOR: Final = "verdicts"
_MEASURED_FIELDS: Final = ("phi", "interval_mean_seconds", "silence_seconds", "timeout_seconds", "slack_seconds")
#: The time for which the node waits for the watchers of its peers.
_WATCHERS_WAIT_SECONDS: Final = 2.0
_BOOTSTRAP_STATES: Final = {
    "NORMAL": "COMPLETED",
    "LEAVING": "COMPLETED",
    "shutdown": "COMPLETED",
    "BOOT": "IN_PROGRESS",
    "LEFT": "DECOMMISSIONED",
}


def _find_local_member(view: GetClusterViewResponse, ring: DescribeRingResponse | None) -> Member:
    """Return the member that represents the queried node. It has no states if the view does not contain it."""
    for endpoint in view.endpoints:
        if endpoint.endpoint == view.local_endpoint:
            members = (member for member in list_members(view, ring) if member.endpoint == view.local_endpoint)
            return next(members, Member.from_view(endpoint))
    return Member(EndpointView(), {})


def summarize_replica(
    replica: DescribeReplicaResponse, summaries: SummarizeRepairsResponse
) -> tuple[dict[str, object], dict[str, str]]:
    """Return the row counts and the repair status of a replica, as JSON fields and as labeled texts.

    The row count excludes tombstones, to match what clients see. The time is the oldest of the ranges' latest repairs.
    """
    ranges = [summary for summary in summaries.ranges if summary.keyspace == replica.keyspace]
    unrepaired = [summary for summary in ranges if not summary.HasField("repaired_at")]
    repaired_at = None if unrepaired else min((summary.repaired_at for summary in ranges), default=None)
    last_repair = "(not fully repaired yet)" if repaired_at is None else format_age(repaired_at, summaries.now)
    if unreachable_replicas := sorted({name for summary in unrepaired for name in summary.not_asked}):
        last_repair = f"(unknown while {', '.join(unreachable_replicas)} cannot be reached)"
    if is_incomplete := any(summary.incomplete for summary in ranges):
        last_repair += "; the latest attempt did not complete"
    has_counts = bool(replica.root_digest)  # Only repairs read an ApplicationStore or the store of a Replicator.
    row_count = replica.row_count - replica.tombstone_count
    content: dict[str, object] = {
        "row_count": row_count if has_counts else None,
        "tombstone_count": replica.tombstone_count if has_counts else None,
        "repaired_at": format_rfc3339(repaired_at or 0),
        "repair_incomplete": is_incomplete,
    }
    counts = {"Rows": f"{row_count:,}", "Tombstones": f"{replica.tombstone_count:,}"} if has_counts else {}
    return content, counts | {"Last repair": last_repair}


def format_info(info: GetNodeInfoResponse, member: Member) -> list[str]:
    """Format ``info`` as Cassandra does, omitting the JVM fields and appending gossip fields."""
    is_joining = member.ring_member is not None and member.state[1] == "joining"
    fields = {
        "ID": info.host_id,
        "Gossip active": str(info.gossip_active).lower(),
        "Load": format_bytes(member.load_bytes),
        "Generation No": info.generation,
        "Uptime (seconds)": int(info.uptime_seconds),
        "Resident Memory (MB)": f"{info.memory_resident_bytes / (1 << 20):.2f}",
        "Data Center": info.datacenter,
        "Rack": info.rack,
        **({"Partitions": format_partition_counts(member.ring_member)} if member.ring_member else {}),
        "Bootstrap state": _BOOTSTRAP_STATES.get("BOOT" if is_joining else member.status, "NEEDS_BOOTSTRAP"),
        "Endpoint": info.endpoint,
        "Heartbeat": info.heartbeat,
        "Gossip interval (s)": f"{info.interval_seconds:g}",
        "Seeds": " ".join(collapse_port_ranges(info.seeds)) or "(none)",
        "Release version": info.release_version,
        "Status": info.status or "(none)",
        "Health": "serving" if info.serving else f"not serving: {info.health_reason}",
    }
    return format_fields(fields)


def info_to_json(info: GetNodeInfoResponse, member: Member) -> dict[str, Any]:
    """Return the JSON output of ``info``, without its keyspaces."""
    return {
        **message_to_dict(info),
        "load_bytes": None if member.load_bytes is None else int(member.load_bytes),
        "generation_time": format_rfc3339(info.generation),
        "memory_resident_bytes": int(info.memory_resident_bytes),
        **(partition_counts_to_json(member.ring_member) if member.ring_member else {}),
        "counters": {counter.name: counter.value for counter in info.counters},
    }


@node_command("nodetool info", "nodetool info --output json | jq .load_bytes")
def info(options: Options) -> None:
    """Show the node's identity, load and uptime."""
    with connect(options) as node:
        node_info = node.query("GetNodeInfo")
        member = _find_local_member(node.query("GetClusterView"), node.describe_ring())
        replicas = node.describe_replicas()
        summaries = node.try_repair("SummarizeRepairs") if replicas else None
    content, lines, keyspaces = info_to_json(node_info, member), format_info(node_info, member), []
    for replica in replicas:
        summary, fields = summarize_replica(replica, summaries or SummarizeRepairsResponse())
        keyspaces.append({"keyspace": replica.keyspace, **summary})
        if len(replicas) == 1:
            content |= summary
        lines += format_fields(fields if len(replicas) == 1 else {"Keyspace": replica.keyspace, **fields})
    if node_info.failure:
        lines += format_fields({"Stopped because": node_info.failure})
    options.show(content | {"keyspaces": keyspaces}, "\n".join(lines))


def format_failuredetector(response: GetFailureDetectorResponse) -> str:
    """Format the detector of each endpoint as a table, followed by notes on the rows that need one."""
    views = response.endpoints
    rows = [("Endpoint", "Phi", "Silence", "Suspected after", "State", "Measured by"), *map(_format_phi_row, views)]
    measured = [view for view in views if view.detector != _UNMEASURED_DETECTOR]
    down = [view for view in measured if get_enum_name(view, "liveness") == "down"]
    notes = []
    if down:
        notes.append("an endpoint that is down shows the values from when it was marked down.")
    if any(view.phi < response.phi_threshold / 2 for view in down):
        notes.append("a refused connection convicts an endpoint before phi reaches the threshold.")
    if any(view.slack_seconds for view in measured):
        notes.append("slack is added for pauses that recur. Other monitors suspect earlier, but wait for the watcher.")
    if len(measured) < len(views):
        notes.append("a dash means that no node that was asked has measured the endpoint; see 'nodetool why'.")
    return join_with_notes(format_table(rows), notes, "Note: ")


def _format_phi_row(view: PhiView) -> tuple[str, ...]:
    endpoint, state = view.endpoint, str(get_enum_name(view, "liveness"))
    if view.detector == _UNMEASURED_DETECTOR:
        return endpoint, "-", "-", "-", state, "-"
    slack = f" ({view.slack_seconds:.1f} s slack)" if view.slack_seconds else ""
    silence = f"{view.silence_seconds:.1f} s" if view.silence_seconds >= 0 else "-"
    timeout = f"{view.timeout_seconds:.1f} s{slack}"
    return endpoint, f"{view.phi:.2f}", silence, timeout, state, view.observer


@node_command(
    "nodetool failuredetector", "nodetool failuredetector --output json | jq '.endpoints[] | {endpoint, phi}'"
)
def failuredetector(options: Options) -> None:
    """Show the suspicion level (phi) of every peer.

    The values come from the member that watches each peer. Phi stays near 0 while a silence is acceptable, and then
    rises steeply to the threshold (8 by default). The node makes at most 128 calls, first about the peers that are not
    up. Use 'nodetool why' to investigate a single endpoint.
    """
    with connect(options) as node:
        response = node.query("GetFailureDetector", _WATCHERS_WAIT_SECONDS)
        node_info = node.query("GetNodeInfo")
    if not node_info.gossip_active:
        click.echo("nodetool: gossip is off on this node, so these values are stale (see 'nodetool status')", err=True)
    if response.local_pause_remaining_seconds > 0:
        click.echo(
            f"nodetool: this node will not mark any peer down for another {response.local_pause_remaining_seconds:.1f} "
            "s, because its own process was paused",
            err=True,
        )
    response.endpoints.sort(key=lambda view: address_sort_key(view.endpoint))
    content = message_to_dict(response)
    for endpoint in content["endpoints"]:
        if endpoint["detector"] == _UNMEASURED_DETECTOR:
            endpoint.update(dict.fromkeys(_MEASURED_FIELDS))
    options.show(content, format_failuredetector(response))


def format_replica(replica: DescribeReplicaResponse) -> str:
    """Format the description of a replica in the style of ``nodetool info``."""
    fields = {
        "Keyspace": replica.keyspace,
        "Live rows": replica.row_count - replica.tombstone_count,
        "Tombstones": replica.tombstone_count,
        "Rows in the tree": replica.row_count,
        "Root hash": replica.root_digest.hex(),
        "Tree depth": replica.tree_depth,
        "Stored": format_bytes(replica.stored_bytes),
        "Replication factor": replica.replication_factor or "unknown",
        "Tokens held": f"{replica.held_ratio:.1%}",
        "Replicas": ", ".join(replica.replicas),
    }
    return "\n".join(format_fields(fields))


@node_command("nodetool replicas", "nodetool replicas --output json | jq -r .root_digest")
@click.argument("keyspace", default="")
def replicas(options: Options, keyspace: str) -> None:
    """Show the node's row counts and root hash.

    Replicas with the same root hash hold the same rows. The hashes of nodes that hold different ranges always differ,
    so use 'nodetool repair --validate' for those.
    """  # noqa: DOC501 - this is the help text
    with connect(options, keyspace=keyspace) as node:
        replica = node.call_repair("DescribeReplica", keyspace=keyspace)
    if not replica.root_digest:
        raise NodetoolError("this keyspace has a root hash only during a repair; use 'nodetool repair --validate'")
    content = {
        **message_to_dict(replica),
        "live_row_count": replica.row_count - replica.tombstone_count,
        "replication_factor": replica.replication_factor or None,
        "root_digest": replica.root_digest.hex(),
    }
    options.show(content, format_replica(replica))


@node_command("nodetool version")
def version(options: Options) -> None:
    """Show the release that the node runs."""
    with connect(options) as node:
        release = node.query("GetNodeInfo").release_version
    options.show({"release_version": release}, f"ReleaseVersion: {escape_unprintable(release)}")
