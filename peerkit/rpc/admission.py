"""Implements admission control for gRPC servers: authorization, limits on concurrent reads, and request validation.

By default, gRPC buffers the requests of all callers concurrently, at up to 4 MB each, and logs a traceback for each
request that is not valid protobuf. This module reads only a few requests at a time. Flow control holds the others at
their senders, except for the first 64 kB of each.

A connection is *unverified* until one of its calls succeeds, and becomes unverified again after a large malformed
request. Unverified connections share a separate, smaller read limit. This bounds the memory that they can use, and
keeps them from delaying established peers.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import ssl
import time
import traceback
import urllib.parse
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing
from functools import lru_cache, partial
from typing import Any, Final, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from peerkit.logs import LogLimiter, get_logger
from peerkit.rpc.safe_parse import get_request_parser
from peerkit.tls.credentials import DENY_CHECK_INTERVAL_SECONDS, Tls
from peerkit.tls.identity import OPERATOR

#: The maximum number of concurrent reads per method. Small requests are already buffered, so they rarely wait.
READS_MAX: Final = 4
#: The maximum number of concurrent reads from unverified connections, across all methods.
UNVERIFIED_READS_MAX: Final = 2
#: The maximum number of verified connections to remember. Beyond this, the oldest becomes unverified again.
_VERIFIED_CONNECTIONS_MAX: Final = 4_096
#: The time after which a read must make way if other calls are waiting.
SLOW_READ_SECONDS: Final = 0.1
#: The number of slow reads per method that continue outside the limit, if they are from verified connections. A peer
#: behind a slow link needs seconds for a large request, and would never succeed. Any other slow read is aborted.
SLOW_READS_MAX: Final = 8
#: The extra delay before aborting a read, in case the request has arrived while this process was stalled.
_ABORT_GRACE_SECONDS: Final = 0.02
#: The size up to which a request does not count against the byte budget.
SMALL_REQUEST_BYTES_MAX: Final = 64 * 1024
#: The total size of the large requests that one method handles concurrently. Further large requests wait.
LARGE_REQUESTS_BUDGET_BYTES: Final = 8 * 1024 * 1024
#: How long to reject large requests from a host's unverified connections after it sent a large malformed one.
#: Validating such a request takes up to 0.1 s.
PENALTY_SECONDS: Final = 1.0
_PENALIZED_HOSTS_MAX: Final = 1_000
#: The maximum number of callers' certificates to cache.
_CERTIFICATE_CACHE_SIZE: Final = 4_096
_RPC_KINDS: Final = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")

_MALFORMED_STATUS: Final = grpc.StatusCode.INVALID_ARGUMENT
_RETRY_STATUS: Final = grpc.StatusCode.RESOURCE_EXHAUSTED

#: A callback that receives the full name of a method, such as ``/antientropy.v1.RepairPeerService/Push``.
OnMalformed = Callable[[str], None]
#: A coroutine function that aborts a call with a status, and always raises.
_Abort = Callable[[], Coroutine[Any, Any, None]]
#: A coroutine function that handles a call, given its request and its context.
_Behavior = Callable[[Any, Any], Coroutine[Any, Any, Any]]

logger = get_logger(__name__)


def get_peer_host(peer: str) -> str:
    """Extract the host from a ``context.peer()`` string, dropping the port, which differs for each connection."""
    _, _, address = urllib.parse.unquote(peer).partition(":")
    return address.rpartition(":")[0] or peer


def _get_caller_chain(context: Any) -> tuple[bytes, ...]:
    """Return the PEM certificate of the caller and its intermediates, or nothing if it has no certificate."""
    # Do not use peer_identities(), in which a DNS name or a common name looks like a URI.
    properties = context.auth_context()
    return (*properties.get("x509_pem_cert", ()), *properties.get("x509_pem_cert_chain", ()))


def _is_owner_socket(context: Any) -> bool:
    """Return True if a call arrived on a private Unix socket, which ``listen`` marks with gRPC's local credentials.

    The address of the peer is no proof, because a proxy may forward calls from the network to a Unix socket.
    """
    is_marked = b"local" in context.auth_context().get("transport_security_type", ())
    return is_marked and context.peer().startswith("unix:")


@lru_cache(maxsize=_CERTIFICATE_CACHE_SIZE)
def _decode_pem(pem: bytes) -> bytes:
    return ssl.PEM_cert_to_DER_cert(pem.decode())


class Authorizer:
    """Checks the credentials of each caller, and ends the calls of one that is shut out. Use it in one event loop.

    A connection may outlive the files, so with certificates its chain is verified for every call.

    Args:
        tls: The credentials of this process.
        roles: The roles (``node``, ``client``, ``operator``) that may call.
        checks_issuer: Whether to verify the chain even for a secret, because the server may trust other CAs.
    """

    def __init__(self, tls: Tls, roles: Sequence[str], *, checks_issuer: bool = False) -> None:
        self._checks_issuer = checks_issuer or tls.checks_identities
        self._tls = tls
        self._roles = roles
        self._log_limiter = LogLimiter()
        self._callers: dict[asyncio.Task[Any], tuple[bytes, ...]] = {}
        """The caller's chain for each call in progress, keyed by the task that handles it."""
        self._is_deny_check_scheduled = False

    def wrap(self, behavior: _Behavior) -> _Behavior:
        """Return a coroutine function that runs ``behavior`` only if, and only while, the caller is authorized."""

        async def handle_authorized_call(request: Any, context: Any) -> Any:
            chain = _get_caller_chain(context)
            if not chain:
                if not _is_owner_socket(context):
                    reason = "this service requires the secret or a client certificate"
                    await self._deny(context, reason, grpc.StatusCode.UNAUTHENTICATED)
                return await behavior(request, context)
            if reason := self._find_rejection(chain):
                await self._deny(context, reason)
            task = cast("asyncio.Task[Any]", asyncio.current_task())
            self._callers[task] = chain
            self._schedule_deny_check()
            try:
                return await behavior(request, context)
            except asyncio.CancelledError:
                if task not in self._callers:  # _cancel_denied_calls has removed it.
                    task.uncancel()
                    await self._deny(context, self._find_rejection(chain))
                raise
            finally:
                self._callers.pop(task, None)

        return handle_authorized_call

    def _find_rejection(self, chain: tuple[bytes, ...]) -> str:
        reason = self._tls.find_rejection(_decode_pem(chain[0]), self._roles)
        if reason or not self._checks_issuer:
            return reason
        problem, expires_at = _verify_chain(chain, self._tls.material.ca_bundle)
        return problem or ("a CA above the certificate has expired" if time.time() > expires_at else "")

    def _schedule_deny_check(self) -> None:
        if not self._is_deny_check_scheduled and self._callers and self._tls.checks_identities:
            self._is_deny_check_scheduled = True
            asyncio.get_running_loop().call_later(DENY_CHECK_INTERVAL_SECONDS, self._cancel_denied_calls)

    def _cancel_denied_calls(self) -> None:
        self._is_deny_check_scheduled = False
        for task, chain in list(self._callers.items()):
            # Expiry does not end a call, because the caller has usually renewed its certificate since it connected.
            problem, _ = _verify_chain(chain, self._tls.material.ca_bundle)
            if problem or self._tls.is_denied(_decode_pem(chain[0])):
                del self._callers[task]
                task.cancel()
        self._schedule_deny_check()

    async def _deny(
        self, context: Any, reason: str, status: grpc.StatusCode = grpc.StatusCode.PERMISSION_DENIED
    ) -> None:
        self._log_limiter.log(logger, logging.WARNING, reason, "rejected a call from %s: %s", context.peer(), reason)
        await context.abort(status, f"access denied: {reason}")


