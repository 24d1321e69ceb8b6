"""Merges the concurrent requests of one client into calls of ``Batch``."""

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final

import grpc

from antientropy.sharding.batches import Batcher
from antientropy.sharding.errors import Reason
from antientropy.sharding.limits import REQUEST_BYTES_MAX
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.limits import MERGE_WAIT_SECONDS, MERGED_REQUEST_BYTES_MAX, MERGED_REQUESTS_MAX
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from peerkit.tasks import DaemonPool

#: The time by which a caller may outwait its deadline. Its call should fail first, which moves it off a silent node.
_LATE_SECONDS_MAX: Final = 1.0
#: The time for which a client stops merging after a node without ``Batch`` has replied. It may then be upgraded.
_MERGE_PAUSE_SECONDS: Final = 60.0
#: The result of ``get_threads`` by process ID, because a forked child lacks the threads of its parent.
_threads: Final[dict[int, tuple[asyncio.AbstractEventLoop, DaemonPool]]] = {}


@dataclass(frozen=True, slots=True)
class Operation[T]:
    """A request to a method of the service, and the function that converts each of its responses."""

    method: str
    request: Any
    parse: Callable[[Any], T]

    def send(self, stub: Any, timeout_seconds: float) -> Any:
        """Call the method on a blocking or an asyncio stub, and return what the stub returns."""
        return getattr(stub, self.method)(self.request, timeout=timeout_seconds)


type Deliver = Callable[[pb.BatchResponse], object]
type _Waiter = tuple[Operation[Any], float, asyncio.Future[pb.BatchResponse.Result]]


class Merger:
    """Merges concurrent writes, and concurrent gets, into calls of ``Batch``, which ``send`` makes."""

    def __init__(self, send: Callable[[pb.BatchRequest, float, Deliver], Coroutine[Any, Any, None]]) -> None:
        self._send, self._paused_until = send, 0.0
        size = REQUEST_BYTES_MAX // MERGED_REQUESTS_MAX
        self._batchers: dict[object, Batcher[_Waiter, Any]] = defaultdict(lambda: Batcher(self._start, lambda _: size))
        # A burst waits here, so that it never takes more than half of the requests that a node admits.
        self._slots: dict[object, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(2 * MERGED_REQUESTS_MAX))
        self._methods: list[str] = []  # One for each operation in progress. Unlike a counter, a list needs no lock.

    @contextmanager
    def track(self, operation: Operation[Any]) -> Iterator[bool]:
        """Count an operation for the duration of the block, in any thread. Yield True if it should be merged."""
        is_busy = operation.method in self._methods and time.monotonic() >= self._paused_until
        self._methods.append(operation.method)
        try:
            yield is_busy and operation.request.ByteSize() <= MERGED_REQUEST_BYTES_MAX
        finally:
            self._methods.remove(operation.method)

    async def submit(self, operation: Operation[Any], deadline: float) -> Any:
        """Return the response to an operation, or None if it has had no effect and must be sent alone."""
        future = asyncio.get_running_loop().create_future()
        queue, seconds = (future.get_loop(), operation.method), deadline + _LATE_SECONDS_MAX - time.monotonic()
        try:
            async with asyncio.timeout(seconds), self._slots[queue]:
                call = await self._batchers[queue].submit((operation, deadline, future))
                if not future.done():
                    await asyncio.wait([future, call], return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED) from None
        finally:
            future.cancel()  # This does nothing if it has a result.
        if future.cancelled():
            error = call.exception() or KvStoreError("the node has sent no result; a write may still take effect")
            if not isinstance(error, grpc.RpcError) or error.code() is not grpc.StatusCode.UNIMPLEMENTED:
                raise error
            self._paused_until = time.monotonic() + _MERGE_PAUSE_SECONDS
            return None
        result = future.result()
        if result.reason and result.reason != Reason.STOPPING:
            raise KvStoreError(result.details, result.reason)
        return None if result.reason else getattr(result, operation.method.lower())

    async def close(self) -> None:
        """Stop merging, and send the queued requests."""
        self._paused_until = float("inf")
        for batcher in list(self._batchers.values()):
            await batcher.close()

    async def _start(self, waiters: list[_Waiter]) -> list[asyncio.Task[None]]:
        """Start a call, and wait only briefly for it, because one of its keys may have no responsive quorum."""
        operations, deadlines, futures = zip(*waiters, strict=True)
        parts = [pb.BatchRequest.Part(**{operation.method.lower(): operation.request}) for operation in operations]

        def deliver(response: pb.BatchResponse) -> None:
            for result in response.results:
                if not futures[result.index].cancelled():
                    futures[result.index].set_result(result)

        def end_if_abandoned(_: object) -> None:
            if any(future.cancelled() for future in futures):
                call.cancel()  # Otherwise the requests would count against the node's limit until their timeout.

        sending = self._send(pb.BatchRequest(parts=parts), max(deadlines) - time.monotonic(), deliver)
        call = asyncio.create_task(sending, context=Context())  # The call belongs to no single caller's trace.
        call.add_done_callback(lambda _: call.cancelled() or call.exception())  # All callers may have left.
        await asyncio.wait([call], timeout=MERGE_WAIT_SECONDS)
        if not call.done():
            asyncio.gather(*futures, return_exceptions=True).add_done_callback(end_if_abandoned)
        return [call] * len(waiters)


def get_threads() -> tuple[asyncio.AbstractEventLoop, DaemonPool]:
    """Return the event loop in which blocking clients merge, and the threads that make their merged calls."""
    if os.getpid() not in _threads:
        loop, pool = threads = asyncio.new_event_loop(), DaemonPool("kvstore client")
        pool.submit(loop.run_forever if _threads.setdefault(os.getpid(), threads) is threads else loop.close)
    return _threads[os.getpid()]
