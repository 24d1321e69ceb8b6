"""Tests the calls that ``merge`` gets in a large repair, whichever side coordinates, on dicts in virtual time."""

import asyncio
import os
import threading
from itertools import pairwise
from typing import Any

import pytest
from replicated_dicts import Rows, Store, in_cluster, number_rows

from antientropy import RepairState
from antientropy.index import replica as indexed
from gossiper.testing import MemoryCluster

pytestmark = pytest.mark.slow
each_coordinator = pytest.mark.parametrize("coordinator", [0, 1], ids=["push", "fetch"])


class RecordingStore(Store):
    """A store that keeps the argument of each call of ``merge``, which can be slow."""

    call_seconds = row_seconds = 0.0

    def __init__(self, rows: Rows) -> None:
        super().__init__(rows)
        self.calls: list[list[Any]] = []

    async def _merge(self, rows: list[Any]) -> None:
        self.calls.append(rows)
        await asyncio.sleep(self.call_seconds + self.row_seconds * len(rows))
        self.merge(rows)


async def start(cluster: MemoryCluster, *contents: Rows) -> list[RecordingStore]:
    stores = list(map(RecordingStore, contents))
    for store in stores:
        await cluster.start_node(setup=store.attach)
    await cluster.converged()
    return stores


@each_coordinator
def test_rows_are_sorted_in_calls_of_a_bounded_size(coordinator: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        large: Rows = {f"large{number}": (1, "v" * 100_000) for number in range(30)}
        source, target = stores = await start(cluster, number_rows(12_000) | large, {})
        await stores[coordinator].repair()
        assert (target.rows, len(target.received)) == (source.rows, len(source.rows))
        assert all(call == sorted(call) for call in target.calls)
        assert sum(left > right for left, right in pairwise(target.received)) == 1  # The first chunk comes alone.
        assert max(map(len, target.calls)) <= 2_048
        assert max(sum(len(key + value) for key, _, value in call) for call in target.calls) < 2**20


def test_rows_from_a_third_replica_are_sorted() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, target, coordinator = await start(cluster, number_rows(3_000), {}, {})
        await coordinator.repair()
        assert target.rows == source.rows
        assert list(map(len, target.calls)) == [256, 2_048, 696]
        assert target.received[256:] == sorted(target.received[256:])


@pytest.mark.parametrize("coordinator", [0, 2], ids=["push", "send"])
def test_store_that_slows_down_after_the_first_chunk_is_filled(coordinator: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, target, _ = stores = await start(cluster, number_rows(6_000), {}, {})

        def store_and_slow_down(rows: list[Any]) -> None:
            target.store_rows(rows)
            target.row_seconds = 0.03  # The second window takes longer than its sender waits.

        target.merge = store_and_slow_down
        await stores[coordinator].repair()
        assert target.rows == source.rows


def test_pushed_rows_keep_their_order() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, target = await start(cluster, {}, {})
        await source.replicator.deliver([(key, 1, "v") for key in "cab"])
        assert target.received == list("cab")


@pytest.mark.parametrize(("coordinator", "row_seconds"), [(0, 0.1), (1, 0.05), (2, 0.1)], ids=["push", "fetch", "send"])
def test_slow_store_does_not_time_out(coordinator: int, row_seconds: float) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows: Rows = dict.fromkeys(range(3000), (1, "v" * 200))
        stores = await start(cluster, *[rows, {}, {}][: max(2, coordinator + 1)])
        stores[1].row_seconds = row_seconds
        await stores[coordinator].repair()
        assert (stores[1].rows, len(stores[1].received)) == (rows, len(rows))


@each_coordinator
def test_invalid_rows_with_adjacent_keys_are_not_taken_for_an_outage(coordinator: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        invalid: Rows = {f"child{number}": (1, "v") for number in range(100)}
        _, target = stores = await start(cluster, number_rows(900) | invalid, {})
        target.call_seconds = 0.1
        target.reject(invalid.__contains__)
        await stores[coordinator].repair(RepairState.PARTIAL)
        assert target.rows == number_rows(900)
        assert all(call == sorted(call) for call in target.calls)


@each_coordinator
def test_conflicts_do_not_split_the_calls_for_the_other_rows(coordinator: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        conflicting: Rows = dict.fromkeys(number_rows(500), (1, "other"))
        source, target = stores = await start(cluster, number_rows(1_000), conflicting)
        result = await stores[coordinator].repair(RepairState.PARTIAL)
        assert (source.rows, target.rows) == (number_rows(1_000), number_rows(1_000) | conflicting)
        assert (len(target.calls) <= 4, "conflict" in result.message) == (True, True)


@each_coordinator
@pytest.mark.parametrize("damage", ["key", "value", "truncation"])
def test_damaged_copy_is_never_merged(coordinator: int, damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = {"key": (b"key7s", b"kez7s"), "value": (b"value7", b"valve7"), "truncation": (b"skey7svalue7", b"")}[
        damage
    ]
    read = os.pread

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, target = stores = await start(cluster, number_rows(10), {})
        monkeypatch.setattr(os, "pread", lambda *arguments: read(*arguments).replace(old, new))
        result = await stores[coordinator].replicator.repair()
        assert (result.state is RepairState.COMPLETED, target.calls) == (False, [])


def test_index_that_is_still_growing_does_not_replace_that_of_the_next_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    index_all_rows, builds = indexed.index_all_rows, list[tuple[object, int]]()

    def record_thread(store: Any, *arguments: Any) -> None:
        builds.append((store, threading.get_ident()))
        index_all_rows(store, *arguments)

    monkeypatch.setattr(indexed, "index_all_rows", record_thread)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(9000), {})
        for _ in range(2):
            b.rows.clear()
            await b.repair()
            assert b.rows == a.rows

    assert len(builds) > 4, "no index has grown"
    assert len(set(builds)) == 2, "the builds of a store ran in several threads, so one can overtake another"
