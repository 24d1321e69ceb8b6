"""The service for applications, on the client listener."""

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
from gossiper_tools.kvstore.wire import abort, check_key, mutations_of, rows_to_pb
from peerkit.rpc.admission import host_of
from peerkit.tracing import span

if TYPE_CHECKING:  # generic in the stubs only
    _Context = grpc.aio.ServicerContext[Any, Any]

_Request = TypeVar("_Request")
_Response = TypeVar("_Response")

_CONSISTENCY: Final[dict[int, Consistency]] = {
    pb.CONSISTENCY_UNSPECIFIED: Consistency.QUORUM,
    pb.CONSISTENCY_LOCAL: Consistency.LOCAL,
    pb.CONSISTENCY_QUORUM: Consistency.QUORUM,
}


def _answer(
    method: Callable[[KeyValueService, _Request], Awaitable[_Response]],
) -> Callable[[KeyValueService, _Request, _Context], Awaitable[_Response]]:
    """Make a method of gRPC of one that takes the request, and raises our errors."""

    @wraps(method)
    async def serve(service: KeyValueService, request: _Request, context: _Context) -> _Response:
        with _span(method.__name__, context):
            try:
                service.check_running()
                return await method(service, request)
            except KvStoreError as error:
                await abort(context, error)

    return serve


def _span(method: str, context: _Context) -> AbstractContextManager[Any]:
    return span(f"kvstore {method}", caller=context.invocation_metadata() or ())


class KeyValueService(pb_grpc.KeyValueServiceServicer):
    """Checks requests and lets the coordinator do the work."""

    def __init__(self, coordinator: Coordinator, placement: Callable[[], Placement], store: NodeStore) -> None:
        self._coordinator = coordinator
        self._placement = placement
        self._store = store
        self._refusal = ""
        self._scans: Counter[str] = Counter()
        """Scans under way, by the host of the client."""

    def register(self, server: grpc.aio.Server) -> None:
        """Serve on ``server``."""
        pb_grpc.add_KeyValueServiceServicer_to_server(self, server)

    def stop(self, refusal: str = "this node is shutting down; ask another one") -> None:
        """Refuse new calls from now on, with this text; calls under way go on. The first text stays."""
        self._refusal = self._refusal or refusal

    def check_running(self) -> None:
        """Refuse calls after :meth:`stop`.

        Raises:
            StoppingError: with the text that was given there.
        """
        if self._refusal:
            raise StoppingError(self._refusal)

    @_answer
    async def Write(self, request: pb.WriteRequest) -> pb.WriteResponse:  # noqa: N802 - generated name
        """Write many mutations."""
        mutations = mutations_of(request)
        first = await self._coordinator.write(mutations)
        return pb.WriteResponse(first_version=first, last_version=first + len(mutations) - 1)

    @_answer
    async def Get(self, request: pb.GetRequest) -> pb.GetResponse:  # noqa: N802 - generated name
        """Read the newest value of a key."""
        check_key(request.key)
        row = await self._coordinator.read(request.key, _consistency(request.consistency))
        if row is None:
            return pb.GetResponse()
        return pb.GetResponse(found=not row.deleted, value=row.value, version=row.version)

    @_answer
    async def DescribeNode(self, _request: pb.DescribeNodeRequest) -> pb.DescribeNodeResponse:  # noqa: N802 - generated name
        """Describe this node and its view of the replicas."""
        placement = self._placement()
        return pb.DescribeNodeResponse(
            replicas=[pb.ReplicaView(endpoint=each, alive=each in placement.alive) for each in placement.endpoints],
            row_count=self._store.row_count,
            tombstone_count=self._store.tombstone_count,
        )

    async def Scan(self, request: pb.ScanRequest, context: _Context) -> AsyncIterator[pb.ScanResponse]:  # noqa: N802 - generated name
        """All rows."""
        try:
            with _span("Scan", context), self._scanning(host_of(context.peer())):
                async for rows in self._scanned(request):
                    for chunk in chunks_of(rows):
                        yield pb.ScanResponse(rows=rows_to_pb(chunk))
        except KvStoreError as error:
            await abort(context, error)

    @contextmanager
    def _scanning(self, host: str) -> Iterator[None]:
        """Count a scan.

        Raises:
            OverloadedError: there are too many.
        """
        if self._scans.total() >= SCANS_MAX or self._scans[host] >= SCANS_PER_HOST_MAX:
            raise OverloadedError(
                f"{self._scans.total()} scans run here, {self._scans[host]} of them for {host}; try again later"
            )
        self._scans[host] += 1
        try:
            yield
        finally:
            self._scans[host] -= 1
            self._scans += Counter()  # forgets hosts without any

    def _scanned(self, request: pb.ScanRequest) -> AsyncIterator[Sequence[Row]]:
        self.check_running()
        return self._coordinator.scan(
            rows_max=request.rows_max,
            consistency=_consistency(request.consistency),
            include_tombstones=request.include_tombstones,
        )


def chunks_of(rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    """Slices that fit a message each: a merge of several pages may not."""
    begin = size_bytes = 0
    for index, row in enumerate(rows):
        size_bytes += len(row.key) + len(row.value)
        if size_bytes >= PAGE_BYTES_MAX:
            yield rows[begin : index + 1]
            begin, size_bytes = index + 1, 0
    if begin < len(rows):
        yield rows[begin:]


def _consistency(value: int) -> Consistency:
    consistency = _CONSISTENCY.get(value)
    if consistency is None:
        raise InvalidRequestError(f"consistency {value} is not known here")
    return consistency
