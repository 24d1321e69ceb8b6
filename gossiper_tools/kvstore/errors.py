"""The exceptions of the key-value store. Each message is one line that gives the problem and a remedy."""

from typing import Final, TypeAlias

from antientropy.sharding.errors import ShardedStoreError

#: The trailing metadata key that carries the reason code of a failed call.
REASON_KEY: Final = "kvstore-reason"

KvStoreError: TypeAlias = ShardedStoreError
"""A request or a command failed. This is another name for ``antientropy.ShardedStoreError``, which tracebacks show."""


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
