"""Tests the marker in the user's state directory, which reveals a backup of a whole data directory."""

import asyncio
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from machines import Machines, on_machines

from antientropy.sharding import backups
from antientropy.sharding.backups import CommitMarker
from antientropy.sharding.errors import Reason
from peerkit.user_directory import open_user_directory

KEY = b"city"


@pytest.fixture(autouse=True)
def use_state_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give nodes on the memory network the markers of real ones."""
    initialize = CommitMarker.__init__

    def initialize_as_real(self: CommitMarker, gossiper: Any, store: Any) -> None:
        environment = SimpleNamespace(memory_network=None, locate=Path)
        config = gossiper.config
        real: Any = SimpleNamespace(
            config=config, environment=environment, host_id=config.host_id, endpoint=config.listen
        )
        initialize(self, real, store)

    monkeypatch.setattr(CommitMarker, "__init__", initialize_as_real)


def move(nodes: Machines, number: int) -> None:
    machine = nodes.machine(number)
    machine.directory = machine.directory.rename(machine.directory.with_suffix(".moved"))


@pytest.mark.parametrize("event", ["none", "move", "rehearsal"])
@on_machines
async def test_restored_directory_serves_no_outdated_read(nodes: Machines, event: str) -> None:
    await nodes.found()
    await nodes[1].put(KEY, b"Paris")
    await nodes.stop(1, 3)
    restore = nodes.machine(1).back_up()
    await nodes.start(1)
    await nodes[1].put(KEY, b"Lyon")
    await nodes.stop(2, 1)
    restore()
    if event == "move":
        move(nodes, 1)
    elif event == "rehearsal":
        shutil.copytree(nodes.machine(1).directory, nodes.machine(9).directory)
        await nodes.start(9, host_id=nodes.machine(1).host_id, seeds=("127.0.0.9:7000",))
        await nodes.stop(9)
    await nodes.start(1, 3)
    await asyncio.sleep(20)
    assert await nodes.get(1, KEY) == Reason.INCOMPLETE
    await nodes.start(2)
    await nodes.settle()
    assert await nodes.get(1, KEY, local=True) == b"Lyon"


@pytest.mark.parametrize("count", [1, 3])
@on_machines
async def test_cluster_whose_directories_are_all_restored_needs_no_operator(nodes: Machines, count: int) -> None:
    numbers = range(1, count + 1)
    await nodes.found(count, replication_factor=count)
    await nodes[1].put(KEY, b"Paris")
    await nodes.stop(*numbers)
    restores = [nodes.machine(number).back_up() for number in numbers]
    await nodes.start(*numbers)
    await nodes[1].put(KEY, b"Lyon")
    await nodes.stop(*numbers)
    for restore in restores:
        restore()
    await nodes.start(*numbers)
    await nodes.settle()
    assert await nodes.get(1, KEY) == b"Paris"


@pytest.mark.parametrize("event", ["crash", "move", "rehearsal", "unusable state directory", "damaged marker"])
@on_machines
async def test_current_directory_is_not_taken_for_a_backup(nodes: Machines, event: str) -> None:
    await nodes.found(1, replication_factor=1)
    await nodes[1].put(KEY, b"Paris")
    await nodes.crash(1)
    original, markers = nodes.machine(1), open_user_directory() / "data-directories"
    if event == "move":
        move(nodes, 1)
    elif event == "rehearsal":
        shutil.copytree(original.directory, nodes.machine(2).directory)
        await nodes.start(2, host_id=original.host_id)
        await nodes[2].put(KEY, b"Lyon")
        await nodes.stop(2)
    elif event == "unusable state directory":
        shutil.rmtree(markers)
        markers.touch()
    elif event == "damaged marker":
        next(markers.iterdir()).write_bytes(b"\xff" * 100)
    with patch("antientropy.sharding.handoff.can_complete", return_value=False):
        await nodes.start(1)
        await nodes[1].put(b"other", b"")
        assert await nodes.get(1, KEY) == b"Paris"


@on_machines
async def test_only_the_latest_markers_are_kept(nodes: Machines) -> None:
    (markers := open_user_directory() / "data-directories").mkdir()
    for number in range(backups._DIRECTORY_MARKERS_MAX + 10):
        (path := markers / f"{number}.commit").touch()
        os.utime(path, (number, number))
    await nodes.found(1, replication_factor=1)
    names = [path.name.partition(".")[0] for path in markers.iterdir()]
    assert len(names) == backups._DIRECTORY_MARKERS_MAX
    assert nodes.machine(1).host_id in names
