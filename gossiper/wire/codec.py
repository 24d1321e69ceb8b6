"""Encodes and decodes the core's messages as protobuf, and performs all stateless validation.

Every decoded message satisfies these invariants:

* It is written in a protocol version that this node supports. The version is checked before any other field.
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
from itertools import pairwise
from typing import Final, Protocol, TypeVar

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from gossiper import limits
from gossiper.core.exchange.peer_checks import check_protocol_version
from gossiper.core.model.messages import (
    Buckets,
    Conviction,
    EchoReply,
    EchoRequest,
    EndpointState,
    Farewell,
    GossipDigest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Heartbeat,
    HeartbeatColumn,
    IndirectEchoAck,
    IndirectEchoRequest,
    Message,
    Receipt,
    Removal,
    Reply,
    Request,
    Rumour,
    Sender,
    SilentMember,
    Suspicion,
    VersionedValue,
    ViewReply,
    ViewRequest,
    WatchRequest,
    is_within_state_limits,
)
from gossiper.core.model.versions import COUNTER_BITS, tick_of
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire.checks import check_endpoint, check_number, check_size, is_valid_key, quote, reject
from gossiper.wire.user_events import decode_user_events, encode_user_event
from gossiper.wire.views import decode_view_reply, encode_view_reply

#: The label of each message type in metrics and logs.
KINDS: Final[dict[type[Message], str]] = {
    GossipDigestSyn: "syn",
    GossipDigestAck: "ack",
    GossipDigestAck2: "ack2",
    Rumour: "rumour",
    Farewell: "farewell",
    Removal: "removal",
    Receipt: "receipt",
    WatchRequest: "watch",
    Heartbeat: "heartbeat",
    EchoRequest: "echo_request",
    EchoReply: "echo_reply",
    IndirectEchoRequest: "indirect_echo_request",
    IndirectEchoAck: "indirect_echo_ack",
    Suspicion: "suspicion",
    ViewRequest: "view_request",
    ViewReply: "view_reply",
}


_P = TypeVar("_P", bound=ProtobufMessage)
_Values = tuple[tuple[str, VersionedValue], ...]

# The values of a state are cached in both directions, because a seed sends the same ones to every new member, and a
# member receives them from several peers. Members in one process thus also share them. Only small states are cached,
# which limits each cache to about 25 MB.
_CACHED_STATES_MAX: Final = 2_048
_CACHED_VALUES_MAX: Final = 32
_CACHED_BYTES_MAX: Final = 2_048


# ------------------------------------------------------------------------------------------------------- encoding


def encode(message: Message) -> bytes:
    """Return the deterministic protobuf encoding of ``message``, without validating it.

    Raises:
        ValueError: If protobuf cannot represent a value, such as a negative number in an unsigned field.
    """
    wire: ProtobufMessage
    if isinstance(message, Receipt):
        wire = gossip_pb2.Receipt(updated_count=message.updated_count)
    elif isinstance(message, GossipDigestSyn | GossipDigestAck | GossipDigestAck2):
        wire = _encode_exchange_message(message)
    elif isinstance(message, Rumour | Farewell | Removal):
        wire = _encode_push_message(message)
    elif isinstance(message, ViewRequest):
        wire = gossip_pb2.ViewRequest(sender=_encode_sender(message.sender), endpoint=message.endpoint)
    elif isinstance(message, ViewReply):
        wire = encode_view_reply(_encode_sender(message.sender), message)
    else:
        wire = _encode_liveness_message(message)
    return wire.SerializeToString(deterministic=True)


def _encode_exchange_message(message: GossipDigestSyn | GossipDigestAck | GossipDigestAck2) -> ProtobufMessage:
    sender = _encode_sender(message.sender)
    match message:
        case GossipDigestSyn():
            syn = gossip_pb2.GossipDigestSyn(
                sender=sender,
                as_of_ms=message.as_of_ms,
                checksum=message.checksum,
                receiver=message.receiver,
                heartbeats=_encode_column(message.heartbeats),
            )
            if message.buckets.indexes:
                syn.bucket_count = message.buckets.total
                syn.buckets.extend(message.buckets.indexes)
                _add_digests(syn.digests, message.digests)
            return syn
        case GossipDigestAck():
            ack = gossip_pb2.GossipDigestAck(
                sender=sender,
                as_of_ms=message.as_of_ms,
                states=map(_encode_state, message.states),
                bucket_checksums=message.bucket_checksums,
                deferred=message.deferred,
                heartbeats=_encode_column(message.heartbeats),
                health_score=message.health_score,
            )
            _add_digests(ack.requests, message.requests)
            _add_digests(ack.dropped, message.dropped)
            return ack
        case GossipDigestAck2():
            return gossip_pb2.GossipDigestAck2(
                sender=sender, states=map(_encode_state, message.states), receiver=message.receiver
            )


def _encode_push_message(message: Rumour | Farewell | Removal) -> ProtobufMessage:
    sender, receiver = _encode_sender(message.sender), message.receiver
    match message:
        case Rumour():
            return gossip_pb2.Rumour(
                sender=sender,
                states=map(_encode_state, message.states),
                hops=message.hops,
                convictions=map(_encode_conviction, message.convictions),
                user_events=map(encode_user_event, message.user_events),
                receiver=receiver,
            )
        case Farewell():
            return gossip_pb2.Farewell(sender=sender, state=_encode_state(message.state), receiver=receiver)
        case Removal():
            return gossip_pb2.Removal(sender=sender, state=_encode_state(message.state), receiver=receiver)


def _encode_liveness_message(
    message: Heartbeat | EchoReply | WatchRequest | EchoRequest | IndirectEchoRequest | IndirectEchoAck | Suspicion,
) -> ProtobufMessage:
    sender = _encode_sender(message.sender)
    match message:
        case Heartbeat() | EchoReply():
            wire_type = gossip_pb2.Heartbeat if isinstance(message, Heartbeat) else gossip_pb2.EchoReply
            return wire_type(
                sender=sender,
                heartbeat=message.heartbeat,
                health_score=message.health_score,
            )
        case WatchRequest():
            return gossip_pb2.WatchRequest(sender=sender, generation=message.generation, count=message.count)
        case EchoRequest():
            return gossip_pb2.EchoRequest(sender=sender, generation=message.generation)
        case IndirectEchoRequest():
            return gossip_pb2.IndirectEchoRequest(sender=sender, targets=map(_encode_silent_member, message.targets))
        case IndirectEchoAck():
            return gossip_pb2.IndirectEchoAck(
                sender=sender, endpoint=message.endpoint, generation=message.generation, heartbeat=message.heartbeat
            )
        case Suspicion():
            return gossip_pb2.Suspicion(sender=sender, suspects=map(_encode_silent_member, message.suspects))


def _encode_column(column: HeartbeatColumn | None) -> gossip_pb2.HeartbeatColumn | None:
    if column is None:
        return None
    return gossip_pb2.HeartbeatColumn(order_checksum=column.order_checksum, lags=column.lags)


def _add_digests(
    wire: RepeatedCompositeFieldContainer[gossip_pb2.GossipDigest], digests: Sequence[GossipDigest]
) -> None:
    for endpoint, generation, version, verdict, heartbeat, values_checksum in digests:
        # Constructing the digest in place is twice as fast as creating it and then appending it.
        wire.add(
            endpoint=endpoint,
            generation=generation,
            heartbeat_offset=heartbeat - tick_of(version) if heartbeat else None,
            states_version=version,
            verdict=verdict,
            values_checksum=values_checksum,
        )


@lru_cache(maxsize=limits.ENDPOINTS_MAX)
def _encode_sender(sender: Sender) -> gossip_pb2.Sender:
    """Convert a sender to protobuf. Caching is safe, because the result is copied into messages and never modified."""
    return gossip_pb2.Sender(
        cluster_name=sender.cluster_name,
        protocol_version=sender.protocol_version,
        endpoint=sender.endpoint,
        generation=sender.generation,
        version_min=0 if sender.version_min == sender.protocol_version else sender.version_min,
        version_max=0 if sender.version_max == sender.protocol_version else sender.version_max,
        gossips_heartbeats=sender.failure_detection == "heartbeats",
    )


def _encode_state(state: EndpointState) -> gossip_pb2.EndpointState:
    wire = gossip_pb2.EndpointState(
        endpoint=state.endpoint,
        generation=state.generation,
        interval_ms=state.interval_ms,
        from_version=state.from_version,
        states_version_offset=state.states_version - state.from_version,
        heartbeat_offset=state.heartbeat - tick_of(state.states_version),
        gc_version=state.gc_version,
        reset=state.reset,
        verdict=state.verdict,
        convicted_seconds=state.convicted_seconds,
    )
    values = state.values
    is_small = (
        len(values) <= _CACHED_VALUES_MAX
        and sum(len(key) + len(value.value) for key, value in values) <= _CACHED_BYTES_MAX
    )
    serialize = _serialize_cached_values if is_small else _serialize_values
    wire.MergeFromString(serialize(values, state.from_version))
    return wire


def _serialize_values(values: _Values, from_version: int) -> bytes:
    """Return the encoding of an ``EndpointState`` that has only ``values``."""
    wire = gossip_pb2.EndpointState()
    for key, v in values:
        wire.values.add(key=key, version_offset=v.version - from_version, value=v.value, deleted=v.deleted)
    return wire.SerializeToString()


_serialize_cached_values: Final = lru_cache(maxsize=_CACHED_STATES_MAX)(_serialize_values)


def _encode_conviction(conviction: Conviction) -> gossip_pb2.Conviction:
    return gossip_pb2.Conviction(
        endpoint=conviction.endpoint,
        generation=conviction.generation,
        verdict=conviction.verdict,
        observers=conviction.observers,
    )


def _encode_silent_member(member: SilentMember) -> gossip_pb2.SilentMember:
    return gossip_pb2.SilentMember(endpoint=member.endpoint, generation=member.generation, silence_ms=member.silence_ms)


# ------------------------------------------------------------------------------------------------------- decoding


def decode_syn(data: bytes) -> GossipDigestSyn:
    """Decode a SYN."""
    wire = _parse(gossip_pb2.GossipDigestSyn, data)
    sender = _decode_sender(wire)
    buckets, digests = _decode_buckets(wire), _decode_digests("digests", wire.digests)
    if digests and not buckets.indexes:
        reject("invalid_field", "a SYN with digests must list the buckets that they cover")
    as_of_ms = check_number("as_of_ms", wire.as_of_ms)
    return GossipDigestSyn(
        sender, as_of_ms, wire.checksum, buckets, digests, _decode_column(wire), _decode_receiver(wire)
    )


def decode_ack(data: bytes) -> GossipDigestAck:
    """Decode an ACK."""
    wire = _parse(gossip_pb2.GossipDigestAck, data)
    sender = _decode_sender(wire)
    _check_bucket_count(len(wire.bucket_checksums) or 1)
    return GossipDigestAck(
        sender,
        check_number("as_of_ms", wire.as_of_ms),
        tuple(wire.bucket_checksums),
        _decode_digests("requests", wire.requests),
        _decode_states(wire.states),
        _decode_indexes("deferred", wire.deferred, limits.BUCKETS_MAX),
        _decode_column(wire),
        _check_range("health_score", wire.health_score, 0, limits.HEALTH_SCORE_MAX),
        _decode_digests("dropped", wire.dropped),
    )


def decode_ack2(data: bytes) -> GossipDigestAck2:
    """Decode an ACK2."""
    wire = _parse(gossip_pb2.GossipDigestAck2, data)
    return GossipDigestAck2(_decode_sender(wire), _decode_states(wire.states), _decode_receiver(wire))


def decode_saved_states(data: bytes) -> tuple[EndpointState, ...]:
    """Decode the states of an ACK2 that was saved to disk, regardless of the protocol version that wrote it."""
    return _decode_states(_parse(gossip_pb2.GossipDigestAck2, data).states)


def _decode_rumour(data: bytes) -> Rumour:
    wire = _parse(gossip_pb2.Rumour, data)
    return Rumour(
        _decode_sender(wire),
        _decode_states(wire.states),
        _check_range("hops", wire.hops, 1, limits.HOPS_MAX),
        _decode_convictions(wire.convictions),
        decode_user_events(wire.user_events),
        _decode_receiver(wire),
    )


def _decode_farewell(data: bytes) -> Farewell:
    wire = _parse(gossip_pb2.Farewell, data)
    sender, (state,) = _decode_sender(wire), _decode_states([wire.state])
    if state.endpoint != sender.endpoint:
        reject("invalid_field", f"a farewell must hold the state of {sender.endpoint}, got that of {state.endpoint}")
    return Farewell(sender, state, _decode_receiver(wire))


def _decode_removal(data: bytes) -> Removal:
    wire = _parse(gossip_pb2.Removal, data)
    return Removal(_decode_sender(wire), _decode_states([wire.state])[0], _decode_receiver(wire))


def _decode_watch_request(data: bytes) -> WatchRequest:
    wire = _parse(gossip_pb2.WatchRequest, data)
    return WatchRequest(
        _decode_sender(wire),
        check_number("generation", wire.generation, "invalid_generation"),
        _check_range("count", wire.count, 1, limits.WATCH_HEARTBEATS_MAX),
    )


def decode_echo_request(data: bytes) -> EchoRequest:
    """Decode an ECHO request, which probes this node."""
    wire = _parse(gossip_pb2.EchoRequest, data)
    return EchoRequest(_decode_sender(wire), check_number("generation", wire.generation, "invalid_generation"))


def decode_indirect_echo_request(data: bytes) -> IndirectEchoRequest:
    """Decode a request to probe other endpoints on the sender's behalf."""
    wire = _parse(gossip_pb2.IndirectEchoRequest, data)
    return IndirectEchoRequest(_decode_sender(wire), _decode_silent_members("targets", wire.targets))


