"""Compare the bytes and CPU time of a digest exchange with those of Cassandra, chitchat and memberlist.

Usage: ``python -m benchmarks.gossip.exchange [--endpoints N,...] [--rounds N] [--without-peers] [--json]``

Every library gets the same two nodes (see ``support/states.py``), which exchange messages until they agree. Bytes
are the size of all those messages, before the compression and the headers of the transport. CPU time covers both
nodes. For gossiper, that is the first SYN, encoding, validation and all of ``GossipEngine.handle``.
``benchmarks/peers/__init__.py`` lists the tools that the other libraries require.
"""

import json
import statistics
import tempfile
import time
from collections import defaultdict
from itertools import product
from pathlib import Path
from typing import Final

from benchmarks.peers import CASSANDRA, CHITCHAT, MEMBERLIST, Peer, skip_if_unavailable
from benchmarks.support.bare_exchange import time_bare_exchange
from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.support.engines import MODES, MONITORS, REPETITIONS, EnginePair, count_bytes
from benchmarks.support.states import Cluster, Difference, build_snapshot

#: The program for chitchat passes the heartbeats in one datagram, which limits the size of the cluster.
OTHER_PEERS_ENDPOINTS_MAX: Final = 1000
#: An exchange among more members than this takes seconds, so it is repeated less often.
LARGE_CLUSTER_MEMBERS: Final = 1000
LARGE_CLUSTER_REPETITIONS: Final = 3
FOOTNOTE: Final = "† Not like with like: monitors do not gossip heartbeats, so these nodes have nothing to exchange."


def measure_gossiper(snapshot: Json, failure_detection: str, *, has_floor: bool = False) -> Json:
    """Return the bytes, the calls and the median CPU time with which the nodes of ``snapshot`` synchronize."""
    pair = EnginePair(snapshot, failure_detection)
    messages, times, floors = pair.warm_up(snapshot), [], []
    is_large = len(snapshot["a"]["view"]) > LARGE_CLUSTER_MEMBERS
    for _ in range(LARGE_CLUSTER_REPETITIONS if is_large else REPETITIONS):
        pair.load(snapshot)
        start_time = time.process_time()
        pair.synchronize()
        times.append(time.process_time() - start_time)
        if has_floor:
            floors.append(time_bare_exchange(snapshot))
    result = {"bytes": count_bytes(messages), "calls": len(messages) // 2, "cpu_us": statistics.median(times) * 1e6}
    return result | ({"floor_cpu_us": statistics.median(floors) * 1e6} if floors else {})


def measure_case(endpoints: int, difference: Difference, peers: list[Peer], path: Path) -> dict[str, Json]:
    """Return the cost of one case for gossiper's modes and for ``peers``, by title. ``path`` is a scratch file."""
    log_progress(f"{endpoints:,} endpoints, {difference}")
    snapshot = build_snapshot(Cluster(endpoints), difference)
    path.write_text(json.dumps(snapshot))
    has_values = difference in {Difference.ONE_VALUE, Difference.ALL_VALUES}
    costs = {
        title: measure_gossiper(snapshot, mode, has_floor=has_values and title == MONITORS)
        for title, mode in MODES.items()
    }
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


def format_result(cases: list[Json]) -> str:
    """Return the tables of bytes, CPU time and calls."""
    return "\n\n".join(
        (
            _format_cases(cases, "bytes before gzip", "bytes"),
            _format_cases(cases, "CPU time of both nodes, μs", "cpu_us"),
            _format_cases(cases, "floor of that time, μs", "floor_cpu_us"),
            _format_cases(cases, "round trips", "calls"),
            FOOTNOTE,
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
