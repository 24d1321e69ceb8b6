"""Answers operators: ``antientropy.v1.RepairAdminService``. Register it on the administration listener only."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from enum import Enum
from typing import Any, Final, NoReturn, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message

from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange
from antientropy.errors import (
    RepairError,
    RepairRequestError,
    ServiceStoppedError,
    StoreError,
    UnknownKeyspaceError,
)
from antientropy.limits import HISTORY_REPAIRS_MAX, KEYSPACE_BYTES_MAX, REPLICAS_MAX
from antientropy.models import RepairInfo, RepairOptions, RepairState
from antientropy.scheduler import RepairScheduler
from antientropy.service import RepairService
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1 import admin_pb2_grpc
from peerkit.rpc.channels import fill

Filled = TypeVar("Filled", bound=Message)
Context = grpc.aio.ServicerContext[Any, Any]

#: Ranges that a node holds of a keyspace are some hundreds at most; a longer list is a mistake in the caller.
ASKED_RANGES_MAX: Final = 1_024
#: An endpoint or a data centre: a DNS name, a colon and a port, generously.
NAME_LENGTH_MAX: Final = 300
REPAIR_ID_LENGTH_MAX: Final = 64
HISTORY_LIMIT_DEFAULT: Final = 20

_NUMBERS: Final[dict[Enum, int]] = {
    **{mode: pb.RepairMode.Value(f"REPAIR_MODE_{mode.name}") for mode in RepairMode},
    **{state: pb.RepairState.Value(f"REPAIR_STATE_{state.name}") for state in RepairState},
}
_MODES: Final = {0: RepairMode.REPAIR} | {_NUMBERS[mode]: mode for mode in RepairMode}
#: Most special first; any other fault of a repair is a conflict with what is going on.
_CODES: Final = (
    (UnknownKeyspaceError, grpc.StatusCode.NOT_FOUND),
    (RepairRequestError, grpc.StatusCode.INVALID_ARGUMENT),
    (ServiceStoppedError, grpc.StatusCode.UNAVAILABLE),
    (StoreError, grpc.StatusCode.FAILED_PRECONDITION),
    (RepairError, grpc.StatusCode.ABORTED),
)


@asynccontextmanager
async def _answering(context: Context) -> AsyncIterator[None]:
    try:
        yield
    except (RepairError, StoreError) as error:
        code = next(code for kind, code in _CODES if isinstance(error, kind))
        await context.abort(code, str(error))


def _aborted() -> NoReturn:
    raise AssertionError("unreachable: aborted")


class RepairAdmin(admin_pb2_grpc.RepairAdminServiceServicer):
    """Serves a :class:`~antientropy.service.RepairService` to ``nodetool``.

    Args:
        service: What is administered.
        scheduler: The automatic repair, if there is one.
        clock: Seconds since the epoch, as the service has them in its reports.
    """

    def __init__(
        self,
        service: RepairService,
        scheduler: RepairScheduler | None = None,
        *,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._service = service
        self._scheduler = scheduler
        self._clock = clock

    def register(self, server: grpc.aio.Server) -> None:
        """Serve on this server."""
        admin_pb2_grpc.add_RepairAdminServiceServicer_to_server(self, server)

    async def DescribeReplica(  # noqa: N802 - named by the protocol
        self, request: pb.DescribeReplicaRequest, context: Context
    ) -> pb.DescribeReplicaResponse:
        """Rows, tombstones, root."""
        async with _answering(context):
            replica = await self._service.describe(self._keyspace(request.keyspace))
            return pb.DescribeReplicaResponse(
                keyspace=replica.keyspace,
                row_count=replica.root.count,
                tombstone_count=replica.tombstone_count,
                root_digest=replica.root.digest,
                tree_depth=replica.tree_depth,
                replication_factor=len(replica.replicas),
                replicas=replica.replicas,
                stored_bytes=replica.stored_bytes,
            )
        _aborted()

    async def Repair(  # noqa: N802 - named by the protocol
        self, request: pb.RepairRequest, context: Context
    ) -> AsyncIterator[pb.RepairUpdate]:
        """Repair with this node as the coordinator. Cancelling the call cancels the repair."""
        async with _answering(context):
            options = _options_of(request)
            keyspace = self._keyspace(request.keyspace)
            async with aclosing(self._service.repair(keyspace, options)) as updates:
                async for update in updates:
                    yield filled(pb.RepairUpdate(keyspace=keyspace), update)

    async def ListRepairs(  # noqa: N802 - named by the protocol
        self,
        request: pb.ListRepairsRequest,  # noqa: ARG002 - has no fields
        context: Context,  # noqa: ARG002 - cannot fail
    ) -> pb.ListRepairsResponse:
        """Repairs that are under way, the oldest first."""
        repairs = sorted(await self._service.active_repairs(), key=lambda repair: repair.started_at)
        return pb.ListRepairsResponse(now=self._clock(), repairs=_repair_messages(repairs))

    async def ListHistory(  # noqa: N802 - named by the protocol
        self, request: pb.ListHistoryRequest, context: Context
    ) -> pb.ListHistoryResponse:
        """Repairs that have ended, the last one first."""
        async with _answering(context):
            if request.limit > HISTORY_REPAIRS_MAX:
                raise RepairRequestError(f"{request.limit} repairs: at most {HISTORY_REPAIRS_MAX} can be listed")
            repairs = await self._service.history(request.limit or HISTORY_LIMIT_DEFAULT)
            return pb.ListHistoryResponse(now=self._clock(), repairs=_repair_messages(repairs))
        _aborted()

    async def CancelRepairs(  # noqa: N802 - named by the protocol
        self, request: pb.CancelRepairsRequest, context: Context
    ) -> pb.CancelRepairsResponse:
        """End one repair, or all."""
        async with _answering(context):
            if request.all == bool(request.repair_id):
                raise RepairRequestError("name one repair, or ask for all")
            running = await self._service.active_repairs()
            asked = running if request.all else [_named(request.repair_id, running)]
            for repair in asked:
                await self._service.cancel(repair.repair_id)
            ended = {repair.repair_id: repair for repair in await self._service.history()}
            cancelled = [ended.get(repair.repair_id, repair) for repair in asked]
            return pb.CancelRepairsResponse(cancelled=_repair_messages(cancelled))
        _aborted()

    async def SummarizeRepairs(  # noqa: N802 - named by the protocol
        self, request: pb.SummarizeRepairsRequest, context: Context
    ) -> pb.SummarizeRepairsResponse:
        """Summarize when each range was repaired."""
        async with _answering(context):
            asked = [self._keyspace(request.keyspace)] if request.keyspace else sorted(self._service.keyspaces)
            answer = pb.SummarizeRepairsResponse(now=self._clock())
            if self._scheduler is not None:
                await self._scheduler.refresh()
            for keyspace in asked:
                summaries = await self._service.summarize(keyspace, ask_peers=True)
                if self._scheduler is not None:
                    summaries = self._scheduler.annotated(summaries)
                answer.ranges.extend(filled(pb.RangeSummary(), summary) for summary in summaries)
            return answer
        _aborted()

    async def GetThrottle(  # noqa: N802 - named by the protocol
        self,
        request: pb.GetThrottleRequest,  # noqa: ARG002 - has no fields
        context: Context,  # noqa: ARG002 - cannot fail
    ) -> pb.GetThrottleResponse:
        """The limits in force."""
        return pb.GetThrottleResponse(throttle=filled(pb.Throttle(), self._service.throttle.status()))

    async def SetThrottle(  # noqa: N802 - named by the protocol
        self, request: pb.SetThrottleRequest, context: Context
    ) -> pb.SetThrottleResponse:
        """Other limits, at once."""
        throttle = self._service.throttle
        async with _answering(context):
            if request.HasField("bytes_per_second"):
                throttle.update(request.bytes_per_second or None)
            return pb.SetThrottleResponse(throttle=filled(pb.Throttle(), throttle.status()))
        _aborted()

    async def GetSchedule(  # noqa: N802 - named by the protocol
        self,
        request: pb.GetScheduleRequest,  # noqa: ARG002 - has no fields
        context: Context,
    ) -> pb.GetScheduleResponse:
        """Show the automatic repair."""
        scheduler = await self._offered_scheduler(context)
        await scheduler.refresh()
        return pb.GetScheduleResponse(schedule=filled(pb.Schedule(now=self._clock()), scheduler.status()))

    async def PauseSchedule(  # noqa: N802 - named by the protocol
        self, request: pb.PauseScheduleRequest, context: Context
    ) -> pb.PauseScheduleResponse:
        """Begin nothing more, or begin again."""
        scheduler = await self._offered_scheduler(context)
        if request.paused:
            scheduler.pause()
        else:
            scheduler.resume()
        await scheduler.refresh()
        return pb.PauseScheduleResponse(schedule=filled(pb.Schedule(now=self._clock()), scheduler.status()))

    async def _offered_scheduler(self, context: Context) -> RepairScheduler:
        if self._scheduler is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "repair on this node has no schedule")
            _aborted()
        return self._scheduler

    def _keyspace(self, asked: str) -> str:
        """The keyspace asked for; none named is the only one there is."""
        if len(asked.encode()) > KEYSPACE_BYTES_MAX:
            raise RepairRequestError(f"the name of a keyspace has at most {KEYSPACE_BYTES_MAX} bytes")
        if asked:
            return asked
        if len(self._service.keyspaces) != 1:
            raise RepairRequestError(f"name a keyspace; there is: {', '.join(sorted(self._service.keyspaces))}")
        return self._service.keyspaces[0]


def _named(asked: str, repairs: list[RepairInfo]) -> RepairInfo:
    """The repair whose id begins so."""
    if not 0 < len(asked) <= REPAIR_ID_LENGTH_MAX or not asked.isascii() or not asked.isprintable():
        raise RepairRequestError("name a repair by its id or the beginning of it; 'nodetool repair_admin list' has it")
    matching = [repair for repair in repairs if repair.repair_id.startswith(asked.lower())]
    if not matching:
        raise RepairRequestError(
            f"no repair that is under way here begins with {asked}; 'nodetool repair_admin list' shows them, "
            "and only the node that coordinates a repair knows it: ask that one"
        )
    if len(matching) > 1:
        some = ", ".join(sorted(repair.repair_id for repair in matching)[:3])
        raise RepairRequestError(f"{len(matching)} repairs begin with {asked} ({some}); give more of the id")
    return matching[0]


def _repair_messages(repairs: list[RepairInfo]) -> list[pb.RepairInfo]:
    return [filled(pb.RepairInfo(), repair) for repair in repairs]


# --- requests are checked whole before anything begins ---


def _options_of(request: pb.RepairRequest) -> RepairOptions:
    """The options of a request.

    Raises:
        RepairRequestError: a value is out of its bounds, or of a kind that this version does not know.
    """
    if len(request.token_ranges) > ASKED_RANGES_MAX:
        raise RepairRequestError(f"{len(request.token_ranges)} token ranges: at most {ASKED_RANGES_MAX} can be given")
    for asked in request.token_ranges:
        if asked.first > asked.last:
            raise RepairRequestError(f"token range {asked.first} to {asked.last} ends before it begins")
    mode = _MODES.get(request.mode)
    if mode is None:
        raise RepairRequestError(f"repair mode number {request.mode} is not known to this version")
    return RepairOptions(
        token_ranges=tuple(TokenRange(asked.first, asked.last) for asked in request.token_ranges),
        primary_only=request.primary_only,
        peers=_names(request.peers, "replica", REPLICAS_MAX),
        datacenters=_names(request.datacenters, "data centre", REPLICAS_MAX),
        mode=mode,
        full=request.full,
        force=request.force,
        trace=request.trace,
    )


def _names(names: Sequence[str], what: str, count_max: int) -> tuple[str, ...]:
    if len(names) > count_max:
        raise RepairRequestError(f"{len(names)} names of a {what}: at most {count_max} can be given")
    for name in names:
        if not 0 < len(name) <= NAME_LENGTH_MAX or not name.isprintable():
            raise RepairRequestError(f"the name of a {what} is empty, not printable or over {NAME_LENGTH_MAX} letters")
    return tuple(dict.fromkeys(names))


def filled(message: Filled, report: object) -> Filled:
    """Copy a report into a message, field by field of the same name. None stays unset."""
    return fill(message, report, _NUMBERS)


async def repair_overview(service: RepairService, scheduler: RepairScheduler) -> dict[str, list[dict[str, object]]]:
    """The ranges that this node holds, and the repairs of this node: those that run, else the last one.

    Asks the other replicas for their records, which takes up to two seconds. Times are in seconds since the epoch.
    """
    ranges: list[dict[str, object]] = []
    waits_for = {(part.keyspace, part.token_range): part.waits_for for part in scheduler.status().ranges}
    for keyspace in service.keyspaces:
        ranges += [
            {
                "keyspace": keyspace,
                "first": f"{part.token_range.first:016x}",
                "repaired_at": part.repaired_at,
                "differences": part.differences_last,
                "due_at": part.due_at,
                "stalled": part.stalled,
                "waits_for": waits_for.get((keyspace, part.token_range), ()),
            }
            for part in scheduler.annotated(await service.summarize(keyspace, ask_peers=True))
        ]
    repairs = await service.active_repairs() or await service.history(1)
    return {"ranges": ranges, "repairs": [_describe_repair(repair) for repair in repairs]}


def _describe_repair(repair: RepairInfo) -> dict[str, object]:
    statistics = repair.statistics
    return {
        "keyspace": repair.keyspace,
        "state": repair.state.value,
        "ended": repair.ended_at is not None,
        "progress": repair.progress,
        "rows_moved": statistics.rows_moved,
        "find_bytes": statistics.find_bytes,
        "move_bytes": statistics.move_bytes,
    }
