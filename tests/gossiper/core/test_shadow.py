"""The shadow round: every verdict and every refusal, without a network."""

from __future__ import annotations

from typing import Any

import pytest
from engine_cluster import WALL, Cluster

from gossiper.core.effects import LeaveRequested, RequestReceived, SendReply
from gossiper.core.identity.shadow import ShadowConfig, ShadowResult, ShadowRound, build_shadow_ack
from gossiper.core.messages import DigestColumns, GossipDigestAck, GossipDigestSyn, Sender
from gossiper.core.versions import Now
from gossiper.errors import JoinError, TransportError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def shadow(endpoint: str = D, **changes: Any) -> ShadowConfig:
    settings: dict[str, Any] = {
        "cluster_name": "test",
        "endpoint": endpoint,
        "host_id": f"host-{endpoint}",
        "interval_seconds": 1.0,
        "seeds": (A,),
        **changes,
    }
    return ShadowConfig(**settings)


def run(cluster: Cluster, config: ShadowConfig, *, seconds: int = 60, called_by: Sender | None = None) -> ShadowResult:
    """Poll each second, deliver at once, until there is a verdict."""
    the_round = ShadowRound(config, cluster.now)
    if called_by is not None:
        the_round.handle_request(called_by)
    for _ in range(seconds):
        for peer, syn in the_round.poll(cluster.now):
            engine = cluster.engines.get(peer)
            if engine is None:
                the_round.handle_failure(peer, TransportError(f"{peer} is unavailable", reason="unavailable"))
                continue
            effects = engine.handle(RequestReceived(syn), cluster.now)
            ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
            assert isinstance(ack, GossipDigestAck)
            the_round.handle_ack(peer, ack, cluster.now)
        verdict = the_round.decide(cluster.now)
        if verdict is not None:
            return verdict
        cluster.run(1)
    raise AssertionError("no verdict")


def running(size: int = 3) -> Cluster:
    cluster = Cluster(size)
    cluster.run(10)
    return cluster


def test_a_new_node_may_join_and_learns_whom_to_remember() -> None:
    cluster = running()
    before = {name: cluster.view(name) for name in cluster.engines}
    verdict = run(cluster, shadow())
    assert (verdict.endpoint_generation, verdict.is_alone, verdict.replaces) == (0, False, None)
    assert tuple(verdict.peers) == (A, B, C)
    assert {name: cluster.view(name) for name in cluster.engines} == before, "a shadow leaves no trace"


def test_a_restarted_node_learns_its_own_last_generation() -> None:
    cluster = running()
    generation = cluster.engines.pop(C).generation
    assert run(cluster, shadow(C)).endpoint_generation == generation


def test_a_first_seed_begins_alone_at_once() -> None:
    config = shadow(A, seeds=(), is_seed=True)
    verdict = ShadowRound(config, Now(0.0, WALL)).decide(Now(0.0, WALL))
    assert verdict is not None
    assert verdict.is_alone


def test_a_seed_whose_fellow_seeds_do_not_answer_begins_alone_in_the_end() -> None:
    cluster = Cluster(0)
    assert run(cluster, shadow(A, seeds=(B,), is_seed=True, timeout_seconds=10.0)).is_alone
    assert 10.0 <= cluster.time < 12.0


def test_seeds_that_start_together_do_not_wait_for_each_other() -> None:
    now = Now(0.0, WALL)
    one, other = shadow(A, seeds=(B,), is_seed=True), shadow(B, seeds=(A,), is_seed=True)
    the_round = ShadowRound(one, now)
    [(_, syn)] = the_round.poll(now)
    answer = build_shadow_ack(other, syn, now)
    assert answer is not None
    the_round.handle_ack(B, answer, now)
    verdict = the_round.decide(now)
    assert verdict is not None
    assert verdict.is_alone


def test_who_reaches_nobody_fails_and_names_whom_it_tried_and_for_how_long() -> None:
    cluster = Cluster(0)
    with pytest.raises(JoinError, match=r"in 30\.0 s; tried 10\.0\.0\.0:7000 \(10\.0\.0\.0:7000 is unavailable\)"):
        run(cluster, shadow())


def test_who_is_refused_by_all_need_not_wait() -> None:
    the_round = ShadowRound(shadow(), Now(0.0, WALL))
    the_round.poll(Now(0.0, WALL))
    the_round.handle_failure(A, TransportError("this is cluster 'x'", reason="refused", retriable=False))
    with pytest.raises(JoinError, match="this is cluster 'x'"):
        the_round.decide(Now(1.0, WALL))


def test_the_syn_is_repeated_and_then_goes_to_peers_from_disk_too() -> None:
    the_round = ShadowRound(shadow(known_peers={B: "", C: ""}), Now(0.0, WALL))
    sent = [[peer for peer, _ in the_round.poll(Now(float(t), WALL + t))] for t in range(7)]
    assert sent == [[A], [], [], [], [], [A, B, C], []]


