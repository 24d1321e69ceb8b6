"""Joining a cluster: which nodes are rejected, and how peers see a node before it becomes a member."""

import asyncio
import uuid

import pytest
from members import DROP_FAULT, Members, cluster_of, delay_by, fault_on_link

from gossiper import AsyncGossiper, JoinError, LifecycleError
from gossiper.core.model.application_states import GONE_EXPIRE_SECONDS

NEW_ENDPOINT = "10.0.0.9:7000"
# -- admission --------------------------------------------------------------------------------------------------------


@cluster_of(2)
async def test_rejected_node_is_invisible_to_members(cluster: Members) -> None:
    with pytest.raises(JoinError, match="'other'"):
        await cluster.start_node(NEW_ENDPOINT, data_dir=None, cluster_name="other")
    await cluster.assert_view_stays(NEW_ENDPOINT, "missing", seconds=20)


@cluster_of(1)
async def test_host_id_is_case_insensitive(cluster: Members) -> None:
    host_id = "aabbccdd-0000-4000-8000-0000000000ee"
    assert (await cluster.start_node(host_id=host_id.upper())).host_id == host_id


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize(
    ("exit_mode", "after_seconds", "expected_events"),
    [
        ("killed", 0.3, ["joined", "alive", "replaced", "alive"]),
        ("killed", 30, ["joined", "alive", "dead: convicted", "replaced", "alive"]),
        ("stopped", 0.3, ["joined", "alive", "dead: shutdown", "replaced", "alive"]),
    ],
)
@cluster_of(0)
async def test_process_without_data_directory_rejoins_at_same_address(
    cluster: Members, size: int, exit_mode: str, after_seconds: float, expected_events: list[str]
) -> None:
    """A container without a volume rejoins within seconds, and peers see it as a new node at a known address."""
    for _ in range(size):
        node = await cluster.start_node(data_dir=None, host_id=None)
    await cluster.converged()
    await (cluster.kill(node) if exit_mode == "killed" else cluster.stop(node))
    await asyncio.sleep(after_seconds)
    async with asyncio.timeout(2):
        restarted_node = await cluster.start_node(node.endpoint, data_dir=None, host_id=None)
    await cluster.converged(timeout_seconds=3)
    assert cluster.get_events(cluster.nodes[0], restarted_node) == expected_events


@cluster_of(0)
async def test_seed_from_another_cluster_is_ignored(cluster: Members) -> None:
    seeds = ("10.0.0.1:7000", "10.0.0.2:7000")
    foreign, a = await asyncio.gather(
        cluster.start_node(seeds[0], seeds=seeds, cluster_name="other", wait=False),
        cluster.start_node(seeds[1], seeds=seeds, wait=False),
    )
    await cluster.wait_until(lambda: a.has_joined and foreign.has_joined, 31)
    b = await cluster.start_node(seeds=seeds)
    await cluster.converged(a, b)
    await foreign.publish({"n": "1"})
    await cluster.assert_view_stays(foreign, "missing", by=[a, b])
    await cluster.assert_view_stays(a, "missing", by=[foreign], seconds=1)


@pytest.mark.slow
@cluster_of(3)
async def test_member_keeps_its_address_although_another_node_advertises_it(cluster: Members) -> None:
    a, b, live = cluster.nodes
    other = await cluster.start_node(NEW_ENDPOINT, advertise=live.endpoint, host_id=None)
    try:
        await asyncio.sleep(20)
        generation = live.generation
        await asyncio.sleep(60)
        for view in (a.member(live.endpoint), b.member(live.endpoint)):
            assert view is not None
            assert (view.alive, view.generation) == (True, generation)
        assert not live.not_ready_reason()
        assert other.not_ready_reason()
    finally:
        await other.abort()
        await live.abort()


# -- before membership ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@cluster_of(1)
async def test_many_nodes_join_concurrently(cluster: Members) -> None:
    await asyncio.gather(*(cluster.start_node() for _ in range(11)))
    await cluster.converged()


@cluster_of(3)
async def test_new_node_never_considers_dead_member_alive(cluster: Members) -> None:
    dead = cluster.nodes[2]
    await cluster.crash(dead)
    newcomer = await cluster.start_node()
    await cluster.wait_for_view(dead, "NORMAL", by=[newcomer])
    await asyncio.sleep(60)
    assert cluster.get_events(newcomer, dead) == ["joined"]


@cluster_of(2)
async def test_node_becomes_member_when_application_sets_normal_status(cluster: Members) -> None:
    joining_node = await cluster.start_node(initial_status="BOOT")
    await cluster.wait_for_view(joining_node, "alive", "BOOT")
    joining_node.set_status("NORMAL")
    await cluster.wait_for_view(joining_node, "alive", "NORMAL")
    with pytest.raises(LifecycleError):
        joining_node.set_status("BOOT")


@pytest.mark.slow
@cluster_of(2)
async def test_node_that_dies_while_joining_is_forgotten_and_can_retry(cluster: Members) -> None:
    a, _ = cluster.nodes
    joining_node = await cluster.start_node(initial_status="BOOT")
    await cluster.wait_for_view(joining_node, "alive", "BOOT")
    await cluster.crash(joining_node)
    await cluster.assert_view_stays(joining_node, "down", seconds=100)
    await cluster.wait_for_view(joining_node, "missing", within_seconds=300)
    assert cluster.get_events(a, joining_node)[-1] == "forgotten: silent"
    await cluster.restart(joining_node, initial_status="NORMAL")
    await cluster.converged()