def _decode_indirect_echo_ack(data: bytes) -> IndirectEchoAck:
    wire = _parse(gossip_pb2.IndirectEchoAck, data)
    return IndirectEchoAck(
        _decode_sender(wire),
        check_endpoint(wire.endpoint),
        check_number("generation", wire.generation, "invalid_generation"),
        check_number("heartbeat", wire.heartbeat, "invalid_heartbeat"),
    )


def _decode_suspicion(data: bytes) -> Suspicion:
    wire = _parse(gossip_pb2.Suspicion, data)
    return Suspicion(_decode_sender(wire), _decode_silent_members("suspects", wire.suspects))


def _decode_view_request(data: bytes) -> ViewRequest:
    wire = _parse(gossip_pb2.ViewRequest, data)
    return ViewRequest(_decode_sender(wire), check_endpoint(wire.endpoint) if wire.endpoint else "")


#: The decoder for each kind of request.
DECODERS: Final[dict[str, Callable[[bytes], Request]]] = {
    "syn": decode_syn,
    "ack2": decode_ack2,
    "rumour": _decode_rumour,
    "farewell": _decode_farewell,
    "removal": _decode_removal,
    "watch": _decode_watch_request,
    "echo_request": decode_echo_request,
    "indirect_echo_request": decode_indirect_echo_request,
    "indirect_echo_ack": _decode_indirect_echo_ack,
    "suspicion": _decode_suspicion,
    "view_request": _decode_view_request,
}


