"""The ground truth for a periodic job: every start and completion, by period.

These invariants hold under any fault:

1. The job never overlaps with itself in one process.
2. A period is aligned to the schedule, and its attempts are numbered from 1.
3. A machine that keeps its disk never starts the same attempt twice.
4. A member never starts a period after it could know that this or a later one has succeeded.

These hold among all members of a connected cluster, and otherwise within each process:

5. A period that has succeeded is not started again.
6. The attempts of a period have rising numbers.
7. A retry waits for the delay that follows the end of a failed attempt, and no period has more retries than allowed.

During deployments, which involve no fault, two members never lead at the same time.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from gossiper import Leader, Run
from peerkit.metrics import Metrics
from tests.simulation.jobs.plan import Failure, Family, Plan
from tests.simulation.process import Process
from tests.simulation.violation import Report, Violation

ROLE: Final = "report"
#: The documented delays before the first retries of a period.
RETRY_SECONDS: Final = (10.0, 60.0, 120.0)
#: The largest difference between two clocks without a fault. A retry on another member may be this much earlier.
_SKEW_SECONDS_MAX: Final = 0.8
#: How late a retry may be in a connected cluster, even if its leader has changed.
_LATE_SECONDS_MAX: Final = 5.0


@dataclass(eq=False, slots=True)
class Attempt:
    """One call of the job function. ``period`` is a Unix time in seconds, and the other times are the loop's."""

    endpoint: str
    process: Process
    token: int
    period: int
    number: int
    started_at: float
    ended_at: float = math.inf
    has_succeeded: bool = False
    has_raised: bool = False

    def __str__(self) -> str:
        return f"attempt {self.number} of period {self.period} on {self.endpoint}"


@dataclass(slots=True)
class Disk:
    """The facts that a machine must remember for as long as it keeps its disk."""

    attempts: set[tuple[int, int]] = field(default_factory=set)
    succeeded_period: int = 0


