"""Tests that Ctrl-C during import, execution or exit prints one line, without a traceback, and exits with status 130.

A failure to write the output is reported in the same way, with status 1.
"""

import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
#: Runs a command like ``python -m``, and raises SIGINT when the given module is imported (or at exit, given "exit").
DRIVER = """
import atexit, os, runpy, signal, sys
moment, package = sys.argv.pop(1), sys.argv.pop(1)
interrupt = lambda: os.kill(os.getpid(), signal.SIGINT)
pending = {moment}
def audit_hook(event, arguments):
    if event == "import" and arguments[0] in pending:
        pending.clear()
        interrupt()
sys.addaudithook(audit_hook)
if moment == "exit":
    atexit.register(interrupt)
runpy.run_module(package, run_name="__main__", alter_sys=True)
"""
#: The package that implements each command.
PACKAGES = {"gossiper": "gossiper"} | {name: f"gossiper_tools.{name}" for name in ("kvstore", "nodetool")}
NODETOOL = ("nodetool", "status", "-p", "1", "--timeout", "1")
KVSTORE = ("kvstore", "get", "key", "--node", "127.0.0.1:1")
VERSION = ("gossiper", "--version")
RUN = ("gossiper", "run", "--cluster-name", "test", "--listen", "127.0.0.1:0")


def run_with_interrupt(moment: str, command: tuple[str, ...], *prefix: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*prefix, sys.executable, "-c", DRIVER, moment, PACKAGES[command[0]], *command[1:]],
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


@pytest.mark.parametrize(
    ("moment", "command"),
    [
        ("gossiper.cli.main", VERSION),
        ("click", VERSION),
        ("exit", VERSION),
        ("grpc", RUN),
        ("gossiper_tools.nodetool.main", NODETOOL),
        ("grpc", NODETOOL),
        ("exit", NODETOOL),
        ("gossiper_tools.kvstore.cli", KVSTORE),
        ("grpc", KVSTORE),
        ("exit", KVSTORE),
    ],
    ids=lambda value: value if isinstance(value, str) else " ".join(value[:2]),
)
def test_interrupt_is_reported_in_one_line(moment: str, command: tuple[str, ...]) -> None:
    result = run_with_interrupt(moment, command)
    lines = [line for line in result.stderr.splitlines() if line]  # click prints a newline after ^C.
    if moment == "exit" and len(lines) == 2:
        lines.pop(0)  # Drop the command's own connection error.
    assert len(lines) == 1, result.stderr
    assert re.fullmatch(rf"({command[0]}: )?interrupted", lines[0])
    assert result.returncode == 130


def test_ignored_sigint_stays_ignored() -> None:
    ignore_sigint = ("sh", "-c", "trap '' INT; exec \"$@\"", "sh")
    result = run_with_interrupt("click", VERSION, *ignore_sigint)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.startswith("gossiper, version ")


def test_external_sigint_interrupts_a_pending_request() -> None:
    """A real SIGINT, sent without the driver script, interrupts a command that is waiting for a response."""
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        silent_server.settimeout(50)
        command = [
            sys.executable,
            "-m",
            "gossiper_tools.nodetool",
            "status",
            "-p",
            str(silent_server.getsockname()[1]),
            "--timeout",
            "50",
        ]
        child = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, cwd=ROOT)
        try:
            with silent_server.accept()[0]:
                child.send_signal(signal.SIGINT)
                _, stderr = child.communicate(timeout=50)
        finally:
            child.kill()
            child.wait()
    assert (child.returncode, stderr) == (130, "nodetool: interrupted\n")


@pytest.mark.parametrize("command", ["nodetool help", "kvstore --version", "gossiper --version"])
def test_unwritable_output_is_reported_in_one_line(command: str) -> None:
    program, argument = command.split()
    result = subprocess.run(
        ["sh", "-c", f'exec "$0" -m {PACKAGES[program]} {argument} >/dev/full', sys.executable],
        stderr=subprocess.PIPE,
        text=True,
        check=False,
        cwd=ROOT,
    )
    (line,) = result.stderr.splitlines()
    assert result.returncode == 1
    assert line.startswith(f"{program}: ")
    assert "No space left on device" in line
