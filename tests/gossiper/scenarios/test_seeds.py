"""How members find each other at a start: through seeds that fail, move, or are names, and through peers on disk."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest
from members import Members, cluster_of, late

from gossiper import AsyncGossiper, GossipConfig, JoinError
from gossiper.core.messages import Reply, Request
from gossiper.testing import MemoryTransport, VirtualClock
from gossiper.transport.memory import SERVICE
from peerkit.rpc.fake_network import MemoryNetwork

A, B, C, D = (f"10.0.0.{number}:7000" for number in range(1, 5))


def write_later(path: Path, text: str, seconds: float) -> None:
    """Write a file of seeds after some time."""
    asyncio.get_running_loop().call_later(seconds, path.write_text, text)


# -- after a stop of the whole cluster --------------------------------------------------------------------------------


@pytest.mark.parametrize("seed_is_up", [False, True])
@cluster_of(3)
async def test_members_find_each_other_after_a_stop_of_the_whole_cluster(cluster: Members, seed_is_up: bool) -> None:
    """From what they kept on disk; ``a`` is the seed of all."""
    a, b, c = cluster.nodes
    await asyncio.sleep(25)
    for node in (a, b, c):
        await cluster.kill(node)
    b, c = await asyncio.gather(cluster.restart(b), cluster.restart(c))
    await cluster.converged(b, c)
    if seed_is_up:
        await cluster.restart(a)
        await cluster.converged()
    else:
        with pytest.raises(JoinError, match="reached no member of cluster 'test'"):
            await cluster.start_node(D)


@cluster_of(2)
async def test_members_that_all_move_find_each_other_through_their_seed_file(cluster: Members, tmp_path: Path) -> None:
    """Nobody is at the addresses that they kept on disk. The file is not there at once."""
    members = cluster.nodes
    await asyncio.sleep(3)
    for member in members:
        await cluster.kill(member)
    source = tmp_path / "seeds"
    write_later(source, C, 5)
    settings = {"seeds": (f"file:{source}",)}
    async with asyncio.timeout(5 + members[0].config.join_timeout_seconds):
        await asyncio.gather(
            *(cluster.restart(member, listen=new, **settings) for member, new in zip(members, (C, D), strict=True))
        )
        await cluster.converged()


@cluster_of(3)
async def test_who_was_removed_does_not_come_back_while_the_others_start_again(cluster: Members) -> None:
    """It finds nobody at first, and waits for them: they may know more than its own files say."""
    a, b, removed = cluster.nodes
    await cluster.crash(removed)
    a.remove(removed.host_id)
    await cluster.see(removed, "removed")
    await asyncio.sleep(3)
    await cluster.kill(a)
    await cluster.kill(b)
    starting = asyncio.create_task(cluster.restart(removed))
    await asyncio.sleep(5)
    await cluster.restart(a)
    with pytest.raises(JoinError, match="was removed from the cluster by"):
        await starting


# -- seed files -------------------------------------------------------------------------------------------------------


@cluster_of(0)
async def test_seeds_are_read_again_from_their_file(cluster: Members, tmp_path: Path) -> None:
    a = await cluster.start_node(seeds=())
    path = tmp_path / "seeds"
    path.write_text(f"{B}\n")
    b = await cluster.start_node(B, seeds=(f"file:{path}",))
    assert len(b.members()) == 1
    path.write_text(f"{A}\n{B}\n")
    assert (await b.reload_seeds()).added == (a.endpoint,)
    await cluster.converged()
    path.write_text("nonsense\n")
    kept = await b.reload_seeds()
    assert kept.errors
    assert kept.seeds == (A, B)


@pytest.mark.parametrize("back_after_seconds", [5, 18.5])
@cluster_of(2)
async def test_a_node_begins_no_cluster_of_its_own_while_a_seed_file_cannot_be_read(
    cluster: Members, tmp_path: Path, back_after_seconds: float
) -> None:
    """Else the cluster would be split."""
    await cluster.kill(cluster.nodes[1])
    source = tmp_path / "seeds"
    write_later(source, A, back_after_seconds)
    begun = asyncio.get_running_loop().time()
    await cluster.start_node(B, seeds=(B, f"file:{source}"), host_id=None, data_dir=None, shadow_timeout_seconds=20.0)
    assert asyncio.get_running_loop().time() - begun >= back_after_seconds
    await cluster.converged()


@pytest.mark.parametrize(
    ("seeds", "why"),
    [((), "cannot be read: No such file"), ((A,), "cannot be read"), ((A, B), f"tried {B} .*cannot")],
)
@cluster_of(0)
async def test_a_seed_file_that_is_never_there_is_named_in_the_end(
    cluster: Members, tmp_path: Path, seeds: tuple[str, ...], why: str
) -> None:
    begun = asyncio.get_running_loop().time()
    with pytest.raises(JoinError, match=why):
        await cluster.start_node(A, seeds=(*seeds, f"file:{tmp_path / 'seeds'}"), shadow_timeout_seconds=20.0)
    assert 20 <= asyncio.get_running_loop().time() - begun < 22


@cluster_of(2)
async def test_a_member_comes_back_through_peers_on_disk_while_its_seed_file_is_away(
    cluster: Members, tmp_path: Path
) -> None:
    member = cluster.nodes[1]
    await asyncio.sleep(3)
    await cluster.kill(member)
    again = await cluster.restart(member, seeds=(f"file:{tmp_path / 'seeds'}",))
    assert again.generation > member.generation
    await cluster.converged()


# -- seeds that start together ----------------------------------------------------------------------------------------


@cluster_of(0)
async def test_seeds_that_cannot_reach_each_other_become_one_cluster_when_they_can(cluster: Members) -> None:
    cluster.network.cut(A, B)
    a, b = await asyncio.gather(*(cluster.start_node(seed, seeds=(A, B)) for seed in (A, B)))
    await cluster.still_see(a, "missing", by=[b], seconds=5)
    await cluster.heal()


@cluster_of(0)
async def test_a_seed_that_answers_long_after_the_start_changes_nothing(cluster: Members) -> None:
    _, quick = await asyncio.gather(*(cluster.start_node(seed, seeds=(A, B)) for seed in (A, B)))
    cluster.network.delay(A, D, 12, both=False)
    async with asyncio.timeout(10):
        newcomer = await cluster.start_node(D, seeds=(A, B), rpc_timeout_seconds=30)
    await cluster.see(newcomer, "alive", by=[quick])
    await asyncio.sleep(20)
    await cluster.heal()
    await cluster.still_agree()


@pytest.mark.parametrize("workers", [1, 2, 8])
@pytest.mark.parametrize("seed", range(6))
@cluster_of(0)
async def test_workers_at_a_range_of_ports_that_are_all_seeds_begin_one_cluster_at_once(
    cluster: Members, caplog: pytest.LogCaptureFixture, workers: int, seed: int
) -> None:
    """A port that refuses is no node to wait for. Of those that start together, one begins the cluster."""
    rng = Random(seed)
    caplog.set_level("INFO")
    ports = range(7000, 7016)
    together = seed % 2 == 0
    cluster.network.faults = lambda _: late(rng.uniform(0, 0.05))

    async def start(endpoint: str) -> None:
        await asyncio.sleep(0 if together else rng.uniform(0, 0.2))
        await cluster.start_node(endpoint, seeds=("10.0.0.1:7000-7015",), data_dir=None, host_id=None)

    async with asyncio.timeout(4):
        await asyncio.gather(*(start(f"10.0.0.1:{port}") for port in rng.sample(ports, workers)))
        await cluster.converged()
    assert said(caplog, "alone endpoint=") == 1


# -- names ------------------------------------------------------------------------------------------------------------


class ResolvingTransport(MemoryTransport):
    """Finds ``node-1:7000`` at ``10.0.0.1:7000``."""

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        return await super().send(peer.replace("node-", "10.0.0."), request, timeout_seconds)


def named(cluster: Members, listen: str, advertise: str, *seeds: str) -> AsyncGossiper:
    """A member that is not started."""
    config = GossipConfig(cluster_name="test", listen=listen, advertise=advertise, seeds=seeds)
    return AsyncGossiper(config, transport=ResolvingTransport(cluster.network, listen), clock=VirtualClock().now)


@cluster_of(0)
async def test_nodes_that_advertise_names_begin_a_cluster_from_a_list_of_addresses(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """As it always is with ``dns:``."""
    nodes = [named(cluster, listen, f"node-{n}:7000", A, B, C) for n, listen in enumerate((A, B, C), start=1)]
    await asyncio.gather(*(node.start() for node in nodes))
    await asyncio.sleep(30)
    for node in nodes:
        assert [view.endpoint for view in node.members() if view.alive] == ["node-1:7000", "node-2:7000", "node-3:7000"]
    for node in nodes:
        await node.stop()
    assert "own endpoint" not in caplog.text


Balance = Callable[[str, list[str]], str]
"""Where a load balancer leads a new connection: takes who asks, and all who listen."""


class BalancedTransport(MemoryTransport):
    """``app:7000`` is a load balancer."""

    def __init__(self, network: MemoryNetwork, endpoint: str, balance: Balance) -> None:
        super().__init__(network, endpoint)
        self._balance = balance

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        if peer == "app:7000":
            here = [node for node in (A, B, C, D) if self._network.is_serving(node, SERVICE)]
            peer = self._balance(self._endpoint, here)
        return await super().send(peer, request, timeout_seconds)


def balanced(cluster: Members, balance: Balance, seed: int, *listen: str) -> list[AsyncGossiper]:
    """Members that are not started."""
    return [
        AsyncGossiper(
            GossipConfig(cluster_name="test", listen=endpoint, seeds=("app:7000",), random_seed=seed),
            transport=BalancedTransport(cluster.network, endpoint, balance),
            clock=VirtualClock().now,
        )
        for endpoint in listen
    ]


@pytest.mark.parametrize(("together", "hairpin"), [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("seed", range(5))
@cluster_of(0)
async def test_members_whose_seed_is_a_load_balancer_become_one_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture, together: bool, hairpin: bool, seed: int
) -> None:
    """``hairpin``: it may lead a question back to the asker."""
    rng = Random(seed)

    def balance(asker: str, here: list[str]) -> str:
        return rng.choice([node for node in here if hairpin or node != asker] or ["nobody:1"])

    nodes = balanced(cluster, balance, seed, A, B, C, D)
    async with AsyncExitStack() as stack:
        if together:
            await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
        else:
            for node in nodes:
                await stack.enter_async_context(node)
        await cluster.converged(*nodes, timeout_seconds=20)
    assert not [record for record in caplog.records if "refused" in record.message and record.levelname != "INFO"]


@pytest.mark.parametrize("order", [(A, B), (B, A)])
@cluster_of(0)
async def test_members_that_began_apart_meet_behind_a_load_balancer_that_takes_turns(
    cluster: Members, order: tuple[str, str]
) -> None:
    """They ask in step: if they asked in every round, one of the two orders would lead each back to itself."""
    turns = itertools.cycle(order)
    apart = True
    a, b = balanced(cluster, lambda asker, _: asker if apart else next(turns), 1, A, B)
    async with a, b:
        assert len(a.members()) == len(b.members()) == 1
        apart = False
        await cluster.converged(a, b, timeout_seconds=20)


@pytest.mark.parametrize(
    ("nodes", "why"),
    [
        (((A, "node-1:7000", A, B), (B, "node-1:7000", A, B)), "advertises node-1:7000"),
        (((A, A, B), (B, B, A)), f"tried {B} .it is also starting"),
    ],
    ids=["one name twice", "each names only the other"],
)
@cluster_of(0)
async def test_nodes_that_cannot_begin_a_cluster_are_told_why(cluster: Members, nodes: Any, why: str) -> None:
    results = await asyncio.gather(*(named(cluster, *node).start() for node in nodes), return_exceptions=True)
    assert [type(result) for result in results] == [JoinError, JoinError]
    with pytest.raises(JoinError, match=why):
        raise results[0]  # type: ignore[misc]  # it is one


# -- two clusters of one name -----------------------------------------------------------------------------------------


def said(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Lines of the log with ``text``."""
    return sum(text in record.getMessage() for record in caplog.records)


