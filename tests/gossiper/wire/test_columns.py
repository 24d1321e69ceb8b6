"""Tests for rules 1 and 2 of ``wire.columns``, with columns that no encoder writes. ``test_codec`` covers rule 3."""

import gzip
import tracemalloc
from typing import Any, Final

import pytest

from gossiper import limits
from gossiper.core.model.messages import PROTOCOL_VERSION, EndpointState, GossipDigest, GossipDigestAck2, VersionedValue
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec

Fields = dict[str, Any]

LOOPBACK: Final = 0x7F000001
#: Three states with four values. Every field has its full length.
DIGESTS: Final[Fields] = {
    "generations": [100, 1, 1],
    "ipv4_addresses": [LOOPBACK, 1, -LOOPBACK - 1],
    "ports": [7000, 1, -7001],
    "other_endpoints": ["db:7000"],
    "states_versions": [0, 1, -19],
    "reference_seconds": 110,
    "verdicts": [1, 1, -2],
    "heartbeat_offsets": [1, 1, 1],
    "values_checksums": [7, 8, 9],
}
STATES: Final[Fields] = {
    "intervals_ms": [1000, 0, -800],
    "from_version_offsets": [0, 113, -113],
    "gc_versions": [16, -16, 0],
    "resets": [1, -1, 0],
    "convicted_seconds": [0, 105, -105],
    "value_counts": [2, -1, 0],
    "keys": ["x", "y"],
    "values": ["1", "", "2", "3"],
    "key_indexes": [0, 1, -1, 1],
    "version_offsets": [0, 32, -31, -1],
    "deletions": [0, 1, -1, 0],
}
DIGEST_LISTS: Final = [
    field.name for field in gossip_pb2.GossipDigests.DESCRIPTOR.fields if field.name != "reference_seconds"
]
STATE_LISTS: Final = [field.name for field in gossip_pb2.EndpointStates.DESCRIPTOR.fields if field.name != "digests"]
FIELDS: Final = DIGESTS | STATES
LISTS: Final = DIGEST_LISTS + STATE_LISTS
COLUMNS: Final = [name for name in LISTS if name not in {"other_endpoints", "values_checksums", "keys", "values"}]


def encode_ack2(fields: Fields) -> bytes:
    """Return an ACK2 whose states have these fields of ``EndpointStates`` and of ``GossipDigests``."""
    digests = gossip_pb2.GossipDigests(**{name: value for name, value in fields.items() if name in DIGESTS})
    others = {name: value for name, value in fields.items() if name in STATES}
    states = gossip_pb2.EndpointStates(digests=digests if digests.ByteSize() else None, **others)
    return gossip_pb2.GossipDigestAck2(sender=make_sender(), states=states).SerializeToString()


def encode_syn(fields: Fields) -> bytes:
    return gossip_pb2.GossipDigestSyn(
        sender=make_sender(), digests=gossip_pb2.GossipDigests(**fields)
    ).SerializeToString()


def make_sender() -> gossip_pb2.Sender:
    return gossip_pb2.Sender(cluster_name="test", protocol_version=PROTOCOL_VERSION, endpoint="127.0.0.9:7000")


def assert_rejected(data: bytes, detail: str | None, kind: str = "ack2") -> None:
    with pytest.raises(PeerProtocolError, match=detail):
        codec.DECODERS[kind](data)


def measure_rejection(data: bytes, kind: str = "ack2") -> int:
    """Return the peak of the Python memory in bytes while ``data`` is rejected. A row takes at least 8 bytes."""
    # This fills the decoder's caches of endpoints. How much they grow depends on the tests that ran before.
    assert_rejected(data, None, kind)
    tracemalloc.start()
    try:
        assert_rejected(data, None, kind)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_unchanged_columns_are_valid() -> None:
    first_values = (("x", VersionedValue(160, "1")), ("y", VersionedValue(32, "", deleted=True)))
    assert codec.decode(GossipDigestAck2, encode_ack2(FIELDS)).states == (
        EndpointState("127.0.0.1:7000", 100, 1000, 10, 0, 160, first_values, 16, reset=True, verdict=1),
        EndpointState("127.0.0.2:7001", 101, 1000, 9, 16, 128, (("x", VersionedValue(17, "2")),), 0, False, 2, 105),
        EndpointState("db:7000", 102, 200, 3, 0, 17, (("y", VersionedValue(17, "3")),)),
    )


