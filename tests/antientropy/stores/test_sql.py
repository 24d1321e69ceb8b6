"""Tests the row store and the system table that create their own tables, on SQLite and a real PostgreSQL."""

import ast
import random
import sqlite3
import subprocess
import sys
import threading
import tracemalloc
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from format_samples import VERSION, check_text
from hypothesis import given
from hypothesis import strategies as st
from postgres import run_postgres
from replicated_dicts import in_cluster

from antientropy import (
    ApplicationRowStore,
    AsyncReplicator,
    AsyncShardedStore,
    Row,
    RowRejectedError,
    ShardedStore,
    SqlRowStore,
    SqlSystemTable,
    StoreError,
    TokenRange,
)
from antientropy.core.fields import encode_field
from antientropy.errors import StoreInUseError
from antientropy.stores import sql
from antientropy.stores.system_table import read_store_id
from gossiper import Gossiper
from gossiper.testing import MemoryCluster

WAIT_SECONDS = 60
FIELDS = [
    *("", "Zürich", "1", "1.0", "a\0b", "a\0c", "\\", "C:\\x", "NULL", '{"a": "\\n"}', "%s?"),
    *("\\x61", "\\x6", "\\i1", "\\i01", '\\"a"', '\\"\\u0000"', '\\"\\\\i1"'),
    *(b"1", b"a", b"\0\xff", b"\xffs1", b"\xffi%d" % 2**63),
    *(0, 1, 2**63 - 1, 2**63, -(2**63), -(2**70)),
]
PAIRS = [*((field, field) for field in FIELDS), ("empty", b""), ("gone", None)]
#: Ends all other sessions, as a restart of the server does.
TERMINATE = """SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND pid != pg_backend_pid()"""
on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)


class Database:
    """An empty database, which records the connections of the library."""

    def __init__(self, driver: Any, location: str) -> None:
        self.driver, self.location, self.is_sqlite = driver, location, driver is sqlite3
        self.opened: list[Any] = []
        self.closed: list[Any] = []

    def connect(self, **options: Any) -> Any:
        closed = self.closed

        class Connection(self.driver.Connection):
            def close(self) -> None:
                super().close()  # In another thread, sqlite3 raises.
                closed.append(self)

        if self.is_sqlite:
            db = sqlite3.connect(self.location, factory=Connection, **options)
        else:
            db = Connection.connect(self.location, **options)
        self.opened.append(db)
        return db

    def count_open(self) -> int:
        return len(self.opened) - len(self.closed)

    def execute(self, *statements: str) -> list[Any]:
        with closing(self.driver.connect(self.location, autocommit=True)) as db:
            *_, cursor = map(db.execute, statements)
            return cursor.fetchall() if cursor.description else []

    def list_tables(self) -> set[str]:
        query = "SELECT name FROM sqlite_master WHERE type = 'table'"
        query = query if self.is_sqlite else "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
        return {name for (name,) in self.execute(query)}

    def open(self, table: str = "carts") -> SqlRowStore:
        return SqlRowStore(self.connect, table)


@pytest.fixture(scope="module")
def postgres_url() -> Iterator[str]:
    with run_postgres() as url:
        yield url.replace("+psycopg", "")


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    if request.param == "sqlite":
        result = Database(sqlite3, str(tmp_path / "a.db"))
    else:
        import psycopg

        result = Database(psycopg, request.getfixturevalue("postgres_url"))
        result.execute("DROP SCHEMA public CASCADE", "CREATE SCHEMA public")
    yield result
    assert result.count_open() == 0


def build_rows(pairs: Any, version: int = VERSION) -> set[Row]:
    return {
        Row(encode_field(key), version, b"" if value is None else encode_field(value), deleted=value is None)
        for key, value in pairs
    }


def scan(store: SqlRowStore) -> Iterator[Any]:
    return iter(store._database._functions["scan"]())


def test_every_key_and_value_comes_back_after_a_restart(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql, "_PAGE_ROWS", 1)  # Each key ends a page.
    long_key = "\0" + "".join(random.Random(1).choices([*map(chr, range(14, 32))], k=500))  # Its escape is the longest.
    rows = build_rows([*PAIRS, (long_key, "")])
    with database.open() as store:
        store.apply(build_rows(((key, "old") for key, _ in PAIRS), 1))
        store.apply(rows)
    with database.open() as store:
        assert set(store.scan()) == rows
        assert store.drop_range(TokenRange.full()) == len(rows)
    assert database.execute("SELECT * FROM carts") == []
    assert database.list_tables() == {"carts", "carts_system"}


