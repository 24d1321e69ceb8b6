"""Tests for each clause of the rules in `Monitors`: assignment, probes, suspicions, convictions and opinions."""

from __future__ import annotations

import math
from collections.abc import Iterable
from random import Random
from typing import Any

import numpy as np
import pytest
from state_driver import GENERATION, HEARTBEAT, LOCAL, START, A, B, C, D, StateDriver, build_delta
from xxhash import xxh3_128_digest

from gossiper.core.effects import Effect, Send
from gossiper.core.events import EndpointDead
from gossiper.core.liveness import monitors as monitors_module
from gossiper.core.liveness.monitors import MonitorPolicy, Monitors
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    EchoRequest,
    GossipDigestAck2,
    IndirectEchoRequest,
    Liveness,
    Opinion,
    Sender,
    Suspicion,
)

UNKNOWN_ENDPOINT = "127.0.9.9:7000"
PEERS = tuple(f"127.0.1.{host}:7000" for host in range(1, 13))
#: The timeout with regular replies: the mean interval plus the acceptable pause plus 5.612 minimum deviations.
TIMEOUT_SECONDS = 1 + 3 + 5.612 * 0.05
#: A short time in seconds that floating point represents exactly.
EPSILON = 2**-7


class FixedPhase(Random):
    """A random number generator that starts the first probe interval at a given fraction of the interval."""

    phase = 0.0

    def random(self) -> float:
        return self.phase

    def getrandbits(self, k: int, /) -> int:  # without this override, `sample` would call `random`
        return super().getrandbits(k)


class MonitorDriver(StateDriver):
    """A test driver that runs the local node as a monitor of live `peers`, starting at `START`."""

    def __init__(self, peers: Iterable[str] = (A, B, C, D), interval: float = 1.0, **policy: Any) -> None:
        super().__init__()
        self.state.publish({"STATUS": "NORMAL"}, 10, {})
        for peer in peers:
            self.add_member(peer)
        self.monitors = Monitors(self.state, MonitorPolicy(**policy), interval, FixedPhase(1))

    def step(self, seconds: float = 0.0, silent: Iterable[str] = (A,)) -> list[Effect]:
        """Advance the clock and run one step. Probes to `silent` fail and all others succeed."""
        self.advance(seconds)
        effects = self.monitors.step()
        for peer in select_requests(effects, EchoRequest):
            if peer in silent:
                self.state.handle_probe_failure(self.slot(peer), GENERATION)
            else:
                self.reply(peer)
        return effects

    def step_after_incoming_probes(self, seconds: float, silent: tuple[str, ...] = (A,)) -> list[Effect]:
        """Run one step immediately after every monitored peer that is not `silent` has probed this node."""
        self.advance(seconds)
        for peer in self.list_targets().difference(silent):
            self.monitors.handle_incoming_probe(self.slot(peer))
        return self.step(0, silent)

    def reply(self, peer: str) -> list[Effect]:
        heartbeat = HEARTBEAT + int(self.state.now.monotonic - START.monotonic)
        self.state.handle_probe_reply(self.slot(peer), self.view(peer).generation, heartbeat)
        return self.monitors.handle_probe_reply(self.slot(peer))

    def receive(self, *suspicions: Suspicion, hops: int = 0) -> tuple[list[Suspicion], list[Effect]]:
        return self.monitors.apply_suspicions(GossipDigestAck2(build_sender(B), (), hops, suspicions))

    def relay(self, target: str = A, sender: str = B, generation: int = GENERATION) -> list[Effect]:
        return self.monitors.handle_indirect_probe(IndirectEchoRequest(build_sender(sender), target, generation))

    def list_targets(self) -> set[str]:
        return {self.table.get_endpoint(slot) for slot in self.monitors.target_slots().tolist()}

    def build_heartbeat_reply(self, peer: str, subject: str) -> Send:
        view = self.view(subject)
        delta = build_delta(subject, from_version=10, heartbeat=view.heartbeat)
        return Send(peer, GossipDigestAck2(self.state.sender, (delta,)))


def build_sender(endpoint: str) -> Sender:
    return Sender("shop", PROTOCOL_VERSION, endpoint, GENERATION)


