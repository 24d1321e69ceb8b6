"""The undo file: an SQLite database with the previous state of each row that a repair has written.

These invariants hold:

1. An entry is on disk before the transaction that changes its row is committed. The file does not record whether that
   commit has succeeded, because the row itself shows it. An interrupted repair is therefore no special case.
2. An entry has all stored columns, including those that were not compared, in the target's own form.
3. If a row is written again, its entry keeps the first state, unless another session has changed the row in between.
   An undo then returns to what that session wrote.
4. A row is restored only once. Otherwise a second undo would bring back a row that the application has deleted since.
   This is recorded after each commit. If the undo ends just then, the next one finds those rows restored.
5. If a reference does not include the key of its parent, the parent has an entry too, as if it had been restored.
   An undo can then tell whether the reference still means the same row.
"""

from __future__ import annotations

import base64
import json
import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from gossiper_tools.tablediff.errors import UndoFileError
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Field, Selection, Table
from gossiper_tools.tablediff.spool import RawRow
from peerkit.files import sync_directory

#: The identifier of the format, which spells "tdu1".
_APPLICATION_ID: Final = 0x74647531
#: The permissions of a new file, which contains the values of rows.
_FILE_MODE: Final = 0o600
#: Keys and digests are stored as hexadecimal text. See :class:`SavedDigests`.
_SCHEMA: Final = f"""begin;
    pragma application_id = {_APPLICATION_ID};
    create table repair (address text not null, risks text not null);
    create table tables (id integer primary key, definition text not null unique);
    create table rows (table_id integer not null, key text not null, original text, previous text, written text,
        content text, checksum integer, primary key (table_id, key));"""
_FORGET_IF_CHANGED: Final = """delete from rows
    where table_id = :table and key = :key and written is not :digest and previous is not :digest"""
_SAVE: Final = """insert into rows values (:table, :key, :digest, :digest, null, :content, :checksum)
    on conflict do update set previous = :digest, written = null"""
_SAVE_PARENT: Final = "insert or ignore into rows values (:table, :key, :digest, :digest, :digest, :content, :checksum)"


class SavedDigests(NamedTuple):
    """The digests of a row before the repair, before its last write, and after that. None stands for no row."""

    original: int | None
    previous: int | None
    written: int | None

    @property
    def is_restored(self) -> bool:
        """Whether nothing of the repair is left in the row, whatever other sessions have written since."""
        return self.original == self.previous == self.written


class SavedTable(NamedTuple):
    """The description of a table, with which an undo hashes and parses its rows as the repair did."""

    schema: str
    name: str
    columns: Sequence[Sequence[str]]
    """The name and the type of each column."""
    key: Sequence[str]
    has_integer_key: bool
    use_native_hash: bool

    @classmethod
    def from_selection(cls, selection: Selection) -> SavedTable:
        """Describe the table that a repair writes."""
        table, key = selection.table, [field.name for field in selection.key]
        flags = (selection.has_integer_key, selection.use_native_hash)
        return cls(table.name.schema, table.name.name, table.list_columns(), key, *flags)

    @property
    def table_name(self) -> TableName:
        """The qualified name."""
        return TableName(self.schema, self.name)

    def select_stored_columns(self, table: Table) -> Selection:
        """Return the selection of the key and of all other columns that can be written."""
        others = [column for column in table.columns if column.name not in self.key and not column.is_generated]
        fields = tuple(map(Field.from_column, (*map(table.get_column, self.key), *others)))
        return Selection(table, fields, len(self.key), self.has_integer_key, use_native_hash=self.use_native_hash)


