"""The exceptions of the key-value store. Each message is one line that gives the problem and a remedy."""

from __future__ import annotations

from typing import ClassVar, Final

#: The trailing metadata key that carries the reason code of a failed call.
REASON_KEY: Final = "kvstore-reason"


class KvStoreError(Exception):
    """A request or a command failed.

    Args:
        message: A human-readable description.
        reason: The reason code of a failed request.

    Attributes:
        reason: The value of an :class:`antientropy.errors.Reason`, such as ``"not_enough_replicas"``, if the request
            was rejected or failed on the node. It is empty for any other error.
    """

    exit_status: ClassVar[int] = 1
    """The exit status of the ``kvstore`` command when it fails with this error."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class StartError(KvStoreError):
    """The node cannot start, for example because a port is in use or the data directory is unusable."""


class NotMemberError(StartError):
    """The node is no longer a member of its cluster, so a service manager should not restart it."""

    exit_status = 3


class InputError(KvStoreError):
    """A file cannot be read, or it contains a line that is not a valid row."""


class UnreachableError(KvStoreError):
    """The node did not respond. A write may still take effect."""

    exit_status = 5
