"""The promises of ShardedNode, each in one scenario. The store simulation combines them with faults."""

import asyncio
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from sharded_nodes import KEYS, ShardedCluster, back_up, fails_with, in_cluster

from antientropy import MemoryRowStore, RepairOptions, RepairState, Row, SchedulerSettings
from antientropy.core.tokens import PARTITION_RANGES, PARTITIONS, TokenRange
from antientropy.errors import StoreCorruptError
from antientropy.repair.coordinator.session import RepairSession
from antientropy.repair.rpc.transport import REPAIR_SERVICE
from antientropy.sharding.core.placement import Candidate, assign_owners, partition_of
from antientropy.sharding.core.roster import PartitionState
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.errors import ClusterError
from antientropy.sharding.page import build_ring_overview
from antientropy.sharding.service import CLUSTER_SERVICE
from gossiper import LifecycleError, PublishError
from gossiper.limits import METADATA_BYTES_MAX


@pytest.mark.slow
@in_cluster
async def test_cluster_is_created_when_a_majority_of_the_factor_has_joined(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    with pytest.raises(ClusterError, match="waiting"):
        await cluster[1].wait_ready(timeout_seconds=30)
    with fails_with("not_enough_replicas"):
        await cluster[1].put(b"key", b"value")
    await cluster.start(2, seeds=(cluster.endpoint(1),))
    await cluster[2].put(b"key", b"value")
    await cluster.start(3)
    await cluster[3].wait_ready(timeout_seconds=30)
    assert (await cluster.read_locally(3, b"key")).value == b"value"


@in_cluster
async def test_lone_node_says_that_it_may_lack_members_and_later_how_many(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    assert "other members" in cluster[1].gossiper.not_ready_reason()
    await cluster.wait_until(lambda: "start more nodes" in cluster[1].gossiper.not_ready_reason())


@in_cluster
async def test_node_that_is_leaving_does_not_create_the_cluster(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 2
    await cluster.start(1)
    with patch.object(cluster[1].gossiper, "leave", AsyncMock(side_effect=LifecycleError("not yet"))):
        await cluster[1].commands._set_leaving(is_leaving=True)
        await cluster.start(2, 3)
        await cluster[2].wait_ready(timeout_seconds=30)
        assert not any(cluster[1]._ring.change_counts), "node 1 must never have held a partition"


@pytest.mark.slow
@in_cluster
async def test_growing_from_three_to_six_nodes_takes_few_calls(cluster: ShardedCluster) -> None:
    """The new nodes receive about 384 partitions, so one more call for each would exceed the limit."""
    keys = {partition_of(key := b"key%d" % number): key for number in range(3_000)}
    assert len(keys) == PARTITIONS
    await cluster.start(1, 2, 3)
    await cluster.settle()
    await cluster.write(list(keys.values()))
    with (
        patch.object(cluster.network, "call", wraps=cluster.network.call) as call,
        patch.object(cluster.network, "stream", wraps=cluster.network.stream) as stream,
    ):
        await cluster.start(4, 5, 6)
        await cluster.settle()
    services = [arguments[2] for arguments, _ in call.call_args_list + stream.call_args_list]
    assert 0 < services.count(REPAIR_SERVICE.name) + services.count(CLUSTER_SERVICE.name) <= 600
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_returning_node_of_five_catches_up_in_one_session_per_replica_set(cluster: ShardedCluster) -> None:
    cluster.schedule = SchedulerSettings()
    await cluster.grow_and_fill(5)
    await asyncio.sleep(30)
    await cluster.kill(5)
    await asyncio.sleep(15)
    await cluster.write([b"missed%d" % number for number in range(1_000)])
    with patch.object(RepairSession, "run", autospec=True, side_effect=RepairSession.run) as run_session:
        await cluster.start(5)
        stores = cluster.stores.values()
        await cluster.wait_until(lambda: sum(store.row_count for store in stores) == 3 * len(cluster.truth))
    assert 0 < run_session.call_count <= 10
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_scheduled_repairs_share_sessions(cluster: ShardedCluster) -> None:
    cluster.schedule = SchedulerSettings(period_seconds=120)
    await cluster.grow_and_fill(5)
    await asyncio.sleep(30)
    # No write has failed, so only the schedule finds these rows.
    for row in (Row(b"missed%d" % number, version_at(cluster.now()), b"value") for number in range(1_000)):
        cluster.truth[row.key] = row
        next(node for node in cluster.nodes.values() if node.gossiper.endpoint in node.replicas(row.key)).store.apply(
            [row]
        )
    with patch.object(RepairSession, "run", autospec=True, side_effect=RepairSession.run) as run_session:
        stores = cluster.stores.values()
        await cluster.wait_until(lambda: sum(store.row_count for store in stores) == 3 * len(cluster.truth))
    # Each node is the primary of some partitions in each of its six replica sets.
    assert 0 < run_session.call_count <= 5 * 6


@pytest.mark.slow
@in_cluster
async def test_cluster_is_created_although_a_node_was_replaced_before(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 5
    await cluster.start(2, 5)
    await asyncio.sleep(5)
    await cluster.kill(5)
    await asyncio.sleep(30)
    await cluster.start(1, replace=cluster.host_id(5), replace_without_majority=True)
    await cluster.start(3)
    await cluster.settle()


@pytest.mark.slow
@in_cluster
async def test_growing_from_three_to_six_and_back_keeps_every_row(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.start(4, 5, 6)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()
    await asyncio.gather(*(cluster[number].commands.decommission(timeout_seconds=200) for number in (1, 2, 3)))
    for number in (1, 2, 3):
        assert (await cluster[number].wait_stopped(), cluster.stores[number].row_count) == (None, 0)
    await cluster.kill(1, 2, 3)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_node_neither_stores_nor_serves_a_partition_that_it_does_not_hold(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    node = cluster[1]
    key = next(key for key in KEYS if node.gossiper.endpoint not in node.replicas(key))
    assert await node.get(key) == b"value"
    with fails_with("incomplete"):
        await node.read([key], local=True)
    assert [row async for row in node.scan(local=True)] == node.store.scan()
    assert node.store.apply([Row(key, cluster.truth[key].version + 1, b"value")]) == 0


@pytest.mark.slow
@in_cluster
async def test_dead_member_keeps_its_partitions_until_it_is_removed(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4, forget_seconds=20)
    owners = cluster[1].roster.owners
    await cluster.kill(4)
    await cluster.write(KEYS, deleted=True)
    await cluster.wait_until(lambda: cluster[1].gossiper.member(cluster.endpoint(4)) is None)
    await cluster.kill(1, 2, 3)
    await cluster.start(1, 2, 3, forget_seconds=20)
    for _ in range(2):
        await cluster.repair_all()
    await cluster.wait_until(lambda: all(len(node.gossiper.members()) == 3 for node in cluster.nodes.values()))
    assert cluster[1].roster.owners == owners
    shared_keys = [key for key in KEYS if cluster.endpoint(4) in cluster[1].replicas(key)]
    assert sum(cluster.stores[number].tombstone_count for number in (1, 2, 3)) == 2 * len(shared_keys) > 0

    await cluster[1].commands.remove(cluster.host_id(4))
    await cluster.settle()
    for _ in range(2):
        await cluster.repair_all()
    with pytest.raises(ClusterError, match="removed"):
        await cluster.start(4)
    await cluster.kill(1, 2, 3)
    with pytest.raises(ClusterError, match="removed"):
        await cluster.start(4)
    assert [cluster.stores[number].row_count for number in (1, 2, 3)] == [0, 0, 0]


@pytest.mark.slow
@in_cluster
async def test_removal_of_a_forgotten_member_reaches_the_members_that_were_down(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3, forget_seconds=30)
    await cluster.kill(2, 3)
    await cluster.wait_until(lambda: cluster[1].gossiper.member(cluster.endpoint(2)) is None)
    await cluster[1].commands.remove(cluster.host_id(2), force=True)
    await cluster.kill(1)
    await cluster.start(1, 3, 4)
    await cluster.settle()
    with pytest.raises(ClusterError, match="removed"):
        await cluster.start(2)


@pytest.mark.slow
@in_cluster
async def test_removal_through_gossip_alone_reaches_the_roster(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(2)
    await asyncio.sleep(10)
    cluster[1].gossiper.remove(cluster.host_id(2))
    await cluster.settle()
    assert cluster.host_id(2) in cluster[3].roster.removed


@pytest.mark.slow
@in_cluster
async def test_new_node_fills_from_a_read_quorum_while_a_holder_is_down(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(3)
    await cluster.start(4)
    await cluster[4].wait_ready(timeout_seconds=60)
    for key in KEYS:
        if cluster.endpoint(4) in cluster[4].replicas(key):
            assert await cluster.read_locally(4, key) == cluster.truth[key]
    with pytest.raises(ClusterError, match=cluster.endpoint(3)):  # Dropping a partition needs every holder.
        await cluster[1].cleanup(timeout_seconds=100)
    await cluster.start(3)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_replacement_takes_over_exactly_the_partitions_of_the_dead_node(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(5)
    owned = [cluster.host_id(5) in owners for owners in cluster[1].roster.owners]
    dropped = [cluster[number].status().rows_dropped for number in (1, 2, 3, 4)]
    await cluster.kill(5)
    await asyncio.sleep(30)
    await cluster.start(6, replace=cluster.host_id(5))
    await cluster.settle()
    assert [cluster.host_id(6) in owners for owners in cluster[1].roster.owners] == owned
    assert [cluster[number].status().rows_dropped for number in (1, 2, 3, 4)] == dropped
    await cluster.kill(6)
    del cluster.stores[6]
    await cluster.start(6)
    await cluster.settle()
    assert [cluster.host_id(6) in owners for owners in cluster[1].roster.owners] == owned
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_node_that_lost_its_store_serves_no_reads_until_it_is_filled(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(1, 2, 3)
    del cluster.stores[1]
    await asyncio.sleep(5)
    await cluster.start(1)
    await asyncio.sleep(30)
    with fails_with("incomplete"):
        await cluster.read_locally(1, KEYS[0])
    await cluster.start(2, 3)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


async def restore_after_repairs(cluster: ShardedCluster, count: int) -> None:
    await cluster.grow_and_fill(3)
    await cluster.repair_all()
    backup = back_up(cluster.stores[3])
    await cluster.write(KEYS, deleted=True)
    for _ in range(count):
        await asyncio.sleep(10)
        async for _ in cluster[1].engine.repair("default"):
            pass
    await cluster.kill(3)
    await asyncio.sleep(11)
    cluster.stores[3] = backup
    await cluster.start(3)


@pytest.mark.slow
@in_cluster
async def test_backup_that_is_restored_just_before_a_purge_catches_up(cluster: ShardedCluster) -> None:
    await restore_after_repairs(cluster, 1)
    await cluster.wait_until(lambda: cluster.stores[3].tombstone_count == len(KEYS))


@pytest.mark.slow
@in_cluster
async def test_stale_backup_does_not_count_as_a_copy(cluster: ShardedCluster) -> None:
    await restore_after_repairs(cluster, 2)
    await cluster.wait_until(lambda: not cluster[3]._ring.member.sources)
    await cluster.kill(1, 2)
    await asyncio.sleep(60)
    await cluster[3].commands.remove(cluster.host_id(1), force=True)
    with pytest.raises(ClusterError, match="complete"):
        await cluster[3].commands.remove(cluster.host_id(2))
    await cluster[3].commands.remove(cluster.host_id(2), force=True)
    await asyncio.sleep(30)
    with fails_with("incomplete"):
        await cluster.read_locally(3, KEYS[0])


@pytest.mark.slow
@in_cluster
async def test_backup_from_before_a_purge_neither_serves_nor_spreads_deleted_rows(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    backup = back_up(cluster.stores[3])
    for old, new in ((1, 4), (2, 5)):  # The backup knows none of the members that remain.
        await cluster.kill(old)
        await asyncio.sleep(30)
        await cluster.start(new, replace=cluster.host_id(old))
        await cluster.settle()
    await cluster.write(KEYS, deleted=True)
    for _ in range(2):
        await cluster.repair_all()
    await cluster.kill(3)
    cluster.stores[3] = backup
    await cluster.start(3, seeds=(cluster.endpoint(4),))
    await cluster.wait_until(lambda: "stale" in cluster[3].status().blocker)
    for key in KEYS:
        assert await cluster[4].get(key) is None
        with fails_with("incomplete"):
            await cluster.read_locally(3, key)


@pytest.mark.slow
@in_cluster
async def test_decommission_keeps_enough_nodes(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    results = await asyncio.gather(
        cluster[1].commands.decommission(), cluster[2].commands.decommission(), return_exceptions=True
    )
    assert any(isinstance(result, ClusterError) and "remain" in str(result) for result in results)
    await cluster.kill(*(number for number, result in zip((1, 2), results, strict=True) if result is None))
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_decommission_can_be_cancelled_and_resumes_after_a_crash(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    decommission = asyncio.create_task(cluster[4].commands.decommission())
    await asyncio.sleep(1)
    await cluster[4].commands.cancel_decommission()
    with pytest.raises(ClusterError, match="cancelled"):
        await decommission
    await cluster.settle()
    with pytest.raises(ClusterError, match="timed"):
        await cluster[4].commands.decommission(timeout_seconds=1)
    await cluster.kill(4)
    await asyncio.sleep(5)
    await cluster.start(4)
    assert await cluster[4].wait_stopped() is None
    await cluster.kill(4)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()
    await cluster.start(4, rejoin=True)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_lost_partitions_stay_unavailable_until_an_operator_recreates_them(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(3)
    with pytest.raises(ClusterError, match="alive"):
        await cluster[1].commands.remove(cluster.host_id(3))
    lost_key = next(key for key in KEYS if cluster[1].replicas(key) == (cluster.endpoint(3),))
    await cluster.kill(3)
    await asyncio.sleep(30)
    with pytest.raises(ClusterError, match="complete"):
        await cluster[1].commands.remove(cluster.host_id(3))
    with pytest.raises(ClusterError, match="reply"):
        await cluster[1].commands.recreate_lost_partitions()
    await cluster[1].commands.remove(cluster.host_id(3), force=True)
    with pytest.raises(ClusterError, match="lost"):
        await cluster[2].wait_ready(timeout_seconds=20)
    with fails_with("incomplete"):
        await cluster[1].get(lost_key)
    assert await cluster[1].commands.recreate_lost_partitions() > 0
    await cluster.settle()
    await cluster.write(KEYS)
    cluster.assert_rows_are_on_exactly_their_owners(1)


@pytest.mark.slow
@in_cluster
async def test_partition_that_accepted_a_write_during_its_repair_is_not_dropped(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    node = cluster[4]
    key = next(key for key in KEYS if node.gossiper.endpoint in node.replicas(key))
    ring, finish, partition = node._ring, node._handoff._finish, partition_of(key)
    row = cluster.truth[key] = Row(key, version_at(cluster.now() + 60), b"only node 4 has this")

    async def reopen_and_finish(*arguments: Any) -> None:
        """Act as if the node had owned the partition again for a moment, after the repair had compared it."""
        if ring.member.partitions[partition] == PartitionState.DRAINING and cluster.stores[4].get(key) != row:
            await ring.set_states(lambda _: {partition: PartitionState.FILLING})
            assert node.store.apply([row])
            await ring.set_states(lambda _: {partition: PartitionState.DRAINING})
        await finish(*arguments)

    with patch.object(node._handoff, "_finish", reopen_and_finish):
        await node.commands.decommission(timeout_seconds=200)
    await cluster.kill(4)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


async def lose_the_only_source(cluster: ShardedCluster) -> None:
    """Leave node 1 down as the only complete replica, and node 2 with a part of the rows."""
    cluster.replication_factor = 2
    await cluster.grow_and_fill(2)
    for key in KEYS:  # Rows of this size take several messages.
        cluster.truth[key] = Row(key, version_at(cluster.now()), bytes(50_000))
    cluster.stores[1].apply(cluster.truth.values())
    await cluster.kill(2)
    del cluster.stores[2]
    cluster[1].engine.throttle.set_limit(400_000)
    await cluster.start(2)
    await cluster.wait_until(lambda: cluster.stores[2].row_count)
    await cluster.kill(1)
    await asyncio.sleep(30)
    assert 0 < cluster.stores[2].row_count < len(KEYS)


@pytest.mark.slow
@in_cluster
async def test_partly_filled_replicas_do_not_complete_each_other(cluster: ShardedCluster) -> None:
    await lose_the_only_source(cluster)
    del cluster.stores[1]
    await cluster.start(1, 3)
    await asyncio.sleep(30)
    missing_key = next(key for key in KEYS if cluster.stores[2].get(key) is None)
    with fails_with("incomplete"):
        await cluster[3].get(missing_key)
    assert "lost" in cluster[2].status().blocker
    remaining = {row.key for store in cluster.stores.values() for row in store.scan()}
    assert await cluster[3].commands.recreate_lost_partitions() > 0
    await cluster.settle()
    cluster.truth = {key: cluster.truth[key] for key in remaining}
    cluster.assert_rows_are_on_exactly_their_owners(2)


@pytest.mark.slow
@in_cluster
async def test_gossip_does_not_remove_the_only_complete_replica(cluster: ShardedCluster) -> None:
    await lose_the_only_source(cluster)
    cluster[2].gossiper.remove(cluster.host_id(1))
    await asyncio.sleep(30)
    assert cluster.endpoint(1) in cluster[2].status().blocker
    await cluster.start(1, rejoin=True)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners(2)


@in_cluster
async def test_node_announces_its_store_in_its_first_message(cluster: ShardedCluster) -> None:
    """Otherwise a node that has lost its store takes a starting peer for a plain member, and creates a new cluster."""
    await cluster.start(1)
    assert "kvstore.roster" in dict(cluster[1].gossiper.config.metadata)
    with pytest.raises(LifecycleError, match="publish"):
        cluster[1].gossiper.add_metadata({"late": "value"})


@pytest.mark.slow
@in_cluster
async def test_full_metadata_does_not_keep_a_node_from_announcing_its_roster(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 2
    await cluster.start(1)
    for size in (2**exponent for exponent in reversed(range(METADATA_BYTES_MAX.bit_length()))):
        view = cluster[1].gossiper.member(cluster.endpoint(1))
        assert view is not None
        with suppress(PublishError):
            await cluster[1].gossiper.publish({"filler": (view.get("filler") or "") + "x" * size})
    await cluster.start(2)
    await cluster.settle()
    await cluster.write(KEYS)
    await cluster.start(3)
    await cluster.settle()
    await asyncio.sleep(30)
    first, second, _ = sorted(cluster[2].gossiper.members(), key=lambda member: member.endpoint)
    assert first.get("kvstore.roster") == second.get("kvstore.roster")
    assert float(first.get("LOAD") or "") == cluster.stores[1].stored_bytes


async def split_evenly(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    for left in (1, 2):
        for right in (3, 4):
            cluster.network.cut(cluster.endpoint(left), cluster.endpoint(right))
    await asyncio.sleep(60)


@pytest.mark.slow
@in_cluster
async def test_half_of_a_cluster_does_not_change_its_members(cluster: ShardedCluster) -> None:
    await split_evenly(cluster)
    with pytest.raises(ClusterError, match="partition"):
        await cluster[1].commands.remove(cluster.host_id(3))
    with pytest.raises(ClusterError, match="remain"):
        await cluster[1].commands.decommission(timeout_seconds=10)
    with pytest.raises(ClusterError, match="reaches"):
        await cluster[1].cleanup()


@pytest.mark.slow
@in_cluster
async def test_cleanup_waits_for_a_live_node_that_is_not_in_the_roster_yet(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    with patch("antientropy.sharding.exchange._PEERS_PER_ROUND", 0):
        await cluster.start(4)
        await cluster.wait_until(lambda: cluster[1].gossiper.is_alive(cluster.endpoint(4)))
        assert len(cluster[1].roster.members) == 3
        cleanup = asyncio.create_task(cluster[1].cleanup(timeout_seconds=200))
        await asyncio.sleep(1)
    assert await cleanup == len(KEYS) - cluster[1].store.row_count > 0


@pytest.mark.slow
@in_cluster
async def test_split_after_forced_removals_on_both_sides_is_reported(cluster: ShardedCluster) -> None:
    await split_evenly(cluster)
    for number, removed in ((1, 3), (1, 4), (3, 1), (3, 2)):
        await cluster[number].commands.remove(cluster.host_id(removed), force=True)
    await asyncio.sleep(10)
    cluster.network.heal_all()
    await cluster.wait_until(
        lambda: all(node.failure or "split" in node.status().blocker for node in cluster.nodes.values())
    )


@in_cluster
async def test_store_that_does_not_belong_to_the_node_is_rejected(cluster: ShardedCluster) -> None:
    await cluster.start(1)
    await cluster.kill(1)
    cluster.stores[2] = cluster.stores[1]
    with pytest.raises(ClusterError, match="belongs"):
        await cluster.start(2)
    cluster.stores[3] = MemoryRowStore()
    cluster.stores[3].apply([Row(b"key", 1, b"value")])
    with pytest.raises(ClusterError, match="rows"):
        await cluster.start(3)
    assert cluster.stores[3].row_count == 1
    cluster.stores[1].write_metadata("roster", b"\xff")
    with pytest.raises(StoreCorruptError, match="roster"):
        await cluster.start(1)


async def start_three_sites(cluster: ShardedCluster) -> None:
    """Start six nodes in three data centers of two racks. Nodes 3 and 6 share a data center."""
    for number in range(1, 7):
        await cluster.start(number, datacenter=f"dc{number % 3}", rack=f"rack{number % 2}")


@pytest.mark.slow
@in_cluster
async def test_rows_placed_without_regard_to_data_centers_move_and_survive_the_loss_of_one(
    cluster: ShardedCluster,
) -> None:
    def assign_by_racks(candidates: frozenset[Candidate], factor: int) -> tuple[tuple[str, ...], ...]:
        return assign_owners(frozenset(member._replace(rack=("", str(member.rack))) for member in candidates), factor)

    with patch("antientropy.sharding.core.roster.assign_owners", assign_by_racks):
        await start_three_sites(cluster)
        await cluster.settle()
        await cluster.write(KEYS)
        assert any(cluster.stores[3].get(key) and cluster.stores[6].get(key) for key in KEYS)
        await cluster.kill(*cluster.nodes)
    await start_three_sites(cluster)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()
    await cluster.kill(3, 6)
    assert await cluster[1].read(KEYS) == [cluster.truth[key] for key in KEYS]
    await cluster.write(KEYS)


@in_cluster
async def test_node_warns_if_it_restarts_in_another_location(
    cluster: ShardedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.replication_factor = 1
    for location, count in ({"datacenter": "east"}, 0), ({"datacenter": "east"}, 0), ({}, 1), ({"rack": "r2"}, 2):
        await cluster.start(1, **location)
        await cluster.settle()
        assert caplog.text.count("location") == count
        await cluster.kill(1)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@in_cluster
async def test_first_node_back_announces_no_new_cluster(
    cluster: ShardedCluster, caplog: pytest.LogCaptureFixture, count: int
) -> None:
    caplog.set_level("INFO")
    cluster.replication_factor = count
    await cluster.grow_and_fill(count)
    assert caplog.text.count("creating the cluster") == 1
    await cluster.kill(*cluster.nodes)
    caplog.clear()
    await cluster.start(1)
    await asyncio.sleep(60)
    assert "alone endpoint=" in caplog.text
    assert "new cluster" not in caplog.text
    assert "creating the cluster" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("holder", [1, 2])
@in_cluster
async def test_each_node_counts_the_rows_that_it_sends_and_receives_in_a_repair(
    cluster: ShardedCluster, holder: int
) -> None:
    """Node 1 coordinates. It pushes its own rows, and has node 2 send the rows that only that node has."""
    await cluster.grow_and_fill(3)
    cluster.stores[holder].apply([Row(b"only" + key, version_at(cluster.now()), b"value") for key in KEYS])
    await asyncio.sleep(1)
    async for update in cluster[1].engine.repair(cluster[1].keyspace):
        rows_moved = update.statistics.rows_moved
    assert rows_moved == 2 * len(KEYS)
    counts = {number: node.status().rows_streamed for number, node in cluster.nodes.items()}
    assert counts == dict.fromkeys(cluster.nodes, len(KEYS)) | {holder: rows_moved}


@pytest.mark.slow
@in_cluster
async def test_both_sides_of_a_handoff_count_each_row_once(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(1)
    await cluster.start(2)
    await cluster.settle()
    assert cluster[1].status().rows_streamed == cluster[2].status().rows_streamed == cluster.stores[2].row_count > 0


@pytest.mark.slow
@in_cluster
async def test_removed_member_is_forgotten_among_those_that_lagged(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    host_id, exchange = cluster.host_id(4), cluster[1]._exchange
    await cluster.kill(4)
    await asyncio.sleep(40)
    assert host_id in exchange.lagged_at
    await cluster[1].commands.remove(host_id)
    await cluster.wait_until(lambda: host_id not in exchange.lagged_at)


@pytest.mark.slow
@in_cluster
async def test_restarted_node_counts_every_member_among_those_that_may_have_lagged(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(2)
    assert not cluster[1]._exchange.lagged_at
    await cluster.kill(1)
    await cluster.start(1)
    await cluster.wait_until(lambda: len(cluster[1]._exchange.lagged_at) == 2)


@pytest.mark.slow
@in_cluster
async def test_member_needs_a_repair_until_all_of_its_partitions_have_had_one(cluster: ShardedCluster) -> None:
    async def list_marks(observer: int) -> list[str]:
        await asyncio.sleep(5)
        node = cluster[observer]
        overview: Any = build_ring_overview(node._context, node.status(), "", node._exchange.lagged_at)
        return [member["endpoint"] for member in overview["members"] if member["needs_repair"]]

    async def repair(*ranges: TokenRange) -> None:
        service = cluster[1].engine
        updates = [update async for update in service.repair(*service.keyspaces, RepairOptions(token_ranges=ranges))]
        assert updates[-1].state is RepairState.COMPLETED

    await cluster.grow_and_fill(4)
    await cluster.kill(3)
    await cluster.write(KEYS)
    await cluster.start(3)
    assert await list_marks(1) == [cluster.endpoint(3)]
    await repair(*(PARTITION_RANGES[part] for part in sorted(cluster[1].roster.owned_partitions[cluster.host_id(1)])))
    assert await list_marks(1) == [cluster.endpoint(3)]
    await repair()
    assert await list_marks(1) == []
    await cluster.kill(1)
    await cluster.start(1)
    assert await list_marks(1) == [cluster.endpoint(1)]
    await repair()
    await cluster[4].commands.decommission()
    assert await list_marks(2) == []
    await cluster.kill(1)
    assert await list_marks(2) == []


@pytest.mark.slow
@in_cluster
async def test_gauges_count_partitions_and_not_their_views(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    lost_counts = [len({cluster.host_id(3), cluster.host_id(4)} & set(owners)) for owners in cluster[1].roster.owners]
    await cluster.kill(3, 4)
    await asyncio.sleep(60)
    metrics = cluster[1].gossiper.metrics
    assert metrics.value("kvstore_partitions_unavailable", keyspace="default") == lost_counts.count(2)
    assert metrics.value("kvstore_partitions_underreplicated", keyspace="default") == PARTITIONS