class UndoFile:
    """An undo file, which a repair creates and an undo reads. All methods raise :class:`UndoFileError`."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.has_rows = False
        """Whether this object has saved any row."""
        self._connection: sqlite3.Connection

    def _connect(self) -> None:
        # Even a reader may have to roll back the transaction of a process that was killed.
        self._connection = sqlite3.connect(f"{self.path.absolute().as_uri()}?mode=rw", uri=True)

    # --- Writing ---

    @contextmanager
    def create(self, address: str, risks: Iterable[str]) -> Iterator[None]:
        """Create the file for the database at ``address``. It is removed afterwards if no row was saved."""
        with self._translate_errors():
            self.path.touch(_FILE_MODE, exist_ok=False)
        try:
            with self._translate_errors():
                self._connect()
            with closing(self._connection):
                with self._translate_errors(), self._connection:
                    self._connection.executescript(f"pragma synchronous = extra; {_SCHEMA}")
                    self._connection.execute("insert into repair values (?, ?)", (address, json.dumps(sorted(risks))))
                    sync_directory(self.path.parent)
                yield
        finally:
            if not self.has_rows:
                self.path.unlink(missing_ok=True)

    def save_previous_rows(self, table: SavedTable, rows: Iterable[RawRow]) -> None:
        """Add the state of locked rows that are about to be updated or deleted."""
        with self._translate_errors():
            table_id = self._find_table_id(table)
            for key, digest, values in rows:
                self._save_row([_FORGET_IF_CHANGED, _SAVE], table_id, key, f"{digest:016x}", _ENCODER.encode(values))

    def save_parents(self, table: SavedTable, rows: Iterable[RawRow]) -> None:
        """Add the state of rows that saved rows reference, unless they have an entry."""
        with self._translate_errors():
            table_id = self._find_table_id(table)
            for key, digest, values in rows:
                self._save_row([_SAVE_PARENT], table_id, key, f"{digest:016x}", _ENCODER.encode(values))

    def save_written_rows(self, table: SavedTable, rows: Iterable[RawRow], *, are_new: bool) -> None:
        """Add the digests of rows that have been inserted or updated."""
        with self._translate_errors():
            table_id = self._find_table_id(table)
            for key, digest, _ in rows:
                if are_new:
                    self._save_row([_FORGET_IF_CHANGED, _SAVE], table_id, key, None, "null")
                query = "update rows set written = ? where table_id = ? and key = ?"
                self._connection.execute(query, (f"{digest:016x}", table_id, f"{key:016x}"))

    def _find_table_id(self, table: SavedTable) -> int:
        query = "insert into tables (definition) values (?) on conflict do update set id = id returning id"
        ((table_id,),) = self._connection.execute(query, (json.dumps(table._asdict()),))
        return int(table_id)

    def _save_row(self, statements: Sequence[str], table_id: int, key: int, digest: str | None, content: str) -> None:
        entry = {"table": table_id, "key": f"{key:016x}", "digest": digest, "content": content}
        entry["checksum"] = _compute_checksum(f"{key:016x}", digest, content)
        for statement in statements:
            self._connection.execute(statement, entry)

    def commit(self) -> None:
        """Make the added entries durable."""
        with self._translate_errors():
            self._connection.commit()
        self.has_rows = True

    def roll_back(self) -> None:
        """Discard the entries of a transaction that will not be committed."""
        with self._translate_errors():
            self._connection.rollback()

    # --- Reading ---

    @contextmanager
    def open(self) -> Iterator[tuple[str, list[str]]]:
        """Check the whole file, and yield the address of its database and the risks that the repair has accepted."""
        with self._translate_errors():
            self.path.stat()
            self._connect()
        with closing(self._connection):
            with self._translate_errors():
                self._check_integrity()
                ((address, risks),) = self._connection.execute("select * from repair")
                header = address, json.loads(risks)
            yield header

    def _check_integrity(self) -> None:
        execute = self._connection.execute
        if execute("pragma application_id").fetchall() != [(_APPLICATION_ID,)]:
            raise ValueError("it was not written by a repair")
        # SQLite has no checksums, and a damaged value would be written to the table.
        entries = execute("select checksum, key, original, content from rows")
        is_intact = all(checksum == _compute_checksum(*entry) for checksum, *entry in entries)
        if not is_intact or execute("pragma integrity_check(1)").fetchall() != [("ok",)]:
            raise ValueError("it is damaged")

    def list_tables(self) -> dict[int, SavedTable]:
        """Return the tables by their ID."""
        with self._translate_errors():
            rows = self._connection.execute("select id, definition from tables order by id")
            return {table_id: SavedTable(**json.loads(definition)) for table_id, definition in rows}

    def read_digests(self, table_id: int) -> Iterator[tuple[int, SavedDigests]]:
        """Yield each key of a table in ascending order, with its original, previous and written digest."""
        query = "select key, original, previous, written from rows where table_id = ? order by key"
        with self._translate_errors():
            for key, *digests in self._connection.execute(query, (table_id,)):
                yield int(key, 16), SavedDigests(*(None if digest is None else int(digest, 16) for digest in digests))

    def is_undone(self) -> bool:
        """Return True if every row has been restored."""
        query = "select 1 from rows where previous is not original or written is not original limit 1"
        with self._translate_errors():
            return not self._connection.execute(query).fetchall()

    def mark_restored(self, table_id: int, keys: Iterable[int]) -> None:
        """Record that rows are in their original state, so that any other state counts as a later change."""
        query = "update rows set previous = original, written = original where table_id = ? and key = ?"
        with self._translate_errors(), self._connection:
            self._connection.executemany(query, ((table_id, f"{key:016x}") for key in keys))

    def read_original_rows(self, table_id: int, keys: Iterable[int]) -> Iterator[RawRow]:
        """Yield those of the rows with ``keys`` that existed before the repair."""
        query = "select original, content from rows where table_id = ? and key = ? and original is not null"
        with self._translate_errors():
            for key in keys:
                for digest, content in self._connection.execute(query, (table_id, f"{key:016x}")).fetchall():
                    yield key, int(digest, 16), json.loads(content, object_hook=_decode_bytes)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, TypeError, ValueError, sqlite3.Error) as error:
            reason = getattr(error, "strerror", None) or error
            raise UndoFileError(f"cannot use the undo file {self.path}: {reason}") from error


def _compute_checksum(key: str, digest: str | None, content: str) -> int:
    return zlib.crc32(f"{key} {digest} {content}".encode())


def _encode_bytes(data: bytes) -> dict[str, str]:
    """Return bytes as JSON. MySQL delivers all values as bytes, and a person should be able to read those."""
    try:
        return {"utf8": data.decode()}
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _decode_bytes(content: dict[str, Any]) -> bytes:
    return str(content["utf8"]).encode() if "utf8" in content else base64.b64decode(content["base64"])


_ENCODER: Final = json.JSONEncoder(default=_encode_bytes)
