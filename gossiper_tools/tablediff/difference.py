"""Represents the difference between two tables and the segments used to locate it. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from gossiper_tools.tablediff.iblt import U64, Elements, is_in

#: The number of segments that a table is divided into. Their digests amount to 12 kB from each database.
SEGMENTS: Final = 4_096
#: The size of one segment digest in bytes.
SEGMENT_DIGEST_BYTES: Final = 3


@dataclass(frozen=True, slots=True, eq=False)
class TableDifference:
    """The elements that are in only one of two tables. A changed row appears on both sides with different digests."""

    first: Elements
    second: Elements

    @classmethod
    def from_elements(cls, first: Elements, second: Elements) -> Self:
        """Compute the difference between two complete sets of elements."""
        return cls(first.exclude(second), second.exclude(first))

    @classmethod
    def union(cls, differences: Iterable[TableDifference]) -> Self:
        """Combine the differences of disjoint sets of rows."""
        parts = list(differences)
        return cls(
            Elements.concatenate(part.first for part in parts), Elements.concatenate(part.second for part in parts)
        )

    @property
    def changed(self) -> U64:
        """The sorted keys of the rows that exist in both tables with different values."""
        return np.sort(self.first.keys[is_in(self.first.keys, self.second.keys)])

    @property
    def only_first(self) -> U64:
        """The sorted keys of the rows that exist only in the first table."""
        return np.sort(self.first.keys[~is_in(self.first.keys, self.second.keys)])

    @property
    def only_second(self) -> U64:
        """The sorted keys of the rows that exist only in the second table."""
        return np.sort(self.second.keys[~is_in(self.second.keys, self.first.keys)])

    @property
    def keys(self) -> U64:
        """The sorted keys of all rows that differ."""
        return np.sort(np.concatenate((self.first.keys, self.only_second)))

    def swap_sides(self) -> TableDifference:
        """Return the difference with the second table first."""
        return TableDifference(self.second, self.first)

    def accounts_for(self, first_totals: tuple[int, int], second_totals: tuple[int, int]) -> bool:
        """Return True if this difference accounts for the mismatch in the tables' totals (row count and digest XOR)."""
        (first_count, first_xor), (second_count, second_xor) = self.first.totals, self.second.totals
        return (
            first_totals[0] - first_count == second_totals[0] - second_count
            and first_totals[1] ^ first_xor == second_totals[1] ^ second_xor
        )

    def split_by_keys(self, batches: Iterable[U64]) -> Iterator[TableDifference]:
        """Split this difference into one part per batch of keys. Batches must be consecutive slices of :attr:`keys`."""
        first, second = self.first.sort_by_key(), self.second.sort_by_key()
        for keys in batches:
            yield TableDifference(first.slice_by_key(keys[0], keys[-1]), second.slice_by_key(keys[0], keys[-1]))

    def select_keys(self, keys: U64) -> TableDifference:
        """Return the part of this difference whose keys are in ``keys``."""
        return TableDifference(*(side.take(is_in(side.keys, keys)) for side in (self.first, self.second)))

    def exclude_keys(self, keys: U64) -> TableDifference:
        """Return the part of this difference whose keys are not in ``keys``."""
        return TableDifference(*(side.take(~is_in(side.keys, keys)) for side in (self.first, self.second)))

    def split_by_stability(self, current: TableDifference) -> tuple[TableDifference, TableDifference]:
        """Return ``current`` split into stable rows and rows that changed after this difference was computed.

        A write that has not been replicated yet is not a real difference, but it is reported as one if it is still
        pending at both checks. The pause between the two checks must therefore be longer than the replication lag.
        """
        changed_key_arrays = [
            left.exclude(right).keys
            for before, after in ((self.first, current.first), (self.second, current.second))
            for left, right in ((before, after), (after, before))
        ]
        changed_keys = np.concatenate(changed_key_arrays)
        return current.exclude_keys(changed_keys), current.select_keys(changed_keys)


@dataclass(frozen=True, slots=True)
class SegmentLayout:
    """The assignment of rows to segments.

    Integer keys are split into ranges, which keeps adjacent rows together. Other keys are split by their low bits.
    """

    key_range: tuple[int, int] | None = None
    """The lowest and the highest key to scan, or None if the keys are not integers."""
    covers_table: bool = True
    """Whether ``key_range`` includes every row of the table."""

    @property
    def first_key(self) -> int:
        """The lowest key of the first segment."""
        return self.key_range[0] if self.key_range else 0

    @property
    def width(self) -> int:
        """The number of keys per segment, or 0 if rows are assigned by the low bits of their keys.

        The low bits are also used if the key range is so wide that it would overflow the databases' arithmetic.
        """
        if self.key_range is None or self.key_range[1] - self.key_range[0] >= 2**62:
            return 0
        return (self.key_range[1] - self.key_range[0]) // SEGMENTS + 1
