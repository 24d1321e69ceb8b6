"""Runs the programs and commands in the README and the getting-started tutorial, and compares their output.

Only the ports, the intervals and the number of nodes are changed.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs
from page_runner import OpenPage, wait_for_output
from pages import ROOT, assert_output_matches, find_files, find_sessions

pytestmark = pytest.mark.slow

#: The path is relative to docs/, which has a README.md of its own.
README_PATH = "../README.md"
Eventually = Callable[..., None]


def test_toy_stores_copy_and_push_their_rows(tmp_path: Path, eventually: Eventually) -> None:
    path = tmp_path / "toy.py"
    path.write_text(find_files(README_PATH)["toy.py"])
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        first = programs.start("first", "-u", str(path), "city", "Paris")
        eventually(lambda: "city is Paris" in first.log, "the first store has its row")
        second = programs.start("second", "-u", str(path), "fruit", "pear")
        wait_for_output(dict(find_sessions(README_PATH))["python toy.py fruit pear"], lambda: second.log)
        eventually(lambda: "fruit is pear" in first.log, "the first store has the second row")
        second.process.send_signal(signal.SIGINT)
        assert second.process.wait(60) == 0, "Ctrl-C must stop the program without a traceback"


def test_second_member_sees_the_first_come_and_go(tmp_path: Path, eventually: Eventually) -> None:
    path = tmp_path / "shop.py"
    path.write_text(find_files(README_PATH)["shop.py"])
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        first = programs.start("first", "-u", str(path))
        second = programs.start("second", "-u", str(path))
        eventually(lambda: "is up" in first.log and "is up" in second.log, "both are members")
        first.process.send_signal(signal.SIGINT)
        assert first.process.wait(60) == 0, "Ctrl-C must stop the program without a traceback"
        wait_for_output(dict(find_sessions(README_PATH))["python shop.py"], lambda: second.log)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start the command of `make cluster` on free ports. It writes to ``terminal`` in ``tmp_path``."""
    (arguments,) = re.findall(r"kvstore cluster (.*) \$\(ARGS\)", (ROOT / "Makefile").read_text())
    options = [*arguments.split(), "--base-port", "0", "--interval-seconds", "0.1"]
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


def test_killed_node_is_explained_and_repaired(
    cluster: subprocess.Popen[bytes],
    tmp_path: Path,
    open_page: OpenPage,
    eventually: Eventually,
) -> None:
    guide, terminal = open_page("start.md"), tmp_path / "terminal"
    eventually(lambda: "Ctrl-C" in terminal.read_text(), "the cluster has started", 120)
    assert_output_matches(guide.take("make cluster")[1], terminal.read_text())
    nodes = re.findall(r"(?m)^ +node\d +(\S+) +(\S+)$", terminal.read_text())
    guide.substitutions = {"127.0.0.1:7002": nodes[2][0], "127.0.0.1:9044": nodes[2][1]}
    guide.default_options = {"kvstore": ["--node", nodes[0][1]], "nodetool": ["-p", nodes[0][0].rpartition(":")[2]]}
    assert cluster.stdin is not None

    status_command, all_up = guide.take("nodetool status")
    wait_for_output(all_up, lambda: guide.execute(status_command)[1])
    cluster.stdin.write(b"kill node3\n")
    guide.run("nodetool why", retry=True)
    put_output = guide.run("kvstore put", exact=True)
    guide.run("kvstore get", exact=True)

    cluster.stdin.write(b"start node3\n")
    guide.run("--consistency local", exact=True, status=1, retry=True)
    assert "node3 is starting" in terminal.read_text(), "a repair right after the confirmation would skip the node"
    readme = open_page(README_PATH)
    assert guide.execute(readme.take("--wait-alive")[0])[0] == 0
    repair_output = guide.run("nodetool repair")
    assert re.search(r"Rows streamed +: 1\n", repair_output)
    guide.run("--consistency local", exact=True)

    # The README shows two of the same steps.
    assert_output_matches(readme.take("kvstore put")[1], put_output)
    assert_output_matches(readme.take("nodetool repair")[1], repair_output)
