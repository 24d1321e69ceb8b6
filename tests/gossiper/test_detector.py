"""Tests of the public failure detector, and of phi against the figures in the tests of Akka and Cassandra.

Sources of the figures:

* akka/akka at 003609c9, akka-remote/src/test/scala/akka/remote/AccrualFailureDetectorSpec.scala
* apache/cassandra at 16bb8981, test/unit/org/apache/cassandra/gms/ArrivalWindowTest.java

Akka approximates the normal distribution, which overstates phi in the tail. After one heartbeat, it also assumes a
standard deviation of a quarter of the interval, whereas this detector starts with its minimum of 50 ms.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import pytest

from gossiper import PhiAccrualFailureDetector
from gossiper.core.detection.phi import ArrivalWindow, ExponentialModel


def observe(gaps: Sequence[float], silence_seconds: float, **settings: float) -> PhiAccrualFailureDetector:
    """Return a detector that has received a heartbeat after each gap, and then none for ``silence_seconds``."""
    now = 500.0
    detector = PhiAccrualFailureDetector(1.0, clock=lambda: now, **settings)
    for gap in gaps:
        now += gap
        detector.record_heartbeat()
    now += silence_seconds
    return detector


def measure_phi(silence_seconds: float) -> float:
    """Return phi for intervals with a mean of 1 s and a standard deviation of 0.1 s."""
    return observe([0, *[0.9, 1.1] * 500], silence_seconds, acceptable_pause_seconds=0).phi


@pytest.mark.parametrize(
    ("deviations", "probability"),
    [
        (0, 0.5),
        (0.6, 0.7257),
        (2 / 3, 0.7475),
        (1.5, 0.9332),
        (2, 0.97725),
        (2.5, 0.99379),
        (3.5, 0.99977),
        (4, 0.99997),
    ],
)
def test_distribution_matches_akka(deviations: float, probability: float) -> None:
    assert 1 - 10 ** -measure_phi(1 + deviations / 10) == pytest.approx(probability, abs=0.0001)


@pytest.mark.parametrize(("seconds", "akka_phi"), [(0, 0.0), (0.5, 0.1), (1, 0.3), (1.2, 1.6)])
def test_phi_of_short_delays_is_within_the_tolerance_of_akka(seconds: float, akka_phi: float) -> None:
    assert measure_phi(seconds) == pytest.approx(akka_phi, abs=0.1)


@pytest.mark.parametrize(
    ("seconds", "akka_phi", "normal_tail"),
    [(1.4, 4.7, 3.167e-5), (1.6, 10.8, 9.866e-10), (1.7, 15.3, 1.280e-12), (2, 38.0, 7.620e-24)],
)
def test_phi_of_long_delays_is_exact_and_below_akka(seconds: float, akka_phi: float, normal_tail: float) -> None:
    assert measure_phi(seconds) == pytest.approx(-math.log10(normal_tail), abs=0.001)
    assert measure_phi(seconds) < akka_phi - 0.1


def test_model_of_gossiped_heartbeats_matches_cassandra() -> None:
    window = ArrivalWindow(size=4, first_interval_seconds=2, interval_seconds_max=2)
    for arrival in (0.111, 0.222, 0.333, 0.444, 0.555):
        window.report(arrival)
    phis = [ExponentialModel().phi(now - 0.555, window) for now in (0.666, 3.0)]
    assert phis == pytest.approx([0.4342, 9.566], abs=0.001)


def test_peer_is_available_until_phi_reaches_the_threshold() -> None:
    assert observe([1] * 5, 4.25).is_available
    assert not observe([1] * 5, 4.3).is_available
    assert not observe([1] * 5, 4.25, threshold=3).is_available


@pytest.mark.parametrize("outage_seconds", [2.1, 300])
def test_peer_returns_and_its_outage_does_not_delay_the_next_detection(outage_seconds: float) -> None:
    assert observe([1, 1, outage_seconds], 0.1).is_available
    assert not observe([1, 1, outage_seconds], 4.3).is_available


def test_peer_that_never_sends_becomes_unavailable() -> None:
    assert observe([], 1).is_available
    assert not observe([], 5).is_available


@pytest.mark.parametrize("name", ["interval_seconds", "threshold", "acceptable_pause_seconds"])
@pytest.mark.parametrize("value", [-1, math.nan, math.inf])
def test_invalid_settings_are_rejected(name: str, value: float) -> None:
    settings: dict[str, Any] = {"interval_seconds": 1, name: value}
    with pytest.raises(ValueError, match=name):
        PhiAccrualFailureDetector(**settings)


@pytest.mark.parametrize(
    ("gaps", "timeout_seconds"),
    [
        pytest.param([8], 4.28, id="one outage"),
        pytest.param([8, 8], 11.28, id="two pauses"),
        pytest.param([12, 1, 6, 1, 8], 11.28, id="the second longest counts"),
        pytest.param([2.3, 2.3], 4.28, id="within the acceptable pause"),
        pytest.param([18, 18], 21.28, id="the longest pauses"),
        pytest.param([18.1, 18.1, 8], 4.28, id="outages"),
        pytest.param([8, *[1] * 500, 8, *[1] * 491], 11.28, id="both in the window"),
        pytest.param([8, *[1] * 500, 8, *[1] * 999], 11.28, id="the latest is in the window"),
        pytest.param([8, *[1] * 500, 8, *[1] * 1000], 4.28, id="the latest has left the window"),
        pytest.param([8, *[1] * 992, 8], 4.28, id="a window apart"),
    ],
)
def test_recurring_pause_is_expected(gaps: list[float], timeout_seconds: float) -> None:
    gaps = [8, *[1] * 10, *gaps]  # The wait for the first heartbeat is not a pause.
    assert observe(gaps, timeout_seconds - 0.02).is_available
    assert not observe(gaps, timeout_seconds + 0.02).is_available
