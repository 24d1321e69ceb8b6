"""The identity of a store: its cluster, its ID and the type of its keys."""

import asyncio
import threading
from collections import UserDict
from typing import Any

import pytest
from dict_database import DictDatabase
from placed_dicts import ENDPOINTS, KEYS, Node, fail, in_cluster, set_ring, start

from antientropy import (
    ApplicationStore,
    AsyncReplicator,
    ConfigError,
    FixedMembership,
    RepairService,
    RepairState,
    Replicator,
)
from antientropy.limits import VALUE_BYTES_CEILING
from antientropy.replicator.replicas import Stores
from antientropy.scanned import key_type
from antientropy.stores.system_table import is_mutable
from gossiper import AsyncGossiper, Gossiper
from gossiper.testing import MemoryCluster


class MinimalTable:
    """Has only the one method that the library may call."""

    def __init__(self) -> None:
        self.entries: dict[str, str] = {}
        self.has_key_type = threading.Event()

    def setdefault(self, key: str, value: str) -> str:
        stored = self.entries.setdefault(key, value)
        if key.startswith("key_type"):
            self.has_key_type.set()
        return stored


def open_service(cluster_name: str, table: Any) -> ApplicationStore:
    store = ApplicationStore(list, print, drop=print, system_table=table)
    RepairService({"kv": store}, placement=lambda _: ["127.0.0.1:1"], gossiper=Gossiper(cluster_name))
    return store


def open_service_without_gossip(cluster_name: str, table: Any) -> None:
    store = ApplicationStore(list, print, system_table=table)
    RepairService({"kv": store}, FixedMembership("127.0.0.1:1", []), cluster_name=cluster_name)


def open_replicator(cluster_name: str, table: Any) -> None:
    Replicator(Gossiper(cluster_name), "kv", list, print, system_table=table)


OPENERS = [open_service, open_service_without_gossip, open_replicator]


def test_drop_without_a_table_names_the_upgrade_step() -> None:
    with pytest.raises(TypeError, match=r"system_table=\{\}"):
        ApplicationStore(list, print, drop=print)
    wrong: Any = "system"
    with pytest.raises(TypeError, match="setdefault"):
        ApplicationStore(list, print, system_table=wrong)


@pytest.mark.parametrize("open_store", OPENERS)
def test_database_of_another_cluster_is_refused_until_it_is_adopted(open_store: Any) -> None:
    open_store("staging", table := MinimalTable())
    entries = table.entries.copy()
    open_store("staging", table)
    with pytest.raises(ConfigError, match=r"'staging'.*'production'.*delete"):
        open_store("production", table)
    assert table.entries == entries
    del table.entries["cluster"]
    open_store("production", table)
    assert table.entries == entries | {"cluster": "production"}


@pytest.mark.parametrize("open_store", OPENERS)
def test_table_that_does_not_work_is_refused(open_store: Any) -> None:
    table = MinimalTable()
    vars(table)["setdefault"] = lambda _key, value: value
    with pytest.raises(ConfigError, match="commit"):
        open_store("shop", table)
    vars(table)["setdefault"] = lambda _key, value: value.encode()
    with pytest.raises(TypeError, match="must return"):
        open_store("shop", table)


def test_service_without_a_name_refuses_a_database_that_has_one() -> None:
    open_service_without_gossip("", table := dict[str, str]())
    open_service_without_gossip("staging", table)
    with pytest.raises(ConfigError, match=r"'staging'.*cluster_name"):
        open_service_without_gossip("", table)


async def test_service_without_a_name_refuses_a_row_store_that_has_one() -> None:
    (database := DictDatabase()).system_table["cluster"] = "staging"
    with database.open() as store:
        assert store.row_count == 0  # A program without a service may read it.
        with pytest.raises(ConfigError, match=r"'staging'.*cluster_name"):
            await RepairService({"kv": store}, FixedMembership("127.0.0.1:1", [])).start()


def test_gossiper_names_the_cluster() -> None:
    with pytest.raises(ConfigError, match="cluster_name"):
        RepairService({}, FixedMembership("127.0.0.1:1", []), gossiper=Gossiper("a"), cluster_name="b")


