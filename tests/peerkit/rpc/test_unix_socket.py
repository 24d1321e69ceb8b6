"""Tests for the per-user Unix sockets that are addressed by a port number."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from peerkit.rpc.channels import ListenError, PortInUseError, listen, new_server, stop_server
from peerkit.rpc.unix_socket import socket_path


async def test_port_without_a_host_is_accessible_only_to_the_same_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    server, second_server = new_server(calls_max=1), new_server(calls_max=1)
    path = socket_path(7199)
    assert await listen(server, "7199", None) == f"unix:{path}"
    await server.start()
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent.stat().st_mode & 0o777 == 0o700
    with pytest.raises(PortInUseError, match="7199"):
        await listen(second_server, "7199", None)
    await stop_server(server, 0.0)
    path.touch()  # Simulate the stale socket file of a killed process.
    path.parent.chmod(0o755)
    with pytest.raises(ListenError, match="users"):
        await listen(second_server, "7199", None)
    path.parent.chmod(0o700)
    assert await listen(second_server, "7199", None) == f"unix:{path}"
    await stop_server(second_server, 0.0)
