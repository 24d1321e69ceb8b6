"""Encodes and decodes the core's messages as protobuf, and performs all stateless validation.

Every decoded message satisfies these invariants:

* Endpoints are canonical, have a port, and occur at most once per list. Numbers are in [0, ``limits.INTEGER_MAX``).
* No value was published after the heartbeat of its state: ``tick_of(version) <= heartbeat``. The same holds for
  ``states_version`` and ``gc_version``.
* Keys are valid and unique, every value is newer than ``from_version``, and a tombstone has an empty value.
* Nothing exceeds a limit in ``gossiper.limits``.

If a message violates any of them, the decoder rejects all of it by raising :class:`~gossiper.errors.PeerProtocolError`.
Unknown fields are ignored, so that later versions can add fields. The engine performs the remaining checks, which
involve the cluster name, the clocks and what it already knows about an endpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, TypeVar

import numpy as np
from google.protobuf.internal.containers import RepeatedCompositeFieldContainer
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from gossiper import limits
from gossiper.core.messages import (
    CompactDigests,
    Cursor,
    DigestColumns,
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestAck2Reply,
    GossipDigestSyn,
    IndirectEchoReply,
    IndirectEchoRequest,
    Int64Column,
    Message,
    PartialState,
    Reply,
    Request,
    Sender,
    Suspicion,
    VersionedValue,
)
from gossiper.core.versions import COUNTER_BITS
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire.checks import check_endpoint, check_number, check_size, is_valid_key, quote, reject
from gossiper.wire.compact import (
    decode_compact_digests,
    decode_compact_reply,
    encode_compact_digests,
    encode_compact_reply,
)
from gossiper.wire.user_events import decode_query_replies, decode_user_events, encode_query_reply, encode_user_event
from peerkit.rpc.safe_parse import parse

#: The label of each message type in metrics and logs.
KINDS: Final[dict[type[Message], str]] = {
    GossipDigestSyn: "syn",
    GossipDigestAck: "ack",
    GossipDigestAck2: "ack2",
    GossipDigestAck2Reply: "ack2_reply",
    EchoRequest: "echo_request",
    EchoReply: "echo_reply",
    IndirectEchoRequest: "indirect_echo_request",
    IndirectEchoReply: "indirect_echo_reply",
}


def get_form_label(message: Message) -> str:
    """Return the ``form`` label for metrics: ``compact`` for a SYN or ACK with compact columns, otherwise ``plain``."""
    is_compact = isinstance(message, GossipDigestSyn | GossipDigestAck) and message.compact is not None
    return "compact" if is_compact else "plain"


_P = TypeVar("_P", bound=ProtobufMessage)


# ------------------------------------------------------------------------------------------------------- encoding


def encode(message: Message) -> bytes:
    """Return the deterministic protobuf encoding of ``message``, without validating it.

    Raises:
        ValueError: If protobuf cannot represent a value, such as a negative number in an unsigned field.
    """
    wire: ProtobufMessage
    match message:
        case GossipDigestSyn():
            wire = gossip_pb2.GossipDigestSyn(
                sender=_encode_sender(message.sender),
                as_of_ms=message.as_of_ms,
                receiver=message.receiver,
                budget_bytes=0 if message.budget_bytes == limits.BUDGET_BYTES_DEFAULT else message.budget_bytes,
                cursors=map(_encode_cursor, message.cursors),
            )
            _add_digests(wire.digests, message.digests)
            if message.compact is not None:
                wire.compact.CopyFrom(encode_compact_digests(message.compact, message.as_of_ms))
        case GossipDigestAck():
            wire = gossip_pb2.GossipDigestAck(
                sender=_encode_sender(message.sender),
                as_of_ms=message.as_of_ms,
                states=map(_encode_state, message.states),
                deferred=message.deferred,
                partial_states=map(_encode_partial_state, message.partial_states),
                cursors=map(_encode_cursor, message.cursors),
            )
            _add_digests(wire.requests, message.requests)
            _add_digests(wire.heartbeats, message.heartbeats)
            if message.compact is not None:
                wire.compact.CopyFrom(encode_compact_reply(message.compact))
        case GossipDigestAck2():
            wire = gossip_pb2.GossipDigestAck2(
                sender=_encode_sender(message.sender),
                states=map(_encode_state, message.states),
                hops=message.hops,
                suspicions=map(_encode_suspicion, message.suspicions),
                user_events=map(encode_user_event, message.user_events),
                answers=map(encode_query_reply, message.answers),
                partial_states=map(_encode_partial_state, message.partial_states),
                receiver=message.receiver,
            )
        case GossipDigestAck2Reply():
            wire = gossip_pb2.GossipDigestAck2Reply(updated_count=message.updated_count)
        case _:
            wire = _encode_echo(message)
    return wire.SerializeToString(deterministic=True)


def _add_digests(wire: RepeatedCompositeFieldContainer[gossip_pb2.GossipDigest], digest_columns: DigestColumns) -> None:
    if not len(digest_columns):
        return
    for endpoint, generation, heartbeat, states_version in zip(
        digest_columns.endpoints,
        digest_columns.generations.tolist(),
        digest_columns.heartbeats.tolist(),
        digest_columns.states_versions.tolist(),
        strict=True,
    ):
        # Constructing the digest in place is twice as fast as creating it and then appending it.
        wire.add(endpoint=endpoint, generation=generation, heartbeat=heartbeat, states_version=states_version)


def _encode_echo(message: EchoRequest | EchoReply | IndirectEchoRequest | IndirectEchoReply) -> ProtobufMessage:
    sender = _encode_sender(message.sender)
    match message:
        case EchoRequest():
            return gossip_pb2.EchoRequest(sender=sender, generation=message.generation)
        case EchoReply():
            return gossip_pb2.EchoReply(
                sender=sender, heartbeat=message.heartbeat, heartbeat_age_ms=message.heartbeat_age_ms
            )
        case IndirectEchoRequest():
            return gossip_pb2.IndirectEchoRequest(
                sender=sender, endpoint=message.endpoint, generation=message.generation
            )
        case IndirectEchoReply():
            return gossip_pb2.IndirectEchoReply(sender=sender)


@lru_cache(maxsize=limits.ENDPOINTS_MAX)
def _encode_sender(sender: Sender) -> gossip_pb2.Sender:
    """Convert a sender to protobuf. Caching is safe, because the result is copied into messages and never modified."""
    return gossip_pb2.Sender(
        cluster_name=sender.cluster_name,
        protocol_version=sender.protocol_version,
        endpoint=sender.endpoint,
        generation=sender.generation,
    )


def _encode_state(state: EndpointState) -> gossip_pb2.EndpointState:
    make_value = gossip_pb2.Value
    return gossip_pb2.EndpointState(
        endpoint=state.endpoint,
        generation=state.generation,
        interval_ms=state.interval_ms,
        heartbeat=state.heartbeat,
        from_version=state.from_version,
        states_version=state.states_version,
        gc_version=state.gc_version,
        reset=state.reset,
        values=(
            make_value(key=k, version=v.version, value=v.value, deleted=v.deleted, expires_at_ms=v.expires_at_ms)
            for k, v in state.values
        ),
    )


def _encode_partial_state(partial: PartialState) -> gossip_pb2.PartialState:
    return gossip_pb2.PartialState(state=_encode_state(partial.state), offsets=partial.offsets, lengths=partial.lengths)


def _encode_cursor(cursor: Cursor) -> gossip_pb2.Cursor:
    return gossip_pb2.Cursor(
        endpoint=cursor.endpoint,
        generation=cursor.generation,
        version=cursor.version,
        key=cursor.key,
        offset=cursor.offset,
    )


def _encode_suspicion(suspicion: Suspicion) -> gossip_pb2.Suspicion:
    return gossip_pb2.Suspicion(
        endpoint=suspicion.endpoint,
        generation=suspicion.generation,
        heartbeat=suspicion.heartbeat,
        observer=suspicion.observer,
    )


# ------------------------------------------------------------------------------------------------------- decoding


def decode_syn(data: bytes) -> GossipDigestSyn:
    """Decode a SYN."""
    wire = _parse(gossip_pb2.GossipDigestSyn, data)
    sender = _decode_sender(wire)
    as_of_ms = check_number("as_of_ms", wire.as_of_ms)
    compact = decode_compact_digests(wire.compact, as_of_ms) if wire.HasField("compact") else None
    digests = _decode_digests("digests", wire.digests)
    budget_bytes = wire.budget_bytes or limits.BUDGET_BYTES_DEFAULT
    return GossipDigestSyn(
        sender,
        as_of_ms,
        digests,
        compact,
        receiver=_decode_receiver(wire),
        budget_bytes=min(max(budget_bytes, limits.BUDGET_BYTES_MIN), limits.STATES_BYTES_MAX),
        cursors=_decode_cursors(wire.cursors),
    )


def decode_ack(data: bytes, syn_digests: CompactDigests | None = None) -> GossipDigestAck:
    """Decode an ACK. ``syn_digests`` are the compact digests of the corresponding SYN, if it had any."""
    wire = _parse(gossip_pb2.GossipDigestAck, data)
    if wire.HasField("compact") and syn_digests is None:
        reject("malformed", "got a compact ACK in reply to a SYN that was not compact")
    return GossipDigestAck(
        _decode_sender(wire),
        check_number("as_of_ms", wire.as_of_ms),
        _decode_digests("requests", wire.requests),
        _decode_digests("heartbeats", wire.heartbeats),
        _decode_states(wire.states),
        wire.deferred,
        decode_compact_reply(wire.compact, syn_digests)
        if syn_digests is not None and wire.HasField("compact")
        else None,
        _decode_partial_states(wire.partial_states),
        _decode_cursors(wire.cursors),
    )


def decode_ack2(data: bytes) -> GossipDigestAck2:
    """Decode an ACK2 or a push."""
    wire = _parse(gossip_pb2.GossipDigestAck2, data)
    if wire.hops > limits.HOPS_MAX:
        reject("invalid_field", f"hops must be at most {limits.HOPS_MAX}, got {wire.hops}")
    if wire.user_events and not wire.hops:
        reject("invalid_field", "user events are only allowed in rumours, but hops is 0")
    sender = _decode_sender(wire)
    return GossipDigestAck2(
        sender,
        _decode_states(wire.states),
        wire.hops,
        _decode_suspicions(wire.suspicions),
        decode_user_events(wire.user_events),
        decode_query_replies(sender.endpoint, wire.answers),
        _decode_receiver(wire),
        _decode_partial_states(wire.partial_states),
    )


def decode_echo_request(data: bytes) -> EchoRequest:
    """Decode an ECHO request, which probes this node."""
    wire = _parse(gossip_pb2.EchoRequest, data)
    return EchoRequest(_decode_sender(wire), check_number("generation", wire.generation, "invalid_generation"))


def decode_indirect_echo_request(data: bytes) -> IndirectEchoRequest:
    """Decode a request to probe another endpoint on the sender's behalf."""
    wire = _parse(gossip_pb2.IndirectEchoRequest, data)
    generation = check_number("generation", wire.generation, "invalid_generation")
    return IndirectEchoRequest(_decode_sender(wire), check_endpoint(wire.endpoint), generation)


