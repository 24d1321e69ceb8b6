"""Local health, which measures how far this node can trust its own observations.

To a node that is overloaded or paused, all peers appear to fall silent. A round in which timers were late or all calls
were slow therefore raises a score, and any other round lowers it. The higher the score, the more time peers get to
reply, and the less this node sends. Time during which this process was paused does not count as silence.

Source: Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure detection" (2018).
"""

import math
from collections import deque
from typing import Final

from gossiper.limits import HEALTH_SCORE_MAX

#: The fraction by which each point of the score extends timeouts.
TIMEOUT_FRACTION_PER_POINT: Final = 0.5
#: The score from which a node counts as overloaded. One pause does not reach it.
OVERLOAD_SCORE: Final = 3
#: The points that a late timer or a round of slow calls adds. A healthy round removes one.
POINTS_PER_DELAY: Final = 2
#: A round that starts this late adds one point. A call wakes about twenty threads, and each may wait equally long.
SCHEDULING_SECONDS_MAX: Final = 0.05
#: A small call is slow if it takes more than this fraction of its deadline.
SLOW_CALL_FRACTION: Final = 0.25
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
        self.raised_at = -math.inf
        """The monotonic time of that increase."""
        self.resumed_at = -math.inf
        """The monotonic time at which the last pause ended."""
        self.paused_seconds = 0.0
        """The length of the last pause, or 0 if there was none."""
        self._late_threshold_seconds = max(LATE_SECONDS_MIN, LATE_INTERVALS * interval_seconds)
        self._pause_threshold_seconds = max(PAUSE_SECONDS_MIN, PAUSE_INTERVALS * interval_seconds)
        self._pauses: deque[tuple[float, float]] = deque(maxlen=PAUSES_MAX)
        """The recent pauses, as (end time, length in seconds) pairs."""
        self._is_late = False
        """Whether a timer has been late since the last round."""
        self._fastest_call_fraction = math.inf

    @property
    def multiplier(self) -> float:
        """The factor by which the current score extends timeouts."""
        return compute_multiplier(self.score)

    @property
    def is_overloaded(self) -> bool:
        """True if timers have been late, or calls slow, repeatedly."""
        return self.score >= OVERLOAD_SCORE

    def record_delay(self, due: float, now: float) -> bool:
        """Record how late a timer scheduled for ``due`` is. Return True if the delay counts as a pause."""
        late_seconds = now - due
        if late_seconds < self._late_threshold_seconds:
            return False
        if not self._is_late:
            self._is_late = True
            self._raise_score(POINTS_PER_DELAY, f"a timer fired {late_seconds:.2f} s late", now)
        if late_seconds < self._pause_threshold_seconds:
            return False
        self._pauses.append((now, late_seconds))
        self.resumed_at, self.paused_seconds = now, late_seconds
        return True

    def record_call(self, deadline_fraction: float) -> None:
        """Record the duration of a call with a small request and reply, as a fraction of the configured deadline."""
        self._fastest_call_fraction = min(self._fastest_call_fraction, deadline_fraction)

    def start_round(self, now: float, late_seconds: float = 0.0) -> None:
        """Update the score for the interval that ends with a round, which starts ``late_seconds`` after its time."""
        if self._is_late:
            pass  # The score has already risen.
        elif SLOW_CALL_FRACTION < self._fastest_call_fraction < math.inf:
            self._raise_score(
                POINTS_PER_DELAY, f"all calls took {self._fastest_call_fraction:.0%} of their deadline", now
            )
        elif late_seconds >= SCHEDULING_SECONDS_MAX:
            self._raise_score(1, f"a timer fired {late_seconds:.2f} s late", now)
        else:
            self.score = max(0, self.score - 1)
        self._is_late, self._fastest_call_fraction = False, math.inf

    def _raise_score(self, points: int, reason: str, now: float) -> None:
        self.score, self.reason, self.raised_at = min(HEALTH_SCORE_MAX, self.score + points), reason, now

    def measure_seconds(self, since: float, now: float) -> float:
        """Return the seconds from ``since`` to ``now`` for which this process was running."""
        if since >= self.resumed_at:
            return now - since
        return now - since - sum(min(seconds, end - since) for end, seconds in self._pauses if since < end)
