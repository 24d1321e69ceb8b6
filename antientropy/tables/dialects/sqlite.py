"""Implements the dialect for SQLite, using the standard library's ``sqlite3`` module.

SQLite has no built-in hash function, so rows are hashed in Python. Only local files are supported.
"""

from __future__ import annotations

import sqlite3
import threading
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote as url_quote

import numpy as np

from antientropy.tables.dialects.base import Database
from antientropy.tables.dialects.writer import STAGING_TABLE, Writer, quote_string, render_number
from antientropy.tables.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, RowText, SegmentLayout
from antientropy.tables.errors import DatabaseError, RowsRejectedError, TableRejectedError
from antientropy.tables.iblt import U64, Elements, Iblt
from antientropy.tables.schema import Column, Field, Kind, Selection, Table
from antientropy.tables.urls import strip_password
from antientropy.tables.values import CONVERTERS

#: Serializes fetches between threads. ``sqlite3`` releases the GIL for every row, so two concurrent readers would spend
#: more time waking each other than reading. With this lock they alternate every ``_ROWS_PER_FETCH`` rows instead.
_FETCH_LOCK: Final = threading.Lock()
_ROWS_PER_FETCH: Final = 5_000


def connect(url: str, *, writable: bool = False) -> Database:
    """Open the file at ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

    Returns:
        The open database.

    Raises:
        DatabaseError: The file does not exist or cannot be opened.
    """
    display_name = strip_password(url)
    path = Path(url.partition("://")[2].removeprefix("/"))
    if not path.is_file():
        raise DatabaseError(f"{url}: file {path} does not exist")
    return _Sqlite(path, display_name, writable=writable)


def create_writer(database: Database, selection: Selection) -> Writer:
    """Return a writer for an SQLite table."""
    return _SqliteWriter(database, selection)


