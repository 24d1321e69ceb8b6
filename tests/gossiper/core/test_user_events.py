"""User events and queries: the rules on engines in virtual time, then what an application sees of real gossipers."""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random
from typing import Any

import pytest
from engine_cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st
from pages import example

from gossiper import AsyncGossiper, Liveness, NotRunningError, PublishError, Query, QueryAnswer, UserEvent
from gossiper.core.dissemination.rumours import QUEUED_USER_EVENTS_MAX
from gossiper.core.dissemination.user_events import REPLAY_WINDOW, RETRY_SECONDS
from gossiper.core.effects import (
    AnswerQuery,
    Broadcast,
    ChangeHealth,
    Count,
    EnableRequested,
    QueryFinished,
    RequestReceived,
    ResponseReceived,
    Send,
    SendQuery,
    ShutdownRequested,
)
from gossiper.core.messages import GossipDigestAck2, Sender
from gossiper.limits import LAMPORT_LEAD_MAX
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import run

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def settled(size: int, *, kind: type[Cluster] = Cluster, **more: Any) -> Any:
    cluster = kind(size, **more)
    cluster.run(12)
    assert cluster.converged()
    return cluster


def heard(cluster: Cluster, endpoint: str) -> list[UserEvent | Query]:
    return [event for event in cluster.events[endpoint] if isinstance(event, UserEvent | Query)]


def broadcast(cluster: Cluster, endpoint: str, name: str) -> UserEvent:
    cluster.do(endpoint, Broadcast(UserEvent(endpoint, name)))
    event = heard(cluster, endpoint)[-1]
    assert isinstance(event, UserEvent)
    return event


# -- at most once -----------------------------------------------------------------------------------------------------


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from([A, B]), st.integers(1, 3), st.integers(1, 3 * REPLAY_WINDOW)), max_size=60))
def test_nothing_is_taken_twice_and_nothing_recent_is_left_out(arrivals: list[tuple[str, int, int]]) -> None:
    memory, taken = Cluster(1).engines[A].user_events, set[tuple[str, int, int]]()
    for arrival in arrivals:
        endpoint, generation, time = arrival
        newest = max(((g, t) for e, g, t in taken if e == endpoint), default=(0, 0))
        new = memory._is_new(UserEvent(endpoint, "x", b"", generation, time))
        assert not (new and arrival in taken)
        recent = generation > newest[0] or (generation == newest[0] and time > newest[1] - REPLAY_WINDOW)
        assert new == (recent and arrival not in taken)
        if new:
            taken.add(arrival)


class Unruly(Cluster):
    """Rumours with user events wait, and come in any order, some of them several times."""

    def __init__(self, size: int, **more: Any) -> None:
        self.waiting: list[tuple[str, Send]] = []
        super().__init__(size, **more)

    def _deliver(self, source: str, send: Send) -> None:
        if isinstance(send.request, GossipDigestAck2) and send.request.user_events:
            self.waiting += [(source, send)] * self.rng.choice((1, 1, 2, 3))
        else:
            super()._deliver(source, send)

    def let_some_through(self) -> None:
        for _ in range(self.rng.randrange(len(self.waiting) + 1)):
            source, send = self.waiting.pop(self.rng.randrange(len(self.waiting)))
            super()._deliver(source, send)


@pytest.mark.parametrize("seed", range(5))
def test_once_per_node_and_in_lamport_order_whatever_the_network_does(seed: int) -> None:
    cluster = settled(12, kind=Unruly, seed=seed)
    rng = Random(seed)
    sent: list[UserEvent] = []
    for n in range(60):
        origin = rng.choice(list(cluster.engines))
        known = [event.lamport_time for event in heard(cluster, origin)]
        event = broadcast(cluster, origin, str(n))
        assert event.lamport_time > max(known, default=0)
        sent.append(event)
        cluster.advance_time(0.03)
        cluster.let_some_through()
    while cluster.waiting:
        cluster.let_some_through()
        cluster.advance_time(0.1)
    for endpoint in cluster.engines:
        assert sorted(map(repr, heard(cluster, endpoint))) == sorted(map(repr, sent)), "each of them, once"


# -- how far they come ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fanout", [4, 0])
def test_everybody_gets_it_without_a_round(fanout: int) -> None:
    cluster = settled(40, push_fanout=fanout)
    cluster.sent.clear()
    event = broadcast(cluster, C, "deploy")
    cluster.advance_time(0.2)
    assert [heard(cluster, endpoint) for endpoint in cluster.engines] == [[event]] * 40
    assert cluster.sent["GossipDigestAck2"] <= 8 * 40


