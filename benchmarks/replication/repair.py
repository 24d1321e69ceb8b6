"""Measure the cost of repairing two replicas, and the effect of a repair on write latency.

Usage: ``python -m benchmarks.replication.repair [--rows N] [--differences 0,1,100,10000] [--write-rounds N] [--json]``

Two processes with identical LMDB stores communicate over gRPC, in plaintext, so that the byte counts compare with those
of other libraries. Some rows are changed, half of them on each replica, and one process runs a repair. Each case
reports the medians of five runs.

``overhead, bytes`` is all traffic except row keys and values, as counted by the library. ``on the wire`` adds HTTP/2
framing, and is counted by a relay between the replicas. ``streamed / differing`` should be 1, because each differing
row is sent once. The stores are compared in full afterwards, and the exit status is 1 if they differ.

Both replicas then handle 200 single-row writes per second, alternately with and without a concurrent repair of 2,000
rows. The result is the ratio of the two 99th percentiles. The second store is in memory, because real replicas do not
share a disk.
"""

import asyncio
import hashlib
import multiprocessing
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Coroutine
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import grpc.aio
import numpy as np

from antientropy import (
    FixedMembership,
    LmdbRowStore,
    RepairConfig,
    RepairOptions,
    RepairService,
    RepairState,
    Row,
    TokenRange,
)
from antientropy.sharding.core.versions import version_at, version_to_seconds
from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.support.relay import Relay
from benchmarks.support.rows import KEY_BYTES, VALUE_BYTES, build_changes, build_row, create_stores

KINDS: Final = ("missing", "updated")
RUNS: Final = 5
WRITES_PER_SECOND: Final = 200
WRITE_KEY_COUNT: Final = 5_000
ROWS_PER_WRITE_ROUND: Final = 2_000
PURGE_INTERVAL_SECONDS: Final = 0.2
STORES: Final = {"disk": "store on disk", "memory": "store in memory"}
_MEMORY_DIRECTORY: Final = Path("/dev/shm")

# ----------------------------------------------------------------------------------------------- replica process


class Replica:
    """A store and its repair service. The event loop has its own thread, so the main thread can accept commands."""

    def __init__(self, path: Path) -> None:
        self.store = LmdbRowStore(path)
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._server, self._port = self.run(self._listen())
        self._service: RepairService | None = None
        self._writer: threading.Thread | None = None
        self._is_writing = False
        self._write_samples: list[tuple[float, float]] = []

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the event loop and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _listen(self) -> tuple[grpc.aio.Server, int]:
        server = grpc.aio.server()
        return server, server.add_insecure_port("127.0.0.1:0")

    def get_port(self) -> int:
        """Return the port that the gRPC server is bound to."""
        return int(self._port)

    def apply(self, rows: list[Row]) -> None:
        """Write ``rows`` to the store."""
        self.store.apply(rows)

    async def join(self, local: str, replicas: list[str]) -> None:
        """Start the gRPC server and the repair service."""
        config = RepairConfig(
            version_at=version_at,
            version_time=version_to_seconds,
            purge_interval_seconds=PURGE_INTERVAL_SECONDS,
            plaintext=True,
        )
        self._service = RepairService({"rows": self.store}, FixedMembership(local, replicas), config)
        self._service.register(self._server)
        await self._server.start()
        await self._service.start()
        await self.update_index()

    async def update_index(self) -> None:
        """Apply pending changes to the index, so that this work is not counted as part of the next repair."""
        assert self._service is not None
        await self._service._engine.describe("rows")  # noqa: SLF001 - not for applications

    async def stop(self) -> None:
        """Stop the service, the server and the store so that the process can exit."""
        if self._service is not None:
            await self._service.stop()
        await self._server.stop(None)
        self.store.close()

    async def repair(self, has_concurrent_writes: bool = False, strategy: str = "sketch") -> Json:
        """Run a repair with the other replica.

        With concurrent writes, the repair may be partial if one replica is far ahead.
        """
        assert self._service is not None
        start_time = time.perf_counter()
        async for update in self._service.repair("rows", RepairOptions(strategy=strategy)):
            last_update = update
        if last_update.state is not RepairState.COMPLETED and not (
            has_concurrent_writes and last_update.state is RepairState.PARTIAL
        ):
            raise RuntimeError(f"the repair did not complete (state {last_update.state.value}): {last_update.message}")
        return {
            "find_bytes": last_update.statistics.find_bytes,
            "rows_moved": last_update.statistics.rows_moved,
            "seconds": time.perf_counter() - start_time,
        }

    def compute_digest(self) -> str:
        """Return a hash of all rows, read directly from the store."""
        hasher, reader = hashlib.blake2b(), self.store.read()
        for rows in reader.digests([TokenRange.full()]):
            for column in (rows.tokens, rows.versions, rows.digests):
                hasher.update(np.ascontiguousarray(column).tobytes())
        reader.close()
        return hasher.hexdigest()

    def start_writes(self, first_write_time: float) -> None:
        """Start writing rows at a steady rate. Replicas with the same ``first_write_time`` write the same rows."""
        self._is_writing, self._write_samples = True, []
        self._writer = threading.Thread(target=self._write, args=(first_write_time,))
        self._writer.start()

    def _write(self, first_write_time: float) -> None:
        number = 0
        while self._is_writing:
            due_time = first_write_time + number / WRITES_PER_SECOND
            time.sleep(max(0.0, due_time - time.time()))
            start_time = time.perf_counter()
            self.store.apply([build_row(10**11 + number % WRITE_KEY_COUNT, version_at(due_time))])
            self._write_samples.append((time.time(), time.perf_counter() - start_time))
            number += 1

    def stop_writes(self) -> list[tuple[float, float]]:
        """Stop writing, and return the completion time and the latency in seconds of each write."""
        assert self._writer is not None
        self._is_writing = False
        self._writer.join()
        return self._write_samples


