"""Maintains an index (a hash tree and sketches) over a row store, so that comparing replicas requires no scan.

The store reports each change under its write lock (see :meth:`~antientropy.stores.base.RowStore.subscribe`), and the
listener appends it to a log. The log is applied to the index when the index is next used, or when the log is full.
Applying a thousand changes delays the writer that filled the log by one or two milliseconds. A repair
applies the changes of a whole chunk itself, which is cheaper per row and happens outside the store's lock.

Locks are acquired in this order: ``_index_lock`` (held while the index is read, changed or replaced), the store's own
lock, and ``_log_lock`` (which protects the logs). The listener runs under the store's lock, so it never blocks on
``_index_lock``.

A write that a signal handler has interrupted may be missing from the log. Nothing is then answered from the index or
from an earlier snapshot, and the next comparison rebuilds the index.

An open reader pins old pages of the store, so LMDB allocates new pages for every concurrent write, about 11 KiB for a
single row. A :class:`ReplicaSnapshot` therefore keeps no reader open (see :mod:`antientropy.index.undo_log`). For
the same reason, :func:`index_all_rows` scans the token range in chunks, with a short-lived reader for each chunk.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import AbstractAsyncContextManager, closing
from types import TracebackType
from typing import Any, ClassVar, Final, TypeVar, TypeVarTuple

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.copies import MergeCounts
from antientropy.core.index import Index
from antientropy.core.merkle import HashTree, Root, choose_depth, combine_roots, is_too_shallow
from antientropy.core.range_roots import LiveIndex, RootsQuery
from antientropy.core.rows import Changes, RowBatch, RowDigests
from antientropy.core.sketch import SketchBank
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tokens import (
    ALL_TOKENS,
    LEVEL_BITS,
    PARTITION_LEVEL,
    PARTITION_RANGES,
    TOKEN_MAX,
    TokenRange,
    TokenSet,
    node_range,
)
from antientropy.core.tombstones import find_expired, zero_versions
from antientropy.errors import StoreClosedError, StoreError
from antientropy.index.undo_log import INTERRUPTED_MESSAGE, UndoLog
from antientropy.index.window import RowWindow
from antientropy.index.worker import Worker
from antientropy.limits import CHUNK_TOKENS, PENDING_CHANGES_MAX
from antientropy.stores.base import RowStore
from antientropy.stores.row_io import apply_rows
from antientropy.stores.source import RowReader, RowSource
from antientropy.stores.threads import run_blocking
from peerkit.logs import get_logger
from peerkit.signals import call_with_lock
from peerkit.tasks import shield_quietly

logger = get_logger(__name__)

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")
Lease = AbstractAsyncContextManager[None]
OwnerCheck = Callable[..., Awaitable[None]]
"""Raises an error unless all owners have the rows at the ascending tokens. It takes the flag ``is_after_drop``."""
ThreadRunner = Callable[..., Awaitable[Any]]
"""A coroutine function that calls its first argument with the others in a worker thread."""


class ReplicaSnapshot:
    """A point-in-time view of the digests and the index of a token set, returned by :meth:`BaseReplica.snapshot`.

    Later writes do not affect a snapshot. It is thread-safe. Close it promptly, because it records those writes.

    Args:
        reader: An open reader of the store. It is closed before the constructor returns.
        undo_log: A log that receives all changes since ``reader`` opened. The snapshot takes ownership of it.
        index: A copy of the index that matches ``reader`` and covers at least ``tokens``. The snapshot takes
            ownership of it.
        tokens: The tokens that the snapshot covers.
        purge_watermarks: One version per partition, as a uint64 array of shape (256,). Older tombstones are hidden, as
            if they had been purged.

    Raises:
        StoreError: The rows cannot be read.
    """

    def __init__(
        self,
        reader: RowReader,
        undo_log: UndoLog,
        index: Index,
        tokens: TokenSet,
        *,
        purge_watermarks: NDArray[np.uint64] | None = None,
    ) -> None:
        self.tokens: Final = tokens
        self.purge_watermarks: Final = zero_versions() if purge_watermarks is None else purge_watermarks
        self.index: Final = index
        self._undo_log = undo_log
        try:
            edge_rows = RowDigests.concatenate([*reader.digests(index.find_edges(tokens))])
            index.trim(tokens, edge_rows)
            for part in reader.tombstones(int(self.purge_watermarks.max())):
                expired_rows = part.take(find_expired(part, self.purge_watermarks) & tokens.contains_each(part.tokens))
                index.apply_changes(Changes.from_removed(expired_rows))
        finally:
            reader.close()

    def __enter__(self) -> ReplicaSnapshot:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def tree(self) -> HashTree:
        """The hash tree of the snapshot's rows."""
        return self.index.tree

    @property
    def sketch(self) -> SketchBank:
        """The sketches of the snapshot's rows."""
        return self.index.bank

    @property
    def root(self) -> Root:
        """The root of the snapshot's hash tree."""
        return self.index.tree.root

    @property
    def epoch(self) -> int:
        """The hash epoch of the tree and the sketches."""
        return self.index.epoch

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Read the digests of the snapshot's rows in the given ranges.

        Args:
            ranges: Disjoint token ranges in ascending order. They are clipped to the snapshot's tokens.

        Yields:
            Non-empty chunks of digests in token order, without expired tombstones.

        Raises:
            StoreClosedError: The snapshot or the store has been closed, or a write has been interrupted.
            StoreCorruptError: The store is damaged.
        """
        for part in self._undo_log.read_digests(self.tokens.clip(ranges)):
            live_rows = part.take(~find_expired(part, self.purge_watermarks))
            if len(live_rows):
                yield live_rows

    def digests_at(self, tokens: NDArray[np.uint64]) -> RowDigests:
        """Return the digests of the snapshot's rows at the ascending, distinct ``tokens``, or raise ``StoreError``."""
        rows = self._undo_log.read_digests_at(tokens[self.tokens.contains_each(tokens)])
        return rows.take(~find_expired(rows, self.purge_watermarks))

    def close(self) -> None:
        """Stop recording changes. This method is idempotent."""
        self._undo_log.close()


