"""The interface through which a repair reads rows, from a row store or from the copy of an application's store."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from antientropy.core.rows import Row, RowDigests
from antientropy.core.tokens import TokenRange


class RowReader(Protocol):
    """A snapshot of rows. Close it promptly, because it may prevent a store from reusing old pages."""

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests of the rows in the ascending, disjoint `ranges`, as non-empty chunks in token order."""

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Yield the digests of the purgeable tombstones below `before_version`, as chunks, oldest first."""

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """Yield the rows at the ascending `tokens`, or raise ``StoreError`` if one is damaged."""

    def close(self) -> None:
        """Release the snapshot. Closing it again has no effect."""


class RowSource(Protocol):
    """A thread-safe set of rows that reports its changes to the replica that indexes it."""

    @property
    def value_bytes_max(self) -> int:
        """The size of the largest value that may be streamed, in bytes."""

    @property
    def row_count(self) -> int:
        """The number of rows, including tombstones."""

    @property
    def stored_bytes(self) -> int:
        """The storage space that the rows use, in bytes."""

    def read(self, on_open: Callable[[], None] = ...) -> RowReader:
        """Open a snapshot that contains exactly the changes that were reported before it called `on_open`."""
