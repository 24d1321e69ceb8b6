"""Runs the application's event callbacks, and its jobs that must run on the leader of a role.

None of this runs on the protocol thread. ``Gossiper`` gives each job a thread, and ``AsyncGossiper`` gives it a task on
the application's event loop. A job never overlaps with itself in one process.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from gossiper.core.effects import CandidacyRequested, JobCompleted
from gossiper.core.events import LeaderChanged
from gossiper.core.leadership import RUN_AHEAD_MS_MAX
from gossiper.core.roles import ROLE_SYNTAX, is_valid_role
from gossiper.errors import LifecycleError, NotRunningError
from gossiper.limits import ROLES_PER_MEMBER_MAX
from gossiper.member.arguments import check_number, check_seconds
from gossiper.member.protocol_loop import ProtocolLoop, check_not_forked
from gossiper.member.runner import ProtocolRunner
from gossiper.member.subscriptions import Subscription
from peerkit.log_queue import deferred_logging
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The delay before a function of ``run_while_leader`` is called again after it raised an exception.
RETRY_SECONDS: Final = 1.0
#: The shortest and the longest period of a job.
PERIOD_SECONDS_MIN: Final = 0.01
PERIOD_SECONDS_MAX: Final = 366 * 86_400
#: The longest time for which a periodic job sleeps without reading the wall clock, which may be adjusted.
_CLOCK_CHECK_SECONDS: Final = 5.0
#: How long a stopping member waits for a task to handle its cancellation.
_CANCELLATION_SECONDS: Final = 0.1


class Tenure:
    """One uninterrupted period in which this member leads a role.

    Attributes:
        role: The name of the role.
        token: The fencing token. Pass it to every write, so that the store can reject the writes of an earlier leader.
    """

    def __init__(self, role: str, token: int) -> None:
        self.role: Final = role
        self.token: Final = token
        self._is_active = True
        self._gate = threading.Lock()
        """Locked until the tenure ends. Setting an ``Event`` would make the protocol thread wait for a lock."""
        self._gate.acquire()

    def __repr__(self) -> str:
        return f"<Tenure {self.role!r} token={self.token}{'' if self.is_active else ' ended'}>"

    @property
    def is_active(self) -> bool:
        """True if this member still leads, as far as it knows. Only the store can be certain."""
        return self._is_active

    def sleep(self, seconds: float) -> bool:
        """Block the current thread for ``seconds``, or until the tenure ends. With asyncio, use ``asyncio.sleep``.

        Args:
            seconds: The maximum time to wait, in seconds.

        Returns:
            True if the tenure is still active.

        Raises:
            TypeError: ``seconds`` is not a number.
            ValueError: ``seconds`` is negative or NaN.
        """
        seconds = check_seconds("seconds", seconds)
        if self._is_active and self._gate.acquire(timeout=seconds):
            self._end()  # this wakes the next sleeper
        return self._is_active

    def _end(self) -> None:
        self._is_active = False
        with suppress(RuntimeError):  # it has already ended
            self._gate.release()


@dataclass(frozen=True, slots=True, eq=False)
class _Job:
    function: Callable[[Any], Any]
    role: str | None = None
    """The role on whose leader the function runs, or None for an event callback."""
    period_seconds: float | None = None

    @property
    def name(self) -> str:
        return "event callback" if self.role is None else f"job {self.role!r}"


_current_job: Final[ContextVar[_Job]] = ContextVar("current_job")


class _TenureTracker:
    """Follows the local tenures of one role. The runner calls :meth:`put` as it does for a subscription."""

    def __init__(self, role: str) -> None:
        self._role = role
        self._tenure: Tenure | None = None
        self.changes: Final = Subscription()
        """An item for each change of the tenure. It is closed when the member stops."""

    @property
    def tenure(self) -> Tenure | None:
        """The active tenure, or None if this member does not lead."""
        return self._tenure if self._tenure is not None and not self.changes.is_closed else None

    def put(self, event: object) -> None:
        """End or begin a tenure if ``event`` changes the leader of the role."""
        if isinstance(event, LeaderChanged) and event.role == self._role and not self.changes.is_closed:
            self._end_tenure()
            is_local = event.leader is not None and event.leader.is_local
            self._tenure = Tenure(event.role, event.leader.token) if event.leader and is_local else None
            self.changes.put(event)

    def close(self) -> None:
        """End the tenure, and begin no further one."""
        self.changes.close()
        self._end_tenure()

    def _end_tenure(self) -> None:
        if self._tenure is not None:
            self._tenure._end()  # noqa: SLF001 - Applications must not end a tenure.


class _Jobs:
    """The jobs of one member, which can be added before or after it starts."""

    is_async: bool

    def __init__(self, runner: ProtocolRunner, loop: ProtocolLoop, subscribe: Callable[[], Subscription]) -> None:
        self._runner, self._loop, self._subscribe = runner, loop, subscribe
        self._lock = threading.RLock()
        self._jobs: list[_Job] = []
        self._sources: list[Subscription | _TenureTracker] = []
        self._is_started = self._is_stopped = False
        self._runs: dict[_Job, int] = {}
        """The Unix time in milliseconds at which each periodic run that is in progress began."""

    def add_callback(self, callback: Callable[[Any], Any]) -> None:
        """Call ``callback`` for every event."""
        self._check_function("callback", callback, may_be_plain=True)
        self._add(_Job(callback))

    def add_leader_job(self, role: str, function: Callable[[Any], Any], period_seconds: float | None = None) -> None:
        """Run ``function`` on the leader of ``role``, periodically or else once per tenure."""
        check_role(role)
        self._check_function("function", function, may_be_plain=False)
        self._add(_Job(function, role, period_seconds))

    def _check_function(self, argument: str, function: Callable[[Any], Any], *, may_be_plain: bool) -> None:
        """Check that ``function`` would really run when it is called with one argument.

        Raises:
            TypeError: It is not callable in this way.
        """
        if not callable(function):
            raise TypeError(f"{argument} must be callable, got {type(function).__name__}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{argument} must not be a generator function, whose body would never run")
        is_coroutine_function = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
            type(function).__call__
        )
        if is_coroutine_function and not self.is_async:
            raise TypeError(f"{argument} is a coroutine function, which Gossiper cannot await; use AsyncGossiper")
        if self.is_async and not (is_coroutine_function or may_be_plain):
            raise TypeError(f"{argument} must be a coroutine function; wrap blocking code with asyncio.to_thread")
        try:
            with suppress(ValueError):  # Some built-in functions have no signature.
                inspect.signature(function).bind(None)
        except TypeError as error:
            raise TypeError(f"{argument} must accept exactly one argument: {error}") from None

    def _add(self, job: _Job) -> None:
        """Register a job, and start it if the member is running.

        Raises:
            NotRunningError: The member has stopped.
            LifecycleError: The role already has a job, or there are too many roles.
        """
        with self._lock:
            roles = [other.role for other in self._jobs if other.role is not None]
            if self._is_stopped or (self._is_started and not self._runner.running):
                raise NotRunningError("the gossiper has stopped")
            if job.role in roles:
                raise LifecycleError(
                    f"the role {job.role!r} already has a job on this member; give each job its own role"
                )
            if job.role is not None and len(roles) >= ROLES_PER_MEMBER_MAX:
                raise LifecycleError(f"a member can have jobs for at most {ROLES_PER_MEMBER_MAX} roles")
            if self._is_started:
                check_not_forked()
                self._start_job(job)
            self._jobs.append(job)

    def start(self) -> None:
        """Start the jobs that were added before the member started."""
        with self._lock, suppress(NotRunningError):  # The member may already be stopping.
            self._is_started = True
            for job in self._jobs if not self._is_stopped else ():
                self._start_job(job)

    def _start_job(self, job: _Job) -> None:
        source = self._subscribe() if job.role is None else self._loop.call(self._track, job.role)
        self._sources.append(source)
        self._spawn(job, source)

    def _track(self, role: str) -> _TenureTracker:
        """Become a candidate for ``role``, and follow its tenures. This runs on the protocol loop."""
        runner, tracker = self._runner, _TenureTracker(role)
        runner.execute(CandidacyRequested(role))
        tracker.put(LeaderChanged(role, runner.engine.leadership.leaders.get(role)))
        runner.subscribe(tracker)
        return tracker

    def _spawn(self, job: _Job, source: Subscription | _TenureTracker) -> None:
        raise NotImplementedError

    def _end_tenures(self) -> None:
        # A job that stops its own member cannot return before the handover, and every successor would repeat it.
        if (job := _current_job.get(None)) in self._runs:
            self._record_run(job, self._runs[job])
        with self._lock:
            self._is_stopped = True
            for source in self._sources:
                if isinstance(source, _TenureTracker):
                    source.close()

    def _find_delay(self, job: _Job) -> tuple[float, int]:
        """Return the seconds until a periodic job is due, and the current Unix time in milliseconds.

        A job is due once in each period of the wall clock, unless this or an earlier leader has run it in that period.
        """
        now_ms, period_ms = self._runner.clock().wall_ms, 1000 * (job.period_seconds or 0.0)
        last_run_ms = self._runner.engine.leadership.job_runs.get(job.role or "", 0)
        # A run that is far in the future means that a clock is wrong, or was set back.
        if now_ms // period_ms > last_run_ms // period_ms or last_run_ms - now_ms > min(period_ms, RUN_AHEAD_MS_MAX):
            return 0.0, now_ms
        return min(_CLOCK_CHECK_SECONDS, ((last_run_ms // period_ms + 1) * period_ms - now_ms + 1) / 1000), now_ms

    @contextmanager
    def _track_run(self, job: _Job, wall_ms: int) -> Iterator[None]:
        """Record a periodic run when it ends, unless it is cancelled."""
        self._runs[job] = wall_ms
        try:
            yield
        finally:
            del self._runs[job]
        self._record_run(job, wall_ms)

    def _record_run(self, job: _Job, wall_ms: int) -> None:
        self._loop.call(self._runner.dispatch, JobCompleted(job.role or "", wall_ms))

    def _report_failure(self, job: _Job, error: BaseException) -> None:
        self._runner.metrics.increment("gossiper_job_failures_total")
        with deferred_logging():
            logger.error("the %s raised an exception", job.name, exc_info=error)


class ThreadJobs(_Jobs):
    """Runs each job in a daemon thread."""

    is_async = False

    def __init__(self, runner: ProtocolRunner, loop: ProtocolLoop, subscribe: Callable[[], Subscription]) -> None:
        super().__init__(runner, loop, subscribe)
        self._threads: dict[threading.Thread, _Job] = {}

    def _spawn(self, job: _Job, source: Subscription | _TenureTracker) -> None:
        run = self._run_callback if job.role is None else self._run_leader_job
        thread = threading.Thread(target=run, args=(job, source), name=f"gossiper {job.name}", daemon=True)
        thread.start()
        self._threads[thread] = job

    def _call(self, job: _Job, argument: object) -> bool:
        _current_job.set(job)
        try:
            if inspect.iscoroutine(result := job.function(argument)):
                result.close()
                raise TypeError("it returned a coroutine, which Gossiper cannot await; use AsyncGossiper")  # noqa: TRY301
        except BaseException as error:  # noqa: BLE001 - Even SystemExit must not leave a leader that does nothing.
            self._report_failure(job, error)
            return False
        return True

    def _run_callback(self, job: _Job, subscription: Subscription) -> None:
        for event in subscription:
            self._call(job, event)

    def _run_leader_job(self, job: _Job, tracker: _TenureTracker) -> None:
        served = None
        for _ in tracker.changes:
            if (tenure := tracker.tenure) is None or tenure is served:
                continue
            served = tenure
            while tenure.is_active:
                if job.period_seconds is None:
                    if self._call(job, tenure):
                        break
                    tenure.sleep(RETRY_SECONDS)
                    continue
                delay_seconds, now_ms = self._find_delay(job)
                if delay_seconds:
                    tenure.sleep(delay_seconds)
                else:
                    with self._track_run(job, now_ms):
                        self._call(job, tenure.token)

    def end_leader_jobs(self) -> None:
        """End the tenures, and give the running jobs the grace period to finish before a successor takes over."""
        self._end_tenures()
        self._join([thread for thread, job in self._threads.items() if job.role is not None])

    def finish_callbacks(self) -> None:
        """Give the callbacks of a stopped member the grace period to handle the remaining events."""
        self._join([thread for thread, job in self._threads.items() if job.role is None])

    def _join(self, threads: list[threading.Thread]) -> None:
        deadline = time.monotonic() + self._runner.config.shutdown_grace_seconds
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))
                if thread.is_alive() and self._threads.pop(thread, None) is not None:
                    with deferred_logging():
                        logger.warning("the thread %r is still running after shutdown_grace_seconds", thread.name)


class TaskJobs(_Jobs):
    """Runs each job in a task on the event loop on which the member was started."""

    is_async = True

    def __init__(self, runner: ProtocolRunner, loop: ProtocolLoop, subscribe: Callable[[], Subscription]) -> None:
        super().__init__(runner, loop, subscribe)
        self._tasks: dict[asyncio.Task[None], _Job] = {}
        self._stopping_job: _Job | None = None
        """The job that called ``stop``, which must neither be waited for nor be cancelled."""
        self._application_loop: asyncio.AbstractEventLoop

    def start(self) -> None:
        """Start the jobs that were added before the member started, on the running event loop."""
        self._application_loop = asyncio.get_running_loop()
        super().start()

    def _spawn(self, job: _Job, source: Subscription | _TenureTracker) -> None:
        def create_task() -> None:
            work = (
                self._run_leader_job(job, source)
                if isinstance(source, _TenureTracker)
                else self._run_callback(job, source)
            )
            self._tasks[asyncio.create_task(work, name=f"gossiper {job.name}")] = job

        self._application_loop.call_soon_threadsafe(create_task)

    async def _call(self, job: _Job, argument: object) -> bool:
        _current_job.set(job)
        try:
            if isinstance(result := job.function(argument), Awaitable):
                await result
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - The job must run again.
            # A cancellation that comes from something that the function awaited is a failure of the function.
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise asyncio.CancelledError from None
            self._report_failure(job, error)
            return False
        return True

    async def _run_callback(self, job: _Job, subscription: Subscription) -> None:
        async for event in subscription:
            await self._call(job, event)

    async def _run_leader_job(self, job: _Job, tracker: _TenureTracker) -> None:
        served, work = None, set[asyncio.Task[None]]()
        try:
            async for _ in tracker.changes:
                if tracker.tenure is served or tracker.changes.is_closed:
                    continue
                await _cancel(work)
                served = tracker.tenure
                work = set() if served is None else {asyncio.create_task(self._serve(job, served))}
            # The member is stopping, and cancels this task after the grace period.
            if work and (job in self._runs or job is self._stopping_job):
                await asyncio.wait(work)
        finally:
            await _cancel(work)

    async def _serve(self, job: _Job, tenure: Tenure) -> None:
        while tenure.is_active:
            if job.period_seconds is None:
                if await self._call(job, tenure):
                    return
                await asyncio.sleep(RETRY_SECONDS)
                continue
            delay_seconds, now_ms = self._find_delay(job)
            if not delay_seconds:
                with self._track_run(job, now_ms):
                    await self._call(job, tenure.token)
            await asyncio.sleep(delay_seconds)

    async def end_leader_jobs(self) -> None:
        """End the tenures, and give the running jobs the grace period to finish before a successor takes over."""
        self._stopping_job = self._stopping_job or _current_job.get(None)
        self._end_tenures()
        await self._wait([task for task, job in self._tasks.items() if job.role is not None])

    async def finish_callbacks(self) -> None:
        """Give the callbacks of a stopped member the grace period to handle the remaining events."""
        await self._wait([task for task, job in self._tasks.items() if job.role is None])

    async def _wait(self, tasks: list[asyncio.Task[None]]) -> None:
        loop = asyncio.get_running_loop()
        others = [task for task in tasks if self._tasks[task] is not self._stopping_job]
        if others := [task for task in others if task.get_loop() is loop and not task.done()]:
            _, pending = await asyncio.wait(others, timeout=self._runner.config.shutdown_grace_seconds)
            for task in pending:
                with deferred_logging():
                    logger.warning("the task %r is still running after shutdown_grace_seconds", task.get_name())
                task.cancel()
            if pending:
                await asyncio.wait(pending, timeout=_CANCELLATION_SECONDS)


async def _cancel(tasks: set[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)


def check_role(role: str) -> None:
    """Check the name of a role.

    Raises:
        TypeError: ``role`` is not a string.
        ValueError: ``role`` is empty, too long or not printable.
    """
    if not isinstance(role, str):
        raise TypeError(f"role must be a str, got {type(role).__name__}")
    if not is_valid_role(role):
        raise ValueError(f"role must be {ROLE_SYNTAX}, got {role!r}")


def check_period(interval_seconds: float) -> float:
    """Return ``interval_seconds`` if it is a valid period for a job.

    Raises:
        TypeError: It is not a number.
        ValueError: It is out of range.
    """
    if not PERIOD_SECONDS_MIN <= check_number("interval_seconds", interval_seconds) <= PERIOD_SECONDS_MAX:
        raise ValueError(
            f"interval_seconds must be between {PERIOD_SECONDS_MIN} and {PERIOD_SECONDS_MAX}, got {interval_seconds}"
        )
    return float(interval_seconds)
