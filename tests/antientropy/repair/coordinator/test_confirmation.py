"""Tests which synced ranges a repair confirms, because a confirmation permits purging their tombstones."""

import pytest
from repair_cluster import join_messages, memory_cluster

from antientropy import MemoryRowStore, RepairConfig, RepairState, Row, TokenRange
from antientropy.repair.models import SelectedRange

CONFIG = RepairConfig(
    version_at=lambda seconds: int(seconds * 1_000) << 16, version_time=lambda version: (version >> 16) / 1_000
)


@pytest.mark.parametrize("sender", [0, 2])
@pytest.mark.parametrize("has_tombstone", [False, True])
async def test_range_is_not_confirmed_while_a_replica_that_only_sends_lacks_a_tombstone(
    sender: int, has_tombstone: bool
) -> None:
    stores = [MemoryRowStore() for _ in range(3)]
    for number, store in enumerate(stores):
        is_deleted = has_tombstone or number != sender
        store.apply([Row(b"key", 2, b"", deleted=True) if is_deleted else Row(b"key", 1, b"old")])
    async with memory_cluster(*stores, config=CONFIG) as cluster:
        replicas, service = tuple(cluster.ring.endpoints), cluster[0].service
        selection = SelectedRange(
            TokenRange.full(), replicas, is_complete=True, peers=replicas[1:], send_only=(replicas[sender],)
        )
        updates = [update async for update in service.synchronize("kv", [selection])]
        watermarks = [cluster[number].service.node.watermarks["kv"].read() for number in range(3)]
    assert updates[-1].state is RepairState.COMPLETED, join_messages(updates)
    assert [bool(each.repaired.any()) for each in watermarks] == [has_tombstone] * 3
