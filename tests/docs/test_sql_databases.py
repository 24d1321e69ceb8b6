"""Tests examples/sqlalchemy_table.py on SQLite and a real PostgreSQL. Tables are written and compared in plain SQL."""

import runpy
import sqlite3
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import pytest
import sqlalchemy as sa
from example_programs import EXAMPLES
from pages import find_code_blocks
from postgres import run_postgres
from releases import extract_last_release

from antientropy import RepairState
from antientropy.stores.system_table import read_store_id
from gossiper import Gossiper

pytestmark = pytest.mark.slow
EXAMPLE = EXAMPLES / "sqlalchemy_table.py"
SQLITE, POSTGRES = DIALECTS = "sqlite", "postgresql"
PAST, FUTURE = "'2020-01-01 00:00:00.000001'", "'2999-01-01 00:00:00.000001'"
LONG = "123456789012345678901234567890.123456789012345678901"
DOCUMENTS = ["'null'", "'\"null\"'", "'7'", "'0.30000000000000004'", f"'[{LONG}]'", """'{"b":1,  "a":"é", "b":2}'"""]
#: SQL literals by column type.
COMMON_VALUES = {
    "TEXT": ["''", "'é\"\\'", "'007'"],
    "BIGINT": ["0", "9223372036854775807"],
    "DOUBLE PRECISION": ["1", "0.30000000000000004", "1e300"],
    "BOOLEAN": ["true", "false"],
    "TIMESTAMP": [PAST, "'0001-01-01 00:00:00.000000'", "'9999-12-31 23:59:59.999999'"],
    "NUMERIC(30, 2)": ["0", "100", "-1.50", "1234567890123456789"],
    "NUMERIC": ["100", "0.000000000000123", "0.30000000000000004", "1e30"],
    "DATE": ["'2020-02-29'"],
    "TIME": ["'00:00:00.000000'", "'23:59:59.999990'"],
    "JSON": DOCUMENTS,
}
SPECIAL_VALUES = {
    SQLITE: {
        "BOOLEAN": ["'false'"],
        "BLOB": ["x''", "x'00ff'"],
        "REAL": ["9e999"],
        "NUMERIC(5, 2)": ["1.2345", "-9e999"],
    },
    POSTGRES: {
        "BYTEA": ["''", r"'\x00ff'"],
        "REAL": ["'NaN'", "'-Infinity'", "'-0'", "0.1"],
        "NUMERIC": [LONG, "1.50", "'NaN'", "'Infinity'"],
        "UUID": ["gen_random_uuid()"],
        "CHAR(5)": ["'a'"],
        "DATE": ["'infinity'", "'0044-03-15 BC'"],
        "TIMETZ": ["'10:00+05:30'", "'24:00-02'"],
        "TIMESTAMPTZ": [PAST, "'-infinity'", "'0044-03-15 BC'", "'12000-01-01'", "'9999-12-31 23:59:59+00'"],
        "JSONB": [*DOCUMENTS, f"'{LONG}'"],
    },
}


class Database:
    """A database with the table ``t (id, x, updated_at)``."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine = engine

    def execute(self, statement: str) -> list[Any]:
        with self.engine.begin() as db:
            if self.engine.name == POSTGRES:
                db.exec_driver_sql("SET LOCAL extra_float_digits = 3")
            result = db.exec_driver_sql(statement)
            return list(result) if result.returns_rows else []

    def insert(self, values: list[str], version: str = PAST) -> None:
        rows = [f"('{'aB'[number % 2]}{number:031}', {value}, {version})" for number, value in enumerate(values)]
        self.execute(f"INSERT INTO t VALUES {', '.join(rows)}")

    def dump(self) -> list[Any]:
        columns = "id, quote(x), updated_at" if self.engine.name == SQLITE else "t::text"
        return self.execute(f"SELECT {columns} FROM t ORDER BY id")

    def replicate(self, g: Any, *columns: sa.Column[Any], example: Path = EXAMPLE) -> Any:
        table = sa.Table("t", sa.MetaData(), *columns, autoload_with=self.engine)
        return runpy.run_path(str(example))["replicate_table"](g, self.engine, table, store=uuid.uuid4().hex)

    def load(self, *columns: sa.Column[Any], example: Path = EXAMPLE) -> Mock:
        """Return a stand-in for the replicator, with the example's ``scan``, ``merge`` and ``poll``."""
        g, store = Mock(), Mock()
        with patch("antientropy.Replicator", return_value=store) as constructor:
            self.replicate(g, *columns, example=example)
        store.scan, store.merge = constructor.call_args.args[2:]
        store.poll = g.run_while_leader.call_args.args[1]
        return store


