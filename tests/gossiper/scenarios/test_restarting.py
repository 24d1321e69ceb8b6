"""Restarts and address changes: the generation increases, the host id is kept, and no live member is convicted."""

import asyncio
import uuid
from dataclasses import replace

import pytest
from members import DROP_FAULT, Members, cluster_of, delay_by, duplicate_after, fault_on_link

from gossiper import GossipError
from gossiper.core.model.messages import GossipDigestAck2
from gossiper.testing import MemoryCluster, run

DAY_SECONDS = 86_400.0
NEW_ENDPOINT = "10.0.0.8:7000"
NEW_HOST_ID = "00000000-0000-4000-8000-000000000008"
CRASH_AND_RESTART_EVENTS = ["joined", "alive", "dead: convicted", "restarted", "alive"]


@cluster_of(3)
async def test_all_members_detect_crash_and_restart(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await c.publish({"role": "writer"})
    await cluster.kill(c)
    assert a.is_alive(c.endpoint)
    await cluster.wait_for_view(c, "down", within_seconds=6)
    restarted_node = await cluster.restart(c)
    await restarted_node.publish({"role": "reader"})
    await cluster.converged()
    assert restarted_node.generation > c.generation
    assert cluster.get_events(a, c) == cluster.get_events(b, c) == CRASH_AND_RESTART_EVENTS


@pytest.mark.slow
@cluster_of(3)
async def test_graceful_stop_is_known_immediately_and_remembered(cluster: Members) -> None:
    """Peers learn of a shutdown immediately, and so does a member that restarts later and never saw the node alive."""
    a, b, c = cluster.nodes
    await cluster.stop(c)
    await cluster.wait_for_view(c, "down", "shutdown", within_seconds=1)
    await cluster.crash(b)
    b = await cluster.restart(b)
    await cluster.wait_for_view(c, "down", "shutdown")
    await asyncio.sleep(400)
    await cluster.wait_for_view(c, "down", "shutdown", within_seconds=1)
    assert (cluster.get_events(a, c), cluster.get_events(b, c)) == (["joined", "alive", "dead: shutdown"], ["joined"])
    await cluster.restart(c)
    await cluster.converged()


@pytest.mark.parametrize("hours", [-1, -48, 20])
@pytest.mark.parametrize("exit_mode", ["crash", "stop"])
@cluster_of(3)
async def test_member_restarts_with_different_clock(cluster: Members, exit_mode: str, hours: int) -> None:
    a, _, c = cluster.nodes
    await (cluster.crash(c) if exit_mode == "crash" else cluster.stop(c))
    cluster.clocks[c.endpoint].jump_wall(hours * 3600)
    restarted_node = await cluster.restart(c, metadata=(("n", "1"),))
    await cluster.wait_for_view(c, "alive", "NORMAL")
    assert restarted_node.generation > c.generation
    assert cluster.get_events(a, c)[-2:] == ["restarted", "alive"]


@cluster_of(2)
async def test_clock_two_days_ahead_is_rejected_until_corrected(cluster: Members) -> None:
    a, b = cluster.nodes
    c = await cluster.start_node()
    await cluster.converged()
    clock = cluster.clocks[c.endpoint]
    clock.jump_wall(2 * DAY_SECONDS)
    await cluster.stop(c)
    cluster.split([a, b], [c])  # A peer would reject the clock before the generation is saved.
    c = await cluster.restart(c, seeds=(c.endpoint,))
    cluster.network.heal_all()
    await cluster.assert_view_stays(c, "down", "shutdown")
    await cluster.kill(c)
    with pytest.raises(GossipError, match="ahead"):
        await cluster.restart(c)
    clock.jump_wall(-2 * DAY_SECONDS)
    with pytest.raises(GossipError, match="reset"):
        await cluster.restart(c)
    await cluster.start_node(c.endpoint, host_id=NEW_HOST_ID, data_dir=None)
    await cluster.converged()
    expected_events = ["joined", "alive", "dead: shutdown", "replaced", "alive"]
    await cluster.wait_until(lambda: cluster.get_events(a, c) == cluster.get_events(b, c) == expected_events)


@cluster_of(3)
async def test_member_restarts_after_more_than_a_year(cluster: Members) -> None:
    """The new generation is validated against the clock, not against the previous generation."""
    for clock in cluster.clocks.values():
        clock.jump_wall(400 * DAY_SECONDS)
    await cluster.assert_stays_converged(20)
    c = cluster.nodes[2]
    await cluster.crash(c)
    await cluster.restart(c)
    await cluster.converged()


@cluster_of(3)
async def test_member_restarts_at_new_address(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    moved = await cluster.restart(c, listen=NEW_ENDPOINT)
    await cluster.converged()
    assert cluster.get_events(a, moved) == cluster.get_events(b, moved) == ["joined", "alive"]


@cluster_of(3)
async def test_two_members_restart_with_swapped_addresses(cluster: Members) -> None:
    """Both members keep their identities when they swap addresses, as pods can."""
    a, b, c = cluster.nodes
    await cluster.crash(b, c)
    at_c = await cluster.restart(b, listen=c.endpoint, metadata=(("name", "b"),))
    await cluster.wait_for_view(c, "alive")
    at_b = await cluster.restart(c, listen=b.endpoint, metadata=(("name", "c"),))
    await cluster.converged()
    assert [(node.host_id, node.endpoint) for node in (at_b, at_c)] == [
        (c.host_id, b.endpoint),
        (b.host_id, c.endpoint),
    ]
    names = {view.endpoint: view.get("name") for view in a.members()}
    assert (names[b.endpoint], names[c.endpoint]) == ("c", "b")
    await cluster.assert_stays_converged()


# -- stale messages ---------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_delayed_message_from_earlier_generation_is_ignored(cluster: Members) -> None:
    a, b, c = cluster.nodes
    cluster.network.faults = lambda crossing: (
        delay_by(30) if crossing.method == "farewell" and crossing.origin == c.endpoint else None
    )
    await cluster.stop(c)
    await cluster.wait_for_view(c, "down", "NORMAL")
    restarted_node = await cluster.restart(c)
    cluster.network.faults = None
    await cluster.converged()
    await restarted_node.publish({"n": "1"})
    await cluster.wait_for_view(c, "alive")
    await cluster.assert_view_stays(c, "alive", "NORMAL")
    assert cluster.get_events(a, c) == cluster.get_events(b, c) == CRASH_AND_RESTART_EVENTS


@pytest.mark.parametrize("comes_back", [True, False])
@cluster_of(3)
async def test_duplicate_messages_do_not_count_as_heartbeats(cluster: Members, comes_back: bool) -> None:
    _, _, c = cluster.nodes
    cluster.network.faults = lambda crossing: duplicate_after(40) if crossing.origin == c.endpoint else None
    await c.publish({"n": "1"})
    await asyncio.sleep(20)
    await cluster.crash(c)
    if comes_back:
        await (await cluster.restart(c)).publish({"n": "2"})
        await cluster.converged()
        await cluster.assert_stays_converged(40)
    else:
        await cluster.assert_view_stays(c, "down", seconds=45)


@cluster_of(5)
async def test_member_recovers_when_peers_hold_too_high_heartbeat(cluster: Members) -> None:
    """A member recovers when peers store a heartbeat higher than its own, for example after a snapshot restore."""
    receiver, sender_node, _, target, _ = cluster.nodes
    generation = target.generation
    state = sender_node._runner.engine.state
    member = state.table.get(target.endpoint)
    assert member is not None
    true_state = member.build_state(member.states_version)
    heartbeat = true_state.heartbeat + 80_000
    corrupt_state = replace(true_state, heartbeat=heartbeat, states_version=heartbeat * 16)
    await sender_node._runner.transport.send(receiver.endpoint, GossipDigestAck2(state.sender, (corrupt_state,)), 1.0)
    await asyncio.sleep(30)
    assert target.generation > generation
    await target.publish({"key": "new"})
    await cluster.converged()


# -- recovery to alive ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lost", ["probes one way", "entire link"])
@cluster_of(3, failure_detection="heartbeats")
async def test_member_is_marked_alive_as_soon_as_it_replies_to_probe(cluster: Members, lost: str) -> None:
    """Lost probes do not prevent the member from being marked alive when it later replies."""
    a, b, c = cluster.nodes
    await cluster.crash(c)
    if lost == "entire link":
        cluster.network.cut(b.endpoint, c.endpoint)
    else:
        cluster.network.faults = fault_on_link(b, c, "echo_request", DROP_FAULT)
    c = await cluster.restart(c)
    await cluster.wait_for_view(c, "alive", by=[a])
    await asyncio.sleep(30)
    assert not b.is_alive(c.endpoint)
    cluster.network.faults = None
    cluster.network.heal_all()
    await cluster.wait_for_view(c, "alive", within_seconds=5)
    await cluster.converged()


@pytest.mark.slow
@cluster_of(5)
async def test_hung_members_do_not_delay_recovery_of_others(cluster: Members) -> None:
    a, b, c, d, e = cluster.nodes
    await cluster.crash(c)
    for node in (d, e):
        cluster.pause(node)
    c = await cluster.restart(c)
    await cluster.wait_for_view(c, "alive", by=[a, b], within_seconds=5)
    for node in (d, e):
        await cluster.wait_for_view(node, "down")
    for node in (d, e):
        cluster.resume(node)
    await cluster.converged()


def test_member_that_restarts_with_longer_interval_is_not_convicted() -> None:
    """The heartbeat intervals of the previous generation do not count against the new one."""

    async def scenario() -> None:
        async with MemoryCluster(interval_seconds=0.1, failure_detection="heartbeats") as cluster:
            observer, member = [await cluster.start_node() for _ in range(2)]
            await asyncio.sleep(10.0)
            await cluster.kill(member)
            member = await cluster.restart(member, interval_seconds=2.0)
            await cluster.converged()
            for _ in range(200):
                await asyncio.sleep(0.1)
                assert observer.is_alive(member.endpoint)

    run(scenario())


@cluster_of(2)
async def test_quick_restarts_do_not_warn_about_the_clock(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    """Each start raises the generation, so a script that runs often has generations in the future."""
    caplog.set_level("INFO")
    script = cluster.nodes[1]
    for _ in range(6):
        await cluster.stop(script)
        script = await cluster.restart(script)
    assert not [message for message in caplog.messages if "clock" in message]


@pytest.mark.slow
@cluster_of(4)
async def test_unreachable_member_does_not_become_ready_through_a_new_generation(cluster: Members) -> None:
    node = cluster.nodes[-1]
    cluster.block_calls_to(node.endpoint)
    await cluster.renew_generation(node)
    await asyncio.sleep(60)
    assert node.not_ready_reason()
    assert not any(owner.is_local for owner in map(node.owner, map(str, range(100))) if owner)


@pytest.mark.slow
@cluster_of(2)
@pytest.mark.parametrize("status", ["BOOT", "NORMAL"])
async def test_member_that_died_early_is_not_forgotten_and_learned_again(cluster: Members, status: str) -> None:
    observer = cluster.nodes[0]
    if status == "NORMAL":  # Nobody ever confirms this one.
        cluster.block_calls_to("10.0.0.8:7000")
    node = await cluster.start_node("10.0.0.8:7000", initial_status=status)
    await asyncio.sleep(10)
    await cluster.kill(node)
    await asyncio.sleep(150)
    newcomer = await cluster.start_node()
    await asyncio.sleep(600)
    assert cluster.get_events(observer, node).count("joined") == 1
    assert [peer.member(node.endpoint) is None for peer in (observer, newcomer)] == [status == "BOOT"] * 2


@pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
@pytest.mark.parametrize("has_crashed", [False, True])
def test_seed_without_its_data_supersedes_a_higher_generation_at_its_address(mode: str, has_crashed: bool) -> None:
    async def scenario() -> None:
        async with Members(failure_detection=mode) as cluster:
            seed, *_ = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            await cluster.stop(seed)
            cluster.clocks[seed.endpoint].jump_wall(60)
            seed = await cluster.restart(seed)
            cluster.clocks[seed.endpoint].jump_wall(-60)
            await cluster.converged()
            await (cluster.kill(seed) if has_crashed else cluster.stop(seed))
            new = await cluster.start_node(seed.endpoint, data_dir=None, host_id=str(uuid.UUID(int=9)))
            assert new.generation < seed.generation
            await cluster.converged(timeout_seconds=90)
            assert not new.not_ready_reason()

    run(scenario())
