"""Provides an in-memory network with fault injection for connecting endpoints within one process."""

import asyncio
import contextvars
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any, Final, TypeAlias

from peerkit.tasks import cancel_all

Link: TypeAlias = tuple[str, str]
"""One direction of a connection, as (source endpoint, target endpoint)."""
UnaryHandler: TypeAlias = Callable[[str, bytes, str], bytes | Coroutine[Any, Any, bytes]]
"""A handler for unary calls: (method, request, source endpoint) -> response."""
StreamHandler: TypeAlias = Callable[[str, AsyncGenerator[bytes], str], AsyncGenerator[bytes]]
"""A handler for streaming calls: (method, requests, source endpoint) -> responses."""
SubscriptionHandler: TypeAlias = Callable[[str, bytes, str, "Subscription"], None]
"""A handler for server-streaming calls: (method, request, source endpoint, subscription) -> None."""

#: The time after which a stream that has lost a message fails. A real connection would resend the message, or its
#: keepalive would end it. This is much longer than that takes, so that the deadlines of the callers come first.
_LOST_MESSAGE_SECONDS: Final = 300.0


class FaultKind(Enum):
    """The kinds of fault that can be injected into a message."""

    DROP = "drop"
    """The message is lost, so the caller waits until its own deadline."""
    DELAY = "delay"
    """The message arrives ``seconds`` late, even if the sender has stopped waiting for the response."""
    REPEAT = "repeat"
    """A duplicate arrives ``seconds`` after the message. Responses and stream messages are not duplicated."""
    KILL = "kill"
    """The message is lost and its destination is killed, as by :meth:`MemoryNetwork.kill`."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into one message on a :class:`MemoryNetwork`.

    Args:
        kind: The kind of fault.
        seconds: The delay of the message for ``DELAY``, or of its duplicate for ``REPEAT``. Other kinds ignore it.

    Example:
        Delay every SYN by half a second:

        >>> from gossiper.testing import Fault, FaultKind, MemoryNetwork
        >>> delay = Fault(FaultKind.DELAY, seconds=0.5)
        >>> network = MemoryNetwork(faults=lambda message: delay if message.method == "syn" else None)
    """

    kind: FaultKind
    seconds: float = 0.0


@dataclass(slots=True)
class Crossing:
    """A message that is about to cross a :class:`MemoryNetwork`, as passed to its ``faults`` callback.

    Attributes:
        origin: The endpoint that sends the message.
        destination: The endpoint that the message is sent to.
        service: The name of the service that is being called.
        method: The name of the method. For gossip, this is the kind of request, such as ``syn``.
        is_request: True for a request, and False for a response.
        index: The position of the message in its stream, starting at 0. It is always 0 in a unary call.
        data: The serialized message.
    """

    origin: str
    destination: str
    service: str
    method: str
    is_request: bool
    index: int
    data: bytes


@dataclass(frozen=True, slots=True)
class _Server:
    call: UnaryHandler
    stream: StreamHandler | None
    subscribe: SubscriptionHandler | None
    context: contextvars.Context


class Subscription:
    """The server's end of a call to :meth:`MemoryNetwork.subscribe`."""

    def __init__(self, transmit: Callable[..., None], request: Crossing, on_message: Callable[[bytes], None]) -> None:
        self._transmit = transmit
        self._request = request
        self._on_message = on_message
        self._context = contextvars.copy_context()
        self._message_count = 0
        self.outcome: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        """A future that is done once the call has ended for the caller."""

    @property
    def is_open(self) -> bool:
        """Whether the caller is still waiting for messages."""
        return not self.outcome.done()

    def send(self, data: bytes, *, is_last: bool) -> None:
        """Send a message. The last one ends the call, even if an injected fault drops its content."""
        request = self._request
        crossing = Crossing(
            request.destination, request.origin, request.service, request.method, False, self._message_count, data
        )
        self._message_count += 1
        finish = partial(_resolve_future, self.outcome, b"") if is_last else None
        self._transmit(crossing, partial(self._receive, data, finish), on_drop=finish)

    def abort(self) -> None:
        """Reset the call."""
        _fail_future(self.outcome, ConnectionResetError(f"{self._request.destination}: stream reset"))

    def _receive(self, data: bytes, finish: Callable[[], None] | None) -> None:
        if self.outcome.done():
            return
        try:
            self._context.copy().run(self._on_message, data)
        except Exception as error:  # noqa: BLE001 - forwarded to the caller
            _fail_future(self.outcome, error)
        if finish is not None:
            finish()


