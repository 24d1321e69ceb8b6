"""An in-memory repair transport for tests, which serializes messages exactly as the gRPC transport does."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import Any, cast

import grpc
from google.protobuf.message import DecodeError, Message

from antientropy.repair.rpc.transport import REPAIR_SERVICE, CallError, MethodKind, PeerHandler, Service, UnaryHandler
from peerkit.rpc.fake_network import MemoryNetwork
from peerkit.rpc.options import MESSAGE_BYTES_MAX


def serve(network: MemoryNetwork, endpoint: str, handler: UnaryHandler, service: Service = REPAIR_SERVICE) -> None:
    """Serve ``service`` at ``endpoint``. Streams need a :class:`~antientropy.repair.rpc.transport.PeerHandler`."""
    methods, streams = service.methods, cast("PeerHandler", handler)

    async def handle_call(method: str, data: bytes, source: str) -> bytes:
        with _translate_errors():
            response = await handler.unary(method, _parse_message(methods[method].request_type, data), source)
        return response.SerializeToString()

    async def handle_stream(method: str, requests: AsyncGenerator[bytes], source: str) -> AsyncGenerator[bytes]:
        with _translate_errors():
            async with aclosing(_parse_stream(methods[method].request_type, requests)) as messages:
                if methods[method].kind is MethodKind.REQUEST_STREAM:
                    yield (await streams.request_stream(method, messages, source)).SerializeToString()
                    return
                async with aclosing(streams.response_stream(method, await anext(messages), source)) as responses:
                    async for response in responses:
                        yield response.SerializeToString()

    network.serve(endpoint, service.name, handle_call, handle_stream)


class ServicerHandler:
    """Lets :func:`serve` call a generated gRPC servicer. It is also the context of each call."""

    def __init__(self, servicer: Any) -> None:
        self._servicer = servicer

    async def unary(self, method: str, request: Message, caller: str) -> Any:  # noqa: ARG002 - it is only logged
        """Return the servicer's response."""
        return await getattr(self._servicer, method)(request, self)

    def response_stream(self, method: str, request: Message, caller: str) -> Any:  # noqa: ARG002 - as above
        """Return the servicer's responses."""
        return getattr(self._servicer, method)(request, self)

    async def abort(self, code: grpc.StatusCode, detail: str) -> None:
        """End the call by raising ``CallError``."""
        raise CallError(code, detail)


class MemoryPeerTransport:
    """A :class:`~antientropy.repair.rpc.transport.PeerTransport` that uses the in-memory network.

    Args:
        network: The network that all replicas share.
        source: The endpoint of the calling node.
    """

    def __init__(self, network: MemoryNetwork, source: str) -> None:
        self._network = network
        self._source = source

    def connect(self, endpoint: str, service: Service = REPAIR_SERVICE) -> MemoryConnection:
        """Return a connection to ``service`` at ``endpoint``."""
        return MemoryConnection(self._network, self._source, endpoint, service)

    async def close(self) -> None:
        """Do nothing, because this transport holds no resources."""


class MemoryConnection:
    """A :class:`~antientropy.repair.rpc.transport.PeerConnection` that uses the in-memory network."""

    def __init__(self, network: MemoryNetwork, source: str, endpoint: str, service: Service) -> None:
        self._network = network
        self._source = source
        self._endpoint = endpoint
        self._service = service

    async def unary(self, method: str, request: Message, timeout_seconds: float) -> Message:
        """Send one request and return the response."""
        data = request.SerializeToString()
        async with _enforce_deadline(timeout_seconds):
            response = await self._network.call(self._source, self._endpoint, self._service.name, method, data)
        return _parse_message(self._service.methods[method].response_type, response)

    async def response_stream(
        self, method: str, request: Message, timeout_seconds: float, message_timeout_seconds: float
    ) -> AsyncGenerator[Message]:
        """Send one request and yield the responses."""

        async def requests() -> AsyncGenerator[bytes]:
            yield request.SerializeToString()

        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_seconds
        async with aclosing(self._stream(method, requests())) as responses:
            while True:
                async with _enforce_deadline(min(message_timeout_seconds, deadline - clock())):
                    response = await anext(responses, None)
                if response is None:
                    return
                yield _parse_message(self._service.methods[method].response_type, response)

    async def request_stream(
        self, method: str, requests: AsyncIterable[Message], timeout_seconds: float, message_timeout_seconds: float
    ) -> Message:
        """Send a stream of requests and return the response."""
        message_timeout = asyncio.timeout(message_timeout_seconds)

        async def encode_requests() -> AsyncGenerator[bytes]:
            try:
                async for request in requests:
                    message_timeout.reschedule(asyncio.get_running_loop().time() + message_timeout_seconds)
                    yield request.SerializeToString()
            finally:
                if isinstance(requests, AsyncGenerator):  # The garbage collector may run in another thread.
                    await requests.aclose()

        async with (
            _enforce_deadline(timeout_seconds),
            message_timeout,
            aclosing(self._stream(method, encode_requests())) as responses,
        ):
            response = await anext(responses)
        return _parse_message(self._service.methods[method].response_type, response)

    def _stream(self, method: str, requests: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        return self._network.stream(self._source, self._endpoint, self._service.name, method, requests)


def _parse_message(message_type: type[Message], data: bytes) -> Message:
    if len(data) > MESSAGE_BYTES_MAX:
        raise CallError(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            f"message too large: expected at most {MESSAGE_BYTES_MAX} bytes, got {len(data)}",
        )
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        raise CallError(
            grpc.StatusCode.INVALID_ARGUMENT, f"the message is not a valid {message_type.__name__}"
        ) from error


async def _parse_stream(message_type: type[Message], requests: AsyncIterable[bytes]) -> AsyncGenerator[Message]:
    async for data in requests:
        yield _parse_message(message_type, data)


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Convert any exception from a handler into an error status, as gRPC does."""
    try:
        yield
    except CallError:
        raise
    except Exception as error:
        raise CallError(grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}") from error


@asynccontextmanager
async def _enforce_deadline(seconds: float) -> AsyncIterator[None]:
    """Apply a timeout, and convert timeouts and connection errors into :class:`CallError`."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError as error:
        raise CallError(grpc.StatusCode.DEADLINE_EXCEEDED, f"no response within {seconds:g} s") from error
    except ConnectionError as error:
        raise CallError(grpc.StatusCode.UNAVAILABLE, str(error)) from error
