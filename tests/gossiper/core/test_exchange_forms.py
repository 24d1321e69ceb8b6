"""Nodes that speak compact digests and nodes that do not, in one cluster; and what metrics say of it."""

from __future__ import annotations

import asyncio

from gossiper.member.gossiper import AsyncGossiper
from gossiper.metrics import GossipMetrics
from gossiper.testing import MemoryCluster, RunVirtual

pytest_plugins = ["gossiper.testing.plugin"]


def messages(member: AsyncGossiper | GossipMetrics, kind: str, form: str, direction: str) -> float:
    metrics = member if isinstance(member, GossipMetrics) else member.metrics
    return metrics.value("gossiper_messages_total", kind=kind, form=form, direction=direction)


def test_a_cluster_of_both_kinds(run_virtual: RunVirtual) -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            both = [await cluster.start_node() for _ in range(2)]
            plain = await cluster.start_node(digest_form="plain")
            await cluster.converged()
            await asyncio.sleep(40.0)  # of virtual time, until the first cut after all of them began
            before = [messages(member, "syn", "compact", "sent") for member in both]
            await both[0].publish({"a": "1"})
            await plain.publish({"b": "2"})
            await asyncio.sleep(30.0)
            for member in (*both, plain):
                assert [view.get("a") for view in member.members() if view.get("a")] == ["1"]
                assert [view.get("b") for view in member.members() if view.get("b")] == ["2"]
                assert all(view.alive for view in member.members())
            capabilities = {view.endpoint: view.get("CAPABILITIES") for view in both[0].members()}
            assert capabilities[plain.endpoint] == "plain"
            assert "compact" in (capabilities[both[0].endpoint] or "")
            for member, count in zip(both, before, strict=True):
                assert messages(member, "syn", "compact", "sent") > count
                assert messages(member, "ack", "compact", "received") > 0
                assert messages(member, "ack", "plain", "received") > 0
                assert member.metrics.value("gossiper_exchanges_total", kind="compact") > 0
                assert member.metrics.value("gossiper_exchanges_total", reason="compact") == 0
            for kind in ("syn", "ack"):
                for direction in ("sent", "received"):
                    assert messages(plain, kind, "compact", direction) == 0
                    assert messages(plain, kind, "plain", direction) > 0
            exchanges = [line for line in plain.metrics.snapshot() if line[0].startswith("gossiper_exchanges_total")]
            assert [name for name, _ in exchanges] == ['gossiper_exchanges_total{kind="plain"}']

    run_virtual(scenario())
