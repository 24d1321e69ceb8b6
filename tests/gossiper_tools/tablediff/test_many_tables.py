"""Tests the comparison of a whole database: its names, its deadlines, its costs and its output."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

import psycopg
import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff import DatabaseError, compare, repair
from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.connections import ConnectionPool
from gossiper_tools.tablediff.dialects.sqlite.database import Sqlite

P, M, S = "postgresql", "mariadb", "sqlite"
TABLES: Final = [f"create table {name} (id integer primary key)" for name in "tuv"]
Capture = pytest.CaptureFixture[str]


def read_outcomes(capsys: Capture) -> dict[str, str]:
    return {line["table"]: line["outcome"] for line in map(json.loads, capsys.readouterr().out.splitlines())}


def get_schema(url: str) -> str:
    return url.rpartition("%3D")[2]


@pytest.mark.parametrize("verb", [["compare"], ["repair", "--source=A"], ["watch"]])
def test_tables_are_scanned_concurrently_and_share_one_wait(
    new_database: NewDatabase, monkeypatch: pytest.MonkeyPatch, verb: list[str]
) -> None:
    a, b = new_database(S, *TABLES, *(f"insert into {name} values (1)" for name in "tuv")), new_database(S, *TABLES)
    pauses, barrier, diff_locally = list[float](), threading.Barrier(3, timeout=30), Sqlite.diff_locally

    def diff_together(*arguments: Any) -> Any:
        barrier.wait()
        return diff_locally(*arguments)

    monkeypatch.setattr(ConnectionPool, "pause", lambda _, seconds: pauses.append(seconds))
    monkeypatch.setattr(Sqlite, "diff_locally", diff_together)
    assert main([*verb, a, b, "--jobs=3", "--lag=7"]) == 3
    assert pauses == [7]


@pytest.mark.parametrize("verb", [["compare"], ["repair", "--source=A"]])
def test_summary_counts_each_outcome(new_database: NewDatabase, capsys: Capture, verb: list[str]) -> None:
    a, b = (new_database(S, *TABLES, "insert into t values (1)") for _ in "ab")
    run_sql(a, "insert into u values (1)", "create table w (id)")
    assert main([*verb, a, b, "--lag=0", "--where=id > 0"]) == 4
    assert capsys.readouterr().err.endswith("4 tables: 1 equal, 1 different, 1 undecided, 1 skipped\n")


def test_terminal_shows_progress_and_leaves_the_output_alone(new_database: NewDatabase) -> None:
    url, (reader, terminal), shown = new_database(S, *TABLES), os.openpty(), b""
    command = [sys.executable, "-m", "gossiper_tools.tablediff", "compare", url, url]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=terminal, env=os.environ | {"TERM": "xterm"}
    ) as process:
        os.close(terminal)
        with os.fdopen(reader, "rb", buffering=0) as screen, suppress(OSError):
            while data := screen.read(4096):
                shown += data
        assert process.communicate()[0].count(b"equal\n") == 3
    assert b"2/3" in shown


@pytest.mark.slow
def test_several_schemas_and_shadowed_tables_are_compared(new_database: NewDatabase, capsys: Capture) -> None:
    a, b, c, d = urls = [new_database(P, TABLES[0]) for _ in range(4)]
    run_sql(d, "insert into t values (1)")
    first, second, third, fourth = map(get_schema, urls)
    options = ["--lag=0", "--output=json"]
    assert main(["compare", a, b, f"--schema={first}={second}", f"--schema={third}={fourth}", *options]) == 3
    assert read_outcomes(capsys) == {f"{first}.t": "equal", f"{third}.t": "different"}
    assert main(["compare", f"{d},{third}", c, *options]) == 4
    assert read_outcomes(capsys) == {f"{third}.t": "equal", f"{fourth}.t": "skipped"}


@pytest.mark.parametrize("kind", [P, M, S])
@pytest.mark.parametrize("options", [[], ["--table=PlaylistTrack"]])
def test_similar_names_are_matched_and_reported(
    new_database: NewDatabase, capsys: Capture, kind: str, options: list[str]
) -> None:
    a = new_database(S, "create table PlaylistTrack (TrackId integer primary key)")
    b = new_database(kind, "create table playlist_track (track_id integer primary key)")
    assert main(["compare", a, b, *options]) == 0
    assert "PlaylistTrack=playlist_track, TrackId=track_id" in capsys.readouterr().out
    run_sql(b, "create table play_list_track (track_id integer primary key)")
    assert main(["compare", a, b, *options]) == 1


def test_csv_distinguishes_null_from_the_empty_string(new_database: NewDatabase, capsys: Capture) -> None:
    schema = "create table t (id integer primary key, x)"
    a, b = (new_database(S, schema, f"insert into t values (1, {value})") for value in ("null", "''"))
    main(["compare", a, b, "--lag=0", "--output=csv"])
    assert capsys.readouterr().out.splitlines()[1] == 't,1,changed,x,,""'


@pytest.mark.slow
@pytest.mark.parametrize("command", [["watch"], ["compare", "--timeout=5s"]])
def test_locked_table_does_not_silence_the_others(
    new_database: NewDatabase, capsys: Capture, command: list[str]
) -> None:
    a, b = new_database(P, *TABLES, "insert into u values (1)"), new_database(P, *TABLES)
    with psycopg.connect(b) as session:
        session.execute("lock table t")
        assert main([*command, a, b, "--lag=0", "--output=json"]) == 4
    assert read_outcomes(capsys) == {"t": "skipped", "u": "different", "v": "equal"}


@pytest.mark.slow
def test_deadline_holds_if_the_server_freezes(new_database: NewDatabase, eventually: Callable[..., None]) -> None:
    a, b = new_database(P, TABLES[0], "insert into t values (1)"), new_database(P, TABLES[0])
    find_scan = "select pid from pg_stat_activity where wait_event = 'PgSleep'"
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(compare, a, b, table="t", where="pg_sleep(9 * id)::text = ''", timeout_seconds=5)
        eventually(lambda: run_sql(a, find_scan))
        ((process_id,),) = run_sql(a, find_scan)
        os.kill(process_id, signal.SIGSTOP)
        try:
            with pytest.raises(DatabaseError, match="--timeout"):
                result.result(60)
        finally:
            os.kill(process_id, signal.SIGCONT)
    eventually(lambda: not run_sql(a, find_scan))


@pytest.mark.slow
@pytest.mark.parametrize("key", ["name", "number, name", "at, number"])
def test_rows_with_any_key_are_looked_up_by_index(new_database: NewDatabase, key: str) -> None:
    rows = ", ".join(
        f"(md5({number}), {number}, '2026-01-01' + interval {number} second, 0)" for number in range(5_000)
    )
    schema = f"create table t (name char(32), number int, at datetime, n int, primary key ({key}))"
    a, b = (new_database(M, schema, f"insert into t values {rows}", "analyze table t") for _ in "ab")
    run_sql(b, "update t set n = 1 where number = 7", "delete from t where number = 9", "set global userstat = 1")
    query = "select rows_read / 5000 from information_schema.table_statistics where table_schema = database()"
    run_sql(b, "flush table_statistics")
    assert len(compare(a, b, table="t", lag_seconds=0).rows) == 2
    assert round(run_sql(b, query)[0][0]) == 2
    assert repair(a, b, table="t", source="A", apply=True, lag_seconds=0).completed
    assert round(run_sql(b, query)[0][0]) == 2 + 3
