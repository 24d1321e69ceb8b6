"""Limits the bandwidth that repair uses.

Repair messages pass through :meth:`Throttle.acquire` before they are sent or before their rows are stored. The
application's own writes are not throttled. Repair does not starve those writes, because it stores its rows in short
transactions that yield to them.
"""

import asyncio
import math
from typing import Final

from antientropy.errors import RepairRequestError
from antientropy.repair.metrics import RepairMetrics

#: The maximum time that a waiting caller sleeps before it checks whether the limit has changed.
POLL_INTERVAL_SECONDS: Final = 1.0
#: The allowed burst, in seconds of traffic at the limit. It compensates for timers that fire a millisecond late.
BURST_SECONDS: Final = 0.1
#: Waits shorter than this are floating-point rounding errors and are skipped.
_WAIT_SECONDS_MIN: Final = 1e-6


class Throttle:
    """A bandwidth limiter that all repairs of a node share.

    Use it from a single event loop. It is not thread-safe.

    Args:
        bytes_per_second: The limit, or None for no limit.
        metrics: The metrics that count the throttled bytes and the time spent waiting. If None, a new instance is used.

    Raises:
        RepairRequestError: The limit is not a finite number greater than 0.
    """

    def __init__(self, bytes_per_second: float | None = None, *, metrics: RepairMetrics | None = None) -> None:
        self.set_limit(bytes_per_second)
        self._metrics = RepairMetrics() if metrics is None else metrics
        self._lock = asyncio.Lock()
        self._backlog_bytes = 0.0
        """The level of the leaky bucket: the bytes that were admitted and have not drained yet."""
        self._updated_at = 0.0

    def set_limit(self, bytes_per_second: float | None) -> None:
        """Change the limit. The change also applies to callers that are already waiting.

        Args:
            bytes_per_second: The new limit, or None for no limit.

        Raises:
            RepairRequestError: The limit is not a finite number greater than 0. The old limit stays in effect.
        """
        if bytes_per_second is not None and not (math.isfinite(bytes_per_second) and bytes_per_second > 0):
            raise RepairRequestError(
                f"bytes_per_second must be a finite number greater than 0, got {bytes_per_second:g}"
            )
        self._bytes_per_second = bytes_per_second

    @property
    def bytes_per_second(self) -> float | None:
        """The current limit, or None if there is no limit."""
        return self._bytes_per_second

    async def acquire(self, size_bytes: int) -> None:
        """Wait until a message may be sent. Callers are served in FIFO order.

        Args:
            size_bytes: The size of the message.
        """
        async with self._lock:
            started_at = self._now()
            while (wait_seconds := self._compute_wait_seconds()) > _WAIT_SECONDS_MIN:  # noqa: ASYNC110 - waits for time, not an event
                await asyncio.sleep(min(wait_seconds, POLL_INTERVAL_SECONDS))
            self._backlog_bytes += size_bytes
        self._metrics.increment("antientropy_throttled_bytes_total", size_bytes)
        self._metrics.increment("antientropy_throttle_wait_seconds_total", self._now() - started_at)

    def _compute_wait_seconds(self) -> float:
        """Reduce the backlog according to the elapsed time, and return how long the next message must wait."""
        now = self._now()
        elapsed_seconds, self._updated_at = now - self._updated_at, now
        if self._bytes_per_second is None:
            self._backlog_bytes = 0.0
            return 0.0
        self._backlog_bytes = max(0.0, self._backlog_bytes - elapsed_seconds * self._bytes_per_second)
        return self._backlog_bytes / self._bytes_per_second - BURST_SECONDS

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()
