"""Who owns a key and who leads, while members start, die, stop serving and are cut off from each other."""

from __future__ import annotations

import asyncio

import pytest
from members import Members, cluster_of

from gossiper import Owner

WORKERS = (("role", "worker"),)


def own_leaders(cluster: Members) -> list[Owner]:
    """The answers of members that see themselves as the leader."""
    answers = [member.leader("worker") for member in cluster.nodes]
    return [answer for answer in answers if answer is not None and answer.is_local]


@pytest.mark.parametrize("seed_count", [1, 5])
@cluster_of(0, states=WORKERS)
async def test_at_a_cold_start_nobody_leads_before_all_know_each_other(cluster: Members, seed_count: int) -> None:
    endpoints = [f"10.0.0.{number}:7000" for number in range(1, 6)]
    seeds = tuple(endpoints[:seed_count])
    async with asyncio.TaskGroup() as tasks:
        for endpoint in endpoints:
            tasks.create_task(cluster.start_node(endpoint, seeds=seeds))
        while len(cluster.nodes) < 5 or not all(member.leader("worker") for member in cluster.nodes):
            assert len(own_leaders(cluster)) <= 1
            await asyncio.sleep(0.05)
    leaders = {leader.endpoint for member in cluster.nodes if (leader := member.leader("worker"))}
    assert len(leaders) == 1


@cluster_of(5, states=WORKERS)
async def test_the_keys_of_a_killed_owner_go_to_the_next(cluster: Members) -> None:
    await cluster.still_agree(5)
    a, *_ = cluster.nodes
    owner, second, third = a.owners("job", 3)
    assert len({owner.endpoint, second.endpoint, third.endpoint}) == 3
    killed = cluster.node(owner.endpoint)
    await cluster.crash(killed)
    for member in cluster.nodes:
        assert [answer.endpoint for answer in member.owners("job", 2)] == [second.endpoint, third.endpoint]
    await cluster.restart(killed)
    await cluster.converged()
    assert cluster.node(owner.endpoint).owner("job") is None, "it has just started"
    await cluster.still_agree(5)
    assert {answer.endpoint for member in cluster.nodes if (answer := member.owner("job"))} == {owner.endpoint}


@cluster_of(3, states=WORKERS)
async def test_filters_follow_what_members_say_of_themselves(cluster: Members) -> None:
    await cluster.still_agree(5)
    a, b, _ = cluster.nodes
    assert a.leader("scheduler") is None
    await b.publish({"role": "scheduler"})
    await cluster.converged()
    assert [(leader := member.leader("scheduler")) and leader.endpoint for member in cluster.nodes] == [b.endpoint] * 3
    b.set_health(serving=False, reason="full")
    await cluster.converged()
    assert a.leader("scheduler") is None
    assert a.owner("x", where=("role", "scheduler")) is not None
    await b.disable_gossip()
    assert b.owners("x", 3) == ()


@pytest.mark.parametrize("size", [2, 5])
@cluster_of(0, states=WORKERS)
async def test_a_store_refuses_a_leader_that_is_cut_off(cluster: Members, size: int) -> None:
    """It keeps the greatest epoch. From the first write of the new leader on, it takes none of the old one."""
    for _ in range(size):
        await cluster.start_node()
    await cluster.converged()
    await cluster.still_agree(5)
    (old,) = own_leaders(cluster)
    cluster.split([cluster.node(old.endpoint)], [node for node in cluster.nodes if node.endpoint != old.endpoint])
    epoch, writers = 0, [old.endpoint]
    for _ in range(200):
        for leader in own_leaders(cluster):
            if leader.epoch >= epoch:
                epoch = leader.epoch
                writers += [leader.endpoint] if writers[-1] != leader.endpoint else []
        await asyncio.sleep(0.1)
    assert len(own_leaders(cluster)) == 2
    assert len(writers) <= 2
    assert size == 2 or len(writers) == 2, "most members are with the new leader"
    await cluster.heal()
    await asyncio.sleep(3)
    (leader,) = own_leaders(cluster)
    assert leader.endpoint == old.endpoint
    assert leader.epoch > epoch
