"""Tests in which a second thread acts while a replica builds its index or changes its watermarks."""

import sys
from collections.abc import Callable

import pytest
from interleaving import interleave

from antientropy import MemoryRowStore, Row, TokenRange
from antientropy.core.tokens import ALL_TOKENS, overlapping_partitions
from antientropy.core.tombstones import (
    WATERMARK_KEYS,
    Confirmation,
    Watermarks,
    encode_versions,
    uniform_versions,
)
from antientropy.errors import StaleReplicaError, StoreClosedError
from antientropy.index import undo_log
from antientropy.index.replica import Replica
from antientropy.stores.watermarks import WatermarkStore

FULL = TokenRange.full()
ROW = Row(b"key", 1, b"value")


@pytest.mark.parametrize("rival_opens", [False, True])
def test_row_that_is_written_just_after_the_first_scan_has_started_is_indexed(rival_opens: bool) -> None:
    store = MemoryRowStore()
    replica = Replica(store)

    def write() -> None:
        if rival_opens:
            replica.open()
        store.apply([ROW])

    with interleave(store, "read", write, after=True):
        replica.open()
    assert replica.root(ALL_TOKENS).count == 1
    replica.close()


ALL = overlapping_partitions(FULL)


def make_peer(version: int) -> Watermarks:
    return Watermarks(*[uniform_versions(version)] * 3)


def pardon(watermarks: WatermarkStore, version: int) -> None:
    watermarks.pardon(uniform_versions(version), ALL)


CHANGES: dict[str, Callable[[WatermarkStore], object]] = {
    "join": lambda watermarks: watermarks.join(2, [FULL], 200),
    "confirm": lambda watermarks: watermarks.confirm(1, [Confirmation(FULL, 0, uniform_versions(0))]),
    "inherit": lambda watermarks: watermarks.inherit([make_peer(200)], ALL),
    "renew": lambda watermarks: watermarks.renew(200, ALL),
    "admit": lambda watermarks: watermarks.admit(Watermarks(), ALL, local="here", remote="there"),
    "admit_session": lambda watermarks: watermarks.admit_session(
        {"there": Watermarks()}, ALL_TOKENS.partitions, local="here", preview=False
    ),
    "pardon": lambda watermarks: pardon(watermarks, 200),
    "lower_future_fences": lambda watermarks: watermarks.lower_future_fences(50, 40),
}


@pytest.mark.parametrize("change", CHANGES)
def test_watermark_change_does_not_undo_a_concurrent_one(change: str) -> None:
    store = MemoryRowStore()
    watermarks = WatermarkStore(store)
    watermarks.initialize(60)
    watermarks.join(1, [FULL], 100)
    with interleave(store, "write_metadata", lambda: pardon(watermarks, 900)):
        CHANGES[change](watermarks)
    stored = [store.read_metadata(name) for name in WATERMARK_KEYS]
    assert stored == [encode_versions(uniform_versions(900))] * 3


def test_stale_partition_is_reported_whenever_the_handoff_asks_for_it() -> None:
    watermarks, stale_partitions = WatermarkStore(MemoryRowStore()), set[int]()
    previous_profiler = sys.getprofile()
    # The event loop may run before and after any call that the worker thread makes.
    sys.setprofile(lambda *_: stale_partitions.update(watermarks.take_stale_partitions()))
    try:
        with pytest.raises(StaleReplicaError):
            watermarks.admit(make_peer(100), ALL, local="here", remote="there")
    finally:
        sys.setprofile(previous_profiler)
    assert len(stale_partitions | watermarks.take_stale_partitions()) == len(ALL)


def test_snapshot_that_expires_as_a_read_starts_does_not_show_the_current_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(undo_log, "PENDING_CHANGES_MAX", 1)
    monkeypatch.setattr(undo_log, "SNAPSHOT_CHANGES_MAX", 0)
    store = MemoryRowStore()
    store.apply([ROW])
    read = store.read

    def drop_and_read(on_open: Callable[[], None]) -> object:
        store.drop_range(FULL)
        return read(on_open)

    with Replica(store) as replica, replica.snapshot(ALL_TOKENS) as snapshot:
        monkeypatch.setattr(store, "read", drop_and_read)
        with pytest.raises(StoreClosedError):
            list(snapshot.digests([FULL]))
