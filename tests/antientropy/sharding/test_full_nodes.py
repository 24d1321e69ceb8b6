"""Tests of handoffs that involve a node whose store is full."""

import asyncio
from contextlib import AbstractContextManager
from unittest.mock import Mock, patch

import pytest
from sharded_nodes import KEYS, ShardedCluster, in_cluster

from antientropy import StoreFullError
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.core.roster import PartitionState
from antientropy.sharding.errors import ClusterError

ROW_METHODS = ("write", "apply", "apply_batch")


def fill_disk(
    cluster: ShardedCluster, number: int, methods: tuple[str, ...] = ROW_METHODS
) -> AbstractContextManager[object]:
    fail = Mock(side_effect=StoreFullError("no space left"))
    return patch.dict(vars(cluster.stores[number]), dict.fromkeys(methods, fail))


async def start_decommission(cluster: ShardedCluster, number: int) -> None:
    with pytest.raises(ClusterError, match="timed out"):
        await cluster[number].commands.decommission(timeout_seconds=1)


@pytest.mark.slow
@in_cluster
async def test_full_node_that_missed_writes_leaves_and_passes_on_its_rows(
    cluster: ShardedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.grow_and_fill(4)
    partition = cluster[4].roster.members[cluster.host_id(4)].find_partitions(PartitionState.COMPLETE)[0]
    keys = [key for number in range(10_000) if partition_of(key := b"row%d" % number) == partition]
    for key in keys[:10]:
        cluster.truth[key] = cluster.stores[4].put(key, b"only here", version_min=cluster.truth[KEYS[0]].version)
    with fill_disk(cluster, 4):
        await cluster.write(KEYS + keys[10:])
        await asyncio.sleep(20)
        await cluster[4].commands.decommission(timeout_seconds=100)
    assert not any(record.exc_info for record in caplog.records), "a retry has hidden an error"
    await cluster.kill(4)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_deletes_that_a_leaving_node_missed_survive_a_cancelled_decommission(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    # Without a release, the node repeats its repair with all replicas. Two confirmed ones would purge the tombstones.
    with fill_disk(cluster, 4), patch("antientropy.sharding.handoff.can_release", return_value=False):
        await cluster.write(KEYS, deleted=True)
        await asyncio.sleep(20)
        with pytest.raises(ClusterError, match="timed out"):
            await cluster[4].commands.decommission(timeout_seconds=40)
        assert cluster[4].roster.members[cluster.host_id(4)].find_partitions(PartitionState.DRAINING)
        await cluster[4].commands.cancel_decommission()
    await cluster.settle()
    for store in cluster.stores.values():
        assert all(row.deleted for row in store.scan())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["write_metadata", "drop_range"])
@in_cluster
async def test_node_that_is_too_full_to_leave_is_removed_as_advised(cluster: ShardedCluster, method: str) -> None:
    await cluster.grow_and_fill(4)
    await start_decommission(cluster, 4)
    with fill_disk(cluster, 4, (*ROW_METHODS, method)):
        with pytest.raises(ClusterError, match=f"{cluster.endpoint(4)} is full.*removenode {cluster.host_id(4)}"):
            await cluster[4].commands.decommission(timeout_seconds=30)
        await cluster.kill(4)
    await asyncio.sleep(40)
    await cluster[1].commands.remove(cluster.host_id(4))
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_decommission_that_cannot_be_saved_names_the_way_out(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    with fill_disk(cluster, 4, ("write_metadata",)), pytest.raises(StoreFullError, match="removenode"):
        await cluster[4].commands.decommission()


@pytest.mark.slow
@pytest.mark.parametrize("methods", [ROW_METHODS, ("write_metadata",)])
@in_cluster
async def test_full_node_that_stays_is_named_until_it_has_room(
    cluster: ShardedCluster, methods: tuple[str, ...]
) -> None:
    await cluster.grow_and_fill(4)
    with (
        fill_disk(cluster, 3, methods),
        pytest.raises(ClusterError, match=f"{cluster.endpoint(3)} is full.*make room") as caught,
    ):
        await cluster[4].commands.decommission(force=True, timeout_seconds=20)
    assert f"--cancel on {cluster.endpoint(4)}" in str(caught.value)
    assert "removenode" not in str(caught.value)
    await cluster[4].commands.decommission(timeout_seconds=200)
    await cluster.kill(4)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_higher_factor_that_blocks_on_a_full_node_is_reverted_as_advised(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    with fill_disk(cluster, 3):
        await cluster[1].commands.set_replication_factor(4)
        await cluster.wait_until(lambda: "setreplicationfactor 3" in cluster[1].status().blocker)
        await cluster[1].commands.set_replication_factor(3)
        await cluster.wait_until(lambda: not cluster[1].roster.is_changing_factor)
        await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_decommission_that_blocks_on_a_full_node_is_cancelled_as_advised(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    with fill_disk(cluster, 3):
        with pytest.raises(ClusterError, match="--cancel"):
            await cluster[4].commands.decommission(timeout_seconds=20)
        await cluster[4].commands.cancel_decommission()
        await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_decommission_names_the_full_node_that_it_cannot_count(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    with (
        fill_disk(cluster, 3, ("write_metadata",)),
        pytest.raises(ClusterError, match=f"{cluster.endpoint(3)} is full"),
    ):
        await cluster[4].commands.decommission()


@pytest.mark.slow
@in_cluster
async def test_full_node_is_named_without_a_gap_while_clients_write(cluster: ShardedCluster) -> None:
    async def copy_slowly(*_arguments: object) -> None:
        await asyncio.sleep(50)  # Each attempt spans a checkpoint.
        raise StoreFullError("no space left")

    await cluster.grow_and_fill(4)
    with patch.object(cluster[3].engine, "copy", copy_slowly):
        await start_decommission(cluster, 4)
        for second in range(180):
            await cluster.write(KEYS[:1])
            assert second < 120 or "is full" in cluster[3].status().blocker
