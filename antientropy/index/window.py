"""Collects the chunks of one transfer, so that an application's store gets many rows in the order of their keys.

Rows arrive in token order. That is the order of a row store, which therefore gets each chunk immediately. For an
application's database it is random, and makes every commit rewrite pages all over an index. These rules hold:

1. A window is bounded in rows, in bytes and in age, so that it takes little memory and a throttled repair progresses.
2. The first window is one chunk. Each further one has as many rows as the store has been merging in a few seconds. A
   repair reports no progress while a window is merged, so with a larger window, a slow store would seem to hang.
3. A chunk that does not follow the previous one starts a new window, because ``merge`` must not get a key twice.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from antientropy.core.rows import RowBatch

#: A window ends with the chunk that reaches one of these limits. It then takes up to 50 MB while it is merged.
WINDOW_ROWS: Final = 65_536
WINDOW_BYTES: Final = 8 * 1024 * 1024
#: The age at which the next chunk ends a window, and the time that merging a window should take.
WINDOW_SECONDS: Final = 5.0


class RowWindow:
    """The rows that have been received but not stored. Call :meth:`flush` after the last chunk.

    Args:
        apply: A function that stores rows, and returns the number of those that changed the store.
        rows_max: The number of rows at which a window ends. With 0, each chunk is stored immediately.
    """

    def __init__(self, apply: Callable[[RowBatch], Awaitable[int]], rows_max: int) -> None:
        self._apply, self._rows_max = apply, rows_max
        self._clock = asyncio.get_running_loop().time
        self._chunks: list[RowBatch] = []
        self._free_rows = self._free_bytes = self._ends_at = 0.0  # The first chunk ends the first window.

    async def add(self, chunk: RowBatch) -> None:
        """Add one or more validated rows, and store the window if it is full."""
        if self._chunks and chunk.headers.tokens[0] <= self._chunks[-1].headers.tokens[-1]:
            await self.flush()
        self._chunks.append(chunk)
        self._free_rows -= len(chunk)
        self._free_bytes -= chunk.row_bytes
        if self._free_rows <= 0 or self._free_bytes <= 0 or self._clock() >= self._ends_at:
            await self.flush()

    async def flush(self) -> None:
        """Store the collected rows."""
        if not self._chunks:
            return
        rows, self._chunks, started_at = RowBatch.concatenate(self._chunks), [], self._clock()
        # Rows that the store already has, as in a repeated stream, do not show how fast it is.
        changed_count = await self._apply(rows)
        rows_per_second = changed_count / max(self._clock() - started_at, 0.001)
        self._free_rows = min(self._rows_max, rows_per_second * WINDOW_SECONDS)
        self._free_bytes, self._ends_at = WINDOW_BYTES, self._clock() + WINDOW_SECONDS
