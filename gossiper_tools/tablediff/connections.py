"""Opens the two databases, queries them concurrently, and cancels their queries."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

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


class DatabasePair:
    """The connections to databases A and B."""

    def __init__(self, databases: tuple[Database, Database]) -> None:
        self.databases: Final = databases
        self._cancel_event = threading.Event()

    def run_concurrently(self, operations: Sequence[Callable[[], T]], tables: Sequence[Table] = ()) -> list[T]:
        """Return the results of ``operations``, which run in separate threads.

        A failure, an interrupt, or a session that waits to alter one of ``tables`` cancels the running queries.
        """
        self._raise_if_cancelled()
        with ThreadPoolExecutor(len(operations), "tables") as pool:
            futures = [pool.submit(operation) for operation in operations]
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

    def _raise_if_cancelled(self) -> None:
        """Raise :class:`ConnectionLostError` if :meth:`cancel` has been called."""
        if self._cancel_event.is_set():
            raise ConnectionLostError("the operation was cancelled")

    def _cancel_queries(self) -> None:
        for database in self.databases:
            with suppress(DatabaseError):
                database.cancel()


@contextmanager
def open_databases(
    urls: tuple[str, str], *, allow: Collection[str] = (), writable: int | None = None
) -> Iterator[DatabasePair]:
    """Open both databases, and close them on exit.

    Args:
        urls: The URLs of databases A and B.
        allow: The names of the risks that the user accepts.
        writable: The index of the database that may be written, if any.

    Yields:
        The connections.

    Raises:
        ValueError: ``allow`` contains an unknown risk.
        KeyboardInterrupt: The block was interrupted. Its queries have been cancelled.
    """
    if unknown := sorted(set(allow) - set(Risk)):
        raise ValueError(
            f"allow must be a list of {', '.join(Risk)}, got {allow if isinstance(allow, str) else unknown!r}"
        )
    risks = frozenset(map(Risk, allow))
    with (
        open_database(urls[0], writable=writable == 0, allowed_risks=risks) as first,
        open_database(urls[1], writable=writable == 1, allowed_risks=risks) as second,
    ):
        pair = DatabasePair((first, second))
        try:
            yield pair
        except KeyboardInterrupt:
            pair.cancel()  # A server does not notice a closed connection until its query has finished.
            raise
