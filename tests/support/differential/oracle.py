"""Reads the databases with plain ``SELECT`` statements, and works out what a comparison and a repair must do."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any

from differential.column_types import COLLIDING_KEYS, MARIADB, POSTGRESQL, SQLITE, Invalid, interpret
from differential.databases import AUDIT_TABLE, CHECK_LIMIT, Database, Servers
from differential.generator import CONDITIONS, FILTER_COLUMN, SOURCE, TARGET, Column, Example, Table

Key = tuple[Hashable, ...]


@dataclass(frozen=True)
class StoredRow:
    """A row by column name. `values` are equal for equal values, and `stored` is what the driver returned."""

    values: dict[str, Hashable]
    stored: dict[str, Any]

    def is_identical(self, other: StoredRow) -> bool:
        """Return True if both rows also have the same spelling and storage classes."""
        return repr(self.stored) == repr(other.stored)

    def get_values(self, columns: list[Column]) -> Key:
        """Return the values of `columns`."""
        return tuple(self.values[column.name] for column in columns)


Rows = dict[Key, StoredRow]
Snapshot = dict[Table, Rows]


@dataclass(frozen=True)
class Difference:
    """The keys of the rows that differ between two versions of a table, with the columns that differ."""

    only_first: set[Key]
    only_second: set[Key]
    changed: dict[Key, set[str]]

    @property
    def keys(self) -> set[Key]:
        """The keys of all differing rows."""
        return self.only_first | self.only_second | set(self.changed)

    @property
    def counts(self) -> tuple[int, int, int]:
        """The sizes of `only_first`, `changed` and `only_second`."""
        return len(self.only_first), len(self.changed), len(self.only_second)


def diff_rows(first: Rows, second: Rows) -> Difference:
    """Compare two versions of a table."""
    changed = {
        key: {name for name, value in row.values.items() if value != second[key].values[name]}
        for key, row in first.items()
        if key in second and row.values != second[key].values
    }
    return Difference(first.keys() - second.keys(), second.keys() - first.keys(), changed)


def select_keys(example: Example, rows: Rows) -> set[Key]:
    """Return the keys of the rows that the example's condition selects."""
    if example.where is None:
        return set(rows)
    return {key for key, row in rows.items() if row.stored[FILTER_COLUMN] in CONDITIONS[example.where]}


def diff_selected_rows(example: Example, first: Rows, second: Rows) -> Difference:
    """Compare the rows that the example's condition selects in either version of a table."""
    keys = select_keys(example, first) | select_keys(example, second)
    return diff_rows(*({key: rows[key] for key in keys & rows.keys()} for rows in (first, second)))


def _interpret(example: Example, column: Column, side: int, stored: Any) -> Hashable:
    value = interpret(column.family, column.types[side], stored)
    if example.engines == (SQLITE, SQLITE) and isinstance(stored, str | bytes):
        return value, stored  # No server's type makes two spellings equal.
    if example.engines == (SQLITE, SQLITE) and isinstance(stored, int | float):
        return stored  # Python compares an integer with a float exactly, as SQLite does.
    return value


def take_snapshot(database: Database) -> Snapshot:
    """Read all rows of all tables."""
    snapshot: Snapshot = {}
    side = database.side
    for table in database.example.tables:
        expressions = (column.types[side].select.format(database.quote(column.name)) for column in table.columns)
        rows = snapshot[table] = {}
        for cells in database.session.run(f"select {', '.join(expressions)} from {database.quote(table.name)}"):
            stored = {column.name: cell for column, cell in zip(table.columns, cells, strict=True)}
            values = {each.name: _interpret(database.example, each, side, stored[each.name]) for each in table.columns}
            key = tuple(interpret(each.family, each.types[side], stored[each.name]) for each in table.chosen_key)
            assert key not in rows, f"{table.name} has two rows with the key {key}"
            rows[key] = StoredRow(values, stored)
    return snapshot


def parse_key(table: Table, texts: Mapping[str, str | None]) -> Key:
    """Return the key that a result names with text by column name."""
    key = []
    for column in table.chosen_key:
        assert column.family.parse is not None
        text = texts[column.name]
        assert text is not None
        is_blob = any(each.sql == "blob" for each in column.types)
        key.append(column.family.parse(re.sub(r"^(\\x|0x)", "", text) if is_blob else text))
    return tuple(key)


