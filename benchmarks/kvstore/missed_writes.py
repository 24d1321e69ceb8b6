"""Measure how the cost of ``nodetool repair`` grows with the number of kvstore nodes, after one has missed writes.

Usage: ``python -m benchmarks.kvstore.missed_writes [--nodes N,...] [--rows N] [--writes N,...]
[--checkout DIR] [--json]``

Each node is a process, and each row has three copies. One node is down during the writes, and misses those of its own
partitions. The run fails unless that node has the old values before the repair and the new ones after it. To compare
two commits, run this again with ``--checkout`` and a work tree of the other one.

This requires Linux with user namespaces, IPv6 on loopback and ``ip``.
"""

from pathlib import Path
from typing import Final

from benchmarks.support.common import (
    ROOT,
    Json,
    create_parser,
    format_bytes,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
)
from benchmarks.support.kvstore_cluster import run_kvstore
from benchmarks.support.repair_trials import Trials, call_isolated

#: The title of each column after the first, by the name of its figure.
COLUMNS: Final = {
    "writes": "writes",
    "rows_missed": "rows missed",
    "rows_streamed": "rows streamed",
    "round_trips": "round trips",
    "bytes": "bytes",
    "cpu_seconds": "CPU time of all nodes, s",
    "seconds": "wall time, s",
}


def measure_cluster(node_count: int, row_count: int, write_counts: list[int], runs: int, checkout: str) -> Json:
    """Start a cluster, and return its ``cases``, one for each of ``write_counts``."""
    log_progress(f"starting {node_count} nodes")
    with run_kvstore(node_count, Path(checkout)) as cluster:
        trials = Trials(cluster, row_count)
        trials.load()
        return {"cases": [{"nodes": node_count} | trials.measure(count, runs) for count in write_counts]}


def format_result(result: Json) -> str:
    """Return a table with a row for each size of the cluster and number of writes."""
    cases = [case | {"bytes": format_bytes(case["bytes"])} for case in result["cases"]]
    header = [f"nodes, with {result['rows']:,} rows", *COLUMNS.values()]
    return format_table(header, [[case["nodes"], *(case[name] for name in COLUMNS)] for case in cases])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=parse_numbers, default="3,5,12", metavar="N,...", help="the cluster sizes, at least 3")
    add("--rows", type=int, default=100_000, help="number of distinct rows (default: %(default)s)")
    add("--writes", type=parse_numbers, default="1000,20000", metavar="N,...", help="updates while the node is down")
    add("--runs", type=int, default=1, help="show the medians of this many repairs (default: %(default)s)")
    add("--checkout", type=Path, default=ROOT, metavar="DIR", help="run the nodes from the code in this directory")
    options = parser.parse_args()
    if max(options.writes) > options.rows:
        parser.error(f"--writes must be at most the {options.rows} rows, got {max(options.writes)}")
    # Python would otherwise fall back to the installed package, and the comparison would show no difference.
    if not (options.checkout / "gossiper_tools" / "kvstore").is_dir():
        parser.error(f"--checkout must be a checkout of this project, got {options.checkout}")
    arguments = options.rows, options.writes, options.runs, str(options.checkout.resolve())
    cases = [case for count in options.nodes for case in call_isolated(measure_cluster, count, *arguments)["cases"]]
    result = {"rows": options.rows, "cases": cases}
    text = format_result(result)
    if options.checkout.resolve() != ROOT:
        text += f"\n\nThe nodes ran from {options.checkout}. The commit below is only that of the benchmark."
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