def test_stored_fields_keep_their_format(database: Database) -> None:
    rows = build_rows(PAIRS)
    with database.open() as store:
        store.apply(rows)
    lines = map(ascii, database.execute("SELECT key, version, value FROM carts ORDER BY key"))
    with check_text(f"sql_rows_{'sqlite' if database.is_sqlite else 'postgresql'}", "\n".join(lines)) as sample:
        database.execute("DELETE FROM carts", "DELETE FROM carts_system")
        with closing(database.connect(autocommit=True)) as db:
            insert = "INSERT INTO carts VALUES (?, ?, ?)".replace("?", "?" if database.is_sqlite else "%s")
            db.cursor().executemany(insert, [*map(ast.literal_eval, sample.splitlines())])
        with database.open() as store:
            assert set(store.scan()) == rows


@given(st.lists(st.sampled_from([*'\\"xi01 -_aF\n', "\\u0000", "\\ud800", "\\\\", '\\"', "\\x", "\\i"])).map("".join))
def test_any_text_is_the_escape_of_one_field(text: str) -> None:
    for stored in text, f'\\"{text}"', f"\\x{text}", f"\\i{text}", "\\i" + "1" * 5_000:
        encode_field(field := sql._unescape(stored))
        assert sql._escape(field) == stored
        assert sql._unescape(sql._escape(stored)) == stored


@on_postgres
def test_columns_have_the_documented_types(database: Database) -> None:
    with database.open() as store:
        assert store.row_count == 0
    query = "SELECT column_name, data_type, collation_name FROM information_schema.columns WHERE table_name = 'carts'"
    assert set(database.execute(query)) == {("key", "text", "C"), ("version", "bigint", None), ("value", "text", "C")}


@pytest.mark.parametrize("autocommit", [False, True])
def test_settings_of_the_connection_do_not_matter(database: Database, *, autocommit: bool) -> None:
    def connect() -> Any:
        db = database.connect(autocommit=autocommit)
        db.row_factory = sqlite3.Row if database.is_sqlite else database.driver.rows.dict_row
        db.execute("SELECT 1")
        return db

    with SqlRowStore(connect, "carts") as store:
        store.apply(rows := build_rows([("a", 1), ("b", 2)]))
        store.apply(lone := build_rows([("c", 3)]))
    with SqlRowStore(connect, "carts") as store:
        assert set(store.scan()) == rows | lone


def test_save_of_several_rows_is_one_transaction(database: Database) -> None:
    with database.open() as store:
        store.apply(rows := build_rows([("a", "kept")]))
        with pytest.raises((OverflowError, database.driver.DataError)):
            store._database._functions["save"]([("b", 1, "lost"), ("c", 2**63, "too new")])
        assert database.execute("SELECT value FROM carts") == [("kept",)]
        with pytest.raises(RowRejectedError):
            store.apply(build_rows([("c", "too new")], 2**63))
        assert set(store.scan()) == rows


def test_options_reach_the_base_class(database: Database) -> None:
    with SqlRowStore(database.connect, "carts", value_bytes_max=1) as store, pytest.raises(RowRejectedError):
        store.put(b"a", b"12", version_min=1)


# --- tables ---


def test_stores_with_awkward_names_share_a_database(database: Database) -> None:
    names = ["order", "Carts", "größe", "system_table", "x" * 56, "x" * 55 + "y"]
    for _ in range(2):
        for name in names:
            with database.open(name) as store:
                store.claim(name[::-1])
                store.put(name.encode(), b"", version_min=1)
                assert store.row_count == 1
    assert database.list_tables() == {*names, *(f"{name}_system" for name in names)}


@pytest.mark.parametrize("name", ["", 'a"b', "a'b", "a%s", "a?", "a{}", "a b", "a.b", "a\n", "x" * 57, "é" * 29])
def test_other_names_are_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="table name"):
        SqlRowStore(list, name)


def test_connect_must_open_a_known_connection() -> None:
    with pytest.raises(TypeError, match="connect"):
        SqlSystemTable("carts.db")
    with pytest.raises(TypeError, match="psycopg"):
        SqlSystemTable(lambda: None).get("id")


