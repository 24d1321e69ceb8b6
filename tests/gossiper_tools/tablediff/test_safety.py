"""Tests that a repair writes values exactly or not at all, keeps the database's rules, and names what is hidden."""

from __future__ import annotations

import io
import re
import threading
import tracemalloc
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pymysql
import pytest
from sql_servers import NewDatabase, SqlServer, run_sql, running_postgresql

from gossiper_tools.tablediff import DatabaseError, TableRejectedError, TableRepair, compare, jobs, repair
from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.dialects.mysql.database import parse_connection_options
from gossiper_tools.tablediff.dialects.sqlite.database import Sqlite
from gossiper_tools.tablediff.errors import ConnectionLostError
from gossiper_tools.tablediff.writing import Writer

P, M, S = "postgresql", "mariadb", "sqlite"
UUID = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"


def apply_repair(a: str, b: str, **options: Any) -> TableRepair:
    defaults: dict[str, Any] = {"table": "t", "apply": True, "lag_seconds": 0, "source": "A"}
    return repair(a, b, **defaults | options)


def create_table(new_database: NewDatabase, kind: str, type_: str, *values: str) -> str:
    rows = (f"insert into t values ({number}, {value})" for number, value in enumerate(values))
    return new_database(kind, f"create table t (id integer primary key, v {type_})", *rows)


def create_mysql_user(url: str, *grants: str) -> str:
    """Create a user who holds ``grants`` through a role, and return that user's URL."""
    name = parse_connection_options(url)["database"]
    is_mariadb = "MariaDB" in run_sql(url, "select version()")[0][0]
    run_sql(
        url,
        f"create user {name}@localhost",
        f"create role role_{name}",
        *(f"grant {grant} to role_{name}" for grant in grants),
        f"grant role_{name} to {name}@localhost",
        f"set default role role_{name} {'for' if is_mariadb else 'to'} {name}@localhost",
    )
    return url.replace("root@", f"{name}@")


@pytest.mark.parametrize(
    ("source", "source_type", "value", "target", "target_type"),
    [
        (P, "timestamp", "'2026-01-01 10:00:00.4'", M, "datetime"),
        (P, "numeric", "1.005", P, "numeric(9, 2)"),
        (P, "numeric", "1.5", M, "int"),
        (P, "numeric", "'NaN'", S, "real"),
        (P, "numeric", "12345678901234567890.5", S, "decimal"),
        (P, "float8", "0.1", M, "float"),
        (P, "int8", "9007199254740993", P, "float8"),
        (P, "int", "69", M, "year"),
        (P, "text", "'😀'", M, "varchar(9) character set latin1"),
        (P, "text", "'too long'", P, "varchar(3)"),
        (P, "text", "'ab  '", P, "varchar(3)"),
        (P, "text", "'1'", M, "enum('a', 'b')"),
        (P, "text", "'007'", S, "numeric"),
        (P, "text[]", "'{b,a}'", M, "set('a', 'b')"),
        (P, "bytea", "'a'", M, "binary(4)"),
        (M, "text", "'a\\0b'", P, "text"),
        (M, "time", "'100:00:00'", P, "time"),
        (M, "text", """'{"a": 1, "a": 2}'""", P, "jsonb"),
        (S, "text", "'2026-01-01 10:00:00.0000001'", P, "timestamp"),
        (S, "text", "cast(x'ff' as text)", P, "text"),
        (S, "text", "cast(x'ff' as text)", M, "text"),
        (S, "integer", "1767225600", M, "datetime"),
    ],
)
def test_value_that_cannot_arrive_exactly_leaves_its_row_untouched(
    new_database: NewDatabase, source: str, source_type: str, value: str, target: str, target_type: str
) -> None:
    a = create_table(new_database, source, source_type, value, value, "null")
    b = create_table(new_database, target, target_type, "null")
    result = apply_repair(a, b)
    assert (result.inserted, result.updated, result.remaining) == (1, 0, 2)
    assert [row.key["id"] for row in result.unrepaired_rows if "session" not in row.reason] == ["0", "1"]
    assert run_sql(b, "select * from t order by id") == [(0, None), (2, None)]


