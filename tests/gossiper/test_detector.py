"""Tests of the public failure detector, and of phi against the figures in the tests of Akka and Cassandra.

Sources of the figures:

* akka/akka at 003609c9, akka-remote/src/test/scala/akka/remote/AccrualFailureDetectorSpec.scala
* apache/cassandra at 16bb8981, test/unit/org/apache/cassandra/gms/ArrivalWindowTest.java

Akka approximates the normal distribution, which overstates phi in the tail. After one heartbeat, it also assumes a
standard deviation of a quarter of the interval, whereas this detector starts with its minimum of 50 ms.
"""

import math
import statistics
from collections.abc import Sequence
from typing import Any

import pytest

from gossiper import PhiAccrualFailureDetector
from gossiper.core.detection.phi import ArrivalWindow, ExponentialModel


def observe(gaps: Sequence[float], silence_seconds: float, **settings: Any) -> PhiAccrualFailureDetector:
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


@pytest.mark.parametrize(
    "name", ["interval_seconds", "threshold", "acceptable_pause_seconds", "deviation_seconds_min", "model"]
)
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


@pytest.mark.parametrize(
    "settings",
    [
        {"deviation_seconds_min": 0},
        {"model": "Exponential"},
        {"model": "exponential", "deviation_seconds_min": 0.05},
        {"model": "exponential", "acceptable_pause_seconds": 3},
        {"model": "exponential", "acceptable_pause_seconds": 0},
    ],
)
def test_unusable_or_ignored_setting_is_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=list(settings)[-1]):
        PhiAccrualFailureDetector(1, **settings)


def compute_akka_phi(gaps: Sequence[float], silence_seconds: float, deviation_seconds_min: float) -> float:
    """Return Akka's phi with its default pause of 3 s. It starts with two gaps that are a quarter off the estimate."""
    history = [0.75, 1.25, *gaps][-1000:]
    y = (silence_seconds - statistics.fmean(history) - 3) / max(statistics.pstdev(history), deviation_seconds_min)
    return math.log10(1 + math.exp(y * (1.5976 + 0.070566 * y**2)))


def compute_cassandra_phi(gaps: Sequence[float], silence_seconds: float) -> float:
    """Return Cassandra's phi. It starts with one gap of 2 s, and ignores longer ones."""
    history = [2, *(gap for gap in gaps if gap <= 2)][-1000:]
    return silence_seconds / statistics.fmean(history) / math.log(10)


@pytest.mark.parametrize(
    ("gaps", "minimum", "deviation"),
    [([], 0.25, 0.25), ([1] * 60, 0.1, 0.1), ([1] * 60, 1, 1), ([0.7, 1.3] * 500, 0.1, 0.3)],
)
def test_minimum_deviation_matches_akka(gaps: list[float], minimum: float, deviation: float) -> None:
    for deviations in -2, 0, 1, 2, 3:
        seconds = 4 + deviations * deviation
        phi = observe([0, *gaps], seconds, deviation_seconds_min=minimum).phi
        assert phi == pytest.approx(compute_akka_phi(gaps, seconds, minimum), abs=0.04)
    # Akka's approximation reaches phi 8 after 5.23 deviations, and the normal distribution after 5.61.
    timeout_seconds = observe([0, *gaps], 0, deviation_seconds_min=minimum).timeout_seconds
    assert compute_akka_phi(gaps, timeout_seconds - 0.386 * deviation, minimum) == pytest.approx(8, abs=0.01)


def test_tiny_minimum_deviation_does_not_overflow() -> None:
    assert not observe([], 5, deviation_seconds_min=1e-200).is_available


@pytest.mark.parametrize(
    "gaps",
    [
        pytest.param([], id="one heartbeat"),
        pytest.param([1] * 10, id="punctual"),
        pytest.param([0.25, 2, 0.5] * 400, id="a full window"),
        pytest.param([1, 8, 1, 8, 2.25, 1], id="pauses"),
        pytest.param([*[1] * 60, 60, *[0] * 59], id="a backlog"),
    ],
)
@pytest.mark.parametrize("threshold", [5, 8])
def test_exponential_model_matches_cassandra(gaps: list[float], threshold: float) -> None:
    for seconds in 0, 1, 10, 20, 40:
        detector = observe([0, *gaps], seconds, model="exponential", threshold=threshold)
        phi = compute_cassandra_phi(gaps, seconds)
        assert detector.phi == pytest.approx(phi)
        assert detector.is_available == (phi < threshold)
        assert compute_cassandra_phi(gaps, detector.timeout_seconds) == pytest.approx(threshold)


@pytest.mark.parametrize("settings", [{}, {"deviation_seconds_min": 1, "threshold": 3}, {"model": "exponential"}])
def test_peer_becomes_unavailable_at_the_timeout(settings: dict[str, Any]) -> None:
    gaps = [0, 0.5, 8, 1.5, 8, 1]
    timeout_seconds = observe(gaps, 2, **settings).timeout_seconds
    assert observe(gaps, timeout_seconds - 0.001, **settings).is_available
    assert not observe(gaps, timeout_seconds + 0.001, **settings).is_available


@pytest.mark.parametrize("settings", [{}, {"deviation_seconds_min": 1, "threshold": 3}, {"model": "exponential"}])
def test_reset_detector_behaves_like_a_new_one(settings: dict[str, Any]) -> None:
    now = 0.0
    detector = PhiAccrualFailureDetector(1, clock=lambda: now, **settings)
    for gap in 0, 0.5, 8, 8:
        now += gap
        detector.record_heartbeat()
    now += 100
    detector.reset()
    assert detector.is_available
    new_detector = PhiAccrualFailureDetector(1, clock=lambda: now, **settings)
    for gap in 8, 8, 1:
        now += gap
        assert (detector.phi, detector.timeout_seconds) == (new_detector.phi, new_detector.timeout_seconds)
        detector.record_heartbeat()
        new_detector.record_heartbeat()
