"""A copy counts only if it is in another store, of the same cluster, that the repair has checked."""

import asyncio
from collections import UserDict
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from placed_dicts import ENDPOINTS, KEYS, Node, Rows, are_placed, fail, in_cluster, set_ring, start

from antientropy import (
    ApplicationStore,
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairError,
    RepairScheduler,
    RepairService,
    RepairState,
    SchedulerSettings,
)
from antientropy.repair.rpc import memory
from antientropy.repair.rpc.transport import ADMIN_SERVICE, CallError
from antientropy.v1 import admin_pb2
from antientropy.v1 import repair_pb2 as pb
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster
from gossiper_tools.kvstore.devcluster.children import reserve_port

ALL_ROWS = dict.fromkeys(KEYS, (1, "v"))


async def start_nodes(cluster: MemoryCluster, *nodes: Node) -> None:
    for node, endpoint in zip(nodes, ENDPOINTS.values(), strict=False):
        await cluster.start_node(endpoint, setup=node.attach)
    await cluster.converged()


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_workers_on_one_database_drop_nothing(copies: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows, table = ALL_ROWS.copy(), dict[str, str]()
        await start_nodes(cluster, *(nodes := [Node("abcd", copies, rows, table) for _ in range(4)]))
        for node in nodes:
            for options in {}, {"primary_only": True}:
                result = await node.repair(**options)
                assert (result.state, result.handed_off) == (RepairState.PARTIAL, ())
                assert "same store ID" in result.message
        assert rows == ALL_ROWS


@pytest.mark.parametrize("copies", [1, 2])
def test_workers_on_one_database_lose_nothing_if_each_passes_a_dict_as_its_table(copies: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows = ALL_ROWS.copy()
        await start_nodes(cluster, *(nodes := [Node("abcd", copies, rows, {}) for _ in range(4)]))
        for node in nodes:
            await node.repair()
            assert rows == ALL_ROWS


@pytest.mark.parametrize("event", ["write between the scans", "drop fails halfway"])
def test_workers_with_a_dict_each_keep_every_row(event: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows = ALL_ROWS.copy() if event == "drop fails halfway" else {}
        await start_nodes(cluster, a := Node("ab", 1, rows, {}), Node("ab", 1, rows, {}))

        async def write(_: object) -> None:
            del a.hooks["scan"]
            await asyncio.sleep(1)
            rows.update(ALL_ROWS)

        def drop_one(dropped: Rows) -> None:
            del rows[dropped[0][0]]
            raise ConnectionError

        a.hooks |= {"drop": drop_one} if rows else {"scan": write}
        await a.repair()
        assert rows == ALL_ROWS


def test_two_owners_on_one_database_are_not_two_copies() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows, table = dict[str, Any](), dict[str, str]()
        await start_nodes(cluster, a := Node("bc", 2, ALL_ROWS.copy()), *(Node("bc", 2, rows, table) for _ in "bc"))
        assert (await a.repair()).state is RepairState.PARTIAL
        assert a.rows == rows == ALL_ROWS


def test_copied_database_takes_over_rows_once_it_has_its_own_id() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a", 1)
        b.rows, b.system_table["id"] = a.rows.copy(), a.system_table["id"]
        set_ring(nodes, "ab")
        assert "delete the entry 'id'" in (await a.repair()).message
        assert a.rows == b.rows == ALL_ROWS
        del b.system_table["id"]
        assert (await a.repair()).state is RepairState.COMPLETED
        assert are_placed(nodes)


@pytest.mark.parametrize("has_gossip", [False, True])
async def test_owner_without_a_table_is_no_copy(has_gossip: bool) -> None:
    rows: list[Any] = [("city", 1, "Paris")]
    stores = ApplicationStore(rows.copy, rows.extend, drop=fail, system_table={}), ApplicationStore(rows.copy, len)
    async with AsyncExitStack() as stack:
        endpoints, services = [f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in stores], []
        for store, endpoint in zip(stores, endpoints, strict=True):
            member = AsyncGossiper("ring", listen=endpoint, seeds=endpoints[:1]) if has_gossip else None
            options: dict[str, Any] = {"gossiper": member} if has_gossip else {"listen": endpoint}
            services.append(RepairService({"kv": store}, placement=lambda _: endpoints[1:], **options))
            await stack.enter_async_context(member or services[-1])
            await (member.wait_joined() if member else asyncio.sleep(0))
        async with asyncio.timeout(60):
            while not services[0]._engine.membership.is_alive(endpoints[1]):
                await asyncio.sleep(0.05)
        result = await services[0].run("kv")
    assert (result.state, "give it a system_table" in result.message) == (RepairState.PARTIAL, True)


@pytest.mark.parametrize("change", ["empty restart", "restart", "new database", "database of the owner"])
def test_drops_end_when_a_process_or_a_store_is_replaced(change: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a", 1)
        set_ring(nodes, "b")

        async def replace(_: Rows) -> None:
            del a.hooks["drop"]
            if change == "database of the owner":
                a.system_table["id"] = b.system_table["id"]
            elif change != "restart":
                b.rows.clear()
                b.system_table.clear()
            if "restart" in change:
                await cluster.kill(b.member)
                await cluster.restart(b.member)
                await cluster.converged()

        a.hooks["drop"] = replace
        assert (await a.repair()).state is RepairState.PARTIAL
        assert len({ApplicationStore.partition_of(key) for key, _, _ in a.dropped}) == 1


@pytest.mark.parametrize("does_merge_work", [True, False])
def test_scan_that_lags_does_not_cost_the_last_copy(does_merge_work: bool) -> None:
    class LaggingNode(Node):
        async def scan(self) -> Rows:
            return [*await super().scan(), *(row for row in self.dropped if row[0] not in self.rows)]

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start_nodes(cluster, a := LaggingNode("b", 1, ALL_ROWS.copy()), b := Node("b", 1))
        await a.repair()
        assert (a.rows, b.rows) == ({}, ALL_ROWS)
        set_ring([a, b], "a")
        a.hooks["merge"] = len if does_merge_work else fail
        assert ((await b.repair()).state is RepairState.COMPLETED) is does_merge_work
        assert (a.rows, b.rows) == ((ALL_ROWS, {}) if does_merge_work else ({}, ALL_ROWS))


def test_each_owner_merges_each_stray_row_once_however_slowly() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        tables: list[Any] = [UserDict() for _ in "abc"]  # They stand for those of databases.
        a, b, c = map(partial(Node, "bc", 2), (ALL_ROWS.copy(), ALL_ROWS.copy(), {}), tables)
        await start_nodes(cluster, a, b, c)
        merged: dict[str, Rows] = {"b": [], "c": []}

        async def merge_slowly(rows: Rows) -> None:
            merged["b"] += rows
            await asyncio.sleep(30 if len(merged["b"]) < 4 else 0)

        b.hooks["merge"] = merge_slowly
        c.hooks["merge"] = merged["c"].extend
        assert (await a.repair()).state is RepairState.COMPLETED
        assert (
            sorted(merged["b"]) == sorted(merged["c"]) == sorted(a.dropped) == [(key, 1, "v") for key in sorted(KEYS)]
        )


# --- clusters ---


@pytest.mark.parametrize("has_row_store", [False, True])
@pytest.mark.parametrize("peer_cluster", ["staging", "production", ""])
async def test_rows_do_not_cross_clusters(peer_cluster: str, has_row_store: bool) -> None:
    tables: list[list[Any]] = [[("production", 1, "v")], [("peer", 1, "v")]]
    row_stores = [MemoryRowStore(), MemoryRowStore()]
    async with AsyncExitStack() as stack:
        endpoints, services = [f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in tables], []
        for name, endpoint, rows, row_store in zip(["production", peer_cluster], endpoints, tables, row_stores):  # noqa: B905
            row_store.put(rows[0][0].encode(), b"v", version_min=1)
            store = row_store if has_row_store else ApplicationStore(rows.copy, rows.extend)
            service = RepairService(
                {"kv": store}, FixedMembership(endpoint, endpoints), listen=endpoint, cluster_name=name
            )
            services.append(await stack.enter_async_context(service))
        if has_row_store and peer_cluster == "staging":
            with pytest.raises(RepairError, match="another cluster"):
                await services[0]._engine.copy("kv", endpoints[1], range(256))
        assert ("another cluster" in (await services[0].run("kv")).message) is (peer_cluster == "staging")
    counts = [store.row_count for store in row_stores] if has_row_store else list(map(len, tables))
    assert counts == ([1, 1] if peer_cluster == "staging" else [2, 2])


def test_every_call_that_opens_something_names_the_cluster() -> None:
    types: dict[str, Any] = {"Scan": pb.ScanRequest, "Validate": pb.ValidateRequest, "Recall": pb.RecallRequest}
    types |= {"Compare": pb.CompareRequest, "Repair": admin_pb2.RepairRequest}

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, _ = await start(cluster, 3, "a", 2)
        set_ring(nodes, "abc")
        requests: dict[str, Any] = {}

        def record(message: Any) -> None:
            if message.is_request and message.method in types:
                requests.setdefault(message.method, types[message.method].FromString(message.data))

        cluster.network.faults = record
        await a.repair()
        await a.service._engine.summarize("kv", ask_peers=True)
        assert requests.keys() == types.keys()
        transport = memory.MemoryPeerTransport(cluster.network, a.member.endpoint)
        for method, request in requests.copy().items():
            named = request.part if method == "Repair" else request
            assert named.cluster
            named.cluster ^= 1
            if method == "Repair":
                call = anext(transport.connect(b.member.endpoint, ADMIN_SERVICE).response_stream(method, request, 5, 5))
            else:
                call = transport.connect(b.member.endpoint).unary(method, request, 5)
            with pytest.raises(CallError, match="another cluster"):
                await call


# --- the times of repairs ---


@pytest.mark.parametrize("has_table", [True, False])
@pytest.mark.parametrize("replaced", [0, 2], ids=["scheduling node", "other node"])
def test_empty_replacement_is_repaired_without_waiting_for_the_period(replaced: int, has_table: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        async def start_node(number: int, rows: list[Any], host: int) -> tuple[AsyncGossiper, RepairService]:
            def attach(member: AsyncGossiper) -> None:
                store = ApplicationStore(rows.copy, rows.extend, system_table={} if has_table else None)
                services.append(RepairService({"kv": store}, placement=lambda _: endpoints, gossiper=member))

            services: list[RepairService] = []
            host_id = f"00000000-0000-4000-8000-{number if has_table else host:012}"
            member = await cluster.start_node(endpoints[number], setup=attach, host_id=host_id, data_dir=None)
            await RepairScheduler(services[0], SchedulerSettings(period_seconds=86_400)).start()
            return member, services[0]

        endpoints = list(ENDPOINTS.values())[:3]
        nodes = [await start_node(number, [("city", 1, "Paris")], number) for number in range(3)]
        await asyncio.sleep(150)
        assert all(each.repaired_at for each in await nodes[1][1]._engine.summarize("kv", ask_peers=True))
        await cluster.stop(nodes[replaced][0])
        nodes[replaced] = await start_node(replaced, rows := list[Any](), 9)
        await cluster.converged()
        for _, service in nodes:
            assert rows or not any(each.repaired_at for each in await service._engine.summarize("kv", ask_peers=True))
        await asyncio.sleep(125 if replaced == 0 else 35)  # A scheduler that has just started waits for its peers.
        assert rows == [("city", 1, "Paris")]
        assert all(each.repaired_at for each in await nodes[1][1]._engine.summarize("kv", ask_peers=True))


@pytest.mark.parametrize("kind", ["row store", "application"])
async def test_history_on_disk_counts_only_for_the_same_store(kind: str, tmp_path: Path) -> None:
    tables: dict[str, dict[str, str]] = {"first": {}, "second": {}}

    async def was_repaired(name: str) -> bool:
        with LmdbRowStore(tmp_path / name) as row_store:
            store = row_store if kind == "row store" else ApplicationStore(list, len, system_table=tables[name])
            config = RepairConfig(data_dir=tmp_path)
            async with RepairService({"kv": store}, FixedMembership("127.0.0.1:1", []), config) as service:
                (summary,) = await service._engine.summarize("kv")
                row_store.put(b"key", b"value", version_min=1)
                await service.run("kv")
        return summary.repaired_at is not None

    assert [await was_repaired(name) for name in ("first", "first", "second", "second")] == [False, True, False, True]
