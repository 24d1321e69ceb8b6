"""A service keeps working in a program whose main thread has ended."""

import subprocess
import sys
from pathlib import Path

import pytest

SERVICE = """
import time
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
        await asyncio.wrap_future(service._engine.node.replicas["kv"].rebuild())
    print("rows:", store.row_count)
"""
SHARDED_STORE = """
from antientropy import AsyncShardedStore, MemoryRowStore
from gossiper import AsyncGossiper, GossipConfig

async def serve():
    g = AsyncGossiper(GossipConfig.local())
    carts = AsyncShardedStore(g, "carts", store := MemoryRowStore(), replication_factor=1)
    async with g:
        await carts.wait_ready(timeout_seconds=100)
        print("rows:", store.row_count)
"""
START = """
import asyncio, threading

def main():
    threading.main_thread().join()
    asyncio.run(serve())

threading.Thread(target=main).start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [SERVICE, SHARDED_STORE], ids=["purge and rebuild", "sharded store"])
def test_background_work_continues(program: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", program + START]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert (result.stdout, result.stderr) == ("rows: 0\n", "")