@pytest.mark.parametrize("caller", [None, Sender("test", 1, A, 0), Sender("other", 1, A, 5), Sender("test", 1, C, 5)])
def test_the_address_of_a_dead_node_is_free_when_its_heartbeat_stands_still(caller: Sender | None) -> None:
    cluster = running()
    generation = cluster.engines.pop(C).generation
    began = cluster.time
    assert run(cluster, shadow(C, host_id="new"), called_by=caller).endpoint_generation == generation
    assert 10 <= cluster.time - began <= 13, "its last heartbeat may come late"


def test_the_address_of_a_dead_node_is_free_when_members_find_the_new_one_there() -> None:
    cluster = running()
    generation = cluster.engines.pop(C).generation
    began = cluster.time
    verdict = run(cluster, shadow(C, host_id="new"), called_by=Sender("test", 1, A, 5))
    assert (verdict.endpoint_generation, cluster.time) == (generation, began)


def test_a_restart_goes_on_saying_whom_this_node_replaces() -> None:
    """The generation that said it first may have ended when only some had heard: others knew the dead for ever."""
    cluster = running()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    claim = f"host-{C},{generation}"
    cluster.cut = {(B, D), (D, B), (A, B), (B, A)}
    cluster.add(D, values={"REPLACES": claim}, push_fanout=0)
    cluster.run(3)
    assert C not in cluster.view(A)
    assert C in cluster.view(B)
    del cluster.engines[D]
    cluster.cut.clear()
    verdict = run(cluster, shadow(D, restarted=True))
    assert verdict.replaces == claim
    cluster.add(D, generation=verdict.endpoint_generation + 2, values={"REPLACES": verdict.replaces})
    cluster.run(10)
    assert all(C not in cluster.view(observer) for observer in (A, B, D))
    del cluster.engines[D]
    cluster.run(3)  # until both know its last heartbeat: one that moves is that of a living node
    assert run(cluster, shadow(D, host_id="another", replace=D)).replaces != claim


def replaced_twice() -> tuple[Cluster, str]:
    """``C`` was replaced by ``D``; what ``D`` says."""
    cluster = running()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    statement = f"host-{C},{generation}"
    cluster.add(D, values={"REPLACES": statement})
    cluster.run(8)
    return cluster, statement


@pytest.mark.parametrize("endpoint", ["10.0.0.9:7000", D])
def test_who_replaces_a_replacer_states_the_whole_chain(endpoint: str) -> None:
    cluster, statement = replaced_twice()
    generation = cluster.engines.pop(D).generation
    cluster.run(40)
    verdict = run(cluster, shadow(endpoint, host_id="third", replace=f"host-{D}"))
    assert verdict.replaces == f"host-{D},{generation};{statement}"


@pytest.mark.parametrize(
    ("endpoint", "host_id"), [(D, f"host-{D}"), ("10.0.0.9:7000", f"host-{D}")], ids=["there", "elsewhere"]
)
def test_a_replacer_that_comes_back_says_it_again(endpoint: str, host_id: str) -> None:
    cluster, statement = replaced_twice()
    del cluster.engines[D]
    cluster.run(40)
    assert run(cluster, shadow(endpoint, host_id=host_id)).replaces == statement


def test_who_takes_the_address_of_a_replacer_that_has_left_goes_on_saying_it() -> None:
    cluster, statement = replaced_twice()
    cluster.do(D, LeaveRequested())
    del cluster.engines[D]
    assert run(cluster, shadow(D, host_id="another")).replaces == statement


def test_a_replacement_that_is_done_does_not_stop_a_restart() -> None:
    cluster = running()
    with pytest.raises(JoinError, match="does not know it"):
        run(cluster, shadow(D, replace="host-of-long-ago"))
    assert run(cluster, shadow(D, replace="host-of-long-ago", restarted=True)).replaces is None
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    assert run(cluster, shadow(C, replace=C, restarted=True)).endpoint_generation == generation


@pytest.mark.parametrize(("wanted", "why"), [("nobody", "does not know it"), (C, "is alive"), (B, "already gone")])
def test_what_cannot_be_replaced(wanted: str, why: str) -> None:
    cluster = running()
    cluster.do(B, LeaveRequested())
    with pytest.raises(JoinError, match=why):
        run(cluster, shadow(D, replace=wanted))


def test_an_answer_that_knows_this_node_without_its_host_id_is_not_enough() -> None:
    cluster = Cluster(0)
    cluster.add(A, values={"HOST_ID": None})
    cluster.add(B, values={"HOST_ID": None})
    cluster.run(5)
    with pytest.raises(JoinError, match="no peer reported"):
        run(cluster, shadow(B))


