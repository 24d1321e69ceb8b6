"""Keeps a written row from referencing the wrong parent.

If a table is compared by one key, such as ``email``, and referenced by another, such as ``id``, the same reference can
mean Ann in the source and Bob in the target. A foreign key accepts that, because some parent exists. This module holds
back the children of Ann until Bob has given up the value. ``writing`` keeps the children of Bob from passing to Ann.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence

from gossiper_tools.tablediff.dialects.target import ForeignKey
from gossiper_tools.tablediff.errors import Cause, Rejection, TableRejectedError
from gossiper_tools.tablediff.jobs import TableJob
from gossiper_tools.tablediff.schema import Selection
from gossiper_tools.tablediff.values import Row, format_value


def reject_misdirected_rows(jobs: Sequence[TableJob]) -> None:
    """Remove the rows from the plans of ``jobs`` whose reference means another parent in the target."""
    job_by_table = {job.selection.table.name: job for job in jobs if job.is_compared}
    for job in jobs:
        if job.error is not None or not len(job.changes.upsert_keys):
            continue
        with job.catch_errors():
            for foreign_key in job.target.outgoing:
                parent = job_by_table.get(foreign_key.parent)
                if parent is not None and not foreign_key.covers_key(parent.selection):
                    job.exclude(dict(_find_misdirected_rows(job, parent, foreign_key)))


def _find_misdirected_rows(
    child: TableJob, parent: TableJob, foreign_key: ForeignKey
) -> Iterator[tuple[int, Rejection]]:
    """Yield the key and the rejection of each planned row of ``child`` that would get another parent.

    Raises:
        TableRejectedError: It is unknown which parent a reference means.
    """
    if not child.selection.find_indices(foreign_key.columns):
        return  # The repair copies no reference.
    columns = ", ".join(foreign_key.parent_columns)
    for job, names in ((child, foreign_key.columns), (parent, foreign_key.parent_columns)):
        if len(job.selection.find_indices(names)) < len(names):
            raise TableRejectedError(
                f"it references {columns} of {parent.label}, which may mean other rows in the target; compare all"
                " columns of that foreign key in both tables"
            )
    contested = set()
    for _, source_row, target_row in parent.fetch_rows(parent.differing_keys):
        reference = _read_reference(parent.selection, target_row, foreign_key.parent_columns)
        if reference and reference != _read_reference(parent.selection, source_row, foreign_key.parent_columns):
            contested.add(reference)
    if not contested:
        return
    rejection = Rejection(
        f"the {columns} that it references belongs to another row of {parent.label} in the target; repair that row"
        f" first, or identify the rows of {parent.label} by {columns} with --key",
        Cause.CONCURRENT,
    )
    for key, source_row, _ in child.fetch_rows(child.changes.upsert_keys):
        if _read_reference(child.selection, source_row, foreign_key.columns) in contested:
            yield key, rejection


def _read_reference(selection: Selection, row: Row | None, names: Sequence[str]) -> tuple[Hashable, ...]:
    """Return the values of ``names`` as the usual collations compare them, or nothing if one of them is NULL."""
    if row is None:
        return ()
    texts = [format_value(row[index]) for index in selection.find_indices(names)]
    return () if None in texts else tuple(str(text).casefold().rstrip() for text in texts)
