"""Members that leave, are removed or replaced: all know it, nobody brings them back, and all forget them in the end."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, JoinError, LifecycleError, NotRunningError
from gossiper.core.application_states import GONE_EXPIRE_SECONDS
from gossiper.member.persistence import PEERS_NAME

NEW = "10.0.0.9:7000"
NEW_HOST_ID = "00000000-0000-4000-8000-000000000009"


async def replace(cluster: Members, dead: AsyncGossiper, endpoint: str = NEW, **settings: object) -> AsyncGossiper:
    """Start a new node in the place of a dead one."""
    return await cluster.start_node(endpoint, data_dir=None, host_id=NEW_HOST_ID, replace=dead.host_id, **settings)


# -- leaving ----------------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_a_member_that_leaves_says_who_knows_it(cluster: Members) -> None:
    a, b, c = cluster.nodes
    report = await c.leave(timeout_seconds=5)
    assert (sorted(report.informed_peers), report.uninformed_peers) == ([a.endpoint, b.endpoint], ())
    with pytest.raises(LifecycleError, match="got LEFT"):
        await c.enable_gossip()
    with pytest.raises(NotRunningError):
        await c.leave()
    await cluster.stop(c)
    await cluster.see(c, "down", "LEFT")
    assert cluster.told(a, c) == ["joined", "alive", "dead: LEFT", "left"]
    newcomer = await cluster.start_node()
    assert await newcomer.wait_settled(timeout_seconds=10), "nobody waits for a member that has left"
    with pytest.raises(JoinError, match="has left the cluster"):
        await cluster.restart(c)
    await cluster.restart(c, rejoin=True)
    await cluster.converged()


@pytest.mark.parametrize("is_cancelled", [False, True])
@cluster_of(3)
async def test_a_member_leaves_though_others_do_not_hear_of_it(cluster: Members, is_cancelled: bool) -> None:
    a, b, c = cluster.nodes
    cluster.split([a, c], [b])
    begun = asyncio.get_running_loop().time()
    leaving = asyncio.create_task(c.leave(timeout_seconds=3))
    if is_cancelled:
        await asyncio.sleep(2)
        leaving.cancel()
        await asyncio.wait([leaving])
    else:
        report = await leaving
        assert (report.informed_peers, report.uninformed_peers) == ((a.endpoint,), (b.endpoint,))
    assert asyncio.get_running_loop().time() - begun <= 3.5
    await cluster.see(c, "LEFT", by=[a], within_seconds=1)
    await cluster.see(c, "down", "NORMAL", by=[b])
    cluster.network.heal_all()
    await cluster.see(c, "down", "LEFT", by=[a, b])


@cluster_of(4)
async def test_publishing_while_leaving_harms_nobody(cluster: Members) -> None:
    a, leaving, b, deaf = cluster.nodes
    cluster.network.hang(deaf.endpoint)  # so the leave waits
    task = asyncio.create_task(leaving.leave(timeout_seconds=5))
    for number in range(4):
        await asyncio.sleep(1)
        await asyncio.gather(leaving.publish({"key": str(number)}), return_exceptions=True)
    await task
    await asyncio.sleep(30)
    assert cluster.differences(a, b) == []


# -- removing ---------------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_what_an_operator_may_not_do_is_refused(cluster: Members) -> None:
    a, b, c = cluster.nodes
    for host_id, why in (
        (a.host_id, "remove itself"),
        (b.host_id, "run 'nodetool decommission' on it, or stop it"),
    ):
        with pytest.raises(LifecycleError, match=why):
            a.remove(host_id)
    with pytest.raises(LifecycleError, match="no node has host id"):
        a.remove(NEW_HOST_ID)
    with pytest.raises(LifecycleError, match="is alive"):
        a.assassinate(b.endpoint)
    with pytest.raises(LifecycleError, match="remove itself"):
        a.assassinate(a.endpoint, force=True)
    with pytest.raises(ValueError, match="not host:port"):
        a.assassinate("nonsense")
    cluster.clocks[a.endpoint].stall(60)
    with pytest.raises(LifecycleError, match="was paused"):
        a.assassinate(b.endpoint)
    await cluster.still_agree(10)
    await cluster.crash(c)
    a.remove(c.host_id)
    await cluster.see(c, "removed")
    with pytest.raises(LifecycleError, match="gone already"):
        b.remove(c.host_id)
    with pytest.raises(LifecycleError, match="gone already"):
        b.assassinate(c.endpoint)


@pytest.mark.parametrize("is_alive", [False, True])
@cluster_of(3)
async def test_assassination_takes_effect_at_once(cluster: Members, is_alive: bool) -> None:
    a, b, c = cluster.nodes
    if not is_alive:
        await cluster.crash(c)
        await asyncio.sleep(10)
    a.assassinate(c.endpoint, force=is_alive)
    if is_alive:
        await cluster.see(c, "alive", "NORMAL", by=[a, b], within_seconds=3)
        assert cluster.told(a, c)[-3:] == ["removed", "restarted", "alive"], "nobody speaks for a node that lives"
    else:
        await cluster.see(c, "down", "LEFT", by=[a, b], within_seconds=3)
        with pytest.raises(JoinError, match="set rejoin to come back with its data"):
            await cluster.restart(c)
        await cluster.restart(c, rejoin=True)
        await cluster.see(c, "alive", "NORMAL", by=[a, b])
    await cluster.still_agree(20)


@cluster_of(4)
async def test_a_removed_member_does_not_return_and_is_welcome_as_a_new_one(cluster: Members) -> None:
    """Not through a peer that was away when it was removed."""
    a, b, c, d = cluster.nodes
    await cluster.crash(c)
    cluster.split([a, b], [d])
    await cluster.see(d, "down", by=[a, b])
    a.remove(c.host_id)
    await cluster.see(c, "removed", by=[a, b])
    await cluster.see(c, "NORMAL", by=[d], within_seconds=1)
    await cluster.heal()
    await cluster.see(c, "removed")
    with pytest.raises(JoinError, match=f"was removed from the cluster by {a.host_id}"):
        await cluster.restart(c)
    await cluster.still_see(c, "down", "removed", seconds=30)
    assert cluster.told(b, c) == ["joined", "alive", "dead: convicted", "restarted", "removed"]
    await cluster.start_node(c.endpoint, data_dir=None, host_id=NEW_HOST_ID)
    await cluster.converged()


@cluster_of(4)
async def test_a_member_that_restarts_where_its_removal_is_not_known_stays(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    await asyncio.sleep(25)
    await cluster.crash(c)
    cluster.split([a, d], [b, c])
    await cluster.see(b, "down", by=[a, d])
    a.remove(c.host_id)
    await cluster.see(c, "removed", by=[d])
    c = await cluster.restart(c)
    await cluster.see(c, "alive", by=[b])
    await cluster.heal()
    assert cluster.told(d, c)[-4:] == ["restarted", "removed", "restarted", "alive"]


@pytest.mark.parametrize("how", ["left", "removed"])
@cluster_of(4)
async def test_all_forget_a_gone_member_at_one_time(cluster: Members, how: str) -> None:
    """Also those that restarted meanwhile, and those that restart later."""
    a, b, c, d = cluster.nodes
    if how == "left":
        await c.leave()
        await cluster.stop(c)
    else:
        await cluster.crash(c)
        a.remove(c.host_id)
    await cluster.see(c, "LEFT" if how == "left" else "removed")
    await cluster.crash(b)
    b = await cluster.restart(b)
    await cluster.see(c, "down", by=[b])
    cluster.clocks[a.endpoint].jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.see(c, "missing", by=[a], within_seconds=3)
    await cluster.still_see(c, "missing", by=[a])
    for node in (b, d):
        cluster.clocks[node.endpoint].jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.see(c, "missing", within_seconds=3)
    assert cluster.told(a, c)[-1] == "forgotten: expired"
    await cluster.crash(d)
    await cluster.restart(d)
    await cluster.still_see(c, "missing")


@pytest.mark.parametrize("how", ["replaced", "removed"])
@cluster_of(3)
async def test_a_member_that_was_removed_while_it_hung_comes_back(cluster: Members, how: str) -> None:
    """When it goes on, the others have long forgotten it."""
    a, b, c = cluster.nodes
    cluster.network.hang(c.endpoint)
    await cluster.see(c, "down")
    if how == "replaced":
        await replace(cluster, c)
    else:
        a.remove(c.host_id)
        await cluster.see(c, "removed")
        for clock in cluster.clocks.values():
            clock.jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.see(c, "missing", by=[a, b])
    await asyncio.sleep(10)  # what was on its way to it is over
    cluster.network.resume(c.endpoint)
    await cluster.converged()
    await cluster.see(c, "alive", "NORMAL", by=[a, b])


# -- members that stay dead -------------------------------------------------------------------------------------------


@cluster_of(3, forget_seconds=150.0)
async def test_replaced_pods_are_forgotten(cluster: Members) -> None:
    """One ends and another starts at a new address, again and again, so soon nobody has seen the dead alive."""
    for number in range(11):
        old = cluster.nodes[1]
        await (cluster.stop(old) if number % 2 else cluster.kill(old))
        await cluster.start_node()
        await asyncio.sleep(40)
        if number > 5:
            assert {len(node.members()) for node in cluster.nodes} <= {6, 7, 8}
    told = [event for event in cluster.told(cluster.nodes[0], "10.0.0.2:7000") if "dead" not in event]
    assert told == ["joined", "alive", "forgotten: silent"], "once"


@cluster_of(4, forget_seconds=60.0)
async def test_members_that_have_forgotten_each_other_meet_again(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    cluster.split([a, b], [c, d])
    await cluster.see(c, "missing", by=[a, b], within_seconds=100)
    await cluster.see(a, "missing", by=[c, d], within_seconds=10)
    cluster.network.heal_all()
    await cluster.converged(timeout_seconds=100)


# -- after a restart of all others ------------------------------------------------------------------------------------


async def restart_all(cluster: Members, nodes: list[AsyncGossiper]) -> list[AsyncGossiper]:
    """Stop some members and start them together; the rest stays as it is."""
    await asyncio.sleep(25)  # what they know is on disk
    for node in nodes:
        await cluster.kill(node)
    return list(await asyncio.gather(*(cluster.restart(node) for node in nodes)))


@cluster_of(3)
async def test_a_member_known_only_from_disk_is_removed(cluster: Members) -> None:
    """Not at once, as somebody may still hear of it."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    a, b = await restart_all(cluster, [a, b])
    await cluster.converged()
    await cluster.see(c, "missing")
    with pytest.raises(LifecycleError, match="is only known from disk"):
        b.remove(c.host_id)
    await asyncio.sleep(12)
    b.remove(c.host_id)
    await cluster.see(c, "removed")
    with pytest.raises(JoinError, match="was removed from the cluster"):
        await cluster.restart(c)


