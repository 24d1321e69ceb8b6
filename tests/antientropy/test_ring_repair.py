"""Tests that one repair covers a whole ring, from any node, and that its schedulers share one repair per period."""

import asyncio
from contextlib import aclosing
from random import Random
from typing import Any

import pytest
from effort import in_soak
from placed_dicts import ENDPOINTS, KEYS, Node, Rows, are_placed, fail, in_cluster, place, set_ring, start

from antientropy import (
    ApplicationStore,
    FixedMembership,
    MemoryRowStore,
    RepairMode,
    RepairScheduler,
    RepairService,
    RepairState,
    SchedulerSettings,
    TokenRange,
    limits,
    token_of,
)
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster


def scatter(nodes: list[Node], seed: int) -> None:
    """Leave the only copy of each key on a random node."""
    random = Random(seed)
    for node in nodes:
        node.rows.clear()
    for key in KEYS:
        random.choice(nodes).rows[key] = 1, "v"


def count_scans(nodes: list[Node]) -> int:
    return sum(node.scan_count for node in nodes)


@pytest.mark.parametrize("seed", [0, 1, 5, *in_soak(2, 3, 4)])
def test_one_repair_from_any_node_leaves_each_row_on_exactly_its_owners(seed: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 6, "abcde", copies=1 + seed % 3)  # The sixth node owns nothing.
        scatter(nodes, seed)
        strays = {node.member.endpoint: sum(not node.owns(key) for key in node.rows) for node in nodes}
        preview = await nodes[seed].repair(mode=RepairMode.PREVIEW)
        assert preview.stray_rows == {endpoint: count for endpoint, count in strays.items() if count}
        assert [node.service.metrics.value("antientropy_stray_rows", keyspace="kv") for node in nodes] == [
            *strays.values()
        ]
        assert (count_scans(nodes), preview.rows_dropped) == (6, 0)

        updates = [update async for update in nodes[seed].service.repair("kv")]
        result = updates[-1]
        assert (result.state, result.stray_rows, result.rows_dropped) == (
            RepairState.COMPLETED,
            {},
            sum(strays.values()),
        )
        assert are_placed(nodes)
        assert sum(flow.rows for flow in preview.previews) == result.statistics.rows_moved
        assert max(node.scan_count for node in nodes) <= 3
        assert not any(node.service.metrics.value("antientropy_stray_rows", keyspace="kv") for node in nodes)
        assert [update.progress for update in updates] == sorted(update.progress for update in updates)
        assert {update.repair_id for update in updates} == {result.repair_id}
        assert [len(await node.service._engine.history()) for node in nodes] == [
            2 * (node is nodes[seed]) for node in nodes
        ]
        moved = [node.service.metrics.value("antientropy_rows_moved_total", keyspace="kv") for node in nodes]
        assert sum(moved) == result.statistics.rows_moved
        for node in nodes:
            assert all(summary.repaired_at for summary in await node.service._engine.summarize("kv"))


def test_equal_ring_costs_one_scan_per_node_and_bytes_that_do_not_grow_with_its_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes, sizes = await start(cluster, 5, "abcde", copies=3), []
        for count in 300, 3_000:
            for node in nodes:
                node.rows = {key: (1, "v") for key in map(str, range(count)) if node.owns(key)}
            sizes.append((await nodes[0].repair()).statistics.find_bytes)
        assert count_scans(nodes) == 2 * len(nodes)
        assert sizes[1] < 1.1 * sizes[0]


def test_repair_of_one_key_fetches_and_drops_it_on_a_node_outside_the_placement() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, 3, "ab")
        c.rows = {"key0": (2, "new"), "key1": (2, "new")}
        result = await a.repair(token_ranges=[TokenRange(token := token_of(b"skey0"), token)])
        assert (result.state, result.stray_rows) == (RepairState.COMPLETED, {})
        assert (a.rows["key0"], b.rows["key0"], b.rows["key1"], list(c.rows)) == (
            (2, "new"),
            (2, "new"),
            (1, "v"),
            ["key1"],
        )


