"""Tests for arrival windows, for phi (against SciPy and Cassandra), and for the estimated age of heartbeats."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, field

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from gossiper.core.failure_detector import (
    ORIGIN_WINDOW_HEARTBEATS,
    PHI_FACTOR,
    ArrivalModel,
    ArrivalWindows,
    ExponentialModel,
    NormalModel,
    PhiAccrualFailureDetector,
    correct_clock,
    estimate_heartbeat_times,
)

SLOT = np.array([0], dtype=np.intp)

# -- windows -----------------------------------------------------------------------------------------------------------


@given(
    size=st.integers(1, 40),
    steps=st.lists(
        st.tuples(st.integers(0, 3_000_000), st.sets(st.integers(0, 4), max_size=5)), min_size=1, max_size=120
    ),
)
def test_vectorized_windows_match_list_model(size: int, steps: list[tuple[int, set[int]]]) -> None:
    """The windows match a reference model that lists the last ``size`` accepted intervals of each endpoint."""
    windows = ArrivalWindows(size=size, first_interval_seconds=2.0, interval_seconds_max=2.0)
    samples: dict[int, list[float]] = {}
    last_arrivals: dict[int, float] = {}
    now = 0.0
    for step_us, reporting_slots in steps:
        now += step_us / 1_000_000
        windows.report(np.array(sorted(reporting_slots), dtype=np.intp), now)
        for slot in reporting_slots:
            interval = 2.0 if slot not in last_arrivals else now - last_arrivals[slot]
            if slot not in last_arrivals or interval <= 2.0:
                samples[slot] = [*samples.get(slot, []), interval][-size:]
            last_arrivals[slot] = now
    for slot, expected in samples.items():
        slots = np.array([slot], dtype=np.intp)
        assert windows.sample_counts(slots)[0] == len(expected)
        assert windows.mean_interval_seconds(slots)[0] == pytest.approx(statistics.mean(expected), abs=2e-6)
        assert windows.standard_deviation_seconds(slots)[0] == pytest.approx(statistics.pstdev(expected), abs=5e-6)


def test_long_intervals_do_not_overflow_sums() -> None:
    windows = ArrivalWindows(size=100_000, first_interval_seconds=1.0, interval_seconds_max=7200.0)
    intervals = np.random.default_rng(1).uniform(0.99, 1.0, 2500) * 7200.0
    for arrival in np.cumsum(intervals):
        windows.report(SLOT, arrival)
    samples = [1.0, *intervals[1:]]
    assert windows.mean_interval_seconds(SLOT)[0] == pytest.approx(np.mean(samples), rel=1e-6)
    assert windows.standard_deviation_seconds(SLOT)[0] == pytest.approx(np.std(samples), rel=1e-4)


def test_seeded_window_uses_initial_interval() -> None:
    windows = ArrivalWindows(size=4, first_interval_seconds=2.0, interval_seconds_max=10.0)
    assert np.isnan([windows.mean_interval_seconds(SLOT)[0], windows.standard_deviation_seconds(SLOT)[0]]).all()
    windows.seed(SLOT)
    assert windows.mean_interval_seconds(SLOT)[0] == pytest.approx(2.0, abs=1e-5)
    windows.report(SLOT, 7.0)
    windows.report(SLOT, 12.0)
    assert windows.mean_interval_seconds(SLOT)[0] == pytest.approx(3.0, abs=1e-5)
    windows.seed(SLOT)
    assert windows.mean_interval_seconds(SLOT)[0] == pytest.approx(2.0, abs=1e-5)


# -- phi ---------------------------------------------------------------------------------------------------------------

SLOTS = np.arange(3, dtype=np.intp)
MEANS = np.array([1.0, 1.02])
DEVIATIONS = np.array([0.2, 0.01])
parametrize_models = pytest.mark.parametrize("model", [ExponentialModel(), NormalModel()])


def make_windows() -> ArrivalWindows:
    """Return windows with intervals of 1 ± 0.2 s in slot 0 and 1.02 ± 0.01 s in slot 1. Slot 2 has no arrivals."""
    windows = ArrivalWindows(size=100, first_interval_seconds=2.0, interval_seconds_max=2.0)
    times = np.zeros(2)
    for step in range(101):
        for slot in (0, 1):
            windows.report(SLOTS[slot : slot + 1], times[slot])
        times += MEANS + DEVIATIONS * (-1) ** step
    return windows


WINDOWS = make_windows()


@pytest.mark.slow
@pytest.mark.parametrize("silence_seconds", [0.5, 1.0, 1.9, 3.7, 20.0, 300.0])
def test_models_match_scipy_distributions(silence_seconds: float) -> None:
    from scipy import stats  # The import is slow, and every worker collects this file.

    silence = np.full(2, silence_seconds)
    normal = stats.norm(MEANS + 0.7, np.maximum(DEVIATIONS, 0.05))
    for model, expected in (
        (ExponentialModel(), stats.expon(scale=MEANS)),
        (NormalModel(acceptable_pause_seconds=0.7), normal),
    ):
        phi = model.phi(silence, WINDOWS, SLOTS[:2])
        assert phi == pytest.approx(-expected.logsf(silence_seconds) * PHI_FACTOR, rel=1e-3, abs=1e-12)


@parametrize_models
@given(level=st.floats(0.01, 1000))
def test_silence_at_is_inverse_of_phi(model: ArrivalModel, level: float) -> None:
    silence = model.silence_at(level, WINDOWS, SLOTS[:2])
    phi = model.phi(silence, WINDOWS, SLOTS[:2])
    assert phi[silence > 0] == pytest.approx(level, rel=1e-3)
    assert (phi[silence == 0] >= level).all()


@parametrize_models
def test_empty_window_yields_nan(model: ArrivalModel) -> None:
    assert np.isnan(model.phi(np.full(3, 1e9), WINDOWS, SLOTS)).tolist() == [False, False, True]
    assert np.isnan(model.silence_at(8.0, WINDOWS, SLOTS)).tolist() == [False, False, True]


def make_detector(model: ArrivalModel, *arrivals: float, size: int = 1000) -> PhiAccrualFailureDetector:
    windows = ArrivalWindows(size=size, first_interval_seconds=2.0, interval_seconds_max=2.0)
    for arrival in arrivals:
        windows.report(SLOT, arrival)
    return PhiAccrualFailureDetector(threshold=8.0, model=model, windows=windows)


def test_phi_matches_cassandra_arrival_window_test() -> None:
    """Phi matches Cassandra's ArrivalWindowTest, which uses a window of 4 samples and a heartbeat every 111 ms."""
    detector = make_detector(ExponentialModel(), 0.111, 0.222, 0.333, 0.444, 0.555, size=4)
    assert detector.phi(SLOT, np.array([0.111]))[0] / PHI_FACTOR == pytest.approx(1.0, rel=1e-4)
    assert detector.phi(SLOT, np.array([2.445]))[0] / PHI_FACTOR == pytest.approx(22.03, abs=0.005)


