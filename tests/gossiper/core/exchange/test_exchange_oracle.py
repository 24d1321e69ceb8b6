"""A property test of one exchange between two random tables, against the result of comparing everything.

The oracle is `merge` and `is_conflict`. It sees both tables in full, and knows nothing of forms, checksums or pages.
"""

import itertools
from dataclasses import dataclass, replace
from typing import Final
from unittest.mock import patch

import pytest
from effort import scale_for_soak
from engine_pairs import create_pair, run_exchange
from hypothesis import given, settings
from hypothesis import strategies as st
from state_driver import START, B, build_delta

from gossiper.core.exchange import digests
from gossiper.core.model.messages import EndpointState, GossipDigestAck, GossipDigestSyn, SynForm
from gossiper.core.model.versions import Now, version_of
from gossiper.engine import GossipEngine

ENDPOINTS: Final = ("127.1.0.1:7000", "127.1.0.20:7001", "127.1.0.3:7000", "[::1]:7000", "a.test:7000", "z.test:80")
#: Members whose latest states do not fit into one ACK together. They are sorted between the ``ENDPOINTS``.
LARGE_ENDPOINTS: Final = tuple(f"{host}:{port}" for host in ("127.1.0.2", "m.test") for port in range(7000, 7005))
BUSY_ENDPOINT: Final = "127.1.0.25:7000"
UPTIME_SECONDS: Final = 3600
SHUTDOWN, LEFT = "shutdown,true", f"LEFT,{START.wall_ms + 86_400_000}"


@dataclass(frozen=True)
class Row:
    """The state of one member, as one node knows it."""

    generation: int
    interval_ms: int
    version: int
    heartbeat: int
    verdict: int
    status: str = "NORMAL"
    value: str = "old"

    def build_state(self, endpoint: str) -> EndpointState:
        counters = {name: getattr(self, name) for name in ("generation", "interval_ms", "heartbeat", "verdict")}
        return build_delta(endpoint, {"STATUS": self.status, "key": self.value}, self.version, **counters)


@dataclass(frozen=True)
class Case:
    """The rows of one member at the initiator and at the responder."""

    rows: tuple[Row | None, Row | None]
    is_quarantined: bool = False
    """Whether the node without a row rejects the member."""


# -- the oracle -------------------------------------------------------------------------------------------------------


def merge(own: Row | None, other: Row | None) -> Row | None:
    """Return the row of a node that has learned all that it can from the row of its peer."""
    if own is None or other is None:
        return own or other
    if own.generation != other.generation:
        return own if own.generation > other.generation else other
    latest = other if other.version > own.version and own.status == "NORMAL" else own
    return replace(latest, heartbeat=max(own.heartbeat, other.heartbeat), verdict=max(own.verdict, other.verdict))


def is_conflict(sent: Row | None, own: Row | None) -> bool:
    """Return True if the responder's row ``own`` proves that two runs have used the generation of ``sent``."""
    if sent is None or own is None or sent.generation != own.generation or own.status == LEFT:
        return False
    if sent.version == own.version:
        return sent.value != own.value
    return own.status == SHUTDOWN and sent.version > own.version


def is_ordinary(case: Case) -> bool:
    """Return True if the case gives no reason to compare the checksums of values."""
    return not (case.is_quarantined or is_conflict(*case.rows))


def hide_heartbeat(row: Row | None) -> Row | None:
    """Return ``row`` without its heartbeat, if that is of an admitted or stopped member and need not converge."""
    return replace(row, heartbeat=0) if row is not None and (row.verdict % 2 or row.status != "NORMAL") else row


# -- random tables ----------------------------------------------------------------------------------------------------

VALUE_DIFFERENCES: Final = ("none", "version", "stopped", "conflict", "version after the stop")
ALL_DIFFERENCES: Final = (*VALUE_DIFFERENCES, "generation", "unknown", "quarantined")


@st.composite
def cases(draw: st.DrawFn, mode: str, *, only_values_differ: bool) -> Case:
    interval_ms = draw(st.sampled_from([1000, 100, 333, 60_000]))
    tick = UPTIME_SECONDS * 1000 // interval_ms
    versions = [version_of(1, 0), version_of(1, 3), version_of(tick - 20, 0), version_of(tick - 5, 7)]
    verdicts = st.sampled_from([1, 0, 2, 3] if mode == "monitors" else [0])
    heartbeats = st.integers(tick - 2, tick)
    generation = int(START.wall) - UPTIME_SECONDS
    row = Row(generation, interval_ms, draw(st.sampled_from(versions)), draw(heartbeats), draw(verdicts))
    changed = row
    if (mode == "heartbeats" or not only_values_differ) and draw(st.booleans()):
        changed = replace(row, heartbeat=draw(heartbeats), verdict=draw(verdicts))
    difference = draw(st.sampled_from(VALUE_DIFFERENCES if only_values_differ else ALL_DIFFERENCES))
    other: Row | None = changed
    match difference:
        case "version":
            later = [row.version + 1, version_of(tick - 3, 0), version_of(tick - 3, 15)]
            other = replace(changed, version=draw(st.sampled_from(later)), value="new")
        case "stopped":
            status = draw(st.sampled_from([SHUTDOWN, LEFT]))
            other = replace(changed, version=version_of(tick, 0), heartbeat=tick, status=status)
        case "conflict":
            other = replace(changed, value="of another run")
        case "version after the stop":
            other = replace(row, version=version_of(tick - 3, 0))
            row = replace(row, heartbeat=tick - 4, status=SHUTDOWN)
        case "generation":
            other = replace(changed, generation=generation + 2, version=draw(st.sampled_from(versions)), value="new")
        case "unknown" | "quarantined":
            other = None
    return Case((row, other) if draw(st.booleans()) else (other, row), difference == "quarantined")