def test_members_that_do_not_serve_the_keyspace_are_not_involved() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, 2, "ab")
        other = {"other": ApplicationStore(fail, fail)}
        await cluster.start_node(ENDPOINTS["c"], setup=lambda g: RepairService(other, placement=a.owners, gossiper=g))
        silent = await cluster.start_node(ENDPOINTS["d"])
        await cluster.converged()
        cluster.network.hang(silent.endpoint)
        result = await a.repair()
        assert (result.state, result.store_count) == (RepairState.COMPLETED, 2)
        cluster.network.resume(silent.endpoint)


def test_silent_member_outside_the_placement_makes_the_repair_partial() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, c = await start(cluster, 3, "ab")
        await cluster.kill(c.member)
        result = await a.repair()
        assert (result.state, list(result.skipped)) == (RepairState.PARTIAL, [ENDPOINTS["c"]])


@pytest.mark.parametrize("function", ["scan", "merge", "crash"])
@pytest.mark.parametrize("broken", range(4))
def test_node_that_fails_does_not_keep_the_others_from_being_repaired(function: str, broken: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 6, "abcdef", copies=3)
        node, healthy = nodes[broken], nodes[:broken] + nodes[broken + 1 :]
        for key in KEYS:
            next(other for other in healthy if other.owns(key)).rows[key] = 2, "new"

        async def crash(_: Rows) -> None:
            await cluster.kill(node.member)

        node.hooks = (
            {"merge": lambda _: crashes.append(asyncio.ensure_future(crash([])))}
            if function == "crash"
            else {function: fail}
        )
        crashes: list[asyncio.Future[None]] = []
        result = await (healthy[0] if function == "crash" else nodes[0]).repair()
        await asyncio.gather(*crashes)
        assert (result.state, node.member.endpoint in result.message) == (RepairState.PARTIAL, True)
        assert all(set(other.rows.values()) == {(2, "new")} for other in healthy)
        assert max(other.scan_count for other in healthy) == 2


@pytest.mark.parametrize("place_of_cancellation", ["initiator", "coordinator", "crash"])
def test_one_cancellation_ends_the_repair_on_all_nodes(place_of_cancellation: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, c = await start(cluster, 3, "bc")
        b.rows.clear()
        has_started = asyncio.Event()

        async def merge_slowly(_: Rows) -> None:
            has_started.set()
            await asyncio.sleep(3)

        b.hooks["merge"], a.rows["key0"] = merge_slowly, (1, "v")
        task = asyncio.create_task(a.repair())
        await has_started.wait()
        ((whole,), (part,)) = await a.service._engine.active_repairs(), await b.service._engine.active_repairs()
        assert part.parent_id == whole.repair_id
        if place_of_cancellation == "crash":
            await cluster.kill(a.member)
            await asyncio.gather(task, asyncio.sleep(2 * limits.LEASE_SECONDS), return_exceptions=True)
        else:
            await (
                a.service._engine.cancel(whole.repair_id)
                if place_of_cancellation == "initiator"
                else b.service._engine.cancel(part.repair_id)
            )
            assert (await task).state is RepairState.CANCELLED
            await asyncio.sleep(5)
        assert ([await node.service._engine.active_repairs() for node in nodes], a.dropped) == ([[], [], []], [])
        await cluster.converged()
        assert (await c.repair()).state is RepairState.COMPLETED


def test_simultaneous_repairs_from_all_nodes_complete() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 4, "abcd")
        scatter(nodes, 1)
        assert {result.state for result in await asyncio.gather(*(node.repair() for node in nodes))} == {
            RepairState.COMPLETED
        }
        assert are_placed(nodes)


def test_forced_repair_is_partial_if_a_partition_has_one_owner_left() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, _, d = await start(cluster, 4, "abcd")
        await cluster.stop(d.member)
        await asyncio.sleep(5)
        result = await a.repair(force=True)
        (fault,) = result.faults
        assert result.state is RepairState.PARTIAL
        assert (fault.token_ranges[0].first, fault.token_ranges[-1].last) == (2**63, 2**64 - 1)


def test_lines_of_progress_name_their_ranges() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 4, "abcd")
        nodes[2].rows.clear()
        async with aclosing(nodes[0].service.repair("kv")) as updates:
            lines = [update.message async for update in updates if update.message.startswith("Endpoint")]
        assert {line.partition(" kv, ")[2] for line in lines} == {f"partitions {n}-{n + 63}" for n in range(0, 256, 64)}