def test_timeout_of_each_model() -> None:
    """The timeout of each model matches its expected value.

    The exponential model times out after 36.8 s if it has seen only one heartbeat. With heartbeats every second, it
    times out after 18.4 s, and the normal model after 4.3 s.
    """
    assert make_detector(ExponentialModel(), 100.0).timeout_seconds(SLOT)[0] == pytest.approx(36.84, abs=0.01)
    every_second = [float(second) for second in range(1001)]
    assert make_detector(ExponentialModel(), *every_second).timeout_seconds(SLOT)[0] == pytest.approx(18.42, abs=0.01)
    assert make_detector(NormalModel(), *every_second).timeout_seconds(SLOT)[0] == pytest.approx(4.28, abs=0.01)


# -- heartbeat age ----------------------------------------------------------------------------------------------------

START = 5_000.0
"""The local time at which the remote endpoint's heartbeat clock started."""
INTERVAL = 0.5


@dataclass
class ClockColumns:
    """The clock columns of an endpoint table with a single slot."""

    heartbeat: NDArray[np.int64] = field(default_factory=lambda: np.zeros(1, np.int64))
    interval_ms: NDArray[np.int64] = field(default_factory=lambda: np.full(1, round(INTERVAL * 1000)))
    clock_origin: NDArray[np.float64] = field(default_factory=lambda: np.full(1, np.inf))
    previous_clock_origin: NDArray[np.float64] = field(default_factory=lambda: np.full(1, np.inf))

    def receive(self, heartbeat: int, arrival: float) -> float:
        """Record the arrival of a heartbeat, and return the estimated time at which it was generated."""
        time = float(estimate_heartbeat_times(self, SLOT, np.array([heartbeat]), arrival)[0])
        self.heartbeat[:] = heartbeat
        return time