class MemoryNetwork:
    """An in-memory network for tests, with links that can be cut or delayed and endpoints that can hang or crash.

    The network uses no randomness, and its only clock is the event loop's, so it is deterministic in virtual time.

    Args:
        faults: A callback that is called for each message. It returns the :class:`Fault` to inject, or None to deliver
            the message normally. You can assign a new callback to the ``faults`` attribute at any time.

    Attributes:
        messages: The number of messages sent on each (origin, destination) link, including lost ones.
        message_bytes: The total size of those messages in bytes.
        connections: The (source, target) pairs that would have an open connection. A call adds its pair, and
            :meth:`kill` removes those of an endpoint. A caller that disconnects removes its own.

    Example:
        >>> import asyncio
        >>> from gossiper.testing import MemoryNetwork
        >>> network = MemoryNetwork()
        >>> network.serve("127.0.0.1:7000", "text", lambda method, data, source: data.upper())
        >>> asyncio.run(network.call("127.0.0.2:7000", "127.0.0.1:7000", "text", "Upper", b"hello"))
        b'HELLO'
        >>> network.messages["127.0.0.2:7000", "127.0.0.1:7000"]
        1
    """

    def __init__(self, faults: Callable[[Crossing], Fault | None] | None = None) -> None:
        self.faults = faults
        self.messages: Counter[Link] = Counter()
        self.message_bytes: Counter[Link] = Counter()
        self.connections: set[Link] = set()
        self._servers: dict[str, dict[str, _Server]] = {}
        self._cut_links: set[Link] = set()
        self._delays: dict[Link, float] = {}
        self._bandwidths: dict[str, float] = {}
        self._busy_until: dict[tuple[str, bool], float] = {}
        """The time at which the queue of a limited endpoint is empty, by endpoint and whether it is outgoing."""
        self._deferred_actions: dict[str, list[Callable[[], None]]] = {}
        """The pending sends and deliveries of each hung endpoint, which run when it resumes."""
        self._calls: dict[Callable[[Exception], None], Link] = {}
        """The link of each call in progress, keyed by the function that fails the call."""
        self._handler_tasks: dict[asyncio.Task[bytes], str] = {}
        """The endpoint of each task that is handling a request."""
        self._powered_off_endpoints: set[str] = set()
        """The endpoints whose hosts are powered off."""

    # -- faults ------------------------------------------------------------------------------------------------------

    def cut(self, source: str, target: str, *, both: bool = True) -> None:
        """Drop all messages on a link, so that callers wait until their own deadlines.

        Args:
            source: The sending endpoint.
            target: The receiving endpoint.
            both: Whether to cut the opposite direction too.
        """
        self._cut_links.update(_get_links(source, target, both))

    def delay(self, source: str, target: str, seconds: float, *, both: bool = True) -> None:
        """Delay all messages on a link.

        Args:
            source: The sending endpoint.
            target: The receiving endpoint.
            seconds: The one-way delay in seconds.
            both: Whether to delay the opposite direction too.
        """
        self._delays.update(dict.fromkeys(_get_links(source, target, both), seconds))

    def limit_bandwidth(self, endpoint: str, bytes_per_second: float | None) -> None:
        """Limit the rate at which an endpoint sends, and the rate at which it receives.

        Messages queue behind each other, and use the link even if their call has already timed out.

        Args:
            endpoint: The endpoint whose link is slow.
            bytes_per_second: The rate in each direction, or None to remove the limit.

        Raises:
            ValueError: If the rate is not positive.
        """
        if bytes_per_second is None:
            self._bandwidths.pop(endpoint, None)
        elif bytes_per_second > 0:
            self._bandwidths[endpoint] = bytes_per_second
        else:
            raise ValueError(f"bytes_per_second must be positive or None, got {bytes_per_second}")

    def _queue_message(self, crossing: Crossing) -> float:
        """Return the seconds until a message has passed the bandwidth limits of both endpoints."""
        now = passed_at = asyncio.get_running_loop().time()
        for queue in ((crossing.origin, True), (crossing.destination, False)):
            if (rate := self._bandwidths.get(queue[0])) is not None:
                passed_at = max(passed_at, self._busy_until.get(queue, now)) + len(crossing.data) / rate
                self._busy_until[queue] = passed_at
        return passed_at - now

    def heal(self, source: str, target: str, *, both: bool = True) -> None:
        """Undo :meth:`cut` and :meth:`delay` on a link. Messages that were already dropped are not delivered.

        Args:
            source: The sending endpoint.
            target: The receiving endpoint.
            both: Whether to heal the opposite direction too.
        """
        for link in _get_links(source, target, both):
            self._cut_links.discard(link)
            self._delays.pop(link, None)

    def heal_all(self) -> None:
        """Undo :meth:`cut` and :meth:`delay` on all links."""
        self._cut_links.clear()
        self._delays.clear()

    def hang(self, endpoint: str) -> None:
        """Hold all messages to and from an endpoint until :meth:`resume`, as if its process had received SIGSTOP.

        Args:
            endpoint: The endpoint to suspend.
        """
        self._deferred_actions.setdefault(endpoint, [])

    def resume(self, endpoint: str) -> None:
        """Undo :meth:`hang`, and release the messages that were held.

        Args:
            endpoint: The endpoint to resume.
        """
        for action in self._deferred_actions.pop(endpoint, ()):
            action()

    # -- servers -----------------------------------------------------------------------------------------------------

    def serve(
        self,
        endpoint: str,
        service: str,
        call: UnaryHandler,
        stream: StreamHandler | None = None,
        subscribe: SubscriptionHandler | None = None,
    ) -> None:
        """Register the handlers of a service. They run in a copy of the current ``contextvars`` context.

        Args:
            endpoint: The ``host:port`` to serve on.
            service: The name of the service.
            call: The handler for unary calls. It receives the method name, the request and the source endpoint, and
                returns the response. It may be a coroutine function.
            stream: The handler for streaming calls. It receives the method name, an async generator of requests and the
                source endpoint, and yields the responses.
            subscribe: The handler for server-streaming calls. It receives the method name, the request, the source
                endpoint and a subscription, to which it can send messages at any later time.
        """
        self._powered_off_endpoints.discard(endpoint)
        self._servers.setdefault(endpoint, {})[service] = _Server(call, stream, subscribe, contextvars.copy_context())

    def is_serving(self, endpoint: str, service: str) -> bool:
        """Check whether a service is registered at an endpoint.

        Args:
            endpoint: The ``host:port`` to check.
            service: The name of the service.

        Returns:
            True if the service was registered with :meth:`serve` and the endpoint has not been killed since.
        """
        return service in self._servers.get(endpoint, {})

    def kill(self, endpoint: str, *, host: bool = False) -> None:
        """Simulate a process crash: reset the endpoint's calls in progress, and refuse later connections.

        Args:
            endpoint: The endpoint to kill.
            host: Whether to simulate a power failure of the whole host instead. Calls to the endpoint then get no
                response at all, until a service is registered there again.
        """
        self._servers.pop(endpoint, None)
        self._deferred_actions.pop(endpoint, None)
        if host:
            self._powered_off_endpoints.add(endpoint)
        else:
            self._powered_off_endpoints.discard(endpoint)
        self.connections -= {link for link in self.connections if endpoint in link}
        for fail, (source, target) in list(self._calls.items()):
            if source == endpoint or (target == endpoint and not host):
                fail(ConnectionResetError(f"{endpoint}: connection reset"))
        for task in [task for task, task_endpoint in self._handler_tasks.items() if task_endpoint == endpoint]:
            task.cancel()

    async def close(self) -> None:
        """Cancel all unary handlers that are still running, and wait for them to exit."""
        await cancel_all(*self._handler_tasks)

    # -- calls -------------------------------------------------------------------------------------------------------

    async def call(self, source: str, target: str, service: str, method: str, data: bytes) -> bytes:
        """Make a unary call. If the request or the response is lost, this waits forever, so use a timeout.

        Args:
            source: The calling endpoint.
            target: The endpoint to call.
            service: The name of the service.
            method: The name of the method.
            data: The serialized request.

        Returns:
            The serialized response.

        Raises:
            ConnectionError: If ``target`` does not serve ``service``, or if either endpoint is killed during the call.
            Exception: Any exception that the handler raises.
        """
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        request = Crossing(source, target, service, method, True, 0, data)
        return await self._send_request(request, response, partial(self._handle_request, request, response))

    async def subscribe(
        self, source: str, target: str, service: str, method: str, data: bytes, *, on_message: Callable[[bytes], None]
    ) -> None:
        """Make a server-streaming call, and return when the server has sent its last message.

        Each message crosses the network on its own, so one that is dropped does not affect the others. The call waits
        forever if its request is lost, or if the link is cut when it ends, so use a timeout.

        Args:
            source: The calling endpoint.
            target: The endpoint to call.
            service: The name of the service.
            method: The name of the method.
            data: The serialized request.
            on_message: A callback that receives each message, in a copy of the caller's ``contextvars`` context.

        Raises:
            ConnectionError: If ``target`` does not serve ``service``, resets the call, or either endpoint is killed.
            Exception: Any exception that the handler or ``on_message`` raises.
        """
        request = Crossing(source, target, service, method, True, 0, data)
        subscription = Subscription(self._transmit, request, on_message)
        deliver = partial(self._handle_subscription, request, subscription)
        await self._send_request(request, subscription.outcome, deliver, may_repeat=False)

    async def _send_request(
        self, request: Crossing, outcome: asyncio.Future[bytes], deliver: Callable[[], None], *, may_repeat: bool = True
    ) -> bytes:
        fail = partial(_fail_future, outcome)
        self._calls[fail] = link = (request.origin, request.destination)
        if request.destination in self._servers:
            self.connections.add(link)
        try:
            self._transmit(request, deliver, may_repeat=may_repeat)
            return await outcome
        finally:
            del self._calls[fail]

    def _transmit(
        self,
        crossing: Crossing,
        deliver: Callable[[], None],
        *,
        may_repeat: bool = False,
        on_drop: Callable[[], None] | None = None,
    ) -> None:
        """Apply any injected fault to a message, and call ``deliver`` if it arrives, or ``on_drop`` if not."""
        if (deferred_actions := self._deferred_actions.get(crossing.origin)) is not None:
            deferred_actions.append(partial(self._transmit, crossing, deliver, may_repeat=may_repeat, on_drop=on_drop))
            return
        link = crossing.origin, crossing.destination
        self.messages[link] += 1
        self.message_bytes[link] += len(crossing.data)
        if link in self._cut_links:
            return
        seconds = self._delays.get(link, 0.0) + (self._queue_message(crossing) if self._bandwidths else 0.0)
        fault = None if self.faults is None else self.faults(crossing)
        if fault is not None:
            if fault.kind is FaultKind.KILL:
                self.kill(crossing.destination)
            elif fault.kind is FaultKind.DROP and on_drop is not None:
                self._schedule_delivery(crossing, on_drop, seconds)
            if fault.kind in {FaultKind.KILL, FaultKind.DROP}:
                return
            if fault.kind is FaultKind.DELAY:
                seconds += fault.seconds
            elif may_repeat:
                self._schedule_delivery(crossing, deliver, seconds + fault.seconds)
        self._schedule_delivery(crossing, deliver, seconds)

    def _schedule_delivery(self, crossing: Crossing, deliver: Callable[[], None], seconds: float) -> None:
        if seconds:
            # Use an empty context, so that a message in flight arrives regardless of what happens to its sender.
            asyncio.get_running_loop().call_later(
                seconds, self._deliver, crossing.destination, deliver, context=contextvars.Context()
            )
        else:
            self._deliver(crossing.destination, deliver)

    def _deliver(self, destination: str, deliver: Callable[[], None]) -> None:
        if (deferred_actions := self._deferred_actions.get(destination)) is not None:
            deferred_actions.append(partial(self._deliver, destination, deliver))
        else:
            deliver()

    def _find_server(self, request: Crossing, future: asyncio.Future[bytes]) -> _Server | None:
        """Return the server for a request that has arrived. If there is none and the host is up, refuse the call."""
        server = self._servers.get(request.destination, {}).get(request.service)
        if server is None and request.destination not in self._powered_off_endpoints:
            _fail_future(future, ConnectionRefusedError(f"{request.destination}: connection refused"))
        return server

    def _handle_subscription(self, request: Crossing, subscription: Subscription) -> None:
        server = self._find_server(request, subscription.outcome)
        if server is None:
            return
        if server.subscribe is None:
            subscription.abort()
            return
        try:
            server.context.run(server.subscribe, request.method, request.data, request.origin, subscription)
        except Exception as error:  # noqa: BLE001 - forwarded to the caller
            _fail_future(subscription.outcome, error)

    def _handle_request(self, request: Crossing, future: asyncio.Future[bytes]) -> None:
        """Run the handler for a request that has arrived, and send its response back."""
        server = self._find_server(request, future)
        if server is None:
            return
        try:
            response = server.context.run(server.call, request.method, request.data, request.origin)
        except Exception as error:  # noqa: BLE001 - forwarded to the caller
            _fail_future(future, error)
            return
        if isinstance(response, bytes):
            self._send_response(request, future, response)
            return
        name = f"{request.service} {request.method} from {request.origin}"
        handler_task = asyncio.get_running_loop().create_task(response, name=name, context=server.context.copy())
        self._handler_tasks[handler_task] = request.destination
        handler_task.add_done_callback(partial(self._finish_request, request, future))
        if not future.done():
            # As in gRPC, cancelling the call also cancels its handler.
            future.add_done_callback(lambda _: future.cancelled() and handler_task.cancel())

    def _finish_request(
        self, request: Crossing, future: asyncio.Future[bytes], handler_task: asyncio.Task[bytes]
    ) -> None:
        del self._handler_tasks[handler_task]
        if handler_task.cancelled():
            _fail_future(future, ConnectionResetError(f"{request.destination}: connection reset"))
        elif (error := handler_task.exception()) is not None:
            _fail_future(future, error)
        else:
            self._send_response(request, future, handler_task.result())

    def _send_response(self, request: Crossing, future: asyncio.Future[bytes], data: bytes) -> None:
        response = Crossing(request.destination, request.origin, request.service, request.method, False, 0, data)
        self._transmit(response, partial(_resolve_future, future, data))

    # -- streams -----------------------------------------------------------------------------------------------------

    async def stream(
        self, source: str, target: str, service: str, method: str, requests: AsyncGenerator[bytes]
    ) -> AsyncGenerator[bytes]:
        """Make a bidirectional streaming call.

        Messages arrive in order, and each side sends its next message only after the other has received the previous
        one. Closing the returned generator cancels the call and closes ``requests``.

        Args:
            source: The calling endpoint.
            target: The endpoint to call.
            service: The name of the service.
            method: The name of the method.
            requests: The serialized requests.

        Yields:
            The serialized responses.

        Raises:
            ConnectionRefusedError: If ``target`` has no streaming handler for ``service``.
            ConnectionResetError: If either endpoint is killed during the call, or a message is lost for minutes.
            Exception: Any exception that ``requests`` or the handler raises.
        """
        server = self._servers.get(target, {}).get(service)
        if server is None or server.stream is None:
            raise ConnectionRefusedError(f"{target}: connection refused")
        self.connections.add((source, target))
        request_pipe, response_pipe = _Pipe(), _Pipe()
        self._calls[response_pipe.put_nowait] = (source, target)

        async def send(messages: AsyncGenerator[bytes], pipe: _Pipe, link: Link, *, is_request: bool) -> None:
            try:
                async with aclosing(messages):
                    index = 0
                    async for data in messages:
                        delivery: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
                        crossing = Crossing(*link, service, method, is_request, index, data)
                        self._transmit(crossing, partial(_resolve_future, delivery, data))
                        pipe.put_nowait(await _wait_for_delivery(delivery, target))
                        await pipe.join()  # Wait until the receiver has consumed the message.
                        index += 1
                pipe.put_nowait(None)
            except Exception as error:  # noqa: BLE001 - forwarded to the caller
                response_pipe.put_nowait(error)

        async def serve(handler: StreamHandler) -> None:
            async with aclosing(request_pipe.messages()) as received_requests:
                await send(
                    handler(method, received_requests, source), response_pipe, (target, source), is_request=False
                )

        loop = asyncio.get_running_loop()
        tasks = [
            loop.create_task(
                send(requests, request_pipe, (source, target), is_request=True), name=f"{method} requests"
            ),
            loop.create_task(serve(server.stream), name=f"{method} responses", context=server.context.copy()),
        ]
        tasks[1].add_done_callback(
            lambda _: response_pipe.put_nowait(ConnectionResetError(f"{target}: connection reset"))
        )
        try:
            async with aclosing(response_pipe.messages()) as responses:
                async for data in responses:
                    yield data
        finally:
            del self._calls[response_pipe.put_nowait]
            await cancel_all(*tasks)


class _Pipe(asyncio.Queue[bytes | Exception | None]):
    """A queue for one direction of a stream. An exception or None ends the stream."""

    async def messages(self) -> AsyncGenerator[bytes]:
        while (item := await self.get()) is not None:
            if isinstance(item, Exception):
                raise item
            self.task_done()
            yield item


def _get_links(source: str, target: str, both: bool) -> list[Link]:
    return [(source, target), (target, source)] if both else [(source, target)]


async def _wait_for_delivery(delivery: asyncio.Future[bytes], target: str) -> bytes:
    try:
        async with asyncio.timeout(_LOST_MESSAGE_SECONDS):
            return await delivery
    except TimeoutError:
        raise ConnectionResetError(f"{target}: connection timed out") from None


def _resolve_future(future: asyncio.Future[bytes], data: bytes) -> None:
    if not future.done():
        future.set_result(data)


def _fail_future(future: asyncio.Future[bytes], error: BaseException) -> None:
    if not future.done():
        future.set_exception(error)
