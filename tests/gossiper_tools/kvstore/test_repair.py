"""Repairs between whole nodes, in the test's own process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest
from kv_nodes import Nodes, client_of, until

from antientropy.core.rows import Row
from antientropy.errors import ServiceStoppedError
from antientropy.models import RepairState, RepairUpdate
from gossiper_tools.kvstore import KvStoreNode
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.versions import version_at


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    async with Nodes(tmp_path) as made:
        yield made


async def two_nodes(nodes: Nodes, **settings: object) -> list[KvStoreNode]:
    """The first has 400 rows that the other lacks."""
    first, second = await nodes.cluster("1", "2", repair_period_seconds=0.0, **settings)
    await until(lambda: all(len(node.membership.ranges(KEYSPACE)) >= 2 for node in (first, second)))
    old = version_at(time.time() - 60)
    first.store.apply([Row(b"key%d" % number, old + number, bytes(200), False) for number in range(400)])
    return [first, second]


async def repair(node: KvStoreNode) -> RepairUpdate:
    async with aclosing(node.repair.repair(KEYSPACE)) as updates:
        return [update async for update in updates][-1]


async def test_a_repair_brings_rows_and_the_node_tells_of_it(nodes: Nodes) -> None:
    first, second = await two_nodes(nodes)
    last = await repair(second)
    assert last.state is RepairState.COMPLETED, last.message
    assert (last.statistics.rows_moved, last.statistics.rows_optimal) == (400, 400)
    series = dict(second.gossiper.metrics.snapshot())
    assert series["kvstore_rows"] == second.store.row_count == 400
    assert series['antientropy_rows_moved_total{keyspace="kv"}'] == 400
    assert all(summary.repaired_at is not None for summary in await second.repair.summarize(KEYSPACE))
    async with client_of(second) as client:
        await client.put(b"written", b"")
        assert (await repair(first)).state is RepairState.COMPLETED


async def test_a_node_that_stops_during_a_repair_stops_cleanly(nodes: Nodes) -> None:
    _, second = await two_nodes(nodes, repair_bytes_per_second=500.0)
    repairing = asyncio.create_task(repair(second))
    async with asyncio.timeout(60):
        while not any(info.state is RepairState.STREAMING for info in await second.repair.active_repairs()):
            await asyncio.sleep(0.02)
        await nodes.stop("2")
        with pytest.raises(ServiceStoppedError):
            await repairing
    assert not {task for task in asyncio.all_tasks() if "antientropy-session" in task.get_name()}