def get_generation_time(heartbeat: int) -> float:
    return START + heartbeat * INTERVAL


def test_delayed_heartbeat_keeps_its_original_time() -> None:
    clocks = ClockColumns()
    assert clocks.receive(1, get_generation_time(1) + 20) == get_generation_time(1) + 20, (
        "the first heartbeat should count as fresh"
    )
    for heartbeat in range(2, 100):
        assert clocks.receive(heartbeat, get_generation_time(heartbeat) + 0.1) == pytest.approx(
            get_generation_time(heartbeat) + 0.1
        )
    for heartbeat in range(100, 120):
        delay = 15.0 * (heartbeat - 99)
        assert clocks.receive(heartbeat, get_generation_time(heartbeat) + delay) == pytest.approx(
            get_generation_time(heartbeat) + 0.1
        )


@pytest.mark.parametrize("drift", [100e-6, -100e-6])
def test_clock_drift_does_not_age_heartbeats(drift: float) -> None:
    """Heartbeats stay fresh despite a clock drift of 100 ppm, which adds up to 18 seconds in 50 hours."""
    clocks = ClockColumns()
    for heartbeat in range(1, 360_000, 60):
        arrival = START + heartbeat * INTERVAL * (1 + drift) + 0.1
        assert clocks.receive(heartbeat, arrival) == pytest.approx(arrival, abs=0.02)


def test_paused_clock_lags_until_corrected_or_origin_expires() -> None:
    """After a VM is suspended, its heartbeats appear old until the clock origin is corrected or expires."""
    probed_clocks, unprobed_clocks = ClockColumns(), ClockColumns()
    for clocks in (probed_clocks, unprobed_clocks):
        for heartbeat in range(1, 100):
            clocks.receive(heartbeat, get_generation_time(heartbeat))
        assert clocks.receive(100, get_generation_time(100) + 30) == get_generation_time(100)
    correct_clock(probed_clocks, 0, 100, 0.2, get_generation_time(100) + 30.2)
    assert (
        get_generation_time(101) + 30 - INTERVAL
        <= probed_clocks.receive(101, get_generation_time(101) + 30)
        <= get_generation_time(101) + 30
    )
    ages = [
        get_generation_time(heartbeat) + 30 - unprobed_clocks.receive(heartbeat, get_generation_time(heartbeat) + 30)
        for heartbeat in range(101, 300)
    ]
    assert ages == sorted(ages, reverse=True)
    assert ages.count(30) < 2 * ORIGIN_WINDOW_HEARTBEATS
    assert ages[-1] == 0


def test_one_probe_reply_corrects_clock_origin() -> None:
    """One probe reply corrects the origin, because unlike a relayed heartbeat it reports the heartbeat's exact age."""
    clocks = ClockColumns()
    for heartbeat in range(1, 10):
        clocks.receive(heartbeat, get_generation_time(heartbeat) + 0.9)
    correct_clock(clocks, 0, 9, 0.4, get_generation_time(9) + 0.41)
    assert clocks.receive(10, get_generation_time(10) + 0.9) == pytest.approx(get_generation_time(10), abs=0.02)


@given(st.lists(st.tuples(st.integers(1, 40), st.floats(0, 100)), min_size=1, max_size=60))
def test_estimated_heartbeat_time_is_bounded_and_monotonic(steps: list[tuple[int, float]]) -> None:
    """The estimate lies between the time a heartbeat was generated and the time it arrived.

    The error is at most the minimum delay over the last 64 ticks.
    """
    clocks = ClockColumns()
    delays: list[tuple[int, float]] = []
    heartbeat, now, previous_time = 0, START, -math.inf
    for increment, delay in steps:
        heartbeat += increment
        now = max(now, get_generation_time(heartbeat) + delay)
        time = clocks.receive(heartbeat, now)
        delays.append((heartbeat, now - get_generation_time(heartbeat)))
        delay_min = min(lag for tick, lag in delays if tick > heartbeat - ORIGIN_WINDOW_HEARTBEATS)
        assert (
            get_generation_time(heartbeat) - 1e-6 <= time <= min(now, get_generation_time(heartbeat) + delay_min) + 1e-6
        )
        assert time >= previous_time - 1e-6
        previous_time = time
