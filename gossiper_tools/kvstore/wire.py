"""Converts between protobuf messages and Python values, validates incoming data, and maps errors to gRPC statuses.

A message is validated in full before any part of it is used.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NoReturn

import grpc

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.errors import (
    ERRORS_BY_REASON,
    InvalidRequestError,
    KvStoreError,
    OverloadedError,
    UnreachableError,
)
from gossiper_tools.kvstore.limits import (
    KEY_BYTES_MAX,
    MUTATIONS_BYTES_MAX,
    MUTATIONS_PER_CALL_MAX,
    REPLICA_LIST_ENTRIES_MAX,
    ROWS_PER_CALL_MAX,
    VALUE_BYTES_MAX,
)
from gossiper_tools.kvstore.replica_list import ReplicaEntry, ReplicaList
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.versions import VERSION_MAX
from peerkit.rpc.channels import describe_connection_error

#: The trailing metadata key that carries an error's reason code.
REASON_KEY: Final = "kvstore-reason"

#: The maximum length of a status message. HTTP/2 trailers are limited to 8 KiB, beyond which the status is lost.
_DETAIL_CHARACTERS_MAX: Final = 1_000


async def abort(context: grpc.aio.ServicerContext[object, object], error: KvStoreError) -> NoReturn:
    """Abort a call with an error's gRPC status, message and reason code."""
    details = str(error)
    if len(details) > _DETAIL_CHARACTERS_MAX:
        details = f"{details[:_DETAIL_CHARACTERS_MAX]}..."
    status = grpc.StatusCode[error.status or "INTERNAL"]
    await context.abort(status, details, trailing_metadata=((REASON_KEY, error.reason),))
    raise AssertionError("unreachable: context.abort() always raises")


def error_from_rpc(address: str, error: grpc.RpcError | grpc.aio.AioRpcError) -> KvStoreError:
    """Convert the gRPC error of a failed call to ``address`` into a KvStoreError."""
    code: grpc.StatusCode = error.code()
    details: str = error.details() or ""
    # Both error types return (key, value) pairs, but the gRPC stubs declare different types for them.
    metadata: Iterable[tuple[str, str | bytes]] = error.trailing_metadata() or ()  # type: ignore[assignment]
    reason = next((str(value) for key, value in metadata if key == REASON_KEY), "")
    if reason in ERRORS_BY_REASON:
        return ERRORS_BY_REASON[reason](details)
    if code is grpc.StatusCode.UNAVAILABLE:
        return UnreachableError(f"cannot reach {address}: {describe_connection_error(details)}")
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return UnreachableError(f"timed out waiting for {address}; the node may be overloaded or paused")
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return UnreachableError(f"{address} is not a kvstore client port; use the one that `kvstore serve` logs")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return OverloadedError(details)
    return KvStoreError(f"{address} returned {code.name}: {details}")


def check_key(key: bytes) -> None:
    """Validate a key.

    Raises:
        InvalidRequestError: The key is empty or too long.
    """
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise InvalidRequestError(f"a key must be 1 to {KEY_BYTES_MAX} bytes long, got {len(key)}")


def check_mutations(mutations: Sequence[Mutation]) -> None:
    """Validate the mutations of one call.

    Raises:
        InvalidRequestError: A mutation is malformed, or a limit in :mod:`gossiper_tools.kvstore.limits` is exceeded.
    """
    if not 1 <= len(mutations) <= MUTATIONS_PER_CALL_MAX:
        raise InvalidRequestError(f"a write must contain 1 to {MUTATIONS_PER_CALL_MAX} mutations, got {len(mutations)}")
    total_bytes = 0
    for mutation in mutations:
        check_key(mutation.key)
        if len(mutation.value) > VALUE_BYTES_MAX:
            raise InvalidRequestError(
                f"a value must be at most {VALUE_BYTES_MAX} bytes long, got {len(mutation.value)}"
            )
        if mutation.deleted and mutation.value:
            raise InvalidRequestError(f"a delete must not have a value, got {len(mutation.value)} bytes")
        total_bytes += len(mutation.key) + len(mutation.value)
    if total_bytes > MUTATIONS_BYTES_MAX:
        raise InvalidRequestError(
            f"the keys and values of a write must total at most {MUTATIONS_BYTES_MAX} bytes, got {total_bytes}; "
            "send smaller batches"
        )


