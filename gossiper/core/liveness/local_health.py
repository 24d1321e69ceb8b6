"""Local health, which measures how far this node can trust its own observations.

To a node that is overloaded, paused or badly connected, all peers appear to fall silent. Late timers and intervals in
which most probes go unanswered therefore raise a score, and a healthy interval lowers it. The higher the score, the
more time peers get to reply. Time during which this process was paused does not count as silence.

Source: Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure detection" (2018).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

import numpy as np
from numpy.typing import NDArray

#: The maximum score, as in Lifeguard.
SCORE_MAX: Final = 8
#: The fraction by which each point of the score extends the suspicion timeout.
TIMEOUT_FRACTION_PER_POINT: Final = 0.25
#: A timer that is late by this many intervals, and by at least this many seconds, raises the score.
LATE_INTERVALS: Final = 0.25
LATE_SECONDS_MIN: Final = 0.1
#: A timer that is late by this many intervals, and by at least this many seconds, indicates a pause of the process.
PAUSE_INTERVALS: Final = 0.5
PAUSE_SECONDS_MIN: Final = 0.25
#: The number of recent pauses that are remembered.
PAUSES_MAX: Final = 8


class LocalHealth:
    """A health score from 0 (healthy) to ``SCORE_MAX``, together with the recent pauses of this process."""

    def __init__(self, interval_seconds: float) -> None:
        self.score = 0
        self.reason = ""
        """The reason for the most recent increase of the score."""
        self.resumed_at = -math.inf
        """The monotonic time at which the last pause ended."""
        self.paused_seconds = 0.0
        """The length of the last pause, or 0 if the last interruption was caused by disabling gossip."""
        self._late_threshold_seconds = max(LATE_SECONDS_MIN, LATE_INTERVALS * interval_seconds)
        self._pause_threshold_seconds = max(PAUSE_SECONDS_MIN, PAUSE_INTERVALS * interval_seconds)
        self._pauses: deque[tuple[float, float]] = deque(maxlen=PAUSES_MAX)
        """The recent pauses, as (end time, length in seconds) pairs."""
        self._last_due = -math.inf

    @property
    def multiplier(self) -> float:
        """The factor by which the current score extends the suspicion timeout."""
        return 1.0 + TIMEOUT_FRACTION_PER_POINT * self.score

    def record_delay(self, due: float, now: float) -> bool:
        """Record how late a timer scheduled for ``due`` is. Return True if the delay counts as a pause."""
        late_seconds = now - due
        if late_seconds < self._late_threshold_seconds:
            return False
        if due != self._last_due:
            self._last_due = due
            self._raise_score(f"a timer fired {late_seconds:.2f} s late")
        if late_seconds < self._pause_threshold_seconds:
            return False
        self._pauses.append((now, late_seconds))
        self.resumed_at, self.paused_seconds = now, late_seconds
        return True

    def record_gossip_disabled(self, since: float, now: float) -> None:
        """Record a period in which gossip was disabled, so that it does not count toward any peer's silence."""
        self._pauses.append((now, now - since))
        self.resumed_at, self.paused_seconds = now, 0.0

    def paused_seconds_since(self, times: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the total number of seconds that this process was paused after each of ``times``."""
        paused_seconds = np.zeros_like(times)
        for ended_at, duration_seconds in self._pauses:
            paused_seconds += duration_seconds * (times < ended_at)
        return paused_seconds

    def finish_interval(self, reply_count: int, target_count: int) -> None:
        """Update the score after an interval in which ``reply_count`` of ``target_count`` targets replied."""
        if target_count > 1 and 2 * reply_count < target_count:
            self._raise_score(f"{target_count - reply_count} of {target_count} monitored endpoints did not reply")
        elif self.score:
            self.score -= 1

    def _raise_score(self, reason: str) -> None:
        self.score = min(SCORE_MAX, self.score + 1)
        self.reason = reason
