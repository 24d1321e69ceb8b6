"""What an operator does with nodetool: leave, remove, replace, gossip off and on, seeds, full restarts."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from commands import Ran
from kv_nodes import Nodes, alive, client_of, until

from gossiper_tools.kvstore import Consistency, KvStoreNode
from gossiper_tools.kvstore.errors import BootstrappingError, StartError, StoppingError


@pytest.fixture
async def nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Nodes]:
    async with Nodes(tmp_path, capsys) as made:
        yield made


async def listed(nodes: Nodes, node: KvStoreNode) -> dict[str, str]:
    """What ``nodetool status`` shows: the two letters by endpoint."""
    ran = await nodes.nodetool(node, "status", "--output", "json")
    return {entry["endpoint"]: entry["status"] for entry in ran.json["nodes"]}


async def refusal(nodes: Nodes, name: str, **settings: Any) -> str:
    """Why a node does not start."""
    with pytest.raises(StartError) as caught:
        await nodes.start(name, **settings)
    assert "\n" not in str(caught.value)
    return str(caught.value)


async def test_a_node_that_left_comes_back_only_with_rejoin(nodes: Nodes) -> None:
    one, two, three = await nodes.cluster("1", "2", "3")
    left = await nodes.nodetool(three, "decommission")
    assert left == Ran(0, "Left the cluster: 2 of 2 live peers know\n", "")
    for other in (one, two):
        assert three.gossiper.endpoint not in await listed(nodes, other)
    async with client_of(three) as client:
        with pytest.raises(StoppingError, match="has left the cluster; ask another one"):
            await client.get(b"city")
    info = (await nodes.nodetool(three, "info", "--output", "json")).json
    assert (info["status"], info["serving"], info["gossip_active"]) == ("LEFT", False, False)
    async with client_of(two) as client:
        assert await client.put(b"city", b"Rome") > 0, "the others go on"
    refused = await nodes.nodetool(two, "decommission")
    assert refused.status == 1
    assert "without this node writes would need 2 of 3 replicas, 1 alive" in refused.err

    await nodes.stop("3")
    settings: dict[str, Any] = {"seeds": (one.gossiper.endpoint,), "replication_factor": 3}
    assert "has left the cluster; set rejoin to come back" in await refusal(nodes, "3", **settings)
    await nodes.see_each_other(one, two, await nodes.start("3", rejoin=True, **settings))


async def test_a_removed_node_may_come_back_as_a_new_one(nodes: Nodes) -> None:
    one, two, three = await nodes.cluster("1", "2", "3")
    endpoint, host_id = three.gossiper.endpoint, three.gossiper.host_id
    living = await nodes.nodetool(one, "removenode", host_id)
    assert (living.status, living.out) == (1, "")
    assert f"{endpoint} is alive" in living.err
    await nodes.stop("3")
    removed = await nodes.nodetool(one, "removenode", host_id)
    assert removed == Ran(0, f"Removed {endpoint} (host id {host_id})\n", "")
    await until(lambda: endpoint not in two.membership.replicas("kv"))
    settings: dict[str, Any] = {"seeds": (one.gossiper.endpoint,), "replication_factor": 3}
    reason = await refusal(nodes, "3", **settings)
    assert f"(host id {host_id}) was removed from the cluster by {one.gossiper.host_id}" in reason
    shutil.rmtree(nodes.directory / "3")
    await nodes.see_each_other(one, two, await nodes.start("3", **settings))


async def test_assassination_spares_the_living_unless_forced(nodes: Nodes) -> None:
    one, two = await nodes.cluster("1", "2")
    endpoint = two.gossiper.endpoint
    spared = await nodes.nodetool(one, "assassinate", endpoint)
    assert spared.status == 1
    assert "stop it first, or use --force" in spared.err
    killed = await nodes.nodetool(one, "assassinate", "--force", endpoint)
    assert killed == Ran(0, f"Assassinated {endpoint}\n", "")
    await nodes.see_each_other(one, two)  # nobody speaks for a node that lives


async def test_a_new_node_takes_the_place_of_a_dead_one_and_gets_its_rows(nodes: Nodes) -> None:
    one, two, three = await nodes.cluster("1", "2", "3")
    async with client_of(one) as client:
        await client.put(b"city", b"Paris")
    settings: dict[str, Any] = {"seeds": (one.gossiper.endpoint,), "replication_factor": 3}
    assert "is alive, its heartbeat moves" in await refusal(nodes, "4", replace=two.gossiper.host_id, **settings)
    await nodes.stop("3")
    four = await nodes.start("4", replace=three.gossiper.host_id, **settings)
    await nodes.see_each_other(one, two, four)
    async with client_of(four) as client:
        row = None
        while row is None:
            try:
                row = await client.get(b"city", consistency=Consistency.LOCAL)
            except BootstrappingError:
                await until(lambda: four.store.row_count)
    assert row.value == b"Paris"


async def test_gossip_off_and_on_and_a_drain(nodes: Nodes) -> None:
    one, two = await nodes.cluster("1", "2")
    async with client_of(two) as client:
        await client.put(b"city", b"Paris")
        assert await nodes.nodetool(two, "disablegossip") == Ran(0, "", "")
        assert (await nodes.nodetool(two, "statusgossip")).out == "not running\n"
        await until(lambda: len(alive(one)) == 1)
        assert await client.get(b"city", consistency=Consistency.LOCAL), "clients are served all the same"
        assert "gossip is off on this node" in (await nodes.nodetool(two, "decommission")).err
        assert await nodes.nodetool(two, "enablegossip") == Ran(0, "", "")
        await nodes.see_each_other(one, two)
        assert await nodes.nodetool(two, "waitsettled") == Ran(0, "settled\n", "")

        assert await nodes.nodetool(two, "drain") == Ran(0, "", "")
        await until(lambda: len(alive(one)) == 1)
        with pytest.raises(StoppingError, match="this node was drained"):
            await client.get(b"city", consistency=Consistency.LOCAL)
    assert "this node was drained" in (await nodes.nodetool(two, "enablegossip")).err


async def test_seeds_from_a_file_are_read_again(nodes: Nodes, tmp_path: Path) -> None:
    one = await nodes.start("1", replication_factor=2)
    seed = one.gossiper.endpoint
    assert (await nodes.nodetool(one, "getseeds")).out == "This node has no seed except itself\n"
    file = tmp_path / "seeds"
    file.write_text(f"{seed}  # the first\n")
    two = await nodes.start("2", replication_factor=2, seeds=(f"file:{file}",))
    await nodes.see_each_other(one, two)
    file.write_text(f"{seed}\nnonsense\n")
    bad = await nodes.nodetool(two, "reloadseeds")
    assert (bad.status, seed in bad.out) == (4, True), "the old list stays"
    assert "line 2: 'nonsense' is not host:port" in bad.err
    file.write_text(f"{seed}\n127.0.0.1:1\n")
    good = (await nodes.nodetool(two, "reloadseeds", "--output", "json")).json
    assert (good["seeds"], good["added"]) == ([seed, "127.0.0.1:1"], ["127.0.0.1:1"])


async def test_a_node_that_is_added_gets_the_rows_of_the_others(nodes: Nodes) -> None:
    one, _ = await nodes.cluster("1", "2")
    async with client_of(one) as client:
        await client.put(b"city", b"Paris")
    added = await nodes.start("3", seeds=(one.gossiper.endpoint,), replication_factor=2)
    await until(lambda: added.store.row_count)
