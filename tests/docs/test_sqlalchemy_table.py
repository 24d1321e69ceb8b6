"""Runs examples/sqlalchemy_table.py as real processes on SQLite, and accesses their databases with plain SQL."""

import re
import runpy
import socket
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from example_programs import EXAMPLES, Program, Programs
from pages import read_page

from gossiper import Gossiper

pytestmark = pytest.mark.slow
Eventually = Callable[..., None]
WAIT_SECONDS = 60
EXAMPLE = runpy.run_path(str(EXAMPLES / "sqlalchemy_table.py"))
NOW = "strftime('%Y-%m-%d %H:%M:%f000', 'now')"
NEXT_VERSION = f"max({NOW}, strftime('%Y-%m-%d %H:%M:%f000', updated_at, '+0.001 seconds'))"
#: Runs the example without automatic repairs, so that only a push can deliver a row.
WITHOUT_REPAIRS = """
import functools, sqlalchemy_table as example
example.Replicator = functools.partial(example.Replicator, interval_seconds=None)
example.main()
"""


class Database:
    def __init__(self, path: Path) -> None:
        self.path, self.url = path, f"sqlite:///{path}"

    def create_table(self) -> None:
        EXAMPLE["notes"].create(sa.create_engine(self.url, poolclass=sa.NullPool))

    def execute(self, statement: str, *parameters: object) -> list[Any]:
        with closing(sqlite3.connect(self.path, timeout=WAIT_SECONDS)) as db, db:
            return db.execute(statement, parameters).fetchall()

    def insert(self, title: str, *, body: str = "NULL", due_at: str = "NULL", updated_at: str = NOW) -> None:
        """Insert a note. The keyword arguments are SQL expressions."""
        values = f"lower(hex(randomblob(16))), ?, {body}, {due_at}, {updated_at}"
        self.execute(f"INSERT INTO notes (id, title, body, due_at, updated_at) VALUES ({values})", title)

    def read_rows(self) -> list[Any]:
        return self.execute("SELECT * FROM notes ORDER BY id")

    def read_titles(self) -> set[str]:
        return {title for (title,) in self.execute("SELECT title FROM notes")}


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    with ExitStack() as exit_stack:
        yield Programs(tmp_path, exit_stack)


@pytest.fixture
def databases(tmp_path: Path) -> tuple[Database, Database]:
    return Database(tmp_path / "a.db"), Database(tmp_path / "b.db")


def wait_for_port(program: Program, eventually: Eventually) -> str:
    pattern = re.compile(r"^serving .* at \S+:(\d+)$", re.MULTILINE)
    eventually(lambda: pattern.search(program.log), "the example prints its endpoint", WAIT_SECONDS)
    return str(pattern.findall(program.log)[0])


def run_nodetool(programs: Programs, port: str, command: str) -> int:
    nodetool = programs.start("nodetool", "-m", "gossiper_tools.nodetool", "-p", port, *command.split())
    return nodetool.process.wait(WAIT_SECONDS)


def start_without_repairs(programs: Programs, eventually: Eventually, *databases: Database) -> list[Program]:
    nodes = []
    for number, database in enumerate(databases):
        nodes.append(programs.start(f"node{number}", "-c", WITHOUT_REPAIRS, database.url))
        wait_for_port(nodes[-1], eventually)
    for node in nodes:
        assert run_nodetool(programs, wait_for_port(node, eventually), f"status --wait-alive {len(nodes)}") == 0
    return nodes


def test_new_replica_is_filled_at_its_start(
    programs: Programs, databases: tuple[Database, Database], eventually: Eventually
) -> None:
    a, b = databases
    a.create_table()
    for number in range(20):  # These are too old for a poll.
        a.insert(f"café {number}", due_at=NOW, updated_at=f"'2020-01-01 10:00:00.{number:06}'")
    wait_for_port(programs.start("a", "sqlalchemy_table.py", a.url), eventually)
    node = programs.start("b", "sqlalchemy_table.py", b.url)
    port = wait_for_port(node, eventually)
    eventually(lambda: b.read_rows() == a.read_rows(), "the new replica has all rows")
    assert b.execute("PRAGMA journal_mode") == [("wal",)]
    assert run_nodetool(programs, port, "repair --validate --exit-code") == 0
    node.process.terminate()
    assert node.process.wait(WAIT_SECONDS) == 0
    assert "Traceback" not in node.log


