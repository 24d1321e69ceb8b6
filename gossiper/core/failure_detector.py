"""The phi accrual failure detector, which rates an endpoint's silence against its past arrival intervals.

Phi is -log10 of the probability that the next heartbeat arrives later than now. If the model is accurate, a healthy
endpoint reaches phi 8 once in 10^8 intervals. There are two models:

* ``ExponentialModel`` uses only the mean interval. It is Cassandra's model, and suits heartbeats that peers relay at
  random times.
* ``NormalModel`` also uses the variance of the intervals. It suits pushed heartbeats, which are due once per interval.

This module only measures. ``liveness.monitors`` and ``ClusterState.convict_silent`` decide which endpoints are down.

Silence is measured from when a heartbeat was generated, not from when it was relayed. ``estimate_heartbeat_times``
works out how old a heartbeat is on arrival.

The functions are vectorized over many endpoints. ``slots`` are slot numbers in the endpoint table.

Sources: Hayashibara et al., "The phi accrual failure detector" (2004), Cassandra's ``FailureDetector``
(CASSANDRA-2597), and Akka's ``PhiAccrualFailureDetector`` for the acceptable pause.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, Final, Protocol, overload

import numpy as np
from numpy.typing import NDArray

from gossiper.core.messages import Int64Column, Mask, Slots
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX

Seconds = NDArray[np.float64]

_LN_10: Final = math.log(10.0)
#: The factor 1 / ln(10), about 0.434, which converts a natural logarithm to base 10.
PHI_FACTOR: Final = 1.0 / _LN_10
#: The phi above which 10**-phi is too close to floating-point underflow to compute directly.
_PHI_EXACT_MAX: Final = 300.0
#: The number of standard deviations above which the complementary error function underflows.
_DEVIATIONS_EXACT_MAX: Final = 37.0
#: The number of heartbeats after which an owner's clock origin is estimated again. It must be a power of two.
ORIGIN_WINDOW_HEARTBEATS: Final = 64
#: The largest sample, in sample units. It is chosen so that the sum of 100,000 squared samples fits in 64 bits.
_SAMPLE_MAX: Final = 1 << 20


class ArrivalWindows:
    """A sliding window of the last ``size`` inter-arrival intervals for each endpoint.

    Each window starts with an assumed first interval. Intervals above the maximum are outages and are not recorded.
    """

    def __init__(self, *, size: int, first_interval_seconds: float, interval_seconds_max: float) -> None:
        self._size = size
        self._first_interval_seconds = first_interval_seconds
        self._interval_seconds_max = interval_seconds_max
        self._unit_seconds = max(first_interval_seconds, interval_seconds_max) / _SAMPLE_MAX
        """The unit of a sample. Samples are integer multiples of it, so that the running sums are exact."""
        self._samples = np.zeros((0, min(8, size)), dtype=np.int32)
        """One ring buffer per slot. The buffers grow on demand up to ``size``, so short histories use little memory."""
        self._total_counts = np.zeros(0, dtype=np.int64)
        self._sum = np.zeros(0, dtype=np.int64)
        self._sum_of_squares = np.zeros(0, dtype=np.int64)
        self._last_arrivals = np.zeros(0, dtype=np.float64)

    def report(self, slots: Slots, now: float) -> None:
        """Record an arrival at time ``now`` for each of ``slots``, which must be unique."""
        if not len(slots):
            return
        self._reserve(slots)
        interval_seconds = now - self._last_arrivals[slots]
        is_first = interval_seconds == np.inf
        interval_seconds[is_first] = self._first_interval_seconds
        self._last_arrivals[slots] = now
        is_usable = is_first | (interval_seconds <= self._interval_seconds_max)
        self._record(slots[is_usable], interval_seconds[is_usable])

    def report_one(self, slot: int, now: float) -> None:
        """Record an arrival for one slot. This equals :meth:`report`, which takes five times as long for one slot."""
        if slot >= len(self._total_counts) or (total_count := self._total_counts.item(slot)) == self._samples.shape[1]:
            self.report(np.array([slot], dtype=np.intp), now)  # The buffers may have to grow.
            return
        interval_seconds = now - self._last_arrivals.item(slot)
        self._last_arrivals[slot] = now
        if interval_seconds == math.inf:
            interval_seconds = self._first_interval_seconds
        elif interval_seconds > self._interval_seconds_max:
            return
        sample, position = round(interval_seconds / self._unit_seconds), total_count % self._samples.shape[1]
        oldest_sample = self._samples.item(slot, position)
        self._samples[slot, position] = sample
        self._sum[slot] += sample - oldest_sample
        self._sum_of_squares[slot] += sample * sample - oldest_sample * oldest_sample
        self._total_counts[slot] = total_count + 1

    def seed(self, slots: Slots) -> None:
        """Reset ``slots`` and record the assumed first interval, so that phi is defined before the first arrival."""
        self.reset(slots)
        self._record(slots, np.full(len(slots), self._first_interval_seconds))

    def reset(self, slots: Slots) -> None:
        """Clear the history of ``slots``."""
        self._reserve(slots)
        self._total_counts[slots] = self._sum[slots] = self._sum_of_squares[slots] = 0
        self._samples[slots] = 0
        self._last_arrivals[slots] = -np.inf

    def sample_counts(self, slots: Slots) -> Int64Column:
        """Return the number of intervals stored for each slot."""
        self._reserve(slots)
        counts: Int64Column = np.minimum(self._total_counts[slots], self._size)
        return counts

    def mean_interval_seconds(self, slots: Slots) -> Seconds:
        """Return the mean interval of each slot, or NaN for slots without samples."""
        counts = self.sample_counts(slots)
        with np.errstate(invalid="ignore"):
            means: Seconds = self._sum[slots] / counts * self._unit_seconds
        return means

    def standard_deviation_seconds(self, slots: Slots) -> Seconds:
        """Return the standard deviation of each slot's intervals, or NaN for slots without samples."""
        counts = self.sample_counts(slots)
        with np.errstate(invalid="ignore"):
            means = self._sum[slots] / counts
            # Rounding can make the variance slightly negative when all intervals are equal.
            variances = np.maximum(self._sum_of_squares[slots] / counts - means * means, 0.0)
        deviations: Seconds = np.sqrt(variances) * self._unit_seconds
        return deviations

    def last_arrivals(self, slots: Slots) -> Seconds:
        """Return the time of the last arrival for each slot, or negative infinity if there was none."""
        self._reserve(slots)
        arrivals: Seconds = self._last_arrivals[slots]
        return arrivals

    def _record(self, slots: Slots, interval_seconds: Seconds) -> None:
        if not len(slots):
            return
        sample = np.rint(interval_seconds / self._unit_seconds).astype(np.int64)
        total_counts = self._total_counts[slots]
        width = self._samples.shape[1]
        if width < self._size and int(total_counts.max()) >= width:
            self._samples = np.pad(self._samples, ((0, 0), (0, min(width, self._size - width))))
            width = self._samples.shape[1]
        position = total_counts % width
        # Positions that were never written hold 0, so they do not affect the sums.
        oldest_sample = self._samples[slots, position].astype(np.int64)
        self._samples[slots, position] = sample
        self._sum[slots] += sample - oldest_sample
        self._sum_of_squares[slots] += sample * sample - oldest_sample * oldest_sample
        self._total_counts[slots] = total_counts + 1

    def _reserve(self, slots: Slots) -> None:
        missing_slot_count = int(slots.max(initial=-1)) + 1 - len(self._total_counts)
        if missing_slot_count <= 0:
            return
        extra_slot_count = max(missing_slot_count, len(self._total_counts))
        self._samples = np.pad(self._samples, ((0, extra_slot_count), (0, 0)))
        self._total_counts = np.pad(self._total_counts, (0, extra_slot_count))
        self._sum = np.pad(self._sum, (0, extra_slot_count))
        self._sum_of_squares = np.pad(self._sum_of_squares, (0, extra_slot_count))
        self._last_arrivals = np.pad(self._last_arrivals, (0, extra_slot_count), constant_values=-np.inf)


