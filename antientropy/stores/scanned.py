"""Presents an application's own store to the repair service, through its functions ``scan`` and ``merge``.

A repair works on a temporary copy of the rows, as Cassandra validates a snapshot. These rules hold:

1. Only a scan that has reached its end becomes the copy. Without a copy, the store fails instead of appearing empty.
2. A row enters the copy only after ``merge`` has accepted it, so a failed write cannot pass for a repaired row.
3. ``merge`` gets only rows with a higher version than the scanned one. Another value with the same version is rejected,
   because a tie-break would spread a damaged value half of the time.
4. A later scan must show each merged row, or a newer one. A ``merge`` that does not commit would go unnoticed.
"""

from __future__ import annotations

import math
import reprlib
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import closing
from typing import Any, Final, NoReturn

from antientropy import limits
from antientropy.core.rows import Row
from antientropy.errors import RowRejectedError, StoreError
from antientropy.limits import CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, VERSION_MAX
from antientropy.stores.base import RowHeader, RowStore, list_changes
from antientropy.stores.spool import Spool, SpoolReader, SpoolRow
from peerkit.logs import get_logger
from peerkit.tasks import DaemonPool

logger = get_logger(__name__)

ScanFunction = Callable[[], Iterable[Sequence[Any]]]
MergeFunction = Callable[[list[tuple[Any, int, Any]]], object]

#: How long ``merge`` may fail without a success before the store counts as failed, and not just some of the rows.
MERGE_FAILING_SECONDS_MAX: Final = 10.0
#: How long a running ``merge`` delays a stop.
_STOP_WAIT_SECONDS: Final = 1.0
#: The number of rejected rows that are logged per scan. The result of a repair names only the first few.
ROWS_LOGGED_MAX: Final = 1_000
_LOG_HINT: Final = "(that replica's log has the traceback)"
NOT_SCANNED_MESSAGE: Final = "the rows have not been scanned for this repair; run the repair again"
#: The threads that run the application's functions. One that hangs must not keep its process from exiting.
application_threads: Final = DaemonPool("antientropy application")


def _encode(field: object) -> bytes:
    """Return a key or a value after a byte for its type, so that ``merge`` gets what a peer's ``scan`` has returned."""
    if isinstance(field, str):
        return b"s" + field.encode()
    if isinstance(field, (bytes, bytearray, memoryview)):
        return b"b" + field
    if type(field) is int:
        return b"i%d" % field
    raise TypeError(f"keys and values must be str, bytes or int, got {type(field).__name__}")


def _decode(data: bytes) -> str | bytes | int | None:
    tag, content = data[:1], data[1:]
    if tag == b"s":
        return content.decode()
    if tag == b"i":
        return int(content)
    return content if tag else None


def _encode_row(row: Any) -> SpoolRow:
    try:
        key, version, value = row
    except (TypeError, ValueError):
        # The other fields may be confidential, and this error reaches logs and terminals.
        found = f"{len(row)} fields that start with {row[:1]!r:.200}" if isinstance(row, tuple) else type(row).__name__
        raise StoreError(f"scan() must return rows of (key, version, value), got {found}") from None
    if type(version) is not int or not 0 <= version <= VERSION_MAX:
        problem = f"a version must be an int from 0 to 2**64 - 1, got {reprlib.repr(version)}"
    else:
        try:
            return _encode(key), version, b"" if value is None else _encode(value)
        except (TypeError, ValueError) as error:
            problem = str(error)
    raise StoreError(f"scan() returned an invalid row for the key {key!r:.200}: {problem}")


def _split_into_batches(rows: Iterable[SpoolRow]) -> Iterator[list[SpoolRow]]:
    batch, size_bytes = [], 0
    for row in rows:
        batch.append(row)
        size_bytes += len(row[2])
        if size_bytes >= CHUNK_BYTES_MAX or len(batch) >= CHUNK_ROWS_MAX:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