class Lossy(Cluster):
    """Every fifth message gets lost once the cluster has settled."""

    loss = 0.0

    def _deliver(self, source: str, send: Send) -> None:
        self.cut = {(source, send.peer)} if self.rng.random() < self.loss else set()
        super()._deliver(source, send)


def test_lost_messages_leave_nobody_out() -> None:
    cluster = settled(20, kind=Lossy)
    cluster.loss = 0.2
    missing = Counter[int]()
    for n in range(15):
        event = broadcast(cluster, C, str(n))
        cluster.advance_time(0.5)
        missing[sum(event not in heard(cluster, endpoint) for endpoint in cluster.engines)] += 1
    assert missing == {0: 15}


def test_news_of_the_cluster_overtake_a_flood_and_what_is_over_is_counted() -> None:
    cluster = settled(5)
    for n in range(QUEUED_USER_EVENTS_MAX + 100):
        broadcast(cluster, C, str(n))
    cluster.do(C, ChangeHealth(serving=False, reason="flooded"))
    cluster.advance_time(0.03)
    assert cluster.view(D)[C][2]["HEALTH"] == "not_serving,flooded"
    assert len(heard(cluster, D)) < QUEUED_USER_EVENTS_MAX
    cluster.advance_time(1.0)
    dropped = sum(one.amount for one in cluster.effects if isinstance(one, Count) and "dropped" in one.name)
    assert len(heard(cluster, D)) == QUEUED_USER_EVENTS_MAX + 100 - dropped
    assert 0 < dropped <= 100


def test_what_is_far_ahead_uses_up_no_clock_and_silences_nobody() -> None:
    cluster = settled(2)
    late = UserEvent(B, "x", b"", 1, LAMPORT_LEAD_MAX + 1)
    future = UserEvent(B, "x", b"", 2**61, 1)
    message = GossipDigestAck2(Sender("test", 1, B, 1), (), 1, user_events=(late, future))
    effects = cluster.do(A, RequestReceived(message))
    counted = {effect.label: effect.amount for effect in effects if isinstance(effect, Count)}
    assert {"invalid_lamport_time": 1, "invalid_generation": 1}.items() <= counted.items()
    assert not heard(cluster, A)
    assert broadcast(cluster, A, "x").lamport_time == 1
    event = broadcast(cluster, B, "x")
    cluster.advance_time(0.1)
    assert event in heard(cluster, A)


# -- queries ----------------------------------------------------------------------------------------------------------


class Polite(Cluster):
    """The application on every node answers with its endpoint."""

    def do(self, endpoint: str, event: Any) -> Any:
        before = len(self.events[endpoint])
        effects = super().do(endpoint, event)
        for told in self.events[endpoint][before:]:
            if isinstance(told, Query):
                self.do(endpoint, AnswerQuery(told, endpoint.encode()))
        return effects

    def answers(self, ticket: int) -> list[str]:
        told = [effect for effect in self.effects if isinstance(effect, ResponseReceived) and effect.ticket == ticket]
        assert all(one.answer.payload == one.answer.peer.encode() for one in told)
        return sorted(one.answer.peer for one in told)

    def silent(self, ticket: int) -> list[tuple[str, ...]]:
        """Empty while it goes on."""
        return [
            effect.unresponsive
            for effect in self.effects
            if isinstance(effect, QueryFinished) and effect.ticket == ticket
        ]


def test_all_answer_once_and_then_it_is_over() -> None:
    cluster = settled(12, kind=Polite)
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=5000), 7))
    cluster.advance_time(0.3)
    assert cluster.answers(7) == sorted(cluster.engines)
    assert cluster.silent(7) == [()]
    query = heard(cluster, D)[-1]
    assert isinstance(query, Query)
    cluster.do(D, AnswerQuery(query, b"again"))
    cluster.advance_time(1.0)
    assert cluster.answers(7) == sorted(cluster.engines)


