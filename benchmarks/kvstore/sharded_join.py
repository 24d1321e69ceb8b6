"""Count the calls between nodes and the rows that they stream when a cluster with three copies of each row grows.

Usage: ``python -m benchmarks.kvstore.sharded_join [--rows N] [--cases N] [--sets N] [--json]``

The nodes run in one process. Their transports count every call except gossip, and their stores count every row that a
handoff sends to them. That is one set of host IDs. For many other sets, the ratio of streamed to owned rows is computed
from the placement alone, in partitions instead of rows.
"""

import asyncio
import statistics
import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Final

from antientropy.sharding.core.placement import assign_owners
from benchmarks.kvstore.sharded_balance import generate_members
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.sharded_cluster import REPLICATION_FACTOR, Cluster

#: The number of nodes before, the number of nodes that join, and the number of racks.
CASES: Final = ((3, 3, 1), (6, 1, 1), (6, 1, 3))


async def measure(directory: Path, row_count: int, old_count: int, new_count: int, racks: int) -> Json:
    """Grow a cluster, and return the calls and received rows of all nodes, and the rows that the new ones own."""
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, directory, Random(1))
        await cluster.add_nodes(old_count, racks)
        await cluster.load(row_count)
        for store, transport in zip(cluster.stores, cluster.transports, strict=True):
            store.rows_received = 0
            transport.calls.clear()
        await cluster.add_nodes(new_count, racks)
        assert sum(store.row_count for store in cluster.stores) == REPLICATION_FACTOR * row_count
        calls = Counter(method for transport in cluster.transports for _, method in transport.calls.elements())
        streamed = sum(store.rows_received for store in cluster.stores)
        owned = sum(store.row_count for store in cluster.stores[old_count:])
        return {
            "calls": calls.total(),
            "calls_by_method": dict(calls.most_common()),
            "rows_streamed": streamed,
            "rows_owned": owned,
            "ratio": streamed / owned,
        }


def compute_ratio(rng: Random, old_count: int, new_count: int, racks: int) -> float:
    """Return the partitions that get a new owner when nodes join, divided by those that the new nodes own."""
    members = generate_members(rng, old_count + new_count, racks)
    before, after = (assign_owners(frozenset(part), REPLICATION_FACTOR) for part in (members[:old_count], members))
    moved = sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))
    return moved / sum(member.host_id in owners for member in members[old_count:] for owners in after)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=6_000, help="number of distinct rows (default: %(default)s)")
    parser.add_argument("--cases", type=int, default=len(CASES), help="run the first N cases (default: %(default)s)")
    parser.add_argument("--sets", type=int, default=1000, help="number of sets of host IDs (default: %(default)s)")
    options = parser.parse_args()
    cases, rng = [], Random(2)
    for old_count, new_count, racks in CASES[: options.cases]:
        nodes = f"{old_count} to {old_count + new_count}"
        log_progress(f"nodes: {nodes}, racks: {racks}")
        with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
            counts = asyncio.run(measure(Path(directory), options.rows, old_count, new_count, racks))
        ratios = [compute_ratio(rng, old_count, new_count, racks) for _ in range(options.sets)]
        computed = {"ratio_median": statistics.median(ratios), "ratio_max": max(ratios)}
        cases.append({"nodes": nodes, "racks": racks, **counts, **computed})
    header = [f"nodes, with {options.rows:,} rows", "racks", "calls", "rows streamed", "rows that the new nodes own"]
    header += ["streamed / owned", f"median of {options.sets:,} placements", "worst"]
    lines = [[value for name, value in case.items() if name != "calls_by_method"] for case in cases]
    print_result({"rows": options.rows, "cases": cases}, format_table(header, lines), as_json=options.json)


if __name__ == "__main__":
    main()
