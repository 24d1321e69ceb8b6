"""The files of an LMDB store: its databases, locks and errors, and reading its rows.

Format 2, all numbers big-endian:

- ``rows``: token (8 bytes) and key, to a header (version 8 bytes, flags 1 byte, digest 16 bytes) and the value, so that
  rows lie in token order and a scan reads digests and hashes nothing.
- ``tombstones``: version (8 bytes), token (8) and digest (16) of every row that is one, to nothing: ordered by version.
- ``marks``: small named values. ``quarantine``: rows that were found damaged, as they were.
- ``meta``: the format, and the greatest version ever stored.

Format 1 had ``rows`` and ``meta`` only; it is brought to format 2 when it is opened, in one transaction.
"""

from __future__ import annotations

import errno
import os
import resource
import struct
import subprocess
import sys
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Final, cast

import lmdb
import numpy as np
from filelock import FileLock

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
from antientropy.stores.base import ScrubResult
from peerkit.files import lock_file

FORMAT: Final = b"antientropy rows 2"
FORMAT_1: Final = b"antientropy rows 1"
FORMAT_KEY: Final = b"format"
VERSION_KEY: Final = b"version_max"
_DATABASES: Final = (b"meta", b"rows", b"tombstones", b"marks", b"quarantine")
DATABASES_MAX: Final = len(_DATABASES)
HEADER: Final = struct.Struct(">QB16s")
TOKEN: Final = struct.Struct(">Q")
TOMBSTONE: Final = 1
#: The head of LMDB's lock file and a slot for every reader, as lmdb 0.9 lays it out on 64 bits: it takes a file that is
#: larger as it is, and as many readers as that holds.
_LOCK_FILE_BYTES: Final = 256 + 64 * LMDB_READERS_MAX
#: Less free disk than this explains a failed write: a commit of many rows copies as many pages.
_DISK_BYTES_LEFT_MIN: Final = 16 * 1024 * 1024
_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_READ_ONLY_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})
#: The way out where rows may still be good.
REFILL: Final = "move this directory aside and start again: the other replicas fill a new one"
#: Two of them begin the file, one for each of the last two commits: a page header, then magic number, version, address,
#: size of the map, page size, the rest of the two main trees, number of the last page, number of the commit.
_META: Final = struct.Struct("=16xIIQQI92xQQ")
_MAGIC: Final = 0xBEEFC0DE


@dataclass(frozen=True, slots=True)
class Databases:
    """The handles of all databases."""

    meta: lmdb._Database
    rows: lmdb._Database
    tombstones: lmdb._Database
    marks: lmdb._Database
    quarantine: lmdb._Database


def open_databases(environment: lmdb.Environment, path: Path) -> Databases:
    """Make the databases of a new store, or check those of an old one; bring format 1 to format 2.

    Raises:
        StoreCorruptError: somebody else's files, or an unknown format.
    """
    with environment.begin() as transaction:
        empty = transaction.stat()["entries"] == 0
    found = FORMAT_1 if empty else _format(environment, path)
    if found not in (FORMAT, FORMAT_1):
        raise StoreCorruptError(f"{path}: format {found!r} is unknown to this version ({FORMAT!r})")
    if found == FORMAT:
        return Databases(*(environment.open_db(name, create=False) for name in _DATABASES))
    with environment.begin(write=True) as transaction:
        databases = Databases(*(environment.open_db(name, txn=transaction) for name in _DATABASES))
        _upgrade(transaction, databases, path)
    return databases


def _format(environment: lmdb.Environment, path: Path) -> bytes | None:
    try:
        meta = environment.open_db(b"meta", create=False)
        environment.open_db(b"rows", create=False)
    except (lmdb.NotFoundError, lmdb.IncompatibleError) as error:
        raise StoreCorruptError(f"{path}: an LMDB environment, but no row store; name another") from error
    with environment.begin(db=meta) as transaction:
        found: bytes | None = transaction.get(FORMAT_KEY)
    return found


