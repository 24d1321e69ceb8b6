"""A member of a cluster, as applications use it: ``AsyncGossiper`` for asyncio, ``Gossiper`` for threads.

The protocol itself runs in ``ProtocolRunner``.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Self, TypeVar, cast

from gossiper.config import GossipConfig
from gossiper.core.application_states import SILENT_STATUSES
from gossiper.core.dissemination.peer_views import VIEW_QUERY, decode_view
from gossiper.core.dissemination.rumours import GATHER_SECONDS
from gossiper.core.effects import AnswerQuery, Broadcast, LeaveRequested, ShutdownRequested
from gossiper.core.endpoints import canonical_endpoint
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    EchoReply,
    EchoRequest,
    Liveness,
    Opinion,
    PeerView,
    Query,
    Sender,
    UserEvent,
)
from gossiper.errors import LifecycleError, PublishError, TransportError
from gossiper.explain.collector import endpoint_meant, explain, with_answers
from gossiper.explain.explanation import GOSSIP_IS_OFF, Asked, Explanation
from gossiper.member.base import GossiperBase, milliseconds
from gossiper.member.protocol_loop import ProtocolLoop
from gossiper.member.reports import LeaveReport
from gossiper.member.runner import Clock, ProtocolRunner, Services, system_clock
from gossiper.member.watchdog import ApplicationWatch
from gossiper.metrics import GossipMetrics
from gossiper.seeds import ReloadResult
from gossiper.transport.base import Transport

if TYPE_CHECKING:
    import grpc.aio

#: Polls that must agree before the cluster counts as settled (Cassandra's default).
SETTLE_POLLS: Final = 3
#: A value that lives longer than a year is not meant to expire.
TTL_SECONDS_MAX: Final = 366 * 86_400


G = TypeVar("G", bound=GossiperBase)
P = ParamSpec("P")
T = TypeVar("T")


def _in_protocol_loop(
    method: Callable[Concatenate[G, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[G, P], Coroutine[Any, Any, T]]:
    """Have a method run where the protocol runs, wherever it is called."""

    @functools.wraps(method)
    async def call(self: G, /, *args: P.args, **options: P.kwargs) -> T:
        return await self._loop.run(method, self, *args, **options)

    return call


class AsyncGossiper(GossiperBase):
    """A member of a cluster, for asyncio.

    Use it as ``async with AsyncGossiper(config) as g:``, or call ``start`` and ``stop``. A stopped gossiper cannot be
    started again. The protocol has a thread of its own, and goes on while the application blocks its event loop. If
    that lasts, the cluster is told that this node is up and does not serve.

    Args:
        config: Its settings.
        services: Each is called with the gRPC server of this node before that starts, to add services of the
            application to it. They are served on the event loop in which the gossiper was started.
        own_thread: False: the protocol shares the event loop of the caller. Calls to ``services`` then take less CPU,
            but while that loop stands still, others see the node as down.
        transport: Carries the messages, on the event loop of the caller; default: gRPC. For tests.
        clock: Gives both clocks; for tests.
        metrics: The counters of this node; the same that the transport has.
    """

    def __init__(
        self,
        config: GossipConfig,
        *,
        services: Services = (),
        own_thread: bool = True,
        transport: Transport | None = None,
        clock: Clock = system_clock,
        metrics: GossipMetrics | None = None,
    ) -> None:
        metrics = GossipMetrics() if metrics is None else metrics
        own_thread = own_thread and transport is None
        self._application_loop: asyncio.AbstractEventLoop
        if own_thread:
            services = [functools.partial(self._register, service) for service in services]
        runner = ProtocolRunner(config, services=services, transport=transport, clock=clock, metrics=metrics)
        if own_thread:
            runner.application = ApplicationWatch(min(1.0, max(0.1, config.acceptable_pause_seconds / 3)))
        super().__init__(runner, ProtocolLoop(own_thread=own_thread))

    async def __aenter__(self) -> Self:
        """Start."""
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop."""
        await self.stop()

    async def start(self) -> None:
        """Join the cluster: read or make the identity, listen, ask the seeds, and begin to gossip.

        Raises:
            LocalStateError: the port is in use, or the data directory is locked, corrupt, full or not writable.
            JoinError: the cluster does not take this node, or (unless it is a seed) no member could be reached.
            NotRunningError: ``stop`` was called meanwhile.
        """
        self._application_loop = asyncio.get_running_loop()
        if self._runner.application is not None and not self._loop.is_running_here():
            patience_seconds = max(1.0, self.config.acceptable_pause_seconds)
            self._runner.application.follow(self._application_loop, patience_seconds)
        try:
            await self._loop.run(self._runner.start)
        except asyncio.CancelledError:
            await self.stop()  # until everything is closed
            raise

    def _register(self, service: Callable[[grpc.aio.Server], None], server: grpc.aio.Server) -> None:
        from gossiper.transport.services import ApplicationServer  # noqa: PLC0415 - in-memory users need no gRPC

        service(cast("grpc.aio.Server", ApplicationServer(server, self._application_loop)))

    async def stop(self) -> None:
        """Tell live peers, wait for them up to ``shutdown_grace_seconds``, and close everything. Idempotent.

        A start that is under way ends with ``NotRunningError``, and no peer is told.
        """
        await self._loop.run(self._runner.stop)

    async def abort(self) -> None:
        """End at once, as a crash does: for tests.

        No peer is told, and nothing more is written. Subscriptions end, and a ``publish`` that waits gets
        ``NotRunningError``. Idempotent.
        """
        await self._loop.run(self._runner.abort)

    async def wait_stopped(self) -> str | None:
        """Wait until this gossiper has stopped, and return ``failure``."""
        await self._loop.run(self._runner.wait_stopped)
        return self.failure

    @_in_protocol_loop
    async def wait_settled(self, *, timeout_seconds: float = 60.0) -> bool:
        """Wait until known and live members are the same in three polls, one interval apart; False: not in time."""
        same = 0
        before: list[tuple[str, Liveness]] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                while same < SETTLE_POLLS:
                    await asyncio.sleep(self.config.interval_seconds)
                    now = [(view.endpoint, view.liveness) for view in self.members()]
                    # Cassandra compares only who is known, and so opens while all peers look down (CASSANDRA-18543).
                    confirmed = all(liveness is not Liveness.UNKNOWN for _, liveness in now)
                    same = same + 1 if now == before and confirmed else 0
                    before = now
        return same >= SETTLE_POLLS

    @_in_protocol_loop
    async def publish(self, values: Mapping[str, str | None], *, ttl_seconds: float | None = None) -> int:
        """Publish values of this node; None deletes a key.

        Keys that begin with a lower-case letter are the application's own. Of those in capitals it may publish the
        ones that the gossiper does not write itself, such as ``TOKENS``; see ``application_states.MANAGED_KEYS``.

        All of one call get the same version, which is returned; peers see all of them or none. More than 15 calls in
        one gossip interval wait for the next one and are merged. After ``ttl_seconds`` they count as absent
        everywhere, also when this node is gone by then.

        Raises:
            PublishError: a key that the gossiper writes itself or that is none, or a limit; nothing was published.
            LifecycleError: this node is leaving for good.
            NotRunningError: not started, or stopping.
        """
        expires_at_ms = 0
        if ttl_seconds is not None:
            if not 0 < ttl_seconds <= TTL_SECONDS_MAX:
                raise PublishError(f"ttl_seconds must be above 0 and at most {TTL_SECONDS_MAX}, is {ttl_seconds}")
            expires_at_ms = round((self._runner.clock().wall + ttl_seconds) * 1000)
        return await self._runner.publish(dict(values), expires_at_ms)

    @_in_protocol_loop
    async def broadcast(self, name: str, payload: bytes = b"") -> None:
        """Send a signal to the application on every node: each, this one too, gets a ``UserEvent`` in ``events()``.

        It reaches all that are connected within a few message delays, and no node that joins or returns later:
        ``publish`` what has to last. Waits only while very many are on their way.

        Raises:
            PublishError: ``name`` has more than 256 bytes or none, or ``payload`` more than 1024; nothing was sent.
            NotRunningError: not started, or stopping.
        """
        runner = self._runner
        while runner.running and not runner.engine.stopped and not runner.engine.user_events.has_room:  # noqa: ASYNC110 - read from the engine
            await asyncio.sleep(GATHER_SECONDS)
        endpoint = self.endpoint if runner.running else ""
        runner.order(Broadcast(UserEvent(endpoint, name, payload)))

    @_in_protocol_loop
    async def answer(self, query: Query, payload: bytes = b"") -> bool:
        """Answer a query, once; False when it is over or has been answered, which is no error.

        Raises:
            PublishError: ``payload`` has more than 1024 bytes; the query can still be answered.
            NotRunningError: not started, or stopping.
        """
        in_time = self._runner.engine.user_events.is_open(query, self._runner.clock().monotonic)
        self._runner.order(AnswerQuery(query, payload))
        return in_time

    @_in_protocol_loop
    async def leave(self, *, timeout_seconds: float = 10.0) -> LeaveReport:
        """Leave the cluster for good: tell all live peers, wait until they know, then switch gossip off.

        If it is cancelled while it waits, the node has left all the same.

        Raises:
            LifecycleError: this node is no member.
        """
        runner = self._runner
        runner.order(LeaveRequested())
        engine = runner.engine
        version = engine.local.states_version
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_seconds):
                    while engine.peers_that_know(version)[1] and runner.running:  # noqa: ASYNC110 - as above
                        await asyncio.sleep(self.config.interval_seconds / 2)
            knowing, unaware = engine.peers_that_know(version)
        finally:
            runner.report(ShutdownRequested())
        return LeaveReport(tuple(knowing), tuple(unaware))

    @_in_protocol_loop
    async def drain(self) -> None:
        """Say that this node no longer serves, then announce the shutdown; the process goes on without gossip.

        Raises:
            NotRunningError: gossip is off already.
        """
        self.set_health(serving=False, reason="draining")
        await self._runner.switch_off()

    @_in_protocol_loop
    async def disable_gossip(self) -> None:
        """Announce the shutdown and stop gossiping; ``enable_gossip`` undoes it.

        Raises:
            LifecycleError: this node is joining, or has left: that could not be undone.
            NotRunningError: not started, or stopping.
        """
        if self._runner.running and (status := self._runner.engine.local.status) in SILENT_STATUSES:
            raise LifecycleError(f"gossip stays on while the node is {status or 'not yet a member'}; stop it instead")
        await self._runner.switch_off()

    @_in_protocol_loop
    async def enable_gossip(self) -> None:
        """Take part again, in a new generation.

        Raises:
            LifecycleError: gossip is on, or this node has left.
            LocalStateError: the generation cannot be written.
        """
        await self._runner.switch_on()

    @_in_protocol_loop
    async def reload_seeds(self) -> ReloadResult:
        """Read all sources of seeds now; a source that fails keeps its old list and is named in the result."""
        return await self._runner.seeds.reload()

    @_in_protocol_loop
    async def opinions(self, endpoint: str, *, timeout_seconds: float = 2.0) -> tuple[Opinion, ...]:
        """Ask all other live peers how they see ``endpoint``; ordered by peer, with those that do not answer in time.

        Raises:
            PublishError: the timeout is not within 60 s.
            ValueError: ``endpoint`` is no endpoint.
            NotRunningError: not started, or stopping.
        """
        about = canonical_endpoint(endpoint)
        answers = self._runner.ask(Query(self.endpoint, "", timeout_ms=milliseconds(timeout_seconds), opinion_of=about))
        opinions = [answer.opinion async for answer in answers if answer.opinion is not None and answer.peer != about]
        return tuple(sorted([*opinions, *map(Opinion, answers.silent)], key=lambda opinion: opinion.peer))

    @_in_protocol_loop
    async def peer_views(self, *, timeout_seconds: float = 2.0) -> tuple[PeerView, ...]:
        """Who sees whom: ask all live peers which members they do not see as alive; ordered by peer, this node too.

        An answer costs this node about 1 ms of CPU.

        Raises:
            PublishError: the timeout is not within 60 s.
            NotRunningError: not started, or stopping.
        """
        runner = self._runner
        endpoints = [view.endpoint for view in self.members()]
        views = [PeerView(self.endpoint, runner.engine.monitors.not_alive())]
        answers = runner.ask(Query(self.endpoint, VIEW_QUERY, timeout_ms=milliseconds(timeout_seconds)))
        views += [decode_view(answer.peer, answer.payload, endpoints) async for answer in answers]
        return tuple(sorted([*views, *map(PeerView, answers.silent)], key=lambda view: view.peer))

    @_in_protocol_loop
    async def explain(self, endpoint: str, *, timeout_seconds: float = 2.0) -> Explanation:
        """Why this node sees an endpoint as UP or DOWN, and what to do about it.

        Asks the endpoint itself and live peers, for at most ``timeout_seconds``. ``gossiper.explanation_text`` puts the
        explanation into sentences.

        Args:
            endpoint: ``host:port``, a host that has one endpoint only, or a host id. It need not be known.
            timeout_seconds: For all answers together.

        Raises:
            ValueError: it is none of them, or the host has several endpoints.
            NotRunningError: not started.
        """
        runner = self._runner
        name = endpoint_meant(runner.engine, endpoint)
        # Explained first: the answers may take all the time there is, and describe the beginning of it.
        explanation = explain(runner.engine, runner.recorder, name, runner.clock())
        if not runner.running or not _has_port(name):
            return explanation
        echo = asyncio.create_task(self._echo(name, timeout_seconds))
        try:
            opinions = () if runner.engine.stopped else await self.opinions(name, timeout_seconds=timeout_seconds)
            asked = await echo
        finally:
            echo.cancel()
        return with_answers(explanation, asked, opinions)

    def cut_off(self, *, cut: bool = True) -> None:
        """For demonstrations and drills: gossip as if the network of this node were broken, until ``cut=False``.

        Raises:
            LifecycleError: the member has a transport that cannot do that; ``gossiper.testing`` cuts links by itself.
        """
        from gossiper.transport.grpc import GrpcTransport  # noqa: PLC0415 - in-memory users need no gRPC

        if not isinstance(self._runner.transport, GrpcTransport):
            raise LifecycleError("only gossip over gRPC can be cut off")
        self._runner.transport.cut_off = cut

    async def _echo(self, endpoint: str, timeout_seconds: float) -> Asked | None:
        """Ask an endpoint for a sign of life, which changes nothing here; None: it is this node itself."""
        if endpoint == self.endpoint:
            return None
        view = self.member(endpoint)
        sender = Sender(self.cluster_name, PROTOCOL_VERSION, self.endpoint, self.generation)
        request = EchoRequest(sender, 0 if view is None else view.generation)
        if view is None or not view.alive:
            # Only a new connection says why there is none.
            await self._runner.transport.disconnect(endpoint)
        try:
            reply = await self._runner.transport.send(endpoint, request, timeout_seconds)
        except TransportError as error:
            if error.reason == "refused" and error.retriable:
                return Asked(answered=False, reason=GOSSIP_IS_OFF)
            return Asked(answered=False, reason=f"{error.reason}: {str(error).rpartition(': ')[2]}")
        if isinstance(reply, EchoReply) and reply.sender.endpoint == endpoint:
            return Asked(answered=True)
        return Asked(answered=False, reason="mismatch: another node answers there")