def require_tls(server: grpc.aio.Server, tls: Tls | None, roles: Sequence[str]) -> grpc.aio.Server:
    """Return a proxy for ``server`` whose services authorize their callers themselves, whoever created the server.

    Args:
        server: Any server that has not been started.
        tls: The credentials of this process. If None, ``server`` itself is returned.
        roles: The roles (``node``, ``client``, ``operator``) that may call.

    Returns:
        An object to pass to a generated ``add_*Servicer_to_server`` function. Handlers must be asynchronous.
    """
    if tls is None:
        return server
    return cast("grpc.aio.Server", _AuthorizingServer(server, Authorizer(tls, roles, checks_issuer=True)))


def require_operator(server: grpc.aio.Server, tls: Tls | None) -> grpc.aio.Server:
    """Return a proxy for ``server`` on which to register an admin service, as with :func:`require_tls`.

    Callers need the secret or an operator's certificate. Only the owner's Unix socket is exempt.
    """
    return require_tls(server, tls, (OPERATOR,))


class _AuthorizingServer:
    def __init__(self, server: grpc.aio.Server, authorizer: Authorizer) -> None:
        self._server = server
        self._authorizer = authorizer

    def add_registered_method_handlers(self, *_: object) -> None:
        """Do nothing, because generated code also registers the same methods as generic handlers."""

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        self._server.add_generic_rpc_handlers(
            tuple(_AuthorizingService(handler, self._authorizer) for handler in handlers)
        )


