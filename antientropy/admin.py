"""The operator interface of repair, which is the ``antientropy.v1.RepairAdminService``.

A repair service with ``gossiper`` or ``listen`` registers it on that port.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from itertools import filterfalse
from typing import Any, Final, Protocol

import grpc
import grpc.aio

from antientropy.core.modes import STRATEGIES_BY_OPTION, RepairMode
from antientropy.core.tokens import TokenRange
from antientropy.engine import RepairEngine
from antientropy.errors import (
    RepairError,
    RepairRequestError,
    ServiceStoppedError,
    StoreError,
    UnknownKeyspaceError,
)
from antientropy.limits import HISTORY_REPAIRS_MAX, KEYSPACE_BYTES_MAX, REPAIR_SECONDS_MAX, REPLICAS_MAX
from antientropy.placement.membership import Placement
from antientropy.repair.coordinator.parts import create_part_encoder
from antientropy.repair.models import (
    RangeSummary,
    RepairInfo,
    RepairOptions,
    RepairState,
    RepairUpdate,
    ReplicaDescription,
    ScheduleStatus,
)
from antientropy.repair.rpc.reports import ENUM_NUMBERS, encode_report
from antientropy.repair.rpc.transport import CallError
from antientropy.scanned.replica import ScannedReplica
from antientropy.scheduler import Scheduler
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1 import admin_pb2_grpc
from peerkit.rpc.admission import require_admin, require_callee

Context = grpc.aio.ServicerContext[Any, Any]

#: The maximum number of ranges in a request. A node holds at most a few hundred, so more indicates a bug in the client.
REQUEST_RANGES_MAX: Final = 1_024
#: The maximum length of an endpoint or data center name. It comfortably fits a DNS name, a colon and a port.
NAME_LENGTH_MAX: Final = 300
REPAIR_ID_LENGTH_MAX: Final = 64
HISTORY_LIMIT_DEFAULT: Final = 20

_MODES_BY_NUMBER: Final = {0: RepairMode.REPAIR} | {ENUM_NUMBERS[mode]: mode for mode in RepairMode}
#: The status code for each error, most specific first. Other repair errors are conflicts with ongoing operations.
_STATUS_CODES: Final = (
    (UnknownKeyspaceError, grpc.StatusCode.NOT_FOUND),
    (RepairRequestError, grpc.StatusCode.INVALID_ARGUMENT),
    (ServiceStoppedError, grpc.StatusCode.UNAVAILABLE),
    (StoreError, grpc.StatusCode.ABORTED),
    (RepairError, grpc.StatusCode.ABORTED),
)


@asynccontextmanager
async def _abort_on_error(context: Context) -> AsyncIterator[None]:
    """Abort the call with the matching status code if the block raises a repair or store error."""
    try:
        yield
    except (RepairError, StoreError) as error:
        code = next(code for error_type, code in _STATUS_CODES if isinstance(error, error_type))
        await context.abort(code, str(error))
    except CallError as error:
        await context.abort(error.code, error.detail)


class Delegate(Protocol):
    """Answers the requests that depend on what a replica is. The methods are those of ``RepairEngine``."""

    async def describe(self, keyspace: str) -> ReplicaDescription:
        """Describe the local replica of a keyspace."""

    async def summarize(self, keyspace: str, *, ask_peers: bool = False) -> list[RangeSummary]:
        """Report when each range was last repaired."""

    def repair(
        self, keyspace: str, options: RepairOptions | None = None, *, wait_seconds: float | None = None
    ) -> AsyncGenerator[RepairUpdate]:
        """Run a repair, and yield its updates."""


class AdminServicer(admin_pb2_grpc.RepairAdminServiceServicer):
    """The gRPC service through which ``nodetool`` controls an engine.

    Attributes:
        scheduler: The scheduler of the engine, if it has one.
        describe_schedule: The source of the schedule on a node whose automatic repairs have no scheduler.
        delegate: The object that answers the requests that depend on what a replica is.
    """

    def __init__(self, engine: RepairEngine, scheduler: Scheduler | None = None) -> None:
        self._engine, self._clock, self.scheduler = engine, engine.clock, scheduler
        self.delegate: Delegate = engine
        self.describe_schedule: Callable[[], ScheduleStatus] | None = None

    async def stop_scheduler(self) -> bool:
        """Stop the scheduler, which must precede the stop of the engine. Return True if it was running."""
        if self.scheduler is None or not self.scheduler.is_running:
            return False
        await self.scheduler.stop()
        return True

    def register(self, server: grpc.aio.Server) -> None:
        """Add this service to a server that has not been started yet."""
        server = require_admin(server, self._engine.credentials)
        server = require_callee(server, lambda: self._engine.membership.local_endpoint)
        admin_pb2_grpc.add_RepairAdminServiceServicer_to_server(self, server)

    async def DescribeReplica(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.DescribeReplicaRequest, context: Context
    ) -> pb.DescribeReplicaResponse:
        """Describe this node's replica of a keyspace.

        Args:
            request: The keyspace, which may be omitted if there is only one.
            context: The gRPC context of the call.

        Returns:
            The row and tombstone counts, the root hash and the replicas.
        """
        async with _abort_on_error(context):
            replica = await self.delegate.describe(self._resolve_keyspace(request.keyspace))
            return pb.DescribeReplicaResponse(
                keyspace=replica.keyspace,
                row_count=replica.root.count,
                tombstone_count=replica.tombstone_count,
                root_digest=replica.root.digest,
                tree_depth=replica.tree_depth,
                replication_factor=replica.replication_factor,
                replicas=replica.replicas,
                stored_bytes=replica.stored_bytes,
                held_ratio=replica.held_ratio,
                held_ratios=replica.held_ratios,
            )

    async def DescribePlacement(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.DescribePlacementRequest, context: Context
    ) -> pb.DescribePlacementResponse:
        """List the owners of each partition. The response is empty if the service has no placement.

        Args:
            request: The keyspace, which may be omitted if there is only one.
            context: The gRPC context of the call.

        Returns:
            The owners, and those of them that are down.
        """
        membership = self._engine.membership
        if not isinstance(membership, Placement):
            return pb.DescribePlacementResponse()
        async with _abort_on_error(context):
            replica = self._engine.node.get_replica(keyspace := self._resolve_keyspace(request.keyspace))
            ring = membership.list_known_ranges(keyspace)
            return pb.DescribePlacementResponse(
                keyspace=keyspace,
                partitions=[pb.DescribePlacementResponse.Partition(owners=part.ranking) for part in ring],
                down=sorted(filterfalse(membership.is_alive, {owner for part in ring for owner in part.replicas})),
                has_typed_keys=isinstance(replica, ScannedReplica),
            )

    async def Repair(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.RepairRequest, context: Context
    ) -> AsyncIterator[pb.RepairUpdate]:
        """Run a repair with this node as the coordinator. Cancelling the call cancels the repair.

        Args:
            request: The keyspace and the repair options.
            context: The gRPC context of the call.

        Yields:
            Progress updates. The last one has a final state.
        """
        async with _abort_on_error(context):
            options = _parse_options(request)
            keyspace = self._resolve_keyspace(request.keyspace)
            if request.held_only and self.delegate is self._engine:
                updates = self._engine.run_part(keyspace, options, request.part if request.HasField("part") else None)
            else:  # An operator's repair waits for other repairs until the deadline of its call cancels it.
                updates = self.delegate.repair(keyspace, options, wait_seconds=REPAIR_SECONDS_MAX)
            lists_synced = isinstance(self._engine.membership, Placement)
            encode_part = create_part_encoder(lists_synced=lists_synced) if request.HasField("part") else None
            async with aclosing(updates):
                async for update in updates:
                    if encode_part is None:
                        yield encode_report(pb.RepairUpdate(keyspace=keyspace), update)
                    elif (message := encode_part(update)) is not None:
                        yield message

    async def ListRepairs(  # noqa: N802 - the name is defined by the gRPC service
        self,
        request: pb.ListRepairsRequest,  # noqa: ARG002 - the message has no fields
        context: Context,  # noqa: ARG002 - this call cannot fail
    ) -> pb.ListRepairsResponse:
        """List the repairs that this node is coordinating.

        Args:
            request: An empty message.
            context: The gRPC context of the call.

        Returns:
            The running repairs, oldest first.
        """
        repairs = sorted(await self._engine.active_repairs(), key=lambda repair: repair.started_at)
        return pb.ListRepairsResponse(now=self._clock(), repairs=_encode_repairs(repairs))

    async def ListHistory(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.ListHistoryRequest, context: Context
    ) -> pb.ListHistoryResponse:
        """List the finished repairs that this node has started.

        Args:
            request: The maximum number of repairs to return.
            context: The gRPC context of the call.

        Returns:
            The finished repairs, most recent first.

        Raises:
            RepairRequestError: The limit is too high. The client receives this as INVALID_ARGUMENT.
        """
        async with _abort_on_error(context):
            if request.limit > HISTORY_REPAIRS_MAX:
                raise RepairRequestError(f"limit must be at most {HISTORY_REPAIRS_MAX}, got {request.limit}")
            repairs = (await self._engine.history())[: request.limit or HISTORY_LIMIT_DEFAULT]
            return pb.ListHistoryResponse(now=self._clock(), repairs=_encode_repairs(repairs))

    async def CancelRepairs(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.CancelRepairsRequest, context: Context
    ) -> pb.CancelRepairsResponse:
        """Cancel one running repair, or all of them.

        Args:
            request: A request that sets either ``repair_id`` (an ID or a unique prefix) or the ``all`` flag.
            context: The gRPC context of the call.

        Returns:
            The repairs that were cancelled.

        Raises:
            RepairRequestError: The request sets both fields or neither, or the ID does not match exactly one repair.
                The client receives this as INVALID_ARGUMENT.
        """
        async with _abort_on_error(context):
            if request.all == bool(request.repair_id):
                raise RepairRequestError("specify exactly one of repair_id and all")
            active_repairs = await self._engine.active_repairs()
            targets = active_repairs if request.all else [_find_repair(request.repair_id, active_repairs)]
            for repair in targets:
                # A repair that finishes while another is being cancelled must not keep the rest running.
                with suppress(RepairRequestError):
                    await self._engine.cancel(repair.repair_id)
            finished_repairs_by_id = {repair.repair_id: repair for repair in await self._engine.history()}
            cancelled_repairs = [  # The history has no parts.
                finished_repairs_by_id.get(repair.repair_id, replace(repair, state=RepairState.CANCELLED))
                for repair in targets
            ]
            return pb.CancelRepairsResponse(cancelled=_encode_repairs(cancelled_repairs))

    async def SummarizeRepairs(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.SummarizeRepairsRequest, context: Context
    ) -> pb.SummarizeRepairsResponse:
        """Report when each range was last repaired.

        Args:
            request: The keyspace, which may be omitted to include all keyspaces.
            context: The gRPC context of the call.

        Returns:
            One summary for each range that this node holds, or for each keyspace if ``names_only`` is set.
        """
        async with _abort_on_error(context):
            keyspaces = (
                [self._resolve_keyspace(request.keyspace)] if request.keyspace else sorted(self._engine.keyspaces)
            )
            if request.names_only:  # A failed store or a peer that hangs must not hide the other keyspaces.
                return pb.SummarizeRepairsResponse(ranges=[pb.RangeSummary(keyspace=name) for name in keyspaces])
            response = pb.SummarizeRepairsResponse(now=self._clock())
            if self.scheduler is not None:
                await self.scheduler.refresh()
            for keyspace in keyspaces:
                summaries = await self.delegate.summarize(keyspace, ask_peers=True)
                if self.scheduler is not None:
                    summaries = self.scheduler.annotate(summaries)
                response.ranges.extend(encode_report(pb.RangeSummary(), summary) for summary in summaries)
            return response

    async def GetThrottle(  # noqa: N802 - the name is defined by the gRPC service
        self,
        request: pb.GetThrottleRequest,  # noqa: ARG002 - the message has no fields
        context: Context,  # noqa: ARG002 - this call cannot fail
    ) -> pb.GetThrottleResponse:
        """Return the bandwidth limit for repair.

        Args:
            request: An empty message.
            context: The gRPC context of the call.

        Returns:
            The current limit.
        """
        return pb.GetThrottleResponse(
            throttle=pb.Throttle(bytes_per_second=self._engine.throttle.bytes_per_second or 0)
        )

    async def SetThrottle(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.SetThrottleRequest, context: Context
    ) -> pb.SetThrottleResponse:
        """Change the bandwidth limit for repair, with immediate effect.

        Args:
            request: The new limit in bytes per second, or 0 for no limit. If it is unset, the limit does not change.
            context: The gRPC context of the call.

        Returns:
            The limit that is now in effect.
        """
        throttle = self._engine.throttle
        async with _abort_on_error(context):
            if request.HasField("bytes_per_second"):
                throttle.set_limit(request.bytes_per_second or None)
            return pb.SetThrottleResponse(throttle=pb.Throttle(bytes_per_second=throttle.bytes_per_second or 0))

    async def GetSchedule(  # noqa: N802 - the name is defined by the gRPC service
        self,
        request: pb.GetScheduleRequest,  # noqa: ARG002 - the message has no fields
        context: Context,
    ) -> pb.GetScheduleResponse:
        """Return the repair schedule. The call fails with UNIMPLEMENTED if the node has none.

        Args:
            request: An empty message.
            context: The gRPC context of the call.

        Returns:
            The current status of the schedule.
        """
        describe = await self._require_schedule(context)
        return pb.GetScheduleResponse(schedule=await self._encode_schedule(describe))

    async def PauseSchedule(  # noqa: N802 - the name is defined by the gRPC service
        self, request: pb.PauseScheduleRequest, context: Context
    ) -> pb.PauseScheduleResponse:
        """Pause or resume all automatic repairs. The call fails with UNIMPLEMENTED if the node has no schedule.

        Args:
            request: Whether to pause or to resume.
            context: The gRPC context of the call.

        Returns:
            The status of the schedule after the change.
        """
        describe = await self._require_schedule(context)
        async with _abort_on_error(context):
            await self._engine.pause.set_paused(is_paused=request.paused)
        if not request.paused and self.scheduler is not None:
            self.scheduler.wake()
        return pb.PauseScheduleResponse(schedule=await self._encode_schedule(describe))

    async def _require_schedule(self, context: Context) -> Callable[[], ScheduleStatus]:
        describe = self.describe_schedule if self.scheduler is None else self.scheduler.status
        if describe is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "this node has no repair schedule")
        return describe

    async def _encode_schedule(self, describe: Callable[[], ScheduleStatus]) -> pb.Schedule:
        if self.scheduler is not None:
            await self.scheduler.refresh()
        return encode_report(pb.Schedule(now=self._clock(), pause=self._engine.pause.describe()), describe())

    def _resolve_keyspace(self, keyspace: str) -> str:
        """Return the requested keyspace, or the only keyspace if the request does not name one."""
        if len(keyspace.encode()) > KEYSPACE_BYTES_MAX:
            raise RepairRequestError(
                f"keyspace name must be at most {KEYSPACE_BYTES_MAX} bytes long, got {len(keyspace.encode())}"
            )
        if keyspace:
            return keyspace
        if len(self._engine.keyspaces) != 1:
            raise RepairRequestError(f"specify one of these keyspaces: {', '.join(sorted(self._engine.keyspaces))}")
        return self._engine.keyspaces[0]


def _find_repair(prefix: str, repairs: list[RepairInfo]) -> RepairInfo:
    """Return the only repair whose ID starts with ``prefix``."""
    if not 0 < len(prefix) <= REPAIR_ID_LENGTH_MAX or not prefix.isascii() or not prefix.isprintable():
        raise RepairRequestError(
            "invalid repair ID: expected an ID shown by 'nodetool repair_admin list', or a prefix of one"
        )
    matches = [repair for repair in repairs if repair.repair_id.startswith(prefix.lower())]
    if not matches:
        raise RepairRequestError(
            f"no running repair on this node has an ID that starts with {prefix}; "
            "run 'nodetool repair_admin list' on the node that coordinates the repair"
        )
    if len(matches) > 1:
        examples = ", ".join(sorted(repair.repair_id for repair in matches)[:3])
        raise RepairRequestError(f"{len(matches)} repair IDs start with {prefix} ({examples}); use a longer prefix")
    return matches[0]


def _encode_repairs(repairs: list[RepairInfo]) -> list[pb.RepairInfo]:
    return [encode_report(pb.RepairInfo(), repair) for repair in repairs]


# --- request validation, which finishes before any work starts ---


def _parse_options(request: pb.RepairRequest) -> RepairOptions:
    """Return the validated options of a repair request.

    Raises:
        RepairRequestError: A value is out of bounds, or the mode or strategy is unknown to this release.
    """
    if len(request.token_ranges) > REQUEST_RANGES_MAX:
        raise RepairRequestError(
            f"too many token ranges: expected at most {REQUEST_RANGES_MAX}, got {len(request.token_ranges)}"
        )
    for token_range in request.token_ranges:
        if token_range.first > token_range.last:
            raise RepairRequestError(
                f"invalid token range: first token {token_range.first} is greater than last token {token_range.last}"
            )
    mode = _MODES_BY_NUMBER.get(request.mode)
    if mode is None:
        raise RepairRequestError(f"repair mode {request.mode} is not supported by this release")
    if request.strategy and request.strategy not in STRATEGIES_BY_OPTION:
        raise RepairRequestError(f"strategy {request.strategy!r:.40} is not supported by this release")
    if len(request.parent_id) > REPAIR_ID_LENGTH_MAX or not request.parent_id.isprintable():
        raise RepairRequestError(f"invalid parent ID: expected at most {REPAIR_ID_LENGTH_MAX} printable characters")
    return RepairOptions(
        token_ranges=tuple(TokenRange(token_range.first, token_range.last) for token_range in request.token_ranges),
        primary_only=request.primary_only,
        peers=_validate_names(request.peers, "replica"),
        datacenters=_validate_names(request.datacenters, "data center"),
        mode=mode,
        full=request.full,
        force=request.force,
        trace=request.trace,
        further_keys=request.further_keys,
        parent_id=request.parent_id,
        strategy=request.strategy or "sketch",
    )


def _validate_names(names: Sequence[str], label: str) -> tuple[str, ...]:
    if len(names) > REPLICAS_MAX:
        raise RepairRequestError(f"too many {label} names: expected at most {REPLICAS_MAX}, got {len(names)}")
    for name in names:
        if not 0 < len(name) <= NAME_LENGTH_MAX or not name.isprintable():
            raise RepairRequestError(f"invalid {label} name: expected 1 to {NAME_LENGTH_MAX} printable characters")
    return tuple(dict.fromkeys(names))
