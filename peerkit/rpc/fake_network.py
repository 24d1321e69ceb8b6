"""An in-memory network with faults, for tests: bytes between endpoints of one process.

Example::

    network = MemoryNetwork()
    network.serve("10.0.0.1:7000", "echo", lambda method, data, source: data)
    await network.call("10.0.0.2:7000", "10.0.0.1:7000", "echo", "Say", b"hello")

Links can be cut or slow, endpoints can hang, and ``faults`` decides on each message. The network draws no random
numbers, and its only clock is that of the event loop: in virtual time it does the same in every run.

A server runs in the ``contextvars`` context in which ``serve`` was called.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any, TypeAlias

Link: TypeAlias = tuple[str, str]
"""From one endpoint to another."""
Serve: TypeAlias = Callable[[str, bytes, str], bytes | Coroutine[Any, Any, bytes]]
"""Answers a request: (method, data, source) -> data."""
ServeStream: TypeAlias = Callable[[str, AsyncGenerator[bytes, None], str], AsyncGenerator[bytes, None]]
"""Answers a stream of requests with a stream of answers: (method, requests, source) -> answers."""


class FaultKind(Enum):
    """The kinds of faults that a message can meet."""

    DROP = "drop"
    """It is lost; its call ends at its deadline."""
    DELAY = "delay"
    """It arrives ``seconds`` later, also when its sender no longer waits for the answer."""
    REPEAT = "repeat"
    """It arrives, and a copy of it ``seconds`` later. Only of requests outside of streams; else it just arrives."""
    KILL = "kill"
    """Its destination dies: see :meth:`MemoryNetwork.kill`."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault of one message."""

    kind: FaultKind
    seconds: float = 0.0


@dataclass(slots=True)
class Crossing:
    """A message that is about to cross the network."""

    origin: str
    destination: str
    service: str
    method: str
    is_request: bool
    """False: an answer."""
    index: int
    """Of a stream: 0, 1, ..."""
    data: bytes


@dataclass(frozen=True, slots=True)
class _Server:
    call: Serve
    stream: ServeStream | None
    context: contextvars.Context


