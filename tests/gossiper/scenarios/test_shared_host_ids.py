"""Members that share a host id, because one has moved or is a copy, are ordinary and distinct members."""

import asyncio

import pytest
from members import Members, cluster_of

from gossiper import LifecycleError

NEW_ENDPOINT = "10.0.0.9:7000"


@cluster_of(2)
async def test_copies_are_distinct_members(cluster: Members) -> None:
    seed, original = cluster.nodes
    for _ in range(2):
        await cluster.start_node(host_id=original.host_id)
    await cluster.converged()
    await cluster.assert_stays_converged(30)
    owners = [[node.owner(str(key)) for key in range(100)] for node in cluster.nodes]
    (endpoints,) = {tuple(owner.endpoint for owner in row if owner) for row in owners}
    assert set(endpoints) == {node.endpoint for node in cluster.nodes}
    with pytest.raises(ValueError, match="3 live"):
        await seed.explain(original.host_id)

    copy = cluster.nodes[-1]
    await cluster.crash(copy)
    with pytest.raises(LifecycleError, match="assassinate"):
        seed.remove(copy.host_id)
    seed.assassinate(copy.endpoint)
    await cluster.wait_for_view(copy, "LEFT")
    await cluster.assert_view_stays(original, "alive", "NORMAL")


@cluster_of(2)
async def test_copy_that_has_left_does_not_conceal_the_failure_of_the_original(cluster: Members) -> None:
    seed, original = cluster.nodes
    copy = await cluster.start_node(host_id=original.host_id)
    await cluster.converged()
    await copy.leave()
    await cluster.stop(copy)
    await cluster.crash(original)
    assert original.endpoint in [view.endpoint for view in seed.members(alive=False)]


@cluster_of(3)
async def test_former_address_is_not_listed_and_is_removed_with_the_member(cluster: Members) -> None:
    a, b, old = cluster.nodes
    await cluster.crash(old)
    new = await cluster.restart(old, listen=NEW_ENDPOINT)
    await cluster.converged()
    for node in cluster.nodes:
        assert [view.endpoint for view in node.members()] == [a.endpoint, b.endpoint, NEW_ENDPOINT]
    await cluster.crash(new)
    a.remove(new.host_id)
    await asyncio.sleep(5)
    views = map(b.member, (old.endpoint, NEW_ENDPOINT))
    assert [view and view.status for view in views] == ["removed", "removed"]
