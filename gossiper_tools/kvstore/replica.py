"""The rows of this node, as a coordinator anywhere sees them.

Writes that arrive while a transaction is under way share the next one: a durable commit costs an fsync, whatever it
holds. A write is acknowledged after the commit that holds it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

from antientropy.core.rows import Row
from antientropy.core.tombstones import FLOORS_MARK, is_below
from antientropy.errors import RowRefusedError, StoreClosedError, StoreError
from antientropy.stores.base import limits_of_marks
from gossiper_tools.kvstore.batches import Batches
from gossiper_tools.kvstore.bootstrap import Bootstrap, NodeStore
from gossiper_tools.kvstore.coordinator import Page
from gossiper_tools.kvstore.errors import KvStoreError, StoppingError, StorageError, TooOldError
from gossiper_tools.kvstore.limits import (
    ANSWER_BYTES_MAX,
    COMMIT_BYTES_MAX,
    FAULT_SECONDS_MIN,
    PAGE_BYTES_MAX,
    REASON_LENGTH_MAX,
    ROW_COST_BYTES,
    SCAN_SLICE_ROWS,
    WRITES_WAITING_BYTES_MAX,
)
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)

#: Read at once: with values of the greatest size half a message.
_READ_SLICE_ROWS: Final = 4
_TOO_OLD: Final = (
    "a row is older than what repair has settled, and could be what a purged tombstone had deleted; try again"
)


def rows_size(rows: Sequence[Row]) -> int:
    """Keys, values and what rows cost besides, in bytes."""
    return sum(len(row.key) + len(row.value) + ROW_COST_BYTES for row in rows)


class LocalReplica:
    """A :class:`gossiper_tools.kvstore.coordinator.Replica` on a store in this process.

    Args:
        store: the rows.
        bootstrap: knows whether rows are missing.
    """

    def __init__(self, store: NodeStore, bootstrap: Bootstrap) -> None:
        self._store = store
        self._bootstrap = bootstrap
        self._commits = Batches(
            self._commit,
            size_of=rows_size,
            batch_size_max=COMMIT_BYTES_MAX,
            waiting_size_max=WRITES_WAITING_BYTES_MAX,
        )
        self._is_closed = False
        self._log_limiter = LogLimiter()
        self._commit_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="kvstore-commit")
        self.commits = 0
        """Transactions so far, failed ones included."""
        self.commit_seconds = 0.0
        """What they took, failed ones not included."""
        self.failures = 0
        """Transactions that failed."""
        self._fault = ""
        self._failed_at = self._well_at = -math.inf
        """The last failure of the disk, and when it counts as well again."""

    async def close(self) -> None:
        """Commit what is waiting. Later writes are refused."""
        self._is_closed = True
        await self._commits.close()
        self._commit_thread.shutdown()

    # --- reads; short ones are faster than the way to another thread ---

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """See :class:`gossiper_tools.kvstore.coordinator.Replica`.

        Raises:
            StorageError: they cannot be read.
            BootstrappingError: some rows are missing here.
        """
        await self._bootstrap.check_readable()
        with _storage_errors("not read"):
            return self._store.versions_to_exceed(keys)

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """See :class:`gossiper_tools.kvstore.coordinator.Replica`; raises as :meth:`read_versions` does."""
        await self._bootstrap.check_readable()
        rows: list[Row | None] = []
        size_bytes = 0
        with _storage_errors("not read"):
            while len(rows) < len(keys) and size_bytes < ANSWER_BYTES_MAX:
                some = self._store.get_many(keys[len(rows) : len(rows) + _READ_SLICE_ROWS])
                size_bytes += sum(len(row.value) for row in some if row is not None)
                rows += some
        return rows

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """See :class:`gossiper_tools.kvstore.coordinator.Replica`; raises as :meth:`read_versions` does."""
        await self._bootstrap.check_readable()
        return await asyncio.to_thread(self._scan, after_key, rows_max)

    def _scan(self, after_key: bytes, rows_max: int) -> Page:
        rows: list[Row] = []
        size_bytes = 0
        while len(rows) < rows_max:
            limit = min(SCAN_SLICE_ROWS, rows_max - len(rows))
            with _storage_errors("not read"):
                some = self._store.scan(after_key=after_key or None, limit=limit)
            for row in some:
                rows.append(row)
                after_key = row.key
                size_bytes += len(row.key) + len(row.value)
                if size_bytes >= PAGE_BYTES_MAX:
                    return Page(rows, after_key)
            if len(some) < limit:
                return Page(rows, None)
        return Page(rows, after_key)

    # --- writes ---

    async def apply_rows(self, rows: Sequence[Row], *, again: bool = False) -> None:
        """See :class:`gossiper_tools.kvstore.coordinator.Replica`.

        Raises:
            OverloadedError: too much is waiting; nothing was written.
            StorageError: the transaction that held these rows failed; nothing of it was written.
            TooOldError: a row was refused, because it is older than what repair has settled; the others are written.
            StoppingError: the node stops.
        """
        await self._bootstrap.until_decided()
        if self._is_closed:
            raise StoppingError("the node is shutting down")
        if again:
            await self._apply_again(rows)
        else:
            await self._commits.ask(rows)

    async def _apply_again(self, rows: Sequence[Row]) -> None:
        """Rows that a read has found elsewhere: as those of a repair they may be older than the last repair.

        Only what may be what a purged tombstone had deleted is refused.
        """
        with _storage_errors("not written"):
            floors = limits_of_marks({FLOORS_MARK: self._store.read_mark(FLOORS_MARK)})[0].tolist()
            if any(is_below(row.token, row.version, floors) for row in rows):
                raise TooOldError(_TOO_OLD)
            await asyncio.to_thread(self._store.apply, rows, from_repair=True)

    async def _commit(self, writes: list[Sequence[Row]]) -> Sequence[KvStoreError | None]:
        """One transaction for all; an answer for each."""
        self.commits += 1
        loop = asyncio.get_running_loop()
        begun = loop.time()
        try:
            refused = await loop.run_in_executor(self._commit_thread, self._apply_all, writes)
        except Exception as error:  # noqa: BLE001 - whatever the store raises belongs to those who wait for it
            self.failures += 1
            # LMDB calls the first short write to a full disk an input/output error, so this is not only StoreFullError.
            if isinstance(error, StoreError) and not isinstance(error, RowRefusedError | StoreClosedError):
                self._fault = f"writes fail: {error}"[:REASON_LENGTH_MAX]
                self._failed_at, self._well_at = loop.time(), math.inf
            # Others may acknowledge these writes, so no client has to see that this disk is in need.
            message = "%d rows were not written: %s"
            self._log_limiter.log(_log, logging.ERROR, type(error).__name__, message, sum(map(len, writes)), error)
            raise StorageError(f"not written: {error}") from None
        self.commit_seconds += loop.time() - begun
        # On a disk at its limit small writes succeed and large ones fail: the cluster need not hear of each.
        self._well_at = min(self._well_at, self._failed_at + FAULT_SECONDS_MIN)
        return [TooOldError(_TOO_OLD) if is_refused else None for is_refused in refused]

    def _apply_all(self, writes: list[Sequence[Row]]) -> list[bool]:
        """Whether the store has refused a row of a write. Such a write must not be acknowledged.

        Nobody else makes the store refuse: repair has rules of its own.
        """
        if not self._refuses([row for rows in writes for row in rows]):
            return [False] * len(writes)
        return [self._refuses(rows) for rows in writes]

    def _refuses(self, rows: Sequence[Row]) -> bool:
        before = self._store.rows_refused
        self._store.apply(rows)
        return self._store.rows_refused > before

    @property
    def fault(self) -> str:
        """Why the disk takes no rows; empty: it does."""
        return self._fault if asyncio.get_running_loop().time() < self._well_at else ""


@contextmanager
def _storage_errors(what: str) -> Iterator[None]:
    """Turn errors of the store into those of :mod:`gossiper_tools.kvstore.errors`."""
    try:
        yield
    except StoreError as error:
        raise StorageError(f"{what}: {error}") from None
