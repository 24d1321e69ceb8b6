"""The record of the latest run of each job, and how it spreads.

These invariants hold:

1. Records are totally ordered, and every member keeps the highest. Within a period, a success is the highest, but
   the record of a periodic job can replace that of a job without a schedule.
2. A member publishes a record under the key JOB_RUNS if it leads the role, or if nobody else publishes one as high. The
   record therefore outlives the member that wrote it.
3. A record from too far in the future is ignored, so that a wrong clock does not stop a job for long.
"""

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from gossiper.coordination.roles import format_rows, parse_rows
from gossiper.core.interface import CoreInterface
from gossiper.core.model.application_states import GONE_EXPIRE_SECONDS, ApplicationState
from gossiper.core.model.events import MembershipEvent, StateChanged
from gossiper.core.model.member import Member
from gossiper.limits import JOB_RECORDS_MAX, ROLES_PER_MEMBER_MAX

#: How far a period may be ahead of the local clock, unless the period itself is longer.
AHEAD_MS_MAX: Final = 60_000
#: How long after it was due a first attempt may start and still be punctual. This covers a failover.
PUNCTUAL_MS_MAX: Final = 60_000
#: The latest time in a record, which is in the year 9000. Later ones cannot be shown as dates.
_TIME_MS_MAX: Final = 222_000_000_000_000


class Outcome(IntEnum):
    """The state of an attempt. A later state is higher."""

    SCHEDULED = 0
    """A periodic job waits for its first attempt."""
    RUNNING = 1
    LOST = 2
    """The member that ran it has crashed or is unreachable."""
    INTERRUPTED = 3
    """The member that ran it has stopped or lost the role."""
    TIMED_OUT = 4
    FAILED = 5
    ABANDONED = 6
    """The last attempt of the period has not succeeded either."""
    SUCCEEDED = 7


class RunRecord(NamedTuple):
    """The latest attempt of a job. Fields that end in ``_ms`` are Unix times in milliseconds."""

    period_ms: int = 0
    """The start of the period. A job without a schedule starts a new period with each attempt."""
    attempt: int = 0
    revision: int = 0
    """The number of times that a leader has rewritten this record, so that the new one is higher."""
    outcome: int = Outcome.SCHEDULED
    token: int = 0
    """The token of the leader that wrote the record."""
    next_ms: int = 0
    """The start of the next period, or 0 if the job has no schedule."""
    started_ms: int = 0
    owed_ms: int = 0
    """The time since which a success is owed. After a success, it is the end of that run."""
    crash_count: int = 0
    """The number of consecutive attempts that were lost soon after their start."""
    ended_ms: int = 0
    """The time at which the outcome was recorded, or 0."""
    spent_count: int = 0
    """The number of attempts of this period that have ended and count toward its retries."""
    lost_count: int = 0
    """The number of attempts of this period that were lost."""

    @property
    def order(self) -> tuple[int, ...]:
        """The key by which records are compared."""
        return (self.period_ms, self.is_periodic, self.outcome == Outcome.SUCCEEDED, *self)

    @property
    def is_periodic(self) -> bool:
        """Whether the job had a schedule when the record was written."""
        return self.next_ms > 0

    @property
    def is_success_owed(self) -> bool:
        """Whether a periodic job has made an attempt since its last success."""
        return self.is_periodic and self.outcome not in (Outcome.SCHEDULED, Outcome.SUCCEEDED)

    @property
    def is_settled(self) -> bool:
        """Whether the period needs no further attempt. Without a schedule, a period has only one."""
        return not self.is_success_owed or self.outcome == Outcome.ABANDONED

    @property
    def due_ms(self) -> int:
        """The time from which a periodic job owes its next success. It is never before the end of the last one."""
        return self.owed_ms if self.is_success_owed else max(self.owed_ms, self.next_ms)

    @property
    def is_punctual(self) -> bool:
        """Whether this is a first attempt that started on time, while no earlier period was owed."""
        is_on_time = self.started_ms - self.owed_ms <= PUNCTUAL_MS_MAX
        return self.attempt == 1 and is_on_time and self.owed_ms >= self.period_ms

    def is_plausible(self, now_ms: int) -> bool:
        """Return False if the record was written with a clock that was far ahead of ``now_ms``."""
        return self.period_ms - now_ms <= max(AHEAD_MS_MAX, self.next_ms - self.period_ms)


