"""Tests that run the examples in docs/repair.md."""

from __future__ import annotations

import asyncio
import io
import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pages import assert_output_matches, find_code_blocks, find_example, parse_session

from antientropy import (
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairService,
    Row,
)
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

PAGE = "repair.md"


async def test_two_replicas_print_the_documented_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    tasks: list[asyncio.Task[None]] = []
    with reserve_port() as east, reserve_port() as west:
        ports = {"7100": str(east), "7101": str(west)}
        try:
            for block in find_code_blocks(PAGE, "console"):
                ((command, documented),) = parse_session(block)
                output = io.StringIO()
                namespace: dict[str, Any] = {"__name__": "replica", "print": partial(print, file=output)}
                # The first replica must not repair again, because the second would then find nothing to stream.
                exec(find_example(PAGE, "FixedMembership(").replace("sleep(10)", "sleep(3600)"), namespace)
                arguments = re.sub(r"710\d", lambda port: ports[port[0]], command).split()[2:]
                tasks.append(asyncio.create_task(namespace["main"](*arguments)))
                async with asyncio.timeout(90):
                    while "rows:" not in output.getvalue():
                        assert not any(task.done() for task in tasks), tasks
                        await asyncio.sleep(0.05)
                assert_output_matches(documented, output.getvalue())
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
    assert len(tasks) == 2


async def test_scheduler_example_uses_the_window() -> None:
    namespace: dict[str, Any] = {}
    exec(find_example(PAGE, "RepairScheduler("), namespace)
    membership = FixedMembership("127.0.0.1:7100", [])
    async with RepairService({"orders": MemoryRowStore()}, membership) as service:
        scheduler = await namespace["repair_nightly"](service)
        assert (scheduler.is_running, scheduler.status().windows) == (True, ("22:00-06:00",))
        await scheduler.stop()


def test_row_example_writes_reads_and_deletes(tmp_path: Path) -> None:
    namespace: dict[str, Any] = {}
    exec(find_example(PAGE, "def put("), namespace)
    with LmdbRowStore(tmp_path) as store:
        assert namespace["get"](store, b"key") is None
        namespace["put"](store, b"key", b"value")
        assert namespace["get"](store, b"key") == b"value"
        store.apply([Row(b"key", 5, b"older")])
        assert namespace["get"](store, b"key") == b"value"
        namespace["remove"](store, b"key")
        assert namespace["get"](store, b"key") is None
    assert namespace["config"].version_time(namespace["config"].version_at(5.0)) == 5.0


def test_row_example_loses_no_quick_overwrite() -> None:
    namespace: dict[str, Any] = {}
    exec(find_example(PAGE, "def put("), namespace)
    store = MemoryRowStore()
    for number in range(1000):
        namespace["put"](store, b"key", b"%d" % number)
        assert namespace["get"](store, b"key") == b"%d" % number
    namespace["remove"](store, b"key")
    assert namespace["get"](store, b"key") is None


async def test_repair_example_reports_the_outcome() -> None:
    namespace: dict[str, Any] = {}
    exec(find_example(PAGE, "raise RuntimeError(last.message)"), namespace)
    config = RepairConfig()
    single_replica = RepairService({"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", []), config)
    with_unreachable_peer = RepairService(
        {"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", ["127.0.0.1:1"]), config
    )
    async with single_replica, with_unreachable_peer:
        await namespace["repair"](single_replica)
        with pytest.raises(RuntimeError, match="no replica"):
            await namespace["repair"](with_unreachable_peer)
