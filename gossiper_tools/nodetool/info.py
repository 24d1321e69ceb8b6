"""One node: ``info``, ``failuredetector``, ``replicas``."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.nodetool.members import Member
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    AddressBook,
    address_order,
    byte_size,
    fields_of,
    labelled,
    table,
)
from gossiper_tools.nodetool.repair_report import ago
from peerkit.logs import printable, rfc3339

if TYPE_CHECKING:
    from antientropy.v1.admin_pb2 import DescribeReplicaResponse, SummarizeRepairsResponse
    from gossiper.v1.admin_pb2 import GetClusterViewResponse, GetFailureDetectorResponse, GetNodeInfoResponse

_BOOTSTRAP_STATES: Final = {
    "NORMAL": "COMPLETED",
    "LEAVING": "COMPLETED",
    "shutdown": "COMPLETED",
    "hibernate": "COMPLETED",
    "MOVING": "COMPLETED",
    "BOOT": "IN_PROGRESS",
    "BOOT_REPLACE": "IN_PROGRESS",
    "LEFT": "DECOMMISSIONED",
}


def _own(view: GetClusterViewResponse) -> Member | None:
    """The member that answered."""
    for endpoint in view.endpoints:
        if endpoint.endpoint == view.local_endpoint:
            return Member.of(endpoint)
    return None


def _number(value: float) -> str:
    """Counters are whole numbers, nearly always."""
    return str(int(value)) if math.isfinite(value) and value == int(value) else f"{value:g}"


@dataclass(frozen=True, slots=True)
class Holding:
    """The rows of the node's replica of a keyspace."""

    keyspace: str
    row_count: int
    tombstone_count: int
    repaired_at: float | None
    """Of the range whose last complete repair is longest ago, in seconds since the epoch; None: one never had any."""
    now: float
    """By the node's clock."""
    not_asked: tuple[str, ...] = ()
    """Replicas that are down and may know of a repair."""

    @classmethod
    def of(cls, replica: DescribeReplicaResponse, summaries: SummarizeRepairsResponse | None) -> Holding:
        """From what the node answered; None: it cannot say when it was repaired."""
        held = (replica.keyspace, replica.row_count, replica.tombstone_count)
        if summaries is None:
            return cls(*held, None, 0.0)
        ranges = [part for part in summaries.ranges if part.keyspace == replica.keyspace]
        times = [part.repaired_at if part.HasField("repaired_at") else None for part in ranges]
        known = [time for time in times if time is not None]
        oldest = min(known) if known and len(known) == len(times) else None
        not_asked = {name for part in ranges if not part.HasField("repaired_at") for name in part.not_asked}
        return cls(*held, oldest, summaries.now, tuple(sorted(not_asked)))

    def lines(self) -> list[str]:
        """For people; rows are what a client sees, without tombstones."""
        unknown = f"(unknown while {', '.join(map(printable, self.not_asked))} cannot be asked)"
        never = unknown if self.not_asked else "(not all tokens yet)"
        repaired = never if self.repaired_at is None else ago(self.repaired_at, self.now)
        return [
            labelled("Rows", f"{self.row_count - self.tombstone_count:,}"),
            labelled("Tombstones", f"{self.tombstone_count:,}"),
            labelled("Last repair", repaired),
        ]

    def fields(self) -> dict[str, object]:
        """For programs."""
        return {
            "row_count": self.row_count - self.tombstone_count,
            "tombstone_count": self.tombstone_count,
            "repaired_at": rfc3339(self.repaired_at or 0),
        }


def info_text(
    info: GetNodeInfoResponse,
    own: Member | None,
    holdings: Sequence[Holding] = (),
    *,
    show_tokens: bool = False,
    show_counters: bool = False,
) -> str:
    """Cassandra's ``nodetool info`` without the lines of a JVM; what only this system has comes after the token."""
    values = {} if own is None else own.values
    tokens = [] if own is None else own.tokens
    lines = [
        labelled("ID", printable(info.host_id)),
        labelled("Gossip active", str(info.gossip_active).lower()),
        labelled("Native Transport active", str(values.get("RPC_READY") == "true").lower()),
        labelled("Load", byte_size(None if own is None else own.load_bytes)),
        labelled("Generation No", info.generation),
        labelled("Uptime (seconds)", int(info.uptime_seconds)),
        labelled("Resident Memory (MB)", f"{info.memory_resident_bytes / (1 << 20):.2f}"),
        labelled("Data Center", printable(info.datacenter)),
        labelled("Rack", printable(info.rack)),
    ]
    if not tokens:
        lines.append(labelled("Token", "(node is not joined to the cluster)"))
    elif show_tokens:
        lines += [labelled("Token", printable(token)) for token in tokens]
    elif len(tokens) == 1:
        lines.append(labelled("Token", printable(tokens[0])))
    else:
        lines.append(labelled("Token", f"(invoke with -T/--tokens to see all {len(tokens)} tokens)"))
    status = "" if own is None else own.status
    lines += [
        labelled("Bootstrap state", _BOOTSTRAP_STATES.get(status, "NEEDS_BOOTSTRAP")),
        labelled("Endpoint", printable(info.endpoint)),
        labelled("Heartbeat", info.heartbeat),
        labelled("Gossip interval (s)", f"{info.interval_seconds:g}"),
        labelled("Seeds", printable(" ".join(info.seeds)) or "(none)"),
        labelled("Release version", printable(info.release_version)),
        labelled("Status", printable(info.status) or "(none)"),
        labelled("Health", "serving" if info.serving else f"not serving: {printable(info.health_reason)}"),
    ]
    for holding in holdings:
        lines += [labelled("Keyspace", printable(holding.keyspace))] if len(holdings) > 1 else []
        lines += holding.lines()
    if info.failure:
        lines.append(labelled("Stopped because", printable(info.failure)))
    if show_counters:
        lines += [f"{printable(counter.name)} {_number(counter.value)}" for counter in info.counters]
    return "\n".join(lines)


