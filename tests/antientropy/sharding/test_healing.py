"""Tests that a sharded member restores its table from its peers, and outlasts its database's trouble."""

import asyncio
from copy import deepcopy
from unittest.mock import Mock

import pytest
from dict_database import DictDatabase
from effort import in_soak
from replicated_dicts import fail, in_cluster

from antientropy import (
    AsyncShardedStore,
    RepairMode,
    RepairOptions,
    RepairState,
    SchedulerSettings,
    ShardedStoreError,
    StoreError,
)
from antientropy.sharding.links import ReplicaLink
from antientropy.sharding.replica import WriteOperation

pytestmark = pytest.mark.slow

CARTS = {f"cart{number}": f"items{number}" for number in range(20)}


class Shop:
    def __init__(self, database=None, **options):
        self.database, self.options, self.row_options = database or DictDatabase(), options, {}

    def attach(self, member):
        self.member = member
        self.carts = AsyncShardedStore(member, "carts", self.database.open(**self.row_options), **self.options)

    @property
    def reason(self):
        return self.member.not_ready_reason() or ""


class FoldingDatabase(DictDatabase):
    """A database whose key column takes all spellings with the same ``fold`` for one key."""

    def __init__(self, fold):
        super().__init__()
        self.fold = fold

    def get(self, keys):
        return super().get([*map(self.fold, keys)])

    def save(self, rows):
        self.rows.update({self.fold(row[0]): row for row in rows})

    def drop(self, rows):
        super().drop([(self.fold(key), *rest) for key, *rest in rows])


async def start(cluster, shops):
    for shop in shops:
        await cluster.start_node(setup=shop.attach)
    for shop in shops:
        await shop.carts.wait_ready(timeout_seconds=200)
    await asyncio.sleep(15)
    return shops


async def start_filled(cluster, count=3, **options):
    shops = await start(cluster, [Shop(**options) for _ in range(count)])
    await shops[0].carts.write(CARTS)
    await shops[0].carts.put("cart0", CARTS["cart0"])  # The last commit then vouches for no other row.
    await asyncio.sleep(1)
    return shops


async def wait_whole(cluster, shops, values=CARTS, seconds=30):
    await cluster.wait_until(
        lambda: all(shop.database.read() == values and not shop.reason for shop in shops), timeout_seconds=seconds
    )
    assert await shops[-1].carts.get_many(values) == values


async def restart(cluster, shop):
    """Start a stopped member, and return the error of its store, if any."""
    try:
        await cluster.restart(shop.member, wait=False)
    except StoreError as error:
        return str(error)
    await asyncio.sleep(20)
    return shop.reason


def damage(database):
    database.edit("cart1")
    database.edit("cart2", 19.99)
    database.rows["cart3"] = "cart3", 2**62, "from the future"
    del database.rows["cart4"]
    database.save([("intruder", 2**62, "inserted")])


DAMAGED_KEYS = ("cart1", "cart2", "cart3", "cart4", "intruder")


@pytest.mark.parametrize(
    ("moment", "count", "factor"), [("read", 3, 3), ("start", 2, 3), ("idle", 2, 2), *in_soak(("start", 3, 3))]
)
def test_damaged_table_is_restored_and_its_keys_are_logged(moment, count, factor, caplog):
    @in_cluster
    async def _(cluster):
        *_, last = shops = await start_filled(cluster, count, replication_factor=factor)
        damage(last.database)
        if moment == "read":
            await asyncio.gather(last.carts.get("cart1"), return_exceptions=True)
        if moment == "start":
            await cluster.stop(last.member)
            assert not await restart(cluster, last)
        await wait_whole(cluster, shops, seconds=330 if moment == "idle" else 5)
        assert all(f"'{key}'" in caplog.text for key in DAMAGED_KEYS)
        await cluster.stop(last.member)
        scan_count = last.database.scan_count
        assert not await restart(cluster, last)
        assert last.database.scan_count == scan_count + 1, "the checksum matches again"


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("change", ["emptied", "all values", "older rows"])
def test_table_whose_own_rows_have_all_changed_is_restored(change, is_running):
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster, 3)
        older_rows = dict(last.database.rows)
        await first.carts.write({key: value for key, value in CARTS.items() if is_running or key != "cart9"})
        await first.carts.put("cart0", CARTS["cart0"])
        await asyncio.sleep(1)
        changed_rows = {key: (key, version, "edited") for key, version, _ in last.database.rows.values()}
        good_versions = {key: row[1] for key, row in last.database.rows.items()}
        last.database.rows = {"emptied": {}, "all values": changed_rows, "older rows": older_rows}[change]
        if is_running:
            await last.carts.get("cart1")
        else:
            await cluster.stop(last.member)
            await restart(cluster, last)
        await asyncio.sleep(3)
        await wait_whole(cluster, shops)
        assert {key: row[1] for key, row in last.database.rows.items()} == good_versions


