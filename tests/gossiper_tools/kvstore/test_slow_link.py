"""Tests that a client tells a slow link from a dead one during a scan."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from kv_nodes import InProcessNodes, create_client

from gossiper_tools.kvstore import AsyncKeyValueClient, KvStoreError

ROW_COUNT, VALUE_BYTES = 12, 100_000
#: At this rate, the scan outlasts a keepalive interval and its timeout.
BYTES_PER_SECOND = 64_000


@asynccontextmanager
async def open_slow_link(target: str, bytes_max: float) -> AsyncIterator[str]:
    """Yield the address of a proxy with a deep buffer, which goes silent after ``bytes_max`` in one direction."""
    tasks: list[asyncio.Task[None]] = []
    writers: list[asyncio.StreamWriter] = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        byte_count = 0
        with suppress(ConnectionError):
            while byte_count < bytes_max and (data := await reader.read(4096)):
                await asyncio.sleep(len(data) / BYTES_PER_SECOND)
                writer.write(data)
                byte_count += len(data)
        if reader.at_eof():
            writer.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, _, port = target.rpartition(":")
        target_reader, target_writer = await asyncio.open_connection(host, port, limit=2**24)
        writers.extend((writer, target_writer))
        tasks.extend(map(asyncio.create_task, (forward(reader, target_writer), forward(target_reader, writer))))

    async with await asyncio.start_server(connect, "127.0.0.1", 0) as server:
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            for task in tasks:
                task.cancel()
            for writer in writers:
                writer.transport.abort()


@pytest.mark.slow
async def test_scan_survives_a_slow_link_and_fails_on_a_dead_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def count_rows(bytes_max: float) -> int:
        async with (
            open_slow_link(node.addresses.clients, bytes_max) as address,
            AsyncKeyValueClient(address, timeout_seconds=4) as client,
        ):
            return len([row async for row in client.scan()])

    async with InProcessNodes(tmp_path, capsys) as nodes:
        (node,) = await nodes.start_cluster("1")
        async with create_client(node) as client:
            for number in range(ROW_COUNT):
                await client.put(b"%d" % number, bytes(VALUE_BYTES))
        async with asyncio.timeout(120):
            slow, dead = await asyncio.gather(count_rows(float("inf")), count_rows(VALUE_BYTES), return_exceptions=True)
    assert slow == ROW_COUNT
    assert isinstance(dead, KvStoreError)


@pytest.mark.slow
async def test_scan_does_not_wait_for_a_round_trip_after_each_message(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The link drops all that the client sends once rows are arriving, so no update of the window gets through."""
    row_count, received_bytes = 30, 0

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_from_client: bool) -> None:
        nonlocal received_bytes
        with suppress(ConnectionError), closing(writer):
            while data := await reader.read(4096):
                if not is_from_client:
                    received_bytes += len(data)
                if not is_from_client or received_bytes < VALUE_BYTES:
                    writer.write(data)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(*node.addresses.clients.rsplit(":", 1))
        tasks.create_task(forward(reader, node_writer, is_from_client=True))
        tasks.create_task(forward(node_reader, writer, is_from_client=False))

    async with InProcessNodes(tmp_path, capsys) as nodes:
        (node,) = await nodes.start_cluster("1")
        async with create_client(node) as client:
            for number in range(row_count):
                await client.put(b"%d" % number, bytes(VALUE_BYTES))
        async with (
            asyncio.timeout(60),
            await asyncio.start_server(connect, "127.0.0.1", 0) as server,
            asyncio.TaskGroup() as tasks,
            AsyncKeyValueClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as client,
        ):
            assert len([row async for row in client.scan()]) == row_count
