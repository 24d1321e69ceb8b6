"""Tests that the errors of a sharded store name their cause and the next step."""

import asyncio
import logging
import pickle
import re
import traceback
from typing import Any
from unittest.mock import patch

import pytest
from dict_database import DictDatabase
from replicated_dicts import in_cluster
from sharded_nodes import KEYS, ShardedCluster
from sharded_nodes import in_cluster as in_sharded_cluster

from antientropy import (
    VALUE_BYTES_MAX,
    ApplicationStore,
    AsyncShardedStore,
    ConfigError,
    MapError,
    MemoryRowStore,
    Row,
    ShardedStore,
    ShardedStoreError,
    SqlRowStore,
    StoreFullError,
)
from antientropy.errors import PeerError, StaleReplicaError
from antientropy.sharding.errors import Reason, RequestError
from gossiper import AsyncGossiper, Gossiper, LifecycleError
from gossiper.testing import MemoryCluster


async def start_store(cluster: MemoryCluster, rows: Any = None, **options: Any) -> tuple[AsyncGossiper, Any]:
    stores: list[AsyncShardedStore] = []
    member = await cluster.start_node(
        setup=lambda member: stores.append(AsyncShardedStore(member, "carts", rows or MemoryRowStore(), **options))
    )
    return member, stores[0]


def test_invalid_key_or_value_names_the_key() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, carts = await start_store(cluster, replication_factor=1, updates=True)
        await carts.wait_ready()
        for request in (
            carts.put("ada", 1.5),
            carts.write({"bob": "", "ada": 1.5}),
            carts.update("ada", lambda _: 1.5),
            carts.import_rows(lambda: [("bob", ""), ("ada", 1.5)]),
        ):
            with pytest.raises(TypeError, match=r"'ada'.* float"):
                await request
        for request in carts.put(1.5, ""), carts.get_many(["ada", 1.5]):
            with pytest.raises(TypeError, match=r"float.* 1\.5"):
                await request
        for changes in {"bob": "", "ada": bytes(VALUE_BYTES_MAX + 1)}, {"bob": "", "ada" * 200: ""}:
            with pytest.raises(ShardedStoreError, match="'ada"):
                await carts.write(changes)


def test_only_member_of_a_new_cluster_suggests_a_lower_factor() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, carts = await start_store(cluster)
        for request in carts.put("ada", ""), carts.get("ada"), carts.wait_ready(timeout_seconds=20):
            with pytest.raises(ShardedStoreError, match="replication_factor=1"):
                await request