def test_column_with_one_number_has_it_in_every_row_and_an_empty_one_has_zeros() -> None:
    fields = {"generations": [100, 0], "ipv4_addresses": [LOOPBACK, 1], "ports": [7000], "states_versions": [-18]}
    assert codec.decode_syn(encode_syn(fields)).digests == (
        GossipDigest("127.0.0.1:7000", 100, 17),
        GossipDigest("127.0.0.2:7000", 100, 17),
    )


# -- rule 1: lengths ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_longer", [False, True])
@pytest.mark.parametrize("name", [name for name in LISTS if name != "keys"])
def test_field_of_another_length_is_rejected(name: str, is_longer: bool) -> None:
    entries = FIELDS[name]
    change = {name: [*entries, 0 if name in COLUMNS else entries[0]] if is_longer else entries[:-1]}
    detail = "invalid_field" if name == "generations" else name  # The length of that column is the reference.
    assert_rejected(encode_ack2(FIELDS | change), detail)
    if name in DIGESTS:
        assert_rejected(encode_syn(DIGESTS | change), detail, "syn")


@pytest.mark.parametrize("name", ["values_checksums", "values"])
def test_list_that_is_not_a_column_cannot_be_shortened_to_one_entry(name: str) -> None:
    assert_rejected(encode_ack2(FIELDS | {name: FIELDS[name][:1]}), name)


@pytest.mark.parametrize("name", [name for name in LISTS if name != "generations"])
def test_field_without_rows_is_rejected(name: str) -> None:
    fields = {name: FIELDS[name][:1]}
    assert_rejected(encode_ack2(fields), name)
    if name in DIGESTS:
        assert_rejected(encode_syn(fields), name, "syn")


@pytest.mark.parametrize("name", ["keys", "values", "key_indexes", "version_offsets", "deletions"])
def test_field_of_values_is_rejected_if_no_state_has_a_value(name: str) -> None:
    assert_rejected(encode_ack2(DIGESTS | {"intervals_ms": [1000], name: FIELDS[name][:1]}), name)


@pytest.mark.parametrize("kind", ["farewell", "removal"])
@pytest.mark.parametrize("fields", [{}, FIELDS], ids=["none", "three"])
def test_message_for_one_state_is_rejected_with_another_number(kind: str, fields: Fields) -> None:
    # These messages have their state in the same field as an ACK2.
    assert_rejected(encode_ack2(fields), "number of states", kind)


# -- rule 1: work and memory -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", LISTS)
def test_field_with_a_million_entries_is_rejected_without_being_read(name: str) -> None:
    entry = "x" if isinstance(FIELDS[name][0], str) else 1
    data = encode_ack2(FIELDS | {name: [entry] * 1_000_000})
    assert len(gzip.compress(data)) < 5_000 < len(data) < limits.MESSAGE_BYTES_MAX
    assert measure_rejection(data) < 100_000


def test_million_rows_that_agree_in_their_lengths_are_rejected_without_being_read() -> None:
    fields = {"generations": [1] * 1_000_000, "ipv4_addresses": [1] * 1_000_000, "ports": [7000]}
    assert measure_rejection(encode_syn(fields), "syn") < 100_000
    assert measure_rejection(encode_ack2(fields | {"intervals_ms": [1000]})) < 100_000


@pytest.mark.parametrize("name", ["versions", "heartbeats"])
def test_million_short_versions_are_rejected_without_being_read(name: str) -> None:
    syn = gossip_pb2.GossipDigestSyn(sender=make_sender())
    getattr(syn, name).extend([1] * 1_000_000)
    assert measure_rejection(syn.SerializeToString(), "syn") < 100_000


