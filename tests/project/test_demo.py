"""Runs the ``make demo`` command as a user would, but with fewer rows."""

import os
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

COMMAND = [sys.executable, "-m", "gossiper_tools.kvstore", "demo", "--rows", "3000", "--interval-seconds", "0.1"]


def test_demo_ends_with_identical_replicas_and_cleans_up(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    process = subprocess.run(COMMAND, capture_output=True, text=True, env=environment, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    *lines, last_line = process.stdout.splitlines()
    assert re.fullmatch(r"all replicas identical: 2,900 rows, 100 tombstones, root hash [0-9a-f]{32}", last_line)
    assert sum(line.startswith("UN ") for line in lines) == 5
    assert sum(line.startswith("DN ") for line in lines) == 1
    assert re.search(r"-> \S+ +Syn .*\n<- \S+ +Ack +(state|request) ", process.stdout)
    first_phi, *_, last_phi = map(float, re.findall(r": phi +([\d.]+)", process.stdout))
    assert first_phi < 8 <= last_phi
    roots = re.findall(r"node\d: root hash (\w+)", process.stdout)
    assert [last_line.endswith(root) for root in roots] == [True, True, False, True, True, True]
    levels = re.findall(r"level \d: (\d+) tree nodes compared, (\d+) differed", process.stdout)
    assert levels[0] == ("16", "16")
    assert all(int(below[0]) == 16 * int(above[1]) for above, below in pairwise(levels))
    assert len(lines) < 84, "the demo should stay short"
    assert [path for path in tmp_path.rglob("*") if not path.is_dir()] == [], "only the socket directory may remain"
