"""Tests for repairs that start while a replica is still building its index."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import aclosing, closing
from unittest.mock import patch

import pytest
from repair_cluster import join_messages, make_rows, memory_cluster, run_repair

from antientropy import MemoryRowStore, RepairState, StoreError, limits
from antientropy.index.replica import Replica
from antientropy.repair.coordinator import replica_steps, session
from antientropy.repair.participant import validation
from antientropy.stores.source import StoreReader
from peerkit.rpc.fake_network import Crossing


class BlockedStore(MemoryRowStore):
    """A store whose reads, and therefore its index build, block until ``unblocked`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.unblocked = threading.Event()
        self.is_broken = False

    def read(self, on_open: Callable[[], None] = lambda: None) -> StoreReader:
        assert self.unblocked.wait(20)
        if self.is_broken:
            raise StoreError("simulated disk failure")
        return super().read(on_open)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "_INDEX_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(session, "_NOT_READY_POLL_SECONDS", 0.05)
    monkeypatch.setattr(session, "REPORT_INTERVAL_SECONDS", 0.0)


@patch.object(limits, "NO_PROGRESS_SECONDS_MAX", 0.4)
async def test_coordinator_waits_while_index_build_makes_progress() -> None:
    remote = BlockedStore()
    remote.apply(make_rows(100))
    async with memory_cluster(MemoryRowStore(), remote) as nodes:
        replica = nodes[1].service.node.replicas["kv"]

        def advance(crossing: Crossing) -> None:
            if crossing.is_request and crossing.method == "Compare":
                replica.build_progress += 0.1
                if replica.build_progress > 0.95:
                    remote.unblocked.set()

        nodes.network.faults = advance
        updates = await run_repair(nodes[0])
        assert updates[-1].state is RepairState.COMPLETED
        assert nodes.is_converged()
        assert sum("%" in update.message and "n1:1" in update.message for update in updates) > 3


@patch.object(limits, "NO_PROGRESS_SECONDS_MAX", 0.4)
async def test_stalled_or_failed_index_build_fails_the_repair_and_is_retried() -> None:
    remote = BlockedStore()
    async with memory_cluster(MemoryRowStore(), remote) as nodes:
        updates = await run_repair(nodes[0])
        assert updates[-1].state is RepairState.FAILED
        assert "index" in join_messages(updates)
        remote.is_broken = True
        remote.unblocked.set()
        assert "simulated disk failure" in join_messages(await run_repair(nodes[0]))
        remote.is_broken = False
        assert (await run_repair(nodes[0]))[-1].state is RepairState.COMPLETED


async def test_repair_can_be_cancelled_while_waiting_for_the_local_index() -> None:
    local, remote = BlockedStore(), MemoryRowStore()
    remote.apply(make_rows(100))
    async with memory_cluster(local, remote) as nodes:
        service = nodes[0].service
        async with aclosing(service.repair("kv")) as updates:
            first_update = await anext(updates)
            assert first_update.state is RepairState.PREPARING
            await service.cancel(first_update.repair_id)
            assert [update async for update in updates][-1].state is RepairState.CANCELLED
        assert nodes.count_resources() == 0
        local.unblocked.set()
        assert (await run_repair(nodes[0]))[-1].state is RepairState.COMPLETED
        assert nodes.is_converged()


async def test_slow_build_that_fails_reports_its_error_to_a_later_request() -> None:
    store = BlockedStore()
    store.is_broken = True
    with closing(Replica(store)) as replica, patch.object(store, "read", wraps=store.read) as read:
        assert not await validation.wait_briefly_for_index(replica)
        asyncio.get_running_loop().call_soon(store.unblocked.set)
        with patch.object(validation, "_INDEX_WAIT_SECONDS", 20), pytest.raises(StoreError, match="disk failure"):
            await validation.wait_briefly_for_index(replica)
    assert read.call_count == 1


@pytest.mark.parametrize("waiter", ["peer", "repair"])
async def test_waiter_that_gives_up_leaves_a_queued_build_to_the_others(waiter: str) -> None:
    resume = threading.Event()
    async with memory_cluster(MemoryRowStore(), MemoryRowStore()) as nodes:
        service = nodes[0].service
        replica = service.node.replicas["kv"]
        await asyncio.wrap_future(replica.open_in_background())
        replica._worker.submit(resume.wait, 20)
        replica.store.interrupted_write_count += 1
        build = replica.open_in_background()
        if waiter == "peer":
            assert not await validation.wait_briefly_for_index(replica)
        else:
            with patch.object(replica_steps, "REPORT_INTERVAL_SECONDS", 0.01):
                async for update in service.repair("kv"):
                    if "Building the index" in update.message:
                        await service.cancel(update.repair_id)
        await asyncio.sleep(0)  # A cancellation reaches the thread's future through a callback.
        resume.set()
        assert not build.cancelled()
        await asyncio.wrap_future(build)
