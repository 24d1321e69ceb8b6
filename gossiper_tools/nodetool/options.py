"""The options that all commands share, and the helpers that connect to a node and print a command's result."""

import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal

import click
lazy from rich.live import Live
lazy from rich.text import Text

from gossiper_tools.nodetool.cassandra import NodetoolCommand
from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError, UnreachableError
from peerkit.cli import credential_options, format_examples, get_credential_options, print_result, seconds
from peerkit.logs import format_rfc3339
lazy from gossiper_tools.nodetool.connection import NodeClient
lazy from gossiper_tools.nodetool.discovery import find_member_port
lazy from peerkit.tls.errors import TlsError
lazy from peerkit.tls.settings import SecuritySettings

#: The default gossip port of ``kvstore``.
PORT_DEFAULT: Final = 7000
TIMEOUT_SECONDS_DEFAULT: Final = 10.0
#: The refresh interval of ``--watch``.
WATCH_INTERVAL_SECONDS: Final = 1.0
#: The longest host name DNS allows (RFC 1035).
HOST_LENGTH_MAX: Final = 253
_HOST_PATTERN: Final = re.compile(r"[A-Za-z0-9_.-]+|([0-9A-Fa-f]*:){2}[0-9A-Fa-f:.]*(%[A-Za-z0-9_.-]+)?")

_COMMON_OPTIONS_HELP: Final = """

\b
For --cluster, -h, -p, credentials, --timeout, --output see 'nodetool --help'."""


@dataclass(slots=True)
class Options:
    """The common options, which select the node to connect to and the output format."""

    address: tuple[str, int | None] = ("", None)
    """The host of ``-h``, or an empty string for this machine, and the port if ``-h`` includes one."""
    port: int | None = None
    cluster: str | None = None
    timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    output: Literal["text", "json"] = "text"

    @property
    def json(self) -> bool:
        """Whether the result is printed as a JSON object."""
        return self.output == "json"

    def show(self, content: Mapping[str, Any], text: str = "") -> None:
        """Print the result of a command: ``content`` with a timestamp in JSON mode, or ``text`` otherwise."""
        print_result(self.output, {"time": format_rfc3339(time.time()), **content}, text)

    def watch(self, poll: Callable[[], tuple[Mapping[str, Any], str]]) -> None:
        """Call ``poll`` until Ctrl-C and show its result: redrawn in place on a terminal, otherwise on each change."""
        content, text = poll()
        last_text = ""
        should_redraw = sys.stdout.isatty() and not self.json
        with suppress(KeyboardInterrupt), Live(auto_refresh=False) if should_redraw else nullcontext() as live:
            while True:
                if live is not None:
                    live.update(Text.from_ansi(text), refresh=True)
                elif text != last_text:
                    self.show(content, f"{datetime.now().astimezone():%Y-%m-%d %H:%M:%S}\n{text}")
                    sys.stdout.flush()
                last_text = text
                time.sleep(WATCH_INTERVAL_SECONDS)
                try:
                    content, text = poll()
                except UnreachableError as error:  # Keep polling, because the node may be restarting.
                    content, text = {"error": error.message}, error.message


pass_options = click.make_pass_decorator(Options, ensure=True)


