"""Measure the overhead of TLS and of state signatures.

Usage: ``python -m benchmarks.tls [--json]``

``exchange`` is a complete digest exchange between two nodes of a steady-state cluster over an open connection,
alternately in plaintext and with TLS. It reports all bytes on the connection, the CPU time of both nodes, and the
median ratio. In ``join``, a node receives the signed or unsigned states of a 100-node cluster in one message. It
reports the message size and the CPU time to decode, verify and apply it. ``sign`` and ``check`` process a single state.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.common import Json, create_parser, format_table, print_result
from benchmarks.exchange import EnginePair
from benchmarks.relay import Relay
from benchmarks.states import build_snapshot
from gossiper.core.effects import RequestReceived
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.messages import GossipDigestAck2
from gossiper.core.versions import Now
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper.wire import codec
from gossiper.wire.signatures import StateSignatures
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls

ENDPOINTS: Final = 100
EXCHANGES_PER_TURN: Final = 100
VALUES: Final = {"STATUS": "NORMAL", "DC": "datacenter1", "RACK": "rack1", "RELEASE_VERSION": "1.0.0"}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--turns", type=int, default=15, help="batches of 100 exchanges (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        ca_directory = Path(directory)
        create_ca(ca_directory, "simulation")
        exchanges = asyncio.run(_measure_exchanges(ca_directory, options.turns))
        joins, per_state = _measure_joins(ca_directory, options.turns)
    ratio = {"bytes": exchanges["tls"]["bytes"] - exchanges["plain"]["bytes"], "cpu": exchanges.pop("ratio")}
    rows = [[f"exchange, {kind}", cost["bytes"], cost["microseconds"]] for kind, cost in exchanges.items()]
    rows += [[f"join, {kind}", cost["bytes"], cost["microseconds"]] for kind, cost in joins.items()]
    rows += [[f"{name} one state", per_state["bytes"], per_state[name]] for name in ("sign", "check")]
    text = (
        format_table(["", "bytes", "CPU, μs"], rows)
        + f"\n\nWith TLS, an exchange takes {ratio['cpu']:.2f} times the CPU time (the median of alternating turns)."
    )
    print_result({"exchange": exchanges, "ratio": ratio, "join": joins, "state": per_state}, text, as_json=options.json)


class _Transport(GrpcTransport):
    async def disconnect(self, peer: str) -> None:
        """Keep the connection open, even though the responder reports a synthetic endpoint instead of its address."""


async def _measure_exchanges(ca_directory: Path, turns: int) -> Json:
    snapshot = build_snapshot(ENDPOINTS)
    pair, endpoint = EnginePair(snapshot), snapshot["a"]["endpoint"]
    local_entry = next(row for row in snapshot["a"]["view"] if row["endpoint"] == endpoint)
    host_id = next(value["value"] for value in local_entry["values"] if value["key"] == "HOST_ID")
    hosts = ["127.0.0.1", endpoint.partition(":")[0]]
    runs: dict[str, Callable[[], Awaitable[None]]] = {}
    result: Json = {}
    transports: list[GrpcTransport] = []

    async def exchange(sender: GrpcTransport, destination: str) -> None:
        pair.reset()
        syn = pair.build_syn()
        for ack2 in pair.handle_reply(syn, await sender.send(destination, syn, 10.0)):
            await sender.send(destination, ack2, 10.0)

    for kind in "plain", "tls":
        transport_pair = []
        for name in "a", "b":
            if kind == "tls":
                issue_certificate(ca_directory, ca_directory / name, "node", name=host_id, hosts=hosts)
            tls = Tls(ca_directory / name) if kind == "tls" else None
            transport_pair.append(_Transport("127.0.0.1:0", metrics=GossipMetrics(), tls=tls))
        transports += transport_pair
        _, server = [await transport.start(pair.handle_request) for transport in transport_pair]
        relay = Relay()
        relay_endpoint = await relay.start(partial(asyncio.open_connection, *server.split(":")))
        await exchange(transport_pair[0], relay_endpoint)
        before = relay.bytes_sent + relay.bytes_received
        for _ in range(EXCHANGES_PER_TURN):
            await exchange(transport_pair[0], relay_endpoint)
        result[kind] = {"bytes": (relay.bytes_sent + relay.bytes_received - before) // EXCHANGES_PER_TURN}
        runs[kind] = partial(exchange, transport_pair[0], server)
    times: dict[str, list[float]] = {kind: [] for kind in runs}
    for _ in range(turns):
        for kind, run in runs.items():
            start_time = time.process_time()
            for _ in range(EXCHANGES_PER_TURN):
                await run()
            times[kind].append((time.process_time() - start_time) / EXCHANGES_PER_TURN * 1e6)
    for kind, samples in times.items():
        result[kind]["microseconds"] = statistics.median(samples)
    for transport in transports:
        await transport.stop(0.0)
    result["ratio"] = statistics.median(b / a for a, b in zip(times["plain"], times["tls"], strict=True))
    return result


def _measure_joins(ca_directory: Path, turns: int) -> tuple[Json, Json]:
    now = Now(1e6, time.time())
    signatures = []
    for number in range(ENDPOINTS):
        host = f"10.0.0.{number}"
        issue_certificate(ca_directory, ca_directory / host, "node", name=f"host-{number}", hosts=[host])
        signatures.append(StateSignatures(Tls(ca_directory / host)))

    def create_engine(number: int, *, is_signed: bool) -> GossipEngine:
        config = EngineConfig(
            cluster_name="simulation",
            endpoint=f"10.0.0.{number}:7000",
            interval_ms=1000,
            signatures=signatures[number] if is_signed else None,
        )
        values = VALUES | {"HOST_ID": f"host-{number}"}
        return GossipEngine(config, generation=int(now.wall), values=values, rng=Random(number), now=now)

    joins: Json = {}
    for kind, is_signed in ("plain", False), ("signed", True):
        engines = [create_engine(number, is_signed=is_signed).state for number in range(ENDPOINTS)]
        states = tuple(engine.table.build_state(engine.local_slot, 0) for engine in engines[1:])
        data = codec.encode(GossipDigestAck2(engines[1].sender, states))
        times = []
        for _ in range(turns):
            newcomer = create_engine(0, is_signed=is_signed)
            start_time = time.process_time()
            newcomer.handle(RequestReceived(codec.decode_ack2(data)), now)
            times.append((time.process_time() - start_time) * 1e6)
            assert len(newcomer.state.table) == ENDPOINTS
        joins[kind] = {"bytes": len(data), "microseconds": statistics.median(times)}
    per_state = {"bytes": (joins["signed"]["bytes"] - joins["plain"]["bytes"]) // len(states)}
    for name, run in ("sign", signatures[0].sign), ("check", signatures[0].find_error):
        start_time = time.process_time()
        for _ in range(1000):
            run(states[0])
        per_state[name] = (time.process_time() - start_time) * 1e3
    return joins, per_state


if __name__ == "__main__":
    main()
