"""Tests for comparing SQL tables with various privileges, keys and settings, on standbys, and during writes."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from dataclasses import astuple
from decimal import Decimal
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sql_servers import NewDatabase, SqlServer, run_sql, running_postgresql

from gossiper_tools.tablediff import DatabaseError, TableRejectedError, compare, comparison, repair
from gossiper_tools.tablediff.catalog import TableRequest
from gossiper_tools.tablediff.connections import ConnectionPool, DatabasePair
from gossiper_tools.tablediff.dialects import open_database
from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.dialects.server import Server
from gossiper_tools.tablediff.difference import SEGMENTS, SegmentLayout
from gossiper_tools.tablediff.errors import ReadInterruptedError
from gossiper_tools.tablediff.iblt import Iblt
from gossiper_tools.tablediff.schema import ColumnOptions, Selection

NUMBERS_TABLE = (
    "create table t (id int primary key, n int)",
    "insert into t select g, g from generate_series(1, 1000) g",
)


def open_pair(connections: DatabasePair) -> comparison.TablePair:
    return TableRequest("t", ("t", "t"), ColumnOptions()).open(connections, None)


@pytest.mark.slow
def test_identical_rows_without_a_key_do_not_cancel_out(new_database: NewDatabase) -> None:
    # Both tables have the same row count and the same XOR of row hashes.
    first = new_database("postgresql", "create table t (a int, b int)", "insert into t values (1, 1), (1, 1)")
    second = new_database("postgresql", "create table t (a int, b int)", "insert into t values (2, 2), (2, 2)")
    result = compare(first, second, table="t", lag_seconds=0)
    assert (result.key, result.only_first, result.only_second) == ((), 2, 2)


@pytest.mark.slow
def test_shifted_column_boundaries_are_detected(new_database: NewDatabase) -> None:
    table = "create table t (id int primary key, a varchar(9), b varchar(9))"
    for kind in ("postgresql", "mariadb", "sqlite"):
        first = new_database(kind, table, "insert into t values (1, 'ab', 'c'), (2, 'a|1:b', 'c')")
        second = new_database("postgresql", table, "insert into t values (1, 'a', 'bc'), (2, 'a', 'b|1:c')")
        assert compare(first, second, table="t", lag_seconds=0).changed == 2


@pytest.mark.slow
def test_changes_that_cancel_out_in_a_linear_checksum_are_detected(new_database: NewDatabase) -> None:
    table = "create table t (id int primary key, state varchar(9))"
    rows = "insert into t values (10, 'paid'), (11, 'paid'), (12, 'paid')"
    first = new_database("mariadb", table, rows)
    second = new_database("mariadb", table, rows, "update t set state = 'open' where id in (10, 11)")
    assert compare(first, second, table="t", lag_seconds=0).changed == 2


@pytest.mark.slow
def test_case_insensitive_collation_does_not_hide_differences(new_database: NewDatabase) -> None:
    collation = "create collation nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
    table = "create table t (name text collate nocase primary key, n text collate nocase)"
    first = new_database("postgresql", collation, table, "insert into t values ('a', 'Ann')")
    second = new_database("postgresql", collation, table, "insert into t values ('a', 'ANN')")
    assert compare(first, second, table="t", lag_seconds=0).changed == 1


def test_session_settings_do_not_affect_the_comparison(postgresql: SqlServer) -> None:
    table = "create table t (id int primary key, at timestamptz, d interval, f float8, b bytea)"
    row = "insert into t values (1, '2026-01-31 12:00+02', '1 day 2 hours', 0.1::float8 + 0.2, '\\x00ff')"
    urls = []
    for user, zone, style, interval_style, digits, output in (
        ("one", "UTC", "ISO, MDY", "postgres", 1, "hex"),
        ("other", "Asia/Tokyo", "SQL, DMY", "iso_8601", -5, "escape"),
    ):
        url = postgresql.new_database(f"drop role if exists {user}", f"create role {user} login", table, row)
        schema = url.rpartition("%3D")[2]
        settings_ = (
            ("timezone", zone),
            ("datestyle", style),
            ("intervalstyle", interval_style),
            ("bytea_output", output),
        )
        run_sql(
            url,
            *(f"alter role {user} set {name} = '{value}'" for name, value in settings_),
            f"alter role {user} set extra_float_digits = {digits}",
            f"grant usage on schema {schema} to {user}",
            f"grant select on t to {user}",
        )
        urls.append(url.replace("postgres@", f"{user}@"))
    assert compare(*urls, table="t").equal


def test_row_level_security_is_an_error(postgresql: SqlServer) -> None:
    url = postgresql.new_database(*NUMBERS_TABLE, "alter table t enable row level security")
    schema = url.rpartition("%3D")[2]
    clerk = f"clerk_of_{schema}"
    run_sql(
        url,
        f"create role {clerk} login",
        f"grant usage on schema {schema} to {clerk}",
        f"grant select on t to {clerk}",
        "create policy half on t using (n % 2 = 0)",
    )
    with pytest.raises(DatabaseError, match="row-level"):
        compare(url, url.replace("postgres@", f"{clerk}@"), table="t")


@pytest.mark.slow
def test_table_is_compared_with_the_rows_of_its_child_tables(new_database: NewDatabase) -> None:
    a, b = (new_database("postgresql", *NUMBERS_TABLE, "create table child () inherits (t)") for _ in range(2))
    run_sql(a, "insert into child values (1001, 0)")
    assert compare(a, b, table="t", lag_seconds=0).only_first == 1
    with pytest.raises(TableRejectedError, match="child"):
        repair(a, b, table="t", key=["id"], source="A", apply=True, lag_seconds=0)
    run_sql(a, "insert into child values (1, 1)")
    with pytest.raises(TableRejectedError, match="unique"):
        compare(a, b, table="t", key=["id"])


@pytest.mark.slow
def test_partitioned_table_is_compared_and_repaired_against_a_plain_table(new_database: NewDatabase) -> None:
    parts = (f"create table t{n} partition of t for values from ({300 * n}) to ({300 * n + 300})" for n in range(4))
    table = "create table t (id int primary key, n int) partition by range (id)"
    plain = new_database("postgresql", *NUMBERS_TABLE)
    partitioned = new_database(
        "postgresql", table, *parts, NUMBERS_TABLE[1], "update t set n = 0 where id in (1, 299, 300, 999)"
    )
    assert compare(plain, partitioned, table="t", lag_seconds=0).changed == 4
    assert repair(plain, partitioned, table="t", source="A", apply=True, lag_seconds=0).completed
    assert run_sql(partitioned, "select count(*) from t3 where n = id") == [(101,)]


def test_row_longer_than_a_packet_is_compared(mariadb: SqlServer) -> None:
    table = "create table t (id int primary key, a longtext, b longblob)"
    rows = "insert into t values (1, repeat('a', 1100000), repeat('b', 1100000)), (2, 'x', 'y')"
    first = mariadb.new_database(table, rows)
    second = mariadb.new_database(table, rows, "update t set b = concat(b, 'c') where id = 1")
    run_sql(mariadb.url(""), "set global max_allowed_packet = 1048576")
    try:
        assert compare(first, second, table="t", lag_seconds=0, rows_max=0).changed == 1
    finally:
        run_sql(mariadb.url(""), "set global max_allowed_packet = 16777216")


def test_row_too_long_to_hash_is_an_error(mariadb: SqlServer) -> None:
    columns = ", ".join(f"c{n} varchar(990) character set ascii" for n in range(17))
    values = ", ".join("repeat('x', 990)" for _ in range(17))
    url = mariadb.new_database(f"create table t (id int primary key, {columns})", f"insert into t values (1, {values})")
    ((packet,),) = run_sql(url, "select @@global.max_allowed_packet")
    run_sql(url, "set global max_allowed_packet = 16384")
    try:
        with pytest.raises(TableRejectedError, match="max_allowed_packet"):
            compare(url, url, table="t")
    finally:
        run_sql(url, f"set global max_allowed_packet = {packet}")


@pytest.mark.slow
def test_columns_and_where_restrict_the_comparison(new_database: NewDatabase) -> None:
    first = new_database("postgresql", *NUMBERS_TABLE)
    second = new_database(
        "postgresql", *NUMBERS_TABLE, "update t set n = 0 where id > 990", "alter table t add note text"
    )
    with pytest.raises(TableRejectedError, match="note"):
        compare(first, second, table="t")
    assert compare(first, second, table="t", columns=["n"], lag_seconds=0).changed == 10
    assert compare(first, second, table="t", columns=["n"], where="id % 5 = 0 -- 10", lag_seconds=0).changed == 2
    assert compare(first, second, table="t", columns=["id"]).equal


@pytest.mark.slow
@pytest.mark.parametrize("type_", ["smallint", "int", "bigint"])
def test_single_rows_are_found_by_the_index(new_database: NewDatabase, type_: str) -> None:
    fill = "insert into t select g from generate_series(1, 20000) g"
    url = new_database("postgresql", f"create table t (id {type_} primary key)", fill, "analyze t")
    with ConnectionPool((url, url)) as pool, pool.acquire() as connections:
        databases = connections.databases
        selection = open_pair(connections).selections[0]
        assert isinstance(databases[0], Server)
        for keys in ([5, 6, 7], [5, 70, 900]):
            condition = databases[0].render_key_filter(selection, np.array(keys, np.uint64))
            plan = databases[0].execute(f"explain {databases[0].build_elements_query(selection, condition)}")
            assert any("Index" in line for (line,) in plan), plan


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_iblt_built_in_sql_matches_the_python_implementation(new_database: NewDatabase, kind: str) -> None:
    rows = ", ".join(f"({number})" for number in range(-100, 100))
    url = new_database(kind, "create table t (id integer primary key)", f"insert into t values {rows}")
    with ConnectionPool((url, url)) as pool, pool.acquire() as connections:
        databases = connections.databases
        database, selection = databases[0], open_pair(connections).selections[0]
        for size in (5, 5_000):
            count, iblt = database.build_iblt(selection, SegmentLayout(), range(SEGMENTS), size)
            expected = Iblt.from_elements(database.fetch_elements(selection, SegmentLayout(), range(SEGMENTS)), size)
            assert count == 200
            assert np.array_equal(astuple(iblt), astuple(expected))


@pytest.mark.slow
def test_replication_lag_is_not_reported_as_a_difference(new_database: NewDatabase) -> None:
    first = new_database("postgresql", *NUMBERS_TABLE, "update t set n = 0 where id in (1, 2, 3)")
    second = new_database("postgresql", *NUMBERS_TABLE, "update t set n = 5 where id = 3")
    with ConnectionPool((first, second)) as pool, pool.acquire() as connections:
        pair = open_pair(connections)
        difference = pair.find_difference()
        assert difference.changed.tolist() == [1, 2, 3]
        run_sql(second, "update t set n = 0 where id = 1", "update t set n = 7 where id = 3")
        connections.refresh()
        assert [part.changed.tolist() for part in pair.recheck(difference)] == [[2], [3]]


@pytest.mark.slow
def test_concurrent_writes_cause_no_false_differences(new_database: NewDatabase) -> None:
    """A table compares equal to itself while another thread keeps updating it."""
    url = new_database("postgresql", *NUMBERS_TABLE)
    stop = threading.Event()

    def write() -> None:
        for n in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            run_sql(url, f"update t set n = n + 1 where id = {n % 1000 + 1}")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        result = compare(url, url, table="t", lag_seconds=0.05)
    finally:
        stop.set()
        writer.join()
    assert (result.changed, result.only_first, result.only_second) == (0, 0, 0)


def test_interrupted_reads_are_split_in_half(new_database: NewDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read that is canceled by a recovery conflict or a statement timeout is retried as two smaller reads."""
    table = "create table t (id integer primary key, n int)"
    first = new_database("sqlite", table, f"insert into t values {', '.join(f'({n}, 1)' for n in range(1000))}")
    second = new_database("sqlite", table, "insert into t values (7, 2), (999, 1)")
    with open_database(first) as database:
        sqlite: Any = type(database)
    scan: Callable[..., tuple[int, int]] = sqlite.scan
    scanned_ranges = []

    def scan_short_ranges_only(database: Database, selection: Selection, parts: SegmentLayout) -> tuple[int, int]:
        if parts.key_range is None or parts.key_range[1] - parts.key_range[0] > 300:
            raise ReadInterruptedError("canceling statement due to conflict with recovery")
        scanned_ranges.append(parts.key_range)
        return scan(database, selection, parts)

    monkeypatch.setattr(sqlite, "diff_locally", lambda *_: None)
    monkeypatch.setattr(sqlite, "scan", scan_short_ranges_only)
    result = compare(first, second, table="t", lag_seconds=0)
    assert (result.first_count, result.second_count, result.only_first, result.changed) == (1000, 2, 998, 1)
    assert len(set(scanned_ranges)) == 4


