"""Tests when and with which reason requests fail on a node that is stalled or leaving, in virtual time."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
from sharded_nodes import KEYS, ShardedCluster, back_up, fails_with, in_cluster

from antientropy.core.tokens import PARTITIONS
from antientropy.sharding.errors import Reason, RequestError

LARGE_VALUE = bytes(500_000)


@pytest.mark.parametrize(
    ("seconds", "failure", "expected"),
    [
        (60, None, {"write_timeout": 4, "overloaded": 20}),
        (4, Reason.STORAGE, {"storage": 8, "overloaded": 16}),
        (4, Reason.TOO_OLD, {"too_old": 24}),
        (4, None, {"": 24}),
    ],
)
@in_cluster
async def test_overdue_requests_are_rejected_only_behind_a_failing_store(
    cluster: ShardedCluster, seconds: int, failure: Reason | None, expected: dict[str, int]
) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(1)
    commits = cluster[1]._replica._commits
    commit = commits._process

    async def commit_slowly(writes: list[Any]) -> Any:
        await asyncio.sleep(seconds)
        if failure:
            raise RequestError("failed", failure)
        return await commit(writes)

    with patch.object(commits, "_process", commit_slowly):
        puts = [cluster[1].put(b"%d" % number, LARGE_VALUE) for number in range(24)]
        results = await asyncio.gather(*puts, return_exceptions=True)
    assert Counter(getattr(result, "reason", "") for result in results) == expected


@pytest.mark.slow
@in_cluster
async def test_request_names_the_stale_replica_and_what_to_do(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(2)
    backup = back_up(cluster.stores[2])
    await cluster.write(KEYS, deleted=True)
    for _ in range(2):
        await cluster.repair_all()
    await cluster.kill(2)
    cluster.stores[2] = backup
    await cluster.start(2)
    await cluster.wait_until(lambda: "stale" in cluster[2].gossiper.not_ready_reason())
    await asyncio.sleep(3)
    for node in cluster.nodes.values():
        with pytest.raises(RequestError, match=f"{cluster.endpoint(2)} is stale.*empty store") as raised:
            await node.get(KEYS[0])
        assert raised.value.reason is Reason.INCOMPLETE


@in_cluster
async def test_first_write_times_out_if_the_roster_cannot_be_saved(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.start(1)
    await cluster.settle()
    async with cluster[1]._ring._lock:
        with fails_with("write_timeout"):
            await cluster[1].put(b"ada", b"")


@in_cluster
async def test_write_of_which_a_part_was_stored_does_not_fail_as_stopping(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(2)
    coordinator = cluster[1]._coordinator
    read_versions, delays = coordinator._read_versions, [0, 1]

    async def stop_between_parts(*arguments: Any) -> Any:
        if delay := delays.pop():
            await asyncio.sleep(delay)
            raise RequestError("has left", Reason.STOPPING)
        return await read_versions(*arguments)

    with patch.object(coordinator, "_read_versions", stop_between_parts), fails_with("replica_failure"):
        await cluster[1].write(dict.fromkeys(KEYS, b"new"))
    assert {row and row.value for row in await cluster[2].read(KEYS)} == {b"new", b"value"}


@in_cluster
async def test_node_finishes_its_writes_before_it_leaves(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(2)
    node, writes = cluster[2], list[asyncio.Task[int]]()
    read_versions = node._coordinator._read_versions

    async def read_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(1.5)
        return await read_versions(*arguments)

    class Application:
        async def stop_serving(self, _reason: str) -> None:
            writes.append(asyncio.create_task(node.put(KEYS[0], b"last")))
            await asyncio.sleep(0.01)

    with (
        patch.object(node.commands, "_application", Application()),
        patch.object(node._coordinator, "_read_versions", read_slowly),
    ):
        await node.commands.decommission()
        await asyncio.gather(*writes)
    assert await cluster[1].get(KEYS[0]) == b"last"


@in_cluster
async def test_read_learns_that_an_owner_has_become_complete_before_it_fails(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster[3].stop()
    await cluster.wait_until(lambda: not cluster[1].is_member_alive(cluster.host_id(3)))
    ring, peer = cluster[1]._ring, cluster[2]._ring.member
    earlier = replace(peer.without_sources(range(PARTITIONS)), sequence=peer.sequence - 1)
    ring.roster = ring.roster.with_member(earlier)
    assert await cluster[1].get(KEYS[0]) == b"value"
