"""Provokes each failure whose text ``classify_failure`` matches, and checks that unknown text proves nothing."""

import asyncio
import socket
import struct
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import grpc
import pytest
from certificates import open_raw_channel
from grpc import StatusCode
from namespaces import require_isolation

from antientropy.repair.rpc.transport import CallError, _translate_errors
from gossiper.transport.grpc import _make_call_error, _make_transport_error
from gossiper_tools.kvstore.client import _convert_error
from gossiper_tools.nodetool.connection import NodeClient
from gossiper_tools.nodetool.errors import NodetoolError
from peerkit.rpc.blocking_channel import open_blocking_channel
from peerkit.rpc.channels import Channels
from peerkit.rpc.failures import Cause, Failure, classify_failure, format_connect_failure
from peerkit.rpc.options import MESSAGE_BYTES_MAX
from peerkit.rpc.servers import listen, new_server, stop_server
from peerkit.tls.credentials import SecretTls, Tls, load_user_tls
from peerkit.tls.preflight import PreflightError, verify_server
from peerkit.tls.secret import derive_key_material, generate_secret
from peerkit.tls.settings import SecuritySettings

METHOD = "/test.Service/Call"
WAIT_SECONDS = 30
#: The frame types and error codes of HTTP/2 (RFC 9113).
DATA, RST_STREAM, SETTINGS = 0, 3, 4
REFUSED_STREAM, ENHANCE_YOUR_CALM = 7, 11
PREFACE_BYTES = 24


async def catch(call: Awaitable[object]) -> grpc.RpcError:
    with pytest.raises(grpc.RpcError) as caught:
        await call
    return caught.value


async def classify(call: Awaitable[object]) -> Failure:
    error = await catch(call)
    return classify_failure(error.code(), error.details())


async def send(
    endpoint: str, tls: Tls | None = None, request: bytes = b"", seconds: float = WAIT_SECONDS, **options: Any
) -> None:
    async with open_raw_channel(endpoint, tls, **options) as channel:
        method: Any = channel.unary_unary(METHOD)
        await method(request, timeout=seconds)


async def echo(request: bytes, _context: Any) -> bytes:
    return request


