"""Decides how long ``start()`` blocks. A peer that is missing or slow must not keep the application from starting."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

#: The time without progress after which a start continues in the background.
STALL_SECONDS_MAX: Final = 2.0
#: The time after which it does so in any case. Gunicorn kills a worker that has not booted in 30 seconds.
START_SECONDS_MAX: Final = 10.0


class StartupProgress:
    """The progress of a start that begins now, on the running event loop."""

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._progressed_at = self._clock()
        self._changed = asyncio.Event()

    def record(self) -> None:
        """Record progress. This is thread-safe."""
        self._progressed_at = self._clock()

    def notify(self) -> None:
        """Let the waiting tasks check their conditions."""
        self._changed.set()
        self._changed.clear()

    async def wait(self, is_done: Callable[[], bool]) -> None:
        """Wait until ``is_done`` returns True."""
        while not is_done():
            await self._changed.wait()

    async def wait_while_progressing(
        self, is_done: Callable[[], bool], stall_seconds: float, seconds_max: float
    ) -> None:
        """Wait for ``is_done``, until ``stall_seconds`` after the last progress or ``seconds_max`` after the start."""
        expired_at = self._started_at
        while not is_done():
            deadline = min(self._progressed_at + stall_seconds, self._started_at + seconds_max)
            if deadline <= expired_at:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self.wait(is_done)
            expired_at = deadline
