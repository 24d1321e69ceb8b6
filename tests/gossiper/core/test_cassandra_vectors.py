"""Tests against vectors recorded from the classes of Cassandra 5.0.8.

This library deliberately differs from Cassandra in these ways:

* Digests carry the heartbeats. If only the sender's heartbeat is newer, Cassandra requests it and receives it in the
  ACK2. This library applies it directly from the SYN and requests nothing.
* Endpoints that are missing from the digests are sent immediately. Cassandra waits until its own SYN lists them.
* A generation more than a day ahead of the local clock is not requested. Cassandra requests it, and rejects it only if
  it is more than a year ahead and the endpoint is already known.
* Arrivals are stored in microseconds, whereas Cassandra uses nanoseconds. The vectors use whole microseconds.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossiper.core.exchange.digests import PlainDifferences, compare_digests, resolve_requests
from gossiper.core.failure_detector import PHI_FACTOR, ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.messages import VersionedValue
from gossiper.core.state import ClusterState
from gossiper.core.versions import Now, tick_of, version_of
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX

DATA = Path(__file__).resolve().parents[2] / "data" / "cassandra"
PHI: dict[str, Any] = json.loads((DATA / "phi.json").read_text())
EXAMINATION: dict[str, Any] = json.loads((DATA / "examination.json").read_text())
NOW = Now(1e6, float(EXAMINATION["wall_seconds"]))


# -- phi --------------------------------------------------------------------------------------------------------------


def make_detector(window_size: int) -> PhiAccrualFailureDetector:
    """Return a detector with Cassandra's settings: the first interval is 2 s, and longer intervals are discarded."""
    windows = ArrivalWindows(size=window_size, first_interval_seconds=2.0, interval_seconds_max=2.0)
    return PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)


def test_phi_factor_matches_cassandra() -> None:
    assert pytest.approx(PHI["phi_factor"], rel=1e-15) == PHI_FACTOR


@pytest.mark.parametrize("case", PHI["cases"], ids=lambda case: case["name"])
def test_phi_matches_cassandra(case: dict[str, Any]) -> None:
    detector = make_detector(case["window_size"])
    slots = np.array([3], dtype=np.intp)
    for arrival in case["arrivals_ns"]:
        detector.windows.report(slots, arrival / 1e9)
    phis = [
        float(detector.phi(slots, time_ns / 1e9 - detector.windows.last_arrivals(slots))[0])
        for time_ns in case["ask_ns"]
    ]
    assert phis == pytest.approx([phi * PHI["phi_factor"] for phi in case["phi_unscaled"]], rel=1e-5)


def test_phi_vectors_cover_edge_cases() -> None:
    """The vectors include a window that wraps, discarded intervals, and phi on both sides of the threshold."""
    cases = PHI["cases"]
    assert any(len(case["arrivals_ns"]) > case["window_size"] for case in cases)
    gaps = [np.diff(case["arrivals_ns"]) for case in cases]
    assert any((gap > 2e9).any() for gap in gaps)
    assert any((gap == 2e9).any() for gap in gaps)
    phis = np.array([phi for case in cases for phi in case["phi_unscaled"]]) * PHI["phi_factor"]
    assert (phis > 8).any()
    assert (phis < 8).any()


# -- digest comparison ------------------------------------------------------------------------------------------------


def make_cluster_state(endpoint: str, view: list[dict[str, Any]]) -> ClusterState:
    """Write one node's view directly into an endpoint table, bypassing the merge logic."""
    state = ClusterState(make_detector(1000), endpoint=endpoint, cluster_name="c", now=NOW)
    table = state.table
    for entry in view:
        slot = table.find_slot(entry["endpoint"])
        if slot is None:
            slot = table.add(entry["endpoint"])
        values = {value["key"]: VersionedValue(value["version"], value["value"]) for value in entry["values"]}
        table.generation[slot] = entry["generation"]
        table.interval_ms[slot] = 1000
        table.heartbeat[slot] = tick_of(entry["heartbeat"])
        table.states_version[slot] = max((value.version for value in values.values()), default=0)
        table.states[slot] = values
    return state


