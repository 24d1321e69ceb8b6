"""Records the repairs of an application's store, and computes when the next one is due.

Every member gossips the status, and keeps the highest of each field that it has seen. No member owns it, so it outlasts
workers that come and go. These rules hold:

1. A repair is due an interval after the last attempt, or sooner if one was requested or the attempt needs a retry.
2. Only an attempt that starts after a request settles it. An earlier scan may have missed the write.
3. An attempt counts as failed until its coordinator reports otherwise, because the coordinator may crash.
4. The delay doubles with each failure, so a database that is down does not have the others scanned all the time. An
   urgent request restarts this backoff, so that an old conflict does not delay the repair of a new fault.

Times are milliseconds since the Unix epoch. An attempt always gets a later time than the last, whatever the clocks say.
"""

import re
from typing import Final, NamedTuple

#: The minimum distance between automatic repairs, unless their interval is shorter.
DISTANCE_SECONDS_MIN: Final = 30.0
#: The number of failures beyond which the backoff exceeds any interval.
_DOUBLINGS_MAX: Final = 32
_ENCODING_PATTERN: Final = re.compile(r"[0-9]{1,20}(,[0-9]{1,20}){7}")


class Attempt(NamedTuple):
    """A repair of all rows with all stores. Its end compares higher than its start."""

    started_at: int = 0
    has_ended: bool = True
    failure_count: int = 0
    """The number of consecutive attempts, up to and including this one, that need a retry."""


class Request(NamedTuple):
    """The need for an attempt that starts at ``not_before`` or later."""

    not_before: int = 0
    is_urgent: bool = False


class Completion(NamedTuple):
    """An attempt that has completed, with the number of rows that differed."""

    started_at: int = 0
    differences: int = 0


class RepairStatus(NamedTuple):
    """The latest attempt, request and completion, and the start of the latest repair of any kind that has failed."""

    attempt: Attempt = Attempt()
    request: Request = Request()
    completion: Completion = Completion()
    failed_at: int = 0

    @property
    def is_requested(self) -> bool:
        """Whether a request is waiting for an attempt."""
        return self.request.not_before > self.attempt.started_at

    @property
    def is_urgent(self) -> bool:
        """Whether an urgent request is waiting for an attempt."""
        return self.is_requested and self.request.is_urgent

    @property
    def is_owed(self) -> bool:
        """Whether a repair is needed before the interval has passed."""
        return self.is_requested or self.attempt.failure_count > 0

    def merge(self, other: RepairStatus) -> RepairStatus:
        """Return the higher of each field."""
        return RepairStatus(
            max(self.attempt, other.attempt),
            max(self.request, other.request),
            max(self.completion, other.completion),
            max(self.failed_at, other.failed_at),
        )

    def add_request(self, *, is_urgent: bool) -> RepairStatus:
        """Return the status with a request. All members that notice the same cause produce the same status."""
        return self.merge(RepairStatus(request=Request(self.attempt.started_at + 1, is_urgent)))

    def create_attempt(self, now: int) -> Attempt:
        """Return the attempt that would start at ``now``."""
        started_at = max(now, self.attempt.started_at + 1, self.failed_at + 1)
        earlier_count = 0 if self.is_urgent else self.attempt.failure_count
        return Attempt(started_at, has_ended=False, failure_count=earlier_count + 1)

    def add_failure(self, attempt: Attempt, *, needs_retry: bool) -> RepairStatus:
        """Return the status after ``attempt`` has ended without completing."""
        ended = Attempt(attempt.started_at, has_ended=True, failure_count=attempt.failure_count if needs_retry else 0)
        return self.merge(RepairStatus(ended, failed_at=attempt.started_at))

    def add_completion(self, attempt: Attempt, differences: int) -> RepairStatus:
        """Return the status after ``attempt`` has completed."""
        ended = Attempt(attempt.started_at, has_ended=True, failure_count=0)
        return self.merge(RepairStatus(ended, completion=Completion(attempt.started_at, differences)))

    def compute_delay_seconds(self, interval_seconds: float) -> float:
        """Return the time from the end of the last attempt to the next one."""
        if not self.is_owed:
            return interval_seconds
        if self.is_urgent:
            return min(interval_seconds, DISTANCE_SECONDS_MIN)
        doublings = min(max(0, self.attempt.failure_count - 1), _DOUBLINGS_MAX)
        return min(interval_seconds, DISTANCE_SECONDS_MIN * (1 << doublings))

    def encode(self) -> str:
        """Return the status as a list of numbers."""
        return ",".join(f"{number:d}" for number in (*self.attempt, *self.request, *self.completion, self.failed_at))

    @classmethod
    def decode(cls, text: str) -> RepairStatus:
        """Return the status that ``text`` encodes. Any other text gives the empty status, which changes no merge."""
        if not _ENCODING_PATTERN.fullmatch(text):
            return cls()
        started_at, has_ended, failure_count, not_before, is_urgent, *completion, failed_at = map(int, text.split(","))
        attempt = Attempt(started_at, bool(has_ended), failure_count)
        return cls(attempt, Request(not_before, bool(is_urgent)), Completion(*completion), failed_at)
