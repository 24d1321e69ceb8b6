"""The dedicated thread and event loop on which the protocol runs.

The application can block its own event loop, compute for minutes or exhaust its thread pool without affecting gossip.
Only a C call that holds the GIL stalls both, and ``acceptable_pause_seconds`` sets how long peers tolerate that.

The loop is a standard asyncio loop even if the application uses uvloop, and all members in a process share it. It is
never closed, because gRPC keeps scheduling callbacks on every loop that it has been used with.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from types import BuiltinFunctionType
from typing import Any, Final, ParamSpec, TypeVar

from gossiper.errors import LifecycleError

P = ParamSpec("P")
T = TypeVar("T")

#: The number of worker threads for file I/O and name resolution.
_WORKER_THREAD_COUNT: Final = 4
_startup_lock: Final = threading.Lock()
_loops: Final[dict[int, asyncio.AbstractEventLoop]] = {}
"""The protocol loop, keyed by the id of the process that created it. A forked child inherits its parent's entry."""


def wait_for_result(future: Future[T]) -> T:
    """Return the result of ``future`` or raise its exception, blocking until it is done.

    Pressing Ctrl-C during ``Future.result`` can raise a RuntimeError about its lock. This function raises
    KeyboardInterrupt instead.
    """
    completions = SimpleQueue[object]()
    future.add_done_callback(completions.put)
    completions.get()
    return future.result()


class ProtocolLoop:
    """Dispatches calls from any thread or event loop to the event loop that runs the protocol.

    Args:
        own_thread: If False, the protocol runs on the caller's event loop, which tests in virtual time require.
    """

    def __init__(self, *, own_thread: bool) -> None:
        self._own_thread = own_thread
        self._caller_loop: asyncio.AbstractEventLoop | None = None
        """The event loop that runs the protocol when there is no dedicated thread."""

    def is_protocol_thread(self) -> bool:
        """Return True if the caller is on the protocol thread, or if there is no dedicated thread."""
        return not self._own_thread or get_running_loop_or_none() is _get_protocol_loop()

    async def run(self, function: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **options: P.kwargs) -> T:
        """Await ``function(...)`` on the protocol loop and return its result."""
        if self.is_protocol_thread():
            self._caller_loop = asyncio.get_running_loop()
            return await function(*args, **options)
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(function(*args, **options), _get_protocol_loop())
        )

    def wait(self, function: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **options: P.kwargs) -> T:
        """Run the coroutine ``function(...)`` on the protocol loop, blocking the current thread until it finishes."""
        # Get the loop first, so that no coroutine is created if the fork check fails.
        loop = self._caller_loop if self._caller_loop is not None and not self._own_thread else _get_protocol_loop()
        future = asyncio.run_coroutine_threadsafe(function(*args, **options), loop)
        try:
            return wait_for_result(future)
        except BaseException:
            future.cancel()  # this thread was interrupted
            raise

    def call(self, function: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Call a non-blocking function on the protocol loop and return its result."""
        if self.is_protocol_thread():
            return function(*args, **options)

        async def call() -> T:
            return function(*args, **options)

        return self.wait(call)


def _handle_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an event loop error, unless it comes from gRPC's poller.

    The poller delivers events to all event loops, including closed ones, and the resulting errors are harmless.
    """
    if "PollerCompletionQueue" not in repr(context.get("handle")):
        loop.default_exception_handler(context)


class _WorkerPool(ThreadPoolExecutor):
    """A thread pool that runs work inline during interpreter shutdown, so that a member can still stop cleanly."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        """Schedule ``function``, or run it in the calling thread if the pool no longer accepts work."""
        try:
            return super().submit(function, *args, **options)
        except RuntimeError:
            future: Future[T] = Future()
            try:
                future.set_result(function(*args, **options))
            except Exception as error:  # noqa: BLE001 - passed to the caller through the future
                future.set_exception(error)
            return future


def get_running_loop_or_none() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in the current thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def check_not_forked() -> None:
    """Raise an error if this process was forked after a gossiper had been started.

    Raises:
        LifecycleError: The process was forked after a gossiper had been started.
    """
    if _loops and os.getpid() not in _loops:
        raise LifecycleError(
            "this process was forked after a gossiper had been started, but threads and connections do not survive a "
            "fork; start gossipers after the fork, or use the 'spawn' start method of multiprocessing"
        )


def _get_protocol_loop() -> asyncio.AbstractEventLoop:
    check_not_forked()
    with _startup_lock:
        if not _loops:
            if not isinstance(_thread.start_new_thread, BuiltinFunctionType):
                raise LifecycleError(
                    "gevent or eventlet has monkey-patched threading, but a gossiper needs native threads; use "
                    "threads or asyncio instead, for example `gunicorn --worker-class gthread`"
                )
            loop = asyncio.SelectorEventLoop()
            loop.set_exception_handler(_handle_loop_exception)
            loop.set_default_executor(_WorkerPool(_WORKER_THREAD_COUNT, thread_name_prefix="gossiper"))
            threading.Thread(target=loop.run_forever, name="gossiper", daemon=True).start()
            _loops[os.getpid()] = loop
        return _loops[os.getpid()]
