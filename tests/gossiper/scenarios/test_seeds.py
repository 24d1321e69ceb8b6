"""Tests for peer discovery at startup, using saved peers, host names, and seeds that fail or change address."""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest
from members import Members, cluster_of, delay_by

from gossiper import AsyncGossiper, GossipConfig, JoinError
from gossiper.core.model.messages import Reply, Request
from gossiper.testing import VirtualClock
from gossiper.transport.memory import SERVICE, MemoryTransport
from peerkit.rpc.fake_network import MemoryNetwork

A, B, C, D = (f"10.0.0.{number}:7000" for number in range(1, 5))


def write_later(path: Path, text: str, seconds: float) -> None:
    """Schedule ``text`` to be written to a seed file after ``seconds``."""
    asyncio.get_running_loop().call_later(seconds, path.write_text, text)


# -- full cluster restart ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed_is_up", [False, True])
@cluster_of(3)
async def test_members_reconnect_after_full_cluster_restart(cluster: Members, seed_is_up: bool) -> None:
    """Members reconnect through the peers that they saved on disk, although ``a`` is the only seed."""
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
        with pytest.raises(JoinError, match="'test'"):
            await cluster.start_node(D)


@cluster_of(2)
async def test_members_that_all_move_reconnect_through_seed_file(cluster: Members, tmp_path: Path) -> None:
    """Members reconnect once the seed file appears, although all their saved peer addresses are stale."""
    members = cluster.nodes
    await asyncio.sleep(3)
    for member in members:
        await cluster.kill(member)
    source = tmp_path / "seeds"
    write_later(source, C, 5)
    settings = {"seeds": (f"file:{source}",)}
    async with asyncio.timeout(5 + members[0].config.search_timeout_seconds):
        await asyncio.gather(
            *(cluster.restart(member, listen=new, **settings) for member, new in zip(members, (C, D), strict=True))
        )
        await cluster.converged()


# -- seed files -------------------------------------------------------------------------------------------------------


@cluster_of(0)
async def test_seeds_are_reloaded_from_file(cluster: Members, tmp_path: Path) -> None:
    a = await cluster.start_node(seeds=())
    path = tmp_path / "seeds"
    path.write_text(f"{B}\n")
    b = await cluster.start_node(B, seeds=(f"file:{path}",))
    assert len(b.members()) == 1
    path.write_text(f"{A}\n{B}\n")
    assert (await b.reload_seeds()).added == (a.endpoint,)
    await cluster.converged()
    path.write_text("nonsense\n")
    reload_result = await b.reload_seeds()
    assert reload_result.errors
    assert reload_result.seeds == (A, B)


@pytest.mark.parametrize("back_after_seconds", [5, 18.5])
@cluster_of(2)
async def test_node_does_not_start_new_cluster_while_seed_file_is_unreadable(
    cluster: Members, tmp_path: Path, back_after_seconds: float
) -> None:
    """The node waits until the seed file is readable, because starting alone would split the existing cluster."""
    await cluster.kill(cluster.nodes[1])
    source = tmp_path / "seeds"
    write_later(source, A, back_after_seconds)
    node = await cluster.start_node(
        B, seeds=(B, f"file:{source}"), host_id=None, data_dir=None, join_timeout_seconds=20.0
    )
    assert node.member(A) is not None
    await cluster.converged()


@pytest.mark.parametrize(
    ("seeds", "error_pattern"),
    [((), "file:"), ((A,), "file:"), ((A, B), f"{B}.*file:")],
)
@cluster_of(0)
async def test_missing_seed_file_is_reported_after_timeout(
    cluster: Members, tmp_path: Path, seeds: tuple[str, ...], error_pattern: str
) -> None:
    start_time = asyncio.get_running_loop().time()
    with pytest.raises(JoinError, match=error_pattern):
        await cluster.start_node(A, seeds=(*seeds, f"file:{tmp_path / 'seeds'}"), join_timeout_seconds=20.0)
    assert 20 <= asyncio.get_running_loop().time() - start_time < 24


