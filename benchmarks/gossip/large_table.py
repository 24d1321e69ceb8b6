"""Measure the CPU time and memory of one member in a cluster of 10 to 10,000 endpoints.

Usage: ``python -m benchmarks.gossip.large_table [--endpoints N,...] [--json]``

One complete member runs in virtual time and joins through the public API. A single engine with the full table plays
all other members: it answers exchanges and probes, streams heartbeats, and starts as many exchanges as the member does.
Each endpoint has eight values, none of which change.

CPU time is that of the member alone. It includes encoding and decoding, but not gRPC, which ``processes``
covers. The engine's part of it is the time in ``GossipEngine.handle``, which is measured in a second idle period.
Memory is what the member has allocated after joining, measured with ``tracemalloc`` in a separate run.
"""

import asyncio
import gc
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final
from unittest import mock

from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.support.engines import CLUSTER_NAME, add_members, count_sent_bytes, create_engine
from benchmarks.support.states import INTERVAL_MS, build_values, draw_age_seconds
from gossiper import AsyncGossiper, GossipConfig
from gossiper.core.model.effects import Send, SendReply
from gossiper.core.model.messages import (
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Heartbeat,
    Receipt,
    Reply,
    Request,
    Rumour,
    Sender,
    VersionedValue,
    WatchRequest,
)
from gossiper.core.model.versions import Now
from gossiper.engine import GossipEngine, NodeEffect, NodeEvent
from gossiper.metrics import GossipMetrics
from gossiper.testing import VirtualClock, run
from gossiper.transport.base import CallHandler, Handler, MessageCoder
from gossiper.wire import codec

MEMBER: Final = "127.255.0.1:7000"
LATENCY_SECONDS: Final = 0.003
JOIN_SECONDS_MAX: Final = 600.0
#: The time after joining in which the member backs off to its idle rate.
SETTLE_SECONDS: Final = 60.0
#: The time for which the idle member is measured.
IDLE_SECONDS: Final = 600
ROW_TITLES: Final = {
    "join_seconds": "joining, s",
    "join_cpu_seconds": "joining: CPU, s",
    "join_mb": "joining, with the next minute: MB before gzip",
    "join_gzip_mb": "the same as sent, MB",
    "idle_cpu_ms_per_second": "idle: CPU per second, ms",
    "idle_engine_ms_per_second": "idle: CPU per second in the engine, ms",
    "idle_bytes_per_second": "idle: bytes sent and received per second",
    "idle_exchanges_per_second": "idle: exchanges started and answered per second",
    "memory_mb": "memory, MB",
}


