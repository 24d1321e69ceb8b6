"""Checks the handwritten parts of docs/metrics.md. Its other tables are generated from the metric definitions."""

from __future__ import annotations

import re

import pytest
import yaml
from pages import find_code_blocks, read_page

from gossiper_tools.tablediff.cli.watch import watch_tables

PAGE = "metrics.md"


def test_program_registers_the_collector(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.1:0")
    (program,) = find_code_blocks(PAGE)
    exec(program, {})
    assert [capsys.readouterr().out] == find_code_blocks(PAGE, "text")


def test_scrape_job_targets_the_documented_address() -> None:
    (config,) = map(yaml.safe_load, find_code_blocks(PAGE, "yaml"))
    (target,) = config["scrape_configs"][0]["static_configs"][0]["targets"]
    assert f"http://{target}/metrics" in read_page(PAGE)


def test_all_table_comparison_metrics_are_listed() -> None:
    documented, exported = (
        set(re.findall(r"tablediff_\w+", text)) for text in (read_page(PAGE), watch_tables.epilog or "")
    )
    assert documented == exported
