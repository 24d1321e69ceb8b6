"""Fuzzes the decoder with mutations of messages that fit a running cluster, and passes what it accepts to an engine."""

import contextlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import accumulate, pairwise
from random import Random
from typing import Any, Final

import pytest
from effort import scale_for_soak
from engine_cluster import WALL, Cluster

from gossiper import limits
from gossiper.core.model import messages as m
from gossiper.core.model.application_states import MANAGED_KEYS
from gossiper.core.model.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.model.endpoints import canonical_endpoint
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec

TARGET, PEER = "10.0.0.0:7000", "10.0.0.1:7000"
IPV6_MEMBER, NAMED_MEMBER = "[fd00::1]:7000", "db.example:7001"
#: Accepted messages change the cluster, after which fewer of the others fit it.
INPUTS_PER_CLUSTER: Final = 300
NUMBERS: Final = [
    *(sign * (2**bits + step) for bits in (0, 4, 8, 16, 32, 58, 62) for step in (-1, 0, 1) for sign in (1, -1)),
    *(2**63 - 1, -(2**63), 2**64 - 1, int(WALL), int(WALL) + 86_000),
]
TEXTS: Final = [
    *(
        "",
        "x",
        "ü",
        "9",
        "x" * 257,
        "v" * 17_000,
        "10.0.0.1:0",
        "DB:1",
        "new:1",
        TARGET,
        PEER,
        IPV6_MEMBER,
        NAMED_MEMBER,
    ),
    *sorted(MANAGED_KEYS),
    *("NORMAL", "shutdown,true", "LEFT,1800000000000", "removed,x,1", f"host-{TARGET}"),
]


# -- inputs ------------------------------------------------------------------------------------------------------------


def make_cluster(seed: int, failure_detection: str) -> Cluster:
    cluster = Cluster(2, seed=seed, failure_detection=failure_detection)
    cluster.add(IPV6_MEMBER, values={"city": "Zürich"})
    cluster.add(NAMED_MEMBER, interval_ms=2000)
    cluster.run(6)
    return cluster


def list_syns(cluster: Cluster, endpoint: str) -> list[m.GossipDigestSyn]:
    exchange = cluster.engines[endpoint].digests
    return [
        exchange.build_short_syn(),
        replace(exchange.build_short_syn(needs_versions=True), checksum=1),
        exchange.build_digest_syn(),
        exchange.build_digest_syn(m.EndpointRange(IPV6_MEMBER, PEER), compares_values=True),
    ]


def list_messages(cluster: Cluster) -> list[m.Message]:
    """Return each kind of message that has columns or short versions, from ``PEER`` to ``TARGET``."""
    state, syns = cluster.engines[PEER].state, list_syns(cluster, PEER)
    sender, as_of_ms = state.sender, cluster.now.wall_ms
    digests = tuple(member.build_digest() for member in state.table)
    states = tuple(member.build_state() for member in state.table)
    values = (("x", m.VersionedValue(112, "1")), ("city", m.VersionedValue(113, "", deleted=True)))
    deltas = tuple(
        replace(full, heartbeat=7, from_version=full.states_version, states_version=113, values=values)
        for full in states
        if full.endpoint != TARGET
    )
    page = m.EndpointRange(NAMED_MEMBER, TARGET)
    return [
        *syns,
        replace(syns[2], sender=replace(sender, generation=m.STARTUP_GENERATION)),
        m.GossipDigestAck(sender, as_of_ms, requests=digests, states=deltas, heartbeats=syns[0].heartbeats),
        m.GossipDigestAck(sender, as_of_ms, states=states, deferred=page, dropped=digests[2:], rest_checksum=1),
        m.GossipDigestAck2(sender, states),
        m.Rumour(sender, deltas),
        m.Farewell(sender, state.table.local.build_state()),
        m.Removal(sender, cluster.engines[TARGET].state.table.local.build_state()),
    ]


