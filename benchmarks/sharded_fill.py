"""Measure how an empty replica of a sharded store is filled: its speed, its memory, and its next start.

Usage: ``python -m benchmarks.sharded_fill [--rows N] [--json]``

Two processes run a ``ShardedNode`` each, on durable LMDB stores with the default repair settings. One has all rows, and
the other joins with none. The filled node is then restarted, and must read its store before a repair can run. This
works only on Linux, and needs about 500 bytes of space per row in the temporary directory.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from antientropy import LmdbRowStore, RepairConfig, SchedulerSettings, ShardedNode
from benchmarks.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.rows import create_stores, version_at
from gossiper import AsyncGossiper, GossipConfig

STEP_SECONDS_MAX: Final = 6 * 3600.0
SAMPLE_SECONDS: Final = 0.05
EXTRAPOLATED_ROWS: Final = 100_000_000


def serve(pipe: Connection, directory: Path, seeds: tuple[str, ...], copies: int) -> None:
    """Run a node until the pipe closes. Send its endpoint once it has an index, and its row count once it is ready."""

    async def run() -> None:
        gossip = GossipConfig(cluster_name="fill", listen="127.0.0.1:0", seeds=seeds, data_dir=directory)
        with LmdbRowStore(directory / "rows") as store:
            # The first start sets no write fence, so that the store can be loaded with old rows afterward.
            config = RepairConfig(version_at=version_at if copies > 1 else None)
            gossiper, schedule = AsyncGossiper(gossip), SchedulerSettings(enabled=False)
            async with ShardedNode(
                gossiper, store, replication_factor=copies, config=config, schedule=schedule
            ) as node:
                await node.repair_service.describe(node.keyspace)
                pipe.send(gossiper.endpoint)
                await node.wait_ready()
                pipe.send(store.row_count)
                await asyncio.to_thread(pipe.poll, None)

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


@contextmanager
def run_node(directory: Path, *seeds: str, copies: int = 2) -> Iterator[NodeProcess]:
    """Start a node in a new process, and stop it afterward."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=serve, args=(child_pipe, directory, seeds, copies))
    process.start()
    child_pipe.close()
    try:
        yield NodeProcess(pipe, process.pid)
    finally:
        pipe.close()
        process.join(30)
        process.kill()


def measure(source_directory: Path, directory: Path, row_count: int) -> Json:
    """Load the source, fill the other node from it, and restart that node."""
    with run_node(source_directory, copies=1) as source:
        source.receive()
        source.receive()
    log_progress(f"writing {row_count:,} rows")
    create_stores([source_directory / "rows"], row_count)
    with run_node(source_directory) as source:
        seed = source.receive()
        log_progress("filling the empty replica")
        start_time = time.monotonic()
        with run_node(directory, seed) as node:
            node.receive(source)
            filled_count = node.receive(source)
            fill_seconds = time.monotonic() - start_time
            assert filled_count == row_count, f"the node is ready with {filled_count:,} rows"
        start_time = time.monotonic()
        with run_node(directory, seed) as restarted:
            restarted.receive()
            restart_seconds = time.monotonic() - start_time
            restarted.receive()
    return {
        "rows": row_count,
        "fill_seconds": fill_seconds,
        "rows_per_second": row_count / fill_seconds,
        "peak_mb": max(node.peak_mb, restarted.peak_mb),
        "source_peak_mb": source.peak_mb,
        "file_mb": (directory / "rows" / "data.mdb").stat().st_blocks * 512 / 1e6,
        "restart_seconds": restart_seconds,
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=10_000_000, help="number of rows to fill (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        result = measure(Path(directory, "source"), Path(directory, "empty"), options.rows)
    factor = EXTRAPOLATED_ROWS / options.rows
    extrapolated = dict.fromkeys(result, "-") | {"rows": f"{EXTRAPOLATED_ROWS:,}, extrapolated"}
    extrapolated |= {key: result[key] * factor for key in ("fill_seconds", "file_mb", "restart_seconds")}
    header = ["rows", "seconds from start until filled", "rows per second", "peak memory, MB"]
    header += ["peak memory of the source, MB", "file, MB", "seconds from a restart until a repair can run"]
    table = format_table(header, [list(result.values()), list(extrapolated.values())])
    print_result(result, table, as_json=options.json)


if __name__ == "__main__":
    main()
