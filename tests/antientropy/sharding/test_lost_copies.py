"""Scenarios in which a node without its rows could come to count toward a quorum.

Each scenario acknowledges a write on as few nodes as possible, and then takes some of those away. A read may then fail,
but it must never miss the write.
"""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest
from machines import Machines, on_machines

from antientropy import LmdbRowStore, Row
from antientropy.errors import StoreFullError
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.errors import ClusterError, Reason, RequestError
from gossiper import GossipError

KEY, VALUE = b"city", b"Paris"
MARKER = "gossip/rows.commit"


async def put_on(nodes: Machines, *holders: int) -> None:
    """Acknowledge a write that reaches only ``holders``."""
    others = nodes.running.keys() - set(holders)
    nodes.cut_off(holders[:1], others)
    await nodes[holders[0]].put(KEY, VALUE)
    await asyncio.sleep(0.01)
    nodes.network.heal_all()
    assert {number for number, node in nodes.running.items() if node.store.get(KEY)} == set(holders)


async def assert_never_missed(nodes: Machines, *readers: int, seconds: int = 20) -> None:
    """Check repeatedly that every read and scan through ``readers`` either fails or finds the write."""
    for _ in range(5):
        for reader in readers:
            assert await nodes.get(reader, KEY) is not None
            with suppress(RequestError):
                assert [row.value async for row in nodes[reader].scan()] == [VALUE]
        await asyncio.sleep(seconds / 5)


async def assert_recovers(nodes: Machines, *numbers: int) -> None:
    await nodes.settle(*numbers)
    assert [await nodes.get(number, KEY) for number in numbers] == [VALUE] * len(numbers)


async def is_incomplete(nodes: Machines, number: int) -> bool:
    """Return True if the node rejects a read of its own copy, and reports that it is not ready."""
    is_rejected = await nodes.get(number, KEY, local=True) == Reason.INCOMPLETE
    return is_rejected and bool(nodes[number].gossiper.not_ready_reason())


# --- wiped and new nodes ---


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["rows", "directory", "directory and host ID"])
@on_machines
async def test_wiped_seed_that_starts_alone_serves_no_reads(nodes: Machines, loss: str) -> None:
    await nodes.found()
    await put_on(nodes, 1, 2)
    await nodes.crash(1, 2)
    await asyncio.sleep(15)
    if loss == "directory and host ID":
        nodes.machine(2).reset_as_new_node()
    else:
        nodes.machine(2).erase("rows" if loss == "rows" else "")
    await nodes.start(2)
    await nodes.wait_until_alive(2, 3)
    await assert_never_missed(nodes, 2, 3)
    assert await is_incomplete(nodes, 2)
    with pytest.raises(RequestError):  # A version that is chosen without the rows could lose to an earlier write.
        await nodes[3].put(KEY, b"Rome")
    await nodes.start(1)
    await assert_recovers(nodes, 1, 2, 3)


@pytest.mark.slow
@on_machines
async def test_nodes_that_join_together_do_not_vouch_for_each_other(nodes: Machines) -> None:
    await nodes.found()
    await put_on(nodes, 2, 3)
    await nodes.stop(2, 3)
    await nodes.start(4, 5)
    await assert_never_missed(nodes, 1, 4, 5)
    await nodes.start(2, 3)
    await assert_recovers(nodes, 1, 2, 3, 4, 5)


@pytest.mark.slow
@on_machines
async def test_wiped_seeds_that_found_a_cluster_serve_the_old_rows_after_they_meet_their_holder(
    nodes: Machines,
) -> None:
    await nodes.found()
    await put_on(nodes, 3, 2)
    await nodes.stop(3, 1, 2)
    for number in (1, 2):
        nodes.machine(number).reset_as_new_node()
    await nodes.start(1, 2)
    await nodes.settle()
    await nodes.start(3)
    await nodes.wait_until(lambda: nodes.machine(3).host_id in nodes[1].roster.members)
    await assert_never_missed(nodes, 1)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_host_id", [False, True])
