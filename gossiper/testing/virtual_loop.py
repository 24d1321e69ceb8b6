"""An asyncio event loop with virtual time, which runs real coroutines unchanged but never sleeps.

When no callback is ready, the clock jumps to the next timer. Simulating ten gossipers for a minute therefore takes
about a second. A program with fixed random seeds runs deterministically, for these reasons:

* Time is local to the loop. It starts at ``START_MONOTONIC_SECONDS`` and at a configurable wall-clock time.
* Sets of tasks (``asyncio.TaskGroup``, ``asyncio.wait``) have a fixed iteration order, because tasks hash by their
  sequence number.
* Executor jobs (``asyncio.to_thread``) run in the loop's own thread, on the next iteration or after ``thread_seconds``
  of virtual time. As with a real thread, canceling the awaiting task does not stop the job.

Sockets, pipes, subprocesses, signals, name resolution and callbacks from other threads raise an error, because they
would require waiting in real time. If the program deadlocks or runs for too long, the error lists the waiting tasks.

This module is the only one that uses event loop internals, and ``tests/gossiper/testing/test_virtual_loop.py`` covers
all of them: ``_selector`` with ``select(timeout)``, ``_process_events``, ``_clock_resolution``, ``_ready`` and
``asyncio.events._set_running_loop``.
"""

import asyncio
import contextvars
import os
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType, SimpleNamespace
from typing import Any, Final, NoReturn

from gossiper.core.model.versions import Now
from gossiper.errors import GossipError
from peerkit.log_queue import direct_logging

#: The initial monotonic time. It is not zero, because programs often treat a timestamp of 0 as unset.
START_MONOTONIC_SECONDS: Final = 1_000.0
#: The default initial wall-clock time, an arbitrary fixed instant (January 15, 2027, 08:00 UTC).
START_WALL_SECONDS: Final = 1_800_000_000.0
#: The default limit on virtual time. A scenario that runs for more than an hour is most likely stuck.
DEFAULT_LIMIT_SECONDS: Final = 3_600.0
#: The maximum number of callbacks at one virtual instant. A thousand nodes that all message each other need fewer.
CALLBACKS_PER_INSTANT_MAX: Final = 2_000_000
#: The additional virtual time that canceled tasks get to finish after the time limit is reached.
CLEANUP_GRACE_SECONDS: Final = 3_600.0
#: The maximum number of tasks listed in an error message, to keep it readable.
TASKS_LISTED_MAX: Final = 20
#: The clock resolution. It is well above the floating-point rounding error at 1e9 s (1.2e-7 s).
_RESOLUTION_SECONDS: Final = 1e-6

_ASYNCIO_DIRECTORY: Final = os.path.dirname(asyncio.__file__)  # noqa: PTH120 - compared with names of code objects

_UNSUPPORTED_METHODS: Final = (
    *("add_reader", "add_writer", "create_connection", "create_server", "create_unix_connection"),
    *("create_unix_server", "create_datagram_endpoint", "connect_accepted_socket", "start_tls", "sendfile"),
    *("sock_recv", "sock_recv_into", "sock_recvfrom", "sock_recvfrom_into", "sock_sendall", "sock_sendto"),
    *("sock_connect", "sock_accept", "sock_sendfile", "connect_read_pipe", "connect_write_pipe", "getaddrinfo"),
    *("getnameinfo", "subprocess_exec", "subprocess_shell", "add_signal_handler"),
)


class VirtualTimeError(GossipError):
    """A program cannot continue in virtual time, for example because it attempted real I/O."""


class VirtualDeadlockError(VirtualTimeError):
    """The program is deadlocked: no callback is ready and no timer is scheduled."""

    __module__ = "gossiper.testing"


class VirtualLimitError(VirtualTimeError):
    """The program exceeded its virtual time limit, or is in a busy loop that keeps time from advancing."""

    __module__ = "gossiper.testing"


