"""Tests that a repair neither waits for an application's open transaction nor overwrites what it commits."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any, Final

import psycopg
import pymysql
import pytest
from sql_servers import SqlServer, run_sql

from gossiper_tools.tablediff import repair

ROW_COUNT: Final = 200
LOCKED_ID: Final = 7


def connect(server: SqlServer, url: str) -> Any:
    """Return a connection that keeps its transaction open until it commits."""
    if server.scheme == "postgresql":
        return psycopg.connect(url)
    return pymysql.connect(
        unix_socket=str(server.socket), user="root", database=run_sql(url, "select database()")[0][0]
    )


def has_lock_wait(server: SqlServer, url: str) -> bool:
    if server.scheme == "postgresql":
        return bool(run_sql(url, "select 1 from pg_locks where locktype = 'transactionid' and not granted"))
    return int(run_sql(url, "show global status like 'Innodb_row_lock_current_waits'")[0][1]) > 0


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_write_that_commits_during_a_repair_survives(
    request: pytest.FixtureRequest, eventually: Callable[..., None], kind: str
) -> None:
    server: SqlServer = request.getfixturevalue(kind)
    schema = "create table t (id integer primary key, author varchar(20), updated_at timestamp(6) null)"
    rows = ", ".join(f"({number}, 'old', '2024-01-01 00:00:00')" for number in range(ROW_COUNT))
    a, b = (server.new_database(schema, f"insert into t values {rows}") for _ in range(2))
    run_sql(a, "update t set author = 'other site', updated_at = '2024-01-02 00:00:00' where id < 10")

    # The connection closes first, so that a failure cannot leave the repair waiting for its lock.
    with ThreadPoolExecutor(1) as executor, closing(connect(server, b)) as application:
        with closing(application.cursor()) as cursor:
            cursor.execute(f"update t set author = 'application', updated_at = '2024-01-03' where id = {LOCKED_ID}")
        future = executor.submit(repair, a, b, table="t", source="A", apply=True, lag_seconds=0)
        eventually(lambda: future.done() or has_lock_wait(server, b), "the repair finishes or waits for the lock")
        has_waited = not future.done()
        application.commit()
        result = future.result()

    authors = dict(run_sql(b, "select id, author from t where id < 10"))
    assert authors == {**dict.fromkeys(range(10), "other site"), LOCKED_ID: "application"}
    assert not has_waited, "the repair waited for the application while it held locks of its own"
    assert (result.updated, result.remaining, result.completed) == (9, 1, False)
    assert [row.key for row in result.unrepaired_rows] == [{"id": str(LOCKED_ID)}]

    assert repair(a, b, table="t", source="A", apply=True, lag_seconds=0).completed
