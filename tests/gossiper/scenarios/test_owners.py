"""Key ownership while members start, crash, stop serving and are partitioned."""

import asyncio

from members import Members, cluster_of, end_gossip

from gossiper import EndpointView
from gossiper.core.model.effects import Publish

WORKERS = (("role", "worker"),)


@cluster_of(5, metadata=WORKERS)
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
    await cluster.assert_stays_converged(5)
    assert {result.endpoint for member in cluster.nodes if (result := member.owner("job"))} == {owner.endpoint}


@cluster_of(3, metadata=WORKERS)
async def test_filters_follow_published_state(cluster: Members) -> None:
    await cluster.assert_stays_converged(5)
    a, b, _ = cluster.nodes
    assert a.leader("scheduler") is None
    await b.publish({"role": "scheduler"})
    await asyncio.sleep(1.5)
    assert [(leader := member.leader("scheduler")) and leader.endpoint for member in cluster.nodes] == [b.endpoint] * 3
    b.set_health(serving=False, reason="full")
    await cluster.converged()
    assert a.leader("scheduler") is None
    assert a.owner("x", where={"role": "scheduler"}) is not None
    await end_gossip(b)
    assert b.owners("x", 3) == ()


@cluster_of(4)
async def test_new_member_names_the_same_owners_as_the_others_at_once(cluster: Members) -> None:
    old, *_, dead = cluster.nodes
    await cluster.crash(dead)
    new = await cluster.start_node()
    await asyncio.sleep(0.3)
    for key in map(str, range(100)):
        owners = [member.owner(key) for member in (old, new)]
        assert len({owner.endpoint for owner in owners if owner}) == 1
        assert None not in owners


@cluster_of(3)
async def test_member_that_nobody_can_reach_owns_nothing(cluster: Members) -> None:
    cluster.block_calls_to("10.0.0.9:7000")
    new = await cluster.start_node("10.0.0.9:7000")
    await asyncio.sleep(5)
    assert {owner.endpoint for node in cluster.nodes for owner in node.owners("key", 9)} == {
        node.endpoint for node in cluster.nodes if node is not new
    }
    await cluster.stop(new)


@cluster_of(1, metadata=WORKERS)
async def test_change_during_the_first_use_of_a_filter_is_not_cached(cluster: Members) -> None:
    """Another thread calls ``owner``, and the protocol thread changes the filtered key in the middle of that call."""
    (member,) = cluster.nodes

    def list_members_before_change() -> tuple[EndpointView, ...]:
        views = member.members()
        member._runner.execute(Publish({"role": "other"}, 0))
        return views

    member._runner.engine.owners.find_owners(
        "key", 1, where=(("role", "worker"),), serving=None, members=list_members_before_change, member=member.member
    )
    assert member.owner("key", where={"role": "worker"}) is None
