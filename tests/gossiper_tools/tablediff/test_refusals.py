"""Tests that a request which would write more than the user meant is rejected before anything is written."""

from __future__ import annotations

import io
import math
import os
import random
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sql_servers import NewDatabase, SqlServer, run_sql

from gossiper_tools.tablediff import TableRejectedError, TablesError, compare, repair, repair_schema
from gossiper_tools.tablediff.cli.main import main


def create_table(name: str, value: int) -> tuple[str, str]:
    return f"create table {name} (id integer primary key, v integer)", f"insert into {name} values (1, {value})"


def read_value(url: str, table: str = "t") -> int:
    return int(run_sql(url, f"select v from {table}")[0][0])


@pytest.fixture
def urls(new_database: NewDatabase) -> tuple[str, str]:
    return new_database("sqlite", *create_table("t", 1)), new_database("sqlite", *create_table("t", 2))


@pytest.mark.parametrize(
    ("name", "value"),
    [("tables", []), ("columns", []), ("key", ()), ("schemas", []), ("schemas", [("main", "")]), ("where", " ")],
)
def test_empty_selection_does_not_select_everything(urls: tuple[str, str], name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=name):
        repair_schema(*urls, source="A", apply=True, lag_seconds=0, **{name: value})
    if name not in ("tables", "schemas"):
        with pytest.raises(ValueError, match=name):
            compare(*urls, table="t", lag_seconds=0, **{name: value})
    assert read_value(urls[1]) == 2


@pytest.mark.parametrize(("name", "column"), [("columns", "id"), ("exclude_columns", "v")])
def test_iterator_of_columns_is_not_taken_for_an_empty_list(urls: tuple[str, str], name: str, column: str) -> None:
    options: dict[str, Any] = {name: iter([column])}
    assert repair(*urls, table="t", source="A", apply=True, lag_seconds=0, **options).updated == 0


@pytest.mark.parametrize("value", ["false", 1, None])
def test_apply_must_be_a_bool(urls: tuple[str, str], value: Any) -> None:
    with pytest.raises(TypeError, match="apply"):
        repair(*urls, table="t", source="A", apply=value, lag_seconds=0)
    assert read_value(urls[1]) == 2