async def in_thread(
    executor: Executor | None, function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Run a blocking or CPU-bound function in ``executor`` and return its result."""
    return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)


async def open_in_thread(executor: Executor, open_snapshot: Callable[[], ReplicaSnapshot]) -> ReplicaSnapshot:
    """Return a snapshot opened in a worker thread. If the caller is cancelled, it is closed as soon as it opens.

    Raises:
        asyncio.CancelledError: The caller was cancelled.
    """
    future = asyncio.get_running_loop().run_in_executor(executor, open_snapshot)
    try:
        return await shield_quietly(future)
    except asyncio.CancelledError:
        future.add_done_callback(_close_abandoned_snapshot)
        raise


def _close_abandoned_snapshot(future: asyncio.Future[ReplicaSnapshot]) -> None:
    if not future.cancelled() and future.exception() is None:
        future.result().close()


async def close_in_thread(executor: Executor, close: Callable[[], None]) -> None:
    """Call ``close`` in a worker thread. It runs to completion even if the caller is cancelled."""
    await asyncio.shield(asyncio.get_running_loop().run_in_executor(executor, close))


#: The number of rows indexed per reader (about 5 MB). Sorting and reducing large batches is cheaper per row.
_ROWS_PER_READER: Final = 131_072
#: The time limit for one reader if the store is slow. An open reader pins about 11 MB of pages per 1,000 writes.
_READER_SECONDS_MAX: Final = 0.25


def index_all_rows(
    store: RowSource,
    index: Index,
    drain_log: Callable[[], Iterable[Changes]],
    progress: Callable[[float], None],
) -> None:
    """Add all rows of a store to an empty index, using bounded memory and without blocking writes.

    On return, the index matches the rows as of the last call to ``drain_log``. The store is scanned in chunks, each
    from a new snapshot. Logged changes are applied only to tokens that have already been scanned, because later
    snapshots include the changes to all other tokens.

    Args:
        store: The store to read. Its listener must append all changes to a log.
        index: The empty index to fill. Nothing else may modify it during the call.
        drain_log: A function that returns the changes logged since its previous call. It must be fast, because writes
            are blocked while it runs.
        progress: A callback that receives the completed fraction of the token range, from 0 to 1. It may raise an
            exception to abort the scan.

    Raises:
        StoreError: The rows cannot be read. The index is unusable in that case.
    """
    first_token = 0
    while first_token <= TOKEN_MAX:
        changes, rows, next_token = _read_chunk(store, drain_log, first_token)
        index.apply_changes(changes.take(changes.tokens < np.uint64(first_token)))
        index.add_rows(rows)
        first_token = next_token
        progress(first_token / (TOKEN_MAX + 1))


def _read_chunk(
    store: RowSource, drain_log: Callable[[], Iterable[Changes]], first_token: int
) -> tuple[Changes, RowDigests, int]:
    """Read one batch of digests with a new reader, starting at ``first_token``.

    Returns:
        The changes logged before the reader opened, the digests, and the token at which to resume.
    """
    log: list[Changes] = []
    parts: list[RowDigests] = []
    count, first_rows_at, sort_seconds = 0, 0.0, 0.0
    reader = store.read(lambda: log.extend(drain_log()))
    opened_at = time.monotonic()
    try:
        for part in reader.digests([TokenRange(first_token, TOKEN_MAX)]):
            now = time.monotonic()
            # Measure from the first chunk, because a store may have to sort all rows before it returns any.
            if not parts:
                first_rows_at, sort_seconds = now, now - opened_at
            parts.append(part)
            count += len(part)
            is_reader_exhausted = count >= _ROWS_PER_READER or now >= first_rows_at + _READER_SECONDS_MAX
            # If the store sorts all rows for every reader, read for at least as long as the sort took.
            if is_reader_exhausted and (sort_seconds < _READER_SECONDS_MAX or now - first_rows_at >= sort_seconds):
                # More rows with the last token may follow, so read that token again in full.
                rows, last_token = RowDigests.concatenate(parts), part.tokens[-1]
                earlier_rows = rows.take(slice(0, int(np.searchsorted(rows.tokens, last_token))))
                rows_at_last_token = reader.digests([TokenRange(int(last_token), int(last_token))])
                return (
                    Changes.concatenate(log),
                    RowDigests.concatenate([earlier_rows, *rows_at_last_token]),
                    int(last_token) + 1,
                )
        return Changes.concatenate(log), RowDigests.concatenate(parts), TOKEN_MAX + 1
    finally:
        reader.close()


#: The metadata key under which a replica persists its hash epoch.
EPOCH_KEY: Final = "epoch"
#: The metadata key of the ID of a row store.
_ID_KEY: Final = "id"


class BaseReplica(ABC):
    """Rows together with their index. This is all that a repair session needs of either kind of replica.

    The index consists of a hash tree and sketches. The class is thread-safe. Its methods may block, so asyncio code
    should call them in a worker thread.

    Args:
        store: The rows to index. The subclass must pass each change of them to ``_record_changes``.
        metadata_store: The store that keeps the hash epoch and the watermarks.
        tree_depth: The number of hash tree levels below the root. By default, it grows with the number of rows.

    Attributes:
        build_progress: The completed fraction of the current or most recent index build, from 0 to 1.
        store_id: The ID that the store had at the last :meth:`identify`, or an empty string if it has none.
    """

    tokens_per_pushed_chunk: ClassVar[int] = CHUNK_TOKENS
    """The size of the chunks that the other replicas of this keyspace can store in time."""
    window_rows_max: ClassVar[int] = 0
    """The number of received rows that may be collected before they are stored."""
    takes_turns: ClassVar[bool] = False
    """Whether the replica serves one repair at a time, from its :meth:`prepare` to its :meth:`check`."""
    rejects_conflicts: ClassVar[bool] = False
    """Whether the replica reports another value with the same version, instead of breaking the tie."""
    sketched_rows_min: ClassVar[int] = 0
    """The number of rows from which a new index has sketches. A smaller one gets them with its first snapshot."""

    def __init__(self, store: RowSource, metadata_store: RowStore, tree_depth: int | None = None) -> None:
        self.store = store
        self.metadata_store: Final = metadata_store
        self._configured_depth = tree_depth
        self._build_lock = threading.Lock()
        self._index_lock = threading.Lock()
        self._index: LiveIndex | None = None
        self._covered_interruptions: int | None = None
        """The store's count of interrupted writes when the build of the index started, or None if it is damaged."""
        self._log_lock = threading.Lock()
        self._log: list[Changes] = []
        self._undo_logs: list[UndoLog] = []
        """The logs of the open snapshots. Closed logs are removed when the next snapshot opens."""
        self._build_log: list[Changes] | None = None
        """The changes made during an index build, or None if no build is running."""
        self._pending_count = 0
        """The number of row changes in ``_log``, except for those that a repair is about to apply."""
        self._repairing_threads: set[int] = set()
        """The threads that are storing a chunk of a repair, and that flush the log afterward."""
        self._worker: Executor = Worker("antientropy index")
        self._is_growing = False
        self._expected_count = 0
        self._closed = False
        self.build_progress = 0.0
        self.store_id = ""

    @abstractmethod
    def open(self) -> None:
        """Ensure that there is an index, or raise ``StoreError``. Other methods call this when they need it."""

    def close(self) -> None:
        """Stop the worker thread, and close the snapshots. This method is idempotent."""
        self._closed = True
        self._worker.shutdown(cancel_futures=True)
        for undo_log in self._undo_logs:
            undo_log.close()

    @property
    def is_ready(self) -> bool:
        """True if the index has been built, and no write has been interrupted since."""
        return self._index is not None and self._covered_interruptions == self.store.interrupted_write_count

    @abstractmethod
    def open_in_background(self) -> Future[None]:
        """Return a future that completes when there is an index, or raise ``StoreError``."""

    # --- The steps of a repair. A step that enters ``lease`` waits for all sessions, and blocks new ones. ---

    @abstractmethod
    async def prepare(
        self, lease: Lease, count_rows: Callable[[int], None], scope: Sequence[TokenRange] = ALL_TOKENS.ranges
    ) -> None:
        """Read the rows in ``scope`` for a repair that has this replica's turn, or raise ``StoreError``."""

    def _check_scope(self, ranges: Sequence[TokenRange]) -> None:  # noqa: B027 - a row store indexes all rows
        """Raise ``StoreError`` if :meth:`prepare` has skipped tokens of ``ranges``.

        A caller of the index must hold ``_index_lock``, so that no later scan can install its index after the check.
        """

    @abstractmethod
    async def check(self, lease: Lease, count_rows: Callable[[int], None]) -> None:
        """Raise ``StoreError`` unless the store has the indexed rows."""

    @abstractmethod
    async def identify(self) -> None:
        """Update ``store_id``, or raise ``StoreError``."""

    def list_scanned_tokens(self, token_range: TokenRange) -> list[int]:  # noqa: ARG002 - a row store has no scan
        """Return the ascending tokens of the rows that :meth:`prepare` has found in a range."""
        return []

    async def keep(self, tokens: Sequence[int], *, writes_all: bool) -> bool:  # noqa: ARG002 - its index does not lag
        """Raise ``StoreError`` unless the store has the rows that another node is about to give up.

        Returns:
            Whether a system table has shown that it is still the store that was scanned.
        """
        return False

    async def drop(self, token_range: TokenRange, check_turn: Callable[[], None], check_owners: OwnerCheck) -> int:  # noqa: ARG002 - none is
        """Offer the rows of a range to the application for removal, and return their number."""
        return 0

    async def release(self, lease: Lease) -> None:  # noqa: B027 - a row store keeps its index
        """Free what :meth:`prepare` has built."""

    async def stop(self, grace_seconds: float) -> None:  # noqa: B027 - a row store calls no application
        """Start no further call of the application, and give a running one ``grace_seconds`` to return."""

    # --- Operations used by repair ---

    @property
    def with_row_store(self) -> Replica | None:
        """This replica if it has a row store, which can be described, purged and copied between repairs."""
        return None

    @property
    def can_drop(self) -> bool:
        """Whether :meth:`drop` removes rows."""
        return False

    @property
    def key_type(self) -> str:
        """The name of the type that all keys must have, or an empty string."""
        return ""

    @property
    def merge_counts(self) -> MergeCounts:
        """The counts of the rows that the application has merged since :meth:`prepare`."""
        return MergeCounts()

    def open_window(self, apply: Callable[[RowBatch], Awaitable[int]]) -> RowWindow:
        """Return a window that passes the chunks of one transfer to ``apply``."""
        return RowWindow(apply, self.window_rows_max)

    @property
    def epoch(self) -> int:
        """The hash epoch, which seeds all hashes in the index."""
        return self._ensure_open().epoch

    @property
    def tree_depth(self) -> int:
        """The number of hash tree levels below the root."""
        return self._ensure_open().depth

    def root(self, tokens: TokenSet, purge_watermarks: NDArray[np.uint64] | None = None) -> Root:
        """Compute the Merkle root of a token set.

        Args:
            tokens: The tokens to summarize.
            purge_watermarks: One version per partition, as a uint64 array of shape (256,). Older tombstones are
                ignored.

        Returns:
            The 16-byte digest and the count of the rows in the set.

        Raises:
            StoreError: The store cannot be read, or the replica has been closed.
        """
        return combine_roots(self.roots(tokens.ranges, purge_watermarks)[1])

    def roots(
        self, ranges: Sequence[TokenRange], purge_watermarks: NDArray[np.uint64] | None = None
    ) -> tuple[int, list[Root]]:
        """Compute the Merkle roots of several token ranges from one consistent state of the store.

        Ranges that consist of whole partitions need no rows. For any other range, the rows near its ends are read.
        Tombstones are read only if some may have expired in the ranges.

        Args:
            ranges: At most 4,096 ascending, disjoint token ranges.
            purge_watermarks: One version per partition, as a uint64 array of shape (256,). Older tombstones are
                ignored.

        Returns:
            The hash epoch, and the root of each range in that epoch.

        Raises:
            ValueError: There are too many ranges, or they are not ascending and disjoint.
            StoreError: The store cannot be read, or the replica has been closed.
        """
        query = RootsQuery(ranges, purge_watermarks)
        self._ensure_ready()
        with self._index_lock:
            self._check_scope(ranges)
            index = self._apply_log(self._drain_log())
            edges, expiry_version = index.find_cut_leaves(query), index.find_expiry_version(query)
            if not edges and not expiry_version:
                return index.epoch, index.compute_roots(query, (), ())
            with closing(self._open_reader()) as reader:
                tombstones = reader.tombstones(expiry_version) if expiry_version else ()
                return index.epoch, index.compute_roots(query, reader.digests(edges), tombstones)

    def count_partition_rows(self) -> list[int]:
        """Return the number of rows in each partition, even outside the scope of a scan, or raise ``StoreError``."""
        return [root.count for root in self.roots(PARTITION_RANGES)[1]]

    def snapshot(
        self, tokens: TokenSet, purge_watermarks: NDArray[np.uint64] | None = None, *, with_old_sketches: bool = False
    ) -> ReplicaSnapshot:
        """Take a consistent snapshot of the rows and the index of a token set.

        Args:
            tokens: The tokens to include.
            purge_watermarks: One version per partition, as a uint64 array of shape (256,). Older tombstones are hidden.
            with_old_sketches: Whether to include the old sketches instead, if :meth:`add_old_sketches` has built them.

        Returns:
            The snapshot, which the caller must close.

        Raises:
            StoreError: The store cannot be read, or the replica has been closed.
        """
        self._ensure_ready()
        undo_log = UndoLog(tokens, self.store)
        try:
            with self._index_lock:
                self._check_scope(tokens.ranges)
                reader = self._open_reader(undo_log)
                try:
                    if not (live_index := self._get_index()).has_sketches:
                        live_index.build_sketches(reader.digests(ALL_TOKENS.ranges))
                    index = (live_index.copy_with_old_sketches if with_old_sketches else live_index.copy_tokens)(tokens)
                except BaseException:
                    reader.close()
                    raise
            return ReplicaSnapshot(reader, undo_log, index, tokens, purge_watermarks=purge_watermarks)
        except BaseException:
            undo_log.close()
            raise

    def _open_reader(self, undo_log: UndoLog | None = None) -> RowReader:
        """Open a reader and update the index to match it. The caller must hold ``_index_lock``."""
        log: list[Changes] = []

        def on_open() -> None:
            # Drain the log exactly when the reader opens, but apply it outside the store's lock.
            log.extend(self._drain_log())
            if undo_log is not None:
                with self._log_lock:
                    self._undo_logs = [*(other for other in self._undo_logs if not other.is_closed), undo_log]

        reader = self.store.read(on_open)
        try:
            self._apply_log(log)
        except BaseException:
            reader.close()
            raise
        return reader

    def rebuild(self, epoch: int | None = None, *, tree_depth: int | None = None) -> Future[None]:
        """Rebuild the index from all rows in the worker thread. The old index stays in use until the new one is ready.

        Args:
            epoch: The new hash epoch, which is persisted in the store. It defaults to the current epoch.
            tree_depth: The new number of hash tree levels below the root. It defaults to the current setting.

        Returns:
            A future that completes when the new index is in use, or fails with :class:`~antientropy.StoreError`.

        Raises:
            ValueError: ``epoch`` is out of range.
            StoreError: The initial index cannot be built, or the replica has been closed.
        """
        if epoch is not None and not 0 <= epoch <= hashing.EPOCH_MAX:
            raise ValueError(f"epoch must be between 0 and {hashing.EPOCH_MAX}, got {epoch}")
        self._ensure_open()
        return self._worker.submit(self._rebuild, epoch, tree_depth)

    def add_old_sketches(self) -> Future[None]:
        """Start a :meth:`rebuild` that adds the sketches for a coordinator of the last release, unless they exist."""

        def add() -> None:
            if self._get_index().old_bank is None:
                self._rebuild(None, None, with_old_sketches=True)

        return self._worker.submit(add)

    def _rebuild(self, epoch: int | None, tree_depth: int | None, *, with_old_sketches: bool = False) -> None:
        try:
            self._configured_depth = tree_depth or self._configured_depth
            previous_epoch = self._ensure_open().epoch
            epoch = previous_epoch if epoch is None else epoch
            with self._build_lock:
                self._build_index(epoch, self._configured_depth, with_old_sketches=with_old_sketches)
                if epoch != previous_epoch:
                    self.metadata_store.write_metadata(EPOCH_KEY, epoch.to_bytes(4, "big"))
        except StoreError as error:
            logger.warning("failed to rebuild the index: %s", error)
            raise
        finally:
            self._is_growing = False

    @abstractmethod
    async def apply_rows(
        self,
        rows: RowBatch,
        skipped: SkippedRows,
        run_in_thread: ThreadRunner,
        count_rows: Callable[[int], object] = int,
    ) -> int:
        """Store a peer's rows, add the rejected ones to ``skipped``, and return the number of changes.

        ``count_rows`` receives the size of each step, and may count a row twice.
        """

    def to_application_key(self, key: bytes) -> str | bytes | int:
        """Return a stored key as the application knows it, for reports."""
        return key

    # --- Tracking changes to the store ---

    def _record_changes(self, changes: Changes) -> None:
        """Log ``changes`` and flush the log if it is full. The store calls this listener under its write lock."""
        with self._log_lock:
            self._log.append(changes)
            for undo_log in self._undo_logs:
                undo_log.record(changes)
            if threading.get_ident() not in self._repairing_threads:
                self._pending_count += len(changes)
            if self._build_log is not None:
                self._build_log.append(changes)
            is_full = self._pending_count >= PENDING_CHANGES_MAX
        if is_full and self._index is not None:
            call_with_lock(self._index_lock, self._flush_log, timeout_seconds=0)

    def _flush_log(self) -> None:
        try:
            # A signal handler could leave a lock of the worker held, so the main thread leaves growing to the next use.
            self._apply_log(self._drain_log(), may_grow=threading.current_thread() is not threading.main_thread())
        except StoreError:
            pass  # The index must be rebuilt, so it needs no changes.
        except BaseException:
            self._covered_interruptions = None  # Another thread may get the index before the store has counted this.
            raise

    def _drain_log(self) -> list[Changes]:
        with self._log_lock:
            log, self._log, self._pending_count = self._log, [], 0
        return log

    def _apply_log(self, log: list[Changes], *, may_grow: bool = True) -> LiveIndex:
        """Apply changes to the index and return it, or raise ``StoreError``. The caller must hold ``_index_lock``."""
        index = self._get_index()
        if not self.is_ready:
            raise StoreError(INTERRUPTED_MESSAGE)
        if log:
            index.apply_changes(Changes.concatenate(log))
        if may_grow:
            self._grow_if_needed(index)
        return index

    def _grow_if_needed(self, index: Index) -> None:
        row_count = max(index.tree.root.count, self._expected_count)
        if self._configured_depth is None and not self._is_growing and is_too_shallow(index.depth, row_count):
            self._is_growing = True
            self._worker.submit(self._rebuild, None, None)

    def _get_index(self) -> LiveIndex:
        if self._index is None or self._closed:
            raise StoreClosedError("the replica is not open")
        return self._index

    def _ensure_ready(self) -> None:
        if not self.is_ready:
            self.open()

    def _ensure_open(self) -> Index:
        if self._index is None:
            self.open()
        return self._get_index()

    # --- Building the index ---

    def _build_index(self, epoch: int, depth: int | None, *, with_old_sketches: bool = False) -> None:
        """Build a new index from all rows and install it. Writes and the old index remain available meanwhile."""
        row_count, interruptions = max(self.store.row_count, self._expected_count), self.store.interrupted_write_count
        depth = choose_depth(row_count) if depth is None else depth
        had_sketches = (old_index := self._index) is not None and old_index.has_sketches
        has_sketches = had_sketches or row_count >= self.sketched_rows_min
        with_old_sketches |= old_index is not None and old_index.old_bank is not None
        index = LiveIndex(depth, epoch, has_sketches=has_sketches, has_old_sketches=with_old_sketches)
        self._swap_build_log([])
        try:
            index_all_rows(self.store, index, lambda: self._swap_build_log([]), self._report_progress)
            with self._index_lock:
                # Apply most concurrent changes now. The rest are applied when the index is next used.
                index.apply_changes(Changes.concatenate(self._swap_build_log([])))
                with self._log_lock:
                    self._log, self._build_log = self._build_log or [], None
                    self._pending_count = sum(map(len, self._log))
                    self._index, self._covered_interruptions = index, interruptions
        finally:
            self._swap_build_log(None)

    def _swap_build_log(self, log: list[Changes] | None) -> list[Changes]:
        with self._log_lock:
            previous_log, self._build_log = self._build_log, log
        return previous_log or []

    def _report_progress(self, fraction: float) -> None:
        """Record the progress of an index build.

        Raises:
            StoreClosedError: The replica has been closed. This aborts the build.
        """
        self.build_progress = fraction
        if self._closed:
            raise StoreClosedError("the replica has been closed")


class Replica(BaseReplica):
    """A row store together with an index that is kept up to date as the store changes.

    :class:`~antientropy.RepairService` creates a replica for each store that it is given. A test may give it a replica
    instead, to choose the tree depth. The hash epoch is the last one that was used with the store, or 0.

    Args:
        store: The store to index. The caller remains responsible for closing it.
        tree_depth: The number of hash tree levels below the root. By default, it grows with the number of rows.
    """

    store: RowStore

    def __init__(self, store: RowStore, *, tree_depth: int | None = None) -> None:
        super().__init__(store, store, tree_depth)
        self._open_future: Future[None] | None = None

    def __enter__(self) -> Replica:
        self.open()
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def open(self) -> None:
        """Build the index from all rows, unless it is ready. Other methods call this when they need it.

        Raises:
            StoreClosedError: The replica has been closed.
            StoreError: The store cannot be read.
        """
        with self._build_lock:
            if self._closed:
                raise StoreClosedError("the replica has been closed")
            if self.is_ready:
                return
            epoch = int.from_bytes(self.store.read_metadata(EPOCH_KEY) or b"", "big") & hashing.EPOCH_MAX
            self.store.subscribe(self._record_changes)
            try:
                self._build_index(epoch, self._configured_depth)
            except BaseException:
                self._index = None
                self.store.subscribe(None)
                raise

    def close(self) -> None:
        """Stop the worker thread and unsubscribe from the store, which stays open. This method is idempotent."""
        # Unsubscribe first. The listener of a closed replica would fail a write that has already been committed.
        with self._index_lock:
            self.store.subscribe(None)
            self._closed = True
        super().close()
        with self._build_lock:
            self.store.subscribe(None)  # A concurrent open() may have subscribed again.

    async def identify(self) -> None:
        """Read the ID from the metadata. Only an empty store gets a new one, so that others keep their repair times."""
        if not (store_id := await run_blocking(self.store.read_metadata, _ID_KEY)) and not self.store.row_count:
            await run_blocking(self.store.write_metadata, _ID_KEY, store_id := secrets.token_bytes(8))
        self.store_id = (store_id or b"").hex()

    def open_in_background(self) -> Future[None]:
        """Run :meth:`open` in the replica's worker thread.

        Returns:
            A future that completes when the index is built. Calls made during a build share the same future.
        """
        with self._log_lock:
            if self._open_future is None or self._open_future.done():
                self._open_future = self._worker.submit(self.open)
            return self._open_future

    async def apply_rows(
        self,
        rows: RowBatch,
        skipped: SkippedRows,
        run_in_thread: ThreadRunner,
        count_rows: Callable[[int], object] = int,
    ) -> int:
        """Store rows that a peer has sent, in one step."""
        changed_count: int = await run_in_thread(self._apply_chunk, rows, skipped)
        count_rows(changed_count)
        return changed_count

    def _apply_chunk(self, rows: RowBatch, skipped: SkippedRows) -> int:
        try:
            self._repairing_threads.add(threading.get_ident())
            return apply_rows(self.store, rows, skipped)
        finally:
            self._repairing_threads.discard(threading.get_ident())
            call_with_lock(self._index_lock, self._flush_log, timeout_seconds=0)

    async def prepare(self, lease: Lease, count_rows: Callable[[int], None], scope: Sequence[TokenRange] = ()) -> None:  # noqa: ARG002 - it always fails
        """Raise ``StoreError``, because the keys of an application's store have another encoding."""
        raise StoreError("this keyspace has a row store here, which cannot be repaired with an application's store")

    async def check(self, lease: Lease, count_rows: Callable[[int], None]) -> None:  # noqa: ARG002 - it takes no lease
        """Check that the rows are as the index describes them, beside any sessions. No comparison can show that."""
        await run_blocking(self.store.check_rows, count_rows)

    @property
    def with_row_store(self) -> Replica:
        """This replica."""
        return self

    def reserve(self, row_count: int) -> None:
        """Deepen the index now if it would outgrow its depth by ``row_count`` rows, which saves rereading them later.

        Args:
            row_count: The number of rows that the store is about to have.

        Raises:
            StoreError: The initial index cannot be built, or the replica has been closed.
        """
        self._ensure_open()
        with self._index_lock:
            self._expected_count = row_count
            self._grow_if_needed(self._get_index())

    def verify_partition(self, partition: int) -> bool:
        """Check the index of one partition against the digests in the store.

        Args:
            partition: The partition number, from 0 to 255.

        Returns:
            True if the index matches the partition's rows and the upper levels of the hash tree are consistent.

        Raises:
            StoreError: The store cannot be read, or the replica has been closed.
        """
        # In a shallow tree, one leaf covers several partitions.
        level = min(PARTITION_LEVEL, self.tree_depth)
        token_range = node_range(level, partition >> LEVEL_BITS * (PARTITION_LEVEL - level))
        with self.snapshot(TokenSet.of(token_range)) as snapshot:
            rebuilt_index = Index.empty(snapshot.tree.depth, snapshot.epoch)
            for rows in snapshot.digests([token_range]):
                rebuilt_index.add_rows(rows)
            is_equal = rebuilt_index.equals(snapshot.index)
        with self._index_lock:
            return is_equal and self._get_index().tree.is_consistent(PARTITION_LEVEL)
