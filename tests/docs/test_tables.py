"""Tests that run the commands and the program in docs/tables.md, and compare the output with its screenshot."""

from __future__ import annotations

import re
import sys
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest

from scripts.picture import DOCS, run


@pytest.mark.process
def test_tutorial_repairs_the_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = tmp_path / "antientropy"  # A wrapper that skips the wait for lagging replicas.
    command.write_text(f'#!/bin/sh\nverb=$1\nshift\nexec {sys.executable} -m antientropy $verb --lag 0 "$@"\n')
    command.chmod(0o755)
    monkeypatch.setenv("PYTHONPATH", str(DOCS.parent))
    outputs = [output for line, output in run(tmp_path) if line.startswith("antientropy")]
    assert "orders: 3 rows in A, 2 in B; 1 changed, 1 only in A" in outputs[0]
    assert "nothing was changed; with --apply: 1 inserted, 1 updated" in outputs[1]
    assert outputs[2:] == ["orders: equal now: 1 inserted, 1 updated, 0 deleted\n", "orders: 3 rows, equal\n"]

    picture = "".join("".join(ET.fromstring((DOCS / "tables.svg").read_text()).itertext()).split())
    for output in (outputs[0], *outputs[2:]):
        for line in re.sub(r"\x1b\[\d*m", "", output).splitlines():
            assert "".join(line.split()) in picture, "tables.svg is stale: run `python -m scripts.picture`"

    (program,) = re.findall(r"```python\n(.*?)```", (DOCS / "tables.md").read_text(), re.DOTALL)
    monkeypatch.chdir(tmp_path)
    exec(program, {})
    assert capsys.readouterr().out == "True 0 []\n"
