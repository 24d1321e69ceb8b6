"""Measure a ShardedStore on SQLite: the memory and the start of a node, and a put beside that of kvstore.

Usage: ``python -m benchmarks.kvstore.sharded_database [--rows N] [--runs N] [--puts N] [--json]``

Each node is a process that has all rows, and runs no scheduled repairs. A start takes turns with a bare scan that
hashes the rows. Three nodes on SQLite then take turns with three nodes that run as kvstore's do, on durable LMDB
stores. This works only on Linux, and needs about 1,500 bytes of space per row in the temporary directory.
"""

import asyncio
import multiprocessing
import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from statistics import fmean, median
from typing import Any, Final

from xxhash import xxh3_128_digest

from antientropy import LmdbRowStore, Row, SchedulerSettings, ShardedStore, token_of
from antientropy.core.rows import RowBatch
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.node import ShardedNode
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.rows import VALUE_BYTES
from benchmarks.support.sqlite_rows import SqliteDatabase
from gossiper import AsyncGossiper, GossipConfig, Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port

KEY_FORMAT: Final = "user{:016d}"
VALUE: Final = bytes(VALUE_BYTES)
STEP_SECONDS_MAX: Final = 600.0
WARM_UP_PUTS: Final = 50
_BATCH_ROWS: Final = 10_000
_NO_REPAIRS: Final = SchedulerSettings(enabled=False)

Server = Callable[[Connection, Path, GossipConfig, int], None]
"""Runs a node with the given replication factor until its pipe closes.

It first sends the cost of its start. For each list of keys that it receives, it then puts them one after the other, and
replies with the seconds that this took, and with its total seconds of CPU time and in the database's functions.
"""


def describe_start(cpu_seconds: float, row_count: int) -> Json:
    status = Path("/proc/self/status").read_text()
    memory, peak = (int(re.findall(rf"{name}:\s*(\d+)", status)[0]) * 1024 for name in ("VmRSS", "VmHWM"))
    return {"cpu_seconds": cpu_seconds, "rows": row_count, "bytes": memory, "peak_bytes": peak}


def serve_sqlite(pipe: Connection, directory: Path, config: GossipConfig, factor: int) -> None:
    database, gossiper = SqliteDatabase(directory / "rows.db"), Gossiper(config)
    rows = database.open_store()
    store = ShardedStore(gossiper, "rows", rows, replication_factor=factor, schedule=_NO_REPAIRS)

    async def wait_for_tree(_member: AsyncGossiper) -> None:
        await (guest := store._store._guest).get_node(None)  # noqa: SLF001 - readiness does not wait for the hash tree
        node = guest._node  # noqa: SLF001 - as above
        await node.engine.describe(node.keyspace)

    started_at = time.process_time()
    with gossiper, suppress(EOFError):
        store.wait_ready()
        gossiper.run_async(wait_for_tree)
        pipe.send(describe_start(time.process_time() - started_at, rows.row_count))
        while True:
            keys, started_at = pipe.recv(), time.perf_counter()
            for key in keys:
                store.put(key, VALUE)
            pipe.send((time.perf_counter() - started_at, time.process_time(), sum(database.call_seconds)))


def serve_kvstore(pipe: Connection, directory: Path, config: GossipConfig, factor: int) -> None:
    async def run(rows: LmdbRowStore) -> None:
        gossiper, started_at = AsyncGossiper(config, own_thread=False), time.process_time()
        async with ShardedNode(gossiper, rows, replication_factor=factor, schedule=_NO_REPAIRS) as node:
            await node.wait_ready()
            await node.engine.describe(node.keyspace)
            pipe.send(describe_start(time.process_time() - started_at, rows.row_count))
            with suppress(EOFError):
                while True:
                    keys, started_at = await asyncio.to_thread(pipe.recv), time.perf_counter()
                    for key in keys:
                        await node.put(key.encode(), VALUE)
                    pipe.send((time.perf_counter() - started_at, time.process_time(), 0.0))

    with LmdbRowStore(directory / "rows") as rows:
        asyncio.run(run(rows))


