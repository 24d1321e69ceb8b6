"""Tests for a cluster that mixes compact and plain digests, and for the metrics that it reports."""

from __future__ import annotations

import asyncio

from gossiper.member.gossiper import AsyncGossiper
from gossiper.metrics import GossipMetrics
from gossiper.testing import MemoryCluster, RunVirtual

pytest_plugins = ["gossiper.testing.plugin"]


def count_messages(member: AsyncGossiper | GossipMetrics, kind: str, form: str, direction: str) -> float:
    metrics = member if isinstance(member, GossipMetrics) else member.metrics
    return metrics.value("gossiper_messages_total", kind=kind, form=form, direction=direction)


def test_mixed_cluster_converges_and_counts_both_forms(run_virtual: RunVirtual) -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            compact_nodes = [await cluster.start_node() for _ in range(2)]
            plain_node = await cluster.start_node(digest_form="plain")
            await cluster.converged()
            await asyncio.sleep(40.0)  # Wait in virtual time for the first census cut that includes all nodes.
            before = [count_messages(member, "syn", "compact", "sent") for member in compact_nodes]
            await compact_nodes[0].publish({"a": "1"})
            await plain_node.publish({"b": "2"})
            await asyncio.sleep(30.0)
            for member in (*compact_nodes, plain_node):
                assert [view.get("a") for view in member.members() if view.get("a")] == ["1"]
                assert [view.get("b") for view in member.members() if view.get("b")] == ["2"]
                assert all(view.alive for view in member.members())
            capabilities = {view.endpoint: view.get("CAPABILITIES") for view in compact_nodes[0].members()}
            assert capabilities[plain_node.endpoint] == "plain"
            assert "compact" in (capabilities[compact_nodes[0].endpoint] or "")
            for member, count in zip(compact_nodes, before, strict=True):
                assert count_messages(member, "syn", "compact", "sent") > count
                assert count_messages(member, "ack", "compact", "received") > 0
                assert count_messages(member, "ack", "plain", "received") > 0
                assert member.metrics.value("gossiper_exchanges_total", kind="compact") > 0
                assert member.metrics.value("gossiper_exchanges_total", reason="compact") == 0
            for kind in ("syn", "ack"):
                for direction in ("sent", "received"):
                    assert count_messages(plain_node, kind, "compact", direction) == 0
                    assert count_messages(plain_node, kind, "plain", direction) > 0
            exchanges = [
                line for line in plain_node.metrics.snapshot() if line[0].startswith("gossiper_exchanges_total")
            ]
            assert [name for name, _ in exchanges] == ['gossiper_exchanges_total{kind="plain"}']

    run_virtual(scenario())
