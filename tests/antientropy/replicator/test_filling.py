"""Tests when a store that starts is ready, on dicts in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from replicated_dicts import HOUR, Rows, SlowStore, Store, break_off, count_scans, fail, in_cluster, number_rows

from antientropy.gossip import build_gossip_key
from gossiper import AsyncGossiper, JoinError
from gossiper.testing import MemoryCluster
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

pytestmark = pytest.mark.slow

ROWS = number_rows(50)
OWN_ROWS: Rows = {"own": (1, "v")}
MARK_KEY = build_gossip_key("FILLED_", "kv")


async def start_filled(cluster: MemoryCluster, count: int, rows: Rows = ROWS) -> list[SlowStore]:
    """Start stores, and complete a repair, so that no other can fill a new store in the next 30 seconds."""
    stores = [SlowStore(rows, HOUR) for _ in range(count)]
    for store in stores:
        await cluster.start_node(setup=store.attach)
    await cluster.converged()
    await stores[0].repair()
    for store in stores:
        store.scanned_at.clear()
    return stores


async def add_worker(cluster: MemoryCluster, store: Store) -> AsyncGossiper:
    return await cluster.start_node(setup=store.attach, wait=False)


@pytest.mark.parametrize("fault", ["stop", "kill", "scan fails", "restarts empty"])
def test_copy_continues_with_another_source(fault: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), new = await start_filled(cluster, 2), Store({}, HOUR)
        a.scan_seconds = b.scan_seconds = 5
        if fault == "scan fails":
            a.scan = fail
        await add_worker(cluster, new)
        if fault != "scan fails":
            await (cluster.stop if fault == "stop" else cluster.kill)(a.member)
        if fault == "restarts empty":
            a.rows, a.scan_seconds, a.interval_seconds = {}, 0, None
            await cluster.restart(a.member)
        await cluster.wait_until(new.is_ready)
        assert new.rows == ROWS


@pytest.mark.parametrize("name", [None, "db"])
def test_new_store_backs_off_until_its_broken_source_is_stopped(
    name: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR, name=name)
        a.scan = fail
        a.member.set_health(serving=False)
        a.put("pushed before the first scan")

        def attach_and_write(member: AsyncGossiper) -> None:
            new.attach(member)
            new.put("written before the first scan")

        await cluster.start_node(setup=attach_and_write, wait=False)
        with pytest.raises(JoinError):
            await new.member.wait_joined()
        await asyncio.sleep(170)
        assert (len(new.rows), a.member.endpoint in new.member.not_ready_reason()) == (2, True)
        assert 5 <= len(a.scanned_at) <= 12
        await cluster.stop(a.member)
        await cluster.wait_until(new.is_ready, timeout_seconds=17)
        assert "may be behind" in caplog.text


@pytest.mark.parametrize(("rows", "down_seconds", "wait_seconds"), [({}, 0, 120), ({}, 100, 20), (OWN_ROWS, 0, 0)])
def test_only_a_new_store_waits_for_one_that_is_down(rows: Rows, down_seconds: int, wait_seconds: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node()
        (a,), new, clock = await start_filled(cluster, 1), Store(rows, HOUR), asyncio.get_running_loop().time
        await cluster.kill(a.member)
        await cluster.converged()
        await asyncio.sleep(down_seconds)
        started_at = clock()
        await add_worker(cluster, new)
        await cluster.wait_until(new.is_ready, timeout_seconds=130)
        assert clock() - started_at == pytest.approx(wait_seconds, abs=3)


@pytest.mark.parametrize("worker_count", [1, 3])
def test_store_that_had_rows_gives_up_after_three_sources(worker_count: int, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        sources, old = await start_filled(cluster, 4), Store(OWN_ROWS, HOUR, name="db")
        for source in sources:
            source.scan = fail
        workers = await asyncio.gather(*(add_worker(cluster, old) for _ in range(worker_count)))
        await cluster.wait_until(lambda: not any(worker.not_ready_reason() for worker in workers), timeout_seconds=5)
        assert (sum(bool(source.scanned_at) for source in sources), "may be behind" in caplog.text) == (3, True)


def test_store_that_cannot_scan_waits_like_a_new_one() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node()
        (a,), unreadable = await start_filled(cluster, 1), Store(OWN_ROWS, HOUR)
        await cluster.kill(a.member)
        await cluster.converged()
        unreadable.scan = fail
        await add_worker(cluster, unreadable)
        await asyncio.sleep(30)
        assert "waiting for the rows" in unreadable.member.not_ready_reason()


def test_broken_source_that_is_slow_does_not_keep_another_from_being_tried() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (*broken, healthy), new = await start_filled(cluster, 3), Store({}, HOUR)
        for source in broken:  # A scan outlasts the longest backoff, so a broken source is always due.
            source.scan, source.scan_seconds = break_off, 70
        await add_worker(cluster, new)
        await cluster.wait_until(new.is_ready, timeout_seconds=400)
        assert new.rows == ROWS
        assert all(source.scanned_at[0] < healthy.scanned_at[0] for source in broken)


def test_wait_joined_of_every_worker_does_not_time_out_while_a_long_copy_makes_progress() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), SlowStore({}, HOUR, name="db")
        a.rows, new.merge_seconds = {number: (1, bytes(400_000)) for number in range(60)}, 8
        workers = [await add_worker(cluster, new) for _ in range(2)]
        await asyncio.gather(*(worker.wait_joined() for worker in workers))
        assert new.rows == a.rows
        assert asyncio.get_running_loop().time() - a.scanned_at[0] > 60


@pytest.mark.parametrize("has_filled_store", [False, True])
def test_store_without_automatic_repairs_is_a_source_only_if_none_is_filled(has_filled_store: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        manual, new = Store({}), Store({}, HOUR)
        await add_worker(cluster, manual)
        if has_filled_store:
            await start_filled(cluster, 1)
        manual.rows = dict(OWN_ROWS)
        await cluster.start_node(setup=new.attach)
        assert new.rows == (ROWS if has_filled_store else OWN_ROWS)


def test_filled_source_whose_mark_is_late_is_awaited() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR)
        await a.member.publish({MARK_KEY: "filling"})
        a.scan = fail
        await add_worker(cluster, new)
        assert not new.is_ready()
        a.scan = a.list_rows
        await cluster.wait_until(new.is_ready)


@pytest.mark.parametrize(
    ("row_count", "rejected_count", "is_ready"),
    [(2, 1, True), (2, 2, False), (50, 10, True), (50, 11, False), (220, 20, True), (220, 21, False)],
)
def test_only_single_rows_may_be_rejected(
    row_count: int, rejected_count: int, is_ready: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1, number_rows(row_count)), Store({}, HOUR)
        new.reject(number_rows(rejected_count).__contains__)
        await add_worker(cluster, new)
        await asyncio.sleep(10)
        assert (new.is_ready(), len(new.rows)) == (is_ready, len(a.rows) - rejected_count)
        messages = [record.message for record in caplog.records if record.name == "antientropy.replicator.filling"]
        assert any("is filled, except for single rows" in message for message in messages) == is_ready


@pytest.mark.parametrize(
    ("absent_count", "has_expired", "is_ready"), [(5, False, True), (40, False, False), (40, True, True)]
)
def test_many_absent_rows_fail_a_copy(absent_count: int, has_expired: bool, is_ready: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new, absent = await start_filled(cluster, 1), Store({}, HOUR), number_rows(absent_count)
        new.merge = lambda rows: new.store_rows(row for row in rows if row[0] not in absent)
        await add_worker(cluster, new)
        if has_expired:
            a.rows = dict(new.rows)
        await asyncio.sleep(20)
        assert new.is_ready() == is_ready


def test_conflict_does_not_prevent_readiness() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR)
        a.scan = fail
        await add_worker(cluster, new)
        a.scan, new.rows["key0"] = a.list_rows, (1, "other")
        await cluster.wait_until(new.is_ready, timeout_seconds=10)
        assert new.rows.keys() == ROWS.keys()


@pytest.mark.parametrize("failure_count", [1, 20])
def test_outage_at_the_last_row_is_not_taken_for_a_rejection(failure_count: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start_filled(cluster, 1)
        new, failures = Store({}, HOUR), list[Any]()

        def merge(rows: list[Any]) -> None:
            if len(rows) > 1:
                fail()
            if len(new.rows) == len(ROWS) - 1 and len(failures) < failure_count:
                failures.append(rows)
                fail()
            new.store_rows(rows)

        new.merge = merge
        await add_worker(cluster, new)
        await cluster.wait_until(new.is_ready, timeout_seconds=600)
        assert new.rows == ROWS


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_another_worker_takes_over_and_knows_that_the_store_was_empty(ending: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR, name="db")
        a.scan = fail
        first = await add_worker(cluster, new)
        await a.replicator.deliver([("key0", *ROWS["key0"])])
        await add_worker(cluster, new)
        await getattr(cluster, ending)(first)
        await asyncio.sleep(10)
        assert not new.is_ready()
        a.scan = a.list_rows
        await cluster.wait_until(new.is_ready)
        assert new.rows == ROWS


def test_another_worker_takes_over_and_knows_that_the_store_had_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), old = await start_filled(cluster, 1), Store(OWN_ROWS, HOUR, name="db")
        a.scan, a.scan_seconds = break_off, 30
        first, _ = [await add_worker(cluster, old) for _ in range(2)]
        assert not old.is_ready()
        await cluster.stop(first)
        await cluster.wait_until(old.is_ready, timeout_seconds=120)


def test_write_of_another_worker_is_not_taken_for_an_old_row() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR, name="db")
        a.scan = fail

        def attach_and_write(member: AsyncGossiper) -> None:
            new.attach(member)
            new.put("key")

        await asyncio.gather(*(cluster.start_node(setup=setup, wait=False) for setup in (new.attach, attach_and_write)))
        await asyncio.sleep(10)
        assert all("stopping it" in worker.not_ready_reason() for worker in new.replicators)


def test_removal_of_a_store_that_is_down_ends_the_wait() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        witness = await cluster.start_node()
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR)
        await cluster.kill(a.member)
        await add_worker(cluster, new)
        await asyncio.sleep(40)
        assert "removenode" in new.member.not_ready_reason()
        witness.remove(a.member.host_id)
        await cluster.wait_until(new.is_ready, timeout_seconds=5)


def test_copy_from_a_source_that_has_restarted_empty_does_not_count() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), new = await start_filled(cluster, 2), Store({}, HOUR)
        cluster.network.hang(b.member.endpoint)  # This delays the copy, after its source has been chosen.
        start = asyncio.create_task(add_worker(cluster, new))
        await asyncio.sleep(0.3)
        await cluster.kill(a.member)
        a.rows, a.interval_seconds = {}, None
        await cluster.restart(a.member, wait=False)
        await start
        cluster.network.resume(b.member.endpoint)
        await cluster.wait_until(new.is_ready)
        assert (new.rows, bool(a.scanned_at)) == (ROWS, True)


def test_push_that_precedes_the_first_scan_is_not_taken_for_an_old_row() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), new = await start_filled(cluster, 2), Store({}, HOUR)
        a.scan = b.scan = fail
        a.put("key")
        cluster.network.hang(b.member.endpoint)  # This delays the scan.
        await add_worker(cluster, new)
        cluster.network.resume(b.member.endpoint)
        await asyncio.sleep(10)
        assert (new.received, new.is_ready()) == (["key"], False)


def test_rows_of_a_worker_that_ends_before_it_reports_are_not_taken_for_old_ones() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), SlowStore({}, HOUR, name="db")
        a.scan, new.scan_seconds = fail, 10
        first, _ = [await add_worker(cluster, new) for _ in range(2)]
        new.rows["merged by the first worker"], new.scan_seconds = (1, "v"), 0
        await cluster.kill(first)
        await asyncio.sleep(15)
        assert not new.is_ready()


def test_workers_merge_no_push_before_the_first_scan() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), SlowStore({}, HOUR, name="db")
        a.scan_seconds, new.scan_seconds = 20, 4
        a.put("key")
        await add_worker(cluster, new)
        assert new.received == []
        await cluster.wait_until(lambda: new.received == ["key"], timeout_seconds=3)


def test_worker_adopts_the_mark_only_from_one_that_replies() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), pod = await start_filled(cluster, 1), Store({}, HOUR, name="db")
        first = await add_worker(cluster, pod)
        scan_count = count_scans([a, pod])
        second = await add_worker(cluster, pod)
        assert (pod.is_ready(), count_scans([a, pod])) == (True, scan_count)
        await cluster.converged()
        for worker in first, second:
            cluster.network.hang(worker.endpoint)
        pod.rows.clear()
        await cluster.start_node(setup=pod.attach)
        assert pod.rows == ROWS


def test_last_write_of_a_member_that_learns_late_of_a_new_store_is_kept() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (source, writer), new = await start_filled(cluster, 2), Store({}, HOUR)

        def delay_gossip(crossing: Crossing) -> Fault | None:
            is_late = crossing.destination == writer.member.endpoint and crossing.method != "call"
            return Fault(FaultKind.DELAY, 0.6) if is_late else None

        cluster.network.faults = delay_gossip
        await cluster.start_node(setup=new.attach)
        writer.put("last")
        await cluster.stop(writer.member)
        await cluster.stop(source.member)
        assert new.rows == writer.rows


# -- reloads, and sources that are behind ------------------------------------------------------------------------------


def test_source_that_had_stopped_is_not_awaited_but_repaired_with_when_it_returns() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node()
        (source,), new = await start_filled(cluster, 1), Store({}, HOUR)
        await cluster.stop(source.member)
        await add_worker(cluster, new)
        await cluster.wait_until(new.is_ready, timeout_seconds=5)
        await cluster.restart(source.member, wait=False)
        await cluster.wait_until(source.is_ready)
        assert new.rows == ROWS


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("name", [None, "db"])
def test_new_store_waits_for_a_source_that_restarts(name: str | None, ending: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new = SlowStore(ROWS, HOUR, name=name), Store({}, HOUR)
        source.scan_seconds = 30
        for store in source, new:
            await add_worker(cluster, store)
        await asyncio.sleep(20)
        await getattr(cluster, ending)(source.member)
        await asyncio.sleep(5)
        await cluster.restart(source.member, wait=False)
        await cluster.wait_until(new.is_ready, timeout_seconds=120)
        assert new.rows == ROWS


@pytest.mark.parametrize("name", [None, "db"])
def test_store_counts_as_empty_across_restarts_until_it_is_filled(name: str | None) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR, name=name)
        a.scan = fail
        await add_worker(cluster, new)
        await a.replicator.deliver([("key", 1, "v")])
        for was_filled in False, True:
            a.scan = fail
            await cluster.stop(new.member)
            await cluster.restart(new.member, wait=False)
            await asyncio.sleep(5)
            assert new.is_ready() == was_filled
            a.scan = a.list_rows
            await cluster.wait_until(new.is_ready)


def test_peer_that_is_no_source_remembers_that_a_store_was_empty() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await add_worker(cluster, Store({}))
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR)
        a.scan = fail
        await add_worker(cluster, new)
        await a.replicator.deliver([("key", 1, "v")], stores=2)
        await cluster.kill(a.member)
        await cluster.converged()
        await cluster.stop(new.member)
        await cluster.restart(new.member, wait=False)
        await asyncio.sleep(30)
        assert not new.is_ready()


@pytest.mark.parametrize("mark", ["filling", "empty"])
def test_source_that_is_catching_up_is_awaited_unless_it_is_empty(mark: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), new = await start_filled(cluster, 1), Store({}, HOUR)
        a.scan = fail
        await add_worker(cluster, new)
        await cluster.kill(a.member)
        a.interval_seconds = None
        await cluster.restart(a.member, wait=False)
        await a.member.publish({MARK_KEY: mark})
        await asyncio.sleep(40)
        assert new.is_ready() == (mark == "empty")


def test_new_store_gets_a_row_that_its_source_has_rejected() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (behind, _, writer), new = await start_filled(cluster, 3), Store({}, HOUR)
        behind.reject("key".__eq__)
        await writer.replicator.deliver([("key", 1, "v"), ("other", 1, "v")])
        await asyncio.sleep(8)
        await add_worker(cluster, new)
        await cluster.wait_until(new.is_ready)
        assert "key" in new.rows


@pytest.mark.parametrize("fault", ["writer stops", "writer crashes", "slow merge"])
def test_new_store_gets_an_acknowledged_row_that_its_source_has_missed(fault: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (behind, _, writer), new = await start_filled(cluster, 3), Store({}, HOUR)
        behind.merge_seconds = 60 if fault == "slow merge" else 0
        behind.merge = fail
        await writer.replicator.deliver([("key", 1, "v")])
        if fault != "slow merge":
            await (cluster.stop if fault == "writer stops" else cluster.kill)(writer.member)
        await asyncio.sleep(8)
        await add_worker(cluster, new)
        await cluster.wait_until(lambda: new.is_ready() or "key" in new.rows)
        assert "key" in new.rows
