"""Tests of the coordinator against fake replicas: quorums, failures, slow replicas and conflict resolution."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.rows import Row
from antientropy.stores.memory import MemoryRowStore
from gossiper_tools.kvstore.coordinator import Consistency, Coordinator, Mutation, Page, Placement, compute_majority
from gossiper_tools.kvstore.errors import (
    BootstrappingError,
    NotEnoughReplicasError,
    ReadTimeoutError,
    ReplicaFailureError,
    StorageError,
    UnreachableError,
    WriteTimeoutError,
)
from gossiper_tools.kvstore.versions import version_at

ONE, TWO, THREE = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"
ALL = (ONE, TWO, THREE)
NOW = 1_000_000.0


class FakeReplica:
    """An in-memory replica that can fail, or block until the test releases it."""

    def __init__(self, endpoint: str, calls: list[str]) -> None:
        self.endpoint = endpoint
        self.store = MemoryRowStore()
        self.fault: Exception | None = None
        self.gate: asyncio.Event | None = None
        self.calls = calls
        self.page_rows = 3
        self.response_rows_max = 100

    async def _serve(self, method: str) -> None:
        self.calls.append(f"{method} {ALL.index(self.endpoint) + 1}")
        if self.gate is not None:
            await self.gate.wait()
        is_write = method in {"apply", "repair"}  # A bootstrapping replica accepts writes.
        if self.fault is not None and not (is_write and isinstance(self.fault, BootstrappingError)):
            raise self.fault

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        await self._serve("versions")
        return self.store.versions_to_exceed(keys)

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        await self._serve("read")
        return self.store.get_many(keys[: self.response_rows_max])

    async def apply_rows(self, rows: Sequence[Row], *, is_read_repair: bool) -> None:
        await self._serve("repair" if is_read_repair else "apply")
        self.store.apply(rows, from_repair=is_read_repair)

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        await self._serve("scan")
        limit = min(self.page_rows, rows_max)
        rows = self.store.scan(after_key=after_key or None, limit=limit)
        return Page(rows, rows[-1].key if len(rows) == limit else None)


class Cluster:
    """Three fake replicas and a coordinator on node ONE."""

    def __init__(self, *, timeout_seconds: float = 30.0) -> None:
        self.calls: list[str] = []
        self.replicas = {endpoint: FakeReplica(endpoint, self.calls) for endpoint in ALL}
        self.endpoints: tuple[str, ...] = ALL
        self.alive = set(ALL)
        self.replication_factor = 3
        self.awaiting_rows: set[str] = set()
        self.now = NOW
        self.coordinator = self.create_coordinator(ONE, timeout_seconds)

    def create_coordinator(self, endpoint: str, timeout_seconds: float = 30.0) -> Coordinator:
        return Coordinator(
            local_endpoint=endpoint,
            get_placement=lambda: Placement(
                self.endpoints, frozenset(self.alive), self.replication_factor, frozenset(self.awaiting_rows)
            ),
            get_replica=self.replicas.__getitem__,
            wall_clock=lambda: self.now,
            timeout_seconds=timeout_seconds,
        )

    def store(self, endpoint: str) -> MemoryRowStore:
        return self.replicas[endpoint].store

    def hang(self, *endpoints: str) -> None:
        for endpoint in endpoints:
            self.replicas[endpoint].gate = asyncio.Event()

    def release(self) -> None:
        for replica in self.replicas.values():
            if replica.gate is not None:
                replica.gate.set()

    def fail(self, faults: dict[str, Exception]) -> None:
        for endpoint, fault in faults.items():
            self.replicas[endpoint].fault = fault

    async def put(self, key: bytes, value: bytes) -> int:
        return await self.coordinator.write([Mutation(key, value)])

    async def scan_all(self, **options: object) -> list[Row]:
        batches = self.coordinator.scan(**options)  # type: ignore[arg-type]  # the options vary by test
        return [row async for batch in batches for row in batch]


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.release()
    await cluster.coordinator.close()


@pytest.mark.parametrize(
    ("factor", "node_count", "expected"),
    [(1, 1, (1, 1)), (3, 1, (2, 3)), (3, 2, (2, 3)), (3, 3, (2, 3)), (3, 5, (3, 5)), (4, 4, (3, 4)), (5, 3, (3, 5))],
)
def test_majority_is_based_on_the_larger_of_replication_factor_and_node_count(
    factor: int, node_count: int, expected: tuple[int, int]
) -> None:
    assert compute_majority(factor, node_count) == expected


# -- writes ------------------------------------------------------------------------------------------------------------


async def test_write_reads_versions_from_a_majority_and_is_sent_to_all_replicas(cluster: Cluster) -> None:
    version = await cluster.put(b"city", b"Paris")
    await cluster.coordinator.close()
    assert cluster.calls == ["versions 1", "versions 2", "apply 1", "apply 2", "apply 3"]
    for endpoint in ALL:
        assert cluster.store(endpoint).scan() == [Row(b"city", version, b"Paris")]


async def test_mutations_of_one_call_have_consecutive_versions(cluster: Cluster) -> None:
    mutations = [Mutation(b"a", b"1"), Mutation(b"a", b"2"), Mutation(b"b", b"3"), Mutation(b"b", deleted=True)]
    first = await cluster.coordinator.write(mutations)
    await cluster.coordinator.close()
    assert cluster.store(TWO).get(b"a") == Row(b"a", first + 1, b"2")
    assert cluster.store(TWO).get(b"b") == Row(b"b", first + 3, b"", deleted=True)


async def test_concurrent_writes_are_batched(cluster: Cluster) -> None:
    versions = await asyncio.gather(*(cluster.put(b"key%d" % (n % 50), b"%d" % n) for n in range(100)))
    await cluster.coordinator.close()
    assert len(cluster.calls) == 5
    assert len(set(zip(versions, (n % 50 for n in range(100)), strict=True))) == 100


@pytest.mark.parametrize("ahead_seconds", [0.01, 5.0, 86_400.0])
async def test_write_supersedes_all_previously_acknowledged_writes(cluster: Cluster, ahead_seconds: float) -> None:
    """A new write wins regardless of clock skew, even if the coordinator's replica missed the earlier writes."""
    for endpoint in (TWO, THREE):
        cluster.store(endpoint).apply([Row(b"city", version_at(NOW + ahead_seconds), b"Rome")])
    await cluster.coordinator.write([Mutation(b"river", b"Po"), Mutation(b"city", deleted=True)])
    await cluster.coordinator.close()
    for endpoint in ALL:
        row = cluster.store(endpoint).get(b"city")
        assert row is not None
        assert row.deleted


