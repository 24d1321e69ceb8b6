"""What every call to a server passes first: who may call, when its message is read, and whether it is one.

gRPC would take the messages of all callers at once, of up to 4 MB each, and write a traceback for each that is no
protobuf. Here a few are read at a time; what the others send waits on their side, but for 64 kB of each.

A connection is a *stranger* until one of its calls has been answered, and again after a long message that was wrong.
Strangers take turns among themselves. So few of their messages are held at once, and peers that are connected go on.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
import traceback
import urllib.parse
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from peerkit.logs import LogLimiter, get_logger
from peerkit.rpc.safe_parse import parser_of
from peerkit.tls.credentials import identity_of, uri_of

#: Messages of one method that are read at once. Small ones are there when they are read, so they hardly wait.
READS_MAX: Final = 4
#: The same for strangers, of all methods together.
STRANGER_READS_MAX: Final = 2
#: Connections that are remembered as answered; beyond it, the oldest one is a stranger again.
_KNOWN_MAX: Final = 4_096
#: A message that takes longer than this is given up if others wait.
PATIENCE_SECONDS: Final = 0.1
#: Perhaps it is there, and this process stood still.
_LAST_SECONDS: Final = 0.02
#: Longer messages of one method are worked on at once up to this sum; the next ones wait.
SMALL_BYTES_MAX: Final = 64 * 1024
LONG_BYTES_MAX: Final = 8 * 1024 * 1024
#: After a long message that was wrong, strangers of that host wait for so long with theirs: a check takes up to 0.1 s.
WRONG_PAUSE_SECONDS: Final = 1.0
_WRONG_HOSTS_MAX: Final = 1_000
_KINDS: Final = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")

_MALFORMED: Final = grpc.StatusCode.INVALID_ARGUMENT
_TRY_AGAIN: Final = grpc.StatusCode.RESOURCE_EXHAUSTED

#: Takes the full name of a method, such as ``/antientropy.v1.RepairPeerService/Push``.
OnMalformed = Callable[[str], None]
#: Ends a call with a status, and raises.
_GiveUp = Callable[[], Coroutine[Any, Any, None]]

logger = get_logger(__name__)


def host_of(peer: str) -> str:
    """The address of a caller (``context.peer()``) without its port, which is another one for each connection."""
    _, _, address = urllib.parse.unquote(peer).partition(":")
    return address.rpartition(":")[0] or peer


class AdmissionInterceptor(grpc.aio.ServerInterceptor):
    """Lets calls in.

    Args:
        calls_max: Of one service at once; its callers must not keep out those of others.
        cluster: With TLS, callers of others are refused.
        roles: With TLS, callers need one of these: ``node``, ``client``, ``operator``.
        on_malformed: Called for every request that is no message of its method, to count it.
    """

    def __init__(self, calls_max: int, cluster: str, roles: Sequence[str], on_malformed: OnMalformed) -> None:
        self._calls_max = calls_max
        self._calls: Counter[str] = Counter()
        """Under way, by service."""
        self._cluster = cluster
        self._roles = roles
        self._on_malformed = on_malformed
        self._limiter = LogLimiter()
        self._wrong: dict[str, float] = {}
        """Until when hosts have to wait."""
        self._known: dict[str, None] = {}
        """Connections that are no strangers, the oldest first."""
        self._strangers = _Turns(STRANGER_READS_MAX)
        self._methods: dict[str, Any] = {}
        """Those that were called, behind this entrance."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """The method that is called. It may not use ``context.read``."""
        name = handler_call_details.method
        if name not in self._methods and (method := await continuation(handler_call_details)) is not None:
            self._methods[name] = self._behind(name, method)
        return self._methods.get(name)

    def _behind(self, name: str, method: Any) -> Any:
        service, room = name.rpartition("/")[0], _Room()
        answer = next(answer for kind in _KINDS if (answer := getattr(method, kind)) is not None)
        parse = parser_of(method)
        known, strangers = _Queue(_Turns(READS_MAX), room), _Queue(self._strangers, room)

        def leave(context: Any) -> None:
            self._calls[service] -= 1
            room.leave(context)

        async def read(context: Any) -> Any:
            """The first message; EOF for a stream without one."""
            is_stranger = context.peer() not in self._known
            give_up = partial(self._refuse, name, context, "others waited for this message; try again", _TRY_AGAIN)
            data = await (strangers if is_stranger else known).read(context, give_up)
            if data is grpc.aio.EOF and not method.request_streaming:
                await self._refuse(name, context, "the call has no message, or one that is too long")
            if is_stranger and context in room and time.monotonic() < self._wrong.get(host_of(context.peer()), 0.0):
                await self._refuse(name, context, "the last long message was wrong; wait a second", _TRY_AGAIN)
            return data

        async def messages(context: Any) -> AsyncIterator[Any]:
            data = [await read(context)]
            while data != [grpc.aio.EOF]:
                yield parse(data.pop())  # not held here while the call goes on
                room.leave(context)
                data = [await context.read()]

        async def one(_: object, context: Any) -> Any:
            await self._enter(service, context)
            try:
                response = await answer(
                    messages(context) if method.request_streaming else parse(await read(context)), context
                )
            except Exception as error:
                await self._failed(name, context, error, is_long=context in room)
                raise
            else:
                self._know(context.peer())
                return response
            finally:
                leave(context)

        async def many(_: object, context: Any) -> None:
            await self._enter(service, context)
            try:
                request = messages(context) if method.request_streaming else parse(await read(context))
                async with aclosing(answer(request, context)) as responses:
                    async for response in responses:
                        room.leave(context)
                        self._know(context.peer())
                        await context.write(response)
            except Exception as error:
                await self._failed(name, context, error, is_long=context in room)
                raise
            finally:
                leave(context)

        make: Any = (
            grpc.stream_stream_rpc_method_handler if method.response_streaming else grpc.stream_unary_rpc_method_handler
        )
        return make(many if inspect.isasyncgenfunction(answer) else one, None, method.response_serializer)

    def _know(self, connection: str) -> None:
        self._known[connection] = None
        if len(self._known) > _KNOWN_MAX:
            del self._known[next(iter(self._known))]

    async def _enter(self, service: str, context: Any) -> None:
        await self._check(context)
        if self._calls[service] >= self._calls_max:
            await context.abort(_TRY_AGAIN, f"{self._calls_max} calls of this service are under way; try again")
        self._calls[service] += 1

    async def _check(self, context: Any) -> None:
        """Refuse callers with the wrong role. Those without TLS have none, and pass."""
        if not context.peer_identities():
            return
        caller = identity_of(context)
        if caller is not None and caller.cluster == self._cluster and caller.role in self._roles:
            return
        who = "a certificate that names nobody" if caller is None else str(caller)
        allowed = " or ".join(f"{uri_of(self._cluster, role, '')}..." for role in self._roles)
        self._limiter.log(logger, logging.WARNING, who, "refused %s from %s: only %s", who, context.peer(), allowed)
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"you are {who}, and only {allowed} may call here")

    async def _failed(self, name: str, context: Any, error: BaseException, *, is_long: bool) -> None:
        cause: BaseException | None = error
        while cause is not None:  # else the message would stay until the garbage collector runs
            traceback.clear_frames(cause.__traceback__)
            cause = cause.__context__
        # Some versions of gRPC give the status, others its number.
        if is_long and (isinstance(error, DecodeError) or context.code() in {_MALFORMED, _MALFORMED.value[0]}):
            self._known.pop(context.peer(), None)
            if len(self._wrong) >= _WRONG_HOSTS_MAX:
                self._wrong.clear()
            self._wrong[host_of(context.peer())] = time.monotonic() + WRONG_PAUSE_SECONDS
        if type(error).__name__ == "ExecuteBatchError":  # the caller has hung up; gRPC would log a traceback
            raise asyncio.CancelledError from None
        if isinstance(error, DecodeError):
            await self._refuse(name, context, "the request is not the protobuf message of this method")

    async def _refuse(self, name: str, context: Any, why: str, status: grpc.StatusCode = _MALFORMED) -> None:
        self._on_malformed(name)
        self._limiter.log(logger, logging.WARNING, name, "refused a call of %s from %s: %s", name, context.peer(), why)
        await context.abort(status, why)


class _Queue:
    """The calls of one method, of strangers or of the others, until their message is read and has room."""

    def __init__(self, turns: _Turns, room: _Room) -> None:
        self._turns = turns
        self._room = room
        # One more than may read: it waits for its turn, and so slow ones are given up.
        self._places = asyncio.Semaphore(turns.reads_max + 1)

    async def read(self, context: Any, give_up: _GiveUp) -> Any:
        """As ``_Turns.read``."""
        async with self._places:
            data = await self._turns.read(context, give_up)
            if data is not grpc.aio.EOF and len(data) > SMALL_BYTES_MAX:
                await self._room.enter(context, len(data))
            return data


class _Turns:
    """Messages that are read at once."""

    def __init__(self, reads_max: int) -> None:
        self.reads_max = reads_max
        self._places = asyncio.Semaphore(reads_max)
        self._waiting = 0
        self._looks = False
        self._reading: dict[Any, _GiveUp] = {}
        """By the contexts of their calls, as the next."""
        self._given_up: dict[Any, asyncio.Task[None]] = {}

    async def read(self, context: Any, give_up: _GiveUp) -> Any:
        """The first message of a call, or EOF. If others have to wait for too long, ``give_up`` ends the call.

        The read is not cancelled: grpc.aio leaks what is (https://github.com/grpc/grpc/issues/43360).
        """
        self._waiting += 1
        try:
            if self._places.locked() and not self._looks:
                self._look(set())
            await self._places.acquire()
        finally:
            self._waiting -= 1
        self._reading[context] = give_up
        try:
            return await context.read()
        finally:
            self._places.release()
            self._reading.pop(context, None)
            if context in self._given_up:
                await self._given_up.pop(context)

    def _look(self, seen: set[Any]) -> None:
        """While others wait, give up the messages that were coming at the last look already."""
        loop = asyncio.get_running_loop()
        for context in seen.intersection(self._reading):
            loop.call_later(_LAST_SECONDS, self._give_up, context)
        self._looks = self._waiting > 0
        if self._looks:
            loop.call_later(PATIENCE_SECONDS, self._look, set(self._reading))

    def _give_up(self, context: Any) -> None:
        if context in self._reading:
            self._given_up[context] = asyncio.create_task(self._reading.pop(context)())


class _Room:
    """The long messages of one method that are worked on."""

    def __init__(self) -> None:
        self._bytes: dict[Any, int] = {}
        """By the contexts of their calls."""
        self._left = asyncio.Event()

    def __contains__(self, context: Any) -> bool:
        return context in self._bytes

    async def enter(self, context: Any, size_bytes: int) -> None:
        """Wait until there is room for the message of a call."""
        while self._bytes and sum(self._bytes.values()) + size_bytes > LONG_BYTES_MAX:
            self._left.clear()
            await self._left.wait()
        self._bytes[context] = size_bytes

    def leave(self, context: Any) -> None:
        """The message of a call is done with, whether it was long or not."""
        if self._bytes.pop(context, 0):
            self._left.set()