WRONG_TABLES = {
    "other keys": {f"order{number}": (f"order{number}", 2**52, "paid") for number in range(30)},
    "the same keys": {key: (key, 1, "a wish") for key in CARTS},
    "one row": {"order": ("order", 1, "paid")},
}


@pytest.mark.parametrize(
    ("wrong", "table"),
    [
        ("all functions", "other keys"),
        ("scan", "the same keys"),
        ("scan", "one row"),
        *in_soak(("all functions", "the same keys"), ("all functions", "one row"), ("scan", "other keys")),
    ],
)
def test_wrong_table_is_refused_at_a_start_and_nothing_changes(wrong, table):
    rows = WRONG_TABLES[table]

    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        await cluster.stop(last.member)
        right = last.database.back_up()
        if wrong == "scan":
            last.database.scan = rows.values
        else:
            last.database.rows = dict(rows)
        before = deepcopy((last.database.rows, last.database.system_table))
        assert "not saved by this store" in await restart(cluster, last)
        await first.carts.put("new", "cart")
        await asyncio.sleep(20)
        assert (last.database.rows, last.database.system_table) == before
        if last.member in cluster.nodes:
            await cluster.stop(last.member)
        last.database = right
        await restart(cluster, last)
        await wait_whole(cluster, shops, CARTS | {"new": "cart"})


def test_table_of_another_store_with_the_same_keys_is_refused():
    @in_cluster
    async def _(cluster):
        *_, last = await start_filled(cluster)
        await cluster.stop(last.member)
        wishes = {key: (key, version - 1, "a wish") for key, version, _ in last.database.rows.values()}
        last.database.rows = dict(wishes)
        assert "not saved by this store" in await restart(cluster, last)
        assert last.database.rows == wishes


def test_table_whose_rows_were_all_written_again_while_it_was_down_is_restored():
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        await cluster.stop(last.member)
        await first.carts.write(CARTS)
        del last.database.rows["cart3"]
        assert not await restart(cluster, last)
        await wait_whole(cluster, shops)


def test_scan_that_omits_rows_is_refused():
    @in_cluster
    async def _(cluster):
        *_, last = await start_filled(cluster)
        await cluster.stop(last.member)
        last.database.scan = lambda: [row for row in last.database.rows.values() if row[0] != "cart5"]
        assert "cart5" in await restart(cluster, last)


def test_running_member_leaves_a_mostly_foreign_table_alone_until_it_is_its_own_again():
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        own_rows, last.database.rows = last.database.rows, dict(WRONG_TABLES["other keys"])
        await last.carts.get("cart1")
        await cluster.wait_until(lambda: "not saved by this store" in last.reason)
        await first.carts.put("new", "cart")
        await asyncio.sleep(20)
        assert last.database.rows == WRONG_TABLES["other keys"]
        last.database.rows = own_rows
        await wait_whole(cluster, shops, CARTS | {"new": "cart"}, seconds=120)


def test_row_that_a_peer_has_missed_survives_a_start_until_a_newer_peer_is_back():
    @in_cluster
    async def _(cluster):
        first, lagging, last = shops = await start_filled(cluster)
        await cluster.stop(lagging.member)
        await first.carts.put("cart7", "only on two members")
        await first.carts.put("cart0", CARTS["cart0"])
        for shop in (first, last):
            await cluster.stop(shop.member)
        last.database.edit("cart1")
        rows = dict(last.database.rows)
        await restart(cluster, lagging)
        assert "accept_changes" in await restart(cluster, last)
        assert last.database.rows == rows
        await restart(cluster, first)
        await wait_whole(cluster, shops, CARTS | {"cart7": "only on two members"}, seconds=90)


@pytest.mark.parametrize("is_emptied", [False, True])
def test_damaged_member_that_starts_before_all_others_waits_and_changes_nothing(is_emptied):
    @in_cluster
    async def _(cluster):
        first, *others = shops = await start_filled(cluster)
        values = CARTS | {f"new{number}": "in the last commit" for number in range(30)}
        await first.carts.write({key: value for key, value in values.items() if key not in CARTS})
        for shop in shops:
            await cluster.stop(shop.member)
        first.database.rows.clear() if is_emptied else first.database.edit("cart1")
        rows = dict(first.database.rows)
        assert "start the other members" in await restart(cluster, first)
        await asyncio.sleep(60)
        assert (first.database.rows, "start the other members" in first.reason) == (rows, True)
        for shop in others:
            await cluster.restart(shop.member, wait=False)
        await wait_whole(cluster, shops, values, seconds=90)


