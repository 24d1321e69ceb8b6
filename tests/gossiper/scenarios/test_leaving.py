"""Scenarios in which a node leaves, is removed or is replaced, and all members eventually forget it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, JoinError, LifecycleError, NotRunningError
from gossiper.core.model.application_states import GONE_EXPIRE_SECONDS
from gossiper.member.persistence import PEERS_FILE_NAME

NEW_ENDPOINT = "10.0.0.9:7000"
NEW_HOST_ID = "00000000-0000-4000-8000-000000000009"


async def start_replacement(
    cluster: Members, dead: AsyncGossiper, endpoint: str = NEW_ENDPOINT, **settings: object
) -> AsyncGossiper:
    """Start a new node that replaces ``dead``."""
    return await cluster.start_node(endpoint, data_dir=None, host_id=NEW_HOST_ID, replace=dead.host_id, **settings)


# -- leaving ----------------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_leave_reports_informed_peers(cluster: Members) -> None:
    a, b, c = cluster.nodes
    report = await c.leave(timeout_seconds=5)
    assert (sorted(report.informed_peers), report.uninformed_peers) == ([a.endpoint, b.endpoint], ())
    assert not c.info().gossip_active
    with pytest.raises(NotRunningError):
        await c.leave()
    await cluster.stop(c)
    await cluster.wait_for_view(c, "down", "LEFT")
    assert cluster.get_events(a, c) == ["joined", "alive", "dead: LEFT", "left"]
    newcomer = await cluster.start_node()
    assert await newcomer.wait_settled(timeout_seconds=10), "a member that has left should not delay settling"
    with pytest.raises(JoinError, match="left"):
        await cluster.restart(c)
    await cluster.restart(c, rejoin=True)
    await cluster.converged()


@pytest.mark.parametrize("is_cancelled", [False, True])
@cluster_of(3)
async def test_member_leaves_even_if_peers_are_unreachable(cluster: Members, is_cancelled: bool) -> None:
    a, b, c = cluster.nodes
    cluster.split([a, c], [b])
    start_time = asyncio.get_running_loop().time()
    leaving = asyncio.create_task(c.leave(timeout_seconds=3))
    if is_cancelled:
        await asyncio.sleep(2)
        leaving.cancel()
        await asyncio.wait([leaving])
    else:
        report = await leaving
        assert (report.informed_peers, report.uninformed_peers) == ((a.endpoint,), (b.endpoint,))
    assert asyncio.get_running_loop().time() - start_time <= 3.5
    await cluster.wait_for_view(c, "LEFT", by=[a], within_seconds=1)
    await cluster.wait_for_view(c, "down", "NORMAL", by=[b])
    cluster.network.heal_all()
    await cluster.wait_for_view(c, "down", "LEFT", by=[a, b])


@cluster_of(4)
async def test_publishing_while_leaving_keeps_peers_consistent(cluster: Members) -> None:
    a, leaving, b, hung_peer = cluster.nodes
    cluster.network.hang(hung_peer.endpoint)  # keeps the leave call waiting
    task = asyncio.create_task(leaving.leave(timeout_seconds=5))
    for number in range(4):
        await asyncio.sleep(1)
        await asyncio.gather(leaving.publish({"key": str(number)}), return_exceptions=True)
    await task
    await asyncio.sleep(30)
    assert cluster.differences(a, b) == []


# -- removing ---------------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_invalid_removals_are_rejected(cluster: Members) -> None:
    a, b, c = cluster.nodes
    for host_id, error_pattern in (
        (a.host_id, "itself"),
        (b.host_id, "decommission"),
    ):
        with pytest.raises(LifecycleError, match=error_pattern):
            a.remove(host_id)
    with pytest.raises(LifecycleError, match=NEW_HOST_ID):
        a.remove(NEW_HOST_ID)
    with pytest.raises(LifecycleError, match="alive"):
        a.assassinate(b.endpoint)
    with pytest.raises(LifecycleError, match="itself"):
        a.assassinate(a.endpoint, force=True)
    with pytest.raises(ValueError, match="host:port"):
        a.assassinate("nonsense")
    cluster.clocks[a.endpoint].stall(60)
    with pytest.raises(LifecycleError, match="alive"):
        a.assassinate(b.endpoint)
    await cluster.assert_stays_converged(10)
    await cluster.crash(c)
    a.remove(c.host_id)
    await cluster.wait_for_view(c, "removed")
    with pytest.raises(LifecycleError, match="gone"):
        b.remove(c.host_id)
    with pytest.raises(LifecycleError, match="gone"):
        b.assassinate(c.endpoint)


@pytest.mark.parametrize("is_alive", [False, True])
@cluster_of(3)
async def test_assassination_takes_effect_immediately(cluster: Members, is_alive: bool) -> None:
    a, b, c = cluster.nodes
    if not is_alive:
        await cluster.crash(c)
        await asyncio.sleep(10)
    a.assassinate(c.endpoint, force=is_alive)
    if is_alive:
        await cluster.wait_for_view(c, "alive", "NORMAL", by=[a, b], within_seconds=3)
        assert cluster.get_events(a, c)[-3:] == ["removed", "restarted", "alive"], (
            "a live node should refute its removal"
        )
    else:
        await cluster.wait_for_view(c, "down", "LEFT", by=[a, b], within_seconds=3)
        with pytest.raises(JoinError, match="rejoin"):
            await cluster.restart(c)
        await cluster.restart(c, rejoin=True)
        await cluster.wait_for_view(c, "alive", "NORMAL", by=[a, b])
    await cluster.assert_stays_converged(20)


@cluster_of(4)
async def test_removed_member_can_only_return_as_new_node(cluster: Members) -> None:
    """A peer that was partitioned during the removal does not bring the member back."""
    a, b, c, d = cluster.nodes
    await cluster.crash(c)
    cluster.split([a, b], [d])
    await cluster.wait_for_view(d, "down", by=[a, b])
    a.remove(c.host_id)
    await cluster.wait_for_view(c, "removed", by=[a, b])
    await cluster.wait_for_view(c, "NORMAL", by=[d], within_seconds=1)
    await cluster.heal()
    await cluster.wait_for_view(c, "removed")
    with pytest.raises(JoinError, match=a.host_id):
        await cluster.restart(c)
    await cluster.assert_view_stays(c, "down", "removed", seconds=30)
    assert cluster.get_events(b, c) == ["joined", "alive", "dead: convicted", "removed"]
    await cluster.start_node(c.endpoint, data_dir=None, host_id=NEW_HOST_ID)
    await cluster.converged()


@cluster_of(4)
async def test_member_that_restarts_before_learning_of_its_removal_stays(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    await asyncio.sleep(25)
    await cluster.crash(c)
    cluster.split([a, d], [b, c])
    await cluster.wait_for_view(b, "down", by=[a, d])
    a.remove(c.host_id)
    await cluster.wait_for_view(c, "removed", by=[d])
    c = await cluster.restart(c)
    await cluster.wait_for_view(c, "alive", by=[b])
    await cluster.heal()
    assert cluster.get_events(d, c)[-3:] == ["removed", "restarted", "alive"]


@pytest.mark.parametrize("departure", ["left", "removed"])
@cluster_of(4)
async def test_departed_member_expires_at_same_time_on_all_nodes(cluster: Members, departure: str) -> None:
    """All nodes forget a departed member at the same time, including those that restart before or after the expiry."""
    a, b, c, d = cluster.nodes
    if departure == "left":
        await c.leave()
        await cluster.stop(c)
    else:
        await cluster.crash(c)
        a.remove(c.host_id)
    await cluster.wait_for_view(c, "LEFT" if departure == "left" else "removed")
    await cluster.crash(b)
    b = await cluster.restart(b)
    await cluster.wait_for_view(c, "down", by=[b])
    cluster.clocks[a.endpoint].jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.wait_for_view(c, "missing", by=[a], within_seconds=3)
    await cluster.assert_view_stays(c, "missing", by=[a])
    for node in (b, d):
        cluster.clocks[node.endpoint].jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.wait_for_view(c, "missing", within_seconds=3)
    assert cluster.get_events(a, c)[-1] == "forgotten: expired"
    await cluster.crash(d)
    await cluster.restart(d)
    await cluster.assert_view_stays(c, "missing")


@pytest.mark.parametrize("departure", ["replaced", "removed"])
@cluster_of(3)
async def test_member_removed_while_hung_rejoins(cluster: Members, departure: str) -> None:
    """A member that resumes after its peers have removed and forgotten it becomes a normal member again."""
    a, b, c = cluster.nodes
    cluster.network.hang(c.endpoint)
    await cluster.wait_for_view(c, "down")
    if departure == "replaced":
        await start_replacement(cluster, c)
    else:
        a.remove(c.host_id)
        await cluster.wait_for_view(c, "removed")
        for clock in cluster.clocks.values():
            clock.jump_wall(GONE_EXPIRE_SECONDS + 3600)
    await cluster.wait_for_view(c, "missing", by=[a, b])
    await asyncio.sleep(10)  # let the requests in flight to it time out
    cluster.network.resume(c.endpoint)
    await cluster.converged()
    await cluster.wait_for_view(c, "alive", "NORMAL", by=[a, b])


# -- members that stay dead -------------------------------------------------------------------------------------------


@pytest.mark.slow
@cluster_of(3, forget_seconds=150.0)
async def test_replaced_pods_are_forgotten(cluster: Members) -> None:
    """The member list stays bounded as pods are replaced at new addresses, and a dead pod is forgotten only once."""
    for number in range(11):
        old = cluster.nodes[1]
        await (cluster.stop(old) if number % 2 else cluster.kill(old))
        await cluster.start_node()
        await asyncio.sleep(40)
        if number > 5:
            assert {len(node.members()) for node in cluster.nodes} <= {6, 7, 8}
    events = [event for event in cluster.get_events(cluster.nodes[0], "10.0.0.2:7000") if "dead" not in event]
    assert events == ["joined", "alive", "forgotten: silent"], "the pod should be forgotten exactly once"


@pytest.mark.slow
@cluster_of(4, forget_seconds=60.0)
async def test_members_that_forgot_each_other_reconnect(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    cluster.split([a, b], [c, d])
    await cluster.wait_for_view(c, "missing", by=[a, b], within_seconds=100)
    await cluster.wait_for_view(a, "missing", by=[c, d], within_seconds=10)
    cluster.network.heal_all()
    await cluster.converged(timeout_seconds=100)


# -- after a restart of all others ------------------------------------------------------------------------------------


async def restart_all(cluster: Members, nodes: list[AsyncGossiper]) -> list[AsyncGossiper]:
    """Kill ``nodes`` and restart them concurrently, without affecting the other members."""
    await asyncio.sleep(25)  # let them save their peers to disk
    for node in nodes:
        await cluster.kill(node)
    return list(await asyncio.gather(*(cluster.restart(node) for node in nodes)))


@cluster_of(3)
async def test_member_known_only_from_disk_can_be_removed(cluster: Members) -> None:
    """Removal is rejected at first, because gossip about the member may still arrive, and succeeds after a delay."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    a, b = await restart_all(cluster, [a, b])
    await cluster.converged()
    await cluster.wait_for_view(c, "missing")
    with pytest.raises(LifecycleError, match="disk"):
        b.remove(c.host_id)
    await asyncio.sleep(12)
    b.remove(c.host_id)
    await cluster.wait_for_view(c, "removed")
    with pytest.raises(JoinError, match="removed"):
        await cluster.restart(c)


