"""Schedules, which divide the wall clock into periods and limit their retries. Times are Unix times in milliseconds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import ClassVar, Final

#: How far the search for a cron period starts before the present. It covers a change of daylight saving time.
_SHIFT_MS: Final = 3 * 3_600_000
#: How often a period is retried by default. With the scheduler's delays, that covers an outage of almost five hours.
DEFAULT_RETRIES: Final = 10


@dataclass(frozen=True, slots=True)
class IntervalSchedule:
    """Periods of a fixed length, aligned to the Unix epoch."""

    interval_ms: int
    retries: int = DEFAULT_RETRIES
    timezone: ClassVar[tzinfo] = UTC

    def find_period(self, now_ms: int) -> tuple[int, int]:
        """Return the start and the end of the period that contains ``now_ms``."""
        start_ms = now_ms - now_ms % self.interval_ms
        return start_ms, start_ms + self.interval_ms

    def iterate_starts(self, after_ms: int) -> Iterator[int]:
        """Yield the start of each period that begins after ``after_ms``."""
        start_ms = self.find_period(after_ms)[0]
        while True:
            start_ms += self.interval_ms
            yield start_ms


@dataclass(frozen=True, slots=True)
class CronSchedule:
    """Periods that start whenever a cron expression matches, by the rules of Debian's cron for daylight saving time."""

    expression: str
    timezone: tzinfo
    retries: int = DEFAULT_RETRIES

    def find_period(self, now_ms: int) -> tuple[int, int]:
        """Return the start and the end of the period that contains ``now_ms``."""
        # Only the forward search defines the periods, because the backward one treats a skipped hour differently.
        start_ms = next(self._iterate(now_ms - _SHIFT_MS, is_reversed=True))
        for end_ms in self.iterate_starts(start_ms):
            if end_ms > now_ms:
                return start_ms, end_ms
            start_ms = end_ms
        raise ValueError(f"the cron expression {self.expression!r} never matches again")

    def iterate_starts(self, after_ms: int) -> Iterator[int]:
        """Yield the start of each period that begins after ``after_ms``."""
        return (start_ms for start_ms in self._iterate(after_ms, is_reversed=False) if start_ms > after_ms)

    def _iterate(self, from_ms: int, *, is_reversed: bool) -> Iterator[int]:
        from cronsim import CronSim  # noqa: PLC0415 - most members have no cron job

        for match in CronSim(self.expression, to_datetime(from_ms, self.timezone), reverse=is_reversed):
            yield round(1000 * match.timestamp())


Schedule = IntervalSchedule | CronSchedule


def to_datetime(time_ms: int, timezone: tzinfo = UTC) -> datetime:
    """Return a Unix time in milliseconds as a time in ``timezone``."""
    return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)).astimezone(timezone)
