"""Tests that the wire format of protocol version 2 does not change, and that ranges of versions are negotiated.

Once a version has been released, its recording must not be edited. A new version adds its own file.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args

import pytest

from gossiper.core.model import messages as m
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec

RECORDING: Final = Path(__file__).parents[2] / "data" / "gossip_protocol_2.txt"
A, B, C = "127.0.0.1:7000", "127.0.0.2:7000", "[::1]:7000"
GENERATION: Final = 1_700_000_000
AS_OF_MS: Final = 1_700_000_009_500


SENDER = m.Sender("shop", 2, A, GENERATION, version_min=2, version_max=2)
DIGESTS = (m.GossipDigest(A, GENERATION, 130, 1), m.GossipDigest(C, 5, 17, 2, 8))
VALUES = (
    ("STATUS", m.VersionedValue(17, "NORMAL")),
    ("city", m.VersionedValue(18, "Zürich")),
    ("old", m.VersionedValue(130, "", deleted=True)),
)
STATE = m.EndpointState(
    A, GENERATION, 1000, 9, 0, 130, VALUES, gc_version=16, reset=True, verdict=3, convicted_seconds=GENERATION + 4
)
HEARTBEATS_SENDER = replace(SENDER, failure_detection="heartbeats")
COLUMN = m.HeartbeatColumn(11, [0, -1, 300])
SILENT_MEMBERS = (m.SilentMember(B, 5, 1500), m.SilentMember(C, 6))
USER_EVENTS = (m.UserEvent(B, "deploy", b"v2", 5, 1),)
OPINION = m.Opinion(A, m.Liveness.SUSPECT, 6, 8, 1.5, 2.5, monitoring=True, suspecting=True)
MESSAGES: Final[dict[str, m.Message]] = {
    "syn": m.GossipDigestSyn(SENDER, AS_OF_MS, 2**64 - 2),
    "syn.values": m.GossipDigestSyn(SENDER, AS_OF_MS, 7, m.ALL_BUCKETS, (m.GossipDigest(C, 6, 16, 1, 0, 2**32 - 2),)),
    "syn.digests": m.GossipDigestSyn(HEARTBEATS_SENDER, AS_OF_MS, 7, m.Buckets(8, (2, 5)), DIGESTS, COLUMN, "b"),
    "ack": m.GossipDigestAck(SENDER, AS_OF_MS, (1, 2**32 - 2)),
    "ack.dropped": m.GossipDigestAck(SENDER, AS_OF_MS, dropped=(m.GossipDigest(C, 6),)),
    "ack.states": m.GossipDigestAck(HEARTBEATS_SENDER, AS_OF_MS, (), DIGESTS, (STATE,), (2, 255), COLUMN, 1),
    "ack2": m.GossipDigestAck2(SENDER, (STATE,), "b"),
    "ack2.delta": m.GossipDigestAck2(SENDER, (m.EndpointState(A, GENERATION, 1000, 9, 112, 130, VALUES[2:]),)),
    "rumour": m.Rumour(SENDER, (STATE,), 3, (m.Conviction(C, 6, 2, (A, B)),), USER_EVENTS, "b"),
    "farewell": m.Farewell(SENDER, STATE, "b"),
    "removal": m.Removal(SENDER, replace(STATE, endpoint=B), "b"),
    "receipt": m.Receipt(2),
    "watch": m.WatchRequest(SENDER, 5, 15),
    "heartbeat": m.Heartbeat(SENDER, 9, 1),
    "echo_request": m.EchoRequest(SENDER, 5),
    "echo_request.range": m.EchoRequest(replace(SENDER, version_min=1, version_max=3), 5),
    "echo_reply": m.EchoReply(SENDER, 9, 8),
    "indirect_echo_request": m.IndirectEchoRequest(SENDER, SILENT_MEMBERS),
    "indirect_echo_ack": m.IndirectEchoAck(SENDER, B, 5, 8),
    "suspicion": m.Suspicion(SENDER, SILENT_MEMBERS),
    "view_request": m.ViewRequest(SENDER, B),
    "view_reply": m.ViewReply(SENDER, OPINION, ((B, m.Liveness.DOWN),)),
}
REQUEST_BY_REPLY: Final[dict[str, Any]] = {
    "ack": MESSAGES["syn"],
    "receipt": MESSAGES["rumour"],
    "heartbeat": MESSAGES["watch"],
    "echo_reply": MESSAGES["echo_request"],
    "view_reply": MESSAGES["view_request"],
}


def read_recording() -> dict[str, bytes]:
    lines = [line.split() for line in RECORDING.read_text().splitlines() if not line.startswith("#")]
    return {name: bytes.fromhex(data) for name, data in lines}


@pytest.mark.parametrize("name", MESSAGES)
def test_recorded_message_is_encoded_and_decoded_as_before(name: str) -> None:
    message, data, kind = MESSAGES[name], read_recording()[name], name.partition(".")[0]
    assert codec.KINDS[type(message)] == kind
    assert codec.encode(message) == data
    decoded = (
        codec.DECODERS[kind](data) if kind in codec.DECODERS else codec.decode_reply_to(REQUEST_BY_REPLY[kind], data)
    )
    assert decoded == message


def test_every_message_type_is_recorded() -> None:
    assert read_recording().keys() == MESSAGES.keys()
    assert {type(message) for message in MESSAGES.values()} == set(get_args(m.Message)) == codec.KINDS.keys()


def test_methods_keep_their_names() -> None:
    methods = gossip_pb2.DESCRIPTOR.services_by_name["GossipService"].methods
    assert {method.name: method.input_type.name for method in methods} == {
        "Exchange": "GossipDigestSyn",
        "Deliver": "GossipDigestAck2",
        "Spread": "Rumour",
        "Depart": "Farewell",
        "Remove": "Removal",
        "Watch": "WatchRequest",
        "Echo": "EchoRequest",
        "IndirectEcho": "IndirectEchoRequest",
        "ConfirmEcho": "IndirectEchoAck",
        "Suspect": "Suspicion",
        "GetView": "ViewRequest",
    }


@pytest.mark.parametrize(("version_min", "version_max"), [(2, 2), (2, 3), (1, 2), (1, 9)])
def test_overlapping_version_ranges_are_accepted(version_min: int, version_max: int) -> None:
    request = m.EchoRequest(replace(SENDER, version_min=version_min, version_max=version_max), 5)
    assert codec.decode_echo_request(codec.encode(request)) == request


@pytest.mark.parametrize(
    ("version", "version_min", "version_max", "advice"),
    [(1, 1, 1, "upgrade"), (3, 3, 4, "upgrade"), (3, 2, 3, "resend")],
)
def test_unsupported_version_is_rejected_before_any_other_field(
    version: int, version_min: int, version_max: int, advice: str
) -> None:
    sender = replace(SENDER, protocol_version=version, version_min=version_min, version_max=version_max)
    with pytest.raises(PeerProtocolError, match=advice) as caught:
        codec.DECODERS["rumour"](codec.encode(m.Rumour(sender, (STATE, STATE), hops=0)))
    # Peers parse this prefix, so it is part of the protocol.
    assert str(caught.value).startswith("protocol_version: the receiver supports protocol versions 2-2")
    assert f"{version_min}-{version_max}" in str(caught.value)


def test_saved_states_are_decoded_whichever_version_wrote_them() -> None:
    data = bytes.fromhex(
        "0a170a016310011a0e3132372e302e302e313a37303030200512260a0e31"
        "32372e302e302e323a37303030100518e807200130114a0b0a02444310111a03646331"
    )
    assert codec.decode_saved_states(data) == (
        m.EndpointState(B, 5, 1000, 1, 0, 17, (("DC", m.VersionedValue(17, "dc1")),)),
    )
