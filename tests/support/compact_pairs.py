"""Helpers that build pairs of engines with preloaded state and run digest exchanges through the real codec."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from random import Random

from gossiper.core.effects import Count, ReplyReceived, RequestReceived, RoundDue, Send, SendReply
from gossiper.core.engine import CAPABILITIES, EngineConfig, GossipEngine
from gossiper.core.exchange.census import Census, compute_cut
from gossiper.core.messages import (
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Sender,
    VersionedValue,
)
from gossiper.core.versions import Now, version_of
from gossiper.wire import codec

WALL = 1_700_000_000.0
MONOTONIC = 10_000_000.0
NOW = Now(MONOTONIC, WALL)
AS_OF_MS = round(WALL * 1000)
A, B = "10.0.0.1:7000", "10.0.0.2:7000"
CUT_MS = compute_cut(AS_OF_MS, 1000)


def make_endpoint(number: int) -> str:
    return f"10.1.{number // 250}.{number % 250 + 1}:7000"


def make_host_id(number: int) -> str:
    return f"22222222-8b86-4d01-b42d-{number:012}"


def time_after(seconds: float) -> Now:
    """Return the time ``seconds`` after ``NOW``."""
    return Now(MONOTONIC + seconds, WALL + seconds)


def make_engine(
    endpoint: str,
    *,
    age_seconds: int = 1000,
    capabilities: str = CAPABILITIES,
    interval_ms: int = 1000,
    wall_offset_seconds: float = 0.0,
) -> GossipEngine:
    """Build an engine that started ``age_seconds`` ago and whose wall clock is off by ``wall_offset_seconds``."""
    wall = WALL + wall_offset_seconds
    node = GossipEngine(
        EngineConfig(cluster_name="c", endpoint=endpoint, interval_ms=interval_ms),
        generation=int(wall) - age_seconds,
        values={
            "STATUS": "NORMAL",
            "HOST_ID": f"11111111-8b86-4d01-b42d-{endpoint.split(':', maxsplit=1)[0].replace('.', ''):>012}",
            "CAPABILITIES": capabilities,
        },
        rng=Random(1),
        now=Now(MONOTONIC - age_seconds, wall - age_seconds),
    )
    node.handle(RoundDue(), Now(MONOTONIC, wall))
    return node


def make_state(
    number: int,
    *,
    age_seconds: int = 1000,
    heartbeat: int | None = None,
    values: Iterable[tuple[str, str]] = (),
    tick: int = 1,
    endpoint: str | None = None,
    generation: int | None = None,
    ids: int | None = None,
) -> EndpointState:
    """Build the full state of endpoint ``number``, with all values published at ``tick``."""
    version = version_of(tick, 0)
    all_values = {"STATUS": "NORMAL", "HOST_ID": make_host_id(number if ids is None else ids), **dict(values)}
    return EndpointState(
        endpoint=endpoint or make_endpoint(number),
        generation=int(WALL) - age_seconds if generation is None else generation,
        interval_ms=1000,
        heartbeat=max(tick, age_seconds) if heartbeat is None else heartbeat,
        from_version=0,
        states_version=version,
        values=tuple((key, VersionedValue(version, text)) for key, text in all_values.items()),
    )


def push_states(node: GossipEngine, states: Iterable[EndpointState], now: Now = NOW, *, batch_size: int = 1) -> None:
    """Push ``states`` to ``node`` from a third party, ``batch_size`` per message, and confirm all endpoints."""
    sender, table = Sender("c", 2, "10.9.9.9:7000", 1), node.state.table
    for batch in batched(states, batch_size):
        node.handle(RequestReceived(GossipDigestAck2(sender, batch)), now)
        table.is_confirmed[table.used_slots()] = True


def batched(states: Iterable[EndpointState], size: int) -> Iterator[tuple[EndpointState, ...]]:
    """Yield tuples of up to ``size`` states, like ``itertools.batched`` in Python 3.12."""
    remaining = iter(states)
    while batch := tuple(islice(remaining, size)):
        yield batch


def introduce(one: GossipEngine, other: GossipEngine, now: Now = NOW) -> None:
    """Give each engine the full state of the other."""
    for source, target in ((one, other), (other, one)):
        table, slot = source.state.table, source.state.local_slot
        values = tuple(table.states[slot].items())
        version, heartbeat = int(table.states_version[slot]), int(table.heartbeat[slot])
        interval_ms = int(table.interval_ms[slot])
        full_state = EndpointState(
            source.config.endpoint, source.generation, interval_ms, heartbeat, 0, version, values
        )
        push_states(target, [full_state], now)


def make_pair(
    size: int, *, interval_ms: int = 1000, heartbeat_of: Callable[[int], int | None] = lambda _: None
) -> tuple[GossipEngine, GossipEngine]:
    """Build two engines that know each other and the same ``size`` other endpoints.

    ``heartbeat_of`` maps an endpoint's number to its heartbeat, or to None for the heartbeat that its age implies.
    """
    nodes = make_engine(A, interval_ms=interval_ms), make_engine(B, interval_ms=interval_ms)
    for node in nodes:
        push_states(
            node,
            [make_state(number, heartbeat=heartbeat_of(number)) for number in range(size)],
            batch_size=500 if size > 999 else 1,
        )
    introduce(*nodes)
    return nodes


def build_first_syn(node: GossipEngine, peer: str = B, now: Now = NOW, *, plain: bool = False) -> GossipDigestSyn:
    node.state.now = now
    return node._digests.build_plain_syn() if plain else node._digests.build_syn(peer)


def get_census(node: GossipEngine, cut_ms: int = CUT_MS) -> Census:
    return node._digests._censuses.get(cut_ms)


ExchangeMessage = GossipDigestSyn | GossipDigestAck | GossipDigestAck2


@dataclass
class ExchangeResult:
    """The messages, encoded sizes and counter increments of one digest exchange."""

    kind: str = ""
    messages: list[ExchangeMessage] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    counts: dict[tuple[str, str], int] = field(default_factory=dict)

    @property
    def forms(self) -> list[str]:
        """The name of each message, with the suffix "c" if the message is compact."""
        names = {GossipDigestSyn: "syn", GossipDigestAck: "ack", GossipDigestAck2: "ack2"}
        return [
            names[type(message)] + ("c" if getattr(message, "compact", None) is not None else "")
            for message in self.messages
        ]


def run_exchange(
    one: GossipEngine,
    other: GossipEngine,
    now: Now = NOW,
    *,
    syn: GossipDigestSyn | None = None,
    ack_hook: Callable[[GossipDigestAck], GossipDigestAck | None] = lambda ack: ack,
    other_now: Now | None = None,
    later: Now | None = None,
) -> ExchangeResult:
    """Run a complete exchange from ``one`` to ``other`` through the codec, including all follow-up messages.

    ``ack_hook`` modifies each ACK, or drops it by returning None. ``syn`` replaces the initiator's first SYN.
    ``other_now`` is the responder's time, and ``later`` is the initiator's time when the replies arrive.
    """
    result = ExchangeResult()
    peer = other.config.endpoint
    pending: list[GossipDigestSyn | GossipDigestAck2] = [build_first_syn(one, peer, now) if syn is None else syn]
    for _ in range(8):
        if not pending:
            return result
        request = pending.pop(0)
        data = codec.encode(request)
        result.messages.append(request)
        result.sizes.append(len(data))
        decode = codec.decode_ack2 if isinstance(request, GossipDigestAck2) else codec.decode_syn
        effects = other.handle(RequestReceived(decode(data)), other_now or now)
        _record_counts(result, effects)
        reply_data = codec.encode(next(effect.reply for effect in effects if isinstance(effect, SendReply)))
        reply = codec.decode_reply_to(request, reply_data)
        if isinstance(reply, GossipDigestAck):
            changed = ack_hook(reply)
            if changed is None:
                continue
            reply = changed
            result.messages.append(reply)
            result.sizes.append(len(reply_data))
        effects = one.handle(ReplyReceived(peer, request, reply), later or now)
        _record_counts(result, effects)
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.request, GossipDigestSyn | GossipDigestAck2):
                is_push = isinstance(effect.request, GossipDigestAck2) and isinstance(request, GossipDigestAck2)
                if effect.peer == peer and not is_push:
                    pending.append(effect.request)
    raise AssertionError("the exchange did not finish within 8 requests")


def _record_counts(result: ExchangeResult, effects: Iterable[object]) -> None:
    for effect in effects:
        if isinstance(effect, Count):
            key = (effect.name, effect.label)
            result.counts[key] = result.counts.get(key, 0) + effect.amount
            if effect.name == "gossiper_exchanges_total":
                result.kind = result.kind or effect.label


KnownStates = dict[str, tuple[int, int, int, dict[str, VersionedValue]]]


def get_known_states(node: GossipEngine) -> KnownStates:
    """Return the generation, heartbeat, states_version and values that ``node`` holds for each endpoint."""
    table = node.state.table
    return {
        table.get_endpoint(slot): (
            int(table.generation[slot]),
            int(table.heartbeat[slot]),
            int(table.states_version[slot]),
            dict(table.states[slot]),
        )
        for slot in map(int, table.used_slots())
    }


def make_restarted_state(state: EndpointState, *, age_seconds: int) -> EndpointState:
    """Return the state that the endpoint would have if it had restarted ``age_seconds`` ago."""
    return replace(state, generation=int(WALL) - age_seconds, heartbeat=max(1, age_seconds))
