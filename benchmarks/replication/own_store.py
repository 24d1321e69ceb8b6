"""Measure what a Replicator costs: CPU time beside a bare scan, memory by the size of the values, and bytes.

Usage: ``python -m benchmarks.replication.own_store [--rows N] [--differences N] [--runs N] [--only P] [--json]``

Each of two replicas is a process with a SQLite table. The CPU time is that of the whole process, including gossip.
"""

import re
import shutil
import sqlite3
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from multiprocessing import get_context
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

from xxhash import xxh3_128_digest

from antientropy import RepairState, RepairStatistics, Replicator
from benchmarks.support.common import Json, create_parser, format_table, print_result
from gossiper import Gossiper

PARTS: Final = ("repairs", "memory")
VALUE_BYTES: Final = 100
LARGE_VALUE_BYTES: Final = 10_000
UPSERT: Final = """
    INSERT INTO kv VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET version = excluded.version, value = excluded.value
    WHERE excluded.version > version
"""


class Node:
    """The replica of a worker process."""

    gossiper: Gossiper
    replicator: Replicator
    scan_count = 0

    @classmethod
    def start(
        cls, path: Path, seeds: list[str], interval_seconds: float | None = None, *, hand_over: bool = True
    ) -> str:
        """Join the cluster, and return the endpoint."""

        def count_and_scan() -> Iterator[Any]:
            cls.scan_count += 1
            return scan(path)

        cls.gossiper = Gossiper("benchmark", listen="127.0.0.1:0", seeds=seeds)
        cls.replicator = Replicator(
            cls.gossiper,
            "kv",
            count_and_scan,
            lambda rows: merge(path, rows),
            store=path.name,
            interval_seconds=interval_seconds,
            hand_over=hand_over,
        )
        cls.gossiper.start()
        if seeds:  # The first replica has nobody to wait for.
            has_settled = cls.gossiper.wait_settled()
            assert has_settled, cls.gossiper.members()
        return cls.gossiper.endpoint

    @classmethod
    def repair(cls, expected: RepairState = RepairState.COMPLETED) -> RepairStatistics:
        """Repair both replicas."""
        result = cls.replicator.repair()
        assert (result.state, result.statistics.pairs_compared) == (expected, 1), result.message
        return result.statistics

    @classmethod
    def stop(cls) -> float:
        """Stop the gossiper, and return how many seconds that took."""
        started_at = time.monotonic()
        cls.gossiper.stop()
        return time.monotonic() - started_at


def scan(path: Path) -> Iterator[Any]:
    with closing(sqlite3.connect(path)) as db:
        yield from db.execute("SELECT key, version, value FROM kv")


def merge(path: Path, rows: Any) -> None:
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS kv (key TEXT PRIMARY KEY, version INTEGER, value BLOB)")
        db.executemany(UPSERT, rows)


def time_bare_loop(path: Path) -> float:
    started_at = time.process_time()
    for key, version, value in scan(path):
        xxh3_128_digest(key.encode() + version.to_bytes(8) + value)
    return time.process_time() - started_at


def read_peak_megabytes() -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6


def create_equal_stores(paths: list[Path], row_count: int, value_bytes: int) -> None:
    rng = Random(1)
    merge(paths[0], ((f"key{number:09}", time.time_ns(), rng.randbytes(value_bytes)) for number in range(row_count)))
    for path in paths[1:]:
        shutil.copy(paths[0], path)


@contextmanager
def start_replicas(row_count: int, value_bytes: int) -> Iterator[tuple[list[ProcessPoolExecutor], list[Path]]]:
    context = get_context("spawn")
    with TemporaryDirectory() as directory, ProcessPoolExecutor(1, context) as a, ProcessPoolExecutor(1, context) as b:
        for node in a, b:
            node.submit(time.process_time)  # The first task starts the process, so that both import concurrently.
        paths = [Path(directory, name) for name in "ab"]
        create_equal_stores(paths, row_count, value_bytes)
        b.submit(Node.start, paths[1], [a.submit(Node.start, paths[0], []).result()]).result()
        yield [a, b], paths
        for node in a, b:
            node.submit(Node.stop).result()


def measure_repairs(row_count: int, difference_count: int, run_count: int) -> Json:
    bare_seconds, repair_seconds, find_bytes, rng = [], [], [], Random(2)
    with start_replicas(row_count, VALUE_BYTES) as (nodes, paths):
        for _ in range(run_count):
            bare_seconds.append(time_bare_loop(paths[0]))
            before = {node: node.submit(time.process_time).result() for node in nodes}
            nodes[0].submit(Node.repair).result()
            repair_seconds.append(max(node.submit(time.process_time).result() - before[node] for node in nodes))
        for _ in range(run_count):
            numbers = rng.sample(range(row_count), difference_count)
            for side, path in enumerate(paths):
                merge(path, [(f"key{number:09}", time.time_ns(), b"new") for number in numbers[side::2]])
            statistics = nodes[0].submit(Node.repair).result()
            assert statistics.rows_moved == difference_count
            find_bytes.append(statistics.find_bytes)
        assert all(left == right for left, right in zip(*map(scan, paths), strict=True))
        peak_megabytes = nodes[0].submit(read_peak_megabytes).result()
    return {
        f"bare loop over {row_count:,} rows, CPU s": median(bare_seconds),
        "repair of equal replicas, CPU s of the busier one": median(repair_seconds),
        f"ratio, median of {run_count}": median(
            ours / bare for ours, bare in zip(repair_seconds, bare_seconds, strict=True)
        ),
        f"finding {difference_count:,} differences, kB": median(find_bytes) / 1000,
        "peak memory in these consecutive repairs, MB": peak_megabytes,
    }


def measure_memory(row_count: int, value_bytes: int) -> Json:
    with start_replicas(row_count, value_bytes) as (nodes, _):
        nodes[0].submit(Node.repair).result()
        return {
            f"peak memory with {row_count:,} values of {value_bytes:,} B, MB": nodes[0]
            .submit(read_peak_megabytes)
            .result()
        }


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows per replica (default: %(default)s)")
    parser.add_argument("--differences", type=int, default=1000, help="changed rows (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=5, help="repetitions (default: %(default)s)")
    parser.add_argument("--only", choices=PARTS, help="measure only this part")
    options = parser.parse_args()
    parts = [options.only] if options.only else PARTS
    figures: Json = {}
    if "repairs" in parts:
        figures |= measure_repairs(options.rows, options.differences, options.runs)
    if "memory" in parts:
        for value_bytes in VALUE_BYTES, LARGE_VALUE_BYTES:
            figures |= measure_memory(options.rows // 20, value_bytes)
    print_result({"figures": figures}, format_table(["measure", "result"], figures.items()), as_json=options.json)


if __name__ == "__main__":
    main()
