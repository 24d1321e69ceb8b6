"""Tests that the worked example and the tables in docs/how-it-works.md match the code."""

from __future__ import annotations

import inspect
import re
from random import Random

import pytest
from compact_pairs import NOW, WALL, A, B, build_first_syn, get_known_states, push_states, run_exchange, time_after
from pages import ROOT, find_code_blocks, read_page

from gossiper.core import application_states, messages
from gossiper.core.application_states import Status
from gossiper.core.dissemination import rumours
from gossiper.core.effects import RoundDue
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.exchange import digests
from gossiper.core.identity import shadow
from gossiper.core.messages import (
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    VersionedValue,
)

DOCUMENT = read_page("how-it-works.md")
STATUS_COLUMNS = ("Status", "Next status", "Initial", "Dead", "Stopped", "Silent", "Gone", "Guest")


def parse_table(*header: str) -> list[list[str]]:
    """Find the table with the given header and return its rows as lists of cells."""
    rows = re.findall(rf"(?m)^\| {re.escape(' | '.join(header))} \|\n\|[-|]+\|\n((?:\|.*\|\n)+)", DOCUMENT)[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in rows.splitlines()]


def parse_statuses(text: str) -> frozenset[Status]:
    return frozenset(Status("" if word == "(none)" else word) for word in re.findall(r"[\w()]+", text))


def parse_copies(holder: str) -> list[EndpointState]:
    """Return the states that node A or B holds at the start of the worked example."""
    states = []
    for endpoint, node, generation, heartbeat, text in parse_table(
        "Endpoint", "Copy on", "Generation", "Heartbeat", "Values"
    ):
        found = re.findall(r"`(\w+)=(\w+)@(\d+)`", text)
        values = tuple((key, VersionedValue(int(version), value)) for key, value, version in found)
        version = max(value.version for _, value in values)
        if node == holder:
            states.append(EndpointState(endpoint.strip("`"), int(generation), 1000, int(heartbeat), 0, version, values))
    return states


def build_engine(endpoint: str, copies: list[EndpointState]) -> GossipEngine:
    """Build the engine at ``endpoint``, and check that it holds exactly ``copies``."""
    (local,) = (state for state in copies if state.endpoint == endpoint)
    engine = GossipEngine(
        EngineConfig(cluster_name="c", endpoint=endpoint, interval_ms=1000),
        generation=local.generation,
        values={key: value.value for key, value in local.values},
        rng=Random(1),
        now=time_after(local.generation - WALL),
    )
    engine.handle(RoundDue(), NOW)
    push_states(engine, [state for state in copies if state is not local])
    assert get_known_states(engine) == {
        state.endpoint: (state.generation, state.heartbeat, state.states_version, dict(state.values))
        for state in copies
    }
    return engine


def format_digests(columns: DigestColumns, template: str) -> list[str]:
    rows = zip(columns.endpoints, columns.generations, columns.heartbeats, columns.states_versions, strict=True)
    return [template.format(*row) for row in rows]


def format_states(states: tuple[EndpointState, ...]) -> list[str]:
    return [
        f"state {state.endpoint} generation={state.generation} heartbeat={state.heartbeat} "
        + " ".join(f"{key}={value.value}@{value.version}" for key, value in state.values)
        for state in states
    ]


def test_worked_example_matches_the_engine() -> None:
    first, second = build_engine(A, parse_copies("A")), build_engine(B, parse_copies("B"))
    syn, ack, ack2 = run_exchange(first, second, syn=build_first_syn(first, plain=True)).messages
    assert isinstance(syn, GossipDigestSyn)
    assert isinstance(ack, GossipDigestAck)
    assert isinstance(ack2, GossipDigestAck2)
    digest = "digest {0} generation={1} heartbeat={2} states_version={3}"
    request = "request {0} generation={1} after_version={3}"
    documented = [re.sub(" +", " ", block).splitlines() for block in find_code_blocks("how-it-works.md", "text")]
    assert documented == [
        format_digests(syn.digests, digest),
        format_digests(ack.heartbeats, digest) + format_states(ack.states) + format_digests(ack.requests, request),
        format_states(ack2.states),
    ]
    assert get_known_states(first) == get_known_states(second)
    assert "queue" not in get_known_states(second)["10.0.0.5:7000"][3]


def test_default_timeout_matches_the_engine() -> None:
    timeout_seconds = build_engine(A, parse_copies("A")).monitors.base_timeout_seconds
    assert f" = {timeout_seconds:.1f} s." in DOCUMENT
    assert f"| {timeout_seconds:.1f} s of silence |" in DOCUMENT


def test_source_files_exist() -> None:
    assert [row[0] for row in parse_table("File", "Responsibility") if not (ROOT / row[0].strip("`")).exists()] == []


def test_status_transitions_match_the_code() -> None:
    rows = {status: row for row in parse_table(*STATUS_COLUMNS) for status in parse_statuses(row[0])}
    assert {status: parse_statuses(row[1]) for status, row in rows.items()} == dict(application_states.TRANSITIONS)


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("Initial", application_states.INITIAL_STATUSES),
        ("Dead", application_states.DEAD_STATUSES),
        ("Stopped", application_states.STOPPED_STATUSES),
        ("Silent", application_states.SILENT_STATUSES),
        ("Gone", application_states.GONE_STATUSES),
        ("Guest", application_states.GUEST_STATUSES),
    ],
)
def test_status_sets_match_the_code(column: str, expected: frozenset[Status]) -> None:
    column_index = STATUS_COLUMNS.index(column)
    marked = [parse_statuses(row[0]) for row in parse_table(*STATUS_COLUMNS) if row[column_index] == "yes"]
    assert frozenset().union(*marked) == expected


def test_liveness_transitions_match_the_code() -> None:
    code = [(start, end) for start, ends in messages.LIVENESS_TRANSITIONS.items() for end in ends]
    assert sorted((row[0], row[1]) for row in parse_table("From", "To", "When")) == sorted(code)


def test_digest_table_matches_the_module_docstring() -> None:
    lines = inspect.getdoc(digests) or ""
    rows = [re.split(r" {2,}", line) for line in re.findall(r"(?m)^\w.* {2,}\w.*$", lines)]
    assert parse_table(*map(str.capitalize, rows[0])) == rows[1:]


def test_join_errors_match_the_code() -> None:
    # Join string literals that continue on the next line.
    source = re.sub(r'"\s*\n\s*f?"', "", inspect.getsource(shadow))
    verdicts = " ".join(row[1] for row in parse_table("Finding", "Outcome"))
    quotes = [text for text in re.findall(r"`([^`]+)`", verdicts) if " " in text]
    errors = re.findall(r'raise JoinError\(\s*f?"([^"]+)"', source)
    assert [error for error in errors if not any(text in error for text in quotes)] == []
    assert [text for text in quotes if text not in source] == []


def test_urgent_keys_match_the_code() -> None:
    sentence = re.search(r"Changes of (.*?) are always forwarded", DOCUMENT)
    assert sentence is not None
    assert frozenset(re.findall(r"`(\w+)`", sentence[1])) == rumours.URGENT_KEYS
