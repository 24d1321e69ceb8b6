"""A temporary copy of many rows, which is quick to fill and whose memory does not depend on the size of the rows.

Keys and values are appended to a file without a name, so even a killed process leaves nothing behind. Memory holds one
*entry* per row, in token order: the token, the version, both halves of the digest, the offset and the two lengths.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from tempfile import TemporaryFile, gettempdir
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.rows import Row, RowDigests
from antientropy.core.tokens import TOKEN_BITS, TokenRange
from antientropy.errors import StoreError
from antientropy.limits import CHUNK_BYTES_MAX
from antientropy.stores.base import RowHeader

#: The entries are split by the first bits of their tokens, so that a write copies only a small part of them.
_PART_BITS: Final = 10
_PART_SHIFT: Final = TOKEN_BITS - _PART_BITS
_ENTRY_COLUMNS: Final = 7

Entries = NDArray[np.uint64]
"""Shape (n, 7)."""
SpoolRow = tuple[bytes, int, bytes]
"""A key, a version and a value. An empty value is a tombstone."""


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:  # The latter if the file has been closed.
        raise StoreError(f"cannot use the temporary copy of the rows in {gettempdir()} (TMPDIR): {error}") from error


def _select_tokens(parts: Sequence[Entries], tokens: Iterable[int]) -> Iterator[Entries]:
    """Yield the entries at the ascending ``tokens``. One search per part is many times faster than one per token."""
    for number, group in groupby(tokens, lambda token: token >> _PART_SHIFT):
        part, wanted = parts[number], np.fromiter(group, np.uint64)
        nearest = wanted[np.minimum(wanted.searchsorted(part[:, 0]), len(wanted) - 1)]
        yield part[nearest == part[:, 0]]


class Spool:
    """The file and the entries. Only one thread may write at a time, and all methods raise ``StoreError``.

    Attributes:
        parts: The entries. A write replaces an array and never changes one, so a copy of the list is a snapshot.
    """

    def __init__(self) -> None:
        self.parts: list[Entries] = []
        self.size_bytes = 0
        self._unsorted: list[Entries] = []
        self._write_lock = threading.Lock()
        with _translate_errors():
            self._file = TemporaryFile(buffering=0)  # noqa: SIM115 - it lives until close()

    def close(self) -> None:
        """Delete the file. Any thread may call this."""
        with self._write_lock:  # A write must not reach another file that has taken the descriptor.
            self._file.close()

    def add(self, rows: Sequence[SpoolRow]) -> None:
        """Store some of the first rows, which may be in any order. Call :meth:`sort` after the last."""
        self._unsorted.append(self._append(rows))

    def sort(self) -> bytes | None:
        """Make the added rows readable. Return a key that occurs twice, if there is one."""
        entries = np.concatenate([np.empty((0, _ENTRY_COLUMNS), np.uint64), *self._unsorted])
        self._unsorted = []
        entries = entries[np.argsort(entries[:, 0])]
        tokens = entries[:, 0]
        boundaries = np.arange(1, 1 << _PART_BITS, dtype=np.uint64) << np.uint64(_PART_SHIFT)
        self.parts = np.split(entries, tokens.searchsorted(boundaries))
        keys: set[bytes] = set()
        for entry in entries[np.isin(tokens, tokens[1:][tokens[1:] == tokens[:-1]])]:
            key = self.read_header(entry).key
            if key in keys:
                return key
            keys.add(key)
        return None

    def put(self, rows: Sequence[Row], replaced: Iterable[RowHeader]) -> None:
        """Store rows unconditionally. ``replaced`` has the headers that are stored for their keys."""
        entries = self._append([(row.key, row.version, row.value) for row in rows])
        for header in replaced:
            number = header.token >> _PART_SHIFT
            index = self._find(self.parts[number], header)
            self.parts[number] = np.delete(self.parts[number], index, axis=0)
        numbers = entries[:, 0] >> np.uint64(_PART_SHIFT)
        for number in set(numbers.tolist()):
            part = np.concatenate([self.parts[number], entries[numbers == number]])
            self.parts[number] = part[np.argsort(part[:, 0], kind="stable")]

    def get_headers(self, rows: Sequence[Row]) -> dict[bytes, RowHeader]:
        """Return the headers that are stored at the tokens of ``rows``, by key."""
        parts = _select_tokens(self.parts, sorted(row.token for row in rows))
        return {header.key: header for entries in parts for header in map(self.read_header, entries)}

    def _find(self, part: Entries, header: RowHeader) -> int:
        """Return the index of a stored row in ``part``."""
        index = int(part[:, 0].searchsorted(np.uint64(header.token)))
        while self.read_header(part[index]).key != header.key:
            index += 1
        return index

    def read_header(self, entry: Entries) -> RowHeader:
        """Return the header of one entry, of shape (7,)."""
        token, version, _, _, offset, key_bytes, _ = entry.tolist()
        return RowHeader(token, self._read(offset, key_bytes), version, hashing.digest_bytes(entry[2:4]))

    def read_rows(self, entries: Entries) -> list[Row]:
        """Return the rows of ``entries``, after checking them against their digests."""
        rows = []
        with _translate_errors():
            for _, version, _, _, offset, key_bytes, value_bytes in entries.tolist():
                data = os.pread(self._file.fileno(), key_bytes + value_bytes, offset)
                rows.append(Row(data[:key_bytes], version, data[key_bytes:], deleted=not value_bytes))
        keys, values = [row.key for row in rows], [row.value for row in rows]
        if (hashing.row_digests(keys, entries[:, 1], entries[:, 6] == 0, values) != entries[:, 2:4]).any():
            raise StoreError(f"the temporary copy of the rows in {gettempdir()} (TMPDIR) is damaged")
        return rows

    def _read(self, offset: int, size_bytes: int) -> bytes:
        with _translate_errors():
            return os.pread(self._file.fileno(), size_bytes, offset)

    def _append(self, rows: Sequence[SpoolRow]) -> Entries:
        keys, version_list, values = zip(*rows, strict=True)
        versions = np.array(version_list, np.uint64)
        tokens = np.fromiter(map(hashing.token_of, keys), np.uint64)
        key_sizes, value_sizes = np.fromiter(map(len, keys), np.uint64), np.fromiter(map(len, values), np.uint64)
        sizes = key_sizes + value_sizes
        offsets = np.uint64(self.size_bytes) + sizes.cumsum() - sizes
        data = b"".join(map(bytes.__add__, keys, values))
        with _translate_errors(), self._write_lock:
            while data:  # A full disk causes a short write before it causes an error.
                written_bytes = os.pwrite(self._file.fileno(), data, self.size_bytes)
                data, self.size_bytes = data[written_bytes:], self.size_bytes + written_bytes
        digests = hashing.row_digests(keys, versions, value_sizes == 0, values)
        return np.column_stack((tokens, versions, digests, offsets, key_sizes, value_sizes))


class SpoolReader:
    """A snapshot of a spool."""

    def __init__(self, spool: Spool) -> None:
        self._spool, self._parts = spool, list(spool.parts)

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests of the rows in ``ranges``, without reading the file."""
        for token_range in ranges:
            for entries in self._select(token_range):
                yield RowDigests(entries[:, 0], entries[:, 1], entries[:, 2:4])

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:  # noqa: ARG002 - none is listed
        """Yield no tombstone, because a copy is never purged."""
        return iter(())

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """Yield the rows at the ascending ``tokens``, reading many at a time."""
        for entries in _select_tokens(self._parts, tokens):
            # Large values are read in small groups, because the caller may stop after one chunk.
            group_count = 1 + int(entries[:, 6].sum()) // CHUNK_BYTES_MAX
            for group in np.array_split(entries, group_count):
                yield from self._spool.read_rows(group)

    def close(self) -> None:
        """Do nothing, because a snapshot holds only memory."""

    def _select(self, token_range: TokenRange) -> Iterator[Entries]:
        for part in self._parts[token_range.first >> _PART_SHIFT : (token_range.last >> _PART_SHIFT) + 1]:
            start = part[:, 0].searchsorted(np.uint64(token_range.first))
            end = part[:, 0].searchsorted(np.uint64(token_range.last), "right")
            if start < end:
                yield part[start:end]
