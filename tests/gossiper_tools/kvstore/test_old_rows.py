"""Scenarios in which a node restarts with outdated rows. No quorum read may then miss an acknowledged write.

Typically, two of three nodes have a row, and one of those two loses it. The nodes are real and run in virtual time.
"""

from __future__ import annotations

import asyncio
import shutil

import pytest
from simulated_nodes import SimulatedNodes, run_scenario

from antientropy.errors import StoreFullError
from gossiper import LifecycleError
from gossiper_tools.kvstore.bootstrap import CHECKPOINT_KEY
from gossiper_tools.kvstore.coordinator import Consistency
from gossiper_tools.kvstore.limits import CHECKPOINT_INTERVAL_SECONDS
from tests.simulation.store import StoreHandle


@pytest.mark.slow
@pytest.mark.parametrize("part", ["rows", ""], ids=["rows", "data directory"])
def test_restored_snapshot_of_a_running_node_is_detected_as_outdated(part: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        directory = nodes.machines[2].directory / part
        snapshot = directory.parent / "snapshot"
        shutil.copytree(directory, snapshot)
        await asyncio.sleep(1.2 * CHECKPOINT_INTERVAL_SECONDS)
        await nodes.stop(3)
        await nodes.put(1, b"city", b"Paris")
        await nodes.machines[2].crash()
        shutil.rmtree(directory)
        snapshot.rename(directory)
        await nodes.start(2)
        assert nodes.is_bootstrapping(2)
        await nodes.start(3)
        await nodes.stop(1)
        assert await nodes.get(3, b"city") in {b"Paris", "ReplicaFailureError", "NotEnoughReplicasError"}

    run_scenario(scenario)


@pytest.mark.slow
def test_temporary_clock_jump_does_not_hide_an_outdated_backup() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        clock = nodes.machines[2].clock
        clock.jump_wall(3_600.0)
        await nodes.put(1, b"city", b"Roma")
        await asyncio.sleep(1.2 * CHECKPOINT_INTERVAL_SECONDS)
        clock.jump_wall(-3_600.0)
        rows_directory = nodes.machines[2].directory / "rows"
        shutil.copytree(rows_directory, rows_directory.with_name("snapshot"))
        await nodes.put(1, b"city", b"Paris")
        await asyncio.sleep(1.2 * CHECKPOINT_INTERVAL_SECONDS)
        await nodes.machines[2].crash()
        shutil.rmtree(rows_directory)
        rows_directory.with_name("snapshot").rename(rows_directory)
        await nodes.start(2)
        assert nodes.is_bootstrapping(2)

    run_scenario(scenario)


def test_clean_shutdown_writes_a_final_checkpoint() -> None:
    """A node restored from a snapshot bootstraps, even if the snapshot was taken seconds before a clean shutdown."""

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        rows_directory = nodes.machines[2].directory / "rows"
        shutil.copytree(rows_directory, rows_directory.with_name("snapshot"))
        await asyncio.sleep(5)
        await nodes.stop(2)
        shutil.rmtree(rows_directory)
        rows_directory.with_name("snapshot").rename(rows_directory)
        await nodes.start(2)
        assert nodes.is_bootstrapping(2)

    run_scenario(scenario)


@pytest.mark.slow
def test_node_bootstraps_if_replace_is_given_on_a_later_start() -> None:
    """A node bootstraps even if --replace is passed only on its second start, after its clock has been set back."""

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        dead_host_id = nodes[2].gossiper.host_id
        await nodes.machines[2].crash()
        await nodes.start(4)
        nodes.machines[4].clock.jump_wall(3_600.0)
        await asyncio.sleep(1.2 * CHECKPOINT_INTERVAL_SECONDS)
        nodes.machines[4].clock.jump_wall(-3_600.0)
        await nodes.stop(4)
        await nodes.start(4, replace=dead_host_id)
        assert nodes.is_bootstrapping(4)

    run_scenario(scenario)


@pytest.mark.slow
def test_minority_partition_cannot_replace_or_remove_nodes() -> None:
    """A minority cannot change the replica set, because both sides of the partition could then accept writes."""

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        partitioned_host_id = nodes[2].gossiper.host_id
        nodes.cut_off([1, 4], [2, 3])
        while len(nodes[1].membership.placement().alive) > 1:
            await asyncio.sleep(1.0)
        with pytest.raises(LifecycleError, match=r"\b2\b.*\b3\b.*\b1\b"):
            nodes[1].check_remove()
        nodes[2].check_remove()
        assert "1 of 3" in await nodes.get_start_error(4, replace=partitioned_host_id)
        await nodes.start(4, replace_without_majority=True)

    run_scenario(scenario)


def test_node_with_an_empty_disk_can_replace_itself() -> None:
    """A node can replace itself even though its peers contact its address before any heartbeat has advanced."""

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.machines[3].crash()
        nodes.machines[3].reset_as_new_node()
        await nodes.start(3, replace=nodes.machines[3].endpoint)

    run_scenario(scenario)


def test_replacement_node_still_bootstraps_after_its_first_start_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    write_metadata = StoreHandle.write_metadata

    def fail_write(self: StoreHandle, name: str, value: bytes) -> None:
        if name == CHECKPOINT_KEY:
            raise StoreFullError("no space left on device")
        write_metadata(self, name, value)

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        dead_host_id = nodes[2].gossiper.host_id
        await nodes.machines[2].crash()
        with monkeypatch.context() as patch:
            patch.setattr(StoreHandle, "write_metadata", fail_write)
            with pytest.raises(AssertionError):
                await nodes.start(4, replace=dead_host_id)
        await nodes.start(4)
        assert nodes.is_bootstrapping(4)

    run_scenario(scenario)


def test_start_that_fails_on_a_full_disk_does_not_trigger_a_bootstrap(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_write(*_arguments: object) -> None:
        raise StoreFullError("no space left on device")

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(2)
        with monkeypatch.context() as patch:
            patch.setattr(StoreHandle, "write_metadata", fail_write)
            assert await nodes.machines[2].start() is not None
        await nodes.start(2)
        assert not nodes.is_bootstrapping(2)

    run_scenario(scenario)


@pytest.mark.slow
def test_node_that_leaves_during_bootstrap_bootstraps_again_when_it_rejoins() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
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
        await asyncio.sleep(60)
        await nodes.put(1, b"city", b"Paris")
        await nodes.stop(3)
        await nodes.start(3, rejoin=True)
        assert await nodes.get(3, b"city", Consistency.LOCAL) in {b"Paris", "BootstrappingError"}

    run_scenario(scenario)


@pytest.mark.slow
def test_bootstrap_does_not_wait_for_a_removed_node() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.put(1, b"city", b"Paris")
        dead_host_id = nodes[3].gossiper.host_id
        for number in (2, 3):
            await nodes.machines[number].crash()
        nodes.machines[2].lose_rows()
        await nodes.start(2)
        await nodes.wait_until_alive(1, 2)
        await asyncio.sleep(40)
        assert nodes.is_bootstrapping(2)

        async def remove() -> None:
            nodes[1].gossiper.remove(dead_host_id)

        await nodes.run(1, remove())
        await asyncio.sleep(60)
        assert not nodes.is_bootstrapping(2)
        assert await nodes.get(2, b"city") == b"Paris"

    run_scenario(scenario)


@pytest.mark.slow
def test_node_may_leave_if_the_remaining_nodes_form_a_majority() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, 4)
        await nodes.stop(4)
        await asyncio.sleep(30)
        nodes[3].check_leave()

    run_scenario(scenario)
