"""The periods of a cron job around changes of the clock, compared with a cron that wakes up every minute."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo

import pytest

from gossiper.coordination.jobs.periods import CronSchedule

MINUTE = timedelta(minutes=1)
MATCHERS = {
    "0 * * * 1-6": lambda time: time.minute == 0 and time.weekday() != 6,
    "0 */2 * * *": lambda time: (time.minute, time.hour % 2) == (0, 0),
    "50 */3 * * *": lambda time: (time.minute, time.hour % 3) == (50, 0),
    "*/20 1,2,23 * * *": lambda time: time.minute % 20 == 0 and time.hour in {1, 2, 23},
    "15,50 1-3,23 * * *": lambda time: time.minute in {15, 50} and time.hour in {1, 2, 3, 23},
}


def run_cron(expression: str, zone: ZoneInfo, day: datetime) -> list[int]:
    """Return the starts within three days. A job with a fixed time runs when the clock first reaches or passes it."""
    starts, latest = [], (day - 3 * 1440 * MINUTE).astimezone(zone).replace(tzinfo=None)
    for now in (day + number * MINUTE for number in range(1 - 3 * 1440, 3 * 1440)):
        reading = now.astimezone(zone).replace(tzinfo=None)
        passed = [latest + number * MINUTE for number in range(1, 1 + (reading - latest) // MINUTE)]
        if any(map(MATCHERS[expression], [reading] if "*" in "".join(expression.split()[:2]) else passed)):
            starts.append(round(1000 * now.timestamp()))
        latest = max(latest, reading)
    return starts


@pytest.mark.parametrize("expression", MATCHERS)
@pytest.mark.parametrize(
    ("name", "days"),
    [
        ("America/Nuuk", ("2027-03-28", "2027-10-31")),
        ("Pacific/Chatham", ("2027-04-04", "2027-09-26")),
        ("Australia/Lord_Howe", ("2027-04-04", "2027-10-03")),
        ("Antarctica/Troll", ("2027-03-28", "2027-10-31")),
        ("Europe/Paris", ("2027-03-28", "2027-10-31")),
    ],
)
def test_periods_are_those_of_cron(expression: str, name: str, days: tuple[str, ...]) -> None:
    schedule = CronSchedule(expression, zone := ZoneInfo(name))
    for day in days:
        first, *later = starts = run_cron(expression, zone, datetime.fromisoformat(day).replace(tzinfo=UTC))
        assert list(takewhile(later[-1].__ge__, schedule.iterate_starts(first))) == later
        for start_ms, end_ms in pairwise(starts):
            assert schedule.find_period(start_ms) == schedule.find_period(end_ms - 1) == (start_ms, end_ms)


def test_expression_that_matches_only_in_skipped_hours_never_starts() -> None:
    assert list(CronSchedule("* 2 * 3 SUN#2", ZoneInfo("America/New_York")).iterate_starts(1_800_000_000_000)) == []