@on_machines
async def test_node_that_ran_on_an_empty_directory_does_not_trust_its_original_one(
    nodes: Machines, keeps_host_id: bool
) -> None:
    await nodes.found()
    await nodes.stop(1)
    machine = nodes.machine(1)
    host_id, restore = machine.host_id, machine.back_up()
    if keeps_host_id:
        machine.erase()
    else:
        machine.reset_as_new_node()
    await nodes.start(1)
    await nodes.settle()
    await nodes.stop(3)
    await put_on(nodes, 1, 2)
    await nodes.stop(1, 2)
    restore()
    machine.host_id = host_id
    await nodes.start(3)
    with suppress(ClusterError, GossipError):  # It may already learn at its start that it was replaced.
        await nodes.start(1)
    await assert_never_missed(nodes, *nodes.running)
    await nodes.start(2)
    await nodes.wait_until_alive(2, 3)
    await asyncio.sleep(5)
    assert await nodes.get(3, KEY) == VALUE


# --- replacements ---


@pytest.mark.slow
@on_machines
async def test_new_node_at_the_address_of_a_member_takes_over_exactly_its_partitions(nodes: Machines) -> None:
    await nodes.found(4)
    keys = [b"key %d" % number for number in range(50)]
    await nodes[1].write(dict.fromkeys(keys, VALUE))
    owners = [nodes[1].replicas(key) for key in keys]
    for number in (1, 2, 3):
        await nodes.crash(number)
        nodes.machine(number).reset_as_new_node()
        await nodes.start(number)
        await nodes.settle()
        assert nodes[4].roster.members.keys() == {machine.host_id for machine in nodes.machines.values()}
    assert [set(nodes[1].replicas(key)) for key in keys] == list(map(set, owners))
    assert [row and row.value for row in await nodes[1].read(keys)] == [VALUE] * len(keys)


@pytest.mark.slow
@pytest.mark.parametrize(("crashed", "keyword"), [((1, 2), "majority"), ((1, 2, 3), "never")])
@on_machines
async def test_replacement_never_starts_a_cluster(nodes: Machines, crashed: tuple[int, ...], keyword: str) -> None:
    await nodes.found()
    await nodes.crash(*crashed)
    host_id = nodes.machine(2).host_id
    nodes.machine(2).reset_as_new_node()
    with pytest.raises(ClusterError, match=keyword):
        await nodes.start(2, replace=host_id)


@pytest.mark.slow
@on_machines
async def test_replacement_may_restart_alone_only_with_the_same_setting(nodes: Machines) -> None:
    await nodes.found()
    await nodes.stop(3)
    await nodes.start(4, replace=nodes.machine(3).host_id)
    await nodes.settle()
    await nodes.stop(4, 1, 2)
    await nodes.start(4)
    await nodes.stop(4)
    with pytest.raises(ClusterError, match="never"):
        await nodes.start(4, replace=nodes.machine(1).host_id)


@pytest.mark.slow
@on_machines
async def test_node_with_an_empty_disk_can_replace_itself(nodes: Machines) -> None:
    await nodes.found()
    await put_on(nodes, 1, 3)
    await nodes.crash(3)
    nodes.machine(3).reset_as_new_node()
    await nodes.start(3, replace=nodes.machine(3).endpoint)
    await nodes.settle()
    assert await nodes.get(3, KEY, local=True) == VALUE


@pytest.mark.slow
@pytest.mark.parametrize("keeps_setting", [True, False])
@on_machines
async def test_replacement_waits_for_the_last_holder_across_restarts(nodes: Machines, keeps_setting: bool) -> None:
    await nodes.found()
    await put_on(nodes, 2, 3)
    await nodes.stop(2, 3)
    await nodes.start(4, replace=nodes.machine(3).host_id, replace_without_majority=True)
    await nodes.wait_until_alive(1, 4)
    await nodes.crash(4)
    await nodes.start(4, **({} if keeps_setting else {"replace": None}))
    await assert_never_missed(nodes, 1, 4, seconds=400 if keeps_setting else 20)
    await nodes.start(2)
    await assert_recovers(nodes, 1, 2, 4)


