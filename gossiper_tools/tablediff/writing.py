"""Applies changes to a database in transactions, and verifies them before they are committed.

Invariants:

1. A row is written only while it is locked, and only if it still has the digest that was compared.
2. A transaction is committed only if every written row reads back as the source row, and every foreign key holds.
3. No cascade runs, so no row changes other than the ones in the batches.
4. A change is committed only with or after its prerequisites, which ``prerequisites`` defines.
5. A row that stays keeps its parent. Another row cannot inherit it by taking over the referenced value.
6. The previous state of a row is in the undo file before the change is committed.
7. A row that breaks one of these rules is reported with the reason. The transaction is rolled back and repeated
   without it.

An ordinary transaction writes one batch. A joint transaction writes the rows that failed because of each other, such as
rows that swap a unique value or reference each other in a cycle, and checks the foreign keys only at its end.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import xor
from typing import Any, Final

import numpy as np

from gossiper_tools.tablediff.dialects.server import Server
from gossiper_tools.tablediff.dialects.target import Action, ForeignKey, Parameters, Target, quote_value
from gossiper_tools.tablediff.errors import (
    Cause,
    ConnectionLostError,
    DatabaseError,
    Rejection,
    Risk,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.schema import Field, Selection, Table
from gossiper_tools.tablediff.spool import RawRow, RowSpool
from gossiper_tools.tablediff.undo_file import SavedTable, UndoFile
from gossiper_tools.tablediff.values import Row, convert_row, find_differing_fields, normalize_row

#: The size of the source rows of one batch, which bounds the memory that writing needs. A larger row is a batch.
BATCH_BYTES_MAX: Final = 4 * 2**20
#: The number of times that a transaction is repeated without the rows that were rejected.
_ATTEMPTS_MAX: Final = 20
#: The number of lock timeouts after which the rest of a batch is postponed instead of bisected.
_LOCK_CONFLICTS_MAX: Final = 30
#: The number of values in one by-value lookup, which keeps it below SQLite's limit of 32,766 parameters.
LOOKUP_VALUES_MAX: Final = 30_000
#: The aliases of the two tables in the queries that check a foreign key.
_PARENT, _CHILD = "tablediff_parent", "tablediff_child"

MODIFIED: Final = Rejection("another session modified or locked it during the repair", Cause.CONCURRENT)
_HIDDEN_REFERENCES: Final = Rejection(
    "a table that this user cannot see may reference it; make all foreign keys visible with: grant references on *.* to"
    f" USER, or use --allow {Risk.HIDDEN_REFERENCES}"
)
_CANNOT_REINSERT: Final = Rejection(
    "it cannot be updated in place, usually because rows swap a unique value, and the rows that reference it prevent"
    " deleting and inserting it again; give one of the swapping rows an unused value by hand, and repair again",
    Cause.REFERENCE,
)
_EQUAL_KEY: Final = Rejection(
    "a key in its batch equals that of another row under the target's collation", Cause.UNIQUE
)
UNRESOLVED: Final = Rejection("it depends on a long chain of rows that could not be written", Cause.REFERENCE)


@dataclass(frozen=True, slots=True)
class Change:
    """A row that is to be inserted, updated or deleted."""

    key: int
    """The 64-bit key of the row."""
    digest: int | None
    """The digest that the target's row had when it was compared, or None if the row is missing there."""
    locator: Row
    """The stored key values of the target's row. It is empty if the row is missing there."""


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """Changes of the same kind to one table."""

    target: Target
    action: Action
    changes: Sequence[Change]
    rows: RowSpool
    """The source rows, by key."""
    encoded_rows: Mapping[int, Parameters] = field(default_factory=dict)
    """The parameters of the source rows, by key, if they are kept in memory."""

    def encode(self, change: Change) -> Parameters:
        """Return the source row of ``change`` as parameters for the target."""
        return self.encoded_rows.get(change.key) or self.target.encode(self.rows.load(change.key))

    def load_rows(self) -> Iterator[Row]:
        """Return the source rows, which are loaded only when they are iterated."""
        return (self.rows.load(change.key) for change in self.changes)

    def render_filter(self, changes: Sequence[Change], parameters: list[Any], qualifier: str = "") -> str:
        """Return a condition that matches the target's rows for ``changes``."""
        target = self.target
        if self.action is Action.INSERT:
            keys = [self.encode(change)[: target.selection.key_length] for change in changes]
        else:
            keys = [target.encode_locator(change.locator) for change in changes]
        return target.render_in(target.locator_fields, keys, qualifier, parameters)

    def assigns_parent(self, foreign_key: ForeignKey) -> bool:
        """Return True if the rows get the source's parent through ``foreign_key``, and no other row follows them."""
        target, columns = self.target, foreign_key.columns
        if self.action is Action.DELETE or target.table.name != foreign_key.child:
            return False
        is_passed_on = any(set(columns) <= set(other.parent_columns) for other in target.incoming)
        return bool(target.selection.find_indices(columns)) and not is_passed_on

    def read_stored_rows(self, *, with_values: bool) -> tuple[SavedTable, Iterator[RawRow]]:
        """Return the target's current rows for the changes, in the form in which the undo file saves them."""
        saved, parameters = SavedTable.from_selection(self.target.selection), list[Any]()
        selection = saved.select_stored_columns(self.target.table)
        condition = self.render_filter(self.changes, parameters)
        fields = selection.fields if with_values else ()
        return saved, self.target.database.read_rows(selection, fields, condition, parameters)

    def read_parents(self, foreign_key: ForeignKey, parent: Selection) -> tuple[SavedTable, Iterator[RawRow]]:
        """Return the rows that the target's current rows reference, in the form in which the undo file saves them."""
        target, database, saved = self.target, self.target.database, SavedTable.from_selection(parent)
        fields, parameters = get_stored_fields(target.table, foreign_key.columns), list[Any]()
        parsers, encoders = [*map(database.make_parser, fields)], [*map(target.make_encoder, fields)]
        rows = database.read_rows(target.selection, fields, self.render_filter(self.changes, parameters), parameters)
        references = {convert_row(encoders, convert_row(parsers, raw)) for _, _, raw in rows if None not in raw}
        if not references:
            return saved, iter(())
        selection, parameters = saved.select_stored_columns(parent.table), []
        parent_fields = get_stored_fields(parent.table, foreign_key.parent_columns)
        condition = target.render_in(parent_fields, list(references), "", parameters)
        return saved, database.read_rows(selection, selection.fields, condition, parameters)

    def build_statement_row(self, change: Change) -> tuple[Sequence[Field], Parameters]:
        """Return the fields and the parameters of the INSERT, UPDATE or DELETE statement for ``change``."""
        target = self.target
        if self.action is Action.DELETE:
            return (), target.encode_locator(change.locator)
        row = self.encode(change)
        if self.action is Action.INSERT:
            return target.fields, target.select_written(row)
        values = [row[index] for index in target.updated_indices]
        return target.updated_fields, (*values, *target.encode_locator(change.locator))