def receive(pipe: Connection) -> Any:
    if not pipe.poll(STEP_SECONDS_MAX):
        raise TimeoutError(f"a node did not report within {STEP_SECONDS_MAX:g} s")
    return pipe.recv()


class Cluster:
    """The directories and the addresses of ``node_count`` nodes, each of which has all rows."""

    def __init__(self, stack: ExitStack, serve: Server, node_count: int) -> None:
        self._serve = serve
        self.directories = [
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark-"))) for _ in range(node_count)
        ]
        self._endpoints = [f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in range(node_count)]

    @contextmanager
    def run(self) -> Iterator[tuple[list[Connection], list[Json]]]:
        """Start the processes, and yield their pipes and the costs of their starts."""
        context, pipes, seeds = multiprocessing.get_context("spawn"), [], tuple(self._endpoints[:1])
        with ExitStack() as stack:
            for directory, endpoint in zip(self.directories, self._endpoints, strict=True):
                config = GossipConfig(cluster_name="benchmark", listen=endpoint, seeds=seeds, data_dir=directory)
                pipe, child_pipe = context.Pipe()
                process = context.Process(
                    target=self._serve, args=(child_pipe, directory, config, len(self._endpoints))
                )
                process.start()
                child_pipe.close()
                stack.callback(process.kill)
                stack.callback(process.join, 30)
                stack.callback(pipe.close)
                pipes.append(pipe)
            yield pipes, [*map(receive, pipes)]

    def create(self) -> Json:
        """Create the cluster, which needs empty stores, and return the cost of the first node's start."""
        with self.run() as (_, starts):
            return starts[0]


def fill_sqlite(cluster: Cluster, row_count: int, version: int) -> None:
    for directory in cluster.directories:
        rows = ((KEY_FORMAT.format(number), version, VALUE) for number in range(row_count))
        SqliteDatabase(directory / "rows.db").save(rows)


def fill_lmdb(cluster: Cluster, row_count: int, version: int) -> None:
    keys = sorted((KEY_FORMAT.format(number).encode() for number in range(row_count)), key=token_of)
    with ExitStack() as stack:
        stores = [stack.enter_context(LmdbRowStore(path / "rows", durable=False)) for path in cluster.directories]
        for start in range(0, row_count, _BATCH_ROWS):
            batch = RowBatch.from_rows([Row(key, version, VALUE) for key in keys[start : start + _BATCH_ROWS]])
            for store in stores:
                store.apply_batch(batch)


def time_bare_scan(database: SqliteDatabase) -> float:
    started_at = time.process_time()
    for key, version, value in database.scan():
        xxh3_128_digest(key.encode() + version.to_bytes(8) + value)
    return time.process_time() - started_at


def compute_medians(runs: Sequence[Json]) -> Json:
    return {name: median(run[name] for run in runs) for name in runs[0]}


def measure_start(row_count: int, run_count: int, version: int) -> Json:
    runs = []
    with ExitStack() as stack:
        cluster = Cluster(stack, serve_sqlite, 1)
        empty = cluster.create()
        fill_sqlite(cluster, row_count, version)
        for _ in range(run_count):
            scan_seconds = time_bare_scan(SqliteDatabase(cluster.directories[0] / "rows.db"))
            with cluster.run() as (_, (start,)):
                assert start["rows"] == row_count
            runs.append(
                {
                    "bytes_per_row": (start["bytes"] - empty["bytes"]) / row_count,
                    "peak_bytes_per_row": (start["peak_bytes"] - empty["bytes"]) / row_count,
                    "start_seconds": start["cpu_seconds"],
                    "scan_seconds": scan_seconds,
                    "start_ratio": start["cpu_seconds"] / scan_seconds,
                }
            )
    return compute_medians(runs)


