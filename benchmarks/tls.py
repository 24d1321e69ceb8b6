"""What do TLS and signatures cost?

``python -m benchmarks.tls [--json]``. ``exchange``: a whole digest exchange of two nodes of a steady cluster over an
open connection, plain and with TLS in turns: all bytes on the connection, CPU of both sides, and the median ratio.
``join``: a node hears of 100 others at once, which do or do not sign what they publish: bytes of the message, and CPU
to decode, check and apply it. ``sign`` and ``check``: one state.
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

from benchmarks.common import Json, parser, show, table
from benchmarks.exchange import Pair
from benchmarks.relay import Relay
from benchmarks.states import state
from gossiper.core.effects import RequestReceived
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.messages import GossipDigestAck2
from gossiper.core.versions import Now
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper.wire import codec
from gossiper.wire.signatures import StateSignatures
from peerkit.tls.ca import issue, make_authority
from peerkit.tls.credentials import Tls

ENDPOINTS: Final = 100
EXCHANGES_PER_TURN: Final = 100
VALUES: Final = {"STATUS": "NORMAL", "DC": "datacenter1", "RACK": "rack1", "RELEASE_VERSION": "1.0.0"}


def main() -> None:
    """Entry point."""
    command = parser(__doc__)
    command.add_argument("--turns", type=int, default=15, help="of 100 exchanges each (default: %(default)s)")
    options = command.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        authority = Path(directory)
        make_authority(authority, "simulation")
        exchanges = asyncio.run(_exchanges(authority, options.turns))
        joins, one = _joins(authority, options.turns)
    ratio = {"bytes": exchanges["tls"]["bytes"] - exchanges["plain"]["bytes"], "cpu": exchanges.pop("ratio")}
    rows = [[f"exchange, {kind}", each["bytes"], each["microseconds"]] for kind, each in exchanges.items()]
    rows += [[f"join, {kind}", each["bytes"], each["microseconds"]] for kind, each in joins.items()]
    rows += [[f"{name} one state", one["bytes"], one[name]] for name in ("sign", "check")]
    text = table(["", "bytes", "CPU, us"], rows) + f"\n\nWith TLS an exchange takes {ratio['cpu']:.2f} times the CPU"
    show({"exchange": exchanges, "ratio": ratio, "join": joins, "state": one}, text, as_json=options.json)


class _Transport(GrpcTransport):
    async def disconnect(self, peer: str) -> None:
        """The node there goes by the name that it has in the state."""


async def _exchanges(authority: Path, turns: int) -> Json:
    known = state(ENDPOINTS)
    pair, endpoint = Pair(known), known["a"]["endpoint"]
    own = next(row for row in known["a"]["view"] if row["endpoint"] == endpoint)
    host_id = next(value["value"] for value in own["values"] if value["key"] == "HOST_ID")
    hosts = ["127.0.0.1", endpoint.partition(":")[0]]
    runs: dict[str, Callable[[], Awaitable[None]]] = {}
    result: Json = {}
    transports: list[GrpcTransport] = []

    async def exchange(sender: GrpcTransport, to: str) -> None:
        pair.reset()
        syn = pair.syn()
        for more in pair.take(syn, await sender.send(to, syn, 10.0)):
            await sender.send(to, more, 10.0)

    for kind in "plain", "tls":
        ends = []
        for name in "a", "b":
            if kind == "tls":
                issue(authority, authority / name, "node", name=host_id, hosts=hosts)
            tls = Tls(authority / name) if kind == "tls" else None
            ends.append(_Transport("127.0.0.1:0", metrics=GossipMetrics(), tls=tls))
        transports += ends
        _, server = [await end.start(pair.answer) for end in ends]
        relay = Relay()
        through = await relay.start(partial(asyncio.open_connection, *server.split(":")))
        await exchange(ends[0], through)
        before = relay.sent + relay.received
        for _ in range(EXCHANGES_PER_TURN):
            await exchange(ends[0], through)
        result[kind] = {"bytes": (relay.sent + relay.received - before) // EXCHANGES_PER_TURN}
        runs[kind] = partial(exchange, ends[0], server)
    times: dict[str, list[float]] = {kind: [] for kind in runs}
    for _ in range(turns):
        for kind, run in runs.items():
            began = time.process_time()
            for _ in range(EXCHANGES_PER_TURN):
                await run()
            times[kind].append((time.process_time() - began) / EXCHANGES_PER_TURN * 1e6)
    for kind, each in times.items():
        result[kind]["microseconds"] = statistics.median(each)
    for transport in transports:
        await transport.stop(0.0)
    result["ratio"] = statistics.median(b / a for a, b in zip(times["plain"], times["tls"], strict=True))
    return result


def _joins(authority: Path, turns: int) -> tuple[Json, Json]:
    now = Now(1e6, time.time())
    signatures = []
    for number in range(ENDPOINTS):
        host = f"10.0.0.{number}"
        issue(authority, authority / host, "node", name=f"host-{number}", hosts=[host])
        signatures.append(StateSignatures(Tls(authority / host)))

    def node(number: int, *, signs: bool) -> GossipEngine:
        config = EngineConfig(
            cluster_name="simulation",
            endpoint=f"10.0.0.{number}:7000",
            interval_ms=1000,
            signatures=signatures[number] if signs else None,
        )
        values = VALUES | {"HOST_ID": f"host-{number}"}
        return GossipEngine(config, generation=int(now.wall), values=values, rng=Random(number), now=now)

    joins: Json = {}
    for kind, signs in ("plain", False), ("signed", True):
        engines = [node(number, signs=signs).state for number in range(ENDPOINTS)]
        told = tuple(engine.table.endpoint_state(engine.local_row, 0) for engine in engines[1:])
        data = codec.encode(GossipDigestAck2(engines[1].sender, told))
        times = []
        for _ in range(turns):
            newcomer = node(0, signs=signs)
            began = time.process_time()
            newcomer.handle(RequestReceived(codec.decode_ack2(data)), now)
            times.append((time.process_time() - began) * 1e6)
            assert len(newcomer.state.table) == ENDPOINTS
        joins[kind] = {"bytes": len(data), "microseconds": statistics.median(times)}
    one = {"bytes": (joins["signed"]["bytes"] - joins["plain"]["bytes"]) // len(told)}
    for name, run in ("sign", signatures[0].sign), ("check", signatures[0].fault):
        began = time.process_time()
        for _ in range(1000):
            run(told[0])
        one[name] = (time.process_time() - began) * 1e3
    return joins, one


if __name__ == "__main__":
    main()
