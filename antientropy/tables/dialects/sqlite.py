"""Tables in SQLite, read with the module of Python's standard library.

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
from urllib.parse import urlsplit

import numpy as np

from antientropy.tables.dialects.base import Database, without_password
from antientropy.tables.dialects.writer import ROWS, Writer, number_literal, string_literal
from antientropy.tables.difference import PART_BYTES, PARTS, Parts, RowText
from antientropy.tables.errors import DatabaseError, RowsRefusedError, TableRefusedError
from antientropy.tables.iblt import U64, Cells, Elements
from antientropy.tables.schema import Column, Field, Kind, Selection, Table
from antientropy.tables.values import CONVERSIONS

#: Python lets other threads run at each row of SQLite. Two that read would wake each other at each row, which takes
#: longer than the reading; so they take turns, some thousands of rows each.
_TURN: Final = threading.Lock()
_ROWS_PER_TURN: Final = 5_000


def connect(url: str, *, writable: bool = False) -> Database:
    """Open the file at ``sqlite:///relative.db`` or ``sqlite:////absolute.db``.

    Returns:
        The open database.

    Raises:
        DatabaseError: The URL names a host, or the file does not exist or cannot be opened.
    """
    title = without_password(url)
    if urlsplit(url).netloc:
        raise DatabaseError(
            f"{title}: remote SQLite files are not supported; use sqlite3_rsync to sync a file on another machine,"
            " or name a local file as sqlite:///relative.db or sqlite:////absolute.db"
        )
    path = Path(url.partition("://")[2].removeprefix("/"))
    if not path.is_file():
        raise DatabaseError(f"{url}: file {path} does not exist")
    return _Sqlite(path, title, writable=writable)


class _Sqlite(Database):
    """A connection to an SQLite file."""

    kind = "sqlite"
    own_hash = "sqlite"
    size = "length(cast({} as blob))"
    sha256_of_text = sha256_of_bytes = "sha256({})"
    hashed = "sha256_64(cast({} as blob))"

    def __init__(self, path: Path, title: str, *, writable: bool) -> None:
        self.title = title
        self._part_digests = b""
        with self._errors():
            mode = "rw" if writable else "ro"
            self._connection = sqlite3.connect(
                f"file:{url_quote(str(path))}?mode={mode}", uri=True, isolation_level=None, check_same_thread=False
            )
            for kind, convert in CONVERSIONS.items():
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

    def tables(self, schema: str | None = None) -> list[str]:
        """All but those of SQLite itself."""
        if schema not in (None, "main"):
            return []
        query = (
            "select name from sqlite_schema where type = 'table' and name not like 'sqlite~_%' escape '~' order by 1"
        )
        return [name for (name,) in self.ask(query)]

    def describe(self, name: str) -> Table:
        rows = self.ask('select name, type, "notnull", pk, hidden from pragma_table_xinfo(?)', (name,))
        if not rows:
            raise TableRefusedError(f"{self.title} has no table {name}")
        indices = self.ask('select name, origin, partial from pragma_index_list(?) where "unique"', (name,))
        primary = tuple(column for column, *_, place, _ in sorted(rows, key=lambda row: row[3]) if place)
        # Only such a column is the number of the row; any other may hold values of every type, even NULL.
        is_number = len(primary) == 1 and not any(origin == "pk" for _, origin, _ in indices)
        is_called_integer = len(primary) == 1 and any(
            place and "int" in type_.lower() for _, type_, _, place, _ in rows
        )
        is_integer = is_number or (is_called_integer and self._has_only_integers(name, primary[0]))
        columns = tuple(
            Column(
                name=column,
                type=type_ or "any",
                kind=Kind.ANY,
                nullable=not (not_null or (is_number and place)),
                is_integer=bool(is_integer and place),
                is_generated=hidden in (2, 3),
            )
            for column, type_, not_null, place, hidden in rows
        )
        keys = [primary] if primary else []
        for index, origin, is_partial in indices:
            if origin != "pk" and not is_partial:
                keys.append(tuple(one for (one,) in self.ask("select name from pragma_index_info(?)", (index,))))
        nullable = {column.name for column in columns if column.nullable}
        return Table(self.quote(name), columns, tuple(key for key in keys if self._is_complete(name, key, nullable)))

    def _has_only_integers(self, table: str, column: str) -> bool:
        others = f"select 1 from {self.quote(table)} where typeof({self.quote(column)}) <> 'integer' limit 1"
        return not self.ask(others)

    def _is_complete(self, table: str, key: tuple[str | None, ...], nullable: set[str]) -> bool:
        """Whether no row has NULL in it: SQLite allows that even in a primary key."""
        if None in key:  # an expression
            return False
        return not any(
            self.ask(f"select 1 from {self.quote(table)} where {self.quote(name)} is null limit 1")
            for name in key
            if name is not None and name in nullable
        )

    def _hash_rows(self, selection: Selection, condition: str | None) -> Iterator[Elements]:
        """Yield the digests and keys of the selected rows that match ``condition``, in chunks.

        The query returns unhashed text, because a callback from SQLite into Python for every row is slow.

        Raises:
            DatabaseError: The query failed, or a non-integer key was written after the table was described.
        """
        key = self.key(selection) if selection.has_integer_key else f"cast({self.whole(selection.key)} as blob)"
        where = self.where(selection, condition)
        query = f"select cast({self.whole(selection.fields)} as blob), {key} from {selection.table.name}{where}"
        with self._errors(), closing(self._connection.execute(query)) as cursor:
            while True:
                with _TURN:
                    rows = cursor.fetchmany(_ROWS_PER_TURN)
                if not rows:
                    return
                texts, keys = zip(*rows, strict=True)
                try:
                    numeric_keys = (
                        _digests(keys) if isinstance(keys[0], bytes) else np.frombuffer(array("q", keys), np.uint64)
                    )
                except TypeError:
                    raise DatabaseError(
                        f"{self.title}: a row with a non-integer key was written during the comparison; try again"
                    ) from None
                yield Elements(_digests(texts), numeric_keys)

    def scan(self, selection: Selection, parts: Parts) -> tuple[int, int]:
        count, digests = 0, np.zeros(PARTS, np.uint64)
        for rows in self._hash_rows(selection, self.in_parts(selection, parts)):
            keys = rows.keys.view(np.int64)
            indices = (keys - parts.first) // parts.width if parts.width else keys & (PARTS - 1)
            np.bitwise_xor.at(digests, indices, rows.digests)
            count += len(rows)
        self._part_digests = digests.astype(">u8").view("u1").reshape(PARTS, 8)[:, -PART_BYTES:].tobytes()
        return count, int(np.bitwise_xor.reduce(digests))

    def cells(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Cells]:
        rows = Elements.concatenated(self._hash_rows(selection, condition))
        return len(rows), Cells.of(rows, size)

    def packed(self, selection: Selection, condition: str | None) -> Elements:
        return Elements.concatenated(self._hash_rows(selection, condition)).ordered()

    def total_at(self, selection: Selection, keys: U64) -> tuple[int, int]:
        return self.elements_at(selection, keys).total

    def part_digests(self) -> bytes:
        return self._part_digests

    def ask(self, query: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        with self._errors():
            return self._connection.execute(query, parameters or ()).fetchall()

    def rows(
        self, selection: Selection, keys: U64, text: Callable[[Field], str] | None = None
    ) -> Iterator[tuple[int, RowText]]:
        """Texts come as bytes, since they may be no UTF-8."""
        for key, values in super().rows(selection, keys, text):
            yield key, _decoded(values)

    def text(self, field: Field) -> str:
        """As bytes, since it may be no UTF-8."""
        return f"cast({_text(self.quote(field.name), field)} as blob)"

    def marked(self, field: Field) -> str:
        """Values of any type as texts that no other value has. 1.0 and 1 are equal, as they are in SQL."""
        if field.kind is not Kind.ANY:
            return super().marked(field)
        name = self.quote(field.name)
        whole = f"cast({name} as integer)"
        return f"""case typeof({name}) when 'text' then {self.size.format(name)} || ':' || {name}
            when 'real' then iif({name} = {whole}, {whole}, quote({name})) else quote({name}) end"""

    def open_writer(self, selection: Selection) -> Writer:
        return _SqliteWriter(self, selection)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            is_row_error = isinstance(error, (sqlite3.IntegrityError, sqlite3.DataError))
            raise (RowsRefusedError if is_row_error else DatabaseError)(f"{self.title}: {error}") from error


def _digests(texts: Sequence[bytes]) -> U64:
    """The first 64 bits of the SHA-256 of each."""
    return np.frombuffer(b"".join([sha256(text).digest() for text in texts]), ">u8")[::4].astype(np.uint64)


def _sha256_text(value: str | bytes) -> str:
    return sha256(value if isinstance(value, bytes) else value.encode()).hexdigest()


def _sha256_64(text: bytes) -> int:
    return int.from_bytes(sha256(text).digest()[:8], "big", signed=True)


def _decoded(values: Sequence[Any]) -> RowText:
    return tuple(None if value is None else value.decode(errors="backslashreplace") for value in values)


def _text(name: str, field: Field) -> str:
    match field.kind:
        case Kind.TEXT | Kind.OTHER:
            return f"cast({name} as text)"
        case Kind.BYTES:
            return f"iif({name} is null, null, lower(hex({name})))"
        case Kind.ANY:
            # quote() would end a text at its first zero byte.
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
    """One writer at a time: nobody else can come between."""

    lock = lock_parents = ""
    emptying = f"delete from {ROWS}"
    dropping = "drop table if exists temp.{}"

    def prepare(self) -> None:
        self.database.ask("pragma foreign_keys = off")
        self._name = string_literal(self.table[1:-1].replace('""', '"'))

    def references(self) -> Iterable[Sequence[str]]:
        # A key of which no column is named is the primary one.
        found = self.database.ask(
            f"""select f.id, child.name, f."from", parent.name, coalesce(f."to", p.name)
            from sqlite_schema child join pragma_foreign_key_list(child.name) f
            join sqlite_schema parent on parent.type = 'table' and parent.name = f."table" collate nocase
            left join pragma_table_info(parent.name) p on f."to" is null and p.pk = f.seq + 1
            where child.type = 'table' and {self._name} in (child.name, parent.name) order by f.seq"""
        )
        quote = self.database.quote
        return [(name, quote(table), column, quote(parent), other) for name, table, column, parent, other in found]

    def beginning(self) -> Iterator[str]:
        """Triggers cannot be switched off, but for the transaction nobody sees that they are gone."""
        yield "begin immediate"
        self._triggers = self.database.ask(
            f"""select name, sql from sqlite_schema
            where type = 'trigger' and tbl_name = {self._name} collate nocase order by rowid"""
        )
        for name, _ in self._triggers:
            yield f"drop trigger {self.database.quote(name)}"

    def ending(self) -> Iterator[str]:
        for _, sql in self._triggers:
            yield sql
        yield "commit"

    def stored(self, field: Field) -> str:
        """A literal of SQLite itself, where that is exact: it ends at a zero byte, and knows nothing infinite."""
        name = self.database.quote(field.name)
        return f"""cast(case when {name} is null then null
            when typeof({name}) = 'text' and length({name}) <> length(cast({name} as blob))
                then 'cast(x''' || hex({name}) || ''' as text)'
            when typeof({name}) = 'real' and abs({name}) = 9e999 then iif({name} > 0, '9e999', '-9e999')
            else quote({name}) end as blob)"""

    def literal(self, field: Field, *, is_stored: bool) -> Callable[[str], str]:
        """Numbers without quotes, since a column takes what it gets."""
        if is_stored:
            return str
        if field.kind is Kind.BYTES:
            return "x'{}'".format
        if field.kind is Kind.NUMBER:
            return _short_number
        return number_literal if field.kind is Kind.FLOAT else string_literal


def _short_number(value: str) -> str:
    """What SQLite keeps exactly as a number: 64 bits, or a float. A longer one stays a text."""
    return number_literal(value) if len(value) <= (15 if "." in value else 18) else string_literal(value)
