"""Tests for arrival windows, and for phi against SciPy, Cassandra and tabulated values."""

import math
import statistics
import tracemalloc
from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper.core.detection.phi import (
    PHI_FACTOR,
    ArrivalModel,
    ArrivalWindow,
    ExponentialModel,
    NormalModel,
    PhiEstimator,
)


def build_window(*intervals: float, size: int = 1000, first: float = 1.0, maximum: float = 2.0) -> ArrivalWindow:
    """Return a window that has seen the assumed first interval, followed by ``intervals``."""
    window = ArrivalWindow(size=size, first_interval_seconds=first, interval_seconds_max=maximum)
    for now in accumulate(intervals, initial=0.0):
        window.report(now)
    return window


# -- windows -----------------------------------------------------------------------------------------------------------


@given(size=st.integers(1, 40), intervals=st.lists(st.integers(0, 3072).map(lambda units: units / 1024), max_size=120))
def test_window_holds_the_last_intervals_that_are_not_outages(size: int, intervals: list[float]) -> None:
    window = build_window(*intervals, size=size)
    samples = [1.0, *(interval for interval in intervals if interval <= 2.0)][-size:]
    assert len(window) == len(samples)
    assert window.mean_seconds == pytest.approx(statistics.mean(samples), abs=2e-6)
    assert window.deviation_seconds == pytest.approx(statistics.pstdev(samples), abs=5e-6)


@pytest.mark.parametrize(("interval", "count"), [(2.0, 3), (2.001, 2)])
def test_outage_is_not_a_sample_but_starts_the_next_interval(interval: float, count: int) -> None:
    assert len(build_window(interval, 1.0)) == count


def test_long_intervals_do_not_overflow() -> None:
    window = build_window(*[7100.0, 7200.0] * 1000, maximum=7200.0)
    assert (window.mean_seconds, window.deviation_seconds) == pytest.approx((7150.0, 50.0), rel=1e-4)


@pytest.mark.parametrize(("first", "maximum"), [(5000.0, 0.001), (0.001, 5000.0)])
def test_first_interval_is_recorded_regardless_of_the_maximum(first: float, maximum: float) -> None:
    assert build_window(first=first, maximum=maximum).mean_seconds == pytest.approx(first, abs=0.005)


def test_first_interval_far_above_the_maximum_leaves_no_trace_in_the_window() -> None:
    assert build_window(0.5, size=1, first=5000.0, maximum=1.0).mean_seconds == pytest.approx(0.5, abs=0.005)


def test_memory_grows_with_the_history_and_not_with_the_window_size() -> None:
    tracemalloc.start()
    try:
        windows = [build_window(*[1.0] * 15) for _ in range(100)]
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 1000 * len(windows)  # A full window takes 4,000 bytes.


# -- phi ---------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("mean", "deviation"), [(1.0, 0.2), (1.02, 0.01)])
@pytest.mark.parametrize("silence_seconds", [0.5, 1.0, 1.9, 3.7, 20.0, 300.0])
def test_models_match_scipy_distributions(mean: float, deviation: float, silence_seconds: float) -> None:
    from scipy import stats  # `make test` collects this file, and does not install SciPy.

    window = build_window(*[mean + deviation, mean - deviation] * 50, size=100)
    for model, distribution in (
        (ExponentialModel(), stats.expon(scale=mean)),
        (NormalModel(acceptable_pause_seconds=0.7), stats.norm(mean + 0.7, max(deviation, 0.05))),
    ):
        expected = -distribution.logsf(silence_seconds) * PHI_FACTOR
        assert model.phi(silence_seconds, window) == pytest.approx(expected, rel=1e-3, abs=1e-12)


def test_phi_matches_cassandra_arrival_window_test() -> None:
    """Cassandra's ArrivalWindowTest uses a window of 4 samples and a heartbeat every 111 ms."""
    detector = PhiEstimator(8.0, ExponentialModel(), build_window(*[0.111] * 4, size=4))
    assert detector.phi(0.111) / PHI_FACTOR == pytest.approx(1.0, rel=1e-4)
    assert detector.phi(2.445) / PHI_FACTOR == pytest.approx(22.03, abs=0.005)


@pytest.mark.parametrize(
    ("deviations", "expected", "tolerance"),
    [(0, math.log10(2), 1e-9), (37, -math.log10(5.725571222524577e-300), 1e-9), (40, 349.43700645934587, 1e-3)],
)
def test_normal_phi_matches_tabulated_tail_probabilities(deviations: float, expected: float, tolerance: float) -> None:
    model = NormalModel(acceptable_pause_seconds=2.0, deviation_seconds_min=0.5)
    assert model.phi(3.0 + 0.5 * deviations, build_window()) == pytest.approx(expected, abs=tolerance)


@pytest.mark.parametrize("model", [ExponentialModel(), NormalModel()])
@pytest.mark.parametrize("threshold", [0.01, 1.0, 8.0, 299.0, 300.0, 330.0, 5000.0])
def test_phi_reaches_the_threshold_at_the_timeout(model: ArrivalModel, threshold: float) -> None:
    detector = PhiEstimator(threshold, model, build_window(0.5))
    assert detector.phi(detector.timeout_seconds) == pytest.approx(threshold, abs=1e-9)


@pytest.mark.parametrize(
    ("model", "interval_count", "expected_seconds"),
    [(ExponentialModel(), 0, 36.84), (ExponentialModel(), 1000, 18.42), (NormalModel(), 1000, 4.28)],
)
def test_default_timeouts(model: ArrivalModel, interval_count: int, expected_seconds: float) -> None:
    detector = PhiEstimator(8.0, model, build_window(*[1.0] * interval_count, first=2.0))
    assert detector.timeout_seconds == pytest.approx(expected_seconds, abs=0.01)


def test_phi_is_finite_if_all_heartbeats_arrived_together() -> None:
    assert 8 < ExponentialModel().phi(1.0, build_window(0.0, size=1)) < math.inf


def test_timeout_for_a_tiny_threshold_is_clamped_to_zero() -> None:
    assert NormalModel(0.0, 1.0).silence_at(1e-30, build_window()) == 0.0


def test_default_window_keeps_as_many_intervals_as_cassandra() -> None:
    window = ArrivalWindow(first_interval_seconds=1.0, interval_seconds_max=2.0)
    for now in range(1100):
        window.report(now)
    assert len(window) == 1000


@pytest.mark.parametrize(("model", "slack_seconds"), [(NormalModel(0.5), 2.0), (ExponentialModel(), 0.0)])
def test_only_the_normal_model_gives_slack_for_pauses(model: ArrivalModel, slack_seconds: float) -> None:
    detector = PhiEstimator.for_interval(8.0, model, 0.25)
    regular_seconds = detector.timeout_seconds
    for seconds in 0.5, 0.5, 2.0:  # The first two are regular intervals.
        assert detector.window.recurring_pause_seconds == 0
        detector.window.report_silence(seconds, 100.0)
    assert detector.window.recurring_pause_seconds == 0
    detector.window.report_silence(2.0, 200.0)
    assert detector.slack_seconds == slack_seconds
    assert detector.timeout_seconds == pytest.approx(regular_seconds + slack_seconds)
    assert detector.phi(detector.timeout_seconds) == pytest.approx(8.0)
    detector.window.report_silence(0.25, 450.0)
    assert detector.timeout_seconds == regular_seconds
