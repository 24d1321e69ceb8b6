"""A store with its index: hash tree and sketches, kept up to date on write, so that comparing scans nothing.

The store reports each change under its write lock (:meth:`~antientropy.stores.base.RowStore.subscribe`). There it is appended
to a log, which is taken into the index when the index is needed next, or when the log has grown: a thousand changes
cost the writer who comes then a millisecond or two.

Locks, in the order in which they are taken: ``_index_lock`` (the index, while it is changed, copied or replaced), the
store's own, ``_log_lock`` (the logs). The listener runs under the store's lock, so it only ever tries for
``_index_lock``.

An open view keeps old pages of its store: LMDB takes new ones for whatever is written meanwhile, 11 KiB for a single
row. So a :class:`ReplicaSnapshot` is closed soon, and never lost when a caller is cancelled; and an index is made with
many short views, each for the next piece of the token line (:func:`take_rows`).
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from types import TracebackType
from typing import Final, TypeVar, TypeVarTuple

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.index import Index
from antientropy.core.merkle import HashTree, Root, depth_for, outgrown
from antientropy.core.rows import Changes, Row, RowDigests
from antientropy.core.sketch import SketchBank
from antientropy.core.tokens import BUCKET_LEVEL, LEVEL_BITS, TOKEN_MAX, TokenRange, clipped, node_range
from antientropy.core.tombstones import expired, no_versions, row_expired
from antientropy.errors import StoreClosedError, StoreCorruptError, StoreError
from antientropy.limits import PENDING_CHANGES_MAX
from antientropy.stores.base import RowReader, RowStore, quarantining, rereading
from peerkit.logs import get_logger

logger = get_logger(__name__)

Item = TypeVar("Item")
Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


class ReplicaSnapshot:
    """Not changed by later writes. Thread-safe.

    Args:
        store: Where damaged rows are moved aside.
        reader: Its rows.
        index: That of the rows, cut around the range; it is this object's own.
        token_range: Which rows.
        floors: Tombstones below the floor of their bucket are left out, as if they were purged. Shape (256,).

    Raises:
        StoreError: the rows cannot be read; the reader is closed.
    """

    def __init__(
        self,
        store: RowStore,
        reader: RowReader,
        index: Index,
        token_range: TokenRange,
        floors: NDArray[np.uint64] | None = None,
    ) -> None:
        self.token_range: Final = token_range
        self.floors: Final = no_versions() if floors is None else floors
        self.index: Final = index
        self._store = store
        self._reader = reader
        self._lock = threading.Lock()
        self._closed = False
        try:
            edges = RowDigests.concatenate([*reader.digests(index.edges(token_range))])
            index.trim(token_range, edges)
            for part in reader.tombstones(int(self.floors.max())):
                gone = part.take(expired(part, self.floors) & token_range.holds(part.tokens))
                index.fold(Changes.went(gone))
        except BaseException:
            reader.close()
            raise

    def __enter__(self) -> ReplicaSnapshot:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def tree(self) -> HashTree:
        """The tree of exactly these rows."""
        return self.index.tree

    @property
    def sketch(self) -> SketchBank:
        """The sketches of exactly these rows."""
        return self.index.bank

    @property
    def root(self) -> Root:
        """The root of the tree."""
        return self.index.tree.root

    @property
    def epoch(self) -> int:
        """The seed epoch of tree and sketches."""
        return self.index.epoch

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Digests of all rows in some ranges (ascending, disjoint) and in this one; see ``RowReader.digests``."""
        for part in self._in_turns(self._reader.digests(clipped(ranges, self.token_range))):
            kept = part.take(~expired(part, self.floors))
            if len(kept):
                yield kept

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """The rows at some tokens (ascending) of this range; see :func:`sound_rows`."""
        floors = self.floors.tolist()
        wanted = [token for token in tokens if self.token_range.contains(token)]
        for row in self._in_turns(sound_rows(self._store, self._reader, wanted)):
            if not row_expired(row, floors):
                yield row

    def _in_turns(self, items: Iterator[Item]) -> Iterator[Item]:
        """One thread at a time reads, and none after the snapshot was closed."""
        while True:
            with self._lock:
                if self._closed:
                    raise StoreClosedError("the snapshot of this repair session has been closed")
                item = next(items, None)
            if item is None:
                return
            yield item

    def close(self) -> None:
        """Give the store's pages back. Idempotent; waits for a read that is under way."""
        with self._lock:
            self._closed = True
            self._reader.close()


