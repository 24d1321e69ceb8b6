"""Requests while replicas are slow, full, down or divergent, and the batching of concurrent requests."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

import pytest
from machines import REQUEST_TIMEOUT_SECONDS, Machines, on_machines

from antientropy import MemoryRowStore, Row
from antientropy.errors import StoreFullError
from antientropy.limits import VALUE_BYTES_MAX
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.limits import QUEUED_BYTES_MAX

KEY, VALUE = b"city", b"Paris"


@contextmanager
def fails_with(reason: Reason) -> Iterator[None]:
    with pytest.raises(RequestError) as caught:
        yield
    assert caught.value.reason is reason, caught.value


@contextmanager
def fill_disks(nodes: Machines, *numbers: int) -> Iterator[None]:
    with ExitStack() as stack:
        for number in numbers:
            stack.enter_context(patch.object(nodes[number].store, "write", side_effect=StoreFullError("disk full")))
        yield


def get_version(nodes: Machines) -> int:
    return version_at(nodes.machine(1).clock.now().wall)


async def scan(nodes: Machines, number: int) -> dict[bytes, bytes]:
    return {row.key: row.value async for row in nodes[number].scan()}


@pytest.mark.slow
@pytest.mark.parametrize("skew_seconds", [-3_600.0, 3_600.0])
@on_machines
async def test_write_wins_over_every_acknowledged_one_whatever_the_clocks(nodes: Machines, skew_seconds: float) -> None:
    await nodes.found()
    nodes.machine(2).clock.jump_wall(skew_seconds)
    versions: list[int] = []
    for writer, absent in ((1, 2), (2, 1), (1, 2)):  # Each writer has missed the previous write.
        nodes.cut_off([writer], [absent])
        versions.append(await nodes[writer].put(KEY, b"%d" % len(versions)))
        nodes.network.heal_all()
    assert versions == sorted(set(versions))
    assert await nodes[2].get(KEY) == b"2"


@pytest.mark.slow
@pytest.mark.parametrize("slow_number", [2, 3])
@on_machines
async def test_hung_replica_delays_no_request_and_receives_the_row_later(nodes: Machines, slow_number: int) -> None:
    await nodes.found()
    nodes.network.hang(nodes.machine(slow_number).endpoint)
    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS / 2):
        await nodes[1].put(KEY, VALUE)
        assert await nodes[1].get(KEY) == VALUE
        assert await scan(nodes, 1) == {KEY: VALUE}
    assert nodes[slow_number].store.get(KEY) is None
    nodes.network.resume(nodes.machine(slow_number).endpoint)
    await nodes.wait_until(lambda: nodes[slow_number].store.get(KEY), seconds=2)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["put", "get", "scan"])
@on_machines
async def test_request_times_out_if_no_majority_responds(nodes: Machines, operation: str) -> None:
    await nodes.found()
    nodes.cut_off([1], [2, 3])
    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS + 0.5):
        with fails_with(Reason.WRITE_TIMEOUT if operation == "put" else Reason.READ_TIMEOUT):
            if operation == "put":
                await nodes[1].put(KEY, VALUE)
            else:
                await (nodes[1].get(KEY) if operation == "get" else scan(nodes, 1))


@pytest.mark.slow
@on_machines
async def test_requests_fail_immediately_without_enough_live_replicas(nodes: Machines) -> None:
    await nodes.found()
    await nodes[1].put(KEY, VALUE)
    await nodes.stop(2, 3)
    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS / 2):
        for request in (nodes[1].put(KEY, b"Rome"), nodes[1].get(KEY), scan(nodes, 1)):
            with fails_with(Reason.NOT_ENOUGH_REPLICAS):
                await request
    assert await nodes.get(1, KEY, local=True) == VALUE


@pytest.mark.slow
@on_machines
async def test_node_with_a_full_disk_coordinates_and_serves_reads_but_is_not_ready(nodes: Machines) -> None:
    await nodes.found()
    with fill_disks(nodes, 1):
        await nodes[1].put(KEY, VALUE)
        assert await nodes[1].get(KEY) == VALUE
        await nodes.wait_until(lambda: "disk full" in nodes[1].gossiper.not_ready_reason())
        assert await nodes.get(1, b"river", local=True) is None
        with fill_disks(nodes, 2), fails_with(Reason.STORAGE):
            await nodes[1].put(KEY, b"Rome")
    await nodes[1].put(KEY, b"Oslo")
    await nodes.settle()
    assert dict(nodes[1].gossiper.metrics.snapshot())["kvstore_commit_failures_total"] >= 2


@pytest.mark.slow
@on_machines
async def test_node_is_ready_again_once_its_disk_works_even_if_no_client_writes(nodes: Machines) -> None:
    await nodes.found()
    await nodes[1].put(KEY, b"Rome")
    with fill_disks(nodes, 1), patch.object(nodes[1].store, "write_metadata", side_effect=StoreFullError("disk full")):
        await nodes[1].put(KEY, VALUE)
        await asyncio.sleep(15)
        assert nodes[1].gossiper.not_ready_reason()
    await nodes.settle()


@pytest.mark.slow
@pytest.mark.parametrize("is_scan", [False, True], ids=["get", "scan"])
@pytest.mark.parametrize("is_deletion", [False, True], ids=["value", "deletion"])
@on_machines
async def test_failed_write_that_one_read_has_returned_is_returned_by_every_later_read(
    nodes: Machines, is_deletion: bool, is_scan: bool
) -> None:
    """The second replica of the first read has no row at all, and the replica that is not asked has an older one."""
    await nodes.found()
    expected = None if is_deletion else VALUE
    nodes[1].store.apply([Row(KEY, get_version(nodes) + 1, expected or b"", is_deletion)])
    nodes[3].store.apply([Row(KEY, get_version(nodes), b"old")])
    await nodes.stop(3)
    assert ((await scan(nodes, 1)).get(KEY) if is_scan else await nodes[1].get(KEY)) == expected
    await nodes.stop(1)
    await nodes.start(3)
    await nodes.wait_until_alive(2, 3)
    assert await nodes[3].get(KEY) == expected


@pytest.mark.slow
@on_machines
async def test_read_fails_if_its_result_cannot_be_written_to_a_majority(nodes: Machines) -> None:
    await nodes.found()
    nodes[1].store.apply([Row(KEY, get_version(nodes), VALUE)])
    with fill_disks(nodes, 2, 3), fails_with(Reason.STORAGE):
        await nodes[1].get(KEY)


@pytest.mark.slow
@pytest.mark.parametrize(("row_count", "value_bytes"), [(3_000, 1), (30, VALUE_BYTES_MAX)], ids=["many", "large"])
@on_machines
async def test_scan_and_read_merge_replicas_that_exceed_a_message(
    nodes: Machines, row_count: int, value_bytes: int
) -> None:
    await nodes.found()
    await nodes.stop(3)
    rng, merged = Random(1), MemoryRowStore()
    for number in (1, 2):
        rows = []
        for index in rng.sample(range(row_count), row_count * 2 // 3):
            is_deleted = rng.random() < 0.2
            value = b"" if is_deleted else rng.randbytes(value_bytes)
            rows.append(Row(b"key %d" % index, get_version(nodes) + rng.randrange(3), value, is_deleted))
        nodes[number].store.apply(rows)
        merged.apply(rows)
    keys = [b"key %d" % index for index in range(row_count // 3)]
    assert await nodes[1].read(keys) == merged.get_many(keys)
    assert [row async for row in nodes[1].scan(tombstones=True)] == merged.scan()
    assert nodes[1].store.scan() == nodes[2].store.scan(), "every returned row must be on a majority"


@pytest.mark.slow
@on_machines
async def test_concurrent_writes_share_commits_and_get_distinct_versions(nodes: Machines) -> None:
    await nodes.found()
    commit_count = nodes[2].store.commit_count
    writes = [(b"key %d" % (number % 50), b"%d" % number) for number in range(100)]
    versions = await asyncio.gather(*(nodes[1].put(key, value) for key, value in writes))
    await asyncio.sleep(1)
    assert nodes[2].store.commit_count - commit_count <= 3
    assert len({(key, version) for (key, _), version in zip(writes, versions, strict=True)}) == len(writes)
    newest = dict(write for _, write in sorted(zip(versions, writes, strict=True)))
    assert await asyncio.gather(*map(nodes[2].get, newest)) == list(newest.values())


@pytest.mark.slow
@on_machines
async def test_write_is_rejected_immediately_if_the_queue_is_full(nodes: Machines) -> None:
    await nodes.found()
    nodes.cut_off([1], [2, 3])
    value = bytes(VALUE_BYTES_MAX)
    writes = [asyncio.create_task(nodes[1].put(KEY, value)) for _ in range(2 * QUEUED_BYTES_MAX // len(value))]
    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS / 2):
        with fails_with(Reason.OVERLOADED):
            await writes[-1]
    for write in writes:
        write.cancel()
    await asyncio.gather(*writes, return_exceptions=True)


@pytest.mark.slow
@on_machines
async def test_cancelled_request_does_not_affect_the_others_of_its_batch(nodes: Machines) -> None:
    await nodes.found()
    for number in (2, 3):
        nodes.network.delay(nodes.machine(1).endpoint, nodes.machine(number).endpoint, 0.04)
    first, second = (asyncio.create_task(nodes[1].put(key, VALUE)) for key in (b"first", b"second"))
    await asyncio.sleep(0.05)
    first.cancel()
    await second
    assert await nodes[2].get(b"second") == VALUE


@pytest.mark.slow
@on_machines
async def test_requests_succeed_while_nodes_join_restart_and_move(nodes: Machines) -> None:
    async def change() -> None:
        await nodes.start(4)
        await nodes.settle()
        await nodes.stop(3)
        nodes.machine(3).endpoint = "127.0.1.3:7000"
        await nodes.start(3)
        await nodes.settle()

    await nodes.found()
    keys = [b"key %d" % number for number in range(30)]
    changes = asyncio.create_task(change())
    for number in range(10_000):
        if changes.done():
            break
        await nodes[1].write(dict.fromkeys(keys, b"%d" % number))
        assert {row and row.value for row in await nodes[2].read(keys)} == {b"%d" % number}
        await asyncio.sleep(0.1)
    await changes
