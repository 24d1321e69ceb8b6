"""The rules within one write transaction of any row store: which rows it admits, and which of those win."""

from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import NamedTuple, Protocol

from antientropy.core import hashing
from antientropy.core.rows import Changes, Row
from antientropy.stores.enforcement import EnforcedWatermarks


class RowHeader(NamedTuple):
    """Everything that a store keeps about a row apart from its value.

    Args:
        token: The token of the key, from 0 to 2**64 - 1.
        key: The key of the row.
        version: The version of the row, from 0 to 2**64 - 1.
        digest: The 16-byte digest that the row had when it was written.
    """

    token: int
    key: bytes
    version: int
    digest: bytes

    @property
    def deleted(self) -> bool:
        """True if the row is a tombstone, which is the first bit of its digest."""
        return self.digest[0] >= 0x80


class StoreTransaction(Protocol):
    """The storage primitives that :class:`.RowStore` uses within one write transaction.

    Only one transaction is open at a time, and it sees its own writes. No iterator is resumed after a write.
    """

    def get_header(self, token: int, key: bytes) -> RowHeader | None:
        """Return the header of a row, or None if the key is not stored."""

    def iter_tombstones(self, after: RowHeader | None) -> Iterable[RowHeader]:
        """Return the headers of the tombstones that follow `after`, ordered by ``(version, token)``."""

    def put(self, header: RowHeader, row: Row, previous: RowHeader | None) -> None:
        """Store a row unconditionally. `previous` is the header of the row that it replaces."""

    def delete(self, header: RowHeader) -> None:
        """Remove a row without leaving a tombstone."""

    def put_metadata(self, name: str, value: bytes) -> None:
        """Store a metadata entry, replacing any previous value."""


def admit_rows(
    transaction: StoreTransaction,
    watermarks: EnforcedWatermarks,
    rows: Iterable[Row],
    write_backs: Iterable[Row],
    rejected: list[Row],
) -> Iterator[Row]:
    """Yield the rows that `watermarks` admit. Add the others to `rejected`, unless they lose to the stored rows."""
    for candidates, is_too_old in (rows, watermarks.is_fenced), (write_backs, watermarks.is_expired):
        for row in candidates:
            token = hashing.token_of(row.key)
            if watermarks.is_closed(token):
                rejected.append(row)
            elif not is_too_old(token, row.version):
                yield row
            elif _is_newer(row.version, row.digest, transaction.get_header(token, row.key)):
                rejected.append(row)


def _is_newer(version: int, digest: bytes, stored: RowHeader | None) -> bool:
    return stored is None or (version, digest) > (stored.version, stored.digest)


def put_each(transaction: StoreTransaction, rows: Iterable[Row]) -> Changes:
    """Store each row that wins before the next one is taken from `rows`, and return the changes."""
    added: list[RowHeader] = []
    removed: list[RowHeader] = []
    for row in rows:
        header = RowHeader(row.token, row.key, row.version, row.digest)
        previous = transaction.get_header(header.token, header.key)
        if _is_newer(header.version, header.digest, previous):
            transaction.put(header, row, previous)
            added.append(header)
            if previous is not None:
                removed.append(previous)
    return list_changes(added, removed)


def list_changes(added: list[RowHeader], removed: list[RowHeader]) -> Changes:
    """Return the changes that a store reports to its listener."""
    if not added and not removed:
        return Changes.empty()
    tokens, _, versions, digests = zip(*added, *removed, strict=True)
    return Changes.from_lists(tokens, versions, digests, [1] * len(added) + [-1] * len(removed))


def take_older(tombstones: Iterable[RowHeader], before_version: int) -> Iterator[RowHeader]:
    """Return the leading tombstones whose version is below `before_version`."""
    return takewhile(lambda header: header.version < before_version, tombstones)
