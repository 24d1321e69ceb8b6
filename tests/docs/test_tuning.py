"""Checks the advice of docs/tuning.md in virtual time."""

import asyncio
from itertools import product
from typing import Any

import pytest

from gossiper import EndpointDead, Event
from gossiper.testing import MemoryCluster, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("settings", "crash_seconds", "silence_seconds"),
    [
        ({}, 0.8, 3.6),
        ({"acceptable_pause_seconds": 15}, 0.8, 15.6),
        ({"phi_threshold": 16}, 0.8, 3.8),
        ({"interval_seconds": 0.25}, 0.2, 3.3),
        ({"interval_seconds": 0.25, "acceptable_pause_seconds": 0.5}, 0.2, 0.8),
    ],
)
def test_interval_decides_the_detection_of_a_crash_and_pause_that_of_silence(
    settings: dict[str, Any], crash_seconds: float, silence_seconds: float
) -> None:
    async def scenario() -> None:
        async with MemoryCluster(**settings) as cluster:
            *survivors, crashed, silent = [await cluster.start_node() for _ in range(5)]
            await asyncio.sleep(10)  # The members collect some heartbeats first.
            virtual_clock = asyncio.get_running_loop().time

            async def measure_detection(endpoint: str) -> float:
                start = virtual_clock()
                await cluster.wait_until(lambda: not any(g.is_alive(endpoint) for g in survivors))
                return round(virtual_clock() - start, 1)

            await cluster.kill(crashed)
            assert await measure_detection(crashed.endpoint) == crash_seconds
            cluster.network.hang(silent.endpoint)
            assert await measure_detection(silent.endpoint) == silence_seconds

    run(scenario())


@pytest.mark.parametrize(
    ("delay_seconds", "settings", "is_tolerated"),
    [(0.5, {}, True), (5, {}, False), (5, {"rpc_timeout_seconds": 10, "acceptable_pause_seconds": 10}, True)],
)
def test_recommended_settings_suit_a_wan(delay_seconds: float, settings: dict[str, Any], *, is_tolerated: bool) -> None:
    async def scenario() -> None:
        async with MemoryCluster(**settings) as cluster:
            nodes = [await cluster.start_node() for _ in range(5)]
            await cluster.converged()
            events: list[Event] = []
            nodes[0].on_event(events.append)
            for near, far in product(nodes[:3], nodes[3:]):
                cluster.network.delay(near.endpoint, far.endpoint, delay_seconds)
            await asyncio.sleep(30)
            assert any(isinstance(event, EndpointDead) for event in events) != is_tolerated

    run(scenario())
