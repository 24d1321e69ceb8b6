"""Tests that repair makes tables in real databases equal and changes nothing else."""

from __future__ import annotations

import io
import random
import subprocess
import sys
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sql_servers import NewDatabase, SqlServer, new_sqlite, run_sql

from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.tablediff import TableRejectedError, TableRepair, compare, jobs, repair
from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.cli.repair import format_summary
from gossiper_tools.tablediff.connections import DatabasePair
from gossiper_tools.tablediff.jobs import ROWS_PER_BATCH
from gossiper_tools.tablediff.writing import Rejections, Writer

Rows = list[tuple[int, int]]
KINDS = ("postgresql", "mariadb", "sqlite")


def apply_repair(a: str, b: str, table: str = "t", **options: Any) -> TableRepair:
    """Apply a repair, with the first database as the source unless the options choose otherwise."""
    options.setdefault("source", "A")
    return repair(a, b, table=table, apply=True, lag_seconds=0, **options)


def is_equal(a: str, b: str, table: str = "t") -> bool:
    return compare(a, b, table=table, lag_seconds=0).equal


@pytest.mark.parametrize("kind", KINDS)
def test_previewed_sql_repairs_the_table(new_database: NewDatabase, kind: str) -> None:
    schema = "create table t (id integer primary key, name varchar(20), price decimal(10, 2))"
    backslash = r"\\" if kind == "mariadb" else "\\"
    a = new_database(kind, schema, f"insert into t values (1, 'it''s', 1.50), (2, null, 2), (3, '{backslash}', 3)")
    b = new_database(kind, schema, "insert into t values (1, 'its', 1.50), (2, '', 2), (4, 'four', 4)")
    before, output = run_sql(b, "select * from t order by id"), io.StringIO()
    result = repair(a, b, table="t", source="A", sql=output, lag_seconds=0)
    assert (result.inserted, result.updated, result.deleted, result.remaining) == (1, 2, 1, 4)
    assert run_sql(b, "select * from t order by id") == before
    run_sql(b, *(statement for statement in output.getvalue().split(";\n") if statement))
    assert is_equal(a, b)


@pytest.mark.parametrize("kind", KINDS)
def test_rows_that_swap_a_unique_value_keep_their_children(new_database: NewDatabase, kind: str) -> None:
    schema = (
        "create table t (id integer primary key, code varchar(9) not null unique, note varchar(9))",
        "create table child (id integer primary key, t integer, foreign key (t) references t(id) on delete cascade)",
    )
    a = new_database(kind, *schema, "insert into t values (1, 'y', 'a'), (2, 'x', 'a'), (3, 'z', 'a')")
    b = new_database(
        kind,
        *schema,
        "insert into t values (1, 'x', 'b'), (2, 'y', 'b'), (3, 'z', 'b')",
        "insert into child values (1, 1), (2, 2)",
    )
    # Columns that are not compared are preserved too.
    assert apply_repair(a, b, columns=["code"]).completed
    assert run_sql(b, "select * from t order by id") == [(1, "y", "b"), (2, "x", "b"), (3, "z", "b")]
    assert run_sql(b, "select * from child order by id") == [(1, 1), (2, 2)]


@pytest.mark.parametrize("kind", KINDS)
def test_rows_blocked_by_foreign_keys_are_skipped_and_reported(new_database: NewDatabase, kind: str) -> None:
    schema = (
        "create table customer (id integer primary key, name varchar(9))",
        """create table t (id integer primary key, customer integer,
        foreign key (customer) references customer(id) on delete cascade)""",
    )
    a = new_database(kind, *schema, "insert into customer values (1, 'ann'), (2, 'bob')", "insert into t values (1, 2)")
    b = new_database(kind, *schema, "insert into customer values (1, 'ann'), (3, 'eve')", "insert into t values (2, 3)")
    output = io.StringIO()
    preview = repair(a, b, table="customer", source="A", sql=output, lag_seconds=0)
    assert "-- customer: id 3 skipped" in output.getvalue()
    assert "delete" not in output.getvalue()
    assert "1 inserted, 0 updated, 0 deleted, 1 row still differs\n  id 3: " in format_summary(preview, applied=False)
    result = apply_repair(a, b, "customer")
    assert not result.completed
    assert result.unrepaired_rows == preview.unrepaired_rows
    assert (result.inserted, result.deleted, result.remaining) == (1, 0, 1)
    assert [(row.key, "reference" in row.reason) for row in result.unrepaired_rows] == [({"id": "3"}, True)]
    assert run_sql(b, "select * from t") == [(2, 3)]
    assert apply_repair(a, b).completed
    assert apply_repair(a, b, "customer").completed
    run_sql(b, "delete from t", "delete from customer")
    result = apply_repair(a, b)
    assert (result.inserted, result.remaining) == (0, 1)
    assert "customer" in result.unrepaired_rows[0].reason
    assert run_sql(b, "select * from t") == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_self_referencing_rows_are_repaired_across_batches(new_database: NewDatabase, kind: str) -> None:
    """A chain of rows that reference each other is repaired even if it is longer than one batch."""
    schema = "create table t (id integer primary key, parent integer, foreign key (parent) references t(id))"
    rows = ", ".join(f"({number}, {number - 1})" for number in range(2, ROWS_PER_BATCH + 100))
    a, b = (new_database(kind, schema, "insert into t values (1, null)") for _ in range(2))
    run_sql(b, f"insert into t values {rows}")
    assert apply_repair(a, b, delete_percent_max=100).completed
    run_sql(a, f"insert into t values {rows}")
    assert repair(a, b, table="t", source="A", lag_seconds=0).inserted == ROWS_PER_BATCH + 98
    assert apply_repair(a, b).completed
    assert run_sql(b, "select count(*), sum(parent) from t") == run_sql(a, "select count(*), sum(parent) from t")


