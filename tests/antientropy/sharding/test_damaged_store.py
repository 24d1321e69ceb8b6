"""A node whose store turns out to be damaged."""

from dataclasses import replace
from pathlib import Path

import pytest
from damage import damage_store
from repair_cluster import wait_until

from antientropy import (
    LmdbRowStore,
    Row,
    TokenRange,
)
from antientropy.sharding.errors import RequestError
from antientropy.sharding.node import ShardedNode
from gossiper import AsyncGossiper, GossipConfig

FULL = TokenRange.full()
ROWS = [
    Row(b"key%d" % number, 1 + number, b"" if number % 7 == 0 else b"value", number % 7 == 0) for number in range(900)
]


async def test_node_with_a_damaged_store_fails_and_is_not_ready(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path, durable=False) as store:
        gossiper = AsyncGossiper(replace(GossipConfig.local(), data_dir=tmp_path / "gossip"))
        async with ShardedNode(gossiper, store, replication_factor=1) as node:
            await node.wait_ready(timeout_seconds=30)
            await node.write({row.key: row.value for row in ROWS})
            assert not node.gossiper.not_ready_reason()
            damage_store(tmp_path, b"value", b"valve")
            with pytest.raises(RequestError, check=lambda error: error.reason == "storage"):
                await node.get(ROWS[1].key)
            await wait_until(lambda: "corrupt" in node.gossiper.not_ready_reason(), 30)
            assert await node.wait_stopped() == store.failure
