"""Faults of real networks: a single bridge, firewalls, a late sidecar proxy, and a node with different settings."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random
from typing import Any

import pytest
from members import Members, cluster_of
from relays import Relay, are_all_alive, create_member, wait_until

from gossiper import AsyncGossiper, EndpointDead, GossipConfig, JoinError, Tenure
from gossiper.testing import VirtualClock, run
from gossiper.transport.memory import MemoryTransport
from gossiper_tools.kvstore.devcluster.children import reserve_port

NEWCOMER = "127.0.0.9:7000"
ROLE = "worker"
MODES = pytest.mark.parametrize("mode", ["monitors", "heartbeats"])


async def start_members(cluster: Members, count: int, **settings: Any) -> list[AsyncGossiper]:
    """Start ``count`` members on separate hosts, and wait until they have converged."""
    members = [await cluster.start_node(f"127.0.1.{number + 1}:7000", **settings) for number in range(count)]
    await cluster.converged()
    return members


def create_newcomer(cluster: Members, *seeds: str, **settings: Any) -> AsyncGossiper:
    """Create a member that a test can inspect while it is still starting."""
    config = GossipConfig(cluster_name="test", listen=NEWCOMER, seeds=seeds, random_seed=0, **settings)
    return AsyncGossiper(config, transport=MemoryTransport(cluster.network, NEWCOMER), clock=VirtualClock().now)


def list_not_ready(*members: AsyncGossiper) -> list[str]:
    return [f"{member.endpoint}: {reason}" for member in members if (reason := member.not_ready_reason())]


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


# -- a single bridge --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "bridge_index", "seconds"),
    [
        (12, 0, 15),
        (24, 11, 60),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in ((24, 0, 60), (24, 23, 60), (49, 30, 15))),
    ],
)
@pytest.mark.timeout(400)
def test_halves_that_are_joined_by_one_member_convict_nobody(size: int, bridge_index: int, seconds: int) -> None:
    """The bridge is the seed, the newest member or any other. Its index also chooses the halves."""

    async def scenario() -> None:
        async with Members(seed=bridge_index) as cluster:
            members = await start_members(cluster, size)
            others = [member for member in members if member is not members[bridge_index]]
            Random(bridge_index).shuffle(others)
            left, right = others[: size // 2], others[size // 2 :]
            cluster.split(left, right)
            await asyncio.sleep(seconds)
            convictions = [
                (observer.endpoint, member.endpoint)
                for observer in members
                for member in members
                if "dead: convicted" in cluster.get_events(observer, member)
            ]
            assert convictions == []
            await left[0].publish({"side": "left"})
            await right[0].publish({"side": "right"})
            await cluster.converged()
        cluster.check()

    run(scenario())


# -- readiness --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@cluster_of(0)
async def test_convicted_member_is_not_ready_until_it_is_readmitted(cluster: Members) -> None:
    *others, convicted = await start_members(cluster, 4)
    await cluster.wait_until(lambda: not list_not_ready(*cluster.nodes))
    cluster.block_calls_to(convicted.endpoint)
    await cluster.wait_for_view(convicted, "down")
    await cluster.wait_until(lambda: bool(convicted.not_ready_reason()), 20)
    for _ in range(30):
        assert convicted.not_ready_reason()
        assert list_not_ready(*others) == []
        await asyncio.sleep(1)
    await cluster.heal()
    await cluster.wait_until(lambda: not list_not_ready(*cluster.nodes), 20)


@cluster_of(0)
async def test_new_member_is_not_ready_until_a_peer_can_reach_it(cluster: Members) -> None:
    members = await start_members(cluster, 3)
    cluster.block_calls_to(NEWCOMER)
    newcomer = create_newcomer(cluster, members[0].endpoint)
    start = asyncio.create_task(newcomer.start())
    try:
        for _ in range(40):
            await asyncio.sleep(0.5)
            assert newcomer.not_ready_reason()
        assert list_not_ready(*members) == []
        cluster.network.faults = None
        await cluster.wait_until(lambda: not newcomer.not_ready_reason())
    finally:
        await start
        await newcomer.abort()


@MODES
@pytest.mark.parametrize("ending", ["stop", "crash", "power failure"])
@cluster_of(0)
async def test_last_member_stays_ready(cluster: Members, mode: str, ending: str) -> None:
    *others, last = await start_members(cluster, 3, failure_detection=mode)
    await cluster.wait_until(lambda: not list_not_ready(last))
    for member in others:
        await (cluster.stop(member) if ending == "stop" else cluster.kill(member))
        cluster.network.kill(member.endpoint, host=ending == "power failure")
    await cluster.assert_no_differences(lambda: list_not_ready(last), 60)
    assert [view.endpoint for view in last.members(alive=True)] == [last.endpoint]


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("minority_size", [1, 2])
@cluster_of(0)
async def test_all_members_are_ready_after_partition_heals(cluster: Members, mode: str, minority_size: int) -> None:
    members = await start_members(cluster, 5, failure_detection=mode)
    minority, majority = members[:minority_size], members[minority_size:]
    await cluster.wait_until(lambda: not list_not_ready(*members))
    cluster.split(minority, majority)
    await cluster.assert_no_differences(lambda: list_not_ready(*majority), 40)
    for member in minority:
        await cluster.wait_for_view(member, "down", by=majority)
    await cluster.heal()
    await cluster.wait_until(lambda: not list_not_ready(*members), 20)
    await cluster.assert_no_differences(lambda: list_not_ready(*members), 15)


# -- startup ----------------------------------------------------------------------------------------------------------


@cluster_of(0)
async def test_seed_whose_connections_are_refused_at_first_warns_and_does_not_lead(
    cluster: Members, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A pod starts before its sidecar proxy, so its own host refuses its connections to a running cluster."""
    members = await start_members(cluster, 3, metadata={"role": ROLE})
    await cluster.wait_until(lambda: members[0].leader(ROLE) is not None)
    tenures: list[Tenure] = []

    async def lead(tenure: Tenure) -> None:
        tenures.append(tenure)

    def refuse_newcomer(call: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def call_or_refuse(source: str, target: str, *args: Any, **options: Any) -> Any:
            if source == NEWCOMER and target != NEWCOMER:
                raise ConnectionRefusedError(target)
            return await call(source, target, *args, **options)

        return call_or_refuse

    newcomer = create_newcomer(cluster, NEWCOMER, *(member.endpoint for member in members))
    newcomer.run_while_leader(ROLE, lead)
    caplog.clear()
    with monkeypatch.context() as patch:
        for name in ("call", "subscribe"):
            patch.setattr(cluster.network, name, refuse_newcomer(getattr(cluster.network, name)))
        start = asyncio.create_task(newcomer.start())
        await asyncio.sleep(15)
    try:
        assert tenures == []
        assert any("refuse" in warning for warning in list_warnings(caplog))
        await start
        await cluster.converged(newcomer, *members)
        await cluster.wait_until(lambda: newcomer.leader(ROLE) is not None)
        assert tenures == [], "the established leader should stay"
    finally:
        await start
        await newcomer.abort()


@pytest.mark.parametrize(("mode", "other_mode"), [("monitors", "heartbeats"), ("heartbeats", "monitors")])
@pytest.mark.parametrize("is_seed", [False, True])
@cluster_of(0)
async def test_node_with_other_failure_detection_cannot_join(
    cluster: Members, mode: str, other_mode: str, is_seed: bool
) -> None:
    members = await start_members(cluster, 2, failure_detection=mode)
    seeds = (members[0].endpoint, NEWCOMER) if is_seed else (members[0].endpoint,)
    with pytest.raises(JoinError, match="failure_detection"):
        await cluster.start_node(NEWCOMER, seeds=seeds, failure_detection=other_mode)
    await cluster.assert_view_stays(NEWCOMER, "missing", seconds=5)


@pytest.mark.parametrize("settings", [{}, {"data_dir": None, "host_id": None}], ids=["data_dir", "no data_dir"])
@cluster_of(0)
async def test_script_that_runs_repeatedly_within_a_second_does_not_warn_about_the_clock(
    cluster: Members, settings: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    await start_members(cluster, 2)
    for _ in range(5):
        await cluster.stop(await cluster.start_node(NEWCOMER, **settings))
        await asyncio.sleep(0.1)
    assert [warning for warning in list_warnings(caplog) if "clock" in warning] == []


# -- a firewall that forgets its connections --------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
async def test_firewall_that_forgets_its_connections_causes_no_conviction(size: int) -> None:
    """Existing connections go silent without a reset, but new ones work, so every member is reachable throughout."""
    members: list[AsyncGossiper] = []
    relays: list[Relay] = []
    deaths: list[EndpointDead] = []

    def record_death(event: object) -> None:
        if isinstance(event, EndpointDead):
            deaths.append(event)

    async def exchange_values(value: str) -> None:
        for member in members:
            await member.publish({"attempt": value})
        await wait_until(lambda: all(len(member.members(where={"attempt": value})) == size for member in members))

    async with AsyncExitStack() as stack:
        for _ in range(size):
            port = stack.enter_context(reserve_port())
            relays.append(Relay(port))
            member = create_member(
                port,
                advertise=await relays[-1].serve(stack),
                seeds=tuple(known.endpoint for known in members),
                interval_seconds=1.0,
                acceptable_pause_seconds=3.0,
                rpc_timeout_seconds=None,
            )
            stack.push_async_callback(member.abort)
            await member.start()
            members.append(member)
        await wait_until(lambda: are_all_alive(*members))
        await exchange_values("first")
        for member in members:
            member.on_event(record_death)
        for attempt in range(3):
            for relay in relays:
                relay.forget_connections()
            await asyncio.sleep(8)  # A silent member is convicted after 4.3 s.
            await exchange_values(str(attempt))
            assert deaths == []
