"""Measure the overhead of TLS.

Usage: ``python -m benchmarks.tls [--json]``

``exchange`` is a complete digest exchange between two nodes of a steady-state cluster over an open connection,
alternately in plaintext and with TLS. It reports all bytes on the connection, the CPU time of both nodes, and the
median ratio.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.common import Json, create_parser, format_table, print_result
from benchmarks.exchange import EnginePair
from benchmarks.relay import Relay
from benchmarks.states import build_snapshot
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls

ENDPOINTS: Final = 100
EXCHANGES_PER_TURN: Final = 100


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--turns", type=int, default=15, help="batches of 100 exchanges (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        ca_directory = Path(directory)
        create_ca(ca_directory, "simulation")
        exchanges = asyncio.run(_measure_exchanges(ca_directory, options.turns))
    ratio = {"bytes": exchanges["tls"]["bytes"] - exchanges["plain"]["bytes"], "cpu": exchanges.pop("ratio")}
    rows = [[f"exchange, {kind}", cost["bytes"], cost["microseconds"]] for kind, cost in exchanges.items()]
    text = (
        format_table(["", "bytes", "CPU, μs"], rows)
        + f"\n\nWith TLS, an exchange takes {ratio['cpu']:.2f} times the CPU time (the median of alternating turns)."
    )
    print_result({"exchange": exchanges, "ratio": ratio}, text, as_json=options.json)


class _Transport(GrpcTransport):
    async def disconnect(self, peer: str) -> None:
        """Keep the connection open, even though the responder reports a synthetic endpoint instead of its address."""


async def _measure_exchanges(ca_directory: Path, turns: int) -> Json:
    pair = EnginePair(build_snapshot(ENDPOINTS))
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
                issue_certificate(ca_directory, ca_directory / name, "node", hosts=["127.0.0.1"])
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


if __name__ == "__main__":
    main()