def _upgrade(transaction: lmdb.Transaction[bytes], databases: Databases, path: Path) -> None:
    """From format 1, or from nothing: list the tombstones, and note the greatest version."""
    version_max = 0
    tombstones = []
    with transaction.cursor(db=databases.rows) as cursor:
        for place, stored in cursor:
            if len(stored) < HEADER.size:
                raise StoreCorruptError(f"{path}: a row is shorter than its header; {REFILL}")
            version, flags, digest = HEADER.unpack_from(stored)
            version_max = max(version_max, version)
            if flags & TOMBSTONE:
                tombstones.append(tombstone_place(version, place, digest))
    for place in sorted(tombstones):
        transaction.put(place, b"", db=databases.tombstones, append=True)
    transaction.put(VERSION_KEY, TOKEN.pack(version_max), db=databases.meta)
    transaction.put(FORMAT_KEY, FORMAT, db=databases.meta)


def tombstone_place(version: int, place: bytes, digest: bytes) -> bytes:
    """Where a tombstone is listed; ``place``: where its row is."""
    return TOKEN.pack(version) + place[: TOKEN.size] + digest


def lock_directory(path: Path) -> FileLock:
    """Make the directory and take its owner lock.

    LMDB itself lets several processes write, but a replica follows the writes of one only.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        return lock_file(path / "owner.lock")
    except BlockingIOError as error:
        raise StoreInUseError(f"{path}: in use by another store or process; stop that one, or name another") from error
    except (FileExistsError, NotADirectoryError) as error:
        raise StoreError(f"{path}: not a directory; name another one") from error
    except OSError as error:
        raise _os_error(path, "open", error.errno or 0, error.strerror or str(error)) from error


def reserve_lock_file(path: Path) -> None:
    """Give LMDB's lock file its room on disk; what it holds stays.

    LMDB makes it as a hole and writes to it through a memory map: on a full disk that is no error but SIGBUS, which
    ends the process without a word.

    Raises:
        OSError: there is no room, or no right to write.
    """
    descriptor = os.open(path / "lock.mdb", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(descriptor, 0, _LOCK_FILE_BYTES)
        elif os.fstat(descriptor).st_size == 0:
            os.write(descriptor, bytes(_LOCK_FILE_BYTES))
    finally:
        os.close(descriptor)


def _os_error(path: Path, action: str, code: int, reason: str) -> StoreError:
    if code in _FULL_ERRNOS or (code == errno.EIO and _disk_is_full(path)):
        return StoreFullError(f"{path}: cannot {action}: no space left; free some, nothing was changed")
    if code in _READ_ONLY_ERRNOS:
        return StoreReadOnlyError(f"{path}: cannot {action}: {reason}; check owner, mode and mount of the directory")
    return StoreError(f"{path}: cannot {action}: {reason}")


def _disk_is_full(path: Path) -> bool:
    """LMDB reports a write cut short by a full disk as an input/output error."""
    try:
        status = os.statvfs(path)
    except OSError:
        return False
    limited = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    file_bytes = max((file.stat().st_size for file in path.glob("data.mdb")), default=0)
    over_limit = limited != resource.RLIM_INFINITY and file_bytes + _DISK_BYTES_LEFT_MIN > limited
    return over_limit or status.f_bavail * status.f_frsize < _DISK_BYTES_LEFT_MIN


@contextmanager
def translated(path: Path, action: str) -> Iterator[None]:
    """Errors of LMDB and of the system as the library's own."""
    try:
        yield
    except lmdb.MapFullError as error:
        raise StoreFullError(
            f"{path}: cannot {action}: map_bytes_max reached; raise it, nothing was changed"
        ) from error
    except (lmdb.InvalidError, lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.VersionMismatchError) as error:
        raise StoreCorruptError(f"{path}: no usable row store ({error}); {REFILL}") from error
    except lmdb.ReadersFullError as error:
        raise StoreError(f"{path}: more than {LMDB_READERS_MAX} readers at once; close snapshots") from error
    except lmdb.DiskError as error:
        raise _os_error(path, action, errno.ENOSPC, str(error)) from error
    except lmdb.ReadonlyError as error:
        raise _os_error(path, action, errno.EACCES, str(error)) from error
    except lmdb.Error as error:
        # Older releases of py-lmdb raise without a code, and all where LMDB itself had no part in it.
        code = getattr(error, "code", 0)
        reason = getattr(error, "reason", "") if code else ""
        raise _os_error(path, action, code, reason or str(error)) from error
    except OSError as error:
        raise _os_error(path, action, error.errno or 0, error.strerror or str(error)) from error


