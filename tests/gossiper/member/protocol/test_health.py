"""Tests that each source of a member's health clears only its own reason, and what it reports once it has left."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from itertools import permutations
from unittest.mock import Mock

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, Gossiper, NotRunningError
from gossiper.admin import GossipAdmin
from gossiper.v1.admin_pb2 import DrainRequest
from gossiper_tools.kvstore.devcluster.children import wait_until


async def drain(member: AsyncGossiper) -> None:
    await GossipAdmin(member).Drain(DrainRequest(), Mock())


@pytest.mark.slow
@pytest.mark.parametrize(
    "order", [*permutations(["standby", "copying", "unresponsive", "database"])][::5], ids="-".join
)
def test_member_serves_only_when_every_source_has_cleared_its_reason(order: tuple[str, ...]) -> None:
    member = Gossiper("health", listen="127.0.0.1:0", acceptable_pause_seconds=0.3)
    with ExitStack() as cleanup, ExitStack() as preparation:
        member.start(standby=True)
        cleanup.callback(member.stop)
        preparation.enter_context(member.withhold_readiness("copying"))
        member.report_progress(within_seconds=0.1)
        member.set_health(serving=False, reason="database")
        remedies: dict[str, Callable[[], None]] = {  # These are in the order of precedence.
            "standby": member.start,
            "copying": preparation.close,
            "unresponsive": lambda: member.report_progress(within_seconds=3600),
            "database": lambda: member.set_health(serving=True),
        }
        for source in order:
            wait_until(lambda: next(iter(remedies)) in member.not_ready_reason(), "another reason is reported", 20)
            if "database" not in remedies:
                member.set_health(serving=True)
                assert next(iter(remedies)) in member.not_ready_reason()
            remedies.pop(source)()
        wait_until(lambda: not member.not_ready_reason(), "the member is not ready", 20)


@cluster_of(2)
async def test_drain_is_reported_whatever_other_reason_applies(cluster: Members) -> None:
    peer, member = cluster.nodes
    with member.withhold_readiness("copying"):
        await drain(member)
    view = peer.member(member.endpoint)
    assert view is not None
    assert (view.serving, view.health_reason) == (False, "draining")


@pytest.mark.parametrize("is_drained", [False, True])
@cluster_of(2)
async def test_wait_joined_raises_once_gossip_has_ended(cluster: Members, is_drained: bool) -> None:
    member = cluster.nodes[1]
    with member.withhold_readiness("copying"):
        earlier_wait = asyncio.create_task(member.wait_joined())
        await asyncio.sleep(0.1)
        await (drain(member) if is_drained else member.leave())
        with pytest.raises(NotRunningError, match="rejoin"):
            await earlier_wait
    await member.start()
    with pytest.raises(NotRunningError, match="rejoin"):
        await member.wait_joined()
    await member.stop()
    await member.start()
    await member.wait_joined()
