"""Tests for saved peers, which are known only from disk: startup, replacement, removal and expiry."""

from typing import Any

import pytest
from engine_cluster import WALL, Cluster
from members import Members, cluster_of
from starting_node import StartingNode, fetch_ack

from gossiper.core.model.application_states import GONE_EXPIRE_SECONDS
from gossiper.core.model.effects import AssassinateRequested, RemoveRequested, RequestReceived, RoundDue, SendReply
from gossiper.core.model.messages import (
    PROTOCOL_VERSION,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Receipt,
    Sender,
)
from gossiper.core.state.liveness import RUNNING_INTERVALS
from gossiper.core.state.quarantine import SavedPeer, SavedPeers, build_rejection_state, round_seen_time
from gossiper.errors import LifecycleError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))
HOST_C = f"host-{C}"
GENERATION_C = int(WALL) - 10_000


def make_saved_peer(
    endpoint: str = C, *, seen: float = WALL, generation: int = GENERATION_C, host_id: str = ""
) -> SavedPeer:
    return SavedPeer(endpoint, host_id or f"host-{endpoint}", "dc1", "rack1", generation, int(seen))


def make_restarted_cluster(*saved: SavedPeer, seconds: int = 0) -> Cluster:
    """Build a cluster of two nodes after a full restart in which a third member did not come back."""
    cluster = Cluster(0)
    for name in (A, B):
        cluster.add(name, saved_peers=saved or (make_saved_peer(),))
    cluster.run(5 + seconds)
    assert cluster.get_view(A)[B][1] == "alive"
    return cluster


def make_sender(endpoint: str, generation: int = int(WALL)) -> Sender:
    return Sender("test", PROTOCOL_VERSION, endpoint, generation, failure_detection="heartbeats")


def make_startup_syn() -> GossipDigestSyn:
    return GossipDigestSyn(make_sender(C, 0), round(WALL * 1000), digests=())


def send_syn(cluster: Cluster, syn: GossipDigestSyn) -> GossipDigestAck:
    return fetch_ack(cluster.engines[A], syn, cluster)


def get_saved_endpoints(ack: GossipDigestAck) -> list[str]:
    return [state.endpoint for state in ack.states if state.heartbeat == 0]


def search(cluster: Cluster, **changes: Any) -> int:
    settings: dict[str, Any] = {"seeds": (B, A), **changes}
    return StartingNode(cluster, **settings).search()


def test_saved_peers_are_sent_only_to_a_starting_node() -> None:
    cluster = make_restarted_cluster()
    assert get_saved_endpoints(send_syn(cluster, make_startup_syn())) == [C]
    running_sender = make_sender(D)
    ack = send_syn(cluster, GossipDigestSyn(running_sender, 0, digests=()))
    assert C not in {state.endpoint for state in ack.states}
    assert C not in {member.endpoint for member in cluster.engines[A].state.table.list_gossiped()}


def test_running_node_ignores_a_pushed_saved_peer() -> None:
    cluster = make_restarted_cluster(make_saved_peer("10.9.9.9:7000"))
    node = cluster.engines[A]
    before = len(node.state.table)
    ack2 = GossipDigestAck2(make_sender(B), (build_rejection_state(C, GENERATION_C, 1000),))
    effects = node.handle(RequestReceived(ack2), cluster.now)
    assert [effect.reply for effect in effects if isinstance(effect, SendReply)] == [Receipt(0)]
    assert len(node.state.table) == before


def test_starting_node_learns_the_saved_generation_of_its_address() -> None:
    cluster = make_restarted_cluster()
    start_time = cluster.time
    assert search(cluster, endpoint=C) == GENERATION_C
    assert search(cluster, endpoint=D) == 0
    assert cluster.time == start_time, "joining must not wait for a saved peer"


@pytest.mark.parametrize("force", [False, True])
def test_saved_peer_can_be_assassinated(force: bool) -> None:
    cluster = make_restarted_cluster()
    if not force:
        with pytest.raises(LifecycleError, match="disk"):
            cluster.dispatch(A, AssassinateRequested(C))
        cluster.run(RUNNING_INTERVALS)
    cluster.dispatch(A, AssassinateRequested(C, force))
    generation, _, values = cluster.get_view(B)[C]
    assert (generation, values["HOST_ID"]) == (GENERATION_C + 1, HOST_C)
    assert values["STATUS"].startswith("LEFT,")


def test_removed_member_is_not_resurrected_by_a_node_that_missed_the_removal() -> None:
    cluster = make_restarted_cluster(seconds=RUNNING_INTERVALS)
    cluster.dispatch(A, RemoveRequested(HOST_C))
    cluster.time += GONE_EXPIRE_SECONDS - 3600
    late_node = cluster.add(D, seeds=(A,), saved_peers=(make_saved_peer(),))
    assert list(late_node.state.saved_peers.values()) == [make_saved_peer()]
    cluster.run(6)
    assert cluster.get_view(D)[C][2]["STATUS"].startswith("removed,")
    assert list(late_node.state.saved_peers.values()) == []
    with pytest.raises(LifecycleError, match="gone"):
        cluster.dispatch(D, RemoveRequested(HOST_C))


def test_saved_peer_expires_while_the_node_runs() -> None:
    cluster = make_restarted_cluster()
    cluster.time += GONE_EXPIRE_SECONDS - 10
    assert get_saved_endpoints(send_syn(cluster, make_startup_syn())) == [C]
    cluster.time += 20
    cluster.dispatch(A, RoundDue())
    assert get_saved_endpoints(send_syn(cluster, make_startup_syn())) == []


@cluster_of(2)
async def test_restarts_do_not_postpone_the_expiry_of_a_saved_peer(cluster: Members) -> None:
    node, peer = cluster.nodes
    await cluster.crash(peer)
    # The file records the time to the hour.
    for seconds, expected in [(GONE_EXPIRE_SECONDS - 7200, [peer.endpoint]), (2 * 7200, [])]:
        await cluster.stop(node)
        cluster.clocks[node.endpoint].jump_wall(seconds)
        node = await cluster.restart(node)
        assert sorted(node._runner.engine.state.saved_peers) == expected


def test_saved_peers_may_share_a_host_id() -> None:
    older, newer = make_saved_peer(C, host_id="x"), make_saved_peer(D, host_id="x", generation=GENERATION_C + 2)
    for order in ([older, newer], [newer, older]):
        saved = SavedPeers()
        saved.add(order, WALL)
        assert saved == {C: older, D: newer}


def test_future_last_seen_time_is_clamped_to_now() -> None:
    saved = SavedPeers()
    saved.add([make_saved_peer(seen=WALL + 10**7)], WALL)
    assert [peer.seen_seconds for peer in saved.values()] == [int(WALL)]
    saved.drop_expired(WALL + GONE_EXPIRE_SECONDS)
    assert saved == {}
    assert WALL - 3600 < round_seen_time(WALL) <= WALL
