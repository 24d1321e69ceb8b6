"""Count the rows that a repair reads and the calls that it makes in a sharded cluster whose replicas are equal.

Usage: ``python -m benchmarks.kvstore.sharded_repair [--rows N] [--json]``

Six nodes with three copies of each row run in one process. One of them repairs only the partitions that it holds, so
it coordinates all of them. The stores and its transport do the counting. A last repair, with one row that differs,
shows that they count.
"""

import asyncio
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Final

from antientropy import RepairOptions, RepairState
from antientropy.sharding.core.versions import version_at
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.rows import build_row
from benchmarks.support.sharded_cluster import Cluster

NODES: Final = 6


async def count_repair(cluster: Cluster, name: str) -> Json:
    """Repair the first node's partitions, and return the rows that all nodes read and the calls to the busiest peer."""
    coordinator, transport = cluster.nodes[0], cluster.transports[0]
    transport.calls.clear()
    for store in cluster.stores:
        store.rows_read = 0
    service, keyspace = coordinator.engine, coordinator.keyspace
    # Without a selection, other nodes would coordinate the remaining partitions, and their calls would not be counted.
    held_ranges = tuple(part.token_range for part in service.membership.ranges(keyspace))
    last = await service.run(keyspace, RepairOptions(token_ranges=held_ranges))
    assert last.state is RepairState.COMPLETED, last.message
    # Nodes exchange rosters after each periodic checkpoint, whether or not a repair is running.
    calls = Counter((peer, method) for peer, method in transport.calls.elements() if method != "ExchangeRoster")
    calls_by_peer = Counter(peer for peer, _ in calls.elements())
    ((busiest, call_count),) = calls_by_peer.most_common(1)
    return {
        "name": name,
        "partitions": coordinator.status().owned,
        "peers": len(calls_by_peer),
        "rows_read": sum(store.rows_read for store in cluster.stores),
        "round_trips_per_peer": call_count,
        "calls": ", ".join(f"{count} {method}" for (peer, method), count in calls.items() if peer == busiest),
        "bytes": last.statistics.find_bytes,
    }


async def measure(directory: Path, row_count: int) -> list[Json]:
    """Return the counts of two repairs of equal replicas, and of one that finds a row."""
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, directory, Random(1))
        await cluster.add_nodes(NODES, racks=1)
        log_progress(f"writing {row_count:,} rows")
        await cluster.load(row_count)
        cases = [await count_repair(cluster, name) for name in ("equal, first repair", "equal, second repair")]
        node = cluster.nodes[0]
        rows = (build_row(number, version_at(time.time() - 30)) for number in range(row_count))
        owned_row = next(row for row in rows if node.gossiper.endpoint in node.replicas(row.key))
        node.store.apply([owned_row], from_repair=True)
        return [*cases, await count_repair(cluster, "one row differs")]


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="number of distinct rows (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        cases = asyncio.run(measure(Path(directory), options.rows))
    header = [f"replicas of {options.rows:,} rows", "partitions", "peers", "rows read", "most round trips to a peer"]
    table = format_table([*header, "calls to that peer", "bytes, all peers"], [list(case.values()) for case in cases])
    print_result({"rows": options.rows, "cases": cases}, table, as_json=options.json)


if __name__ == "__main__":
    main()