@pytest.mark.slow
@on_machines
async def test_nodes_that_replace_together_do_not_vouch_for_each_other(nodes: Machines) -> None:
    await nodes.found(5, replication_factor=5)
    await put_on(nodes, 3, 4, 5)
    await nodes.stop(3, 4, 5)
    for number in (4, 5):  # They reuse the addresses, which needs no setting and no majority.
        nodes.machine(number).reset_as_new_node()
    await nodes.start(4, 5)
    await assert_never_missed(nodes, 1, 4, 5)
    await nodes.start(3)
    await assert_recovers(nodes, 1, 2, 3, 4, 5)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_running", [False, True])
@on_machines
async def test_replaced_node_cannot_use_its_old_majority(nodes: Machines, keeps_running: bool) -> None:
    await nodes.found()
    if keeps_running:
        nodes.cut_off([1], [2, 3, 4])
    else:
        await nodes.crash(1)
    await asyncio.sleep(30)
    await nodes.start(4, replace=nodes.machine(1).host_id)
    await nodes.settle(2, 3, 4)
    await nodes.stop(3)
    await nodes[4].put(KEY, VALUE)
    await nodes.stop(2, 4)
    await nodes.start(3, seeds=(nodes.machine(3).endpoint,))
    nodes.network.heal_all()
    if not keeps_running:
        with suppress(ClusterError, GossipError):  # It may already learn at its start that it was replaced.
            await nodes.start(1)
    await assert_never_missed(nodes, *nodes.running)
    if 1 in nodes.running:
        assert nodes[1].failure
        with pytest.raises(RequestError):
            await nodes[1].put(KEY, b"Rome")
        await nodes.stop(1)
    await nodes.start(2, 4, replace=None)
    await assert_recovers(nodes, 2, 3, 4)


@pytest.mark.slow
@on_machines
async def test_minority_can_neither_replace_nor_remove_a_node_nor_accept_writes(nodes: Machines) -> None:
    await nodes.found()
    nodes.cut_off([1, 4], [2, 3])
    await asyncio.sleep(60)
    with pytest.raises(ClusterError):
        await nodes[1].commands.remove(nodes.machine(2).host_id)
    with pytest.raises(ClusterError, match="alive"):
        await nodes.start(4, replace=nodes.machine(2).host_id)
    with pytest.raises(RequestError):
        await nodes[1].put(KEY, VALUE)
    await nodes[3].put(KEY, VALUE)


# --- removals ---


@pytest.mark.slow
@on_machines
async def test_removals_do_not_leave_a_majority_that_lacks_a_write(nodes: Machines) -> None:
    await nodes.found(5, replication_factor=5)
    await put_on(nodes, 3, 4, 5)
    await nodes.stop(4, 5)
    await asyncio.sleep(5)
    for number in (4, 5):
        await nodes[1].commands.remove(nodes.machine(number).host_id)
    await nodes.stop(3)
    await assert_never_missed(nodes, 1, 2)
    await nodes.start(3)
    await assert_recovers(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["decommission", "remove"])
@on_machines
async def test_writes_of_a_retired_node_are_copied_although_no_node_takes_its_place(
    nodes: Machines, operation: str
) -> None:
    nodes.has_scheduled_repairs = True
    await nodes.found()
    await asyncio.sleep(30)
    row = Row(KEY, version_at(nodes.machine(1).clock.now().wall), VALUE)
    for number in (1, 2):  # A request would notice that node 3 has missed the write.
        nodes[number].store.apply([row])
    if operation == "decommission":
        await nodes[1].commands.decommission(force=True, timeout_seconds=100)
    await nodes.stop(1)
    await asyncio.sleep(5)
    if operation == "remove":
        await nodes[2].commands.remove(nodes.machine(1).host_id)
    await asyncio.sleep(20)
    await nodes.stop(2)
    nodes.machine(2).erase("rows")
    await nodes.start(2)
    await assert_recovers(nodes, 2, 3)


@pytest.mark.slow
@on_machines
async def test_removed_node_that_kept_running_serves_no_old_rows_when_it_rejoins(nodes: Machines) -> None:
    await nodes.found()
    await put_on(nodes, 1, 2, 3)
    nodes.cut_off([3], [1, 2])
    await asyncio.sleep(30)
    await nodes[1].commands.remove(nodes.machine(3).host_id)
    await nodes[1].delete(KEY)
    await nodes.crash(3)
    nodes.network.heal_all()
    with suppress(ClusterError):  # It may already learn at its start that it was removed.
        await nodes.start(3, rejoin=True)
        assert await nodes.get(3, KEY) != VALUE
        await nodes.wait_until(lambda: nodes[3].failure)
        assert await nodes.get(3, KEY, local=True) != VALUE
    assert await nodes.get(1, KEY) is None


