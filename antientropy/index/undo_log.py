"""Reads the digests that a store had at an earlier moment, without keeping a reader open since that moment.

A search for differences needs a fixed view of the digests, and waits for the network and the throttle between its
reads. An open reader would pin about 11 KiB of an LMDB file for every concurrent write. The changes that the store
reports take 33 bytes each, and undoing them on the current digests gives the same view.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import Changes, RowDigests
from antientropy.core.tokens import TokenRange, TokenSet, mark_tokens
from antientropy.errors import StoreClosedError
from antientropy.limits import PENDING_CHANGES_MAX, SNAPSHOT_CHANGES_MAX
from antientropy.stores.source import RowReader, RowSource

INTERRUPTED_MESSAGE: Final = "a write to the store was interrupted during this repair; run the repair again"


class UndoLog:
    """The changes to a token set since a snapshot was taken. The class is thread-safe.

    Args:
        tokens: The tokens of the snapshot. Changes to others are discarded.
        store: The store that reports the changes.
    """

    def __init__(self, tokens: TokenSet, store: RowSource) -> None:
        self._tokens = tokens
        self._store = store
        self._interrupted_write_count = store.interrupted_write_count
        self._lock = threading.Lock()
        self._pending: list[Changes] = []
        self._pending_count = 0
        self._blocks: list[Changes] = []
        self._count = 0
        self._closed_reason = ""

    @property
    def is_closed(self) -> bool:
        """True if the log has stopped recording changes."""
        return bool(self._closed_reason)

    def record(self, changes: Changes) -> None:
        """Append the changes of one commit. The store's listener calls this under the store's write lock."""
        with self._lock:
            if self._closed_reason:
                return
            self._pending.append(changes)
            self._pending_count += len(changes)
            if self._pending_count >= PENDING_CHANGES_MAX:
                self._pack_pending()
            is_full = self._count > SNAPSHOT_CHANGES_MAX
        if is_full:
            self.close(
                f"more than {SNAPSHOT_CHANGES_MAX:,} changes were written during one search for differences; "
                "raise bytes_per_second or repair smaller ranges"
            )

    def close(self, reason: str = "the snapshot of this repair session has been closed") -> None:
        """Discard the log. Later reads fail with ``reason``."""
        with self._lock:
            self._closed_reason = self._closed_reason or reason
            self._pending, self._blocks = [], []

    def read_digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Yield the digests that the store had in the ascending, disjoint ``ranges`` when the log started.

        A reader is open until the iterator is exhausted or discarded, so the caller must not wait between chunks.

        Raises:
            StoreClosedError: The log or the store has been closed, or the log may have missed a write.
        """
        yield from self._read(lambda reader: reader.digests(ranges), lambda tokens: mark_tokens(tokens, ranges))

    def read_digests_at(self, tokens: NDArray[np.uint64]) -> RowDigests:
        """Return the digests that the store had at the ascending, distinct ``tokens``, or raise ``StoreError``."""
        parts = self._read(lambda reader: reader.digests_at(tokens.tolist()), lambda changed: np.isin(changed, tokens))
        return RowDigests.concatenate([*parts])

    def _read(
        self,
        read: Callable[[RowReader], Iterator[RowDigests]],
        select: Callable[[NDArray[np.uint64]], NDArray[np.bool_]],
    ) -> Iterator[RowDigests]:
        """Yield the chunks of ``read`` as they were when the log started. ``select`` marks the tokens that it reads."""
        log: list[Changes] = []
        with closing(self._store.read(lambda: log.extend(self._copy()))) as reader:
            self._check_open()
            changes = Changes.concatenate(log)
            undo = _sum_changes(changes.take(select(changes.tokens)), negate=True)
            for part in read(reader):
                # An added row is undone in the chunk that contains it, and a removed row in the first chunk after it.
                is_due = (undo.signs > 0) & (undo.tokens <= part.tokens[-1])
                is_due |= (undo.signs < 0) & (undo.tokens >= part.tokens[0]) & (undo.tokens <= part.tokens[-1])
                yield _apply(part, undo.take(is_due)) if is_due.any() else part
                undo = undo.take(~is_due | (undo.signs < 0))
                self._check_open()
            yield _apply(RowDigests.empty(), undo)

    def _copy(self) -> list[Changes]:
        with self._lock:
            return [*self._blocks, *self._pending]

    def _pack_pending(self) -> None:
        changes = Changes.concatenate(self._pending)
        changes = changes.take(self._tokens.contains_each(changes.tokens))
        self._pending, self._pending_count = [], 0
        if len(changes):
            self._blocks.append(changes)
            self._count += len(changes)

    def _check_open(self) -> None:
        if self._store.interrupted_write_count != self._interrupted_write_count:
            self.close(INTERRUPTED_MESSAGE)
        if self._closed_reason:
            raise StoreClosedError(self._closed_reason)


def _sum_changes(changes: Changes, *, negate: bool = False) -> Changes:
    """Return the net effect of ``changes`` in token order. A row that was added and removed again is omitted."""
    if not len(changes):
        return changes
    columns = np.column_stack((changes.tokens, changes.versions, changes.digests))
    order = np.lexsort(columns.T[::-1])
    columns = columns[order]
    starts = np.flatnonzero(np.concatenate(([True], (columns[1:] != columns[:-1]).any(axis=1))))
    signs = np.sign(np.add.reduceat(changes.signs[order].astype(np.int64), starts)).astype(np.int8)
    columns, signs = columns[starts[signs != 0]], signs[signs != 0]
    return Changes(columns[:, 0], columns[:, 1], columns[:, 2:], -signs if negate else signs)


def _apply(rows: RowDigests, changes: Changes) -> RowDigests:
    """Return ``rows`` after ``changes``, in token order. The removal of a row that is not in ``rows`` is ignored."""
    is_affected = np.isin(rows.tokens, changes.tokens)
    net = _sum_changes(Changes.concatenate([Changes.from_added(rows.take(is_affected)), changes]))
    net = net.take(net.signs > 0)
    merged = RowDigests.concatenate([rows.take(~is_affected), RowDigests(net.tokens, net.versions, net.digests)])
    return merged.take(np.argsort(merged.tokens, kind="stable"))
