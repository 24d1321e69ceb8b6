"""Tables in SQLite, read with the module of Python's standard library.

SQLite has no hash of its own, so it is given one. Only a few queries know more than that the file is somewhere: it may
be on another machine, where ``ssh`` starts this library. Requests and answers are lines of JSON then, and the other
machine is asked with the rights of the user there, and only reads.
"""

from __future__ import annotations

import json
import shlex
import sqlite3
import subprocess
import sys
import threading
from array import array
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.parse import quote as url_quote

import numpy as np

from antientropy.tables.dialects.base import Database, without_password
from antientropy.tables.difference import PART_BYTES, PARTS, Parts, RowText
from antientropy.tables.errors import DatabaseError, RowsRefusedError, TableRefusedError, TablesError
from antientropy.tables.iblt import U64, Cells, Elements
from antientropy.tables.schema import Column, Field, Kind, Selection, Table
from antientropy.tables.values import CONVERSIONS

#: Python lets other threads run at each row of SQLite. Two that read would wake each other at each row, which takes
#: longer than the reading; so they take turns, some thousands of rows each.
_TURN: Final = threading.Lock()
_ROWS_PER_TURN: Final = 5_000
#: The command on the other machine, and what it may be asked.
SERVE: Final = "serve-sqlite"
_REMOTE: Final = ("refresh", "query", "read", "scan", "part_digests", "cells")
_STOP_SECONDS: Final = 5.0


def connect(url: str, *, writable: bool = False) -> Database:
    """Open a file.

    ``sqlite:///relative.db`` and ``sqlite:////absolute.db`` are here, ``sqlite://user@host/absolute.db`` is elsewhere;
    ``sqlite://user@host/~/file.db`` begins in the home directory of the user there.
    """
    title, parts = without_password(url), urlsplit(url)
    if not parts.netloc:
        path = Path(url.partition("://")[2].removeprefix("/"))
        if not path.is_file():
            raise DatabaseError(f"{url}: there is no file {path}")
        return _Sqlite(SqliteFile(path, title, writable=writable), title)
    if writable:
        raise DatabaseError(f"{title}: a file on another machine is only read; repair it there")
    return _Sqlite(_RemoteFile(_ssh_command(parts), title), title)


