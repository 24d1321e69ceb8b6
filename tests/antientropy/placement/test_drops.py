"""Tests of how a repair under a placement ends on each node, in the smallest clusters that show it."""

import asyncio
from collections import UserDict
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any

import grpc
import pytest
from placed_dicts import ENDPOINTS, KEYS, Node, Rows, fail, in_cluster, place, start

from antientropy import (
    ApplicationStore,
    FixedMembership,
    RepairConfig,
    RepairService,
    RepairState,
    TokenRange,
    limits,
    token_of,
)
from antientropy.core.tokens import PARTITION_RANGES
from antientropy.placement.drops import _Drops
from antientropy.repair.rpc.codec import hash_replicas
from antientropy.repair.rpc.memory import MemoryConnection
from antientropy.repair.rpc.transport import CallError
from antientropy.v1 import repair_pb2 as pb
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster

A, B, C = (ENDPOINTS[name] for name in "abc")
#: Three keys in ascending, different partitions.
PARTITIONS, STRAY_KEYS = zip(
    *sorted({ApplicationStore.partition_of(key): key for key in KEYS}.items())[:3], strict=True
)
ROWS = dict.fromkeys(STRAY_KEYS, (1, "v"))


async def start_handoff(cluster: MemoryCluster, owners: str = "b") -> list[Node]:
    """Start a node that has only stray rows, and then their empty owners."""
    tables: list[Any] = [UserDict() for _ in range(1 + len(owners))]  # They stand for those of databases.
    nodes = [Node(owners, len(owners), system_table=table) for table in tables]
    nodes[0].rows = ROWS.copy()
    for node, endpoint in zip(nodes, ENDPOINTS.values(), strict=False):
        await cluster.start_node(endpoint, setup=node.attach)
    await cluster.converged()
    return nodes


def intercept(monkeypatch: pytest.MonkeyPatch, name: str, change: Callable[[Any], object] = id) -> list[Any]:
    """Pass each response of a streaming method to ``change``. Return the list that collects its messages."""
    messages, response_stream = list[Any](), MemoryConnection.response_stream

    async def stream(self: MemoryConnection, method: str, request: Any, *timeouts: float) -> AsyncIterator[Any]:
        messages.extend([request] if method == name else [])
        async with aclosing(response_stream(self, method, request, *timeouts)) as responses:
            async for response in responses:
                if method == name:
                    messages.append(response)
                    change(response)
                yield response

    monkeypatch.setattr(MemoryConnection, "response_stream", stream)
    return messages


def fail_call(_: object) -> None:
    raise CallError(grpc.StatusCode.INTERNAL, "outage")


def read_gauge(node: Node) -> float | None:
    return node.service.metrics.value("antientropy_stray_rows", keyspace="kv")


