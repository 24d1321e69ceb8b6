"""Diagnostics for problems between running members. Each warning is logged once and suggests a fix."""

import asyncio
import logging
from random import Random

import pytest
from members import Members, cluster_of

from gossiper.testing import VirtualClock
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

DAY_SECONDS = 86_400


def count_warnings(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Return the number of log records at WARNING level or above that contain ``text``."""
    return sum(text in record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING)


@pytest.mark.slow
@pytest.mark.parametrize("advertised", ["172.17.0.2:7000", "10.0.0.2:7000"], ids=["unused", "another member"])
@cluster_of(2)
async def test_unreachable_advertised_address_is_reported(
    cluster: Members, caplog: pytest.LogCaptureFixture, advertised: str
) -> None:
    _, b = cluster.nodes
    if advertised == b.endpoint:
        await cluster.stop(b)
    await cluster.start_node("10.0.0.3:7000", advertise=advertised)
    if advertised == b.endpoint:
        await cluster.start_node("10.0.0.4:7000")
    await asyncio.sleep(90)
    assert count_warnings(caplog, f"advertised address {advertised}") == 1
    assert count_warnings(caplog, f"{advertised} contacts this node") == 2


@pytest.mark.slow
@cluster_of(3)
async def test_loss_of_large_packets_is_reported(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    _, a, b = cluster.nodes

    def drop_large_packets(crossing: Crossing) -> Fault | None:
        is_on_link = {crossing.origin, crossing.destination} == {a.endpoint, b.endpoint}
        # In a cluster of three, a packed SYN is as small as a probe, so the kind of request stands for its size.
        is_large = crossing.method not in {"echo_request", "watch"}
        return Fault(FaultKind.DROP) if is_on_link and is_large else None

    await asyncio.sleep(40)
    assert count_warnings(caplog, "") == 0
    await cluster.kill(b)
    await asyncio.sleep(90)
    cluster.network.faults = drop_large_packets
    b = await cluster.restart(b)
    await asyncio.sleep(40)
    assert count_warnings(caplog, "every exchange") == 0, "the time that the peer was down should not count"
    await asyncio.sleep(110)
    assert count_warnings(caplog, f"{b.endpoint} replies to probes") == 1
    assert count_warnings(caplog, f"{a.endpoint} replies to probes") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "seconds", "gap_seconds"),
    [(2, 6, 54.3), (5, 6, 54.3), (5, 3, 11.3), (5, 20, 20.3), pytest.param(12, 8, 20.3, marks=pytest.mark.soak)],
)
@cluster_of(0)
async def test_stalls_of_a_link_are_not_blamed_on_its_settings(
    cluster: Members, caplog: pytest.LogCaptureFixture, *, size: int, seconds: int, gap_seconds: float
) -> None:
    *_, member = [await cluster.start_node() for _ in range(size)]
    for number in range(12):
        await asyncio.sleep(gap_seconds)
        cluster.network.hang(member.endpoint)
        for node in cluster.nodes[-2:]:  # Changes cause the rarer kinds of requests.
            await node.publish({"count": str(number)})
        await asyncio.sleep(seconds)
        cluster.network.resume(member.endpoint)
    assert (count_warnings(caplog, "MTU"), count_warnings(caplog, "`advertise`")) == (0, 0)


@pytest.mark.slow
@cluster_of(12)
async def test_member_that_gets_no_large_packet_is_reported_in_a_larger_cluster(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    publisher, *_, member = cluster.nodes

    def drop_large_packets(crossing: Crossing) -> Fault | None:
        is_on_link = member.endpoint in {crossing.origin, crossing.destination}
        return Fault(FaultKind.DROP) if is_on_link and len(crossing.data) > 1_400 else None

    cluster.network.faults = drop_large_packets
    await publisher.publish({f"key{number}": Random(number).randbytes(900).hex() for number in range(3)})
    await cluster.wait_until(lambda: count_warnings(caplog, "MTU") > 0, timeout_seconds=300)


@pytest.mark.parametrize(("days", "lines"), [(10, 1), (0.5, 0)])
@cluster_of(0)
async def test_clock_set_back_after_start_is_reported(
    cluster: Members, caplog: pytest.LogCaptureFixture, days: float, lines: int
) -> None:
    clock = VirtualClock(offset_seconds=days * DAY_SECONDS)
    await cluster.start_node(clock=clock.now)
    await asyncio.sleep(10)
    clock.jump_wall(-days * DAY_SECONDS)
    await asyncio.sleep(100)
    assert count_warnings(caplog, f"set back by {days:.1f} days") == lines


@cluster_of(0)
async def test_clock_correction_after_start_does_not_expire_members(cluster: Members) -> None:
    """No member expires when NTP corrects a clock that started in the past, as happens without a real-time clock."""
    clocks = [VirtualClock(offset_seconds=-10_000 * DAY_SECONDS) for _ in range(3)]
    _, _, c = [await cluster.start_node(clock=clock.now) for clock in clocks]
    await cluster.converged()
    for clock in clocks:
        clock.jump_wall(10_000 * DAY_SECONDS)
    await cluster.crash(c)
    await cluster.assert_view_stays(c, "down", seconds=100)
