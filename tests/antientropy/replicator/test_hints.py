"""Tests hinted handoff, rejected rows and acknowledged writes. Most run without repairs, which would hide a loss."""

import asyncio
import random
import re
import time
from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest
from replicated_dicts import SlowStore, Store, fail, in_cluster, start, start_settled

from antientropy import AsyncSharedMap, RepairError, next_version
from gossiper.core.model.member import Member
from gossiper.testing import MemoryCluster

# -- hints -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["partition", "link", "database", "pause"])
@pytest.mark.parametrize("seconds", [0.3, pytest.param(20, marks=pytest.mark.slow)])
def test_missed_rows_arrive_in_order_soon_after_a_fault(fault: str, seconds: float) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, {})
        if fault == "database":
            b.merge = fail
        elif fault == "pause":
            cluster.network.hang(b.member.endpoint)
        else:
            cluster.partition(b.member, a.member if fault == "link" else [a.member, c.member])
        for number in range(20):
            a.put(number)
            await asyncio.sleep(seconds / 20)
        await asyncio.sleep(0.01)
        cluster.heal()
        cluster.network.resume(b.member.endpoint)
        b.merge = b.store_rows
        await cluster.wait_until(lambda: list(b.rows) == list(a.rows), timeout_seconds=5)


@pytest.mark.slow
def test_lost_call_is_repeated_while_the_store_merges_the_rows_of_another() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        busy = SlowStore({})
        busy.merge_seconds = 0.2
        await cluster.start_node(setup=busy.attach)
        a, other = await start(cluster, {}, {})
        cluster.partition(a.member, busy.member)
        a.put("key")
        asyncio.get_running_loop().call_later(20, cluster.heal)
        for number in range(250):
            other.put(number)
            await asyncio.sleep(0.1)
        assert "key" in busy.rows


@pytest.mark.slow
def test_hints_expire_after_ten_minutes() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        await cluster.kill(b.member)
        for key, seconds in ("old", 40), ("young", 580):
            a.put(key)
            await asyncio.sleep(seconds)
        await cluster.restart(b.member)
        await asyncio.sleep(5)
        assert b.received == ["young"]


def test_limit_drops_the_oldest_hints_and_no_row_for_a_store_that_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.replicator.pushes.QUEUED_BYTES_MAX", 100_000)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, distant, broken = await start(cluster, {}, {}, {})
        broken.merge = fail
        cluster.network.delay(a.member.endpoint, distant.member.endpoint, 0.2)
        for number in range(18):
            a.put(number, value=bytes(10_000))
            await asyncio.sleep(0.001)
        broken.merge = broken.store_rows
        await asyncio.sleep(3)
        assert (distant.received, broken.received) == (list(range(18)), list(range(8, 18)))


def test_store_that_has_stopped_gets_no_hints_but_the_rows_of_the_last_seconds() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        await cluster.stop(b.member)
        for key, seconds in ("old", 5), ("recent", 1):
            a.put(key)
            await asyncio.sleep(seconds)
        await cluster.restart(b.member)
        await asyncio.sleep(3)
        assert b.received == ["recent"]


def test_stop_does_not_wait_for_a_store_that_is_down(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b, _), clock = await start(cluster, {}, {}, {}), asyncio.get_running_loop().time
        await cluster.kill(b.member)
        await cluster.converged()
        a.replicator.push((number, 1, "v") for number in range(7))
        stopped_at = clock()
        await cluster.stop(a.member)
        assert clock() - stopped_at < 1
        assert re.findall(r"abandons (\d+) .* (\S+:7000)", caplog.text) == [("7", b.member.endpoint)]