@cluster_of(2)
async def test_member_rejoins_through_saved_peers_while_seed_file_is_missing(cluster: Members, tmp_path: Path) -> None:
    member = cluster.nodes[1]
    await asyncio.sleep(3)
    await cluster.kill(member)
    restarted_node = await cluster.restart(member, seeds=(f"file:{tmp_path / 'seeds'}",))
    assert restarted_node.generation > member.generation
    await cluster.converged()


# -- seeds that start together ----------------------------------------------------------------------------------------


@cluster_of(0)
async def test_partitioned_seeds_merge_when_healed(cluster: Members) -> None:
    cluster.network.cut(A, B)
    a, b = await asyncio.gather(*(cluster.start_node(seed, seeds=(A, B)) for seed in (A, B)))
    await cluster.assert_view_stays(a, "missing", by=[b], seconds=5)
    await cluster.heal()


@cluster_of(0)
async def test_late_reply_from_seed_has_no_effect(cluster: Members) -> None:
    _, quick = await asyncio.gather(*(cluster.start_node(seed, seeds=(A, B)) for seed in (A, B)))
    cluster.network.delay(A, D, 12, both=False)
    async with asyncio.timeout(10):
        newcomer = await cluster.start_node(D, seeds=(A, B), rpc_timeout_seconds=30)
    await cluster.wait_for_view(newcomer, "alive", by=[quick])
    await asyncio.sleep(20)
    await cluster.heal()
    await cluster.assert_stays_converged()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2, 8])
@pytest.mark.parametrize("seed", range(6))
@cluster_of(0)
async def test_workers_seeded_by_port_range_quickly_form_one_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture, workers: int, seed: int
) -> None:
    """Nodes do not wait for a port that refuses connections, and exactly one of them starts the cluster."""
    rng = Random(seed)
    caplog.set_level("INFO")
    ports = range(7000, 7016)
    together = seed % 2 == 0
    cluster.network.faults = lambda _: delay_by(rng.uniform(0, 0.05))

    async def start(endpoint: str) -> None:
        await asyncio.sleep(0 if together else rng.uniform(0, 0.2))
        await cluster.start_node(endpoint, seeds=("10.0.0.1:7000-7015",), data_dir=None, host_id=None)

    async with asyncio.timeout(4):
        await asyncio.gather(*(start(f"10.0.0.1:{port}") for port in rng.sample(ports, workers)))
        await cluster.converged()
    assert count_log_records(caplog, "alone endpoint=") == 1


# -- names ------------------------------------------------------------------------------------------------------------


class ResolvingTransport(MemoryTransport):
    """A transport that resolves ``node-N:7000`` to ``10.0.0.N:7000``."""

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        return await super().send(peer.replace("node-", "10.0.0."), request, timeout_seconds)


def create_named_member(cluster: Members, listen: str, advertise: str, *seeds: str) -> AsyncGossiper:
    """Create an unstarted member that resolves host names."""
    config = GossipConfig(cluster_name="test", listen=listen, advertise=advertise, seeds=seeds)
    return AsyncGossiper(config, transport=ResolvingTransport(cluster.network, listen), clock=VirtualClock().now)


