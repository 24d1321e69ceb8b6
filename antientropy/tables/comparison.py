"""Finds the rows that differ between two tables by comparing totals, then segments, then the rows in those segments.

Repair also builds on this module: :class:`TablePair` identifies the differing rows and fetches their values.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from functools import partial
from math import log1p
from typing import Final, TypeVar

import numpy as np

from antientropy.tables.dialects.base import Database, batch_keys
from antientropy.tables.difference import (
    SEGMENT_DIGEST_BYTES,
    SEGMENTS,
    RowText,
    SegmentLayout,
    TableDifference,
    find_differing_columns,
    has_canonical_text,
)
from antientropy.tables.errors import DatabaseError, ReadInterruptedError, TableRejectedError
from antientropy.tables.iblt import CELL_DTYPE, CELL_INDEX_BITS, SUBTABLES, U64, Iblt, choose_subtable_size, is_in
from antientropy.tables.schema import Selection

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
#: The number of times that constantly changing rows are rechecked before they are reported as unsettled.
RECHECKS_MAX: Final = 5
#: The maximum number of times that the key range is halved after interrupted reads, which gives 1,024 ranges.
RANGE_HALVINGS_MAX: Final = 10
#: The interval between checks for sessions that are waiting on our locks. It limits how long an ALTER TABLE waits for
#: a scan, which matters because all other queries queue up behind the ALTER TABLE.
LOCK_CHECK_INTERVAL_SECONDS: Final = 1.0
#: The target duration of each burst of a throttled scan.
THROTTLED_SCAN_SECONDS: Final = 0.5


class TablePair:
    """Two copies of a table in different databases, which are queried concurrently from separate threads.

    Attributes:
        counts: The number of rows scanned so far in each table.
    """

    def __init__(self, databases: tuple[Database, Database], selections: tuple[Selection, Selection]) -> None:
        self.databases: Final = databases
        self.selections: Final = selections
        self.counts = (0, 0)
        self._cancel_event = threading.Event()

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
        bounds = self._fetch_key_bounds()
        first, last = bounds or (0, 0)
        width_min = max(1, (last - first) >> RANGE_HALVINGS_MAX)
        width = width_min if throttle < 1.0 else last - first + 1
        differences = []
        while first <= last:
            started_at = time.monotonic()
            key_range = (first, min(last, first + width - 1))
            try:
                differences.append(
                    self.scan(SegmentLayout(bounds and key_range, covers_table=key_range == (bounds or key_range)))
                )
            except ReadInterruptedError as error:
                if width <= width_min:
                    raise ReadInterruptedError(
                        f"{error}; the scan cannot be split into smaller key ranges, so increase the statement timeout,"
                        " or retry when the table is not being altered"
                    ) from error
                width //= 2
                self._refresh()
                continue
            first += width
            if throttle < 1.0:
                scan_seconds = time.monotonic() - started_at
                width = width * 2 if scan_seconds < THROTTLED_SCAN_SECONDS else max(1, width // 2)
                self._refresh()
                self._pause(scan_seconds * (1.0 / throttle - 1.0))
        return TableDifference.union(differences)

    def settle(self, difference: TableDifference, lag_seconds: float) -> tuple[TableDifference, U64]:
        """Recheck the differing rows after waiting ``lag_seconds`` for replication to catch up.

        Returns:
            The confirmed difference, and the keys of the rows that differed at every check but changed between checks.
        """
        stable_differences: list[TableDifference] = []
        for _ in range(RECHECKS_MAX):
            if not len(difference.keys):
                break
            self._refresh()
            self._pause(lag_seconds)
            rechecks = [
                self._recheck(part)
                for part in difference.split_by_keys(batch_keys(self.selections[0], difference.keys))
            ]
            stable_differences.extend(stable for stable, _ in rechecks)
            difference = TableDifference.union(unstable for _, unstable in rechecks)
        return self._drop_false_positives(TableDifference.union(stable_differences)), difference.keys

    def fetch_differing_rows(self, keys: U64) -> Iterator[tuple[int, RowText | None, RowText | None]]:
        """Yield ``(key, first_row, second_row)`` for each row in ``keys`` that still differs. Missing rows are None."""
        for batch in batch_keys(self.selections[0], keys):
            first, second = self._run_on_both(partial(_fetch_rows_by_key, keys=batch))
            for key in batch.tolist():
                first_row, second_row = first.get(key), second.get(key)
                if first_row is None or second_row is None:
                    if first_row is not second_row:
                        yield key, first_row, second_row
                elif find_differing_columns(first_row, second_row, self.selections[0].fields):
                    yield key, first_row, second_row

    def with_selection(self, transform: Callable[[Selection], Selection]) -> TablePair:
        """Return a pair with ``transform`` applied to both selections. It shares the connections and cancellation."""
        first, second = map(transform, self.selections)
        pair = TablePair(self.databases, (first, second))
        pair._cancel_event = self._cancel_event
        return pair

    def cancel(self) -> None:
        """Cancel the comparison from another thread. Running queries are aborted, and the comparison fails."""
        self._cancel_event.set()
        self._cancel_queries()

    def raise_if_cancelled(self) -> None:
        """Raise :class:`DatabaseError` if :meth:`cancel` has been called."""
        if self._cancel_event.is_set():
            raise DatabaseError("the operation was cancelled")

    def scan(self, layout: SegmentLayout) -> TableDifference:
        """Return the difference in the key range of ``layout``.

        After one full scan, the segments whose digests differ are read again. If the result does not account for the
        totals, for example because of a digest collision, all segments are read again.
        """
        totals = self._run_on_both(lambda database, selection: database.scan(selection, layout))
        self.counts = (self.counts[0] + totals[0][0], self.counts[1] + totals[1][0])
        if totals[0] == totals[1]:
            return TableDifference.union([])
        first, second = self._run_on_both(
            lambda database, _: np.frombuffer(database.fetch_segment_digests(), (np.uint8, SEGMENT_DIGEST_BYTES))
        )
        difference = self._diff_segments(layout, np.flatnonzero((first != second).any(axis=1)).tolist())
        # A segment digest collision hides a difference in about one in a million comparisons.
        if not difference.accounts_for(*totals):
            difference = self._diff_segments(layout, range(SEGMENTS))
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

    def _recheck(self, difference: TableDifference) -> tuple[TableDifference, TableDifference]:
        keys = difference.keys
        totals = self._run_on_both(lambda database, selection: database.fetch_totals(selection, keys))
        if totals == (difference.first.totals, difference.second.totals):
            return difference, TableDifference.union([])
        return difference.split_by_stability(
            TableDifference.from_elements(
                *self._run_on_both(lambda database, selection: database.fetch_elements_by_key(selection, keys))
            )
        )

    def _drop_false_positives(self, difference: TableDifference) -> TableDifference:
        """Return ``difference`` without the rows that differ only in formatting."""
        if all(has_canonical_text(selection) for selection in self.selections):
            return difference
        changed_keys = difference.changed
        differing_keys = np.fromiter((key for key, _, _ in self.fetch_differing_rows(changed_keys)), np.uint64)
        return difference.exclude_keys(changed_keys[~is_in(changed_keys, differing_keys)])

    def _diff_segments(self, layout: SegmentLayout, segments: Sequence[int]) -> TableDifference:
        """Diff ``segments`` with an IBLT that grows until it decodes, or with a row listing if that is cheaper."""
        row_count, size = max(self.counts), choose_subtable_size(self._estimate_elements(layout, segments))
        while (
            LISTING_SIZE_RATIO_MIN * CELL_DTYPE.itemsize * SUBTABLES * size < ELEMENT_BYTES * row_count
            and size < 1 << CELL_INDEX_BITS
        ):
            row_count, difference = self._fetch_iblt_difference(layout, segments, size)
            if (decoded := difference.decode()) is not None:
                return TableDifference(*decoded)
            size = max(2 * size, choose_subtable_size(1.2 * difference.estimate_difference()))
        listing_count = min(LISTINGS_MAX, 1 + max(self.counts) * len(segments) // (SEGMENTS * ROWS_PER_LISTING))
        return TableDifference.union(
            self._diff_by_listing(layout, chunk.tolist())
            for chunk in np.array_split(segments, listing_count)
            if len(chunk)
        )

    def _diff_by_listing(self, layout: SegmentLayout, segments: Sequence[int]) -> TableDifference:
        return TableDifference.from_elements(
            *self._run_on_both(
                lambda database, selection: database.fetch_elements(
                    selection, database.render_segment_filter(selection, layout, segments)
                )
            )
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
            lambda database, selection: database.build_iblt(
                selection, database.render_segment_filter(selection, layout, segments), size
            )
        )
        return max(first_count, second_count), first.subtract(second)

    def _run_on_both(self, operation: Callable[[Database, Selection], T]) -> tuple[T, T]:
        """Run ``operation`` on both databases concurrently. A failure or Ctrl-C cancels the remaining queries."""
        self.raise_if_cancelled()
        with ThreadPoolExecutor(2, "tables") as pool:
            futures = [
                pool.submit(operation, *arguments) for arguments in zip(self.databases, self.selections, strict=True)
            ]
            try:
                done_futures, pending_futures = wait(futures, LOCK_CHECK_INTERVAL_SECONDS, return_when=FIRST_EXCEPTION)
                while pending_futures and not any(future.exception() for future in done_futures):
                    if any(database.is_blocking_others() for database in self.databases):
                        break  # The scan resumes with half the range, and the waiting sessions run in between.
                    done_futures, pending_futures = wait(
                        futures, LOCK_CHECK_INTERVAL_SECONDS, return_when=FIRST_EXCEPTION
                    )
            except BaseException:
                self._cancel_queries()
                raise
            if pending_futures:
                self._cancel_queries()
        # Raise the original failure, not the cancellation that it caused.
        for future in (*done_futures, *pending_futures):
            future.result()
        first, second = (future.result() for future in futures)
        return first, second

    def _cancel_queries(self) -> None:
        for database in self.databases:
            database.cancel()

    def _refresh(self) -> None:
        self._run_on_both(lambda database, _: database.refresh())

    def _pause(self, seconds: float) -> None:
        self._cancel_event.wait(seconds)


def _fetch_rows_by_key(database: Database, selection: Selection, keys: U64) -> dict[int, RowText]:
    rows = dict(database.fetch_rows(selection, keys))
    database.refresh()  # Release the snapshot, because the caller may consume the rows slowly.
    return rows
