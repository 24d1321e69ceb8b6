"""Tests for the numbered invariants of `investigator`, on one engine among scripted peers."""

from collections import Counter
from dataclasses import replace

import pytest
from scripted_peers import (
    DEADLINE_SECONDS,
    GENERATION,
    HEARTBEAT,
    LOCAL,
    STRANGER,
    ScriptedNode,
    build_sender,
    build_state,
)

from gossiper.core.detection.opinions import build_opinion, find_non_live_members
from gossiper.core.detection.probes import PROBES_IN_FLIGHT_MAX
from gossiper.core.detection.relays import REQUESTS_IN_FLIGHT_MAX, SCOUTS_MAX
from gossiper.core.model.effects import Disconnect, Notify, OpenWatch, SendFailed, ShutdownRequested, WatchEnded
from gossiper.core.model.events import EndpointSuspected
from gossiper.core.model.messages import (
    Conviction,
    EchoRequest,
    IndirectEchoAck,
    IndirectEchoRequest,
    Liveness,
    Opinion,
    Request,
    Rumour,
    SilentMember,
    Suspicion,
)
from gossiper.engine import NodeEffect
from gossiper.errors import CONNECTION_REFUSED
from gossiper.limits import HEALTH_SCORE_MAX, OBSERVERS_MAX

#: The timeout with regular heartbeats: the mean interval plus the acceptable pause plus 5.612 minimum deviations.
TIMEOUT_SECONDS = 1 + 3 + 5.612 * 0.05
ALIVE, SUSPECT, DOWN = Liveness.ALIVE, Liveness.SUSPECT, Liveness.DOWN


class Watcher(ScriptedNode):
    """A node that has just received a heartbeat from `target`, the member that it watches."""

    def __init__(self, size: int = 12) -> None:
        self.forgotten: set[str] = set()
        """The silent peers that reply over a new connection."""
        super().__init__(size)
        self.run(10.01)
        (self.target,) = self.watched
        self.relays = [peer for peer in self.find_monitors(self.target) if peer != LOCAL]
        self.other = next(peer for peer in self.peers if peer not in (*self.state.overlay.neighbors, *self.relays))
        """A member that this node does not call."""
        self.effects.clear()

    def execute(self, effect: NodeEffect) -> None:
        if isinstance(effect, Disconnect) and effect.peer in self.forgotten:
            self.forgotten.remove(effect.peer)
            self.silent.remove(effect.peer)
        super().execute(effect)

    def find_monitors(self, endpoint: str) -> list[str]:
        return self.state.overlay.find_monitors(self.get_member(endpoint))

    def silence_target(self, seconds: float) -> None:
        self.silent.add(self.target)
        self.run(seconds)

    def vote(self, *voters: str, generation: int = GENERATION) -> None:
        for voter in voters:
            self.receive(Suspicion(build_sender(voter), (SilentMember(self.target, generation),)))

    def ask(self, *targets: str, sender: str = "", silence_ms: int = 0, generation: int = GENERATION) -> None:
        members = tuple(SilentMember(target, generation, silence_ms) for target in targets)
        self.receive(IndirectEchoRequest(build_sender(sender or self.relays[0]), members))

    def send_verdict(self, endpoint: str, verdict: int, *observers: str, sender: str = "") -> None:
        convictions = (Conviction(endpoint, GENERATION, verdict, observers),) if observers else ()
        state = build_state(endpoint, verdict=verdict)
        self.receive(Rumour(build_sender(sender or self.relays[0]), (state,), convictions=convictions))

    def list_receivers(self, kind: type[Request]) -> list[str]:
        return [peer for _, peer, _ in self.list_sends(kind)]

    def get_liveness(self, endpoint: str = "") -> Liveness:
        return super().get_liveness(endpoint or self.target)


# -- the course of an investigation ------------------------------------------------------------------------------------


def test_silence_leads_to_a_probe_then_to_indirect_probes_and_then_to_a_vote() -> None:
    node = Watcher()
    node.silence_target(2.0)
    assert not node.list_sends(EchoRequest)
    node.run(0.25)
    assert (node.list_receivers(EchoRequest), node.list_receivers(IndirectEchoRequest)) == ([node.target], [])
    node.run(0.25)
    assert node.list_receivers(IndirectEchoRequest) == node.relays
    node.run(TIMEOUT_SECONDS - 2.5 - 0.02)
    assert node.get_liveness() is ALIVE
    node.run(0.04)
    assert node.get_liveness() is SUSPECT