async def test_slow_replica_does_not_delay_a_write_and_receives_the_row_later(cluster: Cluster) -> None:
    cluster.hang(THREE)
    await cluster.put(b"city", b"Paris")
    assert cluster.store(THREE).scan() == []
    cluster.release()
    await cluster.coordinator.close()
    assert len(cluster.store(THREE).scan()) == 1


async def test_write_is_not_acknowledged_before_a_majority_has_it(cluster: Cluster) -> None:
    cluster.hang(TWO, THREE)
    write_task = asyncio.create_task(cluster.put(b"city", b"Paris"))
    for _ in range(30):
        await asyncio.sleep(0)
    assert not write_task.done()
    cluster.release()
    await write_task


async def test_requests_succeed_when_the_local_replica_fails(cluster: Cluster) -> None:
    cluster.fail({ONE: StorageError("not written: no space left")})
    await cluster.put(b"city", b"Paris")
    row = await cluster.coordinator.read(b"city", Consistency.QUORUM)
    assert row is not None
    assert row.value == b"Paris"


async def test_requests_fail_immediately_without_enough_live_replicas(cluster: Cluster) -> None:
    cluster.alive = {ONE}
    with pytest.raises(NotEnoughReplicasError, match=r"\b2\b.*\b3\b.*\b1\b"):
        await cluster.put(b"city", b"Paris")
    with pytest.raises(NotEnoughReplicasError, match=r"\b2\b.*\b3\b.*\b1\b"):
        await cluster.coordinator.read(b"city", Consistency.QUORUM)
    with pytest.raises(NotEnoughReplicasError):
        await cluster.scan_all()
    assert cluster.calls == []
    assert await cluster.coordinator.read(b"city", Consistency.LOCAL) is None