#: The decoder for each kind of request.
DECODERS: Final[dict[str, Callable[[bytes], Request]]] = {
    "syn": decode_syn,
    "ack2": decode_ack2,
    "echo_request": decode_echo_request,
    "indirect_echo_request": decode_indirect_echo_request,
}


def decode_reply_to(request: Request, data: bytes) -> Reply:
    """Decode the reply to ``request``."""
    match request:
        case GossipDigestSyn():
            return decode_ack(data, request.compact)
        case GossipDigestAck2():
            updated_count = _parse(gossip_pb2.GossipDigestAck2Reply, data).updated_count
            if updated_count > limits.ENDPOINTS_MAX:
                reject(
                    "invalid_field",
                    f"the number of updated states must be at most {limits.ENDPOINTS_MAX}, got {updated_count}",
                )
            return GossipDigestAck2Reply(updated_count)
        case EchoRequest():
            echo = _parse(gossip_pb2.EchoReply, data)
            heartbeat = check_number("heartbeat", echo.heartbeat, "invalid_heartbeat")
            age_ms = check_number("heartbeat_age_ms", echo.heartbeat_age_ms, "invalid_heartbeat")
            return EchoReply(_decode_sender(echo), heartbeat, age_ms)
        case IndirectEchoRequest():
            return IndirectEchoReply(_decode_sender(_parse(gossip_pb2.IndirectEchoReply, data)))


