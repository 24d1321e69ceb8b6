"""Tests of the local replica: group commit, acknowledgement after the commit, and error reporting."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from interleaving import interleave

from antientropy.core.rows import Row
from antientropy.errors import StoreFullError
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from antientropy.stores.write_lock import FairWriteLock
from gossiper_tools.kvstore.bootstrap import Bootstrap
from gossiper_tools.kvstore.errors import OverloadedError, StoppingError, StorageError, TooOldError
from gossiper_tools.kvstore.limits import QUEUED_WRITE_BYTES_MAX, RESPONSE_BYTES_MAX
from gossiper_tools.kvstore.replica import LocalReplica


class GatedStore(MemoryRowStore):
    """A store whose commits block until the test opens the gate."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.entered = threading.Event()
        self.commits: list[list[Row]] = []
        self.fault: Exception | None = None

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        self.entered.set()
        assert self.gate.wait(30)
        if self.fault is not None:
            raise self.fault
        self.commits.append(list(rows))
        return super().apply(self.commits[-1], from_repair=from_repair)


def make_row(number: int, size: int = 1) -> Row:
    return Row(b"key%d" % number, number + 1, b"x" * size)


async def create_replica(store: Any) -> LocalReplica:
    bootstrap = Bootstrap(store)
    await bootstrap.initialize(host_id="a", generation=1, last_known=0, is_sole_replica=True)
    return LocalReplica(store, bootstrap)


@pytest.fixture
async def store() -> AsyncIterator[GatedStore]:
    store = GatedStore()
    yield store
    store.gate.set()


async def start_write(store: GatedStore, replica: LocalReplica, number: int = 0) -> asyncio.Task[None]:
    """Start a write, and return its task once its commit has started."""
    write_task = asyncio.create_task(replica.apply_rows([make_row(number)]))
    assert await asyncio.to_thread(store.entered.wait, 30)
    return write_task


async def test_queued_writes_share_one_transaction(store: GatedStore) -> None:
    replica = await create_replica(store)
    first = await start_write(store, replica)
    others = [asyncio.create_task(replica.apply_rows([make_row(number)])) for number in range(1, 50)]
    await asyncio.sleep(0)
    assert not first.done()
    store.gate.set()
    await asyncio.gather(first, *others)
    assert [len(commit) for commit in store.commits] == [1, 49]
    assert replica.commit_count == 2
    await replica.close()


async def test_a_failed_transaction_fails_its_writes_and_the_next_one_works(store: GatedStore) -> None:
    replica = await create_replica(store)
    store.fault = StoreFullError("no space left")
    store.gate.set()
    results = await asyncio.gather(
        replica.apply_rows([make_row(1)]), replica.apply_rows([make_row(2)]), return_exceptions=True
    )
    assert ["no space left" in str(result) for result in results] == [True, True]
    assert all(isinstance(result, StorageError) for result in results)
    assert results[0] is not results[1]
    assert replica.failure_count >= 1
    store.fault = None
    await replica.apply_rows([make_row(3)])
    assert store.get(b"key3") == make_row(3)
    await replica.close()


async def test_write_is_rejected_immediately_when_the_queue_is_full(store: GatedStore) -> None:
    replica = await create_replica(store)
    first = await start_write(store, replica)
    queued_write = asyncio.create_task(replica.apply_rows([make_row(1, QUEUED_WRITE_BYTES_MAX)]))
    await asyncio.sleep(0)
    with pytest.raises(OverloadedError):
        await replica.apply_rows([make_row(3)])
    queued_write.cancel()
    store.gate.set()
    await first
    await replica.close()


async def test_close_commits_queued_writes_and_rejects_later_ones(store: GatedStore) -> None:
    replica = await create_replica(store)
    tasks = [await start_write(store, replica), asyncio.create_task(replica.apply_rows([make_row(1)]))]
    await asyncio.sleep(0)
    store.gate.set()
    await replica.close()
    await asyncio.gather(*tasks)
    assert store.row_count == 2
    with pytest.raises(StoppingError):
        await replica.apply_rows([make_row(2)])


async def test_full_store_rejects_writes_and_still_serves_reads(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with LmdbRowStore(tmp_path / "rows", map_bytes_max=1024 * 1024, durable=False) as store:
        replica = await create_replica(store)
        failures = []
        for number in range(200):
            try:
                await replica.apply_rows([make_row(number, 10_000)])
            except StorageError as error:
                failures.append(error)
        assert "map_bytes_max" in str(failures[0])
        (line,) = caplog.messages
        assert "1 rows" in line
        assert 0 < store.row_count == 200 - len(failures)
        assert await replica.read_rows([b"key0", b"nothing"]) == [make_row(0, 10_000), None]
        await replica.close()


async def test_watermarks_are_reported_as_versions_and_reject_older_writes(store: GatedStore) -> None:
    """A watermark in the future rejects older writes, but writes with higher versions still succeed."""
    replica = await create_replica(store)
    store.purge(np.full(256, 5, np.uint64), 0)
    assert await replica.read_versions([b"key1", b"key9"]) == [5, 5]
    first = await start_write(store, replica, 9)
    assert not first.done()
    writes = [[make_row(number)] for number in range(1, 8)] + [[make_row(2), make_row(8)]]
    tasks = [asyncio.create_task(replica.apply_rows(rows)) for rows in writes]
    await asyncio.sleep(0)
    store.gate.set()
    await first
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(result, TooOldError) for result in results] == [
        min(row.version for row in rows) < 5 for rows in writes
    ], "the other writes in the batch must succeed"
    assert await replica.read_versions([b"key1", b"key9"]) == [5, 10]
    assert replica.failure_count == 0
    with pytest.raises(TooOldError):
        await replica.apply_rows([make_row(0)], is_read_repair=True)
    store.write_metadata("fence", np.full(256, 100, ">u8").tobytes())
    with pytest.raises(TooOldError, match="watermark"):
        await replica.apply_rows([make_row(20)])
    await replica.apply_rows([make_row(20)], is_read_repair=True)
    assert await replica.read_rows([b"key20"]) == [make_row(20)]
    await replica.close()


async def test_read_repair_accepts_but_does_not_restore_a_purged_tombstone(store: GatedStore) -> None:
    store.gate.set()
    replica = await create_replica(store)
    store.write_metadata("purged", np.full(256, 100, ">u8").tobytes())
    expired, recent = Row(b"old", 99, b"", True), Row(b"new", 100, b"", True)
    await replica.apply_rows([expired, recent], is_read_repair=True)
    assert store.scan() == [recent]
    await replica.close()


async def test_read_response_is_limited_by_size(store: GatedStore) -> None:
    store.gate.set()
    replica = await create_replica(store)
    large_rows = [make_row(number, RESPONSE_BYTES_MAX // 4) for number in range(20)]
    await replica.apply_rows(large_rows)
    assert await replica.read_rows([row.key for row in large_rows]) == large_rows[:4]
    await replica.close()


async def test_read_repair_does_not_resurrect_a_row_whose_tombstone_is_purged_meanwhile() -> None:
    store = MemoryRowStore()
    replica = await create_replica(store)
    store.apply([Row(b"key", 2, b"", deleted=True)], from_repair=True)
    with interleave(FairWriteLock, "hold", lambda: store.purge(np.full(256, 3, np.uint64), 1)), suppress(TooOldError):
        await replica.apply_rows([Row(b"key", 1, b"deleted")], is_read_repair=True)
    assert store.scan() == []
    await replica.close()
