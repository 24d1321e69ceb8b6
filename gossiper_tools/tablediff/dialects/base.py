"""Defines the :class:`Database` interface, through which a table is described, hashed and read.

Comparison queries return only counts, digests and keys. Column values are fetched only for rows that differ.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, Self
from weakref import WeakSet

import numpy as np

from gossiper_tools.tablediff.difference import SEGMENTS, SegmentLayout
from gossiper_tools.tablediff.errors import Risk, TableRejectedError
from gossiper_tools.tablediff.iblt import U64, Elements, Iblt
from gossiper_tools.tablediff.names import TableName, find_name, list_interpretations
from gossiper_tools.tablediff.schema import Field, Selection, Table
from gossiper_tools.tablediff.spool import RawRow, RowSpool
from gossiper_tools.tablediff.values import Converter

#: The size of the largest value that is included verbatim in the text of a row. Longer values are replaced by their
#: SHA-256, because a server may fail to build a string of many megabytes.
INLINE_BYTES_MAX: Final = 1_000
#: The time limit for establishing a connection.
CONNECT_TIMEOUT_SECONDS: Final = 10
#: How long a query waits for a table that another session has locked. The other tables must get their turn.
LOCK_TIMEOUT_SECONDS: Final = 10
#: The size of the key values in one query, which stays well below MySQL's ``max_allowed_packet``.
_INDEX_FILTER_LENGTH_MAX: Final = 2**19
#: The number of integer keys in one query (about 100 kB of SQL). Each key is an index lookup.
_INTEGER_KEYS_PER_QUERY: Final = 10_000
#: The number of hashed keys in one query (a few MB of SQL). It is high because such a query may scan the whole table.
_HASHED_KEYS_PER_QUERY: Final = 300_000


def batch_keys(selection: Selection, keys: U64) -> Iterator[U64]:
    """Split ``keys`` into batches that each fit into one query."""
    size = _INTEGER_KEYS_PER_QUERY if selection.has_integer_key else _HASHED_KEYS_PER_QUERY
    for start in range(0, len(keys), size):
        yield keys[start : start + size]


class Database(ABC):
    """A database connection, used by one thread at a time.

    The first query starts a read-only transaction, so all methods read from the same snapshot until :meth:`refresh`
    is called. They raise :class:`DatabaseError` if the database fails, and :class:`TableRejectedError` if a table
    cannot be compared.
    """

    engine: str
    """The name of the dialect package, such as ``postgresql``."""
    display_name: str
    """The URL without its password, for use in messages."""
    allowed_risks: frozenset[Risk] = frozenset()
    identifier_quote = '"'
    """The character that quotes table and column names."""
    row_list_template = "select * from (values {}) v"
    """The SQL template for a list of tuples after ``IN``."""
    native_hash_id: str = ""
    """An identifier of the native hash. Databases with the same non-empty ID format and hash all values identically."""

    # --- The connection ---

    @abstractmethod
    def execute(self, query: str, parameters: Sequence[Any] = ()) -> Sequence[Any]:
        """Execute a query and return its rows."""

    @abstractmethod
    def bind(self, value: Any, parameters: list[Any]) -> str:
        """Add ``value`` to the ``parameters`` of a query, and return the SQL that refers to it."""

    @abstractmethod
    def refresh(self) -> None:
        """Roll back the current transaction, which releases its snapshot, locks and settings."""

    @abstractmethod
    def begin_write(self) -> None:
        """Replace the current transaction with one that can write and that sees the latest committed rows."""

    @abstractmethod
    def commit(self) -> None:
        """Commit the current transaction."""

    @abstractmethod
    def cancel(self) -> None:
        """Abort the running query from another thread. The server stops the query, and its caller gets an error."""

    def disconnect(self) -> None:  # noqa: B027 - A file has no socket.
        """Shut down the sockets from another thread, which ends a query on a server that no longer replies."""

    def use_user_settings(self) -> AbstractContextManager[None]:
        """Return a context in which SQL means what it means in the user's own session. Do not write in it.

        The digests of the values of the kind ``NATIVE`` may differ from those outside the context.
        """
        return nullcontext()

    @abstractmethod
    def fetch_address(self) -> str:
        """Return a name for this database that does not depend on the user, and that survives a restart."""

    def is_blocking_others(self, table: Table) -> bool:
        """Return True if another session is waiting to alter ``table``. This is called while a query is running."""
        del table
        return False

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- The catalog ---

    @abstractmethod
    def list_tables(self, schema: str | None) -> list[TableName]:
        """Return everything that stores rows in ``schema``, or in the default schemas if it is None."""

    def may_hide_tables(self, schema: str | None) -> bool:
        """Return True if :meth:`list_tables` omits the tables for which this user has no privileges."""
        del schema
        return False

    @abstractmethod
    def search_tables(self, schema: str | None, name: str) -> list[TableName]:
        """Return the tables and views that are called ``name`` apart from case and underscores, by precedence."""

    @abstractmethod
    def describe(self, name: TableName) -> Table:
        """Return the columns and unique keys of a table."""

    @abstractmethod
    def locate(self, table: Table) -> tuple[Hashable, Hashable]:
        """Return IDs for this database and for ``table`` within it, which do not depend on the URL or the user."""

    def resolve(self, text: str) -> TableName:
        """Return the table that the user means by ``text``, which may be quoted or schema-qualified.

        Raises:
            TableRejectedError: There is no such table, or there are several.
        """
        for schema, name in list_interpretations(text):
            candidates = {
                table.name if schema is None else str(table): table
                for table in reversed(self.search_tables(schema, name))
            }
            if match := find_name(name if schema is None else f"{schema}.{name}", candidates):
                return candidates[match]
        raise TableRejectedError(f"table {text} does not exist in {self.display_name}, or this user cannot see it")

    # --- Digests ---

    @abstractmethod
    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the number of selected rows and the XOR of their digests.

        The per-segment digests stay in the database until :meth:`fetch_segment_digests` requests them.
        """

    @abstractmethod
    def fetch_segment_digests(self) -> bytes:
        """Return the low bytes of each segment digest of the last :meth:`scan`. Trailing zeros may be omitted."""

    @abstractmethod
    def build_iblt(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int], size: int
    ) -> tuple[int, Iblt]:
        """Return the number of selected rows in ``segments``, and their IBLT with ``size`` cells per subtable."""

    @abstractmethod
    def fetch_elements(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Elements:
        """Return the digest and key of each selected row in ``segments``."""

    @abstractmethod
    def fetch_elements_by_key(self, selection: Selection, keys: U64) -> Elements:
        """Return the digest and key of each selected row whose key is in ``keys``."""

    @abstractmethod
    def read_keys(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Iterator[RawRow]:
        """Yield the key, the digest and the key fields of each selected row in ``segments``."""

    def find_unselected(self, selection: Selection, where: str | None, keys: U64) -> list[int]:
        """Return those of ``keys`` whose rows do not match the user's condition ``where``."""
        if where is None or not len(keys):
            return []
        with self.use_user_settings():
            selected = self.fetch_elements_by_key(replace(selection, where=where), np.sort(keys))
        unselected: list[int] = np.setdiff1d(keys, selected.keys).tolist()
        return unselected

    def fetch_totals(self, selection: Selection, keys: U64) -> tuple[int, int]:
        """Return the number of selected rows whose key is in ``keys``, and the XOR of their digests."""
        return self.fetch_elements_by_key(selection, keys).totals

    def diff_locally(
        self, selection: Selection, other: Database, other_selection: Selection
    ) -> tuple[tuple[int, int], Elements, Elements] | None:
        """Return both row counts and the rows that only one table has, or None if the tables cannot be joined."""
        del selection, other, other_selection
        return None

    @abstractmethod
    def has_duplicate_keys(self, selection: Selection) -> bool:
        """Return True if two selected rows have the same 64-bit key."""

    def check_key(self, selection: Selection) -> None:
        """Scan the table for rows that its key does not identify, unless the database rules them out.

        Raises:
            TableRejectedError: The key is NULL in some row, or is not unique.
        """
        if not selection.key or selection.is_key_guaranteed:
            return
        is_null = " or ".join(f"{self.quote(field.name)} is null" for field in selection.key)
        if self.execute(f"select 1 from {selection.table.sql_name}{self.render_where(selection, is_null)} limit 1"):
            problem = "is NULL in some rows"
        elif self.has_duplicate_keys(selection):
            problem = "is not unique"
        else:
            return
        raise TableRejectedError(
            f"the key ({', '.join(field.name for field in selection.key)}) of {selection.table.name} {problem} in"
            f" {self.display_name}; choose columns that identify each row with --key"
        )

    def fetch_key_bounds(self, selection: Selection) -> tuple[int, int] | None:
        """Return the lowest and the highest integer key, or None if the table is empty."""
        key, table = self.quote(selection.key[0].name), selection.table.sql_name
        # SQLite reads an extreme from the index only if it is the sole result of its query.
        ((first, last),) = self.execute(
            f"select (select min({key}) from {table}) a, (select max({key}) from {table}) b"
        )
        return None if first is None else (first, last)

    # --- Values ---

    @abstractmethod
    def render_value(self, field: Field, qualifier: str = "") -> str:
        """Return SQL that reads a column losslessly. ``qualifier`` is a table name or alias, followed by a dot."""

    @abstractmethod
    def make_parser(self, field: Field) -> Converter:
        """Return a function that converts a result of :meth:`render_value` to a database-independent value."""

    @abstractmethod
    def generate_rows(self, query: str, parameters: Sequence[Any]) -> Generator[Sequence[Any]]:
        """Yield the rows of :meth:`stream`. The connection is busy until the generator finishes or is closed."""

    def stream(self, query: str, parameters: Sequence[Any] = ()) -> Iterator[Sequence[Any]]:
        """Return the rows of a query that selects :meth:`render_value` expressions, without buffering them."""
        rows = self.generate_rows(query, parameters)
        self._streams.add(rows)
        return rows

    def close_streams(self) -> None:
        """Close the streams that were not read to their end. Call this before a rollback.

        The traceback of a reader's error keeps its stream alive. In PostgreSQL, a rollback would wait for it forever.
        """
        for rows in list(self._streams):
            rows.close()

    @cached_property
    def _streams(self) -> WeakSet[Generator[Sequence[Any]]]:
        return WeakSet()

    @abstractmethod
    def read_rows(
        self, selection: Selection, fields: Sequence[Field], condition: str, parameters: Sequence[Any], suffix: str = ""
    ) -> Iterator[RawRow]:
        """Yield the key, the digest and the ``fields`` of each selected row that matches ``condition``."""

    @abstractmethod
    def read_rows_by_key(self, selection: Selection, fields: Sequence[Field], keys: U64) -> Iterator[RawRow]:
        """Yield the key, the digest and the ``fields`` of each selected row in one batch of ``keys``."""

    def fetch_rows(self, selection: Selection, keys: U64, fields: Sequence[Field] | None = None) -> RowSpool:
        """Return the rows in one batch of ``keys``, and release the snapshot because the caller may be slow."""
        fields = selection.fields if fields is None else fields
        spool = RowSpool(self.read_rows_by_key(selection, fields, keys), [self.make_parser(field) for field in fields])
        try:
            self.refresh()
        except BaseException:
            spool.close()
            raise
        return spool

    # --- SQL shared by all dialects ---

    def quote(self, name: str) -> str:
        """Return a table or column name as a quoted SQL identifier."""
        quote = self.identifier_quote
        return quote + name.replace(quote, 2 * quote) + quote

    def render_where(self, selection: Selection, condition: str | None = None) -> str:
        """Return the WHERE clause that combines the user's filter with ``condition``, or "" if there is neither."""
        # The newline terminates a trailing SQL comment in the user's filter.
        conditions = [f"({clause}\n)" for clause in (selection.where, condition) if clause]
        return f" where {' and '.join(conditions)}" if conditions else ""

    def render_range_filter(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> str | None:
        """Return an indexable condition for the key range of ``segments`` (ascending), or None if there is none."""
        if not layout.key_range or (layout.covers_table and len(segments) == SEGMENTS):
            return None
        first, last = layout.key_range
        if layout.width:
            last = min(last, first + (segments[-1] + 1) * layout.width - 1)
            first += segments[0] * layout.width
        # Compare the bare column, because a cast would prevent the use of the index.
        return f"{self.quote(selection.key[0].name)} between {first} and {last}"

    def render_integer_filter(self, column: str, integers: Sequence[int]) -> str:
        """Return a condition that matches distinct ``integers``. Consecutive ones become a BETWEEN range."""
        first, last = min(integers), max(integers)
        if last - first + 1 == len(integers):
            return f"{column} between {first} and {last}"
        return f"{column} in ({', '.join(map(str, integers))})"

    def render_integer_key_filter(self, selection: Selection, keys: U64) -> str:
        """Return a condition that matches the rows whose integer key is in ``keys``."""
        return self.render_integer_filter(self.quote(selection.key[0].name), keys.view(np.int64).tolist())

    @abstractmethod
    def render_key_literal(self, field: Field, value: object) -> str | None:
        """Return SQL that equals a stored ``value``, or None if a comparison with it could fail or miss the row."""

    def render_index_filter(self, selection: Selection, keys: U64) -> str | None:
        """Return an indexable condition that matches at least the rows with these hashed ``keys``, if there is one."""
        # In the user's time zone, a literal would mean another instant.
        if selection.where or not selection.key_values.keys() >= set(keys.tolist()):
            return None
        columns: dict[str, list[str]] = {}
        for index, field in enumerate(selection.key):
            values = [selection.key_values[key][index] for key in keys.tolist()]
            literals = [literal for value in values if (literal := self.render_key_literal(field, value))]
            if len(literals) == len(values):
                columns[f"{selection.table.sql_name}.{self.quote(field.name)}"] = literals
        rows = ", ".join(f"({', '.join(row)})" for row in zip(*columns.values(), strict=True))
        if not 0 < len(rows) <= _INDEX_FILTER_LENGTH_MAX:
            return None
        return f"({', '.join(columns)}) in ({self.row_list_template.format(rows) if len(columns) > 1 else rows})"


def quote_plain_text(value: object) -> str | None:
    """Return a string as a literal that every database reads alike, or None if it is not that simple."""
    if isinstance(value, str) and value.isprintable() and "\\" not in value:
        return "'" + value.replace("'", "''") + "'"
    return None
