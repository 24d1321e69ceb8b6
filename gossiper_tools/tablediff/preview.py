"""Performs a dry run, which needs only read access, and renders the planned changes as an SQL script.

Nothing is written, so the dry run cannot verify unique or check constraints. It does predict which values do not fit
their columns, which rows foreign keys rule out, and which deletions must wait for those rows.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, Final, TextIO

import numpy as np

from gossiper_tools.tablediff.dialects.target import Action, ForeignKey, Parameters, Target, quote_value
from gossiper_tools.tablediff.errors import Rejection, TablesError, UnwritableRowsError
from gossiper_tools.tablediff.iblt import U64
from gossiper_tools.tablediff.jobs import TableJob, sort_parents_first
from gossiper_tools.tablediff.prerequisites import UNREPLACED, WRONG_PARENT, Prerequisites
from gossiper_tools.tablediff.schema import Field
from gossiper_tools.tablediff.values import Row, convert_row, format_key, normalize_row
from gossiper_tools.tablediff.writing import (
    Batch,
    Rejections,
    find_references,
    identify,
    inspect_rows,
    reject_orphan,
    reject_referenced,
)
from peerkit.logs import escape_unprintable

#: The start of every script that is not empty.
SCRIPT_HEADER: Final = re.compile(rb"-- for .*; run it with: ")
#: A planned change, identified by its table and key.
_Node = tuple[Target, int]
#: The key of the node that stands for all insertions into a table. No row has it.
_ALL_INSERTIONS: Final = -1
_UNCHECKED: Final = Rejection("its foreign keys can be checked only after it is written, which --apply does")
_NEEDS_REINSERT: Final = Rejection("it must be deleted and inserted again, which --apply does")


def preview(jobs: Sequence[TableJob], script: TextIO | None, *, is_display_only: bool) -> None:
    """Count the changes of ``jobs``, and write their statements to ``script``.

    Raises:
        TablesError: A client would not run a statement as it is written, and the script is not only for display.
    """
    referenced = _predict_rejections(jobs)
    if not (jobs := sort_parents_first(jobs)):
        return
    target = jobs[0].target
    begin, end = target.render_script_frame()
    # A row with children is deleted last, when they have been deleted or moved, so that no cascade can run.
    early, late, upserts = [], [], []
    for job in jobs:
        changes = job.changes.exclude_keys(np.array(list(job.rejections), np.uint64))
        is_referenced = np.array([(job.target, key) in referenced for key in changes.delete_keys.tolist()], np.bool_)
        early.append((job, changes.delete_keys[~is_referenced]))
        late.append((job, changes.delete_keys[is_referenced]))
        upserts.append((job, changes.upsert_keys))
    statements = (line for job, keys in (*early, *upserts, *late[::-1]) for line in _render_changes(job, keys))
    if script is None:
        for _ in statements:  # Rendering also counts the changes and collects the notes.
            pass
        return
    script.write(_render_comment(f"for {target.database.display_name}; run it with: {target.script_hint}"))
    for statement in chain(begin, statements, end):
        # The sqlite3 and mysql clients drop a carriage return at the end of a line, even within quotes. Values are
        # escaped, but names and the definitions of triggers cannot be.
        if "\r\n" in statement and not is_display_only:
            raise TablesError(
                f"no script can be written: a client would drop the carriage returns in {quote_value(statement)};"
                " use --apply instead"
            )
        script.write(f"{statement};\n")
    for job in jobs:
        label = job.label
        script.writelines(_render_comment(f"{label}: {note}") for note in job.target.notes.values())
        for key, reason in job.describe_rows([key for key in job.changes.keys.tolist() if key in job.rejections]):
            script.write(_render_comment(f"{label}: {format_key(key)} skipped: {reason}"))


def _render_comment(text: str) -> str:
    return f"-- {escape_unprintable(text)}\n"  # A line break in a name or a value would end the comment.


def _render_changes(job: TableJob, keys: U64) -> Iterator[str]:
    target = job.target
    for batch in job.build_batches(keys):
        job.counts[batch.action] += len(batch.changes)
        if batch.action is Action.UPDATE and not target.updated_fields:
            continue
        yield from target.render_setup(is_enforcing=target.is_enforcing(batch.action, is_joint=True), is_joint=True)
        for change in batch.changes:
            yield target.render_row_statement(batch.action, *batch.build_statement_row(change), target.render_literal)
        yield from target.render_teardown()
        if batch.action is not Action.DELETE:
            yield from target.render_sequence_updates(batch.action, batch.load_rows())


def _predict_rejections(jobs: Sequence[TableJob]) -> set[_Node]:
    """Record the rows that foreign keys rule out in their jobs, and return the deletions of rows with children."""
    prerequisites = Prerequisites(jobs)
    while True:
        ordered = sort_parents_first(jobs)
        forecast = _Forecast([job.target for job in ordered])
        for job in ordered:
            target = job.target
            with job.catch_errors():
                has_references = target.incoming or target.outgoing or target.guarded_columns
                # Any other table needs no forecast, which would fetch its rows a second time.
                if has_references or target.sequence_positions or len(job.changes.delete_keys):
                    forecast.add_job(job, prerequisites)
            # The script must advance the sequences from where they are, and not from where the forecast left them.
            target.sequence_positions = dict.fromkeys(target.sequence_positions)
        if not any(job.error for job in ordered):  # Otherwise the forecast relies on changes that will not be made.
            break
    job_by_target = {job.target: job for job in ordered}
    for (target, key), rejection in forecast.resolve().items():
        job_by_target[target].rejections[key] = rejection
    return forecast.referenced


class _Forecast:
    """The dependencies between planned changes.

    A change provides facts, such as "this parent value exists" or "this child row is moved", and requires others. It is
    rejected if a fact that it requires is provided by no change, or by a change that is itself rejected.

    Attributes:
        referenced: The deletions of rows that have children.
    """

    def __init__(self, targets: Sequence[Target]) -> None:
        self._target_by_name = {target.table.name: target for target in targets}
        self._rejections: Rejections = {}
        self._providers: dict[Hashable, _Node] = {}
        self._requirements: list[tuple[_Node, Hashable, Rejection]] = []
        self._removed_values: dict[Hashable, tuple[_Node, ForeignKey]] = {}
        self._referenced_values: set[Hashable] = set()
        self.referenced: set[_Node] = set()

    def add_job(self, job: TableJob, prerequisites: Prerequisites) -> None:
        """Record the changes of one table, and their prerequisites."""
        target, inserted = job.target, list[_Node]()
        for batch in job.build_batches(job.changes.keys):
            self._add_batch(batch)
            for change in batch.changes:
                node = self._providers[target.table.name, change.key] = (target, change.key)
                self._requirements += [
                    (node, row, _qualify(WRONG_PARENT)) for row in prerequisites.parents.get(node, ())
                ]
            if batch.action is Action.INSERT:
                inserted += [(target, change.key) for change in batch.changes]
            if batch.action is not Action.DELETE:  # A missing privilege must surface before the script starts.
                target.render_sequence_updates(batch.action, batch.load_rows())
        all_insertions = (target, _ALL_INSERTIONS)
        if len(inserted) == job.missing_count:
            self._providers |= {node: node for node in (*inserted, all_insertions)}
            self._requirements += [(all_insertions, node, UNREPLACED) for node in inserted]
        self._requirements += [((target, key), all_insertions, UNREPLACED) for key in job.changes.delete_keys.tolist()]

    def _add_batch(self, batch: Batch) -> None:
        """Record what the changes of ``batch`` provide and require."""
        target = batch.target
        if batch.action is not Action.INSERT:
            rejections, changed_columns = inspect_rows(batch, "")
            self._rejections |= {(target, key): rejection for key, rejection in rejections.items()}
            if batch.action is Action.UPDATE:
                fixed = (key for key, columns in changed_columns.items() if columns & target.fixed_columns)
                self._rejections |= {(target, key): _NEEDS_REINSERT for key in fixed}
            for foreign_key in target.incoming:
                changes = [
                    change
                    for change in batch.changes
                    if change.key in changed_columns and target.is_affected(foreign_key, changed_columns[change.key])
                ]
                # A script can defer the check, so that even a deletion and an insertion act like one update.
                is_protected = foreign_key.is_protected(target.selection, Action.UPDATE)
                is_left_to_database = is_protected and target.is_enforcing(batch.action, is_joint=True)
                # The script must change the children first if it can, or the database rejects the parent's deletion.
                if changes and (foreign_key.child in self._target_by_name or not is_left_to_database):
                    self._add_removals(replace(batch, changes=changes), foreign_key)
        for foreign_key in target.outgoing:
            indices = target.selection.find_indices(foreign_key.columns)
            if batch.action is Action.DELETE or (batch.action is Action.UPDATE and indices):
                self._providers |= {(foreign_key, identify(c.locator)): (target, c.key) for c in batch.changes}
            if batch.action is Action.DELETE:
                continue
            # A reference is unknown if it involves a default, a generated column or the row's future partition.
            is_unchanged = batch.action is Action.UPDATE and not indices and foreign_key.child == target.table.name
            if len(indices) == len(foreign_key.columns):
                self._add_references(batch, foreign_key, indices)
            elif not is_unchanged or any(target.table.get_column(name).is_generated for name in foreign_key.columns):
                self._rejections |= {(target, change.key): _UNCHECKED for change in batch.changes}
        if batch.action is not Action.DELETE:
            self._add_parent_values(batch)

    def _add_parent_values(self, batch: Batch) -> None:
        """Record that the written rows provide values which other rows may reference."""
        target = batch.target
        for foreign_key in target.incoming:
            if len(indices := target.selection.find_indices(foreign_key.parent_columns)) == len(foreign_key.columns):
                for change, row in zip(batch.changes, batch.load_rows(), strict=True):
                    self._providers[foreign_key, _normalize(target, row, indices)] = (target, change.key)

    def _add_removals(self, batch: Batch, foreign_key: ForeignKey) -> None:
        """Require that the children of the rows whose referenced values disappear are deleted or moved."""
        target, child = batch.target, self._target_by_name.get(foreign_key.child)
        rejection = reject_referenced(foreign_key)
        is_key = [field.name for field in target.selection.key] == list(foreign_key.parent_columns)
        if child or foreign_key.parent != target.table.name or not (is_key and target.selection.has_integer_key):
            rejection = _qualify(rejection)  # Another row may take over the value, or the children may follow it.
        for change, locator in find_references(
            batch, batch.changes, foreign_key, child.locator_fields if child else ()
        ):
            self.referenced.add((target, change.key))
            fact = (foreign_key, identify(locator)) if batch.action is Action.DELETE else None
            self._requirements.append(((target, change.key), fact, rejection))
        if child is None:  # No planned change can add a reference to a removed value.
            return
        fields = [_get_field(target, name) for name in foreign_key.parent_columns]
        parsers, parameters = [*map(target.database.make_parser, fields)], list[Any]()
        condition = batch.render_filter(batch.changes, parameters)
        for key, _, raw in target.database.read_rows(target.selection, fields, condition, parameters):
            values = normalize_row(convert_row(parsers, raw), fields)
            if None not in values:
                self._removed_values[foreign_key, values] = (target, key), foreign_key

    def _add_references(self, batch: Batch, foreign_key: ForeignKey, indices: Sequence[int]) -> None:
        """Require that the parents of the written rows exist or are written too."""
        target, rejection = batch.target, reject_orphan(foreign_key)
        if foreign_key.child != target.table.name:  # The row may belong to a partition without this foreign key.
            rejection = _UNCHECKED
        elif foreign_key.parent in self._target_by_name:
            rejection = _qualify(rejection)
        keys_by_values: defaultdict[tuple[Hashable, ...], list[int]] = defaultdict(list)
        parameters_by_values = {}
        for change, row in zip(batch.changes, batch.load_rows(), strict=True):
            values = _normalize(target, row, indices)
            if None not in values or (foreign_key.is_match_full and set(values) != {None}):
                keys_by_values[values].append(change.key)
                parameters_by_values[values] = tuple(target.encode(row)[index] for index in indices)
        existing = _find_parents(target, foreign_key, parameters_by_values) if keys_by_values else set()
        for values, keys in keys_by_values.items():
            self._referenced_values.add((foreign_key, values))
            if values not in existing:
                self._requirements += [((target, key), (foreign_key, values), rejection) for key in keys]

    def resolve(self) -> Rejections:
        """Return the changes that must be left out, with those that depend on them."""
        rejections = self._rejections
        for fact in self._referenced_values & self._removed_values.keys():
            node, foreign_key = self._removed_values[fact]
            rejections.setdefault(node, _qualify(reject_referenced(foreign_key)))
        dependents: defaultdict[_Node, list[tuple[_Node, Rejection]]] = defaultdict(list)
        for node, fact, rejection in self._requirements:
            if fact in self._providers:
                dependents[self._providers[fact]].append((node, rejection))
            else:
                rejections.setdefault(node, rejection)
        pending = list(rejections)
        while pending:
            for node, rejection in dependents.pop(pending.pop(), ()):
                rejections.setdefault(node, rejection)
                pending.append(node)
        return {node: rejection for node, rejection in rejections.items() if node[1] != _ALL_INSERTIONS}


def _qualify(rejection: Rejection) -> Rejection:
    """Return a rejection that does not claim to predict the outcome of a joint transaction."""
    return Rejection(f"{rejection.reason.partition('; ')[0]}, but --apply may repair it together with other rows")


def _get_field(target: Target, name: str) -> Field:
    indices = target.selection.find_indices([name])
    return target.selection.fields[indices[0]] if indices else Field.from_column(target.table.get_column(name))


def _normalize(target: Target, row: Row, indices: Sequence[int]) -> tuple[Hashable, ...]:
    return normalize_row(tuple(row[index] for index in indices), [target.selection.fields[index] for index in indices])


def _find_parents(
    target: Target, foreign_key: ForeignKey, candidates: dict[tuple[Hashable, ...], Parameters]
) -> set[tuple[Hashable, ...]]:
    """Return those of the normalized ``candidates`` that exist in the parent table."""
    database, parent = target.database, target.describe(foreign_key.parent)
    names = zip(foreign_key.parent_columns, foreign_key.columns, strict=True)
    fields = [Field(parent.get_column(name), _get_field(target, child_name).kind) for name, child_name in names]
    parsers, columns = [*map(database.make_parser, fields)], ", ".join(map(database.render_value, fields))

    def look_up(rows: Sequence[Parameters]) -> set[tuple[Hashable, ...]]:
        parameters: list[Any] = []
        condition = target.render_in(fields, rows, "", parameters)
        query = f"select {columns} from {target.render_source(parent)} where {condition}"
        try:
            return {normalize_row(convert_row(parsers, raw), fields) for raw in database.stream(query, parameters)}
        except UnwritableRowsError:  # A value is not valid for the parent's type.
            database.refresh()
            return set()

    found = look_up(list(candidates.values()))
    # A collation can make a value match a parent that is spelled differently.
    return found | {
        values
        for values, row in candidates.items()
        if values not in found and not all(type(value) is int for value in row) and look_up([row])
    }
