"""Runs the worked example of docs/how-it-works.md on two engines."""

from __future__ import annotations

import re
from random import Random

from compact_pairs import NOW, WALL, A, B, build_first_syn, get_known_states, push_states, run_exchange, time_after
from pages import find_code_blocks, read_page

from gossiper.core.effects import RoundDue
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.messages import (
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    VersionedValue,
)

DOCUMENT = read_page("how-it-works.md")


def parse_table(*header: str) -> list[list[str]]:
    """Find the table with the given header and return its rows as lists of cells."""
    rows = re.findall(rf"(?m)^\| {re.escape(' | '.join(header))} \|\n\|[-|]+\|\n((?:\|.*\|\n)+)", DOCUMENT)[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in rows.splitlines()]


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