def decode_reply_to(request: Request, data: bytes) -> Reply:
    """Decode the reply to ``request``, or one message of the stream that it opened."""
    match request:
        case WatchRequest():
            return Heartbeat(*_decode_heartbeat_fields(_parse(gossip_pb2.Heartbeat, data)))
        case GossipDigestSyn():
            return decode_ack(data)
        case EchoRequest():
            return EchoReply(*_decode_heartbeat_fields(_parse(gossip_pb2.EchoReply, data)))
        case ViewRequest():
            wire = _parse(gossip_pb2.ViewReply, data)
            return decode_view_reply(_decode_sender(wire), wire)
        case _:
            updated_count = _parse(gossip_pb2.Receipt, data).updated_count
            return Receipt(_check_range("the number of updated states", updated_count, 0, limits.ENDPOINTS_MAX))


def _decode_heartbeat_fields(wire: gossip_pb2.Heartbeat | gossip_pb2.EchoReply) -> tuple[Sender, int, int]:
    return (
        _decode_sender(wire),
        check_number("heartbeat", wire.heartbeat, "invalid_heartbeat"),
        _check_range("health_score", wire.health_score, 0, limits.HEALTH_SCORE_MAX),
    )


# --------------------------------------------------------------------------------------------------------- checks


def _parse(message_type: type[_P], data: bytes) -> _P:
    if len(data) > limits.MESSAGE_BYTES_MAX:
        reject("too_large", f"the message has {len(data)} bytes, but the limit is {limits.MESSAGE_BYTES_MAX}")
    try:
        return message_type.FromString(data)
    except DecodeError:
        raise PeerProtocolError(
            "malformed", f"cannot parse {len(data)} bytes as {message_type.DESCRIPTOR.name}"
        ) from None


