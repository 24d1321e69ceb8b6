"""``kvstore backup`` and ``kvstore restore``, against real nodes."""

import asyncio
import os
import random
import tracemalloc
from collections.abc import AsyncIterator, Iterator, Sequence
from os.path import samestat
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from kv_nodes import InProcessNodes, create_client

from gossiper_tools.kvstore import KeyValueClient, KvStoreError, KvStoreNode, Mutation
from gossiper_tools.kvstore.cli import main

if TYPE_CHECKING:
    from tests.conftest import NodeFactory

ROWS = {b"\xff\n": b"", "ü".encode(): bytes(range(256)), **{b"%d" % number: b"v%d" % number for number in range(700)}}


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[InProcessNodes]:
    async with InProcessNodes(tmp_path / "nodes") as nodes:
        yield nodes


async def run(node: KvStoreNode, *arguments: object) -> int:
    return await asyncio.to_thread(main, [*map(str, arguments), "--node", node.addresses.clients])


async def read_all(node: KvStoreNode) -> dict[bytes, bytes]:
    async with create_client(node) as client:
        return {row.key: row.value async for row in client.scan()}


@pytest.fixture
async def source(nodes: InProcessNodes) -> KvStoreNode:
    (node,) = await nodes.start_cluster("source")
    await node.sharded.write(ROWS)
    return node


@pytest.fixture
async def backup(source: KvStoreNode, tmp_path: Path) -> Path:
    assert await run(source, "backup", tmp_path / "backup") == 0
    return tmp_path / "backup"


@pytest.mark.slow
async def test_backup_through_an_outdated_node_is_restored_into_another_size(
    nodes: InProcessNodes, tmp_path: Path
) -> None:
    settings: dict[str, Any] = {"repair_period_seconds": 0, "replication_factor": 3}
    a, b, _ = await nodes.start_cluster("a", "b", "c", **settings)
    await a.sharded.put(b"deleted", b"old")
    await nodes.stop("c")
    await a.sharded.write({**ROWS, b"deleted": None})
    c = await nodes.start("c", seeds=(a.addresses.peers,), **settings)
    await nodes.wait_until_settled(a, b, c)
    await nodes.stop("a")
    assert await run(c, "backup", tmp_path / "backup") == 0
    assert (tmp_path / "backup").stat().st_mode & 0o077 == 0
    await nodes.stop("b")
    assert await run(c, "backup", tmp_path / "without quorum") == 1
    assert {path.name for path in tmp_path.iterdir()} == {"nodes", "backup"}
    x, y = await nodes.start_cluster("x", "y")
    assert await run(x, "restore", tmp_path / "backup") == 0
    assert await read_all(y) == ROWS


@pytest.mark.slow
async def test_truncated_or_damaged_file_causes_no_write(nodes: InProcessNodes, backup: Path) -> None:
    (target,) = await nodes.start_cluster("target")
    data = backup.read_bytes()
    for position in (0, 1, *range(20, len(data), len(data) // 10), *range(len(data) - 8, len(data))):
        for damaged in (data[:position], data[:position] + bytes([data[position] ^ 0xFF]) + data[position + 1 :]):
            backup.write_bytes(damaged)
            assert await run(target, "restore", backup, "--resume") == 1
    assert await read_all(target) == {}


@pytest.mark.slow
async def test_interrupted_restore_continues_only_on_request(
    nodes: InProcessNodes, backup: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def write_and_fail(client: KeyValueClient, mutations: Sequence[Mutation]) -> None:
        monkeypatch.undo()
        client.write(mutations)
        raise KvStoreError("timed out")

    (target,) = await nodes.start_cluster("target")
    assert await run(target, "backup", backup) == 1, "a mistaken command must not replace the backup"
    monkeypatch.setattr(KeyValueClient, "write", write_and_fail)
    monkeypatch.setattr("gossiper_tools.kvstore.load.KEYS_PER_REQUEST_MAX", 500)
    for _ in range(2):
        assert await run(target, "restore", backup) == 1
        assert "--resume" in capsys.readouterr().err
        assert 0 < len(await read_all(target)) < len(ROWS)
    monkeypatch.setattr("gossiper_tools.progress.PROGRESS_INTERVAL_SECONDS", 0)
    assert await run(target, "restore", backup, "--resume") == 0
    assert "Progress" in capsys.readouterr().err
    assert await read_all(target) == ROWS


@pytest.mark.parametrize("error", [KvStoreError("timed out"), KeyboardInterrupt()])
async def test_failed_backup_does_not_look_complete(
    source: KvStoreNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsysbinary: pytest.CaptureFixture[bytes],
    error: BaseException,
) -> None:
    scan, path = KeyValueClient.scan, tmp_path / "backup"

    def scan_and_fail(client: KeyValueClient) -> Iterator[object]:
        yield from scan(client)
        assert not path.exists(), "a kill at this moment would leave it behind"
        raise error

    monkeypatch.setattr(KeyValueClient, "scan", scan_and_fail)
    assert await run(source, "backup", path) != 0
    assert [each.name for each in tmp_path.iterdir()] == ["nodes"]
    assert await run(source, "backup", "-") != 0
    path.write_bytes(capsysbinary.readouterr().out)
    assert await run(source, "restore", path, "--resume") == 1


async def test_backup_is_synced_before_it_gets_its_name(
    source: KvStoreNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure, the name would otherwise belong to a truncated file, or be lost."""
    path = tmp_path / "backup"
    syncs: list[tuple[os.stat_result, bool]] = []
    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)  # macOS would use it instead of fsync.
    monkeypatch.setattr(os, "fsync", lambda descriptor: syncs.append((os.fstat(descriptor), path.exists())))
    assert await run(source, "backup", path) == 0
    file, directory = path.stat(), tmp_path.stat()
    assert (file.st_size, False) in [(stat.st_size, is_named) for stat, is_named in syncs if samestat(stat, file)]
    assert any(is_named for stat, is_named in syncs if samestat(stat, directory))


@pytest.mark.slow
def test_large_backup_needs_little_memory_and_passes_through_pipes(node_factory: NodeFactory, tmp_path: Path) -> None:
    source, target, rng = node_factory(), node_factory(), random.Random(0)
    rows = {b"%d" % number: rng.randbytes(500_000) for number in range(50)}
    with source.client() as client:
        for key, value in rows.items():
            client.put(key, value)
    assert target.kvstore("restore", "-", stdin=source.kvstore("backup", "-").stdout).returncode == 0
    with target.client() as client:
        assert {row.key: row.value for row in client.scan()} == rows
    tracemalloc.start()
    try:
        for command in (["backup"], ["restore", "--resume"]):
            assert main([*command, str(tmp_path / "backup"), "--node", source.clients]) == 0
        assert tracemalloc.get_traced_memory()[1] < 15_000_000
    finally:
        tracemalloc.stop()
