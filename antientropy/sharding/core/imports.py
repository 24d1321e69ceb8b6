"""The history of imports, which the roster keeps as a set of 64-bit entries that members merge by union.

* A *start* is the time at which an import started, in milliseconds since the epoch. Adding 2**43 gives its *end*.
* A *mark* has the high 48 bits of the token of one of its keys, and the low 16 bits of its start.
* A *fingerprint* is the checksum of its rows. It is added with the end, when the import has finished.

An import marks its highest tokens, so a table is recognized even after most of its rows have changed.
"""

from collections.abc import Collection, Sequence
from typing import Final

from antientropy.sharding.limits import IMPORT_HOLD_SECONDS_MAX, IMPORTS_MAX

END_OFFSET: Final = 2**43
_ID_COUNT: Final = 2**16
_MARK_COUNT: Final = 8


def find_starts(entries: Collection[int], tokens: Collection[int]) -> list[int]:
    """Return the start of the import for each mark that is among ``tokens``, or 0 if that start is not known."""
    starts = {entry % _ID_COUNT: entry for entry in sorted(entries, reverse=True) if entry < END_OFFSET}
    prefixes = {token // _ID_COUNT for token in tokens}
    return [starts.get(entry % _ID_COUNT, 0) for entry in entries if entry // _ID_COUNT in prefixes]


def has_finished(entries: Collection[int], tokens: Sequence[int]) -> bool:
    """Return True if finished imports have marked most of the highest ``tokens``, which are in descending order."""
    ended = [
        any(start + END_OFFSET in entries for start in find_starts(entries, [token])) for token in tokens[:_MARK_COUNT]
    ]
    return 2 * sum(ended) > len(ended)


def build_entries(entries: Collection[int], tokens: Sequence[int], start: int) -> list[int]:
    """Return the start and the marks of a new import, or nothing if they could displace fingerprints."""
    if len(entries) >= IMPORTS_MAX // 2:
        return []
    used_ids = {entry % _ID_COUNT for entry in entries if entry < END_OFFSET}
    while start % _ID_COUNT in used_ids:
        start += 1
    return [start, *(token - token % _ID_COUNT + start % _ID_COUNT for token in tokens[:_MARK_COUNT])]


def is_import_pending(entries: Collection[int], now_seconds: float) -> bool:
    """Return True if a recent import is running or has failed, and therefore needs all tombstones."""
    recent = [entry for entry in entries if abs(entry / 1000 - now_seconds) < IMPORT_HOLD_SECONDS_MAX]
    return any(start + END_OFFSET not in entries for start in recent)
