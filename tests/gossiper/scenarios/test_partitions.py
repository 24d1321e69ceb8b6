"""Links that are cut, slow, or lose single messages: who is held dead for it, and how all agree again."""

from __future__ import annotations

import asyncio

import pytest
from members import Members, cluster_of, late

CONVICTED_AND_BACK = ["joined", "alive", "dead: convicted", "alive"]


@cluster_of(4, push_fanout=0)
async def test_both_halves_of_a_partition_agree_again(cluster: Members) -> None:
    """Also on values that were published or deleted meanwhile, and on a member that restarted."""
    a, b, c, d = cluster.nodes
    await a.publish({"color": "red", "size": "1"})
    await cluster.converged()
    cluster.split([a, b], [c, d])
    for node, others in ((a, [c, d]), (b, [c, d]), (c, [a, b]), (d, [a, b])):
        await cluster.see(node, "down", by=others)
    await a.publish({"color": None, "size": "2"})
    await c.publish({"side": "right"})
    await b.disable_gossip()
    await b.enable_gossip()
    await cluster.converged(a, b)
    await cluster.heal()
    for observer in cluster.nodes:
        view = observer.member(a.endpoint)
        assert view is not None
        assert (view.get("color"), view.get("size")) == (None, "2")
    await cluster.still_agree()
    assert cluster.told(c, a) == CONVICTED_AND_BACK
    assert cluster.told(c, b) == ["joined", "alive", "dead: convicted", "restarted", "alive"]
    assert cluster.told(a, b)[-3:] == ["dead: shutdown", "restarted", "alive"]


@cluster_of(3)
async def test_a_member_that_nobody_hears_is_convicted_and_comes_back_with_its_link(cluster: Members) -> None:
    a, b, c = cluster.nodes
    for other in (a, b):
        cluster.network.cut(c.endpoint, other.endpoint, both=False)
    await cluster.see(c, "down", by=[a, b])
    await cluster.see(a, "alive", by=[b])
    await cluster.heal()
    assert cluster.told(a, c) == CONVICTED_AND_BACK


@pytest.mark.parametrize("link", ["lost one way", "slow"])
@cluster_of(3)
async def test_nobody_is_convicted_for_a_bad_link(cluster: Members, link: str) -> None:
    a, b, c = cluster.nodes
    if link == "slow":
        for other in (a, c):
            cluster.network.delay(b.endpoint, other.endpoint, 0.4)
    else:
        cluster.network.cut(a.endpoint, b.endpoint, both=False)
    await a.publish({"n": "1"})
    await b.publish({"n": "2"})
    await cluster.converged()
    await cluster.still_agree(30)
    await cluster.kill(b)
    await cluster.see(b, "down", within_seconds=20)


@cluster_of(3)
async def test_values_that_arrive_late_and_in_another_order_leave_no_gap(cluster: Members) -> None:
    a, _, c = cluster.nodes
    delays = iter((9.0, 3.0, 6.0) * 1000)
    cluster.network.faults = lambda crossing: late(next(delays)) if crossing.destination == c.endpoint else None
    for key, value in (("one", "1"), ("two", "1"), ("one", "2"), ("three", "3")):
        await a.publish({key: value})
        await asyncio.sleep(1)
    await cluster.heal()
    await cluster.still_agree(20)


@cluster_of(18, conviction="majority")
async def test_a_majority_convicts_many_that_hang_at_once(cluster: Members) -> None:
    """ECHOs to them must not use up what a member may have under way: the others have to hear of the suspicions."""
    hanging, live = cluster.nodes[:8], cluster.nodes[8:]
    for node in hanging:
        cluster.network.hang(node.endpoint)
    for node in hanging:
        await cluster.see(node, "down", by=live, within_seconds=15)
    assert all(observer.is_alive(node.endpoint) for observer in live for node in live)
