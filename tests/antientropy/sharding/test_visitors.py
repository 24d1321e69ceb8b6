"""Tests members without rows, and new members on standby, in virtual time."""

import asyncio
from unittest.mock import Mock
from uuid import UUID

import grpc
import pytest
from dict_database import DictDatabase
from effort import in_soak
from replicated_dicts import in_cluster

from antientropy import AsyncShardedStore, RepairConfig, SchedulerSettings, ShardedStoreError, StoreError
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.core.roster import Roster

pytestmark = pytest.mark.slow

CARTS = {f"cart{number}": f"items{number}" for number in range(40)}
QUICK_PURGE = {"config": RepairConfig(propagation_delay_seconds=5), "schedule": SchedulerSettings(period_seconds=30)}


class Shop:
    def __init__(self, *, has_rows=True, **options):
        self.database, self.options = DictDatabase() if has_rows else None, options

    def attach(self, member):
        rows = self.database and self.database.open()
        self.member, self.carts = member, AsyncShardedStore(member, "carts", rows, **self.options)

    @property
    def owners(self):
        return set(self.carts._guest._node.roster.endpoints.values())


async def start(cluster, count, **options):
    shops = [Shop(**options) for _ in range(count)]
    for shop in shops:
        await cluster.start_node(setup=shop.attach)
    for shop in shops:
        await shop.carts.wait_ready(timeout_seconds=200)
    return shops


async def start_visitor(cluster):
    await cluster.start_node(setup=(visitor := Shop(has_rows=False)).attach)
    return visitor


async def start_on_standby(cluster, shop):
    def attach(member):
        shop.attach(member)
        start = member.start
        member.start = lambda: start(standby=True)

    await cluster.start_node(setup=attach)
    del shop.member.start
    return shop


async def find_reason(request):
    with pytest.raises(ShardedStoreError) as raised:
        await request
    return raised.value.reason


def test_visitor_runs_every_request_in_a_cluster_that_is_still_empty():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 4)
        carts = (await start_visitor(cluster)).carts
        await carts.put("ada", 1)
        assert (await carts.import_rows(CARTS.items), await shops[1].carts.import_rows(CARTS.items)) == (len(CARTS), 0)
        await carts.write({"bob": b"2", "cart0": None})
        await carts.delete("cart1")
        expected = {"ada": 1, "bob": b"2"} | dict([*CARTS.items()][2:])
        assert await carts.get("ada") == 1
        assert {key: value async for key, value in carts.scan()} == expected
        assert await shops[0].carts.get_many([*CARTS, "ada", "bob"]) == expected
        assert await find_reason(carts.put("k" * 600, "")) == "invalid_request"


def test_import_of_a_visitor_brings_back_no_purged_key():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3, **QUICK_PURGE)
        await shops[0].carts.import_rows(CARTS.items)
        await shops[0].carts.delete("cart1")
        await cluster.wait_until(lambda: all("cart1" not in shop.database.rows for shop in shops), timeout_seconds=900)
        carts = (await start_visitor(cluster)).carts
        assert (await carts.import_rows((CARTS | {"new": "cart"}).items), await carts.get("cart1")) == (0, None)


@pytest.mark.parametrize(
    ("kind", "end"),
    [
        ("no rows", "kill"),
        ("standby", "stop"),
        ("standby", "leave"),
        *in_soak(("standby", "kill"), ("no rows", "stop"), ("no rows", "leave")),
    ],
)
def test_visitors_own_nothing_and_their_end_needs_no_operator(kind, end):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        for _ in range(2):
            visitor = await (start_visitor(cluster) if kind == "no rows" else start_on_standby(cluster, Shop()))
            await visitor.carts.write(CARTS)
            await asyncio.sleep(20)
            await (visitor.member.leave() if end == "leave" else getattr(cluster, end)(visitor.member))
        await cluster.stop(shops[2].member)
        await asyncio.sleep(30)
        assert await shops[0].carts.get_many(CARTS) == CARTS
        assert shops[0].owners == {shop.member.endpoint for shop in shops}