@pytest.mark.slow
@pytest.mark.parametrize("key", ["int", "text"])
def test_long_row_listing_is_paginated(new_database: NewDatabase, monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    monkeypatch.setattr(comparison, "ROWS_PER_LISTING", 40)
    table = f"create table t (id {key} primary key, n int)"
    first = new_database("postgresql", table, NUMBERS_TABLE[1])
    second = new_database("postgresql", table, NUMBERS_TABLE[1], "delete from t where n > 990", "update t set n = -n")
    result = compare(first, second, table="t", lag_seconds=0)
    assert (result.changed, result.only_first, result.only_second) == (990, 10, 0)


def test_throttled_scan_finds_the_same_differences(new_database: NewDatabase) -> None:
    table = "create table t (id integer primary key, n int)"
    rows = f"insert into t values {', '.join(f'({n}, 1)' for n in range(-500, 500))}"
    first = new_database("sqlite", table, rows)
    second = new_database(
        "sqlite", table, rows, "update t set n = 2 where id in (-500, 499)", "delete from t where id = 0"
    )
    for urls in ((first, second), (second, first)):
        result = compare(*urls, table="t", lag_seconds=0, throttle=0.5)
        assert (result.changed, result.only_first + result.only_second) == (2, 1)
        assert result.first_count + result.second_count == 1999
    empty = new_database("sqlite", table)
    assert compare(empty, empty, table="t", throttle=0.5).equal


def test_throttle_is_rejected_for_a_text_key(new_database: NewDatabase) -> None:
    url = new_database("sqlite", "create table t (name text primary key not null)")
    with pytest.raises(TableRejectedError, match="--throttle"):
        compare(url, url, table="t", throttle=0.5)


def test_sqlite_key_is_an_integer_only_if_all_its_values_are(new_database: NewDatabase) -> None:
    table = "create table t (id bigint primary key, n int)"
    first, second = (new_database("sqlite", table, f"insert into t values (1, 1), (2, {n})") for n in (1, 2))
    assert compare(first, second, table="t", lag_seconds=0, throttle=0.5).changed == 1
    with ConnectionPool((first, second)) as pool, pool.acquire() as connections:
        databases = connections.databases
        pair = open_pair(connections)
        databases[1].refresh()
        run_sql(second, "insert into t values (1.5, 1)")
        with pytest.raises(DatabaseError, match="non-integer"):
            pair.find_difference()
    assert compare(first, second, table="t", lag_seconds=0).only_second == 1


def test_user_with_one_connection_can_compare(postgresql: SqlServer) -> None:
    url = postgresql.new_database("create role lonely login connection limit 1", *NUMBERS_TABLE)
    run_sql(url, f"grant usage on schema {url.rpartition('%3D')[2]} to lonely")
    with open_database(url.replace("//postgres@", "//lonely@")) as database:
        assert not database.is_blocking_others(database.describe(database.resolve("t")))


@pytest.mark.parametrize("writable", [False, True])
@pytest.mark.parametrize("url", ["sqlite://clerk:secret@shop/orders.db", "sqlite://shop:22/~/orders.db"])
def test_remote_sqlite_url_is_rejected_and_names_sqlite3_rsync(url: str, *, writable: bool) -> None:
    with pytest.raises(DatabaseError, match="sqlite3_rsync") as raised:
        open_database(url, writable=writable)
    assert "orders.db" in str(raised.value)
    assert "secret" not in str(raised.value)


def test_hot_standby_and_select_privilege_are_sufficient(postgresql: SqlServer) -> None:
    url = postgresql.new_database(*NUMBERS_TABLE, "drop role if exists reader", "create role reader login")
    schema = url.rpartition("%3D")[2]
    run_sql(url, f"grant usage on schema {schema} to reader", "grant select on t to reader")
    with running_postgresql(postgresql) as standby:
        run_sql(url, "update t set n = 0 where id < 10")
        copy = url.replace(str(postgresql.directory), str(standby.directory))
        urls = [one.replace("postgres@", "reader@") for one in (url, copy)]
        result = compare(urls[0], urls[1], table="t", lag_seconds=1)
        assert result.equal
        assert result.second_count == 1000


Rows = dict[tuple[int, str], tuple[str | None, Decimal | None, bytes | None]]

_TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=5)
_VALUES = st.tuples(st.none() | _TEXTS, st.none() | st.decimals(-999, 999, places=2), st.none() | st.binary(max_size=4))
_ROWS = st.dictionaries(st.tuples(st.integers(-3, 40), st.sampled_from(["a", "A", "é", "a|b"])), _VALUES, max_size=60)


