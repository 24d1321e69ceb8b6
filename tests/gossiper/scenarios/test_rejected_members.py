"""A member that only one node has accepted has no monitors, so that node must detect its failure alone."""

from collections.abc import Awaitable, Callable

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper
from gossiper.testing import VirtualClock

YEAR_SECONDS = 365 * 86_400


async def start_member_from_the_future(cluster: Members) -> AsyncGossiper:
    """Start a member while the seed's clock is as wrong as its own."""
    seed_clock = cluster.clocks[cluster.nodes[0].endpoint]
    seed_clock.offset_seconds = YEAR_SECONDS
    member = await cluster.start_node(clock=VirtualClock(offset_seconds=YEAR_SECONDS).now)
    seed_clock.offset_seconds = 0.0
    return member


async def start_member_in_another_network(cluster: Members) -> AsyncGossiper:
    """Start a member in a network that only the seed allows."""
    return await cluster.start_node("10.1.0.1:7000")


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 12])
@pytest.mark.parametrize("start_member", [start_member_from_the_future, start_member_in_another_network])
@cluster_of(1)
async def test_member_that_the_peers_reject_is_alive_only_while_it_replies(
    cluster: Members, start_member: Callable[[Members], Awaitable[AsyncGossiper]], size: int
) -> None:
    (seed,) = cluster.nodes
    member = await start_member(cluster)
    peers = [await cluster.start_node(allowed_networks=("10.0.0.0/24",)) for _ in range(size)]
    await cluster.assert_view_stays(member, "alive", by=[seed], seconds=60)
    await cluster.wait_for_view(member, "missing", by=peers)
    await cluster.kill(member)
    await cluster.wait_for_view(member, "down", by=[seed], within_seconds=20)
