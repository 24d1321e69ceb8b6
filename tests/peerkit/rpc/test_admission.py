"""Tests for admission control: malformed messages are rejected, and bursts of large messages are accepted."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest
from certificates import open_raw_channel
from stubs import add_servicer, make_stub

from antientropy.v1 import repair_pb2
from peerkit.rpc.admission import require_ready
from peerkit.rpc.health import add_health_and_reflection
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.credentials import Tls, load_user_tls

SERVICE = repair_pb2.DESCRIPTOR.services_by_name["RepairPeerService"]
MALFORMED_MESSAGE = b"\xff\xff\xff\xff noise"
LARGE_REQUEST = repair_pb2.CompareRequest(keyspace="x" * 1_000_000).SerializeToString()
BURST_CALLS = 32
COMPARE = "/antientropy.v1.RepairPeerService/Compare"
FETCH = "/antientropy.v1.RepairPeerService/Fetch"
PUSH = "/antientropy.v1.RepairPeerService/Push"
REFLECT = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"


class FakeServicer:
    """A fake servicer with a unary, a server-streaming and a client-streaming method. Reflection is bidirectional."""

    def __init__(self) -> None:
        self.requests: list[Any] = []
        self.can_respond = asyncio.Event()
        self.can_respond.set()
        self.fetch_finished = asyncio.Event()

    async def Compare(self, request: Any, context: Any) -> Any:  # noqa: N802 - generated name
        self.requests.append(request)
        if getattr(request, "keyspace", ""):
            await self.can_respond.wait()
        return repair_pb2.CompareResponse()

    async def Fetch(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802 - generated name
        self.requests.append(request)
        try:
            for _ in range(request.session or 2):
                yield repair_pb2.RowColumns(content=bytes(request.session))
        finally:
            self.fetch_finished.set()

    async def Push(self, requests: Any, context: Any) -> Any:  # noqa: N802 - generated name
        async for request in requests:
            self.requests.append(request)
        return repair_pb2.PushResponse()

    # The registration requires every method of the service.
    Read = Write = Copy = Finish = Keep = Compare
    ExchangeRoster = FetchRoster = Compare
    Scan = Validate = Confirm = Locate = Measure = Recall = Send = Heartbeat = Close = Compare


class Harness:
    """A server with admission control, its fake servicer and a channel to it."""

    address: str
    channel: grpc.aio.Channel

    def __init__(self, tls: Tls | None) -> None:
        self.tls = tls
        self.peer = FakeServicer()
        self.malformed_counts: Counter[str] = Counter()
        self.server = new_server(
            calls_max=100, tls=tls, on_malformed=lambda method: self.malformed_counts.update([method])
        )
        add_servicer(SERVICE, self.peer, self.server)
        add_health_and_reflection(self.server, lambda: "")


@pytest.fixture(params=["plaintext", "secret"])
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[Harness]:
    instance = Harness(load_user_tls() if request.param == "secret" else None)
    instance.address = await listen(instance.server, "127.0.0.1:0", instance.tls)
    instance.channel = open_raw_channel(instance.address, instance.tls)
    await instance.server.start()
    async with instance.channel:
        yield instance
    await instance.server.stop(None)


async def test_valid_messages_reach_the_servicer(harness: Harness) -> None:
    stub = make_stub(SERVICE, harness.channel)
    await stub.Compare(repair_pb2.CompareRequest(keyspace="a"), timeout=10)
    assert len([chunk async for chunk in stub.Fetch(repair_pb2.FetchRequest(), timeout=10)]) == 2
    await stub.Push(iter([repair_pb2.PushRequest(), repair_pb2.PushRequest()]), timeout=10)
    assert harness.peer.requests[0].keyspace == "a"
    assert len(harness.peer.requests) == 4
    assert not harness.malformed_counts


async def test_service_is_unavailable_until_it_is_ready() -> None:
    server, is_ready = new_server(calls_max=100, tls=None), asyncio.Event()
    peer: Any = FakeServicer()
    add_servicer(SERVICE, peer, require_ready(server, is_ready.is_set))
    address = await listen(server, "127.0.0.1:0", None)
    await server.start()
    try:
        async with open_raw_channel(address, None) as channel:
            compare: Any = channel.unary_unary(COMPARE)
            with pytest.raises(grpc.aio.AioRpcError, match="starting or stopping") as caught:
                await compare(b"", timeout=10)
            assert (caught.value.code(), peer.requests) == (grpc.StatusCode.UNAVAILABLE, [])
            is_ready.set()
            await compare(b"", timeout=10)
            assert len(peer.requests) == 1
    finally:
        await server.stop(None)


async def test_error_of_a_servicer_is_reported_and_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    compare: Any = harness.channel.unary_unary(COMPARE)
    del harness.peer.requests  # This makes the servicer raise an error.
    with pytest.raises(grpc.aio.AioRpcError, match="Compare raised AttributeError") as caught:
        await compare(b"", timeout=10)
    assert caught.value.code() is grpc.StatusCode.UNKNOWN
    assert "Traceback" in caplog.text


async def send_malformed(channel: Any, method: str) -> None:
    if method == COMPARE:
        await channel.unary_unary(method)(MALFORMED_MESSAGE, timeout=10)
    elif method == FETCH:
        _ = [chunk async for chunk in channel.unary_stream(method)(MALFORMED_MESSAGE, timeout=10)]
    elif method == REFLECT:
        _ = [response async for response in channel.stream_stream(method)(iter([b"", MALFORMED_MESSAGE]), timeout=10)]
    else:
        # Nothing follows the malformed message, because gRPC can lose the status if a write meets the end of the call.
        await channel.stream_unary(method)(iter([b"", MALFORMED_MESSAGE]), timeout=10)


@pytest.mark.parametrize("method", [COMPARE, FETCH, PUSH, REFLECT])
async def test_malformed_message_is_rejected_counted_and_logged_once(
    harness: Harness, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    for _ in range(3):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await send_malformed(harness.channel, method)
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "protobuf" in str(caught.value.details())
    assert harness.malformed_counts == {method: 3}
    assert len(harness.peer.requests) == (3 if method == PUSH else 0), (
        "only messages before the malformed one should be handled"
    )
    (line,) = caplog.messages
    assert method in line
    assert "ipv4:127.0.0.1:" in line


async def test_messages_after_a_malformed_one_are_not_handled(harness: Harness) -> None:
    push: Any = harness.channel.stream_unary(PUSH)
    with pytest.raises(grpc.aio.AioRpcError):
        await push(iter([b"", MALFORMED_MESSAGE, b""]), timeout=10)
    assert harness.malformed_counts == {PUSH: 1}
    assert len(harness.peer.requests) == 1


async def test_client_disconnect_is_not_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(5):
        harness.peer.fetch_finished.clear()
        async with open_raw_channel(harness.address, harness.tls, **{"http2.bdp_probe": 0}) as channel:
            stub = make_stub(SERVICE, channel)
            unread_call = stub.Fetch(repair_pb2.FetchRequest(session=1_000_000), timeout=10)
            await unread_call.initial_metadata()
        await asyncio.wait_for(harness.peer.fetch_finished.wait(), 10)
    assert not caplog.messages


@pytest.mark.slow
async def test_idle_calls_of_some_services_do_not_starve_another(harness: Harness) -> None:
    """A sharded store has a service for its requests and one for repair, and both share a port with gossip."""

    async def never_send() -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    push: Any = harness.channel.stream_unary(PUSH)
    reflect: Any = harness.channel.stream_stream(REFLECT)
    check: Any = harness.channel.unary_unary("/grpc.health.v1.Health/Check")
    idle_calls: list[Any] = []
    for method, admitted_max in (push, 75), (reflect, 75 + 18):  # Three quarters of 100, and then of the other 25.
        idle_calls += [method(never_send(), timeout=60) for _ in range(200)]
        async with asyncio.timeout(20):
            while sum(not call.done() for call in idle_calls) > admitted_max:
                await asyncio.sleep(0.01)
        for _ in range(20):
            assert await check(b"", timeout=20)
    for call in idle_calls:
        call.cancel()


async def test_first_burst_of_large_calls_is_accepted(harness: Harness) -> None:
    harness.peer.can_respond.clear()
    compare: Any = harness.channel.unary_unary(COMPARE)
    calls = [compare(LARGE_REQUEST, timeout=60) for _ in range(BURST_CALLS)]
    async with asyncio.timeout(30):
        while len(harness.peer.requests) < BURST_CALLS:
            await asyncio.sleep(0.01)
    assert await compare(b"", timeout=10) == b"", "a small call should not wait for the large ones"
    harness.peer.can_respond.set()
    assert await asyncio.gather(*calls) == [b""] * BURST_CALLS


async def test_first_burst_of_large_calls_is_accepted_if_its_requests_arrive_late(harness: Harness) -> None:
    """A loaded machine delays requests. Here, each one is sent only after all later calls have finished."""
    compare: Any = harness.channel.stream_unary(COMPARE)
    calls = [compare(timeout=60) for _ in range(BURST_CALLS)]
    await asyncio.gather(*(call.wait_for_connection() for call in calls))
    for call in reversed(calls):
        await call.write(LARGE_REQUEST)
        assert await call == b""
    assert not harness.malformed_counts