def test_row_of_the_last_commit_that_has_changed_in_all_tables_stays():
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, [Shop() for _ in range(3)])
        await shops[0].carts.write(CARTS)
        for shop in shops:
            await cluster.stop(shop.member)
            shop.database.edit("cart1")
        for shop in shops:
            assert "accept_changes" in await restart(cluster, shop)
        assert [shop.database.read() for shop in shops] == [CARTS | {"cart1": "edited"}] * 3


def test_hash_tree_that_a_peer_has_asked_for_during_the_wait_is_built_again():
    @in_cluster
    async def _(cluster):
        first, second, last = shops = await start_filled(cluster, schedule=SchedulerSettings(enabled=False))
        for shop in shops:
            await cluster.stop(shop.member)
        last.database.edit("cart1")
        await restart(cluster, last)
        (replica,) = last.carts._guest._node.engine.node.store_replicas.values()
        replica.open()
        for shop in (first, second):
            await cluster.restart(shop.member, wait=False)
        await wait_whole(cluster, shops, seconds=90)
        assert sum(replica.count_partition_rows()) == len(CARTS)


def test_checksum_lets_one_peer_restore_two_damaged_members():
    @in_cluster
    async def _(cluster):
        shops = await start_filled(cluster)
        for shop, key in zip(shops[1:], ("cart1", "cart2"), strict=True):
            await cluster.stop(shop.member)
            shop.database.edit(key)
        for shop in shops[1:]:
            await cluster.restart(shop.member, wait=False)
        await wait_whole(cluster, shops, seconds=90)


def test_row_that_is_damaged_everywhere_stays_and_the_others_are_restored(caplog):
    @in_cluster
    async def _(cluster):
        first, second, last = shops = await start_filled(cluster)
        for shop in shops:
            shop.database.rows["renamed"] = "renamed", *shop.database.rows.pop("cart1")[1:]
        second.database.edit("cart2")
        last.database.edit("cart3")
        for shop in shops:
            with pytest.raises(ShardedStoreError, match="cart1"):
                await shop.carts.get("cart1")
        await asyncio.sleep(20)
        expected = {"renamed" if key == "cart1" else key: value for key, value in CARTS.items()}
        assert [(shop.database.read(), shop.reason) for shop in shops] == [(expected, "")] * 3
        assert "write or delete" in caplog.text
        await first.carts.put("cart1", CARTS["cart1"])
        await wait_whole(cluster, shops)


def test_start_names_the_way_out_if_the_peers_have_lost_a_row_too():
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        for shop in shops:
            del shop.database.rows["cart5"]
        await cluster.stop(last.member)
        reason = await restart(cluster, last)
        assert ("cart5" in reason, "write or delete" in reason, "start the other" in reason) == (True, True, False)
        await first.carts.delete("cart5")
        await wait_whole(cluster, shops, {key: value for key, value in CARTS.items() if key != "cart5"}, seconds=90)


def test_lone_member_restores_a_tombstone_and_refuses_to_start_with_another_change():
    @in_cluster
    async def _(cluster):
        (shop,) = await start_filled(cluster, 1, replication_factor=1)
        await shop.carts.delete("cart1")
        shop.database.edit("cart1", "revived")
        with pytest.raises(ShardedStoreError):
            await shop.carts.get("cart1")
        await cluster.wait_until(lambda: "cart1" not in shop.database.read())
        await cluster.stop(shop.member)
        shop.database.edit("cart2")
        with pytest.raises(StoreError, match="accept_changes"):
            await cluster.restart(shop.member)


def test_table_of_which_only_half_is_foreign_is_cleaned():
    @in_cluster
    async def _(cluster):
        (shop,) = await start(cluster, [Shop(replication_factor=1)])
        await shop.carts.put("cart", "old")
        shop.database.save([("intruder", 1, "inserted")])
        shop.database.edit("cart")  # The next write notices this, and causes a scan.
        await shop.carts.put("cart", "new")
        await wait_whole(cluster, [shop], {"cart": "new"})


