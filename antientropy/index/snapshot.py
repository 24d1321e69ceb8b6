"""A fixed view of a replica's digests and index, in which a session searches for differences.

An open reader pins old pages of the store, so LMDB allocates new pages for every concurrent write, about 11 KiB for a
single row. A snapshot therefore keeps no reader open (see :mod:`antientropy.index.undo_log`).
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.index import Index
from antientropy.core.merkle import HashTree, Root
from antientropy.core.rows import Changes, RowDigests
from antientropy.core.sketch import SketchBank
from antientropy.core.tokens import (
    TokenRange,
    TokenSet,
)
from antientropy.core.tombstones import find_expired, zero_versions
from antientropy.index.undo_log import UndoLog
from antientropy.stores.source import RowReader
from peerkit.tasks import shield_quietly


class ReplicaSnapshot:
    """A point-in-time view of the digests and the index of a token set, returned by :meth:`BaseReplica.snapshot`.

    Later writes do not affect a snapshot. It is thread-safe. Close it promptly, because it records those writes.

    Args:
        reader: An open reader of the store. Only the constructor uses it, and the caller closes it.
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
        edge_rows = RowDigests.concatenate([*reader.digests(index.find_edges(tokens))])
        index.trim(tokens, edge_rows)
        for part in reader.tombstones(int(self.purge_watermarks.max())):
            expired_rows = part.take(find_expired(part, self.purge_watermarks) & tokens.contains_each(part.tokens))
            index.apply_changes(Changes.from_removed(expired_rows))

    def __enter__(self) -> ReplicaSnapshot:
        return self

    def __exit__(self, *_: object) -> None:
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
