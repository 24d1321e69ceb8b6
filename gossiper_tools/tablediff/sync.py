"""Repairs tables by comparing them with their source, writing the differing rows, and comparing them again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TextIO

from gossiper_tools.tablediff.api import DEFAULT_LAG_SECONDS, validate_timing
from gossiper_tools.tablediff.applying import Applier
from gossiper_tools.tablediff.catalog import NameSpec, create_column_options, plan_tables
from gossiper_tools.tablediff.connections import open_databases
from gossiper_tools.tablediff.dialects.target import Action
from gossiper_tools.tablediff.errors import Risk, TablesError
from gossiper_tools.tablediff.jobs import RepairSettings, TableJob
from gossiper_tools.tablediff.preview import preview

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
    writing_seconds: float = 0.0
    notes: tuple[str, ...] = ()
    error: str | None = None
    unconfirmed: int = 0

    @property
    def completed(self) -> bool:
        """True if the two tables are now equal."""
        return not self.remaining and self.error is None


def format_counts(result: TableRepair) -> str:
    """Return the numbers of inserted, updated and deleted rows as text."""
    text = f"{result.inserted:,} inserted, {result.updated:,} updated, {result.deleted:,} deleted"
    return f"{text}, and possibly {result.unconfirmed:,} more in an unconfirmed commit" if result.unconfirmed else text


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
    sql: TextIO | None = None,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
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
        column_map: The name in B of each column of A that was renamed. Other names match regardless of case.
        where: An SQL condition, valid in both databases, that selects the rows to repair. Defaults to all rows.
        allow: The risks to accept: ``triggers``, ``partial-rows``, ``replication``, ``hidden-references`` and
            ``owner-code``.
        apply: Whether to write the changes. The default is a dry run.
        sql: A text stream to which a dry run writes the SQL statements that would repair the table.
        lag_seconds: The delay in seconds before differing rows are rechecked. It should exceed the replication lag.
            Use 0 if there are no concurrent writes.

    Returns:
        The number of rows written (or to be written, in a dry run), and the rows that could not be repaired.

    Raises:
        ValueError: An argument is invalid, such as an empty selection.
        TypeError: A list of columns was given as a single string, or ``apply`` is not a bool.
        DatabaseError: A database is unreachable or a query failed. Committed batches remain, and a note on the
            exception says how many rows they contain.
        TableRejectedError: The table cannot be repaired safely.
        TablesError: Both URLs are the same database, and the repair might change its own source. Or a
            statement cannot be written to ``sql`` exactly.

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
    run = RepairRun(apply=apply, sql=sql)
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
        lag_seconds=lag_seconds,
    )
    run.raise_first_error()
    return result


def repair_schema(
    url_a: str,
    url_b: str,
    *,
    tables: Sequence[NameSpec] | None = None,
    schema: NameSpec | None = None,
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
    sql: TextIO | None = None,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
) -> list[TableRepair]:
    """Repair several tables, or all tables of a schema, in the order that their foreign keys require.

    Rows that reference each other in a cycle are written in one transaction. A table that cannot be repaired does not
    stop the others.

    Args:
        url_a: The URL of database A.
        url_b: The URL of database B.
        tables: The tables, each named as for :func:`repair`. Defaults to all tables of ``schema``.
        schema: The schema, or a pair of its names in A and B. Defaults to each connection's default schema.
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
        sql: A text stream to which a dry run writes the SQL statements that would repair the tables.
        lag_seconds: The delay in seconds before differing rows are rechecked.

    Returns:
        One result per table. If a table could not be compared or written, its ``error`` says why.

    Raises:
        ValueError: An argument is invalid, such as an empty selection.
        TypeError: A list of names was given as a single string, or ``apply`` is not a bool.
        DatabaseError: A database is unreachable. Notes on the exception say how many rows were written before.
        TablesError: There are no tables, an excluded or mapped table or column does not exist, the repair might
            change its own source, or a statement cannot be written to ``sql`` exactly.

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
    return RepairRun(apply=apply, sql=sql).execute(
        (url_a, url_b),
        tables=tables,
        schema=schema,
        exclude_tables=exclude_tables,
        table_map=table_map,
        source=source,
        key=key,
        columns=columns,
        exclude_columns=exclude_columns,
        column_map=column_map,
        where=where,
        allow=allow,
        lag_seconds=lag_seconds,
    )


