"""The ``status`` command, which shows the state, load and ownership of each member as one node sees them."""

import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.nodetool.errors import NodetoolError, UnreachableError
from gossiper_tools.nodetool.members import (
    Member,
    compute_ownership,
    is_repair_paused,
    list_filling_stores,
    list_members,
)
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    format_bytes,
    format_endpoints,
    format_table,
    get_terminal_width,
    message_to_dict,
)
from gossiper_tools.nodetool.ring import (
    format_replication_factor,
    list_ring_warnings,
    partition_counts_to_json,
    ring_state_to_json,
)
from gossiper_tools.progress import should_use_color
from peerkit.cli import seconds
from peerkit.logs import escape_unprintable
from peerkit.port_ranges import collapse_port_ranges

if TYPE_CHECKING:  # A dataclass would load the module behind a lazy name.
    from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
    from gossiper.v1.admin_pb2 import GetClusterViewResponse, GetNodeInfoResponse

#: A gossip key of every member that uses a sharded store, with or without rows.
_STORE_USER_KEY: Final = "kvstore.joining"
#: The polling interval of ``--wait-alive``. It adds no noticeable delay, yet is much longer than a poll takes.
WAIT_POLL_SECONDS: Final = 0.2
WAIT_SECONDS_DEFAULT: Final = 30.0
#: The shortest time after which ``--wait-alive`` considers a node unresponsive, unless ``--timeout`` is shorter.
_STALL_SECONDS_MIN: Final = 2.0
_NO_ROWS_REASON: Final = "keeps no rows of the sharded store"


@dataclass(frozen=True, slots=True)
class StatusView:
    """The data that ``status`` displays."""

    view: GetClusterViewResponse
    info: GetNodeInfoResponse
    members: Sequence[Member]
    """The members, in display order."""
    ownership: Mapping[str, float]
    """The fraction of all tokens that each endpoint of an unsharded cluster owns, as far as that is known."""
    ownership_unknown_reason: str
    ring: DescribeRingResponse | None = None
    """The partitions, if the cluster is sharded."""

    def get_share(self, member: Member) -> float | None:
        """Return the fraction of all tokens that ``member`` owns. It may have the endpoint of an earlier member."""
        if self.ring is None:
            return self.ownership.get(member.endpoint)
        return 0.0 if member.ring_member is None else member.ring_member.owned_count / len(self.ring.partitions)


def format_status(view: StatusView, *, color: bool, width: int | None) -> str:
    """Return the text of ``status`` in Cassandra's layout: one table per data center, all with the same column widths.

    The cluster name is added at the top. Columns are dropped if the tables are wider than ``width``.
    """
    is_sharded = view.ring is not None
    ownership_title = "Owns (effective)" if is_sharded or view.ownership else "Owns"
    rows = [("--", "Address", "Load", *(["Partitions"] if is_sharded else []), ownership_title, "Host ID", "Rack")]
    rows += [
        (
            member.liveness[0] + member.state[0],
            member.endpoint,
            format_bytes(member.load_bytes),
            *([_format_partitions(member)] if is_sharded else []),
            "?" if (share := view.get_share(member)) is None else f"{share:.1%}",
            member.host_id or "?",
            member.rack,
        )
        for member in view.members
    ]
    header, *lines = format_table(
        rows,
        width,
        short_titles={"Owns (effective)": "Owns"},
        optional_columns=("Rack", "Partitions", "Load") if is_sharded else ("Rack", ownership_title),
    )
    blocks = []
    for datacenter in sorted({member.datacenter for member in view.members}):
        block = [f"Datacenter: {escape_unprintable(datacenter)}"]
        block += ["=" * len(block[0]), "Status=Up/Down", "|/ State=Normal/Leaving/Joining/Moving", header]
        for member, line in zip(view.members, lines, strict=True):
            if member.datacenter == datacenter:
                block.append(_colorize(line, member) if color else line)
        blocks.append("\n".join(block) + "\n")
    cluster_line = f"Cluster: {escape_unprintable(view.view.cluster_name)}\n"
    if view.ring is not None:
        cluster_line += f"Replication factor: {format_replication_factor(view.ring)}\n"
    blocks += _format_stores(view.members)
    return (
        cluster_line + "\n".join(blocks) + "".join(f"\nNote: {escape_unprintable(note)}" for note in _build_notes(view))
    )


def _format_stores(members: Sequence[Member]) -> list[str]:
    """Return a table of the named stores and the live members that serve each, or nothing if there is no such store."""
    stores: dict[tuple[str, str], list[Member]] = {}
    for member in members:
        for keyspace_and_store in member.stores.items():
            stores.setdefault(keyspace_and_store, []).append(member)
    rows = [("Keyspace", "Store", "Served by")]
    for (keyspace, store), serving_members in sorted(stores.items()):
        endpoints = " ".join(collapse_port_ranges(member.endpoint for member in serving_members if member.alive))
        rows.append((keyspace, store, endpoints or "(none is up)"))
    return ["\n".join(format_table(rows)) + "\n"] if stores else []


