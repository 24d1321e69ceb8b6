"""Opens the two databases, queries them concurrently, and cancels their queries."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, Self, TypeVar

from gossiper_tools.tablediff.dialects import open_database
from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.errors import ConnectionLostError, DatabaseError, Risk
from gossiper_tools.tablediff.schema import Table

T = TypeVar("T")

#: The interval between checks for sessions that are waiting on our locks. It limits how long an ALTER TABLE waits for
#: a scan, which matters because all other queries queue up behind the ALTER TABLE.
LOCK_CHECK_INTERVAL_SECONDS: Final = 1.0
#: The interval at which a cancellation is repeated, because it has no effect if it arrives between two queries.
CANCEL_INTERVAL_SECONDS: Final = 0.1
#: How long a server has to act on a cancellation, before its connection is cut.
_CANCEL_SECONDS_MAX: Final = 3.0
#: The default deadline of each step in the comparison of a table.
DEFAULT_TIMEOUT_SECONDS: Final = 3_600.0
#: The maximum number of concurrent comparisons. Each has up to two connections to each database.
JOBS_MAX: Final = 32


class DatabasePair:
    """The connections to databases A and B."""

    def __init__(self, databases: tuple[Database, Database]) -> None:
        self.databases: Final = databases
        self._cancel_event = threading.Event()
        self._threads = ThreadPoolExecutor(len(databases), "tables")

    @property
    def is_cancelled(self) -> bool:
        """Whether :meth:`cancel` has been called."""
        return self._cancel_event.is_set()

    def run_concurrently(self, operations: Sequence[Callable[[], T]], tables: Sequence[Table] = ()) -> list[T]:
        """Return the results of ``operations``, which run in separate threads.

        A failure, an interrupt, or a session that waits to alter one of ``tables`` cancels the running queries.
        """
        self._raise_if_cancelled()
        futures = [self._threads.submit(operation) for operation in operations]
        try:
            while True:
                done, pending = wait(futures, LOCK_CHECK_INTERVAL_SECONDS, return_when=FIRST_EXCEPTION)
                if not pending or any(future.exception() for future in done):
                    break
                if any(map(lambda database, table: database.is_blocking_others(table), self.databases, tables)):
                    break  # The scan resumes with half the range, and the waiting sessions run in between.
        finally:
            while not all(future.done() for future in futures):
                self._cancel_queries()
                wait(futures, CANCEL_INTERVAL_SECONDS)
        self._raise_if_cancelled()
        for future in done:  # Raise the original failure, not the cancellation that it caused.
            future.result()
        return [future.result() for future in futures]

    def refresh(self) -> None:
        """Release the snapshots and locks in both databases."""
        for database in self.databases:
            database.refresh()

    def pause(self, seconds: float) -> None:
        """Release the snapshots and wait, unless the operation is cancelled."""
        self.refresh()
        self._cancel_event.wait(seconds)

    def cancel(self) -> None:
        """Cancel the operation from another thread. Running queries are aborted, and the operation fails."""
        self._cancel_event.set()
        self._cancel_queries()

    def close(self) -> None:
        """Close the connections."""
        self._threads.shutdown()
        for database in self.databases:
            database.close()

    def _raise_if_cancelled(self) -> None:
        """Raise :class:`ConnectionLostError` if :meth:`cancel` has been called."""
        if self._cancel_event.is_set():
            raise ConnectionLostError("the operation was cancelled")

    def _cancel_queries(self) -> None:
        for database in self.databases:
            with suppress(DatabaseError):
                database.cancel()


def parse_risks(allow: Collection[str]) -> frozenset[Risk]:
    """Return the risks with these names, or raise ``ValueError``."""
    if unknown := sorted(set(allow) - set(Risk)):
        raise ValueError(
            f"allow must be a list of {', '.join(Risk)}, got {allow if isinstance(allow, str) else unknown!r}"
        )
    return frozenset(map(Risk, allow))


class ConnectionPool:
    """Lends connections to both databases, and ends their use at a deadline.

    Args:
        urls: The URLs of databases A and B.
        allow: The names of the risks that the user accepts.
        writable: The index of the database that may be written, if any.
        jobs: The number of tables that are compared concurrently.
        timeout_seconds: How long the connections may be used at a time.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self,
        urls: tuple[str, str],
        *,
        allow: Collection[str] = (),
        writable: int | None = None,
        jobs: int = 1,
        timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> None:
        if not 1 <= jobs <= JOBS_MAX:
            raise ValueError(f"jobs must be between 1 and {JOBS_MAX}, got {jobs!r}")
        if not timeout_seconds > 0:
            raise ValueError(f"timeout_seconds must be positive, got {timeout_seconds!r}")
        self._urls, self._risks, self._writable = urls, parse_risks(allow), writable
        self._timeout_seconds = min(timeout_seconds, threading.TIMEOUT_MAX)
        self.workers: Final = ThreadPoolExecutor(jobs, "tables job")
        self._idle: list[DatabasePair] = []
        self._is_cancelled = False
        self._changed = threading.Condition()
        """Notified when connections are returned, and when the pool is cancelled."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()
        self.workers.shutdown(cancel_futures=True)
        for pair in self._idle:
            pair.close()

    def cancel(self) -> None:
        """Make all current and future work fail. This is thread-safe, and does not wait."""
        with self._changed:
            self._is_cancelled = True
            self._changed.notify_all()

    def pause(self, seconds: float) -> None:
        """Wait, unless the pool is cancelled."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_cancelled, seconds)

    @contextmanager
    def acquire(self, *, has_deadline: bool = True) -> Iterator[DatabasePair]:
        """Lend a pair of connections, and release their snapshots and locks afterwards.

        Yields:
            The connections.

        Raises:
            ConnectionLostError: A database is unreachable, or the pool was cancelled.
            DatabaseError: The deadline has passed. The next caller gets new connections.
            KeyboardInterrupt: The block was interrupted. Its queries have been cancelled.
        """
        pair, returned = self._take_pair(), threading.Event()
        seconds = self._timeout_seconds if has_deadline else None
        watchdog = threading.Thread(target=self._enforce_deadline, args=(pair, returned, seconds), daemon=True)
        watchdog.start()
        is_reusable = False
        try:
            yield pair
            pair.refresh()
            is_reusable = True
        except DatabaseError as error:
            if pair.is_cancelled and not self._is_cancelled:
                raise DatabaseError(f"the check did not finish within {seconds:g} s; see --timeout") from error
            raise
        except KeyboardInterrupt:
            pair.cancel()  # A server does not notice a closed connection until its query has finished.
            raise
        finally:
            with self._changed:
                returned.set()
                self._changed.notify_all()
            watchdog.join()
            if is_reusable and not pair.is_cancelled:
                self._idle.append(pair)
            else:
                pair.close()

    def _take_pair(self) -> DatabasePair:
        if self._is_cancelled:
            raise ConnectionLostError("the operation was cancelled")
        with suppress(IndexError):
            return self._idle.pop()
        with ExitStack() as stack:
            try:
                first, second = (
                    stack.enter_context(open_database(url, writable=side == self._writable, allowed_risks=self._risks))
                    for side, url in enumerate(self._urls)
                )
            except DatabaseError as error:  # Each of the other tables would wait for the same failure.
                raise ConnectionLostError(str(error)) from None
            stack.pop_all()
        return DatabasePair((first, second))

    def _enforce_deadline(self, pair: DatabasePair, returned: threading.Event, seconds: float | None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: returned.is_set() or self._is_cancelled, seconds)
        disconnect_at = time.monotonic() + _CANCEL_SECONDS_MAX
        while not returned.is_set():
            pair.cancel()
            if time.monotonic() > disconnect_at:
                for database in pair.databases:
                    database.disconnect()
            returned.wait(CANCEL_INTERVAL_SECONDS)
