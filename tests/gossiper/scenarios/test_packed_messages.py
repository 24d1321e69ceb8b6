"""Scenarios in which complete members pack their messages."""

import asyncio
from collections import Counter

from members import Members, cluster_of

from gossiper.wire import packing
from peerkit.rpc.fake_network import Crossing


@cluster_of(3)
async def test_running_members_pack_all_but_receipts_and_reject_nothing_after_a_restart(cluster: Members) -> None:
    await cluster.stop(member := cluster.nodes[2])
    await cluster.restart(member)
    await asyncio.sleep(60)
    counts: Counter[tuple[str, bool]] = Counter()

    def count(crossing: Crossing) -> None:
        if crossing.is_request or crossing.method not in {"rumour", "ack2"}:
            counts[crossing.method, crossing.data.startswith(packing.PREFIX)] += 1

    cluster.network.faults = count
    await cluster.nodes[0].publish({"role": "web"})
    await asyncio.sleep(20)
    assert counts.keys() >= {("rumour", True), ("syn", True), ("watch", True)}
    assert all(is_packed for _, is_packed in counts)
    assert not any(node.metrics.value("gossiper_refused_total", reason="wrong_dictionary") for node in cluster.nodes)