def test_refusals_ask_the_monitors_immediately_and_lead_to_a_vote_after_the_grace_period() -> None:
    node = Watcher()
    node.refusing.add(node.target)
    node.handle(WatchEnded(node.target, "unavailable"))
    node.run(0.01)
    assert node.list_receivers(IndirectEchoRequest) == node.relays
    node.run(0.73)
    assert node.get_liveness() is ALIVE
    node.run(0.03)
    assert node.get_liveness() is SUSPECT


def test_three_votes_convict_and_the_rumour_names_the_voters() -> None:
    node = Watcher()
    node.silence_target(5)
    first, second, _ = node.relays
    node.vote(first, first)
    assert node.get_liveness() is SUSPECT
    node.vote(second)
    assert node.get_liveness() is DOWN
    assert {rumour.convictions for _, _, rumour in node.list_sends(Rumour)} == {
        (Conviction(node.target, GENERATION, 2, (LOCAL, first, second)),)
    }
    assert node.watched
    assert node.target not in node.watched, "the next member should be watched immediately"


@pytest.mark.parametrize("flaw", ["stranger", "not asked", "other generation", "expired"])
def test_invalid_vote_does_not_count(flaw: str) -> None:
    node = Watcher(40)
    node.silence_target(5)
    unasked_peer = min(set(node.peers) - {node.target, *node.list_receivers(IndirectEchoRequest)})
    voter = {"stranger": STRANGER, "not asked": unasked_peer}.get(flaw, node.relays[0])
    node.vote(voter, generation=GENERATION + (flaw == "other generation"))
    node.run(3.1 if flaw == "expired" else 0)
    node.vote(node.relays[1])
    assert node.get_liveness() is SUSPECT


def test_other_coordinator_waits_for_the_vote_of_a_watcher_that_replies() -> None:
    node = Watcher()
    node.target = node.state.overlay.neighbors[1]
    watcher, *others = node.find_monitors(node.target)
    node.silent.add(node.target)
    node.handle(SendFailed(node.target, Rumour(node.state.sender, ()), "deadline"))
    node.run(5)
    node.vote(*(peer for peer in others if peer != LOCAL))
    assert node.get_liveness() is SUSPECT
    node.vote(watcher)
    assert node.get_liveness() is DOWN


def test_failed_call_does_not_delay_the_vote_of_the_watcher() -> None:
    node = Watcher()
    node.silence_target(1.5)
    node.handle(SendFailed(node.target, Rumour(node.state.sender, ()), "deadline"))
    node.run(TIMEOUT_SECONDS - 1.5 + 0.02)
    assert node.get_liveness() is SUSPECT


def test_neighbors_are_asked_if_the_monitors_do_not_reply() -> None:
    node = Watcher(40)
    node.silent.update(node.relays)
    node.silence_target(3.6)
    assert set(node.list_receivers(IndirectEchoRequest)) >= set(node.state.overlay.neighbors)


def test_silent_neighbors_give_way_and_the_others_are_probed() -> None:
    node = Watcher(40)
    neighbors = node.state.overlay.neighbors
    node.silent.update(neighbors[:2])
    node.run(4)
    assert set(node.list_receivers(EchoRequest)) >= set(neighbors)
    assert node.silent.isdisjoint(node.state.overlay.neighbors)
    node.silent.clear()
    node.run(3)
    assert node.state.overlay.neighbors == neighbors


# -- invariant 1: only a reply ends an investigation -------------------------------------------------------------------


def test_heartbeats_without_a_reply_only_extend_the_timeout() -> None:
    node = Watcher()
    history = []
    for _ in range(18):
        node.silence_target(1)
        node.apply(node.target, heartbeat=node.peer_heartbeat)
        history.append(node.get_liveness())
    assert history == [ALIVE] * 17 + [SUSPECT]


def test_reply_clears_a_suspicion_and_its_votes() -> None:
    node = Watcher()
    node.silence_target(5)
    node.vote(node.relays[0])
    node.silent.clear()
    node.run(1)
    assert (node.get_liveness(), node.engine.detection.get_ballot(node.get_member(node.target)).voters) == (ALIVE, ())


