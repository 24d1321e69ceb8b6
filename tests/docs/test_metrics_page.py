"""Runs the program in docs/metrics.md."""

import pytest
from pages import find_code_blocks

pytestmark = pytest.mark.slow

PAGE = "metrics.md"


def test_program_registers_the_collector(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.1:0")
    (program,) = find_code_blocks(PAGE)
    exec(program, {})
    assert [capsys.readouterr().out] == find_code_blocks(PAGE, "text")
