"""Tests of the repair service under a placement. ``tests/simulation/ring/`` combines its faults."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from placed_dicts import ENDPOINTS, KEYS, PARTITIONS, Node, Rows, are_placed, fail, in_cluster, place, set_ring, start

from antientropy import (
    ApplicationStore,
    MemoryRowStore,
    RepairError,
    RepairMode,
    RepairOptions,
    RepairScheduler,
    RepairService,
    RepairState,
    SchedulerSettings,
    TokenRange,
)
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster


def test_ten_lost_rows_move_ten_rows_with_one_scan_per_node_and_a_check() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 6, "abcdef", copies=3)
        for key in list(nodes[0].rows)[:10]:
            del nodes[0].rows[key]
        result = await nodes[0].repair()
        assert (result.state, result.statistics.rows_moved) == (RepairState.COMPLETED, 10)
        assert [node.scan_count for node in nodes] == [2, 1, 1, 1, 1, 1]
        assert are_placed(nodes)
        assert (result.selected_ratio, result.notes, result.store_count) == (1, (), 6)
        assert sum((await nodes[0].service._engine.describe("kv")).held_ratios.values()) == 3


def test_descent_finds_lost_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 3, "abc")
        nodes[0].rows.popitem()
        result = await nodes[0].repair(strategy="tree")
        assert (result.state, result.strategy, result.tree_nodes_differing[0]) == (RepairState.COMPLETED, "tree", 1)
        assert are_placed(nodes)


def test_named_tokens_are_repaired_from_a_node_that_does_not_own_them() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, 3, "bc")
        everything = [TokenRange.full()]
        equal = (await a.repair(token_ranges=everything, mode=RepairMode.PREVIEW)).statistics
        assert (equal.rows_differing, equal.pairs_equal) == (0, equal.pairs_compared)
        updates = a.service.repair("kv", RepairOptions(token_ranges=tuple(everything)))
        assert not [update async for update in updates if "out of sync" in update.message]
        b.rows.clear()
        result = await a.repair(token_ranges=everything)
        assert (result.state, result.selected_ratio, a.rows, b.rows) == (RepairState.COMPLETED, 1, {}, c.rows)


def test_participant_sends_its_stray_rows_to_nodes_that_have_joined_together() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = old, b, _ = await start(cluster, 3, "a")
        set_ring(nodes, "abc")  # The two new nodes own a third of the partitions alone.
        assert (await b.repair()).state is RepairState.COMPLETED
        assert set(b.rows) == set(filter(b.owns, KEYS))
        assert are_placed(nodes)
        assert len(old.rows) + len(old.dropped) == len(KEYS) > len(old.rows)


@pytest.mark.parametrize("options", [{}, {"primary_only": True}])
def test_node_that_leaves_drops_only_the_versions_that_it_has_handed_off(options: dict[str, Any]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, c = await start(cluster, 3, "a")
        set_ring(nodes, "bc")
        b.hooks["merge"] = lambda _: a.rows.update(key0=(2, "late"))
        result = await a.repair(**options)
        assert result.state is RepairState.COMPLETED
        assert set(result.handed_off) == set(map(ApplicationStore.partition_of, KEYS))
        assert (a.rows, len(b.rows), len(c.rows)) == ({"key0": (2, "late")}, len(KEYS), len(KEYS))


def omit_a_row(_: Node, b: Node) -> None:
    b.hooks["merge"] = lambda rows: rows.pop() if rows[-1][0] == "key9" else None


def write_a_conflict(value: str) -> Callable[[Node, Node], None]:
    def write(a: Node, b: Node) -> None:
        a.rows, b.rows = {"key0": (1, value)}, {"key0": (1, "xy".replace(value, ""))}

    return write


@pytest.mark.parametrize(
    "disturb",
    [
        omit_a_row,
        write_a_conflict("x"),
        write_a_conflict("y"),
        lambda _, b: b.hooks.update(merge=fail),
        lambda _, b: b.hooks.update(scan=lambda _: b.scan_count > 1 and fail()),
        lambda _, b: setattr(b, "ring", "a"),
        lambda _, b: setattr(b, "owners", fail),
        lambda a, b: b.hooks.update(merge=lambda _: setattr(a, "ring", "a")),
        lambda _, b: b.hooks.update(merge=lambda _: setattr(b, "ring", "a")),
    ],
)
def test_nothing_is_dropped_unless_every_owner_has_the_rows_and_agrees(disturb: Callable[[Node, Node], None]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        disturb(a, b)
        result = await a.repair()
        assert result.state in {RepairState.PARTIAL, RepairState.FAILED}
        assert (a.dropped, result.handed_off) == ([], ())


@pytest.mark.parametrize("function", ["scan", "merge"])
def test_pull_is_partial_if_its_coordinator_gains_a_partition(function: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, _ = await start(cluster, 3, "abc")
        a.rows.clear()

        def change_owners(_: Rows) -> None:
            is_gained = a.scan_count == 1  # The check at the end is the second scan.
            vars(a)["owners"] = lambda partition: place("a" if is_gained and partition == 128 else "abc", 2, partition)

        a.hooks[function] = change_owners  # A change in the scan is reverted before the repair ends.
        result = await a.repair(mode=RepairMode.PULL)
        assert result.state is RepairState.PARTIAL
        assert [fault.token_ranges for fault in result.faults] == [(TokenRange(128 << 56, (129 << 56) - 1),)]


def test_repair_of_a_row_store_is_partial_if_it_gains_a_partition_while_it_waits_for_another() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        services, rings = [], {128: "b"}

        def owners(partition: int) -> list[str]:
            return place(rings.get(partition, "ab"), 2, partition)

        def attach(member: AsyncGossiper) -> None:
            services.append(RepairService({"kv": MemoryRowStore()}, placement=owners, gossiper=member))

        for name in "ab":
            await cluster.start_node(ENDPOINTS[name], setup=attach)
        await cluster.converged()
        cluster.network.hang(ENDPOINTS["b"])
        repairs = asyncio.gather(services[0].run("kv"), services[0].run("kv"))
        await asyncio.sleep(0.5)
        rings[128] = "a"
        cluster.network.resume(ENDPOINTS["b"])
        assert {result.state for result in await repairs} == {RepairState.PARTIAL}


def test_disagreement_makes_the_repair_partial() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, 2, "a")
        b.ring = "ab"
        assert ((await b.repair()).state, b.rows) == (RepairState.PARTIAL, {})
        assert a.rows


@pytest.mark.parametrize(
    "options",
    [{"mode": RepairMode.PREVIEW}, {"mode": RepairMode.PULL}, {"peers": [ENDPOINTS["b"]]}, {"force": True}],
)
def test_restricted_repair_drops_nothing(options: dict[str, Any]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _, c = await start(cluster, 3, "abc", copies=3)
        set_ring(nodes, "bc")
        if "force" in options:
            await cluster.stop(c.member)
            await asyncio.sleep(5)
        assert ((await a.repair(**options)).state, a.dropped) == (RepairState.COMPLETED, [])


def test_host_filter_need_not_name_an_owner_of_the_stray_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, *_ = await start(cluster, 4, "abcd")
        a.rows[
            next(
                key
                for key in KEYS
                if ENDPOINTS["b"] not in a.owners(ApplicationStore.partition_of(key)) and not a.owns(key)
            )
        ] = 1, "v"
        assert ((await a.repair(peers=[ENDPOINTS["b"]])).state, a.dropped) == (RepairState.COMPLETED, [])


@pytest.mark.parametrize("options", [{"peers": ["nosuch"]}, {"datacenters": ["nosuch"]}])
def test_node_that_leaves_rejects_an_unknown_host_or_data_center(options: dict[str, Any]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        with pytest.raises(RepairError, match="nosuch"):
            await a.repair(**options)


def test_empty_node_that_the_placement_does_not_name_reports_its_endpoint() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, 2, "b")
        start_update, *_, result = [
            update async for update in a.service.repair("kv", RepairOptions(mode=RepairMode.PULL))
        ]
        assert (result.selected_ratio, a.member.endpoint in result.message) == (0, True)
        assert "stray rows" in start_update.message


def test_primary_repair_does_not_take_the_other_owned_partitions_for_stray_ones() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, 2, "ab")
        assert (await a.repair(primary_only=True)).selected_ratio == 0.5


@pytest.mark.parametrize("names_tokens", [False, True])
def test_stray_rows_are_handed_off_within_the_named_tokens_and_data_center(names_tokens: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _, _ = await start(cluster, 3, "a")
        set_ring(nodes, "abc")
        if names_tokens:
            result = await a.repair(token_ranges=[TokenRange(0, 1)])
        else:
            result = await a.repair(datacenters=[a.member.config.datacenter])
        assert (result.state, bool(a.dropped)) == (RepairState.COMPLETED, not names_tokens)


def test_owner_that_disputes_one_partition_keeps_its_rows_from_being_dropped() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        vars(b)["owners"] = lambda partition: place("a" if partition == PARTITIONS[0] else "b", 1, partition)
        result = await a.repair(token_ranges=[TokenRange.full()])
        assert (result.state, PARTITIONS[0] in result.handed_off) == (RepairState.PARTIAL, False)


def test_repair_is_partial_if_its_node_becomes_an_owner_meanwhile() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "b")
        a.hooks["scan"] = lambda _: set_ring(nodes, "ab")
        assert (await a.repair()).state is RepairState.PARTIAL


def test_partition_that_returns_during_the_handoff_is_kept() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        a.hooks["drop"] = lambda _: set_ring(nodes, "a")
        result = await a.repair()
        assert (result.state, len(result.handed_off)) == (RepairState.PARTIAL, 1)


def test_rows_are_no_longer_dropped_once_their_owner_is_down() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a")
        set_ring(nodes, "b")

        async def kill_owner(_: Rows) -> None:
            del a.hooks["drop"]
            await cluster.kill(b.member)
            await cluster.wait_until(lambda: not a.member.is_alive(ENDPOINTS["b"]))

        a.hooks["drop"] = kill_owner
        result = await a.repair()
        assert (result.state, result.handed_off, set(a.rows)) == (RepairState.PARTIAL, (), set(KEYS))
        assert 0 < len(a.dropped) < len(KEYS) / 2


def test_owner_that_fails_delays_only_its_own_partitions_and_the_result_counts_the_others() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, c = await start(cluster, 3, "a", copies=1)
        set_ring(nodes, "bc")
        b.hooks["merge"] = fail
        result = await a.repair()
        assert (set(a.rows), set(c.rows)) == (set(filter(b.owns, KEYS)), set(filter(c.owns, KEYS)))
        assert (result.rows_dropped, result.stray_rows) == (len(c.rows), {ENDPOINTS["a"]: len(a.rows)})
        assert set(result.handed_off) == set(map(ApplicationStore.partition_of, c.rows))


@pytest.mark.parametrize("does_last_drop_fail", [False, True])
def test_partition_that_returns_is_reported_and_does_not_delay_the_others(does_last_drop_fail: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "a")
        set_ring(nodes, "b")

        def change_owners(rows: Rows) -> None:
            vars(a)["owners"] = lambda partition: place("a" if partition == PARTITIONS[1] else "b", 1, partition)
            if does_last_drop_fail and ApplicationStore.partition_of(rows[0][0]) == PARTITIONS[-1]:
                fail()

        a.hooks["drop"] = change_owners
        result = await a.repair(token_ranges=[TokenRange.full()])  # All partitions share one range.
        assert list(result.handed_off) == [PARTITIONS[0], *PARTITIONS[2:]]
        assert (len(result.faults), "owners" in result.message) == (1 + does_last_drop_fail, True)


@pytest.mark.parametrize(("is_cancelled", "seconds"), [(False, 5), (True, 5), (False, 150)])
def test_ring_that_flips_back_during_a_drop_loses_no_row(is_cancelled: bool, seconds: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        has_started = asyncio.Event()

        async def delete_later(rows: Rows) -> None:
            await asyncio.sleep(seconds)
            del a.rows[rows[0][0]]

        async def delete(rows: Rows) -> None:
            has_started.set()
            await asyncio.shield(delete_later(rows))  # A database does not notice a cancellation.

        a.hooks["drop"] = delete
        first = asyncio.create_task(a.repair())
        await has_started.wait()
        if is_cancelled:
            first.cancel()
        set_ring(nodes, "a")
        await asyncio.gather(first, b.repair(), asyncio.sleep(seconds + 5), return_exceptions=True)
        assert (set(a.rows), b.rows) == (set(KEYS), {})


def test_drop_ends_when_the_turn_is_lost() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        scanner = a.service._engine.node.turns
        a.hooks["drop"] = lambda _: scanner.close(scanner._find_turn("kv") or 0)  # As after a long pause.
        result = await a.repair()
        assert (result.state, len(a.dropped)) == (RepairState.PARTIAL, 1)
        assert "turn" in result.message


def test_drop_that_fails_makes_the_repair_partial() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _ = await start(cluster, 2, "a")
        set_ring(nodes, "b")
        a.hooks["drop"] = fail
        result = await a.repair()
        assert (result.state, "outage" in result.message) == (RepairState.PARTIAL, True)


@pytest.mark.parametrize(
    "owners",
    [fail, *(lambda _, reply=reply: reply for reply in (None, [], "a:1", ["a:1", "a"], [1], {"a:1"}, ["a:1"] * 2))],
)
def test_invalid_placement_gives_one_error(owners: Any) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,) = await start(cluster, 1, "a")
        vars(a)["owners"] = owners
        with pytest.raises(RepairError, match=r"placement\(0\)"):
            await a.repair()
        assert not a.scan_count


def test_scheduler_repairs_and_hands_off_also_on_a_node_that_owns_nothing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 3, "abc")
        for node in nodes:
            await RepairScheduler(node.service, SchedulerSettings(period_seconds=60)).start()
        await asyncio.sleep(70)
        assert {info.state for node in nodes for info in await node.service._engine.history()} == {
            RepairState.COMPLETED
        }
        set_ring(nodes, "bc")
        await cluster.wait_until(lambda: are_placed(nodes), 130)
        del nodes[1].rows["key0"]
        await cluster.wait_until(lambda: are_placed(nodes), 130)


def test_service_runs_again_when_its_gossiper_does() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, 2, "ab")
        await (scheduler := RepairScheduler(a.service)).start()
        await a.repair()
        await a.member.stop()
        assert not scheduler.is_running
        with pytest.raises(RepairError, match="not running"):
            await a.repair()
        a.rows.clear()
        await a.member.start()
        await cluster.wait_until(lambda: a.member.is_alive(b.member.endpoint))
        assert ((await a.repair()).state, a.rows) == (RepairState.COMPLETED, b.rows)
        assert scheduler.is_running
