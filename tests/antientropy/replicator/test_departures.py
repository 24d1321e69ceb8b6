"""Every way out of a replicator runs the same handover, and no accepted push is lost in it."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from commands import run_nodetool
from replicated_dicts import HOUR, SlowStore, Store, attach_all, fail, in_cluster, number_rows, start_settled

from antientropy.repair.rpc.memory import ServicerHandler
from antientropy.repair.rpc.transport import CallError
from gossiper import AsyncGossiper, GossipConfig, LifecycleError, Status
from gossiper.admin import GossipAdmin
from gossiper.testing import MemoryCluster
from gossiper.v1.admin_pb2 import DrainRequest, DrainResponse, LeaveRequest, LeaveResponse

ROWS = number_rows(20)


@pytest.mark.parametrize("command", ["drain", "decommission"])
@pytest.mark.parametrize("does_merge_work", [True, False])
async def test_nodetool_hands_over_or_fails(
    command: str, does_merge_work: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    old, other = Store({}, HOUR), Store({}, HOUR)
    other.attach(AsyncGossiper(GossipConfig.local()))
    async with other.member:
        old.attach(AsyncGossiper(GossipConfig.local(seeds=(other.member.endpoint,))))
        async with old.member:
            await old.member.wait_joined()
            await old.repair()
            other.merge = other.store_rows if does_merge_work else fail
            old.rows |= ROWS
            result = await run_nodetool(capsys, "-h", old.member.endpoint, command)
            assert old.member.info().gossip_active is (command == "drain" and not does_merge_work)
            assert (result.status, other.rows) == ((0, ROWS) if does_merge_work else (1, {})), result.err
            assert ("taken over" in result.err) is not does_merge_work
            if command == "drain":
                other.merge = other.store_rows
                result = await run_nodetool(capsys, "-h", old.member.endpoint, command)
                assert (result.status, other.rows, old.member.info().gossip_active) == (0, ROWS, False)


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_drain_fails_if_the_only_other_store_falls_silent_and_the_stop_tries_again(fault: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start_settled(cluster, 2)
        old.rows |= ROWS
        if fault == "kill":
            await cluster.kill(other.member)
        else:
            cluster.partition([old.member], [other.member])
        with pytest.raises(CallError, match="taken over"):
            await ServicerHandler(GossipAdmin(old.member)).unary("Drain", DrainRequest(), "")
        if fault == "pause":
            other.merge = fail  # Only the handover may bring the rows.
            cluster.heal()
            await cluster.converged()
            other.merge = other.store_rows
            await cluster.stop(old.member)
            assert other.rows == ROWS


@pytest.mark.parametrize("method", ["Drain", "Leave"])
def test_response_reports_the_handover_to_the_nodetool_of_the_last_release(method: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        store, _ = await start_settled(cluster, 2)
        request = DrainRequest() if method == "Drain" else LeaveRequest(timeout_seconds=10)
        response = await ServicerHandler(GossipAdmin(store.member)).unary(method, request, "")
        assert isinstance(response, DrainResponse | LeaveResponse)
        assert response.runs_handovers


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_leave_hands_over_all_keyspaces_once(is_cancelled: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, new = ([SlowStore({}, HOUR, keyspace) for keyspace in "ab"] for _ in range(2))
        for stores in old, new:
            await cluster.start_node(setup=partial(attach_all, stores))
        await asyncio.sleep(70)
        for store in old:
            store.rows, store.scan_seconds, store.scanned_at = ROWS.copy(), 1, []
        leave = asyncio.create_task(old[0].member.leave())
        await asyncio.sleep(0.5)
        assert "leaving" in old[0].member.not_ready_reason()
        if is_cancelled:
            leave.cancel()
        await asyncio.wait([leave])
        await asyncio.sleep(2)
        view = new[0].member.member(old[0].member.endpoint)
        assert (view and view.status) == Status.LEFT
        await cluster.stop(old[0].member)
        assert [len(store.scanned_at) for store in old] == [1, 1]
        assert is_cancelled or [store.rows for store in new] == [ROWS, ROWS]


@pytest.mark.parametrize("ending", ["stop", "leave"])
def test_each_accepted_push_reaches_the_successor(ending: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, other = await start_settled(cluster, 2)

        async def write() -> None:
            for number in range(10_000):
                with suppress(LifecycleError):
                    old.replicator.push([(f"k{number}", 1, "v")])
                    old.rows[f"k{number}"] = 1, "v"
                await asyncio.sleep(0.002)

        writer = asyncio.create_task(write())
        await asyncio.sleep(0.1)
        await (cluster.stop(old.member) if ending == "stop" else old.member.leave())
        await asyncio.sleep(0.2)
        writer.cancel()
        assert other.rows == old.rows != {}
        with pytest.raises(LifecycleError, match="handed over"):
            old.put("late")


@pytest.mark.parametrize(("count", "workers"), [(1, 1), (2, 2)], ids=["no successor", "named store"])
def test_push_after_a_stop_is_accepted_if_the_store_keeps_the_row(count: int, workers: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        store, *_ = await start_settled(cluster, count, workers=workers)
        for member in store.replicators:
            await cluster.stop(member)
        store.put("committed")
        assert store.rows.keys() == {"committed"}


async def test_store_accepts_pushes_again_after_its_next_start() -> None:
    old, other = Store({}, HOUR), Store({}, HOUR)
    other.attach(AsyncGossiper(GossipConfig.local()))
    async with other.member:
        old.attach(AsyncGossiper(GossipConfig.local(seeds=(other.member.endpoint,))))
        for key in "ab":
            async with old.member:
                await old.member.wait_joined()
                old.put(key)
    assert other.rows.keys() == {"a", "b"}
