"""Measure how long a kvstore node takes to bootstrap after losing its rows, and the effect on write latency.

Usage: ``python -m benchmarks.refill [--rows N] [--writes N] [--json]``

Three nodes run on this machine. One is killed and restarted without its rows. The benchmark measures the time between
that node becoming ready and serving its first read. Meanwhile, a client writes to another node at a steady rate.
"""

from __future__ import annotations

import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.common import Json, create_parser, format_table, log_progress, print_result
from gossiper_tools.kvstore import Consistency
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster
from gossiper_tools.kvstore.errors import BootstrappingError
from gossiper_tools.kvstore.limits import MUTATIONS_PER_CALL_MAX

VALUE_BYTES: Final = 100
BASELINE_SECONDS: Final = 2.0
REFILL_SECONDS_MAX: Final = 600.0


@contextmanager
def background_writes(node: LocalNode, per_second: int) -> Iterator[list[float]]:
    """Write in a background thread, and yield the list that collects each write's latency in seconds."""
    latencies: list[float] = []
    stop_event = threading.Event()

    def write() -> None:
        with node.client() as client:
            while not latencies or not stop_event.is_set():
                start_time = time.monotonic()
                client.put(b"new%d" % len(latencies), bytes(VALUE_BYTES))
                latencies.append(time.monotonic() - start_time)
                stop_event.wait(1 / per_second - latencies[-1])

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield latencies
    finally:
        stop_event.set()
        thread.join()


def measure(writer: LocalNode, victim: LocalNode, rows: int, writes: int) -> Json:
    """Delete the rows of ``victim``, and measure its bootstrap time and the write latency on ``writer``."""
    with background_writes(writer, writes) as baseline_latencies:
        time.sleep(BASELINE_SECONDS)
    victim.kill()
    shutil.rmtree(victim.directory / "data" / "rows")
    victim.start()
    start_time = time.monotonic()
    with background_writes(writer, writes) as bootstrap_latencies, victim.client() as client:

        def is_serving_reads() -> bool:
            with suppress(BootstrappingError):
                return client.get(b"key0", consistency=Consistency.LOCAL) is not None
            return False

        wait_until(is_serving_reads, "the node did not finish bootstrapping", REFILL_SECONDS_MAX)
        seconds = time.monotonic() - start_time
        assert client._describe().row_count >= rows  # noqa: SLF001 - internal
    return {
        "seconds": seconds,
        "rows_per_second": rows / seconds,
        "quiet_write_ms": statistics.median(baseline_latencies) * 1000,
        "write_ms": statistics.median(bootstrap_latencies) * 1000,
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=200_000, help="number of rows to store (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=100, help="maximum writes per second (default: %(default)s)")
    parser.add_argument("--turns", type=int, default=3, help="number of repetitions (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        nodes, rng = [LocalNode(Path(directory, f"node{number}")) for number in range(3)], Random(1)
        try:
            start_cluster(nodes)
            log_progress(f"writing {options.rows:,} rows")
            with nodes[0].client() as client:
                for first in range(0, options.rows, MUTATIONS_PER_CALL_MAX):
                    numbers = range(first, min(options.rows, first + MUTATIONS_PER_CALL_MAX))
                    client.write([Mutation(b"key%d" % number, rng.randbytes(VALUE_BYTES)) for number in numbers])
            runs = [measure(nodes[0], nodes[2], options.rows, options.writes) for _ in range(options.turns)]
        finally:
            stop_cluster(nodes)
    medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
    header = ["rows", "seconds", "rows per second", "write latency before, ms", "write latency during, ms"]
    print_result(
        {"rows": options.rows, **medians},
        format_table(header, [[options.rows, *medians.values()]]),
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
