"""Registers a gRPC service whose code is imported at its first call, so that it costs nothing while it is unused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from functools import partial
from inspect import isawaitable
from typing import Any, cast

import grpc
import grpc.aio


def add_lazy_service(
    server: grpc.aio.Server,
    name: str,
    register: Callable[[grpc.aio.Server], None],
    is_ready: Callable[[], bool] = lambda: True,
) -> None:
    """Add a service that is loaded when the server first admits a call to it. Its requests cannot be streams.

    Args:
        server: A server that has not been started. An earlier service of the same name takes precedence.
        name: The full name of the service.
        register: A function that imports the service and adds it to the server that it receives. It runs in a worker
            thread, because an import would stall the event loop.
        is_ready: A function that returns False while calls must fail with ``UNAVAILABLE``.
    """
    server.add_generic_rpc_handlers((_LazyService(name, register, is_ready),))


class _HandlerList(list[Any]):
    """A stand-in for a server, which collects the services that are added to it."""

    def add_registered_method_handlers(self, *_: object) -> None:
        """Do nothing, because generated code also registers the same methods as generic handlers."""

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        self.extend(handlers)


class _LazyService(grpc.GenericRpcHandler):
    def __init__(self, name: str, register: Callable[[grpc.aio.Server], None], is_ready: Callable[[], bool]) -> None:
        self._name = name
        self._register = register
        self._is_ready = is_ready
        self._handlers = _HandlerList()
        self._lock = asyncio.Lock()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if handler_call_details.method.rpartition("/")[0] != f"/{self._name}":
            return None
        # The kind of the method is not known yet. On the wire, a single response is a stream of one message.
        return grpc.unary_stream_rpc_method_handler(partial(self._serve, handler_call_details))

    async def _serve(self, details: grpc.HandlerCallDetails, data: bytes, context: Any) -> None:
        async with self._lock:
            if not self._handlers:
                handlers = _HandlerList()  # The thread of a cancelled call must not add a second instance.
                await asyncio.to_thread(self._register, cast("grpc.aio.Server", handlers))
                self._handlers = handlers
        method: Any = next(filter(None, (handler.service(details) for handler in self._handlers)), None)
        if method is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "unknown method")
        if not self._is_ready():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "it is starting or stopping")
        context = _SerializingContext(context, method.response_serializer)
        result = (method.unary_unary or method.unary_stream)(method.request_deserializer(data), context)
        if not isawaitable(result):
            async with aclosing(result) as responses:
                async for response in responses:
                    await context.write(response)
        elif (response := await result) is not None:
            await context.write(response)


class _SerializingContext:
    """A proxy for the context of a call that was accepted before its serializer was known."""

    def __init__(self, context: Any, serialize: Callable[[Any], bytes]) -> None:
        self._context = context
        self._serialize = serialize

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def write(self, response: Any) -> None:
        await self._context.write(self._serialize(response))