@pytest.mark.parametrize(("is_relay", "step", "expected"), [(True, 0, ALIVE), (True, 1, SUSPECT), (False, 0, SUSPECT)])
def test_only_a_relay_that_reached_the_generation_clears_a_suspicion(
    *, is_relay: bool, step: int, expected: Liveness
) -> None:
    node = Watcher()
    node.silence_target(5)
    sender = build_sender(node.relays[0] if is_relay else STRANGER)
    node.receive(IndirectEchoAck(sender, node.target, GENERATION + step, HEARTBEAT))
    assert node.get_liveness() is expected


@pytest.mark.parametrize("change", ["restart", "readmission"])
def test_investigation_does_not_outlive_its_subject(change: str) -> None:
    node = Watcher()
    endpoint = node.target
    node.silence_target(5)
    if change == "restart":
        node.apply(endpoint, {"STATUS": "NORMAL"}, generation=GENERATION + 2, verdict=1)
    else:
        node.send_verdict(endpoint, 2, *node.relays)
        node.send_verdict(endpoint, 3)
    node.run(1)
    node.vote(*node.relays)
    assert node.get_liveness(endpoint) is ALIVE


# -- invariant 2: a node votes only after its own probes have failed ---------------------------------------------------


def test_relay_acknowledges_a_reply_once() -> None:
    node = Watcher()
    node.ask(node.other, silence_ms=60_000)
    node.run(5)
    assert node.list_receivers(EchoRequest) == [node.other]
    ((_, peer, ack),) = node.list_sends(IndirectEchoAck)
    assert (peer, ack.endpoint, node.list_sends(Suspicion)) == (node.relays[0], node.other, [])
    assert (ack.sender, ack.generation, ack.heartbeat) == (node.state.sender, GENERATION, HEARTBEAT + 10)


def test_relay_votes_after_a_third_of_the_timeout_however_long_the_claimed_silence() -> None:
    node = Watcher()
    node.silent.add(node.other)
    node.ask(node.other, silence_ms=2**31)
    node.run(TIMEOUT_SECONDS / 3 - 0.01)
    assert not node.list_sends(Suspicion)
    node.run(0.02)
    assert node.list_receivers(Suspicion) == [node.relays[0]]


def test_relay_stops_probing_when_the_requests_stop() -> None:
    node = Watcher()
    node.silent.add(node.other)
    node.ask(node.other, silence_ms=5000)
    node.run(5)
    assert (node.state.peers.investigations, node.get_liveness(node.other)) == ({}, ALIVE)


def test_relay_probes_only_live_generations_of_peers() -> None:
    node = Watcher()
    node.ask(STRANGER, LOCAL)
    node.ask(node.other, generation=GENERATION + 2)
    assert not node.list_sends(EchoRequest)


def test_unknown_peer_cannot_direct_probes_and_acknowledgments() -> None:
    node = Watcher()
    node.ask(*node.peers, sender=STRANGER)
    node.run(1)
    assert (node.list_sends(EchoRequest), node.list_sends(IndirectEchoAck)) == ([], [])


def raise_doubt(node: Watcher, cause: str, *, is_forgotten: bool) -> str:
    """Silence a member, make the node investigate it for ten seconds, and return that member."""
    member = {"late heartbeat": node.target, "failed call": node.state.overlay.neighbors[1]}.get(cause, node.other)
    node.silent.add(member)
    if is_forgotten:
        node.forgotten.add(member)
    if cause == "failed call":
        node.handle(SendFailed(member, Rumour(node.state.sender, ()), "deadline"))
    elif cause == "conviction":
        node.send_verdict(member, 2)
    for _ in range(10):
        if cause == "probe request":
            node.ask(member, silence_ms=60_000)
        node.run(1)
    return member


def is_suspicion(effect: NodeEffect, member: str) -> bool:
    return (
        isinstance(effect, Notify) and isinstance(effect.event, EndpointSuspected) and effect.event.endpoint == member
    )


CAUSES = pytest.mark.parametrize("cause", ["late heartbeat", "failed call", "probe request", "conviction"])


