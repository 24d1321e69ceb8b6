"""Tests the system tables of the examples, on SQLite and a real PostgreSQL."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from example_programs import EXAMPLES, Programs
from postgres import run_postgres
from releases import extract_last_release

from antientropy.replicas.system_table import read_store_id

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
    example = "sqlite_system_table.py" if kind == "sqlite3" else "sqlalchemy_system_table.py"
    create_table, barrier = runpy.run_path(str(EXAMPLES / example))["SystemTable"], threading.Barrier(8)

    def start(_: int) -> str:
        database: Any = location if kind == "sqlite3" else sa.create_engine(location, poolclass=sa.NullPool)
        barrier.wait(WAIT_SECONDS)
        table = create_table(database)
        barrier.wait(WAIT_SECONDS)
        return read_store_id(table, "shop")

    with ThreadPoolExecutor(barrier.parties) as executor:
        assert len(set(executor.map(start, range(barrier.parties)))) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_database_of_the_last_release_keeps_its_name_and_then_its_cluster(
    kind: str, location: str, tmp_path: Path, eventually: Callable[..., None]
) -> None:
    example = "sqlite_store.py" if kind == "sqlite3" else "sqlalchemy_table.py"
    (old := tmp_path / "release").mkdir()
    extract_last_release(old)
    stdin = "import os, runpy, sys; sys.stdin = open(os.pipe()[0]); sys.argv.pop(0)"  # The input must not end.
    run = f"{stdin}; runpy.run_path(sys.argv[0], run_name='__main__')"

    def read_name(root: Path) -> str:
        with ExitStack() as stack:
            programs = Programs(tmp_path, stack)
            node = programs.start(uuid.uuid4().hex, "-c", run, str(root / example), location)
            eventually(lambda: re.search(r" at 127.0.0.1:\d+", node.log), "the example has started", WAIT_SECONDS)
            endpoint = re.findall(r" at (127.0.0.1:\d+)", node.log)[0]
            command = [sys.executable, "-m", "gossiper_tools.nodetool", "-h", endpoint, "gossipinfo"]
            (name,) = re.findall(r"REPLICA_\w+:\d+:\w+,(.*)", subprocess.check_output(command, text=True, timeout=60))
            return str(name)

    assert read_name(old / "examples") == read_name(EXAMPLES) == read_name(EXAMPLES) == read_name(old / "examples")
    with ExitStack() as stack:
        node = Programs(tmp_path, stack).start("staging", example, location, GOSSIPER_CLUSTER_NAME="staging")
        assert node.process.wait(WAIT_SECONDS) == 1
        assert "belongs to the cluster" in node.log