#: The rows that were not written, by table and key.
Rejections = dict[tuple[Target, int], Rejection]


def reject_referenced(foreign_key: ForeignKey) -> Rejection:
    """Return the rejection of a row that other rows reference through ``foreign_key``."""
    child = foreign_key.child.name
    remedy = "clear or change those references by hand, and try again"
    if foreign_key.child != foreign_key.parent:
        remedy += f"; a repair can do that if it includes {child}, with the referenced columns as this table's key"
    return Rejection(f"rows in {child} reference it; {remedy}", Cause.REFERENCE)


def reject_orphan(foreign_key: ForeignKey) -> Rejection:
    """Return the rejection of a row whose parent through ``foreign_key`` is missing."""
    parent = foreign_key.parent.name
    remedy = "" if foreign_key.child == foreign_key.parent else f"; repair {parent} too"
    return Rejection(f"it references a row that is missing from {parent}{remedy}", Cause.REFERENCE)


def get_stored_fields(table: Table, names: Sequence[str]) -> list[Field]:
    """Return the fields that read the columns ``names`` in their stored form."""
    return [Field.from_column(table.get_column(name)) for name in names]


def inspect_rows(batch: Batch, lock_clause: str) -> tuple[dict[int, Rejection], dict[int, set[str]]]:
    """Lock the existing rows of ``batch``, and compare them with what was planned.

    Returns:
        The rows that must not be written, and for every other row the referenced or fixed columns that may change.
    """
    target, selection = batch.target, batch.target.selection
    referenced = target.guarded_columns.union(
        target.fixed_columns, *(foreign_key.parent_columns for foreign_key in target.incoming)
    )
    indices = [
        index
        for index, field in enumerate(selection.fields)
        if field.name in referenced
        and (index >= selection.key_length or field.column.is_generated)
        and batch.action is not Action.DELETE
    ]
    fields = [selection.fields[index] for index in indices]
    parsers = [target.database.make_parser(field) for field in fields]
    # The new value of a generated column is unknown unless that column is compared.
    generated = {column.name for column in target.table.columns if column.is_generated}
    unknown = referenced & generated - {field.name for field in selection.fields}
    parameters: list[Any] = []
    condition = batch.render_filter(batch.changes, parameters)
    if lock_clause:
        condition = " and ".join([condition, *target.index_locks])
    stored_fields = [Field.from_column(field.column) for field in fields]
    rows = target.database.read_rows(selection, [*fields, *stored_fields], condition, parameters, lock_clause)
    current = {row[0]: row for row in rows}
    if batch.action is Action.DELETE:  # The digest does not cover a column of the condition that is not compared.
        for key in target.database.find_unselected(selection, target.request.where, np.array(list(current), np.uint64)):
            del current[key]
    rejections, changed_columns = {}, {}
    for change in batch.changes:
        if change.key not in current or current[change.key][1] != change.digest:
            rejections[change.key] = MODIFIED
            continue
        changed = set(referenced if batch.action is Action.DELETE else unknown)
        if fields:
            raw, new = current[change.key][2], batch.rows.load(change.key)
            old, stored = convert_row(parsers, raw[: len(fields)]), raw[len(fields) :]
            differing = find_differing_fields(old, tuple(new[index] for index in indices), fields)
            for position, index in enumerate(indices):
                # Even an equal value runs a cascade or orphans its children if it is written in another form.
                if position in differing or not target.keeps_form(index, stored[position], new):
                    changed.add(fields[position].name)
        if target.guarded_columns and (batch.action is Action.REINSERT or changed & target.guarded_columns):
            rejections[change.key] = _HIDDEN_REFERENCES
        else:
            changed_columns[change.key] = changed
    return rejections, changed_columns