def discard_rejected_rows(source: Snapshot) -> None:
    """Remove the generated rows that the source did not accept, so that they do not enter the witness either."""
    for table, rows in source.items():
        table.rows[SOURCE][:] = [row for row in table.rows[SOURCE] if parse_key(table, row) in rows]


def read_sequences(database: Database) -> dict[Table, int]:
    """Return the next value of each PostgreSQL sequence, without consuming it."""
    query = "select last_value + is_called::integer from {}"
    return {
        table: database.session.run(query.format(database.find_sequence(table)))[0][0]
        for table in database.example.tables
        if database.engine == POSTGRESQL and table.key[0].is_serial
    }


def count_fired_triggers(database: Database) -> int:
    """Return the number of rows that triggers have written."""
    if not any(table.has_triggers for table in database.example.tables):
        return 0
    return int(database.session.run(f"select count(*) from {AUDIT_TABLE}")[0][0])


def assert_unchanged(before: Snapshot, after: Snapshot, description: str) -> None:
    """Check that two snapshots of one database are identical."""
    for table, rows in before.items():
        keys = rows.keys() ^ after[table].keys() or {
            key for key in rows if not rows[key].is_identical(after[table][key])
        }
        assert not keys, f"{description}: {table.name} {keys}"


def assert_rows_are_old_or_copied(table: Table, source: Rows, before: Rows, after: Rows) -> None:
    """Check that each row of the target is either untouched or an exact copy of the source's row."""
    for key in before.keys() | after.keys():
        old, new, wanted = before.get(key), after.get(key), source.get(key)
        if new is None:
            assert wanted is None, f"a row was lost: {table.name} {key}"
            continue
        if old is not None and new.is_identical(old):
            continue
        assert wanted is not None, f"a row was invented or altered: {table.name} {key} from {old} to {new}"
        wrong = {
            name: (value, wanted.values[name]) for name, value in new.values.items() if value != wanted.values[name]
        }
        assert not wrong, f"wrong values were written: {table.name} {key} (written, source): {wrong!r:.1000}"
        assert old is None or old.values != wanted.values, f"an equal row was rewritten: {table.name} {key}"
        for column in table.columns:
            _assert_form_is_kept(column, before, new.stored[column.name])
            is_written = old is None or old.values[column.name] != new.values[column.name]
            if is_written and column.types[SOURCE] is column.types[TARGET]:
                written, original = new.stored[column.name], wanted.stored[column.name]
                assert repr(written) == repr(original), f"a value changed its form: {table.name} {key} {column.name}"


def _assert_form_is_kept(column: Column, before: Rows, written: Any) -> None:
    examples = [row.stored[column.name] for row in before.values() if row.stored[column.name] is not None]
    if written is None or not examples or not column.family.name.startswith(("uuid", "timestamp")):
        return
    spelling = column.types[TARGET].spelling
    is_kept = type(written) is type(examples[0]) and (spelling is None or re.fullmatch(spelling, written))
    assert is_kept, f"the column's spelling was not used: {column.name} has {examples[0]!r} and received {written!r}"


def assert_children_keep_parents(table: Table, source: Snapshot, before: Snapshot, after: Snapshot) -> None:
    """Check by the chosen key that an unwritten row has its previous parent, and a written row has the source's."""
    for reference in table.references:
        wanted, old, new = (_index_primary_key(reference.parent, snapshot) for snapshot in (source, before, after))
        for key, row in after[table].items():
            value = row.get_values(reference.columns)
            if key in before[table] and row.is_identical(before[table][key]):
                assert new.get(value) == old.get(value), f"an unwritten row has another parent: {table.name} {key}"
            elif value in wanted:
                assert new.get(value) == wanted[value], f"a written row has the wrong parent: {table.name} {key}"


def _index_primary_key(table: Table, snapshot: Snapshot) -> dict[Key, Key]:
    """Return the chosen key of each row by its primary key."""
    return {row.get_values(table.key): key for key, row in snapshot[table].items()}


