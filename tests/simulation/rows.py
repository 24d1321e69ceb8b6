"""The ground truth for the store: everything that clients wrote, and checks of every row sent, stored or read.

Each value is derived from the seed and the operation number, so any row can be validated without being remembered.
Rows are ordered by (version, digest), and the last write wins. For each key, in real-time order:

* A write wins over every row that was acknowledged or read before the write started.
* A quorum read is at least as new as every row that was acknowledged or read before it started. So is the final state.
* A read that finds nothing where there was a value has seen a deletion, so the value must not be read again.
* A deleted row is resurrected if such a read, or the final state, has a value older than an acknowledged deletion.
* A replica never replaces its row with an older one, even after it has purged a tombstone.
* A row that was never written, or whose value differs from the one written, is corrupt.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from random import Random
from typing import Final

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Mutation
from tests.simulation.violation import Report, Violation

Rank = tuple[int, bytes]
"""The version and digest of a row. Of two rows with the same key, the one with the higher rank wins."""
LOWEST_RANK: Final[Rank] = (0, b"")


def get_rank(row: Row) -> Rank:
    """Return the rank of ``row`` among the rows with the same key."""
    return row.version, row.digest


def generate_value(seed: int, operation: int) -> bytes:
    """Return the value that an operation writes: 9 to 300 bytes, starting with the operation number."""
    digest = hashlib.sha256(f"{seed}/{operation}".encode()).digest()
    return b"%08d:" % operation + digest[: digest[0] % 33] * (1 + digest[1] % 9)


@dataclass(slots=True)
class KeyHistory:
    """The history of client operations on one key."""

    operations: set[int] = field(default_factory=set)
    deletions: int = 0
    """The number of attempted deletions."""
    acknowledged: Rank = LOWEST_RANK
    """The highest rank that was acknowledged or read."""
    acknowledged_delete: Rank = LOWEST_RANK
    """The highest rank of an acknowledged deletion."""
    read_delete: Rank = LOWEST_RANK
    """The highest rank of a deletion that a read has reported as an absent row."""
    issued_rows: dict[Rank, Row] = field(default_factory=dict)
    """Every row that a coordinator has sent."""


class Rows:
    """An oracle that records every client write in a run, and validates the rows that are sent, stored or read."""

    def __init__(self, seed: int, report: Report) -> None:
        self._seed = seed
        self._report = report
        self._operations = 0
        self.keys: dict[bytes, KeyHistory] = {}

    def generate_mutation(self, key: bytes, rng: Random, delete_fraction: float) -> Mutation:
        """Generate the next write to ``key``, which is a deletion with probability ``delete_fraction``."""
        history = self.keys.setdefault(key, KeyHistory())
        if rng.random() < delete_fraction:
            history.deletions += 1
            return Mutation(key, deleted=True)
        self._operations += 1
        history.operations.add(self._operations)
        return Mutation(key, generate_value(self._seed, self._operations))

    def record_acknowledged(self, mutation: Mutation, version: int, expected: tuple[Rank, Rank]) -> None:
        """Check and record an acknowledged write. ``expected`` is what ``get_expected_ranks`` returned before it."""
        history = self.keys[mutation.key]
        rank = get_rank(Row(mutation.key, version, mutation.value, mutation.deleted))
        if rank <= expected[0]:
            detail = f"{mutation.key!r}: version {version} loses to the earlier write with version {expected[0][0]}"
            self._report(Violation("lost_write", detail))
        history.acknowledged = max(history.acknowledged, rank)
        if mutation.deleted:
            history.acknowledged_delete = max(history.acknowledged_delete, rank)
        if rank not in history.issued_rows:
            self._report(
                Violation("phantom_version", f"{mutation.key!r}: version {version} was never sent to a replica")
            )

    def record_sent(self, row: Row, *, by_repair: bool = False) -> None:
        """Check and record a row that is being sent to a replica, or that a replica is about to apply."""
        history = self.keys.get(row.key)
        if history is None:
            self._report(Violation("phantom_row", f"a replica received {row.key!r}, which no client wrote"))
        elif get_rank(row) not in history.issued_rows:
            number = int(row.value[:8]) if row.value[:8].isdigit() else -1
            if row.deleted and not history.deletions:
                self._report(
                    Violation("phantom_row", f"a replica received a tombstone for {row.key!r}, which no client deleted")
                )
            elif not row.deleted and (
                number not in history.operations or row.value != generate_value(self._seed, number)
            ):
                self._report(Violation("corrupt_row", f"{row.key!r} version {row.version}: no client wrote this value"))
            elif by_repair:
                self._report(
                    Violation("phantom_row", f"repair sent {row.key!r} version {row.version}, which no client wrote")
                )
            history.issued_rows[get_rank(row)] = row

    def check_stored(self, row: Row, highest_rank: Rank) -> None:
        """Check that ``row`` ranks at least ``highest_rank``, the highest that the replica has stored for the key."""
        if get_rank(row) < highest_rank:
            detail = f"a replica has version {row.version} of {row.key!r}, but previously had {highest_rank[0]}"
            self._report(Violation("stored_row_regressed", detail))

    def get_expected_ranks(self, key: bytes) -> tuple[Rank, Rank]:
        """Return the lower bounds for a read that starts now: the highest acknowledged write and deletion ranks."""
        history = self.keys.get(key, KeyHistory())
        return max(history.acknowledged, history.read_delete), max(history.acknowledged_delete, history.read_delete)

    def check_read(self, key: bytes, row: Row | None, expected: tuple[Rank, Rank], location: str) -> None:
        """Report a violation if the result of a read is older than ``expected`` or was never written."""
        acknowledged, acknowledged_delete = expected
        issued_rows = self.keys.get(key, KeyHistory()).issued_rows
        description = f"{location}: {key!r} " + ("is absent" if row is None else f"has version {row.version}")
        if row is None:
            # A purged tombstone reads as an absent row.
            rank = max((rank for rank, issued_row in issued_rows.items() if issued_row.deleted), default=LOWEST_RANK)
        else:
            rank = get_rank(row)
            if rank not in issued_rows:
                self._report(Violation("corrupt_row", f"{description}, which matches no row that was written"))
                return
            if not row.deleted and rank < acknowledged_delete:
                self._report(
                    Violation("resurrected_row", f"{description}, but was deleted at version {acknowledged_delete[0]}")
                )
                return
        if rank < acknowledged:
            self._report(
                Violation(
                    "lost_write", f"{description}, but version {acknowledged[0]} was already acknowledged or read"
                )
            )

    def record_read(self, key: bytes, row: Row | None, expected: tuple[Rank, Rank]) -> None:
        """Record the result of a read that began with the bounds ``expected``. No later read may be older."""
        history = self.keys.get(key, KeyHistory())
        if row is not None:
            history.acknowledged = max(history.acknowledged, get_rank(row))
        elif expected[0] > LOWEST_RANK:
            # The client cannot tell which deletion it saw, so assume the oldest one that explains the result.
            ranks = (rank for rank, issued in history.issued_rows.items() if issued.deleted and rank >= expected[0])
            history.read_delete = max(history.read_delete, min(ranks, default=LOWEST_RANK))
