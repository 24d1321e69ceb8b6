"""Tests that an application can list the rows of its sharded store."""

import asyncio
import tracemalloc

import pytest
from effort import in_soak
from replicated_dicts import in_cluster

from antientropy import AsyncShardedStore, MemoryRowStore, ShardedStore, ShardedStoreError
from antientropy.sharding import coordinator, replica
from gossiper import Gossiper

CARTS = {f"cart{number}": f"items{number}" for number in range(200)} | {7: 8, b"\xffs": b"", "7": ""}


@pytest.fixture(autouse=True)
def use_small_pages(monkeypatch):
    monkeypatch.setattr(replica, "PAGE_ROWS_MAX", 10)


async def start(cluster, count):
    stores = {}

    def attach(member):
        stores[member] = AsyncShardedStore(member, "carts", MemoryRowStore())

    for _ in range(count):
        await cluster.start_node(setup=attach)
    for store in stores.values():
        await store.wait_ready(timeout_seconds=200)
    return stores


@pytest.mark.slow
@pytest.mark.parametrize("event", ["join", "kill", "writes", *in_soak("leave")])
def test_scan_returns_each_key_once(event):
    @in_cluster
    async def _(cluster):
        stores = await start(cluster, 4)
        (_, carts), *_, (last, _) = stores.items()
        await carts.write(CARTS | {"gone": "deleted"})
        await carts.delete("gone")
        actions = {"join": lambda: start(cluster, 1), "kill": lambda: cluster.kill(last), "leave": last.leave}
        pairs = []
        async with asyncio.TaskGroup() as tasks:
            async for key, value in carts.scan():
                pairs.append((key, value))
                if event == "writes":
                    await carts.put(key, "seen")
                elif len(pairs) == 15:
                    tasks.create_task(actions[event]())
                await asyncio.sleep(0.2)
        assert (len(pairs), dict(pairs)) == (len(CARTS), CARTS)


@pytest.mark.parametrize(("problem", "reason"), [("no quorum", "not_enough_replicas"), ("stop", "stopping")])
def test_scan_that_cannot_finish_raises_an_error(problem, reason):
    @in_cluster
    async def _(cluster):
        stores = await start(cluster, 3)
        first, *others = stores
        await stores[first].write(CARTS)
        await anext(pairs := stores[first].scan())
        stopped = others if problem == "no quorum" else [first]
        for member in stopped:
            await cluster.stop(member)
        await asyncio.sleep(5)
        with pytest.raises(ShardedStoreError) as raised:
            [pair async for pair in pairs]
        assert raised.value.reason == reason


def create_lone_store(cluster_name):
    g = Gossiper(cluster_name, listen="127.0.0.1:0")
    return g, ShardedStore(g, "carts", MemoryRowStore(), replication_factor=1)


def test_blocking_scan_moves_a_store_into_another_cluster():
    (old_member, old), (new_member, new) = map(create_lone_store, ("old", "new"))
    with old_member, new_member:
        old.write(CARTS)
        assert next(old.scan()) in CARTS.items()
        assert new.import_rows(old.scan) == len(CARTS)
        assert dict(new.scan()) == CARTS


def test_blocking_scan_holds_few_large_values_at_a_time():
    g, carts = create_lone_store("shop")
    with g:
        for number in range(100):
            carts.put(number, "x" * 500_000)
        tracemalloc.start()
        try:
            count = sum(1 for _ in carts.scan())
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert (count, peak_bytes < 20_000_000) == (100, True)


def test_scan_of_a_small_store_on_many_members_reads_many_partitions_in_one_call():
    @in_cluster
    async def _(cluster):
        carts, *_ = (await start(cluster, 5)).values()
        await carts.write(CARTS)
        await asyncio.sleep(60)
        calls = []
        cluster.network.faults = lambda call: calls.append(call) if "ClusterService" in call.service else None
        assert {key: value async for key, value in carts.scan()} == CARTS
        assert 0 < len(calls) < 150


@pytest.mark.slow
def test_scan_discards_few_rows_if_their_keys_help_to_fill_the_pages(monkeypatch):
    for module in replica, coordinator:
        monkeypatch.setattr(module, "RESULT_BYTES_MAX", 100)
    rows, counts = {f"customer {number:040}": "x" for number in range(1_000)}, []
    scan_part = coordinator.Coordinator._scan_part

    async def count_rows(*args, **options):
        page, end = await scan_part(*args, **options)
        counts.append(len(page))
        return page, end

    monkeypatch.setattr(coordinator.Coordinator, "_scan_part", count_rows)

    @in_cluster
    async def _(cluster):
        carts, *_ = (await start(cluster, 4)).values()
        await asyncio.sleep(30)
        await carts.write(rows)
        assert {key: value async for key, value in carts.scan()} == rows
        assert sum(counts) < 1.25 * len(rows)


def test_blocking_store_names_a_function_of_the_wrong_kind():
    g = Gossiper("shop", listen="127.0.0.1:0")
    carts = ShardedStore(g, "carts", MemoryRowStore(), replication_factor=1, updates=True)
    with g:
        with pytest.raises(TypeError, match="scan must be"):
            carts.import_rows(carts.scan())
        with pytest.raises(TypeError, match="AsyncShardedStore"):
            carts.update("ada", asyncio.sleep)
