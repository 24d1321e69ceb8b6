"""The phi accrual failure detector for use without a cluster. It adds a clock to ``gossiper.core.detection.phi``."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable

from gossiper.core.detection.phi import NormalModel, PhiEstimator


class PhiAccrualFailureDetector:
    """A thread-safe failure detector that rates one peer's silence against its last 1,000 heartbeat intervals.

    It assumes normally distributed intervals (Hayashibara et al., 2004), as the monitors of a cluster do.
    Akka approximates that distribution, and Cassandra uses an exponential one, so their values of phi differ. Unlike in
    Akka, a peer that never sends a heartbeat becomes unavailable.

    A gap of 2 to about 16 intervals is a pause. After two of them, the peer may pause for 1.25 times the second longest
    within the last 1,000 intervals. A longer gap is an outage, which teaches nothing. The detector sees only your
    calls, so a pause of your own process counts as one of the peer.

    Args:
        interval_seconds: The expected time between heartbeats.
        threshold: The phi at which the peer becomes unavailable.
        acceptable_pause_seconds: How long the peer may pause without being suspected, even for the first time.
        clock: A function that returns a time in seconds that never decreases.

    Raises:
        ValueError: A number is negative or not finite, or the interval or the threshold is 0.

    Example:
        >>> from gossiper import PhiAccrualFailureDetector
        >>> detector = PhiAccrualFailureDetector(interval_seconds=60)
        >>> detector.record_heartbeat()
        >>> detector.phi, detector.is_available
        (0.0, True)
    """

    def __init__(
        self,
        interval_seconds: float,
        *,
        threshold: float = 8.0,
        acceptable_pause_seconds: float = 3.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        for name, value in (("interval_seconds", interval_seconds), ("threshold", threshold)):
            if not 0 < value < math.inf:
                raise ValueError(f"{name} must be finite and positive, got {value}")
        if not 0 <= acceptable_pause_seconds < math.inf:
            raise ValueError(f"acceptable_pause_seconds must be finite and at least 0, got {acceptable_pause_seconds}")
        self._estimator = PhiEstimator.for_interval(threshold, NormalModel(acceptable_pause_seconds), interval_seconds)
        self._clock, self._lock = clock, threading.Lock()
        # The silence starts now. Otherwise, a peer that never sends a heartbeat would stay available.
        self._silent_since = clock()
        self._has_heartbeat = False

    def record_heartbeat(self) -> None:
        """Record that a heartbeat has just arrived."""
        with self._lock:
            now, window = self._clock(), self._estimator.window
            window.report(now)
            if self._has_heartbeat:  # A late start is not a pause.
                window.report_silence(now - self._silent_since, now)
            self._silent_since, self._has_heartbeat = now, True

    @property
    def phi(self) -> float:
        """The suspicion level, which is -log10 of the probability that a healthy peer is silent for this long."""
        with self._lock:
            return self._estimator.phi(self._clock() - self._silent_since)

    @property
    def is_available(self) -> bool:
        """True if phi is below the threshold."""
        return self.phi < self._estimator.threshold