class RepairRun:
    """One repair or dry run of a list of tables. Its results remain available if it is interrupted."""

    def __init__(self, *, apply: bool, sql: TextIO | None, is_display_only: bool = False) -> None:
        if not isinstance(apply, bool):  # The string "false" is true.
            raise TypeError(f"apply must be True or False, got {apply!r}")
        self._apply = apply
        self._sql = sql
        self._is_display_only = is_display_only
        self._jobs: list[TableJob] = []
        self._step = "connecting"

    @property
    def status(self) -> str:
        """A description of the current step, for a progress display."""
        written_count = sum(job.counts.total() for job in self._jobs)
        return f"{self._step} ({written_count:,} rows written)" if self._apply and written_count else self._step

    def execute(
        self,
        urls: tuple[str, str],
        *,
        tables: Sequence[NameSpec] | None,
        schema: NameSpec | None = None,
        exclude_tables: Collection[str] = (),
        table_map: Mapping[str, str] | None = None,
        source: str,
        where: str | None,
        allow: Collection[str],
        lag_seconds: float,
        **column_options: Any,
    ) -> list[TableRepair]:
        """Perform the repair, with the arguments, results and errors of :func:`repair_schema`."""
        if source not in ("A", "B"):
            raise ValueError(f"source must be 'A' or 'B', got {source!r}")
        if self._apply and self._sql is not None:
            raise ValueError("sql cannot be combined with apply, because it is only for dry runs")
        validate_timing(lag_seconds)
        options = create_column_options(**column_options)
        settings = RepairSettings("AB".index(source), where, lag_seconds, is_dry_run=not self._apply)
        try:
            with open_databases(urls, allow=allow, writable=settings.target if self._apply else None) as connections:
                requests = plan_tables(
                    connections, options, tables, schema=schema, exclude_tables=exclude_tables, table_map=table_map
                )
                self._jobs = [TableJob(request, connections, settings) for request in requests]
                for job in self._jobs:
                    self._step = f"comparing {job.request.label}"
                    with job.catch_errors():
                        job.open()
                        job.compare()
                self._check_distinct_targets(settings.target)
                self._check_sources(settings)
                connections.refresh()
                if self._apply:
                    self._write(fires_triggers=Risk.TRIGGERS in allow)
                else:
                    self._plan()
                    preview(self._jobs, self._sql, is_display_only=self._is_display_only)
                return [self._build_result(job) for job in self._jobs]
        except BaseException as error:
            self._add_notes(error)
            raise

    def _check_distinct_targets(self, side: int) -> None:
        """Check that no table is written twice, in which case each source would undo the repair from the other.

        Raises:
            TablesError: Two pairs have the same target.
        """
        counts = Counter(job.pair.selections[side].table.name for job in self._list_active_jobs())
        if repeated := [name for name, count in counts.items() if count > 1]:
            raise TablesError(f"{repeated[0]} is named more than once as a table to write; nothing was written")

    def _check_sources(self, settings: RepairSettings) -> None:
        """Check that no write can change a source, which is possible if both URLs are the same database.

        Raises:
            TablesError: A write could reach a source.
        """
        pairs = [job.pair for job in self._list_active_jobs()]
        targets = [(pair.databases[settings.target], pair.selections[settings.target].table) for pair in pairs]
        written = {database.locate(table) for database, table in targets if not table.unwritable_reason}
        for pair in pairs:
            source, table = pair.databases[settings.source], pair.selections[settings.source].table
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

    def _plan(self) -> None:
        for job in self._list_active_jobs():
            self._step = f"planning {job.request.label}"
            with job.catch_errors():
                job.plan()

    def _list_active_jobs(self) -> list[TableJob]:
        return [job for job in self._jobs if job.error is None]

    def _write(self, *, fires_triggers: bool) -> None:
        """Write and compare again, until nothing differs that another round could repair."""
        for round_number in range(_ROUNDS_MAX):
            self._plan()
            self._step = "repairing"
            Applier(self._jobs).apply()
            has_written = not all(job.is_verified for job in self._list_active_jobs())
            for job in self._list_active_jobs():
                # A trigger may have written to any table.
                if not job.is_verified or job.has_fresh_differences() or (has_written and fires_triggers):
                    self._step = f"comparing {job.request.label} again"
                    with job.catch_errors():
                        job.compare()
            if (round_number and not has_written) or not any(
                job.has_fresh_differences() for job in self._list_active_jobs()
            ):
                return

    def _build_result(self, job: TableJob) -> TableRepair:
        unrepaired: list[UnrepairedRow] = []
        if job.error is None:
            keys = job.difference.keys.tolist() if self._apply else sorted(job.rejections)
            # One row for each distinct reason comes first, so that a frequent reason does not hide the others.
            examples = {job.rejections.get(key): key for key in reversed(keys)}
            reported = list(dict.fromkeys((*sorted(examples.values()), *keys[:_REPORTED_ROWS_MAX])))[
                :_REPORTED_ROWS_MAX
            ]
            with job.catch_errors():
                unrepaired = [UnrepairedRow(*row) for row in job.describe_rows(reported)]
        return replace(self._summarize(job), unrepaired_rows=tuple(unrepaired))

    def _summarize(self, job: TableJob) -> TableRepair:
        return TableRepair(
            table=job.request.label,
            inserted=job.counts[Action.INSERT],
            updated=job.counts[Action.UPDATE],
            deleted=job.counts[Action.DELETE],
            remaining=job.remaining_count + (0 if self._apply else job.counts.total()),
            unrepaired_rows=(),
            writing_seconds=job.writing_seconds,
            notes=tuple(job.target.notes.values()) if job.has_target else (),
            error=None if job.error is None else str(job.error),
            unconfirmed=job.unconfirmed_count,
        )

    def list_partial_results(self) -> list[TableRepair]:
        """Return the results of the tables that were written before the repair was interrupted."""
        jobs = [job for job in self._jobs if self._apply and (job.counts.total() or job.unconfirmed_count)]
        return [replace(self._summarize(job), error=str(job.error or "the repair was interrupted")) for job in jobs]

    def _add_notes(self, error: BaseException) -> None:
        for result in self.list_partial_results():
            error.add_note(f"{result.table}: {format_counts(result)}")

    def raise_first_error(self) -> None:
        """Raise the error that ended the repair of a table, if there was one."""
        error: TablesError | None = next((job.error for job in self._jobs if job.error), None)
        if error is not None:
            self._add_notes(error)
            raise error