@cluster_of(3)
async def test_a_member_known_only_from_disk_is_replaced(cluster: Members) -> None:
    """Also when the others have restarted twice."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    for _ in range(2):
        a, b = await restart_all(cluster, [a, b])
        await cluster.converged()
        await cluster.see(c, "missing")
    await replace(cluster, c)
    await cluster.converged()
    with pytest.raises(JoinError, match="the cluster does not know it"):
        await cluster.start_node(replace=c.host_id)


@pytest.mark.parametrize(("is_damaged", "others_leave"), [(False, False), (True, False), (False, True)])
@cluster_of(4)
async def test_a_removal_outlives_a_restart_of_all_others(
    cluster: Members, is_damaged: bool, others_leave: bool
) -> None:
    *nodes, victim = cluster.nodes
    await cluster.crash(victim)
    nodes[0].remove(victim.host_id)
    # Of these 18 all states together are more than a message holds.
    for number in range(18 if others_leave else 0):
        states = tuple((f"k{n}", "x" * 16_000) for n in range(15))
        leaving = await cluster.start_node(f"10.0.1.{number + 1}:7000", states=states)
        await cluster.see(leaving, "alive", by=nodes[:1])
        await leaving.leave()
        await cluster.kill(leaving)
    await asyncio.sleep(5)
    for node in nodes:
        await cluster.stop(node)
        file = Path(str(node.config.data_dir)) / PEERS_NAME
        if is_damaged:
            file.write_bytes(file.read_bytes()[:-1])
    await asyncio.gather(*(cluster.restart(node) for node in nodes))
    await asyncio.sleep(10)
    if is_damaged:
        assert (await cluster.restart(victim)).failure is None, "nobody knows any more"
        return
    with pytest.raises(JoinError, match="removed"):
        await cluster.restart(victim)


# -- replacing --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_new_address", [True, False])
@cluster_of(3)
async def test_a_new_node_takes_the_place_of_a_dead_one(cluster: Members, is_new_address: bool) -> None:
    a, b, c = cluster.nodes
    watch = a.watch("role")
    await c.publish({"role": "writer"})
    assert (await anext(watch)).value == "writer"
    await cluster.crash(c)
    new = await replace(cluster, c, NEW if is_new_address else c.endpoint)
    await cluster.converged()
    gone = await anext(watch)
    assert (gone.endpoint, gone.value) == (c.endpoint, None)
    assert len(new.members()) == 3
    assert "replaced" in cluster.told(a, new)
    await cluster.crash(new)
    with pytest.raises(LifecycleError, match="no node has host id"):
        a.remove(c.host_id)
    b.remove(new.host_id)


@pytest.mark.parametrize("end", ["dies", "leaves", "removed"])
@cluster_of(3)
async def test_a_replacement_that_fails_half_way_has_replaced_nobody(cluster: Members, end: str) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    failing = await cluster.start_node(replace=c.host_id, initial_status="BOOT")
    await cluster.see(failing, "alive", by=[a, b])
    if end == "leaves":
        await failing.leave()
        await cluster.kill(failing)
    else:
        await cluster.crash(failing)
    if end == "removed":
        a.remove(failing.host_id)
    await cluster.still_see(c, "down", "NORMAL", by=[a, b], seconds=5)
    await replace(cluster, c)
    await cluster.converged(timeout_seconds=400)


@pytest.mark.parametrize("away", ["cut off", "restarts twice"])
@cluster_of(4)
async def test_a_replaced_member_does_not_return_through_one_that_was_away(cluster: Members, away: str) -> None:
    a, b, c, d = cluster.nodes
    await cluster.crash(c)
    if away == "cut off":
        cluster.split([a, b], [d])
        cluster.network.cut(d.endpoint, NEW)
        await cluster.see(d, "down", by=[a, b])
    else:
        await cluster.crash(d)
    new = await replace(cluster, c, initial_status="BOOT")
    await asyncio.sleep(10)
    new.set_status("NORMAL")
    await cluster.see(c, "missing", by=[a, b, new])
    if away == "cut off":
        # It learns of a replacement and of a new member in one message.
        await cluster.start_node(initial_status="BOOT")
        await cluster.heal()
        assert cluster.told(d, new) == ["joined", "replaced", "alive"]
    else:
        for _ in range(2):
            d = await cluster.restart(d)
            await cluster.see(d, "alive")
            await cluster.crash(d)
    await cluster.still_see(c, "missing", seconds=30)
