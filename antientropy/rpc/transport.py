"""Calls between replicas: by method name with a deadline, on both sides; over gRPC, or in memory with the same bytes.

A transport carries whole messages of ``repair.proto`` and the status of a call; it knows nothing of sessions. The
asking side sees a :class:`PeerCalls` per endpoint, the answering side is a :class:`PeerAnswers`.

A message of a stream is written when HTTP/2 has room for it: a slow receiver slows the sender, and no more than a
window and one message of a stream are under way.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from types import MappingProxyType
from typing import Any, Final, Protocol, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from antientropy.errors import AntiEntropyError
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.channels import Channels
from peerkit.tls.credentials import Tls

#: The service of ``repair.proto``.
SERVICE_NAME: Final = "antientropy.v1.RepairPeerService"


class Shape(Enum):
    """Which side of a call is a stream."""

    UNARY = "unary"
    RESPONSE_STREAM = "response stream"
    REQUEST_STREAM = "request stream"


@dataclass(frozen=True, slots=True)
class Method:
    """A method of the service."""

    name: str
    shape: Shape
    request_type: type[Message]
    response_type: type[Message]

    @property
    def path(self) -> str:
        """As gRPC names it."""
        return f"/{SERVICE_NAME}/{self.name}"


#: All methods by name.
METHODS: Final[Mapping[str, Method]] = MappingProxyType(
    {
        method.name: method
        for method in (
            Method("Compare", Shape.UNARY, pb.CompareRequest, pb.CompareResponse),
            Method("Locate", Shape.UNARY, pb.LocateRequest, pb.LocateResponse),
            Method("Fetch", Shape.RESPONSE_STREAM, pb.FetchRequest, pb.RowColumns),
            Method("Push", Shape.REQUEST_STREAM, pb.PushRequest, pb.PushResponse),
            Method("Send", Shape.RESPONSE_STREAM, pb.SendRequest, pb.SendResponse),
            Method("Measure", Shape.UNARY, pb.MeasureRequest, pb.MeasureResponse),
            Method("Recall", Shape.UNARY, pb.RecallRequest, pb.RecallResponse),
            Method("Heartbeat", Shape.UNARY, pb.HeartbeatRequest, pb.HeartbeatResponse),
            Method("Close", Shape.UNARY, pb.CloseRequest, pb.CloseResponse),
        )
    }
)


class CallError(AntiEntropyError):
    """A call ended without an answer, or was refused: ``code`` says how, ``detail`` is one line for people.

    UNAVAILABLE and DEADLINE_EXCEEDED may be repeated; ABORTED says that the session is gone.
    """

    def __init__(self, code: grpc.StatusCode, detail: str) -> None:
        self.code = code
        self.detail = detail
        super().__init__(f"{code.name}: {detail}")


class PeerCalls(Protocol):
    """Calls to one peer. Each ends by its deadline, whatever the peer does."""

    @property
    def endpoint(self) -> str:
        """The peer: host:port."""
        ...

    async def unary(self, method: str, request: Message, timeout_seconds: float) -> Message:
        """One request, one answer.

        Raises:
            CallError: no answer in time, or a status.
        """
        ...

    def response_stream(
        self, method: str, request: Message, timeout_seconds: float, message_timeout_seconds: float
    ) -> AsyncGenerator[Message, None]:
        """One request, many answers; close the generator to cancel the call.

        ``timeout_seconds`` bounds the call, ``message_timeout_seconds`` each wait for a message.

        Raises:
            CallError: as for :meth:`unary`.
        """
        ...

    async def request_stream(
        self, method: str, requests: AsyncIterable[Message], timeout_seconds: float, message_timeout_seconds: float
    ) -> Message:
        """Many requests, one answer. ``requests`` is asked for the next message when the peer has room for it.

        Raises:
            CallError: as for :meth:`unary`; what ``requests`` raises is raised here, and the call is cancelled.
        """
        ...


class PeerTransport(Protocol):
    """All peers of a node."""

    def calls(self, endpoint: str) -> PeerCalls:
        """Calls to the peer at ``endpoint``. Connects when the first is made."""
        ...

    async def close(self) -> None:
        """Give connections back. Idempotent."""
        ...


class PeerAnswers(Protocol):
    """The answering side. ``caller`` names who asks, for the log.

    Every method raises CallError for what is answered with a status.
    """

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        """One request, one answer."""
        ...

    def response_stream(self, method: str, request: Message, caller: str) -> AsyncGenerator[Message, None]:
        """One request, many answers; closed when the caller cancels."""
        ...

    async def request_stream(self, method: str, requests: AsyncIterator[Message], caller: str) -> Message:
        """Many requests, one answer."""
        ...


_NO_DETAIL: Final = "no reason was given"
#: What grpcio makes of the status of a peer that ends a stream of requests early, if a message is sent just then
#: (https://github.com/grpc/grpc/issues/36066). Whoever asks again hears the reason.
_STATUS_LOST: Final = "Internal error from Core"


def register(server: grpc.aio.Server, answers: PeerAnswers) -> None:
    """Serve ``answers`` on a server that has not started."""
    handlers = {method.name: _handler(method, answers) for method in METHODS.values()}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE_NAME, handlers),))


def _handler(method: Method, answers: PeerAnswers) -> grpc.RpcMethodHandler[Any, Any]:
    async def unary(request: Message, context: grpc.aio.ServicerContext[Any, Any]) -> Message:
        try:
            return await answers.unary(method.name, request, context.peer())
        except CallError as error:
            await context.abort(error.code, error.detail)

    async def response_stream(request: Message, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[Message]:
        stream = answers.response_stream(method.name, request, context.peer())
        try:
            async for answer in stream:
                yield answer
        except CallError as error:
            await context.abort(error.code, error.detail)
        finally:
            await stream.aclose()

    async def request_stream(requests: AsyncIterator[Message], context: grpc.aio.ServicerContext[Any, Any]) -> Message:
        try:
            return await answers.request_stream(method.name, requests, context.peer())
        except CallError as error:
            await context.abort(error.code, error.detail)

    make, behaviour = {
        Shape.UNARY: (grpc.unary_unary_rpc_method_handler, unary),
        Shape.RESPONSE_STREAM: (grpc.unary_stream_rpc_method_handler, response_stream),
        Shape.REQUEST_STREAM: (grpc.stream_unary_rpc_method_handler, request_stream),
    }[method.shape]
    return cast(
        "grpc.RpcMethodHandler[Any, Any]",
        cast("Callable[..., Any]", make)(
            behaviour,
            request_deserializer=method.request_type.FromString,
            response_serializer=method.response_type.SerializeToString,
        ),
    )


class GrpcTransport:
    """Calls over gRPC. It connects when the first is made.

    Args:
        tls: For encrypted connections.
    """

    def __init__(self, tls: Tls | None = None) -> None:
        self._channels = Channels(tls)

    def calls(self, endpoint: str) -> GrpcCalls:
        """Calls to the peer at ``endpoint``, over one channel however often this is asked."""
        return GrpcCalls(endpoint, self._channels)

    async def close(self) -> None:
        """Close all channels. Idempotent."""
        await self._channels.close()


class GrpcCalls:
    """Calls to one peer."""

    def __init__(self, endpoint: str, channels: Channels) -> None:
        self._endpoint = endpoint
        self._channels = channels

    @property
    def endpoint(self) -> str:
        """The peer."""
        return self._endpoint

    async def unary(self, method: str, request: Message, timeout_seconds: float) -> Message:
        """As the Protocol says."""
        with _call_errors():
            channel = await self._channels.to(self._endpoint)
            call = self._make(method, channel.unary_unary)(request, timeout=timeout_seconds)
            # Whoever gives up leaves the call to its deadline: grpc.aio leaks those that are cancelled
            # (https://github.com/grpc/grpc/issues/43360).
            return cast("Message", await asyncio.shield(call))

    async def response_stream(
        self, method: str, request: Message, timeout_seconds: float, message_timeout_seconds: float
    ) -> AsyncGenerator[Message, None]:
        """As the Protocol says."""
        with _call_errors(message_timeout_seconds):
            channel = await self._channels.to(self._endpoint)
            call = self._make(method, channel.unary_stream)(request, timeout=timeout_seconds)
            try:
                while True:
                    async with asyncio.timeout(message_timeout_seconds):
                        message = await call.read()
                    if message is grpc.aio.EOF:
                        return
                    yield message
            finally:
                call.cancel()

    async def request_stream(
        self, method: str, requests: AsyncIterable[Message], timeout_seconds: float, message_timeout_seconds: float
    ) -> Message:
        """As the Protocol says."""
        with _call_errors(message_timeout_seconds):
            channel = await self._channels.to(self._endpoint)
            call = self._make(method, channel.stream_unary)(timeout=timeout_seconds)
            try:
                async for request in requests:
                    async with asyncio.timeout(message_timeout_seconds):
                        await call.write(request)
                async with asyncio.timeout(message_timeout_seconds):
                    await call.done_writing()
                    return cast("Message", await call)
            except asyncio.InvalidStateError:
                # The peer ended the call while messages were on their way: its status is the reason.
                await call
                raise
            finally:
                call.cancel()

    def _make(self, method: str, kind: Callable[..., Any]) -> Callable[..., Any]:
        spec = METHODS[method]
        made = kind(
            spec.path,
            request_serializer=spec.request_type.SerializeToString,
            response_deserializer=spec.response_type.FromString,
        )
        return cast("Callable[..., Any]", made)


@contextmanager
def _call_errors(message_timeout_seconds: float = 0.0) -> Iterator[None]:
    """GRPC's errors as those of the seam."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        code, detail = error.code(), error.details() or _NO_DETAIL
        if code is grpc.StatusCode.INTERNAL and detail == _STATUS_LOST:
            code, detail = grpc.StatusCode.UNAVAILABLE, "the peer ended the call while messages were on their way"
        raise CallError(code, detail) from error
    except TimeoutError as error:
        raise CallError(
            grpc.StatusCode.DEADLINE_EXCEEDED, f"nothing for {message_timeout_seconds:g} s in a stream"
        ) from error
    except grpc.aio.UsageError as error:
        # The channel was closed under the call.
        raise CallError(grpc.StatusCode.UNAVAILABLE, str(error)) from error
