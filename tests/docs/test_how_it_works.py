"""Tests that the tables in docs/how-it-works.md match the code."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest

from gossiper.core import application_states, messages
from gossiper.core.application_states import Status
from gossiper.core.dissemination import rumours
from gossiper.core.exchange import digests
from gossiper.core.identity import shadow

DOCUMENT = (Path(__file__).resolve().parents[2] / "docs" / "how-it-works.md").read_text()
STATUS_COLUMNS = ("status", "may become", "begins a generation", "dead", "stopped", "silent", "gone", "guest")


def parse_table(*header: str) -> list[list[str]]:
    """Find the table with the given header and return its rows as lists of cells."""
    rows = re.findall(rf"(?m)^\| {re.escape(' | '.join(header))} \|\n\|[-|]+\|\n((?:\|.*\|\n)+)", DOCUMENT)[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in rows.splitlines()]


def parse_statuses(text: str) -> frozenset[Status]:
    return frozenset(Status("" if word == "(none)" else word) for word in re.findall(r"[\w()]+", text))


def test_status_transitions_match_the_code() -> None:
    rows = {status: row for row in parse_table(*STATUS_COLUMNS) for status in parse_statuses(row[0])}
    assert {status: parse_statuses(row[1]) for status, row in rows.items()} == dict(application_states.TRANSITIONS)


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("begins a generation", application_states.INITIAL_STATUSES),
        ("dead", application_states.DEAD_STATUSES),
        ("stopped", application_states.STOPPED_STATUSES),
        ("silent", application_states.SILENT_STATUSES),
        ("gone", application_states.GONE_STATUSES),
        ("guest", application_states.GUEST_STATUSES),
    ],
)
def test_status_sets_match_the_code(column: str, expected: frozenset[Status]) -> None:
    column_index = STATUS_COLUMNS.index(column)
    marked = [parse_statuses(row[0]) for row in parse_table(*STATUS_COLUMNS) if row[column_index] == "yes"]
    assert frozenset().union(*marked) == expected


def test_liveness_transitions_match_the_code() -> None:
    code = [(start, end) for start, ends in messages.LIVENESS_TRANSITIONS.items() for end in ends]
    assert sorted((row[0], row[1]) for row in parse_table("from", "to", "when")) == sorted(code)


def test_digest_table_matches_the_module_docstring() -> None:
    lines = inspect.getdoc(digests) or ""
    rows = [re.split(r" {2,}", line) for line in re.findall(r"(?m)^\w.* {2,}\w.*$", lines)]
    assert parse_table(*rows[0]) == rows[1:]


def test_join_errors_match_the_code() -> None:
    # Join string literals that continue on the next line.
    source = re.sub(r'"\s*\n\s*f?"', "", inspect.getsource(shadow))
    verdicts = " ".join(row[1] for row in parse_table("what it finds", "verdict"))
    quotes = [text for text in re.findall(r"`([^`]+)`", verdicts) if " " in text]
    errors = re.findall(r'raise JoinError\(\s*f?"([^"]+)"', source)
    assert [error for error in errors if not any(text in error for text in quotes)] == []
    assert [text for text in quotes if text not in source] == []


def test_urgent_keys_match_the_code() -> None:
    sentence = re.search(r"passes on a change of (.*?),? and who", DOCUMENT)
    assert sentence is not None
    assert frozenset(re.findall(r"`(\w+)`", sentence[1])) == rumours.URGENT_KEYS
