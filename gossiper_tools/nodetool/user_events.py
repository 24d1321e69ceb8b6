"""The ``event`` command, which sends a user event to the application on each node."""

import os

import click

from gossiper_tools.nodetool.options import Options, connect, node_command


def _validate_utf8(text: str) -> str:
    """Check that an argument is valid UTF-8. Python turns invalid bytes into surrogates, which protobuf rejects."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise click.BadParameter(f"{text!r} is not valid UTF-8") from None
    return text


@node_command("nodetool event reload-config", "nodetool event deploy v42")
@click.argument("name", type=_validate_utf8)
@click.argument("payload", default="")
def event(options: Options, *, name: str, payload: str) -> None:
    """Send an event to the application on every live node.

    An event has a NAME and an optional PAYLOAD of up to 1,024 bytes. The application receives it as a UserEvent. It is
    not redelivered to nodes that are down.
    """
    data = os.fsencode(payload)
    with connect(options) as node:
        response = node.execute("Broadcast", name=name, payload=data)
    options.show({"endpoint": response.endpoint, "name": name, "payload": data.decode(errors="backslashreplace")})
