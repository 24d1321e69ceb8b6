"""Decides which changes must wait for others, beyond what the database's constraints require.

A change may be committed only with or after its prerequisites. There are two kinds:

1. A deletion requires all insertions into its table. Any missing row may be its replacement under another key, such as
   one that the target has rounded.
2. A row that references a value requires the change of every parent that has this value in only one database. If
   customers are compared by ``email``, the same ``id`` can mean Ann in the source and Bob in the target. A foreign key
   accepts that, because some parent exists. A parent is any compared table that the value leads to, also through
   further foreign keys or at another level of partitioning.
"""

from __future__ import annotations

import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from typing import Final

import numpy as np

from gossiper_tools.tablediff.dialects.target import Action, ForeignKey, Target
from gossiper_tools.tablediff.errors import Cause, Rejection, TableRejectedError
from gossiper_tools.tablediff.jobs import TableJob
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Selection
from gossiper_tools.tablediff.values import Row, format_value
from gossiper_tools.tablediff.writing import Batch, Rejections

#: A row of the target database, by its table and its key.
RowId = tuple[TableName, int]

UNREPLACED: Final = Rejection("it is kept, because a row that may replace it cannot be inserted", Cause.REFERENCE)
WRONG_PARENT: Final = Rejection(
    "the row that it references is not the same in the target, and could not be written first", Cause.REFERENCE
)


class Prerequisites:
    """The prerequisites of the changes that ``jobs`` have planned.

    Attributes:
        parents: The rows that must be written no later than each row, by its table and key.
    """

    def __init__(self, jobs: Sequence[TableJob]) -> None:
        self.parents: Final = defaultdict[tuple[Target, int], list[RowId]](list)
        self._missing_counts = Counter({job.target: job.missing_count for job in jobs if job.has_target})
        children = [job for job in jobs if job.error is None and len(job.changes.keys) and job.target.outgoing]
        if children:
            self._find_parents(children, jobs)
        self._unwritten_parents = {row for rows in self.parents.values() for row in rows}

    def _find_parents(self, children: Sequence[TableJob], jobs: Sequence[TableJob]) -> None:
        catalog = children[0].target
        fetch_outgoing = cache(lambda name: catalog.fetch_foreign_keys(name)[0])
        jobs_by_root = defaultdict(list)
        for job in jobs:
            if job.table_name is not None:
                jobs_by_root[catalog.find_root(job.table_name)].append(job)
        for child in children:
            with child.catch_errors():
                for foreign_key in _follow_references(child.target.outgoing, fetch_outgoing):
                    for parent in jobs_by_root[catalog.find_root(foreign_key.parent)]:
                        self._add_parents(child, parent, foreign_key)

    def _add_parents(self, child: TableJob, parent: TableJob, foreign_key: ForeignKey) -> None:
        # The undo file saves such a parent, so that an undo does not give the child to a later holder of the value.
        if _has_compared(parent, ()) and not foreign_key.covers_key(parent.selection):
            child.target.keyed_parents[replace(foreign_key, parent=parent.selection.table.name)] = parent.selection
        if not len(child.changes.upsert_keys) or not child.selection.find_indices(foreign_key.columns):
            return  # The repair copies no reference.
        holders = _find_holders(child, parent, foreign_key)
        if not holders:
            return
        for key, source_row, _ in child.fetch_rows(child.changes.upsert_keys):
            reference = _read_reference(child.selection, source_row, foreign_key.columns)
            if rows := holders.get(_fold(reference)):
                self.parents[child.target, key] += rows

    def find_blocked(self, batches: Sequence[Batch]) -> Rejections:
        """Return the changes whose prerequisites are neither committed nor among ``batches``."""
        rows, insert_counts = _summarize(batches)
        rejections: Rejections = {}
        for batch in batches:
            target = batch.target
            is_unreplaced = batch.action is Action.DELETE and insert_counts[target] < self._missing_counts[target]
            for change in batch.changes:
                parents = self.parents.get((target, change.key), ())
                if is_unreplaced:
                    rejections[target, change.key] = UNREPLACED
                elif parents and self._unwritten_parents.intersection(parents) - rows:
                    rejections[target, change.key] = WRONG_PARENT
        return rejections

    def record_commit(self, batches: Sequence[Batch]) -> None:
        """Record that the changes of ``batches`` have been committed."""
        rows, insert_counts = _summarize(batches)
        self._unwritten_parents -= rows
        self._missing_counts -= insert_counts


