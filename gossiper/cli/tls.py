"""``gossiper tls``: the authority of a cluster, and certificates for its nodes, clients and operators."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from gossiper.errors import LocalStateError
from peerkit.cli import CommandGroup, examples, output_option, show

_authority = click.option(
    "--authority",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("tls"),
    show_default=True,
    metavar="DIR",
    help="Directory of the authority.",
)
_out = click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Where the three files go.  [default: a directory in that of the authority]",
)
_days = click.option(
    "--days", type=click.FloatRange(min=0), default=365, show_default=True, help="How long it is good."
)


@click.group(
    cls=CommandGroup,
    epilog="""\b
Examples:
  gossiper tls init shop       # once; keep ./tls/ca.key safe
  gossiper tls node 10.0.0.1   # copy ./tls/10.0.0.1 to that machine
  gossiper tls client website
  gossiper tls client alice --operator

The same command again renews a certificate. A running node takes new files
without a restart.""",
)
def tls() -> None:
    """Make certificates for nodes, clients and operators."""


@tls.command(epilog=examples("gossiper tls init shop"))
@click.argument("cluster_name")
@click.option("--renew", is_flag=True, help="Make a new one; ca.crt then has both, until you delete the old one there.")
@_authority
@output_option
def init(*, cluster_name: str, renew: bool, authority: Path, output: str) -> None:
    """Make the authority of a cluster."""
    with _errors():
        from peerkit.tls.ca import AUTHORITY_KEY, make_authority  # noqa: PLC0415 - needs an extra

        make_authority(authority, cluster_name, renew=renew)
    key = str(authority / AUTHORITY_KEY)
    text = f"{key} lets anybody into cluster {cluster_name!r}: keep it safe, nodes do not need it"
    show(output, {"cluster_name": cluster_name, "authority_key": key}, text)


@tls.command(epilog=examples("gossiper tls node 10.0.0.1", "gossiper tls node db-1.shop.internal 10.0.0.1"))
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--host-id", default="", metavar="UUID", help="Of a node that exists; see nodetool info.")
@_authority
@_out
@_days
@output_option
def node(*, hosts: tuple[str, ...], host_id: str, authority: Path, out: Path | None, **options: Any) -> None:
    """Make the certificate of the node that others reach at HOST."""
    _issue(authority, out or authority / hosts[0], "node", name=host_id, hosts=hosts, **options)


@tls.command(epilog=examples("gossiper tls client website", "gossiper tls client alice --operator"))
@click.argument("name")
@click.option("--operator", is_flag=True, help="May also administer nodes over the network.")
@_authority
@_out
@_days
@output_option
def client(*, name: str, operator: bool, authority: Path, out: Path | None, **options: Any) -> None:
    """Make the certificate of an application or a person."""
    _issue(authority, out or authority / name, "operator" if operator else "client", name=name, **options)


@contextmanager
def _errors() -> Iterator[None]:
    """Also of what may not be installed."""
    from peerkit.tls.credentials import TlsError  # noqa: PLC0415 - gRPC takes longer to import than --help may take

    try:
        yield
    except (TlsError, ModuleNotFoundError) as error:
        raise LocalStateError(str(error)) from None


def _issue(
    authority: Path, target: Path, role: str, *, name: str, days: float, output: str, hosts: tuple[str, ...] = ()
) -> None:
    with _errors():
        from peerkit.tls.ca import issue  # noqa: PLC0415 - needs an extra

        identity = issue(authority, target, role, name=name, hosts=hosts, days=days)
    content = {"directory": str(target), "identity": str(identity), "days": days}
    show(output, content, f"{target}: {identity}, good for {days:g} days")
