"""Clients of one node: :class:`KeyValueClient` blocks, :class:`AsyncKeyValueClient` belongs to an event loop.

Both raise :class:`gossiper_tools.kvstore.errors.KvStoreError`, whose text is one line. Any node coordinates any request.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

import grpc

from gossiper_tools.kvstore.coordinator import Consistency, Mutation
from gossiper_tools.kvstore.errors import InvalidRequestError
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import check_key, check_mutations, error_of
from peerkit.rpc.channels import CHANNEL_OPTIONS, Channels, with_options
from peerkit.tls.credentials import Tls, TlsError

#: Longer than a node takes to give up, so that its own error arrives.
TIMEOUT_SECONDS_DEFAULT: Final = 10.0
#: A scan of everything; each page of it has a deadline of its own in the node.
SCAN_SECONDS_MAX: Final = 3_600.0

_CONSISTENCY: Final = {
    Consistency.LOCAL: pb.CONSISTENCY_LOCAL,
    Consistency.QUORUM: pb.CONSISTENCY_QUORUM,
}


@dataclass(frozen=True, slots=True)
class KeyValue:
    """One row as a client sees it; ``version`` is a hybrid logical clock timestamp."""

    key: bytes
    value: bytes
    version: int
    deleted: bool = False


def _write_request(mutations: Sequence[Mutation]) -> pb.WriteRequest:
    check_mutations(mutations)
    return pb.WriteRequest(
        mutations=[pb.Mutation(key=item.key, value=item.value, deleted=item.deleted) for item in mutations]
    )


def _get_request(key: bytes, consistency: Consistency) -> pb.GetRequest:
    check_key(key)
    return pb.GetRequest(key=key, consistency=_CONSISTENCY[consistency])


def _scan_request(rows_max: int, consistency: Consistency, include_tombstones: bool) -> pb.ScanRequest:
    return pb.ScanRequest(
        rows_max=rows_max,
        consistency=_CONSISTENCY[consistency],
        include_tombstones=include_tombstones,
    )


def _value(key: bytes, reply: pb.GetResponse) -> KeyValue | None:
    return KeyValue(key, reply.value, reply.version) if reply.found else None


def _key_value(row: pb.Row) -> KeyValue:
    return KeyValue(row.key, row.value, row.version, row.deleted)


def _channel_options(timeout_seconds: float) -> dict[str, int]:
    """To connect may take as long as a call, and so may a node that stands still in the middle of a scan."""
    timeout_ms = round(timeout_seconds * 1000)
    return {
        "min_reconnect_backoff_ms": timeout_ms,
        "keepalive_timeout_ms": timeout_ms,
        "http2.ping_timeout_ms": timeout_ms,
    }


def _tls_in(directory: Path | None) -> Tls | None:
    try:
        return None if directory is None else Tls(directory)
    except TlsError as error:
        raise InvalidRequestError(str(error)) from None


@contextmanager
def _errors_of(address: str) -> Iterator[None]:
    """Turn errors of gRPC into those of :mod:`gossiper_tools.kvstore.errors`."""
    try:
        yield
    except grpc.RpcError as error:  # also those of grpc.aio
        raise error_of(address, error) from None


class KeyValueClient:
    """A blocking client of one node; may be used from several threads. Use it in a with block, or call :meth:`close`.

    Each method raises :class:`gossiper_tools.kvstore.errors.KvStoreError`: UnreachableError if no answer comes, InvalidRequestError
    for keys and values beyond :mod:`gossiper_tools.kvstore.limits`, or the error of the node.

    Args:
        address: ``host:port`` of a node's client listener.
        timeout_seconds: the deadline of each call. A :meth:`scan` may take longer, but ends when the node gives no sign
            of life for this time and 10 s.
        tls: directory with the certificate of this client, as ``gossiper tls client`` makes it. None: plain text.

    Raises:
        InvalidRequestError: the certificate cannot be used.
    """

    def __init__(
        self, address: str, *, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT, tls: Path | None = None
    ) -> None:
        self.address = address
        self._timeout_seconds = timeout_seconds
        self._tls = _tls_in(tls)
        self._credentials: grpc.ChannelCredentials | None = None
        self._connect()

    def _connect(self) -> None:
        options = with_options(CHANNEL_OPTIONS, **_channel_options(self._timeout_seconds))
        if self._tls is None:
            self._channel = grpc.insecure_channel(self.address, options=options)
        else:
            self._credentials = self._tls.credentials()
            self._channel = grpc.secure_channel(self.address, self._credentials, options=options)
        self._connected = pb_grpc.KeyValueServiceStub(self._channel)

    @property
    def _stub(self) -> pb_grpc.KeyValueServiceStub:
        if self._tls is not None and self._tls.credentials() is not self._credentials:
            self._connect()  # calls of other threads end on the channel of before
        return self._connected

    def __enter__(self) -> Self:
        """It connects with the first call."""
        return self

    def __exit__(self, *_exc: object) -> None:
        """Close."""
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    def put(self, key: bytes, value: bytes) -> int:
        """Write a value; returns its version. A majority of the replicas then has it on disk."""
        return self.write((Mutation(key, value),))

    def delete(self, key: bytes) -> int:
        """Delete a key, which need not exist; returns the version of the deletion."""
        return self.write((Mutation(key, deleted=True),))

    def write(self, mutations: Sequence[Mutation]) -> int:
        """Write many in one call, in this order; returns the version of the last."""
        request = _write_request(mutations)
        with _errors_of(self.address):
            return self._stub.Write(request, timeout=self._timeout_seconds).last_version

    def get(self, key: bytes, *, consistency: Consistency = Consistency.QUORUM) -> KeyValue | None:
        """The newest value; None if there is none."""
        request = _get_request(key, consistency)
        with _errors_of(self.address):
            return _value(key, self._stub.Get(request, timeout=self._timeout_seconds))

    def scan(
        self,
        *,
        rows_max: int = 0,
        consistency: Consistency = Consistency.QUORUM,
        include_tombstones: bool = False,
    ) -> Iterator[KeyValue]:
        """Rows in the order of (token, key), the same on every node; ``rows_max`` 0 is no limit.

        LOCAL reads only the replica of the node that is asked, for comparing replicas.
        """
        request = _scan_request(rows_max, consistency, include_tombstones)
        call = self._stub.Scan(request, timeout=SCAN_SECONDS_MAX)
        try:
            with _errors_of(self.address):
                for reply in call:
                    yield from map(_key_value, reply.rows)
        finally:
            call.cancel()

    def describe(self) -> pb.DescribeNodeResponse:
        """The node's own description, and its view of the replicas."""
        with _errors_of(self.address):
            return self._stub.DescribeNode(pb.DescribeNodeRequest(), timeout=self._timeout_seconds)


