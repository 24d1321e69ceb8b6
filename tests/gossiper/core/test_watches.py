"""Tests for the heartbeat streams, and for the scalar functions that record their arrivals."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st
from state_driver import GENERATION, EngineDriver, build_sender

from gossiper.core.application_states import HEARTBEATS
from gossiper.core.effects import HeartbeatReceived, OpenWatch, SendHeartbeat, ShutdownRequested, WatchEnded
from gossiper.core.failure_detector import ArrivalWindows, estimate_heartbeat_time, estimate_heartbeat_times
from gossiper.core.liveness.watches import WATCH_HEARTBEATS, WATCHES_MAX
from gossiper.core.messages import EchoRequest, Heartbeat, Liveness, WatchRequest
from gossiper.core.table import EndpointTable


def start_watching() -> tuple[EngineDriver, str]:
    node = EngineDriver()
    node.run(5.5)
    (target,) = node.watched
    return node, target


def test_irregular_arrivals_extend_the_timeout() -> None:
    node, target = start_watching()
    node.watched.clear()
    for seconds in (0.2, 1.8) * 10:
        node.run(seconds)
        node.handle(HeartbeatReceived(target, Heartbeat(build_sender(target), node.peer_heartbeat)))
    node.silent.add(target)
    node.run(node.monitors.base_timeout_seconds + 2)
    assert node.view(target).liveness is Liveness.ALIVE
    node.run(4)
    assert node.view(target).liveness is Liveness.SUSPECT


def test_complete_stream_is_renewed_and_its_first_message_is_not_a_sample() -> None:
    node, target = start_watching()
    windows, slots = node.monitors.detector.windows, np.array([node.slot(target)])
    count = windows.sample_counts(slots).item()
    (watch,) = node.handle(WatchEnded(target))
    assert isinstance(watch, OpenWatch)
    assert watch.request == WatchRequest(node.state.sender, GENERATION, WATCH_HEARTBEATS)
    assert watch.timeout_seconds > WATCH_HEARTBEATS + 1
    node.handle(HeartbeatReceived(target, Heartbeat(build_sender(target), node.peer_heartbeat)))
    node.run(2)
    assert windows.sample_counts(slots).item() == count + 2
    assert windows.mean_interval_seconds(slots).item() == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("reason", ["", "busy"])
def test_stream_that_ends_immediately_is_reopened_once_per_round(reason: str) -> None:
    node, target = start_watching()
    node.run(1)
    node.effects.clear()
    for _ in range(20):
        node.handle(WatchEnded(target, reason))
    node.run(1)
    assert 1 <= sum(isinstance(effect, OpenWatch) for _, effect in node.effects) <= 2


@pytest.mark.parametrize("flaw", ["endpoint", "generation"])
def test_heartbeat_from_another_node_is_not_a_reply(flaw: str) -> None:
    node, target = start_watching()
    sender = build_sender("127.0.9.9:7000") if flaw == "endpoint" else replace(build_sender(target), generation=1)
    node.silent.add(target)
    for _ in range(5):
        node.handle(HeartbeatReceived(target, Heartbeat(sender, node.peer_heartbeat)))
        node.run(1)
    assert node.view(target).liveness is Liveness.SUSPECT


def test_node_pushes_one_heartbeat_per_round_once_it_is_watched() -> None:
    node, target = start_watching()
    node.receive(WatchRequest(build_sender(target), GENERATION, WATCH_HEARTBEATS))
    node.run(3)
    assert [round(time) for time, effect in node.effects if isinstance(effect, SendHeartbeat)] == [6, 7, 8]


def test_shutdown_cancels_the_stream() -> None:
    node, target = start_watching()
    node.handle(ShutdownRequested())
    node.handle(WatchEnded(target, "unavailable"))
    node.run(10)
    assert (node.watched, node.list_sends(EchoRequest)) == (set(), [])


def test_streams_from_members_that_watch_nobody_are_bounded() -> None:
    node, _ = start_watching()
    for peer in node.peers:
        node.apply(peer, {"CAPABILITIES": HEARTBEATS}, 20)
    node.run(1)
    assert len(node.watched) == WATCHES_MAX


@settings(max_examples=scale_for_soak(25), deadline=None)
@given(st.sampled_from([1, 3, 8, 20]), st.lists(st.tuples(st.integers(0, 2), st.floats(0, 1.5)), max_size=80))
def test_report_one_equals_report(size: int, arrivals: list[tuple[int, float]]) -> None:
    scalar, vector = (ArrivalWindows(size=size, first_interval_seconds=1, interval_seconds_max=2) for _ in range(2))
    slots, now = np.arange(3), 0.0
    for slot, seconds in arrivals:
        now += seconds
        scalar.report_one(slot, now)
        vector.report(np.array([slot]), now)
    for method in ("sample_counts", "mean_interval_seconds", "standard_deviation_seconds", "last_arrivals"):
        np.testing.assert_array_equal(getattr(scalar, method)(slots), getattr(vector, method)(slots))


@settings(max_examples=scale_for_soak(25), deadline=None)
@given(st.integers(1, 5000), st.lists(st.tuples(st.integers(1, 70), st.floats(0, 100)), max_size=30))
def test_estimate_heartbeat_time_equals_its_vector_version(interval_ms: int, steps: list[tuple[int, float]]) -> None:
    table = EndpointTable()
    table.interval_ms[:2], now = interval_ms, 0.0
    for step, seconds in steps:
        now += seconds
        heartbeat = table.heartbeat.item(0) + step
        expected = estimate_heartbeat_times(table, np.array([1]), np.array([heartbeat]), now).item()
        assert estimate_heartbeat_time(table, 0, heartbeat, now) == pytest.approx(expected, abs=1e-9)
        table.heartbeat[:2] = heartbeat
