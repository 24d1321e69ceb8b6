"""Tests for user events and queries, first on engines in virtual time and then through the public API."""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random
from typing import Any

import pytest
from effort import scale_for_soak
from engine_cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper import AsyncGossiper, Liveness, NotRunningError, PublishError, Query, QueryAnswer, UserEvent
from gossiper.core.dissemination.replay import REPLAY_WINDOW, ReplayWindows
from gossiper.core.dissemination.rumours import QUEUED_USER_EVENTS_MAX
from gossiper.core.dissemination.user_events import RETRY_SECONDS
from gossiper.core.effects import (
    Broadcast,
    Count,
    EnableRequested,
    HealthChangeRequested,
    QueryFinished,
    QueryRequested,
    QueryResponseRequested,
    RequestReceived,
    ResponseReceived,
    Send,
    ShutdownRequested,
)
from gossiper.core.messages import QueryResponse, Rumour, Sender
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import run

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def make_converged_cluster(size: int, *, cluster_class: type[Cluster] = Cluster, **options: Any) -> Any:
    cluster = cluster_class(size, **options)
    cluster.run(12)
    assert cluster.is_converged()
    return cluster


def get_received_events(cluster: Cluster, endpoint: str) -> list[UserEvent | Query]:
    return [event for event in cluster.events[endpoint] if isinstance(event, UserEvent | Query)]


def broadcast(cluster: Cluster, endpoint: str, name: str) -> UserEvent:
    cluster.dispatch(endpoint, Broadcast(UserEvent(endpoint, name)))
    event = get_received_events(cluster, endpoint)[-1]
    assert isinstance(event, UserEvent)
    return event


# -- at-most-once delivery --------------------------------------------------------------------------------------------


@settings(max_examples=scale_for_soak(25), deadline=None)
@given(st.lists(st.tuples(st.sampled_from([A, B]), st.integers(1, 3), st.integers(1, 3 * REPLAY_WINDOW)), max_size=60))
def test_duplicates_are_dropped_and_recent_events_are_accepted(arrivals: list[tuple[str, int, int]]) -> None:
    windows, accepted = ReplayWindows(), set[tuple[str, int, int]]()
    for arrival in arrivals:
        endpoint, generation, time = arrival
        newest = max(((g, t) for e, g, t in accepted if e == endpoint), default=(0, 0))
        event = UserEvent(endpoint, "x", b"", generation, time)
        is_new = windows.is_new(event)
        assert not (is_new and arrival in accepted)
        is_recent = generation > newest[0] or (generation == newest[0] and time > newest[1] - REPLAY_WINDOW)
        assert is_new == (is_recent and arrival not in accepted)
        if is_new:
            windows.record(event)
            accepted.add(arrival)


class ReorderingCluster(Cluster):
    """A cluster that delays, reorders and duplicates the rumours that carry user events."""

    def __init__(self, size: int, **options: Any) -> None:
        self.pending: list[tuple[str, Send]] = []
        super().__init__(size, **options)

    def _deliver(self, source: str, send: Send) -> None:
        if isinstance(send.request, Rumour) and send.request.user_events:
            self.pending += [(source, send)] * self.rng.choice((1, 1, 2, 3))
        else:
            super()._deliver(source, send)

    def deliver_some(self) -> None:
        for _ in range(self.rng.randrange(len(self.pending) + 1)):
            source, send = self.pending.pop(self.rng.randrange(len(self.pending)))
            super()._deliver(source, send)


@pytest.mark.parametrize("seed", range(scale_for_soak(2)))
def test_events_are_delivered_once_with_increasing_lamport_times_despite_reordering(seed: int) -> None:
    cluster = make_converged_cluster(12, cluster_class=ReorderingCluster, seed=seed)
    rng = Random(seed)
    sent_events: list[UserEvent] = []
    for n in range(60):
        origin = rng.choice(list(cluster.engines))
        known_times = [event.lamport_time for event in get_received_events(cluster, origin)]
        event = broadcast(cluster, origin, str(n))
        assert event.lamport_time > max(known_times, default=0)
        sent_events.append(event)
        cluster.advance_time(0.03)
        cluster.deliver_some()
    while cluster.pending:
        cluster.deliver_some()
        cluster.advance_time(0.1)
    for endpoint in cluster.engines:
        assert sorted(map(repr, get_received_events(cluster, endpoint))) == sorted(map(repr, sent_events)), (
            "expected each event exactly once"
        )


