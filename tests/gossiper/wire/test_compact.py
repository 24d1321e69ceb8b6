"""Tests for the wire format of compact digests: valid messages round-trip and invalid ones are rejected."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from effort import scale_for_soak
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
SENDER = Sender("test", 2, "10.0.0.1:7000", 100)
NO_VALUES = np.zeros(0, dtype=np.int64)
NO_SYMBOLS = np.zeros(0, dtype=np.uint8)
INTEGERS = st.integers(0, limits.INTEGER_MAX - 1)
HASHES = st.integers(0, 2**64 - 1)


def int64(values: list[int]) -> Any:
    return np.array(values, dtype=np.int64)


def are_equal(one: Any, other: Any) -> bool:
    """Return True if two messages are equal, including their NumPy columns."""
    if dataclasses.is_dataclass(one) and not isinstance(one, type):
        return type(one) is type(other) and all(
            are_equal(getattr(one, field.name), getattr(other, field.name))
            for field in dataclasses.fields(one)
            if field.compare
        )
    if isinstance(one, np.ndarray):
        return one.dtype == other.dtype and np.array_equal(one, other)
    return bool(one == other)


# -- strategies for valid messages -------------------------------------------------------------------------------------


@st.composite
def columns(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    """Generate the symbols of ``count`` entries and the matching escape values."""
    symbols = np.array(draw(st.lists(st.integers(0, 255) | st.just(19), min_size=count, max_size=count)), np.uint8)
    escaped = int((symbols == 0).sum())
    return symbols, int64(draw(st.lists(INTEGERS, min_size=escaped, max_size=escaped)))


@st.composite
def indices(draw: st.DrawFn, count: int) -> tuple[Any, Any]:
    """Generate sorted indices below ``count`` and one integer for each."""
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
        census_hash=draw(st.binary(min_size=16, max_size=16)),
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
def digests_with_replies(draw: st.DrawFn) -> tuple[CompactDigests, CompactAnswer]:
    digests = draw(compact_digests())
    index, versions = draw(indices(digests.count))
    symbols, escapes = draw(st.just((NO_SYMBOLS, NO_VALUES)) | columns(digests.count))
    behind = int64(draw(st.lists(INTEGERS, max_size=digests.count)))
    return digests, CompactAnswer(symbols, escapes, index, versions, behind, draw(st.booleans()))


def make_syn(compact: CompactDigests) -> GossipDigestSyn:
    return GossipDigestSyn(SENDER, AS_OF_MS, DigestColumns.from_tuples([("10.0.0.2:7000", 5, 3, 2)]), compact)


def make_ack(reply: CompactAnswer) -> GossipDigestAck:
    no_digests = DigestColumns.empty()
    return GossipDigestAck(SENDER, AS_OF_MS, no_digests, no_digests, (), 3, reply)


@pytest.mark.slow
@settings(max_examples=scale_for_soak(50), deadline=None)
@given(digests_with_replies())
def test_compact_messages_round_trip(case: tuple[CompactDigests, CompactAnswer]) -> None:
    digests, reply = case
    data = codec.encode(make_syn(digests))
    syn = codec.decode_syn(data)
    assert are_equal(syn, make_syn(digests))
    assert codec.encode(syn) == data
    data = codec.encode(make_ack(reply))
    decoded = codec.decode_ack(data, digests)
    assert are_equal(decoded, make_ack(reply))
    assert codec.encode(decoded) == data


@st.composite
def mutations(draw: st.DrawFn, data: bytes) -> bytes:
    """Generate a copy of ``data`` with a few random mutations."""
    mutated = bytearray(data)
    for _ in range(draw(st.integers(1, 4))):
        position = draw(st.integers(0, len(mutated)))
        match draw(st.sampled_from(["set", "insert", "delete", "cut", "repeat"])):
            case "set" if position < len(mutated):
                mutated[position] = draw(st.integers(0, 255))
            case "insert":
                mutated[position:position] = draw(st.binary(min_size=1, max_size=4))
            case "delete":
                del mutated[position : position + draw(st.integers(1, 8))]
            case "cut":
                del mutated[position:]
            case "repeat":
                mutated += mutated[position:]
    return bytes(mutated)


@pytest.mark.slow
@settings(max_examples=scale_for_soak(80), deadline=None)
@given(st.data())
def test_mutated_bytes_are_valid_or_rejected(data: st.DataObject) -> None:
    digests, reply = data.draw(digests_with_replies())
    syn = data.draw(mutations(codec.encode(make_syn(digests))))
    ack = data.draw(mutations(codec.encode(make_ack(reply))))
    decoders: list[Callable[[], Message]] = [lambda: codec.decode_syn(syn), lambda: codec.decode_ack(ack, digests)]
    for decode in decoders:
        try:
            message = decode()
        except PeerProtocolError as error:
            assert len(error.detail) < 700  # noqa: PT017 - both outcomes are allowed
        else:
            codec.encode(message)


# -- validation --------------------------------------------------------------------------------------------------------

VALID_DIGESTS = CompactDigests(
    cut_ms=AS_OF_MS - 20_000,
    count=20,
    census_hash=bytes(range(16)),
    base=-3,
    symbols=np.array([19, 20, 0, 19, 21, 0, 1, 2, *[19] * 12], dtype=np.uint8),
    escapes=int64([7, 2**62 - 1]),
    behind_hash=5,
    recent_ticks=12,
    recent_index=int64([0, 1, 19]),
    recent_offsets=int64([1, 2, 2**62 - 1]),
    states_hash=9,
)
VALID_REPLY = CompactAnswer(
    np.array([1, 0, *[1] * 17, 3], dtype=np.uint8),
    int64([300]),
    int64([0, 19]),
    int64([0, 2**62 - 1]),
    int64([4]),
    differs=True,
)
WireDigests = gossip_pb2.CompactDigests
WireReply = gossip_pb2.CompactAnswer


def set_fields(**fields: Any) -> Callable[[Any], None]:
    """Return a function that overwrites ``fields`` in a protobuf message."""

    def change(wire: Any) -> None:
        for name, value in fields.items():
            wire.ClearField(name)
            if isinstance(value, list):
                getattr(wire, name).extend(value)
            else:
                setattr(wire, name, value)

    return change


def test_valid_samples_round_trip() -> None:
    assert are_equal(decode_compact_digests(encode_compact_digests(VALID_DIGESTS, AS_OF_MS), AS_OF_MS), VALID_DIGESTS)
    assert are_equal(decode_compact_reply(encode_compact_reply(VALID_REPLY), VALID_DIGESTS), VALID_REPLY)


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        (set_fields(count=0), "census"),
        (set_fields(count=limits.ENDPOINTS_MAX + 1), "100001"),
        (set_fields(count=19), "column"),
        (set_fields(census_hash=bytes(15)), "hash"),
        (set_fields(base=2**61), "base"),
        (set_fields(alphabet=b"\x13\x13"), "twice"),
        (set_fields(alphabet=b""), "column"),
        (set_fields(alphabet=b"", bits=b"", rice=0), "column"),
        (set_fields(rice=9), "rice=9"),
        (set_fields(bits=b"\x80"), "stream"),
        (set_fields(escapes=[7]), "escapes"),
        (set_fields(escapes=[7, 2**62]), "escapes"),
        (set_fields(recent_gaps=[0, 0]), "indices"),
        (set_fields(recent_offsets=[1, 2]), "indices"),
        (set_fields(recent_gaps=[0, 0, 18]), "20"),
        (set_fields(recent_gaps=[2**32 - 1, 2**32 - 1, 2**32 - 1]), "12884901887"),
        (set_fields(recent_gaps=[0] * 21, recent_offsets=[1] * 21), "21"),
        (set_fields(recent_offsets=[1, 2, 2**62]), "states_versions"),
        (set_fields(cut_before_ms=2**32 - 1), None),
    ],
)
def test_invalid_syn_columns_are_rejected(change: Callable[[WireDigests], None], pattern: str | None) -> None:
    wire = encode_compact_digests(VALID_DIGESTS, AS_OF_MS)
    change(wire)
    if pattern is None:
        decode_compact_digests(wire, AS_OF_MS)
        return
    with pytest.raises(PeerProtocolError, match=pattern) as caught:
        decode_compact_digests(wire, AS_OF_MS)
    assert caught.value.reason == "malformed"


def test_cut_before_the_epoch_is_rejected() -> None:
    with pytest.raises(PeerProtocolError, match="cut_before_ms"):
        decode_compact_digests(encode_compact_digests(VALID_DIGESTS, AS_OF_MS), 19_999)


@pytest.mark.parametrize(
    ("change", "pattern"),
    [
        (set_fields(bits=b"\xff" * 21), "column"),
        (set_fields(alphabet=b""), "column"),
        (set_fields(escapes=[]), "escapes"),
        (set_fields(escapes=[2**62]), "escapes"),
        (set_fields(request_gaps=[0]), "indices"),
        (set_fields(request_gaps=[0, 19]), "20"),
        (set_fields(request_versions=[0, 2**62]), "states_versions"),
        (set_fields(request_gaps=[0] * 21, request_versions=[0] * 21), "21"),
        (set_fields(lagging_heartbeats=[1] * 21), "lagging_heartbeats"),
        (set_fields(lagging_heartbeats=[2**63]), "lagging_heartbeats"),
    ],
)
def test_invalid_reply_columns_are_rejected(change: Callable[[WireReply], None], pattern: str) -> None:
    wire = encode_compact_reply(VALID_REPLY)
    change(wire)
    with pytest.raises(PeerProtocolError, match=pattern) as caught:
        decode_compact_reply(wire, VALID_DIGESTS)
    assert caught.value.reason == "malformed"


def test_compact_reply_to_a_plain_syn_is_rejected() -> None:
    with pytest.raises(PeerProtocolError, match="compact"):
        codec.decode_ack(codec.encode(make_ack(VALID_REPLY)))


# -- limits ------------------------------------------------------------------------------------------------------------


def make_largest_digests() -> CompactDigests:
    """Build worst-case digests: the maximum number of entries, all random and recent, and a fifth of them escaped."""
    count = limits.ENDPOINTS_MAX
    random = np.random.default_rng(1)
    symbols = random.integers(3, 256, count).astype(np.uint8)
    symbols[::5] = 0
    return dataclasses.replace(
        VALID_DIGESTS,
        count=count,
        symbols=symbols,
        escapes=random.integers(0, 2**58, count // 5),
        recent_index=np.arange(count, dtype=np.int64),
        recent_offsets=random.integers(1, 16 * 12, count),
    )


def test_the_largest_column_fits_a_message() -> None:
    compact = make_largest_digests()
    data = codec.encode(make_syn(compact))
    assert len(data) < limits.MESSAGE_BYTES_MAX
    assert are_equal(codec.decode_syn(data).compact, compact)


@pytest.mark.parametrize(
    "wire",
    [
        WireDigests(count=limits.ENDPOINTS_MAX, census_hash=bytes(16), alphabet=b"\x13"),
        WireDigests(count=limits.ENDPOINTS_MAX, census_hash=bytes(16), alphabet=b"\x01"),
        WireDigests(count=1, census_hash=bytes(16), alphabet=bytes(4_000_000)),
        WireDigests(count=1, census_hash=bytes(16), bits=bytes(4_000_000)),
        WireDigests(count=1, census_hash=bytes(16), alphabet=b"\x13", escapes=[1] * 4_000_000),
        WireDigests(count=1, census_hash=bytes(16), alphabet=b"\x13", recent_gaps=[0] * 4_000_000),
        WireDigests(count=1, census_hash=bytes(16), alphabet=b"\x13", recent_gaps=[0], recent_offsets=[0] * 4_000_000),
    ],
    ids=["many", "many behind", "alphabet", "bits", "escapes", "gaps", "offsets"],
)
def test_decoded_column_uses_at_most_one_byte_per_endpoint(wire: WireDigests) -> None:
    """A short message cannot expand beyond the endpoint limit, and an oversized column is rejected by its length."""
    try:
        compact = decode_compact_digests(wire, AS_OF_MS)
    except PeerProtocolError as error:
        assert error.reason == "malformed"  # noqa: PT017 - both outcomes are allowed
    else:
        assert compact.symbols.nbytes == compact.count <= limits.ENDPOINTS_MAX
