"""Tests of keys that do not survive the copy, of references, and of users and servers that need special care."""

from __future__ import annotations

import io
from typing import Any, Final

import pytest
from sql_servers import NewDatabase, run_sql, running_mariadb

from gossiper_tools.tablediff import TableRejectedError, TablesError, compare, repair, repair_schema, undo

P, M, S = KINDS = ("postgresql", "mariadb", "sqlite")
OPTIONS: Final[dict[str, Any]] = {"source": "A", "lag_seconds": 0}
SHOP: Final = (
    "create table users (id integer primary key, email varchar(9) not null unique)",
    "create table orders (id integer primary key, owner integer, foreign key (owner) references users (id))",
)
OWNERS: Final = "select orders.id, email from orders join users on users.id = owner order by 1"


@pytest.mark.parametrize(
    ("kind", "type_", "exact", "stored"),
    [
        (M, "datetime", "'2026-01-01 00:00:00.25'", "'2026-01-01'"),
        (P, "timestamp(0)", "'2026-01-01 00:00:00.25'", "'2026-01-01'"),
        (M, "binary(2)", "x'61'", "x'6100'"),
        *((kind, "decimal(3, 1)", "1.21", "1.2") for kind in (P, M)),
        *((kind, "decimal(3, 1)", "100", "99.9") for kind in (P, M)),
        *((kind, "varchar(2)", "'abc'", "'ab'") for kind in (P, M)),
        *((kind, "char(3)", "'a '", "'a'") for kind in (P, M)),
        *((kind, "smallint", "32768", "32767") for kind in (P, M)),
        *((kind, "float4", "0.50000000001", "0.5") for kind in (P, M)),
    ],
)
def test_row_stays_if_its_replacement_does_not_fit(
    new_database: NewDatabase, kind: str, type_: str, exact: str, stored: str
) -> None:
    a = new_database(S, "create table t (id primary key)", f"insert into t values ({exact})")
    b = new_database(kind, f"create table t (id {type_} primary key)", f"insert into t values ({stored})")
    for apply in (False, True):
        result = repair(a, b, table="t", apply=apply, **OPTIONS)
        assert (result.inserted, result.deleted, len(result.unrepaired_rows)) == (0, 0, 2)
    assert len(run_sql(b, "select * from t")) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_deletion_that_makes_room_is_rolled_back_with_its_replacement(new_database: NewDatabase, kind: str) -> None:
    schema = "create table t (id int primary key, code int unique, boss int, foreign key (boss) references t (id))"
    a = new_database(S, schema, "insert into t values (2, 7, 99)")
    b = new_database(kind, schema, "insert into t values (1, 7, null)")
    for apply in (False, True):
        assert repair(a, b, table="t", apply=apply, **OPTIONS).deleted == 0
    run_sql(a, "update t set boss = null")
    assert repair(a, b, table="t", apply=True, **OPTIONS).completed


def test_key_is_not_inserted_beside_one_that_its_collation_equates(new_database: NewDatabase) -> None:
    schema = "create table t (id text collate nocase)"
    a, b = (new_database(S, schema, f"insert into t values ('{name}')") for name in ("Ann", "ann"))
    assert repair(a, b, table="t", key=["id"], apply=True, delete=False, **OPTIONS).inserted == 0
    assert repair(a, b, table="t", key=["id"], apply=True, **OPTIONS).completed


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("users", ["(3, 'ann')", "(3, 'ann'), (4, 'bob')", "(3, 'eve'), (4, 'bob')"])
def test_child_does_not_pass_to_another_parent(new_database: NewDatabase, kind: str, users: str) -> None:
    a = new_database(kind, *SHOP, f"insert into users values {users}")
    b = new_database(kind, *SHOP, "insert into users values (3, 'bob'), (4, 'eve')", "insert into orders values (1, 3)")
    assert not repair(a, b, table="users", key=["email"], apply=True, **OPTIONS).completed
    assert run_sql(b, OWNERS) == [(1, "bob")]


