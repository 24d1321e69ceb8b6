"""Tests that a cluster finds the members of a seed host, whichever ports and host ids they have by then."""

from __future__ import annotations

import asyncio

import pytest

from gossiper.testing import MemoryCluster, run

HOSTS = ("127.0.0.2", "127.0.0.3")
SEEDS = tuple(f"{host}:7000-7019" for host in HOSTS)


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