@CAUSES
def test_vote_follows_a_probe_over_a_new_connection(cause: str) -> None:
    node = Watcher()
    member = raise_doubt(node, cause, is_forgotten=False)
    (reconnected_at,) = (time for time, effect in node.effects if effect == Disconnect(member))
    (suspected_at,) = (time for time, effect in node.effects if is_suspicion(effect, member))
    assert (reconnected_at, member) in [(time, peer) for time, peer, _ in node.list_sends(EchoRequest)]
    assert suspected_at - reconnected_at > 0.5, "the new connection should get time to reply"
    assert all(time >= suspected_at for time, _, _ in node.list_sends(Suspicion))


@CAUSES
def test_member_that_replies_only_over_a_new_connection_is_never_suspected(cause: str) -> None:
    node = Watcher()
    member = raise_doubt(node, cause, is_forgotten=True)
    assert not node.forgotten
    assert not any(is_suspicion(effect, member) for _, effect in node.effects)
    assert (node.get_liveness(member), node.list_sends(Suspicion)) == (ALIVE, [])


def test_stream_moves_to_the_new_connection() -> None:
    node = Watcher()
    node.forgotten.add(node.target)
    node.silence_target(4)
    (watch,) = (effect for _, effect in node.effects if isinstance(effect, OpenWatch))
    assert (watch.peer, watch.request.sender) == (node.target, node.state.sender)


def test_votes_of_others_do_not_convict_before_the_local_vote() -> None:
    node = Watcher()
    node.silence_target(3)
    node.vote(*node.relays)
    node.run(1)
    assert node.get_liveness() is ALIVE
    node.run(0.3)
    assert node.get_liveness() is DOWN


@pytest.mark.parametrize("silence_seconds", [0.0, 4.2])
def test_local_pause_does_not_count_as_silence(silence_seconds: float) -> None:
    node = Watcher()
    node.silence_target(silence_seconds)
    node.advance(60)
    node.run(2)
    assert node.get_liveness() is ALIVE
    node.run(6)
    assert node.get_liveness() is SUSPECT


# -- invariant 3: convictions from elsewhere ---------------------------------------------------------------------------


def test_conviction_by_three_monitors_applies_immediately_and_is_forwarded() -> None:
    node = Watcher()
    monitors = node.find_monitors(node.other)[:3]
    node.send_verdict(node.other, 2, *monitors)
    assert node.get_liveness(node.other) is DOWN
    assert {rumour.convictions[0].observers for _, _, rumour in node.list_sends(Rumour)} == {tuple(monitors)}


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("observers", ["none", "two monitors", "one monitor repeatedly", "other members"])
def test_other_conviction_depends_on_a_local_probe(observers: str, *, is_silent: bool) -> None:
    node = Watcher()
    monitors = node.find_monitors(node.other)
    names = {
        "none": [],
        "two monitors": monitors[:2],
        "one monitor repeatedly": monitors[:1] * 3,
        "other members": [peer for peer in node.peers if peer not in monitors],
    }[observers]
    node.silent.update([node.other] * is_silent)
    node.send_verdict(node.other, 2, *names)
    node.run(1.4)
    assert (node.get_liveness(node.other), node.list_receivers(EchoRequest)[0]) == (ALIVE, node.other)
    node.run(4)
    verdict = node.get_member(node.other).verdict
    assert (node.get_liveness(node.other), verdict) == ((DOWN, 2) if is_silent else (ALIVE, 3))


def test_watcher_refutes_a_conviction_of_a_member_that_sends_heartbeats() -> None:
    node = Watcher()
    node.send_verdict(node.target, 2, *node.relays)
    assert node.get_liveness() is ALIVE
    node.run(0.1)
    assert node.list_sends(Rumour)[-1][2].states[0].verdict == 3


def test_unknown_peer_cannot_confirm_a_pending_conviction() -> None:
    node = Watcher()
    node.send_verdict(node.other, 2)
    node.send_verdict(node.other, 2, *node.find_monitors(node.other), sender=STRANGER)
    assert node.get_liveness(node.other) is ALIVE


def test_pending_conviction_is_not_verified_after_a_shutdown() -> None:
    node = Watcher()
    node.silent.add(node.other)
    node.send_verdict(node.other, 2)
    node.handle(ShutdownRequested())
    node.run(10)
    assert not node.list_sends(EchoRequest)


# -- invariant 4: a relay that has succeeded is asked again ------------------------------------------------------------


