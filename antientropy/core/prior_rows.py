"""Finds out whether a store had rows before its replicator started, without a scan of its own.

Pushes arrive before the first scan, and the application may write too. Such rows must not make a new store look like an
old one, which may become ready without a copy. When in doubt, the store counts as new.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

#: The number of pushed rows that are remembered until a scan succeeds.
_PUSHED_ROWS_MAX: Final = 100_000


class PriorRows:
    """Compares the first rows of the first scan with those that were pushed, by key and version."""

    def __init__(self) -> None:
        self._pushed: set[tuple[bytes, int]] = set()
        self._prior: set[tuple[bytes, int]] | None = None
        self._conclusion: bool | None = None

    @property
    def exist(self) -> bool | None:
        """Whether the store had rows, or None if that is not known yet."""
        return self._conclusion if self._prior is None else bool(self._prior)

    @property
    def answer_for_workers(self) -> bool | None:
        """The answer for the other workers of the store, whose scans would take this one's writes for prior rows."""
        return False if self._pushed else self.exist

    def add_pushed(self, rows: Iterable[tuple[bytes, int, bytes]]) -> None:
        """Record rows that this member has pushed or received. A scan can show a write before its push."""
        if self._prior:
            self._prior.difference_update(row[:2] for row in rows)
        elif self.exist is None:
            self._pushed.update(row[:2] for row in rows)
            if len(self._pushed) > _PUSHED_ROWS_MAX:
                self.conclude(exist=False)

    def add_scanned(self, rows: Iterable[tuple[bytes, int, bytes]]) -> None:
        """Record the first rows of a scan."""
        if self.exist is None:
            self._prior, self._pushed = {row[:2] for row in rows} - self._pushed, set()

    def conclude(self, *, exist: bool) -> None:
        """Adopt an answer from elsewhere, and stop recording."""
        self._conclusion, self._prior, self._pushed = exist, None, set()