@asynccontextmanager
async def serve_grpc(handler: Any = echo, tls: Tls | None = None, calls_max: int = 8) -> AsyncIterator[str]:
    server = new_server(calls_max=calls_max, tls=tls)
    methods: Any = {"Call": grpc.unary_unary_rpc_method_handler(handler)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Service", methods)])
    endpoint = await listen(server, "127.0.0.1:0", tls)
    await server.start()
    try:
        yield endpoint
    finally:
        await stop_server(server, 0)


def make_frame(kind: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + payload


@asynccontextmanager
async def serve_tcp(fault: Callable[[asyncio.StreamWriter], None], *, is_during_call: bool) -> AsyncIterator[str]:
    """Run a server that applies ``fault`` to a connection, either before its HTTP/2 handshake or after a request."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            await reader.readexactly(PREFACE_BYTES)
            if is_during_call:
                writer.write(make_frame(SETTINGS, 0))
                while (header := await reader.readexactly(9))[3] != DATA:
                    await reader.readexactly(int.from_bytes(header[:3]))
            fault(writer)
            await reader.read()

    tasks: list[asyncio.Task[None]] = []
    server = await asyncio.start_server(lambda *pair: tasks.append(asyncio.create_task(handle(*pair))), "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:  # gRPC can keep the connection of a closed channel open for a minute.
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def reset(writer: asyncio.StreamWriter) -> None:
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


# -- real failures ----------------------------------------------------------------------------------------------------


async def test_closed_port_is_refused_for_grpc_and_for_a_preflight() -> None:
    expected = Failure(Cause.REFUSED, is_unsent=True)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{unused.getsockname()[1]}"
        assert await classify(send(endpoint)) == expected
        with pytest.raises(PreflightError) as caught:
            await verify_server(load_user_tls(), endpoint, WAIT_SECONDS)
    assert classify_failure(StatusCode.UNAVAILABLE, format_connect_failure(caught.value)) == expected


@pytest.mark.slow
def test_unknown_host_is_unresolved_for_both_kinds_of_channel() -> None:
    script = """
import asyncio, grpc, pytest
from peerkit.rpc.blocking_channel import open_blocking_channel
from peerkit.rpc.channels import Channels
from peerkit.rpc.failures import Cause, Failure, classify_failure

with pytest.raises(grpc.RpcError) as blocking:
    open_blocking_channel("missing.invalid:1", None, []).unary_unary("/a/B")(b"", timeout=30)
with pytest.raises(grpc.RpcError) as pooled:
    asyncio.run(Channels(None).call("missing.invalid:1", print, 30))
for error in blocking.value, pooled.value:
    assert classify_failure(error.code(), error.details()) == Failure(Cause.UNRESOLVED, is_unsent=True), error
"""
    subprocess.run([*require_isolation(), sys.executable, "-c", script], timeout=90, check=True)


@pytest.mark.parametrize("is_during_call", [False, True])
@pytest.mark.parametrize("fault", [asyncio.StreamWriter.write_eof, reset])
async def test_closed_connection_leaves_a_call_unsent_only_before_the_handshake(
    fault: Any, is_during_call: bool
) -> None:
    async with serve_tcp(fault, is_during_call=is_during_call) as endpoint:
        assert await classify(send(endpoint)) == Failure(Cause.CLOSED, is_unsent=not is_during_call)


@pytest.mark.slow
async def test_call_may_have_run_if_the_server_is_killed_during_it() -> None:
    script = """
import concurrent.futures, grpc, os, signal

server = grpc.server(concurrent.futures.ThreadPoolExecutor(1))
method = grpc.unary_unary_rpc_method_handler(lambda *_: os.kill(os.getpid(), signal.SIGKILL))
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Service", {"Call": method})])
port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(port, flush=True)
server.wait_for_termination(60)
"""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdout=subprocess.PIPE)
    assert process.stdout is not None
    failure = await classify(send(f"127.0.0.1:{int(await process.stdout.readline())}"))
    await process.communicate()
    assert failure == Failure(Cause.CLOSED)


async def test_keepalive_timeout_interrupts_a_call() -> None:
    options: dict[str, Any] = {"keepalive_time_ms": 500, "keepalive_timeout_ms": 200, "http2.ping_timeout_ms": 200}
    async with serve_tcp(lambda _writer: None, is_during_call=True) as endpoint:
        assert await classify(send(endpoint, **options)) == Failure(Cause.INTERRUPTED)


@pytest.mark.parametrize("is_during_call", [False, True])
async def test_call_may_have_run_after_its_deadline(is_during_call: bool) -> None:
    async with serve_tcp(lambda _writer: None, is_during_call=is_during_call) as endpoint:
        assert await classify(send(endpoint, seconds=0.2)) == Failure(Cause.UNKNOWN)


async def test_web_server_is_not_grpc() -> None:
    async with serve_tcp(lambda writer: writer.write(b"HTTP/1.1 400 Bad\r\n\r\n"), is_during_call=False) as endpoint:
        assert await classify(send(endpoint)) == Failure(Cause.NOT_GRPC, is_unsent=True)


async def test_mismatch_of_credentials_leaves_a_call_unsent() -> None:
    other = SecretTls(derive_key_material([generate_secret()]))
    async with serve_grpc(tls=load_user_tls()) as encrypted, serve_grpc() as plaintext:
        assert await classify(send(encrypted, other)) == Failure(Cause.UNTRUSTED_CERTIFICATE, is_unsent=True)
        assert await classify(send(encrypted)) == Failure(Cause.CLOSED, is_unsent=True)
        assert (await classify(send(plaintext, other))).is_unsent


@pytest.mark.parametrize(
    ("size_bytes", "options"),
    [
        pytest.param(MESSAGE_BYTES_MAX + 1, {}, id="request at the client"),
        pytest.param(MESSAGE_BYTES_MAX + 1, {"max_send_message_length": -1}, id="request at the server"),
        pytest.param(100, {"max_receive_message_length": 99}, id="response"),
    ],
)
async def test_oversized_message_is_too_large(size_bytes: int, options: dict[str, Any]) -> None:
    async with serve_grpc() as endpoint:
        assert await classify(send(endpoint, request=bytes(size_bytes), **options)) == Failure(Cause.TOO_LARGE)


@pytest.mark.parametrize("calls_max", [1, 2], ids=["limit of the server", "limit of the service"])
async def test_call_beyond_the_limit_is_overloaded(calls_max: int) -> None:
    barrier = asyncio.Barrier(2)

    async def block(*_: object) -> bytes:
        await barrier.wait()
        await barrier.wait()
        return b""

    async with serve_grpc(block, calls_max=calls_max) as endpoint, asyncio.TaskGroup() as tasks:
        tasks.create_task(send(endpoint))
        await barrier.wait()
        assert await classify(send(endpoint)) == Failure(Cause.OVERLOADED)
        await barrier.wait()


@pytest.mark.parametrize(("code", "cause"), [(REFUSED_STREAM, Cause.OVERLOADED), (ENHANCE_YOUR_CALM, Cause.UNKNOWN)])
async def test_reset_stream_is_overloaded_only_if_it_was_refused(code: int, cause: Cause) -> None:
    frame = make_frame(RST_STREAM, 1, code.to_bytes(4))
    async with serve_tcp(lambda writer: writer.write(frame), is_during_call=True) as endpoint:
        assert await classify(send(endpoint, enable_retries=0)) == Failure(cause)


async def test_status_is_lost_if_the_server_ends_a_call_during_a_write() -> None:
    async with serve_grpc() as endpoint, open_raw_channel(endpoint, None) as channel:
        method: Any = channel.stream_unary("/test.Service/Missing")
        for _ in range(200):  # The status survives if it arrives between two writes.
            call = method(timeout=WAIT_SECONDS)
            with suppress(grpc.RpcError, asyncio.InvalidStateError):
                while not call.done():
                    await call.write(bytes(1000))
            if await call.code() is not StatusCode.UNIMPLEMENTED:
                break
        assert classify_failure(await call.code(), await call.details()) == Failure(Cause.STATUS_LOST)


# -- unknown text -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("details", [None, "", "new wording", "Connection refused"])
def test_unknown_text_proves_nothing_with_any_status(details: str | None) -> None:
    assert {classify_failure(code, details) for code in StatusCode} == {Failure(Cause.UNKNOWN, is_unsent=False)}


def test_unknown_reason_for_a_failed_connection_is_not_a_refusal() -> None:
    details = format_connect_failure("new wording")
    assert _make_transport_error("peer", StatusCode.UNAVAILABLE, details).reason == "unavailable"
    assert _make_call_error("peer", StatusCode.UNAVAILABLE, details).reason == "not_connected"
    assert classify_failure(StatusCode.DEADLINE_EXCEEDED, details) == Failure(Cause.UNKNOWN)


@pytest.mark.parametrize("code", [StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED, StatusCode.INTERNAL])
@pytest.mark.parametrize(
    "details",
    [
        "new wording",
        f"backend: {format_connect_failure('Connection refused')}",
        "backend: too many concurrent calls",
        "backend: Received RST_STREAM with error code 7",
    ],
)
async def test_every_caller_is_cautious_about_unknown_text(code: StatusCode, details: str) -> None:
    requests = []

    async def fail(request: bytes, context: Any) -> None:
        requests.append(request)
        await context.abort(code, details)

    tls = load_user_tls()
    async with serve_grpc(fail, tls) as peer:
        pool = Channels(tls, lambda channel: channel.unary_unary(METHOD))
        error = await catch(pool.call(peer, lambda method, seconds: method(b"pool", timeout=seconds), WAIT_SECONDS))
        await pool.close()
        with closing(open_blocking_channel(peer, tls, [])) as channel:
            method: Any = channel.unary_unary(METHOD)
            blocking_error = await catch(asyncio.to_thread(method, b"blocking", timeout=WAIT_SECONDS))
    assert requests == [b"pool", b"blocking"], "no channel should repeat the call"

    # With this reason, gossip does not take the process to be gone, and a direct call reports that it may have run.
    assert _make_transport_error(peer, code, details).reason == "unavailable"
    assert _make_call_error(peer, code, details).reason == "unavailable"

    # Repair and the clients pass the text on, without a diagnosis.
    with pytest.raises(CallError) as repair, _translate_errors():
        raise error
    assert (repair.value.code, repair.value.detail) == (code, details)
    store_error = _convert_error(peer, error)
    assert details in str(store_error)
    assert store_error.reason != "overloaded"
    client = NodeClient("127.0.0.1", 1, WAIT_SECONDS, SecuritySettings())
    with client, pytest.raises(NodetoolError, match=details):
        client.raise_call_error(blocking_error, "gossip")