@pytest.mark.parametrize("is_foreign", [False, True])
def test_table_is_read_at_each_scan(is_foreign: bool) -> None:
    class Table(dict[str, str]):
        def setdefault(self, key: str, value: str) -> str:
            return fail() if "broken" in self else super().setdefault(key, value)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = Node("ab", 2, {"a": (1, "v")}), Node("ab", 2, {"b": (1, "v")}, system_table=Table())
        for node, name in (a, "a"), (b, "b"):
            await cluster.start_node(ENDPOINTS[name], setup=node.attach)
        await cluster.converged()
        b.system_table["cluster" if is_foreign else "broken"] = "staging"
        result = await a.repair()
        assert ("staging" if is_foreign else "outage") in result.message
        assert (list(a.rows), list(b.rows)) == (["a"], ["b"])


def test_id_is_appended_to_the_name_of_a_replicator() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        async def start_store(name: str | None, table: dict[str, str]) -> str:
            def attach(member: AsyncGossiper) -> None:
                AsyncReplicator(member, "kv", list, len, store=name, system_table=table)

            member = await cluster.start_node(setup=attach)
            return Stores(member, "kv").get_name_at(member.endpoint).replace(member.endpoint, "endpoint")

        assert await start_store("web1:/a.db", table := {"id": "5F0C2A91"}) == "web1:/a.db:5F0C2A91"
        assert await start_store("web2:/a.db", table.copy()) == "web2:/a.db:5F0C2A91"
        assert await start_store("web1:/a.db", table := {}) == f"web1:/a.db:{table['id']}" != "web1:/a.db:5F0C2A91"
        assert await start_store("web1:/a.db", table) == f"web1:/a.db:{table['id']}"
        assert await start_store(None, table.copy()) == "endpoint"


# --- keys and values ---

TYPED_KEYS: list[Any] = ["1", b"1", 1]


@pytest.mark.parametrize("key", TYPED_KEYS)
def test_store_with_drop_keeps_the_type_of_its_first_key(key: Any) -> None:
    store = open_service("shop", table := MinimalTable())
    assert store.partition_of(key) == ApplicationStore.partition_of(key)
    for other in TYPED_KEYS:
        ApplicationStore(list, print, system_table=table).partition_of(other)
        if other is not key:
            with pytest.raises(TypeError, match=type(key).__name__):
                store.partition_of(other)
    assert table.has_key_type.wait(60)
    assert table.entries["key_type:kv"] == type(key).__name__


def test_partitions_are_those_of_stored_rows() -> None:
    # An older release has placed its rows by these numbers.
    assert [ApplicationStore.partition_of(key) for key in TYPED_KEYS] == [154, 7, 78]


@pytest.mark.parametrize("key", ["k" * 503, "é" * 252, b"k" * 503, 10**502], ids=range(4))
def test_key_that_no_repair_can_move_has_no_partition(key: Any) -> None:
    for store in ApplicationStore, ApplicationStore(list, print):
        assert store.partition_of("k" * 502) in range(256)
        with pytest.raises(ValueError, match="502"):
            store.partition_of(key)


@pytest.mark.parametrize("evidence", ["store", "class", "worker", "table", "peer", "scan"])
def test_no_row_moves_if_a_database_changes_the_type_of_a_key(evidence: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, c = await start_empty(cluster)
        for node in a, b:
            node.rows = {str(number): (1, "v") for number in range(40)}
            if evidence == "table":  # An earlier process has named a key.
                node.system_table["key_type:kv"] = "int"
            elif evidence == "scan":
                node.rows |= dict[Any, Any]({1: (1, "v")})
        worker = ApplicationStore(list, print, drop=print, system_table=a.system_table)  # It has no service.
        callers: dict[str, Any] = {"store": a.store, "worker": worker, "class": ApplicationStore, "peer": c.store}
        if store := callers.get(evidence):
            store.partition_of(1)
        before = [node.rows.copy() for node in nodes]
        for node in nodes:
            result = await node.repair()
            assert result.state is not RepairState.COMPLETED
            assert "int" in result.message
        assert [node.rows for node in nodes] == before


async def start_empty(cluster: MemoryCluster) -> list[Node]:
    nodes = [Node("abc", 1) for _ in range(3)]
    for node, endpoint in zip(nodes, ENDPOINTS.values(), strict=False):
        await cluster.start_node(endpoint, setup=node.attach)
    await cluster.converged()
    return nodes


@pytest.mark.parametrize("key", TYPED_KEYS)
def test_keys_of_each_type_are_handed_off(key: Any) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, _ = await start_empty(cluster)
        a.rows[key] = 1, "v"
        set_ring(nodes, "b")
        assert (await a.repair()).state is RepairState.COMPLETED
        assert (a.rows, b.rows) == ({}, {key: (1, "v")})
        with pytest.raises(TypeError):
            a.store.partition_of(b"1" if key == "1" else "1")


def test_wrong_first_key_after_a_restart_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_type, "_SAVE_SECONDS_MAX", 60)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,) = await start(cluster, 1, "a")
        a.system_table["key_type:kv"] = "str"
        with pytest.raises(TypeError):
            a.store.partition_of(1)
        assert (await a.repair()).state is RepairState.COMPLETED
        assert a.store.partition_of(KEYS[0]) in range(256)


