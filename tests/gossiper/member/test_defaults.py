"""Tests for members that are created from a cluster name, and for the everyday forms of their arguments."""

import asyncio
import itertools
import os
import socket
import uuid
from contextlib import AsyncExitStack
from typing import Any

import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, ConfigError, EndpointView, GossipConfig, Gossiper, UserEvent
from gossiper.core.model.endpoints import expand_port_range, format_port_ranges, parse_endpoint
from gossiper.core.model.messages import STARTUP_GENERATION, Reply, Request
from gossiper.limits import SENDS_IN_FLIGHT_MAX
from gossiper.member.defaults import choose_port_range
from gossiper.testing import MemoryCluster, run
from gossiper.transport.memory import MemoryTransport


def test_ports_of_a_shared_cluster_depend_only_on_the_name_and_are_not_ephemeral(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1001)
    config = Gossiper("shop", plaintext=True).config
    assert (config.listen, config.seeds) == ("127.0.0.1:18560-18623", ("127.0.0.1:18560-18623",))
    for number in range(500):
        ports = [parse_endpoint(endpoint)[1] for endpoint in expand_port_range(choose_port_range(f"c{number}"))]
        assert len(ports) == 64
        assert 1024 <= ports[0] < ports[-1] < 30_000


def test_environment_overrides_keywords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_RACK", "b")
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.2:7000-7003")
    config = AsyncGossiper("shop", rack="a", metadata={"role": "web"}).config
    assert (config.rack, config.metadata, config.seeds) == ("b", {"role": "web"}, ("127.0.0.2:7000-7003",))
    monkeypatch.setenv("GOSSIPER_SEEDS", "127.0.0.3:7000")
    monkeypatch.setenv("GOSSIPER_CLUSTER_NAME", "staging")
    config = Gossiper().config
    assert (config.cluster_name, config.seeds) == ("staging", ("127.0.0.3:7000",))
    assert Gossiper(GossipConfig.local()).config.rack == "rack1"


def test_contradictory_settings_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^listen"):
        Gossiper("shop", seeds=["dns:shop.invalid:7000"])
    with pytest.raises(ConfigError, match=r"^listen"):
        Gossiper("shop", advertise="127.0.0.2:7000")
    with pytest.raises(TypeError, match="rack"):
        Gossiper(GossipConfig.local(), rack="a")
    with pytest.raises(TypeError, match="cluster_name"):
        Gossiper("shop", cluster_name="other")
    with pytest.raises(ConfigError, match=r"(?i)cluster_name"):
        Gossiper()


def test_config_keeps_its_own_copy_of_collections() -> None:
    metadata = {"role": "web"}
    seeds: Any = ["127.0.0.1:7000"]
    config = GossipConfig(cluster_name="shop", listen="127.0.0.1:0", metadata=metadata, seeds=seeds)
    metadata.clear()
    seeds.clear()
    assert (config.metadata, config.seeds) == ({"role": "web"}, ("127.0.0.1:7000",))