def assert_constraints_hold(database: Database) -> None:
    """Check the target's constraints, which a session can switch off while it writes."""
    orphans = [(table.name, keys) for table, keys in database.find_orphans()]
    assert not orphans, f"rows refer to missing rows: {orphans}"
    run = database.session.run
    for table in database.example.tables:
        name = database.quote(table.name)
        if table.unique:
            names = database.list_names(table.unique)
            condition = " and ".join(f"{database.quote(column.name)} is not null" for column in table.unique)
            duplicates = run(f"select {names} from {name} where {condition} group by {names} having count(*) > 1")
            assert not duplicates, f"a unique constraint is violated: {table.name} {duplicates}"
        if table.checked is not None:
            violations = run(f"select 1 from {name} where {database.quote(table.checked.name)} >= {CHECK_LIMIT}")
            assert not violations, f"a check constraint is violated: {table.name}"
    if database.engine == SQLITE:
        assert run("pragma foreign_key_check") == []
        # SQLite 3.40 reports NULL values that do not exist in some tables without a rowid.
        if not any(table.is_unusual for table in database.example.tables):
            assert run("pragma integrity_check") == [("ok",)]


def _has_deferrable_constraint(example: Example, table: Table) -> bool:
    return bool(table.unique) and table.is_unusual and example.engines[TARGET] == POSTGRESQL


def _list_children(example: Example, table: Table) -> list[Table]:
    return [each for each in example.tables if any(reference.parent is table for reference in each.references)]


def is_bound_by_deferrable_constraint(example: Example, table: Table) -> bool:
    """Return True if foreign keys refer to `table` that a deferrable unique constraint keeps from being suspended."""
    children = _list_children(example, table)
    return bool(children) and any(_has_deferrable_constraint(example, each) for each in (table, *children))


def has_unique_conflict(table: Table, columns: list[Column], wanted: Snapshot, current: Snapshot) -> bool:
    """Return True if a `wanted` row needs values of `columns` that another `current` row holds, and none is NULL."""
    if not columns:
        return False
    holders = {row.get_values(columns): key for key, row in current[table].items()}
    for key, row in wanted[table].items():
        values = row.get_values(columns)
        if None not in values and holders.get(values, key) != key:
            return True
    return False


def is_rejected(example: Example, table: Table) -> bool:
    """Return True if a repair must not write to `table`, because its triggers would fire."""
    can_suspend = example.can_suspend_triggers and not _has_deferrable_constraint(example, table)
    return table.has_triggers and not can_suspend and "triggers" not in example.allow


def has_column_of_unknown_form(example: Example, target: Snapshot) -> bool:
    """Return True if most values of a column in a SQLite target are invalid, for which a repair rejects its table."""
    if example.engines[TARGET] != SQLITE:
        return False
    for table, rows in target.items():
        for column in table.columns:
            values = [row.values[column.name] for row in rows.values()]
            if 2 * sum(isinstance(value, Invalid) for value in values) > sum(value is not None for value in values):
                return True
    return False


def list_related_tables(example: Example, table: Table) -> set[Table]:
    """Return `table` and all tables that a chain of foreign keys connects it with."""
    related = {table}
    for _ in example.tables:
        for child in example.tables:
            for reference in child.references:
                if related & {child, reference.parent}:
                    related |= {child, reference.parent}
    return related


def has_cycle(tables: set[Table]) -> bool:
    """Return True if the foreign keys of `tables` form a cycle, which includes a table that refers to itself."""
    for _ in range(len(tables)):
        tables = {table for table in tables if any(reference.parent in tables for reference in table.references)}
    return bool(tables)


def list_unstorable_columns(servers: Servers, table: Table, row: StoredRow) -> list[str]:
    """Return the names of the columns in which the target cannot hold the value of the source's `row`."""
    names = []
    for column in table.columns:
        family = column.family
        value = interpret(family, column.types[SOURCE], row.stored[column.name])
        if value is None:
            is_storable = not column.is_required[TARGET]
        else:
            storable = servers.find_storable_values(family, column.types[TARGET])
            is_storable = family.parse is None or value in map(family.parse, storable)
        if not is_storable:
            names.append(column.name)
    return names


def _list_non_null_values(rows: Rows, columns: list[Column]) -> list[Key]:
    return [values for row in rows.values() if None not in (values := row.get_values(columns))]


