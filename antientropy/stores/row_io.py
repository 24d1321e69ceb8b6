"""Reads and stores the rows that a repair streams, skipping and recording those that cannot be transferred.

Rows are read from the current state of the store, one page at a time, and no reader stays open between pages. A current
row is at least as new as the one that the search found, so sending it instead is always correct.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tombstones import find_expired
from antientropy.errors import RowRejectedError
from antientropy.limits import CHUNK_TOKENS, KEY_BYTES_MAX, ROWS_PER_SLICE
from antientropy.stores.base import RowStore
from antientropy.stores.source import RowSource, iter_batches


def read_rows(
    store: RowSource,
    tokens: Sequence[int],
    skipped: SkippedRows,
    purge_watermarks: NDArray[np.uint64] | None = None,
    tokens_per_batch: int = CHUNK_TOKENS,
) -> Iterator[RowBatch]:
    """Read the current rows at the given tokens. No reader is open while the caller holds a batch.

    Args:
        store: The store to read.
        tokens: The tokens in ascending order.
        skipped: The collection that receives the rows that are too large or invalid.
        purge_watermarks: One version per partition, as a uint64 array of shape (256,). Older tombstones are omitted.
        tokens_per_batch: The maximum number of tokens in one batch.

    Yields:
        The rows that can be sent, in token order.

    Raises:
        StoreError: The store cannot be read.
    """

    def read_batch(page: Sequence[int]) -> RowBatch:
        with closing(store.read()) as reader:
            return reader.batch_at(page)

    for stored in iter_batches(read_batch, tokens, tokens_per_batch):
        batch = drop_oversized(stored, store.value_bytes_max, skipped)
        yield batch if purge_watermarks is None else batch.take(~find_expired(batch.headers, purge_watermarks))


def drop_oversized(batch: RowBatch, value_bytes_max: int, skipped: SkippedRows) -> RowBatch:
    """Return the rows that are within the limits, and add the others to ``skipped``."""
    is_valid = np.fromiter(map(len, batch.keys), np.int64) <= KEY_BYTES_MAX
    is_valid &= np.fromiter(map(len, batch.values), np.int64) <= value_bytes_max
    for row in batch.take(~is_valid).to_rows():
        if len(row.value) > value_bytes_max:
            problem = f"has {len(row.value):,} bytes, more than value_bytes_max ({value_bytes_max:,})"
        else:
            problem = f"cannot be sent: invalid key: expected 1 to {KEY_BYTES_MAX} bytes, got {len(row.key)}"
        skipped.add(row.token, row.key, problem)
    return batch.take(is_valid)


def apply_rows(store: RowStore, rows: RowBatch, skipped: SkippedRows) -> int:
    """Store rows that another replica sent.

    Rows that are too large or that the store rejects are added to ``skipped``, and the others are stored.

    Returns:
        The number of rows that changed the store.

    Raises:
        StoreError: The write failed for a reason that does not depend on the row, such as a full disk.
    """
    rows = drop_oversized(rows, store.value_bytes_max, skipped)
    # Short transactions let the application's writes interleave.
    starts = range(0, len(rows), ROWS_PER_SLICE)
    return sum(_apply_or_split(store, rows.take(slice(start, start + ROWS_PER_SLICE)), skipped) for start in starts)


def _apply_or_split(store: RowStore, rows: RowBatch, skipped: SkippedRows) -> int:
    try:
        return store.apply_batch(rows)
    except RowRejectedError as error:
        if len(rows) == 1:
            skipped.add(int(rows.headers.tokens[0]), rows.keys[0], f"was rejected by the store: {error}")
            return 0
    halves = slice(len(rows) // 2), slice(len(rows) // 2, None)
    return sum(_apply_or_split(store, rows.take(half), skipped) for half in halves)
