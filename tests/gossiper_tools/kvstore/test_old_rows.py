"""Histories after which a node's rows are older than it: no quorum may then miss what was acknowledged.

Method: of three nodes, two have a row, and one of these goes back in time. Real nodes, in virtual time.
"""

from __future__ import annotations

import asyncio
import shutil

import pytest
from played_nodes import PlayedNodes, play

from antientropy.errors import StoreFullError
from gossiper import LifecycleError
from gossiper_tools.kvstore.bootstrap import MARK
from gossiper_tools.kvstore.coordinator import Consistency
from gossiper_tools.kvstore.limits import BOOTSTRAP_PATIENCE_SECONDS, SIGN_OF_LIFE_SECONDS
from tests.simulation.store import StoreHandle


@pytest.mark.parametrize("part", ["rows", ""], ids=["rows", "data directory"])
def test_a_snapshot_of_a_running_node_is_an_old_backup(part: str) -> None:
    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        directory = nodes.machines[2].directory / part
        snapshot = directory.parent / "snapshot"
        shutil.copytree(directory, snapshot)
        await asyncio.sleep(1.2 * SIGN_OF_LIFE_SECONDS)
        await nodes.stop(3)
        await nodes.put(1, b"city", b"Paris")
        await nodes.machines[2].crash()
        shutil.rmtree(directory)
        snapshot.rename(directory)
        await nodes.start(2)
        assert nodes.awaits_rows(2)
        await nodes.start(3)
        await nodes.stop(1)
        assert await nodes.get(3, b"city") in {b"Paris", "ReplicaFailureError", "NotEnoughReplicasError"}

    play(history)


def test_a_clock_that_was_ahead_for_a_while_hides_no_old_backup() -> None:
    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        clock = nodes.machines[2].clock
        clock.jump_wall(3_600.0)
        await nodes.put(1, b"city", b"Roma")
        await asyncio.sleep(1.2 * SIGN_OF_LIFE_SECONDS)
        clock.jump_wall(-3_600.0)
        rows = nodes.machines[2].directory / "rows"
        shutil.copytree(rows, rows.with_name("snapshot"))
        await nodes.put(1, b"city", b"Paris")
        await asyncio.sleep(1.2 * SIGN_OF_LIFE_SECONDS)
        await nodes.machines[2].crash()
        shutil.rmtree(rows)
        rows.with_name("snapshot").rename(rows)
        await nodes.start(2)
        assert nodes.awaits_rows(2)

    play(history)


def test_a_clean_stop_says_the_last_word() -> None:
    """A snapshot of a few seconds before it is an old backup, too."""

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        rows = nodes.machines[2].directory / "rows"
        shutil.copytree(rows, rows.with_name("snapshot"))
        await asyncio.sleep(5)
        await nodes.stop(2)
        shutil.rmtree(rows)
        rows.with_name("snapshot").rename(rows)
        await nodes.start(2)
        assert nodes.awaits_rows(2)

    play(history)


def test_who_takes_a_place_at_a_later_start_lacks_its_rows_all_the_same() -> None:
    """The operator had forgotten --replace at first; its clock was ahead for a while."""

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        dead = nodes[2].gossiper.host_id
        await nodes.machines[2].crash()
        await nodes.start(4)
        nodes.machines[4].clock.jump_wall(3_600.0)
        await asyncio.sleep(1.2 * SIGN_OF_LIFE_SECONDS)
        nodes.machines[4].clock.jump_wall(-3_600.0)
        await nodes.stop(4)
        await nodes.start(4, replace=dead)
        assert nodes.awaits_rows(4)

    play(history)


def test_the_smaller_side_of_a_broken_network_replaces_and_removes_nobody() -> None:
    """Both sides would have a majority, and take writes that the other never sees."""

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        lives_elsewhere = nodes[2].gossiper.host_id
        nodes.cut_off([1, 4], [2, 3])
        while len(nodes[1].membership.placement().alive) > 1:
            await asyncio.sleep(1.0)
        with pytest.raises(LifecycleError, match="needs 2 of 3 replicas, 1 alive"):
            nodes[1].check_remove()
        nodes[2].check_remove()
        assert "only 1 of 3 members are alive" in await nodes.refusal(4, replace=lives_elsewhere)
        await nodes.start(4, replace_without_majority=True)

    play(history)


def test_a_node_with_an_empty_disk_takes_its_own_place() -> None:
    """The others call it at its address at once, before any heartbeat has moved."""

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.machines[3].crash()
        nodes.machines[3].renew()
        await nodes.start(3, replace=nodes.machines[3].endpoint)

    play(history)


def test_a_replacing_node_whose_first_start_failed_has_not_forgotten_it(monkeypatch: pytest.MonkeyPatch) -> None:
    write_mark = StoreHandle.write_mark

    def refuse(self: StoreHandle, name: str, value: bytes) -> None:
        if name == MARK:
            raise StoreFullError("no space left on device")
        write_mark(self, name, value)

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        dead = nodes[2].gossiper.host_id
        await nodes.machines[2].crash()
        with monkeypatch.context() as patch:
            patch.setattr(StoreHandle, "write_mark", refuse)
            with pytest.raises(AssertionError):
                await nodes.start(4, replace=dead)
        await nodes.start(4)
        assert nodes.awaits_rows(4)

    play(history)


def test_a_start_that_a_full_disk_refuses_has_lost_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise StoreFullError("no space left on device")

    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(2)
        with monkeypatch.context() as patch:
            patch.setattr(StoreHandle, "write_mark", refuse)
            assert await nodes.machines[2].start() is not None
        await nodes.start(2)
        assert not nodes.awaits_rows(2)

    play(history)


def test_who_leaves_before_its_rows_have_come_still_lacks_them_when_it_returns() -> None:
    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(2)
        await nodes.machines[3].crash()
        nodes.machines[3].lose_rows()
        await nodes.start(3)

        async def leave() -> None:
            await nodes[3].stop_serving("leaving")
            await nodes[3].gossiper.leave(timeout_seconds=5)

        await nodes.run(3, leave())
        await nodes.start(2)
        await asyncio.sleep(1.2 * BOOTSTRAP_PATIENCE_SECONDS)
        await nodes.put(1, b"city", b"Paris")
        await nodes.stop(3)
        await nodes.start(3, rejoin=True)
        assert await nodes.get(3, b"city", Consistency.LOCAL) in {b"Paris", "BootstrappingError"}

    play(history)


def test_who_was_removed_is_not_waited_for() -> None:
    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.put(1, b"city", b"Paris")
        dead = nodes[3].gossiper.host_id
        for number in (2, 3):
            await nodes.machines[number].crash()
        nodes.machines[2].lose_rows()
        await nodes.start(2)
        await nodes.see(1, 2)
        await asyncio.sleep(40)
        assert nodes.awaits_rows(2)

        async def remove() -> None:
            nodes[1].gossiper.remove(dead)

        await nodes.run(1, remove())
        await asyncio.sleep(BOOTSTRAP_PATIENCE_SECONDS / 5)
        assert not nodes.awaits_rows(2)
        assert await nodes.get(2, b"city") == b"Paris"

    play(history)


def test_a_node_may_leave_when_the_others_are_enough_without_it() -> None:
    async def history(nodes: PlayedNodes) -> None:
        await nodes.start(1, 2, 3, 4)
        await nodes.stop(4)
        await asyncio.sleep(30)
        nodes[3].check_leave()

    play(history)
