"""The inputs and outputs that jobs add to those of the membership engine."""

from collections.abc import Mapping
from dataclasses import dataclass

from gossiper.coordination.jobs.periods import Schedule
from gossiper.coordination.jobs.records import Outcome, RunRecord
from gossiper.core.model.effects import Count, Warn

# -- events ------------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class JobAdded:
    """The application has a job for ``role``. Without a schedule, the job runs for the whole tenure."""

    role: str
    schedule: Schedule | None
    timeout_seconds: float


@dataclass(slots=True)
class HigherTokenReported:
    """A report that the application's store holds ``token`` for ``role``, and rejects lower ones."""

    role: str
    token: int


@dataclass(slots=True)
class RunFinished:
    """The function that ``StartRun`` called has returned, or has raised an exception."""

    role: str
    outcome: Outcome


@dataclass(slots=True)
class GuardExpired:
    """The running job of ``role`` has not reported progress in time."""

    role: str


@dataclass(slots=True)
class RecordsSaved:
    """``records`` have been merged into the file, which held ``previous``. This is also reported after a failure."""

    records: Mapping[str, RunRecord]
    previous: Mapping[str, RunRecord]


@dataclass(slots=True)
class JobsStopping:
    """The member is about to stop, so no further run may start."""


JobEvent = JobAdded | HigherTokenReported | RunFinished | GuardExpired | RecordsSaved | JobsStopping

# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class StartRun:
    """Call the function of the job of ``role``, then report RunFinished."""

    role: str
    token: int
    period_ms: int
    attempt: int


@dataclass(slots=True)
class EndRun:
    """Tell the running function of ``role`` to return, and cancel it if it is a coroutine."""

    role: str


@dataclass(slots=True)
class SaveRecords:
    """Merge ``records`` into the file of job runs, then report RecordsSaved."""

    records: Mapping[str, RunRecord]


JobEffect = StartRun | EndRun | SaveRecords | Count | Warn
