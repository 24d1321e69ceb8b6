"""Rows of a repair beside the application's writes in one store: all arrive, and no write waits long or fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from antientropy import LmdbRowStore, Replica, Row, StoreClosedError, StoreFullError, TokenRange
from antientropy.stores import write_lock as turns
from antientropy.stores.write_lock import FairWriteLock

ROWS = [Row(b"repaired%d" % number, 1, b"v" * 20) for number in range(2_000)]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbRowStore]:
    with LmdbRowStore(tmp_path, durable=False) as store:
        yield store


@pytest.fixture
def sizes(store: LmdbRowStore, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Changes of each transaction, in virtual time: a row takes 0.1 ms."""
    sizes: list[int] = []
    store.subscribe(lambda changes: sizes.append(len(changes)))
    now = [0.0]

    class Clock:
        @staticmethod
        def monotonic() -> float:
            now[0] += 0.000_1
            return now[0]

    monkeypatch.setattr(turns, "time", Clock)
    return sizes


def test_rows_are_written_in_short_transactions(store: LmdbRowStore, sizes: list[int]) -> None:
    assert store.apply(ROWS, from_repair=True) == 2_000
    assert sum(sizes) == 2_000
    assert max(sizes) <= turns.SLICE_SECONDS / 0.000_1
    assert len(sizes) < 100
    assert store.apply(ROWS, from_repair=True) == store.apply([], from_repair=True) == 0


def test_a_write_waits_for_one_transaction_of_a_repair_and_a_repair_for_one_write() -> None:
    """Method: both write without an end. A plain lock would go to the same thread again and again."""
    writes, order, stopping = FairWriteLock(threading.RLock()), [], threading.Event()

    def write(name: str) -> None:
        while not stopping.is_set():
            with writes.hold():
                order.append(name)
                time.sleep(0.001)

    with ThreadPoolExecutor(2) as pool:
        for name in ("application", "repair"):
            pool.submit(write, name)
        deadline = time.monotonic() + 20
        while len(order) < 200 and time.monotonic() < deadline:
            time.sleep(0.001)
        stopping.set()
    assert len(order) >= 200
    # Threads begin at different times, and the machine may stop one of them for a moment.
    assert min(order.count("application"), order.count("repair")) > 50


def test_a_repair_that_fills_the_store_does_not_break_it(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path, durable=False, map_bytes_max=1024 * 1024) as store, Replica(store) as replica:
        rows = [Row(b"%04d" % number, 1, b"v" * 1_000) for number in range(2_000)]
        with pytest.raises(StoreFullError, match="map_bytes_max"):
            store.apply(rows, from_repair=True)
        assert store.row_count < 2_000
        assert store.apply([Row(b"of the application", 2, b"y")]) == 1
        assert replica.root(TokenRange.full()).count == store.row_count == len(store.scan())


def test_closing_ends_a_repair_that_writes(tmp_path: Path) -> None:
    store = LmdbRowStore(tmp_path, durable=False)
    with ThreadPoolExecutor(1) as pool:
        with store._lock:
            repair = pool.submit(store.apply, ROWS, from_repair=True)
            store.close()
        with pytest.raises(StoreClosedError):
            repair.result(20)


def test_many_writers_of_both_kinds(store: LmdbRowStore) -> None:
    with Replica(store) as replica, ThreadPoolExecutor(6) as pool:
        works = [
            pool.submit(
                store.apply, [Row(b"%d" % (at % 500), version, b"%d" % version) for at in range(300)], **options
            )
            for version in range(1, 13)
            for options in ({"from_repair": True}, {})
        ]
        for work in works:
            work.result()
        assert {row.version for row in store.scan()} == {12}
        assert replica.root(TokenRange.full()).count == store.row_count == 300
        assert replica.verify_bucket(0)
