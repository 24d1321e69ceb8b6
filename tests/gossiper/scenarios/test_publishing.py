"""Publishing values, and delivering the changes to watches and subscribers."""

import asyncio
import gc
from collections.abc import Iterable

import pytest
from members import Members, cluster_of, end_gossip

from gossiper import AsyncGossiper, Event, EventsMissed, LifecycleError, NotRunningError, PublishError, StateChanged
from gossiper.limits import EVENT_QUEUE_MAX
from gossiper.testing import Fault, FaultKind


def publish_concurrently(member: AsyncGossiper, count: int = 40) -> list[asyncio.Task[int]]:
    """Start more publish calls than one interval allows, so that some must wait for the next interval."""
    return [asyncio.create_task(member.publish({f"key{n}": str(n)})) for n in range(count)]


def get_types(results: Iterable[object]) -> set[type]:
    """Return the distinct types of the results and exceptions in ``results``."""
    return {type(result) for result in results}


# -- values -----------------------------------------------------------------------------------------------------------


@cluster_of(2)
async def test_peer_that_missed_an_update_never_shows_a_state_that_was_not_published(cluster: Members) -> None:
    a, b = cluster.nodes
    await a.publish({"host": "old", "port": "old"})
    await asyncio.sleep(30)
    events = b.events()
    cluster.network.faults = lambda _: Fault(FaultKind.DROP)
    await a.publish({"host": "new", "port": "new"})
    await asyncio.sleep(0.1)
    cluster.network.faults = None
    await a.publish({"port": "newer"})
    async with asyncio.timeout(2):
        change = await anext(event async for event in events if isinstance(event, StateChanged))
    assert (change.new.get("host"), change.new.get("port")) == ("new", "newer")


@pytest.mark.slow
@cluster_of(12)
async def test_update_is_pushed_although_peers_lack_an_earlier_quiet_one(cluster: Members) -> None:
    a = cluster.nodes[0]
    await asyncio.sleep(30)
    for number in map(str, range(12)):
        await a.publish({"LOAD": number})
        await asyncio.sleep(int(number) / 2)  # Digest exchanges bring the quiet value to more and more members.
        await a.publish({"role.port": number})
        await asyncio.sleep(0.2)
        views = [node.member(a.endpoint) for node in cluster.nodes]
        assert {view and (view.get("LOAD"), view.get("role.port")) for view in views} == {(number, number)}


@cluster_of(3)
async def test_watch_reports_values_and_deletions(cluster: Members) -> None:
    a, b, _ = cluster.nodes
    await b.publish({"service/a": "1", "other": "x"})
    watch = a.watch("service/")
    changes: list[tuple[str, str, str | None]] = []

    async def follow() -> None:
        async for change in watch:
            changes.append((change.endpoint, change.key, change.value))  # noqa: PERF401 - read while it grows

    follow_task = asyncio.create_task(follow())
    await cluster.wait_until(lambda: len(changes) == 1)
    await b.publish({"service/b": "2"})
    await a.publish({"service/own": "3"})
    await b.publish({"service/a": None})
    await cluster.wait_until(lambda: len(changes) == 4)
    follow_task.cancel()
    await watch.aclose()
    assert changes[0] == (b.endpoint, "service/a", "1")
    assert set(changes[1:]) == {
        (b.endpoint, "service/b", "2"),
        (a.endpoint, "service/own", "3"),
        (b.endpoint, "service/a", None),
    }


@cluster_of(3)
async def test_watch_reports_deletion_when_member_leaves(cluster: Members) -> None:
    a, b, _ = cluster.nodes
    await b.publish({"role": "worker"})
    watch = a.watch("role")
    assert (await anext(watch)).value == "worker"
    await b.leave()
    change = await anext(watch)
    assert (change.endpoint, change.value) == (b.endpoint, None)


@cluster_of(3)
async def test_health_changes_propagate_to_peers(cluster: Members) -> None:
    a, _, c = cluster.nodes

    def health() -> tuple[bool, str]:
        view = a.member(c.endpoint)
        assert view is not None
        return view.serving, view.status

    c.set_health(serving=False, reason="disk is full")
    await cluster.wait_until(lambda: health() == (False, "NORMAL"), timeout_seconds=1)
    c.set_health(serving=True)
    await cluster.wait_until(lambda: health() == (True, "NORMAL"), timeout_seconds=1)
    c.set_health(serving=False, reason="draining")
    await end_gossip(c)
    await cluster.wait_until(lambda: health() == (False, "shutdown"), timeout_seconds=1)


