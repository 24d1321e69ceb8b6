"""Runs the code in docs/data-centers.md, and checks its promises and its figures."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from pages import ROOT, find_example
from replicated_dicts import HOUR, Store
from sharded_nodes import KEYS, ShardedCluster, in_cluster

from antientropy.sharding.errors import RequestError
from gossiper import AsyncGossiper, CallError, ConfigError, GossipConfig, Gossiper, Run, Tenure
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore.devcluster.children import reserve_port
from peerkit.tls.secret import generate_secret

pytestmark = pytest.mark.slow

PAGE = "data-centers.md"
CENTERS = ("east", "west", "north")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as exit_stack:
        yield exit_stack


def reserve_address(stack: ExitStack) -> str:
    return f"127.0.0.1:{stack.enter_context(reserve_port())}"


def test_each_center_has_its_own_members_and_its_own_leader(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    addresses = {center: reserve_address(stack) for center in ("east", "west")}
    monkeypatch.setenv("GOSSIPER_SEEDS", addresses["east"])
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.2")
    reporters: set[str] = set()
    for center, address in addresses.items():

        def write_report(_run: Run, center: str = center) -> None:
            reporters.add(center)

        monkeypatch.setenv("GOSSIPER_LISTEN", address)
        program: dict[str, Any] = {"write_report": write_report}
        exec(find_example(PAGE, "neighbors").replace("east", center), program)
        stack.callback(program["g"].stop)
        assert [member.endpoint for member in program["neighbors"]] == [address]
    west = program["g"]
    eventually(lambda: west.is_alive(addresses["east"]))
    for center, address in addresses.items():
        assert [member.endpoint for member in west.members(where={"DC": center})] == [address]
        assert {west.owner(str(key), where={"DC": center}).endpoint for key in range(20)} == {address}
    eventually(lambda: reporters == {"east", "west"})


async def cut_off_east(cluster: MemoryCluster, leaders: list[AsyncGossiper]) -> None:
    """Start two members per center, and cut off the east. Each tenure of its job adds the member to ``leaders``."""

    def add_job(member: AsyncGossiper) -> None:
        async def lead(_tenure: Tenure) -> None:
            leaders.append(member)

        member.run_while_leader("report-east", lead)

    east = [await cluster.start_node(datacenter="east", setup=add_job) for _ in range(2)]
    others = [await cluster.start_node(datacenter=center) for center in 2 * CENTERS[1:]]
    await asyncio.sleep(30)
    assert len(leaders) == 1
    cluster.partition(east, others)


def test_center_that_is_cut_off_keeps_its_leader_and_replaces_it_in_about_a_minute() -> None:
    async def scenario() -> None:
        leaders: list[AsyncGossiper] = []
        async with MemoryCluster() as cluster:
            await cut_off_east(cluster, leaders)
            for _ in range(30):
                await asyncio.sleep(1)
                assert leaders[0].leader("report-east") is not None
            assert len(leaders) == 1
            await cluster.kill(leaders[0])
            await cluster.wait_until(lambda: len(leaders) == 2, 75)

    run(scenario())


def test_center_with_fewer_than_min_members_loses_its_leader() -> None:
    async def scenario() -> None:
        leaders: list[AsyncGossiper] = []
        async with MemoryCluster(min_members=4) as cluster:
            await cut_off_east(cluster, leaders)
            await cluster.wait_until(lambda: leaders[0].leader("report-east") is None)

    run(scenario())


@in_cluster
async def test_kvstore_needs_two_of_three_centers(cluster: ShardedCluster) -> None:
    center_by_node = dict(enumerate(2 * CENTERS, start=1))
    for number, center in center_by_node.items():
        await cluster.start(number, datacenter=center)
    await cluster.settle()
    await cluster.write(KEYS)
    for key in KEYS:
        holders = [center for number, center in center_by_node.items() if cluster.stores[number].get(key)]
        assert sorted(holders) == sorted(CENTERS)

    east_links = list(product(map(cluster.endpoint, (1, 4)), map(cluster.endpoint, (2, 3, 5, 6))))
    for link in east_links:
        cluster.network.delay(*link, 0.05)
    for request in cluster[1].put(KEYS[0], b"old"), cluster[1].get(KEYS[0]):
        started_at = cluster.now()
        await request
        assert cluster.now() - started_at >= 0.099, "a round trip over the WAN, in virtual time"

    for link in east_links:
        cluster.network.cut(*link)
    with pytest.raises(RequestError):
        await cluster[1].get(KEYS[0])
    with pytest.raises(RequestError):
        await cluster[1].put(KEYS[1], b"rejected")
    await cluster[2].put(KEYS[0], b"new")
    assert await cluster[3].get(KEYS[0]) == b"new"


def test_replicator_accepts_writes_on_both_sides_and_repairs_after_the_cut() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            east, west, north = stores = [Store({}, HOUR) for _ in CENTERS]
            for center, store in zip(CENTERS, stores, strict=True):
                await cluster.start_node(datacenter=center, setup=store.attach)
            await asyncio.sleep(70)  # The repairs of the start must not deliver the pushed row.
            east.put("city", 1, "Paris")
            await cluster.wait_until(lambda: all("city" in store.rows for store in stores), 1)

            cluster.partition(east.member, [west.member, north.member])
            await asyncio.sleep(30)
            east.put("city", 3, "Rome")
            west.put("city", 2, "Oslo")
            west.put("river", 1, "Seine")
            await asyncio.sleep(30)
            assert (east.rows["city"], north.rows["city"]) == ((3, "Rome"), (2, "Oslo"))

            cluster.heal()
            expected = {"city": (3, "Rome"), "river": (1, "Seine")}
            await cluster.wait_until(lambda: all(store.rows == expected for store in stores), 75)

    run(scenario())


def test_gateways_relay_a_call_between_pools_that_are_configured_by_variables(
    stack: ExitStack, tmp_path: Path, eventually: Callable[..., None]
) -> None:
    wan_addresses = {"east": reserve_address(stack), "west": reserve_address(stack)}
    source = (ROOT / "examples" / "gateway.py").read_text()
    source = source.replace("10.1.0.1:7200", wan_addresses["east"]).replace("10.2.0.1:7200", wan_addresses["west"])
    (tmp_path / "gateway.py").write_text(source)
    workers = {}
    for center, wan_address in wan_addresses.items():
        lan_address, worker_address = reserve_address(stack), reserve_address(stack)
        worker = workers[center] = Gossiper(f"shop-{center}", listen=worker_address, seeds=(worker_address,))
        worker.handler("hit")(lambda user, center=center: f"{user} in {center}")
        stack.enter_context(worker)
        variables = {"GOSSIPER_LISTEN": lan_address, "GOSSIPER_SEEDS": worker_address}
        command = [sys.executable, str(tmp_path / "gateway.py"), center, wan_address]
        gateway = stack.enter_context(subprocess.Popen(command, env=os.environ | variables))
        stack.callback(gateway.kill)
    program: dict[str, Any] = {"g": workers["east"]}

    def is_relayed() -> bool:
        try:
            exec(find_example(PAGE, "hits ="), program)
        except CallError:
            return False
        return True

    eventually(is_relayed)
    assert program["hits"] == "ada in west"
    assert [len(worker.members()) for worker in workers.values()] == [2, 2], "a worker knows only its own gateway"


def test_variables_override_keyword_arguments_but_not_a_config(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_CLUSTER_NAME", "shop-east")
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.1:7100")
    monkeypatch.setenv("GOSSIPER_SEEDS", "127.0.0.1:7101")
    settings: dict[str, Any] = {"cluster_name": "shop-wan", "listen": "127.0.0.1:7200", "seeds": ("127.0.0.1:7201",)}
    overridden, kept = Gossiper(**settings).config, Gossiper(GossipConfig(**settings)).config
    assert [getattr(overridden, name) for name in settings] == ["shop-east", "127.0.0.1:7100", ("127.0.0.1:7101",)]
    assert {name: getattr(kept, name) for name in settings} == settings


def test_config_reads_the_variable_of_the_secret_unless_it_has_its_own(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("GOSSIPER_SECRET_FILE", str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match="GOSSIPER_SECRET_FILE"):
        stack.enter_context(Gossiper(GossipConfig(cluster_name="shop-wan", listen="127.0.0.1:0")))
    stack.enter_context(Gossiper(GossipConfig(cluster_name="shop-wan", listen="127.0.0.1:0", secret=generate_secret())))