@in_sharded_cluster
async def test_existing_cluster_names_its_dead_replicas_and_no_lower_factor(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(2, 3)
    await asyncio.sleep(60)
    with pytest.raises(RequestError, match=f"{cluster.endpoint(2)}: is down; {cluster.endpoint(3)}: is down") as caught:
        await cluster[1].put(KEYS[0], b"")
    assert "replication_factor" not in str(caught.value)


@pytest.mark.parametrize(("fault", "word"), [(StoreFullError("disk full"), "disk full"), (None, "not replied")])
@in_sharded_cluster
async def test_failed_write_names_every_replica_that_did_not_count(
    cluster: ShardedCluster, fault: Exception | None, word: str
) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(3)
    await asyncio.sleep(60)

    async def commit(_writes: object) -> None:
        await asyncio.sleep(0 if fault else 20)
        raise RequestError(str(fault), Reason.STORAGE)

    with patch.object(cluster[2]._replica._commits, "_process", commit), pytest.raises(RequestError) as caught:
        await cluster[1].put(KEYS[0], b"")
    assert caught.match(f"{cluster.endpoint(2)}: [^;]*{word}[^;]*; {cluster.endpoint(3)}: is down")
    assert cluster.endpoint(1) not in str(caught.value)


def test_wrong_class_names_the_right_one() -> None:
    blocking: Any = Gossiper("shop", listen="127.0.0.1:0")
    asynchronous: Any = AsyncGossiper("shop", listen="127.0.0.1:0")
    store: Any = ApplicationStore(list, print)
    with pytest.raises(TypeError, match="use AsyncShardedStore"):
        ShardedStore(asynchronous, "carts", None)
    with pytest.raises(TypeError, match="use ShardedStore"):
        AsyncShardedStore(blocking, "carts", None)
    with pytest.raises(TypeError, match=r"SqlRowStore.*ApplicationRowStore"):
        ShardedStore(blocking, "carts", store)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_rejected_leave_says_once_that_it_cannot(count: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        started = [await start_store(cluster, replication_factor=count) for _ in range(count)]
        for _, carts in started:
            await carts.wait_ready()
        with pytest.raises(LifecycleError, match=r"^cannot leave: .*add or start") as caught:
            await started[0][0].leave()
        assert "cannot decommission" not in str(caught.value)


def test_traceback_names_the_exported_class() -> None:
    async def scan(carts: AsyncShardedStore) -> None:
        await anext(carts.scan())

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, carts = await start_store(cluster, replication_factor=5, updates=True)
        _, plain = await start_store(cluster, replication_factor=5)
        rows = DictDatabase().open()
        rows.apply([Row(b"ada", 1, b"")])
        for request, reason in (
            (carts.get("ada"), "not_enough_replicas"),
            (carts.put("ada", ""), "not_enough_replicas"),
            (carts.update("ada", str), "not_enough_replicas"),
            (carts.import_rows({"ada": ""}.items), "not_enough_replicas"),
            (scan(carts), "not_enough_replicas"),
            (plain.update("ada", str), "invalid_request"),
            (carts.wait_ready(timeout_seconds=1), ""),
            (start_store(cluster, rows), ""),
        ):
            with pytest.raises(ShardedStoreError) as caught:
                await request
            text = "".join(traceback.format_exception(caught.value))
            assert (type(caught.value), caught.value.reason) == (ShardedStoreError, reason)
            assert "errors.RequestError" not in text
            assert "errors.ClusterError" not in text


@pytest.mark.parametrize(
    "error",
    [
        ShardedStoreError("the disk is full", "storage"),
        MapError("limit", "the map is full"),
        ConfigError(["a is wrong", "b is wrong"]),
        PeerError("127.0.0.2:7000", "is down"),
        StaleReplicaError("127.0.0.2:7000", "127.0.0.3:7000"),
    ],
)
def test_error_can_leave_a_worker_process(error: Exception) -> None:
    received = pickle.loads(pickle.dumps(error))
    assert (type(received), str(received), vars(received)) == (type(error), str(error), vars(error))


def test_none_as_a_value_and_a_url_as_a_function_name_what_to_use() -> None:
    with pytest.raises(TypeError, match="lambda"):
        SqlRowStore("postgresql:///shop", "carts")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, carts = await start_store(cluster, replication_factor=1)
        with pytest.raises(TypeError, match="delete"):
            await carts.put("ada", None)


def test_member_without_rows_logs_once_why_it_keeps_waiting(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores: list[AsyncShardedStore] = []
        await cluster.start_node(setup=lambda member: stores.append(AsyncShardedStore(member, "carts", None)))
        waiting = asyncio.create_task(stores[0].wait_ready())
        await asyncio.sleep(3)
        assert "not found" not in caplog.text
        await asyncio.sleep(100)
        assert caplog.text.count("not found") == 1
        await start_store(cluster, replication_factor=1)
        await waiting


@in_sharded_cluster
async def test_new_member_logs_the_copy_that_has_filled_it(
    cluster: ShardedCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.grow_and_fill(3)
    with caplog.at_level(logging.INFO, "antientropy"):
        await cluster.start(4)
        await cluster.settle()
    assert re.search(r"copied \d+ partitions from", caplog.text)


def test_update_that_gets_no_turn_says_that_the_key_is_busy() -> None:
    async def hold(_old: object) -> int:
        await asyncio.sleep(3)
        return 1

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, slow = await start_store(cluster, replication_factor=1, updates=True)
        _, hasty = await start_store(cluster, updates=True, request_timeout_seconds=1)
        await hasty.wait_ready()
        await asyncio.sleep(20)
        holding = asyncio.create_task(slow.update("ada", hold))
        await asyncio.sleep(0.5)
        with pytest.raises(ShardedStoreError, match="other updates") as caught:
            await hasty.update("ada", lambda _: 2)
        assert (caught.value.reason, await holding, await hasty.get("ada")) == ("overloaded", 1, 1)
