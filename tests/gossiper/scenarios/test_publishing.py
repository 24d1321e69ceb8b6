"""Published values, and subscribers that learn of them."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, Event, EventsMissed, LifecycleError, NotRunningError, PublishError, StateChanged
from gossiper.limits import EVENT_QUEUE_MAX, STATES_PER_ENDPOINT_MAX, VALUE_BYTES_MAX


def publish_at_once(member: AsyncGossiper, count: int = 40) -> list[asyncio.Task[int]]:
    """More calls than one interval takes, so that some wait for the next one."""
    return [asyncio.create_task(member.publish({f"key{n}": str(n)})) for n in range(count)]


def kinds(results: Iterable[object]) -> set[type]:
    """The types of what calls returned or raised."""
    return {type(result) for result in results}


# -- values -----------------------------------------------------------------------------------------------------------


@cluster_of(3)
async def test_a_watch_tells_values_deletions_and_expiries(cluster: Members) -> None:
    a, b, _ = cluster.nodes
    await b.publish({"service/a": "1", "other": "x"})
    watch = a.watch("service/")
    seen: list[tuple[str, str, str | None]] = []

    async def follow() -> None:
        async for change in watch:
            seen.append((change.endpoint, change.key, change.value))  # noqa: PERF401 - read meanwhile

    following = asyncio.create_task(follow())
    await cluster.wait_until(lambda: len(seen) == 1)
    await b.publish({"service/b": "2"}, ttl_seconds=20)
    await a.publish({"service/own": "3"})
    await b.publish({"service/a": None})
    await cluster.wait_until(lambda: len(seen) == 5)
    following.cancel()
    await watch.aclose()
    assert seen[0] == (b.endpoint, "service/a", "1")
    assert set(seen[1:]) == {
        (b.endpoint, "service/b", "2"),
        (a.endpoint, "service/own", "3"),
        (b.endpoint, "service/a", None),
        (b.endpoint, "service/b", None),
    }
    with pytest.raises(PublishError, match="ttl_seconds"):
        await a.publish({"a": "1"}, ttl_seconds=0)


@cluster_of(3)
async def test_a_watch_tells_that_the_values_of_a_member_are_gone_when_it_leaves(cluster: Members) -> None:
    a, b, _ = cluster.nodes
    await b.publish({"role": "worker"})
    watch = a.watch("role")
    assert (await anext(watch)).value == "worker"
    await b.leave()
    told = await anext(watch)
    assert (told.endpoint, told.value) == (b.endpoint, None)


@cluster_of(3)
async def test_a_member_that_cannot_serve_says_so(cluster: Members) -> None:
    a, _, c = cluster.nodes

    def health() -> tuple[bool, str]:
        view = a.member(c.endpoint)
        assert view is not None
        return view.serving, view.status

    c.set_health(serving=False, reason="disk is full")
    await cluster.wait_until(lambda: health() == (False, "NORMAL"), timeout_seconds=1)
    c.set_health(serving=True)
    await cluster.wait_until(lambda: health() == (True, "NORMAL"), timeout_seconds=1)
    await c.drain()
    await cluster.wait_until(lambda: health() == (False, "shutdown"), timeout_seconds=1)


@pytest.mark.parametrize("is_deleted", [False, True])
@cluster_of(3)
async def test_a_member_that_published_all_it_may_can_still_say_that_it_drains(
    cluster: Members, is_deleted: bool
) -> None:
    a, full, _ = cluster.nodes
    with pytest.raises(PublishError, match="application states"):  # noqa: PT012 - the last of many calls
        for n in range(STATES_PER_ENDPOINT_MAX):
            await full.publish({f"job/{n}": "x"})
            if is_deleted:
                await full.publish({f"job/{n}": None})
    full.set_health(serving=False, reason="x" * (VALUE_BYTES_MAX - len("not_serving,")))
    await cluster.converged()
    await cluster.start_node()
    await cluster.converged()
    await full.drain()
    view = a.member(full.endpoint)
    assert view is not None
    assert (view.status, view.get("HEALTH")) == ("shutdown", "not_serving,draining")


# -- publishing while the member ends ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("end", "outcomes"), [("stop", {int}), ("kill", {int, NotRunningError}), ("drain", {int})])
@cluster_of(2)
async def test_waiting_publishes_end_with_their_member(cluster: Members, end: str, outcomes: set[type]) -> None:
    member = cluster.nodes[1]
    calls = publish_at_once(member)
    await asyncio.sleep(0)
    await {"stop": cluster.stop, "kill": cluster.kill, "drain": type(member).drain}[end](member)
    async with asyncio.timeout(10):
        assert kinds(await asyncio.gather(*calls, return_exceptions=True)) == outcomes


@cluster_of(3)
async def test_a_broadcast_does_not_wait_for_gossip_that_was_switched_off(cluster: Members) -> None:
    member = cluster.nodes[1]

    async def tell() -> None:
        while True:
            await member.broadcast("x")

    telling = [asyncio.create_task(tell()) for _ in range(3)]
    await asyncio.sleep(0.5)
    await member.disable_gossip()
    async with asyncio.timeout(10):
        assert kinds(await asyncio.gather(*telling, return_exceptions=True)) == {NotRunningError}


@pytest.mark.parametrize("pause_seconds", [0.0, 0.1, 1.5])
@cluster_of(1)
async def test_a_cancelled_publish_changes_nothing_for_the_others(cluster: Members, pause_seconds: float) -> None:
    (member,) = cluster.nodes
    calls = publish_at_once(member)
    await asyncio.sleep(pause_seconds)
    for call in calls[20:30]:
        call.cancel()
    results = await asyncio.gather(*calls, return_exceptions=True)
    versions = [version for version in results[:20] + results[30:] if isinstance(version, int)]
    assert len(versions) == 30
    assert await member.publish({"after": "1"}) > max(versions)
    with pytest.raises(PublishError):
        await member.publish({})
    assert member._runner._publishes == {}, "nothing is kept for those that gave up"


# -- subscribers ------------------------------------------------------------------------------------------------------


@cluster_of(1)
async def test_a_slow_watch_never_goes_back_in_time(cluster: Members) -> None:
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


@cluster_of(1)
async def test_a_slow_subscriber_is_told_how_much_it_missed(cluster: Members) -> None:
    (member,) = cluster.nodes
    slow = member.events()
    for number in range(EVENT_QUEUE_MAX + 10):
        member.set_health(serving=False, reason=str(number))
    missed, oldest = await anext(slow), await anext(slow)
    assert missed == EventsMissed(10)
    assert isinstance(oldest, StateChanged)
    assert oldest.new.get("HEALTH") == "not_serving,10"


@cluster_of(2)
async def test_a_subscription_ends_with_its_reader(cluster: Members) -> None:
    a, b = cluster.nodes
    others = len(a._runner.subscriptions)
    async for _ in a.events():
        break
    assert len(a._runner.subscriptions) == others
    heard: list[Event] = []

    async def listen() -> None:
        async for event in a.events():
            if isinstance(event, StateChanged):
                heard.append(event)
                return

    asyncio.create_task(listen())  # noqa: RUF006 - nothing but its wait for an event keeps this task
    await asyncio.sleep(1)
    gc.collect()
    await b.publish({"a": "1"})
    await asyncio.sleep(1)
    assert len(heard) == 1
    assert len(a._runner.subscriptions) == others


@cluster_of(2)
async def test_a_user_key_begins_with_a_lower_case_letter(cluster: Members) -> None:
    a, _ = cluster.nodes
    with pytest.raises((PublishError, LifecycleError), match="STATUS"):
        await a.publish({"STATUS": "NORMAL"})
