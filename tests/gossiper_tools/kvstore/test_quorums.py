"""Scenarios in which a node without its rows could come to count towards a quorum. Real nodes run in virtual time.

Each scenario acknowledges a write on as few nodes as possible, and then takes some of those away. A read may then fail,
but it must never miss the write.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress

import pytest
from simulated_nodes import SimulatedNodes, run_scenario

from antientropy.core.rows import Row
from gossiper import LifecycleError
from gossiper_tools.kvstore.commit_marker import MARKER_NAME
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Consistency, Mutation
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.versions import version_at

KEY, VALUE = b"city", b"Paris"


async def put_on(nodes: SimulatedNodes, *holders: int) -> None:
    """Acknowledge a write that reaches only ``holders``."""
    others = {machine.endpoint for number, machine in nodes.machines.items() if number not in holders}
    nodes.machines[holders[0]].withheld_keys[KEY] = others
    await nodes.put(holders[0], KEY, VALUE)
    del nodes.machines[holders[0]].withheld_keys[KEY]


async def assert_never_missed(nodes: SimulatedNodes, *readers: int, seconds: int = 20) -> None:
    """Check repeatedly that every read and scan through ``readers`` either fails or finds the write."""

    async def scan(reader: int) -> list[Row]:
        return [row async for rows in nodes[reader].coordinator.scan() for row in rows]

    for _ in range(10):
        for reader in readers:
            assert await nodes.get(reader, KEY) is not None
            with suppress(KvStoreError):
                assert [row.value for row in await nodes.run(reader, scan(reader))] == [VALUE]
        await asyncio.sleep(seconds / 10)


async def assert_recovers(nodes: SimulatedNodes, *numbers: int) -> None:
    await nodes.wait_until_complete(*numbers)
    assert [await nodes.get(number, KEY) for number in numbers] == [VALUE] * len(numbers)


async def remove(nodes: SimulatedNodes, operator: int, number: int) -> None:
    async def run() -> None:
        nodes[operator].check_remove()
        nodes[operator].gossiper.remove(nodes.machines[number].host_id)

    await nodes.run(operator, run())


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["rows", "rows of a peer", "identity", "directory", "directory, same host id"])
def test_damaged_seed_that_starts_alone_serves_no_reads(damage: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 1, 2)
        await asyncio.sleep(5)
        seed = nodes.machines[2]
        await nodes.machines[1].crash()
        await seed.crash()
        await asyncio.sleep(15)
        if damage == "directory":
            seed.reset_as_new_node()
        else:
            seed.lose_rows()
        if damage == "rows of a peer":
            shutil.copytree(nodes.machines[3].directory / "rows", seed.directory / "rows")
        elif damage == "identity":  # The rows are whole, but nothing proves that they are this node's.
            shutil.copytree(nodes.machines[1].directory / "rows", seed.directory / "rows")
            shutil.rmtree(seed.gossip_directory)
        elif damage == "directory, same host id":
            shutil.rmtree(seed.gossip_directory)
        await nodes.start(2)
        await nodes.wait_until_alive(2, 3)
        await assert_never_missed(nodes, 2, 3)
        assert nodes.is_bootstrapping(2)
        with pytest.raises(KvStoreError):  # A version chosen without the rows could lose to an earlier write.
            await nodes.run(3, nodes[3].coordinator.write([Mutation(KEY, b"Rome"), Mutation(b"river", b"Po")]))
        await nodes.start(1)
        await assert_recovers(nodes, 1, 2, 3)

    run_scenario(scenario)


def test_replacement_never_starts_a_cluster() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        seed = nodes.machines[2]
        await nodes.machines[1].crash()
        await seed.crash()
        seed.replaces = seed.host_id
        seed.reset_as_new_node()
        assert "never" in str(await seed.start())

    run_scenario(scenario)


@pytest.mark.slow
def test_member_may_restart_alone_with_the_flag_only_after_its_replacement() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(3)
        await nodes.start(4, replace=nodes.machines[3].host_id)
        await asyncio.sleep(15)
        await nodes.stop(4, 1, 2)
        assert await nodes.machines[4].start() is None
        await nodes.stop(4)
        nodes.machines[4].settings["replace"] = nodes.machines[1].host_id
        assert "never" in str(await nodes.machines[4].start())

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_flag", [True, False])
def test_replacement_waits_for_the_last_holder_across_restarts_and_without_a_timeout(keeps_flag: bool) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 2, 3)
        await nodes.stop(2, 3)
        await nodes.start(4, replace=nodes.machines[3].host_id, replace_without_majority=True)
        await nodes.wait_until_alive(1, 4)
        await nodes.machines[4].crash()
        await nodes.start(4, **({} if keeps_flag else {"replace": None}))
        await assert_never_missed(nodes, 1, 4, seconds=400 if keeps_flag else 20)
        await nodes.start(2)
        await assert_recovers(nodes, 1, 2, 4)

    run_scenario(scenario)


@pytest.mark.slow
def test_nodes_that_join_together_do_not_vouch_for_each_other() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 2, 3)
        await nodes.stop(2, 3)
        await nodes.start(4, 5)
        await assert_never_missed(nodes, 1, 4, 5)
        await nodes.start(2, 3)
        await assert_recovers(nodes, 1, 2, 3, 4, 5)

    run_scenario(scenario)


@pytest.mark.slow
def test_nodes_that_replace_together_do_not_vouch_for_each_other() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, 4, 5, replication_factor=5)
        await put_on(nodes, 3, 4, 5)
        await nodes.stop(3, 4, 5)
        for number in (4, 5):  # They reuse the addresses, which needs no flag and no majority.
            nodes.machines[number].reset_as_new_node()
        await nodes.start(4, 5)
        await assert_never_missed(nodes, 1, 4, 5)
        await nodes.start(3)
        await assert_recovers(nodes, 1, 2, 3, 4, 5)

    run_scenario(scenario)


@pytest.mark.slow
def test_wiped_seeds_that_found_a_cluster_see_the_old_rows_as_soon_as_they_meet_their_holder() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 3, 2)
        await nodes.stop(3, 1, 2)
        for number in (1, 2):
            nodes.machines[number].reset_as_new_node()
        await nodes.start(1, 2)
        await nodes.wait_until_complete(1, 2)
        await nodes.start(3)
        await nodes.wait_until_alive(1, 2, 3)
        await assert_never_missed(nodes, 1)
        await nodes.stop(3)
        assert await nodes.get(1, KEY) == VALUE

    run_scenario(scenario)


@pytest.mark.slow
def test_removals_do_not_leave_a_majority_that_lacks_a_write() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, 4, 5)
        await put_on(nodes, 3, 4, 5)
        await nodes.stop(4, 5)
        await asyncio.sleep(5)
        for number in (4, 5):
            await remove(nodes, 1, number)
        await nodes.stop(3)
        await assert_never_missed(nodes, 1, 2)
        await nodes.start(3)
        await asyncio.sleep(40)
        await nodes.stop(3)
        assert await nodes.get(1, KEY) == VALUE, "the nodes should have copied the rows without being asked"

    run_scenario(scenario)


def test_node_cannot_leave_while_another_is_fetching_rows() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, 4)
        await nodes.stop(3, 4)
        nodes.machines[3].lose_rows()
        await nodes.start(3)
        await nodes.wait_until_alive(1, 2, 3)
        with pytest.raises(LifecycleError, match="copying"):
            nodes[1].check_leave()

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["rows", ""], ids=["rows", "data directory without the marker"])
def test_backup_from_just_before_a_crash_is_recognized(part: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        directory = nodes.machines[2].directory / part
        backup = shutil.copytree(directory, directory.parent / "backup", ignore=shutil.ignore_patterns(MARKER_NAME))
        await put_on(nodes, 1, 2)
        for number in (1, 2):
            await nodes.machines[number].crash()
        shutil.rmtree(directory)
        backup.rename(directory)
        await nodes.start(2)
        await assert_never_missed(nodes, 2, 3)
        await nodes.start(1)
        assert not nodes.is_bootstrapping(1), "a crash alone loses no rows"
        await assert_recovers(nodes, 1, 2, 3)

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_purged", [False, True])
def test_removed_node_that_kept_running_serves_no_old_rows_when_it_rejoins(is_purged: bool) -> None:
    async def repair(nodes: SimulatedNodes) -> None:
        async for _ in nodes[1].repair.repair(KEYSPACE):
            pass

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, replication_factor=2)
        await nodes.put(1, KEY, VALUE)
        await asyncio.sleep(1)
        nodes.cut_off([3], [1, 2])
        await asyncio.sleep(30)
        await remove(nodes, 1, 3)
        await nodes.run(1, nodes[1].coordinator.write([Mutation(KEY, deleted=True)]))
        for _ in range(4 * is_purged):
            await asyncio.sleep(15)
            await nodes.run(1, repair(nodes))
        await asyncio.sleep(5)
        assert nodes[1].store.tombstone_count == (not is_purged)
        await nodes.machines[3].crash()
        nodes.cut_off([3], [1, 2], heal=True)
        await nodes.start(3, rejoin=True)
        for _ in range(30):
            assert await nodes.get(3, KEY, Consistency.LOCAL) != VALUE
            assert await nodes.get(3, KEY) != VALUE
            await asyncio.sleep(1)
        assert nodes.is_bootstrapping(3) or not is_purged

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["new host id", "same host id", "replace"])
def test_node_that_ran_on_an_empty_directory_does_not_trust_its_original_one(variant: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(1)
        machine = nodes.machines[1]
        host_id, original = machine.host_id, machine.directory.rename(machine.directory.with_name("volume"))
        machine.directory.mkdir()
        if variant != "same host id":
            machine.reset_as_new_node()
        machine.replaces = host_id if variant == "replace" else None
        await nodes.start(1)
        await nodes.wait_until_complete(1, 2, 3)
        await nodes.stop(3)
        await put_on(nodes, 1, 2)
        await nodes.stop(1, 2)
        shutil.rmtree(machine.directory)
        original.rename(machine.directory)
        machine.host_id = host_id
        await nodes.start(3)
        await nodes.start(1, rejoin=variant == "replace")  # Gossip stops a replaced node that does not ask for it.
        await assert_never_missed(nodes, 1, 3)
        await nodes.start(2)
        await assert_recovers(nodes, 1, 2, 3)
        assert nodes[2].membership.placement().majority == (2, 3)

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [False, True], ids=["restarts", "resumes"])
def test_replaced_node_cannot_use_its_old_majority(is_paused: bool) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        if is_paused:
            nodes.machines[1].pause()
        else:
            await nodes.machines[1].crash()
        await asyncio.sleep(30)
        await nodes.start(4, replace=nodes.machines[1].host_id)
        await nodes.wait_until_complete(2, 3, 4)
        await nodes.stop(3)
        await put_on(nodes, 4, 2)
        await nodes.stop(2, 4)
        await nodes.start(3)
        nodes.machines[1].resume()
        await nodes.machines[1].start()
        await assert_never_missed(nodes, 1, 3)
        assert nodes.is_bootstrapping(1)
        with pytest.raises(KvStoreError):
            await nodes.put(1, KEY, b"Rome")
        await nodes.start(2, 4, replace=None)
        await assert_recovers(nodes, 2, 3, 4)

    run_scenario(scenario)


async def lose_track_of_node_1(nodes: SimulatedNodes, cause: str) -> None:
    """Leave the only copy of the write on node 1, which is down, and make gossip forget that node."""
    await nodes.start(1, 2, 3)
    await nodes.stop(3)
    await put_on(nodes, 1, 2)
    await nodes.stop(1)
    if cause == "address taken":
        nodes.machines[3].endpoint = nodes.machines[1].endpoint
        nodes.machines[1].move()
        await nodes.start(3)
        await asyncio.sleep(5)
    await nodes.stop(2)
    nodes.machines[2].lose_rows()
    if cause == "saved peers expired":
        for number in (2, 3):
            (nodes.machines[number].gossip_directory / "gossip.peers").unlink()
    await nodes.start(2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["address taken", "saved peers expired"])
def test_node_that_gossip_has_forgotten_is_still_waited_for(cause: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await lose_track_of_node_1(nodes, cause)
        await assert_never_missed(nodes, 2, 3)
        await nodes.start(1)
        await assert_recovers(nodes, 1, 2, 3)

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["address taken", "saved peers expired"])
def test_node_that_gossip_has_forgotten_is_shown_and_can_be_removed(cause: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await lose_track_of_node_1(nodes, cause)
        await asyncio.sleep(5)
        host_id = nodes.machines[1].host_id
        assert list(nodes[3].list_absent_members()) == [host_id]
        await nodes.run(3, nodes[3].remove_absent_member(host_id))
        await nodes.wait_until_complete(2, 3)
        assert not nodes[2].list_absent_members()

    run_scenario(scenario)


def test_backup_from_before_a_repair_is_recognized() -> None:
    async def repair(nodes: SimulatedNodes) -> None:
        async for _ in nodes[1].repair.repair(KEYSPACE):
            pass

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 1, 3)
        rows = nodes.machines[2].directory / "rows"
        backup = shutil.copytree(rows, rows.with_name("backup"))
        await nodes.run(1, repair(nodes))
        await nodes.machines[2].crash()
        await nodes.stop(1, 3)
        shutil.rmtree(rows)
        backup.rename(rows)
        await nodes.start(2)
        assert nodes.is_bootstrapping(2)

    run_scenario(scenario)


@pytest.mark.slow
def test_cluster_without_a_complete_node_recovers_after_the_missing_one_is_removed() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 1, 3)
        await nodes.stop(1, 2, 3)
        for number in (1, 2):
            (nodes.machines[number].directory / MARKER_NAME).unlink()
        await nodes.start(1, 2)
        await asyncio.sleep(30)
        assert nodes.is_bootstrapping(1)
        await remove(nodes, 1, 3)
        await assert_recovers(nodes, 1, 2)

    run_scenario(scenario)


def test_requests_succeed_while_nodes_join_restart_and_move() -> None:
    async def change(nodes: SimulatedNodes) -> None:
        await nodes.start(4)
        await nodes.wait_until_complete(1, 2, 3, 4)
        await nodes.stop(3)
        nodes.machines[3].move()
        await nodes.start(3)
        await asyncio.sleep(5)

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        changes = asyncio.create_task(change(nodes))
        while not changes.done():
            await nodes.put(1, KEY, VALUE)
            assert await nodes.get(2, KEY) == VALUE
            await asyncio.sleep(0.1)
        await changes

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["decommission", "removenode"])
def test_writes_of_a_retired_node_are_copied_although_the_replication_factor_still_counts_it(operation: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 1, 2)
        if operation == "decommission":
            await nodes.run(1, nodes[1].stop_serving("leaving"))
            await nodes.run(1, nodes[1].gossiper.leave())
        await nodes.stop(1)
        await asyncio.sleep(5)
        if operation == "removenode":
            await remove(nodes, 2, 1)
        await asyncio.sleep(20)
        await nodes.stop(2)
        nodes.machines[2].lose_rows()
        await nodes.start(2)
        await assert_recovers(nodes, 2, 3)

    run_scenario(scenario)


@pytest.mark.slow
def test_node_cannot_leave_until_the_writes_of_a_removed_one_are_copied() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3, 4, 5, replication_factor=5)
        await put_on(nodes, 1, 2, 3)
        await nodes.stop(1)
        await asyncio.sleep(5)
        await remove(nodes, 2, 1)
        with pytest.raises(LifecycleError, match="copying"):
            nodes[2].check_leave()
        await asyncio.sleep(40)
        nodes[2].check_leave()

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss", ["rows", "rows, while moving", "directory", "directory, same host id", "directory, same host id, alone"]
)
def test_node_that_lost_its_address_is_not_replaced_when_the_new_holder_is_wiped(loss: str) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await put_on(nodes, 3, 1)
        await nodes.stop(1, 3)
        mover = nodes.machines[3]
        mover.endpoint = nodes.machines[1].endpoint
        nodes.machines[1].move()
        if loss != "rows, while moving":
            await nodes.start(3)
            await asyncio.sleep(10)
            await nodes.stop(3)
        mover.lose_rows()
        if loss == "directory":
            mover.reset_as_new_node()
        elif "same host id" in loss:
            shutil.rmtree(mover.gossip_directory)
        if "alone" in loss:
            await nodes.stop(2)
        await nodes.start(3)
        await nodes.start(2)
        await assert_never_missed(nodes, 2, 3)
        await nodes.start(1)
        await assert_recovers(nodes, 1, 2, 3)
        assert nodes[2].membership.placement().majority == (2, 3)

    run_scenario(scenario)


async def purge_a_tombstone(nodes: SimulatedNodes) -> None:
    async def repair() -> None:
        async for _ in nodes[1].repair.repair(KEYSPACE):
            pass

    await nodes.run(1, nodes[1].coordinator.write([Mutation(b"lake", deleted=True)]))
    for _ in range(4):
        await asyncio.sleep(15)
        await nodes.run(1, repair())
    await asyncio.sleep(5)
    assert not nodes[1].store.tombstone_count


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_wiped_nodes_recover_from_the_only_complete_one_after_a_purge(count: int) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        wiped = range(2, count + 1)
        await nodes.start(1, *wiped, replication_factor=count)
        await nodes.put(1, KEY, VALUE)
        await purge_a_tombstone(nodes)
        await nodes.stop(*wiped)
        for number in wiped:
            nodes.machines[number].lose_rows()
        await nodes.start(*wiped)
        await assert_recovers(nodes, 1, *wiped)

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_peer_wiped", [False, True])
def test_backup_from_before_a_purge_is_rejected_with_complete_advice(is_peer_wiped: bool) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.put(1, b"lake", b"Como")
        await asyncio.sleep(1)
        rows = nodes.machines[3].directory / "rows"
        backup = shutil.copytree(rows, rows.with_name("backup"))
        await nodes.put(1, KEY, VALUE)
        await purge_a_tombstone(nodes)
        await nodes.stop(2, 3)
        if is_peer_wiped:
            nodes.machines[2].lose_rows()
        nodes.machines[3].lose_rows()
        backup.rename(rows)
        await nodes.start(2, 3)
        await asyncio.sleep(30)
        assert b"Como" not in [await nodes.get(number, b"lake", Consistency.LOCAL) for number in (1, 2)]
        assert nodes.is_bootstrapping(3)
        view = nodes[1].gossiper.member(nodes.machines[3].endpoint)
        assert view is not None
        assert f"{nodes.machines[3].endpoint} is stale" in view.health_reason
        assert view.health_reason.endswith("start it again")
        await nodes.stop(3)
        nodes.machines[3].lose_rows()
        await nodes.start(3)
        await assert_recovers(nodes, 1, 2, 3)

    run_scenario(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_empty", [False, True])
def test_purge_is_remembered_after_every_node_has_been_refilled(is_empty: bool) -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.put(1, b"lake", b"Como")
        await asyncio.sleep(1)
        rows = nodes.machines[3].directory / "rows"
        backup = shutil.copytree(rows, rows.with_name("backup"))
        if not is_empty:
            await nodes.put(1, KEY, VALUE)
        await purge_a_tombstone(nodes)
        for number in 1, 2, 3:
            await nodes.stop(number)
            nodes.machines[number].lose_rows()
            await nodes.start(number)
            await nodes.wait_until_complete(number)
            assert nodes[number].repair.peer_service.watermarks[KEYSPACE].read().purge_watermarks.any()
        await nodes.stop(3)
        nodes.machines[3].lose_rows()
        backup.rename(rows)
        await nodes.start(3)
        await asyncio.sleep(30)
        assert nodes.is_bootstrapping(3)
        assert b"Como" not in [await nodes.get(number, b"lake", Consistency.LOCAL) for number in (1, 2)]

    run_scenario(scenario)


def test_node_that_lost_its_rows_rejects_reads_until_it_has_recovered_them() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(3)
        await nodes.put(1, KEY, VALUE)
        await nodes.machines[2].crash()
        nodes.machines[2].lose_rows()
        await nodes.start(3)
        await nodes.wait_until_alive(1, 3)  # so that node 3 receives the shutdown announcement of node 1
        await nodes.stop(1)
        await nodes.start(2)
        await nodes.wait_until_alive(2, 3)
        assert isinstance(await nodes.get(3, KEY), str), "the read should fail"

    run_scenario(scenario)


def test_write_that_one_read_has_returned_is_returned_by_every_later_read() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        nodes[1].store.apply([Row(KEY, version_at(nodes.machines[1].wall_clock()), VALUE)])
        assert [await nodes.get(number, KEY) for number in (1, 2)] == [VALUE, VALUE]

    run_scenario(scenario)


@pytest.mark.slow
def test_only_the_majority_accepts_writes_after_the_minority_has_tried_to_replace_a_node() -> None:
    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        live_host_id = nodes[2].gossiper.host_id
        nodes.cut_off([1, 4], [2, 3])
        while len(nodes[1].membership.placement().alive) > 1:
            await asyncio.sleep(1.0)
        await nodes.get_start_error(4, replace=live_host_id)
        await asyncio.sleep(60.0)
        with pytest.raises(KvStoreError):
            await nodes.put(1, KEY, VALUE)
        await nodes.put(3, KEY, VALUE)

    run_scenario(scenario)
