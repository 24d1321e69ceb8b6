"""Finds the rows in which two tables differ: totals first, then the parts that differ, then the rows in them.

Whoever repairs tables begins here as well: :class:`TablePair` knows which rows differ, and gives their values.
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

from antientropy.tables.dialects.base import Database, batches
from antientropy.tables.difference import PART_BYTES, PARTS, Parts, RowText, TableDifference, differing, is_exact
from antientropy.tables.errors import DatabaseError, ReadEndedError, TableRefusedError
from antientropy.tables.iblt import CELL, GROUPS, PLACE_BITS, U64, Cells, among, size_for
from antientropy.tables.schema import Selection

T = TypeVar("T")

#: Bytes of a listed row.
ELEMENT_BYTES: Final = 16
#: Cells take the database three times as long as a list; so the list must have so many times their bytes.
LISTED_MIN: Final = 8
#: A list needs four times its bytes while it arrives, so a long one comes in several. Not in many: without an integer
#: key each is a scan.
ROWS_PER_LIST: Final = 400_000
LISTS_MAX: Final = 8
#: If all parts differ, one of so many tells how much.
SAMPLED: Final = 64
#: Looks at rows that are written all the time, before they are reported as such.
LOOKS_MAX: Final = 5
#: How often a range of keys is halved whose rows a database does not let us read in one go: 1,024 parts.
HALVINGS_MAX: Final = 10
#: Whoever wants to alter the table waits about so long for our reading; and behind him everybody else would wait.
GUARD_SECONDS: Final = 1.0
#: A scan with pauses works for about so long at a time.
WORK_SECONDS: Final = 0.5


class TablePair:
    """A table in two databases. Both are asked at the same time, each by a thread.

    Attributes:
        counts: rows that each side had when it was scanned.
    """

    def __init__(self, databases: tuple[Database, Database], selections: tuple[Selection, Selection]) -> None:
        self.databases: Final = databases
        self.selections: Final = selections
        self.counts = (0, 0)
        self._cancelled = threading.Event()

    def find(self, throttle: float = 1.0) -> TableDifference:
        """Scan both tables for what differs at this moment.

        Args:
            throttle: the part of the time in which the databases work for this; less than 1 needs an integer key.

        Raises:
            TableRefusedError: a scan cannot pause, because the key is no integer.
        """
        if throttle < 1.0 and not self.selections[0].has_integer_key:
            raise TableRefusedError(
                f"{self.selections[0].table.name} can only be read in one go, as its key is not one integer; compare"
                " it without --throttle"
            )
        ends = self._key_ends()
        first, last = ends or (0, 0)
        least = max(1, (last - first) >> HALVINGS_MAX)
        width = least if throttle < 1.0 else last - first + 1
        found = []
        while first <= last:
            begun = time.monotonic()
            span = (first, min(last, first + width - 1))
            try:
                found.append(self.scan(Parts(ends and span, is_whole=span == (ends or span))))
            except ReadEndedError as error:
                if width <= least:
                    raise ReadEndedError(
                        f"{error}; the table cannot be read in smaller parts, so try again when nobody alters it, or"
                        " with a longer time limit"
                    ) from error
                width //= 2
                self._refresh()
                continue
            first += width
            if throttle < 1.0:
                worked = time.monotonic() - begun
                width = width * 2 if worked < WORK_SECONDS else max(1, width // 2)
                self._refresh()
                self._pause(worked * (1.0 / throttle - 1.0))
        return TableDifference.union(found)

    def settle(self, found: TableDifference, lag_seconds: float) -> tuple[TableDifference, U64]:
        """Look again at what differs, after a pause that is longer than a replica lags.

        Returns:
            What certainly differs, and the keys of rows that differed at each look but were written in between.
        """
        certain: list[TableDifference] = []
        for _ in range(LOOKS_MAX):
            if not len(found.keys):
                break
            self._refresh()
            self._pause(lag_seconds)
            looks = [self._look_again(part) for part in found.cut(batches(self.selections[0], found.keys))]
            certain.extend(same for same, _ in looks)
            found = TableDifference.union(written for _, written in looks)
        return self._without_equal(TableDifference.union(certain)), found.keys

    def rows(self, keys: U64) -> Iterator[tuple[int, RowText | None, RowText | None]]:
        """Key and values in both tables of those rows that still differ; None where there is no such row."""
        for batch in batches(self.selections[0], keys):
            first, second = self._ask(partial(_rows_at, keys=batch))
            for key in batch.tolist():
                mine, theirs = first.get(key), second.get(key)
                if mine is None or theirs is None:
                    if mine is not theirs:
                        yield key, mine, theirs
                elif differing(mine, theirs, self.selections[0].fields):
                    yield key, mine, theirs

    def selecting(self, change: Callable[[Selection], Selection]) -> TablePair:
        """The same tables with another selection."""
        first, second = map(change, self.selections)
        pair = TablePair(self.databases, (first, second))
        pair._cancelled = self._cancelled
        return pair

    def cancel(self) -> None:
        """Called by another thread: the databases stop working for this comparison, which fails."""
        self._cancelled.set()
        self._end_queries()

    def go_on(self) -> None:
        """Raise DatabaseError if somebody cancelled."""
        if self._cancelled.is_set():
            raise DatabaseError("it was cancelled")

    def scan(self, parts: Parts) -> TableDifference:
        """All these rows, at once. If they are equal no more is asked; else only parts that differ are read again."""
        totals = self._ask(lambda database, selection: database.scan(selection, parts))
        self.counts = (self.counts[0] + totals[0][0], self.counts[1] + totals[1][0])
        if totals[0] == totals[1]:
            return TableDifference.union([])
        first, second = self._ask(lambda database, _: np.frombuffer(database.part_digests(), (np.uint8, PART_BYTES)))
        found = self._find_in_parts(parts, np.flatnonzero((first != second).any(axis=1)).tolist())
        if not found.explains(*totals):  # two parts with the same digest, once in a million comparisons
            found = self._find_in_parts(parts, range(PARTS))
        return found

    def _key_ends(self) -> tuple[int, int] | None:
        """The least and the greatest integer key of both tables."""
        if not self.selections[0].has_integer_key:
            return None
        ends = [end for end in self._ask(lambda database, selection: database.key_ends(selection)) if end is not None]
        return (min(first for first, _ in ends), max(last for _, last in ends)) if ends else None

    def _look_again(self, found: TableDifference) -> tuple[TableDifference, TableDifference]:
        keys = found.keys
        totals = self._ask(lambda database, selection: database.total_at(selection, keys))
        if totals == (found.first.total, found.second.total):
            return found, TableDifference.union([])
        return found.seen_again(
            TableDifference.between(*self._ask(lambda database, selection: database.elements_at(selection, keys)))
        )

    def _without_equal(self, found: TableDifference) -> TableDifference:
        """Without rows that are only written differently."""
        if all(is_exact(selection) for selection in self.selections):
            return found
        changed = found.changed
        differing = np.fromiter((key for key, _, _ in self.rows(changed)), np.uint64)
        return found.without(changed[~among(changed, differing)])

    def _find_in_parts(self, parts: Parts, chosen: Sequence[int]) -> TableDifference:
        """By as many cells as decode, or by a list of all rows where that is less."""
        rows, size = max(self.counts), size_for(self._elements_in(parts, chosen))
        while LISTED_MIN * CELL.itemsize * GROUPS * size < ELEMENT_BYTES * rows and size < 1 << PLACE_BITS:
            rows, difference = self._cells(parts, chosen, size)
            if (decoded := difference.decode()) is not None:
                return TableDifference(*decoded)
            size = max(2 * size, size_for(1.2 * difference.estimate()))
        lists = min(LISTS_MAX, 1 + max(self.counts) * len(chosen) // (PARTS * ROWS_PER_LIST))
        return TableDifference.union(
            self._listed(parts, some.tolist()) for some in np.array_split(chosen, lists) if len(some)
        )

    def _listed(self, parts: Parts, chosen: Sequence[int]) -> TableDifference:
        return TableDifference.between(
            *self._ask(lambda one, selection: one.packed(selection, one.in_parts(selection, parts, chosen)))
        )

    def _elements_in(self, parts: Parts, chosen: Sequence[int]) -> float:
        """About how many elements, two for each changed row, lie in parts that differ."""
        if len(chosen) < PARTS:  # as many as leave so many parts alone, if they are scattered
            return -2.0 * PARTS * log1p(-len(chosen) / PARTS)
        some = range(0, PARTS, SAMPLED)
        return SAMPLED * self._cells(parts, some, size_for(0))[1].estimate()

    def _cells(self, parts: Parts, chosen: Sequence[int], size: int) -> tuple[int, Cells]:
        """Rows of the larger table in these parts, and the cells of the difference."""
        (rows, first), (other_rows, second) = self._ask(
            lambda one, selection: one.cells(selection, one.in_parts(selection, parts, chosen), size)
        )
        return max(rows, other_rows), first.minus(second)

    def _ask(self, question: Callable[[Database, Selection], T]) -> tuple[T, T]:
        """Two answers, got at the same time. When one fails, or Ctrl-C comes, the other database works no longer."""
        self.go_on()
        with ThreadPoolExecutor(2, "tables") as threads:
            futures = [threads.submit(question, *one) for one in zip(self.databases, self.selections, strict=True)]
            try:
                done, unfinished = wait(futures, GUARD_SECONDS, return_when=FIRST_EXCEPTION)
                while unfinished and not any(future.exception() for future in done):
                    if any(database.blocks_others() for database in self.databases):
                        break  # it is read on in halves, and between them everybody has a turn
                    done, unfinished = wait(futures, GUARD_SECONDS, return_when=FIRST_EXCEPTION)
            except BaseException:
                self._end_queries()
                raise
            if unfinished:
                self._end_queries()
        for future in (*done, *unfinished):  # the failure that came first
            future.result()
        first, second = (future.result() for future in futures)
        return first, second

    def _end_queries(self) -> None:
        for database in self.databases:
            database.cancel()

    def _refresh(self) -> None:
        self._ask(lambda database, _: database.refresh())

    def _pause(self, seconds: float) -> None:
        self._cancelled.wait(seconds)


def _rows_at(database: Database, selection: Selection, keys: U64) -> dict[int, RowText]:
    rows = dict(database.rows(selection, keys))
    database.refresh()  # who reads them may take his time
    return rows