def _check_range(name: str, value: int, minimum: int, maximum: int) -> int:
    if not minimum <= value <= maximum:
        reject("invalid_field", f"{name} must be {minimum} to {maximum}, got {value}")
    return value


def _check_count(name: str, count: int, count_max: int) -> None:
    if count > count_max:
        reject("too_large", f"got {count} {name}, but the limit is {count_max}")


class _MessageWithSender(Protocol):
    @property
    def sender(self) -> gossip_pb2.Sender: ...


class _MessageWithReceiver(Protocol):
    @property
    def receiver(self) -> str: ...


def _decode_sender(message: _MessageWithSender) -> Sender:
    wire = message.sender
    name, version = wire.cluster_name, wire.protocol_version
    if not name and not wire.ByteSize():
        reject("malformed", "the message has no sender")
    if not 1 <= len(name.encode()) <= limits.CLUSTER_NAME_BYTES_MAX:
        reject("invalid_field", f"cluster name must have 1 to {limits.CLUSTER_NAME_BYTES_MAX} bytes")
    if version < 1:
        reject("protocol_version", "the message has no protocol version")
    version_min, version_max = wire.version_min or version, wire.version_max or version
    if not version_min <= version <= version_max:
        reject("protocol_version", f"version {version} is outside the sender's own range {version_min}-{version_max}")
    generation = check_number("generation of the sender", wire.generation, "invalid_generation")
    detection = "heartbeats" if wire.gossips_heartbeats else "monitors"
    sender = Sender(name, version, check_endpoint(wire.endpoint), generation, version_min, version_max, detection)
    # The rest of the message may be invalid in this version, which would hide the cause.
    check_protocol_version(sender)
    return sender


