"""A durable row store built on LMDB. :mod:`antientropy.stores.lmdb_files` describes its file format.

LMDB allows one writer and any number of readers at a time. :mod:`antientropy.stores.write_lock` schedules the writers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice, takewhile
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
    REBUILD_ADVICE,
    ROW_HEADER,
    TOKEN,
    TOMBSTONE_FLAG,
    VERSION_KEY,
    Databases,
    LmdbReader,
    check_data_file,
    decode_row,
    is_intact,
    lock_directory,
    open_databases,
    reserve_lock_file,
    tombstone_index_key,
    translate_errors,
)
from antientropy.stores.write_lock import ROWS_PER_SLICE, FairWriteLock


class EncodedRow(NamedTuple):
    """A row with its token and digest, encoded as an LMDB key and record."""

    token: int
    db_key: bytes
    version: int
    digest: bytes
    deleted: bool
    record: bytes

    @classmethod
    def from_row(cls, row: Row) -> EncodedRow:
        """Return the encoded form of `row`.

        Raises:
            RowRejectedError: The row exceeds a limit.
        """
        check_row(row)
        token, digest = row.token, row.digest
        header = ROW_HEADER.pack(row.version, TOMBSTONE_FLAG if row.deleted else 0, digest)
        return cls(token, TOKEN.pack(token) + row.key, row.version, digest, row.deleted, header + row.value)


class WriteBatch:
    """Applies and records the changes of one write transaction, which must use ``rows`` and ``buffers=True``."""

    def __init__(self, transaction: lmdb.Transaction[memoryview[int]], databases: Databases) -> None:
        self.transaction = transaction
        self._databases = databases
        self._tokens: list[int] = []
        self._versions: list[int] = []
        self._digests: list[bytes] = []
        self._signs: list[int] = []
        self.applied = 0
        """The number of rows written."""
        self.rejected = 0
        """The number of rows rejected by the write fence or a purge watermark."""
        self.tombstones = 0
        """The net change in the number of tombstones."""
        self.version_max = 0
        self.rows = 0
        """The net change in the number of rows."""

    def changes(self) -> Changes:
        """Return the rows that this batch has added and removed."""
        return Changes.from_lists(self._tokens, self._versions, self._digests, self._signs)

    def put(self, row: EncodedRow, watermarks: EnforcedWatermarks | None) -> None:
        """Write a row if it wins over the stored row, enforcing the write fence unless `watermarks` is None."""
        if watermarks is not None and watermarks.is_closed(row.token):
            self.rejected += 1
            return
        record = self.transaction.get(row.db_key)
        header = None if record is None or len(record) < ROW_HEADER.size else ROW_HEADER.unpack_from(record)
        if header is not None and (row.version, row.digest) <= (header[0], header[2]):
            return
        if watermarks is not None and row.version < watermarks.get_write_fence(row.token):
            self.rejected += 1
            return
        if header is not None:
            self.record_removal(row.db_key, row.token, *header)
        if record is not None:
            self.rows -= 1  # A record without a header was never indexed, so there is no removal to report.
        self.transaction.put(row.db_key, row.record)
        self.rows += 1
        if row.deleted:
            index_key = tombstone_index_key(row.version, row.db_key, row.digest)
            self.transaction.put(index_key, b"", db=self._databases.tombstones)
            self.tombstones += 1
        self._record_change(row.token, row.version, row.digest, 1)
        self.applied += 1
        self.version_max = max(self.version_max, row.version)

    def remove_tombstone(self, index_key: bytes) -> None:
        """Remove a tombstone, given its key in the tombstone index."""
        db_key = self._find_tombstone_row(index_key)
        if db_key is None:
            self.transaction.delete(index_key, db=self._databases.tombstones)
            self.tombstones -= 1
            return
        self.transaction.delete(db_key)
        self.rows -= 1
        version, token = TOKEN.unpack_from(index_key)[0], TOKEN.unpack_from(index_key, TOKEN.size)[0]
        self.record_removal(db_key, token, version, TOMBSTONE_FLAG, index_key[2 * TOKEN.size :])

    def _find_tombstone_row(self, index_key: bytes) -> bytes | None:
        """Return the LMDB key of the row that a tombstone index entry refers to, or None if there is no such row."""
        header = ROW_HEADER.pack(TOKEN.unpack_from(index_key)[0], TOMBSTONE_FLAG, index_key[2 * TOKEN.size :])
        token = index_key[TOKEN.size : 2 * TOKEN.size]
        with self.transaction.cursor() as cursor:
            has_entry = cursor.set_range(token)
            while has_entry and bytes(cursor.key()[: TOKEN.size]) == token:
                if bytes(cursor.value()[: ROW_HEADER.size]) == header:
                    return bytes(cursor.key())
                has_entry = cursor.next()
        return None

    def quarantine_if_corrupt(self, db_key: bytes) -> bool:
        """Move a row to the quarantine database if it does not match its digest, and return True if it was moved."""
        stored_record = self.transaction.get(db_key)
        record = None if stored_record is None else bytes(stored_record)
        if record is None or is_intact(db_key, record):
            return False
        self.transaction.put(db_key, record, db=self._databases.quarantine)
        self.transaction.delete(db_key)
        self.rows -= 1
        if len(record) >= ROW_HEADER.size:
            version, _, digest = ROW_HEADER.unpack_from(record)
            self._record_change(TOKEN.unpack_from(db_key)[0], version, digest, -1)
        return True

    def remove_orphaned_index_entries(self, tokens: set[bytes]) -> None:
        """Remove the tombstone index entries at `tokens` that no longer have a row."""
        # The header of a corrupt row cannot be trusted to locate its entry, so scan the index.
        with self.transaction.cursor(db=self._databases.tombstones) as cursor:
            index_keys = [bytes(db_key) for db_key in cursor.iternext(values=False) if bytes(db_key[8:16]) in tokens]
        for db_key in index_keys:
            if self._find_tombstone_row(db_key) is None:
                self.transaction.delete(db_key, db=self._databases.tombstones)
                self.tombstones -= 1

    def record_removal(self, db_key: bytes, token: int, version: int, flags: int, digest: bytes) -> None:
        if flags & TOMBSTONE_FLAG:
            self.transaction.delete(tombstone_index_key(version, db_key, digest), db=self._databases.tombstones)
            self.tombstones -= 1
        self._record_change(token, version, digest, -1)

    def _record_change(self, token: int, version: int, digest: bytes, sign: int) -> None:
        self._tokens.append(token)
        self._versions.append(version)
        self._digests.append(digest)
        self._signs.append(sign)


class LmdbRowStore:
    """A durable, thread-safe :class:`~antientropy.RowStore` that keeps its rows in an LMDB environment.

    Only the process that opened the store may use it, so a daemon must open it after its last fork. Once the store is
    closed, its methods raise :class:`~antientropy.StoreClosedError`.

    Args:
        path: The directory of the store. It is created if it does not exist.
        map_bytes_max: The maximum size of the data file, in bytes.
        durable: Whether to fsync each commit. Disable this only for tests, or for rows that can be fetched again.

    Raises:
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

    def __init__(self, path: str | Path, *, map_bytes_max: int = LMDB_MAP_BYTES, durable: bool = True) -> None:
        self.path: Final = Path(path)
        self._lock = threading.RLock()
        self._fair_lock = FairWriteLock(self._lock)
        self._readers: set[LmdbReader] = set()
        self._listener: ChangeListener | None = None
        self._closed = False
        self._reads_finished = threading.Condition()
        self._active_reads = 0
        self._rows_rejected = 0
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

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """Store each row that wins over the stored row for its key, in one durable transaction.

        Args:
            rows: The rows to apply. Rows older than the write fence are skipped and counted in :attr:`rows_rejected`.
            from_repair: Whether the rows come from a repair. Such rows bypass the write fence, and are committed in
                transactions of a few milliseconds each, so an error may leave some of them applied.

        Returns:
            The number of rows that changed the store.

        Raises:
            RowRejectedError: A row exceeds a limit. Nothing was applied.
            StoreFullError: The disk or the memory map is full. The store remains usable.
            StoreError: The write failed. The transaction was rolled back, and the store remains usable.
        """
        encoded_rows = [EncodedRow.from_row(row) for row in rows]
        if from_repair:
            return self._fair_lock.write(encoded_rows, lambda slice_rows: self._write(slice_rows, None))
        with self._fair_lock.hold():
            return self._write(encoded_rows, self._watermarks)

    def _write(self, encoded_rows: Iterable[EncodedRow], watermarks: EnforcedWatermarks | None) -> int:
        self._check_open()
        with self._write_transaction() as batch:
            for row in encoded_rows:
                batch.put(row, watermarks)
        return batch.applied

    @contextmanager
    def _write_transaction(self) -> Iterator[WriteBatch]:
        """Run a write transaction, then update the counters and notify the listener. The caller holds the lock."""
        with (
            translate_errors(self.path, "write"),
            self._environment.begin(db=self._databases.rows, write=True, buffers=True) as transaction,
        ):
            batch = WriteBatch(transaction, self._databases)
            yield batch
            if batch.version_max > self._version_max:
                transaction.put(VERSION_KEY, TOKEN.pack(batch.version_max), db=self._databases.meta)
        self._row_count += batch.rows
        self._tombstone_count += batch.tombstones
        self._version_max = max(self._version_max, batch.version_max)
        self._rows_rejected += batch.rejected
        if self._listener is not None:
            changes = batch.changes()
            if len(changes):
                self._listener(changes)

    def purge(self, purge_watermarks: NDArray[np.uint64], rows_max: int) -> int:
        """Raise the purge watermarks, and remove expired tombstones in short transactions, oldest first.

        Args:
            purge_watermarks: One version per bucket. Shape (256,), dtype uint64.
            rows_max: The maximum number of tombstones to remove.

        Returns:
            The number of tombstones removed.

        Raises:
            StoreError: A write failed. Some tombstones may already have been removed.
        """
        with self._fair_lock.hold():
            self._check_open()
            if bool((purge_watermarks > self._watermarks.purge_watermarks).any()):
                self._write_metadata(*self._watermarks.encode_purge(purge_watermarks))
            watermarks = self._watermarks
        removed_count = 0
        start: bytes | None = b"\0"
        while start is not None and removed_count < rows_max:
            with self._fair_lock.hold():
                self._check_open()
                slice_count, start = self._purge_slice(watermarks, start, min(ROWS_PER_SLICE, rows_max - removed_count))
            removed_count += slice_count
        return removed_count

    def _purge_slice(self, watermarks: EnforcedWatermarks, start: bytes, rows_max: int) -> tuple[int, bytes | None]:
        """Remove a batch of expired tombstones, and return the count and the key to resume at (None when done)."""
        end = TOKEN.pack(int(watermarks.purge_watermarks.max()))
        expired_keys: list[bytes] = []
        scanned_count = 0
        with (
            translate_errors(self.path, "read"),
            self._environment.begin(db=self._databases.tombstones) as transaction,
            transaction.cursor() as cursor,
        ):
            has_entry = cursor.set_range(start)
            while (
                has_entry
                and scanned_count < 16 * rows_max
                and len(expired_keys) < rows_max
                and (index_key := bytes(cursor.key())) < end
            ):
                version, token = TOKEN.unpack_from(index_key)[0], TOKEN.unpack_from(index_key, 8)[0]
                if watermarks.is_expired(token, version):
                    expired_keys.append(index_key)
                scanned_count += 1
                has_entry = cursor.next()
            resume_key = bytes(cursor.key()) if has_entry and bytes(cursor.key()) < end else None
        with self._write_transaction() as batch:
            for index_key in expired_keys:
                batch.remove_tombstone(index_key)
        return len(expired_keys), resume_key

    def drop_range(self, token_range: TokenRange) -> int:
        """Remove all rows and tombstones in a range, in short transactions.

        Args:
            token_range: The range to remove.

        Returns:
            The number of rows removed, including tombstones.
        """
        removed_count = 0
        start = TOKEN.pack(token_range.first)
        while True:
            with self._fair_lock.hold():
                with self._read_transaction() as transaction, transaction.cursor() as cursor:
                    candidates = (
                        islice(cursor.iternext(values=False), ROWS_PER_SLICE) if cursor.set_range(start) else ()
                    )
                    db_keys = [*takewhile(lambda key: TOKEN.unpack_from(key)[0] <= token_range.last, candidates)]
                if not db_keys:
                    return removed_count
                with self._write_transaction() as batch:
                    for db_key in db_keys:
                        record = bytes(batch.transaction.pop(db_key) or b"")
                        batch.rows -= 1
                        if len(record) >= ROW_HEADER.size:
                            batch.record_removal(db_key, TOKEN.unpack_from(db_key)[0], *ROW_HEADER.unpack_from(record))
            removed_count += len(db_keys)
            start = db_keys[-1]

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
        for first in range(0, len(row_ids), ROWS_PER_SLICE):
            with self._fair_lock.hold():
                self._check_open()
                with self._write_transaction() as batch:
                    db_keys = row_ids[first : first + ROWS_PER_SLICE]
                    quarantined_keys = [db_key for db_key in db_keys if batch.quarantine_if_corrupt(db_key)]
                    if quarantined_keys:
                        batch.remove_orphaned_index_entries({db_key[: TOKEN.size] for db_key in quarantined_keys})
                quarantined_count += len(quarantined_keys)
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

    def write_metadata(self, name: str, value: bytes) -> None:
        """Durably write a metadata entry. If it is a watermark, it is enforced immediately.

        Args:
            name: The name of the entry, of 1 to 64 bytes in UTF-8.
            value: The value, of at most 1 MiB.

        Raises:
            StoreError: The entry exceeds a limit or is an invalid watermark, or the write failed.
        """
        check_metadata(name, value)
        with self._fair_lock.hold():
            self._check_open()
            self._write_metadata(name, value)

    def _write_metadata(self, name: str, value: bytes) -> None:
        watermarks = self._watermarks.with_metadata(name, value)
        with self._write_transaction() as batch:
            batch.transaction.put(name.encode(), value, db=self._databases.metadata)
        self._watermarks = watermarks

    def subscribe(self, listener: ChangeListener | None) -> None:
        """Set the listener that receives all later changes, replacing any previous listener.

        Args:
            listener: The new listener, or None to unsubscribe.
        """
        with self._lock:
            self._listener = listener

    # --- reading ---

    def read(self, on_open: Callable[[], None] = lambda: None) -> LmdbReader:
        """Open a snapshot of the current rows. Writes are blocked only while the read transaction starts.

        Args:
            on_open: A callback that is called atomically with taking the snapshot.

        Returns:
            A reader, which the caller must close.

        Raises:
            StoreError: Too many readers are open, or the read failed.
        """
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
        with self._read_transaction() as transaction:
            records = [
                transaction.get(TOKEN.pack(hashing.token_of(key)) + key) if 0 < len(key) <= KEY_BYTES_MAX else None
                for key in keys
            ]
        return [None if data is None else decode_row(key, data) for key, data in zip(keys, records, strict=True)]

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
                page.append(decode_row(bytes(db_key[TOKEN.size :]), cursor.value()))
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
    def stored_bytes(self) -> int:
        """The used size of the data file in bytes, including the free pages within it."""
        with self._keep_open():
            pages: int = self._environment.info()["last_pgno"] + 1
            page_bytes: int = self._environment.stat()["psize"]
        return pages * page_bytes

    @property
    def rows_rejected(self) -> int:
        """The number of rows rejected by the write fence or a purge watermark since the store was opened."""
        return self._rows_rejected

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
