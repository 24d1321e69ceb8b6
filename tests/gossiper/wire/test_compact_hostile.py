"""Tests that clock skew, hash collisions and hostile peers can enlarge a compact exchange but never corrupt it."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from compact_pairs import (
    AS_OF_MS,
    MONOTONIC,
    NOW,
    WALL,
    A,
    B,
    ExchangeResult,
    build_first_syn,
    get_census,
    get_known_states,
    introduce,
    make_endpoint,
    make_engine,
    make_pair,
    make_restarted_state,
    make_state,
    push_states,
    run_exchange,
    time_after,
)
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest, xxh3_128_digest

import gossiper.core.exchange.census as census_module
import gossiper.core.exchange.compact as compact_module
from gossiper.core.effects import Count, ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.engine import CAPABILITIES, GossipEngine
from gossiper.core.messages import (
    CompactAnswer,
    CompactDigests,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Sender,
)
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.errors import PeerProtocolError
from gossiper.wire import codec

YEAR_SECONDS = 365 * 86_400
SIZE = 60
NO_VALUES = np.zeros(0, dtype=np.int64)
NO_SYMBOLS = np.zeros(0, dtype=np.uint8)


def snapshot(node: GossipEngine) -> tuple[dict[str, bytes], list[dict[str, Any]]]:
    """Return a copy of all columns and states in the node's endpoint table."""
    table = node.state.table
    columns = {name: getattr(table, name).tobytes() for name in table._defaults}
    return columns, [dict(states) for states in table.states]


def run_and_compare_with_plain(one: GossipEngine, other: GossipEngine, now: Now, other_now: Now) -> ExchangeResult:
    """Run a compact exchange and assert that it has the same result as a plain one."""
    plain_one, plain_other = copy.deepcopy((one, other))
    plain_syn = build_first_syn(plain_one, now=now, plain=True)
    run_exchange(plain_one, plain_other, now, syn=plain_syn, other_now=other_now)
    result = run_exchange(one, other, now, other_now=other_now)
    assert get_known_states(one) == get_known_states(plain_one)
    assert get_known_states(other) == get_known_states(plain_other)
    kinds = sum(count for (metric, _), count in result.counts.items() if metric == "gossiper_exchanges_total")
    assert kinds - result.counts.get(("gossiper_exchanges_ended_plain_total", ""), 0) == 1, (
        "exactly one exchange must be counted"
    )
    return result


# -- clock skew and extreme values -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("years", [-40, -3, -1 / 365, -1e-4, 1e-4, 1 / 365, 3, 200])
@pytest.mark.parametrize("skewed_side", ["sender", "receiver"])
def test_clock_skew_of_years_does_not_change_the_result(years: float, skewed_side: str) -> None:
    """Clock skew only increases the message size, because both sides use the sender's cut and base."""
    one, other = make_pair(SIZE)
    push_states(
        one, [make_state(number, heartbeat=1003 + number, values=[("x", "1")], tick=990) for number in range(5)]
    )
    push_states(
        other, [make_state(number, heartbeat=1004 + number, values=[("x", "2")], tick=995) for number in range(3, 9)]
    )
    skewed_now = Now(MONOTONIC, WALL + years * YEAR_SECONDS)
    if skewed_side == "sender":
        run_and_compare_with_plain(one, other, skewed_now, NOW)
    else:
        run_and_compare_with_plain(one, other, NOW, skewed_now)


def test_lagging_and_very_large_heartbeats_are_exchanged_correctly() -> None:
    one, other = make_pair(SIZE, interval_ms=10)
    for node, offset in ((one, 0), (other, 7)):
        slow = replace(make_state(100, age_seconds=30 * YEAR_SECONDS, heartbeat=1 + offset), states_version=17)
        quick = replace(make_state(101, age_seconds=30 * YEAR_SECONDS), interval_ms=10)
        quick = replace(quick, heartbeat=30 * YEAR_SECONDS * 100 - offset)
        push_states(node, [slow, quick])
        assert node.state.table.find_slot(make_endpoint(101)) is not None
    result = run_and_compare_with_plain(one, other, NOW, NOW)
    assert result.kind == "compact"
    assert get_known_states(other)[make_endpoint(101)][1] == 30 * YEAR_SECONDS * 100
    assert get_known_states(one)[make_endpoint(100)][1] == 8


