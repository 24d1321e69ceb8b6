"""A scenario with members that differ in all the ways that the short forms of a digest exchange could depend on."""

import asyncio
from collections import Counter
from typing import Final

import pytest
from members import DROP_FAULT, Members, cluster_of

from gossiper.core.model.messages import GossipDigestSyn, SynForm
from gossiper.testing import VirtualClock
from gossiper.wire import codec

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
async def test_mixed_members_converge_and_then_exchange_changes_without_digests(
    cluster: Members, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for endpoint, interval_seconds, lead_seconds in MEMBERS:
        clock = VirtualClock(offset_seconds=lead_seconds)
        await cluster.start_node(endpoint, clock=clock.now, interval_seconds=interval_seconds, failure_detection=mode)
    await cluster.converged()
    await cluster.assert_stays_converged()
    forms: Counter[SynForm] = Counter()

    def decode_and_count(data: bytes) -> GossipDigestSyn:
        syn = codec.decode_syn(data)
        forms[syn.form] += 1
        return syn

    monkeypatch.setitem(codec.DECODERS, "syn", decode_and_count)
    cluster.network.faults = lambda crossing: DROP_FAULT if crossing.method == "rumour" else None
    for number in range(20):
        await cluster.nodes[number % len(MEMBERS)].publish({"counter": str(number)})
        await asyncio.sleep(1)
    await cluster.converged()
    assert forms[SynForm.VERSIONS] >= 20
    assert forms[SynForm.DIGESTS] == 0
