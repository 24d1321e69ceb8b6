"""What does a repair of two replicas cost, and do writes feel it?

``python -m benchmarks.repair [--rows N] [--differences 0,1,100,10000] [--write-rounds N] [--json]``. Two processes with
equal LMDB stores speak gRPC. Some rows are changed, half of them at each side, and one process repairs.

``bytes to find`` is everything that was sent but the keys and values of rows, as the library counts it; ``on the wire``
is the same with HTTP/2, as a relay between the two counts it. ``moved / differ`` should be 1: each row that differs is
sent once. Afterwards all rows of both stores are compared; the exit status is 1 if they are not equal.

Then both replicas take 200 single writes a second, in turns beside a repair of 2,000 rows and without one. What counts
is the ratio of the two 99th percentiles. The second store is in memory, since replicas do not share a disk.
"""

from __future__ import annotations

import asyncio
import hashlib
import multiprocessing
import sys
import tempfile
import threading
import time
from collections.abc import Coroutine
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc.aio
import numpy as np

from antientropy import FixedMembership, LmdbRowStore, RepairConfig, RepairService, RepairState, Row, TokenRange
from benchmarks.common import Json, numbers, parser, say, show, table
from benchmarks.relay import Relay
from benchmarks.rows import KEY_BYTES, VALUE_BYTES, changes, make_stores, row, version_at, version_time

KINDS: Final = ("missing", "updated")
WRITES_PER_SECOND: Final = 200
WRITTEN_ROWS: Final = 5_000
ROWS_BESIDE_WRITES: Final = 2_000
PURGE_INTERVAL_SECONDS: Final = 0.2
STORES: Final = {"disk": "store on disk", "memory": "store in memory"}
_MEMORY: Final = Path("/dev/shm")

# ------------------------------------------------------------------------------------- in the process of a replica


class Replica:
    """A store and its repair. The event loop has a thread of its own, so that the main thread can take orders."""

    def __init__(self, path: Path) -> None:
        self.store = LmdbRowStore(path)
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self._server, self._port = self.run(self._listen())
        self._service: RepairService | None = None
        self._writer: threading.Thread | None = None
        self._writing = False
        self._written: list[tuple[float, float]] = []

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the loop and wait for it."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _listen(self) -> tuple[grpc.aio.Server, int]:
        server = grpc.aio.server()
        return server, server.add_insecure_port("127.0.0.1:0")

    def port(self) -> int:
        """Where it will serve."""
        return int(self._port)

    def apply(self, rows: list[Row]) -> None:
        """Write rows."""
        self.store.apply(rows)

    async def join(self, local: str, replicas: list[str]) -> None:
        """Begin to serve."""
        config = RepairConfig(
            version_at=version_at, version_time=version_time, purge_interval_seconds=PURGE_INTERVAL_SECONDS
        )
        self._service = RepairService({"rows": self.store}, FixedMembership(local, replicas), config)
        self._service.register(self._server)
        await self._server.start()
        await self._service.start()
        await self.index()

    async def index(self) -> None:
        """Take all changes into the index, which a repair would do first."""
        assert self._service is not None
        await self._service.describe("rows")

    async def stop(self) -> None:
        """End everything in order: what still ran would keep the process from ending."""
        if self._service is not None:
            await self._service.stop()
        await self._server.stop(None)
        self.store.close()

    async def repair(self, beside_writes: bool = False) -> Json:
        """Repair with the other replica. Beside writes rows may be left that one replica has written long before."""
        assert self._service is not None
        begun = time.perf_counter()
        async for update in self._service.repair("rows"):
            last = update
        if last.state is not RepairState.COMPLETED and not (beside_writes and last.state is RepairState.PARTIAL):
            raise RuntimeError(f"the repair is {last.state.value}: {last.message}")
        return {
            "find_bytes": last.statistics.find_bytes,
            "rows_moved": last.statistics.rows_moved,
            "seconds": time.perf_counter() - begun,
        }

    def digest(self) -> str:
        """Hash of all rows, as they are in the store."""
        hashed, reader = hashlib.blake2b(), self.store.read()
        for rows in reader.digests([TokenRange.full()]):
            for column in (rows.tokens, rows.versions, rows.digests):
                hashed.update(np.ascontiguousarray(column).tobytes())
        reader.close()
        return hashed.hexdigest()

    def begin_writes(self, since: float) -> None:
        """Write single rows at a steady rate; replicas that are given the same ``since`` write the same rows."""
        self._writing, self._written = True, []
        self._writer = threading.Thread(target=self._write, args=(since,))
        self._writer.start()

    def _write(self, since: float) -> None:
        number = 0
        while self._writing:
            due = since + number / WRITES_PER_SECOND
            time.sleep(max(0.0, due - time.time()))
            begun = time.perf_counter()
            self.store.apply([row(10**11 + number % WRITTEN_ROWS, version_at(due))])
            self._written.append((time.time(), time.perf_counter() - begun))
            number += 1

    def end_writes(self) -> list[tuple[float, float]]:
        """When each write ended, and the seconds that it took."""
        assert self._writer is not None
        self._writing = False
        self._writer.join()
        return self._written


