"""Clusters of real members in virtual time, for scenario tests such as this one::

    @cluster_of(3)
    async def test_crashed_member_rejoins(cluster: Members) -> None:
        a, b, c = cluster.nodes
        await cluster.crash(c)
        c = await cluster.restart(c)
        await cluster.wait_for_view(c, "alive", "NORMAL")

Every scenario also checks the order of all events, and that no member had an internal error or leaked a task.
"""

import asyncio
import functools
import inspect
import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Concatenate, cast

from gossiper import (
    AsyncGossiper,
    EndpointAlive,
    EndpointDead,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    EndpointSuspected,
    EndpointTrusted,
    Event,
    EventsMissed,
    LeaderChanged,
    StateChanged,
    UserEvent,
)
from gossiper.core.model.application_states import GONE_STATUSES
from gossiper.core.model.effects import RoundDue
from gossiper.engine import NodeEvent
from gossiper.testing import MemoryCluster, run
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

Subject = AsyncGossiper | str
"""A member, or its endpoint."""


def cluster_of[**P](
    size: int, *, thread_seconds: float = 0.0, **config: Any
) -> Callable[[Callable[Concatenate[Members, P], Awaitable[None]]], Callable[P, None]]:
    """Return a decorator that runs a test on a converged cluster of ``size`` members.

    Args:
        size: The number of members to start. Pass 0 if the test starts its own.
        thread_seconds: The virtual time that each file read or write takes.
        config: Settings that are passed to :class:`MemoryCluster`.
    """

    def decorate(scenario: Callable[Concatenate[Members, P], Awaitable[None]]) -> Callable[P, None]:
        @functools.wraps(scenario)
        def test(*args: P.args, **kwargs: P.kwargs) -> None:
            async def run_scenario() -> None:
                async with Members(**config) as cluster:
                    for _ in range(size):
                        await cluster.start_node()
                    await cluster.converged()
                    await scenario(cluster, *args, **kwargs)
                cluster.check()

            run(run_scenario(), thread_seconds=thread_seconds)

        signature = inspect.signature(scenario)
        # Hide the cluster parameter, so that pytest treats only the remaining ones as fixtures.
        cast("Any", test).__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
        return test

    return decorate


