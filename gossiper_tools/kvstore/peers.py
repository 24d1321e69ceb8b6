"""Calls between replicas: :class:`RemoteReplica` asks, :class:`ReplicaService` answers on the peer listener."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc
from google.protobuf.message import Message

from antientropy.core.rows import Row
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.coordinator import Page, Replica
from gossiper_tools.kvstore.errors import InvalidRequestError, KvStoreError, OverloadedError, WrongClusterError
from gossiper_tools.kvstore.limits import PAGE_ROWS_MAX, REPLICA_BYTES_IN_FLIGHT_MAX
from gossiper_tools.kvstore.replica import LocalReplica
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import abort, check_key, check_keys, found_of, found_to_pb, rows_of, rows_to_pb

if TYPE_CHECKING:  # generic in the stubs only
    _Context = grpc.aio.ServicerContext[Any, Any]

_Request = TypeVar("_Request", bound=Message)
_Response = TypeVar("_Response", bound=Message)
#: While this node is cut off, calls look so often whether it still is.
_CUT_OFF_SECONDS: Final = 0.1


class RemoteReplica:
    """The replica of another node, as :class:`gossiper_tools.kvstore.coordinator.Replica` says.

    Args:
        endpoint: where it is.
        transport: carries the calls.
        config: of this node; a node of another cluster refuses its calls.
    """

    def __init__(self, endpoint: str, transport: ReplicaTransport, config: KvStoreConfig) -> None:
        self.endpoint = endpoint
        self._cluster_name = config.cluster_name
        self._transport = transport
        self._config = config
        self._bytes_in_flight = 0

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """As the Protocol says."""
        request = pb.ReadVersionsRequest(cluster_name=self._cluster_name, keys=keys)
        reply: pb.ReadVersionsResponse = await self._call("ReadVersions", request)
        if len(reply.versions) != len(keys):
            raise InvalidRequestError(f"{len(reply.versions)} versions came for {len(keys)} keys")
        return reply.versions

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """As the Protocol says."""
        request = pb.ReadRowsRequest(cluster_name=self._cluster_name, keys=keys)
        reply: pb.ReadRowsResponse = await self._call("ReadRows", request)
        return found_of(keys, reply.found)

    async def apply_rows(self, rows: Sequence[Row], *, again: bool) -> None:
        """As the Protocol says."""
        request = pb.ApplyRowsRequest(cluster_name=self._cluster_name, rows=rows_to_pb(rows), again=again)
        size_bytes = request.ByteSize()
        # A replica that hangs must not gather rows in memory here.
        if self._bytes_in_flight + size_bytes > REPLICA_BYTES_IN_FLIGHT_MAX:
            raise OverloadedError(f"it has not answered writes of {self._bytes_in_flight} bytes yet")
        self._bytes_in_flight += size_bytes
        try:
            await self._transport.call(self.endpoint, "ApplyRows", request, self._config.write_timeout_seconds)
        finally:
            self._bytes_in_flight -= size_bytes

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """As the Protocol says."""
        request = pb.ScanRowsRequest(cluster_name=self._cluster_name, after_key=after_key, rows_max=rows_max)
        reply: pb.ScanRowsResponse = await self._call("ScanRows", request)
        return Page(rows_of(reply.rows), reply.next_after_key or None)

    async def _call(self, method: str, request: Message) -> Any:
        return await self._transport.call(self.endpoint, method, request, self._config.read_timeout_seconds)


def _answer(
    method: Callable[[ReplicaService, _Request], Awaitable[_Response]],
) -> Callable[[ReplicaService, _Request, _Context], Awaitable[_Response]]:
    """Make a method of gRPC of one that takes the request, and raises our errors."""

    @wraps(method)
    async def serve(service: ReplicaService, request: _Request, context: _Context) -> _Response:
        while service.cut_off:  # noqa: ASYNC110 - the caller gives up long before an event would come
            await asyncio.sleep(_CUT_OFF_SECONDS)
        try:
            service.check_cluster(request.cluster_name)  # type: ignore[attr-defined]  # all requests have it
            return await method(service, request)
        except KvStoreError as error:
            await abort(context, error)

    return serve


class ReplicaService(pb_grpc.ReplicaServiceServicer):
    """Offers the rows of this node to the coordinators of the others, on the peer listener beside gossip.

    Args:
        cluster_name: Calls that name another are refused.
        replica: This node's rows.
    """

    def __init__(self, *, cluster_name: str, replica: LocalReplica) -> None:
        self._cluster_name = cluster_name
        self._replica: Replica = replica
        self.cut_off = False
        """For demonstrations: nobody gets an answer."""

    def register(self, server: grpc.aio.Server) -> None:
        """Serve on ``server``."""
        pb_grpc.add_ReplicaServiceServicer_to_server(self, server)

    def check_cluster(self, cluster_name: str) -> None:
        """Refuse nodes of another cluster.

        Raises:
            WrongClusterError: the caller belongs to one.
        """
        if cluster_name != self._cluster_name:
            raise WrongClusterError(f"this is cluster {self._cluster_name!r}, not {cluster_name!r}")

    @_answer
    async def ReadVersions(self, request: pb.ReadVersionsRequest) -> pb.ReadVersionsResponse:  # noqa: N802 - generated name
        """How new a write has to be."""
        check_keys(request.keys)
        return pb.ReadVersionsResponse(versions=await self._replica.read_versions(request.keys))

    @_answer
    async def ReadRows(self, request: pb.ReadRowsRequest) -> pb.ReadRowsResponse:  # noqa: N802 - generated name
        """The rows with some keys."""
        check_keys(request.keys)
        return pb.ReadRowsResponse(found=found_to_pb(await self._replica.read_rows(request.keys)))

    @_answer
    async def ApplyRows(self, request: pb.ApplyRowsRequest) -> pb.ApplyRowsResponse:  # noqa: N802 - generated name
        """Put rows that win."""
        await self._replica.apply_rows(rows_of(request.rows), again=request.again)
        return pb.ApplyRowsResponse()

    @_answer
    async def ScanRows(self, request: pb.ScanRowsRequest) -> pb.ScanRowsResponse:  # noqa: N802 - generated name
        """One page."""
        if request.after_key:
            check_key(request.after_key)
        rows_max = min(request.rows_max or PAGE_ROWS_MAX, PAGE_ROWS_MAX)
        page = await self._replica.scan_rows(request.after_key, rows_max)
        return pb.ScanRowsResponse(rows=rows_to_pb(page.rows), next_after_key=page.next_after_key or b"")
