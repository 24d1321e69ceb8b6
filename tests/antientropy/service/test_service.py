"""Tests of the ways in which a repair service is served, over real gRPC, and of its arguments."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack, nullcontext
from typing import Any

import pytest
from commands import run_nodetool

from antientropy import (
    ApplicationStore,
    ConfigError,
    FixedMembership,
    MemoryRowStore,
    RepairAdmin,
    RepairConfig,
    RepairError,
    RepairOptions,
    RepairScheduler,
    RepairService,
    RepairState,
    Replicator,
    Row,
)
from gossiper import AsyncGossiper, GossipConfig, Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port

ALONE = FixedMembership("127.0.0.1:7100", [])


@pytest.fixture
def endpoints() -> Iterator[tuple[str, str]]:
    with reserve_port() as first, reserve_port() as second:
        yield f"127.0.0.1:{first}", f"127.0.0.1:{second}"


async def test_one_call_serves_the_peers_and_every_repair_command(
    endpoints: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    a, b = endpoints
    merged: list[Any] = []
    stores = ApplicationStore(lambda: [("city", 1, "Paris")], print), ApplicationStore(merged.copy, merged.extend)
    async with (
        RepairService({"kv": stores[0]}, FixedMembership(a, [b]), listen=a) as service,
        RepairService({"kv": stores[1]}, FixedMembership(b, [a]), listen=b),
    ):
        assert (await run_nodetool(capsys, "-h", a, "repair", "--key", "city")).status == 0
        assert merged == [("city", 1, "Paris")]
        await (scheduler := RepairScheduler(service)).start()
        for command in "list", "history", "summarize", "schedule":
            assert (await run_nodetool(capsys, "-h", a, "repair_admin", command)).status == 0
    assert not scheduler.is_running


async def test_nodetool_shows_the_ownership_and_the_share(capsys: pytest.CaptureFixture[str]) -> None:
    member = AsyncGossiper(GossipConfig.local())
    RepairService(
        {"kv": MemoryRowStore()},
        placement=lambda partition: [member.endpoint if partition < 64 else "127.0.0.1:1"],
        gossiper=member,
    )
    async with member:
        assert "25.0%" in (await run_nodetool(capsys, "-h", member.endpoint, "status")).out
        assert (await run_nodetool(capsys, "-h", member.endpoint, "repair")).status == 4
        result = await run_nodetool(capsys, "-h", member.endpoint, "repair", "-pr")
    assert (result.status, "64 of 256" in result.out) == (0, True)


async def test_row_stores_hand_off_but_keep_their_rows(endpoints: tuple[str, str]) -> None:
    a, b = endpoints
    stores = MemoryRowStore(), MemoryRowStore()
    stores[0].apply(rows := [Row(b"live", 1, b"v"), Row(b"gone", 1, b"", deleted=True)])
    async with (
        RepairService({"kv": stores[0]}, placement=lambda _: [b], listen=a) as service,
        RepairService({"kv": stores[1]}, placement=lambda _: [b], listen=b),
    ):
        for options in RepairOptions(), RepairOptions(full=True):
            result = await service.run("kv", options)
            assert set(result.handed_off) == {MemoryRowStore.partition_of(row.key) for row in rows}
    assert set(stores[0].scan()) == set(stores[1].scan()) == set(rows)


@pytest.mark.parametrize("is_owner", [False, True])
async def test_bulk_copy_moves_rows_only_to_an_owner(endpoints: tuple[str, str], is_owner: bool) -> None:
    a, b = endpoints
    stores, owners = (MemoryRowStore(), MemoryRowStore()), [b, a] if is_owner else [b]
    stores[1].apply([row := Row(b"city", 1, b"Paris")])
    async with (
        RepairService({"kv": stores[0]}, placement=lambda _: owners, listen=a) as service,
        RepairService({"kv": stores[1]}, placement=lambda _: owners, listen=b),
    ):
        with nullcontext() if is_owner else pytest.raises(RepairError, match="share"):
            await service._engine.copy("kv", b, [MemoryRowStore.partition_of(row.key)])
    assert (stores[0].get(row.key) == row) == is_owner


async def test_repair_of_a_fixed_membership_does_not_complete_if_merge_omits_a_row(endpoints: tuple[str, str]) -> None:
    a, b = endpoints
    rows, merged = [(f"key{number}", 1, "v") for number in range(20)], list[Any]()
    careless = ApplicationStore(merged.copy, lambda new: merged.extend(row for row in new if row != rows[0]))
    async with (
        RepairService({"kv": ApplicationStore(rows.copy, print)}, FixedMembership(a, [b]), listen=a) as service,
        RepairService({"kv": careless}, FixedMembership(b, [a]), listen=b),
    ):
        assert (await service.run("kv")).state is RepairState.PARTIAL


async def test_node_that_reaches_itself_under_another_name_drops_nothing(endpoints: tuple[str, str]) -> None:
    endpoint, dropped = endpoints[0], list[Any]()
    store = ApplicationStore(lambda: [("city", 1, "Paris")], print, drop=dropped.extend, system_table={})
    other_name = endpoint.replace("127.0.0.1", "localhost")
    async with RepairService({"kv": store}, placement=lambda _: [other_name], listen=endpoint) as service:
        assert ((await service.run("kv")).state, dropped) == (RepairState.FAILED, [])


@pytest.mark.parametrize("has_row_stores", [False, True])
async def test_two_names_of_a_node_are_not_two_copies(endpoints: tuple[str, str], has_row_stores: bool) -> None:
    a, b = endpoints
    alias, merged, dropped = b.replace("127.0.0.1", "localhost"), list[Any](), list[Any]()
    stores: list[Any] = [
        ApplicationStore(lambda: [("city", 1, "Paris")], print, drop=dropped.extend, system_table={}),
        ApplicationStore(merged.copy, merged.extend),
    ]
    if has_row_stores:
        stores = [MemoryRowStore(), MemoryRowStore()]
    async with (
        RepairService({"kv": stores[0]}, placement=lambda _: [b, alias], listen=a) as first,
        RepairService({"kv": stores[1]}, placement=lambda _: [b, alias], listen=b) as second,
    ):
        for result in await asyncio.gather(first.run("kv"), second.run("kv")):
            assert result.state is not RepairState.COMPLETED
            assert (list(result.skipped), b in result.skipped[alias], dropped) == ([alias], True, [])


async def test_ring_without_gossip_is_repaired_from_a_node_that_owns_nothing(endpoints: tuple[str, str]) -> None:
    with reserve_port() as port:
        owners, stores = list(endpoints), [MemoryRowStore() for _ in range(3)]
        stores[0].put(b"city", b"Paris", version_min=1)
        async with AsyncExitStack() as stack:
            for store, endpoint in zip(stores, [*owners, f"127.0.0.1:{port}"], strict=True):
                service = RepairService({"kv": store}, placement=lambda _: owners, listen=endpoint)
                await stack.enter_async_context(service)
            result = await service.run("kv")
    assert (result.state, [store.row_count for store in stores]) == (RepairState.COMPLETED, [1, 1, 0])


async def test_primary_repair_fails_if_each_node_takes_the_other_for_the_primary(endpoints: tuple[str, str]) -> None:
    async with AsyncExitStack() as stack:
        services = []
        for local, other in endpoints, endpoints[::-1]:
            membership = FixedMembership(local.replace("127.0.0.1", "localhost"), [other])
            services.append(
                await stack.enter_async_context(RepairService({"kv": MemoryRowStore()}, membership, listen=local))
            )
        for service in services:
            assert (await service.run("kv", RepairOptions(primary_only=True))).state is RepairState.FAILED


async def test_full_repair_rebuilds_each_index_once() -> None:
    async with AsyncExitStack() as stack:
        nodes, services = [f"127.0.0.1:{stack.enter_context(reserve_port())}" for _ in range(5)], []
        for node in nodes:
            (store := MemoryRowStore()).apply(Row(b"%d" % number, 1, b"v") for number in range(50))
            service = RepairService({"kv": store}, placement=lambda p: (nodes * 2)[p // 52 :][:2], listen=node)
            services.append(await stack.enter_async_context(service))
        assert (await services[0].run("kv", RepairOptions(full=True))).state is RepairState.COMPLETED
        assert {service._engine.node.replicas["kv"].epoch for service in services} == {1}


async def test_swapped_endpoints_of_a_fixed_membership_do_not_complete(endpoints: tuple[str, str]) -> None:
    a, b = endpoints
    async with RepairService({"kv": MemoryRowStore()}, FixedMembership(b, [a]), listen=a) as service:
        assert (await service.run("kv")).state is RepairState.FAILED


async def test_scan_waits_for_a_drop_whose_thread_has_outlasted_its_service(endpoints: tuple[str, str]) -> None:
    a, b = endpoints
    rows, merged, has_started, may_end = [("city", 1, "Paris")], list[Any](), threading.Event(), threading.Event()

    def drop(_: object) -> None:
        has_started.set()
        may_end.wait(60)
        rows.clear()

    store, config = (
        ApplicationStore(rows.copy, rows.extend, drop=drop, system_table={}),
        RepairConfig(rpc_timeout_seconds=1),
    )
    owners = [b]

    def serve(store: ApplicationStore, endpoint: str, config: RepairConfig | None = None) -> RepairService:
        return RepairService({"kv": store}, config=config, placement=lambda _: owners, listen=endpoint)

    async with serve(ApplicationStore(merged.copy, merged.extend, system_table={}), b):
        async with serve(store, a, config) as service:
            first = asyncio.create_task(service.run("kv"))
            assert await asyncio.to_thread(has_started.wait, 60)
        await asyncio.gather(first, return_exceptions=True)
        owners.append(a)
        async with serve(ApplicationStore(rows.copy, rows.extend), a) as service:
            async for update in service.repair("kv"):
                if "Scanning" in update.message:
                    asyncio.get_running_loop().call_later(0.2, may_end.set)
    assert rows == merged == [("city", 1, "Paris")]


def test_blocking_gossiper_serves_a_fixed_membership_and_can_be_started_again(endpoints: tuple[str, str]) -> None:
    endpoint = endpoints[0]
    member = Gossiper(GossipConfig.local(listen=endpoint))
    service = RepairService({"kv": MemoryRowStore()}, FixedMembership(endpoint, []), gossiper=member)
    for _ in range(2):
        with pytest.raises(RepairError, match="start its gossiper"):
            service.run_blocking("kv")
        with member:
            assert service.run_blocking("kv").state is RepairState.COMPLETED


async def merge_async(_: object) -> None:
    """Store nothing."""


def place(_: int) -> list[str]:
    return ["127.0.0.1:7100"]


@pytest.mark.parametrize(
    ("error", "name", "arguments"),
    [
        (TypeError, "stores", {"stores": MemoryRowStore()}),
        (TypeError, "stores", {"stores": {"kv": {}}}),
        (TypeError, "stores", {"stores": {1: MemoryRowStore()}}),
        (TypeError, "membership", {"membership": ["127.0.0.1:7100"]}),
        (TypeError, "config", {"config": {}}),
        (TypeError, "placement", {"placement": ["127.0.0.1:7100"]}),
        (TypeError, "gossiper", {"gossiper": "toy"}),
        (TypeError, "listen", {"listen": 7100}),
        (TypeError, "clock", {"clock": 5}),
        (TypeError, "transport", {"transport": 5}),
        (TypeError, "merge", {"stores": {"kv": ApplicationStore(list, merge_async)}, "gossiper": Gossiper("toy")}),
        (ConfigError, "keyspace", {"stores": {"": MemoryRowStore()}}),
        (ConfigError, "either membership", {"membership": None}),
        (ConfigError, "either membership", {"placement": place, "listen": "127.0.0.1:7100"}),
        (ConfigError, "listen", {"listen": "7100"}),
        (ConfigError, "listen", {"membership": None, "placement": place}),
        (ConfigError, "listen", {"membership": None, "placement": place, "listen": "0.0.0.0:7100"}),
        (ConfigError, "either gossiper", {"listen": "127.0.0.1:7100", "gossiper": Gossiper("toy")}),
        (ConfigError, "credentials", {"config": RepairConfig(plaintext=True), "gossiper": Gossiper("toy")}),
        (
            ConfigError,
            "version_at",
            {"membership": None, "placement": place, "listen": "a:1", "config": RepairConfig(version_at=int)},
        ),
    ],
)
def test_invalid_argument_is_named(error: type[Exception], name: str, arguments: dict[str, Any]) -> None:
    defaults: dict[str, Any] = {"stores": {"kv": MemoryRowStore()}, "membership": ALONE}
    with pytest.raises(error, match=name):
        RepairService(**defaults | arguments)


async def test_arguments_of_the_other_classes_are_checked() -> None:
    wrong: Any = "text"
    for create in RepairScheduler, RepairAdmin:
        with pytest.raises(TypeError, match="service"):
            create(wrong)
    with pytest.raises(TypeError, match="drop"):
        ApplicationStore(list, print, drop=wrong, system_table={})
    async with RepairService({"kv": MemoryRowStore()}, ALONE) as service:
        with pytest.raises(TypeError, match="settings"):
            RepairScheduler(service, wrong)
        with pytest.raises(TypeError, match="scheduler"):
            RepairAdmin(service, wrong)
        with pytest.raises(TypeError, match="options"):
            await service.run("kv", wrong)
        with pytest.raises(TypeError, match="Gossiper"):
            service.run_blocking("kv")


def test_gossiper_takes_either_a_service_or_replicators() -> None:
    first, second = Gossiper("toy"), Gossiper("toy")
    RepairService({}, ALONE, gossiper=first)
    Replicator(second, "kv", list, print)
    with pytest.raises(ConfigError, match="one RepairService, or replicators"):
        Replicator(first, "kv", list, print)
    with pytest.raises(ConfigError, match="one RepairService, or replicators"):
        RepairService({}, ALONE, gossiper=second)
