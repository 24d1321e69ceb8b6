"""The errors of nodetool commands. Each has an exit status and is printed as one line on standard error."""

from enum import IntEnum

import click


class ExitStatus(IntEnum):
    """The exit statuses listed in ``nodetool --help``, except 141 (broken pipe), which :mod:`peerkit.cli` returns."""

    SUCCESS = 0
    FAILED = 1
    USAGE = 2
    #: A validation, or a preview with ``--exit-code``, found differences or stray rows.
    DIFFERENCES = 3
    PARTIAL_SUCCESS = 4
    UNREACHABLE = 5
    INTERRUPTED = 130


class NodetoolError(click.ClickException):
    """A command failed. ``message`` gives the reason and what to do next."""

    def __init__(self, message: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(message)
        self.exit_status = int(status)


class OutputError(NodetoolError):
    """The output cannot be written, for example because the disk is full.

    ``outcome`` describes the state of the operation.
    """

    def __init__(self, error: OSError, outcome: str) -> None:
        reason = error.strerror or str(error)
        super().__init__(f"cannot write the output: {reason}; {outcome}")


class UnreachableError(NodetoolError):
    """The node cannot be reached, does not respond in time, or is not ready.

    ``is_unsent`` is True if there was no connection, so that the node did not receive the request.
    """

    def __init__(self, message: str, *, is_unsent: bool = False) -> None:
        super().__init__(message, ExitStatus.UNREACHABLE)
        self.is_unsent = is_unsent


class WrongClusterError(NodetoolError):
    """The node belongs to another cluster than the one that ``--cluster`` names."""


class UnsupportedServiceError(NodetoolError):
    """The node does not implement the service, for example because it runs gossip without repair."""


class InterruptedCommandError(NodetoolError):
    """The user pressed Ctrl-C. The message describes the state of the operation."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ExitStatus.INTERRUPTED)
