"""Decides when the local jobs run. All transitions of a run are made in this module.

A run is *saved* to disk, then *announced* to the peers, then *executed*, and may be *ending* until its function has
returned. These invariants hold:

1. Only the leader starts a run, and only while its view is current. A job never overlaps with itself on one member.
2. An attempt is recorded before it is executed, so a job that kills its process cannot start again immediately.
3. A period gets no attempt after a success, after its last retry, or after ``LOST_ATTEMPTS_MAX`` crashes. An attempt
   does not count if it is interrupted by an orderly stop, or before it is executed. The counts and the start of a delay
   are part of the record, so a change of leader resets neither.
4. The record of a run is published no later than the resignation of its leader.
5. A run, its timeout and its guard end with the tenure.
6. The recorded period lasts, and keeps its attempts, until a period of the leader's schedule is due (see ``_is_due``).
   It does not matter which schedule wrote the record. An announced run that is overdue is made or counted as skipped.
7. A leader that has no run records an unfinished attempt as lost, so that no job appears to run forever. It does so
   once its view is current, and its schedule, if any, has reached the period of that attempt.

A job without a schedule runs once per tenure, and again whenever it fails.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from itertools import chain, islice, takewhile
from typing import Final

from gossiper.coordination.election.leadership import Leadership
from gossiper.coordination.jobs.effects import (
    EndRun,
    GuardExpired,
    HigherTokenReported,
    JobAdded,
    JobEffect,
    JobEvent,
    JobsStopping,
    RecordsSaved,
    RunFinished,
    SaveRecords,
    StartRun,
)
from gossiper.coordination.jobs.periods import Schedule, to_datetime
from gossiper.coordination.jobs.records import Outcome, RunRecord, RunRecords
from gossiper.core.interface import CoreInterface
from gossiper.core.model.application_states import ApplicationState, Status
from gossiper.core.model.effects import Count, Warn
from gossiper.core.model.events import MembershipEvent
from gossiper.core.model.member import NEVER
from gossiper.core.model.timer import Timer
from gossiper.limits import TOKEN_MAX
from peerkit.text import format_count

#: The delays before the retries of a period. The last one repeats.
RETRY_SECONDS: Final = (10.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0)
#: The number of crashes after which a period is abandoned, so that a job that kills its process spares the others.
LOST_ATTEMPTS_MAX: Final = 3
#: The delays before a job without a schedule is called again, after its first, second, third and any later failure.
RESTART_SECONDS: Final = (1.0, 2.0, 4.0, 8.0)
#: The least delay of any attempt, by the number of consecutive crashes. The first two pass for ordinary failovers.
CRASH_SECONDS: Final = (0.0, 0.0, 0.0, 10.0, 60.0)
#: How long an attempt must last before the failures and crashes that preceded it no longer count.
STABLE_SECONDS: Final = 60.0
#: The number of consecutive failures after which a leader passes its role on, so the third attempt runs elsewhere.
FAILURES_MAX: Final = 2
#: How long a function may take to return after its run has ended, before its member is suspended from the role.
STUCK_SECONDS: Final = 1.0
#: How long a member keeps its role after a run although it is not serving. The watchdog needs this to see it recover.
RECOVERY_SECONDS: Final = 2.0
#: How long an attempt waits for the disk, and then for a peer to acknowledge its record.
RECORD_WAIT_SECONDS: Final = 2.0
#: How old a period may be when its job is added, and still run. An older one may have run on members whose records
#: are lost, so each replacement of workers without a volume would repeat it.
FIRST_PERIOD_AGE_MS_MAX: Final = 60_000
#: The maximum number of skipped periods that are counted at a time.
SKIPS_COUNTED_MAX: Final = 10_000
#: The record of a job that has never run. It names no period, so that it outranks no attempt under any schedule.
_NO_RUN: Final = RunRecord()


class _Stage(Enum):
    """The stages of a run. At its deadline, each of the first three gives way to the next."""

    SAVING = auto()
    ANNOUNCING = auto()
    EXECUTING = auto()
    ENDING = auto()
    """The run has timed out or its tenure has ended, but its function has not returned."""


@dataclass(slots=True)
class _Run:
    record: RunRecord
    stage: _Stage
    deadline: float
    """The monotonic time at which the stage ends by itself."""
    started_at: float
    """The monotonic time that corresponds to ``record.started_ms``."""
    version: int = 0
    """The local version under which the record was published, or 0."""


@dataclass(slots=True)
class _Job:
    role: str
    schedule: Schedule | None
    timeout_seconds: float
    added_at: float
    """The monotonic time at which the application added the job."""
    period: tuple[int, int] = (0, 0)
    """The start and the end of the current period, which is cached because a cron search is slow."""
    omitted_ms: int = 0
    """The start of the last period that was logged as omitted."""
    run: _Run | None = None
    failure_count: int = 0
    """The number of consecutive attempts that have failed on this member."""
    finished_token: int = 0
    """The tenure in which a job without a schedule has returned."""


class Scheduler:
    """The local jobs. The engine calls :meth:`step` after every event, when the leaders are final.

    Attributes:
        records: The latest run of each job in the cluster.
        timer: The time at which :meth:`step` must be called, even if nothing else happens.
    """

    def __init__(self, core: CoreInterface, leadership: Leadership, saved: Mapping[str, RunRecord]) -> None:
        self._core, self._leadership = core, leadership
        self.records = RunRecords(core)
        self.records.merge(saved)
        self.timer = Timer(core)
        self._jobs: dict[str, _Job] = {}
        self._saved = self.records.highest
        """The records that were last sent to the disk."""
        self._led_roles: set[str] = set()
        self._is_stopping = False
        self._exchange_at = NEVER
        self._needs_step = True

    # -- input -------------------------------------------------------------------------------------------------------

    def handle_events(self, events: Iterable[MembershipEvent]) -> None:
        """Learn of the records in changes to the cluster view."""
        self._needs_step |= self.records.handle_events(events)

    def start_round(self) -> None:
        """Schedule a check of what depends on the wall clock, which may be adjusted at any time."""
        if self._jobs or self.records.highest:
            self.records.start_round()
            self._needs_step = True

    def handle(self, event: JobEvent) -> list[JobEffect]:
        """Apply a request or a report from the shell."""
        self._needs_step = True
        match event:
            case JobAdded(role, schedule, timeout_seconds):
                self._add(_Job(role, schedule, timeout_seconds, self._core.now.monotonic))
            case HigherTokenReported(role, token):
                self._leadership.record_stored_token(role, token)
            case JobsStopping():
                self._is_stopping = True
            case RecordsSaved(records, previous):
                self._handle_save(records, previous)
            case GuardExpired(role):
                if (run := self._jobs[role].run) is not None and run.stage is _Stage.EXECUTING:
                    run.deadline = self._core.now.monotonic
            case RunFinished(role, outcome):
                return self._finish(self._jobs[role], outcome)
        return []

    def _add(self, job: _Job) -> None:
        self._jobs[job.role] = job
        # A process that crashes cannot pass its role on. If it restarts quickly, it would get every attempt.
        last = self.records.highest.get(job.role, _NO_RUN)
        self._leadership.add_role(job.role, passed_token=last.token if last.crash_count else 0)

    def _handle_save(self, records: Mapping[str, RunRecord], previous: Mapping[str, RunRecord]) -> None:
        self.records.merge(previous)
        for role, job in self._jobs.items():
            run = job.run
            if run is None or run.stage is not _Stage.SAVING or records.get(role) != run.record:
                continue
            run.deadline = self._core.now.monotonic
            # Workers of one machine share the file. One that has not been discovered yet may have been first.
            other = previous.get(role)
            if other is not None and (other.period_ms, other.attempt) == (run.record.period_ms, run.record.attempt):
                job.run = None

    # -- steps -------------------------------------------------------------------------------------------------------

    def step(self, *, have_leaders_changed: bool) -> list[JobEffect]:
        """Advance the jobs, publish and save the records, and return the effects."""
        if not (self._needs_step or have_leaders_changed or self.timer.has_fired):
            return []
        self._needs_step = False
        self.timer.clear()
        effects: list[JobEffect] = []
        for job in self._jobs.values():
            if job.run is not None:
                effects += self._advance(job, job.run)
            if job.run is None and not self._is_stopping and self._leadership.may_start_work(job.role):
                effects += self._plan(job)
        self._publish_if_possible()
        if self.records.highest != self._saved:
            self._saved = self.records.highest
            effects.append(SaveRecords(self._saved))
        return effects

    def prepare_shutdown(self) -> list[JobEffect]:
        """Record the runs as interrupted, and publish that while this generation still can."""
        effects: list[JobEffect] = []
        for job in self._jobs.values():
            if job.run is not None:
                # Without a run, the member may not have joined. It then rejects a request to leave, and continues.
                self._is_stopping = True
                effects += self._interrupt(job, job.run)
        self._publish()
        self._needs_step = True
        return effects

    def _publish_if_possible(self) -> None:
        # A forced version advances the heartbeat, which must not outrun the clock. Only a resignation cannot wait.
        has_resigned = not all(map(self._leadership.get_token, self._led_roles))
        if has_resigned or self._core.has_free_version:
            self._publish()

    def _publish(self) -> None:
        self._led_roles = set(filter(self._leadership.get_token, self._jobs))
        version = self._core.publish({ApplicationState.JOB_RUNS: self.records.build_value(self._led_roles)})
        for job in self._jobs.values():
            if job.run is not None and job.run.stage is _Stage.ANNOUNCING and not job.run.version:
                job.run.version = version

    def _ensure_current_view(self) -> bool:
        """Return True if the view is current, and otherwise request the exchanges that make it so."""
        if self._core.is_view_current:
            return True
        self._needs_step = True
        if self.timer.has_come(self._exchange_at):
            self._exchange_at = self._core.now.monotonic + self._core.local.interval_seconds / 2
            self._core.refresh_view()
        return False

    # -- before a run ------------------------------------------------------------------------------------------------

    def _plan(self, job: _Job) -> list[JobEffect]:
        """As the leader, record an unfinished attempt as lost, or start the attempt that is due."""
        last = self.records.highest.get(job.role, _NO_RUN)
        if job.schedule is not None:
            self._update_period(job, job.schedule)
            if last.period_ms >= job.period[1]:  # A leader whose clock is ahead has been through this period.
                return []
        # A leader that wakes from a pause must learn of its successor before it blames anybody or runs anything.
        if last.outcome == Outcome.RUNNING:
            return self._record_loss(job, last) if self._ensure_current_view() else []
        return self._plan_call(job, last) if job.schedule is None else self._plan_period(job, last)

    def _plan_call(self, job: _Job, last: RunRecord) -> list[JobEffect]:
        """Call a job without a schedule, unless it has returned in this tenure."""
        if job.finished_token == self._leadership.get_token(job.role):
            return []
        return self._start(job, last, _continue_after(last, self._build_first_attempt(job, last)))

    def _plan_period(self, job: _Job, last: RunRecord) -> list[JobEffect]:
        """Start the current period if it is due, and otherwise continue the recorded one."""
        first = self._build_first_attempt(job, last)
        if self._is_due(job, last):
            # The delay of an outage must outlast the return of a leader, or a broken worker would resolve the alert.
            owed_ms = min(last.due_ms, first.started_ms) if last.is_periodic else first.started_ms
            return self._start(job, last, first._replace(owed_ms=owed_ms))
        effects = self._correct_next_run(job, last) + self._report_omitted_period(job, last)
        if not last.is_settled:
            retry = first._replace(
                period_ms=last.period_ms,
                attempt=_increment(last.attempt),
                owed_ms=last.owed_ms,
                spent_count=last.spent_count,
                lost_count=last.lost_count,
            )
            effects += self._start(job, last, retry)
        return effects

    def _update_period(self, job: _Job, schedule: Schedule) -> None:
        """Make ``job.period`` the current period, and request a step at its end."""
        now = self._core.now
        if not job.period[0] <= now.wall_ms < job.period[1]:
            job.period = schedule.find_period(now.wall_ms)
        self.timer.wake_at(now.monotonic + max(0.001, job.period[1] / 1000 - now.wall))

    def _build_first_attempt(self, job: _Job, last: RunRecord) -> RunRecord:
        start_ms, end_ms = job.period
        return RunRecord(
            period_ms=start_ms,
            attempt=1,
            outcome=Outcome.RUNNING,
            token=self._leadership.get_token(job.role),
            next_ms=end_ms,
            started_ms=self._core.now.wall_ms,
            owed_ms=start_ms,
            crash_count=last.crash_count,
        )

    def _is_due(self, job: _Job, last: RunRecord) -> bool:
        """Return True if the current period of a periodic job takes the place of the recorded one."""
        now, start_ms = self._core.now, job.period[0]
        # Only the latest period is recorded, so an earlier one may have succeeded already.
        if start_ms <= last.period_ms:
            return False
        # A period that was announced is made up after an outage, however old it is.
        if last.is_periodic and last.next_ms <= start_ms:
            return True
        added_ms = now.wall_ms - round(1000 * (now.monotonic - job.added_at))
        return added_ms - start_ms <= FIRST_PERIOD_AGE_MS_MAX

    def _correct_next_run(self, job: _Job, last: RunRecord) -> list[JobEffect]:
        """Let the recorded period end with the current one, so that all members know when a run is owed.

        A job without a periodic record gets a SCHEDULED record.

        Returns:
            The report of any overdue runs that the old record announced.
        """
        if last.next_ms == job.period[1] or not self._ensure_current_view():
            return []
        # The calls of a job without a schedule must not turn into attempts that are retried.
        record = last if last.is_periodic else _NO_RUN._replace(period_ms=last.period_ms)
        revision, token = _increment(record.revision), self._leadership.get_token(job.role)
        self.records.merge({job.role: record._replace(revision=revision, token=token, next_ms=job.period[1])})
        return _report_skips(job, last, self._core.now.wall_ms)

    def _report_omitted_period(self, job: _Job, last: RunRecord) -> list[JobEffect]:
        """Warn once about a current period that is not due, unless ``last`` is one of its attempts."""
        start_ms = job.period[0]
        is_attempted = last.period_ms == start_ms and last.attempt > 0
        if is_attempted or job.omitted_ms == start_ms or not self._ensure_current_view():
            return []
        job.omitted_ms = start_ms
        text = (
            f"the job {job.role!r} starts no run for its period of {_format_time(start_ms)}, which began before the "
            f"job was added with this schedule; its next run is at {_format_time(job.period[1])}"
        )
        return [Warn(None, text)]

    def _start(self, job: _Job, last: RunRecord, attempt: RunRecord) -> list[JobEffect]:
        """Send ``attempt`` to the disk, unless it must still wait."""
        start_at = self.records.ended_at.get(job.role, NEVER) + _compute_delay(last, attempt.period_ms)
        if not (self.timer.has_come(start_at) and self._ensure_current_view()):
            return []
        # Until it is on disk, the attempt is kept out of the records that are published.
        now = self._core.now.monotonic
        job.run = _Run(attempt, _Stage.SAVING, deadline=now + RECORD_WAIT_SECONDS, started_at=now)
        self.timer.wake_at(job.run.deadline)
        effects = _report_skips(job, last, attempt.period_ms)
        if attempt.period_ms > last.period_ms and not last.is_settled:
            effects += _report_abandonment(job.role, last)
        return [*effects, SaveRecords({job.role: attempt})]

    def _record_loss(self, job: _Job, last: RunRecord) -> list[JobEffect]:
        """Record that the attempt of another tenure has not finished."""
        is_stable = not last.is_periodic and self._core.now.wall_ms - last.started_ms > 1000 * STABLE_SECONDS
        crash_count = 1 if is_stable else min(last.crash_count + 1, len(CRASH_SECONDS))
        self.timer.wake_at(self._core.now.monotonic)
        record = last._replace(crash_count=crash_count, lost_count=_increment(last.lost_count))
        return self._record(job, record, Outcome.LOST)

    # -- during a run ------------------------------------------------------------------------------------------------

    def _advance(self, job: _Job, run: _Run) -> list[JobEffect]:
        if run.stage is _Stage.ENDING:
            if self.timer.has_come(run.deadline):
                # A thread cannot be cancelled, so only another member can run the job until it returns.
                run.deadline = math.inf
                self._leadership.set_suspended(job.role, is_suspended=True)
            return []
        if self._leadership.get_token(job.role) != run.record.token:
            return self._interrupt(job, run)
        if run.stage is _Stage.EXECUTING:
            return self._supervise(job, run)
        # A run that has waited through a pause or a partition must not start long after its period.
        is_outdated = 0 < run.record.next_ms < self._core.now.wall_ms - 1000 * 2 * RECORD_WAIT_SECONDS
        if self._is_stopping or is_outdated:
            return self._interrupt(job, run)
        return self._announce(job, run)

    def _announce(self, job: _Job, run: _Run) -> list[JobEffect]:
        """Wait until the record is on disk and on a peer, and then execute the run."""
        self._needs_step = True  # Any reply may be the acknowledgment.
        if run.stage is _Stage.SAVING:
            if not self.timer.has_come(run.deadline):
                return []
            self.records.merge({job.role: run.record})
            self._enter(run, _Stage.ANNOUNCING, RECORD_WAIT_SECONDS)
        if self.records.highest.get(job.role) != run.record:  # Another leader has made this attempt, or a later one.
            job.run = None
            return []
        is_acknowledged = not self._core.live_peers or self._core.is_acknowledged(run.version)
        if not (is_acknowledged or self.timer.has_come(run.deadline)):
            return []
        # The wait may have been long enough for a pause or a partition.
        if self._leadership.may_start_work(job.role) and self._ensure_current_view():
            return self._execute(job, run)
        return []

    def _execute(self, job: _Job, run: _Run) -> list[JobEffect]:
        now, record = self._core.now, run.record
        self._enter(run, _Stage.EXECUTING, job.timeout_seconds)
        if job.schedule is not None:
            # Without a timeout, a process that hangs during a run must still lose the role eventually.
            period_deadline = now.monotonic + max(STABLE_SECONDS, record.next_ms / 1000 - now.wall)
            self._leadership.set_busy(job.role, period_deadline if run.deadline == math.inf else run.deadline)
        return [StartRun(job.role, record.token, record.period_ms, record.attempt)]

    def _supervise(self, job: _Job, run: _Run) -> list[JobEffect]:
        # A leader on the other side of a partition may have written a higher record, but this run goes on.
        # Without a current view, the record could be that of a successor.
        last = self.records.highest.get(job.role, _NO_RUN)
        if last != run.record and self._ensure_current_view():
            if job.schedule is None:
                run.record = run.record._replace(period_ms=_choose_period_after(last, self._core.now.wall_ms))
            elif last.period_ms == run.record.period_ms and last.outcome != Outcome.SUCCEEDED:
                run.record = run.record._replace(attempt=last.attempt, revision=_increment(last.revision))
            self.records.merge({job.role: run.record})
        return self._end(job, run, Outcome.TIMED_OUT) if self.timer.has_come(run.deadline) else []

    def _end(self, job: _Job, run: _Run, outcome: Outcome) -> list[JobEffect]:
        self._enter(run, _Stage.ENDING, STUCK_SECONDS)
        return [EndRun(job.role), *self._conclude(job, run, outcome)]

    def _enter(self, run: _Run, stage: _Stage, seconds: float) -> None:
        run.stage, run.deadline = stage, self._core.now.monotonic + seconds
        self.timer.wake_at(run.deadline)

    def _interrupt(self, job: _Job, run: _Run) -> list[JobEffect]:
        if run.stage is _Stage.EXECUTING:
            return self._end(job, run, Outcome.INTERRUPTED)
        if run.stage in (_Stage.SAVING, _Stage.ANNOUNCING):
            job.run = None
            return self._conclude(job, run, Outcome.INTERRUPTED)
        return []

    # -- after a run -------------------------------------------------------------------------------------------------

    def _finish(self, job: _Job, outcome: Outcome) -> list[JobEffect]:
        run, job.run = job.run, None
        self._leadership.set_suspended(job.role, is_suspended=False)
        if run is None:
            return []
        if outcome is Outcome.SUCCEEDED:
            # Record the end, or a long run would leave its job overdue. It is derived from the duration, because a wall
            # clock that has briefly jumped ahead would hide the next outage. A lasting jump makes the job overdue once.
            duration_ms = round(1000 * (self._core.now.monotonic - run.started_at))
            run.record = run.record._replace(owed_ms=run.record.started_ms + duration_ms)
        if run.stage is _Stage.EXECUTING:
            return self._conclude(job, run, outcome)
        # A function that returns because it was told to has not done its work, and the shell reports that.
        if outcome is Outcome.SUCCEEDED and job.schedule is not None:
            return self._record(job, run.record, outcome)
        return []

    def _conclude(self, job: _Job, run: _Run, outcome: Outcome) -> list[JobEffect]:
        """Record the outcome of the local attempt, and pass the role on if it keeps failing."""
        now, record = self._core.now, run.record._replace(crash_count=0)
        if job.schedule is not None:
            self._leadership.set_busy(job.role, now.monotonic + RECOVERY_SECONDS)
        elif now.wall_ms - record.started_ms > 1000 * STABLE_SECONDS:
            job.failure_count = 0
        if outcome is Outcome.SUCCEEDED:
            job.failure_count, job.finished_token = 0, record.token
        elif outcome is not Outcome.INTERRUPTED:
            job.failure_count += 1
        # The loss of the role uses up an attempt only if the job may have caused it. Otherwise a deployment, or a
        # loss of the role before the call, could end the period.
        is_orderly_stop = self._is_stopping or self._core.local.status != Status.NORMAL
        has_started = run.stage not in (_Stage.SAVING, _Stage.ANNOUNCING)
        is_spent = outcome is not Outcome.INTERRUPTED or (has_started and not is_orderly_stop)
        effects = self._record(job, record, outcome, is_spent=is_spent)
        if job.failure_count >= FAILURES_MAX and self._leadership.pass_on(job.role):
            text = f"passing the role {job.role!r} on, because its job has failed {job.failure_count} times in a row"
            effects.append(Warn(f"pass {job.role}", text))
            job.failure_count = 0
        return effects

    def _record(self, job: _Job, record: RunRecord, outcome: Outcome, *, is_spent: bool = True) -> list[JobEffect]:
        """Record the end of an attempt, and abandon its period if that was the last one."""
        effects: list[JobEffect] = [Count("gossiper_job_runs_total", outcome.name.lower(), 1, "outcome")]
        # The shell logs an exception, and the end of a tenure is the normal end of a job without a schedule.
        if outcome in (Outcome.LOST, Outcome.TIMED_OUT) or (outcome is Outcome.INTERRUPTED and record.is_periodic):
            text = f"attempt {record.attempt} of the job {job.role!r} {_DESCRIPTIONS[outcome]}"
            effects.append(Warn(None, text))
        if is_spent:
            record = record._replace(spent_count=_increment(record.spent_count))
        if outcome is not Outcome.SUCCEEDED and _is_exhausted(record, job.schedule):
            outcome = Outcome.ABANDONED
            effects += _report_abandonment(job.role, record)
        self.records.merge({job.role: record._replace(outcome=outcome, ended_ms=self._core.now.wall_ms)})
        return effects


_DESCRIPTIONS: Final = {
    Outcome.LOST: "was lost, because its member has crashed or is unreachable",
    Outcome.TIMED_OUT: "has timed out",
    Outcome.INTERRUPTED: "was interrupted, because this member has stopped or lost the role",
}


def _increment(count: int) -> int:
    """Return the next count that peers accept in a record."""
    return min(count + 1, TOKEN_MAX)


def _is_exhausted(record: RunRecord, schedule: Schedule | None) -> bool:
    """Return True if the period of ``record`` has had its last attempt."""
    if schedule is None or not record.is_periodic:
        return False
    return record.spent_count > schedule.retries or record.lost_count >= LOST_ATTEMPTS_MAX


def _compute_delay(last: RunRecord, period_ms: int) -> float:
    """Return the seconds to wait between the end of ``last`` and an attempt for ``period_ms``."""
    # An interruption is no sign of an outage, and a delay could cost a short period.
    if last.outcome in (Outcome.SUCCEEDED, Outcome.INTERRUPTED):
        return 0.0
    seconds = CRASH_SECONDS[min(last.crash_count, len(CRASH_SECONDS) - 1)]
    if last.is_periodic and last.period_ms == period_ms:
        return max(seconds, RETRY_SECONDS[min(last.spent_count, len(RETRY_SECONDS)) - 1])
    if not last.is_periodic and last.outcome in (Outcome.FAILED, Outcome.TIMED_OUT):
        return RESTART_SECONDS[min(last.attempt, len(RESTART_SECONDS)) - 1]
    return seconds


def _continue_after(last: RunRecord, first: RunRecord) -> RunRecord:
    """Return the next attempt of a job without a schedule. The attempts of a series of failures are numbered."""
    attempt = 1
    if not last.is_periodic and last.outcome in (Outcome.FAILED, Outcome.TIMED_OUT):
        was_stable = first.started_ms - last.started_ms > 1000 * STABLE_SECONDS
        attempt = 1 if was_stable else _increment(last.attempt)
    return first._replace(period_ms=_choose_period_after(last, first.started_ms), attempt=attempt)


def _choose_period_after(last: RunRecord, now_ms: int) -> int:
    return max(now_ms, last.period_ms + 1)


def _report_skips(job: _Job, last: RunRecord, until_ms: int) -> list[JobEffect]:
    """Report the periods that were due after ``last`` and before ``until_ms``, when that record is replaced."""
    if not last.is_periodic or last.next_ms >= until_ms:
        return []
    # The announced period counts even if the schedule that announced it has been replaced.
    later_starts_ms = () if job.schedule is None else job.schedule.iterate_starts(last.next_ms)
    starts_ms = takewhile(lambda start_ms: start_ms < until_ms, chain([last.next_ms], later_starts_ms))
    count = len(list(islice(starts_ms, SKIPS_COUNTED_MAX)))
    text = (
        f"the job {job.role!r} has skipped {format_count(count, 'period')} since {_format_time(last.next_ms)}, "
        "because no leader was ready, an earlier run had not finished, or the job had crashed repeatedly"
    )
    return [Count("gossiper_job_periods_skipped_total", job.role, count, "role"), Warn(None, text)]


def _report_abandonment(role: str, record: RunRecord) -> list[JobEffect]:
    period = _format_time(record.period_ms)
    text = f"the job {role!r} has abandoned the period of {period} after {format_count(record.attempt, 'attempt')}"
    return [Count("gossiper_job_periods_abandoned_total", role, 1, "role"), Warn(None, text)]


def _format_time(time_ms: int) -> str:
    return to_datetime(time_ms).isoformat(timespec="seconds")
