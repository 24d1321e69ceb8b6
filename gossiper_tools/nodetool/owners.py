"""The ``ring`` and ``getendpoints`` commands, for a sharded store and for a repair service with a placement.

A placement only names the owners. Its output therefore lacks the fields about quorums and the states of copies.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.keys import Key, compute_token, encode_key
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import (
    address_sort_key,
    format_endpoints,
    format_table,
    get_enum_name,
    join_with_notes,
    message_to_dict,
)
from gossiper_tools.nodetool.repair_report import TOKENS_PER_PARTITION
from gossiper_tools.nodetool.ring import format_replication_factor, is_complete, list_ring_warnings, ring_state_to_json
from peerkit.logs import escape_unprintable
lazy from antientropy.sharding.v1.admin_pb2 import (
    DescribeRingResponse,
    GetEndpointsResponse,
    Partition,
    PartitionReplica,
)
lazy from antientropy.v1.admin_pb2 import DescribePlacementResponse

_COLUMNS: Final = ("Partition", "First token", "Owners")


def _format_page(keyspace: str, factor: str, table: Sequence[str], warnings: Sequence[str]) -> str:
    lines = [f"Keyspace: {escape_unprintable(keyspace)}", f"Replication factor: {factor}", "", *table]
    return join_with_notes(lines, warnings, "Note: ")


def _warn_of_states(partition: int, replicas: str) -> None:
    click.echo(f"nodetool: partition {partition} is currently on {escape_unprintable(replicas)}", err=True)


# --- a sharded store ---


def _format_replica(replica: PartitionReplica) -> str:
    """Format a replica's address, followed by its state unless it is a live and complete owner."""
    state = get_enum_name(replica, "state")
    remarks = [] if state == "complete" else ["pending" if state == "none" else str(state)]
    remarks += [] if replica.alive else ["down"]
    return replica.endpoint + (f" ({', '.join(remarks)})" if remarks else "")


def _is_settled(partition: Partition) -> bool:
    return all(replica.owner and replica.alive and is_complete(replica) for replica in partition.replicas)


def _format_ring(view: DescribeRingResponse, partitions: Sequence[Partition]) -> str:
    """Format a table with one row for each of ``partitions``, followed by the warnings about the cluster."""

    def join(replicas: Sequence[PartitionReplica], *, owner: bool) -> str:
        return ", ".join(_format_replica(replica) for replica in replicas if replica.owner == owner)

    rows = [
        (
            str(entry.partition),
            f"0x{entry.token_range.first:016x}",
            ("LOST: " if entry.lost else "") + join(entry.replicas, owner=True),
            join(entry.replicas, owner=False),
        )
        for entry in partitions
    ]
    header = (*_COLUMNS, "Previous owners" if any(row[3] for row in rows) else "")
    table = format_table([header, *rows]) if rows else ["Every partition is complete on its owners, and they are up."]
    return _format_page(view.keyspace, format_replication_factor(view), table, list_ring_warnings(view))


def _show_sharded_ring(options: Options, view: DescribeRingResponse, *, unsettled: bool) -> None:
    partitions = [entry for entry in view.partitions if not (unsettled and _is_settled(entry))]
    content = {
        "keyspace": view.keyspace,
        **ring_state_to_json(view),
        "members": [
            message_to_dict(member)
            for member in sorted(view.members, key=lambda member: address_sort_key(member.endpoint))
        ],
        "partitions": [message_to_dict(entry) for entry in partitions],
    }
    options.show(content, _format_ring(view, partitions))


def _show_sharded_endpoints(options: Options, response: GetEndpointsResponse, key: bytes) -> None:
    partition, replicas = response.partition, response.partition.replicas
    owners = [replica.endpoint for replica in replicas if replica.owner]
    content = {
        "key_hex": key.hex(),
        "token": response.token,
        **message_to_dict(partition),
        "endpoints": owners,
        "write_endpoints": [
            replica.endpoint for replica in replicas if get_enum_name(replica, "state") in {"filling", "complete"}
        ],
        "read_endpoints": [replica.endpoint for replica in replicas if is_complete(replica)],
    }
    options.show(content, "\n".join(map(escape_unprintable, owners)))
    if not response.created:
        raise NodetoolError("the cluster has not been created, so no node holds this key; see 'nodetool status'")
    if partition.lost:
        raise NodetoolError(
            f"partition {partition.partition} is lost, so no node holds this key; see 'nodetool status'"
        )
    if not options.json and not _is_settled(partition):
        _warn_of_states(partition.partition, ", ".join(map(_format_replica, replicas)))


# --- A placement ---


def _member_to_json(view: DescribePlacementResponse, endpoint: str, *, has_gossip: bool) -> dict[str, Any]:
    return {"endpoint": endpoint, "alive": endpoint not in view.down if has_gossip else None}


def _partition_to_json(view: DescribePlacementResponse, number: int, *, has_gossip: bool) -> dict[str, Any]:
    owners = view.partitions[number].owners
    return {
        "partition": number,
        "first_token": number * TOKENS_PER_PARTITION,
        "last_token": (number + 1) * TOKENS_PER_PARTITION - 1,
        "replicas": [_member_to_json(view, owner, has_gossip=has_gossip) | {"owner": True} for owner in owners],
    }


def _format_owners(view: DescribePlacementResponse, number: int) -> str:
    return ", ".join(f"{owner} (down)" if owner in view.down else owner for owner in view.partitions[number].owners)


