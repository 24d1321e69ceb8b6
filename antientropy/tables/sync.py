"""Makes a table equal in two databases: compares, writes, and compares again."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice
from typing import Final, Literal, TextIO

import numpy as np

from antientropy.tables.api import LAG_SECONDS, for_asyncio, open_pair, pair_of
from antientropy.tables.comparison import TablePair
from antientropy.tables.conflicts import Task, Tasks, by_source, by_time, numbered_twice
from antientropy.tables.dialects.base import batches, open_database
from antientropy.tables.dialects.writer import Batch, Writer
from antientropy.tables.difference import RowText, TableDifference
from antientropy.tables.errors import TableRefusedError
from antientropy.tables.iblt import U64, Elements, among
from antientropy.tables.schema import Field, Kind, Selection

#: Rows of a transaction: who wants to write one of them waits some tenths of a second.
ROWS_PER_BATCH: Final = 5_000
#: Rows that could not be written so may exchange unique values, and are tried again together.
_ROWS_TOGETHER: Final = 100_000
#: Rows that still differ and are named.
_NAMED_MAX: Final = 20
_CHANGED: Final = "it was changed meanwhile"
_SAME_TIME: Final = "both rows were changed at the same time"
_ALONE: Final = (
    "only one database has it, and nobody can tell whether it is new or was deleted in the other; name the column that"
    " marks deleted rows with --deleted, or choose with --source"
)
_SAME_NUMBER: Final = (
    "both databases may have given this number to different new rows; give one another number, or choose with --source"
)

#: What to write, and why other rows are left alone, by key.
_Choose = Callable[[TableDifference], tuple[Tasks, dict[int, str]]]


@dataclass(frozen=True, slots=True)
class RowLeft:
    """A row that still differs."""

    key: dict[str, str | None]
    reason: str


@dataclass(frozen=True, slots=True)
class TableRepair:
    """What was written to make two tables equal, or what would be written."""

    table: str
    inserted: int
    updated: int
    deleted: int
    left: int
    """Rows that differ now."""
    rows_left: tuple[RowLeft, ...]
    """The first of those that could not be repaired."""
    writing_seconds: float = 0.0
    """For reading the right rows and writing them, without the comparisons before and after."""

    @property
    def completed(self) -> bool:
        """Whether the tables are equal now."""
        return not self.left


def repair(
    url_a: str,
    url_b: str,
    *,
    table: str,
    source: Literal["A", "B"] | None = None,
    newest: str | None = None,
    deleted: str | None = None,
    columns: Sequence[str] = (),
    where: str | None = None,
    apply: bool = False,
    sql: TextIO | None = None,
    lag_seconds: float = LAG_SECONDS,
) -> TableRepair:
    """Make a table equal in two databases. Say who is right: one of them, or the row that was changed last.

    Each row is written only if it still is what was compared. In the end everything is compared again, and what was
    changed meanwhile is repaired as well.

    Args:
        url_a: ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        url_b: the same for the second.
        table: the name, with a schema if it is not the usual one.
        source: the database that is right. Rows that only the other one has are deleted there.
        newest: a column with the time of the last change; the later row is right.
        deleted: with ``newest``, the column that marks deleted rows. Without one nobody can tell whether a row that
            only one database has is new, or was deleted in the other; such rows are left alone.
        columns: write only these; default: all.
        where: a condition in SQL that both databases understand; default: all rows.
        apply: write. Otherwise nothing is changed.
        sql: gets the statements that make the tables equal, if nothing is applied.
        lag_seconds: see :func:`~antientropy.tables.compare`.

    Raises:
        ValueError: not just one of ``source`` and ``newest``.
        DatabaseError: a database cannot be reached or fails. What was written until then is complete.
        TableRefusedError: there is no safe way to repair this table; nothing was written.
    """
    if (source is None) == (newest is None):
        raise ValueError("say who is right: either source or newest")
    named = [*columns, *(name for name in (newest, deleted) if name)] if columns else []
    with ExitStack() as stack:
        pair = pair_of(stack.enter_context(open_pair((url_a, url_b))), table, columns=named, where=where)
        choose = _choose_by_time(pair, newest, deleted) if newest else _choose_source("AB".index(source or ""))

        @cache
        def writer(side: int) -> Writer:
            database = stack.enter_context(open_database((url_a, url_b)[side], writable=True))
            return database.open_writer(replace(pair.selections[side], where=None))

        repairing = _Repairing(table, pair, choose, writer, lag_seconds)
        return repairing.apply() if apply else repairing.preview(sql)


repair_async = for_asyncio(repair)


def _choose_source(source: int) -> _Choose:
    return lambda difference: (by_source(difference, source), {})


def _choose_by_time(pair: TablePair, newest: str, deleted: str | None) -> _Choose:
    """By the column ``newest``; see :func:`repair`."""
    table, names = pair.selections[0].table.name, [field.name for field in pair.selections[0].fields]
    for column in (newest, deleted):
        if column is not None and column not in names:
            raise TableRefusedError(f"{table} has no column {column}")
    place = names.index(newest)

    def only_time(selection: Selection) -> Selection:
        field = selection.fields[place]
        if field.kind is Kind.ANY:
            field = replace(field, kind=Kind.TEXT)
        return replace(selection, fields=(*selection.key, field), where=None)

    times = pair.selecting(only_time)

    def choose(difference: TableDifference) -> tuple[Tasks, dict[int, str]]:
        reasons: dict[int, str] = {}

        def leave(keys: U64, reason: str) -> None:
            nonlocal difference
            difference = difference.without(keys)
            reasons.update(dict.fromkeys(keys.tolist(), reason))

        if pair.selections[0].has_integer_key:
            leave(numbered_twice(difference, _last_keys(pair, len(difference.first) + 1)), _SAME_NUMBER)
        if deleted is None:
            leave(np.concatenate((difference.only_first, difference.only_second)), _ALONE)
        rows = times.rows(difference.changed)
        tasks = by_time(difference, ((key, mine[-1], theirs[-1]) for key, mine, theirs in rows if mine and theirs))
        leave(np.setdiff1d(difference.keys, np.concatenate([task.keys for task in tasks])), _SAME_TIME)
        return tasks, reasons

    return choose


def _last_keys(pair: TablePair, count: int) -> U64:
    """The greatest integer keys of the first table."""
    database, selection = pair.databases[0], pair.selections[0]
    key = database.quote(selection.key[0].name)
    rows = database.ask(f"select {key} from {selection.table.name} order by {key} desc limit {count}")
    return np.array([number for (number,) in rows], np.int64).view(np.uint64)


class _Repairing:
    """One repair of one table."""

    def __init__(
        self,
        name: str,
        pair: TablePair,
        choose: _Choose,
        writer: Callable[[int], Writer],
        lag_seconds: float,
    ) -> None:
        self._name = name
        self._selected = pair
        self._pair = pair.selecting(lambda selection: replace(selection, where=None))
        self._choose = choose
        self._writer = writer
        self._lag_seconds = lag_seconds
        self._written: Counter[str] = Counter()
        self._reasons: dict[int, str] = {}
        self._writing_seconds = 0.0

    def preview(self, sql: TextIO | None) -> TableRepair:
        """Change nothing."""
        difference = self._find()
        for target, task in enumerate(self._tasks(difference)):
            if not len(task.keys):
                continue
            writer = self._writer(target)
            if sql is not None:
                sql.write(f"-- in {writer.database.title}\n")
                sql.writelines(f"{statement};\n" for statement in writer.settings())

            def show(batch: Batch, compared: Elements, writer: Writer = writer) -> dict[int, str]:
                left = writer.check(batch)
                if sql is not None:
                    sql.writelines(writer.script(batch, compared, left))
                return left

            # Nothing is there yet of an earlier batch to which rows of a later one may refer.
            size = None if writer.refers_to_itself else ROWS_PER_BATCH
            self._write(difference, target, self._batches(writer, target, task, size), show)
        return self._result(difference, np.array(sorted(self._reasons), np.uint64))

    def apply(self) -> TableRepair:
        """Write until the tables are equal, or nothing gets better any more."""
        difference, size = self._find(), ROWS_PER_BATCH
        while len(difference.keys):
            before, written = len(difference.keys), self._written.total()
            tasks = self._tasks(difference)
            writers = [self._writer(target) if len(task.keys) else None for target, task in enumerate(tasks)]
            begun = time.monotonic()
            for target, (writer, task) in enumerate(zip(writers, tasks, strict=True)):
                if writer is not None:
                    self._write(difference, target, self._batches(writer, target, task, size), writer.write)
            self._writing_seconds += time.monotonic() - begun
            if self._written.total() > written:
                difference = self._find()
            if size == _ROWS_TOGETHER and len(difference.keys) >= before:
                break
            size = _ROWS_TOGETHER
        return self._result(difference, difference.keys)

    def _tasks(self, difference: TableDifference) -> Tasks:
        """What to write; why other rows are left alone is noted."""
        tasks, self._reasons = self._choose(difference)
        for database in self._pair.databases:
            database.refresh()  # an open snapshot would keep others, and a writer of SQLite, waiting
        return tasks

    def _find(self) -> TableDifference:
        """What differs now."""
        # A row that only one side selects may well exist in the other table, so the second look has no condition.
        difference, unsettled = self._pair.settle(self._selected.find(), self._lag_seconds)
        self._unsettled = len(unsettled)
        return difference

    def _write(
        self,
        difference: TableDifference,
        target: int,
        rows: Iterator[Batch],
        write: Callable[[Batch, Elements], dict[int, str]],
    ) -> None:
        """Write, or only show, and count."""
        compared = (difference.first, difference.second)[target]
        compared = compared.ordered()
        for batch in rows:
            self._pair.go_on()
            left = write(batch, compared)
            self._reasons |= left
            done = np.setdiff1d(batch.keys, np.array(list(left), np.uint64))
            if batch.is_deletion:
                self._written += Counter(deleted=len(done))
            elif len(done):
                updated = int(among(done, compared.between(done[0], done[-1]).keys).sum())
                self._written += Counter(updated=updated, inserted=len(done) - updated)

    def _batches(self, writer: Writer, target: int, task: Task, size: int | None) -> Iterator[Batch]:
        """First the rows to delete, which may hold values that others are to get."""
        first, second = self._pair.databases
        is_stored = first.kind == second.kind
        text = writer.stored if is_stored else None
        deleted = self._rows(target, task.deleted, self._pair.selections[target].key, writer.stored)
        written = self._rows(1 - target, task.written, writer.same_fields(self._pair.selections[1 - target]), text)
        # Rows that refer to each other can only be deleted together.
        together = None if writer.refers_to_itself else size
        for rows, is_deletion, number in ((deleted, True, together), (written, False, size)):
            while part := list(islice(rows, number)):
                keys, texts = np.array([key for key, _ in part], np.uint64), [row for _, row in part]
                yield Batch(keys, texts, is_deletion=is_deletion, is_stored=is_deletion or is_stored)

    def _rows(
        self, side: int, keys: U64, fields: tuple[Field, ...], text: Callable[[Field], str] | None
    ) -> Iterator[tuple[int, RowText]]:
        database, selection = self._pair.databases[side], self._pair.selections[side]
        for some in batches(selection, keys):
            rows = list(database.rows(replace(selection, fields=fields), some, text))
            database.refresh()
            yield from rows

    def _result(self, difference: TableDifference, named: U64) -> TableRepair:
        names = [field.name for field in self._pair.selections[0].key]
        rows = self._pair.rows(named[:_NAMED_MAX])
        return TableRepair(
            table=self._name,
            inserted=self._written["inserted"],
            updated=self._written["updated"],
            deleted=self._written["deleted"],
            left=len(difference.keys) + self._unsettled,
            rows_left=tuple(
                RowLeft(dict(zip(names, mine or theirs or (), strict=False)), self._reasons.get(key, _CHANGED))
                for key, mine, theirs in rows
            ),
            writing_seconds=self._writing_seconds,
        )