class SqliteFile:
    """What is done where the file is; arguments and results can be sent to another machine."""

    def __init__(self, path: Path, title: str, *, writable: bool) -> None:
        self._title = title
        self._parts = b""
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
        """End the connection."""
        self._connection.close()

    def cancel(self) -> None:
        """Stop what another thread asks at the moment."""
        self._connection.interrupt()

    def refresh(self) -> None:
        """See what is committed now."""
        if self._connection.in_transaction:
            self._connection.execute("rollback")
        self._connection.execute("begin")

    def query(self, query: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """All rows."""
        with self._errors():
            return self._connection.execute(query, parameters).fetchall()

    def read(self, query: str) -> bytes:
        """Digest and key of each row, 8 bytes each."""
        return b"".join(
            np.stack((some.digests, some.keys), axis=1).astype(">u8").tobytes() for some in self._rows(query)
        )

    def _rows(self, query: str) -> Iterator[Elements]:
        """Some rows at a time. The query gives the text of each, and its key as an integer or as text."""
        with self._errors(), closing(self._connection.execute(query)) as cursor:
            while True:
                with _TURN:
                    rows = cursor.fetchmany(_ROWS_PER_TURN)
                if not rows:
                    return
                texts, keys = zip(*rows, strict=True)
                try:
                    numbers = (
                        _digests(keys) if isinstance(keys[0], bytes) else np.frombuffer(array("q", keys), np.uint64)
                    )
                except TypeError:
                    raise DatabaseError(
                        f"{self._title}: a key that is no integer was just written; try again"
                    ) from None
                yield Elements(_digests(texts), numbers)

    def scan(self, query: str, first: int, width: int) -> tuple[int, int]:
        """Number of rows and XOR of their digests; those of the parts are kept."""
        count, digests = 0, np.zeros(PARTS, np.uint64)
        for rows in self._rows(query):
            keys = rows.keys.view(np.int64)
            np.bitwise_xor.at(digests, (keys - first) // width if width else keys & (PARTS - 1), rows.digests)
            count += len(rows)
        self._parts = digests.astype(">u8").view("u1").reshape(PARTS, 8)[:, -PART_BYTES:].tobytes()
        return count, int(np.bitwise_xor.reduce(digests))

    def part_digests(self) -> bytes:
        """Those of the last scan."""
        return self._parts

    def cells(self, query: str, size: int) -> tuple[int, bytes]:
        """Number of rows, and their cells."""
        rows = Elements.concatenated(self._rows(query))
        return len(rows), Cells.of(rows, size).pack()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            refused = isinstance(error, (sqlite3.IntegrityError, sqlite3.DataError))
            raise (RowsRefusedError if refused else DatabaseError)(f"{self._title}: {error}") from error


class _RemoteFile:
    """A :class:`SqliteFile` on another machine."""

    def __init__(self, command: Sequence[str], title: str) -> None:
        self._title = title
        try:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)  # noqa: S603
        except OSError as error:
            raise DatabaseError(f"{title}: {command[0]} cannot be started: {error.strerror}") from error
        try:
            self.refresh()
        except BaseException:
            self.close()
            raise

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._call, name)

    def _call(self, name: str, *arguments: object) -> Any:
        requests, answers = self._process.stdin, self._process.stdout
        if requests is None or answers is None:
            raise ValueError("no pipes")
        try:
            requests.write(_line([name, *arguments]))
            requests.flush()
            result, fault = json.loads(answers.readline(), object_hook=_bytes_of)
        except (OSError, ValueError) as error:
            raise DatabaseError(
                f"{self._title}: no answer from the other machine; is gossiper installed there, and 'antientropy' in"
                " the PATH that ssh gives?"
            ) from error
        if fault is not None:
            raise DatabaseError(f"{self._title}: {fault}")
        return result

    def close(self) -> None:
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()
        try:
            self._process.wait(_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def cancel(self) -> None:
        self._process.terminate()


def serve(path: str, requests: IO[bytes] = sys.stdin.buffer, answers: IO[bytes] = sys.stdout.buffer) -> None:
    """Answer another machine until it hangs up."""
    with closing(SqliteFile(Path(path).expanduser(), path, writable=False)) as file:
        for line in requests:
            name, *arguments = json.loads(line, object_hook=_bytes_of)
            result = fault = None
            try:
                if name in _REMOTE:
                    result = getattr(file, name)(*arguments)
            except TablesError as error:
                fault = str(error)
            answers.write(_line([result, fault]))
            answers.flush()


def _ssh_command(url: SplitResult) -> list[str]:
    host = url.netloc.rpartition(":")[0] if url.port else url.netloc
    port = ["-p", str(url.port)] if url.port else []
    path = unquote(url.path)
    command = f"antientropy {SERVE} {shlex.quote(path.removeprefix('/') if path.startswith('/~') else path)}"
    return ["ssh", "-o", "ConnectTimeout=10", *port, "--", host, command]


def _line(content: object) -> bytes:
    return json.dumps(content, default=lambda value: {"bytes": b64encode(value).decode()}).encode() + b"\n"


def _bytes_of(content: dict[str, Any]) -> Any:
    return b64decode(content["bytes"]) if content.keys() == {"bytes"} else content


class _Sqlite(Database):
    """Writes the SQL; ``file`` is here or on another machine."""

    kind = "sqlite"
    own_hash = "sqlite"
    size = "length(cast({} as blob))"
    sha256_of_text = sha256_of_bytes = "sha256({})"
    hashed = "sha256_64(cast({} as blob))"

    def __init__(self, file: SqliteFile | _RemoteFile, title: str) -> None:
        self.title = title
        self._file = file

    def close(self) -> None:
        self._file.close()

    def cancel(self) -> None:
        self._file.cancel()

    def refresh(self) -> None:
        self._file.refresh()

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

    def _texts_query(self, selection: Selection, condition: str | None) -> str:
        """As :meth:`rows_query`, with texts that are still to be hashed: a call from SQLite for each is slow."""
        key = self.key(selection) if selection.has_integer_key else f"cast({self.whole(selection.key)} as blob)"
        where = self.where(selection, condition)
        return f"select cast({self.whole(selection.fields)} as blob), {key} from {selection.table.name}{where}"

    def scan(self, selection: Selection, parts: Parts) -> tuple[int, int]:
        rows, digests = self._file.scan(
            self._texts_query(selection, self.in_parts(selection, parts)), parts.first, parts.width
        )
        return rows, digests

    def cells(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Cells]:
        rows, cells = self._file.cells(self._texts_query(selection, condition), size)
        return rows, Cells.unpack(cells)

    def packed(self, selection: Selection, condition: str | None) -> Elements:
        return Elements.unpack([self._file.read(self._texts_query(selection, condition))])

    def total_at(self, selection: Selection, keys: U64) -> tuple[int, int]:
        return self.elements_at(selection, keys).total

    def part_digests(self) -> bytes:
        return self._file.part_digests()

    def ask(self, query: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        return self._file.query(query, parameters or ())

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
