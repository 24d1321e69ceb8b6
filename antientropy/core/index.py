"""The repair index of a store: a hash tree and sketches that let replicas be compared without a scan.

The tree and the sketches always cover the same rows and use the same hash epoch, so they are updated, restricted and
compared together. During a search for differences, both replicas read them from a :class:`SearchSnapshot`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from antientropy.core.merkle import HashTree
from antientropy.core.rows import Changes, RowDigests
from antientropy.core.sketch import PRECOMPUTED_SYMBOLS, Indices, SketchBank, Symbols, compute_symbols, expand_spans
from antientropy.core.tokens import BUCKET_LEVEL, TOKEN_MAX, TokenRange, find_edges, nodes_for_tokens, ranges_for_nodes
from antientropy.limits import ROWS_LISTED_PER_REPLY_MAX


@dataclass(slots=True, eq=False)
class Index:
    """A hash tree and sketches of the same rows. It is not thread-safe, so its owner must serialize updates."""

    tree: HashTree
    bank: SketchBank

    @classmethod
    def empty(cls, depth: int, epoch: int) -> Index:
        """Return an index without any rows."""
        return cls(HashTree(depth, epoch=epoch), SketchBank(epoch))

    @property
    def epoch(self) -> int:
        """The hash epoch of the tree and the sketches."""
        return self.tree.epoch

    @property
    def depth(self) -> int:
        """The number of tree levels below the root."""
        return self.tree.depth

    def apply_changes(self, changes: Changes) -> None:
        """Update the index with added and removed rows."""
        if not len(changes):
            return
        order = np.argsort(changes.tokens, kind="stable")
        tokens, signs = changes.tokens[order], changes.signs[order]
        self.tree.apply_changes(tokens, changes.digests[order], signs)
        self.bank.apply_changes(tokens, changes.versions[order], signs)

    def add_rows(self, rows: RowDigests) -> None:
        """Add rows, which should be in token order."""
        self.tree.apply_changes(rows.tokens, rows.digests, np.ones(len(rows), np.int8))
        self.bank.apply_changes(rows.tokens, rows.versions, None)

    def edges(self, token_range: TokenRange) -> list[TokenRange]:
        """Return the parts at either end of `token_range` that only partially cover a leaf or a bucket."""
        return find_edges(token_range, min(self.depth, BUCKET_LEVEL))

    def copy_range(self, token_range: TokenRange) -> Index:
        """Return a copy of the nodes that overlap a range. The caller must then call :meth:`trim` on the copy."""
        return Index(self.tree.copy_range(token_range), self.bank.copy_range(token_range))

    def trim(self, token_range: TokenRange, edge_rows: RowDigests) -> None:
        """Remove the rows outside `token_range` from the result of :meth:`copy_range`, in place.

        `edge_rows` must contain all rows in the :meth:`edges` of the range.
        """
        if not token_range.is_full:
            self.tree.trim(token_range, _filter_rows(edge_rows, self.tree.edges(token_range)))
            self.bank.trim(token_range, _filter_rows(edge_rows, self.bank.edges(token_range)))

    def equals(self, other: Index) -> bool:
        """Return True if `other` has the same epoch, tree nodes and symbols."""
        return self.tree.epoch == other.tree.epoch and self.tree.equals(other.tree) and self.bank.equals(other.bank)


def _filter_rows(rows: RowDigests, ranges: list[TokenRange]) -> RowDigests:
    """Return the rows that are in any of `ranges`."""
    is_in_ranges = np.zeros(len(rows), np.bool_)
    for part in ranges:
        is_in_ranges |= part.contains_each(rows.tokens)
    return rows.take(is_in_ranges)


class SearchSnapshot(Protocol):
    """A point-in-time view of the hash tree, sketches and rows of a range, used to search for differences."""

    @property
    def tree(self) -> HashTree:
        """The hash tree, restricted to the rows in the range."""
        ...

    @property
    def sketch(self) -> SketchBank:
        """The sketches, restricted to the rows in the range."""
        ...

    @property
    def token_range(self) -> TokenRange:
        """The range that the snapshot covers."""
        ...

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests of the rows in `ranges` in token order. The ranges must be ascending and disjoint."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class Page:
    """One page of a row listing, in token order and complete up to token ``last``."""

    rows: RowDigests
    last: int


def list_rows(snapshot: SearchSnapshot, bits: int, nodes: Indices, token: int) -> Page:
    """Return one page of the rows of `nodes`, starting at `token`.

    Rows that share a token are never split across pages. If a single token has more rows than fit on a page, the
    listing is truncated. Use :func:`is_overflowing` to detect this.
    """
    rows_max = ROWS_LISTED_PER_REPLY_MAX
    remaining_range = TokenRange(token, TOKEN_MAX).intersection(snapshot.token_range)
    ranges = ranges_for_nodes(bits, nodes, remaining_range) if remaining_range is not None else []
    parts: list[RowDigests] = []
    count = 0
    for part in snapshot.digests(ranges):
        parts.append(part)
        count += len(part)
        if count > rows_max:
            break
    rows = RowDigests.concatenate(parts)
    if count <= rows_max:
        return Page(rows, TOKEN_MAX)
    # Unread rows may share the token of the first row beyond the limit, so end the page before that token.
    page_end = int(np.searchsorted(rows.tokens, rows.tokens[rows_max]))
    if page_end:
        return Page(rows.take(slice(0, page_end)), int(rows.tokens[page_end]) - 1)
    # A single token fills the page. One row beyond the limit signals the overflow.
    return Page(rows.take(slice(0, rows_max + 1)), int(rows.tokens[0]))


def is_overflowing(rows: RowDigests) -> bool:
    """Return True if `rows` exceeds the page size, which signals that one token has too many rows to list."""
    return len(rows) > ROWS_LISTED_PER_REPLY_MAX


def node_symbols(snapshot: SearchSnapshot, bits: int, nodes: Indices, firsts: Indices, lasts: Indices) -> Symbols:
    """Return the requested sketch symbols of each node, reading rows only for symbols that are not precomputed."""
    spans, _ = expand_spans(firsts, lasts)
    symbols = Symbols.zero(len(spans))
    needs_rows = lasts > PRECOMPUTED_SYMBOLS
    precomputed_nodes = np.flatnonzero(~needs_rows)
    symbols.put(
        np.flatnonzero(~needs_rows[spans]),
        snapshot.sketch.symbols(bits, nodes[precomputed_nodes], firsts[precomputed_nodes], lasts[precomputed_nodes]),
    )
    if bool(needs_rows.any()):
        scanned_nodes = np.flatnonzero(needs_rows)
        cells = np.flatnonzero(needs_rows[spans])
        for part in snapshot.digests(ranges_for_nodes(bits, nodes[scanned_nodes], snapshot.token_range)):
            groups = np.searchsorted(nodes[scanned_nodes], nodes_for_tokens(part.tokens, bits))
            computed_symbols = compute_symbols(
                part.tokens,
                part.versions,
                groups=groups,
                firsts=firsts[scanned_nodes],
                lasts=lasts[scanned_nodes],
                epoch=snapshot.sketch.epoch,
            )
            symbols.put(cells, symbols.take(cells).plus(computed_symbols))
    return symbols
