"""Tests that the threat model in SECURITY.md cites existing tests."""

from __future__ import annotations

import re

from pages import ROOT, read_page


def test_every_threat_cites_an_existing_test() -> None:
    tables = re.findall(r"(?ms)^\|[^\n]*\| shown by \|\n\|[-|]+\n(.*?)\n\n", read_page("SECURITY.md"))
    assert len(tables) == 3
    files = {path.relative_to(ROOT).as_posix(): path.read_text() for path in (ROOT / "tests").rglob("test_*.py")}
    existing_tests = {*files, *re.findall(r"(?m)^(?:async )?def (test_\w+)", "\n".join(files.values()))}
    for line in "\n".join(tables).splitlines():
        shown_by = line.rstrip("| ").rpartition("|")[2]
        names = re.findall(r"`(tests?[_/][\w./]+)`", shown_by)
        assert names or shown_by.strip() == "the same", line
        assert existing_tests.issuperset(names), line