@lru_cache(maxsize=_CERTIFICATE_CACHE_SIZE)
def _verify_chain(chain: tuple[bytes, ...], ca_bundle: bytes) -> tuple[str, float]:
    """Return the reason why a PEM chain does not lead to one of our CAs, or "", and the Unix time of its expiry."""
    from peerkit.tls.chains import ChainError, find_path  # noqa: PLC0415 - imports cryptography, which is slow

    try:
        path = find_path(b"".join(chain), ca_bundle)
    except ChainError as error:
        return f"the certificate is not trusted: {error}", 0.0
    return "", min(certificate.not_valid_after_utc.timestamp() for certificate in path)


class _AuthorizingService(grpc.GenericRpcHandler):
    def __init__(self, service: Any, authorizer: Authorizer) -> None:
        self._service = service
        self._authorizer = authorizer

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        method = self._service.service(handler_call_details)
        if method is None:
            return None
        kind = next(kind for kind in _RPC_KINDS if getattr(method, kind) is not None)
        handler = getattr(method, kind)

        async def write_responses(request: Any, context: Any) -> None:
            async with aclosing(handler(request, context)) as responses:
                async for response in responses:
                    await context.write(response)

        behavior = self._authorizer.wrap(write_responses if inspect.isasyncgenfunction(handler) else handler)
        make_handler = getattr(grpc, f"{kind}_rpc_method_handler")
        return make_handler(behavior, method.request_deserializer, method.response_serializer)