async def two_clusters(cluster: Members, seeds: tuple[str, ...]) -> tuple[list[AsyncGossiper], list[AsyncGossiper]]:
    """Members at A, B and C; and three others that know nothing of them."""
    ours = [await cluster.start_node(seeds=seeds) for _ in range(3)]
    theirs = [await cluster.start_node(seeds=(D,)) for _ in range(3)]
    await cluster.converged(*ours)
    return ours, theirs


@pytest.mark.parametrize(("settled_seconds", "after_seconds"), [(0, 20), (100, 0.1)], ids=["young", "old"])
@cluster_of(0)
async def test_an_address_goes_to_the_other_cluster_of_the_same_name(
    cluster: Members, caplog: pytest.LogCaptureFixture, settled_seconds: float, after_seconds: float
) -> None:
    """As those of containers do. The node that is there now is no member because one was there."""
    ours, theirs = await two_clusters(cluster, (A, B))
    await asyncio.sleep(settled_seconds)
    await cluster.kill(ours.pop(1))
    await asyncio.sleep(after_seconds)
    theirs.append(await cluster.start_node(B, seeds=(D,), data_dir=None, host_id=None))
    for _ in range(20):
        await asyncio.sleep(2)
        await ours[0].publish({"n": "1"})
        assert {member.endpoint for member in ours[0].members()} == {A, B, C}
    await cluster.converged(*ours)
    await cluster.converged(*theirs)
    assert said(caplog, f"at {B}, the address of a dead member") == 2


