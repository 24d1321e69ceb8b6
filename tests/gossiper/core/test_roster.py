"""Rosters are defined by what a node knows, not by how it came to know it."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import numpy as np
import pytest
from compact_pairs import (
    AS_OF_MS,
    CUT_MS,
    A,
    make_engine,
    run_exchange,
    make_host_id,
    make_endpoint,
    make_pair,
    make_restarted_state,
    get_roster,
    make_state,
    push_states,
    get_known_states,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper.core.application_states import GONE_EXPIRE_SECONDS
from gossiper.core.exchange.roster import ROSTER_EXPIRY_MS, ROSTERS_MAX
from gossiper.core.messages import EndpointState, GossipDigestSyn
from gossiper.core.table import LivenessCode
from gossiper.core.versions import REMOVAL_STEP

DAY_MS = 86_400_000


def removed(one: EndpointState, *, seconds_ago: float) -> EndpointState:
    """An operator's verdict on ``one``."""
    expire_ms = AS_OF_MS - round(seconds_ago * 1000) + GONE_EXPIRE_SECONDS * 1000
    values = {key: value.value for key, value in one.values}
    values |= {"STATUS": f"removed,{expire_ms}", "REMOVED_BY": make_host_id(999)}
    return make_state(0, endpoint=one.endpoint, generation=one.generation + REMOVAL_STEP, values=values.items(), heartbeat=2)


def left(number: int, *, expire_ms: int, age_seconds: int = 1000) -> EndpointState:
    return make_state(number, values=[("STATUS", f"LEFT,{expire_ms}")], age_seconds=age_seconds, tick=20)


def story() -> list[list[EndpointState]]:
    """What happened to 40 endpoints: to each its own states, in their order."""
    seconds = [10_000, 1000, 200, 60, 40, 20, 10, 2]
    stories = [[make_state(number, age_seconds=seconds[number % len(seconds)])] for number in range(40)]
    for number in (1, 2, 3, 9, 10, 11):
        stories[number].append(make_restarted_state(stories[number][0], age_seconds=5 if number < 8 else 35))
    for number in (16, 24):
        stories[number].append(removed(stories[number][0], seconds_ago=4 if number == 16 else 100))
    stories[17].append(left(17, expire_ms=AS_OF_MS + GONE_EXPIRE_SECONDS * 1000))
    stories[25].append(left(25, expire_ms=AS_OF_MS + ROSTER_EXPIRY_MS // 2))
    # The node 33 took a new address: the greater generation stays.
    stories.append([make_state(50, ids=33, age_seconds=8)])
    return stories


@settings(max_examples=40, deadline=None)
@given(rng=st.randoms(use_true_random=False))
def test_the_same_knowledge_gives_the_same_roster_however_it_was_learned(rng: Random) -> None:
    """In any order of endpoints; of each in its own order, since an older state says nothing any more."""
    nodes = [make_engine(A), make_engine(A)]
    for node in nodes:
        stories = [list(one) for one in story()]
        while stories:
            chosen = rng.choice(stories)
            push_states(node, [chosen.pop(0)])
            if not chosen:
                stories.remove(chosen)
            if rng.random() < 0.2:
                get_roster(node)  # a roster asked for in between must not stay
    for cut_ms in (CUT_MS, CUT_MS - 32_000, CUT_MS + 16_000, AS_OF_MS - 100_000):
        one, other = (get_roster(node, cut_ms) for node in nodes)
        assert one.digest == other.digest
        assert np.array_equal(one.content, other.content)
    assert get_known_states(nodes[0]) == get_known_states(nodes[1])


def test_few_rosters_are_kept_those_asked_for_last() -> None:
    """Whoever names one cut after the other, or has a clock that is years ahead, takes nobody's place for ever."""
    node = make_engine(A)
    first = get_roster(node)
    for number in range(100):
        get_roster(node, CUT_MS + 365 * DAY_MS + number)
        if number % 3 == 0:
            assert get_roster(node) is first
    assert len(node._digests._rosters._cache) == ROSTERS_MAX
    for number in range(ROSTERS_MAX):
        get_roster(node, number)
    assert get_roster(node) is not first


# -- what happens after the cut ----------------------------------------------------------------------------------------

SIZE = 60


def news(change: str) -> list[EndpointState]:
    """Something that happened 3 s ago."""
    match change:
        case "join":
            return [make_state(200, age_seconds=3)]
        case "restart":
            return [make_restarted_state(make_state(7), age_seconds=3)]
        case "removal":
            return [removed(make_state(7), seconds_ago=3)]
        case "leave":
            return [
                replace(
                    left(7, expire_ms=AS_OF_MS + GONE_EXPIRE_SECONDS * 1000 - 3000), heartbeat=1000, states_version=320
                )
            ]
        case "address":
            return [make_state(200, ids=7, age_seconds=3)]
    raise AssertionError(change)


@pytest.mark.parametrize("change", ["join", "restart", "removal"])
@pytest.mark.parametrize("who", ["sender", "receiver", "both"])
def test_news_after_the_cut_keep_the_exchange_in_one_round_trip(change: str, who: str) -> None:
    one, other = make_pair(SIZE)
    for node, name_of in ((one, "sender"), (other, "receiver")):
        if who in {name_of, "both"}:
            push_states(node, news(change))
    result = run_exchange(one, other)
    assert result.kind == "compact"
    assert result.forms[:2] == ["sync", "ackc"]
    assert result.forms[2:] == (["ack2"] if who == "sender" else [])
    # The two differ in what only they say of themselves by now, and in nothing else.
    assert get_known_states(one) == get_known_states(other)


@pytest.mark.parametrize("change", ["leave", "address"])
@pytest.mark.parametrize("who", ["sender", "receiver", "both"])
def test_after_other_news_an_exchange_ends_alike(change: str, who: str) -> None:
    one, other = make_pair(SIZE)
    for node, name_of in ((one, "sender"), (other, "receiver")):
        if who in {name_of, "both"}:
            push_states(node, news(change))
    run_exchange(one, other)
    assert get_known_states(one) == get_known_states(other)


def test_dead_endpoints_leave_the_column() -> None:
    """With 30 % dead the bytes do not grow: their heartbeats are one hash."""
    sizes = {}
    for dead in (0, 300):
        one, other = make_pair(0)
        for node in (one, other):
            push_states(node, [make_state(number, heartbeat=300 if number < dead else 998 + number % 3) for number in range(1000)])
            table = node.state.table
            for number in range(1000):
                table.set_liveness(
                    table.find_slots((make_endpoint(number),))[0], LivenessCode.DOWN if number < dead else LivenessCode.ALIVE
                )
        result = run_exchange(one, other)
        assert result.kind == "compact"
        assert result.forms == ["sync", "ackc"]
        syn = result.messages[0]
        assert isinstance(syn, GossipDigestSyn)
        assert syn.compact is not None
        assert not len(syn.compact.escapes)
        sizes[dead] = result.sizes
    # One more symbol costs at most a bit per entry; nothing of the dead is said one by one.
    assert sizes[300][0] < sizes[0][0] + 1000 / 8
    assert sizes[300][1] == sizes[0][1]