class AdmissionInterceptor(grpc.aio.ServerInterceptor):
    """A server interceptor that authorizes callers and limits the resources that their requests use.

    Args:
        calls_max: The maximum number of concurrent calls per service, so that one service cannot starve the others.
        authorizer: The check of callers, or None for a plaintext server, which rejects all calls over TLS.
        on_malformed: A callback for counting requests that are rejected because they cannot be read or parsed.
    """

    def __init__(self, calls_max: int, authorizer: Authorizer | None, on_malformed: OnMalformed) -> None:
        self._calls_max = calls_max
        self._active_call_counts: Counter[str] = Counter()
        """The number of calls in progress for each service."""
        self._authorizer = authorizer
        self._on_malformed = on_malformed
        self._log_limiter = LogLimiter()
        self._penalized_until: dict[str, float] = {}
        """The monotonic time at which the penalty of each host ends."""
        self._verified_connections: dict[str, None] = {}
        """The verified connections, oldest first."""
        self._unverified_read_limiter = _ReadLimiter(UNVERIFIED_READS_MAX)
        self._methods: dict[str, Any] = {}
        """The wrapped handler of each method that has been called."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the requested method's handler wrapped in admission control, or None if the method is unknown.

        The wrapper reads the requests, so handlers must not call ``context.read`` themselves.
        """
        name = handler_call_details.method
        if name not in self._methods and (method := await continuation(handler_call_details)) is not None:
            self._methods[name] = self._wrap_method(name, method)
        return self._methods.get(name)

    def _wrap_method(self, name: str, method: Any) -> Any:
        """Return a handler that applies admission control and then calls ``method``."""
        service, budget = name.rpartition("/")[0], _ByteBudget()
        handler = next(handler for kind in _RPC_KINDS if (handler := getattr(method, kind)) is not None)
        parse = get_request_parser(method)
        verified_queue, unverified_queue = (
            _ReadQueue(_ReadLimiter(READS_MAX), budget, slow_reads_max=SLOW_READS_MAX),
            _ReadQueue(self._unverified_read_limiter, budget, slow_reads_max=0),
        )

        def finish_call(context: Any) -> None:
            self._active_call_counts[service] -= 1
            budget.release(context)

        async def read(context: Any) -> Any:
            """Return the first request of a call, or EOF if its request stream is empty."""
            is_unverified = context.peer() not in self._verified_connections
            abort = partial(self._reject, name, context, "timed out reading the request; try again", _RETRY_STATUS)
            data = await (unverified_queue if is_unverified else verified_queue).read(context, abort)
            if data is grpc.aio.EOF and not method.request_streaming:
                await self._reject(name, context, "the request is missing or too large")
            if is_unverified and context in budget and self._is_penalized(context.peer()):
                await self._reject(name, context, "a recent request was malformed; retry in 1 s", _RETRY_STATUS)
            return data

        async def iter_requests(context: Any) -> AsyncIterator[Any]:
            data = [await read(context)]
            while data != [grpc.aio.EOF]:
                yield parse(data.pop())  # Drop our reference to the bytes while the handler runs.
                budget.release(context)
                data = [await context.read()]

        async def handle_call(_: object, context: Any) -> Any:
            await self._admit(service, context)
            try:
                response = await handler(
                    iter_requests(context) if method.request_streaming else parse(await read(context)), context
                )
            except Exception as error:
                await self._handle_failure(name, context, error, is_large_request=context in budget)
                raise
            else:
                self._mark_verified(context.peer())
                return response
            finally:
                finish_call(context)

        async def handle_generator_call(_: object, context: Any) -> None:
            await self._admit(service, context)
            try:
                request = iter_requests(context) if method.request_streaming else parse(await read(context))
                async with aclosing(handler(request, context)) as responses:
                    async for response in responses:
                        budget.release(context)
                        self._mark_verified(context.peer())
                        await context.write(response)
            except Exception as error:
                await self._handle_failure(name, context, error, is_large_request=context in budget)
                raise
            finally:
                finish_call(context)

        behavior = handle_generator_call if inspect.isasyncgenfunction(handler) else handle_call
        return self._make_handler(method, behavior)

    def _make_handler(self, method: Any, behavior: _Behavior) -> Any:
        if self._authorizer is not None:
            behavior = self._authorizer.wrap(behavior)
        make_handler: Any = (
            grpc.stream_stream_rpc_method_handler if method.response_streaming else grpc.stream_unary_rpc_method_handler
        )
        return make_handler(behavior, None, method.response_serializer)

    def _is_penalized(self, connection: str) -> bool:
        return time.monotonic() < self._penalized_until.get(get_peer_host(connection), 0.0)

    def _mark_verified(self, connection: str) -> None:
        self._verified_connections[connection] = None
        if len(self._verified_connections) > _VERIFIED_CONNECTIONS_MAX:
            del self._verified_connections[next(iter(self._verified_connections))]

    async def _admit(self, service: str, context: Any) -> None:
        if self._authorizer is None and context.peer_identities() and not _is_owner_socket(context):
            reason = "the server cannot check certificates; pass tls to new_server"
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"access denied: {reason}")
        if self._active_call_counts[service] >= self._calls_max:
            await context.abort(_RETRY_STATUS, f"too many concurrent calls (limit: {self._calls_max}); try again")
        self._active_call_counts[service] += 1

    async def _handle_failure(self, name: str, context: Any, error: BaseException, *, is_large_request: bool) -> None:
        """Clean up after a failed call, and reject it if its request could not be parsed.

        If the request was both large and malformed, the connection becomes unverified and its host is penalized.

        Raises:
            CancelledError: If the caller has disconnected.
        """
        cause: BaseException | None = error
        while cause is not None:  # The frames would keep the request alive until the next garbage collection.
            traceback.clear_frames(cause.__traceback__)
            cause = cause.__context__
        # Depending on the gRPC version, code() returns either the status or its numeric value.
        if is_large_request and (
            isinstance(error, DecodeError) or context.code() in {_MALFORMED_STATUS, _MALFORMED_STATUS.value[0]}
        ):
            self._verified_connections.pop(context.peer(), None)
            if len(self._penalized_until) >= _PENALIZED_HOSTS_MAX:
                self._penalized_until.clear()
            self._penalized_until[get_peer_host(context.peer())] = time.monotonic() + PENALTY_SECONDS
        if type(error).__name__ == "ExecuteBatchError":  # The caller disconnected, and gRPC would log a traceback.
            raise asyncio.CancelledError from None
        if isinstance(error, DecodeError):
            await self._reject(name, context, "the request is not a valid protobuf message for this method")

    async def _reject(self, name: str, context: Any, reason: str, status: grpc.StatusCode = _MALFORMED_STATUS) -> None:
        self._on_malformed(name)
        self._log_limiter.log(
            logger, logging.WARNING, name, "rejected a call to %s from %s: %s", name, context.peer(), reason
        )
        await context.abort(status, reason)


