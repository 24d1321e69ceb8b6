"""Tests the limits of admission control in virtual time, with calls whose messages arrive when the test decides.

``test_admission.py`` covers the same interceptor over real gRPC, where the order of events cannot be controlled.
"""

from __future__ import annotations

import asyncio
import functools
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from grpc import StatusCode

import peerkit.rpc.admission
from gossiper.testing import run
from peerkit.rpc.admission import AdmissionInterceptor, get_peer_host

KIB = 1024
MIB = 1024 * KIB
INVALID = b"\xff"


def make_message(size_bytes: int = 3) -> bytes:
    """Return a valid request of exactly ``size_bytes``."""
    encodings = (BytesValue(value=bytes(size_bytes - overhead)).SerializeToString() for overhead in range(2, 6))
    return next(encoding for encoding in encodings if len(encoding) == size_bytes)


class AbortError(Exception):
    pass


class Call:
    """The servicer context of one call. Its handler stays in progress until ``finish`` is set."""

    task: asyncio.Task[Any]

    def __init__(self, connection: str, identities: list[bytes]) -> None:
        self.peer = lambda: f"ipv4:127.0.0.{connection}"
        self.peer_identities = lambda: identities
        self.auth_context = dict[str, list[bytes]]
        self.incoming: asyncio.Queue[Any] = asyncio.Queue()
        self.finish = asyncio.Event()
        self.status: StatusCode | None = None
        self.details = ""
        self.has_read = False
        self.requests: list[BytesValue] = []
        self.responses: list[bytes] = []

    def code(self) -> StatusCode | None:
        return self.status

    async def read(self) -> Any:
        self.has_read = True
        return await self.incoming.get()

    async def write(self, response: bytes) -> None:
        self.responses.append(response)

    async def abort(self, status: StatusCode, details: str) -> None:
        assert details
        self.status = self.status or status
        self.details = details
        self.incoming.put_nowait(grpc.aio.EOF)
        raise AbortError


async def handle_unary(request: BytesValue, call: Any) -> bytes:
    call.requests.append(request)
    if request.value.startswith(b"reject"):
        await call.abort(StatusCode[request.value.split()[1].decode()], "rejected by the service")
    await call.finish.wait()
    return b"response"


async def handle_download(request: BytesValue, call: Any) -> AsyncIterator[bytes]:
    call.requests.append(request)
    yield b"first"
    await call.finish.wait()


async def handle_upload(requests: AsyncIterator[BytesValue], call: Any) -> bytes:
    call.requests.extend([request async for request in requests])
    return b"response"


HANDLERS: dict[str, Any] = {
    "Unary": grpc.unary_unary_rpc_method_handler(handle_unary, BytesValue.FromString, bytes),
    "Download": grpc.unary_stream_rpc_method_handler(handle_download, BytesValue.FromString, bytes),
    "Upload": grpc.stream_unary_rpc_method_handler(handle_upload, BytesValue.FromString, bytes),
}


class Server:
    def __init__(self) -> None:
        self.malformed: list[str] = []
        self.calls: list[Call] = []
        self.interceptor = AdmissionInterceptor(20, None, self.malformed.append)

    async def find(self, method: str) -> Any:
        async def continuation(details: Any) -> Any:
            return HANDLERS.get(details.method.rpartition("/")[2])

        details: Any = SimpleNamespace(method=method)
        return await self.interceptor.intercept_service(continuation, details)

    async def start(self, connection: str, *messages: Any, method: str = "/a/Unary", identity: bytes = b"") -> Call:
        call = Call(connection, [identity] if identity else [])
        for data in messages:
            call.incoming.put_nowait(data)
        handler = await self.find(method)
        call.task = asyncio.create_task((handler.stream_unary or handler.stream_stream)(None, call))
        self.calls.append(call)
        await settle()
        return call

    async def complete(self, connection: str, *messages: Any, **options: Any) -> StatusCode:
        call = await self.start(connection, *messages, **options)
        call.finish.set()
        await settle()
        assert call.task.done()
        assert call.status is not None or call.task.exception() is None
        return call.status or StatusCode.OK


async def settle() -> None:
    await asyncio.sleep(1e-6)


