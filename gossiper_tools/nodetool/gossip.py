"""The commands ``reloadseeds``, ``getseeds`` and ``statusgossip``, which print the same text as in Cassandra."""

from collections.abc import Sequence

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import to_single_line
from peerkit.logs import escape_unprintable


def _format_seeds(title: str, seeds: Sequence[str]) -> str:
    if not seeds:
        return "This node has no seeds other than itself"
    return f"{title}, excluding the current node's IP: {escape_unprintable(' '.join(seeds))}"


@node_command("nodetool reloadseeds", "nodetool reloadseeds --output json | jq .added")
def reloadseeds(options: Options) -> None:
    """Reload the seeds from files and DNS.

    If a source cannot be read, the node keeps that source's previous seeds, and the exit status is 4.
    """  # noqa: DOC501 - This docstring is the --help text.
    with connect(options, must_be_unique=True) as node:
        response = node.execute("ReloadSeeds")
    content = {key: list(getattr(response, key)) for key in ("seeds", "added", "removed", "errors")}
    options.show(content, _format_seeds("Updated seed node IP list", response.seeds))
    if response.errors:
        error_text = "; ".join(map(to_single_line, response.errors))
        raise NodetoolError(f"Failed to reload the seed node list. {error_text}", ExitStatus.PARTIAL_SUCCESS)


@node_command("nodetool getseeds")
def getseeds(options: Options) -> None:
    """Show the seeds that the node uses."""
    with connect(options) as node:
        info = node.query("GetNodeInfo")
    seeds = [seed for seed in info.seeds if seed != info.endpoint]
    options.show({"seeds": seeds}, _format_seeds("Current list of seed node IPs", seeds))


@node_command("nodetool statusgossip")
def statusgossip(options: Options) -> None:
    """Show whether gossip is running."""
    with connect(options) as node:
        is_active = node.query("GetNodeInfo").gossip_active
    options.show({"gossip_active": is_active}, "running" if is_active else "not running")
