"""Key ownership and leadership while members start, crash, stop serving and are partitioned."""

from __future__ import annotations

import asyncio

import pytest
from members import Members, cluster_of

from gossiper import Owner

WORKERS = (("role", "worker"),)


def get_local_leaders(cluster: Members) -> list[Owner]:
    """Return the leader results of the members that consider themselves the leader."""
    leaders = [member.leader("worker") for member in cluster.nodes]
    return [result for result in leaders if result is not None and result.is_local]


@pytest.mark.parametrize("seed_count", [1, 5])
@cluster_of(0, states=WORKERS)
async def test_cold_start_never_has_two_leaders(cluster: Members, seed_count: int) -> None:
    endpoints = [f"10.0.0.{number}:7000" for number in range(1, 6)]
    seeds = tuple(endpoints[:seed_count])
    async with asyncio.TaskGroup() as tasks:
        for endpoint in endpoints:
            tasks.create_task(cluster.start_node(endpoint, seeds=seeds))
        while len(cluster.nodes) < 5 or not all(member.leader("worker") for member in cluster.nodes):
            assert len(get_local_leaders(cluster)) <= 1
            await asyncio.sleep(0.05)
    leaders = {leader.endpoint for member in cluster.nodes if (leader := member.leader("worker"))}
    assert len(leaders) == 1


@cluster_of(5, states=WORKERS)
async def test_keys_of_killed_owner_move_to_next_owner(cluster: Members) -> None:
    await cluster.assert_stays_converged(5)
    a, *_ = cluster.nodes
    owner, second, third = a.owners("job", 3)
    assert len({owner.endpoint, second.endpoint, third.endpoint}) == 3
    killed = cluster.node(owner.endpoint)
    await cluster.crash(killed)
    for member in cluster.nodes:
        assert [result.endpoint for result in member.owners("job", 2)] == [second.endpoint, third.endpoint]
    await cluster.restart(killed)
    await cluster.converged()
    assert cluster.node(owner.endpoint).owner("job") is None, "a node that has just started should report no owner"
    await cluster.assert_stays_converged(5)
    assert {result.endpoint for member in cluster.nodes if (result := member.owner("job"))} == {owner.endpoint}


@cluster_of(3, states=WORKERS)
async def test_filters_follow_published_state(cluster: Members) -> None:
    await cluster.assert_stays_converged(5)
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
async def test_epoch_fences_off_partitioned_leader(cluster: Members, size: int) -> None:
    """A store that tracks the highest epoch rejects the old leader's writes once the new leader has written."""
    for _ in range(size):
        await cluster.start_node()
    await cluster.converged()
    await cluster.assert_stays_converged(5)
    (old,) = get_local_leaders(cluster)
    cluster.split([cluster.node(old.endpoint)], [node for node in cluster.nodes if node.endpoint != old.endpoint])
    epoch, writers = 0, [old.endpoint]
    for _ in range(200):
        for leader in get_local_leaders(cluster):
            if leader.epoch >= epoch:
                epoch = leader.epoch
                writers += [leader.endpoint] if writers[-1] != leader.endpoint else []
        await asyncio.sleep(0.1)
    assert len(get_local_leaders(cluster)) == 2
    assert len(writers) <= 2
    assert size == 2 or len(writers) == 2, "the new leader on the majority side should take over"
    await cluster.heal()
    await asyncio.sleep(3)
    (leader,) = get_local_leaders(cluster)
    assert leader.endpoint == old.endpoint
    assert leader.epoch > epoch