_replica: Replica


def _open(path: Path) -> None:
    global _replica  # noqa: PLW0603 - a process has one
    _replica = Replica(path)


def _do(method: str, *arguments: Any) -> Any:
    result = getattr(_replica, method)(*arguments)
    return _replica.run(result) if asyncio.iscoroutine(result) else result


# ------------------------------------------------------------------------------------------ in the measuring process


class Cluster:
    """Two replicas with the same rows, each in a process of its own."""

    def __init__(self, paths: list[Path], rows: int) -> None:
        self._rows = rows
        self._changed = 0
        spawn = multiprocessing.get_context("spawn")
        self._processes = [ProcessPoolExecutor(1, spawn, _open, (path,)) for path in paths]
        self._relays = [Relay() for _ in paths]

    async def start(self) -> None:
        """Let the replicas know each other."""
        ports = await self._both("port")
        endpoints = [
            await relay.start(partial(asyncio.open_connection, "127.0.0.1", port))
            for relay, port in zip(self._relays, ports, strict=True)
        ]
        for side, endpoint in enumerate(endpoints):
            await self._call(side, "join", endpoint, endpoints)

    async def stop(self) -> None:
        """End both processes."""
        await self._both("stop")
        for process in self._processes:
            process.shutdown()

    async def _call(self, side: int, method: str, *arguments: Any) -> Any:
        """Call a method of one :class:`Replica`."""
        return await asyncio.get_running_loop().run_in_executor(self._processes[side], _do, method, *arguments)

    async def _both(self, method: str, *arguments: Any) -> list[Any]:
        return await asyncio.gather(*(self._call(side, method, *arguments) for side in range(2)))

    async def warm_up(self) -> None:
        """Repair some times, and have a deleted row purged: what is known of that travels along ever after."""
        deleted = [Row(b"deleted long ago", version_at(1_780_000_000), b"", deleted=True)]
        await self._both("apply", deleted)
        for _ in range(4):
            await self._call(0, "repair")
            await asyncio.sleep(3 * PURGE_INTERVAL_SECONDS)

    async def change(self, kind: str, count: int) -> None:
        """Let the stores differ in so many rows."""
        for side, rows in enumerate(changes(kind, count, self._changed, self._rows)):
            await self._call(side, "apply", rows)
        self._changed += count

    async def measure(self, kind: str, differences: int) -> Json:
        """Change rows, repair, compare."""
        await self.change(kind, differences)
        await self._both("index")
        before = sum(relay.sent + relay.received for relay in self._relays)
        repaired = await self._call(0, "repair")
        wire_bytes = sum(relay.sent + relay.received for relay in self._relays) - before
        digests = await self._both("digest")
        row_bytes = repaired["rows_moved"] * (KEY_BYTES + VALUE_BYTES)
        return {
            "kind": kind if differences else "equal",
            "differences": differences,
            **repaired,
            "wire_bytes": wire_bytes - row_bytes,
            "equal": digests[0] == digests[1],
        }

    async def write_latency(self, rounds: int) -> Json:
        """Percentiles of single writes in milliseconds, beside repairs and without."""
        await self._both("begin_writes", time.time() + 0.5)
        phases: dict[str, list[tuple[float, float]]] = {"quiet": [], "repair": []}
        for number in range(rounds):
            await self.change("updated", min(ROWS_BESIDE_WRITES, self._rows // 4))
            await asyncio.sleep(1.0)
            begun = time.time()
            await self._call(0, "repair", True)
            phases["repair"].append((begun, time.time()))
            await asyncio.sleep(max(1.0, time.time() - begun))
            phases["quiet"].append((phases["repair"][-1][1], time.time()))
            say(f"writes beside repairs: round {number + 1} of {rounds}")
        result: Json = {}
        for where, written in zip(STORES, await self._both("end_writes"), strict=True):
            result[where] = {
                phase: _latency([took for at, took in written if any(begun <= at <= ended for begun, ended in spans)])
                for phase, spans in phases.items()
            }
        return result


def _latency(seconds: list[float]) -> Json:
    p50, p99 = np.quantile(seconds, [0.5, 0.99]) * 1000
    return {"writes": len(seconds), "p50_ms": round(float(p50), 3), "p99_ms": round(float(p99), 3)}


async def measure(rows: int, differences: list[int], write_rounds: int) -> Json:
    """Everything."""
    memory = _MEMORY if _MEMORY.is_dir() else None
    with (
        tempfile.TemporaryDirectory(prefix="benchmark-") as on_disk,
        tempfile.TemporaryDirectory(prefix="benchmark-", dir=memory) as in_memory,
    ):
        paths = [Path(on_disk) / "rows", Path(in_memory) / "rows"]
        say(f"making {rows:,} rows")
        make_stores(paths, rows)
        cluster = Cluster(paths, rows)
        try:
            await cluster.start()
            await cluster.warm_up()
            cases = [(kind, count) for count in differences for kind in (KINDS if count else KINDS[:1])]
            results = [await cluster.measure(kind, count) for kind, count in cases]
            latency = await cluster.write_latency(write_rounds) if write_rounds else {}
        finally:
            await cluster.stop()
    return {"rows": rows, "repairs": results, "write_latency": latency}


def as_text(result: Json) -> str:
    """Two tables."""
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
    head = [f"of {result['rows']:,} rows differ", "bytes to find", "on the wire", "seconds", "moved / differ"]
    text = table(head, repairs)
    if result["write_latency"]:
        rows = [
            [f"{STORES[where]}, {phase}", *latency.values(), latency["p99_ms"] / phases["quiet"]["p99_ms"]]
            for where, phases in result["write_latency"].items()
            for phase, latency in phases.items()
        ]
        text += "\n\n" + table(["single writes", "writes", "p50, ms", "p99, ms", "p99 / quiet"], rows)
    return text


def main() -> int:
    """Entry point."""
    options = parser(__doc__)
    options.add_argument("--rows", type=int, default=1_000_000)
    options.add_argument("--differences", type=numbers, default=[0, 1, 100, 1000, 10_000], metavar="N,...")
    options.add_argument("--write-rounds", type=int, default=10, help="repairs beside writes; 0: none")
    given = options.parse_args()
    result = asyncio.run(measure(given.rows, given.differences, given.write_rounds))
    show(result, as_text(result), as_json=given.json)
    unequal = [
        repair for repair in result["repairs"] if not repair["equal"] or repair["rows_moved"] != repair["differences"]
    ]
    for repair in unequal:
        say(f"{repair['differences']} rows differed, {repair['rows_moved']} moved; stores equal: {repair['equal']}")
    return 1 if unequal else 0


if __name__ == "__main__":
    sys.exit(main())
