"""Unix sockets of one user, named by a port."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from peerkit.rpc.channels import ListenError, PortInUseError, listen, new_server, stop_server
from peerkit.rpc.unix_socket import socket_path


async def test_only_the_same_user_reaches_a_port_without_a_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    server, second = new_server(calls_max=1), new_server(calls_max=1)
    path = socket_path(7199)
    assert await listen(server, "7199") == f"unix:{path}"
    await server.start()
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent.stat().st_mode & 0o777 == 0o700
    with pytest.raises(PortInUseError, match="port 7199"):
        await listen(second, "7199")
    await stop_server(server, 0.0)
    path.touch()  # as a killed process leaves it
    path.parent.chmod(0o755)
    with pytest.raises(ListenError, match="other users"):
        await listen(second, "7199")
    path.parent.chmod(0o700)
    assert await listen(second, "7199") == f"unix:{path}"
    await stop_server(second, 0.0)
