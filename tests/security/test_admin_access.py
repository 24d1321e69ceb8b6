"""Tests that only operators, holders of the secret and the owner of the Unix socket can administer a node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import grpc.aio
import pytest
from kv_nodes import InProcessNodes
from tls_peers import SecretWorld, World, add_port, make_settings, ping_as

from antientropy import MemoryRowStore, ShardedNode
from antientropy.v1 import admin_pb2 as repair_pb2
from gossiper import AsyncGossiper, GossipConfig
from gossiper.cli.run import _serve_admin
from gossiper.v1 import admin_pb2 as gossip_pb2
from peerkit.rpc.channels import listen, new_server, stop_server

pytestmark = pytest.mark.slow

#: Every method of every admin service, so that a new one is covered automatically.
ADMIN_METHODS = [
    f"/{service.full_name}/{method.name}"
    for module in (gossip_pb2, repair_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
GET_NODE_INFO = "/gossiper.v1.GossipAdminService/GetNodeInfo"
OPERATOR_URI = "spiffe://shop/operator/alice"


@pytest.fixture(params=[World, SecretWorld], ids=["certificate", "secret"])
async def world(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[World]:
    async with AsyncExitStack() as stack:
        yield request.param(tmp_path / "ca", stack)


def make_member(world: World) -> AsyncGossiper:
    settings = make_settings(world.issue())
    return AsyncGossiper(GossipConfig(cluster_name="shop", listen="127.0.0.1:0", interval_seconds=0.1, **settings))


async def call(directory: Path | None, address: str, *methods: str) -> set[str]:
    """Call each method with an empty request, and return the names of the status codes."""
    return {(await ping_as(directory, address, method)).partition(":")[0] for method in methods}


async def assert_admits_only_operators(world: World, address: str | None, *methods: str) -> None:
    assert address is not None
    for directory in None, world.issue_outsider():
        assert await call(directory, address, GET_NODE_INFO) == {"UNAVAILABLE"}
    if not isinstance(world, SecretWorld):
        for role in "node", "client":
            assert await call(world.issue(f"spiffe://shop/{role}/a"), address, *methods) == {"PERMISSION_DENIED"}
    assert await call(world.issue(OPERATOR_URI), address, GET_NODE_INFO) == {"OK"}


@pytest.mark.parametrize("is_plain_server", [True, False])
async def test_admin_services_on_an_application_server_require_an_operator(world: World, is_plain_server: bool) -> None:
    async with ShardedNode(make_member(world), MemoryRowStore(), replication_factor=1) as node:
        tls = node.gossiper.credentials
        roles = ("node", "client", "operator")
        server = grpc.aio.server() if is_plain_server else new_server(calls_max=100, tls=tls, roles=roles)
        node.register_admin(server)
        tls_port = add_port(server, tls)
        plaintext_port = await listen(server, "127.0.0.1:0", None)
        local_port = server.add_secure_port("127.0.0.1:0", grpc.local_server_credentials())
        proxy_socket = f"unix:{world.directory}/s"  # A proxy may forward calls from the network to such a socket.
        server.add_insecure_port(proxy_socket)
        owner_socket = await listen(server, "0", tls)
        await server.start()
        world.stack.push_async_callback(stop_server, server, 0.0)
        for address in plaintext_port, f"127.0.0.1:{local_port}", proxy_socket:
            assert await call(None, address, *ADMIN_METHODS) == {"UNAUTHENTICATED"}
        await assert_admits_only_operators(world, tls_port, *ADMIN_METHODS)
        assert await call(None, owner_socket, GET_NODE_INFO) == {"OK"}


async def test_admin_port_of_a_node_admits_only_operators(world: World) -> None:
    async with ShardedNode(make_member(world), MemoryRowStore(), listen_admin="127.0.0.1:0") as node:
        await assert_admits_only_operators(world, node.admin_address, GET_NODE_INFO, "/grpc.health.v1.Health/Check")


async def test_admin_port_of_gossiper_run_admits_only_operators(world: World) -> None:
    async with make_member(world) as member, _serve_admin(member, "127.0.0.1:0") as address:
        await assert_admits_only_operators(world, address, GET_NODE_INFO, "/grpc.health.v1.Health/Check")


async def test_peer_and_client_ports_have_no_admin_services(world: World, tmp_path: Path) -> None:
    async with InProcessNodes(tmp_path) as nodes:
        node = await nodes.start("a", cluster_name="shop", **make_settings(world.issue()))
        for address in node.addresses.peers, node.addresses.clients:
            assert await call(world.issue(OPERATOR_URI), address, *ADMIN_METHODS) == {"UNIMPLEMENTED"}