def test_others_than_shadows_get_no_answer_from_a_shadow() -> None:
    now = Now(0.0, WALL)
    member = GossipDigestSyn(Sender("test", 1, B, 5), 0, DigestColumns.empty())
    stranger = GossipDigestSyn(Sender("other", 1, B, 0), 0, DigestColumns.empty())
    assert build_shadow_ack(shadow(), member, now) is None
    assert build_shadow_ack(shadow(), stranger, now) is None


# -- clocks ------------------------------------------------------------------------------------------------------------

DAY = 86_400.0


def clock_round(*own_ahead_seconds: float, silent: tuple[str, ...] = (), **changes: Any) -> ShadowRound:
    """A round in which each answer comes from a node than which the own clock is so far ahead."""
    answering = tuple(f"10.0.0.{n}:7000" for n in range(len(own_ahead_seconds)))
    the_round = ShadowRound(shadow(D, seeds=answering + silent, **changes), Now(0.0, WALL))
    the_round.poll(Now(0.0, WALL))
    empty = DigestColumns.empty()
    for name, ahead in zip(answering, own_ahead_seconds, strict=True):
        as_of_ms = round((WALL - ahead) * 1000)
        answer = GossipDigestAck(Sender("test", 1, name, 5), as_of_ms, empty, empty, ())
        the_round.handle_ack(name, answer, Now(0.0, WALL))
    return the_round


def test_a_clock_over_a_day_ahead_of_most_does_not_start() -> None:
    the_round = clock_round(2 * DAY, 2 * DAY + 1, 3.0)
    with pytest.raises(JoinError) as refused:
        the_round.decide(Now(1.0, WALL + 1))
    line = str(refused.value)
    assert "172800 s (2.0 days) ahead of 2 of the 3 nodes that replied (10.0.0.0:7000, 10.0.0.1:7000)" in line
    assert "Correct its clock" in line
    assert "\n" not in line


@pytest.mark.parametrize("ahead", [(2 * DAY, 0.0), (2 * DAY, 0.0, 1.0), (DAY - 1,), ()])
def test_a_clock_that_no_majority_finds_a_day_ahead_starts(ahead: tuple[float, ...]) -> None:
    the_round = clock_round(*ahead, is_seed=True)
    verdict = the_round.decide(Now(60.0, WALL + 60))
    assert verdict is not None
    assert verdict.is_alone is not bool(ahead)


def test_one_wrong_clock_that_answers_first_is_no_majority_yet() -> None:
    the_round = clock_round(2 * DAY, silent=(B, C))
    assert the_round.decide(Now(1.0, WALL + 1)) is None
    empty = DigestColumns.empty()
    for name in (B, C):
        as_of_ms = round(WALL * 1000)
        answer = GossipDigestAck(Sender("test", 1, name, 5), as_of_ms, empty, empty, ())
        the_round.handle_ack(name, answer, Now(1.0, WALL))
    assert the_round.decide(Now(2.0, WALL + 2)) is not None


@pytest.mark.parametrize("fails", [False, True])
def test_when_no_other_answer_comes_it_is_the_majority(fails: bool) -> None:
    the_round = clock_round(2 * DAY, silent=(B, C))
    for name in (B, C) if fails else ():
        the_round.handle_failure(name, TransportError("unavailable", reason="unavailable"))
    with pytest.raises(JoinError, match="ahead of 1 of the 1 nodes"):
        the_round.decide(Now(1.0 if fails else 5.0, WALL))


@pytest.mark.parametrize(
    ("ahead", "said"),
    [
        ((0.0,), ""),
        ((60.0, 60.0), ""),
        ((-60.0,), ""),
        (
            (61.0,),
            "61 s ahead of the clocks of 1 nodes that replied (10.0.0.0:7000): if it ever gets",
        ),
        ((3600.0, 0.0, 3600.0), "3600 s ahead of the clocks of 3"),
        ((3600.0, 0.0, 0.0), ""),
        ((-61.0,), "61 s behind the clocks of 1 nodes that replied (10.0.0.0:7000): if its data directory is lost"),
        ((-2 * DAY, -2 * DAY), "172800 s (2.0 days) behind the clocks of 2 nodes"),
        ((-2 * DAY,), "rejects their generations"),
        ((-61.0,) * 7, "10.0.0.4:7000 and 2 more)"),
    ],
)
def test_a_clock_that_differs_is_warned_of(ahead: tuple[float, ...], said: str) -> None:
    verdict = clock_round(*ahead).decide(Now(1.0, WALL + 1))
    assert verdict is not None
    assert said in verdict.clock_warning
    assert bool(said) == bool(verdict.clock_warning)
