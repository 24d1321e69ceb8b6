"""Tests for the table of forms and the numbered rules in ``exchange.digests``, with whole exchanges."""

from collections.abc import Callable
from typing import Any, Final

import pytest
from engine_cluster import make_converged_cluster
from engine_pairs import create_pair, describe, run_exchange
from hypothesis import example, given
from hypothesis import strategies as st
from scripted_peers import list_peers
from state_driver import GENERATION, HEARTBEAT, LOCAL, START, A, B, build_delta

from gossiper.core.exchange import digests
from gossiper.core.model.effects import RequestReceived, Send
from gossiper.core.model.messages import (
    EndpointRange,
    EndpointState,
    GossipDigestAck,
    GossipDigestSyn,
    SynForm,
)
from gossiper.core.model.versions import abbreviate_version, expand_version, version_of
from gossiper.engine import GossipEngine
from gossiper.limits import INTEGER_MAX

CHECKSUM, VERSIONS, DIGESTS = SynForm
MODES: Final = pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
PEERS: Final = list_peers(10)
LARGE: Final = "x" * 16_000


def build_state(endpoint: str, version: int = 10, value: str = "old", **fields: Any) -> EndpointState:
    return build_delta(endpoint, {"STATUS": "NORMAL", "key": value}, version, **{"verdict": 1, **fields})


def create_equal_pair(mode: str) -> tuple[GossipEngine, GossipEngine]:
    """Return two engines that know ``PEERS``, and that have found their tables equal."""
    pair = create_pair(mode, map(build_state, PEERS))
    run_exchange(*pair)
    return pair


