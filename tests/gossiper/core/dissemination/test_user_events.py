"""Tests for user events, first on engines in virtual time and then through the public API."""

import asyncio
from collections import Counter
from random import Random
from typing import Any

import pytest
from effort import scale_for_soak
from engine_cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper import AsyncGossiper, NotRunningError, PublishError, UserEvent, limits
from gossiper.core.dissemination.replay import ORIGINS_MAX, REPLAY_WINDOW, ReplayWindows
from gossiper.core.dissemination.rumours import EVENT_SECONDS_MAX, QUEUED_ENTRIES_MAX
from gossiper.core.model.effects import (
    Broadcast,
    Count,
    HealthChangeRequested,
    RequestReceived,
    Send,
)
from gossiper.core.model.messages import PROTOCOL_VERSION, Rumour, Sender
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import run
from gossiper.wire import codec

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def make_converged_cluster(size: int, *, cluster_class: type[Cluster] = Cluster, **options: Any) -> Any:
    cluster = cluster_class(size, **options)
    cluster.run(12)
    assert cluster.is_converged()
    return cluster


def get_received_events(cluster: Cluster, endpoint: str) -> list[UserEvent]:
    return [event for event in cluster.events[endpoint] if isinstance(event, UserEvent)]


def broadcast(cluster: Cluster, endpoint: str, name: str) -> UserEvent:
    cluster.dispatch(endpoint, Broadcast(UserEvent(endpoint, name)))
    return get_received_events(cluster, endpoint)[-1]


# -- at-most-once delivery --------------------------------------------------------------------------------------------


def test_least_recent_origin_loses_its_replay_window() -> None:
    windows = ReplayWindows()
    events = [UserEvent(f"127.0.0.1:{port}", "x", b"", 1, 1) for port in range(ORIGINS_MAX + 1)]
    for event in (*events[:-1], events[0], events[-1]):
        windows.record(event)
    assert [event for event in events if windows.is_new(event)] == [events[1]]


def test_peer_cannot_push_a_lamport_clock_to_where_its_events_are_rejected() -> None:
    cluster = make_converged_cluster(3)
    highest_time = int(cluster.now.wall + limits.GENERATION_AHEAD_SECONDS_MAX) * limits.LAMPORT_TIMES_PER_SECOND_MAX
    event = UserEvent(D, "high", b"", 5, highest_time)
    cluster.dispatch(B, RequestReceived(Rumour(cluster.engines[C].state.sender, (), user_events=(event,))))
    assert get_received_events(cluster, B) == [event]
    genuine_event = broadcast(cluster, B, "genuine")
    assert genuine_event.lamport_time < highest_time - 10**10  # Slower clocks accept it too.
    cluster.advance_time(0.5)
    assert genuine_event in get_received_events(cluster, A)


def test_largest_events_fit_into_one_message_with_the_states() -> None:
    name, payload = "n" * limits.USER_EVENT_NAME_BYTES_MAX, b"p" * limits.USER_EVENT_PAYLOAD_BYTES_MAX
    events = (UserEvent(A, name, payload, 2**40, 2**60),) * limits.USER_EVENTS_PER_MESSAGE_MAX
    data = codec.encode(Rumour(Sender("test", PROTOCOL_VERSION, A, 5), (), user_events=events))
    assert len(data) + limits.STATES_BYTES_MAX < limits.MESSAGE_BYTES_MAX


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


@pytest.mark.slow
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


@pytest.mark.slow
def test_event_reaches_all_nodes_without_gossip_round() -> None:
    cluster = make_converged_cluster(40)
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


@pytest.mark.slow
def test_event_reaches_all_nodes_despite_message_loss() -> None:
    cluster = make_converged_cluster(20, cluster_class=LossyCluster)
    cluster.loss_rate = 0.2
    missing = Counter[int]()
    for n in range(15):
        event = broadcast(cluster, C, str(n))
        cluster.advance_time(0.5)
        missing[sum(event not in get_received_events(cluster, endpoint) for endpoint in cluster.engines)] += 1
    assert missing == {0: 15}