@pytest.mark.slow
@pytest.mark.parametrize("type_", ["text", "smallint", "integer", "bigint", "numeric", "boolean"])
def test_dry_run_plans_only_the_arrays_that_the_server_keeps(new_database: NewDatabase, type_: str) -> None:
    arrays = {"[1]": "{1}", '["1"]': "{1}", "[[1, null]]": "{{1,null}}", "[]": "{}"}
    if type_ in ("text", "boolean"):
        arrays["[true]"] = "{true}"
    if type_ in ("text", "numeric"):
        arrays['["NaN"]'] = "{NaN}"
    a = create_table(new_database, P, "jsonb", *(f"'{text}'" for text in arrays))
    b = create_table(new_database, P, f"{type_}[]")
    converted_ids = {
        str(number)
        for number, (text, literal) in enumerate(arrays.items())
        if run_sql(b, f"select to_jsonb('{literal}'::{type_}[]) <> '{text}'") == [(True,)]
    }
    assert {row.key["id"] for row in apply_repair(a, b, apply=False).unrepaired_rows} == converted_ids


@pytest.mark.slow
@pytest.mark.parametrize(("type_", "is_planned"), [("integer", False), ("{schema}.bool", True)])
def test_dry_run_plans_nan_only_for_an_array_that_holds_it(
    new_database: NewDatabase, type_: str, is_planned: bool
) -> None:
    a, b = create_table(new_database, P, "jsonb", """'["NaN"]'"""), create_table(new_database, P, "text[]")
    [(schema,)] = run_sql(b, "select current_schema()")
    run_sql(b, f"create type {schema}.bool as enum ('NaN')")
    run_sql(b, f"alter table t alter v type {type_.format(schema=schema)}[] using null")
    assert apply_repair(a, b, apply=False).inserted == apply_repair(a, b).inserted == int(is_planned)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("type_", "value", "target_type", "existing", "expected"),
    [
        ("uuid", f"'{UUID}'", "char(32)", "null", UUID.replace("-", "")),
        ("uuid", f"'{UUID}'", "text", f"'{UUID.upper().replace('A', 'B')}'", UUID.upper()),
        ("uuid", f"'{UUID}'", "text", "zeroblob(16)", bytes.fromhex(UUID.replace("-", ""))),
        ("timestamptz", "'2026-01-01 10:00:00.5+00'", "datetime", "null", "2026-01-01 10:00:00.500000"),
        ("timestamptz", "'2026-01-01 10:00+00'", "text", "'2020-01-01T00:00:00.000Z'", "2026-01-01T10:00:00.000Z"),
        ("date", "'2026-01-01'", "date", "'2020-01-01 00:00:00'", "2026-01-01 00:00:00"),
        ("numeric", "1.50", "text", "null", "1.50"),
    ],
)
def test_value_is_written_in_the_form_that_its_column_has(
    new_database: NewDatabase, type_: str, value: str, target_type: str, existing: str, expected: object
) -> None:
    a, b = create_table(new_database, P, type_, value), create_table(new_database, S, target_type, existing)
    assert apply_repair(a, b).completed
    assert run_sql(b, "select v from t") == [(expected,)]


@pytest.mark.slow
def test_column_in_an_unknown_form_is_not_overwritten(new_database: NewDatabase) -> None:
    a, b = create_table(new_database, P, "timestamp", "now()"), create_table(new_database, S, "datetime", "1767225600")
    with pytest.raises(TableRejectedError, match="1767225600"):
        apply_repair(a, b)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [P, M, S])
def test_memory_does_not_grow_with_the_size_of_the_difference(new_database: NewDatabase, kind: str) -> None:
    body = "printf('%.*c', 1000000, 'x')" if kind == S else "repeat('x', 1000000)"
    type_ = "mediumtext" if kind == M else "text"
    a, b = create_table(new_database, kind, type_, *[body] * 60), create_table(new_database, kind, type_)
    tracemalloc.start()
    try:
        assert apply_repair(a, b).completed
        assert tracemalloc.get_traced_memory()[1] < 50e6
    finally:
        tracemalloc.stop()


