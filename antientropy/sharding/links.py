"""The connection from a coordinator to one replica, which combines the operations of all requests into few calls."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from antientropy.errors import PeerMessageError
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.batches import Batcher
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.limits import ROW_COST_BYTES
from antientropy.sharding.replica import ReadOperation, Result, WriteOperation
from antientropy.sharding.v1 import cluster_pb2 as pb

Operation = ReadOperation | WriteOperation

#: The duration from which a read counts as slow. If all replicas are that slow, reads alternate between them.
_SLOW_READ_SECONDS: Final = 0.02
#: How long reads avoid a replica that was slow. One read then finds out whether it still is.
_SLOW_MEMORY_SECONDS: Final = 10.0
_OUTCOMES: Final = {Result.OUTCOME_DONE, Result.OUTCOME_OTHER_VIEW, Result.OUTCOME_FAILED}


class ReplicaLink:
    """Sends operations to one member, with at most one read, one scan and one write in flight.

    A replica that hangs therefore costs three calls and three bounded queues, however many requests pass it by.

    Args:
        host_id: The host ID of the member.
        call: A function that calls the method of the given name on the member, within a deadline.
        exchange_rosters: A function that merges the rosters of both nodes, and returns a true value if it succeeded.
    """

    def __init__(
        self,
        host_id: str,
        call: Callable[[str, Any], Awaitable[Message]],
        exchange_rosters: Callable[[], Awaitable[object]],
    ) -> None:
        self._host_id = host_id
        self._call = call
        self._exchange_rosters = exchange_rosters
        self._reads: Batcher[Operation, Result] = Batcher(self._send_timed, size_of=_measure)
        self._scans: Batcher[Operation, Result] = Batcher(self._send_all, size_of=_measure)
        self._steps: Batcher[Operation, Result] = Batcher(self._send_all, size_of=_measure)
        self._writes: Batcher[Operation, Result] = Batcher(self._send_all, size_of=_measure)
        self._exchanges: Batcher[None, bool] = Batcher(self._exchange_once, size_of=lambda _: 1)
        self._batchers = (self._reads, self._scans, self._steps, self._writes, self._exchanges)
        self._slow_at = -math.inf

    @property
    def slow_at(self) -> float:
        """The time on the event loop's clock at which the member was last slow to read, or -inf if that is long ago."""
        is_recent = asyncio.get_running_loop().time() < self._slow_at + _SLOW_MEMORY_SECONDS
        return self._slow_at if is_recent else -math.inf

    def record_slow_read(self) -> None:
        """Make reads prefer other replicas for a while."""
        self._slow_at = asyncio.get_running_loop().time()

    @property
    def is_idle(self) -> bool:
        """True if nothing is queued or in flight."""
        return all(batcher.is_idle for batcher in self._batchers)

    async def close(self) -> None:
        """Wait for the calls in flight."""
        for batcher in self._batchers:
            await batcher.close()

    async def execute(self, operation: Operation) -> Result:
        """Return the result of ``operation`` on the member.

        Raises:
            RequestError: The member cannot be reached, or the operation failed.
        """
        if isinstance(operation, WriteOperation):
            result = await self._writes.submit(operation)
        elif operation.ticket:  # A turn must not wait for a slow table.
            result = await self._steps.submit(operation)
        else:
            result = await (self._scans if operation.kind == ReadOperation.KIND_SCAN else self._reads).submit(operation)
        if result.outcome == Result.OUTCOME_FAILED:
            is_known = result.reason in tuple(Reason)
            raise RequestError(result.detail, Reason(result.reason) if is_known else Reason.REPLICA_FAILURE)
        return result

    async def merge_rosters(self) -> bool:
        """Return True once both nodes have merged their rosters. Concurrent callers share one exchange."""
        return await self._exchanges.submit(None)

    async def _exchange_once(self, callers: list[None]) -> list[bool]:
        return [bool(await self._exchange_rosters())] * len(callers)

    async def _send_timed(self, operations: list[Operation]) -> list[Result]:
        now = asyncio.get_running_loop().time
        started_at = now()
        try:
            return await self._send_all(operations)
        finally:
            if now() - started_at > _SLOW_READ_SECONDS:
                self.record_slow_read()

    async def _send_all(self, operations: list[Operation]) -> list[Result]:
        results: list[Result] = []
        while remaining := operations[len(results) :]:
            results += await self._send(remaining)
        return results

    async def _send(self, operations: list[Any]) -> Sequence[Result]:
        """Return the results for as many leading ``operations`` as the member has handled."""
        is_write = isinstance(operations[0], WriteOperation)
        method, request_type = ("Write", pb.ReplicaWriteRequest) if is_write else ("Read", pb.ReplicaReadRequest)
        try:
            response = await self._call(method, request_type(host_id=self._host_id, operations=operations))
        except CallError as error:
            is_overloaded = error.code is grpc.StatusCode.RESOURCE_EXHAUSTED
            detail = "cannot be reached" if error.code is grpc.StatusCode.UNAVAILABLE else error.detail
            raise RequestError(detail, Reason.OVERLOADED if is_overloaded else Reason.REPLICA_FAILURE) from None
        if not isinstance(response, pb.OperationResults) or not 1 <= len(response.results) <= len(operations):
            raise PeerMessageError(f"invalid response: expected 1 to {len(operations)} results")
        # An empty result must not count as an acknowledgment.
        if any(result.outcome not in _OUTCOMES for result in response.results):
            raise PeerMessageError("invalid response: the outcome of an operation is missing or unknown")
        return response.results


def _measure(operation: Operation) -> int:
    return operation.ByteSize() + ROW_COST_BYTES
