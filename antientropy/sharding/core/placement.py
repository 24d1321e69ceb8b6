"""Assigns the owners of each partition, as a pure function of the members and the replication factor.

The token space is divided into 256 fixed partitions. The index, the sketches and the watermarks are kept for each, so
comparing a partition reads no rows. Riak and Garage use fixed partitions too.

1. Each partition ranks the members by a hash of both (rendezvous hashing; Thaler and Ravishankar, 1998).
2. It takes members in that order, but uses a data center again only when every other one has been used as often or has
   no members left. The racks of each data center take turns in the same way. A member that joins or leaves therefore
   changes at most one owner of each partition.
3. A member that got more than ``LOAD_FACTOR`` times the average of its rack passes its lowest-ranked partitions on to
   other members of that rack (Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2018).
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from antientropy.core.hashing import token_of
from antientropy.core.tokens import PARTITION_SHIFT, PARTITIONS

#: The most that a member owns, relative to the average of its rack. A lower bound would move more partitions between
#: members that have not changed.
LOAD_FACTOR: Final = 1.25


class Candidate(NamedTuple):
    """A member that may own partitions."""

    host_id: str
    placement_key: str
    """The key that ranks the member. A replacement has the key of its predecessor, and so gets the same partitions."""
    rack: tuple[str, str]
    """The data center and the rack."""


def partition_of(key: bytes) -> int:
    """Return the partition of a key.

    Args:
        key: The key of a row.

    Returns:
        A number from 0 to 255, which is the top 8 bits of the key's token.
    """
    return token_of(key) >> PARTITION_SHIFT


# The members change rarely, but each change of a partition's state makes a new roster that asks for the owners again.
@lru_cache(maxsize=16)
def assign_owners(candidates: frozenset[Candidate], replication_factor: int) -> tuple[tuple[str, ...], ...]:
    """Return the host IDs of the owners of each partition, with the primary first.

    A partition has ``replication_factor`` owners, or all candidates if there are fewer.
    """
    scores = [
        {member: token_of(f"{member.placement_key}/{partition}".encode()) for member in sorted(candidates)}
        for partition in range(PARTITIONS)
    ]
    rankings = [sorted(score, key=score.__getitem__) for score in scores]
    owners = [_spread(ranking, replication_factor) for ranking in rankings]
    racks: dict[tuple[str, str], list[Candidate]] = defaultdict(list)
    for member in sorted(candidates):
        racks[member.rack].append(member)
    loads = Counter(member for partition_owners in owners for member in partition_owners)
    for rack, members in racks.items():
        average = sum(loads[member] for member in members) / len(members)
        load_max = max(math.ceil(average), math.floor(LOAD_FACTOR * average))
        for member in [member for member in members if loads[member] > load_max]:
            owned = [partition for partition in range(PARTITIONS) if member in owners[partition]]
            for partition in sorted(owned, key=lambda partition: -scores[partition][member]):
                others = (other for other in rankings[partition] if other.rack == rack and loads[other] < load_max)
                successor = next((other for other in others if other not in owners[partition]), None)
                if successor is not None and loads[member] > load_max:
                    owners[partition][owners[partition].index(member)] = successor
                    loads.update({member: -1, successor: 1})
    return tuple(tuple(member.host_id for member in partition_owners) for partition_owners in owners)


def _spread(ranking: Sequence[Candidate], count: int) -> list[Candidate]:
    """Return the first ``count`` members of ``ranking``, taking turns between data centers, and within each, racks."""
    by_rack = _take_turns(ranking, lambda member: member.rack)
    # The last sort takes precedence. Otherwise two racks of one data center could hold a majority, and fail together.
    return _take_turns(by_rack, lambda member: member.rack[0])[:count]


def _take_turns(ranking: Sequence[Candidate], get_group: Callable[[Candidate], Hashable]) -> list[Candidate]:
    """Return ``ranking`` with each group's first member before any group's second, and otherwise in the same order."""
    group_counts: Counter[Hashable] = Counter()
    turns = {}
    for member in ranking:
        group = get_group(member)
        turns[member] = group_counts[group]
        group_counts[group] += 1
    return sorted(ranking, key=turns.__getitem__)