class MemoryNetwork:
    """All endpoints of one process, and the faults between them.

    ``messages`` and ``message_bytes`` count by (origin, destination) what was put on its way, lost or not.

    Args:
        faults: Asked for each message; None: it arrives. May be replaced at any time.
    """

    def __init__(self, faults: Callable[[Crossing], Fault | None] | None = None) -> None:
        self.faults = faults
        self.messages: Counter[Link] = Counter()
        self.message_bytes: Counter[Link] = Counter()
        self._servers: dict[str, dict[str, _Server]] = {}
        self._cut: set[Link] = set()
        self._delays: dict[Link, float] = {}
        self._held: dict[str, list[Callable[[], None]]] = {}
        """Messages that wait until an endpoint no longer hangs."""
        self._calls: dict[Callable[[Exception], None], Link] = {}
        """How each call under way is ended with an error."""
        self._serving: dict[asyncio.Task[bytes], str] = {}
        """Tasks that answer requests, with their endpoints."""
        self._dark: set[str] = set()
        """Endpoints whose host is gone."""

    # -- faults ------------------------------------------------------------------------------------------------------

    def cut(self, source: str, target: str, *, both: bool = True) -> None:
        """Lose everything from ``source`` to ``target``, and back if ``both``: calls end at their deadline."""
        self._cut.update(_links(source, target, both))

    def delay(self, source: str, target: str, seconds: float, *, both: bool = True) -> None:
        """Let everything from ``source`` to ``target``, and back if ``both``, take so long."""
        self._delays.update(dict.fromkeys(_links(source, target, both), seconds))

    def heal(self, source: str, target: str, *, both: bool = True) -> None:
        """Undo :meth:`cut` and :meth:`delay` for later messages; what was lost stays lost."""
        for link in _links(source, target, both):
            self._cut.discard(link)
            self._delays.pop(link, None)

    def heal_all(self) -> None:
        """Heal all links."""
        self._cut.clear()
        self._delays.clear()

    def hang(self, endpoint: str) -> None:
        """Stop an endpoint as SIGSTOP does: what it sends and what comes to it waits."""
        self._held.setdefault(endpoint, [])

    def resume(self, endpoint: str) -> None:
        """Undo :meth:`hang`: what has waited goes on."""
        for go_on in self._held.pop(endpoint, ()):
            go_on()

    # -- servers -----------------------------------------------------------------------------------------------------

    def serve(self, endpoint: str, service: str, call: Serve, stream: ServeStream | None = None) -> None:
        """Answer from now on what comes to a service of ``endpoint``."""
        self._dark.discard(endpoint)
        self._servers.setdefault(endpoint, {})[service] = _Server(call, stream, contextvars.copy_context())

    def serves(self, endpoint: str, service: str) -> bool:
        """True when the service is served there."""
        return service in self._servers.get(endpoint, {})

    def kill(self, endpoint: str, *, host: bool = False) -> None:
        """The process at ``endpoint`` ends: calls under way are reset, and later ones refused.

        ``host``: its machine loses power. Calls to it get no answer then, until something is served there again.
        """
        self._servers.pop(endpoint, None)
        self._held.pop(endpoint, None)
        (self._dark.add if host else self._dark.discard)(endpoint)
        for fail, (source, target) in list(self._calls.items()):
            if source == endpoint or (target == endpoint and not host):
                fail(ConnectionResetError(f"{endpoint}: connection reset"))
        for task in [task for task, where in self._serving.items() if where == endpoint]:
            task.cancel()

    async def close(self) -> None:
        """End what is still served although nobody waits for it."""
        for task in list(self._serving):
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    # -- calls -------------------------------------------------------------------------------------------------------

    async def call(self, source: str, target: str, service: str, method: str, data: bytes) -> bytes:
        """Send one request and return its answer; waits for ever when one of them is lost.

        Raises:
            ConnectionError: nobody answers there, or not any more.
            Exception: what the server has raised.
        """
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        fail = partial(_fail, answer)
        self._calls[fail] = (source, target)
        request = Crossing(source, target, service, method, True, 0, data)
        try:
            self._carry(request, partial(self._serve, request, answer), may_repeat=True)
            return await answer
        finally:
            del self._calls[fail]

    def _carry(self, crossing: Crossing, arrive: Callable[[], None], *, may_repeat: bool = False) -> None:
        """Put a message on its way; ``arrive`` is called when it is there, or never."""
        if (held := self._held.get(crossing.origin)) is not None:
            held.append(partial(self._carry, crossing, arrive, may_repeat=may_repeat))
            return
        link = crossing.origin, crossing.destination
        self.messages[link] += 1
        self.message_bytes[link] += len(crossing.data)
        if link in self._cut:
            return
        seconds = self._delays.get(link, 0.0)
        fault = None if self.faults is None else self.faults(crossing)
        if fault is not None:
            if fault.kind is FaultKind.KILL:
                self.kill(crossing.destination)
            if fault.kind in {FaultKind.KILL, FaultKind.DROP}:
                return
            if fault.kind is FaultKind.DELAY:
                seconds += fault.seconds
            elif may_repeat:
                self._arrive_later(crossing, arrive, seconds + fault.seconds)
        self._arrive_later(crossing, arrive, seconds)

    def _arrive_later(self, crossing: Crossing, arrive: Callable[[], None], seconds: float) -> None:
        if seconds:
            # In no context of the sender: what it has sent arrives, whatever becomes of it.
            asyncio.get_running_loop().call_later(
                seconds, self._arrive, crossing.destination, arrive, context=contextvars.Context()
            )
        else:
            self._arrive(crossing.destination, arrive)

    def _arrive(self, destination: str, arrive: Callable[[], None]) -> None:
        if (held := self._held.get(destination)) is not None:
            held.append(partial(self._arrive, destination, arrive))
        else:
            arrive()

    def _serve(self, request: Crossing, waiting: asyncio.Future[bytes]) -> None:
        """A request is there: have it answered, and send the answer back."""
        server = self._servers.get(request.destination, {}).get(request.service)
        if server is None and request.destination in self._dark:
            return
        if server is None:
            _fail(waiting, ConnectionRefusedError(f"{request.destination}: connection refused"))
            return
        try:
            answer = server.context.run(server.call, request.method, request.data, request.origin)
        except Exception as error:  # noqa: BLE001 - the caller gets it
            _fail(waiting, error)
            return
        if isinstance(answer, bytes):
            self._send_back(request, waiting, answer)
            return
        name = f"{request.service} {request.method} of {request.origin}"
        serving = asyncio.get_running_loop().create_task(answer, name=name, context=server.context.copy())
        self._serving[serving] = request.destination
        serving.add_done_callback(partial(self._served, request, waiting))
        if not waiting.done():
            # A caller that gives up cancels what is done for it, as with gRPC.
            waiting.add_done_callback(lambda _: waiting.cancelled() and serving.cancel())

    def _served(self, request: Crossing, waiting: asyncio.Future[bytes], serving: asyncio.Task[bytes]) -> None:
        del self._serving[serving]
        if serving.cancelled():
            _fail(waiting, ConnectionResetError(f"{request.destination}: connection reset"))
        elif (error := serving.exception()) is not None:
            _fail(waiting, error)
        else:
            self._send_back(request, waiting, serving.result())

    def _send_back(self, request: Crossing, waiting: asyncio.Future[bytes], data: bytes) -> None:
        answer = Crossing(request.destination, request.origin, request.service, request.method, False, 0, data)
        self._carry(answer, _at(waiting, data))

    # -- streams -----------------------------------------------------------------------------------------------------

    async def stream(
        self, source: str, target: str, service: str, method: str, requests: AsyncGenerator[bytes, None]
    ) -> AsyncGenerator[bytes, None]:
        """Send requests and read answers, both in order; either side goes on when the other has taken its message.

        Close it to cancel the call; it closes ``requests``.

        Raises:
            ConnectionError: nobody answers there, or not any more.
            Exception: what ``requests`` or the server has raised.
        """
        server = self._servers.get(target, {}).get(service)
        if server is None or server.stream is None:
            raise ConnectionRefusedError(f"{target}: connection refused")
        there, back = _Pipe(), _Pipe()
        self._calls[back.put_nowait] = (source, target)

        async def send(messages: AsyncGenerator[bytes, None], pipe: _Pipe, link: Link, *, is_request: bool) -> None:
            try:
                async with aclosing(messages):
                    index = 0
                    async for data in messages:
                        arrived: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
                        self._carry(Crossing(*link, service, method, is_request, index, data), _at(arrived, data))
                        pipe.put_nowait(await arrived)
                        await pipe.join()  # until it was taken
                        index += 1
                pipe.put_nowait(None)
            except Exception as error:  # noqa: BLE001 - the caller gets it
                back.put_nowait(error)

        async def serve(answering: ServeStream) -> None:
            async with aclosing(there.messages()) as arrived:
                await send(answering(method, arrived, source), back, (target, source), is_request=False)

        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(send(requests, there, (source, target), is_request=True), name=f"{method} requests"),
            loop.create_task(serve(server.stream), name=f"{method} answers", context=server.context.copy()),
        ]
        tasks[1].add_done_callback(lambda _: back.put_nowait(ConnectionResetError(f"{target}: connection reset")))
        try:
            async for data in back.messages():
                yield data
        finally:
            del self._calls[back.put_nowait]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class _Pipe(asyncio.Queue[bytes | Exception | None]):
    """One direction of a stream; an exception or None ends it."""

    async def messages(self) -> AsyncGenerator[bytes, None]:
        while (item := await self.get()) is not None:
            if isinstance(item, Exception):
                raise item
            self.task_done()
            yield item


def _links(source: str, target: str, both: bool) -> list[Link]:
    return [(source, target), (target, source)] if both else [(source, target)]


def _at(waiting: asyncio.Future[bytes], data: bytes) -> Callable[[], None]:
    """Gives ``data`` to whoever waits for it."""

    def arrive() -> None:
        if not waiting.done():
            waiting.set_result(data)

    return arrive


def _fail(waiting: asyncio.Future[bytes], error: BaseException) -> None:
    if not waiting.done():
        waiting.set_exception(error)
