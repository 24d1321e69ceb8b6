"""Serves the application's own gRPC services on the node's gossip port.

The server runs in the gossip event loop, which only relays the bytes of these calls. The application's event loop
parses and handles them. If that loop stalls, its calls wait, but gossip continues.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any, Final

import grpc
import grpc.aio

#: The context methods that perform network I/O, and must therefore run in the server's event loop.
_ASYNC_METHODS: Final = frozenset({"abort", "send_initial_metadata"})
#: The context methods that return the caller's address, names and security properties. Their results are copied.
_CALLER_METHODS: Final = frozenset({"peer", "peer_identities", "auth_context"})
#: The context methods that perform no I/O. They are safe to call from another thread, even after the call has finished.
_THREAD_SAFE_METHODS: Final = frozenset(
    {
        *("code", "details", "invocation_metadata", "time_remaining", "trailing_metadata"),
        *("disable_next_message_compression", "set_code", "set_compression", "set_details", "set_trailing_metadata"),
    }
)


class ApplicationServer:
    """A proxy for the node's gRPC server, to be passed to generated ``add_*Servicer_to_server`` functions.

    Args:
        server: The node's gRPC server.
        loop: The application's event loop, in which the handlers run.
    """

    def __init__(self, server: grpc.aio.Server, loop: asyncio.AbstractEventLoop) -> None:
        self._server = server
        self._loop = loop

    def add_registered_method_handlers(self, *_: object) -> None:
        """Do nothing, because generated code also registers the same methods as generic handlers."""

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Register services whose handlers run in the application's event loop."""
        self._server.add_generic_rpc_handlers(tuple(_RelayedService(handler, self._loop) for handler in handlers))


class _RelayedService(grpc.GenericRpcHandler):
    """A wrapper around a service that relays its calls to the application's event loop."""

    def __init__(self, service: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._service = service
        self._loop = loop

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the relaying handler for the requested method, or None if it belongs to another service."""
        method = self._service.service(handler_call_details)
        return None if method is None else self._wrap_method(method)

    def _wrap_method(self, method: Any) -> Any:
        """Wrap ``method`` so that it runs in the application's event loop while its I/O stays in the server's loop."""

        async def serve(request: Any, context: Any) -> bytes | None:
            relayed_context = _RelayedContext(
                context, asyncio.get_running_loop(), request if method.request_streaming else None
            )
            try:
                response: bytes | None = await _run_in_loop(self._loop, _handle_call(method, request, relayed_context))
            except SystemExit, KeyboardInterrupt:  # It ends the application's loop, and must not end this one too.
                raise asyncio.CancelledError from None
            finally:
                relayed_context.is_finished = True
            return response

        async def serve_stream(request: Any, context: Any) -> None:
            response = await serve(request, context)
            if response is not None:
                await context.write(response)

        if method.unary_unary is not None:
            return grpc.unary_unary_rpc_method_handler(serve)  # A streaming handler would use more CPU.
        if method.unary_stream is not None:
            return grpc.unary_stream_rpc_method_handler(serve_stream)
        return grpc.stream_stream_rpc_method_handler(serve_stream)


class _RelayedContext:
    """A proxy that makes a call's context usable from the application's event loop.

    Cancellations reach the application's loop with a delay. By then gRPC has already freed the call, so using the real
    context directly would crash the process.
    """

    def __init__(self, context: Any, loop: asyncio.AbstractEventLoop, requests: Any) -> None:
        self.is_finished = False
        """Whether the call has finished. Only the server's event loop accesses this attribute."""
        self.serialize: Callable[[Any], bytes] = bytes
        """The serializer for streamed responses."""
        self._context = context
        self._loop = loop
        self._requests = requests
        self._caller = {name: getattr(context, name)() for name in _CALLER_METHODS}

    def __getattr__(self, name: str) -> Any:
        if name in _CALLER_METHODS:
            return lambda: self._caller[name]
        if name in _ASYNC_METHODS:
            return lambda *args, **options: self._run_in_server_loop(
                lambda: getattr(self._context, name)(*args, **options)
            )
        if name in _THREAD_SAFE_METHODS:
            return getattr(self._context, name)
        raise AttributeError(f"context.{name} is not supported for services on the gossip port", name=name, obj=self)

    async def read(self) -> Any:
        """Return the next message of the request stream, or EOF."""
        return await self._run_in_server_loop(lambda: anext(self._requests, grpc.aio.EOF))

    async def write(self, response: Any) -> None:
        """Send the next message of the response stream."""
        data = self.serialize(response)
        await self._run_in_server_loop(lambda: self._context.write(data))

    async def _run_in_server_loop(self, operation: Callable[[], Awaitable[Any]]) -> Any:
        async def run_unless_finished() -> Any:
            if self.is_finished:
                raise asyncio.CancelledError
            return await operation()

        return await _run_in_loop(self._loop, run_unless_finished())


async def _handle_call(method: Any, data: Any, context: _RelayedContext) -> bytes | None:
    """Run the application's handler. Return the serialized response, or None if the responses were streamed."""
    parse, serialize = method.request_deserializer or bytes, method.response_serializer or bytes

    async def iter_requests() -> AsyncIterator[Any]:
        while (message := await context.read()) is not grpc.aio.EOF:
            yield parse(message)

    handler = method.unary_unary or method.unary_stream or method.stream_unary or method.stream_stream
    result = handler(iter_requests() if method.request_streaming else parse(data), context)
    if not method.response_streaming:
        response: bytes = serialize(await result)
        return response
    context.serialize = serialize
    if inspect.isawaitable(result):  # The handler calls context.write itself.
        await result
    else:
        async for response in result:
            await context.write(response)
    return None


async def _run_in_loop(loop: asyncio.AbstractEventLoop, operation: Coroutine[Any, Any, Any]) -> Any:
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(operation, loop))
