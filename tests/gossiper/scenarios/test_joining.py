"""How members start: whom they ask, who is refused, and how others see them until they are members."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from typing import Any

import pytest
from members import LOST, Members, cluster_of, late, on_link

from gossiper import AsyncGossiper, JoinError, LifecycleError
from gossiper.core.application_states import GONE_EXPIRE_SECONDS

NEW = "10.0.0.9:7000"
# -- who is let in ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        (lambda _: {"cluster_name": "other"}, "reached no member of cluster 'other'"),
        (lambda live: {"host_id": live.host_id}, "share a host id"),
        (lambda live: {"replace": live.endpoint}, "is alive"),
        (lambda _: {"replace": str(uuid.UUID(int=5))}, "the cluster does not know it"),
        (lambda live: {"advertise": live.endpoint, "host_id": None}, "is alive at 10.0.0.2:7000"),
    ],
    ids=["other cluster", "copied data directory", "replaces a live member", "replaces nobody", "address in use"],
)
@cluster_of(2)
async def test_a_node_that_is_refused_is_seen_by_nobody(
    cluster: Members, settings: Callable[[AsyncGossiper], dict[str, Any]], why: str
) -> None:
    with pytest.raises(JoinError, match=why):
        await cluster.start_node(NEW, data_dir=None, **settings(cluster.nodes[1]))
    await cluster.still_see(NEW, "missing", seconds=20)


@cluster_of(1)
async def test_a_host_id_may_be_written_in_capitals(cluster: Members) -> None:
    host_id = "aabbccdd-0000-4000-8000-0000000000ee"
    assert (await cluster.start_node(host_id=host_id.upper())).host_id == host_id


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize(
    ("ends", "after_seconds", "told"),
    [
        ("killed", 0.3, ["joined", "alive", "replaced", "alive"]),
        ("killed", 30, ["joined", "alive", "dead: convicted", "replaced", "alive"]),
        ("stopped", 0.3, ["joined", "alive", "dead: shutdown", "replaced", "alive"]),
    ],
)
@cluster_of(0)
async def test_a_process_without_a_data_directory_comes_back_at_its_address(
    cluster: Members, size: int, ends: str, after_seconds: float, told: list[str]
) -> None:
    """As a container without a volume does. To the others it is somebody new at a known address."""
    for _ in range(size):
        node = await cluster.start_node(data_dir=None, host_id=None)
    await cluster.converged()
    await (cluster.kill(node) if ends == "killed" else cluster.stop(node))
    await asyncio.sleep(after_seconds)
    async with asyncio.timeout(2):
        again = await cluster.start_node(node.endpoint, data_dir=None, host_id=None)
    await cluster.converged(timeout_seconds=3)
    assert cluster.told(cluster.nodes[0], again) == told


@cluster_of(0)
async def test_a_seed_of_another_cluster_is_ignored(cluster: Members) -> None:
    seeds = ("10.0.0.1:7000", "10.0.0.2:7000")
    foreign, a = await asyncio.gather(
        cluster.start_node(seeds[0], seeds=seeds, cluster_name="other"), cluster.start_node(seeds[1], seeds=seeds)
    )
    b = await cluster.start_node(seeds=seeds)
    await cluster.converged(a, b)
    await foreign.publish({"n": "1"})
    await cluster.still_see(foreign, "missing", by=[a, b])
    await cluster.still_see(a, "missing", by=[foreign], seconds=1)


@cluster_of(2)
async def test_of_two_nodes_with_the_same_identity_the_older_one_stops(cluster: Members) -> None:
    """A data directory was copied, and the copy started where it could not see the original."""
    a, original = cluster.nodes
    for node in (a, original):
        cluster.network.cut(NEW, node.endpoint)
    copy = await cluster.start_node(NEW, seeds=(NEW,), host_id=original.host_id)
    cluster.network.heal_all()
    await copy.reload_seeds()
    await asyncio.sleep(1)
    joined = await cluster.start_node(seeds=(a.endpoint, NEW))
    async with asyncio.timeout(60):
        assert "same host id" in (await original.wait_stopped() or "")
    await cluster.kill(original)
    await cluster.converged(a, copy, joined)
    await cluster.still_see(original, "missing")
    with pytest.raises(JoinError, match="share a host id"):
        await cluster.restart(original)


# -- not yet a member -------------------------------------------------------------------------------------------------


@cluster_of(1)
async def test_many_nodes_join_at_once(cluster: Members) -> None:
    await asyncio.gather(*(cluster.start_node() for _ in range(11)))
    await cluster.converged()


@cluster_of(3)
async def test_a_newcomer_never_holds_a_dead_member_alive(cluster: Members) -> None:
    dead = cluster.nodes[2]
    await cluster.crash(dead)
    newcomer = await cluster.start_node()
    await cluster.see(dead, "NORMAL", by=[newcomer])
    await asyncio.sleep(60)
    assert cluster.told(newcomer, dead) == ["joined"]


@cluster_of(2)
async def test_a_node_is_a_member_once_the_application_says_so(cluster: Members) -> None:
    joining = await cluster.start_node(initial_status="BOOT")
    await cluster.see(joining, "alive", "BOOT")
    with pytest.raises(LifecycleError, match="disable gossip .*BOOT"):
        await joining.disable_gossip()
    joining.set_status("NORMAL")
    await cluster.see(joining, "alive", "NORMAL")
    with pytest.raises(LifecycleError):
        joining.set_status("BOOT")


@cluster_of(2)
async def test_a_hibernating_node_learns_everything_and_counts_as_down(cluster: Members) -> None:
    a, _ = cluster.nodes
    listener = await cluster.start_node(initial_status="hibernate")
    await cluster.see(listener, "hibernate")
    await a.publish({"n": "1"})
    await cluster.wait_until(lambda: (view := listener.member(a.endpoint)) is not None and view.get("n") == "1")
    await cluster.still_see(listener, "down")
    listener.set_status("NORMAL")
    await cluster.converged()


@cluster_of(2)
async def test_a_node_that_dies_before_it_is_a_member_is_forgotten_and_may_try_again(cluster: Members) -> None:
    a, _ = cluster.nodes
    joining = await cluster.start_node(initial_status="BOOT")
    await cluster.see(joining, "alive", "BOOT")
    await cluster.crash(joining)
    await cluster.still_see(joining, "down", seconds=100)
    await cluster.see(joining, "missing", within_seconds=300)
    assert cluster.told(a, joining)[-1] == "forgotten: silent"
    await cluster.restart(joining, initial_status="NORMAL")
    await cluster.converged()


@cluster_of(3)
async def test_settled_means_that_all_others_are_live_or_known_to_be_dead(cluster: Members) -> None:
    a, b, c = cluster.nodes
    await cluster.crash(c)
    cluster.network.faults = lambda crossing: (
        late(20) if crossing.method == "echo_request" and crossing.origin == c.endpoint else None
    )
    c = await cluster.restart(c)
    assert not await c.wait_settled(timeout_seconds=10)
    cluster.network.faults = None
    assert await c.wait_settled(timeout_seconds=30)
    cluster.network.hang(b.endpoint)
    newcomer = await cluster.start_node()
    assert await newcomer.wait_settled(timeout_seconds=200), "in the end the one that hangs is held dead"
    assert (newcomer.is_alive(a.endpoint), newcomer.is_alive(b.endpoint)) == (True, False)


# -- messages ---------------------------------------------------------------------------------------------------------


@cluster_of(2)
async def test_a_joining_node_repeats_requests_that_were_lost(cluster: Members) -> None:
    seed = cluster.nodes[0]
    cluster.network.faults = lambda crossing: LOST if crossing.origin == NEW else None
    starting = asyncio.create_task(cluster.start_node(NEW))
    await asyncio.sleep(8)
    assert not starting.done()
    await cluster.still_see(NEW, "missing", by=[seed], seconds=1)
    cluster.network.faults = None
    await starting
    await cluster.converged()


@cluster_of(2, rpc_timeout_seconds=60)
async def test_an_answer_to_an_earlier_generation_is_ignored(cluster: Members) -> None:
    a, b = cluster.nodes
    cluster.network.faults = on_link(a, b, "ack", late(30))
    await asyncio.sleep(5)
    await a.publish({"n": "1"})
    await asyncio.sleep(5)
    await b.disable_gossip()
    await b.enable_gossip()
    await asyncio.sleep(30)
    await cluster.heal()
    await cluster.still_agree()


# -- used addresses ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["long cut", "clock behind"])
@cluster_of(1)
async def test_a_new_node_can_take_the_old_address_of_a_member(cluster: Members, what: str) -> None:
    """Others refuse the earlier owner of the address for ever, but not the new one."""
    others = cluster.nodes
    moving = await cluster.start_node(NEW)
    await cluster.converged()
    await cluster.kill(moving)
    moved = await cluster.restart(moving, listen="10.0.0.8:7000")
    await cluster.converged()
    await asyncio.sleep(30)
    if what == "clock behind":
        cluster.clocks[NEW].jump_wall(-45)
    new = await cluster.start_node(NEW, host_id=str(uuid.UUID(int=5)), data_dir=None, initial_status="BOOT")
    await cluster.converged()
    if what == "long cut":
        cluster.split([new], [*others, moved])
        await cluster.see(NEW, "missing", by=[*others, moved], within_seconds=400)
        cluster.network.heal_all()
        await cluster.see(NEW, "alive", within_seconds=200)


@cluster_of(2)
async def test_an_address_that_nobody_knows_can_be_assassinated(cluster: Members) -> None:
    a, b = cluster.nodes
    a.assassinate(NEW)
    await cluster.see(NEW, "LEFT")
    for clock in cluster.clocks.values():
        clock.jump_wall(GONE_EXPIRE_SECONDS)
    await cluster.see(NEW, "missing", by=[a, b])