def _blocking(
    method: Callable[Concatenate[AsyncGossiper, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Gossiper, P], T]:
    """The same method for threads."""

    @functools.wraps(method)
    def call(self: Gossiper, /, *args: P.args, **options: P.kwargs) -> T:
        return self._loop.wait(method, self._member, *args, **options)

    return call


class Gossiper(GossiperBase):
    """A member of a cluster, for threads and scripts: as ``AsyncGossiper``, but each call blocks until it has ended.

    Use it as ``with Gossiper(config) as g:``, or call ``start`` and ``stop``. All methods may be called in any thread.

    Args:
        config: Its settings.
        metrics: The counters of this node.
    """

    def __init__(self, config: GossipConfig, *, metrics: GossipMetrics | None = None) -> None:
        self._member = AsyncGossiper(config, metrics=metrics)
        super().__init__(self._member._runner, self._member._loop)  # noqa: SLF001 - the same member

    def __enter__(self) -> Self:
        """Start."""
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop."""
        self.stop()

    def alive(self, *, within_seconds: float = 10.0) -> None:
        """Say that the application works, and will say so again within this time. Never waits.

        If it does not, the cluster is told that this node is up and does not serve, until the next call. Without any
        call nothing is expected.
        """
        if self._runner.application is not None:
            self._runner.application.alive(within_seconds)

    def start(self) -> None:
        """As ``AsyncGossiper.start``. What was not stopped before stops when the interpreter ends."""
        self._start()
        atexit.register(self._stop_at_exit, os.getpid())

    def stop(self) -> None:
        """As ``AsyncGossiper.stop``."""
        self._stop()
        atexit.unregister(self._stop_at_exit)

    def _stop_at_exit(self, started_in: int) -> None:
        if os.getpid() == started_in:  # not in a fork
            self._stop()

    _start = _blocking(AsyncGossiper.start)
    _stop = _blocking(AsyncGossiper.stop)
    abort = _blocking(AsyncGossiper.abort)
    wait_stopped = _blocking(AsyncGossiper.wait_stopped)
    wait_settled = _blocking(AsyncGossiper.wait_settled)
    publish = _blocking(AsyncGossiper.publish)
    broadcast = _blocking(AsyncGossiper.broadcast)
    answer = _blocking(AsyncGossiper.answer)
    leave = _blocking(AsyncGossiper.leave)
    drain = _blocking(AsyncGossiper.drain)
    disable_gossip = _blocking(AsyncGossiper.disable_gossip)
    enable_gossip = _blocking(AsyncGossiper.enable_gossip)
    reload_seeds = _blocking(AsyncGossiper.reload_seeds)
    opinions = _blocking(AsyncGossiper.opinions)
    peer_views = _blocking(AsyncGossiper.peer_views)
    explain = _blocking(AsyncGossiper.explain)


def _has_port(name: str) -> bool:
    """Whether ``name`` is an endpoint; a host without a port cannot be asked."""
    try:
        canonical_endpoint(name)
    except ValueError:
        return False
    return True
