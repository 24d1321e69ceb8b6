"""Tests atomic updates in virtual time, mostly with fixed histories that each need one rule of ``core.ballots``."""

import asyncio
import contextvars
import threading
from collections import Counter

import pytest
from dict_database import DictDatabase
from effort import in_soak
from replicated_dicts import fail, in_cluster

from antientropy import AsyncShardedStore, MemoryRowStore, RepairConfig, ShardedStore, ShardedStoreError
from antientropy.core.fields import encode_field
from antientropy.core.rows import Row
from antientropy.sharding.core.ballots import find_promise_key
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.ring import UPDATES_KEY
from gossiper import Gossiper
from gossiper.testing import Fault, FaultKind


class Shop:
    def __init__(self, *, has_rows=True, **options):
        self.database, self.options = DictDatabase() if has_rows else None, {"updates": True} | options

    def attach(self, member):
        rows = self.database and self.database.open()
        self.member, self.carts = member, AsyncShardedStore(member, "carts", rows, **self.options)

    @property
    def node(self):
        return self.carts._guest._visitor or self.carts._guest._node

    async def repair(self):
        async for _ in self.node.engine.repair("carts"):
            pass


async def start(cluster, count, *, is_warm=True, **options):
    shops = [Shop(**options) for _ in range(count)]
    for shop in shops:
        await cluster.start_node(setup=shop.attach)
    for shop in shops:
        await shop.carts.wait_ready(timeout_seconds=200)
    await asyncio.sleep(5)
    if is_warm:
        await shops[0].carts.update("warm", increment)
        await asyncio.sleep(2)
    return shops


def increment(number):
    return (number or 0) + 1


def append(letter):
    return lambda text: f"{text or ''}{letter}"


async def attempt(request):
    """Return the result of a request, or the reason why it has failed."""
    try:
        return await request
    except ShardedStoreError as error:
        return error.reason


def delay_requests(cluster, seconds):
    cluster.network.faults = lambda each: Fault(FaultKind.DELAY, seconds) if "ClusterService" in each.service else None


class Gate:
    """Pauses a member before its next call of one step, as a suspended machine would."""

    def __init__(self, shop, step):
        self.reached, self.opened, coordinator = asyncio.Event(), asyncio.Event(), shop.node.updater._coordinator
        ask_for_turn = coordinator.ask_for_turn

        async def ask_unless_paused(*arguments):
            return (self.reached.is_set() and not self.opened.is_set()) or await ask_for_turn(*arguments)

        async def wait_and_run(*arguments, **options):
            delattr(coordinator, step)
            self.reached.set()
            await self.opened.wait()
            fresh = [coordinator.compute_deadline() if isinstance(each, float) else each for each in arguments]
            return await getattr(coordinator, step)(*fresh, **options)

        setattr(coordinator, step, wait_and_run)
        coordinator.ask_for_turn = ask_unless_paused


async def run_until(gate, request):
    task = asyncio.create_task(attempt(request))
    await gate.reached.wait()
    return task


# --- ordinary days ---


def test_function_decides_the_value():
    async def double(number):
        await asyncio.sleep(0.1)
        return 2 * number

    @in_cluster
    async def _(cluster):
        a, b, c = await start(cluster, 3, is_warm=False)
        assert [await a.carts.update(7, increment), await b.carts.update(7, double), await c.carts.get(7)] == [1, 2, 2]
        for function, error in (fail, OSError), (float, TypeError), (lambda _: "x" * 600_000, ShardedStoreError):
            with pytest.raises(error):
                await a.carts.update(7, function)
        await c.carts.write({7: 10, "plain": "cart"})
        assert await a.carts.update(7, increment) == 11
        assert {key: value async for key, value in b.carts.scan()} == {7: 11, "plain": "cart"}
        assert [await b.carts.update(7, lambda _: None), await a.carts.get(7)] == [None, None]


