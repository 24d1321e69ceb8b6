"""Measure how an empty replica is filled beside client writes: its speed, its memory, and its next start.

Usage: ``python -m benchmarks.kvstore.sharded_fill [--rows N] [--json]``

Three processes run a ``ShardedNode`` each, on durable LMDB stores and without scheduled repairs. Two have all rows, and
the third joins with none, while the first coordinates up to 100 puts per second. The filled node is then restarted, and
must read its store before a repair can run. This works only on Linux, and needs about 700 bytes of space per row in the
temporary directory.
"""

import asyncio
import multiprocessing
import os
import re
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from antientropy import LmdbRowStore, SchedulerSettings
from antientropy.sharding.node import ShardedNode
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.rows import KEY_BYTES, VALUE_BYTES, create_stores
from gossiper import AsyncGossiper, GossipConfig
from gossiper_tools.kvstore.devcluster.children import reserve_port

STEP_SECONDS_MAX: Final = 6 * 3600.0
SAMPLE_SECONDS: Final = 0.05
EXTRAPOLATED_ROWS: Final = 100_000_000
PUTS_PER_SECOND_MAX: Final = 100
BASELINE_SECONDS: Final = 2.0


def serve(pipe: Connection, directory: Path, endpoint: str, seed: str) -> None:
    """Run a node until the pipe closes.

    It sends None once it has an index, and its row count once it is ready. It then runs puts from one message
    on the pipe until the next, and replies with their latencies in seconds.
    """

    async def put_until_message(node: ShardedNode) -> list[float]:
        latencies: list[float] = []
        while not latencies or not pipe.poll():
            start_time = time.monotonic()
            await node.put(os.urandom(KEY_BYTES), bytes(VALUE_BYTES))
            latencies.append(time.monotonic() - start_time)
            await asyncio.sleep(1 / PUTS_PER_SECOND_MAX - latencies[-1])
        pipe.recv()
        return latencies

    async def run() -> None:
        config = GossipConfig(cluster_name="fill", listen=endpoint, seeds=(seed,), data_dir=directory)
        with LmdbRowStore(directory / "rows") as store:
            async with ShardedNode(AsyncGossiper(config), store, schedule=SchedulerSettings(enabled=False)) as node:
                await node.engine.describe(node.keyspace)
                pipe.send(None)
                await node.wait_ready()
                pipe.send(store.row_count)
                with suppress(EOFError):
                    while await asyncio.to_thread(pipe.recv):
                        pipe.send(await put_until_message(node))

    asyncio.run(run())


class NodeProcess:
    """The parent's side of a process that runs :func:`serve`."""

    def __init__(self, pipe: Connection, pid: int | None) -> None:
        self._pipe, self._pid = pipe, pid
        self.peak_mb = 0.0
        """The most anonymous memory seen. The mapped pages of LMDB are excluded, because the kernel can evict them."""

    def sample_memory(self) -> None:
        """Update ``peak_mb``."""
        for kilobytes in re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{self._pid}/status").read_text()):
            self.peak_mb = max(self.peak_mb, int(kilobytes) * 1024 / 1e6)

    def receive(self, *others: NodeProcess) -> Any:
        """Wait for the next message, and meanwhile sample the memory of this process and of ``others``."""
        deadline = time.monotonic() + STEP_SECONDS_MAX
        while time.monotonic() < deadline:
            has_message = self._pipe.poll(SAMPLE_SECONDS)
            for process in (self, *others):
                process.sample_memory()
            if has_message:
                return self._pipe.recv()
        raise TimeoutError(f"the node did not report within {STEP_SECONDS_MAX:g} s")

    def wait_ready(self, *others: NodeProcess) -> int:
        """Return the row count of a new node once it is ready, and sample memory as :meth:`receive` does."""
        self.receive(*others)
        row_count: int = self.receive(*others)
        return row_count

    @contextmanager
    def run_puts(self) -> Iterator[list[float]]:
        """Have the node run puts during the block. Yield a list that has their latencies in seconds afterward."""
        latencies: list[float] = []
        self._pipe.send("start")
        yield latencies
        self._pipe.send("stop")
        latencies += self.receive()


@contextmanager
def run_node(directory: Path, endpoint: str, seed: str) -> Iterator[NodeProcess]:
    """Start a node in a new process, and stop it afterward."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=serve, args=(child_pipe, directory, endpoint, seed))
    process.start()
    child_pipe.close()
    try:
        yield NodeProcess(pipe, process.pid)
    finally:
        pipe.close()
        process.join(30)
        process.kill()


def measure(directories: list[Path], endpoints: list[str], row_count: int) -> Json:
    """Load the first two nodes, fill the third from them, and restart it."""
    start_first, start_second, start_third = (
        partial(run_node, directory, endpoint, endpoints[0])
        for directory, endpoint in zip(directories, endpoints, strict=True)
    )
    with start_first() as first, start_second() as second:  # A cluster must be created with empty stores.
        first.wait_ready()
        second.wait_ready()
    log_progress(f"writing {row_count:,} rows")
    create_stores([directory / "rows" for directory in directories[:2]], row_count)
    os.sync()  # Otherwise the first commit of each source would flush all of its rows.
    with start_first() as first, start_second() as second:
        first.wait_ready()
        second.wait_ready()
        with first.run_puts() as baseline_latencies:
            time.sleep(BASELINE_SECONDS)
        log_progress("filling the empty replica")
        start_time = time.monotonic()
        with start_third() as node, first.run_puts() as latencies:
            filled_count = node.wait_ready(first, second)
            fill_seconds = time.monotonic() - start_time
            assert filled_count >= row_count + len(baseline_latencies), f"the node is ready with {filled_count:,} rows"
        start_time = time.monotonic()
        with start_third() as restarted:
            restarted.receive()
            restart_seconds = time.monotonic() - start_time
            restarted.receive()
    return {
        "rows": row_count,
        "fill_seconds": fill_seconds,
        "rows_per_second": row_count / fill_seconds,
        "peak_mb": max(node.peak_mb, restarted.peak_mb),
        "source_peak_mb": max(first.peak_mb, second.peak_mb),
        "file_mb": (directories[2] / "rows" / "data.mdb").stat().st_blocks * 512 / 1e6,
        "restart_seconds": restart_seconds,
        "baseline_put_ms": statistics.median(baseline_latencies) * 1000,
        "put_ms": statistics.median(latencies) * 1000,
        "slowest_put_ms": max(latencies) * 1000,
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=10_000_000, help="number of rows to fill (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, ExitStack() as stack:
        endpoints = [f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in range(3)]
        result = measure([Path(directory, f"node{number}") for number in range(3)], endpoints, options.rows)
    factor = EXTRAPOLATED_ROWS / options.rows
    extrapolated = dict.fromkeys(result, "-") | {"rows": f"{EXTRAPOLATED_ROWS:,}, extrapolated"}
    extrapolated |= {key: result[key] * factor for key in ("fill_seconds", "file_mb", "restart_seconds")}
    header = ["rows", "seconds from start until filled", "rows per second", "peak memory, MB"]
    header += ["peak memory of a source, MB", "file, MB", "seconds from a restart until a repair can run"]
    header += ["median put before, ms", "median put during, ms", "slowest put during, ms"]
    table = format_table(header, [list(result.values()), list(extrapolated.values())])
    print_result(result, table, as_json=options.json)


if __name__ == "__main__":
    main()