def test_relay_that_has_reached_one_member_is_asked_about_the_next() -> None:
    node = Watcher(40)
    node.silence_target(3)
    node.silent.clear()
    bridge = next(peer for peer in node.relays if peer not in node.find_monitors(node.other))
    node.receive(IndirectEchoAck(build_sender(bridge), node.target, GENERATION, HEARTBEAT))
    node.effects.clear()
    node.silent.add(node.other)
    node.ask(node.other, sender=node.find_monitors(node.other)[0], silence_ms=3000)
    node.run(0.5)
    assert bridge in [
        peer for _, peer, ask in node.list_sends(IndirectEchoRequest) if ask.targets[0].endpoint == node.other
    ]


@pytest.mark.parametrize(("size", "is_searching"), [(SCOUTS_MAX, True), (SCOUTS_MAX + 1, False)])
def test_small_cluster_searches_for_a_bridge_once_if_several_members_are_silent(size: int, is_searching: bool) -> None:
    node = Watcher(size)
    node.silent.add(node.state.overlay.neighbors[1])
    node.silence_target(7)
    assert node.list_receivers(IndirectEchoRequest).count(node.other) == is_searching
    node.vote(node.other, node.relays[0])
    assert node.get_liveness() is SUSPECT, "a scout should not vote"
    node.receive(IndirectEchoAck(build_sender(node.other), node.target, GENERATION, HEARTBEAT))
    assert (node.get_liveness() is ALIVE) is is_searching


# -- invariant 5: the work is bounded ----------------------------------------------------------------------------------


def count_in_flight_max(node: ScriptedNode, kind: type[Request]) -> int:
    """Return the highest number of requests of type `kind` that were in flight to silent peers at one time."""
    times = [time for time, peer, _ in node.list_sends(kind) if peer in node.silent]
    return max(sum(end - DEADLINE_SECONDS + 1e-6 < time <= end for time in times) for end in times)


@pytest.mark.slow
def test_probes_and_requests_in_flight_are_bounded_when_all_peers_fail() -> None:
    node = Watcher(120)
    node.silent.update(node.peers)
    node.run(60)
    assert {node.get_liveness(peer) for peer in node.peers} == {DOWN}
    assert count_in_flight_max(node, EchoRequest) <= PROBES_IN_FLIGHT_MAX
    assert count_in_flight_max(node, IndirectEchoRequest) <= REQUESTS_IN_FLIGHT_MAX
    assert (node.state.peers.investigations, node.state.overlay.silent) == ({}, {})


@pytest.mark.slow
def test_many_convictions_are_verified_with_bounded_probes() -> None:
    node = Watcher(120)
    node.silent.update(set(node.peers) - {node.relays[0]})
    states = tuple(build_state(peer, verdict=2) for peer in node.silent)
    node.receive(Rumour(build_sender(node.relays[0]), states))
    node.run(12)
    assert {node.get_liveness(peer) for peer in node.silent} == {DOWN}
    assert count_in_flight_max(node, EchoRequest) == PROBES_IN_FLIGHT_MAX


def test_invented_endpoints_leave_half_of_the_probes_to_investigations() -> None:
    node = Watcher()
    node.silent.update(f"127.2.0.{host}:7000" for host in range(1, 101))
    node.receive(Rumour(build_sender(STRANGER), tuple(build_state(peer) for peer in node.silent)))
    for peer in node.silent:
        node.receive(EchoRequest(build_sender(peer), GENERATION))
    assert count_in_flight_max(node, EchoRequest) == PROBES_IN_FLIGHT_MAX // 2
    node.silence_target(4.4)
    assert node.get_liveness() is SUSPECT


def test_requesters_are_bounded() -> None:
    node = Watcher(OBSERVERS_MAX + 10)
    for peer in node.peers:
        node.ask(node.other, sender=peer)
    node.run(0.1)
    assert len(node.list_sends(IndirectEchoAck)) == OBSERVERS_MAX


@pytest.mark.parametrize("fault", ["silent", "refusing"])
def test_undecided_investigation_has_a_bounded_rate(fault: str) -> None:
    node = Watcher()
    getattr(node, fault).add(node.target)
    node.run(10)
    node.timer_count = 0
    node.run(20)
    assert node.get_liveness() is SUSPECT
    assert node.timer_count <= 3 * 20
    for kind in (EchoRequest, IndirectEchoRequest):
        assert max(Counter(peer for _, peer, _ in node.list_sends(kind, node.seconds - 20)).values()) <= 21


