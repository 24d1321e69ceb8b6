"""Tests that a cluster finds the members of a seed host, whichever ports and host ids they have by then."""

import asyncio
from typing import Any

import pytest
from job_periods import LONG_SECONDS
from members import Members, cluster_of

from gossiper import Run
from gossiper.testing import MemoryCluster, run

HOSTS = ("127.0.0.2", "127.0.0.3")
SEEDS = tuple(f"{host}:7000-7019" for host in HOSTS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("ports", [[7001], [7017], [7001, 7000]])
def test_hosts_that_reload_during_a_partition_merge_after_it(seed: int, ports: list[int]) -> None:
    async def scenario() -> None:
        async with MemoryCluster(seed=seed, seeds=SEEDS) as cluster:
            workers = [await cluster.start_node(f"{host}:7000") for host in HOSTS]
            await cluster.converged()
            cluster.partition(*([f"{host}:{port}" for port in range(7000, 7020)] for host in HOSTS))
            for port in ports:
                old_workers = workers
                workers = [await cluster.start_node(f"{host}:{port}", data_dir=None, host_id=None) for host in HOSTS]
                await asyncio.sleep(5)
                for worker in old_workers:
                    await cluster.stop(worker)
            await asyncio.sleep(60)
            cluster.heal()
            await asyncio.sleep(20)
            assert [len(worker.members(alive=True)) for worker in workers] == [2, 2]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("seeds", ["127.0.0.2:7000", "127.0.0.2:7000-7019"])
@cluster_of(0)
async def test_only_seed_that_restarts_repeats_no_run(cluster: Members, seeds: str) -> None:
    settings: dict[str, Any] = {"seeds": (seeds,), "data_dir": None, "host_id": None}
    runs: list[Run] = []

    async def work(attempt: Run) -> None:
        runs.append(attempt)

    seed = await cluster.start_node("127.0.0.2:7000", **settings)
    leader = await cluster.start_node("127.0.0.9:7000", **settings)
    leader.run_periodically("job", work, interval_seconds=LONG_SECONDS)
    for _ in range(5):
        await asyncio.sleep(10.2)
        assert not seed.metrics.value("gossiper_leadership_claims_total")
        await cluster.stop(seed)
        await asyncio.sleep(10)
        seed = await cluster.start_node(seed.endpoint, **settings)
        seed.run_periodically("job", work, interval_seconds=LONG_SECONDS)
    assert len(runs) == 1


@pytest.mark.parametrize("port", [7002, 7009, 7019])
@cluster_of(0)
async def test_paused_worker_finds_those_that_started_on_its_host_meanwhile(cluster: Members, port: int) -> None:
    seeds = ("127.0.0.2:7000-7019",)
    paused = await cluster.start_node("127.0.0.2:7001", seeds=seeds)
    cluster.pause(paused)
    first = await cluster.start_node("127.0.0.2:7000", seeds=seeds)
    second = await cluster.start_node(f"127.0.0.2:{port}", seeds=seeds)
    await cluster.stop(first)
    await asyncio.sleep(30)
    cluster.resume(paused)
    await asyncio.sleep(15)
    assert paused.is_alive(second.endpoint)


@pytest.mark.slow
@pytest.mark.parametrize("port", [7002, 7009, 7014, 7019])
@cluster_of(0)
async def test_paused_worker_with_many_peers_searches_every_port_of_its_host(cluster: Members, port: int) -> None:
    seeds = ("127.0.0.2:7000-7019",)
    paused = await cluster.start_node("127.0.0.2:7001", seeds=seeds)
    for number in range(10, 20):
        await cluster.start_node(f"127.0.0.{number}:7000", seeds=(paused.endpoint,))
    cluster.pause(paused)
    stray = await cluster.start_node(f"127.0.0.2:{port}", seeds=(f"127.0.0.2:{port}",))
    await asyncio.sleep(30)
    cluster.resume(paused)
    await asyncio.sleep(25)
    assert paused.is_alive(stray.endpoint)