def assert_rejected_unchanged(database: Database, columns: str, cause: str) -> None:
    database.execute(f"CREATE TABLE carts ({columns})")
    before = database.is_sqlite and Path(database.location).read_bytes()
    with database.open() as store, pytest.raises(StoreError, match=f"{cause}.*expected"):
        store.claim("shop")
    assert database.list_tables() == {"carts"}
    assert before == (database.is_sqlite and Path(database.location).read_bytes())


@pytest.mark.parametrize(
    ("columns", "cause"),
    [
        ("name TEXT PRIMARY KEY, version BIGINT, items TEXT", "items"),
        ("key TEXT PRIMARY KEY, version BIGINT, value TEXT, owner TEXT", "owner"),
        ("key TEXT PRIMARY KEY, value TEXT", "value"),
        ("key TEXT, version BIGINT, value TEXT", "'key( text)?'"),
        ("key TEXT, version BIGINT, value TEXT, PRIMARY KEY (key, version)", "version( bigint)? PRIMARY KEY"),
    ],
)
def test_table_with_other_columns_is_rejected_unchanged(database: Database, columns: str, cause: str) -> None:
    assert_rejected_unchanged(database, columns, cause)


@on_postgres
def test_table_with_other_types_is_rejected_unchanged(database: Database) -> None:
    assert_rejected_unchanged(database, "key TEXT PRIMARY KEY, version INTEGER, value TEXT", "version integer")


@pytest.mark.parametrize("has_rows", [False, True])
def test_workers_create_the_tables_together(database: Database, *, has_rows: bool) -> None:
    barrier = threading.Barrier(6, timeout=WAIT_SECONDS)

    def connect() -> Any:
        db = database.connect()
        if not database.is_sqlite:
            db.execute("SET default_transaction_isolation = serializable")
        return db

    def start(_: int) -> str:
        table = SqlRowStore(connect, "carts")._database._table if has_rows else SqlSystemTable(connect)
        barrier.wait()
        return read_store_id(table, "shop")

    with ThreadPoolExecutor(barrier.parties) as executor:
        assert len(set(executor.map(start, range(barrier.parties)))) == 1


@on_postgres
def test_role_needs_no_privilege_to_create_existing_tables(database: Database) -> None:
    with database.open() as store:
        assert store.row_count == 0
    role = f"role_{uuid.uuid4().hex}"
    grant = f"GRANT SELECT, INSERT, UPDATE, DELETE ON carts, carts_system TO {role}"
    database.execute(f"CREATE ROLE {role} LOGIN", f"GRANT USAGE ON SCHEMA public TO {role}", grant)
    with SqlRowStore(lambda: database.connect(user=role), "carts") as store:
        assert store.put(b"a", b"1", version_min=1) == store.get(b"a")


def test_system_table_is_a_mapping_of_plain_text(database: Database) -> None:
    database.execute(
        "CREATE TABLE system_table (key TEXT PRIMARY KEY, value TEXT NOT NULL)",
        "INSERT INTO system_table VALUES ('cluster', '\\i1')",
    )
    table = SqlSystemTable(database.connect)
    assert (table.setdefault("cluster", "other"), table.get("id"), table.setdefault("id", "1")) == ("\\i1", None, "1")
    table["id"] = table["commit"] = "2"
    assert dict(database.execute("SELECT * FROM system_table")) == {"cluster": "\\i1", "id": "2", "commit": "2"}


def test_system_table_takes_over_the_older_id_once(database: Database) -> None:
    database.execute("CREATE TABLE store_id (id TEXT)", "INSERT INTO store_id VALUES ('5eed1d00')")
    assert read_store_id(SqlSystemTable(database.connect), "shop") == "5eed1d00"
    database.execute("DELETE FROM system_table")
    assert SqlSystemTable(database.connect).get("id") is None
    with database.open() as store:
        store.claim("shop")
    assert database.execute("SELECT key FROM carts_system WHERE value = '5eed1d00'") == []


@on_sqlite
def test_only_a_row_store_switches_to_wal(database: Database) -> None:
    SqlSystemTable(database.connect).setdefault("id", "1")
    assert database.execute("PRAGMA journal_mode") == [("delete",)]
    with database.open() as store:
        assert store.row_count == 0
    assert database.execute("PRAGMA journal_mode") == [("wal",)]


