"""A scenario with members that differ in all the ways that the short forms of a digest exchange could depend on."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

import pytest
from members import DROP_FAULT, Members, cluster_of

from gossiper.core.model.messages import SynForm
from gossiper.testing import VirtualClock
from gossiper.wire import codec
from peerkit.rpc.fake_network import Crossing, Fault

#: The endpoint of each member, its gossip interval, and the lead of its clock in seconds.
MEMBERS: Final = (
    ("10.0.0.1:7000", 1.0, 0),
    ("db-1.example.com:7000", 0.5, 300),
    ("[fd00::1]:7001", 2.0, -240),
    ("10.0.0.2:65535", 0.7, 7),
    ("node5:7000", 1.0, -600),
)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
@cluster_of(0)
async def test_mixed_members_converge_and_then_exchange_changes_without_digests(cluster: Members, mode: str) -> None:
    for endpoint, interval_seconds, lead_seconds in MEMBERS:
        clock = VirtualClock(offset_seconds=lead_seconds)
        await cluster.start_node(endpoint, clock=clock.now, interval_seconds=interval_seconds, failure_detection=mode)
    await cluster.converged()
    await cluster.assert_stays_converged()
    forms: Counter[SynForm] = Counter()

    def count_syns_and_drop_rumours(crossing: Crossing) -> Fault | None:
        if crossing.is_request and crossing.method == "syn":
            forms[codec.decode_syn(crossing.data).form] += 1
        return DROP_FAULT if crossing.method == "rumour" else None

    cluster.network.faults = count_syns_and_drop_rumours
    for number in range(20):
        await cluster.nodes[number % len(MEMBERS)].publish({"counter": str(number)})
        await asyncio.sleep(1)
    await cluster.converged()
    assert forms[SynForm.VERSIONS] >= 20
    assert forms[SynForm.DIGESTS] == 0