@pytest.mark.slow
def test_state_changes_overtake_event_flood() -> None:
    cluster = make_converged_cluster(5)
    for n in range(1000):
        broadcast(cluster, C, str(n))
    cluster.dispatch(C, HealthChangeRequested(serving=False, reason="flooded"))
    cluster.advance_time(0.03)
    assert cluster.get_view(D)[C][2]["HEALTH"] == "not_serving,flooded"
    assert len(get_received_events(cluster, D)) < 1000
    cluster.advance_time(1.0)
    assert len(get_received_events(cluster, D)) == 1000


@pytest.mark.slow
def test_full_queue_drops_oldest_events_and_counts_them() -> None:
    """The events for a neighbor that hangs fill the queue, which must not keep newer ones from the others."""
    cluster = make_converged_cluster(3)
    cluster.isolate(B)
    for n in range(QUEUED_ENTRIES_MAX + 100):
        while not cluster.engines[A].rumours.has_room:
            cluster.advance_time(0.02)
            assert cluster.time < 40
        broadcast(cluster, A, str(n))
    cluster.advance_time(0.5)
    assert len(get_received_events(cluster, C)) == QUEUED_ENTRIES_MAX + 100
    dropped = sum(effect.amount for effect in cluster.effects if isinstance(effect, Count) and "dropped" in effect.name)
    assert dropped == 2 * 100  # on A and on C


@pytest.mark.parametrize(("outage_seconds", "arrives"), [(5, True), (2 * EVENT_SECONDS_MAX, False)])
def test_event_is_repeated_until_it_is_acknowledged_or_expires(outage_seconds: float, *, arrives: bool) -> None:
    cluster = make_converged_cluster(3)
    cluster.isolate(B)
    event = broadcast(cluster, A, "deploy")
    cluster.advance_time(outage_seconds)
    cluster.cut_links.clear()
    cluster.advance_time(5)
    assert (event in get_received_events(cluster, B)) == arrives
    assert all(engine.rumours.is_empty for engine in cluster.engines.values())


def test_event_from_far_future_does_not_advance_clock_or_block_sender() -> None:
    cluster = make_converged_cluster(2)
    future_time_event = UserEvent(B, "x", b"", 1, 2**61)
    future_generation_event = UserEvent(B, "x", b"", 2**61, 1)
    message = Rumour(cluster.engines[B].state.sender, (), 1, user_events=(future_time_event, future_generation_event))
    effects = cluster.dispatch(A, RequestReceived(message))
    counts = {effect.label: effect.amount for effect in effects if isinstance(effect, Count)}
    assert {"invalid_lamport_time": 1, "invalid_generation": 1}.items() <= counts.items()
    assert not get_received_events(cluster, A)
    assert broadcast(cluster, A, "x").lamport_time == 1
    event = broadcast(cluster, B, "x")
    cluster.advance_time(0.1)
    assert event in get_received_events(cluster, A)


# -- public API -------------------------------------------------------------------------------------------------------


async def serve(node: AsyncGossiper, received_events: list[UserEvent]) -> None:
    async for event in node.events():
        if isinstance(event, UserEvent):
            received_events.append(event)  # noqa: PERF401 - the list is read while it grows


async def start_applications(cluster: MemoryCluster, size: int, **config: Any) -> list[list[UserEvent]]:
    """Start ``size`` nodes, and return the lists that collect each node's user events."""
    received_events: list[list[UserEvent]] = []
    for _ in range(size):
        node = await cluster.start_node(**config)
        received_events.append([])
        application_tasks.add(asyncio.create_task(serve(node, received_events[-1]), name="application"))
    await cluster.converged()
    return received_events


application_tasks: set[asyncio.Task[None]] = set()
"""References to the application tasks, which exit when their nodes stop."""


@pytest.mark.slow
def test_application_can_broadcast() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            received_events = await start_applications(cluster, 5)
            first = cluster.nodes[0]
            expected = [str(n).encode() for n in range(600)]
            for payload in expected:
                await first.broadcast("job", payload)
            await asyncio.sleep(1.0)
            for events in received_events:
                ordered = sorted(events, key=lambda event: event.lamport_time)
                assert [event.payload for event in ordered] == expected, "no event should be lost"

    run(scenario())


def test_invalid_or_late_calls_are_rejected() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            with pytest.raises(PublishError, match="payload"):
                await node.broadcast("x", bytes(1025))
            with pytest.raises(PublishError, match="name"):
                await node.broadcast("")
            await cluster.stop(node)
            with pytest.raises(NotRunningError):
                await node.broadcast("x")

    run(scenario())
