"""The local replica, which serves reads and writes from this node's store to any coordinator.

Writes use group commit. Those that arrive during a transaction share the next one, because a durable commit costs one
fsync regardless of its size. A write is acknowledged after its transaction has committed.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

from antientropy.core.rows import Row
from antientropy.errors import RowRejectedError, StoreClosedError, StoreError
from gossiper_tools.kvstore.batches import Batcher
from gossiper_tools.kvstore.bootstrap import Bootstrap, NodeStore, ReplicaStatus
from gossiper_tools.kvstore.coordinator import Page
from gossiper_tools.kvstore.errors import (
    KvStoreError,
    ReplicaListMismatchError,
    StoppingError,
    StorageError,
    TooOldError,
)
from gossiper_tools.kvstore.limits import (
    COMMIT_BYTES_MAX,
    DISK_RECOVERY_SECONDS,
    PAGE_BYTES_MAX,
    QUEUED_WRITE_BYTES_MAX,
    REASON_LENGTH_MAX,
    RESPONSE_BYTES_MAX,
    ROW_COST_BYTES,
    SCAN_SLICE_ROWS,
)
from gossiper_tools.kvstore.replica_list import ReplicaEntry, ReplicaList
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)

#: The number of rows read from the store at a time. With maximum-size values this is half a gRPC message.
_READ_SLICE_ROWS: Final = 4
_TOO_OLD_MESSAGE: Final = (
    "a row was rejected because it is older than the repair watermark and could resurrect deleted data; try again"
)


def compute_size_bytes(rows: Sequence[Row]) -> int:
    """Return the total size of the rows in bytes, including a fixed overhead per row."""
    return sum(len(row.key) + len(row.value) + ROW_COST_BYTES for row in rows)


class LocalReplica:
    """A :class:`~gossiper_tools.kvstore.coordinator.ReplicaHandle` backed by a store in this process.

    Args:
        store: The row store.
        bootstrap: Tracks whether the store is missing rows.
    """

    def __init__(self, store: NodeStore, bootstrap: Bootstrap) -> None:
        self._store = store
        self._bootstrap = bootstrap
        self._commit_batcher = Batcher(
            self._commit,
            size_of=compute_size_bytes,
            batch_size_max=COMMIT_BYTES_MAX,
            queue_size_max=QUEUED_WRITE_BYTES_MAX,
        )
        self._is_closed = False
        self._log_limiter = LogLimiter()
        self._commit_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="kvstore-commit")
        self.commit_count = 0
        """The number of transactions so far, including failed ones."""
        self.commit_seconds = 0.0
        """The total duration of the successful transactions."""
        self.failure_count = 0
        """The number of failed transactions."""
        self._disk_error = ""
        self._failed_at = self._healthy_at = -math.inf
        """The time of the last disk failure, and the time from which the disk counts as healthy again."""

    async def close(self) -> None:
        """Commit the queued writes and reject all further ones."""
        self._is_closed = True
        await self._commit_batcher.close()
        self._commit_thread.shutdown()

    async def describe(
        self, entries: Sequence[ReplicaEntry], get_members: Callable[[], frozenset[str]]
    ) -> tuple[ReplicaStatus, ReplicaList]:
        """Merge a peer's list of replicas durably, and describe this replica.

        Args:
            entries: The peer's list.
            get_members: Returns the nodes that may hold rows. It is called once the node has joined the cluster.

        Returns:
            The status and the merged list.
        """
        await self._bootstrap.wait_initialized()
        self._bootstrap.merge_replicas(entries)
        await self._bootstrap.save_replicas()
        return self._bootstrap.describe(get_members()), self._bootstrap.replicas

    async def check_list(self, digest: str) -> None:
        """Check that a coordinator counts its quorum over the same replicas as this node.

        Raises:
            ReplicaListMismatchError: ``digest`` is not that of this node's list of replicas.
        """
        await self._bootstrap.wait_initialized()
        await self._bootstrap.save_replicas()
        if digest != self._bootstrap.replicas.digest:
            raise ReplicaListMismatchError("the replica and the coordinator have different lists of replicas")

    # --- Reads (point reads run on the event loop, which is faster than switching threads) ---

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """Return the version that a write must exceed to be stored, for each key in ``keys``.

        Raises:
            StorageError: The store cannot be read.
            BootstrappingError: This replica is missing rows.
        """
        await self._bootstrap.check_readable()
        with self._translate_store_errors("read failed"):
            return self._store.versions_to_exceed(keys)

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """Return the row (or None) for each key in order, stopping early if the response size limit is reached.

        Raises:
            StorageError: The store cannot be read.
            BootstrappingError: This replica is missing rows.
        """
        await self._bootstrap.check_readable()
        rows: list[Row | None] = []
        size_bytes = 0
        with self._translate_store_errors("read failed"):
            while len(rows) < len(keys) and size_bytes < RESPONSE_BYTES_MAX:
                chunk = self._store.get_many(keys[len(rows) : len(rows) + _READ_SLICE_ROWS])
                size_bytes += sum(len(row.value) for row in chunk if row is not None)
                rows += chunk
        return rows

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """Return the page of rows that follows ``after_key``, or the first page if ``after_key`` is empty.

        Raises:
            StorageError: The store cannot be read.
            BootstrappingError: This replica is missing rows.
        """
        await self._bootstrap.check_readable()
        return await asyncio.to_thread(self._scan, after_key, rows_max)

    def _scan(self, after_key: bytes, rows_max: int) -> Page:
        rows: list[Row] = []
        size_bytes = 0
        while len(rows) < rows_max:
            limit = min(SCAN_SLICE_ROWS, rows_max - len(rows))
            with self._translate_store_errors("read failed"):
                chunk = self._store.scan(after_key=after_key or None, limit=limit)
            for row in chunk:
                rows.append(row)
                after_key = row.key
                size_bytes += len(row.key) + len(row.value)
                if size_bytes >= PAGE_BYTES_MAX:
                    return Page(rows, after_key)
            if len(chunk) < limit:
                return Page(rows, None)
        return Page(rows, after_key)

    # --- Writes ---

    async def apply_rows(self, rows: Sequence[Row], *, is_read_repair: bool = False) -> None:
        """Store rows durably, unless newer versions exist.

        Raises:
            OverloadedError: The commit queue is full. Nothing was written.
            StorageError: The transaction that contained the rows failed. None of them were written.
            TooOldError: A row is older than the repair watermark. The other rows may have been written.
            StoppingError: The node is shutting down.
        """
        await self._bootstrap.wait_initialized()
        if self._is_closed:
            raise StoppingError("the node is shutting down")
        if is_read_repair:
            with self._translate_store_errors("write failed"):
                if not await asyncio.to_thread(self._store.apply_read_repair, rows):
                    raise TooOldError(_TOO_OLD_MESSAGE)
        else:
            await self._commit_batcher.submit(rows)

    async def _commit(self, writes: list[Sequence[Row]]) -> Sequence[KvStoreError | None]:
        """Commit a batch of writes, and return an error or None for each."""
        self.commit_count += 1
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            rejections = await loop.run_in_executor(self._commit_thread, self._apply_all, writes)
        except Exception as error:  # noqa: BLE001 - every store error is reported to the waiting callers
            self.failure_count += 1
            # LMDB reports the first short write to a full disk as an I/O error, so StoreFullError is not enough.
            if isinstance(error, StoreError) and not isinstance(error, RowRejectedError | StoreClosedError):
                self._disk_error = f"writes are failing: {error}"[:REASON_LENGTH_MAX]
                self._failed_at, self._healthy_at = loop.time(), math.inf
            # Log the failure here, because clients never see it if the other replicas acknowledge the writes.
            message = "failed to write %d rows: %s"
            self._log_limiter.log(_log, logging.ERROR, type(error).__name__, message, sum(map(len, writes)), error)
            raise StorageError(f"write failed: {error}") from None
        self.commit_seconds += loop.time() - started_at
        # On a nearly full disk, small writes succeed and large ones fail. The delay keeps the health from flapping.
        self._healthy_at = min(self._healthy_at, self._failed_at + DISK_RECOVERY_SECONDS)
        return [TooOldError(_TOO_OLD_MESSAGE) if is_rejected else None for is_rejected in rejections]

    def _apply_all(self, writes: list[Sequence[Row]]) -> list[bool]:
        """Apply writes to the store, and detect rejected rows.

        Detection relies on the store's ``rows_rejected`` counter, which rows written by repair never increment.

        Returns:
            For each write, whether any of its rows was rejected. Such a write must not be acknowledged.
        """
        if not self._apply_and_detect_rejection([row for rows in writes for row in rows]):
            return [False] * len(writes)
        return [self._apply_and_detect_rejection(rows) for rows in writes]

    def _apply_and_detect_rejection(self, rows: Sequence[Row]) -> bool:
        """Apply rows, and return True if the store rejected any of them."""
        rejected_before = self._store.rows_rejected
        self._store.apply(rows)
        return self._store.rows_rejected > rejected_before

    @property
    def disk_error(self) -> str:
        """The reason why writes to disk are failing, or an empty string if the disk is healthy."""
        return self._disk_error if asyncio.get_running_loop().time() < self._healthy_at else ""

    @contextmanager
    def _translate_store_errors(self, prefix: str) -> Iterator[None]:
        """Translate store errors into StorageError, with ``prefix`` at the start of the message."""
        try:
            yield
        except StoreError as error:
            # Clients never see the failure if the other replicas form a quorum.
            self._log_limiter.log(_log, logging.ERROR, prefix, "%s: %s", prefix, error)
            raise StorageError(f"{prefix}: {error}") from None
