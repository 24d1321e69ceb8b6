"""Tests that ``tls_optional`` never opens administration, is visible while it lasts, and allows a migration."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from certificates import Authority
from kv_nodes import InProcessNodes, wait_until

from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService, ReplicaNode, ShardedNode
from antientropy.v1 import admin_pb2 as repair_pb2
from gossiper import AsyncGossiper, GossipConfig
from gossiper.cli.run import _serve_admin
from gossiper.v1 import admin_pb2 as gossip_pb2
from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreNode
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.rpc.admission import get_peer_host
from peerkit.rpc.channels import listen, new_server, stop_server
from peerkit.tls import migration
from peerkit.tls.credentials import Tls

pytestmark = pytest.mark.slow

TIMEOUT_SECONDS = 30.0
#: Every method of every admin service, so that a new one is covered automatically.
ADMIN_METHODS = [
    f"/{service.full_name}/{method.name}"
    for module in (gossip_pb2, repair_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
GET_NODE_INFO = "/gossiper.v1.GossipAdminService/GetNodeInfo"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority", "test")


def make_member(authority: Authority) -> AsyncGossiper:
    tls = authority.issue("a")
    return AsyncGossiper(
        GossipConfig(cluster_name="test", listen="127.0.0.1:0", interval_seconds=0.1, tls=tls, tls_optional=True)
    )


async def call(address: str, *methods: str, tls: Path | None = None) -> set[str]:
    """Call each method with an empty request, and return the names of the status codes."""
    channel = (
        grpc.aio.insecure_channel(address) if tls is None else grpc.aio.secure_channel(address, Tls(tls).credentials())
    )
    async with channel:
        stubs: list[Any] = [channel.unary_unary(method) for method in methods]
        calls = [stub(b"", timeout=TIMEOUT_SECONDS) for stub in stubs]
        return {(await call.code()).name for call in calls}


@asynccontextmanager
async def serve(server: grpc.aio.Server) -> AsyncIterator[None]:
    await server.start()
    try:
        yield
    finally:
        await stop_server(server, 0.0)


@pytest.mark.parametrize("is_plain_server", [True, False])
async def test_admin_services_on_an_application_server_require_an_operator(
    authority: Authority, is_plain_server: bool
) -> None:
    async with ShardedNode(make_member(authority), MemoryRowStore(), replication_factor=1) as node:
        tls = node.gossiper.config.credentials()
        roles = ("node", "client", "operator")
        server = grpc.aio.server() if is_plain_server else new_server(calls_max=100, tls=tls, roles=roles)
        node.register_admin(server)
        dual_port = await listen(server, "127.0.0.1:0", tls)  # Its plaintext arrives through a Unix socket.
        plaintext_port = await listen(server, "127.0.0.1:0")
        local_port = server.add_secure_port("127.0.0.1:0", grpc.local_server_credentials())
        owner_socket = await listen(server, "0")
        async with serve(server):
            for address in dual_port, plaintext_port, f"127.0.0.1:{local_port}":
                assert await call(address, *ADMIN_METHODS) == {"UNAUTHENTICATED"}
            for role in "node", "client":
                assert await call(dual_port, *ADMIN_METHODS, tls=authority.issue(role, role)) == {"PERMISSION_DENIED"}
            assert await call(dual_port, GET_NODE_INFO, tls=authority.issue("alice", "operator")) == {"OK"}
            assert await call(owner_socket, GET_NODE_INFO) == {"OK"}


async def assert_accepts_only_tls(address: str | None, authority: Authority) -> None:
    assert address is not None
    assert await call(address, GET_NODE_INFO, "/grpc.health.v1.Health/Check") == {"UNAVAILABLE"}
    assert await call(address, GET_NODE_INFO, tls=authority.issue("alice", "operator")) == {"OK"}


async def test_admin_port_of_a_node_accepts_no_plaintext_while_tls_is_optional(authority: Authority) -> None:
    membership = FixedMembership("127.0.0.1:7100", [])
    async with ReplicaNode(make_member(authority), MemoryRowStore(), membership, listen_admin="127.0.0.1:0") as node:
        await assert_accepts_only_tls(node.admin_address, authority)


async def test_admin_port_of_gossiper_run_accepts_no_plaintext_while_tls_is_optional(authority: Authority) -> None:
    async with make_member(authority) as member, _serve_admin(member, "127.0.0.1:0") as address:
        await assert_accepts_only_tls(address, authority)


async def test_peer_and_client_ports_have_no_admin_services(authority: Authority, tmp_path: Path) -> None:
    async with InProcessNodes(tmp_path) as nodes:
        node = await nodes.start("a", tls=authority.issue("a"), tls_optional=True)
        for address in node.addresses.peers, node.addresses.clients:
            assert await call(address, *ADMIN_METHODS) == {"UNIMPLEMENTED"}


async def test_operator_removes_a_member_while_tls_is_optional(
    authority: Authority, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with InProcessNodes(tmp_path, capsys) as nodes:
        settings: dict[str, Any] = {"seeds": (nodes.get_address("a"),), "replication_factor": 3}
        a = await nodes.start("a", tls=authority.issue("a"), tls_optional=True, **settings)
        b, c = [await nodes.start(name, **settings) for name in "bc"]
        await nodes.wait_until_alive(a, b, c)
        host_id = c.gossiper.host_id
        await nodes.stop("c")
        await nodes.wait_until_alive(a, b)
        (await nodes.nodetool(a, "-h", "127.0.0.1", "status")).assert_error(5, "--tls")
        result = await nodes.nodetool(a, "--tls", str(authority.issue("alice", "operator")), "removenode", host_id)
        assert result.status == 0, result
        await wait_until(lambda: any(view.status == "removed" for view in b.gossiper.members()))


def read_page(node: KvStoreNode, path: str, prefix: bytes) -> Any:
    """Return the JSON value after ``prefix`` in the first line of a page that starts with it."""
    with urllib.request.urlopen(f"http://{node.addresses.web}{path}", timeout=TIMEOUT_SECONDS) as response:
        return json.loads(next(line for line in response if line.startswith(prefix)).removeprefix(prefix))


async def test_every_node_shows_where_tls_is_optional_until_the_migration_ends(
    authority: Authority, tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The documented steps are followed, and after each restart a client reads and writes through both nodes."""
    async with InProcessNodes(tmp_path, capsys) as nodes:
        running = dict(zip("ab", await nodes.start_cluster("a", "b", listen_web="0"), strict=True))
        seeds = tuple(nodes.get_address(name) for name in running)
        settings: dict[str, Any] = {"seeds": seeds, "replication_factor": 2, "listen_web": "0"}
        certificates = {name: authority.issue(name, host_id=node.gossiper.host_id) for name, node in running.items()}
        operator = str(authority.issue("alice", "operator"))
        open_endpoints: set[str] = set()
        for is_optional, client_tls in (True, None), (False, authority.issue("web", "client")):
            for name in "ab":
                await nodes.stop(name)
                caplog.clear()
                running[name] = await nodes.start(name, tls=certificates[name], tls_optional=is_optional, **settings)
                await nodes.wait_until_alive(*running.values())
                assert ("tls_optional is set, so anyone who can connect can join" in caplog.text) == is_optional
                open_endpoints ^= {nodes.get_address(name)}
                for node in running.values():
                    async with AsyncKeyValueClient(node.addresses.clients, tls=client_tls) as client:
                        await client.put(b"step", name.encode())
                        assert await client.get(b"step") is not None
                    await assert_shows_mode(nodes, node, open_endpoints, ("--tls", operator) * bool(node.config.tls))
        async with AsyncKeyValueClient(running["a"].addresses.clients) as client:
            with pytest.raises(KvStoreError, match="--tls"):
                await client.get(b"step")


