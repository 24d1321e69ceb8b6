"""Runs the commands in the README and the getting-started guide, as written and in order.

Only the ports, the gossip interval and the number of nodes are changed.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from pages import ROOT, find_code_blocks, read_page

from antientropy.cli.main import main as antientropy
from gossiper_tools.kvstore.cli import main as kvstore
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.nodetool.main import main as nodetool

README = read_page("README.md")
(PROGRAM,) = find_code_blocks("README.md")
PROGRAMS = {"kvstore": kvstore, "nodetool": nodetool, "antientropy": antientropy}


def start(arguments: list[str], directory: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, *arguments], cwd=directory, text=True, stdout=subprocess.PIPE, env=build_environment()
    )


def build_environment() -> dict[str, str]:
    """Return an environment in which programs outside the checkout can import its packages."""
    return {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the first output line that contains ``text``. Only the test's own timeout limits the wait."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if text in line:
            return line
    raise AssertionError(f"the process exited without printing {text!r} (output: {lines})")


def stop(process: subprocess.Popen[str], signal_number: int = signal.SIGINT) -> str:
    """Stop the process with a signal (SIGINT by default) and return its remaining output."""
    process.send_signal(signal_number)
    try:
        return process.communicate(timeout=30)[0]
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise


@pytest.mark.process
def test_embedding_example_tracks_membership(tmp_path: Path) -> None:
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
    program = PROGRAM.replace("7100-7119", f"{port}-{port + 19}")
    (tmp_path / "member.py").write_text(program)
    processes = []
    try:
        processes = [start(["member.py"], tmp_path) for _ in range(2)]
        for process in processes:
            read_until(process, "', '")  # The process lists both members.
        stop(processes[1], signal.SIGINT)
        assert processes[1].returncode == 0, "Ctrl-C must stop the program without a traceback"
        assert "', '" not in read_line(processes[0])
    finally:
        for process in processes:
            if process.poll() is None:
                stop(process)
            if process.stdout is not None:
                process.stdout.close()


def test_documented_make_targets_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    documents = README + read_page("CONTRIBUTING.md") + read_page("start.md")
    documented_targets = set(re.findall(r"(?:`|^)make ([a-z-]+)", documents, re.MULTILINE))
    assert {"cluster", "demo", "docs", "test", "bench"} <= documented_targets
    assert documented_targets <= targets


def test_documented_paths_exist() -> None:
    for row in re.findall(
        r"^\| (`.*?) \|", read_page("CONTRIBUTING.md").partition("## Where things are")[2], re.MULTILINE
    ):
        for path in re.findall(r"`([a-z]+/[^` ]*)`", row):
            assert (ROOT / path).exists(), path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Start the `make cluster` command on free ports, and yield the addresses of the first node."""
    directory = tmp_path_factory.mktemp("readme")
    (command,) = re.findall(r"kvstore (cluster .*) \$\(ARGS\)", (ROOT / "Makefile").read_text())
    (directory / "build").mkdir()
    options = ["--nodes", "3", "--base-port", "0", "--interval-seconds", "0.1", "--output", "json"]
    process = start(["-m", "gossiper_tools.kvstore", *shlex.split(command), *options], directory)
    try:
        addresses: dict[str, str] = json.loads(read_line(process))["nodes"][0]
        yield addresses
    finally:
        stop(process)


@pytest.mark.process
@pytest.mark.timeout(180)
@pytest.mark.parametrize("name", ["README.md", "start.md"])
def test_documented_commands_succeed_in_order(
    name: str,
    cluster: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: pytest.CaptureFixture[bytes],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVSTORE_NODE", cluster["clients"])
    outputs = {}
    for line in "".join(find_code_blocks(name, "console")).splitlines():
        program, *words = shlex.split(line)
        if program == "python":
            subprocess.run([sys.executable, ROOT / words[0]], check=True)
        if program not in PROGRAMS:
            assert line.startswith(("make ", "python ")) or line == "source .venv/bin/activate"
            continue
        if program == "nodetool":
            words = ["-p", cluster["admin"].rpartition(":")[2], *words]
            words = [cluster["peers"] if word.startswith("127.0.0.1:") else word for word in words]
        if program == "antientropy":
            words += ["--lag", "0"]
        status = PROGRAMS[program](words)
        out, err = capfdbinary.readouterr()
        assert status == (3 if line.startswith("antientropy compare") else 0), (
            f"{line!r} exited with status {status} (stderr: {err.decode()!r}, stdout: {out.decode()!r})"
        )
        outputs[line] = out
    assert outputs["nodetool status"].count(b"\nUN ") == 3
    assert outputs.get("kvstore get city", b"Paris\n") == b"Paris\n"
