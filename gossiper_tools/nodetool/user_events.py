"""The ``event`` and ``query`` commands, which send messages to the application on each node."""

from __future__ import annotations

import os

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import format_endpoints, format_table
from peerkit.cli import seconds
from peerkit.logs import escape_unprintable


def _decode_payload(payload: bytes) -> str:
    """Decode a payload as UTF-8, escaping any invalid bytes."""
    return payload.decode(errors="backslashreplace")


def _validate_utf8(text: str) -> str:
    """Check that an argument is valid UTF-8. Python turns invalid bytes into surrogates, which protobuf rejects."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise click.BadParameter(f"{text!r} is not valid UTF-8") from None
    return text


def _parse_condition(text: str) -> tuple[str, str]:
    key, separator, value = _validate_utf8(text).partition("=")
    if not (key and separator):
        raise click.BadParameter(f"{text!r} is not of the form KEY=VALUE")
    return key, value


@node_command("nodetool event reload-config", "nodetool event deploy v42")
@click.argument("name", type=_validate_utf8)
@click.argument("payload", default="")
def event(options: Options, *, name: str, payload: str) -> None:
    """Send an event to the application on every live node.

    An event has a NAME and an optional PAYLOAD of up to 1,024 bytes. The application receives it as a UserEvent. It is
    not redelivered to nodes that are down.
    """
    with connect(options) as node:
        response = node.execute("Broadcast", name=name, payload=os.fsencode(payload))
    options.show({"endpoint": response.endpoint, "name": name, "payload": _decode_payload(os.fsencode(payload))})


@node_command(
    "nodetool query version",
    "nodetool query 'disk free' /data --where role=worker",
    "nodetool query version --output json | jq '.answers[].payload'",
)
@click.argument("name", type=_validate_utf8)
@click.argument("payload", default="")
@click.option(
    "--endpoint", "endpoints", multiple=True, metavar="HOST:PORT", help="Query only this node. Can be repeated."
)
@click.option(
    "--where",
    type=_parse_condition,
    metavar="KEY=VALUE",
    help="Query only the nodes that publish this application state.",
)
@click.option(
    "--wait-seconds",
    type=seconds,
    default=5.0,
    metavar="SECONDS",
    help="How long to wait for replies.  [default: 5]",
)
def query(
    options: Options,
    *,
    name: str,
    payload: str,
    endpoints: tuple[str, ...],
    where: tuple[str, str] | None,
    wait_seconds: float,
) -> None:
    """Query the application on each node and show the replies.

    The application receives a Query. The exit status is 4 if some nodes do not reply.
    """  # noqa: DOC501 - This docstring is the --help text.
    key, value = where or ("", "")
    with connect(options) as node:
        response = node.execute(
            "AskAll",
            wait_seconds,
            name=name,
            payload=os.fsencode(payload),
            timeout_seconds=wait_seconds,
            endpoints=endpoints,
            key=key,
            value=value,
        )
    answers = [(reply.endpoint, _decode_payload(reply.payload)) for reply in response.answers]
    content = [{"endpoint": endpoint, "payload": text} for endpoint, text in answers]
    lines = format_table([(escape_unprintable(endpoint), escape_unprintable(text)) for endpoint, text in answers])
    options.show(
        {"name": name, "answers": content, "unresponsive_peers": list(response.unresponsive_peers)}, "\n".join(lines)
    )
    if where and not answers and not response.unresponsive_peers:
        click.echo(f"nodetool: no nodes were queried: no live node publishes {'='.join(where)}", err=True)
    if response.unresponsive_peers:
        endpoints_text = format_endpoints(response.unresponsive_peers)
        message = f"no reply from {endpoints_text} within {wait_seconds:g} s; does the application handle {name!r}?"
        raise NodetoolError(message, ExitStatus.PARTIAL_SUCCESS)