@pytest.mark.parametrize(
    ("terms", "meant"),
    [
        ({"endpoints": (B, D)}, [B, D]),
        ({"where": ("role", "worker")}, ["10.0.1.1:7000"]),
        ({"where": ("role", "nobody")}, []),
        ({"where": ("STATUS", "NORMAL"), "endpoints": (A, B)}, [A, B]),
    ],
)
def test_only_who_is_meant_is_asked(terms: dict[str, Any], meant: list[str]) -> None:
    cluster = Polite(6)
    cluster.add("10.0.1.1:7000", values={"role": "worker"})
    cluster.run(12)
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=5000, **terms), 1))
    cluster.advance_time(0.3)
    assert cluster.answers(1) == meant
    assert cluster.silent(1) == [()]
    assert [endpoint for endpoint in cluster.engines if heard(cluster, endpoint)] == meant


def test_an_answer_that_gets_lost_is_repeated_until_the_time_is_over() -> None:
    cluster = settled(6, kind=Polite)
    cluster.cut = {(D, C)}
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=2000), 1))
    cluster.advance_time(1.0)
    assert D not in cluster.answers(1)
    cluster.cut.clear()
    cluster.advance_time(2 * RETRY_SECONDS)
    assert cluster.answers(1) == sorted(cluster.engines)
    cluster.cut = {(D, C)}
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=2000), 2))
    cluster.advance_time(3.0)
    cluster.sent.clear()
    cluster.advance_time(1.0)
    assert cluster.silent(2) == [(D,)]
    assert not cluster.sent["GossipDigestAck2"], "nobody repeats an answer that came too late"


def test_strangers_are_not_answered_and_their_answers_do_not_count() -> None:
    cluster = settled(3, kind=Polite)
    stranger = "10.0.9.9:7000"
    query = Query(stranger, "who", timeout_ms=5000, generation=1, lamport_time=5)
    cluster.sent.clear()
    cluster.do(A, RequestReceived(GossipDigestAck2(Sender("test", 1, B, 1), (), 64, user_events=(query,))))
    cluster.advance_time(6.0)
    assert heard(cluster, A) == [query]
    assert not cluster.sent["GossipDigestAck2"]
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=5000, where=("a", "b"), endpoints=(D,)), 1))
    generation = cluster.engines[C].generation
    time = cluster.engines[C].user_events.lamport_time
    forged = QueryAnswer(stranger, stranger.encode(), generation, time)
    cluster.do(C, RequestReceived(GossipDigestAck2(Sender("test", 1, stranger, 1), (), answers=(forged,))))
    assert cluster.answers(1) == []


def test_queries_end_when_gossip_does_and_work_again_after_it() -> None:
    cluster = settled(4, kind=Polite)
    del cluster.engines[B]
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=60_000), 1))
    cluster.advance_time(0.3)
    cluster.do(C, ShutdownRequested())
    assert cluster.silent(1) == [(B,)]
    cluster.do(C, EnableRequested(cluster.engines[C].generation + 2))
    cluster.run(3)
    cluster.do(C, SendQuery(Query(C, "who", timeout_ms=1000, endpoints=(D,)), 2))
    cluster.advance_time(0.3)
    assert cluster.answers(2) == [D]


# -- what an application sees -----------------------------------------------------------------------------------------


async def serve(g: AsyncGossiper, told: list[UserEvent]) -> None:
    async for event in g.events():
        if isinstance(event, UserEvent):
            told.append(event)
        elif isinstance(event, Query) and event.name != "nobody answers this":
            assert await g.answer(event, event.payload + g.endpoint.encode())
            assert not await g.answer(event, b"twice")


async def application(cluster: MemoryCluster, size: int, **config: Any) -> list[list[UserEvent]]:
    """Start ``size`` nodes on which an application listens and answers; the user events that each will get."""
    told: list[list[UserEvent]] = []
    for _ in range(size):
        g = await cluster.start_node(**config)
        told.append([])
        cluster_tasks.add(asyncio.create_task(serve(g, told[-1]), name="application"))
    await cluster.converged()
    return told


cluster_tasks: set[asyncio.Task[None]] = set()
"""They end with their nodes."""


def test_an_application_broadcasts_and_asks() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            told = await application(cluster, 5, states={"role": "worker"})
            first, second, *_ = cluster.nodes
            expected = [str(n).encode() for n in range(600)]
            for payload in expected:
                await first.broadcast("job", payload)
            await asyncio.sleep(1.0)
            for events in told:
                ordered = sorted(events, key=lambda event: event.lamport_time)
                assert [event.payload for event in ordered] == expected, "however many there are, none gets lost"
            loop = asyncio.get_running_loop()
            begun = loop.time()
            answers = first.query("who", b"I am ", where=("role", "worker"))
            assert {answer.payload async for answer in answers} == {
                b"I am " + g.endpoint.encode() for g in cluster.nodes
            }
            assert answers.unresponsive_peers == ()
            assert loop.time() - begun < 0.5, "nobody waits for more than there is"
            await cluster.kill(second)
            answers = first.query("who", timeout_seconds=2.0)
            assert len([answer async for answer in answers]) == 4
            assert answers.unresponsive_peers == (second.endpoint,)
            assert loop.time() - begun < 3.0

    run(scenario())


