"""The part of a member that needs no waiting: who is there, what they say, and short orders. In any thread."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from gossiper.core.application_states import GONE_STATUSES, ApplicationState
from gossiper.core.effects import AssassinateRequested, ChangeHealth, ChangeStatus, RemoveRequested
from gossiper.core.endpoints import canonical_endpoint
from gossiper.core.engine import GossipEngine
from gossiper.core.events import EndpointAlive, EndpointJoined, EndpointView, Event
from gossiper.core.messages import Query
from gossiper.core.owners import Owner, Where
from gossiper.errors import NotRunningError
from gossiper.member.protocol_loop import ProtocolLoop, check_process
from gossiper.member.reports import FailureDetectorReport, NodeInfo, evidence_ages, failure_detector_report
from gossiper.member.runner import ProtocolRunner
from gossiper.member.subscriptions import Answers, Subscription, Watch


class GossiperBase:
    """All that ``Gossiper`` and ``AsyncGossiper`` have in common. Everything here works in any thread, and is quick."""

    def __init__(self, runner: ProtocolRunner, loop: ProtocolLoop) -> None:
        self.config = runner.config
        self.metrics = runner.metrics
        self._runner = runner
        self._loop = loop

    @contextmanager
    def _reading(self) -> Iterator[GossipEngine]:
        """The engine, which changes nothing meanwhile."""
        check_process()
        engine = self._runner.engine
        with self._runner.lock:
            yield engine

    # -- this node ---------------------------------------------------------------------------------------------------

    @property
    def failure(self) -> str | None:
        """Why this gossiper stopped by itself (it was removed, or another node has its host id); None: it did not."""
        return self._runner.failure

    def why_not_ready(self) -> str:
        """For probes: why this node should get no requests. Empty: it takes part, and its application serves."""
        try:
            own = self.member(self.endpoint)
            if not self.info().gossip_active or own is None:
                return self.failure or "gossip is off"
        except NotRunningError:
            return "the node is starting"
        if not own.serving:
            return f"the application does not serve: {own.health_reason or 'it did not say why'}"
        return "the application takes no requests" if own.get(ApplicationState.RPC_READY) == "false" else ""

    @property
    def cluster_name(self) -> str:
        """The name of the cluster."""
        return self.config.cluster_name

    @property
    def endpoint(self) -> str:
        """The ``host:port`` under which others know this node.

        Raises:
            NotRunningError: not started yet.
        """
        return self._runner.engine.config.endpoint

    @property
    def host_id(self) -> str:
        """The identity of this node, which survives restarts and changes of address."""
        return self._runner.joined.host_id

    @property
    def generation(self) -> int:
        """The number of this run: greater than those of all earlier runs."""
        return self._runner.engine.generation

    @property
    def generation_before(self) -> int:
        """The greatest generation of earlier runs, by the files of this node or the memory of others; 0: it is new.

        A node that takes the place of another has no data of that one, so it is the present generation then. If it is
        greater than the last run that the data of the application know of, these data are older than the node.
        """
        return self._runner.joined.generation_before

    @property
    def values_before(self) -> Mapping[str, str]:
        """The values that this node had published in its last run, if other members remember them."""
        return self._runner.joined.values_before

    def info(self) -> NodeInfo:
        """Describe this node."""
        runner, config = self._runner, self.config
        with self._reading() as engine:
            heartbeat, generation, is_silent = engine.heartbeat, engine.generation, engine.stopped
        return NodeInfo(
            endpoint=self.endpoint,
            host_id=self.host_id,
            generation=generation,
            heartbeat=heartbeat,
            gossip_active=runner.running and not is_silent,
            uptime_seconds=runner.clock().monotonic - runner.started_at.monotonic,
            datacenter=config.datacenter,
            rack=config.rack,
            release_version=config.release,
            interval_seconds=config.interval_seconds,
            seeds=runner.seeds.seeds,
            counters=tuple(self.metrics.snapshot()),
        )

    # -- the members -------------------------------------------------------------------------------------------------

    def members(self) -> tuple[EndpointView, ...]:
        """All known endpoints as this node sees them, itself included, ordered by endpoint."""
        with self._reading() as engine:
            views = [engine.state.view(row) for row in engine.state.table.rows().tolist()]
        return tuple(sorted(views, key=lambda view: view.endpoint))

    def member(self, endpoint: str) -> EndpointView | None:
        """One endpoint; None when it is not known."""
        endpoint = canonical_endpoint(endpoint)
        with self._reading() as engine:
            row = engine.state.table.row(endpoint)
            return None if row is None else engine.state.view(row)

    def is_alive(self, endpoint: str) -> bool:
        """True if this node sees an endpoint as UP."""
        view = self.member(endpoint)
        return view is not None and view.alive

    def owner(self, key: str, *, where: Where | None = None, serving: bool = False) -> Owner | None:
        """The member that is responsible for ``key``, as this node sees it: a live one, and the same on all nodes.

        None while nobody matches, gossip is off, or the cluster has not settled after the start of this node. It is no
        lock: for a while two nodes can both see themselves as the owner; see ``docs/in-a-web-service.md``.

        Args:
            key: Anything. When a member is lost, only its keys move; a new one takes only its share.
            where: Only members that publish this application state: (key, value).
            serving: Only members that can serve; see ``set_health``.
        """
        return next(iter(self.owners(key, 1, where=where, serving=serving)), None)

    def owners(self, key: str, count: int, *, where: Where | None = None, serving: bool = False) -> tuple[Owner, ...]:
        """Up to ``count`` members for ``key``, the owner first. When it is lost, the next one is the owner."""
        check_process()
        runner = self._runner
        if runner.engine.stopped or not runner.running:
            return ()
        return runner.engine.owners.owners(
            key,
            count,
            where=where,
            serving=serving,
            members=self.members,
            member=self.member,
            wall_seconds=runner.clock().wall,
        )

    def leader(self, role: str) -> Owner | None:
        """One of the members that publish ``role`` under the key "role" and can serve; otherwise as ``owner``."""
        return self.owner(role, where=("role", role), serving=True)

    def events(self) -> Subscription:
        """Subscribe: an iterator that tells first what is known now, then every change, until the stop.

        Write ``async for event in g.events()`` in asyncio, and ``for event in g.events()`` in a thread. Leave it by
        ``break``, and it ends. If you keep the subscription in a variable, call its ``close()``, or events go on to
        queue.
        """
        with self._reading():
            snapshot: list[Event] = []
            for view in self.members():
                # Without a generation it is only remembered from an earlier run.
                if view.endpoint != self.endpoint and view.generation and view.status not in GONE_STATUSES:
                    snapshot.append(EndpointJoined(view.endpoint, view))
                    if view.alive:
                        snapshot.append(EndpointAlive(view.endpoint, view, view))
            subscription = Subscription(snapshot)
            self._runner.subscribe(subscription)
            return subscription

    def watch(self, key_prefix: str) -> Watch:
        """Subscribe to application states whose key begins with ``key_prefix``: first all there are, then changes."""
        subscription = self.events()

        def catch_up() -> tuple[EndpointView, ...]:
            with self._reading():
                subscription.skip()
                return self.members()

        return Watch(subscription, key_prefix, catch_up)

    def query(
        self,
        name: str,
        payload: bytes = b"",
        *,
        timeout_seconds: float = 5.0,
        endpoints: Iterable[str] = (),
        where: tuple[str, str] | None = None,
    ) -> Answers:
        """Ask every node, this one too, and read the answers: ``async for answer in g.query("disk free"): ...``.

        In a thread write ``for``.

        The nodes get a ``Query`` among their ``events()``, which the application answers with ``answer``. The iterator
        ends when all live nodes that were asked have answered, at the latest after the timeout; its ``silent`` then
        names those that have not.

        Args:
            name: The question; at most 256 bytes.
            payload: More of it; at most 1024 bytes.
            timeout_seconds: At most 60.
            endpoints: Ask only these, at most 64, whether they seem alive or not.
            where: Ask only those that publish this application state: (key, value).

        Raises:
            PublishError: a limit; no node was asked.
            ValueError: one of ``endpoints`` is no endpoint.
            NotRunningError: not started, or stopping.
        """
        asked = tuple(dict.fromkeys(map(canonical_endpoint, endpoints)))
        query = Query(self.endpoint, name, payload, milliseconds(timeout_seconds), asked, where)
        return self._loop.call(self._runner.ask, query)

    # -- operations --------------------------------------------------------------------------------------------------

    def set_status(self, status: str) -> None:
        """Move on in the life of this node, for example from BOOT to NORMAL; see ``application_states.TRANSITIONS``.

        Raises:
            LifecycleError: the status may not follow the present one.
        """
        self._loop.call(self._runner.order, ChangeStatus(status))

    def set_health(self, *, serving: bool, reason: str = "") -> None:
        """Tell the cluster whether the application can serve; the node stays up either way.

        Raises:
            LifecycleError: this node is leaving for good.
        """
        self._loop.call(self._runner.set_health, ChangeHealth(serving, reason))

    def remove(self, host_id: str, *, order: str = "") -> str:
        """Remove a dead node from the cluster for good, by its host id or the beginning of it; returns all of it.

        Args:
            host_id: of the dead node.
            order: needed with TLS: this call, signed by an operator (``peerkit.tls.signatures.sign_order``).

        Raises:
            LifecycleError: it is unknown, this node itself, alive, or gone already.
            ValueError: several host ids begin so.
        """
        with self._reading() as engine:
            host_id = engine.state.full_host_id(host_id)
        self._loop.call(self._runner.order, RemoveRequested(host_id, order))
        return host_id

    def assassinate(self, endpoint: str, *, force: bool = False, order: str = "") -> None:
        """Remove whatever is at ``endpoint`` for good, without asking it; never waits. ``order``: as for ``remove``.

        Raises:
            LifecycleError: it is this node itself, gone already, or its heartbeat moves (unless ``force``).
            ValueError: ``endpoint`` is no endpoint.
        """
        self._loop.call(self._runner.order, AssassinateRequested(canonical_endpoint(endpoint), force, order))

    # -- failure detection -------------------------------------------------------------------------------------------

    def evidence_ages(self) -> dict[str, float]:
        """Seconds since the last sign of life, by endpoint; endpoints that never gave any are missing."""
        with self._reading() as engine:
            return evidence_ages(engine.state, self._runner.clock())

    def failure_detector(self) -> FailureDetectorReport:
        """How much this node suspects each other endpoint now."""
        with self._reading() as engine:
            return failure_detector_report(engine, self._runner.recorder, self._runner.clock())


def milliseconds(timeout_seconds: float) -> int:
    """Rounded; infinity is merely too much, as the engine will say."""
    return round(1000 * min(timeout_seconds, 1e6))
