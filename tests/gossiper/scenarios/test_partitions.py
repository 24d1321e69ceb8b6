"""Partitioned, slow and lossy links: which members are convicted, and how the cluster converges afterwards."""

import asyncio
import itertools

import pytest
from members import Members, cluster_of, delay_by

CONVICTION_AND_RECOVERY_EVENTS = ["joined", "alive", "dead: convicted", "alive"]


@cluster_of(4)
async def test_both_sides_converge_after_partition(cluster: Members) -> None:
    """After a partition heals, both sides learn of the value changes and the restart that happened during it."""
    a, b, c, d = cluster.nodes
    await a.publish({"color": "red", "size": "1"})
    await cluster.converged()
    cluster.split([a, b], [c, d])
    for node, others in ((a, [c, d]), (b, [c, d]), (c, [a, b]), (d, [a, b])):
        await cluster.wait_for_view(node, "down", by=others)
    await a.publish({"color": None, "size": "2"})
    await c.publish({"side": "right"})
    await cluster.stop(b)
    b = await cluster.restart(b)
    await cluster.converged(a, b)
    await cluster.heal()
    for observer in cluster.nodes:
        view = observer.member(a.endpoint)
        assert view is not None
        assert (view.get("color"), view.get("size")) == (None, "2")
    await cluster.assert_stays_converged()
    assert cluster.get_events(c, a) == CONVICTION_AND_RECOVERY_EVENTS
    assert cluster.get_events(c, b) == ["joined", "alive", "dead: convicted", "restarted", "alive"]
    assert cluster.get_events(a, b)[-3:] == ["dead: shutdown", "restarted", "alive"]


@cluster_of(3)
async def test_member_that_cannot_send_is_convicted_and_recovers_when_healed(cluster: Members) -> None:
    a, b, c = cluster.nodes
    for other in (a, b):
        cluster.network.cut(c.endpoint, other.endpoint, both=False)
    await cluster.wait_for_view(c, "down", by=[a, b])
    await cluster.wait_for_view(a, "alive", by=[b])
    await cluster.heal()
    assert cluster.get_events(a, c) == CONVICTION_AND_RECOVERY_EVENTS


@pytest.mark.parametrize("link", ["lost one way", "slow"])
@cluster_of(3)
async def test_bad_link_causes_no_conviction(cluster: Members, link: str) -> None:
    a, b, c = cluster.nodes
    if link == "slow":
        for other in (a, c):
            cluster.network.delay(b.endpoint, other.endpoint, 0.4)
    else:
        cluster.network.cut(a.endpoint, b.endpoint, both=False)
    await a.publish({"n": "1"})
    await b.publish({"n": "2"})
    await cluster.converged()
    await cluster.assert_stays_converged(30)
    await cluster.kill(b)
    await cluster.wait_for_view(b, "down", within_seconds=20)


@cluster_of(3)
async def test_delayed_and_reordered_values_leave_no_gap(cluster: Members) -> None:
    a, _, c = cluster.nodes
    delays = iter((9.0, 3.0, 6.0) * 1000)
    cluster.network.faults = lambda crossing: delay_by(next(delays)) if crossing.destination == c.endpoint else None
    for key, value in (("one", "1"), ("two", "1"), ("one", "2"), ("three", "3")):
        await a.publish({key: value})
        await asyncio.sleep(1)
    await cluster.heal()
    await cluster.assert_stays_converged(20)


@pytest.mark.slow
@cluster_of(18)
async def test_many_members_that_hang_simultaneously_are_convicted(cluster: Members) -> None:
    """Probes to hung members must not exhaust the in-flight limit, because suspicions still have to be sent."""
    hung_nodes, live_nodes = cluster.nodes[:8], cluster.nodes[8:]
    for node in hung_nodes:
        cluster.network.hang(node.endpoint)
    for node in hung_nodes:
        await cluster.wait_for_view(node, "down", by=live_nodes, within_seconds=15)
    assert all(observer.is_alive(node.endpoint) for observer in live_nodes for node in live_nodes)


@pytest.mark.slow
@cluster_of(4)
@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
async def test_dead_member_is_convicted_although_only_one_survivor_reaches_both_others(
    cluster: Members, order: tuple[int, ...]
) -> None:
    _, left, right, victim = (cluster.nodes[index] for index in order)
    cluster.split([left], [right, victim])
    await asyncio.sleep(20)
    await cluster.kill(victim)
    cluster.network.kill(victim.endpoint, host=True)
    await cluster.wait_for_view(victim, "down", within_seconds=30)


@pytest.mark.slow
@cluster_of(12)
async def test_values_reach_members_that_can_call_only_one_hub(cluster: Members) -> None:
    hub, *leaves = cluster.nodes
    cluster.split(*([leaf] for leaf in leaves))
    await asyncio.sleep(30)
    await hub.publish({"color": "red"})
    await cluster.wait_until(lambda: all(leaf.members(where={"color": "red"}) for leaf in leaves), 5)


@cluster_of(3)
async def test_broadcast_that_a_live_neighbor_cannot_be_sent_is_reported(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    _, sender, receiver = cluster.nodes
    cluster.split([sender], [receiver])
    await sender.broadcast("deploy", b"v2")
    await asyncio.sleep(60)
    assert any("broadcast" in text and receiver.endpoint in text for text in caplog.messages)