@contextmanager
def connect(options: Options, *, keyspace: str | None = None, must_be_unique: bool = False) -> Iterator[NodeClient]:
    """Connect to the node specified by ``options``.

    Args:
        options: The common options.
        keyspace: The keyspace that a member found by ``--cluster`` should be able to repair, or "" for any.
        must_be_unique: Whether the command changes the node itself, so that ``--cluster`` must not choose one.

    Yields:
        The client.

    Raises:
        NodetoolError: The credentials are invalid, or ``--cluster`` does not lead to a suitable member.
        click.UsageError: ``-h`` and ``-p`` have different ports.
        UnreachableError: A call in the block could not reach the node.
    """
    security = SecuritySettings(**get_credential_options())
    cluster, (host, port), seconds = options.cluster, options.address, options.timeout_seconds
    port = port or options.port
    if options.port not in {None, port}:  # A guess could drain the wrong node.
        raise click.UsageError(f"-h has port {port}, but -p is {options.port}; omit one of them")
    try:
        if cluster is not None and not host and port is None:
            port = find_member_port(cluster, seconds, security, keyspace=keyspace, must_be_unique=must_be_unique)
        node = NodeClient(host, port or PORT_DEFAULT, seconds, security, cluster)
    except TlsError as error:
        raise NodetoolError(str(error), ExitStatus.USAGE) from None
    with node:
        if cluster is not None:
            node.query("GetClusterView")  # This rejects a member of another cluster before the command acts on it.
        try:
            yield node
        except UnreachableError as error:
            if host or port or not error.is_unsent:
                raise
            hint = "specify the port with -p, or use --cluster NAME for a member that has only a cluster name"
            raise UnreachableError(f"{error.message} ({hint})") from None


def parse_address(text: str) -> tuple[str, int | None]:
    """Return the host, without brackets, and the port of ``HOST[:PORT]``. An IPv6 address needs brackets for a port.

    Raises:
        click.BadParameter: The host or the port is invalid.
    """
    host, port = text.rsplit(":", 1) if text.count(":") == 1 or "]:" in text else (text, None)
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if len(host) > HOST_LENGTH_MAX or not _HOST_PATTERN.fullmatch(host):
        raise click.BadParameter(f"{text!r} is not an address; expected HOST:PORT, [IPV6]:PORT or HOST with -p PORT")
    return host, None if port is None else _parse_port(port)


def _parse_port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= 65535):
        raise click.BadParameter(f"{text!r} is not a valid port; expected a number from 1 to 65535")
    return int(text)


def _store_option(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    if value is not None and param.name is not None:
        setattr(ctx.ensure_object(Options), param.name, value)
    return value


def implied_flag[F: Callable[..., Any]](*names: str) -> Callable[[F], F]:
    """Return a decorator that accepts a flag of Cassandra's nodetool whose effect always applies here."""
    return click.option(*names, is_flag=True, expose_value=False, hidden=True)


def node_options[F: Callable[..., Any]](command: F, *, hidden: bool = False) -> F:
    """Add the common options to a command. Options given after the command name take precedence."""
    common_kwargs: dict[str, Any] = {"callback": _store_option, "expose_value": False, "hidden": hidden}
    for option in (
        click.option(
            "--output",
            type=click.Choice(["text", "json"]),
            help="Output format.  [default: text]",
            **common_kwargs,
        ),
        click.option(
            "--timeout",
            "timeout_seconds",
            type=seconds,
            help=f"How long to wait for a response.  [default: {TIMEOUT_SECONDS_DEFAULT:g}]",
            **common_kwargs,
        ),
        partial(credential_options, hidden=hidden),
        click.option(
            "-p",
            "--port",
            type=_parse_port,
            metavar="PORT",
            help=f"Gossip or repair port.  [default: {PORT_DEFAULT}]",
            **common_kwargs,
        ),
        click.option(
            "-h",
            "--host",
            "address",
            type=parse_address,
            metavar="HOST[:PORT]",
            help="Address of the node.  [default: this machine]",
            **common_kwargs,
        ),
        click.option(
            "--cluster", "--cluster-name", metavar="NAME", help="Find a local member of this cluster.", **common_kwargs
        ),
    ):
        command = option(command)
    return implied_flag("-pp", "--print-port")(command)


def node_command(*examples: str, group: click.Group | None = None) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator that turns a function into a command, with ``examples`` at the end of its help.

    The function receives the :class:`Options` as its first argument. The help summarizes the common options in one
    line, so that it fits on a screen.
    """

    def decorate(function: Callable[..., Any]) -> click.Command:
        command_decorator = click.command if group is None else group.command
        return command_decorator(cls=NodetoolCommand, epilog=format_examples(*examples) + _COMMON_OPTIONS_HELP)(
            node_options(pass_options(function), hidden=True)
        )

    return decorate