def test_neighbor_that_a_relay_has_reached_is_not_probed_again_immediately() -> None:
    node = Watcher()
    neighbor = node.state.overlay.neighbors[1]
    node.refusing.add(neighbor)
    node.silence_target(3)
    node.receive(IndirectEchoAck(build_sender(node.find_monitors(neighbor)[0]), neighbor, GENERATION, HEARTBEAT))
    assert node.get_member(neighbor) not in node.state.peers.investigations


def test_health_score_of_the_member_extends_its_timeout() -> None:
    node = Watcher()
    node.health_scores[node.target] = HEALTH_SCORE_MAX
    node.run(1)
    node.silence_target(5 * TIMEOUT_SECONDS - 0.1)
    assert node.get_liveness() is ALIVE
    node.run(0.2)
    assert node.get_liveness() is SUSPECT


def test_outdated_health_score_does_not_delay_a_vote() -> None:
    """A member that was overloaded when this node last probed it, such as during its start, has long recovered."""
    node = Watcher()
    node.health_scores[node.other] = HEALTH_SCORE_MAX
    node.ask(node.other)
    node.run(60)
    node.silent.add(node.other)
    node.ask(node.other, silence_ms=3000)
    node.run(1.5)
    assert node.list_sends(Suspicion)


# -- opinions ----------------------------------------------------------------------------------------------------------


def test_an_opinion_reports_the_local_view() -> None:
    node = Watcher()
    node.silence_target(5)
    node.state.quarantine.add(STRANGER, 7, 100.0)
    opinion = build_opinion(node.state, node.engine.detection, node.target)
    assert replace(opinion, silence_seconds=None, direct_silence_seconds=None) == Opinion(
        LOCAL, SUSPECT, GENERATION, HEARTBEAT + 10, monitoring=True, suspecting=True
    )
    assert opinion.direct_silence_seconds == pytest.approx(5, abs=0.01)
    assert build_opinion(node.state, node.engine.detection, node.other).direct_silence_seconds is None
    assert build_opinion(node.state, node.engine.detection, LOCAL).silence_seconds == 0
    assert build_opinion(node.state, node.engine.detection, STRANGER) == Opinion(LOCAL, Liveness.UNKNOWN, 7)


def test_the_peer_view_lists_down_unknown_and_unresponsive_endpoints() -> None:
    node = Watcher()
    assert find_non_live_members(node.state, node.engine.detection) == {}
    node.silence_target(4.2)
    node.convict(node.other)
    node.apply(STRANGER)
    assert node.get_liveness() is ALIVE
    expected = {node.other: DOWN, STRANGER: Liveness.UNKNOWN, node.target: SUSPECT}
    assert find_non_live_members(node.state, node.engine.detection) == expected


# -- the evidence that events provide ----------------------------------------------------------------------------------


@pytest.mark.parametrize("flaw", [None, "unknown peer", "no neighbor", "busy", "vote"])
def test_only_failed_gossip_with_a_neighbor_opens_an_investigation(flaw: str | None) -> None:
    node = Watcher()
    peer = {"unknown peer": STRANGER, "no neighbor": node.other}.get(flaw or "", node.target)
    request = Suspicion(node.state.sender, ()) if flaw == "vote" else Rumour(node.state.sender, ())
    node.handle(SendFailed(peer, request, "busy" if flaw == "busy" else "deadline"))
    node.handle(SendFailed(STRANGER, EchoRequest(node.state.sender, GENERATION), "deadline"))
    assert node.list_receivers(EchoRequest) == ([] if flaw else [peer])


@pytest.mark.parametrize(("known", "verdict", "step"), [(2, 2, 2), (4, 2, 0), (3, 3, 0)])
def test_conviction_must_match_the_generation_and_its_even_verdict(known: int, verdict: int, step: int) -> None:
    node = Watcher()
    node.send_verdict(node.other, known)
    conviction = Conviction(node.other, GENERATION + step, verdict, tuple(node.find_monitors(node.other)))
    node.receive(Rumour(build_sender(node.relays[0]), (), convictions=(conviction,)))
    assert node.get_liveness(node.other) is ALIVE


