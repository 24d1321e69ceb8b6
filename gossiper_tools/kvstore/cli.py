"""The command ``kvstore``. Nothing heavy is imported before a command needs it."""

# ruff: noqa: PLC0415 - gRPC alone takes longer to import than ``--help`` should take

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from gossiper.core.endpoints import canonical_endpoint
from gossiper.errors import GossipError
from gossiper_tools.kvstore.config import CLIENTS_PORT, KvStoreConfig, load_config
from gossiper_tools.kvstore.devcluster.children import ChildError
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.limits import LOCAL_NODES_MAX
from peerkit.cli import (
    CommandGroup,
    examples,
    log_options,
    output_option,
    run_command,
    seconds,
    show,
    write_logs,
)
from peerkit.settings import SettingsError

if TYPE_CHECKING:
    from gossiper_tools.kvstore.client import KeyValueClient

_F = TypeVar("_F", bound=Callable[..., Any])

#: Where the context of a command keeps the value of ``--tls``.
_TLS: Final = "kvstore.tls"


def _endpoint(_context: click.Context, _parameter: click.Parameter, text: str) -> str:
    try:
        return canonical_endpoint(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


consistency_option = click.option(
    "--consistency",
    type=click.Choice(["local", "quorum"]),
    default="quorum",
    show_default=True,
    help="local: read only the replica of this node. quorum: read a majority; the newest row wins.",
)


def _remember_tls(context: click.Context, _parameter: click.Parameter, directory: Path | None) -> None:
    context.meta[_TLS] = directory


def node_options(command: _F) -> _F:
    """Which node a command asks, and how long it waits."""
    command = click.option(
        "--timeout",
        "timeout_seconds",
        metavar="SECONDS",
        type=seconds,
        default=10.0,
        show_default=True,
        help="How long to wait for each answer.",
    )(command)
    command = click.option(
        "--tls",
        type=click.Path(path_type=Path, exists=True, file_okay=False),
        metavar="DIR",
        envvar="KVSTORE_TLS",
        show_envvar=True,
        expose_value=False,
        callback=_remember_tls,
        help="Certificate for a cluster with TLS, as `gossiper tls client` makes it.",
    )(command)
    return click.option(
        "--node",
        metavar="HOST:PORT",
        default=f"127.0.0.1:{CLIENTS_PORT}",
        show_default=True,
        envvar="KVSTORE_NODE",
        show_envvar=True,
        callback=_endpoint,
        help="Client address of any node.",
    )(command)


def connect(node: str, timeout_seconds: float) -> KeyValueClient:
    """A client for one command; to be used in a with block."""
    from gossiper_tools.kvstore.client import KeyValueClient

    return KeyValueClient(node, timeout_seconds=timeout_seconds, tls=click.get_current_context().meta[_TLS])


@click.group(
    cls=CommandGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
Examples:
  kvstore cluster                              # a local cluster, until Ctrl-C
  kvstore put city Paris && kvstore get city
  kvstore scan --output json > backup.jsonl
  kvstore load backup.jsonl
  nodetool status                              # what they say of each other

\b
Exit status:
  0    done
  1    failed, or no such key
  2    wrong usage or settings
  5    the node cannot be reached
  130  interrupted
  141  whoever read the output has gone""",
)
@click.version_option(package_name="gossiper")
def kvstore() -> None:
    """A small replicated key-value store."""


def _settings_options(command: _F) -> _F:
    """An option for each setting; those that are given win over the file."""
    for setting in reversed(fields(KvStoreConfig)):
        if setting.metadata["metavar"] or setting.type == "bool":
            command = _settings_option(setting)(command)
    return command


def _settings_option(setting: Field[Any]) -> Callable[[_F], _F]:
    name, text = f"--{setting.name.replace('_', '-')}", setting.metadata["help"]
    if setting.type == "bool":
        return click.option(name, is_flag=True, default=None, help=text)
    if setting.default not in (MISSING, None, ()):
        default = f"{setting.default:.12g}" if isinstance(setting.default, float) else setting.default
        text += f"  [default: {default}]"
    kind = {"int": int, "float": float}.get(str(setting.type), str)
    multiple = setting.default == ()
    return click.option(name, metavar=setting.metadata["metavar"], type=kind, multiple=multiple, help=text)


@kvstore.command(
    epilog="""\b
The TOML file has the same names with underscores:
  cluster_name = "orders"
  data_dir = "/var/lib/kvstore"
  listen_peers = "10.0.0.1:7000"
  seeds = ["10.0.0.1:7000", "10.0.0.2:7000"]
  [gossip]                        # any other setting of gossiper.GossipConfig
  acceptable_pause_seconds = 5

\b
Examples:
  kvstore serve --data-dir ./data --replication-factor 1       # a single node
  kvstore serve --config node.toml --listen-clients 127.0.0.1:9043""",
)
@click.option("--config", "config_path", metavar="FILE.toml", type=click.Path(path_type=Path), help="Settings file.")
@_settings_options
@click.option(
    "--ready-file", type=click.Path(path_type=Path), metavar="FILE", help="Written as JSON once the node serves."
)
@log_options("info")
@click.option("--stop-on-stdin-eof", is_flag=True, help="Stop when stdin ends, and so with the parent process.")
def serve(
    *,
    config_path: Path | None,
    ready_file: Path | None,
    log_level: str,
    log_format: str,
    stop_on_stdin_eof: bool,
    **options: Any,
) -> None:
    """Run one node in the foreground.

    SIGTERM or Ctrl-C stops it cleanly; a second one aborts. Logs go to standard error.
    """
    given = {key: value for key, value in options.items() if value not in (None, ())}
    if "seeds" in given:
        given["seeds"] = [seed.strip() for text in given["seeds"] for seed in text.split(",") if seed.strip()]
    if config_path is None and "data_dir" not in given:
        raise click.UsageError("Missing option --data-dir", click.get_current_context())
    write_logs(log_level, log_format)
    config = load_config(config_path, given)
    from gossiper_tools.kvstore.serve import run_node

    run_node(config, ready_file=ready_file, stop_on_stdin_eof=stop_on_stdin_eof)


@kvstore.command(
    epilog="""\b
Ports of node i, for peers, clients and nodetool:
  without --base-port   6999+i, 9041+i, 7198+i: other commands find node 1
  with --base-port P    P+i-1, P+99+i, P+199+i
  with --base-port 0    free ones

\b
Examples:
  kvstore cluster --nodes 5
  kvstore cluster --secure --data ./cluster
  kvstore cluster --base-port 0""",
)
@click.option("--nodes", type=click.IntRange(1, LOCAL_NODES_MAX), default=3, show_default=True, metavar="N")
@click.option(
    "--data",
    "data_dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Keeps the data of all nodes; without it they are gone at the end.",
)
@click.option("--secure", is_flag=True, help="With TLS: makes certificates in DIR/tls, for the nodes and for you.")
@click.option("--base-port", type=click.IntRange(0, 65_000), metavar="P", help="See below.")
@click.option("--cluster-name", default="kvstore", show_default=True, metavar="NAME")
@click.option(
    "--interval-seconds", type=float, default=1.0, show_default=True, metavar="SECONDS", help="Gossip interval."
)
@log_options("info")
@output_option
def cluster(*, data_dir: Path | None, output: str, **options: Any) -> int:
    """Run a local cluster until Ctrl-C.

    Each node is a process. On a page in the browser you see them, and kill, pause and cut them off.
    """
    from gossiper_tools.kvstore.devcluster.command import run_cluster

    with tempfile.TemporaryDirectory(prefix="kvstore-") if data_dir is None else nullcontext(data_dir) as directory:
        return run_cluster(data_dir=Path(directory), as_json=output == "json", **options)


@kvstore.command(
    epilog=examples(
        "kvstore put city Paris", "kvstore put page - < page.html", "kvstore put city Paris --node 127.0.0.1:9043"
    )
)
@click.argument("key")
@click.argument("value")
@node_options
@output_option
def put(*, key: str, value: str, node: str, timeout_seconds: float, output: str) -> None:
    """Write VALUE under KEY; VALUE "-" reads it from stdin.

    When the command ends, a majority of the replicas has it on disk.
    """
    content = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    with connect(node, timeout_seconds) as client:
        _show_version(key, client.put(os.fsencode(key), content), output)


def _show_version(key: str, version: int, output: str) -> None:
    from gossiper_tools.kvstore.jsonl import encoded

    show(output, {**encoded("key", os.fsencode(key)), "version": version})


@kvstore.command(
    epilog=examples("kvstore get city", "kvstore get city --consistency local --node 127.0.0.1:9044 --output json")
)
@click.argument("key")
@consistency_option
@node_options
@output_option
def get(*, key: str, consistency: str, node: str, timeout_seconds: float, output: str) -> None:
    """Print the value of KEY."""
    from gossiper_tools.kvstore.coordinator import Consistency
    from gossiper_tools.kvstore.jsonl import row_json

    with connect(node, timeout_seconds) as client:
        row = client.get(os.fsencode(key), consistency=Consistency(consistency))
    if row is None:
        raise click.ClickException(f"no such key: {key}")
    if output == "json":
        show(output, row_json(row))
    else:
        sys.stdout.buffer.write(row.value + b"\n")


@kvstore.command(epilog=examples("kvstore delete city"))
@click.argument("key")
@node_options
@output_option
def delete(*, key: str, node: str, timeout_seconds: float, output: str) -> None:
    """Delete KEY. It need not exist."""
    with connect(node, timeout_seconds) as client:
        _show_version(key, client.delete(os.fsencode(key)), output)


@kvstore.command(
    epilog=examples(
        "kvstore scan --limit 10",
        "kvstore scan --output json > backup.jsonl",
        "kvstore scan --tombstones --consistency local",
    )
)
@click.option("--limit", type=click.IntRange(min=0), default=0, metavar="ROWS", help="0: all.  [default: 0]")
@click.option("--tombstones", is_flag=True, help="Show deleted rows, too.")
@consistency_option
@node_options
@output_option
def scan(*, limit: int, tombstones: bool, consistency: str, node: str, timeout_seconds: float, output: str) -> None:
    """Print rows as key, tab, value, in the order of their tokens."""
    from gossiper_tools.kvstore.coordinator import Consistency
    from gossiper_tools.kvstore.jsonl import one_line, row_json

    with connect(node, timeout_seconds) as client:
        for row in client.scan(
            rows_max=limit,
            consistency=Consistency(consistency),
            include_tombstones=tombstones,
        ):
            value = "(deleted)" if row.deleted else one_line(row.value)
            show(output, row_json(row), f"{one_line(row.key)}\t{value}")


@kvstore.command(epilog=examples("kvstore load backup.jsonl", "zcat backup.jsonl.gz | kvstore load -"))
@click.argument("file", type=click.Path(path_type=Path, allow_dash=True))
@node_options
@output_option
def load(*, file: Path, node: str, timeout_seconds: float, output: str) -> None:
    """Write all rows of FILE; "-" is stdin.

    These are JSON lines, as `kvstore scan --output json` prints them.

    A faulty line ends the command; the rows before it are kept.
    """
    from gossiper_tools.kvstore.jsonl import load_file

    with connect(node, timeout_seconds) as client:
        rows = load_file(client, file)
    show(output, {"rows": rows}, f"{rows:,} rows")


@kvstore.command(epilog=examples("kvstore demo", "kvstore demo --rows 5000 --interval-seconds 0.1      # quickly"))
@click.option(
    "--interval-seconds",
    type=click.FloatRange(min=0.05, max=2.0),
    default=0.25,
    show_default=True,
    metavar="SECONDS",
    help="Gossip interval.",
)
@click.option(
    "--rows",
    type=click.IntRange(min=1000),
    default=30_000,
    show_default=True,
    metavar="N",
    help="Load the first N characters of Unicode.",
)
def demo(*, interval_seconds: float, rows: int) -> None:
    """Show everything on three nodes, and prove that it worked.

    Loads the Unicode database, kills a node, writes on, starts the node again, repairs it, and compares every row of
    all replicas. Uses free ports on loopback and a temporary directory.
    """
    from gossiper_tools.kvstore.devcluster.demo import run_demo

    run_demo(interval_seconds=interval_seconds, rows=rows)


def main(args: Sequence[str] | None = None) -> int:
    """Run kvstore with ``args`` (default: those of the process) and return its exit status."""
    return run_command(kvstore, "kvstore", args, errors=(KvStoreError, GossipError, SettingsError, ChildError))
