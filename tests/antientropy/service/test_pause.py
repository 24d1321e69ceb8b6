"""Tests of the operator's pause of all automatic repairs."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import placed_dicts
import pytest
from placed_dicts import ENDPOINTS, Node
from replicated_dicts import HOUR, Store, count_scans, in_cluster, number_rows, start_settled

from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairScheduler, RepairService, SchedulerSettings
from antientropy.host import find_guest
from antientropy.pause import PAUSE_FILE_NAME, PAUSE_KEY
from antientropy.repair.rpc.memory import ServicerHandler
from antientropy.repair.rpc.transport import CallError
from antientropy.v1 import admin_pb2 as pb
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster

PERIOD_SECONDS = 60


async def call(target: AsyncGossiper | RepairService, method: str, **fields: Any) -> Any:
    guest = target if isinstance(target, RepairService) else find_guest(target)
    admin = guest._admin if isinstance(guest, RepairService) else guest._host.admin
    request = getattr(pb, f"{method}Request")(**fields)
    return (await ServicerHandler(admin).unary(method, request, "operator")).schedule


async def pause(target: AsyncGossiper | RepairService) -> Any:
    return await call(target, "PauseSchedule", paused=True)


async def resume(target: AsyncGossiper | RepairService) -> Any:
    return await call(target, "PauseSchedule", paused=False)


def read_gauges(cluster: MemoryCluster) -> set[float]:
    samples = (sample for member in cluster.nodes for sample in member.metrics.samples())
    return {sample.value for sample in samples if sample.name == "antientropy_repairs_paused"}


async def schedule(*nodes: Node) -> None:
    for node in nodes:
        await RepairScheduler(node.service, SchedulerSettings(period_seconds=PERIOD_SECONDS)).start()


async def start_scheduled(cluster: MemoryCluster, name: str, **settings: Any) -> Node:
    node = Node("abc", 2)
    await cluster.start_node(ENDPOINTS[name], setup=node.attach, **settings)
    await schedule(node)
    return node


async def is_repairing(*nodes: Node) -> bool:
    before = [node.scan_count for node in nodes]
    await asyncio.sleep(2 * PERIOD_SECONDS)
    return [node.scan_count for node in nodes] != before


@pytest.mark.slow
def test_pause_through_one_node_stops_all_schedulers_but_no_manual_repair() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await placed_dicts.start(cluster, 3, "abc")
        await schedule(*nodes)
        assert read_gauges(cluster) == {0}
        reply = await pause(nodes[2].member)
        assert (reply.paused, reply.pause.is_shared, reply.pause.is_saved) == (True, True, True)
        await asyncio.sleep(5)
        assert not await is_repairing(*nodes)
        assert read_gauges(cluster) == {1}
        assert (await call(nodes[0].member, "GetSchedule")).paused
        assert [bool(node.service._admin.scheduler.status().ranges) for node in nodes] == [True, False, False]
        assert (await nodes[1].repair()).state.value == "completed"
        await resume(nodes[1].member)
        assert await is_repairing(*nodes)
        assert read_gauges(cluster) == {0}


@pytest.mark.slow
@pytest.mark.parametrize("first", ["a", "b"])
def test_pause_and_resume_reach_a_node_that_was_down_and_outlast_a_restart_of_all(first: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = {name: await start_scheduled(cluster, name) for name in "abc"}
        for command in pause, resume:
            await cluster.stop(nodes.pop("a").member)
            await command(nodes["c"].member)
            await asyncio.sleep(5)
            for node in nodes.values():
                await cluster.kill(node.member)
            nodes = {name: await start_scheduled(cluster, name) for name in dict.fromkeys(first + "abc")}
            await asyncio.sleep(2 * PERIOD_SECONDS)
            assert any(node.scan_count for node in nodes.values()) == (command is resume)
            assert read_gauges(cluster) == {command is pause}


@pytest.mark.slow
def test_members_without_a_data_directory_pass_the_pause_on() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first = await start_scheduled(cluster, "c", data_dir=None)
        assert not (await pause(first.member)).pause.is_saved
        second = await start_scheduled(cluster, "b", data_dir=None)
        await cluster.stop(first.member)
        third = await start_scheduled(cluster, "a", data_dir=None)
        await asyncio.sleep(2 * PERIOD_SECONDS)
        assert (second.scan_count, third.scan_count, read_gauges(cluster)) == (0, 0, {1})


@pytest.mark.parametrize("is_last_a_pause", [True, False])
def test_later_command_wins_after_a_partition(*, is_last_a_pause: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        one, two = (node.member for node in [await start_scheduled(cluster, name) for name in "ab"])
        await cluster.converged()
        cluster.partition([one], [two])
        await asyncio.sleep(60)
        await call(one, "PauseSchedule", paused=not is_last_a_pause)
        await asyncio.sleep(1)
        reply = await call(two, "PauseSchedule", paused=is_last_a_pause)
        assert reply.pause.unreached_members == [one.endpoint]
        cluster.heal()
        await asyncio.sleep(60)
        assert read_gauges(cluster) == {is_last_a_pause}


@pytest.mark.parametrize(("value", "is_valid"), [("9000000000000,1", True), ("soon,1", False), ("1,1,1", False)])
def test_resume_overrides_a_clock_that_is_ahead_and_invalid_values_are_ignored(value: str, *, is_valid: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        node = await start_scheduled(cluster, "a")
        await cluster.start_node(ENDPOINTS["b"], metadata={PAUSE_KEY: value})
        await cluster.converged()
        await asyncio.sleep(1)
        assert read_gauges(cluster) == {is_valid}
        assert not (await resume(node.member)).paused


def test_full_disk_does_not_prevent_a_pause() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        node, _ = [await start_scheduled(cluster, name) for name in "ab"]
        with patch("antientropy.pause.replace_file", Mock(side_effect=OSError("no space left"))):
            assert not (await pause(node.member)).pause.is_saved
            await asyncio.sleep(5)
        assert read_gauges(cluster) == {1}


def test_node_without_active_gossip_rejects_the_command() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        store, _ = await start_settled(cluster, 2)
        await store.member.leave()
        with pytest.raises(CallError, match="another node"):
            await pause(store.member)
        assert not find_guest(store.member).engine.pause.is_paused


def test_pause_stops_the_repairs_of_replicators_but_fills_a_new_store() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start_settled(cluster, 2)
        reply = await pause(stores[1].member)
        assert (reply.paused, reply.period_seconds, [entry.keyspace for entry in reply.ranges]) == (True, HOUR, ["kv"])
        for store in stores:
            store.rows |= number_rows(3)
        stores.append(new := Store({}, HOUR))
        await cluster.start_node(setup=new.attach)
        assert (new.is_ready(), new.rows) == (True, number_rows(3))
        scan_count = count_scans(stores)
        await cluster.kill(stores[1].member)  # A crash requests a repair.
        stores[0].rows["unpushed"] = 1, "v"
        await asyncio.sleep(120)
        assert count_scans(stores) == scan_count
        await resume(new.member)
        await cluster.wait_until(lambda: "unpushed" in new.rows)


async def test_service_without_gossip_keeps_its_own_pause_in_a_private_file(tmp_path: Path) -> None:
    def create() -> RepairService:
        membership, config = FixedMembership("127.0.0.1:7100", []), RepairConfig(data_dir=tmp_path / "new")
        service = RepairService({"kv": MemoryRowStore()}, membership, config)
        RepairScheduler(service)
        return service

    async with create() as service:
        assert not (await pause(service)).pause.is_shared
    path = tmp_path / "new" / PAUSE_FILE_NAME
    assert path.stat().st_mode & 0o077 == 0
    async with create() as service:
        assert service._admin.scheduler.status().paused
    path.write_bytes(b"\xff damaged")
    async with create() as service:
        assert not service._admin.scheduler.status().paused