# --------------------------------------------------------------------------------------------------------- checks


def _parse(message_type: type[_P], data: bytes) -> _P:
    if len(data) > limits.MESSAGE_BYTES_MAX:
        reject("too_large", f"the message has {len(data)} bytes, but the limit is {limits.MESSAGE_BYTES_MAX}")
    try:
        return parse(message_type, data)
    except DecodeError:
        raise PeerProtocolError(
            "malformed", f"cannot parse {len(data)} bytes as {message_type.DESCRIPTOR.name}"
        ) from None


_MessageWithSender = (
    gossip_pb2.GossipDigestSyn
    | gossip_pb2.GossipDigestAck
    | gossip_pb2.GossipDigestAck2
    | gossip_pb2.EchoRequest
    | gossip_pb2.EchoReply
    | gossip_pb2.IndirectEchoRequest
    | gossip_pb2.IndirectEchoReply
)


def _decode_sender(message: _MessageWithSender) -> Sender:
    if not message.HasField("sender"):
        reject("malformed", "the message has no sender")
    wire = message.sender
    name = wire.cluster_name
    if not 1 <= len(name.encode()) <= limits.CLUSTER_NAME_BYTES_MAX:
        reject("invalid_field", f"cluster name must have 1 to {limits.CLUSTER_NAME_BYTES_MAX} bytes")
    if wire.protocol_version < 1:
        reject("protocol_version", "the message has no protocol version")
    generation = check_number("generation of the sender", wire.generation, "invalid_generation")
    return Sender(name, wire.protocol_version, check_endpoint(wire.endpoint), generation)