@pytest.mark.parametrize("kind", KINDS)
def test_script_deletes_a_parent_after_its_child_has_moved(new_database: NewDatabase, kind: str) -> None:
    schema = """create table t (id integer primary key, parent integer,
        foreign key (parent) references t(id) on delete cascade)"""
    a = new_database(kind, schema, "insert into t values (2, null)")
    b = new_database(kind, schema, "insert into t values (1, null), (2, 1)")
    output = io.StringIO()
    assert repair(a, b, table="t", source="A", sql=output, lag_seconds=0).unrepaired_rows == ()
    assert output.getvalue().index("\nupdate") < output.getvalue().index("\ndelete")
    run_sql(b, *(statement for statement in output.getvalue().split(";\n") if statement))
    assert is_equal(a, b)


STOCK_SCHEMA = (
    "create table product (id integer primary key, stock integer)",
    "create table t (id integer primary key, product integer, n integer)",
    "insert into product values (1, 10)",
)
SALE_TRIGGERS = {
    "postgresql": """create function sold() returns trigger language plpgsql as
        $$begin update product set stock = stock - new.n where id = new.product; return new; end$$;
        create trigger sold after insert on t for each row execute function sold()""",
    "mariadb": """create trigger sold after insert on t for each row
        update product set stock = stock - new.n where id = new.product""",
    "sqlite": """create trigger sold after insert on t
        begin update product set stock = stock - new.n where id = new.product; end""",
}


@pytest.mark.parametrize("kind", ["postgresql", "sqlite"])
@pytest.mark.parametrize("tables", [("product", "t"), ("t", "product")])
def test_repair_does_not_fire_triggers(new_database: NewDatabase, kind: str, tables: tuple[str, str]) -> None:
    a, b = (new_database(kind, *STOCK_SCHEMA, SALE_TRIGGERS[kind]) for _ in range(2))
    run_sql(a, "insert into t values (1, 1, 3)")
    for table in tables:
        assert apply_repair(a, b, table).completed
    assert run_sql(b, "select stock from product") == [(7,)]
    run_sql(b, "insert into t values (2, 1, 3)")
    assert run_sql(b, "select stock from product") == [(4,)], "the trigger should still fire after the repair"


@pytest.mark.slow
def test_triggers_that_cannot_be_disabled_are_rejected(new_database: NewDatabase) -> None:
    a, b = (new_database("mariadb", *STOCK_SCHEMA, SALE_TRIGGERS["mariadb"]) for _ in range(2))
    run_sql(a, "insert into t values (1, 1, 3)")
    with pytest.raises(TableRejectedError, match="sold"):
        apply_repair(a, b)
    enable_always = "alter table t enable always trigger sold"
    a, b = (new_database("postgresql", *STOCK_SCHEMA, SALE_TRIGGERS["postgresql"], enable_always) for _ in range(2))
    run_sql(a, "insert into t values (1, 1, 3)")
    with pytest.raises(TableRejectedError, match="sold"):
        apply_repair(a, b)
    assert run_sql(b, "select * from t") == []


