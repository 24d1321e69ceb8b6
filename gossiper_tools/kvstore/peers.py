"""The client (:class:`RemoteReplica`) and the server (:class:`ReplicaService`) for calls between replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc
from google.protobuf.message import Message

from antientropy.core.rows import Row
from gossiper_tools.kvstore.bootstrap import Bootstrap, ReplicaStatus, is_valid_origin
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.coordinator import Page
from gossiper_tools.kvstore.errors import (
    InvalidRequestError,
    KvStoreError,
    OverloadedError,
    ReplicaListMismatchError,
    WrongClusterError,
)
from gossiper_tools.kvstore.limits import PAGE_ROWS_MAX, REPLICA_BYTES_IN_FLIGHT_MAX, REPLICA_LIST_RETRIES_MAX
from gossiper_tools.kvstore.replica import LocalReplica
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import (
    abort,
    check_key,
    check_keys,
    lookup_results_from_pb,
    lookup_results_to_pb,
    replica_list_from_pb,
    replica_list_to_pb,
    rows_from_pb,
    rows_to_pb,
)

if TYPE_CHECKING:  # ServicerContext is generic only in the type stubs.
    _Context = grpc.aio.ServicerContext[Any, Any]

_Request = TypeVar("_Request", bound=Message)
_Response = TypeVar("_Response", bound=Message)
#: The interval at which a blocked call checks whether the simulated partition has ended.
_PARTITION_POLL_SECONDS: Final = 0.1


class RemoteReplica:
    """A :class:`~gossiper_tools.kvstore.coordinator.ReplicaHandle` that forwards each call to another node.

    Args:
        endpoint: The endpoint of the other node.
        transport: The transport that sends the calls.
        config: The settings of this node, which provide the timeouts and the cluster name.
        bootstrap: Holds this node's list of replicas.
    """

    def __init__(self, endpoint: str, transport: ReplicaTransport, config: KvStoreConfig, bootstrap: Bootstrap) -> None:
        self._bootstrap = bootstrap
        self.endpoint = endpoint
        self._cluster_name = config.cluster_name
        self._transport = transport
        self._config = config
        self._bytes_in_flight = 0

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """Fetch the version of each key from the other node."""
        request = pb.ReadVersionsRequest(cluster_name=self._cluster_name, keys=keys)
        reply: pb.ReadVersionsResponse = await self._call("ReadVersions", request)
        if len(reply.versions) != len(keys):
            raise InvalidRequestError(f"invalid response: expected {len(keys)} versions, got {len(reply.versions)}")
        return reply.versions

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """Fetch the row (or None) for each key. The result is truncated if the response reaches its size limit."""
        request = pb.ReadRowsRequest(cluster_name=self._cluster_name, keys=keys)
        reply: pb.ReadRowsResponse = await self._call("ReadRows", request)
        return lookup_results_from_pb(keys, reply.rows)

    async def apply_rows(self, rows: Sequence[Row], *, is_read_repair: bool) -> None:
        """Store rows durably on the other node, skipping any for which it has a newer version."""
        request = pb.ApplyRowsRequest(
            cluster_name=self._cluster_name, rows=rows_to_pb(rows), is_read_repair=is_read_repair
        )
        size_bytes = request.ByteSize()
        # Limit the memory that writes to an unresponsive replica can occupy on this node.
        if self._bytes_in_flight + size_bytes > REPLICA_BYTES_IN_FLIGHT_MAX:
            raise OverloadedError(f"the replica has {self._bytes_in_flight} bytes of unacknowledged writes")
        self._bytes_in_flight += size_bytes
        try:
            await self._call("ApplyRows", request, self._config.request_timeout_seconds)
        finally:
            self._bytes_in_flight -= size_bytes

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """Return the page of rows that follows ``after_key``, or the first page if ``after_key`` is empty."""
        request = pb.ScanRowsRequest(cluster_name=self._cluster_name, after_key=after_key, rows_max=rows_max)
        reply: pb.ScanRowsResponse = await self._call("ScanRows", request)
        return Page(rows_from_pb(reply.rows), reply.next_after_key or None)

    async def describe(self) -> ReplicaStatus:
        """Fetch the status of the other node's replica. Both nodes merge their lists of replicas."""
        entries = replica_list_to_pb(self._bootstrap.replicas)
        request = pb.DescribeReplicaRequest(cluster_name=self._cluster_name, replica_list=entries)
        reply: pb.DescribeReplicaResponse = await self._transport.call(
            self.endpoint, "DescribeReplica", request, self._config.request_timeout_seconds
        )
        if not is_valid_origin(reply.origin):
            raise InvalidRequestError("invalid response: the origin of the replica is malformed")
        self._bootstrap.merge_replicas(replica_list_from_pb(reply.replica_list))
        members = frozenset(reply.members)
        return ReplicaStatus(
            reply.generation, reply.is_complete, reply.is_empty, reply.origin, members, reply.purge_watermarks
        )

    async def _call(self, method: str, request: Any, timeout_seconds: float | None = None) -> Any:
        """Send a call with the digest of the list of replicas. If the lists differ, merge them and send it again."""

        async def send() -> Any:
            request.list_digest = self._bootstrap.replicas.digest
            seconds = timeout_seconds or self._config.request_timeout_seconds
            return await self._transport.call(self.endpoint, method, request, seconds)

        for _ in range(REPLICA_LIST_RETRIES_MAX):
            try:
                return await send()
            except ReplicaListMismatchError:
                await self.describe()
        return await send()


