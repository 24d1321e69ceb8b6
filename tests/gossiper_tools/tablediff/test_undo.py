"""Tests the brake and the undo file. ``test_differential`` checks that an undo is exact for all types."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff import TablesError, repair, undo
from gossiper_tools.tablediff.applying import Applier
from gossiper_tools.tablediff.cli.main import main

KINDS: Final = ("postgresql", "mariadb", "sqlite")
TABLE: Final = "create table t (id integer primary key, n integer, note text)"
APPLY: Final[dict[str, Any]] = {"table": "t", "source": "A", "apply": True, "lag_seconds": 0, "undo_file": "t.undo"}
ORIGINAL: Final = [(1, 0, "old"), (3, 0, "extra")]


def create_pair(new_database: NewDatabase, kind: str = "sqlite") -> tuple[str, str]:
    source = new_database(kind, TABLE, "insert into t values (1, 1, 'new'), (2, 1, 'missing')")
    return source, new_database(kind, TABLE, "insert into t values (1, 0, 'old'), (3, 0, 'extra')")


def read_rows(url: str) -> list[Any]:
    return run_sql(url, "select * from t order by id")


@pytest.mark.parametrize(
    ("total", "extra", "options", "is_allowed"),
    [
        (200, 20, [], True),
        (200, 21, [], False),
        (12, 10, [], True),
        (12, 11, [], False),
        (200, 21, ["--max-delete=11"], True),
        (200, 1, ["--max-delete=0"], False),
        (200, 20, ["--where=id < 25"], True),
    ],
)
def test_brake_stops_all_tables_before_the_first_write(
    new_database: NewDatabase, total: int, extra: int, options: list[str], is_allowed: bool
) -> None:
    rows = f"insert into t (id) values {', '.join(f'({number})' for number in range(total))}"
    a, b = (new_database("sqlite", TABLE, rows, "create table first (id integer primary key)") for _ in "ab")
    run_sql(a, f"delete from t where id < {extra}", "insert into first values (1)")
    command = ["repair", a, b, "--source=A", "--lag=0", *options]
    assert (main(command), main([*command, "--apply"])) == ((3, 0) if is_allowed else (1, 1))
    assert len(read_rows(b)) == (total - extra if is_allowed else total)
    assert bool(run_sql(b, "select * from first")) == any(Path().glob("*.undo")) == is_allowed


def test_no_delete_keeps_and_reports_the_extra_rows(new_database: NewDatabase) -> None:
    a, b = create_pair(new_database)
    assert main(["repair", a, b, "--source=A", "--lag=0", "--apply", "--no-delete", "--max-delete=0"]) == 3
    assert read_rows(b) == [*read_rows(a), ORIGINAL[1]]


def test_printed_command_reverts_the_repair(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    a, b = create_pair(new_database)
    assert main(["repair", b, a, "--source=b", "--lag=0", "--apply"]) == 0
    command = shlex.split(capsys.readouterr().err.partition(": tablediff ")[2])
    assert Path(command[-1]).stat().st_mode & 0o777 == 0o600
    for _ in range(2):
        assert main(command) == 0
        assert read_rows(b) == ORIGINAL
    run_sql(b, "delete from t where id = 3")
    assert (main(command), read_rows(b)) == (1, ORIGINAL[:1])


@pytest.mark.parametrize("kind", KINDS)
def test_columns_that_were_not_compared_are_restored(new_database: NewDatabase, kind: str) -> None:
    a, b = create_pair(new_database, kind)
    assert repair(a, b, columns=["n"], allow=["partial-rows"], **APPLY).completed
    assert undo(b, "t.undo")[0].completed
    assert read_rows(b) == ORIGINAL


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("key", [1, 2, 3])
def test_row_that_has_changed_since_is_left_alone(new_database: NewDatabase, kind: str, key: int) -> None:
    a, b = create_pair(new_database, kind)
    repair(a, b, **APPLY)
    run_sql(b, f"delete from t where id = {key}", f"insert into t values ({key}, 1, 'mine')")
    (result,) = undo(b, "t.undo")
    kept = [(2, 1, "missing")] if key == 3 else []  # It may be the replacement of the row that cannot be restored.
    assert not result.completed
    assert [int(row.key["id"] or 0) for row in result.unrepaired_rows] == [*(row[0] for row in kept), key]
    assert read_rows(b) == sorted([(key, 1, "mine"), *kept, *(row for row in ORIGINAL if row[0] != key)])


KILL_AT_COMMIT: Final = """
import itertools, os, sys
from gossiper_tools.tablediff import repair
from gossiper_tools.tablediff.dialects import open_database

