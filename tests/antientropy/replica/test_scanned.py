"""Repairs of stores that cannot report what others write to them: looked at once a repair, and waited for."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import aclosing

import pytest
from repair_cluster import cluster, messages, repaired, rows_named, until

from antientropy import MemoryRowStore, RepairConfig, RepairState, Replica, StoreClosedError, StoreError
from antientropy.coordinator import session as range_run
from antientropy.core.rows import Changes
from antientropy.participant import validation as peer_compare
from antientropy.stores.base import Listener
from peerkit.rpc.fake_network import Crossing


class Scanned(MemoryRowStore):
    """Reports nothing of what others write; :meth:`find_changes` looks at all rows."""

    def __init__(self) -> None:
        super().__init__()
        self.scans = 0
        self._unreported: list[Changes] = []
        self._told: Listener | None = None
        super().subscribe(self._unreported.append)

    def subscribe(self, listener: Listener | None) -> bool:
        self._told = listener
        return False

    def find_changes(self, progress: Callable[[float], None]) -> None:
        self.scans += 1
        changes, self._unreported[:] = list(self._unreported), []
        progress(1.0)
        if self._told is not None:
            for change in changes:
                self._told(change)


class Slow(MemoryRowStore):
    """Looks at a tenth of its rows, then waits for :meth:`go_on`."""

    broken = False

    def __init__(self) -> None:
        super().__init__()
        self.may = threading.Semaphore(0)

    def subscribe(self, listener: Listener | None) -> bool:
        super().subscribe(listener)
        return False

    def find_changes(self, progress: Callable[[float], None]) -> None:
        for step in range(1, 11):
            if self.broken:
                raise StoreError("a broken disk")
            assert self.may.acquire(timeout=20)
            progress(step / 10)


async def test_all_rows_are_looked_at_once_in_a_repair_of_many_passes() -> None:
    stores = [Scanned(), Scanned(), Scanned()]
    async with cluster(*stores, config=RepairConfig(pass_rows_max=400)) as made:
        await until(lambda: all(node.service._replicas["kv"].is_ready for node in made.nodes))
        for turn in range(2):
            before = [store.scans for store in stores]
            for number, store in enumerate(stores):
                store.apply(rows_named(700, version=turn + 1, start=1_000 * number))
            last = (await repaired(made[0]))[-1]
            assert last.state is RepairState.COMPLETED
            assert [store.scans - scans for store, scans in zip(stores, before, strict=True)] == [1, 1, 1]
            assert (await repaired(made[1]))[-1].state is RepairState.COMPLETED
            assert made.equal()


def test_a_store_that_can_tell_no_changes_is_refused() -> None:
    class Silent(MemoryRowStore):
        def subscribe(self, listener: Listener | None) -> bool:
            return False

    with pytest.raises(StoreError, match="find_changes"):
        Replica(Silent())


async def test_all_replicas_are_looked_at_at_once() -> None:
    """Each goes on only when the other has begun."""
    meeting = threading.Barrier(2)

    class Meeting(MemoryRowStore):
        def subscribe(self, listener: Listener | None) -> bool:
            super().subscribe(listener)
            return False

        def find_changes(self, progress: Callable[[float], None]) -> None:
            meeting.wait(timeout=10)

    here, there = Meeting(), Meeting()
    there.apply(rows_named(100))
    async with cluster(here, there) as made:
        await until(lambda: all(node.service._replicas["kv"].is_ready for node in made.nodes))
        for _ in range(2):
            assert (await repaired(made[0]))[-1].state is RepairState.COMPLETED
        assert made.equal()


@pytest.mark.parametrize("opened", [True, False])
def test_a_scan_ends_when_its_replica_is_closed(*, opened: bool) -> None:
    store = Slow()
    replica = Replica(store)
    if opened:
        store.may.release(10)
        replica.open()
    scan = replica.refresh()
    closing = threading.Thread(target=replica.close)
    closing.start()
    while not replica._closed:
        time.sleep(0.001)
    store.may.release()
    closing.join(10)
    assert not closing.is_alive()
    assert isinstance(scan.exception(), StoreClosedError)


async def test_a_replica_is_waited_for_as_long_as_its_scan_gets_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_compare, "_INDEX_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(range_run, "_NOT_READY_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(range_run, "TELL_SECONDS", 0.0)
    here, there = MemoryRowStore(), Slow()
    there.apply(rows_named(100))
    there.may.release(10)
    config = RepairConfig(not_ready_wait_seconds=0.4)
    async with cluster(here, there, config=config) as made:
        made[1].service._replicas["kv"].open()

        def go_on(crossing: Crossing) -> None:
            if crossing.is_request and crossing.method == "Compare":
                there.may.release()

        made.network.faults = go_on
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.COMPLETED
        assert made.equal()
        told = [update.message for update in updates if update.message.startswith("Waiting: n1:1 is ")]
        assert len(told) > 3
        assert "% done" in told[0]

        made.network.faults = lambda _crossing: None
        stuck = await repaired(made[0])
        assert stuck[-1].state is RepairState.FAILED
        assert "n1:1 is looking for what has changed in kv" in messages(stuck)
        there.broken = True
        there.may.release()
        assert "a broken disk" in messages(await repaired(made[0]))
        there.broken = False
        there.may.release(20)
        assert (await repaired(made[0]))[-1].state is RepairState.COMPLETED
        # The own rows are looked at first.
        there.may.release(10)
        assert (await repaired(made[1]))[-1].state is RepairState.COMPLETED


async def test_cancelled_while_it_looks_for_changes_a_repair_leaves_nothing_but_the_look() -> None:
    """That goes on to its end: the next repair needs it, too."""

    def tasks() -> list[str]:
        return sorted(name for task in asyncio.all_tasks() if "antientropy" in (name := task.get_name()))

    here, there = Slow(), MemoryRowStore()
    there.apply(rows_named(100))
    here.may.release(10)
    async with cluster(here, there) as made:
        service = made[0].service
        await until(lambda: service._replicas["kv"].is_ready and "antientropy open" not in tasks())
        idle = tasks()
        async with aclosing(service.repair("kv")) as updates:
            begun = await anext(updates)
            assert begun.state is RepairState.PREPARING
            await service.cancel(begun.repair_id)
            assert [update async for update in updates][-1].state is RepairState.CANCELLED
        assert (await service.active_repairs(), made.held()) == ([], 0)
        await until(lambda: tasks() == idle)
        here.may.release(20)
        assert (await repaired(made[0]))[-1].state is RepairState.COMPLETED
        assert made.equal()
