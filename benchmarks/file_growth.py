"""Measure how much the LMDB files of the replicas grow during a throttled repair with concurrent writes.

Usage: ``python -m benchmarks.file_growth [--rows N] [--writes N] [--bytes-per-second N] [--json]``

Three replicas run in one process, over gRPC on loopback. One has all rows, and a client updates random rows on all of
them at a steady rate. Each case uses a different coordinator or source. A file is compared with its data, which is the
size of a new store with the same rows.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from antientropy import LmdbRowStore, RepairConfig, RepairService, ReplicatedRange, Row, TokenRange, listen, new_server
from benchmarks.common import Json, create_parser, format_table, log_progress, print_result

VALUE_BYTES: Final = 100
#: The replicas that have all rows at the start, for each case. Replica 0 coordinates.
CASES: Final = {"coordinator to a peer": (0, 1), "peers to the coordinator": (1, 2), "one peer to all others": (1,)}


@dataclass
class _Membership:
    local_endpoint: str
    endpoints: Sequence[str]

    def ranges(self, keyspace: str) -> list[ReplicatedRange]:  # noqa: ARG002 - there is only one keyspace
        return [ReplicatedRange(TokenRange.full(), tuple(sorted(self.endpoints)), min(self.endpoints))]

    def is_alive(self, endpoint: str) -> bool:
        return endpoint in self.endpoints

    def datacenter(self, endpoint: str) -> str:  # noqa: ARG002 - there is only one data center
        return ""


async def start_services(
    stack: AsyncExitStack, stores: Sequence[LmdbRowStore], config: RepairConfig
) -> list[RepairService]:
    """Start one repair service per store. They stop when ``stack`` closes."""
    tls = config.credentials()
    servers = [new_server(calls_max=100, tls=tls) for _ in stores]
    endpoints = [await listen(server, "127.0.0.1:0", tls) for server in servers]
    services = []
    for store, server, endpoint in zip(stores, servers, endpoints, strict=True):
        service = RepairService({"rows": store}, _Membership(endpoint, endpoints), config)
        service.register(server)
        await server.start()
        stack.push_async_callback(server.stop, None)
        await stack.enter_async_context(service)
        services.append(service)
    return services


async def run_repair(service: RepairService) -> str:
    """Run a repair and return the name of its final state."""
    return [update.state.name async for update in service.repair("rows")][-1]


def read_file_bytes(store: LmdbRowStore) -> int:
    """Return the disk space that the data file of ``store`` occupies."""
    return (store.path / "data.mdb").stat().st_blocks * 512


async def measure(directory: Path, sources: Sequence[int], row_count: int, writes: int, rate: int) -> Json:
    """Repair three replicas, of which only ``sources`` have rows, and return the size of the largest file."""
    rng = Random(1)
    rows = [Row(b"key%d" % number, 1, bytes(VALUE_BYTES)) for number in range(row_count)]
    async with AsyncExitStack() as stack:
        *stores, reference = (
            stack.enter_context(LmdbRowStore(directory / str(number), durable=False)) for number in range(4)
        )
        for store in (reference, *(stores[number] for number in sources)):
            store.apply(rows)
        services = await start_services(stack, stores, RepairConfig(bytes_per_second=rate))
        repair = asyncio.create_task(run_repair(services[0]))
        started_at, write_count = time.monotonic(), 0
        while not (await asyncio.wait({repair}, timeout=0.02))[0]:
            while write_count < writes * (time.monotonic() - started_at):
                write_count += 1
                row = Row(rng.choice(rows).key, 1 + write_count, bytes(VALUE_BYTES))
                for store in stores:
                    store.apply([row])
        file_bytes, data_bytes = max(map(read_file_bytes, stores)), read_file_bytes(reference)
        return {
            "state": repair.result(),
            "seconds": time.monotonic() - started_at,
            "writes": write_count,
            "data_mb": data_bytes / 1e6,
            "file_mb": file_bytes / 1e6,
            "ratio": file_bytes / data_bytes,
        }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=30_000, help="number of rows to store (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=200, help="writes per second (default: %(default)s)")
    parser.add_argument("--bytes-per-second", type=int, default=200_000, help="the throttle (default: %(default)s)")
    options = parser.parse_args()
    cases = []
    for name, sources in CASES.items():
        log_progress(name)
        with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
            run = measure(Path(directory), sources, options.rows, options.writes, options.bytes_per_second)
            cases.append({"name": name, **asyncio.run(run)})
    header = ["rows are streamed from", "outcome", "seconds", "writes", "data, MB", "largest file, MB", "file / data"]
    print_result({"cases": cases}, format_table(header, [list(case.values()) for case in cases]), as_json=options.json)


if __name__ == "__main__":
    main()