@pytest.mark.parametrize("count", [8, 600])
def test_burst_on_one_key_has_no_unknown_outcome(count):
    @in_cluster
    async def _(cluster):
        shops = [*await start(cluster, 3, is_warm=False), *await start(cluster, 1, is_warm=False, has_rows=False)]
        delay_requests(cluster, 0.005)
        updates = [shops[number % 4].carts.update("count", increment) for number in range(count)]
        results = await asyncio.gather(*updates, *(shop.carts.get("count") for shop in shops))
        assert sorted(results[:count]) == list(range(1, count + 1))


def test_crash_of_a_member_that_has_the_turn_delays_the_key_only_briefly():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        (victim,) = await start(cluster, 1, has_rows=False)
        gate = Gate(victim, "store_new")
        doomed = [asyncio.create_task(victim.carts.update("count", increment)) for _ in range(100)]
        await gate.reached.wait()
        cluster.partition([victim.member], [shop.member for shop in shops])
        assert sorted(await asyncio.gather(*(shop.carts.update("count", increment) for shop in shops))) == [1, 2, 3]
        gate.opened.set()
        await asyncio.gather(*doomed, return_exceptions=True)


@pytest.mark.parametrize("number", range(3))
def test_members_agree_on_the_turns_while_a_replica_does_not_reply(number):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        shops.pop(number).node._replica._is_closed = True  # Gossip considers it alive, as during its start.
        delay_requests(cluster, 0.005)
        results = await asyncio.gather(*(shop.carts.update("count", increment) for shop in shops))
        assert sorted(results) == [1, 2]


def test_write_of_many_updated_keys_succeeds():
    @in_cluster
    async def _(cluster):
        a, b, _ = await start(cluster, 3)
        keys = [f"cart{number}" for number in range(300)]
        assert set(await asyncio.gather(*(a.carts.update(key, increment) for key in keys))) == {1}
        await b.carts.write(values := dict.fromkeys([*keys, "plain"], 5))
        assert await a.carts.get_many(values) == values


def test_idle_queues_are_forgotten():
    @in_cluster
    async def _(cluster):
        (shop,) = await start(cluster, 1, replication_factor=1)
        for number in range(200):
            await shop.carts.update(number, increment)
        assert len(shop.node.updater._queues) < 100


def test_slow_functions_keep_their_turn():
    async def increment_slowly(number):
        await asyncio.sleep(0.04)
        return increment(number)

    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        updates = [shops[number % 3].carts.update("count", increment_slowly) for number in range(180)]
        assert sorted(await asyncio.gather(*updates)) == list(range(1, 181))


@pytest.mark.parametrize("error", [asyncio.CancelledError, BaseException])
def test_function_that_waits_for_its_own_key_or_is_cancelled_ends_its_round(error):
    async def cancel(_):
        raise error

    @in_cluster
    async def _(cluster):
        (shop,) = await start(cluster, 1, replication_factor=1)
        functions = cancel, increment, lambda _: shop.carts.get("count"), increment
        cancelled, second, waiting, last = await asyncio.gather(
            *(attempt(shop.carts.update("count", each)) for each in functions), return_exceptions=True
        )
        assert (type(cancelled), second, waiting, last) == (RuntimeError, 1, "write_timeout", "overloaded")
        assert await shop.carts.get("count") == 1


