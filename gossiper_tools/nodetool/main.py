"""Defines the top-level ``nodetool`` command group and its help, and registers all subcommands."""

from collections.abc import Sequence
from typing import Final

import click

from gossiper.version import __version__
from gossiper_tools.nodetool import (
    describecluster,
    gossip,
    gossipinfo,
    info,
    jobs,
    maps,
    netstats,
    owners,
    repair,
    repair_admin,
    status,
    topology,
    user_events,
    why,
)
from gossiper_tools.nodetool.cassandra import NodetoolGroup
from gossiper_tools.nodetool.options import node_options
from peerkit.cli import format_examples, run_command

_EPILOG = """\b
Exit status:
  0    success
  1    the operation failed
  2    invalid usage, or an unknown name or ID
  3    replicas differ (repair --validate, or --preview with --exit-code)
  4    partial success: nodes or tokens were skipped, or nothing was compared
  5    the node is unreachable, unresponsive or not ready
  130  interrupted
  141  the output pipe was closed

\b
Examples:
  nodetool status
  nodetool why 10.0.0.3:7000
  nodetool -h 10.0.0.1 -p 7000 failuredetector
  nodetool --cluster shop status --watch
  nodetool status --wait-alive 3 --wait-seconds 60
  nodetool gossipinfo --output json | jq '.endpoints[].endpoint'
  nodetool help repair
"""


#: Commands that take a node out of service or give up rows, and are never suggested as the correction of a typo.
_DISRUPTIVE_COMMANDS: Final = (
    "decommission",
    "drain",
    "removenode",
    "assassinate",
    "recreate",
    "deleteentry",
    "setreplicationfactor",
)


@click.command("help", epilog=format_examples("nodetool help repair_admin throttle"))
@click.argument("command", nargs=-1)
@click.pass_context
def help_command(ctx: click.Context, command: tuple[str, ...]) -> None:
    """Show help for nodetool or for a command."""
    context = ctx.parent or ctx
    for name in command:
        if not isinstance(context.command, click.Group):
            raise click.UsageError(f"{context.command_path} has no subcommands", context)
        _, subcommand, _ = context.command.resolve_command(context, [name])
        if subcommand is not None:
            context = click.Context(subcommand, info_name=name, parent=context)
    click.echo(context.get_help())


_SECTIONS: Final[dict[str, tuple[click.Command, ...]]] = {
    "Inspect the cluster": (status.status, why.why, describecluster.describecluster, owners.ring, owners.getendpoints),
    "Inspect a node": (info.info, info.version, netstats.netstats, info.replicas),
    "Gossip": (gossipinfo.gossipinfo, info.failuredetector, gossip.statusgossip, gossip.getseeds, gossip.reloadseeds),
    "Repair": (
        repair.repair,
        repair_admin.repair_admin,
        repair_admin.getstreamthroughput,
        repair_admin.setstreamthroughput,
    ),
    "Change the cluster": (
        topology.drain,
        topology.decommission,
        topology.removenode,
        topology.assassinate,
        topology.cleanup,
        topology.setreplicationfactor,
        topology.recreate,
    ),
    "Jobs, shared maps and events": (
        jobs.jobs,
        maps.maps,
        maps.getentry,
        maps.setentry,
        maps.deleteentry,
        user_events.event,
    ),
    "Help": (help_command,),
}


@click.group(
    cls=NodetoolGroup,
    sections=_SECTIONS,
    epilog=_EPILOG,
    never_suggested=_DISRUPTIVE_COMMANDS,
)
@node_options
@click.version_option(__version__)
def nodetool() -> None:
    """Inspect a cluster, repair replicas and remove nodes.

    The options below can be given before or after the command.
    """


nodetool.add_command(owners.ring, "describering")


def main(args: Sequence[str] | None = None) -> int:
    """Run nodetool with ``args`` (default: ``sys.argv[1:]``) and return its exit status."""
    return run_command(nodetool, "nodetool", args)
