"""Holds repair back to a limit of bytes per second.

Every message of a repair is paid for with :meth:`Throttle.spend` before it is sent, or before its rows are stored. The
application's own writes need no limit: rows of a repair are written in short transactions that give way to them, see
:mod:`antientropy.stores.write_lock`.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from typing import Final

from antientropy.errors import RepairRequestError
from antientropy.metrics import RepairMetrics

#: Another limit holds within this time for those who wait, too.
LOOK_SECONDS: Final = 1.0
#: So much of the limit may pass at once; most timers are late by a millisecond.
BURST_SECONDS: Final = 0.1
#: Sums of floats do not come out even.
_WAIT_SECONDS_MIN: Final = 1e-6


@dataclass(frozen=True, slots=True)
class ThrottleStatus:
    """As ``nodetool repair_admin throttle`` shows it."""

    bytes_per_second: float | None
    """None: no limit."""


class Throttle:
    """One for a node, shared by all its repairs. For one event loop; not thread-safe.

    Args:
        bytes_per_second: The limit; None: there is none.
        metrics: Counts what passes, and how long that waits.
    """

    def __init__(self, bytes_per_second: float | None = None, *, metrics: RepairMetrics | None = None) -> None:
        self.update(bytes_per_second)
        self._metrics = RepairMetrics() if metrics is None else metrics
        self._line = asyncio.Lock()
        self._unpaid_bytes = 0.0
        """What has passed and is not covered by the limit yet."""
        self._paid_at = 0.0

    def update(self, bytes_per_second: float | None) -> None:
        """Set another limit, also for those who wait; None: no limit.

        Raises:
            RepairRequestError: it is not above 0; nothing has changed.
        """
        if bytes_per_second is not None and not (math.isfinite(bytes_per_second) and bytes_per_second > 0):
            raise RepairRequestError(f"bytes_per_second is {bytes_per_second:g}; a number above 0 is needed")
        self._limit = bytes_per_second

    def status(self) -> ThrottleStatus:
        """Tell the limit."""
        return ThrottleStatus(self._limit)

    async def spend(self, size: int) -> None:
        """Wait until a message of ``size`` bytes may pass. Who comes first passes first."""
        async with self._line:
            begun = self._now()
            while (wait := self._wait_seconds()) > _WAIT_SECONDS_MIN:  # noqa: ASYNC110 - it waits for the time
                await asyncio.sleep(min(wait, LOOK_SECONDS))
            self._unpaid_bytes += size
        self._metrics.increment("antientropy_throttled_bytes_total", size)
        self._metrics.increment("antientropy_throttle_wait_seconds_total", self._now() - begun)

    def _wait_seconds(self) -> float:
        """How much longer the next message has to wait."""
        now = self._now()
        elapsed, self._paid_at = now - self._paid_at, now
        if self._limit is None:
            self._unpaid_bytes = 0.0
            return 0.0
        self._unpaid_bytes = max(0.0, self._unpaid_bytes - elapsed * self._limit)
        return self._unpaid_bytes / self._limit - BURST_SECONDS

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()
