"""What two tables differ in, and what to ask next to find it. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final, Self

import numpy as np

from antientropy.tables.iblt import U64, Elements, among
from antientropy.tables.schema import Field, Kind, Selection

#: A table is cut into so many parts, each with a digest: 12 kB from each database.
PARTS: Final = 4_096
#: Bytes of a part's digest.
PART_BYTES: Final = 3

#: Values of one row as text of their kinds, in the order of the selection; None is NULL.
RowText = tuple[str | None, ...]


@dataclass(frozen=True, slots=True, eq=False)
class TableDifference:
    """The rows that only one of two tables has as they are; a changed row is among both."""

    first: Elements
    second: Elements

    @classmethod
    def between(cls, first: Elements, second: Elements) -> Self:
        """Of all rows of both."""
        return cls(first.without(second), second.without(first))

    @classmethod
    def union(cls, some: Iterable[TableDifference]) -> Self:
        """Of several parts of the tables."""
        parts = list(some)
        return cls(
            Elements.concatenated(part.first for part in parts), Elements.concatenated(part.second for part in parts)
        )

    @property
    def changed(self) -> U64:
        """Keys of rows that both have, with other values."""
        return np.sort(self.first.keys[among(self.first.keys, self.second.keys)])

    @property
    def only_first(self) -> U64:
        """Keys that only the first table has."""
        return np.sort(self.first.keys[~among(self.first.keys, self.second.keys)])

    @property
    def only_second(self) -> U64:
        """Keys that only the second table has."""
        return np.sort(self.second.keys[~among(self.second.keys, self.first.keys)])

    @property
    def keys(self) -> U64:
        """All of them, ascending."""
        return np.sort(np.concatenate((self.first.keys, self.only_second)))

    def explains(self, first: tuple[int, int], second: tuple[int, int]) -> bool:
        """Whether two tables with these totals, rows and XOR of digests, differ in nothing else."""
        (rows, digests), (other_rows, other_digests) = self.first.total, self.second.total
        return first[0] - rows == second[0] - other_rows and first[1] ^ digests == second[1] ^ other_digests

    def cut(self, batches: Iterable[U64]) -> Iterator[TableDifference]:
        """What lies at each batch of its own keys, which are ascending."""
        first, second = self.first.ordered(), self.second.ordered()
        for keys in batches:
            yield TableDifference(first.between(keys[0], keys[-1]), second.between(keys[0], keys[-1]))

    def at(self, keys: U64) -> TableDifference:
        """What lies at these keys."""
        return TableDifference(*(side.take(among(side.keys, keys)) for side in (self.first, self.second)))

    def without(self, keys: U64) -> TableDifference:
        """What lies elsewhere."""
        return TableDifference(*(side.take(~among(side.keys, keys)) for side in (self.first, self.second)))

    def seen_again(self, now: TableDifference) -> tuple[TableDifference, TableDifference]:
        """Tell rows that differ as they did before from those that were written meanwhile and differ still.

        A row that one side wrote and the other has not got yet is no difference. It is none either if both looks see
        it so; therefore the pause between them must be longer than a replica needs.
        """
        moved = [
            one.without(other).keys
            for before, after in ((self.first, now.first), (self.second, now.second))
            for one, other in ((before, after), (after, before))
        ]
        written = np.concatenate(moved)
        return now.without(written), now.at(written)


@dataclass(frozen=True, slots=True)
class Parts:
    """How a table is cut: by ranges of its integer key, so that neighbours lie together; else by bits of the key."""

    span: tuple[int, int] | None = None
    """The least and the greatest key, if keys are integers."""
    is_whole: bool = True
    """Nothing lies outside."""

    @property
    def first(self) -> int:
        """The least key of the first part."""
        return self.span[0] if self.span else 0

    @property
    def width(self) -> int:
        """Keys of a range; 0 if bits decide, also where keys are too far apart for the arithmetic of databases."""
        if self.span is None or self.span[1] - self.span[0] >= 2**62:
            return 0
        return (self.span[1] - self.span[0]) // PARTS + 1


def is_exact(selection: Selection) -> bool:
    """Whether rows with other digests always have other values.

    Not so with JSON, where databases keep the order of names and the form of numbers, or do not; nor with floats, of
    which two kinds of databases may find different shortest texts.
    """
    kinds = {field.kind for field in selection.fields}
    return Kind.JSON not in kinds and (selection.own_hash or Kind.FLOAT not in kinds)


def differing(first: RowText, second: RowText, fields: Sequence[Field]) -> tuple[str, ...]:
    """The names of the columns whose values differ."""
    return tuple(
        field.name
        for field, mine, theirs in zip(fields, first, second, strict=True)
        if mine != theirs and not _same_value(mine, theirs, field)
    )


def _same_value(first: str | None, second: str | None, field: Field) -> bool:
    if first is None or second is None:
        return False
    try:
        if field.kind is Kind.JSON:
            one, other = (json.loads(text, parse_float=Decimal, parse_int=Decimal) for text in (first, second))
            return bool(one == other)
        return field.kind is Kind.FLOAT and float(first) == float(second)
    except ValueError:
        return False
