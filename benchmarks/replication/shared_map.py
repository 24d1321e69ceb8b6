"""Measure the reads of a shared map beside Redis, the spread of a write, and the bytes with which a member catches up.

Usage: ``python -m benchmarks.replication.shared_map [--nodes N] [--keys N] [--writes N] [--json]``

Reads alternate with those of ``redis-server`` on loopback, and the result is the median of the ratios. For the spread,
each member is a process with default settings, which reports when its callback has received the write. The catch-up
runs in virtual time, and counts the payloads of all calls in both directions, without the headers of gRPC and TLS.
"""

import asyncio
import multiprocessing
import shutil
import statistics
import subprocess
import tempfile
import time
import timeit
from contextlib import ExitStack, suppress
from multiprocessing.queues import Queue
from typing import Any, Final

import redis

from antientropy import AsyncSharedMap, MapChange, SharedMap
from benchmarks.support.common import Json, create_parser, format_table, print_result, report_skip
from gossiper import Gossiper
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore.devcluster.children import reserve_port, wait_until

VALUES: Final[dict[str, Any]] = {"scalar": True, "dictionary": {"enabled": True, "percent": 25, "regions": ["eu"]}}
MISSED_WRITES: Final = 10
_WAIT_SECONDS: Final = 300.0


def measure_reads() -> Json:
    """Return the microseconds per read of each kind of value, and how many times longer Redis takes."""
    if (program := shutil.which("redis-server")) is None:
        report_skip("Redis", "redis-server is not on the path")
        return {}
    with ExitStack() as stack:
        port = stack.enter_context(reserve_port())
        command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).terminate)
        client = stack.enter_context(redis.Redis("127.0.0.1", port))

        def is_up() -> bool:
            with suppress(redis.ConnectionError):
                return bool(client.set("key", "1"))
            return False

        wait_until(is_up, "Redis has started", _WAIT_SECONDS)
        member = Gossiper("bench", listen="127.0.0.1:0")
        flags = SharedMap(member, "flags")
        stack.enter_context(member)
        names, result = {"flags": flags, "client": client}, {}
        for kind, value in VALUES.items():
            flags["key"] = value
            pairs = [
                (
                    timeit.timeit("flags['key']", number=100_000, globals=names) * 10,
                    timeit.timeit("client.get('key')", number=1_000, globals=names) * 1_000,
                )
                for _ in range(5)
            ]
            result[kind] = {
                "map_us": statistics.median(own for own, _ in pairs),
                "redis_us": statistics.median(other for _, other in pairs),
                "ratio": statistics.median(other / own for own, other in pairs),
            }
        return result


def follow(seed: str, reports: Queue[float]) -> None:
    """Run a member that reports the time of each change, until it is terminated."""

    def report(_change: MapChange) -> None:
        reports.put(time.monotonic())

    member = Gossiper("bench", listen="127.0.0.1:0", seeds=[seed])
    SharedMap(member, "flags").on_change(report)
    with member:
        member.wait_stopped()


def measure_spread(nodes: int, writes: int) -> Json:
    """Return the milliseconds from the start of a write until the last of ``nodes`` members has it."""
    context = multiprocessing.get_context("spawn")
    reports: Queue[float] = context.Queue()
    with ExitStack() as stack:
        member = Gossiper("bench", listen="127.0.0.1:0")
        path = stack.enter_context(tempfile.TemporaryDirectory(prefix="benchmark-"))
        flags = SharedMap(member, "flags", path=path)
        stack.enter_context(member)
        flags["key"] = -1
        for _ in range(nodes - 1):
            process = context.Process(target=follow, args=(member.endpoint, reports))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            reports.get(timeout=_WAIT_SECONDS)
        member.wait_settled()
        delays = []
        for number in range(writes):
            started_at = time.monotonic()
            flags["key"] = number
            delays.append(1000 * (max(reports.get(timeout=_WAIT_SECONDS) for _ in range(nodes - 1)) - started_at))
            time.sleep(0.23)
        return {"median_ms": statistics.median(delays), "max_ms": max(delays)}


async def measure_catch_up(keys: int) -> int:
    """Return the bytes of all calls after a member that has missed some of ``keys`` writes is reconnected."""
    async with MemoryCluster() as cluster:
        maps: list[AsyncSharedMap] = []
        for _ in range(2):
            await cluster.start_node(setup=lambda member: maps.append(AsyncSharedMap(member, "flags")))
        (writer, reader), (source, target) = cluster.nodes, maps
        await cluster.converged()
        entries = [(f"feature:{number}", {"enabled": True, "percent": number % 100}) for number in range(keys)]
        await source.update(dict(entries[MISSED_WRITES:]))
        await asyncio.sleep(10)
        cluster.partition(writer, reader)
        await source.update(dict(entries[:MISSED_WRITES]))
        await asyncio.sleep(30)
        sizes: list[int] = []
        cluster.network.faults = lambda sent: sizes.append(len(sent.data)) if sent.service == "calls" else None
        cluster.heal()
        await cluster.wait_until(lambda: len(target) == keys)
        await asyncio.sleep(10)
        return sum(sizes)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=20, help="members that a write reaches (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=100_000, help="keys during the catch-up (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=50, help="writes whose spread is timed (default: %(default)s)")
    options = parser.parse_args()
    if options.nodes < 2 or options.keys < MISSED_WRITES or options.writes < 1:
        parser.error(f"--nodes must be at least 2, --keys at least {MISSED_WRITES}, and --writes at least 1")
    reads, spread = measure_reads(), measure_spread(options.nodes, options.writes)
    catch_up_bytes = run(measure_catch_up(options.keys))
    rows: list[list[object]] = [
        [f"read of a {kind}, microseconds", read["map_us"], read["redis_us"], read["ratio"]]
        for kind, read in reads.items()
    ]
    rows += [
        [f"a saved write is visible on {options.nodes} members, median, ms", spread["median_ms"], "-", "-"],
        [f"the slowest of {options.writes} such writes, ms", spread["max_ms"], "-", "-"],
        [f"catching up on {MISSED_WRITES} of {options.keys:,} writes, bytes", catch_up_bytes, "-", "-"],
    ]
    result = {"reads": reads, "spread": spread, "catch_up_bytes": catch_up_bytes}
    print_result(result, format_table(["measure", "shared map", "Redis GET", "ratio"], rows), as_json=options.json)


if __name__ == "__main__":
    main()
