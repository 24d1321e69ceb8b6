"""Commands that describe a single node: ``info``, ``failuredetector`` and ``replicas``."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import click

from gossiper_tools.nodetool.errors import NodetoolError
from gossiper_tools.nodetool.members import Member, list_members
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    address_sort_key,
    format_bytes,
    format_field,
    format_table,
    message_to_dict,
)
from gossiper_tools.nodetool.repair_report import format_age
from gossiper_tools.nodetool.ring import format_partition_counts, partition_counts_to_json
from peerkit.logs import escape_unprintable, format_rfc3339
from peerkit.port_ranges import collapse_port_ranges
lazy from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
lazy from antientropy.v1.admin_pb2 import DescribeReplicaResponse, SummarizeRepairsResponse
lazy from gossiper.v1.admin_pb2 import GetClusterViewResponse, GetFailureDetectorResponse, GetNodeInfoResponse, PhiView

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


def _find_local_member(view: GetClusterViewResponse, ring: DescribeRingResponse | None) -> Member | None:
    """Return the member that represents the queried node, or None if the view does not contain it."""
    for endpoint in view.endpoints:
        if endpoint.endpoint == view.local_endpoint:
            members = (member for member in list_members(view, ring) if member.endpoint == view.local_endpoint)
            return next(members, Member.from_view(endpoint))
    return None


@dataclass(frozen=True, slots=True)
class ReplicaSummary:
    """The row counts and the repair status of the node's replica of one keyspace."""

    keyspace: str
    row_count: int | None
    tombstone_count: int
    repaired_at: float | None
    """The Unix time of the oldest of the ranges' latest repairs, or None if any range is unrepaired."""
    now: float
    """The current time according to the node."""
    unreachable_replicas: tuple[str, ...] = ()
    """The replicas whose repair history could not be fetched."""
    is_incomplete: bool = False
    """Whether a later repair did not complete."""

    @classmethod
    def from_responses(
        cls, replica: DescribeReplicaResponse, summaries: SummarizeRepairsResponse | None
    ) -> ReplicaSummary:
        """Create the summary from the node's responses. ``summaries`` is None if the repair history is unavailable."""
        counts = (replica.keyspace, replica.row_count if replica.root_digest else None, replica.tombstone_count)
        if summaries is None:
            return cls(*counts, None, 0.0)
        ranges = [summary for summary in summaries.ranges if summary.keyspace == replica.keyspace]
        repair_times = [summary.repaired_at if summary.HasField("repaired_at") else None for summary in ranges]
        known_times = [time for time in repair_times if time is not None]
        oldest_repair_time = min(known_times) if known_times and len(known_times) == len(repair_times) else None
        unreachable_replicas = {
            name for summary in ranges if not summary.HasField("repaired_at") for name in summary.not_asked
        }
        is_incomplete = any(summary.incomplete for summary in ranges)
        return cls(*counts, oldest_repair_time, summaries.now, tuple(sorted(unreachable_replicas)), is_incomplete)

    def format_lines(self) -> list[str]:
        """Return the lines of the text output. The row count excludes tombstones, to match what clients see."""
        names = ", ".join(map(escape_unprintable, self.unreachable_replicas))
        unknown_text = f"(unknown while {names} cannot be reached)"
        unrepaired_text = unknown_text if self.unreachable_replicas else "(not fully repaired yet)"
        last_repair = unrepaired_text if self.repaired_at is None else format_age(self.repaired_at, self.now)
        if self.is_incomplete:
            last_repair += "; the latest attempt did not complete"
        if self.row_count is None:  # Only repairs read an ApplicationStore or the store of a Replicator.
            return [format_field("Last repair", last_repair)]
        return [
            format_field("Rows", f"{self.row_count - self.tombstone_count:,}"),
            format_field("Tombstones", f"{self.tombstone_count:,}"),
            format_field("Last repair", last_repair),
        ]

    def to_json(self) -> dict[str, object]:
        """Return the fields of the JSON output."""
        return {
            "row_count": None if self.row_count is None else self.row_count - self.tombstone_count,
            "tombstone_count": None if self.row_count is None else self.tombstone_count,
            "repaired_at": format_rfc3339(self.repaired_at or 0),
            "repair_incomplete": self.is_incomplete,
        }


def format_info(
    info: GetNodeInfoResponse, local_member: Member | None, replica_summaries: Sequence[ReplicaSummary]
) -> str:
    """Format ``info`` as Cassandra does, omitting the JVM fields and appending gossip and repair fields."""
    lines = [
        format_field("ID", escape_unprintable(info.host_id)),
        format_field("Gossip active", str(info.gossip_active).lower()),
        format_field("Load", format_bytes(None if local_member is None else local_member.load_bytes)),
        format_field("Generation No", info.generation),
        format_field("Uptime (seconds)", int(info.uptime_seconds)),
        format_field("Resident Memory (MB)", f"{info.memory_resident_bytes / (1 << 20):.2f}"),
        format_field("Data Center", escape_unprintable(info.datacenter)),
        format_field("Rack", escape_unprintable(info.rack)),
    ]
    ring_member = None if local_member is None else local_member.ring_member
    if ring_member is not None:
        lines.append(format_field("Partitions", format_partition_counts(ring_member)))
    status = "" if local_member is None else local_member.status
    if local_member is not None and ring_member is not None and local_member.state[1] == "joining":
        status = "BOOT"
    lines += [
        format_field("Bootstrap state", _BOOTSTRAP_STATES.get(status, "NEEDS_BOOTSTRAP")),
        format_field("Endpoint", escape_unprintable(info.endpoint)),
        format_field("Heartbeat", info.heartbeat),
        format_field("Gossip interval (s)", f"{info.interval_seconds:g}"),
        format_field("Seeds", escape_unprintable(" ".join(collapse_port_ranges(info.seeds))) or "(none)"),
        format_field("Release version", escape_unprintable(info.release_version)),
        format_field("Status", escape_unprintable(info.status) or "(none)"),
        format_field("Health", "serving" if info.serving else f"not serving: {escape_unprintable(info.health_reason)}"),
    ]
    for summary in replica_summaries:
        if len(replica_summaries) > 1:
            lines.append(format_field("Keyspace", escape_unprintable(summary.keyspace)))
        lines += summary.format_lines()
    if info.failure:
        lines.append(format_field("Stopped because", escape_unprintable(info.failure)))
    return "\n".join(lines)


