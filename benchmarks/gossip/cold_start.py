"""Measure the cold start of 1,000 members, and then the same cluster in its steady state.

Usage: ``python -m benchmarks.gossip.cold_start [--nodes N] [--json]``

Complete members run in virtual time with default settings. All start within one second through the public API, with
the same three seeds. The benchmark counts the requests that each member sends, and the peers that it connects to,
until all consider all alive. Open connections are counted in both directions, from 30 s after that.

After a minute of idling it counts the bytes of all messages, including heartbeats, without transport overhead. Then
members publish changes, and finally some hosts fail. The times are those of the last member.
"""

import asyncio
import logging
import statistics
import time
from collections import Counter, defaultdict
from itertools import chain
from typing import Final

from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.members import WAIT_SECONDS_MAX, ObservedCluster
from gossiper.testing import run
from peerkit.rpc.fake_network import Crossing, Fault

SEEDS: Final = 3
#: The time after convergence in which members stop polling, and close the connections of the start.
CLOSING_SECONDS: Final = 30
IDLE_SECONDS: Final = 60
#: A multiple of the periods at which an idle member exchanges digests and renews its heartbeat stream.
STEADY_SECONDS: Final = 30
#: The time between host failures. It lets each detection finish, and puts each at a different phase of a round.
CRASH_INTERVAL_SECONDS: Final = 6.37
ROW_TITLES: Final = {
    "start_seconds": "start until all views are complete, s",
    "requests_mean": "requests of a member until then: mean",
    "requests_max": "requests of a member until then: max",
    "connections_mean": "peers that a member connected to until then: mean",
    "connections_max": "peers that a member connected to until then: max",
    "open_connections_max": "open connections of a member afterward, in and out: max",
    "exchange_bytes": "steady exchange, bytes",
    "bytes_per_second": "bytes per member and second, with heartbeats",
    "requests_per_second": "requests per member and second",
    "change_median_seconds": "change received by all: median, s",
    "change_max_seconds": "change received by all: max, s",
    "dead_host_median_seconds": "failed host detected by all: median, s",
    "dead_host_max_seconds": "failed host detected by all: max, s",
    "healthy_convicted": "healthy members convicted",
}


class _Traffic:
    """The messages of some period."""

    def __init__(self) -> None:
        self.requests_by_member: Counter[str] = Counter()
        self.requests_by_method: Counter[str] = Counter()
        self.bytes_by_method: Counter[str] = Counter()
        self.called_peers: dict[str, set[str]] = defaultdict(set)

    def count(self, message: Crossing) -> None:
        self.bytes_by_method[message.method] += len(message.data)
        if message.is_request:
            self.requests_by_member[message.origin] += 1
            self.requests_by_method[message.method] += 1
            self.called_peers[message.origin].add(message.destination)


class _CountingCluster(ObservedCluster):
    def __init__(self, seeds: tuple[str, ...]) -> None:
        super().__init__(seeds=seeds)
        self.traffic = _Traffic()

    def _choose_fault(self, message: Crossing) -> Fault:
        self.traffic.count(message)
        return super()._choose_fault(message)


async def measure(nodes: int, changes: int, crashes: int) -> Json:
    """Start a cluster of ``nodes`` members, and return the figures in ``ROW_TITLES``."""
    endpoints = [f"10.0.{number // 250}.{number % 250 + 1}:7000" for number in range(nodes)]
    result: Json = {"nodes": nodes}

    def record(values: Json) -> None:
        log_progress(f"after {time.process_time():.0f} s of CPU time: {values}")
        result.update(values)

    async with _CountingCluster(tuple(endpoints[:SEEDS])) as cluster:
        record(await _measure_start(cluster, endpoints))
        record(await _measure_steady_state(cluster))
        seconds = await cluster.measure_changes(changes)
        record({"change_median_seconds": statistics.median(seconds), "change_max_seconds": max(seconds)})
        seconds = await cluster.measure_crashes(crashes, CRASH_INTERVAL_SECONDS)
        record({"dead_host_median_seconds": statistics.median(seconds), "dead_host_max_seconds": max(seconds)})
        return result | {"healthy_convicted": len(cluster.falsely_convicted)}


async def _measure_start(cluster: _CountingCluster, endpoints: list[str]) -> Json:
    nodes, start_time = len(endpoints), cluster.now()

    async def start_member(number: int) -> None:
        await asyncio.sleep(number / nodes)
        cluster.observe(await cluster.start_node(endpoints[number]))

    await asyncio.gather(*map(start_member, range(nodes)))
    await cluster.wait_until(
        lambda: all(len(cluster.alive_peers[endpoint]) == nodes - 1 for endpoint in endpoints), WAIT_SECONDS_MAX
    )
    traffic = cluster.traffic
    connections = [len(peers) for peers in traffic.called_peers.values()]
    return {
        "start_seconds": cluster.now() - start_time,
        "requests_mean": traffic.requests_by_member.total() / nodes,
        "requests_max": max(traffic.requests_by_member.values()),
        "connections_mean": sum(connections) / nodes,
        "connections_max": max(connections),
        "start_requests_by_method": dict(traffic.requests_by_method),
    }


async def _measure_steady_state(cluster: _CountingCluster) -> Json:
    await asyncio.sleep(CLOSING_SECONDS)
    open_connections_max = 0
    for second in range(CLOSING_SECONDS, IDLE_SECONDS + STEADY_SECONDS):
        if second == IDLE_SECONDS:
            cluster.traffic = _Traffic()
        counts = Counter(chain.from_iterable(cluster.network.connections))
        open_connections_max = max(open_connections_max, *counts.values())
        await asyncio.sleep(1.0)
    requests, sizes = cluster.traffic.requests_by_method, cluster.traffic.bytes_by_method
    member_seconds = len(cluster.members) * STEADY_SECONDS
    return {
        "open_connections_max": open_connections_max,
        "exchange_bytes": (sizes["syn"] + sizes["ack2"]) / requests["syn"],
        "bytes_per_second": sizes.total() / member_seconds,
        "requests_per_second": requests.total() / member_seconds,
        "bytes_per_second_by_method": {method: size / member_seconds for method, size in sizes.items()},
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=1000, help="cluster size (default: %(default)s)")
    parser.add_argument("--changes", type=int, default=15, help="number of changes to publish (default: %(default)s)")
    parser.add_argument("--crashes", type=int, default=5, help="number of hosts that fail (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member logs every failure.
    result = run(measure(options.nodes, options.changes, options.crashes))
    text = format_table([f"{options.nodes:,} members", ""], [[title, result[key]] for key, title in ROW_TITLES.items()])
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