def with_server(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run ``test`` in virtual time, and pass it a new server."""

    async def scenario(**parameters: Any) -> None:
        server = Server()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(peerkit.rpc.admission, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
            try:
                await test(server=server, **parameters)
            finally:
                for call in server.calls:
                    call.task.cancel()
                await asyncio.gather(*(call.task for call in server.calls), return_exceptions=True)

    # pytest reads the signature of the wrapped function, and must not take `server` for a fixture.
    @functools.wraps(functools.partial(test, server=None))
    def wrapper(**parameters: Any) -> None:
        run(scenario(**parameters))

    return wrapper


EVERY_METHOD = pytest.mark.parametrize("method", ["/a/Unary", "/a/Download", "/a/Upload"])


def test_host_is_the_address_without_its_port() -> None:
    peers = ["ipv4:127.0.0.1:5", "ipv6:%5B::1%5D:5", "unix:"]
    assert list(map(get_peer_host, peers)) == ["127.0.0.1", "[::1]", "unix:"]


@with_server
async def test_requests_and_responses_pass_through(server: Server) -> None:
    unary = await server.start("1:1", make_message())
    download = await server.start("1:1", make_message(), method="/a/Download")
    upload = await server.start("1:1", make_message(3), make_message(4), grpc.aio.EOF, method="/a/Upload")
    unary.finish.set()
    assert await unary.task == await upload.task == b"response"
    assert download.responses == [b"first"]
    assert [request.value for request in upload.requests] == [bytes(1), bytes(2)]
    handlers = [await server.find(f"/a/{name}") for name in HANDLERS]
    assert [handler.response_streaming for handler in handlers] == [False, True, False]
    assert {(handler.request_deserializer, handler.response_serializer) for handler in handlers} == {(None, bytes)}
    assert await server.find("/a/Missing") is None


@EVERY_METHOD
@with_server
async def test_server_without_tls_rejects_a_certificate_before_reading(server: Server, method: str) -> None:
    call = await server.start("1:1", make_message(), method=method, identity=b"spiffe://shop/node/a")
    assert (call.status, call.has_read) == (StatusCode.PERMISSION_DENIED, False)
    assert "new_server" in call.details


@EVERY_METHOD
@with_server
async def test_call_limit_applies_to_each_service(server: Server, method: str) -> None:
    for _ in range(19):
        await server.start("1:1", make_message())
    for _ in range(2):
        assert await server.complete("1:1", make_message(), grpc.aio.EOF, method=method) is StatusCode.OK
    assert (await server.start("1:1", make_message())).requests
    assert await server.complete("1:1", make_message(), method=method) is StatusCode.RESOURCE_EXHAUSTED
    assert await server.complete("1:1", make_message(), method="/b/Unary") is StatusCode.OK


@EVERY_METHOD
@with_server
async def test_malformed_request_is_rejected_and_counted(server: Server, method: str) -> None:
    assert await server.complete("1:1", INVALID, method=method) is StatusCode.INVALID_ARGUMENT
    assert server.malformed == [method]


@with_server
async def test_only_a_request_stream_may_be_empty(server: Server) -> None:
    assert await server.complete("1:1", grpc.aio.EOF) is StatusCode.INVALID_ARGUMENT
    assert await server.complete("1:1", grpc.aio.EOF, method="/a/Upload") is StatusCode.OK
    assert server.malformed == ["/a/Unary"]


@EVERY_METHOD
@with_server
async def test_read_limits_differ_for_new_and_known_connections(server: Server, method: str) -> None:
    await server.complete("1:1", make_message(), grpc.aio.EOF, method=method)
    new = [await server.start("2:1", method=f"/service{number}/Unary") for number in range(3)]
    known = [await server.start("1:1") for _ in range(5)]
    assert [call.has_read for call in new] == [True, True, False]
    assert [call.has_read for call in known] == [True, True, True, True, False]
    assert (await server.start("1:1", method="/b/Unary")).has_read


@with_server
async def test_oldest_connection_is_forgotten(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peerkit.rpc.admission, "_VERIFIED_CONNECTIONS_MAX", 2)
    for connection in ("1:1", "1:2", "1:3", "1:3"):
        await server.complete(connection, make_message())
    for _ in range(2):
        await server.start("2:1")
    assert [(await server.start(connection)).has_read for connection in ("1:1", "1:2", "1:3")] == [False, True, True]


@with_server
async def test_slow_message_is_aborted_only_while_other_calls_wait(server: Server) -> None:
    for _ in range(2):
        slow = [await server.start("1:1") for _ in range(2)]
        await asyncio.sleep(10)
        assert [call.status for call in slow] == [None, None]
        waiting = await server.start("2:1", make_message())
        await asyncio.sleep(0.11)
        assert not waiting.has_read
        await asyncio.sleep(0.02)
        assert [call.status for call in slow] == [StatusCode.RESOURCE_EXHAUSTED] * 2
        assert all(isinstance(call.task.exception(), AbortError) for call in slow)
        assert waiting.requests
        await asyncio.sleep(1)
    assert server.malformed == ["/a/Unary"] * 4


@with_server
async def test_message_that_arrives_in_the_grace_period_is_handled(server: Server) -> None:
    late, _, _ = [await server.start("1:1") for _ in range(3)]
    await asyncio.sleep(0.11)
    late.incoming.put_nowait(make_message())
    await asyncio.sleep(1)
    assert (late.status, len(late.requests)) == (None, 1)


@with_server
async def test_large_messages_wait_for_the_byte_budget(server: Server) -> None:
    first, second = [await server.start("1:1", make_message(4 * MIB)) for _ in range(2)]
    large = await server.start("1:1", make_message(64 * KIB + 1))
    small = await server.start("1:1", make_message(64 * KIB))
    other_method = await server.start("1:1", make_message(MIB), method="/b/Unary")
    assert [len(call.requests) for call in (first, second, large, small, other_method)] == [1, 1, 0, 1, 1]
    first.finish.set()
    await settle()
    assert large.requests
    blocked_calls = [await server.start("2:1", make_message(4 * MIB)) for _ in range(4)]
    assert [(call.has_read, call.requests) for call in blocked_calls] == [(True, [])] * 3 + [(False, [])]


@with_server
async def test_message_larger_than_the_budget_is_handled_alone(server: Server) -> None:
    assert await server.complete("1:1", make_message(9 * MIB)) is StatusCode.OK


@pytest.mark.parametrize("method", ["/a/Download", "/a/Upload"])
@with_server
async def test_stream_releases_the_budget_after_its_first_message(server: Server, method: str) -> None:
    await server.start("1:1", make_message(5 * MIB), method=method)
    second = await server.start("1:1", make_message(5 * MIB), grpc.aio.EOF, method=method)
    assert second.requests


@pytest.mark.parametrize(
    ("method", "data", "is_paused"),
    [
        ("/a/Unary", INVALID * MIB, True),
        ("/a/Download", INVALID * MIB, True),
        ("/a/Unary", BytesValue(value=b"reject INVALID_ARGUMENT " + bytes(MIB)).SerializeToString(), True),
        ("/a/Unary", BytesValue(value=b"reject NOT_FOUND " + bytes(MIB)).SerializeToString(), False),
        ("/a/Unary", INVALID, False),
    ],
    ids=["malformed", "malformed stream", "invalid", "other error", "small"],
)
@with_server
async def test_large_invalid_message_pauses_large_messages_on_new_connections_of_that_host(
    server: Server, method: str, data: bytes, is_paused: bool
) -> None:
    for connection in ("1:1", "1:2"):
        await server.complete(connection, make_message())
    await server.complete("1:1", data, method=method)
    await server.complete("3:1", INVALID * MIB)
    await asyncio.sleep(0.9)
    expected = StatusCode.RESOURCE_EXHAUSTED if is_paused else StatusCode.OK
    assert await server.complete("1:1", make_message(MIB)) is expected
    assert await server.complete("1:3", make_message(MIB)) is expected
    for connection, size_bytes in [("1:2", MIB), ("1:4", 3), ("2:1", MIB)]:
        assert await server.complete(connection, make_message(size_bytes)) is StatusCode.OK
    await asyncio.sleep(0.2)
    assert await server.complete("1:5", make_message(MIB)) is StatusCode.OK


@EVERY_METHOD
@with_server
async def test_failed_call_releases_the_budget(server: Server, method: str) -> None:
    await server.complete("1:1", INVALID * 5 * MIB, method=method)
    assert await server.complete("2:1", make_message(5 * MIB), grpc.aio.EOF, method=method) is StatusCode.OK


@with_server
async def test_failed_call_does_not_keep_its_message_alive(server: Server) -> None:
    call = await server.start("1:1", BytesValue(value=b"reject NOT_FOUND").SerializeToString())
    error = call.task.exception()
    assert error is not None
    assert not any(
        "request" in frame.f_locals
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if frame.f_code.co_name == "handle_unary"
    )


@with_server
async def test_table_of_penalized_hosts_is_bounded(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peerkit.rpc.admission, "_PENALIZED_HOSTS_MAX", 2)
    for connection in ("1:1", "2:1", "3:1"):
        await server.complete(connection, INVALID * MIB)
    assert await server.complete("1:2", make_message(MIB)) is StatusCode.OK
    assert await server.complete("3:2", make_message(MIB)) is StatusCode.RESOURCE_EXHAUSTED


@with_server
async def test_caller_that_disconnects_cancels_the_call(server: Server) -> None:
    class ExecuteBatchError(Exception):
        """A stand-in with the same name as the private exception that gRPC raises."""

    async def disconnect(response: bytes) -> None:
        raise ExecuteBatchError

    call = await server.start("1:1", method="/a/Download")
    call.write = disconnect  # type: ignore[method-assign]  # only this call fails
    call.incoming.put_nowait(make_message())
    await settle()
    assert call.task.cancelled()


@with_server
async def test_eight_slow_reads_of_known_connections_continue_and_further_ones_are_aborted(server: Server) -> None:
    await server.complete("1:1", make_message())
    calls = [await server.start("1:1") for _ in range(12)]
    await asyncio.sleep(5)
    assert {(call.has_read, call.status) for call in calls} == {(True, None)}
    await server.start("1:1")
    await asyncio.sleep(5)
    assert [call.status for call in calls] == [None] * 8 + [StatusCode.RESOURCE_EXHAUSTED] * 4
