"""Tests that a census depends only on the states that a node has received, and not on their order of arrival."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import numpy as np
import pytest
from compact_pairs import (
    AS_OF_MS,
    CUT_MS,
    A,
    get_census,
    get_known_states,
    make_endpoint,
    make_engine,
    make_host_id,
    make_pair,
    make_restarted_state,
    make_state,
    push_states,
    run_exchange,
)
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper.core.application_states import GONE_EXPIRE_SECONDS
from gossiper.core.exchange.census import CENSUS_EXPIRY_MS, CENSUSES_MAX
from gossiper.core.messages import EndpointState, GossipDigestSyn
from gossiper.core.table import LivenessCode
from gossiper.core.versions import REMOVAL_STEP

DAY_MS = 86_400_000


def make_removed_state(state: EndpointState, *, seconds_ago: float) -> EndpointState:
    """Return the state that results when an operator removes the endpoint of ``state``."""
    expire_ms = AS_OF_MS - round(seconds_ago * 1000) + GONE_EXPIRE_SECONDS * 1000
    values = {key: value.value for key, value in state.values}
    values |= {"STATUS": f"removed,{expire_ms}", "REMOVED_BY": make_host_id(999)}
    return make_state(
        0, endpoint=state.endpoint, generation=state.generation + REMOVAL_STEP, values=values.items(), heartbeat=2
    )


def make_left_state(number: int, *, expire_ms: int, age_seconds: int = 1000) -> EndpointState:
    return make_state(number, values=[("STATUS", f"LEFT,{expire_ms}")], age_seconds=age_seconds, tick=20)


def make_histories() -> list[list[EndpointState]]:
    """Return the histories of 40 nodes, each as a list of states in chronological order."""
    seconds = [10_000, 1000, 200, 60, 40, 20, 10, 2]
    histories = [[make_state(number, age_seconds=seconds[number % len(seconds)])] for number in range(40)]
    for number in (1, 2, 3, 9, 10, 11):
        histories[number].append(make_restarted_state(histories[number][0], age_seconds=5 if number < 8 else 35))
    for number in (16, 24):
        histories[number].append(make_removed_state(histories[number][0], seconds_ago=4 if number == 16 else 100))
    histories[17].append(make_left_state(17, expire_ms=AS_OF_MS + GONE_EXPIRE_SECONDS * 1000))
    histories[25].append(make_left_state(25, expire_ms=AS_OF_MS + CENSUS_EXPIRY_MS // 2))
    # Node 33 moved to a new address, where its higher generation wins.
    histories.append([make_state(50, ids=33, age_seconds=8)])
    return histories


@pytest.mark.slow
@settings(max_examples=scale_for_soak(20), deadline=None)
@given(rng=st.randoms(use_true_random=False))
def test_census_is_independent_of_learning_order(rng: Random) -> None:
    """The census is the same for any interleaving of updates, as long as each endpoint's states arrive in order."""
    nodes = [make_engine(A), make_engine(A)]
    for node in nodes:
        histories = [list(history) for history in make_histories()]
        while histories:
            history = rng.choice(histories)
            push_states(node, [history.pop(0)])
            if not history:
                histories.remove(history)
            if rng.random() < 0.2:
                get_census(node)  # A census that is cached here must be invalidated later.
    for cut_ms in (CUT_MS, CUT_MS - 32_000, CUT_MS + 16_000, AS_OF_MS - 100_000):
        first, second = (get_census(node, cut_ms) for node in nodes)
        assert first.digest == second.digest
        assert np.array_equal(first.content, second.content)
    assert get_known_states(nodes[0]) == get_known_states(nodes[1])


def test_census_cache_evicts_least_recently_used() -> None:
    """A peer that requests many cuts, or whose clock is years ahead, cannot occupy the cache permanently."""
    node = make_engine(A)
    first = get_census(node)
    for number in range(100):
        get_census(node, CUT_MS + 365 * DAY_MS + number)
        if number % 3 == 0:
            assert get_census(node) is first
    assert len(node._digests._censuses._cache) == CENSUSES_MAX
    for number in range(CENSUSES_MAX):
        get_census(node, number)
    assert get_census(node) is not first


# -- changes after the cut --------------------------------------------------------------------------------------------

SIZE = 60


def make_change(change: str) -> list[EndpointState]:
    """Return the states that describe a membership change that happened 3 s ago."""
    match change:
        case "join":
            return [make_state(200, age_seconds=3)]
        case "restart":
            return [make_restarted_state(make_state(7), age_seconds=3)]
        case "removal":
            return [make_removed_state(make_state(7), seconds_ago=3)]
        case "leave":
            return [
                replace(
                    make_left_state(7, expire_ms=AS_OF_MS + GONE_EXPIRE_SECONDS * 1000 - 3000),
                    heartbeat=1000,
                    states_version=320,
                )
            ]
        case "address":
            return [make_state(200, ids=7, age_seconds=3)]
    raise AssertionError(change)


@pytest.mark.parametrize("change", ["join", "restart", "removal"])
@pytest.mark.parametrize("informed_side", ["sender", "receiver", "both"])
def test_changes_after_cut_keep_exchange_compact(change: str, informed_side: str) -> None:
    initiator, responder = make_pair(SIZE)
    for node, side in ((initiator, "sender"), (responder, "receiver")):
        if informed_side in {side, "both"}:
            push_states(node, make_change(change))
    result = run_exchange(initiator, responder)
    assert result.kind == "compact"
    assert result.forms[:2] == ["sync", "ackc"]
    assert result.forms[2:] == (["ack2"] if informed_side == "sender" else [])
    # Apart from their own latest states, both nodes now have the same view.
    assert get_known_states(initiator) == get_known_states(responder)


@pytest.mark.parametrize("change", ["leave", "address"])
@pytest.mark.parametrize("informed_side", ["sender", "receiver", "both"])
def test_exchange_converges_after_leave_or_address_change(change: str, informed_side: str) -> None:
    initiator, responder = make_pair(SIZE)
    for node, side in ((initiator, "sender"), (responder, "receiver")):
        if informed_side in {side, "both"}:
            push_states(node, make_change(change))
    run_exchange(initiator, responder)
    assert get_known_states(initiator) == get_known_states(responder)


@pytest.mark.slow
def test_dead_endpoints_are_omitted_from_heartbeat_column() -> None:
    """Messages barely grow when 30% of the endpoints are dead, because one hash covers all their heartbeats."""
    sizes = {}
    for dead_count in (0, 300):
        initiator, responder = make_pair(0)
        for node in (initiator, responder):
            push_states(
                node,
                [
                    make_state(number, heartbeat=300 if number < dead_count else 998 + number % 3)
                    for number in range(1000)
                ],
            )
            table = node.state.table
            for number in range(1000):
                table.set_liveness(
                    table.find_slots((make_endpoint(number),))[0],
                    LivenessCode.DOWN if number < dead_count else LivenessCode.ALIVE,
                )
        result = run_exchange(initiator, responder)
        assert result.kind == "compact"
        assert result.forms == ["sync", "ackc"]
        syn = result.messages[0]
        assert isinstance(syn, GossipDigestSyn)
        assert syn.compact is not None
        assert not len(syn.compact.escapes)
        sizes[dead_count] = result.sizes
    # The extra symbol costs at most one bit per entry, and dead endpoints are not listed individually.
    assert sizes[300][0] < sizes[0][0] + 1000 / 8
    assert sizes[300][1] == sizes[0][1]
