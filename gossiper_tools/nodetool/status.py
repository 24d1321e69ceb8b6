"""The cluster as one node sees it: ``status``, ``describecluster``, ``gossipinfo``."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.nodetool.errors import NodetoolError, UnreachableError
from gossiper_tools.nodetool.members import Member, members_of, owned_shares
from gossiper_tools.nodetool.options import Options, connect, node_command, resolve_option
from gossiper_tools.nodetool.render import (
    AddressBook,
    address_order,
    byte_size,
    colour_wanted,
    fields_of,
    table,
    width_wanted,
)
from peerkit.cli import seconds
from peerkit.logs import printable, rfc3339

if TYPE_CHECKING:
    from antientropy.v1.admin_pb2 import DescribeReplicaResponse
    from gossiper.v1.admin_pb2 import GetClusterViewResponse, GetNodeInfoResponse

#: Between two looks of ``--wait-alive``: well below what a person notices, well above what a look costs.
WAIT_POLL_SECONDS: Final = 0.2
WAIT_SECONDS_DEFAULT: Final = 30.0

#: Order of Cassandra's ``ApplicationState``; what it does not have comes after.
_STATE_ORDER: Final = (
    "STATUS",
    "LOAD",
    "SCHEMA",
    "DC",
    "RACK",
    "RELEASE_VERSION",
    "NET_VERSION",
    "HOST_ID",
    "RPC_READY",
    "INTERNAL_ADDRESS_AND_PORT",
    "NATIVE_ADDRESS_AND_PORT",
)


@dataclass(frozen=True, slots=True)
class StatusView:
    """All that ``status`` shows."""

    view: GetClusterViewResponse
    info: GetNodeInfoResponse
    members: Sequence[Member]
    """In the order of the lines."""
    owns: Mapping[str, float] | None
    """Share of all rows by endpoint; None if it is not known, for ``owns_unknown_reason``."""
    owns_unknown_reason: str

    @property
    def alive_count(self) -> int:
        """Members that the answering node holds to be alive, itself included."""
        return sum(member.alive for member in self.members)


_SortKey = Callable[[Member, AddressBook, Mapping[str, float]], Any]
#: Key and whether its own order is descending (CASSANDRA-20104).
_SORT_KEYS: Final[dict[str, tuple[_SortKey, bool]]] = {
    "ip": (lambda member, _book, _owns: address_order(member.endpoint), False),
    "host": (lambda member, book, _owns: book.plain(member.endpoint), False),
    "load": (lambda member, _book, _owns: -1.0 if member.load_bytes is None else member.load_bytes, True),
    "tokens": (lambda member, _book, _owns: len(member.tokens), True),
    "owns": (lambda member, _book, owns: owns.get(member.endpoint, 0.0), True),
    "id": (lambda member, _book, _owns: member.host_id or "", False),
    "rack": (lambda member, _book, _owns: member.rack, False),
    "state": (lambda member, _book, _owns: member.liveness[0] + member.state[0], True),
}


def sorted_view(view: StatusView, book: AddressBook, key: str, order: str | None) -> StatusView:
    """``view`` with its members by ``key``; equal ones keep the order of their addresses."""
    by, descends = _SORT_KEYS[key]
    owns = view.owns or {}
    members = sorted(
        view.members,
        key=lambda member: by(member, book, owns),
        reverse=descends if order is None else order == "desc",
    )
    return replace(view, members=members)


def status_text(view: StatusView, book: AddressBook, *, colour: bool = False, width: int | None = None) -> str:
    """Cassandra's ``nodetool status``: a block per data centre, its columns as wide as the widest of all of them.

    The name of the cluster stands above. A terminal of ``width`` columns that is too narrow gets fewer columns.
    """
    title = "Owns" if view.owns is None else "Owns (effective)"
    rows = [("--", "Address", "Load", "Tokens", title, "Host ID", "Rack")]
    rows += [
        (
            member.liveness[0] + member.state[0],
            book.plain(member.endpoint),
            byte_size(member.load_bytes),
            str(len(member.tokens)) if "TOKENS" in member.values else "?",
            "?" if view.owns is None else f"{view.owns[member.endpoint]:.1%}",
            printable(member.host_id or "?"),
            printable(member.rack),
        )
        for member in view.members
    ]
    header, *lines = table(rows, width, short_titles={"Owns (effective)": "Owns"}, spare=("Tokens", "Rack", title))
    blocks = []
    for datacenter in sorted({member.datacenter for member in view.members}):
        block = [f"Datacenter: {printable(datacenter)}"]
        block += ["=" * len(block[0]), "Status=Up/Down", "|/ State=Normal/Leaving/Joining/Moving", header]
        for member, line in zip(view.members, lines, strict=True):
            if member.datacenter == datacenter:
                block.append(_coloured(line, member) if colour else line)
        blocks.append("\n".join(block) + "\n")
    name = f"Cluster: {printable(view.view.cluster_name)}\n"
    return name + "\n".join(blocks) + "".join(f"\nNote: {note}" for note in _notes(view, book))


def _notes(view: StatusView, book: AddressBook) -> list[str]:
    """Lines below the table, for what the two letters cannot say."""
    notes = []
    info = view.info
    if info.failure and not info.gossip_active:
        notes.append(
            f"gossip has ended on the node that answered, which shows what it knew before: {printable(info.failure)}"
        )
    elif not info.gossip_active:
        may_return = info.status != "LEFT" and info.health_reason != "draining"
        what_to_do = " (nodetool enablegossip)" if may_return else ""
        notes.append(f"gossip is off on the node that answered: it shows what it knew before{what_to_do}")
    notes += [
        f"{book.plain(member.endpoint)} is up and does not serve: {printable(member.health_reason or '(no reason)')}"
        for member in view.members
        if member.alive and not member.serving
    ]
    return notes + ([f"ownership is not known: {view.owns_unknown_reason}"] if view.owns is None else [])


def _coloured(line: str, member: Member) -> str:
    colour = {"U": "green", "D": "red"}.get(member.liveness[0], "yellow")
    return click.style(line[:2], fg=colour, bold=True) + line[2:]


def status_content(view: StatusView) -> dict[str, Any]:
    """The same for programs."""
    nodes = [
        {
            "endpoint": member.endpoint,
            "datacenter": member.datacenter,
            "rack": member.rack,
            "liveness": member.liveness[1],
            "state": member.state[1],
            "status": member.liveness[0] + member.state[0],
            "load_bytes": member.load_bytes if member.load_bytes is None else int(member.load_bytes),
            "token_count": len(member.tokens) if "TOKENS" in member.values else None,
            "owns_ratio": None if view.owns is None else view.owns[member.endpoint],
            "host_id": member.host_id,
            "generation": member.view.generation,
            "evidence_age_seconds": fields_of(member.view)["evidence_age_seconds"],
            "serving": member.serving,
            "health_reason": member.health_reason,
        }
        for member in view.members
    ]
    return {
        "cluster_name": view.view.cluster_name,
        "local_endpoint": view.view.local_endpoint,
        "alive_count": view.alive_count,
        "gossip_active": view.info.gossip_active,
        "nodes": nodes,
    }


def _ask_status(options: Options, keyspace: str) -> StatusView:
    with connect(options) as node:
        view = node.ask("GetClusterView")
        if keyspace:
            replica, reason = node.ask_repair("DescribeReplica", keyspace=keyspace), ""
        else:
            replica, reason = node.replica_if_any()
        info = node.ask("GetNodeInfo")
    members = members_of(view)
    return StatusView(view, info, members, owned_shares(replica, members), reason)


def _wait_alive(
    options: Options, keyspace: str, alive_count: int, wait_seconds: float
) -> tuple[StatusView | None, str]:
    """Ask until so many are alive. Returns the last view and, if the time ran out, what was wrong ("" otherwise)."""
    deadline = time.monotonic() + wait_seconds
    while True:
        view = None
        # A node that hangs takes no longer than what is left, and gets a chance at the end.
        left_seconds = max(WAIT_POLL_SECONDS, round(deadline - time.monotonic(), 1))
        try:
            view = _ask_status(replace(options, timeout_seconds=min(options.timeout_seconds, left_seconds)), keyspace)
            problem = f"{view.alive_count} of {alive_count} nodes are alive"
            if not view.info.gossip_active:
                problem = "gossip is off on the node that answered, so nobody knows who is alive"
            elif view.alive_count >= alive_count:
                return view, ""
        except UnreachableError as error:
            problem = error.message.rstrip(".")
        if time.monotonic() >= deadline:
            return view, problem
        time.sleep(WAIT_POLL_SECONDS)


@node_command(
    "nodetool status",
    "nodetool status orders --sort load --order desc",
    "nodetool status --watch",
    "nodetool status --wait-alive 3 --wait-seconds 60",
    "nodetool status --output json | jq '.nodes[] | select(.liveness != \"up\")'",
)
@click.argument("keyspace", default="")
@click.option("-w", "--watch", is_flag=True, help="Keep showing it until Ctrl-C; in a pipe, each time it has changed.")
@resolve_option
@click.option("-s", "--sort", "sort_key", type=click.Choice(list(_SORT_KEYS)), default="ip", show_default=True)
@click.option(
    "-o",
    "--order",
    type=click.Choice(["asc", "desc"]),
    help="Default: asc for ip, host, id and rack; desc for the others.",
)
@click.option(
    "--wait-alive",
    type=click.IntRange(min=1),
    metavar="N",
    help="Wait until N nodes are alive; exit 1 if they are not.",
)
@click.option(
    "--wait-seconds",
    type=seconds,
    metavar="SECONDS",
    help=f"How long --wait-alive waits.  [default: {WAIT_SECONDS_DEFAULT:g}]",
)
def status(
    options: Options,
    keyspace: str,
    *,
    watch: bool,
    sort_key: str,
    order: str | None,
    wait_alive: int | None,
    wait_seconds: float | None,
) -> None:
    """Show every node: up or down, load, ownership, host id.

    The first letter is U for up, D for down, ? for suspected or not confirmed. The second is N for normal, L for
    leaving, J for joining, M for moving. This is what the answering node believes; 'nodetool why' explains it.
    Ownership is that of KEYSPACE; you need not name it if there is only one.
    """
    if wait_seconds is not None and wait_alive is None:
        raise click.UsageError("--wait-seconds needs --wait-alive", click.get_current_context())
    if watch and wait_alive is not None:
        raise click.UsageError("--watch and --wait-alive exclude one another", click.get_current_context())

    def shown(view: StatusView) -> tuple[dict[str, Any], str]:
        book = options.book(member.endpoint for member in view.members)
        ordered = sorted_view(view, book, sort_key, order)
        text = status_text(ordered, book, colour=colour_wanted(sys.stdout), width=width_wanted(sys.stdout))
        return status_content(ordered), text

    if wait_alive is not None:
        view, problem = _wait_alive(options, keyspace, wait_alive, wait_seconds or WAIT_SECONDS_DEFAULT)
        if view is not None:
            options.show(*shown(view))
        if problem:
            raise NodetoolError(f"after {wait_seconds or WAIT_SECONDS_DEFAULT:g} s: {problem}")
    elif watch:
        options.follow(lambda: shown(_ask_status(options, keyspace)))
    else:
        options.show(*shown(_ask_status(options, keyspace)))


def gossipinfo_text(view: GetClusterViewResponse, book: AddressBook) -> str:
    """Cassandra's ``nodetool gossipinfo``: an address, then its states, two columns in."""
    lines = []
    for endpoint in sorted(view.endpoints, key=lambda endpoint: address_order(endpoint.endpoint)):
        lines += [
            book.plain(endpoint.endpoint),
            f"  generation:{endpoint.generation}",
            f"  heartbeat:{endpoint.heartbeat}",
        ]
        for state in sorted(endpoint.states, key=lambda state: _state_rank(state.key)):
            value = "<hidden>" if state.key == "TOKENS" else printable(state.value)
            lines.append(f"  {printable(state.key)}:{state.version}:{value}")
    return "\n".join(lines) + "\n"


