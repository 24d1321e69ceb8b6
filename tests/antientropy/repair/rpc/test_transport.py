"""Tests that the gRPC and in-memory transports behave alike, and that the in-memory one injects faults."""

import asyncio
import gc
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import AsyncMock

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message
from raw_channels import add_member_port, open_member_channel
from relays import Relay
from repair_peers import MessageFault

from antientropy.repair.rpc.memory import MemoryPeerTransport, serve
from antientropy.repair.rpc.transport import (
    REPAIR_SERVICE,
    CallError,
    GrpcPeerTransport,
    MethodKind,
    PeerConnection,
    PeerTransport,
    _translate_errors,
    register,
)
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.fake_network import FaultKind, MemoryNetwork
from peerkit.rpc.options import MESSAGE_BYTES_MAX
from peerkit.rpc.servers import new_server
from peerkit.tls.credentials import load_user_tls

LOCAL, REMOTE = "127.0.0.1:1", "127.0.0.1:2"


@dataclass
class EchoHandler:
    """A handler that echoes requests and records their session IDs."""

    sessions: list[int] = field(default_factory=list)
    error: Exception | None = None
    should_hang: bool = False
    cancel_count: int = 0
    chunks: int = 3
    sent_count: int = 0
    closed_streams: int = 0

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        assert isinstance(request, pb.HeartbeatRequest | pb.MeasureRequest)
        assert caller
        self.sessions.append(request.session)
        await self._fail_or_hang()
        if isinstance(request, pb.MeasureRequest):
            return pb.MeasureResponse(first_keys=[request.tokens])
        return pb.HeartbeatResponse()

    async def response_stream(self, method: str, request: Message, caller: str) -> AsyncGenerator[Message]:
        assert isinstance(request, pb.FetchRequest)
        try:
            for number in range(self.chunks):
                self.sent_count += 1
                yield pb.RowColumns(columns=bytes([number % 256]), content=request.tokens)
            await self._fail_or_hang()
        finally:
            self.closed_streams += 1

    async def request_stream(self, method: str, requests: AsyncIterator[Message], caller: str) -> Message:
        count = 0
        async for request in requests:
            assert isinstance(request, pb.PushRequest)
            self.sessions.append(request.session)
            count += 1
            await self._fail_or_hang()
        return pb.PushResponse(rows_received=count)

    async def _fail_or_hang(self) -> None:
        if self.error is not None:
            raise self.error
        if self.should_hang:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                self.cancel_count += 1
                raise


@dataclass
class Harness:
    echo: EchoHandler
    connection: PeerConnection
    transport: PeerTransport
    network: MemoryNetwork | None
    malformed_reports: list[str]
    channel: grpc.aio.Channel | None = None


@pytest.fixture(params=["grpc", "memory"])
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[Harness]:
    echo = EchoHandler()
    malformed_reports: list[str] = []
    if request.param == "memory":
        network = MemoryNetwork()
        serve(network, REMOTE, echo)
        transport = MemoryPeerTransport(network, LOCAL)
        yield Harness(echo, transport.connect(REMOTE), transport, network, malformed_reports)
        await network.close()
        return
    server = new_server(calls_max=100, tls=load_user_tls(), on_malformed=malformed_reports.append)
    register(server, echo)
    endpoint = f"127.0.0.1:{add_member_port(server)}"
    await server.start()
    grpc_transport = GrpcPeerTransport(load_user_tls())
    try:
        connection = grpc_transport.connect(endpoint)
        async with open_member_channel(endpoint) as channel:
            yield Harness(echo, connection, grpc_transport, None, malformed_reports, channel)
    finally:
        await grpc_transport.close()
        await server.stop(0)


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.005)


async def send_heartbeat(connection: PeerConnection, session: int = 1, timeout_seconds: float = 10.0) -> Message:
    return await connection.unary("Heartbeat", pb.HeartbeatRequest(session=session), timeout_seconds)


async def generate_pushes(count: int) -> AsyncIterator[Message]:
    for number in range(count):
        yield pb.PushRequest(session=number)


async def fetch_chunks(connection: PeerConnection, timeout_seconds: float = 10.0) -> list[int]:
    request = pb.FetchRequest(tokens=b"token")
    stream = connection.response_stream("Fetch", request, timeout_seconds, timeout_seconds)
    chunk_numbers = []
    try:
        async for message in stream:
            assert isinstance(message, pb.RowColumns)
            assert message.content == b"token"
            chunk_numbers.append(message.columns[0])
    finally:
        await stream.aclose()
    return chunk_numbers


