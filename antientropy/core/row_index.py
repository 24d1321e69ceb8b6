"""An immutable index of the rows in a store, without their values.

Each row is one *record*: its token, version, digest, size and key in a single ``bytes``, which takes about 85 bytes
besides the key. Records are kept in sorted chunks. A change copies only its own chunks and the list of chunks, so a
snapshot is a reference, and a reader needs no lock.
"""

import struct
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from operator import add, itemgetter
from typing import Final, Self

import numpy as np

from antientropy.core import hashing
from antientropy.core.rows import RowBatch, RowDigests
from antientropy.core.tokens import TokenRange

HEADER: Final = struct.Struct(">QQ16sI")
"""The start of a record: the token, the version, the digest, and the size of the key and the value."""
_COLUMNS: Final = np.dtype([("token", ">u8"), ("version", ">u8"), ("digest", ">u8", 2), ("size", ">u4")])
_CHUNK_RECORDS: Final = 512

get_key: Final[Callable[[bytes], bytes]] = itemgetter(slice(HEADER.size, None))
get_digest: Final[Callable[[bytes], bytes]] = itemgetter(slice(16, 32))
_get_header: Final = itemgetter(slice(HEADER.size))


def build_records(batch: RowBatch) -> list[bytes]:
    """Return the record of each row in ``batch``."""
    columns, headers = np.empty(len(batch), _COLUMNS), batch.headers
    columns["token"], columns["version"], columns["digest"] = headers.tokens, headers.versions, headers.digests
    columns["size"] = np.fromiter(map(add, map(len, batch.keys), map(len, batch.values)), np.uint32, len(batch))
    return list(map(add, columns.view(f"V{HEADER.size}").tolist(), batch.keys))


def to_digests(records: Iterable[bytes]) -> RowDigests:
    """Return the tokens, versions and digests of ``records``."""
    columns = np.frombuffer(b"".join(map(_get_header, records)), _COLUMNS)
    return RowDigests(*(columns[name].astype(np.uint64) for name in ("token", "version", "digest")))


def get_size(record: bytes) -> int:
    """Return the size of the key and the value of a row."""
    return int.from_bytes(record[HEADER.size - 4 : HEADER.size], "big")


def get_fingerprint(record: bytes | None) -> int:
    """Return the low half of the digest, or 0 for no row."""
    return 0 if record is None else int.from_bytes(record[24:32], "big")


def is_tombstone(record: bytes) -> bool:
    """Return the first bit of the digest."""
    return record[16] >= 0x80


def _order_by_version(record: bytes) -> bytes:
    return record[8:16] + record


@dataclass(frozen=True, slots=True)
class _SortedRecords:
    chunks: list[list[bytes]]
    """The records in ascending order. Only the last chunk may be empty."""
    bounds: list[bytes]
    """For each chunk but the last, a sort key that none of its records exceeds, and that all later ones do."""
    order: Callable[[bytes], bytes] | None

    @classmethod
    def build(cls, records: list[bytes], order: Callable[[bytes], bytes] | None = None) -> Self:
        records.sort(key=order)
        chunks = [records[start : start + _CHUNK_RECORDS] for start in range(0, len(records) + 1, _CHUNK_RECORDS)]
        return cls(chunks, [(order or bytes)(chunk[-1]) for chunk in chunks[:-1]], order)

    def iter_from(self, start: bytes) -> Iterator[bytes]:
        chunks, number = self.chunks, bisect_left(self.bounds, start)
        first = islice(chunks[number], bisect_left(chunks[number], start, key=self.order), None)
        return chain(first, chain.from_iterable(map(chunks.__getitem__, range(number + 1, len(chunks)))))

    def replace(self, removed: Collection[bytes], added: Collection[bytes]) -> Self:
        if not (removed or added):
            return self
        chunks, bounds, order, copied = self.chunks.copy(), self.bounds.copy(), self.order or bytes, set()
        for position, record in enumerate(chain(removed, added)):
            if (number := bisect_left(bounds, order(record))) not in copied:
                copied.add(number)
                chunks[number] = chunks[number].copy()
            if position < len(removed):
                del chunks[number][bisect_left(chunks[number], order(record), key=self.order)]
            else:
                insort(chunks[number], record, key=self.order)
        for number in sorted(copied, reverse=True):
            if len(chunks[number]) > 2 * _CHUNK_RECORDS:
                parts = self.build(chunks[number][:-1], self.order)
                parts.chunks[-1].append(chunks[number][-1])
                chunks[number : number + 1], bounds[number:number] = parts.chunks, parts.bounds
            elif not chunks[number] and number < len(bounds):
                del chunks[number], bounds[number]
        return type(self)(chunks, bounds, self.order)


@dataclass(frozen=True, slots=True)
class RowIndex:
    """The records of all rows, and their totals."""

    _rows: _SortedRecords
    _tombstones: _SortedRecords
    row_count: int = 0
    tombstone_count: int = 0
    stored_bytes: int = 0

    @classmethod
    def build(cls, records: list[bytes], tombstones: list[bytes], stored_bytes: int) -> Self:
        """Return the index of ``records``, which include ``tombstones``. This sorts both lists."""
        rows, by_version = _SortedRecords.build(records), _SortedRecords.build(tombstones, _order_by_version)
        return cls(rows, by_version, len(records), len(tombstones), stored_bytes)

    @classmethod
    def from_records(cls, records: list[bytes]) -> Self:
        """Return the index of ``records``, which it sorts."""
        return cls.build(records, [*filter(is_tombstone, records)], sum(map(get_size, records)))

    def replace(self, removed: Sequence[bytes], added: Sequence[bytes]) -> Self:
        """Return the index without the records ``removed``, and with the records ``added``."""
        old_tombstones, new_tombstones = [*filter(is_tombstone, removed)], [*filter(is_tombstone, added)]
        return type(self)(
            self._rows.replace(removed, added),
            self._tombstones.replace(old_tombstones, new_tombstones),
            self.row_count + len(added) - len(removed),
            self.tombstone_count + len(new_tombstones) - len(old_tombstones),
            self.stored_bytes + sum(map(get_size, added)) - sum(map(get_size, removed)),
        )

    def find(self, key: bytes) -> bytes | None:
        """Return the record of ``key``, or None."""
        token = hashing.token_of(key).to_bytes(8, "big")
        for record in self._rows.iter_from(token):
            if not record.startswith(token):
                break
            if get_key(record) == key:
                return record
        return None

    def iter_range(self, token_range: TokenRange) -> Iterator[bytes]:
        """Return the records of a range in token order."""
        end = token_range.last.to_bytes(8, "big") + b"\xff" * HEADER.size
        return takewhile(end.__gt__, self._rows.iter_from(token_range.first.to_bytes(8, "big")))

    def iter_tombstones(self, after: tuple[int, int] | None = None) -> Iterator[bytes]:
        """Return the records of the tombstones that follow a version and a token, in that order."""
        return self._tombstones.iter_from(b"" if after is None else struct.pack(">QQ", *after) + b"\xff" * HEADER.size)
