"""Trouble between members that all run: each is said once, and tells what to do."""

from __future__ import annotations

import asyncio
import logging

import pytest
from members import Members, cluster_of

from gossiper.testing import VirtualClock
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

DAY_SECONDS = 86_400


def warnings(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Lines of the log with ``text``."""
    return sum(text in record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING)


@pytest.mark.parametrize("advertised", ["172.17.0.2:7000", "10.0.0.2:7000"], ids=["nobody", "another member"])
@cluster_of(2)
async def test_an_advertised_address_that_nobody_reaches(
    cluster: Members, caplog: pytest.LogCaptureFixture, advertised: str
) -> None:
    _, b = cluster.nodes
    if advertised == b.endpoint:
        await cluster.stop(b)
    await cluster.start_node("10.0.0.3:7000", advertise=advertised)
    if advertised == b.endpoint:
        await cluster.start_node("10.0.0.4:7000")
    await asyncio.sleep(90)
    assert warnings(caplog, f"advertised address {advertised}") == 1
    assert warnings(caplog, f"{advertised} contacts this node") == 2


@cluster_of(3)
async def test_large_packets_that_are_lost(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    _, a, b = cluster.nodes

    def lose_large(crossing: Crossing) -> Fault | None:
        between = {crossing.origin, crossing.destination} == {a.endpoint, b.endpoint}
        # In a cluster of three a question for a sign of life has 37 bytes, a SYN 84.
        return Fault(FaultKind.DROP) if between and len(crossing.data) > 60 else None

    await asyncio.sleep(40)
    assert warnings(caplog, "") == 0
    await cluster.kill(b)
    await asyncio.sleep(90)
    cluster.network.faults = lose_large
    b = await cluster.restart(b)
    await asyncio.sleep(40)
    assert warnings(caplog, "every exchange") == 0, "the time for which it was dead does not count"
    await asyncio.sleep(110)
    assert warnings(caplog, f"{b.endpoint} replies to probes") == 1
    assert warnings(caplog, f"{a.endpoint} replies to probes") == 1


@pytest.mark.parametrize(("days", "lines"), [(10, 1), (0.5, 0)])
@cluster_of(0)
async def test_a_clock_that_was_set_back_after_the_start(
    cluster: Members, caplog: pytest.LogCaptureFixture, days: float, lines: int
) -> None:
    clock = VirtualClock(offset_seconds=days * DAY_SECONDS)
    await cluster.start_node(clock=clock.now)
    await asyncio.sleep(10)
    clock.jump_wall(-days * DAY_SECONDS)
    await asyncio.sleep(100)
    assert warnings(caplog, f"the clock was set back by {days:.1f} days") == lines


@cluster_of(0)
async def test_a_clock_that_was_put_right_after_the_start_makes_nobody_forgotten(cluster: Members) -> None:
    """Machines without a clock of their own start in the past, until NTP answers."""
    clocks = [VirtualClock(offset_seconds=-10_000 * DAY_SECONDS) for _ in range(3)]
    _, _, c = [await cluster.start_node(clock=clock.now) for clock in clocks]
    await cluster.converged()
    for clock in clocks:
        clock.jump_wall(10_000 * DAY_SECONDS)
    await cluster.crash(c)
    await cluster.still_see(c, "down", seconds=100)
