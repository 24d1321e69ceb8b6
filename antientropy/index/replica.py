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
"""

import secrets
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import AbstractAsyncContextManager, ExitStack, closing
from typing import Any, ClassVar, Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.index import Index
from antientropy.core.merkle import Root, choose_depth, combine_roots, is_too_shallow
from antientropy.core.range_roots import LiveIndex, RootsQuery
from antientropy.core.rows import Changes, RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tokens import (
    ALL_TOKENS,
    LEVEL_BITS,
    PARTITION_LEVEL,
    PARTITION_RANGES,
    TokenRange,
    TokenSet,
    node_range,
)
from antientropy.errors import StoreClosedError, StoreError
from antientropy.index.build import index_all_rows
from antientropy.index.snapshot import ReplicaSnapshot
from antientropy.index.undo_log import INTERRUPTED_MESSAGE, UndoLog
from antientropy.index.worker import Worker
from antientropy.limits import CHUNK_TOKENS, PENDING_CHANGES_MAX
from antientropy.stores.base import RowStore
from antientropy.stores.row_io import apply_rows
from antientropy.stores.source import RowReader, RowSource
from antientropy.stores.threads import run_blocking
from peerkit.logs import get_logger
from peerkit.signals import call_with_lock

logger = get_logger(__name__)

Lease = AbstractAsyncContextManager[None]
RowCounter = Callable[[int], object]
ThreadRunner = Callable[..., Awaitable[Any]]
"""A coroutine function that calls its first argument with the others in a worker thread."""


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

    async def release(self, lease: Lease) -> None:  # noqa: B027 - a row store keeps its index
        """Free what :meth:`prepare` has built."""

    async def stop(self, grace_seconds: float) -> None:  # noqa: B027 - a row store calls no application
        """Start no further call of the application, and give a running one ``grace_seconds`` to return."""

    # --- Operations used by repair ---

    @property
    def key_type(self) -> str:
        """The name of the type that all keys must have, or an empty string."""
        return ""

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
            with ExitStack() as stack:
                with self._index_lock:
                    self._check_scope(tokens.ranges)
                    reader = stack.enter_context(closing(self._open_reader(undo_log)))
                    if not (live_index := self._get_index()).has_sketches:
                        live_index.build_sketches(reader.digests(ALL_TOKENS.ranges))
                    index = (live_index.copy_with_old_sketches if with_old_sketches else live_index.copy_tokens)(tokens)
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

    def rebuild(self, epoch: int | None = None) -> Future[None]:
        """Rebuild the index from all rows in the worker thread. The old index stays in use until the new one is ready.

        Args:
            epoch: The new hash epoch, which is persisted in the store. It defaults to the current epoch.

        Returns:
            A future that completes when the new index is in use, or fails with :class:`~antientropy.StoreError`.

        Raises:
            ValueError: ``epoch`` is out of range.
            StoreError: The initial index cannot be built, or the replica has been closed.
        """
        if epoch is not None and not 0 <= epoch <= hashing.EPOCH_MAX:
            raise ValueError(f"epoch must be between 0 and {hashing.EPOCH_MAX}, got {epoch}")
        self._ensure_open()
        return self._worker.submit(self._rebuild, epoch)

    def add_old_sketches(self) -> Future[None]:
        """Start a :meth:`rebuild` that adds the sketches for a coordinator of the last release, unless they exist."""

        def add() -> None:
            if self._get_index().old_bank is None:
                self._rebuild(None, with_old_sketches=True)

        return self._worker.submit(add)

    def _rebuild(self, epoch: int | None, *, with_old_sketches: bool = False) -> None:
        try:
            previous_epoch = self._ensure_open().epoch
            epoch = previous_epoch if epoch is None else epoch
            with self._build_lock:
                self._build_index(epoch, with_old_sketches=with_old_sketches)
                if epoch != previous_epoch:
                    self.metadata_store.write_metadata(EPOCH_KEY, epoch.to_bytes(4, "big"))
        except StoreError as error:
            logger.warning("failed to rebuild the index: %s", error)
            raise
        finally:
            self._is_growing = False

    @abstractmethod
    async def apply_rows(
        self, rows: RowBatch, skipped: SkippedRows, run_in_thread: ThreadRunner, count_rows: RowCounter = int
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
            self._worker.submit(self._rebuild, None)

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

    def _build_index(self, epoch: int, *, with_old_sketches: bool = False) -> None:
        """Build a new index from all rows and install it. Writes and the old index remain available meanwhile."""
        row_count, interruptions = max(self.store.row_count, self._expected_count), self.store.interrupted_write_count
        depth = choose_depth(row_count) if self._configured_depth is None else self._configured_depth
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

    def __exit__(self, *_: object) -> None:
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
                self._build_index(epoch)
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
            A future that completes when the index is built. Calls made during a build share it, so do not cancel it.
        """
        with self._log_lock:
            if self._open_future is None or self._open_future.done():
                self._open_future = self._worker.submit(self.open)
            return self._open_future

    async def apply_rows(
        self, rows: RowBatch, skipped: SkippedRows, run_in_thread: ThreadRunner, count_rows: RowCounter = int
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