def build_suspicion(
    observer: str, endpoint: str = A, heartbeat: int = HEARTBEAT, generation: int = GENERATION
) -> Suspicion:
    return Suspicion(endpoint, generation, heartbeat, observer)


def select_requests(effects: list[Effect], kind: type) -> dict[str, Any]:
    """Return the requests of the given type, keyed by recipient."""
    return {send.peer: send.request for send in effects if isinstance(send, Send) and isinstance(send.request, kind)}


def disqualify(node: MonitorDriver, endpoint: str, reason: str) -> None:
    """Make a live member ineligible: mark it down or suspect, restart it, forget it, or change its status."""
    if reason == "down":
        node.state.mark_dead(node.slot(endpoint), "convicted")
    elif reason == "suspect":
        node.state.mark_suspect(node.slot(endpoint))
    elif reason == "restarted":
        node.apply(endpoint, {"STATUS": "NORMAL"}, generation=GENERATION + 2)
    elif reason == "forgotten":
        node.table.remove(endpoint)
    elif endpoint == LOCAL:
        node.state.publish({"STATUS": reason}, 20, {})
    else:
        node.apply(endpoint, {"STATUS": reason}, 20)


# -- conviction --------------------------------------------------------------------------------------------------------


def test_suspicions_from_three_observers_cause_a_conviction() -> None:
    node = MonitorDriver()
    node.receive(build_suspicion(B), build_suspicion(C), build_suspicion(C))
    assert (node.monitors.decide(), node.view().liveness) == ([], Liveness.SUSPECT)
    old = node.view()
    node.receive(build_suspicion(D))
    assert node.monitors.decide() == [build_suspicion(B), build_suspicion(C), build_suspicion(D)]
    assert node.state.drain_events()[-1] == EndpointDead(A, old, node.view(), "convicted", (B, C, D))
    assert node.monitors.suspects() == []


@pytest.mark.parametrize("reason", ["down", "suspect", "restarted", "forgotten", "BOOT", "shutdown,true", "LEFT"])
def test_an_observer_that_is_not_a_live_member_does_not_count(reason: str) -> None:
    node = MonitorDriver((A, B, C, D, *PEERS))
    node.receive(build_suspicion(B), build_suspicion(C), build_suspicion(D))
    disqualify(node, D, reason)
    assert (node.monitors.count_votes(A), node.monitors.decide(), node.view().liveness) == (2, [], Liveness.SUSPECT)


@pytest.mark.parametrize("status", ["hibernate,true", "shutdown,true", "BOOT"])
def test_the_local_node_is_not_a_member_in_every_status(status: str) -> None:
    node = MonitorDriver([A])
    disqualify(node, LOCAL, status)
    assert node.monitors.eligible_slots().tolist() == [node.slot(A)]


def test_the_quorum_is_capped_by_the_number_of_monitors() -> None:
    assert [MonitorDriver().monitors.required_votes(count) for count in range(6)] == [1, 1, 2, 3, 3, 3]


@pytest.mark.parametrize(("peers", "expected"), [(3, 3), (4, 3), (5, 4)])
def test_a_majority_counts_down_members_but_not_guests_or_departed_nodes(peers: int, expected: int) -> None:
    node = MonitorDriver((*PEERS[:peers], A, B, C, D), majority=True)
    for endpoint, reason in [
        (A, "BOOT"),
        (B, "BOOT"),
        (C, "LEFT"),
        (D, "LEFT"),
        (PEERS[0], "down"),
        (PEERS[1], "down"),
    ]:
        disqualify(node, endpoint, reason)
    for unconfirmed in PEERS[-2:]:
        node.apply(unconfirmed, {"STATUS": "NORMAL"})
    assert node.monitors.required_votes(1) == expected


@pytest.mark.parametrize(("pause", "delay"), [(1.0, 1.0), (10.0, 3.0), (0.0, 3.0)])
def test_no_conviction_follows_a_local_pause_immediately(pause: float, delay: float) -> None:
    node = MonitorDriver()
    if pause:
        node.monitors.health.record_delay(START.monotonic - pause, START.monotonic)
    else:
        node.monitors.health.record_gossip_disabled(START.monotonic - 1, START.monotonic)
    node.receive(build_suspicion(B), build_suspicion(C), build_suspicion(D))
    node.advance(delay - EPSILON)
    assert node.monitors.decide() == []
    node.advance(EPSILON)
    assert len(node.monitors.decide()) == 3