@on_sqlite
def test_table_of_four_functions_can_be_renamed_for_a_row_store(database: Database) -> None:
    database.execute("CREATE TABLE carts (name TEXT PRIMARY KEY, version INTEGER NOT NULL, items TEXT)")
    with open_with_functions(database) as store:
        store.claim("shop")
        store.apply(rows := build_rows((field, field) for field in FIELDS if isinstance(field, str)))
        store.write_metadata("name", b"kept")
    database.execute(
        "ALTER TABLE carts RENAME COLUMN name TO key",
        "ALTER TABLE carts RENAME COLUMN items TO value",
        "ALTER TABLE system_table RENAME TO carts_system",
    )
    with database.open() as store:
        store.claim("shop")
        assert (set(store.scan()), store.commit_count, store.read_metadata("name")) == (rows, 1, b"kept")


# --- scans ---


def test_paused_scan_holds_no_transaction(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql, "_PAGE_BYTES", 1)
    monkeypatch.setattr(sql, "_CONNECTIONS_MAX", 1)
    with database.open() as store:
        store.apply(build_rows((number, "old") for number in range(20)))
        next(rows := scan(store))
        assert store.put(b"new", b"", version_min=1) == store.get(b"new")
        if database.is_sqlite:
            assert database.execute("PRAGMA wal_checkpoint(TRUNCATE)") == [(0, 0, 0)]
        else:
            database.execute("BEGIN", "LOCK carts NOWAIT")
        assert len([*rows]) == 20


@pytest.mark.slow
def test_scan_of_large_values_needs_little_memory(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    value, count, received = "v" * 2**19, 64, list[int]()
    with database.open() as store:
        store._database._functions["save"]([(number, 1, value) for number in range(count)])
        if not database.is_sqlite:  # The driver's buffer is invisible to tracemalloc.
            close = database.driver.Cursor.close
            monkeypatch.setattr(database.driver.Cursor, "close", lambda c: (received.append(c.rowcount), close(c)))
        tracemalloc.start()
        try:
            assert sum(row[2] == value for row in scan(store)) == count
            assert tracemalloc.get_traced_memory()[1] < count * len(value) / 2
        finally:
            tracemalloc.stop()
    assert database.is_sqlite or 0 < max(received) < count / 4


# --- connections ---


def open_with_functions(database: Database) -> ApplicationRowStore:
    def save(rows: list[Any]) -> None:
        with closing(sqlite3.connect(database.location)) as db, db:
            db.executemany("REPLACE INTO carts VALUES (?, ?, ?)", rows)

    def read() -> list[Any]:
        return database.execute("SELECT * FROM carts")

    table = SqlSystemTable(database.connect)
    return ApplicationRowStore(read, lambda keys: [r for r in read() if r[0] in keys], save, len, system_table=table)


def test_many_threads_share_a_few_connections_until_the_store_closes(database: Database) -> None:
    def use(number: int) -> bool:
        return store.put(b"%d" % number, b"", version_min=1) == store.get(b"%d" % number)

    threads = set(threading.enumerate())
    store = database.open()
    assert database.opened == []
    for _ in range(2):
        with store, ThreadPoolExecutor(16) as executor:
            store.claim("shop")
            assert store.row_count in {0, 32}
            count = len(database.opened)
            assert all(executor.map(use, range(32)))
            assert 0 < database.count_open() <= 4
            assert len(database.opened) <= count + 4
        assert database.count_open() == 0
        assert set(threading.enumerate()) <= threads


@on_sqlite
def test_system_table_keeps_connections_for_four_functions(database: Database) -> None:
    database.execute("CREATE TABLE carts (key PRIMARY KEY, version, value)")
    with open_with_functions(database) as store:
        store.put(b"a", b"", version_min=1)
        assert database.count_open() > 0


@on_sqlite
def test_store_that_cannot_claim_its_database_keeps_no_connection(database: Database) -> None:
    with SqlRowStore(lambda: sqlite3.connect(database.location), "carts") as first:
        first.claim("shop")
        second = database.open()
        for _ in range(2):
            with pytest.raises(StoreInUseError):
                second.claim("shop")
            second.read_metadata("name")
            assert database.count_open() == 0


@on_postgres
def test_no_request_fails_after_the_server_has_closed_all_connections(database: Database) -> None:
    with database.open() as store:
        for _ in range(3):
            for number in range(4):
                assert store.put(b"%d" % number, b"", version_min=1) == store.get(b"%d" % number)
            assert database.execute(TERMINATE)


@on_postgres
def test_store_works_again_after_an_outage(database: Database) -> None:
    with database.open() as store:
        row = store.put(b"a", b"", version_min=1)
        database.execute(TERMINATE)
        location, database.location = database.location, database.location.replace("5432", "5433")
        with pytest.raises(StoreError, match="OperationalError"):
            store.get(b"a")
        database.location = location
        assert store.get(b"a") == row


def test_stores_work_in_virtual_time(database: Database) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores, rows = [], database.open()
        await cluster.start_node(
            setup=lambda g: stores.append(AsyncShardedStore(g, "carts", rows, replication_factor=1))
        )
        await stores[0].wait_ready(timeout_seconds=60)
        await stores[0].put("ada", 3)
        assert await stores[0].get("ada") == 3


def test_replicator_leaves_no_connection_open(database: Database) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        table = SqlSystemTable(database.connect)
        await cluster.start_node(setup=lambda g: AsyncReplicator(g, "kv", list, len, store="a", system_table=table))
        assert len(database.opened) == len(database.closed) > 0


@pytest.mark.slow
def test_gossiper_closes_the_connections_and_starts_again(database: Database) -> None:
    g = Gossiper("shop", listen="127.0.0.1:0")
    carts = ShardedStore(g, "carts", database.open(), replication_factor=1)
    for number in range(2):
        with g:
            carts.wait_ready(timeout_seconds=WAIT_SECONDS)
            carts.put(number, "apples")
            assert carts.get(0) == "apples"
        assert database.count_open() == 0


FORKING_PROGRAM = """
import os, signal, sqlite3, warnings
from antientropy import SqlRowStore

rows = SqlRowStore(lambda: sqlite3.connect("a.db"), "carts")
rows.put(b"a", b"1", version_min=1)
warnings.simplefilter("ignore", DeprecationWarning)
if os.fork() == 0:
    signal.alarm(30)
    print(rows.get(b"a").value.decode(), flush=True)
    rows.close()
    os._exit(0)
print(os.wait()[1], rows.get(b"a").value.decode())
"""


@pytest.mark.slow
def test_open_store_blocks_neither_a_forked_process_nor_the_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORKING_PROGRAM]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert (result.stdout, result.stderr) == ("1\n0 1\n", "")


