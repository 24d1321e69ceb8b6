"""Simulated processes, which track the tasks, timers and thread jobs of a node so that it can be paused or killed.

The current process is stored in a context variable, so every task and timer inherits it from its creator. When a
process is killed, its pending thread jobs are dropped and its tasks are cancelled. Their cleanup code has no effect on
the disk or the network, because both check that the process is alive.

A process that uses CPU time is busy until that time has passed. Its timers and messages then wait in a queue, as they
do on a real event loop.
"""

import asyncio
import contextvars
import heapq
import math
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Self

from gossiper.testing.virtual_loop import VirtualEventLoop

_PROCESS: Final[contextvars.ContextVar[Process | None]] = contextvars.ContextVar("process", default=None)
#: The time allowed for a cancelled task to finish. Taking longer is a bug.
_CANCEL_TIMEOUT_SECONDS: Final = 300.0


def get_current_process() -> Process | None:
    """Return the process whose code is currently running, if any."""
    return _PROCESS.get()


class KilledError(Exception):
    """The process was killed before the operation finished. Any error that the operation raised is discarded."""


@dataclass(slots=True)
class Cpu:
    """The processor of a machine, which is divided evenly among its busy processes."""

    cores: float = math.inf
    busy_count: int = 0


class Process:
    """One run of a node, from start to exit.

    Args:
        name: A human-readable name.
        thread_seconds: A function that returns the virtual duration of the next thread job, in seconds.
    """

    def __init__(self, name: str, thread_seconds: Callable[[], float]) -> None:
        self.name = name
        self.thread_seconds = thread_seconds
        self.alive = True
        self.cpu = Cpu()
        self.cores = 1.0
        """The share of a core that this process can use at most."""
        self.busy_until = -math.inf
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.jobs: dict[asyncio.Future[Any], None] = {}
        self._context = contextvars.copy_context()
        self._context.run(_PROCESS.set, self)

    def spawn[T](self, coroutine: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Run a coroutine as a task of this process."""
        return asyncio.get_running_loop().create_task(coroutine, name=name, context=self._context.copy())

    async def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine as a task of this process and return its result. Cancelling the caller cancels the task.

        Raises:
            KilledError: If the process exited in the meantime.
        """
        task = self.spawn(coroutine)
        caller_task = asyncio.current_task()
        try:
            return await task
        except Exception, asyncio.CancelledError:
            if self.alive or (caller_task is not None and caller_task.cancelling()):
                raise
            raise KilledError(self.name) from None
        finally:
            if not task.done():
                task.cancel()

    def call_soon(self, callback: Callable[[], None], *, cpu_seconds: float) -> None:
        """Run ``callback`` after the work that this process has queued, and charge it ``cpu_seconds``."""

        def run() -> None:
            self.use_cpu(cpu_seconds)
            callback()

        _get_loop().call_soon(run, context=self._context.copy())

    def use_cpu(self, cpu_seconds: float) -> float:
        """Keep this process busy with ``cpu_seconds`` of work, and return the seconds until that is done."""
        return _get_loop().use_cpu(self, cpu_seconds)

    def kill(self, rng: Random, *, lose_writes: bool) -> None:
        """Kill the process, so that it runs no further thread jobs and can no longer use the disk or the network.

        Args:
            rng: The generator that decides how many of the pending thread jobs still complete.
            lose_writes: Whether to drop all pending jobs, as in a power failure.
        """
        loop = _get_loop()
        loop.resume(self)
        pending_jobs = [job for job in self.jobs if not job.done()]
        completed_count = 0 if lose_writes else rng.randint(0, len(pending_jobs))
        for job in pending_jobs[:completed_count]:
            loop.finish_job(job)
        self.alive = False
        for job in pending_jobs[completed_count:]:
            loop.drop_job(job)

    async def cancel_tasks(self) -> None:
        """Cancel the remaining tasks and wait for them to finish."""
        current_task = asyncio.current_task()
        while tasks := [task for task in self.tasks if task is not current_task and not task.done()]:
            for task in tasks:
                task.cancel()
            _done, pending = await asyncio.wait(tasks, timeout=_CANCEL_TIMEOUT_SECONDS)
            if pending:
                names = ", ".join(sorted(task.get_name() for task in pending))
                raise AssertionError(f"{self.name}: tasks still running after cancellation: {names}")

    def pause(self) -> None:
        """Suspend all tasks and timers of this process until :meth:`resume` is called, as SIGSTOP does."""
        _get_loop().pause(self)

    def resume(self) -> None:
        """Resume the process, and run the callbacks that became due while it was paused."""
        _get_loop().resume(self)


class ProcessLoop(VirtualEventLoop):
    """A virtual-time event loop that tracks which process each task belongs to."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._paused: dict[Process, deque[asyncio.Handle]] = {}
        """The deferred callbacks of each paused or busy process."""

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Create a task and register it with its process."""
        task = super().create_task(coro, **options)
        context: contextvars.Context | None = options.get("context")
        process = _PROCESS.get() if context is None else context.get(_PROCESS)
        if process is not None:
            process.tasks[task] = None
            task.add_done_callback(lambda done: process.tasks.pop(done, None))
        return task

    def run_in_executor[*Ts, T](self, _executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Schedule a thread job whose virtual duration is determined by the current process."""
        process = _PROCESS.get()
        self.thread_seconds = 0.0 if process is None else process.thread_seconds()
        future = super().run_in_executor(_executor, func, *args)
        if process is not None:
            process.jobs[future] = None
            future.add_done_callback(lambda done: process.jobs.pop(done, None))
        return future

    def finish_job(self, future: asyncio.Future[Any]) -> None:
        """Run a pending thread job immediately."""
        job = self._jobs.get(future)
        if job is not None:
            job()

    def drop_job(self, future: asyncio.Future[Any]) -> None:
        """Cancel a pending thread job without running it."""
        self._jobs.pop(future, None)
        future.cancel()

    def pause(self, process: Process) -> None:
        """Start deferring the callbacks of ``process``."""
        self._paused.setdefault(process, deque())

    def resume(self, process: Process) -> None:
        """Schedule the deferred callbacks of ``process``, and stop deferring new ones."""
        self._ready.extend(self._paused.pop(process, ()))

    def use_cpu(self, process: Process, cpu_seconds: float) -> float:
        """Defer the callbacks of ``process`` while it works, and return the seconds until it is done."""
        if process not in self._paused:
            self.pause(process)
            process.cpu.busy_count += 1
            self.call_soon(self._continue, process, context=contextvars.Context())
        cores = min(process.cores, process.cpu.cores / max(1, process.cpu.busy_count))
        process.busy_until = max(process.busy_until, self.time()) + cpu_seconds / cores
        return process.busy_until - self.time()

    def _continue(self, process: Process) -> None:
        """Run the deferred callbacks of a process in order, until one of them makes it busy again."""
        queue = self._paused.get(process)
        while process.busy_until <= self.time() + self._clock_resolution:
            if not queue:
                self.resume(process)
                process.cpu.busy_count -= 1
                return
            if not (handle := queue.popleft()).cancelled():
                handle._run()
        self.call_at(process.busy_until, self._continue, process, context=contextvars.Context())

    def _process_events(self, event_list: list[Any]) -> None:
        """Defer the callbacks of paused processes. Each loop iteration calls this before it collects due timers."""
        if not self._paused:
            return
        scheduled: list[asyncio.TimerHandle] = self._scheduled  # type: ignore[attr-defined] # private in asyncio
        while scheduled and scheduled[0].when() < self.time() + self._clock_resolution:
            handle = heapq.heappop(scheduled)
            handle._scheduled = False  # type: ignore[attr-defined] # mirrors the base class
            self._ready.append(handle)
        ready = list(self._ready)
        self._ready.clear()
        for callback in ready:
            context: contextvars.Context = callback._context  # type: ignore[attr-defined] # no public accessor
            queue = self._paused.get(context.get(_PROCESS), self._ready)  # type: ignore[arg-type] # may be None
            queue.append(callback)


class ProcessRunner:
    """A context manager that runs a coroutine on a :class:`ProcessLoop`."""

    def __init__(self, *, limit_seconds: float) -> None:
        self.loop = ProcessLoop(limit_seconds=limit_seconds)
        self._runner = asyncio.Runner(loop_factory=lambda: self.loop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in list(self.loop._paused):
            self.loop.resume(process)
        # Repeat, because a fault task may restart the nodes that it stopped even while it is being cancelled.
        while tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self._runner.close()
        self.loop.close()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run ``coroutine`` to completion and return its result."""
        return self._runner.run(coroutine)


def _get_loop() -> ProcessLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, ProcessLoop)
    return loop