class Members(MemoryCluster):
    """An in-memory cluster that records all events and offers assertions on how members see each other."""

    def __init__(self, **config: Any) -> None:
        super().__init__(**config)
        self._events: dict[AsyncGossiper, list[Event]] = {}
        self._readers: list[asyncio.Task[None]] = []
        self._deferred_events: dict[AsyncGossiper, list[NodeEvent]] = {}

    async def start_node(self, *args: Any, **config_changes: Any) -> AsyncGossiper:
        """Start a node and record its events."""
        return self._record(await super().start_node(*args, **config_changes))

    async def restart(self, gossiper: AsyncGossiper, **config_changes: Any) -> AsyncGossiper:
        """Restart a node and record the events of the new instance."""
        return self._record(await super().restart(gossiper, **config_changes))

    def _choose_seeds(self, endpoint: str) -> tuple[str, ...]:
        """Keep the first node as the only seed, so that a scenario can show what happens without it."""
        return (self._seed_endpoint or endpoint,)

    def _record(self, member: AsyncGossiper) -> AsyncGossiper:
        events = self._events[member] = []

        async def read() -> None:
            async for event in member.events():
                events.append(event)  # noqa: PERF401 - the list is read while it grows

        self._readers.append(asyncio.create_task(read(), name=f"events of {member.endpoint}"))
        return member

    # -- faults -------------------------------------------------------------------------------------------------------

    async def crash(self, *members: AsyncGossiper) -> None:
        """Kill ``members``, and wait until all other members consider them down."""
        for member in members:
            await self.kill(member)
        for member in members:
            await self.wait_for_view(member, "down")

    def split(self, *groups: Iterable[AsyncGossiper]) -> None:
        """Cut all links between groups of members."""
        for near, far in itertools.combinations(groups, 2):
            for a, b in itertools.product(near, far):
                self.network.cut(a.endpoint, b.endpoint)

    def block_calls_to(self, endpoint: str) -> None:
        """Drop all requests to ``endpoint``, as a firewall does. Its own calls still work."""
        self.network.faults = lambda message: (
            DROP_FAULT if message.is_request and message.destination == endpoint else None
        )

    async def heal(self) -> None:  # type: ignore[override]  # scenarios always wait for the result
        """Heal all links, and wait until the cluster has converged."""
        self.network.faults = None
        self.network.heal_all()
        await self.converged()

    def pause(self, member: AsyncGossiper) -> None:
        """Suspend ``member``, as SIGSTOP does."""
        self.network.hang(member.endpoint)
        deferred_events = self._deferred_events[member] = []

        def defer(event: NodeEvent) -> None:
            if (
                not isinstance(event, RoundDue) or event not in deferred_events
            ):  # missed timer ticks are coalesced into one
                deferred_events.append(event)

        member._runner.dispatch = defer  # type: ignore[method-assign]  # mypy still checks that the method exists

    def resume(self, member: AsyncGossiper) -> None:
        """Resume a paused member, and deliver the events that were deferred."""
        del cast("Any", member._runner).dispatch
        for event in self._deferred_events.pop(member):
            member._runner.dispatch(event)
        self.network.resume(member.endpoint)

    async def renew_generation(self, member: AsyncGossiper) -> None:
        """Make a running member start a new generation, as it does to refute a false claim about itself."""
        generation = member.generation
        member._runner.engine.state.needs_new_generation = True
        await self.wait_until(lambda: member.generation > generation)

    # -- views --------------------------------------------------------------------------------------------------------

    def get_labels(self, observer: AsyncGossiper, subject: Subject) -> set[str]:
        """Return the liveness and status that ``observer`` sees, such as {"alive", "NORMAL"}, or {"missing"}."""
        view = observer.member(_get_endpoint(subject))
        if view is None or not view.generation:
            return {"missing"}
        return {"alive" if view.alive else view.liveness.value, view.status}

    def _find_view_mismatches(
        self, subject: Subject, labels: tuple[str, ...], by: Iterable[AsyncGossiper]
    ) -> list[str]:
        observers = tuple(by) or tuple(node for node in self.nodes if node.endpoint != _get_endpoint(subject))
        return [
            f"{observer.endpoint} sees {_get_endpoint(subject)} as {seen}, expected {labels}"
            for observer in observers
            if observer not in self._deferred_events and not (seen := self.get_labels(observer, subject)) >= set(labels)
        ]

    async def wait_for_view(
        self, subject: Subject, *labels: str, by: Iterable[AsyncGossiper] = (), within_seconds: float | None = None
    ) -> None:
        """Wait until the members in ``by`` (default: all others) see ``subject`` with ``labels`` (see get_labels)."""
        by = tuple(by)
        await self._wait(lambda: self._find_view_mismatches(subject, labels, by), within_seconds)
        await asyncio.sleep(0.01)  # let the readers record the resulting events

    async def assert_view_stays(
        self, subject: Subject, *labels: str, by: Iterable[AsyncGossiper] = (), seconds: float = 20.0
    ) -> None:
        """Assert that the members in ``by`` (default: all others) see ``subject`` with ``labels`` for ``seconds``."""
        by = tuple(by)
        await self.assert_no_differences(lambda: self._find_view_mismatches(subject, labels, by), seconds)

    async def assert_stays_converged(self, seconds: float = 15.0) -> None:
        """Assert that all members consider each other alive and agree on all values for ``seconds``."""
        await self.assert_no_differences(self.differences, seconds)

    async def assert_no_differences(self, differences: Callable[[], list[str]], seconds: float) -> None:
        """Assert that ``differences`` keeps returning an empty list for ``seconds``."""
        end = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < end:
            assert differences() == [], (asyncio.get_running_loop().time(), differences())
            await asyncio.sleep(0.5 * self._interval_seconds)

    # -- events -------------------------------------------------------------------------------------------------------

    def get_events(self, observer: AsyncGossiper, subject: Subject) -> list[str]:
        """Return the events that ``observer`` received about ``subject``, such as ["joined", "dead: convicted"]."""
        ignored_types = StateChanged | EndpointSuspected | EndpointTrusted | EventsMissed | LeaderChanged
        return [
            type(event).__name__.removeprefix("Endpoint").lower()
            + (f": {event.reason}" if isinstance(event, EndpointDead | EndpointForgotten) else "")
            for event in self._events[observer]
            if not isinstance(event, ignored_types) and event.endpoint == _get_endpoint(subject)
        ]

    def check(self) -> None:
        """Fail if events arrived in an impossible order, a member had an internal error, or a task was leaked."""
        for member, events in self._events.items():
            check_order(events, member.endpoint)
            assert member.metrics.value("gossiper_internal_errors_total") == 0
        assert asyncio.all_tasks() == {asyncio.current_task()}


