"""Tests the system tables and the triggers of the examples, on SQLite and a real PostgreSQL."""

import re
import runpy
import socket
import sqlite3
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from commands import call_nodetool
from example_programs import EXAMPLES, Programs
from polling import wait_until
from postgres import run_postgres
from releases import extract_last_release

from antientropy import SqlSystemTable
from antientropy.stores.system_table import read_store_id
from gossiper import Gossiper

pytestmark = pytest.mark.slow
WAIT_SECONDS = 120
KINDS = ["sqlite3", "sqlite", "postgresql"]


@pytest.fixture(scope="module")
def postgres_url() -> Iterator[str]:
    with run_postgres() as url:
        yield url


@pytest.fixture
def location(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return the path or the URL of an empty database."""
    if kind != "postgresql":
        return f"{'sqlite:///' if kind == 'sqlite' else ''}{tmp_path / 'a.db'}"
    url, name = request.getfixturevalue("postgres_url"), f"db_{uuid.uuid4().hex}"
    with sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as db:
        db.exec_driver_sql(f"CREATE DATABASE {name}")
    return str(url).replace("/postgres?", f"/{name}?")


@pytest.mark.parametrize("kind", KINDS)
def test_workers_that_start_together_get_one_id(kind: str, location: str) -> None:
    connect, barrier = runpy.run_path(str(EXAMPLES / "sqlalchemy_schema.py"))["connect"], threading.Barrier(8)

    def start(_: int) -> str:
        database: Any = location if kind == "sqlite3" else sa.create_engine(location, poolclass=sa.NullPool)
        table = SqlSystemTable(lambda: (sqlite3.connect if kind == "sqlite3" else connect)(database))
        barrier.wait(WAIT_SECONDS)
        return read_store_id(table, "shop")

    with ThreadPoolExecutor(barrier.parties) as executor:
        assert len(set(executor.map(start, range(barrier.parties)))) == 1


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    extract_last_release(directory := tmp_path_factory.mktemp("release"))
    return directory


def read_store_name(example: Path, location: str, directory: Path) -> str:
    """Run an example on the database at ``location``, and return the name of its store."""
    stdin = "import os, runpy, sys; sys.stdin = open(os.pipe()[0]); sys.argv.pop(0)"  # The input must not end.
    run = f"{stdin}; sys.path.insert(0, os.path.dirname(sys.argv[0])); runpy.run_path(sys.argv[0], run_name='__main__')"
    with ExitStack() as stack:
        node = Programs(directory, stack).start(uuid.uuid4().hex, "-c", run, str(example), location)
        wait_until(lambda: bool(re.search(r" at 127.0.0.1:\d+", node.log)), "the example is not running", WAIT_SECONDS)
        endpoint = re.findall(r" at (127.0.0.1:\d+)", node.log)[0]
        (name,) = re.findall(r"REPLICA_\w+:\d+:\w+,(.*)", call_nodetool("-h", endpoint, "gossipinfo").out)
        return str(name)


@pytest.mark.parametrize("kind", KINDS)
def test_database_with_the_table_store_id_keeps_its_name(kind: str, location: str, tmp_path: Path) -> None:
    example = "sqlite_store.py" if kind == "sqlite3" else "sqlalchemy_table.py"
    url = f"sqlite:///{location}" if kind == "sqlite3" else location
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as db:
        db.exec_driver_sql("CREATE TABLE store_id AS SELECT '5EED1d00' AS id")
    prefix = f"{socket.gethostname()}:{location}"
    if kind != "sqlite3":
        prefix = load_example()["build_store_name"](sa.make_url(url))
    assert read_store_name(EXAMPLES / example, location, tmp_path) == f"{prefix}:5EED1d00"


@pytest.mark.parametrize("kind", KINDS)
def test_database_of_the_last_release_keeps_its_name_and_its_cluster(
    kind: str, location: str, old: Path, tmp_path: Path
) -> None:
    example = "sqlite_store.py" if kind == "sqlite3" else "sqlalchemy_table.py"
    roots = old / "examples", EXAMPLES, EXAMPLES, old / "examples"
    assert len({read_store_name(root / example, location, tmp_path) for root in roots}) == 1
    with ExitStack() as stack:
        node = Programs(tmp_path, stack).start("staging", example, location, GOSSIPER_CLUSTER_NAME="staging")
        assert node.process.wait(WAIT_SECONDS) == 1
        assert "belongs to the cluster" in node.log


@pytest.mark.parametrize("kind", KINDS[1:])
def test_table_rejects_the_statements_that_a_repair_would_undo(kind: str, location: str) -> None:
    engine, key = sa.create_engine(location, poolclass=sa.NullPool), f"'{'a' * 32}'"
    for _ in range(2):
        runpy.run_path(str(EXAMPLES / "sqlalchemy_schema.py"))["create_notes"](engine, load_example()["notes"])

    def execute(statement: str) -> list[Any]:
        with engine.begin() as db:
            db.exec_driver_sql(statement)
            return list(db.exec_driver_sql("SELECT title FROM notes").scalars())

    old, stored, new = (f"'{year}-01-01 00:00:00.000000'" for year in (2020, 2021, 2022))
    insert = f"INSERT INTO notes (id, title, updated_at) VALUES ({key}, 'other', {{}})"
    execute(insert.format(stored).replace("other", "milk"))
    upsert = f"{insert} ON CONFLICT (id) DO UPDATE SET title = excluded.title, updated_at = excluded.updated_at"
    replace = insert.replace("INSERT", "REPLACE") if kind == "sqlite" else upsert
    for statement in [
        *("DELETE FROM notes", "UPDATE notes SET title = 'tea'", f"UPDATE notes SET updated_at = {old}"),
        *(f"UPDATE notes SET id = '{'b' * 32}', updated_at = {new}", upsert.format(old), replace.format(old)),
    ]:
        with pytest.raises(sa.exc.DBAPIError, match="a repair would undo this"):
            execute(statement)
    assert execute(f"{upsert.format(old)} WHERE excluded.updated_at > notes.updated_at") == ["milk"]  # A merge.
    assert execute(replace.format(new)) == ["other"]
    execute(f"UPDATE notes SET deleted = true, updated_at = {new.replace('2022', '2023')}")
    assert execute("DELETE FROM notes") == []


@pytest.mark.parametrize("kind", ["postgresql"])
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_truncate_is_rejected(location: str, old: Path, is_upgraded: bool, caplog: pytest.LogCaptureFixture) -> None:
    engine, notes = sa.create_engine(location, poolclass=sa.NullPool), load_example()["notes"]
    create_notes = runpy.run_path(str(EXAMPLES / "sqlalchemy_schema.py"))["create_notes"]
    if is_upgraded:
        runpy.run_path(str(old / "examples/sqlalchemy_schema.py"))["create_notes"](engine, notes)
        with engine.begin() as db:
            db.exec_driver_sql("DELETE FROM notes")
            create_notes(engine, notes)  # An open transaction does not block the start.
            db.exec_driver_sql("CREATE ROLE guest")
        create_notes(sa.create_engine(location, poolclass=sa.NullPool, connect_args={"options": "-crole=guest"}), notes)
        assert caplog.text.count("TRUNCATE is not") == 2
    for _ in range(2):
        create_notes(engine, notes)
    with pytest.raises(sa.exc.DBAPIError, match="a repair would undo this"), engine.begin() as db:
        db.exec_driver_sql("TRUNCATE notes")


def load_example() -> dict[str, Any]:
    return runpy.run_path(str(EXAMPLES / "sqlalchemy_table.py"))


def test_old_sqlite_is_refused_by_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3.dbapi2, "sqlite_version_info", (3, 34, 1))
    example = load_example()
    with pytest.raises(ValueError, match=r"SQLite 3\.35"):
        example["replicate_table"](Gossiper("tables"), sa.create_engine("sqlite://"), example["notes"], store="a")