@pytest.mark.parametrize("kind", KINDS)
def test_child_is_written_only_once_its_reference_means_its_parent(new_database: NewDatabase, kind: str) -> None:
    a = new_database(kind, *SHOP, "insert into users values (3, 'ann')", "insert into orders values (1, 3)")
    b = new_database(kind, *SHOP, "insert into users values (3, 'bob')")
    for options in (
        {"delete": False},
        {"exclude_columns": ["users.id"]},
        {"where": "id = 1"},
        {"columns": ["users.missing"]},
    ):
        repair_schema(a, b, key=["users.email"], apply=True, **(OPTIONS | options))
        assert run_sql(b, OWNERS) == []
    assert all(result.completed for result in repair_schema(a, b, key=["users.email"], apply=True, **OPTIONS))
    assert run_sql(b, OWNERS) == [(1, "ann")]


@pytest.mark.slow
@pytest.mark.parametrize("reference", ["ZOE ", "zoë"])
def test_reference_means_the_parent_that_its_collation_equates(new_database: NewDatabase, reference: str) -> None:
    schema = [statement.replace("integer", "varchar(9) collate utf8mb4_general_ci") for statement in SHOP]
    a, b = (new_database(M, *schema, f"insert into users values ('zoe', '{email}')") for email in ("ann", "bob"))
    run_sql(a, f"insert into orders values ('1', '{reference}')")
    repair_schema(a, b, key=["users.email"], delete=False, apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == []
    repair_schema(a, b, key=["users.email"], apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == [("1", "ann")]


@pytest.mark.slow
@pytest.mark.parametrize("type_", ["oid", "oid[]", "lo", "lo[]", "attachment"])
def test_large_object_is_not_taken_for_a_value(new_database: NewDatabase, type_: str) -> None:
    types = ("create domain lo as oid", "create type attachment as (name text, body lo)")
    url = new_database(P, *types, f"create table t (id int primary key, body {type_})")
    with pytest.raises(TableRejectedError, match="large object"):
        compare(url, url, table="t")
    assert compare(url, url, table="t", exclude_columns=["body"]).equal


@pytest.mark.parametrize("kind", [P, M])
def test_user_who_may_only_read_gets_the_plan(new_database: NewDatabase, kind: str) -> None:
    schema = "create table t (id serial primary key)"
    a, b = (new_database(kind, schema, f"insert into t values ({number})") for number in (5, 6))
    ((name,),) = run_sql(b, "select current_schema()" if kind == P else "select database()")
    if kind == P:
        run_sql(
            b, "create trigger x before update on t for each row execute function suppress_redundant_updates_trigger()"
        )
        run_sql(b, f"create user {name}", f"grant usage on schema {name} to {name}", f"grant select on t to {name}")
    else:
        run_sql(b, f"create user {name}@localhost", f"grant select on t to {name}@localhost")
    result = repair(a, b.replace("postgres@", f"{name}@").replace("root@", f"{name}@"), table="t", **OPTIONS)
    assert (result.inserted, result.deleted) == (1, 1)
    assert "privileges" in result.notes[0]


@pytest.mark.slow
def test_replica_gets_no_transaction_of_its_own(new_database: NewDatabase) -> None:
    schema = "create table t (id int primary key)"
    a = new_database(S, schema, "insert into t values (1)")
    with running_mariadb("--log-bin=binary", "--server-id=2") as server:
        change = "change replication source to source_host" if server.is_mysql else "change master to master_host"
        b = server.new_database(schema, f"{change} = '127.0.0.1'")
        logs, options = run_sql(b, "show binary logs"), {"table": "t", "allow": ["replication"], **OPTIONS}
        repair(a, b, sql=(script := io.StringIO()), **options)
        assert repair(a, b, apply=True, undo_file="t.undo", **options).inserted == undo(b, "t.undo")[0].deleted == 1
        run_sql(b, *(line for line in script.getvalue().splitlines() if not line.startswith("--")))
        assert (run_sql(b, "select * from t"), run_sql(b, "show binary logs")) == ([(1,)], logs)


@pytest.mark.slow
def test_enforced_foreign_key_does_not_hide_a_change_of_parent(new_database: NewDatabase) -> None:
    a = new_database(P, *SHOP, "insert into users values (2, 'bob'), (1, 'ann')")
    b = new_database(P, *SHOP, "insert into users values (1, 'bob'), (3, 'ann')", "insert into orders values (1, 1)")
    name = b.rpartition("%3D")[2]
    run_sql(b, f"create role {name} login in role pg_read_all_data, pg_write_all_data")
    repair(a, b.replace("postgres@", f"{name}@"), table="users", key=["email"], apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == [(1, "bob")]


@pytest.mark.parametrize("key", [None, ["users.email"]])
def test_undo_does_not_give_a_child_to_the_row_that_took_its_parents_id(new_database: NewDatabase, key: Any) -> None:
    a = new_database(S, *SHOP)
    b = new_database(S, *SHOP, "insert into users values (3, 'bob')", "insert into orders values (1, 3)")
    repair_schema(a, b, key=key, apply=True, undo_file="t.undo", **OPTIONS)
    run_sql(b, "insert into users values (3, 'eve')")
    assert not any(result.completed for result in undo(b, "t.undo"))
    assert run_sql(b, OWNERS) == []


@pytest.mark.parametrize("kind", KINDS)
def test_parent_and_children_are_replaced_and_restored_together(new_database: NewDatabase, kind: str) -> None:
    a = new_database(kind, *SHOP, "insert into users values (3, 'ann')", "insert into orders values (2, 3)")
    b = new_database(kind, *SHOP, "insert into users values (3, 'bob')", "insert into orders values (1, 3)")
    repair_schema(a, b, key=["users.email"], apply=True, undo_file="t.undo", **OPTIONS)
    assert run_sql(b, OWNERS) == [(2, "ann")]
    undo(b, "t.undo")
    assert run_sql(b, OWNERS) == [(1, "bob")]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("side", [0, 1])
def test_identity_is_followed_through_a_shared_key(new_database: NewDatabase, kind: str, side: int) -> None:
    profiles = "create table profiles (id int primary key, n int, foreign key (id) references users (id))"
    schema = (SHOP[0], profiles, SHOP[1].replace("users", "profiles"))
    a = new_database(kind, *schema, "insert into users values (1, 'ann')", "insert into profiles values (1, 0)")
    b = new_database(kind, *schema, "insert into users values (1, 'bob')", f"insert into profiles values (1, {side})")
    run_sql((a, b)[side], "insert into orders values (7, 1)")
    owners, tables = run_sql(b, OWNERS), ["users", "profiles" if side else "orders"]
    repair_schema(a, b, tables=tables, key=["users.email"], apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == owners


@pytest.mark.slow
@pytest.mark.parametrize(("referenced", "compared"), [("users", "part"), ("part", "users")])
def test_identity_is_followed_between_partition_levels(
    new_database: NewDatabase, referenced: str, compared: str
) -> None:
    schema = (
        "create table users (id int primary key, email text not null) partition by list (id)",
        "create table part partition of users default",
        SHOP[1].replace("users", referenced),
    )
    a = new_database(P, *schema, "insert into users values (1, 'ann')", "insert into orders values (7, 1)")
    b = new_database(P, *schema, "insert into users values (1, 'bob')")
    repair_schema(a, b, tables=[compared, "orders"], key=[f"{compared}.email"], delete=False, apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("change", "owners"), [("email = 'eve'", []), ("visits = 1", [(1, "bob")])])
def test_undo_checks_the_parents_that_the_repair_has_not_written(
    new_database: NewDatabase, kind: str, change: str, owners: list[Any]
) -> None:
    rows = ("insert into users values (3, 'bob')", "alter table users add visits int")
    a, b = new_database(kind, *SHOP, *rows), new_database(kind, *SHOP, *rows, "insert into orders values (1, 3)")
    repair_schema(a, b, key=["users.email"], apply=True, undo_file="t.undo", **OPTIONS)
    run_sql(b, f"update users set {change}")
    assert all(result.completed for result in undo(b, "t.undo")) == bool(owners)
    assert run_sql(b, OWNERS) == owners


def test_child_of_a_skipped_table_gets_no_other_parent(new_database: NewDatabase) -> None:
    schema = ("create table users (id integer unique, email text not null primary key)", SHOP[1])
    a = new_database(S, *schema, "insert into users values (1, 'ann')", "insert into orders values (1, 1)")
    b = new_database(S, *schema, "insert into users values (1, 'bob')", "alter table users add extra text")
    results = repair_schema(a, b, apply=True, **OPTIONS)
    assert run_sql(b, OWNERS) == []
    assert [result.outcome for result in results] == ["skipped", "skipped"]


@pytest.mark.parametrize("kind", KINDS)
def test_undo_writes_nothing_while_one_of_its_tables_is_renamed(new_database: NewDatabase, kind: str) -> None:
    a = new_database(kind, *SHOP)
    b = new_database(kind, *SHOP, "insert into users values (1, 'bob')", "insert into orders values (1, 1)")
    repair_schema(a, b, apply=True, undo_file="shop.undo", **OPTIONS)
    run_sql(b, "insert into users values (1, 'eve')", "alter table users rename to people")
    with pytest.raises(TablesError, match="users"):
        undo(b, "shop.undo")
    assert run_sql(b, "select * from orders") == []


@pytest.mark.slow
@pytest.mark.parametrize("enforcing", ["a", "b", "ab", "bc"])
def test_cycle_is_written_if_only_some_tables_can_suspend_their_foreign_keys(
    new_database: NewDatabase, enforcing: str
) -> None:
    tables = [f"create table {name} (id int primary key, next int not null)" for name in "abc"]
    constraints = [f"alter table {name} add unique (next) deferrable" for name in enforcing]
    for child, parent in zip("abc", "bca", strict=True):
        constraints.append(f"alter table {child} add foreign key (next) references {parent}")
    a = new_database(S, *tables, *(f"insert into {name} values (1, 1)" for name in "abc"))
    b = new_database(P, *tables, *constraints)
    repair_schema(a, b, apply=True, **OPTIONS)
    assert run_sql(b, "select count(*) from a, b, c") == [(1,)]
    repair_schema(new_database(S, *tables), b, apply=True, delete_percent_max=100, **OPTIONS)
    assert run_sql(b, "select * from a union select * from b union select * from c") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "type_", "value", "fits"),
    [
        (P, "numeric(9, 2)", "'infinity'", False),
        (P, "numeric", "'infinity'", True),
        (S, "decimal(10, 2)", "0.123456789012345678901", False),
        (S, "integer", "9223372036854775809", False),
        (S, "real", "9007199254740993", False),
        (S, "integer", "9007199254740993", True),
        (S, "text", "0.123456789012345678901", True),
        (S, "", "0.123456789012345678901", True),
    ],
)
def test_dry_run_predicts_whether_a_number_fits(
    new_database: NewDatabase, kind: str, type_: str, value: str, fits: bool
) -> None:
    a = new_database(P, "create table t (id int primary key, n numeric)", f"insert into t values (1, {value})")
    b = new_database(kind, f"create table t (id int primary key, n {type_})")
    for apply in (False, True):
        assert repair(a, b, table="t", apply=apply, **OPTIONS).inserted == fits


@pytest.mark.slow
@pytest.mark.parametrize("table", ["users", "orders"])
def test_replacement_is_reported_if_foreign_keys_stay_enforced(new_database: NewDatabase, table: str) -> None:
    a = new_database(S, *SHOP, "insert into users values (1, 'ann')", "insert into orders values (7, 1)")
    b = new_database(P, *SHOP, "insert into users values (2, 'ann')", "insert into orders values (7, 2)")
    run_sql(b, f"alter table {table} add unique (id) deferrable")
    results = repair_schema(a, b, apply=True, delete_percent_max=100, **OPTIONS)
    assert {result.table: len(result.unrepaired_rows) for result in results} == {"users": 2, "orders": 1}
    assert run_sql(b, "select * from orders join users on users.id = owner") == [(7, 2, 2, "ann")]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["no action", "cascade", "set null"])
@pytest.mark.parametrize("excluded", [[], ["parent"]])
def test_new_child_does_not_follow_the_former_holder_of_a_value(
    new_database: NewDatabase, action: str, excluded: list[str]
) -> None:
    reference = f"references p (code) on update {action}"
    tables = [
        "create table p (id int primary key, code int unique)",
        f"create table c (id int primary key, name text unique, parent int default 10 {reference})",
    ]
    source = ["insert into p values (1, 20), (2, 10)", "insert into c values (7, 'a', 10)"]
    target = ["insert into p values (1, 10), (3, 20)", "insert into c values (8, 'a', null)"]
    a, b = new_database(S, *tables, *source), new_database(P, *tables, *target)
    run_sql(b, "alter table p add unique (id) deferrable")  # This keeps its cascades active.
    repair_schema(a, b, apply=True, delete_percent_max=100, exclude_columns=excluded, allow=["partial-rows"], **OPTIONS)
    assert run_sql(b, "select c.id, p.id from c join p on code = parent") == [(7, 2)]
