"""Provides :func:`compare`, its result types, and helpers shared with repair and the CLI."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import wraps
from typing import Any, Final, ParamSpec, TypeVar

from antientropy.tables.comparison import TablePair
from antientropy.tables.dialects.base import Database, open_database
from antientropy.tables.difference import RowText, find_differing_columns
from antientropy.tables.errors import TablesError
from antientropy.tables.iblt import U64
from antientropy.tables.schema import Field, Kind, create_selections

P = ParamSpec("P")
T = TypeVar("T")

#: The default delay before differing rows are rechecked. It is longer than the lag of most replicas.
DEFAULT_LAG_SECONDS: Final = 3.0
_active_pairs: ContextVar[list[TablePair] | None] = ContextVar("pairs", default=None)
"""The table pairs opened by the current async call, tracked so that their queries can be cancelled."""


@dataclass(frozen=True, slots=True)
class RowDifference:
    """A row that differs between the two tables. Values are given as text, with None for NULL.

    Attributes:
        key: The values of the key columns.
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
        key: The names of the columns that identify a row.
        first_count: The number of rows compared in the first table.
        second_count: The number of rows compared in the second table.
        only_first: The number of rows that exist only in the first table.
        only_second: The number of rows that exist only in the second table.
        changed: The number of rows that exist in both tables with different values.
        unsettled: The number of rows that differed at every check but changed between checks. They are not included in
            ``only_first``, ``only_second`` or ``changed``.
        rows: The differing rows with their values, limited to ``rows_max``.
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

    @property
    def equal(self) -> bool:
        """Whether the two tables have identical rows."""
        return not (self.only_first or self.only_second or self.changed or self.unsettled)


@contextmanager
def open_databases(urls: tuple[str, str]) -> Iterator[tuple[Database, Database]]:
    """Open both databases read-only, and close them on exit."""
    with open_database(urls[0]) as first, open_database(urls[1]) as second:
        yield first, second


def create_table_pair(
    databases: tuple[Database, Database], table: str, *, columns: Sequence[str] = (), where: str | None = None
) -> TablePair:
    """Read the schema of ``table`` from both databases and return a :class:`TablePair` for comparing it."""
    first, second = databases
    use_native_hash = bool(first.native_hash_id) and first.native_hash_id == second.native_hash_id
    tables = first.describe(table), second.describe(table)
    pair = TablePair(
        databases, create_selections(tables, columns=columns, where=where, use_native_hash=use_native_hash)
    )
    if (pairs := _active_pairs.get()) is not None:
        pairs.append(pair)
    return pair


def compare_pair(
    pair: TablePair, table: str, *, rows_max: int | None, lag_seconds: float, throttle: float = 1.0
) -> tuple[Comparison, Iterator[RowDifference]]:
    """Compare two tables, and return a summary without rows and a lazy iterator over the differing rows."""
    difference, unsettled_keys = pair.settle(pair.find_difference(throttle), lag_seconds)
    result = Comparison(
        table=table,
        key=tuple(field.name for field in pair.selections[0].key),
        first_count=pair.counts[0],
        second_count=pair.counts[1],
        only_first=len(difference.only_first),
        only_second=len(difference.only_second),
        changed=len(difference.changed),
        unsettled=len(unsettled_keys),
        rows=(),
    )
    return result, _fetch_row_differences(pair, difference.keys[:rows_max])


def compare(
    url_a: str,
    url_b: str,
    *,
    table: str,
    columns: Sequence[str] = (),
    where: str | None = None,
    rows_max: int | None = 100,
    lag_seconds: float = DEFAULT_LAG_SECONDS,
    throttle: float = 1.0,
) -> Comparison:
    """Find the rows of a table that differ between two databases, without modifying either.

    Each database hashes its own rows. Differences are located with per-segment digests and an invertible Bloom lookup
    table (Goodrich and Mitzenmacher, 2011), so the traffic depends on the number of differing rows.

    ``compare_async`` takes the same arguments and runs in a worker thread. Cancelling it aborts the running queries.

    Args:
        url_a: The URL of the first database: ``postgresql://user@host/db``, ``mysql://user@host/db`` or
            ``sqlite:///file.db``.
        url_b: The URL of the second database.
        table: The table name, schema-qualified if the table is not in the default schema.
        columns: The columns to compare in addition to the key. Defaults to all non-generated columns.
        where: An SQL condition, valid in both databases, that selects the rows to compare. Defaults to all rows.
        rows_max: The maximum number of differing rows to return with their values, or None for no limit.
        lag_seconds: The delay in seconds before differing rows are rechecked, so that writes that are still being
            replicated are not reported. It should exceed the replication lag. Use 0 if there are no concurrent writes.
        throttle: The fraction of the time that the databases spend scanning, from 0.01 to 1. A value below 1 requires
            a key that is a single integer column.

    Returns:
        The counts of missing and changed rows, and up to ``rows_max`` of those rows.

    Raises:
        DatabaseError: A database is unreachable or a query failed.
        TableRejectedError: The table or one of its columns cannot be compared.

    Example:
        >>> import sqlite3
        >>> from contextlib import closing
        >>> from antientropy.tables import compare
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
    with open_databases((url_a, url_b)) as databases:
        pair = create_table_pair(databases, table, columns=columns, where=where)
        result, rows = compare_pair(pair, table, rows_max=rows_max, lag_seconds=lag_seconds, throttle=throttle)
        return replace(result, rows=tuple(rows))


def make_async(function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Return an async version of ``function`` that runs it in a thread. Cancelling it aborts the running queries."""

    @wraps(function)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        pairs: list[TablePair] = []
        token = _active_pairs.set(pairs)
        task = asyncio.ensure_future(asyncio.to_thread(function, *args, **kwargs))
        _active_pairs.reset(token)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            while not task.done():
                for pair in pairs:
                    await asyncio.to_thread(pair.cancel)
                await asyncio.wait([task], timeout=0.1)
            with suppress(TablesError):
                task.result()
            raise

    return wrapper


compare_async = make_async(compare)


def _fetch_row_differences(pair: TablePair, keys: U64) -> Iterator[RowDifference]:
    selection = pair.selections[0]
    names = [field.name for field in selection.fields]

    def to_dict(side: int, row: RowText | None, other: RowText | None) -> dict[str, str | None] | None:
        if row is None:
            return None
        other_values = other or (None,) * len(row)
        return {
            name: _format_value(field, value, other_value)
            for name, field, value, other_value in zip(
                names, pair.selections[side].fields, row, other_values, strict=True
            )
        }

    for _, first, second in pair.fetch_differing_rows(keys):
        columns = () if first is None or second is None else find_differing_columns(first, second, selection.fields)
        first_values, second_values = to_dict(0, first, second), to_dict(1, second, first)
        key = tuple((first_values or second_values or {}).values())[: selection.key_length]
        yield RowDifference(key, first_values, second_values, columns)


def _format_value(field: Field, value: str | None, other: str | None) -> str | None:
    """Return the human-readable form of a compared value.

    SQLite values are compared as SQL literals. The quotes around a string are removed, unless that would make it
    indistinguishable from ``other``, the value in the other table.
    """
    if value and field.column.type == "timestamp with time zone" and value[-1].isdigit():  # "infinity" has no offset.
        return f"{value}+00"
    if field.kind is not Kind.ANY or value is None or not value.startswith("'"):
        return value
    text = value[1:-1].replace("''", "'")
    return value if text == other else text
