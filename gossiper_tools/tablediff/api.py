"""Provides :func:`compare`, its result types, and helpers shared with repair and the CLI."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from gossiper_tools.tablediff.catalog import NameSpec
from gossiper_tools.tablediff.checks import Progress, TableCheck, plan_checks, run_checks
from gossiper_tools.tablediff.comparison import TablePair
from gossiper_tools.tablediff.connections import DEFAULT_TIMEOUT_SECONDS, ConnectionPool
from gossiper_tools.tablediff.errors import Outcome
from gossiper_tools.tablediff.iblt import U64
from gossiper_tools.tablediff.schema import Field
from gossiper_tools.tablediff.values import Row, Value, find_differing_fields, format_value

#: The default delay before differing rows are rechecked. It is longer than the lag of most replicas.
DEFAULT_LAG_SECONDS: Final = 3.0
LAG_SECONDS_MAX: Final = 3_600
THROTTLE_MIN: Final = 0.01


@dataclass(frozen=True, slots=True)
class RowDifference:
    """A row that differs between the two tables. Values are given as text, with None for NULL.

    Attributes:
        key: The values of the key columns. It is empty if the table has no key.
        first: The row's values in the first table by column name, or None if that table lacks the row.
        second: The row's values in the second table by column name, or None if that table lacks the row.
        columns: The names of the columns whose values differ. Empty if only one table has the row.
    """

    key: tuple[str | None, ...]
    first: dict[str, str | None] | None
    second: dict[str, str | None] | None
    columns: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing a table in two databases.

    Attributes:
        table: The name of the table.
        key: The names of the columns that identify a row. It is empty if the rows were compared as multisets.
        first_count: The number of rows compared in the first table.
        second_count: The number of rows compared in the second table.
        only_first: The number of rows that exist only in the first table.
        only_second: The number of rows that exist only in the second table.
        changed: The number of rows that exist in both tables with different values.
        unsettled: The number of rows that differed at every check but changed between checks. They are not included in
            ``only_first``, ``only_second`` or ``changed``.
        rows: The differing rows with their values, limited to ``rows_max``.
        outcome: ``equal``, ``different``, or ``undecided`` if only unsettled rows differ or ``where`` selects no row.
        notes: The names that were matched although they are spelled differently, and why rows are undecided.
    """

    table: str
    key: tuple[str, ...]
    first_count: int
    second_count: int
    only_first: int
    only_second: int
    changed: int
    unsettled: int
    rows: tuple[RowDifference, ...]
    outcome: str
    notes: tuple[str, ...]

    @property
    def equal(self) -> bool:
        """True if the two tables have identical rows."""
        return self.outcome == Outcome.EQUAL


def validate_timing(lag_seconds: float, throttle: float = 1.0) -> None:
    """Raise ``ValueError`` if ``lag_seconds`` or ``throttle`` is out of range."""
    if not 0 <= lag_seconds <= LAG_SECONDS_MAX:
        raise ValueError(f"lag_seconds must be between 0 and {LAG_SECONDS_MAX}, got {lag_seconds!r}")
    if not THROTTLE_MIN <= throttle <= 1:
        raise ValueError(f"throttle must be between {THROTTLE_MIN} and 1, got {throttle!r}")


def summarize_check(check: TableCheck) -> Comparison:
    """Return the result of a finished check without its rows, or raise the error that ended it."""
    if check.error is not None:
        raise check.error
    return Comparison(
        table=check.request.label,
        key=tuple(field.name for field in check.selections[0].key),
        first_count=check.counts[0],
        second_count=check.counts[1],
        only_first=len(check.difference.only_first),
        only_second=len(check.difference.only_second),
        changed=len(check.difference.changed),
        unsettled=len(check.unsettled.keys),
        rows=(),
        outcome=check.outcome.value,
        notes=tuple(check.notes),
    )


