"""Tests of a cluster whose automatic repairs an operator has paused."""

import asyncio

import pytest
from sharded_nodes import KEYS, ShardedCluster, in_cluster

from antientropy import SchedulerSettings

pytestmark = pytest.mark.slow


@in_cluster
async def test_node_that_missed_the_pause_catches_up_only_after_the_resume(cluster: ShardedCluster) -> None:
    cluster.schedule = SchedulerSettings(period_seconds=60)
    await cluster.grow_and_fill(3)
    await cluster.kill(1)
    await cluster[2].engine.pause.set_paused(is_paused=True)
    await asyncio.sleep(20)
    await cluster.write(KEYS, deleted=True)
    await cluster.kill(2, 3)
    await cluster.start(1, 2, 3)
    await cluster[1].wait_ready(timeout_seconds=60)
    await asyncio.sleep(150)
    assert cluster.stores[1].tombstone_count == 0
    await cluster[3].engine.pause.set_paused(is_paused=False)
    await cluster.wait_until(lambda: all(row.deleted for row in cluster.stores[1].scan()))


@in_cluster
async def test_nodes_join_and_leave_during_a_pause(cluster: ShardedCluster) -> None:
    cluster.schedule = SchedulerSettings()
    await cluster.grow_and_fill(3)
    await cluster[1].engine.pause.set_paused(is_paused=True)
    await cluster.start(4)
    await cluster[4].wait_ready(timeout_seconds=100)
    await cluster[1].commands.decommission(timeout_seconds=200)
    await cluster.kill(1)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()
    assert cluster[4].scheduler.status().paused