@pytest.mark.parametrize("kinds", [("postgresql", "postgresql"), ("postgresql", "mariadb"), ("mariadb", "sqlite")])
def test_random_tables_match_brute_force(new_database: NewDatabase, kinds: tuple[str, str]) -> None:
    urls = []
    for kind in kinds:
        binary, collation = {
            "postgresql": ("bytea", ""),
            "mariadb": ("varbinary(9)", "character set utf8mb4 collate utf8mb4_bin"),
            "sqlite": ("blob", ""),
        }[kind]
        columns = f"id int not null, part varchar(9) {collation} not null, a varchar(9), b decimal(9,2), c {binary}"
        urls.append(new_database(kind, f"create table t ({columns}, primary key (id, part))"))

    @settings(max_examples=15)
    @given(rows=_ROWS, others=_ROWS, kept=st.sets(st.integers(-3, 40)))
    def check_comparison(rows: Rows, others: Rows, kept: set[int]) -> None:
        mixed = others | {key: values for key, values in rows.items() if key[0] in kept}
        for kind, url, content in zip(kinds, urls, (rows, mixed), strict=True):
            placeholders = "(%s, %s, %s, %s, %s)" if kind != "sqlite" else "(?, ?, ?, ?, ?)"
            values = [
                (*key, a, b if kind != "sqlite" or b is None else str(b), c) for key, (a, b, c) in content.items()
            ]
            run_sql(
                url,
                "begin",
                "delete from t",
                *((f"insert into t values {placeholders}", one) for one in values),
                "commit",
            )
        result = compare(urls[0], urls[1], table="t", lag_seconds=0, rows_max=None)
        assert result.only_first == len(rows.keys() - mixed.keys())
        assert result.only_second == len(mixed.keys() - rows.keys())
        changed = {(str(id_), part) for id_, part in rows.keys() & mixed.keys() if rows[id_, part] != mixed[id_, part]}
        assert {row.key for row in result.rows if row.first and row.second} == changed

    check_comparison()