# -- dissemination ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fanout", [4, 0])
def test_event_reaches_all_nodes_without_gossip_round(fanout: int) -> None:
    cluster = make_converged_cluster(40, push_fanout=fanout)
    cluster.sent_counts.clear()
    event = broadcast(cluster, C, "deploy")
    cluster.advance_time(0.2)
    assert [get_received_events(cluster, endpoint) for endpoint in cluster.engines] == [[event]] * 40
    assert cluster.sent_counts["Rumour"] <= 4 * 40


class LossyCluster(Cluster):
    """A cluster that drops each message with probability ``loss_rate``."""

    loss_rate = 0.0

    def _deliver(self, source: str, send: Send) -> None:
        self.cut_links = {(source, send.peer)} if self.rng.random() < self.loss_rate else set()
        super()._deliver(source, send)


def test_event_reaches_all_nodes_despite_message_loss() -> None:
    cluster = make_converged_cluster(20, cluster_class=LossyCluster)
    cluster.loss_rate = 0.2
    missing = Counter[int]()
    for n in range(15):
        event = broadcast(cluster, C, str(n))
        cluster.advance_time(0.5)
        missing[sum(event not in get_received_events(cluster, endpoint) for endpoint in cluster.engines)] += 1
    assert missing == {0: 15}


def test_state_changes_overtake_event_flood_and_drops_are_counted() -> None:
    cluster = make_converged_cluster(5)
    for n in range(QUEUED_USER_EVENTS_MAX + 100):
        broadcast(cluster, C, str(n))
    cluster.dispatch(C, HealthChangeRequested(serving=False, reason="flooded"))
    cluster.advance_time(0.03)
    assert cluster.get_view(D)[C][2]["HEALTH"] == "not_serving,flooded"
    assert len(get_received_events(cluster, D)) < QUEUED_USER_EVENTS_MAX
    cluster.advance_time(1.0)
    dropped = sum(effect.amount for effect in cluster.effects if isinstance(effect, Count) and "dropped" in effect.name)
    assert len(get_received_events(cluster, D)) == QUEUED_USER_EVENTS_MAX + 100  # the excess is sent later
    assert 0 < dropped <= 100


def test_event_from_far_future_does_not_advance_clock_or_block_sender() -> None:
    cluster = make_converged_cluster(2)
    future_time_event = UserEvent(B, "x", b"", 1, 2**61)
    future_generation_event = UserEvent(B, "x", b"", 2**61, 1)
    message = Rumour(Sender("test", 2, B, 1), (), 1, user_events=(future_time_event, future_generation_event))
    effects = cluster.dispatch(A, RequestReceived(message))
    counts = {effect.label: effect.amount for effect in effects if isinstance(effect, Count)}
    assert {"invalid_lamport_time": 1, "invalid_generation": 1}.items() <= counts.items()
    assert not get_received_events(cluster, A)
    assert broadcast(cluster, A, "x").lamport_time == 1
    event = broadcast(cluster, B, "x")
    cluster.advance_time(0.1)
    assert event in get_received_events(cluster, A)


# -- queries ----------------------------------------------------------------------------------------------------------


class RespondingCluster(Cluster):
    """A cluster in which every node responds to queries with its own endpoint."""

    def dispatch(self, endpoint: str, event: Any) -> Any:
        before = len(self.events[endpoint])
        effects = super().dispatch(endpoint, event)
        for notification in self.events[endpoint][before:]:
            if isinstance(notification, Query):
                self.dispatch(endpoint, QueryResponseRequested(notification, endpoint.encode()))
        return effects

    def get_responders(self, ticket: int) -> list[str]:
        responses = [
            effect for effect in self.effects if isinstance(effect, ResponseReceived) and effect.ticket == ticket
        ]
        assert all(response.answer.payload == response.answer.peer.encode() for response in responses)
        return sorted(response.answer.peer for response in responses)

    def get_unresponsive_peers(self, ticket: int) -> list[tuple[str, ...]]:
        """Return one entry per completion of the query, listing the peers that did not respond."""
        return [
            effect.unresponsive
            for effect in self.effects
            if isinstance(effect, QueryFinished) and effect.ticket == ticket
        ]


