"""Runs nodetool in the test's process, beside the event loop of the node that it asks."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from gossiper.v1 import admin_pb2_grpc as gossip_grpc
from gossiper_tools.nodetool.main import main
from peerkit.rpc.channels import new_server


@dataclass(frozen=True)
class Ran:
    """How a command ended."""

    status: int
    out: str
    err: str

    @property
    def json(self) -> dict[str, Any]:
        """The object that it wrote, without its version and its time."""
        content: dict[str, Any] = json.loads(self.out)
        assert content.pop("schema_version") == 1
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", content.pop("time"))
        return content


async def run_nodetool(capsys: pytest.CaptureFixture[str], *arguments: str, port: int | str | None = None) -> Ran:
    capsys.readouterr()
    status = await asyncio.to_thread(main, [*(["-p", str(port)] if port else []), *arguments])
    out, err = capsys.readouterr()
    assert "Traceback" not in err, err
    return Ran(status, out, err)


@asynccontextmanager
async def serving(gossip: Any, *others: Any) -> AsyncIterator[int]:
    """A node's administration port with a gossip servicer (or None); ``others`` are functions that add services."""
    server = new_server(calls_max=100)
    if gossip is not None:
        gossip_grpc.add_GossipAdminServiceServicer_to_server(gossip, server)
    for add in others:
        add(server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(0)
