"""Tests for the heartbeat streams."""

from __future__ import annotations

from dataclasses import replace

import pytest
from scripted_peers import GENERATION, STRANGER, ScriptedNode, build_sender

from gossiper.core.detection.watches import WATCH_HEARTBEATS
from gossiper.core.effects import HeartbeatReceived, OpenWatch, SendHeartbeat, ShutdownRequested, WatchEnded
from gossiper.core.messages import EchoRequest, Heartbeat, Liveness, WatchRequest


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