def test_visitors_neither_found_a_cluster_nor_count_toward_a_quorum():
    @in_cluster
    async def _(cluster):
        visitor, *_ = [await start_visitor(cluster) for _ in range(3)]
        assert await find_reason(visitor.carts.put("ada", 1)) == "not_enough_replicas"
        assert not visitor.member.not_ready_reason()
        shops = await start(cluster, 3)
        await visitor.carts.put("ada", 1)
        for shop in shops[1:]:
            await cluster.stop(shop.member)
        await asyncio.sleep(5)
        assert await find_reason(visitor.carts.get("ada")) == "not_enough_replicas"
        await cluster.stop(visitor.member)
        assert await find_reason(visitor.carts.get("ada")) == "stopping"
        for shop in (shops[1], visitor):
            await cluster.restart(shop.member)
        await asyncio.sleep(10)
        assert await visitor.carts.get("ada") == 1


def test_visitor_keeps_serving_while_all_members_are_replaced():
    @in_cluster
    async def _(cluster):
        old = await start(cluster, 3)
        carts, count = (await start_visitor(cluster)).carts, 0

        async def replace_all():
            for shop in old:
                await start(cluster, 1)
                await shop.member.leave()

        replacement = asyncio.create_task(replace_all())
        while not replacement.done():
            await carts.put("count", count := count + 1)
            assert await carts.get("count") == count
            await asyncio.sleep(0.1)
        await replacement
        assert await carts.get("count") == count > 10


def test_visitor_follows_a_cluster_that_is_founded_again():
    @in_cluster
    async def _(cluster):
        shops, visitor = await start(cluster, 3), await start_visitor(cluster)
        await visitor.carts.put("ada", "old")
        for shop in shops:
            await cluster.kill(shop.member)
        await asyncio.sleep(30)
        for shop in shops:
            shop.database.rows.clear()
            shop.database.system_table.clear()
            await cluster.restart(shop.member, wait=False)
        await shops[0].carts.wait_ready(timeout_seconds=200)
        await asyncio.sleep(10)
        await visitor.carts.put("bob", "new")
        assert await shops[0].carts.get_many(["ada", "bob"]) == {"bob": "new"}


def test_visitor_carries_no_removal_from_one_member_to_another():
    @in_cluster
    async def _(cluster):
        first, *_ = await start(cluster, 3)
        await (visitor := await start_visitor(cluster)).carts.put("ada", 1)
        copy = visitor.carts._guest._visitor._copy
        copy.roster = copy.roster.merge(Roster(removed={first.member.host_id: 2**40}))  # As from a rival side.
        assert await visitor.carts.get("ada") == 1
        await asyncio.sleep(10)
        assert (first.member.not_ready_reason(), len(first.owners), len(copy.roster.members)) == ("", 3, 3)


@pytest.mark.parametrize("is_killed", [False, True])
def test_member_on_standby_does_not_keep_a_cluster_from_being_founded(is_killed):
    @in_cluster
    async def _(cluster):
        first = Shop()
        await cluster.start_node(setup=first.attach)
        command = await start_on_standby(cluster, Shop())
        await asyncio.sleep(5)
        if is_killed:
            await cluster.kill(command.member)
        await start(cluster, 2)
        await first.carts.put("ada", 1)


