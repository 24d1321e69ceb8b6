"""Tests of ``ring``, ``getendpoints`` and nodetool's advice against real repair services that have a placement."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
from commands import run_nodetool

from antientropy import ApplicationStore, MemoryRowStore, RepairService
from gossiper import AsyncGossiper, GossipConfig
from gossiper_tools.kvstore.devcluster.children import reserve_port

Capture = pytest.CaptureFixture[str]
NAMES = ("127.0.0.10:1", "127.0.0.2:1", "127.0.0.3:1")


def place(partition: int) -> list[str]:
    """Return owners that identify the partition, and are not sorted."""
    return [f"127.0.1.1:{1000 + partition}", NAMES[partition % 3]]


def make_store() -> ApplicationStore:
    return ApplicationStore(scan=list, merge=print)


@asynccontextmanager
async def start_node(
    stores: dict[str, Any], placement: Callable[[int], Sequence[str]] = place, *, has_gossip: bool = False
) -> AsyncIterator[str]:
    """Start a node, and yield its port. It calls no owner, because no test runs a repair."""
    if has_gossip:
        member = AsyncGossiper(GossipConfig.local())
        RepairService(stores, placement=placement, gossiper=member)
        async with member:
            yield member.endpoint.rpartition(":")[2]
    else:
        with reserve_port() as port:
            async with RepairService(stores, placement=placement, listen=f"127.0.0.1:{port}"):
                yield str(port)


@pytest.mark.parametrize("has_gossip", [False, True])
@pytest.mark.parametrize("keyspaces", [["kv"], ["kv", "users"]])
async def test_ring_lists_the_owners_with_the_primary_first(
    capsys: Capture, keyspaces: list[str], has_gossip: bool
) -> None:
    async with start_node({name: make_store() for name in keyspaces}, has_gossip=has_gossip) as port:
        text = await run_nodetool(capsys, "ring", port=port)
        ring = (await run_nodetool(capsys, "ring", keyspaces[-1], "--output=json", port=port)).json
        (await run_nodetool(capsys, "ring", "typo", port=port)).assert_error(2, "typo")
    assert (text.status, text.err) == (0, "")
    assert text.out.startswith("Keyspace: kv\nReplication factor: 2\n\nPartition  First token         Owners\n")
    assert "\n255        0xff00000000000000  127.0.1.1:1255" in text.out
    assert (ring["keyspace"], ring["replication_factor"]) == (keyspaces[-1], 2)
    owners = [[replica["endpoint"] for replica in entry["replicas"]] for entry in ring["partitions"]]
    assert owners == list(map(place, range(256)))
    assert (ring["partitions"][1]["first_token"], ring["partitions"][1]["last_token"]) == (2**56, 2**57 - 1)
    members = [(member["endpoint"], member["owned_count"]) for member in ring["members"]]
    assert members[:3] == [(NAMES[1], 85), (NAMES[2], 85), (NAMES[0], 86)]
    # Gossip has never seen these owners. Without gossip, nothing is known about them.
    assert {member["alive"] for member in ring["members"]} == {False if has_gossip else None}


@pytest.mark.parametrize("has_gossip", [False, True])
@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ("7", "7"),
        ("é", "é"),
        ("--hex 37", b"7"),
        ("--hex 0x00ff", b"\x00\xff"),
        ("--int 007", 7),
        ("--int -- -7", -7),
    ],
)
async def test_getendpoints_hashes_a_key_as_the_store_does(
    capsys: Capture, arguments: str, key: str | bytes | int, has_gossip: bool
) -> None:
    async with start_node({"kv": make_store()}, has_gossip=has_gossip) as port:
        text = await run_nodetool(capsys, "getendpoints", *arguments.split(), port=port)
        report = (await run_nodetool(capsys, "--output=json", "getendpoints", *arguments.split(), port=port)).json
    partition = ApplicationStore.partition_of(key)
    assert (text.status, text.out.split()) == (0, place(partition))
    assert (report["partition"], report["token"] >> 56, report["endpoints"]) == (partition, partition, place(partition))
    assert bytes.fromhex(report["key_hex"]) == (key if isinstance(key, bytes) else str(key).encode())


async def test_keyspace_decides_how_a_key_is_hashed(capsys: Capture) -> None:
    async with start_node({"app": make_store(), "rows": MemoryRowStore()}) as port:
        for arguments, partition in (
            ("app city", ApplicationStore.partition_of("city")),
            ("rows city", MemoryRowStore.partition_of(b"city")),
            ("rows table --hex ff", MemoryRowStore.partition_of(b"\xff")),
        ):
            result = await run_nodetool(capsys, "getendpoints", *arguments.split(), port=port)
            assert result.out.split() == place(partition)
        for arguments, keyword in (
            ("city", "app, rows"),
            ("rows --int 7", "--int"),
            ("app --int x", "'x'"),
            ("app --int --hex 7", "--hex"),
            ("app \udcff", "--hex"),
        ):
            (await run_nodetool(capsys, "getendpoints", *arguments.split(), port=port)).assert_error(2, keyword)


async def test_owner_that_is_down_is_marked(capsys: Capture) -> None:
    partition, local = ApplicationStore.partition_of("city"), list[str]()
    stores = {"kv": make_store()}
    async with start_node(stores, lambda number: local + [NAMES[0]] * (number == partition), has_gossip=True) as port:
        local.append(f"127.0.0.1:{port}")
        ring = await run_nodetool(capsys, "ring", "--unsettled", port=port)
        report = (await run_nodetool(capsys, "ring", "--unsettled", "--output=json", port=port)).json
        down = await run_nodetool(capsys, "getendpoints", "city", port=port)
        up = await run_nodetool(capsys, "getendpoints", "town", port=port)
    assert ("factor: 1 to 2\n" in ring.out, ring.out.count("0x")) == (True, 1)
    assert f"{local[0]}, {NAMES[0]} (down)\n" in ring.out
    assert (report["replication_factor"], [entry["partition"] for entry in report["partitions"]]) == (None, [partition])
    assert down.out.split() == [*local, NAMES[0]]
    down.assert_error(0, f"{NAMES[0]} (down)")
    assert (up.out.split(), up.err) == (local, "")


async def test_without_gossip_no_owner_is_claimed_to_be_up(capsys: Capture) -> None:
    async with start_node({"kv": make_store()}) as port:
        result = await run_nodetool(capsys, "ring", "--unsettled", port=port)
    assert (result.status, "0x" in result.out, "gossip" in result.out) == (0, False, True)


async def test_error_of_the_placement_is_shown(capsys: Capture) -> None:
    async with start_node({"kv": make_store()}, lambda _: []) as port:
        (await run_nodetool(capsys, "ring", port=port)).assert_error(1, "placement(0)")


@pytest.mark.parametrize("command", ["ring", "getendpoints city"])
async def test_node_that_cannot_describe_a_placement_is_explained(capsys: Capture, command: str) -> None:
    async with AsyncGossiper(GossipConfig.local()) as member:
        (await run_nodetool(capsys, "-h", member.endpoint, *command.split())).assert_error(1, "placement")


@pytest.mark.parametrize("has_gossip", [False, True])
@pytest.mark.parametrize("command", ["cleanup", "recreate", "setreplicationfactor 2", "decommission --cancel"])
async def test_command_of_kvstore_is_named_as_such(capsys: Capture, command: str, has_gossip: bool) -> None:
    async with start_node({"kv": make_store()}, has_gossip=has_gossip) as port:
        result = await run_nodetool(capsys, *command.split(), port=port)
    result.assert_error(1, "only kvstore" if has_gossip else "getendpoints")
    assert ("'nodetool repair'" in result.err) is (command == "cleanup")
