"""Writes rows to a table, skipping any row that has changed since it was compared.

Rows are written in batches. Each batch is first loaded into a temporary staging table. One transaction then locks and
verifies the affected rows and writes all of them with a few statements. Each dialect module subclasses :class:`Writer`.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Final

import numpy as np

from antientropy.tables.dialects.base import Database
from antientropy.tables.difference import RowText
from antientropy.tables.errors import DatabaseError, RowsRejectedError, TableRejectedError
from antientropy.tables.iblt import U64, Elements, is_in
from antientropy.tables.schema import Column, Field, Kind, Selection

#: The temporary table that holds the current batch.
STAGING_TABLE: Final = "antientropy_rows"
#: The column of the staging table that holds each row's position in the batch.
POSITION_COLUMN: Final = "antientropy_number"
#: The temporary table that holds rows while they are deleted and reinserted.
REINSERT_TABLE: Final = "antientropy_kept"
#: A copy of the staging table, needed because a MySQL query can reference a temporary table only once.
STAGING_COPY_TABLE: Final = "antientropy_copy"
#: The maximum number of passes that search for rows depending on skipped rows. After that, the whole batch is skipped.
_DEPENDENCY_ROUNDS_MAX: Final = 100
#: The number of rows that one INSERT statement loads into the staging table.
_ROWS_PER_STATEMENT: Final = 1_000
#: The number of individually rejected rows after which a failing batch is skipped instead of bisected.
_REJECTED_ROWS_MAX: Final = 1_000
#: The skip reason for a row that is referenced from its own table. The same repair may change those references later.
_SELF_REFERENCE_REASON: Final = "other rows in the same table reference it"

_is_number: Final = re.compile(r"-?\d+(\.\d+)?").fullmatch

#: A mapping from the batch position of each skipped row to the reason.
SkipReasons = dict[int, str]


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key from ``columns`` of ``table`` to ``parent_columns`` of ``parent``."""

    table: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """A set of rows that are written or deleted together."""

    keys: U64
    rows: Sequence[RowText]
    """The values of each row as text. A deletion has only the key values."""
    is_deletion: bool = False
    is_native: bool = True
    """Whether the values come from :meth:`Writer.render_native_text`. Otherwise they are canonical text."""

    def split(self) -> tuple[Batch, Batch]:
        """Split the batch into two halves."""
        middle = len(self.rows) // 2
        return (
            replace(self, keys=self.keys[:middle], rows=self.rows[:middle]),
            replace(self, keys=self.keys[middle:], rows=self.rows[middle:]),
        )


