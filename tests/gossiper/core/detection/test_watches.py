"""Tests for the heartbeat streams."""

from dataclasses import replace

import pytest
from scripted_peers import GENERATION, LOCAL, STRANGER, ScriptedNode, build_sender

from gossiper.core.detection.watches import WATCH_HEARTBEATS, Watch
from gossiper.core.model.effects import (
    CloseWatch,
    HeartbeatReceived,
    OpenWatch,
    SendHeartbeat,
    ShutdownRequested,
    WatchEnded,
)
from gossiper.core.model.messages import EchoRequest, Heartbeat, Liveness, WatchRequest


def start_watching() -> tuple[ScriptedNode, str]:
    node = ScriptedNode()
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
    node.run(node.engine.detection.base_timeout_seconds + 2)
    assert node.get_liveness(target) is Liveness.ALIVE
    node.run(4)
    assert node.get_liveness(target) is Liveness.SUSPECT


def test_complete_stream_is_renewed_and_its_first_message_is_not_a_sample() -> None:
    node, target = start_watching()
    (silence,) = node.engine.detection.measure_silences(node.seconds).values()
    window, count = silence.detector.window, len(silence.detector.window)
    (watch,) = node.handle(WatchEnded(target))
    assert isinstance(watch, OpenWatch)
    assert watch.request == WatchRequest(node.state.sender, GENERATION, WATCH_HEARTBEATS)
    assert watch.timeout_seconds > WATCH_HEARTBEATS + 1
    node.handle(HeartbeatReceived(target, Heartbeat(build_sender(target), node.peer_heartbeat)))
    node.run(2)
    assert len(window) == count + 2
    assert window.mean_seconds == pytest.approx(1, abs=1e-3)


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
    sender = build_sender(STRANGER) if flaw == "endpoint" else replace(build_sender(target), generation=1)
    node.silent.add(target)
    for _ in range(5):
        node.handle(HeartbeatReceived(target, Heartbeat(sender, node.peer_heartbeat)))
        node.run(1)
    assert node.get_liveness(target) is Liveness.SUSPECT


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


def create_watch() -> Watch:
    """Return an unopened watch of a member whose interval is 2 s."""
    node = ScriptedNode(1)
    node.apply(STRANGER, interval_ms=2000)
    (silence,) = node.engine.detection.measure_silences(0.0).values()
    return Watch(node.get_member(STRANGER), silence.detector, 0.0)


def test_one_stream_is_open_at_a_time_and_half_an_interval_separates_two() -> None:
    watch, sender = create_watch(), build_sender(LOCAL)
    request = WatchRequest(sender, GENERATION, WATCH_HEARTBEATS)
    opening = [OpenWatch(STRANGER, request, 2 * WATCH_HEARTBEATS + watch.detector.timeout_seconds)]
    assert watch.open(sender, 10) == opening
    assert (watch.close(), watch.close()) == ([CloseWatch(STRANGER)], [])
    assert [watch.open(sender, now) for now in (10.9, 11, 20)] == [[], opening, []]


def test_renewal_lasts_from_a_complete_stream_to_the_next_heartbeat() -> None:
    watch, history = create_watch(), []
    for is_complete in (False, True, True, False):
        watch.record_end(is_complete=is_complete)
        history.append(watch.is_renewing)
    watch.record_arrival(1.0, resumed_at=-10.0)
    assert [*history, watch.is_renewing] == [False, True, True, True, False]


def test_heartbeats_that_have_queued_up_during_a_local_pause_are_not_samples() -> None:
    watch, counts = create_watch(), []
    for now in (100.0, 100.1, 100.2, 102.0, 104.0):
        watch.record_arrival(now, resumed_at=100.0)
        counts.append(len(watch.detector.window))
    assert counts[0] == counts[2] < counts[4]
