"""Implements an invertible Bloom lookup table (IBLT) that a database can build in SQL with a single scan.

Each element represents a row by a 64-bit digest of its content and a 64-bit key. Non-integer keys are hashed. The
digest selects one cell in each of three subtables. A cell holds the number of its elements and the XOR of their
digests, keys and checksums.

Subtracting the IBLTs of two tables leaves the elements that are in only one of them. A pure cell, which holds exactly
one element, is recognized by its checksum. Removing that element from its other two cells makes further cells pure.
This peeling decodes up to three elements for every four cells. See Goodrich and Mitzenmacher, "Invertible Bloom Lookup
Tables" (2011).

The sketches in :mod:`antientropy.core.sketch` are smaller, but they map each row to dozens of symbols using square
roots, which no database could compute in the time of one scan.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import ceil
from typing import Final

import numpy as np
from numpy.typing import NDArray

U64 = NDArray[np.uint64]

#: The binary layout of one cell, as packed by the databases. Subtables are stored consecutively.
CELL_DTYPE: Final = np.dtype([("counts", ">u2"), ("digests", ">u8"), ("keys", ">u8"), ("checksums", ">u2")])
#: The number of subtables. Each element is stored in one cell of each subtable.
SUBTABLES: Final = 3
#: The number of digest bits that select a cell within a subtable, which also limits the size of a subtable.
CELL_INDEX_BITS: Final = 20
#: The mask for each of the two 31-bit halves of a digest. The checksum is taken from their product.
HALF_MASK: Final = 2**31 - 1
#: The position of the 16-bit checksum within that product.
CHECKSUM_SHIFT: Final = 24
_COUNT_MASK: Final = np.uint64(2**16 - 1)


def choose_subtable_size(element_count: float) -> int:
    """Return the number of cells per subtable needed to decode ``element_count`` elements with 99% probability."""
    return min(ceil(element_count / (SUBTABLES * 0.75)) + 24, 1 << CELL_INDEX_BITS)


@dataclass(frozen=True, slots=True, eq=False)
class Elements:
    """The digests and keys of a set of rows, as two parallel arrays in any order."""

    digests: U64
    keys: U64

    def __len__(self) -> int:
        """Return the number of elements."""
        return len(self.keys)

    @classmethod
    def concatenate(cls, chunks: Iterable[Elements]) -> Elements:
        """Concatenate ``chunks`` into a single set of elements."""
        parts = list(chunks) or [cls(np.empty(0, np.uint64), np.empty(0, np.uint64))]
        if len(parts) == 1:
            return parts[0]
        return cls(np.concatenate([part.digests for part in parts]), np.concatenate([part.keys for part in parts]))

    @classmethod
    def from_pairs(cls, pairs: Iterable[tuple[int, int]]) -> Elements:
        """Collect (digest, key) pairs."""
        return cls(*np.array(list(pairs), np.uint64).reshape(-1, 2).T.copy())

    @classmethod
    def unpack(cls, packed: Iterable[bytes]) -> Elements:
        """Decode the big-endian (digest, key) pairs that PostgreSQL and MySQL return, and sort them by key."""
        pairs = (np.frombuffer(chunk, ">u8").reshape(-1, 2).T.astype(np.uint64) for chunk in packed)
        return cls.concatenate(cls(*columns) for columns in pairs).sort_by_key()

    @property
    def totals(self) -> tuple[int, int]:
        """The number of rows and the XOR of their digests."""
        return len(self), int(np.bitwise_xor.reduce(self.digests, initial=np.uint64(0)))

    def take(self, selector: NDArray[np.bool_] | NDArray[np.int64]) -> Elements:
        """Return the elements selected by a Boolean mask or an index array."""
        return Elements(self.digests[selector], self.keys[selector])

    def sort_by_key(self) -> Elements:
        """Return the elements in ascending key order."""
        return self if (self.keys[1:] >= self.keys[:-1]).all() else self.take(np.argsort(self.keys))

    def slice_by_key(self, first: np.uint64, last: np.uint64) -> Elements:
        """Return the elements with keys from ``first`` to ``last``, inclusive. The elements must be sorted by key."""
        key_slice = slice(np.searchsorted(self.keys, first), np.searchsorted(self.keys, last, "right"))
        return Elements(self.digests[key_slice], self.keys[key_slice])

    def get_digests(self, keys: U64) -> dict[int, int]:
        """Return the digest of each of ``keys`` that is present. Both the elements and ``keys`` must be sorted."""
        indices = np.searchsorted(self.keys, keys)
        indices = indices[indices < len(self)]
        found = self.take(indices[self.keys[indices] == keys[: len(indices)]])
        return dict(zip(found.keys.tolist(), found.digests.tolist(), strict=True))

    def exclude(self, other: Elements) -> Elements:
        """Return the elements that are not in ``other``. Keys must be unique within each set."""
        if not len(other):
            return self
        left, right = self.sort_by_key(), other.sort_by_key()
        indices = np.minimum(np.searchsorted(right.keys, left.keys), len(right) - 1)
        return left.take((right.keys[indices] != left.keys) | (right.digests[indices] != left.digests))


def is_in(keys: U64, candidates: U64) -> NDArray[np.bool_]:
    """Return a Boolean mask of the ``keys`` that are in ``candidates``.

    This is equivalent to ``np.isin``, but 10 times as fast for millions of keys.
    """
    if not len(keys) or not len(candidates):
        return np.zeros(len(keys), np.bool_)
    sorted_candidates = np.sort(candidates)
    mask: NDArray[np.bool_] = (
        sorted_candidates[np.minimum(np.searchsorted(sorted_candidates, keys), len(sorted_candidates) - 1)] == keys
    )
    return mask


@dataclass(frozen=True, slots=True, eq=False)
class Iblt:
    """An IBLT of ``SUBTABLES * size`` cells, stored as parallel arrays in which the subtables are contiguous."""

    counts: U64
    """The number of elements in each cell, modulo 2**16."""
    digests: U64
    keys: U64
    checksums: U64

    @property
    def size(self) -> int:
        """The number of cells in each subtable."""
        return len(self.counts) // SUBTABLES

    @classmethod
    def unpack(cls, data: bytes) -> Iblt:
        """Decode the cells that a database packed in the ``CELL_DTYPE`` layout."""
        packed_cells = np.frombuffer(data, CELL_DTYPE)
        return cls(*(packed_cells[name].astype(np.uint64) for name in CELL_DTYPE.names or ()))

    @classmethod
    def from_elements(cls, elements: Elements, size: int) -> Iblt:
        """Build an IBLT with ``size`` cells per subtable from elements in memory."""
        table = cls(*(np.zeros(SUBTABLES * size, np.uint64) for _ in range(4)))
        table._insert(elements, np.uint64(1))
        return table

    def subtract(self, other: Iblt) -> Iblt:
        """Return the difference of two IBLTs, in which each element of ``other`` counts as -1."""
        return Iblt(
            (self.counts - other.counts) & _COUNT_MASK,
            self.digests ^ other.digests,
            self.keys ^ other.keys,
            self.checksums ^ other.checksums,
        )

    def estimate_difference(self) -> float:
        """Return the estimated number of elements in an IBLT that is the result of :meth:`subtract`.

        Each cell's count is a sum of random signs, so the sum of the squared counts estimates the number of elements
        (Alon, Matias and Szegedy, 1996).
        """
        counts = self.counts.astype(np.uint16).view(np.int16).astype(np.float64).reshape(SUBTABLES, -1)
        count_difference = abs(float(counts[0].sum()))
        squared_deviations = float(((counts - counts.mean(axis=1, keepdims=True)) ** 2).sum()) / SUBTABLES
        return max(count_difference, squared_deviations)

    def decode(self) -> tuple[Elements, Elements] | None:
        """Return the elements unique to each of the two tables, or None if the IBLT is too full to decode."""
        remainder = Iblt(self.counts.copy(), self.digests.copy(), self.keys.copy(), self.checksums.copy())
        peeled_batches: list[tuple[Elements, U64]] = []
        peeled_count = 0
        while True:
            elements, counts = remainder._find_pure_cells()
            if not len(elements):
                break
            peeled_count += len(elements)
            if peeled_count > len(remainder.counts):  # A corrupt IBLT would otherwise loop forever.
                return None
            remainder._insert(elements, (np.uint64(0) - counts) & _COUNT_MASK)
            peeled_batches.append((elements, counts))
        if remainder.counts.any() or remainder.digests.any() or remainder.keys.any():
            return None
        all_elements = Elements.concatenate(elements for elements, _ in peeled_batches)
        signs = np.concatenate([np.zeros(0, np.uint64), *(counts for _, counts in peeled_batches)])
        return all_elements.take(signs == 1), all_elements.take(signs != 1)

    def _find_pure_cells(self) -> tuple[Elements, U64]:
        """Return the distinct elements of all pure cells, and their counts (1 or -1)."""
        candidates = np.flatnonzero((self.counts == 1) | (self.counts == _COUNT_MASK))
        digests = self.digests[candidates]
        is_pure = (_compute_checksums(digests) == self.checksums[candidates]) & (
            _compute_cell_indices(digests, candidates // self.size, self.size) == candidates
        )
        pure_cells = candidates[is_pure]
        _, first_occurrences = np.unique(self.digests[pure_cells], return_index=True)
        pure_cells = pure_cells[first_occurrences]
        return Elements(self.digests[pure_cells], self.keys[pure_cells]), self.counts[pure_cells]

    def _insert(self, elements: Elements, counts: U64 | np.uint64) -> None:
        checksums = _compute_checksums(elements.digests)
        for subtable in range(SUBTABLES):
            cells = _compute_cell_indices(elements.digests, np.int64(subtable), self.size)
            np.add.at(self.counts, cells, counts)
            np.bitwise_xor.at(self.digests, cells, elements.digests)
            np.bitwise_xor.at(self.keys, cells, elements.keys)
            np.bitwise_xor.at(self.checksums, cells, checksums)
        self.counts[:] &= _COUNT_MASK


def _compute_checksums(digests: U64) -> U64:
    """Return a 16-bit checksum of each digest. It is nonlinear, so a cell with several elements fails the check."""
    half_mask = np.uint64(HALF_MASK)
    product: U64 = (digests & half_mask) * ((digests >> np.uint64(33)) & half_mask)
    return (product >> np.uint64(CHECKSUM_SHIFT)) & _COUNT_MASK


def _compute_cell_indices(digests: U64, subtable: NDArray[np.int64] | np.int64, size: int) -> NDArray[np.int64]:
    bits = (digests >> (subtable * CELL_INDEX_BITS).astype(np.uint64)).astype(np.int64) & ((1 << CELL_INDEX_BITS) - 1)
    return subtable * size + (bits * size >> CELL_INDEX_BITS)
