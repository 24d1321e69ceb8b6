"""Reads and stores the rows that a repair streams, skipping and recording those that cannot be transferred.

Rows are read from the current state of the store, one page at a time, and no reader stays open between pages. A current
row is at least as new as the one that the search found, so sending it instead is always correct.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import Row
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tombstones import is_row_expired, zero_versions
from antientropy.errors import RowRejectedError
from antientropy.limits import CHUNK_BYTES_MAX
from antientropy.stores.base import RowStore, check_row
from antientropy.stores.source import RowSource

#: The maximum number of tokens per reader. A page takes a few milliseconds to read.
_PAGE_TOKENS_MAX: Final = 1_024
#: The number of tokens in the first page. It is small because a store may read ahead, and the rows may be large.
_FIRST_PAGE_TOKENS: Final = 64


def read_rows(
    store: RowSource,
    tokens: Sequence[int],
    skipped: SkippedRows,
    purge_watermarks: NDArray[np.uint64] | None = None,
) -> Iterator[Row]:
    """Read the current rows at the given tokens. No reader is open while the caller holds a row.

    Args:
        store: The store to read.
        tokens: The tokens in ascending order.
        skipped: The collection that receives the rows that are too large or invalid.
        purge_watermarks: One version per bucket, as a uint64 array of shape (256,). Older tombstones are omitted.

    Yields:
        The rows that can be sent, in token order.

    Raises:
        StoreError: The store cannot be read.
    """
    watermarks = (zero_versions() if purge_watermarks is None else purge_watermarks).tolist()
    for page in _read_pages(store, tokens):
        for row in page:
            if problem := _find_problem(row, store.value_bytes_max):
                skipped.add(row.token, row.key, problem)
            elif not is_row_expired(row, watermarks):
                yield row


def _read_pages(store: RowSource, tokens: Sequence[int]) -> Iterator[list[Row]]:
    start, page_size = 0, _FIRST_PAGE_TOKENS
    while page_tokens := tokens[start : start + page_size]:
        rows, token_count = _read_page(store, page_tokens)
        start, page_size = start + token_count, min(2 * token_count, _PAGE_TOKENS_MAX)
        yield rows


def _read_page(store: RowSource, tokens: Sequence[int]) -> tuple[list[Row], int]:
    """Return about one chunk of rows at most, and the number of ``tokens`` that they cover."""
    rows: list[Row] = []
    page_bytes = 0
    with closing(store.read()) as reader:
        for row in reader.rows_at(tokens):
            if page_bytes >= CHUNK_BYTES_MAX and row.token != rows[-1].token:
                return rows, max(1, bisect_left(tokens, row.token))
            rows.append(row)
            page_bytes += len(row.key) + len(row.value)
    return rows, len(tokens)


def apply_rows(store: RowStore, rows: Sequence[Row], skipped: SkippedRows) -> int:
    """Store rows that another replica sent.

    Rows that are too large or that the store rejects are added to ``skipped``, and the others are stored.

    Returns:
        The number of rows that changed the store.

    Raises:
        StoreError: The write failed for a reason that does not depend on the row, such as a full disk.
    """
    accepted_rows = []
    for row in rows:
        if len(row.value) > store.value_bytes_max:
            skipped.add(row.token, row.key, _find_problem(row, store.value_bytes_max))
        else:
            accepted_rows.append(row)
    return _apply_or_split(store, accepted_rows, skipped) if accepted_rows else 0


def _apply_or_split(store: RowStore, rows: Sequence[Row], skipped: SkippedRows) -> int:
    try:
        return store.apply(rows, from_repair=True)
    except RowRejectedError as error:
        if len(rows) == 1:
            skipped.add(rows[0].token, rows[0].key, f"was rejected by the store: {error}")
            return 0
    middle = len(rows) // 2
    return _apply_or_split(store, rows[:middle], skipped) + _apply_or_split(store, rows[middle:], skipped)


def _find_problem(row: Row, value_bytes_max: int) -> str:
    """Return the reason why ``row`` cannot be streamed, or an empty string if it can."""
    if len(row.value) > value_bytes_max:
        return f"has {len(row.value):,} bytes, more than value_bytes_max ({value_bytes_max:,})"
    try:
        check_row(row, value_bytes_max)
    except RowRejectedError as error:
        return f"cannot be sent: {error}"
    return ""
