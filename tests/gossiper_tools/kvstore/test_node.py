"""Tests of an in-process node: startup, shutdown and the wiring between its components."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from pathlib import Path
from typing import Any

import grpc
import pytest
from raw_channels import open_member_channel

from gossiper_tools.kvstore import (
    AsyncKeyValueClient,
    Consistency,
    KeyValueClient,
    KvStoreConfig,
    KvStoreNode,
    Mutation,
)
from gossiper_tools.kvstore.environment import Environment
from gossiper_tools.kvstore.errors import StartError, UnreachableError

EPHEMERAL_ADDRESS = "127.0.0.1:0"


def make_config(directory: Path, **options: object) -> KvStoreConfig:
    settings: dict[str, object] = {
        "data_dir": directory,
        "listen_peers": EPHEMERAL_ADDRESS,
        "listen_clients": EPHEMERAL_ADDRESS,
        "listen_admin": EPHEMERAL_ADDRESS,
        "replication_factor": 1,
        "interval_seconds": 0.1,
        **options,
    }
    return KvStoreConfig(**settings)  # type: ignore[arg-type]  # the options vary by test


async def test_node_serves_requests_and_publishes_its_state(tmp_path: Path) -> None:
    async with KvStoreNode(make_config(tmp_path)) as node:
        (member,) = node.gossiper.members()
        assert member.get("RPC_READY") == "true"
        assert 0 <= int(member.get("TOKENS") or "-1") < 2**64
        async with AsyncKeyValueClient(node.addresses.clients) as client:
            last_version = await client.write(
                [Mutation(b"a", b"1"), Mutation(b"b", b"2"), Mutation(b"a", deleted=True)]
            )
            assert await client.get(b"a") is None
            stored_row = await client.get(b"b", consistency=Consistency.LOCAL)
            assert stored_row is not None
            assert (stored_row.value, stored_row.version) == (b"2", last_version - 1)
            assert await client.put(b"c", b"3") > last_version
            assert await client.delete(b"c") > last_version + 1
            rows = [row async for row in client.scan(include_tombstones=True)]
            assert {row.key: row.deleted for row in rows} == {b"a": True, b"b": False, b"c": True}
            with KeyValueClient(node.addresses.clients) as blocking_client:
                description = await asyncio.to_thread(blocking_client._describe)
            assert (description.row_count, description.tombstone_count) == (3, 2)
            assert [replica.alive for replica in description.replicas] == [True]
            series = dict(node.gossiper.metrics.snapshot())
            assert (series["kvstore_rows"], series["kvstore_tombstones"]) == (3, 2)
            assert series["kvstore_commits_total"] >= 3
            assert series["kvstore_rows_refused_total"] == series["kvstore_commit_failures_total"] == 0
        address = node.addresses.clients
    async with AsyncKeyValueClient(address) as client:
        with pytest.raises(UnreachableError):
            await client.get(b"b")
    await node.stop()


async def test_malformed_requests_are_rejected_counted_and_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with KvStoreNode(make_config(tmp_path)) as node:
        metrics = node.gossiper.metrics
        for listener, method in (
            ("peers", "/kvstore.v1.ReplicaService/ApplyRows"),
            ("peers", "/antientropy.v1.RepairPeerService/Compare"),
            ("clients", "/kvstore.v1.KeyValueService/Write"),
            ("admin", "/gossiper.v1.GossipAdminService/GetClusterView"),
            ("admin", "/antientropy.v1.RepairAdminService/DescribeReplica"),
        ):
            caplog.clear()
            async with open_member_channel(getattr(node.addresses, listener)) as channel:
                call: Any = channel.unary_unary(method)
                for _ in range(3):
                    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
                        await call(b"\xff\xff\xff\xff noise", timeout=10)
                    assert exc_info.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            if listener != "peers":
                assert metrics.value("kvstore_malformed_total", method=method) == 3
            (line,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
            assert method in line
        assert metrics.value("gossiper_refused_total", reason="malformed") == 6


async def test_load_is_published_immediately_and_tracks_the_store_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossiper_tools.kvstore.announcer.CHECKPOINT_INTERVAL_SECONDS", 1.0)
    async with KvStoreNode(make_config(tmp_path, interval_seconds=0.05)) as node:

        def get_load() -> float:
            (member,) = node.gossiper.members()
            return float(member.get("LOAD") or "nan")

        assert get_load() > 0
        initial_load = get_load()
        async with AsyncKeyValueClient(node.addresses.clients) as client:
            await client.write([Mutation(b"key%03d" % number, bytes(1000)) for number in range(500)])
        async with asyncio.timeout(30):
            while get_load() < initial_load + 500_000:
                await asyncio.sleep(0.02)


@pytest.mark.parametrize("listener", ["listen_peers", "listen_clients", "listen_admin"])
async def test_failed_start_releases_all_resources(tmp_path: Path, listener: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as blocker:
        address = f"127.0.0.1:{blocker.getsockname()[1]}"
        with pytest.raises(StartError, match=r"\buse\b"):
            await KvStoreNode(make_config(tmp_path, **{listener: address})).start()
    # The directory and the ports can be reused immediately.
    async with KvStoreNode(make_config(tmp_path)) as node:
        assert node.addresses.peers


@pytest.mark.parametrize("hours", [-1, 1])
async def test_writes_succeed_after_a_clock_jump(tmp_path: Path, hours: int) -> None:
    async with KvStoreNode(make_config(tmp_path)) as node, AsyncKeyValueClient(node.addresses.clients) as client:
        first_version = await client.put(b"city", b"Paris")
    skewed_node = KvStoreNode(
        make_config(tmp_path), environment=Environment(wall_clock=lambda: time.time() + 3600 * hours)
    )
    async with skewed_node as node, AsyncKeyValueClient(node.addresses.clients) as client:
        assert await client.put(b"city", b"Rome") > first_version
        stored_row = await client.get(b"city")
        assert stored_row is not None
        assert stored_row.value == b"Rome"


def test_dead_replica_is_never_forgotten_by_a_timer(tmp_path: Path) -> None:
    assert make_config(tmp_path).gossip_config().forget_seconds == 0


async def test_unprotected_admin_listener_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    # This address is reserved for documentation, so it is never bound.
    with caplog.at_level(logging.WARNING), pytest.raises(StartError, match="--listen-admin"):
        await KvStoreNode(make_config(tmp_path, listen_admin="192.0.2.1:7199", plaintext=True)).start()
    assert "plaintext" in caplog.text
