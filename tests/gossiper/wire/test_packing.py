"""Tests for the packed form of messages."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest
from format_samples import GENERATION, HOST_A, HOST_B, SAMPLES, A, B

from gossiper.core.model.messages import EndpointState, Rumour, Sender, VersionedValue
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec, packing
from peerkit.rpc.request_limits import SMALL_REQUEST_BYTES

CALLER, CALLEE = (Sender("shop", 3, endpoint, GENERATION, reads_packed=True) for endpoint in (A, B))
SESSION = packing.build_session(CALLER, CALLEE)
VALUES = {
    "DC": "datacenter1",
    "HOST_ID": HOST_A,
    "INTERNAL_ADDRESS_AND_PORT": A,
    "NET_VERSION": "3",
    "RACK": "rack1",
    "RELEASE_VERSION": "0.6.0",
    "STATUS": "NORMAL",
}
STATE = EndpointState(A, GENERATION, 1000, 2, 0, 16, tuple((key, VersionedValue(16, x)) for key, x in VALUES.items()))
RUMOUR = Rumour(CALLER, (STATE,), receiver=HOST_B)
DATA = codec.encode(RUMOUR)
PACKED = packing.pack_request(RUMOUR, DATA, SESSION)


def test_recorded_request_keeps_its_meaning() -> None:
    """Another zlib may pack it differently, so only unpacking is compared."""
    sample = {
        key: bytes.fromhex(text) for key, text in map(str.split, (SAMPLES / "packing.txt").read_text().splitlines())
    }
    assert packing.unpack_request(sample["rumour"], HOST_B, SESSION) == DATA
    assert sample["words"] == packing._WORDS


def test_rumour_of_a_join_shrinks_to_less_than_half() -> None:
    assert packing.unpack_request(PACKED, HOST_B, SESSION) == DATA
    assert len(PACKED) < 0.45 * len(DATA)


def test_request_without_a_receiver_unpacks_for_any_host_id() -> None:
    rumour = replace(RUMOUR, receiver="")
    data = codec.encode(rumour)
    assert packing.unpack_request(packing.pack_request(rumour, data, SESSION), HOST_A, SESSION) == data


def test_packed_message_is_a_valid_one_of_every_type() -> None:
    for name in set(gossip_pb2.DESCRIPTOR.message_types_by_name) - {"Packed"}:
        assert not getattr(gossip_pb2, name).FromString(PACKED).ListFields(), name


@pytest.mark.parametrize(
    ("host_id", "session"),
    [
        pytest.param(HOST_B, SESSION.replace(b"shop", b"shoe"), id="cluster"),
        pytest.param(HOST_A, SESSION, id="host id"),
        pytest.param(HOST_B, SESSION.replace(b"0.1:", b"0.3:"), id="caller"),
        pytest.param(HOST_B, packing.build_session(CALLER, replace(CALLEE, generation=GENERATION + 1)), id="callee"),
        pytest.param("", SESSION, id="no host id"),
        pytest.param(HOST_B, b"", id="no session"),
    ],
)
def test_request_does_not_unpack_to_other_names(host_id: str, session: bytes) -> None:
    # The id of a session is too short to be relied on.
    packed = PACKED[: -packing.SESSION_ID_BYTES] + packing.compute_session_id(session)
    with pytest.raises(PeerProtocolError, match="wrong_dictionary"):
        packing.unpack_request(packed, host_id, session)


def test_damaged_message_is_rejected_or_unchanged() -> None:
    rng = Random(1)
    for index in range(len(packing.PREFIX), len(PACKED)):
        for damaged in PACKED[:index], PACKED[:index] + rng.randbytes(1) + PACKED[index + 1 :]:
            with suppress(PeerProtocolError):
                assert packing.unpack_request(damaged, HOST_B, SESSION) == DATA


@pytest.mark.parametrize("size", [SMALL_REQUEST_BYTES, SMALL_REQUEST_BYTES + 1, 5_000_000])
def test_message_unpacks_to_no_more_than_a_server_admits_unmeasured(size: int) -> None:
    data = bytes(size)
    packed = packing.pack_request(RUMOUR, data, SESSION)
    if size <= SMALL_REQUEST_BYTES:
        assert packing.unpack_request(packed, HOST_B, SESSION) == data
    else:
        with pytest.raises(PeerProtocolError):
            packing.unpack_request(packed, HOST_B, SESSION)


@pytest.mark.parametrize(
    "data", [b"", b"\x08\x01", Random(1).randbytes(100), bytes(packing.UNPACKED_BYTES_MAX + 1)], ids=len
)
def test_reply_that_is_tiny_random_or_large_stays_unpacked(data: bytes) -> None:
    assert packing.pack_reply(data, SESSION) == data