@cluster_of(3)
async def test_member_known_only_from_disk_can_be_replaced(cluster: Members) -> None:
    """A dead member can be replaced even after all other members have restarted twice."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    for _ in range(2):
        a, b = await restart_all(cluster, [a, b])
        await cluster.converged()
        await cluster.wait_for_view(c, "missing")
    await start_replacement(cluster, c)
    await cluster.converged()
    with pytest.raises(JoinError, match="know"):
        await cluster.start_node(replace=c.host_id)


@pytest.mark.parametrize(("is_damaged", "others_leave"), [(False, False), (True, False), (False, True)])
@cluster_of(4)
async def test_removal_survives_restart_of_all_other_members(
    cluster: Members, monkeypatch: pytest.MonkeyPatch, is_damaged: bool, others_leave: bool
) -> None:
    *nodes, victim = cluster.nodes
    await cluster.crash(victim)
    nodes[0].remove(victim.host_id)
    # The combined states of these members exceed the size limit of the peers file.
    monkeypatch.setattr("gossiper.member.persistence.MESSAGE_BYTES_MAX", 40_000)
    for number in range(4 if others_leave else 0):
        states = {"data": "x" * 14_500}
        leaving = await cluster.start_node(f"10.0.1.{number + 1}:7000", metadata=states)
        await cluster.wait_for_view(leaving, "alive", by=nodes[:1])
        await leaving.leave()
        await cluster.kill(leaving)
    await asyncio.sleep(5)
    for node in nodes:
        await cluster.stop(node)
        file = Path(str(node.config.data_dir)) / PEERS_FILE_NAME
        if is_damaged:
            file.write_bytes(file.read_bytes()[:-1])
    await asyncio.gather(*(cluster.restart(node) for node in nodes))
    await asyncio.sleep(10)
    if is_damaged:
        assert (await cluster.restart(victim)).failure is None, "the removal should be lost with the corrupt files"
        return
    with pytest.raises(JoinError, match="removed"):
        await cluster.restart(victim)


# -- replacing --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_new_address", [True, False])
@cluster_of(3)
async def test_new_node_replaces_dead_member(cluster: Members, has_new_address: bool) -> None:
    a, b, c = cluster.nodes
    watch = a.watch("role")
    await c.publish({"role": "writer"})
    assert (await anext(watch)).value == "writer"
    await cluster.crash(c)
    new = await start_replacement(cluster, c, NEW_ENDPOINT if has_new_address else c.endpoint)
    await cluster.converged()
    change = await anext(watch)
    assert (change.endpoint, change.value) == (c.endpoint, None)
    assert len(new.members()) == 3
    assert "replaced" in cluster.get_events(a, new)
    await cluster.crash(new)
    with pytest.raises(LifecycleError, match=c.host_id):
        a.remove(c.host_id)
    b.remove(new.host_id)


@pytest.mark.parametrize("failure_mode", ["dies", "leaves", "removed"])
@cluster_of(3)
async def test_failed_replacement_leaves_old_member_in_place(cluster: Members, failure_mode: str) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    replacement = await cluster.start_node(replace=c.host_id, initial_status="BOOT")
    await cluster.wait_for_view(replacement, "alive", by=[a, b])
    if failure_mode == "leaves":
        await replacement.leave()
        await cluster.kill(replacement)
    else:
        await cluster.crash(replacement)
    if failure_mode == "removed":
        a.remove(replacement.host_id)
    await cluster.assert_view_stays(c, "down", "NORMAL", by=[a, b], seconds=5)
    await start_replacement(cluster, c)
    await cluster.converged(timeout_seconds=400)


@pytest.mark.parametrize("address", ["same", "new"])
@pytest.mark.parametrize("departure", ["left", "removed", "replaced"])
@cluster_of(3)
async def test_departed_member_needs_rejoin_at_any_address(cluster: Members, departure: str, address: str) -> None:
    a, _, c = cluster.nodes
    if departure == "left":
        await c.leave()
        await cluster.kill(c)
    else:
        await cluster.crash(c)
    if departure == "removed":
        a.remove(c.host_id)
    elif departure == "replaced":
        await start_replacement(cluster, c)
    await asyncio.sleep(5)
    listen = c.endpoint if address == "same" else "10.0.0.8:7000"
    with pytest.raises(JoinError, match="rejoin"):
        await cluster.restart(c, listen=listen)
    c = await cluster.restart(c, listen=listen, rejoin=True)
    await cluster.converged()
    await cluster.stop(c)
    await cluster.restart(c, rejoin=False)


@cluster_of(3)
async def test_replacement_fails_if_the_cluster_dies_before_it_has_convicted_the_target(cluster: Members) -> None:
    a, b, c = cluster.nodes
    start = asyncio.create_task(start_replacement(cluster, c))
    await asyncio.sleep(2)
    for node in (a, b, c):
        await cluster.kill(node)
    with pytest.raises(JoinError, match="again"):
        await asyncio.wait_for(start, 300)


@pytest.mark.slow
@pytest.mark.parametrize("absence", ["cut off", "restarts twice"])
@cluster_of(4)
async def test_replaced_member_does_not_return_through_absent_peer(cluster: Members, absence: str) -> None:
    a, b, c, d = cluster.nodes
    await cluster.crash(c)
    if absence == "cut off":
        cluster.split([a, b], [d])
        cluster.network.cut(d.endpoint, NEW_ENDPOINT)
        await cluster.wait_for_view(d, "down", by=[a, b])
    else:
        await cluster.crash(d)
    new = await start_replacement(cluster, c, initial_status="BOOT")
    await asyncio.sleep(10)
    new.set_status("NORMAL")
    await cluster.wait_for_view(c, "missing", by=[a, b, new])
    if absence == "cut off":
        # Node d learns of the replacement and of a new member in the same message.
        await cluster.start_node(initial_status="BOOT")
        await cluster.heal()
        assert cluster.get_events(d, new) == ["joined", "replaced", "alive"]
    else:
        for _ in range(2):
            d = await cluster.restart(d)
            await cluster.wait_for_view(d, "alive")
            await cluster.crash(d)
    await cluster.assert_view_stays(c, "missing", seconds=30)


# -- returning without rejoin -----------------------------------------------------------------------------------------


async def assert_is_expelled(cluster: Members, node: AsyncGossiper) -> None:
    await asyncio.sleep(20)
    assert "rejoin" in (node.failure or "")
    await cluster.stop(node)
    await cluster.wait_for_view(node, "down", "LEFT")


@cluster_of(3)
async def test_removed_seed_that_starts_first_leaves_again_and_can_then_rejoin(cluster: Members) -> None:
    seed, b, c = cluster.nodes
    await cluster.crash(seed)
    await asyncio.sleep(30)
    b.remove(seed.host_id)
    await cluster.wait_for_view(seed, "removed")
    await cluster.stop(c)
    await cluster.stop(b)
    seed = await cluster.restart(seed)
    b = await cluster.restart(b)
    await assert_is_expelled(cluster, seed)

    seed = await cluster.restart(seed, rejoin=True)
    await cluster.stop(b)
    await cluster.stop(seed)
    # The member c has missed the rejoin, and still has the removal on its disk.
    seed = await cluster.restart(seed, rejoin=False)
    await cluster.restart(c)
    await cluster.assert_view_stays(seed, "NORMAL")
    assert seed.failure is None


@cluster_of(3)
async def test_replaced_node_cannot_stay_after_a_restart_of_the_whole_cluster(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    await asyncio.sleep(30)
    new = await start_replacement(cluster, c)
    await cluster.wait_for_view(c, "missing", by=[a, b])
    for node in (new, b, a):
        await cluster.stop(node)
    await cluster.restart(a)
    await assert_is_expelled(cluster, await cluster.restart(c))


@cluster_of(2)
async def test_seed_that_has_left_is_rejected_by_its_own_disk(cluster: Members) -> None:
    seed, other = cluster.nodes
    await seed.leave()
    await cluster.stop(seed)
    await cluster.stop(other)
    with pytest.raises(JoinError, match="rejoin"):
        await cluster.restart(seed)


@cluster_of(3, forget_seconds=10)
async def test_forgotten_member_that_resumes_returns_at_once(cluster: Members) -> None:
    node = cluster.nodes[-1]
    cluster.pause(node)
    await cluster.wait_for_view(node, "missing", within_seconds=60)
    cluster.resume(node)
    await cluster.wait_for_view(node, "alive", within_seconds=10)


@cluster_of(4)
async def test_member_that_was_running_refutes_a_removal_of_its_earlier_generation(cluster: Members) -> None:
    seed, isolated, b, c = cluster.nodes
    cluster.split([isolated], [seed, b, c])
    await cluster.stop(c)
    await asyncio.sleep(10)
    c = await cluster.restart(c)
    await asyncio.sleep(60)
    isolated.remove(c.host_id)
    await cluster.heal()
    await asyncio.sleep(20)
    assert c.failure is None
    await cluster.stop(c)
    c = await cluster.restart(c)
    await asyncio.sleep(10)
    assert c.failure is None


@cluster_of(2)
async def test_rejoined_node_without_a_disk_can_restart_after_its_address_was_reused(cluster: Members) -> None:
    settings: dict[str, Any] = {"data_dir": None, "host_id": NEW_HOST_ID}
    node = await cluster.start_node(NEW_ENDPOINT, **settings)
    await asyncio.sleep(5)
    await node.leave()
    await cluster.stop(node)
    await cluster.stop(await cluster.start_node(NEW_ENDPOINT, rejoin=True, **settings))
    await cluster.start_node(NEW_ENDPOINT, data_dir=None, host_id=NEW_HOST_ID.replace("9", "8"))
    await asyncio.sleep(10)
    node = await cluster.start_node("10.0.0.10:7000", **settings)
    await asyncio.sleep(10)
    assert node.failure is None


@cluster_of(2)
async def test_later_members_learn_of_a_departure_although_its_address_was_reused(cluster: Members) -> None:
    seed, node = cluster.nodes
    await node.leave()
    await cluster.stop(node)
    await cluster.start_node(node.endpoint, data_dir=None, host_id=NEW_HOST_ID)
    later_member = await cluster.start_node()
    await cluster.converged()
    await cluster.stop(seed)
    with pytest.raises(JoinError, match="rejoin"):
        await cluster.start_node(NEW_ENDPOINT, data_dir=None, host_id=node.host_id, seeds=(later_member.endpoint,))