def find_references(
    batch: Batch, changes: Sequence[Change], foreign_key: ForeignKey, child_fields: Sequence[Field]
) -> Iterator[tuple[Change, Row]]:
    """Yield each of ``changes`` with the distinct ``child_fields`` of the rows that reference its row."""
    target, database = batch.target, batch.target.database
    fields = [*target.locator_fields, *child_fields]
    columns = [database.render_value(field, f"{_PARENT}.") for field in target.locator_fields]
    columns += [database.render_value(field, f"{_CHILD}.") for field in child_fields]
    parameters: list[Any] = []
    query = f"""select {", ".join(columns)} from {target.render_source(target.describe(foreign_key.parent))} {_PARENT}
        join {target.render_source(target.describe(foreign_key.child))} {_CHILD}
            on {target.render_join(foreign_key, f"{_PARENT}.", f"{_CHILD}.")}
        where {batch.render_filter(changes, parameters, f"{_PARENT}.")}"""
    parsers, length = [database.make_parser(field) for field in fields], len(target.locator_fields)
    change_by_locator = {identify(change.locator): change for change in changes}
    # DISTINCT would merge values that are equal only under a collation.
    for raw in {tuple(raw) for raw in database.stream(query, parameters)}:
        row = convert_row(parsers, raw)
        if change := change_by_locator.get(identify(row[:length])):
            yield change, row[length:]


def identify(values: Row) -> str:
    """Return a dictionary key for stored values. Unlike the values themselves, it also works for NaN."""
    return repr(values)