def sound_rows(store: RowStore, reader: RowReader, tokens: Sequence[int]) -> Iterator[Row]:
    """The rows at some tokens (ascending). Damaged ones are moved aside and left out, where the store can do so.

    So one damaged row does not keep the others from being repaired. The next comparison sees that it is missing, and it
    comes back from a replica that has it.

    Raises:
        StoreCorruptError: a row is damaged, and stays where it is.
    """
    left = list(tokens)
    while left:
        given = -1
        try:
            for row in reader.rows_at(left):
                given = row.token
                yield row
        except StoreCorruptError:
            damaged = _move_aside(store, reader, [token for token in left if token >= given])
            if not damaged:
                raise
            left = [token for token in left if token > given and token not in damaged]
        else:
            return


def _move_aside(store: RowStore, reader: RowReader, tokens: Sequence[int]) -> set[int]:
    """Move the damaged rows at some tokens aside; returns their tokens."""
    able, again = quarantining(store), rereading(reader)
    if able is None or again is None:
        return set()
    found = {
        token: [name for turn in again.reread(TokenRange(token, token)) for name in turn.damaged] for token in tokens
    }
    moved = able.quarantine([name for names in found.values() for name in names])
    logger.warning("%d damaged rows were moved aside; the next repair brings them back if others have them", moved)
    return {token for token, names in found.items() if names}


