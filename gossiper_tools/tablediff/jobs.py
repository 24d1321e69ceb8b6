"""Holds the state of one table's repair, and turns its differing rows into batches of changes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from gossiper_tools.tablediff.catalog import TableRequest
from gossiper_tools.tablediff.comparison import TablePair
from gossiper_tools.tablediff.conflicts import (
    ChangeSets,
    find_possible_key_collisions,
    plan_by_source,
    plan_by_timestamp,
)
from gossiper_tools.tablediff.connections import DatabasePair
from gossiper_tools.tablediff.dialects import create_target
from gossiper_tools.tablediff.dialects.base import batch_keys
from gossiper_tools.tablediff.dialects.target import Action, Target, WriteRequest
from gossiper_tools.tablediff.difference import TableDifference
from gossiper_tools.tablediff.errors import (
    Cause,
    ConnectionLostError,
    Rejection,
    Risk,
    TableRejectedError,
    TablesError,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.iblt import U64, Elements, is_in
from gossiper_tools.tablediff.names import find_name
from gossiper_tools.tablediff.spool import RowSpool
from gossiper_tools.tablediff.values import Row, format_value
from gossiper_tools.tablediff.writing import BATCH_BYTES_MAX, LOOKUP_VALUES_MAX, MODIFIED, Batch, Change

#: The number of rows per transaction. A concurrent write to one of these rows waits a few tenths of a second.
ROWS_PER_BATCH: Final = 5_000

_SAME_TIMESTAMP: Final = Rejection("both versions of the row have the same timestamp")
_ONLY_ON_ONE_SIDE: Final = Rejection(
    "it exists in only one database, so it may be new there or deleted in the other; specify the column that marks"
    " deleted rows with --deleted, or choose a database with --source"
)
_KEY_COLLISION: Final = Rejection(
    "the two databases may have assigned this key to different new rows; change the key of one row, or choose a"
    " database with --source"
)
_OUTSIDE_CONDITION: Final = Rejection("the row that would be overwritten does not match --where")


@dataclass(frozen=True, slots=True)
class Policy:
    """The options that decide which rows are repaired, and which version of a row wins."""

    source: int | None
    """The index of the authoritative database, or None if the newest version wins."""
    newest: str | None
    deleted: str | None
    where: str | None
    lag_seconds: float
    is_dry_run: bool


class TableJob:
    """The repair of one table.

    Attributes:
        difference: The rows that differed at the last comparison.
        change_sets: The rows that remain to be written in each database.
        targets: The table in each database that has to be written, by the index of that database.
        rejections: The reason why a row was not written, by key.
        counts: The number of rows that were written, by action.
        unconfirmed_count: The number of rows in a commit that the database has not confirmed.
        error: The error that ended the repair of this table.
    """

    def __init__(self, request: TableRequest, connections: DatabasePair, policy: Policy) -> None:
        self.request: Final = request
        self._connections = connections
        self._policy = policy
        self.difference = TableDifference.union([])
        self.change_sets: ChangeSets = plan_by_source(self.difference, 0)
        self.targets: Final[dict[int, Target]] = {}
        self.rejections: dict[int, Rejection] = {}
        self.counts: Final[Counter[Action]] = Counter()
        self.unconfirmed_count = 0
        self.writing_seconds = 0.0
        self.error: TablesError | None = None
        self._unsettled_count = 0
        self._written_before_comparison: int | None = None

    @property
    def is_verified(self) -> bool:
        """Whether the tables were compared after the last write."""
        return self._written_before_comparison == self.counts.total()

    @property
    def remaining_count(self) -> int:
        """The number of rows that differed at the last comparison and have not been written since."""
        written_since = self.counts.total() - (self._written_before_comparison or 0)
        return len(self.difference.keys) + self._unsettled_count - written_since

    @contextmanager
    def catch_errors(self) -> Iterator[None]:
        """Record an error that concerns only this table, so that the other tables are still repaired."""
        try:
            yield
        except ConnectionLostError:
            raise
        except TablesError as error:
            self.error = error
        self._connections.refresh()  # An open snapshot would block other sessions, including our own SQLite writer.

    def open(self) -> None:
        """Read the schema, and check the key and the columns that the policy names."""
        self._filtered_pair = self.request.open(self._connections, self._policy.where)
        self.pair: TablePair = self._filtered_pair.without_filter()
        self._timestamp_index = self._find_field(self._policy.newest)
        self._find_field(self._policy.deleted)
        self.pair.check_keys()

    def _find_field(self, name: str | None) -> int | None:
        if name is None:
            return None
        for selection in self.pair.selections:
            names = [field.name for field in selection.fields]
            if (match := find_name(name, names)) is not None:
                return names.index(match)
        raise TableRejectedError(f"{self.pair.selections[0].table.name} has no compared column {name}")

    def compare(self) -> None:
        """Compare the tables, and forget the rejections of the rows that have changed since the last comparison."""
        # A row that matches the filter in only one table may still exist in the other, so the recheck is unfiltered.
        difference, unsettled = self.pair.settle(self._filtered_pair.find_difference(), self._policy.lag_seconds)
        if len(difference.keys) or self.counts.total():
            self._check_columns()
        if self.rejections:
            unchanged = set(self.difference.split_by_stability(difference)[0].keys.tolist())
            self.rejections = {key: rejection for key, rejection in self.rejections.items() if key in unchanged}
        self.difference = TableDifference(difference.first.sort_by_key(), difference.second.sort_by_key())
        self._unsettled_count, self._written_before_comparison = len(unsettled), self.counts.total()

    def _check_columns(self) -> None:
        """Check that the result of the comparison still applies to the whole table.

        Raises:
            TableRejectedError: A column was added, dropped or converted since the schema was read.
        """
        for database, selection in zip(self.pair.databases, self.pair.selections, strict=True):
            tables = (selection.table, database.describe(selection.table.name))
            if len({tuple((column.name, column.type) for column in table.columns) for table in tables}) > 1:
                raise TableRejectedError(f"{selection.table.name} was altered during the repair; run it again")

    def has_fresh_differences(self) -> bool:
        """Return True if some rows differ for no reason other than concurrent writes."""
        return len(self.difference.keys) > sum(item.cause is not Cause.CONCURRENT for item in self.rejections.values())

    def plan(self) -> None:
        """Decide which rows to write to which database, and check that those tables can be written.

        Raises:
            TableRejectedError: A table cannot be written safely.
        """
        if len(self.difference.keys) and not self.pair.selections[0].key:
            raise TableRejectedError(
                f"{self.request.label} differs, but it has no key by which its rows could be repaired; name the columns"
                " that identify a row with --key"
            )
        futile = [key for key, rejection in self.rejections.items() if rejection.cause is Cause.PERMANENT]
        source = self._policy.source
        change_sets = self._plan_by_timestamp() if source is None else plan_by_source(self.difference, source)
        first, second = (
            changes.exclude_keys(np.array(futile, np.uint64)).exclude_keys(self._reject_unselected(side, changes.keys))
            for side, changes in enumerate(change_sets)
        )
        self.change_sets = first, second
        databases, selections = self.pair.databases, self._filtered_pair.selections
        for side, changes in enumerate(self.change_sets):
            if len(changes.keys) and side not in self.targets:
                self.targets[side] = create_target(
                    WriteRequest(
                        databases[side],
                        selections[side],
                        databases[1 - side],
                        selections[1 - side],
                        is_copy=source is not None,
                        is_dry_run=self._policy.is_dry_run,
                    )
                )

    def _reject(self, keys: U64, rejection: Rejection) -> U64:
        self.rejections.update(dict.fromkeys(keys.tolist(), rejection))
        return keys

    def _get_elements(self, side: int) -> Elements:
        return (self.difference.first, self.difference.second)[side]

    def _reject_unselected(self, side: int, keys: U64) -> U64:
        """Reject the rows that exist in the table ``side`` outside the user's condition, and return their keys."""
        if self._policy.where is None:
            return keys[:0]
        existing = np.sort(keys[is_in(keys, self._get_elements(side).keys)])
        selected = self.pair.databases[side].fetch_elements_by_key(self._filtered_pair.selections[side], existing)
        return self._reject(np.setdiff1d(existing, selected.keys), _OUTSIDE_CONDITION)

    def _plan_by_timestamp(self) -> ChangeSets:
        difference, (selection, _), index = self.difference, self.pair.selections, self._timestamp_index or 0
        if selection.has_integer_key and len(difference.keys):
            key = self.pair.databases[0].quote(selection.key[0].name)
            query = (
                f"select {key} from {selection.table.sql_name} order by {key} desc limit {len(difference.first) + 1}"
            )
            highest_keys = np.array([row[0] for row in self.pair.databases[0].execute(query)], np.int64).view(np.uint64)
            collisions = find_possible_key_collisions(difference, highest_keys)
            difference = difference.exclude_keys(self._reject(collisions, _KEY_COLLISION))
        if self._policy.deleted is None:
            unpaired = np.concatenate((difference.only_first, difference.only_second))
            difference = difference.exclude_keys(self._reject(unpaired, _ONLY_ON_ONE_SIDE))
        first, second = (replace(side, fields=(*side.key, side.fields[index])) for side in self.pair.selections)
        rows = TablePair(self._connections, (first, second)).fetch_rows(difference.changed)
        change_sets = plan_by_timestamp(
            difference, ((key, format_value(a[-1]), format_value(b[-1])) for key, a, b in rows if a and b)
        )
        planned = np.concatenate([changes.keys for changes in change_sets])
        self._reject(np.setdiff1d(difference.keys, planned), _SAME_TIMESTAMP)
        return change_sets

    def build_batches(self, side: int, keys: U64, stack: ExitStack | None = None) -> Iterator[Batch]:
        """Yield the batches that write the source rows with ``keys`` to the table ``side``.

        A row that has changed since it was compared, or that the target cannot hold, is rejected instead. A batch can
        be used until the next one is requested or, if a ``stack`` is given, until that is closed.
        """
        target, selections = self.targets.get(side), self.pair.selections
        for chunk in batch_keys(selections[side], np.sort(keys)) if target else ():
            assert target is not None  # noqa: S101 - This only narrows the type.
            with ExitStack() as own_stack:
                rows = (stack or own_stack).enter_context(
                    self.pair.databases[1 - side].fetch_rows(selections[1 - side], chunk)
                )
                target.wait_for_replication()
                changes_by_action: defaultdict[Action, list[Change]] = defaultdict(list)
                for action, change in self._list_changes(side, chunk, rows):
                    changes_by_action[action].append(change)
                for action, changes in changes_by_action.items():
                    for batch in map(self._encode_rows, _split_batch(Batch(target, action, changes, rows))):
                        if batch.changes:  # Batches that are used together must not all be in memory.
                            yield batch if stack is None else replace(batch, encoded_rows={})

    def _list_changes(self, side: int, keys: U64, rows: RowSpool) -> Iterator[tuple[Action, Change]]:
        target = self.targets[side]
        digests, source_digests = (self._get_elements(index).get_digests(keys) for index in (side, 1 - side))
        locators = self._fetch_locators(side, np.array(list(digests), np.uint64))
        partial_row = None
        if target.kept_fields and Risk.PARTIAL_ROWS not in target.database.allowed_risks:
            partial_row = Rejection(
                f"it would be written without {', '.join(field.name for field in target.kept_fields)}; compare all"
                f" columns, or use --allow {Risk.PARTIAL_ROWS}"
            )
        for key in keys.tolist():
            action = Action.INSERT if key not in digests else Action.UPDATE if key in source_digests else Action.DELETE
            if rows.get_digest(key) != source_digests.get(key) or (key in digests and key not in locators):
                self.rejections[key] = MODIFIED
            elif partial_row and (action is Action.INSERT or self._policy.newest):
                # With the newer timestamp, the row would look current although its other columns are stale.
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

    def _fetch_locators(self, side: int, keys: U64) -> dict[int, Row]:
        """Return the key values of existing rows exactly as the table ``side`` stores them."""
        selection = self.pair.selections[side]
        if selection.has_integer_key or not len(keys):
            return {key: (value,) for key, value in zip(keys.tolist(), keys.view(np.int64).tolist(), strict=True)}
        with self.pair.databases[side].fetch_rows(selection, keys, self.targets[side].locator_fields) as rows:
            return {key: rows.load(key) for key in keys.tolist() if key in rows}

    def describe_rows(self, keys: Sequence[int]) -> Iterator[tuple[dict[str, str | None], str]]:
        """Yield the key values of each of these rows that still exists, and the reason why it was not repaired."""
        first, second = (replace(side, fields=side.key) for side in self.pair.selections)
        for key, *rows in TablePair(self._connections, (first, second)).fetch_rows(np.array(sorted(keys), np.uint64)):
            if row := rows[0] or rows[1]:
                values = {field.name: format_value(value) for field, value in zip(first.key, row, strict=True)}
                yield values, self.rejections.get(key, MODIFIED).reason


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


def sort_parents_first(jobs: Sequence[TableJob], side: int) -> list[TableJob]:
    """Return the jobs that write to the database ``side`` in foreign-key order. A cycle is broken anywhere."""
    pending = {job: job.targets[side] for job in jobs if side in job.targets and job.error is None}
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
    return sorted(ordered, key=lambda job: not (job.targets[side].outgoing or job.targets[side].incoming))