class _OtherMembers:
    """A transport behind which one engine plays ``count`` members."""

    call_handler: CallHandler | None = None

    def __init__(self, count: int, clock: Callable[[], Now]) -> None:
        self.totals: Counter[str] = Counter()
        self._clock = clock
        self._coder = MessageCoder(GossipMetrics())
        self._handler: Handler
        self._peer_seconds = 0.0
        rng, now = Random(1), clock()
        names = [f"127.{number >> 16}.{number >> 8 & 255}.{number & 255}:7000" for number in range(1, count + 1)]
        states = [_build_state(number, name, now, rng) for number, name in enumerate(names)]
        self.seed = names[0]
        engine = create_engine(self.seed, states, now)
        self._state, self._exchange = engine.state, engine.digests
        self._state.sender = replace(self._state.sender, reads_packed=False)  # These members keep no sessions.

    def read_member_seconds(self) -> float:
        """Return the CPU time of this process, without the time that it spent playing the other members."""
        return time.process_time() - self._peer_seconds

    @contextmanager
    def _play(self) -> Iterator[None]:
        start_time = time.process_time()
        self._state.table.now = self._clock()
        yield
        self._peer_seconds += time.process_time() - start_time

    def _build_sender(self, peer: str) -> Sender:
        member = self._state.table.get(peer)
        assert member is not None
        return replace(self._state.sender, endpoint=peer, generation=member.generation)

    def _build_heartbeat(self, peer: str) -> Heartbeat:
        sender = self._build_sender(peer)
        return Heartbeat(sender, int(self._clock().wall) - sender.generation)

    def answer(self, peer: str, kind: str, data: bytes) -> bytes:
        """Return the reply of ``peer`` to a request from the member."""
        with self._play():
            request = codec.DECODERS[kind](data)
            reply: Reply = Receipt()
            if isinstance(request, GossipDigestSyn):
                effects, _ = self._exchange.handle_syn(request, 0)
                ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
                assert isinstance(ack, GossipDigestAck)
                reply = replace(ack, sender=self._build_sender(peer))
                self.totals["exchanges"] += 1
            elif isinstance(request, EchoRequest):
                heartbeat = self._build_heartbeat(peer)
                reply = EchoReply(heartbeat.sender, heartbeat.heartbeat)
            elif isinstance(request, GossipDigestAck2 | Rumour):
                add_members(self._state, request.states)
            reply_data = codec.encode(reply)
            self.totals["gzip_bytes"] += count_sent_bytes(data) + count_sent_bytes(reply_data)
        self.totals["bytes"] += len(data) + len(reply_data)
        return reply_data

    def probe(self, generation: int) -> None:
        """Send the probe from which the member learns that it is reachable."""
        self._handler(EchoRequest(self._state.sender, generation))

    def start_exchange(self) -> None:
        """Run an exchange that another member starts."""
        with self._play():
            syn = self._exchange.build_short_syn()
            data = codec.encode(syn)
        reply_data = self._coder.handle_request(self._handler, "syn", data, self.seed)
        with self._play():
            ack = codec.decode_reply_to(syn, reply_data)
            assert isinstance(ack, GossipDigestAck)
            effects, _ = self._exchange.handle_ack(MEMBER, syn, ack, was_fast=True)
            assert not any(isinstance(effect, Send) for effect in effects), "an idle exchange took more than one call"
        self.totals.update(exchanges=1, bytes=len(data) + len(reply_data))

    async def call(self, peer: str, request: bytes, timeout_seconds: float) -> bytes:
        raise NotImplementedError

    async def start(self, handler: Handler) -> str:
        self._handler = handler
        return MEMBER

    async def send(self, peer: str, request: Request, timeout_seconds: float) -> Reply:  # noqa: ARG002 - never expires
        await asyncio.sleep(2 * LATENCY_SECONDS)
        return await self._coder.send(peer, request, partial(self._transmit, peer))

    async def _transmit(self, peer: str, kind: str, data: bytes) -> bytes:
        return self.answer(peer, kind, data)

    async def watch(
        self,
        peer: str,
        request: WatchRequest,
        on_heartbeat: Callable[[Heartbeat], None],
        timeout_seconds: float,  # noqa: ARG002 - never expires
    ) -> None:
        for index in range(request.count + 1):
            await asyncio.sleep(INTERVAL_MS / 1000 if index else 2 * LATENCY_SECONDS)
            on_heartbeat(self._build_heartbeat(peer))

    def send_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Discard the heartbeat."""

    async def disconnect(self, peer: str) -> None:
        """Do nothing, because there are no connections."""

    async def stop(self, grace_seconds: float) -> None:
        """Do nothing, because there is no listener."""


def _build_state(number: int, endpoint: str, now: Now, rng: Random) -> EndpointState:
    age = draw_age_seconds(rng)
    entries = build_values(number, endpoint, rng)
    values = tuple((entry["key"], VersionedValue(entry["version"], entry["value"])) for entry in entries)
    return EndpointState(endpoint, int(now.wall) - age, INTERVAL_MS, age, 0, entries[-1]["version"], values)


def _get_engine(member: AsyncGossiper) -> GossipEngine:
    return member._runner.engine  # noqa: SLF001 - the public API would build a view of every endpoint


async def _join(others: _OtherMembers, endpoints: int, clock: Callable[[], Now]) -> AsyncGossiper:
    config = GossipConfig(cluster_name=CLUSTER_NAME, listen=MEMBER, seeds=(others.seed,), random_seed=1)
    member = AsyncGossiper(config, transport=others, clock=clock)
    async with asyncio.timeout(JOIN_SECONDS_MAX):
        await member.start()
        others.probe(member.generation)
        while _count_alive(member) < endpoints:  # noqa: ASYNC110 - a subscription would add to the measured cost
            await asyncio.sleep(0.1)
    return member


def _count_alive(member: AsyncGossiper) -> int:
    return len(_get_engine(member).state.peers.live) + 1


async def _idle(others: _OtherMembers) -> None:
    for _ in range(IDLE_SECONDS):
        exchanges = others.totals["exchanges"]
        await asyncio.sleep(1.0)
        for _ in range(others.totals["exchanges"] - exchanges):
            others.start_exchange()


async def _measure_engine_seconds(engine: GossipEngine, others: _OtherMembers) -> float:
    """Return the CPU time that ``engine`` needs for an idle period."""
    handle, seconds = engine.handle, 0.0

    def handle_and_measure(event: NodeEvent, now: Now) -> list[NodeEffect]:
        nonlocal seconds
        start_time = time.process_time()
        effects = handle(event, now)
        seconds += time.process_time() - start_time
        return effects

    with mock.patch.object(engine, "handle", handle_and_measure):
        await _idle(others)
    return seconds


async def measure_cpu(endpoints: int) -> Json:
    """Return the figures of a join and of an idle member. This must run in virtual time."""
    clock = VirtualClock().now
    others = _OtherMembers(endpoints - 1, clock)
    gc.collect()
    gc.freeze()  # Otherwise the member would pay for scanning the table of the others.
    start_time, cpu_seconds = clock().monotonic, others.read_member_seconds()
    member = await _join(others, endpoints, clock)
    result = {
        "join_seconds": clock().monotonic - start_time,
        "join_cpu_seconds": others.read_member_seconds() - cpu_seconds,
    }
    await asyncio.sleep(SETTLE_SECONDS)  # A new member keeps polling for a while, which is part of its join.
    result |= {"join_mb": others.totals["bytes"] / 1e6, "join_gzip_mb": others.totals["gzip_bytes"] / 1e6}

    others.totals.clear()
    cpu_seconds = others.read_member_seconds()
    await _idle(others)
    result |= {
        "idle_cpu_ms_per_second": 1e3 * (others.read_member_seconds() - cpu_seconds) / IDLE_SECONDS,
        "idle_bytes_per_second": others.totals["bytes"] / IDLE_SECONDS,
        "idle_exchanges_per_second": others.totals["exchanges"] / IDLE_SECONDS,
    }
    result["idle_engine_ms_per_second"] = (
        1e3 * await _measure_engine_seconds(_get_engine(member), others) / IDLE_SECONDS
    )
    assert _count_alive(member) == endpoints, "the member has convicted a healthy endpoint"
    await member.abort()
    gc.unfreeze()
    return result


async def _measure_memory(endpoints: int) -> Json:
    clock = VirtualClock().now
    others = _OtherMembers(endpoints - 1, clock)
    tracemalloc.start()
    member = await _join(others, endpoints, clock)
    await asyncio.sleep(SETTLE_SECONDS)
    gc.collect()
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    await member.abort()
    return {"memory_mb": size / 1e6}


def measure(endpoints: int) -> Json:
    """Return the figures in ``ROW_TITLES`` for a table of ``endpoints`` endpoints, including the member's own."""
    log_progress(f"{endpoints} endpoints")
    return {"endpoints": endpoints, **run(measure_cpu(endpoints)), **run(_measure_memory(endpoints))}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument(
        "--endpoints", type=parse_numbers, default="10,100,1000,10000", help="table sizes (default: %(default)s)"
    )
    options = parser.parse_args()
    cases = [measure(endpoints) for endpoints in options.endpoints]
    header = ["one member", *(f"{case['endpoints']:,} endpoints" for case in cases)]
    rows = [[title, *(case[key] for case in cases)] for key, title in ROW_TITLES.items()]
    print_result({"cases": cases}, format_table(header, rows), as_json=options.json)


if __name__ == "__main__":
    main()
