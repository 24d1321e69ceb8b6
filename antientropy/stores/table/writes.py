"""Writes rows to an application's table, and undoes a rejected write as a whole (rule 2).

A write first reads its keys, and every stored key into which a column could turn them. It reads its keys again after
``save``. If the table has refused or changed any row, all of those keys get their old rows back. If the database has
failed instead, the index takes over the rows that were saved, which count as a commit. Until then, no write starts.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce
from itertools import chain
from operator import xor

from antientropy.core.fields import decode_field
from antientropy.core.row_index import HEADER, RowIndex, get_fingerprint
from antientropy.core.rows import Row
from antientropy.errors import RowRejectedError, StoreCorruptError, StoreError
from antientropy.stores.database import Found
from antientropy.stores.table.blame import Blame
from antientropy.stores.table.keys import TYPE_ADVICE, KeyColumn
from antientropy.stores.table.state import Table, explain_mismatch, is_found, to_header
from antientropy.stores.transaction import RowHeader

Change = tuple[bytes | None, bytes | None]
"""The old and the new record of a key."""


@dataclass(slots=True)
class Transaction:
    """Collects changes, and remembers how far the database has come with them."""

    index: RowIndex
    is_copy: bool
    """Whether other replicas have stored the rows, as in a repair."""
    checksum: int = 0
    """The checksum of ``index``."""
    changes: dict[bytes, Change] = field(default_factory=dict)
    rows: dict[bytes, Row] = field(default_factory=dict)
    metadata: dict[str, bytes] = field(default_factory=dict)
    before: Found = field(default_factory=dict)
    """The rows that the write may overwrite, as the table had them."""
    has_returned: bool = False
    """Whether ``save`` has returned, so that every change may be in the table, even if ``get`` lags."""
    is_rejected: bool = False
    has_left_no_trace: bool = False
    """Whether ``save`` has returned, but no row had the saved version."""

    def get_header(self, token: int, key: bytes) -> RowHeader | None:  # noqa: ARG002 - the key is sufficient
        """Return the header of a row, or None if the key is not stored."""
        record = self.changes[key][1] if key in self.changes else self.index.find(key)
        return None if record is None else to_header(record)

    def iter_tombstones(self, after: RowHeader | None) -> Iterable[RowHeader]:
        """Return the headers of the tombstones that follow ``after``."""
        return map(to_header, self.index.iter_tombstones(None if after is None else (after.version, after.token)))

    def put(self, header: RowHeader, row: Row, previous: RowHeader | None) -> None:
        """Add a row to save."""
        record = HEADER.pack(header.token, header.version, header.digest, len(row.key) + len(row.value)) + row.key
        self.changes[row.key], self.rows[row.key] = (previous and self.index.find(row.key), record), row

    def delete(self, header: RowHeader) -> None:
        """Add a row to drop."""
        self.changes[header.key] = self.index.find(header.key), None

    def put_metadata(self, name: str, value: bytes) -> None:
        """Add a metadata entry to store."""
        self.metadata[name] = value

    def compute_checksum(self, changes: Iterable[Change]) -> int:
        """Return the checksum of the table after ``changes``."""
        return reduce(xor, map(get_fingerprint, chain.from_iterable(changes)), self.checksum)


class Writer:
    """Runs the transactions of one table. The caller holds the write lock, and calls :meth:`settle` after an error."""

    def __init__(self, table: Table, *, is_sharded: bool) -> None:
        self.table, self.blame = table, Blame(table)
        self._database, self._keys = table.database, KeyColumn(table, is_sharded=is_sharded)
        self._unsettled: Transaction | None = None

    def commit(self, transaction: Transaction, number: int) -> None:
        """Store the changes of ``transaction`` as the commit ``number``, or raise ``StoreError``."""
        table, rows = self.table, [*transaction.rows.values()]
        if table.refusal:
            raise StoreCorruptError(table.refusal)
        try:
            self._prepare(transaction, number)
            self._database.drop([to_header(old) for old, new in transaction.changes.values() if old and not new])
            self.blame.attempt(self._database.save, rows)
            transaction.has_returned = True
            self._verify(transaction)
        except RowRejectedError:
            transaction.is_rejected = True
            raise
        self._finish(transaction, [*transaction.changes.values()])
        if table.suspects or table.rescued:
            table.clear(transaction.changes)
        if rows:
            self._keys.record_saved(longest_key := max(transaction.rows, key=len))
            self.blame.record_saved(longest_key)

    def _read(self, keys: Iterable[bytes]) -> Found:
        return self.blame.attempt(self._database.get, [*dict.fromkeys(keys)])

    def _prepare(self, transaction: Transaction, number: int) -> None:
        """Read the rows that the write may overwrite, and announce it."""
        table, changes = self.table, transaction.changes
        self._keys.check_spellings(transaction.rows, is_copy=transaction.is_copy, is_saved=False)
        found = self._read(changes)
        if others := found.keys() - changes.keys():
            raise RowRejectedError(
                f"get() has returned the row of {decode_field(min(others))!r:.200} for another key; the key's column "
                f"must keep the type and the spelling, and compare them exactly; {TYPE_ADVICE}"
            )
        variants = dict.fromkeys(filter(table.index.find, self._keys.list_variants(transaction.rows)))
        old_records = {key: table.index.find(key) for key in variants} | {key: old for key, (old, _) in changes.items()}
        transaction.before = found = {**found, **self._read(key for key in variants if key not in changes)}
        table.suspect([key for key, old in old_records.items() if not is_found(found, key, old)])
        pairs = [(get_fingerprint(old), get_fingerprint(new)) for old, new in changes.values()]
        self._database.announce_commit(number, table.checksum, pairs)
        table.start_write({key: found[key] for key, old in old_records.items() if old and is_found(found, key, old)})
        transaction.checksum, self._unsettled = table.checksum, transaction

    def _verify(self, transaction: Transaction) -> None:
        """Raise ``RowRejectedError`` unless the table has exactly the rows that were saved."""
        found = self._read(keys := [*transaction.changes, *transaction.before])
        for key in transaction.before.keys() - transaction.changes.keys():
            if found.get(key) != transaction.before[key]:
                raise RowRejectedError(f"the key's column takes a key for {decode_field(key)!r:.200}; {TYPE_ADVICE}")
        for key, (_, new) in transaction.changes.items():
            if new and not is_found(found, key, new):
                raise RowRejectedError(explain_mismatch(new, found, keys))
            if not new and key in found:
                raise StoreError("drop() does not commit, or get() lags")
        self._keys.check_spellings(transaction.rows, is_copy=transaction.is_copy, is_saved=True)

    def check_rejection(self, transaction: Transaction, error: RowRejectedError) -> None:
        """Raise ``StoreError`` if the rows of a write that has been undone are not the cause of ``error``."""
        with suppress(StoreError):  # The old rows are changed or gone if the table has been altered or recreated.
            self.table.review(self.blame.choose_keys())
        # A probe cannot test an empty table, or notice a ``save`` that does nothing or sets another version.
        is_untested = not self.table.index.row_count or transaction.has_left_no_trace
        if transaction.is_copy and is_untested and len(transaction.rows) == 1:
            self.blame.record_refused_copies(transaction.rows, str(error))
        if not transaction.rows or (self.blame.outage and not transaction.is_copy):
            raise StoreError(str(error)) from error.__cause__

    def settle(self, number: int) -> Sequence[Change]:
        """End a failed write, if there is one, and return the changes that count as the commit ``number``."""
        if (transaction := self._unsettled) is None:
            return []
        found: Found | None = None
        with suppress(RowRejectedError):  # A column may have made a row unreadable.
            found = self._read([*transaction.changes, *transaction.before])
        if found is None or (saved := self._find_saved(transaction, found)) is None:
            transaction.is_rejected = True
            saved = self._undo(transaction, found)
        if 0 < len(saved) < len(transaction.changes):  # A start counts only a commit whose changes are all there.
            self._database.announce_commit(number, transaction.compute_checksum(saved), [])
        self._finish(transaction, saved)
        return saved

    def _find_saved(self, transaction: Transaction, found: Found) -> list[Change] | None:
        """Return the changes that the table has, or None if the write has done anything else and must be undone."""
        changes, before = transaction.changes, transaction.before
        saved = {key: change for key, change in changes.items() if is_found(found, key, change[1])}
        is_exact = all(found.get(key) == before.get(key) for key in {*found, *before} - saved.keys())
        if transaction.is_rejected or not is_exact or (transaction.has_returned and len(saved) < len(changes)):
            return None if transaction.rows else [*saved.values()]
        try:
            self._keys.check_spellings(saved, is_copy=transaction.is_copy, is_saved=True)
        except RowRejectedError:
            return None
        return [*saved.values()]

    def _undo(self, transaction: Transaction, found: Found | None) -> list[Change]:
        """Give each touched key its old row, and return the changes that stay. ``found`` is None if ``get`` fails."""
        table, before, rows = self.table, transaction.before, transaction.rows
        # Each touched key maps to a row whose key and version a ``drop`` would find.
        touched = dict(rows) if transaction.has_returned or found is None else {}
        found, versions = dict(found or {}), {row.version for row in rows.values()}
        with suppress(RowRejectedError):
            variants = self._read(self._keys.list_variants(key for key in rows if key not in found))
            found |= {key: entry for key, entry in variants.items() if entry[0].version in versions}
        if transaction.has_returned:
            transaction.has_left_no_trace = versions.isdisjoint(row.version for row, _ in found.values())
            self._database.needs_audit |= not found.keys() >= rows.keys()
        touched |= {key: entry[0] for key, entry in {**before, **found}.items() if found.get(key) != before.get(key)}
        old_rows = [before[key][0] for key in touched if key in before and is_found(before, key, table.index.find(key))]
        table.rescued |= {row.key: before[row.key] for row in old_rows}
        table.rejected_versions.extend(versions)
        new_rows = [row for key, row in touched.items() if not table.index.find(key)]
        try:
            try:
                self.blame.attempt(self._database.drop, new_rows)
            finally:  # A table that forbids deletes still gets its old rows.
                self.blame.attempt(self._database.save, old_rows)
            self.blame.attempt(table.review, [*touched])
        except RowRejectedError:
            # One row must not block all writes for good. It counts if it is exact, and is otherwise suspect.
            table.suspect(touched)
            with suppress(RowRejectedError):
                left = self._read(transaction.changes)
                return [change for key, change in transaction.changes.items() if is_found(left, key, change[1])]
        return []

    def _finish(self, transaction: Transaction, changes: Sequence[Change]) -> None:
        """Install ``changes``. This is idempotent, because a signal can interrupt it."""
        index = transaction.index.replace([old for old, _ in changes if old], [new for _, new in changes if new])
        self.table.finish_write(index, transaction.compute_checksum(changes))
        self._unsettled = None
