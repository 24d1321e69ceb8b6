"""Tests that a member which reports that it is slow gets more time from all of its peers."""

from __future__ import annotations

import asyncio

import pytest
from engine_cluster import make_monitored_cluster

from gossiper.core.effects import SendFailed, TimerDue
from gossiper.core.messages import Rumour
from gossiper.limits import HEALTH_SCORE_MAX
from gossiper.testing import MemoryCluster, run


@pytest.mark.parametrize("is_watcher_running", [True, False])
def test_conviction_waits_for_a_running_watcher_that_knows_the_member_is_slow(is_watcher_running: bool) -> None:
    cluster, member = make_monitored_cluster(8), "10.0.0.3:7000"
    engine = cluster.engines[member]
    watcher, coordinator, *_ = engine.monitors.find_monitors(engine.state.local_slot)
    engine.monitors.health.score = HEALTH_SCORE_MAX
    cluster.run(1)
    del cluster.engines[member]
    if not is_watcher_running:
        del cluster.engines[watcher]
    cluster.dispatch(coordinator, SendFailed(member, Rumour(cluster.engines[coordinator].state.sender, ()), "deadline"))
    cluster.run(12)
    assert ("down" in cluster.get_liveness(member)) != is_watcher_running
    cluster.run(15)
    assert cluster.get_liveness(member) == {"down"}


def test_watcher_learns_of_a_late_round_before_that_round_runs() -> None:
    cluster, member = make_monitored_cluster(2), "10.0.0.1:7000"
    cluster.time += 1.5
    cluster.dispatch(member, TimerDue())
    table = cluster.engines["10.0.0.0:7000"].state.table
    assert table.health_score[table.find_slot(member)] == cluster.engines[member].monitors.health.score > 0


def test_calls_to_a_slow_member_have_longer_deadlines() -> None:
    """Otherwise no reply would arrive in time, and each probe would be followed by another."""

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            observer, member = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            member._runner.engine.monitors.health.start_round = lambda *_, **__: None  # type: ignore[method-assign]
            member._runner.engine.monitors.health.score = HEALTH_SCORE_MAX
            await asyncio.sleep(3.0)
            cluster.network.delay(observer.endpoint, member.endpoint, 2.0)
            await asyncio.sleep(30.0)
            table = observer._runner.engine.state.table
            assert table.probe_failed_at[table.find_slot(member.endpoint)] < 0
            assert observer.is_alive(member.endpoint)

    run(scenario())
