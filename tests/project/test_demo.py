"""``make demo`` as a user runs it, with fewer rows."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

COMMAND = [sys.executable, "-m", "gossiper_tools.kvstore", "demo", "--rows", "3000", "--interval-seconds", "0.1"]


def test_the_demonstration_proves_what_it_says_and_leaves_nothing(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    ran = subprocess.run(COMMAND, capture_output=True, text=True, env=environment, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    *lines, last = ran.stdout.splitlines()
    assert re.fullmatch(r"all replicas identical: 2,900 rows, 100 tombstones, root hash [0-9a-f]{32}", last)
    assert sum(line.startswith("UN ") for line in lines) == 5
    assert sum(line.startswith("DN ") for line in lines) == 1
    assert [path for path in tmp_path.rglob("*") if not path.is_dir()] == [], "the folder of sockets may stay"