@cluster_of(0)
async def test_the_address_of_the_only_seed_goes_to_another_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """Whoever is at the address of a seed belongs to the cluster: the settings say so. But the log tells it."""
    ours, theirs = await two_clusters(cluster, (A,))
    await asyncio.sleep(70)
    await cluster.kill(ours.pop(0))
    theirs.append(await cluster.start_node(A, seeds=(D,), data_dir=None, host_id=None))
    await cluster.converged()
    assert said(caplog, "two clusters named 'test' have merged") == 5


@pytest.mark.parametrize("seeds", [(A,), (A, B)])
@cluster_of(0)
async def test_a_seed_that_has_lost_its_files_comes_back(cluster: Members, seeds: tuple[str, ...]) -> None:
    """Alone it begins a cluster of its own; its former peers find it."""
    ours = [await cluster.start_node(seeds=seeds, data_dir=None, host_id=None) for _ in range(3)]
    await cluster.converged()
    await asyncio.sleep(1)  # nobody has two runs in one second
    for _ in seeds:
        await cluster.kill(ours.pop(0))
    for seed in seeds:
        await cluster.start_node(seed, seeds=seeds, data_dir=None, host_id=None)
    await cluster.converged(timeout_seconds=20)


@cluster_of(3, interval_seconds=60)
async def test_who_joins_a_slow_cluster_is_not_taken_for_another_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.start_node()
    await asyncio.sleep(600)
    assert not said(caplog, "have merged")
