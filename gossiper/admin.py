"""The administration service of a running node: it answers ``nodetool``. It is served on a listener of its own.

Whoever reaches that listener may remove nodes from the cluster: keep it on loopback.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import resource
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Final, Protocol

import grpc
import grpc.aio
from google.protobuf.message import Message

from gossiper.core.application_states import Status, may_follow
from gossiper.core.endpoints import canonical_endpoint
from gossiper.core.events import EndpointView
from gossiper.core.messages import Liveness
from gossiper.errors import GossipError, LifecycleError, NotRunningError, PublishError
from gossiper.explain.text import WIDTH, explanation_text
from gossiper.member.gossiper import AsyncGossiper
from gossiper.v1 import admin_pb2, admin_pb2_grpc
from peerkit.logs import get_logger
from peerkit.rpc.channels import fill

logger = get_logger(__name__)

NOT_READY: Final = "node is not ready"
GOSSIP_OFF: Final = "gossip is off on this node; switch it on first (nodetool enablegossip)"
DRAINED: Final = "this node was drained and serves no more; restart it"
HAS_LEFT: Final = "this node has left the cluster; to come back, start it with rejoin or an empty data directory"
#: The caller, or a proxy between, gives up before a longer wait ends.
WAIT_SECONDS_MAX: Final = 3_600.0

_LIVENESS: Final = {
    Liveness.ALIVE: admin_pb2.LIVENESS_ALIVE,
    Liveness.DOWN: admin_pb2.LIVENESS_DOWN,
    Liveness.UNKNOWN: admin_pb2.LIVENESS_UNKNOWN,
    Liveness.SUSPECT: admin_pb2.LIVENESS_SUSPECT,
}
_STATM: Final = Path("/proc/self/statm")


class Application(Protocol):
    """The part of an application in the operations that end its service."""

    def check_leave(self) -> None:
        """Check that the rest of the cluster can do without this node; not called when leaving is forced.

        Raises:
            LifecycleError: it cannot; says what would be lost, and that force would do it all the same.
        """
        ...

    def check_remove(self) -> None:
        """Check that this node may have others removed; not called when that is forced.

        Raises:
            LifecycleError: it may not; says why, and what is to be done.
        """
        ...

    async def stop_serving(self, reason: str) -> None:
        """Take no more work, for ``reason`` ("leaving" or "draining"), and tell clients so; for good.

        Gossip is told afterwards. Must be quick: an operator waits.
        """
        ...


def _rpc(method: Callable[[Any, Any], Awaitable[Any]]) -> Callable[[Any, Any, Any], Awaitable[Any]]:
    """Make a method of the service from ``method``, which takes the request. Errors become statuses with their text."""

    @functools.wraps(method)
    async def serve(self: GossipAdmin, request: Message, context: Any) -> Any:
        return await self.reply(context, method(self, request))

    return serve


def _operation(method: Callable[[Any, Any], Coroutine[Any, Any, Any]]) -> Callable[[Any, Any, Any], Awaitable[Any]]:
    """As ``_rpc``, but only one operation runs at a time, and to its end even when the caller goes away."""

    @functools.wraps(method)
    async def serve(self: GossipAdmin, request: Message, context: Any) -> Any:
        return await self.operate(context, method(self, request), method.__name__.lower())

    return serve


class GossipAdmin(admin_pb2_grpc.GossipAdminServiceServicer):
    """Answers for ``node``; UNAVAILABLE "node is not ready" until it has started.

    Args:
        node: The node.
        application: The application on top of it: asked before the node leaves, and told to stop serving before it
            leaves or is drained.
    """

    def __init__(self, node: AsyncGossiper, application: Application | None = None) -> None:
        self._node = node
        self._application = application
        self._running: asyncio.Task[Any] | None = None
        self._drained = False

    def register(self, server: grpc.aio.Server) -> None:
        """Add the service to a server that has not started."""
        admin_pb2_grpc.add_GossipAdminServiceServicer_to_server(self, server)

    async def reply(self, context: Any, work: Awaitable[Any]) -> Any:
        """The answer of ``work``, or its error as a status."""
        try:
            return await work
        except LifecycleError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        except NotRunningError:
            if self._has_started():
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, self._why_off())
            await context.abort(grpc.StatusCode.UNAVAILABLE, NOT_READY)
        except (ValueError, PublishError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except GossipError as error:
            await context.abort(grpc.StatusCode.INTERNAL, str(error))

    async def operate(self, context: Any, work: Coroutine[Any, Any, Any], name: str) -> Any:
        """Run an operation to its end, unless another one is under way."""
        if self._running is not None:
            work.close()
            busy = f"another operation is under way: {self._running.get_name()}; try again when it has ended"
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, busy)
        logger.info("operation=%s begins", name)
        self._running = asyncio.create_task(work, name=name)
        self._running.add_done_callback(self._ended)
        return await self.reply(context, asyncio.shield(self._running))

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running = None
        # Read here, too: the caller may have gone.
        error = None if task.cancelled() else task.exception()
        outcome = (
            "done"
            if error is None
            else f"refused: {error}"
            if isinstance(error, LifecycleError)
            else f"failed: {error}"
        )
        logger.info("operation=%s %s", task.get_name(), outcome)

    # -- what the node knows -----------------------------------------------------------------------------------------

    @_rpc
    async def GetClusterView(self, _: admin_pb2.GetClusterViewRequest) -> admin_pb2.GetClusterViewResponse:  # noqa: N802 - generated name, as all below
        """All endpoints as this node sees them."""
        ages = self._node.evidence_ages()
        members = sorted(self._node.members(), key=lambda view: view.endpoint)
        return admin_pb2.GetClusterViewResponse(
            cluster_name=self._node.cluster_name,
            local_endpoint=self._node.endpoint,
            endpoints=(_endpoint_view(view, ages.get(view.endpoint, -1.0)) for view in members),
        )

    @_rpc
    async def GetFailureDetector(self, _: admin_pb2.GetFailureDetectorRequest) -> admin_pb2.GetFailureDetectorResponse:  # noqa: N802
        """Phi of every other endpoint."""
        return fill(admin_pb2.GetFailureDetectorResponse(), self._node.failure_detector(), _LIVENESS)

    @_rpc
    async def GetNodeInfo(self, _: admin_pb2.GetNodeInfoRequest) -> admin_pb2.GetNodeInfoResponse:  # noqa: N802
        """This node, its settings and counters."""
        info = self._node.info()
        own = self._own()
        response = admin_pb2.GetNodeInfoResponse(
            counters=(admin_pb2.CounterView(name=name, value=value) for name, value in sorted(info.counters)),
            memory_resident_bytes=resident_memory_bytes(),
            status=own.status,
            # Gossip may have been off already when it was drained: then it could not be published.
            serving=own.serving and not self._drained,
            health_reason=own.health_reason or ("draining" if self._drained else ""),
            failure=self._node.failure or "",
        )
        return fill(response, dataclasses.replace(info, counters=()), _LIVENESS)

    @_rpc
    async def GetSeeds(self, _: admin_pb2.GetSeedsRequest) -> admin_pb2.GetSeedsResponse:  # noqa: N802
        """Seeds in force."""
        return admin_pb2.GetSeedsResponse(seeds=self._others(self._node.info().seeds))

    @_rpc
    async def Explain(self, request: admin_pb2.ExplainRequest) -> admin_pb2.ExplainResponse:  # noqa: N802
        """Why this node sees an endpoint as UP or DOWN."""
        explanation = await self._node.explain(request.endpoint)
        response = admin_pb2.ExplainResponse(text=explanation_text(explanation, request.columns_max or WIDTH))
        fill(response.explanation, explanation, _LIVENESS)
        return response

    # -- operations --------------------------------------------------------------------------------------------------

    @_operation
    async def Leave(self, request: admin_pb2.LeaveRequest) -> admin_pb2.LeaveResponse:  # noqa: N802
        """Leave the cluster for good."""
        _check_wait(request.timeout_seconds)
        status = self._own().status
        if status == Status.LEFT:
            raise LifecycleError("this node has left already")
        self._require_gossip()
        if not may_follow(status, Status.LEFT):
            raise LifecycleError(f"a node that is {status} cannot leave")
        if self._application is not None:
            if not request.force:
                self._application.check_leave()
            await self._application.stop_serving("leaving")
        self._node.set_health(serving=False, reason="leaving")
        report = await self._node.leave(timeout_seconds=request.timeout_seconds)
        return admin_pb2.LeaveResponse(
            endpoint=self._node.endpoint, knowing=sorted(report.knowing), unaware=sorted(report.unaware)
        )

    @_operation
    async def Drain(self, _: admin_pb2.DrainRequest) -> admin_pb2.DrainResponse:  # noqa: N802
        """Stop serving, then announce the shutdown."""
        endpoint = self._node.endpoint
        self._drained = True
        if self._application is not None:
            await self._application.stop_serving("draining")
        if self._node.info().gossip_active:
            await self._node.drain()
        return admin_pb2.DrainResponse(endpoint=endpoint)

    @_operation
    async def DisableGossip(self, _: admin_pb2.DisableGossipRequest) -> admin_pb2.DisableGossipResponse:  # noqa: N802
        """Announce the shutdown."""
        own = self._own()
        active = self._node.info().gossip_active
        if active and own.status != Status.NORMAL:
            status = own.status or "not yet a member"
            raise LifecycleError(f"gossip stays on while the node is {status}; stop the node instead")
        if active:
            await self._node.disable_gossip()
        return admin_pb2.DisableGossipResponse(endpoint=own.endpoint, changed=active)

    @_operation
    async def EnableGossip(self, _: admin_pb2.EnableGossipRequest) -> admin_pb2.EnableGossipResponse:  # noqa: N802
        """Take part again."""
        active = self._node.info().gossip_active
        if self._drained:
            raise LifecycleError(self._why_off())
        if not active:
            await self._node.enable_gossip()
        info = self._node.info()
        return admin_pb2.EnableGossipResponse(endpoint=info.endpoint, changed=not active, generation=info.generation)

    @_operation
    async def Remove(self, request: admin_pb2.RemoveRequest) -> admin_pb2.RemoveResponse:  # noqa: N802
        """Remove a dead node."""
        if self._application is not None:
            self._application.check_remove()
        endpoints = {view.host_id: view.endpoint for view in self._node.members()}
        host_id = self._node.remove(request.host_id, order=request.order)
        return admin_pb2.RemoveResponse(endpoint=endpoints.get(host_id, ""), host_id=host_id)

    @_operation
    async def Assassinate(self, request: admin_pb2.AssassinateRequest) -> admin_pb2.AssassinateResponse:  # noqa: N802
        """Remove whatever is at an endpoint."""
        endpoint = canonical_endpoint(request.endpoint)
        if self._application is not None and not request.force:
            self._application.check_remove()
        self._node.assassinate(endpoint, force=request.force, order=request.order)
        return admin_pb2.AssassinateResponse(endpoint=endpoint)

    @_rpc
    async def ReloadSeeds(self, _: admin_pb2.ReloadSeedsRequest) -> admin_pb2.ReloadSeedsResponse:  # noqa: N802
        """Read all sources of seeds."""
        result = await self._node.reload_seeds()
        return admin_pb2.ReloadSeedsResponse(
            seeds=self._others(result.seeds),
            added=self._others(result.added),
            removed=self._others(result.removed),
            faults=result.faults,
        )

    @_rpc
    async def WaitSettled(self, request: admin_pb2.WaitSettledRequest) -> admin_pb2.WaitSettledResponse:  # noqa: N802
        """Wait until the view stays the same."""
        _check_wait(request.timeout_seconds)
        self._require_gossip()
        settled = await self._node.wait_settled(timeout_seconds=request.timeout_seconds)
        return admin_pb2.WaitSettledResponse(settled=settled)

    @_rpc
    async def Broadcast(self, request: admin_pb2.BroadcastRequest) -> admin_pb2.BroadcastResponse:  # noqa: N802
        """Send a signal to the application on every node."""
        await self._node.broadcast(request.name, request.payload)
        return admin_pb2.BroadcastResponse(endpoint=self._node.endpoint)

    @_rpc
    async def AskAll(self, request: admin_pb2.AskAllRequest) -> admin_pb2.AskAllResponse:  # noqa: N802
        """Ask the application on every node, or on some."""
        _check_wait(request.timeout_seconds)
        answers = self._node.query(
            request.name,
            request.payload,
            timeout_seconds=request.timeout_seconds,
            endpoints=request.endpoints,
            where=(request.key, request.value) if request.key else None,
        )
        given = sorted([(answer.peer, answer.payload) async for answer in answers])
        return admin_pb2.AskAllResponse(
            answers=(admin_pb2.EndpointAnswer(endpoint=peer, payload=payload) for peer, payload in given),
            silent=answers.silent,
        )

    # -- the state of the node ---------------------------------------------------------------------------------------

    def _has_started(self) -> bool:
        try:
            return bool(self._node.endpoint)
        except NotRunningError:
            return False

    def _own(self) -> EndpointView:
        own = self._node.member(self._node.endpoint)
        if own is None:
            raise NotRunningError("a node knows itself")
        return own

    def _others(self, seeds: tuple[str, ...]) -> list[str]:
        own = self._node.endpoint
        return [seed for seed in seeds if seed != own]

    def _require_gossip(self) -> None:
        if self._node.failure is not None or not self._node.info().gossip_active:
            raise LifecycleError(self._why_off())

    def _why_off(self) -> str:
        """Why gossip is off, and how to get it back."""
        if self._node.failure is not None:
            return self._node.failure
        if self._own().status == Status.LEFT:
            return HAS_LEFT
        return DRAINED if self._drained else GOSSIP_OFF


def resident_memory_bytes() -> int:
    """Physical memory of this process now; where the system does not tell (no /proc), the most it ever had."""
    try:
        return int(_STATM.read_text(encoding="ascii").split()[1]) * resource.getpagesize()
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def _check_wait(timeout_seconds: float) -> None:
    if not 0 < timeout_seconds <= WAIT_SECONDS_MAX:
        raise ValueError(f"timeout_seconds must be above 0 and at most {WAIT_SECONDS_MAX:g}, is {timeout_seconds:g}")


def _endpoint_view(view: EndpointView, age_seconds: float) -> admin_pb2.EndpointView:
    return admin_pb2.EndpointView(
        endpoint=view.endpoint,
        generation=view.generation,
        heartbeat=view.heartbeat,
        states_version=view.states_version,
        interval_ms=view.interval_ms,
        liveness=_LIVENESS[view.liveness if view.confirmed else Liveness.UNKNOWN],
        states=(
            admin_pb2.StateView(key=key, version=value.version, value=value.value)
            for key, value in sorted(view.states.items(), key=lambda item: item[0])
            if not value.deleted
        ),
        evidence_age_seconds=age_seconds,
    )