def _decode_receiver(message: _MessageWithReceiver) -> str:
    check_size("the host id of the receiver", len(message.receiver.encode()), limits.KEY_BYTES_MAX)
    return message.receiver


def _decode_endpoints(
    field_name: str,
    wire: Sequence[
        gossip_pb2.GossipDigest | gossip_pb2.EndpointState | gossip_pb2.SilentMember | gossip_pb2.Conviction
    ],
    count_max: int,
) -> tuple[str, ...]:
    _check_count(field_name, len(wire), count_max)
    endpoints = tuple([check_endpoint(item.endpoint) for item in wire])
    if len(set(endpoints)) != len(endpoints):
        reject("invalid_field", f"an endpoint occurs twice in {field_name}")
    return endpoints


def _check_bucket_count(count: int) -> int:
    if count > limits.BUCKETS_MAX or count.bit_count() != 1:
        reject("invalid_field", f"the number of buckets must be a power of two up to {limits.BUCKETS_MAX}, got {count}")
    return count


def _decode_buckets(wire: gossip_pb2.GossipDigestSyn) -> Buckets:
    total = _check_bucket_count(wire.bucket_count or 1)
    return Buckets(total, _decode_indexes("buckets", wire.buckets, total))


def _decode_indexes(field_name: str, wire: Sequence[int], total: int) -> tuple[int, ...]:
    _check_count(field_name, len(wire), total)
    indexes = tuple(wire)
    if any(index >= following for index, following in pairwise((*indexes, total))):
        reject("invalid_field", f"{field_name} must be in ascending order and below {total}")
    return indexes


