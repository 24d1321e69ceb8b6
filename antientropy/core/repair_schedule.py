"""Schedules automatic repairs, so that each range is repaired once per period.

Every node repairs the ranges for which it is the primary replica, so the cluster covers each range exactly once. Under
a placement, one node repairs all ranges instead. A range becomes due in the last third of its period, which leaves time
for retries. A random phase determines the exact time, so that nodes that were started together do not repair together.

Times are passed in as Unix times in seconds. The local time of day is derived from ``now + utc_offset``.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, get_type_hints

from antientropy.core.arguments import check_type
from antientropy.core.tokens import TokenRange
from antientropy.errors import ConfigError

#: The earliest and latest points at which a range becomes due, as fractions of its period.
DUE_FRACTION_MIN: Final = 0.7
DUE_FRACTION_MAX: Final = 0.9
#: The delay between startup and the first repair, which gives the node time to discover its peers.
INITIAL_DELAY_SECONDS: Final = 60.0
#: The interval between checks for due ranges. A repair may start up to this much later than its due time.
CHECK_INTERVAL_SECONDS: Final = 30.0
#: The largest fraction of the period that either of those may take. A range that is due still starts within its period.
_DELAY_FRACTION_MAX: Final = 0.1
#: The delay before a failed repair is retried. It doubles with each failure, so that a broken disk is not kept busy.
RETRY_SECONDS: Final = 30.0
#: The longest retry delay. A range may stay unrepaired for this long after its replica has recovered.
RETRY_SECONDS_MAX: Final = 3600.0
#: The tolerated clock skew between replicas. A repair time further in the future comes from a wrong clock.
_CLOCK_SKEW_SECONDS_MAX: Final = 60.0
#: The maximum length of a stored failure message.
_ERROR_CHARACTERS_MAX: Final = 500
DAY_SECONDS: Final = 86_400
_WINDOW_PATTERN: Final = re.compile(r"(\d{1,2}):(\d{2})-(\d{1,2}):(\d{2})")


@dataclass(frozen=True, slots=True, order=True)
class Window:
    """A daily time window in seconds since local midnight. It excludes ``end``, and may wrap past midnight."""

    start: int
    end: int

    @classmethod
    def parse(cls, text: str) -> Window:
        """Return the window that `text` describes as ``HH:MM-HH:MM``, where ``24:00`` is the end of the day.

        Raises:
            ValueError: The text is malformed, a time is out of range, or the window is empty.
        """
        match = _WINDOW_PATTERN.fullmatch(text.strip())
        if match is None:
            raise ValueError(f"invalid window {text!r}: expected the form HH:MM-HH:MM, such as 22:00-06:00")
        start_hours, start_minutes, end_hours, end_minutes = map(int, match.groups())
        start, end = 3600 * start_hours + 60 * start_minutes, 3600 * end_hours + 60 * end_minutes
        if start_minutes > 59 or end_minutes > 59 or start >= DAY_SECONDS or end > DAY_SECONDS:
            raise ValueError(f"invalid time of day in window {text!r}: hours must be 0 to 23, and minutes 0 to 59")
        if start == end:
            raise ValueError(f"window {text!r} is empty; to allow the whole day, omit windows or use 00:00-24:00")
        return cls(start, end)

    def contains(self, second_of_day: float) -> bool:
        """Return True if the window is open at `second_of_day`."""
        return (second_of_day - self.start) % DAY_SECONDS < ((self.end - self.start) % DAY_SECONDS or DAY_SECONDS)


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerSettings:
    """The settings for a node's automatic repairs.

    Args:
        enabled: If False, ranges are repaired only on request, and none is reported as stalled.
        period_seconds: The period within which every range is repaired once. A short period is cheap when nothing
            differs (one round trip per peer), but compares in-flight writes repeatedly. With a long period, replicas
            stay inconsistent and tombstones are kept for longer, and a second replica may be lost before the first
            has been repaired.
        windows: The local times of day in which repairs may start, such as ``22:00-06:00``. If empty, they may start at
            any time. A repair that is still running when its window closes runs to completion.

    Raises:
        ConfigError: One or more settings are invalid. The error lists all of them.

    Example:
        >>> from antientropy import SchedulerSettings
        >>> nightly = SchedulerSettings(period_seconds=86_400, windows=("22:00-06:00",))
        >>> nightly.enabled
        True
    """

    enabled: bool = True
    period_seconds: float = 3600.0
    windows: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        problems = []
        for name, expected in get_type_hints(SchedulerSettings).items():
            try:
                object.__setattr__(self, name, check_type(name, getattr(self, name), expected))
            except TypeError as error:
                problems.append(str(error))
        if problems:
            raise ConfigError(problems)
        if not (math.isfinite(self.period_seconds) and self.period_seconds > 0):
            problems.append(f"period_seconds must be a finite number greater than 0, got {self.period_seconds}")
        for text in self.windows:
            try:
                Window.parse(text)
            except ValueError as error:
                problems.append(str(error))
        if self.windows and self.period_seconds < DAY_SECONDS:
            problems.append(
                f"period_seconds must be at least {DAY_SECONDS} when windows are set, got {self.period_seconds:g}: "
                "ranges cannot be repaired outside the daily windows"
            )
        if problems:
            raise ConfigError(problems)


@dataclass(slots=True)
class RangeState:
    """The scheduler's mutable state for one range that this node repairs automatically."""

    keyspace: str
    token_range: TokenRange
    replicas: frozenset[str]
    repaired_at: float | None
    """The start time of the last complete repair by any coordinator, or None if none is recorded."""
    dead_replicas: tuple[str, ...] = ()
    """The replicas that are down. A repair cannot be complete without them."""
    seen_at: float = 0.0
    """The time at which the scheduler first saw the range, which is the start of its first period."""
    failures: int = 0
    """The number of consecutive failed repairs."""
    last_error: str = ""
    retry_at: float = -math.inf

    @property
    def period_start(self) -> float:
        """The start of the period within which the range must be repaired."""
        return self.seen_at if self.repaired_at is None else self.repaired_at


