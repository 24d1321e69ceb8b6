"""The truth of the store: all that clients wrote, and the checks of every row that is sent, stored or read.

Every value follows from the seed and the number of its operation, so that a row that is found anywhere can be checked
without having been remembered. "Newer" is by (version, digest), as the last write wins. Of each key, in real time:

* a write wins over all that was acknowledged or read before it began;
* a quorum read, and the end, shows the newest that was acknowledged or read before it began, or something newer;
* a deleted row has returned when such a read, or the end, shows a value older than an acknowledged deletion;
* what one replica holds of a key never becomes older, not even after its deletion has been purged;
* a row that nobody ever wrote, or with another value than was written, is damage.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from random import Random
from typing import Final

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Mutation
from tests.simulation.violation import Report, Violation

Place = tuple[int, bytes]
"""Version and digest of a row: of two rows with one key the greater one wins."""
FIRST: Final[Place] = (0, b"")


def place_of(row: Row) -> Place:
    """Where it stands among the rows of its key."""
    return row.version, row.digest


def value_of(seed: int, operation: int) -> bytes:
    """The value that an operation writes: 9 to 300 bytes, which name the operation."""
    digest = hashlib.sha256(f"{seed}/{operation}".encode()).digest()
    return b"%08d:" % operation + digest[: digest[0] % 33] * (1 + digest[1] % 9)


@dataclass(slots=True)
class KeyHistory:
    """All that clients did with one key."""

    operations: set[int] = field(default_factory=set)
    deletions: int = 0
    """Deletions that were tried."""
    acknowledged: Place = FIRST
    """The greatest place that was acknowledged, or read."""
    acknowledged_delete: Place = FIRST
    """The same, of deletions only."""
    issued: dict[Place, Row] = field(default_factory=dict)
    """Every row that a coordinator has sent."""


class Rows:
    """All rows that clients of one run have written."""

    def __init__(self, seed: int, report: Report) -> None:
        self._seed = seed
        self._report = report
        self._operations = 0
        self.keys: dict[bytes, KeyHistory] = {}

    def next_mutation(self, key: bytes, rng: Random, deletes: float) -> Mutation:
        """Draw the next write of a client to a key."""
        history = self.keys.setdefault(key, KeyHistory())
        if rng.random() < deletes:
            history.deletions += 1
            return Mutation(key, deleted=True)
        self._operations += 1
        history.operations.add(self._operations)
        return Mutation(key, value_of(self._seed, self._operations))

    def acknowledged(self, mutation: Mutation, version: int, expected: tuple[Place, Place]) -> None:
        """A client was told that its write is done; ``expected``: as it was when the write began."""
        history = self.keys[mutation.key]
        place = place_of(Row(mutation.key, version, mutation.value, mutation.deleted))
        if place <= expected[0]:
            detail = f"{mutation.key!r}: version {version} loses against {expected[0][0]}, which was there before"
            self._report(Violation("lost_write", detail))
        history.acknowledged = max(history.acknowledged, place)
        if mutation.deleted:
            history.acknowledged_delete = max(history.acknowledged_delete, place)
        if place not in history.issued:
            self._report(
                Violation("phantom_version", f"{mutation.key!r}: version {version} was never sent to a replica")
            )

    def sent(self, row: Row, *, by_repair: bool = False) -> None:
        """A row is sent to a replica, or is about to be applied by one."""
        history = self.keys.get(row.key)
        if history is None:
            self._report(Violation("phantom_row", f"nobody has ever written {row.key!r}, but a replica is given it"))
        elif place_of(row) not in history.issued:
            number = int(row.value[:8]) if row.value[:8].isdigit() else -1
            if row.deleted and not history.deletions:
                self._report(Violation("phantom_row", f"nobody has ever deleted {row.key!r}"))
            elif not row.deleted and (number not in history.operations or row.value != value_of(self._seed, number)):
                self._report(Violation("damaged_row", f"{row.key!r} version {row.version}: no value of this seed"))
            elif by_repair:
                self._report(
                    Violation("phantom_row", f"repair brings {row.key!r} version {row.version}, which nobody wrote")
                )
            history.issued[place_of(row)] = row

    def stored(self, row: Row, greatest: Place) -> None:
        """A replica holds this row now; ``greatest`` is the place of the newest that it ever held of the key."""
        if place_of(row) < greatest:
            detail = f"a replica has version {row.version} of {row.key!r} now, and has had {greatest[0]}"
            self._report(Violation("older_row", detail))

    def expected(self, key: bytes) -> tuple[Place, Place]:
        """The least that a read must show that begins now: the greatest place acknowledged, and that of deletions."""
        history = self.keys.get(key, KeyHistory())
        return history.acknowledged, history.acknowledged_delete

    def check_read(self, key: bytes, row: Row | None, expected: tuple[Place, Place], where: str) -> None:
        """Report what was read unless it is as new as was known when the read began."""
        acknowledged, acknowledged_delete = expected
        issued = self.keys.get(key, KeyHistory()).issued
        seen = f"{where}: {key!r} " + ("is gone" if row is None else f"has version {row.version}")
        if row is None:
            # A deletion that was purged shows as nothing.
            place = max((place for place, each in issued.items() if each.deleted), default=FIRST)
        else:
            place = place_of(row)
            if place not in issued:
                self._report(Violation("damaged_row", f"{seen}, which is not what was written"))
                return
            if not row.deleted and place < acknowledged_delete:
                self._report(Violation("returned_row", f"{seen} again; version {acknowledged_delete[0]} deleted it"))
                return
        if place < acknowledged:
            self._report(Violation("lost_write", f"{seen}; version {acknowledged[0]} was acknowledged or read"))

    def was_read(self, row: Row | None) -> None:
        """A client was shown this row: nobody may be shown an older one from now on."""
        if row is not None:
            history = self.keys[row.key]
            history.acknowledged = max(history.acknowledged, place_of(row))
