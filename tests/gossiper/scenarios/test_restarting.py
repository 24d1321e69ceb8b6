"""Members that crash, stop, come back and move: greater generations, the same identity, and no false deaths."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from members import LOST, WITH_TLS, Members, cluster_of, late, on_link, twice

from gossiper import GossipError, LifecycleError
from gossiper.core.messages import GossipDigestAck2

DAY = 86_400.0
ELSEWHERE = "10.0.0.8:7000"
NEW_HOST_ID = "00000000-0000-4000-8000-000000000008"
CRASHED_AND_BACK = ["joined", "alive", "dead: convicted", "restarted", "alive"]


@cluster_of(3)
async def test_a_crash_is_noticed_by_all_and_so_is_the_restart(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await c.publish({"role": "writer"})
    await cluster.kill(c)
    assert a.is_alive(c.endpoint)
    await cluster.see(c, "down", within_seconds=6)
    again = await cluster.restart(c)
    await again.publish({"role": "reader"})
    await cluster.converged()
    assert again.generation > c.generation
    assert cluster.told(a, c) == cluster.told(b, c) == CRASHED_AND_BACK


@cluster_of(3)
async def test_a_clean_stop_is_known_at_once_and_remembered(cluster: Members) -> None:
    """Also for a member that restarted and never saw it alive."""
    a, b, c = cluster.nodes
    await cluster.stop(c)
    await cluster.see(c, "down", "shutdown", within_seconds=1)
    await cluster.crash(b)
    b = await cluster.restart(b)
    await cluster.see(c, "down", "shutdown")
    await asyncio.sleep(400)
    await cluster.see(c, "down", "shutdown", within_seconds=1)
    assert (cluster.told(a, c), cluster.told(b, c)) == (["joined", "alive", "dead: shutdown"], ["joined"])
    await cluster.restart(c)
    await cluster.converged()


@cluster_of(4)
async def test_gossip_is_switched_off_and_on(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    cluster.split([a, b, c], [d])
    await cluster.see(b, "down", by=[d])
    for node in (b, c):
        await node.disable_gossip()
        await cluster.see(node, "down", "shutdown", by=[a], within_seconds=2)
    await asyncio.sleep(60)
    generation = b.generation
    for node in (b, c):
        await node.enable_gossip()
    assert b.generation > generation
    with pytest.raises(LifecycleError, match="is running"):
        await b.enable_gossip()
    await cluster.heal()
    assert cluster.told(a, b)[-3:] == ["dead: shutdown", "restarted", "alive"]
    assert not any("convicted" in event for event in cluster.told(b, a)), "nobody is convicted for that time"


@pytest.mark.parametrize("hours", [-1, -48, 20])
@pytest.mark.parametrize("ends", ["crash", "stop"])
@cluster_of(3)
async def test_a_member_comes_back_with_another_clock(cluster: Members, ends: str, hours: int) -> None:
    a, _, c = cluster.nodes
    await (cluster.crash(c) if ends == "crash" else cluster.stop(c))
    cluster.clocks[c.endpoint].jump_wall(hours * 3600)
    again = await cluster.restart(c, states=(("n", "1"),))
    await cluster.see(c, "alive", "NORMAL")
    assert again.generation > c.generation
    assert cluster.told(a, c)[-2:] == ["restarted", "alive"]


@cluster_of(2)
async def test_a_clock_two_days_ahead_is_refused_until_it_is_right(cluster: Members) -> None:
    a, b = cluster.nodes
    c = await cluster.start_node()
    await cluster.converged()
    clock = cluster.clocks[c.endpoint]
    clock.jump_wall(2 * DAY)
    await c.disable_gossip()
    await c.enable_gossip()
    await cluster.still_see(c, "down", "shutdown")
    await cluster.kill(c)
    with pytest.raises(GossipError, match="they refuse generations over a day ahead"):
        await cluster.restart(c)
    clock.jump_wall(-2 * DAY)
    with pytest.raises(GossipError, match="generation reset"):
        await cluster.restart(c)
    await cluster.start_node(c.endpoint, host_id=NEW_HOST_ID, data_dir=None, replace=c.host_id)
    await cluster.converged()
    assert cluster.told(a, c) == cluster.told(b, c) == ["joined", "alive", "dead: shutdown", "replaced", "alive"]


@cluster_of(3)
async def test_a_member_restarts_after_more_than_a_year(cluster: Members) -> None:
    """Its generation is compared with the clock, not with the last one."""
    for clock in cluster.clocks.values():
        clock.jump_wall(400 * DAY)
    await cluster.still_agree(20)
    c = cluster.nodes[2]
    await cluster.crash(c)
    await cluster.restart(c)
    await cluster.converged()


@cluster_of(3)
async def test_a_member_comes_back_at_another_address(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    moved = await cluster.restart(c, listen=ELSEWHERE)
    await cluster.converged()
    await cluster.still_see(c, "missing")
    assert cluster.told(a, moved) == cluster.told(b, moved) == ["joined", "alive", "replaced"]


@cluster_of(3)
async def test_two_members_come_back_with_each_others_address(cluster: Members) -> None:
    """As pods do: both are who they were."""
    a, b, c = cluster.nodes
    await cluster.crash(b, c)
    at_c = await cluster.restart(b, listen=c.endpoint, states=(("name", "b"),))
    await cluster.see(c, "alive")
    at_b = await cluster.restart(c, listen=b.endpoint, states=(("name", "c"),))
    await cluster.converged()
    assert [(node.host_id, node.endpoint) for node in (at_b, at_c)] == [
        (c.host_id, b.endpoint),
        (b.host_id, c.endpoint),
    ]
    names = {view.endpoint: view.get("name") for view in a.members()}
    assert (names[b.endpoint], names[c.endpoint]) == ("c", "b")
    await cluster.still_agree()


# -- messages of the past ---------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_a_late_message_of_an_earlier_run_is_ignored(cluster: Members) -> None:
    a, b, c = cluster.nodes
    cluster.network.faults = lambda crossing: (
        late(30) if crossing.method == "ack2" and crossing.origin == c.endpoint else None
    )
    await cluster.stop(c)
    await cluster.see(c, "down", "NORMAL")
    again = await cluster.restart(c)
    cluster.network.faults = None
    await cluster.converged()
    await again.publish({"n": "1"})
    await cluster.see(c, "alive")
    await cluster.still_see(c, "alive", "NORMAL")
    assert cluster.told(a, c) == cluster.told(b, c) == CRASHED_AND_BACK


@pytest.mark.parametrize("comes_back", [True, False])
@cluster_of(3)
async def test_messages_that_arrive_twice_are_no_sign_of_life(cluster: Members, comes_back: bool) -> None:
    _, _, c = cluster.nodes
    cluster.network.faults = lambda crossing: twice(40) if crossing.origin == c.endpoint else None
    await c.publish({"n": "1"})
    await asyncio.sleep(20)
    await cluster.crash(c)
    if comes_back:
        await (await cluster.restart(c)).publish({"n": "2"})
        await cluster.converged()
        await cluster.still_agree(40)
    else:
        await cluster.still_see(c, "down", seconds=45)


@cluster_of(5)
async def test_a_member_recovers_when_others_believe_a_wrong_heartbeat(cluster: Members) -> None:
    """A damaged message, or a machine that was set back to an earlier state: the cluster waits for later heartbeats."""
    receiver, teller, _, target, _ = cluster.nodes
    generation = target.generation
    state = teller._runner.engine.state
    row = state.table.find_slot(target.endpoint)
    assert row is not None
    said = state.table.build_state(row, int(state.table.states_version[row]))
    heartbeat = said.heartbeat + 80_000
    wrong = replace(said, heartbeat=heartbeat, states_version=heartbeat * 16)
    await teller._runner.transport.send(receiver.endpoint, GossipDigestAck2(state.sender, (wrong,)), 1.0)
    await asyncio.sleep(30)
    assert target.generation > generation or WITH_TLS, "nobody believes what is not signed"
    await target.publish({"key": "new"})
    await cluster.converged()


# -- the way back to alive --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lost", ["ECHOs one way", "the whole link"])
@cluster_of(3)
async def test_a_member_is_alive_as_soon_as_its_echo_is_answered(cluster: Members, lost: str) -> None:
    """Lost ECHOs leave nothing behind that keeps it dead."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    if lost == "the whole link":
        cluster.network.cut(b.endpoint, c.endpoint)
    else:
        cluster.network.faults = on_link(b, c, "echo_request", LOST)
    c = await cluster.restart(c)
    await cluster.see(c, "alive", by=[a])
    await asyncio.sleep(30)
    assert not b.is_alive(c.endpoint)
    cluster.network.faults = None
    cluster.network.heal_all()
    await cluster.see(c, "alive", within_seconds=5)
    await cluster.converged()


@cluster_of(5)
async def test_members_that_hang_do_not_delay_the_way_back_of_others(cluster: Members) -> None:
    a, b, c, d, e = cluster.nodes
    await cluster.crash(c)
    for node in (d, e):
        cluster.pause(node)
    c = await cluster.restart(c)
    await cluster.see(c, "alive", by=[a, b], within_seconds=5)
    for node in (d, e):
        await cluster.see(node, "down")
    for node in (d, e):
        cluster.resume(node)
    await cluster.converged()
