"""The commands that list, read and write the entries of shared maps."""

import base64
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.members import Member, list_members
from gossiper_tools.nodetool.options import Options, connect, node_command
from peerkit.values import decode_value, encode_value
lazy from gossiper_tools.nodetool.connection import NodeClient

#: The prefix of the gossip keys that name the maps of a member. See ``MapAdminService``.
_MAP_KEY_PREFIX: Final = "OPEN_MAP_"


def _list_open_maps(member: Member) -> list[str]:
    if not member.alive:
        return []
    return [value.partition(",")[0] for key, value in member.values.items() if key.startswith(_MAP_KEY_PREFIX)]


@contextmanager
def _connect_to_map(options: Options, name: str) -> Iterator[NodeClient]:
    """Connect to a member that serves the map ``name``. A read chooses it, so that no write is ever repeated."""
    with connect(options) as first, ExitStack() as stack:
        view = first.query("GetClusterView")
        holders = [member for member in list_members(view) if name in _list_open_maps(member)]
        # Through a forwarded port, only the first member is reachable.
        holders.sort(key=lambda member: (member.endpoint != view.local_endpoint, not member.serving))
        failure = NodetoolError(f"no live member has the map {name!r}; see nodetool maps", ExitStatus.USAGE)
        for member in holders:
            node = first
            try:
                if member.endpoint != view.local_endpoint:
                    node = stack.enter_context(first.connect_to_peer(member.endpoint, view.cluster_name))
                    node.query("GetClusterView")  # From here, the address may lead to another cluster.
                node.call_map("ListKeys", map=name)
            except NodetoolError as error:
                failure = error
                continue
            yield node
            return
        raise failure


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

    The node need not have the map NAME itself. If it does not, nodetool connects to a live member that does.
    """
    if name is None:
        with connect(options) as node:
            members = list_members(node.query("GetClusterView"))
        names = sorted({found for member in members for found in _list_open_maps(member)})
        options.show({"maps": names}, "\n".join(names) or "No live member has a shared map")
        return
    keys: list[str] = []
    after_key = b""
    with _connect_to_map(options, name) as node:
        while page := node.call_map("ListKeys", map=name, after_key=after_key).keys:
            keys += map(decode_value, page)
            after_key = page[-1]
    options.show({"map": name, "keys": keys}, "\n".join(key if key.isprintable() else ascii(key) for key in keys))


@node_command("nodetool getentry flags 'dark mode'", "nodetool getentry flags limits --output json | jq .value")
@click.argument("name")
@click.argument("key")
def getentry(options: Options, *, name: str, key: str) -> None:
    """Print one value of a shared map.

    The value of KEY in the map NAME is printed as JSON, or if it is bytes, as "base64:" and their encoding.
    """
    with _connect_to_map(options, name) as node:
        value = decode_value(node.call_map("GetEntry", map=name, key=encode_value(key)).value)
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
    with _connect_to_map(options, name) as node:
        node.call_map("WriteEntry", map=name, key=encode_value(key), value=encode_value(parsed_value))
    options.show({"map": name, "key": key})


@node_command("nodetool deleteentry flags 'dark mode'")
@click.argument("name")
@click.argument("key")
def deleteentry(options: Options, *, name: str, key: str) -> None:
    """Delete one entry of a shared map.

    It is not an error if the map NAME does not have KEY.
    """
    with _connect_to_map(options, name) as node:
        node.call_map("WriteEntry", map=name, key=encode_value(key))
    options.show({"map": name, "key": key})
