"""Represents the difference between two tables and the segments used to locate it. This module does no I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final, Self

import numpy as np

from antientropy.tables.iblt import U64, Elements, is_in
from antientropy.tables.schema import Field, Kind, Selection

#: The number of segments that a table is divided into. Their digests amount to 12 kB from each database.
SEGMENTS: Final = 4_096
#: The size of one segment digest in bytes.
SEGMENT_DIGEST_BYTES: Final = 3

#: The values of one row as text, in the order of the selection's fields. None represents NULL.
RowText = tuple[str | None, ...]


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


def has_canonical_text(selection: Selection) -> bool:
    """Return True if rows with different digests are guaranteed to have different values.

    This is not the case for JSON, because only some databases preserve key order and number formatting. Nor is it the
    case for floats in different database systems, which may format the same value differently.
    """
    kinds = {field.kind for field in selection.fields}
    return Kind.JSON not in kinds and (selection.use_native_hash or Kind.FLOAT not in kinds)


def find_differing_columns(first: RowText, second: RowText, fields: Sequence[Field]) -> tuple[str, ...]:
    """Return the names of the columns whose values differ between two rows."""
    return tuple(
        field.name
        for field, first_value, second_value in zip(fields, first, second, strict=True)
        if first_value != second_value and not _is_same_value(first_value, second_value, field)
    )


def _is_same_value(first: str | None, second: str | None, field: Field) -> bool:
    if first is None or second is None:
        return False
    try:
        if field.kind is Kind.JSON:
            first_json, second_json = (
                json.loads(text, parse_float=Decimal, parse_int=Decimal) for text in (first, second)
            )
            return bool(first_json == second_json)
        return field.kind is Kind.FLOAT and float(first) == float(second)
    except ValueError:
        return False
