"""Repairs a table in two databases by comparing it, writing the differing rows, and comparing it again."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice
from typing import Final, Literal, TextIO

import numpy as np

from antientropy.tables.api import DEFAULT_LAG_SECONDS, create_table_pair, make_async, open_databases
from antientropy.tables.comparison import TablePair
from antientropy.tables.conflicts import (
    ChangeSet,
    ChangeSets,
    find_possible_key_collisions,
    plan_by_source,
    plan_by_timestamp,
)
from antientropy.tables.dialects.base import batch_keys, open_database
from antientropy.tables.dialects.writer import Batch, Writer, open_writer
from antientropy.tables.difference import RowText, TableDifference
from antientropy.tables.errors import TableRejectedError
from antientropy.tables.iblt import U64, Elements, is_in
from antientropy.tables.schema import Field, Kind, Selection

#: The number of rows per transaction. A concurrent write to one of these rows waits a few tenths of a second.
ROWS_PER_BATCH: Final = 5_000
#: The number of rows per transaction after the first pass. It is large because rows that failed may swap unique
#: values, in which case they must be written together.
_ROWS_PER_RETRY_BATCH: Final = 100_000
#: The maximum number of unrepaired rows that are listed in the result.
_REPORTED_ROWS_MAX: Final = 20
_CONCURRENT_CHANGE_REASON: Final = "it was modified during the repair"
_SAME_TIMESTAMP_REASON: Final = "both versions of the row have the same timestamp"
_MISSING_ROW_REASON: Final = (
    "it exists in only one database, so it may be new there or deleted in the other; specify the column that marks"
    " deleted rows with --deleted, or choose a database with --source"
)
_KEY_COLLISION_REASON: Final = (
    "the two databases may have assigned this key to different new rows; change the key of one row, or choose a"
    " database with --source"
)

#: A function that returns the changes for both tables and a mapping from the key of each skipped row to the reason.
_Planner = Callable[[TableDifference], tuple[ChangeSets, dict[int, str]]]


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
        inserted: The number of rows inserted in either database.
        updated: The number of rows updated in either database.
        deleted: The number of rows deleted in either database.
        remaining: The number of rows that still differ. In a dry run, this includes the rows that would be repaired.
        unrepaired_rows: Up to 20 of the rows that could not be repaired, with the reasons.
        writing_seconds: The time spent reading and writing the repaired rows, excluding the comparisons.
    """

    table: str
    inserted: int
    updated: int
    deleted: int
    remaining: int
    unrepaired_rows: tuple[UnrepairedRow, ...]
    writing_seconds: float = 0.0

    @property
    def completed(self) -> bool:
        """Whether the two tables are now equal."""
        return not self.remaining


