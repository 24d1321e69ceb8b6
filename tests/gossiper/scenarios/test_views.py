"""Scenarios in which the ways to look at a member must agree with each other and with what happened to it."""

import asyncio

import pytest

from gossiper import AsyncGossiper, EndpointForgotten, EndpointJoined, Status
from gossiper.testing import MemoryCluster, VirtualClock, run

DETECTORS = pytest.mark.parametrize("failure_detection", ["monitors", "heartbeats"])
NEW_ENDPOINT = "10.0.0.9:7000"


async def start_nodes(cluster: MemoryCluster, count: int) -> list[AsyncGossiper]:
    nodes = [await cluster.start_node() for _ in range(count)]
    await cluster.converged()
    return nodes


@pytest.mark.slow
@DETECTORS
@pytest.mark.parametrize(("join_seconds", "is_killed"), [(20, True), (6, True), (20, False)])
def test_newcomers_do_not_bring_back_a_forgotten_member(
    failure_detection: str, join_seconds: int, *, is_killed: bool
) -> None:
    async def scenario() -> None:
        async with MemoryCluster(forget_seconds=60, failure_detection=failure_detection) as cluster:
            observer, dead = await start_nodes(cluster, 2)
            await (cluster.kill(dead) if is_killed else cluster.stop(dead))
            events, kinds = observer.events(), []

            async def record() -> None:
                async for event in events:
                    if isinstance(event, EndpointJoined | EndpointForgotten) and event.endpoint == dead.endpoint:
                        kinds.append(type(event))  # noqa: PERF401 - the loop is cancelled

            recorder = asyncio.create_task(record())
            for number in range(180 // join_seconds):
                await asyncio.sleep(join_seconds - 2)
                await cluster.start_node(f"10.0.1.{number + 1}:7000")
                await asyncio.sleep(2)
                if number:
                    previous = cluster.node(f"10.0.1.{number}:7000")
                    await previous.leave()
                    await cluster.stop(previous)
            recorder.cancel()
            assert kinds[kinds.index(EndpointForgotten) :] == [EndpointForgotten]
            assert not any(node.member(dead.endpoint) for node in cluster.nodes)

    run(scenario())


@pytest.mark.slow
@DETECTORS
@pytest.mark.parametrize("offset_seconds", [-7200, 7200])
def test_member_whose_clock_is_off_by_more_than_forget_seconds_joins(
    failure_detection: str, offset_seconds: int
) -> None:
    async def scenario() -> None:
        async with MemoryCluster(forget_seconds=60, failure_detection=failure_detection) as cluster:
            await start_nodes(cluster, 12)
            clock = VirtualClock()
            clock.jump_wall(offset_seconds)
            await cluster.start_node(clock=clock.now)
            await cluster.converged(timeout_seconds=10)
            await cluster.start_node()
            await cluster.converged(timeout_seconds=10)

    run(scenario())


def test_member_serves_from_the_end_of_boot_until_it_has_left() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            observer = await cluster.start_node()
            node = await cluster.start_node(initial_status="BOOT")
            await cluster.converged()
            assert [member.endpoint for member in observer.members(serving=False)] == [node.endpoint]
            assert "BOOT" in node.not_ready_reason()
            for status in (Status.NORMAL, Status.LEAVING):
                node.set_status(status)
                await cluster.converged()
                assert len(observer.members(serving=True)) == 2
                assert not node.not_ready_reason()

    run(scenario())


def test_host_id_is_explained_at_its_latest_address() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            observer, _, node = await start_nodes(cluster, 3)
            await cluster.stop(node)
            await cluster.restart(node, listen=NEW_ENDPOINT)
            await cluster.converged()
            assert (await observer.explain(node.host_id)).endpoint == NEW_ENDPOINT

    run(scenario())


def test_dead_member_is_explained_by_its_host_id_until_its_address_is_reused() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            observer, _, dead = await start_nodes(cluster, 3)
            await cluster.kill(dead)
            await cluster.wait_until(lambda: not observer.is_alive(dead.endpoint))
            await cluster.converged()
            for name in (dead.host_id, dead.host_id[:-1]):
                explanation = await observer.explain(name)
                assert explanation.endpoint == dead.endpoint
            await cluster.start_node(dead.endpoint, data_dir=None, host_id="11111111-1111-4111-8111-111111111111")
            await cluster.converged()
            with pytest.raises(ValueError, match=dead.endpoint):
                await observer.explain(dead.host_id)

    run(scenario())
