"""Schedules, which divide the wall clock into periods and limit their retries. Times are Unix times in milliseconds."""

import heapq
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import count, groupby, takewhile, tee
from typing import ClassVar, Final

lazy from cronsim import CronSim

#: How far the search for a cron period starts before the present. It covers a change of daylight saving time.
_SHIFT_MS: Final = 3 * 3_600_000
#: How far a search goes. An expression may match only in hours that the clock skips.
_SEARCH_YEARS_MAX: Final = 50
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
        return count(self.find_period(after_ms)[1], self.interval_ms)


@dataclass(frozen=True, slots=True)
class CronSchedule:
    """Periods that start whenever a cron expression matches, by the rules of Debian's cron for daylight saving time."""

    expression: str
    timezone: tzinfo
    retries: int = DEFAULT_RETRIES

    def find_period(self, now_ms: int) -> tuple[int, int]:
        """Return the start and the end of the period that contains ``now_ms``."""
        earlier = self._match(to_datetime(now_ms - _SHIFT_MS, self.timezone), is_reversed=True)
        start_ms = next(self._locate(earlier, fold=0))
        for end_ms in self.iterate_starts(start_ms):
            if end_ms > now_ms:
                return start_ms, end_ms
            start_ms = end_ms
        raise ValueError(f"the cron expression {self.expression!r} never matches again")

    def iterate_starts(self, after_ms: int) -> Iterator[int]:
        """Yield the start of each period that begins after ``after_ms``."""
        offsets = (to_datetime(after_ms + shift_ms, self.timezone).utcoffset() for shift_ms in (-_SHIFT_MS, _SHIFT_MS))
        local = to_datetime(after_ms) + min(offset or timedelta() for offset in offsets)
        folds = (0,) if self._has_fixed_time else (0, 1)  # Only a wildcard matches twice in an hour that is repeated.
        copies = tee(self._match(local, is_reversed=False), len(folds))
        starts = heapq.merge(*(self._locate(matches, fold) for matches, fold in zip(copies, folds, strict=True)))
        return (start_ms for start_ms, _ in groupby(starts) if start_ms > after_ms)

    @property
    def _has_fixed_time(self) -> bool:
        return not any(field.startswith("*") for field in self.expression.split()[:2])

    def _match(self, start: datetime, *, is_reversed: bool) -> Iterator[datetime]:
        """Return the matching readings of a wall clock. Given a time zone, cronsim can loop forever at a change."""
        matches = CronSim(self.expression, start.replace(tzinfo=None), reverse=is_reversed)
        return takewhile(lambda match: abs(match.year - start.year) <= _SEARCH_YEARS_MAX, matches)

    def _locate(self, matches: Iterator[datetime], fold: int) -> Iterator[int]:
        """Yield the Unix time of each reading. A fixed time that the clock skips counts when the clock has jumped."""
        for match in matches:
            local = match.replace(tzinfo=self.timezone, fold=fold)
            while self._has_fixed_time and _is_skipped(local):
                local += timedelta(minutes=1)
            if not _is_skipped(local):
                yield round(1000 * local.timestamp())


def _is_skipped(local: datetime) -> bool:
    return local.astimezone(UTC).astimezone(local.tzinfo).replace(tzinfo=None) != local.replace(tzinfo=None)


Schedule = IntervalSchedule | CronSchedule


def to_datetime(time_ms: int, timezone: tzinfo = UTC) -> datetime:
    """Return a Unix time in milliseconds as a time in ``timezone``."""
    return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)).astimezone(timezone)
