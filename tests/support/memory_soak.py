"""A soak test that checks real nodes for memory leaks while clients read, write and scan.

Run it with ``python -m tests.support.memory_soak``. The first of three nodes coordinates ``--calls`` requests. The
exit status is 1 if more than a tenth of them fail, or if a node's memory keeps growing after the first tenth.
"""

import asyncio
import mmap
import sys
import tempfile
from pathlib import Path
from random import Random
from typing import Final

import click

from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreError
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster

KEYS: Final = 100
#: The value sizes to choose from. One value in ten is large.
VALUE_BYTES: Final = (30_000, *[100] * 9)
CLIENTS: Final = 32
#: The allowed growth, because Python and gRPC release some memory late. Each leaked call retains about 16 kB.
GROWTH_BYTES_MAX: Final = 16 * 1024 * 1024


def read_private_bytes(node: LocalNode) -> int:
    """Return the resident memory of ``node`` in bytes, excluding file-backed pages."""
    _, resident, shared, *_ = Path(f"/proc/{node.ready['pid']}/statm").read_text().split()
    return (int(resident) - int(shared)) * mmap.PAGESIZE


async def send_requests(address: str, calls: int) -> int:
    """Send ``calls`` requests, mostly reads, and return the number that failed. Some do fail on a busy machine."""
    remaining, failure_count = calls, 0

    async def run_client(number: int) -> None:
        nonlocal remaining, failure_count
        rng = Random(number)
        async with AsyncKeyValueClient(address, timeout_seconds=60) as client:
            while remaining > 0:
                remaining -= 1
                key = b"key%d" % rng.randrange(KEYS)
                try:
                    if (chance := rng.random()) < 0.8:
                        await client.get(key)
                    elif chance < 0.998:
                        await client.put(key, rng.randbytes(rng.choice(VALUE_BYTES)))
                    else:
                        assert [row async for row in client.scan(rows_max=10)]
                except KvStoreError:
                    failure_count += 1

    async with AsyncKeyValueClient(address, timeout_seconds=60) as first_client:
        await first_client.put(b"key0", b"first")  # Otherwise a scan that precedes all puts would find no row.
    await asyncio.gather(*(run_client(number) for number in range(CLIENTS)))
    return failure_count


@click.command()
@click.option("--calls", type=click.IntRange(100), default=1_000_000, show_default=True)
def main(calls: int) -> None:
    """Check that the memory of three nodes stays constant under load."""
    failure_count, sizes = 0, list[list[int]]()
    with tempfile.TemporaryDirectory(prefix="memory-") as directory:
        nodes = [LocalNode(Path(directory) / f"node{number}", request_timeout_seconds=30) for number in range(3)]
        try:
            start_cluster(nodes)
            for tenth in range(1, 11):
                failure_count += asyncio.run(send_requests(nodes[0].clients, calls // 10))
                sizes.append([read_private_bytes(node) for node in nodes])
                megabytes = ", ".join(f"{size / 1e6:.1f}" for size in sizes[-1])
                click.echo(
                    f"after {tenth * (calls // 10):,} calls ({failure_count} failed), memory per node: {megabytes} MB"
                )
        finally:
            stop_cluster(nodes)
    growth = max(last - first for first, last in zip(sizes[0], sizes[-1], strict=True))
    sys.exit(failure_count > calls // 10 or growth > GROWTH_BYTES_MAX)


if __name__ == "__main__":
    main()