async def test_table_is_not_written_while_a_cursor_or_a_caller_holds_the_database() -> None:
    lock, table = threading.Lock(), MinimalTable()
    setdefault = table.setdefault

    def scan() -> Any:
        with lock:
            yield from ((f"k{number}", 1, "v") for number in range(5000))

    def set_under_lock(key: str, value: str) -> str:
        assert lock.acquire(timeout=20)
        lock.release()
        return setdefault(key, value)

    vars(table)["setdefault"] = set_under_lock
    with lock:
        assert ApplicationStore(scan, print, drop=print, system_table=table).partition_of("k") in range(256)
    assert await asyncio.to_thread(table.has_key_type.wait, 60)
    store = ApplicationStore(scan, print, drop=print, system_table=table)
    async with RepairService({"kv": store}, FixedMembership("127.0.0.1:1", [])) as service:
        assert (await service.run("kv")).state is RepairState.COMPLETED


def test_keyspaces_that_share_a_table_have_their_own_types() -> None:
    table: dict[str, str] = {}
    stores = {name: ApplicationStore(list, print, drop=print, system_table=table) for name in ("ids", "names")}
    stores["ids"].partition_of(1)
    stores["names"].partition_of("a")
    RepairService(stores, placement=lambda _: ["127.0.0.1:1"], listen="127.0.0.1:1")
    assert (table["key_type:ids"], table["key_type:names"]) == ("int", "str")


@pytest.mark.parametrize(("limit", "is_moved"), [({}, False), ({"value_bytes_max": VALUE_BYTES_CEILING}, True)])
def test_large_value_moves_if_the_limit_is_raised(limit: dict[str, Any], is_moved: bool) -> None:
    row, services = ("large", 1, "x" * (VALUE_BYTES_CEILING - 1)), list[RepairService]()
    tables: list[list[Any]] = [[row], []]

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        def attach(member: AsyncGossiper) -> None:
            rows = tables[len(services)]
            store = ApplicationStore(
                rows.copy, rows.extend, drop=lambda _: rows.clear(), system_table=UserDict(), **limit
            )
            services.append(RepairService({"kv": store}, placement=lambda _: [ENDPOINTS["b"]], gossiper=member))

        for name in "ab":
            await cluster.start_node(ENDPOINTS[name], setup=attach)
        await cluster.converged()
        assert ("value_bytes_max" in (await services[0].run("kv")).message) is not is_moved

    assert tables == ([[], [row]] if is_moved else [[row], []])
    with pytest.raises(ValueError, match="value_bytes_max"):
        ApplicationStore(list, print, value_bytes_max=VALUE_BYTES_CEILING + 1)


def test_table_is_overwritten_only_if_its_methods_reach_the_entries_of_setdefault() -> None:
    class OnlySetdefault(dict[str, str]):
        def setdefault(self, _key: str, value: str = "", /) -> str:
            return value

    class WithoutGet:
        def __setitem__(self, key: str, value: str) -> None: ...

    tables: list[object] = [{}, UserDict(), OnlySetdefault(), WithoutGet(), object()]
    assert [*map(is_mutable, tables)] == [True, True, False, False, False]
