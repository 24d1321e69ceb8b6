"""Undoes a repair. An undo is a repair whose source is the undo file, so it has the same guarantees."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Final

import numpy as np

from gossiper_tools.tablediff.connections import parse_risks
from gossiper_tools.tablediff.dialects import open_database
from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.dialects.target import WriteRequest
from gossiper_tools.tablediff.difference import TableDifference
from gossiper_tools.tablediff.errors import Outcome, Rejection, TableRejectedError, TablesError
from gossiper_tools.tablediff.iblt import U64, Elements
from gossiper_tools.tablediff.jobs import TableJob
from gossiper_tools.tablediff.runs import Run, TableRepair
from gossiper_tools.tablediff.spool import RowSpool
from gossiper_tools.tablediff.undo_file import SavedTable, UndoFile
from gossiper_tools.tablediff.writing import Batch

#: The number of entries that are compared with the table at a time, which bounds the memory.
_ENTRIES_PER_LOOKUP: Final = 300_000
_CHANGED_SINCE: Final = Rejection("it has changed since the repair")


def undo(url: str, undo_file: str | os.PathLike[str], *, allow: Collection[str] = ()) -> list[TableRepair]:
    """Restore the rows that a repair has written, even if it was interrupted. This can be repeated.

    Args:
        url: The URL of the database that was repaired. Only the credentials and options may differ from the repair's.
        undo_file: The file that the repair has written.
        allow: The risks to accept, in addition to those that the repair has accepted.

    Returns:
        One result per table. A row that has changed since the repair, or that would violate a constraint, is left as it
        is and counts as ``remaining``.

    Raises:
        DatabaseError: The database is unreachable. Notes on the exception say how many rows were restored before.
        TablesError: The file is damaged, belongs to another database, names a table that does not exist, or was undone
            before its rows changed again.
    """
    return UndoRun().execute(url, Path(undo_file), allow)


@contextmanager
def _connect(url: str, allow: Collection[str]) -> Iterator[Database]:
    with open_database(url, writable=True, allowed_risks=parse_risks(allow)) as database:
        try:
            yield database
        except KeyboardInterrupt:
            database.cancel()  # A server does not notice a closed connection until its query has finished.
            raise


def _check_tables_exist(database: Database, file: UndoFile) -> None:
    """Refuse a file with a missing table. If that was renamed, its children would be restored under other parents."""
    for saved in file.list_tables().values():
        if saved.table_name not in database.search_tables(saved.schema, saved.name):
            raise TablesError(
                f"nothing was written: {saved.table_name} no longer exists, or this user cannot see it; rename it back"
                " or create it again"
            )


class _UndoJob(TableJob):
    """The restoration of one table."""

    def __init__(self, database: Database, file: UndoFile, table_id: int, saved: SavedTable) -> None:
        super().__init__(str(saved.table_name), database, database)
        self._file, self._table_id, self._saved = file, table_id, saved
        self.table_name = saved.table_name
        self._changed_keys: list[int] = []

    def compare(self) -> None:
        """Find the rows that are not in their original state, or raise :class:`TableRejectedError`."""
        table = self.database.describe(self._saved.table_name)
        if table.list_columns() != self._saved.columns:
            raise TableRejectedError("its columns have been altered since the repair")
        self.selection = self._saved.select_stored_columns(table)
        self._changed_keys, differences = [], []
        all_entries = self._file.read_digests(self._table_id)
        while entries := dict(islice(all_entries, _ENTRIES_PER_LOOKUP)):
            keys = np.array(list(entries), np.uint64)
            current = self.database.fetch_elements_by_key(self.selection, keys).sort_by_key()
            digests = current.get_digests(keys)
            if len(digests) < len(current):
                raise TableRejectedError("the key of a repaired row is no longer unique; remove the duplicate")
            changed_keys = [key for key, saved in entries.items() if digests.get(key) not in saved]
            self._changed_keys += changed_keys
            # A row under a key that the repair has deleted is a new one, and must not get the old one's children.
            self.reused_keys.update(key for key in changed_keys if entries[key].written is None)
            self._file.mark_restored(
                self._table_id, (key for key, saved in entries.items() if digests.get(key) == saved.original)
            )
            original = Elements.from_pairs(
                (saved.original, key) for key, saved in entries.items() if saved.original is not None
            )
            restored_keys = np.array([key for key, saved in entries.items() if saved.is_restored], np.uint64)
            # The rows that this undo has written are still verified, because a trigger may have changed them again.
            restored_keys = np.setdiff1d(restored_keys, self.difference.keys)
            differences.append(TableDifference.from_elements(original, current).exclude_keys(restored_keys))
        difference = TableDifference.union(differences)
        outcome = Outcome.DIFFERENT if len(difference.keys) else Outcome.EQUAL
        self.record_comparison(difference, TableDifference.union([]), outcome)

    def record_commit(self, batch: Batch) -> None:
        super().record_commit(batch)
        self._file.mark_restored(self._table_id, (change.key for change in batch.changes))

    def find_unmatched_keys(self) -> U64:
        return np.union1d(self.differing_keys, np.array(self._changed_keys, np.uint64))

    def fetch_source_rows(self, keys: U64) -> RowSpool:
        parsers = [self.database.make_parser(field) for field in self.selection.fields]
        return RowSpool(self._file.read_original_rows(self._table_id, keys.tolist()), parsers)

    def list_exclusions(self) -> dict[int, Rejection]:
        return dict.fromkeys(set(self._changed_keys) & set(self.difference.keys.tolist()), _CHANGED_SINCE)

    def create_request(self) -> WriteRequest:
        return WriteRequest(self.database, self.selection, self.database, self.selection, is_dry_run=False)


class UndoRun(Run[_UndoJob]):
    """One undo. Its results remain available if it is interrupted."""

    def execute(self, url: str, path: Path, allow: Collection[str]) -> list[TableRepair]:
        """Perform the undo, with the arguments, results and errors of :func:`undo`."""
        file = UndoFile(path)
        with (
            self.note_partial_results(),
            file.open() as (address, risks),
            _connect(url, [*allow, *risks]) as database,
        ):
            database.refresh()
            # The source has exactly the rows that the repair wrote, so an undo there would go through.
            if (actual := database.fetch_address()) != address:
                raise TablesError(f"nothing was written: {path} belongs to {address}, and not to {actual}")
            self.jobs = [_UndoJob(database, file, *entry) for entry in file.list_tables().items()]
            if not self.jobs:
                raise TablesError(f"there is nothing to undo: the repair of {path} has not written any row")
            _check_tables_exist(database, file)
            was_undone = file.is_undone()
            self.compare(self.jobs)
            # "Restored" would mislead a user who has picked the file of an earlier repair.
            if was_undone and any(len(job.find_unmatched_keys()) for job in self.jobs):
                raise TablesError(f"nothing was written: {path} has already been undone, and rows have changed since")
            self.write(None)
            return self.build_results()

    def compare(self, jobs: Sequence[_UndoJob]) -> None:
        """Compare the tables of ``jobs`` with the file."""
        self.progress.start_step("comparing tables", len(jobs))
        for job in jobs:
            with job.catch_errors():
                job.compare()
            self.progress.completed += 1
