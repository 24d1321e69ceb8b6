"""Tests that the example and the tables in docs/digests.md match the wire format."""

from __future__ import annotations

import re

import pytest
from compact_pairs import build_first_syn, get_roster, make_pair, make_state, push_states, run_exchange
from pages import find_code_blocks, read_page

from gossiper import limits
from gossiper.core.messages import GossipDigestAck, GossipDigestSyn
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec

DOCUMENT = read_page("digests.md")


def parse_table(header: str) -> list[list[str]]:
    """Find the only table with the given header and return its rows as lists of cells."""
    found = re.findall(rf"(?m)^\| {re.escape(header)} \|\n\|[-|]+\|\n((?:\|.*\|\n)+)", DOCUMENT)
    assert len(found) == 1, header
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in found[0].splitlines()]


def test_example_matches_the_encoded_messages() -> None:
    initiator, responder = make_pair(4)
    push_states(initiator, [make_state(2, heartbeat=1002, values=[("x", "1")], tick=1001)])
    push_states(responder, [make_state(3, heartbeat=1003)])
    result = run_exchange(initiator, responder)
    assert result.kind == "compact"
    assert result.forms == ["sync", "ackc", "ack2"]
    example = DOCUMENT.partition("## An example")[2].partition("\n## ")[0]
    blocks = find_code_blocks("digests.md", "text")
    for message, block in zip(result.messages[:2], blocks, strict=True):
        hex_matches = [re.match(r"\s*((?:[0-9a-f]{2} )*[0-9a-f]{2})(?=\s{3,}|$)", line) for line in block.splitlines()]
        assert all(hex_matches), block
        assert bytes.fromhex("".join(found[1] for found in hex_matches if found)) == codec.encode(message)
    sizes = re.search(r"The Syn takes (\d+) bytes, compared with (\d+)", example)
    assert sizes is not None
    ack = re.search(r"The Ack takes (\d+) bytes", example)
    assert ack is not None
    plain = build_first_syn(initiator, plain=True)
    assert [int(sizes[1]), int(ack[1])] == result.sizes[:2]
    assert int(sizes[2]) == len(codec.encode(plain))
    order = re.search(r"the roster is ((?:`[\d.]+`,?\s*)+)", example)
    assert order is not None
    names = [f"{name}:7000" for name in re.findall(r"`([\d.]+)`", order[1])]
    assert names == [initiator.state.table.get_endpoint(int(row)) for row in get_roster(initiator).slots]


def test_every_compact_field_is_documented() -> None:
    documented_fields = {
        name for row in parse_table("Field | Content | Purpose") for name in re.findall(r"`(\w+)`", row[0])
    }
    compact = {field.name for field in gossip_pb2.CompactDigests.DESCRIPTOR.fields}
    assert documented_fields == compact | {"as_of_ms", "digests"}
    ack_fields = {field.name for field in gossip_pb2.CompactAnswer.DESCRIPTOR.fields}
    assert {name for row in parse_table("Field | Content") for name in re.findall(r"`(\w+)`", row[0])} == ack_fields


@pytest.mark.parametrize("form", ["compact", "plain"])
def test_syn_size_for_ten_thousand_endpoints_is_as_documented(form: str) -> None:
    """The SYN has the documented size, and one ten times as large still fits the message size limit."""
    initiator, responder = make_pair(10_000, heartbeat_of=lambda number: 996 - number * 7 % 5 - number * 11 % 3)
    push_states(responder, [make_state(number, heartbeat=999) for number in range(50)])
    syn = None if form == "compact" else build_first_syn(initiator, plain=True)
    result = run_exchange(initiator, responder, syn=syn)
    assert result.kind == form
    first, second = result.messages[:2]
    assert isinstance(first, GossipDigestSyn)
    assert isinstance(second, GossipDigestAck)
    expected_bytes = 4_000 if form == "compact" else 300_000
    assert expected_bytes * 0.7 < result.sizes[0] < expected_bytes * 1.2
    assert 10 * result.sizes[0] < limits.MESSAGE_BYTES_MAX
