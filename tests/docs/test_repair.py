"""The examples of docs/repair.md run."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, cast

import pytest

from antientropy import (
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairService,
    RepairState,
    Row,
)
from antientropy.testing import StoreContract
from gossiper import AsyncGossiper, GossipConfig
from gossiper_tools.nodetool.main import main as nodetool

TEXT = (Path(__file__).resolve().parents[2] / "docs" / "repair.md").read_text()
EXAMPLES: list[str] = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)


def example(with_text: str) -> str:
    """The example that has this text."""
    return next(text for text in EXAMPLES if with_text in text)


def test_a_store_of_ones_own_is_tested(tmp_path: Path) -> None:
    names: dict[str, object] = {}
    exec(example("StoreContract"), names)
    contract = names["TestMyStore"]
    assert isinstance(contract, type)
    assert issubclass(contract, StoreContract)
    made = contract()
    with made.temporary_store(tmp_path) as store:
        made.test_rows_below_the_write_fence_are_rejected(store)
    made.test_the_winning_row_is_kept_in_any_order()
    with pytest.raises(pytest.skip.Exception):
        made.test_rows_and_metadata_survive_reopening(tmp_path)
    tests = [name for name in dir(StoreContract) if name.startswith("test_")]
    assert f"The contract has {len(tests)} tests" in TEXT


async def test_stores_of_two_machines_become_equal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    paths = [tmp_path / "one", tmp_path / "other"]
    for number, path in enumerate(paths):
        with LmdbRowStore(path) as store:
            store.apply([Row(b"order %d" % number, 1, b"paid")])
    names: dict[str, object] = {"__name__": "replica"}
    exec(example("FixedMembership("), names)
    main = cast("Callable[..., Coroutine[None, None, None]]", names["main"])
    with socket.socket() as one, socket.socket() as other:
        one.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{taken.getsockname()[1]}" for taken in (one, other)]
    # A process can open an LMDB directory only once, so the test reads through the stores that the example opens.
    stores: list[LmdbRowStore] = []

    def open_store(path: Path) -> LmdbRowStore:
        stores.append(LmdbRowStore(path))
        return stores[-1]

    names["LmdbRowStore"] = open_store
    running = [asyncio.create_task(main(str(path), *addresses[:: 1 - 2 * at])) for at, path in enumerate(paths)]

    def equal() -> bool:
        return [sorted(row.key for row in store.scan()) for store in stores] == [[b"order 0", b"order 1"]] * 2

    async with asyncio.timeout(40):
        while not equal():
            assert not any(task.done() for task in running), running
            await asyncio.sleep(0.05)
    for task in running:
        task.cancel()
    await asyncio.gather(*running, return_exceptions=True)
    assert "Starting repair of keyspace" in capsys.readouterr().out


def test_rows_are_written_read_and_removed(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(example("def put("), names)
    with LmdbRowStore(tmp_path) as store:
        assert names["get"](store, b"key") is None
        names["put"](store, b"key", b"value")
        assert names["get"](store, b"key") == b"value"
        store.apply([Row(b"key", 5, b"older")])
        assert names["get"](store, b"key") == b"value"
        names["remove"](store, b"key")
        assert names["get"](store, b"key") is None
    assert names["config"].version_time(names["config"].version_at(5.0)) == 5.0


async def test_a_replica_that_is_away_is_no_exception_but_an_outcome(capsys: pytest.CaptureFixture[str]) -> None:
    names: dict[str, Any] = {}
    exec(example("raise RuntimeError(last.message)"), names)
    administer = example("RepairAdmin(")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = str(taken.getsockname()[1])
    exec(administer.replace("7199", port), names)
    config = RepairConfig()
    alone = RepairService({"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", []), config)
    left = RepairService({"orders": MemoryRowStore()}, FixedMembership("127.0.0.1:7100", ["127.0.0.1:1"]), config)
    async with alone, left:
        await names["repair"](alone)
        with pytest.raises(RuntimeError, match="no replica"):
            await names["repair"](left)
        server = await names["administer"](alone)
        status = await asyncio.to_thread(nodetool, ["-p", port, "repair"])
        await server.stop(None)
    assert status == 0
    assert "Replication factor is 1" in capsys.readouterr().out


async def test_members_that_gossip_finds_are_repaired() -> None:
    names: dict[str, object] = {}
    exec(example("AsyncGossiper("), names)
    replica = cast("Callable[..., tuple[AsyncGossiper, RepairService]]", names["replica"])
    stores = [MemoryRowStore(), MemoryRowStore()]
    stores[0].apply([Row(b"key", 1, b"value")])
    async with AsyncExitStack() as stack:
        seeds: tuple[str, ...] = ()
        for store in stores:
            gossiper, service = replica(GossipConfig(cluster_name="shop", listen="127.0.0.1:0", seeds=seeds), store, 2)
            await stack.enter_async_context(gossiper)
            await stack.enter_async_context(service)
            seeds = (gossiper.endpoint,)
        async with asyncio.timeout(20):
            while not all(member.alive for member in gossiper.members()) or len(gossiper.members()) < 2:
                await asyncio.sleep(0.05)
            updates = [update async for update in service.repair("orders")]
    assert updates[-1].state is RepairState.COMPLETED
    assert updates[-1].statistics.rows_moved == 1
    assert [row.key for row in stores[1].scan()] == [b"key"]