def _format_partitions(member: Member) -> str:
    """Format the number of owned partitions, and those that are arriving and leaving, as in ``128 (40 in, 3 out)``."""
    if (entry := member.ring_member) is None:
        return "0"
    moves = [
        f"{count} {word}" for count, word in ((entry.incoming_count, "in"), (entry.outgoing_count, "out")) if count
    ]
    return f"{entry.owned_count} ({', '.join(moves)})" if moves else str(entry.owned_count)


def _build_notes(view: StatusView) -> list[str]:
    """Return the notes shown below the table, for conditions that the two-letter status code cannot express."""
    notes = []
    info = view.info
    if info.failure and not info.gossip_active:
        notes.append(f"gossip has stopped on the queried node, so this view may be stale: {info.failure}")
    elif not info.gossip_active:
        notes.append("gossip is off on the queried node, so this view may be stale")
    notes += [
        f"{member.endpoint} is up but not serving: {member.health_reason or '(no reason)'}"
        for member in view.members
        if member.alive and not member.serving
    ]
    notes += [
        f"the store {store} of the keyspace {keyspace} is still filling"
        for keyspace, store in list_filling_stores(view.members)
    ]
    if is_repair_paused(view.members):
        notes.append("automatic repairs are paused; to continue them, run 'nodetool repair_admin schedule resume'")
    if None in map(view.get_share, view.members):
        subject = "the ownership of the other nodes" if view.ownership else "ownership"
        notes.append(f"{subject} is unknown: {view.ownership_unknown_reason}")
    return notes + ([] if view.ring is None else list_ring_warnings(view.ring))


def _colorize(line: str, member: Member) -> str:
    color = {"U": "green", "D": "red"}.get(member.liveness[0], "yellow")
    return click.style(line[:2], fg=color, bold=True) + line[2:]


def status_to_json(view: StatusView) -> dict[str, Any]:
    """Return the JSON output of ``status``."""
    filling_stores = list_filling_stores(view.members)
    nodes = [
        {
            "endpoint": member.endpoint,
            "datacenter": member.datacenter,
            "rack": member.rack,
            "liveness": member.liveness[1],
            "state": member.state[1],
            "status": member.liveness[0] + member.state[0],
            "load_bytes": member.load_bytes if member.load_bytes is None else int(member.load_bytes),
            "owns_ratio": view.get_share(member),
            **({} if view.ring is None else partition_counts_to_json(member.ring_member)),
            "host_id": member.host_id,
            "generation": member.view.generation or None,
            "evidence_age_seconds": message_to_dict(member.view)["evidence_age_seconds"],
            "stores": member.stores,
            "serving": member.serving,
            "health_reason": member.health_reason,
        }
        for member in view.members
    ]
    return {
        "cluster_name": view.view.cluster_name,
        "local_endpoint": view.view.local_endpoint,
        "alive_count": sum(member.alive for member in view.members),
        "gossip_active": view.info.gossip_active,
        **({} if view.ring is None else ring_state_to_json(view.ring)),
        "filling_stores": [{"keyspace": keyspace, "store": store} for keyspace, store in filling_stores],
        "repairs_paused": is_repair_paused(view.members),
        "nodes": nodes,
    }


def _fetch_status(options: Options, keyspace: str) -> StatusView:
    with connect(options, keyspace=keyspace or None) as node:
        view = node.query("GetClusterView")
        info = node.query("GetNodeInfo")
        if (ring := node.describe_ring(keyspace)) is not None:
            return StatusView(view, info, list_members(view, ring), {}, "", ring)
        try:
            replica = node.call_repair("DescribeReplica", keyspace=keyspace)
        except NodetoolError as error:
            if keyspace:
                raise
            return StatusView(view, info, list_members(view), {}, error.message)
    reason = "the application places the ranges, and each node knows only its own"
    return StatusView(view, info, list_members(view), compute_ownership(replica, view), reason)


def _explain_uncounted(member: Member, *, is_sharded: bool) -> str:
    """Return the reason why ``--wait-alive`` does not count ``member``, or an empty string if it does."""
    if not member.alive:
        return f"{member.liveness[1]}; see 'nodetool why'"
    if not is_sharded:
        return ""
    # A script goes on to send requests, or to stop the next node, so a sharded node must have its rows.
    if not member.is_sharded:
        return _NO_ROWS_REASON
    if not member.serving:
        return f"not serving: {escape_unprintable(member.health_reason or '(no reason)')}"
    if member.state[1] == "joining":
        return "still joining; see 'nodetool netstats'"
    # A sharded node publishes its first load after it has opened its store and reported its health.
    return "still opening its store" if member.ring_member is not None and member.load_bytes is None else ""


