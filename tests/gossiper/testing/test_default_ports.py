"""A run of pytest that has not isolated itself still does not join a development server."""

from __future__ import annotations

import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from gossiper import Gossiper

TEST = """
import subprocess, sys
from gossiper import Gossiper

def test_ports():
    listen = Gossiper({name!r}).config.listen
    assert listen != {listen!r}
    worker = "from gossiper import Gossiper; print(Gossiper({name!r}).config.listen)"
    assert subprocess.check_output([sys.executable, "-c", worker], text=True).strip() == listen
"""


@pytest.mark.slow
def test_tests_and_their_subprocesses_share_other_ports(tmp_path: Path) -> None:
    name = uuid.uuid4().hex
    (tmp_path / "test_shop.py").write_text(TEST.format(name=name, listen=Gossiper(name).config.listen))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90, check=False)
    assert "1 passed" in result.stdout, result.stdout
