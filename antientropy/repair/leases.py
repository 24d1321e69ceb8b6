"""The leases that let only one session or copy work on a token at a time.

Every request from a session's coordinator, including a heartbeat, renews its lease. A coordinator that crashes
therefore blocks others for at most one lease period. The coordinator also takes a lease on its own node.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from random import Random
from typing import Final

import numpy as np

from antientropy.core.tokens import PARTITION_RANGES, PartitionMask, TokenRange, TokenSet, overlapping_partitions
from antientropy.limits import LEASE_AGE_SECONDS_MAX

#: The number of random bits in a session ID. Two sessions started in the same tick collide with probability 2**-27.
_SESSION_ID_RANDOM_BITS: Final = 27
#: The base-2 logarithm of the tick length in milliseconds. The high bits of a session ID count 32 ms ticks and
#: overflow in the year 2109.
_TICK_SHIFT_BITS: Final = 5


def new_session_id(now: float, random: Random) -> int:
    """Return a new 64-bit session ID, composed of the timestamp ``now`` and random bits.

    IDs increase over time, which lets a restarted coordinator take over its own leases.
    """
    ticks = int(now * 1000) >> _TICK_SHIFT_BITS
    return (ticks << _SESSION_ID_RANDOM_BITS | random.getrandbits(_SESSION_ID_RANDOM_BITS)) & (2**64 - 1)


@dataclass(frozen=True, slots=True)
class Lease:
    """The exclusive right of a session to repair a set of tokens. Other sessions may lease its gaps."""

    keyspace: str
    tokens: TokenSet
    owner: str
    """The endpoint of the coordinator."""
    session: int
    expires_at: float
    """The expiry time in seconds, on the clock that callers pass to the lease table."""
    renewable_until: float
    """The latest time to which the lease can be extended."""


class LeaseTable:
    """The leases of one node. Callers pass in the current time, and no method blocks.

    Args:
        lease_seconds: How long a lease lasts if it is not renewed.
    """

    def __init__(self, lease_seconds: float) -> None:
        self.lease_seconds: Final = lease_seconds
        self._leases: dict[int, Lease] = {}
        self._copy_leases: dict[tuple[str, int], Lease] = {}
        """The lease on each partition that a bulk copy is receiving, by keyspace and partition."""

    def acquire_partitions(self, keyspace: str, partitions: Collection[int], owner: str) -> bool:
        """Lease partitions for a bulk copy or a scan.

        No new session can lease them, but open ones continue. The copy runs in this process, so the leases cannot be
        left behind. They never expire, and no session takes them over.

        Returns:
            False if another copy holds one of the partitions, in which case none was leased.
        """
        if any((keyspace, partition) in self._copy_leases for partition in partitions):
            return False
        for partition in partitions:
            tokens = TokenSet.of(PARTITION_RANGES[partition])
            self._copy_leases[keyspace, partition] = Lease(keyspace, tokens, owner, 0, math.inf, math.inf)
        return True

    def release_partitions(self, keyspace: str, partitions: Collection[int]) -> None:
        """Release partitions that a bulk copy has leased."""
        for partition in partitions:
            del self._copy_leases[keyspace, partition]

    def find_session(self, keyspace: str, partitions: Collection[int], now: float) -> Lease | None:
        """Return the unexpired lease of a session that overlaps one of ``partitions``, if there is one."""
        for lease in self._leases.values():
            if (
                lease.keyspace == keyspace
                and lease.expires_at > now
                and lease.tokens.partitions[list(partitions)].any()
            ):
                return lease
        return None

    def _find_copy(self, keyspace: str, partitions: PartitionMask) -> Lease | None:
        leases = (self._copy_leases.get((keyspace, partition)) for partition in np.flatnonzero(partitions).tolist())
        return next(filter(None, leases), None)

    def acquire(self, keyspace: str, tokens: TokenSet, *, owner: str, session_id: int, now: float) -> Lease | None:
        """Acquire or renew the lease of a session.

        A newer session takes over the overlapping leases of older sessions with the same owner, because those sessions
        were left behind when the coordinator restarted.

        Returns:
            The conflicting lease, or None on success.
        """
        self._leases = {
            other_id: other_lease for other_id, other_lease in self._leases.items() if other_lease.expires_at > now
        }
        existing_lease = self._leases.get(session_id)
        if existing_lease is None and (copy_lease := self._find_copy(keyspace, tokens.partitions)) is not None:
            return copy_lease
        renewable_until = now + LEASE_AGE_SECONDS_MAX if existing_lease is None else existing_lease.renewable_until
        lease = Lease(
            keyspace, tokens, owner, session_id, min(now + self.lease_seconds, renewable_until), renewable_until
        )
        conflicts = [
            other_lease
            for other_lease in self._leases.values()
            if other_lease.keyspace == keyspace and other_lease.tokens.clip(tokens.ranges)
        ]
        blocking_leases = [
            other_lease for other_lease in conflicts if other_lease.owner != owner or other_lease.session > session_id
        ]
        if existing_lease is not None and replace(existing_lease, expires_at=lease.expires_at) != lease:
            # Two different sessions have the same ID.
            blocking_leases = [existing_lease]
        if blocking_leases:
            return blocking_leases[0]
        for other_lease in conflicts:
            del self._leases[other_lease.session]
        self._leases[session_id] = lease
        return None

    def renew(self, session_id: int, now: float) -> bool:
        """Renew the lease of a session. Return False if it has expired or does not exist."""
        if not self.is_held(session_id, now):
            return False
        lease = self._leases[session_id]
        self._leases[session_id] = replace(lease, expires_at=min(now + self.lease_seconds, lease.renewable_until))
        return True

    def release(self, session_id: int) -> None:
        """Release the lease of a session, if it has one."""
        self._leases.pop(session_id, None)

    def is_leased(self, keyspace: str, token_range: TokenRange, now: float) -> bool:
        """Return whether a session or a bulk copy has an unexpired lease on a part of ``token_range``."""
        return self._find_copy(keyspace, overlapping_partitions(token_range)) is not None or any(
            lease.keyspace == keyspace and lease.expires_at > now and lease.tokens.clip([token_range])
            for lease in self._leases.values()
        )

    def is_held(self, session_id: int, now: float) -> bool:
        """Return whether the session has an unexpired lease."""
        lease = self._leases.get(session_id)
        return lease is not None and lease.expires_at > now