class Case:
    """One test vector: the states of both nodes, the result of our digest comparison, and Cassandra's result."""

    def __init__(self, case: dict[str, Any]) -> None:
        self.a = make_cluster_state(case["a_endpoint"], case["a"])
        self.b = make_cluster_state(case["b_endpoint"], case["b"])
        self.digest_endpoints = {entry["endpoint"] for entry in case["a"]}
        limit = NOW.wall + GENERATION_AHEAD_SECONDS_MAX
        self.future_endpoints = {entry["endpoint"] for entry in case["a"] if entry["generation"] > limit}
        self.differences: PlainDifferences = compare_digests(self.b, self.a.table.build_digests())
        self.requests: dict[str, list[int]] = case["cassandra"]["requests"]
        self.cassandra_sends: dict[str, dict[str, Any]] = case["cassandra"]["sends"]
        self.cassandra_replies: dict[str, dict[str, Any]] = case["cassandra"]["answers"]
        table = self.b.table
        self.local_requests = {
            endpoint: (int(generation), max(version_of(int(heartbeat), 0), int(states_version)))
            for endpoint, generation, heartbeat, states_version in zip(
                self.differences.requests.endpoints,
                self.differences.requests.generations,
                self.differences.requests.heartbeats,
                self.differences.requests.states_versions,
                strict=True,
            )
        }
        self.applied_heartbeats = {
            table.get_endpoint(int(slot)): int(heartbeat)
            for slot, heartbeat in zip(self.differences.newer_slots, self.differences.newer_heartbeats, strict=True)
        }


@pytest.fixture(params=EXAMINATION["cases"], ids=lambda case: case["b_endpoint"])
def case(request: pytest.FixtureRequest) -> Case:
    return Case(request.param)


def test_requests_match_cassandra(case: Case) -> None:
    """Everything that Cassandra requests is either applied from the digest, or requested from the same version."""
    assert case.local_requests.keys() | case.applied_heartbeats.keys() == case.requests.keys() - case.future_endpoints
    for endpoint, request in case.local_requests.items():
        assert list(request) == case.requests[endpoint], endpoint
    assert case.differences.rejected_generations == len(case.future_endpoints)


def test_heartbeats_applied_from_digests_match_cassandra_ack2(case: Case) -> None:
    for endpoint, heartbeat in case.applied_heartbeats.items():
        assert version_of(heartbeat, 0) == case.cassandra_replies[endpoint]["heartbeat"], endpoint
    for endpoint in case.applied_heartbeats.keys() - case.local_requests.keys():
        assert case.cassandra_replies[endpoint]["values"] == {}, endpoint


def test_replies_to_requests_match_cassandra(case: Case) -> None:
    table = case.a.table
    for slot, from_version in resolve_requests(case.a, case.differences.requests):
        state = table.build_state(slot, from_version)
        expected = case.cassandra_replies[table.get_endpoint(slot)]
        assert {key: value.version for key, value in state.values} == expected["values"]
        assert (state.generation, version_of(state.heartbeat, 0)) == (expected["generation"], expected["heartbeat"])


def test_sent_states_match_cassandra(case: Case) -> None:
    """The states sent match Cassandra's, except for endpoints missing from the digests, which Cassandra omits."""
    table = case.b.table
    sent = {table.get_endpoint(slot): (slot, from_version) for slot, from_version in case.differences.states_to_send}
    unsolicited = sent.keys() - case.digest_endpoints
    assert unsolicited == {table.get_endpoint(int(slot)) for slot in table.used_slots()} - case.digest_endpoints
    heartbeats = {table.get_endpoint(int(slot)): int(slot) for slot in case.differences.heartbeats_to_send}
    assert not heartbeats.keys() & sent.keys()
    assert heartbeats.keys() | (sent.keys() - unsolicited) == case.cassandra_sends.keys()
    for endpoint, slot in heartbeats.items():
        assert case.cassandra_sends[endpoint]["values"] == {}
        assert case.cassandra_sends[endpoint]["heartbeat"] == version_of(int(table.heartbeat[slot]), 0)
    for endpoint in sent.keys() - unsolicited:
        state = table.build_state(*sent[endpoint])
        assert {key: value.version for key, value in state.values} == case.cassandra_sends[endpoint]["values"]
        assert state.generation == case.cassandra_sends[endpoint]["generation"]
        assert version_of(state.heartbeat, 0) == case.cassandra_sends[endpoint]["heartbeat"]


def test_digest_vectors_cover_every_comparison_outcome() -> None:
    """Every row of Cassandra's decision table is exercised by the vectors."""
    cases = [Case(vector) for vector in EXAMINATION["cases"]]
    assert sum(len(case.applied_heartbeats.keys() - case.local_requests.keys()) for case in cases) > 5
    assert sum(version == 0 for case in cases for _, version in case.local_requests.values()) > 5
    assert sum(version > 0 for case in cases for _, version in case.local_requests.values()) > 20
    assert sum(len(case.differences.heartbeats_to_send) for case in cases) > 5
    from_versions = [from_version for case in cases for _, from_version in case.differences.states_to_send]
    assert sum(version == 0 for version in from_versions) > 5
    assert sum(version > 0 for version in from_versions) > 20
    assert sum(len(case.future_endpoints) for case in cases) == 1