def test_opinions_of_all_live_peers() -> None:
    async def scenario() -> None:
        async with MemoryCluster(failure_detection="monitors") as cluster:
            for _ in range(5):
                await cluster.start_node()
            await cluster.converged()
            first, second, third, *rest = cluster.nodes
            await asyncio.sleep(5.0)
            await cluster.kill(second)
            of_dead = await first.opinions(second.endpoint)
            assert [opinion.peer for opinion in of_dead] == [g.endpoint for g in (third, *rest)], "nobody waits for it"
            for opinion in of_dead:
                assert opinion.liveness is Liveness.ALIVE
                assert opinion.generation > 0
                assert opinion.silence_seconds is not None
                assert opinion.silence_seconds < 3.0
                assert opinion.monitoring
            await asyncio.sleep(20.0)
            assert {one.liveness for one in await first.opinions(second.endpoint)} == {Liveness.DOWN}
            unknown = await first.opinions("10.9.9.9:1")
            assert {(one.liveness, one.generation) for one in unknown} == {(Liveness.UNKNOWN, 0)}
            assert {one.peer for one in await first.opinions(third.endpoint)} == {g.endpoint for g in rest}

    run(scenario())


def test_what_is_too_large_or_too_late_is_refused() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            g = await cluster.start_node()
            events = g.events()
            text: Any = "text"
            number: Any = 80
            with pytest.raises(PublishError, match="bytes.*str"):
                await g.broadcast("deploy", text)
            with pytest.raises(PublishError, match="port.*string.*int"):
                await g.publish({"port": number})
            with pytest.raises(PublishError, match="the payload has 1025 bytes"):
                await g.broadcast("x", bytes(1025))
            with pytest.raises(PublishError, match="the name has 0 bytes"):
                await g.broadcast("")
            with pytest.raises(PublishError, match="up to 60 s, not 61"):
                g.query("x", timeout_seconds=61)
            with pytest.raises(PublishError, match="65 endpoints"):
                g.query("x", endpoints=[f"10.0.0.{n}:1" for n in range(65)])
            with pytest.raises(PublishError, match="invalid key 'a b'"):
                g.query("x", where=("a b", ""))
            with pytest.raises(PublishError, match="value in `where`"):
                g.query("x", where=("a", "x" * 1025))
            with pytest.raises(ValueError, match="not host:port"):
                g.query("x", endpoints=["10.0.0.1"])
            answers = g.query("x", timeout_seconds=1.0)
            query = await anext(events)
            assert isinstance(query, Query)
            with pytest.raises(PublishError, match="the payload has 1025 bytes"):
                await g.answer(query, bytes(1025))
            await asyncio.sleep(2.0)
            assert not await g.answer(query)
            assert [answer async for answer in answers] == []
            assert answers.unresponsive_peers == (g.endpoint,)
            unfinished = g.query("x", timeout_seconds=60.0)
            await cluster.stop(g)
            assert [answer async for answer in unfinished] == []
            with pytest.raises(NotRunningError):
                await g.broadcast("x")
            with pytest.raises(NotRunningError):
                g.query("x")

    run(scenario())


def test_the_example_of_the_document(capsys: pytest.CaptureFixture[str]) -> None:
    names: dict[str, Any] = {}
    exec(example("in-a-web-service.md", "UserEvent("), names)

    async def scenario() -> None:
        async with MemoryCluster(states={"role": "worker"}) as cluster:
            served = [asyncio.create_task(names["serve"](await cluster.start_node())) for _ in range(3)]
            await cluster.converged()
            await names["deploy"](cluster.nodes[0])
        await asyncio.gather(*served)

    run(scenario())
    out = capsys.readouterr().out
    endpoints = [f"10.0.0.{n}:7000" for n in (1, 2, 3)]
    assert [f"{one} is told by {endpoints[0]} to run v42\n" in out for one in endpoints] == [True] * 3
    assert [f"{one} has 120 GB\n" in out for one in endpoints] == [True] * 3
    assert out.endswith("no answer from ()\n")
