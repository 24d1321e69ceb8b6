"""Tests for the local health score and the record of pauses."""

import math

import pytest

from gossiper.core.detection.local_health import PAUSES_MAX, LocalHealth


def test_new_node_is_healthy_and_has_never_paused() -> None:
    health = LocalHealth(1.0)
    health.start_round(0.0)
    assert (health.score, health.multiplier, health.reason, health.paused_seconds) == (0, 1, "", 0)
    assert health.raised_at == health.resumed_at == -math.inf


@pytest.mark.parametrize(("interval_seconds", "late_seconds", "pause_seconds"), [(0.1, 0.1, 0.25), (4, 1, 2)])
def test_delay_raises_the_score_once_per_round_and_a_long_one_is_a_pause(
    interval_seconds: float, late_seconds: float, pause_seconds: float
) -> None:
    health = LocalHealth(interval_seconds)
    assert (health.record_delay(0, late_seconds - 0.01), health.score) == (False, 0)
    assert (health.record_delay(0, late_seconds), health.score) == (False, 2)
    assert not health.record_delay(8, 8 + pause_seconds - 0.01)
    assert health.record_delay(16, 16 + pause_seconds)
    assert (health.resumed_at, health.paused_seconds) == (16 + pause_seconds, pause_seconds)
    health.start_round(20, late_seconds)
    assert (health.score, health.multiplier, health.raised_at) == (2, 2, late_seconds)
    assert "timer" in health.reason


@pytest.mark.parametrize(
    ("fractions", "late_seconds", "score", "word"),
    [([0.26], 0, 2, "calls"), ([0.9], 0.05, 2, "calls"), ([0.9, 0.25, 0.9], 0.049, 0, ""), ([], 0.05, 1, "timer")],
)
def test_round_raises_the_score_if_all_calls_were_slow_or_it_is_late(
    fractions: list[float], late_seconds: float, score: int, word: str
) -> None:
    health = LocalHealth(1.0)
    for fraction in fractions:
        health.record_call(fraction)
    health.start_round(7, late_seconds)
    assert (health.score, health.raised_at) == (score, 7 if score else -math.inf)
    assert word in health.reason
    health.start_round(8)
    assert health.score == max(0, score - 1)


def test_score_is_bounded_and_falls_by_one_per_healthy_round() -> None:
    health = LocalHealth(1.0)
    for now, score in enumerate([2, 4, 6, 8, 8, 7, 6, 5, 4, 3, 2, 1, 0, 0]):
        if now < 5:
            health.record_delay(now - 0.3, now)
        health.start_round(now)
        assert (health.score, health.is_overloaded) == (score, score >= 3)


def test_pauses_do_not_count_as_running_time() -> None:
    health = LocalHealth(1.0)
    health.record_delay(10, 14)
    health.record_delay(20, 25)
    assert (health.resumed_at, health.paused_seconds) == (25, 5)
    assert [health.measure_seconds(since, 30) for since in (1, 12, 16, 22, 25, 27)] == [20, 11, 9, 5, 5, 3]


def test_only_recent_pauses_are_remembered() -> None:
    health = LocalHealth(1.0)
    for start in range(PAUSES_MAX + 1):
        health.record_delay(start, start + 1)
    assert health.measure_seconds(0, PAUSES_MAX + 1) == 1