def test_sharded_table_is_rejected(postgresql: SqlServer) -> None:
    """A Citus distributed table is rejected. The test simulates Citus by creating only its catalog."""
    table = "create table t (id int primary key)"
    a = postgresql.new_database(table, "insert into t values (1)")
    run_sql(postgresql.url("postgres"), "create database sharded")
    catalog = "create table pg_catalog.pg_dist_partition as select 't'::regclass logicalrelid"
    run_sql(b := postgresql.url("sharded"), table, "set allow_system_table_mods = on", catalog)
    with pytest.raises(TableRejectedError, match="Citus"):
        apply_repair(a, b)


@pytest.mark.slow
def test_user_who_cannot_disable_triggers_can_only_repair_tables_without_them(new_database: NewDatabase) -> None:
    schema = (
        "create table t (id integer primary key, code text unique, parent integer references t on delete cascade)",
        "create table guarded (id integer primary key)",
        "create or replace function nothing() returns trigger language plpgsql as $$begin return new; end$$",
        "create trigger nothing before insert on guarded for each row execute function nothing()",
        "do $$begin create role clerk login; exception when duplicate_object then null; end$$",
        "do $$begin execute 'grant all on schema ' || current_schema() || ' to clerk'; end$$",
        "grant all on t, guarded to clerk",
    )
    a = new_database("postgresql", *schema, "insert into t values (1, 'a', null), (2, 'b', 1)")
    b = new_database("postgresql", *schema, "insert into t values (3, 'c', null), (4, 'd', 3), (5, 'a', null)")
    run_sql(a, "insert into guarded values (1)")
    clerk = b.replace("postgres@", "clerk@")
    with pytest.raises(TableRejectedError, match="session_replication_role"):
        apply_repair(a, clerk, "guarded")
    assert apply_repair(a, clerk).completed
    assert run_sql(b, "select * from t order by id") == [(1, "a", None), (2, "b", 1)]


@pytest.mark.slow
def test_identity_columns_generated_columns_and_sequences_stay_consistent(new_database: NewDatabase) -> None:
    schema = """create table t (id integer generated always as identity (increment by 10) primary key, n serial,
        price integer, twice integer generated always as (price * 2) stored)"""
    a, b = (new_database("postgresql", schema) for _ in range(2))
    run_sql(a, "insert into t (price) select * from generate_series(1, 5)")
    assert apply_repair(a, b).completed
    assert run_sql(b, "insert into t (price) values (6) returning id, n, twice") == [(51, 6, 12)]


@pytest.mark.slow
def test_zero_key_and_auto_updated_timestamp_are_preserved(new_database: NewDatabase) -> None:
    schema = """create table t (id integer auto_increment primary key, n integer, other integer,
        at timestamp default '2020-01-01' on update current_timestamp)"""
    zero = "set sql_mode = 'NO_AUTO_VALUE_ON_ZERO'"
    a = new_database("mariadb", schema, zero, "insert into t values (0, 1, 1, '2021-01-01'), (7, 2, 2, '2021-01-01')")
    b = new_database("mariadb", schema, "insert into t values (7, 3, 3, '2022-02-02')")
    assert apply_repair(a, b, columns=["n"], allow=["partial-rows"]).completed
    assert run_sql(b, "select id, n, other, cast(at as char) from t order by id") == [
        (0, 1, None, "2020-01-01 00:00:00"),
        (7, 2, 3, "2022-02-02 00:00:00"),
    ]


@pytest.mark.parametrize(
    ("kind", "key"),
    [("mariadb", "varchar(9)"), ("postgresql", "text collate ignoring_case"), ("sqlite", "text collate nocase")],
)
def test_keys_that_differ_only_in_case_are_one_row(new_database: NewDatabase, kind: str, key: str) -> None:
    schema = [
        f"create table t (id {key} not null primary key, n integer)",
        f"create table child (t {key}, foreign key (t) references t(id) on delete cascade)",
    ]
    if kind == "postgresql":
        schema.insert(
            0, "create collation ignoring_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
        )
    a = new_database(kind, *schema, "insert into t values ('Ann', 1), ('bob', 1)")
    b = new_database(kind, *schema, "insert into t values ('ann', 2), ('bob', 1)", "insert into child values ('ann')")
    assert apply_repair(a, b).completed
    assert run_sql(b, "select * from t order by n, id") == [("Ann", 1), ("bob", 1)]
    assert run_sql(b, "select * from child") == [("ann",)]