def _decode_column(wire: gossip_pb2.GossipDigestSyn | gossip_pb2.GossipDigestAck) -> HeartbeatColumn | None:
    """Decode the heartbeats. Any lag is valid, because the engine checks each heartbeat that results from one."""
    if not wire.HasField("heartbeats"):
        return None
    _check_count("heartbeats", len(wire.heartbeats.lags), limits.ENDPOINTS_MAX)
    return HeartbeatColumn(wire.heartbeats.order_checksum, wire.heartbeats.lags[:])


def _decode_digests(field_name: str, wire: Sequence[gossip_pb2.GossipDigest]) -> tuple[GossipDigest, ...]:
    if not wire:
        return ()
    _check_count(field_name, len(wire), limits.ENDPOINTS_MAX)
    items = wire[:]  # Iterate only once, because each pass over a repeated field creates new objects.
    return tuple(map(_decode_digest, _decode_endpoints(field_name, items, limits.ENDPOINTS_MAX), items))


def _decode_digest(endpoint: str, wire: gossip_pb2.GossipDigest) -> GossipDigest:
    states_version = check_number("states_version", wire.states_version)
    heartbeat = tick_of(states_version) + wire.heartbeat_offset if wire.HasField("heartbeat_offset") else 0
    return GossipDigest(
        endpoint,
        check_number("generation", wire.generation, "invalid_generation"),
        states_version,
        check_number("verdict", wire.verdict),
        check_number("heartbeat", heartbeat, "invalid_heartbeat"),
        wire.values_checksum,
    )


def _decode_silent_members(field_name: str, wire: Sequence[gossip_pb2.SilentMember]) -> tuple[SilentMember, ...]:
    endpoints = _decode_endpoints(field_name, wire, limits.SUSPICIONS_PER_MESSAGE_MAX)
    return tuple(
        SilentMember(
            endpoint,
            check_number("generation of a silent member", item.generation, "invalid_generation"),
            check_number("silence_ms", item.silence_ms),
        )
        for endpoint, item in zip(endpoints, wire, strict=True)
    )


def _decode_convictions(wire: Sequence[gossip_pb2.Conviction]) -> tuple[Conviction, ...]:
    endpoints = _decode_endpoints("convictions", wire, limits.SUSPICIONS_PER_MESSAGE_MAX)
    return tuple(map(_decode_conviction, endpoints, wire))


def _decode_conviction(endpoint: str, wire: gossip_pb2.Conviction) -> Conviction:
    generation = check_number("generation of a conviction", wire.generation, "invalid_generation")
    verdict = check_number("verdict", wire.verdict)
    if not verdict or verdict % 2:
        reject("invalid_field", f"the verdict of a conviction must be even and at least 2, got {verdict}")
    _check_count("observers", len(wire.observers), limits.OBSERVERS_MAX)
    observers = tuple(map(check_endpoint, wire.observers))
    if len(set(observers)) != len(observers):
        reject("invalid_field", f"an observer occurs twice in the conviction of {endpoint}")
    return Conviction(endpoint, generation, verdict, observers)


