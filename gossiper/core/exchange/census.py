"""Censuses: endpoint lists that two nodes derive independently, so that columns can refer to endpoints by index.

A census lists each endpoint with the generation that was current at a *cut*. The cut is at least 16 intervals in the
past, so every node has learned of those generations. Nodes that agree on the state at the cut have the same census,
regardless of what they have learned since. Endpoints that joined or restarted after the cut are sent as plain digests.

A census excludes endpoints for which only the address is known. It also excludes those that will be forgotten soon,
because nodes forget them at slightly different times.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from xxhash import xxh3_128_digest

from gossiper.core.messages import Int64Column, Mask, Slots
from gossiper.core.table import EndpointTable

#: The minimum age of a cut, in intervals. The maximum age is twice this. Without rumours, an update reaches all of
#: 1,000 nodes within 8 intervals, or within 12 intervals at 10% message loss.
CENSUS_SETTLE_INTERVALS: Final = 16
#: The time before its expiry at which an endpoint is dropped from censuses.
CENSUS_EXPIRY_MS: Final = 300_000
#: The maximum number of cached censuses. Peers with skewed clocks use different cuts.
CENSUSES_MAX: Final = 8


@dataclass(frozen=True, slots=True, eq=False)
class Census:
    """The endpoints at one cut, stored as columns and sorted by the xxh3_128 hash of the endpoint."""

    cut_ms: int
    slots: Slots
    """The table slot of each entry. These are valid while the table's ``membership_version`` is unchanged."""
    membership_version: int
    content: Int64Column
    """An (n, 4) array with both halves of the endpoint's hash, the generation and the interval in milliseconds."""
    generations: Int64Column
    interval_ms: Int64Column
    """The interval of each entry, or a scalar if all are equal, because scalar division is ten times faster."""
    digest: bytes
    """The xxh3_128 hash of ``content`` in little-endian byte order."""
    superseded: Mask
    """A mask of the entries whose endpoints have started a newer generation since the cut."""
    is_current: bool
    """True if no entry is superseded."""
    uncovered_slots: Slots
    """The slots of endpoints whose current generation is not in the census."""
    local_index: int
    """The index of the local node's current generation, or -1 if it is not in the census."""

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self.slots)

    def expected_heartbeats(self, as_of_ms: int) -> Int64Column:
        """Return the heartbeat that each entry should have at wall-clock time ``as_of_ms``."""
        expected: Int64Column = (as_of_ms - 1000 * self.generations) // self.interval_ms
        return expected


class Censuses:
    """A cache of censuses by cut. Each census is built on first use and is valid until the membership changes."""

    def __init__(self, table: EndpointTable, local_slot: int) -> None:
        self._table = table
        self._local_slot = local_slot
        self._cache: dict[int, Census] = {}

    def get(self, cut_ms: int) -> Census:
        """Return the census for a cut, building it if necessary."""
        census = self._cache.pop(cut_ms, None)
        if census is None or census.membership_version != self._table.membership_version:
            census = self._build(cut_ms)
        self._cache[cut_ms] = census
        if len(self._cache) > CENSUSES_MAX:
            # Evict the least recently used census. Evicting the oldest cut would favor peers whose clocks run ahead.
            del self._cache[next(iter(self._cache))]
        return census

    def _build(self, cut_ms: int) -> Census:
        table = self._table
        is_eligible = table.in_use & (table.generation > 0) & (table.expire_ms > cut_ms + CENSUS_EXPIRY_MS)
        uses_current = is_eligible & (table.started_ms < cut_ms)
        uses_previous = (
            is_eligible & ~uses_current & (table.previous_generation > 0) & (table.previous_started_ms < cut_ms)
        )
        slots = np.flatnonzero(uses_current | uses_previous)
        order = np.lexsort((table.hash_low[slots].view(np.uint64), table.hash_high[slots].view(np.uint64)))
        slots = slots[order]
        generations = np.where(uses_previous[slots], table.previous_generation[slots], table.generation[slots])
        intervals_ms = np.where(uses_previous[slots], table.previous_interval_ms[slots], table.interval_ms[slots])
        content = np.stack((table.hash_high[slots], table.hash_low[slots], generations, intervals_ms), axis=1)
        superseded: Mask = table.generation[slots] != generations
        uncovered_slots = table.in_use & (table.generation > 0)
        uncovered_slots[slots[~superseded]] = False
        local_index = ((slots == self._local_slot) & ~superseded).nonzero()[0]
        return Census(
            cut_ms=cut_ms,
            slots=slots,
            membership_version=table.membership_version,
            content=content,
            generations=generations,
            interval_ms=intervals_ms[0] if len(slots) and (intervals_ms == intervals_ms[0]).all() else intervals_ms,
            digest=xxh3_128_digest(content.astype("<i8", copy=False).tobytes()),
            superseded=superseded,
            is_current=not superseded.any(),
            uncovered_slots=uncovered_slots.nonzero()[0],
            local_index=int(local_index[0]) if len(local_index) else -1,
        )


def compute_cut(as_of_ms: int, interval_ms: int) -> int:
    """Return the cut in Unix milliseconds: the latest multiple of 16 intervals that is at least 16 intervals old."""
    settle_ms = CENSUS_SETTLE_INTERVALS * interval_ms
    return max(0, as_of_ms // settle_ms - 1) * settle_ms
