"""Tests in which a second actor intervenes in the middle of a handoff, a read, a write or a decommission."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import grpc
import pytest
from interleaving import Gate
from repair_peers import make_compare_request
from sharded_nodes import KEYS, ShardedCluster, fails_with, in_cluster, never_drain

from antientropy import MemoryRowStore, RepairUpdate, Row
from antientropy.core.hashing import token_of
from antientropy.core.merkle import EMPTY_ROOT
from antientropy.core.tokens import PARTITION_RANGES
from antientropy.repair.rpc.codec import write_range
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.codec import decode_roster, encode_roster
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.core.roster import WRITABLE_STATES, Member, PartitionState
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.errors import ClusterError
from antientropy.sharding.exchange import RosterExchange
from antientropy.sharding.node import ShardedNode
from antientropy.sharding.ring import ROSTER_KEY
from antientropy.sharding.v1 import cluster_pb2 as pb
from antientropy.stores.watermarks import WatermarkStore
from antientropy.v1.repair_pb2 import CompareResponse

SESSION = 1


async def start_pair(cluster: ShardedCluster) -> bytes:
    """Start two nodes with one replica of each partition, and return a key that only node 2 has."""
    cluster.replication_factor = 1
    await cluster.grow_and_fill(2)
    return next(key for key in KEYS if cluster[2].replicas(key) == (cluster.endpoint(2),))


def hold_roster(node: ShardedNode, when: Callable[[Member], bool]) -> Gate:
    """Return a gate for the writes of the rosters in which the entry of ``node`` satisfies ``when``."""

    def is_selected(name: str, value: bytes) -> bool:
        return name == ROSTER_KEY and when(decode_roster(pb.Roster.FromString(value)).members[node.gossiper.host_id])

    return Gate(node.store, "write_metadata", is_selected)


def hold_final_repair(node: ShardedNode, key: bytes) -> Gate:
    """Return a gate for the last step of the repair after which ``node`` would release the partition of ``key``."""

    def is_draining(*_: object) -> bool:
        return node.roster.members[node.gossiper.host_id].partitions[partition_of(key)] == PartitionState.DRAINING

    return Gate(node.engine.node.watermarks[node.keyspace], "confirm", is_draining)


async def open_session(cluster: ShardedCluster, key: bytes) -> bool:
    """Request a session on node 2 for the partition of ``key``, in the name of node 1. Return True if it is opened."""
    request = make_compare_request(EMPTY_ROOT, SESSION, keyspace=cluster[2].keyspace, owner=cluster.endpoint(1))
    write_range(request, PARTITION_RANGES[partition_of(key)])
    response = await cluster[2].engine.peer_service.unary("Compare", request, cluster.endpoint(1))
    assert isinstance(response, CompareResponse)
    return not response.HasField("rejection")


async def begin_decommission(node: ShardedNode) -> None:
    with pytest.raises(ClusterError):
        await node.commands.decommission(timeout_seconds=0.5)


def intercept_last_exchanges(
    cluster: ShardedCluster, action: Callable[[pb.ExchangeRosterRequest], None]
) -> AbstractContextManager[object]:
    """Call ``action`` before node 1 handles each roster that node 2 sends after it has handed everything off."""
    handlers = cluster[1].cluster_handler.handlers
    handle = handlers["ExchangeRoster"]

    async def intercept(request: pb.ExchangeRosterRequest) -> object:
        if not any(decode_roster(request.roster).members[cluster.host_id(2)].partitions):
            action(request)
        return await handle(request)

    return patch.dict(handlers, ExchangeRoster=intercept)


# --- releasing a partition ---


@pytest.mark.slow
@in_cluster
async def test_partition_is_not_dropped_while_a_repair_session_is_open_on_it(cluster: ShardedCluster) -> None:
    key = await start_pair(cluster)
    with hold_final_repair(cluster[2], key) as gate:
        decommission = asyncio.create_task(cluster[2].commands.decommission())
        await gate.wait_for_call()
        session = asyncio.create_task(open_session(cluster, key))
        await asyncio.sleep(0.1)
    assert await session
    await asyncio.sleep(5)
    assert {partition_of(row.key) for row in cluster.stores[2].scan()} == {partition_of(key)}
    await decommission  # The lease expires.
    assert await cluster[1].read([key]) == [cluster.truth[key]]


@pytest.mark.slow
@in_cluster
async def test_no_repair_session_opens_on_a_partition_whose_release_is_being_saved(cluster: ShardedCluster) -> None:
    key = await start_pair(cluster)
    with hold_roster(cluster[2], lambda entry: entry.partitions[partition_of(key)] == PartitionState.NONE) as gate:
        decommission = asyncio.create_task(cluster[2].commands.decommission())
        await gate.wait_for_call()
        assert not await open_session(cluster, key)
    await decommission


@pytest.mark.slow
@in_cluster
async def test_partition_is_kept_if_its_owner_loses_its_store_just_after_the_repair(cluster: ShardedCluster) -> None:
    key = await start_pair(cluster)
    with hold_final_repair(cluster[2], key) as gate:
        decommission = asyncio.create_task(cluster[2].commands.decommission())
        await gate.wait_for_call()
        await cluster.kill(1)
        del cluster.stores[1]
    await asyncio.sleep(60)
    assert cluster.stores[2].get(key) == cluster.truth[key]
    decommission.cancel()


@pytest.mark.slow
@in_cluster
async def test_repair_does_not_count_if_the_store_turns_out_to_be_a_backup_meanwhile(cluster: ShardedCluster) -> None:
    key = await start_pair(cluster)
    node = cluster[2]
    with hold_final_repair(node, key) as gate:
        decommission = asyncio.create_task(node.commands.decommission())
        await gate.wait_for_call()
        entry = node.roster.members[cluster.host_id(2)]
        later_roster = encode_roster(node.roster.with_member(replace(entry, sequence=entry.sequence + 10)))
        request = pb.ExchangeRosterRequest(
            keyspace=node.keyspace, host_id=entry.host_id, caller=cluster.host_id(1), roster=later_roster
        )
        await node.cluster_handler.unary("ExchangeRoster", request, cluster.endpoint(1))
        gate.let_one_pass()
        await asyncio.sleep(5)
        assert cluster.stores[2].get(key) == cluster.truth[key], "the rows should be kept until the next repair"
    await decommission


# --- opening a partition ---


@pytest.mark.slow
@in_cluster
async def test_partition_is_not_served_if_its_only_source_is_removed_as_the_repair_starts(
    cluster: ShardedCluster,
) -> None:
    """The repair then succeeds, because the empty partition is its only replica."""
    key = await start_pair(cluster)
    node, has_repaired = cluster[1], asyncio.Event()
    repair = node.engine.synchronize

    async def remove_source_and_repair(*arguments: Any, **options: Any) -> AsyncIterator[RepairUpdate]:
        await cluster.kill(2)
        await asyncio.sleep(30)
        await node.commands.remove(cluster.host_id(2), force=True)
        async for update in repair(*arguments, **options):
            yield update
        has_repaired.set()

    await begin_decommission(cluster[2])
    with patch.object(node.engine, "synchronize", remove_source_and_repair):
        await cluster.wait_until(has_repaired.is_set)
    with fails_with("incomplete"):
        await node.get(key)
    assert partition_of(key) in node.roster.find_lost_partitions()


# The fence of a partition that is not held would otherwise follow the clock.
@pytest.mark.slow
@patch.object(WatermarkStore, "renew", lambda *_: None)
@in_cluster
async def test_partition_that_is_recreated_during_its_enrollment_inherits_no_write_fence(
    cluster: ShardedCluster,
) -> None:
    key = await start_pair(cluster)
    node, has_replies, may_continue = cluster[1], asyncio.Event(), asyncio.Event()
    exported_row = Row(key, version_at(cluster.now()), b"exported")
    await cluster.repair_all()
    exchange_with = RosterExchange.exchange_with

    async def exchange_slowly(exchange: RosterExchange, *arguments: Any, **options: Any) -> object:
        replies = await exchange_with(exchange, *arguments, **options)
        if any(reply.watermarks and reply.member.is_leaving for reply in replies.values()):
            has_replies.set()
            await may_continue.wait()
        return replies

    with patch.object(RosterExchange, "exchange_with", exchange_slowly):
        await begin_decommission(cluster[2])
        await cluster.wait_until(has_replies.is_set)
        await cluster.kill(2)
        del cluster.stores[2]
        await cluster.start(2)
        await cluster.wait_until(
            lambda: node.roster.find_lost_partitions() and node.is_member_alive(cluster.host_id(2))
        )
        await node.commands.recreate_lost_partitions()
        await cluster.kill(2)
        may_continue.set()
    await asyncio.sleep(1)
    assert node.store.apply([exported_row])


@in_cluster
async def test_slow_sweep_at_startup_does_not_drop_the_first_writes_of_a_new_cluster(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 2
    key = min(KEYS, key=partition_of)
    store = cluster.stores[1] = MemoryRowStore()
    with Gate(store, "drop_range", lambda token_range: token_range == PARTITION_RANGES[partition_of(key)]):
        await cluster.start(1, 2)
        await cluster[1].wait_ready(timeout_seconds=30)
        await cluster[1].put(key, b"value")
    await asyncio.sleep(1)
    assert await cluster[1].get(key) == b"value"


@pytest.mark.slow
@in_cluster
async def test_cleanup_does_not_drop_a_write_to_a_partition_that_is_recreated_meanwhile(
    cluster: ShardedCluster,
) -> None:
    key = await start_pair(cluster)
    node, partition = cluster[1], partition_of(key)
    await cluster.kill(2)
    await asyncio.sleep(30)
    await node.commands.remove(cluster.host_id(2), force=True)
    # The cleanup then starts with the partition of the key.
    await node.commands.recreate_lost_partitions(range(partition))
    with Gate(node.store, "drop_range") as gate:
        recreation = asyncio.create_task(node.commands.recreate_lost_partitions(node.roster.find_lost_partitions()[:2]))
        await gate.wait_for_call()
        gate.let_one_pass()
        await gate.wait_for_call()
        cleanup = asyncio.create_task(node.cleanup())
        await asyncio.sleep(2)
        gate.let_one_pass()
        await recreation
        await cluster.write([key])
    await cleanup
    await asyncio.sleep(1)
    assert await node.read([key]) == [cluster.truth[key]]


@pytest.mark.slow
@in_cluster
async def test_store_never_accepts_a_write_that_its_saved_roster_forbids(cluster: ShardedCluster) -> None:
    """A write may arrive, and the node may crash, between any two steps of saving the roster."""
    key = await start_pair(cluster)
    store, forbidden_states = cluster.stores[2], []
    write_metadata = store.write_metadata

    def write_metadata_and_row(name: str, value: bytes) -> None:
        write_metadata(name, value)
        saved = decode_roster(pb.Roster.FromString(store.read_metadata(ROSTER_KEY) or b""))
        state = saved.members[cluster.host_id(2)].partitions[partition_of(key)]
        if state not in WRITABLE_STATES and store.apply([Row(key, version_at(cluster.now()), b"forbidden")]):
            forbidden_states.append(state)

    with patch.object(store, "write_metadata", write_metadata_and_row):
        await cluster[2].commands.decommission()
        await cluster.kill(2)
        await cluster.start(2, rejoin=True)
        await cluster.settle()
    assert forbidden_states == []


# --- reads and writes ---


@pytest.mark.slow
@in_cluster
async def test_slow_scan_of_a_partition_that_is_dropped_meanwhile_is_repeated(cluster: ShardedCluster) -> None:
    cluster.request_timeout_seconds = 600
    token, is_first = token_of(await start_pair(cluster)), iter([True])

    async def scan_keys() -> list[bytes]:
        return [row.key async for row in cluster[1].scan()]

    with Gate(cluster.stores[2], "scan", lambda part: part.contains(token) and next(is_first, False)) as gate:
        scan = asyncio.create_task(scan_keys())
        await gate.wait_for_call()
        await cluster[2].commands.decommission()
    assert sorted(await scan) == sorted(cluster.truth)


@pytest.mark.slow
@in_cluster
async def test_write_whose_coordinator_leaves_meanwhile_does_not_invite_a_repetition(cluster: ShardedCluster) -> None:
    cluster.request_timeout_seconds = 600
    key, is_first = await start_pair(cluster), iter([True])
    with Gate(cluster.stores[2], "write", lambda *_: next(is_first, False)) as gate:
        write = asyncio.create_task(cluster[2].put(key, b"late"))
        await gate.wait_for_call()
        await cluster[2].commands.decommission()
        await cluster.wait_until(lambda: cluster.host_id(2) in cluster[1].roster.removed)
        await cluster[2]._exchange.exchange_with([cluster.host_id(1)])
        assert cluster.host_id(2) in cluster[2].roster.removed
    with fails_with("replica_failure"):
        await write


@pytest.mark.slow
@in_cluster
async def test_write_that_commits_after_a_newcomer_has_filled_is_sent_to_it_too(cluster: ShardedCluster) -> None:
    cluster.request_timeout_seconds = 600
    key, is_first = await start_pair(cluster), iter([True])
    with (
        patch("antientropy.sharding.handoff.follow_placement", side_effect=never_drain),
        Gate(cluster.stores[2], "write", lambda *_: next(is_first, False)) as gate,
    ):
        write = asyncio.create_task(cluster[2].put(key, b"late"))
        await gate.wait_for_call()
        await begin_decommission(cluster[2])
        await cluster.wait_until(lambda: cluster.host_id(1) in cluster[1].roster.views[partition_of(key)].complete)
        gate.let_one_pass()
        await write
        assert (await cluster.read_locally(1, key)).value == b"late"


# --- decommissioning and stopping ---


@pytest.mark.slow
@in_cluster
async def test_decommission_cannot_be_cancelled_once_the_node_is_leaving_gossip(cluster: ShardedCluster) -> None:
    await start_pair(cluster)
    node, cancellations = cluster[2], []
    leave = node.gossiper.leave

    async def cancel_and_leave() -> object:
        cancellations.append(asyncio.create_task(node.commands.cancel_decommission()))
        await asyncio.sleep(1)
        return await leave()

    with patch.object(node.gossiper, "leave", cancel_and_leave):
        await node.commands.decommission()
    with pytest.raises(ClusterError):
        await cancellations[0]


@pytest.mark.slow
@in_cluster
async def test_no_partition_is_recreated_on_a_node_that_is_leaving_gossip(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(3)
    node, recreations = cluster[2], []
    await cluster.kill(3)
    await asyncio.sleep(30)
    await node.commands.remove(cluster.host_id(3), force=True)
    leave = node.gossiper.leave

    async def recreate_and_leave() -> object:
        recreations.append(asyncio.create_task(node.commands.recreate_lost_partitions()))
        await asyncio.sleep(1)
        return await leave()

    with patch.object(node.gossiper, "leave", recreate_and_leave):
        await node.commands.decommission()
    await cluster.wait_until(lambda: cluster.host_id(2) not in cluster[1].roster.members, 30)
    with pytest.raises(ClusterError):
        await recreations[0]


@pytest.mark.slow
@in_cluster
async def test_node_does_not_leave_until_a_peer_has_saved_that_it_holds_nothing(cluster: ShardedCluster) -> None:
    """The peer ignores the entry, because it has just learned of a later one, from before a restore."""

    def replace_entry(request: pb.ExchangeRosterRequest) -> None:
        roster = decode_roster(request.roster)
        entry = roster.members[cluster.host_id(2)]
        request.roster.CopyFrom(encode_roster(roster.with_member(replace(entry, sequence=entry.sequence + 10))))

    await start_pair(cluster)
    with intercept_last_exchanges(cluster, replace_entry):
        decommission = asyncio.create_task(cluster[2].commands.decommission())
        await cluster.wait_until(lambda: not cluster.stores[2].row_count)
        await asyncio.sleep(3)
        assert cluster[2].commands.leave_report is None
    await decommission


@pytest.mark.slow
@in_cluster
async def test_node_does_not_leave_if_a_cancellation_is_saved_during_its_last_exchange(cluster: ShardedCluster) -> None:
    def reject(_request: pb.ExchangeRosterRequest) -> None:
        raise CallError(grpc.StatusCode.UNAVAILABLE, "not yet")

    await start_pair(cluster)
    node = cluster[2]
    await begin_decommission(node)
    with hold_roster(node, lambda entry: not entry.is_leaving) as gate:
        with intercept_last_exchanges(cluster, reject):
            await cluster.wait_until(lambda: not cluster.stores[2].row_count)
            cancellation = asyncio.create_task(node.commands.cancel_decommission())
            await gate.wait_for_call()
            cancellation.cancel()
        await asyncio.sleep(2)
    await asyncio.sleep(5)
    assert node.commands.leave_report is None
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners(1)


@pytest.mark.slow
@in_cluster
async def test_decommission_whose_caller_gives_up_still_checks_that_enough_nodes_remain(
    cluster: ShardedCluster,
) -> None:
    await start_pair(cluster)
    await cluster.kill(1)
    with hold_roster(cluster[2], lambda entry: entry.is_leaving) as gate:
        decommission = asyncio.create_task(cluster[2].commands.decommission())
        await gate.wait_for_call()
        decommission.cancel()
    await asyncio.sleep(30)
    assert not cluster[2].roster.members[cluster.host_id(2)].is_leaving


@pytest.mark.slow
@in_cluster
async def test_stop_waits_for_a_roster_change_although_every_caller_has_given_up(cluster: ShardedCluster) -> None:
    await start_pair(cluster)
    node = cluster[2]
    await begin_decommission(node)
    with hold_roster(node, lambda entry: not entry.is_leaving) as gate:
        change = asyncio.create_task(node.commands.cancel_decommission())
        await gate.wait_for_call()
        change.cancel()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.stop(), 30)
    await node.stop()
    assert not node.roster.members[cluster.host_id(2)].is_leaving
