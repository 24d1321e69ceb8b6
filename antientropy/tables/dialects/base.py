"""Defines the :class:`Database` interface that each SQL dialect implements, and opens databases by URL.

Each dialect module (``postgresql``, ``mysql``, ``sqlite``) provides ``connect``, which returns a :class:`Database`, and
``create_writer``, which returns a :class:`~antientropy.tables.dialects.writer.Writer`. To support another database,
write one such module and add its URL scheme to ``_MODULE_BY_SCHEME``.

Comparison queries return only counts, digests and keys. Column values are fetched only for rows that differ.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from typing import Any, Final, Self

import numpy as np

from antientropy.tables.difference import SEGMENTS, RowText, SegmentLayout
from antientropy.tables.iblt import CELL_INDEX_BITS, HALF_MASK, SUBTABLES, U64, Elements, Iblt
from antientropy.tables.schema import Field, Kind, Selection, Table
from antientropy.tables.urls import validate_url

#: The size of the largest value that is included verbatim in the text of a row. Longer values are replaced by their
#: SHA-256, because a server may fail to build a string of many megabytes.
INLINE_BYTES_MAX: Final = 1_000
#: The kinds whose text can contain any character. Their text is length-prefixed to keep column boundaries unambiguous.
FREE_FORM_KINDS: Final = frozenset((Kind.TEXT, Kind.OTHER, Kind.JSON, Kind.ARRAY))
#: The number of integer keys in one query (about 100 kB of SQL). Each key is an index lookup.
_INTEGER_KEYS_PER_QUERY: Final = 10_000
#: The number of hashed keys in one query (a few MB of SQL). It is high because each such query scans the whole table.
_HASHED_KEYS_PER_QUERY: Final = 300_000


def batch_keys(selection: Selection, keys: U64) -> Iterator[U64]:
    """Split ``keys`` into batches that each fit into one query."""
    size = _INTEGER_KEYS_PER_QUERY if selection.has_integer_key else _HASHED_KEYS_PER_QUERY
    for start in range(0, len(keys), size):
        yield keys[start : start + size]


class Database(ABC):
    """A database connection, used by one thread at a time. It is read-only unless it was opened for writing.

    All methods read from the same snapshot until :meth:`refresh` is called. They raise :class:`DatabaseError`
    if the database fails, and :class:`~antientropy.tables.errors.TableRejectedError` if a table cannot be compared.
    """

    kind: str
    """The name of the dialect module, such as ``postgresql``."""
    display_name: str
    """The URL without its password, for use in messages."""
    identifier_quote = '"'
    """The character that quotes table and column names."""
    division_operator = "/"
    """The SQL operator for integer division."""
    byte_length_template = "octet_length({})"
    """The SQL template for the length of a value in bytes."""
    sha256_text_template: str
    """The SQL template for the SHA-256 of a string, in hexadecimal."""
    sha256_bytes_template: str
    """The SQL template for the SHA-256 of a binary value, in hexadecimal."""
    hash64_template: str
    """The SQL template for the first 64 bits of the SHA-256 of a string, as a signed or unsigned integer."""
    optimization_fence = ""
    """A subquery suffix that stops the planner from inlining the subquery and computing each digest several times."""
    native_hash_id: str = ""
    """An identifier of the native hash. Databases with the same non-empty ID format and hash all values identically."""

    # --- Dialect-specific operations ---

    @abstractmethod
    def refresh(self) -> None:
        """Release the snapshot and all locks that other sessions could be waiting for.

        The next query sees everything that has been committed by then.
        """

    def is_blocking_others(self) -> bool:
        """Return True if another session is waiting for our read locks, for example to alter the table.

        This is called from another thread while a query is running.
        """
        return False

    @abstractmethod
    def list_tables(self, schema: str | None = None) -> list[str]:
        """Return the names of all tables in ``schema``, or in the default schema if it is None."""

    @abstractmethod
    def describe(self, name: str) -> Table:
        """Return the columns and unique keys of the table ``name``."""

    @abstractmethod
    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the number of selected rows and the XOR of their digests.

        The per-segment digests stay in the database until :meth:`fetch_segment_digests` requests them.
        """

    @abstractmethod
    def fetch_segment_digests(self) -> bytes:
        """Return the segment digests of the last :meth:`scan`, each cut to its low ``SEGMENT_DIGEST_BYTES`` bytes."""

    @abstractmethod
    def build_iblt(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Iblt]:
        """Return the number of selected rows that match ``condition``, and their IBLT.

        ``size`` is the number of cells per subtable.
        """

    @abstractmethod
    def cancel(self) -> None:
        """Abort the running query from another thread. The server stops the query, and its caller gets an error."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""

    @abstractmethod
    def execute(self, query: str, parameters: Sequence[Any] | None = None) -> Sequence[Any]:
        """Execute a query and return its rows. If ``parameters`` is None, a percent sign is taken literally."""

    @abstractmethod
    def render_text(self, field: Field) -> str:
        """Return SQL for the canonical text of a field. Equal values have the same text in every database."""

    @abstractmethod
    def fetch_elements(self, selection: Selection, condition: str | None) -> Elements:
        """Return the digest and key of each selected row that matches ``condition``."""

    # --- Operations shared by all dialects ---

    def quote(self, name: str) -> str:
        """Return a table or column name as a quoted SQL identifier."""
        quote = self.identifier_quote
        return quote + name.replace(quote, 2 * quote) + quote

    def render_concat(self, *texts: str) -> str:
        """Return SQL that concatenates string expressions. The result is NULL if any of them is NULL."""
        return " || ".join(texts)

    def render_digest(self, fields: Sequence[Field], selection: Selection) -> str:
        """Return SQL for a 64-bit digest of ``fields``, as a signed or unsigned integer."""
        del selection  # Only the PostgreSQL override uses it.
        return self.hash64_template.format(self.render_row_text(fields))

    def render_row_text(self, fields: Sequence[Field]) -> str:
        """Return SQL that joins the values of ``fields`` into one unambiguous string."""
        parts = [part for field in fields for part in (f"coalesce({self.render_delimited_text(field)}, 'N')", "'|'")]
        return self.render_concat(*parts[:-1])

    def render_delimited_text(self, field: Field) -> str:
        """Return SQL for the text of a field, encoded so that column boundaries are unambiguous.

        Free-form text is prefixed with its length, and long values are replaced by their SHA-256.
        """
        text, name = self.render_text(field), self.quote(field.name)
        if field.kind is Kind.BYTES:
            digest = self.sha256_bytes_template.format(name)
            return (
                f"case when {self.byte_length_template.format(name)} > {INLINE_BYTES_MAX} then {digest} else {text} end"
            )
        if field.kind not in FREE_FORM_KINDS:
            return text
        size, digest = self.byte_length_template.format(text), self.sha256_text_template.format(text)
        return self.render_concat(size, "':'", f"case when {size} > {INLINE_BYTES_MAX} then {digest} else {text} end")

    def render_key(self, selection: Selection) -> str:
        """Return SQL for a row's key as a signed or unsigned 64-bit integer. Non-integer keys are hashed."""
        if selection.has_integer_key:
            return self.quote(selection.key[0].name)
        return self.render_digest(selection.key, selection)

    def build_elements_query(self, selection: Selection, condition: str | None = None) -> str:
        """Return a query for the digest ``h`` and the key ``k`` of each selected row that matches ``condition``."""
        return (
            f"select {self.render_digest(selection.fields, selection)} h, {self.render_key(selection)} k"
            f" from {selection.table.name}{self.render_where(selection, condition)}{self.optimization_fence}"
        )

    def render_where(self, selection: Selection, condition: str | None = None) -> str:
        """Return the WHERE clause that combines the user's filter with ``condition``, or "" if there is neither."""
        # The newline terminates a trailing SQL comment in the user's filter.
        conditions = [f"({clause}\n)" for clause in (selection.where, condition) if clause]
        return f" where {' and '.join(conditions)}" if conditions else ""

    def render_segment_index(self, selection: Selection, layout: SegmentLayout) -> str:
        """Return SQL for the index of the segment that contains a row."""
        key = self.render_key(selection)
        return (
            f"({key} - ({layout.first_key})) {self.division_operator} {layout.width}"
            if layout.width
            else f"{key} & {SEGMENTS - 1}"
        )

    def render_segment_filter(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int] = range(SEGMENTS)
    ) -> str | None:
        """Return a condition that matches the rows in ``segments`` (ascending), or None if every row matches.

        For an integer key, the condition includes a key range so that the database can use the index.
        """
        conditions = (
            []
            if len(segments) == SEGMENTS
            else [f"{self.render_segment_index(selection, layout)} in ({', '.join(map(str, segments))})"]
        )
        if layout.key_range and not (layout.covers_table and len(segments) == SEGMENTS):
            first, last = layout.key_range
            if layout.width:
                last = min(last, first + (segments[-1] + 1) * layout.width - 1)
                first += segments[0] * layout.width
            # Compare the bare column, because a cast would prevent the use of the index.
            conditions.append(f"{self.quote(selection.key[0].name)} between {first} and {last}")
        return " and ".join(conditions) or None

    def build_iblt_query(self, selection: Selection, condition: str | None, size: int) -> str:
        """Return a query for the non-empty IBLT cells.

        Each result row has the cell index ``place``, the count ``n``, and the XORs of the digests ``h``, the keys
        ``k`` and the untruncated checksums ``g``.
        """
        subtables = " union all ".join(f"select {subtable} one" for subtable in range(SUBTABLES))
        bits = f"((h >> (one * {CELL_INDEX_BITS})) & {(1 << CELL_INDEX_BITS) - 1})"
        return f"""select one * {size} + (({bits} * {size}) >> {CELL_INDEX_BITS}) place,
                count(*) n, bit_xor(h) h, bit_xor(k) k, bit_xor((h & {HALF_MASK}) * ((h >> 33) & {HALF_MASK})) g
            from ({self.build_elements_query(selection, condition)}) r cross join ({subtables}) one_of group by 1"""

    def render_key_filter(self, selection: Selection, keys: U64) -> str:
        """Return a condition that matches the rows with ``keys``. Consecutive integer keys become a BETWEEN range."""
        if not selection.has_integer_key:
            return f"{self.render_key(selection)} in ({', '.join(map(str, self.to_sql_integers(keys)))})"
        integers = keys.view(np.int64)
        first, last = int(integers.min()), int(integers.max())
        name = self.quote(selection.key[0].name)
        if last - first + 1 == len(keys):
            return f"{name} between {first} and {last}"
        return f"{name} in ({', '.join(map(str, integers.tolist()))})"

    def to_sql_integers(self, digests: U64) -> list[int]:
        """Convert digests to this database's integer representation, which is signed by default."""
        signed_values: list[int] = digests.view(np.int64).tolist()
        return signed_values

    def fetch_key_bounds(self, selection: Selection) -> tuple[int, int] | None:
        """Return the lowest and the highest integer key, or None if the table is empty."""
        key = self.quote(selection.key[0].name)
        ((first, last),) = self.execute(f"select min({key}), max({key}) from {selection.table.name}")
        return None if first is None else (first, last)

    def fetch_elements_by_key(self, selection: Selection, keys: U64) -> Elements:
        """Return the digest and key of each selected row whose key is in ``keys``."""
        return Elements.concatenate(
            self.fetch_elements(selection, self.render_key_filter(selection, batch))
            for batch in batch_keys(selection, keys)
        )

    def fetch_totals(self, selection: Selection, keys: U64) -> tuple[int, int]:
        """Return the number of selected rows whose key is in ``keys``, and the XOR of their digests."""
        count, digest_xor = 0, 0
        for batch in batch_keys(selection, keys):
            query = self.build_elements_query(selection, self.render_key_filter(selection, batch))
            ((batch_count, batch_xor),) = self.execute(f"select count(*), coalesce(bit_xor(h), 0) from ({query}) r")
            count, digest_xor = count + int(batch_count), digest_xor ^ (int(batch_xor) % 2**64)
        return count, digest_xor

    def fetch_rows(
        self, selection: Selection, keys: U64, render_value: Callable[[Field], str] | None = None
    ) -> Iterator[tuple[int, RowText]]:
        """Yield the key and the values of each selected row whose key is in ``keys``.

        ``render_value`` returns the SQL that formats each value. It defaults to :meth:`render_text`.
        """
        texts = ", ".join(map(render_value or self.render_text, selection.fields))
        for batch in batch_keys(selection, keys):
            where = self.render_where(selection, self.render_key_filter(selection, batch))
            for key, *values in self.execute(
                f"select {self.render_key(selection)}, {texts} from {selection.table.name}{where}"
            ):
                yield int(key) % 2**64, tuple(values)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_MODULE_BY_SCHEME: Final = {
    **dict.fromkeys(("postgresql", "postgres"), "postgresql"),
    **dict.fromkeys(("mysql", "mariadb"), "mysql"),
    "sqlite": "sqlite",
}


def open_database(url: str, *, writable: bool = False) -> Database:
    """Connect to a database, importing its driver on first use.

    Args:
        url: A URL such as ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        writable: If True, use autocommit instead of a read-only snapshot.

    Returns:
        The open connection.

    Raises:
        DatabaseError: The URL is not supported, the driver is not installed, or the connection failed.
    """
    validate_url(url)
    scheme = url.partition("://")[0].partition("+")[0]  # Accept SQLAlchemy URLs such as postgresql+psycopg://.
    module_name = _MODULE_BY_SCHEME[scheme]
    database: Database = import_module(f"antientropy.tables.dialects.{module_name}").connect(url, writable=writable)
    return database
