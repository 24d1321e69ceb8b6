"""Protobuf bytes <-> the core's messages, and every check of a peer's message that needs no local state.

What a decoder returns keeps these promises:

* endpoints are canonical, name a port, and occur once in each list; numbers are in [0, ``limits.INTEGER_MAX``);
* no value was published after the heartbeat of its state: ``tick_of(version) <= heartbeat``, for ``states_version``
  and ``gc_version`` too;
* keys have the form of a key and occur once; every value is newer than ``from_version``; a tombstone has no text;
* nothing exceeds a limit of ``gossiper.limits``.

A message that breaks one of them is refused whole: every decoder raises :class:`~gossiper.errors.PeerProtocolError`.
Unknown fields are ignored, so that a later version can add some. The engine checks the rest: the cluster name, clocks,
and what it knows of an endpoint.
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
    Reply,
    Request,
    Sender,
    Suspicion,
    VersionedValue,
)
from gossiper.core.versions import COUNTER_BITS
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire.checks import check_size, endpoint_in, is_key, number, quoted, refuse
from gossiper.wire.compact import answer_in, answer_out, digests_in, digests_out
from gossiper.wire.user_events import query_answer_out, query_answers_in, user_event_out, user_events_in
from peerkit.rpc.safe_parse import parse

#: The label of each message in metrics and logs.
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


def form_of(message: Message) -> str:
    """Its form in metrics: ``compact`` for digests in columns and the answers to them, else ``plain``."""
    columns = isinstance(message, GossipDigestSyn | GossipDigestAck) and message.compact is not None
    return "compact" if columns else "plain"


_P = TypeVar("_P", bound=ProtobufMessage)


# ------------------------------------------------------------------------------------------------------- encoding


def encode(message: Message) -> bytes:
    """The protobuf form of ``message``, the same bytes each time. It is not checked.

    Raises:
        ValueError: a number or text that protobuf cannot hold, such as a negative number.
    """
    wire: ProtobufMessage
    match message:
        case GossipDigestSyn():
            wire = gossip_pb2.GossipDigestSyn(
                sender=_sender_out(message.sender), as_of_ms=message.as_of_ms, receiver=message.receiver
            )
            _add_digests(wire.digests, message.digests)
            if message.compact is not None:
                wire.compact.CopyFrom(digests_out(message.compact, message.as_of_ms))
        case GossipDigestAck():
            wire = gossip_pb2.GossipDigestAck(
                sender=_sender_out(message.sender),
                as_of_ms=message.as_of_ms,
                states=map(_state_out, message.states),
                deferred=message.deferred,
            )
            _add_digests(wire.requests, message.requests)
            _add_digests(wire.heartbeats, message.heartbeats)
            if message.compact is not None:
                wire.compact.CopyFrom(answer_out(message.compact))
        case GossipDigestAck2():
            wire = gossip_pb2.GossipDigestAck2(
                sender=_sender_out(message.sender),
                states=map(_state_out, message.states),
                hops=message.hops,
                suspicions=map(_suspicion_out, message.suspicions),
                user_events=map(user_event_out, message.user_events),
                answers=map(query_answer_out, message.answers),
                receiver=message.receiver,
            )
        case GossipDigestAck2Reply():
            wire = gossip_pb2.GossipDigestAck2Reply(news=message.news)
        case _:
            wire = _echo_out(message)
    return wire.SerializeToString(deterministic=True)


def _add_digests(wire: RepeatedCompositeFieldContainer[gossip_pb2.GossipDigest], columns: DigestColumns) -> None:
    if not len(columns):
        return
    for endpoint, generation, heartbeat, states_version in zip(
        columns.endpoints,
        columns.generations.tolist(),
        columns.heartbeats.tolist(),
        columns.states_versions.tolist(),
        strict=True,
    ):
        # In place this takes half the time of making a message and adding it.
        wire.add(endpoint=endpoint, generation=generation, heartbeat=heartbeat, states_version=states_version)


def _echo_out(message: EchoRequest | EchoReply | IndirectEchoRequest | IndirectEchoReply) -> ProtobufMessage:
    sender = _sender_out(message.sender)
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
def _sender_out(sender: Sender) -> gossip_pb2.Sender:
    """Remembered: a node says the same of itself in every message. It is copied into the message, never changed."""
    return gossip_pb2.Sender(
        cluster_name=sender.cluster_name,
        protocol_version=sender.protocol_version,
        endpoint=sender.endpoint,
        generation=sender.generation,
    )


def _state_out(state: EndpointState) -> gossip_pb2.EndpointState:
    make = gossip_pb2.Value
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
            make(key=k, version=v.version, value=v.value, deleted=v.deleted, expires_at_ms=v.expires_at_ms)
            for k, v in state.values
        ),
    )


def _suspicion_out(suspicion: Suspicion) -> gossip_pb2.Suspicion:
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
    sender = _sender_in(wire)
    as_of_ms = number("as_of_ms", wire.as_of_ms)
    compact = digests_in(wire.compact, as_of_ms) if wire.HasField("compact") else None
    digests = _digests_in("digests", wire.digests)
    return GossipDigestSyn(sender, as_of_ms, digests, compact, receiver=_receiver_in(wire))


def decode_ack(data: bytes, asked: CompactDigests | None = None) -> GossipDigestAck:
    """Decode the answer to a SYN; ``asked`` are the compact digests of that SYN, if it had some."""
    wire = _parse(gossip_pb2.GossipDigestAck, data)
    if wire.HasField("compact") and asked is None:
        refuse("malformed", "an answer to columns that were not sent")
    return GossipDigestAck(
        _sender_in(wire),
        number("as_of_ms", wire.as_of_ms),
        _digests_in("requests", wire.requests),
        _digests_in("heartbeats", wire.heartbeats),
        _states_in(wire.states),
        wire.deferred,
        answer_in(wire.compact, asked) if asked is not None and wire.HasField("compact") else None,
    )


def decode_ack2(data: bytes) -> GossipDigestAck2:
    """Decode an ACK2 or a push."""
    wire = _parse(gossip_pb2.GossipDigestAck2, data)
    if wire.hops > limits.HOPS_MAX:
        refuse("invalid_field", f"hops is {wire.hops}, at most {limits.HOPS_MAX}")
    if wire.user_events and not wire.hops:
        refuse("invalid_field", "user events travel in rumours only")
    sender = _sender_in(wire)
    return GossipDigestAck2(
        sender,
        _states_in(wire.states),
        wire.hops,
        _suspicions_in(wire.suspicions),
        user_events_in(wire.user_events),
        query_answers_in(sender.endpoint, wire.answers),
        _receiver_in(wire),
    )


def decode_echo_request(data: bytes) -> EchoRequest:
    """Decode the question whether this node is alive."""
    wire = _parse(gossip_pb2.EchoRequest, data)
    return EchoRequest(_sender_in(wire), number("generation", wire.generation, "invalid_generation"))


def decode_indirect_echo_request(data: bytes) -> IndirectEchoRequest:
    """Decode a request to ask another endpoint whether it is alive."""
    wire = _parse(gossip_pb2.IndirectEchoRequest, data)
    generation = number("generation", wire.generation, "invalid_generation")
    return IndirectEchoRequest(_sender_in(wire), endpoint_in(wire.endpoint), generation)


#: The decoder of each kind of request.
DECODERS: Final[dict[str, Callable[[bytes], Request]]] = {
    "syn": decode_syn,
    "ack2": decode_ack2,
    "echo_request": decode_echo_request,
    "indirect_echo_request": decode_indirect_echo_request,
}


def decode_reply_to(request: Request, data: bytes) -> Reply:
    """Decode the answer to ``request``."""
    match request:
        case GossipDigestSyn():
            return decode_ack(data, request.compact)
        case GossipDigestAck2():
            news = _parse(gossip_pb2.GossipDigestAck2Reply, data).news
            if news > limits.ENDPOINTS_MAX:
                refuse("invalid_field", f"news is {news}, at most {limits.ENDPOINTS_MAX} endpoint states fit a message")
            return GossipDigestAck2Reply(news)
        case EchoRequest():
            echo = _parse(gossip_pb2.EchoReply, data)
            heartbeat = number("heartbeat", echo.heartbeat, "invalid_heartbeat")
            age_ms = number("heartbeat_age_ms", echo.heartbeat_age_ms, "invalid_heartbeat")
            return EchoReply(_sender_in(echo), heartbeat, age_ms)
        case IndirectEchoRequest():
            return IndirectEchoReply(_sender_in(_parse(gossip_pb2.IndirectEchoReply, data)))


# --------------------------------------------------------------------------------------------------------- checks


def _parse(kind: type[_P], data: bytes) -> _P:
    if len(data) > limits.MESSAGE_BYTES_MAX:
        refuse("too_large", f"{len(data)} bytes, the limit is {limits.MESSAGE_BYTES_MAX}")
    try:
        return parse(kind, data)
    except DecodeError:
        raise PeerProtocolError("malformed", f"{len(data)} bytes are not a {kind.DESCRIPTOR.name}") from None


_WithSender = (
    gossip_pb2.GossipDigestSyn
    | gossip_pb2.GossipDigestAck
    | gossip_pb2.GossipDigestAck2
    | gossip_pb2.EchoRequest
    | gossip_pb2.EchoReply
    | gossip_pb2.IndirectEchoRequest
    | gossip_pb2.IndirectEchoReply
)


def _sender_in(message: _WithSender) -> Sender:
    if not message.HasField("sender"):
        refuse("malformed", "no sender")
    wire = message.sender
    name = wire.cluster_name
    if not 1 <= len(name.encode()) <= limits.CLUSTER_NAME_BYTES_MAX:
        refuse("invalid_field", f"cluster name must have 1 to {limits.CLUSTER_NAME_BYTES_MAX} bytes")
    if wire.protocol_version < 1:
        refuse("protocol_version", "no protocol version")
    generation = number("generation of the sender", wire.generation, "invalid_generation")
    return Sender(name, wire.protocol_version, endpoint_in(wire.endpoint), generation)


def _receiver_in(message: gossip_pb2.GossipDigestSyn | gossip_pb2.GossipDigestAck2) -> str:
    check_size("the host id of the receiver", len(message.receiver.encode()), limits.VALUE_BYTES_MAX)
    return message.receiver


def _endpoints(what: str, wire: Sequence[gossip_pb2.GossipDigest | gossip_pb2.EndpointState]) -> tuple[str, ...]:
    most = limits.STATES_PER_MESSAGE_MAX if what == "states" else limits.ENDPOINTS_MAX
    if len(wire) > most:
        refuse("too_large", f"{len(wire)} {what}, the limit is {most}")
    endpoints = tuple([endpoint_in(item.endpoint) for item in wire])
    if len(set(endpoints)) != len(endpoints):
        refuse("invalid_field", f"an endpoint occurs twice in {what}")
    return endpoints


def _column(what: str, values: Sequence[int], endpoints: tuple[str, ...], reason: str) -> Int64Column:
    """uint64 from the wire, as int64, once all of them are known to fit."""
    column = np.array(values, dtype=np.uint64)
    wrong = column >= limits.INTEGER_MAX
    if wrong.any():
        row = int(wrong.argmax())
        refuse(reason, f"{what} of {endpoints[row]} is {column[row]}, must be below 2**62")
    return column.astype(np.int64)


def _digests_in(what: str, wire: Sequence[gossip_pb2.GossipDigest]) -> DigestColumns:
    if not wire:
        return DigestColumns.empty()
    endpoints = _endpoints(what, wire)
    rows = list(wire)  # once: every step through a repeated field makes new objects
    generations = _column("generation", [digest.generation for digest in rows], endpoints, "invalid_generation")
    heartbeats = _column("heartbeat", [digest.heartbeat for digest in rows], endpoints, "invalid_heartbeat")
    versions = _column("states_version", [digest.states_version for digest in rows], endpoints, "invalid_field")
    ahead = (versions >> COUNTER_BITS) > heartbeats
    if ahead.any():
        row = int(ahead.argmax())
        refuse(
            "invalid_field",
            f"states_version {versions[row]} of {endpoints[row]} is later than its heartbeat {heartbeats[row]}",
        )
    return DigestColumns(endpoints, generations, heartbeats, versions)


def _suspicions_in(wire: Sequence[gossip_pb2.Suspicion]) -> tuple[Suspicion, ...]:
    if len(wire) > limits.SUSPICIONS_PER_MESSAGE_MAX:
        refuse("too_large", f"{len(wire)} suspicions, the limit is {limits.SUSPICIONS_PER_MESSAGE_MAX}")
    return tuple(
        Suspicion(
            endpoint_in(suspicion.endpoint),
            number("generation of a suspicion", suspicion.generation, "invalid_generation"),
            number("heartbeat of a suspicion", suspicion.heartbeat, "invalid_heartbeat"),
            endpoint_in(suspicion.observer),
        )
        for suspicion in wire
    )


def _states_in(wire: Sequence[gossip_pb2.EndpointState]) -> tuple[EndpointState, ...]:
    endpoints = _endpoints("states", wire)
    return tuple(_state_in(endpoint, state) for endpoint, state in zip(endpoints, wire, strict=True))


def _state_in(endpoint: str, wire: gossip_pb2.EndpointState) -> EndpointState:
    generation, heartbeat = wire.generation, wire.heartbeat
    if not 1 <= generation < limits.INTEGER_MAX:
        refuse("invalid_generation", f"generation of {endpoint} is {generation}, must be 1 to 2**62 - 1")
    if heartbeat >= limits.INTEGER_MAX:
        refuse("invalid_heartbeat", f"heartbeat of {endpoint} is {heartbeat}, must be below 2**62")
    if not limits.INTERVAL_MS_MIN <= wire.interval_ms <= limits.INTERVAL_MS_MAX:
        refuse(
            "invalid_field",
            f"interval_ms of {endpoint} is {wire.interval_ms}, must be "
            f"{limits.INTERVAL_MS_MIN} to {limits.INTERVAL_MS_MAX}",
        )
    # The first version that cannot have been published yet.
    version_end = min((heartbeat + 1) << COUNTER_BITS, limits.INTEGER_MAX)
    states_version, gc_version, from_version = wire.states_version, wire.gc_version, wire.from_version
    for what, version in (("states_version", states_version), ("gc_version", gc_version)):
        if version >= version_end:
            refuse("invalid_field", f"{what} {version} of {endpoint} is later than its heartbeat {heartbeat}")
    if from_version > states_version:
        refuse(
            "invalid_field", f"from_version {from_version} of {endpoint} is beyond its states_version {states_version}"
        )
    if wire.reset and from_version != 0:
        refuse("invalid_field", f"the whole state of {endpoint} begins at version {from_version}, not at 0")
    return EndpointState(
        endpoint=endpoint,
        generation=generation,
        interval_ms=wire.interval_ms,
        heartbeat=heartbeat,
        from_version=from_version,
        states_version=states_version,
        values=_values_in(endpoint, wire.values, from_version, version_end),
        gc_version=gc_version,
        reset=wire.reset,
    )


def _values_in(
    endpoint: str, wire: Sequence[gossip_pb2.Value], from_version: int, version_end: int
) -> tuple[tuple[str, VersionedValue], ...]:
    if len(wire) > limits.STATES_PER_ENDPOINT_MAX:
        refuse("too_large", f"{len(wire)} values of {endpoint}, the limit is {limits.STATES_PER_ENDPOINT_MAX}")
    values: dict[str, VersionedValue] = {}
    total_bytes = 0
    for item in wire:
        key, value, version = item.key, item.value, item.version
        if len(key) > limits.KEY_BYTES_MAX:
            refuse("too_large", f"key {quoted(key)} of {endpoint} has more than {limits.KEY_BYTES_MAX} bytes")
        if not is_key(key):
            refuse("invalid_field", f"{quoted(key)} of {endpoint} is not a key")
        if key in values:
            refuse("invalid_field", f"key {key} of {endpoint} occurs twice")
        value_bytes = len(value) if value.isascii() else len(value.encode())
        if value_bytes > limits.VALUE_BYTES_MAX:
            refuse("too_large", f"{key} of {endpoint} has {value_bytes} bytes, the limit is {limits.VALUE_BYTES_MAX}")
        if item.deleted and value:
            refuse("invalid_field", f"{key} of {endpoint} is deleted and has a value")
        if not from_version < version < version_end:
            refuse(
                "invalid_field",
                f"version {version} of {key} of {endpoint} is not after {from_version} and before {version_end}",
            )
        total_bytes += len(key) + value_bytes
        values[key] = VersionedValue(
            version, value, item.deleted, number("expires_at_ms", item.expires_at_ms, "invalid_field")
        )
    if total_bytes > limits.ENDPOINT_STATES_BYTES_MAX:
        refuse(
            "too_large",
            f"the states of {endpoint} have {total_bytes} bytes, the limit is {limits.ENDPOINT_STATES_BYTES_MAX}",
        )
    return tuple(values.items())
