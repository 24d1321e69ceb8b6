"""Copies of a table are kept equal by the repair service, whatever real tables are like."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any
from uuid import UUID

import pytest
from repair_cluster import FULL, cluster, messages, repaired
from sql_servers import NewDatabase, run_sql

from antientropy import RepairState, StoreError
from antientropy.core.rows import Changes, Row
from antientropy.errors import RowRefusedError
from antientropy.tables.conflicts import version_of
from antientropy.tables.store import TableRowStore

EARLY, LATE = "2026-01-01 10:00:00", "2026-01-01 10:00:00.5"


def store(url: str, table: str = "t", **options: Any) -> TableRowStore:
    return TableRowStore(url, table, **{"newest": "changed", "deleted": "deleted", "distinct_numbers": True, **options})


async def repair(urls: Sequence[str], table: str = "t", **options: Any) -> str:
    """Repair as a service does that has just started; what it says if the copies differ in the end."""
    async with cluster(*(store(url, table, **options) for url in urls)) as made:  # type: ignore[arg-type]
        updates = await repaired(made[0])
    return "" if updates[-1].state is RepairState.COMPLETED else messages(updates)


def everything(url: str, query: str = "select * from t order by 1") -> list[Any]:
    return run_sql(url, query)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
async def test_three_copies_become_equal_and_stay_so(new_database: NewDatabase, kind: str) -> None:
    blob = "bytea" if kind == "postgresql" else "blob"
    schema = f"""create table t (id varchar(40) primary key, name text, price numeric(10, 2), data {blob},
        changed timestamp(6) null, deleted char(1))"""
    urls = [new_database(kind, schema) for _ in range(3)]
    stores = [store(url) for url in urls]
    insert = "insert into t values ({0}, {0}, {0}, {0}, {0}, {0})".format("?" if kind == "sqlite" else "%s")

    async with cluster(*stores) as made:  # type: ignore[arg-type]
        for number, url in enumerate(urls):
            for key in range(3):
                run_sql(url, (insert, (f"{number}-{key}", "it's \\ 'é'", 1.5, b"\0'\xff", EARLY, "N")))
        assert (await repaired(made[0]))[-1].statistics.rows_moved == 18
        rows = everything(urls[0])
        assert len(rows) == 9
        assert everything(urls[1]) == everything(urls[2]) == rows
        run_sql(urls[1], f"update t set name = null, deleted = 'Y', changed = '{LATE}' where id = '0-1'")
        run_sql(urls[2], "delete from t where id = '2-2'")
        assert (await repaired(made[0]))[-1].state is RepairState.COMPLETED
        rows = everything(urls[1])
        assert (len(rows), rows[1][1], rows[1][-1]) == (9, None, "Y")
        assert everything(urls[0]) == everything(urls[2]) == rows
        assert (await repaired(made[2]))[-1].statistics.rows_moved == 0


@pytest.mark.parametrize(("live", "dead"), [("f", "t"), ("0", "1"), ("N", "Y"), (0, 1), (None, "2024-05-01 10:00:00")])
async def test_marks_of_deleted_rows_are_values(new_database: NewDatabase, live: object, dead: object) -> None:
    schema = "create table t (id integer primary key, name text, deleted, changed integer)"
    urls = [new_database("sqlite", schema) for _ in range(2)]
    for key, mark in enumerate((live, live, dead)):
        run_sql(urls[0], ("insert into t values (?, 'new', ?, 1750000002)", (key, mark)))
        run_sql(urls[1], ("insert into t values (?, 'old', ?, 1750000001)", (key, live)))
    assert not await repair(urls)
    assert (
        everything(urls[0])
        == everything(urls[1])
        == [(n, "new", m, 1750000002) for n, m in enumerate((live, live, dead))]
    )


def test_what_could_lose_rows_is_refused(new_database: NewDatabase) -> None:
    url = new_database(
        "sqlite",
        "create table t (id integer primary key autoincrement, changed text, deleted, lock_version integer)",
        "insert into t (changed, lock_version) values ('2026-01-01', 7)",
    )
    with pytest.raises(StoreError, match="two copies may give the same one to different new rows"):
        store(url, distinct_numbers=False)
    with pytest.raises(StoreError, match="a counter begins again"):
        store(url, newest="lock_version").find_changes()
    with pytest.raises(StoreError, match="t has no column gone"):
        store(url, deleted="gone")


async def test_rows_that_a_constraint_refuses_are_left_and_named(
    new_database: NewDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    schema = (
        "create table customer (id text primary key, changed, deleted)",
        "create table t (id text primary key, customer text references customer on delete cascade, changed, deleted)",
        f"insert into customer values ('ann', '{EARLY}', null)",
        f"insert into t values ('1', 'ann', '{EARLY}', null)",
    )
    urls = [new_database("sqlite", *schema) for _ in range(2)]
    run_sql(urls[0], "pragma foreign_keys = on", "delete from customer")
    run_sql(urls[1], f"insert into t values ('2', 'ann', '{LATE}', null)")
    assert "its log names rows that it refused" in await repair(urls)
    assert 'it refers to a row that "customer" does not have' in caplog.text
    assert everything(urls[0]) == []
    assert not await repair(urls, "customer")
    assert not await repair(urls)
    assert len(everything(urls[0])) == 2
    assert everything(urls[0]) == everything(urls[1])


async def test_of_two_changes_at_the_same_time_none_is_lost(
    new_database: NewDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    urls = [
        new_database("sqlite", "create table t (id text primary key, name, changed, deleted)",
                     f"insert into t values ('1', '{name}', '{EARLY}', null), ('2', '{name}', '{changed}', null)")
        for name, changed in (("a", EARLY), ("b", LATE))
    ]  # fmt: skip
    assert await repair(urls)
    assert "changed at the same time" in caplog.text
    assert [row[1] for url in urls for row in everything(url)] == ["a", "b", "b", "b"]


def test_what_the_application_writes_meanwhile_stays(new_database: NewDatabase) -> None:
    urls = [new_database("sqlite", "create table t (id text primary key, name, changed, deleted)") for _ in range(2)]
    run_sql(urls[0], f"insert into t values ('1', 'theirs', '{LATE}', null), ('2', 'theirs', '{LATE}', null)")
    run_sql(urls[1], f"insert into t values ('1', 'old', '{EARLY}', null)")
    theirs, ours = map(store, urls)
    for table in (theirs, ours):
        table.find_changes()
    with closing(theirs.read()) as reader:
        rows = list(reader.rows_at([int(token) for part in reader.digests([FULL]) for token in part.tokens]))
    run_sql(
        urls[1],
        f"update t set name = 'ours', changed = '{LATE}1'",
        f"insert into t values ('2', 'ours', '{EARLY}', null)",
    )
    reported: list[Changes] = []
    ours.subscribe(reported.append)
    assert ours.apply(rows) == 0
    assert [row[1] for row in everything(urls[1])] == ["ours", "ours"]
    assert [sorted(changes.signs.tolist()) for changes in reported] == [[-1, 1, 1]], "they are known now"
    run_sql(urls[0], "delete from t where id = '1'", "update t set name = 'newer' where id = '2'")
    with closing(theirs.read()) as reader:
        tokens = [row.token for row in rows]
        assert [b"newer" in row.value for row in reader.rows_at(tokens)] == [True]
    assert theirs.row_count == 1


async def test_triggers_of_the_application_do_not_run(new_database: NewDatabase) -> None:
    schema = (
        "create table product (id text primary key, stock integer, changed, deleted)",
        f"insert into product values ('piano', 10, '{EARLY}', null)",
        "create table t (id text primary key, product text, n integer, changed, deleted)",
        """create trigger taken before insert on t begin
            select raise(abort, 'taken') where exists (select 1 from t where id = new.id); end""",
        f"""create trigger sold after insert on t begin
            update product set stock = stock - new.n, changed = '{LATE}' where id = new.product; end""",
    )
    urls = [new_database("sqlite", *schema) for _ in range(2)]
    before = everything(urls[1], "select * from sqlite_schema")
    run_sql(urls[0], f"insert into t values ('1', 'piano', 3, '{EARLY}', null)")
    for table in ("product", "t", "product"):
        assert not await repair(urls, table)
    run_sql(urls[0], f"update t set n = 4, changed = '{LATE}'")
    assert not await repair(urls)
    assert [everything(url, "select stock, n from t, product") for url in urls] == [[(7, 4)]] * 2
    assert everything(urls[1], "select * from sqlite_schema") == before, "nothing is installed"


async def test_keys_of_bytes_in_another_order_and_spelling(new_database: NewDatabase) -> None:
    urls = [
        new_database("sqlite", f"create table t (book blob, tag text not null, changed, deleted, primary key ({key}))")
        for key in ("book, tag", "tag, book")
    ]
    for tag in ("Ann", "ann", "a  ", "a"):
        run_sql(urls[1], ("insert into t values (?, ?, ?, null)", (UUID(int=1).bytes, tag, EARLY)))
    assert not await repair(urls)
    rows = everything(urls[0], "select * from t order by tag")
    assert rows == everything(urls[1], "select * from t order by tag")
    assert rows[0] == (UUID(int=1).bytes, "Ann", EARLY, None)


async def test_a_key_with_two_collations_is_never_confused(new_database: NewDatabase) -> None:
    schema = (
        "create table t (id text not null collate nocase, name, changed, deleted)",
        "create unique index u on t (id collate binary)",
    )
    urls = [new_database("sqlite", *schema) for _ in range(2)]
    run_sql(urls[0], f"insert into t values ('Ann', 1, '{EARLY}', null), ('ann', 2, '{EARLY}', null)")
    assert not await repair(urls)
    run_sql(urls[0], f"update t set name = 3, changed = '{LATE}' where id = 'ann' collate binary")
    said = await repair(urls)
    rows = [("Ann", 1, EARLY, None), ("ann", 3, LATE, None)]
    query = "select * from t order by id collate binary"
    assert everything(urls[0], query) == rows
    assert everything(urls[1], query) == (rows if not said else [rows[0], ("ann", 2, EARLY, None)])


def test_other_machines_send_values_and_nothing_else(new_database: NewDatabase) -> None:
    url = new_database("sqlite", "create table t (id text primary key, changed, deleted)")
    table = store(url)
    for value in ("1); drop table t; --", "'a' || 'b'", "(select 1)", "'a"):
        row = Row(b'{"id": "\'1\'"}', 5, b'{"changed": null, "deleted": "%s"}' % value.encode())
        with pytest.raises(RowRefusedError, match="broken"):
            table.apply([row])
    for content in (
        b"",
        b"[]",
        b'{"changed": null}',
        b'{"changed": null, "deleted": 1}',
        b'{"changed": null, "x": null}',
    ):
        with pytest.raises(RowRefusedError, match="its columns must be the same in all copies: id, changed, deleted"):
            table.apply([Row(b'{"id": "\'1\'"}', 5, content)])
    assert everything(url) == []
    assert table.apply([Row(b'{"id": "\'1\'"}', 5, b'{"changed": null, "deleted": "\'it\'\'s\'"}')]) == 1
    assert everything(url) == [("1", None, "it's")]


@pytest.mark.parametrize(
    ("text", "version"),
    [
        (None, 0),
        ("2026-01-01 10:00:00", 1767261600_000000),
        ("2026-01-01T11:00:00.25+01:00", 1767261600_250000),
        ("1767261600", 1767261600_000000),
        ("1767261600.25", 1767261600_250000),
        ("1767261600250", 1767261600_250000),
        ("1767261600250000", 1767261600_250000),
        ("1767261600250000999", 1767261600_250000),
        ("1901-01-01", 0),
    ],
)
def test_times_in_all_forms(text: str | None, version: int) -> None:
    assert version_of(text) == version