def mutations_from_pb(request: pb.WriteRequest) -> tuple[Mutation, ...]:
    """Return the validated mutations of a client's write request.

    Raises:
        InvalidRequestError: A mutation is malformed, or a limit in :mod:`gossiper_tools.kvstore.limits` is exceeded.
    """
    if len(request.mutations) > MUTATIONS_PER_CALL_MAX:
        raise InvalidRequestError(
            f"a write must contain 1 to {MUTATIONS_PER_CALL_MAX} mutations, got {len(request.mutations)}"
        )
    mutations = tuple(Mutation(item.key, item.value, item.deleted) for item in request.mutations)
    check_mutations(mutations)
    return mutations


def rows_to_pb(rows: Iterable[Row]) -> list[pb.Row]:
    """Convert rows to protobuf messages."""
    return [pb.Row(key=row.key, version=row.version, value=row.value, deleted=row.deleted) for row in rows]


def rows_from_pb(messages: Sequence[pb.Row]) -> list[Row]:
    """Return the validated rows from a peer's message.

    Raises:
        InvalidRequestError: There are too many rows, or one is invalid. A well-behaved peer never causes this.
    """
    if len(messages) > ROWS_PER_CALL_MAX:
        raise InvalidRequestError(f"a message must contain at most {ROWS_PER_CALL_MAX} rows, got {len(messages)}")
    return [_row_from_pb(message.key, message) for message in messages]


def lookup_results_to_pb(rows: Iterable[Row | None]) -> list[pb.Row]:
    """Convert lookup results to protobuf messages, omitting the keys because the caller already knows them."""
    return [
        pb.Row() if row is None else pb.Row(version=row.version, value=row.value, deleted=row.deleted) for row in rows
    ]


def lookup_results_from_pb(keys: Sequence[bytes], messages: Sequence[pb.Row]) -> list[Row | None]:
    """Return the validated rows of a lookup response, which may cover only a prefix of ``keys``.

    A missing row is None.

    Raises:
        InvalidRequestError: A row is invalid, or the response has no rows or more rows than keys.
    """
    if not 1 <= len(messages) <= len(keys):
        raise InvalidRequestError(f"invalid response: expected 1 to {len(keys)} rows, got {len(messages)}")
    return [
        _row_from_pb(key, message) if message.version else None for key, message in zip(keys, messages, strict=False)
    ]


def _row_from_pb(key: bytes, message: pb.Row) -> Row:
    check_key(key)
    if not 1 <= message.version < VERSION_MAX:
        raise InvalidRequestError(f"a row version must be between 1 and {VERSION_MAX - 1}, got {message.version}")
    if len(message.value) > VALUE_BYTES_MAX:
        raise InvalidRequestError(f"a value must be at most {VALUE_BYTES_MAX} bytes long, got {len(message.value)}")
    if message.deleted and message.value:
        raise InvalidRequestError(f"a tombstone must not have a value, got {len(message.value)} bytes")
    return Row(key, message.version, message.value, message.deleted)


def check_keys(keys: Sequence[bytes]) -> None:
    """Validate the keys of one call.

    Raises:
        InvalidRequestError: There are no keys or too many, or one of them is invalid.
    """
    if not 1 <= len(keys) <= ROWS_PER_CALL_MAX:
        raise InvalidRequestError(f"a request must contain 1 to {ROWS_PER_CALL_MAX} keys, got {len(keys)}")
    for key in keys:
        check_key(key)


def replica_list_to_pb(replicas: ReplicaList) -> list[pb.ReplicaEntry]:
    """Convert a list of replicas to messages."""
    return [pb.ReplicaEntry(**entry._asdict()) for entry in replicas.entries.values()]


def replica_list_from_pb(messages: Sequence[pb.ReplicaEntry]) -> list[ReplicaEntry]:
    """Validate a peer's list of replicas.

    Returns:
        The entries of the list.

    Raises:
        InvalidRequestError: The list is too long, or has a malformed host ID or endpoint.
    """
    if len(messages) > REPLICA_LIST_ENTRIES_MAX:
        raise InvalidRequestError(f"expected at most {REPLICA_LIST_ENTRIES_MAX} replicas, got {len(messages)}")
    entries = [ReplicaEntry(item.host_id, item.generation, item.endpoint, item.retired_generation) for item in messages]
    if not all(entry.is_valid for entry in entries):
        raise InvalidRequestError("the list of replicas has a malformed host ID or endpoint")
    return entries