def test_blocking_functions_see_the_context_of_their_own_caller_and_may_use_the_store():
    g, caller = Gossiper("shop", listen="127.0.0.1:0"), contextvars.ContextVar("caller")
    carts = ShardedStore(g, "carts", MemoryRowStore(), replication_factor=1, updates=True)

    def add(letter):
        caller.set(letter)
        carts.update("ada", lambda text: f"{text or ''}{caller.get()}{carts.get('separator')}")

    with g:
        carts.put("separator", " ")
        threads = [threading.Thread(target=add, args=[letter]) for letter in "abcdefgh"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(carts.get("ada").split()) == list("abcdefgh")


# --- the first update ---


def test_store_without_updates_pays_nothing():
    @in_cluster
    async def _(cluster):
        a, *_ = await start(cluster, 3, is_warm=False, updates=False)
        await a.carts.put("ada", 1)
        with pytest.raises(ShardedStoreError, match="updates=True"):
            await a.carts.update("ada", increment)
        await asyncio.sleep(5)
        calls = Counter()
        cluster.network.faults = lambda each: calls.update([each.method] * each.is_request)
        await a.carts.put("ada", await a.carts.get("ada"))
        assert (calls["Read"], list(a.database.rows)) == (2, ["ada"])


@pytest.mark.parametrize(("problem", "word"), [("old member", "upgrade"), ("integer column", "text")])
def test_first_update_is_refused_unless_all_can_take_part(problem, word):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3, is_warm=False)
        await shops[0].carts.put(7, 1)
        if problem == "old member":
            await shops[2].member.publish({UPDATES_KEY: None})
            await asyncio.sleep(5)
        else:
            for database in (shop.database for shop in shops):
                database.save = lambda rows, own=database: DictDatabase.save(own, [(int(k), *r) for k, *r in rows])
        with pytest.raises(ShardedStoreError, match=word):
            await shops[0].carts.update(7, increment)
        assert (await shops[1].carts.get(7), shops[0].node.roster.has_updates) == (1, False)


def test_write_from_before_the_first_update_is_not_acknowledged_once_it_is_overtaken():
    @in_cluster
    async def _(cluster):
        a, b, _ = await start(cluster, 3, is_warm=False)
        await a.carts.put("cart", "old")
        put = await run_until(gate := Gate(a, "store_new"), a.carts.put("cart", "put"))
        await asyncio.sleep(0.1)
        assert await b.carts.update("cart", append("B")) == "oldB"
        gate.opened.set()
        assert (await put, await b.carts.get("cart")) == ("outcome_unknown", "oldB")


def test_late_preparation_of_a_first_update_overtakes_no_other():
    @in_cluster
    async def _(cluster):
        a, b, _ = await start(cluster, 3, is_warm=False)
        late = await run_until(preparation := Gate(a, "write"), a.carts.update("count", increment))
        first = await run_until(read := Gate(b, "read"), b.carts.update("count", increment))
        for gate in (preparation, read):
            await asyncio.sleep(0.1)
            gate.opened.set()
        assert [await first, await late] == [1, 2]


def test_import_reports_a_key_that_an_update_has_used_and_brings_in_the_others():
    @in_cluster
    async def _(cluster):
        a, b, _ = await start(cluster, 3)
        with pytest.raises(OSError, match="outage"):
            await b.carts.update("ada", fail)
        with pytest.raises(ShardedStoreError, match="'ada'"):
            await a.carts.import_rows({"ada": 100, "bob": 5}.items)
        assert await a.carts.get_many(["ada", "bob"]) == {"bob": 5}
        assert await a.carts.import_rows({"ada": 100, "bob": 5}.items) == 0


# --- histories ---


def test_wrong_clocks_fail_no_update():
    @in_cluster
    async def _(cluster):
        a, b, _ = await start(cluster, 3)
        cluster.clocks[a.member.endpoint].jump_wall(-2_100)
        cluster.clocks[b.member.endpoint].jump_wall(2_100)
        await b.repair()
        await a.carts.put("plain", 1)
        assert [await shop.carts.update("count", increment) for shop in (a, b, a)] == [1, 2, 3]


def test_two_members_cannot_both_promise_one_ballot():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3)
        ballot = shops[0].database.rows["warm"][1] + 4_000
        row = Row(find_promise_key(encode_field("cart")), ballot, b"", deleted=True)
        coordinators = [shop.node.updater._coordinator for shop in shops]
        floors = await asyncio.gather(*(each.promise(row, each.compute_deadline()) for each in coordinators))
        assert sum(floor < ballot for floor in floors) <= 1


def test_read_of_a_key_without_a_row_settles_an_unknown_outcome():
    @in_cluster
    async def _(cluster):
        a, b, c = await start(cluster, 3)

        def take_and_cut_off(_):
            cluster.partition([a.member], [b.member, c.member])
            return "taken by A"

        assert await attempt(a.carts.update("name", take_and_cut_off)) == "outcome_unknown"
        assert (a.database.read()["name"], await b.carts.get("name")) == ("taken by A", None)
        cluster.heal()
        await asyncio.sleep(60)
        assert await b.carts.get("name") is None