class Writer(ABC):
    """The base class for writing repaired rows to one table.

    The writer checks foreign keys itself, because the database would follow cascades and modify other tables. The
    database's own enforcement is disabled if the user has the required privileges.
    """

    must_check_foreign_keys = True
    """Whether the database's own foreign key checks are disabled, so that the writer must check for parent rows."""

    def __init__(self, database: Database, selection: Selection) -> None:
        """Validate the table and prepare the session for writing.

        Args:
            database: A connection that was opened with ``writable=True``.
            selection: The compared columns of the table, without a row filter.

        Raises:
            TableRejectedError: The table cannot be written safely.
        """
        self.database: Final = database
        self.selection: Final = selection
        self.table: Final = selection.table.name
        self.fields: Final = tuple(field for field in selection.fields if not field.column.is_generated)
        self._rejected_count = 0
        if any(field.column.is_generated for field in selection.key):
            raise TableRejectedError(f"cannot write to {self.table} because its key includes a generated column")
        self.prepare()
        self.foreign_keys: Final = self._load_foreign_keys()
        self._has_staging_table = False

    # --- Dialect-specific operations ---

    @abstractmethod
    def prepare(self) -> None:
        """Configure the session for writing, and reject the table if a write would have unwanted side effects."""

    @abstractmethod
    def fetch_foreign_key_columns(self) -> Iterable[Sequence[str]]:
        """Return the columns of every foreign key that is defined on this table or references it.

        Each entry is ``(constraint name, table, column, parent table, parent column)``.
        """

    @abstractmethod
    def render_native_text(self, field: Field) -> str:
        """Return SQL that formats a value so that a database of the same kind can restore it exactly."""

    @abstractmethod
    def make_literal_renderer(self, field: Field, *, is_native: bool) -> Callable[[str], str]:
        """Return a function that converts a value to an SQL literal.

        The function takes native text if ``is_native`` is True, and canonical text otherwise.
        """

    #: The clause that locks rows before they are verified and written. Rows locked by other sessions are skipped.
    row_lock_clause = " for update skip locked"
    #: The clause that locks the parent rows that the written rows reference.
    parent_lock_clause = " for key share"
    clear_staging_sql = f"truncate {STAGING_TABLE}"
    drop_temp_table_template = "drop table if exists pg_temp.{}"

    def get_session_settings(self) -> Sequence[str]:
        """Return the statements that configure a session for running the generated script."""
        return ()

    def render_begin(self) -> Iterator[str]:
        """Yield the statements that begin a transaction."""
        yield "start transaction"

    def render_commit(self) -> Iterator[str]:
        """Yield the statements that commit a transaction."""
        yield "commit"

    def list_preserved_columns(self) -> Iterator[str]:
        """Yield the quoted names of the columns that an UPDATE must explicitly keep unchanged."""
        yield from ()

    def render_update(self, names: Sequence[str]) -> str:
        """Return an UPDATE statement that copies the columns ``names`` from the staged rows to the table."""
        changes = ", ".join(f"{name} = r.{name}" for name in names)
        return f"update {self.table} as t set {changes} from {STAGING_TABLE} r where {self.key_join_condition}"

    def render_delete(self) -> str:
        """Return a DELETE statement for the rows whose keys are staged."""
        return f"delete from {self.table} where {self.in_batch_condition}"

    #: The clause that goes between the column list and the values of an INSERT statement.
    insert_override_clause = ""

    def render_sequence_updates(self, table: str) -> Iterator[str]:
        """Yield statements that advance the auto-increment counters past the values in ``table``."""
        del table
        yield from ()

    def map_fields(self, source: Selection) -> tuple[Field, ...]:
        """Return the fields of ``source`` that correspond to the writable fields of this table."""
        pairs = zip(source.fields, self.selection.fields, strict=True)
        return tuple(field for field, target_field in pairs if not target_field.column.is_generated)

    def _load_foreign_keys(self) -> list[ForeignKey]:
        keys: dict[tuple[str, str, str], list[tuple[str, str]]] = {}
        for name, table, column, parent, parent_column in self.fetch_foreign_key_columns():
            keys.setdefault((name, table, parent), []).append((column, parent_column))
        return [
            ForeignKey(table, tuple(column for column, _ in columns), parent, tuple(column for _, column in columns))
            for (_, table, parent), columns in keys.items()
        ]

    # --- SQL shared by all dialects ---

    def render_column_list(self, columns: Sequence[Field | Column], prefix: str = "") -> str:
        """Return a comma-separated list of quoted column names, each preceded by ``prefix``."""
        return ", ".join(f"{prefix}{self.database.quote(column.name)}" for column in columns)

    @property
    def key_join_condition(self) -> str:
        """The SQL condition that joins table row ``t`` to staged row ``r`` on the key."""
        column_names = [self.database.quote(field.name) for field in self.selection.key]
        return " and ".join(f"t.{name} = r.{name}" for name in column_names)

    @property
    def in_batch_condition(self) -> str:
        """The SQL condition that matches the table rows whose keys are staged."""
        key = self.render_column_list(self.selection.key)
        return f"({key}) in (select {key} from {STAGING_TABLE})"

    def stage(self, batch: Batch) -> None:
        """Replace the contents of the staging table with ``batch``, creating the table on first use."""
        if not self._has_staging_table:
            columns = self.render_column_list(self.fields, "t.")
            # The outer join makes every column nullable.
            self.database.execute(
                f"create temporary table {STAGING_TABLE} as select 0 as {POSITION_COLUMN}, {columns}"
                f" from (select 1 as one) as o left join {self.table} as t on 1 = 0 limit 0"
            )
            self._has_staging_table = True
        self.database.execute(self.clear_staging_sql)
        self.load_staging_table(batch)

    def load_staging_table(self, batch: Batch) -> None:
        """Insert the rows of ``batch`` into the empty staging table."""
        renderers = self._make_literal_renderers(batch)
        columns = f"{POSITION_COLUMN}, {self.render_column_list(self.fields[: len(renderers)])}"
        for start in range(0, len(batch.rows), _ROWS_PER_STATEMENT):
            rows = enumerate(batch.rows[start : start + _ROWS_PER_STATEMENT], start)
            lines = (f"({position}, {', '.join(_render_values(renderers, row))})" for position, row in rows)
            self.database.execute(f"insert into {STAGING_TABLE} ({columns}) values {', '.join(lines)}")

    def _make_literal_renderers(self, batch: Batch) -> list[Callable[[str], str]]:
        fields = self.selection.key if batch.is_deletion else self.fields
        return [self.make_literal_renderer(field, is_native=batch.is_native) for field in fields]

    def render_upsert_or_delete(self, *, is_deletion: bool) -> Iterator[str]:
        """Yield the statements that apply the staged rows to the table."""
        if is_deletion:
            yield self.render_delete()
            return
        column_names = [self.database.quote(field.name) for field in self._list_updatable_fields()]
        if column_names:
            yield self.render_update(column_names)
        yield from self._render_insert_missing()

    def render_reinsert(self) -> Iterator[str]:
        """Yield statements that delete the staged rows from the table and reinsert them with their new values.

        Unlike an UPDATE, this works when rows swap values in a unique column.
        """
        compared_names = {field.name for field in self.fields}
        columns = [column for column in self.selection.table.columns if not column.is_generated]
        values = (
            f"{'r' if column.name in compared_names else 't'}.{self.database.quote(column.name)}" for column in columns
        )
        yield self.drop_temp_table_template.format(REINSERT_TABLE)
        yield (
            f"create temporary table {REINSERT_TABLE} as select {', '.join(values)}"
            f" from {self.table} as t join {STAGING_TABLE} as r on {self.key_join_condition}"
        )
        yield self.render_delete()
        yield (
            f"insert into {self.table} ({self.render_column_list(columns)}){self.insert_override_clause}"
            f" select * from {REINSERT_TABLE}"
        )
        yield from self._render_insert_missing()

    def _list_updatable_fields(self) -> list[Field]:
        """Return the non-key fields, plus text key fields because a collation may treat 'Ann' and 'ann' as equal."""
        key_length = self.selection.key_length
        return [field for index, field in enumerate(self.fields) if index >= key_length or _is_text(field)]

    def _render_insert_missing(self) -> Iterator[str]:
        is_missing = f"not exists (select 1 from {self.table} as t where {self.key_join_condition})"
        yield (
            f"insert into {self.table} ({self.render_column_list(self.fields)}){self.insert_override_clause}"
            f" select {self.render_column_list(self.fields, 'r.')} from {STAGING_TABLE} as r where {is_missing}"
        )
        yield from self.render_sequence_updates(STAGING_TABLE)

    def render_script(self, batch: Batch, expected_rows: Elements, skip_reasons: dict[int, str]) -> Iterator[str]:
        """Yield the lines of an SQL script that applies ``batch`` row by row, for the user to review or run.

        Args:
            batch: The rows to write or delete.
            expected_rows: The differing rows of this table as they were at comparison time, sorted by key.
            skip_reasons: The result of :meth:`check`. These rows appear only as comments.
        """
        yield from map("{};\n".format, self.render_begin())
        renderers = self._make_literal_renderers(batch)
        exists_flags = is_in(batch.keys, expected_rows.keys).tolist()
        for key, row, exists in zip(batch.keys.tolist(), batch.rows, exists_flags, strict=True):
            if key in skip_reasons:
                names = ", ".join(
                    f"{field.name} {value}" for field, value in zip(self.selection.key, row, strict=False)
                )
                # Collapse whitespace, because a newline in a value would end the comment.
                yield f"-- {' '.join(f'{names} skipped: {skip_reasons[key]}'.split())}\n"
            else:
                yield from map(
                    "{};\n".format, self._render_row_statement(_render_values(renderers, row), batch, exists=exists)
                )
        if not batch.is_deletion:
            yield from map("{};\n".format, self.render_sequence_updates(self.table))
        yield from map("{};\n".format, self.render_commit())

    def _render_row_statement(self, values: Sequence[str], batch: Batch, *, exists: bool) -> Iterator[str]:
        fields = self.fields[: len(values)]
        assignments = [
            f"{self.database.quote(field.name)} = {value}" for field, value in zip(fields, values, strict=True)
        ]
        where = f"where {' and '.join(assignments[: self.selection.key_length])}"
        changes = [
            assignment
            for field, assignment in zip(fields, assignments, strict=True)
            if field in self._list_updatable_fields()
        ]
        if batch.is_deletion:
            yield f"delete from {self.table} {where}"
        elif not exists:
            columns = self.render_column_list(self.fields)
            yield f"insert into {self.table} ({columns}){self.insert_override_clause} values ({', '.join(values)})"
        elif changes:
            changes += [f"{name} = {name}" for name in self.list_preserved_columns()]
            yield f"update {self.table} set {', '.join(changes)} {where}"

    # --- Writing a batch ---

    def write(self, batch: Batch, expected_rows: Elements) -> dict[int, str]:
        """Write a batch in one transaction, or in several if the database rejects some of its rows.

        Args:
            batch: The rows to write or delete.
            expected_rows: The differing rows of this table as they were at comparison time, sorted by key.

        Returns:
            A mapping from the key of each skipped row to the reason.
        """
        can_reinsert = not batch.is_deletion and self.must_check_foreign_keys
        strategies = [
            partial(self._write, expected_rows=expected_rows, reinsert=reinsert)
            for reinsert in ((False, True) if can_reinsert else (False,))
        ]
        return self._attempt_with_bisection(batch, strategies)

    def check(self, batch: Batch) -> dict[int, str]:
        """Return a mapping from key to reason for each row that :meth:`write` would skip because of a foreign key.

        This neither modifies nor locks the table.
        """
        skip_reasons = self._attempt_with_bisection(batch, [self._check]) if self.foreign_keys else {}
        retry_reason = f"{_SELF_REFERENCE_REASON}; --apply retries it after those rows are repaired"
        return {
            key: retry_reason if reason == _SELF_REFERENCE_REASON else reason for key, reason in skip_reasons.items()
        }

    def _attempt_with_bisection(
        self, batch: Batch, strategies: Sequence[Callable[[Batch], SkipReasons]]
    ) -> dict[int, str]:
        """Return the skip reasons, by key, from the first strategy that succeeds for ``batch``.

        If all strategies fail, the two halves of the batch are retried separately. A single row that fails is skipped,
        as is every failing batch once ``_REJECTED_ROWS_MAX`` rows have been rejected.
        """
        first_error: RowsRejectedError | None = None
        for strategy in strategies:
            try:
                skip_reasons = strategy(batch)
            except RowsRejectedError as error:
                first_error = first_error or error
            else:
                return {int(batch.keys[position]): reason for position, reason in skip_reasons.items()}
        if len(batch.rows) == 1 or self._rejected_count >= _REJECTED_ROWS_MAX:
            self._rejected_count += 1
            return dict.fromkeys(batch.keys.tolist(), str(first_error))
        first, second = batch.split()
        return self._attempt_with_bisection(first, strategies) | self._attempt_with_bisection(second, strategies)

    def _check(self, batch: Batch) -> SkipReasons:
        self.stage(batch)
        return self._unstage_foreign_key_violations(batch, "")

    def _write(self, batch: Batch, expected_rows: Elements, *, reinsert: bool) -> SkipReasons:
        self.stage(batch)
        with self._transaction():
            skip_reasons = self._unstage(self._find_concurrent_changes(batch, expected_rows))
            skip_reasons |= self._unstage_foreign_key_violations(batch, self.parent_lock_clause)
            if len(skip_reasons) < len(batch.rows):
                for statement in (
                    self.render_reinsert() if reinsert else self.render_upsert_or_delete(is_deletion=batch.is_deletion)
                ):
                    self.database.execute(statement)
        return skip_reasons

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            for statement in self.render_begin():
                self.database.execute(statement)
            yield
            for statement in self.render_commit():
                self.database.execute(statement)
        except BaseException:
            with suppress(DatabaseError):
                self.database.execute("rollback")
            raise

    def _find_concurrent_changes(self, batch: Batch, expected_rows: Elements) -> SkipReasons:
        """Return skip reasons for the rows that another session has modified or locked, and lock the other rows.

        Raises:
            RowsRejectedError: The table has a row whose key equals a staged key only under the column's collation.
        """
        rows = self.database.execute(
            self.database.build_elements_query(self.selection, self.in_batch_condition) + self.row_lock_clause
        )
        columns = [[int(value) % 2**64 for value in column] for column in zip(*rows, strict=True)] or [[], []]
        current_rows = Elements(*(np.array(column, np.uint64) for column in columns))
        indices = np.minimum(np.searchsorted(expected_rows.keys, batch.keys), max(0, len(expected_rows) - 1))
        previous_rows = (
            expected_rows.take(indices[expected_rows.keys[indices] == batch.keys])
            if len(expected_rows)
            else expected_rows
        )
        modified_rows = current_rows.exclude(previous_rows)
        # Under a collation, a differently spelled key matches the same row, which may have been compared too.
        modified_rows = modified_rows.take(~is_in(modified_rows.digests, expected_rows.digests))
        if len(np.setdiff1d(modified_rows.keys, batch.keys)):
            raise RowsRejectedError("another row has an equivalent key with a different spelling")
        is_changed = is_in(batch.keys, np.concatenate((modified_rows.keys, previous_rows.exclude(current_rows).keys)))
        return dict.fromkeys(np.flatnonzero(is_changed).tolist(), "another session has modified or locked it")

    @property
    def is_self_referencing(self) -> bool:
        """Whether the table has a foreign key to itself."""
        return any(foreign_key.table == foreign_key.parent for foreign_key in self.foreign_keys)

    def _unstage_foreign_key_violations(self, batch: Batch, parent_lock_clause: str) -> SkipReasons:
        """Unstage the rows that would violate a foreign key, and transitively the rows that depend on them."""
        skip_reasons: SkipReasons = {}
        for _ in range(_DEPENDENCY_ROUNDS_MAX):
            violations = self._unstage(
                self._find_foreign_key_violations(parent_lock_clause, is_deletion=batch.is_deletion)
            )
            if not violations:
                return skip_reasons
            skip_reasons |= violations
        return dict.fromkeys(range(len(batch.rows)), "it depends on a skipped row through a long chain of references")

    def _find_foreign_key_violations(self, parent_lock_clause: str, *, is_deletion: bool) -> SkipReasons:
        """Return skip reasons for the staged rows that would leave a dangling reference."""
        if self.is_self_referencing:
            self.database.execute(self.drop_temp_table_template.format(STAGING_COPY_TABLE))
            self.database.execute(f"create temporary table {STAGING_COPY_TABLE} as select * from {STAGING_TABLE}")
        skip_reasons: SkipReasons = {}
        for foreign_key in self.foreign_keys:
            if foreign_key.parent == self.table:
                skip_reasons |= self._find_referenced_rows(foreign_key, is_deletion=is_deletion)
            if foreign_key.table == self.table and self.must_check_foreign_keys and not is_deletion:
                skip_reasons |= self._find_orphaned_rows(foreign_key, parent_lock_clause)
        return skip_reasons

    def _render_qualified_columns(self, alias: str, columns: Iterable[str]) -> str:
        return ", ".join(f"{alias}.{self.database.quote(name)}" for name in columns)

    def _render_not_in_batch(self, alias: str) -> str:
        """Return a condition that matches the rows of table ``alias`` whose keys are not staged."""
        key = [field.name for field in self.selection.key]
        return (
            f"({self._render_qualified_columns(alias, key)}) not in"
            f" (select {self._render_qualified_columns('o', key)} from {STAGING_COPY_TABLE} as o)"
        )

    def _find_referenced_rows(self, foreign_key: ForeignKey, *, is_deletion: bool) -> SkipReasons:
        """Return skip reasons for the staged rows that would delete or change a value referenced by ``foreign_key``."""
        written_names = {field.name for field in self.fields[self.selection.key_length :]}
        updated_columns = [self.database.quote(name) for name in foreign_key.parent_columns if name in written_names]
        if not is_deletion and not updated_columns:
            return {}
        children = f"{foreign_key.table} as c"
        reason = f"rows in {foreign_key.table} reference it; repair {foreign_key.table} first"
        if foreign_key.table == self.table:
            children, reason = f"{children} where {self._render_not_in_batch('c')}", _SELF_REFERENCE_REASON
        query = (
            f"select r.{POSITION_COLUMN} from {STAGING_TABLE} as r join {self.table} as t on {self.key_join_condition}"
            f" where ({self._render_qualified_columns('t', foreign_key.parent_columns)}) in"
            f" (select {self._render_qualified_columns('c', foreign_key.columns)} from {children})"
        )
        if not is_deletion:
            query += f" and ({' and '.join(f't.{name} = r.{name}' for name in updated_columns)}) is not true"
        return dict.fromkeys((position for (position,) in self.database.execute(query)), reason)

    def _find_orphaned_rows(self, foreign_key: ForeignKey, lock_clause: str) -> SkipReasons:
        """Return skip reasons for the staged rows that reference a missing parent row through ``foreign_key``."""
        if not {field.name for field in self.fields}.issuperset(foreign_key.columns):
            return {}
        is_self_reference = foreign_key.parent == self.table
        names = self._render_qualified_columns("r", foreign_key.columns)
        parents = self._render_qualified_columns("p", foreign_key.parent_columns)
        if lock_clause:
            is_referenced = f"({parents}) in (select {names} from {STAGING_TABLE} as r)"
            self.database.execute(f"select 1 from {foreign_key.parent} as p where {is_referenced}{lock_clause}")
        parent_checks = [f"exists (select 1 from {foreign_key.parent} as p where ({parents}) = ({names})"]
        if is_self_reference:
            parent_checks = [
                f"{parent_checks[0]} and {self._render_not_in_batch('p')}",
                f"({names}) in (select {parents} from {STAGING_COPY_TABLE} as p",
            ]
        is_not_null = " and ".join(f"r.{self.database.quote(name)} is not null" for name in foreign_key.columns)
        queries = (
            f"select r.{POSITION_COLUMN} from {STAGING_TABLE} as r where {is_not_null} and ({check})) is not true"
            for check in parent_checks
        )
        orphaned_positions = set.intersection(
            *({position for (position,) in self.database.execute(query)} for query in queries)
        )
        reason = f"it references a row that is missing from {foreign_key.parent}; repair {foreign_key.parent} first"
        return dict.fromkeys(orphaned_positions, reason)

    def _unstage(self, skip_reasons: SkipReasons) -> SkipReasons:
        """Remove the rows in ``skip_reasons`` from the staging table, and return the same mapping."""
        if skip_reasons:
            self.database.execute(
                f"delete from {STAGING_TABLE} where {POSITION_COLUMN} in ({', '.join(map(str, skip_reasons))})"
            )
        return skip_reasons


def open_writer(database: Database, selection: Selection) -> Writer:
    """Return the dialect-specific writer for ``database``, which must have been opened with ``writable=True``.

    Raises:
        TableRejectedError: The table cannot be written safely.
    """
    writer: Writer = import_module(f"antientropy.tables.dialects.{database.kind}").create_writer(database, selection)
    return writer


def _render_values(renderers: Sequence[Callable[[str], str]], row: RowText) -> list[str]:
    return ["null" if value is None else render(value) for render, value in zip(renderers, row, strict=True)]


def _is_text(field: Field) -> bool:
    return field.column.kind is Kind.TEXT or (field.column.kind is Kind.ANY and not field.column.is_integer)


def quote_string(value: str) -> str:
    """Return ``value`` as an SQL string literal."""
    return "'" + value.replace("'", "''") + "'"


def render_number(value: str) -> str:
    """Return ``value`` as a numeric literal if it is a plain decimal number, and as a string literal otherwise."""
    return value if _is_number(value) else quote_string(value)
