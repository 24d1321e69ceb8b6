"""Cancel and stop at every state: no lease, snapshot or task is left behind, and the next repair goes on."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest
from repair_cluster import Cluster, Store, cluster, copies_needed, diverge, repaired, rows_named, until

from antientropy import (
    LmdbRowStore,
    MemoryRowStore,
    RepairOptions,
    RepairRequestError,
    RepairState,
    RepairUpdate,
    ServiceStoppedError,
)
from antientropy.stores.lmdb_files import LmdbReader
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

#: The message at which a repair stands still: its method, and whether it is the request or the answer. ``Verify`` is
#: the comparison after rows have moved.
PLACES = [(method, way) for method in ("Compare", "Locate", "Fetch", "Push", "Send", "Verify") for way in (True, False)]


def stores_of(count: int) -> list[Store]:
    stores: list[Store] = [MemoryRowStore() for _ in range(count)]
    for store in stores:
        store.apply(rows_named(1_000))
    diverge(stores, 5, 200, keys=1_000)
    return stores


class Halt:
    """Holds the first message of a kind."""

    def __init__(self, made: Cluster, method: str, is_request: bool) -> None:
        self.reached = asyncio.Event()
        self._method = method
        self._is_request = is_request
        self._compared = 0
        made.network.faults = self

    def __call__(self, crossing: Crossing) -> Fault | None:
        self._compared += crossing.method == "Compare" and crossing.is_request and crossing.destination == "n1:1"
        method = "Verify" if crossing.method == "Compare" and self._compared > 1 else crossing.method
        if self.reached.is_set() or (method, crossing.is_request) != (self._method, self._is_request):
            return None
        self.reached.set()
        return Fault(FaultKind.DELAY, 30.0)


@asynccontextmanager
async def halted(
    made: Cluster, method: str, is_request: bool, options: RepairOptions | None = None
) -> AsyncIterator[tuple[str, asyncio.Task[list[RepairUpdate]]]]:
    """A repair of the first node that stands still; its ID and the task that listens."""
    halt = Halt(made, method, is_request)
    seen: list[RepairUpdate] = []

    async def listen() -> list[RepairUpdate]:
        async with aclosing(made[0].service.repair("kv", options)) as updates:
            seen.append(await anext(updates))
            seen.extend([update async for update in updates])
        return seen

    task = asyncio.create_task(listen())
    async with asyncio.timeout(10):
        await halt.reached.wait()
    try:
        yield seen[0].repair_id, task
    finally:
        made.network.faults = lambda _crossing: None
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def names_of_tasks() -> list[str]:
    """Of repair; the indexes are opened once, when a service starts."""
    names = (task.get_name() for task in asyncio.all_tasks())
    return sorted(name for name in names if "antientropy" in name and name != "antientropy open")


@pytest.mark.parametrize(("method", "is_request"), PLACES)
async def test_cancelling_leaves_nothing(method: str, is_request: bool) -> None:
    async with cluster(*stores_of(3)) as made:
        idle = names_of_tasks()
        async with halted(made, method, is_request) as (repair_id, task):
            [info] = await made[0].service.active_repairs()
            assert info.repair_id == repair_id
            await made[0].service.cancel(repair_id)
            updates = await task
        assert (updates[-1].state, updates[-1].message) == (RepairState.CANCELLED, "Repair cancelled")
        await until(lambda: made.held() == 0)
        await until(lambda: names_of_tasks() == idle)
        [info] = await made[0].service.history()
        assert info.state is RepairState.CANCELLED
        assert info.statistics.rows_moved <= 2 * info.statistics.rows_differing
        with pytest.raises(RepairRequestError, match="is not running"):
            await made[0].service.cancel(repair_id)
        # Nothing is in the way of the next one, and it moves only what still differs.
        _, copies = copies_needed(made.nodes)
        again = (await repaired(made[1]))[-1]
        assert (again.state, again.statistics.rows_moved) == (RepairState.COMPLETED, copies)
        assert made.equal()


@pytest.mark.parametrize("method", ["Compare", "Push", "Verify"])
async def test_stopping_the_service_leaves_nothing(method: str) -> None:
    async with cluster(*stores_of(3)) as made:
        async with halted(made, method, is_request=True) as (_, task):
            await made[0].service.stop()
            with pytest.raises(ServiceStoppedError, match="was stopped"):
                await task
        with pytest.raises(ServiceStoppedError, match="not running"):
            await anext(made[0].service.repair("kv"))
        await until(lambda: made.held() == 0)
        [info] = await made[0].service.history()
        assert info.detail == "Repair cancelled: this node was stopped"
        assert (await repaired(await made.restart(0)))[-1].state is RepairState.COMPLETED
        assert made.equal()


async def test_who_no_longer_listens_ends_the_repair() -> None:
    async with cluster(*stores_of(2)) as made:
        async with aclosing(made[0].service.repair("kv")) as updates:
            first = await anext(updates)
        assert made.held() == 0
        [info] = await made[0].service.history()
        assert (info.repair_id, info.state) == (first.repair_id, RepairState.CANCELLED)
        assert "disconnected" in info.detail


async def test_a_repair_whose_service_stops_as_it_begins_says_so() -> None:
    async with cluster(*stores_of(2)) as made:
        service = made[0].service
        task = asyncio.create_task(repaired(made[0]))
        while not service._tasks:
            await asyncio.sleep(0)
        await service.stop()
        with pytest.raises(ServiceStoppedError):
            await asyncio.wait_for(task, 10)


async def test_a_reader_that_opens_after_its_repair_was_cancelled_is_closed(tmp_path: Path) -> None:
    """The application has the store for itself just then. Pages of a reader that nobody closes are kept for ever."""

    reached, free = threading.Event(), threading.Event()
    late: list[LmdbReader] = []

    class BusyStore(LmdbRowStore):
        def read(self, on_open: Callable[[], None] | None = None) -> LmdbReader:
            if on_open is not None:
                return super().read(on_open)
            reached.set()
            assert free.wait(30)
            late.append(super().read())
            return late[-1]

    with BusyStore(tmp_path, durable=False) as store:
        store.apply(rows_named(20))
        async with cluster(store, MemoryRowStore()) as made:
            task = asyncio.create_task(repaired(made[0]))
            await until(reached.is_set)
            [info] = await made[0].service.active_repairs()
            cancelling = asyncio.create_task(made[0].service.cancel(info.repair_id))
            await asyncio.wait({cancelling}, timeout=0.3)
            free.set()
            await cancelling
            await asyncio.gather(task, return_exceptions=True)
            await until(lambda: len(late) > 0 and not store._readers)
