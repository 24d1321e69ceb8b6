"""Compares many tables: scans them concurrently, waits once for replication, and rechecks the rows that differ.

``compare``, ``watch`` and ``repair`` all get their differences here, so they agree. These rules hold:

1. A row is compared if the user's condition selects it in either table. It is then looked up in both without the
   condition, so a row that one table has outside the condition is changed, and not missing.
2. A row differs only if it is the same at two checks that are the replication lag apart. One that differs and changes
   at every check is unsettled, which proves nothing.
3. An error or a deadline ends only the check of its own table.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from gossiper_tools.tablediff.catalog import NameSpec, TableRequest, create_column_options, plan_tables
from gossiper_tools.tablediff.comparison import TablePair
from gossiper_tools.tablediff.connections import ConnectionPool, DatabasePair
from gossiper_tools.tablediff.difference import TableDifference
from gossiper_tools.tablediff.errors import ConnectionLostError, Outcome, TableRejectedError, TablesError
from gossiper_tools.tablediff.names import fold_name
from gossiper_tools.tablediff.schema import Selection
from gossiper_tools.tablediff.values import describe_key, format_key

#: The number of times that constantly changing rows are rechecked before they are reported as unsettled.
RECHECKS_MAX: Final = 5
#: The number of unsettled rows that a note names.
_NAMED_ROWS_MAX: Final = 10


@dataclass(slots=True)
class Progress:
    """The current step of a command, which another thread displays. A total of 0 is unknown."""

    step: str = "connecting"
    completed: int = 0
    total: int = 0

    def start_step(self, step: str, total: int = 0) -> None:
        """Start to count another kind of work."""
        self.step, self.completed, self.total = step, 0, total


class TableCheck:
    """The comparison of a pair of tables.

    Attributes:
        selections: The selections by which the differing rows are looked up. They keep the user's condition only if
            the key does not identify a row without it.
        counts: The number of selected rows in each table.
        difference: The rows that are known to differ.
        unsettled: The rows that differed at the last check, but not yet at two checks in the same way.
        notes: What the user must know besides the counts.
        error: The error that ended the check.
        expects_rows: Whether the result is undecided if no row is selected, which suggests a wrong condition.
    """

    def __init__(self, request: TableRequest, where: str | None, throttle: float = 1.0) -> None:
        self.request: Final = request
        self.selections: tuple[Selection, Selection]
        self.expects_rows = where is not None
        self._where, self._throttle = where, throttle
        self._filtered_selections: tuple[Selection, Selection] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget the result, so that the same columns can be compared again."""
        self.counts = (0, 0)
        self.difference = self.unsettled = TableDifference.union([])
        self.notes: list[str] = []
        self.error: TablesError | None = None
        self._step_count = 0

    @property
    def is_finished(self) -> bool:
        """Whether the last step has decided everything that can be decided."""
        return self.error is not None or not len(self.unsettled.keys) or self._step_count > RECHECKS_MAX

    @property
    def _lacks_expected_rows(self) -> bool:
        return self.expects_rows and self.counts == (0, 0)

    @property
    def outcome(self) -> Outcome:
        """The result of a check that has finished without an error."""
        if len(self.difference.keys):
            return Outcome.DIFFERENT
        return Outcome.UNDECIDED if len(self.unsettled.keys) or self._lacks_expected_rows else Outcome.EQUAL

    def advance(self, pool: ConnectionPool) -> None:
        """Scan the tables, or recheck the unsettled rows. Only a ``ConnectionLostError`` is raised."""
        self._step_count += 1
        try:
            with pool.acquire() as connections:
                if self._step_count == 1:
                    self._scan(connections)
                else:
                    self._recheck(TablePair(connections, self.selections))
        except ConnectionLostError:
            raise
        except TablesError as error:
            self.error = error

    def _scan(self, connections: DatabasePair) -> None:
        if self._filtered_selections is None:
            self._filtered_selections = self.request.open(connections, self._where).selections
        filtered_pair = TablePair(connections, self._filtered_selections)
        pair = _choose_pair_for_lookups(filtered_pair)
        self.selections = pair.selections
        self.unsettled = filtered_pair.find_difference(self._throttle)
        self.counts = filtered_pair.counts
        pair.prepare_lookups(self.unsettled)
        if pair is not filtered_pair:
            self.unsettled = pair.complete_difference(self.unsettled)
        self._note_matched_names()
        if self._lacks_expected_rows:
            self.notes.append("--where selects no row in either table")

    def _recheck(self, pair: TablePair) -> None:
        stable, self.unsettled = pair.recheck(self.unsettled)
        self.difference = TableDifference.union([self.difference, stable])
        if self.is_finished:
            self.difference = pair.drop_false_positives(self.difference)
            self._note_unsettled_rows(pair)

    def _note_matched_names(self) -> None:
        names = ([side.table.name.name, *(field.name for field in side.fields)] for side in self.selections)
        pairs = [f"{a}={b}" for a, b in zip(*names, strict=True) if a != b and fold_name(a) == fold_name(b)]
        if pairs:
            self.notes.append(f"matched by similar names: {', '.join(pairs)}")

    def _note_unsettled_rows(self, pair: TablePair) -> None:
        fields, names = self.selections[0].key or self.selections[0].fields, []
        for _, first, second in pair.fetch_rows(self.unsettled.keys[:_NAMED_ROWS_MAX]):
            if row := first or second:
                names.append(format_key(describe_key(fields, row)))
        if names:
            self.notes.append(f"rows that changed between all checks include: {'; '.join(names)}")


def _choose_pair_for_lookups(filtered_pair: TablePair) -> TablePair:
    """Check the key, and return the pair without the user's condition if the key identifies all rows of the tables."""
    selection = filtered_pair.selections[0]
    if selection.where and selection.key:
        pair = filtered_pair.without_filter()
        with suppress(TableRejectedError):
            pair.check_keys()
            return pair
    filtered_pair.check_keys()
    return filtered_pair


def plan_checks(
    pool: ConnectionPool,
    *,
    tables: Sequence[NameSpec] | None,
    schemas: Sequence[NameSpec] | None = None,
    exclude_tables: Collection[str] = (),
    table_map: Mapping[str, str] | None = None,
    where: str | None,
    throttle: float = 1.0,
    **column_options: Any,
) -> list[TableCheck]:
    """Return a check for each pair of tables that the options select. The errors are those of ``plan_tables``."""
    options = create_column_options(**column_options)
    with pool.acquire() as connections:
        requests = plan_tables(
            connections, options, tables, schemas=schemas, exclude_tables=exclude_tables, table_map=table_map
        )
    return [TableCheck(request, where, throttle) for request in requests]


def run_checks(
    pool: ConnectionPool, checks: Sequence[TableCheck], lag_seconds: float, progress: Progress
) -> Iterator[TableCheck]:
    """Yield each of ``checks`` when it has finished. Those that need a recheck come last."""
    progress.start_step("comparing tables", len(checks))
    while checks:
        steps = pool.workers.map(partial(TableCheck.advance, pool=pool), checks)
        for check, _ in zip(checks, steps, strict=True):
            progress.completed += 1
            if check.is_finished:
                yield check
        if checks := [check for check in checks if not check.is_finished]:
            progress.start_step("rechecking tables", len(checks))
            pool.pause(lag_seconds)
