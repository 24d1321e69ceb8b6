"""Defines the exceptions raised while comparing or repairing SQL tables, and the risks that a user can accept."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto


class TablesError(Exception):
    """The base class of all errors raised while comparing or repairing tables."""


class DatabaseError(TablesError):
    """A database is unreachable, rejected a query, or failed."""


class ConnectionLostError(DatabaseError):
    """The connection is no longer usable or the operation was cancelled, so no further table can be processed."""


class ReadInterruptedError(DatabaseError):
    """A database aborted a long read, for example because of a time limit or a recovery conflict on a standby.

    Shorter reads may still succeed.
    """


class TableRejectedError(TablesError):
    """A table or column cannot be compared or written safely. The message gives the reason and the remedy."""


class UndoFileError(TablesError):
    """The undo file cannot be written or read."""


class Risk(StrEnum):
    """A hazard that makes an operation stop, unless the user accepts it with ``--allow``."""

    TRIGGERS = "triggers"
    """Triggers that cannot be suspended fire for the repaired rows."""
    PARTIAL_ROWS = "partial-rows"
    """Missing rows are inserted with defaults in the columns that are not compared."""
    REPLICATION = "replication"
    """Replication may deliver a repaired row again, and stop on the conflict."""
    HIDDEN_REFERENCES = "hidden-references"
    """A table that this user cannot see may reference a row that is deleted or changed."""
    OWNER_CODE = "owner-code"
    """Functions that a less privileged role controls run with the caller's privileges."""


class Outcome(StrEnum):
    """The state of a table when a command has finished with it."""

    EQUAL = "equal"
    DIFFERENT = "different"
    UNDECIDED = "undecided"
    """No row is known to differ, but some kept changing, or the user's condition selected none."""
    SKIPPED = "skipped"
    """An error ended the work on the table."""


class Cause(Enum):
    """The category of a rejection, which determines whether and how the row is retried."""

    PERMANENT = auto()
    """Retrying is futile, for example because the column cannot hold the value."""
    CONCURRENT = auto()
    """Another session modified or locked the row. It is retried after the next comparison."""
    REFERENCE = auto()
    """A foreign key would be violated. The row is retried after other rows, and then together with them."""
    UNIQUE = auto()
    """The row cannot be updated in place, usually because another row holds a unique value. It may be reinserted."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason why a row was not written."""

    reason: str
    cause: Cause = Cause.PERMANENT


class UnwritableRowsError(DatabaseError):
    """A statement failed because of some of its rows, so that it may succeed for the others."""

    def __init__(self, reason: str, cause: Cause = Cause.PERMANENT, *, database: str = "") -> None:
        super().__init__(f"{database}: {reason}" if database else reason)
        self.rejection = Rejection(reason, cause)