def test_stop_does_not_present_its_queue_as_all_that_a_store_lacks(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        await cluster.kill(b.member)
        a.replicator.push((number, 1, bytes(200_000)) for number in range(200))
        await cluster.stop(a.member)
        (count,) = re.findall(r"abandons (\d+) rows .* besides any that it dropped earlier", caplog.text)
        assert int(count) < 200


@pytest.mark.slow
def test_rows_that_a_stop_abandons_for_a_live_store_are_repaired_soon(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, unreachable = await start_settled(cluster, 3)
        cluster.partition(a.member, unreachable.member)
        a.put("key")
        await cluster.stop(a.member)
        assert "abandons" not in caplog.text  # The second store has taken over.
        await cluster.wait_until(lambda: "key" in unreachable.rows, timeout_seconds=90)


def test_slow_merge_gets_each_row_once() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        slow = SlowStore({})
        slow.merge_seconds = 12
        await cluster.start_node(setup=slow.attach)
        (a,) = await start(cluster, {})
        await a.replicator.deliver([("key", 1, "v")], timeout_seconds=13)
        await asyncio.sleep(15)
        assert slow.received == ["key"]


def test_rows_go_to_another_worker_if_the_first_does_not_reply() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        b = Store({}, name="db")
        first, _ = [await cluster.start_node(setup=b.attach) for _ in range(2)]
        (a,) = await start(cluster, {})
        cluster.partition(a.member, first)
        await a.replicator.deliver([("key", 1, "v")])
        await a.replicator.deliver([("next", 1, "v")], timeout_seconds=0.1)


# -- rejected rows -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pattern", ["x.", ".x", "x.x", "..x...xx..x.", "x" * 40 + "....", "." * 40 + "x" * 5])
@pytest.mark.parametrize("value_bytes", [1, 300_000])
def test_rejected_rows_delay_no_other(pattern: str, value_bytes: int, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        b.reject(lambda key: pattern[key] == "x")
        a.replicator.push((key, 1, bytes(value_bytes)) for key in range(len(pattern)))
        await cluster.wait_until(lambda: len(b.rows) == pattern.count("."), timeout_seconds=3)
        assert all(pattern[int(key)] == "x" for key in re.findall(r"rejected the key (\d+)", caplog.text))


def test_row_is_rejected_only_once_merge_accepts_another(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        b.reject(lambda key: key == "invalid")
        a.put("invalid")
        await asyncio.sleep(5.1)
        assert "rejected" not in caplog.text
        await a.replicator.deliver([("valid", 1, "v")], timeout_seconds=0.1)
        await asyncio.sleep(0.1)
        b.merge = b.store_rows
        await asyncio.sleep(3)
        assert (b.received, "'invalid'" in caplog.text) == (["valid"], True)


@pytest.mark.slow
def test_valid_rows_are_prompt_beside_one_rejected_row_per_second() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        b.reject(lambda key: key == "invalid")
        for number in range(400):
            a.put(number if number % 10 else "invalid", version=number)
            await asyncio.sleep(0.1)
            assert a.rows.keys() - b.rows.keys() == {"invalid"}


@pytest.mark.slow
def test_rejected_row_is_left_to_a_repair() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_settled(cluster, 2)
        b.reject(lambda key: key == "invalid")
        a.put("invalid")
        a.put("valid")
        await asyncio.sleep(0.1)
        b.merge = b.store_rows
        await cluster.wait_until(lambda: a.rows == b.rows)


@pytest.mark.parametrize("working_call", [None, 2])
def test_database_that_is_down_gets_few_calls(working_call: int | None) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), calls = await start(cluster, {}, {}), list[Any]()

        def merge(rows: list[Any]) -> None:
            calls.append(rows)
            if len(calls) != working_call:
                fail()

        b.merge = merge
        for number in range(0, 5000, 200):
            a.replicator.push((key, 1, "v") for key in range(number, number + 200))
            await asyncio.sleep(0.2)
        assert 5 <= len(calls) <= 70
        b.merge = b.store_rows
        await asyncio.sleep(2)
        assert len(b.rows) >= (4980 if working_call else 5000)


# -- acknowledged writes -----------------------------------------------------------------------------------------------


def test_deliver_returns_as_soon_as_enough_stores_have_the_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, broken = await start(cluster, {}, {}, {})
        broken.merge = fail
        async with asyncio.timeout(0.1):
            await a.replicator.deliver([("key", 1, "v")], timeout_seconds=60)
        assert b.received == ["key"]


def test_deliver_counts_only_other_stores_that_have_all_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = stores = [Store({}, name=name) for name in "abc"]
        for store in stores * 2:
            await cluster.start_node(setup=store.attach)
        await a.replicator.deliver(((number, 1, bytes(200_000)) for number in range(5)), stores=2)
        assert len(b.rows) == len(c.rows) == 5
        c.reject(lambda key: key == "invalid")
        with pytest.raises(TimeoutError, match=r"1 of 2 .*\(2 up\)"):
            await a.replicator.deliver([("invalid", 1, "v"), ("valid", 1, "v")], stores=2, timeout_seconds=1)


def test_deliver_fails_without_another_store_and_waits_for_one_that_appears() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,) = await start(cluster, {})
        await a.replicator.deliver([])
        with pytest.raises(TimeoutError, match="0 of 1"):
            await a.replicator.deliver([("early", 1, "v")])
        delivery = asyncio.create_task(a.replicator.deliver([("key", 1, "v")], timeout_seconds=30))
        await asyncio.sleep(20)
        (b,) = await start(cluster, {})
        await delivery
        assert b.received == ["key"]


def test_store_that_has_stopped_does_not_count() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {}, {})
        delivery = asyncio.create_task(a.replicator.deliver([("key", 1, "v")], stores=2))
        await cluster.wait_until(lambda: bool(b.rows))
        await cluster.stop(b.member)
        await start(cluster, {})
        with pytest.raises(TimeoutError, match="1 of 2"):
            await delivery


@pytest.mark.parametrize("name", [None, "db"])
def test_rows_that_a_store_has_merged_before_its_restart_do_not_count(name: str | None) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), b = await start(cluster, {}), Store({}, name=name)
        await cluster.start_node(setup=b.attach)
        b.reject(lambda key: key == 1)
        delivery = asyncio.create_task(a.replicator.deliver([(key, 1, bytes(300_000)) for key in (0, 1)]))
        await cluster.wait_until(lambda: bool(b.rows))
        await cluster.kill(b.member)
        b.rows.clear()
        b.merge = b.store_rows
        await (cluster.start_node(setup=b.attach) if name else cluster.restart(b.member))
        await delivery
        assert len(b.rows) == 2


