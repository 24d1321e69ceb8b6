"""A service keeps working in a program whose main thread has ended."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, threading, time
from pathlib import Path
from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService

async def serve():
    store = MemoryRowStore()
    config = RepairConfig(version_at=int, propagation_delay_seconds=0, purge_interval_seconds=1, data_dir=Path("data"))
    offset_seconds = 0
    membership, clock = FixedMembership("127.0.0.1:1", []), lambda: time.time() + offset_seconds
    async with RepairService({"kv": store}, membership, config, clock=clock) as service:
        store.put(b"deleted", None, version_min=int(time.time()))
        for _ in range(600):
            await service.run("kv")
            offset_seconds += 1
            await asyncio.sleep(0.1)
            if not store.row_count:
                break
        await asyncio.wrap_future(service.node.replicas["kv"].rebuild())
    print("rows:", store.row_count)

def main():
    threading.main_thread().join()
    asyncio.run(serve())

threading.Thread(target=main).start()
"""


@pytest.mark.slow
def test_tombstones_are_purged_and_the_index_is_rebuilt(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert (result.stdout, result.stderr) == ("rows: 0\n", "")