class Runs:
    """The history of all attempts."""

    def __init__(self, plan: Plan, report: Report, log: Callable[[str], None], counts: Counter[str]) -> None:
        self.plan, self.log = plan, log
        self._report, self._counts = report, counts
        self.history: list[Attempt] = []
        self.metrics: list[Metrics] = []
        """The metrics of every member that has ever run."""
        self.leader_changes: list[tuple[float, str, int]] = []
        """The time, the observer and the new token of each change of the leader. The token is 0 for a vacancy."""
        self.crash_requests: asyncio.Queue[str] = asyncio.Queue()
        """The endpoints whose job is killing its process."""
        self.is_repaired = False
        """Whether the cause of the job's failures has been removed."""
        self._leaders: set[str] = set()
        """The endpoints that name themselves as the leader."""

    def change_leader(self, observer: str, leader: Leader | None) -> None:
        """Check and record that ``observer`` names another leader, or none."""
        self.log(f"{observer} names {leader and leader.endpoint} as the leader")
        self.leader_changes.append((asyncio.get_running_loop().time(), observer, leader.token if leader else 0))
        if leader is not None and leader.is_local:
            self._leaders.add(observer)
        else:
            self._leaders.discard(observer)
        # Two leaders repeat a run only if one is due at that moment, which few seeds would meet.
        if len(self._leaders) > 1 and self.plan.family is Family.DEPLOYMENTS:
            self._report(Violation("two_leaders", f"{sorted(self._leaders)} lead a healthy cluster"))

    def start(self, endpoint: str, process: Process, run: Run, disk: Disk, succeeded_period: int) -> Attempt:
        """Check and record a start. ``succeeded_period`` is the latest success that the member has reported."""
        now = asyncio.get_running_loop().time()
        attempt = Attempt(endpoint, process, run.token, round(run.period.timestamp()), run.attempt, now)
        self.log(f"{attempt} starts with token {run.token}")
        self._counts["runs started"] += 1
        if attempt.period % self.plan.period_seconds or attempt.number < 1:
            self._report(Violation("invalid_run", str(attempt)))
        if (attempt.period, attempt.number) in disk.attempts:
            self._report(Violation("attempt_repeated", f"{attempt} has already started on this machine"))
        disk.attempts.add((attempt.period, attempt.number))
        if attempt.period <= (known := max(succeeded_period, disk.succeeded_period)):
            self._report(Violation("known_success_repeated", f"{attempt} starts although {known} has succeeded"))
        for earlier in self.history:
            self._compare(earlier, attempt)
        self._check_retry(attempt)
        self.history.append(attempt)
        return attempt

    def _compare(self, earlier: Attempt, attempt: Attempt) -> None:
        is_same_process = earlier.process is attempt.process
        if is_same_process and earlier.ended_at == math.inf:
            self._report(Violation("runs_overlap", f"{attempt} starts during {earlier}"))
        is_connected = self.plan.family in (Family.DEPLOYMENTS, Family.FAILURES)
        if earlier.period != attempt.period or not (is_same_process or is_connected):
            return
        if earlier.has_succeeded:
            self._report(Violation("success_repeated", f"{attempt} starts after the success of {earlier}"))
        elif attempt.number <= earlier.number:
            self._report(Violation("attempt_repeated", f"{attempt} starts after {earlier}"))

    def _check_retry(self, attempt: Attempt) -> None:
        earlier = [each for each in self.history if each.period == attempt.period]
        if not earlier:
            return
        last = earlier[-1]
        is_same_process = last.process is attempt.process
        if self.plan.family is Family.FAILURES:
            failure_count = len(earlier)
        elif last.has_raised and is_same_process and attempt.number == last.number + 1:
            failure_count = 1  # Under other faults, the member may not know of the other failures.
        else:
            return
        if failure_count > self.plan.retries:
            self._report(Violation("too_many_retries", str(attempt)))
            return
        # A function that is stuck returns long after its attempt has ended.
        ended_at = min(last.ended_at, last.started_at + (self.plan.timeout_seconds or math.inf))
        if self.plan.failure is Failure.CRASH:
            ended_at = last.started_at
        excess_seconds = attempt.started_at - ended_at - RETRY_SECONDS[failure_count - 1]
        if excess_seconds < (-0.001 if is_same_process else -_SKEW_SECONDS_MAX):
            self._report(Violation("early_retry", f"{attempt} starts {-excess_seconds:.3f} s early"))
        if self.plan.family is Family.FAILURES and last.has_raised and excess_seconds > _LATE_SECONDS_MAX:
            self._report(Violation("late_retry", f"{attempt} starts {excess_seconds:.3f} s late"))

    def finish(self, attempt: Attempt, *, has_succeeded: bool) -> None:
        """Record that the function has returned, raised an exception or been cancelled."""
        attempt.ended_at, attempt.has_succeeded = asyncio.get_running_loop().time(), has_succeeded
        self.log(f"{attempt} {'succeeds' if has_succeeded else 'ends without success'}")
        self._counts["runs completed"] += has_succeeded

    def list_successes(self, since: float = 0.0) -> list[Attempt]:
        """Return the successful attempts that started at or after ``since``."""
        return [attempt for attempt in self.history if attempt.has_succeeded and attempt.started_at >= since]

    def list_missed_periods(self) -> list[int]:
        """Return the periods without a success between the first start and the last success."""
        periods = {attempt.period for attempt in self.list_successes()}
        candidates = range(self.history[0].period, max(periods, default=0), self.plan.period_seconds)
        return [period for period in candidates if period not in periods]

    def count_periods(self, kind: str) -> int:
        """Return the number of periods that all members together have counted as "skipped" or "abandoned"."""
        return round(sum(each.value(f"gossiper_job_periods_{kind}_total", role=ROLE) for each in self.metrics))

    def check_missed_periods_are_counted(self) -> None:
        """Check that no period was missed silently."""
        missed, count = self.list_missed_periods(), self.count_periods("skipped") + self.count_periods("abandoned")
        self._counts["periods missed"] += len(missed)
        if count < len(missed):
            self._report(Violation("silent_skip", f"the periods {missed} were missed, but {count} were counted"))
