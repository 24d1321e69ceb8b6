"""docs/how-it-works.md says what the code does: its tables are compared with it."""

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


def table(*header: str) -> list[list[str]]:
    """The cells of the table with this header."""
    rows = re.findall(rf"(?m)^\| {re.escape(' | '.join(header))} \|\n\|[-|]+\|\n((?:\|.*\|\n)+)", DOCUMENT)[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in rows.splitlines()]


def statuses(text: str) -> frozenset[Status]:
    return frozenset(Status("" if word == "(none)" else word) for word in re.findall(r"[\w()]+", text))


def test_the_statuses_and_their_transitions() -> None:
    rows = {status: row for row in table(*STATUS_COLUMNS) for status in statuses(row[0])}
    assert {status: statuses(row[1]) for status, row in rows.items()} == dict(application_states.TRANSITIONS)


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
def test_the_sets_of_statuses(column: str, expected: frozenset[Status]) -> None:
    at = STATUS_COLUMNS.index(column)
    marked = [statuses(row[0]) for row in table(*STATUS_COLUMNS) if row[at] == "yes"]
    assert frozenset().union(*marked) == expected


def test_the_transitions_of_liveness() -> None:
    code = [(start, end) for start, ends in messages.LIVENESS_TRANSITIONS.items() for end in ends]
    assert sorted((row[0], row[1]) for row in table("from", "to", "when")) == sorted(code)


def test_the_digest_table_is_that_of_the_code() -> None:
    lines = inspect.getdoc(digests) or ""
    rows = [re.split(r" {2,}", line) for line in re.findall(r"(?m)^\w.* {2,}\w.*$", lines)]
    assert table(*rows[0]) == rows[1:]


def test_the_refusals_of_a_start_are_those_of_the_code() -> None:
    # Texts that go on in the next line are one.
    source = re.sub(r'"\s*\n\s*f?"', "", inspect.getsource(shadow))
    verdicts = " ".join(row[1] for row in table("what it finds", "verdict"))
    texts = [text for text in re.findall(r"`([^`]+)`", verdicts) if " " in text]
    refusals = re.findall(r'raise JoinError\(\s*f?"([^"]+)"', source)
    assert [refusal for refusal in refusals if not any(text in refusal for text in texts)] == []
    assert [text for text in texts if text not in source] == []


def test_the_keys_that_everybody_passes_on() -> None:
    named = re.search(r"passes on a change of (.*?),? and who", DOCUMENT)
    assert named is not None
    assert frozenset(re.findall(r"`(\w+)`", named[1])) == rumours.URGENT_KEYS
