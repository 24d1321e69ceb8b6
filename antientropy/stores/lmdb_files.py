"""The files of an LMDB store: their format, locking, integrity check, error translation and snapshot reader.

A store has these databases, with all numbers in big-endian order:

- ``rows`` maps token (8 bytes) + key to a header and the value. The header has the version (8 bytes), flags (1 byte)
  and digest (16 bytes). Rows are therefore in token order, and a scan reads digests without hashing anything.
- ``tombstones`` indexes the tombstones by version (8 bytes) + token (8 bytes) + digest (16 bytes), with empty values.
- ``metadata`` holds the metadata entries.
- ``quarantine`` holds the unmodified records of corrupt rows.
- ``meta`` holds the format name and the highest version ever stored.

When run with ``python -m``, this module reads every page of a store. :func:`check_data_file` runs it in a subprocess.
"""

from __future__ import annotations

import errno
import os
import resource
import struct
import subprocess
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Final, cast

import lmdb
import numpy as np

from antientropy.core.rows import Row, RowDigests
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.errors import (
    StoreClosedError,
    StoreCorruptError,
    StoreError,
    StoreFullError,
    StoreInUseError,
    StoreReadOnlyError,
)
from antientropy.limits import DIGESTS_PER_CHUNK_MAX, LMDB_READERS_MAX
from antientropy.stores.base import RowHeader, RowReader, ScrubResult
from peerkit.files import FileLock

STORE_FORMAT: Final = b"antientropy rows 3"
FORMAT_KEY: Final = b"format"
VERSION_KEY: Final = b"version_max"
_DATABASE_NAMES: Final = (b"meta", b"rows", b"tombstones", b"metadata", b"quarantine")
DATABASES_MAX: Final = len(_DATABASE_NAMES)
ROW_HEADER: Final = struct.Struct(">QB16s")
TOKEN: Final = struct.Struct(">Q")
#: The bit in a row header's flags byte that marks a tombstone.
TOMBSTONE_FLAG: Final = 1
#: The size of LMDB's lock file: a header and one slot per reader, as laid out by LMDB 0.9 on 64-bit systems. LMDB
#: accepts a larger file, and then allows as many readers as fit.
_LOCK_FILE_BYTES: Final = 256 + 64 * LMDB_READERS_MAX
#: A failed write is attributed to a full disk if less space than this is free. A large commit copies many pages.
_DISK_FREE_BYTES_MIN: Final = 16 * 1024 * 1024
_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_READ_ONLY_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})
#: The remedy for a corrupt store. The directory is moved rather than deleted, because some rows may still be intact.
REBUILD_ADVICE: Final = "move this directory aside and restart, so that the other replicas fill a new store"
#: An LMDB meta page. The file starts with two, for the last two commits. The fields are the page header (skipped),
#: magic number, version, address, map size, page size, the rest of the two main trees (skipped), last page and
#: transaction id.
_META_PAGE: Final = struct.Struct("=16xIIQQI92xQQ")
_LMDB_MAGIC_NUMBER: Final = 0xBEEFC0DE


@dataclass(frozen=True, slots=True)
class Databases:
    """The handles of the databases in a store."""

    meta: lmdb._Database
    rows: lmdb._Database
    tombstones: lmdb._Database
    metadata: lmdb._Database
    quarantine: lmdb._Database


def open_databases(environment: lmdb.Environment, path: Path) -> Databases:
    """Return the databases of a store, after creating them if it is new.

    Raises:
        StoreCorruptError: The files do not belong to a row store, or have an unknown format.
    """
    with environment.begin() as transaction:
        is_empty = transaction.stat()["entries"] == 0
    if is_empty:
        with environment.begin(write=True) as transaction:
            databases = Databases(*(environment.open_db(name, txn=transaction) for name in _DATABASE_NAMES))
            transaction.put(VERSION_KEY, TOKEN.pack(0), db=databases.meta)
            transaction.put(FORMAT_KEY, STORE_FORMAT, db=databases.meta)
        return databases
    stored_format = _read_format(environment, path)
    if stored_format != STORE_FORMAT:
        raise StoreCorruptError(
            f"{path}: unknown store format {stored_format!r}; this version supports {STORE_FORMAT!r}"
        )
    return Databases(*(environment.open_db(name, create=False) for name in _DATABASE_NAMES))


