"""Runs the programs in docs/tuning.md in virtual time."""

from __future__ import annotations

import asyncio
from itertools import product
from typing import Any

import pytest
from pages import assert_output_matches, find_code_blocks, parse_session

from gossiper import EndpointDead, Event
from gossiper.testing import MemoryCluster, run

pytestmark = pytest.mark.slow

PAGE = "tuning.md"
#: The source and the documented output of each program, by the command that runs it.
PROGRAMS = {
    command: (source, output)
    for source, session in zip(find_code_blocks(PAGE), find_code_blocks(PAGE, "console"), strict=True)
    for command, output in parse_session(session)
}


@pytest.mark.parametrize("command", PROGRAMS)
def test_program_prints_the_documented_output(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    source, output = PROGRAMS[command]
    exec(source, {})
    assert_output_matches(output, capsys.readouterr().out, exact=True)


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