def time_puts(pipes: Sequence[Connection], keys: Sequence[str]) -> tuple[float, float, float]:
    """Return the milliseconds of a put: its latency, the CPU time of all nodes, and one node's time in the database."""

    def request(pipe: Connection, requested_keys: Sequence[str]) -> Any:
        pipe.send(requested_keys)
        return receive(pipe)

    before = [request(pipe, []) for pipe in pipes]
    seconds, _, _ = request(pipes[0], keys)
    pairs = [*zip(before, (request(pipe, []) for pipe in pipes), strict=True)]
    cpu_seconds, database_seconds = (
        sum(new[1] - old[1] for old, new in pairs),
        fmean(new[2] - old[2] for old, new in pairs),
    )
    factor = 1000 / len(keys)
    return seconds * factor, cpu_seconds * factor, database_seconds * factor


def measure_puts(row_count: int, run_count: int, put_count: int, version: int) -> Json:
    rng, runs = Random(1), []
    with ExitStack() as stack:
        clusters = [Cluster(stack, serve, 3) for serve in (serve_sqlite, serve_kvstore)]
        for cluster, fill in zip(clusters, (fill_sqlite, fill_lmdb), strict=True):
            cluster.create()
            fill(cluster, row_count, version)
        os.sync()  # Otherwise the first commit of each node would flush all of its rows.
        sqlite_pipes, kvstore_pipes = (stack.enter_context(cluster.run())[0] for cluster in clusters)
        for count in [WARM_UP_PUTS] + [put_count] * run_count:
            keys = [KEY_FORMAT.format(rng.randrange(row_count)) for _ in range(count)]
            put_ms, cpu_ms, database_ms = time_puts(sqlite_pipes, keys)
            kvstore_ms, kvstore_cpu_ms, _ = time_puts(kvstore_pipes, keys)
            runs.append(
                {
                    "put_ms": put_ms,
                    "database_ms": database_ms,
                    "own_ms": put_ms - database_ms,
                    "kvstore_ms": kvstore_ms,
                    "put_ratio": put_ms / kvstore_ms,
                    "own_ratio": (put_ms - database_ms) / kvstore_ms,
                    "cpu_ms": cpu_ms,
                    "kvstore_cpu_ms": kvstore_cpu_ms,
                    "cpu_ratio": cpu_ms / kvstore_cpu_ms,
                }
            )
    return compute_medians(runs[1:])


#: Each line of the table has a title, and the names of a figure, its baseline and their ratio.
_LINES: Final = (
    ("memory per row, bytes", "bytes_per_row", "", ""),
    ("peak memory per row during the start, bytes", "peak_bytes_per_row", "", ""),
    ("CPU time of a start, against a bare scan, s", "start_seconds", "scan_seconds", "start_ratio"),
    ("put, against kvstore's, ms", "put_ms", "kvstore_ms", "put_ratio"),
    ("time of a put in the database's functions, ms", "database_ms", "", ""),
    ("put without that time, against kvstore's, ms", "own_ms", "kvstore_ms", "own_ratio"),
    ("CPU time of a put on all nodes, with SQLite's, ms", "cpu_ms", "kvstore_cpu_ms", "cpu_ratio"),
)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows on each node (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=5, help="turns of each comparison (default: %(default)s)")
    parser.add_argument("--puts", type=int, default=300, help="puts in each turn (default: %(default)s)")
    options = parser.parse_args()
    version = version_at(time.time() - 600)
    log_progress("starting a node")
    result = {"rows": options.rows} | measure_start(options.rows, options.runs, version)
    log_progress("timing puts")
    result |= measure_puts(options.rows, options.runs, options.puts, version)
    lines = [[title, *(result.get(name, "-") for name in names)] for title, *names in _LINES]
    header = [f"{options.rows:,} rows", "on SQLite", "baseline", "ratio"]
    print_result(result, format_table(header, lines), as_json=options.json)


if __name__ == "__main__":
    main()