def test_attempts_to_restore_a_lost_row_have_pauses():
    @in_cluster
    async def _(cluster):
        (shop,) = await start_filled(cluster, 1, replication_factor=1)
        shop.database.edit("cart1")
        with pytest.raises(ShardedStoreError):
            await shop.carts.get("cart1")
        await asyncio.sleep(2)
        shop.database.get = Mock(wraps=shop.database.get)
        await asyncio.sleep(20)
        assert 1 <= shop.database.get.call_count <= 5


def test_each_name_accepts_one_migration():
    @in_cluster
    async def _(cluster):
        shops, values = await start_filled(cluster), CARTS
        for name, change in (("capitals", str.upper), ("reversed", lambda value: value[::-1])):
            values = {key: change(value) for key, value in values.items()}
            for shop in shops:
                await cluster.stop(shop.member)
                shop.row_options = {"accept_changes": name}
                for key, value in values.items():
                    shop.database.edit(key, value)
            for shop in shops:
                await cluster.restart(shop.member, wait=False)
            await wait_whole(cluster, shops, values, seconds=60)
        await cluster.stop(shops[2].member)
        shops[2].database.edit("cart1")
        shops[2].row_options = {"accept_changes": "capitals"}  # The program has been rolled back.
        await restart(cluster, shops[2])
        await wait_whole(cluster, shops, values)


def test_failover_that_loses_several_commits_needs_no_restart():
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        standby = last.database.back_up()
        values = CARTS | {"cart1": "changed", "new": "cart", "later": "cart"}
        for key in ("cart1", "new"):
            await first.carts.put(key, values[key])
        await asyncio.sleep(40)  # The roster changes too.
        roster = last.database.system_table["metadata:roster"]
        last.database.rows = standby.rows
        last.database.system_table.update(standby.system_table)
        assert standby.system_table["metadata:roster"] != roster
        await first.carts.put("later", "cart")
        await wait_whole(cluster, shops, values, seconds=5)
        assert last.database.system_table["metadata:roster"] != standby.system_table["metadata:roster"]


@pytest.mark.parametrize("number", [0, 2], ids=["local", "peer"])
def test_validation_reads_the_tables(number):
    @in_cluster
    async def _(cluster):
        shops = await start_filled(cluster)
        service = shops[0].carts._guest._node.engine

        async def validate():
            updates = [update async for update in service.repair("carts", RepairOptions(mode=RepairMode.PREVIEW))]
            return updates[-1].state, " ".join(update.message for update in updates)

        shops[number].database.save([("intruder", 1, "inserted")])
        state, text = await validate()
        assert state is not RepairState.COMPLETED
        assert "intruder" in text
        await wait_whole(cluster, shops, seconds=5)
        assert (await validate())[0] is RepairState.COMPLETED


# --- spellings ---


@pytest.mark.parametrize(
    ("key", "fold"),
    [("Ada", str.lower), ("Ада", str.lower), ("ada ", str.rstrip), ("zoë", lambda key: key.replace("ë", "e"))],
)
def test_column_that_ignores_a_difference_takes_only_keys_without_it(key, fold):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, [Shop(FoldingDatabase(fold)) for _ in range(3)])
        for _ in range(2):
            with pytest.raises(ShardedStoreError, match="TEXT") as raised:
                await shops[0].carts.put(key, "rejected")
            assert raised.value.reason == "row_rejected"
        await shops[0].carts.put(fold(key), "stored")
        await wait_whole(cluster, shops, {fold(key): "stored"})


def test_cluster_that_already_has_such_keys_keeps_taking_them(caplog):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, [Shop(FoldingDatabase(str)) for _ in range(2)])
        await shops[0].carts.put("Ada", "old")
        for shop in shops:
            await cluster.stop(shop.member)
            shop.database.fold, shop.database.rows = str.lower, {"ada": shop.database.rows["Ada"]}
        for shop in shops:
            await cluster.restart(shop.member, wait=False)
        shops += await start(cluster, [Shop(FoldingDatabase(str.lower))])
        await shops[0].carts.put("Eve", "new")
        await wait_whole(cluster, shops, {"Ada": "old", "Eve": "new"})
        assert "ignores case" in caplog.text


# --- outages ---


@pytest.mark.parametrize("trouble", ["write", "read", "catch-up"])
def test_member_whose_table_fails_is_not_ready_and_recovers_by_itself(trouble):
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        if trouble == "catch-up":
            await cluster.stop(last.member)
        setattr(last.database, "get" if trouble == "read" else "save", fail)
        await (last.carts.get("cart1") if trouble == "read" else first.carts.put("cart1", CARTS["cart1"]))
        if trouble == "catch-up":
            await restart(cluster, last)
        for _ in range(4):
            await asyncio.sleep(15)
            assert "failing" in last.reason
        delattr(last.database, "get" if trouble == "read" else "save")
        await wait_whole(cluster, shops)


