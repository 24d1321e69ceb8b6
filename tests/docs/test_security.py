"""Each line of the threat model names a test that shows it."""

from __future__ import annotations

import re

from pages import ROOT, page


def test_every_line_of_the_threat_model_is_shown_by_a_test() -> None:
    tables = re.findall(r"(?ms)^\|[^\n]*\| shown by \|\n\|[-|]+\n(.*?)\n\n", page("SECURITY.md"))
    assert len(tables) == 3
    files = {path.relative_to(ROOT).as_posix(): path.read_text() for path in (ROOT / "tests").rglob("test_*.py")}
    written = {*files, *re.findall(r"(?m)^(?:async )?def (test_\w+)", "\n".join(files.values()))}
    for line in "\n".join(tables).splitlines():
        shown_by = line.rstrip("| ").rpartition("|")[2]
        names = re.findall(r"`(tests?[_/][\w./]+)`", shown_by)
        assert names or shown_by.strip() == "the same", line
        assert written.issuperset(names), line