def _describe_shortfall(members: Sequence[Member], required_count: int) -> str:
    """Return an empty string if ``required_count`` members count, and otherwise name the others with their reasons."""
    is_sharded = any(member.is_sharded or _STORE_USER_KEY in member.values for member in members)
    endpoints: dict[str, list[str]] = {}
    for member in members:
        endpoints.setdefault(_explain_uncounted(member, is_sharded=is_sharded), []).append(member.endpoint)
    if (count := len(endpoints.pop("", ()))) >= required_count:
        return ""
    if (without_rows := endpoints.pop(_NO_ROWS_REASON, [])) and not endpoints:  # Others are the likelier cause.
        advice = "start the missing members and check their seeds, or lower --wait-alive"
        endpoints[f"{_NO_ROWS_REASON}; {advice}"] = without_rows
    others = ", ".join(f"{format_endpoints(names)} ({reason})" for reason, names in endpoints.items())
    cause = f"not counted: {others}" if others else "the queried node knows no other members, so check their seeds"
    return f"{count} of {required_count} nodes are {'serving' if is_sharded else 'alive'}; {cause}"


def _wait_alive(
    options: Options, keyspace: str, alive_count: int, wait_seconds: float
) -> tuple[StatusView | None, str]:
    """Poll until ``alive_count`` nodes are alive. Return the last view and an error message (empty on success)."""
    deadline = time.monotonic() + wait_seconds
    view, error_message, stall_seconds = None, "", _STALL_SECONDS_MIN
    while True:
        # Limit each call to the remaining time in case the node hangs, but give the last call a chance to succeed.
        started_at = time.monotonic()
        call_seconds = min(options.timeout_seconds, max(WAIT_POLL_SECONDS, round(deadline - started_at, 1)))
        try:
            view = _fetch_status(replace(options, timeout_seconds=call_seconds), keyspace)
            stall_seconds = max(_STALL_SECONDS_MIN, 2 * (time.monotonic() - started_at))
            if not view.info.gossip_active:
                error_message = "gossip is off on the queried node, so it cannot determine which nodes are alive"
            elif not (error_message := _describe_shortfall(view.members, alive_count)):
                return view, ""
        except UnreachableError as error:
            # The last calls get less time than the node needs, so their timeouts must not replace an earlier outcome.
            is_shortened = call_seconds < min(options.timeout_seconds, stall_seconds)
            has_timed_out = time.monotonic() >= started_at + call_seconds
            if not (error_message and is_shortened and has_timed_out):
                view, error_message = None, error.message.rstrip(".")
        if time.monotonic() >= deadline:
            return view, error_message
        time.sleep(WAIT_POLL_SECONDS)


@node_command(
    "nodetool status",
    "nodetool status orders",
    "nodetool status --watch",
    "nodetool status --wait-alive 3 --wait-seconds 60",
    "nodetool status --output json | jq '.nodes[] | select(.liveness != \"up\")'",
)
@click.argument("keyspace", default="")
@click.option("-w", "--watch", is_flag=True, help="Refresh until Ctrl-C. In a pipe, print each change.")
@click.option(
    "--wait-alive",
    type=click.IntRange(min=1),
    metavar="N",
    help="Wait until N nodes are alive, and in a sharded store serving. Exit with 1 on timeout.",
)
@click.option(
    "--wait-seconds",
    type=seconds,
    help=f"Timeout for --wait-alive.  [default: {WAIT_SECONDS_DEFAULT:g}]",
)
def status(
    options: Options,
    keyspace: str,
    *,
    watch: bool,
    wait_alive: int | None,
    wait_seconds: float | None,
) -> None:
    """Show the state, load and ownership of every node.

    The first letter is U (up), D (down) or ? (suspected or unconfirmed). The second is N (normal), L (leaving), J
    (joining) or M (moving partitions). This is the view of the queried node; use 'nodetool why' for an explanation.
    Ownership refers to KEYSPACE, which is optional if there is only one.
    """  # noqa: DOC501 - This docstring is the --help text.
    if wait_seconds is not None and wait_alive is None:
        raise click.UsageError("--wait-seconds requires --wait-alive")
    if watch and wait_alive is not None:
        raise click.UsageError("--watch and --wait-alive are mutually exclusive")

    def render(view: StatusView) -> tuple[dict[str, Any], str]:
        text = format_status(view, color=should_use_color(sys.stdout), width=get_terminal_width(sys.stdout))
        return status_to_json(view), text

    if wait_alive is not None:
        view, error_message = _wait_alive(options, keyspace, wait_alive, wait_seconds or WAIT_SECONDS_DEFAULT)
        if view is not None:
            options.show(*render(view))
        if error_message:
            raise NodetoolError(f"timed out after {wait_seconds or WAIT_SECONDS_DEFAULT:g} s: {error_message}")
    elif watch:
        options.watch(lambda: render(_fetch_status(options, keyspace)))
    else:
        options.show(*render(_fetch_status(options, keyspace)))
