"""Tests members without rows, and new members on standby, in virtual time."""

import asyncio
from uuid import UUID

import grpc
import pytest
from dict_database import DictDatabase
from replicated_dicts import in_cluster

from antientropy import AsyncShardedStore, RepairConfig, SchedulerSettings, ShardedStoreError
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.core.roster import Roster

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


@pytest.mark.parametrize("kind", ["no rows", "standby"])
@pytest.mark.parametrize("end", ["kill", "stop", "leave"])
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