def _render_is_orphan(target: Target, foreign_key: ForeignKey, qualifier: str, lock_clause: str) -> str:
    names = [qualifier + target.database.quote(name) for name in foreign_key.columns]
    is_set = (" or " if foreign_key.is_match_full else " and ").join(f"{name} is not null" for name in names)
    parent = target.render_source(target.describe(foreign_key.parent))
    join = target.render_join(foreign_key, f"{_PARENT}.", qualifier)
    return f"({is_set}) and not exists (select 1 from {parent} {_PARENT} where {join}{lock_clause})"


class Writer:
    """Writes batches, and reports each commit.

    Args:
        on_commit: Called with the batches immediately before they are committed, with ``is_confirmed`` False, and
            again with True once the database has confirmed the commit.
        find_blocked: Returns the changes in some batches that lack a prerequisite.
        undo_file: The file in which the previous rows are saved, if there is one.
    """

    def __init__(
        self,
        on_commit: Callable[[Sequence[Batch], bool], None],
        find_blocked: Callable[[Sequence[Batch]], Rejections],
        undo_file: UndoFile | None,
    ) -> None:
        self._on_commit, self._find_blocked, self._undo_file = on_commit, find_blocked, undo_file

    def write(self, batches: Sequence[Batch], *, is_joint: bool = False) -> Rejections:
        """Write ``batches``, which belong to one database, in one transaction, and return the rejected rows."""
        database = batches[0].target.database
        rejections: Rejections = {}
        try:
            for _ in range(_ATTEMPTS_MAX):
                database.begin_write()
                with ExitStack() as stack:
                    attempt = _Attempt(batches, stack, is_joint, self._undo_file, self._find_blocked)
                    if attempt.run():
                        self._commit(attempt.batches)
                        return rejections | attempt.rejections
                batches = _plan_next_attempt(batches, attempt.rejections, is_joint=is_joint)
                rejections |= attempt.rejections
                if not batches:
                    return rejections
                if not is_joint and MODIFIED in attempt.rejections.values() and len(batches[0].changes) > 1:
                    # Some row of a large batch would change again during every attempt.
                    (batch,), middle = batches, len(batches[0].changes) // 2
                    for changes in (batch.changes[:middle], batch.changes[middle:]):
                        rejections |= self.write([replace(batch, changes=changes)])
                    return rejections
            rejection = UNRESOLVED
        except UnwritableRowsError as error:  # The failure cannot be attributed to a row, as with a deadlock.
            rejection = error.rejection
        finally:
            with suppress(DatabaseError):
                database.refresh()
        return rejections | {(batch.target, change.key): rejection for batch in batches for change in batch.changes}

    def _commit(self, batches: Sequence[Batch]) -> None:
        if not batches:
            return
        if self._undo_file is not None:
            for batch in batches:
                if batch.action is not Action.DELETE:
                    table, rows = batch.read_stored_rows(with_values=False)
                    self._undo_file.save_written_rows(table, rows, are_new=batch.action is Action.INSERT)
            self._undo_file.commit()
        self._on_commit(batches, False)
        try:
            batches[0].target.database.commit()
        except DatabaseError as error:
            if not isinstance(error, ConnectionLostError):
                self._on_commit((), True)
            raise
        self._on_commit(batches, True)


def _plan_next_attempt(batches: Sequence[Batch], rejections: Rejections, *, is_joint: bool) -> list[Batch]:
    """Return the batches without the rejected rows. Rows that get another attempt are removed from ``rejections``."""
    reinserted = set()
    for batch in batches:
        for change in batch.changes:
            rejection = rejections.get((batch.target, change.key))
            if is_joint and batch.action is Action.UPDATE and rejection and rejection.cause is Cause.UNIQUE:
                reinserted.add((batch.target, change.key))
    if reinserted:  # The other rows may have failed only because these kept their old values.
        for row in [row for row, item in rejections.items() if item.cause in (Cause.UNIQUE, Cause.REFERENCE)]:
            del rejections[row]
    next_batches = []
    for batch in batches:
        changes = [change for change in batch.changes if (batch.target, change.key) not in rejections]
        kept = [change for change in changes if (batch.target, change.key) not in reinserted]
        moved = [change for change in changes if (batch.target, change.key) in reinserted]
        next_batches += [replace(batch, changes=kept), replace(batch, action=Action.REINSERT, changes=moved)]
    return [batch for batch in next_batches if batch.changes]


