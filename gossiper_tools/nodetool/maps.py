"""The commands that list, read and write the entries of shared maps."""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, Any

import click

from gossiper_tools.nodetool.options import Options, connect, node_command
from peerkit.values import decode_value, encode_value

if TYPE_CHECKING:
    from gossiper_tools.nodetool.connection import NodeClient


def _call_map(node: NodeClient, name: str, operation: str, *values: object) -> Any:
    arguments = [encode_value(value) for value in values]
    return decode_value(node.execute("CallMap", map=name, operation=operation, arguments=arguments).result)


def _parse_value(text: str, *, is_base64: bool) -> object:
    try:
        value = base64.b64decode(text, validate=True) if is_base64 else json.loads(text)
        encode_value(value)
    except (ValueError, RecursionError) as error:
        expected = "base64" if is_base64 else "JSON, in which a string needs quotes, as in '\"blue\"'"
        raise click.BadParameter(f"expected {expected} ({error})", param_hint="VALUE") from None
    return value


@node_command("nodetool maps", "nodetool maps flags")
@click.argument("name", required=False)
def maps(options: Options, *, name: str | None) -> None:
    """List the shared maps, or the keys of one.

    The node need not have the map NAME itself. It asks a live member that has.
    """
    with connect(options) as node:
        if name is None:
            names = list(node.query("ListMaps").names)
            options.show({"maps": names}, "\n".join(names) or "No live member has a shared map")
            return
        keys: list[str] = []
        while page := _call_map(node, name, "list", keys[-1] if keys else None):
            keys += page
    options.show({"map": name, "keys": keys}, "\n".join(key if key.isprintable() else ascii(key) for key in keys))


@node_command("nodetool getentry flags 'dark mode'", "nodetool getentry flags limits --output json | jq .value")
@click.argument("name")
@click.argument("key")
def getentry(options: Options, *, name: str, key: str) -> None:
    """Print one value of a shared map.

    The value of KEY in the map NAME is printed as JSON, or if it is bytes, as "base64:" and their encoding.
    """
    with connect(options) as node:
        value = _call_map(node, name, "get", key)
    if isinstance(value, bytes):
        text = base64.b64encode(value).decode()
        options.show({"map": name, "key": key, "base64": text}, f"base64:{text}")
    else:
        options.show({"map": name, "key": key, "value": value}, json.dumps(value))


@node_command("nodetool setentry flags 'dark mode' true", "nodetool setentry flags color '\"blue\"'")
@click.argument("name")
@click.argument("key")
@click.argument("value")
@click.option("--base64", "is_base64", is_flag=True, help="VALUE is the base64 encoding of bytes.")
def setentry(options: Options, *, name: str, key: str, value: str, is_base64: bool) -> None:
    """Set one entry of a shared map.

    VALUE is JSON. A live member that has the map NAME writes it, and saves it first if it has a directory.
    Put -- before a KEY or VALUE that starts with a dash, such as a negative number.
    """
    parsed_value = _parse_value(value, is_base64=is_base64)
    with connect(options) as node:
        _call_map(node, name, "set", key, parsed_value)
    options.show({"map": name, "key": key})


@node_command("nodetool deleteentry flags 'dark mode'")
@click.argument("name")
@click.argument("key")
def deleteentry(options: Options, *, name: str, key: str) -> None:
    """Delete one entry of a shared map.

    It is not an error if the map NAME does not have KEY.
    """
    with connect(options) as node:
        _call_map(node, name, "delete", key)
    options.show({"map": name, "key": key})