class ArrivalModel(Protocol):
    """A probability model that converts between silence and phi. Slots without samples yield NaN."""

    def phi(self, silence_seconds: Seconds, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the phi of each slot after ``silence_seconds`` of silence."""

    def silence_at(self, phi: float, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the seconds of silence after which each slot reaches ``phi``."""


@dataclass(frozen=True, slots=True)
class ExponentialModel:
    """A model of exponentially distributed intervals, in which phi 8 is reached after 18.4 mean intervals."""

    def phi(self, silence_seconds: Seconds, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the phi of each slot, using P(later than t) = exp(-t / mean)."""
        with np.errstate(divide="ignore", invalid="ignore"):
            phi: Seconds = silence_seconds / windows.mean_interval_seconds(slots) * PHI_FACTOR
        return phi

    def silence_at(self, phi: float, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the seconds of silence after which each slot reaches ``phi``."""
        return windows.mean_interval_seconds(slots) * (phi * _LN_10)


@dataclass(frozen=True, slots=True)
class NormalModel:
    """A model of normally distributed intervals.

    Phi reaches 8 when the silence exceeds the mean interval plus the acceptable pause by 5.6 standard deviations.
    """

    acceptable_pause_seconds: float = 3.0
    """The time for which a process may pause, for example for garbage collection, without being suspected."""
    deviation_seconds_min: float = 0.05
    """The minimum standard deviation, so that very regular arrivals do not make a tiny delay suspicious."""

    def phi(self, silence_seconds: Seconds, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the phi of each slot after ``silence_seconds`` of silence."""
        expected_seconds = windows.mean_interval_seconds(slots) + self.acceptable_pause_seconds
        deviations = (silence_seconds - expected_seconds) / self._clamped_deviations(windows, slots)
        return np.array([_deviations_to_phi(z) for z in deviations.tolist()], dtype=np.float64)

    def silence_at(self, phi: float, windows: ArrivalWindows, slots: Slots) -> Seconds:
        """Return the seconds of silence after which each slot reaches ``phi``."""
        expected_seconds = windows.mean_interval_seconds(slots) + self.acceptable_pause_seconds
        return np.maximum(0.0, expected_seconds + _phi_to_deviations(phi) * self._clamped_deviations(windows, slots))

    def _clamped_deviations(self, windows: ArrivalWindows, slots: Slots) -> Seconds:
        return np.maximum(windows.standard_deviation_seconds(slots), self.deviation_seconds_min)


def _deviations_to_phi(deviations: float) -> float:
    """Return -log10 of the probability that a standard normal variable exceeds ``deviations``."""
    if deviations <= _DEVIATIONS_EXACT_MAX or math.isnan(deviations):
        return 0.0 - math.log10(math.erfc(deviations / math.sqrt(2.0)) / 2.0)  # Subtracting from 0.0 avoids -0.0.
    return (deviations**2 / 2.0 + math.log(deviations * math.sqrt(2.0 * math.pi))) * PHI_FACTOR


def _phi_to_deviations(phi: float) -> float:
    """Return the number of standard deviations for a positive ``phi``. This inverts :func:`_deviations_to_phi`."""
    if phi <= _PHI_EXACT_MAX:
        return -NormalDist().inv_cdf(min(10.0**-phi, 1.0 - 1e-16))
    squared_deviations = 2.0 * phi * _LN_10
    for _ in range(5):
        squared_deviations = 2.0 * phi * _LN_10 - math.log(2.0 * math.pi * squared_deviations)
    return math.sqrt(squared_deviations)


class PhiAccrualFailureDetector:
    """A failure detector that combines a phi threshold, an arrival model and the arrival history."""

    def __init__(self, *, threshold: float, model: ArrivalModel, windows: ArrivalWindows) -> None:
        self.threshold = threshold
        self.model = model
        self.windows = windows

    def phi(self, slots: Slots, silence_seconds: Seconds) -> Seconds:
        """Return the phi of each slot after ``silence_seconds`` of silence, or NaN for slots without samples."""
        return self.model.phi(silence_seconds, self.windows, slots)

    def timeout_seconds(self, slots: Slots) -> Seconds:
        """Return the seconds of silence at which each slot reaches the threshold, or NaN for slots without samples."""
        return self.model.silence_at(self.threshold, self.windows, slots)


class OwnerClocks(Protocol):
    """The endpoint table columns that are needed to estimate the age of heartbeats."""

    heartbeat: Int64Column
    clock_origin: Seconds
    """The estimated local time at which the owner's clock started, taken as the minimum over the current window."""
    previous_clock_origin: Seconds
    """The minimum estimate over the preceding window of heartbeats."""

    @property
    def interval_ms(self) -> Int64Column:
        """The time between two heartbeats of each endpoint, in milliseconds."""


@overload
def is_plausible_heartbeat(generation: int, interval_ms: int, heartbeat: int, *, wall: float) -> bool: ...
@overload
def is_plausible_heartbeat(
    generation: Int64Column, interval_ms: Int64Column, heartbeat: Int64Column, *, wall: float
) -> Mask: ...
def is_plausible_heartbeat(generation: Any, interval_ms: Any, heartbeat: Any, *, wall: float) -> Any:
    """Return which heartbeats can have been reached by Unix time ``wall``, allowing a day of clock skew.

    A generation may itself be a day ahead and must still be able to send heartbeats, so the total margin is two days.
    """
    # Use floating point, because a peer may send numbers whose product overflows 64 bits.
    return 1.0 * heartbeat * interval_ms <= (wall + 2 * GENERATION_AHEAD_SECONDS_MAX - generation) * 1000


def estimate_heartbeat_times(clocks: OwnerClocks, slots: Slots, heartbeats: Int64Column, arrival: float) -> Seconds:
    """Return the estimated local time at which each of ``heartbeats`` was generated, given their ``arrival`` time.

    A heartbeat counts the intervals since its generation started. Therefore ``arrival - heartbeat * interval`` is the
    origin of the owner's clock plus the transit time of the message. The minimum over the last 64 to 128 heartbeats
    comes from the fastest message, and shows how delayed the others are. The clocks of two machines are never compared,
    and the effect of drift or of a suspended machine ages out with the old heartbeats.

    Without this correction, a series of increasingly delayed messages keeps a dead node alive (scylladb #8488).
    """
    uptime_seconds = heartbeats * (clocks.interval_ms[slots] / 1000)
    estimate = arrival - uptime_seconds
    # A new window starts if a multiple of ORIGIN_WINDOW_HEARTBEATS lies between the old and the new heartbeat.
    is_new_window = (heartbeats ^ clocks.heartbeat[slots]) >= ORIGIN_WINDOW_HEARTBEATS
    previous_origin = np.where(is_new_window, clocks.clock_origin[slots], clocks.previous_clock_origin[slots])
    origin = np.where(is_new_window, estimate, np.minimum(clocks.clock_origin[slots], estimate))
    clocks.previous_clock_origin[slots] = previous_origin
    clocks.clock_origin[slots] = origin
    generated_at: Seconds = np.minimum(origin, previous_origin) + uptime_seconds
    return generated_at


def estimate_heartbeat_time(clocks: OwnerClocks, slot: int, heartbeat: int, arrival: float) -> float:
    """Return what :func:`estimate_heartbeat_times` returns for one slot, in a fifth of the time."""
    uptime_seconds = heartbeat * (clocks.interval_ms.item(slot) / 1000)
    origin: float = arrival - uptime_seconds
    if heartbeat ^ clocks.heartbeat.item(slot) >= ORIGIN_WINDOW_HEARTBEATS:
        clocks.previous_clock_origin[slot] = clocks.clock_origin.item(slot)
    else:
        origin = min(clocks.clock_origin.item(slot), origin)
    clocks.clock_origin[slot] = origin
    generated_at: float = min(origin, clocks.previous_clock_origin.item(slot)) + uptime_seconds
    return generated_at


def correct_clock(clocks: OwnerClocks, slot: int, heartbeat: int, age_seconds: float, arrival: float) -> None:
    """Correct the clock origin of ``slot`` using a probe reply that was received at monotonic time ``arrival``.

    ``age_seconds`` is the age of ``heartbeat`` when the reply was sent. A direct reply determines the origin of the
    owner's clock to within the transit time of the reply.
    """
    interval_seconds = int(clocks.interval_ms[slot]) / 1000
    latest_origin = arrival - age_seconds - heartbeat * interval_seconds
    earliest_origin = min(latest_origin, arrival - (heartbeat + 1) * interval_seconds)
    clocks.clock_origin[slot] = min(latest_origin, max(earliest_origin, float(clocks.clock_origin[slot])))
    clocks.previous_clock_origin[slot] = min(
        latest_origin, max(earliest_origin, float(clocks.previous_clock_origin[slot]))
    )
