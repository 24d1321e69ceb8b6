"""Tests the sharded store of an application, in its gossiper and over its database, in virtual time."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from commands import run_nodetool
from dict_database import DictDatabase
from replicated_dicts import fail, in_cluster

from antientropy import (
    ApplicationStore,
    AsyncReplicator,
    AsyncShardedStore,
    ConfigError,
    MemoryRowStore,
    RepairConfig,
    RepairService,
    SchedulerSettings,
    ShardedStore,
    ShardedStoreError,
    SharedMap,
    StoreError,
)
from antientropy.core.fields import encode_field
from antientropy.core.hashing import token_of
from antientropy.sharding.coordinator import Coordinator
from antientropy.sharding.node import ShardedNode
from gossiper import AsyncGossiper, Gossiper, GossipError, LifecycleError
from gossiper.testing import MemoryCluster, isolated
from gossiper.web import WebPage
from gossiper_tools.nodetool import repair

CARTS: dict[Any, Any] = {f"cart{number}": f"items{number}" for number in range(40)} | {7: 8, b"\xffs": b"", "7": ""}
QUICK_PURGE = {"config": RepairConfig(propagation_delay_seconds=5), "schedule": SchedulerSettings(period_seconds=30)}


class Shop:
    """One application, which keeps its database when its member is restarted."""

    member: AsyncGossiper
    carts: AsyncShardedStore

    def __init__(self, **options: Any) -> None:
        self.database: Any = DictDatabase()
        self.options = options

    def attach(self, member: AsyncGossiper) -> None:
        self.member, self.carts = member, AsyncShardedStore(member, "carts", self.database.open(), **self.options)

    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()


async def start_shops(cluster: MemoryCluster, count: int, **options: Any) -> list[Shop]:
    shops = [Shop(**options) for _ in range(count)]
    for shop in shops:
        await cluster.start_node(setup=shop.attach)
    for shop in shops:
        await shop.carts.wait_ready(timeout_seconds=200)
    return shops


async def wait_for_copies(cluster: MemoryCluster, shops: list[Shop], count: int) -> None:
    await cluster.wait_until(lambda: sum(len(shop.database.rows) for shop in shops) == count, timeout_seconds=600)


def test_store_grows_and_shrinks_without_another_scan() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3)
        await shops[0].carts.write(CARTS)
        shops += await start_shops(cluster, 1)
        assert await shops[3].carts.get_many([*CARTS, "unknown"]) == CARTS
        await wait_for_copies(cluster, shops, 3 * len(CARTS))
        assert shops[3].database.rows
        await shops[0].member.leave()
        assert not shops[0].database.rows
        with pytest.raises(ShardedStoreError, match="repeat the request") as caught:
            await shops[0].carts.get("cart1")
        assert caught.value.reason == "stopping"
        assert [{key: row[2] for key, row in shop.database.rows.items()} for shop in shops[1:]] == [CARTS] * 3
        assert [shop.database.scan_count for shop in shops] == [1] * 4


@pytest.mark.parametrize("problem", ["too few nodes", pytest.param("a new owner cannot write", marks=pytest.mark.slow)])
def test_member_whose_rows_cannot_be_handed_off_stays(problem: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3 if problem == "too few nodes" else 4)
        await shops[0].carts.write(CARTS)
        await wait_for_copies(cluster, shops, 3 * len(CARTS))
        shops[1].database.save = lambda _: 1 / 0
        with pytest.raises(LifecycleError, match="stays"):
            await shops[0].member.leave()
        del shops[1].database.save
        await asyncio.sleep(30)
        assert shops[0].is_ready()
        assert {view.status for view in shops[1].member.members()} == {"NORMAL"}
        assert await shops[0].carts.get_many(CARTS) == CARTS


def test_lone_member_starts_but_is_not_ready_and_the_application_keeps_its_health_and_load() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first = Shop()
        await cluster.start_node(setup=first.attach)
        assert not first.is_ready()
        with pytest.raises(ShardedStoreError):
            await first.carts.get("ada")
        first.member.set_health(serving=True)
        assert not first.is_ready()
        first.member.set_health(serving=False, reason="warming up")
        await first.member.publish({"LOAD": "1.5"})
        await start_shops(cluster, 1)
        await asyncio.sleep(30)
        assert "warming up" in first.member.not_ready_reason()
        first.member.set_health(serving=True)
        assert first.is_ready()
        assert [view.get("LOAD") for view in first.member.members() if view.endpoint == first.member.endpoint] == [
            "1.5"
        ]


@pytest.mark.slow
def test_backup_neither_answers_with_old_rows_nor_brings_back_purged_ones() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3, **QUICK_PURGE)
        await shops[0].carts.write(CARTS)
        await wait_for_copies(cluster, shops, 3 * len(CARTS))
        backup = shops[2].database.back_up()
        await shops[0].carts.write(dict.fromkeys(CARTS) | {"cart1": "new"})
        await wait_for_copies(cluster, shops, 3)
        await cluster.kill(shops[2].member)
        shops[2].database = backup
        await cluster.restart(shops[2].member)
        assert await shops[2].carts.get_many(CARTS) == {"cart1": "new"}
        await cluster.wait_until(lambda: "stale" in shops[2].member.not_ready_reason(), timeout_seconds=60)
        await cluster.kill(shops[2].member)
        shops[2].database = DictDatabase()
        await cluster.restart(shops[2].member)
        await shops[2].carts.wait_ready(timeout_seconds=200)
        assert [row[2] for shop in shops for row in shop.database.rows.values()] == ["new"] * 3


def test_table_with_rows_is_refused_and_unchanged() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (shop := Shop(replication_factor=1)).database.save([("ada", 1, "apples")])
        with pytest.raises(ShardedStoreError, match="import_rows"):
            await cluster.start_node(setup=shop.attach)
        assert shop.database.rows == {"ada": ("ada", 1, "apples")}
        shop.database.rows.clear()
        await cluster.start_node(setup=shop.attach)
        await shop.carts.wait_ready(timeout_seconds=60)


@pytest.mark.slow
def test_import_survives_a_failure_yields_to_writes_and_is_not_repeated() -> None:
    old_rows, calls = [(f"old{number}", "x") for number in range(1_100)], list[int]()

    def scan() -> Iterator[Any]:
        calls.append(0)
        yield from old_rows if len(calls) != 2 else old_rows[:1_050]
        if len(calls) == 2:
            raise OSError

    async def scan_async() -> AsyncIterator[Any]:
        for row in reversed(old_rows):
            yield row

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3, **QUICK_PURGE)
        carts = shops[0].carts
        with pytest.raises(ShardedStoreError, match="too large"):
            await carts.import_rows(lambda: [*old_rows, ("large", bytes(600_000))])
        assert not shops[0].database.rows
        with pytest.raises(OSError):  # noqa: PT011 - the error of scan
            await carts.import_rows(scan)
        await carts.write({"old0": "newer", "old1": None, "old1099": None})
        assert 0 < await carts.import_rows(scan) < 1_099
        await wait_for_copies(cluster, shops, 3 * 1_098)  # The tombstones have been purged.
        (late,) = await start_shops(cluster, 1, **QUICK_PURGE)
        assert await late.carts.import_rows(scan_async) == 0
        assert await carts.get_many(["old0", "old1", "old1098", "old1099"]) == {"old0": "newer", "old1098": "x"}


@pytest.mark.parametrize("is_recorded", [True, False])
def test_changed_table_does_not_bring_back_a_purged_key(is_recorded: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (shop,) = await start_shops(cluster, 1, replication_factor=1, **QUICK_PURGE)
        await asyncio.sleep(100)
        with nullcontext() if is_recorded else patch.object(ShardedNode, "record_import", AsyncMock()):
            await shop.carts.import_rows(CARTS.items)
        await shop.carts.delete("cart1")
        await wait_for_copies(cluster, [shop], len(CARTS) - 1)
        assert await shop.carts.import_rows((CARTS | {"cart2": "changed"}).items) == 0
        assert await shop.carts.import_rows(lambda: [("another", "table")]) == 1
        assert await shop.carts.get("cart1") is None


@pytest.mark.slow
def test_failed_import_keeps_the_tombstones_until_it_is_repeated() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (shop,) = await start_shops(cluster, 1, replication_factor=1, **QUICK_PURGE)
        with pytest.raises(ShardedStoreError, match="second call"):
            await shop.carts.import_rows([[("cart1", "x")], CARTS.items()].pop)
        await shop.carts.delete("cart1")
        await asyncio.sleep(600)
        assert await shop.carts.import_rows(CARTS.items) == len(CARTS) - 1
        await wait_for_copies(cluster, [shop], len(CARTS) - 1)


@pytest.mark.parametrize(("victim", "action"), [(0, "kill"), (1, "kill"), (2, "kill"), (0, "stop"), (1, "stop")])
def test_three_ready_members_survive_the_immediate_loss_of_one(victim: int, action: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3)
        lost = shops.pop(victim)
        await lost.carts.put("ada", "3 apples")
        await getattr(cluster, action)(lost.member)
        assert await asyncio.gather(*(shop.carts.get("ada") for shop in shops)) == ["3 apples"] * 2
        await shops[0].carts.put("bob", "1 pear")


def test_import_yields_to_a_write_that_has_reached_only_one_replica() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first, *others = shops = await start_shops(cluster, 3)
        for shop in others:
            shop.database.save = fail
        with pytest.raises(ShardedStoreError):
            await first.carts.put("ada", "newer")
        await wait_for_copies(cluster, shops, 1)
        for shop in others:
            del shop.database.save
        first.database.get = fail  # It still reports its version, but the other two answer the read.
        await first.carts.import_rows(lambda: [("ada", "old")])
        assert max((shop.database.rows["ada"] for shop in shops), key=lambda row: row[1])[2] == "newer"


@pytest.mark.slow
def test_import_continues_after_a_repair_has_raised_the_write_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    read, delays = Coordinator.read, [100]

    async def read_slowly(self: Coordinator, keys: list[bytes], *, local: bool) -> Any:
        if len(keys) == len(CARTS) and delays:
            await asyncio.sleep(delays.pop())
        return await read(self, keys, local=local)

    monkeypatch.setattr(Coordinator, "read", read_slowly)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 3, **QUICK_PURGE)
        assert await shops[0].carts.import_rows(CARTS.items) == len(CARTS)
        assert not delays
        assert await shops[1].carts.get_many(CARTS) == CARTS


def test_import_whose_second_scan_differs_is_not_recorded() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (shop,), cursor = await start_shops(cluster, 1, replication_factor=1), iter(CARTS.items())
        with pytest.raises(ShardedStoreError, match="second call"):
            await shop.carts.import_rows(lambda: cursor)
        assert await shop.carts.import_rows(CARTS.items) == len(CARTS)


def test_member_that_has_missed_an_import_does_not_repeat_it_when_its_peers_return() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        late, *others = await start_shops(cluster, 3)
        await asyncio.sleep(5)  # All members learn that the others are complete.
        await cluster.kill(late.member)
        await others[0].carts.import_rows(CARTS.items)
        for shop in others:
            await cluster.kill(shop.member)
        await cluster.restart(late.member)
        await asyncio.sleep(60)
        scans: list[None] = []

        async def scan() -> Any:
            scans.append(None)
            return CARTS.items()

        with pytest.raises(ShardedStoreError, match="replicas"):
            await late.carts.import_rows(scan)
        assert len(scans) == 1, "it would write if the peers returned during a second scan"


@pytest.mark.slow
def test_leave_that_gives_up_does_not_cancel_the_decommission_of_an_operator() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 4)
        await shops[0].carts.write(CARTS)
        await wait_for_copies(cluster, shops, 3 * len(CARTS))
        shops[1].database.save = fail
        decommission = asyncio.create_task((await shops[0].carts._guest.get_node(None)).commands.decommission())
        await asyncio.sleep(5)
        with pytest.raises(LifecycleError, match="stays"):
            await shops[0].member.leave()
        del shops[1].database.save
        await decommission
        assert not shops[0].database.rows


def test_decommission_finishes_if_a_leave_overtakes_its_last_step(monkeypatch: pytest.MonkeyPatch) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shop, leaves = (await start_shops(cluster, 4))[0], list[asyncio.Task[Any]]()

        async def start_leave(_: str) -> None:
            leaves.append(asyncio.create_task(shop.member.leave()))
            await asyncio.sleep(0.2)

        monkeypatch.setattr(shop.carts._guest.requests, "stop_serving", start_leave)
        await (await shop.carts._guest.get_node(None)).commands.decommission(timeout_seconds=100)
        assert len((await leaves[0]).informed_peers) == 3


@pytest.mark.parametrize("cause", ["port", "attachment", "stop"])
async def test_start_that_fails_releases_the_database(cause: str) -> None:
    @asynccontextmanager
    async def open_pool(_: AsyncGossiper) -> AsyncIterator[None]:
        if cause == "attachment":
            fail()
        yield

    database = DictDatabase()
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        member = AsyncGossiper("shop", listen=f"127.0.0.1:{occupant.getsockname()[1] if cause == 'port' else 0}")
        member.attach(open_pool)
        AsyncShardedStore(member, "carts", database.open(), replication_factor=1)
        if cause == "stop":
            loop = asyncio.get_running_loop()
            member.environment.claims.append(lambda _: asyncio.run_coroutine_threadsafe(member.stop(), loop).result())
        with pytest.raises((GossipError, OSError)):
            await member.start()
    with database.open() as rows:
        rows.claim("shop")


def test_temporary_stores_leave_no_file_in_the_state_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def use(rows: Any) -> None:
        member = Gossiper("shop", listen="127.0.0.1:0", interval_seconds=0.05, plaintext=True)
        carts = ShardedStore(member, "carts", rows, replication_factor=1)
        with member:
            carts.put("ada", "apples")

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    use(MemoryRowStore())
    with isolated():
        use(DictDatabase().open())
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


@pytest.mark.parametrize("column", [str, str.strip], ids=["converts", "raises"])
def test_rejected_value_fails_only_its_request(column: Any) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shops = await start_shops(cluster, 2, replication_factor=2)
        for database in (shop.database for shop in shops):
            database.save = lambda rows, save=database.save: save([(k, v, column(x)) for k, v, x in rows])
        puts = [shops[number % 2].carts.put(f"k{number}", 5 if number == 4 else "x") for number in range(10)]
        results: list[Any] = await asyncio.gather(*puts, return_exceptions=True)
        assert [result and result.reason for result in results] == [*[None] * 4, "row_rejected", *[None] * 5]
        await asyncio.sleep(3)
        assert all(shop.is_ready() and len(shop.database.rows) == 9 for shop in shops)


def test_store_restarts_with_its_gossiper_beside_a_map_and_without_a_data_directory() -> None:
    database = DictDatabase()

    def create() -> tuple[Gossiper, ShardedStore]:
        member = Gossiper("shop", listen="127.0.0.1:0", interval_seconds=0.05)
        return member, ShardedStore(member, "carts", database.open(), replication_factor=1)

    (member, carts), (rival, _), (successor, later_carts) = create(), create(), create()
    flags = SharedMap(member, "flags")
    with pytest.raises(ShardedStoreError, match="start its gossiper"):
        carts.get("ada")
    for number in range(2):
        with member:
            carts.put(number, "apples")
            flags["open"], host_id = True, member.host_id
            with pytest.raises(StoreError, match="in use"):
                rival.start()
    backup = database.back_up()
    with successor:
        assert (later_carts.get_many([0, 1]), successor.host_id) == ({0: "apples", 1: "apples"}, host_id)
        later_carts.delete(0)
    database = backup
    restored, restored_carts = create()
    with restored, pytest.raises(ShardedStoreError):
        restored_carts.get(0)


@pytest.mark.slow
async def test_operators_see_the_store_and_its_typed_keys(capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    find_ranges, ranges = repair._find_key_ranges, list[tuple[int, int]]()

    def record_ranges(*arguments: Any) -> list[tuple[int, int]]:
        ranges.extend(find_ranges(*arguments))
        return ranges

    monkeypatch.setattr(repair, "_find_key_ranges", record_ranges)
    member = AsyncGossiper("shop", listen="127.0.0.1:0", interval_seconds=0.05)
    carts, page = AsyncShardedStore(member, "carts", MemoryRowStore(), replication_factor=1), WebPage(member)
    async with member:
        await carts.put(7, "apples")
        await carts.wait_ready(timeout_seconds=60)
        result = await run_nodetool(capsys, "-h", member.endpoint, "--output", "json", "getendpoints", "--int", "7")
        assert json.loads(result.out)["token"] == token_of(encode_field(7))
        assert (await run_nodetool(capsys, "-h", member.endpoint, "repair", "--key", "7")).status == 0
        assert {first for first, _ in ranges} == {token_of(encode_field(key)) for key in (7, "7", b"7")}
        assert dict(member.metrics.snapshot())["kvstore_rows"] == 1
        assert member.endpoint in str(await asyncio.to_thread(page._read_section, "ring"))


@pytest.mark.parametrize("is_first", [True, False])
def test_gossiper_takes_no_second_repair_service(is_first: bool) -> None:
    for other in (
        lambda member: AsyncShardedStore(member, "other", MemoryRowStore()),
        lambda member: AsyncReplicator(member, "other", list, print),
        lambda member: RepairService({"other": ApplicationStore(list, print)}, placement=lambda _: [], gossiper=member),
    ):
        steps: list[Any] = [lambda member: AsyncShardedStore(member, "carts", MemoryRowStore()), other]
        member = AsyncGossiper("shop")
        steps[not is_first](member)
        with pytest.raises(ConfigError, match="gossiper of its own"):
            steps[is_first](member)