def test_forced_pull_does_not_complete_without_a_source() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, _ = await start(cluster, 3, "ab")
        await cluster.stop(b.member)
        await asyncio.sleep(5)
        assert (await a.repair(mode=RepairMode.PULL, force=True)).state is RepairState.PARTIAL


def test_hosts_may_name_a_sole_owner_or_a_sender_but_must_share_a_range() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b, c = await start(cluster, 3, "ab", copies=1)
        c.rows = dict.fromkeys(KEYS, (2, "new"))
        assert (await a.repair(peers=[ENDPOINTS["b"]])).state is RepairState.COMPLETED
        assert (await a.repair(peers=[ENDPOINTS["c"]])).state is RepairState.COMPLETED
        assert (set(a.rows.values()), set(b.rows.values())) == ({(2, "new")}, {(1, "v")})
        c.rows.clear()
        for node in nodes:
            node.copies = 2
        assert (await c.repair(peers=[ENDPOINTS["b"]])).state is RepairState.PARTIAL


def test_silent_member_is_named_if_it_has_a_placement() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, 2, "ab")
        stores, membership = {"other": MemoryRowStore()}, FixedMembership(ENDPOINTS["d"], [])
        placed = await cluster.start_node(
            ENDPOINTS["c"],
            setup=lambda g: RepairService({"other": MemoryRowStore()}, placement=lambda _: [g.endpoint], gossiper=g),
        )
        fixed = await cluster.start_node(ENDPOINTS["d"], setup=lambda g: RepairService(stores, membership, gossiper=g))
        await cluster.converged()
        assert (await a.repair()).state is RepairState.COMPLETED
        await asyncio.gather(cluster.kill(placed), cluster.kill(fixed))
        assert list((await a.repair()).skipped) == [ENDPOINTS["c"]]


# --- primaries ---


@pytest.mark.parametrize("shift", [1, 2])
def test_primary_repair_is_partial_even_if_no_node_takes_itself_for_a_primary(shift: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 3, "abc", copies=3)
        for number, node in enumerate(nodes):
            vars(node)["owners"] = lambda _, number=number: place(("abc" * 3)[number + shift :][:3], 3, 0)
        assert {(await node.repair(primary_only=True)).state for node in nodes} == {RepairState.PARTIAL}
        assert (await nodes[0].repair()).state is RepairState.COMPLETED


def test_primary_within_the_data_center_is_its_first_owner() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = [Node("abcd", 4) for _ in range(4)]
        for node, name, datacenter in zip(nodes, "abcd", ["west", "west", "east", "east"], strict=True):
            await cluster.start_node(ENDPOINTS[name], setup=node.attach, datacenter=datacenter)
        await cluster.converged()
        nodes[2].rows = dict.fromkeys(KEYS, (1, "v"))
        results = [await node.repair(primary_only=True, datacenters=["east"]) for node in nodes[2:]]
        assert [(result.state, result.selected_ratio) for result in results] == [
            (RepairState.COMPLETED, 0.75),
            (RepairState.COMPLETED, 0.25),
        ]
        assert [len(node.rows) for node in nodes] == [0, 0, len(KEYS), len(KEYS)]


# --- faults that a count or a later pass could hide ---


@pytest.mark.parametrize("value", ["x", "y"])
def test_conflict_in_an_early_pass_keeps_the_stray_row(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PASS_ROWS_MAX", 20)
    monkeypatch.setattr("antientropy.core.index.ROWS_LISTED_PER_REPLY_MAX", 20)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, 2, "b")
        key = min(KEYS, key=ApplicationStore.partition_of)
        b.rows |= {f"other{number}": (1, "v") for number in range(600)}
        a.rows[key], b.rows[key] = (1, value), (1, "xy".replace(value, ""))
        result = await a.repair(strategy="tree")
        assert (result.state, "conflict" in result.message, a.dropped) == (RepairState.PARTIAL, True, [])


def test_keys_that_a_scan_repeats_do_not_make_up_for_missing_ones() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        class Repeating(Node):
            async def scan(self) -> Rows:
                rows = await super().scan()
                return rows + rows[:1]

        a, b = Node("b", 1, dict.fromkeys(KEYS, (1, "v"))), Repeating("b", 1)
        b.hooks["merge"] = lambda rows: rows.pop()
        for node, name in (a, "a"), (b, "b"):
            await cluster.start_node(ENDPOINTS[name], setup=node.attach)
        await cluster.converged()
        assert ((await a.repair()).state, a.dropped) == (RepairState.PARTIAL, [])