_replica: Replica


def _open_replica(path: Path) -> None:
    global _replica  # noqa: PLW0603 - there is one replica per process
    _replica = Replica(path)


def _call_replica(method: str, *arguments: Any) -> Any:
    result = getattr(_replica, method)(*arguments)
    return _replica.run(result) if asyncio.iscoroutine(result) else result


# -------------------------------------------------------------------------------------------------- main process


class Cluster:
    """Two replicas with the same rows, each in its own process."""

    def __init__(self, paths: list[Path], rows: int, strategy: str) -> None:
        self._strategy = strategy
        self._rows = rows
        self._changed_count = 0
        spawn = multiprocessing.get_context("spawn")
        self._processes = [ProcessPoolExecutor(1, spawn, _open_replica, (path,)) for path in paths]
        self._relays = [Relay() for _ in paths]

    async def start(self) -> None:
        """Start both replicas and connect them through the relays."""
        ports = await self._call_both("get_port")
        endpoints = [await relay.start(port) for relay, port in zip(self._relays, ports, strict=True)]
        for side, endpoint in enumerate(endpoints):
            await self._call(side, "join", endpoint, endpoints)

    async def stop(self) -> None:
        """Stop both replicas and their processes."""
        await self._call_both("stop")
        for process in self._processes:
            process.shutdown()

    async def _call(self, side: int, method: str, *arguments: Any) -> Any:
        """Call a method of one :class:`Replica`."""
        return await asyncio.get_running_loop().run_in_executor(
            self._processes[side], _call_replica, method, *arguments
        )

    async def _call_both(self, method: str, *arguments: Any) -> list[Any]:
        return await asyncio.gather(*(self._call(side, method, *arguments) for side in range(2)))

    async def warm_up(self) -> None:
        """Run several repairs and purge a tombstone, so that measurements include sending the purge watermark."""
        deleted = [Row(b"deleted long ago", version_at(1_780_000_000), b"", deleted=True)]
        await self._call_both("apply", deleted)
        for _ in range(4):
            await self._call(0, "repair")
            await asyncio.sleep(3 * PURGE_INTERVAL_SECONDS)

    async def change_rows(self, kind: str, count: int) -> None:
        """Make the stores differ in ``count`` rows."""
        for side, rows in enumerate(build_changes(kind, count, self._changed_count, self._rows)):
            await self._call(side, "apply", rows)
        self._changed_count += count

    async def measure(self, kind: str, differences: int) -> Json:
        """Return the median cost of several repairs, or the first repair whose result is wrong."""
        runs = [await self._measure_once(kind, differences) for _ in range(RUNS)]
        medians = {key: statistics.median(run[key] for run in runs) for key in ("find_bytes", "wire_bytes", "seconds")}
        return next((run for run in runs if not run["equal"] or run["rows_moved"] != differences), runs[0] | medians)

    async def _measure_once(self, kind: str, differences: int) -> Json:
        """Change ``differences`` rows, run a repair, and compare the stores."""
        await self.change_rows(kind, differences)
        await self._call_both("update_index")
        before = sum(relay.bytes_forwarded for relay in self._relays)
        repair_result = await self._call(0, "repair", False, self._strategy)
        wire_bytes = sum(relay.bytes_forwarded for relay in self._relays) - before
        digests = await self._call_both("compute_digest")
        row_bytes = repair_result["rows_moved"] * (KEY_BYTES + VALUE_BYTES)
        return {
            "kind": kind if differences else "equal",
            "differences": differences,
            **repair_result,
            "wire_bytes": wire_bytes - row_bytes,
            "equal": digests[0] == digests[1],
        }

    async def measure_write_latency(self, rounds: int) -> Json:
        """Return write latency percentiles in milliseconds, with and without a concurrent repair."""
        await self._call_both("start_writes", time.time() + 0.5)
        phases: dict[str, list[tuple[float, float]]] = {"quiet": [], "repair": []}
        for number in range(rounds):
            await self.change_rows("updated", min(ROWS_PER_WRITE_ROUND, self._rows // 4))
            await asyncio.sleep(1.0)
            start_time = time.time()
            await self._call(0, "repair", True)
            phases["repair"].append((start_time, time.time()))
            await asyncio.sleep(max(1.0, time.time() - start_time))
            phases["quiet"].append((phases["repair"][-1][1], time.time()))
            log_progress(f"measuring write latency during repair: round {number + 1} of {rounds}")
        result: Json = {}
        for location, samples in zip(STORES, await self._call_both("stop_writes"), strict=True):
            result[location] = {
                phase: _summarize_latency(
                    [
                        latency
                        for timestamp, latency in samples
                        if any(start_time <= timestamp <= end_time for start_time, end_time in spans)
                    ]
                )
                for phase, spans in phases.items()
            }
        return result


def _summarize_latency(seconds: list[float]) -> Json:
    p50, p99 = np.quantile(seconds, [0.5, 0.99]) * 1000
    return {"writes": len(seconds), "p50_ms": round(float(p50), 3), "p99_ms": round(float(p99), 3)}


async def measure(rows: int, differences: list[int], write_rounds: int, strategy: str = "sketch") -> Json:
    """Create two replicas, and measure the repair cost and the write latency."""
    memory = _MEMORY_DIRECTORY if _MEMORY_DIRECTORY.is_dir() else None
    with (
        tempfile.TemporaryDirectory(prefix="benchmark-") as disk_directory,
        tempfile.TemporaryDirectory(prefix="benchmark-", dir=memory) as memory_directory,
    ):
        paths = [Path(disk_directory) / "rows", Path(memory_directory) / "rows"]
        log_progress(f"creating {rows:,} rows")
        create_stores(paths, rows)
        cluster = Cluster(paths, rows, strategy)
        try:
            await cluster.start()
            await cluster.warm_up()
            cases = [(kind, count) for count in differences for kind in (KINDS if count else KINDS[:1])]
            results = [await cluster.measure(kind, count) for kind, count in cases]
            latency = await cluster.measure_write_latency(write_rounds) if write_rounds else {}
        finally:
            await cluster.stop()
    return {"rows": rows, "repairs": results, "write_latency": latency}


def format_result(result: Json) -> str:
    """Return the table of repair costs, followed by the table of write latencies if they were measured."""
    repairs = [
        [
            f"{repair['differences']:,} {repair['kind']}" if repair["differences"] else "none",
            repair["find_bytes"],
            repair["wire_bytes"],
            repair["seconds"],
            f"{repair['rows_moved'] / repair['differences']:g}" if repair["differences"] else "-",
        ]
        for repair in result["repairs"]
    ]
    header = [
        f"differing rows of {result['rows']:,}",
        "overhead, bytes",
        "on the wire",
        "seconds",
        "streamed / differing",
    ]
    text = format_table(header, repairs)
    if result["write_latency"]:
        rows = [
            [f"{STORES[location]}, {phase}", *latency.values(), latency["p99_ms"] / phases["quiet"]["p99_ms"]]
            for location, phases in result["write_latency"].items()
            for phase, latency in phases.items()
        ]
        text += "\n\n" + format_table(["single writes", "writes", "p50, ms", "p99, ms", "p99 / quiet"], rows)
    return text


def main() -> int:
    """Run the benchmark, and return exit status 1 if a repair did not stream exactly the differing rows."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows per replica (default: %(default)s)")
    parser.add_argument(
        "--differences",
        type=parse_numbers,
        default=[0, 1, 100, 1000, 10_000],
        metavar="N,...",
        help="numbers of differing rows",
    )
    parser.add_argument("--write-rounds", type=int, default=10, help="repairs with concurrent writes (0 to skip)")
    options = parser.parse_args()
    result = asyncio.run(measure(options.rows, options.differences, options.write_rounds))
    print_result(result, format_result(result), as_json=options.json)
    failures = [
        repair for repair in result["repairs"] if not repair["equal"] or repair["rows_moved"] != repair["differences"]
    ]
    for repair in failures:
        log_progress(
            f"{repair['differences']} rows differed, {repair['rows_moved']} streamed; stores equal: {repair['equal']}"
        )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