def parse_records(value: str | None, count_max: int = ROLES_PER_MEMBER_MAX) -> dict[str, RunRecord]:
    """Return the record of each role in a JOB_RUNS value. Malformed entries are ignored."""
    records = {role: RunRecord(*row) for role, row in parse_rows(value, len(RunRecord._fields), count_max).items()}
    return {role: record for role, record in records.items() if _is_valid(record)}


def _is_valid(record: RunRecord) -> bool:
    times_ms = (record.period_ms, record.next_ms, record.started_ms, record.owed_ms, record.ended_ms)
    return record.outcome <= max(Outcome) and max(times_ms) <= _TIME_MS_MAX


def merge_records(sources: Iterable[Mapping[str, RunRecord]], now_ms: int) -> dict[str, RunRecord]:
    """Return the highest plausible record of each role, for the ``JOB_RECORDS_MAX`` roles that matter the longest."""
    highest: dict[str, RunRecord] = {}
    for records in sources:
        for role, record in records.items():
            if record.is_plausible(now_ms) and (role not in highest or record.order > highest[role].order):
                highest[role] = record
    roles = sorted(highest, key=lambda role: (-_get_end_ms(highest[role]), role))
    return {role: highest[role] for role in roles[:JOB_RECORDS_MAX]}


def _get_end_ms(record: RunRecord) -> int:
    return max(record.period_ms, record.next_ms)


class RunRecords:
    """The highest records that this node knows.

    Attributes:
        highest: The record of each role. The dict is replaced and never changed.
        ended_at: The monotonic time that corresponds to the ``ended_ms`` of each record.
    """

    def __init__(self, core: CoreInterface) -> None:
        self.highest: dict[str, RunRecord] = {}
        self.ended_at: dict[str, float] = {}
        self._core = core
        self._published: dict[Member, dict[str, RunRecord]] = {}
        """The records that each peer publishes."""

    def handle_events(self, events: Iterable[MembershipEvent]) -> bool:
        """Read the records that peers have published, and return True if there were any."""
        has_changed = False
        for event in events:
            if isinstance(event, StateChanged) and ApplicationState.JOB_RUNS not in event.keys:
                continue
            member = self._core.get_member(getattr(event, "endpoint", ""))
            if member is None or member is self._core.local or ApplicationState.JOB_RUNS not in member.values:
                continue
            self._published[member] = parse_records(member.get(ApplicationState.JOB_RUNS))
            self.merge(self._published[member])
            has_changed = True
        return has_changed

    def merge(self, *sources: Mapping[str, RunRecord]) -> None:
        """Keep those of the records in ``sources`` that are higher than the known ones."""
        highest = merge_records((self.highest, *sources), self._core.now.wall_ms)
        self.ended_at = {role: self._find_end_time(role, record) for role, record in highest.items()}
        self.highest = highest

    def _find_end_time(self, role: str, record: RunRecord) -> float:
        # The time is converted only once, so that a step of the wall clock does not move a retry.
        if role in self.highest and self.highest[role].ended_ms == record.ended_ms:
            return self.ended_at[role]
        # The attempt has ended by now, even if the clock of its leader was ahead of the local one.
        age_ms = max(0, self._core.now.wall_ms - record.ended_ms)
        return self._core.now.monotonic - age_ms / 1000

    def start_round(self) -> None:
        """Forget what former members have published, and apply any change of the clock."""
        self._published = {peer: each for peer, each in self._published.items() if self._core.is_known(peer)}
        self.merge(*self._published.values())

    def find_recent(self) -> dict[str, RunRecord]:
        """Return the records except those of deleted jobs, whose period ended over ``GONE_EXPIRE_SECONDS`` ago."""
        oldest_ms = self._core.now.wall_ms - 1000 * GONE_EXPIRE_SECONDS
        return {role: record for role, record in self.highest.items() if _get_end_ms(record) >= oldest_ms}

    def build_value(self, led_roles: Collection[str]) -> str | None:
        """Return the JOB_RUNS value that this node should publish."""
        published = parse_records(self._core.local.get(ApplicationState.JOB_RUNS))
        roles = [role for role in self.highest if role in led_roles]
        for role, record in self.find_recent().items():
            if role in led_roles:
                continue
            # Two members that publish the same record must not both withdraw it.
            if record == published.get(role) or not self._is_published(role, record):
                roles.append(role)
        return format_rows({role: self.highest[role] for role in roles[:ROLES_PER_MEMBER_MAX]})

    def _is_published(self, role: str, record: RunRecord) -> bool:
        return any(records.get(role) == record for records in self._published.values())
