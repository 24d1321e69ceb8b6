"""Tests for every result and every error of the shadow round, without a network."""

from __future__ import annotations

from typing import Any

import pytest
from engine_cluster import WALL, Cluster, make_monitored_cluster

from gossiper.core.effects import LeaveRequested, RequestReceived, SendReply
from gossiper.core.identity.shadow import ShadowConfig, ShadowResult, ShadowRound, build_shadow_ack
from gossiper.core.messages import DigestColumns, GossipDigestAck, GossipDigestSyn, Sender
from gossiper.core.versions import Now
from gossiper.errors import JoinError, TransportError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def make_config(endpoint: str = D, **changes: Any) -> ShadowConfig:
    settings: dict[str, Any] = {
        "cluster_name": "test",
        "endpoint": endpoint,
        "host_id": f"host-{endpoint}",
        "interval_seconds": 1.0,
        "seeds": (A,),
        **changes,
    }
    return ShadowConfig(**settings)


def run_shadow_round(
    cluster: Cluster, config: ShadowConfig, *, seconds: int = 60, caller: Sender | None = None
) -> ShadowResult:
    """Run a shadow round against ``cluster``, polling once per second, and return its result."""
    shadow_round = ShadowRound(config, cluster.now)
    if caller is not None:
        shadow_round.handle_request(caller)
    for _ in range(seconds):
        for peer, syn in shadow_round.poll(cluster.now):
            engine = cluster.engines.get(peer)
            if engine is None:
                shadow_round.handle_failure(peer, TransportError(f"{peer} is unavailable", reason="unavailable"))
                continue
            effects = engine.handle(RequestReceived(syn), cluster.now)
            ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
            assert isinstance(ack, GossipDigestAck)
            shadow_round.handle_ack(peer, ack, cluster.now)
        result = shadow_round.decide(cluster.now)
        if result is not None:
            return result
        cluster.run(1)
    raise AssertionError(f"the shadow round did not finish within {seconds} s")


def make_running_cluster(size: int = 3) -> Cluster:
    cluster = Cluster(size)
    cluster.run(10)
    return cluster


def test_new_node_may_join_and_learns_peers() -> None:
    cluster = make_running_cluster()
    before = {name: cluster.get_view(name) for name in cluster.engines}
    result = run_shadow_round(cluster, make_config())
    assert (result.endpoint_generation, result.is_alone, result.replaces) == (0, False, None)
    assert tuple(result.peers) == (A, B, C)
    assert {name: cluster.get_view(name) for name in cluster.engines} == before, (
        "a shadow round must not change any view"
    )


def test_restarted_node_learns_its_last_generation() -> None:
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    assert run_shadow_round(cluster, make_config(C)).endpoint_generation == generation


def test_only_seed_starts_alone_immediately() -> None:
    config = make_config(A, seeds=(), is_seed=True)
    result = ShadowRound(config, Now(0.0, WALL)).decide(Now(0.0, WALL))
    assert result is not None
    assert result.is_alone


def test_seed_starts_alone_after_other_seeds_time_out() -> None:
    cluster = Cluster(0)
    assert run_shadow_round(cluster, make_config(A, seeds=(B,), is_seed=True, timeout_seconds=10.0)).is_alone
    assert 10.0 <= cluster.time < 12.0


def test_seeds_starting_together_do_not_wait_for_each_other() -> None:
    now = Now(0.0, WALL)
    local_config, peer_config = make_config(A, seeds=(B,), is_seed=True), make_config(B, seeds=(A,), is_seed=True)
    shadow_round = ShadowRound(local_config, now)
    [(_, syn)] = shadow_round.poll(now)
    ack = build_shadow_ack(peer_config, syn, now)
    assert ack is not None
    shadow_round.handle_ack(B, ack, now)
    result = shadow_round.decide(now)
    assert result is not None
    assert result.is_alone


