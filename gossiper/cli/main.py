"""The ``gossiper`` command: run a member of its own, and look after the identity of a stopped node."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from gossiper.cli.tls import tls
from gossiper.config import GossipConfig
from gossiper.core.endpoints import canonical_endpoint, is_port
from gossiper.errors import GossipError, LocalStateError
from gossiper.member.persistence import MemberFiles, reset
from peerkit.cli import CommandGroup, examples, log_options, output_option, run_command, show, write_logs
from peerkit.logs import rfc3339
from peerkit.settings import SettingsError, build, read_toml


@click.group(
    cls=CommandGroup,
    epilog="""\b
Exit status:
  0    done
  1    failed: the port is in use, the cluster refused this node, ...
  2    wrong usage or configuration
  130  ended by a second Ctrl-C (143: by a second SIGTERM)

\b
Examples:
  gossiper run --cluster-name demo --listen 127.0.0.1:7000
  gossiper generation show --data ./data
  gossiper tls --help
""",
)
@click.version_option(package_name="gossiper")
def gossiper() -> None:
    """Run a member of a cluster, without an application. To ask a running member, use nodetool."""


# -- run --------------------------------------------------------------------------------------------------------------


def _states(ctx: click.Context, param: click.Parameter, texts: tuple[str, ...]) -> dict[str, str]:
    pairs = [text.partition("=") for text in texts]
    for key, equals, _ in pairs:
        if not key or not equals:
            raise click.BadParameter(f"{key!r} is not KEY=VALUE", ctx, param)
    return {key: value for key, _, value in pairs}


def _endpoint(ctx: click.Context, param: click.Parameter, text: str | None) -> str | None:
    try:
        return text if text is None or is_port(text) else canonical_endpoint(text)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx, param) from None


@gossiper.command(
    epilog="""\b
Examples:
  gossiper run --cluster-name demo --listen 127.0.0.1:7000 --admin 7199
  gossiper run --cluster-name demo --listen 127.0.0.1:0 --seed 127.0.0.1:7000
  gossiper run --config node.toml --output json | jq .event

\b
A configuration file may have every setting of gossiper.GossipConfig:
  cluster_name = "demo"
  listen = "10.0.0.1:7000"
  seeds = ["10.0.0.1:7000", "10.0.0.2:7000"]
  data_dir = "/var/lib/gossiper"
  phi_threshold = 10
  [states]
  role = "db"
"""
)
@click.option("--config", "file", type=click.Path(path_type=Path), metavar="FILE", help="TOML file; options win.")
@click.option("--cluster-name", metavar="NAME", help="Nodes of another cluster are refused.")
@click.option("--listen", metavar="HOST:PORT", help="Address for other members; port 0 takes a free one.")
@click.option("--advertise", metavar="HOST:PORT", help="Address that other members use, if it is not --listen.")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="HOST:PORT",
    help="A member to ask first; may be repeated. Also file:PATH, dns:NAME:PORT or srv:NAME.",
)
@click.option(
    "--data",
    "data_dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Keeps the identity of the node. Without it the node cannot come back to its address.",
)
@click.option("--set", "states", multiple=True, metavar="KEY=VALUE", callback=_states, help="Publish a value.")
@click.option("--datacenter", metavar="NAME", help="[default: datacenter1]")
@click.option("--rack", metavar="NAME", help="[default: rack1]")
@click.option("--interval", "interval_seconds", type=float, metavar="SECONDS", help="Gossip interval.  [default: 1]")
@click.option("--replace", metavar="HOST_ID", help="Take the place of this dead node; HOST:PORT works, too.")
@click.option("--rejoin", is_flag=True, default=None, help="Join although this node has left the cluster.")
@click.option(
    "--tls",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Certificate of this node, as `gossiper tls node` makes it. Without it all is plain text.",
)
@click.option(
    "--web", metavar="[HOST:]PORT", callback=_endpoint, help="Live page and /metrics, at http://127.0.0.1:PORT/."
)
@click.option(
    "--admin", metavar="[HOST:]PORT", callback=_endpoint, help="For nodetool; a port alone is reached by you only."
)
@log_options("warning")
@output_option
@click.pass_context
def run(
    ctx: click.Context,
    /,
    *,
    file: Path | None,
    admin: str | None,
    web: str | None,
    log_level: str,
    log_format: str,
    output: str,
    **options: Any,
) -> None:
    """Run a member, and print a line for each event.

    Ctrl-C or SIGTERM stops it: it tells the other members first. A second one ends it at once.
    """
    write_logs(log_level, log_format)
    names = {str(param.name): param.opts[0] for param in ctx.command.params}
    config = load_config(file, {key: value for key, value in options.items() if value not in (None, (), {})}, names)
    from gossiper.cli.run import run_member  # noqa: PLC0415 - it imports gRPC, for which --help need not wait

    run_member(config, admin=admin, web=web, as_json=output == "json")


def load_config(file: Path | None, options: Mapping[str, Any], option_names: Mapping[str, str]) -> GossipConfig:
    """The settings of ``file``, where ``options`` say nothing else. Values to publish come from both.

    Raises:
        SettingsError: lists all faults; ``option_names`` says how people know a setting on the command line.
    """
    values = {} if file is None else read_toml(file)
    states = values.get("states", {})
    values |= options
    if isinstance(states, dict) and states:
        values["states"] = {**states, **options.get("states", {})}
    if file is not None:
        option_names = {key: name for key, name in option_names.items() if key in options}
    return build(
        GossipConfig,
        values,
        source=str(file or "command line"),
        origins=option_names,
        base_dir=None if file is None else file.parent,
    )


# -- generation -------------------------------------------------------------------------------------------------------

_data = click.option(
    "--data",
    "data_dir",
    required=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="DIR",
    help="Data directory of the node.",
)


@gossiper.group(cls=CommandGroup, epilog=examples("gossiper generation show --data ./data"))
def generation() -> None:
    """Show or reset the identity of a node that is stopped."""


@generation.command("show", epilog=examples("gossiper generation show --data ./data"))
@_data
@output_option
def show_command(*, data_dir: Path, output: str) -> None:
    """Show the generation and the host id of a node."""
    with MemberFiles(data_dir) as files:
        identity = files.load()
    if identity.generation is None:
        raise LocalStateError(f"no node has run in {data_dir}")
    started = rfc3339(identity.generation)
    content = {"generation": identity.generation, "generation_time": started, "host_id": identity.host_id}
    show(output, content, f"generation: {identity.generation} ({started})\nhost id:    {identity.host_id}")


@generation.command("reset", epilog=examples("gossiper generation reset --data ./data"))
@_data
@output_option
def reset_command(*, data_dir: Path, output: str) -> None:
    """Move a damaged identity file away.

    The node can start again then, and gets a new host id.
    """
    moved_to = reset(data_dir)
    text = f"moved to {moved_to}; the next start gets a new host id"
    if moved_to is None:
        text = f"nothing to reset: no node has run in {data_dir}"
    show(output, {"moved_to": moved_to and str(moved_to)}, text)


gossiper.add_command(tls)


def main(args: Sequence[str] | None = None) -> int:
    """Run the command with ``args`` (default: those of the process), and return its exit status."""
    return run_command(gossiper, "gossiper", args, errors=(GossipError, SettingsError))


if __name__ == "__main__":
    sys.exit(main())
