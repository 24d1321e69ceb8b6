"""Tests that signals leave no query running, and that errors do not repeat the passwords in the arguments."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable

import click
import pytest
from sql_servers import NewDatabase, run_sql

from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.cli.process import run

ORDERS = ("create table orders (id integer primary key)", "insert into orders values (1), (2)")
#: For each server, a slow condition and a query for the sessions that are evaluating it.
SLOW_SCANS = {
    "postgresql": (
        "pg_sleep(100)::text = ''",
        "select 1 from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep'",
    ),
    # Unlike sleep(), benchmark() does not notice that the client has gone.
    "mariadb": (
        "benchmark(1000000000, sha2(id, 256)) = 0",
        "select 1 from information_schema.processlist where db = database() and info like '%bench' 'mark(%'",
    ),
}


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.parametrize("kind", SLOW_SCANS)
@pytest.mark.parametrize(
    ("verb", "stop_signal"), [("compare", signal.SIGTERM), ("repair", signal.SIGHUP), ("watch", signal.SIGHUP)]
)
def test_signal_cancels_the_queries(
    new_database: NewDatabase, kind: str, verb: str, stop_signal: signal.Signals
) -> None:
    urls = new_database(kind, *ORDERS), new_database(kind, *ORDERS)
    condition, active_query = SLOW_SCANS[kind]
    command = [sys.executable, "-m", "gossiper_tools.tablediff", verb, *urls, "--table", "orders", "--where", condition]
    command += ["--source", "A"] if verb == "repair" else []
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may be running under nohup.
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        signal.signal(signal.SIGHUP, previous)
        try:
            _wait_until(lambda: all(run_sql(url, active_query) for url in urls))
            process.send_signal(stop_signal)
            _, errors = process.communicate(timeout=20)
        finally:
            process.kill()
    expected = (0, 0) if verb == "watch" else (128 + stop_signal, 1)
    assert (process.returncode, len(errors.splitlines())) == expected, errors
    _wait_until(lambda: not any(run_sql(url, active_query) for url in urls))


def test_repeated_signal_does_not_interrupt_the_cleanup_and_handlers_are_restored() -> None:
    steps = []

    @click.command()
    def command() -> None:
        signal.raise_signal(signal.SIGHUP)
        steps.append("ignored")
        try:
            signal.raise_signal(signal.SIGTERM)
        except KeyboardInterrupt:
            signal.raise_signal(signal.SIGTERM)
            steps.append("cleaned up")
            raise

    terminate_handler, hangup_handler = signal.getsignal(signal.SIGTERM), signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert run(command, []) == 143
        assert signal.getsignal(signal.SIGTERM) is terminate_handler
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, hangup_handler)
    assert steps == ["ignored", "cleaned up"]


@pytest.mark.parametrize(
    "address",
    [
        "postgresql://app:Zqxj@127.0.0.1:1/shop",
        "mysql://app:Zqxj/'\"\\  Zqxj@127.0.0.1:1/shop",
        "host=127.0.0.1 password=Zqxj",
        "app:Zqxj@tcp(127.0.0.1)/shop",
    ],
)
@pytest.mark.parametrize(
    "template",
    [
        "{}",
        "compare {db} {db} {}",
        "compare {db} {db} --lag {}",
        "compare {db} {db} --output={}",
        "compare {db} {db} --table {}",
        "compare {db} {}",
        "repair {db} {db} --table orders --source {}",
        "watch {db} {db} --table orders --every {}",
        "watch {db} {db} --table orders --metrics {}",
        "watch {db} {db} --table orders --webhook {}",
    ],
)
def test_errors_do_not_repeat_a_password(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], template: str, address: str
) -> None:
    url = new_database("sqlite", *ORDERS)
    assert main([word.format(address, db=url) for word in template.split()]) in {1, 2}
    captured = capsys.readouterr()
    assert captured.err
    assert "zqxj" not in (captured.out + captured.err).lower()


def test_shell_completion_sees_the_subcommands(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_TABLEDIFF_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "tablediff wat")
    monkeypatch.setenv("COMP_CWORD", "1")
    assert main([]) == 0
    assert "watch" in capsys.readouterr().out