@pytest.mark.slow
@cluster_of(3, failure_detection="heartbeats")
async def test_node_is_settled_when_all_peers_are_alive_or_known_to_be_down(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    cluster.network.faults = lambda crossing: (
        delay_by(20) if crossing.method == "echo_request" and crossing.origin == c.endpoint else None
    )
    c = await cluster.restart(c)
    assert not await c.wait_settled(timeout_seconds=10)
    cluster.network.faults = None
    assert await c.wait_settled(timeout_seconds=30)
    cluster.network.hang(b.endpoint)
    newcomer = await cluster.start_node()
    assert await newcomer.wait_settled(timeout_seconds=200), "the hung peer should eventually be marked down"
    assert (newcomer.is_alive(a.endpoint), newcomer.is_alive(b.endpoint)) == (True, False)


# -- messages ---------------------------------------------------------------------------------------------------------


@cluster_of(2)
async def test_joining_node_retries_lost_requests(cluster: Members) -> None:
    seed = cluster.nodes[0]
    cluster.network.faults = lambda crossing: DROP_FAULT if crossing.origin == NEW_ENDPOINT else None
    start_task = asyncio.create_task(cluster.start_node(NEW_ENDPOINT))
    await asyncio.sleep(8)
    assert not start_task.done()
    await cluster.assert_view_stays(NEW_ENDPOINT, "missing", by=[seed], seconds=1)
    cluster.network.faults = None
    await start_task
    await cluster.converged()


@cluster_of(2, rpc_timeout_seconds=60)
async def test_reply_to_earlier_generation_is_ignored(cluster: Members) -> None:
    a, b = cluster.nodes
    cluster.network.faults = fault_on_link(a, b, "ack", delay_by(30))
    await asyncio.sleep(5)
    await a.publish({"n": "1"})
    await asyncio.sleep(5)
    await cluster.renew_generation(b)
    await asyncio.sleep(30)
    await cluster.heal()
    await cluster.assert_stays_converged()


# -- address reuse ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["long cut", "clock behind"])
@cluster_of(1)
async def test_new_node_can_reuse_former_address_of_member(cluster: Members, scenario: str) -> None:
    """Peers permanently reject the previous owner of the address, but accept the new one."""
    others = cluster.nodes
    old_node = await cluster.start_node(NEW_ENDPOINT)
    await cluster.converged()
    await cluster.kill(old_node)
    moved_node = await cluster.restart(old_node, listen="10.0.0.8:7000")
    await cluster.converged()
    await asyncio.sleep(30)
    if scenario == "clock behind":
        cluster.clocks[NEW_ENDPOINT].jump_wall(-45)
    new = await cluster.start_node(NEW_ENDPOINT, host_id=str(uuid.UUID(int=5)), data_dir=None, initial_status="BOOT")
    await cluster.converged()
    if scenario == "long cut":
        cluster.split([new], [*others, moved_node])
        await cluster.wait_for_view(NEW_ENDPOINT, "missing", by=[*others, moved_node], within_seconds=400)
        cluster.network.heal_all()
        await cluster.wait_for_view(NEW_ENDPOINT, "alive", within_seconds=200)


@pytest.mark.slow
@pytest.mark.parametrize("detection", ["monitors", "heartbeats"])
@pytest.mark.parametrize("host_id", [None, str(uuid.UUID(int=5))])
@pytest.mark.parametrize(
    ("size", "is_graceful"), [(2, False), (2, True), pytest.param(20, False, marks=pytest.mark.soak)]
)
@cluster_of(0)
async def test_two_runs_that_chose_the_same_generation_are_told_apart(
    cluster: Members, detection: str, host_id: str | None, size: int, is_graceful: bool
) -> None:
    """Without a disk and with a slow clock, a node counts on from what its seed knows, which may miss the last run."""
    *others, a = [await cluster.start_node(failure_detection=detection) for _ in range(size)]
    b, endpoint = others[0], "10.0.0.99:7000"

    async def start(seed: AsyncGossiper, run: str) -> AsyncGossiper:
        return await cluster.start_node(
            endpoint,
            data_dir=None,
            host_id=host_id,
            seeds=(seed.endpoint,),
            metadata={"run": run},
            failure_detection=detection,
        )

    first = await start(a, "first")
    await cluster.converged()
    await cluster.crash(first)
    cluster.clocks[endpoint].jump_wall(-600)
    cluster.split([a, first], others)
    second = await start(a, "second")
    generation = second.generation
    await asyncio.sleep(0.1)
    await (cluster.stop(second) if is_graceful else cluster.kill(second))
    cluster.network.heal_all()
    cluster.split([a], [*others, second])
    third = await start(b, "third")
    assert third.generation == generation
    await asyncio.sleep(30)
    if is_graceful:
        await third.publish({"after": "the final version of the second run"})
    cluster.network.heal_all()
    await asyncio.sleep(120)
    views = [view for node in (a, b) for view in node.members() if view.endpoint == endpoint]
    assert [(view.metadata["run"], view.host_id, view.alive) for view in views] == [("third", third.host_id, True)] * 2


@cluster_of(2)
async def test_only_a_known_endpoint_can_be_assassinated(cluster: Members) -> None:
    a, b = cluster.nodes
    with pytest.raises(LifecycleError, match="unknown"):
        a.assassinate(NEW_ENDPOINT, force=True)
    await cluster.crash(b)
    a.assassinate(b.endpoint, force=True)
    await cluster.wait_for_view(b, "LEFT", by=[a])
    for clock in cluster.clocks.values():
        clock.jump_wall(GONE_EXPIRE_SECONDS)
    await cluster.wait_for_view(b, "missing", by=[a])
