"""Count the rows that are streamed when a seventh node joins a sharded cluster with three copies of each row.

Usage: ``python -m benchmarks.sharded_join [--rows N] [--racks N,N] [--sets N] [--json]``

The nodes run in one process, and their stores count every row that a repair sends to them. That is one set of host IDs.
For many other sets, the same ratio is computed from the placement alone, in partitions instead of rows.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Final

from antientropy.core.placement import assign_owners
from benchmarks.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.sharded_balance import generate_members
from benchmarks.sharded_cluster import REPLICATION_FACTOR, Cluster

NODES: Final = 6


async def measure(directory: Path, row_count: int, racks: int) -> Json:
    """Add a node to a cluster, and return the rows that all nodes received and the rows that the new one owns."""
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack, directory, Random(1))
        await cluster.add_nodes(NODES, racks)
        await cluster.write(row_count)
        await cluster.add_nodes(1, racks)
        assert sum(store.row_count for store in cluster.stores) == REPLICATION_FACTOR * row_count
        streamed, owned = sum(store.rows_received for store in cluster.stores), cluster.stores[-1].row_count
        return {"rows_streamed": streamed, "rows_owned": owned, "ratio": streamed / owned}


def compute_ratio(rng: Random, racks: int) -> float:
    """Return the partitions that get a new owner when a node joins, divided by those that the new node owns."""
    members = generate_members(rng, NODES + 1, racks)
    before, after = (assign_owners(frozenset(members[:count]), REPLICATION_FACTOR) for count in (NODES, NODES + 1))
    moved = sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))
    return moved / sum(members[-1].host_id in owners for owners in after)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=100_000, help="number of distinct rows (default: %(default)s)")
    parser.add_argument("--sets", type=int, default=1000, help="number of sets of host IDs (default: %(default)s)")
    parser.add_argument("--racks", type=parse_numbers, default="1,3", help="numbers of racks (default: %(default)s)")
    options = parser.parse_args()
    cases, rng = [], Random(2)
    for racks in options.racks:
        log_progress(f"racks: {racks}")
        with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
            counts = asyncio.run(measure(Path(directory), options.rows, racks))
        ratios = [compute_ratio(rng, racks) for _ in range(options.sets)]
        cases.append({"racks": racks, **counts, "ratio_median": statistics.median(ratios), "ratio_max": max(ratios)})
    header = ["racks", "rows streamed", "rows that the new node owns", "streamed / owned"]
    header += [f"median of {options.sets:,} placements", "worst"]
    print_result({"cases": cases}, format_table(header, [list(case.values()) for case in cases]), as_json=options.json)


if __name__ == "__main__":
    main()
