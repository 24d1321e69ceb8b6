"""Tests of replica calls over real gRPC, including that invalid requests are rejected without side effects."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from raw_channels import add_member_port, open_member_channel

from antientropy.core.rows import Row
from antientropy.stores.lmdb import LmdbRowStore
from gossiper_tools.kvstore.bootstrap import Bootstrap
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.errors import (
    InvalidRequestError,
    KvStoreError,
    OverloadedError,
    ReplicaListMismatchError,
    UnreachableError,
    WrongClusterError,
)
from gossiper_tools.kvstore.limits import KEY_BYTES_MAX, REPLICA_BYTES_IN_FLIGHT_MAX, ROWS_PER_CALL_MAX, VALUE_BYTES_MAX
from gossiper_tools.kvstore.peers import RemoteReplica, ReplicaService
from gossiper_tools.kvstore.replica import LocalReplica
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import REASON_KEY
from peerkit.rpc.channels import new_server
from peerkit.tls.credentials import load_user_tls

ROWS = [Row(b"key%d" % number, number + 1, b"value%d" % number) for number in range(20)]


class Peer:
    """A replica behind a gRPC server, and a client for it."""

    def __init__(self, store: LmdbRowStore) -> None:
        self.store = store
        self.bootstrap = Bootstrap(store)
        self.local = LocalReplica(store, self.bootstrap)
        self.service = ReplicaService(cluster_name="test", replica=self.local)
        self.server = new_server(calls_max=100, tls=load_user_tls())
        self.service.register(self.server)
        self.endpoint = f"127.0.0.1:{add_member_port(self.server)}"
        self.transport = ReplicaTransport(load_user_tls())
        self.remote = self.connect_replica(self.endpoint)

    def connect_replica(self, endpoint: str, cluster_name: str = "test") -> RemoteReplica:
        config = KvStoreConfig(data_dir=Path("unused"), cluster_name=cluster_name)
        return RemoteReplica(endpoint, self.transport, config, self.bootstrap)


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    with LmdbRowStore(tmp_path / "rows", durable=False) as store:
        peer = Peer(store)
        await peer.bootstrap.initialize(host_id="a", generation=1, last_known=0, is_sole_replica=True)
        await peer.server.start()
        yield peer
        await peer.transport.close()
        await peer.server.stop(None)
        await peer.local.close()


async def test_rows_round_trip(peer: Peer) -> None:
    tombstone = Row(b"gone", 9, b"", deleted=True)
    await peer.remote.apply_rows([*ROWS, tombstone], is_read_repair=False)
    rows = await peer.remote.read_rows([b"key3", b"nothing", b"gone"])
    assert rows == [ROWS[3], None, tombstone]
    assert list(await peer.remote.read_versions([b"key3", b"nothing", b"gone"])) == [4, 0, 9]


@pytest.mark.parametrize("is_local", [False, True])
async def test_pages_return_every_row_once_in_order(peer: Peer, is_local: bool) -> None:
    replica = peer.local if is_local else peer.remote
    await replica.apply_rows(ROWS, is_read_repair=False)
    rows: list[Row] = []
    after_key: bytes | None = b""
    pages = 0
    while after_key is not None:
        page = await replica.scan_rows(after_key, 7)
        rows += page.rows
        after_key = page.next_after_key
        pages += 1
    assert rows == sorted(ROWS, key=lambda row: (row.token, row.key))
    assert pages == 3


async def test_a_page_is_bounded_by_bytes(peer: Peer) -> None:
    large_rows = [Row(b"key%d" % number, 1, bytes(200_000)) for number in range(6)]
    await peer.local.apply_rows(large_rows)
    page = await peer.remote.scan_rows(b"", 1_000)
    assert len(page.rows) == 3
    assert page.next_after_key == page.rows[-1].key


async def test_requests_from_another_cluster_are_rejected(peer: Peer) -> None:
    foreign_replica = peer.connect_replica(peer.endpoint, "elsewhere")
    for call in (
        foreign_replica.apply_rows(ROWS, is_read_repair=False),
        foreign_replica.read_rows([b"a"]),
        foreign_replica.read_versions([b"a"]),
        foreign_replica.scan_rows(b"", 1),
    ):
        with pytest.raises(WrongClusterError, match="elsewhere"):
            await call
    assert peer.store.row_count == 0


def make_row_message(key: bytes = b"key", version: int = 1, value: bytes = b"", deleted: bool = False) -> pb.Row:
    return pb.Row(key=key, version=version, value=value, deleted=deleted)


@pytest.mark.parametrize(
    ("invalid_rows", "text"),
    [
        ([make_row_message(key=b"")], "480 bytes long, got 0"),
        ([make_row_message(key=bytes(KEY_BYTES_MAX + 1))], "480 bytes long, got 481"),
        ([make_row_message(version=0)], "got 0"),
        ([make_row_message(version=2**64 - 1)], "got 18446744073709551615"),
        ([make_row_message(value=bytes(VALUE_BYTES_MAX + 1))], "value must"),
        ([make_row_message(value=b"x", deleted=True)], "tombstone"),
        ([make_row_message()] * (ROWS_PER_CALL_MAX + 1), "at most 2048 rows"),
    ],
)
async def test_one_invalid_row_rejects_the_whole_request(peer: Peer, invalid_rows: list[pb.Row], text: str) -> None:
    rows = [make_row_message(key=b"good"), *invalid_rows]
    request = pb.ApplyRowsRequest(cluster_name="test", rows=rows, list_digest=peer.bootstrap.replicas.digest)
    async with open_member_channel(peer.endpoint) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await pb_grpc.ReplicaServiceStub(channel).ApplyRows(request, timeout=10)
    assert exc_info.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert text in str(exc_info.value.details())
    assert (REASON_KEY, "invalid_request") in [tuple(pair) for pair in exc_info.value.trailing_metadata()]
    assert peer.store.row_count == 0


async def test_malformed_request_changes_nothing(peer: Peer) -> None:
    async with open_member_channel(peer.endpoint) as channel:
        call: Any = channel.unary_unary("/kvstore.v1.ReplicaService/ApplyRows")
        with pytest.raises(grpc.aio.AioRpcError) as exc_info:
            await call(b"\xff\xff\xff\xff not protobuf", timeout=10)
    assert exc_info.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert peer.store.row_count == 0


@pytest.mark.parametrize("keys", [[], [b""], [b"x"] * (ROWS_PER_CALL_MAX + 1)])
async def test_invalid_reads_are_rejected(peer: Peer, keys: list[bytes]) -> None:
    with pytest.raises(InvalidRequestError):
        await peer.remote.read_rows(keys)


async def test_call_interrupted_by_a_reconnect_fails_instead_of_being_cancelled() -> None:
    transport = ReplicaTransport(load_user_tls())
    request = pb.ReadRowsRequest(cluster_name="test", keys=[b"key"])
    with socket.create_server(("127.0.0.1", 0)) as silent_listener:
        endpoint = f"127.0.0.1:{silent_listener.getsockname()[1]}"
        call = asyncio.create_task(transport.call(endpoint, "ReadRows", request, 30.0))
        await asyncio.sleep(0)
        transport.reconnect(endpoint)
        with pytest.raises(UnreachableError):
            await call
    await transport.close()


async def test_dead_peer_fails_immediately_and_is_reachable_immediately_after_a_restart(peer: Peer) -> None:
    port = int(peer.endpoint.rpartition(":")[2])
    await peer.server.stop(None)
    for _ in range(2):
        with pytest.raises(UnreachableError, match="connection"):
            await peer.remote.read_rows([b"a"])
    restarted_server = new_server(calls_max=100, tls=load_user_tls())
    peer.service.register(restarted_server)
    assert add_member_port(restarted_server, port) == port
    await restarted_server.start()
    # Without a reconnect, the old channel would back off before retrying.
    peer.transport.reconnect(peer.endpoint)
    assert await peer.remote.read_rows([b"a"]) == [None]
    await restarted_server.stop(None)


async def test_writes_to_a_hung_peer_are_bounded(peer: Peer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_listener:
        replica = peer.connect_replica(f"127.0.0.1:{silent_listener.getsockname()[1]}")
        large_rows = [Row(b"key%d" % number, 1, bytes(VALUE_BYTES_MAX)) for number in range(4)]
        calls_max = REPLICA_BYTES_IN_FLIGHT_MAX // (4 * VALUE_BYTES_MAX)
        # A message is slightly larger than its values, so one call fewer fits in the budget.
        pending_calls = [
            asyncio.create_task(replica.apply_rows(large_rows, is_read_repair=False)) for _ in range(calls_max - 1)
        ]
        await asyncio.sleep(0)
        with pytest.raises(OverloadedError, match="unacknowledged"):
            await replica.apply_rows(large_rows, is_read_repair=False)
        peer.transport.reconnect(replica.endpoint)
        results = await asyncio.gather(*pending_calls, return_exceptions=True)
        assert all(isinstance(result, KvStoreError) for result in results)


async def test_call_with_another_list_of_replicas_is_rejected(peer: Peer) -> None:
    request = pb.ApplyRowsRequest(cluster_name="test", rows=[make_row_message()], list_digest="other")
    with pytest.raises(ReplicaListMismatchError):
        await peer.transport.call(peer.endpoint, "ApplyRows", request, 10.0)
    assert not peer.store.row_count


@pytest.mark.parametrize("host_ids", [["b", "c\n"], [f"b{number}" for number in range(513)]], ids=["malformed", "long"])
async def test_invalid_list_of_replicas_is_rejected_in_full(peer: Peer, host_ids: list[str]) -> None:
    entries = [pb.ReplicaEntry(host_id=host_id, generation=1) for host_id in host_ids]
    request = pb.DescribeReplicaRequest(cluster_name="test", replica_list=entries)
    with pytest.raises(InvalidRequestError):
        await peer.transport.call(peer.endpoint, "DescribeReplica", request, 10.0)
    assert list(peer.bootstrap.replicas.entries) == ["a"]
