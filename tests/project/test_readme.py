"""Runs the programs and commands in the README and the getting-started tutorial, and compares their output.

Only the ports, the intervals and the number of nodes are changed.
"""

from __future__ import annotations

import os
import re
import runpy
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs
from page_scripts import Scripts, find_files, find_sessions, wait_for_output
from pages import ROOT, assert_output_matches

from gossiper_tools.kvstore.cli import main as kvstore
from gossiper_tools.nodetool.main import main as nodetool
from gossiper_tools.tablediff.cli.main import main as tablediff

#: The path is relative to docs/, which has a README.md of its own.
README_PATH = "../README.md"
Eventually = Callable[..., None]


def select_steps(page: str, *prefixes: str) -> list[tuple[str, str]]:
    """Return the commands of ``page`` that start with one of ``prefixes``, each with its documented output."""
    return [step for step in find_sessions(page) if step[0].startswith(prefixes)]


MEMBER_STEPS = select_steps(README_PATH, "python member.py")
TABLE_STEPS = select_steps(README_PATH, "python examples/", "tablediff ")
REPAIR_STEPS = select_steps(README_PATH, "kvstore ", "nodetool ")
CLUSTER_STEPS = select_steps("start.md", "make cluster", "kvstore ", "nodetool ")
REPORT_STEPS = select_steps("start.md", "python report.py")


@pytest.mark.process
def test_second_member_takes_over_the_leadership(tmp_path: Path, eventually: Eventually) -> None:
    path = tmp_path / "member.py"
    path.write_text(find_files(README_PATH)["member.py"])
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        first = programs.start("first", "-u", str(path))
        eventually(lambda: "token" in first.log, "the first member leads")
        second = programs.start("second", "-u", str(path))
        eventually(lambda: "is up" in second.log and "token" in second.log, "the second member knows the leader")
        first.process.send_signal(signal.SIGINT)
        assert first.process.wait(60) == 0, "Ctrl-C must stop the program without a traceback"

        eventually(lambda: "I am" in second.log and "is down" in second.log, "the first member is down")
        (endpoint,) = re.findall(r"I am (\S+)", second.log)
        eventually(lambda: f"{endpoint} is the scheduler" in second.log, "the second member leads")
        ((_, documented),) = MEMBER_STEPS
        for line in documented.splitlines():  # Liveness and leadership can change in either order.
            wait_for_output(f"...\n{line}\n...", lambda: second.log)


def test_report_moves_to_the_second_member(monkeypatch: pytest.MonkeyPatch) -> None:
    (_, before), (_, after) = REPORT_STEPS
    with ExitStack() as exit_stack:
        scripts = Scripts("start.md", monkeypatch, exit_stack)
        scripts.files["report.py"] = scripts.files["report.py"].replace("interval_seconds=5", "interval_seconds=0.2")
        first = scripts.start("report.py")
        wait_for_output(f"{before.splitlines()[0]}\n...", lambda: first.output)
        second = scripts.start("report.py")
        wait_for_output(f"...\n{before.splitlines()[-1]}\n...", lambda: first.output)
        first.stop()
        wait_for_output(f"...\n{after}...", lambda: second.output)


def test_tables_are_compared_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (create, _), *steps = TABLE_STEPS
    runpy.run_path(str(ROOT / create.removeprefix("python ")))
    for (command, documented), status in zip(steps, (3, 0), strict=True):
        assert tablediff([*shlex.split(command)[1:], "--lag", "0"]) == status
        assert_output_matches(documented, "".join(capfd.readouterr()), exact=True)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start the command of `make cluster` with three nodes on free ports. It writes to ``terminal`` in ``tmp_path``."""
    options = ["--nodes", "3", "--base-port", "0", "--interval-seconds", "0.1"]
    with (
        (tmp_path / "terminal").open("wb") as terminal,
        subprocess.Popen(
            [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", *options],
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=terminal,
            stderr=terminal,
        ) as process,
    ):
        yield process
        process.send_signal(signal.SIGINT)


def omit_last_two_nodes(documented: str) -> str:
    """Remove the lines about node4 and node5, which the test does not start."""
    return re.sub(r"(?m)^.*127\.0\.0\.1:700[34].*\n", "", documented)


@pytest.mark.process
@pytest.mark.timeout(180)
def test_killed_node_is_explained_and_repaired(
    cluster: subprocess.Popen[bytes],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    eventually: Eventually,
) -> None:
    start, status, why, put, get, get_missing, repair, get_repaired = CLUSTER_STEPS
    terminal = tmp_path / "terminal"
    eventually(lambda: "Ctrl-C" in terminal.read_text(), "the cluster has started", 120)
    assert_output_matches(omit_last_two_nodes(start[1]), terminal.read_text())
    nodes = re.findall(r"(?m)^ +node\d +(\S+) +(\S+) +(\d+)$", terminal.read_text())
    addresses = {"127.0.0.1:7002": nodes[2][0], "127.0.0.1:9044": nodes[2][1]}
    monkeypatch.setenv("KVSTORE_NODE", nodes[0][1])
    outputs = {}

    def run(command: str) -> str:
        program, *words = (addresses.get(word, word) for word in shlex.split(command))
        _ = kvstore(words) if program == "kvstore" else nodetool(["-p", nodes[0][2], *words])
        outputs[command] = "".join(capfd.readouterr())
        return outputs[command]

    def enter(command: str) -> None:
        assert cluster.stdin is not None
        cluster.stdin.write(f"{command}\n".encode())

    wait_for_output(omit_last_two_nodes(status[1]), lambda: run(status[0]))
    enter("kill node3")
    wait_for_output(why[1], lambda: run(why[0]))
    for command, documented in (put, get):
        assert_output_matches(documented, run(command), exact=True)

    enter("start node3")
    wait_for_output(get_missing[1], lambda: run(get_missing[0]), exact=True)
    assert "node3 is starting" in terminal.read_text(), "a repair right after the confirmation would skip the node"
    wait_for_output(omit_last_two_nodes(status[1]), lambda: run(status[0]))
    assert_output_matches(repair[1], run(repair[0]))
    assert re.search(r"Rows streamed +: 1\n", outputs[repair[0]])
    assert_output_matches(get_repaired[1], run(get_repaired[0]), exact=True)

    # The README shows two of the same steps.
    for command, documented in REPAIR_STEPS:
        assert_output_matches(documented, outputs[command])