def test_others_give_the_watcher_time_to_refute_a_conviction() -> None:
    node = Watcher()
    node.send_verdict(node.other, 2)
    assert 0.4 <= node.run_until(lambda: node.list_sends(EchoRequest)) <= 1.1


def test_heartbeat_of_a_slow_member_is_late_only_after_a_longer_time() -> None:
    node = Watcher()
    node.health_scores[node.target] = 2
    node.run(1)
    node.silent.add(node.target)
    assert node.run_until(lambda: node.list_sends(EchoRequest)) == round(TIMEOUT_SECONDS, 1)


def test_member_that_nobody_reaches_is_marked_down_after_36_intervals() -> None:
    node = Watcher()
    node.silent.add(STRANGER)
    node.apply(STRANGER)
    assert node.run_until(lambda: node.get_liveness(STRANGER) is DOWN, 40) == 37


@pytest.mark.parametrize(("is_monitor", "score", "expected"), [(True, 0, ALIVE), (False, 0, DOWN), (True, 8, DOWN)])
def test_healthy_monitor_probes_a_convicted_member_after_a_new_heartbeat(
    is_monitor: bool, score: int, expected: Liveness
) -> None:
    node = Watcher()
    member = node.get_member(node.target if is_monitor else node.other)
    node.convict(member.endpoint)
    node.engine.health.score = score
    node.state.apply_heartbeat(member, member.heartbeat + 1, node.relays[0])
    node.run(1)
    assert member.liveness is expected


def test_silence_is_reported_for_the_watched_member_and_for_those_under_investigation() -> None:
    node = Watcher()

    def measure() -> dict[str, tuple[float, bool]]:
        silences = node.engine.detection.measure_silences(node.seconds)
        assert all(round(silence.detector.timeout_seconds, 1) == 4.3 for silence in silences.values())
        return {member.endpoint: (round(value.seconds, 1), value.has_arrivals) for member, value in silences.items()}

    node.silent.update([node.other, node.target])
    node.ask(node.other, silence_ms=200)
    node.run(0.5)
    assert measure() == {node.target: (0.5, True), node.other: (0.7, False)}
    node.convict(node.other)
    node.run(2.5)
    assert measure()[node.target] == (3.0, True)
    node.convict(node.target)
    assert node.target not in measure()


# -- the timing and the content of requests and votes ------------------------------------------------------------------


@pytest.mark.parametrize(("claimed_ms", "seconds", "reported_ms"), [(2000, 2.3, 4281), (60_000, 1.4, 42_806)])
def test_relay_votes_once_per_request_with_the_bounded_total_silence(
    claimed_ms: int, seconds: float, reported_ms: int
) -> None:
    node = Watcher()
    node.silent.add(node.other)
    node.ask(node.other, silence_ms=claimed_ms)
    assert node.run_until(lambda: node.list_sends(Suspicion)) == seconds
    node.run(2)
    ((_, _, vote),) = node.list_sends(Suspicion)
    (suspect,) = vote.suspects
    assert (vote.sender, suspect.endpoint, suspect.generation) == (node.state.sender, node.other, GENERATION)
    assert suspect.silence_ms == pytest.approx(reported_ms, abs=2)


def test_one_refusal_confirms_a_conviction_from_elsewhere() -> None:
    node = Watcher()
    node.refusing.add(node.target)
    node.send_verdict(node.target, 2)
    node.run(0.01)
    assert node.get_liveness() is DOWN


def test_refusing_member_gives_way_immediately_and_needs_no_new_connection() -> None:
    node = Watcher()
    node.refusing.add(node.target)
    node.handle(WatchEnded(node.target, "unavailable"))
    node.run(0.01)
    assert node.target not in node.state.overlay.neighbors
    node.run(2)
    assert Disconnect(node.target) not in [effect for _, effect in node.effects]


def test_slow_member_gives_way_later() -> None:
    node = Watcher()
    node.health_scores[node.target] = 2
    node.run(1)
    node.silent.add(node.target)
    node.handle(WatchEnded(node.target, "unavailable"))
    assert node.run_until(lambda: node.state.overlay.silent) == round(2 * TIMEOUT_SECONDS / 6, 1)


