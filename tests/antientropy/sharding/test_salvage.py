"""Stale copies, the advice that they cause, and the rows that can be read after it has been followed."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest
from machines import Machines, on_machines

from antientropy import RepairOptions
from antientropy.errors import StoreFullError
from antientropy.sharding.errors import ClusterError
from antientropy.sharding.handoff import Handoff

pytestmark = pytest.mark.slow

ROWS = {b"key %d" % number: b"value %d" % number for number in range(60)}
DELETED = list(ROWS)[:20]
KEPT = {key: value for key, value in ROWS.items() if key not in DELETED}


async def back_up_and_purge(nodes: Machines, count: int, *numbers: int) -> list[Callable[[], None]]:
    """Found a cluster, back up ``numbers``, and delete and purge rows. Return the functions that restore them."""
    await nodes.found(count)
    await nodes[1].write(ROWS)
    await asyncio.sleep(1)
    restores = [nodes.machine(number).back_up("rows") for number in numbers]
    for key in DELETED:
        await nodes[1].delete(key)
    await repair_twice(nodes)
    await nodes.wait_until(lambda: not any(node.store.tombstone_count for node in nodes.running.values()))
    return restores


async def repair_twice(nodes: Machines) -> None:
    for _ in range(2):
        await asyncio.sleep(7)
        for number in nodes.running:
            await nodes.repair(number)


async def restart_as_backups(nodes: Machines, restores: list[Callable[[], None]]) -> None:
    await nodes.stop(*nodes.running)
    for restore in restores:
        restore()
    for machine in nodes.machines.values():
        (machine.directory / "gossip/rows.commit").unlink()
    await nodes.start(*nodes.machines)
    await asyncio.sleep(10)
    assert "recreate" in nodes[1].status().blocker


async def assert_rows(nodes: Machines, expected: dict[bytes, bytes]) -> None:
    await nodes.settle()
    assert {row.key: row.value async for row in nodes[1].scan()} == expected
    copies = [row.key for node in nodes.running.values() for row in node.store.scan() if not row.deleted]
    assert sorted(copies) == sorted(3 * list(expected))


@on_machines
async def test_stale_node_is_refilled_as_advised_and_never_by_force(nodes: Machines) -> None:
    (restore,) = await back_up_and_purge(nodes, 3, 3)
    await nodes.stop(3)
    restore()
    await nodes.start(3)
    await nodes.wait_until(lambda: "empty store" in nodes[3].status().blocker)
    assert nodes[3].status().blocker.startswith(f"{nodes[3].gossiper.endpoint} is stale")
    async for _ in nodes[1].engine.repair(nodes[1].keyspace, RepairOptions(force=True)):
        pass
    await nodes.stop(3)
    nodes.machine(3).erase("rows")
    await nodes.start(3)
    await assert_rows(nodes, KEPT)


@pytest.mark.parametrize(("count", "stale"), [(3, (1,)), (4, (2, 3))])
@on_machines
async def test_recreate_merges_copies_of_different_ages(nodes: Machines, count: int, stale: tuple[int, ...]) -> None:
    await restart_as_backups(nodes, await back_up_and_purge(nodes, count, *stale))
    await nodes[1].commands.recreate_lost_partitions()
    await assert_rows(nodes, KEPT)


@on_machines
async def test_recreate_continues_after_a_failure_and_keeps_new_rows_of_a_stale_copy(nodes: Machines) -> None:
    (restore,) = await back_up_and_purge(nodes, 3, 3)
    restores = [nodes.machine(number).back_up("rows") for number in (1, 2)]
    await nodes.stop(3)
    restore()
    await nodes.start(3)
    await asyncio.sleep(10)
    new_rows = {b"new %d" % number: b"new" for number in range(300)}
    await nodes[3].write(new_rows)
    await asyncio.sleep(1)
    await restart_as_backups(nodes, restores)
    with (
        patch.object(nodes[3].store, "drop_range", side_effect=StoreFullError("full")),
        pytest.raises(ClusterError, match="again"),
    ):
        await nodes[1].commands.recreate_lost_partitions()
    await nodes[1].commands.recreate_lost_partitions()
    await assert_rows(nodes, KEPT | new_rows)


@on_machines
async def test_recreate_keeps_the_rows_if_only_stale_copies_have_them(nodes: Machines) -> None:
    restores = await back_up_and_purge(nodes, 3, 2, 3)
    await nodes.stop(1)
    nodes.machine(1).erase("rows")
    with patch.object(Handoff, "repair_pending"):  # The node inherits the purge, but receives no row.
        await nodes.start(1)
        await asyncio.sleep(10)
        await nodes.stop(1, 2, 3)
    # The repairs among the empty holders must not count as proof that the rows were deleted.
    for number in (2, 3):
        nodes.machine(number).erase("rows")
    await nodes.start(1, 2, 3)
    await asyncio.sleep(10)
    await repair_twice(nodes)
    assert not nodes[1].store.row_count
    await restart_as_backups(nodes, restores)
    await nodes[1].commands.recreate_lost_partitions()
    await assert_rows(nodes, ROWS)


@on_machines
async def test_only_full_copy_is_protected_until_the_emptied_ones_have_refilled(nodes: Machines) -> None:
    await restart_as_backups(nodes, await back_up_and_purge(nodes, 3, 1, 2))
    host_id = nodes[3].gossiper.host_id
    with patch.object(Handoff, "_find_pending", return_value=[]):
        await nodes[1].commands.recreate_lost_partitions()
        await nodes.stop(3)
    await asyncio.sleep(30)
    with pytest.raises(ClusterError, match="force"):
        await nodes[1].commands.remove(host_id)
    await nodes.start(3)
    await assert_rows(nodes, KEPT)


@on_machines
async def test_recreate_merges_copies_from_before_a_delete_before_its_purge_and_after_it(nodes: Machines) -> None:
    await nodes.found(3)
    await nodes[1].write(ROWS)
    await asyncio.sleep(1)
    restores = [nodes.machine(3).back_up("rows")]
    await nodes[1].write(dict.fromkeys(DELETED))
    await asyncio.sleep(7)
    await nodes.repair(1)
    restores.append(nodes.machine(2).back_up("rows"))
    await repair_twice(nodes)
    await nodes.stop(1)
    nodes.machine(1).erase("rows")
    with patch.object(Handoff, "_find_pending", return_value=[]):
        await nodes.start(1)
        await asyncio.sleep(10)
        await restart_as_backups(nodes, restores)
    await nodes[1].commands.recreate_lost_partitions()
    await assert_rows(nodes, KEPT)
