"""Checks that CONTRIBUTING.md names only files, identifiers and limits that exist."""

from __future__ import annotations

import re

import pytest
from pages import ROOT, read_page

TEXT = read_page("CONTRIBUTING.md")


def test_paths_exist() -> None:
    paths = re.findall(r"[`\"]((?:antientropy|gossiper|gossiper_tools|peerkit|proto|scripts|tests)/[\w/.*]*)", TEXT)
    assert paths
    assert [path for path in paths if not any(ROOT.glob(path))] == []


def test_identifiers_exist_in_the_cited_files() -> None:
    references = re.findall(r"`(\w+)`(?: and `(\w+)`)? (?:in|of|from) `([\w/]+\.py)`", TEXT)
    assert references
    for *names, path in references:
        assert set(filter(None, names)) <= set(re.findall(r"\w+", (ROOT / path).read_text())), path


def test_documented_timeout_matches_the_configuration(pytestconfig: pytest.Config) -> None:
    assert f"times out after {pytestconfig.getini('timeout')} s" in TEXT
