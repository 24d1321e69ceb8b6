"""Protobuf to values and back, with every check of what comes in; and how errors cross gRPC.

A message is checked whole before any of it is used.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NoReturn

import grpc

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.errors import (
    BY_REASON,
    InvalidRequestError,
    KvStoreError,
    OverloadedError,
    UnreachableError,
)
from gossiper_tools.kvstore.limits import (
    KEY_BYTES_MAX,
    MUTATIONS_BYTES_MAX,
    MUTATIONS_PER_CALL_MAX,
    ROWS_PER_CALL_MAX,
    VALUE_BYTES_MAX,
)
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.versions import VERSION_MAX
from peerkit.rpc.channels import connection_fault

#: The trailing metadata that names the error class.
REASON_KEY: Final = "kvstore-reason"

#: Status texts travel in HTTP/2 trailers, which end at 8 KiB; longer ones would lose the whole status.
_DETAIL_CHARACTERS_MAX: Final = 1_000


async def abort(context: grpc.aio.ServicerContext[object, object], error: KvStoreError) -> NoReturn:
    """End a call with an error; the class travels with it."""
    text = str(error)
    if len(text) > _DETAIL_CHARACTERS_MAX:
        text = f"{text[:_DETAIL_CHARACTERS_MAX]}..."
    status = grpc.StatusCode[error.status or "INTERNAL"]
    await context.abort(status, text, trailing_metadata=((REASON_KEY, error.reason),))
    raise AssertionError("abort raises")


def error_of(address: str, error: grpc.RpcError | grpc.aio.AioRpcError) -> KvStoreError:
    """The error of ours for a failed call to the node at ``address``."""
    code: grpc.StatusCode = error.code()
    details: str = error.details() or ""
    # Both kinds of error give (key, value) pairs; the types of gRPC name two kinds of pairs.
    metadata: Iterable[tuple[str, str | bytes]] = error.trailing_metadata() or ()  # type: ignore[assignment]
    reason = next((str(value) for key, value in metadata if key == REASON_KEY), "")
    if reason in BY_REASON:
        return BY_REASON[reason](details)
    if code is grpc.StatusCode.UNAVAILABLE:
        return UnreachableError(f"cannot reach {address}: {connection_fault(details)}")
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return UnreachableError(f"no answer from {address} in time; is it overloaded or stopped?")
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return UnreachableError(f"{address} is no client port of kvstore; see the addresses that `kvstore serve` logs")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return OverloadedError(details)
    return KvStoreError(f"{address} answered {code.name}: {details}")


def check_key(key: bytes) -> None:
    """Check a key.

    Raises:
        InvalidRequestError: it is empty or too long.
    """
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise InvalidRequestError(f"a key has 1 to {KEY_BYTES_MAX} bytes, this one has {len(key)}")


def check_mutations(mutations: Sequence[Mutation]) -> None:
    """Check the mutations of one call.

    Raises:
        InvalidRequestError: a limit of :mod:`gossiper_tools.kvstore.limits`.
    """
    if not 1 <= len(mutations) <= MUTATIONS_PER_CALL_MAX:
        raise InvalidRequestError(f"a call has 1 to {MUTATIONS_PER_CALL_MAX} mutations, this one has {len(mutations)}")
    total_bytes = 0
    for mutation in mutations:
        check_key(mutation.key)
        if len(mutation.value) > VALUE_BYTES_MAX:
            raise InvalidRequestError(
                f"a value has at most {VALUE_BYTES_MAX} bytes, this one has {len(mutation.value)}"
            )
        if mutation.deleted and mutation.value:
            raise InvalidRequestError("a deletion has no value")
        total_bytes += len(mutation.key) + len(mutation.value)
    if total_bytes > MUTATIONS_BYTES_MAX:
        raise InvalidRequestError(
            f"keys and values of a call have at most {MUTATIONS_BYTES_MAX} bytes, these have {total_bytes}; "
            "send smaller batches"
        )


def mutations_of(request: pb.WriteRequest) -> tuple[Mutation, ...]:
    """The checked mutations of a client's call.

    Raises:
        InvalidRequestError: a limit of :mod:`gossiper_tools.kvstore.limits`.
    """
    if len(request.mutations) > MUTATIONS_PER_CALL_MAX:
        raise InvalidRequestError(
            f"a call has 1 to {MUTATIONS_PER_CALL_MAX} mutations, this one has {len(request.mutations)}"
        )
    mutations = tuple(Mutation(item.key, item.value, item.deleted) for item in request.mutations)
    check_mutations(mutations)
    return mutations


def rows_to_pb(rows: Iterable[Row]) -> list[pb.Row]:
    """Rows as messages."""
    return [pb.Row(key=row.key, version=row.version, value=row.value, deleted=row.deleted) for row in rows]


def rows_of(messages: Sequence[pb.Row]) -> list[Row]:
    """Checked rows of a peer's message.

    Raises:
        InvalidRequestError: an impossible row; a well-behaved peer sends none.
    """
    if len(messages) > ROWS_PER_CALL_MAX:
        raise InvalidRequestError(f"a call has at most {ROWS_PER_CALL_MAX} rows, this one has {len(messages)}")
    return [_row_of(message.key, message) for message in messages]


def found_to_pb(rows: Iterable[Row | None]) -> list[pb.Row]:
    """Rows that were asked for by key, as messages without their keys."""
    return [
        pb.Row() if row is None else pb.Row(version=row.version, value=row.value, deleted=row.deleted) for row in rows
    ]


def found_of(keys: Sequence[bytes], messages: Sequence[pb.Row]) -> list[Row | None]:
    """The checked rows of the first keys.

    Raises:
        InvalidRequestError: an impossible row, or not the number of rows that there may be.
    """
    if not 1 <= len(messages) <= len(keys):
        raise InvalidRequestError(f"{len(messages)} rows came for {len(keys)} keys")
    return [_row_of(key, message) if message.version else None for key, message in zip(keys, messages, strict=False)]


def _row_of(key: bytes, message: pb.Row) -> Row:
    check_key(key)
    if not 1 <= message.version < VERSION_MAX:
        raise InvalidRequestError(f"a row cannot have the version {message.version}")
    if len(message.value) > VALUE_BYTES_MAX:
        raise InvalidRequestError(f"a value has at most {VALUE_BYTES_MAX} bytes, this one has {len(message.value)}")
    if message.deleted and message.value:
        raise InvalidRequestError("a tombstone has no value")
    return Row(key, message.version, message.value, message.deleted)


def check_keys(keys: Sequence[bytes]) -> None:
    """Check the keys of one call.

    Raises:
        InvalidRequestError: too many, or one that is no key.
    """
    if not 1 <= len(keys) <= ROWS_PER_CALL_MAX:
        raise InvalidRequestError(f"a call has 1 to {ROWS_PER_CALL_MAX} keys, this one has {len(keys)}")
    for key in keys:
        check_key(key)
