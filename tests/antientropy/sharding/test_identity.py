"""Tests that the store tells copies, moves, removed nodes and replacements apart, which gossip does not."""

import asyncio
import shutil
from typing import Any
from unittest.mock import patch

import pytest
from machines import Machines, on_machines

from antientropy.sharding.errors import ClusterError, Reason
from antientropy.sharding.node import ShardedNode
from gossiper.testing import Fault, FaultKind

KEY, VALUE = b"city", b"Paris"
DROP = Fault(FaultKind.DROP)


def copy_machine(nodes: Machines, original: int, copy: int) -> None:
    """Restore the directory of ``original`` on a machine that is its own only seed."""
    source, target = nodes.machine(original), nodes.machine(copy)
    shutil.copytree(source.directory, target.directory, ignore=shutil.ignore_patterns("rows.commit"))
    target.host_id, target.settings["seeds"] = source.host_id, (target.endpoint,)


async def create_cluster(nodes: Machines, count: int = 3) -> None:
    await nodes.found(count)
    await nodes[1].put(KEY, VALUE)
    await asyncio.sleep(25)  # The nodes save their peers.


async def assert_are_the_members(nodes: Machines, *numbers: int) -> None:
    await asyncio.sleep(15)
    await nodes.settle(*numbers)
    expected = {nodes.machine(number).host_id: nodes.machine(number).endpoint for number in numbers}
    for number in numbers:
        assert (nodes[number].failure, nodes[number].roster.endpoints) == (None, expected)
        assert await nodes.get(number, KEY) == VALUE


def list_gossiped_members(nodes: Machines, number: int) -> list[str]:
    return [view.endpoint for view in nodes[number].gossiper.members() if view.status not in {"LEFT", "removed"}]


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["", "gossip", "rows"])
@on_machines
async def test_copies_of_running_nodes_are_rejected_and_change_nothing(nodes: Machines, missing: str) -> None:
    await create_cluster(nodes)
    views = nodes[1].roster.views
    for number in (1, 2, 3):
        copy_machine(nodes, number, 10 + number)
        if missing:
            nodes.machine(10 + number).erase(missing)
    for _ in range(2):
        starts = [
            nodes.start(number, seeds=(nodes.machine(11).endpoint, nodes.machine(number).endpoint))
            for number in (11, 12, 13)
        ]
        for error in await asyncio.gather(*starts, return_exceptions=True):
            assert isinstance(error, ClusterError)
            assert "copy" in str(error)
    await assert_are_the_members(nodes, 1, 2, 3)
    assert nodes[1].roster.views == views
    assert len(list_gossiped_members(nodes, 1)) == 3
    await nodes.stop(1, 2, 3)
    await nodes.start(1, 2, 3)
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("has_saved_peers", [True, False])
@pytest.mark.parametrize("unreachable", [[3], [1, 2]], ids=["original", "peers"])
@on_machines
async def test_either_the_original_or_a_peer_reveals_a_copy(
    nodes: Machines, unreachable: list[int], has_saved_peers: bool
) -> None:
    await create_cluster(nodes)
    copy_machine(nodes, 3, 13)
    if not has_saved_peers:
        nodes.machine(13).erase("gossip")
    nodes.cut_off([13], unreachable)
    with pytest.raises(ClusterError, match=nodes.machine(3).endpoint):
        await nodes.start(13)
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@on_machines
async def test_original_can_restart_while_a_copy_is_starting(nodes: Machines) -> None:
    await create_cluster(nodes)
    copy_machine(nodes, 3, 13)
    nodes.cut_off([13], [3])
    start = asyncio.create_task(nodes.start(13))
    await nodes.wait_until(lambda: nodes[1].gossiper.is_alive(nodes.machine(13).endpoint))
    assert len(nodes[1].gossiper.members(serving=True)) == 3
    await nodes.stop(3)
    await nodes.start(3)
    with pytest.raises(ClusterError, match="copy"):
        await start
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@on_machines
async def test_backup_can_be_tested_under_another_cluster_name(nodes: Machines) -> None:
    await create_cluster(nodes)
    for number in (1, 2, 3):
        copy_machine(nodes, number, 10 + number)
        (nodes.machine(10 + number).directory / "gossip" / "gossip.peers").unlink()
    await nodes.start(11, 12, 13, cluster_name="drill", seeds=(nodes.machine(11).endpoint,))
    await asyncio.sleep(10)
    await nodes[11].commands.recreate_lost_partitions()
    await assert_are_the_members(nodes, 11, 12, 13)
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["stop", "crash"])
@on_machines
async def test_nodes_can_move_and_take_each_others_addresses(nodes: Machines, ending: str) -> None:
    await create_cluster(nodes)
    await getattr(nodes, ending)(2, 3)
    nodes.machine(2).endpoint, nodes.machine(3).endpoint = nodes.machine(3).endpoint, "127.0.0.9:7000"
    await nodes.start(2, 3)
    await assert_are_the_members(nodes, 1, 2, 3)
    assert len(list_gossiped_members(nodes, 1)) == 3


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["copy", "assassination"])
@on_machines
async def test_end_of_a_former_address_does_not_remove_the_member(nodes: Machines, ending: str) -> None:
    """Node 2 misses the move, so its roster still has that address."""
    await create_cluster(nodes)
    await nodes.stop(2, 3)
    copy_machine(nodes, 3, 13)
    await nodes.start(13)
    await asyncio.sleep(10)
    if ending == "copy":
        with pytest.raises(ClusterError, match="copy"):
            await nodes.start(3)
    else:
        nodes[1].gossiper.assassinate(nodes.machine(3).endpoint)
    await nodes.start(2)
    await assert_are_the_members(nodes, 1, 2, 13)