async def test_node_without_known_peers_is_not_a_majority(cluster: Cluster) -> None:
    cluster.endpoints, cluster.alive = (ONE,), {ONE}
    with pytest.raises(NotEnoughReplicasError, match=r"\b2\b.*\b3\b.*\b1\b"):
        await cluster.put(b"city", b"Paris")
    cluster.replication_factor = 1
    await cluster.put(b"city", b"Paris")


async def test_replicas_that_are_down_are_not_tried(cluster: Cluster) -> None:
    cluster.alive = {ONE, THREE}
    await cluster.put(b"city", b"Paris")
    await cluster.coordinator.close()
    assert not any(call.endswith("2") for call in cluster.calls)


async def test_write_fails_immediately_when_a_majority_becomes_impossible(cluster: Cluster) -> None:
    await cluster.put(b"river", b"Seine")
    cluster.fail({TWO: UnreachableError("connection refused"), THREE: StorageError("disk full")})
    with pytest.raises(ReplicaFailureError) as exc_info:
        await cluster.put(b"city", b"Paris")
    assert str(exc_info.value).endswith(f"2 of 3): {TWO}: connection refused; {THREE}: disk full")


async def test_failures_of_the_same_type_keep_their_error_class(cluster: Cluster) -> None:
    cluster.fail(dict.fromkeys((TWO, THREE), StorageError("disk full")))
    with pytest.raises(StorageError):
        await cluster.put(b"city", b"Paris")