class _ReadQueue:
    """A queue of calls waiting to read a request. Each method has one for verified and one for unverified callers."""

    def __init__(self, limiter: _ReadLimiter, budget: _ByteBudget, *, slow_reads_max: int) -> None:
        self._limiter = limiter
        self._slow_reads_max = slow_reads_max
        self._slow_reads: set[Any] = set()
        """The contexts of the reads that have given up their slot."""
        self._budget = budget
        # Admit one extra call. It waits in the read limiter, which then starts to abort slow reads.
        self._slots = asyncio.Semaphore(limiter.reads_max + 1)

    async def read(self, context: Any, abort: _Abort) -> Any:
        """Return the first request of a call, or EOF. If the request is large, wait until it fits the byte budget."""
        await self._slots.acquire()
        try:
            data = await self._limiter.read(context, abort, partial(self._set_aside, context))
            if data is not grpc.aio.EOF and len(data) > SMALL_REQUEST_BYTES_MAX:
                await self._budget.reserve(context, len(data))
            return data
        finally:
            if context in self._slow_reads:
                self._slow_reads.remove(context)
            else:
                self._slots.release()

    def _set_aside(self, context: Any) -> bool:
        """Let a slow read continue without its slot. Return False if too many already do."""
        if len(self._slow_reads) >= self._slow_reads_max:
            return False
        self._slow_reads.add(context)
        self._slots.release()
        return True


class _ReadLimiter:
    """A concurrency limiter for reads. It sets slow reads aside or aborts them while other calls are waiting."""

    def __init__(self, reads_max: int) -> None:
        self.reads_max = reads_max
        self._slots = asyncio.Semaphore(reads_max)
        self._waiter_count = 0
        self._is_check_scheduled = False
        self._active_reads: dict[Any, tuple[_Abort, Callable[[], bool]]] = {}
        """The functions that abort and set aside each read that has a slot, keyed by the call's context."""
        self._abort_tasks: dict[Any, asyncio.Task[None]] = {}

    async def read(self, context: Any, abort: _Abort, set_aside: Callable[[], bool]) -> Any:
        """Return the first request of a call, or EOF.

        If the read blocks other calls for too long, ``set_aside`` is called, and ``abort`` if that returns False. The
        read itself is never cancelled, because grpc.aio leaks cancelled reads
        (https://github.com/grpc/grpc/issues/43360).
        """
        self._waiter_count += 1
        try:
            if self._slots.locked() and not self._is_check_scheduled:
                self._check_slow_reads(set())
            await self._slots.acquire()
        finally:
            self._waiter_count -= 1
        self._active_reads[context] = (abort, set_aside)
        try:
            return await context.read()
        finally:
            if self._active_reads.pop(context, None) or context in self._abort_tasks:
                self._slots.release()
            if context in self._abort_tasks:
                await self._abort_tasks.pop(context)

    def _check_slow_reads(self, previous_reads: set[Any]) -> None:
        """Evict the reads that were already in progress at the previous check, and check again if calls are waiting."""
        loop = asyncio.get_running_loop()
        for context in previous_reads.intersection(self._active_reads):
            loop.call_later(_ABORT_GRACE_SECONDS, self._evict_read, context)
        self._is_check_scheduled = self._waiter_count > 0
        if self._is_check_scheduled:
            loop.call_later(SLOW_READ_SECONDS, self._check_slow_reads, set(self._active_reads))

    def _evict_read(self, context: Any) -> None:
        if context in self._active_reads:
            abort, set_aside = self._active_reads.pop(context)
            if set_aside():
                self._slots.release()
            else:
                self._abort_tasks[context] = asyncio.create_task(abort())


class _ByteBudget:
    """A limit on the total size of the large requests that one method handles concurrently."""

    def __init__(self) -> None:
        self._reserved_bytes: dict[Any, int] = {}
        """The size of each admitted request, keyed by the call's context."""
        self._release_event = asyncio.Event()

    def __contains__(self, context: Any) -> bool:
        return context in self._reserved_bytes

    async def reserve(self, context: Any, size_bytes: int) -> None:
        """Wait until ``size_bytes`` fit in the budget, and reserve them for the call."""
        while self._reserved_bytes and sum(self._reserved_bytes.values()) + size_bytes > LARGE_REQUESTS_BUDGET_BYTES:
            self._release_event.clear()
            await self._release_event.wait()
        self._reserved_bytes[context] = size_bytes

    def release(self, context: Any) -> None:
        """Release the call's reservation, if it has one."""
        if self._reserved_bytes.pop(context, 0):
            self._release_event.set()
