"""The cost of a member does not grow with the cluster, and failures of many members or of one network are survived."""

import asyncio
from collections import Counter
from random import Random

import pytest
from effort import in_soak
from members import Members, cluster_of, delay_by

from gossiper import AsyncGossiper, LifecycleError, UserEvent
from gossiper.core.detection.monitors import Monitors
from gossiper.testing import Crossing, Fault, FaultKind, VirtualClock

pytestmark = pytest.mark.slow

DROP = Fault(FaultKind.DROP)


def now() -> float:
    return asyncio.get_running_loop().time()


async def start_together(cluster: Members, size: int, **config: object) -> list[AsyncGossiper]:
    """Start ``size`` members from one seed within a second, and wait until all know all."""

    async def start(number: int) -> AsyncGossiper:
        await asyncio.sleep(number / size)
        return await cluster.start_node(**config)

    members = [await start(0), *await asyncio.gather(*map(start, range(1, size)))]
    await cluster.wait_until(lambda: all(len(node._runner.engine.state.peers.live) == size - 1 for node in members))
    return members


def count_requests(cluster: Members) -> Counter[str]:
    """Return a counter of the requests from now on, by kind. Pushed heartbeats are counted too."""
    counts = Counter[str]()

    def count(message: Crossing) -> Fault:
        counts[message.method if message.is_request else "heartbeat"] += message.is_request or message.method == "watch"
        return delay_by(0.002)

    cluster.network.faults = count
    return counts


def list_convicted(cluster: Members, members: list[AsyncGossiper]) -> set[str]:
    """Return those of ``members`` that another of them has ever reported as down."""
    return {
        subject.endpoint
        for observer in members
        for subject in members
        if "dead: convicted" in cluster.get_events(observer, subject)
    }


async def kill_all(cluster: Members) -> None:
    for member in cluster.nodes:
        await cluster.kill(member)


@cluster_of(0, data_dir=None)
async def test_cold_start_and_idle_traffic_are_bounded_per_member(cluster: Members) -> None:
    size, counts = 60, count_requests(cluster)
    members = await start_together(cluster, size)
    assert counts.total() <= 30 * size
    assert len(cluster.network.connections) <= 10 * size
    await asyncio.sleep(15)
    counts = count_requests(cluster)
    await asyncio.sleep(15)
    assert set(+counts) == {"syn", "watch", "heartbeat"}
    assert counts["syn"] <= size
    assert counts["heartbeat"] == 16 * size
    connections = Counter(endpoint for link in cluster.network.connections for endpoint in link)
    assert max(connections.values()) <= 16
    await members[7].publish({"color": "red"})
    await cluster.wait_until(lambda: all(len(node.members(where={"color": "red"})) == 1 for node in members), 0.3)
    await kill_all(cluster)


@pytest.mark.parametrize(("lost_count", "seconds_max"), [(1, 5.5), (32, 60), *in_soak((20, 15))])
@cluster_of(0, data_dir=None)
async def test_members_that_vanish_together_are_convicted_and_no_others(
    cluster: Members, lost_count: int, seconds_max: float
) -> None:
    members = await start_together(cluster, 40)
    await asyncio.sleep(8)
    Random(lost_count).shuffle(members)
    lost, survivors = members[:lost_count], members[lost_count:]
    for member in lost:
        await cluster.kill(member)
        cluster.network.kill(member.endpoint, host=True)
    await cluster.wait_until(
        lambda: not any(node.is_alive(member.endpoint) for node in survivors for member in lost), seconds_max
    )
    await asyncio.sleep(5)
    assert list_convicted(cluster, survivors) == set()
    await kill_all(cluster)


@cluster_of(0, data_dir=None, interval_seconds=1.0)
async def test_single_newcomer_watches_its_successor_without_waiting_for_its_polls(cluster: Members) -> None:
    await start_together(cluster, 20)
    await asyncio.sleep(61)
    newcomer = await cluster.start_node()
    await asyncio.sleep(0.2)
    assert newcomer._runner.engine.catch_up.peer is not None
    detection = newcomer._runner.engine.detection
    assert isinstance(detection, Monitors)
    assert detection._timeouts.watch is not None
    await kill_all(cluster)


