"""Tests that ``drain`` keeps every quorum while copies are missing, moving or unusable."""

import asyncio
from collections.abc import AsyncIterator
from itertools import combinations_with_replacement, product
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from kv_nodes import InProcessNodes, wait_until
from sharded_nodes import KEYS, never_drain

from antientropy.errors import StoreFullError
from antientropy.sharding import handoff
from antientropy.sharding.core.roster import Member, PartitionState, Roster
from antientropy.sharding.reporter import Reporter
from antientropy.sharding.v1 import admin_pb2 as pb
from gossiper_tools.kvstore import KvStoreNode
from gossiper_tools.nodetool.ring import list_dependent_partitions

pytestmark = pytest.mark.slow


@pytest.fixture
async def nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[InProcessNodes]:
    async with InProcessNodes(tmp_path, capsys) as started:
        yield started


async def assert_refuses(nodes: InProcessNodes, node: KvStoreNode, reason: str) -> None:
    (await nodes.nodetool(node, "drain")).assert_error(1, reason, "--force")
    assert node.gossiper.info().gossip_active
    await node.sharded.write(dict.fromkeys(KEYS, b"new"))


@pytest.mark.parametrize("names", ["abc", "abcd"])
async def test_refuses_after_a_removal(nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch, names: str) -> None:
    *others, last = await nodes.start_cluster(*names)
    await last.sharded.write(dict.fromkeys(KEYS, b"value"))
    monkeypatch.setattr(handoff, "can_complete", Mock(return_value=False))
    host_id = last.gossiper.host_id
    await nodes.stop(names[-1])
    await nodes.wait_until_alive(*others)
    assert (await nodes.nodetool(others[0], "removenode", host_id)).status == 0
    await assert_refuses(nodes, others[0], "copies")


@pytest.mark.parametrize(("old", "new"), [(2, 3), (3, 2)])
async def test_refuses_while_quorums_follow_a_lower_factor(
    nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch, old: int, new: int
) -> None:
    a, *_ = await nodes.start_cluster(*"abc", replication_factor=old)
    monkeypatch.setattr(handoff, "can_adopt_factor", Mock(return_value=False))
    await a.sharded.commands.set_replication_factor(new)
    await wait_until(lambda: all(len(view.complete) == 3 for view in a.sharded.roster.views))
    await assert_refuses(nodes, a, "copies")


async def test_copy_that_is_about_to_leave_does_not_count(
    nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _, c = await nodes.start_cluster(*"abc")
    monkeypatch.setattr(handoff, "follow_placement", never_drain)
    leaving = asyncio.create_task(c.sharded.commands.decommission(force=True))
    try:
        await wait_until(lambda: len(a.sharded.roster.staying_members) == 2)
        await assert_refuses(nodes, a, "copies")
    finally:
        leaving.cancel()


async def test_copy_on_a_full_disk_does_not_count(nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    a, _, c = await nodes.start_cluster(*"abc")
    monkeypatch.setattr(c.store, "write", Mock(side_effect=StoreFullError("full")))
    await a.sharded.put(b"city", b"Paris")
    await wait_until(lambda: any("full" in view.health_reason for view in a.gossiper.members()))
    await assert_refuses(nodes, a, c.gossiper.endpoint)
    assert (await nodes.nodetool(c, "drain")).status == 0


async def test_copy_on_a_starting_node_does_not_count(nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b, _ = await nodes.start_cluster(*"abc")
    await nodes.stop("c")
    await nodes.wait_until_alive(a, b)
    with monkeypatch.context() as patch:
        patch.setattr(Reporter, "report", AsyncMock())  # To its peers, it has not opened its store yet.
        c = await nodes.start("c", seeds=(nodes.get_address("a"),), replication_factor=3)
        await nodes.wait_until_alive(a, b, c)
        await assert_refuses(nodes, a, c.gossiper.endpoint)
    assert (await nodes.nodetool(a, "status", "--wait-alive", "3")).status == 0
    assert (await nodes.nodetool(a, "drain")).status == 0


@pytest.mark.parametrize(("old", "new"), [(3, 3), (4, 4), (5, 5), (1, 3), (3, 5), (5, 3), (4, 3)])
def test_check_agrees_with_the_quorums_of_the_nodes(old: int, new: int) -> None:
    states = PartitionState.DRAINING, PartitionState.FILLING, PartitionState.COMPLETE
    for local_state, peers in product(states, combinations_with_replacement(product(states, (True, False)), 5)):
        ring = pb.DescribeRingResponse(replication_factor=new, host_id="a")
        partition, roster = ring.partitions.add(), Roster(replication_factor=new)
        for name, (state, is_alive) in zip("abcdef", [(local_state, True), *peers], strict=True):
            ring.members.add(host_id=name, endpoint=name, replication_factor=old)
            partition.replicas.add(endpoint=name, owner=True, state=f"PARTITION_STATE_{state.name}", alive=is_alive)
            roster = roster.with_member(
                Member(
                    host_id=name,
                    endpoint=name,
                    replication_factor=old,
                    joined=1,
                    generation=1,
                    partitions=bytes([state]),
                )
            )
        view, alive = roster.views[0], {replica.endpoint for replica in partition.replicas if replica.alive}
        is_needed = any(check(alive) and not check(alive - {"a"}) for check in (view.is_read_quorum, view.is_available))
        assert bool(list_dependent_partitions(ring, set())) == is_needed, ring
        partition.replicas[-1].owner = False  # A former owner must not make filling copies count as complete.
        assert list_dependent_partitions(ring, set()) or not is_needed, ring
