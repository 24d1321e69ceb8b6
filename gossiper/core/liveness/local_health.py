"""Local health, which measures how far this node can trust its own observations.

To a node that is overloaded or paused, all peers appear to fall silent. Late timers therefore raise a score, and each
punctual round lowers it. The higher the score, the more time peers get to reply, and the less this node sends. Time
during which this process was paused does not count as silence.

Source: Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure detection" (2018).
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from gossiper.limits import HEALTH_SCORE_MAX

#: The fraction by which each point of the score extends timeouts.
TIMEOUT_FRACTION_PER_POINT: Final = 0.5
#: The score from which a node counts as overloaded. One pause does not reach it.
OVERLOAD_SCORE: Final = 3
#: The points that a late timer adds. A round removes one, so the score rises if half of all rounds are late.
POINTS_PER_DELAY: Final = 2
#: A timer that is late by this many intervals, and by at least this many seconds, raises the score.
LATE_INTERVALS: Final = 0.25
LATE_SECONDS_MIN: Final = 0.1
#: A timer that is late by this many intervals, and by at least this many seconds, indicates a pause of the process.
PAUSE_INTERVALS: Final = 0.5
PAUSE_SECONDS_MIN: Final = 0.25
#: The number of recent pauses that are remembered.
PAUSES_MAX: Final = 32


def compute_multiplier(score: int) -> float:
    """Return the factor by which a health score extends timeouts."""
    return 1.0 + TIMEOUT_FRACTION_PER_POINT * score


class LocalHealth:
    """A health score from 0 (healthy) to ``HEALTH_SCORE_MAX``, together with the recent pauses of this process."""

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
        self._is_late = False
        """Whether a timer has been late since the last round."""

    @property
    def multiplier(self) -> float:
        """The factor by which the current score extends timeouts."""
        return compute_multiplier(self.score)

    @property
    def is_overloaded(self) -> bool:
        """True if timers have been late repeatedly."""
        return self.score >= OVERLOAD_SCORE

    def record_delay(self, due: float, now: float) -> bool:
        """Record how late a timer scheduled for ``due`` is. Return True if the delay counts as a pause."""
        late_seconds = now - due
        if late_seconds < self._late_threshold_seconds:
            return False
        if not self._is_late:
            self._is_late = True
            self.score = min(HEALTH_SCORE_MAX, self.score + POINTS_PER_DELAY)
            self.reason = f"a timer fired {late_seconds:.2f} s late"
        if late_seconds < self._pause_threshold_seconds:
            return False
        self._pauses.append((now, late_seconds))
        self.resumed_at, self.paused_seconds = now, late_seconds
        return True

    def start_round(self) -> None:
        """Lower the score if no timer has been late since the last round."""
        self.score -= bool(self.score) and not self._is_late
        self._is_late = False

    def record_gossip_disabled(self, since: float, now: float) -> None:
        """Record a period in which gossip was disabled, so that it does not count toward any peer's silence."""
        self._pauses.append((now, now - since))
        self.resumed_at, self.paused_seconds = now, 0.0

    def measure_seconds(self, since: float, now: float) -> float:
        """Return the seconds from ``since`` to ``now`` for which this process was running."""
        if since >= self.resumed_at:
            return now - since
        return now - since - sum(min(seconds, end - since) for end, seconds in self._pauses if since < end)
