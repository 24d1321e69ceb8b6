"""The ``gossiper tls`` commands, which create a cluster's certificate authority (CA) and issue certificates."""

from pathlib import Path
from typing import Any, Final

import click

from peerkit.cli import CommandGroup, format_examples, output_option, print_result
lazy from peerkit.tls.ca import CA_KEY_FILE, create_ca, issue_certificate

#: The longest validity of a certificate, which is that of the CA.
_DAYS_MAX: Final = 3650

_authority_option = click.option(
    "--authority",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("tls"),
    show_default=True,
    metavar="DIR",
    help="Directory of the certificate authority (CA).",
)
_out_option = click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Output directory for ca.crt, tls.crt and tls.key.  [default: a subdirectory of the CA directory]",
)
_days_option = click.option("--days", type=float, default=365, show_default=True, help="Validity period in days.")


@click.group(
    cls=CommandGroup,
    epilog="""\b
Examples:
  gossiper tls init shop       # once; keep ./tls/ca.key safe
  gossiper tls node 10.0.0.1   # copy ./tls/10.0.0.1 to that machine
  gossiper tls client website
  gossiper tls client alice --operator

Run the same command again to renew a certificate. A running node loads the new
files without a restart.""",
)
def tls() -> None:
    """Issue certificates for nodes, clients and operators."""


@tls.command(epilog=format_examples("gossiper tls init shop"))
@click.argument("cluster_name")
@click.option(
    "--renew", is_flag=True, help="Create a new CA. ca.crt contains both CAs until you delete the old one from it."
)
@_authority_option
@output_option
def init(*, cluster_name: str, renew: bool, authority: Path, output: str) -> None:
    """Create the certificate authority (CA) of a cluster."""
    create_ca(authority, cluster_name, renew=renew)
    key_path = str(authority / CA_KEY_FILE)
    text = f"{key_path} grants access to cluster {cluster_name!r}. Keep it safe; nodes do not need it."
    print_result(output, {"cluster_name": cluster_name, "authority_key": key_path}, text)


@tls.command(
    epilog=format_examples(
        "gossiper tls node 10.0.0.1",
        "gossiper tls node db-1.shop.internal 10.0.0.1",
        "gossiper tls node '*.shop.internal'  # shared by many nodes",
        "gossiper tls node 10.0.0.1 --name db-1",
    )
)
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--name", default="", metavar="NAME", help="Name in the URI.  [default: the current name, or a new one]")
@_authority_option
@_out_option
@_days_option
@output_option
def node(*, hosts: tuple[str, ...], name: str, authority: Path, out: Path | None, **options: Any) -> None:
    """Issue a certificate for the nodes that are reachable at HOST."""
    _issue(authority, out or authority / hosts[0].replace("*", "wildcard"), "node", name=name, hosts=hosts, **options)


@tls.command(epilog=format_examples("gossiper tls client website", "gossiper tls client alice --operator"))
@click.argument("name")
@click.option("--operator", is_flag=True, help="Also allow the holder to administer nodes over the network.")
@_authority_option
@_out_option
@_days_option
@output_option
def client(*, name: str, operator: bool, authority: Path, out: Path | None, **options: Any) -> None:
    """Issue a certificate for a client application or an operator."""
    _issue(authority, out or authority / name, "operator" if operator else "client", name=name, **options)


def _issue(
    authority: Path, target: Path, role: str, *, name: str, days: float, output: str, hosts: tuple[str, ...] = ()
) -> None:
    if not 0 < days <= _DAYS_MAX:
        raise click.BadParameter(f"expected more than 0 and at most {_DAYS_MAX}, got {days:g}", param_hint="--days")
    identity = issue_certificate(authority, target, role, name=name, hosts=hosts, days=days)
    content = {"directory": str(target), "identity": str(identity), "days": days}
    print_result(output, content, f"{target}: {identity}, valid for {days:g} days")