# -- publishing during shutdown ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("end", "outcomes"), [("stop", {int}), ("kill", {int, NotRunningError}), ("drain", {int})])
@cluster_of(2)
async def test_pending_publishes_finish_when_member_stops(cluster: Members, end: str, outcomes: set[type]) -> None:
    member = cluster.nodes[1]
    calls = publish_concurrently(member)
    await asyncio.sleep(0)
    await {"stop": cluster.stop, "kill": cluster.kill, "drain": end_gossip}[end](member)
    async with asyncio.timeout(10):
        assert get_types(await asyncio.gather(*calls, return_exceptions=True)) == outcomes


@pytest.mark.slow
@cluster_of(3)
async def test_pending_broadcast_fails_when_gossip_ends(cluster: Members) -> None:
    member = cluster.nodes[1]

    async def broadcast_forever() -> None:
        while True:
            await member.broadcast("x")

    broadcast_tasks = [asyncio.create_task(broadcast_forever()) for _ in range(3)]
    await asyncio.sleep(0.5)
    await end_gossip(member)
    async with asyncio.timeout(10):
        assert get_types(await asyncio.gather(*broadcast_tasks, return_exceptions=True)) == {NotRunningError}


@pytest.mark.parametrize("pause_seconds", [0.0, 0.1, 1.5])
@cluster_of(1)
async def test_cancelled_publish_does_not_affect_other_calls(cluster: Members, pause_seconds: float) -> None:
    (member,) = cluster.nodes
    calls = publish_concurrently(member)
    await asyncio.sleep(pause_seconds)
    for call in calls[20:30]:
        call.cancel()
    results = await asyncio.gather(*calls, return_exceptions=True)
    versions = [version for version in results[:20] + results[30:] if isinstance(version, int)]
    assert len(versions) == 30
    assert await member.publish({"after": "1"}) > max(versions)
    with pytest.raises(PublishError):
        await member.publish({})
    assert member._runner._pending_publishes == {}, "cancelled calls should leave no pending entries"


# -- subscribers ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@cluster_of(1)
async def test_slow_watch_never_yields_stale_value(cluster: Members) -> None:
    (member,) = cluster.nodes
    watch = member.watch("n")
    for number in range(EVENT_QUEUE_MAX + 100):
        await member.publish({"n": str(number)})
    assert (await anext(watch)).value == str(EVENT_QUEUE_MAX + 99)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await anext(watch)
    await member.publish({"n": "the next"})
    assert (await anext(watch)).value == "the next"


@pytest.mark.slow
@cluster_of(1)
async def test_slow_subscriber_receives_count_of_missed_events(cluster: Members) -> None:
    (member,) = cluster.nodes
    slow = member.events()
    for number in range(EVENT_QUEUE_MAX + 10):
        member.set_health(serving=False, reason=str(number))
    missed, oldest = await anext(slow), await anext(slow)
    assert missed == EventsMissed(10)
    assert isinstance(oldest, StateChanged)
    assert oldest.new.get("HEALTH") == "not_serving,10"


@cluster_of(2)
async def test_subscription_is_released_when_reader_exits(cluster: Members) -> None:
    a, b = cluster.nodes
    initial_count = len(a._runner.subscriptions)
    async for _ in a.events():
        break
    assert len(a._runner.subscriptions) == initial_count
    received_events: list[Event] = []

    async def listen() -> None:
        async for event in a.events():
            if isinstance(event, StateChanged):
                received_events.append(event)
                return

    asyncio.create_task(listen())  # noqa: RUF006 - only its wait for an event keeps this task alive
    await asyncio.sleep(1)
    gc.collect()
    await b.publish({"a": "1"})
    await asyncio.sleep(1)
    assert len(received_events) == 1
    assert len(a._runner.subscriptions) == initial_count


@cluster_of(2)
async def test_user_key_must_start_with_lowercase_letter(cluster: Members) -> None:
    a, _ = cluster.nodes
    with pytest.raises((PublishError, LifecycleError), match="STATUS"):
        await a.publish({"STATUS": "NORMAL"})


@cluster_of(1)
async def test_publish_accepts_the_same_role_names_as_leader(cluster: Members) -> None:
    (node,) = cluster.nodes
    for role in ("", "two\nlines", "é" * 33):
        with pytest.raises(ValueError, match="role"):
            node.leader(role)
        with pytest.raises(PublishError, match="role"):
            await node.publish({"role": role})
    await node.publish({"role": "é" * 32})
    await cluster.wait_until(lambda: node.leader("é" * 32) is not None)
    await node.publish({"role": None})
