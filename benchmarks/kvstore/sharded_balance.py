"""Compute how evenly partitions are placed on nodes in three equal racks, with three copies of each partition.

Usage: ``python -m benchmarks.kvstore.sharded_balance [--nodes N,N] [--sets N] [--json]``

For each of many random sets of host IDs, the partitions of the node that owns the most are divided by an equal share.
"""

import statistics
from collections import Counter
from random import Random
from typing import Final

from antientropy.core.tokens import PARTITIONS
from antientropy.sharding.core.placement import Candidate, assign_owners
from benchmarks.support.common import Json, create_parser, format_table, parse_numbers, print_result
from benchmarks.support.sharded_cluster import REPLICATION_FACTOR, generate_host_id

RACKS: Final = 3


def generate_members(rng: Random, count: int, racks: int) -> list[Candidate]:
    """Return ``count`` members with random host IDs, which take turns among ``racks`` racks."""
    host_ids = [generate_host_id(rng) for _ in range(count)]
    return [Candidate(host_id, host_id, ("", f"rack{number % racks}")) for number, host_id in enumerate(host_ids)]


def measure(rng: Random, node_count: int, set_count: int) -> Json:
    """Return the median and the worst of the highest load, and the lowest load, relative to an equal share."""
    share = PARTITIONS * REPLICATION_FACTOR / node_count
    highest, lowest = [], []
    for _ in range(set_count):
        members = generate_members(rng, node_count, RACKS)
        loads = Counter(owner for owners in assign_owners(frozenset(members), REPLICATION_FACTOR) for owner in owners)
        highest.append(max(loads.values()) / share)
        lowest.append(min(loads[member.host_id] for member in members) / share)
    return {
        "nodes": node_count,
        "share": share,
        "highest_median": statistics.median(highest),
        "highest_max": max(highest),
        "lowest_min": min(lowest),
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument(
        "--nodes", type=parse_numbers, default="6,9,12,15,18,21,24", help="cluster sizes (default: %(default)s)"
    )
    parser.add_argument("--sets", type=int, default=1000, help="number of sets of host IDs (default: %(default)s)")
    options = parser.parse_args()
    rng = Random(1)
    cases = [measure(rng, node_count, options.sets) for node_count in options.nodes]
    header = ["nodes", "share, partitions", f"highest load / share, median of {options.sets:,}", "worst"]
    table = format_table([*header, "lowest load / share, worst"], [list(case.values()) for case in cases])
    print_result({"cases": cases}, table, as_json=options.json)


if __name__ == "__main__":
    main()
