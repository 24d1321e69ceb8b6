"""The runner keeps a member going: it runs the gossip protocol. Applications call ``Gossiper``.

The engine (``gossiper.core.engine``) decides. The runner tells it what happened (a round is due, a message came) and
does what it answers (send, write, notify). Everything belongs to one event loop, and one task owns all others: the
engine needs no lock, and a peer that hangs costs one deadline in a task of its own.
"""

from __future__ import annotations

import asyncio
import logging
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import numpy as np

from gossiper.config import GossipConfig
from gossiper.core.application_states import Status
from gossiper.core.effects import (
    Answer,
    Answered,
    AskAll,
    ChangeHealth,
    ConnectionEnded,
    Count,
    Effect,
    EnableRequested,
    EngineEvent,
    GenerationNotPersisted,
    GenerationPersisted,
    Notify,
    PersistGeneration,
    Publish,
    Published,
    QueryOver,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    SeedsChanged,
    Send,
    SendFailed,
    ShutdownRequested,
    Stop,
    TimerDue,
    WakeAt,
    Warn,
)
from gossiper.core.engine import GossipEngine
from gossiper.core.events import Event
from gossiper.core.messages import PROTOCOL_VERSION, Query, Reply, Request, Sender
from gossiper.core.quarantine import seen_now
from gossiper.core.table import LIVENESS
from gossiper.core.versions import Now, next_generation
from gossiper.errors import (
    GossipError,
    LocalStateError,
    NotRunningError,
    PeerProtocolError,
    PublishError,
    TransportError,
)
from gossiper.explain.recorder import Recorder
from gossiper.limits import SENDS_IN_FLIGHT_MAX, SENDS_IN_FLIGHT_PER_PEER_MAX
from gossiper.member.joining import Joined, Joining
from gossiper.member.persistence import MemberFiles, changes_peers, peers_to_keep
from gossiper.member.reports import log_event
from gossiper.member.subscriptions import Answers, Subscription
from gossiper.member.watchdog import ApplicationWatch
from gossiper.metrics import GossipMetrics
from gossiper.seeds import ReloadResult, Seeds
from gossiper.transport.base import Transport
from peerkit.logs import LogLimiter, get_logger
from peerkit.metrics import Sample

if TYPE_CHECKING:
    import grpc.aio

logger = get_logger(__name__)

Services = Sequence[Callable[["grpc.aio.Server"], None]]
Clock = Callable[[], Now]

#: Changed peers are saved every so many intervals.
PEERS_STORE_INTERVALS: Final = 2


def system_clock() -> Now:
    """Both clocks of this machine; the monotonic one counts suspended time, which ``time.monotonic`` does not."""
    clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # that of Linux, that of macOS
    return Now(time.clock_gettime(clock), time.time())


