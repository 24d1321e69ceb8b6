"""Talk to the application on the nodes: ``event`` tells, ``query`` asks."""

from __future__ import annotations

import os

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import named, table
from peerkit.cli import seconds
from peerkit.logs import printable


def _text(payload: bytes) -> str:
    """As text; bytes that are not UTF-8 as escapes."""
    return payload.decode(errors="backslashreplace")


def _utf8(text: str) -> str:
    """Bytes on the command line that are not UTF-8 arrive as surrogates, which no message can carry."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise click.BadParameter(f"{text!r} is not UTF-8") from None
    return text


def _condition(text: str) -> tuple[str, str]:
    key, equals, value = _utf8(text).partition("=")
    if not (key and equals):
        raise click.BadParameter(f"{text!r} is not KEY=VALUE")
    return key, value


@node_command("nodetool event reload-config", "nodetool event deploy v42")
@click.argument("name", type=_utf8)
@click.argument("payload", default="")
def event(options: Options, *, name: str, payload: str) -> None:
    """Send an event to the application on every live node.

    It is a name, and up to 1,024 bytes more. The application receives it as a UserEvent. Nodes that
    are down do not get it later.
    """
    with connect(options) as node:
        answer = node.order("Broadcast", name=name, payload=os.fsencode(payload))
    options.show({"endpoint": answer.endpoint, "name": name, "payload": _text(os.fsencode(payload))})


@node_command(
    "nodetool query version",
    "nodetool query 'disk free' /data --where role=worker",
    "nodetool query version --output json | jq '.answers[].payload'",
)
@click.argument("name", type=_utf8)
@click.argument("payload", default="")
@click.option(
    "--endpoint", "endpoints", multiple=True, metavar="HOST:PORT", help="Ask only this node; may be given again."
)
@click.option(
    "--where",
    type=_condition,
    metavar="KEY=VALUE",
    help="Ask only nodes that publish this application state.",
)
@click.option(
    "--wait-seconds",
    type=seconds,
    default=5.0,
    metavar="SECONDS",
    help="How long to wait for answers.  [default: 5]",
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
    """Ask the application on the nodes, and show the answers. The exit status is 4 if some do not answer.

    The application receives a Query.
    """
    key, value = where or ("", "")
    with connect(options) as node:
        answer = node.order(
            "AskAll",
            wait_seconds,
            name=name,
            payload=os.fsencode(payload),
            timeout_seconds=wait_seconds,
            endpoints=endpoints,
            key=key,
            value=value,
        )
    answers = [(reply.endpoint, _text(reply.payload)) for reply in answer.answers]
    content = [{"endpoint": endpoint, "payload": text} for endpoint, text in answers]
    lines = table([(printable(endpoint), printable(text)) for endpoint, text in answers])
    options.show({"name": name, "answers": content, "silent": list(answer.silent)}, "\n".join(lines))
    if where and not answers and not answer.silent:
        click.echo(f"nodetool: nobody was asked: no live node publishes {'='.join(where)}", err=True)
    if answer.silent:
        message = (
            f"no answer within {wait_seconds:g} s from {named(answer.silent)}; can the application answer {name!r}?"
        )
        raise NodetoolError(message, ExitStatus.PARTLY_DONE)
