"""Writers under random faults, on dicts in virtual time."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

import pytest
from effort import in_soak
from replicated_dicts import HOUR, Store, fail, in_cluster, list_workers, start_settled

from gossiper import AsyncGossiper, DeliveryError
from gossiper.testing import MemoryCluster


@pytest.mark.slow
# The seeds of CI have each number of stores and of workers.
@pytest.mark.parametrize("seed", [0, 1, 2, 5, *in_soak(3, 4, *range(6, 48))])
def test_every_write_arrives_soon_after_random_faults(seed: int) -> None:
    """No write may be left to the hourly repair, whatever has happened to its push."""

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rng = Random(seed)
        stores = await start_settled(cluster, rng.randint(2, 4), workers=rng.randint(1, 3))
        newest: dict[Any, tuple[int, Any]] = {}
        busy: set[AsyncGossiper] = set()

        async def write() -> None:
            for version in count(1):
                store, key = rng.choice(stores), rng.randrange(1000)
                workers = [member for member in list_workers(cluster, store) if member not in busy]
                if workers and store.merge is not fail:
                    store.put(key, version, member=rng.choice(workers))
                    newest[key] = version, "v"
                await asyncio.sleep(rng.expovariate(3))

        async def disturb(store: Store, fault: str, seconds: float) -> None:
            worker, other = rng.choice(list_workers(cluster, store)), rng.choice(cluster.nodes)
            if fault in {"stop", "kill"}:
                busy.add(worker)
                with suppress(DeliveryError):
                    await getattr(cluster, fault)(worker)
            elif fault == "cut":
                cluster.network.cut(worker.endpoint, other.endpoint)
            elif fault == "hang":
                cluster.network.hang(worker.endpoint)
            elif fault == "partition":
                side = list_workers(cluster, store)
                cluster.partition(side, [member for member in cluster.nodes if member not in side])
            else:
                store.merge = store.scan = fail
            await asyncio.sleep(seconds)
            cluster.heal()
            cluster.network.resume(worker.endpoint)
            store.merge, store.scan = store.store_rows, store.list_rows
            if worker in busy:
                await cluster.restart(worker, wait=False)

        writer = asyncio.create_task(write())
        for _ in range(rng.randint(1, 5)):
            fault = rng.choice(["stop", "kill", "cut", "hang", "partition", "outage"])
            await disturb(rng.choice(stores), fault, rng.choice([0, 0.5, 3, 8, 20, 45]))
            await asyncio.sleep(rng.choice([0, 1, 10]))
        writer.cancel()
        await cluster.wait_until(lambda: all(store.rows == newest for store in stores), timeout_seconds=HOUR / 12)
