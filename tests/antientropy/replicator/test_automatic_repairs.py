"""When the replicator repairs by itself, on dicts in virtual time."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from itertools import pairwise
from typing import Any

import pytest
from replicated_dicts import HOUR, Store, break_off, count_scans, fail, in_cluster, number_rows, start, start_settled

from antientropy import AsyncReplicator, RepairState
from gossiper import AsyncGossiper, EventsMissed
from gossiper.testing import MemoryCluster

pytestmark = pytest.mark.slow


def list_full_repairs(stores: list[Store]) -> list[float]:
    """Return the times at which more than two stores were scanned."""
    counts = Counter(time for store in stores for time in set(store.scanned_at))
    return sorted(time for time, count in counts.items() if count > 2)


def list_gaps(store: Store) -> list[float]:
    return [later - earlier for earlier, later in pairwise(store.scanned_at)]


# -- the interval, and replicas that come and go -----------------------------------------------------------------------


def test_cluster_repairs_once_per_interval_even_if_a_replica_has_failed() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, {}, interval_seconds=100)
        await asyncio.sleep(350)
        assert len(list_full_repairs([a, b, c])[1:]) == 4  # The first entry is that of the starts.
        await cluster.kill(a.member)
        c.rows = number_rows(1)
        await cluster.wait_until(lambda: b.rows == c.rows, timeout_seconds=110)


@pytest.mark.parametrize("absence", ["restart", "partition", "join"])
@pytest.mark.parametrize("index", [0, 2])
def test_replica_is_repaired_soon_after_it_appears(absence: str, index: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {}, {}, {}, interval_seconds=3600)
        await asyncio.sleep(70)
        absent = stores.pop(index)
        stores[0].rows = number_rows(3)
        if absence == "restart":
            await cluster.kill(absent.member)
            await cluster.restart(absent.member)
        elif absence == "partition":
            cluster.partition(absent.member, [store.member for store in stores])
            await asyncio.sleep(40)
            cluster.heal()
        else:
            (absent,) = await start(cluster, {}, interval_seconds=3600)
        await cluster.wait_until(lambda: absent.rows == number_rows(3), timeout_seconds=20)


def test_rollout_keeps_the_minimum_distance() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        *stores, witness = await start(cluster, *[number_rows(1)] * 9, interval_seconds=3600)
        await asyncio.sleep(70)
        for store in stores:
            await cluster.stop(store.member)
            store.rows = {}
            await cluster.restart(store.member)
            await asyncio.sleep(5)
        await asyncio.sleep(100)
        assert all(store.rows for store in stores)
        times = list_full_repairs([*stores, witness])
        assert min(later - earlier for earlier, later in pairwise(times)) >= 30
        assert len(times) <= 5


def test_failed_automatic_repair_is_logged_and_repeated(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {}, interval_seconds=3600)
        a.rows, b.scan = number_rows(1), break_off
        await cluster.wait_until(lambda: "automatic" in caplog.text)
        b.scan = b.list_rows
        await cluster.wait_until(lambda: a.rows == b.rows)


@pytest.mark.parametrize("fault", ["scan fails", "crash"])
def test_another_replica_takes_over_from_a_faulty_coordinator(fault: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, {}, interval_seconds=3600)
        a.scan, a.scanned_at, b.rows = break_off, [], number_rows(1)
        if fault == "crash":
            await cluster.wait_until(lambda: bool(a.scanned_at))
            await cluster.kill(a.member)
        await cluster.wait_until(lambda: b.rows == c.rows, timeout_seconds=80)


def test_nothing_is_scanned_without_an_interval() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(1), {})
        b.merge = fail
        a.put("missed")
        await asyncio.sleep(100)
        assert a.scanned_at == b.scanned_at == []


def test_replicas_that_start_together_scan_little() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = [Store(number_rows(10) if number == 0 else {}, HOUR) for number in range(8)]
        await asyncio.gather(*(cluster.start_node(setup=store.attach) for store in stores))
        await asyncio.sleep(100)
        assert all(store.rows == number_rows(10) for store in stores)
        assert count_scans(stores) <= 40


def test_repair_that_lacks_only_a_store_that_is_down_is_not_retried() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_settled(cluster, 3)
        await cluster.kill(c.member)
        await asyncio.sleep(200)
        assert (len(a.scanned_at), len(b.scanned_at)) == (1, 1)
        b.put("key")
        await cluster.restart(c.member)
        assert c.rows == b.rows


def test_retries_back_off_and_continue_while_a_store_is_down() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_settled(cluster, 3)
        a.rows["key"], b.rows["key"] = (1, "one"), (1, "other")
        await cluster.kill(c.member)
        await asyncio.sleep(260)
        assert [gap // 10 for gap in list_gaps(a)] == [3, 6, 12]


def test_manual_repair_settles_a_due_one() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, {}, interval_seconds=HOUR)
        await b.repair()
        scan_count = count_scans([a, b, c])
        await asyncio.sleep(100)
        assert count_scans([a, b, c]) == scan_count


# -- the first repair of a store ---------------------------------------------------------------------------------------


def attach_slow_store(member: AsyncGossiper, store: Store, seconds_per_batch: float) -> None:
    async def merge(rows: list[Any]) -> None:
        await asyncio.sleep(seconds_per_batch)
        store.store_rows(rows)

    AsyncReplicator(member, "kv", store.list_rows, merge, store="slow")


def test_first_member_has_the_rows_of_one_peer_when_it_is_ready() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        a.rows, b.rows, new = number_rows(10), number_rows(10) | {"only b": (1, "v")}, Store({"own": (1, "v")}, HOUR)
        member = await cluster.start_node(setup=new.attach, wait=False)
        assert (member.not_ready_reason(), b.scanned_at) == ("", [])
        assert new.rows == a.rows == number_rows(10) | {"own": (1, "v")}
        await cluster.wait_until(lambda: new.rows == a.rows == b.rows, timeout_seconds=10)


@pytest.mark.parametrize(("seconds_per_batch", "start_seconds"), [(1.5, 10), (20, 2)])
def test_start_of_each_worker_waits_within_its_limits(seconds_per_batch: float, start_seconds: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new, clock = await start_settled(cluster, 1), Store({}), asyncio.get_running_loop().time
        a.rows = {number: (1, bytes(400_000)) for number in range(60 if start_seconds == 10 else 2)}
        started_at = clock()
        first = await cluster.start_node(setup=lambda g: attach_slow_store(g, new, seconds_per_batch), wait=False)
        assert clock() - started_at == pytest.approx(start_seconds, abs=0.5)
        second = await cluster.start_node(setup=lambda g: attach_slow_store(g, new, 0), wait=False)
        assert clock() - started_at < 2 * start_seconds + 0.5
        assert a.member.endpoint in second.not_ready_reason() == first.not_ready_reason()
        await cluster.wait_until(lambda: not second.not_ready_reason())
        assert (new.rows, len(a.scanned_at)) == (a.rows, 1)


def test_due_repair_waits_for_the_first_repair_of_a_store() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), new = await start_settled(cluster, 2), Store({})
        a.rows = b.rows = number_rows(1)
        await cluster.start_node(setup=lambda g: attach_slow_store(g, new, 8), wait=False)
        await cluster.wait_until(lambda: bool(b.scanned_at))
        assert new.rows == a.rows


def test_failed_first_repair_is_logged_and_repeated_until_the_member_is_ready(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_settled(cluster, 1), Store({}, HOUR)
        a.rows, a.scan = number_rows(1), break_off
        member = await cluster.start_node(setup=new.attach, wait=False)
        assert (bool(member.not_ready_reason()), "cursor lost" in caplog.text) == (True, True)
        a.scan = a.list_rows
        await cluster.wait_until(lambda: not member.not_ready_reason())
        assert new.rows == a.rows


def test_first_repair_follows_a_late_join() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_settled(cluster, 1), Store({}, HOUR)
        a.rows = number_rows(1)
        cluster.network.hang(a.member.endpoint)
        member = await cluster.start_node(setup=new.attach, wait=False)
        await asyncio.sleep(100)
        cluster.network.resume(a.member.endpoint)
        await cluster.wait_until(lambda: not member.not_ready_reason())
        assert new.rows == a.rows


# -- missed pushes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["network", "database", "full queue", "blocked loop"])
def test_missed_push_is_repaired_within_a_minute(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.replicator.pushes.QUEUED_BYTES_MAX", 10_000)  # The hints must not suffice.

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_settled(cluster, 3)
        await a.repair()
        if fault == "network":
            cluster.network.cut(c.member.endpoint, b.member.endpoint)
        elif fault == "database":
            b.merge = fail
        elif fault == "full queue":
            cluster.network.delay(c.member.endpoint, b.member.endpoint, 0.2)
        for number in range(100):
            c.put(number)
            if fault != "blocked loop":
                await asyncio.sleep(0.001)
        await asyncio.sleep(20 if fault == "network" else 10)
        cluster.network.heal_all()
        b.merge = b.store_rows
        assert b.rows != c.rows
        assert len(c.member.members(alive=True)) == 3
        await cluster.wait_until(lambda: a.rows == b.rows == c.rows, timeout_seconds=40)


@pytest.mark.parametrize("ending", ["kill", "kill and respawn", "stop"])
@pytest.mark.parametrize("workers", [1, 2])
def test_push_that_reached_only_one_store_is_repaired_after_its_writer_has_gone(ending: str, workers: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_settled(cluster, 3, workers=workers)
        b.merge = fail
        c.put("key")
        await asyncio.sleep(0.001)
        await (cluster.stop if ending == "stop" else cluster.kill)(c.member)
        b.merge = b.store_rows
        assert (list(a.rows), b.rows) == (["key"], {})
        if ending == "kill and respawn":
            await cluster.restart(c.member)
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=30)


def test_push_that_is_missed_during_a_repair_gets_another() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        slow = Store({})
        await cluster.start_node(setup=lambda g: attach_slow_store(g, slow, 8))
        await asyncio.sleep(70)
        a.rows["unpushed"] = b.rows["unpushed"] = 1, "v"
        repair = asyncio.create_task(a.repair())
        await asyncio.sleep(1)
        a.merge = fail
        b.put("key")
        b.rows["without a hint"] = 1, "v"
        await repair
        a.merge = a.store_rows
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)


def test_outage_under_constant_writes_backs_off_and_is_repaired_soon_after_its_end() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        b.merge = b.scan = fail
        a.rows["unpushed"] = 1, "v"  # Hints bring the other rows.
        for number in range(50):
            a.put(number)
            await asyncio.sleep(5)
        assert [gap // 10 for gap in list_gaps(a)] == [3, 6, 12]
        b.merge, b.scan = b.store_rows, b.list_rows
        a.put("last")
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)


def test_missed_push_does_not_wait_for_the_backoff_of_a_conflict() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        a.rows["conflict"], b.rows["conflict"] = (1, "one"), (1, "other")
        for _ in range(6):
            await a.repair(RepairState.PARTIAL)
        await asyncio.sleep(40)
        b.merge = b.scan = fail
        a.put("pushed")
        a.rows["key"] = 1, "v"  # No hint brings this row.
        await asyncio.sleep(10)  # The first repair after the miss fails too.
        b.merge, b.scan = b.store_rows, b.list_rows
        await cluster.wait_until(lambda: "key" in b.rows, timeout_seconds=40)


def test_later_pushes_to_a_store_that_was_repaired_are_judged_afresh() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        for key in "first", "second":
            b.merge = fail
            a.put(key)
            await asyncio.sleep(2.5)
            b.merge = b.store_rows
            await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)
        await asyncio.sleep(70)  # The hints have arrived before the repairs.
        scan_count = count_scans([a, b])
        a.put("delivered")
        await asyncio.sleep(70)
        assert count_scans([a, b]) == scan_count


def test_push_that_a_worker_has_missed_in_isolation_outlasts_an_earlier_repair() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2, workers=2)
        cluster.network.hang(b.member.endpoint)
        await cluster.wait_until(lambda: bool(a.scanned_at))
        b.put("key")
        b.rows["without a hint"] = 1, "v"
        await asyncio.sleep(25)
        cluster.network.resume(b.member.endpoint)
        assert a.rows == {}
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)


def test_clock_that_is_a_day_ahead_causes_one_more_repair_at_most() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        cluster.clocks[b.member.endpoint].jump_wall(86_400)
        a.merge = fail
        b.put("key")
        await asyncio.sleep(2.5)
        a.merge = a.store_rows
        await asyncio.sleep(150)
        assert (a.rows, len(b.scanned_at)) == (b.rows, 2)


def test_repair_that_is_rejected_backs_off(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start(cluster, {}, {}, interval_seconds=HOUR)
        monkeypatch.setattr("antientropy.repair.membership.REPLICAS_MAX", 1)
        await asyncio.sleep(150)
        assert caplog.text.count("did not complete") == 3


def test_member_that_has_missed_events_during_its_repair_repairs_again(monkeypatch: pytest.MonkeyPatch) -> None:
    overflow = asyncio.Event()

    async def miss_events(_: AsyncGossiper) -> AsyncIterator[EventsMissed]:
        await overflow.wait()
        yield EventsMissed(1)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (b,) = await start(cluster, {})
        with monkeypatch.context() as patch:
            patch.setattr(AsyncGossiper, "events", miss_events)
            (a,) = await start(cluster, {}, interval_seconds=HOUR)
        cluster.network.delay(a.member.endpoint, b.member.endpoint, 0.3)
        asyncio.get_running_loop().call_later(0.1, overflow.set)
        await a.repair()
        a.rows = number_rows(1)
        await cluster.wait_until(lambda: a.rows == b.rows, timeout_seconds=40)