def _follow_references(
    foreign_keys: Sequence[ForeignKey], fetch_outgoing: Callable[[TableName], Sequence[ForeignKey]]
) -> list[ForeignKey]:
    """Return ``foreign_keys`` and those that they imply: an order references a profile, whose id is that of a user."""
    found, pending = [], list(foreign_keys)
    while pending:
        if (first := pending.pop()) in found:
            continue
        found.append(first)
        child_columns = dict(zip(first.parent_columns, first.columns, strict=True))
        for second in fetch_outgoing(first.parent):
            if child_columns.keys() >= set(second.columns):
                columns = tuple(child_columns[name] for name in second.columns)
                pending.append(replace(second, child=first.child, columns=columns))
    return found


def _summarize(batches: Sequence[Batch]) -> tuple[set[RowId], Counter[Target]]:
    """Return the rows of ``batches``, and the number of insertions into each table."""
    rows, insert_counts = set[RowId](), Counter[Target]()
    for batch in batches:
        rows.update((batch.target.table.name, change.key) for change in batch.changes)
        if batch.action is Action.INSERT:
            insert_counts[batch.target] += len(batch.changes)
    return rows, insert_counts


def _find_holders(child: TableJob, parent: TableJob, foreign_key: ForeignKey) -> dict[tuple[str, ...], list[RowId]]:
    """Return the parents that have a referenced value in only one database, by that value.

    Raises:
        TableRejectedError: It is unknown which parent a reference means.
    """
    names = foreign_key.parent_columns
    if not parent.is_compared:
        raise TableRejectedError(
            f"it references {parent.label}, which was skipped; correct that, or repair without that table if its"
            f" {', '.join(names)} means the same row in both databases"
        )
    if foreign_key.covers_key(parent.selection):
        keys = np.array(list(parent.reused_keys), np.uint64)
    elif _has_compared(parent, names) and _has_compared(child, foreign_key.columns):
        keys = parent.find_unmatched_keys()
    else:
        raise TableRejectedError(
            f"it references {', '.join(names)} of {parent.label}, which may mean other rows in the target, because not"
            " all columns of that foreign key were compared in both tables"
        )
    holders = defaultdict(list)
    for key, *rows in parent.fetch_rows(keys):
        references = {_read_reference(parent.selection, row, names) for row in rows}
        if len(references) > 1 or key in parent.reused_keys:
            for reference in filter(None, references):
                holders[_fold(reference)].append((parent.selection.table.name, key))
    return holders


def _has_compared(job: TableJob, names: Sequence[str]) -> bool:
    """Return True if the columns ``names`` were compared, by a key that identifies every row of the table."""
    return job.is_compared and not job.selection.where and len(job.selection.find_indices(names)) == len(names)


def _read_reference(selection: Selection, row: Row | None, names: Sequence[str]) -> tuple[str, ...]:
    """Return the values of ``names`` as text, or nothing if one of them is NULL."""
    if row is None:
        return ()
    texts = [format_value(row[index]) for index in selection.find_indices(names)]
    return () if None in texts else tuple(map(str, texts))


def _fold(reference: tuple[str, ...]) -> tuple[str, ...]:
    """Return a reference without case, accents and trailing spaces, which MySQL's default collations ignore."""
    texts = (unicodedata.normalize("NFKD", text).casefold().rstrip() for text in reference)
    return tuple("".join(char for char in text if not unicodedata.combining(char)) for text in texts)
