"""A repair transport over the in-memory network, which carries the same bytes as gRPC."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import Final

import grpc
from google.protobuf.message import DecodeError, Message

from antientropy.rpc.transport import METHODS, CallError, PeerAnswers, Shape
from peerkit.rpc.fake_network import MemoryNetwork

#: The name of repair on the network.
SERVICE: Final = "repair"
#: gRPC's default limit of a message that is received.
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024


def serve(network: MemoryNetwork, endpoint: str, answers: PeerAnswers) -> None:
    """Answer from now on what other replicas ask of ``endpoint``."""

    async def call(method: str, data: bytes, source: str) -> bytes:
        with _errors_as_status():
            answer = await answers.unary(method, _parsed(METHODS[method].request_type, data), source)
        return answer.SerializeToString()

    async def stream(method: str, requests: AsyncGenerator[bytes, None], source: str) -> AsyncGenerator[bytes, None]:
        with _errors_as_status():
            async with aclosing(_messages(METHODS[method].request_type, requests)) as messages:
                if METHODS[method].shape is Shape.REQUEST_STREAM:
                    yield (await answers.request_stream(method, messages, source)).SerializeToString()
                    return
                async with aclosing(answers.response_stream(method, await anext(messages), source)) as answering:
                    async for answer in answering:
                        yield answer.SerializeToString()

    network.serve(endpoint, SERVICE, call, stream)


class MemoryTransport:
    """A :class:`~antientropy.rpc.transport.PeerTransport` over a :class:`~peerkit.rpc.fake_network.MemoryNetwork`.

    Args:
        network: Of all replicas.
        source: The endpoint that calls the others.
    """

    def __init__(self, network: MemoryNetwork, source: str) -> None:
        self._network = network
        self._source = source

    def calls(self, endpoint: str) -> MemoryCalls:
        """Calls to the peer at ``endpoint``."""
        return MemoryCalls(self._network, self._source, endpoint)

    async def close(self) -> None:
        """Nothing is kept."""


class MemoryCalls:
    """Calls from one replica to another."""

    def __init__(self, network: MemoryNetwork, source: str, endpoint: str) -> None:
        self._network = network
        self._source = source
        self._endpoint = endpoint

    @property
    def endpoint(self) -> str:
        """The peer."""
        return self._endpoint

    async def unary(self, method: str, request: Message, timeout_seconds: float) -> Message:
        """As the Protocol says."""
        data = request.SerializeToString()
        async with _deadline(timeout_seconds):
            answer = await self._network.call(self._source, self._endpoint, SERVICE, method, data)
        return _parsed(METHODS[method].response_type, answer)

    async def response_stream(
        self, method: str, request: Message, timeout_seconds: float, message_timeout_seconds: float
    ) -> AsyncGenerator[Message, None]:
        """As the Protocol says."""

        async def requests() -> AsyncGenerator[bytes, None]:
            yield request.SerializeToString()

        time = asyncio.get_running_loop().time
        until = time() + timeout_seconds
        async with aclosing(self._stream(method, requests())) as answers:
            while True:
                async with _deadline(min(message_timeout_seconds, until - time())):
                    answer = await anext(answers, None)
                if answer is None:
                    return
                yield _parsed(METHODS[method].response_type, answer)

    async def request_stream(
        self, method: str, requests: AsyncIterable[Message], timeout_seconds: float, message_timeout_seconds: float
    ) -> Message:
        """As the Protocol says."""
        patience = asyncio.timeout(message_timeout_seconds)

        async def encoded() -> AsyncGenerator[bytes, None]:
            async for request in requests:
                patience.reschedule(asyncio.get_running_loop().time() + message_timeout_seconds)
                yield request.SerializeToString()

        async with _deadline(timeout_seconds), patience, aclosing(self._stream(method, encoded())) as answers:
            answer = await anext(answers)
        return _parsed(METHODS[method].response_type, answer)

    def _stream(self, method: str, requests: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
        return self._network.stream(self._source, self._endpoint, SERVICE, method, requests)


def _parsed(kind: type[Message], data: bytes) -> Message:
    if len(data) > MESSAGE_BYTES_MAX:
        raise CallError(grpc.StatusCode.RESOURCE_EXHAUSTED, f"a message of {len(data)} bytes is too large")
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise CallError(grpc.StatusCode.INVALID_ARGUMENT, "not the protobuf message of this method") from error


async def _messages(kind: type[Message], requests: AsyncIterable[bytes]) -> AsyncGenerator[Message, None]:
    async for data in requests:
        yield _parsed(kind, data)


@contextmanager
def _errors_as_status() -> Iterator[None]:
    """Whatever a server raises becomes a status, as gRPC does it."""
    try:
        yield
    except CallError:
        raise
    except Exception as error:
        raise CallError(grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}") from error


@asynccontextmanager
async def _deadline(seconds: float) -> AsyncIterator[None]:
    """A limit of time, and the errors of the network, as a status."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError as error:
        raise CallError(grpc.StatusCode.DEADLINE_EXCEEDED, f"no answer within {seconds:g} s") from error
    except ConnectionError as error:
        raise CallError(grpc.StatusCode.UNAVAILABLE, str(error)) from error
