"""An in-memory row store, for tests and for rows that are persisted elsewhere."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.rows import Changes, Row, RowDigests
from antientropy.core.tokens import TokenRange
from antientropy.errors import StoreClosedError, StoreCorruptError
from antientropy.limits import DIGESTS_PER_CHUNK_MAX, ROWS_PER_READ_MAX
from antientropy.stores.base import ChangeListener, EnforcedWatermarks, ScrubResult, check_metadata, check_row


@dataclass(frozen=True, slots=True)
class _StoredRow:
    """A row with its precomputed token and digest."""

    row: Row
    token: int
    digest: bytes

    @property
    def sort_key(self) -> tuple[int, bytes]:
        return self.token, self.row.key

    @property
    def is_intact(self) -> bool:
        return self.row.digest == self.digest


class _View:
    """A snapshot of the rows that several readers can share. The rows are sorted on first use."""

    def __init__(self, rows: dict[bytes, _StoredRow]) -> None:
        self._rows = rows
        self._sorted_rows: list[_StoredRow] | None = None
        self._lock = threading.Lock()

    def sorted_rows(self) -> list[_StoredRow]:
        """Return all rows, sorted by token and key."""
        with self._lock:
            if self._sorted_rows is None:
                self._sorted_rows = sorted(self._rows.values(), key=lambda stored_row: stored_row.sort_key)
            return self._sorted_rows

    def rows_in_range(self, token_range: TokenRange) -> list[_StoredRow]:
        """Return the rows in a token range."""
        rows = self.sorted_rows()
        first = bisect_left(rows, (token_range.first, b""), key=lambda stored_row: stored_row.sort_key)
        last = bisect_left(rows, (token_range.last + 1, b""), key=lambda stored_row: stored_row.sort_key)
        return rows[first:last]

    def tombstones(self, before_version: int) -> list[_StoredRow]:
        """Return the tombstones older than `before_version`, oldest first."""
        tombstone_rows = [
            stored_row
            for stored_row in self._rows.values()
            if stored_row.row.deleted and stored_row.row.version < before_version
        ]
        return sorted(tombstone_rows, key=lambda stored_row: (stored_row.row.version, stored_row.sort_key))


class MemoryRowStore:
    """A thread-safe :class:`~antientropy.RowStore` that keeps its rows in a dictionary and persists nothing.

    The first write after a snapshot copies the dictionary, which takes time proportional to the number of rows. Writes
    never wait for a disk, so repair rows have the same priority as any others.

    Example:
        >>> from antientropy import MemoryRowStore, Row
        >>> store = MemoryRowStore()
        >>> store.apply([Row(b"user:7", 2, b"Grace"), Row(b"user:7", 1, b"Ada")])
        1
        >>> store.get(b"user:7").value
        b'Grace'
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._rows: dict[bytes, _StoredRow] = {}
        self._view: _View | None = None
        self._metadata: dict[str, bytes] = {}
        self._watermarks = EnforcedWatermarks()
        self._listener: ChangeListener | None = None
        self._tombstone_count = 0
        self._stored_bytes = 0
        self._version_max = 0
        self._rows_rejected = 0

    # --- writing ---

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """Atomically store each row that wins over the stored row for its key.

        Args:
            rows: The rows to apply. Rows older than the write fence are skipped and counted in :attr:`rows_rejected`.
            from_repair: Whether the rows come from a repair, in which case they bypass the write fence.

        Returns:
            The number of rows that changed the store.

        Raises:
            RowRejectedError: A row exceeds a limit. Nothing was applied.
        """
        incoming_rows = []
        for row in rows:
            check_row(row)
            incoming_rows.append(_StoredRow(row, row.token, row.digest))
        with self._lock:
            changes: list[tuple[_StoredRow, int]] = []
            applied_count = sum(
                self._put(stored_row, changes, enforce_fence=not from_repair) for stored_row in incoming_rows
            )
            self._notify_listener(changes)
        return applied_count

    def _put(self, stored_row: _StoredRow, changes: list[tuple[_StoredRow, int]], *, enforce_fence: bool) -> bool:
        if enforce_fence and self._watermarks.is_closed(stored_row.token):
            self._rows_rejected += 1
            return False
        previous_row = self._rows.get(stored_row.row.key)
        precedence = (stored_row.row.version, stored_row.digest)
        if previous_row is not None and precedence <= (previous_row.row.version, previous_row.digest):
            return False
        if enforce_fence and stored_row.row.version < self._watermarks.get_write_fence(stored_row.token):
            self._rows_rejected += 1
            return False
        if previous_row is not None:
            self._remove(previous_row, changes)
        self._writable_rows()[stored_row.row.key] = stored_row
        self._update_counters(stored_row, 1)
        self._version_max = max(self._version_max, stored_row.row.version)
        changes.append((stored_row, 1))
        return True

    def _remove(self, stored_row: _StoredRow, changes: list[tuple[_StoredRow, int]]) -> None:
        del self._writable_rows()[stored_row.row.key]
        self._update_counters(stored_row, -1)
        changes.append((stored_row, -1))

    def _writable_rows(self) -> dict[bytes, _StoredRow]:
        """Return the dictionary for modification, copying it first if a snapshot shares it."""
        if self._view is not None:
            self._rows, self._view = dict(self._rows), None
        return self._rows

    def _update_counters(self, stored_row: _StoredRow, sign: int) -> None:
        self._tombstone_count += sign * stored_row.row.deleted
        self._stored_bytes += sign * (len(stored_row.row.key) + len(stored_row.row.value))

    def _notify_listener(self, changes: list[tuple[_StoredRow, int]]) -> None:
        if changes and self._listener is not None:
            rows = _to_digests([stored_row for stored_row, _ in changes])
            signs = np.array([sign for _, sign in changes], np.int8)
            self._listener(Changes(rows.tokens, rows.versions, rows.digests, signs))

    def purge(self, purge_watermarks: NDArray[np.uint64], rows_max: int) -> int:
        """Raise the purge watermarks, and remove expired tombstones, oldest first.

        Args:
            purge_watermarks: One version per bucket. Shape (256,), dtype uint64.
            rows_max: The maximum number of tombstones to remove.

        Returns:
            The number of tombstones removed.
        """
        with self._lock:
            self._set_metadata(*self._watermarks.encode_purge(purge_watermarks))
            candidates = _View(self._rows).tombstones(int(self._watermarks.purge_watermarks.max()))
            expired_rows = [
                stored_row
                for stored_row in candidates
                if self._watermarks.is_expired(stored_row.token, stored_row.row.version)
            ][: max(0, rows_max)]
            changes: list[tuple[_StoredRow, int]] = []
            for stored_row in expired_rows:
                self._remove(stored_row, changes)
            self._notify_listener(changes)
        return len(expired_rows)

    def drop_range(self, token_range: TokenRange) -> int:
        """Remove all rows and tombstones in a range, in short transactions.

        Args:
            token_range: The range to remove.

        Returns:
            The number of rows removed, including tombstones.
        """
        with self._lock:
            dropped_rows = [stored_row for stored_row in self._rows.values() if token_range.contains(stored_row.token)]
            changes: list[tuple[_StoredRow, int]] = []
            for stored_row in dropped_rows:
                self._remove(stored_row, changes)
            self._notify_listener(changes)
        return len(dropped_rows)

    def quarantine(self, row_ids: Sequence[bytes]) -> int:
        """Discard rows that do not match their digest, so that repair can replace them.

        Args:
            row_ids: The keys of the rows that a scrub reported. Rows that are no longer corrupt are kept.

        Returns:
            The number of rows discarded.
        """
        with self._lock:
            corrupt_rows = [
                stored_row
                for key in row_ids
                if (stored_row := self._rows.get(key)) is not None and not stored_row.is_intact
            ]
            changes: list[tuple[_StoredRow, int]] = []
            for stored_row in corrupt_rows:
                self._remove(stored_row, changes)
            self._notify_listener(changes)
        return len(corrupt_rows)

    def read_metadata(self, name: str) -> bytes | None:
        """Read a metadata entry.

        Args:
            name: The name of the entry.

        Returns:
            The value, or None if it has never been written.
        """
        with self._lock:
            return self._metadata.get(name)

    def write_metadata(self, name: str, value: bytes) -> None:
        """Write a metadata entry. If it is a watermark, it is enforced immediately.

        Args:
            name: The name of the entry, of 1 to 64 bytes in UTF-8.
            value: The value, of at most 1 MiB.

        Raises:
            StoreError: The entry exceeds a limit, or is an invalid watermark.
        """
        check_metadata(name, value)
        with self._lock:
            self._set_metadata(name, bytes(value))

    def _set_metadata(self, name: str, value: bytes) -> None:
        self._watermarks = self._watermarks.with_metadata(name, value)
        self._metadata[name] = value

    def subscribe(self, listener: ChangeListener | None) -> None:
        """Set the listener that receives all later changes, replacing any previous listener.

        Args:
            listener: The new listener, or None to unsubscribe.
        """
        with self._lock:
            self._listener = listener

    # --- reading ---

    def read(self, on_open: Callable[[], None] = lambda: None) -> MemoryReader:
        """Open a snapshot of the current rows.

        Args:
            on_open: A callback that is called atomically with taking the snapshot.

        Returns:
            A reader, which the caller must close.
        """
        with self._lock:
            if self._view is None:
                self._view = _View(self._rows)
            on_open()
            return MemoryReader(self._view)

    def get(self, key: bytes) -> Row | None:
        """Look up the row for a key.

        Args:
            key: The row key.

        Returns:
            The row, which may be a tombstone, or None if the key is not stored.
        """
        with self._lock:
            stored_row = self._rows.get(key)
        return None if stored_row is None else stored_row.row

    def get_many(self, keys: Sequence[bytes]) -> list[Row | None]:
        """Look up several keys at the same point in time.

        Args:
            keys: The row keys.

        Returns:
            The row or tombstone for each key in the given order, with None for a key that is not stored.
        """
        with self._lock:
            stored_rows = [self._rows.get(key) for key in keys]
        return [None if stored_row is None else stored_row.row for stored_row in stored_rows]

    def versions_to_exceed(self, keys: Sequence[bytes]) -> list[int]:
        """Look up the version that a new write to each key must exceed in order to be stored.

        Args:
            keys: The row keys.

        Returns:
            For each key, the higher of its stored version and the write fence of its bucket.
        """
        with self._lock:
            rows = [self._rows.get(key) for key in keys]
            fences = [self._watermarks.get_write_fence(hashing.token_of(key)) for key in keys]
        return [max(fence, 0 if row is None else row.row.version) for row, fence in zip(rows, fences, strict=True)]

    def scan(
        self, token_range: TokenRange | None = None, *, after_key: bytes | None = None, limit: int = ROWS_PER_READ_MAX
    ) -> list[Row]:
        """Read one page of rows.

        Args:
            token_range: The range to read. The default is all tokens.
            after_key: The last key of the previous page, if any.
            limit: The maximum number of rows to return.

        Returns:
            The rows in token order, including tombstones.
        """
        after_sort_key = None if after_key is None else (hashing.token_of(after_key), after_key)
        page: list[Row] = []
        with self._lock:
            view = self._view = self._view or _View(self._rows)
        for stored_row in view.rows_in_range(TokenRange.full() if token_range is None else token_range):
            if len(page) >= limit:
                break
            if after_sort_key is None or stored_row.sort_key > after_sort_key:
                page.append(stored_row.row)
        return page

    @property
    def row_count(self) -> int:
        """The number of rows, including tombstones."""
        return len(self._rows)

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones."""
        return self._tombstone_count

    @property
    def stored_bytes(self) -> int:
        """The total size of all keys and values, in bytes."""
        return self._stored_bytes

    @property
    def rows_rejected(self) -> int:
        """The number of rows rejected by the write fence or a purge watermark."""
        return self._rows_rejected

    @property
    def version_max(self) -> int:
        """The highest version ever stored, or 0 for a new store."""
        return self._version_max

    def close(self) -> None:
        """Do nothing. The method exists so that this store can be used in place of a durable one."""


class MemoryReader:
    """A :class:`~antientropy.RowReader` for a snapshot of a :class:`MemoryRowStore`."""

    def __init__(self, view: _View) -> None:
        self._view: _View | None = view

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests of all rows in `ranges`, in token order."""
        for token_range in ranges:
            yield from _split_into_chunks(self._get_view().rows_in_range(token_range))

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """Yield the rows at `tokens`, verifying each against its digest."""
        for token in tokens:
            for stored_row in self._get_view().rows_in_range(TokenRange(token, token)):
                if not stored_row.is_intact:
                    raise StoreCorruptError(f"the row at token {token} does not match its digest; scrub this replica")
                yield stored_row.row

    def scrub(self, token_range: TokenRange) -> Iterator[ScrubResult]:
        """Verify all rows in a range against their digests, and yield one result per row."""
        for stored_row in self._get_view().rows_in_range(token_range):
            row = stored_row.row
            yield ScrubResult(1, len(row.key) + len(row.value), () if stored_row.is_intact else (row.key,))

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Yield the digests of the tombstones older than `before_version`, oldest first."""
        yield from _split_into_chunks(self._get_view().tombstones(before_version))

    def close(self) -> None:
        """Release the snapshot."""
        self._view = None

    def _get_view(self) -> _View:
        if self._view is None:
            raise StoreClosedError("the reader has been closed")
        return self._view


def _split_into_chunks(rows: list[_StoredRow]) -> Iterator[RowDigests]:
    for start in range(0, len(rows), DIGESTS_PER_CHUNK_MAX):
        yield _to_digests(rows[start : start + DIGESTS_PER_CHUNK_MAX])


def _to_digests(rows: list[_StoredRow]) -> RowDigests:
    return RowDigests.from_lists(
        [stored_row.token for stored_row in rows],
        [stored_row.row.version for stored_row in rows],
        [stored_row.digest for stored_row in rows],
    )