def create_conflicting_pair(mode: str, owner: str = B) -> tuple[GossipEngine, GossipEngine]:
    """Return two engines that know ``PEERS``, and that have other values of ``owner`` under one version."""
    first, second = create_pair(mode, [build_state(peer) for peer in PEERS if peer != owner])
    first.state.apply([build_state(owner, value="first run")], B)
    second.state.apply([build_state(owner, value="second run")], B)
    return first, second


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the twelve members of a pair take three pages."""
    monkeypatch.setattr(digests, "DIGESTS_PER_SYN", 4)


# -- short versions ---------------------------------------------------------------------------------------------------


@given(st.integers(0, INTEGER_MAX - 1), st.integers(-INTEGER_MAX, INTEGER_MAX))
@example(0, 0)
@example(version_of(5, 0), 4)
@example(version_of(5, 0), 5)
@example(version_of(5, 1), 6)
@example(version_of(1, 0), 17)
def test_short_version_is_exact_for_any_tick_and_fits_into_64_bits(version: int, tick: int) -> None:
    short_version = abbreviate_version(version, tick)
    assert expand_version(short_version, tick) == version
    assert abs(short_version) <= version + 1


@pytest.mark.parametrize(("version", "expected"), [(version_of(10**6 - 3, 0), 3), (version_of(1, 0), -17), (0, -1)])
def test_recent_and_early_versions_are_near_zero(version: int, expected: int) -> None:
    assert abbreviate_version(version, 10**6) == expected


# -- the table of forms -----------------------------------------------------------------------------------------------


@MODES
@pytest.mark.parametrize("side", [0, 1], ids=["initiator", "responder"])
def test_node_starts_with_the_checksum_while_its_table_is_as_it_last_equaled_a_peer(mode: str, side: int) -> None:
    pair = create_equal_pair(mode)
    assert run_exchange(pair[side], pair[1 - side]).forms == [CHECKSUM]


@MODES
def test_node_whose_table_has_changed_starts_with_versions_until_it_equals_a_peer(mode: str) -> None:
    first, second = create_equal_pair(mode)
    first.state.apply([build_state(PEERS[0], 11, "new")], B)
    assert run_exchange(first, second).forms == [VERSIONS]
    assert describe(first) == describe(second)
    assert [run_exchange(first, second).forms for _ in range(2)] == [[VERSIONS], [CHECKSUM]]


@MODES
def test_versions_follow_a_checksum_that_differs(mode: str) -> None:
    first, second = create_equal_pair(mode)
    second.state.apply([build_state(PEERS[0], 11, "new")], B)
    assert run_exchange(first, second).forms == [CHECKSUM, VERSIONS]
    assert describe(first) == describe(second)


@pytest.mark.parametrize(
    "state",
    [build_state(B), build_state(PEERS[0], generation=GENERATION + 2), build_state(PEERS[0], verdict=2)],
    ids=["endpoint", "generation", "verdict"],
)
def test_digests_follow_if_the_membership_differs(state: EndpointState) -> None:
    first, second = create_equal_pair("monitors")
    second.state.apply([state], LOCAL)
    assert run_exchange(first, second).forms == [CHECKSUM, VERSIONS, DIGESTS]
    assert describe(first) == describe(second)


def test_node_that_is_joining_starts_with_digests() -> None:
    cluster = make_converged_cluster(2)
    seed, _ = cluster.engines
    newcomer = cluster.add("10.0.0.9:7000")
    newcomer.catch_up.start(seed)
    cluster.effects.clear()
    cluster.run(1)
    requests = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    syns = [syn for syn in requests if isinstance(syn, GossipDigestSyn) and syn.sender == newcomer.state.sender]
    assert syns[0].form is DIGESTS


# -- rule 1: no form hides a difference -------------------------------------------------------------------------------


@MODES
@pytest.mark.parametrize("is_membership_equal", [True, False])
def test_conflict_is_reported_in_each_exchange_while_other_members_keep_differing(
    mode: str, is_membership_equal: bool
) -> None:
    first, second = create_conflicting_pair(mode)
    if not is_membership_equal:
        first.state.apply([build_state("127.0.0.9:7000")], B)
        second.state.quarantine.add("127.0.0.9:7000", GENERATION, START.monotonic + 60)
    for version in range(11, 14):
        first.state.apply([build_state(PEERS[0], version)], B)
        second.state.apply([build_state(PEERS[1], version)], B)
        transcript = run_exchange(first, second)
        assert transcript.conflicts == {B}
        assert transcript.forms == ([VERSIONS, DIGESTS] if is_membership_equal else [VERSIONS, DIGESTS, DIGESTS])


@MODES
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("starts_with_digests", [False, True])
def test_conflict_is_reported_on_any_page(mode: str, starts_with_digests: bool) -> None:
    for owner in PEERS:
        first, second = create_conflicting_pair(mode, owner)
        syn = first.digests.build_digest_syn() if starts_with_digests else None
        assert run_exchange(first, second, syn).conflicts == {owner}


@pytest.mark.parametrize(
    ("mode", "change"), [("monitors", {"verdict": 2}), ("heartbeats", {"heartbeat": HEARTBEAT + 1})]
)
def test_conflict_of_a_member_whose_verdict_or_heartbeat_differs_is_reported(mode: str, change: dict[str, Any]) -> None:
    first, second = create_conflicting_pair(mode)
    second.state.apply([build_state(B, value="second run", **change)], B)
    assert run_exchange(first, second, first.digests.build_digest_syn()).conflicts == {B}


@MODES
def test_versions_show_a_later_version_of_a_stopped_member(mode: str) -> None:
    first, second = create_pair(mode)
    first.state.apply([build_state(B, version_of(50, 0))], B)
    second.state.apply([build_delta(B, {"STATUS": "shutdown,true"}, verdict=1, heartbeat=5)], B)
    transcript = run_exchange(first, second)
    assert (transcript.forms, transcript.conflicts) == ([VERSIONS], {B})


@MODES
@pytest.mark.parametrize("form", [VERSIONS, DIGESTS])
@pytest.mark.parametrize(
    "state",
    [build_state(PEERS[1], 11), build_state(PEERS[1], generation=GENERATION + 2), build_state(B)],
    ids=["version", "generation", "endpoint"],
)
def test_change_between_syn_and_ack_causes_no_further_syn(mode: str, form: SynForm, state: EndpointState) -> None:
    first, second = create_equal_pair(mode)
    first.state.apply([build_state(PEERS[0], 11)], B)
    second.state.apply([build_state(PEERS[2], 11)], B)

    def change_table(_: GossipDigestSyn, ack: GossipDigestAck) -> GossipDigestAck:
        first.state.apply([state], B)
        return ack

    syn = first.digests.build_digest_syn() if form is DIGESTS else None
    assert run_exchange(first, second, syn, intercept=change_table).forms == [form]


# -- rule 2: heartbeats -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", [CHECKSUM, VERSIONS])
def test_one_short_syn_exchanges_all_heartbeats_without_monitors(form: SynForm) -> None:
    pair = create_equal_pair("heartbeats")
    for side, engine in enumerate(pair):
        engine.state.apply([build_state(peer, heartbeat=HEARTBEAT + 1) for peer in PEERS[side::2]], B)
    if form is VERSIONS:
        pair[0].state.apply([build_state(PEERS[0], 11)], B)
    assert run_exchange(*pair).forms == [form]
    assert describe(pair[0]) == describe(pair[1])


# -- rules 3 and 4: pages ---------------------------------------------------------------------------------------------


@MODES
@pytest.mark.usefixtures("small_pages")
def test_each_member_is_on_one_page(mode: str) -> None:
    first, second = create_equal_pair(mode)
    first.state.apply([build_state(peer, 11) for peer in PEERS], B)
    transcript = run_exchange(first, second)
    assert transcript.forms == [VERSIONS, DIGESTS, DIGESTS, DIGESTS]
    assert sorted(transcript.listed) == sorted([LOCAL, A, *PEERS])
    assert describe(first) == describe(second)


@MODES
def test_syn_lists_only_the_deferred_members(mode: str) -> None:
    first, second = create_equal_pair(mode)
    second.state.apply([build_state(peer, 11, LARGE) for peer in PEERS], B)
    transcript = run_exchange(first, second)
    assert transcript.forms == [CHECKSUM, VERSIONS, DIGESTS]
    assert len(set(transcript.listed) - {LOCAL, A}) == 2, "eight states fit into an ACK"
    assert describe(first) == describe(second)


@pytest.mark.usefixtures("small_pages")
def test_no_member_starves_if_each_exchange_breaks_off_after_one_page() -> None:
    first, second = create_equal_pair("heartbeats")
    first.state.apply([build_state(peer, heartbeat=HEARTBEAT + 1) for peer in PEERS], B)
    for _ in range(30):
        second.handle(RequestReceived(first.digests.build_digest_syn()), START)
    assert describe(first) == describe(second)


# -- rule 5: every exchange ends --------------------------------------------------------------------------------------

STATES: Final = (build_state(PEERS[0]),)
RANGE: Final = EndpointRange(PEERS[2], PEERS[4])
#: The fields that a hostile peer sets in the ACK of a SYN, and the number of SYNs that it gets for three pages.
HOSTILE_ACKS: Final[dict[str, tuple[Callable[[GossipDigestSyn], dict[str, Any]], int]]] = {
    "needs a longer SYN": (lambda _: {"needs_longer_syn": True}, 5),
    "wrong rest_checksum": (lambda syn: {"rest_checksum": 1, "needs_longer_syn": syn.form is CHECKSUM}, 7),
    "wrong rest_checksum of digests": (lambda _: {"rest_checksum": 1, "needs_longer_syn": True}, 8),
    "defers everything": (lambda _: {"deferred": EndpointRange(A, A), "states": STATES}, 1),
    "defers the page": (
        lambda syn: {"deferred": syn.page, "states": STATES} if syn.digests else {"needs_longer_syn": True},
        3,
    ),
    "defers one range": (lambda _: {"deferred": RANGE, "states": STATES}, 2),
    "defers the other range": (
        lambda syn: {
            "deferred": RANGE if syn.page != RANGE else EndpointRange(RANGE.end, RANGE.start),
            "states": STATES,
        },
        2,
    ),
    "defers without states": (lambda _: {"deferred": RANGE}, 1),
}


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("name", HOSTILE_ACKS)
def test_peer_cannot_keep_an_exchange_going(name: str) -> None:
    build_fields, expected_count = HOSTILE_ACKS[name]
    pair = create_equal_pair("monitors")
    transcript = run_exchange(*pair, intercept=lambda syn, ack: GossipDigestAck(ack.sender, 0, **build_fields(syn)))
    assert len(transcript.syns) == expected_count
