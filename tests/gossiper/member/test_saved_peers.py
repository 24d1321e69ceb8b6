"""Members that only the files of an earlier run remember: told before a start, replaced, removed, never a ghost."""

from __future__ import annotations

from typing import Any

import pytest
from engine_cluster import WALL, Cluster

from gossiper.core.application_states import GONE_EXPIRE_SECONDS
from gossiper.core.effects import AssassinateRequested, RemoveRequested, RequestReceived, RoundDue, SendReply
from gossiper.core.identity.removal import STALL_INTERVALS
from gossiper.core.identity.shadow import ShadowConfig, ShadowResult, ShadowRound
from gossiper.core.messages import (
    DigestColumns,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestAck2Reply,
    GossipDigestSyn,
    Sender,
)
from gossiper.core.quarantine import SavedPeer, SavedPeers, build_saved_state, round_seen_time
from gossiper.errors import JoinError, LifecycleError
from gossiper.limits import STATES_PER_MESSAGE_MAX
from gossiper.wire import codec

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))
HOST_C = f"host-{C}"
GENERATION_C = int(WALL) - 10_000


def peer(endpoint: str = C, *, seen: float = WALL, generation: int = GENERATION_C, host_id: str = "") -> SavedPeer:
    return SavedPeer(endpoint, host_id or f"host-{endpoint}", "dc1", "rack1", generation, int(seen))


def restarted(*saved: SavedPeer, seconds: int = 0) -> Cluster:
    """A cluster of two after a restart of all, in which one member stayed dead."""
    cluster = Cluster(0)
    for name in (A, B):
        cluster.add(name, known_peers={A: "", B: ""}, saved_peers=saved or (peer(),))
    cluster.run(5 + seconds)
    assert cluster.view(A)[B][1] == "alive"
    return cluster


def shadow_syn(*told: tuple[str, int, int, int]) -> GossipDigestSyn:
    return GossipDigestSyn(Sender("test", 1, D, 0), round(WALL * 1000), DigestColumns.from_tuples(list(told)))


def ask(cluster: Cluster, syn: GossipDigestSyn, of: str = A) -> GossipDigestAck:
    """The answer, as the wire carries it."""
    effects = cluster.engines[of].handle(RequestReceived(syn), cluster.now)
    ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
    assert isinstance(ack, GossipDigestAck)
    decoded = codec.decode_reply_to(syn, codec.encode(ack))
    assert isinstance(decoded, GossipDigestAck)
    return decoded


def remembered(ack: GossipDigestAck) -> list[str]:
    return [state.endpoint for state in ack.states if state.heartbeat == 0]


def join(cluster: Cluster, **changes: Any) -> ShadowResult:
    settings: dict[str, Any] = {"endpoint": D, "host_id": f"host-{D}", "seeds": (A, B), **changes}
    the_round = ShadowRound(ShadowConfig(cluster_name="test", interval_seconds=1.0, **settings), cluster.now)
    for _ in range(60):
        for name, syn in the_round.poll(cluster.now):
            the_round.handle_ack(name, ask(cluster, syn, name), cluster.now)
        verdict = the_round.decide(cluster.now)
        if verdict is not None:
            return verdict
        cluster.run(1)
    raise AssertionError("no verdict")


def test_whoever_asks_before_its_start_is_told_and_nobody_else() -> None:
    cluster = restarted()
    assert remembered(ask(cluster, shadow_syn())) == [C]
    assert remembered(ask(cluster, shadow_syn((C, GENERATION_C, 0, 0)))) == [], "it was told before"
    nobody = Sender("test", 1, D, int(WALL))
    ack = ask(cluster, GossipDigestSyn(nobody, 0, DigestColumns.empty()))
    assert C not in {state.endpoint for state in ack.states}
    assert C not in cluster.engines[A].state.table.build_digests().endpoints


def test_a_memory_said_to_a_running_node_changes_nothing() -> None:
    cluster = restarted(peer("10.9.9.9:7000"))
    node = cluster.engines[A]
    before = len(node.state.table)
    ack2 = GossipDigestAck2(Sender("test", 1, B, int(WALL)), (build_saved_state(peer(), 1000),))
    effects = node.handle(RequestReceived(ack2), cluster.now)
    assert [effect.reply for effect in effects if isinstance(effect, SendReply)] == [GossipDigestAck2Reply(0)]
    assert len(node.state.table) == before