def test_query_finishes_after_every_node_responds_once() -> None:
    cluster = make_converged_cluster(12, cluster_class=RespondingCluster)
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=5000), 7))
    cluster.advance_time(0.3)
    assert cluster.get_responders(7) == sorted(cluster.engines)
    assert cluster.get_unresponsive_peers(7) == [()]
    query = get_received_events(cluster, D)[-1]
    assert isinstance(query, Query)
    cluster.dispatch(D, QueryResponseRequested(query, b"again"))
    cluster.advance_time(1.0)
    assert cluster.get_responders(7) == sorted(cluster.engines)


@pytest.mark.parametrize(
    ("filters", "recipients"),
    [
        ({"endpoints": (B, D)}, [B, D]),
        ({"where": (("role", "worker"),)}, ["10.0.1.1:7000"]),
        ({"where": (("role", "nobody"),)}, []),
        ({"where": (("STATUS", "NORMAL"),), "endpoints": (A, B)}, [A, B]),
    ],
)
def test_query_reaches_only_matching_nodes(filters: dict[str, Any], recipients: list[str]) -> None:
    cluster = RespondingCluster(6)
    cluster.add("10.0.1.1:7000", values={"role": "worker"})
    cluster.run(12)
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=5000, **filters), 1))
    cluster.advance_time(0.3)
    assert cluster.get_responders(1) == recipients
    assert cluster.get_unresponsive_peers(1) == [()]
    assert [endpoint for endpoint in cluster.engines if get_received_events(cluster, endpoint)] == recipients


def test_lost_response_is_retried_until_timeout() -> None:
    cluster = make_converged_cluster(6, cluster_class=RespondingCluster)
    cluster.cut_links = {(D, C)}
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=2000), 1))
    cluster.advance_time(1.0)
    assert D not in cluster.get_responders(1)
    cluster.cut_links.clear()
    cluster.advance_time(2 * RETRY_SECONDS)
    assert cluster.get_responders(1) == sorted(cluster.engines)
    cluster.cut_links = {(D, C)}
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=2000), 2))
    cluster.advance_time(3.0)
    cluster.sent_counts.clear()
    cluster.advance_time(1.0)
    assert cluster.get_unresponsive_peers(2) == [(D,)]
    assert not cluster.sent_counts["QueryResponse"], "a response should not be retried after the timeout"


def test_unknown_peers_get_no_response_and_their_responses_are_ignored() -> None:
    cluster = make_converged_cluster(3, cluster_class=RespondingCluster)
    unknown_peer = "10.0.9.9:7000"
    query = Query(unknown_peer, "who", timeout_ms=5000, generation=1, lamport_time=5)
    cluster.sent_counts.clear()
    cluster.dispatch(A, RequestReceived(Rumour(Sender("test", 2, B, 1), (), 64, user_events=(query,))))
    cluster.advance_time(6.0)
    assert get_received_events(cluster, A) == [query]
    assert not cluster.sent_counts["QueryResponse"]
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=5000, where=(("a", "b"),), endpoints=(D,)), 1))
    generation = cluster.engines[C].generation
    time = cluster.engines[C].user_events.lamport_time
    forged = QueryAnswer(unknown_peer, unknown_peer.encode(), generation, time)
    cluster.dispatch(C, RequestReceived(QueryResponse(Sender("test", 2, unknown_peer, 1), (forged,))))
    assert cluster.get_responders(1) == []


def test_queries_finish_when_gossip_stops_and_work_after_it_resumes() -> None:
    cluster = make_converged_cluster(4, cluster_class=RespondingCluster)
    del cluster.engines[B]
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=60_000), 1))
    cluster.advance_time(0.3)
    cluster.dispatch(C, ShutdownRequested())
    assert cluster.get_unresponsive_peers(1) == [(B,)]
    cluster.dispatch(C, EnableRequested(cluster.engines[C].generation + 2))
    cluster.run(3)
    cluster.dispatch(C, QueryRequested(Query(C, "who", timeout_ms=1000, endpoints=(D,)), 2))
    cluster.advance_time(0.3)
    assert cluster.get_responders(2) == [D]


# -- public API -------------------------------------------------------------------------------------------------------


async def serve(node: AsyncGossiper, received_events: list[UserEvent]) -> None:
    async for event in node.events():
        if isinstance(event, UserEvent):
            received_events.append(event)
        elif isinstance(event, Query) and event.name != "ignored":
            assert await node.answer(event, event.payload + node.endpoint.encode())
            assert not await node.answer(event, b"twice")