def _decode_states(wire: Sequence[gossip_pb2.EndpointState]) -> tuple[EndpointState, ...]:
    if not wire:
        return ()
    endpoints = _decode_endpoints("states", wire, limits.STATES_PER_MESSAGE_MAX)
    return tuple(map(_decode_state, endpoints, wire))


def _decode_state(endpoint: str, wire: gossip_pb2.EndpointState) -> EndpointState:
    generation, from_version, gc_version = wire.generation, wire.from_version, wire.gc_version
    states_version = check_number("states_version", from_version + wire.states_version_offset)
    heartbeat = tick_of(states_version) + wire.heartbeat_offset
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
    if gc_version >= version_end:
        reject("invalid_field", f"gc_version {gc_version} of {endpoint} is later than its heartbeat {heartbeat}")
    if wire.reset and from_version != 0:
        reject("invalid_field", f"the full state of {endpoint} must have from_version 0, got {from_version}")
    verdict = check_number("verdict", wire.verdict)
    convicted_seconds = check_number("convicted_seconds", wire.convicted_seconds)
    # Clear the fields that change while the values stay the same, so that the rest can serve as the cache key.
    wire.heartbeat_offset = wire.verdict = wire.convicted_seconds = 0
    if len(wire.values) <= _CACHED_VALUES_MAX and len(data := wire.SerializeToString()) <= _CACHED_BYTES_MAX:
        values, latest_version = _decode_cached_values(data)
    else:
        values, latest_version = _decode_values(wire)
    if latest_version >= version_end:
        key = next(key for key, value in values if value.version == latest_version)
        reject("invalid_field", f"version of {key} of {endpoint} must be below {version_end}, got {latest_version}")
    return EndpointState(
        endpoint,
        generation,
        wire.interval_ms,
        heartbeat,
        from_version,
        states_version,
        values,
        gc_version,
        wire.reset,
        verdict,
        convicted_seconds,
    )


@lru_cache(maxsize=_CACHED_STATES_MAX)
def _decode_cached_values(state_data: bytes) -> tuple[_Values, int]:
    return _decode_values(gossip_pb2.EndpointState.FromString(state_data))


def _decode_values(wire: gossip_pb2.EndpointState) -> tuple[_Values, int]:
    """Return the validated values and their highest version, which the caller must compare with the heartbeat."""
    endpoint, from_version, count = wire.endpoint, wire.from_version, len(wire.values)
    if count > limits.STATES_PER_ENDPOINT_MAX:
        reject("too_large", f"{endpoint} has {count} values, but the limit is {limits.STATES_PER_ENDPOINT_MAX}")
    values: dict[str, VersionedValue] = {}
    latest_version = 0
    for item in wire.values[:]:  # A list is faster to iterate than a repeated field.
        key, value, version, deleted = item.key, item.value, from_version + item.version_offset, item.deleted
        if len(key) > limits.KEY_BYTES_MAX:
            reject("too_large", f"key {quote(key)} of {endpoint} has more than {limits.KEY_BYTES_MAX} bytes")
        if not is_valid_key(key):
            reject("invalid_field", f"invalid key {quote(key)} in the state of {endpoint}")
        if key in values:
            reject("invalid_field", f"key {key} of {endpoint} occurs twice")
        if deleted and value:
            reject("invalid_field", f"{key} of {endpoint} is deleted but still has a value")
        if version <= from_version:
            reject("invalid_field", f"version of {key} of {endpoint} must be above {from_version}, got {version}")
        latest_version = max(latest_version, version)
        values[key] = VersionedValue(version, value, deleted)
    if not is_within_state_limits(values):
        reject(
            "too_large",
            f"the state of {endpoint} has more than {limits.METADATA_BYTES_MAX} bytes of metadata, or more than "
            f"{limits.ENDPOINT_STATES_BYTES_MAX} bytes in total",
        )
    return tuple(values.items()), latest_version
