"""Tests of how one node keeps, saves and describes the latest pause command."""

import asyncio
import logging
from pathlib import Path
from unittest.mock import Mock

import pytest
from placed_dicts import ENDPOINTS, in_cluster

from antientropy import pause as pause_module
from antientropy.pause import INITIAL_PAUSE, PAUSE_KEY, RepairPause
from gossiper.testing import MemoryCluster
from peerkit import files

NOW = 1_800_000_000.5
PAUSED = {PAUSE_KEY: "1800000000500,1"}


def create(data_dir: Path | None = None) -> RepairPause:
    return RepairPause(data_dir, lambda: NOW)


def list_levels(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.levelname for record in caplog.records if record.name == pause_module.__name__]


async def test_command_has_the_time_of_the_clock_or_else_the_next_millisecond(tmp_path: Path) -> None:
    pause = create(tmp_path / "new")
    assert not pause.describe().HasField("issued_at")
    await pause.set_paused(is_paused=True)
    assert (pause.describe().issued_at, pause.describe().is_saved) == (NOW, True)
    await pause.set_paused(is_paused=False)
    assert (tmp_path / "new" / "repair_pause").read_text() == "1800000000501,0\n"


async def test_only_a_change_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, pause_module.__name__)
    pause = create()
    for is_paused in True, True, False:
        await pause.set_paused(is_paused=is_paused)
    assert list_levels(caplog) == ["INFO", "INFO"]


async def test_damaged_file_and_full_disk_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / pause_module.PAUSE_FILE_NAME).write_text("damaged")
    await (pause := create(tmp_path)).load()
    assert list_levels(caplog) == ["WARNING"]
    monkeypatch.setattr(pause_module, "replace_file", Mock(side_effect=OSError("no space left")))
    await pause.set_paused(is_paused=True)
    assert list_levels(caplog).count("WARNING") == 2


def test_known_pause_applies_at_once_and_is_saved_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pause_module, "replace_file", replace_file := Mock(wraps=files.replace_file))

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        member = await cluster.start_node()
        async with create(tmp_path).follow(member):
            assert not replace_file.called
        peer = await cluster.start_node(metadata=PAUSED)
        await cluster.converged()
        for _ in range(2):
            async with (pause := create(tmp_path)).follow(member):
                assert pause.is_paused
                assert replace_file.call_count == 1
        async with (pause := create()).follow(member):
            await peer.publish({PAUSE_KEY: None})
            await asyncio.sleep(5)
            await peer.publish({PAUSE_KEY: "1800000000501,0"})
            await cluster.wait_until(lambda: not pause.is_paused)


def test_member_that_no_longer_gossips_keeps_its_saved_pause(tmp_path: Path) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await create(tmp_path).set_paused(is_paused=True)
        await (member := await cluster.start_node()).leave()
        async with (pause := create(tmp_path)).follow(member):
            assert pause.is_paused


def test_only_a_member_that_is_down_without_the_command_is_unreached() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        member = await cluster.start_node(ENDPOINTS["a"])
        stopped, left, informed, unreached = [
            await cluster.start_node(ENDPOINTS[name], metadata=PAUSED if name == "d" else INITIAL_PAUSE)
            for name in "bcde"
        ]
        killed = informed, unreached, await cluster.start_node("127.0.0.99:7000")  # The last has no repair service.
        await cluster.converged()
        await left.leave()
        for peer in stopped, left:
            await cluster.stop(peer)
        for peer in killed:
            await cluster.kill(peer)
        await cluster.wait_until(lambda: not any(member.is_alive(peer.endpoint) for peer in killed), 120)
        async with (pause := create()).follow(member):
            assert pause.describe().unreached_members == [unreached.endpoint]
