"""The throttle in virtual time: its limit, and repairs that go on however slow they are."""

from __future__ import annotations

import asyncio
import math
import random

import pytest
from repair_cluster import cluster, messages, repaired, rows_named

from antientropy import MemoryRowStore, RepairConfig, RepairOptions, RepairState, Strategy
from antientropy.errors import ConfigError, RepairRequestError
from antientropy.metrics import RepairMetrics
from antientropy.rpc.throttle import BURST_SECONDS, Throttle
from gossiper.testing.virtual_loop import run, running_virtual_loop
from peerkit.rpc.fake_network import Fault, FaultKind


async def spent(throttle: Throttle, *sizes: int) -> float:
    """Spend one after the other; virtual seconds that it took."""
    begun = running_virtual_loop().elapsed_seconds
    for size in sizes:
        await throttle.acquire(size)
    return running_virtual_loop().elapsed_seconds - begun


def test_without_a_limit_nothing_waits() -> None:
    assert run(spent(Throttle(), *[10**9] * 100)) == 0.0


def test_no_more_passes_than_the_limit_a_burst_and_one_message() -> None:
    async def scenario(seed: int) -> None:
        rng, throttle, passed = random.Random(seed), Throttle(1000.0), 0
        begun = running_virtual_loop().elapsed_seconds
        for _ in range(200):
            size = rng.choice([0, 1, 10, 100, 5000])
            await throttle.acquire(size)
            seconds = running_virtual_loop().elapsed_seconds - begun
            assert passed <= 1000 * (seconds + BURST_SECONDS) + 5000 + 1e-3
            passed += size
            await asyncio.sleep(rng.choice([0, 0, 0.01, 1]))

    for seed in range(10):
        run(scenario(seed), limit_seconds=10_000)


def test_many_at_once_share_the_limit_and_pass_in_order() -> None:
    async def scenario() -> tuple[list[int], float]:
        throttle, order = Throttle(1000.0), []

        async def one(number: int) -> None:
            await throttle.acquire(1000)
            order.append(number)

        begun = running_virtual_loop().elapsed_seconds
        await asyncio.gather(*(one(number) for number in range(20)))
        return order, running_virtual_loop().elapsed_seconds - begun

    order, seconds = run(scenario())
    assert order == list(range(20))
    assert seconds == pytest.approx(19 - BURST_SECONDS)


@pytest.mark.parametrize(("limit", "seconds"), [(None, 10), (1_000_000.0, 11), (500.0, 1990)])
def test_another_limit_holds_for_who_waits(limit: float | None, seconds: float) -> None:
    async def scenario() -> float:
        throttle = Throttle(1000.0)
        await throttle.acquire(1_000_000)
        waiting = asyncio.create_task(spent(throttle, 1))
        await asyncio.sleep(10)
        throttle.set_limit(limit)
        return await waiting

    assert run(scenario(), limit_seconds=10_000) == pytest.approx(seconds, abs=1.1)


@pytest.mark.parametrize("limit", [0.0, -1.0, math.nan, math.inf])
def test_what_is_no_limit_is_refused_and_changes_nothing(limit: float) -> None:
    throttle = Throttle(1000.0)
    with pytest.raises(RepairRequestError):
        throttle.set_limit(limit)
    assert throttle.status().bytes_per_second == 1000


def test_the_setting_is_checked() -> None:
    with pytest.raises(ConfigError, match="bytes_per_second"):
        RepairConfig(bytes_per_second=0)


def test_who_gives_up_has_spent_nothing() -> None:
    async def scenario() -> float:
        throttle = Throttle(1000.0)
        await throttle.acquire(100_000)
        waiting = asyncio.create_task(throttle.acquire(1_000_000))
        await asyncio.sleep(1)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await throttle.acquire(0)
        return running_virtual_loop().elapsed_seconds

    assert run(scenario()) == pytest.approx(100 - BURST_SECONDS)


def test_it_counts_what_passes_and_how_long_that_waits() -> None:
    metrics = RepairMetrics()
    run(spent(Throttle(1000.0, metrics=metrics), 1000, 1500, 0))
    assert metrics.value("antientropy_throttled_bytes_total") == 2500
    assert metrics.value("antientropy_throttle_wait_seconds_total") == pytest.approx(2.5 - BURST_SECONDS)


@pytest.mark.parametrize("coordinator", [0, 1])
def test_a_slow_transfer_is_not_cut_off(coordinator: int) -> None:
    """Rows of one of three replicas, of which each chunk takes half a minute."""

    async def scenario() -> None:
        stores = [MemoryRowStore() for _ in range(3)]
        stores[1].apply(rows_named(600, value=bytes(50_000)))
        async with cluster(*stores, config=RepairConfig(bytes_per_second=32 * 1024)) as made:
            updates = await repaired(made[coordinator])
            assert made.equal()
        last = updates[-1]
        assert last.state is RepairState.COMPLETED
        assert (last.statistics.rows_moved, last.statistics.rows_optimal) == (1_200, 1_200)
        assert "failed" not in messages(updates)
        assert "another route" not in messages(updates)
        assert running_virtual_loop().elapsed_seconds > 1_000

    run(scenario(), limit_seconds=10_000)


def test_a_slow_transfer_to_a_replica_that_has_died_ends_soon() -> None:
    async def scenario() -> None:
        stores = [MemoryRowStore() for _ in range(2)]
        stores[0].apply(rows_named(600, value=bytes(50_000)))
        async with cluster(*stores, config=RepairConfig(bytes_per_second=32 * 1024)) as made:
            repair = asyncio.create_task(repaired(made[0]))
            await asyncio.sleep(100)
            assert not repair.done()
            made.ring.dead.add(made[1].endpoint)
            made.network.faults = lambda _crossing: Fault(FaultKind.DROP)
            begun = running_virtual_loop().elapsed_seconds
            assert (await repair)[-1].state is RepairState.FAILED
            assert running_virtual_loop().elapsed_seconds - begun < 60

    run(scenario(), limit_seconds=10_000)


async def test_what_is_said_to_find_differences_is_paid_for_on_both_sides() -> None:
    stores = [MemoryRowStore(), MemoryRowStore()]
    for store in stores:
        store.apply(rows_named(20_000))
    stores[1].apply(rows_named(1, version=2))
    async with cluster(*stores) as made:
        statistics = (await repaired(made[0], RepairOptions(strategy=Strategy.ROWS)))[-1].statistics
        assert statistics.find_bytes > 100_000
        for node in made.nodes:
            paid = dict(node.service.metrics.snapshot())["antientropy_throttled_bytes_total"]
            assert paid > 0.9 * statistics.find_bytes


async def test_a_low_limit_at_one_side_does_not_cut_off_finding() -> None:
    """Its answers are long, and nobody could be told that it is only the throttle that they would wait for."""
    stores = [MemoryRowStore(), MemoryRowStore()]
    for store in stores:
        store.apply(rows_named(60_000))
    stores[1].apply(rows_named(600, version=2))
    config = RepairConfig(rpc_timeout_seconds=2.0)
    async with cluster(*stores, config=config) as made:
        made[1].service.throttle.set_limit(100_000)
        last = (await repaired(made[0], RepairOptions(strategy=Strategy.ROWS)))[-1]
        assert last.state is RepairState.COMPLETED, last.message
        assert made.equal()
