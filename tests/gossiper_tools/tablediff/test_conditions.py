"""Tests that ``--where`` selects the rows that it selects in the user's own session."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff import TableRejectedError, compare, repair
from gossiper_tools.tablediff.cli.main import main

P, M = "postgresql", "mariadb"


def add_setting(url: str, setting: str) -> str:
    return url + quote(f" -c{setting}") if url.startswith(P) else f"{url}&init_command={quote(f'set {setting}')}"


@pytest.mark.parametrize(
    ("kind", "setting", "where"),
    [
        (P, "timezone=America/New_York", "at < '2026-02-01 09:00'"),
        (P, "datestyle=ISO,DMY", "at::date = '01/02/2026'"),
        (P, "standard_conforming_strings=off", r"name = '\141'"),
        (P, "timezone=UTC", "name in (select name from chosen)"),
        (M, "time_zone='-05:00'", "at < '2026-02-01 09:00'"),
        (M, "sql_mode='ANSI,ONLY_FULL_GROUP_BY'", "\"name\" || 'x' = 'ax'"),
        (M, "sql_mode='NO_BACKSLASH_ESCAPES'", r"length('\n') = 2 and name = 'a'"),
    ],
)
def test_condition_has_the_settings_of_the_session(
    new_database: NewDatabase, kind: str, setting: str, where: str
) -> None:
    schema = (
        "set timezone = 'UTC'" if kind == P else "set time_zone = '+00:00'",
        f"create table t (at {'timestamptz' if kind == P else 'timestamp'} default now() primary key, name text)",
        "create table chosen as select 'a' as name",
    )
    a = new_database(kind, *schema, "insert into t values ('2026-02-01 12:00', 'a'), ('2026-02-02 12:00', 'b')")
    b = new_database(kind, *schema, "insert into t values ('2026-02-01 13:00', 'a'), ('2026-02-02 13:00', 'b')")
    a, b = add_setting(a, setting), add_setting(b, setting)
    (selected,) = run_sql(a, f"select concat(at) from t where {where}")
    result = repair(a, b, table="t", source="A", where=where, apply=True, lag_seconds=0)
    assert (result.inserted, result.deleted, result.completed) == (1, 1, True)
    assert run_sql(b, f"select concat(at) from t where {where}") == [selected]


@pytest.mark.slow
def test_zones_of_the_sessions_do_not_decide_what_is_equal(new_database: NewDatabase) -> None:
    schema, row = "create table t (id int primary key, at timestamp null)", "insert into t values (1, '2026-01-01')"
    a, b = new_database(M, schema, row), add_setting(new_database(M, schema), "time_zone='-05:13'")
    run_sql(b, row)
    assert compare(a, b, table="t", where="id > 0", lag_seconds=0).changed == 1
    ranges = ("create table t (id int primary key, r tstzrange)", "insert into t values (1, '[2026-01-01,)')")
    a, b = new_database(P, *ranges), add_setting(new_database(P, *ranges), "timezone=Asia/Tokyo")
    assert compare(a, b, table="t", where="id > 0", lag_seconds=0).equal
    with pytest.raises(TableRejectedError, match="--key"):
        compare(a, b, table="t", key=["r"], where="id > 0", lag_seconds=0)


@pytest.mark.slow
def test_search_path_with_an_overload_of_another_role_is_rejected(new_database: NewDatabase) -> None:
    url = new_database(
        P, "create table t (id int primary key)", "create function format(text, t) returns text return ''"
    )
    role = url.rpartition("%3D")[2]
    run_sql(url, f"create role {role}", f"alter function format(text, t) owner to {role}")
    assert compare(url, url, table="t").equal
    with pytest.raises(TableRejectedError, match="owner-code"):
        compare(url, url, table="t", where="id > 0")


def test_condition_that_selects_nothing_is_undecided(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    a, b = (new_database("sqlite", "create table t (id integer primary key)") for _ in "ab")
    for verb in (["compare"], ["compare", "--output=csv"], ["repair", "--source=A", "--apply"]):
        assert main([*verb, a, b, "--where", "id > 0"]) == 5
        assert "no row" in "".join(capsys.readouterr())


def test_repair_that_deletes_all_selected_rows_is_completed(new_database: NewDatabase) -> None:
    schema = "create table t (id integer primary key)"
    a, b = new_database("sqlite", schema), new_database("sqlite", schema, "insert into t values (1)")
    result = repair(a, b, table="t", source="A", where="id > 0", apply=True, lag_seconds=0)
    assert (result.deleted, result.completed, result.notes) == (1, True, ())


def test_key_that_is_unique_only_within_the_condition_is_not_repaired(new_database: NewDatabase) -> None:
    schema = "create table t (email text, is_active int, n int)"
    a, b = (new_database("sqlite", schema, f"insert into t values ('x', 0, 0), ('x', 1, {n})") for n in (1, 2))
    assert compare(a, b, table="t", key=["email"], where="is_active", lag_seconds=0).changed == 1
    with pytest.raises(TableRejectedError, match="--key"):
        repair(a, b, table="t", source="A", key=["email"], where="is_active", apply=True, lag_seconds=0)


@pytest.mark.parametrize(("kind", "setting"), [(P, "datestyle=German"), (M, "sql_mode='PAD_CHAR_TO_FULL_LENGTH'")])
def test_session_in_which_rows_cannot_be_hashed_is_rejected(new_database: NewDatabase, kind: str, setting: str) -> None:
    url = add_setting(new_database(kind, "create table t (id int primary key)"), setting)
    with pytest.raises(TableRejectedError, match="--where"):
        compare(url, url, table="t", where="id > 0")
