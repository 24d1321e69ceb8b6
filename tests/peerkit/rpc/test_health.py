"""Tests for the standard gRPC health and reflection services, which load balancers and grpcurl use."""

import asyncio
import sys
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from raw_channels import open_bare_channel

from gossiper import AsyncGossiper, GossipConfig
from gossiper.v1 import admin_pb2
from peerkit.rpc.health import add_health_and_reflection
from peerkit.rpc.servers import listen, new_server, stop_server

TIMEOUT_SECONDS = 20
# Reflection finds only services whose module has been imported.
SERVICE = admin_pb2.DESCRIPTOR.services_by_name["GossipAdminService"].full_name


async def test_health_status_follows_member_readiness() -> None:
    member = AsyncGossiper(GossipConfig(cluster_name="health", listen="127.0.0.1:0", interval_seconds=0.1))
    server = new_server(calls_max=4)
    add_health_and_reflection(server, member.not_ready_reason, SERVICE)
    address = await listen(server, "127.0.0.1:0", None)
    await server.start()
    async with open_bare_channel(address) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)

        async def check_status(service: str = "") -> str:
            response = await stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=TIMEOUT_SECONDS)
            return health_pb2.HealthCheckResponse.ServingStatus.Name(response.status)

        assert await check_status() == "NOT_SERVING"
        async with member:
            assert [await check_status(), await check_status(SERVICE)] == ["SERVING", "SERVING"]
            member.set_health(serving=False, reason="disk is full")
            assert await check_status() == "NOT_SERVING"
            with pytest.raises(grpc.aio.AioRpcError, match=SERVICE):
                await check_status("nothing")
        assert await check_status() == "NOT_SERVING"
        assert await asyncio.to_thread(_list_services, address) == [SERVICE, "grpc.health.v1.Health"]
    await stop_server(server, 0.0)


def _list_services(address: str) -> list[str]:
    """Return the service names that the server lists, and check that it describes the methods of the first one."""
    with grpc.insecure_channel(address) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        names = sorted(database.get_services())
        assert database.FindFileContainingSymbol(names[0]).service[0].method
        return names


def test_no_service_is_added_without_the_optional_dependency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc_health.v1", None)

    class Server:
        """A fake server without methods, so that adding a service fails."""

    add_health_and_reflection(Server(), lambda: "", SERVICE)  # type: ignore[arg-type]
