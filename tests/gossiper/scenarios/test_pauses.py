"""Processes that stand still, and clocks that jump: who is convicted for it, and how the rounds go on."""

from __future__ import annotations

import asyncio

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper
from gossiper.testing import VirtualClock


def rounds(member: AsyncGossiper) -> float:
    """Rounds that a member has run."""
    return member.metrics.value("gossiper_rounds_total")


@cluster_of(3)
async def test_a_long_pause_convicts_the_member_that_paused_and_nobody_else(cluster: Members) -> None:
    a, b, c = cluster.nodes
    cluster.pause(c)
    await cluster.see(c, "down")
    await asyncio.sleep(20)
    cluster.resume(c)
    await cluster.see(c, "alive", within_seconds=10)
    await cluster.still_agree()
    assert cluster.told(a, c) == ["joined", "alive", "dead: convicted", "alive"]
    assert cluster.told(c, a) == cluster.told(c, b) == ["joined", "alive"]


@cluster_of(3)
async def test_a_short_pause_convicts_nobody(cluster: Members) -> None:
    """As a collection of garbage makes it."""
    c = cluster.nodes[2]
    await asyncio.sleep(10)
    cluster.pause(c)
    await cluster.still_see(c, "alive", seconds=2.5)
    cluster.resume(c)
    await cluster.still_agree(20)


@pytest.mark.parametrize(("interval_seconds", "detection"), [(1.0, "monitors"), (0.1, "monitors"), (0.1, "heartbeats")])
@cluster_of(0)
async def test_nobody_is_convicted_when_the_whole_machine_stood_still(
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
        assert all("dead: convicted" not in cluster.told(observer, member) for member in cluster.nodes)


@cluster_of(2, interval_seconds=10.0, failure_detection="heartbeats")
async def test_rounds_that_are_far_apart_are_no_pauses(cluster: Members) -> None:
    a, b = cluster.nodes
    await cluster.crash(b)
    assert a.metrics.value("gossiper_local_pauses_total") == 0


@cluster_of(1)
async def test_rounds_keep_their_rhythm(cluster: Members) -> None:
    """The wall clock does not matter, and after a pause one round is run, not all that were missed."""
    (member,) = cluster.nodes
    clock = cluster.clocks[member.endpoint]
    await asyncio.sleep(0.5)  # between two rounds
    for jump in (3600.0, -7200.0, 86_400.0, -1e6):
        before = rounds(member)
        clock.jump_wall(jump)
        await asyncio.sleep(20)
        assert rounds(member) == before + 20
    before = rounds(member)
    clock.stall(100)
    await asyncio.sleep(0.1)
    assert rounds(member) == before + 1
    assert member.info().heartbeat >= 180, "the heartbeat tells the time, not the rounds"
    await asyncio.sleep(10)
    assert rounds(member) == before + 11


@pytest.mark.parametrize("days", [10, 0.5, -20_000])
@pytest.mark.parametrize("corrected", [2, 3])
@cluster_of(0)
async def test_all_goes_on_when_clocks_that_were_wrong_at_the_start_are_set_right(
    cluster: Members, days: float, corrected: int
) -> None:
    """As on machines without a clock of their own, until NTP answers."""
    for number in range(1, 4):
        clock = VirtualClock(offset_seconds=days * 86_400)
        cluster.clocks[f"10.0.0.{number}:7000"] = clock
        await cluster.start_node(clock=clock.now)
    await cluster.converged()
    nodes = cluster.nodes
    for node in nodes[:corrected]:
        cluster.clocks[node.endpoint].offset_seconds = 0.0
    for value in ("new", "newer"):
        await nodes[0].publish({"key": value})
        await cluster.converged()
        await cluster.still_agree(30)
