"""Large states on slow links, and keys that are published and deleted without end."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import cache

import members
import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, JoinError
from gossiper.v1 import gossip_pb2
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

NEWCOMER = "10.0.0.9:7000"
#: 256 kbit/s. A deadline of 2 s has room for a third of one member's routes.
SLOW_BYTES_PER_SECOND = 32_000


@pytest.fixture(params=[False, True], ids=["plain", "signed"])
def _with_and_without_tls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "WITH_TLS", request.param)


both_modes = pytest.mark.usefixtures("_with_and_without_tls")


@cache
def build_routes(tag: str) -> dict[str, str]:
    """Return 200 kB of values in which no piece equals another."""
    return {f"routes{n}": "".join(f"{tag}{n}.{i}é" for i in range(2500))[:13_500] for n in range(13)}


def get_values(observer: AsyncGossiper, subject: AsyncGossiper, prefix: str) -> Mapping[str, str]:
    """Return the values of ``subject`` that ``observer`` sees under ``prefix``."""
    view = observer.member(subject.endpoint)
    return {} if view is None else {key: value for key, value in view.metadata.items() if key.startswith(prefix)}


def assert_nothing_was_rejected(cluster: Members) -> None:
    """Assert that no member saw an invalid signature or a message beyond the limits."""
    for member in cluster.nodes:
        assert "gossiper_refused" not in "".join(
            sample.name
            for sample in member.metrics.samples()
            if sample.value and ("reason", "not_running") not in sample.labels
        )


# -- slow links -------------------------------------------------------------------------------------------------------


@both_modes
@pytest.mark.parametrize(("bytes_per_second", "seconds_max"), [(125_000, 15), (32_000, 40)])
@cluster_of(3)
async def test_newcomer_on_a_slow_link_receives_large_states_once(
    cluster: Members, caplog: pytest.LogCaptureFixture, bytes_per_second: int, seconds_max: int
) -> None:
    owners = list(cluster.nodes)
    for index, owner in enumerate(owners):
        await owner.publish(build_routes(str(index)))
    await cluster.converged()
    assert "slow" not in caplog.text
    cluster.network.limit_bandwidth(NEWCOMER, bytes_per_second)
    async with asyncio.timeout(seconds_max):
        newcomer = await cluster.start_node(NEWCOMER)
        await cluster.converged()
    for index, owner in enumerate(owners):
        assert get_values(newcomer, owner, "routes") == build_routes(str(index))
    assert sum(size for (_, target), size in cluster.network.message_bytes.items() if target == NEWCOMER) < 900_000
    assert "is slow" in caplog.text
    assert_nothing_was_rejected(cluster)


@both_modes
@pytest.mark.parametrize("slow_index", [0, 1], ids=["slow owner", "slow reader"])
@cluster_of(4)
async def test_large_change_crosses_a_slow_link_whole_and_convicts_nobody(cluster: Members, slow_index: int) -> None:
    owner, reader, *_ = cluster.nodes
    cluster.network.limit_bandwidth(cluster.nodes[slow_index].endpoint, SLOW_BYTES_PER_SECOND)
    old: Mapping[str, str] = {}
    for new in (build_routes("a"), build_routes("b")):
        await owner.publish(new)
        async with asyncio.timeout(90):
            while (seen := get_values(reader, owner, "routes")) != new:
                assert seen == old
                await asyncio.sleep(0.1)
        old = new
    assert not any(
        "dead" in event.lower() for a in cluster.nodes for b in cluster.nodes for event in cluster.get_events(a, b)
    )
    assert_nothing_was_rejected(cluster)


@cluster_of(3)
async def test_shadow_round_outlasts_its_timeout_while_pieces_arrive_but_not_without_end(cluster: Members) -> None:
    for index, owner in enumerate(cluster.nodes):
        await owner.publish(build_routes(str(index)))
    await cluster.converged()
    cluster.network.limit_bandwidth(NEWCOMER, 8_000)
    with pytest.raises(JoinError, match="too slow"):
        await cluster.start_node(NEWCOMER, shadow_timeout_seconds=3)
    await cluster.start_node(NEWCOMER, shadow_timeout_seconds=10)
    await cluster.converged()


@cluster_of(2)
async def test_large_state_leaves_through_ack2_alone(cluster: Members) -> None:
    owner, reader = cluster.nodes
    cluster.network.limit_bandwidth(owner.endpoint, SLOW_BYTES_PER_SECOND)

    def drop_readers_syns(crossing: Crossing) -> Fault | None:
        return (
            Fault(FaultKind.DROP)
            if (crossing.origin, crossing.method, crossing.is_request) == (reader.endpoint, "syn", True)
            else None
        )

    cluster.network.faults = drop_readers_syns
    await owner.publish(build_routes("a"))
    await cluster.wait_until(lambda: get_values(reader, owner, "routes") == build_routes("a"))


@both_modes
@pytest.mark.parametrize("slow_index", [0, 1], ids=["slow owner", "slow reader"])
@cluster_of(3)
async def test_shutdown_of_a_member_with_a_large_state_is_seen_at_once(cluster: Members, slow_index: int) -> None:
    owner, reader, _ = cluster.nodes
    await owner.publish(build_routes("a"))
    await cluster.converged()
    await asyncio.sleep(10)
    cluster.network.limit_bandwidth(cluster.nodes[slow_index].endpoint, SLOW_BYTES_PER_SECOND)
    async with asyncio.timeout(1):
        await owner.stop()
        await cluster.wait_until(lambda: "shutdown" in cluster.get_labels(reader, owner))
    await cluster.assert_stays_converged()


@cluster_of(3)
async def test_steady_exchange_carries_no_budget_or_cursor_after_a_slow_period(cluster: Members) -> None:
    owner, reader, _ = cluster.nodes
    cluster.network.limit_bandwidth(reader.endpoint, SLOW_BYTES_PER_SECOND)
    await owner.publish(build_routes("a"))
    await cluster.converged()
    await asyncio.sleep(70)
    crossings: list[Crossing] = []
    cluster.network.faults = crossings.append
    await asyncio.sleep(10)
    syns = [gossip_pb2.GossipDigestSyn.FromString(c.data) for c in crossings if c.method == "syn" and c.is_request]
    assert syns
    assert not any(syn.budget_bytes or syn.cursors for syn in syns)


@cluster_of(2)
async def test_messages_grow_again_when_the_link_recovers(cluster: Members) -> None:
    owner, reader = cluster.nodes
    cluster.network.limit_bandwidth(reader.endpoint, 8_000)
    await owner.publish(build_routes("a"))
    await cluster.converged(timeout_seconds=200)
    cluster.network.limit_bandwidth(reader.endpoint, None)
    await owner.publish(build_routes("b"))
    await cluster.converged(timeout_seconds=3)


@pytest.mark.parametrize("is_published_late", [False, True], ids=["before the shadow round", "after it"])
@cluster_of(2)
async def test_newcomer_on_a_slow_link_does_not_displace_a_leader_with_a_large_state(
    cluster: Members, is_published_late: bool
) -> None:
    other, leader = cluster.nodes
    await leader.publish({"role": "cron"} | ({} if is_published_late else build_routes("a")))
    await cluster.wait_until(lambda: other.leader("cron") is not None)
    await cluster.converged()
    first = other.leader("cron")
    assert first is not None
    cluster.network.limit_bandwidth(NEWCOMER, 16_000)
    newcomer = await cluster.start_node(NEWCOMER, metadata={"role": "cron"})
    if is_published_late:
        # No peer may still have the leader's earlier, small state when the newcomer first asks for it.
        cluster.split([other, leader], [newcomer])
        await leader.publish(build_routes("a"))
        await cluster.wait_until(lambda: bool(get_values(other, leader, "routes")))
        cluster.network.heal_all()
    for _ in range(120):
        assert {seen.token for member in cluster.nodes if (seen := member.leader("cron"))} == {first.token}
        await asyncio.sleep(0.5)
    assert newcomer.leader("cron") is not None


# -- keys that come and go --------------------------------------------------------------------------------------------


@both_modes
@pytest.mark.parametrize("ttl_seconds", [None, 2.0])
@cluster_of(3)
async def test_one_key_per_job_works_without_end_and_no_key_survives_a_partition(
    cluster: Members, ttl_seconds: float | None
) -> None:
    worker, near, far = cluster.nodes
    await worker.publish({"job.old": "running", "job.kept": "running"})
    await cluster.converged()
    cluster.split([worker, near], [far])
    await worker.publish({"job.old": None})
    for job in range(300):
        await worker.publish({f"job.{job}": "running"}, ttl_seconds=ttl_seconds)
        if ttl_seconds is None:
            await worker.publish({f"job.{job}": None})
    await asyncio.sleep(5)
    assert get_values(near, worker, "job") == {"job.kept": "running"}
    assert "job.old" in get_values(far, worker, "job")
    # Only a peer that has also purged the tombstones can tell the far side.
    await cluster.crash(worker)
    await cluster.heal()
    await cluster.assert_stays_converged()
    for observer in (near, far):
        assert get_values(observer, worker, "job") == {"job.kept": "running"}
    assert_nothing_was_rejected(cluster)


@cluster_of(2)
async def test_tombstones_give_way_to_the_size_limit(cluster: Members) -> None:
    worker, _ = cluster.nodes
    await worker.publish({f"{'k' * 250}{n}": None for n in range(1000)})
    await worker.publish({f"{'k' * 250}{n}": None for n in range(200)})
    await worker.publish({f"large{n}": "x" * 14_700 for n in range(15)})
    await cluster.converged()
    assert_nothing_was_rejected(cluster)