async def test_replica_that_misses_writes_is_logged_once(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster.fail({THREE: StorageError("disk full")})
    for _ in range(3):
        await cluster.put(b"city", b"Paris")
        await cluster.coordinator.read(b"city", Consistency.QUORUM)
    await cluster.coordinator.close()
    (line,) = caplog.messages
    assert all(keyword in line for keyword in (THREE, "disk full", "nodetool repair"))


async def test_requests_time_out_if_no_majority_responds() -> None:
    cluster = Cluster(timeout_seconds=0.05)
    cluster.hang(TWO, THREE)
    with pytest.raises(WriteTimeoutError, match="nothing"):
        await cluster.put(b"city", b"Paris")
    with pytest.raises(ReadTimeoutError, match=r"\b1\b.*\b2\b"):
        await cluster.coordinator.read(b"city", Consistency.QUORUM)
    cluster.release()
    await cluster.coordinator.close()


async def test_unexpected_exception_is_logged(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster.fail({THREE: RuntimeError("simulated bug")})
    await cluster.put(b"city", b"Paris")
    await cluster.coordinator.close()
    assert "simulated bug" in caplog.text


# -- reads -------------------------------------------------------------------------------------------------------------


async def test_read_queries_a_majority_and_a_spare_replica_if_one_is_slow_or_fails(cluster: Cluster) -> None:
    await cluster.put(b"city", b"Paris")
    await cluster.coordinator.close()
    cluster.calls.clear()
    await cluster.coordinator.read(b"city", Consistency.QUORUM)
    assert cluster.calls == ["read 1", "read 2"]
    cluster.hang(TWO)
    for _ in range(2):
        await cluster.coordinator.read(b"city", Consistency.QUORUM)
    assert cluster.calls[2:] == ["read 1", "read 2", "read 3", "read 1", "read 3"], (
        "the slow replica must be tried last"
    )
    cluster.fail({THREE: UnreachableError("connection refused")})
    cluster.release()
    await cluster.coordinator.read(b"city", Consistency.QUORUM)
    assert cluster.calls[-3:] == ["read 1", "read 3", "read 2"]


async def test_quorum_reads_are_monotonic(cluster: Cluster) -> None:
    """If a failed write leaves a row on one replica and a quorum read returns it, later reads return it too."""
    old, new = Row(b"city", 1, b"old"), Row(b"city", 2, b"new")
    for endpoint in ALL:
        cluster.store(endpoint).apply([new if endpoint == TWO else old])
    assert await cluster.coordinator.read(b"city", Consistency.QUORUM) == new
    cluster.alive.remove(TWO)
    assert await cluster.coordinator.read(b"city", Consistency.QUORUM) == new


async def test_read_fails_if_read_repair_reaches_no_majority(cluster: Cluster) -> None:
    cluster.store(TWO).apply([Row(b"city", 2, b"new")])
    disk_full = StorageError("disk full")
    for endpoint in (ONE, THREE):
        replica = cluster.replicas[endpoint]
        replica.apply_rows = AsyncMock(side_effect=disk_full)  # type: ignore[method-assign]  # injects a fault
    with pytest.raises(StorageError):
        await cluster.coordinator.read(b"city", Consistency.QUORUM)


@pytest.mark.parametrize("is_scan", [False, True], ids=["read", "scan"])
async def test_deletion_that_was_read_once_stays_deleted(cluster: Cluster, is_scan: bool) -> None:
    """The second replica of the first read has no row at all, and the replica that is not asked has the value."""
    cluster.store(ONE).apply([Row(b"city", 2, b"", deleted=True)])
    cluster.store(THREE).apply([Row(b"city", 1, b"Paris")])
    await (cluster.scan_all() if is_scan else cluster.coordinator.read(b"city", Consistency.QUORUM))
    cluster.alive.remove(ONE)
    assert await cluster.scan_all() == []


async def test_read_repair_is_split_into_calls_that_a_replica_accepts(cluster: Cluster) -> None:
    for endpoint in (ONE, TWO):
        cluster.store(endpoint).apply([Row(b"%s %d" % (endpoint.encode(), n), 1, bytes(500_000)) for n in range(4)])
        cluster.replicas[endpoint].page_rows = 10
    assert len(await cluster.scan_all()) == 8
    assert cluster.calls.count("repair 2") == 2


async def test_concurrent_reads_are_batched_and_tolerate_partial_responses(cluster: Cluster) -> None:
    await cluster.coordinator.write([Mutation(b"key%d" % n, b"%d" % n) for n in range(20)])
    await cluster.coordinator.close()
    cluster.calls.clear()
    cluster.replicas[TWO].response_rows_max = 10
    rows = await asyncio.gather(*(cluster.coordinator.read(b"key%d" % (n % 21), Consistency.QUORUM) for n in range(42)))
    assert [row and row.value for row in rows] == 2 * [*(b"%d" % n for n in range(20)), None]
    assert len(cluster.calls) == 3 * 2


row_strategy = st.builds(
    lambda key, version, value, deleted: Row(key, version, b"" if deleted else value, deleted),
    st.sampled_from([b"a", b"b", b"c"]),
    st.integers(min_value=1, max_value=3),
    st.sampled_from([b"", b"x", b"y"]),
    st.booleans(),
)


@given(st.lists(row_strategy, max_size=6), st.randoms(use_true_random=False))
def test_replicas_converge_despite_reordered_and_duplicate_writes(writes: list[Row], random: object) -> None:
    orders = [writes, writes[::-1], writes + writes[::-1]]
    results = []
    for order in orders:
        store = MemoryRowStore()
        for row in order:
            store.apply([row])
        results.append(store.scan())
    assert results[0] == results[1] == results[2]
    for row in results[0]:
        assert not any(candidate.wins_over(row) for candidate in writes if candidate.key == row.key)


@given(
    st.lists(st.lists(row_strategy, max_size=12), min_size=3, max_size=3),
    st.integers(min_value=1, max_value=5),
    st.integers(min_value=0, max_value=4),
    st.booleans(),
)
def test_a_quorum_scan_is_the_merge_of_its_replicas(
    contents: list[list[Row]], page_rows: int, rows_max: int, include_tombstones: bool
) -> None:
    async def scan() -> tuple[list[Row], Cluster]:
        cluster = Cluster()
        for endpoint, content in zip(ALL, contents, strict=True):
            cluster.replicas[endpoint].page_rows = page_rows
            # Use more keys than the strategy generates, so that token order differs from key order.
            cluster.store(endpoint).apply(
                [Row(row.key + b"%d" % (n % 5), row.version, row.value, row.deleted) for n, row in enumerate(content)]
            )
        merged_store = MemoryRowStore()
        for endpoint in (ONE, TWO):  # the first two of three are the majority
            merged_store.apply(cluster.store(endpoint).scan())
        scanned_rows = await cluster.scan_all(rows_max=rows_max, include_tombstones=include_tombstones)
        expected = [row for row in merged_store.scan() if include_tombstones or not row.deleted]
        assert scanned_rows == (expected[:rows_max] if rows_max else expected)
        return scanned_rows, cluster

    scanned_rows, cluster = asyncio.run(scan())
    for row in scanned_rows:
        has_row = [cluster.store(endpoint).get(row.key) == row for endpoint in ALL]
        assert sum(has_row) >= 2, "every returned row must be on a majority"


async def test_scan_fails_over_when_a_replica_fails_or_hangs(cluster: Cluster) -> None:
    await cluster.coordinator.write([Mutation(b"key%d" % number, b"value") for number in range(10)])
    await cluster.coordinator.close()
    expected = await cluster.scan_all()
    assert len(expected) == 10
    batches = cluster.coordinator.scan()
    rows = [*await anext(aiter(batches))]
    cluster.hang(TWO)
    start_time = asyncio.get_running_loop().time()
    rows += [row async for batch in batches for row in batch]
    assert rows == expected
    assert asyncio.get_running_loop().time() - start_time < 5.0, "the scan must not wait for the 30 s timeout"
    cluster.fail({TWO: UnreachableError("no response"), THREE: UnreachableError("no response")})
    cluster.release()
    with pytest.raises(ReplicaFailureError, match="response"):
        await cluster.scan_all()


async def test_read_skips_a_bootstrapping_replica_if_the_others_overlap_every_majority(cluster: Cluster) -> None:
    """With two replicas, both must acknowledge every write, so one is enough for a read."""
    cluster.endpoints, cluster.replication_factor = (ONE, TWO), 2
    await cluster.put(b"city", b"Paris")
    await cluster.coordinator.close()
    cluster.awaiting_rows = {TWO}
    cluster.fail({TWO: BootstrappingError("missing rows")})
    row = await cluster.coordinator.read(b"city", Consistency.QUORUM)
    assert row is not None
    assert row.value == b"Paris"
    assert [row.value for row in await cluster.scan_all()] == [b"Paris"]
    cluster.awaiting_rows = {ONE, TWO}
    with pytest.raises(ReplicaFailureError, match="missing"):
        await cluster.coordinator.read(b"city", Consistency.QUORUM)


async def test_row_that_only_a_minority_was_asked_for_reaches_a_majority(cluster: Cluster) -> None:
    """Otherwise a failed write that was read once would disappear with the disk of that replica."""
    cluster.endpoints, cluster.replication_factor, cluster.awaiting_rows = (ONE, TWO), 2, {TWO}
    row = Row(b"city", version_at(NOW), b"Paris")
    cluster.store(ONE).apply([row])
    assert await cluster.coordinator.read(b"city", Consistency.QUORUM) == row
    assert cluster.store(TWO).get(b"city") == row
