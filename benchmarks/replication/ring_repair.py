"""Compare one repair of a whole ring with ``-pr`` on every node, by their scans, bytes and CPU time.

Usage: ``python -m benchmarks.replication.ring_repair [--nodes N,...] [--rows N] [--differences N] [--runs N] [--json]``

Each node is a dict with a ``RepairService``, and all run in one process, over gRPC on loopback. Rendezvous hashing
gives each partition three owners. The run fails unless each repair leaves the newest version of every row on exactly
its owners.
"""

import asyncio
import gc
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from statistics import median, median_low
from typing import Final

from antientropy import ApplicationStore, RepairOptions, RepairService, RepairState
from antientropy.core.tokens import PARTITIONS
from benchmarks.support.common import (
    Json,
    create_parser,
    format_bytes,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
)
from benchmarks.support.rows import VALUE_BYTES
from gossiper_tools.kvstore.devcluster.children import reserve_port

COPIES: Final = 3
#: An equal ring is also measured with this many times fewer rows, to show how its bytes depend on them.
SMALL_RING_DIVISOR: Final = 10

Row = tuple[str, int, str]


class Store:
    """A dict that counts its scans."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.scan_count = 0

    def scan(self) -> list[Row]:
        """Return all rows."""
        self.scan_count += 1
        return list(self.rows.values())

    def merge(self, rows: list[Row]) -> None:
        """Keep the newer version of each row."""
        for key, version, value in rows:
            if key not in self.rows or version > self.rows[key][1]:
                self.rows[key] = key, version, value


def choose_owners(partition: int, node_count: int) -> list[int]:
    """Return the numbers of a partition's owners. The ports are not hashed, so every run has the same placement."""
    return sorted(range(node_count), key=lambda node: hashlib.sha256(b"%d/%d" % (node, partition)).digest())[:COPIES]


class Ring:
    """The nodes of a ring, and the rows that each of them must have after a repair."""

    def __init__(self, endpoints: list[str]) -> None:
        self._owners = [choose_owners(partition, len(endpoints)) for partition in range(PARTITIONS)]
        self._stores = [Store() for _ in endpoints]
        self._expected: list[dict[str, Row]] = [{} for _ in endpoints]
        self._row_count = self._version = 0
        placement = [[endpoints[node] for node in owners] for owners in self._owners]
        self.services = [
            RepairService(
                {"kv": ApplicationStore(store.scan, store.merge)}, placement=placement.__getitem__, listen=endpoint
            )
            for store, endpoint in zip(self._stores, endpoints, strict=True)
        ]

    def _write(self, number: int, *, reaches_all_owners: bool) -> None:
        key = f"user{number:012}"
        row = key, self._version, f"{number}/{self._version}".ljust(VALUE_BYTES, ".")
        owners = self._owners[ApplicationStore.partition_of(key)]
        for node in owners:
            self._expected[node][key] = row
        receivers = owners if reaches_all_owners else [owners[number % COPIES]]
        for node in receivers:
            self._stores[node].rows[key] = row

    def grow(self, row_count: int) -> None:
        """Add rows to all of their owners until the ring has ``row_count`` distinct rows."""
        self._version += 1
        for number in range(self._row_count, row_count):
            self._write(number, reaches_all_owners=True)
        self._row_count = row_count

    async def measure(self, difference_count: int, *, primary_only: bool) -> Json:
        """Update ``difference_count`` rows on one owner each, repair the whole ring, and return the cost."""
        self._version += 1
        for number in range(difference_count):
            self._write(number, reaches_all_owners=False)
        for store in self._stores:
            store.scan_count = 0
        initiators = self.services if primary_only else self.services[:1]
        gc.collect()
        started_at = time.process_time()
        results = [await service.run("kv", RepairOptions(primary_only=primary_only)) for service in initiators]
        cpu_seconds = time.process_time() - started_at
        for result in results:
            assert result.state is RepairState.COMPLETED, result.message
        assert [store.rows for store in self._stores] == self._expected, "a row is missing, outdated or stray"
        return {
            "scans": sum(store.scan_count for store in self._stores),
            "bytes": sum(result.statistics.find_bytes + result.statistics.move_bytes for result in results),
            "cpu_seconds": cpu_seconds,
        }


@asynccontextmanager
async def start_ring(node_count: int) -> AsyncIterator[Ring]:
    """Start an empty ring, and connect its nodes, so that no measured repair pays for that."""
    async with AsyncExitStack() as stack:
        ring = Ring([f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in range(node_count)])
        for service in ring.services:
            await stack.enter_async_context(service)
        await ring.measure(0, primary_only=True)
        yield ring


async def measure_case(ring: Ring, difference_count: int, runs: int) -> Json:
    """Cover the ring in both ways alternately, and return the medians."""
    whole, primary = [], []
    for _ in range(runs):
        whole.append(await ring.measure(difference_count, primary_only=False))
        primary.append(await ring.measure(difference_count, primary_only=True))
    return {
        "one_repair": {name: median_low(cost[name] for cost in whole) for name in whole[0]},
        "primary_ranges": {name: median_low(cost[name] for cost in primary) for name in primary[0]},
        "cpu_ratio": median(a["cpu_seconds"] / b["cpu_seconds"] for a, b in zip(whole, primary, strict=True)),
    }


async def measure(node_count: int, row_count: int, difference_count: int, runs: int) -> list[Json]:
    """Return the cases of a small equal ring, a large equal ring, and a large ring with differences."""
    cases = []
    async with start_ring(node_count) as ring:
        for rows, differences in (row_count // SMALL_RING_DIVISOR, 0), (row_count, 0), (row_count, difference_count):
            log_progress(f"{node_count} nodes, {differences:,} of {rows:,} rows differ")
            ring.grow(rows)
            case = {"nodes": node_count, "rows": rows, "differences": differences}
            cases.append(case | await measure_case(ring, differences, runs))
    return cases


def format_result(result: Json) -> str:
    """Return a table with a row for each case."""
    header = ["nodes", "rows", "differing", "scans", "bytes", "CPU s"]
    rows = []
    for case in result["cases"]:
        row = [case["nodes"], case["rows"], case["differences"]]
        for cost in case["one_repair"], case["primary_ranges"]:
            row += [cost["scans"], format_bytes(cost["bytes"]), cost["cpu_seconds"]]
        rows.append([*row, case["cpu_ratio"]])
    return format_table([*header, "`-pr`: scans", "`-pr`: bytes", "`-pr`: CPU s", "CPU / `-pr`"], rows)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=parse_numbers, default="3,6,12,24", metavar="N,...", help="the ring sizes, at least 3")
    add("--rows", type=int, default=60_000, help="number of distinct rows (default: %(default)s)")
    add("--differences", type=int, default=100, help="number of rows that differ (default: %(default)s)")
    add("--runs", type=int, default=1, help="show the medians of this many repairs (default: %(default)s)")
    options = parser.parse_args()
    if min(options.nodes) < COPIES:
        parser.error(f"--nodes must be at least {COPIES}, got {min(options.nodes)}")
    if not 0 <= options.differences <= options.rows:
        parser.error(f"--differences must be from 0 to the {options.rows} rows, got {options.differences}")
    if options.runs < 1:
        parser.error(f"--runs must be at least 1, got {options.runs}")
    arguments = options.rows, options.differences, options.runs
    cases = [case for count in options.nodes for case in asyncio.run(measure(count, *arguments))]
    result = {"runs": options.runs, "cases": cases}
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
