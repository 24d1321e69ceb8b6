"""Commands that inspect and control gossip on one node, such as ``statusgossip``, ``disablegossip`` and ``getseeds``.

Commands that also exist in Cassandra print the same text as they do there.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import to_single_line
from peerkit.cli import seconds
from peerkit.logs import escape_unprintable


@node_command("nodetool statusgossip", "nodetool statusgossip --output json | jq .gossip_active")
def statusgossip(options: Options) -> None:
    """Show whether gossip is running on the node."""
    with connect(options) as node:
        info = node.query("GetNodeInfo")
    text = "running" if info.gossip_active else "not running"
    options.show({"endpoint": info.endpoint, "gossip_active": info.gossip_active}, text)


@node_command("nodetool disablegossip")
def disablegossip(options: Options) -> None:
    """Stop gossip on the node.

    The other nodes mark it as down, but it continues to serve clients. Use enablegossip to resume gossip.
    """
    with connect(options) as node:
        response = node.execute("DisableGossip")
    options.show({"endpoint": response.endpoint, "gossip_active": False, "changed": response.changed})


@node_command("nodetool enablegossip")
def enablegossip(options: Options) -> None:
    """Resume gossip on the node.

    This does not work on a node that was drained or has left the cluster. Restart such a node instead.
    """
    with connect(options) as node:
        response = node.execute("EnableGossip")
    content = {"endpoint": response.endpoint, "gossip_active": True, "changed": response.changed}
    options.show({**content, "generation": response.generation})


def _format_seeds(label: str, seeds: Sequence[str]) -> str:
    if not seeds:
        return "This node has no seeds other than itself"
    return f"{label}, excluding the current node's IP: {escape_unprintable(' '.join(seeds))}"


@node_command("nodetool getseeds", "nodetool getseeds --output json | jq -r '.seeds[]'")
def getseeds(options: Options) -> None:
    """Show the node's seeds, excluding the node itself."""
    with connect(options) as node:
        response = node.query("GetSeeds")
    options.show({"seeds": list(response.seeds)}, _format_seeds("Current list of seed node IPs", response.seeds))


@node_command("nodetool reloadseeds", "nodetool reloadseeds --output json | jq .added")
def reloadseeds(options: Options) -> None:
    """Reload the seeds from files and DNS.

    If a source cannot be read, the node keeps that source's previous seeds, and the exit status is 4.
    """  # noqa: DOC501 - This docstring is the --help text.
    with connect(options) as node:
        response = node.execute("ReloadSeeds")
    content = {key: list(getattr(response, key)) for key in ("seeds", "added", "removed")}
    content["errors"] = list(response.errors)
    options.show(content, _format_seeds("Updated seed node IP list", response.seeds))
    if response.errors:
        error_text = "; ".join(map(to_single_line, response.errors))
        raise NodetoolError(f"Failed to reload the seed node list. {error_text}", ExitStatus.PARTIAL_SUCCESS)


@node_command("nodetool waitsettled", "nodetool waitsettled --wait-seconds 120 && deploy.sh")
@click.option(
    "--wait-seconds",
    type=seconds,
    default=60.0,
    metavar="SECONDS",
    help="Exit with status 1 if gossip has not settled within this time.  [default: 60]",
)
def waitsettled(options: Options, wait_seconds: float) -> None:
    """Wait for gossip to settle.

    Gossip has settled when the set of known and live nodes stays the same for three rounds.
    """  # noqa: DOC501 - This docstring is the --help text.
    with connect(options) as node:
        is_settled = node.execute("WaitSettled", wait_seconds, timeout_seconds=wait_seconds).settled
    options.show({"settled": is_settled}, "settled" if is_settled else "")
    if not is_settled:
        raise NodetoolError(f"gossip has not settled after {wait_seconds:g} s; see 'nodetool status'")
