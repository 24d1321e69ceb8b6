"""Tests that explanations and the status page ask each peer directly, and name the peers that do not reply."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from certificates import Authority
from members import DROP_FAULT, Members, cluster_of

from gossiper import AsyncGossiper, GossipConfig
from gossiper.core.detection import opinions as opinions_module
from gossiper.core.model.messages import Liveness
from gossiper.member.protocol import outbound, peer_views
from gossiper.testing import Crossing, Fault


async def get_verdicts(member: AsyncGossiper, endpoint: str) -> dict[str, Liveness | None]:
    return {opinion.peer: opinion.liveness for opinion in (await member.explain(endpoint)).opinions}


@cluster_of(5)
async def test_opinions_are_collected_from_all_other_live_peers(cluster: Members) -> None:
    first, second, third, *rest = cluster.nodes
    await asyncio.sleep(5.0)
    await cluster.kill(second)
    opinions = (await first.explain(second.endpoint)).opinions
    assert [opinion.peer for opinion in opinions] == [node.endpoint for node in (third, *rest)]
    for opinion in opinions:
        assert opinion.liveness is Liveness.ALIVE
        assert opinion.generation > 0
        assert opinion.silence_seconds is not None
        assert opinion.monitoring
    await cluster.wait_for_view(second, "down")
    assert set((await get_verdicts(first, second.endpoint)).values()) == {Liveness.DOWN}
    unknown = (await first.explain("127.9.9.9:1")).opinions
    assert {(opinion.liveness, opinion.generation) for opinion in unknown} == {(Liveness.UNKNOWN, 0)}
    assert (await get_verdicts(first, third.endpoint)).keys() == {node.endpoint for node in rest}


@cluster_of(5)
async def test_views_report_suspected_and_down_members_and_silent_peers(cluster: Members) -> None:
    a, b, c, d, e = cluster.nodes
    cluster.network.cut(b.endpoint, d.endpoint)
    await cluster.crash(e)
    await asyncio.sleep(10)
    cluster.network.cut(a.endpoint, c.endpoint)
    crashed = {e.endpoint: Liveness.DOWN}
    assert await peer_views.collect_views(a._runner, 1.0) == {
        a.endpoint: crashed,
        b.endpoint: crashed | {d.endpoint: Liveness.SUSPECT},
        c.endpoint: None,
        d.endpoint: crashed | {b.endpoint: Liveness.SUSPECT},
    }


@cluster_of(2)
async def test_member_that_a_peer_has_never_learned_of_is_unknown_in_its_view(
    cluster: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = cluster.nodes

    def keep_updates_from_b(message: Crossing) -> Fault | None:
        is_allowed = message.method == "view_request" or b.endpoint not in {message.origin, message.destination}
        return None if is_allowed else DROP_FAULT

    cluster.network.faults = keep_updates_from_b
    c = await cluster.start_node()
    await cluster.wait_until(lambda: len(a.members()) == 3)
    assert len(b.members()) == 2
    views = await peer_views.collect_views(a._runner, 1.0)
    assert views[b.endpoint] == {c.endpoint: Liveness.UNKNOWN}
    assert c.endpoint not in (views[a.endpoint] or ())

    monkeypatch.setattr(opinions_module, "hash_members", lambda _state: {})  # As in another implementation.
    assert (await peer_views.collect_views(a._runner, 1.0))[b.endpoint] == {}


@cluster_of(4)
async def test_peers_that_hang_or_refuse_are_named(cluster: Members) -> None:
    a, hung, killed, healthy = cluster.nodes
    cluster.network.hang(hung.endpoint)
    await cluster.kill(killed)
    expected = {hung.endpoint: None, killed.endpoint: None, healthy.endpoint: Liveness.ALIVE}
    assert await get_verdicts(a, a.endpoint) == expected


@cluster_of(6)
async def test_calls_are_limited_and_share_one_deadline(cluster: Members, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_views, "VIEW_REQUESTS_IN_FLIGHT_MAX", 2)
    a, *peers = cluster.nodes
    assert await get_verdicts(a, a.endpoint) == {peer.endpoint: Liveness.ALIVE for peer in peers}
    called_peers = []

    def record(message: Crossing) -> None:
        if message.is_request and message.method == "view_request":
            called_peers.append(message.destination)

    cluster.network.faults = record
    for peer in peers:
        cluster.network.delay(a.endpoint, peer.endpoint, 0.75)
    # The first two replies take 1.5 s, and the next two would arrive after the deadline.
    assert list((await get_verdicts(a, a.endpoint)).values()) == [Liveness.ALIVE] * 2 + [None] * 3
    assert len(called_peers) == 4


@pytest.mark.slow
@cluster_of(16)
async def test_connections_for_an_explanation_are_closed_again(cluster: Members) -> None:
    a = cluster.nodes[-1]

    def count_connections() -> int:
        return sum(source == a.endpoint for source, _ in cluster.network.connections)

    await asyncio.sleep(30)
    idle_count = count_connections()
    await a.explain(a.endpoint)
    assert count_connections() == 15 > idle_count + 1
    await asyncio.sleep(3 * outbound.CONNECTION_IDLE_SECONDS)
    assert count_connections() <= idle_count + 1  # Gossip occasionally calls a member that is not a neighbor.


async def test_peers_reply_over_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    config = GossipConfig(cluster_name="shop", listen="127.0.0.1:0", interval_seconds=0.1, tls=authority.issue("a"))
    async with (
        asyncio.timeout(60),
        AsyncGossiper(config) as a,
        AsyncGossiper(replace(config, seeds=(a.endpoint,), tls=authority.issue("b"))) as b,
    ):
        while await get_verdicts(a, a.endpoint) != {b.endpoint: Liveness.ALIVE}:
            await asyncio.sleep(0.05)
