"""Repairs tables by comparing them with their source, writing the differing rows, and comparing them again."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, TextIO

import numpy as np

from gossiper_tools.tablediff.api import DEFAULT_LAG_SECONDS, validate_timing
from gossiper_tools.tablediff.catalog import NameSpec
from gossiper_tools.tablediff.checks import TableCheck, plan_checks, run_checks
from gossiper_tools.tablediff.comparison import TablePair
from gossiper_tools.tablediff.connections import DEFAULT_TIMEOUT_SECONDS, ConnectionPool, DatabasePair
from gossiper_tools.tablediff.dialects.target import WriteRequest
from gossiper_tools.tablediff.errors import Rejection, Risk, TableRejectedError, TablesError
from gossiper_tools.tablediff.iblt import U64
from gossiper_tools.tablediff.jobs import TableJob
from gossiper_tools.tablediff.preview import preview
from gossiper_tools.tablediff.runs import Run, TableRepair
from gossiper_tools.tablediff.spool import RowSpool
from gossiper_tools.tablediff.undo_file import UndoFile

#: By default, a repair may delete this share of a table. More suggests a wrong source, key or direction.
DEFAULT_DELETE_PERCENT_MAX: Final = 10
#: By default, it may also delete this many rows, because one row can be a large share of a small table.
DEFAULT_DELETE_ROWS_MAX: Final = 10

_OUTSIDE_CONDITION: Final = Rejection("the source's row does not match --where; widen the condition to copy it")
_LEFT_CONDITION: Final = Rejection("it no longer matches --where")
_NOT_PLANNED: Final = Rejection("it is kept, because it was not among the extra rows when the repair started")
_NOT_DELETED: Final = Rejection("it is kept because of --no-delete")


def repair(
    url_a: str,
    url_b: str,
    *,
    table: NameSpec,
    source: Literal["A", "B"],
    key: Sequence[str] | None = None,
    columns: Sequence[str] | None = None,
    exclude_columns: Sequence[str] = (),
    column_map: Mapping[str, str] | None = None,
    where: str | None = None,
    allow: Collection[str] = (),
    apply: bool = False,
    delete: bool = True,
    delete_percent_max: float | None = None,
    undo_file: str | os.PathLike[str] | None = None,
    sql: TextIO | None = None,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
    timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS,
) -> TableRepair:
    """Make a table in one database equal to its copy in the ``source`` database, which is never written.

    A row is written only if it has not changed since it was compared, and it is read back and verified before it is
    committed. The tables are then compared again, and rows that changed in the meantime are repaired too.

    Args:
        url_a: The URL of database A: ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        url_b: The URL of database B.
        table: The table name, schema-qualified if it is not in the default schema, or a pair of its names in A and B.
        source: The authoritative database. Rows that exist only in the other database are deleted from it.
        key: The columns that identify a row. The default is a unique key of either table.
        columns: The columns to compare and write in addition to the key. Defaults to all columns.
        exclude_columns: The columns to leave out. A missing row is inserted only if no column of its table is left out.
        column_map: The name in B of each column of A that was renamed. Case and underscores need no mapping.
        where: An SQL condition, valid in both databases, that selects the rows to repair. Defaults to all rows.
        allow: The risks to accept: ``triggers``, ``partial-rows``, ``replication``, ``hidden-references`` and
            ``owner-code``.
        apply: Whether to write the changes. The default is a dry run.
        delete: Whether to delete the rows that the source lacks. Otherwise they count as ``remaining``.
        delete_percent_max: The share of a table that may be deleted. The default is 10 %, or 10 rows if that is more.
        undo_file: A new file in which the previous rows are saved, for :func:`undo`. By default, none is written.
        sql: A text stream to which a dry run writes the SQL statements that would repair the table.
        lag_seconds: The delay in seconds before differing rows are rechecked. It should exceed the replication lag.
            Use 0 if there are no concurrent writes.
        timeout_seconds: The deadline of each scan and recheck, in seconds.

    Returns:
        The number of rows written (or to be written, in a dry run), and the rows that could not be repaired.

    Raises:
        ValueError: An argument is invalid, such as an empty selection.
        TypeError: A list of columns was given as a single string, or ``apply`` is not a bool.
        DatabaseError: A database is unreachable or a query failed. Committed batches remain, and a note on the
            exception says how many rows they contain.
        TableRejectedError: The table cannot be repaired safely.
        TablesError: Both URLs are the same database, and the repair might change its own source. Or it would
            delete too many rows, ``undo_file`` cannot be created, or a statement cannot be written to ``sql`` exactly.

    Example:
        >>> import sqlite3
        >>> from contextlib import closing
        >>> from gossiper_tools.tablediff import repair
        >>> for path, status in [("a.db", "paid"), ("b.db", "open")]:
        ...     with closing(sqlite3.connect(path)) as connection, connection:
        ...         _ = connection.execute("create table orders (id integer primary key, status text)")
        ...         _ = connection.execute("insert into orders values (1, ?)", [status])
        >>> result = repair("sqlite:///a.db", "sqlite:///b.db", table="orders", source="A", apply=True, lag_seconds=0)
        >>> result.completed, result.updated
        (True, 1)
    """
    run = RepairRun(apply=apply, sql=sql, undo_file=undo_file)
    (result,) = run.execute(
        (url_a, url_b),
        tables=[table],
        source=source,
        key=key,
        columns=columns,
        exclude_columns=exclude_columns,
        column_map=column_map,
        where=where,
        allow=allow,
        delete=delete,
        delete_percent_max=delete_percent_max,
        lag_seconds=lag_seconds,
        timeout_seconds=timeout_seconds,
    )
    if (error := run.jobs[0].error) is not None:
        with run.note_partial_results():
            raise error
    return result


def repair_schema(
    url_a: str,
    url_b: str,
    *,
    tables: Sequence[NameSpec] | None = None,
    schemas: Sequence[NameSpec] | None = None,
    exclude_tables: Collection[str] = (),
    table_map: Mapping[str, str] | None = None,
    source: Literal["A", "B"],
    key: Sequence[str] | None = None,
    columns: Sequence[str] | None = None,
    exclude_columns: Sequence[str] = (),
    column_map: Mapping[str, str] | None = None,
    where: str | None = None,
    allow: Collection[str] = (),
    apply: bool = False,
    delete: bool = True,
    delete_percent_max: float | None = None,
    undo_file: str | os.PathLike[str] | None = None,
    sql: TextIO | None = None,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
    timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS,
    jobs: int = 1,
) -> list[TableRepair]:
    """Repair several tables, or all tables of a schema, in the order that their foreign keys require.

    Rows that reference each other in a cycle are written in one transaction. A table that cannot be repaired does not
    stop the others.

    Args:
        url_a: The URL of database A.
        url_b: The URL of database B.
        tables: The tables, each named as for :func:`repair`. Defaults to all tables of ``schemas``.
        schemas: The schemas, each as a name or a pair of its names in A and B. Defaults to those of the connections.
        exclude_tables: The tables to leave out.
        table_map: The name in B of each table of A that was renamed. It cannot be combined with ``tables``.
        source: The authoritative database, as for :func:`repair`.
        key: The columns that identify a row. Here and in the next three arguments, ``table.column`` applies to one
            table only.
        columns: The columns to compare and write in addition to the key.
        exclude_columns: The columns to leave out of the tables that have them.
        column_map: The name in B of each column of A that was renamed.
        where: An SQL condition that is valid for every table in both databases.
        allow: The risks to accept, as for :func:`repair`.
        apply: Whether to write the changes. The default is a dry run.
        delete: Whether to delete the rows that the source lacks. Otherwise they count as ``remaining``.
        delete_percent_max: The share of a table that may be deleted. The default is 10 %, or 10 rows if that is more.
        undo_file: A new file in which the previous rows are saved, for :func:`undo`. By default, none is written.
        sql: A text stream to which a dry run writes the SQL statements that would repair the tables.
        lag_seconds: The delay in seconds before differing rows are rechecked.
        timeout_seconds: The deadline of each scan and recheck of a table, in seconds.
        jobs: The number of tables that are compared concurrently. One connection writes all of them.

    Returns:
        One result per table. If a table could not be compared or written, its ``error`` says why.

    Raises:
        ValueError: An argument is invalid, such as an empty selection.
        TypeError: A list of names was given as a single string, or ``apply`` is not a bool.
        DatabaseError: A database is unreachable. Notes on the exception say how many rows were written before.
        TablesError: There are no tables, an excluded or mapped table or column does not exist, the repair might
            change its own source or would delete too many rows, ``undo_file`` cannot be created, or a statement cannot
            be written to ``sql`` exactly.

    Example:
        >>> import sqlite3
        >>> from contextlib import closing
        >>> from gossiper_tools.tablediff import repair_schema
        >>> schema = "create table customers (id integer primary key);"
        >>> schema += "create table orders (id integer primary key, customer references customers);"
        >>> rows = "insert into customers values (7); insert into orders values (1, 7);"
        >>> for path, script in [("shop.db", schema + rows), ("copy.db", schema)]:
        ...     with closing(sqlite3.connect(path)) as connection:
        ...         _ = connection.executescript(script)
        >>> results = repair_schema("sqlite:///shop.db", "sqlite:///copy.db", source="A", apply=True, lag_seconds=0)
        >>> [(result.table, result.inserted, result.completed) for result in results]
        [('customers', 1, True), ('orders', 1, True)]
    """
    return RepairRun(apply=apply, sql=sql, undo_file=undo_file).execute(
        (url_a, url_b),
        tables=tables,
        schemas=schemas,
        jobs=jobs,
        exclude_tables=exclude_tables,
        table_map=table_map,
        source=source,
        key=key,
        columns=columns,
        exclude_columns=exclude_columns,
        column_map=column_map,
        where=where,
        allow=allow,
        delete=delete,
        delete_percent_max=delete_percent_max,
        lag_seconds=lag_seconds,
        timeout_seconds=timeout_seconds,
    )


@dataclass(frozen=True, slots=True)
class _Settings:
    """The settings that all tables of a repair share."""

    source: int
    """The index of the authoritative database: 0 for A, or 1 for B."""
    where: str | None
    may_delete: bool
    delete_percent_max: float | None
    lag_seconds: float
    is_dry_run: bool


class _RepairJob(TableJob):
    """The repair of one table from its copy in the other database."""

    def __init__(self, check: TableCheck, connections: DatabasePair, settings: _Settings) -> None:
        databases = connections.databases
        super().__init__(check.request.label, databases[1 - settings.source], databases[settings.source])
        self.check: Final = check
        self._connections, self._settings = connections, settings
        self._deletable_keys: U64
        """The extra rows of the first comparison. Only they are what a dry run has shown and the limit has counted."""

    @property
    def notes(self) -> list[str]:
        return [*self.check.notes, *super().notes]

    def adopt_check(self) -> None:
        """Adopt the result of the finished check, or raise its error."""
        check, source = self.check, self._settings.source
        if check.error is not None:
            # Other tables may reference this one by columns that are not its identity, so they must be skipped too.
            if len(check.request.names) == 2:
                name = check.request.names[1 - source]
                with suppress(TableRejectedError):
                    self.table_name = self.database.resolve(name) if isinstance(name, str) else name
            raise check.error
        self.selection, self.source_selection = check.selections[1 - source], check.selections[source]
        self.table_name = self.selection.table.name
        if not self.is_compared:
            self._deletable_keys = check.difference.only_first if source else check.difference.only_second
        if len(check.difference.keys) or self.counts.total():
            self._check_columns()
        if source == 0:
            self.record_comparison(check.difference, check.unsettled, check.outcome)
        else:
            self.record_comparison(check.difference.swap_sides(), check.unsettled.swap_sides(), check.outcome)

    def _check_columns(self) -> None:
        """Raise :class:`TableRejectedError` if the comparison no longer covers the columns that the tables have."""
        for database, table in ((self.source, self.source_selection.table), (self.database, self.selection.table)):
            if database.describe(table.name).list_columns() != table.list_columns():
                raise TableRejectedError(f"{table.name} was altered during the repair; run it again")

    def find_unmatched_keys(self) -> U64:
        if self._settings.where is None:
            return self.differing_keys
        difference = TablePair(self._connections, self.check.selections).find_difference()
        return np.union1d(self.differing_keys, (difference.first if self._settings.source else difference.second).keys)

    def fetch_source_rows(self, keys: U64) -> RowSpool:
        return self.source.fetch_rows(self.source_selection, keys)

    def list_exclusions(self) -> dict[int, Rejection]:
        where, extra_keys = self._settings.where, self.difference.only_second
        # Copying such a row would take data out of the selection, and deleting it would lose a row that the source has.
        unselected = self.source.find_unselected(self.source_selection, where, self.difference.first.keys)
        exclusions = dict.fromkeys(unselected, _OUTSIDE_CONDITION)
        if not self._settings.may_delete:
            return exclusions | dict.fromkeys(extra_keys.tolist(), _NOT_DELETED)
        exclusions |= dict.fromkeys(np.setdiff1d(extra_keys, self._deletable_keys).tolist(), _NOT_PLANNED)
        return exclusions | dict.fromkeys(
            self.database.find_unselected(self.selection, where, extra_keys), _LEFT_CONDITION
        )

    def create_request(self) -> WriteRequest:
        settings = self._settings
        return WriteRequest(
            self.database, self.selection, self.source, self.source_selection, settings.is_dry_run, settings.where
        )

    def find_excess_deletions(self) -> str | None:
        """Return a description of the planned deletions if they exceed the limit, and otherwise None."""
        count, percent_max = len(self.changes.delete_keys), self._settings.delete_percent_max
        if percent_max is None:
            percent_max = DEFAULT_DELETE_PERCENT_MAX if count > DEFAULT_DELETE_ROWS_MAX else 100
        row_count = self.check.counts[1 - self._settings.source]
        # The limit is a share of the whole table, but the scan has counted only the selected rows.
        if self._settings.where is not None and 100 * count > percent_max * row_count:
            ((row_count,),) = self.database.execute(f"select count(*) from {self.selection.table.sql_name}")
        row_count = max(count, row_count)  # Another session may have changed the table since.
        if 100 * count <= percent_max * row_count:
            return None
        return f"{count:,} of {row_count:,} rows of {self.label} ({math.ceil(100 * count / row_count)} %)"


class RepairRun(Run[_RepairJob]):
    """One repair or dry run of a list of tables."""

    def __init__(
        self,
        *,
        apply: bool,
        sql: TextIO | None,
        undo_file: str | os.PathLike[str] | None,
        is_display_only: bool = False,
    ) -> None:
        _check_flag("apply", apply)
        if apply and sql is not None:
            raise ValueError("sql cannot be combined with apply, because it is only for dry runs")
        super().__init__(apply=apply)
        self.undo_file: Final = UndoFile(Path(undo_file)) if apply and undo_file is not None else None
        self._sql = sql
        self._is_display_only = is_display_only

    def execute(
        self,
        urls: tuple[str, str],
        *,
        source: str,
        where: str | None,
        allow: Collection[str],
        delete: bool,
        delete_percent_max: float | None,
        lag_seconds: float,
        timeout_seconds: float,
        jobs: int = 1,
        **selection_options: Any,
    ) -> list[TableRepair]:
        """Perform the repair, with the arguments, results and errors of :func:`repair_schema`."""
        if source not in ("A", "B"):
            raise ValueError(f"source must be 'A' or 'B', got {source!r}")
        _check_flag("delete", delete)
        if delete_percent_max is not None and not 0 <= delete_percent_max <= 100:
            raise ValueError(f"delete_percent_max must be between 0 and 100, got {delete_percent_max!r}")
        validate_timing(lag_seconds)
        target = "BA".index(source)
        self._settings = _Settings(1 - target, where, delete, delete_percent_max, lag_seconds, not self._apply)
        self._pool = ConnectionPool(
            urls, allow=allow, writable=target if self._apply else None, jobs=jobs, timeout_seconds=timeout_seconds
        )
        with self.note_partial_results(), self._pool as pool, ExitStack() as stack:
            checks = plan_checks(pool, where=where, **selection_options)
            connections = stack.enter_context(pool.acquire(has_deadline=False))
            if self.undo_file is not None:
                stack.enter_context(self.undo_file.create(connections.databases[target].fetch_address(), allow))
                connections.refresh()
            self.jobs = [_RepairJob(check, connections, self._settings) for check in checks]
            self.compare(self.jobs)
            self._check_distinct_targets()
            self._check_sources()
            connections.refresh()
            if self._apply:
                self.write(self.undo_file)
            else:
                self.plan()
                preview(self.jobs, self._sql, is_display_only=self._is_display_only)
            return self.build_results()

    def compare(self, jobs: Sequence[_RepairJob]) -> None:
        """Compare the tables of ``jobs`` with their sources."""
        job_by_check = {job.check: job for job in jobs}
        for job in jobs:
            job.check.reset()
            if job.counts.total():  # The repair itself may have deleted all selected rows.
                job.check.expects_rows = False
        for check in run_checks(self._pool, list(job_by_check), self._settings.lag_seconds, self.progress):
            with job_by_check[check].catch_errors():
                job_by_check[check].adopt_check()

    def plan(self) -> None:
        """Decide which rows to write.

        Raises:
            TablesError: Too much of a table would be deleted. The mistake behind that probably affects all tables.
        """
        super().plan()
        if self.list_partial_results():
            return  # A later round deletes only rows that the first one has counted.
        if excesses := [text for job in self.list_active_jobs() if (text := job.find_excess_deletions())]:
            raise TablesError(
                f"nothing was written: the repair would delete {', and '.join(excesses)}; allow that with"
                " --max-delete PERCENT, or use --no-delete, which also shows whether the missing rows can be inserted"
            )

    def _check_distinct_targets(self) -> None:
        """Check that no table is written twice, in which case each source would undo the repair from the other.

        Raises:
            TablesError: Two pairs have the same target.
        """
        counts = Counter(job.selection.table.name for job in self.list_active_jobs())
        if repeated := [name for name, count in counts.items() if count > 1]:
            raise TablesError(f"{repeated[0]} is named more than once as a table to write; nothing was written")

    def _check_sources(self) -> None:
        """Check that no write can change a source, which is possible if both URLs are the same database.

        Raises:
            TablesError: A write could reach a source.
        """
        jobs = self.list_active_jobs()
        written = {
            job.database.locate(job.selection.table) for job in jobs if not job.selection.table.unwritable_reason
        }
        for job in jobs:
            source, table = job.source, job.source_selection.table
            location = source.locate(table)
            if not any(database == location[0] for database, _ in written):
                continue
            if Risk.TRIGGERS in source.allowed_risks:
                problem = "could be written by a trigger; omit --allow triggers, or read it from a copy elsewhere"
            elif location in written:
                problem = "would be both read and written"
            elif table.unwritable_reason:
                problem = f"{table.unwritable_reason}, so it may show rows that would be written; copy it to a table"
            else:
                continue
            raise TablesError(f"nothing was written: A and B are the same database, and {table.name} {problem}")


def _check_flag(name: str, value: object) -> None:
    if not isinstance(value, bool):  # The string "false" is true.
        raise TypeError(f"{name} must be True or False, got {value!r}")
