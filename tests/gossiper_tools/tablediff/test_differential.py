"""Compares and repairs random pairs of real databases, and checks the results against an independent oracle.

``TABLE_EXAMPLES`` sets the number of examples, and ``TABLE_SEED`` sets the first seed. A failure prints both schemas,
their rows, and the command that repeats it.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any, Final

import pytest
from differential import oracle
from differential.column_types import ADDRESSES, MARIADB, POSTGRESQL
from differential.databases import AUDIT_TABLE, DRIVER_ERRORS, Database, Servers, list_triggers, open_databases
from differential.generator import SOURCE, TARGET, Generator, Table, choose_engines
from differential.oracle import (
    Expectation,
    Snapshot,
    diff_rows,
    diff_selected_rows,
    parse_key,
    select_keys,
    take_snapshot,
)
from sql_servers import SqlServer

from gossiper_tools.tablediff import TableRepair, compare, repair_schema, undo

FIRST_SEED: Final = int(os.environ.get("TABLE_SEED", "0"))
SEEDS: Final = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("TABLE_EXAMPLES", "54")))
#: With the first two seeds, a deferrable constraint blocks the undo of a unique value and of a primary key. With the
#: third, a script deletes a parent and its child under an enforced foreign key.
RARE_SEEDS: Final = () if "TABLE_SEED" in os.environ else (8840199, 8950224, 8930109)
#: The number of unrepaired rows that a result names.
UNREPAIRED_ROWS_MAX: Final = 20
#: What PostgreSQL says about a value that its type rejects. It names the type instead of the column.
POSTGRESQL_INPUT_ERRORS: Final = ("invalid input", "invalid XML", "out of range", "malformed", "for domain")


@pytest.fixture(scope="module")
def servers(postgresql: SqlServer, mariadb: SqlServer) -> Iterator[Servers]:
    with ExitStack() as stack:
        yield Servers(postgresql, mariadb, stack)


class Trial:
    """Runs the code under test on one example."""

    def __init__(self, servers: Servers, source: Database, target: Database) -> None:
        self.servers, self.source, self.target, self.example = servers, source, target, source.example
        source.create_tables()
        source.replace_rows(SOURCE)
        source.finish_schema()
        source_rows = take_snapshot(source)
        oracle.discard_rejected_rows(source_rows)
        target.create_tables()
        target.replace_rows(SOURCE)
        witness = take_snapshot(target)
        target.replace_rows(TARGET)
        target.finish_schema()
        self.expected = Expectation(self.example, source_rows, take_snapshot(target), witness)
        self.urls = (source.url, target.url) if self.example.source_is_first else (target.url, source.url)
        self.log: list[str] = []

    def describe(self) -> str:
        example = self.example
        lines = [f"source is {'A' if example.source_is_first else 'B'}, allow={example.allow}"]
        for database, snapshot in ((self.source, self.expected.source), (self.target, self.expected.before)):
            lines += [f"-- {database.url}", *(f"{statement};" for statement in database.definitions)]
            for table, rows in snapshot.items():
                for row in list(rows.values())[:20]:
                    lines.append(f"   {table.name}: {', '.join(f'{cell!r:.60}' for cell in row.stored.values())}")
        return "\n".join([*lines, *self.log])

    def _build_selection_options(self, tables: list[Table]) -> dict[str, Any]:
        key, column_map = [], {}
        for table in tables:
            prefix = f"{table.name}." if len(tables) > 1 else ""
            key += [prefix + column.name for column in table.explicit_key]
            for column in table.columns:
                if column.name in self.example.mapped_names:
                    column_map[prefix + column.name] = self.example.mapped_names[column.name]
        return {"key": key or None, "column_map": column_map, "where": self.example.where}

    def _get_table_argument(self, table: Table) -> str | tuple[str, str]:
        mapped_name = self.example.mapped_names.get(table.name)
        return (table.name, mapped_name) if mapped_name else table.name

    def repair(self, **options: Any) -> dict[Table, TableRepair]:
        example = self.example
        tables = {table.name: table for table in example.tables}
        options |= self._build_selection_options(example.tables)
        options |= {"delete": example.may_delete, "delete_percent_max": 100, "jobs": example.jobs}
        if example.lists_tables:
            options["tables"] = [self._get_table_argument(table) for table in example.tables]
        else:
            options["table_map"] = {a: b for a, b in example.mapped_names.items() if a in tables}
            if any(table.has_triggers for table in example.tables):
                options["exclude_tables"] = [AUDIT_TABLE]
        results = repair_schema(
            *self.urls, source="A" if example.source_is_first else "B", allow=example.allow, lag_seconds=0, **options
        )
        self.log += [f"-- repair_schema({options})", *map(repr, results)]
        assert sorted(result.table for result in results) == sorted(tables)
        for result in results:
            is_rejected = oracle.is_rejected(example, tables[result.table])
            assert not result.error or (is_rejected and "trigger" in result.error), f"a table failed: {result.error}"
        return {tables[result.table]: result for result in results}

    def check_comparison(self, table: Table) -> None:
        first, second = self.expected.source[table], self.expected.before[table]
        if not self.example.source_is_first:
            first, second = second, first
        difference = diff_selected_rows(self.example, first, second)
        options = self._build_selection_options([table])
        result = compare(*self.urls, table=self._get_table_argument(table), rows_max=None, lag_seconds=0, **options)
        self.log.append(f"{result!r:.3000}")
        rows = {parse_key(table, dict(zip(result.key, row.key, strict=True))): row for row in result.rows}
        for key, column in product(first.keys() & second.keys(), table.columns):
            is_reported = key in rows and column.name in rows[key].columns
            assert is_reported == (column.name in difference.changed.get(key, ())), (
                f"a false {'difference' if is_reported else 'match'} between {[each.sql for each in column.types]}: "
                f"{self.expected.source[table][key].stored[column.name]!r:.80} and "
                f"{self.expected.before[table][key].stored[column.name]!r:.80} in {table.name} {key} {column.name}"
            )
        assert {key for key, row in rows.items() if row.second is None} == difference.only_first
        assert {key for key, row in rows.items() if row.first is None} == difference.only_second
        assert (result.only_first, result.changed, result.only_second) == difference.counts
        counts = [len(select_keys(self.example, side)) for side in (first, second)]
        assert (result.first_count, result.second_count, result.unsettled) == (*counts, 0)
        assert len(result.rows) == len(difference.keys)
        assert result.outcome == self._predict_outcome(table, difference.keys)

    def _predict_outcome(self, table: Table, differing_keys: set[oracle.Key]) -> str:
        sides = (self.expected.source[table], self.expected.before[table])
        if self.example.where and not any(select_keys(self.example, rows) for rows in sides):
            return "undecided"
        return "different" if differing_keys else "equal"

    def check_dry_run(self) -> str:
        """Check that a dry run changes nothing and plans the right changes, and return its SQL script."""
        script, sequences = io.StringIO(), oracle.read_sequences(self.target)
        results = self.repair(sql=script)
        oracle.assert_unchanged(self.expected.before, take_snapshot(self.target), "a dry run changed rows")
        assert oracle.read_sequences(self.target) == sequences, "a dry run changed a sequence"
        assert oracle.count_fired_triggers(self.target) == 0, "a dry run fired a trigger"
        for table, result in results.items():
            difference = self.expected.diff(table)
            if not result.error:
                remaining = diff_selected_rows(self.example, self.expected.source[table], self.expected.before[table])
                assert result.remaining == len(remaining.keys), "the dry run miscounts the remaining rows"
                self._check_notes(table, result)
            if self._must_script_complete(table):
                assert (result.inserted, result.updated, result.deleted) == difference.counts, "the plan is incomplete"
        return script.getvalue()

    def has_unstorable_address(self) -> bool:
        """Return True if the target would reject or respell a network address, which a dry run does not predict."""
        for table, rows in self.expected.source.items():
            addresses = {column.name for column in table.columns if column.family is ADDRESSES}
            for row in rows.values():
                if addresses and addresses.intersection(oracle.list_unstorable_columns(self.servers, table, row)):
                    return True
        return False

    def check_script(self, script: str) -> None:
        self.log.append(f"-- the script\n{script:.5000}")
        must_complete = all(map(self._must_script_complete, self.example.tables))
        try:
            self.target.run_script(script)
        except DRIVER_ERRORS:
            if must_complete:
                raise
        after = self._check_target()
        if must_complete:
            for table in self.example.tables:
                assert not diff_rows(self.expected.build_goal(table), after[table]).keys, (
                    "the script left differing rows"
                )

    def check_repair(self, undo_file: Path) -> None:
        sequences = oracle.read_sequences(self.target)
        results = self.repair(apply=True, undo_file=undo_file)
        after = self._check_target()
        for table, result in results.items():
            written = diff_rows(after[table], self.expected.before[table])
            remaining = diff_selected_rows(self.example, self.expected.source[table], after[table]).keys
            assert (result.inserted, result.updated, result.deleted) == written.counts, "the written counts are wrong"
            if result.error:
                assert not result.completed
                continue
            assert result.remaining == len(remaining), "the remaining rows are miscounted"
            assert result.outcome == self._predict_outcome(table, remaining)
            assert not remaining & self.expected.find_required_keys(table), f"rows were left: {result.unrepaired_rows}"
            self._check_unrepaired_rows(table, result, remaining)
            self._check_notes(table, result)
        for table, value in oracle.read_sequences(self.target).items():
            keys = [row.stored[table.key[0].name] for row in after[table].values()]
            assert value > max(keys, default=0), f"the sequence of {table.name} will generate an existing key"
            assert value >= sequences[table], f"the sequence of {table.name} moved backwards"

    def check_undo(self, undo_file: Path) -> None:
        """Check that an undo restores the stored values exactly, and that a second undo writes nothing."""
        example, before = self.example, self.expected.before
        if not undo_file.exists():
            oracle.assert_unchanged(before, take_snapshot(self.target), "rows were written without an undo file")
            return
        allow = []
        if example.is_restricted and self.target.engine == MARIADB and "hidden-references" not in example.allow:
            allow.append("hidden-references")  # This user could insert rows without the risk, but cannot delete them.
        is_complete = self._undo(self.target.url, undo_file, allow)
        if not is_complete and example.is_restricted and any(table.references for table in example.tables):
            # The repair may have added a reference to a row, which then changes only with suspended foreign keys.
            is_complete = self._undo(self.target.administrator_url, undo_file, allow)
        if not is_complete and any(oracle.is_bound_by_deferrable_constraint(example, each) for each in example.tables):
            self._assert_undo_is_blocked_by_deferrable_constraint()
            self.target.make_unique_constraints_immediate()
            is_complete = self._undo(self.target.administrator_url, undo_file, allow)
        assert is_complete, "the undo is incomplete"
        assert self._undo(self.target.url, undo_file, allow), "the second undo is incomplete"

    def _assert_undo_is_blocked_by_deferrable_constraint(self) -> None:
        """Accept only the documented limit: rows must swap unique values where foreign keys cannot be suspended."""
        example, before, current = self.example, self.expected.before, take_snapshot(self.target)
        unrestored = [table for table in example.tables if diff_rows(before[table], current[table]).keys]
        assert unrestored, "the undo restored every row, but reported that it is incomplete"
        bound = [table for table in example.tables if oracle.is_bound_by_deferrable_constraint(example, table)]
        blocked = set()
        for table in bound:
            # If another key identifies the rows, a primary key can pass from one row to another too.
            if any(oracle.has_unique_conflict(table, unique, before, current) for unique in (table.key, table.unique)):
                blocked.add(table)
        for table in unrestored:
            assert blocked & oracle.list_related_tables(example, table), f"the undo of {table.name} is incomplete"

    def _undo(self, url: str, undo_file: Path, allow: list[str]) -> bool:
        """Run an undo, check that its report is true, and return whether it has completed."""
        previous = take_snapshot(self.target)
        results = undo(url, undo_file, allow=allow)
        self.log += ["-- undo", *map(repr, results)]
        current = self._check_target()
        counts = [diff_rows(current[table], previous[table]).counts for table in self.example.tables]
        written = [(result.inserted, result.updated, result.deleted) for result in results]
        assert sorted(filter(any, written)) == sorted(filter(any, counts)), "the undo's counts are wrong"
        is_complete = all(result.completed for result in results)
        if is_complete:
            oracle.assert_unchanged(self.expected.before, current, "the undo did not restore rows")
        return is_complete

    def _must_script_complete(self, table: Table) -> bool:
        """Return True if single statements in foreign-key order suffice. A script cannot resolve swaps or cycles."""
        related = oracle.list_related_tables(self.example, table)
        return (
            self.expected.must_complete(table)
            and not oracle.has_cycle(related)
            and not any(each.unique for each in related)
        )

    def _check_target(self) -> Snapshot:
        after = take_snapshot(self.target)
        for table, before in self.expected.before.items():
            oracle.assert_rows_are_old_or_copied(table, self.expected.source[table], before, after[table])
            self.expected.assert_writes_are_permitted(table, after[table])
            oracle.assert_children_keep_parents(table, self.expected.source, self.expected.before, after)
        oracle.assert_constraints_hold(self.target)
        if "triggers" not in self.example.allow:
            assert oracle.count_fired_triggers(self.target) == 0, "a trigger fired"
        return after

    def _check_notes(self, table: Table, result: TableRepair) -> None:
        if self.example.can_suspend_triggers and not result.error:
            counts = {"insert": result.inserted, "update": result.updated, "delete": result.deleted}
            for event, name in list_triggers(self.example, table).items():
                assert not counts[event] or name in " ".join(result.notes), "a suspended trigger is not named"

    def _check_unrepaired_rows(self, table: Table, result: TableRepair, remaining: set[oracle.Key]) -> None:
        reasons = {}
        for row in result.unrepaired_rows:
            texts = {each.name: row.key[self.example.get_name(each.name, TARGET)] for each in table.chosen_key}
            reasons[parse_key(table, texts)] = row.reason
        assert len(reasons) == len(result.unrepaired_rows), "a row is reported twice"
        assert reasons.keys() <= remaining, "a repaired row is reported as unrepaired"
        assert len(reasons) >= min(len(remaining), UNREPAIRED_ROWS_MAX), "an unrepaired row is not reported"
        if not self.expected.has_independent_rows(table) or table.checked is not None:
            return
        source, permitted = self.expected.source[table], self.expected.diff(table).keys
        for key, reason in reasons.items():
            if key not in source:
                words = ["replace" if self.example.may_delete else "--no-delete"]
            elif key not in permitted:
                words = ["--where"]
            else:
                names = oracle.list_unstorable_columns(self.servers, table, source[key])
                words = [self.example.get_name(name, TARGET) for name in names]
                if names and self.target.engine == POSTGRESQL:
                    words += POSTGRESQL_INPUT_ERRORS
            assert any(word in reason for word in words), f"the reason contains none of {words}: {reason}"


@pytest.mark.parametrize("seed", [*SEEDS, *RARE_SEEDS], ids=lambda seed: "-".join((*choose_engines(seed), str(seed))))
def test_compare_and_repair_agree_with_the_oracle(
    servers: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    print(f"repeat with: TABLE_SEED={seed} TABLE_EXAMPLES=1 pytest {Path(__file__)}")  # noqa: T201 - shown on failure
    example = Generator(seed, servers.find_storable_values, is_mysql=servers.mariadb.is_mysql).generate()
    if example.where:  # One of the databases has a DateStyle in which a condition is rejected.
        monkeypatch.setenv("PGDATESTYLE", "ISO,DMY")
    with open_databases(servers, example, tmp_path) as (source, target):
        trial = Trial(servers, source, target)
        try:
            for table in example.tables:
                trial.check_comparison(table)
            if oracle.has_column_of_unknown_form(example, trial.expected.before):
                return
            script = trial.check_dry_run()
            if example.runs_script and not trial.has_unstorable_address():
                trial.check_script(script)
            else:
                trial.check_repair(tmp_path / "repair.undo")
                trial.check_undo(tmp_path / "repair.undo")
            oracle.assert_unchanged(trial.expected.source, take_snapshot(source), "the source changed")
        finally:
            print(trial.describe())  # noqa: T201 - shown on failure
