"""Workers that share a store, on dicts in virtual time."""

import asyncio
from itertools import count, cycle
from typing import Any

import pytest
from replicated_dicts import (
    HOUR,
    Store,
    count_scans,
    fail,
    in_cluster,
    list_workers,
    number_rows,
    sort_sources,
    start_settled,
)

from antientropy import RepairState
from gossiper.testing import MemoryCluster

pytestmark = pytest.mark.slow


async def recycle(cluster: MemoryCluster, store: Store) -> None:
    oldest = list_workers(cluster, store)[0]
    await cluster.stop(oldest)
    await cluster.restart(oldest)


def test_store_is_scanned_once_and_receives_each_row_once() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=3)
        result = await a.repair()
        assert (len(a.scanned_at), len(b.scanned_at), result.store_count) == (1, 1, 2)
        assert "2 stores" in result.message
        for number, worker in enumerate(list_workers(cluster, a)):
            a.put(number, member=worker)
        await asyncio.sleep(1)
        a.rows["unpushed"] = 1, "v"
        await b.repair()
        assert (a.received, sorted(b.received, key=str)) == ([], [0, 1, 2, "unpushed"])


def test_stores_with_one_name_are_not_compared_and_the_result_says_so() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = Store(number_rows(1), name="localhost"), Store({}, name="localhost")
        for store in a, b:
            await cluster.start_node(setup=store.attach)
        await cluster.converged()
        assert ("1 store compared" in (await a.repair()).message, b.rows) == (True, {})


def test_limit_of_replicas_counts_stores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.repair.membership.REPLICAS_MAX", 2)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start_settled(cluster, 2, workers=2)
        await a.repair()


def test_writes_while_workers_are_recycled_all_arrive_without_a_scan() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        cluster.network.delay(a.member.endpoint, b.member.endpoint, 0.02)

        async def write() -> None:
            for number, store in zip(count(), cycle([a, b])):
                store.put(number, member=list_workers(cluster, store)[-1])
                await asyncio.sleep(0.05)

        writer = asyncio.create_task(write())
        for store in [a, b] * 4:
            await recycle(cluster, store)
            await asyncio.sleep(1)
        writer.cancel()
        await asyncio.sleep(70)
        assert (a.rows, count_scans([a, b])) == (b.rows, 0)


def test_workers_that_live_shorter_than_the_interval_still_repair_once_per_interval() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = stores = [Store({}, 100, name=name) for name in "ab"]
        for store in stores * 2:
            await cluster.start_node(setup=store.attach)
        a.scanned_at.clear()
        for store in [a, b] * 12:
            await asyncio.sleep(10)
            await recycle(cluster, store)
        assert len(a.scanned_at) == 3


def test_retry_outlasts_all_workers_that_knew_of_it() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        a.rows, b.scan = number_rows(1), fail
        await a.repair(RepairState.FAILED)
        b.scan = b.list_rows
        for store in [a, b] * 2:
            await asyncio.sleep(1)
            await recycle(cluster, store)
        assert b.rows == {}
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)


@pytest.mark.parametrize("ending", ["kill", "stop", "hang", "respawn"])
@pytest.mark.parametrize("moment", ["long before", "just before", "during"])
def test_lost_worker_does_not_make_a_repair_partial(ending: str, moment: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        a.rows, lost = number_rows(10), list_workers(cluster, b)[-1]
        cluster.network.delay(a.member.endpoint, lost.endpoint, 0.1)

        async def lose_worker() -> None:
            await asyncio.sleep(0.5 if moment == "during" else 0)
            if ending == "hang":
                cluster.network.hang(lost.endpoint)
            else:
                await (cluster.stop if ending == "stop" else cluster.kill)(lost)
            if ending == "respawn":
                await cluster.restart(lost)

        task = asyncio.create_task(lose_worker())
        await asyncio.sleep(25 if moment == "long before" else 0.001)
        result = await a.repair()
        await task
        assert (b.rows, result.store_count, result.notes) == (a.rows, 2, ())


def test_error_of_a_store_is_not_concealed_by_another_worker() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        a.rows = number_rows(1)
        b.merge = lambda rows: b.store_rows((key, version + 1, value) for key, version, value in rows)
        await a.repair(RepairState.PARTIAL)


@pytest.mark.parametrize("ending", ["kill", "stop"])
def test_store_without_a_running_worker_is_named(ending: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, c = await start_settled(cluster, 3, workers=2)
        first, second = list_workers(cluster, c)
        await cluster.stop(first)
        await getattr(cluster, ending)(second)
        await cluster.converged()
        result = await a.repair(RepairState.COMPLETED if ending == "stop" else RepairState.PARTIAL)
        assert ("db2" if ending == "stop" else second.endpoint) in result.message
        assert result.store_count == 2


def test_store_that_returns_from_a_partition_is_repaired() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        cluster.partition(list_workers(cluster, a), list_workers(cluster, b))
        await asyncio.sleep(100)
        a.put("left")
        b.put("right")
        await asyncio.sleep(1)
        cluster.heal()
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)


def test_workers_of_a_broken_store_do_not_keep_the_other_stores_from_repairing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_settled(cluster, 3, workers=3)
        a.scan, b.rows = fail, number_rows(1)
        await cluster.kill(c.member)
        await cluster.wait_until(lambda: b.rows == c.rows, timeout_seconds=60)


def test_first_repair_continues_with_another_worker_of_its_peer(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, _), new = sort_sources(cluster, await start_settled(cluster, 2, workers=2)), Store({}, HOUR)
        a.rows = number_rows(1)

        def stop_and_scan() -> list[Any]:
            a.scan = a.list_rows
            cluster.network.kill(list_workers(cluster, a)[-1].endpoint)
            return a.list_rows()

        a.scan = stop_and_scan
        await cluster.start_node(setup=new.attach)
        assert (new.rows, "cannot copy" in caplog.text) == (a.rows, False)
