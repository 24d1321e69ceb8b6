"""The quorums of one partition, which overlap even while its holders change.

Each key is an ABD register (Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems", 1995). A
write reads the newest version from a read quorum, and stores a higher one on a write quorum. A read returns the newest
row of a read quorum. With m = factor // 2 + 1 and f = factor - m, the invariant is:

    (*) A row that was acknowledged or read is missing from at most f of the members that are COMPLETE.

Five rules maintain it, and make every read quorum find such a row:

1. A replica serves a request only if its :class:`View` of the partition equals the coordinator's. Otherwise both merge
   their rosters, and the phase starts again. Without this rule, a coordinator could overlook a new holder.
2. A write needs m COMPLETE members, and may be missing from at most f of those that are FILLING or COMPLETE. A member
   that is filling may already have copied the key, and would become COMPLETE without the write.
3. A read needs m COMPLETE members, and more if necessary to leave out at most f of them. While a partition changes
   hands it has more complete members than the factor, so two majorities of the factor need not overlap.
4. A read writes its result back, unless the members that returned it already form a write quorum. Otherwise a later
   read could miss a row that this one has returned.
5. FILLING becomes COMPLETE after a repair with a read quorum whose view lists the newcomer
   (``roster.can_complete``). That quorum has the earlier writes, and rule 2 covers the later.

While the factor is being lowered, (*) holds for earlier rows only with the previous factor, so a read still needs the
majority of that one.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from antientropy.core.hashing import token_of
from antientropy.core.rows import Row


def count_majority(replication_factor: int) -> int:
    """Return the number of replicas that form a majority of ``replication_factor``."""
    return replication_factor // 2 + 1


@dataclass(frozen=True, slots=True)
class View:
    """The members that accept the writes of one partition, according to one roster."""

    factor: int
    """The replication factor from which the sizes of quorums follow."""
    read_factor: int
    """The factor of which a read needs a majority. It exceeds ``factor`` while the factor is being lowered."""
    complete: frozenset[str]
    """The host IDs of the members that serve reads."""
    writable: frozenset[str]
    """The host IDs of the members that are filling or complete."""
    digest: int
    """A 64-bit hash by which a coordinator and a replica compare their views."""

    @classmethod
    def build(
        cls,
        factor: int,
        read_factor: int,
        generations: Mapping[str, int],
        complete: Collection[str],
        *,
        cluster: object,
    ) -> View:
        """Return the view of the writable members in ``generations``, of which ``complete`` serve reads.

        ``cluster`` is whatever else a replica and a coordinator must agree on. Its ``repr`` is part of the digest.
        """
        # A member can lose its rows only while it is stopped. With its generation in the digest, what it acknowledged
        # before that can never be counted together with what others acknowledge after it has filled again.
        holders = [(host_id, generation, host_id in complete) for host_id, generation in sorted(generations.items())]
        digest = token_of(repr((cluster, factor, read_factor, holders)).encode())
        return cls(factor, read_factor, frozenset(complete), frozenset(generations), digest)

    @property
    def majority(self) -> int:
        """The number of complete members that a write needs."""
        return count_majority(self.factor)

    @property
    def missing_max(self) -> int:
        """The number of members that a quorum may leave out."""
        return self.factor - self.majority

    @property
    def write_quorum_size(self) -> int:
        """The number of members that a write needs once all of them are complete."""
        return max(self.majority, len(self.writable) - self.missing_max)

    def is_write_quorum(self, host_ids: Collection[str]) -> bool:
        """Return True if a row that ``host_ids`` have stored may be acknowledged (rule 2)."""
        has_majority = len(self.complete.intersection(host_ids)) >= self.majority
        return has_majority and len(self.writable.difference(host_ids)) <= self.missing_max

    def is_read_quorum(self, host_ids: Collection[str]) -> bool:
        """Return True if one of ``host_ids`` has each row that was acknowledged or read (rule 3)."""
        has_majority = len(self.complete.intersection(host_ids)) >= count_majority(self.read_factor)
        return has_majority and len(self.complete.difference(host_ids)) <= self.missing_max

    def is_available(self, host_ids: Collection[str]) -> bool:
        """Return True if ``host_ids`` can serve both reads and writes."""
        return self.is_read_quorum(host_ids) and self.is_write_quorum(host_ids)

    def has_all_rows(self, host_ids: Collection[str]) -> bool:
        """Return True if the complete ones of ``host_ids`` have each acknowledged row, whichever of them missed it."""
        return len(self.complete.intersection(host_ids)) > self.read_factor - count_majority(self.read_factor)

    def can_lose(self, host_id: str) -> bool:
        """Return True if the other complete members have each acknowledged row."""
        return self.has_all_rows(self.complete - {host_id})


def reconcile(view: View, replies: Mapping[str, Mapping[bytes, Row]]) -> tuple[dict[bytes, Row], list[Row]]:
    """Merge the replies of a read quorum.

    Args:
        view: The view under which the replicas replied.
        replies: The rows of each replica, by host ID and key. All replies must cover the same keys.

    Returns:
        The newest row of each key, and those of them that must be written back before they are returned (rule 4).
    """
    first, *others = replies.values()
    newest = dict(first)
    if all(rows == first for rows in others):
        return newest, [] if view.is_write_quorum(replies) else list(newest.values())
    for rows in others:
        for key, row in rows.items():
            if row != newest.setdefault(key, row) and row.wins_over(newest[key]):
                newest[key] = row
    unsafe_rows = []
    for key, row in newest.items():
        if not view.is_write_quorum([host_id for host_id, rows in replies.items() if rows.get(key) == row]):
            unsafe_rows.append(row)
    return newest, unsafe_rows
