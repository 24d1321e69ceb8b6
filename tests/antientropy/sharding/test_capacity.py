"""Tests of the check that the rows of a decommission, a removal or a higher replication factor fit."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import AsyncMock, patch

import grpc
import pytest
from sharded_nodes import KEYS, ShardedCluster, in_cluster

from antientropy import MemoryRowStore, Row
from antientropy.core.tokens import PARTITIONS
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.capacity import measure_store
from antientropy.sharding.core.capacity import PartitionSize, Space, find_shortages
from antientropy.sharding.core.roster import Member, PartitionState, Roster
from antientropy.sharding.errors import ClusterError
from antientropy.sharding.v1.cluster_pb2 import MeasureStoreResponse


class LimitedStore(MemoryRowStore):
    free_bytes: int | None = None


async def start_limited(cluster: ShardedCluster) -> tuple[LimitedStore, int]:
    """Start four nodes. Return the store of the third, and the size of the rows that it lacks."""
    store = cluster.stores[3] = LimitedStore()
    await cluster.grow_and_fill(4)
    return store, sum(len(key) + len(cluster.truth[key].value) for key in KEYS if store.get(key) is None)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["decommission", "remove", "factor"])
@in_cluster
async def test_command_is_rejected_only_if_its_rows_do_not_fit(cluster: ShardedCluster, command: str) -> None:
    store, needed_bytes = await start_limited(cluster)
    if command == "remove":
        await cluster.kill(4)
        await asyncio.sleep(40)
    commands: dict[str, Callable[[], Awaitable[None]]] = {
        "decommission": lambda: cluster[4].commands.decommission(timeout_seconds=200),
        "remove": lambda: cluster[3].commands.remove(cluster.host_id(4)),
        "factor": lambda: cluster[1].commands.set_replication_factor(4),
    }
    run = commands[command]
    owners, row_count = cluster[3].roster.owners, store.row_count
    store.free_bytes = needed_bytes - 1
    with pytest.raises(
        ClusterError, match=f"{cluster.endpoint(3)} needs.* {needed_bytes} .* {needed_bytes - 1} .*map_bytes_max"
    ):
        await run()
    await asyncio.sleep(10)
    assert (cluster[3].roster.owners, store.row_count) == (owners, row_count)
    store.free_bytes = needed_bytes
    await run()
    await cluster.wait_until(lambda: store.row_count == len(KEYS))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["failed call", "malformed reply", "no reply", "force", "full node leaves"])
@in_cluster
async def test_decommission_is_not_rejected(cluster: ShardedCluster, case: str) -> None:
    async def hang(_request: object) -> None:
        await asyncio.sleep(60)

    store, _ = await start_limited(cluster)
    store.free_bytes, handlers = 0, cluster[3].cluster_handler.handlers
    handler = {
        "failed call": AsyncMock(side_effect=CallError(grpc.StatusCode.UNAVAILABLE, "connection reset")),
        "malformed reply": AsyncMock(return_value=MeasureStoreResponse(free_bytes=0)),
        "no reply": hang,
    }.get(case, handlers["MeasureStore"])
    with patch.dict(handlers, MeasureStore=handler):
        await cluster[3 if case == "full node leaves" else 4].commands.decommission(
            force=case == "force", timeout_seconds=200
        )


def build_roster(holders: str, owners: str) -> Roster:
    """Return a roster with one copy of each partition, placed on ``holders``. Only ``owners`` are staying."""
    members = {
        name: Member(host_id=name, endpoint=f"{name}:1", replication_factor=1, joined=1, generation=1)
        for name in holders
    }
    roster = Roster(1, members, replication_factor=1)
    for name, owned in roster.owned_partitions.items():
        member = members[name].with_states(dict.fromkeys(owned, PartitionState.COMPLETE))
        roster = roster.with_member(replace(member, is_leaving=name not in owners))
    return roster


def build_space(roster: Roster, name: str, size: PartitionSize) -> Space:
    held = roster.members[name].find_partitions(PartitionState.COMPLETE)
    return Space(0, size.size_bytes * len(held), [size if part in held else PartitionSize() for part in range(256)])


def test_doubts_count_in_favor_of_a_change() -> None:
    before, after = build_roster("ab", "ab"), build_roster("ab", "a")
    spaces = {name: build_space(before, name, PartitionSize(100)) for name in "ab"}
    assert find_shortages(before, after, spaces) == [("a", spaces["b"].stored_bytes, 0)]
    assert not find_shortages(after, after, spaces)
    assert not find_shortages(before, after, {"a": spaces["a"]})
    assert not find_shortages(before, after, spaces | {"b": build_space(before, "b", PartitionSize(100, 400))})
    filling = after.members["a"].with_states(dict.fromkeys(range(PARTITIONS), PartitionState.FILLING))
    assert not find_shortages(before, after.with_member(filling), spaces)


def test_partitions_that_a_member_will_drop_make_room() -> None:
    before = build_roster("ab", "ab")
    after = before.with_member(replace(before.members["a"], placement_key="other"))
    spaces = {"a": build_space(before, "a", PartitionSize(1_000)), "b": build_space(before, "b", PartitionSize(100))}
    assert [shortage.host_id for shortage in find_shortages(before, after, spaces)] == ["b"]


@pytest.mark.parametrize("large_ratio", [0, 0.002])
def test_sample_has_the_true_size_within_its_error(large_ratio: float) -> None:
    store, rng = MemoryRowStore(), random.Random(1)
    store.apply([Row(b"%d" % n, 1, bytes(100_000 if rng.random() < large_ratio else 100)) for n in range(8_000)])
    exact = measure_store(store).partitions
    assert tuple(map(sum, zip(*exact, strict=True))) == (store.stored_bytes, 0)
    with patch("antientropy.sharding.capacity._SAMPLE_ROWS", 2_000):
        sizes, errors = zip(*measure_store(store).partitions, strict=True)
    assert (
        abs(sum(sizes) - store.stored_bytes)
        < 4 * math.hypot(*errors)
        < store.stored_bytes * (3 if large_ratio else 0.1)
    )
