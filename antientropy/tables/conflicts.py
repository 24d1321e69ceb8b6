"""Which of two tables is right about a row that differs. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from typing import Final

import numpy as np

from antientropy.tables.difference import TableDifference
from antientropy.tables.errors import TableRefusedError
from antientropy.tables.iblt import U64
from antientropy.tables.values import timestamp

#: 2001 in seconds since 1970. A smaller number counts changes, and begins again when a row is deleted and comes back.
_TIME_MIN: Final = 10**9

#: A number since 1970 is one of seconds below the first, of milliseconds below the second, and so on.
_UNITS: Final = ((10**11, 10**6), (10**14, 10**3), (10**17, 1))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True, eq=False)
class Task:
    """What is to change in one table so that it has what the other one has."""

    written: U64
    """Keys of rows to insert or update."""
    deleted: U64

    @property
    def keys(self) -> U64:
        """All of them."""
        return np.concatenate((self.written, self.deleted))


#: For the first and the second table.
Tasks = tuple[Task, Task]


def by_source(difference: TableDifference, source: int) -> Tasks:
    """One table, 0 or 1, is right about everything."""
    nothing = Task(np.empty(0, np.uint64), np.empty(0, np.uint64))
    if source == 0:
        return nothing, Task(difference.first.keys, difference.only_second)
    return Task(difference.second.keys, difference.only_first), nothing


def by_time(difference: TableDifference, changed: Iterable[tuple[int, str | None, str | None]]) -> Tasks:
    """The row that was changed last is right. A row that only one table has is new, since deleted rows stay marked.

    Rows about which the times do not decide are in neither task.

    Args:
        difference: of the tables.
        changed: key of a row that both have, and when it was changed in both.

    Raises:
        TableRefusedError: a value is no time.
    """
    right: tuple[list[int], list[int]] = ([], [])
    for key, *texts in changed:
        first, second = map(version_of, texts)
        if first != second:
            right[first < second].append(key)
    first_right, second_right = (np.array(keys, np.uint64) for keys in right)
    nothing = np.empty(0, np.uint64)
    return (
        Task(np.union1d(difference.only_second, second_right), nothing),
        Task(np.union1d(difference.only_first, first_right), nothing),
    )


def numbered_twice(difference: TableDifference, last: U64) -> U64:
    """Keys that may mean different rows in both tables, where the databases number their rows.

    While they were apart, both may have given the same number to another new row. Two rows are surely versions of one
    if a later row is equal. Behind the last equal row nothing is sure, as soon as any row there has two versions.

    Args:
        difference: of tables whose keys are integers.
        last: the greatest keys of the first table, one more than differ in it.
    """
    equal = np.setdiff1d(last, difference.first.keys).view(np.int64)
    behind = difference.keys
    if len(equal):
        behind = behind[behind.view(np.int64) > equal.max()]
    return behind if np.isin(difference.changed, behind).any() else behind[:0]


def version_of(text: str | None) -> int:
    """The microseconds since 1970 of the time when a row was changed; 0 of NULL.

    Args:
        text: a date, or a number since 1970 in any unit.

    Raises:
        TableRefusedError: it is neither.
    """
    if text is None:
        return 0
    try:
        number = Decimal(text)
    except InvalidOperation:
        try:
            since = datetime.fromisoformat(timestamp(text)).replace(tzinfo=UTC) - _EPOCH
        except ValueError:
            raise TableRefusedError(
                f"--newest needs a column that says when a row was changed, and {text!r} is no time"
            ) from None
        return max(0, (since.days * 86_400 + since.seconds) * 10**6 + since.microseconds)
    if not number >= _TIME_MIN:
        raise TableRefusedError(
            f"--newest needs a column that says when a row was changed, and {text} is no time; a counter begins again"
            " when a row is deleted and inserted again"
        )
    return int(next((number * factor for below, factor in _UNITS if number < below), number / 1000))