def _rpc_handler(
    method: Callable[[ReplicaService, _Request], Awaitable[_Response]],
) -> Callable[[ReplicaService, _Request, _Context], Awaitable[_Response]]:
    """Wrap a method as a gRPC handler that checks the caller and converts KvStoreError into a status."""

    @wraps(method)
    async def handler(service: ReplicaService, request: _Request, context: _Context) -> _Response:
        while service.cut_off:  # noqa: ASYNC110 - callers usually time out first, so an event would not help
            await asyncio.sleep(_PARTITION_POLL_SECONDS)
        try:
            service.check_cluster(request.cluster_name)  # type: ignore[attr-defined]  # Every request has this field.
            if not isinstance(request, pb.DescribeReplicaRequest):
                await service.replica.check_list(request.list_digest)  # type: ignore[attr-defined]  # As above.
            return await method(service, request)
        except KvStoreError as error:
            await abort(context, error)

    return handler


class ReplicaService(pb_grpc.ReplicaServiceServicer):
    """Serves this node's replica to the coordinators of other nodes. It shares the peer listener with gossip.

    Args:
        cluster_name: The name of this cluster. Requests with a different name are rejected.
        replica: The local replica.
        get_members: Returns the endpoints of all nodes that may hold rows.
    """

    def __init__(
        self, *, cluster_name: str, replica: LocalReplica, get_members: Callable[[], frozenset[str]] = frozenset
    ) -> None:
        self._cluster_name = cluster_name
        self.replica = replica
        self._get_members = get_members
        self.cut_off = False
        """Whether to block all calls. The local cluster uses this to simulate a network partition."""

    def register(self, server: grpc.aio.Server) -> None:
        """Add this service to ``server``."""
        pb_grpc.add_ReplicaServiceServicer_to_server(self, server)

    def check_cluster(self, cluster_name: str) -> None:
        """Check that a request comes from a node of this cluster.

        Raises:
            WrongClusterError: The caller belongs to a different cluster.
        """
        if cluster_name != self._cluster_name:
            raise WrongClusterError(f"cluster name mismatch: expected {self._cluster_name!r}, got {cluster_name!r}")

    @_rpc_handler
    async def ReadVersions(self, request: pb.ReadVersionsRequest) -> pb.ReadVersionsResponse:  # noqa: N802 - generated name
        """Return the version of each requested key."""
        check_keys(request.keys)
        return pb.ReadVersionsResponse(versions=await self.replica.read_versions(request.keys))

    @_rpc_handler
    async def ReadRows(self, request: pb.ReadRowsRequest) -> pb.ReadRowsResponse:  # noqa: N802 - generated name
        """Return the rows for the requested keys."""
        check_keys(request.keys)
        return pb.ReadRowsResponse(rows=lookup_results_to_pb(await self.replica.read_rows(request.keys)))

    @_rpc_handler
    async def ApplyRows(self, request: pb.ApplyRowsRequest) -> pb.ApplyRowsResponse:  # noqa: N802 - generated name
        """Store the rows that are newer than the local ones."""
        await self.replica.apply_rows(rows_from_pb(request.rows), is_read_repair=request.is_read_repair)
        return pb.ApplyRowsResponse()

    @_rpc_handler
    async def DescribeReplica(self, request: pb.DescribeReplicaRequest) -> pb.DescribeReplicaResponse:  # noqa: N802 - generated name
        """Return what a peer must know before it relies on this replica's rows."""
        status, replicas = await self.replica.describe(replica_list_from_pb(request.replica_list), self._get_members)
        return pb.DescribeReplicaResponse(
            generation=status.generation,
            is_complete=status.is_complete,
            is_empty=status.is_empty,
            origin=status.origin,
            members=sorted(status.members),
            purge_watermarks=status.purge_watermarks,
            replica_list=replica_list_to_pb(replicas),
        )

    @_rpc_handler
    async def ScanRows(self, request: pb.ScanRowsRequest) -> pb.ScanRowsResponse:  # noqa: N802 - generated name
        """Return one page of rows."""
        if request.after_key:
            check_key(request.after_key)
        rows_max = min(request.rows_max or PAGE_ROWS_MAX, PAGE_ROWS_MAX)
        page = await self.replica.scan_rows(request.after_key, rows_max)
        return pb.ScanRowsResponse(rows=rows_to_pb(page.rows), next_after_key=page.next_after_key or b"")