class AsyncKeyValueClient:
    """The same for an event loop; see :class:`KeyValueClient`. Use it in an ``async with`` block."""

    def __init__(
        self, address: str, *, timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT, tls: Path | None = None
    ) -> None:
        self.address = address
        self._timeout_seconds = timeout_seconds
        self._stubs = Channels(_tls_in(tls), pb_grpc.KeyValueServiceStub, **_channel_options(timeout_seconds))

    async def __aenter__(self) -> Self:
        """It connects with the first call."""
        return self

    async def __aexit__(self, *_exc: object) -> None:
        """Close."""
        await self.close()

    async def close(self) -> None:
        """Close the connection."""
        await self._stubs.close()

    async def put(self, key: bytes, value: bytes) -> int:
        """Write a value; returns its version."""
        return await self.write((Mutation(key, value),))

    async def delete(self, key: bytes) -> int:
        """Delete a key; returns the version of the deletion."""
        return await self.write((Mutation(key, deleted=True),))

    async def write(self, mutations: Sequence[Mutation]) -> int:
        """Write many in one call, in this order; returns the version of the last."""
        request = _write_request(mutations)
        with _errors_of(self.address):
            stub = await self._stubs.to(self.address)
            reply: pb.WriteResponse = await stub.Write(request, timeout=self._timeout_seconds)
            return reply.last_version

    async def get(self, key: bytes, *, consistency: Consistency = Consistency.QUORUM) -> KeyValue | None:
        """The newest value; None if there is none."""
        request = _get_request(key, consistency)
        with _errors_of(self.address):
            stub = await self._stubs.to(self.address)
            return _value(key, await stub.Get(request, timeout=self._timeout_seconds))

    async def scan(
        self,
        *,
        rows_max: int = 0,
        consistency: Consistency = Consistency.QUORUM,
        include_tombstones: bool = False,
    ) -> AsyncIterator[KeyValue]:
        """Rows in the order of (token, key); see :meth:`KeyValueClient.scan`."""
        request = _scan_request(rows_max, consistency, include_tombstones)
        with _errors_of(self.address):
            stub = await self._stubs.to(self.address)
            async for reply in stub.Scan(request, timeout=SCAN_SECONDS_MAX):
                for row in reply.rows:
                    yield _key_value(row)

    async def describe(self) -> pb.DescribeNodeResponse:
        """As :meth:`KeyValueClient.describe`."""
        request = pb.DescribeNodeRequest()
        with _errors_of(self.address):
            stub = await self._stubs.to(self.address)
            reply: pb.DescribeNodeResponse = await stub.DescribeNode(request, timeout=self._timeout_seconds)
            return reply