@dataclass(slots=True, eq=False)
class _Attempt:
    """One transaction, up to its commit."""

    batches: Sequence[Batch]
    stack: ExitStack
    is_joint: bool
    undo_file: UndoFile | None
    find_blocked: Callable[[Sequence[Batch]], Rejections]
    rejections: Rejections = field(default_factory=dict)
    _references: list[tuple[Batch, ForeignKey, list[tuple[Change, Row]]]] = field(default_factory=list)
    """The references that the changes break, and that other changes of this transaction may restore."""
    _cascades: list[tuple[Batch, ForeignKey, Sequence[Change]]] = field(default_factory=list)
    """The deletions whose children the database would change, unless this transaction deletes those too."""
    _kept_rows: dict[tuple[Target, int], RowSpool] = field(default_factory=dict)
    """The spool with the uncompared values of each row that is reinserted."""
    _lock_conflicts: int = 0

    def run(self) -> bool:
        """Write and verify the batches, and return True if the transaction may be committed."""
        for batch in self.batches:
            self._lock(batch)
        self._drop_rejected_rows()
        while blocked := self.find_blocked(self.batches):
            self.rejections |= blocked
            self._drop_rejected_rows()
        skipped_count = len(self.rejections)
        if not self._check_cascades():
            return False
        self._save_previous_rows()
        self._apply(Action.DELETE, reversed(self.batches), (Action.DELETE, Action.REINSERT))
        # All updates precede all insertions. A new row could otherwise reference a value that its parent is about to
        # give up, and the cascade could change a column that is not compared, and therefore not read back.
        self._apply(Action.UPDATE, iter(self.batches), (Action.UPDATE,))
        self._apply(Action.INSERT, iter(self.batches), (Action.INSERT, Action.REINSERT))
        written = [batch for batch in self.batches if batch.action is not Action.DELETE]
        for batch in written:
            self._verify_values(batch)
            self._verify_parents(batch)
            self._verify_source(batch)
        for batch, foreign_key, references in self._references:
            self._verify_children(batch, foreign_key, references)
        if len(self.rejections) > skipped_count:
            return False
        for batch in written:  # Sequences come last, because a rollback does not restore them.
            for statement in batch.target.render_sequence_updates(batch.action, batch.load_rows()):
                batch.target.database.execute(statement)
        return True

    def _drop_rejected_rows(self) -> None:
        self.batches = [
            replace(batch, changes=changes) for batch in self.batches if (changes := self._list_accepted(batch))
        ]

    def _list_accepted(self, batch: Batch) -> list[Change]:
        return [change for change in batch.changes if (batch.target, change.key) not in self.rejections]

    def _reject(self, batch: Batch, change: Change, rejection: Rejection) -> None:
        self.rejections.setdefault((batch.target, change.key), rejection)

    def _is_enforcing(self, batch: Batch) -> bool:
        return batch.target.is_enforcing(batch.action, is_joint=self.is_joint)

    # --- Before writing ---

    def _lock(self, batch: Batch) -> None:
        """Lock the existing rows, and reject those that were modified or whose change would affect other rows."""
        if batch.action is Action.INSERT:
            return
        target, is_enforcing = batch.target, self._is_enforcing(batch)
        rejections, changed_columns = inspect_rows(batch, target.row_lock_clause)
        self.rejections |= {(target, key): rejection for key, rejection in rejections.items()}
        for foreign_key in target.incoming:
            if is_enforcing and not self.is_joint and foreign_key.is_protected(target.selection, batch.action):
                continue  # The database rejects the change itself, even if this user cannot read the children.
            changes = [
                change
                for change in self._list_accepted(batch)
                if target.is_affected(foreign_key, changed_columns[change.key])
                or (is_enforcing and batch.action is Action.REINSERT)
            ]
            if not changes:
                continue
            if self.is_joint and is_enforcing and foreign_key.cascades and batch.action is Action.DELETE:
                self._cascades.append((batch, foreign_key, changes))
                continue
            fields = get_stored_fields(target.describe(foreign_key.child), foreign_key.columns)
            references = list(find_references(batch, changes, foreign_key, fields))
            affected = {c.key for c, _ in references if target.is_affected(foreign_key, changed_columns[c.key])}
            if self.is_joint and not (is_enforcing and foreign_key.cascades):
                self._references.append((batch, foreign_key, references))
            else:
                for change, _ in references:
                    rejection = reject_referenced(foreign_key) if change.key in affected else _CANNOT_REINSERT
                    self._reject(batch, change, rejection)
        if batch.action is Action.REINSERT:
            parameters: list[Any] = []
            condition = batch.render_filter(batch.changes, parameters)
            rows = target.database.read_rows(target.selection, target.kept_fields, condition, parameters)
            spool = self.stack.enter_context(RowSpool(rows, [*map(target.database.make_parser, target.kept_fields)]))
            self._kept_rows |= {(target, change.key): spool for change in batch.changes}

    def _check_cascades(self) -> bool:
        """Reject the deletions that would cascade to a row that stays, and return True if there are none."""
        deletions = [batch for batch in self.batches if batch.action is Action.DELETE]
        targets = {batch.target.table.name: batch.target for batch in deletions}
        deleted = {(batch.target, identify(change.locator)) for batch in deletions for change in batch.changes}
        initial_count = len(self.rejections)
        for batch, foreign_key, changes in self._cascades:
            child = targets.get(foreign_key.child)
            for change, locator in find_references(batch, changes, foreign_key, child.locator_fields if child else ()):
                if (child, identify(locator)) not in deleted:
                    self._reject(batch, change, reject_referenced(foreign_key))
        return len(self.rejections) == initial_count

    def _save_previous_rows(self) -> None:
        if self.undo_file is None:
            return
        self.undo_file.roll_back()  # It may have the rows of an attempt that has failed.
        for batch in self.batches:
            if batch.action is not Action.INSERT:
                self.undo_file.save_previous_rows(*batch.read_stored_rows(with_values=True))
                for foreign_key, parent in batch.target.keyed_parents.items():
                    self.undo_file.save_parents(*batch.read_parents(foreign_key, parent))

    # --- Writing ---

    def _apply(self, action: Action, candidates: Iterator[Batch], batch_actions: Sequence[Action]) -> None:
        """Run the ``action`` statements of the batches that have one of ``batch_actions``."""
        batches = [batch for batch in candidates if batch.action in batch_actions]
        enforcing = list(filter(self._is_enforcing, batches))
        # The other batches can be written in any order. They go first, because these may depend on them.
        self._apply_separately(action, [batch for batch in batches if not self._is_enforcing(batch)])
        if action is Action.UPDATE or not self._apply_together(action, enforcing):
            self._apply_separately(action, enforcing)

    def _apply_separately(self, action: Action, batches: Sequence[Batch]) -> None:
        for batch in batches:
            if action is Action.UPDATE and not batch.target.updated_fields:
                continue  # The verification names the column that differs.
            with self._set_up(batch):
                self._bisect(batch, action, self._list_accepted(batch))

    def _apply_together(self, action: Action, batches: Sequence[Batch]) -> bool:
        """Try one statement for all batches, which is the only way to write a cycle of enforced foreign keys."""
        size = sum(batch.rows.get_size(change.key) for batch in batches for change in batch.changes)
        if len(batches) < 2 or size > 8 * BATCH_BYTES_MAX:
            return False
        parts = [
            (batch.target, *self._build_rows(batch, action, changes))
            for batch in batches
            if (changes := self._list_accepted(batch))
        ]
        with ExitStack() as stack:
            for batch in batches:
                stack.enter_context(self._set_up(batch))

            def write() -> None:
                if not parts or not batches[0].target.write_together(action, parts):
                    raise UnwritableRowsError("the rows cannot be written in one statement")

            return self._try(batches[0].target, write) is None

    @contextmanager
    def _set_up(self, batch: Batch) -> Iterator[None]:
        target = batch.target
        for statement in target.render_setup(is_enforcing=self._is_enforcing(batch), is_joint=self.is_joint):
            target.database.execute(statement)
        yield
        for statement in target.render_teardown():
            target.database.execute(statement)

    def _build_rows(
        self, batch: Batch, action: Action, changes: Sequence[Change]
    ) -> tuple[Sequence[Field], list[Parameters]]:
        target = batch.target
        if batch.action is Action.REINSERT and action is Action.INSERT:
            encoders = [*map(target.make_encoder, target.kept_fields)]
            key_length, rows = target.selection.key_length, []
            for change in changes:
                row = (*target.encode_locator(change.locator), *batch.encode(change)[key_length:])
                kept = self._kept_rows[target, change.key].load(change.key)
                rows.append((*target.select_written(row), *convert_row(encoders, kept)))
            return (*target.fields, *target.kept_fields), rows
        pairs = [*map(replace(batch, action=action).build_statement_row, changes)]
        return pairs[0][0], [row for _, row in pairs]

    def _bisect(self, batch: Batch, action: Action, changes: Sequence[Change]) -> None:
        """Write ``changes``. If the database rejects them, write their halves separately to find the rows at fault."""
        if not changes:
            return
        fields, rows = self._build_rows(batch, action, changes)
        ranges = [(0, len(rows))]
        while ranges:
            start, stop = ranges.pop()
            rejection = self._try(batch.target, partial(batch.target.write_rows, action, fields, rows[start:stop]))
            if rejection is None:
                continue
            if (batch.action, action, rejection.cause) == (Action.REINSERT, Action.DELETE, Cause.REFERENCE):
                rejection = _CANNOT_REINSERT
            is_lock_conflict = rejection.cause is Cause.CONCURRENT
            if is_lock_conflict:
                self._lock_conflicts += 1
            if stop - start == 1 or (is_lock_conflict and self._lock_conflicts > _LOCK_CONFLICTS_MAX):
                for change in changes[start:stop]:
                    self._reject(batch, change, rejection)
            else:
                ranges += [((start + stop) // 2, stop), (start, (start + stop) // 2)]

    def _try(self, target: Target, write: Callable[[], None]) -> Rejection | None:
        """Call ``write`` under a savepoint, and undo its effects if the database rejects a row.

        Returns:
            The reason for the rejection, or None on success.

        Raises:
            UnwritableRowsError: The database rolled back the whole transaction, as MySQL does after a deadlock.
            ConnectionLostError: The connection failed.
        """
        execute, rejection = target.database.execute, None
        execute("savepoint tablediff")
        try:
            write()
        except UnwritableRowsError as error:
            rejection = error.rejection
            try:
                execute("rollback to savepoint tablediff")
            except ConnectionLostError:
                raise
            except DatabaseError:
                raise error from None
        execute("release savepoint tablediff")
        return rejection

    # --- After writing ---

    def _verify_values(self, batch: Batch) -> None:
        """Read the written rows back, and reject those that differ from the source."""
        target, database, changes = batch.target, batch.target.database, self._list_accepted(batch)
        if not changes:
            return
        selection, fields = target.selection, target.selection.fields
        parameters: list[Any] = []
        condition = batch.render_filter(changes, parameters)
        if selection.use_native_hash and isinstance(database, Server):
            # Both servers format values identically, so the digests prove equality without transferring the rows.
            expected = reduce(xor, (batch.rows.get_digest(change.key) or 0 for change in changes))
            if database.fetch_totals_where(selection, condition, parameters) == (len(changes), expected):
                return
        parsers = [*map(database.make_parser, fields)]
        stored_rows: defaultdict[int | None, list[Row]] = defaultdict(list)
        key_by_identity = {
            normalize_row(batch.rows.load(change.key)[: selection.key_length], selection.key): change.key
            for change in changes
        }
        for _, _, raw in database.read_rows(selection, fields, condition, parameters):
            row = convert_row(parsers, raw)
            stored_rows[key_by_identity.get(normalize_row(row[: selection.key_length], selection.key))].append(row)
        for change in changes:
            if rejection := _compare_stored_row(batch, batch.rows.load(change.key), stored_rows[change.key]):
                self._reject(batch, change, rejection)
        # Without a unique index, 'Ann' can be inserted beside 'ann'. No statement could then address just one of them.
        if stored_rows[None] and len(self._list_accepted(batch)) == len(changes):
            for change in changes:
                self._reject(batch, change, _EQUAL_KEY)

    def _verify_source(self, batch: Batch) -> None:
        """Reject the written rows for which replication has missed a change, or is about to deliver one."""
        digests = batch.target.fetch_replicated_digests([change.key for change in batch.changes])
        for change in batch.changes:
            if digests is not None and digests.get(change.key) != batch.rows.get_digest(change.key):
                self._reject(batch, change, MODIFIED)

    def _verify_parents(self, batch: Batch) -> None:
        """Reject the written rows whose parent is missing, and lock the other parents."""
        target, is_enforcing = batch.target, self._is_enforcing(batch)
        if is_enforcing and not self.is_joint:
            return  # The database has checked each statement.
        for foreign_key in target.outgoing:
            if not (changes := self._list_accepted(batch)):
                return
            # The foreign key may be defined on a partition.
            table = target.describe(foreign_key.child)
            lock_clause = "" if is_enforcing else target.parent_lock_clause
            parameters: list[Any] = []
            is_orphan = _render_is_orphan(target, foreign_key, f"{table.sql_name}.", lock_clause)
            condition = f"{batch.render_filter(changes, parameters)} and {is_orphan}"
            selection = replace(target.selection, table=table)
            orphans = {key for key, _, _ in target.database.read_rows(selection, (), condition, parameters)}
            is_attributable = orphans <= {change.key for change in changes}
            for change in changes:
                if change.key in orphans or not is_attributable:
                    self._reject(batch, change, reject_orphan(foreign_key))

    def _verify_children(self, batch: Batch, foreign_key: ForeignKey, references: Sequence[tuple[Change, Row]]) -> None:
        """Reject the changes whose former children are now orphans, or the children of another row."""
        target, database = batch.target, batch.target.database
        child = target.describe(foreign_key.child)
        fields = get_stored_fields(child, foreign_key.columns)
        encoders, parsers = [*map(target.make_encoder, fields)], [*map(database.make_parser, fields)]
        columns = ", ".join(database.render_value(field, f"{_CHILD}.") for field in fields)
        size = LOOKUP_VALUES_MAX // len(fields)
        for chunk in (references[start : start + size] for start in range(0, len(references), size)):
            parameters: list[Any] = []
            condition = target.render_in(
                fields, [convert_row(encoders, row) for _, row in chunk], f"{_CHILD}.", parameters
            )
            kept: set[tuple[int, str]] = set()
            if foreign_key.covers_key(target.selection):  # Any row with this value is the same parent.
                condition += f" and {_render_is_orphan(target, foreign_key, f'{_CHILD}.', '')}"
            else:
                current = find_references(
                    batch, [*{change.key: change for change, _ in chunk}.values()], foreign_key, fields
                )
                kept = {(change.key, identify(row)) for change, row in current}
                for other in self.batches:
                    if other.assigns_parent(foreign_key):
                        condition += f" and not ({other.render_filter(other.changes, parameters, f'{_CHILD}.')})"
            query = f"select {columns} from {target.render_source(child)} {_CHILD} where {condition}"
            remaining = {identify(convert_row(parsers, raw)) for raw in database.stream(query, parameters)}
            for change, row in chunk:
                if identify(row) in remaining and (change.key, identify(row)) not in kept:
                    self._reject(batch, change, reject_referenced(foreign_key))


def _compare_stored_row(batch: Batch, row: Row, stored_rows: Sequence[Row]) -> Rejection | None:
    """Return why the rows that were read back for a key are not exactly the source's ``row``, or None if they are."""
    fields = batch.target.selection.fields
    if len(stored_rows) != 1:
        return MODIFIED if stored_rows else Rejection("the key columns cannot hold its key exactly")
    differing = find_differing_fields(row, stored_rows[0], fields)
    if not differing:
        return None
    index = min(differing, key=lambda index: fields[index].column.is_generated)
    column, values = fields[index].column, (quote_value(row[index]), quote_value(stored_rows[0][index]))
    if column.is_generated:
        return Rejection(f"the generated column {column.name} is {values[0]} in the source, but would be {values[1]}")
    cause = Cause.UNIQUE if batch.action is Action.UPDATE and not batch.target.is_updatable(column) else Cause.PERMANENT
    return Rejection(f"column {column.name} would store {values[1]} instead of {values[0]}", cause)