def test_a_replacement_at_the_same_address_takes_a_greater_generation() -> None:
    verdict = join(restarted(), endpoint=C, host_id="new", replace=HOST_C)
    assert (verdict.replaces, verdict.endpoint_generation) == (f"{HOST_C},{GENERATION_C}", GENERATION_C)


def test_a_memory_holds_neither_an_address_nor_a_host_id() -> None:
    cluster = restarted()
    began = cluster.time
    assert join(cluster, endpoint=C, host_id="new").endpoint_generation == GENERATION_C
    assert join(cluster, endpoint=D, host_id=HOST_C).endpoint_generation == 0
    assert cluster.time == began, "nobody waits for it"


def test_who_is_alive_is_not_replaced_because_a_file_remembers_it() -> None:
    cluster = restarted(seconds=1)
    cluster.cut |= {(A, C), (C, A)}
    cluster.add(C, seeds=(B,), host_id=HOST_C)
    cluster.do(B, RequestReceived(GossipDigestAck2(Sender("test", 1, C, int(WALL)), ())))
    cluster.run(8)
    with pytest.raises(JoinError, match="its heartbeat moves"):
        join(cluster, replace=HOST_C)


@pytest.mark.parametrize("force", [False, True])
def test_an_operator_assassinates_it(force: bool) -> None:
    cluster = restarted()
    if not force:
        with pytest.raises(LifecycleError, match="only known from disk"):
            cluster.do(A, AssassinateRequested(C))
        cluster.run(STALL_INTERVALS)
    cluster.do(A, AssassinateRequested(C, force))
    generation, _, values = cluster.view(B)[C]
    assert (generation, values["HOST_ID"]) == (GENERATION_C + 1, HOST_C)
    assert values["STATUS"].startswith("LEFT,")


def test_who_was_removed_while_the_rememberer_was_down_does_not_return() -> None:
    cluster = restarted(seconds=STALL_INTERVALS)
    cluster.do(A, RemoveRequested(HOST_C))
    cluster.time += GONE_EXPIRE_SECONDS - 3600
    late = cluster.add(D, seeds=(A,), saved_peers=(peer(),))
    assert late.state.saved_peers.all() == [peer()]
    cluster.run(6)
    assert cluster.view(D)[C][2]["STATUS"].startswith("removed,")
    assert late.state.saved_peers.all() == []
    with pytest.raises(LifecycleError, match="gone already"):
        cluster.do(D, RemoveRequested(HOST_C))


def test_a_memory_grows_too_old_while_the_node_runs() -> None:
    cluster = restarted()
    cluster.time += GONE_EXPIRE_SECONDS - 10
    assert remembered(ask(cluster, shadow_syn())) == [C]
    cluster.time += 20
    cluster.do(A, RoundDue())
    assert remembered(ask(cluster, shadow_syn())) == []


def test_the_same_host_id_elsewhere_ends_the_memory() -> None:
    cluster = restarted()
    cluster.add(D, host_id=HOST_C)
    cluster.run(6)
    for name in (A, B):
        assert C not in cluster.view(name)
        assert len(cluster.engines[name].state.saved_peers) == 0


def test_very_many_are_told_in_several_answers() -> None:
    saved = [peer(f"10.1.{n >> 8}.{n & 255}:7000") for n in range(STATES_PER_MESSAGE_MAX + 5)]
    cluster = Cluster(0)
    cluster.add(A, saved_peers=tuple(saved))
    first = ask(cluster, shadow_syn())
    assert len(first.states) == STATES_PER_MESSAGE_MAX - 1
    assert len(remembered(first)) + first.deferred == len(saved)
    verdict = join(cluster, seeds=(A,), replace=saved[-1].endpoint)
    assert verdict.replaces == f"host-{saved[-1].endpoint},{GENERATION_C}"


def test_of_one_host_id_at_two_addresses_the_greater_generation_is_remembered() -> None:
    older, newer = peer(C, host_id="x"), peer(D, host_id="x", generation=GENERATION_C + 2)
    for order in ([older, newer], [newer, older]):
        saved = SavedPeers()
        saved.add(order, WALL)
        assert saved.all() == [newer]


def test_a_time_in_the_future_counts_as_now() -> None:
    saved = SavedPeers()
    saved.add([peer(seen=WALL + 10**7)], WALL)
    assert saved.all()[0].seen_seconds == int(WALL)
    saved.drop_expired(WALL + GONE_EXPIRE_SECONDS)
    assert saved.all() == []
    assert WALL - 3600 < round_seen_time(WALL) <= WALL
