"""Boundary tests for the arrival windows, the phi models and the estimation of heartbeat times."""

from __future__ import annotations

import math
import statistics
import tracemalloc

import numpy as np
import pytest

from gossiper.core.failure_detector import (
    ArrivalWindows,
    ExponentialModel,
    NormalModel,
    PhiAccrualFailureDetector,
    correct_clock,
    estimate_heartbeat_times,
    is_plausible_heartbeat,
)
from gossiper.core.table import EndpointTable

FIRST_SLOT = np.array([0], dtype=np.intp)
DAY = 86_400


def build_windows(*intervals: float, size: int = 100, first: float = 1.0, maximum: float = 2.0) -> ArrivalWindows:
    """Return windows in which slot 0 holds the initial interval estimate followed by `intervals`."""
    windows = ArrivalWindows(size=size, first_interval_seconds=first, interval_seconds_max=maximum)
    for now in np.cumsum([0.0, *intervals]).tolist():
        windows.report(FIRST_SLOT, now)
    return windows


def build_clocks(heartbeat: int, origin: float, previous_origin: float) -> EndpointTable:
    table = EndpointTable()
    table.interval_ms[0], table.heartbeat[0] = 500, heartbeat
    table.clock_origin[0], table.previous_clock_origin[0] = origin, previous_origin
    return table


@pytest.mark.parametrize(("interval", "count"), [(2.0, 2), (2.001, 1)])
def test_an_outage_updates_the_last_arrival_but_is_not_a_sample(interval: float, count: int) -> None:
    windows = build_windows(interval)
    assert windows.sample_counts(FIRST_SLOT).tolist() == [count]
    assert windows.last_arrivals(np.array([0, 7])).tolist() == [interval, -math.inf]


@pytest.mark.parametrize(("first", "maximum"), [(5000.0, 0.001), (0.001, 5000.0)])
def test_the_first_interval_is_recorded_regardless_of_the_maximum(first: float, maximum: float) -> None:
    windows = build_windows(first=first, maximum=maximum)
    assert windows.mean_interval_seconds(FIRST_SLOT)[0] == pytest.approx(first, abs=0.005)


@pytest.mark.parametrize("size", [1, 3, 8, 9, 20])
def test_a_window_holds_exactly_the_last_samples(size: int) -> None:
    windows, samples, now = build_windows(size=size), [1.0], 0.0
    for step in range(45):
        samples.append((step * 7 % 16 + 1) / 8)
        now += samples[-1]
        windows.report(FIRST_SLOT, now)
        assert windows.sample_counts(FIRST_SLOT)[0] == len(samples[-size:])
        assert windows.mean_interval_seconds(FIRST_SLOT)[0] == pytest.approx(
            statistics.fmean(samples[-size:]), abs=1e-9
        )
        assert windows.standard_deviation_seconds(FIRST_SLOT)[0] == pytest.approx(
            statistics.pstdev(samples[-size:]), abs=1e-7
        )


def test_a_first_interval_far_above_the_maximum_leaves_no_trace_in_the_window() -> None:
    windows = build_windows(0.5, size=1, first=5000.0, maximum=1.0)
    assert windows.mean_interval_seconds(FIRST_SLOT)[0] == pytest.approx(0.5, abs=0.005)


def test_the_longest_history_determines_when_the_buffers_grow() -> None:
    windows = build_windows(*[0.5] * 7)  # fills the initial buffer of 8 samples
    windows.report(np.array([0, 1]), 4.0)
    assert windows.mean_interval_seconds(FIRST_SLOT)[0] == pytest.approx((1 + 8 * 0.5) / 9)


def test_memory_grows_with_the_history_and_not_with_the_window_size() -> None:
    slots = np.arange(1000)
    windows = ArrivalWindows(size=1000, first_interval_seconds=1.0, interval_seconds_max=2.0)
    build_windows(1.0)  # numpy allocates its caches on first use
    tracemalloc.start()
    try:
        for now in range(15):
            windows.report(slots, now)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used_bytes < 140 * len(slots)  # 16 samples of 4 bytes and 4 columns of 8 bytes make 96


def test_seed_and_reset_affect_only_the_given_endpoints() -> None:
    windows, both = build_windows(0.5, 0.25, size=3), np.array([0, 1])
    windows.report(np.array([1]), 9.0)
    windows.seed(FIRST_SLOT)
    assert windows.last_arrivals(both).tolist() == [-math.inf, 9.0]
    for now in (20.0, 21.0, 22.0):
        assert windows.mean_interval_seconds(both).tolist() == [1.0, 1.0]
        assert windows.standard_deviation_seconds(both).tolist() == [0.0, 0.0]
        windows.report(FIRST_SLOT, now)
    windows.reset(np.array([0, 50]))
    assert windows.sample_counts(both).tolist() == [0, 1]


def test_an_empty_selection_is_valid() -> None:
    windows = ArrivalWindows(size=3, first_interval_seconds=1.0, interval_seconds_max=2.0)
    windows.seed(FIRST_SLOT[:0])
    windows.report(FIRST_SLOT[:0], 1.0)
    assert windows.mean_interval_seconds(FIRST_SLOT[:0]).tolist() == []