@pytest.mark.slow
async def test_clusters_share_their_ports_with_each_other_and_with_foreign_services() -> None:
    name = uuid.uuid4().hex
    ports = choose_port_range(name, os.geteuid())
    names = (f"{name}{number}" for number in itertools.count())
    other_name = next(text for text in names if choose_port_range(text, os.geteuid()) == ports)
    silent_address, http_address = map(parse_endpoint, expand_port_range(ports)[:2])

    def reject(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with asyncio.timeout(60), AsyncExitStack() as stack:
        stack.enter_context(socket.create_server(silent_address))
        await stack.enter_async_context(await asyncio.start_server(reject, *http_address))
        nodes = [AsyncGossiper(text, interval_seconds=0.1) for text in (name, other_name) * 2]
        assert {node.config.listen for node in nodes} == {ports}
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        for node in nodes:
            expected = {other.endpoint for other in nodes if other.config.cluster_name == node.config.cluster_name}
            while set(list_endpoints(node.members(alive=True))) != expected:
                await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("silent_ports", [(), (7000, 7002, 7050), tuple(range(7048, 7064))])
def test_workers_that_start_together_form_one_cluster_with_few_calls(
    silent_ports: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    send = MemoryTransport.send

    async def count(transport: MemoryTransport, peer: str, request: Request, timeout_seconds: float) -> Reply:
        if request.sender.generation == STARTUP_GENERATION:
            calls.append(peer)
        return await send(transport, peer, request, timeout_seconds)

    monkeypatch.setattr(MemoryTransport, "send", count)

    async def scenario() -> None:
        async with MemoryCluster(seeds=("127.0.0.1:7000-7063",)) as cluster:
            for port in silent_ports:
                foreign = await cluster.start_node(f"127.0.0.1:{port}", cluster_name=f"other{port}", seeds=())
                cluster.network.hang(foreign.endpoint)
            ports = [port for port in range(7000, 7064) if port not in silent_ports][:32]
            nodes = await asyncio.gather(*(cluster.start_node(f"127.0.0.1:{port}") for port in ports))
            assert sum(not node._runner.engine.search.members_that_replied for node in nodes) == 1
            assert len(calls) < 32 * 32

    run(scenario())


@cluster_of(0)
async def test_worker_that_starts_while_another_is_stalled_finds_it_when_it_resumes(cluster: Members) -> None:
    seeds = ("127.0.0.1:7000-7063",)
    first = await cluster.start_node("127.0.0.1:7000", seeds=seeds)
    cluster.network.cut(first.endpoint, "127.0.0.1:7001")
    second = await cluster.start_node("127.0.0.1:7001", seeds=seeds)
    await asyncio.sleep(20)
    cluster.network.heal_all()
    await cluster.wait_until(lambda: second.is_alive(first.endpoint), 7)


@cluster_of(0)
async def test_search_calls_more_targets_than_a_member_calls_concurrently(cluster: Members) -> None:
    absent_seeds = [f"127.0.2.{number + 1}:7000" for number in range(SENDS_IN_FLIGHT_MAX)]
    member = await cluster.start_node("127.0.4.1:7000", seeds=())
    newcomer = await cluster.start_node("127.0.3.1:7000", seeds=(*absent_seeds, member.endpoint))
    assert newcomer.member(member.endpoint) is not None


def list_endpoints(views: tuple[EndpointView, ...]) -> list[str]:
    return [view.endpoint for view in views]


@cluster_of(4, metadata={"role": "web"})
async def test_filters_select_members_by_metadata_health_and_liveness(cluster: Members) -> None:
    a, b, c, d = cluster.nodes
    await b.publish({"queue:mail/eu": "yes"})
    await c.publish({"queue:mail/eu": "yes", "role": "cron"})
    c.set_health(serving=False)
    await cluster.stop(d)
    await cluster.converged()
    assert [view.metadata["role"] for view in a.members()] == ["web", "web", "cron", "web"]
    assert not hasattr(a.members()[0], "states")
    both = {"role": "web", "queue:mail/eu": "yes"}
    assert list_endpoints(a.members(where=both)) == [owner.endpoint for owner in a.owners("k", 9, where=both)]
    assert list_endpoints(a.members(where=both)) == [b.endpoint]
    assert list_endpoints(a.members(serving=True)) == [a.endpoint, b.endpoint]
    assert list_endpoints(a.members(serving=False, alive=True)) == [c.endpoint]
    assert [owner.endpoint for owner in a.owners("k", 9, serving=False)] == [c.endpoint]
    assert list_endpoints(a.members(alive=False)) == [d.endpoint]
    assert a.owners("k", 0) == ()


@cluster_of(2)
async def test_payloads_may_be_strings(cluster: Members) -> None:
    a, b = cluster.nodes
    events = b.events()
    await a.broadcast("forget", "thé")
    event = await anext(event async for event in events if isinstance(event, UserEvent))
    assert (event.text, event.payload) == ("thé", b"th\xc3\xa9")


@cluster_of(4)
async def test_owners_follow_a_change_of_rack(cluster: Members) -> None:
    a, *_, d = cluster.nodes
    assert len(a.owners("k", 2)) == 2
    await d.publish({"RACK": "other"})
    await cluster.converged()
    for key in map(str, range(30)):
        assert d.endpoint in [owner.endpoint for owner in a.owners(key, 2)]


def test_messages_list_consecutive_ports_as_a_range() -> None:
    endpoints = ["b:10", "b:9", "a:8", "b:12", *expand_port_range("[::1]:1-3")]
    assert format_port_ranges(endpoints) == "[::1]:1-3, a:8, b:9-10, b:12"
