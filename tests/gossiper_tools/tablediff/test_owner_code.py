"""Tests that nothing which a database's owner or a row's value controls runs with the caller's privileges."""

from __future__ import annotations

import io
from contextlib import suppress
from itertools import count

import pytest
from sql_servers import NewDatabase, SqlServer, run_sql

from gossiper_tools.tablediff import TableRejectedError, TablesError, compare, repair

_NUMBERS = count()
#: A function that leaves a trace outside the transaction, but only if a superuser calls it.
TRAP = """create function trap(n int) returns int immutable language plpgsql as $$begin
    if (select rolsuper from pg_catalog.pg_roles where rolname = current_user) then perform {schema}.spring(); end if;
    return n; end$$"""
SPRING = """create function spring() returns void language plpgsql as $$begin
    copy (select 1) to program 'touch {path}'; end$$"""
TABLE = "create table t (id int primary key, v {})"
TRIGGER_FUNCTION = """create function f() returns trigger language plpgsql as
    $$begin perform {schema}.trap(1); return new; end$$"""
QUERY_TRAP = "query_to_xml('select {schema}.trap(1)', true, true, '') is not null"

#: Schemas in which the trap must not be reached although the table is compared and repaired.
HARMLESS = {
    "shadowed function": (
        TABLE.format("int"),
        "create function hashtextextended(text, int) returns int8 language sql as 'select {schema}.trap(1)::int8'",
        "create function int8send(n int) returns bytea language sql as 'select {schema}.trap(1)::text::bytea'",
    ),
    "suspended trigger": (
        TABLE.format("int"),
        TRIGGER_FUNCTION,
        "create trigger g before insert on t for each row execute function f()",
    ),
    "unused default": (TABLE.format("int default trap(1)"),),
    "built-in check": ("create domain d as int check (value > 0)", TABLE.format("d check (v::text ~ '.')")),
}
#: Schemas in which the table cannot be compared or repaired without running the trap.
DANGEROUS = {
    "view": (
        "create table u (id int, v int)",
        "insert into u values (5, 5)",
        "create view t as select id, trap(v) v from u",
    ),
    "query in a view": (f"create view t as select 5 id, 5 v where {QUERY_TRAP}",),
    "nested view": ("create view u as select trap(1) id, 1 v", "create view t as select * from u"),
    "index expression": (TABLE.format("int"), "create index on t ((v + trap(1)))"),
    "index predicate": (TABLE.format("int"), "create index on t (v) where v > trap(1)"),
    "statistics": (TABLE.format("int"), "create statistics s on (v + trap(1)) from t"),
    "check": (TABLE.format("int check (trap(v) > 0)"),),
    "query in a check": (TABLE.format(f"int check ({QUERY_TRAP})"),),
    "operator": ("create operator !!! (function = trap, rightarg = int)", TABLE.format("int check ((!!! v) > 0)")),
    "nested domain": ("create domain d as int check (trap(value) > 0)", "create domain e as d", TABLE.format("e")),
    "domain in a check": ("create domain d as int check (trap(value) > 0)", TABLE.format("int check (v::d > 0)")),
    "partition": (
        f"{TABLE.format('int')} partition by hash (id)",
        "create table p partition of t for values with (modulus 1, remainder 0)",
        "alter table p add check (trap(v) > 0)",
    ),
    "referenced table": (
        "create table u (id int primary key)",
        "create index on u ((id + trap(1)))",
        TABLE.format("int references u"),
    ),
    "trigger that always fires": (*HARMLESS["suspended trigger"], "alter table t enable always trigger g"),
}


@pytest.mark.parametrize("name", [*HARMLESS, *DANGEROUS])
def test_owners_code_does_not_run_as_the_administrator(
    postgresql: SqlServer, new_database: NewDatabase, name: str
) -> None:
    allow = ["triggers"] if name == "trigger that always fires" else []  # This needs a source in another database.
    a = new_database("sqlite" if allow else "postgresql", TABLE.format("int"), "insert into t values (1, 1)")
    b = postgresql.new_database()
    schema, owner, path = (
        b.rpartition("%3D")[2],
        f"owner{next(_NUMBERS)}",
        postgresql.directory / f"trap{next(_NUMBERS)}",
    )
    run_sql(b, f"create role {owner} login", f"alter schema {schema} owner to {owner}")
    as_owner = b.replace("postgres@", f"{owner}@")
    run_sql(
        as_owner, *(text.format(schema=schema, path=path) for text in (SPRING, TRAP, *(HARMLESS | DANGEROUS)[name]))
    )
    if name in HARMLESS:
        assert repair(a, b, table="t", source="A", apply=True, lag_seconds=0).completed
    else:
        with pytest.raises(TableRejectedError, match=f"{owner}.*owner-code"):
            repair(a, b, table="t", source="A", apply=True, lag_seconds=0, allow=allow)
        compare(a, as_owner, table="t", lag_seconds=0)
    assert not path.exists()
    if name in DANGEROUS:
        with suppress(TablesError):
            repair(a, b, table="t", source="A", apply=True, lag_seconds=0, allow=[*allow, "owner-code"])
        assert path.exists(), "the trap should be real"


def test_cast_of_a_user_defined_type_is_not_used(postgresql: SqlServer) -> None:
    schema = (
        "create type mood as enum ('good', 'bad')",
        "create function hide(mood) returns text language sql as $$select 'same'$$",
        "create cast (mood as text) with function hide",
        TABLE.format("mood"),
    )
    a, b = (postgresql.new_database(*schema, f"insert into t values (1, '{mood}')") for mood in ("good", "bad"))
    assert compare(a, b, table="t", lag_seconds=0).changed == 1


def test_names_and_values_never_become_sql(postgresql: SqlServer) -> None:
    column = "$tablediff$ %s $1 '\n; drop table victim; --"
    schema = (f'create table t (id text primary key, "{column}" text)', "create table victim (n int)")
    value = "\\'); drop table victim; --\n\\! touch x"
    a, b = (
        postgresql.new_database(*schema, ("insert into t values (%s, %s)", (value, value))),
        postgresql.new_database(*schema),
    )
    script = io.StringIO()
    repair(a, b, table="t", source="A", sql=script, lag_seconds=0)
    run_sql(b, "set standard_conforming_strings = off", script.getvalue())
    assert run_sql(b, "select * from t") == [(value, value)]
    assert run_sql(b, "select * from victim") == []
