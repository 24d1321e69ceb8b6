"""Holds the state of one table's repair, and turns its differing rows into batches of changes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from gossiper_tools.tablediff.dialects import create_target
from gossiper_tools.tablediff.dialects.base import Database, batch_keys
from gossiper_tools.tablediff.dialects.target import Action, Target, WriteRequest
from gossiper_tools.tablediff.difference import TableDifference
from gossiper_tools.tablediff.errors import (
    Cause,
    ConnectionLostError,
    Outcome,
    Rejection,
    Risk,
    TableRejectedError,
    TablesError,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.iblt import U64, is_in
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Selection
from gossiper_tools.tablediff.spool import RowSpool
from gossiper_tools.tablediff.values import Row, describe_key
from gossiper_tools.tablediff.writing import BATCH_BYTES_MAX, LOOKUP_VALUES_MAX, MODIFIED, Batch, Change

#: The number of rows per transaction. A concurrent write to one of these rows waits a few tenths of a second.
ROWS_PER_BATCH: Final = 5_000


@dataclass(frozen=True, slots=True, eq=False)
class ChangeSet:
    """The changes that make the target table match the source table."""

    upsert_keys: U64
    """The keys of the rows to insert or update."""
    delete_keys: U64
    """The keys of the rows to delete."""

    @property
    def keys(self) -> U64:
        """The keys of all rows to insert, update or delete."""
        return np.concatenate((self.upsert_keys, self.delete_keys))

    def exclude_keys(self, keys: U64) -> ChangeSet:
        """Return the changes whose keys are not in ``keys``."""
        return ChangeSet(*(part[~is_in(part, keys)] for part in (self.upsert_keys, self.delete_keys)))


class TableJob(ABC):
    """The work that makes one table equal to its source, which is another table or an undo file.

    Attributes:
        database: The database that is written.
        selection: The columns of the table that is written. It is available once the table ``is_compared``.
        difference: The rows that differed at the last comparison, with those of the source first.
        outcome: The result of the last comparison.
        table_name: The table that is written, if that is known.
        reused_keys: The keys that are known to belong to another row in the target than in the source.
        missing_count: The number of rows that must be inserted before any row may be deleted.
        changes: The rows that remain to be written.
        rejections: The reason why a row was not written, by key.
        counts: The number of rows that were written, by action.
        unconfirmed_count: The number of rows in a commit that the database has not confirmed.
        error: The error that ended the repair of this table.
    """

    def __init__(self, label: str, database: Database, source: Database) -> None:
        self.label: Final = label
        self.database: Final = database
        self.source: Final = source
        self.selection: Selection
        self.difference = self._unsettled = TableDifference.union([])
        self.outcome = Outcome.UNDECIDED
        self.table_name: TableName | None = None
        self.reused_keys: set[int] = set()
        self.missing_count = 0
        self.changes = ChangeSet(np.empty(0, np.uint64), np.empty(0, np.uint64))
        self._target: Target | None = None
        self.rejections: dict[int, Rejection] = {}
        self.counts: Final[Counter[Action]] = Counter()
        self.unconfirmed_count = 0
        self.writing_seconds = 0.0
        self.error: TablesError | None = None
        self._written_before_comparison: int | None = None

    @abstractmethod
    def fetch_source_rows(self, keys: U64) -> RowSpool:
        """Return the source's rows for one batch of ``keys``."""

    @abstractmethod
    def list_exclusions(self) -> dict[int, Rejection]:
        """Return the differing rows that this job must leave alone, by key."""

    @abstractmethod
    def create_request(self) -> WriteRequest:
        """Return the description from which :attr:`target` is created."""

    def find_unmatched_keys(self) -> U64:
        """Return the keys of the differing rows, including those of the target that are not this job's concern."""
        return self.differing_keys

    @property
    def notes(self) -> list[str]:
        """The side effects and omissions that the user must know about."""
        return list(self.target.notes.values()) if self.has_target else []

    @property
    def is_compared(self) -> bool:
        """Whether a comparison has succeeded."""
        return self._written_before_comparison is not None

    @property
    def differing_keys(self) -> U64:
        """The keys of the rows that differed at the last comparison, including the unsettled ones."""
        return np.union1d(self.difference.keys, self._unsettled.keys)

    @property
    def has_target(self) -> bool:
        """Whether :attr:`target` is available. A table is inspected for writing only once a row must be written."""
        return self._target is not None

    @property
    def target(self) -> Target:
        """The table that is written."""
        assert self._target is not None  # noqa: S101 - This only narrows the type.
        return self._target

    @property
    def is_verified(self) -> bool:
        """Whether the tables were compared after the last write."""
        return self._written_before_comparison == self.counts.total()

    @property
    def remaining_count(self) -> int:
        """The number of rows that differed at the last comparison and have not been written since."""
        written_since = self.counts.total() - (self._written_before_comparison or 0)
        return len(self.differing_keys) - written_since

    @contextmanager
    def catch_errors(self) -> Iterator[None]:
        """Record an error that concerns only this table, so that the other tables are still repaired."""
        try:
            yield
        except ConnectionLostError:
            raise
        except TablesError as error:
            self.error = error
        # An open snapshot would block other sessions, including our own SQLite writer.
        self.database.refresh()
        self.source.refresh()

    def record_comparison(self, difference: TableDifference, unsettled: TableDifference, outcome: Outcome) -> None:
        """Adopt the result of a comparison, and forget the rejections of the rows that have changed since the last."""
        if self.rejections:
            unchanged = set(self.difference.split_by_stability(difference)[0].keys.tolist())
            self.rejections = {key: rejection for key, rejection in self.rejections.items() if key in unchanged}
        self.difference = TableDifference(difference.first.sort_by_key(), difference.second.sort_by_key())
        self.outcome = outcome
        self._unsettled, self._written_before_comparison = unsettled, self.counts.total()

    def record_commit(self, batch: Batch) -> None:
        """Record that the changes of ``batch`` have been committed."""
        self.counts[Action.UPDATE if batch.action is Action.REINSERT else batch.action] += len(batch.changes)
        for change in batch.changes:
            self.rejections.pop(change.key, None)

    def has_fresh_differences(self) -> bool:
        """Return True if some rows differ for no reason other than concurrent writes."""
        return len(self.difference.keys) > sum(item.cause is not Cause.CONCURRENT for item in self.rejections.values())

    def plan(self) -> None:
        """Decide which rows to write, and check that the target table can be written.

        Raises:
            TableRejectedError: The table cannot be written safely.
        """
        # A selection keeps the user's condition if its key is unique only within it.
        if len(self.difference.keys) and (not self.selection.key or self.selection.where):
            raise TableRejectedError(
                f"{self.label} differs, but no key identifies all of its rows, including those outside any --where;"
                " name such columns with --key"
            )
        self.changes = ChangeSet(self.difference.first.keys, self.difference.only_second)
        self.exclude(self.list_exclusions())
        insert_count = int(is_in(self.difference.only_first, self.changes.upsert_keys).sum())
        # A row whose key now belongs to another row is missing too, so its replacement must not be deleted.
        displaced_count = int(np.isin(self.difference.keys, np.array(list(self.reused_keys), np.uint64)).sum())
        self.missing_count = insert_count + displaced_count + len(self._unsettled.only_first)
        self.exclude({key: item for key, item in self.rejections.items() if item.cause is Cause.PERMANENT})
        if len(self.changes.keys) and self._target is None:
            self._target = create_target(self.create_request())

    def exclude(self, rejections: Mapping[int, Rejection]) -> None:
        """Remove rows from the plan, and record why."""
        self.rejections.update(rejections)
        self.changes = self.changes.exclude_keys(np.array(list(rejections), np.uint64))

    def build_batches(self, keys: U64, stack: ExitStack | None = None) -> Iterator[Batch]:
        """Yield the batches that make the target's rows with ``keys`` match the source.

        A row that has changed since it was compared, or that the target cannot hold, is rejected instead. A batch can
        be used until the next one is requested or, if a ``stack`` is given, until that is closed.
        """
        for chunk in batch_keys(self.selection, np.sort(keys)):
            with ExitStack() as own_stack:
                rows = (stack or own_stack).enter_context(self.fetch_source_rows(chunk))
                self.target.wait_for_replication()
                changes_by_action: defaultdict[Action, list[Change]] = defaultdict(list)
                for action, change in self._list_changes(chunk, rows):
                    changes_by_action[action].append(change)
                for action, changes in changes_by_action.items():
                    for batch in map(self._encode_rows, _split_batch(Batch(self.target, action, changes, rows))):
                        if batch.changes:  # Batches that are used together must not all be in memory.
                            yield batch if stack is None else replace(batch, encoded_rows={})

    def _list_changes(self, keys: U64, rows: RowSpool) -> Iterator[tuple[Action, Change]]:
        target = self.target
        digests, source_digests = self.difference.second.get_digests(keys), self.difference.first.get_digests(keys)
        locators = self._fetch_locators(np.array(list(digests), np.uint64))
        partial_row = None
        if target.kept_fields and Risk.PARTIAL_ROWS not in target.database.allowed_risks:
            partial_row = Rejection(
                f"it would be written without {', '.join(field.name for field in target.kept_fields)}; compare all"
                f" columns, or use --allow {Risk.PARTIAL_ROWS}"
            )
        for key in keys.tolist():
            action = Action.INSERT if key not in digests else Action.UPDATE if key in source_digests else Action.DELETE
            # The action follows from the comparison. It would delete a row that the source has gained since then.
            has_source_changed = rows.get_digest(key) != source_digests.get(key)
            has_left_target = key in digests and key not in locators
            if has_source_changed or has_left_target:
                self.rejections[key] = MODIFIED
            elif partial_row and action is Action.INSERT:
                self.rejections[key] = partial_row
            else:
                yield action, Change(key, digests.get(key), locators.get(key, ()))

    def _encode_rows(self, batch: Batch) -> Batch:
        """Return ``batch`` with the parameters of its rows, and without the rows that the target cannot hold."""
        if batch.action is Action.DELETE:
            return batch
        encoded_rows = {}
        for change in batch.changes:
            try:
                encoded_rows[change.key] = batch.encode(change)
            except UnwritableRowsError as error:
                self.rejections[change.key] = error.rejection
        changes = [change for change in batch.changes if change.key in encoded_rows]
        return replace(batch, changes=changes, encoded_rows=encoded_rows)

    def _fetch_locators(self, keys: U64) -> dict[int, Row]:
        """Return the key values of existing rows exactly as the target stores them."""
        selection = self.selection
        if selection.has_integer_key or not len(keys):
            return {key: (value,) for key, value in zip(keys.tolist(), keys.view(np.int64).tolist(), strict=True)}
        with self.target.database.fetch_rows(selection, keys, self.target.locator_fields) as rows:
            return {key: rows.load(key) for key in keys.tolist() if key in rows}

    def fetch_rows(self, keys: U64) -> Iterator[tuple[int, Row | None, Row | None]]:
        """Yield ``(key, source_row, target_row)`` for each of ``keys``. A missing row is None."""
        for batch in batch_keys(self.selection, np.sort(keys)):
            with self.fetch_source_rows(batch) as first, self.database.fetch_rows(self.selection, batch) as second:
                for key in batch.tolist():
                    yield key, first.find(key), second.find(key)

    def describe_rows(self, keys: Sequence[int]) -> Iterator[tuple[dict[str, str | None], str]]:
        """Yield the key values of each of these rows that still exists, and the reason why it was not repaired."""
        for key, *rows in self.fetch_rows(np.array(keys, np.uint64)):
            if row := rows[0] or rows[1]:
                yield describe_key(self.selection.key, row), self.rejections.get(key, MODIFIED).reason