def test_join_error_names_the_attempted_peers() -> None:
    cluster = Cluster(0)
    with pytest.raises(JoinError, match=A):
        run_shadow_round(cluster, make_config())


def test_rejection_by_all_peers_fails_immediately() -> None:
    shadow_round = ShadowRound(make_config(), Now(0.0, WALL))
    shadow_round.poll(Now(0.0, WALL))
    shadow_round.handle_failure(A, TransportError("cluster name mismatch", reason="refused", retriable=False))
    with pytest.raises(JoinError, match="mismatch"):
        shadow_round.decide(Now(1.0, WALL))


def test_syn_is_retried_and_then_includes_saved_peers() -> None:
    shadow_round = ShadowRound(make_config(known_peers={B: "", C: ""}), Now(0.0, WALL))
    sent = [[peer for peer, _ in shadow_round.poll(Now(float(t), WALL + t))] for t in range(7)]
    assert sent == [[A], [], [], [], [], [A, B, C], []]


@pytest.mark.parametrize("caller", [None, Sender("test", 2, A, 0), Sender("other", 2, A, 5), Sender("test", 2, C, 5)])
def test_address_of_dead_node_is_free_once_heartbeat_stops(caller: Sender | None) -> None:
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    started_at = cluster.time
    assert run_shadow_round(cluster, make_config(C, host_id="new"), caller=caller).endpoint_generation == generation
    assert 10 <= cluster.time - started_at <= 13, "the shadow round should take between 10 and 13 s"


def test_address_of_dead_node_is_free_once_member_contacts_new_node() -> None:
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    started_at = cluster.time
    result = run_shadow_round(cluster, make_config(C, host_id="new"), caller=Sender("test", 2, A, 5))
    assert (result.endpoint_generation, cluster.time) == (generation, started_at)


def test_restart_preserves_replaces_value() -> None:
    """A restarted replacement still publishes REPLACES. Otherwise, peers that missed it would keep the dead node."""
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    replaces_value = f"host-{C},{generation}"
    cluster.cut_links = {(B, D), (D, B), (A, B), (B, A)}
    cluster.add(D, values={"REPLACES": replaces_value})
    cluster.run(3)
    assert C not in cluster.get_view(A)
    assert C in cluster.get_view(B)
    del cluster.engines[D]
    cluster.cut_links.clear()
    result = run_shadow_round(cluster, make_config(D, restarted=True))
    assert result.replaces == replaces_value
    cluster.add(D, generation=result.endpoint_generation + 2, values={"REPLACES": result.replaces})
    cluster.run(10)
    assert all(C not in cluster.get_view(observer) for observer in (A, B, D))
    del cluster.engines[D]
    cluster.run(3)  # Let both peers learn the last heartbeat, since an advancing one indicates a live node.
    assert run_shadow_round(cluster, make_config(D, host_id="another", replace=D)).replaces != replaces_value


def make_cluster_with_replacement() -> tuple[Cluster, str]:
    """Return a cluster in which ``D`` has replaced ``C``, and the REPLACES value that ``D`` publishes."""
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    replaces_value = f"host-{C},{generation}"
    cluster.add(D, values={"REPLACES": replaces_value})
    cluster.run(8)
    return cluster, replaces_value


@pytest.mark.parametrize("endpoint", ["10.0.0.9:7000", D])
def test_replacing_a_replacement_publishes_full_chain(endpoint: str) -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    generation = cluster.engines.pop(D).generation
    cluster.run(40)
    result = run_shadow_round(cluster, make_config(endpoint, host_id="third", replace=f"host-{D}"))
    assert result.replaces == f"host-{D},{generation};{replaces_value}"


@pytest.mark.parametrize(
    ("endpoint", "host_id"), [(D, f"host-{D}"), ("10.0.0.9:7000", f"host-{D}")], ids=["same address", "new address"]
)
def test_returning_replacement_republishes_replaces_value(endpoint: str, host_id: str) -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    del cluster.engines[D]
    cluster.run(40)
    assert run_shadow_round(cluster, make_config(endpoint, host_id=host_id)).replaces == replaces_value


