"""Tests for the rules of the liveness table, without a failure detector and with an interval of 2 s."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from scripted_peers import list_peers
from state_driver import GENERATION, LOCAL, START, A, B, C, D, StateDriver, build_delta

from gossiper.core.model.events import EndpointAlive, EndpointDead, EndpointSuspected, EndpointTrusted
from gossiper.core.model.member import NEVER, LivenessState
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.liveness import TRANSITIONS, Trigger
from scripts.liveness_diagram import render_diagram


def create_node(*peers: str, **options: Any) -> StateDriver:
    node = StateDriver(**options)
    node.table.local.interval_ms = 2000
    for peer in peers:
        node.add_member(peer)
    return node


def convict(node: StateDriver, peer: str, count: int) -> None:
    for _ in range(count):
        node.apply(peer, verdict=node.member(peer).verdict | 1)
        node.mark_down(peer)


def test_table_is_the_documented_one() -> None:
    assert render_diagram(TRANSITIONS) == (Path(__file__).parents[4] / "docs" / "liveness.svg").read_text()


def test_events_and_indexes_follow_the_transitions() -> None:
    node = create_node(A)
    peers, overlay, member = node.state.peers, node.state.overlay, node.member()
    indexes: dict[str, Any] = {
        "live": peers.live,
        "absent": peers.absent,
        "probed": peers.investigations,
        "silent": overlay.silent,
    }
    steps: list[tuple[Trigger, Any, set[str]]] = [
        (Trigger.SUSPICION, None, {"live"}),
        (Trigger.DOUBT, None, {"live", "probed"}),
        (Trigger.SUSPICION, EndpointSuspected, {"probed", "silent"}),
        (Trigger.REPLY, EndpointTrusted, {"live"}),
        (Trigger.CONVICTION, partial(EndpointDead, reason="convicted", observers=(B,)), {"absent"}),
        (Trigger.REPLY, None, {"absent"}),
        (Trigger.PROBATION_OVER, EndpointAlive, {"live"}),
    ]
    for trigger, build_event, names in steps:
        old = node.view()
        node.advance(1)
        peers.apply(member, trigger, (B,))
        assert node.table.drain_events() == ([build_event(A, old, node.view())] if build_event else [])
        assert {name for name, index in indexes.items() if member in index} == names
        assert overlay.neighbors == ((A,) if "live" in names else ())
        assert all(each.silent_since == START.monotonic + 2 for each in peers.investigations.values())
    assert (member.down_at, member.alive_since) == (START.monotonic + 5, START.monotonic + 7)
    assert (member.verdict, member.convicted_seconds) == (3, START.wall + 5)
    assert overlay.find_monitors(member) == [LOCAL]


def test_generation_that_has_ended_never_runs_again() -> None:
    node = create_node(A, B)
    restarted, peers = node.member(B), node.state.peers
    peers.record_reply(restarted, 3)
    node.apply(A, {"STATUS": "shutdown,true"}, 11)
    assert [event.reason for event in node.table.drain_events() if isinstance(event, EndpointDead)] == ["shutdown"]
    node.apply(B, {"STATUS": "shutdown,true"}, generation=GENERATION + 2)
    assert (list(peers.absent), peers.slow) == ([node.member(A), node.member(B)], {})
    node.advance(5)
    for member in (node.member(A), node.member(B), restarted):
        peers.record_probe_reply(member, 0)
        assert (member.state, peers.is_running(member)) == (LivenessState.STOPPED, False)


def test_saved_address_is_down_and_confirmed() -> None:
    node = create_node()
    node.restore_address()
    assert (node.member().state, node.member().is_confirmed) == (LivenessState.DOWN, True)


@pytest.mark.parametrize(("verdict", "liveness", "probation"), [(0, "unknown", 0), (1, "alive", 0), (6, "down", 64)])
def test_verdict_on_an_unknown_member_is_adopted(verdict: int, liveness: str, probation: int) -> None:
    node = create_node(B)
    node.apply(verdict=verdict)
    assert (node.view().liveness, node.view().confirmed) == (liveness, verdict > 0)
    assert node.state.peers.measure_probation(node.member()) == probation
    assert EndpointDead not in node.drain_event_types()


def test_only_a_starting_node_accepts_the_conviction_of_a_live_member() -> None:
    running = create_node().state
    starting = ClusterState(running.sender, 1000, START, neighbor_count=4)
    for state in (running, starting):
        state.apply([build_delta(verdict=1), build_delta(verdict=2)], B)
    assert (running.is_live_member(A), starting.is_live_member(A)) == (True, False)


def test_confirmed_conviction_is_passed_on_unchanged() -> None:
    node = create_node(A)
    node.apply(verdict=2, convicted_seconds=5)
    node.table.drain_verdicts()
    node.mark_down()
    assert [(member.verdict, member.convicted_seconds) for member in node.table.drain_verdicts()] == [(2, 5)]


def test_member_is_slow_until_it_reports_no_score() -> None:
    node = create_node(A)
    peers, member = node.state.peers, node.member()
    for score in (2, 0):
        peers.record_probe_reply(member, score)
        assert (member.health_score, member in peers.slow, member.replied_at) == (score, score > 0, START.monotonic)


@pytest.mark.parametrize(("source", "heartbeat", "seconds"), [(A, 56, 30), (B, 56, 10), (B, 99, 30), (B, 41, 0)])
def test_relayed_heartbeat_is_dated_by_the_wall_clock(source: str, heartbeat: int, seconds: int) -> None:
    node = create_node()
    node.apply(interval_ms=2000, heartbeat=40)
    node.advance(30)
    node.state.apply_heartbeat(member := node.member(), heartbeat, source)
    assert (member.running_at - START.monotonic, member.heartbeat_source) == (seconds, source)


def test_new_generation_counts_as_running_for_a_moment() -> None:
    node = create_node(B)
    node.apply()
    for seconds, is_running in ((5.5, True), (0.5, False)):
        node.advance(seconds)
        assert node.state.peers.is_running(node.member()) == is_running
    assert node.state.peers.is_running(node.member(B))


@pytest.mark.parametrize(("mode", "size", "seconds"), [("monitors", 0, 10), ("monitors", 7, 18), ("heartbeats", 7, 10)])
def test_member_that_calls_after_it_was_marked_down_is_running(mode: str, size: int, seconds: int) -> None:
    node = create_node(A, *list_peers(size), failure_detection=mode)
    assert node.member().is_admitted == (mode == "monitors")
    node.advance(5)
    node.mark_down()
    for remaining_seconds in (NEVER, seconds):  # The first call may have been sent just before it died.
        node.advance(1)
        node.state.peers.record_call(node.member())
        assert node.state.peers.get_running_until(node.member()) - node.state.now.monotonic == remaining_seconds


@pytest.mark.parametrize(("count", "seconds"), [(2, 16), (3, 64), (4, 240), (5, 240)])
def test_probation_needs_replies_without_a_failure(count: int, seconds: int) -> None:
    node = create_node(A, B)
    convict(node, A, count)
    node.reply()
    node.advance(5)
    node.state.peers.record_probe_failure(node.member())
    assert node.member().probe_failed_at == node.state.now.monotonic
    for step, is_alive in ((5, False), (seconds - 0.5, False), (1, True)):
        node.advance(step)
        node.reply()
        assert node.view().alive == is_alive


@pytest.mark.parametrize(("seconds", "probation"), [(1199, 16), (1200, 0)])
def test_old_conviction_does_not_count(seconds: int, probation: int) -> None:
    node = create_node(A, B)
    convict(node, A, 1)
    node.advance(seconds)
    convict(node, A, 1)
    assert node.state.peers.measure_probation(node.member()) == probation


@pytest.mark.parametrize(("count", "seconds", "probation"), [(2, 1199, 0), (2, 1200, 16), (1, 0, 16)])
def test_only_a_majority_imposes_a_probation(count: int, seconds: int, probation: int) -> None:
    node = create_node(A, B, C, D)
    node.apply(D, {"STATUS": "shutdown,true"}, 11)
    node.apply("127.0.9.9:7000")  # Neither a stopped nor an unconfirmed member counts.
    convict(node, B, count)
    node.advance(seconds)
    convict(node, A, 2)
    assert node.state.peers.measure_probation(node.member()) == probation
    node.state.peers.probation_waivers = frozenset({node.member()})
    assert node.state.peers.measure_probation(node.member()) == 0


@pytest.mark.parametrize("exception", ["", "admitted", "half", "dead", "down"])
def test_members_on_probation_do_not_readmit_each_other(exception: str) -> None:
    majority = (B, C) if exception == "half" else (B, C, D)
    node = create_node(A, *majority)
    for peer in majority:
        convict(node, peer, 2)
    node.advance(5)
    if exception != "dead":
        node.state.peers.record_call(node.member(B))
    node.table.set_verdict(node.table.local, 3 if exception == "admitted" else 2)
    node.apply(A, verdict=2)
    if exception == "down":
        node.mark_down(A)
    node.reply(A)
    assert node.member(A).is_admitted == bool(exception)
