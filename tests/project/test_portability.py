"""Tests on Linux the behavior that other platforms need most. ``tests/windows`` has the rest."""

import errno
import io
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from gossiper import AsyncGossiper, LocalStateError
from gossiper_tools.kvstore.devcluster.children import reserve_port
from peerkit.cli import run_command
from peerkit.settings import read_toml
from peerkit.tls.deny_list import read_deny_list
from peerkit.tls.identity import RoleMap
from peerkit.tls.secret import generate_secret, read_secrets


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "name"),
    [("gossiper", "Gossiper"), ("antientropy", "Replicator"), ("gossiper_tools.kvstore", "KvStoreNode")],
)
def test_failed_lazy_import_shows_its_cause(package: str, name: str) -> None:
    code = f"import os, {package}; del os.O_NOFOLLOW; from {package} import {name}"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=60)
    *_, error = (
        line for line in result.stderr.splitlines() if not line.startswith("lazy import of")
    )  # Those are notes.
    assert "O_NOFOLLOW" in error


def test_output_with_a_legacy_encoding_is_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output := io.BytesIO(), "cp437"))
    assert run_command(click.Command("show", callback=lambda: click.echo("é▁日")), "show", []) == 0
    assert output.getvalue().decode("cp437") == "é\\u2581\\u65e5\n"


async def test_reserved_port_is_skipped_or_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    def bind(self: socket.socket, address: Any, bind: Any = socket.socket.bind) -> None:
        if address[1] == port - 1:
            raise PermissionError(errno.EACCES, "denied")
        bind(self, address)

    with reserve_port() as port:
        monkeypatch.setattr(socket.socket, "bind", bind)
        async with AsyncGossiper("ports", listen=f"127.0.0.1:{port - 1}-{port}", seeds=()) as member:
            assert member.endpoint == f"127.0.0.1:{port}"
        with pytest.raises(LocalStateError, match="reserved"):
            await AsyncGossiper("ports", listen=f"127.0.0.1:{port - 1}").start()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_files_from_powershell_are_read(tmp_path: Path, encoding: str) -> None:
    secret, uri = generate_secret(), "spiffe://shop/client/web"
    for name, line in ("secret", secret), ("node.toml", 'name = "é"'), ("deny.txt", uri):
        (tmp_path / name).write_text(f"{line}\r\n", encoding)
    assert (read_secrets(tmp_path / "secret"), read_toml(tmp_path / "node.toml")) == ((secret,), {"name": "é"})
    assert read_deny_list(tmp_path, RoleMap(), "shop").subjects == {uri}
