"""Compare the bytes and CPU time of a digest exchange with those of Cassandra, chitchat and memberlist.

Usage: ``python -m benchmarks.exchange [--endpoints N,...] [--rounds N] [--without-peers] [--json]``

Every library gets the same two nodes (see ``benchmarks/states.py``), which exchange messages until they agree. Bytes
are the size of all those messages, without transport overhead. CPU time covers both nodes. For gossiper, that is the
first SYN, encoding, validation and all of ``GossipEngine.handle``. ``benchmarks/peers/__init__.py`` lists the tools
that the other libraries require.
"""

from __future__ import annotations

import gc
import json
import statistics
import tempfile
import time
from collections import defaultdict
from itertools import product
from pathlib import Path
from typing import Final

from benchmarks.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.engines import create_engine, create_exchange, overwrite_state
from benchmarks.peers import CASSANDRA, CHITCHAT, MEMBERLIST, Peer, skip_if_unavailable
from benchmarks.states import Difference, build_snapshot, parse_state
from gossiper.core.detection.watches import WATCH_HEARTBEATS
from gossiper.core.exchange.rounds import IDLE_ROUNDS
from gossiper.core.model.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.model.messages import GossipDigestAck2, GossipDigestSyn, Heartbeat, Request, WatchRequest
from gossiper.core.model.versions import Now
from gossiper.wire import codec

MONITORS: Final = "gossiper, monitors"
HEARTBEATS: Final = "gossiper, heartbeats"
#: The value of ``failure_detection`` for each of gossiper's rows.
MODES: Final = {MONITORS: "monitors", HEARTBEATS: "heartbeats"}
#: The program for chitchat passes the heartbeats in one datagram, which limits the size of the cluster.
OTHER_PEERS_ENDPOINTS_MAX: Final = 1000
#: An exchange is repeated until it has used this much CPU time, within the range of repetitions.
SAMPLE_SECONDS: Final = 0.3
REPETITIONS_MIN: Final = 3
REPETITIONS_MAX: Final = 300
CALLS_MAX: Final = 1000
FOOTNOTE: Final = (
    "† Not like with like: monitors do not gossip heartbeats, so these nodes have nothing to exchange. "
    "The last table includes their heartbeat streams."
)


class EnginePair:
    """An initiator and a responder, initialized from a snapshot made by ``benchmarks.states``."""

    def __init__(self, snapshot: Json, failure_detection: str) -> None:
        self._now = Now(1e6, snapshot["as_of_ms"] / 1000)
        views = [[parse_state(entry) for entry in snapshot[side]["view"]] for side in "ab"]
        self._initiator, self._responder = (
            create_engine(snapshot[side]["endpoint"], view, self._now, failure_detection)
            for side, view in zip("ab", views, strict=True)
        )
        self._exchange = create_exchange(self._initiator)
        self._differing_states = [(a, b) for a, b in zip(*views, strict=True) if a != b]

    def reset(self) -> None:
        """Undo the last exchange."""
        for a, b in self._differing_states:
            overwrite_state(self._initiator.state.table, a)
            overwrite_state(self._responder.state.table, b)

    def synchronize(self) -> list[int]:
        """Exchange messages until the checksums are equal, and return the bytes of each call with its reply."""
        sizes: list[int] = []
        requests: list[Request] = [self._exchange.build_syn()]
        while requests:
            assert len(sizes) < CALLS_MAX, "the nodes do not converge"
            size, next_requests = self._call(requests.pop(0))
            sizes.append(size)
            requests += next_requests
            # States that did not fit into an ACK2 wait for the next round.
            if not requests and self._initiator.state.table.checksum != self._responder.state.table.checksum:
                requests.append(self._exchange.build_syn())
        return sizes

    def _call(self, request: Request) -> tuple[int, list[Request]]:
        """Make one call. Return its bytes, and the requests with which the initiator continues the exchange."""
        data = codec.encode(request)
        effects = self._responder.handle(RequestReceived(codec.DECODERS[codec.KINDS[type(request)]](data)), self._now)
        reply_data = codec.encode(next(effect.reply for effect in effects if isinstance(effect, SendReply)))
        event = ReplyReceived(self._responder.state.endpoint, request, codec.decode_reply_to(request, reply_data))
        sent = [effect.request for effect in self._initiator.handle(event, self._now) if isinstance(effect, Send)]
        return len(data) + len(reply_data), [x for x in sent if isinstance(x, GossipDigestSyn | GossipDigestAck2)]

    def is_converged(self) -> bool:
        """Return True if both nodes have the same digests. Those include heartbeats only if they are gossiped."""
        a, b = ({member.build_digest() for member in node.state.table} for node in (self._initiator, self._responder))
        return a == b

    def measure_stream_bytes(self) -> float:
        """Return the bytes per interval of the stream on which one node watches the other, including its renewal."""
        watcher, member = self._initiator.state, self._responder.state
        request = WatchRequest(watcher.sender, member.table.local.generation, WATCH_HEARTBEATS)
        heartbeat = Heartbeat(member.sender, member.table.local.heartbeat)
        return (len(codec.encode(request)) + (WATCH_HEARTBEATS + 1) * len(codec.encode(heartbeat))) / WATCH_HEARTBEATS


