"""Who belongs to the cluster: ``decommission``, ``drain``, ``removenode``, ``assassinate``."""

from __future__ import annotations

import re

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import named
from peerkit.cli import seconds
from peerkit.logs import printable


@node_command(
    "nodetool decommission",
    "nodetool decommission --wait-seconds 60",
    "nodetool decommission --output json | jq '.unaware'",
)
@click.option("-f", "--force", is_flag=True, help="Leave even if the other nodes cannot serve without this one.")
@click.option(
    "--wait-seconds",
    type=seconds,
    default=10.0,
    metavar="SECONDS",
    help="How long to wait until all live nodes know it.  [default: 10]",
)
def decommission(options: Options, *, force: bool, wait_seconds: float) -> None:
    """Take the node out of the cluster for good. It stops serving; its process runs until you stop it.

    Shows how many live nodes know it. The exit status is 4 if some do not know it yet: they will hear it from the
    others. A node that has left starts again only with rejoin, or with an empty data directory.
    """
    with connect(options) as node:
        answer = node.order("Leave", wait_seconds, timeout_seconds=wait_seconds, force=force)
    total = len(answer.knowing) + len(answer.unaware)
    content = {"endpoint": answer.endpoint, "live_peer_count": total}
    options.show(
        {**content, "knowing": list(answer.knowing), "unaware": list(answer.unaware)},
        f"Left the cluster: {len(answer.knowing)} of {total} live peers know",
    )
    if answer.unaware:
        raise NodetoolError(
            f"the node has left, but after {wait_seconds:g} s these may not know it yet: {named(answer.unaware)}; "
            "they will hear it from the other nodes",
            ExitStatus.PARTLY_DONE,
        )


@node_command("nodetool drain")
def drain(options: Options) -> None:
    """Stop serving and gossiping, as before an upgrade. Start the process again afterwards."""
    with connect(options) as node:
        answer = node.order("Drain")
    options.show({"endpoint": answer.endpoint, "gossip_active": False})


def _host_id(text: str) -> str:
    if not re.fullmatch("[0-9a-f-]{1,36}", text.lower()):
        raise click.BadParameter(f"{text!r} is not a host id (a UUID); 'nodetool status' shows host ids")
    return text.lower()


@node_command("nodetool removenode 8b244cb0-135d-4745-b498-86f46187348f")
@click.argument("host_id", type=_host_id)
def removenode(options: Options, host_id: str) -> None:
    """Remove a dead node for good.

    HOST_ID may be cut short, as long as it fits one node only.
    It takes effect at once, and no data is moved. A removed node starts again only with rejoin, or with an empty data
    directory. If it was only cut off and still runs, it comes back by itself.
    """
    with connect(options) as node:
        answer = node.order("Remove", host_id=host_id, order=node.signed(f"remove {host_id}"))
    options.show(
        {"endpoint": answer.endpoint, "host_id": answer.host_id},
        f"Removed {printable(answer.endpoint)} (host id {printable(answer.host_id)})",
    )


@node_command("nodetool assassinate 10.0.0.7:7000", "nodetool assassinate --force 10.0.0.7:7000")
@click.argument("endpoint", metavar="HOST:PORT")
@click.option(
    "-f", "--force", is_flag=True, help="Remove it even if its heartbeat moves. A node that lives comes back."
)
def assassinate(options: Options, *, endpoint: str, force: bool) -> None:
    """Remove an endpoint without asking it. The last resort: try removenode first."""
    with connect(options) as node:
        order = node.signed(f"assassinate {endpoint}")
        answer = node.order("Assassinate", endpoint=endpoint, force=force, order=order)
    options.show({"endpoint": answer.endpoint, "forced": force}, f"Assassinated {printable(answer.endpoint)}")
