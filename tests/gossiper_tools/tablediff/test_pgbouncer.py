"""Tests that no session state outlives a transaction, because PgBouncer passes the session on to the application."""

from __future__ import annotations

import io
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

import psycopg
import pytest
from sql_servers import POOL_SIZE, SqlServer, run_sql, running_pgbouncer

from gossiper_tools.tablediff import compare, repair, repair_schema

DATABASES: Final = ("pooled_source", "pooled_target")
SCHEMA: Final = (
    "create table parent (id serial primary key, code integer not null unique, seen timestamptz, ratio float8)",
    "create table child (id integer primary key, parent integer references parent on delete cascade, body jsonb)",
    "create function reject() returns trigger language plpgsql as $$begin raise 'the trigger fired'; end$$",
    "create trigger guard before update on child for each row execute function reject()",
)
SESSION_STATE: Final = """
    select 'setting', name || ' = ' || setting from pg_settings where source <> 'default'
    union all select 'role', current_user
    union all select 'temporary relation', relname from pg_class where relpersistence = 't'
    union all select 'temporary function', proname from pg_proc where pronamespace = pg_my_temp_schema()
    union all select 'prepared statement', statement from pg_prepared_statements
    union all select 'cursor', statement from pg_cursors
    union all select 'lock', locktype || ' ' || mode from pg_locks
        where database = (select oid from pg_database where datname = current_database())
        and (locktype = 'advisory' or relation in ('parent'::regclass, 'child'::regclass))
        and pid in (select pid from pg_stat_activity where backend_type = 'client backend')
"""


@pytest.fixture(scope="module")
def pgbouncer(postgresql: SqlServer) -> Iterator[SqlServer]:
    with ExitStack() as stack:
        for name in DATABASES:
            run_sql(postgresql.url("postgres"), f"create database {name}")
            stack.callback(run_sql, postgresql.url("postgres"), f"drop database {name} with (force)")
            run_sql(postgresql.url(name), *SCHEMA)
        yield stack.enter_context(running_pgbouncer(postgresql))


@pytest.fixture
def urls(pgbouncer: SqlServer) -> tuple[str, str]:
    """Provide the pooled URLs of two databases whose tables need inserts, updates, deletes and a swap."""
    source, target = map(pgbouncer.url, DATABASES)
    for url, first in ((source, 3), (target, 1)):
        run_sql(
            url,
            "truncate parent, child restart identity",
            f"insert into parent select i, i, '2024-01-01', i / 7.0 from generate_series({first}, {first} + 2000) i",
            f"insert into parent values (-1, {first} - 4, null, null), (-2, -{first}, null, null)",
            f"insert into child select i, i, '[{first}]' from generate_series({first}, {first} + 20) i",
        )
    return source, target


def read_session_states(url: str) -> set[Any]:
    """Return the state of all sessions in the pool. Each open transaction occupies a different session."""
    url += "&application_name=shop"  # PgBouncer shows a client without a name under that of the previous client.
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(url, prepare_threshold=None)) for _ in range(POOL_SIZE)]
        return {row for connection in connections for row in connection.execute(SESSION_STATE)}


@pytest.mark.parametrize("operation", ["compare", "dry run", "apply", "failed apply"])
def test_no_session_state_outlives_the_operation(urls: tuple[str, str], operation: str) -> None:
    before = [read_session_states(url) for url in urls]
    if operation == "compare":
        result = compare(*urls, table="parent", lag_seconds=0)
        assert (result.only_first, result.changed, result.only_second) == (2, 2, 2)
    elif operation == "dry run":
        plans = repair_schema(*urls, source="A", sql=io.StringIO(), lag_seconds=0)
        assert {plan.table: plan.remaining for plan in plans} == {"parent": 6, "child": 23}
    elif operation == "apply":
        results = repair_schema(*urls, source="A", apply=True, lag_seconds=0)
        assert [result.completed for result in results] == [True, True], results
        for query in ("select * from parent order by id", "select * from child order by id"):
            assert run_sql(urls[0], query) == run_sql(urls[1], query)
    else:
        run_sql(urls[1], "delete from parent where id > 10")
        assert not repair(*urls, table="child", source="A", apply=True, lag_seconds=0).completed
    assert [read_session_states(url) ^ state for url, state in zip(urls, before, strict=True)] == [set(), set()]