def _split_batch(batch: Batch) -> Iterator[Batch]:
    """Split a batch so that each part is limited in rows and in bytes."""
    count_max = min(ROWS_PER_BATCH, LOOKUP_VALUES_MAX // batch.target.selection.key_length)
    start, size = 0, 0
    for index, change in enumerate(batch.changes):
        row_size = batch.rows.get_size(change.key)
        if index > start and (index - start == count_max or size + row_size > BATCH_BYTES_MAX):
            yield replace(batch, changes=batch.changes[start:index])
            start, size = index, 0
        size += row_size
    yield replace(batch, changes=batch.changes[start:])


def sort_parents_first(jobs: Sequence[TableJob]) -> list[TableJob]:
    """Return the jobs that have something to write, in foreign-key order. A cycle is broken anywhere."""
    pending = {job: job.target for job in jobs if job.has_target and job.error is None}
    ordered: list[TableJob] = []
    while pending:
        names = {target.table.name for target in pending.values()}
        ready = [
            job
            for job, target in pending.items()
            if not any(key.parent in names and key.parent != target.table.name for key in target.outgoing)
        ]
        for job in ready or [next(iter(pending))]:
            ordered.append(job)
            del pending[job]
    # A table without foreign keys comes last, because a trigger that is allowed to fire may maintain it.
    return sorted(ordered, key=lambda job: not (job.target.outgoing or job.target.incoming))