@pytest.mark.parametrize(
    "options",
    [
        *([option, ""] for option in ("--table", "--schema", "--columns", "--key", "--where")),
        ["--source", "B"],
        ["--where", "id = 2", "--where=id = 1"],
        ["--max-delete", "nan"],
    ],
)
def test_empty_or_repeated_option_is_a_usage_error(
    urls: tuple[str, str], capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    assert main(["repair", *urls, "--source=A", "--lag=0", "--apply", *options]) == 2
    assert options[0] in capsys.readouterr().err
    assert [read_value(url) for url in urls] == [1, 2]


@pytest.mark.parametrize("command", ["compare", "watch"])
def test_reading_commands_also_reject_a_repeated_option(urls: tuple[str, str], command: str) -> None:
    assert main([command, *urls, "--table=t", "--lag=0", "--where=id = 2", "--where=id = 1"]) == 2


def test_script_replaces_only_an_earlier_script(urls: tuple[str, str], tmp_path: Path) -> None:
    command = ["repair", *urls, "--source=A", "--lag=0", "--sql"]
    database, link, notes = Path(urls[0].removeprefix("sqlite:///")), tmp_path / "link.sql", tmp_path / "notes.sql"
    link.symlink_to(database)
    notes.write_text("-- for Monday\n")
    for path in (database, link, notes):
        content = path.read_bytes()
        assert main([*command, str(path)]) == 2
        assert path.read_bytes() == content
    script = tmp_path / "repair.sql"
    script.touch()
    assert [main([*command, str(script)]) for _ in range(2)] == [3, 3]
    reader, writer = os.pipe()
    with os.fdopen(reader) as pipe:
        with os.fdopen(writer, "w"):
            assert main([*command, f"/dev/fd/{writer}"]) == 3
        assert pipe.read() == script.read_text() != ""


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_source_is_not_written_within_one_database(new_database: NewDatabase, kind: str) -> None:
    view = "create view s as select id, v + 1 as v from z"
    a = b = new_database(kind, *create_table("x", 1), *create_table("y", 2), *create_table("z", 3), view)
    for tables in ([("x", "y"), ("Y", "z")], [("s", "z")]):
        with pytest.raises(TablesError, match="same"):
            repair_schema(a, b, tables=tables, source="A", apply=True, lag_seconds=0)
    assert [read_value(a, table) for table in "xyz"] == [1, 2, 3]
    repair_schema(a, b, tables=[("y", "x"), ("z", "x")], source="B", apply=True, lag_seconds=0)
    assert [read_value(a, table) for table in "xyz"] == [1, 1, 1]


def test_partition_of_a_source_is_not_written(postgresql: SqlServer) -> None:
    url = postgresql.new_database(
        "create table t (id integer primary key, v integer) partition by range (id)",
        "create table part partition of t default",
        *create_table("x", 1),
        *create_table("z", 3),
    )
    with pytest.raises(TablesError, match="same"):
        repair_schema(url, url, tables=[("x", "part"), ("t", "z")], source="A", apply=True, lag_seconds=0)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_unique_value_of_a_referenced_deleted_row_can_move(new_database: NewDatabase, kind: str) -> None:
    schema = "create table t (id int primary key, u int unique, boss int, foreign key (boss) references t (id))"
    a = new_database("sqlite", schema, "insert into t values (1, 20, null), (2, 30, null)")
    b = new_database(kind, schema, "insert into t values (3, 30, null), (1, 10, 3), (2, 20, 3)")
    assert repair(a, b, table="t", source="A", apply=True, lag_seconds=0).completed


@pytest.mark.parametrize("source", ["A", "B"])
def test_sqlite_file_with_hard_links_is_not_written(new_database: NewDatabase, tmp_path: Path, source: Any) -> None:
    url = new_database("sqlite", *create_table("t", 1), *create_table("u", 2))
    path, link = Path(url.removeprefix("sqlite:///")), tmp_path / "link.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("pragma journal_mode = wal")
        connection.execute("update u set v = 3")
        files = {file: file.read_bytes() for file in (path, Path(f"{path}-wal"))}
    for file, content in files.items():  # A crash leaves the update only in the write-ahead log.
        file.write_bytes(content)
    link.hardlink_to(path)
    with pytest.raises(TablesError) as caught:
        repair(f"sqlite:///{link}", url, table=("t", "u"), source=source, apply=True, lag_seconds=0)
    assert [read_value(url, table) for table in "tu"] == [1, 3]
    caught.match("hard links")


@pytest.mark.parametrize(
    ("kind", "trigger"),
    [
        (
            "sqlite",
            [
                "create virtual table f using fts5(v)",
                "create trigger g after update on u begin insert into f values (new.v); delete from t; end",
            ],
        ),
        ("mariadb", ["create trigger g after update on u for each row delete from t"]),
    ],
)
def test_trigger_cannot_write_the_source(new_database: NewDatabase, kind: str, trigger: list[str]) -> None:
    url = new_database(kind, *create_table("t", 1), *create_table("u", 2), *trigger)
    with pytest.raises(TablesError, match="same"):
        repair(url, url, table=("t", "u"), source="A", apply=True, lag_seconds=0, allow=["triggers"])
    assert [read_value(url, table) for table in "tu"] == [1, 2]


@pytest.mark.parametrize("suffix", ["-journal", "-wal", "-shm"])
def test_script_is_not_written_to_an_auxiliary_file(urls: tuple[str, str], tmp_path: Path, suffix: str) -> None:
    auxiliary, link = Path(urls[0].removeprefix("sqlite:///") + suffix), tmp_path / "link.sql"
    link.symlink_to(auxiliary)
    for path in (auxiliary, link):
        assert main(["repair", *urls, "--source=A", "--lag=0", f"--sql={path}"]) == 2
        assert not auxiliary.exists()


@pytest.mark.parametrize("name", ["v", "V"])
def test_column_cannot_be_both_selected_and_excluded(urls: tuple[str, str], name: str) -> None:
    with pytest.raises(TableRejectedError, match="--columns"):
        compare(*urls, table="t", columns=["v"], exclude_columns=[name], lag_seconds=0)


def test_script_is_not_written_if_the_shell_would_change_a_trigger(new_database: NewDatabase, tmp_path: Path) -> None:
    trigger = "create trigger g after update on t begin select 'a\r\nb'; end"
    urls = new_database("sqlite", *create_table("t", 1)), new_database("sqlite", *create_table("t", 2), trigger)
    command, script = ["repair", *urls, "--source=A", "--lag=0"], tmp_path / "repair.sql"
    assert main([*command, f"--sql={script}"]) == 1
    assert not script.exists()
    with pytest.raises(TablesError, match="carriage"):
        repair(*urls, table="t", source="A", lag_seconds=0, sql=io.StringIO())
    assert [main(command), main([*command, "--apply"])] == [3, 0]
    assert run_sql(urls[1], "select sql from sqlite_schema where name = 'g'")[0][0].endswith("'a\r\nb'; end")


def test_script_stores_floats_exactly(new_database: NewDatabase) -> None:
    rng = random.Random(1)
    values = [5e-324, -sys.float_info.max, math.inf, -math.inf, 0.0, 19.99, 1e15, 2.0**62]
    values += [rng.uniform(-1, 1) * 10.0**exponent for exponent in range(-320, 308) for _ in range(3)]
    values += [round(rng.uniform(-1, 1) * 10.0**exponent, 4) for exponent in range(13) for _ in range(50)]
    urls = [new_database("sqlite", "create table t (id integer primary key, v)") for _ in range(2)]
    a, b = (url.removeprefix("sqlite:///") for url in urls)
    with closing(sqlite3.connect(a)) as connection, connection:
        connection.executemany("insert into t values (?, ?)", enumerate(values))
    repair(*urls, table="t", source="A", lag_seconds=0, sql=(script := io.StringIO()))
    with closing(sqlite3.connect(b)) as connection:
        connection.executescript(script.getvalue())
        assert [repr(value) for (value,) in connection.execute("select v from t order by id")] == [*map(repr, values)]
