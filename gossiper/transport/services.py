"""Services of the application, on the listener of its member.

The server belongs to the event loop of the protocol. It only moves the bytes of these calls: the event loop of the
application parses them and does the work. While that loop stands still, its calls wait, and leave room for gossip.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any, Final

import grpc
import grpc.aio

from peerkit.rpc.safe_parse import parser_of

#: What of the context of a call waits for the network.
_WAITING: Final = frozenset({"abort", "write", "send_initial_metadata"})
#: What of it needs no network and can be used in another thread, also when the call has ended.
_AT_ONCE: Final = frozenset(
    {
        *("code", "details", "invocation_metadata", "time_remaining", "trailing_metadata"),
        *("disable_next_message_compression", "set_code", "set_compression", "set_details", "set_trailing_metadata"),
    }
)


class ApplicationServer:
    """The part of a server that generated code uses. It has not started yet.

    Args:
        server: The server of the member.
        loop: The event loop in which the services are to work.
    """

    def __init__(self, server: grpc.aio.Server, loop: asyncio.AbstractEventLoop) -> None:
        self._server = server
        self._loop = loop

    def add_registered_method_handlers(self, *_: object) -> None:
        """Ignored: generated code adds the same methods as generic ones."""

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Add services."""
        self._server.add_generic_rpc_handlers(tuple(_Service(handler, self._relayed) for handler in handlers))

    def _relayed(self, method: Any) -> Any:
        """A method that takes and gives bytes here, and has ``method`` work in the application."""

        async def serve(request: Any, context: Any) -> bytes | None:
            relayed = _Context(context, asyncio.get_running_loop(), request if method.request_streaming else None)
            try:
                response: bytes | None = await _run_in(self._loop, _answer(method, request, relayed))
                return response
            finally:
                relayed.ended = True

        async def serve_stream(request: Any, context: Any) -> None:
            response = await serve(request, context)
            if response is not None:
                await context.write(response)

        if method.unary_unary is not None:
            return grpc.unary_unary_rpc_method_handler(serve)  # a stream costs more CPU
        if method.unary_stream is not None:
            return grpc.unary_stream_rpc_method_handler(serve_stream)
        return grpc.stream_stream_rpc_method_handler(serve_stream)


class _Service(grpc.GenericRpcHandler):
    """A service whose methods are relayed."""

    def __init__(self, service: Any, relayed: Callable[[Any], Any]) -> None:
        self._service = service
        self._relayed = relayed

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """The method that is called; None when it is not of this service."""
        method = self._service.service(handler_call_details)
        return None if method is None else self._relayed(method)


class _Context:
    """The context of a call, for another event loop than that of its server.

    The application learns late that a call was cancelled. By then gRPC has freed it, and would crash if it was used.
    """

    def __init__(self, context: Any, loop: asyncio.AbstractEventLoop, requests: Any) -> None:
        self.ended = False
        """Changed and read in the event loop of the server."""
        self._context = context
        self._loop = loop
        self._requests = requests
        self._peer: str = context.peer()
        self._peer_identities: list[bytes] | None = context.peer_identities()

    def peer(self) -> str:
        """The address of the caller."""
        return self._peer

    def peer_identities(self) -> list[bytes] | None:
        """For ``peerkit.tls.credentials.identity_of``."""
        return self._peer_identities

    def __getattr__(self, name: str) -> Any:
        if name in _WAITING:
            return lambda *args, **options: self._wait(lambda: getattr(self._context, name)(*args, **options))
        if name in _AT_ONCE:
            return getattr(self._context, name)
        raise AttributeError(f"services on the listener of a member have no context.{name}", name=name, obj=self)

    async def read(self) -> Any:
        """The next message of a stream, or EOF."""
        return await self._wait(lambda: anext(self._requests, grpc.aio.EOF))

    async def _wait(self, work: Callable[[], Awaitable[Any]]) -> Any:
        async def use() -> Any:
            if self.ended:
                raise asyncio.CancelledError
            return await work()

        return await _run_in(self._loop, use())


async def _answer(method: Any, data: Any, context: _Context) -> bytes | None:
    """Have the application answer one call; None: it has written its answers itself."""
    parse, serialize = parser_of(method), method.response_serializer or bytes

    async def requests() -> AsyncIterator[Any]:
        while (message := await context.read()) is not grpc.aio.EOF:
            yield parse(message)

    work = method.unary_unary or method.unary_stream or method.stream_unary or method.stream_stream
    answer = work(requests() if method.request_streaming else parse(data), context)
    if not method.response_streaming:
        response: bytes = serialize(await answer)
        return response
    async for response in answer:
        await context.write(serialize(response))
    return None


async def _run_in(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any]) -> Any:
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))