@pytest.mark.slow
@on_postgres
def test_column_that_is_added_meanwhile_stops_no_running_store(database: Database) -> None:
    with database.open() as store:
        store.put(b"ada", b"tea", version_min=1)
        database.execute("ALTER TABLE carts ADD note TEXT", TERMINATE)
        row = store.put(b"ada", b"coffee", version_min=1)
        assert store.get(b"ada") == row


def test_text_in_another_encoding_is_an_ordinary_foreign_change(tmp_path: Path) -> None:
    with SqlRowStore(lambda: sqlite3.connect(tmp_path / "a.db"), "carts") as store:
        store.put(encode_field("ada"), encode_field("tea"), version_min=1)
        with closing(sqlite3.connect(tmp_path / "a.db")) as db, db:
            db.execute("UPDATE carts SET value = CAST(x'636166e9' AS TEXT)")
            db.execute("INSERT INTO carts VALUES (CAST(x'fc' AS TEXT), 1, 'x')")
        with pytest.raises(StoreError, match="changed the rows of 'ada'"):
            store.check_rows(lambda _: None)
        row = store.put(encode_field("ada"), encode_field("tea"), version_min=1)
        assert store.get(row.key) == row


def test_no_driver_is_imported() -> None:
    code = "import sys; from antientropy import SqlRowStore; assert not {'sqlite3', 'psycopg'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], timeout=WAIT_SECONDS, check=True)


@on_postgres
def test_version_that_overflows_its_column_suggests_bigint(database: Database) -> None:
    def save(rows: list[Any]) -> None:
        database.execute(*(f"INSERT INTO narrow VALUES ({version})" for _, version, _ in rows))

    database.execute("CREATE TABLE narrow (version INTEGER)")
    with (
        ApplicationRowStore(list, lambda _: [], save, print, system_table={}) as store,
        pytest.raises(RowRejectedError, match=r"integer out of range.*BIGINT"),
    ):
        store.put(b"ada", b"", version_min=VERSION)
