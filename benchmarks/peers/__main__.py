"""Compare gossip with Cassandra, chitchat and memberlist, and set reconciliation with riblt and negentropy.

Usage: ``python -m benchmarks.peers [--endpoints 10,100,1000] [--rows N] [--json]``

Two tables show one complete exchange between the same two nodes (see ``benchmarks/states.py``): the size of all
messages without transport overhead, and the CPU time of both nodes. Cassandra and chitchat exchange digests, as
gossiper does. memberlist sends its full state, but at most every 30 seconds.

The third table shows the bytes needed to find the differing rows in the same data set. Cassandra sends a complete
Merkle tree however many rows differ. ``benchmarks/peers/__init__.py`` lists the required tools.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import tempfile
from collections import defaultdict
from itertools import product
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy import LmdbRowStore, Row, TokenRange
from benchmarks import micro, repair
from benchmarks.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.peers import CASSANDRA, CHITCHAT, MEMBERLIST, RECONCILIATION, skip_if_unavailable
from benchmarks.rows import build_changes, create_stores
from benchmarks.states import build_snapshot

_FULL_RANGE: Final = TokenRange.full()


def measure_exchanges(endpoints: list[int], directory: Path, rounds: int = 1) -> list[Json]:
    """Return the median cost of one exchange for each library and cluster size. The libraries take turns."""
    for size in endpoints:
        (directory / f"{size}.json").write_text(json.dumps(build_snapshot(size)))
    peers = []
    for peer in (CASSANDRA, CHITCHAT, MEMBERLIST):
        with skip_if_unavailable(peer):
            peer.build()
            peers.append(peer)
    costs: dict[tuple[str, int], list[Json]] = defaultdict(list)
    for _ in range(rounds):
        for case in micro.run("exchange", "-k", "compact"):
            if case["endpoints"] in endpoints:
                costs["gossiper", case["endpoints"]].append({"bytes": case["bytes"], "cpu_us": case["microseconds"]})
        for peer, size in product(peers, endpoints):
            log_progress(f"{peer.title}: one exchange with {size:,} endpoints")
            output = peer.run(directory / f"{size}.json")
            forms = {"": output} if "bytes" in output else output
            for form, cost in forms.items():
                costs[f"{peer.title} ({form})" if len(forms) > 1 else peer.title, size].append(cost)
    return [
        {"peer": title, "endpoints": size} | {key: statistics.median(run[key] for run in runs) for key in runs[0]}
        for (title, size), runs in costs.items()
    ]


def measure_differences(rows: int, counts: list[int], directory: Path) -> list[Json]:
    """Measure the bytes that each library needs to find the updated rows, for each entry of ``counts``."""
    repairs = asyncio.run(repair.measure(rows, counts, 0))["repairs"]
    results = [
        {"peer": "gossiper", "differences": case["differences"], "bytes": case["find_bytes"]}
        for case in repairs
        if case["kind"] != "missing"
    ]
    create_stores([directory / "rows"], rows)
    with LmdbRowStore(directory / "rows") as store:
        reader = store.read()
        parts = [np.column_stack((part.tokens, part.versions, part.digests)) for part in reader.digests([_FULL_RANGE])]
        reader.close()
    base_rows = np.concatenate(parts).astype(">u8")
    files = [directory / "a.bin", directory / "b.bin"]
    for peer in (CASSANDRA, RECONCILIATION):
        with skip_if_unavailable(peer):
            log_progress(f"{peer.title}: finding differing rows")
            peer.build()
            for count in counts:
                for file, changed_rows in zip(files, build_changes("updated", count, 0, rows), strict=True):
                    file.write_bytes(_replace_rows(base_rows, changed_rows).tobytes())
                output = peer.run(*files)
                by_name = {peer.title: output["bytes"]} if "bytes" in output else output
                results += [{"peer": name, "differences": count, "bytes": size} for name, size in by_name.items()]
    return results


def _replace_rows(columns: NDArray[np.uint64], rows: list[Row]) -> NDArray[np.uint64]:
    """Return a copy of ``columns`` (token, version and two digest columns), updated with the values of ``rows``."""
    packed = b"".join(row.token.to_bytes(8, "big") + row.version.to_bytes(8, "big") + row.digest for row in rows)
    updates = np.frombuffer(packed, ">u8").reshape(-1, 4)
    result = columns.copy()
    result[np.searchsorted(columns[:, 0], updates[:, 0])] = updates
    return result


def format_result(result: Json) -> str:
    """Return the tables of exchange bytes, exchange CPU time and reconciliation bytes."""
    return "\n\n".join(
        (
            _pivot(result["exchanges"], "bytes of one exchange", "endpoints", "bytes"),
            _pivot(result["exchanges"], "CPU time of one exchange, μs", "endpoints", "cpu_us"),
            _pivot(result["differences"], f"bytes to find updates in {result['rows']:,} rows", "differences", "bytes"),
        )
    )


def _pivot(entries: list[Json], title: str, column_key: str, value_key: str) -> str:
    """Return a table with a row for each peer and a column for each value of ``column_key``."""
    columns, peers = (list(dict.fromkeys(entry[key] for entry in entries)) for key in (column_key, "peer"))
    cells = {(entry["peer"], entry[column_key]): entry[value_key] for entry in entries}
    header = [
        title,
        *(f"{column:,} {column_key.removesuffix('s') if column == 1 else column_key}" for column in columns),
    ]
    return format_table(header, [[peer, *(cells.get((peer, column), "-") for column in columns)] for peer in peers])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument(
        "--endpoints", type=parse_numbers, default=[10, 100, 1000], metavar="N,...", help="cluster sizes"
    )
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows per replica (default: %(default)s)")
    parser.add_argument(
        "--differences",
        type=parse_numbers,
        default=[0, 1, 10, 100, 1000, 10_000],
        metavar="N,...",
        help="numbers of differing rows",
    )
    parser.add_argument("--rounds", type=int, default=3, help="turns of each library (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        result = {
            "rows": options.rows,
            "exchanges": measure_exchanges(options.endpoints, Path(directory), options.rounds),
            "differences": measure_differences(options.rows, options.differences, Path(directory)),
        }
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
