"""A roster from a peer is accepted in full or not at all."""

from dataclasses import replace
from typing import Any

import pytest
from sharded_nodes import ShardedCluster, in_cluster

from antientropy.errors import PeerMessageError
from antientropy.limits import METADATA_ENTRY_BYTES_MAX
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.codec import decode_roster, encode_roster
from antientropy.sharding.core.roster import Member, Roster
from antientropy.sharding.errors import ClusterError
from antientropy.sharding.limits import REMOVED_MEMBERS_MAX, RING_MEMBERS_MAX
from antientropy.sharding.v1 import cluster_pb2 as pb

MEMBER = Member(
    host_id="a",
    endpoint="127.0.0.1:1",
    datacenter="dc",
    rack="rack",
    placement_key="b",
    replication_factor=3,
    is_leaving=True,
    joined=4,
    generation=5,
    sequence=6,
    partitions=bytes(number % 5 for number in range(256)),
    sources=frozenset({3, 254}),
)
ROSTER = Roster(7, {"a": MEMBER}, {"b": 3}, replication_factor=3, factor_sequence=2)


def test_round_trip() -> None:
    assert decode_roster(encode_roster(ROSTER)) == ROSTER


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[(name, "") for name in ("host_id", "endpoint")],
        *[(name, "x" * 300) for name in ("host_id", "endpoint", "placement_key", "datacenter", "rack")],
        *[("partitions", value) for value in (b"", bytes(127), bytes(129), b"\x05" * 128, b"\x50" * 128)],
        *[("sources", value) for value in (b"\x01", bytes(33))],
        *[("replication_factor", value) for value in (0, 65)],
        *[(name, 2**64 - 1) for name in ("joined", "generation", "sequence")],
    ],
)
def test_malformed_entry_is_rejected(name: str, value: Any) -> None:
    message = encode_roster(ROSTER)
    setattr(message.members[0], name, value)
    with pytest.raises(PeerMessageError):
        decode_roster(message)


def test_largest_roster_fits_into_the_store_and_a_larger_one_is_rejected() -> None:
    message = pb.Roster(removed={f"{number:064}": 2**63 for number in range(REMOVED_MEMBERS_MAX)})
    message.replication_factor = 3
    template = encode_roster(ROSTER).members[0]
    template.endpoint, template.datacenter, template.rack = "e" * 260, "d" * 256, "r" * 256
    for number in range(RING_MEMBERS_MAX):
        template.host_id = template.placement_key = f"x{number:063}"
        message.members.append(template)
    assert encode_roster(decode_roster(message)).ByteSize() < METADATA_ENTRY_BYTES_MAX
    message.members.append(template)
    with pytest.raises(PeerMessageError, match="twice"):
        decode_roster(message)
    message.members[-1].host_id = "one more"
    with pytest.raises(PeerMessageError, match="most"):
        decode_roster(message)


@in_cluster
async def test_request_for_another_node_or_from_a_removed_one_changes_nothing(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    node, handler = cluster[1], cluster[1].cluster_handler
    valid = {"keyspace": node.keyspace, "host_id": cluster.host_id(1), "caller": "a", "roster": encode_roster(ROSTER)}
    before = node.roster
    for change in ({"keyspace": "other"}, {"host_id": cluster.host_id(2)}, {"caller": "b"}):
        with pytest.raises(CallError):
            await handler.unary("ExchangeRoster", pb.ExchangeRosterRequest(**valid | change), "test")  # type: ignore[arg-type]
    assert node.roster == before

    await handler.unary("ExchangeRoster", pb.ExchangeRosterRequest(**valid), "test")  # type: ignore[arg-type]
    await node.commands.remove("a", force=True)
    valid["roster"] = encode_roster(replace(ROSTER, removed={cluster.host_id(1): 2**62}))
    await handler.unary("ExchangeRoster", pb.ExchangeRosterRequest(**valid), "test")  # type: ignore[arg-type]
    assert node.failure is None


@in_cluster
async def test_member_rejects_a_valid_roster_that_would_make_its_own_too_large(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    node = cluster[1]
    others = {f"h{number}": replace(MEMBER, host_id=f"h{number}") for number in range(RING_MEMBERS_MAX)}
    request = pb.ExchangeRosterRequest(
        keyspace=node.keyspace, host_id=cluster.host_id(1), caller="h0", roster=encode_roster(Roster(7, others, {}, 3))
    )
    with pytest.raises(CallError, match="most"):
        await node.cluster_handler.unary("ExchangeRoster", request, "test")
    assert list(node.roster.members) == [cluster.host_id(1)]


async def send_roster(cluster: ShardedCluster, roster: Roster) -> None:
    request = pb.ExchangeRosterRequest(
        keyspace=cluster[1].keyspace, host_id=cluster.host_id(1), caller="a", roster=encode_roster(roster)
    )
    await cluster[1].cluster_handler.unary("ExchangeRoster", request, "test")


@in_cluster
async def test_member_that_restarted_with_a_lower_generation_can_be_removed(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    await send_roster(cluster, Roster(7, {"a": replace(MEMBER, generation=MEMBER.joined - 1)}, {}, 3))
    await cluster[1].commands.remove("a", force=True)
    assert "a" not in cluster[1].roster.members


@in_cluster
async def test_removal_that_the_roster_cannot_remember_fails(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    removed = {f"h{number}": MEMBER.generation + 1 for number in range(REMOVED_MEMBERS_MAX)}
    await send_roster(cluster, replace(ROSTER, removed=removed))
    with pytest.raises(ClusterError, match="full"):
        await cluster[1].commands.remove("a", force=True)