def test_repair_copies_exact_values_and_leaves_the_schema_unchanged(new_database: NewDatabase) -> None:
    schema = (
        "create table t (book blob, tag, v, primary key (book, tag)) without rowid",
        """create trigger second before insert on t
            begin select raise(abort, 'exists') from t where book = new.book; end""",
        "create trigger first after update on t begin select 1; end",
    )
    values = (
        "x'00ff', 1.0, 'a'), (x'01', '1', cast(x'610062' as text)), (x'02', 1e999, 0.1), (x'', -0.0, 9007199254740993"
    )
    a = new_database("sqlite", *schema[:1], f"insert into t values ({values})")
    other = schema[0].replace("(book, tag)", "(tag, book)")
    b = new_database("sqlite", other, *schema[1:], "insert into t values (x'01', '1', 'old'), (x'03', '1', 'old')")
    before = run_sql(b, "select * from sqlite_schema")
    assert apply_repair(a, b).completed
    select_all = "select hex(book), typeof(tag), tag, typeof(v), hex(v) from t order by 1"
    assert run_sql(b, select_all) == run_sql(a, select_all)
    assert [row[:2] + row[4:] for row in run_sql(b, "select * from sqlite_schema")] == [
        row[:2] + row[4:] for row in before
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_concurrently_changed_row_is_skipped_and_retried(
    new_database: NewDatabase, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    schema = "create table t (id integer primary key, n integer)"
    a = new_database(kind, schema, "insert into t values (1, 1), (2, 1), (3, 1), (4, 1)")
    b = new_database(kind, schema, "insert into t values (1, 0), (2, 0), (3, 0), (5, 0)")
    write = Writer.write
    skipped_rows: list[Rejections] = []

    def write_after_concurrent_change(self: Writer, *args: Any, **options: Any) -> Rejections:
        if not skipped_rows:
            run_sql(
                b, "update t set n = 7 where id = 1", "delete from t where id = 2", "update t set n = 8 where id = 5"
            )
            run_sql(b, "insert into t values (4, 9)")
        skipped_rows.append(write(self, *args, **options))
        return skipped_rows[-1]

    monkeypatch.setattr(Writer, "write", write_after_concurrent_change)
    assert apply_repair(a, b).completed, "a later pass should repair the skipped rows"
    assert [sorted(key for _, key in skipped) for skipped in skipped_rows[:3]] == [[1, 2], [4], [5]]


@pytest.mark.slow
def test_repair_converges_after_being_killed_twice(new_database: NewDatabase) -> None:
    schema = "create table t (id integer primary key, n integer)"
    fill = "insert into t select i, {} from generate_series(1, 15000) i"
    a, b = (new_database("postgresql", schema, fill.format(n)) for n in (1, 0))
    command = [
        sys.executable,
        "-m",
        "gossiper_tools.tablediff",
        "repair",
        a,
        b,
        "--table",
        "t",
        "--source",
        "A",
        "--apply",
    ]

    def is_written(rows_min: int) -> bool:
        return bool(run_sql(b, "select sum(n) from t")[0][0] >= rows_min)

    for rows_min in (1, 10_000):
        with subprocess.Popen([*command, "--lag", "0"]) as process:
            wait_until(partial(is_written, rows_min), "rows are written", 60.0)
            process.kill()
    written = run_sql(b, "select count(*), sum(n) from t")
    assert written[0][0] == 15_000
    assert written[0][1] % 5_000 == 0, "only complete batches should be committed"
    assert apply_repair(a, b).completed
    assert is_equal(a, b)


def test_condition_restricts_what_is_written(new_database: NewDatabase) -> None:
    schema = "create table t (id integer primary key, region text, n integer)"
    a = new_database("sqlite", schema, "insert into t values (1, 'eu', 1), (2, 'us', 1), (3, 'eu', 1)")
    b = new_database("sqlite", schema, "insert into t values (1, 'us', 0), (2, 'eu', 0), (3, 'us', 0), (4, 'us', 0)")
    run_sql(b, "insert into t values (5, 'eu', 0)")
    # Rows 1 to 3 exist on both sides, though only one of them selects each.
    result = apply_repair(a, b, where="region = 'eu'")
    assert [(row.key["id"], "--where" in row.reason) for row in result.unrepaired_rows] == [("2", True)]
    assert run_sql(b, "select * from t") == [(1, "eu", 1), (2, "eu", 0), (3, "eu", 1), (4, "us", 0)]


def test_repair_command_reports_its_changes(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    schema = "create table t (id integer primary key, n integer)"
    a = new_database("sqlite", schema, "insert into t values (1, 1), (2, 2)")
    b = new_database("sqlite", schema, "insert into t values (2, 0)")
    command = ["repair", a, b, "--table", "t", "--lag", "0"]
    assert main(command) == 2
    assert "--source" in capsys.readouterr().err
    assert main([*command, "--source", "A"]) == 3
    output = capsys.readouterr()
    assert (
        """insert or abort into "t" ("id", "n") values (1, 1);\nupdate or abort "t" set "n" = 2 where "id" = 2;\n"""
        in output.out
    )
    assert "--apply: 1 inserted, 1 updated, 0 deleted" in output.err
    assert main([*command, "--source", "A", "--apply"]) == 0
    assert capsys.readouterr().out == "t: equal now: 1 inserted, 1 updated, 0 deleted\n"


def test_long_sql_preview_is_truncated(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    schema = "create table t (id integer primary key)"
    a = new_database("sqlite", schema, f"insert into t values {', '.join(f'({number})' for number in range(2000))}")
    command = ["repair", a, new_database("sqlite", schema), "--table", "t", "--lag", "0", "--source", "A"]
    assert main([*command, "--sql", str(tmp_path / "all.sql")]) == 3
    written = (tmp_path / "all.sql").read_text()
    assert written.count("insert or abort into") == 2000
    capsys.readouterr()
    assert main(command) == 3
    output = capsys.readouterr()
    assert written.startswith(output.out)
    assert 10 <= output.out.count("insert or abort into") <= 15
    hidden = written.count("\n") - output.out.count("\n")
    assert f"... and {hidden:,} more lines" in output.err
    assert main([*command, "--sql", "-"]) == 3
    assert capsys.readouterr().out.count("insert or abort into") == 2000


TYPES = {
    "postgresql": """id uuid primary key, yes boolean, price numeric, ratio float8, name text, data bytea,
        at timestamptz, day date, content jsonb, tags text[]""",
    "mariadb": """id uuid primary key, yes boolean, price decimal(30, 5), ratio double, name text, data blob,
        at datetime(6), day date, content json, tags json""",
    "sqlite": "id text primary key not null, yes, price, ratio, name, data, at, day, content, tags",
}


@pytest.mark.slow
@pytest.mark.parametrize("other", ["mariadb", "sqlite"])
def test_values_of_all_types_round_trip_through_another_database(new_database: NewDatabase, other: str) -> None:
    a, b = (new_database("postgresql", f"create table t ({TYPES['postgresql']})") for _ in range(2))
    intermediate = new_database(other, f"create table t ({TYPES[other]})")
    row = (
        "7f3c0e0a-0000-4000-8000-000000000001",
        *(
            True,
            "12345678901234.50001",
            0.1,
            'it\'s \\ "Zoë"\n\t',
            b"\x00\xff\\",
            "2026-01-31 12:00:00.5+01",
            "2026-01-31",
        ),
        *('{"a": [1, null]}', ["one", 'two "\\', None]),
    )
    values = ", ".join(["%s"] * len(row))
    run_sql(a, (f"insert into t values ({values})", row), "insert into t (id, name) values (gen_random_uuid(), '')")
    assert apply_repair(a, intermediate).completed
    assert apply_repair(intermediate, b).completed
    assert run_sql(a, "select * from t order by name") == run_sql(b, "select * from t order by name")


ROWS = st.lists(st.tuples(st.integers(0, 7), st.integers(0, 7)), max_size=8, unique_by=(itemgetter(0), itemgetter(1)))


@given(source_rows=ROWS, target_rows=ROWS, parents=st.none() | st.randoms(use_true_random=False))
@settings(max_examples=8, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_every_difference_is_repaired_or_counted_as_remaining(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source_rows: Rows, target_rows: Rows, parents: random.Random | None
) -> None:
    """Despite unique and foreign key constraints, each differing row is repaired or counted as remaining."""
    monkeypatch.setattr(jobs, "ROWS_PER_BATCH", 2)
    # Run the queries sequentially, because thread overhead would dominate the test time.
    monkeypatch.setattr(
        DatabasePair, "run_concurrently", lambda _, operations, tables=(): [run() for run in operations]
    )
    schema = "create table t (id integer primary key, code integer not null unique, parent integer references t)"

    def create_database(rows: Rows) -> str:
        others = ["null", *(str(id_) for id_, _ in rows)]
        lines = [f"({id_}, {code}, {parents.choice(others) if parents else 'null'})" for id_, code in rows]
        return new_sqlite(tmp_path, schema, *([f"insert into t values {', '.join(lines)}"] if lines else []))

    a, b = create_database(source_rows), create_database(target_rows)
    select_all = "select * from t"
    before, expected = set(run_sql(b, select_all)), set(run_sql(a, select_all))
    result = apply_repair(a, b)
    after = set(run_sql(b, select_all))
    assert after <= before | expected
    assert result.remaining == len({row[0] for row in after ^ expected})
    assert result.completed or parents
    assert run_sql(b, "pragma foreign_key_check") == []