# --- members that gossip has forgotten ---


async def lose_track_of_node_1(nodes: Machines, cause: str) -> None:
    """Leave the only copy of the write on node 1, which is down, and make gossip forget that node."""
    await nodes.found()
    await nodes.stop(3)
    await put_on(nodes, 1, 2)
    await nodes.stop(1)
    if cause == "address taken":
        nodes.machine(3).endpoint, nodes.machine(1).endpoint = nodes.machine(1).endpoint, "127.0.1.1:7000"
        await nodes.start(3)
        await asyncio.sleep(5)
    await nodes.stop(2)
    nodes.machine(2).erase("rows")
    if cause == "saved peers expired":
        for number in (2, 3):
            (nodes.machine(number).directory / "gossip" / "gossip.peers").unlink()
    await nodes.start(*sorted({2, 3} - nodes.running.keys()))
    await nodes.wait_until_alive(2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["address taken", "saved peers expired"])
@on_machines
async def test_node_that_gossip_has_forgotten_is_still_waited_for(nodes: Machines, cause: str) -> None:
    await lose_track_of_node_1(nodes, cause)
    await assert_never_missed(nodes, 2, 3)
    await nodes.start(1)
    await assert_recovers(nodes, 1, 2, 3)


@pytest.mark.slow
@on_machines
async def test_last_holder_of_a_write_is_removed_only_by_force(nodes: Machines) -> None:
    await lose_track_of_node_1(nodes, "saved peers expired")
    await asyncio.sleep(5)
    with pytest.raises(ClusterError, match="force"):
        await nodes[3].commands.remove(nodes.machine(1).host_id)
    await nodes[3].commands.remove(nodes.machine(1).host_id, force=True)
    await nodes.settle()
    assert await nodes.get(2, KEY) is None


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["rows", "rows, while moving", "directory", "directory and host ID"])
@on_machines
async def test_node_that_lost_its_address_is_not_replaced_when_the_new_holder_is_wiped(
    nodes: Machines, loss: str
) -> None:
    await nodes.found()
    await put_on(nodes, 3, 1)
    await nodes.stop(1, 3)
    mover = nodes.machine(3)
    mover.endpoint, nodes.machine(1).endpoint = nodes.machine(1).endpoint, "127.0.1.1:7000"
    if loss != "rows, while moving":
        await nodes.start(3)
        await asyncio.sleep(10)
        await nodes.stop(3)
    if loss == "directory and host ID":
        mover.reset_as_new_node()
    else:
        mover.erase("" if loss == "directory" else "rows")
    await nodes.start(3)
    await assert_never_missed(nodes, 2, 3)
    await nodes.start(1)
    await assert_recovers(nodes, 1, 2, 3)


# --- backups ---


@pytest.mark.slow
@pytest.mark.parametrize("part", ["rows", ""], ids=["rows", "data directory without the marker"])
@on_machines
async def test_backup_from_just_before_a_crash_is_recognized(nodes: Machines, part: str) -> None:
    await nodes.found()
    restore = nodes.machine(2).back_up(part)
    await put_on(nodes, 1, 2)
    await nodes.crash(1, 2)
    restore()
    if not part:
        (nodes.machine(2).directory / MARKER).unlink()
    await nodes.start(2)
    await assert_never_missed(nodes, 2, 3)
    await nodes.start(1)
    assert await nodes.get(1, KEY, local=True) == VALUE, "a crash alone loses no rows"
    await assert_recovers(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["crash", "shutdown"])
@on_machines
async def test_backup_of_a_whole_directory_is_recognized_by_the_peers(nodes: Machines, ending: str) -> None:
    await nodes.found()
    restore = nodes.machine(2).back_up()
    await put_on(nodes, 1, 2)
    if ending == "crash":
        await asyncio.sleep(30)
        await nodes.crash(2)
    else:
        await nodes.stop(2)
    await nodes.stop(1)
    restore()
    await nodes.start(2)
    await assert_never_missed(nodes, 2, 3, seconds=5)
    assert await is_incomplete(nodes, 2)