# --- schedulers ---


async def schedule(nodes: list[Node], period_seconds: float = 600) -> list[RepairScheduler]:
    schedulers = [RepairScheduler(node.service, SchedulerSettings(period_seconds=period_seconds)) for node in nodes]
    for scheduler in schedulers:
        await scheduler.start()
    return schedulers


async def count_repairs(nodes: list[Node]) -> list[int]:
    return [len(await node.service._engine.history()) for node in nodes]


def test_schedulers_share_one_repair_per_period_and_take_over_from_each_other() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 4, "abcd")
        scatter(nodes, 1)
        schedulers = await schedule(nodes[1:], 300)  # The first node has none.
        await asyncio.sleep(200)
        assert (await count_repairs(nodes), are_placed(nodes)) == ([0, 1, 0, 0], True)
        await schedulers[0].stop()
        scatter(nodes, 2)
        await asyncio.sleep(30)
        assert await count_repairs(nodes) == [0, 1, 0, 0], "the successor knows when the ring was repaired"
        await asyncio.sleep(170)
        assert (await count_repairs(nodes), are_placed(nodes)) == ([0, 1, 1, 0], True)


@pytest.mark.parametrize(("function", "broken"), [("scan", 0), ("scan", 2), ("merge", 2), ("owners", 0)])
def test_failing_node_causes_a_backoff_and_the_other_ranges_stay_repaired(function: str, broken: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 4, "abcd")
        nodes[broken].rows.popitem()
        nodes[broken - 2].rows.clear()
        nodes[broken].hooks[function] = fail
        if function == "owners":
            vars(nodes[broken])["owners"] = fail
        await schedule(nodes, 3600)
        await asyncio.sleep(600)
        assert 3 <= sum(await count_repairs(nodes)) <= 5
        assert set(nodes[broken - 2].rows) == set(filter(nodes[broken - 2].owns, KEYS))


def test_node_that_is_down_delays_only_its_ranges_and_does_not_split_the_schedule() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, _, _, d = await start(cluster, 4, "abcd")
        await d.member.stop()
        (scheduler,) = await schedule([a], 300)
        await asyncio.sleep(100)
        assert sum(bool(entry.waits_for) for entry in scheduler.status().ranges) == 128
        await d.member.start()
        await asyncio.sleep(100)
        assert len({entry.repaired_at for entry in scheduler.status().ranges}) == 1
        assert await count_repairs(nodes) == [2, 0, 0, 0]


def test_scheduler_retries_until_a_former_owner_has_sent_its_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "b")
        set_ring(nodes, "a")
        b.hooks["scan"] = fail
        await schedule(nodes, 3600)
        await asyncio.sleep(130)
        assert not any(summary.repaired_at for summary in await a.service._engine.summarize("kv"))
        b.hooks.clear()
        await cluster.wait_until(lambda: are_placed(nodes), 200)


def test_node_with_an_old_ring_does_not_keep_the_others_from_repairing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 4, "abcd")
        set_ring(nodes[1:], "bcd")
        await schedule(nodes, 3600)
        await cluster.wait_until(lambda: all(set(filter(node.owns, KEYS)) <= node.rows.keys() for node in nodes), 200)


def test_work_of_a_scheduler_grows_linearly_with_the_keyspaces() -> None:
    counts: list[int] = []

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        for keyspace_count in 1, 6:
            services: list[RepairService] = []

            def attach(member: AsyncGossiper, count: int = keyspace_count, services: Any = services) -> None:
                def owners(_: int) -> list[str]:
                    counts[-1] += 1
                    return [member.endpoint]

                stores = {f"kv{count}.{number}": ApplicationStore(list, fail) for number in range(count)}
                services.append(RepairService(stores, placement=owners, gossiper=member))

            counts.append(0)
            member = await cluster.start_node(setup=attach)
            await RepairScheduler(services[0]).start()
            await asyncio.sleep(130)
            assert len(await services[0]._engine.history()) == keyspace_count
            await cluster.stop(member)

    assert counts[1] <= 6.5 * counts[0]
