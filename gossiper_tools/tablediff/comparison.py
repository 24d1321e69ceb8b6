"""Finds the rows that differ between two tables by comparing totals, then segments, then the rows in those segments.

Repair also builds on this module: :class:`TablePair` identifies the differing rows and fetches their values.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from hashlib import sha256
from math import log1p
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from gossiper_tools.tablediff.connections import DatabasePair
from gossiper_tools.tablediff.dialects.base import Database, batch_keys
from gossiper_tools.tablediff.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, SegmentLayout, TableDifference
from gossiper_tools.tablediff.errors import ReadInterruptedError, TableRejectedError
from gossiper_tools.tablediff.iblt import (
    CELL_DTYPE,
    CELL_INDEX_BITS,
    SUBTABLES,
    U64,
    Elements,
    Iblt,
    choose_subtable_size,
    is_in,
)
from gossiper_tools.tablediff.schema import Selection, has_canonical_text
from gossiper_tools.tablediff.spool import RawRow
from gossiper_tools.tablediff.values import Row, convert_row, find_differing_fields, normalize_row

T = TypeVar("T")

#: The size of one row in a listing: an 8-byte digest and an 8-byte key.
ELEMENT_BYTES: Final = 16
#: The minimum ratio of listing size to IBLT size at which the IBLT is used. A database takes three times as long
#: to build an IBLT as to list the rows.
LISTING_SIZE_RATIO_MIN: Final = 8
#: The target number of rows per listing. Long listings are split because receiving one needs four times its size in
#: memory.
ROWS_PER_LISTING: Final = 400_000
#: The maximum number of queries that a listing is split into. Without an integer key, each one is a full table scan.
LISTINGS_MAX: Final = 8
#: The distance between the segments that are sampled to estimate the difference when every segment differs.
SAMPLE_STRIDE: Final = 64
#: The number of hashed keys up to which their values are fetched, so that their rows can be looked up by index.
KEY_VALUES_MAX: Final = 10_000
#: The maximum number of times that the key range is halved after interrupted reads, which gives 1,024 ranges.
RANGE_HALVINGS_MAX: Final = 10
#: The number of times that an interrupted read is repeated if its key range cannot be halved.
RETRIES_MAX: Final = 2
#: The target duration of each burst of a throttled scan.
THROTTLED_SCAN_SECONDS: Final = 0.5


class TablePair:
    """Two copies of a table in different databases, which are queried concurrently from separate threads.

    Attributes:
        counts: The number of rows scanned so far in each table.
    """

    def __init__(self, connections: DatabasePair, selections: tuple[Selection, Selection]) -> None:
        self.connections: Final = connections
        self.databases: Final = connections.databases
        self.selections: Final = selections
        self.counts = (0, 0)

    def check_keys(self) -> None:
        """Raise :class:`TableRejectedError` if the key does not identify every selected row of both tables."""
        self._run_on_both(lambda database, selection: database.check_key(selection))

    def find_difference(self, throttle: float = 1.0) -> TableDifference:
        """Return the current difference between the two tables, found by scanning both.

        Args:
            throttle: The fraction of the time that the databases spend scanning. A value below 1 needs an integer key.

        Raises:
            TableRejectedError: ``throttle`` is below 1 and the key is not a single integer column.
            ReadInterruptedError: A database interrupted the scan even at the smallest key range.
        """
        if throttle < 1.0 and not self.selections[0].has_integer_key:
            raise TableRejectedError(
                f"cannot throttle the scan of {self.selections[0].table.name} because its key is not a single integer"
                " column; compare it without --throttle"
            )
        if throttle == 1.0 and (difference := self._diff_locally()) is not None:
            return difference
        self.counts, retries = (0, 0), 0
        bounds = self._fetch_key_bounds()
        first, last = bounds or (0, 0)
        width_min = max(1, (last - first) >> RANGE_HALVINGS_MAX)
        width = width_min if throttle < 1.0 else last - first + 1
        differences = []
        while first <= last:
            started_at = time.monotonic()
            key_range = (first, min(last, first + width - 1))
            layout = SegmentLayout(key_range, covers_table=key_range == bounds) if bounds else SegmentLayout()
            try:
                differences.append(self.scan(layout))
            except ReadInterruptedError as error:
                if width <= width_min:
                    retries += 1
                if retries > RETRIES_MAX:
                    raise ReadInterruptedError(
                        f"{error}; the scan cannot be split into smaller key ranges, so increase the statement timeout,"
                        " or retry when the table is not being altered"
                    ) from error
                width = max(width_min, width // 2)
                self.connections.refresh()
                continue
            first += width
            if throttle < 1.0:
                scan_seconds = time.monotonic() - started_at
                width = width * 2 if scan_seconds < THROTTLED_SCAN_SECONDS else max(1, width // 2)
                self.connections.pause(scan_seconds * (1.0 / throttle - 1.0))
        return TableDifference.union(differences)

    def prepare_lookups(self, difference: TableDifference) -> None:
        """Fetch the values of the hashed keys in ``difference``, so that no later step needs to scan the tables."""
        keys, key_values = difference.keys, self.selections[0].key_values
        if not self._has_hashed_key or not 0 < len(keys) <= KEY_VALUES_MAX:
            return
        if not key_values.keys() >= set(keys.tolist()):
            self._read_keys(lambda database, selection: database.read_rows_by_key(selection, selection.key, keys))
        # A row that a lookup misses would count as deleted, and its difference as resolved.
        if not _has_all_keys(self._fetch_elements(keys), difference):
            key_values.clear()

    def complete_difference(self, difference: TableDifference) -> TableDifference:
        """Return the difference of the same keys, including the rows that a filtered scan has seen in only one table.

        Raises:
            TableRejectedError: A row is not found again in the same snapshot.
        """
        elements = self._fetch_elements(difference.keys)
        if self._has_hashed_key and not _has_all_keys(elements, difference):
            raise TableRejectedError(
                f"the key of {self.selections[0].table.name} depends on settings such as the time zone, so it cannot be"
                " combined with --where; choose another key with --key"
            )
        return TableDifference.from_elements(*elements)

    def recheck(self, difference: TableDifference) -> tuple[TableDifference, TableDifference]:
        """Return the rows of ``difference`` that differ as before, and those that still differ but have changed."""
        parts = difference.split_by_keys(batch_keys(self.selections[0], difference.keys))
        stable, unstable = zip(*map(self._recheck_batch, parts), strict=True)
        return TableDifference.union(stable), TableDifference.union(unstable)

    def fetch_rows(self, keys: U64) -> Iterator[tuple[int, Row | None, Row | None]]:
        """Yield ``(key, first_row, second_row)`` for each of ``keys``. A missing row is None."""
        for batch in batch_keys(self.selections[0], keys):
            with ExitStack() as stack:
                spools = self._run_on_both(
                    lambda database, selection, batch=batch, stack=stack: stack.enter_context(  # type: ignore[misc]
                        database.fetch_rows(selection, batch)
                    )
                )
                for key in batch.tolist():
                    yield key, spools[0].find(key), spools[1].find(key)

    def fetch_differing_rows(self, keys: U64) -> Iterator[tuple[int, Row | None, Row | None]]:
        """Yield the results of :meth:`fetch_rows` for the rows that still differ."""
        for key, first, second in self.fetch_rows(keys):
            if first is None or second is None:
                if first is not second:
                    yield key, first, second
            elif find_differing_fields(first, second, self.selections[0].fields):
                yield key, first, second

    def without_filter(self) -> TablePair:
        """Return a pair that selects all rows of the same tables."""
        first, second = (replace(selection, where=None) for selection in self.selections)
        return TablePair(self.connections, (first, second))

    def scan(self, layout: SegmentLayout) -> TableDifference:
        """Return the difference in the key range of ``layout``.

        After one full scan, the segments whose digests differ are read again. If the result does not account for the
        totals, for example because of a digest collision, all segments are read again.

        Raises:
            ReadInterruptedError: The reads are inconsistent, because a table without snapshots was modified.
        """
        totals = self._run_on_both(lambda database, selection: database.scan(selection, layout))
        difference = TableDifference.union([]) if totals[0] == totals[1] else self._locate_difference(layout, totals)
        if not difference.accounts_for(*totals):
            raise ReadInterruptedError(
                f"{self.selections[0].table.name} returned different rows in the same transaction"
            )
        self.counts = (self.counts[0] + totals[0][0], self.counts[1] + totals[1][0])
        return difference

    def _diff_locally(self) -> TableDifference | None:
        (first, second), selections = self.databases, self.selections
        (result,) = self.connections.run_concurrently(
            [partial(first.diff_locally, selections[0], second, selections[1])]
        )
        if result is None:
            return None
        self.counts = result[0]
        return TableDifference.from_elements(*result[1:])

    def _locate_difference(self, layout: SegmentLayout, totals: Sequence[tuple[int, int]]) -> TableDifference:
        row_count = max(count for count, _ in totals)
        first, second = self._run_on_both(lambda database, _: _unpack_segment_digests(database.fetch_segment_digests()))
        difference = self._diff_segments(layout, np.flatnonzero((first != second).any(axis=1)).tolist(), row_count)
        # A segment digest collision hides a difference in about one in a million comparisons.
        if not difference.accounts_for(*totals):
            difference = self._diff_segments(layout, range(SEGMENTS), row_count)
        return difference

    def _fetch_key_bounds(self) -> tuple[int, int] | None:
        """Return the lowest and the highest integer key of both tables, or None if there are no integer keys."""
        if not self.selections[0].has_integer_key:
            return None
        bounds = [
            bound
            for bound in self._run_on_both(lambda database, selection: database.fetch_key_bounds(selection))
            if bound is not None
        ]
        return (min(first for first, _ in bounds), max(last for _, last in bounds)) if bounds else None

    def _recheck_batch(self, difference: TableDifference) -> tuple[TableDifference, TableDifference]:
        keys = difference.keys
        totals = self._run_on_both(lambda database, selection: database.fetch_totals(selection, keys))
        if totals == (difference.first.totals, difference.second.totals):
            return difference, TableDifference.union([])
        return difference.split_by_stability(TableDifference.from_elements(*self._fetch_elements(keys)))

    def _fetch_elements(self, keys: U64) -> tuple[Elements, Elements]:
        return self._run_on_both(lambda database, selection: database.fetch_elements_by_key(selection, keys))

    @property
    def _has_hashed_key(self) -> bool:
        return bool(self.selections[0].key) and not self.selections[0].has_integer_key

    def _read_keys(self, read: Callable[[Database, Selection], Iterator[RawRow]]) -> TableDifference:
        """Return the difference of the rows that ``read`` yields with their key fields, and keep its key values."""
        sides = self._run_on_both(lambda database, selection: list(read(database, selection)))
        first, second = (Elements.from_pairs((digest, key) for key, digest, _ in rows) for rows in sides)
        difference = TableDifference.from_elements(first, second)
        keys = set(difference.keys.tolist())
        for database, selection, rows in zip(self.databases, self.selections, sides, strict=True):
            parsers = [database.make_parser(field) for field in selection.key]
            selection.key_values.update((key, convert_row(parsers, raw)) for key, _, raw in rows if key in keys)
        return difference

    def drop_false_positives(self, difference: TableDifference) -> TableDifference:
        """Return ``difference`` without the rows that differ only in formatting."""
        if has_canonical_text(self.selections):
            return difference
        first, second = (replace(selection, fields=selection.key) for selection in self.selections)
        if first.key and has_canonical_text((first, second)):
            changed = difference.changed
            differing = np.fromiter((key for key, _, _ in self.fetch_differing_rows(changed)), np.uint64)
            return difference.exclude_keys(np.setdiff1d(changed, differing))
        # Formatting also affects the keys, so equal rows are paired by their content.
        contents: tuple[dict[int, bytes], ...] = ({}, {})
        for key, *rows in self.fetch_rows(difference.keys):
            for side, row in enumerate(rows):
                if row is not None:
                    contents[side][key] = sha256(
                        ascii(normalize_row(row, self.selections[side].fields)).encode()
                    ).digest()
        common = Counter(contents[0].values()) & Counter(contents[1].values())
        sides = []
        for elements, content_by_key in zip((difference.first, difference.second), contents, strict=True):
            unpaired, is_kept = common.copy(), []
            for key in elements.keys.tolist():
                unpaired[content := content_by_key.get(key, b"")] -= 1
                is_kept.append(unpaired[content] < 0)
            sides.append(elements.take(np.array(is_kept, np.bool_)))
        return TableDifference(*sides)

    def _diff_segments(self, layout: SegmentLayout, segments: Sequence[int], total_count: int) -> TableDifference:
        """Diff ``segments`` with an IBLT that grows until it decodes, or with a row listing if that is cheaper."""
        if not segments:
            return TableDifference.union([])
        # An IBLT yields only the digests of the keys, and finding their values would take a third scan.
        if self._has_hashed_key and total_count * len(segments) <= KEY_VALUES_MAX * SEGMENTS:
            return self._read_keys(lambda database, selection: database.read_keys(selection, layout, segments))
        row_count, size = total_count, choose_subtable_size(self._estimate_elements(layout, segments))
        while (
            LISTING_SIZE_RATIO_MIN * CELL_DTYPE.itemsize * SUBTABLES * size < ELEMENT_BYTES * row_count
            and size < 1 << CELL_INDEX_BITS
        ):
            row_count, difference = self._fetch_iblt_difference(layout, segments, size)
            if (decoded := difference.decode()) is not None:
                return TableDifference(*decoded)
            size = max(2 * size, choose_subtable_size(1.2 * difference.estimate_difference()))
        listing_count = min(LISTINGS_MAX, 1 + total_count * len(segments) // (SEGMENTS * ROWS_PER_LISTING))
        return TableDifference.union(
            self._diff_by_listing(layout, chunk.tolist())
            for chunk in np.array_split(segments, listing_count)
            if len(chunk)
        )

    def _diff_by_listing(self, layout: SegmentLayout, segments: Sequence[int]) -> TableDifference:
        return TableDifference.from_elements(
            *self._run_on_both(lambda database, selection: database.fetch_elements(selection, layout, segments))
        )

    def _estimate_elements(self, layout: SegmentLayout, segments: Sequence[int]) -> float:
        """Estimate the number of differing elements in ``segments``. A changed row counts as two elements."""
        if len(segments) < SEGMENTS:
            # Assume that the rows are scattered uniformly, and infer their number from the share of segments they hit.
            return -2.0 * SEGMENTS * log1p(-len(segments) / SEGMENTS)
        sample = range(0, SEGMENTS, SAMPLE_STRIDE)
        return (
            SAMPLE_STRIDE
            * self._fetch_iblt_difference(layout, sample, choose_subtable_size(0))[1].estimate_difference()
        )

    def _fetch_iblt_difference(self, layout: SegmentLayout, segments: Sequence[int], size: int) -> tuple[int, Iblt]:
        """Return the larger of the two row counts in ``segments``, and the difference of the two IBLTs."""
        (first_count, first), (second_count, second) = self._run_on_both(
            lambda database, selection: database.build_iblt(selection, layout, segments, size)
        )
        return max(first_count, second_count), first.subtract(second)

    def _run_on_both(self, operation: Callable[[Database, Selection], T]) -> tuple[T, T]:
        """Run ``operation`` on both databases concurrently."""

        def run(database: Database, selection: Selection) -> T:
            with database.use_user_settings() if selection.where else nullcontext():
                return operation(database, selection)

        first, second = self.connections.run_concurrently(
            [partial(run, *arguments) for arguments in zip(self.databases, self.selections, strict=True)],
            [selection.table for selection in self.selections],
        )
        return first, second


def _unpack_segment_digests(data: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(data.ljust(SEGMENTS * SEGMENT_DIGEST_BYTES, b"\0"), np.uint8).reshape(SEGMENTS, -1)


def _has_all_keys(elements: tuple[Elements, Elements], difference: TableDifference) -> bool:
    """Return True if each row of ``difference`` is among the ``elements`` of its table exactly once."""
    sides = zip((difference.first, difference.second), elements, strict=True)
    return all(
        np.array_equal(np.sort(found.keys[is_in(found.keys, expected.keys)]), np.sort(expected.keys))
        for expected, found in sides
    )