def mutate_bytes(data: bytes, rng: Random) -> bytes:
    start = rng.randrange(len(data) + 1)
    end = start + rng.choice([0, 1, 1, 1, 4, len(data)])
    replacement = rng.choice([b"", rng.randbytes(1), rng.randbytes(1), rng.randbytes(4), data[start:end] * 2])
    return data[:start] + replacement + data[end:]


def list_fields(wire: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each field that is not a message, whether it is set or not, with the message that it belongs to."""
    for field in wire.DESCRIPTOR.fields:
        if field.message_type is None:
            yield wire, field
        elif field.name not in {"sender", "convictions", "user_events"} and wire.HasField(field.name):
            yield from list_fields(getattr(wire, field.name))


def mutate_field(wire: Any, rng: Random) -> None:
    owner, field = rng.choice(list(list_fields(wire)))
    value = getattr(owner, field.name)
    is_text = field.type == field.TYPE_STRING

    def choose(old: Any) -> Any:
        return rng.choice(TEXTS) if is_text else rng.choice([rng.choice(NUMBERS), old + rng.randint(-17, 17), old + 1])

    with contextlib.suppress(ValueError, OverflowError):  # The number does not fit the type of the field.
        if isinstance(value, int | str):
            setattr(owner, field.name, choose(value))
            return
        entries = list(value) or ["" if is_text else 0] * rng.choice([1, 3, 4])
        index = rng.randrange(len(entries))
        match rng.choice(["entry", "entry", "row", "row", "constant", "insert", "delete", "shuffle", "clear"]):
            case "row" if field.type == field.TYPE_SINT64:  # This changes one row, and not all rows after it.
                rows = list(accumulate(entries))
                rows[index] = choose(rows[index])
                entries = [row - previous for previous, row in pairwise([0, *rows])]
            case "constant":
                entries = [choose(entries[0])]
            case "insert":
                entries.insert(index, choose(entries[index]))
            case "delete":
                del entries[index]
            case "shuffle":
                rng.shuffle(entries)
            case "clear":
                entries = []
            case _:
                entries[index] = choose(entries[index])
        del value[:]
        value.extend(entries)


def mutate(message: m.Message, rng: Random) -> bytes:
    data, count = codec.encode(message), rng.choice([1, 1, 2, 3])
    if rng.random() < 0.3:
        for _ in range(count):
            data = mutate_bytes(data, rng)
        return data
    wire = getattr(gossip_pb2, type(message).__name__).FromString(data)
    for _ in range(count):
        mutate_field(wire, rng)
    return bytes(wire.SerializeToString())


# -- the invariants of wire.codec --------------------------------------------------------------------------------------


def check_numbers(*numbers: int) -> None:
    assert all(0 <= number < 2**62 for number in numbers)


def check_endpoints(endpoints: Iterable[str]) -> None:
    for endpoint in endpoints:
        assert canonical_endpoint(endpoint) == endpoint
        assert not endpoint.endswith(":0")


def check_rows(rows: tuple[m.GossipDigest, ...] | tuple[m.EndpointState, ...]) -> None:
    check_endpoints(row.endpoint for row in rows)
    assert len({row.endpoint for row in rows}) == len(rows) <= limits.STATES_PER_MESSAGE_MAX
    for row in rows:
        check_numbers(row.generation, row.states_version, row.verdict, row.heartbeat)


def check_state(state: m.EndpointState) -> None:
    versions = [value.version for _, value in state.values]
    check_numbers(state.from_version, state.gc_version, state.convicted_seconds, *versions)
    assert limits.INTERVAL_MS_MIN <= state.interval_ms <= limits.INTERVAL_MS_MAX
    assert max(state.states_version, state.gc_version, *versions) // 16 <= state.heartbeat
    assert state.from_version <= state.states_version
    assert len(dict(state.values)) == len(state.values) <= limits.STATES_PER_ENDPOINT_MAX
    for key, value in state.values:
        assert re.fullmatch(r"[a-z][\w.:/-]*|[A-Z][A-Z0-9_]*", key, re.ASCII)
        assert len(key) <= limits.KEY_BYTES_MAX
        assert value.version > state.from_version
        assert not (value.deleted and value.value)
    sizes = {key: len((key + value.value).encode()) for key, value in state.values}
    assert sum(sizes.values()) <= limits.ENDPOINT_STATES_BYTES_MAX
    metadata_keys = [key for key, value in state.values if key not in MANAGED_KEYS and not value.deleted]
    assert sum(sizes[key] for key in metadata_keys) <= limits.METADATA_BYTES_MAX


def check_invariants(message: Any) -> None:
    assert message.sender.protocol_version == m.PROTOCOL_VERSION
    check_endpoints([message.sender.endpoint])
    check_numbers(message.sender.generation, getattr(message, "as_of_ms", 0))
    for name in "page", "deferred":
        if (endpoints := getattr(message, name, None)) not in (None, m.ALL_ENDPOINTS):
            check_endpoints(endpoints or ())
    for name in "digests", "requests", "dropped", "states":
        check_rows(getattr(message, name, None) or ())
    if isinstance(message, m.Farewell | m.Removal):
        check_rows((message.state,))
        check_state(message.state)
    for state in getattr(message, "states", ()):
        check_state(state)


# -- the fuzzer --------------------------------------------------------------------------------------------------------


def decode(message_type: type[m.Message], data: bytes) -> Any:
    return (
        codec.decode(m.GossipDigestAck, data)
        if message_type is m.GossipDigestAck
        else codec.DECODERS[codec.KINDS[message_type]](data)
    )


def check_sent_messages(cluster: Cluster) -> None:
    """Check that no input has made an engine send a message that its peers reject or misread."""
    for effect in cluster.effects:
        sent = effect.request if isinstance(effect, Send) else effect.reply if isinstance(effect, SendReply) else None
        if isinstance(sent, m.GossipDigestSyn | m.GossipDigestAck | m.GossipDigestAck2 | m.Rumour):
            received = decode(type(sent), codec.encode(sent))
            for name in "digests", "requests", "states":
                assert getattr(received, name, None) == getattr(sent, name, None)
    cluster.effects.clear()


def fuzz(seed: int, failure_detection: str) -> Counter[str]:
    """Pass mutated messages to a new cluster, and return the number of inputs by outcome."""
    rng, outcomes = Random(f"{seed} {failure_detection}"), Counter[str]()
    cluster = make_cluster(seed, failure_detection)
    originals, syns = list_messages(cluster), list_syns(cluster, TARGET)
    for _ in range(INPUTS_PER_CLUSTER):
        original = rng.choice(originals)
        try:
            message = decode(type(original), mutate(original, rng))
        except PeerProtocolError as error:
            outcomes[error.reason] += 1
            continue
        check_invariants(message)
        assert decode(type(message), codec.encode(message)) == message
        if isinstance(message, m.GossipDigestAck):
            cluster.dispatch(TARGET, ReplyReceived(PEER, rng.choice(syns), message))
        else:
            try:
                cluster.dispatch(TARGET, RequestReceived(message))
            except PeerProtocolError:
                outcomes["rejected by the engine"] += 1
                continue
        outcomes["handled"] += 1
    cluster.run(3)
    check_sent_messages(cluster)
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("failure_detection", ["monitors", "heartbeats"])
@pytest.mark.parametrize("seed", range(scale_for_soak(3)))
def test_mutated_message_is_rejected_or_is_valid_and_handled(seed: int, failure_detection: str) -> None:
    outcomes = fuzz(seed, failure_detection)
    for outcome in "handled", "invalid_field", "malformed":
        assert outcomes[outcome] > INPUTS_PER_CLUSTER / 20, outcomes