def _show_placement_ring(
    options: Options, view: DescribePlacementResponse, *, has_gossip: bool, unsettled: bool
) -> None:
    down = set(view.down)
    numbers = [number for number, entry in enumerate(view.partitions) if not unsettled or down & set(entry.owners)]
    owned_counts = Counter(owner for entry in view.partitions for owner in entry.owners)
    factors = sorted({len(entry.owners) for entry in view.partitions})
    warnings = []
    if view.down:
        warnings.append(f"these owners are down: {format_endpoints(sorted(view.down, key=address_sort_key))}")
    if not has_gossip:
        warnings.append("the node has no gossip, so it does not know which owners are down")
    content = {
        "keyspace": view.keyspace,
        "replication_factor": factors[0] if len(factors) == 1 else None,
        "warnings": warnings,
        "members": [
            _member_to_json(view, endpoint, has_gossip=has_gossip) | {"owned_count": owned_counts[endpoint]}
            for endpoint in sorted(owned_counts, key=address_sort_key)
        ],
        "partitions": [_partition_to_json(view, number, has_gossip=has_gossip) for number in numbers],
    }
    rows = [
        (str(number), f"0x{number * TOKENS_PER_PARTITION:016x}", _format_owners(view, number)) for number in numbers
    ]
    table = format_table([_COLUMNS, *rows]) if rows else ["No owner is known to be down."]
    factor = str(factors[0]) if len(factors) == 1 else f"{factors[0]} to {factors[-1]}"
    options.show(content, _format_page(view.keyspace, factor, table, warnings))


def _show_placement_endpoints(options: Options, view: DescribePlacementResponse, key: Key, *, has_gossip: bool) -> None:
    _check_key_type(key, is_typed=view.has_typed_keys)
    token = compute_token(key, is_typed=view.has_typed_keys)
    partition = token // TOKENS_PER_PARTITION
    owners = list(view.partitions[partition].owners)
    content = {
        "key_hex": encode_key(key).hex(),
        "token": token,
        **_partition_to_json(view, partition, has_gossip=has_gossip),
        "endpoints": owners,
    }
    options.show(content, "\n".join(map(escape_unprintable, owners)))
    if not options.json and set(view.down) & set(owners):
        _warn_of_states(partition, _format_owners(view, partition))


# --- Commands ---


@node_command(
    "nodetool ring", "nodetool ring --unsettled", "nodetool ring --output json | jq '.partitions[7].replicas'"
)
@click.argument("keyspace", default="")
@click.option("--unsettled", is_flag=True, help="Show only partitions that are moving or have a node down.")
def ring(options: Options, keyspace: str, *, unsettled: bool) -> None:
    """Show the owners of each partition.

    The primary is listed first. All keyspaces of a node have the same owners.

    In a sharded store, a new owner is pending, enrolling or filling until it has all rows. A previous owner serves
    reads until then, and is draining until it has dropped the partition.
    """
    with connect(options, keyspace=keyspace) as node:
        if (view := node.describe_ring(keyspace)) is not None:
            _show_sharded_ring(options, view, unsettled=unsettled)
        else:
            placement = node.describe_placement(keyspace or min(node.list_keyspaces(), default=""))
            _show_placement_ring(options, placement, has_gossip=node.has_gossip(), unsettled=unsettled)


def _parse_key(text: str, *, is_hex: bool, is_integer: bool) -> Key:
    if is_hex and is_integer:
        raise click.UsageError("--hex and --int are mutually exclusive")
    try:
        if is_hex:
            return bytes.fromhex(text.removeprefix("0x"))
        return int(text) if is_integer else text
    except ValueError:
        expected = "a hexadecimal key" if is_hex else "an integer"
        raise click.UsageError(f"{text!r} is not {expected}") from None


def _check_key_type(key: Key, *, is_typed: bool) -> None:
    """Reject a key that the store cannot have, because its owners would be those of no row."""
    if isinstance(key, int) and not is_typed:
        raise NodetoolError("--int does not apply, because this store's keys are bytes; omit it", ExitStatus.USAGE)
    if isinstance(key, str) and is_typed:
        try:
            key.encode()
        except UnicodeEncodeError:
            raise NodetoolError(f"{key!r} is not valid text; use --hex for a bytes key", ExitStatus.USAGE) from None


@node_command(
    "nodetool getendpoints user:42",
    "nodetool getendpoints --hex 00ff",
    "nodetool getendpoints users --int 42",
    "nodetool getendpoints user:42 --output json | jq .endpoints",
)
@click.argument("words", nargs=-1, required=True, metavar="[KEYSPACE [TABLE]] KEY")
@click.option("--hex", "is_hex", is_flag=True, help="KEY is bytes, in hexadecimal.")
@click.option("--int", "is_integer", is_flag=True, help="KEY is an integer. Put -- before a negative one.")
def getendpoints(options: Options, words: tuple[str, ...], *, is_hex: bool, is_integer: bool) -> None:
    """Show the nodes that own a key.

    KEY is text by default. In an application's store, the owners depend on the key's type. They never depend on TABLE.

    The owners are printed one per line, with the primary first. If the key's partition is moving or an owner is down,
    the state of each replica is printed to standard error. In a sharded store, the exit status is 1 if the partition is
    lost, or if the cluster has not been created.
    """  # noqa: DOC501 - This docstring is the --help text.
    if len(words) > 3:
        raise click.UsageError(f"unexpected argument {words[3]!r}")
    keyspace = words[0] if len(words) > 1 else ""
    key = _parse_key(words[-1], is_hex=is_hex, is_integer=is_integer)
    with connect(options, keyspace=keyspace) as node:
        if node.describe_ring(keyspace) is None:
            _show_placement_endpoints(options, node.describe_placement(keyspace), key, has_gossip=node.has_gossip())
        else:
            response = node.fetch_endpoints(keyspace, key)
            _check_key_type(key, is_typed=response.has_typed_keys)
            _show_sharded_endpoints(options, response, encode_key(key))