def draw_cases(data: st.DataObject, mode: str) -> dict[str, Case]:
    # Any other difference needs digests, so the versions would hardly ever be compared.
    strategy = cases(mode, only_values_differ=data.draw(st.booleans(), label="only values differ"))
    table = data.draw(st.dictionaries(st.sampled_from(ENDPOINTS), strategy, min_size=1))
    if data.draw(st.booleans(), label="has large states"):
        row = Row(int(START.wall), 1000, 1, 1, 0)
        table |= dict.fromkeys(LARGE_ENDPOINTS, Case((row, replace(row, version=2, value="x" * 16_000))))
    return table


def create_engines(mode: str, table: dict[str, Case]) -> tuple[GossipEngine, GossipEngine]:
    pair = create_pair(mode, [build_delta(BUSY_ENDPOINT)])
    for endpoint, case in table.items():
        for engine, row in zip(pair, case.rows, strict=True):
            if row is not None:
                engine.state.apply([row.build_state(endpoint)], B)
            elif case.is_quarantined:
                engine.state.quarantine.add(endpoint, int(START.wall), START.monotonic + 60)
            assert read_row(engine, endpoint) == row
    return pair


def read_row(engine: GossipEngine, endpoint: str) -> Row | None:
    if (member := engine.state.table.get(endpoint)) is None:
        return None
    counters = (member.generation, member.interval_ms, member.states_version, member.heartbeat, member.verdict)
    return Row(*counters, member.get("STATUS") or "", member.get("key") or "")


def build_first_syn(engine: GossipEngine, form: SynForm) -> GossipDigestSyn:
    if form is SynForm.DIGESTS:
        return engine.digests.build_digest_syn()
    syn = engine.digests.build_short_syn(needs_versions=True)
    return syn if form is SynForm.VERSIONS else replace(syn, versions=(), member_checksums={})


# -- the property -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
@settings(max_examples=scale_for_soak(150))
@given(
    data=st.data(),
    form=st.sampled_from(SynForm),
    page_size=st.sampled_from([digests.DIGESTS_PER_SYN, 2, 5]),
    skew_seconds=st.sampled_from([0, -600, -0.5, 3, 600]),
    change=st.sampled_from(["none", "version", "member"]),
)
def test_exchange_removes_or_reports_every_difference(
    mode: str, data: st.DataObject, form: SynForm, page_size: int, skew_seconds: float, change: str
) -> None:
    table = draw_cases(data, mode)
    pair = create_engines(mode, table)
    initiator = pair[0]
    data.draw(st.sampled_from(pair)).state.table.now = Now(START.monotonic, START.wall + skew_seconds)
    numbers = itertools.count(11)

    def change_table(_: GossipDigestSyn, ack: GossipDigestAck) -> GossipDigestAck:
        if change != "none":
            number = next(numbers)
            endpoint = BUSY_ENDPOINT if change == "version" else f"127.2.0.{number}:7000"
            initiator.state.apply([build_delta(endpoint, {"key": str(number)}, number)], B)
        return ack

    with patch.object(digests, "DIGESTS_PER_SYN", page_size):
        transcript = run_exchange(*pair, build_first_syn(initiator, form), intercept=change_table)

    for (endpoint, case), side in itertools.product(table.items(), (0, 1)):
        own, other = case.rows[side], case.rows[1 - side]
        expected, actual = own if case.is_quarantined else merge(own, other), read_row(pair[side], endpoint)
        if (mode, change, side) == ("heartbeats", "member", 0) and endpoint not in transcript.listed and expected:
            assert actual is not None  # The ACK's heartbeats are in the order of a membership that no longer exists.
            expected = replace(expected, heartbeat=actual.heartbeat)
        assert hide_heartbeat(actual) == hide_heartbeat(expected), (endpoint, side)

    conflicts = {endpoint for endpoint, case in table.items() if is_conflict(*case.rows)}
    if all(is_ordinary(case) for case in table.values()):
        assert not any(digest.values_checksum for syn in transcript.syns for digest in syn.digests or ())
    assert transcript.conflicts <= conflicts
    assert bool(transcript.conflicts) == bool(conflicts), "one SYN reports one of its conflicts"