@pytest.mark.slow
@pytest.mark.parametrize("is_successor_running", [True, False])
@on_machines
async def test_unreachable_node_yields_only_to_a_running_successor(nodes: Machines, is_successor_running: bool) -> None:
    await create_cluster(nodes)
    copy_machine(nodes, 3, 13)
    nodes.cut_off([3], [1, 2, 13])
    await nodes.start(13)
    await assert_are_the_members(nodes, 1, 2, 13)
    if not is_successor_running:
        await nodes.crash(13)
    nodes.network.heal_all()
    await assert_are_the_members(nodes, 1, 2, 13 if is_successor_running else 3)
    assert bool(nodes[3].failure) == is_successor_running


@pytest.mark.slow
@pytest.mark.parametrize("reaches_member", [True, False])
@on_machines
async def test_new_node_cannot_advertise_the_address_of_a_running_member(nodes: Machines, reaches_member: bool) -> None:
    await create_cluster(nodes)
    if not reaches_member:
        nodes.cut_off([4], [3])
    with pytest.raises(ClusterError, match="address"):
        await nodes.start(4, advertise=nodes.machine(3).endpoint)
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["", "cut off from the new node", "accepts no calls"])
@on_machines
async def test_running_member_is_not_replaced(nodes: Machines, obstacle: str) -> None:
    await create_cluster(nodes)
    if obstacle:
        nodes.cut_off([4], [3])
    if obstacle == "accepts no calls":
        target = nodes.machine(3).endpoint
        nodes.network.faults = lambda message: DROP if message.destination == target and message.is_request else None
        await nodes.wait_until(lambda: not nodes[1].is_member_alive(nodes.machine(3).host_id))
    with pytest.raises(ClusterError, match="alive"):
        await nodes.start(4, replace=nodes.machine(3).host_id)
    nodes.network.faults = None
    nodes.network.heal_all()
    await assert_are_the_members(nodes, 1, 2, 3)


@pytest.mark.slow
@on_machines
async def test_unknown_member_is_not_replaced(nodes: Machines) -> None:
    await nodes.found()
    with pytest.raises(ClusterError, match="not a member"):
        await nodes.start(4, replace="127.0.0.9:7000")


