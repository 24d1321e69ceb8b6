"""Defines the exceptions raised while comparing or repairing SQL tables."""

from __future__ import annotations

from antientropy.errors import AntiEntropyError


class TablesError(AntiEntropyError):
    """The base class of all errors raised while comparing or repairing tables."""


class DatabaseError(TablesError):
    """A database is unreachable, rejected a query, or failed."""


class ReadInterruptedError(DatabaseError):
    """A database aborted a long read, for example because of a time limit or a recovery conflict on a standby.

    Shorter reads may still succeed.
    """


class TableRejectedError(TablesError):
    """A table or column cannot be compared or written safely. The message gives the reason and the remedy."""


class RowsRejectedError(DatabaseError):
    """A database rejected specific rows, for example because a value is too long or not unique, or a row is locked."""