def info_to_json(
    info: GetNodeInfoResponse, local_member: Member | None, replica_summaries: Sequence[ReplicaSummary]
) -> dict[str, Any]:
    """Return the JSON output of ``info``."""
    load_bytes = None if local_member is None else local_member.load_bytes
    return {
        **message_to_dict(info),
        "load_bytes": None if load_bytes is None else int(load_bytes),
        "generation_time": format_rfc3339(info.generation),
        "memory_resident_bytes": int(info.memory_resident_bytes),
        **(partition_counts_to_json(local_member.ring_member) if local_member and local_member.ring_member else {}),
        "counters": {counter.name: counter.value for counter in info.counters},
        **(replica_summaries[0].to_json() if len(replica_summaries) == 1 else {}),
        "keyspaces": [{"keyspace": summary.keyspace, **summary.to_json()} for summary in replica_summaries],
    }


@node_command("nodetool info", "nodetool info --output json | jq .load_bytes")
def info(options: Options) -> None:
    """Show the node's identity, load and uptime."""
    with connect(options) as node:
        node_info = node.query("GetNodeInfo")
        local_member = _find_local_member(node.query("GetClusterView"), node.describe_ring())
        replicas = node.describe_replicas()
        summaries = node.try_repair("SummarizeRepairs") if replicas else None
    replica_summaries = [ReplicaSummary.from_responses(replica, summaries) for replica in replicas]
    text = format_info(node_info, local_member, replica_summaries)
    options.show(info_to_json(node_info, local_member, replica_summaries), text)


def format_failuredetector(response: GetFailureDetectorResponse) -> str:
    """Format the detector of each endpoint as a table, followed by notes on the rows that need one."""
    views = sorted(response.endpoints, key=lambda view: address_sort_key(view.endpoint))
    rows = [("Endpoint", "Phi", "Silence", "Suspected after", "State", "Measured by"), *map(_format_phi_row, views)]
    measured = [view for view in views if view.detector != _UNMEASURED_DETECTOR]
    down = [view for view in measured if message_to_dict(view)["liveness"] == "down"]
    notes = []
    if down:
        notes.append("an endpoint that is down shows the values from when it was marked down.")
    if any(view.phi < response.phi_threshold / 2 for view in down):
        notes.append("a refused connection convicts an endpoint before phi reaches the threshold.")
    if any(view.slack_seconds for view in measured):
        notes.append("slack is added for pauses that recur. Other monitors suspect earlier, but wait for the watcher.")
    if len(measured) < len(views):
        notes.append("a dash means that no node that was asked has measured the endpoint; see 'nodetool why'.")
    return "\n".join([*format_table(rows), *([""] if notes else []), *(f"Note: {note}" for note in notes)])


def _format_phi_row(view: PhiView) -> tuple[str, ...]:
    endpoint, state = escape_unprintable(view.endpoint), str(message_to_dict(view)["liveness"])
    if view.detector == _UNMEASURED_DETECTOR:
        return endpoint, "-", "-", "-", state, "-"
    slack = f" ({view.slack_seconds:.1f} s slack)" if view.slack_seconds else ""
    silence = f"{view.silence_seconds:.1f} s" if view.silence_seconds >= 0 else "-"
    timeout = f"{view.timeout_seconds:.1f} s{slack}"
    return endpoint, f"{view.phi:.2f}", silence, timeout, state, escape_unprintable(view.observer)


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
    content = message_to_dict(response)
    content["endpoints"].sort(key=lambda endpoint: address_sort_key(endpoint["endpoint"]))
    for endpoint in content["endpoints"]:
        if endpoint["detector"] == _UNMEASURED_DETECTOR:
            endpoint.update(dict.fromkeys(_MEASURED_FIELDS))
    options.show(content, format_failuredetector(response))


def format_replica(replica: DescribeReplicaResponse) -> str:
    """Format the description of a replica in the style of ``nodetool info``."""
    rows: Sequence[tuple[str, Any]] = (
        ("Keyspace", escape_unprintable(replica.keyspace)),
        ("Live rows", replica.row_count - replica.tombstone_count),
        ("Tombstones", replica.tombstone_count),
        ("Rows in the tree", replica.row_count),
        ("Root hash", replica.root_digest.hex()),
        ("Tree depth", replica.tree_depth),
        ("Stored", format_bytes(replica.stored_bytes)),
        ("Replication factor", replica.replication_factor or "unknown"),
        ("Tokens held", f"{replica.held_ratio:.1%}"),
        ("Replicas", ", ".join(map(escape_unprintable, replica.replicas))),
    )
    return "\n".join(format_field(label, value) for label, value in rows)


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