def compare(
    url_a: str,
    url_b: str,
    *,
    table: NameSpec,
    key: Sequence[str] | None = None,
    columns: Sequence[str] | None = None,
    exclude_columns: Sequence[str] = (),
    column_map: Mapping[str, str] | None = None,
    where: str | None = None,
    allow: Collection[str] = (),
    rows_max: int | None = 100,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
    throttle: float = 1.0,
    timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS,
) -> Comparison:
    """Find the rows of a table that differ between two databases, without modifying either.

    Each database hashes its own rows. Differences are located with per-segment digests and an invertible Bloom lookup
    table (Goodrich and Mitzenmacher, 2011), so the traffic depends on the number of differing rows.

    Args:
        url_a: The URL of the first database: ``postgresql://user@host/db``, ``mysql://user@host/db`` or
            ``sqlite:///file.db``.
        url_b: The URL of the second database.
        table: The name of the table or view, schema-qualified if it is not in the default schema, or a pair of its
            names in A and in B.
        key: The columns that identify a row. The default is a unique key of either table. Tables without any key are
            compared as multisets of rows.
        columns: The columns to compare in addition to the key. Defaults to all columns.
        exclude_columns: The columns to leave out.
        column_map: The name in B of each column of A that was renamed. Case and underscores need no mapping.
        where: An SQL condition, valid in both databases, for the rows to compare. It must hold in at least one.
        allow: The risks to accept. Only ``owner-code`` concerns a comparison.
        rows_max: The maximum number of differing rows to return with their values, or None for no limit.
        lag_seconds: The delay in seconds before differing rows are rechecked, so that writes that are still being
            replicated are not reported. It should exceed the replication lag. Use 0 if there are no concurrent writes.
        throttle: The fraction of the time that the databases spend scanning, from 0.01 to 1. A value below 1 requires
            a key that is a single integer column.
        timeout_seconds: The deadline of the scan and of each recheck, in seconds.

    Returns:
        The counts of missing and changed rows, and up to ``rows_max`` of those rows.

    Raises:
        DatabaseError: A database is unreachable or a query failed.
        TableRejectedError: The table or one of its columns cannot be compared, or the key is not unique.
        TypeError: A list of columns was given as a single string.
        ValueError: An argument is invalid, such as an empty ``key``, ``columns`` or ``where``.

    Example:
        >>> import sqlite3
        >>> from contextlib import closing
        >>> from gossiper_tools.tablediff import compare
        >>> for path, status in [("primary.db", "paid"), ("replica.db", "open")]:
        ...     with closing(sqlite3.connect(path)) as connection, connection:
        ...         _ = connection.execute("create table orders (id integer primary key, status text)")
        ...         _ = connection.execute("insert into orders values (1, 'paid'), (2, ?)", [status])
        >>> result = compare("sqlite:///primary.db", "sqlite:///replica.db", table="orders", lag_seconds=0)
        >>> result.equal, result.changed
        (False, 1)
        >>> result.rows[0].first, result.rows[0].second
        ({'id': '2', 'status': 'paid'}, {'id': '2', 'status': 'open'})
    """
    validate_timing(lag_seconds, throttle)
    with ConnectionPool((url_a, url_b), allow=allow, timeout_seconds=timeout_seconds) as pool:
        checks = plan_checks(
            pool,
            tables=[table],
            key=key,
            columns=columns,
            exclude_columns=exclude_columns,
            column_map=column_map,
            where=where,
            throttle=throttle,
        )
        (check,) = run_checks(pool, checks, lag_seconds, Progress())
        return replace(summarize_check(check), rows=tuple(fetch_row_differences(pool, check, rows_max)))


def fetch_row_differences(pool: ConnectionPool, check: TableCheck, rows_max: int | None) -> Generator[RowDifference]:
    """Yield up to ``rows_max`` of the rows that ``check`` has found to differ."""
    if len(keys := check.difference.keys[:rows_max]):
        with pool.acquire(has_deadline=False) as connections:  # The caller may be waiting for a pager.
            yield from _describe_rows(TablePair(connections, check.selections), keys)


def _describe_rows(pair: TablePair, keys: U64) -> Iterator[RowDifference]:
    selection = pair.selections[0]
    names = [field.name for field in selection.fields]

    def to_dict(side: int, row: Row | None, other: Row | None) -> dict[str, str | None] | None:
        if row is None:
            return None
        texts = map(_format_field, pair.selections[side].fields, row, other or (None,) * len(row))
        return dict(zip(names, texts, strict=True))

    for _, first, second in pair.fetch_differing_rows(keys):
        indices = [] if first is None or second is None else find_differing_fields(first, second, selection.fields)
        first_values, second_values = to_dict(0, first, second), to_dict(1, second, first)
        key = tuple((first_values or second_values or {}).values())[: selection.key_length]
        yield RowDifference(key, first_values, second_values, tuple(names[index] for index in indices))


def _format_field(field: Field, value: Value, other: Value) -> str | None:
    text = format_value(value, other if find_differing_fields((value,), (other,), (field,)) else None)
    return f"{text}+00" if text and field.column.type == "timestamptz" and text[-1].isdigit() else text