@pytest.mark.parametrize("reason", ["down", "restarted", "forgotten"])
def test_suspicions_are_discarded_when_the_endpoint_is_no_longer_a_suspect(reason: str) -> None:
    node = MonitorDriver()
    node.receive(build_suspicion(B), build_suspicion(C), build_suspicion(D))
    disqualify(node, A, reason)
    assert (node.monitors.decide(), node.monitors.suspects()) == ([], [])


@pytest.mark.parametrize(("heartbeats", "expected"), [(2, Liveness.DOWN), (3, Liveness.ALIVE)])
def test_a_refutation_must_be_newer_than_every_suspicion(heartbeats: int, expected: Liveness) -> None:
    node = MonitorDriver()
    node.receive(build_suspicion(B), build_suspicion(C, heartbeat=HEARTBEAT + 1), build_suspicion(D))
    node.advance(heartbeats)
    node.reply(A)
    node.monitors.decide()
    assert (node.view().liveness, node.monitors.suspects()) == (expected, [])


# -- received suspicions -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "ignored",
    [
        build_suspicion(B, UNKNOWN_ENDPOINT),
        build_suspicion(B, generation=GENERATION - 2),
        build_suspicion(B, generation=GENERATION + 2),
        build_suspicion(LOCAL),
        build_suspicion(B, D),
    ],
    ids=["unknown", "older_generation", "newer_generation", "local_observer", "already_down"],
)
def test_an_irrelevant_suspicion_is_skipped(ignored: Suspicion) -> None:
    node = MonitorDriver()
    disqualify(node, D, "down")
    assert node.receive(ignored, build_suspicion(B, C)) == ([build_suspicion(B, C)], [])
    assert (node.monitors.suspects(), node.view(A).liveness) == ([C], Liveness.ALIVE)


def test_suspicions_are_deduplicated_by_observer_and_generation() -> None:
    node = MonitorDriver()
    assert node.receive(build_suspicion(B), build_suspicion(B), build_suspicion(C), hops=1) == (
        [build_suspicion(B), build_suspicion(C)],
        [],
    )
    node.add_member(A, generation=GENERATION + 2)
    renewed = build_suspicion(B, generation=GENERATION + 2)
    assert node.receive(renewed) == ([renewed], [])


@pytest.mark.parametrize(
    ("interval", "lead", "age", "is_refuted"),
    [(1.0, 2, 3 - EPSILON, True), (1.0, 2, 3, False), (1.0, 1, 0, False), (1.5, 1, 0, False), (2.0, 1, 0, True)],
)
def test_only_a_fresh_and_newer_heartbeat_refutes(interval: float, lead: int, age: float, is_refuted: bool) -> None:
    node = MonitorDriver(interval=interval)
    node.advance(age)
    suspicion = build_suspicion(B, heartbeat=HEARTBEAT - lead)
    assert node.receive(suspicion) == (([], [node.build_heartbeat_reply(B, A)]) if is_refuted else ([suspicion], []))


def test_the_local_node_refutes_direct_suspicions_but_not_rumours() -> None:
    node = MonitorDriver()
    assert node.receive(build_suspicion(B, LOCAL)) == ([], [node.build_heartbeat_reply(B, LOCAL)])
    assert node.receive(build_suspicion(B, LOCAL), hops=1) == ([], [])
    assert node.view(LOCAL).liveness is Liveness.ALIVE


@pytest.mark.parametrize(("seconds", "expected"), [(0, 4), (2.5, 6), (5000, 5004), (10**6, 86_404)])
def test_the_heartbeat_in_a_suspicion_is_capped(seconds: float, expected: int) -> None:
    node = MonitorDriver()
    node.advance(seconds)
    assert node.receive(build_suspicion(B, heartbeat=2**60))[0] == [build_suspicion(B, heartbeat=HEARTBEAT + expected)]