@dataclass(frozen=True)
class Expectation:
    """Decides which rows a repair must make equal.

    Attributes:
        example: The example.
        source: The source's rows.
        before: The target's rows before the repair.
        witness: The target's rows after the test itself inserted the source's rows into the empty tables. A table that
            equals the source there proves that the target can hold it.
    """

    example: Example
    source: Snapshot
    before: Snapshot
    witness: Snapshot

    def build_goal(self, table: Table) -> Rows:
        """Return the target's rows after a complete repair, following the ``--where`` table in docs/tables.md."""
        source, before = self.source[table], self.before[table]
        goal = before | {key: source[key] for key in select_keys(self.example, source)}
        if self.example.may_delete:
            for key in select_keys(self.example, before) - source.keys():
                del goal[key]
        return goal

    def diff(self, table: Table) -> Difference:
        """Return the rows that a complete repair inserts, deletes and updates."""
        return diff_rows(self.build_goal(table), self.before[table])

    def assert_writes_are_permitted(self, table: Table, after: Rows) -> None:
        """Check that only selected rows were written, and that no row was deleted while another is still missing."""
        permitted, written = self.diff(table), diff_rows(after, self.before[table])
        assert written.keys <= permitted.keys, f"an excluded row was written: {table.name} {written}"
        if missing := permitted.only_first - after.keys():
            assert not written.only_second, f"rows were deleted while others are missing: {table.name} {missing}"

    def must_complete(self, table: Table) -> bool:
        """Return True if nothing prevents a complete repair of `table`."""
        return not any(
            diff_rows(self.source[each], self.witness[each]).keys
            or self._is_blocked(each)
            or self._may_goal_violate_constraints(each)
            for each in list_related_tables(self.example, table)
        )

    def has_independent_rows(self, table: Table) -> bool:
        """Return True if only its own values can prevent the repair of a row of `table`."""
        return not (
            table.unique
            or any(each.references for each in list_related_tables(self.example, table))
            or any(column.family is COLLIDING_KEYS for column in table.key)
            or self._is_blocked(table)
        )

    def find_required_keys(self, table: Table) -> set[Key]:
        """Return the keys of the rows that must be equal after a repair."""
        if self.must_complete(table):
            return self.diff(table).keys
        if self.has_independent_rows(table):
            difference, unstorable = self.diff(table), diff_rows(self.source[table], self.witness[table]).keys
            if difference.only_first & unstorable:  # An extra row is kept until all missing rows are inserted.
                return difference.keys - unstorable - difference.only_second
            return difference.keys - unstorable
        return set()

    def _may_goal_violate_constraints(self, table: Table) -> bool:
        """Return True if the rows that ``where`` or ``delete`` excludes may conflict with the repaired rows."""
        goal = self.build_goal(table)
        if any(column.family is COLLIDING_KEYS for column in table.key):
            primary_keys = {row.get_values(table.key) for row in goal.values()}
            if not primary_keys <= _index_primary_key(table, self.source).keys():
                return True
        for columns in filter(None, (table.key, table.unique)):
            values = _list_non_null_values(goal, columns)
            if len(set(values)) < len(values):
                return True
        for reference in table.references:
            parents = _list_non_null_values(self.build_goal(reference.parent), reference.parent.key)
            if not set(_list_non_null_values(goal, reference.columns)) <= set(parents):
                return True
        return False

    def _has_contested_parent(self, table: Table) -> bool:
        """Return True if a row of `table` refers to a primary key that the two databases give to different rows."""
        for reference in table.references:
            old, new = (_index_primary_key(reference.parent, snapshot) for snapshot in (self.before, self.source))
            for row in (*self.before[table].values(), *self.source[table].values()):
                value = row.get_values(reference.columns)
                if value in old and value in new and old[value] != new[value]:
                    return True
        return False

    def _is_blocked(self, table: Table) -> bool:
        example, difference = self.example, self.diff(table)
        if is_rejected(example, table) and difference.keys:
            return True
        if self._has_contested_parent(table):
            return True
        unique_names = {column.name for column in (*table.key, *table.unique)}
        changes_unique = any(columns & unique_names for columns in difference.changed.values())
        if example.is_restricted and example.engines[TARGET] == MARIADB and "hidden-references" not in example.allow:
            return bool(difference.only_second) or changes_unique
        # A row that others refer to can be deleted temporarily only with the privilege to suspend foreign keys.
        is_enforced = example.is_restricted or is_bound_by_deferrable_constraint(example, table)
        may_be_stuck = is_enforced or all(each.is_required[TARGET] for each in table.unique)
        return (
            bool(_list_children(example, table))
            and may_be_stuck
            and has_unique_conflict(table, table.unique, self.source, self.before)
        )
