"""Encodes, decodes and validates a node's reply to a ``ViewRequest``."""

import math
from collections.abc import Iterable
from dataclasses import asdict, fields
from typing import Final

from gossiper import limits
from gossiper.core.model.messages import Liveness, Opinion, PhiReading, Sender, ViewReply
from gossiper.v1 import gossip_pb2
from gossiper.wire.checks import check_count, check_endpoint, check_number, quote, reject

#: The longest accepted silence, about 35,000 years. A float of seconds keeps millisecond precision up to this value.
_SILENCE_MS_MAX: Final = 2**50


def encode_not_alive(members: Iterable[tuple[str, Liveness]]) -> list[gossip_pb2.MemberLiveness]:
    """Convert the members that a node does not consider alive to protobuf."""
    return [gossip_pb2.MemberLiveness(endpoint=name, liveness=liveness) for name, liveness in members]


def encode_opinion(opinion: Opinion) -> gossip_pb2.Opinion:
    """Convert an opinion to protobuf. Its peer is omitted, because it is the sender."""
    return gossip_pb2.Opinion(
        liveness=opinion.liveness or "",
        generation=opinion.generation,
        heartbeat=opinion.heartbeat,
        silence_ms=_to_milliseconds(opinion.silence_seconds),
        direct_silence_ms=_to_milliseconds(opinion.direct_silence_seconds),
        monitoring=opinion.monitoring,
        suspecting=opinion.suspecting,
        reading=None if opinion.reading is None else gossip_pb2.PhiReading(**asdict(opinion.reading)),
    )


def decode_view_reply(sender: Sender, wire: gossip_pb2.ViewReply) -> ViewReply:
    """Decode and validate the reply that ``sender`` sent."""
    check_count("members in a view", len(wire.not_alive), limits.ENDPOINTS_MAX)
    if len(wire.member_hashes) % limits.MEMBER_HASH_BYTES:
        reject("invalid_field", f"a view has incomplete member hashes of {len(wire.member_hashes)} bytes")
    return ViewReply(
        sender,
        _decode_opinion(sender.endpoint, wire.opinion) if wire.HasField("opinion") else None,
        tuple((check_endpoint(member.endpoint), _decode_liveness(member.liveness)) for member in wire.not_alive),
        wire.member_hashes,
    )


def _decode_opinion(peer: str, wire: gossip_pb2.Opinion) -> Opinion:
    if max(wire.silence_ms, wire.direct_silence_ms) > _SILENCE_MS_MAX:
        reject("invalid_field", f"the silence in an opinion exceeds the limit of {_SILENCE_MS_MAX} ms")
    return Opinion(
        peer,
        _decode_liveness(wire.liveness),
        generation=check_number("generation of an opinion", wire.generation, "invalid_generation"),
        heartbeat=check_number("heartbeat of an opinion", wire.heartbeat, "invalid_heartbeat"),
        silence_seconds=wire.silence_ms / 1000 if wire.HasField("silence_ms") else None,
        direct_silence_seconds=wire.direct_silence_ms / 1000 if wire.HasField("direct_silence_ms") else None,
        monitoring=wire.monitoring,
        suspecting=wire.suspecting,
        reading=_decode_reading(wire.reading) if wire.HasField("reading") else None,
    )


def _decode_reading(wire: gossip_pb2.PhiReading) -> PhiReading:
    values = {field.name: getattr(wire, field.name) for field in fields(PhiReading)}
    if not all(0 <= value < math.inf for value in values.values()):
        reject("invalid_field", "a number in the reading of a detector is negative or not finite")
    return PhiReading(**values)


def _decode_liveness(name: str) -> Liveness:
    if name not in Liveness:
        reject("invalid_field", f"invalid liveness {quote(name)}, expected one of {', '.join(Liveness)}")
    return Liveness(name)


def _to_milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