def test_aborted_update_that_cannot_confirm_its_value_has_a_known_outcome():
    @in_cluster
    async def _(cluster):
        a, b, c = await start(cluster, 3)
        request = a.carts.update("name", lambda _: fail(cluster.partition([a.member], [b.member, c.member])))
        assert await attempt(request) in {"replica_failure", "write_timeout"}


async def overtake(first, second):
    """Have ``first`` store "A" after ``second`` has read no row. Return both updates, each with its gate."""
    first_update = await run_until(store := Gate(first, "store_new"), first.carts.update("cart", append("A")))
    second_update = await run_until(second_store := Gate(second, "store_new"), second.carts.update("cart", append("B")))
    check = Gate(first, "read_states")
    store.opened.set()
    await check.reached.wait()
    return (first_update, check), (second_update, second_store)


@pytest.mark.parametrize("read", ["get", "scan"])
def test_value_of_an_overtaken_update_is_returned_only_if_it_stays(read):
    async def scan(carts):
        return {key: value async for key, value in carts.scan()}["cart"]

    @in_cluster
    async def _(cluster):
        a, b, c = await start(cluster, 3)
        (first, check), (second, store) = await overtake(a, b)
        assert await (c.carts.get("cart") if read == "get" else scan(c.carts)) == "A"
        for gate in (check, store):
            gate.opened.set()
        assert [await first, await second, await c.carts.get("cart")] == ["outcome_unknown", "outcome_unknown", "A"]


@pytest.mark.parametrize("is_deleted", [True, *in_soak(False)])
def test_requests_that_are_suspended_until_the_promise_is_purged_return_no_lost_value(is_deleted):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, 3, config=RepairConfig(propagation_delay_seconds=5))
        a, reader = await start(cluster, 2, has_rows=False)
        (first, check), (second, store) = await overtake(a, shops[0])
        get = await run_until(read_check := Gate(reader, "read_states"), reader.carts.get("cart"))
        store.opened.set()
        assert await second == "B"
        if is_deleted:
            await shops[0].carts.delete("cart")
        for _ in range(3):
            await asyncio.sleep(70)
            await shops[0].repair()
        await cluster.wait_until(lambda: not any(key[0] == "~" for shop in shops for key in shop.database.rows))
        for gate in (check, read_check):
            gate.opened.set()
        assert [await first, await get] == ["outcome_unknown", None if is_deleted else "B"]


@pytest.mark.parametrize("slow", range(3))
def test_turn_does_not_wait_behind_a_hanging_read_of_a_table(slow, monkeypatch):
    @in_cluster
    async def _(cluster):
        replica = (await start(cluster, 3))[slow].node._replica
        (visitor,) = await start(cluster, 1, has_rows=False)
        read, coordinator = replica._read_under_view, visitor.node.updater._coordinator

        async def read_slowly(operation, partitions):
            await asyncio.sleep(30 if operation.kind == operation.KIND_ROWS else 0)
            return await read(operation, partitions)

        monkeypatch.setattr(replica, "_read_under_view", read_slowly)
        await visitor.carts.get("warm")
        for number in range(12):
            assert await coordinator.ask_for_turn(b"key%d" % number, 1, keepers := set())
            assert len(keepers) == 1


def test_write_that_a_stop_has_cut_in_half_does_not_claim_that_nothing_was_written():
    async def stop(_changes):
        raise RequestError("this node is stopping", Reason.STOPPING)

    @in_cluster
    async def _(cluster):
        (shop,) = await start(cluster, 1, replication_factor=1)
        shop.node.updater._coordinator.write = stop
        assert await attempt(shop.carts.write({"plain": 5})) == "stopping"
        assert await attempt(shop.carts.write({"plain": 5, "warm": 5})) == "replica_failure"
        assert await shop.carts.get_many(["plain", "warm"]) == {"warm": 5}
