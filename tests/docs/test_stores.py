"""Runs the store contract against the store in docs/stores.md, and the program that uses that store."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from pages import find_code_blocks

pytestmark = pytest.mark.slow

STORE, CONTRACT, PROGRAM = find_code_blocks("stores.md")
MODULE = ModuleType("sqlite_store")
exec(STORE, vars(MODULE))
NAMESPACE: dict[str, Any] = {"__name__": __name__}
with patch.dict(sys.modules, sqlite_store=MODULE):
    exec(CONTRACT, NAMESPACE)
TestSqliteRowStore = NAMESPACE["TestSqliteRowStore"]


def test_sharded_node_runs_on_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "sqlite_store", MODULE)
    exec(PROGRAM.replace("GossipConfig(", "GossipConfig(interval_seconds=0.1, "), {})
    assert [capsys.readouterr().out] == find_code_blocks("stores.md", "text")
