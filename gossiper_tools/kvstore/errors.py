"""The exceptions of the key-value store, shared by the server and the client.

Each class has a ``reason`` code, which is sent in the ``kvstore-reason`` trailing metadata along with the gRPC status.
The client uses it to raise the same class as the server. Each message is one line that gives the problem and a remedy.
"""

from __future__ import annotations

from typing import ClassVar


class KvStoreError(Exception):
    """The base class of all key-value store errors."""

    reason: ClassVar[str] = "internal"
    status: ClassVar[str] = ""
    """The name of the gRPC status code, or an empty string if the error is never sent to a client."""
    exit_status: ClassVar[int] = 1
    """The exit status of the ``kvstore`` command when it fails with this error."""


class StartError(KvStoreError):
    """The node cannot start, for example because a port is in use or the data directory is unusable."""

    reason = "start"


class InvalidRequestError(KvStoreError):
    """The request is malformed or exceeds a limit. It had no effect."""

    reason = "invalid_request"
    status = "INVALID_ARGUMENT"


class NotEnoughReplicasError(KvStoreError):
    """Too few replicas are alive to serve the request, so it was not attempted."""

    reason = "not_enough_replicas"
    status = "UNAVAILABLE"

    @classmethod
    def from_counts(cls, required: int, total: int, alive: int) -> NotEnoughReplicasError:
        """Create the error from the required, total and live replica counts."""
        return cls(f"not enough replicas: need {required} of {total}, {alive} alive; see `nodetool status`")


class ReplicaFailureError(KvStoreError):
    """Too many replicas failed for the request to reach a majority. A write may have been partially applied."""

    reason = "replica_failure"
    status = "UNAVAILABLE"


class WriteTimeoutError(KvStoreError):
    """A majority of the replicas did not acknowledge the write in time. It may still be applied."""

    reason = "write_timeout"
    status = "DEADLINE_EXCEEDED"


class ReadTimeoutError(KvStoreError):
    """A majority of the replicas did not respond to the read in time."""

    reason = "read_timeout"
    status = "DEADLINE_EXCEEDED"


class StorageError(KvStoreError):
    """A replica's store failed, for example because its disk is full. A full disk does not affect reads."""

    reason = "storage"
    status = "RESOURCE_EXHAUSTED"


class OverloadedError(KvStoreError):
    """A queue or concurrency limit has been reached. The request had no effect and can be retried later."""

    reason = "overloaded"
    status = "RESOURCE_EXHAUSTED"


class TooOldError(KvStoreError):
    """A row was rejected because it predates a repair watermark and could resurrect deleted data."""

    reason = "too_old"
    status = "FAILED_PRECONDITION"


class BootstrappingError(KvStoreError):
    """The replica rejects reads because it is still fetching missing rows. Other replicas can serve them."""

    reason = "bootstrapping"
    status = "UNAVAILABLE"


class ReplicaListMismatchError(KvStoreError):
    """The coordinator and the replica have different lists of replicas. The call had no effect."""

    reason = "replica_list_mismatch"
    status = "FAILED_PRECONDITION"


class WrongClusterError(KvStoreError):
    """The request came from a node of another cluster or keyspace. It had no effect."""

    reason = "wrong_cluster"
    status = "FAILED_PRECONDITION"


class StoppingError(KvStoreError):
    """The node is shutting down and does not accept new requests."""

    reason = "stopping"
    status = "UNAVAILABLE"


class InputError(KvStoreError):
    """A file cannot be read or written, or it contains a line that is not a valid row."""


class UnreachableError(KvStoreError):
    """The node did not respond. This error is only raised on the client side."""

    reason = "unreachable"
    exit_status = 5


ERRORS_BY_REASON: dict[str, type[KvStoreError]] = {
    cls.reason: cls for cls in KvStoreError.__subclasses__() if cls.status
}
"""The error classes that can be sent over gRPC, keyed by reason code."""