def _decode_receiver(message: gossip_pb2.GossipDigestSyn | gossip_pb2.GossipDigestAck2) -> str:
    check_size("the host id of the receiver", len(message.receiver.encode()), limits.VALUE_BYTES_MAX)
    return message.receiver


def _decode_endpoints(
    field_name: str, wire: Sequence[gossip_pb2.GossipDigest | gossip_pb2.EndpointState]
) -> tuple[str, ...]:
    count_max = limits.STATES_PER_MESSAGE_MAX if field_name == "states" else limits.ENDPOINTS_MAX
    if len(wire) > count_max:
        reject("too_large", f"got {len(wire)} {field_name}, but the limit is {count_max}")
    endpoints = tuple([check_endpoint(item.endpoint) for item in wire])
    if len(set(endpoints)) != len(endpoints):
        reject("invalid_field", f"an endpoint occurs twice in {field_name}")
    return endpoints


def _decode_column(field_name: str, values: Sequence[int], endpoints: tuple[str, ...], reason: str) -> Int64Column:
    """Check that all uint64 ``values`` are below ``limits.INTEGER_MAX``, and return them as an int64 column."""
    column = np.array(values, dtype=np.uint64)
    is_out_of_range = column >= limits.INTEGER_MAX
    if is_out_of_range.any():
        index = int(is_out_of_range.argmax())
        reject(reason, f"{field_name} of {endpoints[index]} must be below 2**62, got {column[index]}")
    return column.astype(np.int64)


