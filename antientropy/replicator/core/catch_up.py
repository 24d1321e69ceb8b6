"""Decides whether a store that has started only had to *catch up*, which saves a repair of all stores.

After such a copy, the store is equal to its source, and the source to all others. These conditions must all hold:

1. The first copy was from a filled store, and has completed. An earlier attempt may have left rows on another store.
2. Under half of the rows differed. A new store also needs the unpushed rows that only the other stores have.
3. All members push to the store. It would otherwise miss their next writes.
4. The last repair of all stores has completed, and no miss is known. The source may otherwise lack a write.
"""

from typing import NamedTuple


class FirstCopy(NamedTuple):
    """The circumstances of a store's first copy."""

    is_source_filled: bool
    has_completed: bool
    differing_count: int
    row_count: int
    """The number of rows that the store has after the copy."""
    do_all_push: bool
    were_stores_in_sync: bool


def has_only_caught_up(copy: FirstCopy) -> bool:
    """Return True if ``copy`` needs no repair of all stores, once the rows that differed have been pushed."""
    is_small = 2 * copy.differing_count < copy.row_count
    return copy.is_source_filled and copy.has_completed and is_small and copy.do_all_push and copy.were_stores_in_sync