def _state_rank(key: str) -> tuple[int, str]:
    return (_STATE_ORDER.index(key) if key in _STATE_ORDER else len(_STATE_ORDER), key)


def gossipinfo_content(view: GetClusterViewResponse) -> dict[str, Any]:
    """The same for programs; nothing is hidden, TOKENS included."""
    content = fields_of(view)
    content["endpoints"].sort(key=lambda endpoint: address_order(endpoint["endpoint"]))
    for endpoint in content["endpoints"]:
        endpoint["generation_time"] = rfc3339(endpoint["generation"])
        endpoint["interval_seconds"] = endpoint.pop("interval_ms") / 1000
        endpoint["liveness"] = endpoint["liveness"] or "unknown"
        endpoint["states"].sort(key=lambda state: _state_rank(state["key"]))
    return content


@node_command(
    "nodetool gossipinfo",
    "nodetool gossipinfo -pp",
    "nodetool gossipinfo --output json | jq '.endpoints[].generation'",
)
@resolve_option
def gossipinfo(options: Options) -> None:
    """Show all that gossip knows of every endpoint.

    A state is shown as KEY:version:value. Endpoints that have left are shown until they are forgotten.
    """
    with connect(options) as node:
        view = node.ask("GetClusterView")
    book = options.book(endpoint.endpoint for endpoint in view.endpoints)
    options.show(gossipinfo_content(view), gossipinfo_text(view, book))