async def end_gossip(member: AsyncGossiper) -> None:
    """End the gossip of an in-memory member that keeps running, as the last step of ``nodetool drain`` does."""
    await member._runner.end_gossip()


def _get_endpoint(subject: Subject) -> str:
    return subject if isinstance(subject, str) else subject.endpoint


def check_order(events: Iterable[Event], local_endpoint: str = "") -> None:
    """Fail if a subscriber received an impossible sequence of events, such as the death of a member that was not alive.

    Args:
        events: The events of one subscription.
        local_endpoint: The observer's own endpoint, for which there is no join event.
    """
    generations = {local_endpoint: 0}
    alive: set[str] = set()
    departed_endpoints: set[str] = set()
    for event in events:
        if isinstance(event, LeaderChanged | EventsMissed | UserEvent):
            continue
        endpoint = event.endpoint
        if isinstance(event, EndpointForgotten) and endpoint not in generations and event.old.status in GONE_STATUSES:
            continue  # the member left or was removed before the subscription started
        if isinstance(event, EndpointRestarted) and event.old.status in GONE_STATUSES:
            generations.setdefault(endpoint, 0)  # such a member can also return
        assert (endpoint in generations) != isinstance(event, EndpointJoined), (
            f"missing or duplicate join event: {event}"
        )
        if isinstance(event, EndpointForgotten):
            assert endpoint not in alive, f"the endpoint was forgotten while still alive: {event}"
            del generations[endpoint]
            departed_endpoints.discard(endpoint)
            continue
        previous_generation, generation = generations.get(endpoint, 0), event.new.generation
        assert generation >= previous_generation, f"the generation decreased from {previous_generation}: {event}"
        if isinstance(event, EndpointRestarted | EndpointReplaced):
            assert generation > previous_generation, f"the endpoint restarted without a new generation: {event}"
            departed_endpoints.discard(endpoint)
            if event.new.liveness.value != "down":  # otherwise an EndpointDead event follows
                alive.discard(endpoint)
        elif isinstance(event, EndpointAlive):
            assert endpoint not in alive | departed_endpoints, f"a live or departed endpoint was marked alive: {event}"
            alive.add(endpoint)
        elif isinstance(event, EndpointDead):
            assert endpoint in alive, f"an endpoint that was not alive was marked dead: {event}"
            alive.remove(endpoint)
        elif isinstance(event, EndpointLeft | EndpointRemoved):
            assert endpoint not in alive | departed_endpoints, (
                f"the endpoint departed twice or while still alive: {event}"
            )
            departed_endpoints.add(endpoint)
        generations[endpoint] = generation


def fault_on_link(
    origin: AsyncGossiper, destination: AsyncGossiper, kind: str, fault: Fault
) -> Callable[[Crossing], Fault | None]:
    """Return a ``network.faults`` hook that applies ``fault`` to syn, ack, ack2 or echo_request messages on a link."""
    method, is_request = ("syn", False) if kind == "ack" else (kind, True)
    target = (origin.endpoint, destination.endpoint, method, is_request)

    def faults(crossing: Crossing) -> Fault | None:
        message = (crossing.origin, crossing.destination, crossing.method, crossing.is_request)
        return fault if message == target else None

    return faults


DROP_FAULT = Fault(FaultKind.DROP)


def delay_by(seconds: float) -> Fault:
    """Return a fault that delays a message by ``seconds``."""
    return Fault(FaultKind.DELAY, seconds)


def duplicate_after(seconds: float) -> Fault:
    """Return a fault that delivers a message, and delivers it again ``seconds`` later."""
    return Fault(FaultKind.REPEAT, seconds)
