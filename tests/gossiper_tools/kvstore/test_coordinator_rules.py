"""Tests the coordinator's quorum arithmetic, deadlines and errors, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import combinations, product

import pytest

from antientropy import MemoryRowStore, Row
from gossiper.testing import run
from gossiper_tools.kvstore.coordinator import Consistency, Coordinator, Mutation, Page, Placement
from gossiper_tools.kvstore.errors import (
    NotEnoughReplicasError,
    OverloadedError,
    ReadTimeoutError,
    ReplicaFailureError,
    StorageError,
    UnreachableError,
    WriteTimeoutError,
)
from gossiper_tools.kvstore.limits import MUTATIONS_BYTES_MAX, PAGE_ROWS_MAX, ROW_COST_BYTES, SCAN_SLICE_ROWS

ENDPOINTS = tuple(f"127.0.0.1:{port}" for port in range(1, 6))


class SlowReplica:
    """An in-memory replica that records its calls, and can delay or fail them."""

    def __init__(self) -> None:
        self.store = MemoryRowStore()
        self.delay_seconds: dict[str, float] = {}
        self.error: Exception | None = None
        self.calls: list[tuple[str, object]] = []

    async def handle(self, method: str, argument: object) -> None:
        self.calls.append((method, argument))
        await asyncio.sleep(self.delay_seconds.get(method, 0))
        if self.error is not None:
            raise self.error

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        await self.handle("versions", len(keys))
        return self.store.versions_to_exceed(keys)

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        await self.handle("read", len(keys))
        return self.store.get_many(keys)

    async def apply_rows(self, rows: Sequence[Row], *, is_read_repair: bool) -> None:
        await self.handle("apply", is_read_repair)
        self.store.apply(rows)

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        await self.handle("scan", rows_max)
        rows = self.store.scan(after_key=after_key or None, limit=rows_max)
        return Page(rows, rows[-1].key if len(rows) == rows_max else None)


def make_cluster() -> tuple[Coordinator, list[SlowReplica]]:
    """Return the coordinator on the first of three replicas. Requests time out after 2 s."""
    replicas = {endpoint: SlowReplica() for endpoint in ENDPOINTS[:3]}
    coordinator = Coordinator(
        local_endpoint=ENDPOINTS[0],
        get_placement=lambda: Placement(tuple(replicas), frozenset(replicas), 3),
        get_replica=replicas.__getitem__,
        wall_clock=lambda: 0.0,
        timeout_seconds=2,
    )
    return coordinator, list(replicas.values())


@pytest.mark.parametrize("count", range(1, 6))
def test_every_read_quorum_intersects_every_write_quorum(count: int) -> None:
    endpoints, majority = ENDPOINTS[:count], count // 2 + 1
    for alive_count, empty_count in product(range(count + 1), repeat=2):
        placement = Placement(endpoints, frozenset(endpoints[:alive_count]), 1, frozenset(endpoints[:empty_count]))
        if alive_count < majority:
            with pytest.raises(NotEnoughReplicasError):
                placement.select_read_replicas()
            continue
        candidates, required = placement.select_read_replicas()
        assert required <= majority
        assert required <= len(candidates)
        assert set(candidates) <= placement.alive
        for readers, writers in product(combinations(candidates, required), combinations(endpoints, majority)):
            assert set(readers) & set(writers)
        if alive_count - empty_count + majority > count:
            assert placement.awaiting_rows.isdisjoint(candidates)


@pytest.mark.parametrize(("peak", "count"), [(peak, count) for peak in range(1, 6) for count in range(1, peak + 1)])
def test_reads_after_removals_intersect_what_is_left_of_every_earlier_write_quorum(peak: int, count: int) -> None:
    remaining = ENDPOINTS[:count]
    for empty_count in range(count):
        placement = Placement(remaining, frozenset(remaining), 1, frozenset(remaining[:empty_count]), peak_total=peak)
        candidates, required = placement.select_read_replicas()
        for readers, writers in product(
            combinations(candidates, required), combinations(ENDPOINTS[:peak], peak // 2 + 1)
        ):
            assert set(readers) & set(writers) or not set(remaining) & set(writers)


def test_write_version_is_one_above_the_highest_in_a_majority() -> None:
    async def scenario() -> None:
        coordinator, (_, second, _) = make_cluster()
        second.store.apply([Row(b"b", 41, b"old")])
        assert await coordinator.write([Mutation(b"a"), Mutation(b"b")]) == 42
        await coordinator.close()

    run(scenario())


@pytest.mark.parametrize(("excess_bytes", "batches"), [(0, [2]), (1, [1, 1])])
def test_writes_are_batched_up_to_the_byte_limit(excess_bytes: int, batches: list[int]) -> None:
    async def scenario() -> None:
        coordinator, (local, *_) = make_cluster()
        value_bytes = MUTATIONS_BYTES_MAX // 2 - ROW_COST_BYTES - 1 + excess_bytes
        local.error = StorageError("simulated disk failure")
        writes = (coordinator.write([Mutation(key, bytes(value_bytes))]) for key in (b"a", b"b"))
        await asyncio.gather(*writes, return_exceptions=True)
        await coordinator.close()
        assert [keys for method, keys in local.calls if method == "versions"] == batches

    run(scenario())


@pytest.mark.parametrize(
    ("operation", "slow_method"),
    [("write", "versions"), ("write", "apply"), ("read", "read"), ("read", "apply"), ("scan", "scan")],
)
def test_operation_fails_at_its_deadline(operation: str, slow_method: str) -> None:
    async def scenario() -> None:
        coordinator, (local, *peers) = make_cluster()
        local.store.apply([Row(b"key", 1, b"value")])
        for peer in peers:
            peer.delay_seconds[slow_method] = 100
        await asyncio.sleep(10)
        started_at = asyncio.get_running_loop().time()
        call = (
            coordinator.write([Mutation(b"key")])
            if operation == "write"
            else coordinator.read(b"key", Consistency.QUORUM)
            if operation == "read"
            else anext(coordinator.scan())
        )
        with pytest.raises(WriteTimeoutError if operation == "write" else ReadTimeoutError, match=r"\b1\b.*\b2\b"):
            await call
        assert asyncio.get_running_loop().time() - started_at == pytest.approx(2)
        await coordinator.close()

    run(scenario())


def test_only_read_repair_writes_are_flagged_as_repairs() -> None:
    async def scenario() -> None:
        coordinator, (local, second, _) = make_cluster()
        local.store.apply([Row(b"key", 1, b"value")])
        await coordinator.read(b"key", Consistency.QUORUM)
        await coordinator.write([Mutation(b"key")])
        await coordinator.close()
        assert [flag for method, flag in second.calls if method == "apply"] == [True, False]

    run(scenario())


def test_close_waits_for_a_read_that_has_not_started() -> None:
    async def scenario() -> None:
        coordinator, (local, *_) = make_cluster()
        local.delay_seconds["read"] = 0.05
        read = asyncio.create_task(coordinator.read(b"key", Consistency.QUORUM))
        await asyncio.sleep(0)
        await coordinator.close()
        closed_at = asyncio.get_running_loop().time()
        await read
        assert asyncio.get_running_loop().time() == closed_at

    run(scenario())


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ((OverloadedError, OverloadedError), OverloadedError),
        ((OverloadedError, StorageError), ReplicaFailureError),
        ((UnreachableError, UnreachableError), ReplicaFailureError),
    ],
)
def test_actionable_error_class_is_kept_only_if_all_replicas_agree(
    errors: tuple[type[Exception], ...], expected: type[Exception]
) -> None:
    async def scenario() -> None:
        coordinator, (_, *peers) = make_cluster()
        for peer, error in zip(peers, errors, strict=True):
            peer.error = error("failure")
        with pytest.raises(expected, match=r"\b2\b.*\b3\b") as raised:
            await coordinator.read(b"key", Consistency.QUORUM)
        assert raised.type is expected

    run(scenario())


@pytest.mark.parametrize(
    ("rows_max", "page_rows"), [(0, PAGE_ROWS_MAX), (2, SCAN_SLICE_ROWS), (100, 100), (10**6, PAGE_ROWS_MAX)]
)
def test_local_scan_reads_only_the_local_replica_and_hides_tombstones(rows_max: int, page_rows: int) -> None:
    async def scenario() -> None:
        coordinator, (local, *peers) = make_cluster()
        local.store.apply([Row(b"key", 1, b"value"), Row(b"deleted", 1, b"", True)])
        batches = [batch async for batch in coordinator.scan(rows_max=rows_max, consistency=Consistency.LOCAL)]
        assert batches == [[Row(b"key", 1, b"value")]]
        assert [replica.calls for replica in (local, *peers)] == [[("scan", page_rows)], [], []]

    run(scenario())


def test_local_scan_continues_after_each_page() -> None:
    async def scenario() -> None:
        coordinator, (local, *_) = make_cluster()
        rows = {Row(b"key%d" % number, 1, b"value") for number in range(PAGE_ROWS_MAX + 1)}
        local.store.apply(rows)
        scan = coordinator.scan(consistency=Consistency.LOCAL)
        assert {*await anext(scan), *await anext(scan)} == rows
        assert await anext(scan, None) is None

    run(scenario())