async def start_applications(cluster: MemoryCluster, size: int, **config: Any) -> list[list[UserEvent]]:
    """Start ``size`` nodes that respond to queries, and return the lists that collect each node's user events."""
    received_events: list[list[UserEvent]] = []
    for _ in range(size):
        node = await cluster.start_node(**config)
        received_events.append([])
        application_tasks.add(asyncio.create_task(serve(node, received_events[-1]), name="application"))
    await cluster.converged()
    return received_events


application_tasks: set[asyncio.Task[None]] = set()
"""References to the application tasks, which exit when their nodes stop."""


def test_application_can_broadcast_and_query() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            received_events = await start_applications(cluster, 5, metadata={"role": "worker"})
            first, second, *_ = cluster.nodes
            expected = [str(n).encode() for n in range(600)]
            for payload in expected:
                await first.broadcast("job", payload)
            await asyncio.sleep(1.0)
            for events in received_events:
                ordered = sorted(events, key=lambda event: event.lamport_time)
                assert [event.payload for event in ordered] == expected, "no event should be lost"
            loop = asyncio.get_running_loop()
            started_at = loop.time()
            answers = first.query("who", b"I am ", where={"role": "worker"})
            assert {answer.payload async for answer in answers} == {
                b"I am " + node.endpoint.encode() for node in cluster.nodes
            }
            assert answers.unresponsive_peers == ()
            assert loop.time() - started_at < 0.5, "the query should finish as soon as all nodes have responded"
            await cluster.kill(second)
            answers = first.query("who", timeout_seconds=2.0)
            assert len([answer async for answer in answers]) == 4
            assert answers.unresponsive_peers == (second.endpoint,)
            assert loop.time() - started_at < 3.0

    run(scenario())


def test_opinions_are_collected_from_all_live_peers() -> None:
    async def scenario() -> None:
        async with MemoryCluster(failure_detection="monitors") as cluster:
            for _ in range(5):
                await cluster.start_node()
            await cluster.converged()
            first, second, third, *rest = cluster.nodes
            await asyncio.sleep(5.0)
            await cluster.kill(second)
            dead_node_opinions = await first.opinions(second.endpoint)
            assert [opinion.peer for opinion in dead_node_opinions] == [node.endpoint for node in (third, *rest)], (
                "the dead node should be skipped"
            )
            for opinion in dead_node_opinions:
                assert opinion.liveness is Liveness.ALIVE
                assert opinion.generation > 0
                assert opinion.silence_seconds is not None
                assert opinion.silence_seconds < 3.0
                assert opinion.monitoring
            await asyncio.sleep(20.0)
            assert {opinion.liveness for opinion in await first.opinions(second.endpoint)} == {Liveness.DOWN}
            unknown = await first.opinions("10.9.9.9:1")
            assert {(opinion.liveness, opinion.generation) for opinion in unknown} == {(Liveness.UNKNOWN, 0)}
            assert {opinion.peer for opinion in await first.opinions(third.endpoint)} == {
                node.endpoint for node in rest
            }

    run(scenario())


def test_invalid_or_late_calls_are_rejected() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            events = node.events()
            with pytest.raises(PublishError, match=r"payload.*1025"):
                await node.broadcast("x", bytes(1025))
            with pytest.raises(PublishError, match=r"name.*\b0 bytes"):
                await node.broadcast("")
            with pytest.raises(PublishError, match=r"60 s.*61"):
                node.query("x", timeout_seconds=61)
            with pytest.raises(PublishError, match=r"endpoints.*65"):
                node.query("x", endpoints=[f"10.0.0.{n}:1" for n in range(65)])
            with pytest.raises(PublishError, match="at most 8 keys"):
                node.query("x", where={f"k{n}": "" for n in range(9)})
            with pytest.raises(PublishError, match="values in `where`"):
                node.query("x", where={"a": "x" * 1025})
            with pytest.raises(ValueError, match="host:port"):
                node.query("x", endpoints=["10.0.0.1"])
            answers = node.query("x", timeout_seconds=1.0)
            query = await anext(events)
            assert isinstance(query, Query)
            with pytest.raises(PublishError, match=r"payload.*1025"):
                await node.answer(query, bytes(1025))
            await asyncio.sleep(2.0)
            assert not await node.answer(query)
            assert [answer async for answer in answers] == []
            assert answers.unresponsive_peers == (node.endpoint,)
            unfinished = node.query("x", timeout_seconds=60.0)
            await cluster.stop(node)
            assert [answer async for answer in unfinished] == []
            with pytest.raises(NotRunningError):
                await node.broadcast("x")
            with pytest.raises(NotRunningError):
                node.query("x")

    run(scenario())
