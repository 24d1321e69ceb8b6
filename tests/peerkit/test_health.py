"""Load balancers and grpcurl ask the listeners of a node as they ask every gRPC server."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from gossiper import AsyncGossiper, GossipConfig
from peerkit.rpc.channels import listen, new_server, open_channel, stop_server
from peerkit.rpc.health import add_health_and_reflection

SECONDS_MAX = 20
SERVICE = "gossiper.v1.GossipAdminService"


async def test_health_is_that_of_the_member() -> None:
    member = AsyncGossiper(GossipConfig(cluster_name="health", listen="127.0.0.1:0", interval_seconds=0.1))
    server = new_server(calls_max=4)
    add_health_and_reflection(server, member.not_ready_reason, SERVICE)
    address = await listen(server, "127.0.0.1:0")
    await server.start()
    async with open_channel(address) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)

        async def status(service: str = "") -> str:
            answer = await stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=SECONDS_MAX)
            return health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status)

        assert await status() == "NOT_SERVING"
        async with member:
            assert [await status(), await status(SERVICE)] == ["SERVING", "SERVING"]
            member.set_health(serving=False, reason="disk is full")
            assert await status() == "NOT_SERVING"
            with pytest.raises(grpc.aio.AioRpcError, match=f"available: {SERVICE}"):
                await status("nothing")
        assert await status() == "NOT_SERVING"
        assert await asyncio.to_thread(_services, address) == [SERVICE, "grpc.health.v1.Health"]
    await stop_server(server, 0.0)


def _services(address: str) -> list[str]:
    """What a server says that it has, with the methods of the first."""
    with grpc.insecure_channel(address) as channel:
        described = ProtoReflectionDescriptorDatabase(channel)
        names = sorted(described.get_services())
        assert described.FindFileContainingSymbol(names[0]).service[0].method
        return names


def test_without_the_extra_there_is_neither(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc_health.v1", None)

    class Server:
        """Fails if anything is added."""

    add_health_and_reflection(Server(), lambda: "", SERVICE)  # type: ignore[arg-type]