@pytest.mark.slow
@pytest.mark.parametrize("differs", ["census", "states"])
@pytest.mark.parametrize("jump_seconds", [-20 * YEAR_SECONDS, -3_600, -17, 3_600, 100 * 86_400, 20 * YEAR_SECONDS])
def test_exchange_survives_a_clock_jump(differs: str, jump_seconds: float) -> None:
    one, other = make_pair(SIZE)
    push_states(
        one, [make_restarted_state(make_state(7), age_seconds=100) if differs == "census" else make_state(7, tick=50)]
    )
    result = run_exchange(one, other, later=Now(MONOTONIC, WALL + jump_seconds))
    assert result.forms[:2] == ["sync", "ackc"]
    assert "syn" in result.forms
    assert get_known_states(one) == get_known_states(other)


# -- hash collisions ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("half", [0, 8])
@pytest.mark.parametrize("form", ["generation", "endpoint"])
def test_collision_in_half_of_the_census_hash_is_detected(
    half: int, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def colliding_hash(data: bytes) -> bytes:
        digest = bytearray(xxh3_128_digest(data))
        digest[half : half + 8] = bytes(8)
        return bytes(digest)

    monkeypatch.setattr(census_module, "xxh3_128_digest", colliding_hash)
    one, other = make_pair(SIZE)
    if form == "generation":
        push_states(one, [make_restarted_state(make_state(7), age_seconds=100)])
        push_states(other, [make_restarted_state(make_state(8), age_seconds=100)])
    else:
        push_states(one, [make_state(100)])
        push_states(other, [make_state(101)])
    assert len(get_census(one)) == len(get_census(other))
    assert get_census(one).digest[half : half + 8] == get_census(other).digest[half : half + 8]
    assert "syn" in run_and_compare_with_plain(one, other, NOW, NOW).forms
    assert get_known_states(one) == get_known_states(other)


@pytest.mark.parametrize("column", ["states", "heartbeats behind"])
def test_hash_collision_only_delays_convergence(column: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hash is seeded with the time of the SYN, so the collision does not recur in the next exchange."""

    def colliding_hash(data: bytes, seed: int = 0) -> int:
        return 7 if seed == AS_OF_MS else xxh3_64_intdigest(data, seed)

    monkeypatch.setattr(compact_module, "xxh3_64_intdigest", colliding_hash)
    one, other = make_pair(SIZE)
    if column == "heartbeats behind":
        for node, heartbeat in ((one, 400), (other, 401)):
            push_states(node, [make_state(100, heartbeat=heartbeat)])
            node.state.table.set_liveness(node.state.table.find_slots((make_endpoint(100),))[0], LivenessCode.DOWN)
    else:
        push_states(one, [make_state(7, tick=50, values=[("x", "1")])])
    result = run_exchange(one, other)
    assert result.kind == "compact"
    assert result.forms[:2] == ["sync", "ackc"]
    assert get_known_states(one) != get_known_states(other)
    run_exchange(one, other, time_after(1))
    known = get_known_states(one), get_known_states(other)
    for number in (7, 100):
        assert known[0].get(make_endpoint(number)) == known[1].get(make_endpoint(number))


# -- hostile columns ---------------------------------------------------------------------------------------------------


def assert_only_heartbeats_changed(node: GossipEngine, before: dict[str, Any], now: Now = NOW) -> None:
    """Assert that only the heartbeats of peers changed, and by no more than the clock allows."""
    after = get_known_states(node)
    assert after.keys() == before.keys()
    table = node.state.table
    # The margin is one day for a generation that is ahead of the clock, plus one day for clock skew.
    limits = (now.wall + 2 * 86_400 - table.generation) * 1000 / np.maximum(table.interval_ms, 1)
    for endpoint, (generation, heartbeat, version, values) in after.items():
        assert (generation, version, values) == (before[endpoint][0], before[endpoint][2], before[endpoint][3])
        assert before[endpoint][1] <= heartbeat <= max(before[endpoint][1], limits[table.find_slot(endpoint)])
    local_endpoint = node.config.endpoint
    assert after[local_endpoint] == before[local_endpoint]


NUMBERS = st.integers(0, 2**62 - 1) | st.integers(0, 2000) | st.sampled_from([2**58 - 1, 2**58, 2**62 - 1])


@st.composite
def columns(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    symbols = np.array(draw(st.lists(st.integers(0, 255), min_size=count, max_size=count)), dtype=np.uint8)
    if draw(st.booleans()):
        symbols = np.full(count, draw(st.sampled_from([0, 1, 2, 3, 19, 255])), dtype=np.uint8)
    escaped = int((symbols == 0).sum())
    escapes = draw(st.lists(NUMBERS, min_size=escaped, max_size=escaped))
    return symbols, np.array(escapes, dtype=np.int64)


@st.composite
def indexed_values(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    index = sorted(draw(st.sets(st.integers(0, count - 1), max_size=count)))
    versions = draw(st.lists(NUMBERS, min_size=len(index), max_size=len(index)))
    return np.array(index, dtype=np.int64), np.array(versions, dtype=np.int64)


@st.composite
def hostile_digests(draw: st.DrawFn, honest: CompactDigests) -> CompactDigests:
    """Generate variants of ``honest`` in which some columns hold arbitrary values that the codec accepts."""
    base = draw(st.sampled_from([0, 1, -1, honest.base, 2**61 - 1, 1 - 2**61]) | st.integers(-(10**6), 10**6))
    changed = replace(honest, base=draw(st.just(honest.base) | st.just(base)))
    if draw(st.booleans()):
        # Random columns are mostly out of range and rejected. These are in range, but far ahead of the clock.
        far_ahead = np.zeros(honest.count, dtype=np.uint8), np.full(honest.count, 2**40, dtype=np.int64)
        symbols, escapes = draw(columns(honest.count) | st.just(far_ahead))
        changed = replace(changed, symbols=symbols, escapes=escapes)
    if draw(st.booleans()):
        index, offsets = draw(indexed_values(honest.count))
        changed = replace(changed, recent_index=index, recent_offsets=offsets)
    hashes = st.integers(0, 2**64 - 1)
    return replace(
        changed,
        recent_ticks=draw(st.just(honest.recent_ticks) | st.integers(0, 2**32 - 1)),
        behind_hash=draw(st.just(honest.behind_hash) | hashes),
        states_hash=draw(st.just(honest.states_hash) | hashes),
    )


_PAIR = make_pair(12)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.data())
def test_hostile_columns_of_a_syn_change_nothing_but_heartbeats(data: st.DataObject) -> None:
    one, other = copy.deepcopy(_PAIR)
    syn = build_first_syn(one)
    assert syn.compact is not None
    syn = replace(syn, compact=data.draw(hostile_digests(syn.compact)), context=None)
    before, columns_before = get_known_states(other), snapshot(other)
    request = codec.decode_syn(codec.encode(syn))
    try:
        effects = other.handle(RequestReceived(request), NOW)
    except PeerProtocolError:
        assert snapshot(other) == columns_before
        return
    assert_only_heartbeats_changed(other, before)
    sent_reply = next(effect.reply for effect in effects if isinstance(effect, SendReply))
    codec.decode_reply_to(request, codec.encode(sent_reply))


@st.composite
def hostile_replies(draw: st.DrawFn, request_digests: CompactDigests) -> CompactAnswer:
    index, versions = draw(indexed_values(request_digests.count))
    symbols, escapes = draw(columns(request_digests.count))
    behind = np.array(draw(st.lists(NUMBERS, max_size=request_digests.count)), dtype=np.int64)
    return CompactAnswer(symbols, escapes, index, versions, behind, draw(st.booleans()))


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.data())
def test_hostile_replies_change_nothing_but_heartbeats(data: st.DataObject) -> None:
    """A hostile reply changes only heartbeats, and the ACK2 that follows contains only already known endpoints."""
    one, _ = copy.deepcopy(_PAIR)
    push_states(one, [make_state(number, heartbeat=300) for number in range(20, 50)])
    one.state.table.set_liveness(one.state.table.find_slots((make_endpoint(21),))[0], LivenessCode.DOWN)
    before = get_known_states(one)
    request: GossipDigestSyn | None = build_first_syn(one)
    legs = 0
    while request is not None and request.compact is not None:
        legs += 1
        assert legs <= 3
        sent_reply = data.draw(hostile_replies(request.compact))
        empty = request.digests.from_tuples([])
        ack = GossipDigestAck(Sender("c", 2, B, int(WALL) - 1000), AS_OF_MS, empty, empty, (), 0, sent_reply)
        reply = codec.decode_reply_to(request, codec.encode(ack))
        effects = one.handle(ReplyReceived(B, request, reply), NOW)
        assert_only_heartbeats_changed(one, before)
        request = None
        for effect in effects:
            if isinstance(effect, Send):
                codec.encode(effect.request)
                if isinstance(effect.request, GossipDigestSyn):
                    request = effect.request
                elif isinstance(effect.request, GossipDigestAck2):
                    assert {one.endpoint for one in effect.request.states} <= before.keys()


def test_future_heartbeats_are_rejected_and_counted() -> None:
    one, other = make_pair(12)
    before = get_known_states(other)
    syn = build_first_syn(one)
    assert syn.compact is not None
    local_index = next(
        i for i, slot in enumerate(get_census(other).slots) if other.state.table.get_endpoint(int(slot)) == B
    )
    symbols = np.zeros(syn.compact.count, dtype=np.uint8)
    escapes = np.full(len(symbols), 2**58 - 1, dtype=np.int64)
    hostile = replace(syn, compact=replace(syn.compact, symbols=symbols, escapes=escapes), context=None)
    effects = other.handle(RequestReceived(codec.decode_syn(codec.encode(hostile))), NOW)
    counted = {(e.name, e.label): e.amount for e in effects if isinstance(e, Count)}
    assert counted["gossiper_refused_entries_total", "invalid_heartbeat"] == len(symbols) - 1
    assert local_index >= 0
    assert get_known_states(other) == before


@pytest.mark.parametrize("heartbeat", [2**58, 2**62 - 1])
def test_heartbeat_that_overflows_the_version_rejects_the_message(heartbeat: int) -> None:
    one, other = make_pair(12)
    syn = build_first_syn(one)
    assert syn.compact is not None
    symbols = syn.compact.symbols.copy()
    symbols[3] = 0
    changed = replace(syn.compact, symbols=symbols, escapes=np.array([heartbeat], dtype=np.int64))
    before = snapshot(other)
    with pytest.raises(PeerProtocolError, match="below") as caught:
        other.handle(RequestReceived(codec.decode_syn(codec.encode(replace(syn, compact=changed)))), NOW)
    assert caught.value.reason == "invalid_heartbeat"
    assert snapshot(other) == before


@pytest.mark.parametrize("offset", [2**62 - 16 * 900, 2**62 - 1])
def test_overflowing_version_rejects_the_message(offset: int) -> None:
    one, other = make_pair(12)
    syn = build_first_syn(one)
    assert syn.compact is not None
    changed = replace(syn.compact, recent_index=np.array([5]), recent_offsets=np.array([offset], dtype=np.int64))
    before = snapshot(other)
    with pytest.raises(PeerProtocolError, match="states_version"):
        other.handle(RequestReceived(codec.decode_syn(codec.encode(replace(syn, compact=changed)))), NOW)
    assert snapshot(other) == before


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.data())
def test_mutated_syn_is_rejected_or_changes_only_heartbeats(data: st.DataObject) -> None:
    one, other = copy.deepcopy(_PAIR)
    push_states(one, [make_state(7, values=[("x", "1")], tick=995), make_state(30, age_seconds=4)])
    mutated = bytearray(codec.encode(build_first_syn(one)))
    # Mutate only the bytes after the sender field, because impersonation is not the subject of this test.
    first_offset = mutated.index(b"\x10", 30) if b"\x10" in mutated[30:] else 30
    for _ in range(data.draw(st.integers(1, 3))):
        mutated[data.draw(st.integers(first_offset, len(mutated) - 1))] = data.draw(st.integers(0, 255))
    before = snapshot(other)
    known = get_known_states(other)
    try:
        request = codec.decode_syn(bytes(mutated))
        other.handle(RequestReceived(request), NOW)
    except PeerProtocolError:
        assert snapshot(other) == before
    else:
        assert_only_heartbeats_changed(other, known)


# -- late replies ------------------------------------------------------------------------------------------------------


def make_slot_swapper(node: GossipEngine, old: str, newcomer: Any) -> Callable[[GossipDigestAck], GossipDigestAck]:
    """Return an ACK hook that drops the endpoint ``old`` and gives its slot to ``newcomer``."""

    def swap_slot(ack: GossipDigestAck) -> GossipDigestAck:
        slot = node.state.table.find_slot(old)
        if slot is not None:
            node.state._drop(slot)
            push_states(node, [newcomer])
            assert node.state.table.find_slot(newcomer.endpoint) == slot
        return ack

    return swap_slot


@pytest.mark.parametrize("form", ["heartbeat", "request", "behind", "states", "census"])
def test_late_reply_does_not_affect_the_new_owner_of_a_slot(form: str) -> None:
    """A late reply is not applied to a slot's new owner, even if the old and new owners have the same generation."""
    one, other = make_pair(SIZE)
    match form:
        case "heartbeat":
            push_states(other, [make_state(7, heartbeat=1005)])
        case "request":
            push_states(one, [make_state(7, values=[("x", "1")], tick=999)])
        case "behind":
            for node, heartbeat in ((one, 400), (other, 500)):
                push_states(node, [make_state(200, heartbeat=heartbeat)])
                node.state.table.set_liveness(node.state.table.find_slots((make_endpoint(200),))[0], LivenessCode.DOWN)
        case "states":
            push_states(one, [make_state(7, values=[("x", "1")], tick=50)])
        case "census":
            push_states(one, [make_restarted_state(make_state(8), age_seconds=100)])
    victim = make_endpoint(200) if form == "behind" else make_endpoint(7)
    newcomer = make_state(100, heartbeat=990)
    result = run_exchange(one, other, ack_hook=make_slot_swapper(one, victim, newcomer))
    assert get_known_states(one)[newcomer.endpoint] == (newcomer.generation, 990, 16, dict(newcomer.values))
    for message in result.messages:
        if isinstance(message, GossipDigestAck2):
            assert form != "request" or newcomer.endpoint not in {one.endpoint for one in message.states}
            for sent_state in message.states:
                if sent_state.endpoint == newcomer.endpoint:
                    assert sent_state.values == tuple(sorted(newcomer.values))


# -- capability negotiation --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("sender", "receiver"), [("plain", CAPABILITIES), (CAPABILITIES, "plain")])
def test_plain_digests_are_used_if_either_side_lacks_compact_support(sender: str, receiver: str) -> None:
    one, other = make_engine(A, capabilities=sender), make_engine(B, capabilities=receiver)
    for node in (one, other):
        push_states(node, [make_state(number) for number in range(SIZE)])
    introduce(one, other)
    push_states(one, [make_state(7, values=[("x", "1")], tick=50)])
    push_states(other, [make_state(8, values=[("x", "1")], tick=50)])
    result = run_exchange(one, other)
    assert result.kind == "plain"
    assert result.forms == ["syn", "ack", "ack2"]
    assert get_known_states(one) == get_known_states(other)


def test_peer_that_ignores_compact_columns_replies_with_all_states() -> None:
    """A peer that was downgraded sees only a short list of plain digests, and so replies with all its states."""
    one, other = make_pair(SIZE)
    push_states(one, [make_state(7, values=[("x", "1")], tick=50)])
    push_states(other, [make_state(8, values=[("x", "1")], tick=50)])
    syn = build_first_syn(one)
    assert syn.compact is not None
    stripped = codec.decode_syn(codec.encode(replace(syn, compact=None, context=None)))
    effects = other.handle(RequestReceived(stripped), NOW)
    ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
    assert isinstance(ack, GossipDigestAck)
    assert len(ack.states) == SIZE + 2
    counted = one.handle(ReplyReceived(B, syn, codec.decode_reply_to(syn, codec.encode(ack))), NOW)
    assert Count("gossiper_exchanges_total", "plain", label_name="kind") in counted
    assert get_known_states(one)[make_endpoint(8)] == get_known_states(other)[make_endpoint(8)]
