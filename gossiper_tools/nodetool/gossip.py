"""Commands that control gossip on one node: ``disablegossip``, ``enablegossip`` and ``reloadseeds``.

Commands that also exist in Cassandra print the same text as they do there.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import to_single_line
from peerkit.logs import escape_unprintable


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


def _format_seeds(seeds: Sequence[str]) -> str:
    if not seeds:
        return "This node has no seeds other than itself"
    return f"Updated seed node IP list, excluding the current node's IP: {escape_unprintable(' '.join(seeds))}"


@node_command("nodetool reloadseeds", "nodetool reloadseeds --output json | jq .added")
def reloadseeds(options: Options) -> None:
    """Reload the seeds from files and DNS.

    If a source cannot be read, the node keeps that source's previous seeds, and the exit status is 4.
    """  # noqa: DOC501 - This docstring is the --help text.
    with connect(options) as node:
        response = node.execute("ReloadSeeds")
    content = {key: list(getattr(response, key)) for key in ("seeds", "added", "removed", "errors")}
    options.show(content, _format_seeds(response.seeds))
    if response.errors:
        error_text = "; ".join(map(to_single_line, response.errors))
        raise NodetoolError(f"Failed to reload the seed node list. {error_text}", ExitStatus.PARTIAL_SUCCESS)