# --- both transports ---


async def test_unary_and_streaming_calls_are_delivered(harness: Harness) -> None:
    response = await harness.connection.unary("Measure", pb.MeasureRequest(session=2**64 - 1, tokens=b"where"), 10)
    assert response == pb.MeasureResponse(first_keys=[b"where"])
    assert harness.echo.sessions == [2**64 - 1]
    assert await fetch_chunks(harness.connection) == [0, 1, 2]
    harness.echo.sessions.clear()
    assert await harness.connection.request_stream("Push", generate_pushes(5), 10, 10) == pb.PushResponse(
        rows_received=5
    )
    assert harness.echo.sessions == [0, 1, 2, 3, 4]


async def test_status_code_and_detail_are_preserved_for_every_call_type(harness: Harness) -> None:
    harness.echo.error = CallError(grpc.StatusCode.ABORTED, "the session is gone")
    for call in (
        lambda: send_heartbeat(harness.connection),
        lambda: fetch_chunks(harness.connection),
        lambda: harness.connection.request_stream("Push", generate_pushes(3), 10, 10),
    ):
        for _ in range(20):
            with pytest.raises(CallError) as caught:
                await call()
            # gRPC can lose the status if a message is in flight when the stream ends, so retry.
            if caught.value.code is not grpc.StatusCode.UNAVAILABLE:
                break
        assert (caught.value.code, caught.value.detail) == (grpc.StatusCode.ABORTED, "the session is gone")


@pytest.mark.parametrize("harness", ["memory"], indirect=True)
async def test_failed_stream_closes_its_requests(harness: Harness) -> None:
    """The garbage collector may otherwise close them from another thread, which a virtual-time loop rejects."""
    harness.echo.error = CallError(grpc.StatusCode.ABORTED, "the session is gone")
    requests = generate_pushes(9)
    with pytest.raises(CallError):
        await harness.connection.request_stream("Push", requests, 10, 10)
    assert await anext(requests, None) is None


async def test_status_lost_by_grpc_becomes_unavailable() -> None:
    error = grpc.aio.AioRpcError(
        grpc.StatusCode.INTERNAL, grpc.aio.Metadata(), grpc.aio.Metadata(), "Internal error from Core"
    )
    with pytest.raises(CallError, match="ended") as caught, _translate_errors():
        raise error
    assert caught.value.code is grpc.StatusCode.UNAVAILABLE


async def test_deadline_ends_call_and_cancels_handler(harness: Harness) -> None:
    harness.echo.should_hang = True
    for call in (
        send_heartbeat(harness.connection, timeout_seconds=0.4),
        fetch_chunks(harness.connection, timeout_seconds=0.4),
        harness.connection.request_stream("Push", generate_pushes(3), 0.4, 10),
    ):
        with pytest.raises(CallError) as caught:
            await call
        assert caught.value.code is grpc.StatusCode.DEADLINE_EXCEEDED
    await wait_until(lambda: harness.echo.cancel_count == 3)


@pytest.mark.parametrize("harness", ["grpc"], indirect=True)
async def test_cancelled_caller_leaves_call_running_until_deadline(harness: Harness) -> None:
    """The transport does not cancel the call, because grpc.aio leaks canceled calls."""
    harness.echo.should_hang = True
    call_task = asyncio.ensure_future(send_heartbeat(harness.connection, timeout_seconds=1.0))
    await wait_until(lambda: bool(harness.echo.sessions))
    call_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call_task
    assert harness.echo.cancel_count == 0
    await wait_until(lambda: harness.echo.cancel_count == 1)


async def test_idle_stream_ends_at_message_timeout(harness: Harness) -> None:
    harness.echo.should_hang = True
    stream = harness.connection.response_stream("Fetch", pb.FetchRequest(tokens=b"token"), 60, 0.5)
    with pytest.raises(CallError) as caught:
        async for _ in stream:
            pass
    assert caught.value.code is grpc.StatusCode.DEADLINE_EXCEEDED
    with pytest.raises(CallError) as caught:
        await harness.connection.request_stream("Push", generate_pushes(50), 60, 0.5)
    assert caught.value.code is grpc.StatusCode.DEADLINE_EXCEEDED
    await wait_until(lambda: harness.echo.cancel_count == 2)


