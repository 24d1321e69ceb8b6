"""A durable row store built on LMDB. :mod:`antientropy.stores.lmdb_files` describes its file format.

LMDB allows one writer and any number of readers at a time. :mod:`antientropy.stores.write_lock` schedules the writers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Final

import lmdb

from antientropy.core import hashing
from antientropy.core.rows import Row
from antientropy.core.tokens import TokenRange
from antientropy.errors import StoreClosedError, StoreCorruptError, StoreError
from antientropy.limits import KEY_BYTES_MAX, LMDB_MAP_BYTES, LMDB_READERS_MAX, ROWS_PER_READ_MAX, VALUE_BYTES_MAX
from antientropy.stores.base import RowHeader, RowStore
from antientropy.stores.enforcement import EnforcedWatermarks
from antientropy.stores.lmdb_files import (
    DATABASES_MAX,
    REBUILD_ADVICE,
    ROW_HEADER,
    TOKEN,
    TOMBSTONE_FLAG,
    VERSION_KEY,
    Databases,
    LmdbReader,
    check_data_file,
    decode_verified_row,
    is_intact,
    lock_directory,
    open_databases,
    reserve_lock_file,
    tombstone_index_key,
    translate_errors,
)


class LmdbTransaction:
    """A :class:`~antientropy.StoreTransaction` over a write transaction that uses ``rows`` and ``buffers=True``."""

    def __init__(self, transaction: lmdb.Transaction[memoryview[int]], databases: Databases) -> None:
        self._transaction = transaction
        self._databases = databases
        self._corrupt_tokens: set[bytes] = set()
        """The tokens of the removed rows whose headers cannot be trusted to locate their tombstone index entries."""
        self.version_max = 0
        """The highest version that this transaction has written."""

    def get_header(self, token: int, key: bytes) -> RowHeader | None:
        """Return the header of a row. A record without a header was never indexed, so it counts as missing."""
        record = self._transaction.get(TOKEN.pack(token) + key)
        if record is None or len(record) < ROW_HEADER.size:
            return None
        version, _, digest = ROW_HEADER.unpack_from(record)
        return RowHeader(token, key, version, digest)

    def iter_headers(self, token_range: TokenRange) -> Iterator[RowHeader]:
        """Yield the headers of the rows in a range, and quarantine the records that have no header."""
        for db_key in self._iter_keys(self._databases.rows, TOKEN.pack(token_range.first)):
            token = TOKEN.unpack_from(db_key)[0]
            if token > token_range.last:
                return
            if (header := self.get_header(token, db_key[TOKEN.size :])) is None:
                self.quarantine_if_corrupt(db_key)
            else:
                yield header

    def iter_tombstones(self, after: RowHeader | None) -> Iterator[RowHeader]:
        """Yield the headers of the tombstones that follow `after`, and remove the index entries that have no row."""
        # The suffix sorts after every digest.
        start = b"\0" if after is None else TOKEN.pack(after.version) + TOKEN.pack(after.token) + b"\xff" * 17
        for index_key in self._iter_keys(self._databases.tombstones, start):
            if (header := self._find_tombstone(index_key)) is None:
                self._transaction.delete(index_key, db=self._databases.tombstones)
            else:
                yield header

    def _iter_keys(self, database: lmdb._Database, start: bytes) -> Iterator[bytes]:
        """Yield the keys from `start` on. The caller may delete them, because no cursor is kept between keys."""
        while True:
            with self._transaction.cursor(db=database) as cursor:
                if not cursor.set_range(start):
                    return
                db_key = bytes(cursor.key())
            yield db_key
            start = db_key + b"\0"

    def _find_tombstone(self, index_key: bytes) -> RowHeader | None:
        """Return the header of the row that a tombstone index entry refers to, or None if there is no such row."""
        version, token = TOKEN.unpack_from(index_key)[0], index_key[TOKEN.size : 2 * TOKEN.size]
        digest = index_key[2 * TOKEN.size :]
        record = ROW_HEADER.pack(version, TOMBSTONE_FLAG, digest)
        with self._transaction.cursor() as cursor:
            has_entry = cursor.set_range(token)
            while has_entry and bytes(cursor.key()[: TOKEN.size]) == token:
                if bytes(cursor.value()[: ROW_HEADER.size]) == record:
                    return RowHeader(TOKEN.unpack(token)[0], bytes(cursor.key()[TOKEN.size :]), version, digest)
                has_entry = cursor.next()
        return None

    def put(self, header: RowHeader, row: Row, previous: RowHeader | None) -> None:
        """Store a row, and update the tombstone index."""
        token, key, version, digest = header
        db_key = TOKEN.pack(token) + key
        if previous is not None and previous.deleted:
            self._remove_index_entry(db_key, previous)
        self._transaction.put(
            db_key, ROW_HEADER.pack(version, TOMBSTONE_FLAG if row.deleted else 0, digest) + row.value
        )
        if row.deleted:
            self._transaction.put(tombstone_index_key(version, db_key, digest), b"", db=self._databases.tombstones)
        if version > self.version_max:  # noqa: PLR1730 - this is faster than max(), and runs for every row
            self.version_max = version

    def delete(self, header: RowHeader) -> None:
        """Remove a row and its entry in the tombstone index."""
        db_key = TOKEN.pack(header.token) + header.key
        record = self._transaction.get(db_key)
        if record is not None and len(record) == ROW_HEADER.size and not is_intact(db_key, bytes(record)):
            self._corrupt_tokens.add(db_key[: TOKEN.size])
        self._transaction.delete(db_key)
        if header.deleted:
            self._remove_index_entry(db_key, header)

    def _remove_index_entry(self, db_key: bytes, header: RowHeader) -> None:
        index_key = tombstone_index_key(header.version, db_key, header.digest)
        self._transaction.delete(index_key, db=self._databases.tombstones)

    def put_metadata(self, name: str, value: bytes) -> None:
        """Store a metadata entry."""
        self._transaction.put(name.encode(), value, db=self._databases.metadata)

    def quarantine_if_corrupt(self, db_key: bytes) -> list[RowHeader] | None:
        """Move a row to the quarantine database if it does not match its digest.

        Returns:
            None if the row was not moved. Otherwise, a list with its header, which is empty if it has none.
        """
        stored_record = self._transaction.get(db_key)
        record = None if stored_record is None else bytes(stored_record)
        if record is None or is_intact(db_key, record):
            return None
        header = self.get_header(TOKEN.unpack_from(db_key)[0], db_key[TOKEN.size :])
        self._transaction.put(db_key, record, db=self._databases.quarantine)
        self._transaction.delete(db_key)
        self._corrupt_tokens.add(db_key[: TOKEN.size])
        return [] if header is None else [header]

    def remove_orphaned_index_entries(self) -> None:
        """Remove the tombstone index entries of the corrupt rows that this transaction has removed."""
        if not self._corrupt_tokens:
            return
        with self._transaction.cursor(db=self._databases.tombstones) as cursor:
            index_keys = [
                bytes(key) for key in cursor.iternext(values=False) if bytes(key[8:16]) in self._corrupt_tokens
            ]
        for index_key in index_keys:
            if self._find_tombstone(index_key) is None:
                self._transaction.delete(index_key, db=self._databases.tombstones)


class LmdbRowStore(RowStore):
    """A durable, thread-safe :class:`~antientropy.RowStore` that keeps its rows in an LMDB environment.

    Every read verifies its rows against their digests, and raises :class:`~antientropy.errors.StoreCorruptError` for a
    damaged one. Otherwise a caller could write it to other replicas, where it would get a valid digest.

    Only the process that opened the store may use it, so a daemon must open it after its last fork. Once the store is
    closed, its methods raise :class:`~antientropy.errors.StoreClosedError`.

    Args:
        path: The directory of the store. It is created if it does not exist.
        map_bytes_max: The maximum size of the data file, in bytes.
        durable: Whether to fsync each commit. Disable this only for tests, or for rows that can be fetched again.
        value_bytes_max: The size of the largest value that the store accepts, from 0 to 3 MiB. Larger rows that are
            already stored remain readable.

    Raises:
        ValueError: `value_bytes_max` is out of range.
        StoreReadOnlyError: The directory cannot be created or written.
        StoreFullError: There is no space for the initial files.
        StoreCorruptError: The files are corrupt, do not belong to a row store, or have an unknown format.
        StoreInUseError: The store is already open, in this process or in another one.
        StoreError: `path` is not a directory, or another I/O error occurred.

    Example:
        >>> from antientropy import LmdbRowStore, Row
        >>> with LmdbRowStore("users") as store:
        ...     store.apply([Row(b"user:7", 1, b"Ada")])
        1
        >>> with LmdbRowStore("users") as store:
        ...     store.get(b"user:7").value
        b'Ada'
    """

    def __init__(
        self,
        path: str | Path,
        *,
        map_bytes_max: int = LMDB_MAP_BYTES,
        durable: bool = True,
        value_bytes_max: int = VALUE_BYTES_MAX,
    ) -> None:
        super().__init__(value_bytes_max=value_bytes_max)
        self.path: Final = Path(path)
        self._readers: set[LmdbReader] = set()
        self._closed = False
        self._reads_finished = threading.Condition()
        self._active_reads = 0
        self._owner_lock = lock_directory(self.path)
        try:
            with translate_errors(self.path, "open"):
                reserve_lock_file(self.path)
                check_data_file(self.path)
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
            self._owner_lock.release()
            raise
        try:
            with translate_errors(self.path, "open"):
                self._environment.reader_check()
                self._databases = open_databases(self._environment, self.path)
                self._load()
        except BaseException:
            self._environment.close()
            self._owner_lock.release()
            raise

    def _load(self) -> None:
        """Load the counters and the watermarks, without scanning the rows."""
        databases = self._databases
        with self._environment.begin() as transaction:
            self._row_count: int = transaction.stat(databases.rows)["entries"]
            self._tombstone_count: int = transaction.stat(databases.tombstones)["entries"]
            version_max = transaction.get(VERSION_KEY, db=databases.meta)
            if version_max is None:
                raise StoreCorruptError(f"{self.path}: the store's version_max entry is missing; {REBUILD_ADVICE}")
            self._version_max: int = TOKEN.unpack(version_max)[0]
            self._watermarks = EnforcedWatermarks(lambda name: transaction.get(name.encode(), db=databases.metadata))

    def __enter__(self) -> LmdbRowStore:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close all readers and files. Closing the store again has no effect."""
        with self._lock:
            with self._reads_finished:
                if self._closed:
                    return
                self._closed = True
                self._reads_finished.wait_for(lambda: self._active_reads == 0)
            for reader in list(self._readers):
                reader.close()
            self._environment.close()
            self._owner_lock.release()

    # --- writing ---

    @contextmanager
    def _begin_write(self) -> Iterator[LmdbTransaction]:
        """Run a write transaction and update the counters. If it changes nothing, LMDB neither writes nor syncs."""
        self._check_open()
        databases = self._databases
        with (
            translate_errors(self.path, "write"),
            self._environment.begin(db=databases.rows, write=True, buffers=True) as lmdb_transaction,
        ):
            transaction = LmdbTransaction(lmdb_transaction, databases)
            yield transaction
            transaction.remove_orphaned_index_entries()
            if transaction.version_max > self._version_max:
                lmdb_transaction.put(VERSION_KEY, TOKEN.pack(transaction.version_max), db=databases.meta)
            row_count = lmdb_transaction.stat(databases.rows)["entries"]
            tombstone_count = lmdb_transaction.stat(databases.tombstones)["entries"]
        self._row_count, self._tombstone_count = row_count, tombstone_count
        self._version_max = max(self._version_max, transaction.version_max)

    def quarantine(self, row_ids: Sequence[bytes]) -> int:
        """Move rows that do not match their digest to the quarantine database, so that repair can replace them.

        Args:
            row_ids: The identifiers that a scrub reported. Rows that are no longer corrupt are kept.

        Returns:
            The number of rows moved.

        Raises:
            StoreError: A write failed.
        """
        quarantined_count = 0
        for first in range(0, len(row_ids), self._rows_per_slice):
            with self._fair_lock.hold():
                with self._begin_write() as transaction:
                    results = map(transaction.quarantine_if_corrupt, row_ids[first : first + self._rows_per_slice])
                    moved_rows = [headers for headers in results if headers is not None]
                self._report_changes([], [header for headers in moved_rows for header in headers])
            quarantined_count += len(moved_rows)
        return quarantined_count

    def read_quarantined(self) -> dict[bytes, bytes]:
        """Read the quarantined rows.

        Returns:
            A mapping from row key to raw record (header and value).

        Raises:
            StoreError: The read failed.
        """
        with self._read_transaction() as transaction, transaction.cursor(db=self._databases.quarantine) as cursor:
            return {db_key[TOKEN.size :]: record for db_key, record in cursor}

    def read_metadata(self, name: str) -> bytes | None:
        """Read a metadata entry.

        Args:
            name: The name of the entry.

        Returns:
            The value, or None if it has never been written.

        Raises:
            StoreError: The read failed.
        """
        with self._read_transaction() as transaction:
            return transaction.get(name.encode(), db=self._databases.metadata)

    # --- reading ---

    def _open_reader(self) -> LmdbReader:
        self._check_open()
        reader = LmdbReader(self.path, self._environment, self._databases, self._readers.discard)
        self._readers.add(reader)
        return reader

    def get(self, key: bytes) -> Row | None:
        """Look up the row for a key.

        Args:
            key: The row key.

        Returns:
            The row, which may be a tombstone, or None if the key is not stored.

        Raises:
            StoreError: The read failed.
        """
        return self.get_many([key])[0]

    def get_many(self, keys: Sequence[bytes]) -> list[Row | None]:
        """Look up several keys at the same point in time.

        Args:
            keys: At most ``ROWS_PER_READ_MAX`` row keys.

        Returns:
            The row or tombstone for each key in the given order, with None for a key that is not stored.

        Raises:
            StoreError: There are too many keys, or the read failed.
        """
        if len(keys) > ROWS_PER_READ_MAX:
            raise StoreError(f"too many keys for one read: expected at most {ROWS_PER_READ_MAX}, got {len(keys)}")
        rows: list[Row | None] = []
        with self._read_transaction() as transaction:
            for key in keys:
                db_key = TOKEN.pack(hashing.token_of(key)) + key
                record = transaction.get(db_key) if 0 < len(key) <= KEY_BYTES_MAX else None
                rows.append(None if record is None else decode_verified_row(self.path, db_key, record))
        return rows

    def versions_to_exceed(self, keys: Sequence[bytes]) -> list[int]:
        """Look up the version that a new write to each key must exceed in order to be stored.

        Args:
            keys: The row keys.

        Returns:
            For each key, the higher of its stored version and the write fence of its bucket.

        Raises:
            StoreError: The read failed.
        """
        watermarks, versions = self._watermarks, []
        with (
            self._keep_open(),
            translate_errors(self.path, "read"),
            self._environment.begin(db=self._databases.rows, buffers=True) as transaction,
        ):
            for key in keys:
                token = hashing.token_of(key)
                record = transaction.get(TOKEN.pack(token) + key)
                version = 0 if record is None or len(record) < ROW_HEADER.size else ROW_HEADER.unpack_from(record)[0]
                versions.append(max(version, watermarks.get_write_fence(token)))
        return versions

    def scan(
        self, token_range: TokenRange | None = None, *, after_key: bytes | None = None, limit: int = ROWS_PER_READ_MAX
    ) -> list[Row]:
        """Read one page of rows.

        Args:
            token_range: The range to read. The default is all tokens.
            after_key: The last key of the previous page, if any.
            limit: The maximum number of rows to return. It is capped at ``ROWS_PER_READ_MAX``.

        Returns:
            The rows in token order, including tombstones.

        Raises:
            StoreError: The read failed.
        """
        scan_range = TokenRange.full() if token_range is None else token_range
        start = TOKEN.pack(scan_range.first)
        if after_key is not None:
            # Appending a zero byte gives the smallest LMDB key that sorts after it.
            start = max(start, TOKEN.pack(hashing.token_of(after_key)) + after_key + b"\0")
        page: list[Row] = []
        with self._read_transaction() as transaction, transaction.cursor() as cursor:
            has_entry = cursor.set_range(start)
            while has_entry and len(page) < min(limit, ROWS_PER_READ_MAX):
                db_key = cursor.key()
                if TOKEN.unpack_from(db_key)[0] > scan_range.last:
                    break
                page.append(decode_verified_row(self.path, db_key, cursor.value()))
                has_entry = cursor.next()
        return page

    @property
    def row_count(self) -> int:
        """The number of rows, including tombstones."""
        return self._row_count

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones."""
        return self._tombstone_count

    @property
    def transaction_id(self) -> int:
        """The number of the last committed transaction. A copy of the store keeps the number that it was made at."""
        with self._keep_open():
            return int(self._environment.info()["last_txnid"])

    @property
    def stored_bytes(self) -> int:
        """The used size of the data file in bytes, including the free pages within it."""
        with self._keep_open():
            pages: int = self._environment.info()["last_pgno"] + 1
            page_bytes: int = self._environment.stat()["psize"]
        return pages * page_bytes

    @property
    def version_max(self) -> int:
        """The highest version ever stored, or 0 for a new store. A hybrid logical clock should resume above it."""
        return self._version_max

    def _check_open(self) -> None:
        if self._closed:
            raise StoreClosedError(f"{self.path}: the store has been closed")
        if not self._owner_lock.is_locked:
            raise StoreError(f"{self.path}: the store was opened before this process forked; open it after the fork")

    @contextmanager
    def _keep_open(self) -> Iterator[None]:
        """Prevent the store from closing during a short read, without taking the write lock."""
        with self._reads_finished:
            self._check_open()
            self._active_reads += 1
        try:
            yield
        finally:
            with self._reads_finished:
                self._active_reads -= 1
                self._reads_finished.notify_all()

    @contextmanager
    def _read_transaction(self) -> Iterator[lmdb.Transaction[bytes]]:
        with (
            self._keep_open(),
            translate_errors(self.path, "read"),
            self._environment.begin(db=self._databases.rows) as transaction,
        ):
            yield transaction
