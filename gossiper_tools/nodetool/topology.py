"""Commands that take nodes out of service: ``decommission``, ``drain``, ``removenode`` and ``assassinate``."""

from __future__ import annotations

import re

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import format_endpoints
from peerkit.cli import seconds
from peerkit.logs import escape_unprintable


@node_command(
    "nodetool decommission",
    "nodetool decommission --wait-seconds 60",
    "nodetool decommission --output json | jq '.uninformed_peers'",
)
@click.option("-f", "--force", is_flag=True, help="Leave even if the other nodes cannot serve without this one.")
@click.option(
    "--wait-seconds",
    type=seconds,
    default=10.0,
    metavar="SECONDS",
    help="How long to wait for all live nodes to confirm.  [default: 10]",
)
def decommission(options: Options, *, force: bool, wait_seconds: float) -> None:
    """Permanently remove this node from the cluster.

    The node stops serving clients, but its process runs until you stop it. The command shows how many live nodes have
    confirmed the departure. The exit status is 4 if some have not; they will learn of it through gossip. A node that
    has left can only be restarted with --rejoin or with an empty data directory.
    """  # noqa: DOC501 - This docstring is the --help text.
    with connect(options) as node:
        response = node.execute("Leave", wait_seconds, timeout_seconds=wait_seconds, force=force)
    live_peer_count = len(response.informed_peers) + len(response.uninformed_peers)
    content = {"endpoint": response.endpoint, "live_peer_count": live_peer_count}
    options.show(
        {
            **content,
            "informed_peers": list(response.informed_peers),
            "uninformed_peers": list(response.uninformed_peers),
        },
        f"Left the cluster: confirmed by {len(response.informed_peers)} of {live_peer_count} live peers",
    )
    if response.uninformed_peers:
        raise NodetoolError(
            f"the node has left, but {format_endpoints(response.uninformed_peers)} did not acknowledge its departure "
            f"within {wait_seconds:g} s; the update will spread through gossip",
            ExitStatus.PARTIAL_SUCCESS,
        )


@node_command("nodetool drain")
def drain(options: Options) -> None:
    """Stop serving clients and gossiping.

    Use this before an upgrade. To resume service, restart the node's process.
    """
    with connect(options) as node:
        response = node.execute("Drain")
    options.show({"endpoint": response.endpoint, "gossip_active": False})


def _parse_host_id(text: str) -> str:
    if not re.fullmatch("[0-9a-f-]{1,36}", text.lower()):
        raise click.BadParameter(f"{text!r} is not a host ID (a UUID); run 'nodetool status' to list the host IDs")
    return text.lower()


@node_command("nodetool removenode 8b244cb0-135d-4745-b498-86f46187348f")
@click.argument("host_id", type=_parse_host_id)
def removenode(options: Options, host_id: str) -> None:
    """Permanently remove a dead node from the cluster.

    HOST_ID can be abbreviated to any unique prefix. The removal takes effect immediately, and no data is streamed. A
    removed node can only be restarted with --rejoin or with an empty data directory. If it was merely partitioned and
    is still running, it rejoins automatically.
    """
    with connect(options) as node:
        response = node.execute("Remove", host_id=host_id, order=node.sign(f"remove {host_id}"))
    options.show(
        {"endpoint": response.endpoint, "host_id": response.host_id},
        f"Removed {escape_unprintable(response.endpoint)} (host ID {escape_unprintable(response.host_id)})",
    )


@node_command("nodetool assassinate 10.0.0.7:7000", "nodetool assassinate --force 10.0.0.7:7000")
@click.argument("endpoint", metavar="HOST:PORT")
@click.option(
    "-f", "--force", is_flag=True, help="Remove it even if it is still sending heartbeats. A live node will rejoin."
)
def assassinate(options: Options, *, endpoint: str, force: bool) -> None:
    """Forcibly remove an endpoint from the cluster.

    This is a last resort. Try removenode first.
    """
    with connect(options) as node:
        order = node.sign(f"assassinate {endpoint}")
        response = node.execute("Assassinate", endpoint=endpoint, force=force, order=order)
    options.show(
        {"endpoint": response.endpoint, "forced": force}, f"Assassinated {escape_unprintable(response.endpoint)}"
    )
