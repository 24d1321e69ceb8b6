"""The time at which a part of the engine needs its next step, even if no event arrives."""

import math
from typing import Protocol

from gossiper.core.model.versions import TIMER_TOLERANCE_SECONDS, Now


class _TimeSource(Protocol):
    @property
    def now(self) -> Now: ...


class Timer:
    """The earliest time that its owner waits for. Each step clears it, and each wait that is not over sets it again.

    Attributes:
        due: That time on the monotonic clock. The engine schedules a wakeup for it.
    """

    tolerance_seconds = TIMER_TOLERANCE_SECONDS
    """The amount by which a time may come early."""

    def __init__(self, source: _TimeSource) -> None:
        self.due = math.inf
        self._source = source

    @property
    def has_fired(self) -> bool:
        """Whether ``due`` has come."""
        return self.due <= self._source.now.monotonic + self.tolerance_seconds

    def clear(self) -> None:
        """Cancel all waits."""
        self.due = math.inf

    def wake_at(self, time: float) -> None:
        """Request a step at the monotonic ``time`` at the latest."""
        self.due = min(self.due, time)

    def has_come(self, time: float) -> bool:
        """Return True if the monotonic ``time`` has come, and otherwise request a step for it."""
        if time <= self._source.now.monotonic + self.tolerance_seconds:
            return True
        self.due = min(self.due, time)
        return False