def test_visitor_may_take_the_address_of_a_member_that_returns_at_another(tmp_path):
    @in_cluster
    async def _(cluster):
        first, second, last = await start(cluster, 3)
        await first.carts.write(CARTS)
        endpoint, config, visitor = last.member.endpoint, last.member.config, Shop(has_rows=False)
        await cluster.stop(last.member)
        await cluster.start_node(endpoint, setup=visitor.attach, data_dir=tmp_path, host_id=str(UUID(int=1)))
        await asyncio.sleep(60)
        await visitor.carts.put("ada", 1)
        await cluster.start_node("10.0.0.9:7000", setup=last.attach, data_dir=config.data_dir, host_id=config.host_id)
        await last.carts.wait_ready(timeout_seconds=200)
        await asyncio.sleep(10)
        await cluster.stop(second.member)
        assert await visitor.carts.get_many([*CARTS, "ada"]) == CARTS | {"ada": 1}
        assert first.owners == {first.member.endpoint, second.member.endpoint, "10.0.0.9:7000"}


@pytest.mark.parametrize("is_command", [False, True])
def test_replica_that_has_missed_the_write_of_a_visitor_catches_up(is_command, monkeypatch):
    @in_cluster
    async def _(cluster):
        *_, last = await start(cluster, 3)
        visitor = await start_visitor(cluster)
        await visitor.carts.put("first", "cart")
        await asyncio.sleep(60)
        with monkeypatch.context() as patch:
            patch.setitem(last.carts._guest._node.cluster_handler.handlers, "Write", reject)
            await visitor.carts.put("ada", 1)
            await asyncio.sleep(0.05)
        if is_command:
            await cluster.stop(visitor.member)
        assert "ada" not in last.database.rows
        await cluster.wait_until(lambda: "ada" in last.database.rows, timeout_seconds=60)


async def reject(_request):
    raise CallError(grpc.StatusCode.UNAVAILABLE, "the connection was lost")


def test_new_member_takes_its_share_when_the_standby_ends_and_keeps_it_on_a_later_standby():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        await shops[0].carts.write(CARTS)
        late = await start_on_standby(cluster, Shop())
        assert await late.carts.get_many(CARTS) == CARTS
        await asyncio.sleep(60)
        assert not late.database.rows
        await late.member.start()
        assert await late.carts.get_many(CARTS) == CARTS
        await late.carts.wait_ready(timeout_seconds=200)
        assert late.database.rows
        await late.member.stop()
        await late.member.start(standby=True)
        await asyncio.sleep(20)
        await shops[0].carts.write(dict.fromkeys(CARTS, "changed"))
        await cluster.wait_until(lambda: set(late.database.read().values()) == {"changed"})


NEW_ENDPOINTS = ["10.0.1.1:7000", "10.0.1.2:7000"]


async def found_rival_cluster(cluster, outsiders, **options):
    """Start two members that reach none of ``outsiders``, and so found an empty cluster."""
    cluster.partition(NEW_ENDPOINTS, [shop.member for shop in outsiders])
    rivals, seeds = [Shop(**options) for _ in NEW_ENDPOINTS], (NEW_ENDPOINTS[0], outsiders[-1].member.endpoint)
    for endpoint, shop in zip(NEW_ENDPOINTS, rivals, strict=True):
        await cluster.start_node(endpoint, setup=shop.attach, seeds=seeds, wait=False)
    for shop in rivals:
        await shop.carts.wait_ready(timeout_seconds=300)
    return rivals


def test_update_that_has_read_in_a_rival_cluster_is_not_stored_in_the_real_one():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3, updates=True)
        await shops[0].carts.update("ada", lambda _: "apple")
        await found_rival_cluster(cluster, shops)
        visitor = Shop(has_rows=False, updates=True, request_timeout_seconds=60)
        cluster.partition(["10.0.1.3:7000"], [shop.member for shop in shops])
        await cluster.start_node("10.0.1.3:7000", setup=visitor.attach, seeds=NEW_ENDPOINTS, wait=False)
        await visitor.carts.wait_ready(timeout_seconds=200)

        async def add_pear_slowly(items):
            cluster.heal()
            await asyncio.sleep(50)
            return f"{items}, pear"

        assert await find_reason(visitor.carts.update("ada", add_pear_slowly)) == "outcome_unknown"
        assert await shops[0].carts.get("ada") == await visitor.carts.get("ada") == "apple"


