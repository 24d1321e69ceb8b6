"""Runs both SQL examples as real processes, on a database that rejects the row of its peer."""

import os
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from commands import call_nodetool
from example_programs import EXAMPLES, Programs
from polling import wait_until

pytestmark = pytest.mark.slow
WAIT_SECONDS = 60


@pytest.mark.parametrize("flags", [[], ["--serve-stale"]])
@pytest.mark.parametrize(
    ("example", "scheme", "table", "columns", "version"),
    [
        ("sqlite_store.py", "", "kv", "key TEXT PRIMARY KEY, version INTEGER", 1),
        ("sqlalchemy_table.py", "sqlite:///", "notes", "id TEXT PRIMARY KEY, updated_at DATETIME", "2020-01-01"),
    ],
)
def test_store_that_rejects_a_row_is_ready_only_with_the_flag(
    tmp_path: Path,
    *,
    example: str,
    scheme: str,
    table: str,
    columns: str,
    version: object,
    flags: list[str],
) -> None:
    for name in "old", "new":
        with closing(sqlite3.connect(tmp_path / name)) as db, db:
            db.execute(f"CREATE TABLE {table} ({columns}, value TEXT UNIQUE)")
            db.execute(f"INSERT INTO {table} VALUES (?, ?, 'clash')", [name, version])

    with ExitStack() as stack:
        programs = Programs(tmp_path, stack)
        old_port, new_port = programs.port(), programs.port()

        def start(name: str, port: int, *options: str) -> None:
            addresses = {"GOSSIPER_LISTEN": f"127.0.0.1:{port}", "GOSSIPER_SEEDS": f"127.0.0.1:{old_port}"}
            command = [sys.executable, str(EXAMPLES / example), f"{scheme}{tmp_path / name}", *options]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, env=os.environ | addresses)
            stack.enter_context(process)
            stack.callback(process.kill)

        def query(port: int, name: str) -> Any:
            result = call_nodetool("-p", str(port), name, "--output", "json")
            return {} if result.status else result.json

        def has_tried() -> bool:
            info = query(new_port, "info")
            return bool(info.get("serving")) if flags else "rejected" in (info.get("health_reason") or "")

        start("old", old_port)
        wait_until(lambda: query(old_port, "info").get("serving"), "the old store is ready", WAIT_SECONDS)
        start("new", new_port, *flags)
        wait_until(has_tried, "the copy has failed", WAIT_SECONDS)
        (filling,) = query(new_port, "status")["filling_stores"]
        assert f"{tmp_path / 'new'}:" in filling["store"]
        assert query(new_port, "info")["serving"] is bool(flags)