def _decode_digests(field_name: str, wire: Sequence[gossip_pb2.GossipDigest]) -> DigestColumns:
    if not wire:
        return DigestColumns.empty()
    endpoints = _decode_endpoints(field_name, wire)
    digests = list(wire)  # Iterate only once, because each pass over a repeated field creates new objects.
    generations = _decode_column(
        "generation", [digest.generation for digest in digests], endpoints, "invalid_generation"
    )
    heartbeats = _decode_column("heartbeat", [digest.heartbeat for digest in digests], endpoints, "invalid_heartbeat")
    versions = _decode_column(
        "states_version", [digest.states_version for digest in digests], endpoints, "invalid_field"
    )
    is_ahead = (versions >> COUNTER_BITS) > heartbeats
    if is_ahead.any():
        index = int(is_ahead.argmax())
        reject(
            "invalid_field",
            f"states_version {versions[index]} of {endpoints[index]} is later than its heartbeat {heartbeats[index]}",
        )
    return DigestColumns(endpoints, generations, heartbeats, versions)


def _decode_suspicions(wire: Sequence[gossip_pb2.Suspicion]) -> tuple[Suspicion, ...]:
    if len(wire) > limits.SUSPICIONS_PER_MESSAGE_MAX:
        reject("too_large", f"got {len(wire)} suspicions, but the limit is {limits.SUSPICIONS_PER_MESSAGE_MAX}")
    return tuple(
        Suspicion(
            check_endpoint(suspicion.endpoint),
            check_number("generation of a suspicion", suspicion.generation, "invalid_generation"),
            check_number("heartbeat of a suspicion", suspicion.heartbeat, "invalid_heartbeat"),
            check_endpoint(suspicion.observer),
        )
        for suspicion in wire
    )


def _decode_states(wire: Sequence[gossip_pb2.EndpointState]) -> tuple[EndpointState, ...]:
    endpoints = _decode_endpoints("states", wire)
    return tuple(_decode_state(endpoint, state) for endpoint, state in zip(endpoints, wire, strict=True))


def _decode_partial_states(wire: Sequence[gossip_pb2.PartialState]) -> tuple[PartialState, ...]:
    if not wire:
        return ()
    if len(wire) > limits.TRANSFERS_MAX:
        reject("too_large", f"got {len(wire)} partial states, but the limit is {limits.TRANSFERS_MAX}")
    states = _decode_states([item.state for item in wire])
    for state, item in zip(states, wire, strict=True):
        if not len(state.values) == len(item.offsets) == len(item.lengths):
            reject("invalid_field", f"the partial state of {state.endpoint} needs one offset and length per value")
        for (key, value), offset, length in zip(state.values, item.offsets, item.lengths, strict=True):
            if not offset + len(value.value) <= length <= (0 if value.deleted else limits.VALUE_BYTES_MAX):
                reject("invalid_field", f"the piece of {key} of {state.endpoint} does not fit its length {length}")
    return tuple(
        PartialState(state, tuple(item.offsets), tuple(item.lengths)) for state, item in zip(states, wire, strict=True)
    )


def _decode_cursors(wire: Sequence[gossip_pb2.Cursor]) -> tuple[Cursor, ...]:
    if len(wire) > limits.TRANSFERS_MAX:
        reject("too_large", f"got {len(wire)} cursors, but the limit is {limits.TRANSFERS_MAX}")
    for item in wire:
        check_size("the key of a cursor", len(item.key.encode()), limits.KEY_BYTES_MAX)
    return tuple(
        Cursor(
            check_endpoint(item.endpoint),
            check_number("generation of a cursor", item.generation, "invalid_generation"),
            check_number("version of a cursor", item.version),
            item.key,
            item.offset,
        )
        for item in wire
    )


