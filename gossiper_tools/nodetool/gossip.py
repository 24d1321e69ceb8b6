"""Gossip on one node: ``statusgossip``, ``disablegossip``, ``getseeds`` and the like.

Texts are Cassandra's where it has the command.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import one_line
from peerkit.cli import seconds
from peerkit.logs import printable


@node_command("nodetool statusgossip", "nodetool statusgossip --output json | jq .gossip_active")
def statusgossip(options: Options) -> None:
    """Show whether gossip is running on the node."""
    with connect(options) as node:
        info = node.ask("GetNodeInfo")
    text = "running" if info.gossip_active else "not running"
    options.show({"endpoint": info.endpoint, "gossip_active": info.gossip_active}, text)


@node_command("nodetool disablegossip")
def disablegossip(options: Options) -> None:
    """Stop gossip on the node; the other nodes see it DOWN. Undo it with enablegossip.

    The node goes on serving clients.
    """
    with connect(options) as node:
        answer = node.order("DisableGossip")
    options.show({"endpoint": answer.endpoint, "gossip_active": False, "changed": answer.changed})


@node_command("nodetool enablegossip")
def enablegossip(options: Options) -> None:
    """Start gossip on the node again.

    A node that was drained or has left the cluster has to be started again instead.
    """
    with connect(options) as node:
        answer = node.order("EnableGossip")
    content = {"endpoint": answer.endpoint, "gossip_active": True, "changed": answer.changed}
    options.show({**content, "generation": answer.generation})


def _listed(label: str, seeds: Sequence[str]) -> str:
    if not seeds:
        return "This node has no seed except itself"
    return f"{label}, excluding the current node's IP: {printable(' '.join(seeds))}"


@node_command("nodetool getseeds", "nodetool getseeds --output json | jq -r '.seeds[]'")
def getseeds(options: Options) -> None:
    """Show the seeds that the node uses, except itself."""
    with connect(options) as node:
        answer = node.ask("GetSeeds")
    options.show({"seeds": list(answer.seeds)}, _listed("Current list of seed node IPs", answer.seeds))


@node_command("nodetool reloadseeds", "nodetool reloadseeds --output json | jq .added")
def reloadseeds(options: Options) -> None:
    """Read the seeds from files and DNS again, now.

    If a source cannot be read, its earlier seeds stay, and the exit status is 4.
    """
    with connect(options) as node:
        answer = node.order("ReloadSeeds")
    content = {key: list(getattr(answer, key)) for key in ("seeds", "added", "removed", "faults")}
    options.show(content, _listed("Updated seed node IP list", answer.seeds))
    if answer.faults:
        faults = "; ".join(map(one_line, answer.faults))
        raise NodetoolError(f"Failed to reload the seed node list. {faults}", ExitStatus.PARTLY_DONE)


@node_command("nodetool waitsettled", "nodetool waitsettled --wait-seconds 120 && deploy.sh")
@click.option(
    "--wait-seconds",
    type=seconds,
    default=60.0,
    metavar="SECONDS",
    help="Exit 1 if it has not settled by then.  [default: 60]",
)
def waitsettled(options: Options, wait_seconds: float) -> None:
    """Wait until the node sees no more changes.

    It has settled when the same nodes are known and alive in three gossip rounds.
    """
    with connect(options) as node:
        settled = node.order("WaitSettled", wait_seconds, timeout_seconds=wait_seconds).settled
    options.show({"settled": settled}, "settled" if settled else "")
    if not settled:
        raise NodetoolError(f"gossip has not settled after {wait_seconds:g} s; see 'nodetool status'")