async def in_thread(
    executor: Executor | None, function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Run what blocks for a store or the processor."""
    return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)


async def open_in_thread(executor: Executor, opening: Callable[[], ReplicaSnapshot]) -> ReplicaSnapshot:
    """Open a snapshot in a worker thread; when the caller is cancelled, the snapshot is closed all the same."""
    future = asyncio.get_running_loop().run_in_executor(executor, opening)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        future.add_done_callback(_close_late)
        raise


def _close_late(opening: asyncio.Future[ReplicaSnapshot]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


async def close_in_thread(executor: Executor, close: Callable[[], None]) -> None:
    """Give pages of the store back in a worker thread, also when the caller is cancelled."""
    await asyncio.shield(asyncio.get_running_loop().run_in_executor(executor, close))


#: Rows of one view, taken into the index at once: sorting and reducing many is cheaper a row, and 5 MB are little.
_ROWS_PER_VIEW: Final = 131_072
#: Where rows are read slowly, a view ends after so long all the same: 1,000 rows that are put meanwhile take 11 MB.
_VIEW_SECONDS_MAX: Final = 0.25


def take_rows(
    store: RowStore,
    index: Index,
    taken_log: Callable[[], Iterable[Changes]],
    progress: Callable[[float], None],
) -> None:
    """Take all rows of a store into an empty index, in bounded memory, while writes go on.

    Afterwards it is that of the rows as they were when ``taken_log`` was called last. Changes between two views are
    told apart by their tokens: those of rows that have been read are taken in, all others the next view shows anyhow.

    Args:
        store: Its listener keeps a log of changes.
        index: Nobody else changes it meanwhile.
        taken_log: Gives what was logged since the last call. Called while a view opens, so it is short.
        progress: Told the share of the token line that is done, 0 to 1; what it raises ends the scan.

    Raises:
        StoreError: the rows cannot be read; the index is of no use.
    """
    first = 0
    while first <= TOKEN_MAX:
        changes, rows, following = _view(store, taken_log, first)
        index.fold(changes.take(changes.tokens < np.uint64(first)))
        index.fold_rows(rows)
        first = following
        progress(first / (TOKEN_MAX + 1))


def _view(store: RowStore, taken_log: Callable[[], Iterable[Changes]], first: int) -> tuple[Changes, RowDigests, int]:
    """What was logged until a view opened, rows of it from a token on, and the token where the next one goes on."""
    log: list[Changes] = []
    parts: list[RowDigests] = []
    count, first_at, sorting = 0, 0.0, 0.0
    reader = store.read(lambda: log.extend(taken_log()))
    opened_at = time.monotonic()
    try:
        for part in reader.digests([TokenRange(first, TOKEN_MAX)]):
            now = time.monotonic()
            # From the first rows on: a store may have to sort all of them before it gives any.
            if not parts:
                first_at, sorting = now, now - opened_at
            parts.append(part)
            count += len(part)
            is_long = count >= _ROWS_PER_VIEW or now >= first_at + _VIEW_SECONDS_MAX
            # A store that sorts all rows for each view must not do that for a handful of them.
            if is_long and (sorting < _VIEW_SECONDS_MAX or now - first_at >= sorting):
                # Rows that share the last token may not all have come yet.
                rows, last = RowDigests.concatenate(parts), part.tokens[-1]
                before = rows.take(slice(0, int(np.searchsorted(rows.tokens, last))))
                at_last = reader.digests([TokenRange(int(last), int(last))])
                return Changes.concatenate(log), RowDigests.concatenate([before, *at_last]), int(last) + 1
        return Changes.concatenate(log), RowDigests.concatenate(parts), TOKEN_MAX + 1
    finally:
        reader.close()


#: The mark under which a replica keeps its seed epoch.
EPOCH_MARK: Final = "epoch"


class Replica:
    """A store and its index. Thread-safe; methods may block and are called from worker threads.

    Args:
        store: The store to index.
        tree_depth: Of the hash tree; None: by the number of rows, deeper while they become more.
        epoch: Seed epoch of all hashes; None: the last one that was used, 0 at first. Replicas compare under one epoch.
    """

    def __init__(self, store: RowStore, *, tree_depth: int | None = None, epoch: int | None = None) -> None:
        self.store: Final = store
        self._depth_wanted = tree_depth
        self._epoch_wanted = epoch
        self._index_lock = threading.Lock()
        self._index: Index | None = None
        self._log_lock = threading.Lock()
        self._log: list[Changes] = []
        self._scan_log: list[Changes] | None = None
        """What is written while an index is made from all rows."""
        self._pending = 0
        """Rows in the log."""
        self._open_lock = threading.Lock()
        # One thread makes indexes, one after the other.
        self._worker = ThreadPoolExecutor(1, "antientropy index")
        self._open_future: Future[None] | None = None
        self._growing = False
        self._closed = False
        self.scanned_share = 0.0
        """How much of its rows the replica has looked at, 0 to 1, while it makes its index."""

    def __enter__(self) -> Replica:
        self.open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def open(self) -> None:
        """Make the index from all rows. Idempotent; every other method does it when needed.

        Raises:
            StoreError: the store cannot be read.
        """
        with self._open_lock:
            if self._closed:
                raise StoreClosedError("the replica has been closed")
            if self._index is not None:
                return
            epoch = self._epoch_wanted
            if epoch is None:
                epoch = int.from_bytes(self.store.read_mark(EPOCH_MARK) or b"", "big")
            self.store.subscribe(self._record)
            try:
                self._make_index(epoch, self._depth_wanted)
            except BaseException:
                self.store.subscribe(None)
                raise

    def close(self) -> None:
        """Follow the store no longer; it stays the caller's. Idempotent; waits for the replica's thread."""
        self._closed = True
        self._worker.shutdown(cancel_futures=True)
        with self._open_lock:
            self.store.subscribe(None)

    @property
    def is_ready(self) -> bool:
        """Whether the index is made."""
        return self._index is not None

    def open_in_background(self) -> Future[None]:
        """Run :meth:`open` in the replica's worker thread. Calls made while it is running share one future."""
        with self._log_lock:
            if self._open_future is None or self._open_future.done():
                self._open_future = self._worker.submit(self.open)
            return self._open_future

    # --- what a repair needs ---

    @property
    def epoch(self) -> int:
        """The seed epoch of all hashes."""
        return self._opened().epoch

    @property
    def tree_depth(self) -> int:
        """Levels of the tree below its root."""
        return self._opened().depth

    def root(self, token_range: TokenRange, floors: NDArray[np.uint64] | None = None) -> Root:
        """All rows of a range in 16 bytes and their number, without tombstones below the floor of their bucket.

        Raises:
            StoreError: the store cannot be read.
        """
        self._opened()
        if token_range.is_full and not (floors is not None and floors.any() and self.store.tombstone_count):
            with self._index_lock:
                return self._folded().tree.root
        with self.snapshot(token_range, floors) as snapshot:
            return snapshot.root

    def snapshot(self, token_range: TokenRange, floors: NDArray[np.uint64] | None = None) -> ReplicaSnapshot:
        """Index and rows of a range at one point in time, without tombstones below the floor of their bucket.

        Raises:
            StoreError: the store cannot be read.
        """
        self._opened()
        with self._index_lock:
            log: list[Changes] = []
            # The log ends where the view begins. It is taken in outside of the store's lock.
            reader = self.store.read(lambda: log.extend(self._taken_log()))
            try:
                index = self._current()
                self._fold(index, log)
                index = index.cut(token_range)
            except BaseException:
                reader.close()
                raise
        return ReplicaSnapshot(self.store, reader, index, token_range, floors)

    def rebuild(self, epoch: int | None = None, *, tree_depth: int | None = None) -> Future[None]:
        """Make the index anew from all rows, in a thread, while the old one serves.

        ``epoch``: from now on another seed epoch, also after a restart. Errors of the store end the future.
        """
        if epoch is not None and not 0 <= epoch <= hashing.EPOCH_MAX:
            raise ValueError(f"epoch {epoch}: allowed is 0 to {hashing.EPOCH_MAX}")
        self._opened()
        return self._worker.submit(self._rebuild, epoch, tree_depth)

    def _rebuild(self, epoch: int | None, tree_depth: int | None) -> None:
        try:
            self._depth_wanted = tree_depth or self._depth_wanted
            before = self._opened().epoch
            epoch = before if epoch is None else epoch
            self._make_index(epoch, self._depth_wanted)
            if epoch != before:
                self.store.write_mark(EPOCH_MARK, epoch.to_bytes(4, "big"))
        except StoreError as error:
            logger.warning("the index could not be made anew: %s", error)
            raise
        finally:
            self._growing = False

    def is_sound(self, bucket: int) -> bool:
        """Whether the index of a bucket is that of its rows, which are read again.

        Raises:
            StoreError: the store cannot be read.
        """
        # A leaf of a small tree has several buckets.
        level = min(BUCKET_LEVEL, self.tree_depth)
        with self.snapshot(node_range(level, bucket >> LEVEL_BITS * (BUCKET_LEVEL - level))) as snapshot:
            made = Index.empty(snapshot.tree.depth, snapshot.epoch)
            for rows in snapshot.digests([snapshot.token_range]):
                made.fold_rows(rows)
            same = made.same_as(snapshot.index)
        with self._index_lock:
            return same and self._current().tree.adds_up(BUCKET_LEVEL)

    # --- following the store ---

    def _record(self, changes: Changes) -> None:
        """The listener: called under the store's write lock."""
        with self._log_lock:
            self._log.append(changes)
            self._pending += len(changes)
            if self._scan_log is not None:
                self._scan_log.append(changes)
            is_full = self._pending >= PENDING_CHANGES_MAX
        if is_full and self._index is not None and self._index_lock.acquire(blocking=False):
            try:
                self._folded()
            finally:
                self._index_lock.release()

    def _taken_log(self) -> list[Changes]:
        with self._log_lock:
            log, self._log, self._pending = self._log, [], 0
        return log

    def _folded(self) -> Index:
        """The index with the log taken in; the caller holds ``_index_lock``."""
        index = self._current()
        self._fold(index, self._taken_log())
        return index

    def _fold(self, index: Index, log: list[Changes]) -> None:
        if not log:
            return
        index.fold(Changes.concatenate(log))
        if self._depth_wanted is None and not self._growing and outgrown(index.depth, index.tree.root.count):
            self._growing = True
            self._worker.submit(self._rebuild, None, None)

    def _current(self) -> Index:
        if self._index is None or self._closed:
            raise StoreClosedError("the replica is not open")
        return self._index

    def _opened(self) -> Index:
        if self._index is None:
            self.open()
        return self._current()

    # --- making the index ---

    def _make_index(self, epoch: int, depth: int | None) -> None:
        """Make the index from all rows, while writes go on and an older index serves."""
        index = Index.empty(depth_for(self.store.row_count) if depth is None else depth, epoch)
        self._swap_scan_log([])
        try:
            take_rows(self.store, index, lambda: self._swap_scan_log([]), self._tell)
            with self._index_lock:
                # Most of what was written meanwhile is taken in here, the rest when the index is used.
                index.fold(Changes.concatenate(self._swap_scan_log([])))
                with self._log_lock:
                    self._log, self._scan_log = self._scan_log or [], None
                    self._pending = sum(map(len, self._log))
                    self._index = index
        finally:
            self._swap_scan_log(None)

    def _swap_scan_log(self, log: list[Changes] | None) -> list[Changes]:
        with self._log_lock:
            before, self._scan_log = self._scan_log, log
        return before or []

    def _tell(self, share: float) -> None:
        """Called during a scan of all rows; ends it when the replica closes."""
        self.scanned_share = share
        if self._closed:
            raise StoreClosedError("the replica has been closed")