@pytest.mark.parametrize(
    "change", ["recreated with a required column", "has another type of values", "is fixed by hand"]
)
def test_member_that_cannot_restore_its_table_is_not_ready(change):
    @in_cluster
    async def _(cluster):
        first, _, last = shops = await start_filled(cluster)
        database, good_rows = last.database, dict(last.database.rows)
        if change != "recreated with a required column":
            database.save = lambda rows: DictDatabase.save(database, [(key, version, 0.5) for key, version, _ in rows])
            database.save([*database.rows.values()])
        else:
            database.rows, database.save = {}, fail
        values = CARTS if change == "is fixed by hand" else CARTS | {"new": "cart"}
        await (last.carts.get("cart1") if change == "is fixed by hand" else first.carts.put("new", "cart"))
        await cluster.wait_until(lambda: "failing" in last.reason, timeout_seconds=15)
        del database.save
        if change == "is fixed by hand":  # No write follows.
            database.rows = good_rows
        await wait_whole(cluster, shops, values, seconds=90)


@pytest.mark.parametrize(("missing", "refused"), [(CARTS, ["cart1"]), (DAMAGED_KEYS, DAMAGED_KEYS[:3])])
def test_rows_that_the_table_refuses_to_restore_keep_no_other_row_out(missing, refused):
    @in_cluster
    async def _(cluster):
        *_, last = await start_filled(cluster)
        last.database.rows = {key: row for key, row in last.database.rows.items() if key not in missing}
        last.database.save = lambda rows: (
            fail() if any(row[0] in refused for row in rows) else DictDatabase.save(last.database, rows)
        )
        await last.carts.get("cart1")
        await cluster.wait_until(
            lambda: len(last.database.rows) == len(CARTS) - len(refused), timeout_seconds=5 * len(refused)
        )
        for _ in range(15):
            await asyncio.sleep(2)
            assert not last.reason


def test_reason_is_storage_if_no_table_takes_rows():
    @in_cluster
    async def _(cluster):
        shops = await start_filled(cluster)
        for shop in shops:
            shop.database.save = fail
        with pytest.raises(ShardedStoreError) as raised:
            await shops[0].carts.put("new", "cart")
        assert raised.value.reason == "storage"


@pytest.mark.parametrize("write_count", [0, 3, *in_soak(1, 2, 4, 5)])
def test_start_in_the_background_outlasts_an_outage(write_count):
    class SystemTable(dict):
        writes_left = float("inf")

        def __setitem__(self, key, value):
            self.writes_left -= 1
            fail() if self.writes_left < 0 else super().__setitem__(key, value)

    @in_cluster
    async def _(cluster):
        shops, late = await start_filled(cluster, 2), Shop()
        late.database.system_table = table = SystemTable()
        cluster.partition("10.0.0.3:7000", [shop.member for shop in shops])
        await cluster.start_node("10.0.0.3:7000", setup=late.attach, wait=False)
        table.writes_left = write_count
        cluster.heal()
        await asyncio.sleep(20)
        assert late.reason
        table.writes_left = float("inf")
        await wait_whole(cluster, [*shops, late], seconds=90)


@pytest.mark.parametrize("end", ["kill", "kill and restart", "stop"])
def test_write_that_its_coordinator_did_not_finish_reaches_all_replicas(end, monkeypatch):
    @in_cluster
    async def _(cluster):
        shops = await start(cluster, [Shop() for _ in range(4)])
        node, execute = shops[0].carts._guest._node, ReplicaLink.execute
        key = next(key for key in (b"%d" % n for n in range(99)) if shops[0].member.endpoint not in node.replicas(key))
        slow_id = node.roster.host_ids[node.replicas(key)[0]]

        async def lose_write(link, operation):
            if isinstance(operation, WriteOperation) and link._host_id == slow_id:
                await asyncio.sleep(60)
            return await execute(link, operation)

        await shops[0].carts.put("first", "cart")
        await asyncio.sleep(30)
        monkeypatch.setattr(ReplicaLink, "execute", lose_write)
        await shops[0].carts.put(key, "cart")
        assert sum(key in shop.database.rows for shop in shops) == 2
        await (cluster.stop if end == "stop" else cluster.kill)(shops[0].member)
        if end == "kill and restart":
            await cluster.restart(shops[0].member, wait=False)
        await cluster.wait_until(lambda: sum(key in shop.database.rows for shop in shops) == 3, timeout_seconds=40)
