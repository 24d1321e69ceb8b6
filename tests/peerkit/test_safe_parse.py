"""Tests for the limit on the number of fields, which is checked before a message is parsed."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError, Message
from hypothesis import given
from hypothesis import strategies as st

from gossiper.v1 import gossip_pb2 as pb
from peerkit.rpc.safe_parse import FIELDS_MAX, count_fields, is_repeated, parse

values = st.builds(pb.Value, key=st.text(max_size=3), version=st.integers(0, 2**64 - 1), value=st.text(max_size=200))
states = st.builds(pb.EndpointState, endpoint=st.text(max_size=3), values=st.lists(values, max_size=3))
events = st.builds(pb.UserEvent, payload=st.binary(max_size=9))
convictions = st.lists(st.builds(pb.Conviction, observers=st.lists(st.text(max_size=3), max_size=3)), max_size=3)
senders = st.none() | st.builds(pb.Sender, generation=st.integers(0, 2**64 - 1))
messages = st.builds(
    pb.Rumour,
    sender=senders,
    states=st.lists(states, max_size=4),
    user_events=st.lists(events, max_size=3),
    convictions=convictions,
)


def count_parsed_fields(message: Message) -> int:
    """Count the fields of a parsed message, as a reference for ``count_fields``."""
    count = 0
    for field, value in message.ListFields():
        items = value if is_repeated(field) else [value]
        count += len(items)
        if field.message_type is not None and field.message_type.name not in {"Sender", "Value", "UserEvent"}:
            count += sum(map(count_parsed_fields, items))
    return count


@given(messages)
def test_field_count_matches_the_parsed_message(message: pb.Rumour) -> None:
    assert count_fields(pb.Rumour.DESCRIPTOR, message.SerializeToString()) == count_parsed_fields(message)


@given(st.binary(max_size=200))
def test_counting_terminates_on_arbitrary_bytes(data: bytes) -> None:
    assert count_fields(pb.Rumour.DESCRIPTOR, data) <= len(data)


EMPTY_STATE, EMPTY_VALUE = b"\x12\x00", b"\x4a\x00"


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        EMPTY_STATE * (FIELDS_MAX + 1),
        (b"\x12\x80\x80\x04" + EMPTY_VALUE * 2**15) * 5,
        b"\x12\x02\x10\x01" * (FIELDS_MAX + 1),
        b"\x78\x00" * (FIELDS_MAX + 1),
        pb.Rumour(convictions=[pb.Conviction(observers=[""] * FIELDS_MAX)]).SerializeToString(),
    ],
    ids=["empty states", "empty values", "short states", "unknown fields", "empty strings"],
)
def test_message_with_too_many_fields_is_rejected_before_parsing(data: bytes) -> None:
    with pytest.raises(DecodeError, match=str(FIELDS_MAX)):
        parse(pb.Rumour, data)


def test_long_packed_list_is_rejected_before_parsing() -> None:
    data = pb.GossipDigestSyn(heartbeats=pb.HeartbeatColumn(lags=bytes(4_000_000))).SerializeToString()
    with pytest.raises(DecodeError, match="fields"):
        parse(pb.GossipDigestSyn, data)