Create = Callable[..., Database]


@pytest.fixture(scope="module")
def postgres_url() -> Iterator[str]:
    with run_postgres() as url:
        yield url


@pytest.fixture(scope="module")
def old_example(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("release")
    extract_last_release(directory)
    return directory / "examples" / EXAMPLE.name


@pytest.fixture
def create(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Create]:
    def create_database(dialect: str, column: str, key: str = "TEXT", settings: str = "") -> Database:
        name = f"db_{uuid.uuid4().hex}"
        if dialect == SQLITE:
            database = Database(sa.create_engine(f"sqlite:///{tmp_path / name}"))
        else:
            options = {"options": f"--search_path={name} --lock_timeout=5s --TimeZone=Asia/Kolkata {settings}"}
            database = Database(sa.create_engine(request.getfixturevalue("postgres_url"), connect_args=options))
            database.execute(f"CREATE SCHEMA {name}; CREATE TYPE mood AS ENUM ('good')")
        stack.callback(database.engine.dispose)
        version = "DATETIME" if dialect == SQLITE else "TIMESTAMPTZ"
        database.execute(f"CREATE TABLE t (id {key} PRIMARY KEY, x {column}, updated_at {version})")
        return database

    with ExitStack() as stack:
        yield create_database


def start_together(start: Callable[[], object], constructor: Mock) -> set[str]:
    """Call ``start`` in six threads at the same time, and return the store names that ``constructor`` has received."""
    names, barrier = set[str](), threading.Barrier(6, timeout=60)

    def record_name(*_: object, store: str, system_table: Any, **__: object) -> object:
        names.add(f"{store}:{read_store_id(system_table, 'test')}")
        return DEFAULT

    constructor.side_effect = record_name
    with ThreadPoolExecutor(barrier.parties) as pool:
        list(pool.map(lambda _: (barrier.wait(), start()), range(barrier.parties)))
    return names


@pytest.fixture
def importable_examples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.usefixtures("importable_examples")
def test_workers_share_a_name_that_no_other_database_at_their_url_has(create: Create, dialect: str) -> None:
    names = set[str]()
    with patch("antientropy.Replicator") as constructor, patch("gossiper.Gossiper"):
        main = runpy.run_path(str(EXAMPLE))["main"].callback
    for _ in range(5):
        with patch("sqlalchemy.create_engine", return_value=create(dialect, "TEXT").engine):
            (name,) = start_together(lambda: main("", serve_stale=False), constructor)
            assert start_together(lambda: main("", serve_stale=False), constructor) == {name}
        names.add(name.rpartition(":")[2])
    assert len(names) == 5


@pytest.mark.usefixtures("importable_examples")
def test_workers_of_the_sqlite_store_share_a_name_that_no_other_file_at_their_path_has(tmp_path: Path) -> None:
    code, path = (EXAMPLES / "sqlite_store.py").read_text().partition("USAGE =")[0], tmp_path / "a.db"
    names = set[str]()
    with patch("antientropy.Replicator") as constructor, patch("gossiper.Gossiper"), patch("sys.argv", ["", str(path)]):
        for _ in range(20):
            (name,) = start_together(lambda: exec(code, {}), constructor)
            assert start_together(lambda: exec(code, {}), constructor) == {name}
            names.add(name)
            with closing(sqlite3.connect(path)) as db:
                assert db.execute("PRAGMA journal_mode").fetchone() == ("wal",)
            path.unlink()
    assert len(names) == 20


def test_example_stays_short() -> None:
    assert len(EXAMPLE.read_text().splitlines()) < 250


@pytest.mark.parametrize(
    ("dialect", "via", "column", "values"),
    [(dialect, via, *item) for dialect in DIALECTS for via in DIALECTS for item in COMMON_VALUES.items()]
    + [(dialect, dialect, *item) for dialect in DIALECTS for item in SPECIAL_VALUES[dialect].items()],
)
def test_values_are_copied_exactly(create: Create, dialect: str, via: str, column: str, values: list[str]) -> None:
    source, target = create(dialect, column), create(dialect, column)
    relay = create(via, column, settings="--TimeZone=America/Lima --DateStyle=German --extra_float_digits=0").load()
    source.insert([*values, "NULL"])
    relay.merge(list(source.load().scan()))
    target.load().merge(list(relay.scan()))
    assert target.dump() == source.dump()


@pytest.mark.parametrize(
    ("column", "value", "dialect", "target_column"),
    [
        ("FLOAT", "'NaN'", SQLITE, "FLOAT"),
        ("NUMERIC", LONG, SQLITE, "NUMERIC"),
        ("NUMERIC", "1.50", SQLITE, "NUMERIC"),
        ("JSON", f"'{LONG}'", SQLITE, "JSON"),
        ("JSON", "'[1,2]'", POSTGRES, "JSONB"),
        ("TIMESTAMP", PAST, POSTGRES, "TIMESTAMP(0)"),
    ],
)
def test_altered_row_is_rejected(create: Create, column: str, value: str, dialect: str, target_column: str) -> None:
    source, target = create(POSTGRES, column), create(dialect, target_column)
    target.engine = target.engine.execution_options(isolation_level="AUTOCOMMIT")
    source.insert([value])
    with pytest.raises(ValueError, match="exactly"):
        target.load().merge(list(source.load().scan()))
    assert target.dump() == []


@pytest.mark.parametrize(
    ("dialect", "column"),
    [
        (POSTGRES, column)
        for column in ("mood", "INT[]", "INTERVAL", "INET", "MONEY", "INT GENERATED ALWAYS AS IDENTITY")
    ]
    + [(POSTGRES, "INT GENERATED ALWAYS AS (1) STORED")]
    + [(SQLITE, column) for column in ("INT AS (1)", "", "INET", "UUID", "TIMESTAMPTZ")],
)
def test_unsupported_column_is_rejected_by_name(create: Create, dialect: str, column: str) -> None:
    with pytest.raises(ValueError, match=r"t\.x"):
        create(dialect, column).load()


@pytest.mark.parametrize("dialect", DIALECTS)
def test_rows_keep_the_encoding_of_the_last_release(create: Create, old_example: Path, dialect: str) -> None:
    for column, values in COMMON_VALUES.items():
        database = create(dialect, column, "UUID" if dialect == POSTGRES else "TEXT")
        database.insert([*values, "NULL"])
        assert sorted(database.load().scan()) == sorted(database.load(example=old_example).scan())


@pytest.mark.parametrize("dialect", DIALECTS)
@pytest.mark.parametrize(
    ("declared", "value"),
    [(sa.Uuid(as_uuid=False), f"'{'a' * 32}'"), (sa.Numeric(asdecimal=False), "0.30000000000000004")],
)
def test_declared_types_keep_their_encoding(
    create: Create, old_example: Path, dialect: str, declared: Any, value: str
) -> None:
    column = declared.compile(sa.make_url(f"{dialect}://").get_dialect()())
    source, target = create(dialect, column), create(dialect, column)
    source.insert([value])
    rows = list(source.load(sa.Column("x", declared)).scan())
    assert rows == list(source.load(sa.Column("x", declared), example=old_example).scan())
    target.load(sa.Column("x", declared)).merge(rows)
    assert target.dump() == source.dump()


@pytest.mark.parametrize(
    ("dialect", "key"),
    [
        (SQLITE, "TEXT COLLATE NOCASE"),
        (POSTGRES, 'TEXT COLLATE "en-x-icu"'),
        (POSTGRES, "UUID"),
        (POSTGRES, "CHAR(40)"),
    ],
)
def test_scan_blocks_no_migration_and_returns_each_row_once(create: Create, dialect: str, key: str) -> None:
    database = create(dialect, "INT", key)
    database.insert(["1"] * 1700)
    scan = database.load().scan()
    keys = [next(scan)[0]]
    database.execute("ALTER TABLE t ADD COLUMN y INT")
    database.execute(f"UPDATE t SET updated_at = {FUTURE}")
    database.execute(f"DELETE FROM t WHERE id = '{keys[0]}'")
    if dialect == SQLITE:
        assert database.execute("PRAGMA wal_checkpoint(TRUNCATE)") == [(0, 0, 0)]
    keys += [row[0] for row in scan]
    assert len(keys) == len(set(keys)) == 1700


@pytest.mark.parametrize("dialect", DIALECTS)
def test_row_is_never_sent_without_a_column_that_was_added_later(
    create: Create, dialect: str, caplog: pytest.LogCaptureFixture
) -> None:
    database, pushed, tenure = create(dialect, "INT"), list[Any](), Mock(is_active=True)
    database.insert(["1"], FUTURE)
    store = database.load()
    database.execute("ALTER TABLE t ADD COLUMN coupon TEXT")
    ((key, version, value),) = store.scan()
    database.execute("UPDATE t SET coupon = 'SAVE'")
    with pytest.raises(sa.exc.SQLAlchemyError, match="coupon"):
        list(store.scan())
    with pytest.raises(sa.exc.SQLAlchemyError, match="coupon"):
        store.merge([(key, version + 1, value)])
    store.push, tenure.sleep = pushed.extend, lambda _: tenure.configure_mock(is_active=False)
    store.poll(tenure)
    assert (pushed, "restart" in caplog.text) == ([], True)
    assert list(database.load().scan()) == [(key, version, '{"coupon": "SAVE", "x": 1}')]


def test_row_level_security_fails_the_scan_instead_of_hiding_rows(create: Create) -> None:
    database, role = create(POSTGRES, "INT"), f"role_{uuid.uuid4().hex}"
    database.insert(["1", "2"])
    database.execute(f"CREATE ROLE {role} IN ROLE pg_read_all_data")
    database.execute("ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY tenant ON t USING (x = 1)")
    sa.event.listen(database.engine, "begin", lambda db: db.connection.execute(f"SET LOCAL ROLE {role}"))
    assert len(database.dump()) == 1
    with pytest.raises(sa.exc.SQLAlchemyError, match="security"):
        list(database.load().scan())


def test_documented_update_raises_the_version_in_a_transaction_that_began_earlier(create: Create) -> None:
    database = create(POSTGRES, "TEXT")
    database.insert(["'old'"])
    database.execute("CREATE VIEW notes AS SELECT id, x AS title, updated_at FROM t")
    update = find_code_blocks("sql-tables.md", "sql")[1].replace("'milk'", "'old'")
    store = database.load()
    for other_version in "now()", FUTURE:
        with database.engine.begin() as db:
            db.exec_driver_sql("SELECT 1")
            database.execute(f"UPDATE t SET x = 'old', updated_at = {other_version}")
            ((_, version, _),) = store.scan()
            db.exec_driver_sql(update)
        assert next(store.scan())[1] > version


@pytest.mark.parametrize("stored", [PAST, FUTURE, "'2999-01-01 00:00:00.999499'", "'2999-01-01 00:00:00.999999'"])
def test_documented_update_raises_the_version_on_sqlite(create: Create, stored: str) -> None:
    database = create(SQLITE, "TEXT")
    database.insert(["'milk'"], stored)
    store = database.load()
    ((_, version, _),) = store.scan()
    database.execute(find_code_blocks("sql-tables.md", "sql")[2].replace("notes", "t").replace("title", "x"))
    assert next(store.scan())[1] > version


@pytest.mark.parametrize("dialect", DIALECTS)
def test_largest_merge_stays_below_the_limit_on_parameters(create: Create, dialect: str) -> None:
    database = create(dialect, "INT" + "".join(f", c{number} INT" for number in range(14)))
    database.load().merge([(str(number), 1, "{}") for number in range(4096)])
    assert len(database.dump()) == 4096


@pytest.mark.parametrize("dialect", DIALECTS)
def test_poll_reads_rows_with_equal_versions_in_pages_and_skips_merged_rows(create: Create, dialect: str) -> None:
    database, pushed, queries = create(dialect, "INT"), list[Any](), list[Any]()
    database.insert(["1"] * 1700, FUTURE)
    sa.event.listen(database.engine, "before_cursor_execute", lambda *arguments: queries.append(arguments))
    store, tenure = database.load(), Mock(is_active=True)
    store.merge([("merged", 10**17, "{}")])
    store.push = pushed.extend
    tenure.sleep = lambda _: tenure.configure_mock(is_active=False)
    queries.clear()
    store.poll(tenure)
    assert len(pushed) == len(set(pushed)) == 1700
    assert 4 <= sum("FROM t " in arguments[2] for arguments in queries) <= 10


def test_members_fill_push_and_repair_on_postgresql(create: Create, eventually: Callable[..., None]) -> None:
    a, b = create(POSTGRES, "JSONB", "UUID"), create(POSTGRES, "JSONB", "UUID")
    a.insert([*DOCUMENTS, "NULL"] * 100)
    first = Gossiper("tables", listen="127.0.0.1:0")
    replicator = a.replicate(first)
    with first:
        second = Gossiper("tables", listen="127.0.0.1:0", seeds=[first.endpoint])
        b.replicate(second)
        with second:
            eventually(lambda: a.dump() == b.dump(), "the new replica is filled", 60)
            b.execute("UPDATE t SET x = CASE WHEN x IS NULL THEN 'null'::jsonb END, updated_at = now()")
            eventually(lambda: a.dump() == b.dump(), "the update arrives", 60)
            assert replicator.repair().state is RepairState.COMPLETED
    assert a.execute("SELECT count(x), current_setting('TimeZone') FROM t") == [(100, "Asia/Kolkata")]
