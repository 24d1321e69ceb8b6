"""Whole gossipers: first over gRPC on loopback, then what clocks and disks can do to a start, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossiper import (
    AsyncGossiper,
    EndpointAlive,
    EndpointDead,
    EndpointJoined,
    EndpointRestarted,
    Event,
    GossipConfig,
    JoinError,
    LocalStateError,
    NotRunningError,
    PublishError,
    StateChanged,
    metrics,
)
from gossiper.core.effects import SeedsChanged
from gossiper.member.persistence import MemberFiles
from gossiper.member.subscriptions import Subscription
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import START_WALL_SECONDS, VirtualClock, run

DEADLINE_SECONDS = 30.0
FUTURE = int(START_WALL_SECONDS) + 3600

Start = Callable[..., Awaitable[AsyncGossiper]]


async def until(what: str, condition: Callable[[], bool]) -> None:
    """Wait for a condition, not for a time."""
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not condition():
                await asyncio.sleep(0.02)
    except TimeoutError:
        pytest.fail(f"did not happen within {DEADLINE_SECONDS} s: {what}")


def sees(g: AsyncGossiper, endpoint: str, liveness: str) -> bool:
    view = g.member(endpoint)
    return view is not None and view.liveness.value == liveness


async def collect(events: Subscription, last: Callable[[Event], bool]) -> list[Event]:
    seen: list[Event] = []
    async with asyncio.timeout(DEADLINE_SECONDS):
        async for event in events:
            seen.append(event)
            if last(event):
                events.close()
                break
    return seen


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    """Start gossipers over gRPC; all are stopped at the end, and none may have had an internal error."""
    started: list[AsyncGossiper] = []

    async def begin(**changes: Any) -> AsyncGossiper:
        g = AsyncGossiper(replace(GossipConfig.local(), **changes))
        await g.start()
        started.append(g)
        return g

    yield begin
    for g in reversed(started):
        await g.stop()
        assert g.metrics.value("gossiper_internal_errors_total") == 0


async def test_join_publish_leave_over_grpc(start: Start) -> None:
    seed = await start()
    second = await start(seeds=(seed.endpoint,))
    third = await start(seeds=(seed.endpoint,), states=(("role", "reader"),))
    everybody = (seed, second, third)
    await until("all see all alive", lambda: all(sees(a, b.endpoint, "alive") for a in everybody for b in everybody))

    def role() -> str | None:
        view = second.member(third.endpoint)
        return None if view is None else view.get("role")

    assert role() == "reader"
    version = await third.publish({"role": "writer", "zone": "x"})
    await until("the value arrives", lambda: role() == "writer")
    arrived = second.member(third.endpoint)
    assert arrived is not None
    assert arrived.states["zone"].version == arrived.states["role"].version == version

    events = second.events()
    await third.stop()
    seen = await collect(events, lambda event: isinstance(event, EndpointDead))
    assert [type(event) for event in seen[:4]] == [EndpointJoined, EndpointAlive, EndpointJoined, EndpointAlive]
    dead = seen[-1]
    assert isinstance(dead, EndpointDead)
    assert (dead.endpoint, dead.reason) == (third.endpoint, "shutdown")


async def test_restart_takes_a_greater_generation_and_keeps_the_host_id(start: Start, tmp_path: Path) -> None:
    seed = await start()
    first = await start(seeds=(seed.endpoint,), data_dir=tmp_path)
    assert str(first.generation) in (tmp_path / "gossip.identity").read_text(), "before any peer hears of it"
    with pytest.raises(LocalStateError, match=str(tmp_path)):
        await start(data_dir=tmp_path)
    await until("joined", lambda: sees(seed, first.endpoint, "alive"))
    events = seed.events()
    await first.stop()
    again = await start(listen=first.endpoint, seeds=(seed.endpoint,), data_dir=tmp_path)
    assert again.generation > first.generation == again.previous_generation
    assert again.host_id == first.host_id
    seen = await collect(
        events, lambda event: isinstance(event, EndpointAlive) and event.new.generation == again.generation
    )
    kinds = [type(event) for event in seen if not isinstance(event, StateChanged)]
    assert kinds[-3:] == [EndpointDead, EndpointRestarted, EndpointAlive]


async def test_another_cluster_is_refused_and_logged_once(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    seed = await start()
    with pytest.raises(JoinError, match=r"this is cluster 'test', not 'other'"):
        await start(cluster_name="other", seeds=(seed.endpoint,))
    stranger = await start(cluster_name="other")
    stranger._loop.call(stranger._runner.dispatch, SeedsChanged((seed.endpoint,)))
    refused = "gossiper_refused_total"
    await until("several are refused", lambda: seed.metrics.value(refused, reason="cluster_mismatch") >= 5)
    assert [view.endpoint for view in seed.members()] == [seed.endpoint]
    assert [view.endpoint for view in stranger.members()] == [stranger.endpoint]
    lines = [record.getMessage() for record in caplog.records if "cluster" in record.getMessage()]
    assert 1 <= len(lines) <= 2, f"one line at each side at most, not one per round: {lines}"


async def test_a_stopped_gossiper_stays_stopped(start: Start) -> None:
    g = await start()
    with pytest.raises(PublishError, match="gossiper itself"):
        await g.publish({"STATUS": "NORMAL"})
    await asyncio.gather(g.stop(), g.stop())
    with pytest.raises(LocalStateError, match="already been started"):
        await g.start()
    assert [event async for event in g.events()] == []
    for stopped in (g, AsyncGossiper(GossipConfig.local())):
        with pytest.raises(NotRunningError):
            await stopped.publish({"a": "1"})


async def test_an_application_that_is_cancelled_stops_its_gossiper() -> None:
    entered = asyncio.Event()
    inside: list[AsyncGossiper] = []

    async def application() -> None:
        async with AsyncGossiper(GossipConfig.local()) as g:
            inside.append(g)
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(application())
    await entered.wait()
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    assert inside[0].info().gossip_active is False
    assert [t for t in asyncio.all_tasks() if "gossip" in t.get_name() or "send" in t.get_name()] == []


# -- clocks and disks, in virtual time ---------------------------------------------------------------------------------


def ran_at(directory: Path, generation: int) -> Path:
    """A directory in which a node has run."""
    with MemberFiles(directory) as files:
        files.store_generation(generation)
    return directory


def test_a_node_whose_clock_went_back_or_whose_disk_was_lost_outruns_its_past(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            one = await cluster.start_node()
            two = await cluster.start_node(data_dir=ran_at(tmp_path / "a", FUTURE), host_id=None)
            assert two.generation == FUTURE + 2
            await cluster.converged()
            await cluster.stop(two)
            lost: dict[str, Any] = {"data_dir": tmp_path / "lost", "host_id": two.host_id}
            again = await cluster.start_node(two.endpoint, **lost)
            await cluster.converged()
            assert again.generation > two.generation
            assert one.is_alive(again.endpoint)

    run(scenario())


def test_a_generation_that_could_not_be_written_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemberFiles.store_generation
    full = False

    def store_unless_full(self: MemberFiles, generation: int, host_id: str | None = None) -> None:
        if full:
            raise LocalStateError("no space left on device")
        store(self, generation, host_id)

    monkeypatch.setattr(MemberFiles, "store_generation", store_unless_full)

    async def scenario() -> None:
        nonlocal full
        async with MemoryCluster() as cluster:
            one = await cluster.start_node()
            two = await cluster.start_node(data_dir=ran_at(tmp_path / "a", FUTURE), host_id=None)
            await cluster.converged()
            await cluster.stop(two)
            # Its directory was lost, and it asks no node that knows it before it begins.
            lost: dict[str, Any] = {"data_dir": tmp_path / "lost", "host_id": two.host_id, "seeds": ()}
            again = await cluster.start_node(two.endpoint, **lost)
            full = True
            again._runner.dispatch(SeedsChanged((one.endpoint,)))
            failures = "gossiper_generations_not_persisted_total"
            await cluster.wait_until(lambda: again.metrics.value(failures) >= 2)
            assert again.generation < FUTURE
            full = False
            await cluster.wait_until(lambda: one.is_alive(again.endpoint))
            assert again.generation > FUTURE

    run(scenario())
    assert "no space left on device. Peers ignore this node until it is written" in caplog.text


def test_a_start_with_a_wrong_clock(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def clock(ahead_seconds: float) -> Any:
        clock = VirtualClock()
        clock.jump_wall(ahead_seconds)
        return clock.now

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            one = await cluster.start_node()
            with pytest.raises(JoinError, match=f"the clock of this node is 172800 s .*{one.endpoint}"):
                await cluster.start_node(clock=clock(2 * 86_400.0))
            await cluster.start_node(clock=clock(300.0))
            await cluster.converged()
            ahead = ran_at(tmp_path / "ahead", int(START_WALL_SECONDS) + 3 * 86_400)
            with pytest.raises(LocalStateError, match=r"3\.0 days ahead of .*`gossiper generation reset`"):
                await cluster.start_node(data_dir=ahead, host_id=None)
            alone = await cluster.start_node(data_dir=ahead, host_id=None, seeds=())
            assert alone.generation > START_WALL_SECONDS + 86_400, "no node is there that would refuse it"

    run(scenario())
    assert "the clock of this node is 300 s ahead of the clocks of 1 nodes that answered" in caplog.text


def test_every_metric_is_described() -> None:
    package = Path(str(metrics.__file__)).parent
    sources = "".join(path.read_text() for path in package.rglob("*.py") if path.name != "metrics.py")
    described = {name.partition("{")[0] for name in metrics.TEXTS}
    counted = set(re.findall(r'"(gossiper_\w+)"', sources))
    assert sorted(counted | {"gossiper_messages_total", "gossiper_message_bytes_total"}) == sorted(described)
