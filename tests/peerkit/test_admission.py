"""The entrance of every server: what is no protobuf is answered, counted and logged once; long messages take turns."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from antientropy.v1 import repair_pb2, repair_pb2_grpc
from peerkit.rpc.admission import LARGE_BYTES_MAX, UNVERIFIED_READS_MAX
from peerkit.rpc.channels import new_server, open_channel
from peerkit.rpc.health import add_health_and_reflection

NOISE = b"\xff\xff\xff\xff noise"
ROOTS = "/antientropy.v1.RepairPeerService/Compare"
FETCH = "/antientropy.v1.RepairPeerService/Fetch"
PUSH = "/antientropy.v1.RepairPeerService/Push"
REFLECT = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"


class Peer:
    """Three of the methods, of different kinds; reflection is the fourth."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.has_fetched = asyncio.Event()

    async def Compare(self, request: Any, context: Any) -> Any:  # noqa: N802 - generated name
        self.seen.append(request)
        if getattr(request, "owner", ""):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no such owner")
        if getattr(request, "keyspace", ""):
            await self.may_answer.wait()
        return repair_pb2.CompareResponse()

    async def Fetch(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802 - generated name
        self.seen.append(request)
        try:
            for _ in range(request.session or 2):
                yield repair_pb2.RowColumns(content=bytes(request.session))
        finally:
            self.has_fetched.set()

    async def Push(self, requests: Any, context: Any) -> Any:  # noqa: N802 - generated name
        async for request in requests:
            self.seen.append(request)
        return repair_pb2.PushResponse()

    # Not called; a generated servicer has them all.
    Locate = Measure = Recall = Send = Heartbeat = Close = Compare


class World:
    def __init__(self) -> None:
        self.peer = Peer()
        self.counts: Counter[str] = Counter()
        self.server = new_server(calls_max=100, on_malformed=lambda method: self.counts.update([method]))
        peer: Any = self.peer
        repair_pb2_grpc.add_RepairPeerServiceServicer_to_server(peer, self.server)
        add_health_and_reflection(self.server, lambda: "")
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.channel = open_channel(self.address)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = World()
    await made.server.start()
    async with made.channel:
        yield made
    await made.server.stop(None)


async def test_messages_pass(world: World) -> None:
    stub: Any = repair_pb2_grpc.RepairPeerServiceStub(world.channel)
    await stub.Compare(repair_pb2.CompareRequest(keyspace="a"), timeout=10)
    assert len([chunk async for chunk in stub.Fetch(repair_pb2.FetchRequest(), timeout=10)]) == 2
    await stub.Push(iter([repair_pb2.PushRequest(), repair_pb2.PushRequest()]), timeout=10)
    assert world.peer.seen[0].keyspace == "a"
    assert len(world.peer.seen) == 4
    assert not world.counts


async def noise_to(channel: Any, method: str) -> None:
    if method == ROOTS:
        await channel.unary_unary(method)(NOISE, timeout=10)
    elif method == FETCH:
        _ = [chunk async for chunk in channel.unary_stream(method)(NOISE, timeout=10)]
    elif method == REFLECT:
        _ = [answer async for answer in channel.stream_stream(method)(iter([b"", NOISE]), timeout=10)]
    else:
        await channel.stream_unary(method)(iter([b"", NOISE, b""]), timeout=10)


@pytest.mark.parametrize("method", [ROOTS, FETCH, PUSH, REFLECT])
async def test_noise_is_refused(world: World, caplog: pytest.LogCaptureFixture, method: str) -> None:
    for _ in range(3):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await noise_to(world.channel, method)
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "protobuf" in str(caught.value.details())
    assert world.counts == {method: 3}
    assert len(world.peer.seen) == (3 if method == PUSH else 0), "what came before the noise"
    (line,) = caplog.messages
    assert line.startswith(f"rejected a call to {method} from ipv4:127.0.0.1:")


async def test_a_caller_that_hangs_up_is_no_error(world: World, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(5):
        world.peer.has_fetched.clear()
        async with open_channel(world.address, None, **{"http2.bdp_probe": 0}) as channel:
            stub: Any = repair_pb2_grpc.RepairPeerServiceStub(channel)
            unread = stub.Fetch(repair_pb2.FetchRequest(session=1_000_000), timeout=10)
            await unread.initial_metadata()
        await asyncio.wait_for(world.peer.has_fetched.wait(), 10)
    assert not caplog.messages


async def test_calls_of_one_service_leave_room_for_others(world: World) -> None:
    """Many that never send a message, more than the server takes."""

    async def nothing() -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    push: Any = world.channel.stream_unary(PUSH)
    silent = [push(nothing(), timeout=60) for _ in range(200)]
    await asyncio.gather(*(call.wait_for_connection() for call in silent))
    reflect: Any = world.channel.stream_stream(REFLECT)
    for _ in range(20):
        assert [answer async for answer in reflect(iter([b""]), timeout=20)]
    for call in silent:
        call.cancel()


@pytest.mark.parametrize(
    ("nonsense", "refusal"),
    [
        (b"\xff" * 100_000, "protobuf"),
        (repair_pb2.CompareRequest(owner="x" * 100_000).SerializeToString(), "no such owner"),
    ],
    ids=["no protobuf", "refused by its service"],
)
async def test_who_sends_long_nonsense_waits_and_holds_up_no_others(
    world: World, nonsense: bytes, refusal: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading it costs the node far more than sending it."""
    monkeypatch.setattr("peerkit.rpc.admission.PENALTY_SECONDS", 60.0)
    async with open_channel(world.address) as channel:
        compare: Any = world.channel.unary_unary(ROOTS)
        peer: Any = channel.unary_unary(ROOTS)
        for call in (compare, peer):
            await call(b"", timeout=10)
        for details in refusal, "retry in":
            with pytest.raises(grpc.aio.AioRpcError, match=details):
                await compare(nonsense, timeout=10)
        assert await peer(repair_pb2.CompareRequest(keyspace="x" * 100_000).SerializeToString(), timeout=10) == b""
        assert await compare(b"", timeout=10) == b""


async def test_strangers_of_all_methods_take_turns_and_hold_up_no_peer_that_is_connected(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peerkit.rpc.admission.SLOW_READ_SECONDS", 60.0)
    peer: Any = world.channel.unary_unary(ROOTS)
    await peer(b"", timeout=10)
    async with open_channel(world.address) as channel:
        strangers: Any = channel
        slow = [strangers.stream_unary(PUSH)(timeout=60) for _ in range(UNVERIFIED_READS_MAX)]
        await asyncio.gather(*(call.wait_for_connection() for call in slow))
        for _ in range(20):
            assert await peer(b"", timeout=10) == b""
        waiting = asyncio.ensure_future(strangers.unary_unary(ROOTS)(b"", timeout=60))
        for _ in range(20):
            assert await peer(b"", timeout=10) == b""
        assert not waiting.done()
        for call in slow:
            await call.done_writing()
        assert await waiting == b""


async def test_long_messages_of_many_callers_take_turns_and_hold_up_no_others(world: World) -> None:
    """All of them together would be 96 MB."""
    world.peer.may_answer.clear()
    long = repair_pb2.CompareRequest(keyspace="x" * 4_000_000).SerializeToString()
    compare: Any = world.channel.unary_unary(ROOTS)
    calls = [asyncio.ensure_future(compare(long, timeout=60)) for _ in range(24)]
    at_once = LARGE_BYTES_MAX // len(long)
    while len(world.peer.seen) < at_once:
        await asyncio.sleep(0.01)
    other: Any = world.channel.unary_unary("/antientropy.v1.RepairPeerService/Close")
    for _ in range(100):
        assert await other(b"", timeout=10) == b""
    assert len(world.peer.seen) == at_once + 100
    world.peer.may_answer.set()
    assert await asyncio.gather(*calls) == [b""] * 24
