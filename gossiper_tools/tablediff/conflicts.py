"""Resolves conflicts by choosing the winning version of each differing row. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from typing import Final

import numpy as np

from gossiper_tools.tablediff.difference import TableDifference
from gossiper_tools.tablediff.errors import TableRejectedError
from gossiper_tools.tablediff.iblt import U64, is_in
from gossiper_tools.tablediff.values import parse_timestamp

#: The lowest number that is accepted as a timestamp (September 2001 in Unix seconds). A smaller number is probably a
#: version counter, which is unsafe because it restarts when a row is deleted and inserted again.
_TIMESTAMP_MIN: Final = 10**9

#: Pairs of (exclusive upper limit, microseconds per unit) for Unix times in seconds, milliseconds and microseconds.
#: Larger numbers are treated as nanoseconds.
_TIME_UNIT_THRESHOLDS: Final = ((10**11, 10**6), (10**14, 10**3), (10**17, 1))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True, eq=False)
class ChangeSet:
    """The changes that make one table match the other."""

    upsert_keys: U64
    """The keys of the rows to insert or update."""
    delete_keys: U64
    """The keys of the rows to delete."""

    @property
    def keys(self) -> U64:
        """The keys of all rows to insert, update or delete."""
        return np.concatenate((self.upsert_keys, self.delete_keys))

    def exclude_keys(self, keys: U64) -> ChangeSet:
        """Return the changes whose keys are not in ``keys``."""
        return ChangeSet(*(part[~is_in(part, keys)] for part in (self.upsert_keys, self.delete_keys)))


#: The changes for the first and for the second table.
ChangeSets = tuple[ChangeSet, ChangeSet]


def plan_by_source(difference: TableDifference, source: int) -> ChangeSets:
    """Return the changes that make the other table match table ``source`` (0 or 1)."""
    no_changes = ChangeSet(np.empty(0, np.uint64), np.empty(0, np.uint64))
    if source == 0:
        return no_changes, ChangeSet(difference.first.keys, difference.only_second)
    return ChangeSet(difference.second.keys, difference.only_first), no_changes


def plan_by_timestamp(
    difference: TableDifference, timestamps: Iterable[tuple[int, str | None, str | None]]
) -> ChangeSets:
    """Return the changes that give both tables the most recently modified version of each row.

    A row that exists in only one table is treated as new, because the application marks deleted rows instead of
    removing them. Rows with equal timestamps are in neither change set.

    Args:
        difference: The rows that differ between the tables.
        timestamps: For each row that exists in both tables, its key and its modification time in each table.

    Raises:
        TableRejectedError: A value is not a valid timestamp.
    """
    winning_keys: tuple[list[int], list[int]] = ([], [])
    for key, *texts in timestamps:
        first, second = map(parse_timestamp_micros, texts)
        if first != second:
            winning_keys[first < second].append(key)
    first_wins, second_wins = (np.array(keys, np.uint64) for keys in winning_keys)
    no_keys = np.empty(0, np.uint64)
    return (
        ChangeSet(np.union1d(difference.only_second, second_wins), no_keys),
        ChangeSet(np.union1d(difference.only_first, first_wins), no_keys),
    )


def find_possible_key_collisions(difference: TableDifference, highest_keys: U64) -> U64:
    """Return the auto-increment keys that may identify unrelated rows in the two tables.

    While the databases were out of sync, each may have assigned the same key to a different new row. A key is safe if
    some row with a higher key is identical in both tables. The keys above the highest identical row are all suspect if
    any of them exists in both tables with different values.

    Args:
        difference: The rows that differ between two tables with an integer key.
        highest_keys: The ``len(difference.first) + 1`` highest keys of the first table.
    """
    equal_keys = np.setdiff1d(highest_keys, difference.first.keys).view(np.int64)
    trailing_keys = difference.keys
    if len(equal_keys):
        trailing_keys = trailing_keys[trailing_keys.view(np.int64) > equal_keys.max()]
    return trailing_keys if np.isin(difference.changed, trailing_keys).any() else trailing_keys[:0]


def parse_timestamp_micros(text: str | None) -> int:
    """Return a row's modification time in microseconds since the Unix epoch, or 0 for NULL.

    Args:
        text: An ISO 8601 timestamp, or a Unix time in seconds, milliseconds, microseconds or nanoseconds.

    Raises:
        TableRejectedError: ``text`` is not a valid timestamp.
    """
    if text is None or text == "-infinity" or text.startswith("0000-00-00"):
        return 0
    if text == "infinity":
        return 2**63
    try:
        number = Decimal(text)
    except InvalidOperation:
        try:
            elapsed = datetime.fromisoformat(str(parse_timestamp(text))).replace(tzinfo=UTC) - _EPOCH
        except ValueError:
            raise TableRejectedError(
                f"invalid timestamp {text!r}: --newest requires a column that holds each row's modification time"
            ) from None
        return max(0, (elapsed.days * 86_400 + elapsed.seconds) * 10**6 + elapsed.microseconds)
    if not number.is_finite() or number < _TIMESTAMP_MIN:
        raise TableRejectedError(
            f"invalid timestamp {text}: --newest requires a column that holds each row's modification time;"
            " a version counter is unsafe because it restarts when a row is deleted and inserted again"
        )
    return int(next((number * factor for limit, factor in _TIME_UNIT_THRESHOLDS if number < limit), number / 1000))