def test_suspects_and_observers_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitors_module, "SUSPECTS_MAX", 2)
    monkeypatch.setattr(monitors_module, "OBSERVERS_MAX", 2)
    node = MonitorDriver()
    new, _ = node.receive(
        build_suspicion(B), build_suspicion(B, C), build_suspicion(B, D), build_suspicion(C), build_suspicion(D)
    )
    assert new == [build_suspicion(B), build_suspicion(B, C), build_suspicion(C)]
    node.receive(build_suspicion(B, heartbeat=HEARTBEAT + 1))
    assert node.monitors.get_suspicions(A) == (build_suspicion(B, heartbeat=HEARTBEAT + 1), build_suspicion(C))


def test_an_endpoint_that_nobody_suspects_has_no_suspicions_or_votes() -> None:
    monitors = MonitorDriver().monitors
    assert (monitors.get_suspicions(A), monitors.count_votes(A)) == ((), 0)


# -- assignment --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("peer_count", [12, 100])
def test_monitors_are_the_nearest_members_on_the_hash_ring(count: int, peer_count: int) -> None:
    peers = [f"127.0.1.{host + 1}:7000" for host in range(peer_count)]
    node = MonitorDriver(peers, count=count)
    ring = sorted((LOCAL, *peers), key=lambda endpoint: xxh3_128_digest(endpoint.encode()))
    offsets = [offset for offset in range(count // 2 - count, count // 2 + 1) if offset]
    expected = {name: {ring[(i + offset) % len(ring)] for offset in offsets} for i, name in enumerate(ring)}
    node.step()
    assert {name: set(node.monitors.find_monitors(node.slot(name))) for name in ring} == expected
    assert node.list_targets() == {name for name in ring if LOCAL in expected[name]}


def test_an_empty_set_of_targets_can_index_the_table() -> None:
    node = MonitorDriver([])
    assert node.table.generation[node.monitors.target_slots()].tolist() == []


def test_in_majority_mode_every_member_monitors_every_other() -> None:
    node = MonitorDriver(PEERS, majority=True)
    node.step()
    assert node.list_targets() == set(node.monitors.find_monitors(node.state.local_slot)) == set(PEERS)


@pytest.mark.parametrize(
    ("reason", "is_target"),
    [("suspect", True), ("BOOT", True), ("down", False), ("restarted", False), ("hibernate,true", False)],
)
def test_only_live_endpoints_stay_monitored(reason: str, is_target: bool) -> None:
    node = MonitorDriver()
    node.step()
    disqualify(node, A, reason)
    assert (A in node.list_targets()) == (reason != "restarted")
    node.step()
    assert (A in node.list_targets()) == is_target
    assert node.monitors.detector.windows.sample_counts(np.array([node.slot()])).tolist() == [1]


def test_a_restarted_endpoint_gets_a_new_history_and_the_others_keep_theirs() -> None:
    node = MonitorDriver()
    node.step(silent=())
    node.step(1, silent=())
    node.add_member(A, generation=GENERATION + 2)
    assert select_requests(node.step(EPSILON), EchoRequest) == {}
    assert node.list_targets() == {A, B, C, D}
    assert node.monitors.detector.windows.sample_counts(np.array([node.slot(A), node.slot(B)])).tolist() == [1, 3]


def test_the_history_of_a_reassigned_endpoint_is_discarded() -> None:
    node = MonitorDriver()
    node.step()
    for peer in PEERS:
        node.add_member(peer)
    node.step()
    reassigned = [node.slot(peer) for peer in {A, B, C, D} - node.list_targets()]
    assert set(node.monitors.detector.windows.sample_counts(np.array(reassigned)).tolist()) == {0}


@pytest.mark.parametrize(("count", "expected"), [(0, math.inf), (1, START.monotonic + 0.5)])
def test_the_first_interval_starts_at_a_random_phase(count: int, expected: float) -> None:
    rng = FixedPhase()
    rng.phase = 0.25
    assert Monitors(StateDriver().state, MonitorPolicy(count=count), 2.0, rng).due == expected


# -- probes and timeouts -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("interval", [1.0, 2.0])
def test_an_unanswered_probe_is_repeated_four_times_per_interval(interval: float) -> None:
    node = MonitorDriver(interval=interval)
    assert select_requests(node.step(), EchoRequest) == dict.fromkeys(
        (A, B, C, D), EchoRequest(node.state.sender, GENERATION)
    )
    assert node.monitors.due == START.monotonic + interval / 4
    assert set(select_requests(node.step(interval / 4, silent=()), EchoRequest)) == {A}
    assert (node.step(interval / 4), node.monitors.due) == ([], START.monotonic + interval)


def test_no_second_probe_is_sent_while_one_is_in_flight() -> None:
    node = MonitorDriver()
    assert [len(node.monitors.probe(node.slot())) for _ in range(2)] == [1, 0]


@pytest.mark.parametrize(("seconds", "due"), [(1 - 2**-11, 2), (1.5, 2), (2, 3), (7.5, 8.5)])
def test_intervals_keep_their_phase_unless_one_was_missed(seconds: float, due: float) -> None:
    node = MonitorDriver([])
    node.step()
    node.step(seconds)
    assert node.monitors.due == START.monotonic + due


@pytest.mark.parametrize(("seconds", "is_probed"), [(1.0, True), (1.0 + EPSILON, False)])
def test_a_recent_incoming_probe_replaces_the_next_probe(seconds: float, is_probed: bool) -> None:
    node = MonitorDriver(interval=2.0)
    node.step()
    node.advance(seconds)
    node.monitors.handle_incoming_probe(node.slot())
    assert node.monitors.build_opinion(A).direct_silence_seconds == 0
    assert (A in select_requests(node.step(2 - seconds), EchoRequest)) == is_probed


@pytest.mark.parametrize("is_target", [False, True])
def test_a_probe_from_a_suspect_or_an_unmonitored_endpoint_is_ignored(is_target: bool) -> None:
    node = MonitorDriver()
    if is_target:
        node.step()
        disqualify(node, A, "suspect")
    node.advance(1)
    node.monitors.handle_incoming_probe(node.slot())
    assert node.monitors.build_opinion(A).direct_silence_seconds == 1


@pytest.mark.parametrize(("seconds", "samples"), [(1 - EPSILON, []), (1, [1]), (4, [4]), (4 + EPSILON, [])])
def test_only_gaps_from_half_an_interval_to_two_are_sampled(seconds: float, samples: list[float]) -> None:
    node = MonitorDriver(interval=2.0)
    node.step(silent=())
    node.advance(seconds)
    node.reply(A)
    assert node.monitors.detector.windows.mean_interval_seconds(np.array([node.slot()]))[0] == np.mean([2, 2, *samples])


def test_silence_leads_to_indirect_probes_and_then_to_a_suspicion() -> None:
    node = MonitorDriver()
    for seconds in (0, 1):
        assert select_requests(node.step_after_incoming_probes(seconds), IndirectEchoRequest) == {}
    request = IndirectEchoRequest(node.state.sender, A, GENERATION)
    for _ in range(3):
        assert select_requests(node.step_after_incoming_probes(0.5), IndirectEchoRequest) == {}
        assert select_requests(node.step_after_incoming_probes(0.5), IndirectEchoRequest) == dict.fromkeys(
            (B, C, D), request
        )
    assert select_requests(node.step(0.25), GossipDigestAck2) == {}
    assert node.monitors.due == pytest.approx(START.monotonic + TIMEOUT_SECONDS, abs=1e-4)
    message = GossipDigestAck2(node.state.sender, (), suspicions=(build_suspicion(LOCAL),))
    assert select_requests(node.step(0.125), GossipDigestAck2) == dict.fromkeys((A, B, C, D), message)
    assert node.view().liveness is Liveness.SUSPECT
    assert select_requests(node.step(0.125), GossipDigestAck2) == {}
    assert select_requests(node.step(0.5), GossipDigestAck2) == dict.fromkeys((A, B, C, D), message)


def test_indirect_probes_wait_for_a_third_of_the_timeout() -> None:
    node = MonitorDriver()
    node.monitors.detector.threshold = 1000.0  # the timeout is 7.4 s
    steps = [node.step_after_incoming_probes(seconds) for seconds in (0, 1, 1, 1)]
    assert [len(select_requests(effects, IndirectEchoRequest)) for effects in steps] == [0, 0, 0, 3]


@pytest.mark.parametrize(("peers", "silent", "relays"), [(4, 2, 2), (4, 3, 0), (3, 2, 2), (2, 1, 1)])
def test_no_indirect_probes_are_sent_when_most_endpoints_are_silent(peers: int, silent: int, relays: int) -> None:
    node = MonitorDriver(PEERS[:peers], relays=2)
    effects = [node.step_after_incoming_probes(seconds, PEERS[:silent]) for seconds in (0, 1, 1, 1)][-1]
    requests = [send for send in effects if isinstance(send, Send) and isinstance(send.request, IndirectEchoRequest)]
    assert len(requests) == silent * relays


@pytest.mark.parametrize(("silent", "factor"), [((A, B), 1.0), ((A, B, C), 1.25)])
def test_the_timeout_grows_when_most_probes_fail(silent: tuple[str, ...], factor: float) -> None:
    node = MonitorDriver()
    node.step(0, silent)
    node.step(1, silent)
    assert node.monitors.timeout_seconds(np.array([node.slot()]))[0] == pytest.approx(
        TIMEOUT_SECONDS * factor, abs=1e-4
    )


def test_a_new_monitor_caps_silence_at_three_times_its_observation_period() -> None:
    node = MonitorDriver()
    node.advance(10)
    node.step()
    slot, now = np.array([node.slot()]), node.state.now.monotonic
    assert [node.monitors.silence_seconds(slot, now + seconds)[0] for seconds in (1, 6)] == [3, 16]
    node.monitors.health.record_delay(now, now + 2)
    assert [node.monitors.silence_seconds(slot, now + seconds)[0] for seconds in (3, 8)] == [3, 16]


@pytest.mark.parametrize("is_direct", [True, False])
def test_silence_starts_at_the_last_reply_or_heartbeat(is_direct: bool) -> None:
    node = MonitorDriver()
    node.step()
    node.advance(2)
    if is_direct:
        node.monitors.handle_incoming_probe(node.slot())
    else:
        node.apply(A, heartbeat=HEARTBEAT + 2)
    node.advance(3)
    now = node.state.now.monotonic
    node.monitors.health.record_delay(now - 1, now)
    assert node.monitors.silence_seconds(np.array([node.slot()]), now).tolist() == [2]
    assert node.monitors.silent_since()[node.slot()] == now - 2
    opinion = node.monitors.build_opinion(A)
    assert (opinion.silence_seconds, opinion.direct_silence_seconds) == (3, 3 if is_direct else 5)


def test_silence_is_measured_from_heartbeats_without_monitors() -> None:
    node = MonitorDriver(count=0)
    node.monitors.health.record_delay(START.monotonic, START.monotonic + 5)
    assert node.monitors.silent_since()[node.slot()] == START.monotonic


def test_the_default_policy_uses_four_monitors_and_three_relays() -> None:
    node = MonitorDriver(PEERS)
    node.step(silent=())
    assert len(node.monitors.find_monitors(node.state.local_slot)) == len(node.list_targets()) == 4
    silent = (min(node.list_targets()),)
    node.step_after_incoming_probes(1, silent)
    assert len(select_requests(node.step_after_incoming_probes(1, silent), IndirectEchoRequest)) == 3


def test_a_short_interval_does_not_delay_the_suspicion() -> None:
    node = MonitorDriver(interval=0.25)  # the timeout is 0.25 + 3 + 0.28 = 3.53 s
    node.step()
    for _ in range(14):
        node.step_after_incoming_probes(0.25)
    assert node.view().liveness is Liveness.ALIVE
    node.step(0.125)
    assert node.view().liveness is Liveness.SUSPECT


# -- refused connections -----------------------------------------------------------------------------------------------


def refuse_connection_twice(node: MonitorDriver, seconds: float = 0.75) -> list[Effect]:
    node.monitors.handle_connection_refused(node.slot())
    node.advance(seconds)
    return node.monitors.handle_connection_refused(node.slot())


def test_the_first_refusal_triggers_indirect_probes_by_the_other_monitors() -> None:
    node = MonitorDriver(interval=2.0)
    assert node.monitors.handle_connection_refused(node.slot()) == []
    node.step(silent=())
    node.step(EPSILON)
    request = IndirectEchoRequest(node.state.sender, A, GENERATION)
    assert select_requests(node.monitors.handle_connection_refused(node.slot()), object) == dict.fromkeys(
        (B, C, D), request
    )
    deadline = START.monotonic + EPSILON + 1.5
    assert node.monitors.due == deadline
    assert set(select_requests(node.step(1.25), EchoRequest)) == {A}
    assert node.monitors.due == deadline
    node.step(0.25)
    assert node.monitors.due == START.monotonic + 2


@pytest.mark.parametrize(("seconds", "is_suspected"), [(0.75 - EPSILON, False), (0.75 - 2**-11, True)])
def test_refusals_for_three_quarters_of_an_interval_raise_a_suspicion(seconds: float, is_suspected: bool) -> None:
    node = MonitorDriver()
    node.step()
    assert bool(refuse_connection_twice(node, seconds)) == node.monitors.build_opinion(A).suspecting == is_suspected
    assert node.monitors.handle_connection_refused(node.slot()) == []


def test_the_refusal_timer_continues_in_the_next_interval() -> None:
    node = MonitorDriver()
    node.step()
    node.advance(0.5)
    node.monitors.handle_connection_refused(node.slot())
    node.step(0.5)
    assert set(select_requests(node.monitors.handle_connection_refused(node.slot()), IndirectEchoRequest)) == {B, C, D}
    node.advance(0.25)
    assert select_requests(node.monitors.handle_connection_refused(node.slot()), GossipDigestAck2)


@pytest.mark.parametrize(
    ("sender", "subject", "is_suspected"), [(B, A, False), (UNKNOWN_ENDPOINT, A, True), (B, C, True)]
)
def test_only_a_relay_that_reached_the_target_resets_the_timer(sender: str, subject: str, is_suspected: bool) -> None:
    node = MonitorDriver()
    node.step()
    node.monitors.handle_connection_refused(node.slot())
    deltas = (build_delta(UNKNOWN_ENDPOINT), build_delta(LOCAL), build_delta(subject))
    node.monitors.handle_indirect_ack(GossipDigestAck2(build_sender(sender), deltas))
    refuse_connection_twice(node)
    assert node.monitors.build_opinion(A).suspecting == is_suspected


def test_a_refuted_endpoint_can_be_suspected_again() -> None:
    node = MonitorDriver()
    node.step()
    refuse_connection_twice(node)
    node.advance(1.25)
    node.reply(A)
    node.monitors.decide()
    node.step()
    assert select_requests(node.monitors.handle_connection_refused(node.slot()), GossipDigestAck2) == {}
    assert select_requests(refuse_connection_twice(node), GossipDigestAck2)[B].suspicions == (
        build_suspicion(LOCAL, heartbeat=HEARTBEAT + 2),
    )


def test_a_suspicion_names_the_heartbeat_at_the_last_incoming_probe() -> None:
    node = MonitorDriver(majority=True)
    node.step()
    node.advance(3)
    node.monitors.handle_incoming_probe(node.slot())
    messages = select_requests(refuse_connection_twice(node, 2), GossipDigestAck2)
    assert set(messages) == {B, C, D}
    assert messages[B].suspicions == (build_suspicion(LOCAL, heartbeat=HEARTBEAT + 3),)


def test_a_suspicion_carries_a_heartbeat_received_after_the_last_reply() -> None:
    node = MonitorDriver()
    node.step()
    node.advance(3)
    node.apply(A, heartbeat=HEARTBEAT + 3)
    assert select_requests(refuse_connection_twice(node), GossipDigestAck2)[B].suspicions == (
        build_suspicion(LOCAL, heartbeat=HEARTBEAT + 3),
    )


def test_a_full_message_keeps_the_local_suspicions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitors_module, "SUSPICIONS_PER_MESSAGE_MAX", 2)
    node = MonitorDriver()
    node.step()
    node.receive(build_suspicion(B), build_suspicion(C))
    assert select_requests(refuse_connection_twice(node), GossipDigestAck2)[D].suspicions == (
        build_suspicion(LOCAL),
        build_suspicion(B),
    )


def test_an_indirect_ack_for_a_newly_assigned_target_is_ignored() -> None:
    node = MonitorDriver((B, C))
    node.step()
    node.add_member(A)
    node.step(EPSILON)
    node.monitors.handle_indirect_ack(GossipDigestAck2(build_sender(B), (build_delta(A),)))
    assert set(select_requests(node.monitors.handle_connection_refused(node.slot()), IndirectEchoRequest)) == {B, C}


# -- relaying ----------------------------------------------------------------------------------------------------------


def test_a_relay_probes_only_a_known_generation() -> None:
    node = MonitorDriver()
    assert node.relay(UNKNOWN_ENDPOINT) == node.relay(A, generation=GENERATION + 2) == []
    assert node.relay(LOCAL) == [node.build_heartbeat_reply(B, LOCAL)]
    assert node.relay(A) == [Send(A, EchoRequest(node.state.sender, GENERATION))]


@pytest.mark.parametrize(("seconds", "recipients"), [(5, [B, C]), (5 + EPSILON, [C]), (10, [C]), (10 + EPSILON, [])])
def test_a_reply_is_relayed_once_to_recent_requesters(seconds: float, recipients: list[str]) -> None:
    node = MonitorDriver()
    node.relay(A, B)
    node.advance(5)
    node.relay(A, C)
    node.advance(seconds)
    node.relay(D, B)
    assert node.reply(A) == [node.build_heartbeat_reply(peer, A) for peer in recipients]
    assert node.reply(A) == []


def test_relayed_targets_are_limited_until_requests_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitors_module, "RELAY_TARGETS_MAX", 2)
    node = MonitorDriver()
    assert [len(node.relay(target, D)) for target in (A, B, C)] == [1, 1, 0]
    node.advance(10)
    node.relay(A, C)
    assert node.relay(C, D) == []
    node.advance(EPSILON)
    assert len(node.relay(C, D)) == 1
    assert node.reply(A) == [node.build_heartbeat_reply(C, A)]


