"""The comparison of two tables as one call."""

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
from antientropy.tables.difference import RowText, differing
from antientropy.tables.errors import TablesError
from antientropy.tables.iblt import U64
from antientropy.tables.schema import Field, Kind, select

P = ParamSpec("P")
T = TypeVar("T")

#: Seconds between two looks at rows that differ: more than most replicas lag.
LAG_SECONDS: Final = 3.0
_pairs: ContextVar[list[TablePair] | None] = ContextVar("pairs", default=None)
"""What a call for asyncio works on, to cancel it."""


@dataclass(frozen=True, slots=True)
class RowDifference:
    """A row that differs: its values as text, by column; None where the table has no such row."""

    key: tuple[str | None, ...]
    first: dict[str, str | None] | None
    second: dict[str, str | None] | None
    columns: tuple[str, ...]
    """Those whose values differ, if both tables have the row."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """How two tables differ."""

    table: str
    key: tuple[str, ...]
    """The columns by which rows are told apart."""
    first_count: int
    """Rows of the first table that were compared."""
    second_count: int
    only_first: int
    """Rows that only the first database has."""
    only_second: int
    changed: int
    """Rows that both have, with other values."""
    unsettled: int
    """Rows that differed at each look but were written all the time; they are in no other number."""
    rows: tuple[RowDifference, ...]
    """The first of them, up to ``rows_max``."""

    @property
    def equal(self) -> bool:
        """Whether no row differs."""
        return not (self.only_first or self.only_second or self.changed or self.unsettled)


@contextmanager
def open_pair(urls: tuple[str, str]) -> Iterator[tuple[Database, Database]]:
    """Both databases, for reading."""
    with open_database(urls[0]) as first, open_database(urls[1]) as second:
        yield first, second


def pair_of(
    databases: tuple[Database, Database], table: str, *, columns: Sequence[str] = (), where: str | None = None
) -> TablePair:
    """Agree on what of a table is compared."""
    first, second = databases
    own_hash = bool(first.own_hash) and first.own_hash == second.own_hash
    described = first.describe(table), second.describe(table)
    pair = TablePair(databases, select(described, columns=columns, where=where, own_hash=own_hash))
    if (pairs := _pairs.get()) is not None:
        pairs.append(pair)
    return pair


def compare_pair(
    pair: TablePair, table: str, *, rows_max: int | None, lag_seconds: float, throttle: float = 1.0
) -> tuple[Comparison, Iterator[RowDifference]]:
    """Compare what was agreed on: the numbers, and apart from them the rows, which are read as they are asked for."""
    difference, unsettled = pair.settle(pair.find(throttle), lag_seconds)
    result = Comparison(
        table=table,
        key=tuple(field.name for field in pair.selections[0].key),
        first_count=pair.counts[0],
        second_count=pair.counts[1],
        only_first=len(difference.only_first),
        only_second=len(difference.only_second),
        changed=len(difference.changed),
        unsettled=len(unsettled),
        rows=(),
    )
    return result, _rows(pair, difference.keys[:rows_max])


def compare(
    url_a: str,
    url_b: str,
    *,
    table: str,
    columns: Sequence[str] = (),
    where: str | None = None,
    rows_max: int | None = 100,
    lag_seconds: float = LAG_SECONDS,
    throttle: float = 1.0,
) -> Comparison:
    """Find the rows in which a table differs between two databases. Both are only read.

    Args:
        url_a: ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        url_b: the same for the second.
        table: the name, with a schema if it is not the usual one.
        columns: compare only these and the key; default: all that the database does not compute itself.
        where: a condition in SQL that both databases understand; default: all rows.
        rows_max: how many differing rows are given with their values; None: all.
        lag_seconds: rows that differ are looked at again after so long; what was only on its way is equal then. More
            than a replica lags. 0 if nobody writes.
        throttle: the part of the time in which the databases work for this, from 0.01 to 1. Less than 1 needs a key
            that is one integer.

    Raises:
        DatabaseError: a database cannot be reached or fails.
        TableRefusedError: the table or a column cannot be compared; the text says what to do.
    """
    with open_pair((url_a, url_b)) as databases:
        pair = pair_of(databases, table, columns=columns, where=where)
        result, rows = compare_pair(pair, table, rows_max=rows_max, lag_seconds=lag_seconds, throttle=throttle)
        return replace(result, rows=tuple(rows))


def for_asyncio(function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """The same function while the event loop goes on. Cancel the task, and the databases stop working for it."""

    @wraps(function)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        pairs: list[TablePair] = []
        outer = _pairs.set(pairs)
        running = asyncio.ensure_future(asyncio.to_thread(function, *args, **kwargs))
        _pairs.reset(outer)
        try:
            return await asyncio.shield(running)
        except asyncio.CancelledError:
            while not running.done():
                for pair in pairs:
                    await asyncio.to_thread(pair.cancel)
                await asyncio.wait([running], timeout=0.1)
            with suppress(TablesError):
                running.result()
            raise

    return call


compare_async = for_asyncio(compare)


def _rows(pair: TablePair, keys: U64) -> Iterator[RowDifference]:
    selection = pair.selections[0]
    names = [field.name for field in selection.fields]

    def named(side: int, row: RowText | None, other: RowText | None) -> dict[str, str | None] | None:
        if row is None:
            return None
        others = other or (None,) * len(row)
        return {
            name: _shown(field, value, beside)
            for name, field, value, beside in zip(names, pair.selections[side].fields, row, others, strict=True)
        }

    for _, first, second in pair.rows(keys):
        columns = () if first is None or second is None else differing(first, second, selection.fields)
        mine, theirs = named(0, first, second), named(1, second, first)
        key = tuple((mine or theirs or {}).values())[: selection.key_length]
        yield RowDifference(key, mine, theirs, columns)


def _shown(field: Field, value: str | None, other: str | None) -> str | None:
    """What is compared, as people write it.

    SQLite's values are compared as it writes them in SQL. Quotes are left where a text is beside such a number.
    """
    if value and field.column.type == "timestamp with time zone" and value[-1].isdigit():  # infinity has no zone
        return f"{value}+00"
    if field.kind is not Kind.ANY or value is None or not value.startswith("'"):
        return value
    text = value[1:-1].replace("''", "'")
    return value if text == other else text
