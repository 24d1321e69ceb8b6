"""Tests that a request runs only on the node that it names, while a host name leads to another node."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, field
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from namespaces import require_loopback_network

from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService
from antientropy.repair.rpc.transport import (
    ADMIN_SERVICE,
    REPAIR_SERVICE,
    CallError,
    GrpcPeerTransport,
    MethodKind,
    Service,
    register,
)
from antientropy.v1 import repair_pb2 as pb
from gossiper import AsyncGossiper, UnreachableError
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.secret import generate_secret

SECRET = generate_secret()
ADDRESSES = {"a.test": "127.0.0.2", "b.test": "127.0.0.3", "c.test": "127.0.0.4", "alias.test": "127.0.0.2"}


@dataclass
class World:
    """Hosts that use the same port, and the answers of their name server."""

    port: int
    stack: AsyncExitStack
    dns: dict[str, str] = field(default_factory=ADDRESSES.copy)
    handled: list[str] = field(default_factory=list)

    def name(self, host: str) -> str:
        return f"{host}.test:{self.port}"

    async def start_member(self, host: str) -> AsyncGossiper:
        member = AsyncGossiper(
            "shop",
            listen=f"{ADDRESSES[f'{host}.test']}:{self.port}",
            advertise=self.name(host),
            seeds=[self.name("a")],
            interval_seconds=0.1,
            plaintext=True,
        )
        member.handler("run")(lambda: self.handled.append(host))
        return await self.stack.enter_async_context(member)

    async def start_service(self, host: str) -> None:
        membership = FixedMembership(self.name(host), [self.name("a"), self.name("b")])
        service = RepairService(
            {"kv": MemoryRowStore()}, membership, RepairConfig(secret=SECRET), listen=self.name(host)
        )
        await self.stack.enter_async_context(service)

    def create_transport(self) -> GrpcPeerTransport:
        transport = GrpcPeerTransport(RepairConfig(secret=SECRET).credentials())
        self.stack.push_async_callback(transport.close)
        return transport


@pytest.fixture
async def world(free_port: int, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    require_loopback_network()
    resolve = socket.getaddrinfo
    async with AsyncExitStack() as stack:
        world = World(free_port, stack)
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda host, *rest, **options: resolve(world.dns.get(host, host), *rest, **options)
        )
        yield world


async def test_call_runs_only_on_the_member_that_it_names_or_under_an_alias(world: World) -> None:
    _, _, caller = [await world.start_member(host) for host in "abc"]
    async with asyncio.timeout(60):
        while len(caller.members(alive=True)) < 3:
            await asyncio.sleep(0.02)
    world.dns["a.test"] = ADDRESSES["b.test"]
    with pytest.raises(UnreachableError, match="callee") as caught:
        await caller.call(world.name("a"), "run", timeout_seconds=60)
    assert not caught.value.may_have_run
    assert not world.handled
    world.dns.update(ADDRESSES)
    for host in "a", "alias":
        await caller.call(world.name(host), "run", timeout_seconds=60)
    assert world.handled == ["a", "a"]


async def send(transport: GrpcPeerTransport, endpoint: str, service: Service, name: str) -> None:
    """Send an empty request to a method of any kind."""
    connection, method = transport.connect(endpoint, service), service.methods[name]

    async def iter_requests() -> AsyncIterator[Message]:
        yield method.request_type()

    if method.kind is MethodKind.UNARY:
        await connection.unary(name, method.request_type(), 60)
    elif method.kind is MethodKind.REQUEST_STREAM:
        await connection.request_stream(name, iter_requests(), 60, 60)
    else:
        async with aclosing(connection.response_stream(name, method.request_type(), 60, 60)) as responses:
            await anext(responses, None)


async def test_no_request_of_a_repair_runs_on_another_node(world: World) -> None:
    for host in "ab":
        await world.start_service(host)
    transport = world.create_transport()
    methods = [(REPAIR_SERVICE, name) for name in REPAIR_SERVICE.methods if name != "Push"]
    for service, name in [*methods, (ADMIN_SERVICE, "Repair"), (ADMIN_SERVICE, "SummarizeRepairs")]:
        world.dns["a.test"] = ADDRESSES["b.test"]
        with pytest.raises(CallError, match="callee"):
            await send(transport, world.name("a"), service, name)
    with pytest.raises(CallError, match=r"callee|ended the call"):  # gRPC may drop the status of a request stream.
        await send(transport, world.name("a"), REPAIR_SERVICE, "Push")
    world.dns.update(ADDRESSES)
    await send(transport, world.name("a"), REPAIR_SERVICE, "Close")


@dataclass
class Stranger:
    """A node that rejects every request, as a member of a sharded store rejects those for another host ID."""

    code: grpc.StatusCode

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        raise CallError(self.code, "this is another node")

    async def response_stream(self, method: str, request: Message, caller: str) -> AsyncIterator[Message]:
        yield await self.unary(method, request, caller)

    async def request_stream(self, method: str, requests: AsyncIterator[Message], caller: str) -> Message:
        async for _ in requests:
            pass
        return await self.unary(method, pb.PushRequest(), caller)


@pytest.mark.parametrize(
    ("status", "method"), [("NOT_FOUND", "Close"), ("UNIMPLEMENTED", "Copy"), ("FAILED_PRECONDITION", "Push")]
)
async def test_name_is_resolved_again_after_a_rejection(world: World, status: str, method: str) -> None:
    servers: dict[str, Any] = {"a": grpc.StatusCode.ABORTED, "b": grpc.StatusCode[status]}
    tls = RepairConfig(secret=SECRET).credentials()
    for host, code in servers.items():
        server = new_server(calls_max=10, tls=tls)
        register(server, Stranger(code))
        await listen(server, world.name(host), tls)
        await server.start()
        world.stack.push_async_callback(server.stop, None)
    transport = world.create_transport()
    for host in "ba":
        world.dns["a.test"] = ADDRESSES[f"{host}.test"]
        with pytest.raises(CallError) as caught:
            await send(transport, world.name("a"), REPAIR_SERVICE, method)
        assert caught.value.code is servers[host]
