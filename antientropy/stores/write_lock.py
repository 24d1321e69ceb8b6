"""Who may write next, in a store that takes one write transaction at a time.

Rows of a repair are written in short transactions. A write of the application waits for the one that is under way at
most, then it is its turn; so does the repair.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

Row = TypeVar("Row")

#: How long a transaction takes rows of a repair: about as long as a disk takes to commit them.
TURN_SECONDS: Final = 0.01
#: Deletions and damaged rows in one transaction: less than ``TURN_SECONDS``.
ROWS_PER_TURN: Final = 256


class WriteTurns:
    """Takes the write lock of a store in turns.

    A thread that has just released a lock would mostly get it again before those that wait for it. Here it has to pass
    a gate first, which whoever waits for the lock keeps closed.
    """

    def __init__(self, write_lock: threading.RLock) -> None:
        self._write_lock = write_lock
        self._gate = threading.Lock()

    @contextmanager
    def take(self) -> Iterator[None]:
        """Hold the write lock for one transaction. Not for a thread that holds it already."""
        with self._gate:
            self._write_lock.acquire()
        try:
            yield
        finally:
            self._write_lock.release()

    def write(self, rows: Sequence[Row], commit: Callable[[Iterator[Row]], int]) -> int:
        """Write rows of a repair in as many turns as it takes; returns the sum of what ``commit`` returns.

        ``commit`` writes the rows that it is given in one transaction. It may leave all of them for the next turn.
        """
        taken = applied = 0

        def some() -> Iterator[Row]:
            nonlocal taken
            ends_at = time.monotonic() + TURN_SECONDS
            while taken < len(rows) and time.monotonic() < ends_at:
                taken += 1
                yield rows[taken - 1]

        while taken < len(rows):
            with self.take():
                applied += commit(some())
        return applied
