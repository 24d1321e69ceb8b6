"""Splitting states into pieces, assembling them, and adapting the budget of a link."""

from __future__ import annotations

from dataclasses import replace

import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper.core.exchange.transfers import RETENTION_SECONDS, Transfers, measure_state, pack_states
from gossiper.core.messages import (
    Cursor,
    DigestColumns,
    EndpointState,
    GossipDigestAck2,
    GossipDigestSyn,
    PartialState,
    Sender,
    VersionedValue,
)
from gossiper.errors import PeerProtocolError
from gossiper.limits import BUDGET_BYTES_DEFAULT, BUDGET_BYTES_MIN, STATES_BYTES_MAX, TRANSFERS_MAX, VALUE_BYTES_MAX
from gossiper.wire.codec import decode_ack2, decode_syn, encode

PEER = "127.0.0.1:7000"
SENDER = Sender("test", 2, PEER, 1)
TEXTS = st.builds(lambda unit, count: unit * count, st.text("aé€😀", max_size=4), st.integers(0, 1000))


def build_state(texts: dict[str, str], endpoint: str = PEER) -> EndpointState:
    """Return a full state in which all values have version 1."""
    values = tuple((key, VersionedValue(1, text)) for key, text in texts.items())
    return EndpointState(endpoint, 1, 1000, 100, 0, 1, values)


def send_piece(state: EndpointState, receiver: Transfers, budget_bytes: int = BUDGET_BYTES_MIN) -> EndpointState | None:
    """Send one message through the codec, and return the state that the receiver may apply."""
    batch = pack_states([state], 1, budget_bytes, receiver.cursors)
    data = encode(GossipDigestAck2(SENDER, batch.states, partial_states=batch.partial_states))
    assert len(data) <= budget_bytes
    message = decode_ack2(data)
    return message.states[0] if message.states else receiver.receive(message.partial_states[0], {}, 0.0)


@settings(max_examples=scale_for_soak(25))
@given(st.lists(st.dictionaries(st.sampled_from("abcde"), st.none() | TEXTS), min_size=1, max_size=5), st.data())
def test_pieces_from_peers_with_different_versions_give_exactly_a_state_that_was_sent(
    changes: list[dict[str, str | None]], data: st.DataObject
) -> None:
    history, values = [], dict[str, VersionedValue]()
    for version, change in enumerate(changes, 1):
        values |= {key: VersionedValue(version, text or "", text is None) for key, text in change.items()}
        history.append(EndpointState(PEER, 1, 1000, 100, 0, version, tuple(values.items())))
    receiver = Transfers()
    for state in data.draw(st.lists(st.sampled_from(history), max_size=15)):
        assert send_piece(state, receiver) in {None, state}
    results = (send_piece(history[-1], receiver) for _ in range(3 + 2 * measure_state(history[-1]) // BUDGET_BYTES_MIN))
    assert next(filter(None, results)) == history[-1]


def test_pieces_of_different_generations_are_not_mixed() -> None:
    receiver, new = Transfers(), replace(build_state({"a": "y" * 2500}), generation=2)
    assert send_piece(build_state({"a": "x" * 2500}), receiver) is None
    assert [send_piece(new, receiver) for _ in range(2)] == [None, new]


def test_states_that_do_not_fit_are_deferred() -> None:
    states = [build_state({"a": "x" * 400}, f"127.0.0.1:{port}") for port in range(1, 31)]
    assert pack_states(states, 30, BUDGET_BYTES_MIN) == (tuple(states[:4]), (), 26)


def test_transfers_are_limited_in_number_size_and_time() -> None:
    receiver = Transfers()
    for port in range(1, 2 * TRANSFERS_MAX):
        send_piece(build_state({"a": "x" * 9000}, f"127.0.0.1:{port}"), receiver)
    assert len(receiver.cursors) == TRANSFERS_MAX
    receiver.drop_unused(RETENTION_SECONDS + 1, 1.0)
    assert not receiver.cursors
    for texts in ({"a": "€" * VALUE_BYTES_MAX}, {f"k{n}": "x" * VALUE_BYTES_MAX for n in range(17)}):
        assert not any(send_piece(build_state(texts), receiver, 16_000) for _ in range(40))


def test_budget_shrinks_grows_and_returns_to_the_default() -> None:
    transfers = Transfers()
    for _ in range(5):
        transfers.record_timeout(PEER, 0.0)
    assert transfers.get_budget(PEER) == BUDGET_BYTES_MIN
    assert not any(transfers.record_full_message(PEER, 0.01, 0.0) for _ in range(12))
    assert transfers.get_budget(PEER) == STATES_BYTES_MAX
    transfers.record_full_message(PEER, 0.9, 0.0)
    assert transfers.get_budget(PEER) == STATES_BYTES_MAX // 2
    transfers.drop_unused(RETENTION_SECONDS + 1, 1.0)
    assert transfers.get_budget(PEER) == BUDGET_BYTES_DEFAULT


@pytest.mark.parametrize(
    ("offsets", "lengths"), [((), ()), ((0,), (2,)), ((8,), (10,)), ((0,), (VALUE_BYTES_MAX + 1,))]
)
def test_inconsistent_pieces_are_rejected(offsets: tuple[int, ...], lengths: tuple[int, ...]) -> None:
    partial_state = PartialState(build_state({"a": "abc"}), offsets, lengths)
    with pytest.raises(PeerProtocolError, match="invalid_field"):
        decode_ack2(encode(GossipDigestAck2(SENDER, (), partial_states=(partial_state,))))


def test_budget_and_cursors_of_a_syn_are_bounded() -> None:
    syn = GossipDigestSyn(SENDER, 1, DigestColumns.empty())
    for asked, granted in ((1, BUDGET_BYTES_MIN), (2**32 - 1, STATES_BYTES_MAX)):
        assert decode_syn(encode(replace(syn, budget_bytes=asked))).budget_bytes == granted
    with pytest.raises(PeerProtocolError, match="too_large"):
        decode_syn(encode(replace(syn, cursors=(Cursor(PEER, 1, 1, "a", 0),) * (TRANSFERS_MAX + 1))))