class ProtocolRunner:
    """Runs the protocol of one node, from ``start`` to ``stop``."""

    def __init__(
        self,
        config: GossipConfig,
        *,
        services: Services,
        transport: Transport | None,
        clock: Clock,
        metrics: GossipMetrics,
    ) -> None:
        self.config = config
        self.clock = clock
        self.metrics = metrics
        if transport is None:
            from gossiper.transport.grpc import GrpcTransport  # noqa: PLC0415 - in-memory users need no gRPC

            transport = GrpcTransport(
                config.listen, metrics=metrics, services=services, tls=config.credentials(), on_ended=self._ended
            )
        self.transport = transport
        self.lock = threading.RLock()
        """Held while the engine changes, and by other threads that read it. Nothing waits or logs under it."""
        self.files = MemberFiles(config.data_dir)
        self._rng = random.Random(config.random_seed)  # noqa: S311 - chooses peers, guards nothing
        self.seeds = Seeds(
            config.seeds,
            rng=self._rng,
            interval_seconds=config.seed_reload_seconds,
            on_change=self._seeds_changed,
        )
        self.started_at = Now(0.0, 0.0)
        self.recorder: Recorder
        """What happened lately, to explain it; set with ``engine``."""
        self.running = False
        """The engine takes events: from the end of the start to the end of the announced shutdown."""
        self.failure: str | None = None
        """Why this node stopped by itself; None: it did not."""
        self.subscriptions: WeakValueDictionary[int, Subscription] = WeakValueDictionary()
        """Numbered, so that events reach them in a fixed order."""
        self.application: ApplicationWatch | None = None
        """Set before the start by those whose application has a thread of its own."""
        self._health = ChangeHealth(serving=True, reason="")
        """As the application said last."""
        self._standstill = ""
        """Why the application does not serve although it did not say so."""
        self._joining: Joining | None = None
        self._joined: Joined | None = None
        self._main: asyncio.Task[None] | None = None
        self._start_over = asyncio.Event()
        self._stopping = asyncio.Event()
        self._tasks: asyncio.TaskGroup | None = None
        self._sends: set[asyncio.Task[None]] = set()
        self._in_flight: Counter[tuple[str, type[Request]]] = Counter()
        self._ticket = 0
        """Number of the last publish or query; the engine names it when it tells what became of it."""
        self._publishes: dict[int, asyncio.Future[int]] = {}
        self._queries: dict[int, Answers] = {}
        self._warnings = LogLimiter(lambda: clock().monotonic)
        self._peers_stored_at = 0
        """The hour in which peers were saved; 0: they have changed since."""

    @property
    def joined(self) -> Joined:
        """The result of the start.

        Raises:
            NotRunningError: not started yet.
        """
        if self._joined is None:
            raise NotRunningError("the gossiper is not running")
        return self._joined

    @property
    def engine(self) -> GossipEngine:
        """The engine, whose state may be read at any time.

        Raises:
            NotRunningError: not started yet.
        """
        return self.joined.engine

    # -- start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Join the cluster and begin to gossip; see ``Gossiper.start``."""
        if self._main is not None:
            raise LocalStateError("a gossiper is started once")
        main = self._main = asyncio.create_task(self._live(), name=f"gossiper {self.config.listen}")
        main.add_done_callback(lambda _: self._start_over.set())
        try:
            await self._start_over.wait()
        except asyncio.CancelledError:
            main.cancel()
            await asyncio.wait([main])
            raise
        if self._joined is None:
            if self._stopping.is_set() or main.cancelled():
                raise NotRunningError("the gossiper was stopped while it was starting")
            main.result()

    async def stop(self) -> None:
        """Announce the shutdown and end; see ``Gossiper.stop``."""
        if self._main is None:
            return
        if self._joined is None and not self._stopping.is_set():
            self._main.cancel()
        self._stopping.set()
        # A cancelled stop must still end what runs; the task itself is bounded by the grace.
        await asyncio.shield(asyncio.wait([self._main]))
        if self._joined is not None and not self._main.cancelled():
            self._main.result()

    async def abort(self) -> None:
        """End at once, as a crash does; see ``Gossiper.abort``."""
        if self._main is None or self._main.done():
            return
        # The transport goes first, so that no peer sees the end.
        await self.transport.stop(0.0)
        self._main.cancel()
        await asyncio.wait([self._main])

    async def wait_stopped(self) -> None:
        """Wait for the end; at once when it was never started."""
        if self._main is not None:
            await asyncio.shield(asyncio.wait([self._main]))

    async def _live(self) -> None:
        """The whole life of the node. Where it is cancelled it was killed: nothing more is sent or written."""
        try:
            await self._join()
            self.running = True
            self._start_over.set()
            await self._gossip()
            await self._store_peers()
        except Exception as error:
            if self._joined is not None:
                self.failure = f"a defect ended it: {error!r}"
            raise
        finally:
            self.running = False
            self._tasks = None
            self._end_waits("the gossiper stopped before the values were published")
            for answers in self._queries.values():
                answers.end()
            for subscription in tuple(self.subscriptions.values()):
                subscription.close()
            try:
                await self.transport.stop(self.config.shutdown_grace_seconds)
            finally:
                # It waits for a write that is under way, also when nobody waits here any more.
                await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, self.files.close))
        logger.info("stopped endpoint=%s", self.engine.config.endpoint)

    async def _join(self) -> None:
        self._joining = Joining(
            self.config,
            files=self.files,
            transport=self.transport,
            seeds=self.seeds,
            clock=self.clock,
            rng=self._rng,
        )
        joined = await self._joining.run(self._receive)
        self.started_at = self.clock()
        self._joined = joined
        self.recorder = Recorder(joined.engine)
        self.metrics.add_source(self._gauges)
        engine = joined.engine
        logger.info(
            "started endpoint=%s generation=%d host_id=%s", engine.config.endpoint, engine.generation, joined.host_id
        )

    async def _gossip(self) -> None:
        """Gossip until a stop is asked for, then announce it."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            timers = [
                tasks.create_task(self._rounds(), name="gossip rounds"),
                tasks.create_task(self.seeds.run(), name="gossip seeds"),
                tasks.create_task(self._keep_peers(), name="gossip peers"),
            ]
            if self.application is not None:
                timers.append(tasks.create_task(self._watch(self.application), name="gossip application"))
            try:
                await self._stopping.wait()
                for timer in timers:
                    timer.cancel()
                if self.failure is None:
                    await self._announce_shutdown()
            finally:
                # From here on peers are refused: the group that would carry what they cause is ending.
                self.running = False
            for task in self._sends:
                task.cancel()

    async def _announce_shutdown(self) -> None:
        before = set(self._sends)
        self.report(ShutdownRequested())
        announcements = self._sends - before
        if announcements:
            await asyncio.wait(announcements, timeout=self.config.shutdown_grace_seconds)

    async def _rounds(self) -> None:
        interval = self.config.interval_seconds
        due = self.clock().monotonic
        while True:
            await asyncio.sleep(max(0.0, due - self.clock().monotonic))
            # After a pause one round is run, not all that were missed.
            now = self.clock().monotonic
            due = due + interval if due + interval > now else now + interval
            self.report(RoundDue())

    async def _watch(self, application: ApplicationWatch) -> None:
        """Tell the cluster when the application stands still, and when it moves again."""
        while True:
            await asyncio.sleep(application.look_seconds)
            standstill = application.look()
            if standstill != self._standstill:
                with suppress(GossipError):  # gossip is off, or the node is leaving
                    self.order(ChangeHealth(serving=False, reason=standstill) if standstill else self._health)
                    self._standstill = standstill

    async def _keep_peers(self) -> None:
        while True:
            await asyncio.sleep(PEERS_STORE_INTERVALS * self.config.interval_seconds)
            await self._store_peers()

    async def _store_peers(self) -> None:
        """Write down the other members when they have changed, and every hour, since memory of them ends after days."""
        wall_seconds = self.clock().wall
        if self.config.data_dir is None or self._peers_stored_at == seen_now(wall_seconds):
            return
        self._peers_stored_at = seen_now(wall_seconds)
        config, generation = self.engine.config, self.engine.generation
        sender = Sender(config.cluster_name, PROTOCOL_VERSION, config.endpoint, generation)
        try:
            await asyncio.to_thread(self.files.store_peers, sender, peers_to_keep(self.engine, wall_seconds))
        except LocalStateError as error:
            self._peers_stored_at = 0
            self._warn("peers", f"peers cannot be saved: {error}")
        except Exception:
            # A defect costs the file, not the membership.
            self.metrics.increment("gossiper_internal_errors_total")
            logger.exception("internal_error saving peers")

    # -- what applications ask for -----------------------------------------------------------------------------------

    def order(self, event: EngineEvent) -> None:
        """Have the engine do what the application or an operator wants.

        Raises:
            NotRunningError: not started, or stopping.
            GossipError: the engine refuses; nothing has changed.
        """
        if not self.running or self._stopping.is_set():
            raise NotRunningError("the gossiper is not running")
        try:
            self._handle(event)
        except UnicodeEncodeError as error:
            raise PublishError(f"{error.object!r} is no text: it holds half a character") from None

    def set_health(self, health: ChangeHealth) -> None:
        """Tell the cluster what the application says of itself. While it stands still, that is said again soon."""
        self.order(health)
        self._health, self._standstill = health, ""

    async def publish(self, values: dict[str, str | None], expires_at_ms: int) -> int:
        """Publish values of this node; the version that they got."""
        self._ticket += 1
        ticket = self._ticket
        published: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._publishes[ticket] = published
        try:
            self.order(Publish(values, ticket, expires_at_ms))
            return await published
        finally:
            self._publishes.pop(ticket, None)

    def ask(self, query: Query) -> Answers:
        """Ask other nodes."""
        self._ticket += 1
        answers = self._queries[self._ticket] = Answers()
        try:
            self.order(AskAll(query, self._ticket))
        except GossipError:
            del self._queries[self._ticket]
            raise
        return answers

    def subscribe(self, subscription: Subscription) -> None:
        """Give it every event from now on, until nothing else refers to it any more."""
        self.subscriptions[max(self.subscriptions, default=0) + 1] = subscription
        if not self.running:
            subscription.close()

    async def switch_off(self) -> None:
        """Announce the shutdown; the node runs on without gossip."""
        if not self.running:
            raise NotRunningError("the gossiper is not running")
        await self._announce_shutdown()
        self._end_waits("gossip was switched off before these values were published")

    async def switch_on(self) -> None:
        """Gossip again, in a new generation that is on disk before any peer hears of it."""
        if not self.running:
            raise NotRunningError("the gossiper is not running")
        engine = self.engine
        # One that was written just as gossip went off was never begun, but it is used up.
        stored = (await asyncio.to_thread(self.files.load)).generation or 0
        generation = next_generation(max(engine.generation, stored), self.clock().wall)
        if engine.stopped and engine.local.status == Status.SHUTDOWN:
            await asyncio.to_thread(self.files.store_generation, generation)
        self.order(EnableRequested(generation))

    def _end_waits(self, reason: str) -> None:
        for published in self._publishes.values():
            if not published.done():
                published.set_exception(NotRunningError(reason))
                # Read once here, or a caller that gave up would leave a warning about it.
                published.exception()

    # -- the engine: what happened, and what it wants ----------------------------------------------------------------

    def report(self, event: EngineEvent) -> None:
        """Tell the engine what happened. A defect in it is logged and counted, and membership goes on."""
        try:
            self._handle(event)
        except Exception:
            self.metrics.increment("gossiper_internal_errors_total")
            logger.exception("internal_error event=%s", type(event).__name__)

    def _receive(self, request: Request) -> Reply:
        """Answer a request of a peer."""
        if self._joined is None and self._joining is not None:
            return self._joining.answer(request)
        if not self.running:
            raise PeerProtocolError("not_running", "this node has stopped")
        reply = self._handle(RequestReceived(request))
        if reply is None:
            raise AssertionError("the engine answers every request it admits")
        return reply

    def _handle(self, event: EngineEvent) -> Reply | None:
        reply: Reply | None = None
        with self.lock:
            effects = self.engine.handle(event, self.clock())
            self.recorder.observe(event, effects)
            for effect in effects:
                if isinstance(effect, Notify):
                    for subscription in tuple(self.subscriptions.values()):
                        subscription.put(effect.event)
        for effect in effects:
            if isinstance(effect, Answer):
                reply = effect.reply
            else:
                self._carry_out(effect)
        return reply

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(peer, request):
                self._send(peer, request)
            case WakeAt(monotonic):
                delay_seconds = max(0.0, monotonic - self.clock().monotonic)
                asyncio.get_running_loop().call_later(delay_seconds, self._timer_due)
            case Notify(event):
                self._notify(event)
            case Published(ticket, version):
                published = self._publishes.pop(ticket, None)
                if published is not None and not published.done():
                    published.set_result(version)
            case Answered(ticket, answer):
                self._queries[ticket].put(answer)
            case QueryOver(ticket, silent):
                self._queries.pop(ticket).end(silent)
            case PersistGeneration(generation):
                self._spawn(self._persist(generation), name="persist generation")
            case Stop(reason):
                self.failure = reason
                self._stopping.set()
            case Count(name, label, amount, label_name):
                self.metrics.increment(name, amount, **({label_name: label} if label else {}))
            case Warn(key, text):
                self._warn(key, text)

    def _timer_due(self) -> None:
        if self.running:
            self.report(TimerDue())

    def _ended(self, peer: str) -> None:
        if self.running:
            self.report(ConnectionEnded(peer))

    def _seeds_changed(self, result: ReloadResult) -> None:
        if self.running:  # else the engine will begin with them
            self.report(SeedsChanged(result.seeds))

    def _notify(self, event: Event) -> None:
        log_event(event)
        if changes_peers(event):
            self._peers_stored_at = 0

    async def _persist(self, generation: int) -> None:
        try:
            await asyncio.to_thread(self.files.store_generation, generation)
        except Exception as error:  # noqa: BLE001 - there may be no thread to write it in; the engine tries again
            self.report(GenerationNotPersisted(generation, str(error)))
        else:
            self.report(GenerationPersisted(generation))

    def _warn(self, key: str, text: str) -> None:
        self._warnings.log(logger, logging.WARNING, key, "%s", text)

    def _gauges(self) -> list[Sample]:
        monitors, table, tls = self.engine.monitors, self.engine.state.table, self.config.credentials()
        certificate = [] if tls is None else [Sample("gossiper_certificate_seconds_left", tls.seconds_left)]
        with self.lock:
            members = table.liveness[table.used & ~table.dead_status]
            return [
                *certificate,
                *(
                    Sample("gossiper_members", float(count), (("liveness", str(liveness)),))
                    for liveness, count in zip(LIVENESS, np.bincount(members, minlength=len(LIVENESS)), strict=True)
                ),
                Sample("gossiper_local_health_score", float(monitors.health.score)),
                Sample("gossiper_monitored", float(len(monitors.watched))),
                Sample("gossiper_suspects", float(len(monitors.suspects()))),
            ]

    # -- sends -------------------------------------------------------------------------------------------------------

    def _send(self, peer: str, request: Request) -> None:
        kind = (peer, type(request))
        # Repetitions to peers that hang leave room for messages to the others.
        same_max = SENDS_IN_FLIGHT_PER_PEER_MAX if len(self._sends) < SENDS_IN_FLIGHT_MAX // 2 else 1
        if self._in_flight[kind] >= same_max or len(self._sends) >= SENDS_IN_FLIGHT_MAX:
            # Gossip repeats itself: what is left out now is said again in the next round.
            self.metrics.increment("gossiper_sends_skipped_total")
            self.report(SendFailed(peer, request, "busy"))
            return
        self._in_flight[kind] += 1
        self._spawn(self._deliver(peer, request), name=f"send {type(request).__name__} to {peer}")

    def _spawn(self, work: Coroutine[object, object, None], *, name: str) -> None:
        if self._tasks is None:
            work.close()
            return
        task = self._tasks.create_task(work, name=name)
        self._sends.add(task)
        task.add_done_callback(self._sends.discard)

    async def _deliver(self, peer: str, request: Request) -> None:
        event: EngineEvent
        try:
            timeout_seconds = self.config.exchange_timeout_seconds * self.engine.monitors.health.multiplier
            reply = await self.transport.send(peer, request, timeout_seconds)
            event = ReplyReceived(peer, request, reply)
        except TransportError as error:
            if not error.retriable:
                self._warn(f"{peer} {error.reason}", f"{peer} refused a message: {error}")
            event = SendFailed(peer, request, error.reason)
        except Exception:
            # A defect in a transport costs this message, not the membership.
            self.metrics.increment("gossiper_internal_errors_total")
            logger.exception("internal_error send=%s peer=%s", type(request).__name__, peer)
            event = SendFailed(peer, request, "internal_error")
        finally:
            kind = (peer, type(request))
            self._in_flight[kind] -= 1
            if not self._in_flight[kind]:
                del self._in_flight[kind]
        self.report(event)
