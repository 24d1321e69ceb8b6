"""Windows against plain lists, phi against scipy's distributions and Cassandra's values, the age of heartbeats."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, field

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy import stats

from gossiper.core.failure_detector import (
    ORIGIN_HEARTBEATS,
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
def test_columns_equal_one_window_at_a_time(size: int, steps: list[tuple[int, set[int]]]) -> None:
    """Model: for each endpoint a plain list of its last ``size`` accepted intervals."""
    windows = ArrivalWindows(size=size, first_interval_seconds=2.0, interval_seconds_max=2.0)
    samples: dict[int, list[float]] = {}
    last: dict[int, float] = {}
    now = 0.0
    for step_us, reporting in steps:
        now += step_us / 1_000_000
        windows.report(np.array(sorted(reporting), dtype=np.intp), now)
        for slot in reporting:
            interval = 2.0 if slot not in last else now - last[slot]
            if slot not in last or interval <= 2.0:
                samples[slot] = [*samples.get(slot, []), interval][-size:]
            last[slot] = now
    for slot, expected in samples.items():
        at = np.array([slot], dtype=np.intp)
        assert windows.sample_counts(at)[0] == len(expected)
        assert windows.means_seconds(at)[0] == pytest.approx(statistics.mean(expected), abs=2e-6)
        assert windows.deviations_seconds(at)[0] == pytest.approx(statistics.pstdev(expected), abs=5e-6)


def test_intervals_of_an_hour_fit_into_the_sums() -> None:
    windows = ArrivalWindows(size=100_000, first_interval_seconds=1.0, interval_seconds_max=7200.0)
    intervals = np.random.default_rng(1).uniform(0.99, 1.0, 2500) * 7200.0
    for at in np.cumsum(intervals):
        windows.report(SLOT, at)
    held = [1.0, *intervals[1:]]
    assert windows.means_seconds(SLOT)[0] == pytest.approx(np.mean(held), rel=1e-6)
    assert windows.deviations_seconds(SLOT)[0] == pytest.approx(np.std(held), rel=1e-4)


def test_an_assumed_rhythm_holds_until_something_arrives() -> None:
    windows = ArrivalWindows(size=4, first_interval_seconds=2.0, interval_seconds_max=10.0)
    assert np.isnan([windows.means_seconds(SLOT)[0], windows.deviations_seconds(SLOT)[0]]).all()
    windows.seed(SLOT)
    assert windows.means_seconds(SLOT)[0] == pytest.approx(2.0, abs=1e-5)
    windows.report(SLOT, 7.0)
    windows.report(SLOT, 12.0)
    assert windows.means_seconds(SLOT)[0] == pytest.approx(3.0, abs=1e-5)
    windows.seed(SLOT)
    assert windows.means_seconds(SLOT)[0] == pytest.approx(2.0, abs=1e-5)


# -- phi ---------------------------------------------------------------------------------------------------------------

SLOTS = np.arange(3, dtype=np.intp)
MEANS = np.array([1.0, 1.02])
DEVIATIONS = np.array([0.2, 0.01])
every_model = pytest.mark.parametrize("model", [ExponentialModel(), NormalModel()])


def two_rhythms() -> ArrivalWindows:
    """Row 0: 1 s with a standard deviation of 0.2 s; row 1: 1.02 s with 0.01 s; row 2: nothing arrived."""
    made = ArrivalWindows(size=100, first_interval_seconds=2.0, interval_seconds_max=2.0)
    times = np.zeros(2)
    for step in range(101):
        for slot in (0, 1):
            made.report(SLOTS[slot : slot + 1], times[slot])
        times += MEANS + DEVIATIONS * (-1) ** step
    return made


WINDOWS = two_rhythms()


@pytest.mark.parametrize("silence_seconds", [0.5, 1.0, 1.9, 3.7, 20.0, 300.0])
def test_models_are_scipys_distributions(silence_seconds: float) -> None:
    silence = np.full(2, silence_seconds)
    normal = stats.norm(MEANS + 0.7, np.maximum(DEVIATIONS, 0.05))
    for model, expected in (
        (ExponentialModel(), stats.expon(scale=MEANS)),
        (NormalModel(acceptable_pause_seconds=0.7), normal),
    ):
        phi = model.phi(silence, WINDOWS, SLOTS[:2])
        assert phi == pytest.approx(-expected.logsf(silence_seconds) * PHI_FACTOR, rel=1e-3, abs=1e-12)


@every_model
@given(level=st.floats(0.01, 1000))
def test_silence_is_the_inverse_of_phi(model: ArrivalModel, level: float) -> None:
    silence = model.silence_at(level, WINDOWS, SLOTS[:2])
    reached = model.phi(silence, WINDOWS, SLOTS[:2])
    assert reached[silence > 0] == pytest.approx(level, rel=1e-3)
    assert (reached[silence == 0] >= level).all()


@every_model
def test_nothing_arrived_is_no_number(model: ArrivalModel) -> None:
    assert np.isnan(model.phi(np.full(3, 1e9), WINDOWS, SLOTS)).tolist() == [False, False, True]
    assert np.isnan(model.silence_at(8.0, WINDOWS, SLOTS)).tolist() == [False, False, True]


def detector(model: ArrivalModel, *arrivals: float, size: int = 1000) -> PhiAccrualFailureDetector:
    windows = ArrivalWindows(size=size, first_interval_seconds=2.0, interval_seconds_max=2.0)
    for at in arrivals:
        windows.report(SLOT, at)
    return PhiAccrualFailureDetector(threshold=8.0, model=model, windows=windows)


def test_cassandras_anchor() -> None:
    """ArrivalWindowTest of Cassandra: a window of 4, a heartbeat each 111 ms."""
    fd = detector(ExponentialModel(), 0.111, 0.222, 0.333, 0.444, 0.555, size=4)
    assert fd.phi(SLOT, np.array([0.111]))[0] / PHI_FACTOR == pytest.approx(1.0, rel=1e-4)
    assert fd.phi(SLOT, np.array([2.445]))[0] / PHI_FACTOR == pytest.approx(22.03, abs=0.005)


def test_how_long_each_model_waits() -> None:
    """After one heartbeat Cassandra waits for 36.8 s; with a history of 1 s for 18.4 s. The normal model: 4.3 s."""
    assert detector(ExponentialModel(), 100.0).timeout_seconds(SLOT)[0] == pytest.approx(36.84, abs=0.01)
    every_second = [float(second) for second in range(1001)]
    assert detector(ExponentialModel(), *every_second).timeout_seconds(SLOT)[0] == pytest.approx(18.42, abs=0.01)
    assert detector(NormalModel(), *every_second).timeout_seconds(SLOT)[0] == pytest.approx(4.28, abs=0.01)


# -- the age of heartbeats ---------------------------------------------------------------------------------------------

START = 5_000.0
"""When the owner's clock began, by the local one."""
INTERVAL = 0.5


