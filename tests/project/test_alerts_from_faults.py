"""Causes faults in clusters, scrapes their metrics, and lets ``promtool`` evaluate all shipped rules on the samples.

The nodes are complete but run in virtual time, so the rules keep their real delays.
"""

import asyncio
import json
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
import replicated_dicts
import sharded_nodes
from pages import ROOT
from prometheus_client import generate_latest
from replicated_dicts import HOUR, Store, fail, start_settled
from sharded_nodes import ShardedCluster
from skips import find_program

from antientropy import AsyncSharedMap
from antientropy.sharding.node import ShardedNode
from gossiper import AsyncGossiper
from gossiper.admin import GossipAdmin
from gossiper.testing import MemoryCluster
from gossiper.v1.admin_pb2 import DrainRequest
from gossiper_tools.kvstore.service import KeyValueService
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb

pytestmark = pytest.mark.slow

SCRAPE_SECONDS = 15
#: Idle gossip rounds take most of the CPU time of these tests.
SLOW_GOSSIP: dict[str, Any] = {"interval_seconds": 4}
RULES_PATH = ROOT / "docs" / "monitoring" / "alerts.yml"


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

    async def observe(self, members: Iterable[AsyncGossiper], minutes: int) -> None:
        members = list(members)
        for _ in range(minutes * 60 // SCRAPE_SECONDS):
            await self.scrape(members)

    def expect(self, *alerts: str, during: str = "1s") -> None:
        """Expect that exactly ``alerts`` have fired in the time up to the last scrape."""
        firing = 'ALERTS{alertstate="firing"}'
        self._checks.append(
            {
                "expr": f"max by (alertname) (max_over_time({firing}[{during}]))",
                "eval_time": f"{(self._count - 1) * SCRAPE_SECONDS}s",
                "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in alerts],
            }
        )

    def evaluate(self, directory: Path) -> None:
        text = RULES_PATH.read_text()
        series = [
            {"series": name, "values": " ".join(values.get(number, "stale") for number in range(self._count))}
            for name, values in self._series.items()
            if name.partition("{")[0] in text
        ]
        interval, rules = f"{SCRAPE_SECONDS}s", str(RULES_PATH)
        test = {"interval": interval, "input_series": series, "promql_expr_test": self._checks}
        path = directory / "tests.yml"
        path.write_text(json.dumps({"rule_files": [rules], "evaluation_interval": interval, "tests": [test]}))
        command = [find_program("promtool"), "test", "rules", str(path)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        assert result.returncode == 0, result.stdout + result.stderr


async def drain(member: AsyncGossiper) -> None:
    """Drain a member, whether or not its handover finishes."""
    await GossipAdmin(member).Drain(DrainRequest(), AsyncMock())


def test_healthy_day_is_silent_and_a_crash_after_it_fires(tmp_path: Path) -> None:
    scraper, stores = Scraper(), dict[AsyncGossiper, Store]()

    @replicated_dicts.in_cluster
    async def _(cluster: MemoryCluster) -> None:
        async def start_worker(store: Store) -> None:
            def attach(member: AsyncGossiper) -> None:
                stores[member] = store
                store.attach(member)
                AsyncSharedMap(member, "flags")
                member.run_periodically("report", AsyncMock(), interval_seconds=60)

            await cluster.start_node(f"127.0.0.{len(stores) + 1}:7000", setup=attach, seeds=list_seeds(), **SLOW_GOSSIP)

        def list_seeds() -> tuple[str, ...]:
            return tuple(member.endpoint for member in cluster.nodes)

        async def retire(old: AsyncGossiper) -> None:
            for member in cluster.nodes:
                stores[member].put(old.endpoint + member.endpoint, member=member)
            await cluster.stop(old)
            await scraper.observe(cluster.nodes, 1)

        for number in range(4 + 3 * 4):  # Four members, and three rollouts.
            await start_worker(Store({}, HOUR, name=f"db{number}"))
            await scraper.scrape(cluster.nodes)
            if len(cluster.nodes) > 4:
                await retire(cluster.nodes[0])
        for worker in list(cluster.nodes):  # Each worker is recycled.
            await start_worker(stores[worker])
            await retire(worker)
        members = cluster.nodes
        await drain(members[0])  # Its view freezes, but it is still scraped.
        await scraper.observe(members, 17)
        await retire(members[0])
        await retire(cluster.nodes[0])
        survivors = list(cluster.nodes)
        for member in survivors:
            await cluster.stop(member)
        for member in survivors:  # Only their files show that the other members have stopped.
            await cluster.restart(member, seeds=(survivors[0].endpoint,))
        await scraper.observe(cluster.nodes, 17)
        scraper.expect(during="1d")

        for alert in "MemberDown", "NoMemberReports":
            await cluster.kill(cluster.nodes[0])
            await scraper.observe(cluster.nodes, 3)
            scraper.expect(alert)

    scraper.evaluate(tmp_path)


@sharded_nodes.in_cluster
async def test_stopped_kvstore_node_fires_and_a_decommissioned_one_does_not(
    cluster: ShardedCluster, tmp_path: Path
) -> None:
    scraper = Scraper()

    async def observe(minutes: int) -> None:
        await scraper.observe((node.gossiper for node in cluster.nodes.values()), minutes)

    await cluster.grow_and_fill(
        4, forget_seconds=120, **SLOW_GOSSIP
    )  # A node owns its data even after gossip has forgotten it.
    await cluster[4].commands.decommission()
    await observe(6)
    await cluster.nodes.pop(4).stop()
    scraper.expect(during="1h")
    await cluster.nodes.pop(3).stop()
    await observe(6)
    scraper.expect("KvstoreNodeIsDown", during="1h")

    await cluster.kill(2)
    await scraper.scrape([cluster[1].gossiper])
    await drain(cluster[1].gossiper)  # It never learns that the others return.
    await asyncio.gather(cluster.start(2, **SLOW_GOSSIP), cluster.start(3, **SLOW_GOSSIP))
    await observe(6)
    scraper.expect("KvstoreNodeIsDown", "MemberDown")  # No member has received its announcement.
    await cluster.nodes.pop(1).stop()
    await cluster.start(1, **SLOW_GOSSIP)
    await observe(1)
    scraper.expect()

    await drain(cluster[1].gossiper)
    await observe(6)
    scraper.expect("KvstoreNodeIsDown")
    await drain(cluster[2].gossiper)
    await drain(cluster[3].gossiper)
    await observe(3)
    scraper.expect("NoMemberReports", "NoKvstoreNodeReports")
    scraper.evaluate(tmp_path)


@sharded_nodes.in_cluster
async def test_outage_of_kvstore_fires_and_a_rolling_restart_does_not(cluster: ShardedCluster, tmp_path: Path) -> None:
    scraper, services = Scraper(), dict[ShardedNode, KeyValueService]()
    context = Mock(abort=AsyncMock(side_effect=grpc.aio.AbortError), invocation_metadata=tuple)

    async def serve(minutes: float) -> None:
        for _ in range(round(minutes * 60 / SCRAPE_SECONDS)):
            for node in cluster.nodes.values():
                if node not in services:
                    services[node] = KeyValueService(Mock(return_value=node))
                    node.gossiper.metrics.add_collector(services[node].requests.histogram)
                for key in b"city", b"":  # An invalid request is the client's fault.
                    with suppress(grpc.aio.AbortError):
                        await services[node].Write(pb.WriteRequest(mutations=[pb.Mutation(key=key)]), context)
            await scraper.scrape(node.gossiper for node in cluster.nodes.values())

    await cluster.grow_and_fill(3, **SLOW_GOSSIP)
    for number in (1, 2, 3) * 11:  # As in a large cluster, some node is down for more than half an hour.
        await drain(cluster[number].gossiper)
        await serve(0.25)
        await cluster.nodes.pop(number).stop()
        await serve(0.75)
        await cluster.start(number, **SLOW_GOSSIP)
        await asyncio.sleep(5)
    await serve(0.5)
    scraper.expect(during="1h")
    await cluster.kill(2, 3)
    await serve(1.5)
    scraper.expect("QuorumIsLost", "NodeIsCutOff")
    assert not cluster[1].gossiper.not_ready_reason()
    await serve(2.5)
    scraper.expect("QuorumIsLost", "NodeIsCutOff", "MemberDown", "RequestsFail")
    await serve(24)
    await cluster.start(2, **SLOW_GOSSIP)
    await serve(3)
    scraper.expect("PartitionsLackACopy", "MemberDown", "KvstoreNodeIsDown")
    scraper.evaluate(tmp_path)


def test_broken_store_fires_and_a_rollout_does_not(tmp_path: Path) -> None:
    scraper = Scraper()

    def read_gauges(stores: list[Store], name: str) -> list[float]:
        return [store.member.metrics.value(f"antientropy_replicator_{name}", keyspace="kv") for store in stores]

    @replicated_dicts.in_cluster
    async def _(cluster: MemoryCluster) -> None:
        async def observe(minutes: int) -> None:
            await scraper.observe(cluster.nodes, minutes)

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


@pytest.mark.parametrize(("count", "leaving", "is_drained"), [(2, 0, True), (2, 1, False), (3, 1, False)])
def test_scale_down_during_a_repair_is_silent(tmp_path: Path, count: int, leaving: int, *, is_drained: bool) -> None:
    scraper = Scraper()

    @replicated_dicts.in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = [replicated_dicts.SlowStore({}, HOUR) for _ in range(count)]
        members = [await cluster.start_node(setup=store.attach, **SLOW_GOSSIP) for store in stores]
        await scraper.observe(members, 3)
        for store in stores:
            store.scan_seconds = 30
        repair = asyncio.create_task(stores[0].replicator.repair())
        await asyncio.sleep(10)
        await (drain(members[leaving]) if is_drained else cluster.stop(members.pop(leaving)))
        await asyncio.gather(repair, return_exceptions=True)
        await scraper.observe(members, 17)
        scraper.expect(during="1h")

    scraper.evaluate(tmp_path)


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_held_store_fires_despite_restarts_and_a_brief_failure_does_not(tmp_path: Path, workers: int) -> None:
    scraper = Scraper()

    @replicated_dicts.in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node(setup=Store({"key": (1, "v")}, HOUR).attach, **SLOW_GOSSIP)
        delayed, held = Store({}, HOUR), Store({}, HOUR, name="held")
        delayed.merge = held.merge = fail
        await cluster.start_node(setup=delayed.attach, wait=False, **SLOW_GOSSIP)
        await scraper.observe(cluster.nodes, 1)
        assert not delayed.is_ready()
        delayed.merge = delayed.store_rows
        await scraper.observe(cluster.nodes, 22)
        for _ in range(workers):
            await cluster.start_node(setup=held.attach, wait=False, **SLOW_GOSSIP)
        for _ in range(4):
            await scraper.observe(cluster.nodes, 2)
            scraper.expect(during="1h")
            await cluster.stop(replicated_dicts.list_workers(cluster, held)[0])
            await scraper.observe(cluster.nodes, 1)
            await cluster.start_node(setup=held.attach, wait=False, **SLOW_GOSSIP)
        await scraper.observe(cluster.nodes, 5)
        scraper.expect("StoreCannotBeFilled", "ReplicasStayApart")
        held.merge = held.store_rows
        await scraper.observe(cluster.nodes, 8)
        scraper.expect()

    scraper.evaluate(tmp_path)