def test_new_node_at_address_of_departed_replacement_inherits_replaces_value() -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    cluster.dispatch(D, LeaveRequested())
    del cluster.engines[D]
    assert run_shadow_round(cluster, make_config(D, host_id="another")).replaces == replaces_value


def test_completed_replacement_does_not_block_restart() -> None:
    cluster = make_running_cluster()
    with pytest.raises(JoinError, match="know"):
        run_shadow_round(cluster, make_config(D, replace="host-of-long-ago"))
    assert run_shadow_round(cluster, make_config(D, replace="host-of-long-ago", restarted=True)).replaces is None
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    assert run_shadow_round(cluster, make_config(C, replace=C, restarted=True)).endpoint_generation == generation


@pytest.mark.parametrize(("target", "keyword"), [("nobody", "know"), (C, "alive"), (B, "gone")])
def test_unknown_live_or_departed_node_cannot_be_replaced(target: str, keyword: str) -> None:
    cluster = make_running_cluster()
    cluster.dispatch(B, LeaveRequested())
    with pytest.raises(JoinError, match=keyword):
        run_shadow_round(cluster, make_config(D, replace=target))


def test_reply_without_host_id_for_local_endpoint_is_insufficient() -> None:
    cluster = Cluster(0)
    cluster.add(A, values={"HOST_ID": None})
    cluster.add(B, values={"HOST_ID": None})
    cluster.run(5)
    with pytest.raises(JoinError, match="reported"):
        run_shadow_round(cluster, make_config(B))


def test_shadow_node_replies_only_to_shadow_nodes_of_same_cluster() -> None:
    now = Now(0.0, WALL)
    member_syn = GossipDigestSyn(Sender("test", 2, B, 5), 0, DigestColumns.empty())
    foreign_syn = GossipDigestSyn(Sender("other", 2, B, 0), 0, DigestColumns.empty())
    assert build_shadow_ack(make_config(), member_syn, now) is None
    assert build_shadow_ack(make_config(), foreign_syn, now) is None


# -- clocks ------------------------------------------------------------------------------------------------------------

DAY = 86_400.0


def make_skewed_round(*offsets_seconds: float, silent_peers: tuple[str, ...] = (), **changes: Any) -> ShadowRound:
    """Return a shadow round with one reply per offset. An offset is the local clock's lead over that peer's clock."""
    replying_peers = tuple(f"10.0.0.{n}:7000" for n in range(len(offsets_seconds)))
    shadow_round = ShadowRound(make_config(D, seeds=replying_peers + silent_peers, **changes), Now(0.0, WALL))
    shadow_round.poll(Now(0.0, WALL))
    empty = DigestColumns.empty()
    for name, ahead in zip(replying_peers, offsets_seconds, strict=True):
        as_of_ms = round((WALL - ahead) * 1000)
        ack = GossipDigestAck(Sender("test", 2, name, 5), as_of_ms, empty, empty, ())
        shadow_round.handle_ack(name, ack, Now(0.0, WALL))
    return shadow_round


def test_clock_over_one_day_ahead_of_majority_prevents_start() -> None:
    shadow_round = make_skewed_round(2 * DAY, 2 * DAY + 1, 3.0)
    with pytest.raises(JoinError) as caught:
        shadow_round.decide(Now(1.0, WALL + 1))
    message = str(caught.value)
    for detail in ("172800 s", "2.0 days", "ahead of 2 of the 3", f"({A}, {B})", "Correct"):
        assert detail in message
    assert "\n" not in message


@pytest.mark.parametrize("offsets", [(2 * DAY, 0.0), (2 * DAY, 0.0, 1.0), (DAY - 1,), ()])
def test_node_starts_unless_majority_finds_clock_one_day_ahead(offsets: tuple[float, ...]) -> None:
    shadow_round = make_skewed_round(*offsets, is_seed=True)
    result = shadow_round.decide(Now(60.0, WALL + 60))
    assert result is not None
    assert result.is_alone is not bool(offsets)


