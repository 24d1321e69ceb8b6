"""Tools that place a concurrent actor at an exact point of an operation: a call to a method of the test's choice."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import ExitStack, contextmanager
from functools import partial
from queue import SimpleQueue
from typing import Any, Self
from unittest.mock import patch

from peerkit.tasks import DaemonPool

#: The time after which a thread that has not finished is taken to wait for a lock. On a slow machine, a test may then
#: miss a defect, but it never fails without one.
_BLOCKED_SECONDS = 0.1
#: The deadline for something that must happen. Only failing tests reach it.
_WAIT_SECONDS_MAX = 60.0


def _start_thread(function: Callable[[], Any]) -> Future[Any]:
    outcome: Future[Any] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001 - passed to the test through the future
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


@contextmanager
def interleave(owner: object, method: str, rival: Callable[[], object], *, after: bool = False) -> Iterator[None]:
    """Run ``rival`` in another thread just before the first call of ``owner.method``, or just ``after`` it.

    The calling thread continues once the rival has finished or is blocked. The block ends when the rival has finished.
    """
    original = getattr(owner, method)
    is_first = threading.Lock()
    outcomes: list[Future[Any]] = []

    def run_rival() -> None:
        finished = threading.Event()
        outcomes.append(_start_thread(rival))
        outcomes[0].add_done_callback(lambda _: finished.set())
        finished.wait(_BLOCKED_SECONDS)

    def call(*arguments: Any, **options: Any) -> Any:
        if not is_first.acquire(blocking=False):
            return original(*arguments, **options)
        if not after:
            run_rival()
        result = original(*arguments, **options)
        if after:
            run_rival()
        return result

    with patch.object(owner, method, call):
        yield
        assert outcomes, f"{method} was never called"
        outcomes[0].result(_WAIT_SECONDS_MAX)


class Gate:
    """A context manager that holds calls of ``owner.method`` in their worker threads, while virtual time goes on.

    Only one thread runs at any time, so a test stays deterministic. Jobs that are submitted to the executor of a held
    call wait for it, as they do in an executor with one thread. When the block ends, all calls continue.

    Args:
        when: A predicate on the arguments that selects the calls to hold.
    """

    def __init__(self, owner: object, method: str, when: Callable[..., object] = lambda *_: True) -> None:
        self._owner, self._method, self._when = owner, method, when
        self._original = getattr(owner, method)
        self._patches = ExitStack()
        self._is_open = False
        self._pauses = SimpleQueue[threading.Event | None]()
        """An item whenever the running job stops: the event for which it waits, or None if it has finished."""
        self._held: deque[asyncio.Event] = deque()
        self._executor_locks: dict[Executor | None, asyncio.Lock] = {}

    def __enter__(self) -> Self:
        self._patches.enter_context(patch.object(self._owner, self._method, self._call))
        self._patches.enter_context(patch.object(asyncio.get_running_loop(), "run_in_executor", self._submit))
        return self

    def __exit__(self, *_error: object) -> None:
        self._is_open = True
        self._patches.close()
        while self._held:
            self.let_one_pass()

    async def wait_for_call(self) -> None:
        """Wait until a call is being held."""
        async with asyncio.timeout(_WAIT_SECONDS_MAX):
            while not self._held:
                await asyncio.sleep(0.05)

    def let_one_pass(self) -> None:
        """Let the call continue that has been held for the longest time."""
        self._held.popleft().set()

    def _call(self, *arguments: Any, **options: Any) -> Any:
        if not self._is_open and self._when(*arguments):
            self._pauses.put(resumed := threading.Event())
            assert resumed.wait(_WAIT_SECONDS_MAX)
        return self._original(*arguments, **options)

    def _submit(self, executor: Executor | None, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        # A thread keeps running when the task that awaits it is cancelled.
        return asyncio.shield(self._run_job(executor, partial(function, *arguments)))

    async def _run_job(self, executor: Executor | None, job: Callable[[], Any]) -> Any:
        has_many_threads = executor is None or isinstance(executor, DaemonPool)
        async with asyncio.Lock() if has_many_threads else self._executor_locks.setdefault(executor, asyncio.Lock()):
            outcome = _start_thread(job)
            outcome.add_done_callback(lambda _: self._pauses.put(None))
            while (resumed := self._pauses.get(timeout=_WAIT_SECONDS_MAX)) is not None:
                self._held.append(released := asyncio.Event())
                await released.wait()
                resumed.set()
            return outcome.result()
