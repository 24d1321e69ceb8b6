"""Helpers that run nodetool in the test process. ``run_nodetool`` uses a thread, so the event loop keeps serving."""

import asyncio
import io
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from typing import Any

import pytest

from gossiper.v1 import admin_pb2_grpc as gossip_grpc
from gossiper_tools.nodetool.main import main
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.credentials import load_user_tls


@dataclass(frozen=True)
class CommandResult:
    """The exit status, stdout and stderr of a command."""

    status: int
    out: str
    err: str

    @property
    def json(self) -> dict[str, Any]:
        """The JSON object on stdout, without its ``schema_version`` and ``time`` fields."""
        content: dict[str, Any] = json.loads(self.out)
        assert content.pop("schema_version") == 2
        assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", content.pop("time"))
        return content

    def assert_error(self, status: int, *keywords: str) -> None:
        """Assert that the command exited with ``status`` and wrote one error line that contains all ``keywords``."""
        assert self.status == status, self
        assert re.fullmatch(r"(nodetool|kvstore): .+\n", self.err), self.err
        assert all(keyword in self.err for keyword in keywords), (keywords, self.err)


async def run_nodetool(
    capsys: pytest.CaptureFixture[str], *arguments: str, port: int | str | None = None
) -> CommandResult:
    capsys.readouterr()
    status = await asyncio.to_thread(main, [*(["-p", str(port)] if port else []), *arguments])
    out, err = capsys.readouterr()
    assert "Traceback" not in err, err
    return CommandResult(status, out, err)


def call_nodetool(*arguments: str) -> CommandResult:
    """Run nodetool in the calling thread, which costs a tenth of the CPU time of a process."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        status = main(arguments)
    return CommandResult(status, out.getvalue(), err.getvalue())


@asynccontextmanager
async def serve_admin(gossip: Any, *registrars: Any) -> AsyncIterator[int]:
    """Start an admin server with the default credentials, and yield its port.

    ``gossip`` is the gossip servicer, or None. Each of ``registrars`` adds a further service to the server.
    """
    tls = load_user_tls()
    server = new_server(calls_max=100, tls=tls)
    if gossip is not None:
        gossip_grpc.add_GossipAdminServiceServicer_to_server(gossip, server)
    for register in registrars:
        register(server)
    port = int((await listen(server, "127.0.0.1:0", tls)).rpartition(":")[2])
    await server.start()
    try:
        yield port
    finally:
        await server.stop(0)
