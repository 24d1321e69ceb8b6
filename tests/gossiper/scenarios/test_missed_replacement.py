"""A member that was absent during a replacement must catch up, although its peers have dropped the old node."""

from __future__ import annotations

import asyncio

import pytest
from members import Members, cluster_of


@pytest.mark.parametrize("index", range(2, 8))
@cluster_of(12)
async def test_member_that_missed_the_conviction_drops_the_replaced_node(cluster: Members, index: int) -> None:
    """No peer can vote on the old node any longer, and most members do not even watch it."""
    seed, absent, old = cluster.nodes[0], cluster.nodes[1], cluster.nodes[index]
    cluster.pause(absent)
    await cluster.kill(old)
    await cluster.wait_for_view(old, "down", by=[seed])
    await cluster.start_node(replace=old.endpoint)
    await asyncio.sleep(10)
    cluster.resume(absent)
    await cluster.wait_for_view(old, "missing", within_seconds=30)
    await cluster.converged()


@cluster_of(3)
async def test_replaced_node_is_dropped_although_its_successor_no_longer_names_it(cluster: Members) -> None:
    seed, absent, old = cluster.nodes
    await cluster.crash(old)
    cluster.pause(absent)
    new = await cluster.start_node(replace=old.endpoint)
    await cluster.wait_for_view(old, "missing", by=[seed])
    await cluster.stop(new)
    cluster.split([seed], [absent, new])
    cluster.resume(absent)
    await cluster.restart(new, replace=None, seeds=(absent.endpoint,))
    cluster.network.heal_all()
    await cluster.wait_for_view(old, "missing", within_seconds=60)


@cluster_of(3)
async def test_member_that_replies_stays_alive_although_a_peer_has_dropped_it(cluster: Members) -> None:
    seed, witness, old = cluster.nodes
    cluster.split([seed], [witness, old])
    for member in (witness, old):
        cluster.network.cut(member.endpoint, "10.0.0.9:7000")
    await cluster.wait_for_view(old, "down", by=[seed])
    new = await cluster.start_node("10.0.0.9:7000", replace=old.endpoint)
    await cluster.wait_for_view(old, "missing", by=[seed])
    cluster.network.heal_all()
    cluster.split([seed, new], [old])
    await cluster.assert_view_stays(old, "alive", by=[witness], seconds=90)
    await cluster.heal()


@pytest.mark.parametrize("status", ["LEFT", "shutdown"])
@cluster_of(3)
async def test_member_that_missed_a_move_keeps_the_new_address_although_it_has_ended(
    cluster: Members, status: str
) -> None:
    """The absent member first prefers the old address, because it has not noticed the crash there."""
    _, absent, old = cluster.nodes
    cluster.pause(absent)
    await cluster.kill(old)
    new = await cluster.restart(old, listen="10.0.0.9:7000")
    await cluster.wait_for_view(old, "missing", by=cluster.nodes)
    if status == "LEFT":
        await new.leave()
    await cluster.stop(new)
    cluster.resume(absent)
    await asyncio.sleep(120)
    await cluster.assert_view_stays(new, "down", status)
    await cluster.assert_view_stays(old, "missing")


@cluster_of(12)
async def test_ended_copy_of_a_running_node_is_dropped_for_good(cluster: Members) -> None:
    """The absent member returns with the copy still alive. Most members have had no contact with the original."""
    *near, witness, absent = cluster.nodes
    original, endpoint = near[1], "10.0.0.99:7000"
    cluster.split(near, [witness, absent])
    for member in near:
        cluster.network.cut(member.endpoint, endpoint)
    await asyncio.sleep(60)
    copy = await cluster.start_node(endpoint, host_id=original.info().host_id, seeds=(absent.endpoint,))
    await cluster.wait_for_view(copy, "alive", by=[witness, absent])
    cluster.pause(absent)
    await cluster.stop(copy)
    cluster.network.heal_all()
    await asyncio.sleep(200)
    informed = [member for member in near if cluster.get_events(member, copy)]
    assert len(informed) > 1
    cluster.resume(absent)
    await asyncio.sleep(100)
    await cluster.wait_for_view(original, "alive")
    for member in informed:
        assert cluster.get_events(member, copy) == ["joined", "forgotten: silent"]
