"""Tests the answers that nodetool gives to an operator's questions, against real nodes over gRPC."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from unittest.mock import DEFAULT, patch

import pytest
from commands import run_nodetool
from kv_nodes import InProcessNodes, create_client, wait_until
from replicated_dicts import Store

from antientropy import RepairMode, RepairOptions, Row, limits
from antientropy.repair.history import fetch_peer_histories
from antientropy.sharding.page import build_repair_overview
from gossiper import AsyncGossiper, GossipConfig
from gossiper_tools.kvstore import KvStoreNode
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow


@pytest.fixture
async def nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[InProcessNodes]:
    async with InProcessNodes(tmp_path, capsys) as started:
        yield started


def write_one_copy(cluster: Sequence[KvStoreNode], keys: Sequence[bytes], value: bytes = b"value") -> None:
    for node in cluster:
        own_keys = [key for key in keys if node.sharded.replicas(key)[0] == node.gossiper.endpoint]
        node.store.apply([Row(key, 1, value) for key in own_keys], from_repair=True)


async def test_drain_refuses_to_break_a_quorum(nodes: InProcessNodes) -> None:
    a, b, c = await nodes.start_cluster("a", "b", "c")
    first = await nodes.nodetool(c, "drain")
    assert (first.status, c.gossiper.endpoint in first.out, first.err) == (0, True, "")
    await nodes.wait_until_alive(a, b)
    (await nodes.nodetool(b, "drain")).assert_error(1, c.gossiper.endpoint, "--force")
    async with create_client(b) as client:
        await client.put(b"city", b"Paris")
    assert (await nodes.nodetool(b, "drain", "--force")).status == 0
    assert (await nodes.nodetool(b, "drain")).status == 0


@pytest.mark.parametrize("factor", [1, 2])
async def test_drain_only_warns_with_few_copies(nodes: InProcessNodes, factor: int) -> None:
    a, b, _ = await nodes.start_cluster("a", "b", "c", replication_factor=factor)
    await nodes.stop("c")
    await nodes.wait_until_alive(a, b)
    (await nodes.nodetool(a, "drain")).assert_error(0, "warning", "quorum")


async def test_wait_alive_waits_until_the_nodes_serve(nodes: InProcessNodes) -> None:
    settings = {"replication_factor": 3, "seeds": (nodes.get_address("a"),)}
    a = await nodes.start("a", **settings)
    (await nodes.nodetool(a, "status", "--wait-alive=1", "--wait-seconds=2")).assert_error(1, "0 of 1", "serving")
    for name in "bc":
        await nodes.start(name, **settings)
    assert (await nodes.nodetool(a, "status", "--wait-alive=3", "--wait-seconds=90")).status == 0
    async with create_client(a) as client:
        await client.put(b"city", b"Paris")


async def test_wait_alive_waits_for_a_node_that_gossips_but_has_not_opened_its_store(
    nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, _ = await nodes.start_cluster("a", "b")
    await nodes.stop("b")
    await nodes.wait_until_alive(a)
    may_continue = asyncio.Event()
    monkeypatch.setattr(AsyncGossiper, "wait_joined", lambda _: may_continue.wait())
    start = asyncio.create_task(nodes.start("b", replication_factor=2, seeds=(nodes.get_address("a"),)))
    await wait_until(lambda: a.gossiper.is_alive(nodes.get_address("b")))
    result = await nodes.nodetool(a, "status", "--wait-alive=2", "--wait-seconds=2")
    may_continue.set()
    await start
    result.assert_error(1, "1 of 2", f"{nodes.get_address('b')} (")


async def test_page_has_the_schedule_of_a_node_that_has_just_received_its_ranges(nodes: InProcessNodes) -> None:
    for node in await nodes.start_cluster("a", "b", "c"):
        service, callers = node.sharded.engine, list[object]()

        def record(*_: object, callers: list[object] = callers, **__: object) -> object:
            callers.append(asyncio.current_task())
            return DEFAULT

        with patch(
            "antientropy.repair.descriptions.fetch_peer_histories", wraps=fetch_peer_histories, side_effect=record
        ):
            overview = await build_repair_overview(service, node.sharded.scheduler)
        assert callers.count(asyncio.current_task()) == 1, "the histories are fetched once"
        assert any(entry["due_at"] for entry in overview["ranges"])


async def test_keys_are_listed_and_one_repair_is_one_row(nodes: InProcessNodes, tmp_path: Path) -> None:
    a, *others = cluster = await nodes.start_cluster("a", "b", "c", replication_factor=2, repair_period_seconds=0)
    keys = [f"a key that is longer than a short line allows {number}" for number in range(300)]
    write_one_copy(cluster, [key.encode() for key in keys])

    flows = (await nodes.nodetool(a, "repair", "--preview", "--output=json")).json["previews"]
    assert sorted(key for flow in flows for key in flow["first_keys"] + flow["further_keys"]) == sorted(keys)
    assert {(len(flow["first_keys"]), flow["unlisted_count"]) for flow in flows} == {(10, 0)}
    text = (await nodes.nodetool(a, "repair", "--preview", "-v")).out
    assert (text.count("Starting preview"), all(f"{key}\n" in text for key in keys)) == (1, True)

    remote_key = next(key for key in keys if a.gossiper.endpoint not in a.sharded.replicas(key.encode()))
    for arguments, status in (["--preview", "--exit-code"], 3), ([], 0), (["--preview", "--exit-code"], 0):
        result = await nodes.nodetool(a, "repair", "--key", remote_key, *arguments)
        assert (result.status, "256" in result.out.splitlines()[-1]) == (status, False)

    text = (await nodes.nodetool(a, "repair")).out
    assert (bool(re.search(r"Nodes compared *: 3\n", text)), "Pairs" in text) == (True, False)
    history = (await nodes.nodetool(a, "repair_admin", "history", "--output=json")).json["repairs"]
    assert [repair["rows_differing"] for repair in history[:6]] == [299, 0, 1, 1, 300, 300]
    texts = [(await nodes.nodetool(node, "repair_admin", "history")).out for node in others]
    assert not any(repair["repair_id"][:8] in text for repair in history for text in texts)

    summary = (await nodes.nodetool(a, "repair_admin", "summarize")).out
    first, last = re.findall(r"(\w{16,})-(\w{16,})", summary)[-1]
    assert "1 of 256" in (await nodes.nodetool(a, "repair", "-st", first, "-et", last)).out


async def test_descent_is_summed_over_the_coordinators(nodes: InProcessNodes) -> None:
    a, *_ = cluster = await nodes.start_cluster("a", "b", "c", replication_factor=2, repair_period_seconds=0)
    keys = [b"key%d" % number for number in range(100)]
    # One key for each pair of replicas, so that each is found by another session.
    write_one_copy(cluster, list({frozenset(a.sharded.replicas(key)): key for key in keys}.values()))
    preview = (await nodes.nodetool(a, "repair", "--strategy=tree", "--preview", "--output=json")).json
    assert (preview["strategy"], set(preview["tree_nodes_differing"])) == ("tree", {3})
    result = await nodes.nodetool(a, "repair", "--strategy=tree", "-v")
    assert (result.status, result.err) == (0, "")
    assert re.search(r"Strategy +: tree\n.* 1 +: 48 \D+ 3 ", result.out), result.out
    assert (await nodes.nodetool(a, "repair", "--validate", "--exit-code")).status == 0


@pytest.mark.parametrize(("count", "key_bytes", "listed_count"), [(12_000, 8, 10_000), (3_000, 500, 2**20 // 500)])
async def test_further_keys_are_bounded(nodes: InProcessNodes, count: int, key_bytes: int, listed_count: int) -> None:
    cluster = await nodes.start_cluster("a", "b", "c", replication_factor=2, repair_period_seconds=0)
    write_one_copy(cluster, [b"%0*d" % (key_bytes, number) for number in range(count)])
    flows = (await nodes.nodetool(cluster[0], "repair", "--preview", "--output=json")).json["previews"]
    assert sum(len(flow["further_keys"]) for flow in flows) == listed_count
    assert sum(flow["unlisted_count"] + len(flow["first_keys"]) for flow in flows) == count - listed_count


async def test_progress_follows_the_rows_and_a_second_repair_says_why_it_waits(nodes: InProcessNodes) -> None:
    a, b, _ = await nodes.start_cluster("a", "b", "c", replication_factor=2, repair_period_seconds=0)
    keys, pair = (b"key%d" % number for number in range(600)), {a.gossiper.endpoint, b.gossiper.endpoint}
    a.store.apply([Row(key, 1, bytes(5_000)) for key in keys if set(a.sharded.replicas(key)) == pair], from_repair=True)
    service = a.sharded.engine
    service.throttle.set_limit(50_000)
    first = service.repair("kv")
    while not (update := await anext(first)).rows_to_move:
        pass
    assert (update.progress, update.statistics.rows_moved) == (0, 0)
    second, running = asyncio.create_task(nodes.nodetool(a, "repair")), service._running
    preview = service.repair("kv", RepairOptions(mode=RepairMode.PREVIEW))
    assert update.repair_id in (await anext(preview)).message
    await preview.aclose()
    with patch.object(running, "follow", wraps=running.follow) as follow:
        await wait_until(lambda: follow.called)
    service.throttle.set_limit(None)
    async for _update in first:
        pass
    assert f"Waiting: repair {update.repair_id}" in (await second).out


async def test_fault_is_shown_once_and_its_repair_has_no_progress(nodes: InProcessNodes) -> None:
    a, _ = await nodes.start_cluster("a", "b", repair_period_seconds=0)
    await nodes.stop("b")
    await nodes.wait_until_alive(a)
    result = await nodes.nodetool(a, "repair")
    assert (result.status, (result.out + result.err).count("is down"), "at least" in result.out) == (1, 1, False)
    assert re.search(r"Rows that differed +: unknown", result.out)
    assert "%" not in (await nodes.nodetool(a, "repair_admin", "history", "--limit=1")).out


@pytest.mark.parametrize(
    ("argument", "keys"), [("7", ["7", b"7", 7]), ("-7", [-7]), ("é", ["é", "é".encode()]), ("\udcff", [b"\xff"])]
)
async def test_key_of_a_replicator_can_have_any_type(
    capsys: pytest.CaptureFixture[str], argument: str, keys: list[object]
) -> None:
    stores, seeds = [Store(dict.fromkeys([*keys, "other", 8], (1, "value"))), Store({})], tuple[str, ...]()
    async with AsyncExitStack() as stack:
        for store in stores:
            store.attach(AsyncGossiper(GossipConfig.local(seeds=seeds)))
            seeds = ((await stack.enter_async_context(store.member)).endpoint,)
        await wait_until(lambda: all(len(store.member.members(alive=True)) == 2 for store in stores))
        command, port = ("repair", f"--key={argument}"), seeds[0].rpartition(":")[2]
        assert (await run_nodetool(capsys, *command, "--validate", "--exit-code", port=port)).status == 3
        result = await run_nodetool(capsys, *command, port=port)
    assert (result.status, result.err, set(stores[1].rows)) == (0, "", set(keys))


async def test_replicator_descends_its_tree(capsys: pytest.CaptureFixture[str]) -> None:
    stores, seeds = [Store({"city": (1, "Paris")}), Store({})], tuple[str, ...]()
    async with AsyncExitStack() as stack:
        for store in stores:
            store.attach(AsyncGossiper(GossipConfig.local(seeds=seeds)))
            seeds = ((await stack.enter_async_context(store.member)).endpoint,)
        await wait_until(lambda: all(len(store.member.members(alive=True)) == 2 for store in stores))
        result = await run_nodetool(capsys, "-h", seeds[0], "repair", "--strategy=tree", "--output=json")
    assert (result.status, result.json["strategies"], stores[1].rows) == (0, {"descent": 1}, stores[0].rows)


@pytest.mark.parametrize(("queried", "factor"), [("coordinator", 2), ("participant", 3), ("third node", 2)])
async def test_repair_waits_for_another_until_its_own_timeout(
    nodes: InProcessNodes, monkeypatch: pytest.MonkeyPatch, queried: str, factor: int
) -> None:
    a, b, c = await nodes.start_cluster("a", "b", "c", replication_factor=factor, repair_period_seconds=0)
    node = {"coordinator": a, "participant": b, "third node": c}[queried]
    keys, pair = (b"key%d" % number for number in range(100)), {a.gossiper.endpoint, b.gossiper.endpoint}
    key = next(key for key in keys if pair <= set(a.sharded.replicas(key)))
    a.store.apply([Row(key, 1, bytes(500_000))], from_repair=True)
    monkeypatch.setattr(limits, "LEASE_WAIT_SECONDS", 0.0)  # A caller inside the library would give up immediately.
    service = a.sharded.engine
    service.throttle.set_limit(16_384)
    async with aclosing(service.repair("kv")) as first:
        while not (await anext(first)).rows_to_move:
            pass
        result = await nodes.nodetool(node, "repair", "--repair-timeout=4")
        result.assert_error(1, "--repair-timeout")
        assert "Waiting" in result.out
        service.throttle.set_limit(None)
        assert (await nodes.nodetool(node, "repair")).status == 0


async def test_only_the_default_address_suggests_a_cluster_name(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with reserve_port() as port:
        monkeypatch.setattr("gossiper_tools.nodetool.options.PORT_DEFAULT", port)
        (await run_nodetool(capsys, "repair")).assert_error(5, "--cluster NAME")
        assert "--cluster" not in (await run_nodetool(capsys, "repair", port=port)).err