@pytest.mark.parametrize("count", [limits.STATES_PER_ENDPOINT_MAX, 5_000_000, limits.INTEGER_MAX - 1])
def test_small_message_that_claims_many_values_is_rejected_without_building_them(count: int) -> None:
    data = encode_ack2(DIGESTS | {"intervals_ms": [1000], "value_counts": [count], "keys": ["x"], "values": ["1"]})
    assert len(data) < 200
    assert measure_rejection(data) < 100_000


def encode_empty_values(state_count: int) -> bytes:
    """Return an ACK2 whose states have as many values as possible. Only their number can make it invalid."""
    count = limits.STATES_PER_ENDPOINT_MAX
    return encode_ack2(
        {
            "generations": [1] * state_count,
            "ipv4_addresses": [1] * state_count,
            "ports": [7000],
            "states_versions": [-2],
            "intervals_ms": [1000],
            "value_counts": [count],
            "keys": [f"x{number}" for number in range(count)],
            "values": [""] * (count * state_count),
            "key_indexes": ([0] + [1] * (count - 1)) + ([1 - count] + [1] * (count - 1)) * (state_count - 1),
        }
    )


@pytest.mark.slow
def test_values_of_all_states_together_are_limited() -> None:
    state_count = limits.VALUES_PER_MESSAGE_MAX // limits.STATES_PER_ENDPOINT_MAX
    assert len(codec.decode(GossipDigestAck2, encode_empty_values(state_count)).states) == state_count
    assert_rejected(encode_empty_values(state_count + 1), "too_large")
    # A million values. Their states are built first, which takes less than a third of the memory of one column.
    assert measure_rejection(encode_empty_values(limits.STATES_PER_MESSAGE_MAX)) < 2_700_000


# -- rule 2: sums ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "differences",
    [
        [2**63 - 1, 2**63 - 1, 2],  # With 64 bits, the last sum would be 0.
        [-(2**63), -(2**63), 0],
        [2**61, 2**61, 2**61],  # Only the sum is out of range.
        [-(2**61), -(2**61), -(2**61)],
    ],
)
@pytest.mark.parametrize("name", COLUMNS)
def test_overflowing_sum_is_rejected(name: str, differences: list[int]) -> None:
    change = {name: differences + [0] * (len(FIELDS[name]) - len(differences))}
    detail = name.removesuffix("s")
    assert_rejected(encode_ack2(FIELDS | change), detail)
    if name in DIGESTS:
        assert_rejected(encode_syn(DIGESTS | change), detail, "syn")


@pytest.mark.parametrize(
    ("change", "detail"),
    [
        ({"generations": [100, -101, 103]}, "generation"),
        ({"ipv4_addresses": [2**32 - 1, 1, -(2**32)]}, "ipv4_addresses"),
        ({"ports": [65535, 1, -65536]}, "ports"),
        ({"states_versions": [11]}, "states_version"),
        ({"reference_seconds": 2**64 - 1}, "states_version"),
        ({"verdicts": [0, -1, 1]}, "verdicts"),
        ({"heartbeat_offsets": [limits.INTEGER_MAX]}, "invalid_heartbeat"),
        ({"heartbeat_offsets": []}, "heartbeat"),
        ({"from_version_offsets": [0, 130, -130]}, "from_version"),
        ({"resets": [2, -2, 0]}, "resets"),
        ({"deletions": [0, 2, -2, 0]}, "deletions"),
        ({"value_counts": [5, -6, 1]}, "value_counts"),
        ({"key_indexes": [0, 1, -1, 2]}, "key_indexes"),
        ({"key_indexes": [0, 1, -1, -1]}, "key_indexes"),
        ({"keys": [], "key_indexes": []}, "key_indexes"),
        ({"keys": ["x", "x"]}, "twice"),
        ({"keys": ["x", "y", "9"]}, "'9'"),
        ({"other_endpoints": ["127.0.0.1:7000"]}, "twice"),
        # The heartbeat permits this version, and so does the column. Adding the from_version exceeds the range.
        (
            {"heartbeat_offsets": [2**61], "version_offsets": [0, 32, limits.INTEGER_MAX - 33, 0]},
            "version of x",
        ),
    ],
)
def test_number_just_outside_its_range_is_rejected(change: Fields, detail: str) -> None:
    assert_rejected(encode_ack2(FIELDS | change), detail)