def repair(
    url_a: str,
    url_b: str,
    *,
    table: str,
    source: Literal["A", "B"] | None = None,
    newest: str | None = None,
    deleted: str | None = None,
    columns: Sequence[str] = (),
    where: str | None = None,
    apply: bool = False,
    sql: TextIO | None = None,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
) -> TableRepair:
    """Synchronize a table between two databases.

    Conflicts are resolved in favor of either one database (``source``) or the most recently modified row
    (``newest``). A row is written only if it has not changed since it was compared. The tables are then compared
    again, and rows that changed in the meantime are repaired too.

    ``repair_async`` takes the same arguments and runs in a worker thread. Cancelling it stops the repair.

    Args:
        url_a: The URL of database A: ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        url_b: The URL of database B.
        table: The table name, schema-qualified if the table is not in the default schema.
        source: The authoritative database. Rows that exist only in the other database are deleted from it.
        newest: The column that holds each row's modification time. The row with the later time wins.
        deleted: The column that marks deleted rows, for use with ``newest``. Without it, rows that exist in only one
            database are skipped, because they may be either new or deleted.
        columns: The columns to compare and write in addition to the key. Defaults to all non-generated columns.
        where: An SQL condition, valid in both databases, that selects the rows to repair. Defaults to all rows.
        apply: Whether to write the changes. The default is a dry run.
        sql: A text stream to which a dry run writes the SQL statements that would repair the table.
        lag_seconds: The delay in seconds before differing rows are rechecked. It should exceed the replication lag.
            Use 0 if there are no concurrent writes.

    Returns:
        The number of rows written (or to be written, in a dry run), and the rows that could not be repaired.

    Raises:
        ValueError: Both or neither of ``source`` and ``newest`` were given.
        DatabaseError: A database is unreachable or a query failed. Batches that were already committed remain.
        TableRejectedError: The table cannot be repaired safely. Nothing was written.

    Example:
        >>> import sqlite3
        >>> from contextlib import closing
        >>> from antientropy.tables import repair
        >>> for path, status in [("a.db", "paid"), ("b.db", "open")]:
        ...     with closing(sqlite3.connect(path)) as connection, connection:
        ...         _ = connection.execute("create table orders (id integer primary key, status text)")
        ...         _ = connection.execute("insert into orders values (1, ?)", [status])
        >>> result = repair("sqlite:///a.db", "sqlite:///b.db", table="orders", source="A", apply=True, lag_seconds=0)
        >>> result.completed, result.updated
        (True, 1)
    """
    if (source is None) == (newest is None):
        raise ValueError(f"exactly one of source and newest is required, got source={source!r} and newest={newest!r}")
    selected_columns = [*columns, *(name for name in (newest, deleted) if name)] if columns else []
    with ExitStack() as stack:
        pair = create_table_pair(
            stack.enter_context(open_databases((url_a, url_b))), table, columns=selected_columns, where=where
        )
        planner = (
            _make_timestamp_planner(pair, newest, deleted) if newest else _make_source_planner("AB".index(source or ""))
        )

        @cache
        def get_writer(side: int) -> Writer:
            database = stack.enter_context(open_database((url_a, url_b)[side], writable=True))
            return open_writer(database, replace(pair.selections[side], where=None))

        repairer = _TableRepairer(table, pair, planner, get_writer, lag_seconds)
        return repairer.apply() if apply else repairer.preview(sql)


repair_async = make_async(repair)


def _make_source_planner(source: int) -> _Planner:
    return lambda difference: (plan_by_source(difference, source), {})


def _make_timestamp_planner(pair: TablePair, newest: str, deleted: str | None) -> _Planner:
    """Return a planner that picks the row with the later value in the column ``newest``.

    Raises:
        TableRejectedError: The column ``newest`` or ``deleted`` does not exist.
    """
    table, names = pair.selections[0].table.name, [field.name for field in pair.selections[0].fields]
    for column in (newest, deleted):
        if column is not None and column not in names:
            raise TableRejectedError(f"{table} has no column {column}")
    timestamp_index = names.index(newest)

    def select_timestamp(selection: Selection) -> Selection:
        field = selection.fields[timestamp_index]
        if field.kind is Kind.ANY:
            field = replace(field, kind=Kind.TEXT)
        return replace(selection, fields=(*selection.key, field), where=None)

    timestamp_pair = pair.with_selection(select_timestamp)

    def plan(difference: TableDifference) -> tuple[ChangeSets, dict[int, str]]:
        reasons: dict[int, str] = {}

        def skip(keys: U64, reason: str) -> None:
            nonlocal difference
            difference = difference.exclude_keys(keys)
            reasons.update(dict.fromkeys(keys.tolist(), reason))

        if pair.selections[0].has_integer_key:
            skip(
                find_possible_key_collisions(difference, _fetch_highest_keys(pair, len(difference.first) + 1)),
                _KEY_COLLISION_REASON,
            )
        if deleted is None:
            skip(np.concatenate((difference.only_first, difference.only_second)), _MISSING_ROW_REASON)
        rows = timestamp_pair.fetch_differing_rows(difference.changed)
        change_sets = plan_by_timestamp(
            difference,
            ((key, first_row[-1], second_row[-1]) for key, first_row, second_row in rows if first_row and second_row),
        )
        skip(
            np.setdiff1d(difference.keys, np.concatenate([changes.keys for changes in change_sets])),
            _SAME_TIMESTAMP_REASON,
        )
        return change_sets, reasons

    return plan


