"""Clusters of whole members in virtual time, for tests that read like a story::

    @cluster_of(3)
    async def test_a_dead_member_comes_back(cluster: Members) -> None:
        a, b, c = cluster.nodes
        await cluster.crash(c)
        c = await cluster.restart(c)
        await cluster.see(c, "alive", "NORMAL")

Every story also checks the order of all events, and that no member had an internal error or left a task behind.
With ``WITH_TLS=1`` in the environment members have certificates, and sign what they publish.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import os
import uuid
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, cast

from certificates import Authority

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
    GossipConfig,
    LocalStopped,
    Query,
    StateChanged,
    UserEvent,
)
from gossiper.core.application_states import GONE_STATUSES
from gossiper.core.effects import EngineEvent, RoundDue
from gossiper.core.endpoints import parse_endpoint
from gossiper.testing import MemoryCluster, run
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind
from peerkit.tls.credentials import Tls
from peerkit.tls.signatures import sign_order

WITH_TLS: Final = bool(os.environ.get("WITH_TLS"))

P = ParamSpec("P")
Subject = AsyncGossiper | str
"""A member, or its endpoint."""


def cluster_of(
    size: int, *, thread_seconds: float = 0.0, **config: Any
) -> Callable[[Callable[Concatenate[Members, P], Awaitable[None]]], Callable[P, None]]:
    """Run a test on a cluster of ``size`` members that know each other.

    Args:
        size: 0 is fine for a test that starts them itself.
        thread_seconds: virtual time that reading and writing files takes.
        config: as for :class:`MemoryCluster`.
    """

    def decorate(story: Callable[Concatenate[Members, P], Awaitable[None]]) -> Callable[P, None]:
        @functools.wraps(story)
        def test(*args: P.args, **kwargs: P.kwargs) -> None:
            async def whole() -> None:
                async with Members(**config) as cluster:
                    for _ in range(size):
                        await cluster.start_node()
                    await cluster.converged()
                    await story(cluster, *args, **kwargs)
                cluster.check()

            run(whole(), thread_seconds=thread_seconds)

        signature = inspect.signature(story)
        # Pytest takes the remaining parameters for fixtures.
        cast("Any", test).__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
        return test

    return decorate


class Members(MemoryCluster):
    """A cluster that records all events, and what its members see of each other."""

    def __init__(self, **config: Any) -> None:
        super().__init__(**config)
        self._recorded: dict[AsyncGossiper, list[Event]] = {}
        self._readers: list[asyncio.Task[None]] = []
        self._while_paused: dict[AsyncGossiper, list[EngineEvent]] = {}
        self._authorities: dict[str, Authority] = {}

    async def start_node(self, *args: Any, **config_changes: Any) -> AsyncGossiper:
        """As that of :class:`MemoryCluster`."""
        return self._record(await super().start_node(*args, **config_changes))

    async def restart(self, gossiper: AsyncGossiper, **config_changes: Any) -> AsyncGossiper:
        """As that of :class:`MemoryCluster`."""
        return self._record(await super().restart(gossiper, **config_changes))

    async def _start(self, config: GossipConfig, endpoint: str) -> AsyncGossiper:
        if not WITH_TLS:
            return await super()._start(config, endpoint)
        assert self._directory is not None
        cluster, host_id = config.cluster_name, (config.host_id or "").lower()
        if cluster not in self._authorities:
            self._authorities[cluster] = Authority(Path(self._directory.name) / f"tls {cluster}", cluster)
        authority = self._authorities[cluster]
        host = parse_endpoint(config.advertise or endpoint)[0]
        # Without a host id it is the one of its directory, or a new one.
        name = f"{host_id or config.data_dir or uuid.uuid4()} {host}".replace("/", "_")
        tls = authority.directory / name
        if not tls.exists():
            authority.issue(name, host=host, host_id=host_id)
        member = await super()._start(replace(config, tls=tls), endpoint)
        operator = Tls(authority.issue("alice", "operator"))

        def order(text: str) -> str:
            return sign_order(operator, text, int(self._get_clock(endpoint)().wall) + 60)

        remove, assassinate = member.remove, member.assassinate
        cast("Any", member).remove = lambda host_id: remove(host_id, order=order(f"remove {host_id}"))
        cast("Any", member).assassinate = lambda endpoint, force=False: assassinate(
            endpoint, force=force, order=order(f"assassinate {endpoint}")
        )
        return member

    def _record(self, member: AsyncGossiper) -> AsyncGossiper:
        events = self._recorded[member] = []

        async def read() -> None:
            async for event in member.events():
                events.append(event)  # noqa: PERF401 - read by others meanwhile

        self._readers.append(asyncio.create_task(read(), name=f"events of {member.endpoint}"))
        return member

    # -- faults -------------------------------------------------------------------------------------------------------

    async def crash(self, *members: AsyncGossiper) -> None:
        """Kill members, and wait until all others hold them dead."""
        for member in members:
            await self.kill(member)
        for member in members:
            await self.see(member, "down")

    def split(self, *groups: Iterable[AsyncGossiper]) -> None:
        """Cut all links between groups of members."""
        for near, far in itertools.combinations(groups, 2):
            for a, b in itertools.product(near, far):
                self.network.cut(a.endpoint, b.endpoint)

    async def heal(self) -> None:
        """Heal all links, and wait until all agree."""
        self.network.faults = None
        self.network.heal_all()
        await self.converged()

    def pause(self, member: AsyncGossiper) -> None:
        """Let a member stand still as SIGSTOP does."""
        self.network.hang(member.endpoint)
        kept = self._while_paused[member] = []

        def keep(event: EngineEvent) -> None:
            if not isinstance(event, RoundDue) or event not in kept:  # a timer that was missed many times fires once
                kept.append(event)

        cast("Any", member._runner).report = keep

    def resume(self, member: AsyncGossiper) -> None:
        """End a pause."""
        del cast("Any", member._runner).report
        for event in self._while_paused.pop(member):
            member._runner.dispatch(event)
        self.network.resume(member.endpoint)

    # -- what members see ---------------------------------------------------------------------------------------------

    def words(self, observer: AsyncGossiper, subject: Subject) -> set[str]:
        """Liveness and status of ``subject`` as ``observer`` sees them: {"alive", "NORMAL"}; or {"missing"}."""
        view = observer.member(_endpoint(subject))
        if view is None or not view.generation:
            return {"missing"}
        return {"alive" if view.alive else view.liveness.value, view.status}

    def _unseen(self, subject: Subject, words: tuple[str, ...], by: Iterable[AsyncGossiper]) -> list[str]:
        observers = tuple(by) or tuple(node for node in self.nodes if node.endpoint != _endpoint(subject))
        return [
            f"{observer.endpoint} sees {_endpoint(subject)} {seen}, not {words}"
            for observer in observers
            if observer not in self._while_paused and not (seen := self.words(observer, subject)) >= set(words)
        ]

    async def see(
        self, subject: Subject, *words: str, by: Iterable[AsyncGossiper] = (), within_seconds: float | None = None
    ) -> None:
        """Wait until all others (or those of ``by``) see ``subject`` so; for the words see :meth:`words`."""
        by = tuple(by)
        await self._wait(lambda: self._unseen(subject, words, by), within_seconds)
        await asyncio.sleep(0.01)  # the events of it are read

    async def still_see(
        self, subject: Subject, *words: str, by: Iterable[AsyncGossiper] = (), seconds: float = 20.0
    ) -> None:
        """Let time pass in which all others (or those of ``by``) see ``subject`` so."""
        by = tuple(by)
        await self.still(lambda: self._unseen(subject, words, by), seconds)

    async def still_agree(self, seconds: float = 15.0) -> None:
        """Let time pass in which all members hold each other alive and know the same values."""
        await self.still(self.differences, seconds)

    async def still(self, differences: Callable[[], list[str]], seconds: float) -> None:
        """Let time pass in which there are no ``differences``."""
        end = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < end:
            assert differences() == [], (asyncio.get_running_loop().time(), differences())
            await asyncio.sleep(0.5 * self._interval_seconds)

    # -- events -------------------------------------------------------------------------------------------------------

    def told(self, observer: AsyncGossiper, subject: Subject) -> list[str]:
        """The events of ``subject`` that ``observer`` was told: ["joined", "alive", "dead: convicted"]."""
        ignored = StateChanged | EndpointSuspected | EndpointTrusted | EventsMissed | LocalStopped
        return [
            type(event).__name__.removeprefix("Endpoint").lower()
            + (f": {event.reason}" if isinstance(event, EndpointDead | EndpointForgotten) else "")
            for event in self._recorded[observer]
            if not isinstance(event, ignored) and event.endpoint == _endpoint(subject)
        ]

    def check(self) -> None:
        """Fail if events came in an impossible order, something raised, or a task is left."""
        for member, events in self._recorded.items():
            check_order(events, member.endpoint)
            assert member.metrics.value("gossiper_internal_errors_total") == 0
        assert asyncio.all_tasks() == {asyncio.current_task()}


def _endpoint(subject: Subject) -> str:
    return subject if isinstance(subject, str) else subject.endpoint


def check_order(events: Iterable[Event], local: str = "") -> None:
    """Fail if a subscriber was told something impossible, such as the death of a member that was not alive.

    Args:
        events: of one subscription.
        local: the endpoint of the observer, which never joins.
    """
    generations = {local: 0}
    alive: set[str] = set()
    gone: set[str] = set()
    for event in events:
        if isinstance(event, LocalStopped | EventsMissed | UserEvent | Query):
            continue
        endpoint = event.endpoint
        if isinstance(event, EndpointForgotten) and endpoint not in generations and event.old.status in GONE_STATUSES:
            continue  # it was gone before the subscription began
        assert (endpoint in generations) != isinstance(event, EndpointJoined), f"joins once, and first: {event}"
        if isinstance(event, EndpointForgotten):
            assert endpoint not in alive, f"forgotten alive: {event}"
            del generations[endpoint]
            gone.discard(endpoint)
            continue
        before, generation = generations.get(endpoint, 0), event.new.generation
        assert generation >= before, f"the generation went back from {before}: {event}"
        if isinstance(event, EndpointReplaced) and event.old.endpoint != endpoint:
            assert event.old.endpoint in generations, f"replaced, but never told: {event}"
            del generations[event.old.endpoint]
            alive.discard(event.old.endpoint)
            gone.discard(event.old.endpoint)
        elif isinstance(event, EndpointRestarted | EndpointReplaced):
            assert generation > before, f"no new generation: {event}"
            gone.discard(endpoint)
            if event.new.liveness.value != "down":  # else its death is told next
                alive.discard(endpoint)
        elif isinstance(event, EndpointAlive):
            assert endpoint not in alive | gone, f"alive twice, or after it was gone: {event}"
            alive.add(endpoint)
        elif isinstance(event, EndpointDead):
            assert endpoint in alive, f"dead, but was not alive: {event}"
            alive.remove(endpoint)
        elif isinstance(event, EndpointLeft | EndpointRemoved):
            assert endpoint not in alive | gone, f"gone twice, or alive: {event}"
            gone.add(endpoint)
        generations[endpoint] = generation


def on_link(
    origin: AsyncGossiper, destination: AsyncGossiper, kind: str, fault: Fault
) -> Callable[[Crossing], Fault | None]:
    """For ``network.faults``: a fault of all messages of one kind (syn, ack, ack2, echo_request) on one link."""
    method, is_request = ("syn", False) if kind == "ack" else (kind, True)
    wanted = (origin.endpoint, destination.endpoint, method, is_request)

    def faults(crossing: Crossing) -> Fault | None:
        message = (crossing.origin, crossing.destination, crossing.method, crossing.is_request)
        return fault if message == wanted else None

    return faults


LOST = Fault(FaultKind.DROP)


def late(seconds: float) -> Fault:
    """A message arrives so much later."""
    return Fault(FaultKind.DELAY, seconds)


def twice(seconds: float) -> Fault:
    """A message arrives, and once more so much later."""
    return Fault(FaultKind.REPEAT, seconds)
