"""A durable store on LMDB. Its files and their format: :mod:`antientropy.stores.lmdb_files`.

LMDB allows one writer at a time and any number of readers. One lock orders the writers, see
:mod:`antientropy.stores.write_lock`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple

import lmdb
import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.rows import Changes, Row
from antientropy.core.tokens import TokenRange
from antientropy.errors import StoreClosedError, StoreCorruptError, StoreError
from antientropy.limits import KEY_BYTES_MAX, LMDB_MAP_BYTES, LMDB_READERS_MAX, ROWS_PER_READ_MAX
from antientropy.stores.base import ChangeListener, EnforcedWatermarks, check_metadata, check_row
from antientropy.stores.lmdb_files import (
    DATABASES_MAX,
    HEADER,
    REFILL,
    TOKEN,
    TOMBSTONE,
    VERSION_KEY,
    Databases,
    LmdbReader,
    check_length,
    is_sound,
    lock_directory,
    open_databases,
    reserve_lock_file,
    row_of,
    tombstone_place,
    translated,
)
from antientropy.stores.write_lock import ROWS_PER_TURN, WriteTurns


class HashedRow(NamedTuple):
    """A row, hashed, as it will be stored."""

    token: int
    place: bytes
    version: int
    digest: bytes
    deleted: bool
    stored: bytes

    @classmethod
    def of(cls, row: Row) -> HashedRow:
        """From a row that keeps the limits.

        Raises:
            RowRefusedError: it does not.
        """
        check_row(row)
        token, digest = row.token, row.digest
        header = HEADER.pack(row.version, TOMBSTONE if row.deleted else 0, digest)
        return cls(token, TOKEN.pack(token) + row.key, row.version, digest, row.deleted, header + row.value)


class WriteBatch:
    """What one write transaction does. ``transaction`` is on the database of the rows, with buffers."""

    def __init__(self, transaction: lmdb.Transaction[memoryview[int]], databases: Databases) -> None:
        self.transaction = transaction
        self._databases = databases
        self._tokens: list[int] = []
        self._versions: list[int] = []
        self._digests: list[bytes] = []
        self._signs: list[int] = []
        self.applied = 0
        """Rows that were put."""
        self.refused = 0
        """Rows that lay below fence or floor."""
        self.tombstones = 0
        """Tombstones that came, less those that went."""
        self.version_max = 0
        self.rows = 0
        """Rows that came, less those that went."""

    def changes(self) -> Changes:
        """What came and what went."""
        return Changes.of(self._tokens, self._versions, self._digests, self._signs)

    def put(self, row: HashedRow, watermarks: EnforcedWatermarks | None) -> None:
        """Put a row if it wins; ``past``: refuse it if it lies below its bucket's version."""
        stored = self.transaction.get(row.place)
        header = None if stored is None or len(stored) < HEADER.size else HEADER.unpack_from(stored)
        if header is not None and (row.version, row.digest) <= (header[0], header[2]):
            return
        if watermarks is not None and row.version < watermarks.get_write_fence(row.token):
            self.refused += 1
            return
        if header is not None:
            self._went(row.place, row.token, *header)
        if stored is not None:
            self.rows -= 1  # without a header nobody could ever have counted its digest
        self.transaction.put(row.place, row.stored)
        self.rows += 1
        if row.deleted:
            listed = tombstone_place(row.version, row.place, row.digest)
            self.transaction.put(listed, b"", db=self._databases.tombstones)
            self.tombstones += 1
        self._note(row.token, row.version, row.digest, 1)
        self.applied += 1
        self.version_max = max(self.version_max, row.version)

    def remove_tombstone(self, listed: bytes) -> None:
        """Remove a tombstone by its place in their list."""
        place = self._place_of_tombstone(listed)
        if place is None:
            self.transaction.delete(listed, db=self._databases.tombstones)
            self.tombstones -= 1
            return
        self.transaction.delete(place)
        self.rows -= 1
        version, token = TOKEN.unpack_from(listed)[0], TOKEN.unpack_from(listed, TOKEN.size)[0]
        self._went(place, token, version, TOMBSTONE, listed[2 * TOKEN.size :])

    def _place_of_tombstone(self, listed: bytes) -> bytes | None:
        """Where the row of a listed tombstone is."""
        header = HEADER.pack(TOKEN.unpack_from(listed)[0], TOMBSTONE, listed[2 * TOKEN.size :])
        token = listed[TOKEN.size : 2 * TOKEN.size]
        with self.transaction.cursor() as cursor:
            more = cursor.set_range(token)
            while more and bytes(cursor.key()[: TOKEN.size]) == token:
                if bytes(cursor.value()[: HEADER.size]) == header:
                    return bytes(cursor.key())
                more = cursor.next()
        return None

    def quarantine_if_damaged(self, place: bytes) -> bool:
        """Move a row aside as it is, if it does not match its digest: it no longer counts. Whether it was so."""
        found = self.transaction.get(place)
        stored = None if found is None else bytes(found)
        if stored is None or is_sound(place, stored):
            return False
        self.transaction.put(place, stored, db=self._databases.quarantine)
        self.transaction.delete(place)
        self.rows -= 1
        if len(stored) >= HEADER.size:
            version, _, digest = HEADER.unpack_from(stored)
            self._note(TOKEN.unpack_from(place)[0], version, digest, -1)
        return True

    def unlist_tombstones(self, tokens: set[bytes]) -> None:
        """Take tombstones off their list whose rows are not there; a damaged row does not tell where it is listed."""
        with self.transaction.cursor(db=self._databases.tombstones) as cursor:
            listed = [bytes(place) for place in cursor.iternext(values=False) if bytes(place[8:16]) in tokens]
        for place in listed:
            if self._place_of_tombstone(place) is None:
                self.transaction.delete(place, db=self._databases.tombstones)
                self.tombstones -= 1

    def _went(self, place: bytes, token: int, version: int, flags: int, digest: bytes) -> None:
        if flags & TOMBSTONE:
            self.transaction.delete(tombstone_place(version, place, digest), db=self._databases.tombstones)
            self.tombstones -= 1
        self._note(token, version, digest, -1)

    def _note(self, token: int, version: int, digest: bytes, sign: int) -> None:
        self._tokens.append(token)
        self._versions.append(version)
        self._digests.append(digest)
        self._signs.append(sign)


