"""Cells: a sketch of a table that SQL can make in one scan, and what two of them differ in.

An element is a row: the digest of its content and its key, 64 bits each (of a key that is no integer, the digest).
The digest chooses one cell in each of three groups; a cell has the count of its elements and the XOR of their digests,
keys and checks. The XOR of both tables' cells leaves the elements that only one of them has. A cell with just one of
those is known by its check; the element is taken out of its two other cells, which lays the next ones bare. As many
elements as three quarters of the cells are decoded so.

The sketches of :mod:`antientropy.core.sketch` need fewer bytes, but put each row into dozens of symbols by square
roots: no database could make them in the time of a scan.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil
from typing import Final

import numpy as np
from numpy.typing import NDArray

U64 = NDArray[np.uint64]

#: How a cell is packed by the databases, one group after the other.
CELL: Final = np.dtype([("counts", ">u2"), ("digests", ">u8"), ("keys", ">u8"), ("checks", ">u2")])
#: Each element lies in one cell of each.
GROUPS: Final = 3
#: Bits of the digest that choose the cell of a group, and so the most cells of one.
PLACE_BITS: Final = 20
#: The check of a digest: these bits of the product of its two halves.
HALF_MASK: Final = 2**31 - 1
CHECK_SHIFT: Final = 24
_COUNT_MASK: Final = np.uint64(2**16 - 1)


def size_for(elements: float) -> int:
    """The cells of each group that decode so many elements, in 99 of 100 cases."""
    return min(ceil(elements / (GROUPS * 0.75)) + 24, 1 << PLACE_BITS)


@dataclass(frozen=True, slots=True, eq=False)
class Elements:
    """Rows as columns of length n, in any order."""

    digests: U64
    keys: U64

    def __len__(self) -> int:
        """The number of rows."""
        return len(self.keys)

    @classmethod
    def concatenated(cls, some: Iterable[Elements]) -> Elements:
        """All of them."""
        parts = list(some) or [cls(np.empty(0, np.uint64), np.empty(0, np.uint64))]
        if len(parts) == 1:
            return parts[0]
        return cls(np.concatenate([one.digests for one in parts]), np.concatenate([one.keys for one in parts]))

    @classmethod
    def unpack(cls, packed: Iterable[bytes]) -> Elements:
        """Of digest and key of each row, 8 bytes each, as PostgreSQL and MySQL pack them."""
        pairs = (np.frombuffer(some, ">u8").reshape(-1, 2).T.astype(np.uint64) for some in packed)
        return cls.concatenated(cls(*columns) for columns in pairs).ordered()

    @property
    def total(self) -> tuple[int, int]:
        """The number of rows and the XOR of their digests."""
        return len(self), int(np.bitwise_xor.reduce(self.digests, initial=np.uint64(0)))

    def take(self, where: NDArray[np.bool_] | NDArray[np.int64]) -> Elements:
        """Some of them."""
        return Elements(self.digests[where], self.keys[where])

    def ordered(self) -> Elements:
        """The same by ascending keys."""
        return self if (self.keys[1:] >= self.keys[:-1]).all() else self.take(np.argsort(self.keys))

    def between(self, first: np.uint64, last: np.uint64) -> Elements:
        """Those with keys from the first to the last, when they are ordered."""
        where = slice(np.searchsorted(self.keys, first), np.searchsorted(self.keys, last, "right"))
        return Elements(self.digests[where], self.keys[where])

    def without(self, other: Elements) -> Elements:
        """Those that the other does not have; no key is twice in one table."""
        if not len(other):
            return self
        mine, theirs = self.ordered(), other.ordered()
        places = np.minimum(np.searchsorted(theirs.keys, mine.keys), len(theirs) - 1)
        return mine.take((theirs.keys[places] != mine.keys) | (theirs.digests[places] != mine.digests))


def among(keys: U64, others: U64) -> NDArray[np.bool_]:
    """Which keys are among the others. ``np.isin`` and the like take ten times as long for millions."""
    if not len(keys) or not len(others):
        return np.zeros(len(keys), np.bool_)
    ordered = np.sort(others)
    found: NDArray[np.bool_] = ordered[np.minimum(np.searchsorted(ordered, keys), len(ordered) - 1)] == keys
    return found


@dataclass(frozen=True, slots=True, eq=False)
class Cells:
    """``GROUPS * size`` cells, one group after the other."""

    counts: U64
    """Modulo 2**16."""
    digests: U64
    keys: U64
    checks: U64

    @property
    def size(self) -> int:
        """The cells of each group."""
        return len(self.counts) // GROUPS

    @classmethod
    def unpack(cls, data: bytes) -> Cells:
        """Of what a database packed as ``CELL``."""
        packed = np.frombuffer(data, CELL)
        return cls(*(packed[name].astype(np.uint64) for name in CELL.names or ()))

    @classmethod
    def of(cls, elements: Elements, size: int) -> Cells:
        """The cells of rows that are at hand."""
        made = cls(*(np.zeros(GROUPS * size, np.uint64) for _ in range(4)))
        made._put(elements, np.uint64(1))
        return made

    def minus(self, other: Cells) -> Cells:
        """The difference of two tables: rows of the other one count -1."""
        return Cells(
            (self.counts - other.counts) & _COUNT_MASK,
            self.digests ^ other.digests,
            self.keys ^ other.keys,
            self.checks ^ other.checks,
        )

    def estimate(self) -> float:
        """About how many rows only one of both tables has, when these cells are a difference.

        A cell's count is the sum of random signs, so the squares tell the number (Alon, Matias and Szegedy, 1996).
        """
        counts = self.counts.astype(np.uint16).view(np.int16).astype(np.float64).reshape(GROUPS, -1)
        surplus = abs(float(counts[0].sum()))
        spread = float(((counts - counts.mean(axis=1, keepdims=True)) ** 2).sum()) / GROUPS
        return max(surplus, spread)

    def decode(self) -> tuple[Elements, Elements] | None:
        """The rows that only the first table has, and those that only the second has; None if there are too many."""
        rest = Cells(self.counts.copy(), self.digests.copy(), self.keys.copy(), self.checks.copy())
        found: list[tuple[Elements, U64]] = []
        total = 0
        while True:
            elements, counts = rest._alone()
            if not len(elements):
                break
            total += len(elements)
            if total > len(rest.counts):  # a broken sketch would go round in circles
                return None
            rest._put(elements, (np.uint64(0) - counts) & _COUNT_MASK)
            found.append((elements, counts))
        if rest.counts.any() or rest.digests.any() or rest.keys.any():
            return None
        every = Elements.concatenated(elements for elements, _ in found)
        signs = np.concatenate([np.zeros(0, np.uint64), *(counts for _, counts in found)])
        return every.take(signs == 1), every.take(signs != 1)

    def _alone(self) -> tuple[Elements, U64]:
        """The elements of cells that hold just one, each once, and the counts: 1 or -1."""
        single = np.flatnonzero((self.counts == 1) | (self.counts == _COUNT_MASK))
        digests = self.digests[single]
        is_right = (_checks(digests) == self.checks[single]) & (
            _places(digests, single // self.size, self.size) == single
        )
        chosen = single[is_right]
        _, once = np.unique(self.digests[chosen], return_index=True)
        chosen = chosen[once]
        return Elements(self.digests[chosen], self.keys[chosen]), self.counts[chosen]

    def _put(self, elements: Elements, counts: U64 | np.uint64) -> None:
        checks = _checks(elements.digests)
        for group in range(GROUPS):
            cells = _places(elements.digests, np.int64(group), self.size)
            np.add.at(self.counts, cells, counts)
            np.bitwise_xor.at(self.digests, cells, elements.digests)
            np.bitwise_xor.at(self.keys, cells, elements.keys)
            np.bitwise_xor.at(self.checks, cells, checks)
        self.counts[:] &= _COUNT_MASK


def _checks(digests: U64) -> U64:
    """Not linear: the checks of several elements do not add up to that of their sum."""
    half = np.uint64(HALF_MASK)
    product: U64 = (digests & half) * ((digests >> np.uint64(33)) & half)
    return (product >> np.uint64(CHECK_SHIFT)) & _COUNT_MASK


def _places(digests: U64, group: NDArray[np.int64] | np.int64, size: int) -> NDArray[np.int64]:
    bits = (digests >> (group * PLACE_BITS).astype(np.uint64)).astype(np.int64) & ((1 << PLACE_BITS) - 1)
    return group * size + (bits * size >> PLACE_BITS)
