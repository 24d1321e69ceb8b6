"""The thread for a replica's long-running work."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from antientropy.stores.threads import application_threads


class Worker(ThreadPoolExecutor):
    """Runs one job at a time, also after the main thread has ended, when Python shuts down all thread pools.

    A ``WorkerPool`` would then run the job in its caller, which may hold a lock that it needs, or be an event loop.
    """

    def __init__(self, thread_name: str) -> None:
        super().__init__(1, thread_name)
        self._job_lock, self._is_closed = threading.RLock(), False

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        """Schedule ``function``, or raise ``RuntimeError`` after :meth:`shutdown`."""

        def run() -> T:
            with self._job_lock:
                return function(*args, **options)

        try:
            return super().submit(run)
        except RuntimeError:
            if self._is_closed:
                raise
            return application_threads.submit(run)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no further job, and wait for the running one."""
        self._is_closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)
        with self._job_lock:
            pass


async def wait_for_build(build: Future[None], timeout_seconds: float) -> bool:
    """Return whether ``build`` has completed in time, or raise its error. It continues for its other waiters."""
    future = asyncio.wrap_future(build)
    future.add_done_callback(lambda _: future.cancelled() or future.exception())  # asyncio would log a late failure.
    if not (await asyncio.wait({future}, timeout=timeout_seconds))[0]:
        return False
    future.result()
    return True