@pytest.mark.parametrize(
    ("uptime_seconds", "clock_offset_seconds", "turns_to_others"),
    [(5, 0, False), (5, -30, False), (70, 0, True), (70, -600, True)],
)
@cluster_of(3)
async def test_newcomer_whose_seed_falls_silent_turns_only_to_established_members_early(
    cluster: Members, uptime_seconds: float, clock_offset_seconds: float, turns_to_others: bool
) -> None:
    seed, other, _ = cluster.nodes
    endpoint, replies = "10.0.0.9:7000", iter([delay_by(0.002)])
    await asyncio.sleep(uptime_seconds)
    cluster.network.faults = lambda message: (
        next(replies, DROP) if (message.origin, message.destination) == (endpoint, seed.endpoint) else delay_by(0.002)
    )
    clock = VirtualClock(offset_seconds=clock_offset_seconds)
    await cluster.start_node(endpoint, seeds=(seed.endpoint,), clock=clock.now)
    await asyncio.sleep(13)
    assert other.is_alive(endpoint) == turns_to_others
    await cluster.wait_until(lambda: other.is_alive(endpoint), 22)


@pytest.mark.parametrize(
    ("minority_size", "direction"),
    [
        (1, "in"),
        (1, "out"),
        (1, "both"),
        (4, "both"),
        *(pytest.param(4, way, marks=pytest.mark.soak) for way in ("in", "out")),
    ],
)
@cluster_of(0, data_dir=None)
async def test_convictions_from_across_a_partition_do_not_take_effect(
    cluster: Members, minority_size: int, direction: str
) -> None:
    members = await start_together(cluster, 16)
    minority, majority = members[-minority_size:], members[:-minority_size]
    for inside in minority:
        for outside in majority:
            link = (outside.endpoint, inside.endpoint) if direction == "in" else (inside.endpoint, outside.endpoint)
            cluster.network.cut(*link, both=direction == "both")
    await asyncio.sleep(45)
    assert not any(node.is_alive(member.endpoint) for node in majority for member in minority)
    await cluster.heal()
    await asyncio.sleep(10)
    assert list_convicted(cluster, majority) == set()
    await kill_all(cluster)


@cluster_of(8, metadata={"role": "cron"})
async def test_member_that_takes_no_calls_neither_owns_nor_leads(cluster: Members) -> None:
    await cluster.wait_until(lambda: all(node.leader("cron") for node in cluster.nodes))
    (leader,) = (node for node in cluster.nodes if (view := node.leader("cron")) and view.is_local)
    others = [node for node in cluster.nodes if node is not leader]
    cluster.block_calls_to(leader.endpoint)
    await cluster.wait_for_view(leader, "down", within_seconds=40)
    await asyncio.sleep(20)
    for node in cluster.nodes:
        assert (new_leader := node.leader("cron")) is not None
        assert new_leader.endpoint != leader.endpoint
        assert {owner.endpoint for owner in node.owners("key", 8)} == {other.endpoint for other in others}
    assert list_convicted(cluster, others) == set()
    await cluster.heal()
    await cluster.wait_until(lambda: all(len(node.owners("key", 8)) == 8 for node in cluster.nodes))


@cluster_of(5)
async def test_member_that_restarts_behind_a_firewall_owns_no_keys(cluster: Members) -> None:
    *others, member = cluster.nodes
    await cluster.kill(member)
    cluster.block_calls_to(member.endpoint)
    member = await cluster.restart(member)
    await asyncio.sleep(15)
    for node in (*others, member):
        assert {owner.endpoint for owner in node.owners("key", 5)} == {other.endpoint for other in others}


@cluster_of(5)
async def test_flapping_member_is_readmitted_more_and_more_slowly(cluster: Members) -> None:
    *others, member = cluster.nodes
    delays = []
    for rest_seconds in (0, 0, 0, 620, 0):
        cluster.split([member], others)
        await cluster.wait_for_view(member, "down")
        cluster.network.heal_all()
        healed_at = now()
        await cluster.wait_for_view(member, "alive", within_seconds=200)
        delays.append(now() - healed_at)
        await cluster.converged(timeout_seconds=200)
        await asyncio.sleep(rest_seconds)
    assert delays == pytest.approx([2, 10, 34, 122, 2], abs=4)
    assert list_convicted(cluster, others) == set()


@cluster_of(6)
async def test_members_that_flap_together_cannot_vouch_for_each_other(cluster: Members) -> None:
    *others, first, second = cluster.nodes
    down_seconds: list[float] = []
    for _ in range(4):
        cluster.split([first, second], others)
        await cluster.wait_for_view(first, "down", by=others)
        await cluster.wait_for_view(second, "down", by=others)
        down_at = now()
        await asyncio.sleep(15)  # A shorter cut that recurs is an expected pause, which has no probation.
        cluster.network.heal_all()
        if len(down_seconds) == 3:
            break
        await cluster.converged(timeout_seconds=200)
        down_seconds.append(now() - down_at)
    assert down_seconds == pytest.approx([17, 25, 49], abs=4)
    await asyncio.sleep(15)
    for node in (first, second):
        assert node.endpoint not in {owner.endpoint for owner in node.owners("key", 6)}
    with pytest.raises(LifecycleError, match="running"):
        others[0].remove(first.host_id)
    await cluster.kill(first)
    await cluster.wait_for_view(first, "down", within_seconds=3)
    await cluster.assert_view_stays(first, "down", seconds=130)
    await cluster.converged()
    assert list_convicted(cluster, others) == set()


