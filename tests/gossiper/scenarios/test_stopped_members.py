"""Tests that members which announced their stop cost few calls, and are still found when they return."""

import asyncio
from collections import Counter
from typing import Any
from unittest import mock

import pytest
from job_periods import LONG_SECONDS
from members import Members, cluster_of

#: The members that run throughout. Only the first is a seed.
SEED, PEER = "127.0.0.2:7000", "127.0.0.3:7000"


async def count_calls(cluster: Members, seconds: float) -> Counter[str]:
    with mock.patch.object(cluster.network, "call", wraps=cluster.network.call) as spy:
        await asyncio.sleep(seconds)
    return Counter(call.args[1] for call in spy.call_args_list)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@cluster_of(0, seeds=(SEED,))
async def test_stopped_members_are_rarely_called_and_do_not_hide_a_lost_one(cluster: Members, restarts: bool) -> None:
    members = [await cluster.start_node(endpoint) for endpoint in (SEED, PEER)]
    stopped = [f"127.0.1.{host}:7000" for host in range(1, 21)]
    for endpoint in stopped:
        visitor = await cluster.start_node(endpoint)
        await asyncio.sleep(2)
        await cluster.stop(visitor)
    await asyncio.sleep(10)
    if restarts:  # Afterward, only the files of saved peers mention the stopped members.
        for member in members:
            await cluster.stop(member)
        members = [await cluster.start_node(endpoint) for endpoint in (SEED, PEER)]
    await asyncio.sleep(40)
    await cluster.kill(members[1])
    await asyncio.sleep(10)
    calls = await count_calls(cluster, 120)
    assert sum(calls[endpoint] for endpoint in stopped) == 2
    assert calls[PEER] >= 119


@cluster_of(0, seeds=(SEED,))
async def test_stopped_member_that_returns_is_found_although_all_that_it_knows_are_away(cluster: Members) -> None:
    seed, peer = [await cluster.start_node(endpoint) for endpoint in (SEED, PEER)]
    await asyncio.sleep(5)
    await cluster.stop(peer)
    survivor = await cluster.start_node("127.0.0.4:7000")
    await asyncio.sleep(5)
    await cluster.kill(seed)
    await cluster.start_node(PEER)
    await cluster.wait_until(lambda: survivor.is_alive(PEER), 100)


@pytest.mark.slow
@pytest.mark.parametrize("name", [SEED, "seed.invalid:7000"])
@cluster_of(0, data_dir=None)
async def test_stopped_seed_that_restarts_alone_is_found_before_it_leads(cluster: Members, name: str) -> None:
    call, runs = cluster.network.call, []

    def resolve(source: str, target: str, *arguments: Any, **options: Any) -> Any:
        return call(source, SEED if target == name else target, *arguments, **options)

    async def work(attempt: object) -> None:
        runs.append(attempt)

    with mock.patch.object(cluster.network, "call", resolve):
        seed = await cluster.start_node(SEED, seeds=(name,))
        for host in (3, 4):
            member = await cluster.start_node(f"127.0.0.{host}:7000", seeds=(name,))
            member.run_periodically("job", work, interval_seconds=LONG_SECONDS)
        for _ in range(5):
            await asyncio.sleep(20.2)
            assert not seed.metrics.value("gossiper_leadership_claims_total")
            await cluster.stop(seed)
            await asyncio.sleep(20)
            seed = await cluster.start_node(SEED, seeds=(name,))
            seed.run_periodically("job", work, interval_seconds=LONG_SECONDS)
    assert len(runs) == 1
