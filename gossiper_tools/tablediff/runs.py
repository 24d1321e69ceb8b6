"""Runs the jobs of a repair or an undo in rounds of planning, writing and comparing, and reports their results."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from gossiper_tools.tablediff.applying import Applier
from gossiper_tools.tablediff.checks import Progress
from gossiper_tools.tablediff.dialects.target import Action
from gossiper_tools.tablediff.errors import Outcome, Risk, TablesError
from gossiper_tools.tablediff.jobs import TableJob
from gossiper_tools.tablediff.undo_file import UndoFile

J = TypeVar("J", bound=TableJob)

#: The maximum number of times that the differing rows are written and the tables are compared again.
_ROUNDS_MAX: Final = 4
#: The maximum number of unrepaired rows that are listed in the result.
_REPORTED_ROWS_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class UnrepairedRow:
    """A row that could not be repaired.

    Attributes:
        key: The row's key values as text, by column name.
        reason: A human-readable explanation of why the row was skipped.
    """

    key: dict[str, str | None]
    reason: str


@dataclass(frozen=True, slots=True)
class TableRepair:
    """The result of a table repair. In a dry run, the counts describe what would be written.

    Attributes:
        table: The name of the table.
        inserted: The number of rows inserted in the target.
        updated: The number of rows updated in the target.
        deleted: The number of rows deleted from the target.
        remaining: The number of rows that still differ. In a dry run, this includes the rows that would be repaired.
        unrepaired_rows: Up to 20 of the rows that could not be repaired, with the reasons.
        outcome: ``equal``, ``different``, ``undecided`` as for a comparison, or ``skipped`` after an ``error``.
        writing_seconds: The time spent reading and writing the repaired rows, excluding the comparisons.
        notes: The triggers that do not fire, the sequences that are or are not advanced, and the accepted risks.
        error: The reason why the repair of this table ended early, or None. The counts cover the earlier writes.
        unconfirmed: The number of further rows that may have been written, because a commit was interrupted.
    """

    table: str
    inserted: int
    updated: int
    deleted: int
    remaining: int
    unrepaired_rows: tuple[UnrepairedRow, ...]
    outcome: str
    writing_seconds: float = 0.0
    notes: tuple[str, ...] = ()
    error: str | None = None
    unconfirmed: int = 0

    @property
    def completed(self) -> bool:
        """True if the two tables are now equal."""
        return self.outcome == Outcome.EQUAL


def format_counts(result: TableRepair) -> str:
    """Return the numbers of inserted, updated and deleted rows as text."""
    text = f"{result.inserted:,} inserted, {result.updated:,} updated, {result.deleted:,} deleted"
    return f"{text}, and possibly {result.unconfirmed:,} more in an unconfirmed commit" if result.unconfirmed else text


class Run(ABC, Generic[J]):
    """The jobs of one command. Their results remain available if it is interrupted."""

    def __init__(self, *, apply: bool = True) -> None:
        self.progress: Final = Progress()
        self.jobs: list[J] = []
        self._apply = apply

    @abstractmethod
    def compare(self, jobs: Sequence[J]) -> None:
        """Compare the tables of ``jobs`` with their sources."""

    def list_active_jobs(self) -> list[J]:
        """Return the jobs that no error has ended."""
        return [job for job in self.jobs if job.error is None]

    def plan(self) -> None:
        """Decide which rows of each table to write."""
        self.progress.start_step("planning")
        for job in self.list_active_jobs():
            with job.catch_errors():
                job.plan()

    def write(self, undo_file: UndoFile | None) -> None:
        """Write and compare again, until nothing differs that another round could repair."""
        for round_number in range(_ROUNDS_MAX):
            self.plan()
            Applier(self.jobs, undo_file, self.progress).apply()
            jobs = self.list_active_jobs()
            has_written = not all(job.is_verified for job in jobs)
            if has_written and Risk.TRIGGERS in jobs[0].database.allowed_risks:
                self.compare(jobs)  # A trigger may have written to any table.
            else:
                self.compare([job for job in jobs if not job.is_verified or job.has_fresh_differences()])
            is_stuck = round_number > 0 and not has_written
            if is_stuck or not any(job.has_fresh_differences() for job in self.list_active_jobs()):
                return

    def build_results(self) -> list[TableRepair]:
        """Return the result of each job."""
        return [self._build_result(job) for job in self.jobs]

    def _build_result(self, job: TableJob) -> TableRepair:
        unrepaired: list[UnrepairedRow] = []
        if job.error is None:
            keys = job.difference.keys.tolist() if self._apply else sorted(job.rejections)
            # One row for each distinct reason comes first, so that a frequent reason does not hide the others.
            examples = {job.rejections.get(key): key for key in reversed(keys)}
            reported = list(dict.fromkeys((*sorted(examples.values()), *keys[:_REPORTED_ROWS_MAX])))
            with job.catch_errors():
                unrepaired = [UnrepairedRow(*row) for row in job.describe_rows(reported[:_REPORTED_ROWS_MAX])]
        return self._summarize(job, job.error, unrepaired)

    def _summarize(self, job: TableJob, error: TablesError | None, unrepaired: Sequence[UnrepairedRow]) -> TableRepair:
        return TableRepair(
            table=job.label,
            inserted=job.counts[Action.INSERT],
            updated=job.counts[Action.UPDATE],
            deleted=job.counts[Action.DELETE],
            remaining=job.remaining_count + (0 if self._apply else job.counts.total()),
            unrepaired_rows=tuple(unrepaired),
            outcome=(job.outcome if error is None else Outcome.SKIPPED).value,
            writing_seconds=job.writing_seconds,
            notes=tuple(job.notes),
            error=None if error is None else str(error),
            unconfirmed=job.unconfirmed_count,
        )

    def list_partial_results(self) -> list[TableRepair]:
        """Return the results of the tables that were written before the repair was interrupted."""
        jobs = [job for job in self.jobs if self._apply and (job.counts.total() or job.unconfirmed_count)]
        return [
            self._summarize(job, job.error or TablesError("interrupted before the table was verified"), ())
            for job in jobs
        ]

    @contextmanager
    def note_partial_results(self) -> Iterator[None]:
        """Add the number of written rows to any exception that leaves the block."""
        try:
            yield
        except BaseException as error:
            for result in self.list_partial_results():
                error.add_note(f"{result.table}: {format_counts(result)}")
            raise