@dataclass
class Clocks:
    """One endpoint, as in the table."""

    heartbeat: NDArray[np.int64] = field(default_factory=lambda: np.zeros(1, np.int64))
    interval_ms: NDArray[np.int64] = field(default_factory=lambda: np.full(1, round(INTERVAL * 1000)))
    clock_origin: NDArray[np.float64] = field(default_factory=lambda: np.full(1, np.inf))
    previous_clock_origin: NDArray[np.float64] = field(default_factory=lambda: np.full(1, np.inf))

    def hear(self, heartbeat: int, arrival: float) -> float:
        """When it was made, as far as can be known."""
        time = float(estimate_heartbeat_times(self, SLOT, np.array([heartbeat]), arrival)[0])
        self.heartbeat[:] = heartbeat
        return time


def made(heartbeat: int) -> float:
    return START + heartbeat * INTERVAL


def test_a_message_that_was_held_up_is_as_old_as_it_is() -> None:
    clocks = Clocks()
    assert clocks.hear(1, made(1) + 20) == made(1) + 20, "the first one is news"
    for heartbeat in range(2, 100):
        assert clocks.hear(heartbeat, made(heartbeat) + 0.1) == pytest.approx(made(heartbeat) + 0.1)
    for heartbeat in range(100, 120):
        held_up = 15.0 * (heartbeat - 99)
        assert clocks.hear(heartbeat, made(heartbeat) + held_up) == pytest.approx(made(heartbeat) + 0.1)


@pytest.mark.parametrize("drift", [100e-6, -100e-6])
def test_clocks_that_drift_apart_make_nothing_old(drift: float) -> None:
    """Fifty hours at 100 ppm are 18 seconds."""
    clocks = Clocks()
    for heartbeat in range(1, 360_000, 60):
        arrival = START + heartbeat * INTERVAL * (1 + drift) + 0.1
        assert clocks.hear(heartbeat, arrival) == pytest.approx(arrival, abs=0.02)


def test_a_clock_that_stood_still_is_late_until_it_is_asked_or_forgotten() -> None:
    """A suspended virtual machine goes on where it was."""
    asked, forgotten = Clocks(), Clocks()
    for clocks in (asked, forgotten):
        for heartbeat in range(1, 100):
            clocks.hear(heartbeat, made(heartbeat))
        assert clocks.hear(100, made(100) + 30) == made(100)
    correct_clock(asked, 0, 100, 0.2, made(100) + 30.2)
    assert made(101) + 30 - INTERVAL <= asked.hear(101, made(101) + 30) <= made(101) + 30
    ages = [made(heartbeat) + 30 - forgotten.hear(heartbeat, made(heartbeat) + 30) for heartbeat in range(101, 300)]
    assert ages == sorted(ages, reverse=True)
    assert ages.count(30) < 2 * ORIGIN_HEARTBEATS
    assert ages[-1] == 0


def test_one_answer_tells_the_phase_of_a_clock() -> None:
    """News through others is always late; the owner says how old its heartbeat is."""
    clocks = Clocks()
    for heartbeat in range(1, 10):
        clocks.hear(heartbeat, made(heartbeat) + 0.9)
    correct_clock(clocks, 0, 9, 0.4, made(9) + 0.41)
    assert clocks.hear(10, made(10) + 0.9) == pytest.approx(made(10), abs=0.02)


@given(st.lists(st.tuples(st.integers(1, 40), st.floats(0, 100)), min_size=1, max_size=60))
def test_the_time_of_a_heartbeat_is_bounded_and_never_goes_back(steps: list[tuple[int, float]]) -> None:
    """Not before it was made nor after it came, and off by what the quickest of the last 64 took."""
    clocks = Clocks()
    heard: list[tuple[int, float]] = []
    heartbeat, now, last = 0, START, -math.inf
    for more, delay in steps:
        heartbeat += more
        now = max(now, made(heartbeat) + delay)
        time = clocks.hear(heartbeat, now)
        heard.append((heartbeat, now - made(heartbeat)))
        least = min(late for told, late in heard if told > heartbeat - ORIGIN_HEARTBEATS)
        assert made(heartbeat) - 1e-6 <= time <= min(now, made(heartbeat) + least) + 1e-6
        assert time >= last - 1e-6
        last = time
