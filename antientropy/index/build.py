"""Indexes all rows of a store in chunks. Each has a short-lived reader, because an open one pins old pages."""

import time
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Final

import numpy as np

from antientropy.core.index import Index
from antientropy.core.rows import Changes, RowDigests
from antientropy.core.tokens import (
    TOKEN_MAX,
    TokenRange,
)
from antientropy.stores.source import RowReader, RowSource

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
    first_token, log = 0, list[Changes]()
    while first_token <= TOKEN_MAX:
        with closing(store.read(lambda: log.extend(drain_log()))) as reader:
            rows, next_token = _read_chunk(reader, first_token)
        changes = Changes.concatenate(log)
        log.clear()
        index.apply_changes(changes.take(changes.tokens < np.uint64(first_token)))
        index.add_rows(rows)
        first_token = next_token
        progress(first_token / (TOKEN_MAX + 1))


def _read_chunk(reader: RowReader, first_token: int) -> tuple[RowDigests, int]:
    """Return one batch of digests from ``first_token`` on, and the token at which to resume."""
    parts: list[RowDigests] = []
    count, first_rows_at, sort_seconds = 0, 0.0, 0.0
    opened_at = time.monotonic()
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
            return RowDigests.concatenate([earlier_rows, *rows_at_last_token]), int(last_token) + 1
    return RowDigests.concatenate(parts), TOKEN_MAX + 1
