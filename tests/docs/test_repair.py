"""Tests that run the examples in docs/repair.md."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, cast

import pytest

from antientropy import (
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairService,
    Row,
)
from gossiper_tools.nodetool.main import main as nodetool

TEXT = (Path(__file__).resolve().parents[2] / "docs" / "repair.md").read_text()
EXAMPLES: list[str] = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)


def find_example(with_text: str) -> str:
    """Return the first example that contains ``with_text``."""
    return next(text for text in EXAMPLES if with_text in text)


async def test_fixed_membership_example_synchronizes_two_stores(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    paths = [tmp_path / "one", tmp_path / "other"]
    for number, path in enumerate(paths):
        with LmdbRowStore(path) as store:
            store.apply([Row(b"order %d" % number, 1, b"paid")])
    namespace: dict[str, object] = {"__name__": "replica"}
    exec(find_example("FixedMembership("), namespace)
    main = cast("Callable[..., Coroutine[None, None, None]]", namespace["main"])
    with socket.socket() as one, socket.socket() as other:
        one.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in (one, other)]
    # A process can open an LMDB directory only once, so the test reads through the stores that the example opens.
    stores: list[LmdbRowStore] = []

    def open_store(path: Path) -> LmdbRowStore:
        stores.append(LmdbRowStore(path))
        return stores[-1]

    namespace["LmdbRowStore"] = open_store
    tasks = [asyncio.create_task(main(str(path), *addresses[:: 1 - 2 * index])) for index, path in enumerate(paths)]

    def are_stores_equal() -> bool:
        return [sorted(row.key for row in store.scan()) for store in stores] == [[b"order 0", b"order 1"]] * 2

    async with asyncio.timeout(40):
        while not are_stores_equal():
            assert not any(task.done() for task in tasks), tasks
            await asyncio.sleep(0.05)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert "Starting repair of keyspace" in capsys.readouterr().out


def test_row_example_writes_reads_and_deletes(tmp_path: Path) -> None:
    namespace: dict[str, Any] = {}
    exec(find_example("def put("), namespace)
    with LmdbRowStore(tmp_path) as store:
        assert namespace["get"](store, b"key") is None
        namespace["put"](store, b"key", b"value")
        assert namespace["get"](store, b"key") == b"value"
        store.apply([Row(b"key", 5, b"older")])
        assert namespace["get"](store, b"key") == b"value"
        namespace["remove"](store, b"key")
        assert namespace["get"](store, b"key") is None
    assert namespace["config"].version_time(namespace["config"].version_at(5.0)) == 5.0


async def test_repair_and_admin_examples_report_the_outcome(capsys: pytest.CaptureFixture[str]) -> None:
    namespace: dict[str, Any] = {}
    exec(find_example("raise RuntimeError(last.message)"), namespace)
    administer = find_example("RepairAdmin(")
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = str(listener.getsockname()[1])
    exec(administer.replace("7199", port), namespace)
    config = RepairConfig()
    single_replica = RepairService({"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", []), config)
    with_unreachable_peer = RepairService(
        {"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", ["127.0.0.1:1"]), config
    )
    async with single_replica, with_unreachable_peer:
        await namespace["repair"](single_replica)
        with pytest.raises(RuntimeError, match="no replica"):
            await namespace["repair"](with_unreachable_peer)
        server = await namespace["administer"](single_replica)
        status = await asyncio.to_thread(nodetool, ["-p", port, "repair"])
        await server.stop(None)
    assert status == 0
    assert "the only replica" in capsys.readouterr().out.lower()
