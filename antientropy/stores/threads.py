"""The threads for work that may block for as long as a store does."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final

from antientropy.stores.base import RowStore
from peerkit.tasks import DaemonPool

#: The threads that run the application's functions. One that hangs must not keep its process from exiting.
application_threads: Final = DaemonPool("antientropy application")


async def in_thread[*Args, T](executor: Executor | None, function: Callable[[*Args], T], *arguments: *Args) -> T:
    """Run a blocking or CPU-bound function in ``executor`` and return its result."""
    return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)


async def run_blocking[Result](function: Callable[..., Result], *arguments: object) -> Result:
    """Return the result of ``function``, which may block for as long as the application's store does."""

    def call() -> Result:
        try:
            return function(*arguments)
        except (StopIteration, SystemExit) as error:  # The first cannot be awaited, and the second would end the loop.
            raise RuntimeError(repr(error)) from error

    return await asyncio.get_running_loop().run_in_executor(application_threads, call)


async def start_store(store: RowStore, cluster_name: str) -> None:
    """Claim and load a store whose first use would otherwise block the event loop. This is idempotent."""
    if store.has_blocking_reads:
        store.use_running_loop()
        await run_blocking(store.claim, cluster_name)
        await run_blocking(lambda: store.row_count)
