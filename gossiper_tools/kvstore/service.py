"""The gRPC service for client requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc

from antientropy.core.rows import Row
from gossiper_tools.kvstore.bootstrap import NodeStore
from gossiper_tools.kvstore.coordinator import Consistency, Coordinator, Placement
from gossiper_tools.kvstore.errors import InvalidRequestError, KvStoreError, OverloadedError, StoppingError
from gossiper_tools.kvstore.limits import PAGE_BYTES_MAX, SCANS_MAX, SCANS_PER_HOST_MAX
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import abort, check_key, mutations_from_pb, rows_to_pb
from peerkit.rpc.admission import get_peer_host
from peerkit.tracing import span

if TYPE_CHECKING:  # ServicerContext is generic only in the type stubs.
    _Context = grpc.aio.ServicerContext[Any, Any]

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")

_CONSISTENCY_FROM_PB: Final[dict[int, Consistency]] = {
    pb.CONSISTENCY_UNSPECIFIED: Consistency.QUORUM,
    pb.CONSISTENCY_LOCAL: Consistency.LOCAL,
    pb.CONSISTENCY_QUORUM: Consistency.QUORUM,
}


def _rpc_handler(
    method: Callable[[KeyValueService, _Request], Awaitable[_Response]],
) -> Callable[[KeyValueService, _Request, _Context], Awaitable[_Response]]:
    """Wrap a method as a traced gRPC handler that checks for shutdown and converts KvStoreError into a status."""

    @wraps(method)
    async def handler(service: KeyValueService, request: _Request, context: _Context) -> _Response:
        with _start_span(method.__name__, context):
            try:
                service.check_running()
                return await method(service, request)
            except KvStoreError as error:
                await abort(context, error)

    return handler


def _start_span(method: str, context: _Context) -> AbstractContextManager[Any]:
    return span(f"kvstore {method}", caller_metadata=context.invocation_metadata() or ())


class KeyValueService(pb_grpc.KeyValueServiceServicer):
    """Validates client requests and passes them to the coordinator."""

    def __init__(self, coordinator: Coordinator, placement: Callable[[], Placement], store: NodeStore) -> None:
        self._coordinator = coordinator
        self._get_placement = placement
        self._store = store
        self._rejection_message = ""
        self._scan_counts: Counter[str] = Counter()
        """The number of scans in progress, keyed by client host."""

    def register(self, server: grpc.aio.Server) -> None:
        """Add this service to ``server``."""
        pb_grpc.add_KeyValueServiceServicer_to_server(self, server)

    def stop(self, message: str = "this node is shutting down; connect to another node") -> None:
        """Reject new calls with ``message``, but let calls in progress finish. Stopping again has no effect."""
        self._rejection_message = self._rejection_message or message

    def check_running(self) -> None:
        """Check that the service still accepts calls.

        Raises:
            StoppingError: :meth:`stop` has been called.
        """
        if self._rejection_message:
            raise StoppingError(self._rejection_message)

    @_rpc_handler
    async def Write(self, request: pb.WriteRequest) -> pb.WriteResponse:  # noqa: N802 - generated name
        """Apply a sequence of mutations."""
        mutations = mutations_from_pb(request)
        first_version = await self._coordinator.write(mutations)
        return pb.WriteResponse(first_version=first_version, last_version=first_version + len(mutations) - 1)

    @_rpc_handler
    async def Get(self, request: pb.GetRequest) -> pb.GetResponse:  # noqa: N802 - generated name
        """Read the newest value of a key."""
        check_key(request.key)
        row = await self._coordinator.read(request.key, _parse_consistency(request.consistency))
        if row is None:
            return pb.GetResponse()
        return pb.GetResponse(found=not row.deleted, value=row.value, version=row.version)

    @_rpc_handler
    async def DescribeNode(self, _request: pb.DescribeNodeRequest) -> pb.DescribeNodeResponse:  # noqa: N802 - generated name
        """Describe this node and its view of the replicas."""
        placement = self._get_placement()
        return pb.DescribeNodeResponse(
            replicas=[
                pb.ReplicaView(endpoint=endpoint, alive=endpoint in placement.alive) for endpoint in placement.endpoints
            ],
            row_count=self._store.row_count,
            tombstone_count=self._store.tombstone_count,
        )

    async def Scan(self, request: pb.ScanRequest, context: _Context) -> AsyncIterator[pb.ScanResponse]:  # noqa: N802 - generated name
        """Stream rows in (token, key) order."""
        try:
            with _start_span("Scan", context), self._track_scan(get_peer_host(context.peer())):
                async for rows in self._start_scan(request):
                    for chunk in split_into_chunks(rows):
                        yield pb.ScanResponse(rows=rows_to_pb(chunk))
        except KvStoreError as error:
            await abort(context, error)

    @contextmanager
    def _track_scan(self, host: str) -> Iterator[None]:
        """Count a scan against the concurrency limits for the duration of the block.

        Raises:
            OverloadedError: Too many scans are in progress, either in total or for ``host``.
        """
        if self._scan_counts.total() >= SCANS_MAX or self._scan_counts[host] >= SCANS_PER_HOST_MAX:
            raise OverloadedError(
                f"too many concurrent scans ({self._scan_counts.total()} in total, {self._scan_counts[host]} "
                f"from {host}); try again later"
            )
        self._scan_counts[host] += 1
        try:
            yield
        finally:
            self._scan_counts[host] -= 1
            self._scan_counts += Counter()  # Drops the hosts whose count is zero.

    def _start_scan(self, request: pb.ScanRequest) -> AsyncIterator[Sequence[Row]]:
        self.check_running()
        return self._coordinator.scan(
            rows_max=request.rows_max,
            consistency=_parse_consistency(request.consistency),
            include_tombstones=request.include_tombstones,
        )


def split_into_chunks(rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    """Split rows into chunks that each fit in a gRPC message, which a page merged from several replicas may not."""
    start = size_bytes = 0
    for index, row in enumerate(rows):
        size_bytes += len(row.key) + len(row.value)
        if size_bytes >= PAGE_BYTES_MAX:
            yield rows[start : index + 1]
            start, size_bytes = index + 1, 0
    if start < len(rows):
        yield rows[start:]


def _parse_consistency(value: int) -> Consistency:
    consistency = _CONSISTENCY_FROM_PB.get(value)
    if consistency is None:
        raise InvalidRequestError(f"unknown consistency level {value}; expected LOCAL or QUORUM")
    return consistency