def _decode_state(endpoint: str, wire: gossip_pb2.EndpointState) -> EndpointState:
    generation, heartbeat = wire.generation, wire.heartbeat
    if not 1 <= generation < limits.INTEGER_MAX:
        reject("invalid_generation", f"generation of {endpoint} must be 1 to 2**62 - 1, got {generation}")
    if heartbeat >= limits.INTEGER_MAX:
        reject("invalid_heartbeat", f"heartbeat of {endpoint} must be below 2**62, got {heartbeat}")
    if not limits.INTERVAL_MS_MIN <= wire.interval_ms <= limits.INTERVAL_MS_MAX:
        reject(
            "invalid_field",
            f"interval_ms of {endpoint} must be {limits.INTERVAL_MS_MIN} to {limits.INTERVAL_MS_MAX}, "
            f"got {wire.interval_ms}",
        )
    # The first version that cannot have been published yet.
    version_end = min((heartbeat + 1) << COUNTER_BITS, limits.INTEGER_MAX)
    states_version, gc_version, from_version = wire.states_version, wire.gc_version, wire.from_version
    for field_name, version in (("states_version", states_version), ("gc_version", gc_version)):
        if version >= version_end:
            reject("invalid_field", f"{field_name} {version} of {endpoint} is later than its heartbeat {heartbeat}")
    if from_version > states_version:
        reject(
            "invalid_field", f"from_version {from_version} of {endpoint} exceeds its states_version {states_version}"
        )
    if wire.reset and from_version != 0:
        reject("invalid_field", f"the full state of {endpoint} must have from_version 0, got {from_version}")
    return EndpointState(
        endpoint=endpoint,
        generation=generation,
        interval_ms=wire.interval_ms,
        heartbeat=heartbeat,
        from_version=from_version,
        states_version=states_version,
        values=_decode_values(endpoint, wire.values, from_version, version_end),
        gc_version=gc_version,
        reset=wire.reset,
    )


def _decode_values(
    endpoint: str, wire: Sequence[gossip_pb2.Value], from_version: int, version_end: int
) -> tuple[tuple[str, VersionedValue], ...]:
    if len(wire) > limits.STATES_PER_ENDPOINT_MAX:
        reject("too_large", f"{endpoint} has {len(wire)} values, but the limit is {limits.STATES_PER_ENDPOINT_MAX}")
    values: dict[str, VersionedValue] = {}
    total_bytes = 0
    for item in wire:
        key, value, version = item.key, item.value, item.version
        if len(key) > limits.KEY_BYTES_MAX:
            reject("too_large", f"key {quote(key)} of {endpoint} has more than {limits.KEY_BYTES_MAX} bytes")
        if not is_valid_key(key):
            reject("invalid_field", f"invalid key {quote(key)} in the state of {endpoint}")
        if key in values:
            reject("invalid_field", f"key {key} of {endpoint} occurs twice")
        value_bytes = len(value) if value.isascii() else len(value.encode())
        if value_bytes > limits.VALUE_BYTES_MAX:
            reject(
                "too_large", f"{key} of {endpoint} has {value_bytes} bytes, but the limit is {limits.VALUE_BYTES_MAX}"
            )
        if item.deleted and value:
            reject("invalid_field", f"{key} of {endpoint} is deleted but still has a value")
        if not from_version < version < version_end:
            reject(
                "invalid_field",
                f"version of {key} of {endpoint} must be above {from_version} and below {version_end}, got {version}",
            )
        total_bytes += len(key) + value_bytes
        values[key] = VersionedValue(
            version, value, item.deleted, check_number("expires_at_ms", item.expires_at_ms, "invalid_field")
        )
    if total_bytes > limits.ENDPOINT_STATES_BYTES_MAX:
        reject(
            "too_large",
            f"the states of {endpoint} have {total_bytes} bytes, but the limit is {limits.ENDPOINT_STATES_BYTES_MAX}",
        )
    return tuple(values.items())
