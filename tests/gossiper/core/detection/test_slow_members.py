"""Tests that a member which reports that it is slow gets more time from all of its peers."""

import asyncio

import pytest
from engine_cluster import make_monitored_cluster

from gossiper.core.model.effects import SendFailed, TimerDue
from gossiper.core.model.messages import Rumour
from gossiper.limits import HEALTH_SCORE_MAX
from gossiper.testing import Crossing, Fault, FaultKind, MemoryCluster, run


@pytest.mark.slow
@pytest.mark.parametrize("is_watcher_running", [True, False])
def test_conviction_waits_for_a_running_watcher_that_knows_the_member_is_slow(is_watcher_running: bool) -> None:
    cluster, member = make_monitored_cluster(8), "10.0.0.3:7000"
    engine = cluster.engines[member]
    watcher, coordinator, *_ = engine.state.overlay.find_monitors(engine.state.table.local)
    engine.health.score = HEALTH_SCORE_MAX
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
    watched = cluster.engines["10.0.0.0:7000"].state.table.get(member)
    assert watched is not None
    assert watched.health_score == cluster.engines[member].health.score > 0


def test_calls_to_a_slow_member_have_longer_deadlines() -> None:
    """Otherwise no reply would arrive in time, and each probe would be followed by another."""

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            observer, member = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            member._runner.engine.health.start_round = lambda *_, **__: None  # type: ignore[method-assign]
            member._runner.engine.health.score = HEALTH_SCORE_MAX
            await asyncio.sleep(3.0)
            cluster.network.delay(observer.endpoint, member.endpoint, 2.0)
            await asyncio.sleep(30.0)
            explanation = await observer.explain(member.endpoint)
            assert "unanswered" not in {probe.kind for probe in explanation.probe_history}
            assert observer.is_alive(member.endpoint)

    run(scenario())


def test_member_whose_calls_queue_up_for_ten_seconds_is_not_convicted_when_its_stream_ends() -> None:
    """Inside gRPC, calls can wait while timers and open streams are punctual, so the member's score stays 0."""

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            _, member = [await cluster.start_node(seeds=("10.0.0.1:7000",)) for _ in range(2)]
            await cluster.converged()
            observer, deadline = cluster.nodes[0], asyncio.get_running_loop().time() + 30
            while not observer._runner.engine.detection.measure_silences(0.0):
                assert asyncio.get_running_loop().time() < deadline
                await asyncio.sleep(0.1)
            await asyncio.sleep(12)
            # Only the open stream passes, so no other heartbeat shows that the member is running.
            cluster.network.faults = lambda message: Fault(FaultKind.DROP) if message.is_request else None
            for _ in range(14):
                await asyncio.sleep(1)
                assert observer.is_alive(member.endpoint)
            cluster.network.faults = None

    run(scenario())


@pytest.mark.slow
def test_crowd_of_newcomers_neither_convicts_nor_floods_a_seed_that_answers_late() -> None:
    async def scenario() -> None:
        async with MemoryCluster(data_dir=None) as cluster:
            seed, loop = await cluster.start_node(), asyncio.get_running_loop()
            free_at, call_count = 0.0, 0

            def queue_calls(message: Crossing) -> Fault:
                nonlocal free_at, call_count
                if not (message.is_request and message.destination == seed.endpoint):
                    return Fault(FaultKind.DELAY, 0.002)
                free_at, call_count = max(free_at, loop.time()) + 0.15, call_count + 1
                return Fault(FaultKind.DELAY, free_at - loop.time())

            cluster.network.faults = queue_calls
            members = await asyncio.gather(*(cluster.start_node() for _ in range(30)))
            await cluster.converged(timeout_seconds=60)
            await asyncio.sleep(10)
            assert call_count <= 15 * len(members)
            assert max(member.verdict for node in members for member in node._runner.engine.state.table) == 1
            for node in cluster.nodes:
                await cluster.kill(node)

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("number", "seconds"), [(0, 40), (5, 19)], ids=["seed", "other member"])
def test_forming_cluster_waits_longer_after_any_sign_of_slowness(number: int, seconds: int) -> None:
    cluster, member = make_monitored_cluster(10), f"10.0.0.{number}:7000"
    del cluster.engines[member]
    for _ in range(seconds):
        for engine in cluster.engines.values():
            engine.health.raised_at = cluster.time
        cluster.run(1)
    assert cluster.get_liveness(member) == {"alive"}
    cluster.run(25)
    assert cluster.get_liveness(member) == {"down"}