class ScannedStore(RowStore):
    """The rows of the last scan, and those that were merged since. Only a repair writes to it, with :meth:`apply`."""

    def __init__(self, keyspace: str, scan: ScanFunction, merge: MergeFunction) -> None:
        super().__init__()
        self._keyspace, self._scan, self._merge = keyspace, scan, merge
        self._spool: Spool | None = None
        self._metadata: dict[str, bytes] = {}
        self._unchecked: dict[bytes, RowHeader] = {}
        """The merged rows that no scan has shown yet, by key."""
        self._has_failed_check = False
        self._failing_since = math.inf
        self._logged_count = 0
        self.is_stopping = False

    # --- scanning ---

    def copy_rows(self, count_rows: Callable[[int], None]) -> Spool:
        """Scan the application's store into a new copy for :meth:`replace_copy`, or raise ``StoreError``."""
        spool = Spool()
        try:
            with closing(self._iterate_rows(count_rows)) as rows:
                duplicate_key = spool.fill(_split_into_batches(rows))
            if duplicate_key is None:
                return spool
        except BaseException:
            spool.close()
            raise
        spool.close()
        raise StoreError(f"scan() returned the key {_decode(duplicate_key)!r:.200} twice; skip repeated keys")

    def replace_copy(self, spool: Spool | None) -> None:
        """Delete the copy, and use ``spool`` instead. The listener is not notified."""
        with self._lock:
            if self._spool is not None:
                self._spool.close()
            self._spool = spool
            self._failing_since, self._logged_count = math.inf, 0
            # Missing rows have been reported, and the new copy no longer claims to have them.
            if spool is None or self._has_failed_check:
                self._unchecked, self._has_failed_check = {}, False

    def check_rows(self, count_rows: Callable[[int], None]) -> None:
        """Scan again if rows were merged, and raise ``StoreError`` if the application's store lacks one of them."""
        unchecked = self._unchecked
        if not unchecked:
            return
        with closing(self._iterate_rows(count_rows)) as rows:
            for key, version, value in rows:
                merged = unchecked.get(key)
                if merged is None:
                    continue
                if version > merged.version or Row(key, version, value, not value).digest == merged.digest:
                    del unchecked[key]
        # The missing rows stay, because a concurrent repair has compared the same copy.
        self._has_failed_check = bool(unchecked)
        if unchecked:
            raise StoreError(
                f"{len(unchecked):,} merged row(s), such as {_decode(min(unchecked))!r}, are missing or have a "
                "conflicting value; merge() must commit newer rows unchanged, and scan() must return all of them"
            )

    def _iterate_rows(self, count_rows: Callable[[int], None]) -> Generator[SpoolRow, None, None]:
        try:
            for row in self._scan():
                count_rows(1)
                yield _encode_row(row)
        except StoreError:
            raise
        except (Exception, SystemExit) as error:
            logger.exception("keyspace %s: scan() failed", self._keyspace)
            raise StoreError(f"scan() raised {error!r:.300} {_LOG_HINT}") from None

    # --- merging ---

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:  # noqa: ARG002 - always True
        """Pass the rows that are newer than the copy to ``merge``, and then add them to the copy.

        Returns:
            The number of those rows.

        Raises:
            RowRejectedError: A row conflicts, or ``merge`` failed. The repair then tries each half of the rows.
            StoreError: ``merge`` keeps failing, or the copy cannot be used.
        """
        incoming_rows = self._check_rows(rows)
        with self._lock:
            spool, newer_rows, replaced = self._get_spool(), [], []
            for row in incoming_rows:
                stored = spool.get_header(row)
                if stored is None or row.version > stored.version:
                    newer_rows.append(row)
                    replaced.append(stored)
                elif row.version == stored.version and row.digest != stored.digest:
                    self._log_rejection(incoming_rows, f"conflict at version {row.version}")
                    raise RowRejectedError(
                        f"conflict: another replica has a different value with the same version {row.version}; "
                        "write the right value with a higher version"
                    )
            if not newer_rows:
                return 0
            self._call_merge(newer_rows)
            spool.put(newer_rows)
            added = [RowHeader(row.token, row.key, row.version, row.digest) for row in newer_rows]
            self._unchecked.update((header.key, header) for header in added)
            if self._listener is not None:
                self._listener(list_changes(added, list(filter(None, replaced))))
            return len(newer_rows)

    def _call_merge(self, rows: list[Row]) -> None:
        changes = [(_decode(row.key), row.version, _decode(row.value)) for row in rows]
        call = application_threads.submit(self._merge, changes)
        deadline = time.monotonic() + limits.NO_PROGRESS_SECONDS_MAX
        while not wait([call], _STOP_WAIT_SECONDS).done:
            if self.is_stopping or time.monotonic() > deadline:
                raise StoreError("merge() has not returned in time")
        error = call.exception()
        if error is None:
            self._failing_since = math.inf
            return
        # A database that is down must not be called once for every row.
        self._failing_since = min(self._failing_since, time.monotonic())
        if self.is_stopping or time.monotonic() - self._failing_since >= MERGE_FAILING_SECONDS_MAX:
            logger.error("keyspace %s: merge() keeps failing", self._keyspace, exc_info=error)
            key = _decode(rows[0].key)
            raise StoreError(f"merge() keeps failing, last at the key {key!r}: {error!r:.300} {_LOG_HINT}")
        self._log_rejection(rows, f"merge() raised {error!r:.300}", error)
        raise RowRejectedError(f"merge() raised {error!r} {_LOG_HINT}")

    def _log_rejection(self, rows: list[Row], reason: str, error: BaseException | None = None) -> None:
        """Log a row once the repair has isolated it. Only the first gets a traceback."""
        if len(rows) == 1 and self._logged_count < ROWS_LOGGED_MAX:
            key, traceback = _decode(rows[0].key), None if self._logged_count else error
            logger.warning("keyspace %s: cannot repair the key %r: %s", self._keyspace, key, reason, exc_info=traceback)
            self._logged_count += 1

    # --- the rest of a RowStore ---

    def _get_spool(self) -> Spool:
        if self._spool is None:
            raise StoreError(NOT_SCANNED_MESSAGE)
        return self._spool

    def _open_reader(self) -> SpoolReader:
        return SpoolReader(self._get_spool())

    def _begin_write(self) -> NoReturn:
        raise StoreError("the rows of an application's store can only be merged, and never purged or dropped")

    def read_metadata(self, name: str) -> bytes | None:
        """Read a metadata entry. None of them needs to outlive the process, because nothing is purged."""
        return self._metadata.get(name)

    def _write_metadata(self, name: str, value: bytes) -> None:
        self._metadata[name] = value

    @property
    def row_count(self) -> int:
        """The number of rows in the copy."""
        spool = self._spool
        return 0 if spool is None else sum(map(len, spool.parts))

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones that could be purged, which is 0."""
        return 0

    @property
    def stored_bytes(self) -> int:
        """The size of the copy."""
        spool = self._spool
        return 0 if spool is None else spool.size_bytes
