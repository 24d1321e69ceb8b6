"""Compact digests as bytes: what honest nodes make is read back, everything else is refused whole."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper import limits
from gossiper.core.messages import (
    CompactAnswer,
    CompactDigests,
    DigestColumns,
    GossipDigestAck,
    GossipDigestSyn,
    Message,
    Sender,
)
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec
from gossiper.wire.compact import (
    decode_compact_digests,
    decode_compact_reply,
    encode_compact_digests,
    encode_compact_reply,
)

AS_OF_MS = 1_700_000_000_000
SENDER = Sender("test", 1, "10.0.0.1:7000", 100)
NOTHING = np.zeros(0, dtype=np.int64)
NO_SYMBOLS = np.zeros(0, dtype=np.uint8)
INTEGERS = st.integers(0, limits.INTEGER_MAX - 1)
HASHES = st.integers(0, 2**64 - 1)


def int64(values: list[int]) -> Any:
    return np.array(values, dtype=np.int64)


def equal(one: Any, other: Any) -> bool:
    """Whether two messages are the same, columns included."""
    if dataclasses.is_dataclass(one) and not isinstance(one, type):
        return type(one) is type(other) and all(
            equal(getattr(one, field.name), getattr(other, field.name))
            for field in dataclasses.fields(one)
            if field.compare
        )
    if isinstance(one, np.ndarray):
        return one.dtype == other.dtype and np.array_equal(one, other)
    return bool(one == other)


# -- every message that an honest peer can make ------------------------------------------------------------------------


@st.composite
def columns(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    """Symbols of ``count`` entries and their escapes."""
    symbols = np.array(draw(st.lists(st.integers(0, 255) | st.just(19), min_size=count, max_size=count)), np.uint8)
    escaped = int((symbols == 0).sum())
    return symbols, int64(draw(st.lists(INTEGERS, min_size=escaped, max_size=escaped)))


@st.composite
def indices(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    """Some entries of ``count``, and a number for each."""
    index = sorted(draw(st.sets(st.integers(0, count - 1), max_size=8)))
    return int64(index), int64(draw(st.lists(INTEGERS, min_size=len(index), max_size=len(index))))


@st.composite
def compact_digests(draw: st.DrawFn) -> CompactDigests:
    count = draw(st.integers(1, 40))
    symbols, escapes = draw(columns(count))
    index, offsets = draw(indices(count))
    return CompactDigests(
        cut_ms=AS_OF_MS - draw(st.integers(0, 2**32 - 1)),
        count=count,
        roster_hash=draw(st.binary(min_size=16, max_size=16)),
        base=draw(st.integers(1 - 2**61, 2**61 - 1)),
        symbols=symbols,
        escapes=escapes,
        behind_hash=draw(HASHES),
        recent_ticks=draw(st.integers(0, 2**32 - 1)),
        recent_index=index,
        recent_offsets=offsets,
        states_hash=draw(HASHES),
    )


@st.composite
def answered(draw: st.DrawFn) -> tuple[CompactDigests, CompactAnswer]:
    asked = draw(compact_digests())
    index, versions = draw(indices(asked.count))
    symbols, escapes = draw(st.just((NO_SYMBOLS, NOTHING)) | columns(asked.count))
    behind = int64(draw(st.lists(INTEGERS, max_size=asked.count)))
    return asked, CompactAnswer(symbols, escapes, index, versions, behind, draw(st.booleans()))


def syn_of(compact: CompactDigests) -> GossipDigestSyn:
    return GossipDigestSyn(SENDER, AS_OF_MS, DigestColumns.from_tuples([("10.0.0.2:7000", 5, 3, 2)]), compact)


def ack_of(answer: CompactAnswer) -> GossipDigestAck:
    nothing = DigestColumns.empty()
    return GossipDigestAck(SENDER, AS_OF_MS, nothing, nothing, (), 3, answer)


@settings(max_examples=150, deadline=None)
@given(answered())
def test_what_is_encoded_is_decoded(case: tuple[CompactDigests, CompactAnswer]) -> None:
    asked, answer = case
    data = codec.encode(syn_of(asked))
    syn = codec.decode_syn(data)
    assert equal(syn, syn_of(asked))
    assert codec.encode(syn) == data
    data = codec.encode(ack_of(answer))
    decoded = codec.decode_ack(data, asked)
    assert equal(decoded, ack_of(answer))
    assert codec.encode(decoded) == data


@st.composite
def edited(draw: st.DrawFn, data: bytes) -> bytes:
    """A few random edits."""
    edit = bytearray(data)
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, len(edit)))
        match draw(st.sampled_from(["set", "insert", "delete", "cut", "repeat"])):
            case "set" if at < len(edit):
                edit[at] = draw(st.integers(0, 255))
            case "insert":
                edit[at:at] = draw(st.binary(min_size=1, max_size=4))
            case "delete":
                del edit[at : at + draw(st.integers(1, 8))]
            case "cut":
                del edit[at:]
            case "repeat":
                edit += edit[at:]
    return bytes(edit)


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_edited_bytes_are_valid_or_refused(data: st.DataObject) -> None:
    asked, answer = data.draw(answered())
    syn = data.draw(edited(codec.encode(syn_of(asked))))
    ack = data.draw(edited(codec.encode(ack_of(answer))))
    decoders: list[Callable[[], Message]] = [lambda: codec.decode_syn(syn), lambda: codec.decode_ack(ack, asked)]
    for decode in decoders:
        try:
            message = decode()
        except PeerProtocolError as error:
            assert len(error.detail) < 700  # noqa: PT017 - both outcomes are allowed
        else:
            codec.encode(message)


# -- every check -------------------------------------------------------------------------------------------------------

GOOD = CompactDigests(
    cut_ms=AS_OF_MS - 20_000,
    count=20,
    roster_hash=bytes(range(16)),
    base=-3,
    symbols=np.array([19, 20, 0, 19, 21, 0, 1, 2, *[19] * 12], dtype=np.uint8),
    escapes=int64([7, 2**62 - 1]),
    behind_hash=5,
    recent_ticks=12,
    recent_index=int64([0, 1, 19]),
    recent_offsets=int64([1, 2, 2**62 - 1]),
    states_hash=9,
)
ANSWER = CompactAnswer(
    np.array([1, 0, *[1] * 17, 3], dtype=np.uint8),
    int64([300]),
    int64([0, 19]),
    int64([0, 2**62 - 1]),
    int64([4]),
    differs=True,
)
Wire = gossip_pb2.CompactDigests
WireAnswer = gossip_pb2.CompactAnswer


def setting(**fields: Any) -> Callable[[Any], None]:
    """A change of a protobuf message: fields set, or replaced when they are repeated."""

    def change(wire: Any) -> None:
        for name, value in fields.items():
            wire.ClearField(name)
            if isinstance(value, list):
                getattr(wire, name).extend(value)
            else:
                setattr(wire, name, value)

    return change


def test_the_good_ones_are_good() -> None:
    assert equal(decode_compact_digests(encode_compact_digests(GOOD, AS_OF_MS), AS_OF_MS), GOOD)
    assert equal(decode_compact_reply(encode_compact_reply(ANSWER), GOOD), ANSWER)


@pytest.mark.parametrize(
    ("change", "what"),
    [
        (setting(count=0), "roster .* got 0"),
        (setting(count=limits.ENDPOINTS_MAX + 1), "roster .* got 100001"),
        (setting(count=19), "compact column"),
        (setting(roster_hash=bytes(15)), "roster hash .* 15"),
        (setting(base=2**61), "base must"),
        (setting(alphabet=b"\x13\x13"), "twice"),
        (setting(alphabet=b""), "compact column"),
        (setting(alphabet=b"", bits=b"", rice=0), "compact column"),
        (setting(rice=9), "rice=9"),
        (setting(bits=b"\x80"), "does not end"),
        (setting(escapes=[7]), "2 escapes, got 1"),
        (setting(escapes=[7, 2**62]), f"escapes .* {2**62}"),
        (setting(recent_gaps=[0, 0]), "2 indices and 3"),
        (setting(recent_offsets=[1, 2]), "3 indices and 2"),
        (setting(recent_gaps=[0, 0, 18]), "index 20 "),
        (setting(recent_gaps=[2**32 - 1, 2**32 - 1, 2**32 - 1]), "index 12884901887"),
        (setting(recent_gaps=[0] * 21, recent_offsets=[1] * 21), "21 indices"),
        (setting(recent_offsets=[1, 2, 2**62]), "states_versions must"),
        (setting(cut_before_ms=2**32 - 1), None),
    ],
)
def test_columns_of_a_syn_that_no_honest_peer_sends(change: Callable[[Wire], None], what: str | None) -> None:
    wire = encode_compact_digests(GOOD, AS_OF_MS)
    change(wire)
    if what is None:
        decode_compact_digests(wire, AS_OF_MS)
        return
    with pytest.raises(PeerProtocolError, match=what) as caught:
        decode_compact_digests(wire, AS_OF_MS)
    assert caught.value.reason == "malformed"


def test_a_cut_before_the_epoch() -> None:
    with pytest.raises(PeerProtocolError, match="cut_before_ms"):
        decode_compact_digests(encode_compact_digests(GOOD, AS_OF_MS), 19_999)


@pytest.mark.parametrize(
    ("change", "what"),
    [
        (setting(bits=b"\xff" * 21), "compact column"),
        (setting(alphabet=b""), "compact column"),
        (setting(escapes=[]), "1 escapes, got 0"),
        (setting(escapes=[2**62]), "escapes must"),
        (setting(request_gaps=[0]), "1 indices and 2"),
        (setting(request_gaps=[0, 19]), "index 20 "),
        (setting(request_versions=[0, 2**62]), "states_versions must"),
        (setting(request_gaps=[0] * 21, request_versions=[0] * 21), "21 indices"),
        (setting(behind_heartbeats=[1] * 21), "21 behind_heartbeats"),
        (setting(behind_heartbeats=[2**63]), "behind_heartbeats must"),
    ],
)
def test_an_answer_that_no_honest_peer_sends(change: Callable[[WireAnswer], None], what: str) -> None:
    wire = encode_compact_reply(ANSWER)
    change(wire)
    with pytest.raises(PeerProtocolError, match=what) as caught:
        decode_compact_reply(wire, GOOD)
    assert caught.value.reason == "malformed"


def test_an_answer_to_columns_that_were_not_sent() -> None:
    with pytest.raises(PeerProtocolError, match="not compact"):
        codec.decode_ack(codec.encode(ack_of(ANSWER)))


# -- limits ------------------------------------------------------------------------------------------------------------


def largest() -> CompactDigests:
    """As many entries as there may be, each as unpredictable as can be, a fifth of them escaped, all recent."""
    count = limits.ENDPOINTS_MAX
    random = np.random.default_rng(1)
    symbols = random.integers(3, 256, count).astype(np.uint8)
    symbols[::5] = 0
    return dataclasses.replace(
        GOOD,
        count=count,
        symbols=symbols,
        escapes=random.integers(0, 2**58, count // 5),
        recent_index=np.arange(count, dtype=np.int64),
        recent_offsets=random.integers(1, 16 * 12, count),
    )


def test_the_largest_column_fits_a_message() -> None:
    compact = largest()
    data = codec.encode(syn_of(compact))
    assert len(data) < limits.MESSAGE_BYTES_MAX
    assert equal(codec.decode_syn(data).compact, compact)


@pytest.mark.parametrize(
    "wire",
    [
        Wire(count=limits.ENDPOINTS_MAX, roster_hash=bytes(16), alphabet=b"\x13"),
        Wire(count=limits.ENDPOINTS_MAX, roster_hash=bytes(16), alphabet=b"\x01"),
        Wire(count=1, roster_hash=bytes(16), alphabet=bytes(4_000_000)),
        Wire(count=1, roster_hash=bytes(16), bits=bytes(4_000_000)),
        Wire(count=1, roster_hash=bytes(16), alphabet=b"\x13", escapes=[1] * 4_000_000),
        Wire(count=1, roster_hash=bytes(16), alphabet=b"\x13", recent_gaps=[0] * 4_000_000),
        Wire(count=1, roster_hash=bytes(16), alphabet=b"\x13", recent_gaps=[0], recent_offsets=[0] * 4_000_000),
    ],
    ids=["many", "many behind", "alphabet", "bits", "escapes", "gaps", "offsets"],
)
def test_no_column_makes_more_of_itself_than_a_byte_per_endpoint(wire: Wire) -> None:
    """What a few bytes claim costs no more than what they may claim; what many bytes claim is refused by its length."""
    try:
        compact = decode_compact_digests(wire, AS_OF_MS)
    except PeerProtocolError as error:
        assert error.reason == "malformed"  # noqa: PT017 - both outcomes are allowed
    else:
        assert compact.symbols.nbytes == compact.count <= limits.ENDPOINTS_MAX
