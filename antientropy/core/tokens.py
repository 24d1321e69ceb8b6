"""Tokens, token ranges, and the mapping between tokens and tree nodes.

A token is ``xxh3_64(key)``, from 0 to 2**64 - 1. Ranges include both ends and never wrap around. Cassandra's ranges
exclude their start and may wrap, so code that uses that form must convert it at the boundary.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

TOKEN_BITS: Final = 64
TOKEN_MAX: Final = 2**TOKEN_BITS - 1
#: The number of token bits per tree level, which gives a fan-out of 16.
LEVEL_BITS: Final = 4
#: The tree level whose nodes are called buckets. Precomputed sketches, progress and watermarks are kept per bucket.
BUCKET_LEVEL: Final = 2
BUCKET_BITS: Final = LEVEL_BITS * BUCKET_LEVEL
BUCKETS: Final = 1 << BUCKET_BITS
#: The right shift that turns a token into the number of its bucket.
BUCKET_SHIFT: Final = TOKEN_BITS - BUCKET_BITS


@dataclass(frozen=True, slots=True, order=True)
class TokenRange:
    """A range of tokens that includes both of its ends.

    Args:
        first: The first token, from 0 to 2**64 - 1.
        last: The last token, from `first` to 2**64 - 1.

    Raises:
        ValueError: A token is out of bounds, or `first` is greater than `last`.

    Example:
        >>> from antientropy import TokenRange
        >>> lower_half = TokenRange(0, 2**63 - 1)
        >>> lower_half.contains(42)
        True
        >>> print(lower_half)
        0000000000000000-7fffffffffffffff
    """

    first: int
    last: int

    def __post_init__(self) -> None:
        if not 0 <= self.first <= self.last <= TOKEN_MAX:
            raise ValueError(f"invalid token range {self.first} to {self.last}: expected 0 <= first <= last < 2**64")

    @classmethod
    def full(cls) -> TokenRange:
        """Create the range of all tokens.

        Returns:
            The range from 0 to 2**64 - 1.
        """
        return cls(0, TOKEN_MAX)

    @property
    def is_full(self) -> bool:
        """True if the range contains every token."""
        return self.first == 0 and self.last == TOKEN_MAX

    def contains(self, token: int) -> bool:
        """Check whether the range contains a token.

        Args:
            token: The token to check.

        Returns:
            True if ``first <= token <= last``.
        """
        return self.first <= token <= self.last

    def contains_each(self, tokens: NDArray[np.uint64]) -> NDArray[np.bool_]:
        """Check which of the given tokens are in the range.

        Args:
            tokens: The tokens to check. Shape (n,), dtype uint64.

        Returns:
            A mask of the tokens in the range. Shape (n,), dtype bool.
        """
        is_inside: NDArray[np.bool_] = (tokens >= np.uint64(self.first)) & (tokens <= np.uint64(self.last))
        return is_inside

    def intersection(self, other: TokenRange) -> TokenRange | None:
        """Intersect this range with another.

        Args:
            other: The other range.

        Returns:
            The tokens that are in both ranges, or None if the ranges are disjoint.
        """
        first, last = max(self.first, other.first), min(self.last, other.last)
        return TokenRange(first, last) if first <= last else None

    def __str__(self) -> str:
        """Format the range in hexadecimal, as nodetool prints it."""
        return f"{self.first:016x}-{self.last:016x}"


def node_range(level: int, index: int) -> TokenRange:
    """Return the token range of tree node `index` at `level`."""
    shift = TOKEN_BITS - LEVEL_BITS * level
    return TokenRange(index << shift, ((index + 1) << shift) - 1)


#: The token range of each bucket.
BUCKET_RANGES: Final = tuple(node_range(BUCKET_LEVEL, bucket) for bucket in range(BUCKETS))


def node_span(token_range: TokenRange, level: int) -> tuple[int, int]:
    """Return the first and last tree nodes at `level` that overlap the range."""
    shift = TOKEN_BITS - LEVEL_BITS * level
    return token_range.first >> shift, token_range.last >> shift


def find_edges(token_range: TokenRange, level: int) -> list[TokenRange]:
    """Return the parts of a range that only partially cover a node on `level`. There are at most two."""
    edges = []
    for node in sorted(set(node_span(token_range, level))):
        node_tokens = node_range(level, node)
        part = node_tokens.intersection(token_range)
        if part is not None and part != node_tokens:
            edges.append(part)
    return edges


def nodes_for_tokens(tokens: NDArray[np.uint64], bits: int) -> NDArray[np.int64]:
    """Return the index of the node that contains each token, which is the token's top `bits` bits."""
    if not bits:
        return np.zeros(len(tokens), np.int64)
    return (tokens >> np.uint64(TOKEN_BITS - bits)).astype(np.int64)


def last_token(bits: int, node: int) -> int:
    """Return the last token of `node`, which is identified by a token prefix of `bits` bits."""
    return ((node + 1) << (TOKEN_BITS - bits)) - 1


def overlapping_nodes(bits: int, token_range: TokenRange) -> NDArray[np.int64]:
    """Return all nodes with a prefix of `bits` bits that overlap the range."""
    shift = TOKEN_BITS - bits
    return np.arange(token_range.first >> shift, (token_range.last >> shift) + 1)


def ranges_for_nodes(bits: int, nodes: NDArray[np.int64], within: TokenRange) -> list[TokenRange]:
    """Return the token ranges of ascending `nodes`, clipped to `within`. Adjacent nodes form a single range."""
    if not len(nodes):
        return []
    shift = TOKEN_BITS - bits
    breaks = np.flatnonzero(np.diff(nodes) != 1)
    firsts = nodes[np.concatenate(([0], breaks + 1))].tolist()
    lasts = nodes[np.concatenate((breaks, [len(nodes) - 1]))].tolist()
    spans = [TokenRange(first << shift, ((last + 1) << shift) - 1) for first, last in zip(firsts, lasts, strict=True)]
    return [overlap for span in spans if (overlap := span.intersection(within)) is not None]


def clip_ranges(ranges: Sequence[TokenRange], within: TokenRange) -> list[TokenRange]:
    """Return the parts of `ranges` that are inside `within`."""
    first, last = within.first, within.last
    return [
        part if first <= part.first and part.last <= last else TokenRange(max(first, part.first), min(last, part.last))
        for part in ranges
        if part.first <= last and first <= part.last
    ]


def subtract(token_range: TokenRange, parts: Sequence[TokenRange]) -> list[TokenRange]:
    """Return what remains of a range after removing `parts`, which must be ascending and may overlap."""
    remainder, first = [], token_range.first
    for part in clip_ranges(parts, token_range):
        if part.first > first:
            remainder.append(TokenRange(first, part.first - 1))
        first = max(first, part.last + 1)
    if first <= token_range.last:
        remainder.append(TokenRange(first, token_range.last))
    return remainder


def compute_token_ratio(ranges: Sequence[TokenRange]) -> float:
    """Return the fraction of all tokens that the disjoint `ranges` contain."""
    return sum(part.last - part.first + 1 for part in ranges) / (1 << TOKEN_BITS)


def bucket_of(tokens: NDArray[np.uint64]) -> NDArray[np.int64]:
    """Return an array with the bucket number (0 to 255) of each token."""
    return nodes_for_tokens(tokens, BUCKET_BITS)