a, b, last_step = sys.argv[1:]
database_type, steps = type(open_database(b)), itertools.count()
commit = database_type.commit

def step():
    if next(steps) == int(last_step):
        os.kill(os.getpid(), 9)

database_type.commit = lambda database: (step(), commit(database), step())
repair(a, b, table="t", source="A", apply=True, lag_seconds=0, undo_file="t.undo")
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("step", [1, 2, 5])
def test_repair_that_is_killed_at_a_commit_can_be_undone(new_database: NewDatabase, kind: str, step: int) -> None:
    a, b = create_pair(new_database, kind)
    assert subprocess.run([sys.executable, "-c", KILL_AT_COMMIT, a, b, str(step)], check=False).returncode == -9
    assert read_rows(b) != ORIGINAL
    assert undo(b, "t.undo")[0].completed
    assert read_rows(b) == ORIGINAL


@pytest.mark.parametrize("path", ["existing", "missing/t.undo"])
def test_nothing_is_written_without_a_new_file(new_database: NewDatabase, path: str) -> None:
    a, b = create_pair(new_database)
    Path("existing").write_text("precious")
    with pytest.raises(TablesError, match="undo"):
        repair(a, b, **{**APPLY, "undo_file": path})
    assert (read_rows(b), Path("existing").read_text()) == (ORIGINAL, "precious")


def test_wrong_database_damaged_file_and_altered_table_are_rejected(new_database: NewDatabase) -> None:
    a, b = create_pair(new_database)
    repair(a, b, **APPLY)
    repaired, data = read_rows(a), Path("t.undo").read_bytes()
    with pytest.raises(TablesError, match="belongs"):
        undo(a, "t.undo")
    for damaged in (b"", data[: len(data) // 2], data.replace(b"extra", b"extrb")):
        Path("damaged").write_bytes(damaged)
        with pytest.raises(TablesError, match="undo"):
            undo(b, "damaged")
    run_sql(b, "alter table t rename note to remark")
    assert "altered" in str(undo(b, "t.undo")[0].error)
    assert read_rows(a) == read_rows(b) == repaired


def test_interrupted_undo_does_not_restore_a_row_twice(new_database: NewDatabase) -> None:
    source, target = create_pair(new_database)
    repair(source, target, **APPLY)
    apply = Applier.apply

    def apply_and_interrupt(applier: Applier) -> None:
        apply(applier)
        raise KeyboardInterrupt

    with patch.object(Applier, "apply", apply_and_interrupt), pytest.raises(KeyboardInterrupt):
        undo(target, "t.undo")
    assert read_rows(target) == ORIGINAL
    run_sql(target, "delete from t where id = 3")
    with pytest.raises(TablesError, match="already"):
        undo(target, "t.undo")
    assert read_rows(target) == ORIGINAL[:1]


def test_row_that_changes_again_during_the_undo_is_reported(new_database: NewDatabase) -> None:
    source, target = create_pair(new_database)
    repair(source, target, **APPLY)
    apply = Applier.apply

    def apply_and_change(applier: Applier) -> None:
        apply(applier)
        run_sql(target, "delete from t where id = 3")  # as a deferred trigger could

    with patch.object(Applier, "apply", apply_and_change):
        (result,) = undo(target, "t.undo")
    assert (result.inserted, result.remaining) == (1, 1)


def test_replacement_stays_while_the_key_of_its_original_is_taken(new_database: NewDatabase) -> None:
    source, target = (new_database("sqlite", TABLE, f"insert into t values ({key}, 0, 'ann')") for key in (2, 1))
    repair(source, target, **APPLY)
    run_sql(target, "insert into t values (1, 0, 'bob')")
    assert not undo(target, "t.undo")[0].completed
    assert read_rows(target) == [(1, 0, "bob"), (2, 0, "ann")]


def test_used_file_does_not_claim_to_have_undone_a_later_repair(new_database: NewDatabase) -> None:
    source, target = create_pair(new_database)
    repair(source, target, **APPLY)
    assert undo(target, "t.undo")[0].completed
    repair(source, target, **APPLY | {"undo_file": None})
    with pytest.raises(TablesError, match="already"):
        undo(target, "t.undo")
