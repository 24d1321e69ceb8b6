"""Compare the bytes that repair needs to find differing rows with those of Cassandra, riblt and negentropy.

Usage: ``python -m benchmarks.peers [--rows N] [--differences N,...] [--json]``

All libraries get the same base rows. Each figure is the median of five sets of changed rows, because the size of a
sketch depends on their hashes. Cassandra sends a complete Merkle tree however many rows differ. The row
"gossiper, tree" is a repair with ``--strategy tree``.
``benchmarks/peers/__init__.py`` lists the required tools.
"""

import asyncio
import statistics
import tempfile
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy import LmdbRowStore, Row, TokenRange
from benchmarks.peers import CASSANDRA, RECONCILIATION, Peer, skip_if_unavailable
from benchmarks.replication import repair
from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.support.rows import build_changes, create_stores

_FULL_RANGE: Final = TokenRange.full()


def measure_differences(rows: int, counts: list[int], directory: Path) -> list[Json]:
    """Measure the bytes that each library needs to find the updated rows, for each entry of ``counts``."""
    results = [
        {"peer": name, "differences": case["differences"], "bytes": case["find_bytes"]}
        for name, strategy in (("gossiper", "sketch"), ("gossiper, tree", "tree"))
        for case in asyncio.run(repair.measure(rows, counts, 0, strategy))["repairs"]
        if case["kind"] != "missing"
    ]
    create_stores([directory / "rows"], rows)
    with LmdbRowStore(directory / "rows") as store:
        reader = store.read()
        parts = [np.column_stack((part.tokens, part.versions, part.digests)) for part in reader.digests([_FULL_RANGE])]
        reader.close()
    base_rows = np.concatenate(parts).astype(">u8")
    for peer in (CASSANDRA, RECONCILIATION):
        with skip_if_unavailable(peer):
            log_progress(f"{peer.title}: finding differing rows")
            peer.build()
            for count in counts:
                runs = [_run_peer(peer, base_rows, count, number, directory) for number in range(repair.RUNS)]
                for name in runs[0]:
                    size = statistics.median(run[name] for run in runs)
                    results.append({"peer": name, "differences": count, "bytes": size})
    return results


def _run_peer(peer: Peer, base_rows: NDArray[np.uint64], count: int, run_number: int, directory: Path) -> Json:
    """Update ``count`` rows, other ones in each run, and return the bytes that each library of ``peer`` needs."""
    files = [directory / "a.bin", directory / "b.bin"]
    changes = build_changes("updated", count, run_number * count, len(base_rows))
    for file, changed_rows in zip(files, changes, strict=True):
        file.write_bytes(_replace_rows(base_rows, changed_rows).tobytes())
    output = peer.run(*files)
    return {peer.title: output["bytes"]} if "bytes" in output else output


def _replace_rows(columns: NDArray[np.uint64], rows: list[Row]) -> NDArray[np.uint64]:
    """Return a copy of ``columns`` (token, version and two digest columns), updated with the values of ``rows``."""
    packed = b"".join(row.token.to_bytes(8, "big") + row.version.to_bytes(8, "big") + row.digest for row in rows)
    updates = np.frombuffer(packed, ">u8").reshape(-1, 4)
    result = columns.copy()
    result[np.searchsorted(columns[:, 0], updates[:, 0])] = updates
    return result


def format_result(result: Json) -> str:
    """Return a table with a row for each library and a column for each number of differences."""
    entries = result["differences"]
    counts, peers = (list(dict.fromkeys(entry[key] for entry in entries)) for key in ("differences", "peer"))
    cells = {(entry["peer"], entry["differences"]): entry["bytes"] for entry in entries}
    header = [
        f"bytes to find updates in {result['rows']:,} rows",
        *("1 difference" if count == 1 else f"{count:,} differences" for count in counts),
    ]
    return format_table(header, [[peer, *(cells.get((peer, count), "-") for count in counts)] for peer in peers])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows per replica (default: %(default)s)")
    parser.add_argument(
        "--differences",
        type=parse_numbers,
        default=[0, 1, 10, 100, 1000, 10_000],
        metavar="N,...",
        help="numbers of differing rows",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        result = {
            "rows": options.rows,
            "differences": measure_differences(options.rows, options.differences, Path(directory)),
        }
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
