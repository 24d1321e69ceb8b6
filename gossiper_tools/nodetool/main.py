"""The ``nodetool`` command: the group of all commands, and its help."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Final

import click

from gossiper_tools.nodetool import gossip, netstats, repair, repair_admin, user_events, why
from gossiper_tools.nodetool import info as node
from gossiper_tools.nodetool import status as cluster
from gossiper_tools.nodetool import topology as membership
from gossiper_tools.nodetool.options import node_options
from peerkit.cli import CommandGroup, examples, run_command

_EPILOG = """\b
Exit status:
  0    done
  1    it was tried and failed
  2    wrong usage, or a name that is not there
  3    replicas differ (repair --preview or --validate with --exit-code)
  4    partly done: not all replicas were repaired, not all nodes know it
  5    the node cannot be reached, is silent, or is not ready
  130  interrupted
  141  whoever read the output has gone

\b
Examples:
  nodetool status
  nodetool why 10.0.0.3:7000
  nodetool -h 10.0.0.1 -p 7199 failuredetector
  nodetool status --watch
  nodetool status --wait-alive 3 --wait-seconds 60
  nodetool gossipinfo --output json | jq '.endpoints[].endpoint'
  nodetool help repair
"""


#: They take a node out.
_NEVER_SUGGESTED: Final = ("disablegossip", "decommission", "drain", "removenode", "assassinate")


@click.group(
    cls=CommandGroup,
    epilog=_EPILOG,
    options_metavar="[OPTIONS]",
    never_suggested=_NEVER_SUGGESTED,
)
@node_options
@click.version_option(package_name="gossiper")
def nodetool() -> None:
    """Ask a running node about its cluster, and have it repair its replicas, leave, remove others.

    The options below may also stand after the command.
    """


@nodetool.command("help", epilog=examples("nodetool help repair_admin throttle"))
@click.argument("command", nargs=-1)
@click.pass_context
def help_command(ctx: click.Context, command: tuple[str, ...]) -> None:
    """Show this help, or that of a command."""
    context = ctx.parent or ctx
    for name in command:
        if not isinstance(context.command, click.Group):
            raise click.UsageError(f"{context.command_path} has no commands of its own", context)
        _, inner, _ = context.command.resolve_command(context, [name])
        if inner is not None:
            context = click.Context(inner, info_name=name, parent=context)
    click.echo(context.get_help())


for _command in (
    cluster.status,
    why.why,
    cluster.describecluster,
    cluster.gossipinfo,
    node.info,
    node.failuredetector,
    netstats.netstats,
    node.replicas,
    repair.repair,
    repair_admin.repair_admin,
    gossip.statusgossip,
    gossip.disablegossip,
    gossip.enablegossip,
    gossip.getseeds,
    gossip.reloadseeds,
    gossip.waitsettled,
    user_events.event,
    user_events.query,
    membership.decommission,
    membership.drain,
    membership.removenode,
    membership.assassinate,
):
    nodetool.add_command(_command)


def main(args: Sequence[str] | None = None) -> int:
    """Run nodetool with ``args`` (default: those of the process) and return its exit status."""
    return run_command(nodetool, "nodetool", args)


if __name__ == "__main__":
    sys.exit(main())