def test_deliver_rejects_invalid_arguments_and_ends_with_the_member() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,), rows = await start(cluster, {}), [("key", 1, "v")]
        for name in "stores", "timeout_seconds":
            with pytest.raises(ValueError, match=name):
                await a.replicator.deliver(rows, **{name: 0})
        delivery = asyncio.create_task(a.replicator.deliver(rows, timeout_seconds=10**6))
        await asyncio.sleep(1)
        await cluster.stop(a.member)
        for call in delivery, a.replicator.deliver([]):
            with pytest.raises(RepairError):
                await call


# -- versions, and members that have stopped ---------------------------------------------------------------------------


def test_version_is_the_time_unless_the_stored_one_is_ahead() -> None:
    assert time.time_ns() <= next_version(None) <= next_version(0) <= time.time_ns()
    ahead, count = time.time_ns() + 10**12, 20_000
    state = random.getstate()
    versions = Counter(next_version(ahead) for _ in range(count))
    assert (min(versions) > ahead, random.getstate()) == (True, state)
    assert sum(ties * (ties - 1) for ties in versions.values()) / (count * (count - 1)) < 1 / 50_000


def test_writes_within_one_tick_of_a_coarse_clock_get_different_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    read_clock = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: read_clock() // 15_625_000 * 15_625_000)
    assert sum(next_version(1) == next_version(1) for _ in range(20_000)) < 10


@pytest.mark.parametrize("stored", [-1, 1.5, "1", 2**64 - 1])
def test_invalid_stored_version_is_rejected(stored: Any) -> None:
    with pytest.raises(ValueError, match="stored"):
        next_version(stored)


def test_requests_do_not_visit_members_that_have_stopped() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        maps = []
        member = await cluster.start_node(setup=lambda member: maps.append(AsyncSharedMap(member, "flags")))
        a, _, stopped = await start(cluster, {}, {}, {})
        await cluster.stop(stopped.member)
        await cluster.converged()
        member.owner("fills the cache")
        with patch.object(Member, "build_view", autospec=True, side_effect=Member.build_view) as build_view:
            await a.replicator.deliver([("key", 1, "v")])
            await maps[0].set("key", 1)
            assert len(await member.call_all("any")) == len(member.members(serving=True)) == 3
            member.owner("key")
        assert stopped.member.endpoint not in {call.args[0].endpoint for call in build_view.call_args_list}