class LmdbRowStore:
    """Rows in an LMDB environment in the directory ``path``, which is made if it is missing. Thread-safe.

    Keeps the contract of :class:`~antientropy.stores.base.RowStore`. ``map_bytes_max``: how far the file may grow.
    ``durable``: False gives up fsync (tests, rows that can be fetched again).

    It is of the process that opened it, and of none that this one forks: a daemon opens it after its last fork.

    Raises:
        StoreReadOnlyError: the directory cannot be made or written.
        StoreFullError: no room for the first page.
        StoreCorruptError: the files are damaged, not ours, or of an unknown format.
        StoreInUseError: somebody else has it open.
    """

    def __init__(self, path: str | Path, *, map_bytes_max: int = LMDB_MAP_BYTES, durable: bool = True) -> None:
        self.path: Final = Path(path)
        self._lock = threading.RLock()
        self._turns = WriteTurns(self._lock)
        self._readers: set[LmdbReader] = set()
        self._listener: ChangeListener | None = None
        self._closed = False
        self._idle = threading.Condition()
        self._reads = 0
        self._refused = 0
        self._owner = lock_directory(self.path)
        try:
            with translated(self.path, "open"):
                reserve_lock_file(self.path)
                check_length(self.path)
                self._environment = lmdb.open(
                    str(self.path),
                    map_size=map_bytes_max,
                    max_dbs=DATABASES_MAX,
                    max_readers=LMDB_READERS_MAX,
                    sync=durable,
                    metasync=durable,
                    lock=True,
                )
        except BaseException:
            self._owner.release()
            raise
        try:
            with translated(self.path, "open"):
                self._environment.reader_check()
                self._databases = open_databases(self._environment, self.path)
                self._load()
        except BaseException:
            self._environment.close()
            self._owner.release()
            raise

    def _load(self) -> None:
        """The counters, without a scan."""
        databases = self._databases
        with self._environment.begin() as transaction:
            self._row_count: int = transaction.stat(databases.rows)["entries"]
            self._tombstone_count: int = transaction.stat(databases.tombstones)["entries"]
            version_max = transaction.get(VERSION_KEY, db=databases.meta)
            if version_max is None:
                raise StoreCorruptError(f"{self.path}: a part of the store is missing; {REFILL}")
            self._version_max: int = TOKEN.unpack(version_max)[0]
            self._watermarks = EnforcedWatermarks(lambda name: transaction.get(name.encode(), db=databases.marks))

    def __enter__(self) -> LmdbRowStore:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close readers and files. Idempotent; everything that was acknowledged is on disk already."""
        with self._lock:
            with self._idle:
                if self._closed:
                    return
                self._closed = True
                self._idle.wait_for(lambda: self._reads == 0)
            for reader in list(self._readers):
                reader.close()
            self._environment.close()
            self._owner.release()

    # --- writing ---

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """See :class:`~antientropy.stores.base.RowStore`: one transaction, durable on return.

        ``from_repair``: all or nothing holds for the rows of some milliseconds.

        Raises:
            RowRefusedError: a row is beyond a limit.
            StoreFullError: no room.
            StoreError: the disk failed. In each case nothing was applied and the store stays usable.
        """
        arrived = [HashedRow.of(row) for row in rows]
        if from_repair:
            return self._turns.write(arrived, lambda some: self._write(some, None))
        with self._turns.take():
            return self._write(arrived, self._watermarks)

    def _write(self, arrived: Iterable[HashedRow], watermarks: EnforcedWatermarks | None) -> int:
        self._check_open()
        with self._writing() as batch:
            for row in arrived:
                batch.put(row, watermarks)
        return batch.applied

    @contextmanager
    def _writing(self) -> Iterator[WriteBatch]:
        """A write transaction; when it is durable, counters and listener are brought up to it. Holds the write lock."""
        with (
            translated(self.path, "write"),
            self._environment.begin(db=self._databases.rows, write=True, buffers=True) as transaction,
        ):
            batch = WriteBatch(transaction, self._databases)
            yield batch
            if batch.version_max > self._version_max:
                transaction.put(VERSION_KEY, TOKEN.pack(batch.version_max), db=self._databases.meta)
        self._row_count += batch.rows
        self._tombstone_count += batch.tombstones
        self._version_max = max(self._version_max, batch.version_max)
        self._refused += batch.refused
        if self._listener is not None:
            changes = batch.changes()
            if len(changes):
                self._listener(changes)

    def purge(self, floors: NDArray[np.uint64], rows_max: int) -> int:
        """See :class:`~antientropy.stores.base.RowStore`. In short transactions.

        Raises:
            StoreError: the disk failed; what was removed before stays so.
        """
        with self._turns.take():
            self._check_open()
            if bool((floors > self._watermarks.purge_watermarks).any()):
                self._write_mark(*self._watermarks.encode_purge(floors))
            watermarks = self._watermarks
        removed = 0
        start: bytes | None = b"\0"
        while start is not None and removed < rows_max:
            with self._turns.take():
                self._check_open()
                gone, start = self._purge_slice(watermarks, start, min(ROWS_PER_TURN, rows_max - removed))
            removed += gone
        return removed

    def _purge_slice(self, watermarks: EnforcedWatermarks, start: bytes, rows_max: int) -> tuple[int, bytes | None]:
        """Remove some expired tombstones from ``start`` on; how many, and where to go on (None: at the end)."""
        end = TOKEN.pack(int(watermarks.purge_watermarks.max()))
        found: list[bytes] = []
        looked = 0
        with (
            translated(self.path, "read"),
            self._environment.begin(db=self._databases.tombstones) as transaction,
            transaction.cursor() as cursor,
        ):
            more = cursor.set_range(start)
            while more and looked < 16 * rows_max and len(found) < rows_max and (listed := bytes(cursor.key())) < end:
                version, token = TOKEN.unpack_from(listed)[0], TOKEN.unpack_from(listed, 8)[0]
                if watermarks.is_expired(token, version):
                    found.append(listed)
                looked += 1
                more = cursor.next()
            following = bytes(cursor.key()) if more and bytes(cursor.key()) < end else None
        with self._writing() as batch:
            for listed in found:
                batch.remove_tombstone(listed)
        return len(found), following

    def quarantine(self, names: Sequence[bytes]) -> int:
        """Move rows that do not match their digest aside; see :class:`~antientropy.stores.base.QuarantiningStore`."""
        moved = 0
        for first in range(0, len(names), ROWS_PER_TURN):
            with self._turns.take():
                self._check_open()
                with self._writing() as batch:
                    places = names[first : first + ROWS_PER_TURN]
                    gone = [place for place in places if batch.quarantine_if_damaged(place)]
                    if gone:
                        batch.unlist_tombstones({place[: TOKEN.size] for place in gone})
                moved += len(gone)
        return moved

    def quarantined(self) -> dict[bytes, bytes]:
        """Rows that were moved aside: by key, header and value as they were found."""
        with self._reading() as transaction, transaction.cursor(db=self._databases.quarantine) as cursor:
            return {place[TOKEN.size :]: stored for place, stored in cursor}

    def read_mark(self, name: str) -> bytes | None:
        """See :class:`~antientropy.stores.base.RowStore`."""
        with self._reading() as transaction:
            return transaction.get(name.encode(), db=self._databases.marks)

    def write_mark(self, name: str, value: bytes) -> None:
        """See :class:`~antientropy.stores.base.RowStore`."""
        check_metadata(name, value)
        with self._turns.take():
            self._check_open()
            self._write_mark(name, value)

    def _write_mark(self, name: str, value: bytes) -> None:
        watermarks = self._watermarks.with_metadata(name, value)
        with self._writing() as batch:
            batch.transaction.put(name.encode(), value, db=self._databases.marks)
        self._watermarks = watermarks

    def subscribe(self, listener: ChangeListener | None) -> None:
        """See :class:`~antientropy.stores.base.RowStore`."""
        with self._lock:
            self._listener = listener

    # --- reading ---

    def read(self, on_open: Callable[[], None] = lambda: None) -> LmdbReader:
        """See :class:`~antientropy.stores.base.RowStore`; holds the write lock only while the read transaction opens."""
        with self._lock:
            self._check_open()
            reader = LmdbReader(self.path, self._environment, self._databases, self._readers.discard)
            try:
                on_open()
            except BaseException:
                reader.close()
                raise
            self._readers.add(reader)
            return reader

    def get(self, key: bytes) -> Row | None:
        """The row of a key, a tombstone included; None if there never was one."""
        return self.get_many([key])[0]

    def get_many(self, keys: Sequence[bytes]) -> list[Row | None]:
        """The rows of some keys (at most ``ROWS_PER_READ_MAX``) at one point in time, in their order."""
        if len(keys) > ROWS_PER_READ_MAX:
            raise StoreError(f"{len(keys)} keys refused: one read takes at most {ROWS_PER_READ_MAX}")
        with self._reading() as transaction:
            stored = [
                transaction.get(TOKEN.pack(hashing.token_of(key)) + key) if 0 < len(key) <= KEY_BYTES_MAX else None
                for key in keys
            ]
        return [None if one is None else row_of(key, one) for key, one in zip(keys, stored, strict=True)]

    def versions_to_exceed(self, keys: Sequence[bytes]) -> list[int]:
        """For each key the version that a new row must exceed: that of the stored row, or of what repair has closed."""
        watermarks, versions = self._watermarks, []
        with (
            self._in_use(),
            translated(self.path, "read"),
            self._environment.begin(db=self._databases.rows, buffers=True) as transaction,
        ):
            for key in keys:
                token = hashing.token_of(key)
                stored = transaction.get(TOKEN.pack(token) + key)
                version = 0 if stored is None or len(stored) < HEADER.size else HEADER.unpack_from(stored)[0]
                versions.append(max(version, watermarks.get_write_fence(token)))
        return versions

    def scan(
        self, token_range: TokenRange | None = None, *, after_key: bytes | None = None, limit: int = ROWS_PER_READ_MAX
    ) -> list[Row]:
        """Up to ``limit`` rows of a range in token order, tombstones included; ``after_key``: those behind that key."""
        within = TokenRange.full() if token_range is None else token_range
        start = TOKEN.pack(within.first)
        if after_key is not None:
            # The smallest place behind a key is that key with a zero byte.
            start = max(start, TOKEN.pack(hashing.token_of(after_key)) + after_key + b"\0")
        found: list[Row] = []
        with self._reading() as transaction, transaction.cursor() as cursor:
            more = cursor.set_range(start)
            while more and len(found) < min(limit, ROWS_PER_READ_MAX):
                place = cursor.key()
                if TOKEN.unpack_from(place)[0] > within.last:
                    break
                found.append(row_of(bytes(place[TOKEN.size :]), cursor.value()))
                more = cursor.next()
        return found

    @property
    def row_count(self) -> int:
        """Rows, tombstones included."""
        return self._row_count

    @property
    def tombstone_count(self) -> int:
        """Rows that are tombstones."""
        return self._tombstone_count

    @property
    def stored_bytes(self) -> int:
        """Bytes of the file in use, free pages inside it included."""
        with self._in_use():
            pages: int = self._environment.info()["last_pgno"] + 1
            page_bytes: int = self._environment.stat()["psize"]
        return pages * page_bytes

    @property
    def rows_refused(self) -> int:
        """Rows that were not applied because they lay below a purge floor, since the store was opened."""
        return self._refused

    @property
    def version_max(self) -> int:
        """The greatest version ever stored, 0 when empty: a hybrid logical clock restarts above it."""
        return self._version_max

    def _check_open(self) -> None:
        if self._closed:
            raise StoreClosedError(f"{self.path}: the store has been closed")
        if not self._owner.is_locked:
            raise StoreError(f"{self.path}: opened before this process was forked; open it after the last fork")

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        """Keeps the files open for a short read without the write lock, which a writer holds during its fsync."""
        with self._idle:
            self._check_open()
            self._reads += 1
        try:
            yield
        finally:
            with self._idle:
                self._reads -= 1
                self._idle.notify_all()

    @contextmanager
    def _reading(self) -> Iterator[lmdb.Transaction[bytes]]:
        with (
            self._in_use(),
            translated(self.path, "read"),
            self._environment.begin(db=self._databases.rows) as transaction,
        ):
            yield transaction