@cluster_of(0)
async def test_nodes_that_advertise_names_form_cluster_from_address_list(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """Nodes that advertise host names form a cluster from seeds given as IP addresses, as ``dns:`` seeds always are."""
    nodes = [
        create_named_member(cluster, listen, f"node-{n}:7000", A, B, C) for n, listen in enumerate((A, B, C), start=1)
    ]
    await asyncio.gather(*(node.start() for node in nodes))
    await asyncio.sleep(30)
    for node in nodes:
        assert [view.endpoint for view in node.members() if view.alive] == ["node-1:7000", "node-2:7000", "node-3:7000"]
    for node in nodes:
        await node.stop()
    assert "own_endpoint" not in caplog.text


BalancingPolicy = Callable[[str, list[str]], str]
"""A load balancing policy, which takes the sender and all listening endpoints, and returns the destination."""


class LoadBalancedTransport(MemoryTransport):
    """A transport on which ``app:7000`` is a load balancer."""

    def __init__(self, network: MemoryNetwork, endpoint: str, pick_backend: BalancingPolicy) -> None:
        super().__init__(network, endpoint)
        self._pick_backend = pick_backend

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:
        if peer == "app:7000":
            listeners = [node for node in (A, B, C, D) if self.network.is_serving(node, SERVICE)]
            peer = self._pick_backend(self._endpoint, listeners)
        return await super().send(peer, request, timeout_seconds)


def create_load_balanced_members(
    cluster: Members, pick_backend: BalancingPolicy, seed: int, *listen: str
) -> list[AsyncGossiper]:
    """Create unstarted members whose only seed is the load balancer."""
    return [
        AsyncGossiper(
            GossipConfig(cluster_name="test", listen=endpoint, seeds=("app:7000",), random_seed=seed),
            transport=LoadBalancedTransport(cluster.network, endpoint, pick_backend),
            clock=VirtualClock().now,
        )
        for endpoint in listen
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("together", "hairpin"), [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize("seed", range(5))
@cluster_of(0)
async def test_members_seeded_by_load_balancer_form_one_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture, together: bool, hairpin: bool, seed: int
) -> None:
    """The members form one cluster, even if the load balancer routes requests back to their senders (``hairpin``)."""
    rng = Random(seed)

    def pick_backend(sender: str, listeners: list[str]) -> str:
        return rng.choice([node for node in listeners if hairpin or node != sender] or ["nobody:1"])

    nodes = create_load_balanced_members(cluster, pick_backend, seed, A, B, C, D)
    async with AsyncExitStack() as stack:
        if together:
            await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
        else:
            for node in nodes:
                await stack.enter_async_context(node)
        await cluster.converged(*nodes, timeout_seconds=20)
    warnings = [record.message for record in caplog.records if record.levelname != "INFO"]
    assert not [text for text in warnings if "rejected" in text and "keeps trying" not in text]


@pytest.mark.parametrize("order", [(A, B), (B, A)])
@cluster_of(0)
async def test_members_that_started_separately_merge_behind_round_robin_load_balancer(
    cluster: Members, order: tuple[str, str]
) -> None:
    """Two members that run in lockstep merge for any round-robin order.

    If they contacted the seed in every round, one order would always route each request back to its sender.
    """
    turns = itertools.cycle(order)
    is_isolated = True

    def pick_backend(sender: str, _listeners: object) -> str:
        return sender if is_isolated else next(turns)

    (a,), (b,) = (create_load_balanced_members(cluster, pick_backend, *member) for member in ((1, A), (2, B)))
    async with a, b:
        assert len(a.members()) == len(b.members()) == 1
        is_isolated = False
        await cluster.converged(a, b, timeout_seconds=20)


@pytest.mark.parametrize(
    ("nodes", "error_pattern"),
    [
        (((A, "node-1:7000", A, B), (B, "node-1:7000", A, B)), "advertises"),
        (((A, A, B), (B, B, A)), f"{B} .*starting"),
    ],
    ids=["duplicate name", "each lists only the other"],
)
@cluster_of(0)
async def test_nodes_that_cannot_form_cluster_report_reason(cluster: Members, nodes: Any, error_pattern: str) -> None:
    members = [create_named_member(cluster, *node) for node in nodes]
    await asyncio.gather(*(member.start() for member in members))
    results = await asyncio.gather(*(member.wait_joined() for member in members), return_exceptions=True)
    await asyncio.gather(*(member.stop() for member in members))
    assert [type(result) for result in results] == [JoinError, JoinError]
    with pytest.raises(JoinError, match=error_pattern):
        raise results[0]  # type: ignore[misc]  # checked above to be an exception


# -- two clusters with the same name ----------------------------------------------------------------------------------


def count_log_records(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Return the number of log records that contain ``text``."""
    return sum(text in record.getMessage() for record in caplog.records)


async def start_two_clusters(
    cluster: Members, seeds: tuple[str, ...]
) -> tuple[list[AsyncGossiper], list[AsyncGossiper]]:
    """Start two separate three-member clusters that have the same name. The first runs at A, B and C."""
    first_cluster = [await cluster.start_node(seeds=seeds) for _ in range(3)]
    second_cluster = [await cluster.start_node(seeds=(D,)) for _ in range(3)]
    await cluster.converged(*first_cluster)
    return first_cluster, second_cluster


@pytest.mark.slow
@pytest.mark.parametrize(("settled_seconds", "after_seconds"), [(0, 20), (100, 0.1)], ids=["young", "old"])
@cluster_of(0)
async def test_address_reused_by_other_cluster_does_not_merge_clusters(
    cluster: Members, caplog: pytest.LogCaptureFixture, settled_seconds: float, after_seconds: float
) -> None:
    """A node of another cluster does not become a member by reusing a dead member's address, as containers can."""
    first_cluster, second_cluster = await start_two_clusters(cluster, (A, B))
    await asyncio.sleep(settled_seconds)
    await cluster.kill(first_cluster.pop(1))
    await asyncio.sleep(after_seconds)
    second_cluster.append(await cluster.start_node(B, seeds=(D,), data_dir=None, host_id=None))
    for _ in range(20):
        await asyncio.sleep(2)
        await first_cluster[0].publish({"n": "1"})
        assert {member.endpoint for member in first_cluster[0].members()} == {A, B, C}
    await cluster.converged(*first_cluster)
    await cluster.converged(*second_cluster)
    assert count_log_records(caplog, f"{B}, the address of a dead member") == 2


@pytest.mark.slow
@cluster_of(0)
async def test_seed_address_reused_by_other_cluster_merges_clusters_with_warning(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """The clusters merge and log a warning, because any node at a seed address belongs to the cluster by definition."""
    first_cluster, second_cluster = await start_two_clusters(cluster, (A,))
    await asyncio.sleep(70)
    await cluster.kill(first_cluster.pop(0))
    second_cluster.append(await cluster.start_node(A, seeds=(D,), data_dir=None, host_id=None))
    await cluster.converged()
    assert count_log_records(caplog, "'test' have merged") == 5


@pytest.mark.parametrize("seeds", [(A,), (A, B)])
@cluster_of(0)
async def test_seed_that_lost_its_files_rejoins(cluster: Members, seeds: tuple[str, ...]) -> None:
    """A seed that lost its files starts alone, and rejoins the cluster when its former peers contact it."""
    first_cluster = [await cluster.start_node(seeds=seeds, data_dir=None, host_id=None) for _ in range(3)]
    await cluster.converged()
    await asyncio.sleep(1)  # generations have a resolution of one second
    for _ in seeds:
        await cluster.kill(first_cluster.pop(0))
    for seed in seeds:
        await cluster.start_node(seed, seeds=seeds, data_dir=None, host_id=None)
    await cluster.converged(timeout_seconds=20)


@cluster_of(0)
async def test_seed_that_lost_its_files_is_reported_until_it_lists_the_other_seeds(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """Its former peers cannot tell it from the first node of another cluster, and a merge cannot be undone."""
    seed = await cluster.start_node(seeds=(A,), data_dir=None, host_id=None)
    others = [await cluster.start_node(seeds=(A, B)) for _ in range(2)]
    await cluster.converged()
    await asyncio.sleep(1)  # generations have a resolution of one second
    await cluster.kill(seed)
    seed = await cluster.start_node(A, seeds=(A,), data_dir=None, host_id=None)
    await asyncio.sleep(60)
    assert [member.endpoint for member in seed.members()] == [A]
    assert count_log_records(caplog, "the address of a dead member, does not belong to this cluster") == len(others)
    await cluster.kill(seed)
    await cluster.start_node(A, seeds=(A, B), data_dir=None, host_id=None)
    await cluster.converged()


@cluster_of(3, interval_seconds=60)
async def test_node_joining_slow_cluster_is_not_reported_as_merge(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.start_node()
    await asyncio.sleep(600)
    assert not count_log_records(caplog, "have merged")
