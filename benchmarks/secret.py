"""Measure how much longer real members take to form a cluster with a secret than in plaintext.

Usage: ``python -m benchmarks.secret [--nodes N] [--repetitions N] [--json]``

Each member is a process with default settings and its own address in a network namespace, which requires Linux. All
members import their modules and wait for each other. The time then runs until every member considers all members up,
so it includes the derivation of the certificates and all handshakes.

Each repetition starts one cluster of each kind, and the two kinds take turns going first. The result is the median of
the ratios of the repetitions. The exit status is 1 if a cluster does not form.
"""

from __future__ import annotations

import math
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Final

from benchmarks.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.process_cluster import START_SECONDS_MAX, open_cluster
from benchmarks.processes import build_command, prepare_process

KINDS: Final = ("plaintext", "secret")


def measure_start(kind: str, nodes: int, directory: Path) -> Json:
    """Start one cluster, and return the seconds that its imports took and the further seconds until it had formed."""
    command = build_command("gossiper", directory, has_secret=kind == "secret")
    with open_cluster(command, nodes, directory) as cluster:
        import_seconds, seconds = cluster.start(has_imports=True)
    if not math.isfinite(seconds):
        sys.exit(f"the {kind} cluster did not form within {START_SECONDS_MAX:.0f} s")
    log_progress(f"{kind}: {seconds:.2f} s, after {import_seconds:.2f} s of imports")
    return {"seconds": seconds, "import_seconds": import_seconds}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=100, help="cluster size (default: %(default)s)")
    parser.add_argument("--repetitions", type=int, default=5, help="clusters of each kind (default: %(default)s)")
    options = parser.parse_args()
    if options.nodes < 2 or options.repetitions < 1:
        parser.error("--nodes must be at least 2, and --repetitions at least 1")
    prepare_process()
    runs: dict[str, list[Json]] = {kind: [] for kind in KINDS}
    for repetition in range(options.repetitions):
        for kind in reversed(KINDS) if repetition % 2 else KINDS:
            with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
                runs[kind].append(measure_start(kind, options.nodes, Path(directory)))

    seconds = {kind: [run["seconds"] for run in runs[kind]] for kind in KINDS}
    ratios = [secret / plaintext for plaintext, secret in zip(seconds["plaintext"], seconds["secret"], strict=True)]
    rows = [
        [title, statistics.median(values), min(values), max(values)]
        for title, values in (
            ("in plaintext, s", seconds["plaintext"]),
            ("with a secret, s", seconds["secret"]),
            ("ratio", ratios),
        )
    ]
    header = [f"{options.nodes} members form a cluster", f"median of {options.repetitions}", "min", "max"]
    result = {"nodes": options.nodes, "runs": runs, "ratio": statistics.median(ratios)}
    print_result(result, format_table(header, rows), as_json=options.json)


if __name__ == "__main__":
    main()
