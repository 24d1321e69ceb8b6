"""Tests of nodetool operations on real nodes: decommission, remove, replace, drain, gossip control and seeds."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from commands import CommandResult
from kv_nodes import InProcessNodes, create_client, fails_with, get_alive_endpoints, wait_until

from gossiper_tools.kvstore import Consistency, KvStoreNode, Mutation
from gossiper_tools.kvstore.errors import StartError
from peerkit.rpc.options import CONNECTION_AGE_OPTIONS

pytestmark = pytest.mark.slow


@pytest.fixture
async def nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[InProcessNodes]:
    async with InProcessNodes(tmp_path, capsys) as nodes:
        yield nodes


async def get_statuses(nodes: InProcessNodes, node: KvStoreNode) -> dict[str, str]:
    """Return the two-letter code that ``nodetool status`` shows for each endpoint."""
    result = await nodes.nodetool(node, "status", "--output", "json")
    return {entry["endpoint"]: entry["status"] for entry in result.json["nodes"]}


async def get_start_error(nodes: InProcessNodes, name: str, **settings: Any) -> str:
    """Try to start a node, and return the reason for the failure."""
    with pytest.raises(StartError) as exc_info:
        await nodes.start(name, **settings)
    assert "\n" not in str(exc_info.value)
    return str(exc_info.value)


async def test_decommissioned_node_restarts_only_with_rejoin(nodes: InProcessNodes) -> None:
    first, second, third = await nodes.start_cluster("1", "2", "3")
    (await nodes.nodetool(third, "decommission")).assert_error(1, "force")
    decommission = await nodes.nodetool(third, "decommission", "--force")
    assert (decommission.status, decommission.err) == (0, "")
    assert "2 of 2" in decommission.out
    for other in (first, second):
        assert third.gossiper.endpoint not in await get_statuses(nodes, other)
    async with create_client(third) as client:
        with fails_with("stopping"):
            await client.get(b"city")
    info = (await nodes.nodetool(third, "info", "--output", "json")).json
    assert (info["status"], info["serving"], info["gossip_active"]) == ("LEFT", False, False)
    async with create_client(second) as client:
        assert await client.put(b"city", b"Rome") > 0, "the remaining nodes must accept writes"

    await nodes.stop("3")
    settings: dict[str, Any] = {"seeds": (first.gossiper.endpoint,), "replication_factor": 3}
    assert "rejoin" in await get_start_error(nodes, "3", **settings)
    await nodes.wait_until_alive(first, second, await nodes.start("3", rejoin=True, **settings))


async def test_removed_node_can_return_with_a_new_identity(nodes: InProcessNodes) -> None:
    first, second, third = await nodes.start_cluster("1", "2", "3")
    endpoint, host_id = third.gossiper.endpoint, third.gossiper.host_id
    rejection = await nodes.nodetool(first, "removenode", host_id)
    assert (rejection.status, rejection.out) == (1, "")
    rejection.assert_error(1, "alive")
    await nodes.stop("3")
    removal = await nodes.nodetool(first, "removenode", host_id)
    assert removal == CommandResult(0, f"Removed {endpoint} (host ID {host_id})\n", "")
    await wait_until(lambda: host_id not in second.sharded.roster.members)
    settings: dict[str, Any] = {"seeds": (first.gossiper.endpoint,), "replication_factor": 3}
    reason = await get_start_error(nodes, "3", **settings)
    assert "removed" in reason
    shutil.rmtree(nodes.directory / "3")
    await nodes.wait_until_alive(first, second, await nodes.start("3", **settings))


async def test_node_with_another_replication_factor_is_rejected(nodes: InProcessNodes) -> None:
    first, second = await nodes.start_cluster("1", "2")
    seeds = (first.gossiper.endpoint,)
    third = await nodes.start("3", seeds=seeds, replication_factor=None)
    await nodes.wait_until_settled(first, second, third)
    assert third.sharded.roster.replication_factor == 2
    await nodes.stop("3")
    assert "replication" in await get_start_error(nodes, "3", seeds=seeds, replication_factor=3)


async def test_assassinate_rejects_an_unknown_endpoint(nodes: InProcessNodes) -> None:
    (node,) = await nodes.start_cluster("1")
    for options in ((), ("--force",)):
        rejection = await nodes.nodetool(node, "assassinate", *options, "127.0.0.9:7000")
        assert rejection.status == 1
        assert "127.0.0.9:7000" in rejection.err
    assert node.gossiper.member("127.0.0.9:7000") is None


async def test_replacement_node_receives_the_rows_of_the_dead_node(nodes: InProcessNodes) -> None:
    first, second, third = await nodes.start_cluster("1", "2", "3")
    async with create_client(first) as client:
        await client.put(b"city", b"Paris")
    settings: dict[str, Any] = {"seeds": (first.gossiper.endpoint,), "replication_factor": 3}
    assert "alive" in await get_start_error(nodes, "4", replace=second.gossiper.host_id, **settings)
    await nodes.stop("3")
    fourth = await nodes.start("4", replace=third.gossiper.host_id, **settings)
    await nodes.wait_until_settled(first, second, fourth)
    async with create_client(fourth) as client:
        row = await client.get(b"city", consistency=Consistency.LOCAL)
    assert row is not None
    assert row.value == b"Paris"


async def test_drain_ends_gossip_and_service(nodes: InProcessNodes) -> None:
    first, second = await nodes.start_cluster("1", "2")
    async with create_client(second) as client:
        await client.put(b"city", b"Paris")
        drain = await nodes.nodetool(second, "drain")
        assert drain.out == f"Drained {second.gossiper.endpoint}; its process can now be stopped\n"
        drain.assert_error(0, "warning", "not a quorum")
        await wait_until(lambda: len(get_alive_endpoints(first)) == 1)
        with fails_with("stopping", match="draining"):
            await client.get(b"city", consistency=Consistency.LOCAL)
    assert not (await nodes.nodetool(second, "info", "--output", "json")).json["gossip_active"]
    assert "restart" in (await nodes.nodetool(second, "decommission")).err


@pytest.mark.slow
async def test_scan_outlives_the_age_limit_of_its_connection(
    nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    grace_ms = CONNECTION_AGE_OPTIONS["max_connection_age_grace_ms"] // 120  # Two minutes pass in each second.
    options = {"max_connection_age_ms": 500, "max_connection_age_grace_ms": grace_ms}
    monkeypatch.setattr("gossiper_tools.kvstore.node.CONNECTION_AGE_OPTIONS", options)
    async with create_client(await nodes.start("1", replication_factor=1)) as client:
        for number in range(100):
            await client.put(b"%d" % number, bytes(500_000))
        await anext(rows := client.scan())
        await asyncio.sleep(5)
        assert len([row.key async for row in rows]) == 99


async def test_seed_file_is_reloaded(nodes: InProcessNodes, tmp_path: Path) -> None:
    first = await nodes.start("1", replication_factor=2)
    seed = first.gossiper.endpoint
    assert "no seeds" in (await nodes.nodetool(first, "reloadseeds")).out
    file = tmp_path / "seeds"
    file.write_text(f"{seed}  # the first\n")
    second = await nodes.start("2", replication_factor=2, seeds=(f"file:{file}",))
    await nodes.wait_until_alive(first, second)
    file.write_text(f"{seed}\nnonsense\n")
    failed_reload = await nodes.nodetool(second, "reloadseeds")
    assert (failed_reload.status, seed in failed_reload.out) == (4, True), "the previous seeds must be kept"
    assert "'nonsense'" in failed_reload.err
    file.write_text(f"{seed}\n127.0.0.1:1\n")
    report = (await nodes.nodetool(second, "reloadseeds", "--output", "json")).json
    # The node also reloads the file by itself, so the command may find that the seed has already been added.
    assert report["seeds"] == [seed, "127.0.0.1:1"]


async def test_five_nodes_hold_three_copies_of_each_row(nodes: InProcessNodes) -> None:
    # With the usual short interval, five nodes in one process can use up the CPU time that a busy machine gives it.
    cluster = await nodes.start_cluster("1", "2", "3", "4", "5", replication_factor=None, interval_seconds=0.5)
    keys = {b"key %d" % number for number in range(200)}
    async with create_client(cluster[0]) as client:
        await client.write([Mutation(key) for key in keys])
        await wait_until(lambda: sum(node.store.row_count for node in cluster) == 3 * len(keys))
        assert {row.key async for row in client.scan()} == keys
        local_keys = {row.key async for row in client.scan(consistency=Consistency.LOCAL)}
        assert local_keys == {key for key in keys if cluster[0].gossiper.endpoint in cluster[0].sharded.replicas(key)}
        with fails_with("incomplete"):
            await client.get(min(keys - local_keys), consistency=Consistency.LOCAL)