@pytest.mark.parametrize("setting", ["datacenter", "rack"])
@pytest.mark.slow
@on_machines
async def test_member_is_not_replaced_from_another_place(nodes: Machines, setting: str) -> None:
    await create_cluster(nodes, 3)
    await nodes.stop(3)
    place: dict[str, Any] = {setting: "East"}
    with pytest.raises(ClusterError, match=r"this node is in .*East"):
        await nodes.start(4, replace=nodes.machine(3).host_id, **place)


@pytest.mark.parametrize("departure", ["removed", "replaced"])
@pytest.mark.slow
@on_machines
async def test_former_member_returns_only_with_rejoin_and_without_rows(nodes: Machines, departure: str) -> None:
    await create_cluster(nodes, 4 if departure == "removed" else 3)
    await nodes.stop(3)
    if departure == "removed":
        await nodes[1].commands.remove(nodes.machine(3).host_id)
    else:
        nodes.machine(4).clock.jump_wall(-100)  # Its generation is lower than that of its predecessor.
        await nodes.start(4, replace=nodes.machine(3).host_id)
        nodes.machine(4).clock.jump_wall(100)
    await assert_are_the_members(nodes, 1, 2, 4)
    assert len(list_gossiped_members(nodes, 1)) == 3
    await nodes.stop(1, 2, 4)
    await nodes.start(1, 2, 4)
    for endpoint in (nodes.machine(3).endpoint, "127.0.0.9:7000"):
        nodes.machine(3).endpoint = endpoint
        with pytest.raises(ClusterError, match="resurrect"):
            await nodes.start(3, rejoin=True)
    nodes.machine(3).erase("rows")
    with pytest.raises(ClusterError, match="rejoin"):
        await nodes.start(3, rejoin=False)
    await nodes.start(3, rejoin=True)
    await assert_are_the_members(nodes, 1, 2, 3, 4)


@pytest.mark.slow
@on_machines
async def test_decommissioned_node_needs_rejoin_even_if_it_is_alone(nodes: Machines) -> None:
    await nodes.found(4)
    await nodes[1].commands.decommission()
    await nodes.stop(1, 2, 3, 4)
    with pytest.raises(ClusterError, match="rejoin"):
        await nodes.start(1)


@pytest.mark.slow
@on_machines
async def test_replacement_that_is_stopped_while_it_starts_replaces_nobody(nodes: Machines) -> None:
    await create_cluster(nodes)
    await nodes.crash(3)
    endpoints = dict(nodes[1].roster.endpoints)
    with patch.object(ShardedNode, "start", autospec=True, side_effect=ShardedNode.start) as start:
        task = asyncio.create_task(nodes.start(4, replace=nodes.machine(3).host_id))
        await asyncio.sleep(5)
    await start.call_args.args[0].stop()
    with pytest.raises(ClusterError, match="stopped"):
        await task
    await asyncio.sleep(30)
    assert nodes[1].roster.endpoints == endpoints


@pytest.mark.slow
@on_machines
async def test_removed_node_that_starts_alone_stops_when_a_peer_returns(nodes: Machines) -> None:
    await create_cluster(nodes)
    await nodes.stop(3)
    await nodes[1].commands.remove(nodes.machine(3).host_id)
    await nodes.stop(1, 2)
    await nodes.start(3)
    await nodes.start(1, 2)
    await nodes.wait_until(lambda: "removed" in (nodes[3].failure or ""))
    assert await nodes.get(3, KEY, local=True) == Reason.STOPPING
    await assert_are_the_members(nodes, 1, 2)


@pytest.mark.slow
@on_machines
async def test_healthy_start_and_restart_log_no_warning(nodes: Machines, caplog: pytest.LogCaptureFixture) -> None:
    await create_cluster(nodes)
    await nodes.stop(3)
    caplog.set_level("WARNING")
    caplog.clear()
    await nodes.start(3, 4)
    assert not caplog.messages
