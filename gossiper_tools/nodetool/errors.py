"""How a command of nodetool fails: errors that carry an exit status. Each is one line on standard error."""

from __future__ import annotations

from enum import IntEnum

import click


class ExitStatus(IntEnum):
    """Listed in ``nodetool --help``; 141 (nobody reads the output any more) comes from :mod:`peerkit.cli`."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    #: A preview or a validation found differences, and ``--exit-code`` was given.
    DIFFERENCES = 3
    PARTLY_DONE = 4
    UNREACHABLE = 5
    INTERRUPTED = 130


class NodetoolError(click.ClickException):
    """The command failed; ``message`` says why, and what to do next."""

    def __init__(self, message: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(message)
        self.exit_status = int(status)


class UnwrittenError(NodetoolError):
    """The output cannot be written, for example to a full disk. ``aftermath`` says what became of the operation."""

    def __init__(self, error: OSError, aftermath: str = "") -> None:
        reason = error.strerror or str(error)
        super().__init__(f"the output cannot be written: {reason}{'; ' * bool(aftermath)}{aftermath}")


class UnreachableError(NodetoolError):
    """The node cannot be reached, does not answer in time, or is not ready."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ExitStatus.UNREACHABLE)


class NotOfferedError(NodetoolError):
    """The node does not have the service, for example a gossiper without repair."""


class InterruptedCommandError(NodetoolError):
    """Ctrl-C; the message says what became of the operation."""

    def __init__(self, message: str = "interrupted") -> None:
        super().__init__(message, ExitStatus.INTERRUPTED)