#: Token and header as a numpy record: what a scan takes of a row.
_HEAD_TYPE: Final = np.dtype([("token", ">u8"), ("version", ">u8"), ("flags", "u1"), ("digest", ">u8", (2,))])
#: A place in the list of tombstones.
_TOMBSTONE_TYPE: Final = np.dtype([("version", ">u8"), ("token", ">u8"), ("digest", ">u8", (2,))])
#: Rows that are looked at under the reader's lock at once: few at first, since most ranges are small.
_TURN_ROWS_MIN: Final = 32
_TURN_ROWS_MAX: Final = 4_096
#: Tokens that are looked up under it at once.
_LOOKUPS_PER_TURN: Final = 128
#: Rows that are read with their values under the lock at once; the values are in memory together.
_ROWS_PER_TURN: Final = 64
#: LMDB copies short values faster than it makes views of them; beyond this (on average) a scan takes views.
_COPIED_BYTES_MAX: Final = 3_072


class LmdbReader:
    """See :class:`~antientropy.stores.base.RowReader`: a read transaction.

    LMDB's read transactions are not tied to a thread (py-lmdb opens with MDB_NOTLS), but must not be used by two at
    once: a lock is held for each turn, and no cursor is kept between turns.
    """

    def __init__(
        self,
        path: Path,
        environment: lmdb.Environment,
        databases: Databases,
        forget: Callable[[LmdbReader], None] = lambda _: None,
    ) -> None:
        self._path = path
        self._databases = databases
        self._forget = forget
        self._lock = threading.Lock()
        with translated(path, "read"):
            transaction = environment.begin(db=databases.rows)
            used = transaction.stat(databases.rows)
            pages = used["branch_pages"] + used["leaf_pages"] + used["overflow_pages"]
            self._views = pages * used["psize"] > _COPIED_BYTES_MAX * used["entries"]
            if self._views:
                # Its views are taken for bytes below.
                transaction.abort()
                transaction = cast("lmdb.Transaction[bytes]", environment.begin(db=databases.rows, buffers=True))
        self._transaction: lmdb.Transaction[bytes] | None = transaction

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Digests of all rows of some ranges, in token order; only headers are read."""
        heads: list[bytes] = []
        for single, some in groupby(ranges, lambda token_range: token_range.first == token_range.last):
            for _ in self._read_single(some, heads) if single else self._read_ranges(some, heads):
                while len(heads) >= DIGESTS_PER_CHUNK_MAX:
                    # Looking up one token more may have brought several rows.
                    yield self._columns(heads[:DIGESTS_PER_CHUNK_MAX])
                    del heads[:DIGESTS_PER_CHUNK_MAX]
        if heads:
            yield self._columns(heads)

    def _read_ranges(self, ranges: Iterable[TokenRange], heads: list[bytes]) -> Iterator[None]:
        """Append tokens and headers, turn by turn; whoever is told of one may empty the list."""
        for token_range in ranges:
            start: bytes | None = TOKEN.pack(token_range.first)
            turn = _TURN_ROWS_MIN
            while start is not None:
                with self._reading() as cursor:
                    start = self._read_heads(
                        cursor, start, token_range.last, min(turn, DIGESTS_PER_CHUNK_MAX - len(heads)), heads
                    )
                turn = min(4 * turn, _TURN_ROWS_MAX)
                yield

    def _read_single(self, ranges: Iterable[TokenRange], heads: list[bytes]) -> Iterator[None]:
        """The same for ranges of one token: a lookup each, many in one turn."""
        tokens = (TOKEN.pack(token_range.first) for token_range in ranges)
        while some := [*islice(tokens, min(_LOOKUPS_PER_TURN, DIGESTS_PER_CHUNK_MAX - len(heads)))]:
            with self._reading() as cursor:
                for token in some:
                    more = cursor.set_range(token)
                    while more:
                        place, stored = cursor.item()
                        if bytes(place[:8]) != token:
                            break
                        heads.append(token + bytes(stored[:25]))
                        more = cursor.next()
            yield

    def _read_heads(
        self, cursor: lmdb.Cursor[bytes], start: bytes, last: int, rows_max: int, heads: list[bytes]
    ) -> bytes | None:
        """Append tokens and headers from ``start`` on; return where to go on, or None at the end of the range."""
        if not cursor.set_range(start):
            return None
        rows = islice(cursor.iternext(), rows_max)
        if self._views:
            found = [bytes(place[:8]) + bytes(stored[:25]) for place, stored in rows]
        else:
            found = [place[:8] + stored[:25] for place, stored in rows]
        following = bytes(cursor.key()) + b"\0" if len(found) == rows_max else None
        if last != TOKEN_MAX:
            inside = bisect_left(found, TOKEN.pack(last + 1))
            if inside < len(found):
                following = None
                del found[inside:]
        heads += found
        return following

    def _columns(self, heads: list[bytes]) -> RowDigests:
        joined = b"".join(heads)
        if len(joined) != len(heads) * _HEAD_TYPE.itemsize:
            raise StoreCorruptError(f"{self._path}: a row is shorter than its header; {REFILL}")
        records = np.frombuffer(joined, _HEAD_TYPE)
        return RowDigests(
            records["token"].astype(np.uint64),
            records["version"].astype(np.uint64),
            records["digest"].astype(np.uint64),
        )

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """The rows at these tokens, each checked against its digest."""
        number, start = 0, b""
        while number < len(tokens):
            found: list[tuple[bytes, bytes]] = []
            with self._reading() as cursor:
                while number < len(tokens) and len(found) < _ROWS_PER_TURN:
                    token = TOKEN.pack(tokens[number])
                    more = cursor.set_range(start or token)
                    while more and (place := bytes(cursor.key()))[:8] == token:
                        if len(found) >= _ROWS_PER_TURN:
                            start = place
                            break
                        found.append((place, bytes(cursor.value())))
                        more = cursor.next()
                    else:
                        number, start = number + 1, b""
            for place, stored in found:
                yield checked_row(self._path, place, stored)

    def reread(self, token_range: TokenRange) -> Iterator[ScrubResult]:
        """Read all rows of a range again; tells the places of those that are damaged."""
        start: bytes | None = TOKEN.pack(token_range.first)
        while start is not None:
            found: list[tuple[bytes, bytes]] = []
            with self._reading() as cursor:
                more = cursor.set_range(start)
                start = None
                while more:
                    place = bytes(cursor.key())
                    if TOKEN.unpack_from(place)[0] > token_range.last:
                        break
                    if len(found) >= _ROWS_PER_TURN:
                        start = place
                        break
                    found.append((place, bytes(cursor.value())))
                    more = cursor.next()
            row_bytes = sum(len(place) + len(stored) for place, stored in found)
            damaged = tuple(place for place, stored in found if not is_sound(place, stored))
            yield ScrubResult(len(found), row_bytes, damaged)

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Tombstones with a lesser version, oldest first."""
        start: bytes | None = b"\0"
        end = TOKEN.pack(before_version)
        while start is not None:
            with self._reading(self._databases.tombstones) as cursor:
                if not cursor.set_range(start):
                    return
                places = [bytes(place) for place in islice(cursor.iternext(values=False), _TURN_ROWS_MAX)]
            inside = bisect_left(places, end)
            start = places[-1] + b"\0" if inside == _TURN_ROWS_MAX else None
            if inside:
                records = np.frombuffer(b"".join(places[:inside]), _TOMBSTONE_TYPE)
                yield RowDigests(
                    records["token"].astype(np.uint64),
                    records["version"].astype(np.uint64),
                    records["digest"].astype(np.uint64),
                )

    def close(self) -> None:
        """End the read transaction. Idempotent; waits for a read that is under way in another thread."""
        with self._lock:
            if self._transaction is not None:
                self._transaction.abort()
                self._transaction = None
        self._forget(self)

    @contextmanager
    def _reading(self, database: lmdb._Database | None = None) -> Iterator[lmdb.Cursor[bytes]]:
        """A cursor for one turn: no two threads are ever inside the transaction, and none keeps it between turns."""
        with self._lock:
            if self._transaction is None:
                raise StoreClosedError("the reader has been closed")
            with translated(self._path, "read"), self._transaction.cursor(db=database) as cursor:
                yield cursor