class _Sqlite(Database):
    """A connection to an SQLite file."""

    kind = "sqlite"
    native_hash_id = "sqlite"
    byte_length_template = "length(cast({} as blob))"
    sha256_text_template = sha256_bytes_template = "sha256({})"
    hash64_template = "sha256_64(cast({} as blob))"

    def __init__(self, path: Path, display_name: str, *, writable: bool) -> None:
        self.display_name = display_name
        self._segment_digests = b""
        with self._translate_errors():
            mode = "rw" if writable else "ro"
            self._connection = sqlite3.connect(
                f"file:{url_quote(str(path))}?mode={mode}", uri=True, isolation_level=None, check_same_thread=False
            )
            for kind, convert in CONVERTERS.items():
                self._connection.create_function(f"as_{kind}", 1, convert, deterministic=True)
            for name, function in (("sha256", _sha256_text), ("sha256_64", _sha256_64)):
                self._connection.create_function(name, 1, function, deterministic=True)
            if not writable:
                self.refresh()

    def close(self) -> None:
        self._connection.close()

    def cancel(self) -> None:
        self._connection.interrupt()

    def refresh(self) -> None:
        if self._connection.in_transaction:
            self._connection.execute("rollback")
        self._connection.execute("begin")

    def list_tables(self, schema: str | None = None) -> list[str]:
        """Return the names of all tables except SQLite's internal ones."""
        if schema not in (None, "main"):
            return []
        query = (
            "select name from sqlite_schema where type = 'table' and name not like 'sqlite~_%' escape '~' order by 1"
        )
        return [name for (name,) in self.execute(query)]

    def describe(self, name: str) -> Table:
        rows = self.execute('select name, type, "notnull", pk, hidden from pragma_table_xinfo(?)', (name,))
        if not rows:
            raise TableRejectedError(f"table {name} does not exist in {self.display_name}")
        indexes = self.execute('select name, origin, partial from pragma_index_list(?) where "unique"', (name,))
        primary_key = tuple(
            column for column, *_, key_position, _ in sorted(rows, key=lambda row: row[3]) if key_position
        )
        # Only a rowid alias is guaranteed to hold integers. Any other column can hold any type, or even NULL.
        is_rowid_alias = len(primary_key) == 1 and not any(origin == "pk" for _, origin, _ in indexes)
        is_declared_integer = len(primary_key) == 1 and any(
            key_position and "int" in type_.lower() for _, type_, _, key_position, _ in rows
        )
        is_integer = is_rowid_alias or (is_declared_integer and self._has_only_integers(name, primary_key[0]))
        columns = tuple(
            Column(
                name=column,
                type=type_ or "any",
                kind=Kind.ANY,
                nullable=not (not_null or (is_rowid_alias and key_position)),
                is_integer=bool(is_integer and key_position),
                is_generated=hidden in (2, 3),
            )
            for column, type_, not_null, key_position, hidden in rows
        )
        keys = [primary_key] if primary_key else []
        for index, origin, is_partial in indexes:
            if origin != "pk" and not is_partial:
                keys.append(
                    tuple(
                        column_name
                        for (column_name,) in self.execute("select name from pragma_index_info(?)", (index,))
                    )
                )
        nullable = {column.name for column in columns if column.nullable}
        return Table(self.quote(name), columns, tuple(key for key in keys if self._is_usable_key(name, key, nullable)))

    def _has_only_integers(self, table: str, column: str) -> bool:
        query = f"select 1 from {self.quote(table)} where typeof({self.quote(column)}) <> 'integer' limit 1"
        return not self.execute(query)

    def _is_usable_key(self, table: str, key: tuple[str | None, ...], nullable_columns: set[str]) -> bool:
        """Return True if ``key`` has no expressions and no NULL values. SQLite allows NULL even in a primary key."""
        if None in key:  # The index is on an expression.
            return False
        return not any(
            self.execute(f"select 1 from {self.quote(table)} where {self.quote(name)} is null limit 1")
            for name in key
            if name is not None and name in nullable_columns
        )

    def _hash_rows(self, selection: Selection, condition: str | None) -> Iterator[Elements]:
        """Yield the digests and keys of the selected rows that match ``condition``, in chunks.

        The query returns unhashed text, because a callback from SQLite into Python for every row is slow.

        Raises:
            DatabaseError: The query failed, or a non-integer key was written after the table was described.
        """
        key = (
            self.render_key(selection)
            if selection.has_integer_key
            else f"cast({self.render_row_text(selection.key)} as blob)"
        )
        where = self.render_where(selection, condition)
        query = (
            f"select cast({self.render_row_text(selection.fields)} as blob), {key} from {selection.table.name}{where}"
        )
        with self._translate_errors(), closing(self._connection.execute(query)) as cursor:
            while True:
                with _FETCH_LOCK:
                    rows = cursor.fetchmany(_ROWS_PER_FETCH)
                if not rows:
                    return
                texts, keys = zip(*rows, strict=True)
                try:
                    numeric_keys = (
                        _hash_texts(keys) if isinstance(keys[0], bytes) else np.frombuffer(array("q", keys), np.uint64)
                    )
                except TypeError:
                    raise DatabaseError(
                        f"{self.display_name}: a non-integer key was written during the comparison; try again"
                    ) from None
                yield Elements(_hash_texts(texts), numeric_keys)

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        count, digests = 0, np.zeros(SEGMENTS, np.uint64)
        for rows in self._hash_rows(selection, self.render_segment_filter(selection, layout)):
            keys = rows.keys.view(np.int64)
            indices = (keys - layout.first_key) // layout.width if layout.width else keys & (SEGMENTS - 1)
            np.bitwise_xor.at(digests, indices, rows.digests)
            count += len(rows)
        self._segment_digests = (
            digests.astype(">u8").view("u1").reshape(SEGMENTS, 8)[:, -SEGMENT_DIGEST_BYTES:].tobytes()
        )
        return count, int(np.bitwise_xor.reduce(digests))

    def build_iblt(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Iblt]:
        rows = Elements.concatenate(self._hash_rows(selection, condition))
        return len(rows), Iblt.from_elements(rows, size)

    def fetch_elements(self, selection: Selection, condition: str | None) -> Elements:
        return Elements.concatenate(self._hash_rows(selection, condition)).sort_by_key()

    def fetch_totals(self, selection: Selection, keys: U64) -> tuple[int, int]:
        return self.fetch_elements_by_key(selection, keys).totals

    def fetch_segment_digests(self) -> bytes:
        return self._segment_digests

    def execute(self, query: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        with self._translate_errors():
            return self._connection.execute(query, parameters or ()).fetchall()

    def fetch_rows(
        self, selection: Selection, keys: U64, render_value: Callable[[Field], str] | None = None
    ) -> Iterator[tuple[int, RowText]]:
        """Yield the rows with their values decoded from bytes, escaping any invalid UTF-8."""
        for key, values in super().fetch_rows(selection, keys, render_value):
            yield key, _decode_row(values)

    def render_text(self, field: Field) -> str:
        """Return SQL for the canonical text as a blob, because stored text may not be valid UTF-8."""
        return f"cast({_render_text(self.quote(field.name), field)} as blob)"

    def render_delimited_text(self, field: Field) -> str:
        """Return SQL for the text of a field. Values of different storage classes differ, except that 1.0 equals 1."""
        if field.kind is not Kind.ANY:
            return super().render_delimited_text(field)
        name = self.quote(field.name)
        as_integer = f"cast({name} as integer)"
        return f"""case typeof({name}) when 'text' then {self.byte_length_template.format(name)} || ':' || {name}
            when 'real' then iif({name} = {as_integer}, {as_integer}, quote({name})) else quote({name}) end"""

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            is_row_error = isinstance(error, (sqlite3.IntegrityError, sqlite3.DataError))
            raise (RowsRejectedError if is_row_error else DatabaseError)(f"{self.display_name}: {error}") from error


def _hash_texts(texts: Sequence[bytes]) -> U64:
    """Return the first 64 bits of the SHA-256 of each text."""
    return np.frombuffer(b"".join([sha256(text).digest() for text in texts]), ">u8")[::4].astype(np.uint64)


def _sha256_text(value: str | bytes) -> str:
    return sha256(value if isinstance(value, bytes) else value.encode()).hexdigest()


def _sha256_64(text: bytes) -> int:
    return int.from_bytes(sha256(text).digest()[:8], "big", signed=True)


def _decode_row(values: Sequence[Any]) -> RowText:
    return tuple(None if value is None else value.decode(errors="backslashreplace") for value in values)


def _render_text(name: str, field: Field) -> str:
    match field.kind:
        case Kind.TEXT | Kind.OTHER:
            return f"cast({name} as text)"
        case Kind.BYTES:
            return f"iif({name} is null, null, lower(hex({name})))"
        case Kind.ANY:
            # quote() would truncate a string at its first NUL byte.
            return f"""case typeof({name}) when 'real' then as_number({name}) when 'null' then null
                when 'text' then '''' || replace({name}, '''', '''''') || '''' else quote({name}) end"""
        case Kind.NUMBER | Kind.FLOAT:
            return (
                f"case typeof({name}) when 'integer' then cast({name} as text) when 'null' then null"
                f" else as_number({name}) end"
            )
        case kind:
            return f"as_{kind}({name})"


class _SqliteWriter(Writer):
    """A writer for SQLite. It needs no row locks because SQLite allows only one writer at a time."""

    row_lock_clause = parent_lock_clause = ""
    clear_staging_sql = f"delete from {STAGING_TABLE}"
    drop_temp_table_template = "drop table if exists temp.{}"

    def prepare(self) -> None:
        self.database.execute("pragma foreign_keys = off")
        self._name = quote_string(self.table[1:-1].replace('""', '"'))

    def fetch_foreign_key_columns(self) -> Iterable[Sequence[str]]:
        # A foreign key that names no parent column references the parent's primary key.
        rows = self.database.execute(
            f"""select f.id, child.name, f."from", parent.name, coalesce(f."to", p.name)
            from sqlite_schema child join pragma_foreign_key_list(child.name) f
            join sqlite_schema parent on parent.type = 'table' and parent.name = f."table" collate nocase
            left join pragma_table_info(parent.name) p on f."to" is null and p.pk = f.seq + 1
            where child.type = 'table' and {self._name} in (child.name, parent.name) order by f.seq"""
        )
        quote = self.database.quote
        return [
            (name, quote(table), column, quote(parent), parent_column)
            for name, table, column, parent, parent_column in rows
        ]

    def render_begin(self) -> Iterator[str]:
        """Yield statements that begin a transaction and drop the table's triggers.

        SQLite cannot disable triggers, so they are dropped and then recreated in the same transaction. Other
        connections are not affected.
        """
        yield "begin immediate"
        self._triggers = self.database.execute(
            f"""select name, sql from sqlite_schema
            where type = 'trigger' and tbl_name = {self._name} collate nocase order by rowid"""
        )
        for name, _ in self._triggers:
            yield f"drop trigger {self.database.quote(name)}"

    def render_commit(self) -> Iterator[str]:
        for _, sql in self._triggers:
            yield sql
        yield "commit"

    def render_native_text(self, field: Field) -> str:
        """Return SQL for a lossless SQLite literal. ``quote()`` alone mishandles NUL bytes and infinity."""
        name = self.database.quote(field.name)
        return f"""cast(case when {name} is null then null
            when typeof({name}) = 'text' and length({name}) <> length(cast({name} as blob))
                then 'cast(x''' || hex({name}) || ''' as text)'
            when typeof({name}) = 'real' and abs({name}) = 9e999 then iif({name} > 0, '9e999', '-9e999')
            else quote({name}) end as blob)"""

    def make_literal_renderer(self, field: Field, *, is_native: bool) -> Callable[[str], str]:
        """Return a renderer that leaves numbers unquoted, because SQLite may store a quoted number as text."""
        if is_native:
            return str
        if field.kind is Kind.BYTES:
            return "x'{}'".format
        if field.kind is Kind.NUMBER:
            return _render_exact_number
        return render_number if field.kind is Kind.FLOAT else quote_string


def _render_exact_number(value: str) -> str:
    """Return a numeric literal if SQLite can store it exactly as an integer or a float, and a string otherwise."""
    return render_number(value) if len(value) <= (15 if "." in value else 18) else quote_string(value)
