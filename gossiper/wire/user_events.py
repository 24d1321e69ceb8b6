"""Encodes, decodes and validates user events, queries and query replies."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import Final

from gossiper import limits
from gossiper.core.messages import EventProof, Liveness, Opinion, Query, QueryAnswer, UserEvent
from gossiper.v1 import gossip_pb2
from gossiper.wire.checks import check_endpoint, check_number, check_size, is_valid_key, quote, reject

#: The longest accepted silence, about 35,000 years. A float of seconds keeps millisecond precision up to this value.
_SILENCE_MS_MAX: Final = 2**50
_LIVENESS_BY_NAME: Final = {liveness.value: liveness for liveness in Liveness}


def encode_user_event(event: UserEvent | Query) -> gossip_pb2.UserEvent:
    """Convert a user event or a query to protobuf."""
    wire = gossip_pb2.UserEvent(
        endpoint=event.endpoint,
        generation=event.generation,
        lamport_time=event.lamport_time,
        name=event.name,
        payload=event.payload,
    )
    if isinstance(event, Query):
        terms = gossip_pb2.QueryTerms(
            timeout_ms=event.timeout_ms,
            endpoints=event.endpoints,
            keys=[key for key, _ in event.where],
            values=[value for _, value in event.where],
            opinion_of=event.opinion_of,
        )
        wire.query.CopyFrom(terms)
    if (proof := event.proof) is not None:
        wire.proof.host_id, wire.proof.expires_at_ms = proof.host_id, proof.expires_at_ms
        wire.proof.certificate, wire.proof.signature = proof.certificate, proof.signature
    return wire


def decode_user_events(wire: Sequence[gossip_pb2.UserEvent]) -> tuple[UserEvent | Query, ...]:
    """Decode and validate the user events and queries in a rumour."""
    if len(wire) > limits.USER_EVENTS_PER_MESSAGE_MAX:
        reject("too_large", f"got {len(wire)} user events, but the limit is {limits.USER_EVENTS_PER_MESSAGE_MAX}")
    return tuple(map(_decode_user_event, wire))


def _decode_user_event(wire: gossip_pb2.UserEvent) -> UserEvent | Query:
    endpoint, name, payload = check_endpoint(wire.endpoint), wire.name, wire.payload
    generation = check_number("generation of a user event", wire.generation, "invalid_generation")
    lamport_time = check_number("lamport_time", wire.lamport_time)
    check_size("the name of a user event", len(name.encode()), limits.USER_EVENT_NAME_BYTES_MAX)
    check_size("the payload of a user event", len(payload), limits.USER_EVENT_PAYLOAD_BYTES_MAX)
    if not generation or not lamport_time:
        reject("invalid_field", f"a user event from {endpoint} must have a nonzero generation and lamport_time")
    if wire.HasField("query"):
        return _decode_query(wire, endpoint, generation, lamport_time)
    if not name:
        reject("invalid_field", f"a user event from {endpoint} must have a name")
    return UserEvent(endpoint, name, payload, generation, lamport_time, _decode_proof(wire))


def _decode_proof(event: gossip_pb2.UserEvent) -> EventProof | None:
    if not event.HasField("proof"):
        return None
    wire = event.proof
    check_size("the host id of a user event", len(wire.host_id.encode()), limits.KEY_BYTES_MAX)
    check_size("the certificate of a user event", len(wire.certificate.encode()), limits.VALUE_BYTES_MAX)
    check_size("the signature of a user event", len(wire.signature.encode()), limits.SIGNATURE_BYTES_MAX)
    return EventProof(wire.host_id, check_number("expires_at_ms", wire.expires_at_ms), wire.certificate, wire.signature)


def _decode_query(wire: gossip_pb2.UserEvent, endpoint: str, generation: int, lamport_time: int) -> Query:
    terms = wire.query
    if bool(wire.name) == bool(terms.opinion_of):
        reject("invalid_field", f"a query from {endpoint} must have either a name or opinion_of, but not both")
    if not 1 <= terms.timeout_ms <= limits.QUERY_TIMEOUT_MS_MAX:
        reject("invalid_field", f"timeout_ms must be 1 to {limits.QUERY_TIMEOUT_MS_MAX}, got {terms.timeout_ms}")
    if len(terms.endpoints) > limits.QUERY_ENDPOINTS_MAX:
        reject(
            "too_large", f"query has {len(terms.endpoints)} endpoints, but the limit is {limits.QUERY_ENDPOINTS_MAX}"
        )
    if (key_count := max(len(terms.keys), len(terms.values))) > limits.QUERY_WHERE_KEYS_MAX:
        reject("too_large", f"query has {key_count} keys, but the limit is {limits.QUERY_WHERE_KEYS_MAX}")
    check_size("the value text of a query", len("".join(terms.values).encode()), limits.USER_EVENT_PAYLOAD_BYTES_MAX)
    where = tuple(zip_longest(terms.keys, terms.values, fillvalue=""))
    for key, _ in where:
        check_size("the key of a query", len(key.encode()), limits.KEY_BYTES_MAX)
        if not is_valid_key(key):
            reject("invalid_field", f"invalid key {quote(key)} in a query from {endpoint}")
    return Query(
        endpoint=endpoint,
        name=wire.name,
        payload=wire.payload,
        timeout_ms=terms.timeout_ms,
        endpoints=tuple(map(check_endpoint, terms.endpoints)),
        where=where,
        opinion_of=check_endpoint(terms.opinion_of) if terms.opinion_of else "",
        generation=generation,
        lamport_time=lamport_time,
        proof=_decode_proof(wire),
    )


def encode_query_reply(reply: QueryAnswer) -> gossip_pb2.QueryAnswer:
    """Convert a query reply to protobuf. The replying peer is omitted, because it is the sender of the message."""
    wire = gossip_pb2.QueryAnswer(generation=reply.generation, lamport_time=reply.lamport_time, payload=reply.payload)
    opinion = reply.opinion
    if opinion is not None and opinion.liveness is not None:
        wire.opinion.CopyFrom(
            gossip_pb2.Opinion(
                liveness=opinion.liveness,
                generation=opinion.generation,
                heartbeat=opinion.heartbeat,
                silence_ms=_to_milliseconds(opinion.silence_seconds),
                direct_silence_ms=_to_milliseconds(opinion.direct_silence_seconds),
                monitoring=opinion.monitoring,
                suspecting=opinion.suspecting,
            )
        )
    return wire


def decode_query_replies(peer: str, wire: Sequence[gossip_pb2.QueryAnswer]) -> tuple[QueryAnswer, ...]:
    """Decode and validate the query replies that ``peer`` sent."""
    if len(wire) > limits.USER_EVENTS_PER_MESSAGE_MAX:
        reject("too_large", f"got {len(wire)} query replies, but the limit is {limits.USER_EVENTS_PER_MESSAGE_MAX}")
    replies = []
    for reply in wire:
        check_size("a query reply", len(reply.payload), limits.USER_EVENT_PAYLOAD_BYTES_MAX)
        generation = check_number("generation of a query", reply.generation, "invalid_generation")
        lamport_time = check_number("lamport_time", reply.lamport_time)
        opinion = _decode_opinion(peer, reply.opinion) if reply.HasField("opinion") else None
        replies.append(QueryAnswer(peer, reply.payload, generation, lamport_time, opinion))
    return tuple(replies)


def _decode_opinion(peer: str, wire: gossip_pb2.Opinion) -> Opinion:
    if wire.liveness not in _LIVENESS_BY_NAME:
        reject(
            "invalid_field", f"invalid liveness {quote(wire.liveness)}, expected one of {', '.join(_LIVENESS_BY_NAME)}"
        )
    if max(wire.silence_ms, wire.direct_silence_ms) > _SILENCE_MS_MAX:
        reject("invalid_field", f"the silence in an opinion exceeds the limit of {_SILENCE_MS_MAX} ms")
    return Opinion(
        peer,
        _LIVENESS_BY_NAME[wire.liveness],
        generation=check_number("generation of an opinion", wire.generation, "invalid_generation"),
        heartbeat=check_number("heartbeat of an opinion", wire.heartbeat, "invalid_heartbeat"),
        silence_seconds=wire.silence_ms / 1000 if wire.HasField("silence_ms") else None,
        direct_silence_seconds=wire.direct_silence_ms / 1000 if wire.HasField("direct_silence_ms") else None,
        monitoring=wire.monitoring,
        suspecting=wire.suspecting,
    )


def _to_milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