def test_value_larger_than_a_packet_is_reported(new_database: NewDatabase, mariadb: SqlServer) -> None:
    ((size,),) = run_sql(mariadb.url(""), "select @@max_allowed_packet")
    a = create_table(new_database, P, "bytea", f"repeat('x', {size})::bytea", "'small'")
    b = create_table(new_database, M, "longblob", "'old'")
    (row,) = apply_repair(a, b).unrepaired_rows
    assert "max_allowed_packet" in row.reason
    assert run_sql(b, "select v from t order by id") == [(b"old",), (b"small",)]


def test_databases_with_different_encodings_are_compared_by_characters(postgresql: SqlServer) -> None:
    run_sql(postgresql.url("postgres"), "create database latin encoding 'LATIN1' locale 'C' template template0")
    table = ("create table t (id int primary key, v text)", "insert into t values (1, 'Köln'), (2, repeat('ö', 600))")
    run_sql(latin := f"{postgresql.url('latin')}&client_encoding=UTF8", *table)
    url = postgresql.new_database(*table, "insert into t values (3, '😀')")
    result = apply_repair(url, latin)
    assert (result.updated, [row.key for row in result.unrepaired_rows]) == (0, [{"id": "3"}])


@pytest.mark.slow
def test_text_without_a_unicode_form_is_not_taken_for_question_marks(new_database: NewDatabase) -> None:
    table = "create table t (id int primary key, v varchar(9) character set cp1250)"
    a, b = (
        new_database(M, table, "set sql_mode = ''", f"insert into t values (1, _cp1250 x'{byte}')")
        for byte in ("81", "3f")
    )
    with pytest.raises(TableRejectedError, match="Unicode"):
        compare(a, b, table="t")


@pytest.mark.parametrize(
    ("kind", "constraint"),
    [(P, "unique deferrable initially deferred"), (S, "unique on conflict replace"), (S, "unique on conflict ignore")],
)
def test_unique_constraint_holds_however_it_is_declared(new_database: NewDatabase, kind: str, constraint: str) -> None:
    table = f"create table t (id text primary key, email text {constraint})"
    a, b = (new_database(kind, table, f"insert into t values ('{key}', 'x')") for key in "ab")
    assert apply_repair(a, b, where="id = 'a'").remaining == 1
    assert [run_sql(url, "select id from t") for url in (a, b)] == [[("a",)], [("b",)]]


def test_full_text_index_is_maintained_and_other_triggers_are_named(new_database: NewDatabase) -> None:
    schema = (
        "create table t (id integer primary key, body text)",
        "create virtual table f using fts5(body, content='t', content_rowid='id')",
        "create trigger i after insert on t begin insert into f (rowid, body) values (new.id, new.body); end",
        """create trigger d after delete on t
            begin insert into f (f, rowid, body) values ('delete', old.id, old.body); end""",
        "create table log (n)",
        "create trigger audit after delete on t begin insert into log values (1); end",
    )
    a, b = (new_database(S, *schema, f"insert into t values {row}") for row in ("(1, 'apple')", "(2, 'pear')"))
    for apply in (False, True):
        (note,) = apply_repair(a, b, apply=apply).notes
        assert {"i", "d", "audit"} & set(re.findall(r"\w+", note)) == {"audit"}
    assert run_sql(b, "select body from f where f match 'apple OR pear'") == [("apple",)]
    assert run_sql(b, "select * from log") == []
    mixed = "create trigger mixed after update on t begin delete from f; delete from log; end"
    run_sql(b, mixed, "insert into t values (3, 'fig')")
    with pytest.raises(TableRejectedError, match="mixed"):
        apply_repair(a, b)


@pytest.mark.slow
def test_row_that_a_permitted_trigger_alters_is_rolled_back(new_database: NewDatabase) -> None:
    a, b = create_table(new_database, "sqlite", "int", "1", "2"), create_table(new_database, M, "int")
    run_sql(b, "create trigger cap before insert on t for each row set new.v = least(new.v, 1)")
    result = apply_repair(a, b, allow=["triggers"])
    assert (result.inserted, result.remaining, "cap" in result.notes[0]) == (1, 1, True)
    assert run_sql(b, "select * from t") == [(0, 1)]