async def test_failure_of_an_abandoned_call_is_not_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    harness.echo.should_hang = True
    call_task = asyncio.create_task(harness.connection.unary("Heartbeat", pb.HeartbeatRequest(session=1), 1.0))
    await wait_until(lambda: bool(harness.echo.sessions))
    call_task.cancel()
    await asyncio.wait([call_task])
    del call_task
    await wait_until(lambda: harness.echo.cancel_count == 1)
    await wait_until(lambda: not any("Channels.call" in repr(task) for task in asyncio.all_tasks()))
    gc.collect()
    assert "never retrieved" not in caplog.text


async def test_closing_a_stream_cancels_the_call(harness: Harness) -> None:
    harness.echo.should_hang = True
    stream = harness.connection.response_stream("Fetch", pb.FetchRequest(tokens=b"token"), 60, 60)
    await anext(stream)
    await stream.aclose()
    await wait_until(lambda: harness.echo.closed_streams == 1)


async def test_request_iterator_error_propagates_to_caller(harness: Harness) -> None:
    async def failing_requests() -> AsyncIterator[Message]:
        yield pb.PushRequest(session=1)
        raise ValueError("simulated disk failure")

    with pytest.raises(ValueError, match="disk"):
        await harness.connection.request_stream("Push", failing_requests(), 10, 10)


async def test_slow_receiver_applies_backpressure(harness: Harness) -> None:
    harness.echo.chunks = 2_000
    stream = harness.connection.response_stream("Fetch", pb.FetchRequest(tokens=bytes(100_000)), 60, 60)
    await anext(stream)
    for _ in range(100):
        await asyncio.sleep(0)
    assert harness.echo.sent_count < 200
    await stream.aclose()


async def test_oversized_message_is_rejected(harness: Harness) -> None:
    with pytest.raises(CallError) as caught:
        await harness.connection.unary("Measure", pb.MeasureRequest(tokens=bytes(5 * 1024 * 1024)), 10)
    assert caught.value.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not harness.echo.sessions


async def test_unreachable_peer_raises_unavailable(harness: Harness) -> None:
    connection = harness.transport.connect("127.0.0.1:9")
    for call in (
        send_heartbeat(connection),
        fetch_chunks(connection),
        connection.request_stream("Push", generate_pushes(3), 10, 10),
    ):
        with pytest.raises(CallError) as caught:
            await call
        assert caught.value.code is grpc.StatusCode.UNAVAILABLE


async def test_channel_limits_reconnect_backoff_and_disables_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The channel disables the HTTP proxy and caps gRPC's reconnect backoff, which defaults to two minutes."""
    options: dict[str, int] = {}

    def fake_channel(_target: str, _credentials: object, given: Sequence[tuple[str, int]]) -> None:
        options.update(given)

    monkeypatch.setattr("grpc.aio.secure_channel", fake_channel)
    transport = GrpcPeerTransport(load_user_tls())
    await transport._channels.call("127.0.0.1:7000", lambda _channel, _seconds: asyncio.sleep(0), 1)
    assert options["grpc.max_reconnect_backoff_ms"] <= 2_000
    assert options["grpc.enable_http_proxy"] == 0


async def test_handler_exception_becomes_unknown_status(harness: Harness) -> None:
    harness.echo.error = ZeroDivisionError("simulated handler bug")
    with pytest.raises(CallError) as caught:
        await send_heartbeat(harness.connection)
    assert caught.value.code is grpc.StatusCode.UNKNOWN


# --- gRPC ---


@pytest.mark.parametrize("harness", ["grpc"], indirect=True)
async def test_malformed_request_is_rejected_and_reported_for_every_method(harness: Harness) -> None:
    assert harness.channel is not None
    for name, method in REPAIR_SERVICE.methods.items():
        path = REPAIR_SERVICE.get_path(name)
        garbage: Any = b"\xff\xff"
        if method.kind is MethodKind.UNARY:
            response: Any = harness.channel.unary_unary(path)(garbage, timeout=10)
        elif method.kind is MethodKind.RESPONSE_STREAM:
            response = harness.channel.unary_stream(path)(garbage, timeout=10).read()
        else:
            response = harness.channel.stream_unary(path)(iter([garbage]), timeout=10)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await response
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert harness.malformed_reports == list(map(REPAIR_SERVICE.get_path, REPAIR_SERVICE.methods))
    assert not harness.echo.sessions


