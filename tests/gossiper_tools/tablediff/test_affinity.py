"""Tests of the values that a SQLite column converts or rejects."""

from __future__ import annotations

import io
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff import compare, repair, undo

P, S = "postgresql", "sqlite"
OPTIONS: Final[dict[str, Any]] = {"source": "A", "lag_seconds": 0}
ALL_ROWS: Final = "select * from t order by id"
NUMBER_TEXTS: Final = ["'7'", "'1.50'", "'1e3'", "'9007199254740993'", "'9223372036854775808'", "'1e400'"]
OTHER_TEXTS: Final = ["'007'", "' +7 '", "'.5'", "'5.'", "'.'", "'1e'", "'0x10'", "'1_0'", "'inf'", "'٣'", "''", "'7a'"]
NUMBERS: Final = ["7", "7.0", "0.5", "9007199254740993", "1152921504606846976.0", "-9223372036854775808.0", "1e30"]


@pytest.mark.parametrize("key", ["primary key", ""], ids=["joined", "hashed"])
@pytest.mark.parametrize("integer", [2**60, -(2**63), 2**60 + 1, 1_152_921_504_606_847_000, 2**63 - 1])
def test_sqlite_float_equals_only_the_sqlite_integer_with_its_exact_value(
    new_database: NewDatabase, key: str, integer: int
) -> None:
    insert = f"insert into t values (1, {integer})"
    a = new_database(S, f"create table t (id int {key}, n integer)", insert)
    b = new_database(S, f"create table t (id int {key}, n real)", insert)
    is_exact = float(integer) == integer
    assert compare(a, b, table="t", lag_seconds=0).outcome == ("equal" if is_exact else "different")
    empty = new_database(S, "create table t (id int primary key, n real)")
    for apply in (False, True):
        assert repair(a, empty, table="t", key=["id"], apply=apply, **OPTIONS).inserted == is_exact


@pytest.mark.parametrize(
    ("kind", "source_type", "values"),
    [
        (S, "", [*NUMBER_TEXTS, *OTHER_TEXTS, *NUMBERS, "x'37'", "9e999"]),
        pytest.param(P, "text", [*NUMBER_TEXTS, *OTHER_TEXTS], marks=pytest.mark.slow),
        pytest.param(P, "json", [*NUMBER_TEXTS, "'[1]'", "'67.0636139'"], marks=pytest.mark.slow),
        pytest.param(P, "float8", [*NUMBERS, "'infinity'"], marks=pytest.mark.slow),
        pytest.param(P, "uuid", [f"'{'1' * 32}'", f"'{'a' * 32}'"], marks=pytest.mark.slow),
    ],
)
def test_script_writes_what_a_repair_writes_whatever_the_affinity_of_a_column(
    new_database: NewDatabase, kind: str, source_type: str, values: list[str]
) -> None:
    inserts = [f"insert into t values ({index}, {value})" for index, value in enumerate(values)]
    a = new_database(kind, f"create table t (id int primary key, v {source_type})", *inserts)
    columns = [(type_, "") for type_ in ("int", "real", "text", "blob", "", "uuid(32)", "floating point", "any")]
    columns += [(type_, "strict") for type_ in ("any", "int", "real", "text", "blob")]
    for type_, option in columns:
        create = f"create table t (id int primary key, v {type_}) {option}"
        b, script = new_database(S, create), io.StringIO()
        repair(a, b, table="t", sql=script, **OPTIONS)
        repair(a, b, table="t", apply=True, **OPTIONS)
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.executescript(f"{create}; {script.getvalue()}")
            assert connection.execute(ALL_ROWS).fetchall() == run_sql(b, ALL_ROWS), create
        if kind == S:
            assert run_sql(b, ALL_ROWS) == list_rows_that_sqlite_keeps(create, run_sql(a, ALL_ROWS)), create


def list_rows_that_sqlite_keeps(create: str, rows: list[Any]) -> list[Any]:
    """Return the ``rows`` that the table ``t`` accepts and returns unchanged."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(create)
        for row in rows:
            with suppress(sqlite3.DatabaseError):
                connection.execute("insert into t values (?, ?)", row)
        return [row for row in connection.execute(ALL_ROWS) if row in rows]


def test_rowid_alias_accepts_only_integers(new_database: NewDatabase) -> None:
    rows = "insert into t values (null, 'a'), ('x', 'b'), (1.5, 'c'), (7, 'd')"
    a = new_database(S, "create table t (id, v text unique)", rows)
    b = new_database(S, "create table t (id integer primary key, v text unique)")
    for apply in (False, True):
        assert repair(a, b, table="t", key=["v"], apply=apply, **OPTIONS).inserted == 1
    assert run_sql(b, ALL_ROWS) == [(7, "d")]


def test_generated_key_is_not_held_to_its_type(new_database: NewDatabase, tmp_path: Path) -> None:
    create = "create table t (v text, id int as (v) unique) strict"
    try:
        a = new_database(S, create, "insert into t values ('a')")
    except sqlite3.IntegrityError:
        return  # This version of SQLite enforces the type, so no such row can exist.
    b = new_database(S, create, "insert into t values ('b')")
    assert repair(a, b, table="t", apply=True, delete_percent_max=100, undo_file=tmp_path / "undo", **OPTIONS).completed
    undo(b, tmp_path / "undo")
    assert run_sql(b, ALL_ROWS) == [("b", "b")]
