"""A new store is ready only with all live rows, also if its ``merge`` or its source hides some."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest
from replicated_dicts import HOUR, Store, fail, in_cluster, number_rows, sort_sources, start, start_settled

from antientropy import RepairOptions, RepairState, TokenRange, token_of
from antientropy.core import copies
from antientropy.core.tokens import TOKEN_MAX
from antientropy.repair.running import finish_repair
from antientropy.replicator.copying import Copier
from antientropy.scanned.application import encode_row
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster
from gossiper_tools.kvstore.devcluster.children import reserve_port
from peerkit.tls.secret import generate_secret

ROWS = number_rows(100)


def test_one_dropped_row_keeps_a_store_unready_until_merge_is_fixed() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (old,), new = await start(cluster, ROWS, interval_seconds=HOUR), Store({}, HOUR)
        new.merge = lambda rows: new.store_rows(row for row in rows if row[0] != "key7")
        await cluster.start_node(setup=new.attach, wait=False)
        for _ in range(200):
            assert not new.is_ready()
            await asyncio.sleep(1)
        assert "dropped 1 row" in new.member.not_ready_reason()
        await old.repair(RepairState.PARTIAL)
        new.merge = new.store_rows
        await asyncio.sleep(70)
        assert (new.is_ready(), new.rows) == (True, ROWS)


def test_store_stays_unready_if_its_merge_drops_other_rows_each_time() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (old,), new = await start(cluster, ROWS | {"large": (1, "v")}, interval_seconds=HOUR), Store({}, HOUR)
        new.merge = lambda rows: new.store_rows(row for row in rows if row[0] in ROWS)
        await cluster.start_node(setup=new.attach, wait=False)
        await asyncio.sleep(20)
        old.rows = ROWS | {f"large{number}": (1, "v") for number in range(50)}
        await asyncio.sleep(200)
        assert not new.is_ready()


@pytest.mark.parametrize("position", [0, 1])
def test_store_whose_merge_drops_the_rows_has_not_taken_them_over(position: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        old, *others = await start_settled(cluster, 3)
        others.pop(position).merge = lambda _: None
        old.rows |= ROWS
        await cluster.stop(old.member)
        assert others[0].rows == ROWS


def test_one_broken_store_does_not_block_a_keyspace_that_is_empty_on_two() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start_settled(cluster, 3)
        sort_sources(cluster, stores)[-1].scan = fail
        await cluster.start_node(setup=(new := Store({}, HOUR)).attach, wait=False)
        await asyncio.sleep(60)
        assert new.is_ready()


@pytest.mark.parametrize("kind", ["tombstones", "expired"])
def test_any_share_of_the_rows_may_have_gone_for_a_reason(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    gone = {f"gone{number}": (1, None if kind == "tombstones" else "v") for number in range(300)}

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (old,), new = await start(cluster, ROWS | gone, interval_seconds=HOUR), Store({}, HOUR)

        def merge(rows: list[Any]) -> None:
            new.store_rows(row for row in rows if row[0] not in gone)
            if kind == "expired":
                old.rows = ROWS.copy()

        new.merge = merge
        await cluster.start_node(setup=new.attach)
        assert (new.is_ready(), new.rows, "cannot copy" in caplog.text) == (True, ROWS, False)


@pytest.mark.parametrize("has_broken_store", [False, True])
@pytest.mark.parametrize("default_rows", [{}, {"default": (1, "v")}], ids=["empty", "default row"])
def test_emptied_source_does_not_fill_a_store(default_rows: dict[str, Any], has_broken_store: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, ROWS, ROWS, ROWS, interval_seconds=HOUR)
        await asyncio.sleep(70)
        first, second, third = sort_sources(cluster, stores)
        first.rows.clear()
        second.scan = fail if has_broken_store else second.list_rows
        third.scan = fail if has_broken_store else third.list_rows
        await cluster.start_node(setup=(new := Store(default_rows, HOUR)).attach, wait=not has_broken_store)
        if has_broken_store:
            await asyncio.sleep(30)
            assert not new.is_ready()
            third.scan = third.list_rows
            await cluster.wait_until(new.is_ready)
        assert (new.is_ready(), new.rows) == (True, ROWS | default_rows)


async def import_while_one_is_stopped(cluster: MemoryCluster, imported: dict[str, Any]) -> list[Store]:
    """Start three stores, stop the last, and add unpushed rows to the one from which it will catch up."""
    stores = *others, returning = [Store(ROWS, HOUR, name=name) for name in "abc"]
    for store in stores:
        await cluster.start_node(setup=store.attach)
    await asyncio.sleep(70)
    await cluster.stop(returning.member)
    source = min(others, key=lambda store: token_of(f"{store.name} c".encode()))
    source.rows |= imported
    return stores


def test_catch_up_with_too_many_rows_to_push_reaches_the_third_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "_LISTED_ROWS_MAX", 5)
    imported = {f"imported{number}": (1, "v") for number in range(6)}

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = *_, returning = await import_while_one_is_stopped(cluster, imported)
        await cluster.start_node(setup=returning.attach)
        await asyncio.sleep(120)
        assert [store.rows for store in stores] == [ROWS | imported] * 3


def test_catch_up_reaches_the_third_store_although_a_repair_of_a_range_has_replaced_its_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    imported, token = {"imported": (1, "v")}, token_of(encode_row(("imported", 1, "v"))[0])
    options = RepairOptions(token_ranges=(TokenRange(0, token - 1), TokenRange(token + 1, TOKEN_MAX)))
    find_restart, states = Copier._find_restart, list[RepairState]()

    async def repair_meanwhile(copier: Copier, sources: Any) -> str:
        states.append((await finish_repair(copier._repairs.repair("kv", options))).state)
        return await find_restart(copier, sources)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = *_, returning = await import_while_one_is_stopped(cluster, imported)
        monkeypatch.setattr(Copier, "_find_restart", repair_meanwhile)
        await cluster.start_node(setup=returning.attach)
        await asyncio.sleep(120)
        assert states == [RepairState.COMPLETED]
        assert [store.rows for store in stores] == [ROWS | imported] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("host", "rows", "waits"), [("3", {}, True), ("3", ROWS, False), ("2", {}, False)])
async def test_empty_store_waits_for_a_seed_on_another_host_that_has_another_secret(
    host: str, rows: dict[str, Any], waits: bool
) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(90):
        seeds = [f"127.0.0.{number}:{stack.enter_context(reserve_port())}" for number in ("2", host)]
        old, new = Store(ROWS, HOUR), Store(rows, HOUR)
        for store, seed in zip((old, new), seeds, strict=True):
            settings: dict[str, Any] = {"interval_seconds": 0.1, "join_timeout_seconds": 1, "secret": generate_secret()}
            store.attach(AsyncGossiper("shop", listen=seed, seeds=seeds, **settings))
            await stack.enter_async_context(store.member)
        while (reason := new.member.not_ready_reason()) and "may have the rows" not in reason:
            await asyncio.sleep(0.05)
        assert bool(reason) is waits
        await old.member.stop()
        while not new.is_ready():
            await asyncio.sleep(0.05)