@dataclass(slots=True)
class RepairSchedule:
    """Tracks the ranges of one keyspace that a node repairs automatically, and decides when each is due.

    Args:
        settings: The repair period and time windows.
        started_at: The Unix time in seconds at which the scheduler started. The initial delay counts from this time.
        phase: A random number from 0 to 1 that staggers repairs across nodes. A higher value makes ranges due later in
            their period and lengthens the initial delay.
        ranges: The ranges that are currently scheduled.
    """

    settings: SchedulerSettings
    started_at: float
    phase: float = 0.5
    ranges: list[RangeState] = field(default_factory=list)
    windows: tuple[Window, ...] = field(init=False)

    def __post_init__(self) -> None:
        self.windows = tuple(map(Window.parse, self.settings.windows))

    @property
    def check_interval_seconds(self) -> float:
        """The interval between checks for due ranges."""
        return self._fit_into_period(CHECK_INTERVAL_SECONDS)

    def _fit_into_period(self, delay_seconds: float) -> float:
        return min(delay_seconds, _DELAY_FRACTION_MAX * self.settings.period_seconds)

    def observe(self, states: Sequence[RangeState], now: float) -> None:
        """Replace the scheduled ranges with `states`. A range keeps its failure state until it has been repaired."""
        self.started_at = min(self.started_at, now)
        previous_ranges = {
            (previous.keyspace, previous.token_range, previous.replicas): previous for previous in self.ranges
        }
        for state in states:
            if state.repaired_at is not None and state.repaired_at > now + _CLOCK_SKEW_SECONDS_MAX:
                state.repaired_at = None
            previous = previous_ranges.get((state.keyspace, state.token_range, state.replicas))
            state.seen_at = now if previous is None else min(previous.seen_at, now)
            if previous is not None and previous.repaired_at is not None and state.repaired_at is None:
                state.seen_at = min(previous.repaired_at, now)  # A store was replaced. The range is due, but not late.
            if previous is not None and previous.repaired_at == state.repaired_at:
                state.failures, state.last_error = previous.failures, previous.last_error
                state.retry_at = min(previous.retry_at, now + RETRY_SECONDS_MAX)
        self.ranges = list(states)

    def get_due_ranges(self, now: float, utc_offset: float = 0.0) -> list[RangeState]:
        """Return the ranges that are due, and whose replicas are all up."""
        if not self.is_in_window(now, utc_offset):
            return []
        return [state for state in self.ranges if not state.dead_replicas and self.due_at(state, utc_offset) <= now]

    def record_failure(self, state: RangeState, now: float, reason: str, *, within_period: bool = False) -> None:
        """Record a failed repair, and schedule a retry with exponential backoff, at most a period if so required."""
        state.failures += 1
        state.last_error = reason[:_ERROR_CHARACTERS_MAX]
        backoff_seconds = RETRY_SECONDS * 2.0 ** min(state.failures - 1, 60)
        state.retry_at = now + min(
            RETRY_SECONDS_MAX, backoff_seconds, self.settings.period_seconds if within_period else math.inf
        )

    def due_at(self, state: RangeState, utc_offset: float = 0.0) -> float:
        """Return the time at which a range becomes due, adjusted for windows, retries and the initial delay."""
        delay_seconds = self._fit_into_period(INITIAL_DELAY_SECONDS) * (1 + self.phase / 2)
        earliest_start = max(self.started_at + delay_seconds, state.retry_at)
        if state.repaired_at is None:
            # A range whose replicas have just changed is probably still being handed off.
            return self._next_open_time(max(earliest_start, state.seen_at + delay_seconds), utc_offset)
        period_seconds = self.settings.period_seconds
        nominal_due_at = state.repaired_at + period_seconds * (
            DUE_FRACTION_MIN + (DUE_FRACTION_MAX - DUE_FRACTION_MIN) * self.phase
        )
        start_at = self._next_open_time(nominal_due_at, utc_offset)
        if start_at > state.repaired_at + period_seconds:
            start_at -= DAY_SECONDS
        return start_at if start_at >= earliest_start else self._next_open_time(earliest_start, utc_offset)

    def _next_open_time(self, at: float, utc_offset: float) -> float:
        if self.is_in_window(at, utc_offset):
            return at
        return at + min((window.start - (at + utc_offset) % DAY_SECONDS) % DAY_SECONDS for window in self.windows)

    def is_in_window(self, now: float, utc_offset: float = 0.0) -> bool:
        """Return True if repairs may start at this time of day."""
        return not self.windows or any(window.contains((now + utc_offset) % DAY_SECONDS) for window in self.windows)

    def is_stalled(self, state: RangeState, now: float) -> bool:
        """Return True if the range has gone unrepaired for longer than its period."""
        return self.settings.enabled and now - state.period_start > self.settings.period_seconds