@cluster_of(5, metadata={"role": "cron"})
async def test_probation_ends_when_the_majority_that_imposed_it_has_died(cluster: Members) -> None:
    *others, first, second = cluster.nodes
    for healed_seconds in (10, 4):
        cluster.split([first, second], others)
        await asyncio.sleep(14)
        cluster.network.heal_all()
        await asyncio.sleep(healed_seconds)
    for member in others:
        await cluster.kill(member)
    await asyncio.sleep(30)
    assert sorted(bool((leader := node.leader("cron")) and leader.is_local) for node in (first, second)) == [
        False,
        True,
    ]
    assert [len(node.owners("key", 2)) for node in (first, second)] == [2, 2]


@cluster_of(2)
async def test_two_sides_without_a_majority_put_nobody_on_probation(cluster: Members) -> None:
    for _ in range(4):
        cluster.split(cluster.nodes[:1], cluster.nodes[1:])
        await asyncio.sleep(14)
        cluster.network.heal_all()
        await cluster.converged(timeout_seconds=6)


@cluster_of(9)
async def test_nobody_is_convicted_while_one_member_reaches_both_sides(cluster: Members) -> None:
    cluster.split(cluster.nodes[1:5], cluster.nodes[5:])
    await asyncio.sleep(90)
    assert list_convicted(cluster, list(cluster.nodes)) == set()
    await cluster.heal()


@cluster_of(0, data_dir=None)
async def test_broadcast_reaches_a_member_whose_predecessors_have_all_failed(cluster: Members) -> None:
    members = await start_together(cluster, 30)
    await asyncio.sleep(5)
    receiver = members[-1]
    predecessors = [node for node in members if receiver.endpoint in node._runner.engine.state.overlay.neighbors]
    sender = next(node for node in members if node not in predecessors)
    for member in predecessors:
        await cluster.kill(member)
        cluster.network.kill(member.endpoint, host=True)
    for number in range(10):
        await sender.broadcast(f"event{number}")
        await asyncio.sleep(0.05)
    await cluster.wait_until(lambda: sum(isinstance(event, UserEvent) for event in cluster._events[receiver]) == 10, 15)
    await kill_all(cluster)


@cluster_of(3)
async def test_newcomer_does_not_cut_a_probation_short(cluster: Members) -> None:
    *others, member = cluster.nodes
    for _ in range(3):
        await cluster.converged()
        cluster.block_calls_to(member.endpoint)
        await cluster.wait_for_view(member, "down")
        cluster.network.faults = None
    await cluster.start_node()
    await asyncio.sleep(1)
    await cluster.assert_view_stays(member, "down", by=others, seconds=25)


@cluster_of(6)
async def test_slow_calls_count_as_overload_although_timers_are_punctual(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    """On a starved machine, the delays of the many threads behind one call add up to more than its deadline."""
    rng, started_at = Random(1), now()
    cluster.network.faults = lambda _: delay_by(rng.uniform(0.5, 1.5) * min(2.0, 0.3 + (now() - started_at) / 10))
    await cluster.nodes[0].publish({"color": "red"})
    await asyncio.sleep(90)
    await cluster.heal()
    assert list_convicted(cluster, list(cluster.nodes)) == set()
    assert "overloaded" in caplog.text
    assert "MTU" not in caplog.text


@cluster_of(0, data_dir=None)
async def test_live_member_is_not_assassinated_while_its_heartbeats_spread_slowly(
    cluster: Members,
) -> None:
    seed, *members = await start_together(cluster, 10)
    await asyncio.sleep(10)
    successor = seed._runner.engine.state.overlay.find_successor()
    assert successor is not None
    target = next(node for node in members if node.endpoint != successor.endpoint)
    endpoints = {node.endpoint for node in cluster.nodes}
    # Only streams and probes pass between the members, so the seed receives no new heartbeat of the target.
    cluster.network.faults = lambda message: (
        DROP
        if message.method in {"syn", "echo_request"}
        and {message.origin, message.destination} <= endpoints
        and (message.method == "syn" or {message.origin, message.destination} == {seed.endpoint, target.endpoint})
        else None
    )
    await asyncio.sleep(11)
    with pytest.raises(LifecycleError, match="alive"):
        seed.assassinate(target.endpoint)
    await kill_all(cluster)
