"""Process pauses and clock jumps: which members are convicted, and how gossip rounds continue."""

import asyncio

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper
from gossiper.testing import VirtualClock


def count_rounds(member: AsyncGossiper) -> float:
    """Return the number of gossip rounds that ``member`` has run."""
    return member.metrics.value("gossiper_rounds_total")


@cluster_of(3)
async def test_long_pause_convicts_only_the_paused_member(cluster: Members) -> None:
    a, b, c = cluster.nodes
    cluster.pause(c)
    await cluster.wait_for_view(c, "down")
    await asyncio.sleep(20)
    cluster.resume(c)
    await cluster.wait_for_view(c, "alive", within_seconds=10)
    await cluster.assert_stays_converged()
    assert cluster.get_events(a, c) == ["joined", "alive", "dead: convicted", "alive"]
    assert cluster.get_events(c, a) == cluster.get_events(c, b) == ["joined", "alive"]


@cluster_of(3)
async def test_short_pause_causes_no_conviction(cluster: Members) -> None:
    """A short pause, such as one for garbage collection, does not cause any member to be convicted."""
    c = cluster.nodes[2]
    await asyncio.sleep(10)
    cluster.pause(c)
    await cluster.assert_view_stays(c, "alive", seconds=2.5)
    cluster.resume(c)
    await cluster.assert_stays_converged(20)


@pytest.mark.slow
@pytest.mark.parametrize(("interval_seconds", "detection"), [(1.0, "monitors"), (0.1, "monitors"), (0.1, "heartbeats")])
@cluster_of(0)
async def test_pause_of_entire_machine_causes_no_conviction(
    cluster: Members, interval_seconds: float, detection: str
) -> None:
    for _ in range(3):
        await cluster.start_node(interval_seconds=interval_seconds, failure_detection=detection)
    await cluster.converged()
    await asyncio.sleep(5)
    for seconds in (0.9, 4.9, 30.0):
        cluster.clocks[cluster.nodes[0].endpoint].stall(seconds)
        await asyncio.sleep(3 + 5 * interval_seconds)
    for observer in cluster.nodes:
        assert all("dead: convicted" not in cluster.get_events(observer, member) for member in cluster.nodes)


@cluster_of(2, interval_seconds=10.0, failure_detection="heartbeats")
async def test_long_interval_is_not_mistaken_for_pause(cluster: Members) -> None:
    a, b = cluster.nodes
    await cluster.crash(b)
    assert a.metrics.value("gossiper_local_pauses_total") == 0


@cluster_of(1)
async def test_rounds_stay_on_schedule(cluster: Members) -> None:
    """Wall-clock jumps have no effect, and a pause is followed by one round instead of all the missed ones."""
    (member,) = cluster.nodes
    clock = cluster.clocks[member.endpoint]
    await asyncio.sleep(0.5)  # between two rounds
    for jump in (3600.0, -7200.0, 86_400.0, -1e6):
        rounds_before = count_rounds(member)
        clock.jump_wall(jump)
        await asyncio.sleep(20)
        assert count_rounds(member) == rounds_before + 20
    rounds_before = count_rounds(member)
    clock.stall(100)
    await asyncio.sleep(0.1)
    assert count_rounds(member) == rounds_before + 1
    assert member.info().heartbeat >= 180, "the heartbeat should count elapsed time, not rounds"
    await asyncio.sleep(10)
    assert count_rounds(member) == rounds_before + 11


@pytest.mark.slow
@pytest.mark.parametrize("days", [10, 0.5, -20_000])
@pytest.mark.parametrize("corrected_count", [2, 3])
@cluster_of(0)
async def test_gossip_continues_when_wrong_clocks_are_corrected(
    cluster: Members, days: float, corrected_count: int
) -> None:
    """Gossip continues when NTP corrects the wall clocks, as it does on machines without a real-time clock."""
    for number in range(1, 4):
        clock = VirtualClock(offset_seconds=days * 86_400)
        cluster.clocks[f"10.0.0.{number}:7000"] = clock
        await cluster.start_node(clock=clock.now)
    await cluster.converged()
    nodes = cluster.nodes
    for node in nodes[:corrected_count]:
        cluster.clocks[node.endpoint].offset_seconds = 0.0
    for value in ("new", "newer"):
        await nodes[0].publish({"key": value})
        await cluster.converged()
        await cluster.assert_stays_converged(30)
