"""Helpers for asyncio tasks that behave the same on all supported versions of Python."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class WorkerPool(ThreadPoolExecutor):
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


class DaemonPool(Executor):
    """Runs each job immediately in an idle or a new thread. A job that hangs cannot block the exit."""

    def __init__(self, thread_name: str) -> None:
        self._thread_name = thread_name
        self._jobs = SimpleQueue[tuple[Future[Any], Callable[[], object]]]()
        self._idle_threads = SimpleQueue[None]()

    def submit(self, function: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        """Start ``function``, and return the future of its result."""
        try:
            self._idle_threads.get_nowait()
        except Empty:
            threading.Thread(target=self._work, name=self._thread_name, daemon=True).start()
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()
        self._jobs.put((future, partial(function, *args, **options)))
        return future

    def _work(self) -> None:
        while True:
            future, job = self._jobs.get()
            try:
                future.set_result(job())
            except BaseException as error:  # noqa: BLE001 - passed to the caller through the future
                future.set_exception(error)
            del future, job
            self._idle_threads.put(None)


async def shield_quietly(future: asyncio.Future[T]) -> T:
    """Return the result of ``future``, which keeps running if the caller is cancelled.

    Since Python 3.14, ``asyncio.shield`` logs a traceback if the future fails after the caller was cancelled. This
    function does not, so use it where that failure is expected or is handled elsewhere.
    """
    future.add_done_callback(lambda _: future.cancelled() or future.exception())
    if not future.done():
        await asyncio.wait([future])
    return future.result()


def is_async_callable(function: object) -> bool:
    """Return True for a coroutine function, and for an object whose ``__call__`` is one."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def must_propagate(error: BaseException) -> bool:
    """Return True if ``error`` is meant for the current task or program, rather than a failure of the code it ran."""
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    is_ctrl_c = isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread()
    return is_ctrl_c or isinstance(error, GeneratorExit)


async def run_to_completion(step: Awaitable[object]) -> None:
    """Run a short step to completion, deferring any cancellation until it has finished.

    Raises:
        asyncio.CancelledError: The caller was cancelled meanwhile.
    """
    task = asyncio.ensure_future(step)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await shield_quietly(task)
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
