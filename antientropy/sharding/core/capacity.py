"""Finds the members that have no room for the partitions which a change of the roster would give them.

A change that fits must never be rejected, so every doubt counts in its favor:

1. A member with unknown figures has room, and a partition that no complete holder has measured is empty.
2. A partition has the smallest size that a complete holder reports, less the error of the sample.
3. A partition that a member has started to fill needs no further room, and one that it will drop makes room.
4. A member that gains no partition is not checked, so a change that relieves a full cluster is accepted.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from antientropy.sharding.core.roster import HOLDING_STATES, Roster, select_partitions

#: The number of standard errors that are subtracted from an estimate. It is then too high less than once in 30,000.
_STANDARD_ERRORS: Final = 4


class PartitionSize(NamedTuple):
    """An estimate of the least space that a copy of a partition takes, with its standard error."""

    size_bytes: int = 0
    error_bytes: int = 0


class Space(NamedTuple):
    """The figures of one member's store."""

    free_bytes: int | None
    """The most that the store can still grow, or None if that is unknown."""
    stored_bytes: int
    partitions: Sequence[PartitionSize]


class Shortage(NamedTuple):
    """A member that needs at least ``needed_bytes``, and has at most ``free_bytes``."""

    host_id: str
    needed_bytes: int
    free_bytes: int


def find_receivers(before: Roster, after: Roster) -> list[str]:
    """Return the members that own a further partition in ``after``."""
    return sorted(
        host_id for host_id, owned in after.owned_partitions.items() if owned - before.owned_partitions[host_id]
    )


def find_shortages(before: Roster, after: Roster, spaces: Mapping[str, Space]) -> list[Shortage]:
    """Return the members that cannot hold their partitions of ``after``. ``spaces`` has the figures by host ID."""
    shortages = []
    for host_id in find_receivers(before, after):
        space, owned = spaces.get(host_id), after.owned_partitions[host_id]
        if space is None or space.free_bytes is None:
            continue
        incoming = owned - select_partitions(after.members[host_id].partitions, HOLDING_STATES)
        sizes = [_find_size(before, partition, spaces) for partition in incoming]
        error_bytes = math.hypot(*(size.error_bytes for size in sizes))
        needed_bytes = int(sum(size.size_bytes for size in sizes) - _STANDARD_ERRORS * error_bytes)
        free_bytes = space.free_bytes + _estimate_released_bytes(space, owned)
        if needed_bytes > free_bytes:
            shortages.append(Shortage(host_id, needed_bytes, free_bytes))
    return shortages


def _find_size(roster: Roster, partition: int, spaces: Mapping[str, Space]) -> PartitionSize:
    holders = roster.views[partition].complete.intersection(spaces)
    return min((spaces[host_id].partitions[partition] for host_id in holders), default=PartitionSize())


def _estimate_released_bytes(space: Space, owned: frozenset[int]) -> int:
    """Return the share of a store that the partitions outside ``owned`` take."""
    total_bytes = sum(size.size_bytes for size in space.partitions)
    kept_bytes = sum(space.partitions[partition].size_bytes for partition in owned)
    return space.stored_bytes * (total_bytes - kept_bytes) // max(1, total_bytes)
