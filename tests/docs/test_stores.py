"""Runs the store contract against the store in docs/stores.md, and the program that uses that store."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import AsyncExitStack, closing
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from pages import find_code_blocks

from antientropy import FixedMembership, RepairOptions, RepairService, RepairState, Row
from antientropy.repair.rpc.memory import MemoryPeerTransport, serve
from peerkit.rpc.fake_network import MemoryNetwork

pytestmark = pytest.mark.slow

STORE, CONTRACT, PROGRAM = find_code_blocks("stores.md")
MODULE = ModuleType("sqlite_store")
exec(STORE, vars(MODULE))
NAMESPACE: dict[str, Any] = {"__name__": __name__}
with patch.dict(sys.modules, sqlite_store=MODULE):
    exec(CONTRACT, NAMESPACE)
TestSqliteRowStore = NAMESPACE["TestSqliteRowStore"]


def test_sharded_node_runs_on_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "sqlite_store", MODULE)
    exec(PROGRAM.replace("GossipConfig(", "GossipConfig(interval_seconds=0.1, "), {})
    assert [capsys.readouterr().out] == find_code_blocks("stores.md", "text")


@pytest.mark.parametrize("side", [0, 1], ids=["coordinator", "peer"])
async def test_full_repair_names_a_changed_value_and_restores_lost_rows(tmp_path: Path, side: int) -> None:
    network, endpoints = MemoryNetwork(), ["127.0.0.1:7100", "127.0.0.2:7100"]
    stores = [MODULE.SqliteRowStore(str(tmp_path / endpoint)) for endpoint in endpoints]
    services = []
    async with AsyncExitStack() as stack:
        for endpoint, store in zip(endpoints, stores, strict=True):
            stack.callback(store.close)
            store.apply([Row(b"key%d" % number, 1, b"value") for number in range(10)])
            service = RepairService(
                {"kv": store}, FixedMembership(endpoint, endpoints), transport=MemoryPeerTransport(network, endpoint)
            )
            serve(network, endpoint, service.peer_service)
            services.append(await stack.enter_async_context(service))
            await service.describe("kv")
        with closing(sqlite3.connect(stores[side].path)) as db, db:
            db.execute("DELETE FROM rows WHERE key = ?", [b"key1"])
            db.execute("UPDATE rows SET value = ? WHERE key = ?", [b"other", b"key5"])
        *_, result = [update async for update in services[0].repair("kv", RepairOptions(full=True))]
        assert (result.state, list(result.skipped)) == (RepairState.PARTIAL, [endpoints[side]])
        assert "key5" in result.message
        assert stores[side].get(b"key1").value == b"value"