def test_first_reply_with_wrong_clock_is_not_a_majority() -> None:
    shadow_round = make_skewed_round(2 * DAY, silent_peers=(B, C))
    assert shadow_round.decide(Now(1.0, WALL + 1)) is None
    empty = DigestColumns.empty()
    for name in (B, C):
        as_of_ms = round(WALL * 1000)
        ack = GossipDigestAck(Sender("test", 2, name, 5), as_of_ms, empty, empty, ())
        shadow_round.handle_ack(name, ack, Now(1.0, WALL))
    assert shadow_round.decide(Now(2.0, WALL + 2)) is not None


@pytest.mark.parametrize("has_failures", [False, True])
def test_single_reply_is_majority_if_no_other_arrives(has_failures: bool) -> None:
    shadow_round = make_skewed_round(2 * DAY, silent_peers=(B, C))
    for name in (B, C) if has_failures else ():
        shadow_round.handle_failure(name, TransportError("unavailable", reason="unavailable"))
    with pytest.raises(JoinError, match="clock"):
        shadow_round.decide(Now(1.0 if has_failures else 5.0, WALL))


@pytest.mark.parametrize(
    ("offsets", "keywords"),
    [
        ((0.0,), ()),
        ((60.0, 60.0), ()),
        ((-60.0,), ()),
        ((61.0,), ("61 s ahead", "1 node", f"({A})", "ever gets")),
        ((3600.0, 0.0, 3600.0), ("3600 s ahead", "3 nodes")),
        ((3600.0, 0.0, 0.0), ()),
        ((-61.0,), ("61 s behind", "1 node", f"({A})", "data directory")),
        ((-2 * DAY, -2 * DAY), ("172800 s", "2.0 days", "behind", "2 nodes")),
        ((-2 * DAY,), ("rejects",)),
        ((-61.0,) * 7, ("10.0.0.4:7000", "2 more")),
    ],
)
def test_clock_skew_produces_warning(offsets: tuple[float, ...], keywords: tuple[str, ...]) -> None:
    result = make_skewed_round(*offsets).decide(Now(1.0, WALL + 1))
    assert result is not None
    for keyword in keywords:
        assert keyword in result.clock_warning
    assert bool(keywords) == bool(result.clock_warning)


# -- admissions --------------------------------------------------------------------------------------------------------


def test_admitted_member_cannot_be_replaced_although_its_heartbeat_does_not_spread() -> None:
    cluster = make_monitored_cluster(10)
    target = min(cluster.engines.keys() - {A, *cluster.engines[A].overlay.neighbors})
    cluster.dropped_request_types.add(GossipDigestSyn)
    with pytest.raises(JoinError, match="alive"):
        run_shadow_round(cluster, make_config("10.0.1.1:7000", replace=target))


@pytest.mark.parametrize("rounds", [0, 20])
def test_dead_member_can_be_replaced_once_its_admission_ends(rounds: int) -> None:
    cluster = make_monitored_cluster(6)
    generation = cluster.engines.pop(C).generation
    cluster.run(rounds)
    assert run_shadow_round(cluster, make_config("10.0.1.1:7000", replace=C)).replaces == f"host-{C},{generation}"


def test_seed_does_not_report_the_admission_of_a_member_that_it_suspects() -> None:
    cluster = make_monitored_cluster(3)
    state = cluster.engines[A].state
    state.mark_suspect(state.table.find_slots((C,)).item())
    [(_, syn)] = ShadowRound(make_config(), cluster.now).poll(cluster.now)
    ack = next(effect.reply for effect in cluster.dispatch(A, RequestReceived(syn)) if isinstance(effect, SendReply))
    assert isinstance(ack, GossipDigestAck)
    assert {state.endpoint: state.verdict for state in ack.states} == {A: 1, B: 1, C: 0}
