"""Writes the planned changes of several tables to the target database, in an order that satisfies its constraints.

A pass writes rows from the parents down, and then deletes rows from the children up. Rows that a constraint rejects
are retried in the next pass. When passes stop making progress, the rest is tried in one joint transaction.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

import numpy as np

from gossiper_tools.tablediff.checks import Progress
from gossiper_tools.tablediff.errors import Cause, ConnectionLostError, TablesError
from gossiper_tools.tablediff.iblt import U64
from gossiper_tools.tablediff.jobs import TableJob, sort_parents_first
from gossiper_tools.tablediff.prerequisites import Prerequisites
from gossiper_tools.tablediff.undo_file import UndoFile
from gossiper_tools.tablediff.writing import UNRESOLVED, Batch, Writer

#: The maximum number of passes. Only a chain of cascading references that cannot be suspended needs many.
_PASSES_MAX: Final = 100
#: The maximum number of rows in a joint transaction. Their keys are kept in memory, and they are locked together.
_JOINT_ROWS_MAX: Final = 1_000_000


class Applier:
    """Applies the changes of ``jobs`` to the target database."""

    def __init__(self, jobs: Sequence[TableJob], undo_file: UndoFile | None, progress: Progress) -> None:
        self._prerequisites = Prerequisites(jobs)
        self._jobs = sort_parents_first(jobs)
        self._job_by_target = {job.target: job for job in self._jobs}
        self._writer = Writer(self._record_commit, self._prerequisites.find_blocked, undo_file)
        self._progress = progress

    def apply(self) -> None:
        """Write every row that can be written, and record in its job why the others cannot."""
        self._progress.start_step("writing rows", self._count_pending())
        for _ in range(_PASSES_MAX):
            initial_count = self._count_pending()
            self._run_pass()
            # A pass that leaves most rows pending suggests that they wait for each other.
            if initial_count / 2 < self._count_pending() <= _JOINT_ROWS_MAX:
                self._run_joint_transaction()
            if self._count_pending() in (0, initial_count):
                return

    def _count_pending(self) -> int:
        return sum(len(job.changes.keys) for job in self._jobs if job.error is None)

    def _run_pass(self) -> None:
        for job in self._jobs:
            self._write_table(job, job.changes.upsert_keys)
        for job in reversed(self._jobs):
            self._write_table(job, job.changes.delete_keys)
        self._keep_retryable_rows()

    def _write_table(self, job: TableJob, keys: U64) -> None:
        if job.error is None:
            started_at = time.monotonic()
            with job.catch_errors():
                for batch in job.build_batches(keys):
                    self._write([batch], is_joint=False)
            job.writing_seconds += time.monotonic() - started_at

    def _run_joint_transaction(self) -> None:
        jobs = [job for job in self._jobs if job.error is None and len(job.changes.keys)]
        started_at = time.monotonic()
        try:
            with ExitStack() as stack:
                batches = [batch for job in jobs for batch in job.build_batches(job.changes.keys, stack)]
                if batches:
                    self._write(batches, is_joint=True)
        except ConnectionLostError:
            raise
        except TablesError as error:
            for job in jobs:
                with job.catch_errors():
                    raise error  # noqa: TRY201 - Each job records the same error.
        for job in jobs:
            job.writing_seconds += (time.monotonic() - started_at) / len(jobs)
        self._keep_retryable_rows()

    def _write(self, batches: Sequence[Batch], *, is_joint: bool) -> None:
        for (target, key), rejection in self._writer.write(batches, is_joint=is_joint).items():
            rejections = self._job_by_target[target].rejections
            if rejection is not UNRESOLVED or key not in rejections:  # An earlier reason is more specific.
                rejections[key] = rejection

    def _keep_retryable_rows(self) -> None:
        for job in self._jobs:
            retryable = [key for key, item in job.rejections.items() if item.cause in (Cause.REFERENCE, Cause.UNIQUE)]
            job.changes = job.changes.exclude_keys(np.setdiff1d(job.changes.keys, np.array(retryable, np.uint64)))

    def _record_commit(self, batches: Sequence[Batch], is_confirmed: bool) -> None:
        for job in self._jobs:
            job.unconfirmed_count = 0
        for batch in batches:
            job = self._job_by_target[batch.target]
            if not is_confirmed:
                job.unconfirmed_count += len(batch.changes)
                continue
            job.record_commit(batch)
            self._progress.completed += len(batch.changes)
            self._prerequisites.record_commit([batch])
