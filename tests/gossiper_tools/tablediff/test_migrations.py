"""Tests for the options that migrations need: other names, chosen keys, excluded columns and whole schemas."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from sql_servers import NewDatabase, SqlServer, run_sql

from gossiper_tools.tablediff import TableRejectedError, TablesError, compare, repair, repair_schema
from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.names import match_names

KINDS = ("postgresql", "mariadb", "sqlite")
APPLY: dict[str, Any] = {"source": "A", "apply": True, "lag_seconds": 0}


def test_names_match_by_case_only_where_that_is_unambiguous() -> None:
    pairs = match_names(["Album", "ab", "AB", "x", "X", "old"], ["album", "Ab", "X", "x", "new"], {"old": "new"})
    assert pairs == [
        ("Album", "album"),
        ("ab", None),
        ("AB", None),
        ("x", "x"),
        ("X", "X"),
        ("old", "new"),
        (None, "Ab"),
    ]


@pytest.mark.slow
def test_renamed_tables_and_columns_are_repaired(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    a = new_database(
        "mariadb",
        "create table Client (ClientId int primary key, Tel varchar(9), Secret int)",
        "create table `Order Details` (Id int primary key, Tel int)",
        "insert into Client values (1, '555', 7)",
    )
    b = new_database(
        "postgresql",
        "create table customers (phone text, clientid int primary key)",
        'create table "order details" (id int primary key, tel int)',
    )
    assert main(["compare", a, b]) == 4
    assert "--map-table" in capsys.readouterr().err
    options = ["--table", "client=customers", "--table", "Order Details", "--map-column", "tel=phone", "--lag", "0"]
    assert main(["repair", a, b, *options, "--exclude-columns", "client.secret", "--source", "A", "--apply"]) == 0
    assert run_sql(b, "select * from customers") == [("555", 1)]
    assert main(["compare", a, b, *options, "--exclude-columns", "secrte"]) == 1
    assert "secrte" in capsys.readouterr().err


@pytest.mark.slow
def test_ambiguous_name_is_an_error(new_database: NewDatabase) -> None:
    url = new_database("postgresql", 'create table "Ab" (n int)', 'create table "aB" (n int)')
    with pytest.raises(TableRejectedError, match="ambiguous"):
        compare(url, url, table="ab")
    assert compare(url, url, table='"aB"').equal


@pytest.mark.parametrize("kind", KINDS)
def test_chosen_key_is_checked(new_database: NewDatabase, kind: str) -> None:
    schema = ("create table t (code varchar(9), n int)", "create view v as select * from t")
    a = new_database(kind, *schema, "insert into t values ('a', 1), ('b', 2)")
    b = new_database(kind, *schema, "insert into t values ('a', 0), ('c', 2)")
    result = compare(a, b, table="v", key=["CODE"], lag_seconds=0)
    assert (result.changed, result.only_first, result.only_second) == (1, 1, 1)
    with pytest.raises(TableRejectedError, match="view"):
        repair(a, b, table="v", key=["code"], **APPLY)
    with pytest.raises(TableRejectedError, match="--key"):
        repair(a, b, table="t", **APPLY)
    assert repair(a, b, table="t", key=["code"], **APPLY).completed
    # On a server, a and b are two schemas of one database, within which a view cannot be the source.
    assert repair(a, new_database("sqlite", *schema), table=("v", "t"), key=["code"], **APPLY).inserted == 2
    for row, problem in (("('a', 1)", "unique"), ("(null, 1)", "NULL")):
        run_sql(b, f"insert into t values {row}")
        with pytest.raises(TableRejectedError, match=problem):
            compare(a, b, table="t", key=["code"])


@pytest.mark.parametrize("first", KINDS)
@pytest.mark.parametrize("second", KINDS)
def test_table_without_a_key_is_compared_as_a_multiset(new_database: NewDatabase, first: str, second: str) -> None:
    schema = "create table t (v varchar(9), f double precision)"
    a = new_database(first, schema, "insert into t values ('a', 1e23), ('a', 1e23), ('a', 1e23), (null, 1), ('b', 2)")
    b = new_database(second, schema, "insert into t values ('b', 2), ('a', 1e23), (null, 1), (null, 1)")
    result = compare(a, b, table="t", lag_seconds=0)
    assert (result.only_first, result.only_second, result.changed, len(result.rows)) == (2, 1, 0, 3)


def test_row_is_not_inserted_without_all_its_columns(new_database: NewDatabase) -> None:
    schema = "create table t (id integer primary key, price int, is_public bool default true)"
    a, b = new_database("sqlite", schema, "insert into t values (1, 10, false)"), new_database("sqlite", schema)
    for options in ({"columns": ["price"]}, {"exclude_columns": ["is_public"]}):
        (row,) = repair(a, b, table="t", **APPLY | options).unrepaired_rows
        assert "is_public" in row.reason
    assert run_sql(b, "select * from t") == []


def _create_cycle(new_database: NewDatabase, kind: str, clause: str = "") -> tuple[str, str]:
    """Return two databases whose stores and staff reference each other, and that have no row in common."""
    is_inline = kind == "sqlite"
    schema = [
        f"create table store (id integer primary key, manager int not null {'references staff' * is_inline})",
        "create table staff (id integer primary key, store int not null, foreign key (store) references store (id))",
        "create table audit (id integer primary key, staff int not null, foreign key (staff) references staff (id))",
        *([] if is_inline else [f"alter table store add foreign key (manager) references staff (id) {clause}"]),
        {"postgresql": "set session_replication_role = replica", "mariadb": "set foreign_key_checks = 0"}.get(
            kind, "select 1"
        ),
    ]
    a, b = (
        new_database(
            kind, *schema, *(f"insert into {table} values ({n}, {n})" for table in ("store", "staff", "audit"))
        )
        for n in (1, 2)
    )
    return a, b


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("by_script", [False, True])
def test_schema_with_a_cycle_is_repaired_in_one_run(new_database: NewDatabase, kind: str, *, by_script: bool) -> None:
    a, b = _create_cycle(new_database, kind)
    assert not repair(a, b, table="store", **APPLY).completed
    if by_script:
        repair_schema(a, b, source="A", sql=(script := io.StringIO()), lag_seconds=0)
        run_sql(b, *(statement for statement in script.getvalue().split(";\n") if statement))
    else:
        assert [(result.inserted, result.deleted, result.completed) for result in repair_schema(a, b, **APPLY)] == [
            (1, 1, True)
        ] * 3
    assert run_sql(b, "select * from store, staff, audit") == [(1,) * 6]


@pytest.mark.slow
@pytest.mark.parametrize("clause", ["", "deferrable"])
def test_cycle_is_repaired_by_a_user_who_cannot_suspend_foreign_keys(new_database: NewDatabase, clause: str) -> None:
    a, b = _create_cycle(new_database, "postgresql", clause)
    name = b.rpartition("%3D")[2]
    run_sql(
        b,
        f"create role {name} login",
        f"grant usage on schema {name} to {name}",
        f"grant all on store, staff, audit to {name}",
    )
    assert all(result.completed for result in repair_schema(a, b.replace("postgres@", f"{name}@"), **APPLY))
    assert run_sql(b, "select * from store, staff, audit") == [(1,) * 6]


def test_table_that_fails_does_not_stop_the_others(
    postgresql: SqlServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    schema = ("create table secret (id int primary key)", "create table z (id int primary key)")
    a, b = postgresql.new_database(*schema, "insert into z values (1)"), postgresql.new_database(*schema)
    name = b.rpartition("%3D")[2]
    run_sql(b, f"create role {name} login", f"grant usage on schema {name} to {name}", f"grant all on z to {name}")
    urls = [a, b.replace("postgres@", f"{name}@")]
    options = ["--source=A", "--apply", f"--undo-file={tmp_path / 't.undo'}", "--lag=0", "--output=json"]
    assert main(["repair", *urls, *options]) == 4
    secret, other = map(json.loads, capsys.readouterr().out.splitlines())
    assert ("permission" in secret["error"], secret["completed"], other["completed"]) == (True, False, True)
    assert main(["compare", *urls]) == 4
    assert capsys.readouterr().out == "z: 1 row, equal\n"


@pytest.mark.parametrize(
    "options",
    [
        {"source": "a"},
        {"allow": ["everything"]},
        {"key": "id"},
        {"lag_seconds": float("nan")},
        {"exclude_tables": ["x"]},
    ],
)
def test_invalid_argument_changes_nothing(new_database: NewDatabase, options: dict[str, Any]) -> None:
    schema = "create table t (id integer primary key)"
    a, b = new_database("sqlite", schema), new_database("sqlite", schema, "insert into t values (1)")
    with pytest.raises((ValueError, TypeError, TablesError)):
        repair_schema(a, b, **APPLY | options)
    assert run_sql(b, "select * from t") == [(1,)]


@pytest.mark.parametrize("option", ["--where", "--columns", "--table", "--key"])
def test_empty_option_does_not_select_everything(new_database: NewDatabase, option: str) -> None:
    url = new_database("sqlite", "create table t (id integer primary key)")
    assert main(["repair", url, url, "--source", "A", "--apply", option, ""]) == 2


def test_table_is_not_repaired_from_two_sources(new_database: NewDatabase) -> None:
    a = new_database("sqlite", *(f"create table {name} (id integer primary key)" for name in "xy"))
    b = new_database("sqlite", "create table t (id integer primary key)", "insert into t values (1)")
    with pytest.raises(TablesError, match="once"):
        repair_schema(a, b, tables=[("x", "t"), ("y", "T")], **APPLY)
    assert run_sql(b, "select * from t") == [(1,)]


def test_mapped_table_is_repaired_together_with_all_others(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    schema = "create table {0} (id int primary key)", "create table orders (id int primary key, c int references {0})"
    rows = "insert into Client values (7)", "insert into orders values (1, 7)"
    a = new_database("sqlite", *(statement.format("Client") for statement in schema), *rows)
    b = new_database("sqlite", *(statement.format("people") for statement in schema))
    results = repair_schema(a, b, table_map={"client": "People"}, source="A", apply=True, lag_seconds=0)
    assert [(result.table, result.inserted) for result in results] == [("Client", 1), ("orders", 1)]
    assert main(["compare", a, b, "--map-table", "Client=people"]) == 0
    for options, status, word in (
        (["--map-table", "typo=people"], 1, "typo"),
        (["--map-table", "Client=typo"], 1, "typo"),
        (["--map-table", "Client=people,orders=people"], 1, "twice"),
        (["--map-table", "Client=people", "--table", "orders"], 2, "combined"),
    ):
        assert main(["compare", a, b, *options]) == status
        assert word in capsys.readouterr().err
    with pytest.raises(ValueError, match="combined"):
        repair_schema(a, b, tables=["orders"], table_map={"Client": "people"}, source="A")


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_first_reference_is_spelled_like_its_parent(new_database: NewDatabase, kind: str) -> None:
    key = "123E4567E89B42D3A45642661417400F"
    schema = (
        "create table users (id {} primary key)",
        "create table admins (id {} primary key, foreign key (id) references users (id))",
        "create table owners (id {} primary key, foreign key (id) references admins (id))",
    )
    rows = [f"insert into {table} values ('{key}')" for table in ("users", "admins", "owners")]
    a = new_database("postgresql", *(statement.format("uuid") for statement in schema), *rows)
    b = new_database(kind, *(statement.format("varchar(36)") for statement in schema), rows[0])
    repair_schema(a, b, **APPLY)
    assert run_sql(b, "select id from owners") == [(key,)]