def cluster_content(view: GetClusterViewResponse, replicas: Sequence[DescribeReplicaResponse]) -> dict[str, Any]:
    """The content of ``describecluster`` for programs."""
    members = members_of(view)
    schemas: dict[str, list[str]] = {}
    releases: dict[str, list[str]] = {}
    for member in members:
        schema = member.values.get("SCHEMA", "UNKNOWN") if member.alive else "UNREACHABLE"
        schemas.setdefault(schema, []).append(member.endpoint)
        releases.setdefault(member.values.get("RELEASE_VERSION", "UNKNOWN"), []).append(member.endpoint)
    nodes = Counter(member.datacenter for member in members)
    down = Counter(member.datacenter for member in members if not member.alive)
    states = Counter(member.state[1] for member in members)
    return {
        "cluster_name": view.cluster_name,
        "schema_versions": [
            {"schema": schema, "endpoints": schemas[schema]}
            for schema in sorted(schemas, key=lambda schema: (schema == "UNREACHABLE", schema))
        ],
        "node_counts": {
            "live": len(members) - down.total(),
            **{state: states[state] for state in ("joining", "moving", "leaving")},
            "unreachable": down.total(),
        },
        "datacenters": [{"name": name, "node_count": nodes[name], "down_count": down[name]} for name in sorted(nodes)],
        "release_versions": [
            {"release_version": version, "endpoints": endpoints} for version, endpoints in sorted(releases.items())
        ],
        "keyspaces": [
            {
                "keyspace": replica.keyspace,
                "replication_factor": replica.replication_factor,
                "replicas": list(replica.replicas),
            }
            for replica in replicas
        ],
    }


