"""Describes, hashes and reads local SQLite files, using the standard library's ``sqlite3`` module.

SQLite has no built-in hash function, so rows are hashed in Python. Two SQLite tables are not hashed in full: one
connection attaches both files and joins the tables, which is ten times as fast.
"""

from __future__ import annotations

import marshal
import sqlite3
import threading
from collections import Counter
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from hashlib import sha256
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote as url_quote

import numpy as np
from xxhash import xxh3_64_intdigest

from gossiper_tools.tablediff.dialects.base import INLINE_BYTES_MAX, Database, batch_keys, quote_plain_text
from gossiper_tools.tablediff.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, SegmentLayout
from gossiper_tools.tablediff.errors import (
    Cause,
    DatabaseError,
    ReadInterruptedError,
    TableRejectedError,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.iblt import U64, Elements, Iblt
from gossiper_tools.tablediff.names import TableName, fold_name
from gossiper_tools.tablediff.schema import VARIABLE_LENGTH_KINDS, Column, Field, Kind, Selection, Table
from gossiper_tools.tablediff.spool import RawRow
from gossiper_tools.tablediff.urls import strip_password
from gossiper_tools.tablediff.values import DYNAMIC_PARSERS, Converter, Invalid, RawValue, format_number

#: The first version with ``pragma table_list``.
_VERSION_MIN: Final = (3, 37)
#: Serializes reads between threads. ``sqlite3`` releases the GIL for every row, so two concurrent readers would spend
#: more time waking each other than reading. With this lock they alternate every ``_ROWS_PER_CHUNK`` rows instead.
_READ_LOCK: Final = threading.Lock()
_ROWS_PER_CHUNK: Final = 5_000
_CAUSE_BY_ERROR_NAME: Final = dict.fromkeys(("SQLITE_CONSTRAINT_UNIQUE", "SQLITE_CONSTRAINT_PRIMARYKEY"), Cause.UNIQUE)

#: A function that returns the 64-bit digest of some values, followed by a copy number unless that is 0.
_Hasher = Callable[[Sequence[RawValue], int], int]


def connect(url: str, *, writable: bool) -> Sqlite:
    """Open the file at ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

    Returns:
        The open database.

    Raises:
        DatabaseError: The file does not exist or cannot be opened safely, or SQLite is too old.
    """
    display_name, location = strip_password(url), url.partition("://")[2]
    if sqlite3.sqlite_version_info < _VERSION_MIN:
        raise DatabaseError(f"SQLite 3.37 or later is required, but this Python uses {sqlite3.sqlite_version}")
    path = Path(location[1:])
    if not path.is_file():
        raise DatabaseError(f"{display_name}: file {display_name.partition(':///')[2]} does not exist")
    # Each name of a file has its own write-ahead log, so a write through one name can split the contents.
    if writable and path.stat().st_nlink > 1:
        raise DatabaseError(f"{display_name}: SQLite cannot safely write a file with hard links; remove the others")
    return Sqlite(path, display_name, writable=writable)


class Sqlite(Database):
    """A connection to an SQLite file."""

    engine = "sqlite"

    def __init__(self, path: Path, display_name: str, *, writable: bool) -> None:
        self.display_name = display_name
        self.uri = f"file:{url_quote(bytes(path.absolute()))}"
        self._path, status = path.resolve(), path.stat()
        self._file_id = (status.st_dev, status.st_ino)
        self._segment_digests = b""
        self._connection = self._open_connection("rw" if writable else "ro")
        self._join_connection: sqlite3.Connection | None = None

    def _open_connection(self, mode: str) -> sqlite3.Connection:
        with self._translate_errors():
            connection = sqlite3.connect(
                f"{self.uri}?mode={mode}", uri=True, isolation_level=None, check_same_thread=False
            )
            connection.text_factory = _decode_text
            connection.execute("pragma foreign_keys = off")  # Some builds enable it by default.
        return connection

    @contextmanager
    def _open_cursor(self) -> Iterator[sqlite3.Cursor]:
        with self._translate_errors():
            if not self._connection.in_transaction:
                self._connection.execute("begin")
            with closing(self._connection.cursor()) as cursor:
                yield cursor

    def execute(self, query: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute a query, whose placeholders are question marks, and return its rows."""
        with self._open_cursor() as cursor:
            return cursor.execute(query, parameters).fetchall()

    def execute_writes(self, statements: Iterable[tuple[str, Sequence[Any]]]) -> int:
        """Execute statements with their parameters, and return the number of rows that they affected."""
        with self._open_cursor() as cursor:
            return sum(cursor.execute(query, parameters).rowcount for query, parameters in statements)

    def list_written_tables(self, statement: str) -> list[tuple[str, str]]:
        """Return ``(trigger, table)`` for each write that a trigger would make if ``statement`` were executed."""
        writes: list[tuple[str, str]] = []

        def record(action: int, table: str | None, _: str | None, __: str | None, trigger: str | None) -> int:
            if trigger and table and action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE):
                writes.append((trigger, table))
            return sqlite3.SQLITE_OK

        self._connection.set_authorizer(record)
        try:
            self.execute(f"explain {statement}")
        finally:
            self._connection.set_authorizer(None)
        return writes

    def generate_rows(self, query: str, parameters: Sequence[Any]) -> Generator[Sequence[Any]]:
        """Yield the rows of a query without buffering them."""
        with self._open_cursor() as cursor:
            yield from cursor.execute(query, parameters)

    def bind(self, value: Any, parameters: list[Any]) -> str:
        """Add ``value`` to ``parameters`` and return its placeholder. Invalid UTF-8 is passed as bytes."""
        if isinstance(value, str) and not value.isascii():
            try:
                value.encode()
            except UnicodeEncodeError:
                parameters.append(value.encode(errors="surrogateescape"))
                return "cast(? as text)"
        parameters.append(value)
        return "?"

    def refresh(self) -> None:
        """Roll back the current transaction."""
        self.close_streams()
        with self._translate_errors():
            self._connection.rollback()

    def begin_write(self) -> None:
        """Start a write transaction, which excludes all other writers."""
        self.refresh()
        with self._translate_errors():
            self._connection.execute("begin immediate")

    def commit(self) -> None:
        """Commit the current transaction."""
        with self._translate_errors():
            self._connection.execute("commit")

    def cancel(self) -> None:
        """Interrupt the running query."""
        for connection in (self._connection, self._join_connection):
            if connection is not None:
                with suppress(sqlite3.ProgrammingError):
                    connection.interrupt()

    def fetch_address(self) -> str:
        """Return the real path of the file."""
        return self._path.as_uri()

    def close(self) -> None:
        """Close the file."""
        self.close_streams()
        self._connection.close()

    def list_tables(self, schema: str | None) -> list[TableName]:
        """Return all tables except SQLite's own, and those in which a virtual table stores its data."""
        query = """select name from pragma_table_list where schema = 'main' and type in ('table', 'virtual')
            and name not like 'sqlite~_%' escape '~' order by 1"""
        return [TableName("main", name) for (name,) in self.execute(query)] if schema in (None, "main") else []

    def search_tables(self, schema: str | None, name: str) -> list[TableName]:
        """Return the tables and views that are called ``name`` apart from case and underscores."""
        rows = self.execute("select name from sqlite_schema where type in ('table', 'view')")
        return [
            TableName("main", table)
            for (table,) in rows
            if fold_name(table) == fold_name(name) and schema in (None, "main")
        ]

    def locate(self, table: Table) -> tuple[Hashable, Hashable]:
        """Identify the file by its inode, which all links to it share."""
        return self._file_id, table.name

    def describe(self, name: TableName) -> Table:
        """Return the columns and unique keys of a table.

        Raises:
            TableRejectedError: The table does not exist, or is a virtual table.
        """
        table_types = [type_ for (type_,) in self.execute("select type from pragma_table_list(?)", (name.name,))]
        if not table_types:
            raise TableRejectedError(f"table {name.name} does not exist in {self.display_name}")
        if table_types == ["virtual"]:
            raise TableRejectedError(
                f"{name.name} is a virtual table, whose columns need not show its content; compare a view of it, or"
                " skip it with --exclude-table"
            )
        table = self.quote(name.name)
        rows = self.execute('select name, type, "notnull", pk, hidden from pragma_table_xinfo(?)', (name.name,))
        indexes = self.execute(
            'select name, origin from pragma_index_list(?) where "unique" and not partial', (name.name,)
        )
        primary_key = tuple(row[0] for row in sorted(rows, key=lambda row: row[3]) if row[3])
        # Only a rowid alias is guaranteed to hold integers. Any other column can hold any type, or even NULL.
        is_rowid_alias = len(primary_key) == 1 and not any(origin == "pk" for _, origin in indexes)
        is_integer = is_rowid_alias or (
            len(primary_key) == 1
            and any(key_position and "int" in type_.lower() for _, type_, _, key_position, _ in rows)
            and not self.execute(
                f"select 1 from {table} where typeof({self.quote(primary_key[0])}) <> 'integer' limit 1"
            )
        )
        keys = [primary_key] if primary_key else []
        keys += [
            tuple(column for (column,) in self.execute("select name from pragma_index_info(?)", (index,)))
            for index, origin in indexes
            if origin != "pk"
        ]
        nullable = {row[0] for row in rows if not row[2]}

        def is_usable(key: Sequence[str | None]) -> bool:
            return not any(
                column is None  # The index is on an expression.
                or (
                    column in nullable
                    and self.execute(f"select 1 from {table} where {self.quote(column)} is null limit 1")
                )
                for column in key
            )

        return Table(
            name=name,
            engine=self.engine,
            sql_name=table,
            columns=tuple(
                Column(
                    column,
                    type_.lower() or "untyped",
                    Kind.DYNAMIC,
                    bool(is_integer and key_position),
                    hidden in (2, 3),
                )
                for column, type_, _, key_position, hidden in rows
            ),
            keys=tuple(filter(is_usable, keys)),
            unwritable_reason=None
            if table_types == ["table"]
            else f"is a {'view' if 'view' in table_types else 'shadow table'}",
        )

    def render_value(self, field: Field, qualifier: str = "") -> str:
        """Return the quoted name of the column."""
        return qualifier + self.quote(field.name)

    def make_parser(self, field: Field) -> Converter:
        """Return a function that reads a stored value as the kind of ``field``."""
        return DYNAMIC_PARSERS[field.kind]

    def read_rows(
        self, selection: Selection, fields: Sequence[Field], condition: str, parameters: Sequence[Any], suffix: str = ""
    ) -> Iterator[RawRow]:
        """Return the key, the digest and the ``fields`` of each selected row that matches ``condition``."""
        del suffix  # SQLite has no row locks.
        return self._hash_rows(selection, self._select(selection, fields, condition, parameters))

    def read_rows_by_key(self, selection: Selection, fields: Sequence[Field], keys: U64) -> Iterator[RawRow]:
        """Return the key, the digest and the ``fields`` of each selected row in one batch of ``keys``."""
        render_filter = self.render_integer_key_filter if selection.has_integer_key else self.render_index_filter
        condition = render_filter(selection, keys)
        return self._hash_rows(selection, self._select(selection, fields, condition), set(keys.tolist()).__contains__)

    def read_keys(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Iterator[RawRow]:
        """Return the key, the digest and the key fields of each selected row in ``segments``."""
        return self._read_segment_rows(selection, selection.key, layout, segments)

    def render_key_literal(self, field: Field, value: object) -> str | None:
        """Return a literal for a value that has only one stored form."""
        if field.kind not in (Kind.DYNAMIC, Kind.TEXT, Kind.BYTES):
            return None
        if isinstance(value, bytes):
            return f"x'{value.hex()}'"
        return str(value) if isinstance(value, int) else quote_plain_text(value)

    def _select(
        self, selection: Selection, fields: Sequence[Field], condition: str | None, parameters: Sequence[Any] = ()
    ) -> Iterator[Sequence[Any]]:
        # An unqualified name of a column that was dropped meanwhile would be taken for a string.
        table = selection.table.sql_name
        names = [self.render_value(field, f"{table}.") for field in (*selection.fields, *fields)]
        # A result can have only as many columns as a table, so each column is selected once.
        index_by_name = {name: index for index, name in enumerate(dict.fromkeys(names))}
        query = f"select {', '.join(index_by_name)} from {table}{self.render_where(selection, condition)}"
        rows = self.stream(query, parameters)
        return rows if len(index_by_name) == len(names) else map(itemgetter(*map(index_by_name.get, names)), rows)

    def _hash_rows(
        self, selection: Selection, rows: Iterable[Sequence[Any]], is_wanted: Callable[[int], bool] | None = None
    ) -> Iterator[RawRow]:
        """Yield the key, the digest and the remaining values of rows that start with the compared fields.

        Raises:
            DatabaseError: A non-integer key was written after the table was described.
        """
        hash_row, hash_key, width = _make_hasher(selection.fields), _make_hasher(selection.key), len(selection.fields)
        copy_counts: Counter[int] = Counter()
        for row in rows:
            if selection.has_integer_key:
                if type(row[0]) is not int:
                    raise DatabaseError(f"{self.display_name}: a non-integer key was written meanwhile; try again")
                key = row[0] % 2**64
            elif selection.key_length:
                key = hash_key(row[: selection.key_length], 0)
            else:
                copy_counts[content := hash_row(row[:width], 0)] += 1
                key = hash_row(row[:width], copy_counts[content])
            if is_wanted is None or is_wanted(key):
                yield key, hash_row(row[:width], 0) if selection.key_length else key, row[width:]

    def _read_segments(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]
    ) -> Iterator[Elements]:
        return _collect_elements(self._read_segment_rows(selection, (), layout, segments))

    def _read_segment_rows(
        self, selection: Selection, fields: Sequence[Field], layout: SegmentLayout, segments: Sequence[int]
    ) -> Iterator[RawRow]:
        wanted, first_key, width = set(segments), layout.first_key, layout.width

        def is_wanted(key: int) -> bool:
            return ((key - first_key) % 2**64 // width if width else key % SEGMENTS) in wanted

        rows = self._select(selection, fields, self.render_range_filter(selection, layout, segments))
        return self._hash_rows(selection, rows, is_wanted if len(wanted) < SEGMENTS else None)

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the number of selected rows and the XOR of their digests."""
        count, digests = 0, np.zeros(SEGMENTS, np.uint64)
        for rows in self._read_segments(selection, layout, range(SEGMENTS)):
            keys = rows.keys.view(np.int64)
            indices = (keys - layout.first_key) // layout.width if layout.width else keys & (SEGMENTS - 1)
            np.bitwise_xor.at(digests, indices, rows.digests)
            count += len(rows)
        self._segment_digests = (
            digests.astype(">u8").view("u1").reshape(SEGMENTS, 8)[:, -SEGMENT_DIGEST_BYTES:].tobytes()
        )
        return count, int(np.bitwise_xor.reduce(digests))

    def fetch_segment_digests(self) -> bytes:
        """Return the segment digests of the last scan."""
        return self._segment_digests

    def build_iblt(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int], size: int
    ) -> tuple[int, Iblt]:
        """Return the number of selected rows in ``segments``, and their IBLT."""
        rows = Elements.concatenate(self._read_segments(selection, layout, segments))
        return len(rows), Iblt.from_elements(rows, size)

    def fetch_elements(self, selection: Selection, layout: SegmentLayout, segments: Sequence[int]) -> Elements:
        """Return the digest and key of each selected row in ``segments``."""
        return Elements.concatenate(self._read_segments(selection, layout, segments)).sort_by_key()

    def fetch_elements_by_key(self, selection: Selection, keys: U64) -> Elements:
        """Return the digest and key of each selected row whose key is in ``keys``."""
        batches = (self.read_rows_by_key(selection, (), batch) for batch in batch_keys(selection, keys))
        return Elements.concatenate(chunk for rows in batches for chunk in _collect_elements(rows)).sort_by_key()

    def has_duplicate_keys(self, selection: Selection) -> bool:
        """Return True if two selected rows have the same 64-bit key."""
        key_selection = replace(selection, fields=selection.key, has_integer_key=False)
        keys = self.fetch_elements(key_selection, SegmentLayout(), range(SEGMENTS)).keys
        return bool((keys[1:] == keys[:-1]).any())

    def diff_locally(
        self, selection: Selection, other: Database, other_selection: Selection
    ) -> tuple[tuple[int, int], Elements, Elements] | None:
        """Return both row counts and the rows that only one table has, or None if the tables cannot be joined.

        The user's condition could name other tables, which would be looked up in the wrong file.
        """
        selections = (selection, other_selection)
        if (
            not isinstance(other, Sqlite)
            or selection.where
            or not all(side.is_key_guaranteed for side in selections)
            or [field.column.type for field in selection.key] != [field.column.type for field in other_selection.key]
            or self.execute("pragma encoding") != other.execute("pragma encoding")
        ):
            return None
        # Rows that were inserted in the same order have the same rowid, which is twice as fast to look up as the key.
        use_rowid = self.has_separate_rowid(selection.table) and other.has_separate_rowid(other_selection.table)
        self.refresh()
        other.refresh()
        self._join_connection = self._open_connection("ro")
        with self._translate_errors(), closing(self._join_connection) as connection:
            connection.execute("attach ? as other", (f"{other.uri}?mode=ro",))
            connection.execute("begin")
            tables = [
                f"{schema}.{side.table.sql_name}" for schema, side in zip(("main", "other"), selections, strict=True)
            ]
            first_count, second_count = (
                connection.execute(f"select count(*) from {table}").fetchone()[0] for table in tables
            )

            def find_unmatched(side: int) -> Elements:
                query = self._render_anti_join(
                    selections[side], selections[1 - side], tables[side], tables[1 - side], use_rowid=use_rowid
                )
                return Elements.concatenate(
                    _collect_elements(self._hash_rows(selections[side], connection.execute(query)))
                )

            first = find_unmatched(0)
            second = Elements.concatenate([]) if first_count - len(first) == second_count else find_unmatched(1)
        return (first_count, second_count), first, second

    def has_separate_rowid(self, table: Table) -> bool:
        """Return True if the table has a rowid that is not its primary key."""
        query = """select not wr and exists (select 1 from pragma_index_list(?) where origin = 'pk')
            from pragma_table_list(?)"""
        return bool(self.execute(query, (table.name.name,) * 2)[0][0]) and not any(
            column.name.lower() == "_rowid_" for column in table.columns
        )

    def _render_anti_join(
        self, left: Selection, right: Selection, left_table: str, right_table: str, *, use_rowid: bool
    ) -> str:
        """Return a query for the rows of ``left_table`` that have no identical row in ``right_table``."""
        pairs = [(self.quote(a.name), self.quote(b.name)) for a, b in zip(left.fields, right.fields, strict=True)]
        # The unary plus removes the column's affinity, which would make '1' equal to 1.
        is_identical = _render_conjunction([f"+a.{a} is +b.{b} collate binary" for a, b in pairs])
        has_same_key = " and ".join(f"b.{b} = a.{a}" for a, b in pairs[: left.key_length])
        has_no_twin = f"not exists (select 1 from {right_table} b where {has_same_key} and {is_identical})"
        join = "b._rowid_ = a._rowid_" if use_rowid else f"{has_same_key} and {is_identical}"
        # The planner would evaluate the operands of an AND in the slower order.
        is_unmatched = f"iif({is_identical}, 0, {has_no_twin})" if use_rowid else f"b.{pairs[0][1]} is null"
        columns = ", ".join(f"a.{a}" for a, _ in pairs)
        return f"select {columns} from {left_table} a left join {right_table} b on {join} where {is_unmatched}"

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            name = getattr(error, "sqlite_errorname", "")
            if isinstance(error, sqlite3.IntegrityError | sqlite3.DataError):
                cause = _CAUSE_BY_ERROR_NAME.get(name, Cause.PERMANENT)
                raise UnwritableRowsError(str(error), cause, database=self.display_name) from error
            error_type = ReadInterruptedError if name == "SQLITE_INTERRUPT" else DatabaseError
            raise error_type(f"{self.display_name}: {error}") from error


def _render_conjunction(conditions: Sequence[str]) -> str:
    """Join conditions with AND in a balanced tree, because SQLite limits the depth of an expression."""
    if len(conditions) == 1:
        return f"({conditions[0]})"
    middle = len(conditions) // 2
    return f"({_render_conjunction(conditions[:middle])} and {_render_conjunction(conditions[middle:])})"


def _decode_text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def _collect_elements(rows: Iterator[RawRow]) -> Iterator[Elements]:
    while True:
        with _READ_LOCK:
            chunk = [row[:2] for row in islice(rows, _ROWS_PER_CHUNK)]
        if not chunk:
            return
        keys, digests = np.array(chunk, np.uint64).T.copy()
        yield Elements(digests, keys)


def _make_hasher(fields: Sequence[Field]) -> _Hasher:
    """Return a function that hashes stored values as a server hashes their canonical text."""
    if all(field.kind is Kind.DYNAMIC for field in fields):
        return _hash_dynamic_values
    formatters = [(DYNAMIC_PARSERS[field.kind], field.kind) for field in fields]

    def hash_values(values: Sequence[RawValue], copy_number: int) -> int:
        texts = [
            b"N" if raw is None else _format_canonical(parse(raw), kind)
            for (parse, kind), raw in zip(formatters, values, strict=True)
        ]
        if copy_number:
            texts.append(b"%d" % copy_number)
        return int.from_bytes(sha256(b"|".join(texts)).digest()[:8], "big")

    return hash_values


def _format_canonical(value: Any, kind: Kind) -> bytes:
    if type(value) is Invalid:
        return b"!%d" % _hash_dynamic_values((value.raw,), 0)  # No canonical text starts with this character.
    if kind not in VARIABLE_LENGTH_KINDS:
        return (format_number(value) if kind is Kind.NUMBER else value).encode()
    data = value if kind is Kind.BYTES else value.encode(errors="surrogateescape")
    if len(data) > INLINE_BYTES_MAX:
        return b"%d:%s" % (len(data), sha256(data).hexdigest().encode())
    return b"%d:%s" % (len(data), data.hex().encode() if kind is Kind.BYTES else data)


def _hash_dynamic_values(values: Sequence[RawValue], copy_number: int) -> int:
    """Hash values with their storage classes, except that 1.0 equals 1 as it does in SQLite."""
    normal_values = [int(value) if type(value) is float and value.is_integer() else value for value in values]
    # Version 2 of the format does not depend on whether objects are shared or interned.
    return xxh3_64_intdigest(marshal.dumps((normal_values, copy_number), 2))