# -- opinions ----------------------------------------------------------------------------------------------------------


def test_an_opinion_reports_the_local_view() -> None:
    node = MonitorDriver()
    node.step()
    node.apply(PEERS[0])
    node.receive(build_suspicion(B))
    node.state.quarantine.add(PEERS[1], 7, START.monotonic + 5)
    node.advance(0.5)
    opinion = node.monitors.build_opinion
    assert opinion(A) == Opinion(LOCAL, Liveness.SUSPECT, GENERATION, HEARTBEAT, 0.5, 0.5, monitoring=True)
    assert opinion(LOCAL) == Opinion(LOCAL, Liveness.ALIVE, GENERATION, 1, 0.0, 0.0)
    assert opinion(PEERS[0]) == Opinion(LOCAL, Liveness.UNKNOWN, GENERATION, HEARTBEAT, 0.5, None)
    assert opinion(PEERS[1]) == Opinion(LOCAL, Liveness.UNKNOWN, 7)
    assert opinion(UNKNOWN_ENDPOINT) == Opinion(LOCAL, Liveness.UNKNOWN, 0)


@pytest.mark.parametrize(("seconds", "pause", "is_listed"), [(5, 0, False), (5 + EPSILON, 0, True), (6, 1, False)])
def test_the_peer_view_lists_down_unknown_and_unresponsive_endpoints(
    seconds: float, pause: float, is_listed: bool
) -> None:
    node = MonitorDriver(interval=2.0)
    assert node.monitors.find_non_live_members() == {}
    node.advance(10)
    node.step()
    disqualify(node, B, "down")
    disqualify(node, C, "restarted")
    node.advance(seconds)
    node.monitors.health.record_delay(node.state.now.monotonic - pause, node.state.now.monotonic)
    node.reply(D)
    expected = {B: Liveness.DOWN, C: Liveness.UNKNOWN} | ({A: Liveness.SUSPECT} if is_listed else {})
    assert node.monitors.find_non_live_members() == expected