def info_content(info: GetNodeInfoResponse, own: Member | None, holdings: Sequence[Holding] = ()) -> dict[str, Any]:
    """The same for programs."""
    load_bytes = None if own is None else own.load_bytes
    return {
        **fields_of(info),
        "native_transport_active": own is not None and own.values.get("RPC_READY") == "true",
        "load_bytes": None if load_bytes is None else int(load_bytes),
        "generation_time": rfc3339(info.generation),
        "memory_resident_bytes": int(info.memory_resident_bytes),
        "tokens": [] if own is None else own.tokens,
        "counters": {counter.name: counter.value for counter in info.counters},
        **(holdings[0].fields() if len(holdings) == 1 else {}),
        "keyspaces": [{"keyspace": holding.keyspace, **holding.fields()} for holding in holdings],
    }


@node_command("nodetool info", "nodetool info --counters", "nodetool info --output json | jq .load_bytes")
@click.option("-T", "--tokens", "show_tokens", is_flag=True, help="Show all tokens.")
@click.option("-c", "--counters", "show_counters", is_flag=True, help="Show all counters of the node, one per line.")
def info(options: Options, *, show_tokens: bool, show_counters: bool) -> None:
    """Show the node itself: identity, load, uptime."""
    with connect(options) as node:
        own_info = node.ask("GetNodeInfo")
        own = _own(node.ask("GetClusterView"))
        replicas = node.replicas_if_any()
        summaries = node.summaries_if_any() if replicas else None
    holdings = [Holding.of(replica, summaries) for replica in replicas]
    text = info_text(own_info, own, holdings, show_tokens=show_tokens, show_counters=show_counters)
    options.show(info_content(own_info, own, holdings), text)


def failuredetector_text(response: GetFailureDetectorResponse, book: AddressBook) -> str:
    """Phi of each endpoint."""
    endpoints = sorted(response.endpoints, key=lambda view: address_order(view.endpoint))
    return "\n".join(
        table([("Endpoint", "Phi"), *((book.plain(view.endpoint), f"{view.phi:.8f}") for view in endpoints)])
    )


@node_command(
    "nodetool failuredetector", "nodetool failuredetector --output json | jq '.endpoints[] | {endpoint, phi}'"
)
def failuredetector(options: Options) -> None:
    """Show phi, the suspicion, of every other endpoint.

    Above the threshold (8 by default) an endpoint is suspected. A few nodes, its monitors, look after each endpoint; on
    the other nodes phi may be low although the monitors hold it for DOWN. 'nodetool why' explains a single endpoint.
    """
    with connect(options) as node:
        response = node.ask("GetFailureDetector")
        own_info = node.ask("GetNodeInfo")
    if not own_info.gossip_active:
        click.echo("nodetool: gossip is off on this node, so these values are old (see 'nodetool status')", err=True)
    if response.local_pause_remaining_seconds > 0:
        click.echo(
            f"nodetool: for another {response.local_pause_remaining_seconds:.1f} s this node holds nobody for down, "
            "because its own process had stood still",
            err=True,
        )
    # Its own address is not among the rows, but decides as in `status` whether a host is shared.
    book = options.book([own_info.endpoint, *(view.endpoint for view in response.endpoints)])
    content = fields_of(response)
    content["endpoints"].sort(key=lambda endpoint: address_order(endpoint["endpoint"]))
    options.show(content, failuredetector_text(response, book))


def replicas_text(replica: DescribeReplicaResponse, book: AddressBook) -> str:
    """The replica, in the manner of ``nodetool info``."""
    rows: Sequence[tuple[str, Any]] = (
        ("Keyspace", printable(replica.keyspace)),
        ("Live rows", replica.row_count - replica.tombstone_count),
        ("Tombstones", replica.tombstone_count),
        ("Rows in the tree", replica.row_count),
        ("Root hash", replica.root_digest.hex()),
        ("Tree depth", replica.tree_depth),
        ("Stored", byte_size(replica.stored_bytes)),
        ("Replication factor", replica.replication_factor),
        ("Replicas", ", ".join(map(book.plain, replica.replicas))),
    )
    return "\n".join(labelled(label, value) for label, value in rows)


@node_command("nodetool replicas", "nodetool replicas --output json | jq -r .root_digest")
@click.argument("keyspace", default="")
def replicas(options: Options, keyspace: str) -> None:
    """Show how many rows the node holds, and their hash.

    Replicas with equal root hashes hold equal rows.
    """
    with connect(options) as node:
        replica = node.ask_repair("DescribeReplica", keyspace=keyspace)
    content = {
        **fields_of(replica),
        "live_row_count": replica.row_count - replica.tombstone_count,
        "root_digest": replica.root_digest.hex(),
    }
    options.show(content, replicas_text(replica, options.book(replica.replicas)))