@pytest.mark.parametrize("model", [ExponentialModel(), NormalModel()])
def test_phi_is_nan_without_arrivals(model: ExponentialModel | NormalModel) -> None:
    detector = PhiAccrualFailureDetector(threshold=8.0, model=model, windows=build_windows())
    assert np.isnan(detector.phi(np.array([3]), np.array([5.0]))).all()
    assert np.isnan(detector.timeout_seconds(np.array([3]))).all()


def test_exponential_phi_grows_by_one_per_ln_10_mean_intervals() -> None:
    model, windows, silence_seconds = ExponentialModel(), build_windows(0.5), 8 * math.log(10) * 0.75
    assert model.phi(np.array([silence_seconds]), windows, FIRST_SLOT)[0] == pytest.approx(8.0)
    assert model.silence_at(8.0, windows, FIRST_SLOT)[0] == pytest.approx(silence_seconds)


def test_a_zero_mean_interval_gives_infinite_or_undefined_phi_without_a_warning() -> None:
    phi = ExponentialModel().phi(np.array([1.0, 0.0]), build_windows(0.0, size=1), np.array([0, 0]))
    assert phi[0] == math.inf
    assert math.isnan(phi[1])


@pytest.mark.parametrize("threshold", [0.01, 1.0, 8.0, 299.0, 300.0, 300.5, 330.0, 5000.0])
def test_phi_reaches_the_threshold_at_the_timeout(threshold: float) -> None:
    detector = PhiAccrualFailureDetector(threshold=threshold, model=NormalModel(), windows=build_windows(0.5))
    tolerance = 1e-3 if 298 < threshold <= 300 else 1e-9  # only here does the exact inverse meet the asymptotic phi
    assert detector.phi(FIRST_SLOT, detector.timeout_seconds(FIRST_SLOT))[0] == pytest.approx(threshold, abs=tolerance)


@pytest.mark.parametrize(
    ("deviations", "expected", "tolerance"),
    [(0, math.log10(2), 1e-9), (37, -math.log10(5.725571222524577e-300), 1e-9), (40, 349.43700645934587, 1e-3)],
)
def test_normal_phi_matches_tabulated_tail_probabilities(deviations: float, expected: float, tolerance: float) -> None:
    model = NormalModel(acceptable_pause_seconds=2.0, deviation_seconds_min=0.5)
    phi = model.phi(np.array([3.0 + 0.5 * deviations]), build_windows(), FIRST_SLOT)
    assert phi[0] == pytest.approx(expected, abs=tolerance)


def test_the_default_timeout_is_the_mean_plus_the_pause_plus_the_deviations() -> None:
    assert NormalModel().silence_at(8.0, build_windows(), FIRST_SLOT)[0] == pytest.approx(
        1 + 3 + 5.612 * 0.05, abs=1e-4
    )


def test_the_timeout_for_a_tiny_threshold_is_clamped_to_zero() -> None:
    assert NormalModel(0.0, 1.0).silence_at(1e-30, build_windows(), FIRST_SLOT).tolist() == [0.0]


@pytest.mark.parametrize(("interval_ms", "age"), [(1000, 100), (250, 0), (2000, -DAY)])
def test_a_heartbeat_up_to_two_days_ahead_is_accepted(interval_ms: int, age: int) -> None:
    last = (age + 2 * DAY) * 1000 // interval_ms
    heartbeats = np.array([1, last, last + 1, 2**62])
    possible = is_plausible_heartbeat(np.full(4, 10**9 - age), np.full(4, interval_ms), heartbeats, wall=1e9)
    assert possible.tolist() == [True, True, False, False]


@pytest.mark.parametrize(
    ("known", "heartbeat", "estimate", "origins"),
    [
        (0, 63, 30.0, (20.0, 10.0)),
        (0, 63, 5.0, (5.0, 10.0)),
        (0, 64, 30.0, (30.0, 20.0)),
        (63, 64, 30.0, (30.0, 20.0)),
        (64, 127, 30.0, (20.0, 10.0)),
        (127, 128, 5.0, (5.0, 20.0)),
    ],
)
def test_a_heartbeat_time_is_estimated_from_the_fastest_message_of_two_windows(
    known: int, heartbeat: int, estimate: float, origins: tuple[float, float]
) -> None:
    clocks = build_clocks(known, origin=20.0, previous_origin=10.0)
    generated_at = estimate_heartbeat_times(clocks, FIRST_SLOT, np.array([heartbeat]), estimate + heartbeat / 2)
    assert generated_at.tolist() == [min(origins) + heartbeat / 2]
    assert (clocks.clock_origin[0], clocks.previous_clock_origin[0]) == origins


@pytest.mark.parametrize(
    ("origin", "age", "expected"),
    [(0.0, 0.125, 94.5), (94.75, 0.125, 94.75), (99.0, 0.125, 94.875), (0.0, 2.0, 93.0), (99.0, 2.0, 93.0)],
)
def test_a_direct_reply_clamps_the_clock_origin(origin: float, age: float, expected: float) -> None:
    clocks = build_clocks(0, origin, origin)
    correct_clock(clocks, 0, heartbeat=10, age_seconds=age, arrival=100.0)
    assert (clocks.clock_origin[0], clocks.previous_clock_origin[0]) == (expected, expected)