def _fetch_highest_keys(pair: TablePair, count: int) -> U64:
    """Return the ``count`` highest integer keys of the first table."""
    database, selection = pair.databases[0], pair.selections[0]
    key = database.quote(selection.key[0].name)
    rows = database.execute(f"select {key} from {selection.table.name} order by {key} desc limit {count}")
    return np.array([value for (value,) in rows], np.int64).view(np.uint64)


class _TableRepairer:
    """The state of a single repair or dry run of one table."""

    def __init__(
        self,
        table_name: str,
        pair: TablePair,
        planner: _Planner,
        get_writer: Callable[[int], Writer],
        lag_seconds: float,
    ) -> None:
        self._table_name = table_name
        self._filtered_pair = pair
        self._pair = pair.with_selection(lambda selection: replace(selection, where=None))
        self._planner = planner
        self._get_writer = get_writer
        self._lag_seconds = lag_seconds
        self._write_counts: Counter[str] = Counter()
        self._skip_reasons: dict[int, str] = {}
        self._writing_seconds = 0.0

    def preview(self, sql: TextIO | None) -> TableRepair:
        """Perform a dry run, and write its SQL statements to ``sql`` unless that is None."""
        difference = self._find_difference()
        for target, changes in enumerate(self._plan_changes(difference)):
            if not len(changes.keys):
                continue
            writer = self._get_writer(target)
            if sql is not None:
                sql.write(f"-- in {writer.database.display_name}\n")
                sql.writelines(f"{statement};\n" for statement in writer.get_session_settings())

            def preview_batch(batch: Batch, expected_rows: Elements, writer: Writer = writer) -> dict[int, str]:
                skip_reasons = writer.check(batch)
                if sql is not None:
                    sql.writelines(writer.render_script(batch, expected_rows, skip_reasons))
                return skip_reasons

            # A dry run writes nothing, so references to rows of an earlier batch would seem to dangle. Use one batch.
            batch_size = None if writer.is_self_referencing else ROWS_PER_BATCH
            self._process_batches(
                difference, target, self._build_batches(writer, target, changes, batch_size), preview_batch
            )
        return self._build_result(difference, np.array(sorted(self._skip_reasons), np.uint64))

    def apply(self) -> TableRepair:
        """Write the differing rows and compare again, until the tables are equal or a pass makes no progress."""
        difference, batch_size = self._find_difference(), ROWS_PER_BATCH
        while len(difference.keys):
            previous_difference_count, previous_write_count = len(difference.keys), self._write_counts.total()
            change_sets = self._plan_changes(difference)
            writers = [
                self._get_writer(target) if len(changes.keys) else None for target, changes in enumerate(change_sets)
            ]
            started_at = time.monotonic()
            for target, (writer, changes) in enumerate(zip(writers, change_sets, strict=True)):
                if writer is not None:
                    self._process_batches(
                        difference, target, self._build_batches(writer, target, changes, batch_size), writer.write
                    )
            self._writing_seconds += time.monotonic() - started_at
            if self._write_counts.total() > previous_write_count:
                difference = self._find_difference()
            if batch_size == _ROWS_PER_RETRY_BATCH and len(difference.keys) >= previous_difference_count:
                break
            batch_size = _ROWS_PER_RETRY_BATCH
        return self._build_result(difference, difference.keys)

    def _plan_changes(self, difference: TableDifference) -> ChangeSets:
        """Return the changes for both tables, and record why the remaining rows are skipped."""
        change_sets, self._skip_reasons = self._planner(difference)
        for database in self._pair.databases:
            database.refresh()  # An open snapshot would block other sessions, including our own SQLite writer.
        return change_sets

    def _find_difference(self) -> TableDifference:
        """Return the confirmed difference between the tables, and record the number of unsettled rows."""
        # A row that matches the filter in only one table may still exist in the other, so the recheck is unfiltered.
        difference, unsettled_keys = self._pair.settle(self._filtered_pair.find_difference(), self._lag_seconds)
        self._unsettled_count = len(unsettled_keys)
        return difference

    def _process_batches(
        self,
        difference: TableDifference,
        target: int,
        batches: Iterator[Batch],
        write: Callable[[Batch, Elements], dict[int, str]],
    ) -> None:
        """Pass each batch to ``write``, and update the row counts and the skip reasons."""
        expected_rows = (difference.first, difference.second)[target]
        expected_rows = expected_rows.sort_by_key()
        for batch in batches:
            self._pair.raise_if_cancelled()
            skip_reasons = write(batch, expected_rows)
            self._skip_reasons |= skip_reasons
            written_keys = np.setdiff1d(batch.keys, np.array(list(skip_reasons), np.uint64))
            if batch.is_deletion:
                self._write_counts += Counter(deleted=len(written_keys))
            elif len(written_keys):
                updated = int(
                    is_in(written_keys, expected_rows.slice_by_key(written_keys[0], written_keys[-1]).keys).sum()
                )
                self._write_counts += Counter(updated=updated, inserted=len(written_keys) - updated)

    def _build_batches(
        self, writer: Writer, target: int, changes: ChangeSet, batch_size: int | None
    ) -> Iterator[Batch]:
        """Yield the batches for table ``target``. Deletions come first, since they may free up unique values."""
        first, second = self._pair.databases
        is_native = first.kind == second.kind
        render_value = writer.render_native_text if is_native else None
        rows_to_delete = self._read_rows(
            target, changes.delete_keys, self._pair.selections[target].key, writer.render_native_text
        )
        rows_to_upsert = self._read_rows(
            1 - target, changes.upsert_keys, writer.map_fields(self._pair.selections[1 - target]), render_value
        )
        # Rows that reference each other must be deleted in the same batch.
        delete_batch_size = None if writer.is_self_referencing else batch_size
        for rows, is_deletion, limit in (
            (rows_to_delete, True, delete_batch_size),
            (rows_to_upsert, False, batch_size),
        ):
            while chunk := list(islice(rows, limit)):
                keys, texts = np.array([key for key, _ in chunk], np.uint64), [row for _, row in chunk]
                yield Batch(keys, texts, is_deletion=is_deletion, is_native=is_deletion or is_native)

    def _read_rows(
        self, side: int, keys: U64, fields: tuple[Field, ...], render_value: Callable[[Field], str] | None
    ) -> Iterator[tuple[int, RowText]]:
        database, selection = self._pair.databases[side], self._pair.selections[side]
        for key_batch in batch_keys(selection, keys):
            rows = list(database.fetch_rows(replace(selection, fields=fields), key_batch, render_value))
            database.refresh()
            yield from rows

    def _build_result(self, difference: TableDifference, reported_keys: U64) -> TableRepair:
        names = [field.name for field in self._pair.selections[0].key]
        rows = self._pair.fetch_differing_rows(reported_keys[:_REPORTED_ROWS_MAX])
        return TableRepair(
            table=self._table_name,
            inserted=self._write_counts["inserted"],
            updated=self._write_counts["updated"],
            deleted=self._write_counts["deleted"],
            remaining=len(difference.keys) + self._unsettled_count,
            unrepaired_rows=tuple(
                UnrepairedRow(
                    dict(zip(names, first_row or second_row or (), strict=False)),
                    self._skip_reasons.get(key, _CONCURRENT_CHANGE_REASON),
                )
                for key, first_row, second_row in rows
            ),
            writing_seconds=self._writing_seconds,
        )