def _read_format(environment: lmdb.Environment, path: Path) -> bytes | None:
    try:
        meta = environment.open_db(b"meta", create=False)
        environment.open_db(b"rows", create=False)
    except (lmdb.NotFoundError, lmdb.IncompatibleError) as error:
        raise StoreCorruptError(f"{path}: this LMDB environment is not a row store; use another directory") from error
    with environment.begin(db=meta) as transaction:
        stored_format: bytes | None = transaction.get(FORMAT_KEY)
    return stored_format


def tombstone_index_key(version: int, db_key: bytes, digest: bytes) -> bytes:
    """Return the key of a tombstone in the tombstone index, given the LMDB key of its row."""
    return TOKEN.pack(version) + db_key[: TOKEN.size] + digest


def lock_directory(path: Path) -> FileLock:
    """Create the directory and acquire its owner lock.

    LMDB itself allows several writing processes, but a replica's index sees only the writes of its own process.

    Returns:
        The lock, which the caller must release.

    Raises:
        StoreInUseError: Another store holds the lock.
        StoreError: The path is not a directory, or cannot be written.
    """  # noqa: DOC501 - _make_store_error() returns a StoreError
    try:
        path.mkdir(0o700, parents=True, exist_ok=True)  # Otherwise every local user could read the rows.
        return FileLock(path / "owner.lock")
    except BlockingIOError as error:
        raise StoreInUseError(
            f"{path}: in use by another store or process; stop it, or use another directory"
        ) from error
    except (FileExistsError, NotADirectoryError) as error:
        raise StoreError(f"{path}: not a directory; use another path") from error
    except OSError as error:
        raise _make_store_error(path, "open", error.errno or 0, error.strerror or str(error)) from error