def describecluster_text(content: Mapping[str, Any], book: AddressBook) -> str:
    """Cassandra's ``nodetool describecluster`` without what exists only there (snitch, partitioner class)."""
    lines = ["Cluster Information:", f"\tName: {printable(content['cluster_name'])}", "\tSchema versions:"]
    for version in content["schema_versions"]:
        lines += [f"\t\t{printable(version['schema'])}: [{', '.join(map(book.plain, version['endpoints']))}]", ""]
    lines.append("Stats for all nodes:")
    lines += [f"\t{name.capitalize()}: {count}" for name, count in content["node_counts"].items()]
    lines += ["", "Data Centers: "]
    lines += [
        f"\t{printable(place['name'])} #Nodes: {place['node_count']} #Down: {place['down_count']}"
        for place in content["datacenters"]
    ]
    lines += ["", "Database versions:"]
    for version in content["release_versions"]:
        lines += [f"\t{printable(version['release_version'])}: [{', '.join(map(printable, version['endpoints']))}]", ""]
    if content["keyspaces"]:
        lines.append("Keyspaces:")
    lines += [
        f"\t{printable(keyspace['keyspace'])} -> Replication factor: {keyspace['replication_factor']}"
        for keyspace in content["keyspaces"]
    ]
    return "\n".join(lines).rstrip("\n")


@node_command("nodetool describecluster", "nodetool describecluster --output json | jq '.schema_versions | length'")
def describecluster(options: Options) -> None:
    """Show the cluster as a whole: names, counts, versions.

    More than one schema version besides UNREACHABLE means that the nodes do not agree.
    """
    with connect(options) as node:
        view = node.ask("GetClusterView")
        replicas = node.replicas_if_any()
    content = cluster_content(view, replicas)
    book = options.book(endpoint.endpoint for endpoint in view.endpoints)
    options.show(content, describecluster_text(content, book))
