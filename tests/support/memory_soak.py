"""The command ``python -m tests.support.memory_soak``: do real nodes keep their memory while clients read, write and scan?

The first of three coordinates ``--calls`` requests. The exit status is 1 if a node needs more memory after the last
than it did after the first tenth.
"""

from __future__ import annotations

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
#: Of values: one of ten is long.
VALUE_BYTES: Final = (30_000, *[100] * 9)
CLIENTS: Final = 32
#: Python and gRPC give some memory back late; a leaked call keeps 16 kB.
GROWTH_BYTES_MAX: Final = 16 * 1024 * 1024


def own_bytes(node: LocalNode) -> int:
    """Memory of a node that is not that of files."""
    _, resident, shared, *_ = Path(f"/proc/{node.ready['pid']}/statm").read_text().split()
    return (int(resident) - int(shared)) * mmap.PAGESIZE


async def call(address: str, calls: int) -> int:
    """Mostly reads; also writes and scans. Returns how many failed: on a busy machine some do."""
    left, failed = calls, 0

    async def call_on(number: int) -> None:
        nonlocal left, failed
        rng = Random(number)
        async with AsyncKeyValueClient(address, timeout_seconds=60) as client:
            while left > 0:
                left -= 1
                key = b"key%d" % rng.randrange(KEYS)
                try:
                    if (chance := rng.random()) < 0.8:
                        await client.get(key)
                    elif chance < 0.998:
                        await client.put(key, rng.randbytes(rng.choice(VALUE_BYTES)))
                    else:
                        assert [row async for row in client.scan(rows_max=10)]
                except KvStoreError:
                    failed += 1

    await asyncio.gather(*(call_on(number) for number in range(CLIENTS)))
    return failed


@click.command()
@click.option("--calls", type=click.IntRange(100), default=1_000_000, show_default=True)
def main(calls: int) -> None:
    """See the top of this file."""
    failed, sizes = 0, list[list[int]]()
    with tempfile.TemporaryDirectory(prefix="memory-") as directory:
        nodes = [
            LocalNode(Path(directory) / f"node{number}", write_timeout_seconds=30, read_timeout_seconds=30)
            for number in range(3)
        ]
        try:
            start_cluster(nodes)
            for tenth in range(1, 11):
                failed += asyncio.run(call(nodes[0].clients, calls // 10))
                sizes.append([own_bytes(node) for node in nodes])
                megabytes = ", ".join(f"{size / 1e6:.1f}" for size in sizes[-1])
                click.echo(f"after {tenth * (calls // 10):,} calls: {megabytes} MB; {failed} failed")
        finally:
            stop_cluster(nodes)
    growth = max(last - first for first, last in zip(sizes[0], sizes[-1], strict=True))
    sys.exit(failed > calls // 10 or growth > GROWTH_BYTES_MAX)


if __name__ == "__main__":
    main()