def test_plain_sql_arrives_without_a_repair(
    programs: Programs, databases: tuple[Database, Database], eventually: Eventually
) -> None:
    a, b = databases
    first_worker, _, node = start_without_repairs(programs, eventually, a, a, b)
    a.execute(re.findall(r"```sql\n(.*?)```", read_page("sql-tables.md"), re.DOTALL)[0])
    eventually(lambda: b.read_rows() == a.read_rows(), "the insert arrives")
    b.execute(f"UPDATE notes SET title = 'tea', body = NULL, updated_at = {NEXT_VERSION}")
    eventually(lambda: a.read_rows() == b.read_rows(), "the update arrives")
    first_worker.process.terminate()
    assert first_worker.process.wait(WAIT_SECONDS) == 0
    a.execute(f"UPDATE notes SET deleted = true, updated_at = {NEXT_VERSION}")
    eventually(lambda: b.read_rows() == a.read_rows(), "the other worker pushes the deletion")
    assert b.execute("SELECT title, body, deleted FROM notes") == [("tea", None, 1)]
    assert run_nodetool(programs, wait_for_port(node, eventually), "repair --validate --exit-code") == 0


def test_older_version_does_not_overwrite_a_newer_one(
    programs: Programs, databases: tuple[Database, Database], eventually: Eventually
) -> None:
    a, b = databases
    start_without_repairs(programs, eventually, a, b)

    def wait_for_pushes(source: Database, target: Database) -> None:
        for _ in range(2):  # The second marker is found by a later poll than all earlier writes.
            source.insert("marker")
            eventually(lambda: len(target.read_rows()) == len(source.read_rows()), "the marker arrives")

    a.insert("newer", updated_at="'2999-01-01 00:00:00.000002'")
    wait_for_pushes(a, b)
    wait_for_pushes(b, a)  # The echo would undo the update before it is pushed.
    a.execute("DROP TRIGGER notes_update")  # It would reject the statement.
    a.execute("UPDATE notes SET title = 'older', updated_at = '2999-01-01 00:00:00.000001' WHERE title = 'newer'")
    wait_for_pushes(a, b)
    assert b.read_titles() == {"newer", "marker"}


def test_invalid_rows_and_an_outage_do_not_stop_the_pushes(
    programs: Programs, databases: tuple[Database, Database], eventually: Eventually
) -> None:
    a, b = databases
    node, _ = start_without_repairs(programs, eventually, a, b)
    a.insert("too large", body="hex(zeroblob(300000))")
    a.insert("not UTF-8", body="CAST(x'ff' AS TEXT)")
    a.insert("not a time", due_at="'tomorrow'")
    a.insert("not a version", updated_at="'2999-13-45 00:00:00.000000'")
    a.insert("valid")
    eventually(lambda: b.read_titles() == {"valid"}, "the valid row arrives")
    a.execute("ALTER TABLE notes RENAME TO hidden")
    a.execute(f"UPDATE hidden SET title = 'changed', updated_at = {NEXT_VERSION} WHERE title = 'valid'")
    eventually(lambda: node.log.count("cannot poll") > 12, "the outage outlasts the commit window", WAIT_SECONDS)
    a.execute("ALTER TABLE hidden RENAME TO notes")
    eventually(lambda: b.read_titles() == {"changed"}, "the write during the outage arrives")
    assert node.log.count("cannot push") == 4


@pytest.mark.parametrize("time", ["2026-01-01 10:00:00", "2026-01-01 10:00:00.123", "2026-01-01T10:00:00.123456"])
def test_sqlite_rejects_a_version_that_would_compare_wrongly(tmp_path: Path, time: str) -> None:
    database = Database(tmp_path / "a.db")
    database.create_table()
    with pytest.raises(sqlite3.IntegrityError, match="CHECK"):
        database.insert("milk", updated_at=f"'{time}'")


@pytest.mark.parametrize("key", ["INTEGER PRIMARY KEY", "INTEGER PRIMARY KEY AUTOINCREMENT"])
def test_existing_table_with_auto_increment_is_rejected(programs: Programs, tmp_path: Path, key: str) -> None:
    database = Database(tmp_path / "a.db")
    database.execute(f"CREATE TABLE notes (id {key}, title TEXT, updated_at DATETIME)")
    node = programs.start("a", "sqlalchemy_table.py", database.url)
    assert node.process.wait(WAIT_SECONDS) == 1
    (line,) = node.log.splitlines()
    assert "auto-increment" in line


def test_rowid_alias_is_rejected_although_it_is_declared_without_auto_increment() -> None:
    table = sa.Table("notes", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True, autoincrement=False))
    with pytest.raises(ValueError, match="auto-increment"):
        EXAMPLE["replicate_table"](Gossiper("tables"), sa.create_engine("sqlite://"), table, store="a")


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("postgresql://app:secret@db.example.com/shop", "db.example.com:5432/shop"),
        ("postgresql://app:secret@localhost:5433/shop", "here:localhost:5433/shop"),
        ("postgresql://127.0.0.1/shop?password=secret", "here:127.0.0.1:5432/shop"),
        ("postgresql:///shop?host=/run/postgresql&port=5433", "here:/run/postgresql:5433/shop"),
        ("sqlite:///a.db", "here:{directory}/a.db"),
    ],
)
def test_store_name_identifies_the_database(url: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "here")
    assert EXAMPLE["build_store_name"](sa.make_url(url)) == name.format(directory=Path.cwd())