@pytest.mark.parametrize("initiator", [0, 1])
def test_result_and_gauge_count_the_rows_that_are_left_after_a_failed_drop(initiator: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start_handoff(cluster)
        calls = list[Rows]()

        def fail_second_call(rows: Rows) -> None:
            calls.append(rows)
            if len(calls) == 2:
                fail()

        a.hooks["drop"] = fail_second_call
        result = await nodes[initiator].repair()
        assert (result.state, result.rows_dropped, result.stray_rows) == (RepairState.PARTIAL, 1, {A: 2})
        assert (len(calls), read_gauge(a), read_gauge(b)) == (2, 2, 0)
        (fault,) = result.faults
        assert (A in fault.reason, "outage" in fault.reason) == (True, True)
        assert fault.token_ranges == tuple(PARTITION_RANGES[partition] for partition in PARTITIONS[1:])
        result = await nodes[initiator].repair()
        assert (result.state, result.rows_dropped, result.stray_rows) == (RepairState.COMPLETED, 2, {})
        assert (a.rows, b.rows, read_gauge(a)) == ({}, ROWS, 0)
        assert result.handed_off == (() if initiator else PARTITIONS[1:])


def test_partition_of_which_only_a_part_was_repaired_is_not_handed_off() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start_handoff(cluster)
        token = token_of(f"s{STRAY_KEYS[0]}".encode())
        result = await a.repair(token_ranges=[TokenRange(token, token)])
        assert (result.rows_dropped, result.handed_off, read_gauge(a)) == (1, (), 2)


def test_slow_drop_reports_its_progress_and_the_calls_of_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    finishes, keeps = intercept(monkeypatch, "Finish"), intercept(monkeypatch, "Keep")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        a.hooks["drop"] = lambda _: asyncio.sleep(2 * a.service._engine.node.config.rpc_timeout_seconds)
        assert ((await b.repair()).state, a.rows) == (RepairState.COMPLETED, {})

    _request, *reports, last = finishes
    assert {report.dropped_count for report in reports} == {0, 1, 2}
    assert (last.dropped_count, last.call_count) == (3, 3)
    assert last.call_bytes == sum(message.ByteSize() for message in keeps)


def test_statistics_include_the_calls_that_another_node_has_made(monkeypatch: pytest.MonkeyPatch) -> None:
    def add_calls(response: pb.FinishResponse) -> None:
        response.call_count, response.call_bytes = 10**6, 10**9

    intercept(monkeypatch, "Finish", add_calls)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, b = await start_handoff(cluster)
        statistics = (await b.repair()).statistics
        assert 10**6 < statistics.requests < 2 * 10**6
        assert 10**9 < statistics.find_bytes < 2 * 10**9


@pytest.mark.parametrize(
    ("change", "word"),
    [
        (fail_call, "outage"),
        (lambda response: response.ClearField("is_kept"), "confirmed"),
        (lambda response: response.ClearField("has_system_table"), "system_table"),
    ],
)
def test_owner_that_fails_its_check_keeps_all_rows_here_and_is_not_called_again(
    change: Callable[[Any], object], word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = intercept(monkeypatch, "Keep", change)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start_handoff(cluster)
        result = await a.repair()
        assert (result.state, result.handed_off, a.rows) == (RepairState.PARTIAL, (), ROWS)
        (fault,) = result.faults
        assert (B in fault.reason, word in fault.reason) == (True, True)

    assert sum(isinstance(message, pb.KeepRequest) for message in messages) == 1


@pytest.mark.parametrize("moment", ["before the check", "during the check"])
def test_owner_that_has_lost_the_turn_confirms_nothing(moment: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        b.rows, turns, merged = ROWS.copy(), b.service._engine.node.turns, list[Any]()

        def end_turn(rows: Rows) -> None:
            merged.extend(rows)
            b.hooks["merge"] = merged.extend
            turns.close(turns._find_turn("kv") or 0)

        if moment == "before the check":
            a.hooks["drop"] = lambda _: end_turn([])
        else:
            b.hooks["merge"] = end_turn
        assert (await a.repair()).state is RepairState.PARTIAL
        assert (len(a.dropped), len(merged)) == ((1, 0) if moment == "before the check" else (0, 1))


def test_owner_writes_the_rows_again_after_a_drop_if_the_table_cannot_reveal_a_shared_database() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        rows = ROWS.copy()
        for endpoint, node in (A, a := Node("b", 1, rows)), (B, Node("b", 1, rows)):
            await cluster.start_node(endpoint, setup=node.attach)
        await cluster.converged()
        await a.repair()
        assert (len(a.dropped), rows) == (len(ROWS), ROWS)


@pytest.mark.parametrize("twins", [(0, 1), (1, 2)])
def test_nodes_with_the_same_store_id_are_named_and_nothing_is_dropped(twins: tuple[int, int]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start_handoff(cluster, "bc")
        nodes[twins[0]].system_table["id"] = nodes[twins[1]].system_table["id"]
        (fault,) = (await nodes[0].repair()).faults
        assert all(nodes[number].member.endpoint in fault.reason for number in twins)
        assert nodes[0].rows == ROWS


def test_first_repair_of_a_leaving_node_checks_the_owner_and_drops_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = intercept(monkeypatch, "Keep")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        a.service._engine.membership.keeps_stray_rows = True
        result = await a.repair()
        assert (result.state, result.handed_off, a.rows, b.rows) == (RepairState.COMPLETED, PARTITIONS, ROWS, ROWS)

    assert [message.tokens for message in messages if isinstance(message, pb.KeepRequest)] == [b""] * len(ROWS)


@pytest.mark.parametrize("is_leaving", [False, True])
def test_owner_merges_the_rows_of_a_store_without_drop_only_if_it_leaves(
    is_leaving: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [key for key in map(str, range(2_000)) if ApplicationStore.partition_of(key) == 0][:3]
    rows, merged, services = [(key, 1, "v") for key in keys], list[Any](), list[RepairService]()
    stores = [ApplicationStore(rows.copy, fail), ApplicationStore(rows.copy, merged.extend)]

    def attach(member: AsyncGossiper) -> None:
        services.append(RepairService({"kv": stores[len(services)]}, placement=lambda _: [B], gossiper=member))

    monkeypatch.setattr(limits, "TOKENS_PER_REQUEST_MAX", 2)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        for endpoint in A, B:
            await cluster.start_node(endpoint, setup=attach)
        await cluster.converged()
        services[0]._engine.membership.keeps_stray_rows = is_leaving
        result = await services[0].run("kv")
        assert (result.state, result.handed_off, result.stray_rows) == (RepairState.COMPLETED, (0,), {A: 3})

    assert sorted(merged) == sorted(rows if is_leaving else [])


def test_rows_stay_if_their_partition_gets_another_owner_during_the_drops() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, _ = await start_handoff(cluster, "bc")
        a.hooks["drop"] = lambda _: setattr(a, "ring", "b")
        result = await a.repair()
        assert (result.state, result.handed_off, len(a.dropped)) == (RepairState.PARTIAL, PARTITIONS[:1], 1)


def test_owner_refuses_to_drop_its_rows_even_if_the_coordinator_calls_their_range_settled() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start_handoff(cluster)
        a.ring, a.copies = "ab", 2
        await a.repair()
        drops = _Drops(a.service._engine.node, pb.FinishRequest(keyspace="kv"))
        await drops.run({PARTITION_RANGES[PARTITIONS[0]]: hash_replicas(a.owners(PARTITIONS[0]))})
        assert "owners have changed" in drops.response.faults[PARTITIONS[0]]


def test_reports_keep_a_slow_drop_within_a_short_timeout() -> None:
    class ImpatientNode(Node):
        def attach(self, member: AsyncGossiper) -> None:
            store = ApplicationStore(self.scan, self.merge, drop=self.drop, system_table=self.system_table)
            config = RepairConfig(rpc_timeout_seconds=0.5)
            self.service = RepairService({"kv": store}, config=config, placement=self.owners, gossiper=member)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        for endpoint, node in (A, a := ImpatientNode("b", 1, ROWS.copy())), (B, b := ImpatientNode("b", 1)):
            await cluster.start_node(endpoint, setup=node.attach)
        await cluster.converged()
        a.hooks["drop"] = lambda _: asyncio.sleep(2)
        assert ((await b.repair()).state, a.rows) == (RepairState.COMPLETED, {})


# --- the coordinator ---


def test_member_that_serves_only_another_keyspace_is_left_out() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        other = {"other": ApplicationStore(fail, fail)}
        await cluster.start_node(C, setup=lambda member: RepairService(other, placement=b.owners, gossiper=member))
        await cluster.converged()
        assert ((await b.repair()).state, a.rows) == (RepairState.COMPLETED, {})


def test_primary_repair_adds_only_the_partitions_that_have_stray_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        result = await a.repair(primary_only=True)
        assert (result.selected_ratio, a.rows, b.rows) == (len(PARTITIONS) / len(PARTITION_RANGES), {}, ROWS)


def test_primaries_are_compared_within_the_selected_data_center() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = [Node("abc", 3) for _ in range(3)]
        for node, endpoint in zip(nodes, (A, B, C), strict=True):
            await cluster.start_node(endpoint, setup=node.attach, datacenter="west" if endpoint == A else "east")
        await cluster.converged()
        assert (await nodes[1].repair(primary_only=True, datacenters=["east"])).state is RepairState.COMPLETED


def test_primaries_are_asked_of_each_live_peer_even_after_a_silent_one(monkeypatch: pytest.MonkeyPatch) -> None:
    unary, called = MemoryConnection.unary, list[str]()

    async def call(self: MemoryConnection, method: str, request: Any, timeout_seconds: float) -> Any:
        if method == "Recall" and request.hashes_primaries:
            called.append(self._endpoint)
            assert request.omits_ranges
            if self._endpoint == B:
                fail_call(request)
        return await unary(self, method, request, timeout_seconds)

    monkeypatch.setattr(MemoryConnection, "unary", call)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, c = await start(cluster, 3, "abcd", copies=4)  # The fourth owner is down.
        vars(c)["owners"] = lambda partition: place("dcba", 4, partition)
        (fault,) = (await a.repair(primary_only=True, force=True)).faults
        assert (called, C in fault.reason) == ([B, C], True)


def test_sender_whose_last_reply_is_lost_makes_the_repair_partial(monkeypatch: pytest.MonkeyPatch) -> None:
    intercept(monkeypatch, "Finish", fail_call)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, b = await start_handoff(cluster)
        result = await b.repair()
        assert (result.state, list(result.skipped), "outage" in result.message) == (RepairState.PARTIAL, [A], True)


def change_validations(monkeypatch: pytest.MonkeyPatch, change: Callable[[Any], object]) -> None:
    unary = MemoryConnection.unary

    async def call(self: MemoryConnection, method: str, *arguments: Any) -> Any:
        response = await unary(self, method, *arguments)
        if method == "Validate":
            change(response)
        return response

    monkeypatch.setattr(MemoryConnection, "unary", call)


def test_owner_without_a_placement_is_named_and_the_sender_keeps_its_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, store = Node("b", 1, system_table={}), ApplicationStore(scan=list, merge=fail)
        a.rows = ROWS.copy()
        await cluster.start_node(A, setup=a.attach)
        await cluster.start_node(B, setup=lambda g: RepairService({"kv": store}, FixedMembership(B, []), gossiper=g))
        await cluster.converged()
        result = await a.repair()
        assert (result.state, B in result.message, a.rows) == (RepairState.PARTIAL, True, ROWS)


@pytest.mark.parametrize("change", [fail_call, lambda response: response.ClearField("ranges")])
def test_range_does_not_count_as_repaired_if_a_node_could_not_report_its_stray_rows(
    change: Callable[[Any], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    change_validations(monkeypatch, change)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        result = await b.repair()
        assert (list(result.skipped), a.rows) == ([A], ROWS)
        assert not b.service._engine.node.history.ranges("kv")


def test_sender_that_names_other_owners_is_named_and_sends_nothing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        a.ring = "a"
        skipped = (await b.repair()).skipped
        assert (list(skipped), "replicas" in skipped[A], a.rows, b.rows) == ([A], True, ROWS, {})


def test_all_owners_record_a_repair_unless_it_is_restricted() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_handoff(cluster, "bc")
        await a.repair(force=True)
        assert not any(node.service._engine.node.history.ranges("kv") for node in (a, b, c))
        b.rows.popitem()
        await a.repair()
        (entry,) = a.service._engine.node.history.ranges("kv")
        assert (entry.token_range, entry.replicas, entry.differences) == (TokenRange.full(), (B, C), 1)
        assert len({0, *entry.store_ids}) == 3
        assert b.service._engine.node.history.ranges("kv") == c.service._engine.node.history.ranges("kv") == [entry]


@pytest.mark.parametrize("is_disputed", [False, True])
def test_primary_repair_is_partial_if_a_peer_names_other_primaries(is_disputed: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, b, c = await start_handoff(cluster, "bc")
        if is_disputed:
            vars(c)["owners"] = lambda partition: place("cb", 2, partition)
        result = await b.repair(primary_only=True)
        assert [(C in fault.reason, "other primaries" in fault.reason) for fault in result.faults] == [
            (True, True)
        ] * is_disputed


@pytest.mark.parametrize("has_stray_rows", [False, True])
def test_only_a_node_with_stray_rows_is_sent_the_store_ids(
    has_stray_rows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = intercept(monkeypatch, "Finish")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_handoff(cluster)
        await (b if has_stray_rows else a).repair()

    assert set(messages[0].store_ids) == ({A, B} if has_stray_rows else set())
