"""Keeps the rows that a member has pushed, until each of the other stores has merged them.

Each store has a queue, and the queues share the rows. The rows for a store that does not reply are its *hints*. These
rules hold:

1. A row leaves a queue only if the store has merged or rejected it, or by rule 2 or 3.
2. Hints are among the newest ``bytes_max`` of all pushed rows, and expire after ``HINT_SECONDS_MAX``. One limit thus
   bounds the hints of any number of stores.
3. A store that replies may be twice as far behind, so that new rows do not displace the hints that it is receiving.
4. A new queue starts with the recent rows, and those that any store which is up still lacks. The new store may copy
   from a peer that has not merged them yet.
5. A receipt counts a store that has merged all of its rows. A stop or a restart, which may empty it, undoes that.

Source: the hinted handoff of DeCandia et al., "Dynamo: Amazon's highly available key-value store" (2007).
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

#: The age at which a hint is left to the repair.
HINT_SECONDS_MAX: Final = 600.0
#: The age up to which a row is sent to a store that appears.
RECENT_SECONDS: Final = 5.0
#: The memory that a queued row takes in addition to its key and its value.
_ROW_OVERHEAD_BYTES: Final = 250


@dataclass(slots=True, eq=False)
class Receipt:
    """The progress of ``row_count`` rows for which a writer waits."""

    row_count: int
    merged_counts: Counter[str] = field(default_factory=Counter)
    rejection: str = ""
    """The last failure of another store's ``merge`` for a call with one of the rows."""

    @property
    def stores(self) -> list[str]:
        """The stores that have merged all the rows."""
        return [store for store, count in self.merged_counts.items() if count == self.row_count]


class Entry:
    """One pushed row, as its encoded key, its version and its encoded value.

    Attributes:
        size_bytes: The memory that the entry takes. Every queue reads it, so it is computed only once.
        offset: The size of all rows that the outbox has received, up to and including this one.
    """

    __slots__ = ("added_at", "offset", "receipt", "row", "size_bytes")

    def __init__(self, row: tuple[bytes, int, bytes], receipt: Receipt | None = None) -> None:
        self.row, self.receipt = row, receipt
        self.size_bytes = len(row[0]) + len(row[2]) + _ROW_OVERHEAD_BYTES
        self.offset, self.added_at = 0, 0.0


class Outbox:
    """The queues of one member and keyspace. Times are seconds on a monotonic clock.

    Attributes:
        queues: The entries that each store lacks, oldest first. Only this class changes them.
        receipts: The receipts for which writers are waiting. Their rows count as recent.
        offset: The offset of the newest entry.
    """

    def __init__(self, bytes_max: int) -> None:
        self.queues: dict[str, deque[Entry]] = {}
        self.receipts: set[Receipt] = set()
        self._bytes_max = bytes_max
        self._recent = deque[Entry]()
        self.offset = 0

    def open_queue(self, store: str, up_stores: Iterable[str], now: float) -> None:
        """Queue the recent rows for a store that has appeared or restarted, and reset its receipts. Its hints stay."""
        self._trim_recent(now)
        entries = set(self._recent).union(*(self.queues.get(name, ()) for name in (store, *up_stores)))
        self.queues[store] = deque(sorted(entries, key=lambda entry: entry.offset))
        self._reset_receipts(store)

    def close_queue(self, store: str) -> None:
        """Discard the rows for a store that has stopped."""
        del self.queues[store]
        self._reset_receipts(store)

    def _reset_receipts(self, store: str) -> None:
        for receipt in self.receipts:
            del receipt.merged_counts[store]

    def add(self, entries: Sequence[Entry], now: float) -> None:
        """Queue rows for all stores. Call :meth:`trim` for each store afterward."""
        for entry in entries:
            self.offset += entry.size_bytes
            entry.offset, entry.added_at = self.offset, now
        for queue in self._recent, *self.queues.values():
            queue.extend(entries)
        self._trim_recent(now)

    def _trim_recent(self, now: float) -> None:
        while self._recent:
            oldest = self._recent[0]
            is_recent = now - oldest.added_at <= RECENT_SECONDS or oldest.receipt in self.receipts
            if is_recent and self.offset - oldest.offset < self._bytes_max:
                return
            self._recent.popleft()

    def trim(self, store: str, now: float, *, is_replying: bool) -> int:
        """Drop the rows of a queue that exceed its size or its age, and return their number."""
        queue = self.queues[store]
        count, bytes_max = len(queue), 2 * self._bytes_max if is_replying else self._bytes_max
        while queue and self.offset - queue[0].offset >= bytes_max:
            queue.popleft()
        while queue and not is_replying and now - queue[0].added_at > HINT_SECONDS_MAX:
            queue.popleft()
        return count - len(queue)

    def list_oldest(self, store: str, size_bytes: int) -> list[Entry]:
        """Return the oldest entries of a queue, up to and including the one at which they reach ``size_bytes``."""
        entries = []
        for entry in self.queues[store]:
            entries.append(entry)
            size_bytes -= entry.size_bytes
            if size_bytes <= 0:
                break
        return entries

    def remove(self, store: str, entries: Iterable[Entry], *, is_merged: bool) -> None:
        """Remove entries that a store has merged or rejected. Pass each entry only once."""
        queue = self.queues[store]
        for entry in entries:
            if queue and entry.offset >= queue[0].offset:  # Otherwise it was dropped during the call.
                queue.remove(entry)
            if is_merged and entry.receipt is not None:
                entry.receipt.merged_counts[store] += 1