@pytest.mark.parametrize(
    ("silence_seconds", "reason", "delay_seconds"),
    [(2.5, "deadline", 0.5), (5, "deadline", 2), (5, CONNECTION_REFUSED, 2)],
)
def test_slow_node_repeats_a_probe_later_and_that_of_a_suspect_later_still(
    silence_seconds: float, reason: str, delay_seconds: float
) -> None:
    node = Watcher()
    node.silence_target(silence_seconds)
    node.engine.health.score = 2
    node.handle(SendFailed(node.target, EchoRequest(node.state.sender, GENERATION), reason))
    investigation = node.state.peers.investigations[node.get_member(node.target)]
    assert investigation.probe_at - node.seconds == pytest.approx(delay_seconds)


@pytest.mark.parametrize("is_another_silent", [False, True])
def test_first_request_includes_the_neighbors_if_another_member_is_silent(is_another_silent: bool) -> None:
    node = Watcher(SCOUTS_MAX + 1)
    node.silence_target(1)
    if is_another_silent:
        node.silent.add(node.other)
        node.ask(node.other)
    node.run(1.5)
    helpers = set(node.state.overlay.neighbors) - {node.target} if is_another_silent else set()
    assert set(node.list_receivers(IndirectEchoRequest)) == {*node.relays, *helpers}


def test_relay_collects_the_votes_itself_if_the_coordinator_does_not_convict() -> None:
    node = Watcher()
    node.silent.add(node.other)
    start = node.seconds
    for _ in range(9):
        node.ask(node.other)
        node.run(1)
    assert node.list_sends(IndirectEchoRequest)[0][0] - start == pytest.approx(2 * TIMEOUT_SECONDS, abs=0.01)


def test_coordinator_does_not_wait_for_a_watcher_that_it_cannot_reach() -> None:
    node = Watcher()
    node.target = node.state.overlay.neighbors[1]
    watcher, *others = node.find_monitors(node.target)
    node.silent.add(node.target)
    node.handle(SendFailed(node.target, Rumour(node.state.sender, ()), "deadline"))
    node.run(5)
    node.vote(*(peer for peer in others if peer != LOCAL))
    node.handle(SendFailed(watcher, node.list_sends(IndirectEchoRequest)[0][2], "deadline"))
    assert node.get_liveness() is DOWN


def test_both_monitors_must_vote_in_a_cluster_of_three() -> None:
    node = ScriptedNode(2)
    node.run(10)
    (target,), (relay,) = node.watched, set(node.peers) - node.watched
    node.silent.add(target)
    node.run(6)
    assert node.engine.detection.get_ballot(node.get_member(target)) == ((LOCAL, relay), 2, (LOCAL,))
    node.receive(Suspicion(build_sender(relay), (SilentMember(target, GENERATION),)))
    assert node.get_liveness(target) is DOWN


def test_watcher_acknowledges_a_reply_over_a_new_connection() -> None:
    node = Watcher()
    node.forgotten.add(node.target)
    node.silent.add(node.target)
    node.ask(node.target)
    node.run(1)
    assert node.list_receivers(IndirectEchoAck) == [node.relays[0]]


def test_shutdown_withdraws_a_suspicion() -> None:
    node = Watcher()
    node.silence_target(5)
    node.handle(ShutdownRequested())
    assert node.get_liveness() is ALIVE


def test_search_for_a_bridge_is_delayed_with_the_vote() -> None:
    node = Watcher(40)
    node.silent.update([node.target, node.other])
    scouts = set(node.peers) - node.silent
    for step in range(16):
        node.ask(node.target, node.other)
        node.run(0.25)
        node.receive(EchoRequest(build_sender(node.other), node.state.table.local.generation))
        if step == 8:
            assert len(node.state.overlay.silent) == 2
            assert not scouts.issubset(node.list_receivers(IndirectEchoRequest))
    assert scouts.issubset(node.list_receivers(IndirectEchoRequest))


def test_overloaded_node_neither_probes_its_neighbors_nor_searches_for_a_bridge() -> None:
    node = Watcher(40)
    node.engine.health.score = HEALTH_SCORE_MAX
    node.silent.update([node.target, node.other])
    node.ask(node.target, node.other)
    node.run(3)
    assert len(node.state.overlay.silent) == 2
    assert (set(node.list_receivers(EchoRequest)), node.list_sends(IndirectEchoRequest)) == (node.silent, [])