def test_visitor_that_reaches_only_an_empty_rival_cluster_neither_uses_nor_marks_it():
    @in_cluster
    async def _(cluster):
        shops, visitor = await start(cluster, 3), await start_visitor(cluster)
        await visitor.carts.put("ada", 1)
        await found_rival_cluster(cluster, [*shops, visitor])
        cluster.heal()
        cluster.partition([shop.member for shop in shops], [*NEW_ENDPOINTS, visitor.member])
        await asyncio.sleep(90)
        assert await find_reason(visitor.carts.get("ada")) == "not_enough_replicas"
        cluster.heal()
        await cluster.wait_until(lambda: len(shops[0].owners) == 5, timeout_seconds=300)


def test_member_with_an_outdated_roster_fails_no_request_of_a_visitor(monkeypatch):
    @in_cluster
    async def _(cluster):
        broken, *others = await start(cluster, 3)
        await (visitor := await start_visitor(cluster)).carts.put("ada", 1)
        await asyncio.sleep(30)
        monkeypatch.setattr(broken.carts._guest._rows, "write_metadata", Mock(side_effect=StoreError("it is down")))
        for endpoint, shop in zip(NEW_ENDPOINTS, others, strict=True):
            config = shop.member.config
            await cluster.stop(shop.member)
            await cluster.start_node(endpoint, setup=shop.attach, data_dir=config.data_dir, host_id=config.host_id)
            await asyncio.sleep(30)
        for _ in range(20):
            assert await visitor.carts.get("ada") == 1
            await asyncio.sleep(0.5)


def test_first_request_of_a_command_outlasts_an_unreachable_member():
    @in_cluster
    async def _(cluster):
        first, _, last = await start(cluster, 3)
        await first.carts.put("ada", 1)
        cluster.partition([last.member], endpoints := [f"10.0.1.{number}:7000" for number in range(1, 9)])
        for endpoint in endpoints:
            command = Shop(has_rows=False)
            await cluster.start_node(endpoint, setup=command.attach, seeds=[first.member.endpoint])
            assert await command.carts.get("ada") == 1
            await cluster.stop(command.member)


def test_request_that_waits_on_standby_is_served_by_the_cluster_that_its_member_founds():
    @in_cluster
    async def _(cluster):
        shop = await start_on_standby(cluster, Shop(replication_factor=1, request_timeout_seconds=60))
        request = asyncio.create_task(shop.carts.put("ada", 1))
        await asyncio.sleep(1)
        await shop.member.start()
        await request
        assert await shop.carts.get("ada") == 1


def test_stop_finishes_the_batch_of_an_import_that_it_has_started(monkeypatch):
    @in_cluster
    async def _(cluster):
        first, *_ = await start(cluster, 3)
        await (visitor := await start_visitor(cluster)).carts.put("ada", 1)
        coordinator, stops = visitor.carts._guest._visitor.updater._coordinator, []
        store_new = coordinator.store_new

        async def stop_and_store(*arguments):
            stops.append(asyncio.create_task(cluster.stop(visitor.member)))
            await asyncio.sleep(3)
            assert not stops[0].done()
            await store_new(*arguments)

        monkeypatch.setattr(coordinator, "store_new", stop_and_store)
        await find_reason(visitor.carts.import_rows(CARTS.items))
        await stops[0]
        assert await first.carts.get_many(CARTS) == CARTS


def test_visitor_with_a_wrong_name_reports_the_store_of_the_members(caplog):
    @in_cluster
    async def _(cluster):
        await start(cluster, 1, replication_factor=1)
        stores = []
        await cluster.start_node(setup=lambda member: stores.append(AsyncShardedStore(member, "cart", None)))
        with pytest.raises(ShardedStoreError, match="'carts'"):
            await stores[0].get("ada")
        assert "'carts'" in caplog.text
