"""The options that every command takes, before or after its name, and how a command shows its answer."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

import click

from gossiper_tools.nodetool.errors import UnreachableError
from gossiper_tools.nodetool.render import AddressBook, resolved_name
from peerkit.cli import examples, seconds, show
from peerkit.logs import rfc3339

if TYPE_CHECKING:
    from gossiper_tools.nodetool.connection import Node

#: The environment variable with a directory of certificates, as for ``kvstore``.
TLS: Final = "KVSTORE_TLS"
#: Cassandra's port for administration (JMX there).
PORT_DEFAULT: Final = 7199
TIMEOUT_SECONDS_DEFAULT: Final = 10.0
#: Between two looks of ``--watch``.
FOLLOW_SECONDS: Final = 1.0
#: The longest host name DNS allows (RFC 1035).
HOST_LENGTH_MAX: Final = 253
_HOST: Final = re.compile(r"[A-Za-z0-9_.-]+|[0-9A-Fa-f:.]+(%[A-Za-z0-9_.-]+)?")

_COMMON_OPTIONS: Final = """

\b
For -h, -p, --tls, --timeout, -pp and --output see 'nodetool --help'."""

_F = TypeVar("_F", bound=Callable[..., Any])


@dataclass(slots=True)
class Options:
    """Which node is asked, and how its answer is shown."""

    host: str = ""
    """Empty: this machine."""
    port: int = PORT_DEFAULT
    timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    print_port: bool = False
    output: Literal["text", "json"] = "text"
    tls: Path | None = field(default_factory=lambda: Path(os.environ[TLS]) if os.environ.get(TLS) else None)
    resolve_ip: bool = False

    def book(self, endpoints: Iterable[str]) -> AddressBook:
        """How the endpoints of one output are written."""
        resolve = resolved_name if self.resolve_ip else None
        return AddressBook(endpoints, print_port=self.print_port, resolve=resolve)

    @property
    def json(self) -> bool:
        """True if standard output carries one JSON object."""
        return self.output == "json"

    def show(self, content: Mapping[str, Any], text: str = "") -> None:
        """Print ``content`` as JSON with the time, or ``text`` if there is any."""
        show(self.output, {"time": rfc3339(time.time()), **content}, text)

    def follow(self, look: Callable[[], tuple[Mapping[str, Any], str]]) -> None:
        """Show what ``look`` returns, until Ctrl-C: in place, or in a pipe each time the text has changed."""
        from rich.live import Live  # noqa: PLC0415 - slow to import
        from rich.text import Text  # noqa: PLC0415 - as above

        content, text = look()
        shown = ""
        in_place = sys.stdout.isatty() and not self.json
        with suppress(KeyboardInterrupt), Live(auto_refresh=False) if in_place else nullcontext() as live:
            while True:
                if live is not None:
                    live.update(Text.from_ansi(text, no_wrap=True), refresh=True)
                elif text != shown:
                    self.show(content, f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S}\n{text}")
                    sys.stdout.flush()
                shown = text
                time.sleep(FOLLOW_SECONDS)
                try:
                    content, text = look()
                except UnreachableError as error:  # it may be back soon
                    content, text = {"error": error.message}, error.message


pass_options = click.make_pass_decorator(Options, ensure=True)


def connect(options: Options) -> Node:
    """A connection to the node that the options name; to be used in a with block."""
    from gossiper_tools.nodetool.connection import Node  # noqa: PLC0415 - gRPC takes longer to import than `--help` may take

    return Node(options.host, options.port, options.timeout_seconds, options.tls)


def _host(text: str) -> str:
    host = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if len(host) > HOST_LENGTH_MAX or not _HOST.fullmatch(host):
        raise click.BadParameter(f"{text!r} is not a host name or an IP address; the port goes into -p")
    return host


def _port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= 65535):
        raise click.BadParameter(f"{text!r} is not a port, a number from 1 to 65535")
    return int(text)


def _remember(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    if value is not None and param.name is not None:
        setattr(ctx.ensure_object(Options), param.name, value)
    return value


resolve_option: Final = click.option(
    "-r",
    "--resolve-ip",
    is_flag=True,
    default=None,
    callback=_remember,
    expose_value=False,
    help="Show names instead of addresses.",
)


def node_options(command: _F, *, hidden: bool = False) -> _F:
    """Add the common options. An option after the name of the command wins over the same one before it."""
    common: dict[str, Any] = {"callback": _remember, "expose_value": False, "hidden": hidden}
    for option in (
        click.option(
            "--output",
            type=click.Choice(["text", "json"]),
            metavar="[text|json]",
            help="Form of the output.  [default: text]",
            **common,
        ),
        click.option(
            "-pp",
            "--print-port",
            is_flag=True,
            default=None,
            help="Show addresses with their port (always done when two endpoints share a host).",
            **common,
        ),
        click.option(
            "--timeout",
            "timeout_seconds",
            type=seconds,
            metavar="SECONDS",
            help=f"How long to wait for an answer.  [default: {TIMEOUT_SECONDS_DEFAULT:g}]",
            **common,
        ),
        click.option(
            "--tls",
            type=click.Path(path_type=Path, exists=True, file_okay=False),
            metavar="DIR",
            help="Certificate of an operator: for a node on another machine, and to remove nodes where TLS is on.  "
            f"[env var: {TLS}]",
            **common,
        ),
        click.option(
            "-p", "--port", type=_port, metavar="PORT", help=f"Its port.  [default: {PORT_DEFAULT}]", **common
        ),
        click.option(
            "-h",
            "--host",
            type=_host,
            metavar="HOST",
            help="Host of the node's administration listener.  [default: this machine]",
            **common,
        ),
    ):
        command = option(command)
    return command


def node_command(
    *lines: str, group: click.Group | None = None, name: str | None = None
) -> Callable[[Callable[..., Any]], click.Command]:
    """Make a command that asks a node, with ``lines`` as examples. It gets the ``Options``.

    Its help names the common options in one line, so that a page of help fits a terminal.
    """

    def decorate(function: Callable[..., Any]) -> click.Command:
        make = click.command if group is None else group.command
        return make(name, epilog=examples(*lines) + _COMMON_OPTIONS)(node_options(pass_options(function), hidden=True))

    return decorate
