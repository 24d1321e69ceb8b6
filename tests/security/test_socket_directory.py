"""Tests that neither a node nor ``nodetool`` uses an admin socket that another user controls."""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from commands import run_nodetool
from kv_nodes import InProcessNodes

from peerkit.rpc.channels import ListenError, listen, new_server
from peerkit.rpc.unix_socket import socket_path

PORT = 7199
OTHER_UID = 54_321


@pytest.fixture
def temporary_directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Replace the directory for temporary files with one that all users share, like /tmp."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o1777)
        monkeypatch.setattr(tempfile, "tempdir", name)
        yield Path(name)


@pytest.fixture
def impostor(temporary_directory: Path) -> Iterator[socket.socket]:
    """Yield a socket that is bound where a node's would be, with the same permissions. It is not listening yet."""
    path = socket_path(PORT)
    path.parent.mkdir(mode=0o700)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        path.chmod(0o600)
        yield listener


@contextmanager
def act_as_other_user() -> Iterator[None]:
    try:
        os.setresuid(OTHER_UID, OTHER_UID, 0)
    except (OSError, AttributeError):
        pytest.skip("requires root on Linux, to act as a second user")
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


async def assert_rejected(capsys: pytest.CaptureFixture[str], keyword: str) -> None:
    (await run_nodetool(capsys, "--timeout", "1", "status", port=PORT)).assert_error(1, "trust", keyword)
    with pytest.raises(ListenError, match=keyword):
        await listen(new_server(calls_max=1), str(PORT), None)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["directory", "socket"])
async def test_socket_of_another_user_is_rejected(
    impostor: socket.socket, capsys: pytest.CaptureFixture[str], part: str
) -> None:
    impostor.listen()
    try:
        os.chown(socket_path(PORT).parent if part == "directory" else socket_path(PORT), OTHER_UID, -1)
    except OSError:
        pytest.skip("requires root, to give a file to a second user")
    await assert_rejected(capsys, f"uid {OTHER_UID}")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="SO_PEERCRED exists only on Linux")
async def test_socket_on_which_another_user_listens_is_rejected(
    impostor: socket.socket, capsys: pytest.CaptureFixture[str]
) -> None:
    with act_as_other_user():
        impostor.listen()
    await assert_rejected(capsys, f"uid {OTHER_UID}")


@pytest.mark.parametrize("part", ["directory", "socket"])
async def test_socket_behind_a_symbolic_link_is_rejected(
    impostor: socket.socket, capsys: pytest.CaptureFixture[str], part: str
) -> None:
    impostor.listen()
    path = socket_path(PORT).parent if part == "directory" else socket_path(PORT)
    path.symlink_to(path.rename(path.with_name("target")))
    await assert_rejected(capsys, "symbolic")


@pytest.mark.parametrize(("part", "mode"), [("directory", 0o1777), ("directory", 0o770), ("socket", 0o666)])
async def test_socket_that_other_users_can_write_is_rejected(
    impostor: socket.socket, capsys: pytest.CaptureFixture[str], part: str, mode: int
) -> None:
    impostor.listen()
    (socket_path(PORT).parent if part == "directory" else socket_path(PORT)).chmod(mode)
    await assert_rejected(capsys, f"mode {mode:o}")


@pytest.mark.slow
async def test_root_administers_the_node_of_a_service_user_only_as_that_user(
    temporary_directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with InProcessNodes(temporary_directory, capsys) as nodes:
        # Import everything first, because the other user may be unable to read the interpreter's files.
        assert (await nodes.nodetool(await nodes.start("warm-up", listen_admin="0"), "status")).status == 0
        with act_as_other_user():  # This is the effect of `sudo -u`.
            node = await nodes.start("a", listen_admin="0")
            assert (await nodes.nodetool(node, "status")).status == 0
        assert Path(node.addresses.admin.removeprefix("unix:")).stat().st_uid == OTHER_UID
        assert "reach" in (await nodes.nodetool(node, "status")).err