def measure_gossiper(snapshot: Json, failure_detection: str) -> Json:
    """Return the bytes, the calls and the median CPU time with which the nodes of ``snapshot`` synchronize."""
    pair = EnginePair(snapshot, failure_detection)
    sizes = pair.synchronize()
    assert pair.is_converged()
    gc.collect()
    times: list[float] = []
    while len(times) < REPETITIONS_MIN or (len(times) < REPETITIONS_MAX and sum(times) < SAMPLE_SECONDS):
        pair.reset()
        start_time = time.process_time()
        pair.synchronize()
        times.append(time.process_time() - start_time)
    cost = {"bytes": sum(sizes), "calls": len(sizes), "cpu_us": statistics.median(times) * 1e6}
    return cost | {"stream_bytes": pair.measure_stream_bytes()} if failure_detection == "monitors" else cost


def measure_case(endpoints: int, difference: Difference, peers: list[Peer], path: Path) -> dict[str, Json]:
    """Return the cost of one case for gossiper's modes and for ``peers``, by title. ``path`` is a scratch file."""
    log_progress(f"{endpoints:,} endpoints, {difference}")
    snapshot = build_snapshot(endpoints, difference)
    path.write_text(json.dumps(snapshot))
    costs = {title: measure_gossiper(snapshot, mode) for title, mode in MODES.items()}
    for peer in peers:
        if peer is CASSANDRA:
            costs[peer.title] = peer.run(path)
        elif difference is Difference.HEARTBEATS and endpoints <= OTHER_PEERS_ENDPOINTS_MAX:
            variants = peer.run(path)
            for name, cost in variants.items():
                costs[f"{peer.title} ({name})" if len(variants) > 1 else peer.title] = cost
    return costs


def measure(sizes: list[int], rounds: int, candidates: list[Peer]) -> list[Json]:
    """Return the median cost for each library, difference and cluster size. The libraries take turns."""
    peers = []
    for peer in candidates:
        with skip_if_unavailable(peer):
            peer.build()
            peers.append(peer)
    samples: dict[tuple[Difference, str, int], list[Json]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        for endpoints, difference, _ in product(sizes, Difference, range(rounds)):
            for title, cost in measure_case(endpoints, difference, peers, Path(directory) / "state.json").items():
                samples[difference, title, endpoints].append(cost)
    return [
        {"difference": difference.value, "peer": title, "endpoints": endpoints}
        | {key: statistics.median_low(run[key] for run in runs) for key in runs[0]}
        for (difference, title, endpoints), runs in samples.items()
    ]


def compute_idle_traffic(cases: list[Json]) -> list[Json]:
    """Return the bytes per member and second in an idle cluster, from the message sizes and each protocol's rates."""
    entries = []
    for case in cases:
        if (case["peer"], case["difference"]) == (MONITORS, Difference.NONE):
            entries.append(case | {"bytes_per_second": round(case["bytes"] / IDLE_ROUNDS + case["stream_bytes"])})
        elif case["peer"] in {HEARTBEATS, CASSANDRA.title} and case["difference"] == Difference.HEARTBEATS:
            entries.append(case | {"bytes_per_second": case["bytes"]})
    return entries


def format_result(cases: list[Json]) -> str:
    """Return the tables of bytes, CPU time, calls and idle traffic."""
    return "\n\n".join(
        (
            _format_cases(cases, "bytes until the nodes agree", "bytes"),
            _format_cases(cases, "CPU time of both nodes, μs", "cpu_us"),
            _format_cases(cases, "round trips", "calls"),
            FOOTNOTE,
            _format_cases(compute_idle_traffic(cases), "idle bytes per member and second", "bytes_per_second"),
        )
    )


def _format_cases(cases: list[Json], title: str, key: str) -> str:
    """Return a table with a column for each size, and a row for each difference and library that has ``key``."""
    sizes = sorted({case["endpoints"] for case in cases})
    cells: dict[str, dict[int, float]] = defaultdict(dict)
    for case in cases:
        is_unlike = (case["peer"], case["difference"]) == (MONITORS, Difference.HEARTBEATS)
        if key in case:
            cells[f"{case['difference']}: {case['peer']}{' †' if is_unlike else ''}"][case["endpoints"]] = case[key]
    rows = [[name, *(values.get(size, "-") for size in sizes)] for name, values in cells.items()]
    return format_table([title, *(f"{size:,} members" for size in sizes)], rows)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--endpoints", type=parse_numbers, default="10,100,1000,10000", help="cluster sizes (default: %(default)s)")
    add("--rounds", type=int, default=3, help="turns of each library (default: %(default)s)")
    add("--without-peers", action="store_true", help="measure only gossiper")
    options = parser.parse_args()
    peers = [] if options.without_peers else [CASSANDRA, CHITCHAT, MEMBERLIST]
    cases = measure(options.endpoints, options.rounds, peers)
    print_result({"cases": cases}, format_result(cases), as_json=options.json)


if __name__ == "__main__":
    main()