@pytest.mark.slow
def test_logical_replication_survives_a_repair(
    eventually: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_postgresql(settings=("wal_level=logical", "wal_retrieve_retry_interval=100ms")) as server:
        run_sql(server.url("postgres"), "create database a", "create database b")
        a, b, table = server.url("a"), server.url("b"), "create table t (id int primary key)"
        run_sql(a, table, "insert into t values (1)", "create publication p for table t")
        run_sql(a, "select pg_create_logical_replication_slot('s', 'pgoutput')", "insert into t values (2)")
        options = "create_slot = false, copy_data = false, enabled = false"
        connection = f"host={server.directory} user=postgres dbname=a"
        run_sql(b, table, f"create subscription s connection '{connection}' publication p with ({options})")
        with pytest.raises(TableRejectedError, match="replication"):
            apply_repair(a, b)
        run_sql(b, "alter subscription s enable")
        assert apply_repair(a, b).inserted == 1
        run_sql(b, "insert into t values (4)")
        with pytest.raises(TableRejectedError, match="published"):
            apply_repair(a, b, source="B")
        run_sql(b, "create view v as select * from t")
        with pytest.raises(TableRejectedError, match="published"):
            apply_repair(a, b, table=("t", "v"), source="B")
        # The source deletes a row just before it is copied, and inserts it again afterwards.
        run_sql(b, "delete from t where id in (1, 4)")
        write = Writer.write

        def write_after_replicated_deletion(writer: Writer, *arguments: Any, **options: Any) -> Any:
            run_sql(a, "delete from t where id = 1", "insert into t values (5) on conflict do nothing")
            eventually(lambda: run_sql(b, "select 1 from t where id = 5"))
            return write(writer, *arguments, **options)

        monkeypatch.setattr(Writer, "write", write_after_replicated_deletion)
        assert apply_repair(a, b).inserted == 0
        run_sql(a, "insert into t values (1), (3)")
        eventually(lambda: len(run_sql(b, "select * from t")) == 4)


def test_mysql_replica_is_not_written(new_database: NewDatabase, mariadb: SqlServer) -> None:
    a, b = create_table(new_database, M, "int", "1"), create_table(new_database, M, "int")
    is_mariadb = "MariaDB" in run_sql(a, "select version()")[0][0]
    run_sql(
        a,
        "change master to master_host = '127.0.0.1'"
        if is_mariadb
        else "change replication source to source_host = '127.0.0.1'",
    )
    try:
        with pytest.raises(TableRejectedError, match="replication"):
            apply_repair(a, b)
    finally:
        run_sql(a, "reset replica all")


@pytest.mark.slow
def test_hidden_foreign_key_is_neither_broken_nor_cascaded(new_database: NewDatabase) -> None:
    a, b = create_table(new_database, M, "int", "1"), create_table(new_database, M, "int", "0", "0")
    run_sql(
        b, "create table c (t int, foreign key (t) references t (id) on delete cascade)", "insert into c values (1)"
    )
    as_user = create_mysql_user(b, "select, insert, update, delete, trigger on t")
    for apply in (False, True):
        result = apply_repair(a, as_user, apply=apply)
        assert (result.updated, result.deleted, "hidden-references" in result.unrepaired_rows[0].reason) == (1, 0, True)
    assert run_sql(b, "select * from c") == [(1,)]


@pytest.mark.slow
def test_hidden_triggers_are_not_assumed_absent(new_database: NewDatabase) -> None:
    a, b = create_table(new_database, M, "int", "1"), create_table(new_database, M, "int")
    with pytest.raises(TableRejectedError, match="triggers"):
        apply_repair(a, create_mysql_user(b, "select, insert on *"))


@pytest.mark.slow
def test_hidden_columns_and_tables_are_named(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    url = new_database(
        M, "create table t (id int primary key, salary int)", "create table u (id int)", "create table hidden (id int)"
    )
    as_user = create_mysql_user(url, "select (id) on t", "select on u")
    assert main(["compare", as_user, as_user]) == 4
    output = capsys.readouterr()
    assert output.out == "u: 0 rows, equal\n"
    assert "columns" in output.err
    assert "hidden" in output.err
    assert compare(as_user, as_user, table="t", columns=["id"]).equal


@pytest.mark.slow
def test_reader_can_compare_and_preview_a_whole_database(new_database: NewDatabase) -> None:
    a, b = create_table(new_database, M, "int", "1"), create_table(new_database, M, "int")
    as_reader = create_mysql_user(b, "select, trigger on *")
    assert main(["compare", a, as_reader, "--lag", "0"]) == 3
    assert apply_repair(a, as_reader, apply=False).inserted == 1


@pytest.mark.slow
def test_lock_wait_on_another_table_does_not_interrupt_the_scan(new_database: NewDatabase) -> None:
    url = new_database(
        M, "create table t (id varchar(9) primary key)", "insert into t values ('a')", "create table tt (n int)"
    )
    waiter = threading.Thread(target=run_sql, args=(url, "alter table tt add t2 int"))
    with closing(pymysql.connect(**parse_connection_options(url))) as holder:
        holder.cursor().execute("select * from tt")
        waiter.start()
        is_equal = compare(url, url, table="t", where="sleep(1.3) = 0").equal
    waiter.join()
    assert is_equal


@pytest.mark.parametrize("failure", [KeyboardInterrupt(), ConnectionLostError("lost")])
def test_interrupted_repair_reports_what_it_wrote(
    new_database: NewDatabase,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    failure: BaseException,
) -> None:
    a = create_table(new_database, S, "int", *"12345")
    commit, commits = Sqlite.commit, []

    def fail_every_second_commit(database: Sqlite) -> None:
        commits.append(database)
        if len(commits) % 2 == 0:
            raise type(failure)(*failure.args)
        commit(database)

    monkeypatch.setattr(jobs, "ROWS_PER_BATCH", 2)
    monkeypatch.setattr(Sqlite, "commit", fail_every_second_commit)
    expected = "2 inserted, 0 updated, 0 deleted, and possibly 2 more"
    assert main(["repair", a, create_table(new_database, S, "int"), "--source", "A", "--apply", "--lag", "0"]) in (
        1,
        130,
    )
    assert expected in capsys.readouterr().out
    with pytest.raises((KeyboardInterrupt, DatabaseError), match=expected):
        apply_repair(a, create_table(new_database, S, "int"))


@pytest.mark.parametrize("is_superuser", [False, True])
def test_row_does_not_leave_a_partition_that_is_referenced(postgresql: SqlServer, *, is_superuser: bool) -> None:
    schema = (
        "create table t (id int, region int) partition by list (region)",
        *(f"create table t{n} partition of t (primary key (id)) for values in ({n})" for n in (1, 2)),
        "create table c (parent int references t1 on delete cascade)",
    )
    a = postgresql.new_database(*schema, "insert into t values (1, 2)")
    b = postgresql.new_database(*schema, "insert into t values (1, 1)", "insert into c values (1)")
    name = b.rpartition("%3D")[2]
    run_sql(b, f"create role {name} login in role pg_read_all_data, pg_write_all_data")
    for apply in (False, True):
        (row,) = apply_repair(
            a, b if is_superuser else b.replace("postgres@", f"{name}@"), key=["id"], apply=apply
        ).unrepaired_rows
        assert "c" in row.reason.split()
    assert run_sql(b, "select * from t1, c") == [(1, 1, 1)]


@pytest.mark.parametrize(
    ("column", "excluded"),
    [
        ("int default 7 references p", ["v"]),
        ("int generated always as (n + 1) stored references p", ["v"]),
        ("int generated always as identity", []),
    ],
)
def test_script_names_the_rows_that_it_cannot_write_safely(
    postgresql: SqlServer, column: str, excluded: list[str]
) -> None:
    schema = ("create table p (id int primary key)", f"create table t (id int primary key, n int, v {column})")
    a = postgresql.new_database(
        *schema, "insert into p values (2), (7)", "insert into t values (2, 1), (1, 1)", "delete from t where id = 2"
    )
    b = postgresql.new_database(*schema, *([] if excluded else ["insert into t values (1, 0)"]))
    apply_repair(a, b, exclude_columns=excluded, allow=["partial-rows"], apply=False, sql=(script := io.StringIO()))
    assert "id 1 skipped" in script.getvalue()
    assert not re.search("^(insert|update)", script.getvalue(), re.MULTILINE)


def test_temporal_and_unenforced_foreign_keys_are_left_to_the_server(postgresql: SqlServer) -> None:
    """PostgreSQL 18 added both. Older servers get plain constraints with the same effect, so the test always runs."""
    is_recent = int(run_sql(postgresql.url("postgres"), "show server_version_num")[0][0]) >= 180_000
    overlaps, period, unenforced = (
        ("without overlaps", "period", "references p not enforced") if is_recent else ("", "", "")
    )
    schema = (
        "create table p (id int primary key)",
        f"create table t (id int4range, during int4range, v int {unenforced}, primary key (id, during {overlaps}))",
        f"""create table c (id int4range, during int4range,
            foreign key (id, {period} during) references t (id, {period} during))""",
        "insert into t values ('[1,2)', '[0,5)')",
    )
    a = postgresql.new_database(*schema, "insert into t values ('[2,3)', '[0,5)', 7)")
    child = f"insert into c values ('[1,2)', '[{3 if is_recent else 5},9)')"
    b = postgresql.new_database(*schema, "insert into t values ('[1,2)', '[5,9)')", child)
    result = apply_repair(a, b)
    assert (result.inserted, result.deleted, result.remaining) == (1, 0, 1)


@pytest.mark.slow
def test_invalid_enum_value_is_not_taken_for_an_empty_member(new_database: NewDatabase) -> None:
    table = "create table t (id int primary key, v enum('a', ''))"
    a, b = (new_database(M, table, "set sql_mode = ''", f"insert into t values (1, '{value}')") for value in ("zz", ""))
    assert compare(b, b, table="t").equal
    with pytest.raises(TableRejectedError, match="enum"):
        compare(a, b, table="t")


@pytest.mark.slow
def test_widest_sqlite_table_is_repaired(new_database: NewDatabase) -> None:
    table = f"create table t (id int primary key, {', '.join(f'c{number}' for number in range(1999))})"
    a, b = (new_database(S, table, f"insert into t (id, c1998) values (1, {n}), ({n}, 0)") for n in (2, 3))
    assert apply_repair(a, b).completed


@pytest.mark.parametrize("remedy", ["update t set e = 'unused' where id = 1", "grant"])
@pytest.mark.parametrize("on_delete", ["no action", "cascade"])
def test_blocked_swap_names_its_cause_and_remedy(postgresql: SqlServer, on_delete: str, remedy: str) -> None:
    if remedy == "grant" and int(run_sql(postgresql.url("postgres"), "show server_version_num")[0][0]) < 150_000:
        pytest.skip("privileges on parameters need PostgreSQL 15")
    schema = (
        "create table t (id int primary key, e text unique, boss int references t)",
        f"create table c (t int references t on delete {on_delete})",
    )
    a, b = (
        postgresql.new_database(
            *schema, f"insert into t values (1, '{x}', 2), (2, '{y}', 1)", "insert into c values (1), (2)"
        )
        for x, y in ("ab", "ba")
    )
    name = b.rpartition("%3D")[2]
    run_sql(b, f"create role {name} login in role pg_read_all_data, pg_write_all_data")
    as_user = b.replace("postgres@", f"{name}@")
    result = apply_repair(a, as_user)
    assert (result.updated, result.notes) == (0, ())
    assert ["swap" in row.reason for row in result.unrepaired_rows] == [True, True]
    run_sql(b, f"grant set on parameter session_replication_role to {name}" if remedy == "grant" else remedy)
    result = apply_repair(a, as_user)
    assert (result.completed, result.notes) == (True, ())
    assert run_sql(b, "select count(*) from c") == [(2,)]
