"""Decides when ranges are repaired by themselves, so that each is repaired once within a period.

Every node repairs the ranges whose primary replica it is, so all nodes together cover each range once. A range is due
in the last third of its period: what is left is for retries. A random number decides where in that third, so that nodes
that were started together drift apart. Time is an argument, in seconds since the epoch; local time of day is ``now +
utc_offset``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from antientropy.core.tokens import TokenRange
from antientropy.errors import ConfigError

#: A range is due between these parts of its period.
DUE_EARLIEST: Final = 0.7
DUE_LATEST: Final = 0.9
#: Clocks of replicas may differ by so much; what is later was said by a clock that was wrong.
_AHEAD_SECONDS_MAX: Final = 60.0
#: Characters of a failure that are kept for people.
_ERROR_CHARACTERS_MAX: Final = 500
DAY_SECONDS: Final = 86_400
_WINDOW: Final = re.compile(r"(\d{1,2}):(\d{2})-(\d{1,2}):(\d{2})")


@dataclass(frozen=True, slots=True, order=True)
class Window:
    """From ``begin`` (included) to ``end`` (excluded), seconds of the local day; may pass midnight."""

    begin: int
    end: int

    @classmethod
    def parse(cls, text: str) -> Window:
        """From ``HH:MM-HH:MM``; ``24:00`` is the end of the day.

        Raises:
            ValueError: it has another form, is no time of day, or is empty.
        """
        match = _WINDOW.fullmatch(text.strip())
        if match is None:
            raise ValueError(f"window {text!r} is not of the form HH:MM-HH:MM, such as 22:00-06:00")
        begin_hours, begin_minutes, end_hours, end_minutes = map(int, match.groups())
        begin, end = 3600 * begin_hours + 60 * begin_minutes, 3600 * end_hours + 60 * end_minutes
        if begin_minutes > 59 or end_minutes > 59 or begin >= DAY_SECONDS or end > DAY_SECONDS:
            raise ValueError(f"window {text!r} is no time of day: hours are 0 to 23, minutes 0 to 59")
        if begin == end:
            raise ValueError(f"window {text!r} is empty; for all day leave windows out, or give 00:00-24:00")
        return cls(begin, end)

    def contains(self, second_of_day: float) -> bool:
        """True if it is open then."""
        return (second_of_day - self.begin) % DAY_SECONDS < ((self.end - self.begin) % DAY_SECONDS or DAY_SECONDS)


def in_windows(windows: Sequence[Window], second_of_day: float) -> bool:
    """True if one of them is open, or if there are none."""
    return not windows or any(window.contains(second_of_day) for window in windows)


def opens_in_seconds(windows: Sequence[Window], second_of_day: float) -> float:
    """Seconds until one of them is open; 0 if one is."""
    if in_windows(windows, second_of_day):
        return 0.0
    return min((window.begin - second_of_day) % DAY_SECONDS for window in windows)


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerSettings:
    """Settings of the automatic repair of a node.

    Raises:
        ConfigError: lists every setting that is out of its bounds.
    """

    enabled: bool = True
    """False: ranges are only repaired when somebody asks for it, and nothing is reported as stalled."""
    period_seconds: float = 3600.0
    """Every range is repaired once in this time. Too small: little where nothing differs (one round trip for a pair),
    but writes under way are compared again and again. Too large: replicas stay different for so long, tombstones are
    kept for longer, and a second replica may be lost before the first has been made good."""
    windows: tuple[str, ...] = ()
    """Local times of day in which repairs may begin, such as ``22:00-06:00``; none: always. A repair that is under way
    when its window ends goes on to its end."""
    initial_delay_seconds: float = 60.0
    """After the start nothing begins for so long, up to half as much again at random. Too small: repair meets peers
    that are not yet known. Too large: a node that is restarted often never repairs."""
    check_interval_seconds: float = 30.0
    """Pause between looks for ranges that are due. Too small: idle work. Too large: repairs begin late by so much."""
    retry_seconds: float = 30.0
    """First pause after a failure; doubled with each further one. Too small: a broken disk is tried all the time."""
    retry_seconds_max: float = 3600.0
    """Longest such pause. Too large: a range stays unrepaired long after its replica is well again."""
    repair_seconds_max: float = 10_800.0
    """A repair that takes longer is ended; the next one goes on with what still differs. Too large: one that hangs
    holds others up."""

    def __post_init__(self) -> None:
        faults = [
            f"{name} is {getattr(self, name)}; a number above 0 is needed"
            for name in (
                "period_seconds",
                "check_interval_seconds",
                "retry_seconds",
                "retry_seconds_max",
                "repair_seconds_max",
            )
            if not (math.isfinite(getattr(self, name)) and getattr(self, name) > 0)
        ]
        if not (math.isfinite(self.initial_delay_seconds) and self.initial_delay_seconds >= 0):
            faults.append(f"initial_delay_seconds is {self.initial_delay_seconds}; 0 or more is needed")
        for text in self.windows:
            try:
                Window.parse(text)
            except ValueError as error:
                faults.append(str(error))
        if self.windows and self.period_seconds < DAY_SECONDS:
            faults.append(
                f"period_seconds is {self.period_seconds:g} with windows of the day; {DAY_SECONDS} or more is needed, "
                "since no range can be repaired outside of them"
            )
        if faults:
            raise ConfigError(faults)


@dataclass(slots=True)
class PlannedRange:
    """A range that this node repairs by itself."""

    keyspace: str
    token_range: TokenRange
    replicas: frozenset[str]
    repaired_at: float | None
    """Start of its last complete repair, by whomever; None: never, as far as is recorded."""
    dead: tuple[str, ...] = ()
    """Replicas that are down: without them no repair could be complete."""
    seen_at: float = 0.0
    """Time of the first look at it; its first period counts from here."""
    failures: int = 0
    """In a row."""
    last_error: str = ""
    retry_at: float = -math.inf

    @property
    def age_from(self) -> float:
        """Beginning of the period in which it has to be repaired."""
        return self.seen_at if self.repaired_at is None else self.repaired_at


@dataclass(slots=True)
class RepairSchedule:
    """The ranges that a node repairs by itself.

    Args:
        settings: Of the schedule.
        started_at: Nothing begins before the initial delay after this.
        phase: 0 to 1, random: where within the time that ranges may become due they do.
    """

    settings: SchedulerSettings
    started_at: float
    phase: float = 0.5
    ranges: list[PlannedRange] = field(default_factory=list)
    windows: tuple[Window, ...] = field(init=False)

    def __post_init__(self) -> None:
        self.windows = tuple(map(Window.parse, self.settings.windows))

    def observe(self, planned: Sequence[PlannedRange], now: float) -> None:
        """Take the ranges as they are now. What is known of failures stays, until a range has been repaired."""
        self.started_at = min(self.started_at, now)
        before = {(known.keyspace, known.token_range, known.replicas): known for known in self.ranges}
        for new in planned:
            if new.repaired_at is not None and new.repaired_at > now + _AHEAD_SECONDS_MAX:
                new.repaired_at = None
            known = before.get((new.keyspace, new.token_range, new.replicas))
            new.seen_at = now if known is None else min(known.seen_at, now)
            if known is not None and known.repaired_at == new.repaired_at:
                new.failures, new.last_error = known.failures, known.last_error
                new.retry_at = min(known.retry_at, now + self.settings.retry_seconds_max)
        self.ranges = list(planned)

    def due(self, now: float, utc_offset: float = 0.0) -> list[PlannedRange]:
        """The ranges to repair now, all of one keyspace; those of the one that has waited longest."""
        if not self.in_window(now, utc_offset):
            return []
        ready = [planned for planned in self.ranges if not planned.dead and self.due_at(planned, utc_offset) <= now]
        if not ready:
            return []
        first = min(ready, key=lambda planned: planned.age_from)
        return [planned for planned in ready if planned.keyspace == first.keyspace]

    def failed(self, planned: PlannedRange, now: float, reason: str) -> None:
        """It was not repaired; the next try waits twice as long as the last."""
        planned.failures += 1
        planned.last_error = reason[:_ERROR_CHARACTERS_MAX]
        doubled = self.settings.retry_seconds * 2.0 ** min(planned.failures - 1, 60)
        planned.retry_at = now + min(self.settings.retry_seconds_max, doubled)

    def due_at(self, planned: PlannedRange, utc_offset: float = 0.0) -> float:
        """Time when its repair begins: late in its period, but not after the last window that opens within it."""
        delay = self.settings.initial_delay_seconds * (1 + self.phase / 2)
        begin = max(self.started_at + delay, planned.retry_at)
        if planned.repaired_at is None:
            return self._opens_at(begin, utc_offset)
        period = self.settings.period_seconds
        due = planned.repaired_at + period * (DUE_EARLIEST + (DUE_LATEST - DUE_EARLIEST) * self.phase)
        opens = self._opens_at(due, utc_offset)
        if opens > planned.repaired_at + period:
            opens -= DAY_SECONDS
        return opens if opens >= begin else self._opens_at(begin, utc_offset)

    def _opens_at(self, at: float, utc_offset: float) -> float:
        return at + opens_in_seconds(self.windows, (at + utc_offset) % DAY_SECONDS)

    def in_window(self, now: float, utc_offset: float = 0.0) -> bool:
        """True if repairs may begin at this time of day."""
        return in_windows(self.windows, (now + utc_offset) % DAY_SECONDS)

    def is_stalled(self, planned: PlannedRange, now: float) -> bool:
        """True if it was not repaired for longer than its period."""
        return self.settings.enabled and now - planned.age_from > self.settings.period_seconds