def row_of(key: bytes, stored: bytes | memoryview) -> Row:
    """A row as it is stored, unchecked."""
    version, flags, _ = HEADER.unpack_from(stored)
    return Row(key, version, bytes(stored[HEADER.size :]), bool(flags & TOMBSTONE))


def is_sound(place: bytes, stored: bytes) -> bool:
    """Whether a stored row matches its digest and lies where its key belongs."""
    if len(stored) < HEADER.size or len(place) <= TOKEN.size:
        return False
    row = row_of(place[TOKEN.size :], stored)
    return bool(row.digest == HEADER.unpack_from(stored)[2] and row.token == TOKEN.unpack_from(place)[0])


def checked_row(path: Path, place: bytes, stored: bytes) -> Row:
    """A stored row; damage must not be spread to other replicas."""
    if is_sound(place, stored):
        return row_of(place[TOKEN.size :], stored)
    token = TOKEN.unpack_from(place)[0]
    raise StoreCorruptError(
        f"{path}: the row at token {token} does not match its digest; scrub this replica, or {REFILL}"
    )


def check_length(path: Path) -> None:
    """Check the data file in a directory before LMDB opens it.

    Raises:
        StoreCorruptError: it is empty, or its end is missing.
        OSError: it cannot be read.
    """
    file = path / "data.mdb"
    if not file.exists():
        return
    if not file.stat().st_size:  # LMDB would begin a new store
        raise StoreCorruptError(
            f"{file} is empty, so all rows of this replica are gone. Copy it back, or remove it: then this replica "
            "begins without rows, and the others fill it"
        )
    if file.stat().st_size >= _told_bytes(file):
        return
    reading = subprocess.run([sys.executable, "-m", __name__, str(path)], capture_output=True, check=False)  # noqa: S603 - this Python
    if reading.returncode:
        raise StoreCorruptError(
            f"{path}: the end of data.mdb is missing ({file.stat().st_size} of {_told_bytes(file)} bytes are left): "
            f"was a copy cut off? Copy it again, or {REFILL}"
        )


def _told_bytes(file: Path) -> int:
    """The length of the file after its last commit, as it says itself; 0: it does not say."""
    with file.open("rb") as data:
        head = data.read(_META.size)
        if len(head) < _META.size:
            return 0
        magic, _, _, _, page_bytes, last_page, commit = _META.unpack(head)
        data.seek(page_bytes)
        second = data.read(_META.size)
    if magic != _MAGIC:
        return 0  # LMDB says so
    if len(second) == _META.size and _META.unpack(second)[-1] > commit:
        last_page = _META.unpack(second)[-2]
    return int((last_page + 1) * page_bytes)


def _read_everything(path: str) -> None:
    environment = lmdb.open(path, max_dbs=64, readonly=True, lock=False)
    with environment.begin(buffers=True) as transaction:
        names = [bytes(name) for name in transaction.cursor().iternext(values=False)]
    for name in names:
        database = environment.open_db(name, create=False)
        with environment.begin(db=database, buffers=True) as transaction:
            for _, value in transaction.cursor():
                bytes(value[::4096]), bytes(value[-1:])


if __name__ == "__main__":
    _read_everything(sys.argv[1])
