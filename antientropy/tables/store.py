"""A table of an application as a row store: the repair service keeps its copies on several machines equal.

Nothing is installed in the database and nothing is kept beside it. Before each repair the database gives the digest of
each row, and only rows whose digest is new are read. What the repair service needs of all rows lies in memory, 52 bytes
for each.

The row that was changed last is right. Rows are never deleted: the application marks deleted ones in a column, which is
repaired like any other. So a row that a copy lacks is a new one, and comes.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.rows import Changes, Row, RowDigests
from antientropy.core.tokens import TokenRange
from antientropy.errors import RowRefusedError, StoreClosedError, StoreError
from antientropy.limits import DIGESTS_PER_CHUNK_MAX
from antientropy.stores.base import Listener, check_mark
from antientropy.tables.dialects.base import Database, batches, open_database
from antientropy.tables.dialects.writer import Batch, Writer
from antientropy.tables.dialects.writers import open_writer
from antientropy.tables.errors import TableRefusedError, TablesError
from antientropy.tables.iblt import U64, Elements, among
from antientropy.tables.row_format import RowFormat
from antientropy.tables.schema import Kind, Selection, select
from peerkit.logs import LogLimiter

logger = logging.getLogger(__name__)

#: What is known of a row: token, version and digest as repair sees them, and how the database tells it.
_KNOWN: Final = np.dtype(
    [
        ("token", np.uint64),
        ("version", np.uint64),
        ("digest", np.uint64, 2),
        ("element", np.uint64),
        ("number", np.uint64),
        ("size", np.uint32),
    ]
)
Known = NDArray[np.void]
#: One value in SQL. Other machines send these, and nothing but a value may get into a statement.
_is_literal: Final = re.compile(
    r"-?\d+(\.\d+)?(e[+-]?\d+)?|-?9e999|x?'[^']*(''[^']*)*'|cast\(x'[\da-f]*' as text\)", re.IGNORECASE
).fullmatch


class TableRowStore:
    """A table as a :class:`~antientropy.stores.base.RowStore` that is scanned. Thread-safe; connects only while it works.

    All copies are in databases of the same kind, and have the same columns. Rows that cannot be written are left as
    they are and logged with the reason: then the repair says that the copies still differ.

    Args:
        url: ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        table: the name, with a schema if it is not the usual one.
        newest: the column with the time of a row's last change, as text, time or number since 1970.
        deleted: the column that marks deleted rows. A row that is removed from the table comes back.
        columns: repair only these; default: all.
        distinct_numbers: no two copies give the same number to different new rows. To be confirmed for tables whose key
            is one integer, since one of the two rows would be lost.

    Raises:
        StoreError: the database cannot be reached, or there is no safe way to repair this table.
    """

    def __init__(
        self,
        url: str,
        table: str,
        *,
        newest: str,
        deleted: str,
        columns: Sequence[str] = (),
        distinct_numbers: bool = False,
    ) -> None:
        self._url = url
        self._table = table
        self._newest = newest
        self._deleted = deleted
        self._columns = columns
        self._distinct_numbers = distinct_numbers
        self._database_lock = threading.Lock()
        """Held while rows are read or written and then noted, so that nothing older is noted after it."""
        self._known_lock = threading.Lock()
        self._known: Known = np.empty(0, _KNOWN)
        """In the order of tokens; replaced, never changed."""
        self._listener: Listener | None = None
        self._marks: dict[str, bytes] = {}
        self._log = LogLimiter()
        with self._writing():
            pass

    # --- the database ---

    @contextmanager
    def _writing(self) -> Iterator[Writer]:
        """A connection, for a short time."""
        try:
            with open_database(self._url, writable=True) as database:
                yield open_writer(database, self._selection(database))
        except TablesError as error:
            raise StoreError(str(error)) from error

    def _selection(self, database: Database) -> Selection:
        table = database.describe(self._table)
        names = [*self._columns, self._newest, self._deleted] if self._columns else []
        selection, _ = select((table, table), columns=names, own_hash=bool(database.own_hash))
        for name in (self._newest, self._deleted):
            if name not in (field.name for field in selection.fields):
                raise TableRefusedError(f"{self._table} has no column {name}")
        if selection.has_integer_key and not self._distinct_numbers:
            raise TableRefusedError(
                f"the key of {self._table} is a number, and two copies may give the same one to different new rows, of"
                " which one would be lost; use keys such as UUIDs, or confirm with distinct_numbers=True that this"
                " cannot happen: only one copy gets new rows, or each has numbers of its own"
            )
        return selection

    def _rows(self, writer: Writer, condition: str) -> Iterator[tuple[int, Row]]:
        """The rows that meet a condition, by their numbers."""
        database, selection = writer.database, writer.selection
        names = tuple(field.name for field in selection.fields)
        field = selection.fields[names.index(self._newest)]
        newest = replace(field, kind=Kind.TEXT if field.kind is Kind.ANY else field.kind)
        fields = replace(selection, fields=(*selection.fields, newest))
        row_format = RowFormat(self._table, names, selection.key_length)
        for number, (*texts, changed) in database.rows_where(
            fields, condition, lambda one: database.text(one) if one is newest else writer.stored(one)
        ):
            yield number, row_format.row(tuple(texts), changed)

    # --- following the table ---

    def subscribe(self, listener: Listener | None) -> bool:
        """Only own writes are reported at once; see :class:`~antientropy.stores.base.ScanningStore`."""
        with self._known_lock:
            self._listener = listener
        return False

    def find_changes(self, progress: Callable[[float], None] = lambda _share: None) -> None:
        """Find out what the application has written; see :class:`~antientropy.stores.base.ScanningStore`."""
        progress(0.0)
        with self._database_lock, self._writing() as writer:
            database, selection = writer.database, writer.selection
            now = database.packed(selection, None)
            before = Elements(self._known["element"], self._known["number"])
            changed, gone = now.without(before).keys, before.without(now).keys
            found = [np.empty(0, _KNOWN)]
            for keys in batches(selection, changed):
                found.append(_known(now, self._rows(writer, database.among(selection, keys))))
                progress(sum(map(len, found)) / len(changed))
            self._note(np.concatenate((changed, gone)), np.concatenate(found))

    def _look_at(self, writer: Writer, numbers: U64, condition: str) -> None:
        """Note what some rows are now."""
        # In this order: if a row is changed in between, the next scan sees that its digest is not the noted one.
        elements = writer.database.packed(writer.selection, condition)
        self._note(numbers, _known(elements, self._rows(writer, condition)))

    def _note(self, numbers: U64, found: Known) -> None:
        """Replace what is known of some rows, and report it."""
        found = found[np.argsort(found["token"])]
        with self._known_lock:
            is_old = among(self._known["number"], numbers)
            kept, old = self._known[~is_old], self._known[is_old]
            self._known = np.insert(kept, np.searchsorted(kept["token"], found["token"]), found)
            if self._listener is not None and len(old) + len(found):
                self._listener(Changes.concatenate([Changes.went(_digests(old)), Changes.came(_digests(found))]))

    # --- reading ---

    def read(self, on_open: Callable[[], None] = lambda: None) -> TableReader:
        """See :class:`~antientropy.stores.base.RowStore`: what is known since the last scan."""
        with self._known_lock:
            on_open()
            return TableReader(self, self._known)

    def rows_of(self, known: Known) -> Iterator[Row]:
        """Some rows as they are now, in the given order."""
        start = 0
        while start < len(known):
            with self._database_lock, self._writing() as writer:
                numbers = next(batches(writer.selection, known["number"][start:]))
                rows = dict(self._rows(writer, writer.database.among(writer.selection, numbers)))
                digests = hashing.digest_bytes(known["digest"][start : start + len(numbers)])
                changed = [
                    number
                    for place, number in enumerate(numbers.tolist())
                    if number not in rows or rows[number].digest != digests[16 * place : 16 * place + 16]
                ]
                if changed:
                    keys = np.array(changed, np.uint64)
                    self._look_at(writer, keys, writer.database.among(writer.selection, keys))
            yield from (rows[number] for number in numbers.tolist() if number in rows)
            start += len(numbers)

    # --- writing ---

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """Write rows that were changed later than those of the table; see :class:`~antientropy.stores.base.RowStore`.

        Raises:
            RowRefusedError: a row does not fit into this table; nothing was written.
        """
        del from_repair  # the application writes into its table itself
        arrived = list(rows)
        with self._database_lock, self._writing() as writer:
            selection = writer.selection
            row_format = RowFormat(self._table, tuple(field.name for field in selection.fields), selection.key_length)
            literals = [writer.literal(field, is_stored=True) for field in selection.fields]
            texts = [row_format.texts(row) for row in arrived]
            if any(row.deleted for row in arrived) or not all(
                value is None or _is_literal(literal(value))
                for values in texts
                for literal, value in zip(literals, values, strict=True)
            ):
                raise RowRefusedError(f"{self._table}: a row of another copy is broken")
            newer = self._newer(arrived)
            if not newer:
                return 0
            batch = Batch(np.empty(0, np.uint64), [texts[place] for place in newer])
            writer.put(batch)
            batch = replace(batch, keys=writer.numbers())
            known = self._known[among(self._known["number"], batch.keys)]
            left = writer.write(batch, Elements(known["element"], known["number"]).ordered())
            writer.put(batch)  # without those that are left
            self._look_at(writer, batch.keys, writer.in_batch)
        keys = dict(zip(batch.keys.tolist(), (arrived[place].key for place in newer), strict=True))
        for number, reason in left.items():
            self._leave(keys[number], reason)
        return len(newer) - len(left)

    def _newer(self, rows: Sequence[Row]) -> list[int]:
        """The places of those that were changed later than what is known of them."""
        tokens = [row.token for row in rows]
        known = self._known[among(self._known["token"], np.array(tokens, np.uint64))]
        before = {
            token: (version, hashing.digest_bytes(digest))
            for token, version, digest in zip(
                known["token"].tolist(), known["version"].tolist(), known["digest"], strict=True
            )
        }
        newer = []
        for place, (token, row) in enumerate(zip(tokens, rows, strict=True)):
            version, digest = before.get(token, (-1, b""))
            if row.version > version:
                newer.append(place)
            elif row.version == version and row.digest > digest:
                self._leave(row.key, "both rows were changed at the same time; change one of them again")
        return newer

    def _leave(self, key: bytes, reason: str) -> None:
        self._log.log(
            logger, logging.WARNING, key, "%s: the row %s is left as it is: %s", self._table, key.decode(), reason
        )

    def purge(self, floors: NDArray[np.uint64], rows_max: int) -> int:
        """There are no tombstones."""
        del floors, rows_max
        return 0

    # --- marks and state ---

    def read_mark(self, name: str) -> bytes | None:
        """In memory: they only matter where there are tombstones."""
        return self._marks.get(name)

    def write_mark(self, name: str, value: bytes) -> None:
        """See :class:`~antientropy.stores.base.RowStore`."""
        check_mark(name, value)
        self._marks[name] = bytes(value)

    def key_text(self, key: bytes) -> str:
        """The key for people."""
        return key.decode()

    @property
    def row_count(self) -> int:
        """As of the last scan."""
        return len(self._known)

    @property
    def tombstone_count(self) -> int:
        """None."""
        return 0

    @property
    def stored_bytes(self) -> int:
        """Of the rows as they travel."""
        return int(self._known["size"].sum())

    @property
    def rows_refused(self) -> int:
        """None: there are no tombstones."""
        return 0


class TableReader:
    """See :class:`~antientropy.stores.base.RowReader`: digests as of the last scan, and rows as they are now."""

    def __init__(self, store: TableRowStore, known: Known) -> None:
        self._store = store
        self._known: Known | None = known

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Digests of all rows of some ranges, in token order."""
        for token_range in ranges:
            tokens = self._open()["token"]
            first = int(np.searchsorted(tokens, np.uint64(token_range.first)))
            last = int(np.searchsorted(tokens, np.uint64(token_range.last), "right"))
            for start in range(first, last, DIGESTS_PER_CHUNK_MAX):
                yield _digests(self._open()[start : min(last, start + DIGESTS_PER_CHUNK_MAX)])

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """The rows at these tokens. Who was changed since the scan comes as it is now, and who is gone does not."""
        known = self._open()
        yield from self._store.rows_of(known[among(known["token"], np.array(tokens, np.uint64))])

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """None."""
        del before_version
        yield from ()

    def close(self) -> None:
        """Forget the rows."""
        self._known = None

    def _open(self) -> Known:
        if self._known is None:
            raise StoreClosedError("the reader has been closed")
        return self._known


def _known(elements: Elements, rows: Iterable[tuple[int, Row]]) -> Known:
    """What to note of rows, with the digests that the database gives them; 0 where it did not know them yet."""
    entries = [
        (row.token, row.version, (0, 0), 0, number, len(row.key) + len(row.value), row.digest) for number, row in rows
    ]
    known = np.array([entry[:-1] for entry in entries], _KNOWN)
    known["digest"] = hashing.digest_columns(b"".join(entry[-1] for entry in entries))
    ordered = elements.ordered()
    if len(ordered):
        places = np.minimum(np.searchsorted(ordered.keys, known["number"]), len(ordered) - 1)
        known["element"] = np.where(ordered.keys[places] == known["number"], ordered.digests[places], 0)
    return known


def _digests(known: Known) -> RowDigests:
    return RowDigests(known["token"].copy(), known["version"].copy(), known["digest"].copy())
