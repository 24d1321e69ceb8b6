"""Causes faults in clusters, scrapes their metrics, and lets ``promtool`` evaluate the shipped rules on the samples.

The nodes are complete but run in virtual time, so the rules keep their real delays.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
import replicated_dicts
import sharded_nodes
import yaml
from pages import ROOT
from prometheus_client import generate_latest
from replicated_dicts import HOUR, Store, fail, start_settled
from sharded_nodes import ShardedCluster
from skips import find_program

from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster
from gossiper_tools.kvstore.cluster.node import ShardedNode
from gossiper_tools.kvstore.service import KeyValueService
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb

pytestmark = pytest.mark.slow

SCRAPE_SECONDS = 15
ALERTS = "QuorumIsLost|RequestsFail|PartitionsLackACopy|ReplicasStayApart"


class Scraper:
    """The samples that Prometheus would have, and the alerts that must fire on them."""

    def __init__(self) -> None:
        self._series: dict[str, dict[int, str]] = defaultdict(dict)
        self._count = 0
        self._checks: list[object] = []

    async def scrape(self, members: Iterable[AsyncGossiper]) -> None:
        await asyncio.sleep(SCRAPE_SECONDS)
        for member in members:
            for line in generate_latest(member.metrics).decode().splitlines():
                if not line.startswith("#"):
                    series, _, value = line.rpartition(" ")
                    name, _, labels = series.rstrip("}").partition("{")
                    self._series[f'{name}{{instance="{member.endpoint}",{labels}}}'][self._count] = value
        self._count += 1

    def expect(self, *alerts: str, during: str = "1s") -> None:
        """Expect that exactly ``alerts`` have fired in the time up to the last scrape."""
        firing = f'ALERTS{{alertname=~"{ALERTS}", alertstate="firing"}}'
        self._checks.append(
            {
                "expr": f"max by (alertname) (max_over_time({firing}[{during}]))",
                "eval_time": f"{(self._count - 1) * SCRAPE_SECONDS}s",
                "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
            }
        )

    def evaluate(self, directory: Path) -> None:
        series = [
            {"series": name, "values": " ".join(values.get(number, "stale") for number in range(self._count))}
            for name, values in self._series.items()
        ]
        interval, rules = f"{SCRAPE_SECONDS}s", str(ROOT / "docs" / "monitoring" / "alerts.yml")
        test = {"interval": interval, "input_series": series, "promql_expr_test": self._checks}
        path = directory / "tests.yml"
        path.write_text(yaml.safe_dump({"rule_files": [rules], "evaluation_interval": interval, "tests": [test]}))
        command = [find_program("promtool"), "test", "rules", str(path)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        assert result.returncode == 0, result.stdout + result.stderr


@sharded_nodes.in_cluster
async def test_outage_of_kvstore_fires_and_a_rolling_restart_does_not(cluster: ShardedCluster, tmp_path: Path) -> None:
    scraper, services = Scraper(), dict[ShardedNode, KeyValueService]()
    context = Mock(abort=AsyncMock(side_effect=grpc.aio.AbortError), invocation_metadata=tuple)

    async def serve(minutes: float) -> None:
        for _ in range(round(minutes * 60 / SCRAPE_SECONDS)):
            for node in cluster.nodes.values():
                if node not in services:
                    services[node] = KeyValueService(Mock(return_value=node))
                    node.gossiper.metrics.add_collector(services[node].histogram)
                for key in b"city", b"":  # An invalid request is the client's fault.
                    with suppress(grpc.aio.AbortError):
                        await services[node].Write(pb.WriteRequest(mutations=[pb.Mutation(key=key)]), context)
            await scraper.scrape(node.gossiper for node in cluster.nodes.values())

    await cluster.grow_and_fill(3)
    for number in 1, 2, 3:
        await cluster.nodes.pop(number).stop()
        await serve(1.5)
        await cluster.start(number)
        await serve(0.5)
    scraper.expect(during="1h")
    await cluster.kill(2, 3)
    await serve(1.5)
    scraper.expect("QuorumIsLost")
    assert not cluster[1].gossiper.not_ready_reason()
    await serve(2.5)
    scraper.expect("QuorumIsLost", "RequestsFail")
    await serve(24)
    await cluster.start(2)
    await serve(3)
    scraper.expect("PartitionsLackACopy")
    scraper.evaluate(tmp_path)


def test_broken_store_fires_and_a_rollout_does_not(tmp_path: Path) -> None:
    scraper = Scraper()

    def read_gauges(stores: list[Store], name: str) -> list[float]:
        return [store.member.metrics.value(f"antientropy_replicator_{name}", keyspace="kv") for store in stores]

    @replicated_dicts.in_cluster
    async def _(cluster: MemoryCluster) -> None:
        async def observe(minutes: int) -> None:
            for _ in range(minutes * 60 // SCRAPE_SECONDS):
                await scraper.scrape(cluster.nodes)

        stores = await start_settled(cluster, 2)
        for number in range(8):
            stores.append(Store({}, HOUR))
            await cluster.start_node(setup=stores[-1].attach)
            stores[-1].put(number)
            await cluster.stop(stores.pop(0).member)
            await observe(2)
        scraper.expect(during="1h")
        stores[1].merge = fail
        stores[0].put("key")
        await observe(1)
        assert (read_gauges(stores, "pending_rows"), read_gauges(stores, "repair_failing")) == ([1, 0], [1, 1])
        await observe(16)
        scraper.expect("ReplicasStayApart")
        assert read_gauges(stores, "unrepaired_seconds") == pytest.approx([18 * 60] * 2, abs=65)
        stores[1].merge = stores[1].store_rows
        await stores[0].repair()
        await observe(1)
        scraper.expect()
        assert read_gauges(stores, "unrepaired_seconds") == pytest.approx([60] * 2, abs=1)

    scraper.evaluate(tmp_path)