async def test_request_that_lists_ranges_is_compressed() -> None:
    ranges = [pb.ValidateRequest.Range(first_token=number << 52, replicas_hash=2**63) for number in range(4_096)]
    request, handler = pb.ValidateRequest(ranges=ranges), AsyncMock(**{"unary.return_value": pb.ValidateResponse()})
    server, transport = grpc.aio.server(), GrpcPeerTransport()
    register(server, handler)
    relay = Relay(server.add_insecure_port("127.0.0.1:0"))
    await server.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop, None)
        endpoint = await relay.serve(stack)
        stack.push_async_callback(transport.close)
        await transport.connect(endpoint).unary("Validate", request, 60)
    assert handler.unary.call_args.args[1] == request
    assert relay.byte_count < request.ByteSize() / 3


@pytest.mark.parametrize("harness", ["grpc"], indirect=True)
async def test_size_limit_applies_to_the_decompressed_request(harness: Harness) -> None:
    with pytest.raises(CallError) as caught:
        await harness.connection.unary("Validate", pb.ValidateRequest(keyspace="k" * MESSAGE_BYTES_MAX), 60)
    assert caught.value.code is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("harness", ["grpc"], indirect=True)
async def test_closed_transport_raises_unavailable(harness: Harness) -> None:
    await harness.transport.close()
    await harness.transport.close()
    with pytest.raises(CallError) as caught:
        await send_heartbeat(harness.connection)
    assert caught.value.code is grpc.StatusCode.UNAVAILABLE


# --- fault injection in the in-memory transport ---


def get_network(harness: Harness) -> MemoryNetwork:
    assert harness.network is not None
    return harness.network


memory_only = pytest.mark.parametrize("harness", ["memory"], indirect=True)


@memory_only
async def test_call_is_handled_if_response_is_lost_but_not_if_request_is_lost(harness: Harness) -> None:
    get_network(harness).faults = MessageFault(FaultKind.DROP, "Heartbeat")
    with pytest.raises(CallError, match="DEADLINE"):
        await send_heartbeat(harness.connection, timeout_seconds=0.02)
    assert harness.echo.sessions == []
    get_network(harness).faults = MessageFault(FaultKind.DROP, "Heartbeat", is_request=False)
    with pytest.raises(CallError, match="DEADLINE"):
        await send_heartbeat(harness.connection, timeout_seconds=0.02)
    assert harness.echo.sessions == [1]


@memory_only
async def test_duplicated_request_is_handled_twice_with_one_response(harness: Harness) -> None:
    get_network(harness).faults = MessageFault(FaultKind.REPEAT, "Heartbeat")
    await send_heartbeat(harness.connection)
    assert harness.echo.sessions == [1, 1]


@memory_only
async def test_replayed_request_is_handled_again_after_call_returns(harness: Harness) -> None:
    get_network(harness).faults = MessageFault(FaultKind.REPEAT, "Heartbeat", seconds=0.01)
    await send_heartbeat(harness.connection, 7)
    assert harness.echo.sessions == [7]
    await wait_until(lambda: harness.echo.sessions == [7, 7])


@memory_only
async def test_killed_node_resets_calls_and_stops_responding(harness: Harness) -> None:
    network = get_network(harness)
    network.faults = MessageFault(FaultKind.KILL, "Fetch")
    harness.echo.should_hang = True
    heartbeat_task = asyncio.ensure_future(send_heartbeat(harness.connection))
    push_task = asyncio.ensure_future(harness.connection.request_stream("Push", generate_pushes(3), 10, 10))
    await wait_until(lambda: len(harness.echo.sessions) == 2)
    for call in (fetch_chunks(harness.connection), heartbeat_task, push_task, send_heartbeat(harness.connection)):
        with pytest.raises(CallError) as caught:
            await call
        assert caught.value.code is grpc.StatusCode.UNAVAILABLE
    assert harness.echo.cancel_count == 2
    harness.echo.should_hang = False
    serve(network, REMOTE, harness.echo)
    await send_heartbeat(harness.connection)


@memory_only
async def test_stream_with_lost_message_ends_at_deadline(harness: Harness) -> None:
    get_network(harness).faults = MessageFault(FaultKind.DROP, "Fetch", is_request=False, index=1)
    with pytest.raises(CallError, match="DEADLINE"):
        await fetch_chunks(harness.connection, timeout_seconds=0.02)
