"""Long periods that begin with a test. A new job does not run for a period that began over a minute ago."""

import time

#: An interval of over a day, whose period begins when virtual time does.
LONG_SECONDS = 100_000


def compute_long_interval() -> float:
    """Return an interval of several months, in seconds, whose period has just begun on the real clock."""
    period_count = 100
    return int(1000 * time.time() / period_count) / 1000