class _NumberedTask[T](asyncio.Task[T]):
    """A task that hashes by its sequence number instead of its address, so that set order is deterministic."""

    def __init__(self, number: int, *args: Any, **options: Any) -> None:
        self._number = number  # set this first, because the base class adds the task to a set
        super().__init__(*args, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualEventLoop(asyncio.BaseEventLoop):
    """An asyncio event loop whose clock jumps to the next timer instead of sleeping.

    Most code should use :func:`run` or :class:`VirtualRunner`, which also cancel remaining tasks and close the loop.

    Args:
        start_wall: The initial wall-clock time, in seconds since the Unix epoch.
        limit_seconds: The virtual time, in seconds, after which the loop raises :class:`VirtualLimitError`.
        thread_seconds: The virtual time, in seconds, by which each executor job is delayed before it runs.

    Example:
        >>> import asyncio
        >>> from gossiper.testing.virtual_loop import VirtualEventLoop
        >>> loop = VirtualEventLoop()
        >>> loop.run_until_complete(asyncio.sleep(600))
        >>> loop.elapsed_seconds
        600.0
        >>> loop.close()
    """

    _ready: deque[asyncio.Handle]  # created by the base class

    def __init__(
        self,
        *,
        start_wall: float = START_WALL_SECONDS,
        limit_seconds: float = DEFAULT_LIMIT_SECONDS,
        thread_seconds: float = 0.0,
    ) -> None:
        super().__init__()
        self.start_wall = start_wall
        self.thread_seconds = thread_seconds
        self._owner_thread_id = threading.get_ident()
        self._now = START_MONOTONIC_SECONDS
        self._deadline = self._now + limit_seconds
        self._callbacks_at_instant = 0
        self._task_count = 0
        self._jobs: dict[asyncio.Future[Any], Callable[[], None]] = {}
        self._clock_resolution = _RESOLUTION_SECONDS
        self._selector = SimpleNamespace(select=self.advance_time)
        self.set_task_factory(self._create_numbered_task)

    def run_forever(self) -> None:
        """Run until ``stop`` is called. Each log record reaches its handlers immediately, so a test can capture it."""
        with direct_logging():
            super().run_forever()

    # -- time --------------------------------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the current virtual time.

        Returns:
            The virtual monotonic time in seconds, which starts at ``START_MONOTONIC_SECONDS``.
        """
        return self._now

    @property
    def elapsed_seconds(self) -> float:
        """The virtual time that has passed since the loop was created."""
        return self._now - START_MONOTONIC_SECONDS

    def stall(self, seconds: float) -> None:
        """Simulate a pause of the whole process, such as a long garbage collection or a suspended laptop.

        No callbacks run during the pause. Timers that become due run afterward.

        Args:
            seconds: The length of the pause in virtual seconds.

        Raises:
            ValueError: ``seconds`` is negative.
        """
        if seconds < 0:
            raise ValueError(f"seconds must not be negative, got {seconds}")
        self._now += seconds
        self._callbacks_at_instant = 0

    def set_limit(self, limit_seconds: float) -> None:
        """Set a new limit on virtual time.

        Args:
            limit_seconds: The virtual seconds from now after which the loop raises :class:`VirtualLimitError`.
        """
        self._deadline = self._now + limit_seconds

    def advance_time(self, timeout: float | None) -> None:
        """Advance virtual time. The loop calls this once per iteration instead of waiting for sockets.

        Args:
            timeout: The seconds until the next timer, 0 if a callback is ready, or None if nothing is scheduled.

        Raises:
            VirtualDeadlockError: Nothing is scheduled, so the loop would wait forever.
            VirtualLimitError: The time limit was exceeded, or too many callbacks ran without time advancing.
        """
        self._callbacks_at_instant += max(1, len(self._ready))
        if timeout is None:
            raise VirtualDeadlockError(
                f"deadlock after {self.elapsed_seconds:g} virtual seconds: "
                f"no callback is ready and no timer is set{self._describe_waiting_tasks()}"
            )
        if timeout > 0:
            if self._now + timeout > self._deadline:
                limit_seconds = self._deadline - START_MONOTONIC_SECONDS
                self.set_limit(CLEANUP_GRACE_SECONDS)
                raise VirtualLimitError(
                    f"not finished within {limit_seconds:g} virtual seconds; "
                    f"raise limit_seconds or check the waiting tasks"
                    f"{self._describe_waiting_tasks()}"
                )
            self._now += timeout
            self._callbacks_at_instant = 0
        if self._callbacks_at_instant > CALLBACKS_PER_INSTANT_MAX:
            self._callbacks_at_instant = 0
            raise VirtualLimitError(
                f"busy loop: time stopped advancing after {self.elapsed_seconds:g} virtual seconds"
                f"{self._describe_waiting_tasks()}"
            )

    def _describe_waiting_tasks(self) -> str:
        tasks = sorted(asyncio.all_tasks(self), key=hash)
        lines = [f"\n  {task.get_name()}: {_get_task_location(task)}" for task in tasks[:TASKS_LISTED_MAX]]
        if len(tasks) > TASKS_LISTED_MAX:
            lines.append(f"\n  and {len(tasks) - TASKS_LISTED_MAX} more")
        return f"; {len(tasks)} tasks:{''.join(lines)}" if tasks else "; no tasks remain"

    # -- tasks and threads -------------------------------------------------------------------------------------------

    def _create_numbered_task(self, loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> asyncio.Task[Any]:
        self._task_count += 1
        return _NumberedTask(self._task_count, coro, loop=loop, **options)

    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback like ``call_soon``. Unlike on a real loop, only the loop's own thread may call this.

        Args:
            callback: The function to call.
            *args: The positional arguments for ``callback``.
            context: The context in which to run the callback. The default is the current context.

        Returns:
            A handle that can cancel the callback.

        Raises:
            VirtualTimeError: The caller is in another thread, which would make the timing nondeterministic.
        """
        if threading.get_ident() != self._owner_thread_id:
            raise VirtualTimeError(
                f"thread {threading.current_thread().name!r} scheduled a callback on a virtual-time loop; "
                "use asyncio.to_thread instead, which runs the work in the loop's own thread"
            )
        return self.call_soon(callback, *args, context=context)

    def run_in_executor[*Ts, T](self, _executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run a function in the loop's own thread after ``thread_seconds`` of virtual time, ignoring the executor.

        Args:
            func: The function to call.
            *args: The positional arguments for ``func``.

        Returns:
            A future for the function's result.

        Raises:
            RuntimeError: The loop is closed.
        """
        future: asyncio.Future[T] = self.create_future()
        job = self._jobs[future] = partial(self._run_job, future, func, args)
        context = contextvars.Context()  # a pool thread does not inherit the caller's context
        if self.thread_seconds > 0:
            self.call_later(self.thread_seconds, job, context=context)
        else:
            self.call_soon(job, context=context)
        return future

    def _run_job(self, future: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if self._jobs.pop(future, None) is None:
            return
        set_outcome: Callable[[], None]
        running_loop = asyncio.events._get_running_loop()  # noqa: SLF001 - pinned, see the module's docstring
        asyncio.events._set_running_loop(None)  # noqa: SLF001 - a worker thread has no running loop
        try:
            set_outcome = partial(future.set_result, func(*args))
        except KeyboardInterrupt, SystemExit:
            raise
        except StopIteration as error:
            set_outcome = partial(future.set_exception, RuntimeError(f"an executor job raised {error!r}"))
        except BaseException as error:  # noqa: BLE001 - passed to the caller through the future
            set_outcome = partial(future.set_exception, error)
        finally:
            asyncio.events._set_running_loop(running_loop)  # noqa: SLF001 - as above
        if not future.done():
            set_outcome()

    async def shutdown_default_executor(self, *_: Any, **__: Any) -> None:
        """Run all pending executor jobs immediately."""
        for job in list(self._jobs.values()):
            job()

    def _process_events(self, event_list: None) -> None:
        """Do nothing, because a virtual-time loop has no I/O events."""


def _raise_unsupported(name: str, /, *_: Any, **__: Any) -> NoReturn:
    raise VirtualTimeError(
        f"{name} requires real I/O, which a virtual-time loop does not support; "
        "use an in-memory replacement (for gossip, gossiper.transport.memory) or run this test on a real loop"
    )


for _name in _UNSUPPORTED_METHODS:
    setattr(VirtualEventLoop, _name, partial(_raise_unsupported, _name))


def _get_task_location(task: asyncio.Task[Any]) -> str:
    """Return the source location of the innermost non-asyncio frame of ``task``."""
    awaitable: Any = task.get_coro()
    location = getattr(awaitable, "__qualname__", repr(awaitable))
    while awaitable is not None:
        frame: FrameType | None = _get_first_attribute(awaitable, "cr_frame", "gi_frame", "ag_frame")
        if frame is not None and not frame.f_code.co_filename.startswith(_ASYNCIO_DIRECTORY):
            location = f"{frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno})"
        awaitable = _get_first_attribute(awaitable, "cr_await", "gi_yieldfrom", "ag_await")
    return location


def _get_first_attribute(awaitable: Any, *names: str) -> Any:
    return next(filter(None, (getattr(awaitable, name, None) for name in names)), None)


class VirtualClock:
    """The clock of one node on a virtual-time loop. Pass ``clock.now`` as the ``clock`` of an ``AsyncGossiper``.

    The monotonic time is the loop's time. The wall-clock time can have an offset and a drift, like a real host's clock.

    Args:
        loop: The virtual-time loop. The default is the running loop.
        offset_seconds: How far the wall clock is ahead of the true time, in seconds.
        drift: The seconds that the wall clock gains per second, or loses if negative. 0.0001 models a cheap oscillator.

    Raises:
        VirtualTimeError: ``loop`` is None and no virtual-time loop is running.

    Example:
        >>> import asyncio
        >>> from gossiper.testing import VirtualClock, run
        >>> async def scenario():
        ...     clock = VirtualClock()
        ...     start = clock.now()
        ...     await asyncio.sleep(10)
        ...     clock.jump_wall(-60)
        ...     return clock.now().monotonic - start.monotonic, clock.now().wall - start.wall
        >>> run(scenario())
        (10.0, -50.0)
    """

    def __init__(
        self, loop: VirtualEventLoop | None = None, *, offset_seconds: float = 0.0, drift: float = 0.0
    ) -> None:
        self._loop = get_running_virtual_loop() if loop is None else loop
        self.offset_seconds = offset_seconds
        """The offset of the wall clock. Change it at any time to make the wall clock jump."""
        self.drift = drift

    def now(self) -> Now:
        """Return the current time on this clock.

        Returns:
            The monotonic time and the wall-clock time, both in seconds.
        """
        elapsed_seconds = self._loop.elapsed_seconds
        wall = self._loop.start_wall + elapsed_seconds * (1.0 + self.drift) + self.offset_seconds
        return Now(self._loop.time(), wall)

    @property
    def elapsed_seconds(self) -> float:
        """The virtual time that has passed since the loop was created, without offset or drift."""
        return self._loop.elapsed_seconds

    def jump_wall(self, seconds: float) -> None:
        """Step the wall clock, as an administrator or NTP would. The monotonic time is not affected.

        Args:
            seconds: The size of the step in seconds. A negative value sets the clock back.
        """
        self.offset_seconds += seconds

    def stall(self, seconds: float) -> None:
        """Simulate a pause of the whole process. This is a shortcut for :meth:`VirtualEventLoop.stall`.

        Args:
            seconds: The length of the pause in virtual seconds.

        Raises:
            ValueError: ``seconds`` is negative.
        """
        self._loop.stall(seconds)


def get_running_virtual_loop() -> VirtualEventLoop:
    """Return the running virtual-time loop.

    Raises:
        VirtualTimeError: No loop is running, or the running loop does not use virtual time.
    """
    loop = asyncio.events._get_running_loop()  # noqa: SLF001 - as get_running_loop, without its own error
    if not isinstance(loop, VirtualEventLoop):
        raise VirtualTimeError("no virtual-time loop is running; start the coroutine with gossiper.testing.run()")
    return loop


class VirtualRunner(AbstractContextManager["VirtualRunner"]):
    """Runs several coroutines in sequence on one virtual-time loop, like :class:`asyncio.Runner`.

    Virtual time and background tasks carry over from one call to the next. When the runner is closed, or its ``with``
    block ends, the remaining tasks are canceled and awaited.

    Args:
        **options: Keyword arguments for :class:`VirtualEventLoop`.

    Example:
        >>> import asyncio
        >>> from gossiper.testing.virtual_loop import VirtualRunner
        >>> with VirtualRunner() as runner:
        ...     runner.run(asyncio.sleep(60))
        ...     runner.run(asyncio.sleep(30))
        ...     print(runner.loop.elapsed_seconds)
        90.0
    """

    def __init__(self, **options: Any) -> None:
        self.loop = VirtualEventLoop(**options)
        self._runner = asyncio.Runner(loop_factory=lambda: self.loop)

    def __exit__(self, *_: object) -> None:
        """Close the runner."""
        self.close()

    def run[T](self, coroutine: Coroutine[Any, Any, T], *, limit_seconds: float | None = None) -> T:
        """Run a coroutine to completion. Its exceptions propagate to the caller.

        Args:
            coroutine: The coroutine to run.
            limit_seconds: A new limit on virtual time, in seconds from now. By default, the current limit applies.

        Returns:
            The coroutine's result.

        Raises:
            TypeError: ``coroutine`` is not a coroutine object.
            VirtualTimeError: An event loop is already running in this thread.
            VirtualDeadlockError: The program is deadlocked. The message lists the waiting tasks.
            VirtualLimitError: The time limit was exceeded, or a busy loop keeps time from advancing.
        """
        if not asyncio.iscoroutine(coroutine):
            raise TypeError(f"expected a coroutine, got {coroutine!r}; call the async function, as in run(scenario())")
        if asyncio.events._get_running_loop() is not None:  # noqa: SLF001 - as in get_running_virtual_loop
            coroutine.close()
            raise VirtualTimeError("an event loop is already running in this thread; call run() from synchronous code")
        if limit_seconds is not None:
            self.loop.set_limit(limit_seconds)
        return self._runner.run(coroutine)

    def close(self) -> None:
        """Cancel and await the remaining tasks, then close the loop. This method is idempotent."""
        self._runner.close()
        self.loop.close()


def run[T](
    coroutine: Coroutine[Any, Any, T],
    *,
    start_wall: float = START_WALL_SECONDS,
    limit_seconds: float = DEFAULT_LIMIT_SECONDS,
    thread_seconds: float = 0.0,
) -> T:
    """Run a coroutine on a new virtual-time loop, as :func:`asyncio.run` does on a real one.

    Args:
        coroutine: The coroutine to run.
        start_wall: The initial wall-clock time, in seconds since the Unix epoch.
        limit_seconds: The maximum virtual time that the coroutine may take, in seconds.
        thread_seconds: The virtual time that each executor job takes, in seconds.

    Returns:
        The coroutine's result.

    Raises:
        TypeError: ``coroutine`` is not a coroutine object.
        VirtualTimeError: An event loop is already running in this thread, or the coroutine attempted real I/O.
        VirtualDeadlockError: The program is deadlocked. The message lists the waiting tasks.
        VirtualLimitError: The time limit was exceeded, or a busy loop keeps time from advancing.
    """
    with VirtualRunner(start_wall=start_wall, limit_seconds=limit_seconds, thread_seconds=thread_seconds) as runner:
        return runner.run(coroutine)
