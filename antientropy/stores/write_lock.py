"""Fair scheduling of writers for a store that allows only one write transaction at a time.

Repair writes its rows in short transactions. Application writes and repair writes take turns, so that each waits only
for the transaction in progress.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

Row = TypeVar("Row")

#: The time limit for adding repair rows to one transaction. It is roughly the duration of one commit to disk.
SLICE_SECONDS: Final = 0.01
#: The maximum number of rows purged or dropped in one transaction, which takes less than ``SLICE_SECONDS``.
ROWS_PER_SLICE: Final = 256


class FairWriteLock:
    """A wrapper that makes writers acquire a store's write lock fairly.

    A thread that has just released a plain lock usually reacquires it ahead of the waiting threads. To prevent this,
    every writer must first acquire a second lock (the gate), and holds it until it has acquired the write lock.
    """

    def __init__(self, write_lock: threading.RLock) -> None:
        self._write_lock = write_lock
        self._gate = threading.Lock()

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Hold the write lock for one transaction. The calling thread must not already hold it."""
        with self._gate:
            self._write_lock.acquire()
        try:
            yield
        finally:
            self._write_lock.release()

    def write(self, rows: Sequence[Row], commit: Callable[[Iterator[Row]], int]) -> int:
        """Write repair rows in time-limited transactions, releasing the lock between them.

        Args:
            rows: The rows to write.
            commit: A function that writes rows from an iterator in one transaction. Any rows that it does not consume
                are offered again in the next call.

        Returns:
            The sum of the values that `commit` returned.
        """
        consumed_count = applied_count = 0

        def next_slice() -> Iterator[Row]:
            nonlocal consumed_count
            deadline = time.monotonic() + SLICE_SECONDS
            while consumed_count < len(rows) and time.monotonic() < deadline:
                consumed_count += 1
                yield rows[consumed_count - 1]

        while consumed_count < len(rows):
            with self.hold():
                applied_count += commit(next_slice())
        return applied_count