def reserve_lock_file(path: Path) -> None:
    """Allocate disk space for LMDB's lock file, preserving its contents.

    LMDB creates the file sparse and writes to it through a memory map. On a full disk, such a write raises SIGBUS
    instead of returning an error, which kills the process without a message.

    Raises:
        OSError: The disk is full, or the file is not writable.
    """
    descriptor = os.open(path / "lock.mdb", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(descriptor, 0, _LOCK_FILE_BYTES)
        elif os.fstat(descriptor).st_size == 0:
            os.write(descriptor, bytes(_LOCK_FILE_BYTES))
    finally:
        os.close(descriptor)


def _make_store_error(path: Path, action: str, code: int, reason: str) -> StoreError:
    # LMDB reports a short write as EIO.
    if code in _FULL_ERRNOS or (code == errno.EIO and _is_disk_full(path)):
        return StoreFullError(f"{path}: cannot {action}: no space left. Nothing was changed; free some disk space")
    if code in _READ_ONLY_ERRNOS:
        return StoreReadOnlyError(
            f"{path}: cannot {action}: {reason}; check the directory's owner, permissions and mount options"
        )
    return StoreError(f"{path}: cannot {action}: {reason}")


def _is_disk_full(path: Path) -> bool:
    """Return True if the disk is nearly full, or the data file is close to the file size limit."""
    try:
        status = os.statvfs(path)
    except OSError:
        return False
    file_size_limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    file_bytes = max((file.stat().st_size for file in path.glob("data.mdb")), default=0)
    is_near_size_limit = (
        file_size_limit != resource.RLIM_INFINITY and file_bytes + _DISK_FREE_BYTES_MIN > file_size_limit
    )
    return is_near_size_limit or status.f_bavail * status.f_frsize < _DISK_FREE_BYTES_MIN


@contextmanager
def translate_errors(path: Path, action: str) -> Iterator[None]:
    """Translate LMDB and operating system errors to the matching subclass of ``StoreError``."""
    try:
        yield
    except lmdb.MapFullError as error:
        raise StoreFullError(
            f"{path}: cannot {action}: map_bytes_max reached. Nothing was changed; increase the limit"
        ) from error
    except (lmdb.InvalidError, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.VersionMismatchError) as error:
        raise StoreCorruptError(f"{path}: not a usable row store ({error}); {REBUILD_ADVICE}") from error
    except lmdb.ReadersFullError as error:
        raise StoreError(f"{path}: more than {LMDB_READERS_MAX} concurrent readers; close unused snapshots") from error
    except lmdb.DiskError as error:
        raise _make_store_error(path, action, errno.ENOSPC, str(error)) from error
    except lmdb.ReadonlyError as error:
        raise _make_store_error(path, action, errno.EACCES, str(error)) from error
    except lmdb.Error as error:
        # The code is missing in older releases of py-lmdb, and in errors that did not come from LMDB itself.
        code = getattr(error, "code", 0)
        reason = getattr(error, "reason", "") if code else ""
        raise _make_store_error(path, action, code, reason or str(error)) from error
    except OSError as error:
        raise _make_store_error(path, action, error.errno or 0, error.strerror or str(error)) from error


#: The numpy record type of a token followed by a row header, which is all that a digest scan reads.
_HEADER_TYPE: Final = np.dtype([("token", ">u8"), ("version", ">u8"), ("flags", "u1"), ("digest", ">u8", (2,))])
#: The numpy record type of a key in the tombstone index.
_TOMBSTONE_TYPE: Final = np.dtype([("version", ">u8"), ("token", ">u8"), ("digest", ">u8", (2,))])
#: The number of rows that a scan reads per lock acquisition. Batches start small, because most ranges are small.
_SCAN_BATCH_ROWS_MIN: Final = 32
_SCAN_BATCH_ROWS_MAX: Final = 4_096
#: The number of tokens that are looked up per lock acquisition.
_LOOKUPS_PER_BATCH: Final = 128
#: The number of complete rows that are read per lock acquisition. Their values are all in memory at the same time.
_ROWS_PER_BATCH: Final = 64
#: The size at which such a batch ends early, so that a high limit on the size of a value does not multiply its memory.
_BATCH_BYTES_MAX: Final = 16 * 1024 * 1024
#: The average record size above which a reader uses memory views. For smaller records, copying is faster.
_COPIED_RECORD_BYTES_MAX: Final = 3_072


class LmdbReader(RowReader):
    """A :class:`~antientropy.RowReader` that wraps an LMDB read transaction.

    Read transactions are not tied to a thread, because py-lmdb uses MDB_NOTLS, but two threads must not use one
    concurrently. Each batch is therefore read under a lock, and no cursor is kept between batches.
    """

    def __init__(
        self,
        path: Path,
        environment: lmdb.Environment,
        databases: Databases,
        on_close: Callable[[LmdbReader], None] = lambda _: None,
    ) -> None:
        super().__init__()
        self._path = path
        self._databases = databases
        self._on_close = on_close
        with translate_errors(path, "read"):
            transaction = environment.begin(db=databases.rows)
            stats = transaction.stat(databases.rows)
            pages = stats["branch_pages"] + stats["leaf_pages"] + stats["overflow_pages"]
            self._uses_views = pages * stats["psize"] > _COPIED_RECORD_BYTES_MAX * stats["entries"]
            if self._uses_views:
                # The cast is safe, because the code below converts the memory views to bytes.
                transaction.abort()
                transaction = cast("lmdb.Transaction[bytes]", environment.begin(db=databases.rows, buffers=True))
        self._transaction = transaction

    def iter_headers(self, token_range: TokenRange) -> Iterator[RowHeader]:
        """Yield the headers of the rows in a range, in token order."""
        for db_key, record in self._iter_entries(self._databases.rows, TOKEN.pack(token_range.first)):
            if (token := TOKEN.unpack_from(db_key)[0]) > token_range.last:
                return
            if len(record) < ROW_HEADER.size:
                raise StoreCorruptError(f"{self._path}: a row is shorter than its header; {REBUILD_ADVICE}")
            version, _, digest = ROW_HEADER.unpack_from(record)
            yield RowHeader(token, db_key[TOKEN.size :], version, digest)

    def iter_tombstones(self, after: RowHeader | None) -> Iterator[RowHeader]:
        """Yield the headers of the tombstones that follow `after`, oldest first."""
        # The suffix sorts after every digest.
        start = b"\0" if after is None else tombstone_index_key(after.version, TOKEN.pack(after.token), b"\xff" * 17)
        for index_key, _ in self._iter_entries(self._databases.tombstones, start):
            token = TOKEN.unpack_from(index_key, TOKEN.size)[0]
            yield from (
                header for header in self.iter_headers(TokenRange(token, token)) if index_key.endswith(header.digest)
            )

    def load_row(self, header: RowHeader) -> Row:
        """Return the row that has `header`, without verifying it."""
        _, record = next(self._iter_entries(self._databases.rows, TOKEN.pack(header.token) + header.key))
        return Row(header.key, header.version, record[ROW_HEADER.size :], header.deleted)

    def _iter_entries(self, database: lmdb._Database, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and records from `start` on, holding the lock only while each is read."""
        while True:
            with self._open_cursor(database) as cursor:
                if not cursor.set_range(start):
                    return
                db_key, record = bytes(cursor.key()), bytes(cursor.value())
            yield db_key, record
            start = db_key + b"\0"

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests of all rows in `ranges` in token order, reading only their headers."""
        headers: list[bytes] = []
        for is_single_token, batch in groupby(ranges, lambda token_range: token_range.first == token_range.last):
            for _ in self._read_single_tokens(batch, headers) if is_single_token else self._read_ranges(batch, headers):
                while len(headers) >= DIGESTS_PER_CHUNK_MAX:
                    # The last lookup may have found several rows, so the list can exceed the chunk size.
                    yield self._to_digests(headers[:DIGESTS_PER_CHUNK_MAX])
                    del headers[:DIGESTS_PER_CHUNK_MAX]
        if headers:
            yield self._to_digests(headers)

    def _read_ranges(self, ranges: Iterable[TokenRange], headers: list[bytes]) -> Iterator[None]:
        """Append the token and header of each row to `headers`. Yield after each batch so the list can be drained."""
        for token_range in ranges:
            start: bytes | None = TOKEN.pack(token_range.first)
            batch_rows = _SCAN_BATCH_ROWS_MIN
            while start is not None:
                with self._open_cursor() as cursor:
                    start = self._read_headers(
                        cursor, start, token_range.last, min(batch_rows, DIGESTS_PER_CHUNK_MAX - len(headers)), headers
                    )
                batch_rows = min(4 * batch_rows, _SCAN_BATCH_ROWS_MAX)
                yield

    def _read_single_tokens(self, ranges: Iterable[TokenRange], headers: list[bytes]) -> Iterator[None]:
        """Append the row headers of single-token ``ranges`` to ``headers``, yielding after each batch of lookups."""
        tokens = (TOKEN.pack(token_range.first) for token_range in ranges)
        while batch := [*islice(tokens, min(_LOOKUPS_PER_BATCH, DIGESTS_PER_CHUNK_MAX - len(headers)))]:
            with self._open_cursor() as cursor:
                for token in batch:
                    has_entry = cursor.set_range(token)
                    while has_entry:
                        db_key, record = cursor.item()
                        if bytes(db_key[:8]) != token:
                            break
                        headers.append(token + bytes(record[:25]))
                        has_entry = cursor.next()
            yield

    def _read_headers(
        self, cursor: lmdb.Cursor[bytes], start: bytes, last: int, rows_max: int, headers: list[bytes]
    ) -> bytes | None:
        """Append up to `rows_max` entries to `headers`, and return the key to resume at (None when done)."""
        if not cursor.set_range(start):
            return None
        rows = islice(cursor.iternext(), rows_max)
        if self._uses_views:
            batch_headers = [bytes(db_key[:8]) + bytes(record[:25]) for db_key, record in rows]
        else:
            batch_headers = [db_key[:8] + record[:25] for db_key, record in rows]
        resume_key = bytes(cursor.key()) + b"\0" if len(batch_headers) == rows_max else None
        if last != TOKEN_MAX:
            match_count = bisect_left(batch_headers, TOKEN.pack(last + 1))
            if match_count < len(batch_headers):
                resume_key = None
                del batch_headers[match_count:]
        headers += batch_headers
        return resume_key

    def _to_digests(self, headers: list[bytes]) -> RowDigests:
        header_bytes = b"".join(headers)
        if len(header_bytes) != len(headers) * _HEADER_TYPE.itemsize:
            raise StoreCorruptError(f"{self._path}: a row is shorter than its header; {REBUILD_ADVICE}")
        records = np.frombuffer(header_bytes, _HEADER_TYPE)
        return RowDigests(
            records["token"].astype(np.uint64),
            records["version"].astype(np.uint64),
            records["digest"].astype(np.uint64),
        )

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """Yield the rows at `tokens`, verifying each against its digest."""
        token_index, start = 0, b""
        while token_index < len(tokens):
            entries: list[tuple[bytes, bytes]] = []
            batch_bytes = 0
            with self._open_cursor() as cursor:
                while token_index < len(tokens) and len(entries) < _ROWS_PER_BATCH and batch_bytes < _BATCH_BYTES_MAX:
                    token = TOKEN.pack(tokens[token_index])
                    has_entry = cursor.set_range(start or token)
                    while has_entry and (db_key := bytes(cursor.key()))[:8] == token:
                        if len(entries) >= _ROWS_PER_BATCH or batch_bytes >= _BATCH_BYTES_MAX:
                            start = db_key
                            break
                        entries.append((db_key, bytes(cursor.value())))
                        batch_bytes += len(entries[-1][1])
                        has_entry = cursor.next()
                    else:
                        token_index, start = token_index + 1, b""
            for db_key, record in entries:
                yield decode_verified_row(self._path, db_key, record)

    def scrub(self, token_range: TokenRange) -> Iterator[ScrubResult]:
        """Verify all rows in a range, and yield one result per batch. Corrupt rows are identified by their LMDB key."""
        start: bytes | None = TOKEN.pack(token_range.first)
        while start is not None:
            entries: list[tuple[bytes, bytes]] = []
            batch_bytes = 0
            with self._open_cursor() as cursor:
                has_entry = cursor.set_range(start)
                start = None
                while has_entry:
                    db_key = bytes(cursor.key())
                    if TOKEN.unpack_from(db_key)[0] > token_range.last:
                        break
                    if len(entries) >= _ROWS_PER_BATCH or batch_bytes >= _BATCH_BYTES_MAX:
                        start = db_key
                        break
                    entries.append((db_key, bytes(cursor.value())))
                    batch_bytes += len(db_key) + len(entries[-1][1])
                    has_entry = cursor.next()
            corrupt_keys = tuple(db_key for db_key, record in entries if not is_intact(db_key, record))
            yield ScrubResult(len(entries), batch_bytes, corrupt_keys)

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Yield the digests of the tombstones older than `before_version`, oldest first."""
        start: bytes | None = b"\0"
        end = TOKEN.pack(before_version)
        while start is not None:
            with self._open_cursor(self._databases.tombstones) as cursor:
                if not cursor.set_range(start):
                    return
                db_keys = [bytes(db_key) for db_key in islice(cursor.iternext(values=False), _SCAN_BATCH_ROWS_MAX)]
            match_count = bisect_left(db_keys, end)
            start = db_keys[-1] + b"\0" if match_count == _SCAN_BATCH_ROWS_MAX else None
            if match_count:
                records = np.frombuffer(b"".join(db_keys[:match_count]), _TOMBSTONE_TYPE)
                yield RowDigests(
                    records["token"].astype(np.uint64),
                    records["version"].astype(np.uint64),
                    records["digest"].astype(np.uint64),
                )

    def release(self) -> None:
        """End the transaction."""
        self._transaction.abort()
        self._on_close(self)

    @contextmanager
    def _open_cursor(self, database: lmdb._Database | None = None) -> Iterator[lmdb.Cursor[bytes]]:
        """Lock the transaction for one batch, and yield a cursor that is valid only until the lock is released."""
        with self._lock:
            if self._is_closed:
                raise StoreClosedError("the reader has been closed")
            with translate_errors(self._path, "read"), self._transaction.cursor(db=database) as cursor:
                yield cursor


def _decode_intact_row(db_key: bytes, record: bytes) -> Row | None:
    """Return the row of a record, or None unless it matches its digest and is stored under the token of its key."""
    if len(record) < ROW_HEADER.size or len(db_key) <= TOKEN.size:
        return None
    version, flags, digest = ROW_HEADER.unpack_from(record)
    row = Row(db_key[TOKEN.size :], version, record[ROW_HEADER.size :], bool(flags & TOMBSTONE_FLAG))
    return row if row.digest == digest and row.token == TOKEN.unpack_from(db_key)[0] else None


def is_intact(db_key: bytes, record: bytes) -> bool:
    """Return True if a record is not damaged."""
    return _decode_intact_row(db_key, record) is not None


def decode_verified_row(path: Path, db_key: bytes, record: bytes) -> Row:
    """Decode a stored record, raising ``StoreCorruptError`` if it does not match its digest."""
    if (row := _decode_intact_row(db_key, record)) is not None:
        return row
    token = TOKEN.unpack_from(db_key)[0]
    raise StoreCorruptError(
        f"{path}: the row at token {token} does not match its digest; scrub this replica, or {REBUILD_ADVICE}"
    )


def check_data_file(path: Path) -> None:
    """Check that the data file in a directory has not been truncated, before LMDB opens it.

    LMDB reads through a memory map, so accessing a missing page raises SIGBUS and kills the process without a message.
    A short file is not necessarily corrupt, because a commit may leave its last pages unused. If the file is short, a
    subprocess therefore reads all of it first.

    Raises:
        StoreCorruptError: The file is empty, or pages that are in use are missing.
        OSError: The file cannot be read.
    """
    file = path / "data.mdb"
    if not file.exists():
        return
    if not file.stat().st_size:  # LMDB would silently create a new store.
        raise StoreCorruptError(
            f"{file} is empty, so this replica has lost all of its rows. Restore the file from a copy, or remove it to "
            "start with an empty store that the other replicas will fill"
        )
    if file.stat().st_size >= _read_expected_size(file):
        return
    process = subprocess.run([sys.executable, "-m", __name__, str(path)], capture_output=True, check=False)  # noqa: S603 - runs this interpreter
    if process.returncode:
        raise StoreCorruptError(
            f"{path}: data.mdb is truncated (expected {_read_expected_size(file)} bytes, got {file.stat().st_size}). "
            f"If a copy was interrupted, copy it again. Otherwise, {REBUILD_ADVICE}"
        )


def _read_expected_size(file: Path) -> int:
    """Return the expected file size according to the latest meta page, or 0 if there is no valid meta page."""
    with file.open("rb") as data:
        first_meta = data.read(_META_PAGE.size)
        if len(first_meta) < _META_PAGE.size:
            return 0
        magic, _, _, _, page_bytes, last_page, transaction_id = _META_PAGE.unpack(first_meta)
        data.seek(page_bytes)
        second_meta = data.read(_META_PAGE.size)
    if magic != _LMDB_MAGIC_NUMBER:
        return 0  # LMDB reports this error when it opens the file.
    if len(second_meta) == _META_PAGE.size and _META_PAGE.unpack(second_meta)[-1] > transaction_id:
        last_page = _META_PAGE.unpack(second_meta)[-2]
    return int((last_page + 1) * page_bytes)


def _read_all_pages(path: str) -> None:
    environment = lmdb.open(path, max_dbs=64, readonly=True, lock=False)
    with environment.begin(buffers=True) as transaction:
        names = [bytes(name) for name in transaction.cursor().iternext(values=False)]
    for name in names:
        database = environment.open_db(name, create=False)
        with environment.begin(db=database, buffers=True) as transaction:
            for _, value in transaction.cursor():
                bytes(value[::4096]), bytes(value[-1:])


if __name__ == "__main__":
    _read_all_pages(sys.argv[1])
