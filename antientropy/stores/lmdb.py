"""A durable row store built on LMDB. :mod:`antientropy.stores.lmdb_files` describes its file format.

LMDB allows one writer and any number of readers at a time. :mod:`antientropy.stores.write_lock` schedules the writers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Final

import lmdb

from antientropy.core.rows import Row
from antientropy.core.tokens import TokenRange
from antientropy.errors import StoreClosedError, StoreError
from antientropy.limits import KEY_BYTES_MAX, LMDB_MAP_BYTES, LMDB_READERS_MAX, VALUE_BYTES_MAX
from antientropy.stores.base import RowHeader, RowStore, StoreTransaction
from antientropy.stores.enforcement import EnforcedWatermarks
from antientropy.stores.lmdb_files import (
    DATABASES_MAX,
    ROW_HEADER,
    Databases,
    LmdbReader,
    check_data_file,
    decode_header,
    decode_row,
    encode_index_key,
    encode_index_start,
    encode_row_key,
    encode_span,
    find_tombstone,
    guard_access,
    lock_directory,
    open_databases,
    reserve_lock_file,
    translate_errors,
)
from antientropy.stores.lmdb_records import DamageError, DamageGuard, Table, verify_record


class LmdbTransaction:
    """A :class:`~antientropy.StoreTransaction` over an LMDB write transaction."""

    def __init__(self, transaction: lmdb.Transaction[bytes], databases: Databases) -> None:
        self._rows = Table(transaction, databases.rows)
        self._tombstones = Table(transaction, databases.tombstones)
        self._metadata = Table(transaction, databases.metadata)

    def get_header(self, token: int, key: bytes) -> RowHeader | None:
        """Return the header of a row, or None if the key is not stored."""
        payload = self._rows.get(encode_row_key(token, key))
        return None if payload is None else RowHeader(token, key, *ROW_HEADER.unpack_from(payload))

    def iter_headers(self, token_range: TokenRange) -> Iterator[RowHeader]:
        """Yield the headers of the rows in a range."""
        for entry in self._rows.walk(*encode_span(token_range.first, token_range.last)):
            yield decode_header(*entry)

    def iter_tombstones(self, after: RowHeader | None) -> Iterator[RowHeader]:
        """Yield the headers of the tombstones that follow `after`."""
        for index_key, _ in self._tombstones.walk(encode_index_start(after)):
            yield find_tombstone(self._rows, index_key)

    def put(self, header: RowHeader, row: Row, previous: RowHeader | None) -> None:
        """Store a row, and update the tombstone index."""
        token, key, version, digest = header
        if previous is not None and previous.deleted:
            self._tombstones.delete(encode_index_key(previous))
        self._rows.put(encode_row_key(token, key), ROW_HEADER.pack(version, digest) + row.value)
        if row.deleted:
            self._tombstones.replace(encode_index_key(header), b"")

    def delete(self, header: RowHeader) -> None:
        """Remove a row and its entry in the tombstone index."""
        self._rows.delete(encode_row_key(header.token, header.key))
        if header.deleted:
            self._tombstones.delete(encode_index_key(header))

    def put_metadata(self, name: str, value: bytes) -> None:
        """Store a metadata entry."""
        self._metadata.replace(name.encode(), value)


class LmdbRowStore(RowStore):
    """A durable, thread-safe :class:`~antientropy.RowStore` that keeps its rows in an LMDB environment.

    Every read and write verifies the checksums of the records that it uses. The first damaged record fails the whole
    store: all further reads and writes raise :class:`~antientropy.errors.StoreCorruptError`, and it cannot be opened
    again. Move its directory aside, and let repair fill a new store.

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

    has_blocking_reads = False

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
        self._guard = DamageGuard(self.path)
        self._owner_lock = lock_directory(self.path)
        try:
            with translate_errors(self.path, "open"):
                self._guard.load()
                self._guard.check()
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
            with guard_access(self._guard, "open"):
                self._load()
        except BaseException:
            self._environment.close()
            self._owner_lock.release()
            raise

    def _load(self) -> None:
        """Load the counters and the watermarks, and verify all metadata, without scanning the rows."""
        databases = self._databases
        with self._environment.begin() as transaction:
            self._row_count: int = transaction.stat(databases.rows)["entries"]
            self._tombstone_count: int = transaction.stat(databases.tombstones)["entries"]
            metadata = dict(Table(transaction, databases.metadata).walk())
        self._loaded_watermarks = EnforcedWatermarks(lambda name: metadata.get(name.encode()))

    @staticmethod
    def salvage(path: str | Path, on_row: Callable[[Row], object]) -> int:
        """Read the intact rows of a damaged store without changing it. Use this only if no intact replica is left.

        Args:
            path: The directory of a store that is not open.
            on_row: A function that receives each intact row and tombstone.

        Returns:
            The number of damaged rows that were skipped.

        Raises:
            StoreError: The files cannot be read, or LMDB's own structure is damaged.
        """
        path, intact_count = Path(path), 0
        with translate_errors(path, "read"):
            check_data_file(path)
            with lmdb.open(str(path), max_dbs=DATABASES_MAX, readonly=True, lock=False) as environment:
                database = environment.open_db(b"rows", create=False)
                with environment.begin(db=database) as transaction:
                    for db_key, record in transaction.cursor():
                        with suppress(DamageError):
                            on_row(decode_row(db_key, verify_record(db_key, record)))
                            intact_count += 1
                    row_count: int = transaction.stat(database)["entries"]
        return row_count - intact_count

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
        with guard_access(self._guard, "write"), self._environment.begin(write=True) as lmdb_transaction:
            yield LmdbTransaction(lmdb_transaction, databases)
            row_count = lmdb_transaction.stat(databases.rows)["entries"]
            tombstone_count = lmdb_transaction.stat(databases.tombstones)["entries"]
            self._guard.check()  # A reader may have found damage in the meantime.
        self._row_count, self._tombstone_count = row_count, tombstone_count

    def _save_commit_count(self, transaction: StoreTransaction, commit_count: int) -> None:
        """Do nothing, because LMDB numbers its transactions itself."""

    def read_metadata(self, name: str) -> bytes | None:
        """Read a metadata entry.

        Args:
            name: The name of the entry.

        Returns:
            The value, or None if it has never been written.

        Raises:
            StoreError: The read failed.
        """
        with self._read_table(self._databases.metadata) as metadata:
            return metadata.get(name.encode())

    # --- reading ---

    def _open_reader(self) -> LmdbReader:
        self._check_open()
        reader = LmdbReader(self._guard, self._environment, self._databases, self._readers.discard)
        self._readers.add(reader)
        return reader

    def _find_rows(self, keys: Iterable[tuple[int, bytes]]) -> Generator[Row | None, None, None]:
        with self._read_table(self._databases.rows) as table:
            for token, key in keys:
                db_key = encode_row_key(token, key)
                payload = table.get(db_key) if 0 < len(key) <= KEY_BYTES_MAX else None
                yield None if payload is None else decode_row(db_key, payload)

    def _iter_rows(self, token_range: TokenRange) -> Generator[Row, None, None]:
        span = encode_span(token_range.first, token_range.last)
        with self._read_table(self._databases.rows) as table, closing(table.walk(*span)) as entries:
            for entry in entries:
                yield decode_row(*entry)

    @property
    def failure(self) -> str | None:
        """The damage that has failed this store, with the remedy, or None."""
        return self._guard.failure

    @property
    def row_count(self) -> int:
        """The number of rows, including tombstones."""
        return self._row_count

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones."""
        return self._tombstone_count

    @property
    def commit_count(self) -> int:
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
    def _read_table(self, database: lmdb._Database) -> Iterator[Table]:
        with self._keep_open(), guard_access(self._guard, "read"), self._environment.begin() as transaction:
            yield Table(transaction, database)