@pytest.mark.slow
@on_machines
async def test_backup_from_before_a_repair_is_recognized(nodes: Machines) -> None:
    await nodes.found()
    await put_on(nodes, 1, 3)
    restore = nodes.machine(2).back_up("rows")
    await nodes.repair(1)
    await nodes.crash(1, 2, 3)
    restore()
    await nodes.start(2)
    assert await is_incomplete(nodes, 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_third_lost", [False, True])
@on_machines
async def test_cluster_that_is_restored_as_a_whole_waits_for_an_operator(nodes: Machines, is_third_lost: bool) -> None:
    await nodes.found()
    await put_on(nodes, 1, 3)
    await nodes.stop(1, 2, 3)
    for number in (1, 2, 3):
        (nodes.machine(number).directory / MARKER).unlink()
    await nodes.start(1, 2)
    await asyncio.sleep(30)
    assert await is_incomplete(nodes, 1)
    if is_third_lost:
        await nodes[1].commands.remove(nodes.machine(3).host_id, force=True)
    else:
        await nodes.start(3)
    await asyncio.sleep(30)
    assert await is_incomplete(nodes, 1)
    await nodes[1].commands.recreate_lost_partitions()
    await assert_recovers(nodes, *nodes.running)


@pytest.mark.slow
@on_machines
async def test_start_that_fails_on_a_full_disk_does_not_make_the_store_look_like_a_backup(nodes: Machines) -> None:
    await nodes.found()
    await put_on(nodes, 1, 2)
    await nodes.stop(2, 1)
    is_full = patch.object(LmdbRowStore, "write_metadata", side_effect=StoreFullError("no space left on device"))
    with is_full, pytest.raises(StoreFullError):
        await nodes.start(2)
    await nodes.start(2)
    await asyncio.sleep(5)
    assert await nodes.get(2, KEY, local=True) == VALUE


# --- after a purge ---


async def purge_a_tombstone(nodes: Machines) -> None:
    await nodes[1].delete(b"lake")
    for _ in range(4):
        await asyncio.sleep(15)
        await nodes.repair(1)
    await nodes.wait_until(lambda: not any(node.store.tombstone_count for node in nodes.running.values()))


@pytest.mark.slow
@on_machines
async def test_wiped_nodes_recover_from_the_only_complete_one_after_a_purge(nodes: Machines) -> None:
    await nodes.found()
    await nodes[1].put(KEY, VALUE)
    await purge_a_tombstone(nodes)
    await nodes.stop(2, 3)
    for number in (2, 3):
        nodes.machine(number).erase("rows")
    await nodes.start(2, 3)
    await assert_recovers(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("history", ["peers intact", "peer wiped", "every node refilled"])
@on_machines
async def test_backup_from_before_a_purge_resurrects_nothing(nodes: Machines, history: str) -> None:
    await nodes.found()
    await nodes[1].put(b"lake", b"Como")
    await asyncio.sleep(1)
    restore = nodes.machine(3).back_up("rows")
    await nodes[1].put(KEY, VALUE)
    await purge_a_tombstone(nodes)
    if history == "every node refilled":
        for number in (1, 2, 3):
            await nodes.stop(number)
            nodes.machine(number).erase("rows")
            await nodes.start(number)
            await nodes.settle()
    await nodes.stop(2, 3)
    if history == "peer wiped":
        nodes.machine(2).erase("rows")
    restore()
    await nodes.start(2, 3)
    await asyncio.sleep(30)
    assert b"Como" not in [await nodes.get(number, b"lake", local=True) for number in (1, 2, 3)]
    view = nodes[1].gossiper.member(nodes.machine(3).endpoint)
    assert view is not None
    assert not view.serving
    await nodes.stop(3)
    nodes.machine(3).erase("rows")
    await nodes.start(3)
    await assert_recovers(nodes, 1, 2, 3)
    assert await nodes.get(3, b"lake") is None