async def assert_shows_mode(
    nodes: InProcessNodes, node: KvStoreNode, open_endpoints: set[str], options: tuple[str, ...]
) -> None:
    is_open = node.gossiper.endpoint in open_endpoints
    status = (await nodes.nodetool(node, *options, "--output", "json", "status")).json
    assert {entry["endpoint"] for entry in status["nodes"] if entry["tls_optional"]} == open_endpoints
    note = (await nodes.nodetool(node, *options, "status")).out.partition("tls_optional")[2]
    assert {entry["endpoint"] for entry in status["nodes"] if entry["endpoint"] in note} == open_endpoints
    assert ("tls_optional" in (await nodes.nodetool(node, *options, "info")).out) == is_open
    assert (await nodes.nodetool(node, *options, "--output", "json", "info")).json["tls_optional"] == is_open
    assert set((await asyncio.to_thread(read_page, node, "/live", b"data: "))["tls_optional"]) == open_endpoints
    assert await asyncio.to_thread(read_page, node, "/metrics", b"gossiper_tls_optional ") == is_open


async def test_standalone_repair_service_keeps_reporting_optional_tls(
    authority: Authority, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration, "WARNING_INTERVAL_SECONDS", 0.01)
    for is_optional in False, True:
        config = RepairConfig(tls=authority.issue("a"), tls_optional=is_optional)
        async with RepairService({"kv": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", []), config) as service:
            assert dict(service.metrics.snapshot())["antientropy_tls_optional"] == is_optional
            if is_optional:
                await wait_until(lambda: caplog.text.count("tls_optional is set") >= 3, TIMEOUT_SECONDS)
        assert ("tls_optional" in caplog.text) == is_optional


async def test_callers_behind_the_dual_port_keep_their_own_address(authority: Authority) -> None:
    """Otherwise one caller's penalty or quota would apply to all of them, and the log could not name it."""
    peers = []

    async def record_peer(_request: bytes, context: Any) -> bytes:
        peers.append(context.peer())
        return b""

    server = grpc.aio.server()
    handlers: dict[str, Any] = {"Record": grpc.unary_unary_rpc_method_handler(record_peer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", handlers)])
    address = await listen(server, "127.0.0.1:0", Tls(authority.issue("a"), optional=True))
    async with serve(server):
        for tls in None, authority.issue("b"):
            assert await call(address, "/Test/Record", tls=tls) == {"OK"}
    assert len(set(peers)) == 2
    assert all(get_peer_host(peer).endswith("127.0.0.1") for peer in peers), peers
