"""Tests that real processes exit after SIGTERM if their log is blocked, and that a late reader loses nothing."""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from gossiper_tools.kvstore.devcluster.children import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="sets the size of a pipe")]

WAIT_SECONDS_MAX = 60
APPLICATION = """
import atexit, pathlib, sys
kind, directory = sys.argv[1], pathlib.Path(sys.argv[2])
atexit.register((directory / "exited").touch)

import asyncio, logging, threading
from gossiper import AsyncGossiper, GossipConfig
from peerkit.logs import get_logger

class Blocked(logging.Handler):
    def emit(self, record):
        threading.Event().wait()

print("This line stays in the buffer until the exit.")
logging.basicConfig(level=logging.INFO, handlers=[Blocked() if kind == "handler" else logging.StreamHandler()])

async def log():
    await member.wait_joined()
    for number in range(300):
        get_logger("gossiper.test").info("record %d of the application's own thread", number)
    (directory / "ready").touch()

async def main():
    await member.start()
    await asyncio.gather(member.run_until_signal(), log())

member = AsyncGossiper(GossipConfig.local())
asyncio.run(main())
sys.exit(7)
"""


@contextmanager
def open_full_pipe() -> Iterator[tuple[int, int]]:
    reader, writer = os.pipe()
    try:
        os.write(writer, b"\n" * fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096))
        yield reader, writer
    finally:
        os.close(reader)
        os.close(writer)


@contextmanager
def run_python(*arguments: object, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen([sys.executable, *map(str, arguments)], env=environment, **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def terminate_when_ready(process: subprocess.Popen[bytes], directory: Path) -> int:
    wait_until((directory / "ready").exists, "the process has not started", WAIT_SECONDS_MAX)
    process.terminate()
    return process.wait(WAIT_SECONDS_MAX)


@pytest.mark.parametrize("kind", ["handler", "pipe"])
def test_application_exits_with_its_own_status_and_exit_functions(kind: str, tmp_path: Path) -> None:
    with (
        open_full_pipe() as (_, pipe),
        run_python("-c", APPLICATION, kind, tmp_path, stdout=pipe, stderr=pipe) as process,
    ):
        assert terminate_when_ready(process, tmp_path) == 7
    assert (tmp_path / "exited").exists()


def test_blocking_member_starts_and_exits_at_debug_level(tmp_path: Path) -> None:
    source = """
import logging, pathlib, sys
from gossiper import GossipConfig, Gossiper

def report(_):
    pathlib.Path(sys.argv[1], "ready").touch()

logging.basicConfig(level=logging.DEBUG, stream=sys.stdout)
member = Gossiper(GossipConfig.local())
member.run_periodically("report", report, interval_seconds=1)
member.run_until_signal()
"""
    with open_full_pipe() as (_, pipe), run_python("-c", source, tmp_path, stdout=pipe) as process:
        assert terminate_when_ready(process, tmp_path) == 0


def test_reader_that_starts_at_the_stop_gets_all_records(tmp_path: Path) -> None:
    source = APPLICATION.replace("range(300)", "range(3000)")  # These do not fit into a pipe.
    with run_python("-c", source, "pipe", tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        wait_until((tmp_path / "ready").exists, "the process has not started", WAIT_SECONDS_MAX)
        process.terminate()
        output, log = process.communicate(timeout=WAIT_SECONDS_MAX)
    assert log.count(b"own thread") == 3000
    assert b"in the buffer" in output


def test_kvstore_starts_and_exits(tmp_path: Path) -> None:
    addresses = ["--listen", "127.0.0.1:0", "--listen-clients", "127.0.0.1:0"]
    command = ["serve", "--data-dir", tmp_path / "data", "--ready-file", tmp_path / "ready", "--trace", *addresses]
    with (
        open_full_pipe() as (_, pipe),
        run_python("-m", "gossiper_tools.kvstore", *command, stdout=pipe, stderr=pipe) as process,
    ):
        assert terminate_when_ready(process, tmp_path) == 0


def test_gossiper_run_exits() -> None:
    command = ["-m", "gossiper", "run", "--cluster", "logs", "--listen", "127.0.0.1:0", "--log-level", "debug"]
    with open_full_pipe() as (_, pipe), run_python(*command, stdout=subprocess.PIPE, stderr=pipe) as process:
        assert process.stdout is not None
        assert b"started" in process.stdout.readline()
        process.terminate()
        assert process.wait(WAIT_SECONDS_MAX) == 0


def test_command_exits_if_another_library_and_its_own_error_are_blocked() -> None:
    source = """
import click, logging, sys
from peerkit.cli import configure_logging, run_command

def fail():
    logging.getLogger("library").warning("a record")
    raise click.ClickException("an error")

configure_logging("info", "text")
sys.exit(run_command(click.Command("node", callback=fail), "node", []) + 6)
"""
    with open_full_pipe() as (_, pipe), run_python("-c", source, stderr=pipe) as process:
        assert process.wait(WAIT_SECONDS_MAX) == 7
