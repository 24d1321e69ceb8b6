"""The rows of this node: shared transactions, acknowledged after the commit; errors reach whom they concern."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from antientropy.core.rows import Row
from antientropy.errors import StoreFullError
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from gossiper_tools.kvstore.bootstrap import Bootstrap
from gossiper_tools.kvstore.errors import OverloadedError, StoppingError, StorageError, TooOldError
from gossiper_tools.kvstore.limits import ANSWER_BYTES_MAX, WRITES_WAITING_BYTES_MAX
from gossiper_tools.kvstore.replica import LocalReplica


class GatedStore(MemoryRowStore):
    """Commits wait until the test lets them."""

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


def row(number: int, size: int = 1) -> Row:
    return Row(b"key%d" % number, number + 1, b"x" * size)


async def replica_of(store: Any) -> LocalReplica:
    bootstrap = Bootstrap(store)
    await bootstrap.decide(host_id="a", generation=1, last_known=0)
    return LocalReplica(store, bootstrap)


@pytest.fixture
async def store() -> AsyncIterator[GatedStore]:
    made = GatedStore()
    yield made
    made.gate.set()


async def first_write(store: GatedStore, replica: LocalReplica, number: int = 0) -> asyncio.Task[None]:
    """A write whose commit has begun."""
    writing = asyncio.create_task(replica.apply_rows([row(number)]))
    assert await asyncio.to_thread(store.entered.wait, 30)
    return writing


async def test_writes_that_wait_share_one_transaction(store: GatedStore) -> None:
    replica = await replica_of(store)
    first = await first_write(store, replica)
    others = [asyncio.create_task(replica.apply_rows([row(number)])) for number in range(1, 50)]
    await asyncio.sleep(0)
    assert not first.done()
    store.gate.set()
    await asyncio.gather(first, *others)
    assert [len(commit) for commit in store.commits] == [1, 49]
    assert replica.commits == 2
    await replica.close()


async def test_a_failed_transaction_fails_its_writes_and_the_next_one_works(store: GatedStore) -> None:
    replica = await replica_of(store)
    store.fault = StoreFullError("no space left")
    store.gate.set()
    results = await asyncio.gather(replica.apply_rows([row(1)]), replica.apply_rows([row(2)]), return_exceptions=True)
    assert [str(result) for result in results] == ["not written: no space left"] * 2
    assert all(isinstance(result, StorageError) for result in results)
    assert results[0] is not results[1]
    assert replica.failures >= 1
    store.fault = None
    await replica.apply_rows([row(3)])
    assert store.get(b"key3") == row(3)
    await replica.close()


async def test_more_than_may_wait_is_refused_at_once(store: GatedStore) -> None:
    replica = await replica_of(store)
    first = await first_write(store, replica)
    waiting = asyncio.create_task(replica.apply_rows([row(1, WRITES_WAITING_BYTES_MAX)]))
    await asyncio.sleep(0)
    with pytest.raises(OverloadedError, match="1 requests are waiting"):
        await replica.apply_rows([row(3)])
    waiting.cancel()
    store.gate.set()
    await first
    await replica.close()
    assert store.row_count == 1, "nobody waited any more for what had not begun"


async def test_closing_commits_what_waits_and_refuses_what_comes_later(store: GatedStore) -> None:
    replica = await replica_of(store)
    tasks = [await first_write(store, replica), asyncio.create_task(replica.apply_rows([row(1)]))]
    await asyncio.sleep(0)
    store.gate.set()
    await replica.close()
    await asyncio.gather(*tasks)
    assert store.row_count == 2
    with pytest.raises(StoppingError):
        await replica.apply_rows([row(2)])


async def test_a_full_store_refuses_writes_and_still_reads(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with LmdbRowStore(tmp_path / "rows", map_bytes_max=1024 * 1024, durable=False) as store:
        replica = await replica_of(store)
        failures = []
        for number in range(200):
            try:
                await replica.apply_rows([row(number, 10_000)])
            except StorageError as error:
                failures.append(error)
        assert "map_bytes_max" in str(failures[0])
        (line,) = caplog.messages
        assert "1 rows were not written" in line
        assert 0 < store.row_count == 200 - len(failures)
        assert await replica.read_rows([b"key0", b"nothing"]) == [row(0, 10_000), None]
        await replica.close()


async def test_what_repair_has_closed_is_told_before_a_write_refused_in_it_and_taken_again(store: GatedStore) -> None:
    """A clock that was ahead while a repair ran has closed the future: writes are dated behind it, and go on."""
    replica = await replica_of(store)
    store.purge(np.full(256, 5, np.uint64), 0)
    assert await replica.read_versions([b"key1", b"key9"]) == [5, 5]
    first = await first_write(store, replica, 9)
    assert not first.done()
    writes = [[row(number)] for number in range(1, 8)] + [[row(2), row(8)]]
    tasks = [asyncio.create_task(replica.apply_rows(rows)) for rows in writes]
    await asyncio.sleep(0)
    store.gate.set()
    await first
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [isinstance(result, TooOldError) for result in results] == [
        min(one.version for one in rows) < 5 for rows in writes
    ], "and their neighbours are written"
    assert await replica.read_versions([b"key1", b"key9"]) == [5, 10]
    assert replica.failures == 0
    with pytest.raises(TooOldError):
        await replica.apply_rows([row(0)], again=True)
    store.write_mark("fence", np.full(256, 100, ">u8").tobytes())
    with pytest.raises(TooOldError, match="older than what repair has settled"):
        await replica.apply_rows([row(20)])
    await replica.apply_rows([row(20)], again=True)
    assert await replica.read_rows([b"key20"]) == [row(20)]
    await replica.close()


async def test_an_answer_has_as_many_rows_as_fit(store: GatedStore) -> None:
    store.gate.set()
    replica = await replica_of(store)
    large = [row(number, ANSWER_BYTES_MAX // 4) for number in range(20)]
    await replica.apply_rows(large)
    assert await replica.read_rows([each.key for each in large]) == large[:4]
    await replica.close()
